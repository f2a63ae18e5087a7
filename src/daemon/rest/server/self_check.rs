//! Runs the checks of `bctl doctor` in a thread. They log in as each user, so requests share their result.

use std::ffi::OsStr;
use std::io;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::doctor::{self, Diagnosis, LiveChange, LiveRefusal, LiveReports, Problem};
use crate::rest::{Findings, Forecast, PendingChanges};
use crate::supervisor::{Launch, Program};
use admin::ipc::child_context::ChildContext;
use state::config::{self, Config};

/// Time between checks without problems and events.
const INTERVAL: Duration = Duration::from_secs(300);

/// Time between checks while there are problems.
const INTERVAL_WITH_PROBLEMS: Duration = Duration::from_secs(60);

/// Time between checks if there was an event, such as a reload or a failover.
const INTERVAL_AFTER_EVENT: Duration = Duration::from_secs(5);

/// Time for which a result that is due is still shown, until the next one replaces it.
const GRACE: Duration = Duration::from_secs(30);

/// Time for which the metrics still show a result that is due. They are read less often than the dashboard.
const METRICS_GRACE: Duration = Duration::from_secs(360);

/// A function of `doctor`. It gets the configuration that is in force.
type Check = fn(&Launch, &Config, LiveReports) -> Diagnosis;

/// All checks for the dashboard, and only the rehearsal for the metrics.
#[derive(Default)]
pub(super) struct SelfCheck {
    all: Repeated,
    rehearsal: Repeated,
}

impl SelfCheck {
    /// Returns the last result, and starts a check if one is due.
    pub(super) fn report(&mut self, context: &ChildContext, is_operator: bool) -> io::Result<Findings> {
        let found = self.all.poll(context, GRACE, |launch, _, live| doctor::diagnose(launch, live, false))?;
        let mut rehearsal = found.map(Diagnosis::report_forecasts).unwrap_or_default();
        if !is_operator {
            for forecast in &mut rehearsal {
                forecast.problems.clear();
                forecast.unknown.clear();
            }
        }
        let problems = match found {
            Some(found) if is_operator => found.problems.iter().map(Problem::report).collect(),
            _ => Vec::new(),
        };
        Ok(Findings { count: found.map(|found| found.problems.len()), problems, rehearsal })
    }

    /// Returns the last forecasts, or none if they are unknown. Starts a rehearsal if one is due.
    pub(super) fn rehearse(&mut self, context: &ChildContext) -> Vec<Forecast> {
        let found = self.rehearsal.poll(context, METRICS_GRACE, doctor::rehearse);
        found.ok().flatten().map(Diagnosis::report_forecasts).unwrap_or_default()
    }
}

/// The last check, and the running one.
#[derive(Default)]
struct Repeated {
    /// Start of the last check.
    started: Option<Instant>,
    /// Number of events at that time. Incidents do not count: the logins of a check would add to the trouble.
    last_event: u64,
    running: Option<JoinHandle<Diagnosis>>,
    found: Option<Diagnosis>,
}

impl Repeated {
    fn poll(
        &mut self,
        context: &ChildContext,
        grace: Duration,
        check: Check,
    ) -> io::Result<Option<&Diagnosis>> {
        if let Some(thread) = self.running.take_if(|thread| thread.is_finished()) {
            self.found = thread.join().ok();
        }
        let last_event = context.segment.events.state_changes();
        let interval = match self.found.as_ref().map(|found| found.problems.as_slice()) {
            _ if last_event != self.last_event => INTERVAL_AFTER_EVENT,
            Some([]) => INTERVAL,
            _ => INTERVAL_WITH_PROBLEMS,
        };
        let age = self.started.map_or(Duration::MAX, |at| at.elapsed());
        if age > interval + grace {
            self.found = None;
        }
        if age >= interval && self.running.is_none() && !context.segment.nodes.is_asleep() {
            self.running = Some(start(context, check)?);
            self.started = Some(Instant::now());
            self.last_event = last_event;
        }
        Ok(self.found.as_ref())
    }
}

fn start(context: &ChildContext, check: Check) -> io::Result<JoinHandle<Diagnosis>> {
    let launch = Launch {
        config_path: context.config_path.clone(),
        hba: context.files.hba.clone(),
        pcp: context.files.pcp.clone(),
        key_path: Some(context.files.key.clone()),
        // Relative paths begin at the working directory of this process.
        foreground: true,
        is_container: false,
        greeting: String::new(),
        login_link: None,
        derived_files: None,
        unseen_nodes: Vec::new(),
        ends_with_terminal: false,
        debug: false,
        discard_status: false,
        program: Program::new(OsStr::new("")),
        notifier: Default::default(),
    };
    let changes = PendingChanges::from(config::pending_changes(&context.config, &context.config_path, false));
    let pending = changes.parameters.into_iter();
    let live = LiveReports {
        // The report on statements has the reasons why they are not prepared.
        statements: None,
        // The report on the nodes has their faults.
        nodes: Vec::new(),
        // The report on the gain has its advice.
        gain_warning: None,
        standbys: None,
        // The status has them.
        incidents: None,
        refusal: context.segment.nodes.refusal().map(|row| LiveRefusal {
            reason: row.reason.to_string(),
            candidate: row.candidate.and_then(|node| node.try_into().ok()),
        }),
        pending: pending.map(|it| LiveChange { name: it.name, needs_restart: it.needs_restart }).collect(),
        work_dir: Some(context.files.work_dir.clone()),
        // The report on the pools has their number.
        saturated_workers: None,
        is_unattended: true,
        is_service_running: true,
    };
    let config = Config::clone(&context.config);
    thread::Builder::new().spawn(move || check(&launch, &config, live))
}
