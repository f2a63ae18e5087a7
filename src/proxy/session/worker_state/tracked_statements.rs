//! Decides which statements have a row in the statistics of a worker.
//!
//! A full table frees the tenth of its rows with the lowest recent load. So rare statements only displace each other.
//!
//! A row takes 3 kB, and the system never takes a used page of the shared memory back. Statements that never repeat must therefore
//! not fill the table. Each new statement gets a row at once, but is on *probation*: if it has had only one unremarkable call when
//! [`MAX_PROBATION`] newer statements have arrived, its row is used again. If the statement returns later, it keeps its next row.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::rc::Rc;
use std::time::Instant;

use foldhash::HashMap;

use routing::route::Reason;
use sql::EvictedKeys;
use state::shm::{
    OTHERS, PinCause, Segment, StatementCount, StatementDetails, StatementLabel, StatementSlot,
};

/// Seconds after which load counts only 1/e.
const DECAY_SECONDS: f64 = 600.0;

/// Number of statements on probation.
const MAX_PROBATION: usize = 100;

/// Microseconds on servers from which on a single call is worth a row.
const SLOW_CALL_MICROS: u64 = 100_000;

/// Returns the number that identifies a user and database.
pub(crate) fn statement_owner(user: &str, database: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((user, database))
}

/// A statement with a row. It keeps the row while a running call refers to it.
pub(crate) struct TrackedStatement {
    slot: StatementSlot,
    /// Total and recent load when rows were last freed.
    load: Cell<(u64, f64)>,
    /// The reason that the row describes.
    reason: RefCell<Option<Reason>>,
}

impl TrackedStatement {
    fn new(slot: StatementSlot) -> Rc<TrackedStatement> {
        Rc::new(TrackedStatement { slot, load: Cell::default(), reason: RefCell::default() })
    }

    #[inline]
    pub(crate) fn slot(&self) -> StatementSlot {
        self.slot
    }

    /// Records why the statement needs the primary.
    pub(crate) fn describe_route(&self, reason: &Reason) {
        if self.reason.borrow().as_ref() != Some(reason) {
            let rule = reason.rule_number().into();
            let of_rule = reason.to_string().as_str().into();
            self.slot.set_details(&StatementDetails { rule, of_rule, ..self.slot.details() });
            self.reason.replace(Some(reason.clone()));
        }
    }

    /// True if an operator may look for the statement: it repeats, was slow, has failed, or has pinned a session.
    fn is_worth_a_row(&self) -> bool {
        self.slot.get(StatementCount::Calls) > 1
            || self.slot.get(StatementCount::Micros) >= SLOW_CALL_MICROS
            || self.slot.get(StatementCount::Errors) > 0
            || self.slot.details().pin != PinCause::None
    }

    /// Returns the recent load, with these weights for the earlier and the new one. 10 ms count as one more call.
    fn update_load(&self, earlier: f64, new: f64) -> f64 {
        let total = self.slot.get(StatementCount::Calls) + self.slot.get(StatementCount::Micros) / 10_000;
        let (before, recent) = self.load.get();
        let recent = recent * earlier + total.saturating_sub(before) as f64 * new;
        self.load.set((total, recent));
        recent
    }
}

/// The index of a worker's rows.
pub struct TrackedStatements {
    /// By owner and fingerprint.
    known: HashMap<(u64, u64), Rc<TrackedStatement>>,
    others: Rc<TrackedStatement>,
    /// The last one is used next.
    free: Vec<StatementSlot>,
    freed_at: Instant,
    /// Keys of the statements on probation, the oldest one first. A full table may have freed some of their rows already.
    probation: VecDeque<(u64, u64)>,
    /// Keys of the statements that have lost their rows at the end of the probation.
    evicted: EvictedKeys,
}

impl TrackedStatements {
    /// Takes over the rows of an earlier worker; `None` if there are no statistics.
    pub(super) fn load(segment: &Segment, worker: usize, now: Instant) -> Option<TrackedStatements> {
        let others = segment.statements.slot(worker, 0)?;
        others.assign(
            &StatementLabel { user: OTHERS.into(), database: OTHERS.into(), ..others.label() },
            OTHERS,
        );
        let unused = segment.statements.slots(worker).count()..segment.sizes().statements;
        let mut free: Vec<_> = unused.rev().filter_map(|row| segment.statements.slot(worker, row)).collect();
        let mut known = HashMap::default();
        for slot in segment.statements.slots(worker).skip(1) {
            let StatementLabel { fingerprint, user, database, .. } = slot.label();
            if fingerprint == 0 {
                // The earlier worker may have died while it freed the row.
                slot.move_to(&others);
                free.push(slot);
            } else {
                let owner = statement_owner(user.as_str(), database.as_str());
                known.insert((owner, fingerprint), TrackedStatement::new(slot));
            }
        }
        Some(TrackedStatements {
            known,
            others: TrackedStatement::new(others),
            free,
            freed_at: now,
            probation: VecDeque::new(),
            evicted: EvictedKeys::new(segment.sizes().statements),
        })
    }

    #[inline(always)]
    pub(crate) fn find(&self, owner: u64, fingerprint: u64) -> Option<&Rc<TrackedStatement>> {
        self.known.get(&(owner, fingerprint))
    }

    /// Returns a row for a statement that `find` has not found.
    pub(crate) fn add(
        &mut self,
        owner: u64,
        label: &StatementLabel,
        text: &str,
        now: Instant,
    ) -> Rc<TrackedStatement> {
        let key = (owner, label.fingerprint);
        if !self.evicted.contains(key) {
            self.end_oldest_probations();
            self.probation.push_back(key);
        }
        if self.free.is_empty() {
            self.free_rows(now);
        }
        let Some(slot) = self.free.pop() else { return Rc::clone(&self.others) };
        slot.assign(label, text);
        let statement = TrackedStatement::new(slot);
        self.known.insert(key, Rc::clone(&statement));
        statement
    }

