//! A simulated node: a queue and a number of slots that run one statement each, or the same number of
//! processors shared by all of its statements.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use super::scenario::Change;

/// Time until a failing node reports an error, in microseconds.
const FAIL_FAST: u64 = 1_000;

/// A statement waiting for a slot: its number, and its run time on a node without slowdown.
type Waiting = (usize, u64);

/// Result of the arrival of a statement.
pub(super) enum Arrival {
    /// It runs for this number of microseconds.
    Runs(u64),
    /// It waits for a slot, or shares the processors so that its end is not known yet.
    Waits,
    /// It fails after this number of microseconds.
    Fails(u64),
}

pub(super) struct Node {
    slots: usize,
    busy: usize,
    queue: VecDeque<Waiting>,
    /// Factor by which run times are longer.
    pub(super) slowness: f64,
    is_failing: bool,
    shared: Option<Shared>,
}

/// Processors shared equally by all statements; each statement uses at most one processor.
#[derive(Default)]
struct Shared {
    /// Processor time that each statement has received until `at`, in 1/1024 microseconds.
    given: u64,
    at: u64,
    /// Values of `given` at which the statements end.
    ends: BinaryHeap<Reverse<(u64, usize)>>,
    /// Incremented by every change of the next end.
    version: u64,
}

const UNITS_PER_MICRO: f64 = 1024.0;

impl Node {
    pub(super) fn new(slots: usize, slowness: f64, is_shared: bool) -> Node {
        let shared = is_shared.then(Shared::default);
        Node { slots, busy: 0, queue: VecDeque::new(), slowness, is_failing: false, shared }
    }

    pub(super) fn change(&mut self, change: Change, now: u64) {
        self.advance(now);
        match change {
            Change::Slowness(slowness) => self.slowness = slowness,
            Change::Fails(fails) => self.is_failing = fails,
            Change::Unavailable | Change::Recovered | Change::CaughtUp | Change::EmptyCaches(_) => {}
        }
    }

    pub(super) fn arrive(&mut self, statement: usize, time: u64, now: u64) -> Arrival {
        if self.is_failing {
            return Arrival::Fails(FAIL_FAST);
        }
        self.advance(now);
        if let Some(shared) = &mut self.shared {
            shared.ends.push(Reverse((shared.given + (time as f64 * UNITS_PER_MICRO) as u64, statement)));
            return Arrival::Waits;
        }
        if self.busy < self.slots {
            self.busy += 1;
            return Arrival::Runs(self.run_time(time));
        }
        self.queue.push_back((statement, time));
        Arrival::Waits
    }

    /// Ends a statement; returns the next one and its run time.
    pub(super) fn leave(&mut self) -> Option<Waiting> {
        match self.queue.pop_front() {
            Some((statement, time)) => Some((statement, self.run_time(time))),
            None => {
                self.busy -= 1;
                None
            }
        }
    }

    fn run_time(&self, time: u64) -> u64 {
        ((time as f64 * self.slowness) as u64).max(1)
    }

    /// Processor time that each statement receives in a microsecond, in 1/1024 microseconds.
    fn rate(&self) -> f64 {
        let number = self.shared.as_ref().map_or(0, |shared| shared.ends.len());
        (self.slots as f64 / number.max(1) as f64).min(1.0) * UNITS_PER_MICRO / self.slowness
    }

    fn advance(&mut self, now: u64) {
        let rate = self.rate();
        if let Some(shared) = &mut self.shared {
            shared.given += ((now - shared.at) as f64 * rate) as u64;
            shared.at = now;
        }
    }

    /// With shared processors: time at which the next statement ends if nothing changes, and the version to
    /// pass to `end_of()` then.
    pub(super) fn next_end(&mut self) -> Option<(u64, u64)> {
        let rate = self.rate();
        let shared = self.shared.as_mut()?;
        shared.version += 1;
        let Reverse((end, _)) = shared.ends.peek()?;
        Some((shared.at + (end.saturating_sub(shared.given) as f64 / rate).ceil() as u64, shared.version))
    }

    /// Returns the statement that ends now, unless something has changed since this version.
    pub(super) fn end_of(&mut self, version: u64, now: u64) -> Option<usize> {
        self.shared.as_ref().filter(|shared| shared.version == version)?;
        self.advance(now);
        self.shared.as_mut()?.ends.pop().map(|Reverse((_, statement))| statement)
    }
}
