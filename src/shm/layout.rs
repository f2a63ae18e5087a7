//! Offsets of all rows in the segment, in 64-bit words.
//!
//! ```text
//! row       count                       content                                   written by
//! head                                  start time, primary, hold, pause, events  supervisor
//!                                       generation, sessions started, failures    any process, atomically
//!                                       recovery                                  process that recovers a node
//!                                       leader named by an external manager       discovery
//!                                       write lease                               watchdog
//!                                       secret of the login throttle              once, at startup
//!                                       newest turn of the snapshot lock          any worker
//!                                       catalog epochs                            any worker that runs DDL
//! marks     × epochs × 64               epoch of the last DDL for some names      any (`fetch_max`)
//! directory × catalog_entries           cell ModelRow                             catalog process
//! models    × catalog_words             images of `catalog::model`                catalog process
//! replayed  × nodes                     LSN, commit, primary, epoch, goal         any process
//! tables    × slots of the commit log   write time, commit, uncertain until       any process
//! gate      × workers                   turns held, turns awaited                 that worker
//! rules     × workers                   counts by rule and by obstacle            that worker
//! events    × rings × EVENTS            cell EventRow                             supervisor
//! files                                 cell ConfigFilesRow                       supervisor
//! refusal                               cell RefusalRow                           supervisor
//! mqtt                                  cell MqttRow                              MQTT process
//! recovery                              cell RecoveryRow                          process that recovers a node
//! guesses   × GUESSES                   end of the login throttle                 any worker
//! logins    × LOGIN_SETS                accepted logins, claim, wrong password    any worker
//! keys      × KEYS                      cell KeyRow                               any (`seqlock::try_write`)
//! watchdog                              cell WatchdogRow                          watchdog
//! members   × MAX_MEMBERS               cell MemberRow                            watchdog
//! holds     × HOLDS                     cell DatabaseHold                         supervisor
//! limits    × STATEMENT_RULES           cell StatementRule                        supervisor
//! permits   × STATEMENT_RULES × workers rule ID, each RuleCount                   that worker
//! fetched   × SHARED_RESULTS            owner, claim, last use, cell with a text  process with the claim
//! channel                               see `peers`                               channel; markers: any process
//! nodes     × nodes                     status, weight, cell NodeState            supervisor
//!                                       cell Probe                                replication check
//!                                       cell HealthRow, suspect                   health check of that node
//!                                       time until which the disk counts as full  any worker
//! workers   × workers                   sessions used, quiet, pause quiet,        that worker
//!                                       cell WorkerRow
//! memory    × (workers + 1)             see `memory_use`                          that worker; REST API
//! sessions  × workers × sessions        status, cancel pid, compact cell          that worker
//!                                       SessionRow, cell StatementRow
//! rare      × workers × sessions        end of long SessionRows, cell WaitRow     that worker
//! pools     × workers × nodes × pools   cell PoolRow                              that worker
//! counters  × workers × nodes           pools used, counters                      that worker
//! traffic   × workers                   rows used, times of copies,               that worker
//!                                       latency × nodes, (cell TrafficKey,
//!                                       totals, counts × nodes, copies) × ROWS
//! tracked   × workers × statements      see `statement_table`                     that worker
//! learned                               see `route::adaptive::layout`             any worker
//! results                               counters, index, ring; see `result_store` any worker
//! ```
//! Unused rows, including those reserved for nodes that a reload may add, are never touched and take no
//! physical memory.
#![forbid(unsafe_code)]

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::catalog::MARKS;
use super::commit_log::FIRST_TABLE_PLACE;
use super::counters::COUNTERS;
use super::database_holds::DatabaseHold;
use super::encoding::ShmEncode;
use super::failures::{ConfigFilesRow, CountedFailure, RefusalRow};
use super::memory_use;
use super::recent_logins::SET_WORDS;
use super::routing_stats::ROUTING_WORDS;
use super::rows::{
    EventRow, FailoverReason, HealthRow, KeyRow, ModelRow, MqttRow, NodeState, PoolRow, Probe, RecoveryRow,
    Ring, SessionRow, StatementRow, TrafficKey, WaitRow, WorkerRow,
};
use super::seqlock::{self, size};
use super::statement_rules::{self, StatementRule};
use super::statement_stats;
use super::statement_table::ROW_WORDS;
use super::watchdog::{MAX_MEMBERS, MemberRow, WatchdogRow};

/// Number of rows of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sizes {
    /// Worker processes (`num_init_children`).
    pub workers: usize,
    /// Sessions of one worker (`sessions_per_child`).
    pub sessions_per_worker: usize,
    /// Pool slots of one worker (`max_pool` × sessions); each has a row for every node.
    pub pools_per_worker: usize,
    /// Backend nodes.
    pub nodes: usize,
    /// Databases with a model of their catalog.
    pub catalog_entries: usize,
    /// Words for these models.
    #[serde(default)]
    pub catalog_words: usize,
    /// Slots for write times of tables; tables with the same hash share a slot.
    pub tables: usize,
    /// Rows of one worker for statistics by statement.
    #[serde(default)]
    pub statements: usize,
    /// Words for the statistics of adaptive load balancing.
    pub adaptive_words: usize,
    /// Slots of the query cache's index, and words of its ring; the cache is off if `result_words` is 0.
    pub result_slots: usize,
    pub result_words: usize,
    /// Results are stored in memcached: the segment has only their counters.
    pub results_in_memcached: bool,
}

