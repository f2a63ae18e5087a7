//! Cancel requests: forwarded to the worker that has the session, whose `SessionTable` sends them to the servers.
//!
//! The requesting client waits until its connection is closed, which happens only after the servers have
//! closed theirs: a later signal could cancel the session's next statement.

use std::io;
use std::os::fd::OwnedFd;

use super::{CANCELS, Worker};
use crate::session::{CancelTarget, SessionEvent, log_cancel_request};
use admin::ipc::child_context::{Listener, ListenerKind};
use admin::ipc::message::Request;
use base::net::inbox::{Arrival, CANCEL_FOUND, ClusterFile, Inboxes};
use base::net::{Net, Socket};
use base::types::{SessionSlot, Ticket};
use base::wire::frame;
use base::wire::startup::{self, FirstPacket};

/// Requests of the gateway that one worker handles at once. Further ones wait, or go to another worker.
const MAX_RUNNING: usize = 64;

/// Cancel requests from the gateway. They need no client slot.
pub(super) struct CancelInbox {
    /// `None` without a gateway, and during a shutdown.
    socket: Option<OwnedFd>,
    is_watched: bool,
    /// The gateway waits until these connections are closed.
    running: Vec<(Ticket, Socket)>,
}

impl CancelInbox {
    /// Removes the inbox from the sockets on which clients arrive.
    pub(super) fn take_from(listeners: &mut Vec<Listener>) -> CancelInbox {
        let kind = Inboxes::get().map(|it| ListenerKind::Inbox(it.path(&it.cluster, ClusterFile::Cancels)));
        let at = listeners.iter().position(|it| Some(&it.kind) == kind.as_ref());
        CancelInbox { socket: at.map(|at| listeners.remove(at).fd), is_watched: false, running: Vec::new() }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// Waits for requests while there is room. After an upgrade, only the new program can find all sessions.
    pub(super) fn listen(&mut self, net: &mut Net, is_stopping: bool) -> io::Result<()> {
        let Some(socket) = &self.socket else { return Ok(()) };
        let has_room = !is_stopping && self.running.len() < MAX_RUNNING;
        match (self.is_watched, has_room) {
            (false, true) => net.watch(socket, CANCELS)?,
            (true, false) => net.unwatch(socket)?,
            _ => {}
        }
        self.is_watched = has_room;
        if is_stopping {
            self.socket = None;
        }
        Ok(())
    }

    /// Forgets the requests that the gateway has given up. An empty write fails for them.
    pub(super) fn forget_closed(&mut self) {
        self.running.retain(|(_, gateway)| gateway.write(&[]).is_ok());
    }

    fn receive(&self) -> Option<(OwnedFd, Arrival)> {
        let socket = self.socket.as_ref().filter(|_| self.running.len() < MAX_RUNNING)?;
        Inboxes::get()?.receive(ClusterFile::Cancels, socket).unwrap_or_else(|error| {
            base::log!(Warning, "could not receive a cancel request: {error}");
            None
        })
    }
}

fn first_packet(input: &[u8]) -> Option<FirstPacket> {
    let length = frame::startup_length(input).ok()??;
    startup::parse(input.get(..length)?).ok()
}

impl Worker {
    /// Routes the requests that the gateway has sent.
    pub(super) fn receive_cancel_requests(&mut self) {
        while !self.stopping
            && let Some((connection, arrival)) = self.cancel_inbox.receive()
        {
            let Some(FirstPacket::Cancel { pid, key }) = first_packet(&arrival.input) else { continue };
            if self.context.config.log_client_messages {
                log_cancel_request(pid);
            }
            let gateway = Socket::from(connection);
            if self.sessions.shared.segment.sessions.find_by_cancel_key(pid, &key).is_some() {
                // The gateway may have given up.
                let _ = gateway.write(CANCEL_FOUND);
            }
            let ticket = self.new_cancel_ticket();
            self.cancel_inbox.running.push((ticket, gateway));
            self.send_cancel_to_owner(pid, key, ticket);
        }
        // Unread requests are reported again only by a new watch. The next turn handles an error.
        let _ = self.cancel_inbox.listen(&mut self.net, self.stopping);
    }

    /// Routes a client's cancel request to the worker that has the session.
    pub(super) fn route_cancel(&mut self, client: SessionSlot, pid: i32, key: Vec<u8>) {
        let ticket = self.await_cancel(client);
        self.send_cancel_to_owner(pid, key, ticket);
    }

    fn send_cancel_to_owner(&mut self, pid: i32, key: Vec<u8>, ticket: Ticket) {
        match self.sessions.shared.segment.sessions.find_by_cancel_key(pid, &key) {
            Some((worker, _)) if worker == self.sessions.shared.worker => {
                self.cancel_by_key(pid, &key, ticket)
            }
            found => {
                let worker = found.map(|(worker, _)| worker);
                self.send_to_supervisor(&Request::Cancel { worker, pid, key, ticket });
            }
        }
    }

    /// Cancels the running statements of a session of this worker.
    pub(super) fn cancel_by_key(&mut self, pid: i32, key: &[u8], ticket: Ticket) {
        let found = self.sessions.find_slots(|client| client.has_cancel_key(pid, key));
        let mut targets = Vec::new();
        if let Some(slot) = found.first().copied() {
            self.with_session(slot, |session, ctx| targets = session.cancel(ctx));
        }
        self.sessions.cancel(&mut self.net, targets, Some(ticket));
    }

    /// Cancels statements that have exceeded a time limit. Their session waits for the end of the requests.
    pub(super) fn cancel_for_session(&mut self, client: Option<SessionSlot>, targets: Vec<CancelTarget>) {
        let ticket = client.map(|client| self.await_cancel(client));
        self.sessions.cancel(&mut self.net, targets, ticket);
    }

    fn new_cancel_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket { worker: self.sessions.shared.worker, number: self.last_ticket }
    }

    /// Returns a new ticket, and lets this client wait until its request has ended.
    fn await_cancel(&mut self, client: SessionSlot) -> Ticket {
        let ticket = self.new_cancel_ticket();
        self.cancelling_clients.push((ticket, client));
        ticket
    }

    /// Notifies the requesting worker that all connections of a request have ended.
    pub(super) fn on_cancel_ended(&mut self, ticket: Ticket) {
        if ticket.worker == self.sessions.shared.worker {
            self.cancel_done(ticket);
        } else {
            self.send_to_supervisor(&Request::Cancelled(ticket));
        }
    }

    /// Closes the connection of the client that sent the request, or continues the session that did.
    pub(super) fn cancel_done(&mut self, ticket: Ticket) {
        self.cancel_inbox.running.retain(|(waiting, _)| *waiting != ticket);
        let Some(at) = self.cancelling_clients.iter().position(|(waiting, _)| *waiting == ticket) else {
            return;
        };
        let (_, client) = self.cancelling_clients.swap_remove(at);
        self.with_session(client, |session, ctx| session.on_event(ctx, SessionEvent::CancelDone));
    }
}
