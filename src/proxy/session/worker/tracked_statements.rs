//! Decides which statements have a row in the statistics of a worker.
//!
//! A full table frees the tenth of its rows with the lowest recent load. So rare statements only displace each other.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::rc::Rc;
use std::time::Instant;

use foldhash::HashMap;

use routing::route::Reason;
use state::shm::{OTHERS, Segment, StatementCount, StatementDetails, StatementLabel, StatementSlot};

/// Seconds after which load counts only 1/e.
const DECAY_SECONDS: f64 = 600.0;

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
        Some(TrackedStatements { known, others: TrackedStatement::new(others), free, freed_at: now })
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
        if self.free.is_empty() {
            self.free_rows(now);
        }
        let Some(slot) = self.free.pop() else { return Rc::clone(&self.others) };
        slot.assign(label, text);
        let statement = TrackedStatement::new(slot);
        self.known.insert((owner, label.fingerprint), Rc::clone(&statement));
        statement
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
        for statement in keys.iter().filter_map(|key| self.known.remove(key)) {
            statement.slot.move_to(&self.others.slot);
            self.free.push(statement.slot);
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
