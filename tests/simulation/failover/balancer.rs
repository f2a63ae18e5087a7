//! pgbalancer without sessions: the real `Manager` and `Tracker`, connected as in the supervisor and the replication
//! check.

use std::time::Duration;

use base::sys::clock;
use base::types::NodeId;
use cluster::failover::{Action, Input, Manager, Node, Request, Rules};
use cluster::probe::{self, CheckedNode, Reply, Tracker, Unreachable};
use cluster::promotion::{Policy, Record, Refusal};
use cluster::status_file;
use state::config::LogStandbyDelay;
use state::shm::{Cause, Leadership, NodeStatus, Probe, QueryHold, StartPermit};

use super::super::schedule::{MILLISECOND, Micros, SECOND};
use super::World;
use super::judge::Snapshot;
use super::scenario::BALANCER;

/// The state that a crash of pgbalancer destroys.
pub(super) struct Balancer {
    pub(super) manager: Manager,
    pub(super) tracker: Tracker,
    pub(super) refusal: Option<Refusal>,
    /// Those of the last round.
    pub(super) probes: Vec<(NodeId, Probe)>,
    pub(super) permit: StartPermit,
    /// Time of the clean shutdown of the primary, until a primary answers.
    pub(super) shutdown_at: Option<Micros>,
    started_at: Micros,
    round: Option<Round>,
    next_round_at: Micros,
    /// Nodes without an answer in the last round. The next round does not wait for them.
    silent: Vec<NodeId>,
    /// Time at which each node has passed its last health check, or was reported.
    checked_at: Vec<Micros>,
}

/// A round of the replication check. Its answers are older than its evaluation.
struct Round {
    replies: Vec<Reply>,
    snapshot: Snapshot,
    end: Micros,
}

impl World {
    /// Starts pgbalancer from its two files.
    pub(super) fn start_balancer(&mut self) {
        let saved = status_file::read(self.status_file.as_bytes());
        let status = |id| if saved.down.contains(&id) { NodeStatus::Down } else { NodeStatus::Waiting };
        let mut nodes = Node::configured(&self.config, status);
        nodes.iter_mut().for_each(|node| node.is_detached = saved.detached.contains(&node.id));
        let mut manager = Manager::new(Rules::configured(&self.config), nodes);
        saved.failed_primary.into_iter().for_each(|id| manager.note_failed_primary(id));
        let now = self.schedule.now;
        self.balancer = Some(Balancer {
            manager,
            tracker: Tracker::with_record(Record::parse(&self.record_file).unwrap_or_default()),
            refusal: None,
            probes: Vec::new(),
            permit: StartPermit::default(),
            shutdown_at: None,
            started_at: now,
            round: None,
            next_round_at: now,
            silent: Vec::new(),
            checked_at: vec![now; self.backends.len()],
        });
    }

    /// Kills pgbalancer. The file has the record of the last round.
    pub(super) fn kill_balancer(&mut self) {
        if let Some(balancer) = self.balancer.take() {
            let earlier = std::mem::replace(&mut self.record_file, balancer.tracker.record().to_bytes());
            self.draw_record_fault(&earlier);
        }
        self.judge.permitted_at = None;
        self.judge.is_promoting = false;
        self.tasks.kill_all();
    }

    /// Returns the primary to which sessions send their writes.
    pub(super) fn announced_primary(&self) -> Option<NodeId> {
        self.balancer.as_ref()?.manager.primary()
    }

    pub(super) fn checked_node(&self, id: NodeId, reply: Reply) -> CheckedNode {
        let status = self.balancer.as_ref().map_or(NodeStatus::Down, |it| it.manager.nodes()[id].status);
        CheckedNode { backend: self.backends[id].clone(), status, reply }
    }

    pub(super) fn request(&mut self, request: Request) {
        self.step_manager(Input::Request { request, by: 1 });
    }

    pub(super) fn step_manager(&mut self, input: Input) {
        let (now, Some(balancer)) = (self.schedule.now, &mut self.balancer) else { return };
        for action in balancer.manager.step(Duration::from_micros(now - balancer.started_at), input) {
            let Some(balancer) = &mut self.balancer else { return };
            match action {
                Action::Log { text, .. } => self.note(|| text),
                Action::SetPrimary(Some(primary)) => self.judge_new_primary(primary),
                Action::AcceptLoss => balancer.tracker.accept_loss(),
                Action::AcceptPrimary(node) => {
                    balancer.tracker.accept(node, clock::from_unix_seconds(now / SECOND));
                    balancer.next_round_at = now;
                }
                Action::CheckNodes | Action::SetStatus { .. } => balancer.next_round_at = now,
                Action::SetRefusal(refusal) => {
                    balancer.refusal.clone_from(&refusal);
                    if let Some(refusal) = refusal {
                        let kind: String = format!("{:?}", refusal.reason)
                            .chars()
                            .take_while(char::is_ascii_alphabetic)
                            .collect();
                        self.count(&format!("refusal: {kind}"));
                    }
                }
                Action::WriteStatusFile => {
                    self.status_file = status_file::write(balancer.manager.node_states().nodes)
                }
                Action::RunTask(id, task) => self.tasks.add(id, task, balancer.tracker.record().clone()),
                Action::End(id) => self.tasks.kill(id),
                _ => {}
            }
        }
        if let Some(balancer) = &mut self.balancer
            && !balancer.manager.may_be_promoting()
        {
            balancer.permit.end_promotion();
        }
    }

