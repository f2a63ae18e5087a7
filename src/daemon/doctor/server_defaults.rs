//! Finds the servers that would read, compute or write values in another way than the primary, for example in another time zone.
//!
//! The pool corrects such a difference for each session. It is still a problem, because new clients get other results after a failover.

use super::Problem;
use super::server::ServerFacts;
use auth::pgclient::server_defaults::is_only_for_primary;
use sql::quote_literal;

/// Returns a problem for each parameter and each server that differs from the primary.
pub(super) fn problems(facts: &[ServerFacts]) -> Vec<Problem> {
    // In the modes without standbys, new clients get their values from the first node.
    let is_primary = |server: &&ServerFacts| server.answer.as_ref().is_some_and(|answer| !answer.in_recovery);
    let Some(primary) = facts.iter().find(is_primary) else { return Vec::new() };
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
