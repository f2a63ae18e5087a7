//! The promotion of a standby: whether this instance may promote (`permit.rs`), when it tries again, and why it has not promoted.
//!
//! A promotion *by SQL* is one that pgbalancer makes itself, in a server task. The task elects the standby (`cluster/promotion`).
//! The promoted node is the *successor* until the replication check has saved it in its record, and reports it as the primary.
//! Meanwhile it gets no writes, and no second node is promoted.

mod permit;

use std::time::Duration;

use super::nodes::Nodes;
use super::primary::Primary;
use super::request::Action;
use super::rules::Rules;
use super::scripts::{Replacement, ServerTask};
use super::step::Step;
use crate::promotion::{Refusal, RefusalReason};
use base::log::Level;
use base::types::NodeId;
use state::shm::NodeKey;

pub use permit::PromotionPermit;

/// Time between two attempts to promote a standby while sessions wait for a primary.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time between two attempts to promote a standby after `search_primary_node_timeout`.
const LATE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Time between two attempts to promote a standby while the standbys reach the primary. An attempt may change their
/// settings for a moment.
const REACHABLE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Time in which the replication check finds a node that was promoted.
const DISCOVERY_TIME: Duration = Duration::from_secs(3);

/// Time in which the watchdog process notices the choice of an operator.
const CHOICE_TIME: Duration = Duration::from_secs(5);

/// The state of the attempts to promote.
#[derive(Debug, Default)]
pub(super) struct Promotion {
    permit: PromotionPermit,
    successor: Option<NodeKey>,
    /// The running server that an operator has chosen, and the time until which the watchdog is told so.
    operator_choice: Option<(NodeKey, Duration)>,
    /// The published reason why no server is promoted.
    refusal: Option<Refusal>,
    /// Why the last attempt has promoted no server, even if that is not published yet.
    last_refusal_reason: Option<RefusalReason>,
    /// Time of the next attempt. Attempts continue after the end of the search.
    retry_at: Option<Duration>,
}

impl Promotion {
    pub(super) fn permit(&self) -> PromotionPermit {
        self.permit
    }

    pub(super) fn set_permit(&mut self, permit: PromotionPermit) {
        self.permit = permit;
    }

    /// Returns when `take_due_retry` must run next.
    pub(super) fn due(&self) -> Option<Duration> {
        self.operator_choice.map(|(_, until)| until).into_iter().chain(self.retry_at).min()
    }

    /// Returns the task that promotes a standby in the place of `failover_command`, or `None` if no promotion is needed or allowed.
    ///
    /// `target` is the node that an operator has named. `complete` is the standby that has replayed all WAL of a primary that has
    /// stopped cleanly, in a switchover.
    pub(super) fn task(
        &self,
        rules: &Rules,
        nodes: &Nodes,
        primary: &Primary,
        target: Option<NodeId>,
        complete: Option<NodeId>,
    ) -> Option<ServerTask> {
        // Without `failover_by_sql`, only an operator's command may promote.
        let is_allowed = rules.failover_by_sql || target.is_some();
        if !is_allowed || !primary.is_lost() || self.has_successor(nodes) {
            return None;
        }
        Some(match target {
            // A complete standby needs no election, unless it has been detached since.
            Some(node) if complete == target && nodes.is_usable(node) => ServerTask::Promote { node },
            _ => ServerTask::Replace(Replacement::new(rules, nodes, target)),
        })
    }

    /// Clears all that belongs to the failover, because there is a primary.
    pub(super) fn finish(&mut self, step: &mut Step) {
        self.successor = None;
        self.last_refusal_reason = None;
        self.withdraw_refusal(step);
        self.cancel_retry();
    }

    pub(super) fn has_successor(&self, nodes: &Nodes) -> bool {
        nodes.id(self.successor).is_some()
    }

