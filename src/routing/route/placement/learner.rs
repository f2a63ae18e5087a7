//! Decides when the servers are queried, whether reads are placed, and when the homes are renewed. It does no I/O, and publishes
//! its results in shared memory.
//!
//! With data that does not fit, the rounds are these:
//!
//! | Time | The servers are asked for | State afterwards |
//! |---|---|---|
//! | 5 s | their counters of pages | `Unknown` |
//! | 10 s | the same, which shows many misses | `Measuring`: the workers take samples |
//! | 15 s | the same, the sessions that wait for the disk, and the sizes of the tables | `Active` |
//!
//! With data that fits, only the counters are queried, every 20 s. Without reads, nothing is.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::demand::{Demand, TableSize};
use super::homes::Facts;
use super::weights;
use base::types::NodeId;
use state::config::CachePlacement;
use state::shm::{BufferRow, PLACEMENT_SAMPLES, PlacementRegion, PlacementState};
use state::view::ClusterView;

/// Time between two rounds.
const ROUND: Duration = Duration::from_secs(5);
/// The same with `ai_cache_placement = always`, so that tests are short.
const FORCED_ROUND: Duration = Duration::from_secs(1);
/// Reads per second below which a round does nothing.
const MIN_READ_RATE: f64 = 50.0;
/// Pages that the servers must read for each read, on average.
const MIN_MISSES: f64 = 0.01;
/// Seconds that a miss must cost. A page from the cache of the operating system takes a tenth of this, and one from a disk more.
const MIN_MISS_TIME: f64 = 100e-6;
/// Part of the time of our statements that the misses must explain.
const MIN_WAITING_PART: f64 = 0.01;
/// Sessions that must be waiting for a page, on average. A lower number cannot be told from chance.
const MIN_WAITING_SESSIONS: f64 = 0.05;

/// What this instance has sent to a node since its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub reads: u64,
    /// Duration of all statements.
    pub micros: u64,
}

/// What a server reports.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServerCounters {
    /// Size of `shared_buffers`.
    pub buffer_bytes: u64,
    /// Sums of `blks_hit` and `blks_read` in `pg_stat_database`.
    pub hits: u64,
    pub misses: u64,
    /// Mean number of sessions that wait for a page. `None` if this was not asked, or if the user may not see it.
    pub waiting_sessions: Option<f64>,
}

/// What a round needs from the servers, apart from the counters of each.
#[derive(Debug, PartialEq)]
pub struct Questions {
    pub needs_waiting_sessions: bool,
    /// The databases whose table sizes are needed.
    pub databases: Vec<String>,
}

/// The answers to [`Questions`].
#[derive(Debug, Default)]
pub struct Answers {
    /// Only for the servers that have answered.
    pub servers: BTreeMap<NodeId, ServerCounters>,
    /// `None` for a database that has not answered.
    pub sizes: Vec<(String, Option<Vec<TableSize>>)>,
}

/// What has happened on all servers between two queries.
#[derive(Default)]
struct Interval {
    seconds: f64,
    reads: f64,
    misses: f64,
    statement_seconds: f64,
    /// Time that sessions have waited for pages. Where a server does not show it, the time of our statements is its upper limit.
    waiting_seconds: f64,
}

impl Interval {
    fn are_misses_costly(&self) -> bool {
        self.waiting_seconds >= MIN_MISS_TIME * self.misses
            && self.waiting_seconds >= MIN_WAITING_PART * self.statement_seconds
            && self.waiting_seconds >= MIN_WAITING_SESSIONS * self.seconds
    }
}

/// Learns the placement, in rounds.
pub struct Learner {
    region: PlacementRegion,
    last_round: Instant,
    /// The traffic at that time.
    traffic: BTreeMap<NodeId, Traffic>,
    /// Start of the round that has last queried the servers, and what it has found.
    last_query: Option<Instant>,
    servers: BTreeMap<NodeId, (ServerCounters, Traffic)>,
    /// The shared buffers of each node, also while it is down.
    buffer_bytes: BTreeMap<NodeId, u64>,
    demand: Demand,
    /// The facts from which the published homes were computed.
    basis: Facts,
}

impl Learner {
    /// Creates a learner that continues in the published state.
    pub fn new(region: PlacementRegion, now: Instant) -> Learner {
        Learner {
            region,
            last_round: now,
            traffic: BTreeMap::new(),
            last_query: None,
            servers: BTreeMap::new(),
            buffer_bytes: BTreeMap::new(),
            demand: Demand::default(),
            basis: Facts::default(),
        }
    }

    /// True if it is time for [`Learner::begin_round`].
    pub fn is_due(&self, mode: CachePlacement, now: Instant) -> bool {
        now >= self.last_round + if mode == CachePlacement::Always { FORCED_ROUND } else { ROUND }
    }

