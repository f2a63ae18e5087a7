//! A *shared pool* has the connections of all sessions that a server cannot tell apart: they have the same `Key` (user, database,
//! startup options and role defaults), and have run the same SET commands. A connection can pass between these sessions without a
//! reset. Each worker has its own shared pools.
//!
//! A session *checks out* a connection when it needs one. If none is idle, or too many statements are running, it waits in the
//! queue for that node (a PostgreSQL server). Waiting *short reads*, which have been fast so far, can then be sent together on one
//! connection as a *batch* (`node_queue.rs`).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::node_queue::{BatchOffer, ConcurrencyLimits, NodeQueue};
use crate::pool::class::Class;
use crate::pool::connections::Connections;
use crate::pool::settings_change::{Setting, settings_change};
use crate::pool::{Key, ServerConn, SettingMask, Settings};
use base::sys::random::secret_hash;
use base::types::{NodeId, PoolSlot, SessionSlot};

/// Short reads are limited to the number of processors only if the pool has more than this many sessions for each server on this
/// host (`has_read_limit`).
const SESSIONS_PER_NODE: usize = 4;

/// Session properties that a server can see, except prepared statements and the startup `application_name`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SharedPoolKey {
    pub key: Rc<Key>,
    /// The session's client has given a SCRAM proof, so it may use connections opened with its keys.
    pub has_proved: bool,
    /// SET statements that reproduce the session's settings.
    pub settings: Vec<Setting>,
    /// The mask of the custom settings that exist on its connections, with or without a value (`defined_settings.rs`).
    pub setting_bits: u16,
}

/// Server connections shared by sessions with the same key.
#[derive(Debug)]
pub struct SharedPool {
    pool_key: SharedPoolKey,
    pub(in crate::pool) class: Class,
    /// Secret hashes of `pool_key.key` and of `pool_key.settings`.
    login_id: u64,
    settings_id: u64,
    /// Number of sessions that belong to the pool, whether or not they hold a connection.
    member_count: Cell<usize>,
    queues: RefCell<Vec<NodeQueue>>,
}

/// Membership of a session in a shared pool. It ends when the handle is dropped.
#[derive(Debug)]
pub struct SharedPoolHandle(Rc<SharedPool>);

impl Drop for SharedPoolHandle {
    fn drop(&mut self) {
        self.0.member_count.set(self.0.member_count.get() - 1);
    }
}

impl SharedPoolHandle {
    pub(super) fn new(shared_pool: Rc<SharedPool>) -> SharedPoolHandle {
        shared_pool.member_count.set(shared_pool.member_count.get() + 1);
        SharedPoolHandle(shared_pool)
    }

    #[inline]
    pub(in crate::pool) fn pool(&self) -> &Rc<SharedPool> {
        &self.0
    }

    /// True if `shared_pool`, to which a connection was released, is this session's shared pool.
    pub(crate) fn is_same_pool(&self, shared_pool: Option<&Rc<SharedPool>>) -> bool {
        shared_pool.is_some_and(|other| Rc::ptr_eq(other, &self.0))
    }

    /// Returns a secret hash of the user, the database, the startup options and the defaults of the role.
    pub(crate) fn login_id(&self) -> u64 {
        self.0.login_id
    }

    /// Returns a secret hash of the settings.
    pub(crate) fn settings_id(&self) -> u64 {
        self.0.settings_id
    }

    /// Returns the statements that have given the sessions of the pool their settings.
    pub fn settings(&self) -> &[Setting] {
        self.0.settings()
    }

    /// Marks the statement of a queued session as a read that may join a batch. Does nothing if the session is not queued.
    pub(crate) fn offer_for_batch(&self, session: SessionSlot, read: BatchOffer) {
        let mut queues = self.0.queues.borrow_mut();
        let mut waiters = queues.iter_mut().flat_map(|queue| queue.waiting.iter_mut().rev());
        if let Some(waiter) = waiters.find(|waiter| waiter.session == session) {
            waiter.read = Some(read);
        }
    }

    /// True if the session is in the queue for this node.
    pub fn is_waiting(&self, session: SessionSlot, node: NodeId) -> bool {
        let queues = self.0.queues.borrow();
        let mut waiters = queues.iter().filter(|queue| queue.node == node).flat_map(|queue| &queue.waiting);
        waiters.any(|waiter| waiter.session == session)
    }

    /// Removes the session from the queues.
    pub(crate) fn stop_waiting(&self, session: SessionSlot) {
        self.0
            .queues
            .borrow_mut()
            .iter_mut()
            .for_each(|queue| queue.waiting.retain(|waiting| waiting.session != session));
    }
}

impl SharedPool {
    pub(super) fn new(pool_key: &SharedPoolKey) -> SharedPool {
        SharedPool {
            pool_key: pool_key.clone(),
            class: Class::new(&pool_key.key, pool_key.has_proved),
            login_id: secret_hash(&pool_key.key),
            settings_id: secret_hash(&pool_key.settings),
            member_count: Cell::new(0),
            queues: RefCell::default(),
        }
    }

