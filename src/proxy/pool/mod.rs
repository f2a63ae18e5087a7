//! Server connections of one worker: opened on demand, checked out to sessions, reset and reused.
//!
//! A connection serves only sessions with its [`Key`] (user, database and startup options), so no state leaks
//! between users. A worker has at most `max_pool` × `sessions_per_child` connections to a node.
//!
//! # Life of a connection
//!
//! 1. In transaction pooling, a session first tries [`Pool::checkout_shared`] (`shared.rs`). A *shared pool* has
//!    the connections of all sessions with the same key and the same SET commands, so these connections need no
//!    reset.
//! 2. Otherwise [`Pool::checkout`] takes another idle connection, asks another worker for an idle connection
//!    (`moves.rs`), or opens a connection (`open.rs`).
//! 3. At a limit the session queues. The *budget* is the set of pgbalancer's own limits (`budget.rs`); a server
//!    reports its limits with SQLSTATE 53300 (`server_limits.rs`), and `reserve.rs` stays a little below them.
//!    `claims.rs` decides which queue is served next.
//! 4. [`Pool::release_shared`] takes the connection back after a transaction, without a reset. [`Pool::release`]
//!    takes it back at the end of a session, and runs `reset_query_list` (`reset.rs`).
//!
//! The pool never blocks and never calls a session. It queues an [`Outcome`], which the session table delivers.
//!
//! # Terms
//!
//! * The *slot* of a connection is its index in this worker's pool.
//! * The *row* of a connection is its entry in shared memory. All workers count the rows to check the budget.
//! * A *place* is room for one connection under a limit. A connection *gives way* if it is closed to free its
//!   place.
//! * The *class* of a connection is a hash of its key, by which other workers recognise it (`class.rs`).

mod borrowed;
mod budget;
mod catalog_check;
mod claims;
mod class;
mod client_passwords;
mod concurrency;
mod defaults;
mod failing_logins;
mod failure;
mod holder;
mod kept_statements;
mod known_logins;
mod known_values;
mod login;
mod login_triggers;
mod moved_servers;
mod moves;
mod name_map;
mod node_queue;
mod open;
mod outstanding;
mod own_connections;
mod parameters;
mod plan_origins;
mod position_refresh;
#[cfg(test)]
mod queue_simulation;
mod record;
mod reserve;
mod reset;
mod roles;
mod round_trips;
mod server_conn;
mod server_limits;
mod server_passwords;
mod settings_change;
mod shared;
mod standbys;
#[cfg(test)]
mod tests;
mod tls;
mod unproven_logins;
mod worker_shares;

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, UNIX_EPOCH};

pub use defaults::RoleDefaults;
pub use failure::{Failure, FailureKind};
pub use holder::{Holder, ListenerId};
pub(crate) use kept_statements::{is_shared_name, own_statement_name, shared_name};
pub(crate) use known_logins::KnownLogin;
pub use known_logins::LoginNeed;
pub use known_values::Known;
pub use name_map::NameMap;
pub(crate) use node_queue::BatchOffer;
pub(crate) use outstanding::CopyStart;
pub use outstanding::{CopyCheck, CopyUse, Outstanding, OutstandingRequest, Reply};
pub use parameters::ServerParameters;
pub use plan_origins::PlanUse;
pub use roles::UserRoles;
pub use round_trips::RoundTrips;
pub use server_conn::{FatalError, InternalQuery, Leftover, Phase, SequenceUsers, ServerConn};
pub use settings_change::Setting;
pub(crate) use settings_change::{DISCARD_SQL, RESET_SQL};
pub(crate) use shared::SharedCheckout;
pub use shared::{SharedPool, SharedPoolHandle, SharedPoolKey};

use serde::{Deserialize, Serialize};

use claims::Claims;
use kept_statements::CatalogChanges;
use known_logins::KnownLogins;
use server_limits::FullServers;
pub use server_limits::Limit;
pub use server_passwords::PasswordFetcher;
use shared::SharedPools;

use admin::ipc::idle_filter::IdleFilter;
use auth::pool_passwd::{PoolPasswd, Secret};
use auth::scram::SaltedKeys;
use auth::server_login::LoginError;
use base::net::{Resolver, Transport};
use base::sys::host;
use base::tls::Connector;
use base::types::{NodeId, PoolSlot, SessionSlot};
use base::wire::startup::Replication;
use routing::catalog::confirmation::PoolAnswer;
use state::config::{
    Budget, Config, DatabaseTarget, KerberosLogin, PasswordCommand, PoolSizes, RequireAuth, is_template,
};
use state::shm::{Segment, database_id};

/// Sessions with equal keys can use the same server connection one after the other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    /// User on the servers. Until the client is authenticated, this is the user of its startup message.
    pub user: String,
    /// Name that the client has asked for.
    pub database: String,
    /// The database on the servers that `database` stands for, with its connection settings.
    pub target: DatabaseTarget,
    /// Startup options without application_name, sorted by name.
    pub options: Vec<(String, String)>,
    /// Defaults of ALTER ROLE and ALTER DATABASE at the login of the client; empty before that login.
    pub defaults: Rc<RoleDefaults>,
}

