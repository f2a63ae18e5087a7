//! Transaction pooling (`pool_mode`): server connections that sessions share.
//!
//! Sessions that a server cannot tell apart use one shared pool. The connection released last is checked out
//! first, because the caches of its server process are the warmest. Only a few short statements run at a
//! time: more would just compete for the server's processors, and waiting in the pool costs the sessions
//! nothing. `concurrency` finds their number.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::class::Class;
use super::failing_logins::HUNG_LOGIN;
use super::node_queue::{BatchOffer, Limits, NodeQueue, SHORT_STATEMENT, Successor, Work};
use super::settings_change::{Setting, settings_change};
use super::{Holder, Key, Outcome, Phase, Pool, ServerConn, Settings};
use base::net::Transport;
use base::sys::random::secret_hash;
use base::types::{NodeId, PoolSlot, SessionSlot};

/// Sessions per server of this host above which short reads wait for a processor.
const SESSIONS_PER_NODE: usize = 4;

/// Time after which a session no longer waits for connections that are being opened, if others are idle.
const SLOW_LOGIN: Duration = Duration::from_millis(100);

/// Session properties that a server can see, except prepared statements and the startup `application_name`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SharedPoolKey {
    pub key: Rc<Key>,
    /// The session's client has given a SCRAM proof, so it may use connections opened with its keys.
    pub has_proved: bool,
    /// SET statements that reproduce the session's settings.
    pub settings: Vec<Setting>,
}

/// Server connections shared by sessions with the same key.
#[derive(Debug)]
pub struct SharedPool {
    pool_key: SharedPoolKey,
    pub(super) class: Class,
    /// Secret hashes of the two parts of the key.
    login_id: u64,
    settings_id: u64,
    member_count: Cell<usize>,
    queues: RefCell<Vec<NodeQueue>>,
}

/// All shared pools of a worker.
#[derive(Default)]
pub(super) struct SharedPools {
    /// Ordered, so that a simulation can repeat a run.
    pub(super) pools: BTreeMap<SharedPoolKey, Rc<SharedPool>>,
    /// Sessions waiting for a connection of their pool; may include some that have stopped.
    pub(super) waiting_count: usize,
    served_at: Option<Instant>,
}

/// Membership of a session in a shared pool.
#[derive(Debug)]
pub struct SharedPoolHandle(Rc<SharedPool>);

impl Drop for SharedPoolHandle {
    fn drop(&mut self) {
        self.0.member_count.set(self.0.member_count.get() - 1);
    }
}

impl SharedPoolHandle {
    /// True if `shared_pool`, to which a connection was released, is this session's shared pool.
    pub(crate) fn is_same_pool(&self, shared_pool: Option<&Rc<SharedPool>>) -> bool {
        shared_pool.is_some_and(|circle| Rc::ptr_eq(circle, &self.0))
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

    /// Allows the statement of a queued session to be sent together with others.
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
    /// Returns the bytes of its settings.
    pub(super) fn memory(&self) -> usize {
        self.pool_key.settings.iter().map(|it| it.sql.len()).sum()
    }

    /// True if its connections have their startup settings; they may still have prepared statements.
    pub(super) fn has_startup_settings(&self) -> bool {
        self.pool_key.settings.is_empty()
    }

    /// Returns the statements that have given its connections their settings.
    pub fn settings(&self) -> &[Setting] {
        &self.pool_key.settings
    }

    pub(super) fn key(&self) -> &Rc<Key> {
        &self.pool_key.key
    }

    /// Returns the nodes for which sessions wait, and since when the first of them does.
    pub(super) fn waiting_heads(&self) -> Vec<(NodeId, Instant)> {
        let queues = self.queues.borrow();
        queues.iter().filter_map(|queue| Some((queue.node, queue.waiting.front()?.since))).collect()
    }

    /// Returns since when the first session waits for the node.
    pub(super) fn waits_since(&self, node: NodeId) -> Option<Instant> {
        Some(self.queues.borrow().iter().find(|queue| queue.node == node)?.waiting.front()?.since)
    }

    /// True if its sessions may use connections that were opened with SCRAM keys of a client.
    pub(super) fn has_proved(&self) -> bool {
        self.pool_key.has_proved
    }

    /// Removes the first session that waits for the node.
    pub(super) fn pop_waiting(&self, node: NodeId) -> Option<SessionSlot> {
        self.with_queue(node, |queue| queue.waiting.pop_front()).map(|waiter| waiter.session)
    }

    fn busy_count(&self) -> usize {
        self.queues.borrow().iter().map(NodeQueue::busy_count).sum()
    }

    pub(super) fn with_queue<T>(&self, node: NodeId, work: impl FnOnce(&mut NodeQueue) -> T) -> T {
        let mut queues = self.queues.borrow_mut();
        let at = queues.iter().position(|queue| queue.node == node).unwrap_or_else(|| {
            queues.push(NodeQueue::new(node));
            queues.len() - 1
        });
        work(&mut queues[at])
    }
}

impl ServerConn {
    /// Moves the connection to another shared pool, or to none. Returns the statements that change its settings to
    /// match.
    pub(crate) fn change_pool(&mut self, to: Option<&SharedPoolHandle>) -> Vec<Rc<str>> {
        let from = std::mem::replace(&mut self.shared_pool, to.map(|handle| Rc::clone(&handle.0)));
        self.is_from_shared_pool = false;
        let [from, to] =
            [&from, &self.shared_pool].map(|pool| pool.as_ref().map_or(&[][..], |it| &it.pool_key.settings));
        debug_assert!(from.is_empty() || !self.has_login_trigger(), "a reset would undo the login trigger");
        settings_change(from, to, self.key.connect_query())
    }
}

/// Result of a checkout from a shared pool.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SharedCheckout {
    /// The session has the connection in this slot until it releases it.
    Ready(PoolSlot),
    /// The session was queued: [`Outcome::CheckedOut`] or [`Outcome::MayRetry`] will follow.
    Wait,
    /// No connection of the shared pool is idle; the session goes on with [`Pool::checkout`].
    None,
}

