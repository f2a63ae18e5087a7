//! Names of the custom settings of a session, such as `app.tenant`. Their values are part of the cache key.
//!
//! The server cannot list these settings, so their names are taken from the statements and their code. Code that
//! cannot be read, such as dynamic SQL, may set any of them.

use std::collections::BTreeSet;

use crate::catalog::relcache::{Catalog, Question};
use crate::sql::{Access, Kind, Name, ParseOutcome, ParsedQuery, StateChange, Statement};

/// Limits for the number and the length of names. Further names count as unknown.
const MAX_NAMES: usize = 100;
const MAX_NAME_LENGTH: usize = 256;

/// Maximum number of functions and relations that wait for the catalog. Further ones count as unknown code.
const MAX_UNRESOLVED: usize = 1000;

/// Custom settings that a session may have changed.
#[derive(Debug, Default)]
pub struct CustomSettings {
    names: BTreeSet<String>,
    has_unknown_name: bool,
    /// Used functions and relations that the catalog was not asked about.
    unresolved: BTreeSet<(Access, Name)>,
}

impl CustomSettings {
    /// Records the settings that a query may change for the session; returns whether there are any.
    pub fn note(&mut self, query: &ParsedQuery, catalog: &dyn Catalog) -> bool {
        self.has_unknown_name |= matches!(query.parse, ParseOutcome::TooLong | ParseOutcome::TooDeep);
        let mut is_changed = false;
        for statement in &query.statements {
            for change in own_changes(statement.run_statement()) {
                is_changed |= self.note_change(&change);
            }
            for (access, name) in statement.used_objects() {
                match catalog.left_state(access, name) {
                    Some(states) => {
                        states.iter().for_each(|left| is_changed |= self.note_change(&left.change))
                    }
                    None if self.unresolved.len() >= MAX_UNRESOLVED => self.has_unknown_name = true,
                    None => is_changed |= self.unresolved.insert((access, name.clone())),
                }
            }
        }
        is_changed
    }

    /// Applies what the catalog knows by now about earlier statements; returns the next question for it.
    pub fn resolve(&mut self, catalog: &dyn Catalog) -> Option<Question> {
        while let Some((access, name)) = self.unresolved.last() {
            let Some(states) = catalog.left_state(*access, name) else {
                return Some(Question::about(*access, name));
            };
            self.unresolved.pop_last();
            for left in states {
                self.note_change(&left.change);
            }
        }
        None
    }

    /// Returns whether the change may be that of a setting.
    fn note_change(&mut self, change: &StateChange) -> bool {
        match change {
            StateChange::Setting(name) => self.add(name),
            StateChange::AnySetting | StateChange::Unknown | StateChange::Unreadable => {
                self.has_unknown_name = true
            }
            StateChange::Removal | StateChange::Objects | StateChange::Lock | StateChange::Process => {
                return false;
            }
        }
        true
    }

    /// Adds a name; an empty one is unknown.
    fn add(&mut self, name: &str) {
        if name.is_empty() || name.len() > MAX_NAME_LENGTH || self.names.len() >= MAX_NAMES {
            self.has_unknown_name = true;
        } else if name.contains('.') {
            self.names.insert(name.to_ascii_lowercase());
        }
    }

    /// True if [`CustomSettings::names`] is complete after [`CustomSettings::resolve`]. Otherwise the session cannot use
    /// the cache.
    pub fn is_complete(&self) -> bool {
        !self.has_unknown_name
    }

    /// Returns the names in alphabetical order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(String::as_str)
    }
}

/// Returns the changes that the text shows. DDL and planning do not count as unknown code here.
fn own_changes(statement: &Statement) -> impl Iterator<Item = StateChange> {
    let of_kind = match &statement.kind {
        Kind::Set { name, local: false, .. } => Some(StateChange::Setting(name.clone())),
        // A FunctionCall message.
        Kind::Call if statement.functions.is_empty() => Some(StateChange::Unknown),
        _ => None,
    };
    let code =
        statement.code.as_ref().filter(|_| !matches!(statement.kind, Kind::Explain { analyze: false, .. }));
    let of_code = code.into_iter().flat_map(|code| code.changes.iter().cloned());
    statement.set_config.iter().filter_map(StateChange::of_call).chain(of_kind).chain(of_code)
}
