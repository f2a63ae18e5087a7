//! Changes that an operator has requested: a promotion, a switchover, or the graceful detach of a node that gets writes. This part decides when such a change
//! may be made, and when it is given up.
//!
//! Unlike a failover, it can wait for a good moment. It first waits for running scripts, then holds back new transactions until the
//! open ones have ended, and for a switchover also until the standby has replayed all WAL (`catch_up.rs`). The manager then makes the
//! change, and `switchover.rs` follows the promotion.
//!
//! The operator's request is answered only when the change has ended; a *ticket* identifies that deferred reply. The request names
//! its node by number, and no reload may renumber the nodes before the reply.

mod catch_up;
mod switchover;

use std::time::Duration;

use super::request::{Action, Ticket};
use super::rules::Rules;
use super::step::Step;
use base::log::Level;
use base::types::NodeId;

pub use catch_up::CatchUp;
pub(super) use switchover::{Occasion, Switchover};

/// Interval at which the replication delay of the standby to be promoted is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How long a switchover that aborts open transactions waits for the WAL replay of the standby.
const CATCH_UP_TIME: Duration = Duration::from_secs(3);

/// Longest duration of the check before a switchover, which includes a checkpoint of both servers.
const SERVER_CHECK_TIME: Duration = Duration::from_secs(150);

/// The planned change, if there is one.
#[derive(Debug, Default)]
pub(super) struct Planned {
    pending: Option<Pending>,
}

/// What an operator has requested.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) goal: Goal,
    pub(super) ticket: Ticket,
    /// The old primary is restarted as a standby before the new one is promoted.
    pub(super) demotes: bool,
    /// The switchover may lose logical slots.
    accepts_slot_loss: bool,
    /// Cancels the change if transactions do not end in time, instead of aborting them.
    gracefully: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    Detach(NodeId),
    Promote(NodeId),
    Switchover(NodeId),
}

#[derive(Debug)]
struct Pending {
    plan: Plan,
    wait: Wait,
    /// Deadline of the present wait.
    until: Duration,
    next_check: Duration,
}

/// What the planned change is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    /// The scripts of an earlier change; sessions continue meanwhile.
    Scripts,
    /// The end of open transactions.
    Sessions,
    /// WAL replay of the standby, with its replication delay in bytes if known.
    Standby(Option<u64>),
    /// Nothing: the change can be made.
    Ready,
}

impl Goal {
    /// Returns the node that changes.
    pub(super) fn node(self) -> NodeId {
        match self {
            Goal::Detach(id) | Goal::Promote(id) | Goal::Switchover(id) => id,
        }
    }

    fn name(self) -> String {
        match self {
            Goal::Detach(id) => format!("graceful detach of node {id}"),
            Goal::Promote(id) => format!("promotion of node {id}"),
            Goal::Switchover(id) => format!("switchover to node {id}"),
        }
    }
}

impl Pending {
    /// Ends the wait for transactions. A switchover must now wait until the standby has replayed them.
    fn leave_sessions(&mut self, now: Duration) {
        self.wait =
            if matches!(self.plan.goal, Goal::Switchover(_)) { Wait::Standby(None) } else { Wait::Ready };
        self.next_check = now + CHECK_INTERVAL;
    }
}

impl Planned {
    pub(super) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns the goal if sessions must hold back new transactions for it.
    pub(super) fn holding(&self) -> Option<Goal> {
        self.pending.as_ref().filter(|it| it.wait != Wait::Scripts).map(|it| it.plan.goal)
    }

    /// Returns the standby whose WAL replay a switchover is waiting for.
    pub(super) fn awaited_standby(&self) -> Option<NodeId> {
        self.pending.as_ref().filter(|it| matches!(it.wait, Wait::Standby(_))).map(|it| it.plan.goal.node())
    }

    /// Returns when `check_deadline` must run next.
    pub(super) fn due(&self) -> Option<Duration> {
        self.pending.as_ref().map(|pending| match pending.wait {
            Wait::Standby(_) => pending.until.min(pending.next_check),
            Wait::Scripts | Wait::Sessions | Wait::Ready => pending.until,
        })
    }

    /// Accepts a graceful change, and defers the answer to the current request.
    pub(super) fn schedule(&mut self, step: &mut Step, rules: &Rules, goal: Goal) {
        let plan = Plan {
            goal,
            ticket: step.defer_answer(),
            demotes: false,
            accepts_slot_loss: false,
            gracefully: true,
        };
        let now = step.now();
        self.pending =
            Some(Pending { plan, wait: Wait::Scripts, until: now + rules.drain_timeout, next_check: now });
    }

    /// Sets the options of the switchover that has just been scheduled.
    pub(super) fn set_options(&mut self, gracefully: bool, accepts_slot_loss: bool) {
        if let Some(Pending { plan, .. }) = &mut self.pending {
            *plan = Plan { accepts_slot_loss, gracefully, ..*plan };
        }
    }

    /// Moves the deadline of a switchover, because the check of its servers has started and includes checkpoints that may take
    /// long. Sessions continue meanwhile.
    pub(super) fn await_server_check(&mut self, step: &Step) {
        if let Some(pending) = &mut self.pending {
            pending.until = step.now() + SERVER_CHECK_TIME;
        }
    }

    /// Notes that the old primary can be restarted as a standby.
    pub(super) fn allow_demotion(&mut self) {
        if let Some(pending) = &mut self.pending {
            pending.plan.demotes = true;
        }
    }

