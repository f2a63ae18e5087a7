//! Scripts and server tasks: which ones wait, which ones run, and when a hung one is no longer waited for.
//!
//! | Lane | Runs | Other work waits for it |
//! |---|---|---|
//! | the queue | `failover_command`, `failback_command`, and the tasks that promote or demote, one at a time | yes |
//! | following | `follow_primary_command` for one node after the other, or [`ServerTask::Follow`] | no |
//! | repairing | [`ServerTask::Repair`] and [`ServerTask::SetQuorum`] | no |
//!
//! Work that lacks the promotion permit is *postponed*: it leaves the queue, and blocks nothing. This part does not decide what an
//! end means; it returns the ended work to the manager.
//!
//! Scripts and tasks are given node numbers, and answer with such. So no reload may renumber the nodes while the queue or the
//! following has work.

mod command;
mod job;
mod run;
mod server_task;

use std::collections::VecDeque;
use std::time::Duration;

use super::nodes::Nodes;
use super::primary::Roles;
use super::request::{Action, Command, Script, ScriptEnd, ScriptId};
use super::rules::Rules;
use super::step::Step;
use base::log::Level;
use base::types::NodeId;
use run::Run;
use state::shm::NodeStatus;

pub(super) use job::{Job, Work};
pub(super) use run::RunKind;
pub use server_task::{Replacement, ServerTask};

/// Time limit of a script if `search_primary_node_timeout` is unlimited.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum number of abandoned scripts; beyond it the oldest is terminated.
const MAX_ABANDONED: usize = 8;

/// Waiting and running scripts.
#[derive(Debug, Default)]
pub(super) struct Scripts {
    last: ScriptId,
    waiting: VecDeque<Work>,
    postponed: Vec<Work>,
    running: Option<Run>,
    /// Abandoned scripts, which exceeded their time limit and are still running.
    abandoned: Vec<Run>,
    follow: Option<Follow>,
    following: Option<Run>,
    repairing: Option<Run>,
}

/// Nodes that `follow_primary_command` must set up as standbys of a new primary.
#[derive(Debug)]
struct Follow {
    nodes: VecDeque<NodeId>,
    primary: NodeId,
    before: Roles,
    has_begun: bool,
}

/// What is going on.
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

    /// True while a standby is being chosen or promoted by SQL.
    pub(super) fn is_promoting_by_sql(&self) -> bool {
        let running = self.running.as_ref().map(|run| &run.kind);
        matches!(running, Some(RunKind::Task(task)) if task.promotes())
    }

    /// True while a script or task makes this node a standby of a new primary.
    pub(super) fn is_repointing(&self, node: NodeId) -> bool {
        self.following.as_ref().is_some_and(|run| match &run.kind {
            RunKind::Task(ServerTask::Follow { nodes, primary }) => nodes.contains(&node) || *primary == node,
            RunKind::Script(_, id) => *id == node,
            RunKind::Task(_) => false,
        })
    }

    pub(super) fn is_repairing(&self) -> bool {
        self.repairing.is_some()
    }

    pub(super) fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// Returns when `watch` must run next.
    pub(super) fn due(&self, rules: &Rules) -> Option<Duration> {
        let runs = self.running.iter().chain(&self.following).chain(&self.repairing).chain(&self.abandoned);
        let deadline = self.running.as_ref().and_then(|run| run.deadline(script_timeout(rules)));
        runs.map(Run::next_progress_log).chain(deadline).min()
    }
}

/// The queue.
impl Scripts {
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

    /// Returns the next work of the queue, unless one is running.
    pub(super) fn next_work(&mut self) -> Option<Work> {
        if self.running.is_some() { None } else { self.waiting.pop_front() }
    }

    pub(super) fn postpone(&mut self, nodes: &Nodes, work: Work) {
        self.postponed.retain(|older| !work.supersedes(older, nodes));
        self.postponed.push(work);
    }

    /// Takes back the work that was postponed last.
    pub(super) fn take_postponed(&mut self) -> Option<Work> {
        self.postponed.pop()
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

    pub(super) fn drop_postponed(&mut self) {
        self.postponed.clear();
    }

    pub(super) fn drop_postponed_tasks(&mut self) {
        self.postponed.retain(|work| matches!(work, Work::Script(_)));
    }

    pub(super) fn drop_waiting(&mut self) {
        self.waiting.clear();
        self.postponed.clear();
        self.follow = None;
    }
}

/// Starts and ends.
impl Scripts {
    /// Starts the script of a job from the queue.
    pub(super) fn start_job(&mut self, step: &mut Step, nodes: &Nodes, job: Job, template: &str) {
        let new_main = job.target.filter(|id| nodes.is_usable(*id)).or_else(|| nodes.main());
        self.running = self.start_script(step, job, job.line(template, nodes, new_main));
    }

    fn start_script(
        &mut self,
        step: &mut Step,
        Job { command, node, .. }: Job,
        line: Option<String>,
    ) -> Option<Run> {
        let line = line?;
        self.last += 1;
        step.log(Level::Log, format!("execute command: {line}"));
        step.act(Action::Run(Script { id: self.last, command, node, line }));
        Some(Run::new(self.last, RunKind::Script(command, node), step.now()))
    }

