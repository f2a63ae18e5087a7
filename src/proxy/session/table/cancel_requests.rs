//! Sends cancel requests to the servers.
//!
//! Until a server has closed the connection of a request, its signal could hit a later statement. So the cancelled server connection
//! serves no other session and does not move, and its session sends nothing more: before version 18, one request of PostgreSQL can
//! cancel two statements.

use std::time::{Duration, Instant};

use super::SessionTable;
use crate::session::handler::SessionEvent;
use crate::session::worker_state::{CancelTarget, WorkerTask};
use base::log::{Level, Line};
use base::net::{ConnId, Owner, Transport};
use base::types::{NodeId, PoolSlot, SessionSlot, Ticket};
use base::wire::frontend;

/// Time limit for a cancel request; the client can send another.
const CANCEL_TIME: Duration = Duration::from_secs(30);

/// Number of requests in progress from which on a server process gets no second one. Each takes a descriptor.
const MAX_REPEATED: usize = 16;

/// A cancel request that is being sent to a server.
pub(super) struct CancelRequest {
    conn: ConnId,
    packet: Vec<u8>,
    tls: Option<NodeId>,
    /// Server connection to cancel.
    backend: PoolSlot,
    /// `None` if it was closed with its session.
    backend_conn: Option<ConnId>,
    /// Slot of the session that uses it.
    session: Option<SessionSlot>,
    /// `None` if nothing waits for this request any more.
    ticket: Option<Ticket>,
    /// Time at which a server that does not answer is given up.
    deadline: Instant,
    /// See [`CancelTarget::must_be_confirmed`].
    must_be_confirmed: bool,
    is_sent: bool,
}

impl CancelRequest {
    /// True if the request should be given up. One that was never sent cannot arrive later.
    fn is_overdue(&self, now: Instant) -> bool {
        let is_awaited = self.must_be_confirmed && self.is_sent && self.session.is_some();
        self.deadline <= now && !is_awaited
    }
}

impl SessionTable {
    /// Sends a cancel request to each target. [`WorkerTask::CancelEnded`] with the ticket follows when all have ended.
    pub fn cancel(&mut self, wire: &mut dyn Transport, targets: Vec<CancelTarget>, ticket: Option<Ticket>) {
        for target in targets {
            self.send_cancel(wire, target, ticket);
        }
        self.finish_cancel(ticket);
    }

    /// True if a cancel request is being sent.
    pub(crate) fn is_cancelling(&self) -> bool {
        !self.cancel_requests.is_empty()
    }

    fn send_cancel(&mut self, wire: &mut dyn Transport, target: CancelTarget, ticket: Option<Ticket>) {
        let CancelTarget { pool_slot: backend, address, tls, pid, key, must_be_confirmed } = target;
        let mut packet = Vec::new();
        let running = &self.cancel_requests;
        frontend::put_cancel(&mut packet, pid, &key);
        if running.len() >= MAX_REPEATED && running.iter().any(|it| it.packet == packet) {
            // The session sends no further statement before the earlier request has ended.
            return;
        }
        let conn = match wire.connect(&address, Owner::Cancel) {
            Ok(conn) => conn,
            Err(error) => return base::log!(Warning, "could not forward a cancel request: {}", error),
        };
        // Unlike pgpool-II, without the key: readers of the log could cancel with it.
        Line::new(Level::Log, "forwarding cancel request to backend")
            .detail(format!("canceling backend pid:{pid}"))
            .emit();
        let mut owner = self.pool.get(backend).filter(|owner| owner.pid == pid);
        if let Some(owner) = &mut owner {
            owner.pending_cancels += 1;
        }
        let backend_conn = owner.as_ref().map(|it| it.conn);
        let session = owner.and_then(|it| it.session());
        let deadline = self.shared.now + CANCEL_TIME;
        let request = CancelRequest {
            conn,
            packet,
            tls,
            backend,
            backend_conn,
            session,
            ticket,
            deadline,
            must_be_confirmed,
            is_sent: false,
        };
        self.cancel_requests.push(request);
        if let Some(session) = session {
            self.run_step(wire, session, |session, ctx| session.on_event(ctx, SessionEvent::CancelBegun));
        }
    }

