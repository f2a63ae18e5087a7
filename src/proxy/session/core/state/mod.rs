//! Session state on the servers that other nodes must get, too, or cannot get.
//!
//! One undo stack restores settings, temporary tables, LISTEN channels and cursors after a rollback. Advisory locks
//! survive it.

mod code;
mod lock_proof;
mod name_set;
mod pinned;
mod prepared;
mod route_lookup;
mod settings;
mod shared_channels;
mod statement_rules;
mod temp_tables;
mod transaction;
mod transaction_reads;
mod writes;

use std::collections::BTreeSet;
use std::rc::Rc;

use thin_vec::ThinVec;

use crate::pool::ServerParameters;
use crate::session::client::Ctx;
use crate::session::core::requests::Requests;
use crate::session::on_demand::OnDemand;
use crate::session::prepared::registry::PreparedStatements;
use crate::session::settings::tracked::{GucTracker, SavedSettings, SessionSettings};
use base::types::NodeId;
use code::StateCheck;
use pinned::PinnedObjects;
use route_lookup::OwnChanges;
use routing::catalog::found_state::FoundState;
use routing::catalog::scope::SessionPath;
use routing::route::{Effects, RouteConfig, SessionHistory, SessionView, SharedWrites, WriteKind};
use sql::{Isolation, Kind, Name, ParseOutcome, ParsedQuery, Statement};
use state::shm::PinCause;
use state::view::ClusterView;
use temp_tables::TempTables;
use writes::WriteTracker;

pub(crate) use code::{PossibleReset, UnresolvedCode, describe_left_state, is_stateless, left_states};
pub(crate) use pinned::{Pin, PinnedState};
pub(crate) use route_lookup::{RequestOutcome, is_stateless_ddl, is_stateless_migration};
pub(crate) use transaction::{Aborted, Transaction, starts_with_transaction_end};
pub(crate) use transaction_reads::{exports_snapshot, is_read};
pub(crate) use writes::{LastCommit, UnannouncedWrites, may_leave_database};

/// Settings, temporary tables and other state that the session has on its servers.
#[derive(Default)]
pub(crate) struct ServerState {
    transaction: Option<Box<Transaction>>,
    prepared: OnDemand<PreparedStatements>,
    writes: WriteTracker,
    own_changes: OnDemand<OwnChanges>,
    /// A READ ONLY transaction has failed because its snapshot was on a standby.
    avoids_standby_snapshots: bool,

    /// `default_transaction_isolation` is SERIALIZABLE.
    is_serializable: bool,
    /// `default_transaction_isolation` is REPEATABLE READ or SERIALIZABLE.
    is_repeatable_read: bool,

    check: OnDemand<StateCheck>,
    settings: SessionSettings,
    temp_tables: OnDemand<TempTables>,
    pinned: OnDemand<PinnedState>,
    /// `default_transaction_isolation` after the login, which RESET restores.
    initial_isolation: Option<Isolation>,
    /// State at BEGIN and at each savepoint. Empty outside of a transaction.
    savepoints: ThinVec<Savepoint>,
}

/// State that a rollback restores.
#[derive(Clone)]
struct Savepoint {
    /// Empty for BEGIN.
    name: Box<str>,
    settings: SavedSettings,
    temp_tables: Option<TempTables>,
    pinned: Option<PinnedObjects>,
    /// Bytes of this savepoint and the earlier ones.
    memory: usize,
}

impl ServerState {
    pub(crate) fn check(&self) -> &OnDemand<StateCheck> {
        &self.check
    }

    pub(crate) fn check_mut(&mut self) -> &mut OnDemand<StateCheck> {
        &mut self.check
    }

    pub(crate) fn parameters(&self) -> &ServerParameters {
        self.settings.parameters()
    }

    pub(crate) fn settings(&self) -> &SessionSettings {
        &self.settings
    }

    pub(crate) fn settings_mut(&mut self) -> &mut SessionSettings {
        &mut self.settings
    }

    pub(crate) fn writes(&self) -> &WriteTracker {
        &self.writes
    }