impl Pool {
    /// Adds a session to the shared pool for its key, and creates that if needed.
    pub fn join(&mut self, pool_key: SharedPoolKey) -> SharedPoolHandle {
        let shared_pool = self.shared_pool(pool_key);
        shared_pool.member_count.set(shared_pool.member_count.get() + 1);
        SharedPoolHandle(shared_pool)
    }

    fn shared_pool(&mut self, pool_key: SharedPoolKey) -> Rc<SharedPool> {
        Rc::clone(self.shared.pools.entry(pool_key).or_insert_with_key(|pool_key| {
            let class = Class::new(&pool_key.key, pool_key.has_proved);
            let member_count = Cell::new(0);
            Rc::new(SharedPool {
                pool_key: pool_key.clone(),
                login_id: secret_hash(&pool_key.key),
                settings_id: secret_hash(&pool_key.settings),
                class,
                member_count,
                queues: RefCell::default(),
            })
        }))
    }

    /// Lists an idle connection that has come from another worker in the shared pool with its settings.
    pub(super) fn add_to_shared_pool(&mut self, slot: PoolSlot, pool_key: SharedPoolKey) {
        let shared_pool = self.shared_pool(pool_key);
        if let Some(connection) = self.get(slot) {
            shared_pool.with_queue(connection.node, |queue| queue.add_idle(slot, true));
            connection.shared_pool = Some(shared_pool);
        }
    }

    /// True if `pool_concurrency` lets the first session that waits for the node start.
    pub(super) fn may_start_next(&self, shared_pool: &SharedPool, node: NodeId, now: Instant) -> bool {
        let limits = self.limits(shared_pool, node, now);
        shared_pool.with_queue(node, |queue| queue.free_places_for_waiters(limits, now) > 0)
    }

