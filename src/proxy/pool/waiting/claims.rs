//! Decides which session gets a released server connection when a limit is reached (`limits/`).
//!
//! Start at [`Waiting::choose_recipient`], which makes this decision for one connection.
//!
//! A *shared pool* is a worker's sessions with the same key (user, database and startup options) and the same settings, with their
//! connections. A *class* is a hash of a key, by which workers compare keys. A *place* is room for one connection under a limit.
//!
//! # Problem
//!
//! A released connection usually goes to the next session of its own shared pool, which costs nothing. At a limit, a busy
//! shared pool would thus keep all connections, and the sessions of other shared pools, users or workers would starve. A strict
//! order of arrival would cost a change of settings, a move or a login for most statements. So there is a tolerance: sessions
//! of one user and database are served roughly in the order of arrival, and users get roughly equal shares.
//!
//! # Claims
//!
//! A session waits in the queue of its shared pool, or as an `Outsider` if it has none. At a limit, the first session of each queue
//! has a `Claim`. The other workers see it as a *want* in shared memory. Both have a [`WantRow`], and one rule (`verdict`) applies
//! to both. The *lead* of a claim is how much longer it has waited than the next session of the connection's own pool. The
//! *debtors* of a claim are the pairs of user and database that must give up a connection for it (the last row below).
//!
//! | The claimant | Its turn comes | The connection is |
//! |---|---|---|
//! | can use the connection | with a lead of `TOLERANCE`, or at once if no session of that pool waits | reused, or moved (`moves/`) |
//! | has the same user and database, but needs another login or other custom settings | with a lead of `TURN`, or at once for [`LoginNeed::Only`] | closed |
//! | has another user or database under the same limit | if it has no connection, or at least two fewer than the owner | closed |
//!
//! Between workers that always have waiting sessions and have about equally many connections, a TLS connection needs a lead of
//! `TURN` (`connections/worker_shares.rs`).
//!
//! A claim is at a *standstill* if its queue has not moved for `STANDSTILL`. With a lead of `TURN`, it may then close a connection
//! even of a user who has no more than an equal share. The reason is that the transactions on the connections of the claimant's own
//! user may be waiting for the claimant, and would never end.
//!
//! # Example
//!
//! A database allows 4 connections. Sessions of `alice` have kept all of them busy for a while, in any workers.
//!
//! | Time | Event | `alice` : `bob` |
//! |---|---|---|
//! | 0 ms | Many sessions of `bob` arrive, and wait. The first one gets a claim. | 4 : 0 |
//! | 10 ms | The connections are counted: `alice` is a debtor of this claim. | 4 : 0 |
//! | 11 ms | `alice` releases a connection. It is closed, and `bob` opens one. | 3 : 1 |
//! | 21 ms | `bob` has two connections fewer, so the next released one is closed, too. | 2 : 2 |
//! | later | Both users have waiting sessions, and keep their connections. | 2 : 2 |
//!
//! # Why it is safe
//!
//! * No connection is closed for logins that keep failing (`limits/eviction.rs`).
//! * Only released connections change hands, so no statement or transaction is interrupted.
//! * A claim opens no connection. The session repeats its checkout, which checks the limits as usual.
//! * Reuse requires an equal [`Key`], and the client's proof of the password if the server has required one.
//! * Equal shares are stable: a difference of one connection closes nothing, unless the claimant has none or is at a standstill.
//!   Then users take turns, and a connection in use is not closed before the age of `TURN`, which limits the rate of logins.
//! * Claims are rebuilt from the queues, and wants expire. A session or worker that ends leaves nothing reserved.
//!
//! Progress assumes that some connection under the limit is released. The place of a closed connection is not reserved, so a third
//! worker may take it.
//!
//! # Constants
//!
//! The values are choices between waiting time and the cost of moves and logins. No limit depends on them.
//!
//! | Constant | Value | Effect |
//! |---|---|---|
//! | `TOLERANCE` | 4 ms | short statements stay in their pool and worker, where they form batches |
//! | `PATIENCE` | 10 ms | equals the interval of `serve_queue`; a shorter wait closes no connection of another user |
//! | `TURN` | 200 ms | taking turns costs at most five logins a second for each busy place |
//! | `UNUSED` (`limits/eviction.rs`) | 20 ms | after this idle time, a user gives up a connection even within its share |
//! | `STANDSTILL` | 500 ms | time for which shares can block a session that other transactions wait for |

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::{SharedPool, Waiting};
use crate::pool::class::{Class, names_hash};
use crate::pool::connections::{Connections, SharedMemory, are_even};
use crate::pool::limits::{Limit, Limits, is_spared, may_evict};
use crate::pool::{CheckoutRequest, Key, LoginNeed, ServerConn};
use admin::ipc::idle_filter::IdleFilter;
use base::types::{NodeId, PoolSlot, SessionSlot};
use state::shm::{MAX_WANTS, WantRow};

