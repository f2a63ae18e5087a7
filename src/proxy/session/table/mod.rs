//! The sessions of a worker with their server connections: dispatches socket events to them.
//!
//! Does not depend on the kind of sockets, so that the simulation runs the same code. A panic in a session
//! ends only that session.
//!
//! A session runs in *steps* ([`SessionTable::run_step`]), one session at a time. If a step affects another
//! session, for example by releasing a connection, [`SessionTable::process_pending`] runs that session afterwards.

mod batches;
mod cancel_requests;
mod dormant;
mod listeners;
mod memory;
mod moves;
mod unfinished_logins;

use base::wire::error_origin::ErrorCode;
use base::wire::sqlstate;
use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::pool::{Holder, Key, Outcome, Phase, Pool, ServerConn};
use crate::session::Session;
use crate::session::batching::ReadBatches;
use crate::session::client::{Client, Ctx};
use crate::session::core::servers::{LostConnection, Servers};
use crate::session::halt::WaitFor;
use crate::session::handler::{Handler, SessionEvent};
use crate::session::listen::connections::Backlog;
use crate::session::worker_state::{WorkerState, WorkerTask};
use base::log;
use base::net::{ConnId, Owner, Transport};
use base::tls::TlsInfo;
use base::types::{PoolSlot, SessionSlot};
use base::wire::backend::{self, Notice};
use cancel_requests::CancelRequest;
use sql::Isolation;
use state::shm::{QueryHold, SessionRow};
use state::view::{ClusterView, NodeView};

/// All sessions of a worker.
pub struct SessionTable {
    slots: Vec<Option<Box<Occupant>>>,
    /// For each entry of `slots`, the key of its session while that is dormant (`dormant.rs`).
    dormant: Vec<Option<Rc<Key>>>,
    /// Length up to which `slots` grows when it is needed.
    slot_count: usize,
    /// Maximum number of clients. The other slots are for the sessions in `WorkerState::spare_slots`.
    capacity: usize,
    /// Free slots.
    free_slots: Vec<SessionSlot>,
    read_batches: ReadBatches,
    cancel_requests: Vec<CancelRequest>,
    listener_backlog: Backlog,
    /// The highest number that a session has had.
    newest_session: u64,
    /// The last known `default_transaction_isolation` of the primary.
    server_isolation: Option<Isolation>,
    pub pool: Pool,
    pub shared: WorkerState,
    /// Slots of sessions that have ended since the last call of `take_ended`.
    ended_slots: Vec<SessionSlot>,
}

#[repr(C)]
struct Occupant {
    client: Client,
    session: Session,
}

impl SessionTable {
    /// Creates a table for this many clients.
    pub fn new(capacity: usize, mut pool: Pool, shared: WorkerState) -> SessionTable {
        pool.connections.shm.set_clock(shared.now, shared.micros());
        let slot_count = capacity + shared.segment.sizes().spare_slots();
        SessionTable {
            slots: Vec::new(),
            dormant: Vec::new(),
            slot_count,
            capacity,
            free_slots: (0..slot_count as u32).rev().map(SessionSlot).collect(),
            pool,
            shared,
            read_batches: ReadBatches::default(),
            cancel_requests: Vec::new(),
            listener_backlog: Backlog::default(),
            newest_session: 0,
            server_isolation: None,
            ended_slots: Vec::new(),
        }
    }

    /// Returns the maximum number of clients.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns the number of sessions.
    pub fn count(&self) -> usize {
        self.slot_count - self.free_slots.len()
    }

    /// Returns the number of sessions that count towards the capacity.
    pub(crate) fn client_count(&self) -> usize {
        self.count() - self.shared.spare_slots.count(self.shared.segment.sizes().abandoned_per_worker)
    }

    /// True if there is a free slot for a client.
    pub(crate) fn has_free_slot(&self) -> bool {
        self.client_count() < self.capacity && !self.free_slots.is_empty()
    }

    /// Reserves a slot for a session that will be added, or released again.
    pub fn reserve_slot(&mut self) -> Option<SessionSlot> {
        self.free_slots.pop()
    }

    /// Releases a reserved slot.
    pub(crate) fn release_slot(&mut self, slot: SessionSlot) {
        self.free_slots.push(slot);
    }

    /// Adds a session in the slot reserved for it.
    pub fn add(&mut self, client: Client, session: Session) {
        self.newest_session = self.newest_session.max(client.number());
        let index = client.slot().index();
        if index >= self.slots.len() {
            self.slots.resize_with(index + 1, || None);
            self.dormant.resize(index + 1, None);
        }
        self.slots[index] = Some(Box::new(Occupant { client, session }));
    }

