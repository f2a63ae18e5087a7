//! Liveness events from the life check, or from an external program through the IPC socket.

/// Result of the life check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LivenessEvent {
    /// The member with this number is alive. Required to bring back a member reported dead.
    Alive(usize),
    /// The member is dead, with the reason.
    Dead(usize, String),
    /// This member itself is isolated (it has lost its address, or no trusted server answers), with the
    /// reason. It gives up leadership and follows no leader until [`Self::Connected`].
    Isolated(String),
    /// This member is no longer isolated.
    Connected,
    /// The life check has started: all members have sent a heartbeat.
    Started,
}
