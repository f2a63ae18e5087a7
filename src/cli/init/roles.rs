//! `init --superuser`: creates the roles with which pgbalancer and the servers need no person.
//!
//! | Role | Rights | Its password is in |
//! |---|---|---|
//! | `NAME` | those of `--print-sql`: statistics and password hashes | `pool_passwd` |
//! | `NAME_admin` | superuser, because a switchover runs `pg_ctl` | `pool_passwd` |
//! | `NAME_rewind` | reads all files of a server | `rejoin.json` |
//!
//! The last two exist only if pgbalancer promotes. The passwords are random. A second run keeps those of the first one.
//!
//! `init` never replaces a password that its own files do not have. That password may be in the files of another host, whose
//! pgbalancer has not started yet and would be locked out.

use std::path::Path;
use std::time::{Duration, Instant};

use zeroize::Zeroizing;

use super::draft::{self, random_password};
use super::login::Login;
use super::servers::FoundServer;
use crate::rejoin::Setup;
use auth::pgclient::auth_query::setup_sql;
use auth::pgclient::conninfo;
use auth::scram::Verifier;
use base::net::join_port;
use base::sys::host;
use base::sys::user_file;
use sql::{quote_ident, quote_literal};
use state::config;

/// Time in which the standbys get the roles. A delayed one takes longer, and is then reported as not found.
const REPLAY_TIME: Duration = Duration::from_secs(10);

/// The functions that the documentation of pg_rewind names.
const REWIND_FUNCTIONS: &str = "pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean), pg_read_binary_file(text), \
    pg_read_binary_file(text, bigint, bigint, boolean)";

/// Marks the powerful roles, so that a second run can tell them from roles of others.
const COMMENT: &str = "created by pgbalancer init";

/// A role that may log in.
pub(super) struct Account {
    pub(super) name: String,
    pub(super) password: Zeroizing<String>,
}

/// What a switchover and `rejoin` need.
pub(super) struct FailoverAccess {
    pub(super) admin: Account,
    pub(super) rewind: Account,
    pub(super) token: String,
    /// This host, as the servers reach it.
    host: String,
}

/// The superuser's connection to the primary.
///
/// If `init` fails before it has written its files, nobody knows the new passwords, and they would make the next attempt refuse
/// the roles. So they are removed when this value is dropped, unless [`Superuser::keep_passwords`] was called.
pub(super) struct Superuser {
    primary: FoundServer,
    /// Roles whose password is in no file yet.
    unsaved_roles: Vec<String>,
}

impl Superuser {
    pub(super) fn new(primary: FoundServer) -> Superuser {
        Superuser { primary, unsaved_roles: Vec::new() }
    }

    /// Called when the files with the passwords have been written.
    pub(super) fn keep_passwords(mut self) {
        self.unsaved_roles.clear();
    }
}

impl Drop for Superuser {
    fn drop(&mut self) {
        // Errors are ignored: the role may have been rolled back, and otherwise the next attempt says what to do.
        let _ = self.primary.execute("ROLLBACK");
        for name in &self.unsaved_roles {
            let _ = self.primary.execute(&remove_password_sql(name));
        }
    }
}

fn remove_password_sql(name: &str) -> String {
    format!("ALTER ROLE {} PASSWORD NULL", quote_ident(name))
}

/// Fails if the role has a password other than `known`.
fn check_password_is_known(primary: &mut FoundServer, name: &str, known: Option<&str>) -> Result<(), String> {
    let query = format!(
        "SELECT rolpassword FROM pg_authid WHERE rolname = {} AND rolpassword IS NOT NULL",
        quote_literal(name)
    );
    if !primary.execute(&query)? {
        return Ok(());
    }
    let verifier = primary.value(&query).and_then(|text| Verifier::parse(&text));
    if verifier.zip(known).is_some_and(|(verifier, password)| verifier.matches_password(password)) {
        return Ok(());
    }
    Err(format!(
        "\"{name}\" already has a password, and a new one would lock out whoever uses it\n\
         If init has run on another host, copy pool_passwd and {} from there and add --force, or name a new role with -U.\n\
         If nothing uses the role, run this on the primary and try again: {}",
        Setup::FILE,
        remove_password_sql(name)
    ))
}