    /// Makes room for one more statement on probation.
    ///
    /// A statement that is still running cannot be judged, so it goes to the end of the queue, which then exceeds its limit. Judging
    /// up to two statements for each new one lets the queue shrink again, without a search through all running statements.
    fn end_oldest_probations(&mut self) {
        for _ in 0..2 {
            if self.probation.len() < MAX_PROBATION {
                return;
            }
            let Some(key) = self.probation.pop_front() else { return };
            let Some(statement) = self.known.get(&key) else { continue };
            if statement.is_worth_a_row() {
                continue;
            }
            if Rc::strong_count(statement) > 1 {
                self.probation.push_back(key);
            } else {
                // A statement without a call is still waiting for a connection, and will be looked up again when it gets one. That
                // lookup must not count as a repetition, so we remember only statements that have run.
                if statement.slot.get(StatementCount::Calls) > 0 {
                    self.evicted.add(key);
                }
                self.free_row(key);
            }
        }
    }

    /// Moves the counts of a statement to the row for all others.
    fn free_row(&mut self, key: (u64, u64)) {
        if let Some(statement) = self.known.remove(&key) {
            statement.slot.move_to(&self.others.slot);
            self.free.push(statement.slot);
        }
    }

    fn free_rows(&mut self, now: Instant) {
        let age = (now.saturating_duration_since(self.freed_at).as_secs_f64() / DECAY_SECONDS).max(1e-9);
        self.freed_at = now;
        // New load is taken as spread evenly over that time.
        let earlier = (-age).exp();
        let new = -(-age).exp_m1() / age;
        let mut loads: Vec<_> =
            self.known.iter().map(|(key, it)| (it.update_load(earlier, new), *key, it)).collect();
        loads.sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
        // Many running statements must not push out the upper half.
        let idle = loads.iter().take(loads.len() / 2).filter(|(_, _, it)| Rc::strong_count(it) == 1);
        let keys: Vec<_> = idle.take(loads.len().div_ceil(10)).map(|(_, key, _)| *key).collect();
        for key in keys {
            self.free_row(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use state::shm::Sizes;

    fn call(
        table: &mut TrackedStatements,
        fingerprint: u64,
        calls: u64,
        now: Instant,
    ) -> Rc<TrackedStatement> {
        let owner = statement_owner("", "");
        let label = StatementLabel { fingerprint, ..Default::default() };
        let found =
            table.find(owner, fingerprint).cloned().unwrap_or_else(|| table.add(owner, &label, "", now));
        found.slot.add(StatementCount::Calls, calls);
        found
    }

    #[test]
    fn single_calls_reuse_the_rows_of_the_probation() {
        let segment = Segment::create(Sizes { workers: 1, statements: 1000, ..Sizes::default() }).unwrap();
        let now = Instant::now();
        let mut table = TrackedStatements::load(&segment, 0, now).unwrap();
        call(&mut table, 1, 2, now);
        call(&mut table, 2, 1, now).slot.add(StatementCount::Micros, SLOW_CALL_MICROS);
        call(&mut table, 3, 1, now).slot.add(StatementCount::Errors, 1);
        let pinning = StatementDetails { pin: PinCause::TemporaryObject, ..StatementDetails::default() };
        call(&mut table, 4, 1, now).slot.set_details(&pinning);
        let _running = call(&mut table, 5, 0, now);
        for single in 1000..3000 {
            // Statement 6 is so rare that it loses its first row.
            call(&mut table, if single % 500 == 0 { 6 } else { single }, 1, now);
        }
        let calls = |fingerprint| {
            table.find(statement_owner("", ""), fingerprint).map(|it| it.slot.get(StatementCount::Calls))
        };
        assert_eq!([1, 2, 3, 4, 5, 6].map(calls), [2, 1, 1, 1, 0, 3].map(Some));
        assert!(segment.statements.slots(0).count() <= MAX_PROBATION + 7);
        assert_eq!(segment.statements.slots(0).map(|it| it.get(StatementCount::Calls)).sum::<u64>(), 2005);
    }

    #[test]
    fn frequent_slow_and_running_statements_keep_their_rows() {
        let segment = Segment::create(Sizes { workers: 1, statements: 21, ..Sizes::default() }).unwrap();
        let now = Instant::now();
        let mut table = TrackedStatements::load(&segment, 0, now).unwrap();
        let kept =
            || segment.statements.slots(0).filter(|it| (1..=17).contains(&it.label().fingerprint)).count();
        for frequent in 1..=15 {
            call(&mut table, frequent, 10, now);
        }
        call(&mut table, 16, 1, now).slot.add(StatementCount::Micros, 1_000_000);
        let running = call(&mut table, 17, 0, now);
        for rare in 1000..2000 {
            call(&mut table, rare, 1, now);
        }
        assert_eq!(kept(), 17);
        assert_eq!(segment.statements.slots(0).map(|it| it.get(StatementCount::Calls)).sum::<u64>(), 1151);
        drop(running);

        let mut table = TrackedStatements::load(&segment, 0, now).unwrap();
        assert_eq!(call(&mut table, 1, 1, now).slot.get(StatementCount::Calls), 11);
        // Statements of the past make room.
        for new in 3000..3100 {
            call(&mut table, new, 1, now + Duration::from_hours(24));
        }
        assert_eq!(kept(), 0);
    }
}
