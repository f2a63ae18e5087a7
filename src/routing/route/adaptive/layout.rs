//! Layout of the model in shared memory.
//!
//! Any sequence of words is a valid model, and all zeros an empty one, because a worker may be killed between
//! any two stores. Words that many workers write often have a cache line of their own (8 words); words that
//! only one worker writes are in its row.

use std::sync::atomic::{AtomicU64, Ordering};

use super::StatementClass;
use super::decaying_mean::Mean;
use base::types::NodeId;

/// Words of a processor cache line.
pub(super) const LINE: usize = 8;
/// Number of statement classes with a slot of their own.
pub(super) const SLOTS: usize = 512;
/// Number of slots, including one for each group of rare classes.
pub(super) const TOTAL_SLOTS: usize = SLOTS + StatementClass::SIZES as usize;
/// Cache lines of a node.
const NODE_LINES: usize = 3;
/// Words of a slot before those of the nodes.
const SLOT_HEADER_WORDS: usize = 3;

static NOTHING: AtomicU64 = AtomicU64::new(0);

/// State of adaptive load balancing, in words that all workers share.
#[derive(Clone, Copy)]
pub struct Model<'a> {
    words: &'a [AtomicU64],
    pub(super) workers: usize,
    pub(super) nodes: usize,
}

/// Special value of `last_exploration`: explore again at once, as the node was much better than expected.
pub(super) const EXPLORE_AGAIN: u64 = u64::MAX;

/// Statements that a node is running: written at each begin and end.
pub(super) struct Running<'a> {
    /// Number of short and long statements; see [`counts`].
    pub(super) counts: &'a AtomicU64,
    /// Expected cost of the short and of the long statements, in microseconds.
    pub(super) short_work: &'a AtomicU64,
    pub(super) long_work: &'a AtomicU64,
    /// Time when a statement last ended, and when the node last became busy.
    pub(super) last_end: &'a AtomicU64,
    pub(super) busy_since: &'a AtomicU64,
    /// Time when the node was last explored, or [`EXPLORE_AGAIN`].
    pub(super) last_exploration: &'a AtomicU64,
    /// Latest start time of a server of this node; 0 if unknown. It is here so that it outlasts [`Model::reset`].
    pub(super) server_start: &'a AtomicU64,
}

/// Measurements of a node: written at each end of a statement.
pub(super) struct NodeMeasurements<'a> {
    /// Mean latency relative to the class's latency on all nodes.
    pub(super) relative_latency: &'a AtomicU64,
    /// Mean latency relative to the expected latency, over a short time.
    pub(super) recent_slowdown: &'a AtomicU64,
    /// Error rate: mean of 1 for each error and 0 for each success.
    pub(super) errors: &'a AtomicU64,
    /// Errors since the last success.
    pub(super) consecutive_errors: &'a AtomicU64,
    /// Capacity: number of statements that the node runs at once before they wait for each other.
    pub(super) capacity: &'a AtomicU64,
    /// Mean number of statements above the capacity, derived from their waiting time.
    pub(super) excess: &'a AtomicU64,
    /// Peak latency, which rises at once and decays slowly; see [`NodeMeasurements::peak_at`].
    pub(super) peak: &'a AtomicU64,
    /// Time when the node came back; 0 if it was never away.
    pub(super) returned_at: &'a AtomicU64,
    /// Mean number of running statements.
    pub(super) mean_concurrency: &'a AtomicU64,
    /// Mean latency, for reports.
    pub(super) latency: &'a AtomicU64,
    /// Fastest read since [`Model::take_speed`], with its class; 0 if there was none.
    pub(super) fastest_read: &'a AtomicU64,
    /// How many times slower the node is according to its open incident; 0 without one.
    pub(super) incident_factor: &'a AtomicU64,
    /// Microseconds of the last slow read, while no fast one has followed; otherwise 0.
    pub(super) slow_read: &'a AtomicU64,
}

impl NodeMeasurements<'_> {
    /// Returns the decayed peak, and its ratio to the peak at the last update.
    ///
    /// It decays with time, not with the number of statements: a node that gets none because of one slow
    /// answer becomes eligible again.
    pub(super) fn peak_at(&self, now: u64, time_constant: f32) -> (f32, f32) {
        let peak = Mean::load(self.peak);
        let left = peak.weight_at(now, time_constant).min(1.0);
        (peak.mean * left, left)
    }
}

/// Statements of one worker on a node; written only by that worker.
pub(super) struct Row<'a> {
    pub(super) counts: &'a AtomicU64,
    pub(super) short_work: &'a AtomicU64,
    pub(super) long_work: &'a AtomicU64,
    pub(super) total: &'a AtomicU64,
    pub(super) ok: &'a AtomicU64,
    pub(super) failed: &'a AtomicU64,
    pub(super) chosen: &'a AtomicU64,
    pub(super) explored: &'a AtomicU64,
}

/// Slot of a statement class.
pub(super) struct ClassSlot<'a> {
    pub(super) key: &'a AtomicU64,
    /// Mean latency on all nodes, without waiting.
    pub(super) overall: &'a AtomicU64,
    /// Part of the statements that took several times the mean latency on their node.
    pub(super) outliers: &'a AtomicU64,
    /// Mean latency on each node, without waiting.
    pub(super) on: &'a [AtomicU64],
}

