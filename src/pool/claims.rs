//! Fair division of server connections when a limit is reached (`budget`).
//!
//! Sessions usually get a released connection of their own shared pool. A session that finds none there claims one
//! from those that have more: another shared pool, another user, or another worker.

use std::rc::Rc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::server_limits::IdleFilter;
use super::{Key, Outcome, Phase, Pool, ServerConn, SharedPool};
use crate::net::Transport;
use crate::types::NodeId;

/// Waiting time after which a session claims a connection of others.
const PATIENCE: Duration = Duration::from_millis(10);

/// Interval at which other workers are asked for connections.
const YIELD_INTERVAL: Duration = Duration::from_millis(50);

/// Time after which an unfulfilled request of another worker is dropped.
const YIELD_TIMEOUT: Duration = Duration::from_secs(1);

/// A session that needs a connection and belongs to no shared pool.
#[derive(Debug)]
struct Outsider {
    session: u32,
    node: NodeId,
    key: Rc<Key>,
    since: Instant,
}

/// A claim for the next suitable connection that is released.
#[derive(Debug)]
struct Claim {
    node: NodeId,
    key: Rc<Key>,
    since: Instant,
    claimant: Claimant,
}

#[derive(Debug)]
enum Claimant {
    /// The first session that waits in this shared pool.
    Pool(Rc<SharedPool>),
    /// A session outside of shared pools.
    Session(u32),
}

