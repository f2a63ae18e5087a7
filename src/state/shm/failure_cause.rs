//! Why a node counts as failed. Sessions and checks report the cause, and the failover manager acts on it.

use serde::{Deserialize, Serialize};

use super::FailoverReason;

/// Cause of a node failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// A session could not connect, or lost its connection.
    Session,
    /// The server reported its shutdown to a session (57P01, 57P02).
    Shutdown,
    /// The health check failed.
    HealthCheck,
    /// The node is a second primary, and `detach_false_primary` is on.
    FalsePrimary,
    /// The node's data differs from that of the other nodes (`native_replication`).
    Differs,
}

impl From<Cause> for FailoverReason {
    fn from(cause: Cause) -> FailoverReason {
        match cause {
            Cause::Session => FailoverReason::Session,
            Cause::Shutdown => FailoverReason::Shutdown,
            Cause::HealthCheck => FailoverReason::HealthCheck,
            Cause::FalsePrimary => FailoverReason::FalsePrimary,
            Cause::Differs => FailoverReason::Session,
        }
    }
}