/// Startup option of replication connections.
pub(crate) const REPLICATION_OPTION: &str = "replication";

pub use base::wire::startup::PHYSICAL_REPLICATION;

impl Key {
    /// Returns the key for a database that has no entry in the configuration, without startup options.
    pub fn new(user: &str, database: &str) -> Key {
        Key {
            user: user.to_owned(),
            database: database.to_owned(),
            target: DatabaseTarget::plain(database),
            options: Vec::new(),
            defaults: Rc::default(),
        }
    }

    /// Returns the name of the database on the servers.
    #[inline]
    pub fn dbname(&self) -> &str {
        &self.target.dbname
    }

    /// Returns the number that stands for [`Key::dbname`] in shared memory.
    pub fn database_id(&self) -> u64 {
        database_id(self.dbname())
    }

    /// Returns `database_connect_query`. Replication connections run none.
    pub fn connect_query(&self) -> Option<&str> {
        let query = self.target.connect_query.as_deref()?;
        if self.is_replication() { None } else { Some(query) }
    }

    /// True for replication connections, which are never reused.
    pub(crate) fn is_replication(&self) -> bool {
        self.options.iter().any(|(name, _)| name == REPLICATION_OPTION)
    }

    /// True for connections for physical replication, which have no database.
    pub fn is_physical_replication(&self) -> bool {
        let physical = Replication::Physical.value();
        self.options.iter().any(|(name, value)| name == REPLICATION_OPTION && value == physical)
    }

    /// False for databases in which an idle connection would disturb: it blocks DROP DATABASE and CREATE DATABASE …
    /// TEMPLATE. `is_shared`: the connection is shared (`pool_mode`).
    pub(crate) fn is_poolable(&self, is_shared: bool) -> bool {
        match self.dbname() {
            name if is_template(name) => false,
            // As in pgpool-II, which has no shared connections.
            "postgres" | "regression" => is_shared,
            _ => true,
        }
    }
}

/// Address of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeAddress {
    pub node: NodeId,
    pub host: String,
    pub port: u16,
    /// Processors of the server for each worker, if it runs on this host.
    pub processors: Option<usize>,
    /// For the TCP handshake.
    pub connect_timeout: Duration,
    /// For the name lookup before the TCP handshake, and for TLS and the login after the handshake.
    pub login_timeout: Duration,
    /// Prints the passwords of some users.
    pub password_command: Option<PasswordCommand>,
    /// For a server that asks for a Kerberos ticket.
    pub kerberos: Option<KerberosLogin>,
    /// Authentication methods that the server may ask for.
    pub require_auth: RequireAuth,
    /// `backend_options`.
    pub options: String,
}

/// Session that requests a connection.
#[derive(Clone, Copy)]
pub(crate) struct CheckoutRequest<'a> {
    /// Who gets the connection.
    pub holder: Holder,
    pub application_name: Option<&'a str>,
    /// The client's password, or the SCRAM keys from its proof. It takes precedence over `pool_passwd`.
    pub client_secret: Option<&'a Rc<Secret>>,
    /// Only the server can check `client_secret`, so the client must not get a pooled connection.
    pub is_unverified: bool,
    /// Time that the session has waited for a connection.
    pub waited: Duration,
    /// The connection is not for the statements of one session, so only the limit of the node applies.
    pub is_exempt: bool,
    /// Whether the session needs a new login to the server, even if a connection is idle.
    pub login_need: LoginNeed,
    /// The client has not completed its login.
    pub is_new_client: bool,
    /// The client has not been authenticated yet.
    pub is_anonymous: bool,
    /// The session can change the settings of a connection from another shared pool, which saves the reset.
    pub takes_any_settings: bool,
    /// The session may wait for an idle connection of another worker, instead of a login.
    pub may_wait_for_move: bool,
    /// Another node can serve the statement.
    pub has_other_node: bool,
}

/// Result of a checkout.
#[derive(Debug)]
pub(crate) enum Checkout {
    /// The connection in this slot is ready.
    Ready(PoolSlot),
    /// The connection is being opened; [`Outcome::Ready`] or [`Outcome::Failed`] will follow.
    Opening(PoolSlot),
    /// The session must queue: a limit of pgbalancer is reached, or another worker was asked for a connection.
    Full,
    Failed(Failure),
}

/// Event that a waiting session is told about.
#[derive(Debug)]
pub enum Outcome {
    /// The connection was opened for the holder.
    Ready { holder: Holder, pool_slot: PoolSlot },
    /// The connection could not be opened.
    Failed { holder: Holder, node: NodeId, failure: Failure },
    /// The session gets a released connection of its shared pool.
    CheckedOut { session: SessionSlot, pool_slot: PoolSlot },
    /// These sessions get a released connection of their shared pool for one statement each, in this order.
    CheckedOutForBatch { sessions: Vec<SessionSlot>, pool_slot: PoolSlot },
    /// A connection of other sessions is being reset for this one; `Ready` or `Failed` will follow.
    Opening { session: SessionSlot, pool_slot: PoolSlot },
    /// The session may check out a connection itself now.
    MayRetry { session: SessionSlot },
}

