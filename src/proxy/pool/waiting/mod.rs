//! The sessions that wait for a server connection, and the order in which they get one.
//!
//! In transaction pooling, each session is a member of a shared pool (`shared_pool.rs`), which has a queue for each node
//! (`node_queue.rs`). The members have the same key (user, database and startup options) and the same settings, so they pass
//! connections on without a reset. The connection that was released last is checked out (given to a session) first, because the
//! caches of its server process are the warmest. A session waits for one of two reasons:
//!
//! * **Enough statements are running.** More short statements would just compete for the server's processors, while waiting in the
//!   pool costs the sessions nothing. `concurrency.rs` finds the right number.
//! * **A connection limit is reached.** Then the queues of all shared pools and workers compete for the same connections, and
//!   `claims.rs` decides between them. Sessions in session pooling and new clients wait there, too.
//!
//! # Example
//!
//! `pool_concurrency` is 2, and two statements are running when a third session calls [`Waiting::checkout`]. It is queued, even if a
//! connection is idle. Normally one of the statements ends within a millisecond, and [`Waiting::pass_on_released`] gives its
//! connection to the waiting session. If both turn out to be long, they stop counting after 10 ms, and [`Waiting::poll`] wakes the
//! session, which then takes or opens another connection.

mod claims;
mod concurrency;
mod node_queue;
#[cfg(test)]
mod queue_simulation;
mod shared_pool;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

pub(super) use claims::{Claim, Handover, Head, Outsider, Recipient, STANDSTILL};
pub(super) use concurrency::{MIN_CONCURRENCY, cycle_start};
pub(crate) use node_queue::BatchOffer;
pub(super) use node_queue::SHORT_STATEMENT;
pub use shared_pool::{SharedPool, SharedPoolHandle, SharedPoolKey};

use super::connections::Connections;
use super::limits::Limits;
use super::logins::HUNG_LOGIN;
use super::outbox::Outbox;
use super::{Holder, Key, Outcome, Phase, ServerConn};
use base::types::{NodeId, PoolSlot, SessionSlot};

use node_queue::{NodeQueue, Successor, Work};
use state::shm::WantRow;

/// Time after which a session no longer waits for connections that are being opened, if others are idle.
const SLOW_LOGIN: Duration = Duration::from_millis(100);

/// Result of a checkout from a shared pool.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SharedCheckout {
    /// The session has the connection in this slot until it releases it.
    Ready(PoolSlot),
    /// The session was queued: [`Outcome::CheckedOut`] or [`Outcome::MayRetry`] will follow.
    Wait,
    /// No connection of the shared pool is idle; the session goes on with `Pool::checkout`.
    None,
}

/// A session's request for a connection of its shared pool.
#[derive(Clone, Copy)]
pub(super) struct SharedRequest {
    pub(super) session: SessionSlot,
    pub(super) node: NodeId,
    pub(super) is_short_read: bool,
    pub(super) is_strict: bool,
    /// Start of the session's wait. `None` if the session must not queue here, because it holds something that other sessions may
    /// wait for.
    pub(super) waits_since: Option<Instant>,
}

/// The shared pools of a worker, and all of its sessions that wait for a connection.
#[derive(Default)]
pub(crate) struct Waiting {
    /// The map is ordered, so that a simulation can repeat a run.
    pools: BTreeMap<SharedPoolKey, Rc<SharedPool>>,
    /// Waiting sessions that belong to no shared pool.
    outsiders: Vec<Outsider>,
    /// An upper bound for the number of waiting sessions. It only rises until `poll` counts them again.
    waiting_count: usize,
    polled_at: Option<Instant>,
    /// For each queue that waits at a connection limit, its claim to the next suitable connection (`claims.rs`). The oldest is
    /// first.
    claims: Vec<Claim>,
    /// The claims as last written to shared memory for the other workers, where they are called wants. Another worker may have
    /// taken a want since, and sent its answer.
    shown: Vec<(u64, WantRow)>,
    /// A queue has changed since the claims were built.
    are_claims_outdated: bool,
    /// The next renewal of the claims follows a `poll`, and also does the expensive work.
    is_poll_due: bool,
}

