//! One server connection: its phase, outstanding requests and prepared statements.
//!
//! A *checkout* takes the connection from the pool, and a *release* returns it. In transaction pooling it returns to a *shared
//! pool*: the connections of all sessions with the same settings and the same *key* (user, database and startup options). Other
//! workers see the connection through its *row* in shared memory.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::background::PositionQuery;
use super::background::catalog_check::CatalogCheck;
use super::class::Class;
use super::logins::{Alternatives, Fit};
use super::moves::Arrival;
use super::opening::{FailedAttempt, Login};
use super::outstanding_queue::Outstanding;
use super::passwords::PasswordTrial;
use super::plan_origins::PlanOrigins;
use super::{DefinedSettings, Holder, Key, LoginNeed, NameMap, ServerParameters, SharedPool};
use auth::pool_passwd::Secret;
use auth::server_login::RequestedAuth;
use base::net::{Address, ConnId};
use base::tls::TlsInfo;
use base::types::{NodeId, SessionSlot};
use base::wire::ResponseReader;
use base::wire::backend::TxStatus;
use routing::catalog::scope::SessionPath;
use sql::Isolation;
use state::shm::{LoginId, PoolRow, ServerStart, SessionWord};

/// First major version in which AND CHAIN keeps the options of a failed transaction.
const MIN_VERSION_WITH_CHAINED_OPTIONS: u32 = 19;

/// Reason for an internal query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InternalQuery {
    /// Ends the client's transaction on one of its nodes.
    EndTransaction,
    /// Puts the client's transaction into the failed state, because a part of it was not done. Also used to leave that state for a
    /// moment, in order to prepare a statement.
    FailTransaction,
    /// Applies the session's settings to this connection.
    Settings,
    /// Reads settings for the ParameterStatus messages of the request after it.
    ShowSettings,
    /// Sets the `application_name` of the session's startup message.
    ApplicationName,
    /// Reads the catalog; the first column of the first row is kept.
    CatalogQuery,
    /// Begins or ends the savepoint around a catalog query, or around preparing a statement of the session on this connection.
    Savepoint,
    /// Removes what other sessions have left.
    Discard(Leftover),
    /// Gives the client's startup options their values again after code has reset them.
    Repair,
    /// Repeats a PREPARE of the session on this connection.
    Prepare,
    /// Runs a statement of `reset_query_list`.
    Reset,
}

/// What a session can leave on a shared connection for the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leftover {
    /// Values for `lastval()` and `currval()`.
    Sequences,
    /// Cached plans that contain values of the session's settings (`plan_origins.rs`).
    Plans,
}

impl Leftover {
    /// Returns the statement that removes it.
    pub(crate) fn discard_sql(self) -> &'static str {
        match self {
            Leftover::Sequences => "DISCARD SEQUENCES",
            Leftover::Plans => "DISCARD PLANS",
        }
    }
}

/// Phase of a connection.
pub enum Phase {
    /// `backend_password_command` is running.
    AwaitingPassword,
    /// Looking up the host name.
    Resolving,
    /// Connecting; holds the addresses still to try.
    Connecting(Vec<Address>),
    /// Waiting for the answer to SSLRequest.
    RequestingTls,
    /// TLS handshake.
    TlsHandshake,
    /// Startup and authentication.
    Login(Box<Login>),
    /// Checked out by a session.
    CheckedOut,
    /// Running the reset queries; holds the number already sent.
    Resetting(usize),
    /// Available for checkout.
    Idle,
}

