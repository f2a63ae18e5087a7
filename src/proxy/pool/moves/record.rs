//! The description of an idle connection that moves to another worker. It has everything that the pool compares when it picks a
//! connection for a session (a *checkout*), and that a new client is told at its login. It never contains a password.

use std::rc::Rc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::pool::class::Class;
use crate::pool::logins::Fit;
use crate::pool::plan_origins::PlanOrigins;
use crate::pool::{DefinedSettings, Key, Phase, SequenceUsers, ServerConn, ServerParameters, Setting};
use auth::server_login::RequestedAuth;
use base::net::Address;
use base::types::NodeId;
use routing::catalog::scope::SessionPath;
use sql::Isolation;
use state::shm::ServerStart;

/// The fields of [`ServerConn`] that matter between two checkouts.
#[derive(Serialize, Deserialize)]
pub(in crate::pool) struct Record {
    pub(in crate::pool) node: NodeId,
    pub(in crate::pool) key: Rc<Key>,
    pid: i32,
    is_clean: bool,
    /// Identifies its shared pool, the group of sessions that can use the connection without a reset: whether their clients have
    /// proved a password, and which SET commands they have run.
    pub(in crate::pool) shared_pool: Option<(bool, Vec<Setting>)>,
    /// ID and estimated plan size of each prepared statement that all sessions may use. The one that was used last is at the end.
    shared_statements: Vec<(u64, usize)>,
    statements_to_close: Vec<Box<[u8]>>,
    /// The catalog epoch (a number that DDL raises) for which the prepared statements are known to be current.
    pub(in crate::pool) catalog_epoch: Option<u64>,
    application_name: Option<Rc<str>>,
    sequence_users: SequenceUsers,
    plan_origins: PlanOrigins,
    defined_settings: DefinedSettings,
    reserved_bits: Option<u16>,
    fit: Fit,
    address: Option<Address>,
    server_start: Option<ServerStart>,
    is_encrypted: bool,
    cancel_key: Vec<u8>,
    parameters: ServerParameters,
    login_notices: Rc<[u8]>,
    default_isolation: Option<Isolation>,
    path: Rc<SessionPath>,
    login_application_name: Option<String>,
    auth_kind: RequestedAuth,
    requires_proof: bool,
    checkout_count: u64,
    /// Unix times in seconds of opening, last checkout and last release.
    times: [u64; 3],
    age: Duration,
}

/// How a connection has come from another worker.
pub(in crate::pool) struct Arrival {
    pub(in crate::pool) at: Instant,
    /// Its `checkout_count` at that time.
    pub(in crate::pool) checkout_count: u64,
    /// The worker that has done the TLS handshake, and therefore keeps the socket and passes the bytes on.
    pub(in crate::pool) relay: Option<usize>,
    pub(in crate::pool) is_encrypted: bool,
}

impl Record {
    /// Describes an idle connection. `catalog_epoch` is the epoch for which its prepared statements are current, if that is known.
    pub(in crate::pool) fn of(connection: &ServerConn, catalog_epoch: Option<u64>, now: Instant) -> Record {
        let ServerConn { login, usage, .. } = connection;
        // The IDs of the sessions' own prepared statements mean nothing in another worker, so the receiver is told to close them.
        let own_statements = connection.statements.names().map(Box::from);
        Record {
            node: connection.node,
            key: Rc::clone(&connection.key),
            pid: connection.pid,
            is_clean: connection.is_clean,
            shared_pool: connection
                .shared_pool
                .as_ref()
                .map(|pool| (pool.has_proved(), pool.settings().to_vec())),
            shared_statements: connection
                .shared_statements
                .iter()
                .rev()
                .map(|(id, bytes)| (*id, *bytes))
                .collect(),
            statements_to_close: connection
                .statements_to_close
                .iter()
                .cloned()
                .chain(own_statements)
                .collect(),
            catalog_epoch,
            application_name: connection.application_name.clone(),
            sequence_users: connection.sequence_users,
            plan_origins: connection.plan_origins.clone(),
            defined_settings: connection.defined_settings.clone(),
            reserved_bits: usage.reserved_bits,
            fit: login.fit.clone(),
            address: login.address.clone(),
            server_start: login.server_start,
            is_encrypted: connection.is_encrypted(),
            cancel_key: login.cancel_key.clone(),
            parameters: login.parameters.clone(),
            login_notices: Rc::clone(&login.login_notices),
            default_isolation: login.default_isolation,
            path: Rc::clone(&login.path),
            login_application_name: login.application_name.clone(),
            auth_kind: login.auth_kind,
            requires_proof: login.requires_proof,
            checkout_count: usage.checkout_count,
            times: [usage.opened_at, usage.checked_out_at, usage.released_at],
            age: now.saturating_duration_since(usage.created_at),
        }
    }

    /// Rebuilds the idle connection in the receiving worker. The caller adds its socket and its shared pool. `row_index` is the
    /// connection's new entry in shared memory.
    pub(in crate::pool) fn into_connection(
        self,
        row_index: usize,
        relay: Option<usize>,
        now: Instant,
    ) -> ServerConn {
        let mut connection =
            ServerConn::new(self.node, row_index, self.key, self.login_application_name, None, now);
        connection.phase = Phase::Idle;
        connection.defined_settings = self.defined_settings;
        connection.usage.reserved_bits = self.reserved_bits;
        connection.class =
            Class::new(&connection.key, self.requires_proof).with_settings(connection.setting_mask());
        connection.pid = self.pid;
        connection.is_clean = self.is_clean;
        for (id, bytes) in self.shared_statements {
            connection.shared_statements.put(id, bytes);
        }
        connection.statements_to_close = self.statements_to_close.into_iter().collect();
        connection.application_name = self.application_name;
        connection.sequence_users = self.sequence_users;
        connection.plan_origins = self.plan_origins;
        let checkout_count = self.checkout_count;
        let is_encrypted = self.is_encrypted;
        connection.arrival = Some(Arrival { at: now, checkout_count, relay, is_encrypted });
        let ServerConn { login, usage, .. } = &mut connection;
        login.fit = self.fit;
        login.address = self.address;
        login.server_start = self.server_start;
        login.cancel_key = self.cancel_key;
        login.parameters = self.parameters;
        login.login_notices = self.login_notices;
        login.default_isolation = self.default_isolation;
        login.path = self.path;
        login.auth_kind = self.auth_kind;
        login.requires_proof = self.requires_proof;
        usage.checkout_count = checkout_count;
        [usage.opened_at, usage.checked_out_at, usage.released_at] = self.times;
        usage.created_at = now.checked_sub(self.age).unwrap_or(now);
        connection
    }
}
