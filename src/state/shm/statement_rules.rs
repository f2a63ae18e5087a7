//! Rules of operators for statements, and the counts of each worker for them.

use std::io;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use strum::EnumCount;

use super::Generation;
use super::encoding::row;
use super::fixed_str::FixedStr;
use super::region::{Entries, Grid, Row, Table, Word, record, region};
use super::rule_nodes::SERVERS_SIZE;
use base::stored::is_unset;

/// Maximum number of characters in the reason of a rule.
pub const MAX_RULE_REASON: usize = 100;

/// Size of the reason: a character takes up to four bytes.
const REASON_SIZE: usize = 4 * MAX_RULE_REASON;

/// Maximum number of rules.
const STATEMENT_RULES: usize = 64;

/// ID of the built-in limit for reads that are repeated after a conflict with recovery. It has only counts, in an additional
/// row. The IDs of operators' rules begin at `STATEMENT_RULES`.
pub const REPEATED_READS_RULE: u64 = 1;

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
        /// Reads never fall back on the primary. `uses_standby` is set, too.
        #[serde(skip_serializing_if = "is_unset")]
        pub excludes_primary: bool,
        /// The numbers of the nodes for reads, and the servers to which they refer. See [`StatementRule::nodes_among`].
        #[serde(skip_serializing_if = "is_unset")]
        pub nodes: FixedStr<64>,
        #[serde(skip_serializing_if = "is_unset")]
        pub servers: FixedStr<SERVERS_SIZE>,
        /// The replication lag that reads accept in place of the read guarantees.
        #[serde(skip_serializing_if = "is_unset")]
        pub max_lag_seconds: u64,
        pub timeout_ms: u64,
        /// Turns `auto_prepare` off.
        pub prevents_preparation: bool,
        /// A kept plan may choose among rows that tie.
        pub allows_ties: bool,
        /// Turns `balance_writable_transactions` on.
        pub balances_writable_transactions: bool,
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

row! {
    /// A rule that this version cannot apply. It is kept apart from the others, so that no session can match it.
    pub struct DisabledRule {
        /// Empty in an unused row.
        pub name: FixedStr<64>,
        pub error: FixedStr<192>,
    }
}

impl StatementRule {
    /// Returns the form in which the rule is saved and sent to other members.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Reads a rule that any version has saved or sent.
    ///
    /// # Errors
    /// This version cannot apply the rule as it was meant. Without one of its conditions, it would hit other clients.
    pub fn from_json(text: &str) -> io::Result<StatementRule> {
        // A shortened reason changes no effect. `begins_late` was an optimization of releases 1.1 and 1.2.
        const HARMLESS: [&str; 2] = ["reason", "begins_late"];
        let given: Map<String, Value> = base::stored::from_json(text.as_bytes())?;
        let rule: StatementRule = serde_json::from_str(text)?;
        let understood = json!(rule);
        let unset = [Value::Null, json!(false), json!(0), json!(""), json!([]), json!({})];
        let is_lost = |(name, value): &(&String, &Value)| {
            understood.get(name) != Some(value)
                && !unset.contains(value)
                && !HARMLESS.contains(&name.as_str())
                && *name != "format_version"
        };
        if let Some((name, _)) = given.iter().find(is_lost) {
            return Err(io::Error::other(format!("this version does not understand its field {name:?}")));
        }
        if rule.conditions() == StatementRule::default().conditions() {
            return Err(io::Error::other("it has no condition"));
        }
        Ok(rule)
    }

    fn conditions(&self) -> impl PartialEq + use<> {
        (self.fingerprint, self.user, self.database, self.application, self.tag)
    }
}

/// A number that each worker has for each rule.
#[derive(Clone, Copy, EnumCount)]
pub enum RuleCount {
    /// Statements that have met the conditions.
    Matched,
    /// Statements that had to wait.
    Queued,
    /// Statements that have run on a standby or a named node, as the rule asks.
    Steered,
    /// If a statement has run on the primary instead: the number of the routing rule that has sent it there, plus 1.
    Obstacle,
    /// Statements that count towards `max_concurrent` now.
    Running,
    /// Statements that wait now.
    Waiting,
    /// Ticket of the first waiting statement, or 0.
    FirstTicket,
    /// Time in microseconds at which a statement has last begun within the limit. The end of such a statement adds 1.
    LastStart,
}

fn row_of(id: u64) -> usize {
    if id == REPEATED_READS_RULE { STATEMENT_RULES } else { (id % STATEMENT_RULES as u64) as usize }
}

record! {
    /// Counts of one worker for one rule.
    struct WorkerCounts {
        rule_id: Word,
        counts: [Word; RuleCount::COUNT],
    }
}

region! {
    /// The supervisor writes the rules, and each worker its counts.
    pub struct RuleRegion(sizes, generation: Generation) {
        rules: Table<Row<StatementRule>> = [STATEMENT_RULES],
        disabled: Table<Row<DisabledRule>> = [STATEMENT_RULES],
        counts: Grid<WorkerCounts> = [STATEMENT_RULES + 1, sizes.workers],
    }
}

