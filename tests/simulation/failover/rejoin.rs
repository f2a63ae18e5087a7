//! The drop-in that runs `pgbalancer rejoin --before-start`, with its real decisions.

use std::time::Duration;

use auth::pgclient::conninfo::Fence;
use base::types::NodeId;
use cli::rejoin::decision::{
    Comparison, Finding, Method, Node, Relation, Report, Role, StartGate, Verdict, choose_method,
};
use cli::rejoin::rewind_permit::{self, HoldReason};
use serde_json::json;
use state::shm::{PgRole, QueryHold};

use super::super::schedule::{MILLISECOND, Micros};
use super::World;
use super::postgres::Start;
use super::scenario::{BALANCER, FaultKind};

const POLL_INTERVAL: Micros = 500 * MILLISECOND;

/// A run of the command.
pub(super) struct Rejoin {
    gate: StartGate,
    next_probe: Micros,
    /// The source of the rewind or copy that ends at the next probe.
    source: Option<NodeId>,
}

impl World {
    pub(super) fn step_rejoins(&mut self) {
        let now = self.schedule.now;
        for id in 0..self.backends.len() {
            self.watch(id);
            let server = &mut self.cluster.servers[id];
            if server.start == Start::Answering && !server.is_standby {
                // The restart after a promotion is a clean one, for which pgbalancer waits.
                server.start = Start::Allowed;
                self.count("a waiting standby is promoted");
            }
            let is_due = matches!(self.cluster.servers[id].start, Start::Waiting | Start::Answering);
            if !is_due || self.cluster.has_fault(FaultKind::Crash, id) {
                self.rejoins.remove(&id);
                continue;
            }
            let (role, server) = (self.role(id), &self.cluster.servers[id]);
            let gate = StartGate::new(role, server.timeline(), server.fence == Some(Fence::Writes));
            let mut run = self.rejoins.remove(&id).unwrap_or(Rejoin { gate, next_probe: now, source: None });
            if now < run.next_probe || self.cluster.has_fault(FaultKind::Hang, id) {
                self.rejoins.insert(id, run);
            } else if let Some(source) = run.source {
                self.finish_rebuild(id, source);
            } else {
                run.next_probe = now + POLL_INTERVAL;
                self.probe(id, &mut run);
                self.rejoins.insert(id, run);
            }
        }
    }

    /// Restarts a former primary that still runs, as `rejoin --watch` does.
    fn watch(&mut self, id: NodeId) {
        let is_watched = self.cluster.scenario.has_drop_in
            && self.cluster.is_running(id)
            && self.role(id) == Role::Primary;
        if is_watched
            && self.cluster.servers[id].fence == Some(Fence::Writes)
            && self.schedule.now.is_multiple_of(6 * POLL_INTERVAL)
            && self.report(id).is_some_and(|report| report.suggests_rewind(&report.nodes[id]))
            && self.announced_primary().is_some_and(|primary| self.answers(id, primary))
        {
            self.count("a running former primary is stopped");
            self.cluster.servers[id].stop();
            self.cluster.servers[id].start = Start::Waiting;
        }
    }

    fn role(&self, id: NodeId) -> Role {
        match &self.cluster.servers[id] {
            server if server.is_incomplete => Role::Incomplete,
            server if server.is_former_primary() => Role::FormerPrimary,
            server if server.is_standby => Role::Standby,
            server if server.is_clean => Role::StoppedPrimary,
            _ => Role::Primary,
        }
    }

    /// Returns the answer of the REST API.
    fn report(&self, id: NodeId) -> Option<Report> {
        let balancer = self.balancer.as_ref().filter(|_| self.cluster.connects(id, BALANCER))?;
        let node = |id: NodeId| {
            let probe = balancer.probes.get(id).map(|(_, probe)| *probe).unwrap_or_default();
            json!({
                "id": id, "replication_host": "", "replication_port": 0, "application_name": "",
                "timeline": Some(probe.timeline).filter(|it| *it > 0),
                "pg_role": match probe.pg_role { PgRole::Standby => "standby", PgRole::Primary => "primary", _ => "" },
                "diverged": probe.diverged, "needs_rebuild": probe.timeline_state.needs_rebuild(),
                "rewind_timeline": Some(probe.rewind_timeline).filter(|it| *it > 0), "rewind_as_primary": probe.rewind_as_primary,
                "recorded_timeline": probe.recorded_timeline,
                "parted_by_restore": probe.timeline_state.is_from_restore(),
                "state": if balancer.manager.nodes()[id].is_detached { "detached" } else { "" },
            })
        };
        let status = json!({
            "primary": balancer.manager.primary(), "paused": false, "failover_refusal": balancer.refusal.as_ref().map(|_| 0),
            "failover_in_progress": balancer.manager.hold() == QueryHold::Writes,
        });
        let nodes: Vec<_> = (0..self.backends.len()).map(node).collect();
        Some(serde_json::from_value(json!({ "status": status, "nodes": nodes })).unwrap())
    }