    /// Tells the replication check to accept this running server as the next primary.
    pub(super) fn announce_successor(&mut self, step: &mut Step, nodes: &Nodes, id: NodeId) {
        self.successor = Some(nodes.key(id));
        self.retry_at = Some(step.now() + DISCOVERY_TIME);
        step.act(Action::AcceptPrimary(id));
    }

    /// Stops expecting a detached node as the primary.
    pub(super) fn note_lost_node(&mut self, node: NodeKey) {
        self.successor.take_if(|successor| *successor == node);
    }

    /// Remembers for a few seconds that an operator has chosen a running primary. The members grant leases for an earlier timeline
    /// only on an operator's command, and the change itself is over before the watchdog process would notice it.
    pub(super) fn note_operator_choice(&mut self, step: &Step, rules: &Rules, node: NodeKey) {
        if rules.has_leases {
            self.operator_choice = Some((node, step.now() + CHOICE_TIME));
        }
    }

    pub(super) fn is_operator_choice(&self, node: NodeKey) -> bool {
        self.operator_choice.is_some_and(|(chosen, _)| chosen == node)
    }

    pub(super) fn is_retry_scheduled(&self) -> bool {
        self.retry_at.is_some()
    }

    pub(super) fn retry_at(&mut self, time: Duration) {
        self.retry_at = Some(time);
    }

    /// Schedules another attempt: soon while sessions wait for a primary, and less often after that.
    pub(super) fn retry_later(&mut self, step: &Step, primary: &Primary) {
        self.retry_at(step.now() + if primary.is_searching() { RETRY_INTERVAL } else { LATE_RETRY_INTERVAL });
    }

    pub(super) fn cancel_retry(&mut self) {
        self.retry_at = None;
    }

    /// Lets time pass, and returns true if another attempt is due.
    pub(super) fn take_due_retry(&mut self, now: Duration) -> bool {
        self.operator_choice.take_if(|(_, until)| *until <= now);
        let is_due = self.retry_at.take_if(|at| *at <= now).is_some();
        if is_due {
            // If a node was promoted, the replication check has not confirmed it within `DISCOVERY_TIME`.
            self.successor = None;
        }
        is_due
    }

    pub(super) fn is_refused(&self) -> bool {
        self.refusal.is_some()
    }

    /// Logs and publishes why no standby was promoted. A reason that is normal right after a failure gets a second attempt first, so
    /// that it raises no alarm.
    pub(super) fn note_refusal(&mut self, step: &mut Step, refusal: &Refusal) {
        let earlier = self.last_refusal_reason.replace(refusal.reason.clone());
        if earlier.is_none() && refusal.reason.may_pass_soon() {
            return step.log(Level::Log, format!("the failover needs another attempt: {}", refusal.reason));
        }

        // The standbys keep reaching the primary, so probably only we are cut off. Each test may disturb their replication for a
        // moment, so it is repeated less often.
        if matches!(
            (&refusal.reason, earlier),
            (RefusalReason::PrimaryReachable(_), Some(RefusalReason::PrimaryReachable(_)))
        ) {
            self.retry_at = self.retry_at.max(Some(step.now() + REACHABLE_RETRY_INTERVAL));
        }
        if self.refusal.as_ref() != Some(refusal) {
            // If two servers have diverged, the WAL of both may keep growing. The refusal contains those amounts, so each one
            // differs, and only the first is logged.
            let is_forked = |it: &Refusal| matches!(it.reason, RefusalReason::Forked(_));
            if !(is_forked(refusal) && self.refusal.as_ref().is_some_and(is_forked)) {
                step.log(Level::Warning, format!("no standby is promoted: {refusal}"));
            }
            self.refusal = Some(refusal.clone());
            step.act(Action::SetRefusal(Some(refusal.clone())));
        }
    }

    pub(super) fn withdraw_refusal(&mut self, step: &mut Step) {
        if self.refusal.take().is_some() {
            step.act(Action::SetRefusal(None));
        }
    }
}
