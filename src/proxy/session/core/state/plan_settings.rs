//! Tells with which values of settings the next statement of a session builds its plans (`pool::plan_origins`).
//!
//! The tracked settings lack a change that is not answered yet, a local one with parameters, and one by code. So the changes of a
//! transaction are also recorded here, when they are sent. Two sessions have equal values if both their tracked settings and these
//! changes are equal.

use super::ServerState;
use crate::pool::PlanUse;
use crate::session::client::Client;
use base::sys::random::secret_hash;
use routing::catalog::Effects;
use sql::{Kind, ParsedQuery, SetConfig, SettingGroups, Statement};

/// What the statements of the current transaction have done.
#[derive(Debug, Default, PartialEq)]
pub(super) struct PlanSettings {
    /// The groups on which their code depends. A deferred trigger or a cursor runs that code with later statements.
    of_code: SettingGroups,
    changed: SettingGroups,
    /// The changed groups with a value that only the server knows.
    unknown: SettingGroups,
    /// Hash of the changes of each group, in their order.
    changes: [u64; SettingGroups::COUNT],
}

impl ServerState {
    /// Returns how a text uses plans; `None` if no setting matters. `of_text`: the groups on which the plans of the text itself
    /// depend, if the server keeps them.
    #[inline]
    pub(crate) fn plan_use(
        &self,
        client: &Client,
        query: &ParsedQuery,
        effects: &Effects,
        of_text: SettingGroups,
    ) -> Option<PlanUse> {
        let own = &self.own_changes.plan_settings;
        let of_code = effects.built_in_settings | own.of_code;
        let groups = of_text | of_code;
        if groups.is_empty() {
            return None;
        }
        let mut changing = effects.changed_settings;
        if query.statements.len() > 1 {
            if query.statements.iter().any(restores_settings) {
                changing |= own.changed;
            }
        } else {
            // The plan of a single statement is complete before that statement changes anything.
            changing = changing & of_code;
        }
        let hidden = self.pinned.used().map_or(SettingGroups::NONE, |pinned| pinned.hidden_settings());
        let mut values = [None; SettingGroups::COUNT];
        for (index, group) in groups.without(changing | hidden | own.unknown).iter() {
            values[index] = Some(self.hash_of_values(client, group) ^ own.changes[index]);
        }
        Some(PlanUse { session: client.number(), groups, values })
    }

    fn hash_of_values(&self, client: &Client, group: SettingGroups) -> u64 {
        let tracked = self.gucs.hash_of(group);
        match group {
            // A reload of the server changes the reported values, too.
            SettingGroups::TIMES => secret_hash(&(tracked, self.literal_settings())),
            SettingGroups::OTHER => secret_hash(&(tracked, client.application_name())),
            _ => tracked,
        }
    }

    /// Records the groups on which the code of a statement depends.
    #[inline]
    pub(crate) fn note_built_in_settings(&mut self, effects: &Effects) {
        if !effects.built_in_settings.is_empty() {
            self.own_changes.plan_settings.of_code |= effects.built_in_settings;
        }
    }

    /// Records the changes of settings by a text that is being sent.
    pub(crate) fn note_changed_settings(&mut self, query: &ParsedQuery, effects: &Effects) {
        self.note_assignments(query);
        if !effects.settings_left_by_code.is_empty() {
            self.own_changes.plan_settings.unknown |= effects.settings_left_by_code;
            self.own_changes.may_have_local_default = true;
        }
    }

    /// Records the changes that the text itself shows.
    pub(crate) fn note_assignments(&mut self, query: &ParsedQuery) {
        for statement in &query.statements {
            if restores_settings(statement) {
                self.note_restored_settings();
            }
            if may_set_local_default(statement.run_statement()) {
                self.own_changes.may_have_local_default = true;
            }
            for assignment in statement.assignments() {
                let own = &mut self.own_changes.plan_settings;
                own.changed |= assignment.groups;
                let Some(value) = assignment.value else {
                    own.unknown |= assignment.groups;
                    continue;
                };
                for (index, _) in assignment.groups.iter() {
                    own.changes[index] = secret_hash(&(own.changes[index], value));
                }
            }
        }
    }

    /// Records that the recorded changes may have been undone.
    pub(super) fn note_restored_settings(&mut self) {
        if let Some(own) = self.own_changes.used_mut() {
            own.plan_settings.unknown |= own.plan_settings.changed;
        }
    }
}

/// True for `SET LOCAL … TO DEFAULT`, and for a call of `set_config` that may do the same.
fn may_set_local_default(statement: &Statement) -> bool {
    matches!(statement.kind, Kind::Set { local: true, value: None, .. })
        || statement.set_config.iter().any(SetConfig::may_set_local_default)
}

/// True if the statement may undo earlier changes of settings.
fn restores_settings(statement: &Statement) -> bool {
    statement.kind.ends_transaction()
        || matches!(statement.kind, Kind::RollbackTo(_) | Kind::PrepareTransaction)
}
