//! Settings of pgbalancer's own connections. They override those of the role and of the database.
//!
//! An address may lead to a pooler that gives each transaction another server process, which it shares with applications.
//! So the settings are local: each query of a [`Client`](super::client::Client) begins with them.

/// Excludes all objects that users or the owner of a database can create.
const SEARCH_PATH: &str = "pg_catalog";

/// First major version that has the parameter, its name and its value.
const SETTINGS: [(u32, &str, &str); 15] = [
    (0, "search_path", SEARCH_PATH),
    (0, "statement_timeout", "0"),
    (17, "transaction_timeout", "0"),
    (14, "idle_session_timeout", "0"),
    (0, "idle_in_transaction_session_timeout", "0"),
    (0, "lock_timeout", "0"),
    // A standby rejects all queries at SERIALIZABLE.
    (0, "default_transaction_isolation", "read committed"),
    // The estimated cost of the catalog queries is so high that the server would compile them for seconds.
    (11, "jit", "off"),
    (0, "role", "none"),
    (0, "exit_on_error", "off"),
    (0, "standard_conforming_strings", "on"),
    (0, "DateStyle", "ISO"),
    (0, "IntervalStyle", "postgres"),
    (0, "extra_float_digits", "1"),
    (0, "bytea_output", "hex"),
];

/// Returns names and values for a server with this major version.
pub fn own_settings(major_version: u32) -> impl Iterator<Item = (&'static str, &'static str)> {
    SETTINGS
        .into_iter()
        .filter(move |(since, ..)| *since <= major_version)
        .map(|(_, name, value)| (name, value))
}

/// Returns the statements that give one transaction these settings. They must be its first ones.
pub(super) fn local_settings(major_version: u32) -> String {
    let statement = |(name, value)| match name {
        "default_transaction_isolation" => format!("SET TRANSACTION ISOLATION LEVEL {value}; "),
        _ => format!("SET LOCAL {name} = '{value}'; "),
    };
    own_settings(major_version).map(statement).collect()
}

/// Returns the statements of [`local_settings`] that suffice for a query that returns a boolean at once.
pub(super) fn few_local_settings() -> String {
    format!("SET TRANSACTION ISOLATION LEVEL read committed; {}", local_search_path())
}

/// Returns the one statement of [`local_settings`] without which no query is safe.
pub(super) fn local_search_path() -> String {
    format!("SET LOCAL search_path = {SEARCH_PATH}; ")
}
