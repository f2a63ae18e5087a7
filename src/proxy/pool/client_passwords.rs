//! Lets connected clients outlive their password, as in PostgreSQL.
//!
//! # Problem
//!
//! A session opens server connections with the password of its client, for as long as it lasts. After a rotation, or when the token
//! of a cloud has expired, the server refuses that password.
//!
//! # Example
//!
//! | Event | Effect |
//! |---|---|
//! | A client of `app` logs in with `old`, and is idle. | Its last connection is kept beyond `connection_life_time`. |
//! | `ALTER ROLE app PASSWORD 'new'` | The session goes on with that connection. |
//! | Two sessions need a connection at once. | The server refuses `old`. The second session waits, and no connection ends by age. |
//! | The first session takes an advisory lock, and so keeps the connection. | After [`STALL_TIME`] the second session is ended, so that its application reconnects. |
//! | A new client logs in with `new`, in any worker. | All workers open further connections with `new`. |
//!
//! # Why it is safe
//!
//! * A new client logs in only with its own password, and a login confirms only the password that it has sent.
//! * The server decides about each connection, so a locked role gets none.
//! * The OID of the role is a part of the [`Key`]. A login with the password of another client must find that OID. So the sessions
//!   of a dropped role get neither the password nor the connections of a new role with the same name.
//! * Passwords go only through the mailboxes of the workers. Shared memory has keyed hashes.
//!
//! # What is remembered
//!
//! | | Key | Source | End | If unknown |
//! |---|---|---|---|---|
//! | newest password (each worker) | name and OID of the role | the login of a new client | the next one; [`RETENTION`] without sessions | the session uses its own |
//! | refusal | node, user, database, password | a refused login of a session | [`REFUSAL_MEMORY`] | another login |
//! | expiry | node, name and OID of the role | all passwords of a session are refused | an accepted password | only the last connection is kept |
//! | sessions exist | pool | each worker, once a second | [`SESSION_MEMORY`] | no connection is kept |
//! | a session was ended for a stall | user, database | the worker of that session | [`STALL_TIME`] | another session is ended |
//!
//! The last four are in `state/shm/recent_logins.rs`, which displaces its oldest entries.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::class::Class;
use super::{Checkout, CheckoutRequest, Failure, FailureKind, Key, LoginNeed, Phase, Pool, ServerConn};
use auth::pool_passwd::{PoolPasswd, Secret};
use base::net::Transport;
use base::sys::clock;
use base::types::{NodeId, PoolSlot};
use state::shm::LoginId;

/// Time for which a worker keeps a password without a session of its role. A client with the old one may still be logging in.
/// It is also the interval at which an unchanged password is sent again, since mail may be lost.
const RETENTION: Duration = Duration::from_secs(60);

/// Time for which a refused password causes no login, unless a session has no other way.
const REFUSAL_MEMORY: Duration = Duration::from_secs(10);

/// Time for which the report of a worker about its sessions counts.
const SESSION_MEMORY: Duration = Duration::from_secs(5);

/// Time without a released connection after which a waiting session is ended. Also the minimum time between two such ends.
const STALL_TIME: Duration = Duration::from_secs(10);

/// Seconds by which the time in the row of a connection may be too early: it is rounded down, and read once a second.
const ROW_TIME_ERROR: u64 = 2;

/// Turns the ID of a login into the ID of its refusal.
const REFUSED: &str = "refused";

/// Name and OID of a role.
type Role = (String, u32);

/// A password that a server has accepted from a new client.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Proof {
    role: Role,
    secret: Rc<Secret>,
    /// Start of the login, by the shared clock.
    at: u64,
}

/// The newest password of each role, and when it was last needed.
#[derive(Default)]
pub(super) struct ProvenPasswords(HashMap<Role, (Proof, Instant)>);

impl ProvenPasswords {
    /// Keeps the password, unless a newer one is known.
    pub(super) fn add(&mut self, proof: Proof, now: Instant) {
        if self.0.get(&proof.role).is_none_or(|(known, _)| known.at <= proof.at) {
            self.0.insert(proof.role.clone(), (proof, now));
        }
    }
}

