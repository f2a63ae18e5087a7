//! Connections of a shared pool to one node, and the sessions that wait for them.
//!
//! A *shared pool* has the server connections of sessions with the same login and settings. A session *checks out* a connection to
//! run a statement, and releases it afterwards. `pool_concurrency` limits how many short statements run on the node (a PostgreSQL
//! server) at once, so a session may have to wait even though a connection is idle. That limit is either fixed, or found by
//! repeated trials with a higher one (`concurrency.rs`).
//!
//! Short reads of several sessions are sent together as a batch (`session/batching/mod.rs`). While
//! batches keep all processors of the server busy, further reads wait: the server could not run them earlier
//! anyway.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::concurrency::{AdaptiveLimit, CYCLE, Sample};
use base::types::{NodeId, PoolSlot, SessionSlot};
use routing::statement::route_cache::RouteEntry;

/// Time after which a checkout no longer counts as a short statement.
pub(in crate::pool) const SHORT_STATEMENT: Duration = Duration::from_millis(10);

/// The network round trip is added to `SHORT_STATEMENT`, but no more than this. The trials of `concurrency.rs` are too short to
/// measure longer statements.
const MAX_ADDED_DELAY: Duration = Duration::from_millis(5);

/// Each multiple of this round trip allows one more batch at a time. Batches are limited only for servers with an address of this
/// host, so such a delay means that the address leads to a tunnel or a proxy.
const TRAVEL_TIME: Duration = Duration::from_micros(500);

/// Each multiple of this read time allows one more batch at a time: the server waits for its disk, not for a
/// processor.
const IDLE_TIME: Duration = Duration::from_micros(100);

/// The idle and busy connections of a shared pool to one node, and the waiting sessions.
///
/// The lists may name connections that have since been closed or taken by `Pool::checkout`. Such entries are
/// skipped.
#[derive(Debug)]
pub(super) struct NodeQueue {
    pub(super) node: NodeId,
    /// Idle slots, the last released one at the end.
    pub(super) idle: Vec<PoolSlot>,
    /// Connections checked out recently, the oldest checkout first.
    busy: Vec<BusySlot>,
    /// Checkouts that have outlasted `short_time`, kept only as input for `adaptive`. Without them, an overload that makes
    /// statements long would look like a gain in speed.
    long: Vec<BusySlot>,
    /// Sessions waiting for a connection, in the order of the time since which they wait.
    pub(super) waiting: VecDeque<Waiter>,
    /// Estimated time of one read in a batch. Contention inflates samples, so the estimate falls at once and rises
    /// slowly.
    read_time: Duration,
    /// [`SHORT_STATEMENT`] with the delay of the network.
    short_time: Duration,
    /// Measured limit that replaces [`ConcurrencyLimits::all`] once that many connections are busy, unless `pool_concurrency` is
    /// fixed.
    adaptive: Option<AdaptiveLimit>,
}

/// What a connection is checked out for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Work {
    /// More than one for a batch.
    pub(super) statements: usize,
    pub(super) runs_reads: bool,
    /// The session was not allowed to queue, so no limit has applied.
    pub(super) is_exempt: bool,
}

#[derive(Debug)]
struct BusySlot {
    slot: PoolSlot,
    since: Instant,
    work: Work,
}

impl BusySlot {
    fn is_recent(&self, short_time: Duration, now: Instant) -> bool {
        now.saturating_duration_since(self.since) < short_time
    }
}

/// A session that waits for a connection.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) session: SessionSlot,
    pub(super) since: Instant,
    /// The statement that waits, if it may be sent together with others.
    pub(super) read: Option<BatchOffer>,
    /// The statement needs a connection without further custom settings (`defined_settings.rs`).
    pub(super) is_strict: bool,
}

/// A read that may be sent together with others.
#[derive(Debug)]
pub(crate) struct BatchOffer {
    /// What the route cache knows about the text of the read, including which reads it may be batched with.
    pub entry: Rc<RouteEntry>,
    /// The read uses the simple query protocol.
    pub is_simple: bool,
    /// `application_name` in the startup message of the session.
    pub application_name: Option<Rc<str>>,
}

