//! Server connections of one worker: opened on demand, lent (*checked out*) to sessions, reset and reused.
//!
//! A connection serves only sessions with its [`Key`] (user, database and startup options), so no state leaks
//! between users. A worker has at most `max_pool` × `sessions_per_child` connections to a node.
//!
//! # Life of a connection
//!
//! 1. In transaction pooling, a session first tries [`Pool::checkout_shared`]. A *shared pool* has the connections of all sessions
//!    with the same key and the same SET commands, so these connections need no reset.
//! 2. Otherwise [`Pool::checkout`] takes another idle connection, asks another worker for an idle connection, or opens one.
//! 3. At a limit the session queues. The limit is either one of pgbalancer's own, which together are called the *budget*, or one
//!    that a server has reported with SQLSTATE 53300.
//! 4. [`Pool::release_shared`] takes the connection back after a transaction, without a reset. [`Pool::release`]
//!    takes it back at the end of a session, and runs `reset_query_list`.
//!
//! The pool never blocks and never calls a session. It queues an [`Outcome`], which the session table (the owner of the worker's
//! sessions) delivers. News for other processes is queued as a `Report`.
//!
//! # Parts
//!
//! Each part is a folder with one main type, whose state only that folder can change. A part gets the table of connections as a
//! parameter, may use the parts above it in this list, and knows nothing of [`Pool`].
//!
//! | Folder | Type | Responsible for |
//! |---|---|---|
//! | `connections` | `Connections` | the table of connections, and their rows in shared memory |
//! | `passwords` | `Passwords` | the password for each login, also after it has been changed |
//! | `limits` | `Limits` | whether another connection may be opened, and which one is closed for it |
//! | `logins` | `Logins` | what logins have found, the defaults of roles and servers, and slow logins |
//! | `opening` | `Opener` | name lookup, TCP, TLS and the login of a new connection |
//! | `waiting` | `Waiting` | shared pools, their queues, and which session gets a released connection |
//! | `moves` | `Moves` | moving idle connections between workers |
//! | `background` | `PositionRefresh` | internal queries on borrowed connections |
//!
//! [`Pool`] calls the parts in the right order, and acts on what they return. Its methods are grouped by the event that they handle:
//! `checkout.rs`, `on_server.rs`, `release.rs`, `on_mail.rs` and `upkeep.rs`.
//!
//! # Terms
//!
//! * The *slot* of a connection is its index in this worker's table.
//! * The *row* of a connection is its entry in shared memory. All workers count the rows to check the budget.
//! * A *place* is room for one connection under a limit. A connection is *evicted* if it is closed to free its place.
//! * The *class* of a connection is a hash of its key, by which other workers recognise it (`class.rs`).

mod background;
mod changed_code;
mod checkout;
mod class;
mod connections;
mod defined_settings;
mod failure;
mod holder;
mod kept_statements;
mod key;
mod known_values;
mod limits;
mod logins;
mod moves;
mod name_map;
mod on_mail;
mod on_server;
mod opening;
mod outbox;
mod outstanding;
mod outstanding_queue;
mod parameters;
mod passwords;
mod plan_origins;
mod release;
mod reset;
mod roles;
mod round_trips;
mod server_conn;
mod settings;
mod settings_change;
#[cfg(test)]
mod tests;
mod upkeep;
pub(crate) mod visits;
mod waiting;

use std::rc::Rc;
use std::time::{Duration, Instant};

pub use base::wire::startup::PHYSICAL_REPLICATION;
pub(crate) use checkout::{Checkout, CheckoutRequest};
pub use connections::{Connections, SharedMemory};
pub(crate) use defined_settings::{DefinedSettings, SettingMask};
pub use failure::{Failure, FailureKind};
pub use holder::{Holder, ListenerId};
pub(crate) use kept_statements::{is_shared_name, own_statement_name, shared_name};
pub use key::Key;
pub(crate) use key::REPLICATION_OPTION;
pub use known_values::Known;
pub use limits::Limit;
pub(crate) use logins::KnownLogin;
pub use logins::{LoginNeed, RoleDefaults};
pub use name_map::NameMap;
pub use opening::Connectors;
pub use outbox::{Outcome, Report};
pub use outstanding::{CopyCheck, CopyUse, OutstandingRequest, Reply};
pub(crate) use outstanding::{CopyStart, REJECTED_ID};
pub use outstanding_queue::Outstanding;
pub use parameters::ServerParameters;
pub use passwords::PasswordFetcher;
pub use plan_origins::PlanUse;
pub use roles::UserRoles;
pub use round_trips::RoundTrips;
pub use server_conn::{FatalError, InternalQuery, Leftover, Phase, SequenceUsers, ServerConn};
pub use settings::{NodeAddress, Settings};
pub use settings_change::Setting;
pub(crate) use settings_change::{DISCARD_SQL, RESET_SQL};
pub(crate) use upkeep::DATABASE_IN_USE_TIMEOUT;
pub(crate) use waiting::{BatchOffer, SharedCheckout};
pub use waiting::{SharedPool, SharedPoolHandle, SharedPoolKey};

