//! Runs the real procedures of `server_control` against the model.
//!
//! A procedure blocks, so the world advances inside its calls, and a killed one is unwound. A task that starts meanwhile
//! runs inside such a call, as if the process of the first one got no CPU.

use cluster::promotion::QuorumChange;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use base::types::NodeId;
use cluster::failover::{Input, ScriptEnd, ScriptId, ServerTask};
use cluster::probe::{CheckedNode, Reply};
use cluster::promotion::{Change, Policy, Record};
use cluster::server_control::{ChangeError, Reconciliation, Servers, reconcile, replace_primary};

use super::super::schedule::{MILLISECOND, Micros, SECOND};
use super::World;
use super::scenario::{BALANCER, FaultKind};

/// Payload of the unwinding of a killed task.
struct Killed;

#[derive(Default)]
pub(super) struct Tasks {
    waiting: VecDeque<(ScriptId, ServerTask, Record)>,
    /// The innermost task is the last one. A killed task has no ID.
    running: Vec<Option<ScriptId>>,
    /// Killed tasks that the manager has yet to learn of.
    killed: Vec<ScriptId>,
}

impl Tasks {
    pub(super) fn add(&mut self, id: ScriptId, task: ServerTask, record: Record) {
        self.waiting.push_back((id, task, record));
    }

    pub(super) fn kill(&mut self, id: ScriptId) {
        self.waiting.retain(|(waiting, ..)| *waiting != id);
        self.running.iter_mut().for_each(|running| *running = running.filter(|running| *running != id));
        self.killed.push(id);
    }

    pub(super) fn kill_all(&mut self) {
        *self = Tasks { running: vec![None; self.running.len()], ..Tasks::default() };
    }
}

impl World {
    /// Unwinds the innermost task if it was killed, and otherwise runs the waiting ones.
    pub(super) fn run_tasks(&mut self) {
        loop {
            if self.tasks.running.last() == Some(&None) {
                resume_unwind(Box::new(Killed));
            }
            while let Some(script) = self.tasks.killed.pop() {
                self.step_manager(Input::ScriptEnded { script, end: ScriptEnd::Killed(15) });
            }
            let Some((script, task, record)) = self.tasks.waiting.pop_front() else { return };
            self.tasks.running.push(Some(script));
            let result = catch_unwind(AssertUnwindSafe(|| self.run_task(&task, &record)));
            self.tasks.running.pop();
            self.judge.is_promoting = false;
            match result {
                Ok(end) => self.step_manager(Input::ScriptEnded { script, end }),
                Err(payload) if payload.is::<Killed>() => self.count("a task is killed"),
                Err(panic) => resume_unwind(panic),
            }
        }
    }

    fn run_task(&mut self, task: &ServerTask, record: &Record) -> ScriptEnd {
        let task = match task {
            ServerTask::Replace(task) => {
                self.judge.witnesses = (0..self.backends.len()).collect();
                let policy = Policy::configured(&self.config);
                return replace_primary(self, task, record, policy)
                    .map_or_else(ScriptEnd::Refused, ScriptEnd::Chose);
            }
            ServerTask::Follow { nodes, primary } => {
                Reconciliation { nodes, primary: *primary, kept: &[], misdirected: &[], is_new_primary: true }
            }
            ServerTask::Repair { nodes, primary, kept, misdirected } => {
                Reconciliation { nodes, primary: *primary, kept, misdirected, is_new_primary: false }
            }
            ServerTask::SetQuorum(change) => return self.set_quorum(change),
            other => panic!("unexpected task: {other}"),
        };
        reconcile(self, task, record).map_or_else(ScriptEnd::Failed, |()| ScriptEnd::Exited(0))
    }

    /// The checks, ALTER SYSTEM and the reload are three steps. The second one may stay in the network.
    fn set_quorum(&mut self, change: &QuorumChange) -> ScriptEnd {
        let node = change.node;
        if self.dice.chance(self.cluster.scenario.ambush_chance * 4) {
            self.plan_ambush(node);
        }
        self.wait_for_network();
        if !self.cluster.accepts_login(node) {
            return ScriptEnd::Failed("no login".to_owned());
        }
        if self.cluster.begin_quorum_change(change) {
            self.note(|| format!("  {change:?}"));
            self.count(if change.to.is_some() { "the quorum is reduced" } else { "the quorum is restored" });
            self.cluster.servers[node].late_quorum = Some(change.clone());
        }
        self.advance(100 * MILLISECOND);
        if self.cluster.accepts_login(node) {
            self.cluster.reload(node);
        }
        ScriptEnd::Exited(0)
    }

    fn wait_for_network(&mut self) {
        let latency = self.dice.between(1, 30) * MILLISECOND;
        self.advance(latency);
    }

    /// Delivers a change on an open connection. Returns whether the server has accepted it; `None` without an answer.
    fn deliver(&mut self, node: NodeId, change: Change) -> Option<bool> {
        if !self.cluster.delivers(BALANCER, node) {
            self.count("a change is delayed");
            self.cluster.servers[node].late_changes.push(change);
            return None;
        }
        self.cluster.is_running(node).then_some(())?;
        self.judge_change(node, change);
        let is_accepted = self.cluster.change(node, change);
        let is_answered =
            self.cluster.delivers(node, BALANCER) && !self.cluster.has_fault(FaultKind::LostAnswers, node);
        is_answered.then_some(is_accepted)
    }
}

impl Servers for World {
    fn observe(&mut self, nodes: &[NodeId]) -> Vec<CheckedNode> {
        self.wait_for_network();
        let seen: Vec<CheckedNode> =
            nodes.iter().map(|id| self.checked_node(*id, self.cluster.reply(*id))).collect();
        if seen.iter().any(|node| node.reply == Reply::TimedOut) {
            let is_hung = nodes.iter().any(|id| self.cluster.has_fault(FaultKind::Hang, *id));
            self.advance(if is_hung { 2 * SECOND } else { 400 * MILLISECOND });
        }
        seen
    }

    fn apply(&mut self, changes: &[(NodeId, Change)]) -> Vec<ChangeError> {
        let (mut errors, mut delay) = (Vec::new(), 0);
        for &(node, change) in changes {
            let has_login = self.cluster.accepts_login(node);
            if self.dice.chance(self.cluster.scenario.ambush_chance) {
                self.plan_ambush(node);
            }
            self.wait_for_network();
            let answer = if has_login { self.deliver(node, change) } else { None };
            self.note(|| format!("  {change:?} on node {node}: login {has_login}, answer {answer:?}"));
            if answer.is_none() {
                delay = delay.max(if has_login { 5 * SECOND } else { SECOND });
            }
            if answer != Some(true) {
                errors.push(ChangeError { node, text: "failed".to_owned(), is_refused: answer.is_some() });
            }
        }
        self.advance(delay);
        errors
    }

    fn restart_time(&self) -> Duration {
        let Some(balancer) = &self.balancer else { return Duration::ZERO };
        let grace = balancer.shutdown_at.map_or(0, |at| (at + 10 * SECOND).saturating_sub(self.schedule.now));
        balancer.permit.time_left(self.schedule.now).max(Duration::from_micros(grace))
    }

    fn claim_promotion(&mut self) -> bool {
        self.balancer.as_mut().is_some_and(|it| it.permit.claim_promotion(self.schedule.now))
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.schedule.now)
    }

    fn sleep(&mut self, time: Duration) {
        self.advance(time.as_micros() as Micros);
    }

    fn say(&mut self, text: &str) {
        self.note(|| format!("  {text}"));
    }
}
