//! The memory that each worker uses, and that which parser processes have reserved.
//!
//! There is no common counter, which a crash would leave wrong: each process writes its own row, and readers add the rows up.
//! The row after those of the workers belongs to the REST API.
#![forbid(unsafe_code)]

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use super::segment::Segment;
use crate::sys::clock;

/// Maximum number of parser processes of one row.
pub const MAX_PARSERS: usize = 4;

/// Words of a row: a `MemoryUse`, then request and time of each reservation.
pub(super) const WORDS: usize = 2 + 2 * MAX_PARSERS;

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
    segment: Segment,
    /// The bytes times two plus the number of the queue, and the time of the request.
    words: &'static [AtomicU64; 2],
}

impl Segment {
    /// Returns the last measurement of a worker, possibly of a former program.
    pub fn memory_use(&self, worker: usize) -> MemoryUse {
        let (segment, worker) = self.place_of(worker);
        match segment.cell(segment.layout.memory_use(worker)) {
            [used, largest, ..] => {
                MemoryUse { used: used.load(SeqCst), largest_session: largest.load(SeqCst) }
            }
            _ => MemoryUse::default(),
        }
    }

    /// Stores a measurement. Only for that worker.
    pub fn set_memory_use(&self, worker: usize, memory: MemoryUse) {
        if let [used, largest, ..] = self.cell(self.layout.memory_use(worker)) {
            used.store(memory.used, SeqCst);
            largest.store(memory.largest_session, SeqCst);
        }
    }

    /// Clears the row of a process that has ended.
    pub fn clear_memory_use(&self, row: usize) {
        self.cell(self.layout.memory_use(row)).iter().for_each(|word| word.store(0, SeqCst));
    }

    /// Queues for the memory to parse a long or a short text. `None`: the row has `MAX_PARSERS` reservations already.
    pub fn reserve_parser_memory(&self, row: usize, is_long: bool, bytes: u64) -> Option<ParserReservation> {
        let request = bytes.max(1) << 1 | u64::from(is_long);
        let mut places = self.reservations(row).iter();
        let words = places.find(|[place, _]| place.compare_exchange(0, request, SeqCst, SeqCst).is_ok())?;
        // Until now the place has an older time, so no later request can overlook this one.
        words[1].store(clock::monotonic_micros(), SeqCst);
        Some(ParserReservation { segment: *self, words })
    }

    fn reservations(&self, row: usize) -> &'static [[AtomicU64; 2]] {
        self.cell(self.layout.memory_use(row)).get(2..).unwrap_or_default().as_chunks().0
    }
}

impl ParserReservation {
    /// True if this request and all earlier ones of its queue fit into `capacity` bytes.
    pub fn is_granted(&self, capacity: u64) -> bool {
        let read = |words: &[AtomicU64; 2]| (words[0].load(SeqCst), (words[1].load(SeqCst), words.as_ptr()));
        let (own, position) = read(self.words);
        let all = (0..=self.segment.sizes.workers).flat_map(|row| self.segment.reservations(row)).map(read);
        let earlier = all.filter(|(request, at)| request & 1 == own & 1 && *at <= position);
        earlier.map(|(request, _)| request >> 1).fold(0, u64::saturating_add) <= capacity
    }
}

impl Drop for ParserReservation {
    fn drop(&mut self) {
        self.words[0].store(0, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::Sizes;

    #[test]
    fn parsers_get_memory_in_the_order_of_their_requests() {
        let segment = Segment::create(Sizes { workers: 2, ..Sizes::default() }).unwrap();
        let [first, second, third, short] = [(0, true, 60), (1, true, 100), (2, true, 10), (2, false, 10)]
            .map(|(row, is_long, bytes)| segment.reserve_parser_memory(row, is_long, bytes).unwrap());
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
