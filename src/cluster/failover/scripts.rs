//! Queue of failover scripts and server tasks.
//! One runs at a time; a hung script is logged, and no longer waited for after a time limit.

use std::collections::VecDeque;
use std::time::Duration;

use super::command::{PlaceholderNodes, expand};
use super::manager::{Manager, PreviousRoles};
use super::node::{Node, Rules};
use super::request::{Action, Command, Script, ScriptEnd, ScriptId};
use super::server_task::ServerTask;
use base::log::Level;
use base::types::NodeId;
use state::shm::CountedFailure;

/// Interval of log messages about a script that is still running.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Time limit of a script if `search_primary_node_timeout` is unlimited.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum number of abandoned scripts; beyond it the oldest is terminated.
const MAX_ABANDONED: usize = 8;

/// Waiting and running scripts.
#[derive(Debug, Default)]
pub(super) struct Scripts {
    last: ScriptId,
    waiting: VecDeque<Work>,
    /// Work that waits for the promotion permit.
    pub(super) postponed: Vec<Work>,
    running: Option<Run>,
    /// Abandoned scripts, which exceeded their time limit and are still running.
    abandoned: Vec<Run>,
    pub(super) follow: Option<Follow>,
    pub(super) following: Option<Run>,
    /// [`ServerTask::Repair`] or [`ServerTask::SetQuorum`]. No other work waits for it.
    pub(super) repairing: Option<Run>,
}

/// Work that waits for earlier scripts.
#[derive(Clone, Debug)]
pub(super) enum Work {
    Script(Job),
    Task(ServerTask),
}

/// A script to run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Job {
    pub(super) command: Command,
    pub(super) node: NodeId,
    /// Main node and primary before the change.
    pub(super) main: Option<NodeId>,
    pub(super) primary: Option<NodeId>,
    /// Node to report as the new main node, if it is still usable.
    pub(super) target: Option<NodeId>,
}

/// Nodes that must be set up as standbys of a new primary.
#[derive(Debug)]
pub(super) struct Follow {
    pub(super) nodes: VecDeque<NodeId>,
    pub(super) primary: NodeId,
    pub(super) before: PreviousRoles,
    pub(super) has_begun: bool,
}

/// A running script or server task.
#[derive(Clone, Debug)]
pub(super) struct Run {
    id: ScriptId,
    kind: RunKind,
    since: Duration,
    next_progress_log: Duration,
}

#[derive(Clone, Debug)]
pub(super) enum RunKind {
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

    fn name(&self) -> String {
        match &self.kind {
            RunKind::Script(command, node) => format!("{} for node {node}", command.name()),
            RunKind::Task(task) => task.to_string(),
        }
    }

    /// True for a script that is no longer waited for after a time limit. Tasks have limits of their own.
    fn has_timeout(&self) -> bool {
        matches!(self.kind, RunKind::Script(..))
    }

    /// Returns the periodic log message, if it is due.
    fn progress_message(&mut self, now: Duration) -> Option<String> {
        if self.next_progress_log > now {
            return None;
        }
        self.next_progress_log = now + PROGRESS_LOG_INTERVAL;
        Some(format!("{} is still running after {} s", self.name(), now.saturating_sub(self.since).as_secs()))
    }
}

