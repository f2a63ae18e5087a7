//! Cancel requests: forwarded to the worker that has the session, whose `SessionTable` sends them to the servers.
//!
//! The requesting client waits until its connection is closed, which happens only after the servers have
//! closed theirs: a later signal could cancel the session's next statement.

use super::Worker;
use crate::admin::ipc::message::Request;
use crate::base::types::{SessionSlot, Ticket};
use crate::proxy::session::{CancelTarget, SessionEvent};

impl Worker {
    /// Routes a client's cancel request to the worker that has the session.
    pub(super) fn route_cancel(&mut self, client: SessionSlot, pid: i32, key: Vec<u8>) {
        let ticket = self.await_cancel(client);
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

    /// Returns a new ticket, and lets this client wait until its request has ended.
    fn await_cancel(&mut self, client: SessionSlot) -> Ticket {
        self.last_ticket += 1;
        let ticket = Ticket { worker: self.sessions.shared.worker, number: self.last_ticket };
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
        let Some(at) = self.cancelling_clients.iter().position(|(waiting, _)| *waiting == ticket) else {
            return;
        };
        let (_, client) = self.cancelling_clients.swap_remove(at);
        self.with_session(client, |session, ctx| session.on_event(ctx, SessionEvent::CancelDone));
    }
}
