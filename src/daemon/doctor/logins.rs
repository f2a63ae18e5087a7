//! The accounts with which pgbalancer logs in to the servers, and what their logins reveal.

use std::collections::BTreeSet;

use super::Problem;
use super::server::{LoginFailure, Role, ServerFacts, psql};
use crate::supervisor::{self, Launch};
use auth::pgclient::auth_query::RECOMMENDED_QUERY;
use auth::pool_passwd::{self, PoolPasswd, Secret};
use base::sys::shell::quote_if_needed;
use base::types::NodeId;
use state::config::{Backend, Config};

/// A user that logs in to servers.
#[derive(Debug, Clone)]
pub(super) struct Account {
    pub(super) user: String,
    pub(super) secret: Option<Secret>,
    /// Database of the login; `None` if any will do.
    pub(super) database: Option<String>,
    /// Parameter that names the user, or `pool_passwd`.
    pub(super) source: &'static str,
    /// Only this node uses the account.
    pub(super) node: Option<NodeId>,
}

impl Account {
    /// Returns the user and the place that names it.
    pub(super) fn describe(&self) -> String {
        format!("user \"{}\" ({})", self.user, self.source)
    }

    /// True if the secret is only good for checking clients, not for a login.
    fn is_verifier(&self) -> bool {
        matches!(self.secret, Some(Secret::Scram(_))) && self.source == "pool_passwd"
    }
}

/// All accounts: those of the checks first.
#[derive(Debug)]
pub(super) struct Accounts(Vec<Account>);

impl Accounts {
    /// Reads the accounts of the configuration and of the password file.
    pub(super) fn read(launch: &Launch, config: &Config) -> Accounts {
        let files = supervisor::files(launch, config);
        let (passwords, _) = pool_passwd::load(files.pool_passwd.as_deref(), &files.key);
        let mut accounts = Accounts(Vec::new());
        accounts.add(
            &passwords,
            &config.sr_check_user,
            &config.sr_check_password,
            &config.sr_check_database,
            "sr_check_user",
        );
        for backend in config.backends() {
            let id = backend.id;
            let before = accounts.0.len();
            if config.health_check_period.get(id).is_some() {
                let user = config.health_check_user.get(id);
                let password = config.health_check_password.get(id);
                accounts.add(
                    &passwords,
                    user,
                    password,
                    config.health_check_database.get(id),
                    "health_check_user",
                );
            }
            accounts.0.iter_mut().skip(before).for_each(|account| account.node = Some(id));
        }
        if !config.recovery_1st_stage_command.is_empty() {
            let user = &config.recovery_user;
            let password = &config.recovery_password;
            accounts.add(&passwords, user, password, &config.recovery_database, "recovery_user");
        }
        if !config.auth_query.is_empty() {
            accounts.add(&passwords, &config.auth_user, "", config.auth_user_database(), "auth_user");
        }
        let fixed = config.database_user.own_values().filter(|(_, user)| !user.is_empty());
        let fixed: BTreeSet<_> = fixed.map(|(row, user)| (user, config.database_password.get(row))).collect();
        accounts.0.extend(fixed.into_iter().map(|(user, password)| Account {
            user: user.clone(),
            secret: passwords.secret(user, password),
            database: None,
            source: "database_user",
            node: None,
        }));
        let mut users: Vec<&str> = passwords.users().collect();
        users.sort_unstable();
        for user in users {
            if accounts.0.iter().all(|account| account.user != user) {
                let secret = passwords.secret(user, "");
                let account = Account {
                    user: user.to_owned(),
                    secret,
                    database: None,
                    source: "pool_passwd",
                    node: None,
                };
                accounts.0.push(account);
            }
        }
        accounts
    }

    fn add(
        &mut self,
        passwords: &PoolPasswd,
        user: &str,
        password: &str,
        database: &str,
        source: &'static str,
    ) {
        if !user.is_empty() {
            self.0.push(Account {
                user: user.to_owned(),
                secret: passwords.secret(user, password),
                database: Some(database.to_owned()),
                source,
                node: None,
            });
        }
    }

    /// Returns the accounts of all nodes.
    pub(super) fn all(&self) -> &[Account] {
        &self.0
    }

