//! Keeps the workers together within their part of `total_memory_limit`: the budget.
//!
//! The use is measured, since estimates miss what their author has not thought of. It is the growth of each process since its
//! start, and the data of its sockets in the kernel. Estimates only choose the session that ends. With a budget of 256 MB:
//!
//! | Use of all workers | Each worker |
//! |---|---|
//! | up to 192 MB | publishes its use. The less is left, the more often it measures |
//! | above | frees caches, publishes the size of its largest session, and wakes the others to do the same |
//! | above 256 MB | ends its largest session, if that has 128 kB and no worker has a larger one. Without such sessions it refuses new clients |
//! | above 288 MB | ends its largest sessions from 32 kB on, while it uses more than an equal share |
//!
//! The last row is for thousands of small sessions, and for a hanging worker that has the largest one. Short queries cause no
//! work here: a measurement is due after some time, or after an amount of bulk data.
//!
//! A published number is valid until the next measurement, or the end of its worker. If /proc cannot be read, the last one stays.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::{TICK, Worker};
use crate::session::WorkerTask;
use base::net::{Buffered, ConnId};
use base::sys::memory;
use base::types::SessionSlot;
use base::wire::sqlstate;
use state::shm::MemoryUse;

/// Length from which on received data counts as bulk data.
pub(super) const BULK_DATA: usize = 2048;

/// Size from which on a session counts as a cause of any shortage.
const LARGE_SESSION: u64 = 1 << 20;

/// Sizes from which on a session may end: above the budget, and far above it. Smaller ones can keep new clients out.
const MEDIUM_SESSION: u64 = 128 << 10;
const SMALL_SESSION: u64 = 32 << 10;

/// Bytes above which an idle server connection is closed if memory is short.
const LARGE_CONNECTION: usize = 128 << 10;

/// Bytes that the kernel may hold for a socket, with its default settings.
const FULL_SOCKET: u64 = 4 << 20;

/// Bytes by which the use is assumed to grow at most in a microsecond, and with one byte of bulk data.
const GROWTH_PER_MICROSECOND: u64 = 2048;
const GROWTH_PER_BYTE: u64 = 32;

/// Least time and least bulk data between two measurements, for each socket. A measurement takes about 0.5 µs for each.
const INTERVAL_PER_SOCKET: Duration = Duration::from_micros(100);
const BULK_PER_SOCKET: u64 = 4096;
const MIN_SOCKETS: u32 = 100;

/// Growth in bytes after which an idle worker returns its free memory to the kernel.
const GROWTH_FOR_RELEASE: u64 = 256 << 10;

/// The measurements of a worker.
pub(super) struct MemoryWatch {
    /// Time of the next measurement; never after the next tick.
    pub(super) next_check: Instant,
    /// New clients are refused.
    pub(super) is_exhausted: bool,
    /// Bulk data until the next measurement.
    credit: u64,
    at_start: u64,
    growth: u64,
    /// Value of `growth` after the last call of `release_after_growth` that has released memory.
    released_to: u64,
    freed_at: Instant,
}

impl MemoryWatch {
    pub(super) fn new(now: Instant) -> MemoryWatch {
        let at_start = memory::of_process().unwrap_or(0);
        MemoryWatch {
            next_check: now,
            is_exhausted: false,
            credit: 0,
            at_start,
            growth: 0,
            released_to: 0,
            freed_at: now,
        }
    }

    /// Returns free memory to the kernel if the worker has grown since the last time.
    ///
    /// By itself, malloc returns only the end of the heap, so one surviving allocation keeps all that a burst has used. Searching the
    /// heap can take milliseconds, and a busy worker would need the pages again at once. So only an idle worker calls this.
    pub(super) fn release_after_growth(&mut self) {
        if self.growth > self.released_to + GROWTH_FOR_RELEASE {
            memory::release_freed();
            self.released_to =
                memory::of_process().map_or(self.growth, |size| size.saturating_sub(self.at_start));
        }
    }
}

/// The memory of all workers as one of them sees it, in bytes.
#[derive(Clone, Copy)]
struct Balance {
    budget: u64,
    workers: u64,
    own: u64,
    others: MemoryUse,
}

