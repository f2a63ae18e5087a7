//! The step that the manager is taking: its time, and the actions that the parts have added so far.

use std::time::Duration;

use super::request::{Action, Reply, Ticket};
use base::log::Level;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::QueryHold;

/// The result of a request. The error tells the requester why it is refused.
pub(super) type Decision = Result<(), String>;

/// The time and the actions of the current step.
#[derive(Debug, Default)]
pub(super) struct Step {
    now: Duration,
    /// Time of the first step.
    started_at: Option<Duration>,
    actions: Vec<Action>,
    last_ticket: Ticket,
    /// True if the current request has taken the last ticket.
    is_answer_deferred: bool,
}

impl Step {
    pub(super) fn begin(&mut self, now: Duration) {
        self.now = self.now.max(now);
        self.started_at.get_or_insert(self.now);
    }

    /// Returns the actions of the step.
    pub(super) fn end(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    pub(super) fn now(&self) -> Duration {
        self.now
    }

    /// Returns the time since the first step.
    pub(super) fn uptime(&self) -> Duration {
        self.now.saturating_sub(self.started_at.unwrap_or(self.now))
    }

    pub(super) fn act(&mut self, action: Action) {
        self.actions.push(action);
    }

    /// Changes the hold, in the right order with the changes of the nodes that this step has made.
    ///
    /// A hold must come first: without it a write would go to the main node once the primary is gone. The end of a hold comes
    /// last, so that waiting sessions see the new roles.
    pub(super) fn set_hold(&mut self, hold: QueryHold) {
        let is_change = |action: &Action| matches!(action, Action::SetStatus { .. } | Action::SetPrimary(_));
        let first = if hold == QueryHold::Nothing { None } else { self.actions.iter().position(is_change) };
        self.actions.insert(first.unwrap_or(self.actions.len()), Action::SetHold(hold));
    }

    pub(super) fn log(&mut self, level: Level, text: impl Into<String>) {
        self.act(Action::Log { level, text: text.into(), detail: String::new() });
    }

    /// Logs a request in the words of pgpool-II, which calls its kinds "degenerate backend", "promote backend" and "failback".
    pub(super) fn log_request(&mut self, kind: &str, node: NodeId, by: ProcessId) {
        self.log(Level::Log, format!("received {kind} request for node_id: {node} from pid [{by}]"));
        self.log(Level::Log, "Pgpool-II parent process has received failover request");
    }

    pub(super) fn log_detach_request(&mut self, node: NodeId, by: ProcessId) {
        self.log_request("degenerate backend", node, by);
    }

    /// Answers the current request, unless its answer was deferred.
    pub(super) fn answer(&mut self, decision: Decision) {
        if std::mem::take(&mut self.is_answer_deferred) {
            self.act(Action::DeferAnswer(self.last_ticket));
        } else {
            self.act(Action::Answer(reply(decision)));
        }
    }

    /// Defers the answer to the current request. The returned ticket must be passed to `answer_deferred` exactly once.
    pub(super) fn defer_answer(&mut self) -> Ticket {
        self.is_answer_deferred = true;
        self.last_ticket += 1;
        self.last_ticket
    }

    pub(super) fn answer_deferred(&mut self, ticket: Ticket, decision: Decision) {
        self.act(Action::AnswerDeferred(ticket, reply(decision)));
    }
}

fn reply(decision: Decision) -> Reply {
    decision.map_or_else(Reply::Refused, |()| Reply::Done)
}
