//! Decides which session gets a released server connection when a limit is reached (`budget`, `server_limits`).
//!
//! Start at `hand_over`, which makes this decision for one connection.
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
//! A session waits in the queue of its shared pool, or as an `Outsider` if it has none. At a limit, the first session of each
//! queue has a `Claim`. The other workers see it as a *want* in shared memory. Both have a [`WantRow`], and one rule (`verdict`)
//! applies to both. The *lead* of a claim is how much longer it has waited than the next session of the connection's own pool.
//!
//! | The claimant | Its turn comes | The connection is |
//! |---|---|---|
//! | can use the connection | with a lead of `TOLERANCE`, or at once if no session of that pool waits | reused, or moved (`moves.rs`) |
//! | has the same user and database, but needs another login | with a lead of `TURN`, or at once for [`LoginNeed::Only`] | closed |
//! | has another user or database under the same limit | if it has no connection, or at least two fewer than the owner | closed |
//!
//! Between workers with lasting queues and equal shares, a TLS connection needs a lead of `TURN` (`worker_shares.rs`).
//!
//! A claim is at a *standstill* if its queue has not moved for `STANDSTILL`. Then shares no longer protect the users over which it
//! has a lead of `TURN`: the transactions that hold the claimant's share may be waiting for the claimant.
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
//! * No connection is closed for logins that keep failing (`failing_logins.rs`).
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
//! | `UNUSED` | 20 ms | after this idle time, a user gives up a connection even within its share |
//! | `STANDSTILL` | 500 ms | time for which shares can block a session that other transactions wait for |

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::class::{Class, names_hash};
use super::server_limits::Limit;
use super::worker_shares::are_even;
use super::{CheckoutRequest, Holder, Key, LoginNeed, Outcome, Phase, Pool, ServerConn, SharedPool};
use admin::ipc::idle_filter::IdleFilter;
use base::net::Transport;
use base::types::{NodeId, PoolSlot, SessionSlot};
use state::shm::{MAX_WANTS, WantRow};

/// Lead with which a session of another shared pool or worker gets a connection that it can use.
const TOLERANCE: Duration = Duration::from_millis(4);

/// Waiting time after which connections of other users are closed for a session.
const PATIENCE: Duration = Duration::from_millis(10);

/// Time for which a connection in use stays open, although others wait for its place.
const TURN: Duration = Duration::from_millis(200);

/// Idle time after which a connection is closed for others.
const UNUSED: Duration = Duration::from_millis(20);

/// Time after which a queue that does not move claims more than its share.
const STANDSTILL: Duration = Duration::from_millis(500);

/// A session that needs a connection and belongs to no shared pool.
#[derive(Debug)]
struct Outsider {
    session: SessionSlot,
    node: NodeId,
    key: Rc<Key>,
    class: Class,
    since: Instant,
    /// `LoginNeed::None` if an open connection will do. Otherwise only a login can check the password or the access.
    need: LoginNeed,
    /// False if no connection may be closed for it (`unproven_logins.rs`). Then it has no claim, and only tries again.
    may_claim: bool,
}

/// The first session of a queue.
#[derive(Debug)]
pub(super) struct Head {
    pub(super) node: NodeId,
    pub(super) key: Rc<Key>,
    pub(super) class: Class,
    pub(super) need: LoginNeed,
    since: Instant,
    claimant: Claimant,
}

#[derive(Debug)]
enum Claimant {
    /// The first session that waits in this shared pool.
    Pool(Rc<SharedPool>),
    /// A session outside of shared pools.
    Session(SessionSlot),
}

/// A claim for the next suitable connection that is released.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) head: Head,
    pub(super) limit: Limit,
    /// False if the session lacks a valid password, so that a free place is of no use.
    pub(super) may_close: bool,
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

/// Claims of this worker's sessions.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The oldest one first.
    pub(super) claims: Vec<Claim>,
    outsiders: Vec<Outsider>,
    /// The wants as last written to shared memory. Another worker may have taken a want since, and sent its answer.
    shown: Vec<(u64, WantRow)>,
    /// A queue has changed since the claims were built.
    pub(super) are_outdated: bool,
    /// The next renewal is the periodic one.
    pub(super) is_poll_due: bool,
}

impl Claims {
    /// Lets the next renewal build the claims again, if there are any.
    #[inline]
    pub(super) fn note_queue_change(&mut self) {
        self.are_outdated |= !self.claims.is_empty();
    }

