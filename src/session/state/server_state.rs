//! Session state on the servers that other nodes must get, too, or cannot get.
//!
//! One undo stack restores settings, temporary tables, LISTEN channels and cursors after a rollback. Advisory locks
//! survive it.

use std::rc::Rc;

use thin_vec::ThinVec;

use super::code_state::StateCheck;
use super::guc::{Entry, GucTracker, GucVersion};
use super::pinned::{PinnedObjects, PinnedState};
use super::reported_settings::ReportedSettings;
use super::temp_tables::TempTables;
use crate::catalog::found_state::FoundState;
use crate::pool::ServerParameters;
use crate::session::on_demand::OnDemand;
use crate::session::server::AttachedServer;
use crate::shm::PinCause;
use crate::sql::{Isolation, Name};

/// Settings, temporary tables and other state that the session has on its servers.
#[derive(Default)]
pub(crate) struct ServerState {
    /// `default_transaction_isolation` is SERIALIZABLE.
    pub(crate) is_serializable: bool,
    /// `default_transaction_isolation` is REPEATABLE READ or SERIALIZABLE.
    pub(crate) is_repeatable_read: bool,
    /// Catalog queries since the last statement.
    pub(super) lookups: u8,
    /// The outstanding requests may contain DDL.
    pub(super) has_pending_ddl: bool,
    /// Cause that the row in shared memory has.
    pub(crate) shown_pin: PinCause,
    pub(crate) check: OnDemand<StateCheck>,
    pub(crate) gucs: GucTracker,
    pub(crate) temp_tables: OnDemand<TempTables>,
    pub(crate) pinned: OnDemand<PinnedState>,
    pub(crate) reported: OnDemand<ReportedSettings>,
    /// ParameterStatus values that the client has received.
    pub(crate) parameters: ServerParameters,
    /// `default_transaction_isolation` after the login, which RESET restores.
    pub(crate) initial_isolation: Option<Isolation>,
    /// State at BEGIN and at each savepoint. Empty outside of a transaction.
    savepoints: ThinVec<Savepoint>,
}

/// State that a rollback restores.
struct Savepoint {
    /// Empty for BEGIN.
    name: Box<str>,
    settings: ThinVec<Entry>,
    temp_tables: Option<TempTables>,
    pinned: Option<PinnedObjects>,
    /// Bytes of this savepoint and the earlier ones.
    memory: usize,
}

impl ServerState {
    /// Records the start of a transaction.
    pub(crate) fn begin(&mut self) {
        self.gucs.begin();
        self.savepoints.clear();
        self.savepoint("");
    }

    /// Records SAVEPOINT.
    pub(crate) fn savepoint(&mut self, name: &str) {
        let memory = self.memory() + size_of::<Savepoint>();
        self.savepoints.push(Savepoint {
            memory,
            name: name.into(),
            settings: self.gucs.entries.clone(),
            temp_tables: self.temp_tables.used().cloned(),
            pinned: self.pinned.used().map(|pinned| pinned.objects.clone()),
        });
    }

    /// Estimates the memory of the state and its savepoints in bytes.
    pub(crate) fn memory(&self) -> usize {
        let (saved, settings) =
            self.savepoints.last().map_or((0, &[][..]), |last| (last.memory, &last.settings));
        let names = self.temp_tables.used().map_or(0, TempTables::count)
            + self.pinned.used().map_or(0, |pinned| pinned.objects.count());
        saved + self.gucs.memory(settings) + names * Name::MEMORY
    }

    /// Records RELEASE: removes the savepoint and later ones, and keeps the state.
    pub(crate) fn release(&mut self, name: &str) {
        if let Some(at) = self.find_savepoint(name) {
            self.savepoints.truncate(at);
        }
    }

    /// Records ROLLBACK TO: restores the state and keeps the savepoint.
    pub(crate) fn roll_back_to(&mut self, name: &str) {
        self.pinned.used_mut().into_iter().for_each(|pinned| pinned.end_resets(false));
        if let Some(at) = self.find_savepoint(name) {
            self.savepoints.truncate(at + 1);
            self.restore(at);
        } else if let Some(tables) = self.temp_tables.used_mut() {
            // SAVEPOINT was a part of a text that could not be parsed.
            tables.mark_uncertain();
        }
    }