    fn cancel_request(&self, id: ConnId) -> Option<&CancelRequest> {
        self.cancel_requests.iter().find(|it| it.conn == id)
    }

    pub(super) fn on_cancel_connected(&mut self, wire: &mut dyn Transport, id: ConnId) {
        if self.cancel_request(id).is_none_or(|it| it.tls.is_none()) {
            return self.send_cancel_packet(wire, id);
        }
        let mut out = Vec::new();
        frontend::put_ssl_request(&mut out);
        wire.send(id, &out);
    }

    /// Handles the answer to SSLRequest. The session's connection uses TLS, so the key is only sent over TLS.
    pub(super) fn on_cancel_answer(&mut self, wire: &mut dyn Transport, id: ConnId, answer: &[u8]) {
        let Some(node) = self.cancel_request(id).and_then(|it| it.tls) else { return };
        match self.pool.opener.new_client_ssl(self.pool.settings(), node) {
            Some(ssl) if answer == b"S" => wire.secure(id, Owner::Cancel, ssl, &[]),
            _ => {
                base::log!(Warning, "could not forward a cancel request: no TLS with backend {}", node);
                wire.close(id);
                self.on_cancel_closed(wire, id);
            }
        }
    }

    /// Sends the request once its connection is ready.
    pub(super) fn send_cancel_packet(&mut self, wire: &mut dyn Transport, id: ConnId) {
        let Some(request) = self.cancel_requests.iter_mut().find(|it| it.conn == id) else { return };
        request.is_sent = true;
        // The request may end a wait for synchronous standbys.
        if self.shared.cluster.primary.is_some() {
            self.shared.segment.commit_log.note_unconfirmed_commit();
        }
        wire.send(id, &request.packet);
    }

    /// Notes that the server has closed the connection, after it sent the signal.
    pub(super) fn on_cancel_closed(&mut self, wire: &mut dyn Transport, id: ConnId) {
        let Some(at) = self.cancel_requests.iter().position(|it| it.conn == id) else { return };
        let request = self.cancel_requests.swap_remove(at);
        if let Some(backend) = request.backend_conn.and_then(|conn| self.backend(conn, request.backend)) {
            backend.pending_cancels = backend.pending_cancels.saturating_sub(1);
        }
        self.end_wait_for_cancel(wire, request.session, request.ticket);
    }

    /// Closes requests that exceed the time limit. They may still arrive, so their server connections are not reused.
    pub(super) fn tick_cancel_requests(&mut self, wire: &mut dyn Transport, now: Instant) {
        for request in self.cancel_requests.extract_if(.., |it| it.is_overdue(now)).collect::<Vec<_>>() {
            wire.close(request.conn);
            self.end_wait_for_cancel(wire, request.session, request.ticket);
        }
        self.release_lost_cancels(wire);
    }

    /// Ends the waits for requests whose server connection is closed, since they can cancel no later statement. Their
    /// server may be silent. The requests themselves continue.
    pub(super) fn release_lost_cancels(&mut self, wire: &mut dyn Transport) {
        let pool = &self.pool;
        let is_lost = |request: &&mut CancelRequest| {
            pool.peek(request.backend).is_none_or(|it| Some(it.conn) != request.backend_conn)
        };
        let lost = self.cancel_requests.iter_mut().filter(is_lost);
        for (session, ticket) in lost.map(|it| (it.session.take(), it.ticket.take())).collect::<Vec<_>>() {
            self.end_wait_for_cancel(wire, session, ticket);
        }
    }

    /// Lets a cancelled session send its next statement, unless it is being cancelled again.
    fn end_wait_for_cancel(
        &mut self,
        wire: &mut dyn Transport,
        session: Option<SessionSlot>,
        ticket: Option<Ticket>,
    ) {
        if let Some(slot) = session
            && self.cancel_requests.iter().all(|it| it.session != session)
        {
            self.run_step(wire, slot, |session, ctx| session.on_event(ctx, SessionEvent::CancelDone));
        }
        self.finish_cancel(ticket);
    }

    fn finish_cancel(&mut self, ticket: Option<Ticket>) {
        if let Some(ended) = ticket
            && self.cancel_requests.iter().all(|it| it.ticket != ticket)
        {
            self.shared.tasks.push(WorkerTask::CancelEnded(ended));
        }
    }
}