/// Lead with which a session of another shared pool or worker gets a connection that it can use.
const TOLERANCE: Duration = Duration::from_millis(4);

/// Waiting time after which connections of other users are closed for a session.
const PATIENCE: Duration = Duration::from_millis(10);

/// Time for which a connection in use stays open, although others wait for its place.
const TURN: Duration = Duration::from_millis(200);

/// Time after which a queue that does not move claims more than its share.
pub(in crate::pool) const STANDSTILL: Duration = Duration::from_millis(500);

/// A waiting session that belongs to no shared pool, such as a new client or a session in session pooling.
#[derive(Debug)]
pub(in crate::pool) struct Outsider {
    session: SessionSlot,
    node: NodeId,
    key: Rc<Key>,
    class: Class,
    since: Instant,
    /// `LoginNeed::None` if an open connection will do. Otherwise only a login can check the password or the access.
    need: LoginNeed,
    /// False if no connection may be closed for it (`limits/unproven_logins.rs`). Then it has no claim, and only tries again.
    may_claim: bool,
}

/// The first session of a queue, which stands for the whole queue when connections are distributed.
#[derive(Debug)]
pub(in crate::pool) struct Head {
    pub(in crate::pool) node: NodeId,
    pub(in crate::pool) key: Rc<Key>,
    pub(in crate::pool) class: Class,
    pub(in crate::pool) need: LoginNeed,
    since: Instant,
    claimant: Claimant,
}

#[derive(Debug)]
enum Claimant {
    /// The first session that waits in this shared pool.
    SharedPool(Rc<SharedPool>),
    /// A session outside of shared pools.
    Session(SessionSlot),
}

/// A claim for the next suitable connection that is released.
#[derive(Debug)]
pub(in crate::pool) struct Claim {
    pub(in crate::pool) head: Head,
    pub(in crate::pool) limit: Limit,
    /// False if the session lacks a valid password, so that a free place is of no use.
    pub(in crate::pool) may_close: bool,
    want: WantRow,
    /// Since when this session is the first of its queue.
    first_since: Instant,
}

/// What a claim does with a released connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Reuse,
    Close,
}

/// Who gets a released connection, or its place under a limit.
pub(in crate::pool) enum Recipient {
    /// A session of another worker that waits with this class. If `is_reused` is false, it gets only the place.
    Worker { worker: usize, class: Class, is_reused: bool },
    /// A session of this worker, which has already been removed from its queue.
    Session(SessionSlot, Handover),
}

/// How a session of this worker gets a released connection.
pub(in crate::pool) enum Handover {
    /// The connection is checked out as it is. The session belongs to a shared pool, and changes the settings itself.
    Assign,
    /// The connection stays idle. It needs no reset, so the next checkout of the session finds it.
    Retry,
    /// The connection is reset for the session.
    Reset,
    /// The connection is closed, so that the session can open one with this node and key.
    Close(NodeId, Rc<Key>),
}