    /// Lets the next renewal show all wants again, since another worker may have taken one.
    pub(super) fn show_again(&mut self) {
        self.note_queue_change();
        self.shown.iter_mut().for_each(|(since, _)| *since = 0);
    }
}

impl Pool {
    /// Lets a session outside of shared pools wait for a connection; [`Outcome::MayRetry`] follows.
    pub(crate) fn wait_outside(
        &mut self,
        session: SessionSlot,
        request: CheckoutRequest<'_>,
        node: NodeId,
        key: &Rc<Key>,
        since: Instant,
    ) {
        let need = match request.login_need {
            LoginNeed::None if request.is_unverified => LoginNeed::WithConnection,
            need => need,
        };
        let class = Class::new(key, request.client_secret.is_some());
        let may_claim = !self.must_keep_others_open(node, key, request);
        self.claims.outsiders.push(Outsider {
            session,
            node,
            key: Rc::clone(key),
            class,
            since,
            need,
            may_claim,
        });
        self.count_waiter();
    }

    /// True if the session waits for this node outside of shared pools.
    pub(crate) fn is_waiting_outside(&self, session: SessionSlot, node: NodeId) -> bool {
        self.claims.outsiders.iter().any(|outsider| outsider.session == session && outsider.node == node)
    }

    /// Removes the session from those that wait.
    pub(crate) fn stop_waiting_outside(&mut self, session: SessionSlot) {
        self.logins.stop_waiting(session);
        self.claims.outsiders.retain(|outsider| outsider.session != session);
    }

    /// Records that a session has begun to wait.
    #[inline]
    pub(super) fn count_waiter(&mut self) {
        self.shared.waiting_count += 1;
        self.claims.are_outdated |= !self.full_servers.is_empty();
    }

    /// True if a session of this or another worker waits for a connection to the node.
    pub fn is_awaited(&self, node: NodeId) -> bool {
        let is_wanted_elsewhere = |(segment, worker): (state::shm::Segment, usize)| {
            segment
                .pool_board
                .oldest_want(worker, self.moves.last_micros(), |_, _, want| want.node == node as u64)
                .is_some()
        };
        self.claims.outsiders.iter().any(|outsider| outsider.node == node)
            || self.shared.pools.values().any(|pool| pool.waits_since(node).is_some())
            || self.shared_rows.is_some_and(is_wanted_elsewhere)
    }

    /// Removes the sessions outside of shared pools that may try again, and returns them with the start of their wait.
    pub(super) fn wake_outsiders(&mut self, now: Instant) -> Vec<(Instant, SessionSlot)> {
        let outsiders = std::mem::take(&mut self.claims.outsiders);
        let (waiting, woken): (Vec<Outsider>, Vec<Outsider>) =
            outsiders.into_iter().partition(|outsider| self.chances(outsider.node, &outsider.key, now) == 0);
        self.shared.waiting_count += waiting.len();
        self.claims.outsiders = waiting;
        woken.into_iter().map(|outsider| (outsider.since, outsider.session)).collect()
    }

    /// Returns the first session of each queue that only lacks a connection, the oldest one first. Outsiders with the same
    /// needs form one queue.
    pub(super) fn heads(&self, now: Instant) -> Vec<Head> {
        let mut heads: Vec<Head> = Vec::new();
        for Outsider { session, node, key, class, since, need, .. } in
            self.claims.outsiders.iter().filter(|it| it.may_claim)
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
        for pool in self.shared.pools.values() {
            for (node, since) in pool.waiting_heads() {
                if self.may_start_next(pool, node, now) {
                    let key = Rc::clone(pool.key());
                    let claimant = Claimant::Pool(Rc::clone(pool));
                    heads.push(Head { node, key, class: pool.class, need: LoginNeed::None, since, claimant });
                }
            }
        }
        heads.sort_by_key(|head| head.since);
        heads
    }

