//! Work that waits in the queue: a server task, or a script with the nodes for its placeholders.

use super::command::{PlaceholderNodes, expand};
use super::server_task::ServerTask;
use crate::failover::nodes::Nodes;
use crate::failover::primary::Roles;
use crate::failover::request::Command;
use base::types::NodeId;

/// Work that waits for earlier scripts.
#[derive(Clone, Debug)]
pub(in crate::failover) enum Work {
    Script(Job),
    Task(ServerTask),
}

/// A script to run.
#[derive(Clone, Copy, Debug)]
pub(in crate::failover) struct Job {
    pub(in crate::failover) command: Command,
    pub(in crate::failover) node: NodeId,
    pub(in crate::failover) before: Roles,
    /// Node to report as the new main node, if it is still usable.
    pub(in crate::failover) target: Option<NodeId>,
}

impl Work {
    /// True if the work promotes a standby when there is no primary. With one, `failover_command` only learns of a failed standby.
    pub(in crate::failover) fn may_promote(&self) -> bool {
        match self {
            Work::Script(job) => job.command == Command::Failover,
            Work::Task(task) => task.promotes(),
        }
    }

    /// True if this postponed work makes an older one needless: one promotion by SQL is enough, and the `failover_command` jobs of a
    /// node that fails again and again must not pile up.
    pub(super) fn supersedes(&self, older: &Work, nodes: &Nodes) -> bool {
        match (self, older) {
            (Work::Script(new), Work::Script(old)) => {
                new.node == old.node && new.before.primary(nodes) == old.before.primary(nodes)
            }
            (Work::Task(_), Work::Task(_)) => true,
            _ => false,
        }
    }
}

impl Job {
    /// Returns the `failover_command` for the primary `old`.
    pub(in crate::failover) fn failover_of_primary(nodes: &Nodes, old: NodeId) -> Job {
        Job {
            command: Command::Failover,
            node: old,
            before: Roles::new(nodes, Some(old), nodes.main()),
            target: None,
        }
    }

    /// Returns the command line; `None` if a reload has removed the node.
    pub(in crate::failover) fn line(
        &self,
        template: &str,
        nodes: &Nodes,
        new_main: Option<NodeId>,
    ) -> Option<String> {
        let placeholders = PlaceholderNodes {
            node: nodes.get(self.node)?,
            new_main: new_main.and_then(|id| nodes.get(id)),
            old_main: self.before.main(nodes),
            old_primary: self.before.primary(nodes).and_then(|id| nodes.get(id)),
        };
        Some(expand(template, &placeholders))
    }
}
