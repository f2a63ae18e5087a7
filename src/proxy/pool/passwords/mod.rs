//! Chooses the password for each login to a server, and lets connected clients outlive their password, as they do in PostgreSQL.
//!
//! A password comes from `backend_password_command` if that is configured (`command.rs`), otherwise from the session's client, and
//! otherwise from `pool_passwd`. `trial.rs` handles a password that the server refuses, and `last_connection.rs` keeps the
//! connections that could not be opened again. `marks.rs` shares the results with the other workers.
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
//! | The first session takes an advisory lock, and so keeps the connection. | After `STALL_TIME` the second session is ended, so that its application reconnects. |
//! | A new client logs in with `new`, in any worker. | All workers open further connections with `new`. |
//!
//! # Why it is safe
//!
//! * A new client logs in only with its own password, and a login confirms only the password that it has sent.
//! * The server decides about each connection, so a locked role gets none.
//! * The OID of the role is a part of the [`Key`], which decides which sessions may use a connection. A login with the password of
//!   another client must find that OID. So the sessions of a dropped role get neither the password nor the connections of a new
//!   role with the same name.
//! * Passwords go only through the mailboxes of the workers, which carry messages between these processes. Shared memory has keyed
//!   hashes.
//!
//! # What is remembered
//!
//! | | Key | Source | End | If unknown |
//! |---|---|---|---|---|
//! | newest password (each worker) | name and OID of the role | the login of a new client | the next one; [`RETENTION`] without sessions | the session uses its own |
//! | refusal | node, user, database, password | a refused login of a session | `REFUSAL_MEMORY` | another login |
//! | expiry | node, name and OID of the role | all passwords of a session are refused | an accepted password | only the last connection is kept |
//! | sessions exist | pool | each worker, once a second | `SESSION_MEMORY` | no connection is kept |
//! | a session was ended for a stall | user, database | the worker of that session | `STALL_TIME` | another session is ended |
//!
//! The last four are in `state/shm/recent_logins.rs`, which displaces its oldest entries.

mod command;
mod last_connection;
mod marks;
mod trial;

use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

pub use command::PasswordFetcher;
pub(super) use command::{PasswordState, apply_fetched, is_waiting_for};
pub(super) use last_connection::{
    has_recent_release, is_pool_at_stake, must_stay_idle, needs_successor, outdate_unless_last,
};
pub(super) use marks::Marks;
pub(super) use trial::{
    PasswordTrial, may_do_without_login, may_wait_after_refusal, retry_with_other_password,
    retry_with_own_password,
};

use super::connections::Connections;
use super::{CheckoutRequest, Key, ServerConn};
use auth::pool_passwd::{PoolPasswd, Secret};
use base::sys::clock;
use base::types::{NodeId, PoolSlot};
use state::shm::LoginId;
use trial::Candidate;

/// Time for which a worker keeps a password without a session of its role, because a client with the old password may still be
/// logging in. It is also the interval at which an unchanged password is sent to the other workers again, since a message may be
/// lost.
const RETENTION: Duration = Duration::from_secs(60);

/// Startup options that may set a role.
const ROLE_OPTIONS: [&str; 3] = ["options", "role", "session_authorization"];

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

/// The passwords that one worker can use for its logins.
pub(crate) struct Passwords {
    file: Rc<PoolPasswd>,
    /// The newest password of each role, and when a session of that role was last seen.
    proven: HashMap<Role, (Proof, Instant)>,
    /// Runs `backend_password_command`.
    fetcher: Option<PasswordFetcher>,
}

impl Passwords {
    pub(super) fn new(file: Rc<PoolPasswd>) -> Passwords {
        Passwords { file, proven: HashMap::new(), fetcher: None }
    }

    /// Replaces the content of `pool_passwd`.
    pub(crate) fn set_file(&mut self, file: Rc<PoolPasswd>) {
        self.file = file;
    }

