//! Finds the settings that a login event trigger (PostgreSQL 17) has made, and builds the statements that give another connection
//! the same ones. Does no I/O.
//!
//! The trigger runs once for each server process, and the reset of a pooled connection (DISCARD ALL) removes its role, settings and
//! temporary tables. A server cannot list custom settings, so nothing could restore them all. Therefore pgbalancer closes such a
//! connection wherever it would reset another one. The client's own RESET has the same effect as on a direct connection.
//!
//! A later login may get other values: the trigger was created, changed or dropped, reads a table, or skips standbys. So the values
//! that a server can show are a part of the defaults that a session keeps from its login (`defaults.rs`), and a connection that
//! differs gets the values of its session.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use sql::quote_literal;

/// Returns the settings that a login trigger may have changed, or no row if there is no trigger. The server does not list custom
/// settings, so each name with a dot in the source of the trigger's function is tried as one.
pub(super) const SQL: &str = "SELECT 'trigger', name, current_setting(name, true) FROM (SELECT unnest(ARRAY(\
    SELECT name FROM pg_show_all_settings() WHERE source = 'session' \
    UNION ALL VALUES ('session_authorization'), ('role') \
    UNION ALL SELECT (regexp_matches(pg_get_functiondef(evtfoid), '[A-Za-z0-9_]+(?:[.][A-Za-z0-9_]+)+', 'g'))[1])) AS name \
    FROM pg_event_trigger WHERE evtevent = 'login' AND evtenabled <> 'D') names; ";

/// The two settings for roles, in the order in which they must be set: a new session user ends SET ROLE.
const ROLES: [&str; 2] = ["session_authorization", "role"];

/// The settings after the triggers of a login, in the encoding of the server. Empty if the database has no such trigger.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct TriggerSettings(pub(super) BTreeMap<String, Vec<u8>>);

impl TriggerSettings {
    /// Returns the statements that turn `found` into these settings; `None` if they are equal.
    pub(super) fn correction(&self, found: &TriggerSettings) -> Option<String> {
        if self == found {
            return None;
        }
        let names: BTreeSet<&str> = self.0.keys().chain(found.0.keys()).map(String::as_str).collect();
        let differs = |name: &&str| !ROLES.contains(name) && self.0.get(*name) != found.0.get(*name);
        let statements: Vec<String> =
            names.into_iter().filter(differs).chain(ROLES).map(|name| self.set_sql(name)).collect();
        Some(statements.join("; "))
    }

    /// Returns a statement that gives a setting its value from `self`, or resets it if there is none. The value is written in hex,
    /// so that it arrives unchanged whatever the client encoding is.
    fn set_sql(&self, name: &str) -> String {
        let value = match self.0.get(name) {
            Some(bytes) => {
                let digits: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
                format!(
                    "pg_catalog.convert_from(pg_catalog.decode('{}', 'hex'), pg_catalog.getdatabaseencoding())",
                    digits.concat()
                )
            }
            None => "NULL".to_owned(),
        };
        format!("SELECT pg_catalog.set_config({}, {value}, false)", quote_literal(name))
    }
}
