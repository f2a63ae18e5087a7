//! Coordinates the parts of the pool when something happens on a connection that no session uses yet: its socket connects, the
//! server answers during the login, or the login ends.
//!
//! The *holder* of a connection is whoever uses it or waits for it, usually a session. Its *key* is the user, database and startup
//! options that it was opened with. A *successor* is opened to replace an old connection, its *predecessor*, which stays open until
//! the new login has succeeded, in case the password is no longer valid (`limits/lifetime.rs`).

use std::rc::Rc;
use std::time::Instant;

use super::connections::Connections;
use super::logins::{self, FitResult, Found};
use super::moves::{self, Message};
use super::opening::{self, Next};
use super::{Failure, FailureKind, Holder, LoginNeed, Outcome, Phase, Pool, limits, passwords};
use base::net::Transport;
use base::tls::TlsInfo;
use base::types::{NodeId, PoolSlot};
use state::shm::{Cost, PgRole, Purpose};

impl Pool {
    /// Continues the connections that have waited for a thread: for a password, a name lookup, SCRAM keys or a Kerberos ticket.
    ///
    /// Returns the nodes that have a new address.
    pub(crate) fn on_resolved(&mut self, wire: &mut dyn Transport, now: Instant) -> Vec<NodeId> {
        self.salted_keys.start_waiting();
        for (request, answer) in self.passwords.take_fetched() {
            for slot in self.connections.all_slots() {
                if !passwords::is_waiting_for(&self.connections, slot, &request) {
                    continue;
                }
                match &answer {
                    Ok(secret) => {
                        passwords::apply_fetched(&mut self.connections, slot, secret, now);
                        self.retry_resolving(wire, slot, now);
                    }
                    Err(text) => self.fail_connection(wire, slot, Failure::permanent(text.clone())),
                }
            }
        }
        let moved = self.follow_lookups(wire, now);
        for slot in self.connections.all_slots() {
            self.retry_resolving(wire, slot, now);
            let result = opening::resume_login(&mut self.connections, wire, slot, &mut self.salted_keys);
            self.fail_on_error(wire, slot, result);
        }
        moved
    }

    /// Connects if the connection waits for a name lookup whose result is available.
    pub(super) fn retry_resolving(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        let result = self.opener.retry_resolving(&mut self.connections, wire, slot, now);
        self.fail_on_error(wire, slot, result);
    }

    /// Requests TLS or logs in, after the socket has connected.
    pub fn on_connected(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        let next = self.opener.on_connected(&mut self.connections, wire, slot, now);
        self.continue_opening(wire, slot, next);
    }

    /// Logs in after the TLS handshake.
    pub fn on_secured(&mut self, wire: &mut dyn Transport, slot: PoolSlot, secured: TlsInfo) {
        let next = opening::on_secured(&mut self.connections, slot, secured);
        self.continue_opening(wire, slot, next);
    }

    fn continue_opening(&mut self, wire: &mut dyn Transport, slot: PoolSlot, next: Next) {
        let result = match next {
            Next::Wait => Ok(()),
            Next::LogIn => {
                self.opener.log_in(&mut self.connections, wire, slot, &self.passwords, self.roles.are_needed)
            }
            Next::Fail(failure) => Err(failure),
        };
        self.fail_on_error(wire, slot, result);
    }

    /// Handles data on a connection that is being opened, being reset, or idle. Data on a connection in use goes to its holder
    /// instead.
    pub fn on_received(&mut self, wire: &mut dyn Transport, slot: PoolSlot, bytes: &[u8], now: Instant) {
        let Some(connection) = self.peek(slot) else { return };
        match connection.phase {
            Phase::RequestingTls => {
                let next = self.opener.on_tls_answer(&mut self.connections, wire, slot, bytes);
                self.continue_opening(wire, slot, next);
            }
            Phase::Login(_) => {
                match opening::read_login(
                    &mut self.connections,
                    wire,
                    slot,
                    bytes,
                    &mut self.salted_keys,
                    now,
                ) {
                    Ok(None) => {}
                    Ok(Some(found)) => self.on_defaults_found(wire, slot, found, now),
                    Err(failure) => self.on_login_error(wire, slot, failure, now),
                }
            }
            Phase::Resetting(_) => self.on_reset_data(wire, slot, bytes, now),
            Phase::Idle if !super::reset::is_harmless_while_idle(bytes) => self.connections.close(wire, slot),
            Phase::Idle
            | Phase::AwaitingPassword
            | Phase::Resolving
            | Phase::Connecting(_)
            | Phase::TlsHandshake
            | Phase::CheckedOut => {}
        }
    }