    /// Reads `pool_passwd` again if it has changed.
    pub(super) fn refresh_file(&mut self) {
        PoolPasswd::refresh_shared(&mut self.file);
    }

    /// Returns the session's own secret: that of its client, or else the entry in `pool_passwd`.
    pub(super) fn secret_for<'a>(&'a self, user: &str, request: CheckoutRequest<'a>) -> Option<&'a Secret> {
        request.client_secret.map(|secret| &**secret).or(self.file.get(user))
    }

    /// Returns the secret that was chosen for the login of this connection.
    pub(super) fn secret_of<'a>(&'a self, connection: &'a ServerConn) -> Option<&'a Secret> {
        let ServerConn { login, key, .. } = connection;
        login
            .command_password
            .as_ref()
            .or(login.client_secret.as_deref())
            .or_else(|| self.file.get(&key.user))
    }

    /// Returns the newest password of the session's role if it differs from the session's own. Only a client that has completed its
    /// login with a verified password may use it.
    pub(crate) fn newer_secret(&self, key: &Key, request: CheckoutRequest<'_>) -> Option<&Rc<Secret>> {
        let own = request.client_secret?;
        if request.is_new_client || request.is_unverified {
            return None;
        }
        let (proof, _) = self.proven.get(&role_of(key))?;
        (proof.secret != *own).then_some(&proof.secret)
    }

    /// Returns the ID under which shared memory remembers the result of a login for this request. It is a keyed hash of everything
    /// that decides whether the server accepts the login.
    pub(super) fn login_id(
        &self,
        table: &Connections,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
    ) -> LoginId {
        let Some(segment) = table.shm.segment() else { return LoginId::default() };
        // The password is a part of the ID. Otherwise clients with a new password would keep the old one valid.
        let secret = self.secret_for(&key.user, request).map(Secret::identity);
        // A login without these options does not show that the user may still assume their role.
        let may_set_role = |name: &str| ROLE_OPTIONS.iter().any(|option| name.eq_ignore_ascii_case(option));
        let options: Vec<_> = key.options.iter().filter(|(name, _)| may_set_role(name)).collect();
        let revocations = segment.logins.revocations(&key.user);
        segment.logins.id((node, &key.user, revocations, key.dbname(), key.is_replication(), secret, options))
    }

    /// True if the client has not shown that it knows a valid password, so that any stranger could have caused this login, and no
    /// server has recently accepted an equal login. The limits give such a login no room at the expense of others
    /// (`limits/unproven_logins.rs`).
    pub(super) fn is_unproven(
        &self,
        table: &Connections,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
    ) -> bool {
        let Some(segment) = table.shm.segment() else { return false };
        let may_be_guess =
            request.is_unverified || (request.is_anonymous && self.secret_for(&key.user, request).is_none());
        may_be_guess && segment.logins.accepted_at(self.login_id(table, node, key, request)).is_none()
    }

    /// Gives a new connection the password for its login, and a second one in case the server refuses the first.
    pub(super) fn choose(
        &self,
        table: &Connections,
        connection: &mut ServerConn,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) {
        let (first, next) = self.candidates(table, connection.node, &connection.key, request, now);
        let may_wait = may_do_without_login(&table.settings, &connection.key, request);
        trial::begin(connection, first, next, may_wait);
    }

