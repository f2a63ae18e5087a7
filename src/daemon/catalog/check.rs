//! One check of a database: finds a server and a user for it, and runs the loader. Blocks, so it runs in a thread.

use std::sync::Arc;
use std::time::{Duration, Instant};

use auth::pgclient::client::{ClientError, Target};
use auth::pool_passwd::Secret;
use base::types::NodeId;
use routing::catalog::loader::{ChangedNames, Connection, Loader};
use routing::catalog::schema_cache::Image;
use routing::catalog::stateful_code::StatefulCode;
use routing::catalog::table_changes::NewTables;
use state::config::Backend;

/// Time for which a user that a database has refused is tried last.
const REFUSAL_TIME: Duration = Duration::from_secs(600);

/// What one check of a database leaves for the next one.
#[derive(Default)]
pub(super) struct CheckState {
    pub(super) loader: Loader,
    /// With the time of its login.
    pub(super) connection: Option<(Connection, Instant)>,
    /// Users that could not enter the database or read its catalogs, and when.
    refused: Vec<(String, Instant)>,
}

/// The input of a check.
pub(super) struct Check {
    pub(super) dbname: String,
    /// The best server first.
    pub(super) servers: Vec<Backend>,
    /// The best user first.
    pub(super) users: Vec<(String, Option<Secret>)>,
    /// DDL is known to have run.
    pub(super) expects_change: bool,
    /// What DDL has changed, if a partial check is enough.
    pub(super) changed_names: Option<ChangedNames>,
    /// Major versions with loaded built-in objects.
    pub(super) known_versions: Vec<u32>,
}

/// The result of a check.
pub(super) struct Checked {
    pub(super) node: NodeId,
    pub(super) major_version: u32,
    pub(super) builtins: Option<Image>,
    /// `None`: nothing has changed.
    pub(super) schema_cache: Option<Arc<Image>>,
    /// The tables of that schema cache.
    pub(super) tables: Option<NewTables>,
    pub(super) stateful_code: Option<StatefulCode>,
    /// Only the marked objects were read.
    pub(super) is_partial: bool,
}

impl Check {
    /// Tries the servers in turn, and on each the users. The error has the reasons of the best server.
    pub(super) fn run(mut self, state: &mut CheckState) -> Result<Checked, String> {
        state.refused.retain(|(user, at)| {
            at.elapsed() < REFUSAL_TIME && self.users.iter().any(|(name, _)| name == user)
        });
        self.users.sort_by_key(|(user, _)| state.refused.iter().any(|(refused, _)| refused == user));
        let mut first_error = None;
        for server in &self.servers {
            match self.run_on(server, state) {
                Ok(checked) => return Ok(checked),
                Err(error) => first_error.get_or_insert(format!("backend {}: {error}", server.id)),
            };
        }
        Err(first_error.unwrap_or_else(|| "no node is usable".to_owned()))
    }

    fn run_on(&self, server: &Backend, state: &mut CheckState) -> Result<Checked, String> {
        let target = |user: &str| Target::of(server, user, &self.dbname);
        if let Some(open) = state.connection.take_if(|(open, _)| open.target == target(&open.target.user)) {
            match self.read(server.id, open, state) {
                Ok(checked) => return Ok(checked),
                Err(error) if error.is_timeout() => return Err(error.to_string()),
                // The server may have closed it long ago.
                Err(_) => {}
            }
        }
        let mut reasons = Vec::new();
        for (user, secret) in &self.users {
            let opened = Connection::open(&target(user), secret.as_ref());
            let error = match opened.and_then(|new| self.read(server.id, (new, Instant::now()), state)) {
                Ok(checked) => {
                    state.refused.retain(|(refused, _)| refused != user);
                    return Ok(checked);
                }
                Err(error) => error,
            };
            reasons.push(format!("user \"{user}\": {error}"));
            if !concerns_user(&error) {
                break;
            }
            if error.is_refusal() && state.refused.iter().all(|(refused, _)| refused != user) {
                state.refused.push((user.clone(), Instant::now()));
            }
        }
        Err(reasons.join("; "))
    }

    /// Runs the loader, and keeps the connection if that has succeeded.
    fn read(
        &self,
        node: NodeId,
        (mut connection, opened_at): (Connection, Instant),
        state: &mut CheckState,
    ) -> Result<Checked, ClientError> {
        let major_version = connection.major_version();
        let needs_builtins = !self.known_versions.contains(&major_version);
        let partial = match &self.changed_names {
            Some(names) if !needs_builtins => state.loader.check_partially(&mut connection, names)?,
            _ => None,
        };
        let is_partial = partial.is_some();
        let mut schema_cache = if is_partial {
            partial
        } else {
            state.loader.check(&mut connection, self.expects_change, needs_builtins)?
        };
        let is_limited = connection.is_limited()?;
        state.connection = (!is_limited).then_some((connection, opened_at));
        let builtins = schema_cache.as_mut().and_then(|it| it.builtins.take());
        let stateful_code = schema_cache.as_mut().map(|it| std::mem::take(&mut it.stateful_code));
        let (schema_cache, tables) = schema_cache.map(|it| (it.image, it.tables)).unzip();
        Ok(Checked { node, major_version, builtins, schema_cache, tables, stateful_code, is_partial })
    }
}

/// True if another user may succeed: after an error of authorization, a missing privilege, or a connection limit.
fn concerns_user(error: &ClientError) -> bool {
    match error {
        ClientError::Server { code, .. } => matches!(&**code, "28000" | "28P01" | "42501" | "53300"),
        error => matches!(error, ClientError::Login(_)),
    }
}
