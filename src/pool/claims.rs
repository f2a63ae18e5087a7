//! Fair division of server connections when a limit is reached (`budget`, `server_limits`).
//!
//! # Problem
//!
//! A released connection usually goes to the next session of its own shared pool, which costs nothing. At a limit, a busy
//! shared pool would thus keep all connections, and sessions of other shared pools, users or workers would starve. A strict
//! order of arrival would cost a reset or a login for most statements. So connections move only after a tolerance: sessions
//! of one user and database are served roughly in the order of arrival, and users and workers get roughly equal shares.
//!
//! # States of a session
//!
//! 1. **Waiting:** it is in the queue of its shared pool, or is an `Outsider` if it has none.
//! 2. **Claiming:** it has waited for `PATIENCE` at a limit. Each outsider and the head of each queue gets one `Claim`.
//!    `serve_queue` rebuilds the claims every 10 ms while sessions wait.
//! 3. **Served:** `hand_over` gives it a released connection, or closes one so that the session can try to open its own.
//!
//! A released connection goes first to a request of another worker, then to the oldest claim that may take it, and else stays
//! in its shared pool. The *lead* of a claimant is how much longer it has waited than the first session of that pool.
//!
//! | The claimant | Its turn comes | The connection is |
//! |---|---|---|
//! | can use the connection | with a lead of `PATIENCE` | reused |
//! | has the same user and database, but needs another login | with a lead of `TURN`, or at once for [`LoginNeed::Only`] | closed |
//! | has another user or database under the same limit | if it has no connection, or at least two fewer than the owner | closed |
//! | is in another worker ([`YieldRequest`]) | if that worker is below its share and this one above, or the connection is unused | closed |
//!
//! The share of a worker is the number of connections under the limit, divided by the number of workers that have one,
//! including the asking worker. A claimant is at a *standstill* if it has waited for `STANDSTILL`, and no connection of its
//! user and database was released in its worker meanwhile. Then shares no longer protect other workers, nor other users over
//! which it has a lead of `TURN`: the transactions that hold the claimant's share may be waiting for the claimant.
//!
//! # Example
//!
//! A database allows 4 connections. In the only worker, sessions of `alice` have kept all of them busy for a while.
//!
//! | Time | Event | `alice` : `bob` |
//! |---|---|---|
//! | 0 ms | Many sessions of `bob` arrive, and wait. | 4 : 0 |
//! | 10 ms | The first one gets a claim. | 4 : 0 |
//! | 11 ms | `alice` releases a connection. `bob` has none, so it is closed, and `bob` opens one. | 3 : 1 |
//! | 21 ms | `bob` has a new claim and two connections fewer, so the next released one is closed, too. | 2 : 2 |
//! | later | Both users have waiting sessions, and keep their connections. | 2 : 2 |
//!
//! # Why it is safe
//!
//! * Only released connections move, so no statement or transaction is interrupted.
//! * A claim opens no connection. The session repeats its checkout, which checks the limits as usual.
//! * Reuse requires an equal [`Key`], and the client's proof of the password if the server has required one (`can_reuse`).
//! * Equal shares are stable: a difference of one connection moves nothing, unless the claimant has none or is at a standstill.
//!   Then users take turns, and a connection in use is not closed before the age of `TURN`, which limits the rate of logins.
//! * Claims are rebuilt from the queues, and requests of workers expire. A session or worker that ends leaves nothing reserved.
//!
//! Progress assumes that some connection under the limit is released. No waiting time is guaranteed: the place of a closed
//! connection is not reserved, so a third worker may take it. Users are compared only within one worker.
//!
//! # Constants
//!
//! The values are choices between waiting time and the cost of resets and logins. No limit depends on them.
//!
//! | Constant | Value | Effect |
//! |---|---|---|
//! | `PATIENCE` | 10 ms | equals the interval at which claims are rebuilt; shorter waits move no connection |
//! | `TURN` | 200 ms | taking turns costs at most five logins a second for each busy place |
//! | `UNUSED` | 20 ms | after this idle time, a worker gives up a connection even within its share |
//! | `STANDSTILL` | 500 ms | time for which shares can block a session that other transactions wait for |
//! | `YIELD_INTERVAL`, `MAX_REQUESTS` | 50 ms, 16 | a worker makes at most 320 requests a second; each closes at most one connection per worker |
//! | `YIELD_TIMEOUT` | 100 ms | twice `YIELD_INTERVAL`, so a repeated request stays in force without a gap |

