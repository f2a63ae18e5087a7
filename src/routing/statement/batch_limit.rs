//! Learns how many executions of a query may run in one read batch.
//!
//! The reads of a batch run one after the other on one connection, so a slow read delays the clients of all the others.
//! Nothing is known about a new query, so it runs alone at first. Its limit doubles with each fast batch, and a slow batch
//! makes it run alone again for a while.

use std::cell::Cell;
use std::time::Duration;

/// Average duration up to which executions are batched. A busy machine makes them longer.
const SHORT: Duration = Duration::from_millis(1);

/// Average duration of executions that only a busy machine makes longer.
const VERY_SHORT: Duration = Duration::from_micros(250);

/// Duration of a batch that the scheduling of processes alone may explain.
const JITTER: Duration = Duration::from_millis(3);

/// Duration of a batch above which larger ones are not tried, unless the executions are very short.
const LONG_BATCH: Duration = Duration::from_millis(5);

/// Duration of a batch that makes others wait too long, unless it has many executions.
const SLOW_BATCH: Duration = Duration::from_millis(10);

/// Executions without a slow one after which a query may be batched again.
const PROBATION: i16 = 100;

/// Length of an answer from which on similar reads are not batched for a while.
const LONG_ANSWER: usize = 16 * 1024;

/// Maximum number of executions in a batch, by their durations. It starts with 1, and doubles with each good batch.
#[derive(Clone, Debug, PartialEq)]
pub struct BatchLimit {
    /// Negative: number of executions that must run alone first.
    limit: Cell<i16>,
    /// Failed batches, less the successful ones since.
    failures: Cell<u8>,
    /// All executions count as short (`debug_batches`).
    ignores_times: Cell<bool>,
}

impl Default for BatchLimit {
    fn default() -> Self {
        BatchLimit { limit: Cell::new(1), failures: Cell::new(0), ignores_times: Cell::new(false) }
    }
}

impl BatchLimit {
    /// Returns the maximum number of executions in a batch.
    pub fn get(&self) -> usize {
        usize::try_from(self.limit.get()).unwrap_or(1).max(1)
    }

    /// Allows large batches at once, however busy the machine is.
    pub fn ignore_times(&self) {
        if !self.ignores_times.replace(true) {
            self.limit.set(i16::MAX);
        }
    }

    /// Learns from a batch of `size` executions that took `total` together, without the delay of the network.
    pub fn note(&self, size: u32, total: Duration) {
        let total = if self.ignores_times.get() { Duration::ZERO } else { total };
        let limit = self.limit.get();
        let each = total / size.max(1);
        if total >= SLOW_BATCH && each >= SHORT / 2 {
            // This batch has delayed its clients. A query that ran alone is not punished, since a busy machine can slow down
            // any execution.
            if limit > 1 {
                self.exclude();
            }
        } else if limit < 1 {
            // The query is on probation, and has one execution less to run alone.
            self.limit.set(limit + 1);
        } else if total < JITTER || (each < SHORT && (total < LONG_BATCH || each < VERY_SHORT)) {
            let doubled = i16::try_from(size.saturating_mul(2)).unwrap_or(i16::MAX);
            self.limit.set(limit.max(doubled));
        }
    }

    /// As `note`, for an execution that returned `length` bytes.
    pub fn note_answer(&self, length: usize, size: u32, total: Duration) {
        if length >= LONG_ANSWER { self.note_length(length) } else { self.note(size, total) }
    }

    /// Prevents batches for a while after a long answer, whether or not that execution has run in a batch.
    ///
    /// A batch holds each answer back until it is complete, and must run a read again if its answer does not fit. So the longer
    /// the answer, the more executions run alone: one for each KiB.
    #[inline]
    pub fn note_length(&self, length: usize) {
        if length >= LONG_ANSWER {
            let executions = i16::try_from(length / 1024).unwrap_or(i16::MAX).max(PROBATION);
            self.limit.update(|limit| limit.min(1 - executions));
        }
    }

    /// Prevents batches for a while.
    pub fn exclude(&self) {
        self.limit.update(|limit| limit.min(1 - PROBATION));
    }

    /// Learns whether a batch has answered all its statements. The third failure prevents batches, and each further one for
    /// twice as long, up to 25,600 executions.
    pub fn note_outcome(&self, has_succeeded: bool) {
        const MAX_FAILURES: u8 = 11;
        if has_succeeded {
            self.failures.update(|count| count.saturating_sub(1));
            return;
        }
        let failures = (self.failures.get() + 1).min(MAX_FAILURES);
        self.failures.set(failures);
        if failures >= 3 {
            self.limit.set(1 - (PROBATION << (failures - 3)));
        }
    }

    /// Allows batches of this size.
    pub fn allow(&self, size: i16) {
        self.limit.set(size);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limit after batches of the allowed size, with this time for each execution.
    fn limit_after(batches: usize, each: Duration) -> usize {
        let limit = BatchLimit::default();
        for _ in 0..batches {
            let size = limit.get().min(64) as u32;
            limit.note(size, each * size);
        }
        limit.get()
    }

    #[test]
    fn batches_that_keep_failing_are_tried_ever_more_rarely() {
        let limit = BatchLimit::default();
        let executions_alone = |()| {
            limit.allow(2);
            limit.note_outcome(false);
            let mut executions = 0;
            while limit.get() == 1 {
                limit.note(1, Duration::ZERO);
                executions += 1;
            }
            executions
        };
        assert_eq!([(); 5].map(executions_alone), [0, 0, 101, 201, 401]);
    }

    #[test]
    fn batches_grow_as_long_as_they_are_short() {
        let micros = Duration::from_micros;
        let rows = [(40, 128), (200, 128), (600, 16), (900, 8), (1500, 2), (3000, 1), (20_000, 1)];
        for (each, expected) in rows {
            assert_eq!(limit_after(20, micros(each)), expected, "{each} µs");
        }
    }

    #[test]
    fn longer_answer_prevents_batches_for_longer() {
        for (length, expected) in [(16_000, 0), (20_000, 101), (2 << 20, 2049), (usize::MAX, 32_768)] {
            let limit = BatchLimit::default();
            limit.allow(64);
            limit.note_length(length);
            let mut executions = 0;
            while limit.get() == 1 {
                limit.note(1, Duration::ZERO);
                executions += 1;
            }
            assert_eq!(executions, expected, "{length}");
        }
    }

    #[test]
    fn slow_execution_ends_batches_for_a_while() {
        let limit = BatchLimit::default();
        limit.allow(64);
        limit.note(10, SLOW_BATCH);
        for _ in 0..=PROBATION {
            assert_eq!(limit.get(), 1);
            limit.note(1, SHORT / 2);
        }
        assert_eq!(limit.get(), 2);
    }
}
