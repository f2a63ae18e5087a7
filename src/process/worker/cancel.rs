//! Cancel requests: forwarded to the worker that has the session, and from there to its servers.
//!
//! The requesting client waits until its connection is closed, which happens only after the servers have
//! closed theirs: a later signal could cancel the session's next statement. The cancelled session waits for the same
//! reason: before version 18, one request of PostgreSQL can cancel two statements.

use std::time::{Duration, Instant};

use super::Worker;
use super::events::cancel_packet;
use crate::log::{Level, Line};
use crate::net::{ConnId, Owner, Transport};
use crate::session::{CancelTarget, SessionEvent};
use crate::supervisor::{Request, Ticket};
use crate::types::{NodeId, PoolSlot, SessionSlot};
use crate::wire::frontend;

/// Connection to a server for one cancel request.
pub(super) struct CancelConn {
    conn: ConnId,
    packet: Vec<u8>,
    tls: Option<NodeId>,
    /// Server connection to cancel; not reused for other sessions until this request has ended.
    backend: PoolSlot,
    /// `None` if it was closed with its session.
    backend_conn: Option<ConnId>,
    /// Slot of the session that uses it.
    session: Option<SessionSlot>,
    /// `None` if nothing waits for this request any more.
    ticket: Option<Ticket>,
    /// Time at which a server that does not answer is given up.
    deadline: Instant,
}

/// Cancel requests that are being sent.
#[derive(Default)]
pub(super) struct CancelRequests {
    pub(super) connections: Vec<Option<CancelConn>>,
    /// Clients that sent a cancel request and wait for its end.
    pub(super) clients: Vec<(Ticket, SessionSlot)>,
}

/// Time limit for a cancel request; the client can send another.
const CANCEL_TIME: Duration = Duration::from_secs(30);

/// Number of requests in progress from which on a server process gets no second one. Each takes a descriptor.
const MAX_REPEATED: usize = 16;

impl Worker {
    /// Routes a client's cancel request to the worker that has the session.
    pub(super) fn route_cancel(&mut self, client: SessionSlot, pid: i32, key: Vec<u8>) {
        let ticket = self.own_ticket();
        self.cancels.clients.push((ticket, client));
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
        for target in targets {
            self.send_cancel(target, ticket);
        }
        self.finish_cancel(ticket);
    }

    /// Cancels statements that have exceeded a time limit. Their session waits for the end of the requests.
    pub(super) fn cancel_for_session(&mut self, client: Option<SessionSlot>, targets: Vec<CancelTarget>) {
        let ticket = self.own_ticket();
        self.cancels.clients.extend(client.map(|client| (ticket, client)));
        for target in targets {
            self.send_cancel(target, ticket);
        }
        self.finish_cancel(ticket);
    }

    pub(super) fn send_cancel(&mut self, target: CancelTarget, ticket: Ticket) {
        let CancelTarget { pool_slot: backend, address, tls, pid, key } = target;
        let (packet, running) = (cancel_packet(pid, &key), self.cancels.connections.iter().flatten());
        if running.clone().count() >= MAX_REPEATED && running.clone().any(|it| it.packet == packet) {
            // The session sends no further statement before the earlier request has ended.
            return;
        }
        let slot = self.cancels.connections.iter().position(Option::is_none).unwrap_or_else(|| {
            self.cancels.connections.push(None);
            self.cancels.connections.len() - 1
        });
        let mut owner = self.sessions.pool.get(backend).filter(|owner| owner.pid == pid);
        match self.net.connect(&address, Owner::Cancel(slot as u32)) {
            Ok(conn) => {
                owner.iter_mut().for_each(|owner| owner.pending_cancels += 1);
                // Unlike pgpool-II, without the key: readers of the log could cancel with it.
                Line::new(Level::Log, "forwarding cancel request to backend")
                    .detail(format!("canceling backend pid:{pid}"))
                    .emit();
                let backend_conn = owner.as_ref().map(|it| it.conn);
                let deadline = self.sessions.shared.now + CANCEL_TIME;
                let session = owner.and_then(|it| it.session());
                if let Some(place) = self.cancels.connections.get_mut(slot) {
                    *place = Some(CancelConn {
                        conn,
                        packet,
                        tls,
                        backend,
                        backend_conn,
                        session,
                        ticket: Some(ticket),
                        deadline,
                    });
                }
                if let Some(session) = session {
                    self.with_session(session, |session, ctx| {
                        session.on_event(ctx, SessionEvent::CancelBegun)
                    });
                }
            }
            Err(e) => crate::log!(Warning, "could not forward a cancel request: {}", e),
        }
    }

    pub(super) fn cancel_connected(&mut self, id: ConnId, slot: u32) {
        let Some(cancel) = self.cancel(id, slot) else { return };
        if cancel.tls.is_none() {
            return self.cancel_secured(id, slot);
        }
        let mut out = Vec::new();
        frontend::put_ssl_request(&mut out);
        self.net.send(id, &out);
    }