/// A server connection. Fields needed for each response come first, so that they share few cache lines.
#[repr(C)]
pub struct ServerConn {
    /// Who has checked it out or waits for it.
    pub holder: Option<Holder>,
    pub phase: Phase,
    pub conn: ConnId,
    pub node: NodeId,
    pub pid: i32,
    pub tx: TxStatus,
    /// The server has run nothing for a session since startup or the last reset.
    pub is_clean: bool,
    /// Checked out from its shared pool, which has removed it from its idle list.
    pub is_from_shared_pool: bool,
    /// The catalog has changed since its checkout: its statements are dropped at its release.
    pub(super) has_outdated_statements: bool,
    pub stream: ResponseReader,
    pub outstanding: Outstanding,
    /// Statements that exist on the server but no longer in the session; closed before the next use.
    pub statements_to_close: BTreeSet<Box<[u8]>>,
    /// Name → id of the session's statement that is prepared under it.
    pub statements: NameMap<u64>,
    /// Ids of the prepared statements that all sessions share, with the bytes of their plans. Their names derive
    /// from their content.
    pub shared_statements: lru::LruCache<u64, usize, foldhash::fast::FixedState>,
    /// Shared pool that it was last released to, unless it has been reset since.
    pub shared_pool: Option<Rc<SharedPool>>,
    /// Current `application_name`, as a client would write it; `None`: unknown.
    pub application_name: Option<Rc<str>>,
    pub sequence_users: SequenceUsers,
    pub plan_origins: PlanOrigins,
    pub(crate) defined_settings: DefinedSettings,
    pub row: RowState,
    /// A hash of the key. While the connection is idle, `idle_word` shows it in shared memory, so that other workers can ask for
    /// the connection.
    pub(super) class: Class,
    pub(super) idle_word: Option<&'static AtomicU64>,
    pub key: Rc<Key>,
    pub results: Results,
    /// Cancel requests being sent. No checkout until they are done, or they would cancel the next session's
    /// statement.
    pub pending_cancels: u32,
    pub login: ServerLogin,
    pub attempt: ConnectionAttempt,
    pub usage: Usage,
    /// Set if it has come from another worker.
    pub(super) arrival: Option<Arrival>,
}

/// The sessions, by their numbers, that may have left values for `lastval()` and `currval()` on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SequenceUsers {
    None,
    Only(u64),
    Several { last: Option<u64> },
}

/// The row of a connection in shared memory.
pub struct RowState {
    /// Unique per node.
    pub index: usize,
    /// The row is out of date.
    pub is_changed: bool,
    pub session_word: Option<SessionWord>,
}

/// Responses that are kept for later.
#[derive(Default)]
pub struct Results {
    /// Body of the ErrorResponse to an internal query.
    pub internal_error: Option<Rc<[u8]>>,
    /// Result of a catalog query.
    pub catalog_result: Option<Vec<u8>>,
    /// The role may not read `pg_proc`, so the versions of functions cannot be compared.
    pub hides_functions: bool,
    pub(super) catalog_check: Option<Box<CatalogCheck>>,
    pub(super) position_query: Option<Box<PositionQuery>>,
    /// Names of the settings in `InternalQuery::ShowSettings`, with the values that have arrived.
    pub shown_settings: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// FATAL error of the server, kept until the socket is closed.
    pub fatal_error: Option<FatalError>,
    /// Error by which the server announces its shutdown during a statement that may have raised it itself.
    /// The client gets it with the next message, if one follows.
    pub shutdown_notice: Option<Box<[u8]>>,
}