/// News of the pool for another process.
pub enum Report {
    /// A login to this node has failed, or is slow.
    FailingLogins(NodeId),
    Catalog(PoolAnswer),
}

/// Pool settings from pgpool.conf.
pub struct Settings {
    pub node_addresses: Vec<NodeAddress>,
    pub connection_cache: bool,
    /// Maximum connections per node, in use and idle together.
    pub max_per_node: usize,
    /// Statements of `reset_query_list`.
    pub reset_queries: Vec<String>,
    /// Logs the reset queries, too.
    pub log_per_node_statement: bool,
    /// Sessions release connections before they end (`pool_mode`).
    pub transaction_pooling: bool,
    /// Short statements that a shared pool runs on a node at the same time; 0: no limit.
    pub concurrency: usize,
    /// Start of a cycle in which higher limits are tried (`concurrency`); `None`: the limit is fixed.
    pub cycle_origin: Option<Instant>,
    /// Reads that may be sent together; 1: none.
    pub read_batch_size: usize,
    pub budget: Budget,
}

impl Settings {
    /// Reads the pool settings from a configuration.
    pub fn from_config(config: &Config) -> Settings {
        let workers = usize::try_from(config.num_init_children).unwrap_or(1).max(1);
        let processors = (host::processors() / workers).max(1);
        let sites = config.backends().into_iter().map(|backend| NodeAddress {
            node: backend.id,
            processors: host::is_own_address(&backend.hostname).then_some(processors),
            host: backend.hostname,
            port: backend.port,
            connect_timeout: config
                .connect_timeout
                .get(backend.id)
                .map_or(NO_CONNECT_TIMEOUT, |it| it.max(MIN_CONNECT_TIMEOUT)),
            login_timeout: config.login_timeout(backend.id).unwrap_or(NO_CONNECT_TIMEOUT),
            password_command: backend.password_command,
            kerberos: backend.kerberos,
            require_auth: backend.require_auth,
            options: backend.options,
        });
        Settings {
            node_addresses: sites.collect(),
            connection_cache: config.connection_cache,
            max_per_node: (config.max_pool.max(1) * config.sessions_per_child.max(1)) as usize,
            reset_queries: config.reset_query_list.clone(),
            log_per_node_statement: config.log_per_node_statement,
            transaction_pooling: config.shares_connections(),
            concurrency: usize::try_from(config.pool_concurrency).unwrap_or(concurrency::MIN_CONCURRENCY),
            cycle_origin: (config.pool_concurrency < 0)
                .then(|| concurrency::cycle_start(Instant::now(), UNIX_EPOCH.elapsed().unwrap_or_default())),
            read_batch_size: usize::try_from(config.read_batch_size).unwrap_or(1),
            budget: Budget::from_config(config),
        }
    }

    /// True if sessions with this key release connections before they end.
    #[inline]
    pub fn shares(&self, key: &Key) -> bool {
        key.target.shares_connections.unwrap_or(self.transaction_pooling)
    }

    /// True if the limits for server connections apply to these sessions, which wait for a free connection.
    pub(crate) fn has_queue(&self, key: &Key) -> bool {
        self.shares(key)
            || matches!(
                self.budget.sizes(&key.user, &key.database),
                PoolSizes { is_per_session: true, max: 1.., .. }
            )
    }

    /// True if `has_queue` holds for all keys.
    pub(crate) fn has_only_queues(&self) -> bool {
        let mut all = self.budget.all_sizes();
        all.all(|sizes| if sizes.is_per_session { sizes.max > 0 } else { self.transaction_pooling })
    }

    /// Returns the number of running short statements below which no concurrency limit can be reached.
    ///
    /// `need_processors`: the statement is also limited by the processors of the servers on this host.
    fn fewest_places(&self, need_processors: bool) -> usize {
        let concurrency = if self.concurrency == 0 { usize::MAX } else { self.concurrency };
        if !need_processors {
            return concurrency;
        }
        let processors = self.node_addresses.iter().filter_map(|address| address.processors);
        processors.fold(concurrency, usize::min)
    }
}

/// Used if `connect_timeout` is 0, which means no timeout: one day is long enough for that.
const NO_CONNECT_TIMEOUT: Duration = Duration::from_secs(86_400);

/// A busy worker learns of a finished handshake only in its next turn. That delay must not count against the server.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// Shared-memory row of a connection.
struct ChangedRow {
    node: NodeId,
    row_index: usize,
    slot: PoolSlot,
}

/// TLS settings by node.
pub type Connectors = HashMap<NodeId, Rc<Connector>>;