impl Outsider {
    /// `may_claim`: connections may be closed for this session.
    pub(in crate::pool) fn new(
        session: SessionSlot,
        request: CheckoutRequest<'_>,
        node: NodeId,
        key: &Rc<Key>,
        since: Instant,
        may_claim: bool,
    ) -> Outsider {
        let need = match request.login_need {
            LoginNeed::None if request.is_unverified => LoginNeed::WithConnection,
            need => need,
        };
        let class = request.class(key);
        Outsider { session, node, key: Rc::clone(key), class, since, need, may_claim }
    }
}

impl Waiting {
    pub(in crate::pool) fn add_outsider(&mut self, limits: &Limits, outsider: Outsider) {
        self.outsiders.push(outsider);
        self.count_waiter(limits);
    }

    pub(in crate::pool) fn remove_outsider(&mut self, session: SessionSlot) {
        self.outsiders.retain(|outsider| outsider.session != session);
    }

    /// True if the session waits for this node outside of shared pools.
    pub(crate) fn is_waiting_outside(&self, session: SessionSlot, node: NodeId) -> bool {
        self.outsiders.iter().any(|outsider| outsider.session == session && outsider.node == node)
    }

    /// Removes the outsiders that have a chance to get a connection now, and returns them with the start of their wait.
    pub(super) fn wake_outsiders(
        &mut self,
        has_chance: impl Fn(NodeId, &Rc<Key>) -> bool,
    ) -> Vec<(Instant, SessionSlot)> {
        let woken = self.outsiders.extract_if(.., |outsider| has_chance(outsider.node, &outsider.key));
        let woken = woken.map(|outsider| (outsider.since, outsider.session)).collect();
        self.waiting_count += self.outsiders.len();
        woken
    }

    /// True if a session of this or another worker waits for a connection to the node.
    pub(in crate::pool) fn is_awaited(&self, shm: &SharedMemory, node: NodeId) -> bool {
        self.outsiders.iter().any(|outsider| outsider.node == node)
            || self.pools.values().any(|pool| pool.waits_since(node).is_some())
            || shm.get().is_some_and(|(segment, worker)| {
                let is_for_node = |_, _, want: &WantRow| want.node == node as u64;
                segment.pool_board.oldest_want(worker, shm.last_micros(), is_for_node).is_some()
            })
    }

    /// Makes the next `renew_claims` build the claims again, if there are any.
    #[inline]
    pub(in crate::pool) fn note_queue_change(&mut self) {
        self.are_claims_outdated |= !self.claims.is_empty();
    }

    /// Makes the next renewal write all wants again. A worker that answers a want removes it from shared memory, although further
    /// sessions may be waiting behind the first.
    pub(in crate::pool) fn show_wants_again(&mut self) {
        self.note_queue_change();
        self.shown.iter_mut().for_each(|(since, _)| *since = 0);
    }

    /// True if `renew_claims` has work to do.
    #[inline]
    pub(in crate::pool) fn are_claims_outdated(&self) -> bool {
        self.are_claims_outdated
    }

    /// True if a queue of any worker has a claim, so that a released connection may have to leave its shared pool.
    #[inline]
    pub(in crate::pool) fn has_claims(&self, shm: &mut SharedMemory, now: Instant) -> bool {
        !self.claims.is_empty()
            || shm.segment().is_some_and(|segment| segment.pool_board.has_wants(shm.turn_micros(now)))
    }

