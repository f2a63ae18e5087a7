//! Names the installed extensions that pgbalancer does not know. Most of them are harmless, so they are notes, not problems.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::logins::{Account, Accounts};
use super::server::ServerFacts;
use crate::auth::pgclient::client::{Client, ClientError, Target};
use crate::routing::catalog::extensions::is_known;
use crate::state::config::{Backend, Config};

/// Time limit for all databases together.
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// Maximum number of databases that one note names.
const MAX_NAMES: usize = 10;

/// Returns the extensions that have unreadable functions, or none at all: those may work through hooks.
const EXTENSIONS_SQL: &str = "SELECT e.extname FROM pg_catalog.pg_extension e WHERE (\
    SELECT pg_catalog.bool_and(l.lanname IN ('sql', 'plpgsql', 'internal')) FROM pg_catalog.pg_depend d \
    JOIN pg_catalog.pg_proc p ON d.classid = p.tableoid AND d.objid = p.oid \
    JOIN pg_catalog.pg_language l ON l.oid = p.prolang \
    WHERE d.refclassid = e.tableoid AND d.refobjid = e.oid AND d.deptype = 'e') IS NOT TRUE";

/// Searches all databases of the first server that has answered.
pub(super) fn notes(config: &Config, accounts: &Accounts, facts: &[ServerFacts]) -> Vec<String> {
    let Some(server) = facts.iter().find(|server| server.failure.is_none() && !server.databases.is_empty())
    else {
        return Vec::new();
    };
    let Some(backend) = config.backends().into_iter().find(|backend| backend.id == server.node) else {
        return Vec::new();
    };
    let accounts =
        || accounts.of_node(server.node).filter(|account| server.successful_accounts.contains(&account.user));
    let deadline = Instant::now() + TIME_LIMIT;
    let mut unknown: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let mut unread = Vec::new();
    for database in &server.databases {
        let Some(names) =
            accounts().find_map(|account| read_extensions(&backend, account, database, deadline))
        else {
            unread.push(database.as_str());
            continue;
        };
        for name in names.into_iter().filter(|name| !is_known(name)) {
            unknown.entry(name).or_default().push(database);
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
    if !unread.is_empty() {
        notes.push(format!(
            "the extensions in {} are unknown: no user could log in, or the time ran out",
            describe_databases(&unread)
        ));
    }
    notes
}

/// Returns the result of `EXTENSIONS_SQL`; `None` if the account gets none before the deadline.
fn read_extensions(
    backend: &Backend,
    account: &Account,
    database: &str,
    deadline: Instant,
) -> Option<Vec<String>> {
    let time_left = || deadline.checked_duration_since(Instant::now());
    let target = Target::of(backend, &account.user, database);
    let mut client = match Client::connect(&target, account.secret.as_ref(), time_left()?) {
        // The database was dropped meanwhile.
        Err(ClientError::Server { code, .. }) if code == "3D000" => return Some(Vec::new()),
        result => result.ok()?,
    };
    Some(client.rows(EXTENSIONS_SQL, time_left()?).ok()?.into_iter().flatten().flatten().collect())
}

fn describe_databases(databases: &[&str]) -> String {
    let names: Vec<String> = databases.iter().take(MAX_NAMES).map(|name| format!("\"{name}\"")).collect();
    let names = names.join(", ");
    match databases.len() {
        1 => format!("database {names}"),
        count if count <= MAX_NAMES => format!("databases {names}"),
        count => format!("databases {names} and {} more", count - MAX_NAMES),
    }
}