/// Time that PostgreSQL's CountOtherDBBackends() waits for other sessions to leave a database.
pub(crate) const DATABASE_IN_USE_TIMEOUT: Duration = Duration::from_secs(5);

/// Server connections of a worker.
pub struct Pool {
    pub settings: Settings,
    pub passwords: Rc<PoolPasswd>,
    /// For nodes that are connected to with TLS.
    pub connectors: Connectors,
    /// Gets the passwords of `backend_password_command`.
    pub password_fetcher: Option<PasswordFetcher>,
    connections: Vec<Option<ServerConn>>,
    free: Vec<PoolSlot>,
    catalog_changes: CatalogChanges,
    pub(crate) position_refresh: position_refresh::PositionRefresh,
    resolver: Resolver,
    /// Salted SCRAM keys, for client logins and server logins.
    pub salted_keys: SaltedKeys,
    /// Roles of the users that have logged in to a server.
    pub roles: UserRoles,
    /// Delays of the network.
    pub round_trips: RoundTrips,
    make_nonce: Box<dyn FnMut() -> String>,
    /// Connections to each node for which the worker has descriptors.
    pub descriptors_per_node: usize,
    /// Unix time in seconds, for display.
    pub unix_now: u64,
    /// Shared-memory rows to be rewritten.
    changed_rows: Vec<ChangedRow>,
    /// The segment, and the number of this worker in it.
    pub shared_rows: Option<(Segment, usize)>,
    /// The transport can send mail, so connections move between the workers.
    pub has_mailbox: bool,
    moves: moves::Moves,
    /// Share of the limits to which the connections were last reduced.
    limit_share: state::shm::LimitShare,
    /// Values that connections and sessions share.
    pub known: Known,
    logins: KnownLogins,
    proven: client_passwords::ProvenPasswords,
    /// A successor has made a connection outdated since the last `mark_oldest_outdated`.
    has_replaced_connection: bool,
    /// Settings that the last logins have found in the configuration of the servers; a default of a role hides
    /// them.
    /// They are kept by user, since a user can influence what its logins find. Without an entry, the built-in value
    /// counts.
    server_settings: lru::LruCache<String, BTreeMap<String, String>>,
    outcomes: Vec<Outcome>,
    reports: Vec<Report>,
    /// Unix time of the last [`Report::FailingLogins`] for each node.
    reported_failures: BTreeMap<NodeId, u64>,
    /// The limits that are known to be reached, both of the servers and of the budget.
    full_servers: FullServers,
    known_limits: reserve::KnownLimits,
    /// Keys for which a login was refused after its session had stopped waiting, so that no client got the error.
    /// The next session with such a key waits for the end of its login.
    unheard_failures: lru::LruCache<(NodeId, Rc<Key>), ()>,
    /// Idle connections that match are closed until this moment.
    idle_filters: Vec<(IdleFilter, Instant)>,
    shared: SharedPools,
    claims: Claims,
    servers: Vec<standbys::ConnectedServer>,
}

impl Pool {
    /// Creates an empty pool. `random` makes nonces for SCRAM.
    pub fn new(
        settings: Settings,
        passwords: Rc<PoolPasswd>,
        resolver: Resolver,
        random: Box<dyn FnMut() -> String>,
    ) -> Self {
        Pool {
            settings,
            passwords,
            connectors: Connectors::new(),
            password_fetcher: None,
            connections: Vec::new(),
            free: Vec::new(),
            catalog_changes: CatalogChanges::new(),
            position_refresh: Default::default(),
            resolver,
            salted_keys: SaltedKeys::new(),
            roles: UserRoles::default(),
            round_trips: RoundTrips::default(),
            make_nonce: random,
            descriptors_per_node: usize::MAX,
            unix_now: 0,
            changed_rows: Vec::new(),
            shared_rows: None,
            has_mailbox: false,
            moves: Default::default(),
            limit_share: Default::default(),
            known: Known::default(),
            logins: KnownLogins::default(),
            proven: Default::default(),
            has_replaced_connection: false,
            server_settings: lru::LruCache::sparse(known_logins::MAX_KNOWN),
            outcomes: Vec::new(),
            reports: Vec::new(),
            reported_failures: BTreeMap::new(),
            full_servers: FullServers::default(),
            known_limits: reserve::KnownLimits::default(),
            unheard_failures: lru::LruCache::sparse(known_logins::MAX_KNOWN),
            idle_filters: Vec::new(),
            shared: SharedPools::default(),
            claims: Claims::default(),
            servers: Vec::new(),
        }
    }

    /// Returns the connection in a slot, for changes.
    #[inline(always)]
    pub fn get(&mut self, slot: PoolSlot) -> Option<&mut ServerConn> {
        self.connections.get_mut(slot.index())?.as_mut()
    }