    /// Checks out an idle connection of the session's shared pool, or queues the session.
    ///
    /// `waits_since`: start of the session's wait. `None` if the session must not queue here, because it holds
    /// something that other sessions may wait for.
    pub(crate) fn checkout_shared(
        &mut self,
        member: &SharedPoolHandle,
        node: NodeId,
        session: SessionSlot,
        is_short_read: bool,
        waits_since: Option<Instant>,
        now: Instant,
    ) -> SharedCheckout {
        let shared_pool = Rc::clone(&member.0);
        // Most checkouts are far below any concurrency limit. This cheap test saves computing the exact limits.
        let may_need_processor = is_short_read && shared_pool.member_count.get() > SESSIONS_PER_NODE;
        let may_be_full = waits_since.is_some()
            && shared_pool.busy_count() >= self.settings.fewest_places(may_need_processor);
        let limits = may_be_full.then(|| self.limits(&shared_pool, node, now));
        shared_pool.with_queue(node, |queue| {
            // At the concurrency limit the session waits even if a connection is idle.
            if let Some(since) = waits_since
                && limits.is_some_and(|limits| queue.free_places(limits, is_short_read, now) == 0)
            {
                queue.add_waiter(session, since);
                self.count_waiter();
                return SharedCheckout::Wait;
            }
            let Some(slot) = self.take_idle(&shared_pool, queue) else {
                // No connection of this shared pool is idle. The session queues if the budget allows no login, or
                // if enough logins are running: a burst of clients must not start a login each.
                let is_opening = |connection: &ServerConn| {
                    connection.is_opening()
                        && connection.node == node
                        && connection.key == *shared_pool.key()
                        && now < connection.usage.idle_since + HUNG_LOGIN
                };
                let concurrency = self.settings.concurrency;
                let opens_enough = || {
                    concurrency > 0
                        && self.slots().filter(|(_, connection)| is_opening(connection)).count()
                            >= concurrency
                };
                // A catalog check is rare, and ends sooner than a login, so the session waits for that connection. It does not
                // wait for a position query: one follows nearly every write, and would delay a client each time. A single
                // login gives the pool the second connection that avoids this.
                let is_checked = |since| {
                    now < since + SLOW_LOGIN
                        && self.slots().any(|(_, it)| {
                            it.holder == Some(Holder::CatalogCheck)
                                && it.node == node
                                && it.key == *shared_pool.key()
                        })
                };
                // The longest-waiting session may take an idle connection of another shared pool, through
                // `checkout`.
                let may_take_other = |since| {
                    queue.waiting.front().is_none_or(|first| first.since >= since)
                        && self.idle_count(node, shared_pool.key()) > 0
                };
                let must_wait = |since: Instant| {
                    if self.full_servers.is_budget_used(node, shared_pool.key(), now) {
                        !may_take_other(since)
                    } else {
                        is_checked(since)
                            || (opens_enough() && (now < since + SLOW_LOGIN || !may_take_other(since)))
                    }
                };
                if let Some(since) = waits_since
                    && must_wait(since)
                {
                    queue.add_waiter(session, since);
                    self.count_waiter();
                    return SharedCheckout::Wait;
                }
                return SharedCheckout::None;
            };
            self.assign(slot, Holder::Session(session));
            queue.add_busy(
                slot,
                now,
                Work { statements: 1, runs_reads: is_short_read, is_exempt: waits_since.is_none() },
            );
            SharedCheckout::Ready(slot)
        })
    }

    /// True if all connections to `node` are in use that the sessions of this pool may have.
    pub(crate) fn is_exhausted(&self, member: &SharedPoolHandle, node: NodeId) -> bool {
        let has_idle =
            |queue: &mut NodeQueue| queue.idle.iter().any(|slot| self.is_idle_in(&member.0, node, *slot));
        self.is_at_limit(node, member.0.key()) && !member.0.with_queue(node, has_idle)
    }

    /// Lets the next checkout from its shared pool return this connection, if it is idle.
    pub fn prefer(&self, node: NodeId, slot: PoolSlot) {
        if let Some(shared_pool) = self.peek(slot).and_then(|it| it.shared_pool.as_ref()) {
            shared_pool.with_queue(node, |queue| {
                if let Some(at) = queue.idle.iter().rposition(|it| *it == slot) {
                    queue.idle[at..].rotate_left(1);
                }
            });
        }
    }

    /// Queues the session for the next connection to `node` that is released to its shared pool.
    pub fn enqueue(&mut self, member: &SharedPoolHandle, node: NodeId, session: SessionSlot, since: Instant) {
        member.0.with_queue(node, |queue| queue.add_waiter(session, since));
        self.count_waiter();
    }

    /// True if an entry in the idle list of a node is valid. The entry of a closed connection stays in the list,
    /// and a connection to another node may get the same slot.
    fn is_idle_in(&self, shared_pool: &Rc<SharedPool>, node: NodeId, slot: PoolSlot) -> bool {
        self.peek(slot).is_some_and(|backend| {
            matches!(backend.phase, Phase::Idle)
                && backend.node == node
                && backend.shared_pool.as_ref().is_some_and(|of| Rc::ptr_eq(of, shared_pool))
        })
    }

    /// Takes the most recently released connection from the idle list. Skips connections with a pending cancel
    /// request, which would cancel the next session's statement.
    fn take_idle(&self, shared_pool: &Rc<SharedPool>, queue: &mut NodeQueue) -> Option<PoolSlot> {
        let is_free = |slot: &PoolSlot| {
            self.is_idle_in(shared_pool, queue.node, *slot)
                && self.peek(*slot).is_some_and(|connection| connection.pending_cancels == 0)
        };
        let at = queue.idle.iter().rposition(is_free)?;
        Some(queue.idle.remove(at))
    }

