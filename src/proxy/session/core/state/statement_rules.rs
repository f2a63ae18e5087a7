//! Finds the rules of operators that match a statement of the session.

use super::ServerState;
use crate::session::client::{Client, Ctx, TOO_LONG_STATEMENT};
use crate::session::halt::Halt;
use crate::session::worker_state::WorkerState;
use base::types::NodeId;
use routing::route::ReadDemand;
use sql::{Kind, ParsedQuery, Statement};
use state::shm::{CountedFailure, FixedStr, RuleCount, StatementRule};

/// SQLSTATE of a blocked statement: of the class "operator intervention", and not used by PostgreSQL.
const BLOCKED_STATEMENT: &str = "57B01";

/// A statement that is compared with the rules.
#[derive(Clone, Copy)]
pub(crate) struct RuleMatcher<'a> {
    state: &'a ServerState,
    client: &'a Client,
    shared: &'a WorkerState,
    query: &'a ParsedQuery,
    text: &'a [u8],
}

impl ServerState {
    /// Compares a statement with the rules.
    #[inline(always)]
    pub(crate) fn rules<'a>(
        &'a self,
        ctx: &'a Ctx<'_>,
        query: &'a ParsedQuery,
        text: &'a [u8],
    ) -> RuleMatcher<'a> {
        RuleMatcher { state: self, client: ctx.client, shared: ctx.shared, query, text }
    }

    /// True if the parameter or a rule turns `balance_writable_transactions` on for the session.
    pub(crate) fn balances_writable_transactions(&self, ctx: &Ctx<'_>) -> bool {
        let applies = |rule: &StatementRule| {
            rule.balances_writable_transactions && !rule.only_counts && self.matches_rule(ctx.client, rule)
        };
        ctx.config.balance_writable_transactions || ctx.shared.rules.all().iter().any(applies)
    }

    /// True if the session meets the conditions of a rule on user, database and application.
    fn matches_rule(&self, client: &Client, rule: &StatementRule) -> bool {
        let is = |wanted: &FixedStr<64>, name: &[u8]| wanted.is_empty() || wanted.as_str().as_bytes() == name;
        is(&rule.user, client.user().as_bytes())
            && is(&rule.database, client.key().database.as_bytes())
            && is(&rule.application, self.application_without_host(client))
    }

    /// Returns the current `application_name`, without the address of `application_name_add_host`.
    fn application_without_host<'a>(&'a self, client: &'a Client) -> &'a [u8] {
        let current = self.parameters().get("application_name");
        if current == client.application_name().map(str::as_bytes) {
            client.sent_application_name().as_bytes()
        } else {
            current.unwrap_or_default()
        }
    }
}

