//! The state that all sessions of a worker share, and their requests to the worker.

mod endpoint;
mod known_answers;
mod limit_schedule;
mod lock_waits;
mod member_waits;
mod move_credit;
mod observed;
mod pinned_sessions;
mod position_queries;
mod process_ids;
mod rule_queues;
mod spare_slots;
mod tasks;
mod tracked_statements;
mod waiting_moves;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::time::{Duration, Instant};

use self::endpoint::EndpointKey;
use crate::session::listen::connections::Listeners;
use auth::hba::Hba;
use auth::pgclient::user_record::UserCache;
use auth::pool_passwd::PoolPasswd;
use base::net::BufferPool;
use base::sys::clock;
use base::tls::Acceptor;
use base::types::{NodeId, SessionSlot};
use known_answers::KnownAnswers;
use limit_schedule::LimitSchedule;
use lock_waits::LockWaits;
use member_waits::MemberWaits;
use observed::ObservedNodes;
use pinned_sessions::PinnedSessions;
use position_queries::PositionQueries;
use routing::cache::QueryCache;
use routing::catalog::event_triggers::EventTriggers;
use routing::catalog::freshness::{Moment, PendingChecks};
use routing::catalog::table_sequences::TableSequences;
use routing::route;
use routing::route::adaptive::{Candidate, Outcome, RunningStatement, StatementClass};
use routing::route::placement::Placer;
use routing::statement::route_cache::RouteCache;
use routing::statement::stalls::Stalls;
use routing::trace::Tracer;
use rule_queues::RuleQueues;
use spare_slots::SpareSlots;
use sql::ParsedQuery;
use state::config::Config;
use state::shm::{QueryHold, Segment, SnapshotLock};
use state::view::ClusterView;
use tracked_statements::TrackedStatements;
use waiting_moves::WaitingMoves;

pub(super) use endpoint::{Endpoint, NodePolicy};
pub(super) use limit_schedule::SHORTEST_TICK;
pub(super) use lock_waits::LockState;
pub(super) use move_credit::MoveOutcome;
pub(super) use observed::Move;
pub(super) use position_queries::WaitingRead;
pub(crate) use process_ids::FIRST_SESSION_PID;
pub(super) use spare_slots::{ADMIN_PLACES, STATS_PLACES};
pub use tasks::{CancelTarget, UserLookup, WorkerTask};
pub(super) use tracked_statements::{TrackedStatement, statement_owner};
pub(super) use waiting_moves::LONGEST_MOVE_WAIT;

/// Number of texts in the parse cache of a worker.
const PARSE_CACHE_SIZE: usize = 4096;

/// State shared by the sessions of one worker.
pub struct WorkerState {
    pub worker: usize,
    /// Endpoint of all sessions without parameters of their own.
    pub common: Endpoint,
    /// Endpoints of the rows in the table of databases that sessions have used; true: read-only ones.
    endpoints: HashMap<EndpointKey, Endpoint>,
    pub segment: Segment,
    /// Group lock that separates snapshots and commits of `snapshot_isolation`.
    pub snapshot_lock: SnapshotLock,
    /// State of the whole cluster. A session chooses its nodes from `Ctx::view`.
    pub cluster: Rc<ClusterView>,
    /// Rules of operators for statements.
    pub rules: RuleQueues,
    /// Generation of the cluster state in `cluster`.
    pub generation: u64,
    /// The supervisor's count of reloads when this worker last read the configuration.
    pub applied_reloads: u64,
    pub parsed_queries: sql::ParseCache,
    /// Statements with statistics, unless these are off.
    pub statements: Option<TrackedStatements>,
    pub route_cache: RouteCache,
    pub placer: Placer,
    pub known_answers: KnownAnswers,
    /// By [`RouteEntry::text_key`](routing::statement::route_cache::RouteEntry::text_key): the transactions that have taken sequence values.
    pub sequence_uses: foldhash::HashMap<u64, u8>,
    pub table_sequences: TableSequences,
    pub event_triggers: EventTriggers,
    pub catalog_checks: PendingChecks,
    /// Sessions that may wait for one of these checks.
    pub catalog_waiters: BTreeSet<SessionSlot>,
    process_ids: process_ids::ProcessIds,
    /// When the last wait in each slot began. A schema cache with all earlier changes is new enough for the input of that time.
    pub catalog_arrivals: BTreeMap<SessionSlot, Moment>,
    pub observed: ObservedNodes,
    pub position_queries: PositionQueries,
    pub waiting_moves: WaitingMoves,
    pub member_waits: MemberWaits,
    pub lock_waits: LockWaits,
    pub stalls: Stalls,
    pinned_sessions: PinnedSessions,
    pub spare_slots: SpareSlots,
    /// Connections that listen for several sessions.
    pub listeners: Listeners,

