//! Removes the targets of an earlier point-in-time recovery from a server that is about to become a standby.
//!
//! pgBackRest leaves `recovery_target_time` in `postgresql.auto.conf`, where a primary ignores it. A standby obeys it: the
//! target is long past, so the server stops its replay at the next commit. With `recovery_target_action = promote` it then
//! archives a new timeline that nobody writes to, and every later restore follows that timeline and ends there without an error.
//!
//! A target is deleted where possible, and overridden only if another file still sets it. An override in
//! `postgresql.auto.conf` would also hide the target that an operator writes into `postgresql.conf` for the next recovery.

use super::{constant, value};
use auth::pgclient::client::{Client, ClientError};

/// The parameters that can keep a standby from following its primary, each with the value that has no such effect.
/// `recovery_target_action` and `recovery_target_inclusive` matter only together with one of these.
pub const RECOVERY_TARGETS: [(&str, &str); 6] = [
    ("recovery_target", ""),
    ("recovery_target_lsn", ""),
    ("recovery_target_name", ""),
    ("recovery_target_time", ""),
    ("recovery_target_xid", ""),
    ("recovery_target_timeline", "latest"),
];

/// Returns a query for the targets with which the server has started. Its columns are the name, and whether the target is
/// on the command line, which ALTER SYSTEM cannot override.
pub fn recovery_targets_sql() -> String {
    let conditions =
        RECOVERY_TARGETS.map(|(name, neutral)| format!("name = '{name}' AND setting <> '{neutral}'"));
    format!(
        "SELECT name, source = 'command line' FROM pg_catalog.pg_settings WHERE {}",
        conditions.join(" OR ")
    )
}

/// Returns a query for the reason why the targets cannot be cleared. It has no row if they can.
pub(super) fn problem_sql() -> String {
    format!(
        "SELECT name || ' is on its command line; restart it without that option' \
         FROM ({}) AS target (name, is_fixed) WHERE is_fixed",
        recovery_targets_sql()
    )
}

/// Clears the targets in the configuration files for the next start, and returns their names. It needs a superuser.
pub(super) fn clear(client: &mut Client) -> Result<Vec<&'static str>, ClientError> {
    let mut cleared = Vec::new();
    for (name, neutral) in RECOVERY_TARGETS {
        let neutral = constant(neutral);
        // The last line for a parameter wins.
        let is_set = format!(
            "SELECT setting <> {neutral} FROM pg_catalog.pg_file_settings \
             WHERE pg_catalog.lower(name) = '{name}' ORDER BY seqno DESC LIMIT 1"
        );
        if value(client, &is_set)? != "t" {
            continue;
        }
        value(client, &format!("ALTER SYSTEM RESET {name}"))?;
        if value(client, &is_set)? == "t" {
            value(client, &format!("ALTER SYSTEM SET {name} = {neutral}"))?;
        }
        cleared.push(name);
    }
    Ok(cleared)
}
