//! Opens a server connection: resolves the host name, tries its addresses, logs in.

use std::io;
use std::rc::Rc;
use std::time::Instant;

use super::class::Class;
use super::login::{Login, Progress};
use super::{
    Checkout, CheckoutRequest, Failure, FailureKind, Key, LoginNeed, Outcome, Phase, Pool, ServerConn,
};
use auth::gss::TicketRequest;
use auth::pool_passwd::{PoolPasswd, Secret};
use auth::server_login::ServerLogin;
use base::net::{Address, Owner, Resolved, Transport};
use base::sys::shortage;
use base::types::{NodeId, PoolSlot};
use base::wire::{frame, frontend};
use state::shm::{Cost, Purpose};

/// Longest message accepted during startup: errors and parameters are short.
const MAX_MESSAGE: usize = 64 * 1024;

impl Pool {
    /// Starts to open a connection for the holder of `request`. Returns [`Checkout::Full`] if the budget forbids
    /// it.
    pub(super) fn open(
        &mut self,
        wire: &mut dyn Transport,
        key: &Rc<Key>,
        node: NodeId,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> Checkout {
        let Some(address) = self.node_address(node).cloned() else {
            return Checkout::Failed(Failure::permanent(format!("backend {node} is not configured")));
        };
        // The password may have changed since this worker's last new client.
        PoolPasswd::refresh_shared(&mut self.passwords);
        let name = request.application_name.map(str::to_string);
        let row_index = self.free_row_index(node);
        let mut backend = ServerConn::new(node, row_index, Rc::clone(key), name, Some(request.holder), now);
        backend.attempt.deadline = Some(now + address.connect_timeout);
        backend.login.has_unverified_password = request.is_unverified;
        backend.login.requires_proof = request.client_secret.is_some();
        backend.usage.is_exempt = request.is_exempt;
        if request.login_need == LoginNeed::None && !request.is_unverified {
            self.keep_if_needed(&mut backend);
        }
        self.choose_passwords(&mut backend, request, now);
        backend.login.need = request.login_need;
        backend.login.fit = self.begin_fit(node, key, request.is_new_client);
        // A session may leave a slow login for another connection or node (`failing_logins.rs`). If the last
        // abandoned login was refused, this session must stay, so that a client gets the error.
        if self.unheard_failures.pop(&(node, Rc::clone(key))).is_none() {
            backend.attempt.alternatives = self.find_alternatives(key, request);
        }
        if backend.attempt.alternatives.exist() {
            // A waiter keeps `serve_queue` running, which detects slow logins.
            self.count_waiter();
        }
        let keeps_others_open = self.must_keep_others_open(node, key, request);
        // The connection is inserted before the budget is checked. So two workers cannot both take the last place.
        let slot = self.insert(backend);
        if let Some(limit) = self.exceeded_budget(node, key, request, false) {
            let has_place = if keeps_others_open {
                self.find_place_for_unproven(slot, request)
            } else {
                request.login_need == LoginNeed::Only
                    && self.find_place_for_login(wire, slot, limit, request, now)
            };
            if !has_place {
                self.full_servers.record_budget(node, key, limit, now);
                // If another worker has an idle connection that fits, the session waits for its move. Otherwise an
                // unused connection under the same limit is closed to make room.
                let is_movable = request.login_need == LoginNeed::None
                    && self.has_usable_elsewhere(node, Class::new(key, request.client_secret.is_some()));
                if keeps_others_open || is_movable || !self.close_unused(wire, limit, node, key, now) {
                    self.take(slot);
                    return Checkout::Full;
                }
            }
        }
        match self.prepare_password(slot) {
            Ok(true) => {}
            // `backend_password_command` is running; `on_resolved` continues.
            Ok(false) => return Checkout::Opening(slot),
            Err(failure) => return self.fail_checkout(slot, failure),
        }
        match self.resolver.resolve(&address.host, address.port, now) {
            Resolved::Wait => {
                self.set_deadline(slot, now + address.login_timeout);
                Checkout::Opening(slot)
            }
            Resolved::Known(addresses) => match self.try_addresses(wire, slot, addresses, None) {
                Ok(()) => Checkout::Opening(slot),
                Err(failure) => match self.look_up_again(wire, slot, failure, now) {
                    Some(failure) => self.fail_checkout(slot, failure),
                    None => Checkout::Opening(slot),
                },
            },
            Resolved::Failed(text) => self.fail_checkout(
                slot,
                Failure::unreachable(format!("cannot find host \"{}\": {text}", address.host)),
            ),
            Resolved::Shortage(text) => self.fail_checkout(slot, Failure::shortage(text)),
        }
    }

    /// Returns the secret with which a session logs in to servers without `backend_password_command`.
    pub(crate) fn secret_for<'a>(&'a self, user: &str, request: CheckoutRequest<'a>) -> Option<&'a Secret> {
        request.client_secret.map(|secret| &**secret).or(self.passwords.get(user))
    }

    fn set_deadline(&mut self, slot: PoolSlot, deadline: Instant) {
        if let Some(backend) = self.get(slot) {
            backend.attempt.deadline = Some(deadline);
        }
    }

    fn fail_checkout(&mut self, slot: PoolSlot, failure: Failure) -> Checkout {
        if let Some(backend) = self.take(slot) {
            self.on_login_failed(&backend, &failure);
        }
        Checkout::Failed(failure)
    }

    /// Continues the connections that waited for a thread: for a password, a name lookup, SCRAM keys or a Kerberos ticket.
    ///
    /// Returns the nodes that have a new address.
    pub(crate) fn on_resolved(&mut self, wire: &mut dyn Transport, now: Instant) -> Vec<NodeId> {
        self.salted_keys.start_waiting();
        self.on_passwords(wire, now);
        let hosts = self.resolver.collect(now);
        let moved = hosts.iter().flat_map(|host| self.replace_old_addresses(wire, host, now)).collect();
        for node in self.settings.node_addresses.iter().map(|it| it.node).collect::<Vec<_>>() {
            self.check_arrived_addresses(wire, node, now);
        }
        for slot in (0..self.connections.len() as u32).map(PoolSlot) {
            self.retry_resolving(wire, slot, now);
            self.resume_login(wire, slot);
        }
        moved
    }

    /// Connects if the connection has waited for a name lookup and its result is available.
    pub(super) fn retry_resolving(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        let waiting = self.peek(slot).filter(|backend| matches!(backend.phase, Phase::Resolving));
        let Some(site) = waiting.and_then(|backend| self.node_address(backend.node)).cloned() else { return };
        let failure = match self.resolver.resolve(&site.host, site.port, now) {
            Resolved::Wait => return,
            Resolved::Known(addresses) => match self.untried_addresses(slot, addresses) {
                Ok(addresses) => {
                    self.set_deadline(slot, now + site.connect_timeout);
                    self.try_addresses(wire, slot, addresses, None).err()
                }
                Err(failure) => Some(failure),
            },
            Resolved::Failed(text) => {
                Some(Failure::unreachable(format!("cannot find host \"{}\": {text}", site.host)))
            }
            Resolved::Shortage(text) => Some(Failure::shortage(text)),
        };
        if let Some(failure) = failure {
            self.fail_connection(wire, slot, failure);
        }
    }

    /// Returns the addresses to try. If the first attempt has failed at all of them, returns its failure.
    fn untried_addresses(&self, slot: PoolSlot, addresses: Vec<Address>) -> Result<Vec<Address>, Failure> {
        let Some(attempt) = self.peek(slot).and_then(|backend| backend.attempt.failed_attempt.as_ref())
        else {
            return Ok(addresses);
        };
        match attempt.new_addresses(addresses) {
            new if new.is_empty() => Err(attempt.failure.clone()),
            new => Ok(new),
        }
    }

    /// Handles a host that has not responded in time.
    pub(super) fn on_connect_timeout(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        let failure = match self.peek(slot).and_then(|backend| backend.attempt.failed_attempt.as_ref()) {
            Some(attempt) => attempt.failure.clone(),
            None => Failure::unreachable("timed out".to_string()),
        };
        if let Some(failure) = self.look_up_again(wire, slot, failure, now) {
            self.fail_connection(wire, slot, failure);
        }
    }

    /// Starts connecting to the first usable address, and keeps the other addresses for the case of a failure.
    ///
    /// `last`: the error of the previous address.
    pub(super) fn try_addresses(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        mut rest: Vec<Address>,
        mut last: Option<io::Error>,
    ) -> Result<(), Failure> {
        while !rest.is_empty() {
            let address = rest.remove(0);
            match wire.connect(&address, Owner::Backend(slot)) {
                Ok(conn) => {
                    if let Some(backend) = self.get(slot) {
                        backend.conn = conn;
                        backend.login.address = Some(address);
                        backend.phase = Phase::Connecting(rest);
                    }
                    return Ok(());
                }
                Err(error) => last = Some(shortage::choose_error(last, error)),
            }
        }
        Err(match last {
            // A lack of descriptors or ports on this host must not make the node look down.
            Some(error) if shortage::is_shortage(&error) => Failure::shortage(error.to_string()),
            Some(error) => Failure::unreachable(error.to_string()),
            None => Failure::unreachable("the host has no address".to_owned()),
        })
    }

    /// Tries the next address after a failed attempt, if there is one.
    pub(super) fn on_connect_failed(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        reason: &str,
        now: Instant,
    ) {
        let Some(backend) = self.get(slot) else { return };
        let rest = match &mut backend.phase {
            Phase::Connecting(rest) => std::mem::take(rest),
            _ => Vec::new(),
        };
        let failure = if rest.is_empty() {
            Some(Failure::unreachable(reason.to_string()))
        } else {
            self.try_addresses(wire, slot, rest, Some(io::Error::other(reason.to_owned()))).err()
        };
        if let Some(failure) = failure.and_then(|failure| self.look_up_again(wire, slot, failure, now)) {
            self.fail_connection(wire, slot, failure);
        }
    }

    /// Requests TLS or logs in, after the socket has connected.
    pub fn on_connected(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        if let Some(address) = self.peek(slot).and_then(|backend| self.node_address(backend.node)) {
            self.set_deadline(slot, now + address.login_timeout);
        }
        // Without an open connection to this address, the measured network delay may belong to another host.
        if let Some(new) = self.peek(slot)
            && !self.slots().any(|(_, it)| {
                it.node == new.node && !it.is_opening() && it.login.address == new.login.address
            })
        {
            self.round_trips.forget(new.node);
        }
        match self.tls_connector(slot) {
            Some(_) => self.request_tls(wire, slot),
            None => self.log_in(wire, slot),
        }
    }

    /// Sends the startup packet.
    pub(super) fn log_in(&mut self, wire: &mut dyn Transport, slot: PoolSlot) {
        if let Some(failure) = self.password_problem(slot) {
            return self.fail_connection(wire, slot, failure);
        }
        let nonce = (self.make_nonce)();
        let has_certificate =
            self.tls_connector(slot).is_some_and(|connector| connector.has_login_certificate);
        let Some(backend) = self.peek(slot) else { return };
        let Some(node) = self.node_address(backend.node) else {
            return self.fail_connection(wire, slot, Failure::stale("the node was removed".to_owned()));
        };
        let key = &backend.key;
        let tls = backend.login.tls_info.as_ref();
        let secret = (backend.login.command_password.as_ref())
            .or(backend.login.client_secret.as_deref())
            .or_else(|| self.passwords.get(&key.user));
        let auth = ServerLogin::new(&key.user, secret, nonce)
            .with_channel_binding(tls.and_then(|secured| secured.end_point.clone()))
            .with_certificate(has_certificate && tls.is_some())
            .with_ticket(node.kerberos.as_ref().map(|login| TicketRequest::new(login, &node.host)))
            .with_require_auth(node.require_auth);
        let application = backend.login.application_name.as_deref();
        let mut out = Vec::new();
        // The corrections give the connection the role defaults that its session has started with (`defaults.rs`).
        let options = [backend.login.fit.corrections.as_deref().unwrap_or_default(), &key.options].concat();
        let options = auth::pgclient::conninfo::with_options(options, &node.options);
        let mut login = Login::start(&key.user, key.dbname(), application, &options, auth, &mut out)
            .with_connect_query(key.connect_query())
            .with_connect_query(backend.login.fit.trigger_correction.as_deref())
            .with_roles(
                self.roles.are_needed && !backend.login.stays_unused && !key.is_physical_replication(),
            );
        login.stays_unused = backend.login.stays_unused;
        let Some(backend) = self.get(slot) else { return };
        backend.phase = Phase::Login(Box::new(login));
        wire.send(backend.conn, &out);
    }

    /// Continues a login that waits for a Kerberos ticket or for its SCRAM keys.
    fn resume_login(&mut self, wire: &mut dyn Transport, slot: PoolSlot) {
        let connection = self.connections.get_mut(slot.index()).and_then(Option::as_mut);
        let Some(ServerConn { phase: Phase::Login(login), conn, .. }) = connection else { return };
        let mut out = Vec::new();
        if let Err(failure) = login.resume(&mut out, &mut self.salted_keys) {
            self.fail_connection(wire, slot, failure);
        } else if !out.is_empty() {
            wire.send(*conn, &out);
        }
    }

    /// Handles data on a connection that is not checked out.
    pub fn on_received(&mut self, wire: &mut dyn Transport, slot: PoolSlot, bytes: &[u8], now: Instant) {
        let Some(backend) = self.get(slot) else { return };
        match backend.phase {
            Phase::RequestingTls => self.on_tls_answer(wire, slot, bytes),
            Phase::Login(_) => self.on_login_data(wire, slot, bytes, now),
            Phase::Resetting(_) => self.on_reset_data(wire, slot, bytes, now),
            Phase::Idle => self.on_idle_data(wire, slot, bytes),
            Phase::AwaitingPassword
            | Phase::Resolving
            | Phase::Connecting(_)
            | Phase::TlsHandshake
            | Phase::CheckedOut => {}
        }
    }

    fn on_login_data(&mut self, wire: &mut dyn Transport, slot: PoolSlot, mut bytes: &[u8], now: Instant) {
        let Some(backend) = self.connections.get_mut(slot.index()).and_then(Option::as_mut) else { return };
        let Phase::Login(login) = &mut backend.phase else { return };
        // The exchanges of the login also serve to measure the network delay.
        if let Some(sent) = login.sent_at.take() {
            self.round_trips.note(backend.node, now.saturating_duration_since(sent));
        }
        let mut out = Vec::new();
        let result = loop {
            let (header, message) = match backend.stream.next_whole(&mut bytes, MAX_MESSAGE) {
                Ok(Some(message)) => message,
                Ok(None) => break Ok(Progress::More),
                Err(e) => break Err(Failure::permanent(e.to_string())),
            };
            match login.on_message(header, &message, &mut out, &mut self.salted_keys) {
                Ok(Progress::More) => {}
                other => break other,
            }
        };
        backend.stream.keep(bytes);
        let found = matches!(result, Ok(Progress::Ready)).then(|| login.take_found());
        if !out.is_empty() {
            login.sent_at = Some(now);
            wire.send(backend.conn, &out);
            let queries = frame::messages(&out).filter(|(header, _)| header.kind == frontend::QUERY);
            self.count_own_queries(Purpose::LoginChecks, queries.count());
        }
        if result.is_err() {
            self.count_cost(Purpose::Other, Cost::LOGIN);
        }
        match result {
            Ok(Progress::More) => {}
            Ok(Progress::Ready) => {
                if self.fit_defaults(wire, slot, found.unwrap_or_default()) {
                    self.count_login(slot);
                    self.on_login_complete(wire, slot, now);
                } else {
                    self.count_cost(Purpose::Restoring, Cost::LOGIN);
                }
            }
            // Each of these guards starts a new login if it returns true. The session then keeps waiting.
            Err(failure) if self.retry_with_other_password(wire, slot, &failure, now) => {}
            Err(failure) if self.retry_with_other_tls_mode(wire, slot, &failure) => {}
            Err(failure) if self.retry_with_new_password(wire, slot, &failure) => {}

            Err(failure) => {
                if let Some(limit) = failure.exceeded_limit()
                    && let Some(connection) = self.peek(slot)
                {
                    self.note_failed_login(connection.node, limit.scope(&connection.key), now);
                }
                self.fail_connection(wire, slot, failure);
            }
        }
    }

    /// True if a login was only a check, and has found all as it was for an idle connection.
    fn has_equal_idle(&self, new: PoolSlot) -> bool {
        let Some(new) = self.peek(new).filter(|it| it.login.need == LoginNeed::Only) else { return false };
        self.slots().any(|(_, old)| {
            old.is_reusable()
                && old.conn != new.conn
                && old.node == new.node
                && old.key == new.key
                && old.login.requires_proof == new.login.requires_proof
                && old.login.server_start == new.login.server_start
                && old.login.fit.fingerprint == new.login.fit.fingerprint
        })
    }

    /// Counts a completed login.
    fn count_login(&self, slot: PoolSlot) {
        if self.has_equal_idle(slot) {
            self.count_cost(Purpose::LoginChecks, Cost::LOGIN);
        } else if let Some((segment, _)) = self.shared_rows {
            segment.gain.count_server_login();
        }
    }

    /// Completes the login and gives the connection to its session.
    fn on_login_complete(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        let Some((node, server)) = self.peek(slot).map(|it| (it.node, it.login.server_start)) else { return };
        self.add_connected(node, server);
        if let Some((segment, _)) = self.shared_rows {
            segment.commit_log.note_login(node, server);
        }
        let Some(backend) = self.connections.get_mut(slot.index()).and_then(Option::as_mut) else { return };
        let Phase::Login(login) = std::mem::replace(&mut backend.phase, Phase::CheckedOut) else { return };
        backend.login.auth_kind = login.requested_auth();
        backend.login.default_isolation = login.isolation();
        backend.login.path = login.path(&backend.key, backend.has_login_trigger());
        backend.pid = login.pid;
        backend.login.cancel_key = login.cancel_key;
        backend.login.parameters = self.known.parameters.share(login.parameters);
        backend.login.login_notices = login.notices.into();

        if let Some(roles) = login.roles {
            self.roles.set(&backend.key.user, roles);
        }
        backend.attempt.deadline = None;
        backend.login.command_password = None;
        backend.usage.opened_at = self.unix_now;

        backend.mark_checked_out(self.unix_now);
        backend.class = Pool::shown_class(backend);
        let role = backend.login.parameters.role();
        match backend.holder {
            Some(holder) => self.outcomes.push(Outcome::Ready { holder, pool_slot: slot }),
            None => backend.set_phase(Phase::Idle),
        }
        self.note_role(slot, role, now);
        self.on_trial_passed(wire, slot, now);
        let Some(backend) = self.connections.get(slot.index()).and_then(Option::as_ref) else { return };
        // The login has skipped the query for the role defaults, so no other session may get this connection.
        if backend.login.stays_unused {
            self.wake_login_waiters();
            self.mark_row_changed(slot);
            return self.retire(wire, slot);
        }
        let has_changed = self.logins.record(backend, self.shared_rows.map(|(segment, _)| segment));
        let key = Rc::clone(&backend.key);
        let conn = backend.conn;
        let class = backend.class;
        let need = backend.login.need;
        let is_extra = need != LoginNeed::None && !backend.attempt.is_outdated;
        // This login was needed although a connection may have been idle, for example to check a password. One of the two is
        // closed, or else the pool would grow with each such login.
        let is_redundant = self.has_equal_idle(slot);
        let has_replaced = is_extra
            && !is_redundant
            && self.close_oldest(wire, |it| {
                it.is_reusable() && it.node == node && it.key == key && it.conn != conn
            });
        // If the login has found a changed role, database or server setting, older connections are replaced.
        if has_changed.unwrap_or_else(|| self.has_other_identity(slot)) {
            self.retire_earlier(wire, slot);
        } else if is_extra
            && !has_replaced
            && need == LoginNeed::Only
            && (is_redundant || self.has_usable_elsewhere(node, class))
        {
            // The idle connection has warm caches and kept plans, so the new one goes.
            self.retire(wire, slot);
        }
        self.end_limit(node, &key);
        self.note_successful_login(node, &key);
        self.wake_login_waiters();
        self.mark_row_changed(slot);
        // If the client has left, no release frees the extra place.
        self.drop_idle(wire, |it| it.attempt.has_extra_place);
        self.offer_if_idle(wire, slot, now);
    }

    /// Closes a connection that is not in use yet, and reports the failure to the waiting session.
    pub(super) fn fail_connection(&mut self, wire: &mut dyn Transport, slot: PoolSlot, mut failure: Failure) {
        let Some(backend) = self.take(slot) else { return };
        self.on_login_failed(&backend, &failure);
        if let FailureKind::TooManyConnections(Some(limit)) = failure.kind {
            // Replication connections have a limit of their own (max_wal_senders).
            if self.settings.has_queue(&backend.key) && !backend.key.is_replication() {
                self.full_servers.record_limit(backend.node, &backend.key, limit);
            } else {
                // Without a queue, the client gets the error of the server.
                failure.kind = FailureKind::Permanent;
            }
        }
        if self.on_trial_failed(wire, &backend, &failure) {
            // `Stale` makes the session try again instead of reporting the error.
            failure = Failure::stale(failure.text);
        }
        wire.close(backend.conn);
        if let Some(holder) = backend.holder {
            self.outcomes.push(Outcome::Failed { holder, node: backend.node, failure });
        } else if backend.attempt.alternatives.exist() {
            // The session has left this login, so no client gets the error. See `unheard_failures`.
            base::log!(
                Log,
                "a login to backend {} has failed without its session: {}",
                backend.node,
                failure.text
            );
            if failure.is_refusal() {
                self.unheard_failures.put((backend.node, Rc::clone(&backend.key)), ());
            }
        }
    }
}
