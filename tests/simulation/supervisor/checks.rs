//! Replication check and health checks without sockets: the real code decides when to query the nodes and
//! what their answers mean; the model of PostgreSQL gives the answers, after a delay.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use base::sys::clock::{self, Monotonic};
use base::types::NodeId;
use cluster::failover::Request;
use cluster::health::{self, Checker, Moment, Outcome, Report, Step};
use cluster::probe::{
    Answer, CheckInterval, CheckedNode, Findings, Replica, Reply, Round, Rules, Tracker, Unreachable,
    Upstream,
};
use state::config::{Backend, Config, LogStandbyDelay};
use state::shm::{Cause, HealthRow, Leadership, NodeStatus, QueryHold};

use super::super::event::Event;
use super::super::network::FIRST_PORT;
use super::super::postgres::Node;
use super::super::schedule::{MILLISECOND, Micros, SECOND};
use super::super::world::World;

/// As in `daemon::checks::replication_check`: minimum time between two rounds, and polling interval of the waiting process.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Micros = 200 * MILLISECOND;

/// The replication check, and the health check of each node.
pub(in crate::simulation) struct Checks {
    tracker: Tracker,
    interval: CheckInterval,
    round: Option<Round>,
    round_started: Option<Instant>,
    round_requested: bool,
    statuses: Vec<NodeStatus>,
    /// Nodes with an open query and its start; nodes where the last query failed and the reason.
    pending_queries: BTreeMap<NodeId, Micros>,
    failing: BTreeMap<NodeId, Unreachable>,
    checkers: Vec<Checker>,
    backends: Vec<Backend>,
    period: Duration,
    rules: Rules,
    health_rules: Vec<health::Rules>,
    /// Timeouts of a connection and of a whole health check.
    connect_timeout: Micros,
    health_timeout: Micros,
    /// Number of the planned step; events with other numbers are obsolete.
    step_number: u64,
}

impl Checks {
    pub(super) fn new(config: &Config) -> Checks {
        let backends = config.backends();
        Checks {
            tracker: Tracker::default(),
            interval: CheckInterval::default(),
            round: None,
            round_started: None,
            round_requested: true,
            statuses: Vec::new(),
            pending_queries: BTreeMap::new(),
            failing: BTreeMap::new(),
            checkers: backends.iter().map(|backend| Checker::new(backend.id, HealthRow::default())).collect(),
            health_rules: backends.iter().map(|backend| health::Rules::configured(config, backend)).collect(),
            backends,
            period: config.sr_check_period.unwrap_or_default(),
            rules: Rules {
                has_roles: true,
                log_standby_delay: LogStandbyDelay::None,
                delay_threshold: 0,
                delay_threshold_micros: 0,
                detach_false_primary: config.detach_false_primary,
                is_sole_promoter: false,
                is_only_instance: false,
                defers_to_site: config.defers_to_site(),
                changes_servers: false,
                promotes_by_sql: false,
                leadership: Leadership::Unmanaged,
                external_delays: None,
            },
            connect_timeout: clock::micros(config.connect_timeout.get(0).unwrap_or_default()),
            health_timeout: clock::micros(config.health_check_timeout.get(0).unwrap_or_default()),
            step_number: 0,
        }
    }

    /// Requests a round without delay.
    pub(super) fn request_round(&mut self) {
        self.round_requested = true;
    }

    pub(super) fn accept(&mut self, node: NodeId, now: Micros) {
        self.tracker.accept(node, clock::from_unix_seconds(now / SECOND));
    }

    fn next(&self, held: bool, now: Instant) -> Instant {
        let Some(begun) = self.round_started else { return now };
        begun
            + if self.round_requested {
                MIN_ROUND_INTERVAL
            } else {
                self.interval.interval(Some(CheckInterval::usual(self.period)), held, now).unwrap()
            }
    }
}

impl World {
    /// Handles a planned step of the replication check.
    pub(in crate::simulation) fn run_scheduled_check(&mut self, turn: u64) {
        if turn == self.supervisor.checks.step_number {
            self.run_check_step();
        }
    }