    /// Returns the first session of each queue, the oldest one first. Queues that `pool_concurrency` holds back are left out, because
    /// a connection would not help them. Outsiders with the same needs form one queue.
    fn heads(&self, table: &Connections, now: Instant) -> Vec<Head> {
        let mut heads: Vec<Head> = Vec::new();
        for Outsider { session, node, key, class, since, need, .. } in
            self.outsiders.iter().filter(|it| it.may_claim)
        {
            let rival =
                heads.iter().position(|head| (head.node, head.class, head.need) == (*node, *class, *need));
            if rival.and_then(|at| heads.get(at)).is_none_or(|head| *since < head.since) {
                rival.map(|at| heads.swap_remove(at));
                let claimant = Claimant::Session(*session);
                heads.push(Head {
                    node: *node,
                    key: Rc::clone(key),
                    class: *class,
                    need: *need,
                    since: *since,
                    claimant,
                });
            }
        }
        for pool in self.pools.values() {
            for (node, since) in pool.waiting_heads() {
                if pool.may_start_next(table, node, now) {
                    let key = Rc::clone(pool.key());
                    let claimant = Claimant::SharedPool(Rc::clone(pool));
                    let class = pool.class_of_first(node);
                    heads.push(Head { node, key, class, need: LoginNeed::None, since, claimant });
                }
            }
        }
        heads.sort_by_key(|head| head.since);
        heads
    }

    /// Builds the claims from the current queues, and shows them to the other workers as wants. Returns true if there are any.
    ///
    /// A want is noticed only when another worker releases a connection. So `ask` is called for each one, to fetch a connection that is
    /// already idle. Its second argument is true if the claim has waited long enough to have a connection closed for it.
    ///
    /// `patience` is how long a session waits for a connection of this worker before it turns to the others.
    pub(in crate::pool) fn renew_claims(
        &mut self,
        table: &Connections,
        limits: &Limits,
        patience: Duration,
        now: Instant,
        mut ask: impl FnMut(&Claim, bool),
    ) -> bool {
        self.are_claims_outdated = false;
        let is_poll = std::mem::take(&mut self.is_poll_due);
        let earlier = std::mem::take(&mut self.claims);
        let heads = if limits.is_any_reached() { self.heads(table, now) } else { Vec::new() };
        let mut claims: Vec<Claim> =
            heads.into_iter().filter_map(|head| Claim::new(head, limits, &earlier, now)).collect();

        // Finding the debtors scans the rows of all workers, so only the periodic renewal does it. `Limit::Pool`
        // covers a single user and database, and thus has no debtors.
        let is_late = |claim: &Claim| is_poll && claim.head.since + PATIENCE <= now;
        for claim in
            claims.iter_mut().take(MAX_WANTS).filter(|claim| is_late(claim) && claim.limit != Limit::Pool)
        {
            claim.want.debtors = claim.debtors(&table.shm);
        }

        let shown: Vec<_> =
            claims.iter().filter_map(|it| Some((it.head.wanted_since(table, patience, now)?, it))).collect();
        if self.show_wants(&table.shm, &shown, is_poll, now) {
            for (_, claim) in shown.into_iter().take(MAX_WANTS) {
                ask(claim, is_late(claim));
            }
        }
        self.claims = claims;
        !self.claims.is_empty()
    }

    /// Writes claims to shared memory as wants, each with the time from which it counts. Returns false if connections cannot move
    /// between workers.
    ///
    /// `rewrites`: unchanged wants are written again, too, in case another worker has taken one and its answer was lost.
    fn show_wants(
        &mut self,
        shm: &SharedMemory,
        claims: &[(Instant, &Claim)],
        rewrites: bool,
        now: Instant,
    ) -> bool {
        let Some((segment, worker)) = shm.for_moves() else { return false };
        // The queues of one class differ only in their settings, so the oldest one stands for all.
        let mut wants: Vec<(u64, WantRow)> = Vec::new();
        for (since, Claim { want, .. }) in claims {
            let is_same = |(_, it): &(u64, WantRow)| {
                (it.node, it.class, it.may_reuse) == (want.node, want.class, want.may_reuse)
            };
            if wants.len() < MAX_WANTS && !wants.iter().any(is_same) {
                wants.push((shm.micros(*since), *want));
            }
        }
        for (index, want) in wants.iter().enumerate() {
            if rewrites || self.shown.get(index) != Some(want) {
                segment.pool_board.set_want(worker, index, want.0, &want.1);
            }
        }
        segment.pool_board.renew_wants(worker, wants.len(), shm.micros(now));
        self.shown = wants;
        true
    }

