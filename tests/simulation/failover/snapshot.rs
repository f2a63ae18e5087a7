//! The fault "the primary returns from an older snapshot". It follows the other faults of a run, whatever these have left.
//!
//! Either a failover comes first, or an operator must decide. In both cases the restored server is neither used nor changed.

use base::types::NodeId;
use cluster::failover::Request;
use cluster::promotion::RefusalReason;
use state::shm::TimelineState;

use super::super::schedule::{MILLISECOND, Micros, SECOND};
use super::postgres::{Receiver, Start};
use super::scenario::{BALANCER, Fault, FaultKind};
use super::{TICK, World};

pub(super) const OPERATOR_DECIDES: &str = "an operator decides, since the primary has older data";
pub(super) const FAILOVER_IS_FIRST: &str = "a replaced primary has older data";

impl World {
    /// Rolls the primary back in some of the runs that have ended with all servers in use.
    pub(super) fn draw_snapshot_fault(&mut self) {
        let Some(primary) = self.announced_primary() else { return };
        let is_sound = |id: NodeId| {
            !self.cluster.is_lost(id)
                && (id == primary || matches!(self.cluster.servers[id].receiver, Receiver::Streaming { .. }))
        };
        if !(0..self.backends.len()).all(is_sound) || !self.dice.chance(30) {
            return;
        }
        self.calm_from = self.schedule.now;
        self.cluster.scenario.ambush_chance = 0;
        // The finding needs a check before the server has written as much as it has lost.
        self.cluster.scenario.direct_chance = 0;
        self.cluster.scenario.write_chance = 0;
        let records = self.cluster.servers[primary].wal.len();
        (0..20).for_each(|_| _ = self.cluster.write(primary));
        self.advance(5 * SECOND);
        self.roll_back(primary, records);
        self.hold_restored(primary, 15 * SECOND);
        // New WAL passes the lost position, and pgbalancer forgets all that is not in its record.
        (0..50).for_each(|_| _ = self.cluster.write(primary));
        if self.announced_primary().is_none() {
            let silent = self.dice.below(self.backends.len() as u64) as NodeId;
            self.inject(Fault { kind: FaultKind::Cut(BALANCER), host: silent, duration: Some(3 * SECOND) });
        }
        self.inject(Fault { kind: FaultKind::Crash, host: BALANCER, duration: Some(SECOND) });
        self.hold_restored(primary, 25 * SECOND);
        if self.announced_primary().is_some() {
            return self.count(FAILOVER_IS_FIRST);
        }
        self.choose_standby(primary);
    }

    fn roll_back(&mut self, primary: NodeId, records: usize) {
        let pause = *self.dice.pick(&[200, 2000, 15_000]) * MILLISECOND;
        self.inject(Fault { kind: FaultKind::Crash, host: primary, duration: Some(pause) });
        // A snapshot of the whole machine passes no drop-in.
        self.cluster.scenario.has_drop_in = false;
        // A running task can prolong the pause beyond the fault, and the server must stay down until it has the older files.
        self.cluster.servers[primary].refuse_start();
        self.advance(pause - TICK);
        self.note(|| format!("node {primary} returns with {records} records"));
        self.commits.clear();
        let server = &mut self.cluster.servers[primary];
        server.wal.truncate(records);
        server.replayed = records;
        server.is_restored = true;
        server.start = Start::Allowed;
        // The next round of the check must find it.
        self.advance(4 * SECOND);
    }

    /// Lets time pass, in which the restored server must stay as it is.
    fn hold_restored(&mut self, id: NodeId, time: Micros) {
        let until = self.schedule.now + time;
        while self.schedule.now < until {
            self.advance(TICK);
            let probe = self.balancer.as_ref().and_then(|it| it.probes.get(id)).map(|(_, probe)| *probe);
            if self.announced_primary() == Some(id) || probe.is_some_and(|it| !it.diverged) {
                self.fail(format!("node {id} is used with older data"));
            }
            if self.cluster.servers[id].is_standby || probe.is_some_and(|it| it.rewind_timeline != 0) {
                self.fail(format!("node {id} may lose its restored data"));
            }
        }
    }

    /// Runs the printed command. The judge then checks the new primary for lost commits, as after any failover.
    fn choose_standby(&mut self, restored: NodeId) {
        let balancer = self.balancer.as_ref().expect("a pgbalancer that has restarted");
        let is_sound = |id: NodeId| {
            let (_, probe) = balancer.probes[id];
            probe.timeline_state == TimelineState::Standby
                && !probe.diverged
                && self.cluster.servers[id].fence.is_some()
        };
        if !(0..self.backends.len()).all(|id| id == restored || is_sound(id)) {
            return self
                .fail("a standby of the restored primary serves no reads, or may get its WAL".to_owned());
        }
        let refusal = balancer.refusal.as_ref().filter(|it| it.reason == RefusalReason::RolledBack(restored));
        let Some(node) = refusal.and_then(|it| it.candidate) else {
            return self.fail("no refusal names the older data".to_owned());
        };
        self.count(OPERATOR_DECIDES);
        // An operator may promote a node with priority 0.
        self.cluster.scenario.priorities[node] = 1;
        self.request(Request::AcceptLoss { node });
        self.hold_restored(restored, 20 * SECOND);
        if self.announced_primary() != Some(node) {
            self.fail(format!("the printed command has not promoted node {node}"));
        }
    }
}
