//! What the sessions of a worker have found out about the nodes themselves.

use std::time::{Duration, Instant};

use super::move_credit::MoveCredit;
use base::types::NodeId;

/// Minimum time between two position queries of a worker to a lagging standby.
const POSITION_QUERY_INTERVAL: Duration = Duration::from_millis(2);
/// Of this many reads that want a turn for [`Move::Balance`], one gets it. A limit by time alone would delay most reads of a
/// light load, which gains the least from a move.
const READS_PER_TURN: u32 = 16;
/// Turns that a worker can take ahead of that rate, to spread its sessions quickly.
const ADVANCE_TURNS: u32 = 32;

/// What sessions have found out about the nodes themselves.
#[derive(Default)]
pub struct ObservedNodes {
    /// Primary of which the role is known; only a change needs another check before a write.
    verified_primary: Option<NodeId>,
    lagging_standbys: LaggingStandbys,
    move_turns: MoveTurns,
    move_credit: MoveCredit,
}

impl ObservedNodes {
    pub(crate) fn set_verified_primary(&mut self, node: Option<NodeId>) {
        self.verified_primary = node;
    }

    pub(crate) fn verified_primary(&self) -> Option<NodeId> {
        self.verified_primary
    }

    pub(crate) fn move_turns_mut(&mut self) -> &mut MoveTurns {
        &mut self.move_turns
    }

    pub(crate) fn move_credit(&self) -> &MoveCredit {
        &self.move_credit
    }

    pub(crate) fn move_credit_mut(&mut self) -> &mut MoveCredit {
        &mut self.move_credit
    }

    pub(crate) fn lagging_standbys_mut(&mut self) -> &mut LaggingStandbys {
        &mut self.lagging_standbys
    }

    pub(crate) fn lagging_standbys(&self) -> &LaggingStandbys {
        &self.lagging_standbys
    }
}

/// Standbys that this worker recently found lagging.
#[derive(Debug, Default)]
pub(crate) struct LaggingStandbys {
    queried: Vec<(NodeId, Instant)>,
}

/// Why a session wants to query positions.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Move {
    /// The read would go to the primary otherwise.
    Return,
    /// Another node was drawn for it.
    Balance,
}

/// Limits the position queries for the moves of all sessions of a worker.
#[derive(Debug, Default)]
pub(crate) struct MoveTurns {
    next_return: Option<Instant>,
    next_balance: Option<Instant>,
    /// Reads that must still ask to make up for the past turns of [`Move::Balance`].
    owed_reads: u32,
}

impl LaggingStandbys {
    pub(crate) fn add(&mut self, node: NodeId, now: Instant) {
        self.queried.retain(|(other, _)| *other != node);
        self.queried.push((node, now));
    }

    pub(crate) fn has(&self, node: NodeId, now: Instant) -> bool {
        self.queried
            .iter()
            .any(|(other, at)| *other == node && now.saturating_duration_since(*at) < POSITION_QUERY_INTERVAL)
    }
}

impl MoveTurns {
    /// Takes the turn, if it has come.
    pub(crate) fn take(&mut self, purpose: Move, now: Instant) -> bool {
        let (next, interval, cost) = match purpose {
            Move::Return => (&mut self.next_return, Duration::from_millis(5), 0),
            Move::Balance => {
                self.owed_reads = self.owed_reads.saturating_sub(1);
                if self.owed_reads > ADVANCE_TURNS * READS_PER_TURN {
                    return false;
                }
                (&mut self.next_balance, Duration::from_millis(20), READS_PER_TURN)
            }
        };
        let has_come = next.is_none_or(|next| now >= next);
        if has_come {
            *next = Some(now + interval);
            self.owed_reads += cost;
        }
        has_come
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_reads_wait_for_a_move_at_any_load() {
        let (mut turns, mut now) = (MoveTurns::default(), Instant::now());
        let mut count_turns = |purpose: Move, reads: u32, pause: Duration| {
            let mut count = 0;
            for _ in 0..reads {
                now += pause;
                count += u32::from(turns.take(purpose, now));
            }
            count
        };
        let (light, heavy) = (Duration::from_millis(50), Duration::from_micros(100));
        assert_eq!(count_turns(Move::Balance, 2000, heavy), 10);
        assert_eq!(count_turns(Move::Balance, ADVANCE_TURNS, light), ADVANCE_TURNS);
        // This uses up the rest of the advance.
        count_turns(Move::Balance, 100, light);
        assert_eq!(count_turns(Move::Balance, 1600, light), 100);
        assert_eq!(count_turns(Move::Return, 100, light), 100);
    }
}