    /// Returns the accounts that log in to a node.
    pub(super) fn of_node(&self, node: NodeId) -> impl Iterator<Item = &Account> {
        self.0.iter().filter(move |account| account.node.is_none_or(|of| of == node))
    }
}

/// Returns the problems of all logins.
pub(super) fn problems(launch: &Launch, config: &Config, facts: &[ServerFacts]) -> Vec<Problem> {
    let backends = config.backends();
    let mut problems = Vec::from_iter(auth_query_problem(launch, config, facts));
    for server in facts {
        let Some(backend) = backends.iter().find(|backend| backend.id == server.node) else { continue };
        for (account, failure) in &server.failed_logins {
            // The clients of a fixed server user need no role.
            let is_only_client = account.source == "pool_passwd"
                && config.database_user.ids().next().is_some()
                && server.has_no_role(&account.user);
            if let Some(problem) = problem(launch, backend, server, account, failure)
                && !is_only_client
            {
                problems.push(problem);
            }
        }
    }
    problems
}

/// Returns the problem of an `auth_query` that fails, or that returns the passwords of locked roles.
fn auth_query_problem(launch: &Launch, config: &Config, facts: &[ServerFacts]) -> Option<Problem> {
    let query = config.auth_query.to_lowercase();
    // pg_shadow has only roles that can log in.
    let is_old = (query.contains("pg_authid")
        && !(query.contains("rolcanlogin") && query.contains("rolvaliduntil")))
        || (query.contains("pg_shadow") && !query.contains("valuntil"));
    let text = match facts.iter().find_map(|server| server.auth_query_error.as_ref()) {
        Some(error) => format!("auth_query fails (its search_path is pg_catalog): {error}"),
        None if is_old => "auth_query also returns the passwords of locked or expired roles".to_owned(),
        None => return None,
    };
    let fix = format!(
        "run the output of \"pgbalancer init --print-sql -U {}\" as superuser in the database {}, and set auth_query = \
         '{RECOMMENDED_QUERY}' in {}",
        quote_if_needed(&config.auth_user),
        config.auth_user_database(),
        launch.config_path.display()
    );
    Some(Problem::new(text, fix))
}

fn problem(
    launch: &Launch,
    backend: &Backend,
    server: &ServerFacts,
    account: &Account,
    failure: &LoginFailure,
) -> Option<Problem> {
    if let Some(problem) = role_problem(server, account) {
        return Some(problem);
    }
    let Account { user, source, .. } = account;
    let conf = launch.config_path.display();
    let of = account.describe();
    let quoted = quote(user);
    let database = account.database.as_deref().unwrap_or("postgres");
    let pg_enc = format!("pg_enc -m -p -f {} -u {}", quote_if_needed(&conf), quote_if_needed(user));
    let store = match *source {
        "pool_passwd" | "auth_user" => pg_enc,
        _ => {
            format!("set {} in {conf}, or store the password: {pg_enc}", source.replace("_user", "_password"))
        }
    };
    let (text, fix) = match failure {
        LoginFailure::Server { code, text } => match code.as_str() {
            "28P01" => (format!("the server rejects the password of {of}"), store),
            "28000" if is_rejected_by_hba(text) => {
                let rule = format!("host all {quoted} {} scram-sha-256", host_in(text));
                let reload = psql(backend, "SELECT pg_reload_conf()");
                let fix = format!(
                    "add this line to pg_hba.conf of the server, above all lines that reject the user: {rule}; then: {reload}"
                );
                (format!("pg_hba.conf does not let {of} in: {text}"), fix)
            }
            "28000" => (
                format!("{of} cannot log in: {text}"),
                format!(
                    "if the role is missing, on the primary: CREATE ROLE {quoted} LOGIN PASSWORD '...'; or else correct its \
                     authentication method in pg_hba.conf of the server"
                ),
            ),
            "3D000" => {
                let name = match *source {
                    "auth_user" => "auth_dbname".to_owned(),
                    _ => source.replace("_user", "_database"),
                };
                (
                    format!("the database \"{database}\" of {of} does not exist"),
                    format!("set {name} = 'postgres' in {conf}"),
                )
            }
            "42501" => (
                format!("{of} may not connect to the database \"{database}\""),
                format!("on the primary: GRANT CONNECT ON DATABASE {} TO {quoted}", quote(database)),
            ),
            "53300" => (
                format!("the server has no free connection for {of}: {text}"),
                "raise the limit that the message names, or use fewer connections: see pool_mode".to_owned(),
            ),
            _ => (format!("{of} cannot log in: {text}"), "see the log of the server for details".to_owned()),
        },
        // Such a password is compared with the client's password; the client's login gives the rest.
        LoginFailure::Secret(_) if account.is_verifier() => return None,
        LoginFailure::Secret(text) => (format!("there is no usable password for {of}: {text}"), store),
        LoginFailure::Kerberos(text) => (
            format!("{of} cannot log in with Kerberos: {text}"),
            format!(
                "check backend_krb_keyfile in {conf}; backend_hostname{} must be the host of the server's principal",
                backend.id
            ),
        ),
        LoginFailure::Connection(text) => (
            format!("{of} cannot log in: {text}"),
            format!(
                "check TLS and authentication settings: backend_sslmode{} in {conf}, and pg_hba.conf of the server",
                backend.id
            ),
        ),
    };
    Some(Problem::of_node(server.node, text, fix))
}