pub(super) const STARTED_AT: usize = 0;
pub(super) const GENERATION: usize = 1;
/// Node number of the primary plus one; 0 if there is none.
pub(super) const PRIMARY: usize = 2;

/// Number of the last commit reported to a client.
pub(super) const COMMITS: usize = 3;
/// Last commit that is known to be covered by `KNOWN_LSN`, together with all earlier ones.
pub(super) const KNOWN_COMMITS: usize = 4;
/// Newest known LSN of the primary.
pub(super) const KNOWN_LSN: usize = 5;
/// Start time of the program (CLOCK_MONOTONIC).
pub(super) const STARTED_MICROS: usize = 6;
/// Kind of the current hold and its number.
pub(super) const HOLD: usize = 7;

/// Sessions started so far; the source of session numbers.
pub(super) const SESSIONS_BEGUN: usize = 8;

/// Number of the last PAUSE or RESUME: odd while paused.
pub(super) const PAUSE: usize = 9;

/// Number of primary changes, including the first primary.
pub(super) const PRIMARY_CHANGES: usize = 10;
/// Process that runs an online recovery, see [`RecoveryOwner`](super::RecoveryBy); 0 if none does.
pub(super) const RECOVERY: usize = 11;
/// Secret of the hash from client addresses to throttle entries.
pub(super) const THROTTLE_SECRET: usize = 12;
/// Newest turn of the snapshot lock.
pub(super) const NEWEST_TURN: usize = 13;
/// 1 if the programs before an upgrade have ended, so that their segments count no more.
pub(super) const FORMER_ENDED: usize = 14;
/// Leader named by an external manager, see [`Leadership`](super::Leadership).
pub(super) const LEADERSHIP: usize = 15;
/// Number of the last event of each ring.
const LAST_EVENTS_AT: usize = 16;
/// Failovers by reason.
const FAILOVERS_AT: usize = LAST_EVENTS_AT + Ring::ALL.len();

/// Number of failures of each kind.
const FAILURES_AT: usize = FAILOVERS_AT + FailoverReason::ALL.len();

/// Number of traced statements that were sent to the collector, then of those that were dropped.
pub(super) const SPANS: usize = FAILURES_AT + CountedFailure::COUNT;

/// 1 while the sessions are being closed for a shutdown.
pub(super) const DRAINING: usize = SPANS + 2;

/// Process ID of the program that an upgrade has started; 0: none.
pub(super) const SUCCESSOR: usize = DRAINING + 1;

/// Number of the last commit with writes; other numbers only mark a time.
pub(super) const LAST_WRITE: usize = SUCCESSOR + 1;
/// Commit number before which a commit may not have waited for synchronous standbys.
pub(super) const UNCONFIRMED: usize = LAST_WRITE + 1;
/// Time at which a client has last terminated the processes that a query finds, and the next session number then.
pub(super) const MASS_TERMINATION: usize = UNCONFIRMED + 1;

/// Words of [`super::lease`].
pub(super) const LEASE_AT: usize = MASS_TERMINATION + 2;
/// Words of [`super::cluster_move`].
pub(super) const MOVE_AT: usize = LEASE_AT + super::lease::WORDS;

const EPOCHS_AT: usize = MOVE_AT + super::cluster_move::WORDS;
/// Catalog epochs; databases with the same hash share one.
pub(super) const EPOCHS: usize = 64;

/// Events kept in each ring.
pub(super) const EVENTS: usize = 1024;
const EVENTS_AT: usize = EPOCHS_AT + EPOCHS;

