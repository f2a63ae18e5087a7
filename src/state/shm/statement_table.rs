//! Statistics by fingerprint, database and user.
//!
//! Each worker has its own rows, so a count is a load and a store; readers sum up. Rows are used in order, and the first
//! one is for all statements without a row. They belong to the worker slot, so a new worker continues the counts.

use std::sync::atomic::{Ordering, fence};

use strum::EnumCount;

use super::encoding::row;
use super::region::{Cube, Grid, Row, Table, Word, record, region};
use super::{FixedStr, PinCause, RULES, Unbatched, Unprepared, seqlock};
use base::types::NodeId;

/// Maximum length of a statement's text in bytes.
pub const MAX_STATEMENT_TEXT: usize = 1000;

/// Classes of durations: four for each power of two, up to nine minutes.
const CLASSES: usize = 96;
/// Width of the lowest classes in microseconds.
const RESOLUTION: u64 = 16;

const CLASSES_AT: usize = 8;
const RULES_AT: usize = CLASSES_AT + CLASSES;
const PINS_AT: usize = RULES_AT + RULES;
const UNBATCHED_AT: usize = PINS_AT + PinCause::COUNT;
const UNPREPARED_AT: usize = UNBATCHED_AT + Unbatched::COUNT;
const NODES_AT: usize = UNPREPARED_AT + Unprepared::COUNT;

row! {
    /// Text of a statement.
    struct StatementText {
        pub text: FixedStr<MAX_STATEMENT_TEXT>,
    }
}

record! {
    /// The statement that a row counts.
    struct Description {
        label: Row<StatementLabel>,
        text: Row<StatementText>,
        details: Row<StatementDetails>,
    }
}

row! {
    /// Identity of a row.
    pub struct StatementLabel {
        /// 0 in the first row, and in free ones.
        pub fingerprint: u64,
        pub user: FixedStr<64>,
        pub database: FixedStr<64>,
        /// The statement is a SELECT.
        pub is_read: bool,
    }
}

row! {
    /// The last routing rule and pin cause of a statement, with texts that name the function or table.
    pub struct StatementDetails {
        pub rule: u32,
        pub of_rule: FixedStr<160>,
        pub pin: PinCause,
        pub of_pin: FixedStr<96>,
    }
}

/// A counter of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatementCount {
    /// Executions, including failed and rejected ones, and cache hits.
    Calls,
    /// Returned or changed rows.
    Rows,
    /// Time on servers.
    Micros,
    /// Time before a server has received the statement.
    WaitMicros,
    Errors,
    CacheHits,
    /// Calls in read batches.
    Batched,
    /// Calls that `auto_prepare` has run as a prepared statement.
    Prepared,
    /// Calls in the class of this duration in microseconds.
    Duration(u64),
    /// Calls that the rule with this number has sent to the primary.
    Rule(usize),
    Pin(PinCause),
    Unbatched(Unbatched),
    /// Calls that `auto_prepare` has left alone for this reason.
    Unprepared(Unprepared),
    /// Calls on this node.
    Node(NodeId),
}

impl StatementCount {
    #[inline(always)]
    fn place(self) -> usize {
        match self {
            StatementCount::Calls => 0,
            StatementCount::Rows => 1,
            StatementCount::Micros => 2,
            StatementCount::WaitMicros => 3,
            StatementCount::Errors => 4,
            StatementCount::CacheHits => 5,
            StatementCount::Batched => 6,
            StatementCount::Prepared => 7,
            StatementCount::Duration(micros) => {
                let steps = micros / RESOLUTION;
                let shift = (steps | 4).ilog2() - 2;
                CLASSES_AT + (shift as usize * 4 + (steps >> shift) as usize).min(CLASSES - 1)
            }
            StatementCount::Rule(rule) => RULES_AT + rule,
            StatementCount::Pin(cause) => PINS_AT + cause as usize,
            StatementCount::Unbatched(reason) => UNBATCHED_AT + reason as usize,
            StatementCount::Unprepared(reason) => UNPREPARED_AT + reason as usize,
            StatementCount::Node(node) => NODES_AT + node,
        }
    }
}

/// Returns the shortest duration of a class in microseconds.
fn class_start(class: usize) -> f64 {
    let shift = (class / 4).saturating_sub(1);
    (((class - shift * 4) as u64 * RESOLUTION) << shift) as f64
}

/// A row in shared memory. Only its worker changes it.
#[derive(Clone, Copy)]
pub struct StatementSlot {
    description: &'static Description,
    counts: Table<Word>,
}

impl StatementSlot {
    /// Adds to a counter.
    #[inline(always)]
    pub fn add(&self, count: StatementCount, more: u64) {
        if let Some(word) = self.counts.get(count.place()) {
            word.add_unlocked(more);
        }
    }

    /// Returns a counter.
    pub fn get(&self, count: StatementCount) -> u64 {
        self.counts.get(count.place()).map_or(0, |word| word.load(Ordering::Relaxed))
    }

    /// Returns the label; that of a free row if its writer has died.
    pub fn label(&self) -> StatementLabel {
        self.description.label.get()
    }