    /// Decides who gets a released connection or its place. Returns `None` if the connection stays with its own shared pool.
    ///
    /// Three parties compete: the next session of the connection's own shared pool (`own_next`), the claims of this
    /// worker (`local`), and the wants of other workers. The winner's claim or want is removed, so the caller must act on the result.
    pub(in crate::pool) fn choose_recipient(
        &mut self,
        table: &Connections,
        slot: PoolSlot,
        now: Instant,
    ) -> Option<Recipient> {
        // A cancel request on its way would hit the statement of the next session.
        let connection = table.peek(slot).filter(|it| it.pending_cancels == 0)?;
        debug_assert!(
            connection.outstanding.is_empty() || !connection.is_idle(),
            "a connection that changes hands runs nothing"
        );
        let own_next = connection.shared_pool.as_ref().and_then(|pool| pool.waits_since(connection.node));
        let is_allowed = |verdict: &Verdict, want: &WantRow| {
            *verdict == Verdict::Reuse
                || (may_evict(table, connection, now)
                    && (want.is_at_standstill || !is_spared(table, connection, Class(want.class), now)))
        };

        // Find the oldest claim of this worker that has its turn.
        let local = self.claims.iter().enumerate().find_map(|(at, claim)| {
            let since = claim.waits_since(connection)?;
            let lead = own_next.unwrap_or(now).saturating_duration_since(since);
            // Within the worker the keys themselves are compared, since classes are hashes. `BOUND` rules out reuse.
            let is_usable = claim.head.key == connection.key && connection.may_change_pool(&table.settings);
            let class = if is_usable { connection.class } else { Class::BOUND };
            let mut verdict = verdict(&claim.want, (connection, class), (lead, own_next.is_some()), now)?;
            // A reset would undo what a login trigger has set up, so the claimant needs a new login instead.
            if connection.has_login_trigger() && needs_reset(connection, &claim.head.claimant) {
                verdict = Verdict::Close;
            }
            is_allowed(&verdict, &claim.want).then_some((at, since, verdict))
        });

        // A session of this worker needs no move, so a want of another worker must have a lead over `local`, too.
        let next = local.map(|(_, since, _)| since).into_iter().chain(own_next).min();
        if let Some((segment, worker)) = table.shm.for_moves() {
            let class = connection.offered_class(&table.settings);
            let next_micros = table.shm.micros(next.unwrap_or(now));
            let decide = |to: usize, since: u64, want: &WantRow| {
                let lead = Duration::from_micros(next_micros.saturating_sub(since));
                let found = verdict(want, (connection, class), (lead, next.is_some()), now)?;
                let stays = found == Verdict::Reuse
                    && lead < TURN
                    && are_even(&segment, worker, to, connection.node, Class(want.class));
                (!stays && (local.is_none() || lead >= TOLERANCE) && is_allowed(&found, want))
                    .then_some(found)
            };
            while let Some(want) =
                segment.pool_board.oldest_want(worker, table.shm.micros(now), |to, since, want| {
                    decide(to, since, want).is_some()
                })
            {
                let is_reused = decide(want.worker, want.since, &want.row) == Some(Verdict::Reuse);
                if is_reused && !connection.is_idle() {
                    // Only idle connections move. The pool calls this function again after the reset.
                    return None;
                }
                // If a third worker has answered this want first, the loop tries the next want.
                if segment.pool_board.take_want(&want) {
                    return Some(Recipient::Worker {
                        worker: want.worker,
                        class: Class(want.row.class),
                        is_reused,
                    });
                }
            }
        }

        // The claim is only as recent as the last renewal, so its session may have stopped waiting.
        let (at, _, verdict) = local?;
        let Claim { head, .. } = self.claims.remove(at);
        let session = self.next_session(&head)?;
        let handover = match (verdict, &head.claimant) {
            (Verdict::Reuse, Claimant::SharedPool(_)) if connection.is_idle() => Handover::Assign,
            (Verdict::Reuse, _) if connection.is_idle() && connection.shared_pool.is_none() => {
                Handover::Retry
            }
            (Verdict::Reuse, _) => Handover::Reset,
            (Verdict::Close, _) => Handover::Close(head.node, head.key),
        };
        Some(Recipient::Session(session, handover))
    }

