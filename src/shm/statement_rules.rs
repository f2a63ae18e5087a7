//! Rules of operators for statements, and the counts of each worker for them.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use super::encoding::row;
use super::fixed_str::FixedStr;
use super::layout::STATEMENT_RULES;
use super::segment::Segment;
use super::seqlock;

/// Maximum number of characters in the reason of a rule.
pub const MAX_RULE_REASON: usize = 100;

/// Size of the reason: a character takes up to four bytes.
const REASON_SIZE: usize = 4 * MAX_RULE_REASON;

/// Words of one worker for one rule: the ID of the rule, and each `RuleCount`.
pub(super) const COUNT_WORDS: usize = 7;

row! {
    /// A rule for the statements that meet all its conditions. Zero and empty fields are not set.
    #[derive(Serialize, Deserialize)]
    #[serde(default)]
    pub struct StatementRule {
        /// Unique in this segment, and kept while name and conditions stay. Its remainder is the number of the row.
        #[serde(skip)]
        pub id: u64,
        pub name: FixedStr<64>,
        pub fingerprint: u64,
        pub user: FixedStr<64>,
        pub database: FixedStr<64>,
        pub application: FixedStr<64>,
        /// `key=value` of sqlcommenter.
        pub tag: FixedStr<128>,
        pub rejects: bool,
        pub max_concurrent: u64,
        pub uses_primary: bool,
        pub uses_standby: bool,
        pub timeout_ms: u64,
        /// Turns `auto_prepare` off.
        pub prevents_preparation: bool,
        /// The actions are not applied.
        pub only_counts: bool,
        /// Reason, which clients get with the error.
        pub reason: FixedStr<REASON_SIZE>,
        /// Unix seconds.
        pub created_at: u64,
        /// Unix seconds.
        pub expires_at: u64,
    }
}

impl StatementRule {
    /// Returns the form in which the rule is saved and sent to other members.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// A number that each worker has for each rule.
#[derive(Clone, Copy)]
pub enum RuleCount {
    /// Statements that have met the conditions.
    Matched = 1,
    /// Statements that had to wait.
    Queued,
    /// Statements that count towards `max_concurrent` now.
    Running,
    /// Statements that wait now.
    Waiting,
    /// Ticket of the first waiting statement, or 0.
    FirstTicket,
    /// Time in microseconds at which a statement has last begun within the limit.
    LastStart,
}

fn row_of(id: u64) -> usize {
    (id % STATEMENT_RULES as u64) as usize
}

impl Segment {
    /// Returns the rules.
    pub fn statement_rules(&self) -> impl Iterator<Item = StatementRule> + '_ {
        (0..STATEMENT_RULES)
            .map(|row| self.cell(self.layout.statement_rule(row)))
            .take_while(|cell| seqlock::version(cell) != 0)
            .filter_map(seqlock::read::<StatementRule>)
            .filter(|rule| rule.id != 0)
    }

    /// Returns the rule with this name.
    pub fn statement_rule(&self, name: &str) -> Option<StatementRule> {
        self.statement_rules().find(|rule| rule.name.as_str() == name)
    }

    /// Adds a rule, or replaces the one with its name; returns false if there are too many. Only for the supervisor.
    pub fn set_statement_rule(&self, rule: &StatementRule) -> bool {
        let is_free = |id: &u64| self.read::<StatementRule>(self.layout.statement_rule(row_of(*id))).id == 0;
        let mut new_ids = ((self.generation() + 1) * STATEMENT_RULES as u64..).take(STATEMENT_RULES);
        let conditions = |it: &StatementRule| (it.fingerprint, it.user, it.database, it.application, it.tag);
        let known = self.statement_rule(rule.name.as_str()).and_then(|known| {
            match conditions(&known) == conditions(rule) {
                true => Some(known.id),
                false => new_ids.nth(row_of(known.id)),
            }
        });
        let Some(id) = known.or_else(|| new_ids.find(is_free)) else { return false };
        self.write(self.layout.statement_rule(row_of(id)), &StatementRule { id, ..*rule });
        self.increment_generation();
        true
    }

    /// Removes a rule; returns false if there is none with this name. Only for the supervisor.
    pub fn drop_statement_rule(&self, name: &str) -> bool {
        let Some(rule) = self.statement_rule(name) else { return false };
        self.write(self.layout.statement_rule(row_of(rule.id)), &StatementRule::default());
        self.increment_generation();
        true
    }

    /// Returns a count of a worker for the rule with this ID.
    pub fn rule_count(&self, worker: usize, id: u64, count: RuleCount) -> u64 {
        let words = self.cell(self.layout.rule_counts(worker, row_of(id)));
        let load = |at: usize| words.get(at).map_or(0, |word| word.load(Ordering::SeqCst));
        if load(0) == id { load(count as usize) } else { 0 }
    }

    /// Sums a count over all workers.
    pub fn rule_total(&self, id: u64, count: RuleCount) -> u64 {
        (0..self.sizes.workers).map(|worker| self.rule_count(worker, id, count)).sum()
    }

    /// Sets a count. Only for that worker. Of two workers that each write and then read, at least one sees the other's count.
    pub fn set_rule_count(&self, worker: usize, id: u64, count: RuleCount, value: u64) {
        let words = self.cell(self.layout.rule_counts(worker, row_of(id)));
        let (Some(owner), Some(word)) = (words.first(), words.get(count as usize)) else { return };
        if owner.load(Ordering::SeqCst) != id {
            clear(words);
            owner.store(id, Ordering::SeqCst);
        }
        word.store(value, Ordering::SeqCst);
    }

    /// Forgets the running and waiting statements of a dead worker.
    pub(super) fn clear_rule_counts(&self, worker: usize) {
        for rule in self.statement_rules() {
            let words = self.cell(self.layout.rule_counts(worker, row_of(rule.id)));
            clear(words.get(RuleCount::Running as usize..).unwrap_or_default());
        }
    }
}

fn clear(words: &[AtomicU64]) {
    words.iter().for_each(|word| word.store(0, Ordering::SeqCst));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::Sizes;

    #[test]
    fn counts_survive_a_replacement_but_not_a_removal() {
        let segment = Segment::create(Sizes { workers: 1, nodes: 1, ..Sizes::default() }).unwrap();
        let set = |name: &str| {
            segment.set_statement_rule(&StatementRule { name: name.into(), ..Default::default() })
        };
        let id = || segment.statement_rule("3").unwrap().id;
        assert!((0..STATEMENT_RULES).all(|number| set(&number.to_string())));
        segment.set_rule_count(0, id(), RuleCount::Running, 2);
        assert!(!set("more") && set("3") && !segment.drop_statement_rule("more"));
        assert_eq!(segment.rule_total(id(), RuleCount::Running), 2);
        assert!(segment.drop_statement_rule("3") && set("3"));
        assert_eq!(segment.rule_total(id(), RuleCount::Running), 0);
        segment.set_rule_count(0, id(), RuleCount::Matched, 1);
        assert_eq!(segment.rule_total(id(), RuleCount::Running), 0);
    }
}
