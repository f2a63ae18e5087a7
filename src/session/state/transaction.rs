//! The client's explicit transaction: where it is open, what it has written, and how it ends on all nodes.
//!
//! Its write node is the primary. pgbalancer opens it on other nodes when a read is sent there; they have
//! only read, so it is ended there after the write node. A BEGIN without options is answered by pgbalancer
//! (`deferred_begin`); the write node gets it with the first statement sent there, so a transaction that only
//! reads on a standby is never opened on the primary.

use std::borrow::Cow;
use std::time::Instant;

use super::guc::{GucTracker, GucVersion};
use super::pinned::{Pin, PinnedState};
use super::server_state::ServerState;
use super::write_tracking::{LastCommit, WriteSet};
use crate::pool::{InternalQuery, ServerConn};
use crate::route::WriteKind;
use crate::session::Session;
use crate::session::context::{Ctx, WorkerTask};
use crate::session::failover::Aborted;
use crate::session::on_demand::OnDemand;
use crate::session::requests::{Finished, PendingEffect};
use crate::session::server::AttachedServer;
use crate::shm::PinCause;
use crate::sql::{BeginOptions, Isolation, Kind, Name, ParseOutcome, SetConfig, StateChange, Statement};
use crate::types::NodeId;
use crate::wire::backend::TxStatus;

/// An explicit transaction.
pub(crate) struct Transaction {
    /// The write node. `None`: it has received no statement yet, and does not know of the transaction.
    pub(crate) write_node: Option<NodeId>,
    /// Options of BEGIN and SET TRANSACTION. `None`: it began in a way that cannot be repeated on other nodes.
    pub(crate) options: Option<BeginOptions>,
    pub(crate) writes: WriteSet,
    /// It has changed the catalog.
    changed_catalog: bool,
    /// A local setting has a value that only the write node knows.
    pub(crate) has_unknown_setting: bool,
    /// The standby with its snapshot was rolled back, but the transaction continues.
    pub(crate) has_lost_snapshot: bool,
    /// Node on which a statement failed; it gets all statements until ROLLBACK.
    pub(crate) failed_on: Option<NodeId>,
    /// Node that serves the next read, unless only the primary can; see `transaction_reads`.
    pub(crate) last_read_node: Option<NodeId>,
    pub(crate) started: Instant,
    /// Set after the loss of its server connection, or after a time limit.
    pub(crate) aborted: Option<Box<Aborted>>,
}

impl Transaction {
    fn new(write_node: Option<NodeId>, started: Instant) -> Transaction {
        Transaction {
            write_node,
            options: None,
            writes: WriteSet::default(),
            changed_catalog: false,
            has_unknown_setting: false,
            has_lost_snapshot: false,
            failed_on: None,
            last_read_node: None,
            started,
            aborted: None,
        }
    }

    /// Records the status that a node reports after a request. `has_read`: it may have served the first read.
    pub(crate) fn note_status(&mut self, node: NodeId, status: TxStatus, has_read: bool) {
        if has_read {
            self.last_read_node = Some(node);
        }
        match status {
            TxStatus::Failed => self.failed_on = Some(node),
            // Another node does not know of the failure: it has parsed ROLLBACK TO, but not executed it.
            _ => drop(self.failed_on.take_if(|failed| *failed == node)),
        }
    }

    /// True if it was begun as READ ONLY.
    pub(crate) fn is_read_only(&self) -> bool {
        self.options.as_ref().and_then(|options| options.read_only) == Some(true)
    }

    /// True if other nodes may join.
    pub(crate) fn can_join_nodes(&self) -> bool {
        self.options.is_some()
    }

    /// True if the isolation level is SERIALIZABLE, which standbys do not support.
    /// `default`: whether `default_transaction_isolation` is.
    pub(crate) fn is_serializable(&self, default: bool) -> bool {
        match self.options.as_ref().and_then(|options| options.isolation) {
            Some(isolation) => isolation == Isolation::Serializable,
            None => default,
        }
    }

    /// Returns the isolation level of BEGIN or SET TRANSACTION.
    pub(crate) fn isolation(&self) -> Option<Isolation> {
        self.options.as_ref().and_then(|options| options.isolation)
    }

