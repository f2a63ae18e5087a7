//! Dispatch of events to sessions and to the other parts of the worker.

use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::memory::BULK_DATA;
use super::{CANCELS, MAILBOX, RESOLVER, SIGNALS, SUPERVISOR, TICKER, Worker};
use crate::session::{Client, Session};
use admin::ipc::message::{FromSupervisor, Request, WorkerCommand};
use base::net::inbox::{Arrival, ClusterFile, Inboxes};
use base::net::{Event, HostName, Owner, Socket};
use base::types::SessionSlot;

/// Pause in accepting clients after EMFILE or ENOMEM.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

impl Worker {
    /// Handles an event; returns the exit code if the process must exit.
    ///
    /// A panic ends only the session concerned.
    pub(super) fn handle_safely(&mut self, event: Event) -> Option<i32> {
        let (owner, is_closed) = match &event {
            Event::Secured(_, owner, _)
            | Event::Received(_, owner, _)
            | Event::Drained(_, owner)
            | Event::InputEnded(_, owner) => (Some(*owner), false),
            Event::Closed(_, owner, _) => (Some(*owner), true),
            Event::Connected(..) | Event::Incoming(_) | Event::Watched(_) => (None, false),
        };
        // Handling `Closed` removes the connection, so its session must be looked up before a possible panic.
        let victim = if is_closed { owner.and_then(|owner| self.sessions.owner(owner)) } else { None };
        match catch_unwind(AssertUnwindSafe(|| self.handle(event))) {
            Ok(code) => code,
            Err(_) => {
                let victim = victim.or_else(|| self.sessions.owner(owner?));
                if let Some((slot, client)) = victim {
                    self.sessions.close_after_panic(&mut self.net, slot, client);
                }
                None
            }
        }
    }

    fn handle(&mut self, event: Event) -> Option<i32> {
        match event {
            // A TLS connection that has moved to another worker is still encrypted by this worker
            // (`base/net/mail.rs`).
            Event::Received(_, Owner::Relay, _)
            | Event::Drained(_, Owner::Relay)
            | Event::Closed(_, Owner::Relay, _) => {
                self.net.relay(event);
            }
            Event::Incoming(listener) => {
                // The gateway may follow a table of databases for which the reload is still pending here.
                if self.inbox.is_some()
                    && let Some(code) = self.on_watched_fd(SIGNALS)
                {
                    return Some(code);
                }
                self.incoming(listener);
            }
            Event::Watched(number) => return self.on_watched_fd(number),
            Event::Connected(id, Owner::Memcached) => self.memcached_connected(id),
            Event::Connected(id, owner) => self.sessions.on_connected(&mut self.net, id, owner),
            Event::Secured(id, owner, secured) => {
                self.sessions.on_tls_established(&mut self.net, id, owner, *secured);
            }
            Event::Received(id, Owner::Memcached, chunk) => {
                self.on_memcached_data(id, chunk.bytes());
                self.net.recycle(chunk);
            }
            Event::Received(id, owner, chunk) => {
                let length = chunk.bytes().len();
                self.sessions.on_received(&mut self.net, id, owner, chunk.bytes());
                self.net.recycle(chunk);
                if length >= BULK_DATA {
                    self.on_bulk_data(length);
                }
            }
            Event::Drained(id, owner) => self.sessions.on_drained(&mut self.net, id, owner),
            Event::InputEnded(id, owner) => self.sessions.on_input_ended(&mut self.net, id, owner),
            Event::Closed(id, Owner::Memcached, reason) => self.memcached_closed(id, reason.to_string()),
            Event::Closed(id, owner, reason) => {
                self.sessions.on_closed(&mut self.net, id, owner, &reason.to_string());
            }
        }
        None
    }