    /// Returns the total length of the pool's SET statements, as an estimate of its memory.
    pub(in crate::pool) fn memory(&self) -> usize {
        self.pool_key.settings.iter().map(|it| it.sql.len()).sum()
    }

    /// True if its connections have their startup settings; they may still have prepared statements.
    pub(in crate::pool) fn has_startup_settings(&self) -> bool {
        self.pool_key.settings.is_empty()
    }

    /// Returns the statements that have given its connections their settings.
    pub fn settings(&self) -> &[Setting] {
        &self.pool_key.settings
    }

    pub(in crate::pool) fn key(&self) -> &Rc<Key> {
        &self.pool_key.key
    }

    #[inline]
    pub(in crate::pool) fn setting_bits(&self) -> u16 {
        self.pool_key.setting_bits
    }

    /// Returns the key of the pool that differs from this one only in the mask of its custom settings.
    pub(super) fn key_with(&self, setting_bits: u16) -> SharedPoolKey {
        SharedPoolKey { setting_bits, ..self.pool_key.clone() }
    }

    /// Returns the class of the connections that the first session in the queue for the node accepts.
    pub(super) fn class_of_first(&self, node: NodeId) -> Class {
        let is_strict = self.with_queue(node, |queue| queue.waiting.front().is_some_and(|it| it.is_strict));
        self.class.with_settings(SettingMask { bits: self.setting_bits(), is_strict })
    }

    /// Returns the nodes for which sessions wait, and since when the first of them does.
    pub(super) fn waiting_heads(&self) -> Vec<(NodeId, Instant)> {
        let queues = self.queues.borrow();
        queues.iter().filter_map(|queue| Some((queue.node, queue.waiting.front()?.since))).collect()
    }

    /// Returns since when the first session waits for the node.
    pub(in crate::pool) fn waits_since(&self, node: NodeId) -> Option<Instant> {
        Some(self.queues.borrow().iter().find(|queue| queue.node == node)?.waiting.front()?.since)
    }

    /// True if its sessions may use connections that were opened with SCRAM keys of a client.
    pub(in crate::pool) fn has_proved(&self) -> bool {
        self.pool_key.has_proved
    }

    /// Removes the first session that waits for the node.
    pub(super) fn pop_waiting(&self, node: NodeId) -> Option<SessionSlot> {
        self.with_queue(node, |queue| queue.waiting.pop_front()).map(|waiter| waiter.session)
    }

    fn busy_count(&self) -> usize {
        self.queues.borrow().iter().map(NodeQueue::busy_count).sum()
    }

    /// Runs `work` on the queue for the node, which is created if needed. `work` must not use the queues of this pool again.
    pub(super) fn with_queue<T>(&self, node: NodeId, work: impl FnOnce(&mut NodeQueue) -> T) -> T {
        let mut queues = self.queues.borrow_mut();
        let at = queues.iter().position(|queue| queue.node == node).unwrap_or_else(|| {
            queues.push(NodeQueue::new(node));
            queues.len() - 1
        });
        work(&mut queues[at])
    }

    /// Stops counting a connection towards the concurrency limit, because it leaves this pool.
    pub(in crate::pool) fn remove_busy(&self, node: NodeId, slot: PoolSlot) {
        self.with_queue(node, |queue| queue.remove_busy(slot));
    }

    /// Records the time per read of a finished batch. If reads are slow, the server presumably waits for its disk, and the queue
    /// allows more batches at once.
    pub(in crate::pool) fn note_read_time(&self, node: NodeId, time: Duration) {
        self.with_queue(node, |queue| queue.note_read_time(time));
    }

    /// Lets the next checkout return this connection, if it is idle. A session uses this to get back the connection that has its
    /// sequence values, for example.
    pub(in crate::pool) fn prefer(&self, node: NodeId, slot: PoolSlot) {
        self.with_queue(node, |queue| {
            if let Some(at) = queue.idle.iter().rposition(|it| *it == slot) {
                queue.idle[at..].rotate_left(1);
            }
        });
    }

    /// True if an entry in the idle list of a node is valid. The entry of a closed connection stays in the list,
    /// and another connection, even one to another node, may get the same slot.
    #[inline]
    fn has_idle_in(&self, table: &Connections, node: NodeId, slot: PoolSlot) -> bool {
        table.peek(slot).is_some_and(|connection| {
            connection.is_idle()
                && connection.node == node
                && connection.shared_pool.as_deref().is_some_and(|of| std::ptr::eq(of, self))
        })
    }

    /// True if this pool has an idle connection to the node.
    pub(in crate::pool) fn has_idle(&self, table: &Connections, node: NodeId) -> bool {
        self.with_queue(node, |queue| queue.idle.iter().any(|slot| self.has_idle_in(table, node, *slot)))
    }

