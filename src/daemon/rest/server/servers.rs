//! Queries of the REST process to the servers, with the logins of the checks. They run in threads.

use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::RestServer;
use crate::members::channel;
use crate::service::check_login;
use crate::service::server_activity::{ACTIVITY_TIMEOUT, Activity, logins, query_all};
use admin::MemberSessions;
use admin::ipc::child_context::ChildContext;
use auth::pgclient::client::{Client, ClientError, Target};
use auth::pool_passwd::Secret;
use base::types::NodeId;

/// How long reports use the same answers. So the number of logins does not depend on the number of requests.
const ACTIVITY_LIFETIME: Duration = Duration::from_millis(500);

/// Time limit for the login that shows whether a server runs. It is well below the time that `bctl` waits for a response.
const RUNNING_TIMEOUT: Duration = Duration::from_secs(10);

/// The last answers of the servers.
pub(super) type RecentActivity = Option<(Instant, Activity)>;

/// Returns the users of the checks, and another user unless it is empty.
pub(super) fn users(context: &ChildContext, other: &str) -> Vec<(String, Option<Secret>)> {
    let config = &context.config;
    let passwords = context.load_passwords();
    let mut logins = check_login::check_users(config, &passwords);
    if !other.is_empty() && logins.iter().all(|(known, _)| known != other) {
        logins.push((other.to_owned(), check_login::secret(&passwords, other, "")));
    }
    logins
}

impl RestServer {
    /// Returns the activity of all servers in use. Servers that do not answer are omitted.
    pub(super) async fn query_activity(&self) -> Activity {
        let mut recent = self.activity.lock().await;
        if let Some((at, activity)) = &*recent
            && at.elapsed() < ACTIVITY_LIFETIME
        {
            return activity.clone();
        }
        let activity = self.query_activity_now().await;
        *recent = Some((Instant::now(), activity.clone()));
        activity
    }

    /// Tries a login to the server of a node.
    ///
    /// # Errors
    /// The reason why no client could use it. A server that refuses only this login does run.
    pub(super) async fn check_running(&self, node: NodeId) -> Result<(), String> {
        let (target, secret) = {
            let context = self.context.borrow();
            let backend = context.config.backends().into_iter().find(|backend| backend.id == node);
            let backend = backend.ok_or("it is not configured")?;
            // Without a user for the checks, any name gets an answer.
            let (user, secret) = users(&context, "postgres").into_iter().next().unwrap_or_default();
            (Target::of(&backend, &user, &context.config.sr_check_database), secret)
        };
        let login =
            spawn_blocking(move || Client::connect(&target, secret.as_ref(), RUNNING_TIMEOUT).map(drop));
        match login.await.map_err(|error| error.to_string())? {
            Ok(()) => Ok(()),
            Err(error) if error.is_server_closed() => {
                Err(format!("its server accepts no connections: {error}"))
            }
            Err(error) if error.is_refusal() || matches!(error, ClientError::Server { .. }) => Ok(()),
            Err(error) => Err(format!("its server cannot be reached: {error}")),
        }
    }

    /// Returns the sessions of the other members.
    pub(super) async fn query_members(&self) -> MemberSessions {
        let Some(key) = self.channel_key.borrow().clone() else { return MemberSessions::default() };
        let _turn = self.server_queries.acquire().await;
        channel::sessions_of_members(key, &self.context).await
    }

    async fn query_activity_now(&self) -> Activity {
        let logins = {
            let context = self.context.borrow();
            logins(&context.config, &context.segment, &context.load_passwords())
        };
        let Ok(Ok(turn)) = timeout(ACTIVITY_TIMEOUT, self.server_queries.clone().acquire_owned()).await
        else {
            return Activity::default();
        };
        spawn_blocking(move || {
            let _turn = turn;
            query_all(&logins)
        })
        .await
        .unwrap_or_default()
    }
}