/// How many short statements may run on a node at the same time.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConcurrencyLimits {
    /// Limit for short statements of any kind. 0: no limit.
    pub(super) all: usize,
    /// Time from which `concurrency.rs` counts its cycles of measurement and trial. `None` if `all` is fixed and nothing is
    /// measured.
    pub(super) cycle_origin: Option<Instant>,
    /// Delay of the network to the node and back.
    pub(super) round_trip: Duration,
    /// Limit for batches and single short reads together, given by the number of processors. `usize::MAX`: no limit.
    pub(super) reads: usize,
    /// Batches and short reads that run on other nodes with the same processors.
    pub(super) reads_elsewhere: usize,
    /// Largest number of reads in one batch.
    pub(super) batch_size: usize,
}

/// Sessions that get a released connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Successor {
    /// The session that has waited longest among those that may start.
    pub(super) session: SessionSlot,
    /// Further sessions with reads in the same batch.
    pub(super) others: Vec<SessionSlot>,
    pub(super) runs_reads: bool,
}

impl Successor {
    pub(super) fn work(&self) -> Work {
        Work { statements: 1 + self.others.len(), runs_reads: self.runs_reads, is_exempt: false }
    }
}

impl BatchOffer {
    /// True if this read may be added to the batch that begins with `first`. It must have been fast so far, and read the same
    /// relations. The reads share one connection, so they must also agree in protocol and `application_name`.
    fn may_join(&self, first: &BatchOffer) -> bool {
        self.entry.batch_limit.get() > 1
            && self.is_simple == first.is_simple
            && self.application_name == first.application_name
            && self.entry.batch_group() == first.entry.batch_group()
    }
}

impl Waiter {
    fn has_short_read(&self) -> bool {
        self.read.as_ref().is_some_and(|read| read.entry.is_short_read())
    }
}

impl NodeQueue {
    pub(super) fn new(node: NodeId) -> NodeQueue {
        NodeQueue {
            node,
            idle: Vec::new(),
            busy: Vec::new(),
            long: Vec::new(),
            waiting: VecDeque::new(),
            read_time: Duration::ZERO,
            short_time: SHORT_STATEMENT,
            adaptive: None,
        }
    }

    /// Adds a session behind those that have waited longer.
    pub(super) fn add_waiter(&mut self, session: SessionSlot, since: Instant, is_strict: bool) {
        // A session that was woken in vain keeps its original `since`, and so returns to its former position.
        let at = match self.waiting.back() {
            Some(last) if last.since > since => self.waiting.partition_point(|other| other.since <= since),
            _ => self.waiting.len(),
        };
        self.waiting.insert(at, Waiter { session, since, read: None, is_strict });
    }

    #[inline]
    pub(super) fn add_busy(&mut self, slot: PoolSlot, now: Instant, work: Work) {
        self.busy.push(BusySlot { slot, since: now, work });
        if self.adaptive.is_some() {
            self.measure(work.statements, now);
        }
    }

    /// Gives the adaptive limit a sample of the load. `started`: number of statements that have just started.
    ///
    /// Drops the adaptive limit when it is back at its minimum and has not been reached for a while, which ends the measurements.
    fn measure(&mut self, started: usize, now: Instant) {
        self.remove_long(now);
        self.long.retain(|busy| busy.is_recent(CYCLE, now));
        let running: usize = self.busy.iter().chain(&self.long).map(|busy| busy.work.statements).sum();
        let sample = Sample {
            started,
            connections: self.busy.len() + self.long.len(),
            present: running + self.waiting.len(),
        };
        if let Some(limit) = &mut self.adaptive {
            limit.note(sample, now);
        }
        self.adaptive.take_if(|limit| limit.is_unused());
    }

    /// Stops counting the statements that have turned out to be long, so that they do not block the queue.
    fn remove_long(&mut self, now: Instant) {
        let long = self.busy.iter().take_while(|busy| !busy.is_recent(self.short_time, now)).count();
        let long = self.busy.drain(..long);
        if self.adaptive.is_some() {
            self.long.extend(long);
        }
    }

    /// Stops counting a released connection, and gives it to the next sessions if they may start.
    ///
    /// A measured limit must be able to fall while sessions wait. So if the other busy connections already reach that limit, this
    /// returns `None` and the connection stays idle. The exception is while exempt work runs: it ignores the limit, and could keep
    /// the queue waiting forever. A fixed limit never stops a connection from being passed on; it only keeps further ones from
    /// being used.
    pub(super) fn pass_on(
        &mut self,
        slot: PoolSlot,
        limits: ConcurrencyLimits,
        now: Instant,
    ) -> Option<Successor> {
        self.remove_busy(slot);
        let is_strict = limits.cycle_origin.is_some() && !self.busy.iter().any(|busy| busy.work.is_exempt);
        if is_strict && self.free_places(limits, false, now) == 0 {
            return None;
        }
        let next = self.pop_successor(limits, now)?;
        self.add_busy(slot, now, next.work());
        Some(next)
    }

