//! Commands of operators for the supervisor.
//!
//! Keeps the requester of each command, in the form `T` of the caller. After a time limit the requester gets
//! an error, though the command may still be executed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::ipc::message::{Answer, Request, RequestId, ToSupervisor};
use crate::{Actor, AdminError, Command, ReloadReport};
use cluster::failover;
use state::config::Config;

/// Time limit for the supervisor's answer, in addition to the time that it waits for transactions.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// As `ANSWER_TIMEOUT`, for a switchover, which includes checkpoints and restarts of servers.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(300);

/// Result of a command; a reload has a report.
pub type CommandResult = Result<Option<ReloadReport>, AdminError>;

/// Commands without an answer, oldest first. `T` identifies the requester.
pub struct PendingCommands<T> {
    waiting: BTreeMap<RequestId, PendingCommand<T>>,
    /// How long planned failovers wait for transactions to end.
    drain_timeout: Duration,
}

struct PendingCommand<T> {
    actor: Actor,
    command: Command,
    timeout: Duration,
    deadline: Instant,
    /// `None` after the requester was told that there is no answer.
    requester: Option<T>,
}

impl<T> PendingCommands<T> {
    pub fn new(config: &Config) -> PendingCommands<T> {
        let mut commands = PendingCommands { waiting: BTreeMap::new(), drain_timeout: Duration::ZERO };
        commands.reload(config);
        commands
    }

    /// Applies a changed configuration.
    pub fn reload(&mut self, config: &Config) {
        self.drain_timeout = failover::Rules::configured(config).drain_timeout;
    }

    /// Sends a command to the supervisor. On failure returns the requester with the error.
    pub fn send(
        &mut self,
        supervisor: &ToSupervisor,
        actor: Actor,
        command: Command,
        requester: T,
        now: Instant,
    ) -> Option<(T, AdminError)> {
        self.send_as(Request::Operator, supervisor, actor, command, requester, now)
    }

    /// Like `send`, with the kind of request: `Request::Operator` or `Request::Goal`.
    pub fn send_as(
        &mut self,
        request: fn(Command) -> Request,
        supervisor: &ToSupervisor,
        actor: Actor,
        mut command: Command,
        requester: T,
        now: Instant,
    ) -> Option<(T, AdminError)> {
        if let Command::SetRule(rule) = &mut command {
            rule.shorten();
        }
        let id = match supervisor.ask(&request(command.clone())) {
            Ok(id) => id,
            Err(error) => {
                let error =
                    AdminError::NoReply(format!("could not send a request to the main process: {error}"));
                crate::audit(&actor, &command, &Err(error.clone()));
                return Some((requester, error));
            }
        };
        let timeout = match command {
            // May wait for transactions, and then for failover_command.
            Command::Detach { .. } => ANSWER_TIMEOUT + 2 * self.drain_timeout,
            Command::Promote { .. } | Command::AcceptLoss { .. } => {
                SWITCHOVER_TIMEOUT + 2 * self.drain_timeout
            }
            _ => ANSWER_TIMEOUT,
        };
        let deadline = now + timeout;
        self.waiting
            .insert(id, PendingCommand { actor, command, timeout, deadline, requester: Some(requester) });
        None
    }

    /// Takes an answer of the supervisor; returns the requester, unless given up, and the result.
    pub fn on_answer(&mut self, id: RequestId, answer: Answer) -> Option<(T, CommandResult)> {
        let waiting = self.waiting.remove(&id)?;
        let result = match answer {
            Answer::Done | Answer::Settings(..) => Ok(None),
            Answer::Reloaded(report) => Ok(Some(report)),
            Answer::Refused(why) => Err(AdminError::Refused(why)),
            Answer::UnknownSession(id) => Err(AdminError::UnknownSession(id)),
            Answer::NotSignaled(error) => Err(AdminError::Signal(error)),
            Answer::AlreadyPrimary(node) => Err(AdminError::AlreadyPrimary { node }),
            Answer::Unchanged => Err(AdminError::Unchanged),
            Answer::Draining => Err(AdminError::Draining),
            Answer::NotSaved(why) => Err(AdminError::NotSaved(why)),
        };
        crate::audit(&waiting.actor, &waiting.command, &result.clone().map(drop));
        waiting.requester.map(|asker| (asker, result))
    }

    /// True if a requester waits for an answer.
    pub fn has_waiting_requester(&self) -> bool {
        self.waiting.values().any(|waiting| waiting.requester.is_some())
    }

    /// Returns the requesters that have reached the time limit.
    pub fn take_expired(&mut self, now: Instant) -> Vec<(T, AdminError)> {
        let late = self.waiting.values_mut().filter(|waiting| waiting.deadline <= now);
        let late = late.filter_map(|waiting| {
            let requester = waiting.requester.take()?;
            let seconds = waiting.timeout.as_secs();
            let error = AdminError::NoReply(format!(
                "no answer within {seconds} seconds; the command may still be executed"
            ));
            crate::audit(&waiting.actor, &waiting.command, &Err(error.clone()));
            Some((requester, error))
        });
        late.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ipc::message::socket_pair;

    const DETACH: Command = Command::Detach { node: 1, gracefully: false };

    fn actor() -> Actor {
        Actor { interface: "PCP", user: "ann".to_owned(), from: "[local]".to_owned() }
    }

    fn id(number: u64) -> RequestId {
        RequestId { pid: base::sys::process::own_id(), number }
    }

    #[test]
    fn answers_match_requests_in_any_order() {
        let (supervisor, _other_end) = socket_pair();
        let mut commands = PendingCommands::new(&Config::default());
        let now = Instant::now();
        for asker in ["one", "two"] {
            assert_eq!(commands.send(&supervisor, actor(), DETACH, asker, now), None);
        }
        let refused = AdminError::Refused("no".to_owned());
        assert_eq!(commands.on_answer(id(1), Answer::Refused("no".to_owned())), Some(("two", Err(refused))));
        assert_eq!(commands.on_answer(id(1), Answer::Done), None);
        assert_eq!(commands.on_answer(id(0), Answer::Draining), Some(("one", Err(AdminError::Draining))));
    }

    #[test]
    fn late_answer_is_skipped_after_the_timeout() {
        let (supervisor, _other_end) = socket_pair();
        let mut commands = PendingCommands::new(&Config::default());
        let now = Instant::now();
        commands.send(&supervisor, actor(), Command::Attach { node: 1 }, "one", now);
        commands.send(&supervisor, actor(), DETACH, "two", now);
        assert!(commands.take_expired(now + ANSWER_TIMEOUT - Duration::from_secs(1)).is_empty());
        let late = commands.take_expired(now + ANSWER_TIMEOUT);
        assert!(matches!(late.as_slice(), [("one", AdminError::NoReply(_))]), "{late:?}");
        assert!(commands.take_expired(now + ANSWER_TIMEOUT).is_empty() && commands.has_waiting_requester());
        assert_eq!(commands.on_answer(id(0), Answer::Done), None);
        assert_eq!(commands.on_answer(id(1), Answer::Done), Some(("two", Ok(None))));
        assert!(!commands.has_waiting_requester());
    }

    #[test]
    fn send_fails_if_supervisor_is_gone() {
        let (supervisor, other_end) = socket_pair();
        drop(other_end);
        let failed =
            PendingCommands::new(&Config::default()).send(&supervisor, actor(), DETACH, 7, Instant::now());
        assert!(matches!(failed, Some((7, AdminError::NoReply(_)))), "{failed:?}");
    }
}
