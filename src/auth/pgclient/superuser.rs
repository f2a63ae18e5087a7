//! Checks on the servers whether a user is still a superuser, and whether it may signal sessions.
//!
//! A login of its own also notices a locked role, and works in a pause, with a full pool and in a failed transaction.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::client::{Client, ClientError, Target};
use crate::pool_passwd::Secret;

/// Time limit for the login to each server, and again for the query.
const TIME_LIMIT: Duration = Duration::from_secs(3);

/// Time between two attempts while no server is available.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// First major version in which a membership may forbid SET ROLE.
const MIN_VERSION_WITH_SET_OPTION: u32 = 16;

/// A query that a session shares with the thread that runs it.
#[derive(Debug)]
pub struct SuperuserCheck {
    /// The user's logins to the servers. The first server that is available decides.
    pub targets: Vec<Target>,
    pub secret: Option<Secret>,
    /// The user is in `operator_users`, so a successful login is enough.
    pub is_operator: bool,
    /// OID of the function that does in PostgreSQL what the command does.
    pub function: Option<u32>,
    /// Longest wait for a server to become available.
    pub retry_time: Duration,
    /// The error tells why the answer is unknown.
    pub answer: OnceLock<Result<Rights, String>>,
}

/// The answer to a [`SuperuserCheck`].
#[derive(Clone, Copy, Debug)]
pub struct Rights {
    pub is_superuser: bool,
    /// The user may execute its function.
    pub may_call: bool,
}

impl SuperuserCheck {
    /// Blocks until it has stored the answer.
    pub fn run(self: &Arc<Self>) {
        let mut answer = Err("no server is configured".to_owned());
        let began = Instant::now();
        'attempts: loop {
            for target in &self.targets {
                let result = self.run_query(target);
                let is_final = result.as_ref().err().is_none_or(ClientError::is_refusal);
                answer = result.map_err(|error| error.to_string());
                if is_final {
                    break 'attempts;
                }
            }
            let is_awaited = Arc::strong_count(self) > 1;
            if !is_awaited || began.elapsed() >= self.retry_time {
                break;
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        self.answer.get_or_init(|| answer);
    }

    fn run_query(&self, target: &Target) -> Result<Rights, ClientError> {
        let mut client = Client::connect(target, self.secret.as_ref(), TIME_LIMIT)?;
        if self.is_operator {
            return Ok(Rights { is_superuser: true, may_call: true });
        }
        let right = if client.major_version() >= MIN_VERSION_WITH_SET_OPTION { "SET" } else { "MEMBER" };
        let sql = format!(
            "SELECT FROM pg_catalog.pg_roles WHERE rolsuper AND pg_catalog.pg_has_role(session_user, oid, '{right}')"
        );
        let mut has_row = |sql: &str| client.rows(sql, TIME_LIMIT).map(|rows| !rows.is_empty());
        let may_call = match self.function {
            Some(oid) => {
                has_row(&format!("SELECT WHERE pg_catalog.has_function_privilege({oid}, 'EXECUTE')"))?
            }
            None => false,
        };
        Ok(Rights { is_superuser: has_row(&sql)?, may_call })
    }
}