use std::rc::Rc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::server_limits::{BUDGET_INTERVAL, IdleFilter, Limit};
use super::{CheckoutRequest, Holder, Key, LoginNeed, Outcome, Phase, Pool, ServerConn, SharedPool};
use crate::net::Transport;
use crate::types::{NodeId, PoolSlot, SessionSlot};

/// Waiting time after which a session claims a connection of others.
const PATIENCE: Duration = Duration::from_millis(10);

/// Time for which a connection in use stays open, although others wait for its place.
const TURN: Duration = Duration::from_millis(200);

/// Idle time after which a connection is closed for others.
const UNUSED: Duration = Duration::from_millis(20);

/// Time without a released connection after which a worker asks for more than its share.
const STANDSTILL: Duration = Duration::from_millis(500);

/// Interval at which other workers are asked for connections.
const YIELD_INTERVAL: Duration = Duration::from_millis(50);

/// Time after which a request of another worker is dropped, unless it is repeated.
const YIELD_TIMEOUT: Duration = Duration::from_millis(100);

const _: () =
    assert!(YIELD_TIMEOUT.as_millis() > YIELD_INTERVAL.as_millis(), "a repeated request has no gap");

/// Maximum number of limits for which other workers are asked at once.
const MAX_REQUESTS: usize = 16;

/// A session that needs a connection and belongs to no shared pool.
#[derive(Debug)]
struct Outsider {
    session: SessionSlot,
    node: NodeId,
    key: Rc<Key>,
    since: Instant,
    credentials: Credentials,
}

/// What decides whether a session may use a connection that another one has opened.
#[derive(Clone, Copy, Debug)]
struct Credentials {
    has_proved: bool,
    /// Only a login to the server can check the password or the access of the client.
    needs_login: bool,
    /// See [`LoginNeed::Only`].
    comes_first: bool,
}

/// A claim for the next suitable connection that is released.
#[derive(Debug)]
struct Claim {
    node: NodeId,
    key: Rc<Key>,
    since: Instant,
    claimant: Claimant,
    credentials: Credentials,
}

#[derive(Debug)]
enum Claimant {
    /// The first session that waits in this shared pool.
    Pool(Rc<SharedPool>),
    /// A session outside of shared pools.
    Session(SessionSlot),
}

/// Request to the other workers to close a matching connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct YieldRequest {
    worker: usize,
    limit: Limit,
    filter: IdleFilter,
    /// Number of connections that a worker keeps if it uses them; `None`: all.
    keep: Option<usize>,
}

/// Claims of this worker's sessions, and requests of other workers.
#[derive(Debug, Default)]
pub(super) struct Claims {
    claims: Vec<Claim>,
    outsiders: Vec<Outsider>,
    /// Requests of other workers, and when they expire.
    yields: Vec<(YieldRequest, Instant)>,
    /// When other workers were asked last.
    asked_at: Option<Instant>,
    /// When other workers were last asked for their unused connections.
    asked_for_unused_at: Option<Instant>,
    /// Requests for other workers.
    requests: Vec<YieldRequest>,
}

impl Claims {
    /// True if a released connection may have to go to others.
    pub(super) fn is_empty(&self) -> bool {
        self.claims.is_empty() && self.yields.is_empty()
    }
}

impl Pool {
    /// Lets a session outside of shared pools wait for a connection; [`Outcome::MayRetry`] follows.
    pub fn wait_outside(
        &mut self,
        session: SessionSlot,
        request: CheckoutRequest<'_>,
        node: NodeId,
        key: &Rc<Key>,
        since: Instant,
    ) {
        let credentials = Credentials {
            has_proved: request.client_secret.is_some(),
            comes_first: request.login_need == LoginNeed::Only,
            needs_login: request.login_need != LoginNeed::None || request.is_unverified,
        };
        self.claims.outsiders.push(Outsider { session, node, key: Rc::clone(key), since, credentials });
        self.shared.waiting_count += 1;
    }

