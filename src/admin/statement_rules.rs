//! Rules of operators for statements, and the fingerprints that identify statements.

use std::fmt;
use std::num::NonZeroU32;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::rule_effects::why_no_effect;
use super::{AccessLevel, AdminError, Context};
use base::report::report;
use base::types::NodeId;
use state::shm::{
    AddressHashes, DisabledRule, FixedStr, MAX_RULE_NODES, MAX_RULE_REASON, NodeSet, RuleCount, StatementRule,
};

/// Identifies all statements that differ only in literals, parameters, comments, white space and case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatementFingerprint(pub u64);

/// Number of hexadecimal digits in the text of a fingerprint.
const DIGITS: usize = 16;

impl fmt::Display for StatementFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0DIGITS$x}", self.0)
    }
}

impl StatementFingerprint {
    /// Returns the fingerprint that the text shows, or else that of the text as a statement.
    ///
    /// # Errors
    /// The text is empty.
    pub fn read(text: &str) -> Result<StatementFingerprint, AdminError> {
        let text = text.trim();
        let is_number = text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_number && let Ok(number) = u64::from_str_radix(text, 16) {
            Ok(StatementFingerprint(number))
        } else if text.is_empty() {
            Err(AdminError::NoStatement)
        } else {
            Ok(StatementFingerprint::of(text))
        }
    }

    /// Returns the fingerprint of a statement.
    pub fn of(statement: &str) -> StatementFingerprint {
        StatementFingerprint(sql::fingerprint(statement.as_bytes()).key)
    }
}

/// Nodes for the reads that match a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum RuleRoute {
    Primary,
    Standby,
}

impl RuleRoute {
    /// Returns the route that a rule demands.
    fn of(rule: &StatementRule) -> Option<RuleRoute> {
        rule.uses_primary.then_some(RuleRoute::Primary).or(rule.uses_standby.then_some(RuleRoute::Standby))
    }
}

/// Rule for the statements that meet all its conditions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, clap::Args)]
#[serde(default, deny_unknown_fields)]
pub struct RuleDefinition {
    /// Name of the rule; by default, the values of its conditions.
    pub name: Option<String>,
    /// Condition: a fingerprint, or the statement itself.
    #[arg(long)]
    pub statement: Option<String>,
    /// Condition: the user of the client.
    #[arg(long = "client-user", id = "client_user", value_name = "USER")]
    pub user: Option<String>,
    /// Condition: the database, as the client names it.
    #[arg(long)]
    pub database: Option<String>,
    /// Condition: the application name.
    #[arg(long)]
    pub application: Option<String>,
    /// Condition: a tag of sqlcommenter, as key=value.
    #[arg(long)]
    pub tag: Option<String>,
    /// Reject the statements.
    #[arg(long)]
    pub reject: bool,
    /// Run at most this many at once on each member, and queue the rest.
    #[arg(long, value_name = "N")]
    #[schemars(range(max = u32::MAX))]
    #[serde(deserialize_with = "whole_number")]
    pub max_concurrent: Option<NonZeroU32>,
    /// Nodes for reads.
    #[arg(long)]
    pub route: Option<RuleRoute>,
    /// Numbers of the nodes for reads.
    #[arg(long, value_name = "ID,...", value_delimiter = ',')]
    #[schemars(length(max = MAX_RULE_NODES))]
    #[serde(deserialize_with = "node_numbers")]
    pub nodes: Vec<NodeId>,
    /// Let reads miss the writes of this many seconds, even their own.
    #[arg(long, value_name = "N")]
    #[schemars(range(max = u32::MAX))]
    #[serde(deserialize_with = "whole_number")]
    pub max_lag_seconds: Option<NonZeroU32>,
    /// If no standby can serve a read, wait and then fail instead of using the primary.
    #[arg(long)]
    pub no_primary: bool,
    /// Cancel a statement after this time.
    #[arg(long, value_name = "N")]
    #[schemars(range(max = u32::MAX))]
    #[serde(deserialize_with = "whole_number")]
    pub timeout_ms: Option<NonZeroU32>,
    /// Never prepare the statements automatically.
    #[arg(long)]
    pub no_prepare: bool,
    /// Keep plans even if they may choose among rows that tie under a limit.
    #[arg(long)]
    pub allow_ties: bool,
    /// Let standbys serve reads of transactions that are not READ ONLY.
    #[arg(long)]
    pub balance_writable_transactions: bool,
    /// Only count the statements.
    #[arg(long)]
    pub count_only: bool,
    /// Remove the rule after this time.
    #[arg(long, value_name = "N")]
    #[schemars(range(max = u32::MAX))]
    #[serde(deserialize_with = "whole_number")]
    pub expires_in_seconds: Option<NonZeroU32>,
    /// Reason, which rejected clients get.
    #[arg(long)]
    #[schemars(length(max = MAX_RULE_REASON))]
    pub reason: Option<String>,
}

