//! The environment of a session: sockets, connection pool, and the state shared by all sessions of a worker.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::admin::{Actor, Command};
use crate::auth::external::LookupRequest;
use crate::auth::hba::Hba;
use crate::auth::pool_passwd::PoolPasswd;
use crate::cache::{EntryName, QueryCache};
use crate::catalog::relcache::RelCache;
use crate::cluster::failover::Cause;
use crate::cluster::view::ClusterView;
use crate::config::Config;
use crate::net::{Address, ConnId, Transport};
use crate::parser::{Job, Requester};
use crate::pgclient::auth_query::AuthQueryCache;
use crate::pgclient::superuser::SuperuserCheck;
use crate::pool::{IdleFilter, InternalQuery, Pool, ServerConn, YieldRequest};
use crate::route::RouteConfig;
use crate::route::adaptive::Candidate;
use crate::session::Session;
use crate::session::limits::LimitSchedule;
use crate::session::listen::Listeners;
use crate::session::read_batch::ReadBatches;
use crate::session::state::{LaggingStandbys, MoveTurns};
use crate::session::stats::{PinnedSessions, log_internal};
use crate::shm::{Segment, SnapshotLock};
use crate::sql;
use crate::sys::clock;
use crate::tls::Acceptor;
use crate::trace::Tracer;
use crate::types::{NodeId, PoolSlot, SessionSlot};

/// Number of texts in the parse cache of a worker.
const PARSE_CACHE_SIZE: usize = 4096;

/// Passed to every step of a session.
pub struct Ctx<'a> {
    pub wire: &'a mut dyn Transport,
    pub pool: &'a mut Pool,
    pub shared: &'a mut WorkerState,
    /// Configuration of the session: the common one, or that with its own parameters (`PGPOOL SET`).
    pub config: Rc<Config>,
    pub routes: Rc<RouteConfig>,
}

impl<'a> Ctx<'a> {
    /// Returns the environment for a step of this session.
    #[inline]
    pub(super) fn new(
        session: &Session,
        wire: &'a mut dyn Transport,
        pool: &'a mut Pool,
        shared: &'a mut WorkerState,
    ) -> Ctx<'a> {
        let ActiveConfig { config, routes } = session.console.config(shared).clone();
        Ctx { wire, pool, shared, config, routes }
    }

    /// Runs an internal query on the connection in this slot; the client sees nothing of it.
    pub(super) fn run_internal_query(&mut self, slot: PoolSlot, text: &str, purpose: InternalQuery) {
        self.run_described_query(slot, text, text, purpose);
    }

    /// Runs an internal query that appears in the log with this description.
    pub(super) fn run_described_query(
        &mut self,
        slot: PoolSlot,
        text: &str,
        description: &str,
        purpose: InternalQuery,
    ) {
        let Some(backend) = self.pool.get(slot) else { return };
        log_internal(&self.config, backend.node, backend.pid, description);
        let mut out = Vec::new();
        backend.put_query(&mut out, text.as_bytes(), purpose);
        let conn = backend.conn;
        self.wire.send(conn, &out);
    }
}

/// State shared by the sessions of one worker.
pub struct WorkerState {
    pub worker: usize,
    /// Configuration of all sessions without parameters of their own.
    pub common: ActiveConfig,
    pub segment: Segment,
    /// Group lock that separates snapshots and commits of `snapshot_isolation`.
    pub snapshot_lock: SnapshotLock,
    pub view: ClusterView,
    /// Generation of the cluster state in `view`.
    pub generation: u64,
    pub parsed_queries: sql::ParseCache,
    pub relations: RelCache,
    pub observed: ObservedNodes,
    pub(super) pinned_sessions: PinnedSessions,
    /// Connections that listen for several sessions.
    pub listeners: Listeners,
    /// Reads of several sessions that run together.
    pub read_batches: ReadBatches,
    /// The query cache, if enabled.
    pub cache: Option<Rc<QueryCache>>,
    pub auth: LoginRules,
    /// Traces statements, if `otlp_endpoint` is set.
    pub tracer: Option<Tracer>,
    /// Time of the current event.
    pub now: Instant,
    pub clock: WorkerClock,
    /// Real time for which a session may handle messages in one step. `None` in virtual time.
    pub time_slice: Option<Duration>,
    pub random: Random,
    /// When the time limits of the sessions are checked.
    pub limit_schedule: LimitSchedule,
    /// Tasks for the worker, done after the current event.
    pub tasks: Vec<WorkerTask>,
    pub scratch: Scratch,
}