    /// The query cache, if enabled. Sessions use `Ctx::query_cache`.
    pub cache: Option<Rc<QueryCache>>,
    pub auth: LoginRules,
    /// Traces statements, if `otlp_endpoint` is set.
    pub tracer: Option<Tracer>,
    /// Percentage of the sessions that end as soon as they are between transactions.
    pub drained_percent: u8,
    /// Some sessions may have to end between transactions: drained, outdated or expired ones.
    pub ends_sessions: bool,
    /// Time of the current event.
    pub now: Instant,
    pub clock: WorkerClock,
    /// Real time for which a session may handle messages in one step. `None` in virtual time.
    pub time_slice: Option<Duration>,
    #[cfg(test)]
    pub(super) forced_waits: Option<crate::session::message_state::ForcedWaits>,
    pub random: Random,
    /// When the time limits of the sessions are checked.
    pub limit_schedule: LimitSchedule,
    /// Tasks for the worker, done after the current event.
    pub tasks: Vec<WorkerTask>,
    pub scratch: Scratch,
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
    messages: Vec<u8>,
    /// Load balancing candidates.
    candidates: Vec<Candidate>,
    /// Messages and answers of speculative executions, and local answers.
    buffers: BufferPool,
}

impl Scratch {
    pub(crate) fn buffers(&mut self) -> &mut BufferPool {
        &mut self.buffers
    }

    pub(crate) fn candidates_mut(&mut self) -> &mut Vec<Candidate> {
        &mut self.candidates
    }

    pub(crate) fn messages_mut(&mut self) -> &mut Vec<u8> {
        &mut self.messages
    }
}

/// What client logins are checked with.
#[derive(Default)]
pub struct LoginRules {
    pub passwords: Rc<PoolPasswd>,
    /// Cached passwords and roles.
    pub users: UserCache,
    /// Rules of pool_hba.conf, if `enable_pool_hba` is on.
    pub hba: Option<Hba>,
    /// TLS context for client connections, if `ssl` is on.
    pub tls: Option<Rc<Acceptor>>,
}

/// Pseudo-random numbers for choosing nodes (xorshift64*, Vigna 2014); never for secrets.
pub struct Random(u64);

impl WorkerState {
    /// Releases all that the worker keeps for a session that has ended or panicked.
    pub(crate) fn forget_session(&mut self, slot: SessionSlot) {
        self.position_queries.withdraw(slot);
        self.rules.release(slot);
        self.rules.end_exemption(slot, || false);
        self.process_ids.release(slot);
        self.spare_slots.remove(slot);
    }

    /// Returns the state of a worker without login rules, query cache and traces. `seed`: for random numbers.
    pub fn new(worker: usize, segment: Segment, config: Rc<Config>, now: Instant, seed: u64) -> WorkerState {
        WorkerState {
            worker,
            applied_reloads: segment.program.reloads(),
            // Read before the state, which may change in between.
            generation: segment.generation.get(),
            cluster: Rc::new(ClusterView::snapshot(&segment, &config)),
            segment,
            snapshot_lock: SnapshotLock::new(segment.snapshot_turns, worker),
            rules: RuleQueues::new(segment, worker, &config),
            spare_slots: SpareSlots::default(),
            known_answers: KnownAnswers::default(),
            parsed_queries: sql::ParseCache::new(PARSE_CACHE_SIZE),
            statements: TrackedStatements::load(&segment, worker, now),
            route_cache: RouteCache::default(),
            placer: Placer::default(),
            sequence_uses: foldhash::HashMap::default(),
            table_sequences: TableSequences::default(),
            event_triggers: EventTriggers::default(),
            catalog_checks: PendingChecks::default(),
            catalog_waiters: BTreeSet::new(),
            process_ids: Default::default(),
            catalog_arrivals: BTreeMap::new(),
            observed: ObservedNodes::default(),
            position_queries: PositionQueries::default(),
            waiting_moves: WaitingMoves::default(),
            member_waits: MemberWaits::default(),
            lock_waits: LockWaits::default(),
            stalls: Stalls::default(),
            pinned_sessions: PinnedSessions::default(),
            listeners: Listeners::default(),

            cache: None,
            auth: LoginRules::default(),
            tracer: None,
            drained_percent: 0,
            ends_sessions: false,
            endpoints: HashMap::new(),
            now,
            // In shared memory, 0 means never.
            clock: WorkerClock { unix_now: 0, origin: now, origin_micros: 1 },
            time_slice: None,
            #[cfg(test)]
            forced_waits: None,
            random: Random::new(seed),
            limit_schedule: LimitSchedule::default(),
            tasks: Vec::new(),
            scratch: Scratch::default(),
            common: Endpoint::new(config, NodePolicy::AllReaders),
        }
    }