const RECOVERED_AT: usize = EVENTS_AT + Ring::ALL.len() * EVENTS * size::<EventRow>();
const CONFIG_FILES_AT: usize = RECOVERED_AT + size::<RecoveryRow>();
const REFUSAL_AT: usize = CONFIG_FILES_AT + size::<ConfigFilesRow>();
const MQTT_AT: usize = REFUSAL_AT + size::<RefusalRow>();
const GUESSES_AT: usize = MQTT_AT + size::<MqttRow>();
/// Too many to fill: entries expire faster than so many failed logins can be checked.
pub(super) const THROTTLE_SLOTS: usize = 32_768;
const LOGINS_AT: usize = GUESSES_AT + THROTTLE_SLOTS;
/// For some thousand pairs of user and database.
const LOGIN_SETS: usize = 2048;
const KEYS_AT: usize = LOGINS_AT + LOGIN_SETS * SET_WORDS;
/// Slots of the SCRAM key cache, for some thousand users. Colliding keys are only derived more often.
const KEYS: usize = 4096;
const WATCHDOG_AT: usize = KEYS_AT + KEYS * size::<KeyRow>();
const MEMBERS_AT: usize = WATCHDOG_AT + size::<WatchdogRow>();
const HOLDS_AT: usize = MEMBERS_AT + MAX_MEMBERS * size::<MemberRow>();
/// Maximum number of paused or disabled databases.
pub(super) const HOLDS: usize = 64;
const STATEMENT_RULES_AT: usize = HOLDS_AT + HOLDS * size::<DatabaseHold>();
/// Maximum number of rules for statements.
pub(super) const STATEMENT_RULES: usize = 64;
const SHARED_RESULTS_AT: usize = STATEMENT_RULES_AT + STATEMENT_RULES * size::<StatementRule>();
/// Logins that use `backend_password_command`, and OAuth providers.
pub(super) const SHARED_RESULTS: usize = 256;
/// Words of a result: version, length, owner, 16 KiB of text.
pub(super) const SHARED_RESULT_CELL: usize = 3 + 2048;
const SHARED_RESULT: usize = 3 + SHARED_RESULT_CELL;
pub(super) const CHANNEL_AT: usize = SHARED_RESULTS_AT + SHARED_RESULTS * SHARED_RESULT;
const HEAD: usize = super::peers::END;
const NODE: usize = 2 + size::<NodeState>() + size::<Probe>() + size::<HealthRow>() + 2;
const WORKER: usize = 3 + size::<WorkerRow>();
const COUNTER_WORDS: usize = 1 + COUNTERS;
/// Words of a `tables` row; each is read and written on its own, without a seqlock.
const TRIPLE: usize = 3;
/// Words of a `replayed` row; each is read and written on its own, without a seqlock.
const REPLAYED_WORDS: usize = 6;
const GATE_WORDS: usize = 4;
/// Words before the traffic of a worker: number of rows, and times of their copies.
const TRAFFIC_HEAD: usize = 1 + statement_stats::COPIES;
/// Words of a CPU cache line.
const CACHE_LINE: usize = 8;
/// Words of a compact `SessionRow` that lie next to the other rows; only long names need more.
const SESSION_HEAD: usize = 25;
const SESSION: usize = 2 + SESSION_HEAD + size::<StatementRow>() + 1;
const SESSION_REST: usize = seqlock::compact_size::<SessionRow>() - SESSION_HEAD;
const RARE: usize = SESSION_REST + size::<WaitRow>();

/// Identifies the format of the rows that a program reads after an upgrade in the segment of the former one.
pub fn format_id() -> u64 {
    let mut hasher = DefaultHasher::new();
    [HEAD, NODE, WORKER, SESSION, RARE, size::<PoolRow>(), COUNTER_WORDS].hash(&mut hasher);
    [memory_use::WORDS, statement_stats::ROWS].hash(&mut hasher);
    [WorkerRow::FIELDS, SessionRow::FIELDS, PoolRow::FIELDS].hash(&mut hasher);
    hasher.finish()
}

/// Offsets of the tables for given sizes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    sizes: Sizes,
    workers: usize,
    sessions: usize,
    rare: usize,
    pools: usize,
    counters: usize,
    marks: usize,
    replayed: usize,
    tables: usize,
    gate: usize,
    permits: usize,
    rules: usize,
    traffic: usize,
    tracked: usize,
    learned: usize,
    results: usize,
    /// Words of the whole segment.
    pub(super) total: usize,
}

impl Layout {
    /// Returns `None` if the sizes exceed the address space.
    pub(super) fn new(sizes: Sizes) -> Option<Layout> {
        let table = |start: usize, width: usize, counts: &[usize]| {
            counts.iter().try_fold(width, |words, count| words.checked_mul(*count))?.checked_add(start)
        };
        let workers = table(HEAD, NODE, &[sizes.nodes])?;
        let memory = table(workers, WORKER, &[sizes.workers])?;
        let sessions = table(memory, memory_use::WORDS, &[sizes.workers.checked_add(1)?])?;
        let rare = table(sessions, SESSION, &[sizes.workers, sizes.sessions_per_worker])?;
        let pools = table(rare, RARE, &[sizes.workers, sizes.sessions_per_worker])?;
        let counters =
            table(pools, size::<PoolRow>(), &[sizes.workers, sizes.pools_per_worker, sizes.nodes])?;
        let marks = table(counters, COUNTER_WORDS, &[sizes.workers, sizes.nodes])?;
        let directory = table(marks, MARKS, &[EPOCHS])?;
        let models = table(directory, size::<ModelRow>(), &[sizes.catalog_entries])?;
        let replayed = models.checked_add(sizes.catalog_words)?;
        let tables = table(replayed, REPLAYED_WORDS, &[sizes.nodes])?;
        let gate = table(tables, TRIPLE, &[sizes.tables.checked_add(FIRST_TABLE_PLACE)?])?;
        let permits = table(gate, GATE_WORDS, &[sizes.workers])?;
        let rules = table(permits, statement_rules::COUNT_WORDS, &[STATEMENT_RULES, sizes.workers])?;
        let traffic = table(rules, ROUTING_WORDS, &[sizes.workers])?;
        let rows = table(0, traffic_row(sizes.nodes)?, &[statement_stats::ROWS])?;
        let of_worker =
            table(TRAFFIC_HEAD, statement_stats::LATENCY_CLASSES, &[sizes.nodes])?.checked_add(rows)?;
        let tracked = table(traffic, of_worker, &[sizes.workers])?;
        let learned =
            table(tracked, ROW_WORDS.checked_add(sizes.nodes)?, &[sizes.workers, sizes.statements])?
                .checked_next_multiple_of(CACHE_LINE)?;
        let results = learned.checked_add(sizes.adaptive_words)?.checked_next_multiple_of(CACHE_LINE)?;
        let kept = match sizes.result_words {
            0 if sizes.results_in_memcached => CACHE_LINE,
            0 => 0,
            words => words.checked_add(sizes.result_slots)?.checked_add(CACHE_LINE)?,
        };
        let total = results.checked_add(kept)?;
        Some(Layout {
            sizes,
            workers,
            sessions,
            rare,
            pools,
            counters,
            marks,
            replayed,
            tables,
            gate,
            permits,
            rules,
            traffic,
            tracked,
            learned,
            results,
            total,
        })
    }

