//! Waits for a new primary after the old one was lost, and finishes the change when nothing is left to do.
//!
//! The failover manager does not examine servers itself. During a *search* it only triggers the replication check (the
//! periodic query of each node's role and WAL position) more often, and accepts the primary that the check reports
//! (`probe::primary`).
//!
//! A *change* collects all detaches, attaches and promotions that overlap in time, so that they are finished together.
//! The *main node* is the usable node with the lowest ID.

use std::time::Duration;

use super::manager::{ChangeKind, Manager, unknown_node};
use super::promotion_permit::PromotionPermit;
use super::request::{Action, Reply};
use base::log::Level;
use base::types::NodeId;
use state::shm::FailoverReason;

/// Interval at which the nodes are checked during a search, while clients are waiting.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A search in progress.
#[derive(Debug)]
pub(super) struct Search {
    /// The time limit has started, which happens when no script is running.
    begun: bool,
    /// Time at which the search is given up.
    until: Option<Duration>,
    next_check: Duration,
}

impl Search {
    fn new(now: Duration) -> Search {
        Search { begun: false, until: None, next_check: now + CHECK_INTERVAL }
    }

    pub(super) fn due(&self) -> Duration {
        self.until.map_or(self.next_check, |until| until.min(self.next_check))
    }
}

impl Manager {
    /// Takes over the primary that the replication check has found. The report may be older than a detach, so
    /// a node that is no longer in use is refused.
    pub(super) fn on_primary_reported(&mut self, found: Option<NodeId>) -> Reply {
        match found {
            Some(id) if self.node(id).is_none() => return unknown_node(id),
            Some(id) if self.node(id).is_some_and(|node| !node.is_usable()) => {
                return Reply::Refused(format!("node {id} is not in use"));
            }
            Some(id) => self.accept_primary(id),
            None => self.on_no_primary(),
        }
        Reply::Done
    }

    /// Makes this node the primary, which ends the search and lets the waiting writes continue. An operator's
    /// promotion that has not begun is cancelled, because it was meant for the former primary.
    fn accept_primary(&mut self, id: NodeId) {
        if self.primary == Some(id) {
            return;
        }
        // The first primary after the start replaces none, so it is not a change.
        if self.had_primary {
            self.change();
        }
        self.search = None;
        if self.primary.is_some() {
            self.failover_reason = FailoverReason::Roles;
        }
        self.drop_promotion(&format!("node {id} is the primary"));
        self.set_primary(Some(id));
        self.end_switchover(id);
    }

    /// Starts a search because the primary no longer has that role, although it has not failed. For example,
    /// another program may have restarted it as a standby.
    fn on_no_primary(&mut self) {
        let Some(before) = self.primary else { return };
        let text = format!("node {before} is no longer the primary: searching for the new one");
        self.log(Level::Warning, text);
        self.drop_promotion("the primary is gone");
        self.change();
        self.failover_reason = FailoverReason::Roles;
        self.lose_primary();
    }

    /// Starts the search for a new primary.
    pub(super) fn lose_primary(&mut self) {
        if self.rules.streaming {
            self.set_primary(None);
            self.search = Some(Search::new(self.now));
        } else {
            // Nodes have no roles in this mode: the main node is the new primary.
            self.set_primary(self.main());
        }
    }

    /// Starts the time limit of the search, or gives the search up if no node is usable. Called when no failover or
    /// failback script is running, so that the time for a promotion does not count towards the limit.
    pub(super) fn begin_searching(&mut self) {
        // The promotion still waits until other pgbalancer instances have lost their right to write to the old primary
        // (their leases). That wait does not count towards the limit either.
        if self.promotion_permit == PromotionPermit::Pending && !self.scripts.postponed.is_empty() {
            return;
        }

        let alone = self.main().is_none();
        let Some(search) = self.search.as_mut().filter(|search| !search.begun) else { return };
        if alone {
            self.search = None;
            let text =
                "find_primary_node_repeatedly: all of the backends are down. Giving up finding primary node";
            return self.log(Level::Log, text);
        }

        search.begun = true;
        search.until = self.rules.search_primary_node_timeout.map(|limit| self.now + limit);
        search.next_check = self.now + CHECK_INTERVAL;
        self.log(Level::Log, "find_primary_node_repeatedly: waiting for finding a primary node");
        self.act(Action::CheckNodes);
    }

    /// Triggers the next check of a search, or gives the search up after `search_primary_node_timeout`.
    /// Sessions then stop waiting, but a primary that is found later is still accepted.
    pub(super) fn continue_search(&mut self) {
        let Some(search) = &mut self.search else { return };
        if search.until.is_some_and(|until| until <= self.now) {
            self.search = None;
            // A reload may have removed the limit since the search began.
            let limit = self.rules.search_primary_node_timeout.unwrap_or_default().as_secs();
            let text = format!(
                "no primary node was found within search_primary_node_timeout ({limit} s): sessions no longer wait for one"
            );
            return self.log(Level::Warning, text);
        }

        if search.next_check <= self.now {
            search.next_check = self.now + CHECK_INTERVAL;
            self.act(Action::CheckNodes);
        }
    }

    /// Finishes the change: lets the other nodes follow a new primary, and logs the result.
    pub(super) fn finish(&mut self) {
        let Some(change) = self.change.take() else { return };

        // The other nodes must be re-pointed only if the primary is a different one now: the standbys of a primary that
        // has returned still follow it. If several instances run with the watchdog, only their leader re-points the
        // nodes.
        if let Some(before) = change.before.filter(|before| {
            before.primary != self.primary && self.promotion_permit != PromotionPermit::Follower
        }) {
            self.begin_following(before, change.is_promotion);
        }

        let number = self.primary.map_or("-1".to_owned(), |id| id.to_string());
        self.log(Level::Log, format!("failover: set new primary node: {number}"));
        if let Some(main) = self.main() {
            self.log(Level::Log, format!("failover: set new main node: {main}"));
        }
        for part in change.node_changes {
            let place = self.address_text(part.node);
            let text = match part.kind {
                ChangeKind::Failover => format!("=== Failover done. shutdown {place} ==="),
                ChangeKind::Quarantine => format!("=== Quarantine done. shutdown {place} ==="),
                ChangeKind::Failback => format!("=== Failback done. reconnect {place} ==="),
                ChangeKind::Promotion => format!("=== Promotion done. promoted {place} ==="),
            };
            self.log(Level::Log, text);
        }
    }
}