    /// Returns the slots of sessions that have ended since the last call.
    pub fn take_ended(&mut self) -> Vec<SessionSlot> {
        std::mem::take(&mut self.ended_slots)
    }

    /// True if the session with this number is in this slot and has not ended.
    pub fn has_session(&self, slot: SessionSlot, number: u64) -> bool {
        self.number(slot) == Some(number)
    }

    /// Returns the number of the session in this slot.
    pub fn number(&self, slot: SessionSlot) -> Option<u64> {
        self.client(slot).map(Client::number)
    }

    fn sessions(&self) -> impl Iterator<Item = &Occupant> {
        self.slots.iter().flatten().map(Box::as_ref)
    }

    /// Returns the slots of all matching sessions.
    pub(crate) fn find_slots(&self, predicate: impl Fn(&Client) -> bool) -> Vec<SessionSlot> {
        self.sessions().map(|it| &it.client).filter(|client| predicate(client)).map(Client::slot).collect()
    }

    /// Retries the sessions that wait for the schema cache.
    pub fn wake_catalog_waiters(&mut self, wire: &mut dyn Transport) {
        self.pool.follow_code_changes(wire);
        for slot in std::mem::take(&mut self.shared.catalog_waiters) {
            self.run_step(wire, slot, |_, ctx| ctx.client.on_catalog_checked());
        }
    }

    /// Retries the reads for which the other members have answered, or will not answer.
    pub(crate) fn wake_member_waiters(&mut self, wire: &mut dyn Transport) {
        for slot in self.shared.take_answered_reads() {
            if self.client(slot).is_some_and(|client| client.wait() == Some(WaitFor::Members)) {
                self.run_step(wire, slot, |_, ctx| ctx.client.wake());
            }
        }
    }

    /// Applies a reloaded configuration.
    pub fn on_reload(&mut self, wire: &mut dyn Transport) {
        for it in self.slots.iter_mut().flatten() {
            it.client.on_reload(&mut self.shared);
        }
        self.run_steps(wire, |_, _| true, |session, ctx| session.on_event(ctx, SessionEvent::Reload));
        self.leave_outdated_servers(wire);
        self.update_cluster_view(wire);
    }

    /// Updates time and cluster state before events are handled; returns whether the state has changed.
    pub fn refresh_cluster_view(&mut self, wire: &mut dyn Transport, now: Instant) -> bool {
        self.shared.now = now;
        // Each change of the cluster state raises the generation, so a turn without a change reads only this
        // number.
        let generation = self.shared.segment.generation.get();
        let has_changed = generation != self.shared.generation;
        if has_changed {
            self.shared.generation = generation;
            self.update_cluster_view(wire);
            self.release_lost_cancels(wire);
        }
        has_changed
    }

    /// Ends the connections to a server that has lost the primary's address. Its host may never answer or close them.
    fn end_former_servers(&mut self, wire: &mut dyn Transport) {
        for (slot, id) in self.pool.leave_former_servers(wire) {
            // The loss of an earlier connection may have closed this one.
            if self.backend(id, slot).is_some() {
                wire.close(id);
                self.on_closed(wire, id, Owner::Backend(slot), "another server has taken over its address");
            }
        }
    }

    /// Reads the cluster state, closes unusable connections, and notifies the sessions concerned.
    fn update_cluster_view(&mut self, wire: &mut dyn Transport) {
        let mut view = ClusterView::snapshot(&self.shared.segment, &self.shared.common.config);
        // After PAUSE, RELOAD and RESUME, the waiting statements must run with the new configuration. So no pause ends
        // while a SIGHUP is pending; `on_reload` ends it. The count is read last, because RELOAD comes before RESUME.
        if self.shared.applied_reloads != self.shared.segment.program.reloads() {
            view.keep_pauses_of(&self.shared.cluster);
        }
        // The node numbers in shared memory may already stand for other servers than those in this worker's configuration.
        // New work waits until they agree again, so that no write goes to the server that had the primary's number before.
        if self.shared.segment.nodes.is_renumbering(self.shared.applied_reloads) {
            view.paused = true;
            view.primary = None;
            view.has_only_standbys = false;
            view.hold = QueryHold::Writes;
        }
        let before = std::mem::replace(&mut self.shared.cluster, Rc::new(view));
        self.shared.rules.reload();
        for it in self.slots.iter_mut().flatten() {
            it.client.update_view(&mut self.shared);
        }
        let view = &self.shared.cluster;

        // Unusable connections go first, so that the sessions that are woken below cannot send their requests on them. The check
        // publishes a change of the server before the new primary, so a view with that primary comes with the change.
        self.pool.connections.drop_idle(wire, |backend| !view.is_usable(backend.node));
        self.end_former_servers(wire);
        self.follow_server_defaults(wire);
        self.pool.limits.follow_limit_share(
            &mut self.pool.connections,
            wire,
            self.shared.segment.peers.limit_share(),
        );
        self.run_steps(
            wire,
            |table, it| it.session.is_affected_by_cluster(&it.client, &table.shared),
            Session::on_cluster_changed,
        );
        for node in self.shared.cluster.suspects.clone().into_iter().filter(|node| !before.is_suspect(*node))
        {
            self.run_steps(
                wire,
                |_, it| it.session.servers().is_some_and(|servers| servers.is_attached_to(node)),
                |session, ctx| session.leave_suspect_node(ctx, node),
            );
        }
        self.move_listeners(wire);
    }