    /// Number of failovers for this reason.
    pub(super) fn failovers(&self, reason: FailoverReason) -> usize {
        FAILOVERS_AT + reason as usize
    }

    /// Number of failures of this kind.
    pub(super) fn failures(&self, failure: CountedFailure) -> usize {
        FAILURES_AT + failure as usize
    }

    /// State of the configuration files.
    pub(super) fn config_files(&self) -> Option<Range<usize>> {
        cell::<ConfigFilesRow>(CONFIG_FILES_AT)
    }

    pub(super) fn epoch(&self, index: usize) -> Option<usize> {
        (index < EPOCHS).then_some(EPOCHS_AT + index)
    }

    /// Number of the last event of a ring.
    pub(super) fn last_event(&self, ring: Ring) -> usize {
        LAST_EVENTS_AT + ring as usize
    }

    /// Slot of event `number`; a later event may have overwritten it.
    pub(super) fn event(&self, ring: Ring, number: u64) -> Option<Range<usize>> {
        let place = usize::try_from(number % EVENTS as u64).ok()?;
        cell::<EventRow>(EVENTS_AT + (ring as usize * EVENTS + place) * size::<EventRow>())
    }

    /// Why no standby is promoted.
    pub(super) fn refusal(&self) -> Option<Range<usize>> {
        cell::<RefusalRow>(REFUSAL_AT)
    }

    /// Status of the MQTT process.
    pub(super) fn mqtt(&self) -> Option<Range<usize>> {
        cell::<MqttRow>(MQTT_AT)
    }

    /// Status of the watchdog.
    pub(super) fn watchdog(&self) -> Option<Range<usize>> {
        cell::<WatchdogRow>(WATCHDOG_AT)
    }

    /// A member of the watchdog cluster.
    pub(super) fn member(&self, id: usize) -> Option<Range<usize>> {
        (id < MAX_MEMBERS).then_some(())?;
        cell::<MemberRow>(MEMBERS_AT + id * size::<MemberRow>())
    }

    /// A paused or disabled database.
    pub(super) fn database_hold(&self, index: usize) -> Option<Range<usize>> {
        (index < HOLDS).then_some(())?;
        cell::<DatabaseHold>(HOLDS_AT + index * size::<DatabaseHold>())
    }

    /// Counts of a worker for the rule in this row.
    pub(super) fn rule_counts(&self, worker: usize, row: usize) -> Option<Range<usize>> {
        (worker < self.sizes.workers && row < STATEMENT_RULES).then_some(())?;
        let start = self.permits + (row * self.sizes.workers + worker) * statement_rules::COUNT_WORDS;
        Some(start..start + statement_rules::COUNT_WORDS)
    }

    /// A rule for statements.
    pub(super) fn statement_rule(&self, index: usize) -> Option<Range<usize>> {
        (index < STATEMENT_RULES).then_some(())?;
        cell::<StatementRule>(STATEMENT_RULES_AT + index * size::<StatementRule>())
    }

    /// Hash of the login or provider that has this slot.
    pub(super) fn result_owner(&self, slot: usize) -> Option<usize> {
        (slot < SHARED_RESULTS).then_some(SHARED_RESULTS_AT + slot * SHARED_RESULT)
    }

    /// Time until which a process fetches the result for this slot.
    pub(super) fn result_claim(&self, slot: usize) -> Option<usize> {
        Some(self.result_owner(slot)? + 1)
    }

    /// Time at which the owner has last asked for this slot.
    pub(super) fn result_used_at(&self, slot: usize) -> Option<usize> {
        Some(self.result_claim(slot)? + 1)
    }

    /// The fetched result.
    pub(super) fn shared_result(&self, slot: usize) -> Option<Range<usize>> {
        let start = self.result_used_at(slot)? + 1;
        Some(start..start + SHARED_RESULT_CELL)
    }

    /// The last online recovery.
    pub(super) fn last_recovery(&self) -> Option<Range<usize>> {
        cell::<RecoveryRow>(RECOVERED_AT)
    }

    /// Time until which failed logins of an address count.
    pub(super) fn throttle_entry(&self, index: usize) -> Option<usize> {
        (index < THROTTLE_SLOTS).then_some(GUESSES_AT + index)
    }

