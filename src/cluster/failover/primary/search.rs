//! The *search*: the time after the loss of the primary in which sessions wait for a new one, and the replication check runs more
//! often.

use std::time::Duration;

use super::Primary;
use crate::failover::nodes::Nodes;
use crate::failover::request::Action;
use crate::failover::rules::Rules;
use crate::failover::step::Step;
use base::log::Level;

/// Interval at which the nodes are checked during a search, while clients are waiting.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A search in progress.
#[derive(Debug)]
pub(super) struct Search {
    /// The time limit has started, which happens when no script is running.
    is_timed: bool,
    /// Time at which the search is given up.
    until: Option<Duration>,
    next_check: Duration,
}

impl Primary {
    pub(in crate::failover) fn is_searching(&self) -> bool {
        self.search.is_some()
    }

    /// Returns when `continue_search` must run next.
    pub(in crate::failover) fn due(&self) -> Option<Duration> {
        let search = self.search.as_ref()?;
        Some(search.until.map_or(search.next_check, |until| until.min(search.next_check)))
    }

    /// Begins a search, or begins the running one anew.
    pub(in crate::failover) fn begin_search(&mut self, now: Duration) {
        self.search = Some(Search { is_timed: false, until: None, next_check: now + CHECK_INTERVAL });
    }

    pub(in crate::failover) fn end_search(&mut self) {
        self.search = None;
    }

    /// Starts the time limit of the search, or gives the search up if no node is usable. Called when no failover or failback script
    /// is running, so that the time for a promotion does not count towards the limit.
    pub(in crate::failover) fn time_search(&mut self, step: &mut Step, rules: &Rules, nodes: &Nodes) {
        let Some(search) = self.search.as_mut().filter(|search| !search.is_timed) else { return };
        if nodes.main().is_none() {
            self.search = None;
            let text =
                "find_primary_node_repeatedly: all of the backends are down. Giving up finding primary node";
            return step.log(Level::Log, text);
        }

        search.is_timed = true;
        search.until = rules.search_primary_node_timeout.map(|limit| step.now() + limit);
        search.next_check = step.now() + CHECK_INTERVAL;
        step.log(Level::Log, "find_primary_node_repeatedly: waiting for finding a primary node");
        step.act(Action::CheckNodes);
    }

    /// Triggers the next check of a search, or gives the search up after `search_primary_node_timeout`. Sessions then stop waiting,
    /// but a primary that is found later is still accepted.
    pub(in crate::failover) fn continue_search(&mut self, step: &mut Step, rules: &Rules) {
        let Some(search) = &mut self.search else { return };
        if search.until.is_some_and(|until| until <= step.now()) {
            self.search = None;
            // A reload may have removed the limit since the search began.
            let limit = rules.search_primary_node_timeout.unwrap_or_default().as_secs();
            let text = format!(
                "no primary node was found within search_primary_node_timeout ({limit} s): sessions no longer wait for one"
            );
            return step.log(Level::Warning, text);
        }

        if search.next_check <= step.now() {
            search.next_check = step.now() + CHECK_INTERVAL;
            step.act(Action::CheckNodes);
        }
    }
}
