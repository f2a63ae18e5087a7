//! State machine of the health check of one node.
//! Decides when to check, how to rate a login attempt, and when the node has failed.
//!
//! Uses no socket, clock or shared memory: time, node status and results of attempts go in; steps, reports
//! and counters come out. `daemon::checks::health_check` makes the attempts and carries out the reports.

mod outcome;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant, SystemTime};

use base::log::{Level, Line};
use base::sys::clock;
use base::types::NodeId;
use state::config::{Backend, Config};
use state::shm::{HealthRow, NodeStatus, latency_class};

pub use outcome::Outcome;

/// Parameters of the health check of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    /// `health_check_period`; `None` disables the check.
    pub period: Option<Duration>,
    /// `health_check_max_retries`.
    pub max_retries: u64,
    /// `health_check_retry_delay`.
    pub retry_delay: Duration,
    /// False if `backend_flag` contains DISALLOW_TO_FAILOVER.
    pub allow_to_failover: bool,
}

impl Rules {
    /// Takes the parameters for this node from the configuration.
    pub fn configured(config: &Config, backend: &Backend) -> Rules {
        Rules {
            period: *config.health_check_period.get(backend.id),
            max_retries: u64::try_from(*config.health_check_max_retries.get(backend.id)).unwrap_or(0),
            retry_delay: *config.health_check_retry_delay.get(backend.id),
            allow_to_failover: backend.allow_to_failover,
        }
    }
}

/// A point in time, by the monotonic clock and by the system clock.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    pub at: Instant,
    pub wall: SystemTime,
}

/// Next step of the health check process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Wait for this long; `None`: until the configuration or the node's status changes.
    Wait(Option<Duration>),
    /// Make an attempt.
    Probe,
    /// Mark the request in `backend_down_request` as done, because the node is detached.
    MarkRequestDone,
}

/// Result to report.
#[derive(Debug, Clone)]
pub enum Report {
    Line(Line),
    /// The node has failed, for this reason.
    Failed(String),
    /// The node is healthy, but in quarantine or not yet marked as up.
    Healthy,
}

/// Interval at which the node's status is checked while it may be detached by another process.
const STATUS_CHECK_INTERVAL: Duration = Duration::from_millis(500);

const REFUSAL_HINT: &str = "Check health_check_user, health_check_password (or pool_passwd) and health_check_database, \
    and pg_hba.conf of the server.";
const FAILED_LOGIN_HINT: &str =
    "An open connection still answers. Check the load and the authentication of the server.";

/// Health check of one node.
#[derive(Debug)]
pub struct Checker {
    node: NodeId,
    stage: Stage,
    counts: HealthRow,
    /// The failed login that was logged last.
    logged_refusal: Option<String>,
    /// The last failure was requested by a test in `backend_down_request`.
    declared_down: bool,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    /// Between two checks; the time is the end of the last one, `None` before the first.
    Resting(Option<Instant>),
    /// A login attempt is in progress.
    Probing(Round),
    /// Between two attempts of a check; the time is the end of the failed one.
    Pausing(Round, Instant),
}

#[derive(Debug, Clone, Copy)]
struct Round {
    begun: Instant,
    retries: u64,
}

impl Checker {
    /// Starts with an immediate check. `counts` are the counters of the previous health check process.
    pub fn new(node: NodeId, counts: HealthRow) -> Checker {
        Checker { node, stage: Stage::Resting(None), counts, logged_refusal: None, declared_down: false }
    }

    /// Counters for `SHOW POOL_HEALTH_CHECK_STATS`.
    pub fn counts(&self) -> &HealthRow {
        &self.counts
    }

    /// Logs a refused login again; called after a reload.
    pub fn forget_refusal(&mut self) {
        self.logged_refusal = None;
    }

    /// Ends the pause between two checks. The retries of a check keep their delay.
    pub fn hurry(&mut self) {
        if let Stage::Resting(since) = &mut self.stage {
            *since = None;
        }
    }