    /// Marks an idle connection as checked out by `holder`.
    pub(super) fn assign(&mut self, slot: PoolSlot, holder: Holder) {
        let unix_now = self.unix_now;
        let Some(backend) = self.get(slot) else { return };
        backend.set_shared_holder(Some(holder));
        backend.set_phase(Phase::CheckedOut);
        backend.is_from_shared_pool = true;
        backend.mark_checked_out(unix_now);
    }

    /// Takes a connection back and gives it to the next waiting session, if there is one.
    pub(crate) fn release_shared(
        &mut self,
        wire: &mut dyn Transport,
        member: &SharedPoolHandle,
        slot: PoolSlot,
        now: Instant,
    ) {
        self.release_to(wire, &member.0, slot, now);
    }

    /// Takes back a connection that was assigned to a queued session, if the session stops waiting before it is
    /// told.
    pub(crate) fn revoke_connection(&mut self, session: SessionSlot) {
        self.claims.note_queue_change();
        let mut revoked = None;
        self.outcomes.retain(|outcome| match *outcome {
            Outcome::CheckedOut { session: to, pool_slot } | Outcome::Opening { session: to, pool_slot }
                if to == session =>
            {
                revoked = Some(pool_slot);
                false
            }
            Outcome::MayRetry { session: to } => to != session,
            _ => true,
        });
        let Some((slot, connection)) = revoked.and_then(|slot| Some((slot, self.get(slot)?))) else { return };
        // A connection that is still being reset only loses its holder, and becomes idle after the reset.
        if connection.holder.take_if(|to| *to == Holder::Session(session)).is_some()
            && matches!(connection.phase, Phase::CheckedOut)
        {
            connection.set_idle();
            if let Some(shared_pool) = &connection.shared_pool {
                shared_pool.with_queue(connection.node, |queue| {
                    queue.remove_busy(slot);
                    queue.add_idle(slot, true);
                });
            }
        }
    }

    /// Returns the number of idle connections with this key, with any settings.
    pub(super) fn idle_count(&self, node: NodeId, key: &Rc<Key>) -> usize {
        self.slots()
            .filter(|(_, it)| matches!(it.phase, Phase::Idle) && it.node == node && it.key == *key)
            .count()
    }

    /// Gives a connection that was meant for several sessions to one of them.
    pub(crate) fn pass_to_session(&mut self, slot: PoolSlot, session: SessionSlot) {
        if let Some(backend) = self.get(slot) {
            backend.set_shared_holder(Some(Holder::Session(session)));
        }
    }

    /// Takes back a connection that several sessions have used together. `read_time`: time that each read has needed.
    pub(crate) fn release_batch(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        read_time: Option<Duration>,
        now: Instant,
    ) {
        let of_batch = self
            .peek(slot)
            .and_then(|connection| Some((connection.node, Rc::clone(connection.shared_pool.as_ref()?))));
        let Some((node, shared_pool)) = of_batch else { return self.close_connection(wire, slot) };
        if let Some(time) = read_time {
            shared_pool.with_queue(node, |queue| queue.note_read_time(time));
        }
        self.release_to(wire, &shared_pool, slot, now);
    }

    /// Takes back a connection that still has the settings of the shared pool that it came from.
    pub(crate) fn release_unchanged(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        self.release_batch(wire, slot, None, now);
    }