impl Balance {
    fn total(&self) -> u64 {
        self.own.saturating_add(self.others.used)
    }

    fn is_tight(&self) -> bool {
        self.total() > self.budget / 4 * 3
    }

    fn is_exceeded(&self) -> bool {
        self.total() > self.budget
    }

    /// True if the largest of the worker's sessions must end.
    fn must_end(&self, size: u64, sessions: usize) -> bool {
        let is_largest = size >= MEDIUM_SESSION.max(self.others.largest_session);
        let is_urgent = self.total() > self.budget / 8 * 9 && self.own > self.budget / self.workers;
        // The end of small sessions does not help if something else has the memory.
        let is_cause = size >= (self.own / 8 / sessions.max(1) as u64).clamp(SMALL_SESSION, LARGE_SESSION);
        is_cause && ((self.is_exceeded() && is_largest) || is_urgent)
    }
}

impl Worker {
    /// Counts received bulk data, and measures after enough of it.
    #[inline(never)]
    pub(super) fn on_bulk_data(&mut self, length: usize) {
        self.memory.credit = self.memory.credit.saturating_sub(length as u64);
        if self.memory.credit == 0 {
            self.check_memory();
        }
    }

    /// Applies the budget. If memory is short, the other workers do that too: they may be idle.
    #[cold]
    pub(super) fn check_memory(&mut self) {
        if self.apply_budget().is_tight() {
            let segment = self.sessions.shared.segment;
            let own = self.sessions.shared.worker;
            let is_large = |it: &usize| *it != own && segment.memory.get(*it).used >= LARGE_SESSION;
            self.sessions
                .shared
                .tasks
                .extend((0..segment.sizes().workers).filter(is_large).map(WorkerTask::Wake));
        }
    }

    /// Applies the budget if another worker may have asked for that.
    pub(super) fn check_memory_if_tight(&mut self) {
        if self.balance().is_tight() {
            self.apply_budget();
        }
    }

    fn apply_budget(&mut self) -> Balance {
        let mut balance = self.balance();
        let now = self.sessions.shared.now;
        let sockets = u32::try_from(self.net.count()).unwrap_or(u32::MAX);
        let may_matter =
            balance.is_tight() || u64::from(sockets) * FULL_SOCKET > balance.budget / 8 / balance.workers;
        if balance.is_tight() || self.memory.credit == 0 {
            // In a flood, sockets fill up before the loop gets their events.
            self.net.include_quiet_sockets();
        }
        let buffers = if may_matter { self.net.measure_buffers() } else { HashMap::new() };
        balance.own = self.measure(&buffers);
        if balance.is_exceeded() || (balance.is_tight() && self.memory.freed_at + TICK <= now) {
            self.memory.freed_at = now;
            self.sessions.shared.limit_caches(balance.budget / 8 / balance.workers);
            self.sessions.pool.connections.drop_idle(&mut self.net, |it| it.memory() > LARGE_CONNECTION);
            memory::release_freed();
            balance = Balance { own: self.measure(&buffers), ..self.balance() };
        }
        let largest_session =
            if balance.is_tight() { self.end_largest_sessions(&mut balance, &buffers) } else { balance.own };
        let shared = &self.sessions.shared;
        shared.segment.memory.set(shared.worker, MemoryUse { used: balance.own, largest_session });
        // A worker with few sessions refuses none: their end might free too little, and it would refuse forever.
        let is_exhausted = balance.is_exceeded()
            && largest_session.max(balance.others.largest_session) < MEDIUM_SESSION
            && self.sessions.count() as u64 * LARGE_SESSION > balance.own;
        if !std::mem::replace(&mut self.memory.is_exhausted, is_exhausted) && is_exhausted {
            base::log!(Warning, "new clients are refused because memory is short (total_memory_limit)");
        }
        let left = balance.budget.saturating_sub(balance.total());
        let sockets = sockets.max(MIN_SOCKETS);
        let interval =
            Duration::from_micros(left / GROWTH_PER_MICROSECOND).max(INTERVAL_PER_SOCKET * sockets);
        self.memory.next_check = (now + interval).min(self.timer.next_tick);
        self.memory.credit = (left / GROWTH_PER_BYTE).max(BULK_PER_SOCKET * u64::from(sockets));
        balance
    }

