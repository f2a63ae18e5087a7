//! Membership during an upgrade: the new program continues it, and the old one gets copies of the write lease.

use super::link::{UpgradeMessage, send_message};
use super::{ServiceOwner, Upgrade};
use crate::supervisor::children::Children;
use base::sys::signals::Number;
use state::config::Config;
use state::shm::{UpgradeStage, WriteLease};

/// What the other programs know of the membership.
#[derive(Default)]
pub(super) struct LeaseHandover {
    /// The old program's copy of the lease.
    shared: WriteLease,
    /// The new program knows that the watchdog process has ended here.
    is_handed_over: bool,
    /// This member led when the new program took over.
    was_leader: bool,
}

impl Upgrade {
    /// Ends the watchdog process, unless the new program can work without one.
    pub(in crate::supervisor) fn hand_over_membership(&mut self, config: &Config, children: &Children) {
        if config.has_member_store() || config.grants_write_leases() {
            self.segment.lease.set_upgrade_stage(UpgradeStage::Sharing);
            self.lease.was_leader = self.segment.watchdog.get().leads();
            children.signal(Number::SIGTERM, |role| role.process == "watchdog");
        }
    }

    /// Takes the last lease of the old program, and lets the watchdog process begin.
    pub(super) fn inherit_lease(&mut self, lease: WriteLease, was_leader: bool) {
        self.segment.lease.set(lease);
        let stage = if was_leader { UpgradeStage::SucceedingLeader } else { UpgradeStage::Sharing };
        self.segment.lease.set_upgrade_stage(stage);
    }

    /// Sends the lease to the programs that need it.
    pub(in crate::supervisor) fn share_lease(&mut self, config: &Config, children: &Children) {
        let lease = self.segment.lease.get();
        let is_replaced = self.service_owner == ServiceOwner::New;
        let send = |link| send_message(link, &UpgradeMessage::Lease(lease)).is_ok();
        if let Some(successor) = &self.successor
            && is_replaced
            && !self.lease.is_handed_over
            && config.use_watchdog
            && !children.any_running(|role| role.process == "watchdog")
        {
            let message = UpgradeMessage::Membership { lease, was_leader: self.lease.was_leader };
            self.lease.is_handed_over = send_message(&successor.link, &message).is_ok();
        }
        let stage = self.segment.lease.upgrade_stage();
        match &self.predecessor {
            Some(predecessor) if lease != self.lease.shared && send(&predecessor.link) => {
                self.lease.shared = lease
            }
            // The old program may end before the watchdog process has seen that it succeeds the leader.
            None if stage == UpgradeStage::SucceedingLeader && !self.segment.watchdog.get().is_running => {}
            None if !is_replaced => self.segment.lease.set_upgrade_stage(UpgradeStage::Alone),
            _ => {}
        }
    }
}