    /// True if no transaction may begin now.
    pub(crate) fn must_quiesce(&self) -> bool {
        self.shared.cluster.paused || self.shared.cluster.hold == QueryHold::Transactions
    }

    /// During a switchover or pause, reports when all transactions that began before it have ended.
    /// Returns true once for each switchover or pause: the caller must then wake the supervisor.
    pub fn report_quiesced(&self) -> bool {
        let segment = &self.shared.segment;
        let worker = self.shared.worker;
        let view = &self.shared.cluster;
        if !self.must_quiesce() {
            return false;
        }
        // Holds and pauses are numbered, so that the report for an earlier hold or pause does not count for this
        // one.
        let is_held = view.hold == QueryHold::Transactions;
        let hold = Some(segment.pause.hold()).filter(|(hold, _)| is_held && *hold == QueryHold::Transactions);
        let hold =
            hold.map(|(_, number)| number).filter(|number| segment.pause.drained_hold(worker) != *number);
        let pause = segment
            .pause
            .number()
            .filter(|number| view.paused && segment.pause.drained_pause(worker) != *number);
        let is_wanted = hold.is_some() || pause.is_some();
        let is_idle = || self.read_batches.is_empty() && self.sessions().all(|it| it.session.is_idle());
        let has_drained = is_wanted && is_idle();
        if has_drained {
            if let Some(number) = hold {
                segment.pause.set_drained_hold(worker, number);
            }
            if let Some(number) = pause {
                segment.pause.set_drained_pause(worker, number);
            }
        }
        has_drained
    }

    /// Continues after name lookups, and replaces server connections to old addresses.
    pub(crate) fn on_resolved(&mut self, wire: &mut dyn Transport) {
        let moved = self.pool.on_resolved(wire, self.shared.now);
        if moved.is_empty() {
            return;
        }
        self.shared.tasks.extend(moved.into_iter().map(WorkerTask::NodeMoved));
        self.leave_outdated_servers(wire);
    }

    /// Replaces the connections whose time zone or other server defaults differ from those of their sessions after a reload.
    fn follow_server_defaults(&mut self, wire: &mut dyn Transport) {
        if self.pool.follow_server_defaults(wire) {
            // If a login has found the reload, the other workers learn of it from the replication check.
            self.shared.tasks.push(WorkerTask::CheckNodeRoles);
            self.leave_outdated_servers(wire);
        }
    }

    fn leave_outdated_servers(&mut self, wire: &mut dyn Transport) {
        self.run_steps(
            wire,
            |table, it| it.session.servers().is_some_and(|servers| servers.has_outdated_server(&table.pool)),
            Session::on_cluster_changed,
        );
    }

    /// Opens the connections of `min_pool_size` for each user and database, with the login of one of their sessions.
    pub(crate) fn open_minimum(&mut self, wire: &mut dyn Transport) {
        if !self.pool.settings().budget.has_minimum() {
            return;
        }
        let balances = self.shared.common.routes.load_balance;
        let mut seen = HashSet::new();
        for Occupant { client, session } in self.slots.iter().flatten().map(Box::as_ref) {
            let key = client.key();
            let view = client.view(&self.shared);
            let is_used =
                |node: &&NodeView| view.default_node() == Some(node.id) || (balances && node.shares_reads());
            if session.servers().is_some_and(Servers::has_shared_pool)
                && key.is_poolable(true)
                && !view.is_paused(&key.database)
                && seen.insert((&key.user, &key.database, view.home))
            {
                let request = client.checkout_request(Duration::ZERO);
                for node in view.nodes.iter().filter(is_used) {
                    self.pool.open_minimum(wire, key, node.id, request, self.shared.now);
                }
            }
        }
    }