    /// Returns a connection to a shared pool without a reset, and passes it on if a session waits.
    fn release_to(
        &mut self,
        wire: &mut dyn Transport,
        shared_pool: &Rc<SharedPool>,
        slot: PoolSlot,
        now: Instant,
    ) {
        let unix_now = self.unix_now;
        let Some(backend) = self.connections.get_mut(slot.index()).and_then(Option::as_mut) else { return };
        if backend.attempt.is_retired || backend.attempt.is_outdated {
            let node = backend.node;
            shared_pool.with_queue(node, |queue| queue.remove_busy(slot));
            self.close_connection(wire, slot);
            // If another worker took the place, it would have to give a connection back, with a relay.
            if self.has_share(node, shared_pool.key()) {
                self.use_place(node, shared_pool.class, now);
            }
            return;
        }
        backend.set_shared_holder(None);
        backend.set_idle();
        backend.usage.idle_since = now;
        backend.usage.released_at = unix_now;
        // The connection is new to this shared pool if it was just opened, or if its session has changed a setting.
        if backend.shared_pool.as_ref().is_none_or(|of| !Rc::ptr_eq(of, shared_pool)) {
            backend.shared_pool = Some(Rc::clone(shared_pool));
        }
        let node = backend.node;
        let is_cancelled = backend.pending_cancels > 0;
        // Claims come before the own queue. Otherwise a busy shared pool would keep all connections at a limit.
        if self.has_claims(now) && self.hand_over(wire, slot, now) {
            return shared_pool.with_queue(node, |queue| queue.remove_busy(slot));
        }
        let Some(backend) = self.get(slot) else { return };
        // `checkout` leaves the entry in the idle list, so `add_idle` must avoid a duplicate.
        let was_checked_out_directly = !std::mem::take(&mut backend.is_from_shared_pool);
        if self.shared.waiting_count == 0 || is_cancelled {
            return shared_pool.with_queue(node, |queue| {
                queue.remove_busy(slot);
                queue.add_idle(slot, was_checked_out_directly);
            });
        }
        let mut limits = self.limits(shared_pool, node, now);
        // Servers on this host share its processors. If a short read has waited longer for another local node, that
        // read gets the freed processor, and the read limit of this node is lowered for this release.
        let first = self.first_waiting_with_same_limit(shared_pool, node);
        let other_node = first.filter(|first| *first != node);
        if other_node.is_some() {
            limits.reads = 0;
        }
        let next = shared_pool.with_queue(node, |queue| {
            let next = queue.pass_on(slot, limits, now);
            if next.is_none() {
                queue.add_idle(slot, was_checked_out_directly);
            }
            next
        });
        if let Some(next) = next {
            self.pass_on(slot, next);
        }
        if let Some(node) = other_node {
            self.start_waiting_read(shared_pool, node, now);
        }
    }

    /// Checks a connection out to the next session, or to a batch if several sessions send their statements
    /// together.
    fn pass_on(&mut self, slot: PoolSlot, to: Successor) {
        let Successor { session, mut others, .. } = to;
        if others.is_empty() {
            self.assign(slot, Holder::Session(session));
            self.outcomes.push(Outcome::CheckedOut { session, pool_slot: slot });
        } else {
            others.insert(0, session);
            self.assign(slot, Holder::Batch);
            self.outcomes.push(Outcome::CheckedOutForBatch { sessions: others, pool_slot: slot });
        }
    }

    /// Starts the first read that waits for the node, if a processor is free.
    fn start_waiting_read(&mut self, shared_pool: &Rc<SharedPool>, node: NodeId, now: Instant) {
        let limits = self.limits(shared_pool, node, now);
        let next = shared_pool.with_queue(node, |queue| {
            if queue.free_places(limits, true, now) == 0 {
                return None;
            }
            let Some(slot) = self.take_idle(shared_pool, queue) else {
                // A processor is free, but no connection: the session repeats its checkout, which can open a
                // connection.
                let first = queue.waiting.pop_front()?;
                self.outcomes.push(Outcome::MayRetry { session: first.session });
                return None;
            };
            let next = queue.pop_successor(limits, now)?;
            queue.add_busy(slot, now, next.work());
            Some((slot, next))
        });
        if let Some((slot, next)) = next {
            self.pass_on(slot, next);
        }
    }

    /// Returns the number of processors for a worker, if the node runs on this host.
    fn own_processors(&self, node: NodeId) -> Option<usize> {
        self.node_address(node)?.processors
    }

    /// True if the short reads on `node` and the other servers of this host share one limit. With few sessions they have
    /// none: batches would be too short to be worth the wait.
    fn has_read_limit(&self, shared_pool: &SharedPool, queues: &[NodeQueue], node: NodeId) -> bool {
        let is_local = |node: NodeId| self.own_processors(node).is_some();
        let local = queues.iter().filter(|queue| is_local(queue.node)).count();
        self.settings.read_batch_size > 1
            && is_local(node)
            && shared_pool.member_count.get() > local * SESSIONS_PER_NODE
    }

    /// Returns the node with the longest-waiting short read, among the nodes that share processors with `node`.
    fn first_waiting_with_same_limit(&self, shared_pool: &SharedPool, node: NodeId) -> Option<NodeId> {
        let queues = shared_pool.queues.borrow();
        if !self.has_read_limit(shared_pool, &queues, node) {
            return None;
        }
        let waiting = queues.iter().filter(|queue| self.own_processors(queue.node).is_some());
        let first = waiting.filter_map(|queue| Some((queue.first_read_waits_since()?, queue.node))).min()?;
        Some(first.1)
    }