    /// Rebuilds the claims if a queue has changed, publishes them, and asks other workers for idle connections.
    pub(crate) fn renew_claims(&mut self, wire: &mut dyn Transport, now: Instant) {
        if !std::mem::take(&mut self.claims.are_outdated) {
            return;
        }
        let is_poll = std::mem::take(&mut self.claims.is_poll_due);
        let earlier = std::mem::take(&mut self.claims.claims);
        let heads = if self.full_servers.is_empty() { Vec::new() } else { self.heads(now) };
        let mut claims: Vec<Claim> =
            heads.into_iter().filter_map(|head| self.claim(head, &earlier, now)).collect();
        // Finding the debtors scans the rows of all workers, so only the periodic renewal does it. `Limit::Pool`
        // covers a single user and database, and thus has no debtors.
        let is_late = |claim: &Claim| is_poll && claim.head.since + PATIENCE <= now;
        for claim in
            claims.iter_mut().take(MAX_WANTS).filter(|claim| is_late(claim) && claim.limit != Limit::Pool)
        {
            claim.want.debtors = self.debtors(claim);
        }
        let shown: Vec<_> =
            claims.iter().filter_map(|it| Some((self.wanted_since(&it.head, now)?, it))).collect();
        if self.show_wants(&shown, is_poll, now) {
            for (_, claim) in shown.into_iter().take(MAX_WANTS) {
                self.ask_for_claim(wire, claim, is_late(claim), now);
            }
        }
        self.moves.had_claims |= !claims.is_empty();
        self.claims.claims = claims;
    }

    /// Returns since when a session wants a connection of another worker; `None` while it waits only in this
    /// worker.
    fn wanted_since(&self, head: &Head, now: Instant) -> Option<Instant> {
        let patience = self.moves.patience();
        let is_usable = |it: &ServerConn| it.node == head.node && head.class.may_use(it.class);
        let waits_for_own =
            !patience.is_zero() && head.need == LoginNeed::None && self.slots().any(|(_, it)| is_usable(it));
        let since = if waits_for_own { head.since + patience } else { head.since };
        (since <= now).then_some(since)
    }

    /// Publishes claims as wants. Returns false if connections cannot move between workers.
    ///
    /// `rewrites`: unchanged wants are written again, too.
    fn show_wants(&mut self, claims: &[(Instant, &Claim)], rewrites: bool, now: Instant) -> bool {
        let Some((segment, worker)) = self.rows_for_moves() else { return false };
        // The queues of one class differ only in their settings, so the oldest one stands for all.
        let mut wants: Vec<(u64, WantRow)> = Vec::new();
        for (since, Claim { want, .. }) in claims {
            let is_same = |(_, it): &(u64, WantRow)| {
                (it.node, it.class, it.may_reuse) == (want.node, want.class, want.may_reuse)
            };
            if wants.len() < MAX_WANTS && !wants.iter().any(is_same) {
                wants.push((self.moves.micros(*since), *want));
            }
        }
        for (index, want) in wants.iter().enumerate() {
            if rewrites || self.claims.shown.get(index) != Some(want) {
                segment.pool_board.set_want(worker, index, want.0, &want.1);
            }
        }
        segment.pool_board.renew_wants(worker, wants.len(), self.moves.micros(now));
        self.claims.shown = wants;
        true
    }

