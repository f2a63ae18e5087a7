//! One client connection, from startup to disconnect.
//!
//! A state machine without sockets and clock: it gets the bytes of the client and the servers, and calls
//! `Transport` and `Pool`. A message that cannot be handled yet (a server connection is being opened, the
//! catalog is being queried) stays in `input` until `wake` lets the loop retry it (`halt`).
//!
//! `client` reads messages, `query` routes them, `server` attaches connections and returns the responses,
//! `state` tracks what the session has on the servers, `failover` handles lost connections, `listen` shares
//! connections for LISTEN.

mod client;
mod context;
mod failover;
mod halt;
mod limits;
mod listen;
mod on_demand;
mod query;
mod read_batch;
mod replicated;
mod requests;
mod server;
mod session_table;
mod state;
mod stats;
#[cfg(test)]
mod tests;

use std::time::Instant;

use crate::auth::client_login::AuthMethod;
use crate::net::{ConnId, Peer};
use crate::types::SessionSlot;
use client::{ClientIdentity, ErrorReply, ExternalCheck, Input, Login, PasswordChecker, PgbouncerConsole};
use failover::Failover;
use limits::{MemoryAccount, TimeLimits};
use listen::Listening;
use on_demand::OnDemand;
use query::{ConsoleState, LoadBalance, ResultCacheState};
use replicated::Replication;
use requests::Requests;
use server::Servers;
use state::{PreparedStatements, ServerState, Transaction, WriteTracker};
use stats::Activity;

pub use client::UserLookup;
pub use context::{ActiveConfig, CancelTarget, Ctx, WorkerState, WorkerTask};
pub use failover::LostConnection;
pub use listen::Listeners;
pub use session_table::SessionTable;

/// Progress of a session, from the startup packet to its end.
pub(crate) enum SessionPhase {
    /// No startup packet received yet.
    AwaitingStartup,
    /// Waits for its first server connection. `is_authenticated`: the client is authenticated; if not, the
    /// authentication method of the server applies.
    AwaitingServer { is_authenticated: bool },
    /// `auth_query` is running; then the client is authenticated with this method.
    AwaitingAuthQuery { method: AuthMethod, lookup: Option<std::sync::Arc<UserLookup>> },
    /// Exchanges authentication messages with the client.
    Authenticating { login: Box<crate::auth::client_login::ClientLogin>, checker: PasswordChecker },
    /// Waits for another thread: host name lookup, PAM or LDAP.
    AwaitingExternalCheck { check: Box<ExternalCheck> },
    /// The client has sent a cancel request; its connection stays open until the request is done.
    Cancelling,
    /// Authenticated; the client may send statements.
    Active,
    /// A replication connection: all messages are passed through.
    Walsender,
    /// In the console database `pgbouncer`, without server connections.
    PgbouncerConsole(Box<PgbouncerConsole>),
    /// The session has ended; further input is dropped.
    Closed,
}

/// State of one client connection. Components that every query reads come first, to keep them in few cache
/// lines: with many clients they are no longer cached at the next query.
#[repr(C)]
pub struct Session {
    pub client: ConnId,
    /// Slot in the worker.
    pub slot: SessionSlot,
    requests: Requests,
    balance: LoadBalance,
    transaction: Option<Box<Transaction>>,
    input: Input,
    servers: Servers,
    phase: SessionPhase,
    failover: Failover,
    activity: Activity,
    limits: TimeLimits,
    writes: WriteTracker,
    prepared: OnDemand<PreparedStatements>,
    memory: MemoryAccount,
    state: ServerState,
    listening: OnDemand<Listening>,
    console: OnDemand<ConsoleState>,
    result_cache: OnDemand<ResultCacheState>,
    identity: ClientIdentity,
    login: OnDemand<Login>,
    replication: OnDemand<Replication>,
}

