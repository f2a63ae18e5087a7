//! The guarantees of a failover. They are checked against the model, not against pgbalancer's view of it.

use auth::pgclient::conninfo::Fence;
use base::types::NodeId;
use cluster::probe::CheckedNode;
use cluster::promotion::{Change, RefusalReason};
use state::shm::Probe;

use super::super::schedule::{Micros, SECOND};
use super::World;
use super::postgres::{Cluster, RECORD_BYTES, Receiver, Server, Start, WalRecord};
use super::scenario::{FaultKind, Quorum};

/// A server with one of its timelines.
type Branch = (NodeId, u32);

#[derive(Default)]
pub(super) struct Judge {
    /// The primaries that were in use, in order.
    pub(super) primaries: Vec<Branch>,
    /// Primaries that pgbalancer has seen next to the one in use.
    pub(super) rivals: Vec<Branch>,
    /// Nodes that an operator has ever detached.
    pub(super) detached: Vec<NodeId>,
    /// Acknowledged synchronous commits: the number of records up to each one, and its record.
    commits: Vec<(usize, WalRecord)>,
    /// Time and WAL of the last observation of the primary in use.
    pub(super) observed: (Micros, Vec<WalRecord>),
    /// The same by any instance. The limit in time holds also if a spare decides.
    observed_by_any: (Micros, Vec<WalRecord>),
    /// Time at which the drop-in has started a primary with the consent of pgbalancer, until a primary answers.
    pub(super) permitted_at: Option<Micros>,
    /// The running task has asked a standby for its promotion.
    pub(super) is_promoting: bool,
    /// The last observation in the record of the spare instance.
    pub(super) observed_by_spare: (Micros, Vec<WalRecord>),
    /// Standbys that have reached the primary and pgbalancer since the start of the last attempt to replace it.
    pub(super) witnesses: Vec<NodeId>,
}

/// The servers at the moment of their answers to the replication check.
pub(super) struct Snapshot {
    pub(super) at: Micros,
    /// Timeline, number of records, and the servers that lack a replayed record.
    servers: Vec<(u32, usize, Vec<NodeId>)>,
}

impl Snapshot {
    pub(super) fn of(cluster: &Cluster) -> Snapshot {
        let all = &cluster.servers;
        let lacking = |it: &Server| (0..all.len()).filter(|id| !all[*id].contains(it, it.replayed)).collect();
        Snapshot {
            at: cluster.now,
            servers: all.iter().map(|it| (it.timeline(), it.wal.len(), lacking(it))).collect(),
        }
    }
}

impl World {
    /// Returns the primary that is in use, or was last.
    pub(super) fn last_primary(&self) -> NodeId {
        self.judge.primaries.last().map_or(0, |(id, _)| *id)
    }

    /// True for a former primary that has not become a standby.
    fn is_replaced(&self, id: NodeId) -> bool {
        let server = &self.cluster.servers[id];
        id != self.last_primary()
            && !server.is_standby
            && self.judge.primaries.contains(&(id, server.timeline()))
    }

    /// Without the record, a successor that has acknowledged no synchronous commit looks like an accident.
    fn may_miss_successor(&self) -> bool {
        self.cluster.scenario.quorum.is_some() && self.was_record_replaced()
    }

    /// Notes that a server has acknowledged the commit in the last of these records.
    pub(super) fn judge_commit(&mut self, id: NodeId, records: usize) {
        if let Some(quorum) = &self.cluster.scenario.quorum {
            let record = self
                .balancer
                .as_ref()
                .map(|it| it.tracker.record())
                .filter(|_| self.announced_primary() == Some(id));
            let is_recorded = |standby: &NodeId| {
                record.and_then(|it| it.may_confirm(&format!("node{standby}"))) != Some(false)
            };
            if self.cluster.confirming(id, records).filter(is_recorded).count() < quorum.size {
                self.fail(format!("node {id} has a commit confirmed by a standby that the record lacks"));
            }
            self.judge.commits.push((records, self.cluster.servers[id].wal[records - 1]));
            let primary = self.last_primary();
            if !self.cluster.servers[primary].contains(&self.cluster.servers[id], records) {
                self.fail(format!(
                    "node {id} acknowledges a synchronous commit after node {primary} has replaced it"
                ));
            }
        }
    }

