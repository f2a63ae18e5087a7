//! Postpones promotions while another pgbalancer instance may still write to the old primary.
//!
//! With the watchdog, several instances (*members*) share the servers and elect a leader. Each member needs a *write
//! lease*, a right to write to one primary that expires unless it is renewed (`watchdog::lease`).
//!
//! If one member promoted a standby while another still confirmed commits on the old primary, those commits would be
//! lost. So the supervisor process works out a [`PromotionPermit`] from the election and the leases, and passes it to
//! the failover manager. Work that promotes waits until the permit is granted, while all other work goes on.

use std::time::Duration;

use super::manager::Manager;
use super::request::{Action, Command};
use super::scripts::Work;
use super::server_task::ServerTask;
use crate::promotion::{Refusal, RefusalReason};
use base::types::NodeId;
use state::shm::PromotionNeed;

/// Time in which the watchdog process notices the choice of an operator.
const CHOICE_TIME: Duration = Duration::from_secs(5);

/// Whether this instance may promote a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PromotionPermit {
    /// No other instance can be writing to the old primary.
    #[default]
    Granted,
    /// This instance is the leader, but other members may still hold write leases for the old primary.
    Pending,
    /// This instance is not the leader.
    Follower,
    /// Another instance uses the same servers, and there is no watchdog to elect a leader. Only an operator
    /// may promote, or `failover_command` if the configuration is a file of pgpool-II.
    Contested,
}

impl Manager {
    /// Returns whether this instance may promote a server.
    pub fn promotion_permit(&self) -> PromotionPermit {
        self.promotion_permit
    }

    /// Tells the watchdog process whether this instance wants to replace the primary, so that the members'
    /// write leases must end. An operator's command counts for more than a failure, because it also applies
    /// to a primary that the other members still reach.
    pub fn promotion_need(&self) -> PromotionNeed {
        let is_waiting = !self.scripts.postponed.is_empty();
        let is_detached = self.last_primary.and_then(|id| self.node(id)).is_some_and(|node| node.is_detached);
        let is_chosen = self.operator_choice.is_some_and(|(id, _)| self.primary == Some(id));
        if self.switchover.is_some() || is_chosen || (is_waiting && is_detached) {
            PromotionNeed::Operator
        } else if is_waiting {
            PromotionNeed::Failure
        } else {
            PromotionNeed::Nothing
        }
    }

    /// Remembers for a few seconds that an operator has chosen a running primary. The members grant leases
    /// for an earlier timeline only on an operator's command, and the change itself is over before the
    /// watchdog process would notice it.
    pub(super) fn note_operator_choice(&mut self, id: NodeId) {
        if self.rules.has_leases {
            self.operator_choice = Some((id, self.now + CHOICE_TIME));
        }
    }

    /// Takes a new permit from the supervisor, and lets the postponed work try again.
    pub(super) fn set_promotion_permit(&mut self, promotion_permit: PromotionPermit) {
        self.promotion_permit = promotion_permit;

        // If this instance has lost the leadership, the new leader may promote another standby. So our own
        // promotion by SQL is ended.
        let is_forbidden =
            |task: &ServerTask| promotion_permit == PromotionPermit::Follower && task.promotes();
        if let Some(id) = self.scripts.take_task(is_forbidden) {
            self.act(Action::End(id));
            self.retry_promotion_later();
        }
        self.scripts.resume_postponed();
    }

    /// Returns the work if it may start now. Otherwise the work is postponed until the permit changes.
    /// Postponed work blocks nothing else, so the old primary can still be attached again if it returns.
    pub(super) fn admit(&mut self, work: Work) -> Option<Work> {
        // `failover_command` also runs when a standby fails. It is expected to promote only if there is no
        // primary.
        let promotes = match &work {
            Work::Script(job) => job.command == Command::Failover,
            Work::Task(task) => task.promotes(),
        };
        // With an unchanged `pgpool.conf` (`defers_to_site`), the site's scripts decide about promotions, as they
        // do in pgpool-II. Another instance then causes only a warning.
        let is_permitted = self.promotion_permit == PromotionPermit::Granted
            || (self.promotion_permit == PromotionPermit::Contested && self.rules.defers_to_site);
        if !promotes || self.primary.is_some() || is_permitted {
            return Some(work);
        }

        let postponed = &mut self.scripts.postponed;
        // Replace older work of the same kind: one postponed promotion by SQL is enough, and the `failover_command`
        // jobs of a node that fails again and again must not pile up.
        postponed.retain(|old| match (old, &work) {
            (Work::Script(old), Work::Script(new)) => (old.node, old.primary) != (new.node, new.primary),
            (old, new) => !matches!((old, new), (Work::Task(_), Work::Task(_))),
        });
        postponed.push(work);

        // Without a watchdog, no election will ever grant the permit. An operator's command proceeds anyway,
        // and an automatic failover is reported as refused, so that somebody notices.
        if self.promotion_permit == PromotionPermit::Contested {
            if self.promotion_need() == PromotionNeed::Operator {
                return self.scripts.postponed.pop();
            }
            let candidate = if self.rules.failover_by_sql { self.main() } else { None };
            self.note_refusal(&Refusal { reason: RefusalReason::OtherInstance, candidate, loss: None });
        }
        None
    }
}

impl ServerTask {
    fn promotes(&self) -> bool {
        matches!(self, ServerTask::Replace(_) | ServerTask::Promote { .. })
    }
}