    pub(super) fn remove_busy(&mut self, slot: PoolSlot) {
        if let Some(at) = self.busy.iter().position(|busy| busy.slot == slot) {
            self.busy.remove(at);
        } else {
            self.long.retain(|busy| busy.slot != slot);
        }
    }

    /// Adds a released connection that no session waits for. `is_listed`: the list may still have an old entry for it, which must be
    /// removed first.
    pub(super) fn add_idle(&mut self, slot: PoolSlot, is_listed: bool) {
        if is_listed {
            self.idle.retain(|idle| *idle != slot);
        }
        self.idle.push(slot);
    }

    /// Returns an upper bound for the checkouts that count towards the concurrency limit. Some may have turned out to be long by now.
    pub(super) fn busy_count(&self) -> usize {
        self.busy.len()
    }

    /// Updates `read_time` with the time per read of a finished batch. `free_places` allows more batches at once if reads are slow.
    pub(super) fn note_read_time(&mut self, time: Duration) {
        let rise = time.saturating_sub(self.read_time) / 64;
        self.read_time = time.min(self.read_time + rise);
    }

    /// Returns how many further statements may start; `usize::MAX` without a limit.
    ///
    /// `of_reads`: the statements are short reads, so [`ConcurrencyLimits::reads`] applies, too.
    pub(super) fn free_places(&mut self, limits: ConcurrencyLimits, of_reads: bool, now: Instant) -> usize {
        self.short_time = SHORT_STATEMENT + limits.round_trip.min(MAX_ADDED_DELAY);
        self.remove_long(now);
        let count = self.busy.len();
        if let Some(origin) = limits.cycle_origin
            && count >= limits.all
        {
            self.adaptive.get_or_insert_with(|| AdaptiveLimit::new(origin, now));
        }
        let all = match self.adaptive.as_mut().map_or(limits.all, |limit| limit.check(count, now)) {
            0 => usize::MAX,
            limit => limit.saturating_sub(count),
        };
        if !of_reads {
            return all;
        }
        // A batch uses no processor while it waits for the disk or the network, so further batches can fill that
        // time.
        let while_idle = self.read_time.as_micros() / IDLE_TIME.as_micros()
            + limits.round_trip.as_micros() / TRAVEL_TIME.as_micros();
        let limit = limits.reads.saturating_add(usize::try_from(while_idle).unwrap_or(usize::MAX));
        all.min(limit.saturating_sub(self.running_reads(now) + limits.reads_elsewhere))
    }

    /// Returns the number of batches and of short reads that run alone.
    pub(super) fn running_reads(&self, now: Instant) -> usize {
        self.busy.iter().filter(|busy| busy.work.runs_reads && busy.is_recent(self.short_time, now)).count()
    }

    /// Returns since when the first session waits, if it does so with a short read. Among nodes that share processors, this decides
    /// whose read goes next.
    pub(super) fn first_read_waits_since(&self) -> Option<Instant> {
        self.waiting.front().filter(|first| first.has_short_read()).map(|first| first.since)
    }

    /// Returns how many further sessions may start a statement if they are woken now.
    pub(super) fn free_places_for_waiters(&mut self, limits: ConcurrencyLimits, now: Instant) -> usize {
        let of_reads = self.waiting.front().is_some_and(Waiter::has_short_read);
        self.free_places(limits, of_reads, now)
    }