    /// A word of the set of recent logins to which this hash belongs.
    pub(super) fn login_word(&self, hash: u64, word: usize) -> Option<usize> {
        let set = usize::try_from(hash % LOGIN_SETS as u64).ok()?;
        (word < SET_WORDS).then_some(LOGINS_AT + set * SET_WORDS + word)
    }

    /// Slot of the key with this name; another key may occupy it.
    pub(super) fn key(&self, [place, ..]: [u64; 4]) -> Option<Range<usize>> {
        let index = usize::try_from(place % KEYS as u64).ok()?;
        cell::<KeyRow>(KEYS_AT + index * size::<KeyRow>())
    }

    /// Marks of the names that DDL has changed in the databases with this epoch.
    pub(super) fn name_marks(&self, place: usize) -> Option<Range<usize>> {
        (place < EPOCHS).then(|| self.marks + place * MARKS..self.marks + (place + 1) * MARKS)
    }

    pub(super) fn models(&self) -> Range<usize> {
        self.replayed - self.sizes.catalog_words..self.replayed
    }

    pub(super) fn catalog_entry(&self, index: usize) -> Option<Range<usize>> {
        (index < self.sizes.catalog_entries).then_some(())?;
        cell::<ModelRow>(self.marks + EPOCHS * MARKS + index * size::<ModelRow>())
    }

    /// LSN that a node has replayed.
    ///
    /// Followed by its last commit and by the value of `PRIMARY_CHANGES` when it was seen to stream from the
    /// primary. Then its replay epoch, and the LSN and commit that it must reach next.
    pub(super) fn replayed(&self, node: usize) -> Option<usize> {
        (node < self.sizes.nodes).then(|| self.replayed + node * REPLAYED_WORDS)
    }

    /// Last write time in a slot of the commit log.
    ///
    /// Followed by its last commit and by the time until which an abandoned statement may still write it.
    pub(super) fn written(&self, table: usize) -> Option<usize> {
        (table < FIRST_TABLE_PLACE + self.sizes.tables).then(|| self.tables + table * TRIPLE)
    }

    /// Turns of the snapshot lock that a worker's sessions hold or wait for.
    pub(super) fn snapshot_lock(&self, worker: usize) -> Option<Range<usize>> {
        let start = self.gate + worker * GATE_WORDS;
        (worker < self.sizes.workers).then_some(start..start + GATE_WORDS)
    }

    /// Statistics of a statement.
    pub(super) fn statement(&self, worker: usize, row: usize) -> Option<Range<usize>> {
        let Sizes { workers, statements, nodes, .. } = self.sizes;
        let start = self.tracked + (worker * statements + row) * (ROW_WORDS + nodes);
        (worker < workers && row < statements).then_some(start..start + ROW_WORDS + nodes)
    }

    /// Counts of a worker by routing rule and by obstacle.
    pub(super) fn routing_counts(&self, worker: usize) -> Option<Range<usize>> {
        let start = self.rules + worker * ROUTING_WORDS;
        (worker < self.sizes.workers).then_some(start..start + ROUTING_WORDS)
    }

    pub(super) fn node_status(&self, id: usize) -> Option<usize> {
        (id < self.sizes.nodes).then(|| HEAD + id * NODE)
    }

    pub(super) fn node_state(&self, id: usize) -> Option<Range<usize>> {
        cell::<NodeState>(self.weight(id)? + 1)
    }

    /// Load balance weight set by an operator.
    pub(super) fn weight(&self, id: usize) -> Option<usize> {
        Some(self.node_status(id)? + 1)
    }

    pub(super) fn probe(&self, id: usize) -> Option<Range<usize>> {
        cell::<Probe>(self.node_state(id)?.end)
    }

    pub(super) fn health(&self, id: usize) -> Option<Range<usize>> {
        cell::<HealthRow>(self.probe(id)?.end)
    }

    /// 1 if the node is suspect.
    pub(super) fn suspect(&self, id: usize) -> Option<usize> {
        Some(self.health(id)?.end)
    }

    /// Time until which the disk of the node counts as full.
    pub(super) fn full_disk_until(&self, id: usize) -> Option<usize> {
        Some(self.suspect(id)? + 1)
    }

    pub(super) fn worker(&self, worker: usize) -> Option<Range<usize>> {
        cell::<WorkerRow>(self.drained_pause(worker)? + 1)
    }

    /// Memory that a worker or the REST API uses.
    pub(super) fn memory_use(&self, row: usize) -> Option<Range<usize>> {
        let start = self.workers + self.sizes.workers * WORKER + row * memory_use::WORDS;
        (row <= self.sizes.workers).then_some(start..start + memory_use::WORDS)
    }

    /// Number of the last pause for which the worker has no older transaction left.
    pub(super) fn drained_pause(&self, worker: usize) -> Option<usize> {
        Some(self.drained_hold(worker)? + 1)
    }

    /// Number of the last hold for which the worker has no older transaction left.
    pub(super) fn drained_hold(&self, worker: usize) -> Option<usize> {
        Some(self.sessions_used(worker)? + 1)
    }

