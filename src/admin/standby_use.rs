//! Tells a site why its standbys are idle: their share of the reads, the largest obstacle, and the change that removes it.
//!
//! `bctl gain`, `bctl doctor` and the dashboard all show this one report.

use std::cmp::Reverse;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::read_shares::{Balancing, MIN_READS, ShareReason, percent};
use super::statements::{most_frequent, rule_counts};
use super::{Context, StatementReport, TrackedStatement};
use routing::route::{self, Reason, SessionRule};
use state::config::ClusteringMode;
use state::shm::{ReadCounts, StatementCount};

/// Smallest part of the reads for which an obstacle is worth a change.
const MIN_OBSTACLE: f64 = 0.1;

/// The use of the standbys by the recent reads: those of the last 15 to 30 s, or on a quiet service at least the last 200.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct StandbyUse {
    /// The share in one sentence.
    pub summary: String,
    /// Number of recent reads.
    pub reads: u64,
    /// Their share on the standbys, 0 to 1.
    pub share: f64,
    /// What keeps the most reads on the primary; null if that is less than a tenth of them, or if there are too few reads.
    pub obstacle: Option<Obstacle>,
}

/// A cause of reads on the primary.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Obstacle {
    /// Name of the routing rule, as in metrics, or else the `share_reason` of a standby.
    pub name: String,
    /// Share of all recent reads that it keeps on the primary, 0 to 1.
    pub share: f64,
    /// The obstacle in one sentence.
    pub explanation: String,
    /// The change that removes it.
    pub remedy: String,
    /// The statement that the rule has met most often since the start; null if unknown.
    pub fingerprint: Option<String>,
}

/// A routing rule, with the recent reads that it has sent to the primary.
pub(super) struct ForcingRule {
    pub(super) number: usize,
    name: &'static str,
    pub(super) reads: u64,
}

/// Returns the rules that concern a read or its session, the one with the most reads first.
///
/// The other reads on the primary are there because load balancing has chosen it, or had no standby to choose. Rule 0 is
/// among those: such reads only follow an earlier one.
pub(super) fn forcing_rules(reads: &ReadCounts) -> Vec<ForcingRule> {
    let by_nodes = [
        Reason::Read,
        Reason::BalanceNode,
        Reason::NodeUnusable(0),
        Reason::DelayOver(0),
        Reason::DelayUnknown(0),
        Reason::Session(SessionRule::OnlyNode),
    ]
    .map(|reason| reason.rule());
    let all = route::numbered_rules().zip(&reads.on_primary).skip(1);
    let mut rules: Vec<_> = all
        .filter(|((_, name), reads)| **reads > 0 && !by_nodes.contains(name))
        .map(|((number, name), reads)| ForcingRule { number, name, reads: *reads })
        .collect();
    rules.sort_by_key(|rule| Reverse(rule.reads));
    rules
}

/// Returns `None` if there are no standbys or no reads, or if no primary is known.
pub(super) fn standby_use(context: &Context<'_>, statements: &[TrackedStatement]) -> Option<StandbyUse> {
    let balancing = Balancing::read(context);
    let reads = balancing.reads.total();
    let has_standbys = context.config.backend_clustering_mode == ClusteringMode::StreamingReplication
        && balancing.view.nodes.len() > 1
        && balancing.view.primary.is_some();
    if !has_standbys || reads == 0 {
        return None;
    }
    let on_standbys = reads.saturating_sub(balancing.reads.on_primary.iter().sum());
    let share = on_standbys as f64 / reads as f64;
    let rules = forcing_rules(&balancing.reads);
    let forced = rules.iter().map(|rule| rule.reads).sum::<u64>() as f64 / reads as f64;

    // Reads that no change can move, such as those of system catalogs, are named only if there is no other obstacle.
    let obstacle = rules
        .iter()
        .filter(|rule| rule.reads as f64 / reads as f64 >= MIN_OBSTACLE)
        .map(|rule| obstacle_of_rule(rule, reads, find_example(context, rule, statements).as_ref()))
        .chain(obstacle_of_nodes(&balancing, share, forced))
        .filter(|(_, obstacle)| reads >= MIN_READS && obstacle.share >= MIN_OBSTACLE)
        .max_by(|(a_is_removable, a), (b_is_removable, b)| {
            a_is_removable.cmp(b_is_removable).then(a.share.total_cmp(&b.share))
        })
        .map(|(_, obstacle)| obstacle);
    let noun = if reads == 1 { "read" } else { "reads" };
    let summary = format!("The standbys have served {} of the last {reads} {noun}.", percent(share));
    Some(StandbyUse { summary, reads, share, obstacle })
}