impl Account {
    /// Creates the role or sets its password, in an open transaction. `known`: the password in the files of an earlier run.
    fn create(
        primary: &mut FoundServer,
        unsaved_roles: &mut Vec<String>,
        name: String,
        known: Option<String>,
    ) -> Result<Account, String> {
        // A tool such as Ansible runs init on all hosts at once, and only one of them may find the role without a password.
        // This lock does not block logins.
        primary.execute("LOCK TABLE pg_authid IN SHARE ROW EXCLUSIVE MODE")?;
        check_password_is_known(primary, &name, known.as_deref())?;
        let literal = quote_literal(&name);
        let users = format!("SELECT 1 FROM pg_stat_activity WHERE usename = {literal}");
        if known.is_none() && primary.execute(&users)? {
            return Err(format!(
                "\"{name}\" is in use, and would get a new password\nCopy the files of that instance, or name a new role with -U."
            ));
        }
        // Its members would get its rights.
        if primary
            .execute(&format!("SELECT 1 FROM pg_auth_members WHERE pg_get_userbyid(roleid) = {literal}"))?
        {
            return Err(format!("\"{name}\" exists, and has members\nName a new role with -U."));
        }
        let exists = primary.execute(&format!("SELECT 1 FROM pg_roles WHERE rolname = {literal}"))?;
        let verb = if exists { "ALTER" } else { "CREATE" };
        if known.is_none() {
            unsaved_roles.push(name.clone());
        }
        let password = known.map_or_else(random_password, Zeroizing::new);
        primary.execute(&format!(
            "{verb} ROLE {} LOGIN PASSWORD '{}'",
            quote_ident(&name),
            Verifier::text_for(&password)
        ))?;
        Ok(Account { name, password })
    }
}

/// Returns the password of a role in the `pool_passwd` of an earlier run.
fn stored_password(config: &Path, name: &str) -> Option<String> {
    let [pool_passwd, ..] = draft::paths(config);
    let text = Zeroizing::new(user_file::read_text(&pool_passwd).ok()?);
    text.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(":TEXT")?.to_owned()))
}

/// Returns `rest_api_server_token` of a configuration file, and fails if there is none.
pub(super) fn read_token(path: &Path) -> Result<String, String> {
    let loaded = config::load_with_main_file(path).map_err(|it| it.lines().collect::<Vec<_>>().join("\n"))?;
    if loaded.config.rest_api_server_token.is_empty() {
        return Err(format!("{} has no rest_api_server_token", path.display()));
    }
    Ok(loaded.config.rest_api_server_token)
}

/// Creates the role for the checks, and waits until the standbys have it.
///
/// # Errors
/// The login is no superuser, or the role belongs to someone else.
pub(super) fn create_check_role(
    superuser: &mut Superuser,
    name: &str,
    config: &Path,
) -> Result<Account, String> {
    let Superuser { primary, unsaved_roles } = superuser;
    if !primary.is_superuser {
        return Err("--superuser names no superuser\nOn a managed server, use a URL instead.".to_owned());
    }
    primary.execute("SET search_path = pg_catalog, pg_temp")?;
    primary.execute("BEGIN")?;
    let account = Account::create(primary, unsaved_roles, name.to_owned(), stored_password(config, name))?;
    primary.execute("COMMIT")?;
    primary.execute(&setup_sql(name))?;
    eprintln!("prepared the role \"{name}\": it reads statistics and password hashes");
    await_replay(primary);
    Ok(account)
}

