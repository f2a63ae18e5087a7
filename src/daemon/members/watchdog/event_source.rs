//! Trait for the components in the event loop of the watchdog process, other than connections to members.

use std::time::Instant;

use cluster::watchdog::Input;
use state::config::Config;
use state::shm::Segment;

/// Component with its own threads and state: the life check, the IPC socket, the tasks of a leader.
pub(super) trait EventSource {
    /// Does what is due and returns inputs for the state machine. Called after every wait, at least several
    /// times a second; must not block. Leader, quorum and members are in the segment.
    fn advance(&mut self, segment: &Segment, now: Instant) -> Vec<Input>;

    /// Applies a changed configuration.
    fn reload(&mut self, config: &Config);

    /// Cleans up before the process exits.
    fn shut_down(&mut self);
}