/// A password for a login.
pub(super) struct Candidate {
    id: LoginId,
    /// `None`: the entry in `pool_passwd`.
    secret: Option<Rc<Secret>>,
    is_borrowed: bool,
}

/// The choice of passwords during a login.
#[derive(Default)]
pub(super) struct PasswordTrial {
    /// The current password is from another client.
    pub(super) is_borrowed: bool,
    next: Option<Candidate>,
    /// After a refusal, the session can wait for an open connection.
    may_wait: bool,
    /// The server has refused the last password.
    is_refused: bool,
    /// Process ID of the old connection that this one replaces.
    replaces: Option<i32>,
}

impl ServerConn {
    fn use_password(&mut self, candidate: Candidate) {
        self.login.id = candidate.id;
        self.login.client_secret = candidate.secret;
        self.login.trial.is_borrowed = candidate.is_borrowed;
    }

    /// True if it is open, and further sessions may get it.
    pub(super) fn is_for_all_sessions(&self) -> bool {
        !(self.is_opening() || self.usage.is_exempt || self.attempt.is_outdated || self.attempt.is_retired)
    }
}

impl Pool {
    /// Forgets the password of a user whose sessions were ended, and closes its connections: now, or at their release.
    pub(crate) fn forget_user(&mut self, wire: &mut dyn Transport, user: &str) {
        self.proven.0.retain(|(name, _), _| name != user);
        let slots: Vec<PoolSlot> =
            self.slots().filter(|(_, it)| it.key.user == user).map(|(slot, _)| slot).collect();
        for slot in slots {
            match self.get(slot) {
                Some(connection) if connection.holder.is_some() => connection.attempt.is_outdated = true,
                _ => self.close_connection(wire, slot),
            }
        }
    }

    /// Returns the password of another client that a session uses before its own.
    pub(crate) fn newer_secret(&self, key: &Key, request: CheckoutRequest<'_>) -> Option<&Rc<Secret>> {
        let own = request.client_secret?;
        if request.is_new_client || request.is_unverified {
            return None;
        }
        let (proof, _) = self.proven.0.get(&role_of(key))?;
        (proof.secret != *own).then_some(&proof.secret)
    }