    /// Discards the current check, because the attempt could not be made.
    /// That tells nothing about the node.
    pub fn abandon(&mut self, now: Moment) {
        if let Stage::Probing(_) = self.stage {
            self.counts.total = self.counts.total.saturating_sub(1);
            self.stage = Stage::Resting(Some(now.at));
        }
    }

    /// Returns the next step. `status` is the current status of the node.
    pub fn step(&mut self, now: Moment, status: NodeStatus, rules: &Rules) -> Step {
        match self.stage {
            Stage::Resting(_) if self.declared_down && is_detached(status) => {
                self.declared_down = false;
                Step::MarkRequestDone
            }
            Stage::Resting(since) => self.next_check(now, since, status, rules),
            Stage::Probing(_) => Step::Wait(None),
            // The node was detached by another process, or the check was disabled.
            Stage::Pausing(round, _) if is_detached(status) || rules.period.is_none() => {
                self.count_failure(now);
                self.finish(now, round);
                self.step(now, status, rules)
            }
            Stage::Pausing(round, since) => match left(since, rules.retry_delay, now.at) {
                Some(left) => Step::Wait(Some(left.min(STATUS_CHECK_INTERVAL))),
                None => {
                    self.stage = Stage::Probing(round);
                    Step::Probe
                }
            },
        }
    }

    fn next_check(&mut self, now: Moment, since: Option<Instant>, status: NodeStatus, rules: &Rules) -> Step {
        let Some(period) = rules.period else { return Step::Wait(None) };
        if let Some(left) = since.and_then(|since| left(since, period, now.at)) {
            return Step::Wait(Some(if self.declared_down { left.min(STATUS_CHECK_INTERVAL) } else { left }));
        }

        self.counts.total += 1;
        if is_detached(status) {
            self.counts.skip += 1;
            self.counts.last = clock::to_unix_seconds(now.wall);
            self.counts.last_skip = clock::to_unix_seconds(now.wall);
            self.stage = Stage::Resting(Some(now.at));
            return Step::Wait(Some(period));
        }

        self.stage = Stage::Probing(Round { begun: now.at, retries: 0 });
        Step::Probe
    }

    /// Handles the result of a login attempt.
    pub fn outcome(
        &mut self,
        outcome: Outcome,
        now: Moment,
        status: NodeStatus,
        rules: &Rules,
    ) -> Vec<Report> {
        let Stage::Probing(round) = self.stage else {
            debug_assert!(false, "each result belongs to an attempt");
            return Vec::new();
        };
        match outcome {
            Outcome::LoggedIn => self.logged_in(now, round, status),
            Outcome::Refused(text) => {
                self.without_login(now, round, format!("the login was refused: {text}"), REFUSAL_HINT)
            }
            Outcome::LoginFailed(text) => {
                self.without_login(now, round, format!("could not log in: {text}"), FAILED_LOGIN_HINT)
            }
            Outcome::Failed { reason, timed_out } => {
                self.declared_down = false;
                self.failed(now, round, (&reason, timed_out), status, rules)
            }
            Outcome::NotMade(reason) => {
                self.abandon(now);
                let text = format!("could not check the health of node {}: {reason}", self.node);
                vec![Report::Line(Line::new(Level::Warning, text))]
            }
            Outcome::DeclaredDown => {
                self.declared_down = true;
                self.failed(now, round, ("declared down in backend_down_request", false), status, rules)
            }
        }
    }

    fn logged_in(&mut self, now: Moment, round: Round, status: NodeStatus) -> Vec<Report> {
        self.counts.success += 1;
        self.counts.last_success = clock::to_unix_seconds(now.wall);
        self.logged_refusal = None;
        self.declared_down = false;
        let mut reports = self.succeeded(round);
        // Without replication checks and sessions, nothing else marks a new node as up.
        if matches!(status, NodeStatus::Waiting | NodeStatus::Quarantine) {
            reports.push(Report::Healthy);
        }
        self.finish(now, round);
        reports
    }