    pub(super) fn judge_new_primary(&mut self, id: NodeId) {
        let (server, scenario, judge) = (&self.cluster.servers[id], &self.cluster.scenario, &self.judge);
        let branch = (id, server.timeline());
        if judge.primaries.last() == Some(&branch) {
            return;
        }
        let kept =
            |wal: &[WalRecord]| wal.iter().zip(&server.wal).take_while(|(old, new)| old == new).count();
        let bytes = (judge.observed.1.len() - kept(&judge.observed.1)) as u64 * RECORD_BYTES;
        let (observed_at, observed) = &judge.observed_by_any;
        let time = observed.get(kept(observed)).map_or(0, |first| observed_at - first.written_at);
        // The record has whole seconds, taken at the end of a round of up to one second.
        let is_too_much = bytes > scenario.max_loss_bytes || time > (scenario.max_loss_seconds + 2) * SECOND;
        let lacks = |(records, record): &(usize, WalRecord)| server.wal.get(records - 1) != Some(record);
        let problem = match () {
            () if judge.commits.iter().any(lacks) => Some("lacks a synchronous commit"),
            () if scenario.quorum.is_none() && is_too_much => Some("lacks more than the limits allow"),
            () if self.may_miss_successor() => None,
            () if judge.primaries.contains(&branch) => Some("was superseded"),
            () if judge.rivals.contains(&branch) => Some("was seen next to the primary in use"),
            () => None,
        };
        if let Some(problem) = problem {
            self.fail(format!("the new primary, node {id}, {problem}"));
        }
        if !self.judge.primaries.is_empty() {
            self.count(match (&self.cluster.scenario.quorum, bytes) {
                (Some(_), _) => "failover: synchronous",
                (None, 0) => "failover: asynchronous",
                (None, _) => "failover: asynchronous, with a loss",
            });
        }
        self.judge.primaries.push(branch);
    }

    /// Judges a round of the replication check. `before`: the primary that was in use before it.
    pub(super) fn judge_round(
        &mut self,
        nodes: &[CheckedNode],
        probes: &[(NodeId, Probe)],
        snapshot: &Snapshot,
        before: Option<NodeId>,
    ) {
        let Some(primary) = self.announced_primary().filter(|id| nodes[*id].claims_primary()) else { return };
        self.judge.observed =
            (snapshot.at, self.cluster.servers[primary].wal[..snapshot.servers[primary].1].to_vec());
        self.judge.observed_by_any.clone_from(&self.judge.observed);
        self.judge.permitted_at = None;
        for (id, probe) in probes.iter().filter(|(id, _)| *id != primary && nodes[*id].answer().is_some()) {
            let (timeline, _, lacking) = &snapshot.servers[*id];
            // It may have been rebuilt since its answer.
            if nodes[*id].claims_primary()
                && before == Some(primary)
                && !self.cluster.servers[*id].is_standby
                && !self.judge.rivals.contains(&(*id, *timeline))
            {
                self.count("a second primary is seen");
                self.judge.rivals.push((*id, *timeline));
            }
            // Without histories the fork is unknown, but a node that is down returns only when it streams.
            let is_up = self.balancer.as_ref().is_some_and(|it| it.manager.nodes()[*id].is_usable());
            let can_tell = self.cluster.scenario.reads_histories || is_up;
            if lacking.contains(&primary) && !probe.diverged && can_tell {
                self.fail(format!("node {id} has diverged from node {primary}, but may serve reads"));
            }
        }
    }

    /// Drops the witnesses that are disturbed now.
    pub(super) fn update_witnesses(&mut self) {
        let (primary, cluster) = (self.last_primary(), &self.cluster);
        self.judge.witnesses.retain(|&id| {
            let server = &cluster.servers[id];
            let follows =
                server.is_standby && server.promotion_end.is_none() && server.source == Some(primary);
            // A standby starts no receiver while it has WAL to replay. The test by another one is enough then.
            let has_backlog = server.replayed < server.wal.len() && cluster.is_stuck(id);
            let is_connected =
                matches!(server.receiver, Receiver::Streaming { .. }) && cluster.has_sender(primary, id);
            let can_connect = !has_backlog && !cluster.has_fault(FaultKind::SlowLogins, primary);
            follows
                && (can_connect || is_connected && !cluster.has_fault(FaultKind::LostAnswers, id))
                && cluster.is_writable(primary)
                && cluster.servers[primary].can_feed(server)
                && cluster.connects(id, primary)
                && cluster.accepts_login(id)
        });
    }

    /// Judges the start of a primary by a drop-in that reaches pgbalancer.
    pub(super) fn judge_start(&mut self, id: NodeId) {
        self.count("a start is permitted");
        self.judge.permitted_at = Some(self.schedule.now);
        if self.judge.is_promoting && self.announced_primary().is_none() {
            self.fail(format!("node {id} starts as a primary during a promotion"));
        }
    }

    /// Judges a server that a rewind would repair. Only an operator or a lost record may withhold the permit.
    pub(super) fn judge_rewind_permit(&mut self, id: NodeId, has_permit: bool) {
        let is_detached = self.balancer.as_ref().is_some_and(|it| it.manager.nodes()[id].is_detached);
        if has_permit && is_detached {
            self.fail(format!("node {id} is rebuilt while it is detached"));
        }
        let server = &self.cluster.servers[id];
        let was_primary = self.judge.primaries.contains(&(id, server.timeline()));
        if !has_permit && was_primary && !self.judge.detached.contains(&id) && !self.was_record_replaced() {
            self.fail(format!("node {id} was replaced by a failover, but needs an operator"));
        }
    }