    /// Removes the first waiting session that may start now, and the sessions that can join its batch.
    pub(super) fn pop_successor(&mut self, limits: ConcurrencyLimits, now: Instant) -> Option<Successor> {
        let first = self.waiting.front()?;
        // The limit for short reads must not hold up other statements, so those may overtake.
        let at = if first.has_short_read() && self.free_places(limits, true, now) == 0 {
            self.waiting.iter().position(|waiter| !waiter.has_short_read())?
        } else {
            0
        };
        let first = self.waiting.remove(at)?;
        let mut others = Vec::new();
        if let Some(read) = &first.read {
            let limit = limits.batch_size.min(read.entry.batch_limit.get());
            self.waiting.retain(|waiter| {
                let joins = others.len() + 1 < limit
                    && waiter.read.as_ref().is_some_and(|other| other.may_join(read));
                if joins {
                    others.push(waiter.session);
                }
                !joins
            });
        }
        Some(Successor { session: first.session, others, runs_reads: first.has_short_read() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ConcurrencyLimits = ConcurrencyLimits {
        all: 4,
        cycle_origin: None,
        round_trip: Duration::ZERO,
        reads: 1,
        reads_elsewhere: 0,
        batch_size: 3,
    };

    /// Returns a queue in which session n waits with the n-th read; `None`: with another statement.
    fn queue(reads: &[Option<(&Rc<RouteEntry>, bool)>], now: Instant) -> NodeQueue {
        let mut queue = NodeQueue::new(0);
        for (session, read) in (0..).zip(reads) {
            queue.add_waiter(SessionSlot(session), now, false);
            queue.waiting[session as usize].read = read.map(|(query, is_simple)| BatchOffer {
                entry: Rc::clone(query),
                is_simple,
                application_name: None,
            });
        }
        queue
    }

    fn successor(session: u32, others: &[u32], runs_reads: bool) -> Option<Successor> {
        Some(Successor {
            session: SessionSlot(session),
            others: others.iter().copied().map(SessionSlot).collect(),
            runs_reads,
        })
    }

    #[test]
    fn reads_of_the_same_relations_and_protocol_run_together() {
        let now = Instant::now();
        let read = RouteEntry::batched_read(1, 64);
        let other = RouteEntry::batched_read(2, 64);
        let new = RouteEntry::batched_read(1, 1);
        let mut queue = queue(
            &[
                Some((&read, true)),
                Some((&other, true)),
                Some((&read, false)),
                None,
                Some((&new, true)),
                Some((&read, true)),
                Some((&read, true)),
                Some((&read, true)),
            ],
            now,
        );
        let mut next = || queue.pop_successor(LIMITS, now);
        assert_eq!(next(), successor(0, &[5, 6], true));
        assert_eq!(next(), successor(1, &[], true));
        assert_eq!(next(), successor(2, &[], true));
        assert_eq!(next(), successor(3, &[], false));
        assert_eq!(next(), successor(4, &[], false), "a new read is tried alone");
        assert_eq!(next(), successor(7, &[], true));
        assert_eq!(next(), None);
    }

    #[test]
    fn exempt_work_does_not_starve_the_queue() {
        let now = Instant::now();
        for (is_exempt, expected) in [(false, None), (true, successor(0, &[], false))] {
            let mut queue = queue(&[None], now);
            for slot in 0..9 {
                queue.add_busy(PoolSlot(slot), now, Work { statements: 1, runs_reads: false, is_exempt });
            }
            assert_eq!(
                queue.pass_on(PoolSlot(0), ConcurrencyLimits { cycle_origin: Some(now), ..LIMITS }, now),
                expected
            );
        }
    }

    #[test]
    fn short_reads_wait_while_others_use_the_processors() {
        let now = Instant::now();
        let read = RouteEntry::batched_read(1, 64);
        let mut queue = queue(&[Some((&read, true)), None, Some((&read, true))], now);
        queue.add_busy(PoolSlot(7), now, Work { statements: 1, runs_reads: true, is_exempt: false });
        assert_eq!(queue.free_places(LIMITS, true, now), 0);
        assert_eq!(queue.free_places(LIMITS, false, now), 3);
        assert_eq!(queue.pop_successor(LIMITS, now), successor(1, &[], false));
        assert_eq!(queue.pop_successor(LIMITS, now), None);
        // Reads that wait for the disk leave the processors to others.
        for _ in 0..1000 {
            queue.note_read_time(3 * IDLE_TIME);
        }
        assert_eq!(queue.free_places(LIMITS, true, now), 2);
        queue.note_read_time(IDLE_TIME / 2);
        assert_eq!(queue.free_places(LIMITS, true, now), 0);
        // A long statement does not count.
        assert_eq!(queue.free_places(LIMITS, true, now + SHORT_STATEMENT), 1);
        assert_eq!(queue.pop_successor(LIMITS, now), successor(0, &[2], true));
    }
}
