//! Tells an operator why a rule for statements, or one of its actions, has no effect. Changes nothing about what a rule does.

use super::Context;
use routing::route::{self, ClusterView, ReadDemand, RouteConfig};
use state::config::Config;
use state::shm::{FixedStr, RuleCount, Segment, StatementRule};

/// Returns the reasons, or an empty text if none is known. `others` are the rules that the reader may see.
pub(crate) fn why_no_effect(context: &Context<'_>, rule: &StatementRule, others: &[StatementRule]) -> String {
    let Context { segment, config, .. } = context;
    let name = rule.database.as_str();
    let row = if name.is_empty() { None } else { config.find_database(name) };
    let overriding = |has_action: fn(&StatementRule) -> bool| {
        let overrides =
            |other: &&StatementRule| has_action(other) && !other.only_counts && covers(other, rule);
        others.iter().filter(|_| !has_action(rule)).find(overrides).map(|other| other.name)
    };

    // These reasons concern the whole rule.
    if rule.only_counts {
        return "it only counts".to_owned();
    }
    if !name.is_empty() && row.is_none() && config.has_database_table() {
        return format!("no client can connect to a database named {name}");
    }
    if let Some(other) = overriding(|it| it.rejects) {
        return format!("rule {other} rejects all its statements");
    }

    // These concern single actions, so a rule can have several of them.
    let demand = ReadDemand::default().and(rule, rule.nodes_among(&config.server_hashes()));
    let config = &config.for_database(name);
    let is_read_only = row.is_some() && config.database_target(row, name).is_read_only;
    let route = if demand.is_empty() {
        None
    } else if is_read_only {
        Some(format!("database {name} is read-only, so each of its sessions stays on one node"))
    } else if demand.uses_primary {
        None
    } else if let Some(other) = overriding(|it| it.uses_primary) {
        Some(format!("rule {other} sends all its reads to the primary"))
    } else {
        why_not_steered(segment, config, rule.id, demand)
    };
    let settings = [
        (rule.prevents_preparation && !config.auto_prepare, "auto_prepare is off anyway"),
        (
            rule.balances_writable_transactions && config.balance_writable_transactions,
            "balance_writable_transactions is on for all clients",
        ),
    ];
    let mut reasons: Vec<String> = route.into_iter().collect();
    reasons.extend(settings.iter().filter(|(applies, _)| *applies).map(|(_, text)| (*text).to_owned()));
    if reasons.is_empty() && segment.rules.total(rule.id, RuleCount::Matched) == 0 {
        return "no statement has met its conditions yet".to_owned();
    }
    reasons.join("; ")
}

/// Returns why the reads of a rule that asks for standbys or certain nodes do not get them.
fn why_not_steered(segment: &Segment, config: &Config, id: u64, demand: ReadDemand) -> Option<String> {
    let routes = RouteConfig::from(config);
    let cluster = ClusterView::snapshot(segment, config);
    if !routes.load_balance {
        return Some("load_balance_mode is off".to_owned());
    }
    if demand.candidates(&cluster, &routes, &|_| true).is_empty() {
        let text = match demand.nodes {
            Some(_) => "all its nodes are down, removed or lag too much",
            None => "all standbys are down, lag too much or have the weight 0",
        };
        return Some(text.to_owned());
    }
    // Whether a standby can run the statements depends on their texts and sessions, which only the workers see.
    let obstacle = segment.rules.greatest(id, RuleCount::Obstacle).checked_sub(1)?;
    (segment.rules.total(id, RuleCount::Steered) == 0).then(|| {
        format!("all its statements have run on the primary: {}", route::describe_rule(obstacle as usize))
    })
}

/// True if each statement that meets the conditions of `rule` also meets those of `other`.
fn covers(other: &StatementRule, rule: &StatementRule) -> bool {
    fn includes<const N: usize>(wide: &FixedStr<N>, narrow: &FixedStr<N>) -> bool {
        wide.is_empty() || wide == narrow
    }
    (other.fingerprint == 0 || other.fingerprint == rule.fingerprint)
        && includes(&other.user, &rule.user)
        && includes(&other.database, &rule.database)
        && includes(&other.application, &rule.application)
        && includes(&other.tag, &rule.tag)
}
