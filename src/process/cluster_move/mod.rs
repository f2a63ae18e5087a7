//! The move process: takes all clients to a cluster that subscribes to the current one.
//!
//! One commit on the new primary decides a move. Only the connection that has held the lock since the start makes it. So any
//! member that gets the lock later can finish or undo the move.

mod compare;
mod servers;
mod steps;

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use crate::admin::{MoveOptions, MoveReport};
use crate::config::{ClusterMove, MoveStage};
use crate::ipc::message::{Answer, ChildCommand, FromSupervisor, MoveRequest, Request};
use crate::supervisor::ChildContext;
use crate::sys::signals::{Signal, Signals};
use crate::sys::{poll, process};

/// Interval for looking for an interrupted move.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// Interval for checking a condition that clients wait for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The error is a line for the operator.
type Outcome<T = ()> = Result<T, String>;

struct Mover {
    context: ChildContext,
    signals: Signals,
    report: MoveReport,
    /// The command that has not begun yet.
    command: Option<MoveOptions>,
    is_cancelled: bool,
    is_stopping: bool,
    /// ID of a move that another process has locked, and the time when that was first seen.
    locked_since: Option<(u64, Instant)>,
}

/// Executes commands and ends interrupted moves, until a stop signal.
pub(super) fn run(context: ChildContext) -> ! {
    let signals = Signals::new().unwrap_or_else(|error| {
        crate::log!(Error, "could not start the move process: {error}");
        process::exit_now(super::FAILED)
    });
    let report = MoveReport::load(&context.config).unwrap_or_default();
    let mut mover = Mover {
        context,
        signals,
        report,
        command: None,
        is_cancelled: false,
        is_stopping: false,
        locked_since: None,
    };
    while !mover.is_stopping {
        let record = mover.stored_move();
        if let Some(options) = mover.command.take() {
            mover.report = MoveReport::default();
            mover.execute(&options).unwrap_or_else(|why| mover.say(format!("error: {why}")));
            mover.context.segment.set_move_command(false);
        } else if record.is_open() && !mover.context.segment.is_joining() {
            mover
                .recover(&record)
                .unwrap_or_else(|why| mover.say(format!("could not end the move yet: {why}")));
        }
        mover.receive(IDLE_INTERVAL);
    }
    process::exit_now(0)
}

impl Mover {
    fn stored_move(&mut self) -> ClusterMove {
        self.context.config.load_move();
        (*self.context.config.cluster_move).clone()
    }

    /// Adds a line to the report and the log, unless it repeats the last one.
    fn say(&mut self, line: impl Into<String>) {
        let line = line.into();
        if self.report.lines.last() != Some(&line) {
            crate::log!(Log, "cluster move: {}", line.replace(char::is_control, " "));
            self.report.lines.push(line);
            if let Err(error) = self.report.store(&self.context.config) {
                crate::log!(Warning, "could not write the report of the move: {error}");
            }
        }
    }

    /// Handles signals and commands, for at most this time. Returns an answer of the supervisor.
    fn receive(&mut self, limit: Duration) -> Option<Answer> {
        poll::readable([self.signals.as_fd(), self.context.supervisor.as_fd()], Some(limit)).ok()?;
        while let Some(signal) = self.signals.read() {
            match signal {
                Signal::Hangup => self.context.reload(),
                Signal::Terminate | Signal::Interrupt | Signal::Quit => self.is_stopping = true,
                Signal::User1 | Signal::User2 | Signal::Child => {}
            }
        }
        loop {
            match self.context.supervisor.recv()? {
                FromSupervisor::Answer(answer) => return Some(answer),
                FromSupervisor::Command(ChildCommand::StartMove(options)) => {
                    (self.command, self.is_cancelled) = (Some(options), false);
                }
                FromSupervisor::Command(command) => self.is_cancelled |= command == ChildCommand::CancelMove,
                FromSupervisor::Disconnected => process::exit_now(0),
            }
        }
    }

    /// Sends a request; returns false if it is in force but not complete.
    fn ask(&mut self, request: MoveRequest) -> Outcome<bool> {
        let sent = self.context.supervisor.send(&Request::Move(request));
        sent.map_err(|error| format!("could not send a request to the main process: {error}"))?;
        loop {
            match self.receive(IDLE_INTERVAL) {
                Some(Answer::Refused(why)) => return Err(why),
                Some(answer) => return Ok(answer == Answer::Done),
                None => {}
            }
        }
    }

    /// Puts a stage in force on all members; returns whether they are ready for the next one.
    fn announce(&mut self, record: &ClusterMove, stage: MoveStage) -> Outcome<bool> {
        let record = Box::new(ClusterMove { stage, ..record.clone() });
        let own = self.ask(MoveRequest::Adopt(record.clone()));
        Ok(self.ask(MoveRequest::Share(record))? & own?)
    }

    /// Repeats `pending` until it names nothing to wait for. Fails at the deadline, and if the move is cancelled.
    fn wait(
        &mut self,
        deadline: Instant,
        mut pending: impl FnMut(&mut Mover) -> Outcome<Option<String>>,
    ) -> Outcome {
        loop {
            match pending(self)? {
                _ if self.is_cancelled || self.is_stopping => {
                    return Err("the move was interrupted".to_owned());
                }
                None => return Ok(()),
                Some(what) if Instant::now() >= deadline => {
                    return Err(format!("timed out waiting for {what}"));
                }
                Some(_) => self.receive(POLL_INTERVAL),
            };
        }
    }
}