/// Request to workers with more than `keep` matching connections to close one of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct YieldRequest {
    filter: IdleFilter,
    keep: usize,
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
    pub fn wait_outside(&mut self, session: u32, node: NodeId, key: &Rc<Key>, since: Instant) {
        self.claims.outsiders.push(Outsider { session, node, key: Rc::clone(key), since });
        self.shared.waiting_count += 1;
    }

    /// Removes the session from those that wait.
    pub fn stop_waiting_outside(&mut self, session: u32) {
        self.claims.outsiders.retain(|outsider| outsider.session != session);
    }

    /// Drops requests of other workers that are too old. Called once a second.
    pub(super) fn expire_yields(&mut self, now: Instant) {
        self.claims.yields.retain(|(_, until)| now < *until);
    }

    /// Returns the requests for other workers.
    pub fn take_yield_requests(&mut self) -> Vec<YieldRequest> {
        std::mem::take(&mut self.claims.requests)
    }

    /// Lets the sessions outside of shared pools try again, if their limit may have changed.
    pub(super) fn wake_outsiders(&mut self, now: Instant) {
        let outsiders = std::mem::take(&mut self.claims.outsiders);
        let (waiting, woken): (Vec<Outsider>, Vec<Outsider>) = outsiders
            .into_iter()
            .partition(|outsider| self.full_servers.must_wait(outsider.node, &outsider.key, now));
        self.shared.waiting_count += waiting.len();
        self.claims.outsiders = waiting;
        self.outcomes
            .extend(woken.into_iter().map(|outsider| Outcome::MayRetry { session: outsider.session }));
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
            })
            .collect();
        claims.extend(self.claims.outsiders.iter().map(|outsider| Claim {
            node: outsider.node,
            key: Rc::clone(&outsider.key),
            since: outsider.since,
            claimant: Claimant::Session(outsider.session),
        }));
        claims.retain(|claim| {
            is_late(claim.since) && self.full_servers.limit(claim.node, &claim.key).is_some()
        });
        claims.sort_by_key(|claim| claim.since);
        self.claims.claims = claims;
        self.ask_other_workers(now);
    }

    /// Gives a released connection to others, if they have fewer. Returns false if it stays.
    pub(super) fn hand_over(&mut self, wire: &mut dyn Transport, slot: u32, now: Instant) -> bool {
        let Some(connection) = self.peek(slot) else { return false };
        let (node, key) = (connection.node, Rc::clone(&connection.key));
        let yielded = self.claims.yields.iter().position(|(request, _)| {
            request.filter.matches_connection(node, &key, Duration::MAX)
                && self.count_matching(&request.filter) > request.keep
        });
        if let Some(at) = yielded {
            self.claims.yields.swap_remove(at);
            self.close_connection(wire, slot);
            return true;
        }
        let Some(at) = self.claims.claims.iter().position(|claim| self.may_take(claim, connection)) else {
            return false;
        };
        let claim = self.claims.claims.remove(at);
        let Some(session) = self.next_session(&claim) else { return false };
        if *claim.key == *key && self.can_recycle() {
            self.recycle(wire, slot, session, now);
            self.outcomes.push(Outcome::Opening { session, pool_slot: slot });
        } else {
            self.close_connection(wire, slot);
            self.full_servers.remove_limit(node, &claim.key);
            self.outcomes.push(Outcome::MayRetry { session });
        }
        true
    }

    /// Removes the session that a claim is for from its queue.
    fn next_session(&mut self, claim: &Claim) -> Option<u32> {
        match &claim.claimant {
            Claimant::Pool(pool) => pool.pop_waiting(claim.node),
            Claimant::Session(session) => {
                let at = self.claims.outsiders.iter().position(|outsider| outsider.session == *session)?;
                Some(self.claims.outsiders.remove(at).session)
            }
        }
    }

    /// True if the owner of the connection has more of them than the claimant.
    fn may_take(&self, claim: &Claim, connection: &ServerConn) -> bool {
        if claim.node != connection.node {
            return false;
        }
        let count = |is_counted: &dyn Fn(&ServerConn) -> bool| {
            self.slots().filter(|(_, other)| other.node == claim.node && is_counted(other)).count()
        };
        if *claim.key == *connection.key {
            let is_in = |pool: &Rc<SharedPool>, other: &ServerConn| {
                other.shared_pool.as_ref().is_some_and(|of| Rc::ptr_eq(of, pool))
            };
            let claimed = match &claim.claimant {
                Claimant::Pool(pool) => count(&|other| is_in(pool, other)),
                Claimant::Session(_) => 0,
            };
            return connection
                .shared_pool
                .as_ref()
                .is_none_or(|pool| claimed < count(&|other| is_in(pool, other)));
        }
        let Some(limit) = self.full_servers.limit(claim.node, &claim.key) else { return false };
        let counts =
            |key: &Key| count(&|other| other.key.user == key.user && other.key.database == key.database);
        IdleFilter::for_limit(limit, claim.node, &claim.key).matches_connection(
            connection.node,
            &connection.key,
            Duration::MAX,
        ) && counts(&claim.key) < counts(&connection.key)
    }

    fn count_matching(&self, filter: &IdleFilter) -> usize {
        let counts =
            |b: &ServerConn| !b.usage.is_exempt && filter.matches_connection(b.node, &b.key, Duration::MAX);
        self.slots().filter(|(_, b)| counts(b)).count()
    }

    /// Asks the workers with more than their share to close connections, if this one has less.
    fn ask_other_workers(&mut self, now: Instant) {
        let Some((segment, worker)) = self.shared_rows else { return };
        if self.claims.asked_at.is_some_and(|at| now < at + YIELD_INTERVAL) {
            return;
        }
        let Some(claim) = self.claims.claims.first() else { return };
        let Some(limit) = self.full_servers.limit(claim.node, &claim.key) else { return };
        let filter = IdleFilter::for_limit(limit, claim.node, &claim.key);
        let mut counts = vec![0; segment.all_workers()];
        segment.for_each_connection(claim.node, |owner, row| {
            if !row.is_exempt
                && filter.matches_names(row.user.as_str(), row.database.as_str())
                && let Some(count) = counts.get_mut(owner)
            {
                *count += 1;
            }
        });
        if let Some(keep) = fair_share(&counts, worker) {
            self.claims.requests.push(YieldRequest { filter, keep });
        }
        self.claims.asked_at = Some(now);
    }

    /// Closes a matching connection for another worker, now or when one is released.
    pub fn yield_connection(&mut self, wire: &mut dyn Transport, request: YieldRequest, now: Instant) {
        if self.count_matching(&request.filter) <= request.keep {
            return;
        }
        let has_closed_one = self.close_oldest(wire, |backend| {
            matches!(backend.phase, Phase::Idle)
                && request.filter.matches_connection(backend.node, &backend.key, Duration::MAX)
        });
        if !has_closed_one {
            self.claims.yields.push((request, now + YIELD_TIMEOUT));
        }
    }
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