    fn measure(&mut self, buffers: &HashMap<ConnId, Buffered>) -> u64 {
        if let Some(size) = memory::of_process() {
            self.memory.growth = size.saturating_sub(self.memory.at_start);
        }
        self.memory.growth + buffers.values().map(|it| it.in_kernel as u64).sum::<u64>()
    }

    /// Reads the published numbers. The program before an upgrade cannot be asked to free memory, so it takes at most half of the budget.
    fn balance(&self) -> Balance {
        let segment = &self.sessions.shared.segment;
        let own = self.sessions.shared.worker;
        let workers = segment.sizes().workers;
        let budget = self.context.config.memory_for_workers();
        let add = |sum: MemoryUse, worker| {
            let MemoryUse { used, largest_session } = segment.memory.get(worker);
            MemoryUse {
                used: sum.used.saturating_add(used),
                largest_session: sum.largest_session.max(largest_session),
            }
        };
        let former = (workers..segment.workers.count_with_former()).fold(MemoryUse::default(), add);
        Balance {
            budget: budget - former.used.min(budget / 2),
            workers: workers.max(1) as u64,
            own: segment.memory.get(own).used,
            others: (0..workers).filter(|it| *it != own).fold(MemoryUse::default(), add),
        }
    }

    /// Ends sessions as far as that is necessary; returns the size of the largest one that is left.
    fn end_largest_sessions(&mut self, balance: &mut Balance, buffers: &HashMap<ConnId, Buffered>) -> u64 {
        let was_exceeded = balance.is_exceeded();
        let sizes =
            self.sessions.sizes(|conn| buffers.get(&conn).map_or(0, |it| it.in_process + it.in_kernel));
        let mut largest = 0;
        for (size, slot) in sizes {
            if !balance.must_end(size, self.sessions.count()) {
                largest = size;
                break;
            }
            self.end_for_memory(slot, size);
            // The estimate may be too low, and the next session must not end for that.
            let before = self.memory.growth;
            if size >= LARGE_SESSION {
                memory::release_freed();
            }
            let freed = before.saturating_sub(self.measure(&HashMap::new()));
            balance.own = balance.own.saturating_sub(size.max(freed));
        }
        if was_exceeded {
            self.net.drop_closing();
        }
        largest
    }

    fn end_for_memory(&mut self, slot: SessionSlot, size: u64) {
        let Some(number) = self.sessions.number(slot) else { return };
        self.sessions
            .connections_of(slot)
            .into_iter()
            .for_each(|conn| self.net.discard_backlog_at_close(conn));
        let text = format!(
            "terminating connection because it uses the most memory ({}kB) at total_memory_limit ({}kB)",
            size >> 10,
            self.context.config.total_memory() >> 10
        );
        self.end_session(slot, number, sqlstate::OUT_OF_MEMORY.into(), &text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sessions_that_cause_a_shortage_end() {
        // Own use, that of the other worker and its largest session in MB; own largest session in kB, own sessions.
        for (own, used, largest, size, sessions, ends) in [
            (150, 100, 10, 60_000, 9, false),
            (160, 100, 10, 60_000, 9, true),
            (160, 100, 61, 60_000, 9, false),
            (190, 100, 61, 60_000, 9, true),
            (10, 300, 61, 2000, 9, false),
            (160, 100, 0, 500, 300, true),
            (160, 100, 0, 100, 2000, false),
            (190, 100, 0, 100, 2000, true),
            (190, 100, 0, 100, 9, false),
            (190, 100, 0, 20, 9000, false),
        ] {
            let others = MemoryUse { used: used << 20, largest_session: largest << 20 };
            let balance = Balance { budget: 256 << 20, workers: 2, own: own << 20, others };
            assert_eq!(
                balance.must_end(size << 10, sessions),
                ends,
                "{own} {used} {largest} {size} {sessions}"
            );
        }
    }
}