    /// Returns the options of the next transaction after AND CHAIN. `after_error`: whether an error keeps them.
    fn next_options(&self, after_error: bool) -> Option<BeginOptions> {
        let is_reset = self.failed_on.is_some() && !after_error;
        if is_reset { self.options.map(|_| BeginOptions::default()) } else { self.options }
    }

    /// Returns the BEGIN for a node that joins. Never READ WRITE or SERIALIZABLE, which a standby rejects:
    /// the write node joins only if it was not asked for that (`deferred_begin`).
    fn begin_sql(&self) -> Cow<'static, str> {
        let options = self.options.unwrap_or_default();
        let level = match options.isolation {
            Some(Isolation::RepeatableRead) => " ISOLATION LEVEL REPEATABLE READ",
            Some(Isolation::ReadCommitted) => " ISOLATION LEVEL READ COMMITTED",
            Some(Isolation::ReadUncommitted) => " ISOLATION LEVEL READ UNCOMMITTED",
            Some(Isolation::Serializable) | None => "",
        };
        let access = if self.is_read_only() { " READ ONLY" } else { "" };
        let deferrable = match options.deferrable {
            Some(true) => " DEFERRABLE",
            Some(false) => " NOT DEFERRABLE",
            None => "",
        };
        match (level, access, deferrable) {
            ("", "", "") => "BEGIN".into(),
            _ => format!("BEGIN{level}{access}{deferrable}").into(),
        }
    }

    /// True if the transaction is open on the node, so that the next statement needs no BEGIN there.
    pub(crate) fn is_open_on(&self, link: &AttachedServer) -> bool {
        link.in_transaction || self.write_node == Some(link.node)
    }

    /// True if losing the node aborts the transaction.
    pub(crate) fn depends_on(&self, node: NodeId) -> bool {
        self.write_node == Some(node) || self.failed_on == Some(node)
    }

    /// Opens the transaction on a node, right before a statement; returns the BEGIN. `settings`: number of
    /// the newest SET when the transaction began.
    pub(crate) fn open_on(
        &mut self,
        link: &mut AttachedServer,
        backend: &mut ServerConn,
        settings: u64,
        is_write_node: bool,
        out: &mut Vec<u8>,
    ) -> Cow<'static, str> {
        let begin = self.begin_sql();
        backend.put_begin(out, begin.as_bytes());
        link.guc_version_at_begin = GucVersion { all: settings, ..link.guc_version };
        match is_write_node {
            true => self.write_node = Some(link.node),
            false => link.in_transaction = true,
        }
        begin
    }
}

impl ServerState {
    /// True if `default_transaction_read_only` is on, as PostgreSQL 14 and later report.
    fn is_read_only_by_default(&self) -> bool {
        self.parameters.get("default_transaction_read_only") == Some(b"on")
    }

    /// Returns a SET with the complete DateStyle, as the server reports it; SET may change only a part.
    fn complete_datestyle(&self, kind: &Kind) -> Option<String> {
        let Kind::Set { name, local, value: Some(_) } = kind else { return None };
        let value = self.parameters.get("datestyle").filter(|_| &**name == "datestyle")?;
        let value = std::str::from_utf8(value).ok()?;
        Some(format!("SET {}datestyle TO {value}", if *local { "LOCAL " } else { "" }))
    }
}

impl Session {
    /// Returns the transaction status that the client sees.
    pub(crate) fn status(&self) -> TxStatus {
        match &self.transaction {
            None => self.replication.status(),
            Some(tx) if tx.failed_on.is_some() || tx.aborted.is_some() => TxStatus::Failed,
            Some(_) => TxStatus::InTransaction,
        }
    }

    /// True if the client's transaction is open on any node.
    pub(crate) fn has_open_transaction(&self) -> bool {
        let is_open = |tx: &Transaction| {
            tx.write_node.is_some() || self.servers.links.iter().any(|link| tx.is_open_on(link))
        };
        self.transaction.as_deref().is_some_and(is_open)
    }

