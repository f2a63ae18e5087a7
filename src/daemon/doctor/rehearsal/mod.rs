//! The rehearsal: for each server, what happens if it fails now? It changes no data, setting or slot.
//!
//! `bctl doctor`, `init`, the dashboard and the metrics all show this one result. It has three steps:
//!
//! 1. `survey` reads each server, with the login that a failover would use.
//! 2. `link` lets each host connect to each server that it may have to follow.
//! 3. `outage`, `successor` and `consumers` judge these facts without I/O. The failover's own `Election` names the winner.
//!
//! Under load, chance decides which standby has the last commit. So *every* standby that may be promoted is judged as the
//! successor. Example: node 1 would win now, and `pg_hba.conf` of node 2 lacks a line for replication. That is a problem of
//! node 2, and it belongs to the forecast for the primary.
//!
//! Each check has three results: good, a [`Problem`], or unknown. States that pgbalancer corrects by itself are good, such
//! as a physical slot that the successor lacks.

mod consumers;
mod link;
mod outage;
mod successor;
mod survey;

use std::collections::BTreeMap;

use super::instance::Instance;
use super::{Problem, merge, replication};
use crate::supervisor::Launch;
use base::escape::escape_control;
use base::sys::clock;
use base::types::NodeId;
use cluster::probe::{CheckedNode, Tracker};
use cluster::promotion::Record;
use cluster::server_control::link_check::Link;
use state::config::{ClusteringMode, Config};
use state::shm::TimelineState;
use survey::{Login, SurveyedServer};

/// What happens if one server fails now.
#[derive(Debug, Clone, Default)]
pub(crate) struct Forecast {
    pub(crate) node: NodeId,
    /// Consequences that are no mistakes. They quote no file, so viewers may see them.
    pub(crate) effects: Vec<String>,
    pub problems: Vec<Problem>,
    /// Questions that could not be answered, each with the reason.
    pub(crate) unknown: Vec<String>,
}

impl Forecast {
    fn add_problem(&mut self, server: &SurveyedServer, text: impl Into<String>, fix: impl Into<String>) {
        self.problems.push(Problem::of_node(server.id(), text, fix));
    }

    fn add_unknown(&mut self, text: String) {
        if !self.unknown.contains(&text) {
            self.unknown.push(text);
        }
    }

    /// False if there is a problem; otherwise `None` if a question is open.
    pub(super) fn is_ready(&self) -> Option<bool> {
        if self.problems.is_empty() { self.unknown.is_empty().then_some(true) } else { Some(false) }
    }

    /// Returns the forecast as the REST API has it.
    pub(crate) fn report(&self) -> crate::rest::Forecast {
        crate::rest::Forecast {
            node: self.node,
            is_ready: self.is_ready(),
            effects: self.effects.clone(),
            problems: self.problems.iter().map(Problem::report).collect(),
            unknown: self.unknown.clone(),
        }
    }

    /// Returns the lines that follow the list of all problems.
    pub(crate) fn describe(&self) -> String {
        let verdict = match self.problems.len() {
            0 if self.unknown.is_empty() => "ready".to_owned(),
            0 => "not verified".to_owned(),
            count => format!("not ready, because of {count} of the problems above"),
        };
        let effects = self.effects.iter().map(|text| format!("    {}\n", escape_control(text)));
        let unknown = self.unknown.iter().map(|text| format!("    unknown: {}\n", escape_control(text)));
        format!("if node {} fails: {verdict}\n{}", self.node, effects.chain(unknown).collect::<String>())
    }
}

/// The facts that are judged.
struct Cluster<'a> {
    config: &'a Config,
    nodes: &'a [CheckedNode],
    record: &'a Record,
    /// Nodes that an operator has detached.
    detached: &'a [NodeId],
    primary: &'a SurveyedServer,
    /// The standbys that have answered and have the data of the primary.
    standbys: Vec<&'a SurveyedServer>,
    /// The connections by follower and source.
    links: BTreeMap<(NodeId, NodeId), Link>,
}

impl Cluster<'_> {
    /// Returns the standbys that a failover may promote.
    fn candidates(&self) -> impl Iterator<Item = &SurveyedServer> {
        self.standbys.iter().copied().filter(|server| server.backend.priority > 0)
    }

    fn other_standbys(&self, except: &SurveyedServer) -> impl Iterator<Item = &SurveyedServer> {
        self.standbys.iter().copied().filter(move |server| server.id() != except.id())
    }
}

/// True if pgbalancer promotes by SQL. The decisions of scripts and of other programs cannot be foreseen.
pub fn is_rehearsed(config: &Config) -> bool {
    config.backend_clustering_mode == ClusteringMode::StreamingReplication
        && config.failover_by_sql
        && config.failover_command.is_empty()
        && !config.has_external_manager()
        && config.backends().len() > 1
}

/// Returns a forecast for each node; none unless [`is_rehearsed`].
pub(super) fn run(launch: &Launch, config: &Config, instance: &Instance) -> Vec<Forecast> {
    if !is_rehearsed(config) {
        return Vec::new();
    }
    let login = Login::configured(launch, config);
    let (nodes, servers) = survey::read_all(&login, &config.backends());
    let mut tracker = Tracker::with_record(instance.record.clone());
    let findings = tracker.round(&nodes, None, &replication::rules(config), clock::current_second());
    let is_standby = |server: &&SurveyedServer| {
        findings
            .probes
            .iter()
            .any(|(id, probe)| *id == server.id() && probe.timeline_state == TimelineState::Standby)
    };
    let primary = servers.iter().find(|server| Some(server.id()) == findings.new_primary.flatten());
    let cluster = primary.map(|primary| {
        let cluster = Cluster {
            config,
            nodes: &nodes,
            record: tracker.record(),
            detached: &instance.status.detached,
            primary,
            standbys: servers.iter().filter(is_standby).collect(),
            links: BTreeMap::new(),
        };
        Cluster { links: link::test_all(&login, &cluster), ..cluster }
    });
    let forecasts = nodes.iter().map(|node| outage::forecast(cluster.as_ref(), node));
    forecasts.map(|forecast| Forecast { problems: merge(forecast.problems), ..forecast }).collect()
}