    /// Handles a closed socket. Returns the holder and the node if the connection was checked out.
    ///
    /// A session that waits for a login or a reset learns of a failure through an [`Outcome`] instead.
    pub fn on_closed(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        reason: &str,
        now: Instant,
    ) -> Option<(Holder, NodeId)> {
        let table = &mut self.connections;
        let result = match table.peek(slot)?.phase {
            Phase::TlsHandshake => self.opener.on_handshake_failed(table, wire, slot, reason),
            Phase::Connecting(_) | Phase::RequestingTls | Phase::Login(_) => {
                self.opener.on_connect_failed(table, wire, slot, reason, now)
            }
            Phase::Resetting(_) => Err(Failure::stale(reason.to_string())),
            Phase::AwaitingPassword | Phase::Resolving | Phase::CheckedOut | Phase::Idle => {
                let connection = table.take(slot)?;
                // The server may start again at another address.
                self.refresh_address(connection.node, now);
                return connection.holder.map(|holder| (holder, connection.node));
            }
        };
        self.fail_on_error(wire, slot, result);
        None
    }

    /// Handles a login that the server has refused. It is repeated if another password or the other choice of TLS could help, and
    /// the session then keeps waiting.
    fn on_login_error(&mut self, wire: &mut dyn Transport, slot: PoolSlot, failure: Failure, now: Instant) {
        let table = &mut self.connections;
        table.shm.count_cost(Purpose::Other, Cost::LOGIN);
        if passwords::retry_with_other_password(table, wire, slot, &failure, now)
            || self.opener.retry_with_other_tls_mode(table, wire, slot, &failure)
            || self.passwords.retry_with_new_password(table, wire, slot, &failure)
        {
            return;
        }
        if let Some(limit) = failure.exceeded_limit()
            && let Some(connection) = table.peek(slot)
        {
            limits::note_failed_login(table, connection.node, limit.scope(&connection.key), now);
        }
        self.fail_connection(wire, slot, failure);
    }

    /// Handles a login that the server has accepted. It counts as complete only if it has the role and the defaults (`ALTER ROLE …
    /// SET` and the like) that its session has started with. Otherwise the login is repeated, with corrected settings or with the
    /// session's own password (`logins/defaults.rs`).
    fn on_defaults_found(&mut self, wire: &mut dyn Transport, slot: PoolSlot, found: Found, now: Instant) {
        let table = &mut self.connections;
        let result = self.logins.fit_defaults(table, &mut self.limits, &mut self.known.keys, slot, found);
        self.replace_after_reloads(wire);
        let table = &mut self.connections;
        match result {
            FitResult::Accepted => return self.on_login_complete(wire, slot, now),
            FitResult::Repeat => {
                table.held(slot).send_terminate(wire);
                if !table.reconnect(wire, slot) {
                    let failure = Failure::shortage("could not connect a second time".to_owned());
                    self.fail_connection(wire, slot, failure);
                }
            }
            FitResult::OtherValues(reason) => {
                self.fail_connection(wire, slot, Failure::permanent(reason.to_owned()))
            }
            FitResult::OtherRole => {
                if !passwords::retry_with_own_password(table, wire, slot) {
                    let failure = Failure::permanent("the role of the session no longer exists".to_owned());
                    self.fail_connection(wire, slot, Failure { kind: FailureKind::Denied, ..failure });
                }
            }
        }
        self.connections.shm.count_cost(Purpose::Restoring, Cost::LOGIN);
    }

    /// Gives a new connection to its session, and lets all parts of the pool learn from its login.
    fn on_login_complete(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        let table = &mut self.connections;
        if has_equal_idle(table, slot) {
            table.shm.count_cost(Purpose::LoginChecks, Cost::LOGIN);
        } else if let Some(segment) = table.shm.segment() {
            segment.gain.count_server_login();
        }
        let connection = table.held(slot);
        let node = connection.node;
        let server = connection.login.server_start;
        table.add_connected(node, server);
        let segment = table.shm.segment();
        if let Some(segment) = segment {
            segment.commit_log.note_login(node, server);
        }

        let unix_now = table.unix_now;
        let connection = table.held(slot);
        connection.finish_login(&mut self.known.parameters, &mut self.roles, unix_now);
        if let Some((segment, server)) = segment.zip(server)
            && connection.login.parameters.role() != PgRole::Standby
        {
            segment.nodes.note_writable_server(node, server);
        }
        match connection.holder {
            Some(holder) => self.outbox.outcomes.push(Outcome::Ready { holder, pool_slot: slot }),
            None => connection.set_phase(Phase::Idle),
        }
        let role = connection.login.parameters.role();
        // A successor was exempt from the limits only while its predecessor had to stay.
        let predecessor = connection.login.replaces.take();
        connection.usage.is_exempt &= predecessor.is_none();
        table.note_role(slot, role, now);
        if let Some(proof) = self.passwords.on_accepted(table, slot, now) {
            moves::post_to_all(&table.shm, wire, &Message::Password(proof));
        }
        if let Some(pid) = predecessor {
            table.mark_row_changed(slot);
            self.limits.close_predecessor(table, wire, node, pid);
            // The predecessor may stay in use for long, and the pool must not exceed its size for all that time.
            limits::apply_lower_limits(table, wire);
        }

        // The lower limits may have closed this very connection.
        let Some(connection) = table.peek(slot) else { return };
        // If the login has skipped the query for the role defaults, no other session may get this connection.
        if connection.login.stays_unused {
            self.logins.wake_waiters(&mut self.outbox);
            table.mark_row_changed(slot);
            return table.retire(wire, slot);
        }
        let key = Rc::clone(&connection.key);
        let has_changed = self.logins.record(connection, table.shm.segment());
        self.close_superfluous(wire, slot, has_changed);

        self.limits.on_login_complete(&self.connections, node, &key);
        self.logins.wake_waiters(&mut self.outbox);
        self.connections.mark_row_changed(slot);
        // A connection that was allowed to exceed the limits for its login (the extra place) is closed at its release. If its
        // client has already left, there will be no release.
        self.connections.drop_idle(wire, |it| it.attempt.has_extra_place);
        self.offer_if_idle(wire, slot, now);
    }

