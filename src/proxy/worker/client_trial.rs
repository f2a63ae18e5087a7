//! Tries the logins and settings of this worker's clients on the new servers of a move.
//!
//! Only the worker has the passwords and SCRAM keys of its sessions, and they do not leave it. A thread does the logins.
//! The supervisor repeats its command until it has the result, so a lost message or a restarted worker needs no handling.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::Worker;
use crate::pool::{Key, Setting};
use admin::ipc::message::{MoveRequest, Request};
use admin::{ClientTrial, Difference, TrialResult};
use auth::pgclient::auth_query::query_secret;
use auth::pgclient::client::{Client, ClientError, Target};
use auth::pgclient::user_record::Question;
use auth::pool_passwd::Secret;
use auth::server_login::LoginError;
use base::net::join_port;

/// Limit for a login, and for a statement.
const LIMIT: Duration = Duration::from_secs(10);

/// Undoes the settings of one session before those of the next are tried.
const RESET: &str = "DISCARD ALL";

/// The ID of a trial, and the thread that works on it.
pub(super) type RunningTrial = (u64, JoinHandle<TrialResult>);

/// One login to one server.
struct Login {
    target: Target,
    secret: Option<Secret>,
    options: Vec<(String, String)>,
    /// For each distinct session, the names of its settings with the statements that restore them.
    /// Empty if only a pooled connection remains of the clients.
    sessions: BTreeSet<Vec<(String, String)>>,
    auth_query: Option<String>,
}

impl Worker {
    /// Starts a trial, or sends its result if it has ended. `is_first`: also try the users of pgbalancer itself.
    pub(super) fn try_clients(&mut self, trial: &ClientTrial, is_first: bool) {
        let result = match self.client_trial.take().filter(|(id, _)| *id == trial.id) {
            Some((_, thread)) if thread.is_finished() => {
                thread.join().map_err(|_| "its thread has failed".to_owned())
            }
            Some(running) => {
                self.client_trial = Some(running);
                return;
            }
            None => match self.start_trial(trial, is_first) {
                Ok(thread) => {
                    self.client_trial = Some((trial.id, thread));
                    return;
                }
                Err(why) => Err(why),
            },
        };
        let result = result.unwrap_or_else(|why| {
            let mut result = TrialResult::default();
            result.add_failure(Difference::Logins, &format!("a worker could not try its clients: {why}"));
            result
        });
        let request =
            MoveRequest::Tried { id: trial.id, worker: self.context.index, result: Box::new(result) };
        self.send_to_supervisor(&Request::Move(request));
    }

    fn start_trial(&self, trial: &ClientTrial, is_first: bool) -> Result<JoinHandle<TrialResult>, String> {
        let config = &self.context.config;
        let passwords = &self.sessions.shared.auth.passwords;
        let sessions: Vec<_> = self.sessions.server_logins().collect();
        let connected: BTreeSet<_> = sessions.iter().map(|(key, ..)| (&key.user, key.dbname())).collect();
        // Clients that connect for each request may have no session at this moment.
        let pooled = self
            .sessions
            .pool
            .slots()
            .map(|(_, connection)| &*connection.key)
            .filter(|key| !key.is_replication() && !connected.contains(&(&key.user, key.dbname())));
        let clients = sessions.iter().map(|(key, secret, settings)| (*key, *secret, Some(settings)));
        let clients: Vec<_> = clients.chain(pooled.map(|key| (key, None, None))).collect();
        let mut logins = Vec::new();
        for node in &trial.nodes {
            let backend = config.backend_at(node).ok_or_else(|| format!("invalid address {node}"))?;
            let login = |user: &str, database: &str, secret| Login {
                target: Target::of(&backend, user, database),
                secret,
                options: Vec::new(),
                sessions: BTreeSet::new(),
                auth_query: None,
            };
            let mut distinct = BTreeMap::new();
            for &(key, secret, settings) in &clients {
                let secret = secret.or_else(|| passwords.get(&key.user));
                let entry =
                    distinct.entry((&key.user, key.dbname(), &key.options, secret.map(Secret::identity)));
                let new = || Login {
                    options: key.options.clone(),
                    ..login(&key.user, key.dbname(), secret.cloned())
                };
                entry
                    .or_insert_with(new)
                    .sessions
                    .extend(settings.map(|it| statements(key, it, node.id == trial.primary)));
            }
            logins.extend(distinct.into_values());
            let mut add_own = |user: &str, password: &str, database: &str, auth_query| {
                if is_first && !user.is_empty() {
                    let database = if database.is_empty() { "postgres" } else { database };
                    let login = login(user, database, passwords.secret(user, password));
                    logins.push(Login { sessions: BTreeSet::from([Vec::new()]), auth_query, ..login });
                }
            };
            add_own(&config.sr_check_user, &config.sr_check_password, &config.sr_check_database, None);
            let id = node.id;
            if config.health_check_period.get(id).is_some() {
                add_own(
                    config.health_check_user.get(id),
                    config.health_check_password.get(id),
                    config.health_check_database.get(id),
                    None,
                );
            }
            if let Some([user, password, _]) = Question::Password.login(config)
                && !config.auth_query.is_empty()
            {
                add_own(
                    user,
                    password,
                    config.auth_user_database(),
                    if config.auth_dbname.is_empty() { None } else { Some(config.auth_query.clone()) },
                );
            }
        }
        let mut result = TrialResult { sessions: sessions.len(), ..TrialResult::default() };
        let work = move || {
            logins.iter().for_each(|login| login.run(&mut result));
            result
        };
        thread::Builder::new().name("move".into()).spawn(work).map_err(|error| error.to_string())
    }
}