    /// Number of session rows that a worker has ever written; the rows after them are empty.
    pub(super) fn sessions_used(&self, worker: usize) -> Option<usize> {
        (worker < self.sizes.workers).then(|| self.workers + worker * WORKER)
    }

    /// Number of pool rows that a worker has ever written for a node. Not next to the rows, so that reading
    /// it for an unused node does not allocate a page of rows.
    pub(super) fn pools_used(&self, worker: usize, node: usize) -> Option<usize> {
        Some(self.counters(worker, node)?.start - 1)
    }

    /// Number of a session among those of all workers.
    fn session_index(&self, worker: usize, slot: usize) -> Option<usize> {
        let per_worker = self.sizes.sessions_per_worker;
        (worker < self.sizes.workers && slot < per_worker).then(|| worker * per_worker + slot)
    }

    pub(super) fn session_status(&self, worker: usize, slot: usize) -> Option<usize> {
        Some(self.sessions + self.session_index(worker, slot)? * SESSION)
    }

    pub(super) fn session_cancel_pid(&self, worker: usize, slot: usize) -> Option<usize> {
        Some(self.session_status(worker, slot)? + 1)
    }

    /// First part of a `SessionRow`.
    pub(super) fn session(&self, worker: usize, slot: usize) -> Option<Range<usize>> {
        let start = self.session_status(worker, slot)? + 2;
        Some(start..start + SESSION_HEAD)
    }

    /// Rest of a `SessionRow`. Most sessions never use it, nor the `WaitRow` after it, so that these take no memory.
    pub(super) fn session_rest(&self, worker: usize, slot: usize) -> Option<Range<usize>> {
        let start = self.rare + self.session_index(worker, slot)? * RARE;
        Some(start..start + SESSION_REST)
    }

    /// The statement that a session waits with.
    pub(super) fn session_wait(&self, worker: usize, slot: usize) -> Option<Range<usize>> {
        cell::<WaitRow>(self.session_rest(worker, slot)?.end)
    }

    pub(super) fn session_statement(&self, worker: usize, slot: usize) -> Option<Range<usize>> {
        cell::<StatementRow>(self.session(worker, slot)?.end)
    }

    pub(super) fn session_fingerprint(&self, worker: usize, slot: usize) -> Option<usize> {
        Some(self.session_status(worker, slot)? + SESSION - 1)
    }

    pub(super) fn pool(&self, worker: usize, pool: usize, node: usize) -> Option<Range<usize>> {
        let Sizes { workers, pools_per_worker, nodes, .. } = self.sizes;
        (worker < workers && pool < pools_per_worker && node < nodes).then_some(())?;
        let row = (worker * nodes + node) * pools_per_worker + pool;
        cell::<PoolRow>(self.pools + row * size::<PoolRow>())
    }

    /// The first `count` pool rows of a worker for a node.
    pub(super) fn pools(&self, worker: usize, node: usize, count: usize) -> Option<Range<usize>> {
        let Range { start, .. } = self.pool(worker, 0, node)?;
        Some(start..start + count.min(self.sizes.pools_per_worker) * size::<PoolRow>())
    }

    pub(super) fn counters(&self, worker: usize, node: usize) -> Option<Range<usize>> {
        let Sizes { workers, nodes, .. } = self.sizes;
        (worker < workers && node < nodes).then_some(())?;
        let start = self.counters + (worker * nodes + node) * COUNTER_WORDS + 1;
        Some(start..start + COUNTERS)
    }

    /// Number of traffic rows that a worker uses.
    pub(super) fn traffic_used(&self, worker: usize) -> Option<usize> {
        let Sizes { workers, nodes, .. } = self.sizes;
        // Cannot overflow: `new` has computed the same.
        let rows = statement_stats::ROWS * traffic_row(nodes)?;
        let of_worker = TRAFFIC_HEAD + nodes * statement_stats::LATENCY_CLASSES + rows;
        (worker < workers).then(|| self.traffic + worker * of_worker)
    }

    /// Time at which the traffic rows of a worker were copied.
    pub(super) fn traffic_copied_at(&self, worker: usize, copy: usize) -> Option<usize> {
        (copy < statement_stats::COPIES).then_some(())?;
        Some(self.traffic_used(worker)? + 1 + copy)
    }

    /// Statement latency histogram of a node.
    pub(super) fn latency(&self, worker: usize, node: usize) -> Option<Range<usize>> {
        (node < self.sizes.nodes).then_some(())?;
        let start = self.traffic_used(worker)? + TRAFFIC_HEAD + node * statement_stats::LATENCY_CLASSES;
        Some(start..start + statement_stats::LATENCY_CLASSES)
    }

    /// Statement latency histograms of all nodes.
    pub(super) fn latencies(&self, worker: usize) -> Option<Range<usize>> {
        let start = self.traffic_used(worker)? + TRAFFIC_HEAD;
        Some(start..start + self.sizes.nodes * statement_stats::LATENCY_CLASSES)
    }

    /// User and database of a traffic row.
    pub(super) fn traffic_key(&self, worker: usize, row: usize) -> Option<Range<usize>> {
        let nodes = self.sizes.nodes;
        (row < statement_stats::ROWS).then_some(())?;
        let rows = self.traffic_used(worker)? + TRAFFIC_HEAD + nodes * statement_stats::LATENCY_CLASSES;
        cell::<TrafficKey>(rows + row * traffic_row(nodes)?)
    }

