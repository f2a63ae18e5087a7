//! Finds the servers that would read, compute or write values in another way than the primary, for example in another time zone.
//!
//! The pool corrects such a difference for each session. It is still a problem, because new clients get other results after a failover.
//! Another clock or another custom setting is not corrected, and keeps the reads that depend on it off that server.

use std::collections::BTreeSet;

use super::Problem;
use super::logins::Accounts;
use super::server::{STEP_TIMEOUT, ServerFacts, log_in};
use auth::pgclient::server_defaults::{is_only_for_primary, query_custom};
use sql::quote_literal;
use state::config::Config;

/// In the modes without standbys, new clients get their values from the first node.
fn find_primary(facts: &[ServerFacts]) -> Option<&ServerFacts> {
    facts.iter().find(|server| server.answer.as_ref().is_some_and(|answer| !answer.in_recovery))
}

/// Returns a problem for each parameter and each server that differs from the primary.
pub(super) fn problems(facts: &[ServerFacts]) -> Vec<Problem> {
    let Some(primary) = find_primary(facts) else { return Vec::new() };
    let mut problems = Vec::new();
    for (name, wanted) in primary.defaults.iter().filter(|(name, value)| !is_only_for_primary(name, value)) {
        for server in facts {
            let Some(value) = server.defaults.get(name).filter(|value| *value != wanted) else { continue };
            let (value, wanted) = (quote_literal(value), quote_literal(wanted));
            problems.push(Problem::of_node(
                server.node,
                format!(
                    "{name} is {value}, but {wanted} on node {}: each connection needs a second login, and new clients get other \
                     results after a failover",
                    primary.node
                ),
                format!(
                    "set {name} = {wanted} in the configuration of the server, and reload it; ALTER SYSTEM is not replicated"
                ),
            ));
        }
    }
    problems
}

/// Returns a problem for each server whose clock differs from that of the primary.
pub(super) fn clock_problems(facts: &[ServerFacts]) -> Vec<Problem> {
    let Some(primary) = find_primary(facts) else { return Vec::new() };
    let clock = |server: &ServerFacts| server.answer.as_ref()?.clock;
    let problem = |server: &ServerFacts| {
        let offset = clock(server)?.difference_from(clock(primary)?, None)?;
        Some(Problem::of_node(
            server.node,
            format!(
                "the clock is {offset} that of node {}: reads that use the time do not run here",
                primary.node
            ),
            "synchronize the clocks of the servers, for example with NTP",
        ))
    };
    facts.iter().filter_map(problem).collect()
}

/// Returns a problem for each of these custom settings and each server that differs from the primary. The values may be secret, and
/// are not shown.
pub(super) fn custom_problems(
    config: &Config,
    accounts: &Accounts,
    facts: &[ServerFacts],
    names: BTreeSet<String>,
) -> Vec<Problem> {
    let names = Vec::from_iter(names);
    let Some(primary) = find_primary(facts).filter(|_| !names.is_empty()) else { return Vec::new() };
    let read = |server: &ServerFacts| {
        let backend = config.backends().into_iter().find(|it| it.id == server.node)?;
        let account =
            accounts.of_node(server.node).find(|it| server.successful_accounts.contains(&it.user))?;
        let databases = [std::slice::from_ref(&config.sr_check_database), &server.databases].concat();
        query_custom(&mut log_in(&backend, account, &databases).ok()?, &names, STEP_TIMEOUT).ok()
    };
    let wanted = read(primary);
    let mut problems = Vec::new();
    for server in facts.iter().filter(|it| it.node != primary.node && it.answer.is_some()) {
        let Some((own, wanted)) = read(server).zip(wanted.as_ref()) else {
            let text = format!("could not compare the custom settings with those of node {}", primary.node);
            problems.push(Problem::of_node(
                server.node,
                text,
                "look for the cause in the logs of both servers",
            ));
            continue;
        };
        for (name, _) in names.iter().zip(own.iter().zip(wanted)).filter(|(_, (own, wanted))| own != wanted) {
            problems.push(Problem::of_node(
                server.node,
                format!("{name} has another value than on node {}: reads that use it do not run here", primary.node),
                format!(
                    "give {name} the same value in the configuration of each server, or use ALTER DATABASE … SET; ALTER SYSTEM is \
                     not replicated"
                ),
            ));
        }
    }
    problems
}
