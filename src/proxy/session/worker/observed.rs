//! What the sessions of a worker have found out about the nodes themselves.

use std::time::{Duration, Instant};

use crate::base::types::NodeId;

/// Minimum time between two position queries of a worker to a lagging standby.
const POSITION_QUERY_INTERVAL: Duration = Duration::from_millis(2);
/// Time for which a worker no longer waits for a standby that has not caught up in time.
const WAIT_PAUSE: Duration = Duration::from_millis(200);

/// What sessions have found out about the nodes themselves.
#[derive(Default)]
pub struct ObservedNodes {
    /// Primary of which the role is known; only a change needs another check before a write.
    verified_primary: Option<NodeId>,
    lagging_standbys: LaggingStandbys,
    move_turns: MoveTurns,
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
    /// Standbys that have not caught up within the limit of a WAIT FOR LSN.
    timed_out: Vec<(NodeId, Instant)>,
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
}

impl LaggingStandbys {
    pub(crate) fn add(&mut self, node: NodeId, now: Instant) {
        self.queried.retain(|(other, _)| *other != node);
        self.queried.push((node, now));
    }

    pub(crate) fn add_timed_out(&mut self, node: NodeId, now: Instant) {
        self.timed_out.retain(|(other, _)| *other != node);
        self.timed_out.push((node, now));
    }

    pub(crate) fn has_timed_out(&self, node: NodeId, now: Instant) -> bool {
        self.timed_out
            .iter()
            .any(|(other, at)| *other == node && now.saturating_duration_since(*at) < WAIT_PAUSE)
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
        let (next, interval) = match purpose {
            Move::Return => (&mut self.next_return, Duration::from_millis(5)),
            Move::Balance => (&mut self.next_balance, Duration::from_millis(20)),
        };
        let has_come = next.is_none_or(|next| now >= next);
        if has_come {
            *next = Some(now + interval);
        }
        has_come
    }
}