    /// Among the queues whose heads match, removes the session that has waited longest. Returns it with its key.
    pub(in crate::pool) fn take_first(
        &mut self,
        table: &Connections,
        now: Instant,
        is_match: impl Fn(&Head) -> bool,
    ) -> Option<(SessionSlot, Rc<Key>)> {
        let head = self.heads(table, now).into_iter().find(is_match)?;
        Some((self.next_session(&head)?, head.key))
    }

    /// Removes the first session from the queue of this head. Returns `None` if nobody waits there any more.
    fn next_session(&mut self, head: &Head) -> Option<SessionSlot> {
        self.are_claims_outdated = true;
        match &head.claimant {
            Claimant::SharedPool(pool) => pool.pop_waiting(head.node),
            Claimant::Session(session) => {
                // The session may have ended and another one may have its slot, so the start of the wait is compared too.
                let is_it =
                    |it: &Outsider| it.session == *session && it.since == head.since && it.node == head.node;
                let at = self.outsiders.iter().position(is_it)?;
                Some(self.outsiders.remove(at).session)
            }
        }
    }

    /// If this worker cannot send messages to the other workers (it has no mailbox), returns which idle connections they should
    /// close for its waiting sessions. Called once a second.
    pub(crate) fn unserved_limits(&self, table: &Connections) -> Vec<IdleFilter> {
        let claims = self.claims.iter().filter(|it| it.may_close && !table.shm.has_mailbox()).take(MAX_WANTS);
        claims.map(|claim| claim.limit.idle_filter(claim.head.node, &claim.head.key)).collect()
    }
}

impl Head {
    /// True if the session waits for this node with the key of this class, whatever custom settings it accepts.
    pub(in crate::pool) fn has_key(&self, node: NodeId, class: Class) -> bool {
        self.node == node && self.class.without_settings() == class.without_settings()
    }

    /// Returns the time from which the session counts as waiting for other workers, or `None` if that time has not come. If moves are
    /// slow, and this worker has a usable connection, the session first waits `patience` for that one.
    fn wanted_since(&self, table: &Connections, patience: Duration, now: Instant) -> Option<Instant> {
        let is_usable = |it: &ServerConn| it.node == self.node && self.class.may_use(it.class);
        let waits_for_own =
            !patience.is_zero() && self.need == LoginNeed::None && table.iter().any(is_usable);
        let since = if waits_for_own { self.since + patience } else { self.since };
        (since <= now).then_some(since)
    }
}

impl Claim {
    pub(in crate::pool) fn is_at_standstill(&self) -> bool {
        self.want.is_at_standstill
    }

    /// Returns the claim of a queue, or `None` if it does not wait at a limit. `earlier` are the claims before this renewal.
    fn new(head: Head, limits: &Limits, earlier: &[Claim], now: Instant) -> Option<Claim> {
        let limit = limits.limit(head.node, &head.key)?;
        let is_same =
            |it: &&Claim| (it.head.node, it.head.class, it.head.since) == (head.node, head.class, head.since);
        // If the same session is still first, its queue has not moved, and the time until a standstill keeps
        // running.
        let known = earlier.iter().find(is_same);
        let first_since = known.map_or(now, |claim| claim.first_since);
        let may_close = head.need != LoginNeed::None || !limits.lacks_password(head.node, &head.key);
        let want = WantRow {
            node: head.node as u64,
            class: head.class.0,
            may_reuse: head.need == LoginNeed::None,
            comes_first: head.need == LoginNeed::Only,
            names: if may_close { names_hash(&head.key.user, &head.key.database) } else { 0 },
            limit: Limit::ALL.iter().position(|it| *it == limit).unwrap_or(0) as u32,
            scope: limit.scope(&head.key),
            debtors: if may_close { known.map_or(0, |claim| claim.want.debtors) } else { 0 },
            is_at_standstill: may_close && first_since + STANDSTILL <= now,
        };
        Some(Claim { head, limit, may_close, want, first_since })
    }