    /// Handles a readable descriptor that is not a socket.
    #[inline(never)]
    pub(super) fn on_watched_fd(&mut self, number: usize) -> Option<i32> {
        match number {
            SIGNALS => {
                while let Some(signal) = self.signals.read() {
                    if let Some(code) = self.on_signal(signal) {
                        return Some(code);
                    }
                }
            }
            SUPERVISOR => return self.process_supervisor_messages(),
            // All helper threads wake the worker through this descriptor, not only those for name lookups.
            RESOLVER => {
                self.sessions.on_resolved(&mut self.net);
                self.deliver_host_names();
                self.process_auth_query_results();
                self.deliver_external_auth_results();
                self.on_memcached_resolved();
                self.resume_sessions();
            }
            MAILBOX => {
                while let Some(mail) = self.net.receive_mail() {
                    self.sessions.on_mail(&mut self.net, mail);
                    // The woken session takes an arrived connection before the next message can ask for it.
                    self.run_session_tasks();
                }
                self.process_lookup_mail();
            }
            CANCELS => self.receive_cancel_requests(),
            TICKER => self.timer.ticker.consume_ticks(),
            _ => {}
        }
        None
    }

    fn process_supervisor_messages(&mut self) -> Option<i32> {
        loop {
            match self.context.supervisor.recv() {
                Some(FromSupervisor::Command(WorkerCommand::Cancel { pid, key, ticket })) => {
                    self.cancel_by_key(pid, &key, ticket);
                }
                Some(FromSupervisor::Command(WorkerCommand::Cancelled(ticket))) => self.cancel_done(ticket),
                Some(FromSupervisor::Command(WorkerCommand::ExitIfIdle)) => {
                    self.exit_when_idle = self.is_unused()
                }
                Some(FromSupervisor::Command(WorkerCommand::Drain(percent))) => {
                    self.sessions.drain(&mut self.net, percent)
                }
                Some(FromSupervisor::Command(WorkerCommand::CloseIdle(room))) => {
                    self.auth_queries.close_idle(&room);
                    self.sessions.pool.close_idle_matching(&mut self.net, room, self.sessions.shared.now);
                }
                Some(FromSupervisor::Command(WorkerCommand::CancelOnOtherNodes(pid))) => {
                    self.cancel_on_other_nodes(pid);
                }
                Some(FromSupervisor::Command(WorkerCommand::RefreshAddress(node))) => {
                    self.sessions.pool.refresh_address(node, self.sessions.shared.now);
                }
                Some(FromSupervisor::Command(WorkerCommand::QueryPool(query))) => {
                    self.sessions.pool.check_catalog(&mut self.net, query, self.sessions.shared.now);
                }
                Some(FromSupervisor::Command(WorkerCommand::AcceptClients)) => self.net.check_listeners(),
                // No action: waking up is enough, as each turn checks the cluster state.
                Some(FromSupervisor::Command(WorkerCommand::ClusterChanged)) => {}
                Some(FromSupervisor::Command(WorkerCommand::CancelSession { place, number })) => {
                    self.cancel_session(SessionSlot(place), number);
                }
                Some(FromSupervisor::Command(WorkerCommand::TerminateSession { place, number })) => {
                    self.terminate_session(SessionSlot(place), number);
                }
                Some(FromSupervisor::Command(WorkerCommand::ReplaceServers(database))) => {
                    if database.is_none() {
                        self.auth_queries.close_all();
                    }
                    self.sessions.replace_servers(&mut self.net, database.as_deref());
                }
                Some(FromSupervisor::Command(WorkerCommand::EndDatabaseSessions(database))) => {
                    self.end_database_sessions(&database);
                }
                Some(FromSupervisor::Command(WorkerCommand::EndUserSessions(user))) => {
                    self.end_user_sessions(&user)
                }
                Some(FromSupervisor::Answer(id, answer)) => self.on_supervisor_answer(id, answer),
                None => return None,
                // The supervisor has ended, so no session can continue.
                Some(FromSupervisor::Disconnected) => return Some(self.stop_now()),
            }
        }
    }

    /// Accepts a waiting client.
    ///
    /// The kernel wakes only one worker per client. So a worker without room has the supervisor wake the other
    /// workers.
    #[inline(never)]
    fn incoming(&mut self, listener: usize) {
        if !self.has_room() {
            // Not during a backoff (this worker checks again soon) or while clients wait for a recovery.
            if self.accepting.backoff.is_none() && !self.holds_clients() {
                self.send_to_supervisor(&Request::ClientWaits);
            }
            return;
        }
        while self.has_room() {
            match self.accept(listener) {
                Ok(Some((socket, arrival))) => self.add_client(socket, &arrival),
                Ok(None) => return,
                Err(e) => {
                    base::log!(Warning, "could not accept a client: {}", e);
                    // The client stays in the listen queue, so without a pause the loop would spin on the same
                    // error.
                    self.accepting.paused_until = Some(self.sessions.shared.now + ACCEPT_PAUSE);
                    return;
                }
            }
            // With several sessions per worker, one client per turn, so that other workers get their share.
            // A surplus client must be heard before newer ones can displace it.
            if self.sessions.capacity() > 1 || !self.sessions.shared.spare_slots.surplus_logins().is_empty() {
                return;
            }
        }
    }

