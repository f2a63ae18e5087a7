//! Makes the other nodes standbys of a new primary, by running `follow_primary_command` for each.

use std::collections::VecDeque;

use super::manager::{Manager, PreviousRoles};
use super::scripts::Follow;
use base::log::Level;
use base::types::NodeId;
use state::shm::NodeStatus;

impl Manager {
    /// Starts to make the other nodes follow a new primary, by SQL or with `follow_primary_command`.
    /// `is_promotion` is true if an operator has named the primary.
    pub(super) fn begin_following(&mut self, before: PreviousRoles, is_promotion: bool) {
        let has_command = !self.rules.follow_primary_command.is_empty();
        if !self.rules.streaming {
            return;
        }

        // Re-pointing by SQL needs no restart, so the standbys stay attached.
        if !has_command && (self.repairs_servers() || self.returning.is_some()) {
            if let Some(primary) = self.primary {
                self.follow_by_sql(primary);
            }
            return;
        }
        if !has_command && !is_promotion {
            return;
        }

        // As in pgpool-II, all other nodes are detached, because they serve stale data until the script has
        // set them up. Nodes that an operator has detached are left alone.
        let others: Vec<NodeId> = match self.primary {
            Some(primary) => {
                let others = self.nodes.iter().filter(|node| node.id != primary && !node.is_detached);
                others.map(|node| node.id).collect()
            }
            None => Vec::new(),
        };
        let primary = match self.primary {
            Some(primary) if !others.is_empty() => primary,
            _ => return self.log(Level::Log, "failover: no follow backends are degenerated"),
        };
        for id in &others {
            let place = self.address_text(*id);
            self.log(Level::Log, format!("starting follow degeneration. shutdown {place}"));
            if self.node(*id).is_some_and(|node| node.status != NodeStatus::Down) {
                let reason = format!("does not follow the new primary, node {primary}, yet");
                self.detach_healthy(*id, reason);
                self.write_status_file();
            }
        }
        let count = others.len();
        self.log(Level::Log, format!("failover: {count} follow backends have been degenerated"));
        if has_command {
            self.stop_following();
            let nodes = VecDeque::from(others);
            self.scripts.follow = Some(Follow { nodes, primary, before, has_begun: false });
        }
    }

    /// Runs the script for the next node, if the previous one has ended.
    pub(super) fn run_next_follow(&mut self) {
        if self.scripts.following.is_some() {
            return;
        }
        if let Some(follow) = self.scripts.follow.as_mut().filter(|follow| !follow.has_begun) {
            follow.has_begun = true;
            self.log(Level::Log, "start triggering follow command.");
        }
        while let Some(follow) = &mut self.scripts.follow {
            let Some(id) = follow.nodes.pop_front() else {
                self.scripts.follow = None;
                return;
            };
            // A node that was attached meanwhile needs no script.
            if self.node(id).is_some_and(|node| node.status == NodeStatus::Down) {
                return self.run_follow(id);
            }
        }
    }
}