    /// Runs a step of the replication check.
    pub(super) fn run_check_step(&mut self) {
        let now = self.instant();
        let held = self.segment.pause.hold().0 == QueryHold::Writes;
        let statuses: Vec<NodeStatus> = (0..self.scenario.nodes).map(|node| self.status(node)).collect();
        let has_primary = self.segment.nodes.primary().is_some();
        let checks = &mut self.supervisor.checks;
        if let Some(round) = checks.round.as_mut().filter(|_| !has_primary) {
            round.shorten(now);
        }
        if checks.round.as_ref().is_some_and(|round| round.is_over(now)) {
            self.close_round(now);
        }
        let checks = &mut self.supervisor.checks;
        checks.round_requested |= statuses != checks.statuses;
        if checks.round.is_none() && now >= checks.next(held, now) {
            (checks.round_started, checks.round_requested) = (Some(now), false);
            checks.statuses = statuses;
            self.begin_round(now);
        }
        let checks = &self.supervisor.checks;
        let due = checks.round.as_ref().map_or_else(|| checks.next(held, now), Round::deadline);
        let sleep = (due.saturating_duration_since(now).as_micros() as Micros).clamp(1, POLL_INTERVAL);
        self.schedule_check(sleep);
    }

    pub(in crate::simulation) fn schedule_check(&mut self, sleep: Micros) {
        self.supervisor.checks.step_number += 1;
        self.network.schedule.after(sleep, Event::ReplicationCheck(self.supervisor.checks.step_number));
    }

    fn begin_round(&mut self, now: Instant) {
        let checks = &mut self.supervisor.checks;
        let mut round = Round::new(checks.backends.clone(), now);
        for node in 0..self.scenario.nodes {
            let is_busy = checks.pending_queries.contains_key(&node);
            round.add_query(node, !is_busy && !checks.failing.contains_key(&node));
            if !is_busy {
                checks.pending_queries.insert(node, self.network.schedule.now);
                let delay = self.dice.between(self.scenario.latency, self.scenario.latency * 6);
                self.network.schedule.after(delay, Event::CheckReply(node));
            }
        }
        checks.round = Some(round);
    }

    /// Handles a node's answer to the replication check, or its timeout.
    pub(in crate::simulation) fn on_check_reply(&mut self, node: NodeId) {
        let now = self.now();
        let Some(since) = self.supervisor.checks.pending_queries.get(&node).copied() else { return };
        let Some(reached) = self.login_result(node, now - since, self.supervisor.checks.connect_timeout)
        else {
            return self.network.schedule.after(200 * MILLISECOND, Event::CheckReply(node));
        };
        let reply = match reached {
            Ok(()) => Reply::Answered(self.answer(node, since)),
            Err(reason) => Reply::Failed(Unreachable {
                reason: reason.to_owned(),
                is_port_closed: reason.contains("refused"),
            }),
        };
        let checks = &mut self.supervisor.checks;
        checks.pending_queries.remove(&node);
        match &reply {
            Reply::Failed(reason) => drop(checks.failing.insert(node, reason.clone())),
            _ => drop(checks.failing.remove(&node)),
        }
        if let Some(round) = &mut checks.round {
            round.add_reply(node, reply);
        }
        self.run_check_step();
    }