/// Reads a positive whole number. Accepts `5.0`, which is an integer in JSON Schema.
fn whole_number<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<NonZeroU32>, D::Error> {
    let Some(number) = Option::<f64>::deserialize(from)? else { return Ok(None) };
    let invalid = |_| serde::de::Error::custom(format!("{number} is not an integer from 1 to {}", u32::MAX));
    number.to_string().parse().map(Some).map_err(invalid)
}

/// Reads a list of node numbers, which may be written like those of `whole_number`.
fn node_numbers<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<NodeId>, D::Error> {
    let parse = |number: f64| {
        number
            .to_string()
            .parse()
            .map_err(|_| serde::de::Error::custom(format!("{number} is not a node number")))
    };
    Vec::<f64>::deserialize(from)?.into_iter().map(parse).collect()
}

impl RuleDefinition {
    /// Returns the rule that blocks a statement.
    pub fn block(fingerprint: StatementFingerprint, reason: &str) -> RuleDefinition {
        let statement = Some(fingerprint.to_string());
        let reason = Some(reason.to_owned());
        RuleDefinition {
            name: Some(block_name(fingerprint)),
            statement,
            reason,
            reject: true,
            ..RuleDefinition::default()
        }
    }

    fn fingerprint(&self) -> Option<StatementFingerprint> {
        StatementFingerprint::read(self.statement.as_ref()?).ok()
    }

    /// Replaces the text of the statement, which may have any length, by its fingerprint.
    pub fn shorten(&mut self) {
        self.statement = self.fingerprint().map(|it| it.to_string());
    }

    /// Returns the given name, or the default.
    pub fn name(&self) -> String {
        let fingerprint = self.fingerprint().map(|it| it.to_string());
        let values = [&fingerprint, &self.user, &self.database, &self.application, &self.tag];
        self.name
            .clone()
            .unwrap_or_else(|| values.into_iter().flatten().cloned().collect::<Vec<_>>().join("/"))
    }

    /// Returns the message for the operator who has set the rule.
    pub fn confirmation(&self) -> String {
        format!("Rule {} set", self.name())
    }

    /// Returns the rule as it is stored at this time (Unix seconds).
    pub(crate) fn to_rule(&self, now: u64) -> StatementRule {
        fn stored<const N: usize>(text: Option<&str>) -> FixedStr<N> {
            // A NUL would end the text in the protocol, and a line break would forge lines of the log.
            text.unwrap_or_default().replace(char::is_control, " ").as_str().into()
        }
        let number = |value: Option<NonZeroU32>| value.map_or(0, |value| u64::from(value.get()));
        StatementRule {
            id: 0,
            name: stored(Some(&self.name())),
            fingerprint: self.fingerprint().map_or(0, |fingerprint| fingerprint.0),
            user: stored(self.user.as_deref()),
            database: stored(self.database.as_deref()),
            application: stored(self.application.as_deref()),
            tag: stored(self.tag.as_deref()),
            reason: stored(self.reason.as_deref()),

            rejects: self.reject,
            max_concurrent: number(self.max_concurrent),
            uses_primary: self.route == Some(RuleRoute::Primary),
            uses_standby: self.route == Some(RuleRoute::Standby) || self.no_primary,
            excludes_primary: self.no_primary,
            nodes: self.nodes.iter().copied().collect::<NodeSet>().to_string().as_str().into(),
            servers: FixedStr::default(),
            max_lag_seconds: number(self.max_lag_seconds),
            timeout_ms: number(self.timeout_ms),
            prevents_preparation: self.no_prepare,
            allows_ties: self.allow_ties,
            balances_writable_transactions: self.balance_writable_transactions,
            only_counts: self.count_only,
            created_at: now,
            expires_at: self.expires_in_seconds.map_or(0, |seconds| now + u64::from(seconds.get())),
        }
    }