/// How the connection was opened, and what the server has reported then.
pub struct ServerLogin {
    pub(super) id: LoginId,
    /// Why it was opened.
    pub need: LoginNeed,
    /// How the defaults that the login has found (`ALTER ROLE … SET` and the like) relate to those that its sessions expect.
    pub(super) fit: Fit,
    /// The connection was opened for a statement that must be its first one, such as an update of TimescaleDB. So the login has not
    /// queried the default settings, and they are unknown.
    pub stays_unused: bool,
    /// Address of the server, for cancel requests.
    pub address: Option<Address>,
    /// `None`: unknown.
    pub server_start: Option<ServerStart>,
    /// Properties of the TLS connection, if there is one.
    pub tls_info: Option<Box<TlsInfo>>,
    /// The first attempt was made with the other choice: with TLS, or without.
    pub is_tls_retry: bool,
    pub cancel_key: Vec<u8>,
    /// ParameterStatus messages of the startup, in order.
    pub parameters: ServerParameters,
    /// NoticeResponse messages of the startup, such as the warning that a password will expire. Each client
    /// that starts its session on this connection gets them.
    pub login_notices: Rc<[u8]>,
    /// `default_transaction_isolation` after the login.
    pub default_isolation: Option<Isolation>,
    /// `search_path` and role after the login.
    pub path: Rc<SessionPath>,
    /// application_name of the startup packet, to which DISCARD ALL resets it.
    pub application_name: Option<String>,
    /// The password in `client_secret` was not checked yet: the server must decide about it.
    pub(super) has_unverified_password: bool,
    /// Password of `backend_password_command`.
    pub(super) command_password: Option<Secret>,
    /// The server has rejected the first password of `backend_password_command`.
    pub(super) is_password_retry: bool,
    /// Authentication method that the server requested.
    pub auth_kind: RequestedAuth,
    /// The client's password or SCRAM keys, kept until the login is complete.
    pub(super) client_secret: Option<Rc<Secret>>,
    pub(super) trial: PasswordTrial,
    /// Process ID of the old connection that is closed when this login has succeeded (`limits/lifetime.rs`).
    pub(super) replaces: Option<i32>,
    /// Opened with a client's password or SCRAM keys: only for sessions that have proved a password, too.
    pub(super) requires_proof: bool,
}

/// The state of the attempt to open the connection, and the reasons why it must not be used for much longer.
#[derive(Default)]
pub struct ConnectionAttempt {
    pub deadline: Option<Instant>,
    /// First attempt to open it, if the host name was looked up again after that.
    pub(super) failed_attempt: Option<Box<FailedAttempt>>,
    /// The host name has another address now, or an operator wants a new connection: it is closed as soon as it
    /// is not in use.
    pub is_outdated: bool,
    /// The connection is outdated because of its address, at which nothing may answer any more.
    pub has_old_address: bool,
    /// The configuration names another server for its node now, so not even a session with state on the connection, such as
    /// temporary tables, may keep it.
    pub is_replaced_server: bool,
    /// The server seemed to crash, or the role defaults have changed. The current session may keep the connection,
    /// but no other session gets it.
    pub(super) is_retired: bool,
    /// The connection exceeds the limits for the time of its login (`limits/unproven_logins.rs`).
    pub(super) has_extra_place: bool,
    pub(super) alternatives: Alternatives,
}

/// When the connection was used.
pub struct Usage {
    pub checkout_count: u64,
    /// Unix times in seconds of opening, last checkout and last release.
    pub opened_at: u64,
    pub checked_out_at: u64,
    pub released_at: u64,
    pub idle_since: Instant,
    pub(super) created_at: Instant,
    /// The connection is not for the statements of one session, so of all connection limits only that of the node applies; see
    /// `CheckoutRequest::is_exempt`.
    pub is_exempt: bool,
    /// Other workers do not ask for this connection unless a connection limit is reached (`moves/own_connections.rs`).
    pub(super) is_kept: bool,
    /// The custom settings of the strict request for which it was opened (`defined_settings.rs`).
    pub(super) reserved_bits: Option<u16>,
}

/// Error with which a server closed a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FatalError {
    /// The SQLSTATE.
    pub code: String,
    /// For the log and the client.
    pub text: String,
    /// Body of the message.
    pub body: Box<[u8]>,
}

impl FatalError {
    /// Reads the body of an ErrorResponse or a NoticeResponse.
    pub fn new(body: &[u8]) -> Self {
        let fields = base::wire::backend::error(body).unwrap_or_default();
        FatalError {
            code: String::from_utf8_lossy(fields.code).into_owned(),
            text: fields.to_string(),
            body: body.into(),
        }
    }
}