/// Returns the read that the rule has met most often, among those whose main rule it is.
fn find_example(
    context: &Context<'_>,
    rule: &ForcingRule,
    statements: &[TrackedStatement],
) -> Option<StatementReport> {
    let reads = statements.iter().filter(|it| it.label.is_read);
    let mut met: Vec<_> = reads.map(|it| (it.count(StatementCount::Rule(rule.number)), it)).collect();
    met.retain(|(calls, _)| *calls > 0);
    met.sort_by_key(|(calls, _)| *calls);
    let has_main_rule = |statement: &TrackedStatement| {
        let main = statement.totals().and_then(|totals| most_frequent(rule_counts(&totals)));
        main.is_some_and(|(main, _)| main.number == rule.number)
    };
    met.iter().rfind(|(_, it)| has_main_rule(it))?.1.report(context)
}

/// Returns whether a change can remove the obstacle, and the obstacle.
fn obstacle_of_rule(rule: &ForcingRule, reads: u64, example: Option<&StatementReport>) -> (bool, Obstacle) {
    let share = rule.reads as f64 / reads as f64;
    let cause = route::describe_rule(rule.number);
    // Only the statistics of a statement have the name of its table or function.
    let named = example
        .and_then(|it| it.route.as_ref())
        .filter(|it| it.text != cause)
        .map(|it| format!("for example, {}", it.text));
    let remedy = route::remedy(rule.name);
    let obstacle = Obstacle {
        name: rule.name.to_owned(),
        share,
        explanation: explanation(share, &named.unwrap_or(cause)),
        remedy: remedy.unwrap_or("No setting moves these reads. PGPOOL EXPLAIN ROUTE tells more.").to_owned(),
        fingerprint: example.and_then(|statement| statement.fingerprint.clone()),
    };
    (remedy.is_some(), obstacle)
}

/// Returns the obstacle for the reads that any node could have served, but that the primary got beyond its weight.
///
/// `share` is the part of the reads on the standbys, and `forced` the part that rules have sent to the primary.
fn obstacle_of_nodes(balancing: &Balancing, share: f64, forced: f64) -> Option<(bool, Obstacle)> {
    let primary = balancing.view.primary?;
    let standbys = balancing.view.nodes.iter().filter(|node| node.id != primary);
    let free = 1.0 - forced;
    let of_standbys = 1.0 - balancing.share_by_weight(primary);
    let has_weights = of_standbys > 0.0;
    let lost = if has_weights { free * of_standbys - share } else { free - share };

    // The standby that misses the most reads is named. One without a weight is idle on purpose, unless all are.
    let deficit = |node, share: Option<f64>| balancing.share_by_weight(node) - share.unwrap_or(0.0);
    let (standby, remedy) = standbys
        .map(|node| balancing.share(node.id))
        .filter(|it| it.reason != ShareReason::NoWeight || !has_weights)
        .filter_map(|it| remedy_of_node(it.reason).map(|remedy| (it, remedy)))
        .max_by(|(a, _), (b, _)| deficit(a.node, a.share).total_cmp(&deficit(b.node, b.share)))?;
    let obstacle = Obstacle {
        name: <&str>::from(standby.reason).to_owned(),
        share: lost,
        explanation: explanation(lost, &format!("node {} {}", standby.node, standby.text)),
        remedy: remedy.replace("{}", &standby.node.to_string()),
        fingerprint: None,
    };
    Some((true, obstacle))
}

/// Returns what to do about a standby, with `{}` for its number. `None` if the standby itself is in order.
fn remedy_of_node(reason: ShareReason) -> Option<&'static str> {
    use ShareReason::*;
    Some(match reason {
        NotInUse => "Repair the standby if it needs that, and attach it: bctl nodes attach {}",
        Silent => "Check the host of the standby, and the network.",
        NoWeight => "Set backend_weight{} to a value above 0.",
        Lagging => return route::remedy(Reason::DelayOver(0).rule()),
        Failing => "Look for the errors in the log of the standby.",
        WarmingUp => "Wait until its caches are filled. The extension pg_prewarm shortens that time.",
        Slow => {
            "Compare the execution plans and the resources of the servers. bctl ai lists the slow statements."
        }
        Other => "Check the load and the lag of the standby, bctl rules, and the redirect lists.",
        NotBalanced | TooFewReads | NeedsPrimary | TakesOver | Weight => return None,
    })
}

fn explanation(share: f64, cause: &str) -> String {
    format!("The largest obstacle keeps {} of the reads on the primary: {cause}.", percent(share))
}

/// The share, the obstacle and the remedy in one line.
impl fmt::Display for StandbyUse {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.summary)?;
        self.obstacle.iter().try_for_each(|it| write!(out, " {} {}", it.explanation, it.remedy))
    }
}
