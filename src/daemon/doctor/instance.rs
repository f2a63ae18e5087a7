//! The knowledge of pgbalancer itself: its files in `work_dir`, and the reports of a running instance.

use std::io::ErrorKind;
use std::path::PathBuf;

use serde::Deserialize;

use super::Problem;
use super::ties::LiveStatement;
use crate::supervisor::Launch;
use admin::{NodeFault, StandbyUse};
use base::sys::{clock, host, state_file};
use base::types::NodeId;
use cluster::promotion::Record;
use cluster::status_file::{self, SavedStatus};
use state::config::{Config, WorkFile};
use state::shm::EventKind;

/// Parts of the REST API's responses, with facts that one query of the servers cannot show.
#[derive(Debug, Default, Deserialize)]
pub struct LiveReports {
    pub nodes: Vec<LiveNode>,
    pub statements: Option<Vec<LiveStatement>>,
    pub saturated_workers: Option<u64>,
    pub refusal: Option<LiveRefusal>,
    pub pending: Vec<LiveChange>,
    pub gain_warning: Option<String>,
    pub standbys: Option<StandbyUse>,
    pub incidents: Option<Vec<LiveIncident>>,
    /// Set if the instance is known to use the checked file.
    pub work_dir: Option<PathBuf>,
    /// The instance checks itself, so no user can enter a passphrase.
    #[serde(skip)]
    pub is_unattended: bool,
    /// The checked file is a further cluster of a service that has answered.
    #[serde(skip)]
    pub is_service_running: bool,
}

/// An open incident.
#[derive(Debug, Deserialize)]
pub struct LiveIncident {
    kind: String,
    summary: String,
    cause: String,
}

/// A value in the file that is not in force.
#[derive(Debug, Deserialize)]
pub struct LiveChange {
    pub name: String,
    pub(crate) needs_restart: bool,
}

#[derive(Debug, Deserialize)]
pub struct LiveNode {
    id: NodeId,
    host: String,
    port: u16,
    state: String,
}

#[derive(Debug, Deserialize)]
pub struct LiveRefusal {
    pub reason: String,
    pub(crate) candidate: Option<NodeId>,
}

/// State of the pgbalancer that uses the configuration; empty if it has never run.
#[derive(Debug, Default)]
pub(super) struct Instance {
    pub(super) record: Record,
    /// `work_dir`, if the instance is known to run.
    pub(super) running_in: Option<PathBuf>,
    /// Note on workers that lack CPU time.
    pub(super) saturation: Option<String>,
    pub(super) status: SavedStatus,
    /// Those with the most time come first.
    pub(super) statements: Vec<LiveStatement>,
    pub(super) refusal: Option<LiveRefusal>,
    /// Suggestions for costly checks, and for reads that run on the primary.
    pub(super) advice: Vec<String>,
}

impl Instance {
    /// Reads the state, and returns it with the problems that it shows by itself.
    pub(super) fn read(launch: &Launch, config: &Config, live: LiveReports) -> (Instance, Vec<Problem>) {
        let mut instance = Instance::default();
        let mut problems = Vec::new();
        let unreadable =
            |text| Problem::new(text, "run this check as the user of pgbalancer, or repair the file");
        let uses_file = live.work_dir.is_some();
        if uses_file {
            // A new profile changes dozens of defaults, and one restart applies them all.
            let has_new_profile = live.pending.iter().any(|change| change.name == "profile");
            let is_implied =
                |change: &&LiveChange| has_new_profile && change.needs_restart && change.name != "profile";
            problems.extend(live.pending.iter().filter(|change| !is_implied(change)).map(|change| {
                let fix = if change.needs_restart { "restart pgbalancer" } else { "bctl reload" };
                Problem::new(format!("the value of {} in the file is not in force", change.name), fix)
            }));
        }
        let directory = live.work_dir.unwrap_or_else(|| launch.working_path(&config.work_dir));
        if uses_file || live.is_service_running {
            instance.running_in = Some(directory.clone());
        }
        match Record::load(&directory.join(WorkFile::PrimaryRecord.name())) {
            // The record is not kept up to date while another program names the primary.
            Ok(_) if config.has_external_manager() => {}
            Ok(record) => instance.record = record,
            Err(text) => problems.push(unreadable(text)),
        }
        instance.record.note_time(clock::current_second());
        let path = directory.join(WorkFile::Status.name());
        match state_file::read(&path, status_file::MAX_BYTES) {
            Ok(bytes) => instance.status = status_file::read(&bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => problems.push(unreadable(format!("could not read {}: {error}", path.display()))),
        }
        // The instance that has answered may serve another cluster.
        let backends = config.backends();
        let configured = backends.iter().map(|backend| (backend.id, &backend.hostname, backend.port));
        if uses_file || configured.eq(live.nodes.iter().map(|node| (node.id, &node.host, node.port))) {
            instance.statements = live.statements.unwrap_or_default();
            if let Some(saturated @ 1..) = live.saturated_workers {
                let workers = usize::try_from(config.num_init_children).unwrap_or(1);
                instance.saturation = Some(saturation_note(saturated, workers, host::processors()));
            }
            instance.refusal = live.refusal;
            let moved =
                live.incidents.into_iter().flatten().filter(|it| it.kind == EventKind::OtherInstance.name());
            instance.advice.extend(live.gain_warning);
            instance.advice.extend(live.standbys.filter(|it| it.obstacle.is_some()).map(|it| it.to_string()));
            instance.advice.extend(moved.map(|it| format!("{}. {}", it.summary, it.cause)));
            problems.extend(live.nodes.iter().filter_map(|node| disk_problem(node, live.nodes.len() > 1)));
        }
        (instance, problems)
    }
}

fn disk_problem(node: &LiveNode, has_others: bool) -> Option<Problem> {
    let fault =
        [NodeFault::DiskStalled, NodeFault::DiskFull].into_iter().find(|it| it.name() == node.state)?;
    let alternative = if has_others { ", or stop the server, so that another one takes over" } else { "" };
    let fix = format!("repair the disk on {}{alternative}", node.host);
    Some(Problem::of_node(node.id, format!("the server {}", fault.describe()), fix))
}

fn saturation_note(saturated: u64, workers: usize, processors: usize) -> String {
    let remedy = if workers < processors {
        let more = (2 * workers).min(processors);
        format!(
            "Set num_init_children = {more} and run \"pgbalancer --upgrade\", which applies it without a stop"
        )
    } else {
        "This host has no processor for a further worker: add processors, or a second instance".to_owned()
    };
    format!("saturated workers in the last hour: {saturated}, each with nearly a whole processor. {remedy}")
}

#[test]
fn saturation_note_suggests_no_more_workers_than_processors() {
    assert!(saturation_note(1, 2, 3).contains("num_init_children = 3 and run \"pgbalancer --upgrade\""));
    assert!(saturation_note(2, 2, 2).contains("no processor for a further worker"));
}
