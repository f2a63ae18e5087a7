//! Names of the custom settings of a session, such as `app.tenant`. Their values are part of the cache key.
//!
//! The server cannot list these settings, so their names are taken from the statements and their code.

use std::collections::BTreeSet;

use crate::catalog::relcache::Catalog;
use crate::sql::{Kind, ParsedQuery, SetConfig, StateChange};

/// Limits for the number and the length of names. Further names count as unknown.
const MAX_NAMES: usize = 100;
const MAX_NAME_LENGTH: usize = 256;

/// Custom settings that a session may have changed.
#[derive(Debug, Default)]
pub struct CustomSettings {
    names: BTreeSet<String>,
    has_unknown_name: bool,
}

impl CustomSettings {
    /// Records the settings that a query may change for the session; returns whether there are any.
    pub fn note(&mut self, query: &ParsedQuery, catalog: &dyn Catalog) -> bool {
        let mut is_changed = false;
        let mut add = |name: &str| {
            is_changed = true;
            self.add(name);
        };
        for statement in &query.statements {
            if let Kind::Set { name, local: false, .. } = &statement.kind {
                add(name);
            }
            for call in &statement.run_statement().set_config {
                match call {
                    SetConfig::Known { name, local: false, .. } => add(name),
                    SetConfig::Unknown { name, local: false, .. } => add(name.as_deref().unwrap_or_default()),
                    _ => {}
                }
            }
            let of_code =
                statement.used_objects().filter_map(|(access, name)| catalog.left_state(access, name));
            for change in statement.state_changes().chain(of_code.flatten().map(|left| left.change)) {
                match change {
                    StateChange::Setting(name) => add(&name),
                    StateChange::AnySetting => add(""),
                    _ => {}
                }
            }
        }
        is_changed
    }

    /// Adds a name; an empty one is unknown.
    fn add(&mut self, name: &str) {
        if name.is_empty() || name.len() > MAX_NAME_LENGTH || self.names.len() >= MAX_NAMES {
            self.has_unknown_name = true;
        } else if name.contains('.') {
            self.names.insert(name.to_ascii_lowercase());
        }
    }

    /// True if [`CustomSettings::names`] is complete. Otherwise the session cannot use the cache.
    pub fn is_complete(&self) -> bool {
        !self.has_unknown_name
    }

    /// Returns the names in alphabetical order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(String::as_str)
    }
}
