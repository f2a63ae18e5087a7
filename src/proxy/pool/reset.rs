//! Releases connections: clean ones are reset and kept, all others are closed.

use std::time::{Duration, Instant};

use super::plan_origins::PlanOrigins;
use super::{Failure, Holder, InternalQuery, Outcome, Phase, Pool};
use base::net::Transport;
use base::types::PoolSlot;
use base::wire::backend::{self, TxStatus};
use base::wire::{frame, frontend};
use state::shm::{Cost, Purpose};

/// Time limit for resetting a connection.
const RESET_TIMEOUT: Duration = Duration::from_secs(30);

impl Pool {
    /// Takes a connection back, and resets or closes it.
    ///
    /// `client_terminated`: the client has sent Terminate. Otherwise the connection is kept only if it is clean.
    pub fn release(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        client_terminated: bool,
        now: Instant,
    ) {
        let caches = self.settings.connection_cache;
        let is_shared = self.peek(slot).is_some_and(|backend| self.settings.shares(&backend.key));
        let unix_now = self.unix_now;
        let Some(backend) = self.get(slot) else { return };
        let keep = caches && !backend.key.is_replication() && backend.key.is_poolable(is_shared);
        backend.holder = None;
        backend.usage.released_at = unix_now;
        backend.usage.idle_since = now;
        match backend.phase {
            // The login goes on, so that the next client of this user finds an open connection.
            Phase::Resolving | Phase::Connecting(_) | Phase::Login(_) if keep => {}
            Phase::CheckedOut
                if keep
                    && !backend.attempt.is_outdated
                    && !backend.attempt.is_retired
                    && (backend.is_clean || (client_terminated && !backend.has_login_trigger()))
                    && backend.has_all_responses() =>
            {
                backend.attempt.deadline = Some(now + RESET_TIMEOUT);
                // A connection that only supplied the startup parameters needs no reset query.
                backend.phase = Phase::Resetting(if backend.is_clean { usize::MAX } else { 0 });
                // Reading may have been paused for a slow client, and the responses to the reset must be read.
                wire.resume(backend.conn);
                if !self.pass_on_after_session(wire, slot, now) {
                    self.send_next_reset_query(wire, slot, now);
                }
            }
            // Already being reset; the session that waited for it has ended.
            Phase::Resetting(_) => {}
            _ => self.close_connection(wire, slot),
        }
        self.mark_row_changed(slot);
    }

    /// Lets the server close a connection after the requests that it has received. Until then its holder gets the responses.
    pub(crate) fn close_when_done(&mut self, wire: &mut dyn Transport, slot: PoolSlot) {
        let Some(connection) = self.get(slot) else { return };
        connection.attempt.is_retired = true;
        if let Some(shared_pool) = &connection.shared_pool {
            shared_pool.with_queue(connection.node, |queue| queue.remove_busy(slot));
        }
        let mut out = Vec::new();
        frontend::put_terminate(&mut out);
        wire.send(connection.conn, &out);
        // Reading may have been paused for a slow client.
        wire.resume(connection.conn);
        self.mark_row_changed(slot);
    }

    /// Lets a connection exceed the size of its pool while it finishes the statements of a client that has gone.
    pub(crate) fn mark_abandoned(&mut self, slot: PoolSlot) {
        let unix_now = self.unix_now;
        if let Some(connection) = self.get(slot) {
            connection.usage.released_at = unix_now;
        }
        self.mark_row_changed(slot);
    }

    /// True if the reset queries remove everything that a session may have left.
    pub(crate) fn can_recycle(&self) -> bool {
        self.settings.reset_queries.iter().any(|query| query.eq_ignore_ascii_case("discard all"))
    }

    /// Resets a released connection for a session with other settings.
    pub(super) fn recycle(&mut self, wire: &mut dyn Transport, slot: PoolSlot, holder: Holder, now: Instant) {
        let unix_now = self.unix_now;
        let Some(backend) = self.get(slot) else { return };
        debug_assert!(!backend.has_login_trigger(), "a reset would undo the login trigger");
        backend.holder = Some(holder);
        backend.mark_checked_out(unix_now);
        backend.attempt.deadline = Some(now + RESET_TIMEOUT);
        backend.set_phase(Phase::Resetting(0));
        self.send_next_reset_query(wire, slot, now);
    }

