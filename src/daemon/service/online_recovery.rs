//! Runs online recovery in a thread, as it may take minutes; only the requester waits for it.
//!
//! Used by the processes that accept commands. `T` identifies the requester.

use std::sync::mpsc::{self, Sender};
use std::time::{Duration, Instant};

use super::background_tasks::{BackgroundTasks, TaskSender};
use super::check_login;
use admin::ipc::message::{Request, ToSupervisor};
use admin::ipc::pending_commands::CommandResult;
use admin::{Actor, AdminError, Command};
use cluster::recovery::{self, RealServers, RecoveryError};
use state::config::Config;

use admin::ipc::child_context::ChildContext;
use base::sys::clock;
use base::types::NodeId;
use state::shm::{CountedFailure, EventKind, EventNote, RecoveryOwner, RecoveryRow, Segment};

/// Interval at which a recovery looks for the new primary.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Recovery started by this process. Shared memory allows only one at a time in all processes.
pub(crate) struct OnlineRecovery<T> {
    by: RecoveryOwner,
    tasks: BackgroundTasks<ThreadMessage>,
    under_way: Option<UnderWay<T>>,
}

struct UnderWay<T> {
    actor: Actor,
    command: Command,
    requester: T,
}

/// Message of the thread.
enum ThreadMessage {
    /// Asks for the node to be attached; the result goes to the sender.
    Attach(NodeId, Sender<Result<(), String>>),
    /// The recovery has ended.
    Finished(Result<(), RecoveryError>),
}

/// Action for the event loop.
pub(crate) enum RecoveryEvent<T> {
    /// Attach a node on behalf of this actor, and send the result.
    Attach(Actor, Command, Sender<Result<(), String>>),
    /// Tell the requester the result.
    Finished(T, Result<(), AdminError>),
}

impl<T> OnlineRecovery<T> {
    pub(crate) fn new(by: RecoveryOwner) -> OnlineRecovery<T> {
        OnlineRecovery { by, tasks: BackgroundTasks::new(), under_way: None }
    }

    /// True if this process runs a recovery.
    pub(crate) fn is_under_way(&self) -> bool {
        self.under_way.is_some()
    }

    /// Starts a recovery. On failure returns the requester with the error.
    pub(crate) fn begin(
        &mut self,
        context: &ChildContext,
        node: NodeId,
        actor: Actor,
        requester: T,
    ) -> Option<(T, AdminError)> {
        let command = Command::Recover { node };
        match self.start(context, node) {
            Ok(()) => {
                self.under_way = Some(UnderWay { actor, command, requester });
                None
            }
            Err(error) => {
                admin::audit(&actor, &command, &Err(error.clone()));
                Some((requester, error))
            }
        }
    }

    fn start(&self, context: &ChildContext, node: NodeId) -> Result<(), AdminError> {
        let segment = context.segment;
        let config = &context.config;
        recovery::prepare_unless_searching(&segment, config, node)
            .transpose()
            .map_err(AdminError::Recovery)?;
        if !segment.recovery.begin(self.by) {
            return Err(AdminError::RecoveryInProgress);
        }
        let passwords = context.load_passwords();
        let secret = check_login::secret(&passwords, &config.recovery_user, &config.recovery_password);
        let row = RecoveryRow {
            node_plus_1: u32::try_from(node + 1).unwrap_or(0),
            begun_at: clock::unix_seconds(),
            ..RecoveryRow::default()
        };
        segment.recovery.set(&row);
        send_event(&context.supervisor, &row, "started", "requested by an operator");
        let mut supervisor = SupervisorHandle { segment, by: self.by, sender: self.tasks.sender() };
        let config = Config::clone(config);
        let work = move || {
            let run = |procedure| recovery::run(&procedure, &mut RealServers::new(secret), &mut supervisor);
            ThreadMessage::Finished(await_procedure(&segment, &config, node).and_then(run))
        };
        self.tasks.start(format!("recover {node}"), work).map_err(|error| {
            segment.recovery.end(self.by);
            AdminError::Refused(format!("could not start a thread: {error}"))
        })
    }

