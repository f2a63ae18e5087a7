//! Settings with which PostgreSQL reads the literals of a statement.
//!
//! It reads those of a prepared statement only once. If pgbalancer prepares the statement on another connection
//! after SET, the literals must not change: neither letters (`client_encoding`) nor dates (`DateStyle`, `TimeZone`).

use std::hash::{Hash, Hasher};

use super::prepared::Prepared;
use super::prepared_statements::put_internal;
use super::server_state::ServerState;
use crate::pool::{OutstandingRequest, ServerConn, ServerParameters};
use crate::session::Session;
use crate::sql::{Kind, ParsedQuery, SetConfig, Statement, quote_literal};

/// The settings, which each version of PostgreSQL reports, in lower case.
const NAMES: [&str; 5] =
    ["client_encoding", "datestyle", "intervalstyle", "standard_conforming_strings", "timezone"];

/// Reported values, of which only those of the settings count.
#[derive(Clone, Debug, Default)]
pub(crate) struct LiteralSettings(ServerParameters);

impl LiteralSettings {
    fn values(&self) -> impl Iterator<Item = (&'static str, &[u8])> {
        NAMES.iter().filter_map(|name| Some((*name, self.0.get(name)?)))
    }

    /// Returns two statements without result rows: one applies the settings within a batch, the other restores the
    /// previous ones. Only the server knows these if the batch has changed them.
    fn apply_and_restore(&self) -> [String; 2] {
        let set = |name: &str, value: &str| format!("pg_catalog.set_config('{name}', {value}, true)");
        let current = |name: &str| format!("pg_catalog.current_setting('{name}')");
        let run =
            |calls: Vec<String>| format!("SELECT WHERE pg_catalog.concat({}) IS NULL", calls.join(", "));
        let apply = |(name, value): (&str, &[u8])| {
            let value = quote_literal(&String::from_utf8_lossy(value));
            [set(&format!("pgbalancer.{name}"), &current(name)), set(name, &value)]
        };
        let restore = |(name, _): (&str, &[u8])| set(name, &current(&format!("pgbalancer.{name}")));
        [run(self.values().flat_map(apply).collect()), run(self.values().map(restore).collect())]
    }
}

impl PartialEq for LiteralSettings {
    fn eq(&self, other: &LiteralSettings) -> bool {
        self.values().eq(other.values())
    }
}

impl Hash for LiteralSettings {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.values().for_each(|value| value.hash(state));
    }
}

impl ServerState {
    /// Returns the settings with which the server reads the next statement.
    pub(crate) fn literal_settings(&self) -> LiteralSettings {
        LiteralSettings(self.parameters.clone())
    }

    /// As above, if the text may contain literals that depend on them.
    pub(super) fn settings_of_literals(&self, text: &[u8]) -> Option<LiteralSettings> {
        may_have_literals(text).then(|| self.literal_settings())
    }
}

/// True if the text may contain literals that depend on the settings.
pub(super) fn may_have_literals(text: &[u8]) -> bool {
    !text.is_ascii() || text.contains(&b'\'') || memchr::memmem::find(text, b"$$").is_some()
}

impl Session {
    /// True if an outstanding statement may change the settings. The server reports them only at the end of the
    /// batch.
    pub(super) fn may_literals_change(&self) -> bool {
        let in_transaction =
            self.state.gucs.is_in_transaction() && self.state.gucs.newest() > self.state.gucs.at_begin();
        let mut statements = self.requests.effects().flat_map(|effect| &effect.query.statements);
        statements.any(|statement| may_change_setting(statement, in_transaction))
    }
}

/// True if a statement of the text may change one of the settings.
pub(crate) fn may_change_literals(query: &ParsedQuery) -> bool {
    query.statements.iter().any(|statement| may_change_setting(statement, true))
}

/// True if the statement may change one of the settings. `in_transaction`: an open transaction has changed
/// settings.
fn may_change_setting(statement: &Statement, in_transaction: bool) -> bool {
    let is_one = |name: &str| NAMES.contains(&name);
    let is_changed_by_call = statement.set_config.iter().any(|call| match call {
        SetConfig::Known { name, .. } | SetConfig::Unknown { name: Some(name), .. } => is_one(name),
        SetConfig::Unknown { name: None, .. } => true,
    });
    is_changed_by_call
        || match &statement.kind {
            Kind::Set { name, .. } | Kind::Reset { name } => is_one(name),
            Kind::ResetAll | Kind::DiscardAll | Kind::Unknown => true,
            Kind::Commit { .. } | Kind::Rollback { .. } | Kind::RollbackTo(_) => in_transaction,
            _ => false,
        }
}

/// Calls `put` to prepare a statement with the settings that it was received with. `current`: those of the
/// session, if no outstanding statement may change them.
pub(super) fn with_own_settings(
    backend: &mut ServerConn,
    prepared: &Prepared,
    current: Option<&LiteralSettings>,
    out: &mut Vec<u8>,
    put: impl FnOnce(&mut ServerConn, &mut Vec<u8>),
) {
    let Some(own) = prepared.literal_settings.as_ref().filter(|own| Some(*own) != current) else {
        return put(backend, out);
    };
    let [apply, restore] = own.apply_and_restore();
    let request = || OutstandingRequest::Prepare { name: Box::default(), id: 0 };
    put_internal(backend, apply.as_bytes(), request(), out);
    put(backend, out);
    put_internal(backend, restore.as_bytes(), request(), out);
}