    /// Totals of a traffic row, and its counts for all nodes.
    pub(super) fn traffic_of_row(&self, worker: usize, row: usize) -> Option<Range<usize>> {
        let start = self.traffic_key(worker, row)?.end;
        Some(start..start + statement_stats::NODES_AT + self.sizes.nodes * statement_stats::COUNTS)
    }

    /// A copy of the totals of a traffic row.
    pub(super) fn traffic_copy(&self, worker: usize, row: usize, copy: usize) -> Option<Range<usize>> {
        (copy < statement_stats::COPIES).then_some(())?;
        let start = self.traffic_of_row(worker, row)?.end + copy * statement_stats::COPY;
        Some(start..start + statement_stats::COPY)
    }

    /// Counts of a traffic row for a node.
    pub(super) fn traffic(&self, worker: usize, row: usize, node: usize) -> Option<Range<usize>> {
        (node < self.sizes.nodes).then_some(())?;
        let start = self.traffic_of_row(worker, row)?.start
            + statement_stats::NODES_AT
            + node * statement_stats::COUNTS;
        Some(start..start + statement_stats::COUNTS)
    }

    /// Statistics of adaptive load balancing.
    pub(super) fn adaptive(&self) -> Range<usize> {
        self.learned..self.learned + self.sizes.adaptive_words
    }

    /// Counters, index and ring of the query cache; empty if it is off.
    pub(super) fn results(&self) -> [Range<usize>; 3] {
        let counts = self.results..(self.results + CACHE_LINE).min(self.total);
        let index = counts.end..(counts.end + self.sizes.result_slots).min(self.total);
        [counts, index.clone(), index.end..self.total]
    }
}

/// Words of a traffic row.
fn traffic_row(nodes: usize) -> Option<usize> {
    let fixed =
        size::<TrafficKey>() + statement_stats::NODES_AT + statement_stats::COPIES * statement_stats::COPY;
    nodes.checked_mul(statement_stats::COUNTS)?.checked_add(fixed)
}

fn cell<T: super::encoding::ShmEncode>(start: usize) -> Option<Range<usize>> {
    Some(start..start + size::<T>())
}

#[cfg(test)]
mod tests {
    use strum::IntoEnumIterator;

    use super::*;

