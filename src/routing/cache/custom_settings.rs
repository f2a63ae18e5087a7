//! Names of the custom settings of a session, such as `app.tenant`. Their values are part of the cache key.
//!
//! The server cannot list these settings, so their names are taken from the statements and their code. Code that
//! cannot be read, such as dynamic SQL, may set any of them.

use std::collections::BTreeSet;

use crate::catalog::Effects;
use sql::{Kind, ParseOutcome, ParsedQuery, StateChange, Statement};

/// Limits for the number and the length of names. Further names count as unknown.
const MAX_NAMES: usize = 100;
const MAX_NAME_LENGTH: usize = 256;

/// Custom settings that a session may have changed.
#[derive(Debug, Default)]
pub struct CustomSettings {
    names: BTreeSet<String>,
    has_unknown_name: bool,
    has_hidden_isolation: bool,
}

impl CustomSettings {
    /// Records the settings that the text of a query may change for the session; returns whether there are any.
    pub fn note(&mut self, query: &ParsedQuery) -> bool {
        self.has_unknown_name |= matches!(query.parse, ParseOutcome::TooLong | ParseOutcome::TooDeep);
        let mut is_changed = false;
        for statement in &query.statements {
            for change in own_changes(statement.run_statement()) {
                self.has_hidden_isolation |=
                    sets_isolation(&change) && !matches!(statement.kind, Kind::Set { .. });
                is_changed |= self.note_change(&change);
            }
        }
        is_changed
    }

    /// Records the settings that the code of a query may change; returns whether there are any.
    pub fn note_code(&mut self, effects: &Effects) -> bool {
        self.has_hidden_isolation |= effects.states.iter().any(|left| sets_isolation(&left.change));
        effects.states.iter().fold(false, |is_changed, left| self.note_change(&left.change) | is_changed)
    }

    /// Returns whether the change may affect a setting.
    fn note_change(&mut self, change: &StateChange) -> bool {
        match change {
            StateChange::Setting(name) => self.add(name),
            StateChange::AnySetting | StateChange::Unknown => self.has_unknown_name = true,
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

    /// True if [`CustomSettings::names`] is complete . Otherwise the session cannot use
    /// the cache.
    pub fn is_complete(&self) -> bool {
        !self.has_unknown_name
    }

    /// True if something other than a SET statement may have changed the default isolation level.
    pub fn has_hidden_isolation(&self) -> bool {
        self.has_hidden_isolation
    }

    /// Returns the names in alphabetical order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(String::as_str)
    }
}

fn sets_isolation(change: &StateChange) -> bool {
    matches!(change, StateChange::Setting(name) if name.eq_ignore_ascii_case("default_transaction_isolation"))
}

/// Returns the changes that the text shows. DDL and planning do not count as unknown code here.
fn own_changes(statement: &Statement) -> impl Iterator<Item = StateChange> {
    let of_kind = match &statement.kind {
        Kind::Set { name, local: false, .. } => Some(StateChange::Setting(name.clone())),
        // A FunctionCall message.
        Kind::Call if statement.functions.is_empty() => Some(StateChange::Unknown),
        _ => None,
    };
    let code = match statement.kind {
        Kind::Explain { analyze: false, .. } => None,
        _ => statement.code.as_ref(),
    };
    let of_code = code.into_iter().flat_map(|code| code.changes.iter().cloned());
    statement.set_config.iter().filter_map(StateChange::of_call).chain(of_kind).chain(of_code)
}
