//! Connects the settings (`session::settings`) with the other state of the session: its savepoints, its pins (the reasons why it
//! must keep its server connection), and the record of what the open transaction has changed.
//!
//! pgbalancer tracks the session's SET commands, so that it can repeat them on any connection that the session gets. It also
//! tracks the settings that a server may build into cached plans, so that no session uses a plan made with other values.

use std::rc::Rc;

use super::ServerState;
use crate::pool::PlanUse;
use crate::session::client::Client;
use crate::session::settings::tracked::{GucVersion, SavedSettings, restores_settings};
use routing::catalog::Effects;
use sql::{Kind, ParsedQuery, SetConfig, SettingGroups, Statement};

impl ServerState {
    /// Returns the settings as they were at BEGIN, if a transaction is open.
    pub(crate) fn settings_at_begin(&self) -> Option<&SavedSettings> {
        self.savepoints.first().map(|savepoint| &savepoint.settings)
    }

    /// Returns the SET commands that a connection lacks; `applied` tells which ones it has received. If the connection is to join
    /// the open transaction (`in_transaction`), the first list must run before its BEGIN and the second one after it, so that a
    /// rollback undoes the right ones. Otherwise all commands are in the first list.
    pub(crate) fn missing_settings(
        &self,
        applied: GucVersion,
        is_primary: bool,
        in_transaction: bool,
    ) -> (Vec<Rc<str>>, Vec<Rc<str>>) {
        let at_begin = if in_transaction { self.settings_at_begin() } else { None };
        self.gucs().missing(applied, is_primary, at_begin)
    }

    /// Returns a state that has only the tracked settings and the savepoints of this one, for trying out what statements would
    /// do to them.
    pub(crate) fn copy_of_settings(&self) -> ServerState {
        let mut copy = ServerState { savepoints: self.savepoints.clone(), ..ServerState::default() };
        *copy.gucs_mut() = self.gucs().clone();
        copy
    }

    /// Returns the settings on which the plans of a query depend, with the values of this session (`PlanSettings::plan_use`), or
    /// `None` if no setting matters. `of_text` has the settings that affect the plan of the query itself, as opposed to the plans
    /// in its functions and triggers.
    #[inline]
    pub(crate) fn plan_use(
        &self,
        client: &Client,
        query: &ParsedQuery,
        effects: &Effects,
        of_text: SettingGroups,
    ) -> Option<PlanUse> {
        let hidden = || self.pinned.used().map_or(SettingGroups::NONE, |pinned| pinned.hidden_settings());
        self.own_changes.plan_settings.plan_use(&self.settings, client, query, effects, of_text, hidden)
    }

    /// Records the settings on which the functions and triggers of a statement depend. They still matter for the later
    /// statements of the transaction, which may run a deferred trigger or fetch from a cursor.
    #[inline]
    pub(crate) fn note_built_in_settings(&mut self, effects: &Effects) {
        if !effects.built_in_settings.is_empty() {
            self.own_changes.plan_settings.note_code(effects.built_in_settings);
        }
    }

    /// Records how a query that is being sent changes settings, either by itself or through the functions that it calls.
    pub(crate) fn note_changed_settings(&mut self, query: &ParsedQuery, effects: &Effects) {
        self.note_assignments(query);
        if !effects.settings_left_by_code.is_empty() {
            self.own_changes.plan_settings.note_unknown(effects.settings_left_by_code);
            self.own_changes.may_have_local_default = true;
        }
    }

    /// Records the changes of settings that are visible in the text of a query: SET, RESET and calls of `set_config`.
    pub(crate) fn note_assignments(&mut self, query: &ParsedQuery) {
        for statement in &query.statements {
            if restores_settings(statement) {
                self.note_restored_settings();
            }
            if may_set_local_default(statement.run_statement()) {
                self.own_changes.may_have_local_default = true;
            }
            for assignment in statement.assignments() {
                self.own_changes.plan_settings.note_assignment(assignment.groups, assignment.value);
            }
        }
    }

    /// Records that a rollback or the end of the transaction may have undone its changes of settings, so that the recorded values
    /// no longer tell which cached plans fit.
    pub(super) fn note_restored_settings(&mut self) {
        if let Some(own) = self.own_changes.used_mut() {
            own.plan_settings.note_restored();
        }
    }
}