    /// Removes the session from those that wait.
    pub fn stop_waiting_outside(&mut self, session: SessionSlot) {
        self.logins.stop_waiting(session);
        self.claims.outsiders.retain(|outsider| outsider.session != session);
    }

    /// Drops claims and requests of other workers that are too old. Called once a second.
    pub(super) fn expire_yields(&mut self, now: Instant) {
        self.claims.yields.retain(|(_, until)| now < *until);
        if self.shared.waiting_count == 0 {
            self.claims.claims.clear();
        }
    }

    /// True if a session of this or another worker waits for a connection to the node.
    pub fn is_awaited(&self, node: NodeId) -> bool {
        self.claims.outsiders.iter().any(|outsider| outsider.node == node)
            || self.claims.yields.iter().any(|(request, _)| request.filter.matches_node(node))
            || self.shared.pools.values().any(|pool| pool.waits_since(node).is_some())
    }

    /// Returns the requests for other workers.
    pub fn take_yield_requests(&mut self) -> Vec<YieldRequest> {
        std::mem::take(&mut self.claims.requests)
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

    /// Collects the claims of all sessions that have waited for too long. Called while sessions wait.
    pub(super) fn renew_claims(&mut self, now: Instant) {
        let is_late = |since: Instant| now.saturating_duration_since(since) >= PATIENCE;
        let mut claims: Vec<Claim> = self
            .shared
            .pools
            .values()
            .flat_map(|pool| pool.waiting_heads().into_iter().map(move |(node, since)| (pool, node, since)))
            .map(|(pool, node, since)| Claim {
                node,
                key: Rc::clone(pool.key()),
                since,
                claimant: Claimant::Pool(Rc::clone(pool)),
                credentials: Credentials {
                    has_proved: pool.has_proved(),
                    needs_login: false,
                    comes_first: false,
                },
            })
            .collect();
        claims.extend(self.claims.outsiders.iter().map(|outsider| Claim {
            node: outsider.node,
            key: Rc::clone(&outsider.key),
            since: outsider.since,
            claimant: Claimant::Session(outsider.session),
            credentials: outsider.credentials,
        }));
        claims.retain(|claim| {
            is_late(claim.since) && self.full_servers.limit(claim.node, &claim.key).is_some()
        });
        claims.sort_by_key(|claim| claim.since);
        self.claims.claims = claims;
        self.ask_other_workers(now);
    }

    /// Gives a released connection to others, if it is their turn. Returns false if it stays.
    pub(super) fn hand_over(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) -> bool {
        let Some(connection) = self.peek(slot) else { return false };
        debug_assert!(
            connection.outstanding.is_empty() || !matches!(connection.phase, Phase::Idle),
            "a connection that moves runs nothing"
        );
        debug_assert!(
            self.claims.claims.is_sorted_by_key(|claim| claim.since),
            "the oldest claim comes first"
        );
        let is_due = |(request, until): &(YieldRequest, Instant)| {
            now < *until && self.must_yield(request, connection, now)
        };
        if let Some(at) = self.claims.yields.iter().position(is_due) {
            let (request, _) = self.claims.yields.remove(at);
            self.close_for_worker(wire, slot, request.limit, now);
            return true;
        }
        let Some(at) = self.claims.claims.iter().position(|claim| self.may_take(claim, connection, now))
        else {
            return false;
        };
        let can_reuse = self.claims.claims.get(at).is_some_and(|claim| self.can_reuse(claim, connection));
        let claim = self.claims.claims.remove(at);
        let Some(session) = self.next_session(&claim) else { return false };
        if can_reuse
            && matches!(claim.claimant, Claimant::Pool(_))
            && self.peek(slot).is_some_and(|it| matches!(it.phase, Phase::Idle))
        {
            debug_assert!(
                self.peek(slot).is_some_and(|it| it.node == claim.node && it.key == claim.key),
                "only an equal login is reused"
            );
            self.assign(slot, Holder::Session(session));
            self.outcomes.push(Outcome::CheckedOut { session, pool_slot: slot });
        } else if can_reuse {
            self.recycle(wire, slot, Holder::Session(session), now);
            self.outcomes.push(Outcome::Opening { session, pool_slot: slot });
        } else {
            self.close_connection(wire, slot);
            self.full_servers.remove_limit(claim.node, &claim.key);
            self.outcomes.push(Outcome::MayRetry { session });
        }
        true
    }

    /// True if a reset makes the connection fit for the claimant.
    fn can_reuse(&self, claim: &Claim, connection: &ServerConn) -> bool {
        claim.key == connection.key
            && !claim.credentials.needs_login
            && (claim.credentials.has_proved || !connection.login.requires_proof)
            && self.can_recycle()
    }

    /// Removes the session that a claim is for from its queue.
    fn next_session(&mut self, claim: &Claim) -> Option<SessionSlot> {
        match &claim.claimant {
            Claimant::Pool(pool) => pool.pop_waiting(claim.node),
            Claimant::Session(session) => {
                // Another session may have got the slot.
                let is_it = |it: &Outsider| {
                    it.session == *session && it.since == claim.since && it.node == claim.node
                };
                let at = self.claims.outsiders.iter().position(is_it)?;
                Some(self.claims.outsiders.remove(at).session)
            }
        }
    }

    /// True if the claimant comes before the shared pool to which the connection was released.
    fn may_take(&self, claim: &Claim, connection: &ServerConn, now: Instant) -> bool {
        let (node, owner) = (connection.node, connection.shared_pool.as_ref());
        let since = match &claim.claimant {
            _ if claim.node != node => None,
            Claimant::Pool(pool) if owner.is_some_and(|owner| Rc::ptr_eq(owner, pool)) => None,
            Claimant::Pool(pool) => pool.waits_since(node),
            Claimant::Session(_) => Some(claim.since),
        };
        let Some(since) = since else { return false };
        let lead =
            owner.and_then(|owner| owner.waits_since(node)).unwrap_or(now).saturating_duration_since(since);
        if self.can_reuse(claim, connection) {
            return lead >= PATIENCE;
        }
        if !has_had_turn(connection, now) {
            return false;
        }
        if has_same_names(&claim.key, &connection.key) {
            return lead >= TURN || claim.credentials.comes_first;
        }
        let Some(limit) = self.full_servers.limit(node, &claim.key) else { return false };
        let (claimed, owned) = (
            self.connections_of(node, &claim.key).count(),
            self.connections_of(node, &connection.key).count(),
        );
        let is_due = claimed == 0 || claimed + 1 < owned || lead >= TURN && self.is_at_standstill(claim, now);
        is_due && IdleFilter::for_limit(limit, node, &claim.key).matches_key(&connection.key)
    }

    /// Returns the connections for the statements of this user in this database.
    fn connections_of(&self, node: NodeId, key: &Key) -> impl Iterator<Item = &ServerConn> {
        let all = self.slots().map(|(_, connection)| connection);
        all.filter(move |it| it.node == node && !it.usage.is_exempt && has_same_names(&it.key, key))
    }

    /// True if long transactions or pinned sessions hold the whole share of the claimant. They may wait for it.
    fn is_at_standstill(&self, claim: &Claim, now: Instant) -> bool {
        claim.since + STANDSTILL <= now
            && self.connections_of(claim.node, &claim.key).all(|it| it.usage.idle_since + STANDSTILL <= now)
    }

    fn count_matching(&self, filter: &IdleFilter) -> usize {
        let counts =
            |b: &ServerConn| !b.usage.is_exempt && filter.matches_connection(b.node, &b.key, Duration::MAX);
        self.slots().filter(|(_, b)| counts(b)).count()
    }

    /// Asks the other workers for connections beyond their share, and for those that they do not use.
    fn ask_other_workers(&mut self, now: Instant) {
        let Some((segment, worker)) = self.shared_rows else { return };
        if self.claims.claims.is_empty() || self.claims.asked_at.is_some_and(|at| now < at + YIELD_INTERVAL) {
            return;
        }
        self.claims.asked_at = Some(now);
        let asks_for_unused = self.claims.asked_for_unused_at.is_none_or(|at| at + TURN <= now);
        if asks_for_unused {
            self.claims.asked_for_unused_at = Some(now);
        }
        let mut filters = Vec::new();
        for claim in &self.claims.claims {
            let Some(limit) = self.full_servers.limit(claim.node, &claim.key) else { continue };
            let filter = IdleFilter::for_limit(limit, claim.node, &claim.key);
            if filters.contains(&filter) {
                continue;
            }
            let mut counts = vec![0; segment.workers.count_with_former()];
            segment.connections.for_each(claim.node, |owner, row| {
                if !row.is_exempt
                    && filter.matches_row(row)
                    && let Some(count) = counts.get_mut(owner)
                {
                    *count += 1;
                }
            });
            let keep = if self.is_at_standstill(claim, now) { Some(0) } else { fair_share(&counts, worker) };
            let others_have_any =
                counts.iter().enumerate().any(|(other, count)| other != worker && *count > 0);
            if others_have_any && (keep.is_some() || asks_for_unused) {
                self.claims.requests.push(YieldRequest { worker, limit, filter: filter.clone(), keep });
            }
            filters.push(filter);
            if filters.len() == MAX_REQUESTS {
                break;
            }
        }
    }

    /// Closes a matching connection for another worker, now or when one is released.
    pub fn yield_connection(&mut self, wire: &mut dyn Transport, request: YieldRequest, now: Instant) {
        if self.shared_rows.is_some_and(|(_, worker)| worker == request.worker) {
            return;
        }
        self.claims
            .yields
            .retain(|(earlier, _)| earlier.worker != request.worker || earlier.filter != request.filter);
        let idle = self
            .slots()
            .filter(|(_, it)| matches!(it.phase, Phase::Idle) && self.must_yield(&request, it, now));
        match idle.min_by_key(|(_, it)| it.usage.idle_since) {
            Some((slot, _)) => self.close_for_worker(wire, slot, request.limit, now),
            None if request.keep.is_some() => self.claims.yields.push((request, now + YIELD_TIMEOUT)),
            None => {}
        }
    }

    /// True if an idle connection must be closed for the request.
    fn must_yield(&self, request: &YieldRequest, connection: &ServerConn, now: Instant) -> bool {
        let has_too_many = || request.keep.is_some_and(|keep| self.count_matching(&request.filter) > keep);
        request.filter.matches_connection(connection.node, &connection.key, Duration::MAX)
            && (is_unused(connection, now) || has_had_turn(connection, now) && has_too_many())
    }

    /// Closes a connection, and leaves its place free until the other worker has tried again.
    fn close_for_worker(&mut self, wire: &mut dyn Transport, slot: PoolSlot, limit: Limit, now: Instant) {
        let Some((node, key)) = self.peek(slot).map(|it| (it.node, Rc::clone(&it.key))) else { return };
        self.close_connection(wire, slot);
        self.full_servers.record_budget(node, &key, limit, now + BUDGET_INTERVAL);
    }
}

/// True if no session has needed the connection for a while.
pub(super) fn is_unused(connection: &ServerConn, now: Instant) -> bool {
    matches!(connection.phase, Phase::Idle) && connection.usage.idle_since + UNUSED <= now
}

fn has_had_turn(connection: &ServerConn, now: Instant) -> bool {
    connection.usage.created_at + TURN <= now
}

fn has_same_names(one: &Key, other: &Key) -> bool {
    one.user == other.user && one.database == other.database
}

/// Returns the share of each worker in the connections, if this worker has less. If there are fewer connections than
/// workers that need one, the share is 0, and they take turns.
fn fair_share(counts: &[usize], worker: usize) -> Option<usize> {
    let own = counts.get(worker).copied().unwrap_or(0);
    let others = counts.iter().enumerate().filter(|(other, count)| *other != worker && **count > 0).count();
    let share = counts.iter().sum::<usize>() / (others + 1);
    (own < share || own == 0 && others > 0).then_some(share)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_with_less_than_its_share_asks_the_others() {
        for (counts, expected) in [
            (&[10, 10][..], None),
            (&[4, 16], Some(10)),
            (&[16, 4], None),
            (&[0, 20], Some(10)),
            (&[0, 1], Some(0)),
            (&[0, 1, 1], Some(0)),
            (&[1, 1, 1], None),
            (&[0, 0], None),
            (&[5, 0, 10], Some(7)),
        ] {
            assert_eq!(fair_share(counts, 0), expected, "{counts:?}");
        }
    }
}