impl Scripts {
    /// True if no failover or failback script is running or waiting.
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_none() && self.waiting.is_empty()
    }

    /// True while `follow_primary_command` is running or waiting.
    pub(super) fn is_following(&self) -> bool {
        self.follow.is_some() || self.following.is_some()
    }

    /// True while `failover_command` runs, so that a standby may be about to become the primary.
    pub(super) fn is_failing_over(&self) -> bool {
        self.running.as_ref().is_some_and(|run| matches!(run.kind, RunKind::Script(Command::Failover, _)))
    }

    pub(super) fn are_all_idle(&self) -> bool {
        self.is_idle() && !self.is_following()
    }

    pub(super) fn add(&mut self, job: Job) {
        self.waiting.push_back(Work::Script(job));
    }

    pub(super) fn add_task(&mut self, task: ServerTask) {
        self.waiting.push_back(Work::Task(task));
    }

    /// Adds a task that runs before the others.
    pub(super) fn add_first(&mut self, task: ServerTask) {
        self.waiting.push_front(Work::Task(task));
    }

    /// Puts the postponed work at the head of the queue.
    pub(super) fn resume_postponed(&mut self) {
        self.postponed.drain(..).rev().for_each(|work| self.waiting.push_front(work));
    }

    /// Removes the waiting `failover_command` for this node.
    pub(super) fn drop_failover(&mut self, node: NodeId) {
        let is_it = |job: &Job| job.command == Command::Failover && job.node == node;
        self.waiting.retain(|work| !matches!(work, Work::Script(job) if is_it(job)));
    }

    /// Forgets the running task if it matches, and returns its ID.
    pub(super) fn take_task(&mut self, which: impl Fn(&ServerTask) -> bool) -> Option<ScriptId> {
        let is_it = |run: &mut Run| matches!(&run.kind, RunKind::Task(task) if which(task));
        self.running.take_if(is_it).map(|run| run.id)
    }

    /// True while a standby is being chosen or promoted by SQL.
    pub(super) fn is_promoting_by_sql(&self) -> bool {
        let running = self.running.as_ref().map(|run| &run.kind);
        matches!(running, Some(RunKind::Task(ServerTask::Replace(_) | ServerTask::Promote { .. })))
    }

    /// True while a script or task makes this node a standby of a new primary.
    pub(super) fn is_repointing(&self, node: NodeId) -> bool {
        self.following.as_ref().is_some_and(|run| match &run.kind {
            RunKind::Task(ServerTask::Follow { nodes, primary }) => nodes.contains(&node) || *primary == node,
            RunKind::Script(_, id) => *id == node,
            RunKind::Task(_) => false,
        })
    }

    pub(super) fn next_id(&mut self) -> ScriptId {
        self.last += 1;
        self.last
    }

    pub(super) fn drop_waiting(&mut self) {
        self.waiting.clear();
        self.postponed.clear();
        self.follow = None;
    }

    pub(super) fn due(&self, rules: &Rules) -> Option<Duration> {
        let words = self
            .running
            .iter()
            .chain(&self.following)
            .chain(&self.repairing)
            .chain(&self.abandoned)
            .map(|run| run.next_progress_log);
        let running = self.running.as_ref().filter(|run| run.has_timeout());
        let timeout = running.map(|run| run.since + script_timeout(rules));
        words.chain(timeout).min()
    }
}

/// Time limit of a script. After it, the search for a new primary starts with the same limit again.
fn script_timeout(rules: &Rules) -> Duration {
    rules.search_primary_node_timeout.unwrap_or(DEFAULT_TIMEOUT)
}

impl Manager {
    /// Starts the next script or server task, if none is running.
    pub(super) fn run_scripts(&mut self) {
        self.end_needless_task();
        while self.scripts.running.is_none() {
            let Some(work) = self.scripts.waiting.pop_front() else { return };
            let Some(work) = self.admit(work) else { continue };
            self.scripts.running = match work {
                Work::Script(job) => self.start_job(job),
                // A failover by SQL may have waited in the queue. It is dropped if a primary was found
                // meanwhile, or if earlier work has promoted a node that the replication check has yet to
                // confirm.
                Work::Task(ServerTask::Replace(_)) if self.primary.is_some() => None,
                Work::Task(ServerTask::Replace(task)) if self.successor.is_some() && !task.accepts_loss => {
                    None
                }
                Work::Task(task) => Some(self.start_task(task)),
            };
        }
    }

    /// Starts the script of a job, or the server task that replaces it.
    fn start_job(&mut self, job: Job) -> Option<Run> {
        let template = match job.command {
            Command::Failback => self.rules.failback_command.clone(),
            _ => self.rules.failover_command.clone(),
        };
        if template.is_empty() {
            if job.command != Command::Failover {
                return None;
            }
            let task = self.sql_failover(job.target)?;
            return Some(self.start_task(task));
        }
        let target = job.target.filter(|id| self.node(*id).is_some_and(Node::is_usable));
        let line = expand(&template, &self.placeholder_nodes(job, target.or_else(|| self.main()))?);
        Some(self.start(job.command, job.node, line))
    }

    /// Returns the command line that restarts the primary as a standby of another node.
    pub(super) fn restart_line(&self, old: NodeId, new: NodeId) -> String {
        let job = Job {
            command: Command::Failover,
            node: old,
            main: self.main(),
            primary: Some(old),
            target: None,
        };
        let nodes = self.placeholder_nodes(job, Some(new));
        nodes.map(|nodes| expand(&self.rules.server_restart_command, &nodes)).unwrap_or_default()
    }

    pub(super) fn run_follow(&mut self, id: NodeId) {
        let Some(Follow { primary, before, .. }) = self.scripts.follow else { return };
        let job = Job {
            command: Command::FollowPrimary,
            node: id,
            main: before.main,
            primary: before.primary,
            target: None,
        };
        let Some(nodes) = self.placeholder_nodes(job, Some(primary)) else { return };
        let line = expand(&self.rules.follow_primary_command, &nodes);
        self.scripts.following = Some(self.start(Command::FollowPrimary, id, line));
    }