/// True for `SET LOCAL … TO DEFAULT`, and for a call of `set_config` that may do the same. RESET ALL skips such a setting, so the
/// session's value returns after the transaction.
fn may_set_local_default(statement: &Statement) -> bool {
    matches!(statement.kind, Kind::Set { local: true, value: None, .. })
        || statement.set_config.iter().any(SetConfig::may_set_local_default)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::settings::tracked::GucTracker;

    fn run(state: &mut ServerState, sql: &str) {
        let query = sql::parse_query(sql);
        state.gucs_mut().note(&query.statements[0], Some(sql));
    }

    fn up_to(number: u64) -> GucVersion {
        GucVersion::default().updated(number, true)
    }

    fn all(state: &ServerState) -> String {
        let (before, inside) = state.missing_settings(up_to(0), false, true);
        before.join(";") + "|" + &inside.join(";")
    }

    fn outside(state: &ServerState, have: u64, is_lead: bool) -> String {
        state.missing_settings(up_to(have), is_lead, false).0.join(";")
    }

    #[test]
    fn role_ends_with_its_session_user() {
        let mut gucs = GucTracker::default();
        for sql in ["SET SESSION AUTHORIZATION a", "SET ROLE b", "RESET SESSION AUTHORIZATION"] {
            gucs.note(&sql::parse_query(sql).statements[0], Some(sql));
        }
        assert_eq!(gucs.all(0), []);
    }

    #[test]
    fn privileged_setting_repeats_the_role_of_its_time() {
        let mut s = ServerState::default();
        for sql in
            ["SET ROLE a", "SET log_statement = none", "SET work_mem = 99", "SET app.x = 1", "RESET ROLE"]
        {
            run(&mut s, sql);
        }
        let texts = |s: &ServerState| s.gucs().all(0).iter().map(|it| it.sql.to_string()).collect::<Vec<_>>();
        assert_eq!(
            texts(&s),
            ["SET ROLE a\n;SET log_statement = none", "SET work_mem = 99", "SET app.x = 1", "RESET ROLE"]
        );
        for sql in ["SET ROLE b", "RESET log_statement", "RESET ROLE"] {
            run(&mut s, sql);
        }
        assert_eq!(texts(&s), ["SET work_mem = 99", "SET app.x = 1"]);
        assert_eq!(outside(&s, 5, false), "SET ROLE b\n;RESET log_statement;RESET ROLE");
    }

    #[test]
    fn last_value_of_each_setting_is_kept() {
        let mut s = ServerState::default();
        run(&mut s, "SET a.x = 1");
        run(&mut s, "SET a.y = 1");
        run(&mut s, "SET a.x = 2");
        s.begin();
        assert_eq!(all(&s), "SET a.y = 1;SET a.x = 2|");
        assert!(s.gucs().has_newer_than(up_to(2), false) && !s.gucs().has_newer_than(up_to(3), false));
    }

    #[test]
    fn rollback_restores_settings() {
        let mut s = ServerState::default();
        run(&mut s, "SET a.x = 1");
        s.begin();
        run(&mut s, "SET a.x = 2");
        s.savepoint("p");
        run(&mut s, "SET a.x = 3");
        s.roll_back_to("p");
        assert_eq!(all(&s), "SET a.x = 1|SET a.x = 2");
        s.end(false);
        assert_eq!(all(&s), "SET a.x = 1|");
    }

    #[test]
    fn release_savepoint_keeps_settings() {
        let mut s = ServerState::default();
        s.begin();
        s.savepoint("p");
        run(&mut s, "SET a.x = 3");
        s.release("p");
        s.end(true);
        assert_eq!(outside(&s, 0, false), "SET a.x = 3");
    }

    #[test]
    fn local_settings_end_with_the_transaction() {
        let mut s = ServerState::default();
        s.begin();
        run(&mut s, "SET LOCAL a.x = 3");
        assert_eq!(all(&s), "|SET LOCAL a.x = 3");
        s.end(true);
        assert!(!s.gucs().has_newer_than(up_to(0), true));
    }

    #[test]
    fn settings_rejected_by_standbys_go_to_primary_only() {
        let mut s = ServerState::default();
        run(&mut s, "SET default_transaction_read_only = off");
        run(&mut s, "SET default_transaction_isolation = 'serializable'");
        run(&mut s, "SET transaction_isolation = 'serializable'");
        run(&mut s, "SET a.x = 1");
        assert_eq!(outside(&s, 0, false), "SET default_transaction_read_only = off;SET a.x = 1");
        let all = "SET default_transaction_read_only = off;\
                   SET default_transaction_isolation = 'serializable';SET a.x = 1";
        assert_eq!(outside(&s, 0, true), all);
        // After its promotion, a standby gets the settings that it could not accept before.
        let was_standby = GucVersion::default().updated(3, false);
        assert!(s.gucs().has_newer_than(was_standby, true) && !s.gucs().has_newer_than(was_standby, false));
        assert_eq!(s.missing_settings(was_standby, true, false).0.len(), 1);
    }

    #[test]
    fn set_session_characteristics_is_tracked() {
        let mut s = ServerState::default();
        run(&mut s, "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY");
        run(&mut s, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE");
        let both = "SET default_transaction_isolation TO 'repeatable read';SET default_transaction_read_only TO 'on'";
        assert_eq!(outside(&s, 0, false), both);
        run(&mut s, "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE");
        let all =
            "SET default_transaction_read_only TO 'on';SET default_transaction_isolation TO 'serializable'";
        let for_standbys = "SET default_transaction_read_only TO 'on'";
        assert_eq!((outside(&s, 0, true).as_str(), outside(&s, 0, false).as_str()), (all, for_standbys));
    }

    #[test]
    fn set_config_is_tracked() {
        let mut s = ServerState::default();
        run(&mut s, "SET a.x = 1");
        s.gucs_mut().note_config("a.x", "it's", false);
        s.gucs_mut().note_config("transaction_read_only", "off", false);
        assert_eq!(outside(&s, 0, false), "SELECT pg_catalog.set_config('a.x', 'it''s', false)");
        s.begin();
        s.gucs_mut().note_config("a.x", "2", true);
        s.end(true);
        assert_eq!(s.missing_settings(up_to(1), false, false).0.len(), 1);
    }

    #[test]
    fn reset_all_keeps_role() {
        let mut s = ServerState::default();
        for sql in
            ["SET SESSION AUTHORIZATION bob", "DISCARD ALL", "SET ROLE alice", "SET a.x = 1", "RESET ALL"]
        {
            run(&mut s, sql);
        }
        assert_eq!(outside(&s, 1, false), "DISCARD ALL;SET ROLE alice;RESET ALL");
    }

    #[test]
    fn discard_all_replaces_all_settings() {
        let mut s = ServerState::default();
        run(&mut s, "SET a.x = 3");
        run(&mut s, "DISCARD ALL");
        assert_eq!(outside(&s, 0, false), "DISCARD ALL");
    }
}