    /// Takes the new samples. If this returns questions, their answers must be passed to [`Learner::end_round`].
    pub fn begin_round(
        &mut self,
        mode: CachePlacement,
        traffic: BTreeMap<NodeId, Traffic>,
        now: Instant,
    ) -> Option<Questions> {
        let sum = |traffic: &BTreeMap<NodeId, Traffic>| traffic.values().map(|it| it.reads).sum::<u64>();
        let reads = sum(&traffic).saturating_sub(sum(&self.traffic));
        let round = now - std::mem::replace(&mut self.last_round, now);
        self.traffic = traffic;
        self.region.set_stride(reads.div_ceil(PLACEMENT_SAMPLES as u64));

        // A placement outlasts a quiet night, because the caches do. Only the hit rates become unknown.
        let is_quiet = (reads as f64) < MIN_READ_RATE * round.as_secs_f64();
        if mode == CachePlacement::Off || (is_quiet && self.region.state() != PlacementState::Active) {
            self.region.set_state(PlacementState::Unknown);
        }
        if mode == CachePlacement::Off || is_quiet {
            self.publish_buffers(BTreeMap::new());
            self.last_query = None;
            return None;
        }

        let state = if mode == CachePlacement::Always { PlacementState::Active } else { self.region.state() };
        if matches!(state, PlacementState::Measuring | PlacementState::Active) {
            self.demand.add(&self.region.take_samples());
        } else {
            self.demand = Demand::default();
        }
        let databases = self.demand.databases_to_query(now);
        let rounds = match state {
            PlacementState::Unknown | PlacementState::Measuring => 1,
            PlacementState::Active => 2,
            PlacementState::FewMisses => 4,
            PlacementState::CheapMisses | PlacementState::Fits | PlacementState::NoChoice => 6,
        };
        let is_due = self.last_query.is_none_or(|last| now + round / 2 >= last + round * rounds);
        (is_due || !databases.is_empty())
            .then_some(Questions { needs_waiting_sessions: state == PlacementState::Measuring, databases })
    }

    /// Decides by the answers of the servers, and publishes the result.
    pub fn end_round(&mut self, mode: CachePlacement, cluster: &ClusterView, answers: Answers) {
        for (database, sizes) in answers.sizes {
            self.demand.set_sizes(database, sizes, self.last_round);
        }
        self.buffer_bytes.extend(answers.servers.iter().map(|(node, it)| (*node, it.buffer_bytes)));
        let interval = self.publish_buffers(answers.servers);
        let buffers = weights(cluster).filter_map(|(node, _)| self.buffer_bytes.get(&node)).min();
        let Some(&buffers) = buffers else { return };
        let facts = Facts {
            groups: self.demand.groups(),
            weights: weights(cluster).collect(),
            buffers: buffers as f64,
        };

        let former = self.region.state();
        let state = match former {
            _ if mode == CachePlacement::Off => return,
            _ if mode == CachePlacement::Always => PlacementState::Active,
            // For example, the servers have only been warming up, or the misses are those of VACUUM.
            PlacementState::Measuring | PlacementState::Active
                if self.demand.knows_sizes() && facts.fits_one_server() =>
            {
                PlacementState::Fits
            }
            // Few misses are the success of the placement, and no reason to end it.
            PlacementState::Active => PlacementState::Active,
            _ if interval.reads == 0.0 => PlacementState::Unknown,
            _ if interval.misses < MIN_MISSES * interval.reads => PlacementState::FewMisses,
            PlacementState::Measuring if self.demand.is_empty() => PlacementState::NoChoice,
            PlacementState::Measuring if interval.are_misses_costly() => PlacementState::Active,
            PlacementState::Measuring => PlacementState::CheapMisses,
            _ => PlacementState::Measuring,
        };

        if state == PlacementState::Active {
            if former != state || facts.differs_from(&self.basis) {
                self.region.set_homes(facts.homes().into_iter());
                self.basis = facts;
            }
            self.region.set_groups(self.demand.rows());
        }
        self.region.set_state(state);
    }

    /// Compares the counters of the servers with their last ones, publishes the differences, and returns their sum.
    fn publish_buffers(&mut self, servers: BTreeMap<NodeId, ServerCounters>) -> Interval {
        let seconds =
            self.last_query.replace(self.last_round).map_or(0.0, |it| (self.last_round - it).as_secs_f64());
        let mut interval = Interval { seconds, ..Interval::default() };
        let former = std::mem::take(&mut self.servers);
        for node in former.keys().filter(|node| !servers.contains_key(node)) {
            self.region.set_buffers(*node, &BufferRow::default());
        }
        for (node, new) in servers {
            let traffic = self.traffic.get(&node).copied().unwrap_or_default();
            self.servers.insert(node, (new, traffic));
            let mut row = BufferRow { bytes: new.buffer_bytes, ..BufferRow::default() };
            // A crash or `pg_stat_reset()` sets the counters back.
            if let Some((old, old_traffic)) = former.get(&node)
                && let Some(hits) = new.hits.checked_sub(old.hits)
                && let Some(misses) = new.misses.checked_sub(old.misses)
            {
                row =
                    BufferRow { hits, misses, reads: traffic.reads.saturating_sub(old_traffic.reads), ..row };
                let statement_seconds = traffic.micros.saturating_sub(old_traffic.micros) as f64 / 1e6;
                interval.reads += row.reads as f64;
                interval.misses += misses as f64;
                interval.statement_seconds += statement_seconds;
                interval.waiting_seconds += new.waiting_sessions.map_or(statement_seconds, |it| it * seconds);
            }
            self.region.set_buffers(node, &row);
        }
        interval
    }
}