    /// Replaces often used relayed connections by direct connections, with the credentials of a session with the
    /// same key.
    fn replace_relayed_servers(&mut self, wire: &mut dyn Transport) {
        for (node, key) in self.pool.moves.end_lasting_relays(
            &mut self.pool.connections,
            &self.pool.limits,
            wire,
            self.shared.now,
        ) {
            let is_member = |it: &&Occupant| {
                *it.client.key() == key && it.session.servers().is_some_and(Servers::has_shared_pool)
            };
            if let Some(Occupant { client, .. }) =
                self.slots.iter().flatten().map(Box::as_ref).find(is_member)
            {
                self.pool.open_spare(
                    wire,
                    &key,
                    node,
                    client.checkout_request(Duration::ZERO),
                    self.shared.now,
                );
            }
        }
    }

    /// Handles a message of another worker.
    pub fn on_mail(&mut self, wire: &mut dyn Transport, mail: base::net::Mail) {
        let cluster = &self.shared.cluster;
        self.pool.on_mail(wire, mail, |node| cluster.is_usable(node), self.shared.now);
    }

    /// Tells the pool for which clients it must keep connections and passwords. Called once a second.
    pub(crate) fn note_sessions(&mut self) {
        let keys = self.slots.iter().zip(&self.dormant).filter_map(|entry| match entry {
            (_, Some(key)) => Some(key),
            (Some(it), None) if it.client.has_logged_in() => Some(it.client.key()),
            _ => None,
        });
        self.pool.passwords.note_sessions(&self.pool.connections, keys, self.shared.now);
    }

    /// Replaces the oldest server connection if it is older than `life`.
    pub(crate) fn replace_oldest_server(&mut self, wire: &mut dyn Transport, life: Duration) {
        for (old, key) in self.pool.due_for_successor(life, self.shared.now) {
            let mut clients = self.slots.iter().flatten().map(|it| &it.client);
            if let Some(client) = clients.find(|it| it.has_logged_in() && *it.key() == key)
                && self.pool.open_successor(
                    wire,
                    old,
                    client.checkout_request(Duration::ZERO),
                    self.shared.now,
                )
            {
                break;
            }
        }
        if self.pool.limits.mark_oldest_outdated(&mut self.pool.connections, life, self.shared.now) {
            self.leave_outdated_servers(wire);
        }
    }

    /// Replaces the server connections to a database, or all. Those in use are replaced after the transaction, or
    /// when the session has no state there any more.
    pub(crate) fn replace_servers(&mut self, wire: &mut dyn Transport, database: Option<&str>) {
        self.pool.replace_connections(wire, database);
        self.leave_outdated_servers(wire);
    }

    /// Handles timeouts and retries waiting sessions. Called once a second.
    pub fn tick(&mut self, wire: &mut dyn Transport, now: Instant) {
        self.pool.catalog_changes.renew_all_statements(
            &mut self.pool.connections,
            &self.shared.segment,
            &self.shared.cluster,
        );
        self.pool.tick(wire, now);
        // Such a connection may have been on its way from another worker when the change was published.
        self.end_former_servers(wire);
        if self.shared.segment.nodes.is_asleep() {
            self.pool.connections.drop_idle(wire, |_| true);
        }
        self.replace_relayed_servers(wire);
        self.shared.tasks.extend(
            self.pool
                .waiting
                .unserved_limits(&self.pool.connections)
                .into_iter()
                .map(WorkerTask::CloseIdleConnections),
        );
        self.follow_server_isolation();
        self.follow_server_defaults(wire);
        self.shared.event_triggers.expire(self.shared.micros());
        self.shared.catalog_checks.expire(self.shared.micros());
        self.wake_catalog_waiters(wire);
        self.wake_member_waiters(wire);
        if self.pool.roles.take_change() {
            self.run_steps(wire, |_, _| true, |session, ctx| session.on_event(ctx, SessionEvent::Reload));
        }
        self.shared.snapshot_lock.tick();
        self.shared.rules.request_check();
        self.tick_listeners(wire);
        self.limit_unfinished_logins(wire, !self.has_free_slot());
        self.shared.segment.traffic.copy_totals(self.shared.worker, self.shared.micros());
        self.shared.segment.record_connection_peaks(self.shared.clock.unix_now);
        // The flag is cleared here. Each session that must still end sets it again in the step below.
        self.shared.ends_sessions = self.shared.drained_percent > 0;
        self.shared.follow_blocked_replays();
        self.tick_sessions(wire, now);
        self.tick_cancel_requests(wire, now);
    }

