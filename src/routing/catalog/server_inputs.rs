//! What a read takes from its server besides the data: the time, and the values of custom settings. Pure.
//!
//! Replication copies neither, so a standby may differ in them (`state/shm/differences.rs`).

use std::collections::BTreeSet;

use super::definition::Definition;
use super::known_functions::is_in;
use super::schema_cache::{Image, Key};
use sql::{COMPUTED_NAME, Code, Kind, StateChange, Statement, is_placeholder};
use state::shm::Difference;

/// The catalogs with the code that a read can reach.
pub(super) const CATALOGS: [&str; 3] = ["pg_proc", "pg_rewrite", "pg_policy"];

/// The functions of PostgreSQL that return the current time, or compute with it.
const CLOCK_FUNCTIONS: &str =
    "now transaction_timestamp statement_timestamp clock_timestamp timeofday age uuidv7 pg_sleep_until";

/// The inputs of a text, including all code that it reaches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerInputs {
    clock: bool,
    /// Custom settings that it names.
    settings: BTreeSet<Box<str>>,
    /// It may read a setting whose name is unknown here.
    any_setting: bool,
}

impl ServerInputs {
    /// The inputs of statements that are unknown.
    pub const ANY: ServerInputs = ServerInputs { clock: true, settings: BTreeSet::new(), any_setting: true };

    pub fn is_empty(&self) -> bool {
        !self.clock && !self.any_setting && self.settings.is_empty()
    }

    /// True if the result may be another one on a standby with this difference.
    pub fn depend_on(&self, difference: &Difference) -> bool {
        let mut names = difference.settings.iter().chain(&difference.uncompared);
        (self.clock && difference.has_other_clock)
            || (self.any_setting && !difference.settings.is_empty())
            || names.any(|name| self.settings.contains(name.as_str()))
    }

    pub(super) fn add_statement(&mut self, statement: &Statement) {
        self.clock |= statement.reads_transaction_time || statement.has_time_keyword;
        // Texts that differ only in their literals share these effects, so the argument may be any name.
        self.any_setting |= statement.functions.iter().any(|it| &*it.name == "current_setting");
        if let Kind::Show(name) = &statement.kind
            && is_placeholder(name)
        {
            self.settings.insert(name.to_lowercase().into());
        }
    }

    pub(super) fn add_code(&mut self, code: &Code) {
        let is_unknown = code.changes.contains(&StateChange::Unknown);
        self.clock |= code.reads_time || code.has_unstable_literal || is_unknown;
        self.any_setting |= is_unknown || code.custom_settings.contains(COMPUTED_NAME);
        self.settings.extend(code.custom_settings.iter().filter(|name| is_placeholder(name)).cloned());
    }

    pub(super) fn add_builtin_call(&mut self, name: &str) {
        self.clock |= is_in(CLOCK_FUNCTIONS, name);
    }
}

/// Returns the custom settings that a schema cache mentions, and that the servers must therefore be asked for.
pub fn settings_of_schema_cache(image: &Image) -> Vec<String> {
    let mut names: Vec<String> = image.get(Key::CustomSettings).unwrap_or_default();
    names.retain(|name| is_placeholder(name));
    names
}

/// Returns the custom settings that these rows of [`CATALOGS`] mention.
pub(super) fn settings_of_rows<'a>(rows: impl Iterator<Item = &'a Definition>) -> BTreeSet<String> {
    let mut inputs = ServerInputs::default();
    for row in rows {
        match row {
            Definition::Function(function) => inputs.add_code(&function.body.code),
            Definition::Attached { body, .. } => inputs.add_code(&body.code),
            _ => {}
        }
    }
    inputs.settings.into_iter().map(String::from).collect()
}