    /// Checks that the stored rule does what the definition says. `replicates`: sessions send writes to all nodes.
    pub(super) fn check(&self, replicates: bool) -> Result<(), AdminError> {
        check_reason(self.reason.as_deref().unwrap_or_default())?;
        let rule = self.to_rule(0);
        let stored =
            [text_of(&rule.user), text_of(&rule.database), text_of(&rule.application), text_of(&rule.tag)];
        let steers = !self.nodes.is_empty() || self.max_lag_seconds.is_some() || self.no_primary;
        let limits = self.max_concurrent.is_some()
            || steers
            || self.route.is_some()
            || self.timeout_ms.is_some()
            || self.no_prepare
            || self.allow_ties
            || self.balance_writable_transactions;
        let reason = if self.statement.is_some() && rule.fingerprint == 0 {
            "its statement is empty"
        } else if stored.each_ref() != [&self.user, &self.database, &self.application, &self.tag] {
            "a condition is empty, too long, or has control characters"
        } else if conditions(&rule).is_empty() {
            "it needs a statement, user, database, application or tag"
        } else if text_of(&rule.name) != Some(self.name()) {
            "it needs a name of 1 to 64 bytes"
        } else if self.tag.as_ref().is_some_and(|tag| !tag.contains('=')) {
            "a tag has the form key=value"
        } else if self.nodes.len() > MAX_RULE_NODES {
            "it may name at most 16 nodes"
        } else if steers && self.route == Some(RuleRoute::Primary) {
            "route primary excludes nodes, max_lag_seconds and no_primary"
        } else if actions(&rule, &AddressHashes::new()).is_empty() {
            "it needs reject, max_concurrent, route, nodes, max_lag_seconds, no_primary, timeout_ms, no_prepare, allow_ties, balance_writable_transactions or count_only"
        } else if self.balance_writable_transactions && (self.statement.is_some() || self.tag.is_some()) {
            "balance_writable_transactions applies to a user, database or application, not to a statement or tag"
        } else if limits && replicates {
            "in this backend_clustering_mode, rules can only reject and count"
        } else {
            return Ok(());
        };
        Err(AdminError::InvalidRule(reason))
    }
}

/// A block has a name of its own, so that it replaces no other rule for its statement.
fn block_name(fingerprint: impl std::fmt::Display) -> String {
    format!("block-{fingerprint}")
}

fn check_reason(reason: &str) -> Result<(), AdminError> {
    if reason.chars().count() <= MAX_RULE_REASON { Ok(()) } else { Err(AdminError::LongReason) }
}

fn text_of<const N: usize>(text: &FixedStr<N>) -> Option<String> {
    (!text.is_empty()).then(|| text.to_string())
}

fn number_of(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}

fn fingerprint_of(rule: &StatementRule) -> Option<String> {
    number_of(rule.fingerprint).map(|number| StatementFingerprint(number).to_string())
}

fn conditions(rule: &StatementRule) -> String {
    let all = [
        ("statement", fingerprint_of(rule)),
        ("user", text_of(&rule.user)),
        ("database", text_of(&rule.database)),
        ("application", text_of(&rule.application)),
        ("tag", text_of(&rule.tag)),
    ];
    all.into_iter()
        .filter_map(|(name, value)| Some(format!("{name} {}", value?)))
        .collect::<Vec<_>>()
        .join(", ")
}

