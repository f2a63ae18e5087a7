//! Tasks on the servers, which `server_control` executes by SQL: promotion, restart as a standby, re-pointing.
//! They replace `failover_command` and `follow_primary_command`, and make a switchover safe.
//!
//! This file starts the tasks and handles their results. A promoted node is used only after the *replication check*,
//! the periodic query of all servers, has saved it in its *record* of the primary. A *fence* is a mark in a server's
//! `primary_conninfo` with which a task has stopped its WAL receiver or its writes, and a standby's *source* is the
//! server from which it streams.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use super::manager::Manager;
use super::node::Node;
use super::planned::Goal;
use super::request::{Action, ScriptEnd};
use super::scripts::{Run, RunKind};
use super::switchover::Switchover;
use crate::promotion::{QuorumChange, Refusal, RefusalReason};
use base::log::Level;
use base::types::NodeId;

/// Time between two attempts to promote a standby while sessions wait for a primary.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time between two attempts to promote a standby after `search_primary_node_timeout`.
const LATE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Time between two attempts to promote a standby while the standbys reach the primary. An attempt may change their
/// settings for a moment.
const REACHABLE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Time in which the replication check finds a node that was promoted.
const DISCOVERY_TIME: Duration = Duration::from_secs(3);

/// The arguments of [`ServerTask::Replace`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// All nodes. A detached one may be the only one with a commit.
    pub nodes: Vec<NodeId>,
    /// Nodes that an operator has detached.
    pub detached: Vec<NodeId>,
    /// The node to promote, if no other one has more WAL.
    pub preferred: Option<NodeId>,
    /// The preferred node is promoted, whatever it lacks.
    pub accepts_loss: bool,
    /// No node other than the preferred one is promoted.
    pub is_exclusive: bool,
}

/// A task on the servers of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerTask {
    /// Checks whether [`ServerTask::Demote`] is possible, and runs the checkpoints that make it short.
    Prepare {
        /// The primary.
        old: NodeId,
        /// The standby to promote.
        new: NodeId,
        /// The standby may lack logical slots of the primary.
        accepts_slot_loss: bool,
    },
    /// Restarts the primary as a standby of `new`. Ends when `new` has replayed all WAL of the primary.
    Demote {
        /// The primary.
        old: NodeId,
        /// The standby to promote.
        new: NodeId,
        /// Command line that restarts the server; empty: the server starts `pg_ctl`.
        restart: String,
    },
    /// Replaces a lost primary by the standby with the most WAL, if that is safe.
    Replace(Replacement),
    /// Promotes the standby of a switchover.
    Promote {
        /// The standby.
        node: NodeId,
    },
    /// Makes the old primary writable again, unless the other node was promoted after all.
    Restore {
        /// The old primary.
        old: NodeId,
        /// The node that was to be promoted.
        new: NodeId,
    },
    /// Lets standbys stream from the new primary.
    Follow {
        /// The standbys.
        nodes: Vec<NodeId>,
        /// The new primary.
        primary: NodeId,
    },
    /// Corrects servers that differ from the wanted state.
    Repair {
        /// The servers.
        nodes: Vec<NodeId>,
        /// The primary.
        primary: NodeId,
        /// Nodes that keep their source, because an operator or a script is in charge of them.
        kept: Vec<NodeId>,
        /// Standbys that need the primary as their source.
        misdirected: Vec<NodeId>,
    },
    /// Sets `synchronous_standby_names`.
    SetQuorum(QuorumChange),
}

impl Display for ServerTask {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            ServerTask::Prepare { new, .. } => write!(f, "check before the switchover to node {new}"),
            ServerTask::Demote { old, .. } => write!(f, "restart of node {old} as a standby"),
            ServerTask::Replace(_) => write!(f, "replacement of the primary"),
            ServerTask::Promote { node } => write!(f, "promotion of node {node}"),
            ServerTask::Restore { old, .. } => write!(f, "return to node {old}"),
            ServerTask::Follow { primary, .. } => write!(f, "change of the standbys to node {primary}"),
            ServerTask::Repair { nodes, .. } => write!(f, "repair of nodes {nodes:?}"),
            ServerTask::SetQuorum(change) => {
                write!(f, "change of the synchronous standbys of node {}", change.node)
            }
        }
    }
}

