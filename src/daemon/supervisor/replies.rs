//! Answers the requests of children, at once or when the awaited result arrives.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::event_loop::Supervisor;
use super::file_writer::RESULT_LIMIT;
use super::process_table::{Child, Slot, State};
use super::watchdog_requests::is_executed;
use admin::Command;
use admin::ipc::message::{Answer, FromSupervisor, RequestId, SharedCommand, send_to_child};
use admin::ipc::service_command::ChannelCommand;
use cluster::failover::{self, Ticket};

/// Retry interval for replies that did not fit into a child's socket.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Time limit for the channel process, which uses shorter limits for its calls to members.
const CHANNEL_TIMEOUT: Duration = Duration::from_secs(18);

/// Number of settings that always fit into a datagram.
const SETTINGS_PER_ANSWER: usize = 16;

const NO_CHANNEL: &str = "the other members have not confirmed this: the channel process does not answer";

const LATE_LEADER: &str = "the leader of the watchdog cluster has not done this in time: see its log";

/// Result of handling a request.
pub(super) enum Outcome {
    Answered(Answer),
    /// The answer follows after this wait, which may have a time limit.
    Deferred(Wait, Option<Duration>),
}

/// The event that gives a request its answer.
#[derive(PartialEq, Eq)]
pub(super) enum Wait {
    /// The failover manager ends the planned change with this ticket.
    Manager(Ticket),
    /// The node states of the watchdog's leader show the result of this request.
    Leader(Box<failover::Request>),
    /// The replication check ends a round that began after this time (CLOCK_MONOTONIC in microseconds). Then the command
    /// to promote a node is executed.
    Roles(Box<Command>, u64),
    /// The command is executed, and takes effect with a round of the replication check that begins after this time.
    Round(u64),
    /// The transactions from before the pause end.
    Drain,
    /// The channel process reports the answers of the other members to this request.
    Members(RequestId),
    /// A setting changes after this revision.
    Settings(u64),
    /// The command is executed, and the writes of these files end.
    Saved(Vec<PathBuf>),
}

/// A request without an answer.
pub(super) struct DeferredRequest {
    pub(super) id: RequestId,
    wait: Wait,
    deadline: Option<Instant>,
    for_members: Option<Command>,
}

impl DeferredRequest {
    /// True if the wait may never end. Other requests outlive their child, because members may have to follow them.
    pub(super) fn is_endless(&self) -> bool {
        matches!(self.wait, Wait::Settings(_))
    }
}

impl Supervisor {
    /// Answers a request, now or later. If it succeeds here, the other members must first confirm `for_members`.
    pub(super) fn reply(&mut self, id: RequestId, outcome: Outcome, for_members: Option<Command>) {
        match (outcome, for_members) {
            (Outcome::Deferred(wait, limit), for_members) => {
                let deadline = limit.map(|limit| Instant::now() + limit);
                self.deferred.push(DeferredRequest { id, wait, deadline, for_members });
            }
            (Outcome::Answered(Answer::Done | Answer::Draining), Some(command)) => {
                let entry = self.renew_setting(&command);
                let shared = Box::new(SharedCommand { command, entry });
                let outcome = if self.send_to_process(ChannelCommand::Share(id, shared)) {
                    Outcome::Deferred(Wait::Members(id), Some(CHANNEL_TIMEOUT))
                } else {
                    Outcome::Answered(Answer::Refused(NO_CHANNEL.to_owned()))
                };
                self.reply(id, outcome, None);
            }
            (Outcome::Answered(answer), _) => {
                let files = self.files_of_commands.remove(&id).unwrap_or_default();
                if answer == Answer::Done && !files.is_empty() {
                    self.reply(id, Outcome::Deferred(Wait::Saved(files), Some(RESULT_LIMIT)), None);
                } else if let Some(child) = self.children().find(|child| child.pid == id.pid) {
                    child.replies.push_back(FromSupervisor::Answer(id, answer));
                    send_replies(child);
                }
            }
        }
    }

    /// Answers the requests that are waiting for `wait`.
    pub(super) fn end_wait(&mut self, wait: &Wait, answer: &Answer) {
        let ended: Vec<_> = self.deferred.extract_if(.., |request| request.wait == *wait).collect();
        for request in ended {
            self.reply(request.id, Outcome::Answered(answer.clone()), request.for_members);
        }
    }

    /// Sends the answers that are due; called once per loop.
    pub(super) fn check_replies(&mut self) {
        let checked_at = self.failover.checked_at;
        let now = Instant::now();
        let has_roles = |request: &mut DeferredRequest| matches!(request.wait, Wait::Roles(_, since) if checked_at >= since || request.deadline <= Some(now));
        for request in self.deferred.extract_if(.., has_roles).collect::<Vec<_>>() {
            if let Wait::Roles(command, since) = request.wait {
                let outcome = self.promote(&command, checked_at >= since, request.id.pid);
                self.reply(request.id, outcome, None);
            }
        }
        // One answer may cause another, so each search begins at the start.
        while let Some((at, answer)) =
            self.deferred.iter().enumerate().find_map(|(at, request)| Some((at, self.find_answer(request)?)))
        {
            let request = self.deferred.remove(at);
            self.reply(request.id, Outcome::Answered(answer), request.for_members);
        }
        self.children().for_each(send_replies);
    }

    fn find_answer(&self, request: &DeferredRequest) -> Option<Answer> {
        let is_late = request.deadline.is_some_and(|deadline| deadline <= Instant::now());
        match request.wait {
            Wait::Manager(_) | Wait::Roles(..) => None,
            Wait::Round(since) => (is_late || self.failover.checked_at >= since).then_some(Answer::Done),
            Wait::Leader(ref request) if is_executed(&self.failover.manager, request) => Some(Answer::Done),
            Wait::Leader(_) => is_late.then(|| Answer::Refused(LATE_LEADER.to_owned())),
            Wait::Drain => {
                let answer = self.confirm_pause(None);
                (is_late || answer != Answer::Draining).then_some(answer)
            }
            Wait::Members(_) => is_late.then(|| Answer::Refused(NO_CHANNEL.to_owned())),
            Wait::Saved(ref files) => self.confirm_save(files, is_late),
            Wait::Settings(mut revision) => {
                let entries = self.settings().versions().take_since(&mut revision, SETTINGS_PER_ANSWER);
                (!entries.is_empty()).then_some(Answer::Settings(entries, revision))
            }
        }
    }

    /// Time at which a request is given up, or a reply is sent again.
    pub(super) fn next_reply_check(&self) -> Option<Instant> {
        let is_stuck =
            |slot: &Slot| matches!(&slot.state, State::Running(child) if !child.replies.is_empty());
        let retry = self.processes.slots.iter().any(is_stuck).then(|| Instant::now() + RETRY_INTERVAL);
        self.deferred.iter().filter_map(|request| request.deadline).chain(retry).min()
    }

    fn children(&mut self) -> impl Iterator<Item = &mut Child> {
        self.processes.slots.iter_mut().filter_map(|slot| match &mut slot.state {
            State::Running(child) => Some(child),
            _ => None,
        })
    }
}

/// Sends replies until the socket is full. Any other error means that the child has ended.
fn send_replies(child: &mut Child) {
    while let Some(socket) = &child.socket
        && let Some(reply) = child.replies.front()
    {
        if send_to_child(socket, reply).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return;
        }
        child.replies.pop_front();
    }
}
