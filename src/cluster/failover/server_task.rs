//! Tasks on the servers, which `server_control` executes by SQL: promotion, restart as a standby, re-pointing.
//! They replace `failover_command` and `follow_primary_command`, and make a switchover safe.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use super::manager::Manager;
use super::node::Node;
use super::planned::Goal;
use super::request::{Action, ScriptEnd};
use super::scripts::{Run, RunKind};
use crate::log::Level;
use crate::types::NodeId;

/// Time between two attempts to promote a standby while sessions wait for a primary.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The same after `search_primary_node_timeout`.
const LATE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// A task on the servers of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerTask {
    /// Checks whether [`ServerTask::Demote`] is possible, and runs the checkpoints that make it short.
    Prepare {
        /// The primary.
        old: NodeId,
        /// The standby to promote.
        new: NodeId,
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
    /// Finds the standby with the most WAL. Fails if the old primary is running.
    Choose {
        /// The standbys.
        nodes: Vec<NodeId>,
        /// The old primary.
        old: Option<NodeId>,
    },
    /// Promotes a standby. Once the server was asked to, ends only with the promotion or the server.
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
}

impl Display for ServerTask {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            ServerTask::Prepare { new, .. } => write!(f, "check before the switchover to node {new}"),
            ServerTask::Demote { old, .. } => write!(f, "restart of node {old} as a standby"),
            ServerTask::Choose { .. } => write!(f, "choice of the new primary"),
            ServerTask::Promote { node } => write!(f, "promotion of node {node}"),
            ServerTask::Restore { old, .. } => write!(f, "return to node {old}"),
            ServerTask::Follow { primary, .. } => write!(f, "change of the standbys to node {primary}"),
        }
    }
}

impl Manager {
    /// Returns the task that replaces `failover_command`; `None` if no node must be promoted.
    /// `target`: node to promote, if it is still usable.
    pub(super) fn sql_failover(&self, target: Option<NodeId>) -> Option<ServerTask> {
        if !self.rules.failover_by_sql || !self.had_primary || self.primary.is_some() {
            return None;
        }
        // Only one node is ever asked to become the primary, until it has failed itself.
        let target = self.promoting.or(target.filter(|id| self.is_usable(*id)));
        if let Some(node) = target {
            return Some(ServerTask::Promote { node });
        }
        let usable = self.nodes.iter().filter(|node| node.is_usable());
        let nodes: Vec<NodeId> = usable.map(|node| node.id).collect();
        (!nodes.is_empty()).then_some(ServerTask::Choose { nodes, old: self.last_primary })
    }

    fn is_usable(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(Node::is_usable)
    }

    pub(super) fn start_task(&mut self, task: ServerTask) -> Run {
        match task {
            ServerTask::Prepare { .. } => self.await_check(),
            ServerTask::Promote { node } => self.promoting = Some(node),
            _ => {}
        }
        let id = self.scripts.next_id();
        self.log(Level::Log, format!("{task}: started"));
        self.act(Action::RunTask(id, task.clone()));
        Run::new(id, RunKind::Task(task), self.now)
    }

    pub(super) fn task_ended(&mut self, task: &ServerTask, end: &ScriptEnd) {
        let problem = end.problem();
        match (task, problem) {
            (ServerTask::Prepare { old, .. }, problem) => self.on_prepared(*old, end, problem),
            (ServerTask::Demote { old, .. }, problem) => self.on_demoted(*old, problem),
            (ServerTask::Choose { .. }, None) => {
                if let ScriptEnd::Chose(node) = end
                    && self.is_usable(*node)
                    && self.primary.is_none()
                {
                    self.scripts.add_first(ServerTask::Promote { node: *node });
                }
            }
            (ServerTask::Choose { .. }, Some(_)) => self.retry_promotion_later(),
            (ServerTask::Promote { .. }, Some(why)) => {
                self.promoting = None;
                if self.switchover.is_some() {
                    self.expect_failure(why);
                } else {
                    self.retry_promotion_later();
                }
            }
            (ServerTask::Restore { old, .. }, problem) => self.on_restored(*old, problem),
            // The server has hung during its promotion, so it was detached.
            (ServerTask::Promote { node }, None) if !self.is_usable(*node) => {
                self.log(Level::Log, format!("node {node} was promoted: attaching it again"));
                self.scripts.drop_failover(*node);
                self.attaches.push_back(*node);
            }
            (ServerTask::Promote { .. }, None) | (ServerTask::Follow { .. }, _) => {}
        }
    }

    /// Continues the switchover after the check of its servers.
    fn on_prepared(&mut self, old: NodeId, end: &ScriptEnd, problem: Option<String>) {
        match (end, problem) {
            (_, None) => self.demote_in_switchover(),
            // The scripts may know another way.
            (ScriptEnd::Unable(why), _) if !self.rules.failover_command.is_empty() => {
                let text =
                    format!("switchover: node {old} keeps running while the other node is promoted: {why}");
                self.log(Level::Warning, text);
            }
            (_, Some(why)) => self.drop_planned(|goal| matches!(goal, Goal::Switchover(_)), &why),
        }
    }

    pub(super) fn retry_promotion_later(&mut self) {
        let interval = if self.search.is_some() { RETRY_INTERVAL } else { LATE_RETRY_INTERVAL };
        self.retry_promotion_at = Some(self.now + interval);
    }

    /// Starts another attempt to replace the lost primary, if it is due.
    pub(super) fn retry_promotion(&mut self) {
        if self.retry_promotion_at.take_if(|at| *at <= self.now).is_some()
            && let Some(task) = self.sql_failover(None)
        {
            self.scripts.add_task(task);
        }
    }

    /// Ends tasks without a purpose: the check for a cancelled switchover, and the promotion of a node if
    /// another one is the primary.
    pub(super) fn end_needless_task(&mut self) {
        let has_plan = self.planned.is_some();
        let primary = self.primary;
        let is_needless = |task: &ServerTask| match task {
            ServerTask::Prepare { .. } => !has_plan,
            ServerTask::Promote { node } => primary.is_some_and(|primary| primary != *node),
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
    /// True if the command of a script does not exist or is not executable.
    pub(super) fn has_not_run(&self) -> bool {
        matches!(self, ScriptEnd::Exited(126 | 127) | ScriptEnd::NotStarted(_))
    }

    /// Returns the reason of a failure.
    fn problem(&self) -> Option<String> {
        match self {
            ScriptEnd::Exited(0) | ScriptEnd::Chose(_) => None,
            ScriptEnd::Exited(status) => Some(format!("exit status {status}")),
            ScriptEnd::Killed(signal) => Some(format!("killed by signal {signal}")),
            ScriptEnd::NotStarted(why) | ScriptEnd::Failed(why) | ScriptEnd::Unable(why) => Some(why.clone()),
        }
    }
}