    /// Applies a finished request to the state of the session. Returns whether an explicit transaction has ended.
    #[inline(never)]
    pub(crate) fn apply_request(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        status: TxStatus,
        request: &Finished,
    ) -> bool {
        self.note_initial_parameters(status, request);
        let unexplained = self.take_unexplained_settings(request);
        let was_open = self.transaction.is_some();
        let has_ended = self.apply_effects(ctx, node, request);
        if !unexplained.is_empty() {
            self.track_reported_settings(node, &unexplained);
        }
        let is_open = self.transaction.is_some();
        if status == TxStatus::Idle {
            self.end_transaction(ctx, Some(node), request.is_committed(), false);
            return has_ended || is_open;
        }
        if !is_open {
            self.begin(ctx.shared.now, Some(node), None);
        }
        if let Some(tx) = &mut self.transaction {
            // The statements after BEGIN may have read.
            tx.note_status(node, status, (!was_open || has_ended) && request.completed_statements() > 1);
        }
        if self.requests.is_all_answered() {
            self.roll_back_aborted(ctx);
        }
        has_ended
    }

    pub(crate) fn begin(
        &mut self,
        now: Instant,
        write_node: Option<NodeId>,
        mut options: Option<BeginOptions>,
    ) {
        if !self.state.gucs.is_in_transaction() {
            self.mark_begin(write_node);
        }
        if let Some(options) = &mut options
            && options.read_only.is_none()
            && self.state.is_read_only_by_default()
        {
            options.read_only = Some(true);
        }
        let writes = self.writes.unfinished.used_mut().map(|writes| std::mem::take(&mut writes.before_begin));
        self.transaction = Some(Box::new(Transaction {
            options,
            writes: writes.unwrap_or_default(),
            ..Transaction::new(write_node, now)
        }));
    }

    fn mark_begin(&mut self, node: Option<NodeId>) {
        self.state.begin();
        if let Some(link) = node.and_then(|node| self.servers.attached_server(node)) {
            link.guc_version_at_begin = link.guc_version;
        }
    }

    /// Applies the effects of the statements that have succeeded; returns whether a transaction has ended.
    fn apply_effects(&mut self, ctx: &mut Ctx<'_>, node: NodeId, request: &Finished) -> bool {
        let mut has_ended = false;
        if self.transaction.is_none() && !request.effects().is_empty() {
            // Statements before a COMMIT or an error form an implicit transaction.
            self.mark_begin(Some(node));
        }
        for effect in request.effects() {
            for (at, statement) in effect.statements_among_first(request.succeeded_statements()).enumerate() {
                let was_open = self.transaction.is_some();
                let ends_transaction = statement.kind.ends_transaction();
                if ends_transaction && effect.preceding_statements + at + 1 < request.completed_statements() {
                    self.keep_later_writes();
                }
                // Only the number of responses shows whether a long text had several statements.
                if effect.query.parse == ParseOutcome::TooLong && request.is_script() {
                    self.apply_unknown_text(ctx, node, request);
                }
                self.apply(ctx, node, request, effect, statement);
                has_ended |= was_open && (self.transaction.is_none() || ends_transaction);
            }
            self.count_state_memory(ctx);
        }
        has_ended
    }

    /// Counts the writes of the transaction for the next one of the same request, too: they may come after its end.
    fn keep_later_writes(&mut self) {
        if let Some(tx) = &self.transaction {
            self.writes.unfinished.before_begin.add(tx.writes.kind, tx.writes.tables.clone());
        }
    }

