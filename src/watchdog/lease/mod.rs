//! Write leases: no member uses a primary while another member uses or promotes its successor.
//!
//! Each system turns an [`Observation`] into a [`Grant`]. [`Participant`] does that with a record in etcd or Kubernetes, and
//! [`Voter`] with the members of the watchdog. Uses no socket or clock; the clocks of members need only equal speeds.

mod participant;
mod roster;
#[cfg(test)]
mod tests;
mod voter;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::shm::PromotionNeed;
use crate::types::NodeId;

pub use participant::{LOCK_TIME, Participant};
pub use roster::{Contact, Roster, Update};
pub use voter::Voter;

/// Lifetime of a lease, from the start of the request that has renewed it.
const LEASE_TIME: Duration = Duration::from_secs(5);

/// Time after which another member may rely on the end of a lease.
const EXPIRY_TIME: Duration = Duration::from_millis(5500);

/// A server in the role of the primary. Unknown numbers are 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Primary {
    pub node: NodeId,
    pub timeline: u32,
    pub system_id: u64,
}

impl Primary {
    /// True unless the timelines show that this one was not promoted after the other one.
    pub fn may_succeed(self, other: Primary) -> bool {
        self.timeline > other.timeline || self.system_id != other.system_id || other.timeline == 0
    }

    fn to_words(primary: Option<Primary>) -> [u64; 2] {
        primary.map_or([0; 2], |it| [(it.node as u64 + 1) << 32 | u64::from(it.timeline), it.system_id])
    }

    fn from_words([place, system_id]: [u64; 2]) -> Option<Primary> {
        Some(Primary { node: ((place >> 32) as usize).checked_sub(1)?, timeline: place as u32, system_id })
    }
}

/// What a member knows of the servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// The primary according to its own checks.
    pub primary: Option<Primary>,
    /// The same, or else the last one that it had.
    pub last: Option<Primary>,
    /// Its votes: the nodes that have failed for it.
    pub failed: Vec<NodeId>,
    /// The other program of an upgrade has a copy of its lease, so it cannot return the lease early.
    pub shares_lease: bool,
    #[serde(skip)]
    pub need: PromotionNeed,
}

/// What a member tells the others over the member channel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statement {
    /// The primary for which the others may renew their leases.
    pub backed: Option<Primary>,
    /// The same, or else the last one.
    pub last: Option<Primary>,
    /// The term of the stored record.
    pub term: u64,
    /// It has no lease, except for `backed`.
    pub has_no_other_lease: bool,
    /// No lease of any member depends on it.
    pub is_free: bool,
    /// An operator has chosen `backed`.
    pub is_forced: bool,
}

impl Statement {
    /// Returns the format of the channel.
    pub fn to_words(self) -> [u64; 8] {
        let [[a, b], [c, d]] = [self.backed, self.last].map(Primary::to_words);
        [a, b, c, d, self.term, self.has_no_other_lease.into(), self.is_free.into(), self.is_forced.into()]
    }

    /// Reads the format of the channel. Zeros promise nothing.
    pub fn from_words([a, b, c, d, term, flags @ ..]: [u64; 8]) -> Statement {
        let [backed, last] = [[a, b], [c, d]].map(Primary::from_words);
        let [has_no_other_lease, is_free, is_forced] = flags.map(|flag| flag != 0);
        Statement { backed, last, term, has_no_other_lease, is_free, is_forced }
    }
}

/// The last statement of another member; the default if there is none.
#[derive(Clone, Copy, Debug, Default)]
pub struct Heard {
    pub statement: Statement,
    /// Time of the request. The statement is newer.
    pub asked_at: Duration,
}

/// What a member may do now. The lease must be in force before the statement or the next request is sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Grant {
    /// A node, and the time up to which its lease is extended; `None` ends the lease.
    pub lease: Option<(NodeId, Duration)>,
    pub may_promote_until: Duration,
    /// The choice of the members, if it overrides the checks of this one.
    pub follow: Option<Primary>,
    pub statement: Statement,
}