    /// Result of a login on a node; `None` if there is no answer yet.
    fn login_result(
        &self,
        node: NodeId,
        waited: Micros,
        patience: Micros,
    ) -> Option<Result<(), &'static str>> {
        let it = &self.cluster.nodes[node];
        if it.is_silent || it.is_stalled {
            return (waited >= patience).then_some(Err("timed out"));
        }
        Some(if it.is_up { Ok(()) } else { Err("connection refused") })
    }

    fn answer(&self, id: NodeId, asked_at: Micros) -> Answer {
        let node = &self.cluster.nodes[id];
        let in_recovery = node.storage.is_standby && !node.storage.wrong_state.is_primary;
        let feeds = |other: &&Node| {
            other.upstream == Some(id)
                && other.is_well()
                && other.storage.is_continued_by(&node.storage)
                && !node.storage.is_standby
        };
        let replica = |other: &Node| Replica {
            application_name: format!("node{}", other.id),
            state: "streaming".to_owned(),
            sync_state: if self.cluster.is_synchronous { "sync" } else { "async" }.to_owned(),
            lag_micros: Some(0),
            ..Replica::default()
        };
        let feeder = node.upstream.filter(|upstream| {
            let upstream = &self.cluster.nodes[*upstream];
            upstream.is_well() && node.storage.is_continued_by(&upstream.storage)
        });
        // Without its new timeline, a former primary would never get reads again.
        let received = feeder.map(|id| &self.cluster.nodes[id].storage).filter(|it| !it.is_standby);
        Answer {
            in_recovery,
            asked_at: Monotonic::from_micros(asked_at),
            server: Some(node.storage.start_time),
            lsn: Some(node.storage.position()),
            timeline: if in_recovery { received.map(|it| it.timeline) } else { Some(node.storage.timeline) },
            replicas: self.cluster.nodes.iter().filter(feeds).map(replica).collect(),
            is_receiving: in_recovery.then_some(feeder.is_some()),
            upstream: feeder.filter(|_| in_recovery).map(|upstream| Upstream {
                host: "127.0.0.1".to_owned(),
                port: FIRST_PORT + upstream as u16,
            }),
            ..Answer::default()
        }
    }

    fn close_round(&mut self, now: Instant) {
        let checks = &mut self.supervisor.checks;
        let Some(round) = checks.round.take() else { return };
        let overdue = |id: NodeId| checks.failing.get(&id).cloned().map_or(Reply::TimedOut, Reply::Failed);
        let manager = &self.supervisor.manager;
        let status = |id: NodeId| manager.nodes().get(id).map_or(NodeStatus::Unused, |node| node.status);
        let asked: Vec<CheckedNode> = checks
            .backends
            .iter()
            .map(|backend| CheckedNode {
                backend: backend.clone(),
                status: status(backend.id),
                reply: round.reply(backend.id).unwrap_or_else(|| overdue(backend.id)),
            })
            .collect();
        let seconds = self.network.schedule.now / SECOND;
        let findings = checks.tracker.round(
            &asked,
            self.segment.nodes.primary(),
            &checks.rules,
            clock::from_unix_seconds(seconds),
        );
        checks.interval.note_round(findings.primary_uncertain, now);
        self.apply(findings);
    }

    fn apply(&mut self, findings: Findings) {
        findings.lines.into_iter().for_each(base::log::Line::emit);
        for (id, probe) in findings.probes {
            self.segment.nodes.set_probe(id, probe);
        }
        self.record_usable_nodes();
        if let Some(node) = findings.new_primary {
            self.send_request(Request::Primary { node });
        }
        for (node, reason) in findings.false_primaries {
            self.send_request(Request::Failed { node, reason, cause: Cause::FalsePrimary });
        }
        for (node, streams) in findings.responding_nodes {
            self.send_request(Request::NodeResponding { node, streams });
        }
        if let Some(node) = findings.returned_primary {
            self.send_request(Request::PrimaryReturned { node, is_latest: findings.is_returned_latest });
        }
        if let Some(report) = findings.report {
            self.send_request(Request::Report(report));
        }
        for (node, reason) in findings.dead_standbys {
            if self.supervisor.checks.health_rules[node].period.is_none() {
                self.send_request(Request::Failed { node, reason, cause: Cause::Session });
            }
        }
    }

    // --- health checks

    /// Runs a step of a node's health check.
    pub(in crate::simulation) fn check_health(&mut self, node: NodeId) {
        let (moment, status) = (self.moment(), self.status(node));
        let checks = &mut self.supervisor.checks;
        let rules = checks.health_rules[node];
        match checks.checkers[node].step(moment, status, &rules) {
            Step::Wait(None) | Step::MarkRequestDone => {}
            Step::Wait(Some(sleep)) => {
                self.network.schedule.after(sleep.as_micros() as Micros + 1, Event::Health(node));
            }
            Step::Probe => {
                let delay = self.dice.between(self.scenario.latency, self.scenario.latency * 6);
                self.network.schedule.after(delay, Event::HealthReply(node, self.now()));
            }
        }
    }

    /// Handles the result of a login that began at `since`.
    pub(in crate::simulation) fn health_answers(&mut self, node: NodeId, since: Micros) {
        let waited = self.now() - since;
        let limit = self.supervisor.checks.connect_timeout.min(self.supervisor.checks.health_timeout);
        let Some(reached) = self.login_result(node, waited, limit) else {
            return self.network.schedule.after(200 * MILLISECOND, Event::HealthReply(node, since));
        };
        let outcome = match reached {
            Ok(()) => Outcome::LoggedIn,
            Err(reason) => Outcome::Failed { reason: reason.to_owned(), timed_out: reason == "timed out" },
        };
        let (moment, status) = (self.moment(), self.status(node));
        let checks = &mut self.supervisor.checks;
        let rules = checks.health_rules[node];
        for report in checks.checkers[node].outcome(outcome, moment, status, &rules) {
            match report {
                Report::Line(line) => line.emit(),
                Report::Failed(reason) => {
                    self.send_request(Request::Failed { node, reason, cause: Cause::HealthCheck });
                }
                Report::Healthy => {
                    self.send_request(Request::NodeResponding { node, streams: false });
                }
            }
        }
        self.check_health(node);
    }

    /// Status of a node. Equal to that in shared memory, but cheaper to read.
    fn status(&self, node: NodeId) -> NodeStatus {
        self.supervisor.manager.nodes().get(node).map_or(NodeStatus::Unused, |node| node.status)
    }

    fn moment(&self) -> Moment {
        Moment { at: self.instant(), wall: clock::from_unix_seconds(self.now() / SECOND) }
    }
}