    /// Tells the sessions if a reload of the primary has raised `default_transaction_isolation`.
    ///
    /// The new level applies to open connections, too, and no ParameterStatus reports it. The sessions need the
    /// level to decide whether BEGIN may be deferred.
    fn follow_server_isolation(&mut self) {
        let probe = self.shared.cluster.primary.map(|node| self.shared.segment.nodes.get(node).probe);
        let Some(level) = probe.and_then(|it| Isolation::parse(it.default_isolation.as_str())) else {
            return;
        };
        if self.server_isolation.replace(level).is_some_and(|before| before < level) {
            self.pool.forget_logins();
            for it in self.slots.iter_mut().flatten() {
                it.session.with_core(|core| core.state.raise_default_isolation(level));
            }
        }
    }

    /// Handles an established outgoing connection.
    pub fn on_connected(&mut self, wire: &mut dyn Transport, id: ConnId, owner: Owner) {
        match owner {
            Owner::Backend(slot) if self.backend(id, slot).is_some() => {
                self.pool.on_connected(wire, slot, self.shared.now);
            }
            Owner::Cancel => self.on_cancel_connected(wire, id),
            Owner::Backend(_) | Owner::Client(_) | Owner::Memcached | Owner::Relay => {}
        }
    }

    /// Handles a completed TLS handshake.
    pub(crate) fn on_tls_established(
        &mut self,
        wire: &mut dyn Transport,
        id: ConnId,
        owner: Owner,
        secured: TlsInfo,
    ) {
        match owner {
            Owner::Client(slot) => {
                self.run_client_step(wire, id, slot, |session, ctx| session.on_tls_established(ctx, secured));
            }
            Owner::Backend(slot) => {
                if self.backend(id, slot).is_some() {
                    self.pool.on_secured(wire, slot, secured);
                }
            }
            Owner::Cancel => self.send_cancel_packet(wire, id),
            Owner::Memcached | Owner::Relay => {}
        }
    }

    /// Handles received bytes.
    pub fn on_received(&mut self, wire: &mut dyn Transport, id: ConnId, owner: Owner, bytes: &[u8]) {
        // The bytes may confirm a commit. If the lease for the primary has expired, another node may be promoted
        // without that commit. The new view then closes the connection before the client can see the confirmation.
        if self.shared.cluster.is_leased
            && matches!(owner, Owner::Backend(_))
            && !self.shared.segment.lease.is_valid_for(self.shared.cluster.primary)
        {
            self.update_cluster_view(wire);
        }
        let (session, backend) = match owner {
            Owner::Client(slot) if self.is_client_slot(id, slot) => (slot, None),
            Owner::Backend(slot) => match self.backend(id, slot) {
                Some(ServerConn { phase: Phase::CheckedOut, holder: Some(holder), .. }) => match *holder {
                    Holder::Session(session) => (session, Some(slot)),
                    Holder::Listener(listener) => return self.on_listener_data(wire, listener, id, bytes),
                    Holder::CatalogCheck => {
                        return self.pool.on_catalog_check_data(wire, slot, bytes, self.shared.now);
                    }
                    Holder::PositionQuery => {
                        let WorkerState { segment, cluster, now, .. } = &self.shared;
                        return self.pool.on_position_data(wire, (segment, &**cluster), slot, bytes, *now);
                    }
                    Holder::Batch => return self.on_read_batch_data(wire, slot, bytes),
                },
                Some(ServerConn { phase: Phase::Idle | Phase::Resetting(_), node, .. }) => {
                    let node = *node;
                    self.pool.on_received(wire, slot, bytes, self.shared.now);
                    if self.pool.peek(slot).is_none() {
                        // The pool has closed the connection, for example after a FATAL error, so `on_closed` will
                        // not follow. As there, the standby may restart at an older position.
                        self.shared.segment.commit_log.forget_replayed(node);
                    }
                    return;
                }
                Some(_) => return self.pool.on_received(wire, slot, bytes, self.shared.now),
                None => return,
            },
            Owner::Cancel => return self.on_cancel_answer(wire, id, bytes),
            Owner::Client(_) | Owner::Memcached | Owner::Relay => return,
        };
        self.run_step(wire, session, |session, ctx| match backend {
            Some(slot) => session.on_server_data(ctx, slot, bytes),
            None => session.on_client_data(ctx, bytes),
        });
    }

