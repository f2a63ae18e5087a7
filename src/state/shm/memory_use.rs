//! The memory that each worker uses, and that which parser processes have reserved.
//!
//! There is no common counter, which a crash would leave wrong: each process writes its own row, and readers add the rows up.
//! The row after those of the workers belongs to the REST API.

use std::sync::atomic::Ordering::SeqCst;

use super::former::{Versioned, WithFormer};
use super::region::{Allocator, Entries, Table, Word, record, region};
use base::sys::clock;

/// Maximum number of parser processes of one row.
pub const MAX_PARSERS: usize = 4;

/// The last measurement of a worker, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryUse {
    /// Memory of the process and its sockets.
    pub used: u64,
    /// No session that the worker would end is larger.
    pub largest_session: u64,
}

/// A place in one of two queues for the memory of parser processes. It is released when it is dropped.
pub struct ParserReservation {
    all: Table<[Reservation; MAX_PARSERS]>,
    own: &'static Reservation,
}

record! {
    /// A place in a queue.
    struct Reservation {
        /// The bytes times two, plus the number of the queue; 0: the place is free.
        request: Word,
        requested_at: Word,
    }
}

record! {
    /// A [`MemoryUse`].
    struct Measurement {
        used: Word,
        largest_session: Word,
    }
}

region! {
    /// The last measurement of each worker.
    pub(super) struct MemoryTable(sizes) {
        workers: Table<Measurement> = [sizes.workers],
    }
}

impl Versioned for MemoryTable {
    const NAME: &str = "memory use";
    const VERSION: u32 = 1;
    const DECLARE: fn(&mut Allocator) -> Self = Self::declare;
}

region! {
    /// Memory of workers and parser processes.
    pub struct MemoryRegion(sizes, tables: WithFormer<MemoryTable>) {
        reservations: Table<[Reservation; MAX_PARSERS]> = [sizes.workers.saturating_add(1)],
    }
}

impl MemoryRegion {
    /// Returns the last measurement of a worker, possibly of a former program.
    pub fn get(&self, worker: usize) -> MemoryUse {
        let (table, worker) = self.tables.find(worker);
        table.workers.with(worker, |row| MemoryUse {
            used: row.used.load(SeqCst),
            largest_session: row.largest_session.load(SeqCst),
        })
    }

    /// Stores a measurement. Only for that worker.
    pub fn set(&self, worker: usize, memory: MemoryUse) {
        if let Some(row) = self.tables.own.workers.get(worker) {
            row.used.store(memory.used, SeqCst);
            row.largest_session.store(memory.largest_session, SeqCst);
        }
    }

    /// Clears the row of a process that has ended.
    pub fn clear(&self, row: usize) {
        self.set(row, MemoryUse::default());
        for place in self.reservations.get(row).into_iter().flatten() {
            place.request.store(0, SeqCst);
        }
    }

    /// Queues for the memory to parse a long or a short text. `None`: the row has `MAX_PARSERS` reservations already.
    pub fn reserve_parser_memory(&self, row: usize, is_long: bool, bytes: u64) -> Option<ParserReservation> {
        let request = bytes.max(1) << 1 | u64::from(is_long);
        let mut places = self.reservations.get(row)?.iter();
        let own = places.find(|place| place.request.compare_exchange(0, request, SeqCst, SeqCst).is_ok())?;
        // Until now the place has an older time, so no later request can overlook this one.
        own.requested_at.store(clock::monotonic_micros(), SeqCst);
        Some(ParserReservation { all: self.reservations, own })
    }
}

impl ParserReservation {
    /// True if this request and all earlier ones of its queue fit into `capacity` bytes.
    pub fn is_granted(&self, capacity: u64) -> bool {
        let read =
            |it: &Reservation| (it.request.load(SeqCst), (it.requested_at.load(SeqCst), it.request.as_ptr()));
        let (own, position) = read(self.own);
        let all = self.all.iter().flatten().map(read);
        let earlier = all.filter(|(request, at)| request & 1 == own & 1 && *at <= position);
        earlier.map(|(request, _)| request >> 1).fold(0, u64::saturating_add) <= capacity
    }
}

impl Drop for ParserReservation {
    fn drop(&mut self) {
        self.own.request.store(0, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use crate::shm::{Segment, Sizes};

    #[test]
    fn parsers_get_memory_in_the_order_of_their_requests() {
        let segment = Segment::create(Sizes { workers: 2, ..Sizes::default() }).unwrap();
        let [first, second, third, short] = [(0, true, 60), (1, true, 100), (2, true, 10), (2, false, 10)]
            .map(|(row, is_long, bytes)| segment.memory.reserve_parser_memory(row, is_long, bytes).unwrap());
        assert_eq!(
            [&first, &second, &third, &short].map(|it| it.is_granted(100)),
            [true, false, false, true]
        );
        drop(first);
        assert!(second.is_granted(100) && !third.is_granted(100));
        segment.clear_worker(1);
        assert!(third.is_granted(100));
    }
}