fn await_replay(primary: &mut FoundServer) {
    let written = primary.value("SELECT pg_current_wal_lsn()").unwrap_or_default();
    let behind = format!("SELECT 1 FROM pg_stat_replication WHERE replay_lsn < {}", quote_literal(&written));
    let started = Instant::now();
    while primary.value(&behind).is_some() && started.elapsed() < REPLAY_TIME {
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl FailoverAccess {
    /// Creates the roles beside that for the checks, `user`.
    ///
    /// # Errors
    /// A role belongs to someone else, or the `rejoin.json` of an earlier run is invalid.
    pub(super) fn create(
        superuser: &mut Superuser,
        user: &str,
        config: &Path,
    ) -> Result<FailoverAccess, String> {
        let Superuser { primary, unsaved_roles } = superuser;
        let earlier = Setup::load(config.parent().unwrap_or(config))?;
        let name = format!("{user}_admin");
        let rewind_name = format!("{user}_rewind");
        // The functions and sessions of another role with such a name would get the rights, too.
        for name in [&name, &rewind_name] {
            let foreign = format!(
                "SELECT 1 FROM pg_roles WHERE rolname = {} AND (shobj_description(oid, 'pg_authid') IS DISTINCT FROM '{COMMENT}' \
                 OR NOT has_function_privilege(oid, 'pg_read_binary_file(text)', 'EXECUTE'))",
                quote_literal(name)
            );
            if primary.execute(&foreign)? {
                return Err(format!(
                    "\"{name}\" exists, and init has not created it\nName a new role with -U."
                ));
            }
        }
        primary.execute("BEGIN")?;
        let admin = Account::create(primary, unsaved_roles, name.clone(), stored_password(config, &name))?;
        primary.execute(&format!("ALTER ROLE {} SUPERUSER", quote_ident(&name)))?;
        eprintln!("prepared the role \"{name}\": a SUPERUSER, for failovers and switchovers");

        let login = earlier.as_ref().and_then(|it| conninfo::settings(&it.login)).unwrap_or_default();
        let known = login.into_iter().find_map(|(key, value)| (key == "password").then_some(value));
        let rewind = Account::create(primary, unsaved_roles, rewind_name, known)?;
        let role = quote_ident(&rewind.name);
        primary.execute(&format!(
            "GRANT pg_read_all_settings TO {role}; GRANT EXECUTE ON FUNCTION {REWIND_FUNCTIONS} TO {role}"
        ))?;
        if primary.execute("SELECT 1 FROM pg_roles WHERE rolname = 'pg_checkpoint'")? {
            primary.execute(&format!("GRANT pg_checkpoint TO {role}"))?;
        }
        primary.execute(&format!(
            "COMMENT ON ROLE {role} IS '{COMMENT}'; COMMENT ON ROLE {} IS '{COMMENT}'; COMMIT",
            quote_ident(&name)
        ))?;
        eprintln!("prepared the role {role}: it reads all files of a server, for pg_rewind");
        await_replay(primary);

        // Behind NAT or on the host of the primary, that address would not lead all servers here.
        let seen = primary
            .value("SELECT host(a) FROM inet_client_addr() a WHERE NOT (a << '127.0.0.0/8' OR a = '::1')");
        let host = seen.filter(|address| host::leads_to_this_host(address)).unwrap_or_else(host::name);
        // An operator may have replaced the token of the earlier run.
        let known = read_token(config).ok().or(earlier.map(|it| it.token));
        let token = known.unwrap_or_else(|| random_password().to_string());
        Ok(FailoverAccess { admin, rewind, token, host })
    }

    /// Returns the content of `rejoin.json`.
    pub(super) fn setup(&self, login: &Login, config: &config::Config) -> Setup {
        let settings =
            [("user", &self.rewind.name), ("password", &self.rewind.password), ("dbname", &login.database)];
        Setup {
            instances: vec![join_port(&self.host, config.rest_api_port)],
            token: config.rest_api_server_token.clone(),
            login: conninfo::text(settings.into_iter().map(|(key, value)| (key.to_owned(), value.clone()))),
        }
    }
}
