//! Finds the targets of a point-in-time recovery that pgbalancer cannot clear before a standby obeys them.

use super::server::ServerFacts;
use super::{Problem, is_rehearsed};
use state::config::{ClusteringMode, Config};

/// Returns a problem for each such target.
pub(super) fn problems(config: &Config, facts: &[ServerFacts]) -> Vec<Problem> {
    // A manager such as Patroni writes the recovery settings of its standbys itself.
    if config.backend_clustering_mode != ClusteringMode::StreamingReplication
        || config.has_external_manager()
        || facts.len() < 2
    {
        return Vec::new();
    }
    let mut problems = Vec::new();
    for server in facts {
        let is_standby = server.answer.as_ref().is_some_and(|answer| answer.in_recovery);
        for (name, is_fixed) in &server.recovery_targets {
            let consequence = match (is_standby, name.as_str()) {
                // The rehearsal reports this, and `rejoin` sets it on purpose while a former primary waits.
                (true, "recovery_target_timeline") => continue,
                (true, _) => {
                    "this standby stops following the primary at that target, and may promote itself"
                }
                // A switchover and `rejoin` clear it. What the scripts of a site do is unknown.
                (false, _) if is_rehearsed(config) && !is_fixed => continue,
                (false, _) => "this server and its copies would not follow the primary as standbys",
            };
            let place = if *is_fixed { "command line" } else { "configuration files" };
            problems.push(Problem::of_node(
                server.node,
                format!("{name} is set, as after a point-in-time recovery: {consequence}"),
                format!("remove {name} from the {place} of the server, and restart it"),
            ));
        }
    }
    problems
}
