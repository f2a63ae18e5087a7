//! Postpones promotions while another instance may still write to the old primary.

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
    #[default]
    Granted,
    /// This instance is the leader, but other members may still hold write leases for the old primary.
    Pending,
    /// This instance is not the leader.
    Follower,
    /// Another instance uses the servers, and there is no election. Only an operator may promote, or the script in a
    /// file of pgpool-II.
    Contested,
}

impl Manager {
    /// Returns whether this instance may promote a server.
    pub fn promotion_permit(&self) -> PromotionPermit {
        self.promotion_permit
    }

    /// Returns why the leases of the members must end.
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

    /// Notes that an operator has chosen a running primary. The members grant leases for an earlier timeline only then, and the
    /// change itself is over before the watchdog process looks.
    pub(super) fn note_operator_choice(&mut self, id: NodeId) {
        if self.rules.has_leases {
            self.operator_choice = Some((id, self.now + CHOICE_TIME));
        }
    }

    pub(super) fn set_promotion_permit(&mut self, promotion_permit: PromotionPermit) {
        self.promotion_permit = promotion_permit;
        let is_forbidden =
            |task: &ServerTask| promotion_permit == PromotionPermit::Follower && task.promotes();
        if let Some(id) = self.scripts.take_task(is_forbidden) {
            self.act(Action::End(id));
            self.retry_promotion_later();
        }
        self.scripts.resume_postponed();
    }

    /// Returns the work if it may start now. Postponed work delays nothing else, so the old primary can still return.
    pub(super) fn admit(&mut self, work: Work) -> Option<Work> {
        let promotes = match &work {
            Work::Script(job) => job.command == Command::Failover,
            Work::Task(task) => task.promotes(),
        };
        let is_permitted = self.promotion_permit == PromotionPermit::Granted
            || (self.promotion_permit == PromotionPermit::Contested && self.rules.defers_to_site);
        if !promotes || self.primary.is_some() || is_permitted {
            return Some(work);
        }

        let postponed = &mut self.scripts.postponed;
        // One attempt by SQL is enough, and jobs of a node that fails again and again must not pile up.
        postponed.retain(|old| match (old, &work) {
            (Work::Script(old), Work::Script(new)) => (old.node, old.primary) != (new.node, new.primary),
            (old, new) => !matches!((old, new), (Work::Task(_), Work::Task(_))),
        });
        postponed.push(work);

        // No election will grant the mandate. An operator's command proceeds, and an automatic failover is
        // reported as refused.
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