    /// Returns the concurrency limits of a shared pool on a node.
    fn limits(&self, shared_pool: &SharedPool, node: NodeId, now: Instant) -> Limits {
        let Settings { concurrency, cycle_origin, read_batch_size, .. } = self.settings;
        let mut reads = usize::MAX;
        let mut reads_elsewhere = 0;
        let queues = shared_pool.queues.borrow();
        if self.has_read_limit(shared_pool, &queues, node) {
            reads = self.own_processors(node).unwrap_or(usize::MAX);
            let others = queues.iter().filter(|queue| queue.node != node);
            let local = others.filter(|queue| self.own_processors(queue.node).is_some());
            reads_elsewhere = local.map(|queue| queue.running_reads(now)).sum();
        }
        Limits {
            all: concurrency,
            cycle_origin,
            round_trip: self.round_trips.get(node),
            reads,
            reads_elsewhere,
            batch_size: read_batch_size,
        }
    }

    /// Returns the interval for calling `serve_queue`, or `None` if neither a session nor a refresh of positions waits.
    pub fn queue_interval(&self) -> Option<Duration> {
        let is_waiting = self.has_waiters() || self.logins.is_waiting() || self.position_refresh.is_pending();
        is_waiting.then_some(SHORT_STATEMENT)
    }

    #[inline]
    fn has_waiters(&self) -> bool {
        self.shared.waiting_count > 0 || self.moves.is_asking()
    }

    /// Wakes queued sessions if running statements have turned out to be long. Returns true if there are
    /// outcomes, or if the claims must be renewed.
    pub fn serve_queue(&mut self, now: Instant) -> bool {
        if !self.has_waiters()
            || self.shared.served_at.is_some_and(|seen| now.duration_since(seen) < SHORT_STATEMENT)
        {
            return false;
        }
        self.shared.served_at = Some(now);
        // `waiting_count` only rises between two calls, so the waiters are counted anew from here on.
        self.shared.waiting_count = self.leave_slow_logins(now);
        self.expire_asks(now);
        self.moves.refusals = 0;
        self.claims.is_poll_due = true;
        self.claims.are_outdated = !self.full_servers.is_empty() || !self.claims.claims.is_empty();
        let mut woken = self.wake_outsiders(now);
        for shared_pool in self.shared.pools.values() {
            let key = &shared_pool.pool_key.key;
            for (node, _) in shared_pool.waiting_heads() {
                let limits = self.limits(shared_pool, node, now);
                let chances = self.chances(node, key, now);
                self.shared.waiting_count += shared_pool.with_queue(node, |queue| {
                    let count =
                        queue.free_places_for_waiters(limits, now).min(chances).min(queue.waiting.len());
                    woken.extend(queue.waiting.drain(..count).map(|waiter| (waiter.since, waiter.session)));
                    queue.waiting.len()
                });
            }
        }
        // The sessions retry in this order, so the longest wait of all queues is served first.
        woken.sort_by_key(|(since, _)| *since);
        self.outcomes.extend(woken.into_iter().map(|(_, session)| Outcome::MayRetry { session }));
        !self.outcomes.is_empty() || self.claims.are_outdated
    }

    /// Returns how many waiting sessions may get a connection now.
    ///
    /// At a limit, that is one session for each idle connection. From time to time one more session is woken, to
    /// find out whether the limit still applies.
    pub(super) fn chances(&self, node: NodeId, key: &Rc<Key>, now: Instant) -> usize {
        if self.is_at_limit(node, key) {
            self.idle_count(node, key) + usize::from(!self.full_servers.must_wait(node, key, now))
        } else {
            usize::MAX
        }
    }

    /// Removes shared pools without sessions and connections. Called once a second.
    pub(super) fn remove_unused_shared_pools(&mut self) {
        let shared_pools = std::mem::take(&mut self.shared.pools);
        for shared_pool in shared_pools.values() {
            for queue in shared_pool.queues.borrow_mut().iter_mut() {
                let node = queue.node;
                queue.idle.retain(|slot| self.is_idle_in(shared_pool, node, *slot));
            }
        }
        self.shared.pools = shared_pools;
        self.shared.pools.retain(|_, shared_pool| {
            shared_pool.member_count.get() > 0
                || shared_pool.queues.borrow().iter().any(|queue| !queue.idle.is_empty())
        });
    }
}