    /// Closes the connections that the completed login in `slot` has made unnecessary or outdated, which may include the new
    /// connection itself.
    ///
    /// `has_changed`: whether the login has found another role, database or server setting than the previous login with its key.
    /// `None` if that is unknown.
    fn close_superfluous(&mut self, wire: &mut dyn Transport, slot: PoolSlot, has_changed: Option<bool>) {
        let table = &mut self.connections;
        let new = table.held(slot);
        let node = new.node;
        let key = Rc::clone(&new.key);
        let conn = new.conn;
        let class = new.class;
        let need = new.login.need;

        // This login may have been needed although a connection was idle, for example to check a password. Then one of the two is
        // closed, or else the pool would grow with each such login. The older one goes, unless it is exactly like the new one.
        let is_extra = need != LoginNeed::None && !new.attempt.is_outdated;
        let is_redundant = has_equal_idle(table, slot);
        let has_replaced = is_extra
            && !is_redundant
            && table.close_oldest(wire, |it| {
                it.is_reusable() && it.node == node && it.key == key && it.conn != conn
            });

        // If the login has found a changed role, database or server setting, all older connections are replaced.
        if has_changed.unwrap_or_else(|| logins::has_other_identity(table, slot)) {
            logins::retire_earlier(table, wire, slot);
        } else if is_extra
            && !has_replaced
            && need == LoginNeed::Only
            && (is_redundant || self.moves.has_usable_elsewhere(&table.shm, node, class))
        {
            // The idle connection has warm caches and prepared statements, so the new one goes.
            table.retire(wire, slot);
        }
    }

    pub(super) fn fail_on_error(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        result: Result<(), Failure>,
    ) {
        if let Err(failure) = result {
            self.fail_connection(wire, slot, failure);
        }
    }

    /// Closes a connection whose login or reset has failed, and reports the failure to the session that waits for it.
    pub(super) fn fail_connection(&mut self, wire: &mut dyn Transport, slot: PoolSlot, mut failure: Failure) {
        let table = &mut self.connections;
        let Some(connection) = table.take(slot) else { return };
        let node = connection.node;
        self.logins.on_failed(table, &mut self.outbox, &connection, &failure);

        // At a limit of the server, sessions that can queue wait for the open connections, and the others get the server's error.
        // Replication connections have a limit of their own (`max_wal_senders`), which says nothing about other connections.
        if let FailureKind::TooManyConnections(Some(limit)) = failure.kind {
            if table.settings.has_queue(&connection.key) && !connection.key.is_replication() {
                self.limits.record_limit(node, &connection.key, limit);
            } else {
                failure.kind = FailureKind::Permanent;
            }
        }

        // A predecessor is kept only to outlive an expired password. If the server refuses the successor for another lasting reason,
        // such as NOLOGIN, the old connection must not keep the role's access open.
        if let Some(pid) = connection.login.replaces
            && !connection.login.trial.is_refused()
            && !failure.is_transient()
        {
            self.limits.close_predecessor(table, wire, node, pid);
        }
        if passwords::may_wait_after_refusal(table, &connection) {
            // `Stale` makes the session try again instead of reporting the error.
            failure = Failure::stale(failure.text);
        }

        wire.close(connection.conn);
        if let Some(holder) = connection.holder {
            self.outbox.outcomes.push(Outcome::Failed { holder, node, failure });
        } else if connection.attempt.alternatives.exist() {
            self.logins.note_unheard_failure(&connection, &failure);
        }
    }
}

/// True if the login in `new` was only a check for a new client, and has found exactly what an idle connection found at its login.
fn has_equal_idle(table: &Connections, new: PoolSlot) -> bool {
    let Some(new) = table.peek(new).filter(|it| it.login.need == LoginNeed::Only) else { return false };
    table.slots().any(|(_, old)| {
        old.is_reusable()
            && old.conn != new.conn
            && old.node == new.node
            && old.key == new.key
            && old.login.requires_proof == new.login.requires_proof
            && old.login.server_start == new.login.server_start
            && old.login.fit.fingerprint == new.login.fit.fingerprint
    })
}
