//! Estimates replication delays from earlier WAL positions of the primary.
//!
//! PostgreSQL's own figure needs the application name of the standby, and hardly changes while replay is paused.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use super::{CheckedNode, Rules};
use base::sys::clock;
use base::types::NodeId;
use state::config::MIN_ESTIMATED_DELAY;
use state::position::Lsn;

/// The times of the rounds are whole seconds.
const RESOLUTION: Duration = Duration::from_secs(1);

/// Positions of one primary, each with the time when it was first seen.
#[derive(Debug, Default)]
pub(super) struct PositionHistory {
    primary: Option<NodeId>,
    positions: VecDeque<(Lsn, SystemTime)>,
}

impl PositionHistory {
    /// Adds the position of a round, if `delay_threshold_by_time` can use it.
    pub(super) fn update(
        &mut self,
        nodes: &[CheckedNode],
        primary: Option<NodeId>,
        rules: &Rules,
        now: SystemTime,
    ) {
        let limit = rules.delay_threshold_micros;
        let is_used = limit >= clock::micros(MIN_ESTIMATED_DELAY) && rules.external_delays.is_none();
        if !is_used || (primary.is_some() && primary != self.primary) {
            *self = PositionHistory { primary, ..PositionHistory::default() };
        }
        let position =
            nodes.iter().find(|node| Some(node.id()) == primary).and_then(|node| node.answer()?.lsn);
        // The position of a primary never falls. If it seems to, the node is now a server with another WAL, for example after a
        // major upgrade with logical replication. Its standbys would lack the earlier positions for good, and get no reads.
        if position.zip(self.positions.back()).is_some_and(|(lsn, (last, _))| lsn < *last) {
            self.positions.clear();
        }
        let is_new = |lsn: &Lsn| is_used && self.positions.back().is_none_or(|(last, _)| last < lsn);
        self.positions.extend(position.filter(is_new).map(|lsn| (lsn, now)));
        // One position beyond the limit is enough to exceed it.
        let kept = Duration::from_micros(limit) + RESOLUTION;
        while self.positions.get(1).is_some_and(|(_, seen)| clock::time_between(*seen, now) > kept) {
            self.positions.pop_front();
        }
    }

    /// Returns the delay in microseconds: the `reported` one, or the time for which the node has lacked a position.
    pub(super) fn delay(&self, node: &CheckedNode, reported: Option<u64>, now: SystemTime) -> Option<u64> {
        let Some(replayed) = node.answer().and_then(|answer| answer.lsn) else { return reported };
        let reached = self.positions.partition_point(|(lsn, _)| *lsn <= replayed);
        let lacking = self
            .positions
            .get(reached)
            .map_or(0, |(_, seen)| clock::micros(clock::time_between(*seen + RESOLUTION, now)));
        // A node that has none of the positions may be behind by any time.
        (reached > 0 || reported.is_some()).then(|| lacking.max(reported.unwrap_or(0)))
    }
}