impl Manager {
    /// Returns the task that promotes a standby in the place of `failover_command`, or `None` if no promotion
    /// is needed or allowed. `target` is the node that an operator has named.
    pub(super) fn sql_failover(&self, target: Option<NodeId>) -> Option<ServerTask> {
        // Without `failover_by_sql`, only an operator's command may promote. We also never promote a second
        // node while the result of an earlier promotion still waits for the replication check.
        let is_allowed = self.rules.failover_by_sql || target.is_some();
        if !is_allowed || !self.had_primary || self.primary.or(self.successor).is_some() {
            return None;
        }

        // In a switchover, the old primary has stopped cleanly, and the target has replayed all its WAL. So
        // it needs no election, unless it has been detached since.
        let complete = self.switchover.as_ref().and_then(Switchover::complete_standby);
        Some(match target.filter(|id| self.is_usable(*id) && complete == Some(*id)) {
            Some(node) => ServerTask::Promote { node },
            None => ServerTask::Replace(self.replacement(target)),
        })
    }

    /// True while a task may promote a standby, and until the promoted node is accepted as the primary. During that
    /// time, `rejoin` gets no permit to start a stopped primary.
    pub fn may_be_promoting(&self) -> bool {
        self.scripts.is_promoting_by_sql() || self.successor.is_some()
    }

    /// Returns the arguments for a failover by SQL. Without `failover_by_sql`, we act only on an operator's command, so
    /// no node other than `preferred` may be promoted.
    pub(super) fn replacement(&self, preferred: Option<NodeId>) -> Replacement {
        let detached = self.nodes.iter().filter(|node| node.is_detached).map(|node| node.id).collect();
        let nodes = self.nodes.iter().map(|node| node.id).collect();
        Replacement {
            nodes,
            detached,
            preferred,
            accepts_loss: false,
            is_exclusive: !self.rules.failover_by_sql,
        }
    }

    pub(super) fn is_usable(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(Node::is_usable)
    }

    /// Starts a task in a process of its own, and returns the entry with which the caller tracks it.
    pub(super) fn start_task(&mut self, task: ServerTask) -> Run {
        // A task that is about to replace the primary first ends the re-pointing and repairs. They would go
        // on pointing standbys at the old primary, and remove the new fences.
        match task {
            ServerTask::Prepare { .. } => self.await_check(),
            ServerTask::Replace(_) | ServerTask::Demote { .. } => self.stop_following(),
            _ => {}
        }
        if matches!(task, ServerTask::Replace(_) | ServerTask::Promote { .. }) {
            self.reconciler.is_completing_promotion = !self.rules.failover_by_sql;
        }
        let id = self.scripts.next_id();
        // A refused failover is retried each second, which would flood the log.
        self.log(if self.refusal.is_some() { Level::Debug1 } else { Level::Log }, format!("{task}: started"));
        self.act(Action::RunTask(id, task.clone()));
        Run::new(id, RunKind::Task(task), self.now)
    }

    /// Continues the failover or switchover with the result of a task. Re-pointing and repairs need no reaction,
    /// because the next report of the replication check shows what is still missing.
    pub(super) fn task_ended(&mut self, task: &ServerTask, end: &ScriptEnd) {
        let problem = end.problem();
        match (task, problem) {
            (ServerTask::Prepare { old, .. }, problem) => self.on_prepared(*old, end, problem),
            (ServerTask::Demote { old, .. }, problem) => self.on_demoted(*old, problem),
            (ServerTask::Restore { old, .. }, problem) => self.on_restored(*old, problem),
            (ServerTask::Replace(task), problem) => self.on_replaced(task, end, problem),
            (ServerTask::Promote { .. }, Some(why)) if self.switchover.is_some() => self.expect_failure(why),
            (ServerTask::Promote { .. }, Some(_)) => self.retry_promotion_later(),
            (ServerTask::Promote { node }, None) => self.announce_successor(*node),
            (ServerTask::Follow { .. } | ServerTask::Repair { .. } | ServerTask::SetQuorum(_), _) => {}
        }
    }