    /// Judges a change that reaches its server without delay.
    pub(super) fn judge_change(&mut self, id: NodeId, change: Change) {
        match change {
            Change::Promote if self.cluster.servers[id].promotion_end.is_none() => {
                self.count("promotion");
                self.judge.is_promoting = true;
                if self.judge.permitted_at.is_some_and(|at| self.schedule.now < at + 5 * SECOND) {
                    self.fail(format!("node {id} is promoted while a primary starts"));
                }
                let old = self.last_primary();
                let needs_old =
                    |it: &Quorum| (0..it.listed).filter(|other| ![id, old].contains(other)).count() < it.size;
                if self.cluster.scenario.quorum.as_ref().is_some_and(needs_old)
                    && !self.cluster.servers[old].is_standby
                    && !self.cluster.is_running(old)
                {
                    self.fail(format!("node {id} is promoted, but cannot commit without node {old}"));
                }
                if self.cluster.scenario.priorities[id] == 0 {
                    self.fail(format!("node {id} is promoted with priority 0"));
                }
                if let Some(witness) = self.judge.witnesses.first() {
                    self.fail(format!("node {id} is promoted while node {witness} can reach the primary"));
                }
            }
            Change::Release | Change::Follow(_)
                if self.is_replaced(id) && self.cluster.servers[id].fence == Some(Fence::Writes) =>
            {
                self.fail(format!("node {id}, a former primary, is made writable again"));
            }
            Change::Unblock => self.count("a report is ended"),
            Change::Rejoin(_) => self.count("a former primary rejoins"),
            _ => {}
        }
    }

    /// Returns what is still wrong with the final state.
    pub(super) fn judge_end(&self) -> Result<(), String> {
        let (cluster, Some(balancer)) = (&self.cluster, &self.balancer) else {
            return Err("no pgbalancer".to_owned());
        };
        let is_lost = |id: NodeId| cluster.is_lost(id);
        let mut others = cluster.servers.iter().enumerate().filter(|(id, _)| !is_lost(*id));
        let Some(primary) = self.announced_primary() else {
            // The standbys of a replaced primary must stay stopped.
            let is_former = |id: NodeId| self.is_replaced(id) || cluster.servers[id].is_former_primary();
            let is_stranded = |server: &Server| server.source.is_none_or(is_former);
            let cannot_commit = balancer
                .refusal
                .as_ref()
                .is_some_and(|it| matches!(it.reason, RefusalReason::CannotCommit(_)));
            return match others.find(|(_, it)| it.is_standby && it.fence.is_some() && !is_stranded(it)) {
                _ if balancer.refusal.is_none() => Err("there is no primary and no refusal".to_owned()),
                _ if cluster.scenario.is_plain && !cannot_commit => {
                    Err("the failover is refused without a reason".to_owned())
                }
                Some((id, _)) => Err(format!("node {id} keeps its fence after a refusal")),
                None => Ok(()),
            };
        };
        if is_lost(primary) || !cluster.is_writable(primary) {
            return Err(format!("the primary, node {primary}, accepts no writes"));
        }
        for (id, server) in others {
            let is_streaming = match server.receiver {
                Receiver::Streaming { from, .. } => {
                    !is_lost(from) && cluster.servers[primary].can_feed(&cluster.servers[from])
                }
                _ => false,
            };

            // A former primary rejoins only if its fork is known, and no operator has detached it. After the first timeline,
            // only the record tells it from a server that was promoted at the same position.
            let is_known =
                cluster.scenario.reads_histories && (server.timeline() == 1 || !self.was_record_replaced());
            let node = &balancer.manager.nodes()[id];
            let must_follow = cluster.servers[primary].can_feed(server)
                && (server.is_standby || is_known && !node.is_detached);
            let problem = match () {
                () if server.start != Start::Allowed => "still waits in rejoin",
                () if self.is_replaced(id) && cluster.is_writable(id) && !self.may_miss_successor() => {
                    "is a former primary and accepts writes"
                }
                () if !must_follow => continue,
                () if server.fence.is_some() => "keeps its fence",
                () if id != primary && !is_streaming => "does not follow the primary",
                () if server.pinged_at.is_some() => "keeps its short timeout",
                () if !node.is_usable() => "is not attached",
                () => continue,
            };
            return Err(format!("node {id} {problem}"));
        }
        // The time limit of a plain failover ends before a standby counts as absent.
        if let Some(quorum) = cluster.scenario.quorum.as_ref().filter(|_| !cluster.scenario.is_plain) {
            let is_direct = |id: &NodeId| {
                !is_lost(*id)
                    && matches!(cluster.servers[*id].receiver, Receiver::Streaming { from, .. } if from == primary)
            };
            let has_enough = (0..quorum.listed).filter(is_direct).count() >= quorum.size;
            let is_wrong = |id: &NodeId| {
                if cluster.lists(primary, *id) { is_lost(*id) && has_enough } else { is_direct(id) }
            };
            if let Some(id) = (0..quorum.listed).find(is_wrong) {
                return Err(format!(
                    "the primary has {}, which is wrong for node {id}",
                    cluster.standby_names(primary)
                ));
            }
        }
        Ok(())
    }
}
