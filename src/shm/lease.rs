//! The write lease of this member, and what the supervisor and the watchdog process tell each other about promotions.
#![forbid(unsafe_code)]

use serde::{Deserialize, Serialize};

use super::encoding::code;
use super::layout::LEASE_AT;
use super::segment::Segment;
use crate::sys::clock;
use crate::types::NodeId;

/// End of the lease, and its node in the lowest byte.
const LEASE: usize = LEASE_AT;
const MAY_PROMOTE_UNTIL: usize = LEASE_AT + 1;
const PROMOTION_NEED: usize = LEASE_AT + 2;
const UPGRADE_STAGE: usize = LEASE_AT + 3;
const SWITCHOVER: usize = LEASE_AT + 4;
const DRAINED_SWITCHOVER: usize = LEASE_AT + 5;
pub(super) const WORDS: usize = 6;

/// Permission to use a node as the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteLease {
    pub node: NodeId,
    /// Its end (CLOCK_MONOTONIC in microseconds).
    pub until: u64,
}

impl WriteLease {
    /// True if it has not ended.
    pub fn is_valid(self) -> bool {
        clock::monotonic_micros() < self.until
    }
}

code! {
    /// Why the failover manager wants to promote a server.
    pub enum PromotionNeed {
        Nothing = 0,
        Failure = 1,
        Operator = 2,
    }
}

code! {
    /// Relation to the other program of an upgrade. Both are one member.
    pub enum UpgradeStage {
        /// There is no other program.
        Alone = 0,
        /// The old program still has its watchdog process.
        Waiting = 1,
        /// The other program has a copy of the lease.
        Sharing = 2,
        /// This is the new program. The old one has a copy of the lease, and was the leader.
        SucceedingLeader = 3,
    }
}

impl Segment {
    /// Returns the last lease, which may have ended.
    pub fn write_lease(&self) -> WriteLease {
        let word = self.load(Some(LEASE));
        WriteLease { node: usize::from(word as u8), until: word >> 8 }
    }

    /// True if there is a lease for this node now.
    #[inline(never)]
    pub fn has_write_lease(&self, node: Option<NodeId>) -> bool {
        let lease = self.write_lease();
        node == Some(lease.node) && lease.is_valid()
    }

    /// Replaces the lease. Only for the watchdog process, or for the supervisor while the other program of an upgrade has it.
    pub fn set_write_lease(&self, lease: WriteLease) {
        let before = self.write_lease();
        self.store(Some(LEASE), lease.until << 8 | lease.node as u64);
        // A worker may have noticed a gap that is too short for the supervisor.
        if !before.is_valid() && lease.is_valid() {
            self.announce_lease();
        }
    }

    /// Makes the workers look at the lease.
    pub fn announce_lease(&self) {
        self.increment_generation();
    }

    /// True if this member leads, and no member has a lease.
    pub fn may_promote(&self) -> bool {
        clock::monotonic_micros() < self.may_promote_until()
    }

    /// Returns the end of the permission to promote (CLOCK_MONOTONIC in microseconds).
    pub fn may_promote_until(&self) -> u64 {
        self.load(Some(MAY_PROMOTE_UNTIL))
    }

    /// Allows promotions until this time. Only for the watchdog process.
    pub fn allow_promotion(&self, until: u64) {
        self.store(Some(MAY_PROMOTE_UNTIL), until);
    }

    /// Returns why the failover manager wants to promote a server.
    pub fn promotion_need(&self) -> PromotionNeed {
        PromotionNeed::from_word(self.load(Some(PROMOTION_NEED)))
    }

    /// Asks for the end of all leases. Only for the supervisor.
    pub fn set_promotion_need(&self, need: PromotionNeed) {
        self.store(Some(PROMOTION_NEED), need as u64);
    }

    /// Returns the IDs of the switchover of this member, and of another one for which its transactions have ended; 0 is none.
    pub fn switchovers(&self) -> [u64; 2] {
        [SWITCHOVER, DRAINED_SWITCHOVER].map(|at| self.load(Some(at)))
    }

    /// Stores these IDs for the member channel. Only for the supervisor.
    pub fn set_switchovers(&self, [own, drained]: [u64; 2]) {
        self.store(Some(SWITCHOVER), own);
        self.store(Some(DRAINED_SWITCHOVER), drained);
    }

    /// Returns the relation to the other program of an upgrade.
    pub fn upgrade_stage(&self) -> UpgradeStage {
        UpgradeStage::from_word(self.load(Some(UPGRADE_STAGE)))
    }

    /// Stores the relation to the other program of an upgrade. Only for the supervisor.
    pub fn set_upgrade_stage(&self, stage: UpgradeStage) {
        self.store(Some(UPGRADE_STAGE), stage as u64);
    }
}