    /// Processes the next message of the thread.
    pub(crate) fn next_event(&mut self, context: &ChildContext) -> Option<RecoveryEvent<T>> {
        let segment = &context.segment;
        let supervisor = &context.supervisor;
        match self.tasks.next_result()? {
            ThreadMessage::Attach(node, answer) => {
                let actor = self.under_way.as_ref()?.actor.clone();
                Some(RecoveryEvent::Attach(actor, Command::Attach { node }, answer))
            }
            ThreadMessage::Finished(result) => {
                let failure = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
                if result.is_err() {
                    segment.failures.count(CountedFailure::OnlineRecovery);
                }
                let (row, _) = segment.recovery.get();
                let ended_at = clock::unix_seconds();
                segment.recovery.set(&RecoveryRow { ended_at, failure: failure.as_str().into(), ..row });
                segment.recovery.end(self.by);
                send_event(supervisor, &row, if result.is_ok() { "done" } else { "failed" }, &failure);
                let UnderWay { actor, command, requester } = self.under_way.take()?;
                let result = result.map_err(AdminError::Recovery);
                admin::audit(&actor, &command, &result);
                Some(RecoveryEvent::Finished(requester, result))
            }
        }
    }
}

/// Plans a recovery as soon as a running failover has a primary. Waits at most `recovery_timeout`.
fn await_procedure(
    segment: &Segment,
    config: &Config,
    node: NodeId,
) -> Result<recovery::Procedure, RecoveryError> {
    let started = Instant::now();
    if segment.nodes.primary().is_none() {
        base::log!(Log, "recovery of node {node} waits for a new primary");
    }
    loop {
        match recovery::prepare_unless_searching(segment, config, node) {
            Some(result) => return result,
            None if started.elapsed() >= config.recovery_timeout => return Err(RecoveryError::NoSource),
            None => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Reports the start or end of a recovery as an event.
fn send_event(supervisor: &ToSupervisor, row: &RecoveryRow, new: &str, reason: &str) {
    let note = EventNote {
        kind: EventKind::Recovery,
        node: (row.node_plus_1 as usize).checked_sub(1),
        new: new.to_owned(),
        reason: reason.to_owned(),
        ..EventNote::default()
    };
    if let Err(error) = supervisor.send(&Request::NoteEvent(note)) {
        base::log!(Debug1, "recovery: could not send an event to the supervisor: {error}");
    }
}

/// Access of the thread to the supervisor.
struct SupervisorHandle {
    segment: Segment,
    by: RecoveryOwner,
    sender: TaskSender<ThreadMessage>,
}

impl recovery::Supervisor for SupervisorHandle {
    fn hold_clients(&mut self, hold: bool) -> Result<(), String> {
        self.segment.recovery.set_clients_blocked(self.by, hold);
        if self.segment.recovery.are_clients_blocked() == hold {
            Ok(())
        } else {
            Err("another process is recovering a node".to_owned())
        }
    }

    fn clients(&mut self) -> usize {
        let workers = 0..self.segment.sizes().workers;
        let sessions: u64 = workers.map(|worker| self.segment.workers.get(worker).sessions).sum();
        usize::try_from(sessions).unwrap_or(usize::MAX)
    }

    fn attach(&mut self, node: NodeId) -> Result<(), String> {
        let (sender, receiver) = mpsc::channel();
        self.sender.send(ThreadMessage::Attach(node, sender));
        // The event loop always answers, at the latest when the supervisor has exceeded its time limit.
        receiver.recv().unwrap_or_else(|_| Err("the process is shutting down".to_owned()))
    }

    fn publish_step(&mut self, what: &str) {
        let (row, _) = self.segment.recovery.get();
        self.segment.recovery.set(&RecoveryRow { step: what.into(), ..row });
    }

    fn is_attached(&mut self, node: NodeId) -> bool {
        self.segment.nodes.get(node).status.is_used()
    }
}

/// Converts the result of the command for [`RecoveryEvent::Attach`].
///
/// A node whose state was not saved is still attached, so its recovery has succeeded. The log and the incident report the write.
pub(crate) fn attach_result(result: CommandResult) -> Result<(), String> {
    match result {
        Ok(_) | Err(AdminError::NotSaved(_)) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}
