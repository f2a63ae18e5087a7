//! Tells with which values of its settings a session builds the plans of its next statement.
//!
//! A cached plan can have the value of a setting built in, for example through a function that is wrongly declared
//! IMMUTABLE. So a connection keeps its plans for another session only if that session has equal values
//! (`pool::plan_origins`). Settings are compared in a few groups, with one hash for each group.
//!
//! The SET commands that the session tracks for its other connections (`guc.rs`) are not enough for that comparison. They
//! lack a change that is not answered yet, a local change whose value is a parameter, and a change inside a function. So the
//! changes of the current transaction are also recorded here, at the time when they are sent. Two sessions have equal values
//! if both their tracked settings and these changes are equal.

use std::hash::Hash;

use super::SessionSettings;
use crate::pool::PlanUse;
use crate::session::client::Client;
use base::sys::random::secret_hash;
use routing::catalog::Effects;
use sql::{Kind, ParsedQuery, SettingGroups, Statement};

/// Which settings the statements of the current transaction have changed, and on which ones their code depends.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PlanSettings {
    /// The groups on which their functions and triggers depend. A deferred trigger or a cursor runs that code during
    /// later statements.
    of_code: SettingGroups,
    /// The groups in which they have changed a setting.
    changed: SettingGroups,
    /// The changed groups with a value that only the server knows.
    unknown: SettingGroups,
    /// Hash of the changes of each group, in their order.
    changes: [u64; SettingGroups::COUNT],
}

impl PlanSettings {
    /// Returns the groups of settings that the plans of a query may have built in, with the session's value for each group.
    /// Returns `None` if no setting matters.
    ///
    /// `of_text` has the groups on which the plans of the query itself depend, if the server keeps these plans. `hidden` has the
    /// groups whose values only the server knows, because of earlier transactions.
    #[inline]
    pub(crate) fn plan_use(
        &self,
        settings: &SessionSettings,
        client: &Client,
        query: &ParsedQuery,
        effects: &Effects,
        of_text: SettingGroups,
        hidden: impl FnOnce() -> SettingGroups,
    ) -> Option<PlanUse> {
        let of_code = effects.built_in_settings | self.of_code;
        let groups = of_text | of_code;
        if groups.is_empty() {
            return None;
        }

        // A group has no known value if the query changes it while plans are still being built. The plan of a single statement
        // is complete before that statement runs, so only the functions that it calls can see its changes.
        let mut changing = effects.changed_settings;
        if query.statements.len() > 1 {
            if query.statements.iter().any(restores_settings) {
                changing |= self.changed;
            }
        } else {
            changing = changing & of_code;
        }

        let mut values = [None; SettingGroups::COUNT];
        for (index, group) in groups.without(changing | hidden() | self.unknown).iter() {
            values[index] = Some(hash_of_values(settings, client, group) ^ self.changes[index]);
        }
        Some(PlanUse { session: client.number(), groups, values })
    }

    /// Records that the transaction has run code whose plans depend on these groups.
    pub(crate) fn note_code(&mut self, groups: SettingGroups) {
        self.of_code |= groups;
    }

    /// Records a change of these groups. `value` stands for the new value, and is `None` if only the server knows it.
    pub(crate) fn note_assignment(&mut self, groups: SettingGroups, value: Option<impl Hash>) {
        self.changed |= groups;
        let Some(value) = value else { return self.note_unknown(groups) };
        for (index, _) in groups.iter() {
            self.changes[index] = secret_hash(&(self.changes[index], &value));
        }
    }

    /// Records that only the server knows the values of these groups.
    pub(crate) fn note_unknown(&mut self, groups: SettingGroups) {
        self.unknown |= groups;
    }

    /// Records that a rollback or the end of the transaction may have undone some of the recorded changes. A hash cannot be
    /// taken back in part, so the values of all changed groups become unknown.
    pub(crate) fn note_restored(&mut self) {
        self.unknown |= self.changed;
    }
}

/// Returns a hash that is equal for sessions whose answered statements have left the same values in this group.
fn hash_of_values(settings: &SessionSettings, client: &Client, group: SettingGroups) -> u64 {
    let tracked = settings.gucs.hash_of(group);
    match group {
        // These values can also change through a reload of the server, which only the reported values show.
        SettingGroups::TIMES => secret_hash(&(tracked, settings.literal_settings())),
        SettingGroups::OTHER => secret_hash(&(tracked, client.application_name())),
        _ => tracked,
    }
}

/// True if the statement may undo earlier changes of settings.
pub(crate) fn restores_settings(statement: &Statement) -> bool {
    statement.kind.ends_transaction()
        || matches!(statement.kind, Kind::RollbackTo(_) | Kind::PrepareTransaction)
}
