//! The move process: takes all clients to a cluster that subscribes to the current one.
//!
//! One commit on the new primary decides a move. Only the connection that has held the lock since the start makes it. So any
//! member that gets the lock later can finish or undo the move.

mod clients;
mod compare;
mod findings;
mod prepare;
mod rows;
mod servers;
mod steps;

use std::ops::DerefMut;
use std::time::{Duration, Instant};

use crate::service::{self, Exit, Flow, Service};
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::{Answer, MoveRequest, Request, RequestId, StopMode};
use admin::ipc::service_command::MoveCommand;
use admin::{MoveOptions, MoveReport};
use state::config::{ClusterMove, MoveStage};

const NAME: &str = "cluster move";

/// Interval for looking for an interrupted move.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// Interval for retrying to remove the slots of a failed copy.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// Interval for checking a condition that clients wait for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The error is a line for the operator.
type Outcome<T = ()> = Result<T, String>;

struct Mover {
    context: ChildContext,
    report: MoveReport,
    /// The command that has not begun yet.
    command: Option<MoveOptions>,
    /// The supervisor's answer, until `receive` returns it.
    answer: Option<Answer>,
    is_cancelled: bool,
    is_stopping: bool,
    /// ID of a move that another process has locked, and the time when that was first seen.
    locked_since: Option<(u64, Instant)>,
    next_cleanup: Instant,
}

/// Executes commands and ends interrupted moves, until a stop signal.
pub fn run(context: ChildContext) -> ! {
    let report = MoveReport::load(&context.config).unwrap_or_default();
    let mover = Mover {
        context,
        report,
        command: None,
        answer: None,
        is_cancelled: false,
        is_stopping: false,
        locked_since: None,
        next_cleanup: Instant::now(),
    };
    service::run(NAME, || Ok(mover))
}

impl Service for Mover {
    type Command = MoveCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, _: Instant) -> Flow<Option<Duration>> {
        if self.is_stopping {
            return Err(Exit::Stopped);
        }
        let record = self.stored_move();
        if let Some(options) = self.command.take() {
            self.report = MoveReport::default();
            self.execute(&options).unwrap_or_else(|why| self.say(format!("error: {why}")));
            self.context.segment.cluster_move.set_command(false);
        } else if record.is_open() && !self.context.segment.peers.is_joining() {
            self.recover(&record)
                .unwrap_or_else(|why| self.say(format!("could not end the move yet: {why}")));
        } else {
            self.clean_up();
        }
        Ok(Some(IDLE_INTERVAL))
    }

    fn on_command(&mut self, command: MoveCommand) -> Flow {
        self.is_cancelled = matches!(command, MoveCommand::Cancel);
        if let MoveCommand::Start(options) = command {
            self.command = Some(options);
        }
        Ok(())
    }

    fn on_answer(&mut self, _: RequestId, answer: Answer) {
        self.answer = Some(answer);
    }

    /// A running move is undone or completed first.
    fn on_stop(&mut self, _: StopMode) -> Flow {
        self.is_stopping = true;
        Ok(())
    }
}

impl Mover {
    fn stored_move(&mut self) -> ClusterMove {
        self.context.config.load_move();
        (*self.context.config.cluster_move).clone()
    }

    /// Removes the slots and publications of a failed copy, if there are any.
    fn clean_up(&mut self) {
        if Instant::now() >= self.next_cleanup {
            if let Err(why) = self.remove_failed_attempt() {
                base::log!(Warning, "cluster move: {why}");
            }
            self.next_cleanup = Instant::now() + CLEANUP_INTERVAL;
        }
    }

    /// Fails if the operator has cancelled the command, or if the program stops.
    fn check_interrupt(&mut self) -> Outcome {
        self.receive(Duration::ZERO);
        if self.is_cancelled || self.is_stopping {
            Err("the move was interrupted".to_owned())
        } else {
            Ok(())
        }
    }

    /// Adds a line to the report and the log, unless it repeats the last one.
    fn say(&mut self, line: impl Into<String>) {
        let line = line.into();
        if self.report.lines.last() != Some(&line) {
            base::log!(Log, "cluster move: {}", line.replace(char::is_control, " "));
            self.report.lines.push(line);
            if let Err(error) = self.report.store(&self.context.config) {
                base::log!(Warning, "could not write the report of the move: {error}");
            }
        }
    }

    /// Pauses for at most this time, and takes commands. Returns an answer of the supervisor.
    fn receive(&mut self, limit: Duration) -> Option<Answer> {
        service::wait(self, Some(limit)).unwrap_or_else(|reason| service::exit(NAME, reason));
        self.answer.take()
    }

    /// Sends a request; returns false if it is in force but not complete.
    fn ask(&mut self, request: MoveRequest) -> Outcome<bool> {
        Ok(self.request(request)? == Answer::Done)
    }

    /// Sends a request, and waits for its answer. A refusal is an error.
    fn request(&mut self, request: MoveRequest) -> Outcome<Answer> {
        let sent = self.context.supervisor.ask(&Request::Move(request));
        sent.map_err(|error| format!("could not send a request to the main process: {error}"))?;
        loop {
            match self.receive(IDLE_INTERVAL) {
                Some(Answer::Refused(why)) => return Err(why),
                Some(answer) => return Ok(answer),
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
            let awaited = pending(self)?;
            self.check_interrupt()?;
            match awaited {
                None => return Ok(()),
                Some(what) if Instant::now() >= deadline => {
                    return Err(format!("timed out waiting for {what}"));
                }
                Some(_) => self.receive(POLL_INTERVAL),
            };
        }
    }
}