    /// Applies the effects of a statement that has succeeded on `node`.
    fn apply(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        request: &Finished,
        effect: &PendingEffect,
        statement: &Statement,
    ) {
        let statement = statement.run_statement();
        match &statement.kind {
            Kind::Begin(options) if self.transaction.is_none() => {
                // Only a BEGIN that was sent alone can be repeated on other nodes.
                let alone = effect.query.statements.len() == 1 && effect.preceding_statements == 0;
                self.begin(ctx.shared.now, Some(node), alone.then_some(*options));
            }
            // Each savepoint copies the state. Above the limit, the session ends before its next statement.
            Kind::Savepoint(name) if !self.is_state_too_large(ctx) => {
                self.state.savepoint(name);
                self.count_state_memory(ctx);
            }
            Kind::Release(name) => self.state.release(name),
            Kind::RollbackTo(name) => {
                request.next_commit_tag();
                self.state.roll_back_to(name);
                if let Some(tx) = &mut self.transaction {
                    tx.failed_on = None;
                    if ctx.routes.quirks {
                        tx.writes = WriteSet::default();
                    }
                }
                self.note_standby_rollback(ctx);
                self.end_on_other_nodes(ctx, node, false, false);
            }
            Kind::Commit { chain } | Kind::Rollback { chain } => {
                let committed =
                    request.next_commit_tag().unwrap_or(matches!(statement.kind, Kind::Commit { .. }));
                let keeps_options = *chain && self.chains_options_after_error(ctx, node);
                let chained = self.transaction.as_ref().filter(|_| *chain);
                let chained = chained.map(|tx| (tx.write_node, tx.next_options(keeps_options)));
                self.end_transaction(ctx, Some(node), committed, *chain);
                self.mark_begin(Some(node));
                if let Some((write_node, options)) = chained {
                    self.begin(ctx.shared.now, write_node, options);
                    if let Some(link) =
                        self.servers.attached_server(node).filter(|link| Some(link.node) != write_node)
                    {
                        link.in_transaction = true;
                    }
                }
            }
            Kind::Prepare { .. } | Kind::Deallocate(_) => {
                self.note_prepared(ctx, node, statement, request, effect);
            }
            Kind::DiscardAll => {
                self.note_prepared(ctx, node, statement, request, effect);
                self.close_portals();
                self.state.temp_tables = OnDemand::default();
            }
            Kind::Ddl => self.invalidate_catalog(ctx, statement),
            Kind::Do if statement.has_code_with_ddl() => self.invalidate_catalog(ctx, statement),
            Kind::Discard => self.state.temp_tables.mark_uncertain(),
            Kind::Unknown => {
                self.add_pin(Some(Pin::new(PinCause::UnknownState, node, "unparsed statement")));
                self.state.temp_tables.mark_uncertain();
                self.invalidate_catalog(ctx, statement);
            }
            _ => {}
        }
        self.note_state_changes(ctx, node, request, effect, statement);
    }

    /// Records what a successful statement changes on the server: settings, temporary tables, pinned state.
    fn note_state_changes(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        request: &Finished,
        effect: &PendingEffect,
        statement: &Statement,
    ) {
        // The process may be that of a session whose statement runs on another node.
        let pids = statement.signaled.pids.iter().copied().chain(effect.signaled_pid);
        ctx.shared.tasks.extend(pids.map(WorkerTask::CancelOnOtherNodes));
        self.note_transaction_modes(ctx, node, &statement.kind);
        self.note_default_isolation(&statement.kind);
        if !statement.creates_temp.is_empty() || self.state.temp_tables.used().is_some() {
            self.state.temp_tables.note(statement);
        }
        if PinnedState::is_changed_by(statement) {
            self.state.pinned.note(statement);
            self.note_listen(node, &statement.kind);
        }
        self.note_configs(node, statement);
        if matches!(
            statement.kind,
            Kind::Set { .. }
                | Kind::SetTransaction { session: true, .. }
                | Kind::Reset { .. }
                | Kind::ResetAll
                | Kind::DiscardAll
        ) {
            if let Some(pinned) = self.state.pinned.used_mut() {
                pinned.note_reset(&statement.kind, request.number());
            }
            let text = self.state.complete_datestyle(&statement.kind).map(Cow::Owned);
            let text = text.or_else(|| effect.text_of(statement).map(Cow::Borrowed));
            self.note_setting(node, statement, text.as_deref());
        }
    }

    /// Closes all portals of the client, as servers do at the end of a transaction.
    pub(crate) fn close_portals(&mut self) {
        if let Some(prepared) = self.prepared.used_mut() {
            prepared.portals.clear();
        }
    }

    /// True if AND CHAIN keeps the options of the transaction after an error on this node.
    fn chains_options_after_error(&self, ctx: &mut Ctx<'_>, node: NodeId) -> bool {
        self.state.has_savepoint()
            || self.servers.backend(ctx, node).is_some_and(|backend| backend.chains_options_after_error())
    }

