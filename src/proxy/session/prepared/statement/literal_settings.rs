//! The settings with which PostgreSQL reads the literals of a statement.
//!
//! PostgreSQL converts literals when it parses a statement, so a later SET does not change them. If pgbalancer prepares the
//! statement on another connection after such a SET, that *copy* must still get the same characters (`client_encoding`) and the
//! same dates (`DateStyle`, `TimeZone`). So a statement remembers these settings, and its copies are parsed under them.

use std::hash::{Hash, Hasher};

use crate::pool::ServerParameters;
use sql::{Kind, ParsedQuery, SetConfig, Statement, quote_literal};

/// The settings that affect literals, in lower case. Every version of PostgreSQL reports them with ParameterStatus.
const NAMES: [&str; 5] =
    ["client_encoding", "datestyle", "intervalstyle", "standard_conforming_strings", "timezone"];

/// All parameters that the server had reported at some time. Only those in [`NAMES`] count in comparisons.
#[derive(Clone, Debug, Default)]
pub(crate) struct LiteralSettings(ServerParameters);

impl LiteralSettings {
    fn values(&self) -> impl Iterator<Item = (&'static str, &[u8])> {
        NAMES.iter().filter_map(|name| Some((*name, self.0.get(name)?)))
    }

    /// Returns two statements without result rows: the first switches to these settings, and the second switches back.
    ///
    /// Earlier messages that are not answered yet may have changed the current values, so that only the server knows them. The
    /// first statement therefore saves them there, in custom settings named `pgbalancer.…`.
    ///
    /// All changes are local, so both statements must run in the same transaction or sync group. `concat` only evaluates the
    /// calls: its result is never NULL, so the statements return no row.
    pub(crate) fn apply_and_restore(&self) -> [String; 2] {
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

    /// True if a session with these reported values reads literals in the same way.
    #[inline]
    pub(crate) fn are_those_of(&self, reported: &ServerParameters) -> bool {
        self.0.is_copy_of(reported) || NAMES.iter().all(|name| self.0.get(name) == reported.get(name))
    }

    pub(crate) fn new(reported: &ServerParameters) -> LiteralSettings {
        LiteralSettings(reported.clone())
    }
}

impl PartialEq for LiteralSettings {
    fn eq(&self, other: &LiteralSettings) -> bool {
        self.are_those_of(&other.0)
    }
}

impl Hash for LiteralSettings {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for value in self.values() {
            value.hash(state);
        }
    }
}

/// True if the text may contain literals that depend on the settings: a quoted string, `$$`, or a non-ASCII character.
pub(crate) fn may_have_literals(text: &[u8]) -> bool {
    let begins_string = |at: usize| text[at] == b'\'' || text.get(at + 1) == Some(&b'$');
    !text.is_ascii() || memchr::memchr2_iter(b'\'', b'$', text).any(begins_string)
}

/// True if a statement of the query may change a setting that affects literals. Every COMMIT or ROLLBACK counts as such a change.
pub(crate) fn may_change_literals(query: &ParsedQuery) -> bool {
    query.statements.iter().any(|statement| may_change_setting(statement, true))
}

/// True if the statement may change a setting that affects literals. `in_transaction` is true if an open transaction has changed
/// settings, which its end may undo.
pub(crate) fn may_change_setting(statement: &Statement, in_transaction: bool) -> bool {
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