    /// Handles the result of a failover by SQL: passes the chosen node to the replication check, or publishes
    /// the refusal.
    fn on_replaced(&mut self, task: &Replacement, end: &ScriptEnd, problem: Option<String>) {
        // After a refusal, the servers may be left to another program.
        self.reconciler.is_completing_promotion &= problem.is_none();
        if self.primary.is_some() {
            return;
        }
        self.retry_promotion_later();

        // The retry above is scheduled for every result, because even a promoted node may fail before it is
        // used. `set_primary` cancels the retry once there is a primary.
        match end {
            // The task has found the old primary running, but an operator has detached it. We must not undo
            // that.
            ScriptEnd::Chose(node)
                if self.last_primary == Some(*node) && task.detached.contains(node) && !task.accepts_loss => {
            }
            ScriptEnd::Chose(node) => {
                self.announce_successor(*node);
                if task.accepts_loss && task.preferred == Some(*node) {
                    self.act(Action::AcceptLoss);
                }
            }
            ScriptEnd::Refused(refusal) => self.note_refusal(refusal),
            _ => {}
        }
        if let Some(why) = problem
            && task.preferred.is_some()
        {
            self.expect_failure(why);
        }
    }

    /// Logs and publishes why no standby was promoted. A reason that is normal right after a failure gets a
    /// second attempt first, so that it raises no alarm.
    pub(super) fn note_refusal(&mut self, refusal: &Refusal) {
        let earlier = self.last_refusal_reason.replace(refusal.reason.clone());
        if earlier.is_none() && refusal.reason.may_pass_soon() {
            return self.log(Level::Log, format!("the failover needs another attempt: {}", refusal.reason));
        }

        // The standbys keep reaching the primary, so probably only we are cut off. Each test may disturb
        // their replication for a moment, so it is repeated less often.
        if matches!(
            (&refusal.reason, earlier),
            (RefusalReason::PrimaryReachable(_), Some(RefusalReason::PrimaryReachable(_)))
        ) {
            self.retry_promotion_at = self.retry_promotion_at.max(Some(self.now + REACHABLE_RETRY_INTERVAL));
        }
        if self.refusal.as_ref() != Some(refusal) {
            // If two servers have diverged, the WAL of both may keep growing. The refusal contains those amounts, so
            // each one differs, and only the first is logged.
            let is_forked = |it: &Refusal| matches!(it.reason, RefusalReason::Forked(_));
            if !(is_forked(refusal) && self.refusal.as_ref().is_some_and(is_forked)) {
                self.log(Level::Warning, format!("no standby is promoted: {refusal}"));
            }
            self.refusal = Some(refusal.clone());
            self.act(Action::SetRefusal(Some(refusal.clone())));
        }
    }

    /// Tells the replication check to accept this running server as the next primary. The node is attached
    /// first if necessary, because even a detached node can win the election.
    pub(super) fn announce_successor(&mut self, node: NodeId) {
        if self.primary.is_some() {
            return;
        }
        if !self.is_usable(node) {
            self.log(Level::Log, format!("node {node} runs as the primary: attaching it"));
            self.scripts.drop_failover(node);
            self.attaches.push_back(node);
        }
        // The node is not used for writes yet: the replication check first saves it in the record, and then
        // reports it as the primary. Meanwhile, `successor` prevents a second promotion.
        self.successor = Some(node);
        self.retry_promotion_at = Some(self.now + DISCOVERY_TIME);
        self.act(Action::AcceptPrimary(node));
    }