    /// Starts holding back new transactions; called when no script is running.
    pub(super) fn begin_hold(&mut self, step: &mut Step, rules: &Rules) {
        let Some(pending) = self.pending.as_mut().filter(|it| it.wait == Wait::Scripts) else { return };
        pending.wait = Wait::Sessions;
        pending.until = step.now() + rules.drain_timeout;
        let name = pending.plan.goal.name();
        let limit = rules.drain_timeout.as_secs();
        step.log(
            Level::Log,
            format!("{name}: new transactions wait until open ones have ended, at most {limit} s"),
        );
    }

    /// Called when no session has an open transaction any more.
    pub(super) fn on_transactions_ended(&mut self, step: &mut Step) {
        let Some(pending) = self.pending.as_mut().filter(|it| it.wait == Wait::Sessions) else { return };
        pending.leave_sessions(step.now());
        if pending.wait != Wait::Ready {
            step.act(Action::CheckNodes);
        }
    }

    /// Takes the number of WAL bytes that the standby of a switchover has yet to replay, if known. At 0, the switchover can begin.
    pub(super) fn on_replay_lag(&mut self, bytes: Option<u64>) {
        if let Some(pending) = &mut self.pending
            && let Wait::Standby(_) = pending.wait
            && let Some(bytes) = bytes
        {
            pending.wait = if bytes == 0 { Wait::Ready } else { Wait::Standby(Some(bytes)) };
        }
    }

    /// Returns the plan after all its waits have ended. The caller must make the change, and answer the request.
    pub(super) fn take_ready(&mut self) -> Option<Plan> {
        self.pending.take_if(|it| it.wait == Wait::Ready).map(|it| it.plan)
    }

    /// Called as time passes: has the standby's lag measured again while a switchover waits for it, and handles the deadline.
    ///
    /// If only open transactions are in the way at the deadline, a change without `gracefully` goes on and aborts them. In all other
    /// cases it is given up. In particular, a switchover never goes on while the standby lacks WAL, because that would lose commits.
    pub(super) fn check_deadline(&mut self, step: &mut Step, rules: &Rules, are_scripts_idle: bool) {
        let Some(pending) = &mut self.pending else { return };
        let now = step.now();
        if now < pending.until {
            if matches!(pending.wait, Wait::Standby(_)) && pending.next_check <= now {
                pending.next_check = now + CHECK_INTERVAL;
                step.act(Action::CheckNodes);
            }
            return;
        }

        let why = match pending.wait {
            Wait::Sessions => "transactions are still open".to_owned(),
            Wait::Standby(None) => "the replication delay of the standby is unknown".to_owned(),
            Wait::Standby(Some(bytes)) => format!("the standby has not replayed {bytes} bytes of WAL"),
            Wait::Scripts | Wait::Ready => "a script of an earlier change is still running".to_owned(),
        };
        let plan = pending.plan;
        let name = plan.goal.name();
        let limit = rules.drain_timeout.as_secs();
        if pending.wait == Wait::Sessions && !plan.gracefully && are_scripts_idle {
            step.log(Level::Warning, format!("{name}: continuing after {limit} s, although {why}"));
            pending.leave_sessions(now);
            pending.until = now + CATCH_UP_TIME;
            step.act(Action::CheckNodes);
        } else {
            self.pending = None;
            let text = format!("given up after {limit} s, since {why}");
            step.log(Level::Warning, format!("{name}: {text}"));
            step.answer_deferred(plan.ticket, Err(text));
        }
    }

    /// Cancels a change that the detach of a node makes impossible or needless.
    ///
    /// If that node is the primary, a waiting switchover turns into a failover. Its plan is then returned, so that the failover can
    /// prefer its target, and answer its request.
    pub(super) fn cancel_for_detach(
        &mut self,
        step: &mut Step,
        node: NodeId,
        is_primary: bool,
    ) -> Option<Plan> {
        match self.pending.as_ref()?.plan.goal {
            Goal::Switchover(_) if is_primary => {
                return self.withdraw(step, "the primary is being detached anyway");
            }
            goal if goal.node() != node => {}
            Goal::Switchover(_) | Goal::Promote(_) => {
                self.cancel(step, |_| true, "that node is being detached")
            }
            Goal::Detach(_) => {
                let plan = self.withdraw(step, "the node is being detached anyway")?;
                step.answer_deferred(plan.ticket, Ok(()));
            }
        }
        None
    }

    /// Cancels a promotion or switchover, because the primary has changed for another reason.
    pub(super) fn cancel_promotion(&mut self, step: &mut Step, why: &str) {
        self.cancel(step, |goal| !matches!(goal, Goal::Detach(_)), why);
    }

    /// Cancels the change if its goal matches, and refuses its request.
    pub(super) fn cancel(&mut self, step: &mut Step, is_match: impl Fn(Goal) -> bool, why: &str) {
        if self.pending.as_ref().is_some_and(|it| is_match(it.plan.goal))
            && let Some(plan) = self.withdraw(step, why)
        {
            step.answer_deferred(plan.ticket, Err(format!("canceled, since {why}")));
        }
    }

    fn withdraw(&mut self, step: &mut Step, why: &str) -> Option<Plan> {
        let plan = self.pending.take()?.plan;
        step.log(Level::Log, format!("{}: canceled, since {why}", plan.goal.name()));
        Some(plan)
    }
}