impl ServerConn {
    pub(super) fn new(
        node: NodeId,
        row_index: usize,
        key: Rc<Key>,
        application_name: Option<String>,
        holder: Option<Holder>,
        now: Instant,
    ) -> Self {
        ServerConn {
            node,
            row: RowState { index: row_index, is_changed: false, session_word: None },
            key,
            holder,
            class: Class::BOUND,
            idle_word: None,
            arrival: None,
            phase: Phase::Resolving,
            conn: ConnId::NONE,
            pid: 0,
            tx: TxStatus::Idle,
            is_clean: true,
            is_from_shared_pool: false,
            has_outdated_statements: false,
            stream: ResponseReader::default(),
            outstanding: Outstanding::default(),
            statements_to_close: BTreeSet::new(),
            statements: NameMap::default(),
            shared_statements: lru::LruCache::unbounded_with_hasher(Default::default()),
            shared_pool: None,
            application_name: Some(application_name.as_deref().unwrap_or_default().into()),
            results: Results::default(),
            sequence_users: SequenceUsers::None,
            plan_origins: PlanOrigins::default(),
            defined_settings: DefinedSettings::default(),
            pending_cancels: 0,
            login: ServerLogin {
                id: LoginId::default(),
                need: LoginNeed::None,
                fit: Fit::default(),
                stays_unused: false,
                address: None,
                server_start: None,
                tls_info: None,
                is_tls_retry: false,
                cancel_key: Vec::new(),
                parameters: ServerParameters::default(),
                login_notices: Rc::default(),
                default_isolation: None,
                path: Rc::default(),
                application_name,

                has_unverified_password: false,
                command_password: None,
                is_password_retry: false,
                auth_kind: RequestedAuth::Trust,
                client_secret: None,
                trial: PasswordTrial::default(),
                replaces: None,
                requires_proof: false,
            },
            attempt: ConnectionAttempt::default(),
            usage: Usage {
                checkout_count: 0,
                opened_at: 0,
                checked_out_at: 0,
                released_at: 0,
                idle_since: now,
                created_at: now,
                is_exempt: false,
                is_kept: false,
                reserved_bits: None,
            },
        }
    }

    /// Changes the phase. Only this function may begin or end `Phase::Idle`, which the other workers see.
    #[inline]
    pub(super) fn set_phase(&mut self, phase: Phase) {
        self.phase = phase;
        self.show_phase();
    }

    /// Shows the other workers whether the connection is idle.
    #[inline]
    pub(super) fn show_phase(&self) {
        let class = if self.usage.is_kept { self.class.kept() } else { self.class };
        self.show_class(matches!(self.phase, Phase::Idle).then_some(class));
    }

    #[inline]
    pub(super) fn show_class(&self, idle: Option<Class>) {
        if let Some(word) = self.idle_word {
            word.store(idle.map_or(0, |class| class.0), Ordering::Release);
        }
    }

    /// True if a login trigger may have run. A reset would undo what the trigger has set, so the connection must be closed instead
    /// (`logins/login_triggers.rs`).
    pub(crate) fn has_login_trigger(&self) -> bool {
        self.login.fit.may_have_trigger || self.key.defaults.has_login_trigger()
    }

    /// True if the server is reached over TLS.
    pub fn is_encrypted(&self) -> bool {
        self.login.tls_info.is_some() || self.arrival.as_ref().is_some_and(|arrival| arrival.is_encrypted)
    }

    /// True if it has this `application_name` now.
    #[inline]
    pub(crate) fn has_application_name(&self, name: Option<&str>) -> bool {
        self.application_name.as_deref() == Some(name.unwrap_or_default())
    }

    /// Records that a DISCARD has failed or was skipped, so that the sequence values or plans count as those of unknown sessions.
    pub(crate) fn keep_leftover(&mut self, leftover: Leftover) {
        match leftover {
            Leftover::Sequences => self.sequence_users = SequenceUsers::Several { last: None },
            Leftover::Plans => self.plan_origins.distrust(),
        }
    }

    /// Records that it has the `application_name` of its login again.
    pub(crate) fn reset_application_name(&mut self) {
        self.application_name = Some(self.login.application_name.as_deref().unwrap_or_default().into());
    }

