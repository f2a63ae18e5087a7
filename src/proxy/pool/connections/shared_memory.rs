//! This worker's access to the shared memory (the *segment*), and the clock by which the workers compare their times there.

use std::time::Instant;

use base::sys::clock;
use state::shm::{Cost, Purpose, Segment};

/// Without a segment, as in some unit tests, the pool works alone: it enforces no limits of its own, and moves no connections.
#[derive(Default)]
pub struct SharedMemory {
    /// The segment, and the number of this worker in it.
    attached: Option<(Segment, usize)>,
    has_mailbox: bool,
    /// One moment both as an `Instant`, and in the microseconds that all workers share.
    origin: Option<(Instant, u64)>,
    /// The same for the last turn of the event loop that has needed the conversion.
    last_turn: Option<(Instant, u64)>,
}

impl SharedMemory {
    /// Gives the pool the segment, in which it publishes its connections under the number `worker`.
    pub fn attach(&mut self, segment: Segment, worker: usize) {
        self.attached = Some((segment, worker));
    }

    /// Records that the transport can send messages and sockets (*mail*) to the other workers, so that idle server connections can
    /// move between them.
    pub fn enable_mail(&mut self) {
        self.has_mailbox = true;
    }

    pub(crate) fn has_mailbox(&self) -> bool {
        self.has_mailbox
    }

    /// Returns the segment, and the number of this worker in it.
    #[inline]
    pub(in crate::pool) fn get(&self) -> Option<(Segment, usize)> {
        self.attached
    }

    #[inline]
    pub(in crate::pool) fn segment(&self) -> Option<Segment> {
        self.attached.map(|(segment, _)| segment)
    }

    /// Like `get`, but returns `None` unless connections can move between the workers.
    #[inline]
    pub(in crate::pool) fn for_moves(&self) -> Option<(Segment, usize)> {
        if self.has_mailbox { self.attached } else { None }
    }

    /// Relates the times of this worker to those of the others: `micros` is the shared clock at `now`.
    pub(crate) fn set_clock(&mut self, now: Instant, micros: u64) {
        self.origin = Some((now, micros));
    }

    /// Converts a time to the microseconds that all workers share. Returns 0 before `set_clock`.
    pub(in crate::pool) fn micros(&self, time: Instant) -> u64 {
        let Some((origin, micros)) = self.origin else { return 0 };
        micros.saturating_add(clock::micros(time.saturating_duration_since(origin)))
    }

    /// Like `micros`, for the time of the current turn of the event loop. Each release needs this value, so it is computed only
    /// once per turn.
    #[inline]
    pub(in crate::pool) fn turn_micros(&mut self, now: Instant) -> u64 {
        match self.last_turn {
            Some((turn, micros)) if turn == now => micros,
            _ => self.last_turn.insert((now, self.micros(now))).1,
        }
    }

    /// Returns the last result of `turn_micros`. It is at most a second old while the worker has sessions.
    pub(in crate::pool) fn last_micros(&self) -> u64 {
        self.last_turn.map_or(0, |(_, micros)| micros)
    }

    /// Adds work that pgbalancer itself has caused on a server to the statistics.
    pub(in crate::pool) fn count_cost(&self, purpose: Purpose, cost: Cost) {
        if let Some((segment, worker)) = self.attached {
            segment.gain.add_cost(Some(worker), purpose, cost);
        }
    }
}
