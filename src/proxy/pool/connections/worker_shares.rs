//! Stops TLS connections from moving back and forth between workers that all have a lasting queue.
//!
//! Sessions are normally served in the order of their arrival, whatever their worker (`waiting/claims.rs`). If all workers have
//! waiting sessions all the time, that moves connections constantly, until nearly all of them are away from the worker that has
//! done their TLS handshake. TLS state cannot leave its process, so that worker must *relay* all their bytes, which costs CPU time.
//! Replacing a relayed connection would not help, because the new one would soon leave, too.
//!
//! So a worker whose released connections often have a waiting session shows its *share* in shared memory: the number of its
//! connections for that node and *class* (a hash of the user, the database and the login settings). Between two workers with
//! shares, a connection moves only
//!
//! * if the sender has at least two more,
//! * if it is unused, or
//! * if the receiver's session has waited longer than the sender's by `TURN`.
//!
//! A share ends within two seconds after its queue, or with its worker. A worker tracks at most `MAX_WANTS` queues. Without a
//! share, the order of arrival applies.

use std::rc::Rc;

use super::Connections;
use crate::pool::class::Class;
use crate::pool::{Key, ServerConn};
use base::types::{NodeId, PoolSlot};
use state::shm::{MAX_WANTS, Segment};

/// A queue is *lasting* if more than this many recent releases of a connection have found a session waiting. The count is halved
/// each second, so this means 40 a second.
const LASTING_RELEASES: u32 = 80;

/// A worker with a smaller share may always receive a connection. With so few, single long transactions would often stop the queue
/// of a worker.
const MIN_SHARE: u16 = 3;

/// The sessions of one class that have recently waited at a limit.
pub(super) struct Contest {
    node: NodeId,
    class: Class,
    key: Rc<Key>,
    /// Recent releases at which a session has waited.
    releases: u32,
    is_lasting: bool,
}

/// True if both workers show a share, and `from` has at most one connection more than `to`. A move would then only reverse the
/// imbalance.
pub(in crate::pool) fn are_even(
    segment: &Segment,
    from: usize,
    to: usize,
    node: NodeId,
    class: Class,
) -> bool {
    let share = |worker| segment.pool_board.share(worker, node, class.without_settings().0);
    let receiver = share(to);
    receiver >= MIN_SHARE && (1..=receiver.saturating_add(1)).contains(&share(from))
}

impl Connections {
    /// Counts the release of a connection if it has TLS, and a session that could use it as it is waits at a connection limit.
    /// `tick_shares` recognises a lasting queue by this count.
    pub(in crate::pool) fn count_contested_release(
        &mut self,
        slot: PoolSlot,
        is_at_limit: impl Fn(NodeId, &Key) -> bool,
    ) {
        let Some(connection) = self.peek(slot).filter(|it| it.is_encrypted()) else { return };
        let Some(pool) = &connection.shared_pool else { return };
        let node = connection.node;
        if pool.waits_since(node).is_none() || !is_at_limit(node, pool.key()) {
            return;
        }
        let class = pool.class;
        let key = Rc::clone(pool.key());
        if let Some(contest) = self.contests.iter_mut().find(|it| it.node == node && it.class == class) {
            contest.releases = (contest.releases + 1).min(2 * LASTING_RELEASES);
        } else if self.contests.len() < MAX_WANTS {
            self.contests.push(Contest { node, class, key, releases: 1, is_lasting: false });
        }
    }

    /// True if this worker has a lasting queue for connections with this key.
    pub(in crate::pool) fn has_share(&self, node: NodeId, key: &Rc<Key>) -> bool {
        self.contests.iter().any(|it| it.is_lasting && it.node == node && it.key == *key)
    }

    /// Decides from the recent releases which queues are lasting, and forgets those that have ended. Called once a second.
    pub(in crate::pool) fn tick_shares(&mut self) {
        for contest in &mut self.contests {
            contest.is_lasting = contest.releases > LASTING_RELEASES;
            contest.releases /= 2;
        }
        self.show_shares();
        self.contests.retain(|it| it.releases > 0);
    }

    /// Publishes the shares. Connections that are still being opened count, too. Otherwise the share would drop while a connection
    /// is replaced, and another worker would send one of its own.
    pub(super) fn show_shares(&self) {
        if self.contests.is_empty() {
            return;
        }
        let Some((segment, worker)) = self.shm.for_moves() else { return };
        let shares = self.contests.iter().filter(|it| it.is_lasting).map(|contest| {
            let is_counted =
                |it: &ServerConn| it.node == contest.node && it.key == contest.key && !it.usage.is_exempt;
            let count = self.slots().filter(|(_, it)| is_counted(it)).count();
            (contest.node, contest.class.0, u16::try_from(count).unwrap_or(u16::MAX))
        });
        segment.pool_board.set_shares(worker, shares);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::shm::Sizes;

    #[test]
    fn connections_stay_only_between_workers_with_similar_shares() {
        let sizes =
            Sizes { workers: 2, sessions_per_worker: 3, pools_per_worker: 3, nodes: 2, ..Sizes::default() };
        let segment = Segment::create(sizes).unwrap();
        let [class, other] = ["ann", "bob"].map(|user| Class::new(&Key::new(user, "shop"), true));
        for (from, to, stays) in
            [(6, 4, false), (0, 5, false), (5, 0, false), (2, 2, false), (6, 5, true), (5, 5, true)]
        {
            segment.pool_board.set_shares(0, std::iter::once((1, class.0, from)));
            segment.pool_board.set_shares(1, std::iter::once((1, class.0, to)));
            assert_eq!(are_even(&segment, 0, 1, 1, class), stays, "{from} to {to}");
        }
        assert!(!are_even(&segment, 0, 1, 0, class) && !are_even(&segment, 0, 1, 1, other));
        segment.clear_worker(0);
        assert!(!are_even(&segment, 0, 1, 1, class));
    }
}