    /// Frees memory that the worker can do without. The worker calls this when the memory budget is nearly used up.
    ///
    /// The scratch buffers are always freed, because they keep the size of the largest message. The parse cache and the route
    /// cache are emptied only if together they exceed `bytes`, because all statements must then be parsed and routed again.
    pub(crate) fn limit_caches(&mut self, bytes: u64) {
        if (self.parsed_queries.memory() + self.route_cache.memory()) as u64 > bytes {
            self.parsed_queries = sql::ParseCache::new(PARSE_CACHE_SIZE);
            self.route_cache = RouteCache::default();
        }
        self.scratch = Scratch::default();
    }

    /// Replaces the configuration after a reload.
    pub fn set_config(&mut self, config: Config) {
        self.rules.set_config(&config);
        self.common = Endpoint::new(Rc::new(config), NodePolicy::AllReaders);
        self.endpoints.clear();
        self.route_cache = RouteCache::default();
    }

    /// Returns the endpoint for a user of a row in the table of databases, or of `read_only_port`; `None`: the common one.
    pub(crate) fn endpoint(
        &mut self,
        row: Option<usize>,
        user: &str,
        is_read_only: bool,
    ) -> Option<Endpoint> {
        let key = EndpointKey { row, user_mode: self.common.config.user_pool_mode(row, user), is_read_only };
        let derive = || self.common.derive(key);
        (key != EndpointKey::default()).then(|| self.endpoints.entry(key).or_insert_with(derive).clone())
    }

    /// Returns the result that `micros` had this long ago.
    pub(crate) fn micros_before(&self, age: Duration) -> u64 {
        self.micros().saturating_sub(clock::micros(age))
    }

    /// Adds to a part of the estimated gain.
    pub(crate) fn count_time(&self, kind: state::shm::GainTime, time: Duration) {
        self.segment.gain.add(self.worker, kind, time);
    }

    /// True if waiting is useless: no failover can replace the node (`DISALLOW_TO_FAILOVER`), and it is not the only one.
    pub(crate) fn is_useless_to_await(&self, node: NodeId) -> bool {
        self.common.config.backends().iter().any(|backend| backend.id == node && !backend.allow_to_failover)
            && !self.awaits_only_server()
    }

    /// True if all nodes have failed, and no check, script, member or manager can attach one again.
    pub(crate) fn has_lost_all_nodes(&self) -> bool {
        let config = &self.common.config;
        self.cluster.nodes.iter().all(|node| !node.usable && !node.detached_by_operator)
            && self.cluster.hold == QueryHold::Nothing
            && config.sr_check_user.is_empty()
            && config.failover_command.is_empty()
            && !config.use_watchdog
            && !config.has_external_manager()
    }

    /// True if there is one server, which is used again after a restart without an operator.
    pub(crate) fn awaits_only_server(&self) -> bool {
        let config = &self.common.config;
        matches!(config.backends().as_slice(), [only] if !only.allow_to_failover || config.auto_failback)
            && !config.pgpool_quirks
    }

    /// Returns the time of the current event in microseconds, on the clock that all processes share.
    pub fn micros(&self) -> u64 {
        let since = self.now.saturating_duration_since(self.clock.origin).as_micros();
        self.clock.origin_micros.saturating_add(u64::try_from(since).unwrap_or(u64::MAX))
    }

    /// True if load balancing measures the nodes. Without a choice between them, it must cost nothing.
    #[inline]
    pub(crate) fn compares_nodes(&self) -> bool {
        let routes = &self.common.routes;
        routes.must_measure_statements()
            && routes.load_balance
            && self.cluster.nodes.iter().filter(|node| node.usable).nth(1).is_some()
    }

    /// Returns the class of similar statements, if load balancing needs it.
    pub(crate) fn class(&self, query: &ParsedQuery, text: &[u8]) -> StatementClass {
        if self.compares_nodes() { query.fingerprint(text).into() } else { StatementClass::UNKNOWN }
    }
}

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
        base::sys::random::fraction(self.bits())
    }
}

/// Records duration and outcome of a statement.
#[inline]
pub(crate) fn end_measurement(shared: &WorkerState, ticket: RunningStatement, micros: u64, outcome: Outcome) {
    if let Some(model) = route::adaptive_model(&shared.segment) {
        model.end(&shared.common.routes.adaptive, shared.worker, ticket, micros, outcome, shared.micros());
    }
}

/// Removes a running statement without learning from it.
pub(crate) fn discard_measurement(shared: &WorkerState, ticket: RunningStatement) {
    if let Some(model) = route::adaptive_model(&shared.segment) {
        model.abandon(shared.worker, ticket);
    }
}