/// Returns the problem if the role itself prevents every login.
fn role_problem(server: &ServerFacts, account: &Account) -> Option<Problem> {
    let of = account.describe();
    let quoted = quote(&account.user);
    if server.has_no_role(&account.user) {
        let create = format!("CREATE ROLE {quoted} LOGIN PASSWORD '...'");
        let fix = match account.source {
            "pool_passwd" => format!(
                "remove {} from pool_passwd, or create the role on the primary: {create}",
                account.user
            ),
            "database_user" => format!("create it on the primary: {create}"),
            _ => format!("create it on the primary: {create} IN ROLE pg_monitor"),
        };
        return Some(Problem::new(format!("{of} does not exist on the servers"), fix));
    }
    let role = server.roles.iter().find(|role| role.name == account.user)?;
    let (text, change) = match role {
        Role { can_log_in: false, .. } => (format!("{of} has no right to log in"), "LOGIN"),
        Role { is_expired: true, .. } => {
            (format!("the password of {of} has expired"), "VALID UNTIL 'infinity'")
        }
        _ => return None,
    };
    Some(Problem::new(text, format!("on the primary: ALTER ROLE {quoted} {change}")))
}

/// True if pg_hba.conf has rejected a login. PostgreSQL reports a missing role with the same SQLSTATE, 28000, so only
/// the message tells the two apart.
fn is_rejected_by_hba(message: &str) -> bool {
    message.contains("pg_hba.conf")
}

/// Returns the client address in the message of a server, or a placeholder.
fn host_in(text: &str) -> String {
    let host = text.split_once("host \"").and_then(|(_, rest)| rest.split_once('"'));
    match host {
        Some((address, _)) if address.contains(':') => format!("{address}/128"),
        Some((address, _)) if address.starts_with(|first: char| first.is_ascii_digit()) => {
            format!("{address}/32")
        }
        _ => "ADDRESS_OF_THIS_HOST/32".to_owned(),
    }
}

/// Quotes an identifier if it needs quotes.
pub(super) fn quote(name: &str) -> String {
    let is_plain = |text: &str| {
        text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
            && !text.starts_with(|first: char| first.is_ascii_digit())
    };
    if is_plain(name) { name.to_owned() } else { format!("\"{}\"", name.replace('"', "\"\"")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_address_is_taken_from_the_message() {
        let message = |host: &str| format!("FATAL: no pg_hba.conf entry for host \"{host}\", user \"x\"");
        assert_eq!(host_in(&message("10.0.0.1")), "10.0.0.1/32");
        assert_eq!(host_in(&message("::1")), "::1/128");
        assert_eq!(host_in(&message("[local]")), "ADDRESS_OF_THIS_HOST/32");
        assert_eq!(host_in("kein Eintrag"), "ADDRESS_OF_THIS_HOST/32");
    }

    #[test]
    fn names_are_quoted_if_needed() {
        assert_eq!(["ann", "Ann", "a\"b", "1a"].map(quote), ["ann", "\"Ann\"", "\"a\"\"b\"", "\"1a\""]);
    }
}