/// A configuration, and the routing rules that follow from it.
#[derive(Clone)]
pub struct ActiveConfig {
    pub config: Rc<Config>,
    pub routes: Rc<RouteConfig>,
}

impl ActiveConfig {
    /// Derives the routing rules.
    pub fn new(config: Rc<Config>) -> ActiveConfig {
        ActiveConfig { routes: Rc::new(RouteConfig::from(&*config)), config }
    }
}

/// What sessions have found out about the nodes themselves.
#[derive(Default)]
pub struct ObservedNodes {
    /// Primary of which the role is known; only a change needs another check before a write.
    pub(super) verified_primary: Option<NodeId>,
    pub(super) lagging_standbys: LaggingStandbys,
    pub(super) move_turns: MoveTurns,
}

/// Relates the clock of the events to others.
pub struct WorkerClock {
    /// Seconds since 1970, for output.
    pub unix_now: u64,
    /// A moment in this process.
    pub origin: Instant,
    /// The clock that all processes share, at that moment (microseconds).
    pub origin_micros: u64,
}

/// Buffers that keep their memory.
#[derive(Default)]
pub struct Scratch {
    /// Internal messages.
    pub(super) messages: Vec<u8>,
    /// Load balancing candidates.
    pub(super) candidates: Vec<Candidate>,
}

/// What client logins are checked with.
#[derive(Default)]
pub struct LoginRules {
    pub passwords: Rc<PoolPasswd>,
    /// Cached results of `auth_query`.
    pub auth_query_cache: AuthQueryCache,
    /// Rules of pool_hba.conf, if `enable_pool_hba` is on.
    pub hba: Option<Hba>,
    /// TLS context for client connections, if `ssl` is on.
    pub tls: Option<Rc<Acceptor>>,
}

impl WorkerState {
    /// Returns the state of a worker without login rules, query cache and traces. `seed`: for random numbers.
    pub fn new(worker: usize, segment: Segment, config: Rc<Config>, now: Instant, seed: u64) -> WorkerState {
        WorkerState {
            worker,
            // Read before the state, which may change in between.
            generation: segment.generation(),
            view: ClusterView::snapshot(&segment, &config),
            segment,
            snapshot_lock: SnapshotLock::new(segment, worker),
            parsed_queries: sql::ParseCache::new(PARSE_CACHE_SIZE),
            relations: RelCache::configured(&config, segment),
            observed: ObservedNodes::default(),
            pinned_sessions: PinnedSessions::default(),
            listeners: Listeners::default(),
            read_batches: ReadBatches::default(),
            cache: None,
            auth: LoginRules::default(),
            tracer: None,
            now,
            // In shared memory, 0 means never.
            clock: WorkerClock { unix_now: 0, origin: now, origin_micros: 1 },
            time_slice: None,
            random: Random::new(seed),
            limit_schedule: LimitSchedule::default(),
            tasks: Vec::new(),
            scratch: Scratch::default(),
            common: ActiveConfig::new(config),
        }
    }

    /// Returns the result that `micros` had this long ago.
    pub(super) fn micros_before(&self, age: Duration) -> u64 {
        self.micros().saturating_sub(clock::micros(age))
    }

    /// True if no failover can replace the node (`DISALLOW_TO_FAILOVER`), so that waiting is useless.
    pub(super) fn is_exempt_from_failover(&self, node: NodeId) -> bool {
        self.common.config.backends().iter().any(|backend| backend.id == node && !backend.allow_to_failover)
    }
}