    /// Returns [`WantRow::debtors`]: a bit for each pair of user and database that has more than its share of the connections under
    /// the claim's limit, and so must give one up.
    fn debtors(&self, shm: &SharedMemory) -> u64 {
        let Some((segment, _)) = shm.get() else { return u64::MAX };
        let filter = self.limit.idle_filter(self.head.node, &self.head.key);
        let mut counts = BTreeMap::new();
        segment.connections.for_each(self.head.node, |_, row| {
            if !row.is_exempt && filter.matches_row(row) {
                *counts.entry(names_hash(row.user.as_str(), row.database.as_str())).or_insert(0) += 1;
            }
        });
        let own: usize = counts.remove(&self.want.names).unwrap_or(0);
        // With a difference of only one connection, two users would keep closing each other's connections.
        counts
            .into_iter()
            .filter(|(_, count)| own == 0 || own + 1 < *count)
            .fold(0, |bits, (names, _)| bits | bit(names))
    }

    /// Returns since when the claimant waits. Returns `None` if it no longer does, or if the connection belongs to the claimant's own
    /// shared pool, which serves its queue without a claim.
    fn waits_since(&self, connection: &ServerConn) -> Option<Instant> {
        match &self.head.claimant {
            Claimant::SharedPool(pool)
                if connection.shared_pool.as_ref().is_some_and(|own| Rc::ptr_eq(own, pool)) =>
            {
                None
            }
            Claimant::SharedPool(pool) => pool.waits_since(self.head.node),
            Claimant::Session(_) => Some(self.head.since),
        }
    }
}

/// Returns what a want may do with a released connection, by the table at the top of this file.
///
/// `class` is `Class::BOUND` if the claimant cannot reuse the connection. `has_rival`: another session waits for
/// the connection, and `lead` is measured against that session.
fn verdict(
    want: &WantRow,
    (connection, class): (&ServerConn, Class),
    (lead, has_rival): (Duration, bool),
    now: Instant,
) -> Option<Verdict> {
    if want.node != connection.node as u64 {
        return None;
    }
    if want.may_reuse && Class(want.class).may_use(class) {
        return (!has_rival || lead >= TOLERANCE).then_some(Verdict::Reuse);
    }
    // From here on the connection would be closed. The minimum age limits the rate of logins.
    if now < connection.usage.created_at + TURN {
        return None;
    }
    let names = names_hash(&connection.key.user, &connection.key.database);
    let is_under_limit =
        || Limit::ALL.get(want.limit as usize).is_some_and(|it| it.scope(&connection.key) == want.scope);
    let is_due = if names == want.names {
        lead >= TURN || want.comes_first
    } else {
        (want.debtors & bit(names) != 0 || (want.is_at_standstill && lead >= TURN)) && is_under_limit()
    };
    is_due.then_some(Verdict::Close)
}

/// True if the connection would be reset on its way to the claimant, or if the claimant would reset some of its settings.
fn needs_reset(connection: &ServerConn, claimant: &Claimant) -> bool {
    let is_member = matches!(claimant, Claimant::SharedPool(_));
    !connection.is_idle()
        || connection.shared_pool.as_ref().is_some_and(|pool| !is_member || !pool.has_startup_settings())
}

/// Returns the bit of a user and database in [`WantRow::debtors`]. `names` is the hash of both names.
fn bit(names: u64) -> u64 {
    1 << (names % 64)
}