impl Waiting {
    /// Adds a session to the shared pool for its key, and creates that pool if needed.
    pub(crate) fn join(&mut self, pool_key: SharedPoolKey) -> SharedPoolHandle {
        SharedPoolHandle::new(self.shared_pool(pool_key))
    }

    /// Moves a session that waits in no queue to the shared pool whose connections have these custom settings.
    #[inline]
    pub(crate) fn follow_setting_bits(&mut self, member: &mut SharedPoolHandle, setting_bits: u16) {
        if member.pool().setting_bits() != setting_bits {
            *member = SharedPoolHandle::new(self.sibling(member.pool(), setting_bits));
        }
    }

    /// Returns the shared pool that differs from this one only in the custom settings that exist on its connections.
    #[cold]
    pub(super) fn sibling(&mut self, shared_pool: &SharedPool, setting_bits: u16) -> Rc<SharedPool> {
        self.shared_pool(shared_pool.key_with(setting_bits))
    }

    fn shared_pool(&mut self, pool_key: SharedPoolKey) -> Rc<SharedPool> {
        Rc::clone(
            self.pools.entry(pool_key).or_insert_with_key(|pool_key| Rc::new(SharedPool::new(pool_key))),
        )
    }

    /// Lists an idle connection that has come from another worker in the shared pool with its settings.
    pub(super) fn add_arrived(
        &mut self,
        connection: &mut ServerConn,
        slot: PoolSlot,
        pool_key: SharedPoolKey,
    ) {
        let shared_pool = self.shared_pool(pool_key);
        shared_pool.with_queue(connection.node, |queue| queue.add_idle(slot, true));
        connection.shared_pool = Some(shared_pool);
    }

    /// Removes the shared pools that have neither sessions nor idle connections. Called once a second.
    pub(super) fn remove_unused_pools(&mut self, table: &Connections) {
        self.pools.retain(|_, shared_pool| shared_pool.prune(table));
    }

    /// Checks out an idle connection of the session's shared pool, or queues the session.
    #[inline]
    pub(super) fn checkout(
        &mut self,
        table: &mut Connections,
        limits: &Limits,
        member: &SharedPoolHandle,
        request: SharedRequest,
        now: Instant,
    ) -> SharedCheckout {
        let SharedRequest { session, node, is_short_read, is_strict, waits_since } = request;
        let shared_pool = member.pool();
        let may_be_full = waits_since.is_some() && shared_pool.may_be_full(&table.settings, is_short_read);
        let concurrency = may_be_full.then(|| shared_pool.concurrency_limits(table, node, now));
        shared_pool.with_queue(node, |queue| {
            // At the concurrency limit the session waits even if a connection is idle.
            let is_full = concurrency.is_some_and(|it| queue.free_places(it, is_short_read, now) == 0);
            if !is_full && let Some(slot) = shared_pool.take_idle(table, queue) {
                table.assign(slot, Holder::Session(session));
                let work =
                    Work { statements: 1, runs_reads: is_short_read, is_exempt: waits_since.is_none() };
                queue.add_busy(slot, now, work);
                return SharedCheckout::Ready(slot);
            }
            if let Some(since) = waits_since
                && (is_full || must_wait_for_connection(table, limits, shared_pool.key(), queue, since, now))
            {
                queue.add_waiter(session, since, is_strict);
                self.count_waiter(limits);
                return SharedCheckout::Wait;
            }
            SharedCheckout::None
        })
    }

    /// Queues the session for the next connection to `node` that is released to its shared pool.
    pub(super) fn enqueue(
        &mut self,
        limits: &Limits,
        member: &SharedPoolHandle,
        node: NodeId,
        session: SessionSlot,
        since: Instant,
        is_strict: bool,
    ) {
        member.pool().with_queue(node, |queue| queue.add_waiter(session, since, is_strict));
        self.count_waiter(limits);
    }