    pub(crate) fn gucs_mut(&mut self) -> &mut GucTracker {
        self.settings.gucs_mut()
    }

    pub(crate) fn temp_tables(&self) -> &OnDemand<TempTables> {
        &self.temp_tables
    }

    pub(crate) fn writes_mut(&mut self) -> &mut WriteTracker {
        &mut self.writes
    }

    pub(crate) fn pinned_mut(&mut self) -> &mut OnDemand<PinnedState> {
        &mut self.pinned
    }

    pub(crate) fn temp_tables_mut(&mut self) -> &mut OnDemand<TempTables> {
        &mut self.temp_tables
    }

    pub(crate) fn prepared_mut(&mut self) -> &mut OnDemand<PreparedStatements> {
        &mut self.prepared
    }

    pub(crate) fn prepared(&self) -> &OnDemand<PreparedStatements> {
        &self.prepared
    }

    pub(crate) fn pinned(&self) -> &OnDemand<PinnedState> {
        &self.pinned
    }

    pub(crate) fn transaction_mut(&mut self) -> Option<&mut Transaction> {
        self.transaction.as_deref_mut()
    }

    pub(crate) fn gucs(&self) -> &GucTracker {
        self.settings.gucs()
    }

    pub(crate) fn transaction(&self) -> Option<&Transaction> {
        self.transaction.as_deref()
    }

    /// Records the start of a transaction.
    pub(crate) fn begin(&mut self) {
        self.gucs_mut().begin();
        self.savepoints.clear();
        self.savepoint("");
    }

    /// Records SAVEPOINT.
    pub(crate) fn savepoint(&mut self, name: &str) {
        let memory = self.memory() + size_of::<Savepoint>();
        self.savepoints.push(Savepoint {
            memory,
            name: name.into(),
            settings: self.gucs().save(),
            temp_tables: self.temp_tables.used().cloned(),
            pinned: self.pinned.used().map(|pinned| pinned.objects.clone()),
        });
    }

    /// Estimates the memory of the state and its savepoints in bytes.
    pub(crate) fn memory(&self) -> usize {
        let last = self.savepoints.last();
        let names = self.temp_tables.used().map_or(0, TempTables::count)
            + self.pinned.used().map_or(0, |pinned| pinned.objects.count());
        last.map_or(0, |last| last.memory)
            + self.gucs().memory(last.map(|last| &last.settings))
            + names * Name::MEMORY
    }

    /// Records RELEASE: removes the savepoint and later ones, and keeps the state.
    pub(crate) fn release(&mut self, name: &str) {
        if let Some(at) = self.find_savepoint(name) {
            self.savepoints.truncate(at);
        }
    }

    /// Records ROLLBACK TO: restores the state and keeps the savepoint.
    pub(crate) fn roll_back_to(&mut self, name: &str) {
        if let Some(pinned) = self.pinned.used_mut() {
            pinned.end_resets(false);
        }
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
        self.gucs_mut().end();
        self.note_restored_settings();
        if let Some(pinned) = self.pinned.used_mut() {
            pinned.end_resets(committed);
        }
        if let Some(tables) = self.temp_tables.used_mut() {
            tables.end();
        }
    }