    /// Returns an open connection that the caller has checked out.
    ///
    /// # Panics
    /// If the slot is empty. In a step of a session, the panic ends only that session.
    #[track_caller]
    #[inline(always)]
    pub fn held(&mut self, slot: PoolSlot) -> &mut ServerConn {
        self.get(slot).expect("the pool slot of a checked-out connection is empty")
    }

    /// Returns the connection in a slot.
    #[inline(always)]
    pub fn peek(&self, slot: PoolSlot) -> Option<&ServerConn> {
        self.connections.get(slot.index())?.as_ref()
    }

    /// Checks out a connection to `node`, and opens one if none is idle. A connection that was opened with
    /// SCRAM keys from a client's proof goes only to sessions that have given such a proof.
    pub(crate) fn checkout(
        &mut self,
        wire: &mut dyn Transport,
        key: &Rc<Key>,
        node: NodeId,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> Checkout {
        // The sources are tried from cheap to expensive. First: a connection that needs no change of settings.
        if let Some(slot) = self.find_reusable_slot(key, node, request, false) {
            let unix_now = self.unix_now;
            self.mark_row_changed(slot);
            let Some(backend) = self.get(slot) else { return Checkout::Opening(slot) };
            backend.holder = Some(request.holder);
            backend.shared_pool = None;
            backend.mark_checked_out(unix_now);
            if matches!(backend.phase, Phase::Idle) {
                backend.set_phase(Phase::CheckedOut);
                return Checkout::Ready(slot);
            }
            // The reset after the previous session is still running, and ends with `Outcome::Ready`.
            return Checkout::Opening(slot);
        }
        // Second: an idle connection that has the SET commands of other sessions.
        if let Some(slot) = self.find_recyclable_slot(key, node, request) {
            if !self.held(slot).has_login_trigger() {
                return self.checkout_with_other_settings(wire, slot, request, now);
            }
            // A new login takes the place of the reset. Below the limits, the other sessions keep their connection.
            if self.is_at_limit(node, key) && self.peek(slot).is_some_and(|it| self.may_give_way(it, now)) {
                self.close_connection(wire, slot);
                self.full_servers.remove_limit(node, key);
                return self.open(wire, key, node, request, now);
            }
        }
        // Third: an idle connection of another worker. At a known limit the session queues instead, and
        // `renew_claims` asks the other workers on behalf of the queue.
        if !self.full_servers.must_wait(node, key, now)
            && self.ask_before_login(wire, key, node, request, now)
        {
            return Checkout::Full;
        }
        // Last: a new login, unless recent logins show that it would be slow, exceed a limit or be refused.
        if let Some(instead) = self.avoid_slow_login(node, key, request, now) {
            if let Checkout::Full = instead {
                // As at a limit, the released connections of all workers are then claimed.
                self.full_servers.record_budget(node, key, Limit::Pool, now);
            }
            return instead;
        }
        if self.full_servers.is_budget_used(node, key, now) {
            // A client that needs only a login goes on: `open` may find a place for it even in a full pool.
            if request.login_need != LoginNeed::Only {
                return Checkout::Full;
            }
        } else if let Some(instead) = self.avoid_refused_login(node, key, request, now) {
            return instead;
        } else if !self.may_log_in(node, key, request, now) {
            return Checkout::Failed(Failure::too_many_connections());
        }
        self.close_oldest_if_full(wire, node, key, now);
        self.open(wire, key, node, request, now)
    }

    /// Closes a connection at once.
    pub(crate) fn close_connection(&mut self, wire: &mut dyn Transport, slot: PoolSlot) {
        if let Some(backend) = self.take(slot) {
            // Terminate is a valid message only after the login.
            if matches!(backend.phase, Phase::Idle | Phase::CheckedOut | Phase::Resetting(_)) {
                let mut out = Vec::new();
                base::wire::frontend::put_terminate(&mut out);
                wire.send(backend.conn, &out);
            }
            wire.close(backend.conn);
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
        let backend = self.get(slot)?;
        if matches!(backend.phase, Phase::TlsHandshake) {
            self.on_handshake_failed(wire, slot, reason);
            return None;
        }
        if matches!(backend.phase, Phase::Connecting(_) | Phase::RequestingTls | Phase::Login(_)) {
            self.on_connect_failed(wire, slot, reason, now);
            return None;
        }
        if matches!(backend.phase, Phase::Resetting(_)) {
            self.fail_connection(wire, slot, Failure::stale(reason.to_string()));
            return None;
        }
        let backend = self.take(slot)?;
        // The server may start again elsewhere.
        self.refresh_address(backend.node, now);
        backend.holder.map(|holder| (holder, backend.node))
    }

    /// True if there are no outcomes and no changed rows to fetch, and no logins of other workers to watch.
    pub(crate) fn has_no_updates(&self) -> bool {
        self.outcomes.is_empty()
            && self.reports.is_empty()
            && self.changed_rows.is_empty()
            && !self.logins.is_waiting()
            && !self.claims.are_outdated
    }

    /// Returns the outcomes since the last call.
    pub(crate) fn take_outcomes(&mut self) -> Vec<Outcome> {
        std::mem::take(&mut self.outcomes)
    }

    /// Returns the reports since the last call.
    pub(crate) fn take_reports(&mut self) -> Vec<Report> {
        std::mem::take(&mut self.reports)
    }

    /// Closes outdated idle connections, and fails logins and resets that have timed out. Called once a second.
    pub fn tick(&mut self, wire: &mut dyn Transport, now: Instant) {
        self.remove_unused_shared_pools();
        self.tick_moves(now);
        self.full_servers.tick(now);
        self.renew_addresses(now);
        self.leave_promoted_server(wire);
        self.report_hung_logins(now);
        self.drop_idle(wire, |backend| backend.attempt.is_outdated);
        for slot in (0..self.connections.len() as u32).map(PoolSlot) {
            if self.get(slot).is_some_and(|backend| std::mem::take(&mut backend.row.is_changed)) {
                self.mark_row_changed(slot);
            }
            let Some(backend) = self.peek(slot) else { continue };
            if backend.attempt.deadline.is_some_and(|deadline| deadline <= now) {
                match backend.phase {
                    Phase::Resetting(_) => {
                        self.fail_connection(wire, slot, Failure::stale("reset timed out".to_string()))
                    }
                    Phase::Resolving | Phase::Connecting(_) => self.on_connect_timeout(wire, slot, now),
                    Phase::Login(ref login) if login.auth.is_awaiting_ticket() => {
                        self.fail_connection(
                            wire,
                            slot,
                            Failure::permanent(LoginError::ticket_timeout().to_string()),
                        );
                    }
                    Phase::RequestingTls | Phase::TlsHandshake | Phase::Login(_) => {
                        self.fail_connection(wire, slot, Failure::login_timeout());
                    }
                    Phase::CheckedOut
                        if matches!(backend.holder, Some(Holder::CatalogCheck | Holder::PositionQuery)) =>
                    {
                        self.close_connection(wire, slot)
                    }
                    Phase::AwaitingPassword | Phase::CheckedOut | Phase::Idle => {}
                }
            } else if matches!(backend.phase, Phase::Connecting(_)) {
                // A host that does not respond may have moved.
                self.refresh_address(backend.node, now);
            } else if matches!(backend.phase, Phase::Resolving) {
                self.retry_resolving(wire, slot, now);
            }
        }
    }

    /// Closes the idle connections for which `unwanted` returns true.
    pub(crate) fn drop_idle(&mut self, wire: &mut dyn Transport, unwanted: impl Fn(&ServerConn) -> bool) {
        for slot in (0..self.connections.len() as u32).map(PoolSlot) {
            if self.peek(slot).is_some_and(|b| matches!(b.phase, Phase::Idle) && unwanted(b)) {
                self.close_connection(wire, slot);
            }
        }
    }

    /// Prevents the reuse of all connections to a node that seems to have crashed.
    ///
    /// Idle connections are dead, even if they look alive. A busy server process can still answer, and ends after
    /// that.
    pub(crate) fn on_server_down(&mut self, wire: &mut dyn Transport, node: NodeId) {
        // Another worker may not know of the crash yet, and could send its dead connections here.
        self.distrust_older(Some(node));
        for slot in (0..self.connections.len() as u32).map(PoolSlot) {
            if self.peek(slot).is_some_and(|backend| backend.node == node) {
                self.retire(wire, slot);
            }
        }
    }

    /// Closes a connection now, or at its release if it is in use.
    pub(crate) fn retire(&mut self, wire: &mut dyn Transport, slot: PoolSlot) {
        match self.get(slot) {
            Some(backend) if backend.is_reusable() => self.close_connection(wire, slot),
            Some(backend) => backend.attempt.is_retired = true,
            None => {}
        }
    }

    /// Closes matching idle connections to free server slots or a database.
    pub(crate) fn close_idle_matching(&mut self, wire: &mut dyn Transport, filter: IdleFilter, now: Instant) {
        self.close_idle(wire, &filter, now);
        // DROP DATABASE waits for other sessions to leave. Connections that become idle during that wait must be
        // closed, too.
        if filter.ignores_idle_time() {
            self.idle_filters.push((filter, now + DATABASE_IN_USE_TIMEOUT));
        }
    }

    /// Closes matching connections that have become idle since `close_idle_matching`.
    pub(crate) fn close_idle_again(&mut self, wire: &mut dyn Transport, now: Instant) {
        let mut filters = std::mem::take(&mut self.idle_filters);
        filters.retain(|(_, until)| now < *until);
        for (filter, _) in &filters {
            self.close_idle(wire, filter, now);
        }
        self.idle_filters = filters;
    }

    fn close_idle(&mut self, wire: &mut dyn Transport, filter: &IdleFilter, now: Instant) {
        let is_match = |it: &ServerConn| {
            let idle = now.saturating_duration_since(it.usage.idle_since);
            matches!(it.phase, Phase::Idle) && it.key.is_selected_by(filter, it.node, idle)
        };
        if filter.ignores_idle_time() {
            return self.drop_idle(wire, is_match);
        }
        while self.close_for_login(wire, now, is_match) {}
    }

    /// Checks out an idle connection with other settings. It is reset, unless the session changes the settings
    /// itself.
    fn checkout_with_other_settings(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> Checkout {
        if request.takes_any_settings {
            self.assign(slot, request.holder);
            return Checkout::Ready(slot);
        }
        self.recycle(wire, slot, request.holder, now);
        Checkout::Opening(slot)
    }

    /// Finds a connection with any settings, if `reset_query_list` can remove these settings.
    fn find_recyclable_slot(
        &self,
        key: &Key,
        node: NodeId,
        request: CheckoutRequest<'_>,
    ) -> Option<PoolSlot> {
        let slot = self.find_reusable_slot(key, node, request, true)?;
        if self.can_recycle() { Some(slot) } else { None }
    }

    /// Finds the connection that became idle last, because its caches are the warmest; otherwise one that is
    /// being reset, so that a client that reconnects at once gets its former connection. `with_settings`: also
    /// those with settings of other sessions.
    fn find_reusable_slot(
        &self,
        key: &Key,
        node: NodeId,
        request: CheckoutRequest<'_>,
        with_settings: bool,
    ) -> Option<PoolSlot> {
        if request.login_need != LoginNeed::None || request.is_unverified {
            return None;
        }
        self.slots()
            .filter(|(_, b)| b.node == node && b.pending_cancels == 0 && b.is_reusable() && *b.key == *key)
            // A connection that was opened with a client's password is only for clients that have proved a
            // password, too.
            .filter(|(_, b)| request.client_secret.is_some() || !b.login.requires_proof)
            .filter(|(_, b)| {
                (with_settings && matches!(b.phase, Phase::Idle))
                    || b.shared_pool.as_ref().is_none_or(|shared_pool| shared_pool.has_startup_settings())
            })
            .max_by_key(|(_, b)| (matches!(b.phase, Phase::Idle), b.usage.idle_since))
            .map(|(slot, _)| slot)
    }

    /// True if the server has reached a limit that applies to connections with this key.
    pub(crate) fn is_at_limit(&self, node: NodeId, key: &Key) -> bool {
        self.full_servers.limit(node, key).is_some()
    }

    /// Returns the limit that the server itself has reported for connections with this key.
    pub fn server_limit(&self, node: NodeId, key: &Key) -> Option<Limit> {
        self.full_servers.server_limit(node, key)
    }

    /// Closes an idle connection that counts towards a limit of the server; returns whether there is one.
    pub(crate) fn make_room(
        &mut self,
        wire: &mut dyn Transport,
        limit: Limit,
        node: NodeId,
        key: &Key,
        now: Instant,
    ) -> bool {
        let filter = limit.idle_filter(node, key);
        let has_room = self.close_for_login(wire, now, |it| {
            it.is_reusable() && it.key.is_selected_by(&filter, it.node, Duration::MAX)
        });
        if has_room {
            self.full_servers.remove_limit(node, key);
        }
        has_room
    }

    /// True if a worker has a connection that counts towards the limit, and that is idle or shared.
    pub(crate) fn may_get_room(&self, limit: Limit, node: NodeId, key: &Key) -> bool {
        let filter = limit.idle_filter(node, key);
        let mut is_found = false;
        if let Some((segment, _)) = self.shared_rows {
            segment.connections.for_each(node, |_, row| {
                is_found |= row.backend_pid != 0
                    && (self.settings.has_queue(key) || row.session_plus_1 == 0)
                    && filter.matches_row(row);
            });
        }
        is_found
    }

    fn count_to(&self, node: NodeId) -> usize {
        self.slots().filter(|(_, it)| it.node == node).count()
    }

    fn max_per_node(&self) -> usize {
        self.settings.max_per_node.min(self.descriptors_per_node).max(1)
    }

    /// Makes room for a login if this worker has its maximum of connections to the node, or if the server is full.
    fn close_oldest_if_full(&mut self, wire: &mut dyn Transport, node: NodeId, key: &Key, now: Instant) {
        let is_full = self.count_to(node) >= self.max_per_node();
        let limit = if is_full { Some(Limit::Server) } else { self.full_servers.server_limit(node, key) };
        let Some(filter) = limit.map(|limit| limit.idle_filter(node, key)) else { return };
        // Includes connections still being opened for a client that has disconnected. The minimum idle time does
        // not apply, because the freed slot is used at once.
        let is_match =
            |it: &ServerConn| it.holder.is_none() && it.key.is_selected_by(&filter, it.node, Duration::MAX);
        // At its own maximum the worker has no row for a further connection. So it must close a connection even if
        // `close_for_login` would protect that connection.
        _ = if is_full {
            self.close_oldest(wire, is_match)
        } else {
            self.close_for_login(wire, now, is_match)
        };
    }

    /// Returns the matching connection that was released first.
    fn find_oldest(&self, is_match: impl Fn(&ServerConn) -> bool) -> Option<PoolSlot> {
        let matching = self.slots().filter(|(_, backend)| is_match(backend));
        matching.min_by_key(|(_, backend)| backend.usage.idle_since).map(|(slot, _)| slot)
    }

    /// Closes the matching connection that was released first. Returns false if no connection matches.
    fn close_oldest(&mut self, wire: &mut dyn Transport, is_match: impl Fn(&ServerConn) -> bool) -> bool {
        self.find_oldest(is_match).map(|slot| self.close_connection(wire, slot)).is_some()
    }

    /// Closes a connection that counts towards the limit and has been idle for a while.
    fn close_unused(
        &mut self,
        wire: &mut dyn Transport,
        limit: Limit,
        node: NodeId,
        key: &Key,
        now: Instant,
    ) -> bool {
        let filter = limit.idle_filter(node, key);
        self.close_for_login(wire, now, |backend| {
            claims::is_unused(backend, now)
                && backend.key.is_selected_by(&filter, backend.node, Duration::MAX)
        })
    }

    /// Returns all connections with their slots.
    pub fn slots(&self) -> impl Iterator<Item = (PoolSlot, &ServerConn)> {
        self.connections.iter().enumerate().filter_map(|(slot, b)| Some((PoolSlot(slot as u32), b.as_ref()?)))
    }

    fn insert(&mut self, mut backend: ServerConn) -> PoolSlot {
        if let Some((segment, worker)) = self.rows_for_moves() {
            backend.idle_word = segment.pool_board.idle_words(worker, backend.node).get(backend.row.index);
        }
        if let Some((segment, worker)) = self.shared_rows {
            backend.row.session_word =
                segment.connections.session_word(worker, backend.row.index, backend.node);
        }
        let slot = self.free.pop().unwrap_or_else(|| {
            self.connections.push(None);
            PoolSlot((self.connections.len() - 1) as u32)
        });
        if let Some(place) = self.connections.get_mut(slot.index()) {
            *place = Some(backend);
        }
        self.mark_row_changed(slot);
        self.show_shares();
        slot
    }

    /// Removes a connection from the pool without closing its socket.
    fn take(&mut self, slot: PoolSlot) -> Option<ServerConn> {
        // This comes first, because `mark_row_changed` finds the row through the connection.
        self.mark_row_changed(slot);
        let backend = self.connections.get_mut(slot.index())?.take()?;
        self.free.push(slot);
        backend.show_class(None);
        self.show_shares();
        if backend.attempt.has_extra_place
            && let Some((segment, worker)) = self.shared_rows
        {
            segment.pool_board.free_extra_place(backend.node, worker);
        }
        if !backend.is_opening() {
            self.remove_connected(backend.node, backend.login.server_start);
        }
        Some(backend)
    }

    fn mark_row_changed(&mut self, slot: PoolSlot) {
        if let Some(backend) = self.peek(slot) {
            let row = ChangedRow { node: backend.node, row_index: backend.row.index, slot };
            self.changed_rows.push(row);
        }
    }

    /// Writes the changed rows to shared memory.
    pub(crate) fn publish_rows(&mut self, segment: &Segment, worker: usize) {
        for row in std::mem::take(&mut self.changed_rows) {
            // A connection on its way to another worker keeps its row, so that it still counts towards the limits.
            if self.moves.departures.iter().any(|it| (it.node, it.row_index) == (row.node, row.row_index)) {
                continue;
            }
            // The slot may be empty by now, or hold a connection with another row. Then this row is cleared.
            let backend = self.peek(row.slot).filter(|b| b.node == row.node && b.row.index == row.row_index);
            // A login in the extra place must not take a place under any limit.
            let backend = backend.filter(|it| !it.attempt.has_extra_place);
            let content = backend.map(ServerConn::pool_row).unwrap_or_default();
            if let Some(word) = segment.pool_board.class_words(worker, row.node).get(row.row_index) {
                word.store(backend.filter(|it| it.is_for_all_sessions()).map_or(0, |it| it.class.0), Relaxed);
            }
            segment.connections.set(worker, row.row_index, row.node, &content);
        }
    }

    /// Returns the lowest row index that no connection to the node uses.
    fn free_row_index(&self, node: NodeId) -> usize {
        let mut taken: Vec<usize> =
            self.slots().filter(|(_, b)| b.node == node).map(|(_, b)| b.row.index).collect();
        taken.extend(self.moves.departures.iter().filter(|it| it.node == node).map(|it| it.row_index));
        taken.sort_unstable();
        taken.iter().enumerate().find(|(at, place)| at != *place).map_or(taken.len(), |(at, _)| at)
    }

    fn node_address(&self, node: NodeId) -> Option<&NodeAddress> {
        self.settings.node_addresses.iter().find(|site| site.node == node)
    }
}