impl<'a> Model<'a> {
    /// Returns the size in words of a model for this many workers and nodes.
    pub const fn words_needed(workers: usize, nodes: usize) -> usize {
        LINE * (1 + nodes * NODE_LINES + workers * nodes) + TOTAL_SLOTS * slot_words(nodes)
    }

    /// Uses these words as a model; `None` if there are too few.
    pub fn new(words: &'a [AtomicU64], workers: usize, nodes: usize) -> Option<Model<'a>> {
        let words = words.get(..Model::words_needed(workers, nodes))?;
        Some(Model { words, workers, nodes })
    }

    fn word(&self, at: usize) -> &'a AtomicU64 {
        self.words.get(at).unwrap_or(&NOTHING)
    }

    /// Mean binary logarithm of the cost of all statements.
    pub(super) fn typical(&self) -> &'a AtomicU64 {
        self.word(0)
    }

    #[inline(always)]
    pub(super) fn running(&self, node: NodeId) -> Option<Running<'a>> {
        let words = self.node_line(node, 0)?;
        let [counts, short_work, long_work, last_end, busy_since, last_exploration, server_start, ..] = words
        else {
            return None;
        };
        Some(Running { counts, short_work, long_work, last_end, busy_since, last_exploration, server_start })
    }

    #[inline(always)]
    pub(super) fn measurements(&self, node: NodeId) -> Option<NodeMeasurements<'a>> {
        let [
            relative_latency,
            recent_slowdown,
            errors,
            consecutive_errors,
            capacity,
            excess,
            peak,
            returned_at,
        ] = self.node_line(node, 1)?
        else {
            return None;
        };
        let [mean_concurrency, latency, fastest_read, incident_factor, slow_read, ..] =
            self.node_line(node, 2)?
        else {
            return None;
        };
        Some(NodeMeasurements {
            relative_latency,
            recent_slowdown,
            errors,
            consecutive_errors,
            capacity,
            excess,
            peak,
            returned_at,
            mean_concurrency,
            latency,
            fastest_read,
            incident_factor,
            slow_read,
        })
    }

    #[inline(always)]
    fn node_line(&self, node: NodeId, line: usize) -> Option<&'a [AtomicU64]> {
        let at = (node < self.nodes).then_some(LINE * (1 + node * NODE_LINES + line))?;
        self.words.get(at..)?.get(..LINE)
    }

    pub(super) fn row(&self, worker: usize, node: NodeId) -> Option<Row<'a>> {
        let is_there = worker < self.workers && node < self.nodes;
        let line = 1 + self.nodes * NODE_LINES + worker * self.nodes + node;
        let at = is_there.then_some(LINE * line)?;
        let words = self.words.get(at..)?.get(..LINE)?;
        let [counts, short_work, long_work, total, ok, failed, chosen, explored] = words else { return None };
        Some(Row { counts, short_work, long_work, total, ok, failed, chosen, explored })
    }

    /// Returns a slot by its number, below [`TOTAL_SLOTS`].
    pub(super) fn slot(&self, number: usize) -> Option<ClassSlot<'a>> {
        let begin = LINE * (1 + self.nodes * (NODE_LINES + self.workers));
        let width = slot_words(self.nodes);
        let words = self.words.get(begin + number * width..)?.get(..width)?;
        let [key, overall, outliers, on @ ..] = words else { return None };
        Some(ClassSlot { key, overall, outliers, on: on.get(..self.nodes)? })
    }

    /// Returns all words of [`Model::measurements`].
    pub(super) fn measurement_words(&self, node: NodeId) -> impl Iterator<Item = &'a AtomicU64> {
        [self.node_line(node, 1), self.node_line(node, 2)].into_iter().flatten().flatten()
    }

    /// Resets all measurements; running statements and counters are kept.
    pub fn reset(&self) {
        self.typical().store(0, Ordering::Relaxed);
        for node in 0..self.nodes {
            self.measurement_words(node).for_each(|word| word.store(0, Ordering::Relaxed));
        }
        for slot in (0..TOTAL_SLOTS).filter_map(|number| self.slot(number)) {
            [slot.key, slot.overall, slot.outliers]
                .into_iter()
                .chain(slot.on)
                .for_each(|word| word.store(0, Ordering::Relaxed));
        }
    }
}

/// Size of a slot in words, a multiple of the cache line.
const fn slot_words(nodes: usize) -> usize {
    (SLOT_HEADER_WORDS + nodes).div_ceil(LINE) * LINE
}

/// Increment for a long statement in a word of counts; for a short one it is 1.
pub(super) const ONE_LONG: u64 = 1 << 32;

/// Reads the numbers of short and long statements, which share a word so that they change together.
pub(super) fn counts(word: &AtomicU64) -> (u32, u32) {
    let value = word.load(Ordering::Relaxed);
    let half = |value: u32| if value > u32::MAX / 2 { 0 } else { value };
    (half(value as u32), half((value >> 32) as u32))
}

/// Reads a counter, which may be below zero if a process died between two stores.
pub(super) fn count(word: &AtomicU64) -> u64 {
    let value = word.load(Ordering::Relaxed);
    if value > u64::MAX / 2 { 0 } else { value }
}

/// Adds to a word that only one process writes.
pub(super) fn add(word: &AtomicU64, more: u64) {
    word.store(word.load(Ordering::Relaxed).wrapping_add(more), Ordering::Relaxed);
}