impl RuleRegion {
    /// Returns the rules.
    pub fn all(&self) -> impl Iterator<Item = StatementRule> + '_ {
        self.rules.iter().take_while(|row| row.is_written()).map(Row::get).filter(|rule| rule.id != 0)
    }

    /// Returns the rule with this name.
    pub fn find(&self, name: &str) -> Option<StatementRule> {
        self.all().find(|rule| rule.name.as_str() == name)
    }

    /// Adds a rule, or replaces the one with its name; returns false if there are too many. Only for the supervisor.
    pub fn set(&self, rule: &StatementRule) -> bool {
        let is_free = |id: &u64| self.rules[row_of(*id)].get().id == 0;
        let mut new_ids = ((self.generation.get() + 1) * STATEMENT_RULES as u64..).take(STATEMENT_RULES);
        let known = self.find(rule.name.as_str()).and_then(|known| {
            if known.conditions() == rule.conditions() {
                Some(known.id)
            } else {
                new_ids.nth(row_of(known.id))
            }
        });
        let Some(id) = known.or_else(|| new_ids.find(is_free)) else { return false };
        self.forget_disabled(rule.name.as_str());
        self.rules[row_of(id)].set(&StatementRule { id, ..*rule });
        self.generation.increment();
        true
    }

    /// Removes a rule; returns false if there is none with this name. Only for the supervisor.
    pub fn remove(&self, name: &str) -> bool {
        self.forget_disabled(name);
        let Some(rule) = self.find(name) else { return false };
        self.rules[row_of(rule.id)].set(&StatementRule::default());
        self.generation.increment();
        true
    }

    /// Returns the rules that this version cannot apply.
    pub fn disabled(&self) -> impl Iterator<Item = DisabledRule> + '_ {
        self.disabled.iter().take_while(|row| row.is_written()).map(Row::get).filter(|it| !it.name.is_empty())
    }

    /// Takes the rule with this name out of force, and keeps the reason for reports. Only for the supervisor.
    pub fn disable(&self, name: &str, error: &str) {
        self.remove(name);
        if let Some(row) = self.disabled.iter().find(|row| row.get().name.is_empty()) {
            row.set(&DisabledRule { name: name.into(), error: error.into() });
        }
    }

    fn forget_disabled(&self, name: &str) {
        let mut rows = self.disabled.iter().take_while(|row| row.is_written());
        if let Some(row) = rows.find(|row| row.get().name == name.into()) {
            row.set(&DisabledRule::default());
        }
    }

    /// Returns a count of a worker for the rule with this ID.
    pub fn count(&self, worker: usize, id: u64, count: RuleCount) -> u64 {
        let row =
            self.counts.of(row_of(id)).get(worker).filter(|row| row.rule_id.load(Ordering::SeqCst) == id);
        row.map_or(0, |row| row.counts[count as usize].load(Ordering::SeqCst))
    }

    /// Sums a count over all workers.
    pub fn total(&self, id: u64, count: RuleCount) -> u64 {
        (0..self.counts.of(row_of(id)).len()).map(|worker| self.count(worker, id, count)).sum()
    }

    /// Returns the greatest value of a count in any worker.
    pub fn greatest(&self, id: u64, count: RuleCount) -> u64 {
        (0..self.counts.of(row_of(id)).len()).map(|worker| self.count(worker, id, count)).max().unwrap_or(0)
    }

    /// Sets a count. Only for that worker. Of two workers that each write and then read, at least one sees the other's count.
    pub fn set_count(&self, worker: usize, id: u64, count: RuleCount, value: u64) {
        let Some(row) = self.counts.of(row_of(id)).get(worker) else { return };
        if row.rule_id.load(Ordering::SeqCst) != id {
            clear(&row.counts);
            row.rule_id.store(id, Ordering::SeqCst);
        }
        row.counts[count as usize].store(value, Ordering::SeqCst);
    }

    /// Forgets the running and waiting statements of a dead worker.
    pub(super) fn clear_counts(&self, worker: usize) {
        for id in self.all().map(|rule| rule.id).chain([REPEATED_READS_RULE]) {
            self.counts.of(row_of(id)).with(worker, |row| clear(&row.counts[RuleCount::Running as usize..]));
        }
    }
}

fn clear(words: &[Word]) {
    words.iter().for_each(|word| word.store(0, Ordering::SeqCst));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    #[test]
    fn counts_survive_a_replacement_but_not_a_removal() {
        let segment = Segment::create(Sizes { workers: 1, nodes: 1, ..Sizes::default() }).unwrap();
        let set = |name: &str| segment.rules.set(&StatementRule { name: name.into(), ..Default::default() });
        let id = || segment.rules.find("3").unwrap().id;
        assert!((0..STATEMENT_RULES).all(|number| set(&number.to_string())));
        segment.rules.set_count(0, id(), RuleCount::Running, 2);
        assert!(!set("more") && set("3") && !segment.rules.remove("more"));
        assert_eq!(segment.rules.total(id(), RuleCount::Running), 2);
        assert!(segment.rules.remove("3") && set("3"));
        assert_eq!(segment.rules.total(id(), RuleCount::Running), 0);
        segment.rules.set_count(0, id(), RuleCount::Matched, 1);
        assert_eq!(segment.rules.total(id(), RuleCount::Running), 0);
    }
}