    /// Starts a task in its lane, and logs that with this level.
    pub(super) fn start_task(&mut self, step: &mut Step, task: ServerTask, level: Level) {
        // Earlier re-pointing and repairs would go on pointing standbys at the old primary, and remove the new fences.
        if matches!(task, ServerTask::Replace(_) | ServerTask::Demote { .. } | ServerTask::Follow { .. }) {
            self.stop_following(step);
        }
        let lane = match task {
            ServerTask::Follow { .. } => &mut self.following,
            ServerTask::Repair { .. } | ServerTask::SetQuorum(_) => &mut self.repairing,
            _ => &mut self.running,
        };
        self.last += 1;
        step.log(level, format!("{task}: started"));
        step.act(Action::RunTask(self.last, task.clone()));
        *lane = Some(Run::new(self.last, RunKind::Task(task), step.now()));
    }

    /// Lets `run_next_follow` run `follow_primary_command` for each of these nodes.
    pub(super) fn begin_following(
        &mut self,
        step: &mut Step,
        nodes: Vec<NodeId>,
        primary: NodeId,
        before: Roles,
    ) {
        self.stop_following(step);
        self.follow = Some(Follow { nodes: nodes.into(), primary, before, has_begun: false });
    }

    /// Runs `follow_primary_command` for the next node, if the previous one has ended.
    pub(super) fn run_next_follow(&mut self, step: &mut Step, rules: &Rules, nodes: &Nodes) {
        if self.following.is_some() {
            return;
        }
        let Some(follow) = &mut self.follow else { return };
        if !std::mem::replace(&mut follow.has_begun, true) {
            step.log(Level::Log, "start triggering follow command.");
        }
        // A node that was attached meanwhile needs no script.
        let is_down = |id: &NodeId| nodes.get(*id).is_some_and(|node| node.status == NodeStatus::Down);
        let Some(node) = std::iter::from_fn(|| follow.nodes.pop_front()).find(is_down) else {
            self.follow = None;
            return;
        };
        let job = Job { command: Command::FollowPrimary, node, before: follow.before, target: None };
        let line = job.line(&rules.follow_primary_command, nodes, Some(follow.primary));
        self.following = self.start_script(step, job, line);
    }

    /// Logs the end of a run, and returns what has run; `None` for a task that `end_task` has forgotten.
    pub(super) fn on_ended(&mut self, step: &mut Step, id: ScriptId, end: &ScriptEnd) -> Option<RunKind> {
        let lanes = [&mut self.running, &mut self.following, &mut self.repairing];
        let run = lanes.into_iter().find_map(|lane| lane.take_if(|run| run.id == id));
        let run = run.or_else(|| self.abandoned.extract_if(.., |run| run.id == id).next())?;
        run.report_end(step, end);
        Some(run.kind)
    }

    /// Called as time passes: logs the runs that go on, and stops waiting for a hung script.
    pub(super) fn watch(&mut self, step: &mut Step, rules: &Rules) {
        let lanes = [&mut self.running, &mut self.following, &mut self.repairing];
        for run in lanes.into_iter().flatten().chain(&mut self.abandoned) {
            run.log_progress(step);
        }
        let limit = script_timeout(rules);
        if let Some(run) = self.running.take_if(|run| run.deadline(limit).is_some_and(|at| at <= step.now()))
        {
            let text =
                format!("{} has not finished after {} s: continuing without it", run.name(), limit.as_secs());
            step.log(Level::Warning, text);
            self.abandon(step, run);
        }
    }

    /// Terminates and forgets the running task of the queue if it matches, and returns whether it did.
    pub(super) fn end_task(&mut self, step: &mut Step, is_match: impl Fn(&ServerTask) -> bool) -> bool {
        let Some(run) =
            self.running.take_if(|run| matches!(&run.kind, RunKind::Task(task) if is_match(task)))
        else {
            return false;
        };
        step.act(Action::End(run.id));
        true
    }

    /// Terminates `failover_command` for this node; returns false if it is not running.
    pub(super) fn stop_failover_script(&mut self, step: &mut Step, node: NodeId) -> bool {
        let is_it = |run: &mut Run| matches!(run.kind, RunKind::Script(Command::Failover, of) if of == node);
        let Some(run) = self.running.take_if(is_it) else { return false };
        run.terminate(step, Level::Warning, "it has not finished in time");
        self.abandon(step, run);
        true
    }

    /// Stops `follow_primary_command` and the tasks that re-point standbys, because the primary has changed again.
    fn stop_following(&mut self, step: &mut Step) {
        self.follow = None;
        for run in [self.following.take(), self.repairing.take()].into_iter().flatten() {
            run.terminate(step, Level::Log, "the primary has changed again");
            self.abandon(step, run);
        }
    }

    fn abandon(&mut self, step: &mut Step, run: Run) {
        if self.abandoned.len() >= MAX_ABANDONED {
            self.abandoned.remove(0).terminate(step, Level::Warning, "too many hung scripts");
        }
        self.abandoned.push(run);
    }
}

/// Time limit of a script. After it, the search for a new primary starts with the same limit again.
fn script_timeout(rules: &Rules) -> Duration {
    rules.search_primary_node_timeout.unwrap_or(DEFAULT_TIMEOUT)
}