    /// Takes the most recently released connection from the idle list. Skips connections with a pending cancel
    /// request, which would cancel the next session's statement.
    #[inline]
    pub(super) fn take_idle(&self, table: &Connections, queue: &mut NodeQueue) -> Option<PoolSlot> {
        let is_free = |slot: &PoolSlot| {
            self.has_idle_in(table, queue.node, *slot)
                && table.peek(*slot).is_some_and(|connection| connection.pending_cancels == 0)
        };
        let at = queue.idle.iter().rposition(is_free)?;
        Some(queue.idle.remove(at))
    }

    /// Removes the invalid entries from the idle lists. Returns true if the pool still has sessions or idle connections.
    pub(super) fn prune(&self, table: &Connections) -> bool {
        let mut queues = self.queues.borrow_mut();
        for queue in queues.iter_mut() {
            let node = queue.node;
            queue.idle.retain(|slot| self.has_idle_in(table, node, *slot));
        }
        self.member_count.get() > 0 || queues.iter().any(|queue| !queue.idle.is_empty())
    }

    /// False if so few statements are running that no concurrency limit can be reached. That is the case for most checkouts, and
    /// this cheap test saves them the computation of the exact limits.
    #[inline]
    pub(super) fn may_be_full(&self, settings: &Settings, is_short_read: bool) -> bool {
        let may_need_processor = is_short_read && self.member_count.get() > SESSIONS_PER_NODE;
        self.busy_count() >= settings.fewest_places(may_need_processor)
    }

    /// True if `pool_concurrency` lets the first session that waits for the node start.
    pub(super) fn may_start_next(&self, table: &Connections, node: NodeId, now: Instant) -> bool {
        let limits = self.concurrency_limits(table, node, now);
        self.with_queue(node, |queue| queue.free_places_for_waiters(limits, now) > 0)
    }

    /// True if the short reads on `node` and on the other servers of this host are limited by the processors of this host, so that
    /// the waiting ones form batches. With few sessions there is no such limit, because batches would be too short to be worth the
    /// wait.
    fn has_read_limit(&self, settings: &Settings, queues: &[NodeQueue], node: NodeId) -> bool {
        let is_local = |node: NodeId| own_processors(settings, node).is_some();
        let local = queues.iter().filter(|queue| is_local(queue.node)).count();
        settings.read_batch_size > 1 && is_local(node) && self.member_count.get() > local * SESSIONS_PER_NODE
    }

    /// Returns the node with the longest-waiting short read, among the nodes that share processors with `node`. A processor that a
    /// read on `node` has freed can serve any of them. Returns `None` if no such read waits, or if reads on `node` are not limited
    /// by processors.
    pub(super) fn first_waiting_with_same_limit(&self, settings: &Settings, node: NodeId) -> Option<NodeId> {
        let queues = self.queues.borrow();
        if !self.has_read_limit(settings, &queues, node) {
            return None;
        }
        let waiting = queues.iter().filter(|queue| own_processors(settings, queue.node).is_some());
        let first = waiting.filter_map(|queue| Some((queue.first_read_waits_since()?, queue.node))).min()?;
        Some(first.1)
    }

    /// Returns how many short statements of this pool may run on a node at the same time.
    pub(super) fn concurrency_limits(
        &self,
        table: &Connections,
        node: NodeId,
        now: Instant,
    ) -> ConcurrencyLimits {
        let settings = &table.settings;
        let mut reads = usize::MAX;
        let mut reads_elsewhere = 0;
        let queues = self.queues.borrow();
        if self.has_read_limit(settings, &queues, node) {
            reads = own_processors(settings, node).unwrap_or(usize::MAX);
            let others = queues.iter().filter(|queue| queue.node != node);
            let local = others.filter(|queue| own_processors(settings, queue.node).is_some());
            reads_elsewhere = local.map(|queue| queue.running_reads(now)).sum();
        }
        ConcurrencyLimits {
            all: settings.concurrency,
            cycle_origin: settings.cycle_origin,
            round_trip: table.round_trips.get(node),
            reads,
            reads_elsewhere,
            batch_size: settings.read_batch_size,
        }
    }
}

/// Returns one worker's share of this host's processors, or `None` if the node runs on another host.
fn own_processors(settings: &Settings, node: NodeId) -> Option<usize> {
    settings.node_address(node)?.processors
}

impl ServerConn {
    /// Moves the connection to another shared pool, or to none. Returns the statements that the caller must send, so that the
    /// connection has the settings of the new pool instead of those of the old one.
    pub(crate) fn change_pool(&mut self, to: Option<&SharedPoolHandle>) -> Vec<Rc<str>> {
        let from = std::mem::replace(&mut self.shared_pool, to.map(|handle| Rc::clone(&handle.0)));
        self.is_from_shared_pool = false;
        let [from, to] =
            [&from, &self.shared_pool].map(|pool| pool.as_ref().map_or(&[][..], |it| &it.pool_key.settings));
        debug_assert!(from.is_empty() || !self.has_login_trigger(), "a reset would undo the login trigger");
        settings_change(from, to, self.key.connect_query())
    }
}