    /// Records the end of the transaction.
    pub(crate) fn end(&mut self, committed: bool) {
        if !committed {
            self.restore(0);
        }
        self.savepoints.clear();
        self.gucs.end();
        self.pinned.used_mut().into_iter().for_each(|pinned| pinned.end_resets(committed));
        if let Some(tables) = self.temp_tables.used_mut() {
            tables.end();
        }
    }

    fn restore(&mut self, at: usize) {
        let Some(savepoint) = self.savepoints.get(at) else { return };
        self.gucs.entries.clone_from(&savepoint.settings);
        self.temp_tables.replace_with(savepoint.temp_tables.clone());
        if let Some(pinned) = self.pinned.used_mut() {
            pinned.objects = savepoint.pinned.clone().unwrap_or_default();
        }
    }

    fn find_savepoint(&self, name: &str) -> Option<usize> {
        // The first entry is BEGIN.
        (1..self.savepoints.len())
            .rev()
            .find(|at| self.savepoints.get(*at).is_some_and(|it| *it.name == *name))
    }

    /// True if the session has given the setting a value. `at_begin`: before its open transaction.
    pub(super) fn has_setting(&self, name: &str, at_begin: bool) -> bool {
        let savepoint = self.savepoints.first().filter(|_| at_begin);
        super::guc::has_value(savepoint.map_or(&self.gucs.entries, |savepoint| &savepoint.settings), name)
    }

    /// True if even a request without known effects may change the tracked state.
    #[inline]
    pub(crate) fn is_unsettled(&self) -> bool {
        self.reported.used().is_some() || self.temp_tables.used().is_some() || self.pinned.used().is_some()
    }

    /// True if a savepoint is set.
    pub(crate) fn has_savepoint(&self) -> bool {
        self.savepoints.len() > 1
    }

    /// Returns the settings that a node lacks, as `GucTracker::missing`. `in_transaction`: whether the transaction must
    /// be open there.
    pub(crate) fn missing_settings(
        &self,
        applied: GucVersion,
        is_primary: bool,
        in_transaction: bool,
    ) -> (Vec<Rc<str>>, Vec<Rc<str>>) {
        let at_begin = self.savepoints.first().filter(|_| in_transaction);
        self.gucs.missing(applied, is_primary, at_begin.map(|savepoint| savepoint.settings.as_slice()))
    }

    /// Returns the state that only this connection has, if there is any. Such a connection is never released or
    /// replaced, and its loss ends the session. Objects of the open transaction are not counted.
    #[inline]
    pub(crate) fn pin_on(&self, link: &AttachedServer) -> Option<PinCause> {
        if self.pinned.used().is_none() && self.temp_tables.used().is_none() {
            return None;
        }
        self.find_pin_on(link)
    }

    fn find_pin_on(&self, link: &AttachedServer) -> Option<PinCause> {
        let is_committed = |cause: &PinCause| *cause != PinCause::SessionObject || self.savepoints.is_empty();
        self.tracked_pin()
            .filter(|_| link.was_primary)
            .or_else(|| self.pinned.causes_on(link.node).find(is_committed))
    }

    /// Returns the state on the primary that the statements themselves show.
    pub(super) fn tracked_pin(&self) -> Option<PinCause> {
        let at_begin = self.savepoints.first();
        let tables = at_begin.map_or(self.temp_tables.used(), |savepoint| savepoint.temp_tables.as_ref());
        tables.is_some_and(TempTables::is_any).then_some(PinCause::TemporaryObject).or(self.pinned_objects())
    }

    /// Removes tracked state that the primary does not have.
    pub(super) fn correct_tracked_state(&mut self, found: &FoundState) {
        if !found.has_locks {
            self.pinned.clear_locks();
        }
        if !found.has_temporary_objects {
            self.temp_tables = OnDemand::default();
        } else if !self.temp_tables.is_any() {
            self.temp_tables.mark_uncertain();
        }
    }

    /// True if a setting, or other state that reads depend on, is known only to the server.
    #[inline]
    pub(crate) fn has_unknown_setting(&self) -> bool {
        self.pinned.used().is_some_and(PinnedState::has_hidden_state)
    }

    /// True if a commit of the open transaction would leave new settings, temporary tables or pinned objects.
    pub(crate) fn is_changed_by_transaction(&self) -> bool {
        let has_objects = |pinned: &PinnedState| pinned.objects.kind(&pinned.shared_channels).is_some();
        !self.savepoints.is_empty()
            && (self.gucs.is_changed_by_transaction()
                || self.temp_tables.used().is_some_and(TempTables::is_any_after_commit)
                || self.pinned.used().is_some_and(has_objects))
    }