    /// Returns the claim of a session that has reached a limit. `earlier`: the claims before this renewal.
    fn claim(&self, head: Head, earlier: &[Claim], now: Instant) -> Option<Claim> {
        let limit = self.full_servers.limit(head.node, &head.key)?;
        let is_same =
            |it: &&Claim| (it.head.node, it.head.class, it.head.since) == (head.node, head.class, head.since);
        // If the same session is still first, its queue has not moved, and the time until a standstill keeps
        // running.
        let known = earlier.iter().find(is_same);
        let first_since = known.map_or(now, |claim| claim.first_since);
        let may_close =
            head.need != LoginNeed::None || !self.full_servers.lacks_password(head.node, &head.key);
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

    /// Returns [`WantRow::debtors`]: the pairs of user and database that must give up a connection for this claim.
    fn debtors(&self, claim: &Claim) -> u64 {
        let Some((segment, _)) = self.shared_rows else { return u64::MAX };
        let filter = claim.limit.idle_filter(claim.head.node, &claim.head.key);
        let mut counts = BTreeMap::new();
        segment.connections.for_each(claim.head.node, |_, row| {
            if !row.is_exempt && filter.matches_row(row) {
                *counts.entry(names_hash(row.user.as_str(), row.database.as_str())).or_insert(0) += 1;
            }
        });
        let own: usize = counts.remove(&claim.want.names).unwrap_or(0);
        // With a difference of only one connection, two users would keep closing each other's connections.
        counts
            .into_iter()
            .filter(|(_, count)| own == 0 || own + 1 < *count)
            .fold(0, |bits, (names, _)| bits | bit(names))
    }

    /// True if a released connection may have to go to another shared pool or worker.
    #[inline]
    pub(super) fn has_claims(&mut self, now: Instant) -> bool {
        !self.claims.claims.is_empty()
            || self
                .shared_rows
                .is_some_and(|(segment, _)| segment.pool_board.has_wants(self.moves.turn_micros(now)))
    }

    /// Gives a connection that has just completed its login or its reset to a waiting session of any worker.
    pub(super) fn offer_if_idle(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        if self.has_claims(now) && self.peek(slot).is_some_and(|it| matches!(it.phase, Phase::Idle)) {
            self.hand_over(wire, slot, now);
        }
    }

    /// Gives a released connection, or its place, to the claim that has its turn. Returns false if the connection
    /// stays.
    ///
    /// Three parties compete: the next session of the connection's own shared pool (`own_next`), the claims of this
    /// worker (`local`), and the wants of other workers. The caller serves the own shared pool.
    pub(super) fn hand_over(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) -> bool {
        self.claims.note_queue_change();
        self.count_contested_release(slot);
        // A cancel request on its way would hit the statement of the next session.
        let Some(connection) = self.peek(slot).filter(|it| it.pending_cancels == 0) else { return false };
        let is_idle = matches!(connection.phase, Phase::Idle);
        debug_assert!(
            connection.outstanding.is_empty() || !is_idle,
            "a connection that changes hands runs nothing"
        );
        let own_next = connection.shared_pool.as_ref().and_then(|pool| pool.waits_since(connection.node));
        let is_allowed = |verdict: &Verdict| *verdict == Verdict::Reuse || self.may_give_way(connection, now);
        let local = self.claims.claims.iter().enumerate().find_map(|(at, claim)| {
            let since = claim.waits_since(connection)?;
            let lead = own_next.unwrap_or(now).saturating_duration_since(since);
            // Within the worker the keys themselves are compared, since classes are hashes. `BOUND` rules out
            // reuse.
            let is_usable = claim.head.key == connection.key && self.may_change_pool(connection);
            let class = if is_usable { connection.class } else { Class::BOUND };
            let mut verdict = verdict(&claim.want, (connection, class), (lead, own_next.is_some()), now)?;
            if connection.has_login_trigger() && needs_reset(connection, &claim.head.claimant) {
                verdict = Verdict::Close;
            }
            is_allowed(&verdict).then_some((at, since, verdict))
        });
        // A session of this worker needs no move, so a want of another worker needs a lead over `local`, too.
        let next = local.map(|(_, since, _)| since).into_iter().chain(own_next).min();
        if let Some((segment, worker)) = self.rows_for_moves() {
            let class = self.offered_class(connection);
            let next_micros = self.moves.micros(next.unwrap_or(now));
            let decide = |to: usize, since: u64, want: &WantRow| {
                let lead = Duration::from_micros(next_micros.saturating_sub(since));
                let found = verdict(want, (connection, class), (lead, next.is_some()), now)?;
                let stays = found == Verdict::Reuse
                    && lead < TURN
                    && are_even(&segment, worker, to, connection.node, Class(want.class));
                (!stays && (local.is_none() || lead >= TOLERANCE) && is_allowed(&found)).then_some(found)
            };
            while let Some(want) =
                segment.pool_board.oldest_want(worker, self.moves.micros(now), |to, since, want| {
                    decide(to, since, want).is_some()
                })
            {
                let is_reused = decide(want.worker, want.since, &want.row) == Some(Verdict::Reuse);
                if is_reused && !is_idle {
                    // Only idle connections move. `offer_if_idle` calls this function again after the reset.
                    return false;
                }
                // If a third worker has answered this want first, the loop tries the next want.
                if segment.pool_board.take_want(&want) {
                    self.give(wire, slot, (want.worker, Class(want.row.class)), is_reused, now);
                    return true;
                }
            }
        }
        local.is_some_and(|(at, _, verdict)| self.serve_claim(wire, at, slot, verdict, now))
    }

    /// Gives the connection or its place to the session of a claim. Returns false if the session no longer waits.
    fn serve_claim(
        &mut self,
        wire: &mut dyn Transport,
        at: usize,
        slot: PoolSlot,
        verdict: Verdict,
        now: Instant,
    ) -> bool {
        let Claim { head, .. } = self.claims.claims.remove(at);
        let Some(session) = self.next_session(&head) else { return false };
        let is_idle = self.peek(slot).is_some_and(|it| matches!(it.phase, Phase::Idle));
        match (verdict, &head.claimant) {
            // A session of a shared pool changes the settings of the connection itself.
            (Verdict::Reuse, Claimant::Pool(_)) if is_idle => {
                self.assign(slot, Holder::Session(session));
                self.outcomes.push(Outcome::CheckedOut { session, pool_slot: slot });
            }
            // The connection needs no reset, so the next checkout of the session finds it.
            (Verdict::Reuse, _) if is_idle && self.peek(slot).is_some_and(|it| it.shared_pool.is_none()) => {
                self.outcomes.push(Outcome::MayRetry { session });
            }
            (Verdict::Reuse, _) => {
                self.recycle(wire, slot, Holder::Session(session), now);
                self.outcomes.push(Outcome::Opening { session, pool_slot: slot });
            }
            (Verdict::Close, _) => {
                self.note_giving_way(slot);
                self.close_connection(wire, slot);
                // Otherwise the remembered limit would send the session straight back to its queue.
                self.full_servers.remove_limit(head.node, &head.key);
                self.outcomes.push(Outcome::MayRetry { session });
            }
        }
        true
    }

    /// True if the connection can lose the settings of its last session.
    pub(super) fn may_change_pool(&self, connection: &ServerConn) -> bool {
        self.can_recycle() || connection.shared_pool.as_ref().is_none_or(|pool| pool.has_startup_settings())
    }

    /// Wakes the longest-waiting session among the matching heads of the queues, and returns its head.
    pub(super) fn wake_first(&mut self, now: Instant, is_match: impl Fn(&Head) -> bool) -> Option<Head> {
        let head = self.heads(now).into_iter().find(is_match)?;
        let session = self.next_session(&head)?;
        self.outcomes.push(Outcome::MayRetry { session });
        Some(head)
    }

    /// Removes the first session from its queue.
    fn next_session(&mut self, head: &Head) -> Option<SessionSlot> {
        self.claims.are_outdated = true;
        match &head.claimant {
            Claimant::Pool(pool) => pool.pop_waiting(head.node),
            Claimant::Session(session) => {
                // Another session may have taken the slot.
                let is_it =
                    |it: &Outsider| it.session == *session && it.since == head.since && it.node == head.node;
                let at = self.claims.outsiders.iter().position(is_it)?;
                Some(self.claims.outsiders.remove(at).session)
            }
        }
    }

    /// Returns what other workers should close for the waiting sessions, if this worker cannot ask them. Called once a second.
    pub(crate) fn unserved_limits(&self) -> Vec<IdleFilter> {
        let claims = self.claims.claims.iter().filter(|it| it.may_close && !self.has_mailbox).take(MAX_WANTS);
        claims.map(|claim| claim.limit.idle_filter(claim.head.node, &claim.head.key)).collect()
    }
}

impl Claim {
    /// Returns since when the claimant waits; `None` if it no longer does, or if the connection is of its own pool.
    fn waits_since(&self, connection: &ServerConn) -> Option<Instant> {
        match &self.head.claimant {
            Claimant::Pool(pool)
                if connection.shared_pool.as_ref().is_some_and(|own| Rc::ptr_eq(own, pool)) =>
            {
                None
            }
            Claimant::Pool(pool) => pool.waits_since(self.head.node),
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

/// True if `serve_claim` or the session may reset the connection, or some of its settings.
fn needs_reset(connection: &ServerConn, claimant: &Claimant) -> bool {
    let is_member = matches!(claimant, Claimant::Pool(_));
    !matches!(connection.phase, Phase::Idle)
        || connection.shared_pool.as_ref().is_some_and(|pool| !is_member || !pool.has_startup_settings())
}

/// Returns the bit of a user and database in [`WantRow::debtors`].
fn bit(names: u64) -> u64 {
    1 << (names % 64)
}

/// True if no session has needed the connection for a while.
pub(super) fn is_unused(connection: &ServerConn, now: Instant) -> bool {
    matches!(connection.phase, Phase::Idle) && connection.usage.idle_since + UNUSED <= now
}