    /// Returns the text of the statement.
    pub fn text(&self) -> FixedStr<MAX_STATEMENT_TEXT> {
        self.description.text.get().text
    }

    /// Returns the details.
    pub fn details(&self) -> StatementDetails {
        self.description.details.get()
    }

    /// Replaces the details.
    pub fn set_details(&self, details: &StatementDetails) {
        self.description.details.set(details);
    }

    /// Gives a free row to a statement.
    pub fn assign(&self, label: &StatementLabel, text: &str) {
        seqlock::write_text(self.description.text.cell(), text.as_bytes());
        self.set_details(&StatementDetails::default());
        self.description.label.set(label);
    }

    /// Frees the row, and moves its counts to another one.
    pub fn move_to(&self, other: &StatementSlot) {
        self.description.label.set(&StatementLabel::default());
        for (from, to) in self.counts.iter().zip(other.counts) {
            let count = from.load(Ordering::Relaxed);
            if count != 0 {
                from.store(0, Ordering::Relaxed);
                to.add_unlocked(count);
            }
        }
    }

    /// Returns all counters.
    pub fn totals(&self) -> StatementTotals {
        StatementTotals(self.counts.iter().map(|word| word.load(Ordering::Relaxed)).collect())
    }

    /// Returns the result of `read`; `None` if the row has changed its statement meanwhile.
    pub fn read_unchanged<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        let before = seqlock::version(self.description.label.cell());
        let value = read();
        fence(Ordering::Acquire);
        (seqlock::version(self.description.label.cell()) == before).then_some(value)
    }
}

/// A copy of the counters of a row, or their sums over several rows.
#[derive(Clone, Debug, Default)]
pub struct StatementTotals(Vec<u64>);

impl StatementTotals {
    /// Returns a counter.
    pub fn get(&self, count: StatementCount) -> u64 {
        self.0.get(count.place()).copied().unwrap_or(0)
    }

    /// Adds the counters of another row.
    pub fn add(&mut self, other: &StatementTotals) {
        self.0.resize(other.0.len(), 0);
        self.0.iter_mut().zip(&other.0).for_each(|(sum, count)| *sum = sum.wrapping_add(*count));
    }

    /// Number of calls that have a duration.
    pub fn timed_calls(&self) -> u64 {
        self.classes().iter().sum()
    }

    /// Estimates the duration in microseconds that this share of the calls has not exceeded.
    pub fn percentile(&self, share: f64) -> Option<f64> {
        let mut rank = self.timed_calls() as f64 * share;
        for (class, count) in self.classes().iter().enumerate().filter(|(_, count)| **count > 0) {
            let count = *count as f64;
            if rank <= count {
                return Some(
                    class_start(class) + (class_start(class + 1) - class_start(class)) * rank / count,
                );
            }
            rank -= count;
        }
        None
    }

    /// Estimates the sum of the natural logarithms of all durations in milliseconds, for a geometric mean.
    pub fn log_sum(&self) -> f64 {
        let middle = |class| class_start(class).midpoint(class_start(class + 1)) / 1e3;
        let used = self.classes().iter().enumerate().filter(|(_, count)| **count > 0);
        used.map(|(class, count)| *count as f64 * middle(class).ln()).sum()
    }

    fn classes(&self) -> &[u64] {
        self.0.get(CLASSES_AT..RULES_AT).unwrap_or_default()
    }
}

region! {
    /// Statistics by statement. Each worker writes its own rows.
    pub struct StatementStats(sizes) {
        descriptions: Grid<Description> = [sizes.workers, sizes.statements],
        /// One word for each [`StatementCount`].
        counts: Cube<Word> = [sizes.workers, sizes.statements, sizes.nodes.saturating_add(NODES_AT)],
    }
}

impl StatementStats {
    /// Returns a row of a worker; `None` after the last one.
    pub fn slot(&self, worker: usize, row: usize) -> Option<StatementSlot> {
        let description = self.descriptions.of(worker).get(row)?;
        Some(StatementSlot { description, counts: self.counts.of(worker, row) })
    }

    /// Returns the rows that a worker has ever used.
    pub fn slots(&self, worker: usize) -> impl Iterator<Item = StatementSlot> + '_ {
        let slots = (0..).map_while(move |row| self.slot(worker, row));
        slots.take_while(|slot| slot.description.label.is_written())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    #[test]
    fn percentiles_are_within_a_quarter() {
        for micros in [70, 127, 128, 999, 200_000, 400_000_000] {
            let segment = Segment::create(Sizes { workers: 1, statements: 1, ..Sizes::default() }).unwrap();
            let slot = segment.statements.slot(0, 0).unwrap();
            assert_eq!(slot.totals().percentile(0.5), None);
            for (micros, calls) in [(0, 90), (micros, 9), (u64::MAX, 1)] {
                slot.add(StatementCount::Duration(micros), calls);
            }
            let [median, high] = [0.5, 0.95].map(|share| slot.totals().percentile(share).unwrap());
            assert!(median < 16.0 && (high / micros as f64 - 1.0).abs() < 0.25, "{micros}: {median} {high}");
        }
    }
}