    fn placeholder_nodes(&self, job: Job, new_main: Option<NodeId>) -> Option<PlaceholderNodes<'_>> {
        Some(PlaceholderNodes {
            node: self.node(job.node)?,
            new_main: new_main.and_then(|id| self.node(id)),
            old_main: job.main,
            old_primary: job.primary.and_then(|id| self.node(id)),
        })
    }

    fn start(&mut self, command: Command, node: NodeId, line: String) -> Run {
        let id = self.scripts.next_id();
        self.log(Level::Log, format!("execute command: {line}"));
        self.act(Action::Run(Script { id, command, node, line }));
        Run::new(id, RunKind::Script(command, node), self.now)
    }

    pub(super) fn script_ended(&mut self, id: ScriptId, end: &ScriptEnd) {
        let is_it = |run: &mut Run| run.id == id;
        let scripts = &mut self.scripts;
        let run = scripts.running.take_if(is_it).or_else(|| scripts.following.take_if(is_it));
        let run = run.or_else(|| scripts.repairing.take_if(is_it)).or_else(|| {
            let at = scripts.abandoned.iter().position(|run| run.id == id)?;
            Some(scripts.abandoned.remove(at))
        });
        let Some(run) = run else { return };
        let name = run.name();
        let took = self.now.saturating_sub(run.since).as_secs_f64();
        match end {
            ScriptEnd::Exited(0) | ScriptEnd::Chose(_) => {
                self.log(Level::Log, format!("{name} succeeded after {took:.1} s"));
            }
            ScriptEnd::Exited(status) => {
                self.log(Level::Warning, format!("{name} failed: exit status {status} after {took:.1} s"));
            }
            ScriptEnd::Killed(signal) => {
                self.log(Level::Warning, format!("{name} was killed by signal {signal} after {took:.1} s"));
            }
            ScriptEnd::NotStarted(why) => {
                self.log(Level::Warning, format!("{name} could not be started: {why}"))
            }
            ScriptEnd::Failed(why) => {
                self.log(Level::Warning, format!("{name} failed after {took:.1} s: {why}"))
            }
            ScriptEnd::Refused(_) => {}
            ScriptEnd::Unable(why) => self.log(Level::Log, format!("{name} is not possible: {why}")),
        }
        if !matches!(end, ScriptEnd::Exited(0) | ScriptEnd::Chose(_) | ScriptEnd::Unable(_)) {
            self.act(Action::CountFailure(run.kind.failure()));
        }
        match run.kind {
            RunKind::Script(Command::Failover, node) => self.note_failed_script(node, end),
            RunKind::Script(..) => {}
            RunKind::Task(task) => self.task_ended(&task, end),
        }
        // The script may have promoted a node.
        if self.search.is_some() {
            self.act(Action::CheckNodes);
        }
    }

    pub(super) fn watch_scripts(&mut self) {
        let now = self.now;
        let scripts = &mut self.scripts;
        let runs = [&mut scripts.running, &mut scripts.following, &mut scripts.repairing];
        let runs = runs.into_iter().flatten().chain(&mut scripts.abandoned);
        let words: Vec<String> = runs.filter_map(|run| run.progress_message(now)).collect();
        for word in words {
            self.log(Level::Log, word);
        }
        let limit = script_timeout(&self.rules);
        let is_over = |run: &mut Run| run.has_timeout() && now.saturating_sub(run.since) >= limit;
        if let Some(run) = self.scripts.running.take_if(is_over) {
            let text =
                format!("{} has not finished after {} s: continuing without it", run.name(), limit.as_secs());
            self.log(Level::Warning, text);
            self.abandon(run);
        }
    }

    /// Terminates `failover_command` for this node; returns false if it is not running.
    pub(super) fn stop_failover_script(&mut self, node: NodeId) -> bool {
        let is_it = |run: &mut Run| matches!(run.kind, RunKind::Script(Command::Failover, of) if of == node);
        let Some(run) = self.scripts.running.take_if(is_it) else { return false };
        self.log(Level::Warning, format!("terminating {}: it has not finished in time", run.name()));
        self.act(Action::End(run.id));
        self.abandon(run);
        true
    }

    /// Stops `follow_primary_command` and the tasks that re-point standbys, because the primary has changed again.
    pub(super) fn stop_following(&mut self) {
        self.scripts.follow = None;
        for run in [self.scripts.following.take(), self.scripts.repairing.take()].into_iter().flatten() {
            self.log(Level::Log, format!("terminating {}: the primary has changed again", run.name()));
            self.act(Action::End(run.id));
            self.abandon(run);
        }
    }

    fn abandon(&mut self, run: Run) {
        if self.scripts.abandoned.len() >= MAX_ABANDONED {
            let oldest = self.scripts.abandoned.remove(0);
            self.log(Level::Warning, format!("terminating {}: too many hung scripts", oldest.name()));
            self.act(Action::End(oldest.id));
        }
        self.scripts.abandoned.push(run);
    }
}