/// A request of a session to its worker.
#[derive(Debug)]
pub enum WorkerTask {
    /// Forward a cancel request; the connection of the client in this slot stays open until it is done.
    Cancel { client: SessionSlot, pid: i32, key: Vec<u8> },
    /// Cancel what the session with this process ID runs on nodes other than that of the process.
    CancelOnOtherNodes(i32),
    /// Report an unreachable node to the supervisor.
    Unreachable { node: NodeId, reason: String, cause: Cause },
    /// Have the supervisor execute a command of the session with this number in this slot.
    Command { client: SessionSlot, session: u64, number: u64, actor: Actor, command: Command },
    /// Run `auth_query` for a new client.
    RunAuthQuery(Arc<super::UserLookup>),
    /// Ask the servers whether the user of a session is a superuser.
    CheckSuperuser(Arc<SuperuserCheck>),
    /// Ask another thread (DNS, PAM, LDAP) on behalf of the session with this number in this slot.
    RunExternalCheck { client: SessionSlot, session: u64, request: LookupRequest },
    /// Send an authentication error after `auth_failure_delay`; the session has ended already.
    SendErrorLater { client: ConnId, from: Option<IpAddr>, bytes: Vec<u8> },
    /// Have the node roles checked: the presumed primary has rejected a write as read-only.
    CheckNodeRoles,
    /// The host name of this node has another address: the other workers look it up, too.
    NodeMoved(NodeId),
    /// Report the primary to the supervisor: the replication check cannot find it.
    ReportPrimary(NodeId),
    /// Report to the supervisor that a node with status `waiting` has accepted a connection.
    ReportResponding(NodeId),
    /// Close idle connections of all workers to free server slots.
    CloseIdleConnections(IdleFilter),
    /// End the sessions of all workers in this database.
    DatabaseDropped(String),
    /// Ask the workers with the most connections to close one.
    YieldConnections(YieldRequest),
    /// Fetch a result from memcached for the session with this number in this slot.
    Fetch { client: SessionSlot, session: u64, name: EntryName },
    /// Run a job in a parser process, and then resume the session with this number in this slot.
    Parse { client: SessionSlot, session: u64, requester: Requester, job: Arc<Job> },
    /// Resume the session with this number in this slot after the events of the others.
    Resume { client: SessionSlot, session: u64 },
    /// Store a result in memcached.
    StoreCachedResult { name: EntryName, value: Vec<u8> },
    /// Cancel the statements of the session in this slot, and tell it when that is done.
    CancelStatements { client: Option<SessionSlot>, targets: Vec<CancelTarget> },
    /// Wake this worker: its sessions may pass the snapshot lock.
    Wake(usize),
}

/// Where to send a cancel request, and its contents.
#[derive(Debug)]
pub struct CancelTarget {
    /// Pool slot of the connection that runs the statement.
    pub pool_slot: PoolSlot,
    pub address: Address,
    /// Node that provides the TLS settings, if that connection uses TLS.
    pub tls: Option<NodeId>,
    /// Process ID and secret key from the server's BackendKeyData.
    pub pid: i32,
    pub key: Vec<u8>,
}

impl CancelTarget {
    /// Returns the target for what the connection in this slot runs.
    pub(super) fn of(pool_slot: PoolSlot, connection: &ServerConn) -> Option<CancelTarget> {
        Some(CancelTarget {
            pool_slot,
            address: connection.login.address.clone()?,
            tls: connection.login.tls_info.as_ref().map(|_| connection.node),
            pid: connection.pid,
            key: connection.login.cancel_key.clone(),
        })
    }
}

/// Pseudo-random numbers for choosing nodes (xorshift64*, Vigna 2014); never for secrets.
pub struct Random(u64);

impl Random {
    /// Creates the generator; a zero seed is replaced, since all its numbers would be zero.
    pub fn new(seed: u64) -> Self {
        Random(seed.max(1))
    }

    /// Returns 64 random bits.
    pub fn bits(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    /// Returns a uniformly distributed number in 0..1.
    pub fn uniform(&mut self) -> f64 {
        (self.bits() >> 11) as f64 / (1u64 << 53) as f64
    }
}