    #[test]
    fn rows_fill_the_segment_without_gap_or_overlap() {
        let sizes = Sizes {
            workers: 3,
            sessions_per_worker: 2,
            pools_per_worker: 4,
            nodes: 2,
            catalog_entries: 3,
            catalog_words: 5,
            tables: 4,
            adaptive_words: 16,
            result_slots: 5,
            result_words: 24,
            statements: 2,
            results_in_memcached: false,
        };
        let layout = Layout::new(sizes).unwrap();
        let mut owner = vec![0u8; layout.total];
        let mut mark = |range: Range<usize>| owner[range].iter_mut().for_each(|count| *count += 1);
        mark(0..LAST_EVENTS_AT);
        for reason in FailoverReason::ALL {
            mark(layout.failovers(reason)..layout.failovers(reason) + 1);
        }
        CountedFailure::iter().for_each(|kind| mark(layout.failures(kind)..layout.failures(kind) + 1));
        mark(SPANS..SPANS + 2);
        mark(DRAINING..DRAINING + 1);
        mark(SUCCESSOR..SUCCESSOR + 1);
        mark(LAST_WRITE..LAST_WRITE + 1);
        mark(UNCONFIRMED..UNCONFIRMED + 1);
        mark(MASS_TERMINATION..MASS_TERMINATION + 2);
        mark(LEASE_AT..EPOCHS_AT);
        mark(layout.config_files().unwrap());
        for index in 0..EPOCHS {
            let epoch = layout.epoch(index).unwrap();
            mark(epoch..epoch + 1);
        }
        for ring in Ring::ALL {
            mark(layout.last_event(ring)..layout.last_event(ring) + 1);
            (0..EVENTS as u64).for_each(|number| mark(layout.event(ring, number).unwrap()));
        }
        mark(layout.refusal().unwrap());
        mark(layout.mqtt().unwrap());
        mark(CHANNEL_AT..HEAD);
        mark(layout.last_recovery().unwrap());
        mark(layout.throttle_entry(0).unwrap()..layout.throttle_entry(THROTTLE_SLOTS - 1).unwrap() + 1);
        mark(layout.login_word(0, 0).unwrap()..layout.login_word(u64::MAX, SET_WORDS - 1).unwrap() + 1);
        (0..KEYS as u64).for_each(|place| mark(layout.key([place; 4]).unwrap()));
        mark(layout.watchdog().unwrap());
        (0..MAX_MEMBERS).for_each(|id| mark(layout.member(id).unwrap()));
        (0..HOLDS).for_each(|index| mark(layout.database_hold(index).unwrap()));
        (0..STATEMENT_RULES).for_each(|index| mark(layout.statement_rule(index).unwrap()));
        for slot in 0..SHARED_RESULTS {
            let owner = layout.result_owner(slot).unwrap();
            mark(owner..owner + 1);
            let claim = layout.result_claim(slot).unwrap();
            mark(claim..claim + 1);
            let used_at = layout.result_used_at(slot).unwrap();
            mark(used_at..used_at + 1);
            mark(layout.shared_result(slot).unwrap());
        }
        for node in 0..sizes.nodes {
            let replayed = layout.replayed(node).unwrap();
            mark(replayed..replayed + REPLAYED_WORDS);
        }
        for table in 0..FIRST_TABLE_PLACE + sizes.tables {
            let written = layout.written(table).unwrap();
            mark(written..written + TRIPLE);
        }
        (0..EPOCHS).for_each(|place| mark(layout.name_marks(place).unwrap()));
        mark(layout.models());
        (0..sizes.catalog_entries).for_each(|index| mark(layout.catalog_entry(index).unwrap()));
        for node in 0..sizes.nodes {
            let status = layout.node_status(node).unwrap();
            mark(status..status + 2);
            mark(layout.node_state(node).unwrap());
            mark(layout.probe(node).unwrap());
            mark(layout.health(node).unwrap());
            mark(layout.suspect(node).unwrap()..layout.full_disk_until(node).unwrap() + 1);
        }
        (0..=sizes.workers).for_each(|row| mark(layout.memory_use(row).unwrap()));
        for worker in 0..sizes.workers {
            mark(layout.snapshot_lock(worker).unwrap());
            (0..STATEMENT_RULES).for_each(|row| mark(layout.rule_counts(worker, row).unwrap()));
            mark(layout.routing_counts(worker).unwrap());
            (0..sizes.statements).for_each(|row| mark(layout.statement(worker, row).unwrap()));
            let used = layout.traffic_used(worker).unwrap();
            mark(used..used + 1);
            for copy in 0..statement_stats::COPIES {
                let at = layout.traffic_copied_at(worker, copy).unwrap();
                mark(at..at + 1);
            }
            (0..sizes.nodes).for_each(|node| mark(layout.latency(worker, node).unwrap()));
            for row in 0..statement_stats::ROWS {
                mark(layout.traffic_key(worker, row).unwrap());
                let totals = layout.traffic_of_row(worker, row).unwrap().start;
                mark(totals..totals + statement_stats::NODES_AT);
                (0..statement_stats::COPIES)
                    .for_each(|copy| mark(layout.traffic_copy(worker, row, copy).unwrap()));
                (0..sizes.nodes).for_each(|node| mark(layout.traffic(worker, row, node).unwrap()));
            }
        }
        for worker in 0..sizes.workers {
            let used = layout.sessions_used(worker).unwrap();
            mark(used..used + 3);
            mark(layout.worker(worker).unwrap());
            for slot in 0..sizes.sessions_per_worker {
                let status = layout.session_status(worker, slot).unwrap();
                mark(status..status + 2);
                mark(layout.session(worker, slot).unwrap());
                mark(layout.session_rest(worker, slot).unwrap());
                mark(layout.session_wait(worker, slot).unwrap());
                mark(layout.session_statement(worker, slot).unwrap());
                let fingerprint = layout.session_fingerprint(worker, slot).unwrap();
                mark(fingerprint..fingerprint + 1);
            }
            for node in 0..sizes.nodes {
                for pool in 0..sizes.pools_per_worker {
                    mark(layout.pool(worker, pool, node).unwrap());
                }
                let used = layout.pools_used(worker, node).unwrap();
                mark(used..used + 1);
                mark(layout.counters(worker, node).unwrap());
            }
        }
        mark(layout.adaptive());
        layout.results().into_iter().for_each(mark);
        // Padding to a full cache line.
        let filled = owner.iter().filter(|count| **count == 0).count();
        assert!(filled < CACHE_LINE && owner.iter().all(|count| *count <= 1));
        assert_eq!(owner[layout.adaptive().start - filled..layout.adaptive().start], vec![0; filled]);
        assert_eq!(
            (layout.adaptive().start % CACHE_LINE, layout.adaptive().len()),
            (0, sizes.adaptive_words)
        );
    }

    #[test]
    fn out_of_range_rows_have_no_offset() {
        let layout = Layout::new(Sizes {
            workers: 1,
            sessions_per_worker: 1,
            pools_per_worker: 1,
            nodes: 1,
            catalog_entries: 1,
            tables: 0,
            adaptive_words: 16,
            ..Sizes::default()
        })
        .unwrap();
        assert_eq!(layout.node_status(1), None);
        assert_eq!(layout.session(0, 1), None);
        assert_eq!(layout.pool(0, 0, 1), None);
        assert_eq!(layout.counters(1, 0), None);
        assert_eq!(
            (layout.catalog_entry(1), layout.written(FIRST_TABLE_PLACE), layout.replayed(1)),
            (None, None, None)
        );
        let huge = Sizes {
            workers: usize::MAX,
            sessions_per_worker: 2,
            pools_per_worker: 1,
            nodes: 1,
            ..Sizes::default()
        };
        assert!(Layout::new(huge).is_none());
    }
}
