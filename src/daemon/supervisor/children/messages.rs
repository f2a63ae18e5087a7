//! Messages on the sockets of the children. No send blocks: a command may be lost, but an answer is queued.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use super::Children;
use super::table::{Child, Slot, State};
use admin::ipc::message::{
    Answer, Envelope, FromSupervisor, Received, Request, RequestId, WorkerCommand, receive, send_to_child,
    send_to_service,
};
use admin::ipc::service_command::{CheckCommand, ServiceCommand};
use base::sys::process::{self, ProcessId};

/// Retry interval for replies that did not fit into a child's socket.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A request of a child.
pub(in crate::supervisor) struct Incoming {
    /// `None` if the child expects no answer.
    pub(in crate::supervisor) id: Option<RequestId>,
    pub(in crate::supervisor) request: Request,
    pub(in crate::supervisor) sender: ProcessId,
    /// The child has listening sockets, so the request may be one of its clients.
    pub(in crate::supervisor) is_for_client: bool,
}

impl Children {
    /// Returns the open request sockets with their places, for poll().
    pub(in crate::supervisor) fn sockets(&self) -> impl Iterator<Item = (usize, BorrowedFd<'_>)> {
        self.table.slots.iter().enumerate().filter_map(|(place, slot)| match &slot.state {
            State::Running(Child { socket: Some(socket), .. }) => Some((place, socket.as_fd())),
            _ => None,
        })
    }

    /// Takes the next request of the child in this place, if there is one.
    pub(in crate::supervisor) fn receive(&mut self, place: usize) -> Option<Incoming> {
        let slot = self.table.slots.get_mut(place)?;
        let State::Running(child) = &mut slot.state else { return None };
        match receive::<Envelope>(child.socket.as_ref()?) {
            Received::Message((id, request)) => Some(Incoming {
                id,
                request,
                sender: child.pid,
                is_for_client: slot.role.listener_purpose.is_some(),
            }),
            Received::Nothing => None,
            // The child is about to be reaped.
            Received::Closed => {
                child.socket = None;
                None
            }
        }
    }

    /// Answers a request, unless its child has ended.
    pub(in crate::supervisor) fn answer(&mut self, id: RequestId, answer: Answer) {
        if let Some(child) = self.running().find(|child| child.pid == id.pid) {
            child.replies.push_back(FromSupervisor::Answer(id, answer));
            send_replies(child);
        }
    }

    /// Sends the answers for which a socket had no room.
    pub(in crate::supervisor) fn retry_answers(&mut self) {
        self.running().for_each(send_replies);
    }

    /// Time at which an answer is sent again.
    pub(super) fn next_answer_retry(&self) -> Option<Instant> {
        let is_stuck =
            |slot: &Slot| matches!(&slot.state, State::Running(child) if !child.replies.is_empty());
        self.table.slots.iter().any(is_stuck).then(|| Instant::now() + RETRY_INTERVAL)
    }

    fn running(&mut self) -> impl Iterator<Item = &mut Child> {
        self.table.slots.iter_mut().filter_map(|slot| match &mut slot.state {
            State::Running(child) => Some(child),
            _ => None,
        })
    }

    pub(in crate::supervisor) fn send_to_worker(&self, worker: usize, command: WorkerCommand) -> Answer {
        let socket = self.table.worker(worker).and_then(|child| child.socket.as_ref());
        let Some(socket) = socket else { return Answer::Refused(format!("there is no worker {worker}")) };
        match send_to_child(socket, &FromSupervisor::Command(command)) {
            Ok(()) => Answer::Done,
            Err(error) => Answer::Refused(error.to_string()),
        }
    }

    /// Sends a command to all workers. A worker with a full queue misses it.
    pub(in crate::supervisor) fn send_to_workers(&self, command: &WorkerCommand) {
        for (_, child) in self.table.workers() {
            if let Some(socket) = &child.socket {
                let _ = send_to_child(socket, &FromSupervisor::Command(command.clone()));
            }
        }
    }

    /// Sends the worker with the fewest clients to the listening sockets.
    ///
    /// If all workers are full, the first one with a free session slot looks there by itself.
    pub(in crate::supervisor) fn wake_idle_worker(&self, asker: process::ProcessId) -> Answer {
        let workers =
            (0..self.segment.sizes().workers).map(|worker| (worker, self.segment.workers.get(worker)));
        let able = workers
            .filter(|(worker, row)| row.listens && row.pid != asker && self.table.worker(*worker).is_some());
        match able.min_by_key(|(_, row)| row.sessions) {
            Some((worker, _)) => self.send_to_worker(worker, WorkerCommand::AcceptClients),
            None => Answer::Done,
        }
    }

    /// Sends a command to each process of its service. Returns false if none takes it.
    pub(in crate::supervisor) fn send_to_process<C: ServiceCommand>(&self, command: C) -> bool {
        let mut is_taken = false;
        for slot in self.table.slots.iter().filter(|slot| slot.role.process == C::PROCESS) {
            if let State::Running(Child { socket: Some(socket), .. }) = &slot.state {
                is_taken |= send_to_service(socket, &command);
            }
        }
        is_taken
    }

    pub(in crate::supervisor) fn send_to_replication_check(&self, command: CheckCommand) {
        // If its queue is full, its next regular check comes soon.
        self.send_to_process(command);
    }

    pub(in crate::supervisor) fn request_replication_check(&self) {
        self.send_to_replication_check(CheckCommand::CheckNodes);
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