    /// True if AND CHAIN keeps the options of a transaction that has failed. Older servers reset them, unless a
    /// savepoint was set.
    pub(crate) fn chains_options_after_error(&self) -> bool {
        self.login.parameters.major_version() >= Some(MIN_VERSION_WITH_CHAINED_OPTIONS)
    }

    /// Forgets a prepared statement that the server does not have, unless its name stands for another `id` by now. Returns true if
    /// the statement was removed.
    pub(crate) fn forget_statement(&mut self, name: &[u8], id: u64) -> bool {
        let is_it = self.statements.get(name) == Some(&id);
        if is_it {
            self.statements.remove(name);
        }
        is_it
    }

    pub(super) fn mark_checked_out(&mut self, unix_now: u64) {
        self.usage.checkout_count += 1;
        self.usage.checked_out_at = unix_now;
        self.usage.released_at = 0;
    }

    /// Changes the holder at a checkout or release within a shared pool. Only the session in the row is updated now. The rest of
    /// the row follows within a second, which saves writing it for each statement.
    #[inline]
    pub(super) fn set_shared_holder(&mut self, holder: Option<Holder>) {
        self.holder = holder;
        self.row.is_changed = true;
        if let Some(word) = self.row.session_word {
            word.set(self.session_plus_1());
        }
    }

    /// Returns the session as the row stores it, where 0 means no session.
    fn session_plus_1(&self) -> u32 {
        self.session().map_or(0, |slot| slot.0 + 1)
    }

    /// Returns the row for SHOW POOL_POOLS.
    pub(super) fn pool_row(&self) -> PoolRow {
        let leased = matches!(self.phase, Phase::CheckedOut);
        PoolRow {
            session_plus_1: if leased { self.session_plus_1() } else { 0 },
            user: self.key.user.as_str().into(),
            database: self.key.database.as_str().into(),
            database_id: self.key.database_id(),
            backend_connected_at: self.usage.opened_at,
            client_connected_at: self.usage.checked_out_at,
            client_disconnected_at: self.usage.released_at,
            major: 3,
            minor: 0,
            pool_counter: self.usage.checkout_count,
            is_exempt: self.usage.is_exempt,
            is_replication: self.key.is_replication(),
            backend_pid: self.pid,
        }
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle)
    }

    /// True if it is open, and further sessions may get it after the current one.
    pub(super) fn is_for_all_sessions(&self) -> bool {
        !(self.is_opening() || self.usage.is_exempt || self.attempt.is_outdated || self.attempt.is_retired)
    }

    /// True until the login is complete.
    pub(super) fn is_opening(&self) -> bool {
        !matches!(self.phase, Phase::CheckedOut | Phase::Resetting(_) | Phase::Idle)
    }

    /// True if it is idle, or being reset without a session waiting for it.
    pub(super) fn is_reusable(&self) -> bool {
        match self.phase {
            _ if self.attempt.is_outdated => false,
            Phase::Idle => true,
            Phase::Resetting(_) => self.holder.is_none(),
            Phase::AwaitingPassword
            | Phase::Resolving
            | Phase::Connecting(_)
            | Phase::RequestingTls
            | Phase::TlsHandshake
            | Phase::Login(_)
            | Phase::CheckedOut => false,
        }
    }

    /// Returns the session that has checked it out or waits for it.
    pub fn session(&self) -> Option<SessionSlot> {
        self.holder?.session()
    }

    /// True if all responses have been received completely.
    pub(crate) fn has_all_responses(&self) -> bool {
        self.outstanding.is_empty() && self.stream.is_between_messages()
    }

    /// True if it can be released to a shared pool: no transaction, no outstanding request, no announced
    /// shutdown.
    #[inline(always)]
    pub fn can_release_shared(&self) -> bool {
        self.has_all_responses()
            && matches!(self.phase, Phase::CheckedOut)
            && self.tx == TxStatus::Idle
            && self.results.shutdown_notice.is_none()
            && self.results.fatal_error.is_none()
            && !self.attempt.is_outdated
            && self.key.is_poolable(true)
    }
}