    /// Handles the answer to SSLRequest. The session's connection uses TLS, so the key is only sent over TLS.
    pub(super) fn cancel_answered(&mut self, id: ConnId, slot: u32, answer: &[u8]) {
        let Some(node) = self.cancel(id, slot).and_then(|cancel| cancel.tls) else { return };
        let ssl = self.sessions.pool.new_client_ssl(node).filter(|_| answer == b"S");
        match ssl {
            Some(ssl) => self.net.secure(id, Owner::Cancel(slot), ssl, &[]),
            None => {
                crate::log!(Warning, "could not forward a cancel request: no TLS with backend {}", node);
                self.net.close(id);
                self.cancel_ended(slot);
            }
        }
    }

    /// Sends the request once the connection is ready.
    pub(super) fn cancel_secured(&mut self, id: ConnId, slot: u32) {
        if let Some(Some(cancel)) = self.cancels.connections.get(slot as usize)
            && cancel.conn == id
        {
            // The request may end a wait for synchronous standbys.
            if self.sessions.shared.cluster.primary.is_some() {
                self.sessions.shared.segment.commit_log.note_unconfirmed_commit();
            }
            self.net.send(id, &cancel.packet);
        }
    }

    fn cancel(&self, id: ConnId, slot: u32) -> Option<&CancelConn> {
        self.cancels.connections.get(slot as usize)?.as_ref().filter(|cancel| cancel.conn == id)
    }

    /// Closes requests that exceed the time limit; called once a second. They may still arrive, so the server
    /// connection to be cancelled is not reused.
    pub(super) fn tick_cancels(&mut self) {
        let now = self.sessions.shared.now;
        let late = self
            .cancels
            .connections
            .iter_mut()
            .filter_map(|place| place.take_if(|cancel| cancel.deadline <= now));
        for CancelConn { conn, ticket, session, .. } in late.collect::<Vec<_>>() {
            self.net.close(conn);
            self.end_wait_for_cancel(session, ticket);
        }
        self.release_lost_cancels();
    }

    /// Ends the waits for requests whose server connection is closed, since they can cancel no later statement. Their
    /// server may be silent. The requests themselves continue.
    pub(super) fn release_lost_cancels(&mut self) {
        let pool = &self.sessions.pool;
        let is_lost = |cancel: &&mut CancelConn| {
            pool.peek(cancel.backend).is_none_or(|it| Some(it.conn) != cancel.backend_conn)
        };
        let lost = self.cancels.connections.iter_mut().flatten().filter(is_lost);
        for (session, ticket) in lost.map(|it| (it.session.take(), it.ticket.take())).collect::<Vec<_>>() {
            self.end_wait_for_cancel(session, ticket);
        }
    }

    fn end_wait_for_cancel(&mut self, session: Option<SessionSlot>, ticket: Option<Ticket>) {
        self.continue_session(session);
        if let Some(ticket) = ticket {
            self.finish_cancel(ticket);
        }
    }

    /// Notes that the server has closed the connection, after it sent the signal.
    pub(super) fn cancel_ended(&mut self, slot: u32) {
        let Some(cancel) = self.cancels.connections.get_mut(slot as usize).and_then(Option::take) else {
            return;
        };
        if let Some(backend) =
            self.sessions.pool.get(cancel.backend).filter(|b| Some(b.conn) == cancel.backend_conn)
        {
            backend.pending_cancels = backend.pending_cancels.saturating_sub(1);
        }
        self.end_wait_for_cancel(cancel.session, cancel.ticket);
    }

    /// Lets a cancelled session send its next statement, unless it is being cancelled again.
    fn continue_session(&mut self, session: Option<SessionSlot>) {
        let is_cancelled = self.cancels.connections.iter().flatten().any(|cancel| cancel.session == session);
        if let Some(session) = session.filter(|_| !is_cancelled) {
            self.with_session(session, |session, ctx| session.on_event(ctx, SessionEvent::CancelDone));
        }
    }

    /// Notifies the requesting worker if all connections of the request have ended.
    fn finish_cancel(&mut self, ticket: Ticket) {
        if self.cancels.connections.iter().flatten().any(|cancel| cancel.ticket == Some(ticket)) {
            return;
        }
        if ticket.worker == self.sessions.shared.worker {
            self.cancel_done(ticket);
        } else {
            self.send_to_supervisor(&Request::Cancelled(ticket));
        }
    }

    /// Closes the connection of the client that sent the request, or continues the session that did.
    pub(super) fn cancel_done(&mut self, ticket: Ticket) {
        let Some(at) = self.cancels.clients.iter().position(|(waiting, _)| *waiting == ticket) else {
            return;
        };
        let (_, client) = self.cancels.clients.swap_remove(at);
        self.with_session(client, |session, ctx| session.on_event(ctx, SessionEvent::CancelDone));
    }
}