    /// Applies a text with several statements of which none is known.
    fn apply_unknown_text(&mut self, ctx: &mut Ctx<'_>, node: NodeId, request: &Finished) {
        if let Some(committed) = request.next_commit_tag() {
            self.end_transaction(ctx, Some(node), committed, false);
            self.mark_begin(Some(node));
        }
        self.add_pin(Some(Pin::new(PinCause::UnknownState, node, "unparsed statement")));
        ctx.shared.relations.invalidate(&self.identity.key.database);
    }

    /// Tracks the default isolation level.
    fn note_default_isolation(&mut self, kind: &Kind) {
        let level = match kind {
            Kind::Set { name, value, .. } if &**name == "default_transaction_isolation" => {
                value.as_deref().map_or(self.state.initial_isolation, Isolation::parse)
            }
            Kind::SetTransaction { session: true, options } if options.isolation.is_some() => {
                options.isolation
            }
            Kind::Reset { name } if &**name == "default_transaction_isolation" => {
                self.state.initial_isolation
            }
            Kind::ResetAll | Kind::DiscardAll => self.state.initial_isolation,
            _ => return,
        };
        self.set_default_isolation(level);
    }

    /// Records the default isolation level of a new session.
    pub(crate) fn set_initial_isolation(&mut self, level: Option<Isolation>) {
        self.state.initial_isolation = level;
        self.set_default_isolation(level);
    }

    fn set_default_isolation(&mut self, level: Option<Isolation>) {
        // Within a transaction they stay set, since a rollback may restore them.
        let may_return = self.transaction.is_some();
        let is_serializable = level == Some(Isolation::Serializable);
        let is_repeatable_read = is_serializable || level == Some(Isolation::RepeatableRead);
        self.state.is_serializable = is_serializable || (self.state.is_serializable && may_return);
        self.state.is_repeatable_read = is_repeatable_read || (self.state.is_repeatable_read && may_return);
    }

    /// Invalidates cached catalog data after DDL.
    fn invalidate_catalog(&mut self, ctx: &mut Ctx<'_>, statement: &Statement) {
        let is_own = |name: &Name| name.in_temp_schema() || self.state.temp_tables.has(name) == Some(true);
        let all_own = |names: &[Name]| !names.is_empty() && names.iter().all(is_own);
        if !statement.creates_temp.is_empty() || all_own(&statement.drops) || all_own(&statement.written) {
            return;
        }
        ctx.shared.relations.invalidate(&self.identity.key.database);
        if let Some(tx) = &mut self.transaction {
            tx.changed_catalog = true;
            self.balance.catalog.of_transaction = Some(Box::new(ctx.shared.relations.new_private()));
        }
    }

    /// Records parameters set by `set_config`. A value that only the server knows cannot be restored on other
    /// nodes: reads must stay on the node that has it.
    fn note_configs(&mut self, node: NodeId, statement: &Statement) {
        for config in &statement.set_config {
            match (config, &mut self.transaction) {
                (SetConfig::Known { name, value, local }, _) => {
                    if &**name == "default_transaction_isolation" {
                        self.set_default_isolation(Isolation::parse(value));
                    }
                    if self.state.gucs.has_room_for(name) {
                        self.change_settings(node, |settings| settings.note_config(name, value, *local));
                    } else {
                        self.note_untracked_setting(node, name, *local);
                    }
                }
                (SetConfig::Unknown { local: true, .. }, Some(tx)) => {
                    (tx.writes.kind, tx.has_unknown_setting) = (WriteKind::AnyTable, true);
                }
                (SetConfig::Unknown { local: true, .. }, None) => {}
                (SetConfig::Unknown { name, local: false, .. }, _) => {
                    let value =
                        name.as_deref().and_then(|name| Some((name, self.state.reported_value(name)?)));
                    match value {
                        Some((name, value)) => {
                            self.change_settings(node, |settings| settings.note_config(name, &value, false));
                        }
                        None => {
                            self.add_pin(
                                StateChange::of_call(config).and_then(|change| Pin::after(&change, node, "")),
                            );
                        }
                    }
                }
            }
        }
    }