    /// Handles an output queue that was long and is empty again.
    pub fn on_drained(&mut self, wire: &mut dyn Transport, id: ConnId, owner: Owner) {
        match owner {
            Owner::Client(slot) => {
                self.run_client_step(wire, id, slot, |session, ctx| session.on_client_drained(ctx));
            }
            Owner::Backend(slot) => {
                // The session may have stopped handling its input because the server was reading too slowly.
                if let Some(session) = self.backend(id, slot).and_then(|backend| backend.session()) {
                    self.run_step(wire, session, |_, ctx| ctx.client.wake());
                }
            }
            Owner::Cancel | Owner::Memcached | Owner::Relay => {}
        }
    }

    /// Handles a client that will send nothing more.
    pub(crate) fn on_input_ended(&mut self, wire: &mut dyn Transport, id: ConnId, owner: Owner) {
        if let Owner::Client(slot) = owner {
            self.run_client_step(wire, id, slot, |session, ctx| session.on_client_input_ended(ctx));
        }
    }

    /// Handles a connection that was closed or has failed.
    pub fn on_closed(&mut self, wire: &mut dyn Transport, id: ConnId, owner: Owner, reason: &str) {
        match owner {
            Owner::Client(slot) => {
                self.run_client_step(wire, id, slot, |session, ctx| session.on_client_lost(ctx, reason));
            }
            Owner::Backend(slot) => {
                let Some(backend) = self.backend(id, slot) else { return };
                // The unanswered requests are saved first, because `Pool::on_closed` drops the connection.
                let lost = LostConnection::of(backend, reason);
                let node = backend.node;
                // A standby that has crashed replays its WAL again, perhaps before the next check notices the crash.
                self.shared.segment.commit_log.forget_replayed(node);
                match self.pool.on_closed(wire, slot, reason, self.shared.now) {
                    Some((Holder::Session(session), _)) => {
                        self.run_step(wire, session, |session, ctx| session.on_backend_closed(ctx, lost));
                    }
                    Some((Holder::Listener(id), _)) => self.on_listener_closed(wire, id, reason),
                    Some((Holder::Batch, _)) => self.on_read_batch_lost(wire, slot),
                    Some((Holder::CatalogCheck | Holder::PositionQuery, _)) | None => {}
                }
            }
            Owner::Cancel => self.on_cancel_closed(wire, id),
            Owner::Memcached | Owner::Relay => {}
        }
    }

    /// True if `process_pending` has nothing to do.
    pub(crate) fn has_nothing_pending(&self) -> bool {
        self.shared.tasks.is_empty()
            && self.ended_slots.is_empty()
            && self.pool.has_no_updates()
            && self.shared.snapshot_lock.is_unused()
            && !self.shared.rules.must_check()
            && !self.shared.position_queries.has_ended()
            && !self.pool.position_refresh.is_due(self.shared.now)
    }

