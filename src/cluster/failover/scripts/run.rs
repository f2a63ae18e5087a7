//! One run of a script or server task, with its log messages.

use std::time::Duration;

use super::server_task::ServerTask;
use crate::failover::request::{Action, Command, ScriptEnd, ScriptId};
use crate::failover::step::Step;
use base::log::Level;
use base::types::NodeId;
use state::shm::CountedFailure;

/// Interval of log messages about a script that is still running.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A running script or server task.
#[derive(Clone, Debug)]
pub(super) struct Run {
    pub(super) id: ScriptId,
    pub(super) kind: RunKind,
    since: Duration,
    next_progress_log: Duration,
}

#[derive(Clone, Debug)]
pub(in crate::failover) enum RunKind {
    Script(Command, NodeId),
    Task(ServerTask),
}

impl RunKind {
    fn failure(&self) -> CountedFailure {
        match self {
            RunKind::Script(Command::Failover, _) => CountedFailure::FailoverCommand,
            RunKind::Script(Command::Failback, _) => CountedFailure::FailbackCommand,
            RunKind::Script(Command::FollowPrimary, _) => CountedFailure::FollowPrimaryCommand,
            RunKind::Task(_) => CountedFailure::FailoverBySql,
        }
    }
}

impl Run {
    pub(super) fn new(id: ScriptId, kind: RunKind, now: Duration) -> Run {
        Run { id, kind, since: now, next_progress_log: now + PROGRESS_LOG_INTERVAL }
    }

    pub(super) fn name(&self) -> String {
        match &self.kind {
            RunKind::Script(command, node) => format!("{} for node {node}", command.name()),
            RunKind::Task(task) => task.to_string(),
        }
    }

    /// Returns when a script is no longer waited for. Tasks have limits of their own.
    pub(super) fn deadline(&self, limit: Duration) -> Option<Duration> {
        matches!(self.kind, RunKind::Script(..)).then(|| self.since + limit)
    }

    pub(super) fn next_progress_log(&self) -> Duration {
        self.next_progress_log
    }

    /// Logs that the run goes on, if that is due.
    pub(super) fn log_progress(&mut self, step: &mut Step) {
        let now = step.now();
        if self.next_progress_log <= now {
            self.next_progress_log = now + PROGRESS_LOG_INTERVAL;
            let seconds = now.saturating_sub(self.since).as_secs();
            step.log(Level::Log, format!("{} is still running after {seconds} s", self.name()));
        }
    }

    pub(super) fn terminate(&self, step: &mut Step, level: Level, why: &str) {
        step.log(level, format!("terminating {}: {why}", self.name()));
        step.act(Action::End(self.id));
    }

    /// Logs how the run has ended, and counts a failure.
    pub(super) fn report_end(&self, step: &mut Step, end: &ScriptEnd) {
        let name = self.name();
        let took = step.now().saturating_sub(self.since).as_secs_f64();
        match end {
            ScriptEnd::Exited(0) | ScriptEnd::Chose(_) => {
                step.log(Level::Log, format!("{name} succeeded after {took:.1} s"));
            }
            ScriptEnd::Exited(status) => {
                step.log(Level::Warning, format!("{name} failed: exit status {status} after {took:.1} s"));
            }
            ScriptEnd::Killed(signal) => {
                step.log(Level::Warning, format!("{name} was killed by signal {signal} after {took:.1} s"));
            }
            ScriptEnd::NotStarted(why) => {
                step.log(Level::Warning, format!("{name} could not be started: {why}"))
            }
            ScriptEnd::Failed(why) => {
                step.log(Level::Warning, format!("{name} failed after {took:.1} s: {why}"))
            }
            ScriptEnd::Refused(_) => {}
            ScriptEnd::Unable(why) => step.log(Level::Log, format!("{name} is not possible: {why}")),
        }
        if !matches!(end, ScriptEnd::Exited(0) | ScriptEnd::Chose(_) | ScriptEnd::Unable(_)) {
            step.act(Action::CountFailure(self.kind.failure()));
        }
    }
}