    fn restore(&mut self, at: usize) {
        let Some(savepoint) = self.savepoints.get(at) else { return };
        self.settings.gucs_mut().restore(&savepoint.settings);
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

    /// True if even a request without known effects may change the tracked state.
    #[inline]
    pub(crate) fn is_unsettled(&self) -> bool {
        self.settings.has_reports() || self.temp_tables.used().is_some() || self.pinned.used().is_some()
    }

    /// True if a savepoint is set.
    pub(crate) fn has_savepoint(&self) -> bool {
        self.savepoints.len() > 1
    }

    /// Returns the state that only this connection has, if there is any. Such a connection is never released or
    /// replaced, and its loss ends the session. Objects of the open transaction are not counted.
    #[inline]
    pub(crate) fn pin_on(&self, node: NodeId, was_primary: bool) -> Option<PinCause> {
        if self.pinned.used().is_none() && self.temp_tables.used().is_none() {
            return None;
        }
        self.find_pin_on(node, was_primary)
    }

    fn find_pin_on(&self, node: NodeId, was_primary: bool) -> Option<PinCause> {
        let is_committed = |cause: &PinCause| *cause != PinCause::SessionObject || self.savepoints.is_empty();
        if was_primary && let Some(cause) = self.tracked_pin() {
            return Some(cause);
        }
        self.pinned.causes_on(node).find(is_committed)
    }

    /// True if the session has state that only a connection has.
    #[inline]
    fn has_pin(&self) -> bool {
        (self.pinned.used().is_some() || self.temp_tables.used().is_some())
            && (self.tracked_pin().is_some() || self.pinned.has_pins())
    }

    /// True if nothing but temporary objects is known to pin the session to this primary.
    pub(crate) fn has_only_temporary_objects(&self, node: NodeId) -> bool {
        self.pin_on(node, true).is_some()
            && self.pinned_objects().is_none()
            && self.pinned.causes_on(node).all(|cause| cause == PinCause::TemporaryObject)
    }

    /// True if the session has nothing but advisory locks on this node.
    pub(crate) fn has_only_locks(&self, node: NodeId) -> bool {
        self.pinned.causes_on(node).chain(self.tracked_pin()).all(|cause| cause == PinCause::AdvisoryLock)
    }

    /// Returns the state on the primary that the statements themselves show.
    pub(crate) fn tracked_pin(&self) -> Option<PinCause> {
        let at_begin = self.savepoints.first();
        let tables = at_begin.map_or(self.temp_tables.used(), |savepoint| savepoint.temp_tables.as_ref());
        tables.is_some_and(TempTables::is_any).then_some(PinCause::TemporaryObject).or(self.pinned_objects())
    }

    /// Removes tracked state that the primary does not have.
    pub(crate) fn correct_tracked_state(&mut self, found: &FoundState) {
        self.pinned.note_found_locks(found.has_locks);
        if !found.has_temporary_objects {
            self.temp_tables = OnDemand::default();
        } else if !self.temp_tables.is_any() {
            self.temp_tables.mark_uncertain();
        }
    }

    /// True if a setting, or other state that reads depend on, is known only to the server.
    #[inline]
    fn has_unknown_setting(&self) -> bool {
        self.pinned.used().is_some_and(PinnedState::has_hidden_state)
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
    pub(crate) fn shared_channels(&self) -> &BTreeSet<Box<str>> {
        self.pinned.shared_channels.names()
    }

    /// True if a shared connection listens for the session.
    pub(crate) fn has_shared_channels(&self) -> bool {
        self.pinned.used().is_some_and(|pinned| !pinned.shared_channels.names().is_empty())
    }

    /// Removes the shared channels on which the session does not listen after a transaction, and returns them.
    pub(crate) fn take_unused_shared_channels(&mut self) -> Vec<Box<str>> {
        self.pinned.used_mut().map(PinnedState::take_unused_shared_channels).unwrap_or_default()
    }

    /// Records what the client has received at its login.
    pub(crate) fn start(
        &mut self,
        parameters: ServerParameters,
        isolation: Option<Isolation>,
        path: &Rc<SessionPath>,
    ) {
        self.settings.start(parameters, path);
        self.initial_isolation = isolation;
        self.set_default_isolation(isolation);
    }

    /// True if the routing input has nothing special about the session, except for an open transaction.
    /// Its reads may then go where those of any other session may.
    #[inline(always)]
    pub(crate) fn is_default_state(&self, ctx: &Ctx<'_>) -> bool {
        !ctx.client.has_own_config()
            && !self.has_unknown_setting()
            && self.check.used().is_none()
            && !self.is_serializable
            && self.own_changes.used().is_none_or(OwnChanges::keeps_names)
            && self.temp_tables.is_certainly_empty()
    }

    /// Returns what matters to all reads of the session.
    #[inline(always)]
    pub(crate) fn history(&self, routes: &RouteConfig) -> SessionHistory {
        let tx = self.transaction.as_ref();
        let is_serializable = self.is_serializable;
        SessionHistory {
            in_transaction: tx.is_some(),
            tx_failed: tx.is_some_and(|tx| tx.failed_on.is_some()),
            tx_primary_only: tx.is_some_and(|tx| {
                !tx.can_join_nodes() || (!routes.quirks && self.may_time_out_on_write_node(tx))
            }),
            tx_wrote: tx.map_or(WriteKind::No, |tx| tx.writes.kind()),
            any_tx_wrote: self.writes.in_earlier_transaction,
            session_wrote: self.writes.in_session,
            unknown_setting: self.has_unknown_setting()
                || self.own_changes.used().is_some_and(|own| own.has_local_setting)
                || tx.is_some_and(|tx| tx.has_unknown_setting),
            is_pinned: routes.pins_reads && self.has_pin(),
            serializable: tx.map_or(is_serializable, |tx| tx.is_serializable(is_serializable)),
            snapshot_on_write_node: self.needs_snapshot_on_write_node(routes),
        }
    }

    /// Calls `callback` with the session and the effects of a text, as the routing rules see them.
    pub(crate) fn with_session_view<T>(
        &self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        balance_node: Option<NodeId>,
        has_snapshot_elsewhere: bool,
        requests: &Requests,
        callback: impl FnOnce(&SessionView<'_>, &ClusterView, &RouteConfig, &Effects) -> T,
    ) -> T {
        let entry = self.route_entry(ctx, query);
        let is_writable = self.is_in_writable_transaction(&ctx.routes);
        let history = self.history(&ctx.routes);

        let read_node = self.transaction_read_node(&ctx.routes).or(balance_node);
        let routes = &*ctx.routes;
        let cluster = &*ctx.view;
        let segment = &ctx.shared.segment;
        let writes = SharedWrites { segment, database: ctx.client.key().dbname(), routes, view: cluster };
        let tx = self.transaction.as_ref();
        let view = SessionView {
            load_balance_node: read_node,
            history,
            written: tx.map_or(&[], |tx| tx.writes.tables()),
            recent_writes: &writes,
            snapshot_elsewhere: has_snapshot_elsewhere,
            time_from_write_node: is_writable,
            node_of_process: &|pid| segment.connections.node_of_process(pid),
            has_any_temp: self.temp_tables.is_any(),
            mentions_temp: &|text| self.temp_tables.is_used(text, &entry.effects),
            is_refused: requests.is_retrying_rejected(),
        };
        callback(&view, cluster, routes, &entry.effects)
    }
}

/// True if the success of these statements changes state that routing or other nodes depend on.
pub(crate) fn changes_session(query: &ParsedQuery) -> bool {
    // A text that is too long to be parsed may contain several statements.
    query.parse == ParseOutcome::TooLong
        || query.statements.iter().map(Statement::run_statement).any(|statement| {
            !statement.creates_temp.is_empty()
                || !statement.set_config.is_empty()
                || !statement.signaled.is_none()
                || statement.process_call.is_some()
                || PinnedState::is_changed_by(statement)
                || statement.changes_definitions()
                || matches!(
                    statement.kind,
                    Kind::Ddl
                        | Kind::Discard
                        | Kind::Begin(_)
                        | Kind::Commit { .. }
                        | Kind::Rollback { .. }
                        | Kind::Savepoint(_)
                        | Kind::Release(_)
                        | Kind::RollbackTo(_)
                        | Kind::PrepareTransaction
                        | Kind::Set { .. }
                        | Kind::SetTransaction { .. }
                        | Kind::Reset { .. }
                        | Kind::ResetAll
                        | Kind::DiscardAll
                        | Kind::Prepare { .. }
                        | Kind::Deallocate(_)
                        | Kind::Unknown
                )
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use sql::{Name, parse_query};

    fn run(state: &mut ServerState, sql: &str) {
        let query = parse_query(sql);
        let statement = query.single().unwrap();
        state.gucs_mut().note(statement, Some(sql));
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
        assert!(has(&state, "a") && state.gucs().all(0).is_empty());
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