    /// Records that a session has begun to wait, so that `poll` runs, and the session gets a claim if a limit is reached.
    #[inline]
    pub(super) fn count_waiter(&mut self, limits: &Limits) {
        self.waiting_count += 1;
        self.are_claims_outdated |= limits.is_any_reached();
    }

    /// False if no session waits. It may be true for a moment after the last one has been served.
    #[inline]
    pub(super) fn has_waiters(&self) -> bool {
        self.waiting_count > 0
    }

    /// Called when a session stops waiting. A connection may already have been assigned to it without its knowledge, and is then
    /// taken back.
    pub(super) fn revoke(&mut self, table: &mut Connections, outbox: &mut Outbox, session: SessionSlot) {
        self.note_queue_change();
        let Some(slot) = outbox.revoke(session) else { return };
        let Some(connection) = table.get(slot) else { return };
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

    /// Gives a connection that has just been released to the next session of its shared pool, or else lists it as idle.
    #[inline]
    pub(super) fn pass_on_released(
        &self,
        table: &mut Connections,
        outbox: &mut Outbox,
        shared_pool: &SharedPool,
        slot: PoolSlot,
        now: Instant,
    ) {
        let Some(connection) = table.get(slot) else { return };
        let node = connection.node;
        // `Pool::checkout` leaves the entry in the idle list, so `add_idle` must then avoid a duplicate.
        let was_checked_out_directly = !std::mem::take(&mut connection.is_from_shared_pool);
        // A cancel request on its way would hit the statement of the next session.
        if self.waiting_count == 0 || connection.pending_cancels > 0 {
            return shared_pool.with_queue(node, |queue| {
                queue.remove_busy(slot);
                queue.add_idle(slot, was_checked_out_directly);
            });
        }

        // Servers on this host share its processors. If a short read has waited longer for another local node, that
        // read gets the freed processor, and no read may start on this node now.
        let mut limits = shared_pool.concurrency_limits(table, node, now);
        let first = shared_pool.first_waiting_with_same_limit(&table.settings, node);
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
            check_out_to(table, outbox, slot, next);
        }
        if let Some(node) = other_node {
            start_waiting_read(table, outbox, shared_pool, node, now);
        }
    }

    /// Returns true if it is time for the next `poll`, and starts the following interval.
    pub(super) fn take_poll_turn(&mut self, now: Instant) -> bool {
        if self.polled_at.is_some_and(|at| now.duration_since(at) < SHORT_STATEMENT) {
            return false;
        }
        self.polled_at = Some(now);
        true
    }

    /// Wakes the sessions that may have a chance now although no connection was released: running statements have turned out to be
    /// long and no longer count, or a limit is due to be tried again.
    ///
    /// `watched_logins` is the number of sessions that wait for their own login, and may have to stop waiting for it if it hangs.
    /// They count as waiting, so that the polls go on.
    pub(super) fn poll(
        &mut self,
        table: &Connections,
        limits: &Limits,
        outbox: &mut Outbox,
        watched_logins: usize,
        now: Instant,
    ) {
        self.waiting_count = watched_logins;
        self.is_poll_due = true;
        self.are_claims_outdated = limits.is_any_reached() || !self.claims.is_empty();
        let mut woken = self.wake_outsiders(|node, key| chances(table, limits, node, key, now) > 0);
        for shared_pool in self.pools.values() {
            for (node, _) in shared_pool.waiting_heads() {
                let concurrency = shared_pool.concurrency_limits(table, node, now);
                let chances = chances(table, limits, node, shared_pool.key(), now);
                self.waiting_count += shared_pool.with_queue(node, |queue| {
                    let count =
                        queue.free_places_for_waiters(concurrency, now).min(chances).min(queue.waiting.len());
                    woken.extend(queue.waiting.drain(..count).map(|waiter| (waiter.since, waiter.session)));
                    queue.waiting.len()
                });
            }
        }
        // The sessions retry in this order, so the longest wait of all queues is served first.
        woken.sort_by_key(|(since, _)| *since);
        for (_, session) in woken {
            outbox.wake(session);
        }
    }
}

