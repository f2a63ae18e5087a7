//! Follows the progress of a planned change, during which new transactions are held: on this member, on the other members, and in
//! the program from before an upgrade.

use std::time::Duration;

use super::Failover;
use crate::supervisor::children::Children;
use crate::supervisor::upgrade::Upgrade;
use base::sys::clock::{self, Monotonic};
use cluster::failover::{CatchUp, Input};
use state::config::Config;
use state::shm::{QueryHold, Segment};
use state::view::ClusterView;

/// Silence after which a member neither delays a switchover nor holds transactions for its own.
const MAX_SILENCE: Duration = Duration::from_secs(5);

/// What the other members have last reported about switchovers. The ID of a switchover is the time of its start, and 0 means none.
pub(in crate::supervisor) struct OtherMembers {
    /// For each member, its own switchover, and the one for which its transactions have ended.
    switchovers: Vec<[u64; 2]>,
    read_at: Monotonic,
}

impl OtherMembers {
    /// Returns `None` if there is no channel to other members.
    pub(in crate::supervisor) fn read(segment: &Segment, config: &Config) -> Option<OtherMembers> {
        if !segment.peers.has_channel() {
            return None;
        }
        let members = admin::instances(segment, config);
        let now = Monotonic::now();
        let answers = members.iter().filter(|it| !it.is_own).filter_map(|it| segment.peers.view(it.number));
        let recent =
            answers.filter(|it| config.promotes() && now < Monotonic::from_micros(it.asked_at) + MAX_SILENCE);
        Some(OtherMembers { switchovers: recent.map(|it| it.switchovers).collect(), read_at: now })
    }

    fn switchover(&self) -> Option<u64> {
        self.switchovers.iter().map(|[id, _]| *id).find(|id| *id != 0)
    }
}

impl Failover {
    /// Returns the input for the manager if a switchover of another member has begun or ended.
    pub(in crate::supervisor) fn follow_members(&mut self, others: &OtherMembers) -> Option<Input> {
        let is_switching = others.switchover().is_some();
        let has_changed = std::mem::replace(&mut self.is_switching_elsewhere, is_switching) != is_switching;
        has_changed.then_some(Input::SwitchoverElsewhere(is_switching))
    }

    /// Holds transactions on all members during a switchover; returns false while this member must wait for others.
    pub(in crate::supervisor) fn share_switchover(
        &self,
        others: &OtherMembers,
        config: &Config,
        children: &Children,
        upgrade: &Upgrade,
    ) -> bool {
        let segment = self.segment;
        let is_drained = || {
            ClusterView::snapshot(&segment, config).primary.is_none()
                || matches!(segment.pause.hold(), (QueryHold::Transactions, number) if self.is_hold_drained(number, children, upgrade))
        };
        let drained = match others.switchover() {
            Some(id) if is_drained() => id,
            _ => 0,
        };
        let own = match segment.lease.switchovers() {
            _ if !self.manager.is_switching() => 0,
            [0, _] => others.read_at.as_micros(),
            [own, _] => own,
        };
        segment.lease.set_switchovers([own, drained]);
        own == 0 || others.switchovers.iter().all(|[_, drained]| *drained == own)
    }

    /// Begins or ends a hold of the sessions.
    pub(in crate::supervisor) fn set_hold(&mut self, hold: QueryHold) {
        self.catch_up = None;
        self.segment.pause.set_hold(hold);
    }

    /// True if no transaction from before this query hold is left, here and in the old program.
    pub(in crate::supervisor) fn is_hold_drained(
        &self,
        number: u64,
        children: &Children,
        upgrade: &Upgrade,
    ) -> bool {
        children.workers().all(|worker| self.segment.pause.drained_hold(worker) >= number)
            && upgrade.is_predecessor_drained(number)
    }

    /// Records that the held transactions have ended. Returns the input for the manager, unless it knows that.
    pub(in crate::supervisor) fn note_drained(&mut self) -> Option<Input> {
        if self.catch_up.is_some() {
            return None;
        }
        self.catch_up = Some(CatchUp::since(clock::monotonic_micros()));
        Some(Input::TransactionsEnded)
    }

    /// WAL bytes that the standby to promote must still replay, up to the last held transaction.
    pub(in crate::supervisor) fn bytes_behind(&mut self) -> Option<u64> {
        let standby = self.manager.awaited_standby()?;
        let primary = self.manager.primary()?;
        let probe = |id| self.segment.nodes.get(id).probe;
        // `catch_up` is unset if transactions are still open. They are about to be aborted, so the
        // measurement starts now.
        let start = || CatchUp::since(clock::monotonic_micros());
        self.catch_up.get_or_insert_with(start).bytes_behind(&probe(primary), &probe(standby))
    }
}
