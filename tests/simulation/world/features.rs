//! Sets the rules for statements, checks the statements that servers run, and counts the use of the features.

use base::types::NodeId;
use state::shm::{CountedFailure, ResultCounter, RuleCount, StatementRule, Totals};

use super::super::event::Event;
use super::super::features::{Endpoint, Rules};
use super::super::mutations::Mutation;
use super::super::schedule::Micros;
use super::super::statement::Statement;
use super::World;

impl World {
    /// Schedules the start and the end of the rules.
    pub(super) fn schedule_rules(&mut self) {
        let Some(rules) = self.scenario.features.rules else { return };
        self.network.schedule.after(rules.from, Event::SetRules(true));
        if rules.until != Micros::MAX {
            self.network.schedule.after(rules.until, Event::SetRules(false));
        }
    }

    /// Adds or removes the rules.
    pub(super) fn set_rules(&mut self, are_in_force: bool) {
        self.trace.note(self.now(), || format!("rules are in force: {are_in_force}"));
        let only_counts = self.mutation == Some(Mutation::IgnoredRules);
        for rule in self.scenario.features.rules.into_iter().flat_map(Rules::definitions) {
            match are_in_force {
                true => self.segment.rules.set(&StatementRule { only_counts, ..rule }),
                false => self.segment.rules.remove(rule.name.as_str()),
            };
        }
        self.wake_workers();
    }

    /// Checks the statements that a server process has just run.
    pub(super) fn check_executions(&mut self, node: NodeId, connection: usize) {
        let (now, features) = (self.now(), self.scenario.features);
        let server = &mut self.cluster.nodes[node];
        let Some(process) = server.processes.get_mut(&connection) else { return };
        let is_fallback = process.is_read_only() && !server.storage.is_standby;
        // A transaction may finish on a standby that was promoted.
        let was_standby = server.storage.timeline > 1;
        for (statement, effective_statement) in std::mem::take(&mut process.executions) {
            if let Statement::SelectById(id) = effective_statement {
                self.ledger.note_server_read(id);
                self.check_pool_limit(node, connection);
            }
            // A statement may be older than rules that begin later. Clients check those.
            if features.rules.is_some_and(|rules| rules.must_block(&statement, 1, now)) {
                self.fail(format!("node {node} runs {statement}, which is blocked"));
            }
            if is_fallback && features.has_fallback {
                self.count_event("the primary serves a read-only session");
            } else if is_fallback && !was_standby {
                self.fail(format!("the primary runs {statement} for a read-only session"));
            }
        }
    }

    /// Sums a count over all rules.
    pub(super) fn rule_total(&self, count: RuleCount) -> u64 {
        self.segment.rules.all().map(|rule| self.segment.rules.total(rule.id, count)).sum()
    }

    /// Adds the use of each feature to the events, at the end of a run.
    pub(super) fn count_features(&mut self) {
        let segment = self.segment;
        let total = |count: fn(Totals) -> u64| -> u64 {
            (0..self.scenario.nodes).map(|node| count(segment.counters.node_totals(node))).sum()
        };
        let succeeded = |endpoint: Endpoint| -> u64 {
            self.clients.iter().filter(|it| it.endpoint == endpoint).map(|it| it.succeeded).sum()
        };
        let counts = [
            // A forced batch may have a single statement.
            ("a read joins a batch", total(|it| it.batched_reads - it.read_batches)),
            (
                "a result comes from the cache",
                segment.cache.results().map_or(0, |it| it.counted(ResultCounter::Hits)),
            ),
            ("a rule blocks a statement", segment.failures.get(CountedFailure::BlockedStatement)),
            ("a rule queues a statement", self.rule_total(RuleCount::Queued)),
            ("a statement uses an alias", succeeded(Endpoint::Alias)),
            ("a statement uses a read-only name", succeeded(Endpoint::ReadOnlyName)),
            ("a statement uses the read-only port", succeeded(Endpoint::ReadOnlyPort)),
        ];
        self.event_counts.extend(counts.into_iter().filter(|(_, count)| *count > 0));
    }
}
