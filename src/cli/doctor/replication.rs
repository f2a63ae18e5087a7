//! Roles and replication, judged by the rules of the replication check.

use super::Problem;
use super::server::{ServerFacts, psql};
use crate::cluster::probe::{Answer, CheckedNode, Reply, Rules, Tracker};
use crate::config::{Backend, ClusteringMode, Config, LogStandbyDelay};
use crate::shm::{EventKind, Leadership, NodeStatus};
use crate::supervisor::Launch;
use crate::sys::clock;
use crate::types::NodeId;

/// Returns the problems of roles and replication.
pub(super) fn problems(launch: &Launch, config: &Config, facts: &[ServerFacts]) -> Vec<Problem> {
    let backends = config.backends();
    if config.backend_clustering_mode != ClusteringMode::StreamingReplication || backends.len() < 2 {
        return Vec::new();
    }
    let nodes: Vec<CheckedNode> = backends.iter().map(|backend| checked_node(backend, facts)).collect();
    let answers: Vec<(&Backend, &Answer)> =
        nodes.iter().filter_map(|node| Some((&node.backend, answer(node)?))).collect();
    if answers.is_empty() {
        return Vec::new();
    }
    let mut problems = foreign_servers(launch, facts, &backends);
    let primaries: Vec<&(&Backend, &Answer)> =
        answers.iter().filter(|(_, answer)| !answer.in_recovery).collect();
    if primaries.is_empty()
        && answers.len() == backends.len()
        && backends.iter().all(|backend| !backend.always_primary)
    {
        problems.extend(no_primary(&answers));
        return problems;
    }
    let flagged = wrong_flags(launch, &answers, !primaries.is_empty());
    if !flagged.is_empty() {
        // The flag hides the true primary from the following checks.
        problems.extend(flagged);
        return problems;
    }
    let findings = Tracker::default().round(&nodes, None, &rules(), clock::unix_seconds());
    let chosen = findings.new_primary.flatten();
    let Some((primary, primary_answer)) = answers.iter().find(|(backend, _)| Some(backend.id) == chosen)
    else {
        return problems;
    };
    for (rival, _) in primaries.iter().filter(|(backend, _)| backend.id != primary.id) {
        let (id, text) = (rival.id, "the server is a second primary: its data differs from node");
        let fix = format!(
            "stop the server and rebuild it as a standby of {}:{}, with pg_rewind, or with: bctl nodes detach {id} && bctl nodes recovery {id}",
            primary.hostname, primary.port
        );
        problems.push(Problem::of_node(id, format!("{text} {}", primary.id), fix));
    }
    for event in findings.events.iter().filter(|event| event.kind == EventKind::Replication) {
        if let Some(backend) = backends.iter().find(|backend| Some(backend.id) == event.node) {
            problems.push(not_following(backend, primary, &event.reason));
        }
    }
    problems.extend(unknown_names(launch, &answers, primary.id, primary_answer));
    problems
}

fn answer(node: &CheckedNode) -> Option<&Answer> {
    match &node.reply {
        Reply::Answered(answer) => Some(answer),
        _ => None,
    }
}

fn checked_node(backend: &Backend, facts: &[ServerFacts]) -> CheckedNode {
    let server = facts.iter().find(|server| server.node == backend.id);
    let answer = server.and_then(|server| server.answer.clone());
    let reply = answer.map_or(Reply::TimedOut, Reply::Answered);
    CheckedNode { backend: backend.clone(), status: NodeStatus::Up, reply }
}

fn rules() -> Rules {
    Rules {
        has_roles: true,
        log_standby_delay: LogStandbyDelay::None,
        delay_threshold: 0,
        delay_threshold_micros: 0,
        detach_false_primary: false,
        is_sole_promoter: false,
        leadership: Leadership::Unmanaged,
        external_delays: None,
    }
}