    /// Handles what an event has caused in the pool and the snapshot lock; returns the worker's tasks.
    pub fn process_pending(&mut self, wire: &mut dyn Transport) -> Vec<WorkerTask> {
        self.pool.exchange_logins(&self.shared.segment, self.shared.micros());
        // Each step can release a connection or a lock and so cause further outcomes.
        loop {
            self.end_position_waits(wire);
            let outcomes = self.pool.take_outcomes();
            let shared = &mut self.shared;
            // A rule admits a session only when no outcomes are left. Otherwise the retry of that session could
            // overtake an outcome that was already taken for it.
            let admitted = shared.snapshot_lock.next_granted().or_else(|| {
                let now = (outcomes.is_empty() && shared.rules.must_check()).then(|| shared.micros())?;
                shared.rules.next_granted(&mut shared.tasks, now)
            });
            if outcomes.is_empty() && admitted.is_none() {
                break;
            }
            if let Some(session) = admitted {
                self.run_step(wire, session, |_, ctx| ctx.client.wake());
            }
            for outcome in outcomes {
                match outcome {
                    Outcome::Ready { holder: Holder::Listener(id), pool_slot } => {
                        self.shared.listeners.on_opened(&mut self.pool, wire, id, pool_slot)
                    }
                    Outcome::Failed { holder: Holder::Listener(id), failure, .. } => {
                        self.on_listener_failed(wire, id, &failure)
                    }
                    // These get only connections that are open.
                    Outcome::Ready {
                        holder: Holder::Batch | Holder::CatalogCheck | Holder::PositionQuery,
                        ..
                    }
                    | Outcome::Failed {
                        holder: Holder::Batch | Holder::CatalogCheck | Holder::PositionQuery,
                        ..
                    } => {}
                    Outcome::Ready { holder: Holder::Session(session), pool_slot: backend } => {
                        self.run_step(wire, session, |session, ctx| session.on_backend_ready(ctx, backend));
                    }
                    Outcome::CheckedOut { session, pool_slot: backend } => {
                        self.run_step(wire, session, |session, ctx| {
                            session.on_shared_connection(ctx, backend)
                        });
                    }
                    Outcome::CheckedOutForBatch { sessions, pool_slot } => {
                        self.start_batch(wire, pool_slot, sessions);
                    }
                    Outcome::Opening { session, pool_slot: backend } => {
                        self.run_step(wire, session, |session, ctx| {
                            session.on_connection_opening(ctx, backend);
                        });
                    }
                    Outcome::MayRetry { session } => {
                        self.run_step(wire, session, Session::on_may_retry);
                    }
                    Outcome::Failed { holder: Holder::Session(session), node, failure } => {
                        self.run_step(wire, session, |session, ctx| {
                            session.on_backend_failed(ctx, node, &failure);
                        });
                    }
                }
            }
        }
        self.pool.close_idle_again(wire, self.shared.now);
        self.pool.position_refresh.send_due(
            &mut self.pool.connections,
            &self.pool.limits,
            wire,
            &self.shared.segment.commit_log,
            &self.shared.cluster,
            self.shared.now,
        );
        // The other workers see the result only now, when the sessions of this worker have taken their connections.
        self.pool.connections.publish_rows(&self.shared.segment, self.shared.worker);
        self.pool.renew_claims(wire, self.shared.now);
        let awake = self.shared.snapshot_lock.take_workers_to_wake();
        self.shared.tasks.extend(awake.into_iter().map(WorkerTask::Wake));
        std::mem::take(&mut self.shared.tasks)
    }

    /// Retries the reads that wait for another session's query for a WAL position, if that query has ended.
    fn end_position_waits(&mut self, wire: &mut dyn Transport) {
        while let Some(reads) = self.shared.position_queries.take_ended() {
            for read in reads {
                if let Some(slot) = read.wait_again(&mut self.shared, &self.pool) {
                    self.end_position_wait(wire, slot);
                }
            }
        }
    }

    /// Returns the connection in a pool slot, unless the slot was reused since the event for `id`.
    pub fn backend(&mut self, id: ConnId, slot: PoolSlot) -> Option<&mut ServerConn> {
        self.pool.get(slot).filter(|backend| backend.conn == id)
    }