    /// Handles a failed login to a running server. The node stays attached, because other logins or the open connections may work.
    /// It still counts as a failure, because the check was not completed.
    fn without_login(&mut self, now: Moment, round: Round, text: String, hint: &str) -> Vec<Report> {
        self.count_failure(now);
        self.declared_down = false;
        let mut reports = self.succeeded(round);
        if self.logged_refusal.as_ref() != Some(&text) {
            let line = Line::new(Level::Warning, format!("health check of node {}: {text}", self.node))
                .detail("The server is running, so the node stays in use.")
                .hint(hint);
            reports.push(Report::Line(line));
            self.logged_refusal = Some(text);
        }
        self.finish(now, round);
        reports
    }

    fn failed(
        &mut self,
        now: Moment,
        mut round: Round,
        (reason, timed_out): (&str, bool),
        status: NodeStatus,
        rules: &Rules,
    ) -> Vec<Report> {
        let node = self.node;
        let log = |text: String| Report::Line(Line::new(Level::Log, text).detail(reason));
        let gone = is_detached(status) || rules.period.is_none();
        if round.retries < rules.max_retries && !gone {
            round.retries += 1;
            self.counts.retry += 1;
            self.stage = Stage::Pausing(round, now.at);
            return vec![log(format!("health check retrying on DB node: {node} (round:{})", round.retries))];
        }

        self.count_failure(now);
        self.finish(now, round);
        // The node was detached during the attempt, or the check was disabled: no failover is requested.
        if gone {
            return Vec::new();
        }
        if !rules.allow_to_failover {
            return vec![log(format!(
                "health check failed on node {node} but failover is disallowed for the node"
            ))];
        }

        let timer = u8::from(timed_out);
        let failed = log(format!("health check failed on node {node} (timeout:{timer})"));
        // A node in quarantine is out of use already. It is checked only to notice its return.
        if status == NodeStatus::Quarantine {
            let text = format!("health check failed on quarantine node {node} (timeout:{timer})");
            return vec![failed, Report::Line(Line::new(Level::Log, text).detail("ignoring.."))];
        }
        vec![failed, Report::Failed(format!("health check: {reason}"))]
    }

    fn succeeded(&self, round: Round) -> Vec<Report> {
        let text = || format!("health check retrying on DB node: {} succeeded", self.node);
        let line = (round.retries > 0).then(|| Report::Line(Line::new(Level::Log, text())));
        line.into_iter().collect()
    }

    fn count_failure(&mut self, now: Moment) {
        self.counts.fail += 1;
        self.counts.last_fail = clock::to_unix_seconds(now.wall);
    }

    fn finish(&mut self, now: Moment, round: Round) {
        let counts = &mut self.counts;
        let lasted = now.at.saturating_duration_since(round.begun);
        let took = u64::try_from(lasted.as_millis()).unwrap_or(u64::MAX);
        let micros = u64::try_from(lasted.as_micros()).unwrap_or(u64::MAX);
        counts.micros = counts.micros.saturating_add(micros);
        counts.classes[latency_class(micros)] += 1;

        let is_first = counts.success + counts.fail == 1;
        counts.last = clock::to_unix_seconds(now.wall);
        counts.duration = counts.duration.saturating_add(took);
        counts.max_duration = counts.max_duration.max(took);
        counts.min_duration = if is_first { took } else { counts.min_duration.min(took) };
        counts.max_retry = counts.max_retry.max(round.retries);
        self.stage = Stage::Resting(Some(now.at));
    }
}

/// True if the node is detached and needs no check.
/// A node in quarantine is checked, so that it can return.
fn is_detached(status: NodeStatus) -> bool {
    matches!(status, NodeStatus::Down | NodeStatus::Unused)
}

/// Returns the rest of a period that began at `since`; `None` if it is over.
fn left(since: Instant, whole: Duration, now: Instant) -> Option<Duration> {
    let left = whole.saturating_sub(now.saturating_duration_since(since));
    (!left.is_zero()).then_some(left)
}