impl Session {
    /// Creates the session of a new client connection.
    pub fn new(
        slot: SessionSlot,
        client: ConnId,
        peer: Peer,
        now: Instant,
        deadline: Option<Instant>,
    ) -> Self {
        let mut login = OnDemand::<Login>::default();
        login.deadline = deadline;
        Session {
            client,
            slot,
            requests: Requests::default(),
            balance: LoadBalance::default(),
            transaction: None,
            input: Input::new(now),
            servers: Servers::default(),
            phase: SessionPhase::AwaitingStartup,
            failover: Failover::default(),
            activity: Activity::default(),
            limits: TimeLimits::default(),
            writes: WriteTracker::default(),
            prepared: OnDemand::default(),
            memory: MemoryAccount::default(),
            state: ServerState::default(),
            listening: OnDemand::default(),
            console: OnDemand::default(),
            result_cache: OnDemand::default(),
            identity: ClientIdentity::new(peer, now),
            login,
            replication: OnDemand::default(),
        }
    }

    /// True if the session has ended and its slot may be reused.
    pub fn is_closed(&self) -> bool {
        matches!(self.phase, SessionPhase::Closed)
    }

    /// True if the client has no open statement, batch or transaction on any server.
    ///
    /// Replication connections count as idle, since their statements may run forever.
    pub fn is_idle(&self) -> bool {
        self.is_walsender()
            || self.requests.is_all_answered()
                && (!self.has_open_transaction() || self.is_aborted())
                && self.replication.is_idle()
    }

    /// True if a cancel request with this process ID and key targets the session.
    pub fn has_cancel_key(&self, pid: i32, key: &[u8]) -> bool {
        matches!(self.phase, SessionPhase::Active | SessionPhase::Walsender)
            && self.identity.cancel_key.0 == pid
            && !key.is_empty()
            && *self.identity.cancel_key.1 == *key
    }

    /// True if the session has this number and has not ended.
    pub fn has_number(&self, number: u64) -> bool {
        self.identity.number == number && !matches!(self.phase, SessionPhase::Closed)
    }

    /// True if the client has logged in to this database.
    pub fn is_in_database(&self, database: &str) -> bool {
        matches!(self.phase, SessionPhase::Active | SessionPhase::Walsender)
            && self.identity.key.database == database
    }

    /// Cancels the running statements: returns the cancel requests to send to the servers.
    /// A statement that still waits gets an error instead.
    pub fn cancel(&mut self, ctx: &mut Ctx<'_>) -> Vec<CancelTarget> {
        if self.is_walsender() {
            return self.cancel_targets(ctx);
        }
        if !matches!(self.phase, SessionPhase::Active) {
            return Vec::new();
        }
        if self.input.is_blocked() && self.is_waiting_to_begin() {
            // Only internal queries run now (catalog, settings), which must not be cancelled.
            let text = "canceling statement due to user request".to_owned();
            self.reject_waiting_message(ctx, ErrorReply::Local("57014", text));
            return Vec::new();
        }
        if self.replicated().is_some_and(|mut session| session.cancel_snapshot_lock_wait(ctx)) {
            return Vec::new();
        }
        self.cancel_targets(ctx)
    }

    /// Returns the cancel requests for all running statements.
    pub fn cancel_targets(&self, ctx: &Ctx<'_>) -> Vec<CancelTarget> {
        let pool = &*ctx.pool;
        let busy = self.servers.links.iter().filter_map(|link| {
            // A batch without its Sync counts as running.
            let open = self.requests.batch_node() == Some(link.node);
            let backend = pool.peek(link.pool_slot).filter(|backend| open || backend.has_client_request())?;
            CancelTarget::of(link.pool_slot, backend)
        });
        busy.collect()
    }

    /// True if the client has sent a request and none of its statements runs yet.
    fn is_waiting_to_begin(&self) -> bool {
        self.requests.is_all_answered() && !self.input.bytes.is_empty()
    }

    /// True if no input is buffered and no response is outstanding.
    #[cfg(test)]
    fn is_waiting_for_nothing(&self) -> bool {
        self.input.bytes.is_empty() && self.requests.is_all_answered()
    }
}
