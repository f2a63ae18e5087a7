//! The write lease of this member, and what the supervisor and the watchdog process tell each other about promotions.

use serde::{Deserialize, Serialize};

use super::Generation;
use super::encoding::code;
use super::region::{Word, region};
use base::sys::clock;
use base::types::NodeId;

/// Permission to use a node as the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteLease {
    pub node: NodeId,
    /// Its end (CLOCK_MONOTONIC in microseconds).
    pub until: u64,
}

impl WriteLease {
    /// Node of a lease that holds for any primary, because this member promotes none.
    pub const ANY_NODE: NodeId = u8::MAX as NodeId;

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

region! {
    /// The write lease, and the state of promotions and switchovers.
    pub struct LeaseRegion(_, generation: Generation) {
        /// End of the lease, and its node in the lowest byte.
        lease: &'static Word,
        may_promote_until: &'static Word,
        promotion_need: &'static Word<PromotionNeed>,
        /// One bit for each member that may still renew leases in an earlier term, by its number modulo 64.
        earlier_members: &'static Word,
        /// 1 if the operator's last command has said that these members are stopped.
        are_earlier_stopped: &'static Word,
        upgrade_stage: &'static Word<UpgradeStage>,
        switchover: &'static Word,
        drained_switchover: &'static Word,
    }
}

impl LeaseRegion {
    /// Returns the last lease, which may have ended.
    pub fn get(&self) -> WriteLease {
        let word = self.lease.get();
        WriteLease { node: usize::from(word as u8), until: word >> 8 }
    }

    /// True if there is a lease for this node now.
    #[inline(never)]
    pub fn is_valid_for(&self, node: Option<NodeId>) -> bool {
        let lease = self.get();
        node.is_some_and(|node| [node, WriteLease::ANY_NODE].contains(&lease.node)) && lease.is_valid()
    }

    /// Replaces the lease. Only for the watchdog process, or for the supervisor while the other program of an upgrade has it.
    pub fn set(&self, lease: WriteLease) {
        let before = self.get();
        self.lease.set(lease.until << 8 | lease.node as u64);
        // A worker may have noticed a gap that is too short for the supervisor.
        if !before.is_valid() && lease.is_valid() {
            self.announce();
        }
    }

    /// Makes the workers look at the lease.
    pub fn announce(&self) {
        self.generation.increment();
    }

    /// True if this member leads, and no member has a lease.
    pub fn may_promote(&self) -> bool {
        clock::monotonic_micros() < self.may_promote_until()
    }

    /// Returns the end of the permission to promote (CLOCK_MONOTONIC in microseconds).
    pub fn may_promote_until(&self) -> u64 {
        self.may_promote_until.get()
    }

    /// Allows promotions until this time. Only for the watchdog process.
    pub fn allow_promotion(&self, until: u64) {
        self.may_promote_until.set(until);
    }

    /// Returns why the failover manager wants to promote a server.
    pub fn promotion_need(&self) -> PromotionNeed {
        self.promotion_need.get()
    }

    /// Asks for the end of all leases. Only for the supervisor.
    pub fn set_promotion_need(&self, need: PromotionNeed) {
        // The statement of an operator counts for one promotion.
        if need == PromotionNeed::Nothing {
            self.set_earlier_stopped(false);
        }
        self.promotion_need.set(need);
    }

    /// True if this member may still renew leases with others of an earlier term, whatever the leader decides.
    pub fn is_earlier_member(&self, number: usize) -> bool {
        self.earlier_members.get() >> (number % 64) & 1 != 0
    }

    /// Stores the numbers of these members. Only for the watchdog process.
    pub fn set_earlier_members(&self, numbers: impl Iterator<Item = usize>) {
        self.earlier_members.set(numbers.fold(0, |bits, number| bits | (1 << (number % 64))));
    }

    /// True if the operator's last command has said that these members are stopped.
    pub fn are_earlier_stopped(&self) -> bool {
        self.are_earlier_stopped.get() != 0
    }

    /// Stores that statement. Only for the supervisor.
    pub fn set_earlier_stopped(&self, are_stopped: bool) {
        self.are_earlier_stopped.set(are_stopped.into());
    }

    /// Returns the IDs of the switchover of this member, and of another one for which its transactions have ended; 0 is none.
    pub fn switchovers(&self) -> [u64; 2] {
        [self.switchover.get(), self.drained_switchover.get()]
    }

    /// Stores these IDs for the member channel. Only for the supervisor.
    pub fn set_switchovers(&self, [own, drained]: [u64; 2]) {
        self.switchover.set(own);
        self.drained_switchover.set(drained);
    }

    /// Returns the relation to the other program of an upgrade.
    pub fn upgrade_stage(&self) -> UpgradeStage {
        self.upgrade_stage.get()
    }

    /// Stores the relation to the other program of an upgrade. Only for the supervisor.
    pub fn set_upgrade_stage(&self, stage: UpgradeStage) {
        self.upgrade_stage.set(stage);
    }
}