impl<'a> RuleMatcher<'a> {
    /// Returns the matching rules, except those that only count.
    pub(crate) fn in_force(self) -> impl Iterator<Item = &'a StatementRule> {
        self.shared.rules.all().iter().filter(move |rule| !rule.only_counts && self.matches(rule))
    }

    /// Returns what the rules demand for a read.
    pub(crate) fn demand(self) -> ReadDemand {
        let rules = &self.shared.rules;
        self.in_force().fold(ReadDemand::default(), |demand, rule| demand.and(rule, rules.nodes_of(rule)))
    }

    /// True if a rule rejects the statement.
    #[inline]
    pub(crate) fn is_blocked(self) -> bool {
        self.in_force().any(|rule| rule.rejects)
    }

    /// True if a rule turns `auto_prepare` off for the statement. A limit does so, too, since batches have no limits.
    #[inline]
    pub(crate) fn prevents_preparation(self) -> bool {
        self.in_force()
            .any(|rule| rule.prevents_preparation || rule.max_concurrent > 0 || rule.timeout_ms > 0)
    }

    /// True if a rule lets a kept plan choose among rows that tie.
    #[inline]
    pub(crate) fn allows_ties(self) -> bool {
        self.in_force().any(|rule| rule.allows_ties)
    }

    /// Returns the error for a blocked statement, and counts it.
    pub(crate) fn reject(self) -> Halt {
        self.count();
        let text = self.rejection_text();
        self.shared.segment.failures.count(CountedFailure::BlockedStatement);
        base::log!(Log, "{text}");
        Halt::reject(BLOCKED_STATEMENT, text)
    }

    /// Returns the message that the client of a blocked statement gets.
    pub(crate) fn rejection_text(self) -> String {
        match self.in_force().find(|rule| rule.rejects && !rule.reason.is_empty()) {
            Some(rule) => format!("this statement is blocked by an operator: {}", rule.reason),
            None => "this statement is blocked by an operator".to_owned(),
        }
    }

    /// Counts a statement that is executed or rejected.
    #[inline]
    pub(crate) fn count(self) {
        for rule in self.shared.rules.all().iter().filter(|rule| self.matches(rule)) {
            self.shared.rules.count(rule.id, RuleCount::Matched, 1);
        }
    }

    /// Counts a statement that is sent to `node`, which the routing rule with this number has chosen. Reports use that number to
    /// tell why a rule that asks for standbys or certain nodes has no effect.
    pub(crate) fn count_execution(self, node: NodeId, routing_rule: u8) {
        self.count();
        let WorkerState { rules, segment, worker, cluster, .. } = self.shared;
        for rule in self.in_force() {
            let demand = ReadDemand::default().and(rule, rules.nodes_of(rule));
            if demand.is_empty() || demand.uses_primary {
                continue;
            }
            let is_named = !demand.uses_standby && demand.nodes.is_some_and(|nodes| nodes.contains(node));
            // Nobody expects a write on a standby, so its reason must not replace that of a read.
            let is_first = || segment.rules.count(*worker, rule.id, RuleCount::Obstacle) == 0;
            if cluster.primary != Some(node) || is_named {
                rules.count(rule.id, RuleCount::Steered, 1);
            } else if self.query.single().is_some_and(|it| it.kind == Kind::Select) || is_first() {
                segment.rules.set_count(*worker, rule.id, RuleCount::Obstacle, u64::from(routing_rule) + 1);
            }
        }
    }

    /// Returns a rule for this session that has a condition on the text.
    pub(crate) fn find_rule_for_texts(self) -> Option<&'a StatementRule> {
        let mut rules = self.shared.rules.all().iter();
        rules.find(|rule| {
            (rule.fingerprint != 0 || !rule.tag.is_empty()) && self.state.matches_rule(self.client, rule)
        })
    }

    #[cold]
    fn matches(self, rule: &StatementRule) -> bool {
        let RuleMatcher { query, text, .. } = self;
        let too_long = TOO_LONG_STATEMENT.as_bytes();
        // A session must be able to release its locks.
        let is_exempt = |it: &Statement| it.kind.ends_transaction() || matches!(it.kind, Kind::Begin(_));
        let is_statement = match rule.fingerprint {
            0 => !query.single().is_some_and(is_exempt),
            // Without rules, all streamed texts share one row in the statistics. A rule for that row applies to all of them.
            fingerprint if text.starts_with(too_long) && fingerprint == sql::fingerprint(too_long).key => {
                true
            }
            fingerprint => fingerprint == query.fingerprint(text).key,
        };
        is_statement
            && self.state.matches_rule(self.client, rule)
            && rule.tag.as_str().split_once('=').is_none_or(|(key, value)| has_tag(text, key, value))
    }
}

/// True if a comment has `key='value'`. sqlcommenter encodes the value as in a URL.
fn has_tag(text: &[u8], key: &str, value: &str) -> bool {
    let decode = |text: &str| {
        percent_encoding::percent_decode_str(text.trim().trim_matches('\'')).collect::<Vec<u8>>()
    };
    let is_it = |(name, found): (&str, &str)| name.trim() == key && decode(found) == decode(value);
    memchr::memmem::find(text, key.as_bytes()).is_some()
        && sql::comments(&String::from_utf8_lossy(text)).iter().any(|comment| {
            let pairs = comment.get(2..).unwrap_or_default().trim_end_matches("*/").split(',');
            pairs.filter_map(|pair| pair.split_once('=')).any(is_it)
        })
}
