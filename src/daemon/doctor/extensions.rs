//! Names the code in the databases that costs a gain or needs a declaration: extensions that pgbalancer does not know, and IMMUTABLE
//! functions that ask for settings. Most of it is harmless, so these are notes, not problems. The same visit to each database
//! collects the custom settings that its code mentions, for `server_defaults.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::logins::{Account, Accounts};
use super::server::ServerFacts;
use auth::pgclient::client::{Client, ClientError, Target};
use routing::catalog::extensions::is_known;
use routing::catalog::loader::Connection;
use state::config::{Backend, Config};

/// Time limit for all databases together.
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// Maximum number of databases or functions that one note names.
const MAX_NAMES: usize = 10;

/// Returns the extensions that have unreadable functions, or none at all: those may work through hooks.
const EXTENSIONS_SQL: &str = "SELECT e.extname FROM pg_catalog.pg_extension e WHERE (\
    SELECT pg_catalog.bool_and(l.lanname IN ('sql', 'plpgsql', 'internal')) FROM pg_catalog.pg_depend d \
    JOIN pg_catalog.pg_proc p ON d.classid = p.tableoid AND d.objid = p.oid \
    JOIN pg_catalog.pg_language l ON l.oid = p.prolang \
    WHERE d.refclassid = e.tableoid AND d.refobjid = e.oid AND d.deptype = 'e') IS NOT TRUE";

/// Returns a row if the functions of the database are worth reading.
const IMMUTABLE_CODE_SQL: &str = "SELECT 1 FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_language l ON l.oid = p.prolang \
    WHERE p.oid >= 16384 AND p.provolatile = 'i' AND p.prokind = 'f' AND l.lanname <> 'c' LIMIT 1";

/// Returns a row if a function, a view or a policy calls `current_setting`, which a stored tree names by its OIDs.
const SETTING_CODE_SQL: &str = "SELECT 1 FROM (SELECT p::text FROM pg_catalog.pg_proc p WHERE oid >= 16384 \
    UNION ALL SELECT ev_action::text FROM pg_catalog.pg_rewrite WHERE oid >= 16384 \
    UNION ALL SELECT polqual::text FROM pg_catalog.pg_policy) code (source) \
    WHERE source ~* 'current_setting|:funcid (2077|3294) ' LIMIT 1";

/// What all databases have.
#[derive(Default)]
pub(super) struct FoundCode {
    pub(super) notes: Vec<String>,
    /// Empty if there is only one server.
    pub(super) custom_settings: BTreeSet<String>,
}

/// What one database has.
#[derive(Default)]
struct DatabaseCode {
    /// The result of `EXTENSIONS_SQL`.
    extensions: Vec<String>,
    misdeclared_functions: BTreeSet<String>,
    custom_settings: BTreeSet<String>,
}

/// Searches all databases of the first server that has answered.
pub(super) fn examine(config: &Config, accounts: &Accounts, facts: &[ServerFacts]) -> FoundCode {
    let Some(server) = facts.iter().find(|server| server.failure.is_none() && !server.databases.is_empty())
    else {
        return FoundCode::default();
    };
    let Some(backend) = config.backends().into_iter().find(|backend| backend.id == server.node) else {
        return FoundCode::default();
    };
    let accounts =
        || accounts.of_node(server.node).filter(|account| server.successful_accounts.contains(&account.user));
    let deadline = Instant::now() + TIME_LIMIT;
    let mut unknown: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let mut misdeclared: BTreeMap<BTreeSet<String>, Vec<&str>> = BTreeMap::new();
    let mut unread = Vec::new();
    let mut custom_settings = BTreeSet::new();
    for database in &server.databases {
        let Some(code) =
            accounts().find_map(|account| read_code(&backend, account, database, facts.len() > 1, deadline))
        else {
            unread.push(database.as_str());
            continue;
        };
        custom_settings.extend(code.custom_settings);
        for name in code.extensions.into_iter().filter(|name| !is_known(name)) {
            unknown.entry(name).or_default().push(database);
        }
        if !code.misdeclared_functions.is_empty() {
            misdeclared.entry(code.misdeclared_functions).or_default().push(database);
        }
    }
    let describe = |(name, databases): (String, Vec<&str>)| {
        format!(
            "pgbalancer does not know the extension \"{name}\" in {}: if it keeps session state, name its functions in \
             function_state_list",
            describe_databases(&databases)
        )
    };
    let mut notes: Vec<String> = unknown.into_iter().map(describe).collect();
    for (functions, databases) in misdeclared {
        let functions: Vec<&str> = functions.iter().map(String::as_str).collect();
        notes.push(format!(
            "{} in {}: IMMUTABLE, although the result may depend on a setting or the role, so shared connections discard their \
             plans between sessions; use ALTER FUNCTION … STABLE",
            describe_names("function", &functions),
            describe_databases(&databases)
        ));
    }
    if !unread.is_empty() {
        notes.push(format!(
            "the extensions and functions in {} are unknown: no user could log in, or the time ran out",
            describe_databases(&unread)
        ));
    }
    FoundCode { notes, custom_settings }
}

/// Reads one database; `None` if the account gets no result before the deadline.
fn read_code(
    backend: &Backend,
    account: &Account,
    database: &str,
    needs_settings: bool,
    deadline: Instant,
) -> Option<DatabaseCode> {
    let time_left = || deadline.checked_duration_since(Instant::now());
    let target = Target::of(backend, &account.user, database);
    let mut code = DatabaseCode::default();
    let mut client = match Client::connect(&target, account.secret.as_ref(), time_left()?) {
        // The database was dropped meanwhile.
        Err(ClientError::Server { code: sqlstate, .. }) if sqlstate == "3D000" => return Some(code),
        result => result.ok()?,
    };
    code.extensions =
        client.rows(EXTENSIONS_SQL, time_left()?).ok()?.into_iter().flatten().flatten().collect();
    let mut has_rows = |sql| Some(!client.rows(sql, time_left()?).ok()?.is_empty());
    let has_immutable_code = has_rows(IMMUTABLE_CODE_SQL)?;
    let has_settings = needs_settings && has_rows(SETTING_CODE_SQL)?;
    if has_immutable_code || has_settings {
        // The role or the database may allow only one connection.
        drop(client);
        let mut connection = Connection::open(&target, account.secret.as_ref()).ok()?;
        if has_immutable_code {
            code.misdeclared_functions = connection.misdeclared_functions().ok()?;
        }
        if has_settings {
            code.custom_settings = connection.custom_settings().ok()?;
        }
    }
    Some(code)
}

fn describe_databases(databases: &[&str]) -> String {
    describe_names("database", databases)
}

/// Returns a text such as `databases "a", "b"`.
fn describe_names(kind: &str, all: &[&str]) -> String {
    let names: Vec<String> = all.iter().take(MAX_NAMES).map(|name| format!("\"{name}\"")).collect();
    let names = names.join(", ");
    match all.len() {
        1 => format!("{kind} {names}"),
        count if count <= MAX_NAMES => format!("{kind}s {names}"),
        count => format!("{kind}s {names} and {} more", count - MAX_NAMES),
    }
}