    /// Continues the switchover after the check of its servers.
    fn on_prepared(&mut self, old: NodeId, end: &ScriptEnd, problem: Option<String>) {
        match (end, problem) {
            (_, None) => self.demote_in_switchover(),
            // The old primary cannot be demoted by SQL, but `failover_command` may have another way to stop
            // it.
            (ScriptEnd::Unable(why), _) if !self.rules.failover_command.is_empty() => {
                let text =
                    format!("switchover: node {old} keeps running while the other node is promoted: {why}");
                self.log(Level::Warning, text);
            }
            (_, Some(why)) => self.drop_planned(|goal| matches!(goal, Goal::Switchover(_)), &why),
        }
    }

    /// Schedules another attempt at a failover by SQL: soon while sessions wait for a primary, and less often after
    /// that.
    pub(super) fn retry_promotion_later(&mut self) {
        let interval = if self.search.is_some() { RETRY_INTERVAL } else { LATE_RETRY_INTERVAL };
        self.retry_promotion_at = Some(self.now + interval);
    }

    /// Starts another attempt to replace the lost primary, if it is due.
    pub(super) fn retry_promotion(&mut self) {
        if self.retry_promotion_at.take_if(|at| *at <= self.now).is_none() {
            return;
        }
        // If a node was promoted, the replication check has not confirmed it within `DISCOVERY_TIME`.
        self.successor = None;
        match self.sql_failover(None) {
            Some(_) if !self.scripts.is_idle() || self.switchover.is_some() => self.retry_promotion_later(),
            Some(task) => self.scripts.add_task(task),
            None => {}
        }
    }

    /// Ends a running task that has lost its purpose: the check for a cancelled switchover, or a promotion
    /// after a primary was found. Such a promotion could otherwise create a second primary.
    pub(super) fn end_needless_task(&mut self) {
        let has_planned_change = self.planned.is_some();
        let primary = self.primary;
        let is_needless = |task: &ServerTask| match task {
            ServerTask::Prepare { .. } => !has_planned_change,
            ServerTask::Promote { node } => primary.is_some_and(|primary| primary != *node),
            // A task that may promote only its preferred node goes on if that node is the primary now. It must still
            // remove the node's fence, since no periodic repair may follow without `failover_by_sql`.
            ServerTask::Replace(task) => {
                primary.is_some() && !(task.is_exclusive && primary == task.preferred)
            }
            _ => false,
        };
        if let Some(id) = self.scripts.take_task(is_needless) {
            self.act(Action::End(id));
        }
    }

    /// Lets the other standbys follow the new primary without a script.
    pub(super) fn follow_by_sql(&mut self, primary: NodeId) {
        let follows = |node: &&Node| node.is_usable() || self.returning == Some(node.id);
        let others = self.nodes.iter().filter(|node| node.id != primary).filter(follows);
        let nodes: Vec<NodeId> = others.map(|node| node.id).collect();
        if !nodes.is_empty() {
            self.stop_following();
            let run = self.start_task(ServerTask::Follow { nodes, primary });
            self.scripts.following = Some(run);
        }
    }
}

impl ScriptEnd {
    /// True if a script could not be run at all. The shell exits with 126 or 127 for a command that is not executable
    /// or does not exist.
    pub(super) fn has_not_run(&self) -> bool {
        matches!(self, ScriptEnd::Exited(126 | 127) | ScriptEnd::NotStarted(_))
    }

    /// Returns the reason of a failure.
    fn problem(&self) -> Option<String> {
        match self {
            ScriptEnd::Exited(0) | ScriptEnd::Chose(_) => None,
            ScriptEnd::Refused(refusal) => Some(refusal.to_string()),
            ScriptEnd::Exited(status) => Some(format!("exit status {status}")),
            ScriptEnd::Killed(signal) => Some(format!("killed by signal {signal}")),
            ScriptEnd::NotStarted(why) | ScriptEnd::Failed(why) | ScriptEnd::Unable(why) => Some(why.clone()),
        }
    }
}