/// `servers` are those of the current configuration, by which the nodes of the rule get their numbers.
fn actions(rule: &StatementRule, servers: &AddressHashes) -> String {
    let nodes = rule.nodes_among(servers).map(|nodes| match nodes.iter().count() {
        0 => "on nodes that were removed".to_owned(),
        _ => format!("on {}", nodes.iter().map(|id| format!("node {id}")).collect::<Vec<_>>().join(" or ")),
    });
    let all = [
        (rule.rejects, "reject"),
        (rule.max_concurrent > 0, &format!("at most {} at once", rule.max_concurrent)),
        (rule.uses_primary, "on the primary"),
        (rule.uses_standby && !rule.excludes_primary, "on standbys"),
        (nodes.is_some(), nodes.as_deref().unwrap_or_default()),
        (rule.max_lag_seconds > 0, &format!("up to {} s behind", rule.max_lag_seconds)),
        (rule.excludes_primary, "never on the primary"),
        (rule.timeout_ms > 0, &format!("time limit {} ms", rule.timeout_ms)),
        (rule.prevents_preparation, "not prepared"),
        (rule.allows_ties, "ties allowed"),
        (rule.balances_writable_transactions, "writable transactions balanced"),
        (rule.only_counts, "only counting"),
    ];
    all.into_iter().filter_map(|(is_set, text)| is_set.then_some(text)).collect::<Vec<_>>().join(", ")
}

/// Returns a rule as the log shows it.
pub fn describe_rule(rule: &StatementRule, servers: &AddressHashes) -> String {
    format!("rule {:?} for {} ({})", rule.name, conditions(rule), actions(rule, servers))
}

report! {
    /// Rule for statements, with the counts of this member.
    pub struct RuleReport {
        /// Name of the rule.
        name: String => bctl(1, "Name").show(1, "name"),
        /// Condition: the statement.
        fingerprint: Option<String>,
        /// Condition: the user.
        user: Option<String>,
        /// Condition: the database.
        database: Option<String>,
        /// Condition: the application.
        application: Option<String>,
        /// Condition: the tag.
        tag: Option<String>,
        /// All conditions in words.
        conditions: String => bctl(2, "Conditions").major().show(2, "conditions"),
        /// Statements are rejected.
        reject: bool,
        /// Statements that may run at once.
        max_concurrent: Option<u64>,
        /// Nodes for reads.
        route: Option<RuleRoute>,
        /// Current numbers of the nodes for reads, if the rule names any.
        nodes: Option<Vec<NodeId>>,
        /// Replication lag that reads accept in place of the read guarantees.
        max_lag_seconds: Option<u64>,
        /// Reads fail instead of falling back on the primary.
        no_primary: bool,
        /// Time limit.
        timeout_ms: Option<u64>,
        /// Statements are not prepared automatically.
        no_prepare: bool,
        /// Kept plans may choose among rows that tie.
        allow_ties: bool,
        /// Standbys serve reads of transactions that are not READ ONLY.
        balance_writable_transactions: bool,
        /// The actions are not applied.
        count_only: bool,
        /// All actions in words.
        actions: String => bctl(3, "Actions").major().show(3, "actions"),
        /// Reason, which rejected clients get.
        reason: String => bctl(4, "Reason").major().show(9, "reason"),
        /// Time of the command (unix seconds).
        created_at: u64,
        /// End of the rule (unix seconds).
        expires_at: Option<u64> => bctl(9, "Expires").show(8, "expires").time(),
        /// Statements that were executed or rejected.
        matched: u64 => bctl(5, "Matched").show(4, "matched"),
        /// Statements that had to wait.
        queued: u64 => bctl(6, "Queued").show(5, "queued"),
        /// Statements that count towards `max_concurrent` now.
        running: u64 => bctl(7, "Running").show(6, "running"),
        /// Statements in the queue now.
        waiting: u64 => bctl(8, "Waiting").show(7, "waiting"),
        /// Why the rule, or one of its actions, has no effect on this member; empty if no reason is known.
        no_effect: String => bctl(10, "No Effect").major().show(10, "no_effect"),
        /// This version cannot apply the rule, usually because a newer one has written it. Only its name is known.
        is_disabled: bool,
    }
}