    fn pinned_objects(&self) -> Option<PinCause> {
        let pinned = self.pinned.used()?;
        let objects = self.committed_objects();
        objects.and_then(|objects| objects.kind(&pinned.shared_channels)).or(pinned.locks())
    }

    fn committed_objects(&self) -> Option<&PinnedObjects> {
        match self.savepoints.first() {
            Some(at_begin) => at_begin.pinned.as_ref(),
            None => self.pinned.used().map(|pinned| &pinned.objects),
        }
    }

    /// True if the session listens on the channel. LISTEN and UNLISTEN of the open transaction do not count yet.
    pub(crate) fn listens_on(&self, channel: &str) -> bool {
        self.committed_objects().is_some_and(|objects| objects.has_channel(channel))
    }

    /// Returns the channels on which a shared connection listens for the session, or will after its transaction.
    pub(crate) fn shared_channels(&self) -> &[Box<str>] {
        self.pinned.used().map(|pinned| pinned.shared_channels.as_slice()).unwrap_or_default()
    }

    /// True if a shared connection listens for the session.
    pub(crate) fn has_shared_channels(&self) -> bool {
        !self.shared_channels().is_empty()
    }

    /// Removes the shared channels on which the session does not listen after a transaction, and returns them.
    pub(crate) fn take_unused_shared_channels(&mut self) -> Vec<Box<str>> {
        let Some(pinned) = self.pinned.used_mut() else { return Vec::new() };
        let objects = &pinned.objects;
        pinned.shared_channels.extract_if(.., |channel| !objects.has_channel(channel)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::{Name, parse_query};

    fn run(state: &mut ServerState, sql: &str) {
        let query = parse_query(sql);
        let statement = query.single().unwrap();
        state.gucs.note(statement, Some(sql));
        state.temp_tables.note(statement);
        state.pinned.note(statement);
    }

    #[test]
    fn rollback_restores_everything_but_locks() {
        let mut state = ServerState::default();
        run(&mut state, "CREATE TEMP TABLE a (x int)");
        state.begin();
        for sql in ["SET a.x = 1", "DROP TABLE a", "LISTEN c", "SELECT pg_advisory_lock(1)"] {
            run(&mut state, sql);
        }
        assert_eq!(state.tracked_pin(), Some(PinCause::TemporaryObject), "DROP may be rolled back");
        state.savepoint("s");
        run(&mut state, "CREATE TEMP TABLE b (x int)");
        run(&mut state, "LISTEN d");
        assert!(state.has_savepoint());
        let has = |state: &ServerState, name| state.temp_tables.has(&Name::new(None, name)).unwrap();
        state.roll_back_to("s");
        assert!(!has(&state, "a") && !has(&state, "b"));
        state.end(false);
        assert!(has(&state, "a") && state.gucs.all().is_empty());
        run(&mut state, "DROP TABLE a");
        assert_eq!(state.tracked_pin(), Some(PinCause::AdvisoryLock));
    }

    #[test]
    fn rollback_to_unknown_savepoint_makes_tables_uncertain() {
        let mut state = ServerState::default();
        let has = |state: &ServerState, name| state.temp_tables.has(&Name::new(None, name));
        state.begin();
        state.roll_back_to("s");
        assert_eq!(has(&state, "a"), Some(false), "there was none");
        run(&mut state, "CREATE TEMP TABLE a (x int)");
        state.roll_back_to("s");
        assert_eq!((has(&state, "a"), has(&state, "b")), (Some(true), None));
    }

    #[test]
    fn changes_count_as_pinned_after_the_commit() {
        let mut state = ServerState::default();
        for committed in [false, true] {
            state.begin();
            run(&mut state, "LISTEN a");
            run(&mut state, "CREATE TEMP TABLE a (x int)");
            assert_eq!(state.tracked_pin(), None, "not yet");
            state.end(committed);
            assert_eq!(state.tracked_pin(), committed.then_some(PinCause::TemporaryObject));
            assert_eq!(state.pinned_objects(), committed.then_some(PinCause::Listen));
        }
        state.begin();
        run(&mut state, "UNLISTEN a");
        assert_eq!(state.pinned_objects(), Some(PinCause::Listen), "still");
        state.end(true);
        assert_eq!(state.pinned_objects(), None);
    }
}