/// Returns names and statements of all that a session runs on a new connection.
fn statements(key: &Key, settings: &[Setting], is_primary: bool) -> Vec<(String, String)> {
    let first = key.connect_query().map(|sql| ("database_connect_query".to_owned(), sql.to_owned()));
    let settings = settings.iter().filter(|it| is_primary || !it.is_primary_only);
    first.into_iter().chain(settings.map(|it| (it.name.to_string(), it.sql.to_string()))).collect()
}

impl Login {
    fn run(&self, result: &mut TrialResult) {
        let Target { host, port, user, database, .. } = &self.target;
        let place = format!("user {user} in database {database} on {}", join_port(host, *port));
        result.add_role(database, user);
        let mut client = match Client::connect_with_options(
            &self.target,
            self.secret.as_ref(),
            &self.options,
            LIMIT.into(),
        ) {
            Ok(client) => client.without_own_settings(),
            Err(ClientError::Login(LoginError::NoSecret { .. } | LoginError::Unusable { .. }))
                if self.sessions.is_empty() =>
            {
                return result.add_unchecked(&format!("the password of clients that have left: {place}"));
            }
            Err(error) => return result.add_failure(Difference::Logins, &format!("{place}: {error}")),
        };
        for statements in &self.sessions {
            match restore(&mut client, statements) {
                Ok(role) => result.add_role(database, &role),
                Err(why) => result.add_failure(Difference::Settings, &format!("{place}: {why}")),
            }
        }
        if let Some(query) = &self.auth_query {
            // A lookup runs with the settings of pgbalancer's own connections.
            drop(client);
            let client =
                Client::connect(&self.target, self.secret.as_ref(), LIMIT).map_err(|error| error.to_string());
            if let Err(why) =
                client.and_then(|mut it| query_secret(&mut it, query, user).map_err(|error| error.text))
            {
                result.add_failure(Difference::Logins, &format!("{place}: auth_query fails: {why}"));
            }
        }
    }
}

/// Runs the statements of a session, and returns its role. A rollback removes the rows that `database_connect_query` writes.
fn restore(client: &mut Client, statements: &[(String, String)]) -> Result<String, String> {
    let mut run = |name: &str, sql: &str| {
        client.rows(sql, LIMIT).map_err(|error| format!("could not restore {name}: {error}"))
    };
    run("the session", RESET)?;
    run("the session", "BEGIN")?;
    let mut statements = statements.iter().filter(|(name, _)| !name.eq_ignore_ascii_case(RESET));
    let role = statements
        .try_for_each(|(name, sql)| run(name, sql).map(drop))
        .and_then(|()| run("the role", "SELECT current_user"));
    let rollback = run("the session", "ROLLBACK");
    role.and_then(|rows| rollback.map(|_| rows.into_iter().flatten().flatten().collect()))
}
