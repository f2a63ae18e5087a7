//! Tries the passwords of a connected client one after the other: the newest one of its role, and its own.
//!
//! A session opens server connections long after its client has logged in, and the password may have changed since then. So the
//! session may borrow the password that a newer client of the same role has logged in with (`mod.rs`).

use std::rc::Rc;
use std::time::Instant;

use super::Marks;
use crate::pool::connections::Connections;
use crate::pool::{CheckoutRequest, Failure, Key, LoginNeed, Phase, ServerConn, Settings};
use auth::pool_passwd::Secret;
use base::net::Transport;
use base::types::PoolSlot;
use state::shm::LoginId;

/// A password for a login.
pub(super) struct Candidate {
    pub(super) id: LoginId,
    /// `None` stands for the entry in `pool_passwd`.
    pub(super) secret: Option<Rc<Secret>>,
    /// The password is from another client of the same role.
    pub(super) is_borrowed: bool,
}

/// The state of the choice between passwords during one login.
#[derive(Default)]
pub(in crate::pool) struct PasswordTrial {
    is_borrowed: bool,
    /// The password to try if the server refuses the current one.
    next: Option<Candidate>,
    /// If all passwords are refused, the session can wait for an open connection instead.
    may_wait: bool,
    is_refused: bool,
}

impl PasswordTrial {
    /// True if the current password is from another client.
    pub(in crate::pool) fn is_borrowed(&self) -> bool {
        self.is_borrowed
    }

    /// True if the server has refused the last password that the session had.
    pub(in crate::pool) fn is_refused(&self) -> bool {
        self.is_refused
    }
}

/// Prepares a new connection to log in with `first`, and with `next` if that is refused.
pub(super) fn begin(connection: &mut ServerConn, first: Candidate, next: Option<Candidate>, may_wait: bool) {
    use_password(connection, first);
    connection.login.trial.next = next;
    connection.login.trial.may_wait = may_wait;
}

fn use_password(connection: &mut ServerConn, candidate: Candidate) {
    connection.login.id = candidate.id;
    connection.login.client_secret = candidate.secret;
    connection.login.trial.is_borrowed = candidate.is_borrowed;
}

/// True if any open connection would serve the session, and it can queue for one. Other requests need the login itself, for example
/// to check the password of a new client.
pub(in crate::pool) fn may_do_without_login(
    settings: &Settings,
    key: &Key,
    request: CheckoutRequest<'_>,
) -> bool {
    request.login_need == LoginNeed::None
        && !(request.is_new_client || request.is_unverified || request.is_exempt)
        && settings.has_queue(key)
}

/// Handles an error during a login. If the server has refused the password of a connected client, records that for all workers and
/// tries the next password. Returns true if a new login has begun.
pub(in crate::pool) fn retry_with_other_password(
    table: &mut Connections,
    wire: &mut dyn Transport,
    slot: PoolSlot,
    failure: &Failure,
    now: Instant,
) -> bool {
    let Some(ServerConn { phase: Phase::Login(exchange), login, node, key, .. }) = table.peek(slot) else {
        return false;
    };
    // An error after the authentication, such as that for a role with NOLOGIN, says nothing about the password. A new client gets
    // no second try, because it must be judged by its own password.
    let is_about_password = !exchange.has_passed_authentication()
        && exchange.requested_auth().checks_password()
        && !failure.is_transient();
    if !is_about_password || login.fit.is_for_new_client || table.settings.has_password_command(*node, key) {
        return false;
    }

    // New clients must no longer be admitted on the strength of an earlier login with this password.
    let id = login.id;
    let node = *node;
    let key = Rc::clone(key);
    if let Some(segment) = table.shm.segment() {
        segment.logins.forget_accepted(id);
        segment.logins.record_password_mismatch(&key.user, table.shm.micros(now));
    }
    Marks::of(table).note_refused(id, now);
    if try_next_password(table, wire, slot) {
        return true;
    }

    // No password is left. From now on all workers keep the open connections of this role, since they cannot be replaced.
    let marks = Marks::of(table);
    if !marks.is_expired(node, &key) {
        let user = &key.user;
        base::log!(
            Log,
            "backend {node} refuses the password of connected clients of user \"{user}\": they share the open connections"
        );
    }
    marks.note_expired(node, &key, now);
    if let Some(connection) = table.get(slot) {
        connection.login.trial.is_refused = true;
    }
    false
}

/// Called when a login with another client's password has reached a role with another OID than the session's. The session's role
/// was probably dropped and its name reused, so that connection must not serve the session. Returns true if a login with the
/// session's own password has begun.
pub(in crate::pool) fn retry_with_own_password(
    table: &mut Connections,
    wire: &mut dyn Transport,
    slot: PoolSlot,
) -> bool {
    if let Some(connection) = table.get(slot) {
        connection.login.trial.may_wait = false;
    }
    try_next_password(table, wire, slot)
}

fn try_next_password(table: &mut Connections, wire: &mut dyn Transport, slot: PoolSlot) -> bool {
    let Some(connection) = table.get(slot) else { return false };
    let Some(next) = connection.login.trial.next.take() else { return false };
    use_password(connection, next);
    connection.login.is_tls_retry = false;
    table.reconnect(wire, slot)
}

/// True if the login of `failed` has failed only for lack of a valid password, and its session can wait for an open connection
/// instead of getting the error.
pub(in crate::pool) fn may_wait_after_refusal(table: &Connections, failed: &ServerConn) -> bool {
    let ServerConn { node, key, login, .. } = failed;
    login.trial.is_refused && login.trial.may_wait && table.count_usable(*node, key, login.requires_proof) > 0
}