    /// Lets the health checks, the replication check and the timers of the manager work for one tick.
    pub(super) fn step_balancer(&mut self) {
        let now = self.schedule.now;
        for node in 0..self.backends.len() {
            let Some(balancer) = &mut self.balancer else { return };
            let is_healthy = self.cluster.is_running(node) && self.cluster.connects(BALANCER, node);
            let has_failed = now >= balancer.checked_at[node] + self.cluster.scenario.detection_time;
            if is_healthy || has_failed {
                balancer.checked_at[node] = now;
            }
            if has_failed && !is_healthy {
                self.request(Request::Failed {
                    node,
                    reason: "health check".to_owned(),
                    cause: Cause::HealthCheck,
                });
            }
        }
        let Some(balancer) = &mut self.balancer else { return };
        if let Some(round) = balancer.round.take_if(|round| round.end <= now) {
            self.close_round(round);
        } else if balancer.round.is_none() && balancer.next_round_at <= now {
            // Unlike for a task, a server that is starting has failed.
            let reply = |id| match self.cluster.reply(id) {
                Reply::Refused(reason) if !self.cluster.is_running(id) => {
                    Reply::Failed(Unreachable { reason, is_port_closed: false })
                }
                reply => reply,
            };
            let replies: Vec<Reply> = (0..self.backends.len()).map(reply).collect();
            let silent: Vec<NodeId> =
                (0..replies.len()).filter(|id| replies[*id] == Reply::TimedOut).collect();
            let wait = match silent.iter().all(|id| balancer.silent.contains(id)) {
                true => silent.len().min(1) as Micros * 100 * MILLISECOND,
                false => SECOND,
            };
            let is_urgent = balancer.manager.hold() == QueryHold::Writes;
            (balancer.silent, balancer.next_round_at) =
                (silent, now + if is_urgent { SECOND / 5 } else { SECOND });
            balancer.round = Some(Round { replies, snapshot: Snapshot::of(&self.cluster), end: now + wait });
        }
        let is_due = |it: &Balancer| {
            it.manager.due().is_some_and(|due| due <= Duration::from_micros(now - it.started_at))
        };
        if self.balancer.as_ref().is_some_and(is_due) {
            self.step_manager(Input::Time);
        }
    }

    fn close_round(&mut self, round: Round) {
        let nodes: Vec<CheckedNode> =
            round.replies.into_iter().enumerate().map(|(id, reply)| self.checked_node(id, reply)).collect();
        let rules = probe::Rules {
            has_roles: true,
            log_standby_delay: LogStandbyDelay::None,
            delay_threshold: 0,
            delay_threshold_micros: 0,
            detach_false_primary: false,
            defers_to_site: false,
            changes_servers: true,
            promotes_by_sql: true,
            is_sole_promoter: Policy::configured(&self.config).is_sole_promoter,
            is_only_instance: self.cluster.scenario.is_only_instance,
            leadership: Leadership::Unmanaged,
            external_delays: None,
        };
        let (current, Some(balancer)) = (self.announced_primary(), &mut self.balancer) else { return };
        balancer.tracker.detached =
            balancer.manager.nodes().iter().filter(|it| it.is_detached).map(|it| it.id).collect();
        let findings = balancer.tracker.round(
            &nodes,
            current,
            &rules,
            clock::from_unix_seconds(self.schedule.now / SECOND),
        );
        balancer.probes.clone_from(&findings.probes);
        if current.is_some_and(|id| nodes[id].claims_primary()) {
            balancer.permit.note_answer(round.snapshot.at);
            balancer.shutdown_at.take_if(|at| *at < round.snapshot.at);
        }
        if self.spare_record.is_empty() && findings.new_primary.is_none() && current.is_some() {
            self.spare_record = balancer.tracker.record().to_bytes();
            self.judge.observed_by_spare = self.judge.observed.clone();
        }
        if let Some(node) = findings.new_primary {
            self.request(Request::Primary { node });
        }
        self.judge_round(&nodes, &findings.probes, &round.snapshot, current);
        for (node, streams) in findings.responding_nodes {
            self.request(Request::NodeResponding { node, streams });
        }
        if let Some(node) = findings.returned_primary {
            self.request(Request::PrimaryReturned { node, is_latest: findings.is_returned_latest });
        }
        if let Some(report) = findings.report {
            self.request(Request::Report(report));
        }
    }
}