    fn answers(&self, id: NodeId, other: NodeId) -> bool {
        self.cluster.is_running(other) && self.cluster.connects(id, other)
    }

    fn probe(&mut self, id: NodeId, run: &mut Rejoin) {
        let (role, timeline) = (self.role(id), self.cluster.servers[id].timeline());
        let finding = match self.report(id) {
            Some(report) => match run.gate.find_source(&report, report.nodes.get(id)).map(|node| node.id) {
                Ok(source)
                    if self.answers(id, source)
                        && (role == Role::Incomplete || self.cluster.is_writable(source)) =>
                {
                    return self.compare(&report.nodes[id], source, run);
                }
                Ok(_) => Finding::Unusable(String::new()),
                Err(_)
                    if run.gate.has_seen_later_timeline()
                        && rewind_permit::check_waiting(report.nodes.get(id), role, timeline).is_err() =>
                {
                    self.judge_rewind_permit(id, false);
                    return self.cluster.servers[id].hold();
                }
                Err(finding) => finding,
            },
            None => {
                let is_later =
                    |other| self.answers(id, other) && self.cluster.servers[other].timeline() > timeline;
                match matches!(role, Role::Primary | Role::StoppedPrimary)
                    && (0..self.backends.len()).any(is_later)
                {
                    true => Finding::LaterTimeline(String::new()),
                    false => Finding::Unreachable(String::new()),
                }
            }
        };
        if self.cluster.servers[id].is_held() {
            return self.cluster.servers[id].start = Start::Allowed;
        }
        let verdict = run.gate.decide(&finding, Duration::from_micros(self.schedule.now), false);
        self.note(|| format!("rejoin of node {id} as {role:?}: {finding:?}, {verdict:?}"));
        match verdict {
            Verdict::Start if run.gate.needs_permit(&finding) => {
                if self.balancer.as_mut().is_some_and(|it| it.permit.grant(self.schedule.now)) {
                    self.judge_start(id);
                    self.cluster.servers[id].start = Start::Allowed;
                }
            }
            Verdict::Start => self.cluster.servers[id].start = Start::Allowed,
            Verdict::Wait => {}
            Verdict::RunAsStandby if self.cluster.servers[id].start == Start::Answering => {}
            Verdict::RunAsStandby => {
                self.count("a former primary answers as a standby");
                self.cluster.servers[id].start_as_former_primary();
            }
        }
    }

    fn compare(&mut self, node: &Node, source: NodeId, run: &mut Rejoin) {
        let id = node.id;
        let (role, [own, other]) = (self.role(id), [id, source].map(|id| &self.cluster.servers[id]));
        let comparison = Comparison {
            relation: Relation::of(&own.branch(), &other.branch()),
            role,
            is_running: false,
            is_past_fork: !other.can_feed(own),
            leads_to_fork: Some(true),
            is_stranded: false,
            logs_hints: true,
        };
        let mut method = choose_method(&comparison, role == Role::Incomplete);
        if let Ok(Some(chosen)) = method {
            let rewind_permit = rewind_permit::check(Some(node), &comparison, own.timeline(), chosen);
            if rewind_permit == Err(HoldReason::Unrecorded)
                && node.recorded_timeline != Some(other.timeline())
            {
                return;
            }
            self.judge_rewind_permit(id, rewind_permit.is_ok());
            if rewind_permit.is_err() {
                method = Err("no consent");
            }
        }
        self.note(|| format!("rejoin of node {id} as {role:?} from node {source}: {method:?}"));
        match method {
            Ok(Some(method)) => {
                self.count(if method == Method::Copy {
                    "a broken rewind is replaced by a copy"
                } else {
                    "a server is rewound"
                });
                self.cluster.servers[id].begin_rebuild();
                (run.source, run.next_probe) =
                    (Some(source), self.schedule.now + self.dice.between(100, 3000) * MILLISECOND);
                if self.dice.chance(self.cluster.scenario.ambush_chance * 2) {
                    self.plan_ambush(source);
                }
            }
            Err(_) if role == Role::Incomplete => self.cluster.servers[id].refuse_start(),
            Err(_) if role != Role::Standby => {
                self.count("a server is held");
                self.cluster.servers[id].hold();
            }
            Ok(None) | Err(_) => self.cluster.servers[id].start = Start::Allowed,
        }
    }

    fn finish_rebuild(&mut self, id: NodeId, source: NodeId) {
        if self.answers(id, source) {
            self.cluster.copy(id, source);
            self.forget_server(id);
        }
    }
}