    /// Sends the next reset query, or makes the connection idle after the last.
    fn send_next_reset_query(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        let resets_all = self.can_recycle();
        let Some(backend) = self.connections.get_mut(slot.index()).and_then(Option::as_mut) else { return };
        let Phase::Resetting(done) = &mut backend.phase else { return };
        let key = backend.key.clone();
        let queries = self.settings.reset_queries.iter().map(String::as_str);
        // `database_connect_query` runs again at the end, because the reset may have undone its effects.
        for query in queries.chain(key.connect_query()).skip(*done) {
            *done += 1;
            // As in pgpool-II: ABORT only if a transaction is open.
            if query.eq_ignore_ascii_case("abort") && backend.tx == TxStatus::Idle {
                continue;
            }
            if self.settings.log_per_node_statement {
                let node = backend.node;
                let pid = backend.pid;
                base::log!(Log, "DB node id: {} backend pid: {} statement: {}", node, pid, query);
            }
            let mut out = Vec::new();
            backend.put_query(&mut out, query.as_bytes(), InternalQuery::Reset);
            wire.send(backend.conn, &out);
            // One query at a time: `on_reset_data` calls this function again after ReadyForQuery.
            return;
        }
        // `reset_query_list` may lack ABORT. The next session must not inherit an open transaction.
        if backend.tx != TxStatus::Idle {
            return self.fail_connection(
                wire,
                slot,
                Failure::stale("still in a transaction after its reset".to_string()),
            );
        }
        backend.attempt.deadline = None;
        // A session that shares no connection is not asked for the settings that its code has changed.
        backend.plan_origins.forget_values();
        if resets_all {
            backend.sequence_users = super::SequenceUsers::None;
            backend.plan_origins = PlanOrigins::default();
            backend.reset_application_name();
        } else if !backend.has_application_name(backend.login.application_name.as_deref()) {
            // Custom reset queries may or may not have restored the name, so it is unknown now.
            backend.application_name = None;
        }
        backend.is_clean = true;
        backend.forget_statements();
        backend.shared_pool = None;
        // A session may have checked the connection out during the reset.
        let phase = match backend.holder {
            Some(holder) => {
                self.outcomes.push(Outcome::Ready { holder, pool_slot: slot });
                Phase::CheckedOut
            }
            None => Phase::Idle,
        };
        backend.set_phase(phase);
        self.mark_row_changed(slot);
        self.offer_if_idle(wire, slot, now);
    }

    pub(super) fn on_reset_data(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        bytes: &[u8],
        now: Instant,
    ) {
        match self.read_reset_response(slot, bytes) {
            Ok(false) => {}
            Ok(true) => {
                self.count_own_queries(Purpose::Resets, 1);
                self.send_next_reset_query(wire, slot, now);
            }
            Err(text) => {
                base::log!(Warning, "could not reset a server connection, closing it: {}", text);
                self.fail_connection(wire, slot, Failure::stale(text));
            }
        }
    }

    /// Counts queries that no client has sent.
    pub(crate) fn count_own_queries(&self, purpose: Purpose, count: usize) {
        self.count_cost(purpose, Cost::of_queries(count));
    }

    pub(super) fn count_cost(&self, purpose: Purpose, cost: Cost) {
        if let Some((segment, worker)) = self.shared_rows {
            segment.gain.add_cost(Some(worker), purpose, cost);
        }
    }

    /// Returns true after ReadyForQuery.
    fn read_reset_response(&mut self, slot: PoolSlot, mut bytes: &[u8]) -> Result<bool, String> {
        let Some(backend) = self.get(slot) else { return Ok(false) };
        let mut ready = false;
        while let Some((header, message)) =
            backend.stream.next_whole(&mut bytes, frame::MAX_FRAME).map_err(|e| e.to_string())?
        {
            let body = frame::body(&message);
            match header.kind {
                backend::READY_FOR_QUERY => {
                    backend.on_all_answered(backend::ready(body).map_err(|e| e.to_string())?);
                    ready = true;
                }
                backend::ERROR_RESPONSE => {
                    return Err(backend::error(body).map_err(|e| e.to_string())?.to_string());
                }
                _ => {}
            }
        }
        Ok(ready)
    }

    /// Handles data on an idle connection. Only ParameterStatus and notices may come; all else closes it.
    pub(super) fn on_idle_data(&mut self, wire: &mut dyn Transport, slot: PoolSlot, bytes: &[u8]) {
        let harmless = frame::messages(bytes).take_while(|(header, _)| {
            matches!(header.kind, backend::PARAMETER_STATUS | backend::NOTICE_RESPONSE)
        });
        // An incomplete message would be taken for a response to the next client.
        if harmless.map(|(header, _)| header.length).sum::<usize>() < bytes.len() {
            self.close_connection(wire, slot);
        }
    }
}