/// Decides for a session that has found no idle connection in its shared pool whether it queues. If not, it goes on with
/// `Pool::checkout`, which takes a connection with other settings or begins a login. `since` is the start of the session's wait.
fn must_wait_for_connection(
    table: &Connections,
    limits: &Limits,
    key: &Rc<Key>,
    queue: &NodeQueue,
    since: Instant,
    now: Instant,
) -> bool {
    let node = queue.node;
    let is_of_pool = |connection: &ServerConn| connection.node == node && connection.key == *key;

    // If pgbalancer's own connection limits (the budget) allow no login, only an idle connection of another shared pool can help.
    // It goes to the session that has waited longest, so that a newcomer does not overtake the queue.
    let may_take_other =
        || queue.waiting.front().is_none_or(|first| first.since >= since) && table.idle_count(node, key) > 0;
    if limits.is_budget_used(node, key, now) {
        return !may_take_other();
    }

    // Internal queries borrow idle connections. A catalog check is rare, and ends sooner than a login, so the session waits for
    // that connection. It does not wait for a query for the WAL position: one follows nearly every write, and would delay a client
    // each time. A single login gives the pool the second connection that avoids this.
    let is_patient = now < since + SLOW_LOGIN;
    if is_patient && table.iter().any(|it| it.holder == Some(Holder::CatalogCheck) && is_of_pool(it)) {
        return true;
    }

    // A burst of clients must not start a login each, so the session waits if enough logins are running. Logins that hang do not
    // count.
    let concurrency = table.settings.concurrency;
    let is_opening =
        |it: &&ServerConn| it.is_opening() && is_of_pool(it) && now < it.usage.idle_since + HUNG_LOGIN;
    concurrency > 0
        && table.iter().filter(is_opening).count() >= concurrency
        && (is_patient || !may_take_other())
}

/// Checks a connection out to the next session, or to a batch if several sessions send their statements together.
fn check_out_to(table: &mut Connections, outbox: &mut Outbox, slot: PoolSlot, to: Successor) {
    let Successor { session, mut others, .. } = to;
    if others.is_empty() {
        table.assign(slot, Holder::Session(session));
        outbox.outcomes.push(Outcome::CheckedOut { session, pool_slot: slot });
    } else {
        others.insert(0, session);
        table.assign(slot, Holder::Batch);
        outbox.outcomes.push(Outcome::CheckedOutForBatch { sessions: others, pool_slot: slot });
    }
}

/// Starts the first read that waits for the node, if a processor is free.
fn start_waiting_read(
    table: &mut Connections,
    outbox: &mut Outbox,
    shared_pool: &SharedPool,
    node: NodeId,
    now: Instant,
) {
    let limits = shared_pool.concurrency_limits(table, node, now);
    let next = shared_pool.with_queue(node, |queue| {
        if queue.free_places(limits, true, now) == 0 {
            return None;
        }
        let Some(slot) = shared_pool.take_idle(table, queue) else {
            // A processor is free, but no connection. The session repeats its checkout, which can open one.
            outbox.wake(queue.waiting.pop_front()?.session);
            return None;
        };
        let next = queue.pop_successor(limits, now)?;
        queue.add_busy(slot, now, next.work());
        Some((slot, next))
    });
    if let Some((slot, next)) = next {
        check_out_to(table, outbox, slot, next);
    }
}

/// Returns how many waiting sessions with this key may get a connection now.
///
/// At a limit, that is one session for each idle connection. From time to time one more session is woken, to
/// find out whether the limit still applies.
fn chances(table: &Connections, limits: &Limits, node: NodeId, key: &Rc<Key>, now: Instant) -> usize {
    if limits.is_at_limit(node, key) {
        table.idle_count(node, key) + usize::from(!limits.must_wait(node, key, now))
    } else {
        usize::MAX
    }
}