    /// Takes a client from a listening socket, or with several clusters from the gateway.
    fn accept(&mut self, listener: usize) -> std::io::Result<Option<(Socket, Arrival)>> {
        if let Some(inbox) = &self.inbox
            && let Some(inboxes) = Inboxes::get()
        {
            let received = inboxes.receive(ClusterFile::Clients, inbox)?;
            return Ok(received.map(|(connection, arrival)| (connection.into(), arrival)));
        }
        let Some((socket, peer)) = self.net.accept(listener)? else { return Ok(None) };
        let arrival = Arrival::of(&socket, peer, self.read_only_listeners.get(listener) == Some(&true));
        Ok(Some((socket, arrival)))
    }

    /// Creates the session for an accepted socket.
    fn add_client(&mut self, socket: Socket, arrival: &Arrival) {
        // A refused client gets a session, too, which sends it the error.
        let is_refused = !self.make_room_for_client();
        let Some(slot) = self.sessions.reserve_slot() else { return };

        match self.net.add(socket, Owner::Client(slot)) {
            Ok(client) => {
                let timeout = self.sessions.shared.common.config.authentication_timeout;
                let deadline = timeout.map(|timeout| self.sessions.shared.now + timeout);
                self.row.client_connections += 1;
                self.write_row();
                let shared = &self.sessions.shared;
                let mut client = Client::new(
                    slot,
                    client,
                    arrival.peer,
                    shared.segment.sessions.next_number(),
                    shared.now,
                );
                if arrival.has_read_only_port {
                    client.note_read_only_port();
                }
                let is_surplus = is_refused || self.needs_reserved_connections(0);
                if is_surplus {
                    self.sessions.shared.spare_slots.add_surplus_login(slot);
                    self.write_row();
                }
                self.sessions.add(client, Session::new(deadline, is_surplus));
                self.with_session(slot, |session, ctx| session.on_accepted(ctx, arrival));
                self.limit_surplus_logins();
                // A full worker stops listening, so no later client would make it free the slots of unfinished
                // logins.
                if !self.sessions.has_free_slot() || self.lacks_descriptors() {
                    self.sessions.limit_unfinished_logins(&mut self.net, true);
                }
                self.end_stalled_login();
                self.start_accept_backoff();
            }
            Err(e) => {
                base::log!(Warning, "could not watch the socket of a client: {}", e);
                self.sessions.release_slot(slot);
            }
        }
    }

    /// Passes answers of external authentication (PAM, LDAP) to their sessions.
    fn deliver_external_auth_results(&mut self) {
        let sessions = &self.sessions;
        let is_there = |(slot, number)| sessions.has_session(SessionSlot(slot), number);
        for ((slot, number), answer) in self.external_auth.collect(is_there) {
            self.with_session(SessionSlot(slot), |session, ctx| {
                // The client may have left during the check. A new session in the same slot must not get its
                // result.
                if ctx.client.has_number(number) {
                    session.on_external_result(ctx, answer);
                }
            });
        }
    }

    /// Passes the host name of a client to its session, now or after a lookup.
    pub(super) fn find_host_name(&mut self, slot: SessionSlot, ip: IpAddr) {
        if let HostName::Known(name) = self.names.resolve(ip, self.sessions.shared.now) {
            self.with_session(slot, |_, ctx| ctx.on_host_name(&name));
        }
    }

    /// Passes resolved host names to their sessions.
    fn deliver_host_names(&mut self) {
        for (ip, name) in self.names.collect(self.sessions.shared.now) {
            let slots = self.sessions.find_slots(|client| client.is_expecting_host_name(ip));
            for slot in slots {
                self.with_session(slot, |_, ctx| ctx.on_host_name(&name));
            }
        }
    }
}