/// Returns the rules, except for those of other users that the request may not see.
pub fn statement_rules(context: &Context<'_>) -> Vec<RuleReport> {
    let segment = context.segment;
    let servers = context.config.server_hashes();
    let is_visible = |rule: &StatementRule| rule.user.is_empty() || context.may_see(rule.user.as_str());
    let visible: Vec<StatementRule> = segment.rules.all().filter(is_visible).collect();
    let report = |rule: StatementRule| RuleReport {
        name: rule.name.to_string(),
        fingerprint: fingerprint_of(&rule),
        user: text_of(&rule.user),
        database: text_of(&rule.database),
        application: text_of(&rule.application),
        tag: text_of(&rule.tag),
        conditions: conditions(&rule),
        reject: rule.rejects,
        max_concurrent: number_of(rule.max_concurrent),
        route: RuleRoute::of(&rule),
        nodes: rule.nodes_among(&servers).map(|nodes| nodes.iter().collect()),
        max_lag_seconds: number_of(rule.max_lag_seconds),
        no_primary: rule.excludes_primary,
        timeout_ms: number_of(rule.timeout_ms),
        no_prepare: rule.prevents_preparation,
        allow_ties: rule.allows_ties,
        balance_writable_transactions: rule.balances_writable_transactions,
        count_only: rule.only_counts,
        actions: actions(&rule, &servers),
        reason: rule.reason.to_string(),
        created_at: rule.created_at,
        expires_at: number_of(rule.expires_at),
        matched: segment.rules.total(rule.id, RuleCount::Matched),
        queued: segment.rules.total(rule.id, RuleCount::Queued),
        running: segment.rules.total(rule.id, RuleCount::Running),
        waiting: segment.rules.total(rule.id, RuleCount::Waiting),
        no_effect: why_no_effect(context, &rule, &visible),
        is_disabled: false,
    };
    let report_disabled = |rule: DisabledRule| RuleReport {
        no_effect: format!("it is disabled: {}", rule.error),
        is_disabled: true,
        ..report(StatementRule { name: rule.name, ..StatementRule::default() })
    };
    // A disabled rule may be about any user.
    let disabled = segment.rules.disabled().filter(|_| context.has_access(AccessLevel::Viewer));
    visible.iter().copied().map(report).chain(disabled.map(report_disabled)).collect()
}

report! {
    /// Blocked statement.
    pub struct BlockedStatement {
        /// Fingerprint of the statement, equal for all literals.
        fingerprint: String => bctl(1, "Fingerprint").show(1, "fingerprint"),
        /// Reason, which clients get with the error.
        reason: String => bctl(2, "Reason").show(2, "reason"),
        /// Time of the command (unix seconds).
        blocked_at: u64 => bctl(3, "Blocked").show(3, "blocked_time").time(),
    }
}

/// Returns the rules that are blocks.
pub fn blocked_statements(context: &Context<'_>) -> Vec<BlockedStatement> {
    let mut rules = statement_rules(context);
    rules.retain(|rule| {
        rule.reject
            && !rule.count_only
            && rule.fingerprint.as_ref().is_some_and(|it| block_name(it) == rule.name)
    });
    let row = |rule: RuleReport| BlockedStatement {
        fingerprint: rule.fingerprint.unwrap_or_default(),
        reason: rule.reason,
        blocked_at: rule.created_at,
    };
    rules.into_iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statement_and_its_fingerprint_are_equivalent() {
        let of = |text: &str| StatementFingerprint::read(text).unwrap();
        let fingerprint = of("SELECT * FROM t WHERE a = 1");
        assert_eq!(of("select * from t  where a = $1 -- x"), fingerprint);
        assert_eq!(of(&format!(" {fingerprint} ")), fingerprint);
        assert_ne!(of("SELECT * FROM u WHERE a = 1"), fingerprint);
        assert_ne!(of(&fingerprint.to_string()[1..]), fingerprint);
        assert_eq!(StatementFingerprint::read(" "), Err(AdminError::NoStatement));
        assert_eq!(StatementFingerprint(0x1f).to_string(), "000000000000001f");
    }

    #[test]
    fn long_reasons_are_refused() {
        assert!(check_reason("").is_ok() && check_reason(&"ü".repeat(MAX_RULE_REASON)).is_ok());
        assert_eq!(check_reason(&"x".repeat(MAX_RULE_REASON + 1)), Err(AdminError::LongReason));
    }
}
