//! What the processes must know of a move to another cluster.
#![forbid(unsafe_code)]

use std::time::Duration;

use super::layout::MOVE_AT;
use super::segment::Segment;

const IS_MOVING: usize = MOVE_AT;
const HAS_COMMAND: usize = MOVE_AT + 1;
const SWITCH: usize = MOVE_AT + 2;
const CHECKED_SWITCH: usize = MOVE_AT + 3;
const IS_PAUSED_BY_OPERATOR: usize = MOVE_AT + 4;
pub(super) const WORDS: usize = 5;

impl Segment {
    /// True if a move holds transactions and logins.
    pub fn is_moving(&self) -> bool {
        self.load(Some(IS_MOVING)) != 0
    }

    /// Shortens an interval during a move, in which clients wait for several rounds of the leases.
    pub fn lease_interval(&self, usual: Duration) -> Duration {
        if self.is_moving() { usual.min(Duration::from_millis(25)) } else { usual }
    }

    /// Starts or ends the hold of a move. Only for the supervisor.
    pub fn set_moving(&self, is_moving: bool) {
        self.store(Some(IS_MOVING), is_moving.into());
        self.increment_generation();
    }

    /// True if there is a pause that does not end with a move.
    pub fn is_paused_by_operator(&self) -> bool {
        self.load(Some(IS_PAUSED_BY_OPERATOR)) != 0
    }

    /// Records whether an operator wants a pause. Only for the supervisor.
    pub fn set_paused_by_operator(&self, is_paused: bool) {
        self.store(Some(IS_PAUSED_BY_OPERATOR), is_paused.into());
    }

    /// True while the move process works on a check or a move.
    pub fn has_move_command(&self) -> bool {
        self.load(Some(HAS_COMMAND)) != 0
    }

    /// Records the start or the end of that work.
    pub fn set_move_command(&self, is_running: bool) {
        self.store(Some(HAS_COMMAND), is_running.into());
    }

    /// Returns the ID of the last move that has replaced the nodes of this program, or 0.
    pub fn last_switch(&self) -> u64 {
        self.load(Some(SWITCH))
    }

    /// Makes each worker wait until it has the nodes of this move. Only for the supervisor.
    pub fn set_last_switch(&self, id: u64) {
        self.store(Some(SWITCH), id);
        self.increment_generation();
    }

    /// True if roles and positions may still be those of the old cluster.
    pub fn is_switch_unchecked(&self) -> bool {
        self.load(Some(CHECKED_SWITCH)) < self.last_switch()
    }

    /// Records a round with the nodes of this move. Only for the replication check.
    pub fn set_checked_switch(&self, id: u64) {
        self.store(Some(CHECKED_SWITCH), id);
    }

    /// Forgets probes, positions, catalogs and cached results. Only for the replication check, in a pause.
    pub fn forget_cluster(&self) {
        (0..self.sizes().nodes).for_each(|node| self.set_probe(node, Default::default()));
        self.forget_position();
        self.apply_unknown_changes();
        self.invalidate_results();
    }
}