use admin::ipc::idle_filter::IdleFilter;
use auth::pool_passwd::{PoolPasswd, Secret};
use auth::scram::SaltedKeys;
use background::PositionRefresh;
pub(crate) use background::{QueryStart, QueryUse};
use base::net::{Resolver, Transport};
use base::types::{NodeId, PoolSlot};
use kept_statements::CatalogChanges;
use limits::Limits;
use logins::Logins;
use moves::Moves;
use opening::Opener;
use outbox::Outbox;
use passwords::Passwords;
use routing::catalog::confirmation::PoolQuery;
use state::shm::{Cost, LoginId, Purpose, Segment};
use waiting::Waiting;

/// Server connections of a worker. What concerns only one part is called on that part, and everything else is a method here.
pub struct Pool {
    pub connections: Connections,
    pub(crate) passwords: Passwords,
    pub(crate) limits: Limits,
    pub(crate) logins: Logins,
    pub(crate) opener: Opener,
    pub(crate) waiting: Waiting,
    pub(crate) moves: Moves,
    pub(crate) position_refresh: PositionRefresh,
    pub(crate) catalog_changes: CatalogChanges,
    /// Salted SCRAM keys, for client logins and server logins.
    pub salted_keys: SaltedKeys,
    /// Roles of the users that have logged in to a server.
    pub roles: UserRoles,
    /// Values that connections and sessions share.
    pub known: Known,
    outbox: Outbox,
    /// The last change of code for which connections have been replaced (`changed_code.rs`).
    code_changed_at: u64,
    /// Filters for databases that must be free of connections, as for DROP DATABASE. Until the given moment, matching connections
    /// are closed when they become idle.
    idle_filters: Vec<(IdleFilter, Instant)>,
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
            connections: Connections::new(settings),
            passwords: Passwords::new(passwords),
            limits: Limits::default(),
            logins: Logins::new(),
            opener: Opener::new(resolver, random),
            waiting: Waiting::default(),
            moves: Moves::default(),
            position_refresh: PositionRefresh::default(),
            catalog_changes: CatalogChanges::default(),
            salted_keys: SaltedKeys::new(),
            roles: UserRoles::default(),
            known: Known::default(),
            outbox: Outbox::default(),
            code_changed_at: 0,
            idle_filters: Vec::new(),
        }
    }

    #[inline(always)]
    pub fn settings(&self) -> &Settings {
        &self.connections.settings
    }

    /// Returns the connection in a slot, or `None` if it has been closed.
    #[inline(always)]
    pub fn peek(&self, slot: PoolSlot) -> Option<&ServerConn> {
        self.connections.peek(slot)
    }

    /// Like `peek`, for changes.
    #[inline(always)]
    pub fn get(&mut self, slot: PoolSlot) -> Option<&mut ServerConn> {
        self.connections.get(slot)
    }

    /// Returns an open connection that the caller has checked out.
    ///
    /// # Panics
    /// If the slot is empty. In a step of a session, the panic ends only that session.
    #[track_caller]
    #[inline(always)]
    pub fn held(&mut self, slot: PoolSlot) -> &mut ServerConn {
        self.connections.held(slot)
    }

    /// Returns all connections with their slots.
    pub fn slots(&self) -> impl Iterator<Item = (PoolSlot, &ServerConn)> {
        self.connections.slots()
    }

    /// Closes a connection at once.
    pub(crate) fn close_connection(&mut self, wire: &mut dyn Transport, slot: PoolSlot) {
        self.connections.close(wire, slot);
    }

    /// Lets the next checkout from its shared pool return this connection, if it is idle. A session uses this to get back the
    /// connection that has its sequence values.
    pub fn prefer(&self, node: NodeId, slot: PoolSlot) {
        if let Some(shared_pool) = self.peek(slot).and_then(|it| it.shared_pool.as_ref()) {
            shared_pool.prefer(node, slot);
        }
    }

    /// True if a limit of pgbalancer or of the server has recently prevented a connection with this key.
    #[inline]
    pub(crate) fn is_at_limit(&self, node: NodeId, key: &Key) -> bool {
        self.limits.is_at_limit(node, key)
    }

    /// True if waiting at this limit can succeed, because some worker has a connection under it that is idle or will be passed on.
    pub(crate) fn may_get_room(&self, limit: Limit, node: NodeId, key: &Key) -> bool {
        limits::may_get_room(&self.connections, limit, node, key)
    }

    /// Tells all workers that a limit of the server has refused a login, so that they stop closing connections in vain. `scope`
    /// identifies that limit (`Limit::scope`).
    pub(crate) fn note_failed_login(&self, node: NodeId, scope: u64, now: Instant) {
        limits::note_failed_login(&self.connections, node, scope, now);
    }

    /// Returns the connections that are older than `life`, and that only [`Pool::open_successor`] may replace. Their clients may be
    /// unable to log in again, so each stays open until its replacement has logged in.
    pub(crate) fn due_for_successor(&self, life: Duration, now: Instant) -> Vec<(PoolSlot, Rc<Key>)> {
        limits::due_for_successor(&self.connections, life, now)
    }

    /// True if a session of this or another worker waits for a connection to the node.
    pub fn is_awaited(&self, node: NodeId) -> bool {
        self.waiting.is_awaited(&self.connections.shm, node)
    }

    /// Returns the secret with which a session logs in to servers that have no `backend_password_command`.
    pub(crate) fn secret_for<'a>(&'a self, user: &str, request: CheckoutRequest<'a>) -> Option<&'a Secret> {
        self.passwords.secret_for(user, request)
    }

    /// Returns the ID under which shared memory remembers whether a server has accepted a login for this request.
    pub(crate) fn login_id(&self, node: NodeId, key: &Key, request: CheckoutRequest<'_>) -> LoginId {
        self.passwords.login_id(&self.connections, node, key, request)
    }

    /// Tells the other workers of accepted logins, and learns of theirs. `now` is in microseconds of CLOCK_MONOTONIC.
    pub(crate) fn exchange_logins(&mut self, segment: &Segment, now: u64) {
        self.logins.exchange(segment, &mut self.outbox, now);
    }

    /// Keeps a new client with this key from connections that only imitate its role defaults (`logins/defaults.rs`).
    pub(crate) fn retire_corrected(&mut self, wire: &mut dyn Transport, key: &Key) {
        logins::retire_corrected(&mut self.connections, wire, key);
    }

    /// Begins a query on an idle connection that checks whether the schema cache of a database is still current.
    /// [`Report::Catalog`] follows, unless the connection is lost.
    pub(crate) fn check_catalog(&mut self, wire: &mut dyn Transport, query: PoolQuery, now: Instant) {
        background::catalog_check::begin(&mut self.connections, wire, &mut self.outbox, query, now);
    }

    /// Adds queries that no client has sent to the statistics.
    pub(crate) fn count_own_queries(&self, purpose: Purpose, count: usize) {
        self.connections.shm.count_cost(purpose, Cost::of_queries(count));
    }

    /// True if the session table has nothing to do for the pool at the end of this turn of the event loop.
    pub(crate) fn has_no_updates(&self) -> bool {
        self.outbox.outcomes.is_empty()
            && self.outbox.reports.is_empty()
            && !self.connections.has_changed_rows()
            && !self.logins.is_waiting()
            && !self.waiting.are_claims_outdated()
    }

    /// Returns the outcomes since the last call.
    pub(crate) fn take_outcomes(&mut self) -> Vec<Outcome> {
        std::mem::take(&mut self.outbox.outcomes)
    }

    /// Returns the reports since the last call.
    pub(crate) fn take_reports(&mut self) -> Vec<Report> {
        std::mem::take(&mut self.outbox.reports)
    }
}
