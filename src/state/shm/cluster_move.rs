//! What the processes must know of a move to another cluster.

use std::time::Duration;

use super::Generation;
use super::region::{Word, region};

region! {
    /// State of a move to another cluster.
    pub struct MoveRegion(_, generation: Generation) {
        is_moving: &'static Word<bool>,
        has_command: &'static Word<bool>,
        switch: &'static Word,
        checked_switch: &'static Word,
    }
}

impl MoveRegion {
    /// True if a move holds transactions and logins.
    pub fn is_moving(&self) -> bool {
        self.is_moving.get()
    }

    /// Shortens an interval during a move, in which clients wait for several rounds of the leases.
    pub fn lease_interval(&self, usual: Duration) -> Duration {
        if self.is_moving() { usual.min(Duration::from_millis(25)) } else { usual }
    }

    /// Starts or ends the hold of a move. Only for the supervisor.
    pub fn set_moving(&self, is_moving: bool) {
        self.is_moving.set(is_moving);
        self.generation.increment();
    }

    /// True while the move process works on a check or a move.
    pub fn has_command(&self) -> bool {
        self.has_command.get()
    }

    /// Records the start or the end of that work.
    pub fn set_command(&self, is_running: bool) {
        self.has_command.set(is_running);
    }

    /// Returns the ID of the last move that has replaced the nodes of this program, or 0.
    pub fn last_switch(&self) -> u64 {
        self.switch.get()
    }

    /// Makes each worker wait until it has the nodes of this move. Only for the supervisor.
    pub fn set_last_switch(&self, id: u64) {
        self.switch.set(id);
        self.generation.increment();
    }

    /// True if roles and positions may still describe the old cluster.
    pub fn is_switch_unchecked(&self) -> bool {
        self.checked_switch.get() < self.last_switch()
    }

    /// Records a round with the nodes of this move. Only for the replication check.
    pub fn set_checked_switch(&self, id: u64) {
        self.checked_switch.set(id);
    }
}