    fn note_setting(&mut self, node: NodeId, statement: &crate::sql::Statement, sql: Option<&str>) {
        match &statement.kind {
            Kind::Set { name, local, .. } if !self.state.gucs.has_room_for(name) => {
                self.note_untracked_setting(node, name, *local)
            }
            Kind::Reset { name } if !self.state.gucs.has_room_for(name) => {
                self.note_untracked_setting(node, name, false)
            }
            _ => self.change_settings(node, |settings| settings.note(statement, sql)),
        }
    }

    /// Keeps the session, or its transaction, on the only connection that has a setting.
    fn note_untracked_setting(&mut self, node: NodeId, name: &str, local: bool) {
        if !local {
            self.add_pin(Pin::after(&StateChange::Setting(name.into()), node, ""));
        } else if let Some(tx) = &mut self.transaction {
            (tx.writes.kind, tx.has_unknown_setting) = (WriteKind::AnyTable, true);
        }
    }

    pub(super) fn change_settings(&mut self, node: NodeId, change: impl FnOnce(&mut GucTracker)) {
        let previous = self.state.gucs.newest_valid();
        change(&mut self.state.gucs);
        let newest = self.state.gucs.newest();
        if let Some(link) = self.servers.attached_server(node) {
            for applied in [&mut link.guc_version.all, &mut link.guc_version.primary_only] {
                if *applied >= previous {
                    *applied = newest;
                }
            }
        }
    }

    /// Handles the end of the transaction. `node`: the one that received the client's last statements.
    pub(crate) fn end_transaction(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: Option<NodeId>,
        committed: bool,
        chain: bool,
    ) {
        self.end_explicit_transaction(ctx, node, committed, chain);
        self.state.end(committed);
    }

    fn end_explicit_transaction(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: Option<NodeId>,
        committed: bool,
        chain: bool,
    ) {
        let Some(tx) = &self.transaction else { return };
        if let Some(node) = node {
            self.count_transaction(ctx, node, committed);
        }
        self.writes.in_earlier_transaction |= tx.writes.kind.is_write();
        if committed && tx.writes.kind >= WriteKind::NamedTables {
            self.writes.last_commit = LastCommit::Unknown;
        }
        if tx.changed_catalog {
            // Now other sessions see the changes, or they are rolled back.
            ctx.shared.relations.invalidate(&self.identity.key.database);
            self.balance.catalog.of_transaction = None;
        }
        let is_rolled_back = tx.aborted.as_ref().is_some_and(|aborted| aborted.is_rolled_back());
        if let Some(node) = node.filter(|_| !is_rolled_back) {
            self.end_on_other_nodes(ctx, node, committed, chain);
        }
        if self.transaction.take().is_some_and(|tx| tx.aborted.is_some()) {
            self.restore_parameters(ctx);
        }
        if let Some(link) = node.and_then(|node| self.servers.attached_server(node)) {
            link.in_transaction = false;
            if !committed {
                link.guc_version = link.guc_version_at_begin;
            }
        }
    }

    /// Ends the transaction on the nodes other than `node`.
    /// Those are nodes that have joined, and the write node if statements went to another one after a failure
    /// there. With `chain` the write node begins the next transaction.
    pub(crate) fn end_on_other_nodes(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        committed: bool,
        chain: bool,
    ) {
        let keeps_options = chain && self.chains_options_after_error(ctx, node);
        let Some(tx) = &self.transaction else { return };
        for link in self.servers.links.iter_mut().filter(|link| link.node != node && tx.is_open_on(link)) {
            link.in_transaction = false;
            if !committed {
                link.guc_version = link.guc_version_at_begin;
            }
            let text = match (committed, chain && Some(link.node) == tx.write_node) {
                (true, false) => "COMMIT",
                (true, true) => "COMMIT AND CHAIN",
                (false, false) => "ROLLBACK",
                (false, true) if keeps_options => "ROLLBACK AND CHAIN",
                // The transaction has not failed on this node: AND CHAIN would keep the options of BEGIN.
                (false, true) => "ROLLBACK; BEGIN",
            };
            ctx.run_internal_query(link.pool_slot, text, InternalQuery::EndTransaction);
        }
    }
}