    /// Runs a step of a session, if the slot still belongs to this client.
    fn run_client_step(
        &mut self,
        wire: &mut dyn Transport,
        id: ConnId,
        slot: SessionSlot,
        step: impl FnOnce(&mut Session, &mut Ctx<'_>),
    ) {
        if self.is_client_slot(id, slot) {
            self.run_step(wire, slot, step);
        }
    }

    /// True if the slot still belongs to this client.
    fn is_client_slot(&self, id: ConnId, slot: SessionSlot) -> bool {
        self.client(slot).is_some_and(|client| client.conn() == id)
    }

    /// Runs a step of a session, with its own configuration and log identity.
    pub fn run_step(
        &mut self,
        wire: &mut dyn Transport,
        slot: SessionSlot,
        step: impl FnOnce(&mut Session, &mut Ctx<'_>),
    ) {
        self.end_dormancy(slot);
        let Some(place) = self.slots.get_mut(slot.index()) else { return };
        let Some(Occupant { client, session }) = place.as_deref_mut() else { return };
        // These calls swap the session's log settings with the worker's. The second calls below swap them back.
        client.exchange_log_identity();
        client.exchange_log_levels();
        let mut ctx = Ctx::new(client, wire, &mut self.pool, &mut self.shared);
        let done = catch_unwind(AssertUnwindSafe(|| session.step(&mut ctx, step)));
        ctx.client.exchange_log_identity();
        if log::has_client_notices() || ctx.client.has_pending_notices() {
            let notices = log::take_client_notices();
            if done.is_ok() {
                ctx.send_notices(notices, session.is_mid_message(&ctx));
            }
        }
        client.exchange_log_levels();
        if done.is_err() {
            let client = client.conn();
            self.close_after_panic(wire, slot, client);
        } else if client.is_closed() {
            *place = None;
            self.free_slots.push(slot);
            self.ended_slots.push(slot);
        } else if client.has_better_home() && session.can_move() {
            self.move_to_better_home(wire, slot);
        }
    }

    #[cold]
    fn move_to_better_home(&mut self, wire: &mut dyn Transport, slot: SessionSlot) {
        self.run_step(wire, slot, |session, ctx| session.update_home(ctx, true));
    }

    /// Ends this percentage of all sessions, each as soon as it is between transactions.
    pub fn drain(&mut self, wire: &mut dyn Transport, percent: u8) {
        self.shared.drained_percent = percent;
        self.shared.ends_sessions = true;
        // An empty step is enough: each step ends with the check whether the session must end.
        self.run_steps(wire, |_, it| it.session.is_drained(&it.client, percent), |_, _| {});
    }

    /// Ends all sessions with this error.
    pub(crate) fn shut_all(&mut self, wire: &mut dyn Transport, code: ErrorCode<'_>, message: &str) {
        for slot in (0..self.slots.len() as u32).map(SessionSlot) {
            self.run_step(wire, slot, |_, ctx| ctx.fatal(code, message));
        }
    }

    /// Returns the slot and the client connection of the session that a connection belongs to.
    pub fn owner(&self, owner: Owner) -> Option<(SessionSlot, ConnId)> {
        let slot = match owner {
            Owner::Client(slot) => slot,
            Owner::Backend(slot) => self.pool.peek(slot)?.session()?,
            Owner::Cancel | Owner::Memcached | Owner::Relay => return None,
        };
        Some((slot, self.client(slot)?.conn()))
    }

    /// Closes a session that has panicked, with all its connections. Other sessions continue.
    pub(crate) fn close_after_panic(&mut self, wire: &mut dyn Transport, slot: SessionSlot, client: ConnId) {
        let mut out = Vec::new();
        let notice = Notice {
            severity: "FATAL",
            code: sqlstate::INTERNAL_ERROR,
            message: "internal error of pgbalancer, see its log",
            detail: None,
            hint: None,
        };
        backend::put_error(&mut out, &notice);
        wire.send(client, &out);
        wire.close_when_sent(client);
        // The state of the session's server connections is unknown, so none returns to the pool.
        let is_of_session = |(_, backend): &(PoolSlot, &ServerConn)| backend.session() == Some(slot);
        let lost: Vec<PoolSlot> =
            self.pool.slots().filter(is_of_session).map(|(backend, _)| backend).collect();
        for backend in lost {
            self.pool.close_connection(wire, backend);
        }
        if let Some(mut it) = self.slots.get_mut(slot.index()).and_then(Option::take) {
            it.session.with_core(|core| core.servers.stop_waiting_for_connection(&mut self.pool, slot));
            if let Some(session) = it.session.balanced() {
                session.core_mut().requests.abandon(&self.shared, None, false);
            }
        }
        self.end_dormancy(slot);
        self.shared.snapshot_lock.release(slot);
        self.shared.forget_session(slot);
        self.shared.listeners.remove_session(&mut self.pool, wire, slot);
        // The old cancel key must not affect the next session in this slot.
        self.shared.segment.sessions.set(self.shared.worker, slot.index(), &SessionRow::default());
        if !self.free_slots.contains(&slot) {
            self.free_slots.push(slot);
            self.ended_slots.push(slot);
        }
    }

    /// Closes all server connections.
    pub fn close_all_servers(&mut self, wire: &mut dyn Transport) {
        let slots: Vec<PoolSlot> = self.pool.slots().map(|(slot, _)| slot).collect();
        for slot in slots {
            self.pool.close_connection(wire, slot);
        }
    }

    /// Ends statements and transactions that exceed their time limits, if a check is due. Returns true if it was.
    pub(crate) fn check_time_limits(&mut self, wire: &mut dyn Transport, now: Instant) -> bool {
        if !self.shared.limit_schedule.take_due(now) {
            return false;
        }
        self.run_steps(
            wire,
            |_, it| it.session.may_exceed_limit(&it.client),
            |session, ctx| session.on_event(ctx, SessionEvent::TimeLimit),
        );
        true
    }

    fn client(&self, slot: SessionSlot) -> Option<&Client> {
        Some(&self.slots.get(slot.index())?.as_ref()?.client)
    }

    /// Runs a step of all matching sessions.
    fn run_steps(
        &mut self,
        wire: &mut dyn Transport,
        predicate: impl Fn(&SessionTable, &Occupant) -> bool,
        step: impl Fn(&mut Session, &mut Ctx<'_>),
    ) {
        let slots: Vec<SessionSlot> =
            self.sessions().filter(|it| predicate(self, it)).map(|it| it.client.slot()).collect();
        for slot in slots {
            self.run_step(wire, slot, &step);
        }
    }
}