    /// Returns the passwords for a login, in the order in which they are tried.
    fn candidates(
        &self,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> (Candidate, Option<Candidate>) {
        let candidate = |secret: Option<&Rc<Secret>>, is_borrowed| Candidate {
            id: self.login_id(node, key, CheckoutRequest { client_secret: secret, ..request }),
            secret: secret.cloned(),
            is_borrowed,
        };
        let own = candidate(request.client_secret, false);
        match self.newer_secret(key, request).map(|secret| candidate(Some(secret), true)) {
            // A standby may not have the new password yet.
            Some(newer) if self.is_refused(&newer, now) && !self.is_refused(&own, now) => (own, Some(newer)),
            Some(newer) => (newer, Some(own)),
            None => (own, None),
        }
    }

    /// Gives a new connection its passwords.
    pub(super) fn choose_passwords(
        &self,
        connection: &mut ServerConn,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) {
        let (first, next) = self.candidates(connection.node, &connection.key, request, now);
        connection.use_password(first);
        connection.login.trial.next = next;
        connection.login.trial.may_wait = self.may_do_without_login(&connection.key, request);
    }

    fn may_do_without_login(&self, key: &Key, request: CheckoutRequest<'_>) -> bool {
        request.login_need == LoginNeed::None
            && !(request.is_new_client || request.is_unverified || request.is_exempt)
            && self.settings.has_queue(key)
    }

    /// True if the server has recently refused all passwords of the session.
    pub(super) fn lacks_password(
        &mut self,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> bool {
        if !self.is_expired(node, key) {
            return false;
        }
        PoolPasswd::refresh_shared(&mut self.passwords);
        let (first, next) = self.candidates(node, key, request, now);
        next.iter().chain([&first]).all(|it| self.is_refused(it, now))
    }

    /// Returns the result of a checkout that must not begin a login, since the server would refuse it again.
    pub(super) fn avoid_refused_login(
        &mut self,
        node: NodeId,
        key: &Rc<Key>,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> Option<Checkout> {
        if !self.may_do_without_login(key, request) || !self.lacks_password(node, key, request, now) {
            return None;
        }
        if self.count_usable(node, key, request.client_secret.is_some()) > 0 {
            self.full_servers.record_refused_password(node, key, now);
            return Some(Checkout::Full);
        }
        let text = "the server has refused the password".to_owned();
        request
            .has_other_node
            .then_some(Checkout::Failed(Failure { text, ..Failure::too_many_connections() }))
    }

    /// True if the pool has released no connection for [`STALL_TIME`], and only the password prevents another one.
    ///
    /// A queue that moves is no stall, however long it is: the application may not have the new password yet.
    pub(crate) fn is_stalled_by_password(
        &mut self,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> bool {
        self.full_servers.lacks_password(node, key)
            && !self.has_mark(self.stall_id(key), STALL_TIME, now)
            && self.lacks_password(node, key, request, now)
            && !self.has_recent_release(node, Class::new(key, request.client_secret.is_some()))
            && self.has_place_for_login(node, key, request.waited)
    }

    /// True for one session of all workers in each [`STALL_TIME`], which must then end.
    pub(crate) fn take_turn_to_end(&self, key: &Key, now: Instant) -> bool {
        let Some((segment, _)) = self.shared_rows else { return false };
        let id = self.stall_id(key);
        // The claim fails if another worker has set the mark after this line.
        let last_claim = segment.logins.last_claim(id);
        if self.has_mark(id, STALL_TIME, now) || !segment.logins.claim(id, last_claim, self.moves.micros(now))
        {
            return false;
        }
        self.set_mark(id, now);
        segment.logins.release_claim(id);
        true
    }

    /// True if a connection for sessions of this class is idle in any worker, or was checked out within [`STALL_TIME`].
    fn has_recent_release(&self, node: NodeId, class: Class) -> bool {
        let Some((segment, own)) = self.shared_rows else { return true };
        let workers = if self.has_mailbox { 0..segment.sizes().workers } else { own..own + 1 };
        let stalled_until = self.unix_now.saturating_sub(STALL_TIME.as_secs() + ROW_TIME_ERROR);
        for worker in workers {
            let classes = segment.pool_board.class_words(worker, node);
            for (index, word) in classes.iter().enumerate().take(segment.connections.used(worker, node)) {
                if !class.may_use(Class(word.load(Ordering::Relaxed))) {
                    continue;
                }
                let row = segment.connections.get(worker, index, node);
                // Despite its name, `client_connected_at` is the time of the last checkout.
                let is_stuck = row.session_plus_1 != 0 && row.client_connected_at <= stalled_until;
                if row.backend_pid != 0 && !is_stuck {
                    return true;
                }
            }
        }
        false
    }

    /// Handles an error during a login. Returns true if the login is repeated with another password.
    pub(super) fn retry_with_other_password(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        failure: &Failure,
        now: Instant,
    ) -> bool {
        let Some(ServerConn { phase: Phase::Login(exchange), login, node, key, .. }) = self.peek(slot) else {
            return false;
        };
        // A server reports a locked role after the authentication.
        let is_about_password = !exchange.auth.is_done()
            && exchange.requested_auth().checks_password()
            && !failure.is_transient();
        if !is_about_password || login.fit.is_for_new_client || self.has_password_command(*node, key) {
            return false;
        }
        let id = login.id;
        let node = *node;
        let key = Rc::clone(key);
        if let Some((segment, _)) = self.shared_rows {
            segment.logins.forget_accepted(id);
            segment.logins.record_password_mismatch(&key.user, self.moves.micros(now));
        }
        self.set_mark(id.and(REFUSED), now);
        if self.try_next_password(wire, slot) {
            return true;
        }
        if !self.is_expired(node, &key) {
            let user = &key.user;
            base::log!(
                Log,
                "backend {node} refuses the password of connected clients of user \"{user}\": they share the open connections"
            );
        }
        self.set_mark(self.expiry_id(node, &key), now);
        if let Some(connection) = self.get(slot) {
            connection.login.trial.is_refused = true;
        }
        false
    }

    fn try_next_password(&mut self, wire: &mut dyn Transport, slot: PoolSlot) -> bool {
        let Some(connection) = self.get(slot) else { return false };
        let Some(next) = connection.login.trial.next.take() else { return false };
        connection.use_password(next);
        connection.login.is_tls_retry = false;
        self.reconnect(wire, slot)
    }

    /// Gives up a login with the password of another client, because it has not found the role of the session.
    pub(super) fn leave_other_role(&mut self, wire: &mut dyn Transport, slot: PoolSlot) {
        if let Some(connection) = self.get(slot) {
            connection.login.trial.may_wait = false;
        }
        if !self.try_next_password(wire, slot) {
            let failure = Failure::permanent("the role of the session no longer exists".to_owned());
            self.fail_connection(wire, slot, Failure { kind: FailureKind::Denied, ..failure });
        }
    }

    /// Handles a connection that could not be opened. Returns true if its session can wait for an open one instead.
    pub(super) fn on_trial_failed(
        &mut self,
        wire: &mut dyn Transport,
        connection: &ServerConn,
        failure: &Failure,
    ) -> bool {
        let ServerConn { node, key, login, .. } = connection;
        if let Some(old) = login.trial.replaces
            && !login.trial.is_refused
            && !failure.is_transient()
        {
            // No password helps a locked role.
            self.outdate(wire, *node, old);
        }
        login.trial.is_refused
            && login.trial.may_wait
            && self.count_usable(*node, key, login.requires_proof) > 0
    }

    /// Handles a completed login: keeps the password of a new client for all workers, and closes the connection that it replaces.
    pub(super) fn on_trial_passed(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        let Some(connection) = self.get(slot) else { return };
        let secret = connection.login.client_secret.take();
        let replaces = std::mem::take(&mut connection.login.trial).replaces;
        connection.usage.is_exempt &= replaces.is_none();
        let Some(ServerConn { node, key, login, usage, .. }) = self.peek(slot) else { return };
        let node = *node;
        if login.auth_kind.checks_password() && !self.has_password_command(node, key) {
            self.clear_mark(login.id.and(REFUSED));
            self.clear_mark(self.expiry_id(node, key));
            if let Some(secret) = secret
                && login.fit.is_for_new_client
                && login.fit.role != 0
            {
                let proof = Proof {
                    role: (key.user.clone(), login.fit.role),
                    secret,
                    at: self.moves.micros(usage.created_at),
                };
                self.add_proof(wire, &Rc::clone(key), proof, now);
            }
        }
        if let Some(old) = replaces {
            self.mark_row_changed(slot);
            self.outdate(wire, node, old);
            // The old connection may be in use for long.
            self.apply_lower_limits(wire);
        }
    }

    fn add_proof(&mut self, wire: &mut dyn Transport, key: &Key, proof: Proof, now: Instant) {
        let is_known = |(known, _): &(Proof, Instant)| {
            known.secret == proof.secret && proof.at < known.at + clock::micros(RETENTION)
        };
        if !self.proven.0.get(&proof.role).is_some_and(is_known) {
            self.settings.node_addresses.iter().for_each(|it| self.clear_mark(self.expiry_id(it.node, key)));
            self.send_proof(wire, &proof);
            self.proven.add(proof, now);
        }
    }

    /// Tells all workers the keys of the connected clients, and forgets the passwords that none needs. Called once a second.
    pub(crate) fn note_sessions<'a>(&mut self, keys: impl Iterator<Item = &'a Rc<Key>>, now: Instant) {
        let mut seen = HashSet::<_, foldhash::fast::FixedState>::default();
        for key in keys.filter(|key| seen.insert(Rc::as_ptr(key))) {
            self.set_mark(self.sessions_id(key), now);
            self.proven.0.entry(role_of(key)).and_modify(|(_, needed_at)| *needed_at = now);
        }
        self.proven.0.retain(|_, (_, needed_at)| now < *needed_at + RETENTION);
    }

    /// True if [`Self::note_sessions`] has passwords to forget.
    pub(crate) fn has_proven_passwords(&self) -> bool {
        !self.proven.0.is_empty()
    }

    /// True if connected clients may be unable to open such a connection again.
    fn is_needed_by_sessions(&self, connection: &ServerConn, now: Instant) -> bool {
        let ServerConn { node, key, login, .. } = connection;
        login.auth_kind.checks_password()
            && connection.is_for_all_sessions()
            && (login.requires_proof || self.is_expired(*node, key))
            && self.has_mark(self.sessions_id(key), SESSION_MEMORY, now)
            && !self.has_password_command(*node, key)
    }

    /// True if an idle connection must stay open. Only a login reveals that a password has expired, so the last one always stays.
    pub(super) fn must_stay_idle(&self, connection: &ServerConn, now: Instant) -> bool {
        let ServerConn { node, key, .. } = connection;
        let idle = || self.slots().filter(|(_, it)| it.is_reusable() && it.node == *node && it.key == *key);
        self.is_needed_by_sessions(connection, now) && (self.is_expired(*node, key) || idle().count() == 1)
    }

    /// True if a connection must not be closed before another login has succeeded. Without sharing, each session needs its own.
    pub(super) fn needs_successor(&self, connection: &ServerConn, now: Instant) -> bool {
        let ServerConn { node, key, .. } = connection;
        self.is_needed_by_sessions(connection, now)
            && (!self.settings.shares(key) || self.has_none_to_spare(*node, key, now))
    }

    /// True if the login of a new client must not take the place of a connection in a full pool.
    ///
    /// A larger pool has other connections. Their number is no criterion, since it also drops while they are replaced.
    pub(super) fn is_pool_at_stake(&self, node: NodeId, key: &Key, now: Instant) -> bool {
        let is_single = self.settings.budget.lowest_limit(node, &key.user, &key.database) == Some(1);
        (is_single || self.is_expired(node, key)) && self.has_none_to_spare(node, key, now)
    }

    /// True if connected clients with this key could be left without a connection if one is closed.
    fn has_none_to_spare(&self, node: NodeId, key: &Key, now: Instant) -> bool {
        self.has_mark(self.sessions_id(key), SESSION_MEMORY, now)
            && (self.is_expired(node, key) || self.count_usable(node, key, true) <= 1)
    }

    /// Marks a connection as outdated, unless connected clients need it as their last one. Returns whether it is marked.
    pub(super) fn outdate_unless_last(&mut self, slot: PoolSlot, now: Instant) -> bool {
        let needed = self.peek(slot).filter(|it| self.is_needed_by_sessions(it, now));
        let needed = needed.map(|it| (it.node, Rc::clone(&it.key))).zip(self.shared_rows);
        if let Some(connection) = self.get(slot) {
            connection.attempt.is_outdated = true;
        }
        let Some(((node, key), (segment, worker))) = needed else { return true };
        // Of two workers that do this at the same time, at least one sees the mark of the other.
        self.mark_row_changed(slot);
        self.publish_rows(&segment, worker);
        let has_other = self.count_usable(node, &key, true) > 0;
        if let Some(connection) = self.get(slot) {
            connection.attempt.is_outdated = has_other;
        }
        self.mark_row_changed(slot);
        has_other
    }

    /// Opens a connection that replaces the one in `old` after its login. Returns whether that has begun.
    /// `login`: request of any session with its key.
    pub(crate) fn open_successor(
        &mut self,
        wire: &mut dyn Transport,
        old: PoolSlot,
        login: CheckoutRequest<'_>,
        now: Instant,
    ) -> bool {
        let Some((node, key, pid)) = self.peek(old).map(|it| (it.node, Rc::clone(&it.key), it.pid)) else {
            return false;
        };
        if self.server_limit(node, &key).is_some()
            || self.free_row_index(node) >= self.max_per_node()
            || self.slots().any(|(_, it)| it.node == node && it.login.trial.replaces == Some(pid))
        {
            return false;
        }
        let request = CheckoutRequest { is_exempt: true, ..login };
        let Some(new) = self.open_spare(wire, &key, node, request, now) else { return false };
        self.get(new).map(|it| it.login.trial.replaces = Some(pid)).is_some()
    }

    /// Closes the connection to this server process, now or when it is no longer in use.
    fn outdate(&mut self, wire: &mut dyn Transport, node: NodeId, pid: i32) {
        let found = self.slots().find(|(_, it)| it.node == node && it.pid == pid).map(|(slot, _)| slot);
        let Some(old) = found.and_then(|slot| self.get(slot)) else { return };
        old.attempt.is_outdated = true;
        self.has_replaced_connection = true;
        self.drop_idle(wire, |it| it.attempt.is_outdated);
    }

    /// Counts the connections of all workers that a session can wait for. One that is moving may count twice.
    fn count_usable(&self, node: NodeId, key: &Key, has_proof: bool) -> usize {
        let is_usable = |it: &ServerConn| {
            it.node == node
                && it.is_for_all_sessions()
                && *it.key == *key
                && (has_proof || !it.login.requires_proof)
        };
        let mut count = self.slots().filter(|(_, it)| is_usable(it)).count();
        if let Some((segment, own)) = self.rows_for_moves() {
            let class = Class::new(key, has_proof);
            let is_sent = |row| self.moves.departures.iter().any(|it| it.node == node && it.row_index == row);
            fence(Ordering::SeqCst);
            for worker in 0..segment.sizes().workers {
                let rows =
                    segment.connections.heads(worker, node).zip(segment.pool_board.class_words(worker, node));
                let usable = rows.enumerate().filter(|(row, (head, word))| {
                    (worker != own || is_sent(*row))
                        && head.backend_pid != 0
                        && class.may_use(Class(word.load(Ordering::Relaxed)))
                });
                count += usable.count();
            }
        }
        count
    }

    fn is_refused(&self, candidate: &Candidate, now: Instant) -> bool {
        self.has_mark(candidate.id.and(REFUSED), REFUSAL_MEMORY, now)
    }

    pub(super) fn is_expired(&self, node: NodeId, key: &Key) -> bool {
        self.shared_rows
            .is_some_and(|(segment, _)| segment.logins.accepted_at(self.expiry_id(node, key)).is_some())
    }

    fn expiry_id(&self, node: NodeId, key: &Key) -> LoginId {
        let id = |(segment, _): (state::shm::Segment, _)| {
            segment.logins.id(("expiry", node, &key.user, key.defaults.role()))
        };
        self.shared_rows.map(id).unwrap_or_default()
    }

    fn stall_id(&self, key: &Key) -> LoginId {
        let Some((segment, _)) = self.shared_rows else { return LoginId::default() };
        segment.logins.id(("stall", &key.user, &key.database))
    }

    fn sessions_id(&self, key: &Key) -> LoginId {
        let Some((segment, worker)) = self.shared_rows else { return LoginId::default() };
        let can_move = self.has_mailbox && self.settings.has_queue(key);
        segment.logins.id(("sessions", key, (!can_move).then_some(worker)))
    }

    fn set_mark(&self, id: LoginId, now: Instant) {
        self.shared_rows.inspect(|(segment, _)| segment.logins.record_accepted(id, self.moves.micros(now)));
    }

    fn clear_mark(&self, id: LoginId) {
        self.shared_rows.inspect(|(segment, _)| segment.logins.forget_accepted(id));
    }

    fn has_mark(&self, id: LoginId, memory: Duration, now: Instant) -> bool {
        let at = self.shared_rows.and_then(|(segment, _)| segment.logins.accepted_at(id));
        at.is_some_and(|at| self.moves.micros(now) < at + clock::micros(memory))
    }
}

fn role_of(key: &Key) -> Role {
    (key.user.clone(), key.defaults.role())
}