    /// Returns the one or two passwords for a login, in the order in which they are tried.
    fn candidates(
        &self,
        table: &Connections,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> (Candidate, Option<Candidate>) {
        let candidate = |secret: Option<&Rc<Secret>>, is_borrowed| Candidate {
            id: self.login_id(table, node, key, CheckoutRequest { client_secret: secret, ..request }),
            secret: secret.cloned(),
            is_borrowed,
        };
        let is_refused = |candidate: &Candidate| Marks::of(table).is_refused(candidate.id, now);
        let own = candidate(request.client_secret, false);
        match self.newer_secret(key, request).map(|secret| candidate(Some(secret), true)) {
            // The newer password normally comes first, but a standby may not have replayed the ALTER ROLE yet.
            Some(newer) if is_refused(&newer) && !is_refused(&own) => (own, Some(newer)),
            Some(newer) => (newer, Some(own)),
            None => (own, None),
        }
    }

    /// True if the server has recently refused each password that the session could try, so that another login would be in vain.
    pub(super) fn are_all_refused(
        &mut self,
        table: &Connections,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> bool {
        let marks = Marks::of(table);
        if !marks.is_expired(node, key) {
            return false;
        }
        // An operator may have put the new password into `pool_passwd` since the refusal.
        self.refresh_file();
        let (first, next) = self.candidates(table, node, key, request, now);
        next.iter().chain([&first]).all(|it| marks.is_refused(it.id, now))
    }

    /// Called when a server has accepted a login. Removes the password from the connection, and forgets earlier refusals.
    ///
    /// If the login was for a new client, its password is now the newest one of the role. That password is returned if the other
    /// workers need to learn it.
    pub(super) fn on_accepted(
        &mut self,
        table: &mut Connections,
        slot: PoolSlot,
        now: Instant,
    ) -> Option<Proof> {
        let login = &mut table.get(slot)?.login;
        let secret = login.client_secret.take();
        login.trial = PasswordTrial::default();
        let ServerConn { node, key, login, usage, .. } = table.peek(slot)?;
        if !login.auth_kind.checks_password() || table.settings.has_password_command(*node, key) {
            return None;
        }
        let marks = Marks::of(table);
        marks.clear_refused(login.id);
        marks.clear_expired(*node, key);

        // Without the OID of the role, the password could later be used for a session of another role with the same name.
        if !login.fit.is_for_new_client || login.fit.role == 0 {
            return None;
        }
        let role = (key.user.clone(), login.fit.role);
        let proof = Proof { role, secret: secret?, at: table.shm.micros(usage.created_at) };
        let is_known = |(known, _): &(Proof, Instant)| {
            known.secret == proof.secret && proof.at < known.at + clock::micros(RETENTION)
        };
        if self.proven.get(&proof.role).is_some_and(is_known) {
            return None;
        }
        // The sessions of this role have a new password to try, on the other nodes too.
        for address in &table.settings.node_addresses {
            marks.clear_expired(address.node, key);
        }
        self.add_proof(proof.clone(), now);
        Some(proof)
    }

    /// Keeps a password that a login of any worker has proved, unless one from a later login is known.
    pub(super) fn add_proof(&mut self, proof: Proof, now: Instant) {
        if self.proven.get(&proof.role).is_none_or(|(known, _)| known.at <= proof.at) {
            self.proven.insert(proof.role.clone(), (proof, now));
        }
    }

    pub(super) fn forget_user(&mut self, user: &str) {
        self.proven.retain(|(name, _), _| name != user);
    }

    /// Tells all workers for which keys this worker has connected clients, and forgets the passwords of roles that have had none
    /// for `RETENTION`. Called once a second.
    pub(crate) fn note_sessions<'a>(
        &mut self,
        table: &Connections,
        keys: impl Iterator<Item = &'a Rc<Key>>,
        now: Instant,
    ) {
        let mut seen = HashSet::<_, foldhash::fast::FixedState>::default();
        for key in keys.filter(|key| seen.insert(Rc::as_ptr(key))) {
            Marks::of(table).note_sessions(key, now);
            self.proven.entry(role_of(key)).and_modify(|(_, needed_at)| *needed_at = now);
        }
        self.proven.retain(|_, (_, needed_at)| now < *needed_at + RETENTION);
    }

    /// True if passwords are kept. `note_sessions` must then be called even if the worker has no sessions, so that they expire.
    pub(crate) fn has_proven_passwords(&self) -> bool {
        !self.proven.is_empty()
    }
}

fn role_of(key: &Key) -> Role {
    (key.user.clone(), key.defaults.role())
}