/// Servers with the data of another cluster.
fn foreign_servers(launch: &Launch, facts: &[ServerFacts], backends: &[Backend]) -> Vec<Problem> {
    let ids: Vec<(NodeId, &str)> =
        facts.iter().filter_map(|server| Some((server.node, server.system_id.as_deref()?))).collect();
    let count = |id: &str| ids.iter().filter(|(_, other)| *other == id).count();
    let Some((_, usual)) = ids.iter().max_by_key(|(node, id)| (count(id), std::cmp::Reverse(*node))) else {
        return Vec::new();
    };
    let foreign = ids.iter().filter(|(_, id)| id != usual);
    foreign
        .filter_map(|(node, _)| {
            let backend = backends.iter().find(|backend| backend.id == *node)?;
            let text = format!("the server {}:{} has the data of another cluster", backend.hostname, backend.port);
            let conf = launch.config_path.display();
            let fix = format!("correct backend_hostname{node} and backend_port{node} in {conf}, or rebuild the server with pg_basebackup");
            Some(Problem::of_node(*node, text, fix))
        })
        .collect()
}

/// All servers are standbys: the one with the most WAL should be promoted.
fn no_primary(answers: &[(&Backend, &Answer)]) -> Option<Problem> {
    let (best, _) =
        answers.iter().max_by_key(|(backend, answer)| (answer.lsn, std::cmp::Reverse(backend.id)))?;
    let text =
        format!("there is no primary: all servers are in recovery. Node {} has the newest data", best.id);
    Some(Problem::new(text, format!("promote it: {}", psql(best, "SELECT pg_promote()"))))
}

fn wrong_flags(launch: &Launch, answers: &[(&Backend, &Answer)], has_primary: bool) -> Vec<Problem> {
    let is_wrong = |(backend, answer): &&(&Backend, &Answer)| {
        backend.always_primary && answer.in_recovery && has_primary
    };
    let problem = |(backend, _): &(&Backend, &Answer)| {
        let (id, conf) = (backend.id, launch.config_path.display());
        let text = "backend_flag has ALWAYS_PRIMARY, but the server is a standby: all writes fail";
        Problem::of_node(id, text, format!("set backend_flag{id} = 'ALLOW_TO_FAILOVER' in {conf}"))
    };
    answers.iter().filter(is_wrong).map(problem).collect()
}

fn not_following(backend: &Backend, primary: &Backend, reason: &str) -> Problem {
    let conninfo = format!("host={} port={} user=REPLICATION_USER", primary.hostname, primary.port);
    let statement = format!("ALTER SYSTEM SET primary_conninfo = '{conninfo}'");
    let fix = format!(
        "{} -c \"SELECT pg_reload_conf()\"; if the log of the server then reports another timeline, rebuild it with pg_rewind",
        psql(backend, &statement)
    );
    let text = format!("the standby does not follow the primary, node {}: it {reason}", primary.id);
    Problem::of_node(backend.id, text, fix)
}

/// Standbys that stream under another `application_name` than the configuration says.
fn unknown_names(
    launch: &Launch,
    answers: &[(&Backend, &Answer)],
    primary: NodeId,
    primary_answer: &Answer,
) -> Vec<Problem> {
    let names = primary_answer.replicas.iter().map(|replica| replica.application_name.as_str());
    // Without the role pg_monitor all names are hidden.
    let names: Vec<&str> = names.filter(|name| !name.is_empty()).collect();
    let standbys = || answers.iter().filter(move |(backend, _)| backend.id != primary);
    let is_unclaimed = |name: &&&str| standbys().all(|(backend, _)| backend.application_name != **name);
    let unclaimed: Vec<&str> = names.iter().filter(is_unclaimed).copied().collect();
    let is_unknown = |(backend, answer): &&(&Backend, &Answer)| {
        !backend.application_name.is_empty()
            && answer.is_receiving == Some(true)
            && !names.is_empty()
            && !names.contains(&backend.application_name.as_str())
    };
    let problem = |(backend, _): &(&Backend, &Answer)| {
        let (id, own, conf) = (backend.id, &backend.application_name, launch.config_path.display());
        let text = format!(
            "no standby streams as \"{own}\" (backend_application_name{id}), so its replication state is unknown"
        );
        let fix = match unclaimed.as_slice() {
            [name] => format!("set backend_application_name{id} = '{name}' in {conf}"),
            names => format!(
                "set backend_application_name{id} in {conf} to the application_name in primary_conninfo of the standby; the \
                 primary has: {}",
                names.join(", ")
            ),
        };
        Problem::of_node(id, text, fix)
    };
    standbys().filter(is_unknown).map(problem).collect()
}
