//! Roles and replication, judged by the rules of the replication check.

use super::Problem;
use super::instance::Instance;
use super::server::{ServerFacts, psql};
use crate::members::watchdog::store;
use crate::supervisor::Launch;
use admin::incident::FEEDBACK_ADVICE;
use auth::pgclient::conninfo;
use base::sys::{clock, host};
use base::types::NodeId;
use cluster::probe::{Answer, CheckedNode, Reply, Rules, Tracker};
use cluster::promotion::{
    Advice, Election, ForkSides, Policy, Refusal, RefusalReason, Successor, rebuild_commands,
};
use cluster::server_control::retry_interval;
use state::config::quote;
use state::config::{Backend, ClusteringMode, Config, LogStandbyDelay, ReadAfterWrite};
use state::shm::{EventKind, Leadership, NodeStatus, PgRole, Probe, TimelineState};

/// Replication delay that is a problem even without `delay_threshold`: one WAL segment.
const MAX_DELAY_BYTES: u64 = 16 << 20;

/// Returns the problems of roles and replication.
pub(super) fn problems(
    launch: &Launch,
    config: &Config,
    facts: &[ServerFacts],
    instance: &Instance,
) -> Vec<Problem> {
    let backends = config.backends();
    if config.backend_clustering_mode != ClusteringMode::StreamingReplication || backends.len() < 2 {
        return Vec::new();
    }
    let nodes: Vec<CheckedNode> = backends.iter().map(|backend| checked_node(backend, facts)).collect();
    let answers: Vec<(&Backend, &Answer)> =
        nodes.iter().filter_map(|node| Some((&node.backend, node.answer()?))).collect();
    if answers.is_empty() {
        return Vec::new();
    }
    let flagged = wrong_flags(launch, &answers, nodes.iter().any(CheckedNode::claims_primary));
    if !flagged.is_empty() {
        // The flag hides the true primary from the following checks.
        return flagged;
    }
    let mut tracker = Tracker::with_record(instance.record.clone());
    let findings = tracker.round(&nodes, None, &rules(config), clock::current_second());
    let chosen = findings.new_primary.flatten();
    let primary = backends.iter().find(|backend| Some(backend.id) == chosen);
    let is_recorded = instance.record.primary_node(&nodes).is_some();
    // The file tells which nodes the running checks have watched. After the round above, none would count as watched.
    let record = if is_recorded { &instance.record } else { tracker.record() };
    let checked_primary = nodes.iter().find(|node| Some(node.id()) == chosen);
    let is_undecided = |node: &CheckedNode| {
        !Policy::configured(config).is_sole_promoter
            && checked_primary.is_some_and(|primary| record.is_undecided(node, primary))
    };
    let mut problems = Vec::new();
    for (node, (id, probe)) in nodes.iter().zip(&findings.probes) {
        let backend = &node.backend;
        let astray =
            findings.events.iter().find(|it| it.kind == EventKind::Replication && it.node == Some(*id));
        let is_rival = probe.pg_role == PgRole::Primary && probe.diverged && primary.is_some();
        problems.extend(match (primary, astray) {
            _ if let Some(Advice { cause, remedy, needs_rest_api }) =
                tracker.record().advise(node, probe.timeline_state, primary, config.defers_to_site()) =>
            {
                let text = format!("the server {}:{} {cause}", backend.hostname, backend.port);
                Some(Problem { needs_rest_api, ..Problem::of_node(*id, text, remedy) })
            }
            _ if probe.timeline_state == TimelineState::Duplicate => {
                let fix = format!("remove backend_hostname{id} from {}", launch.config_path.display());
                Some(Problem::of_node(*id, format!("it {}", probe.timeline_state.describe()), fix))
            }
            (Some(primary), _) if probe.timeline_state == TimelineState::Unproven || is_undecided(node) => {
                unwatched_rival(&nodes, *id, primary.id)
            }
            (None, _) if config.defers_to_site() && probe.pg_role == PgRole::Primary && probe.diverged => {
                let fix =
                    format!("start the last primary; or go on without its commits: pcp_attach_node -n {id}");
                Some(Problem::of_node(*id, format!("the server {}", probe.timeline_state.describe()), fix))
            }
            _ if probe.timeline_state.needs_rebuild() || is_rival => {
                Some(diverged(backend, probe, primary, is_recorded))
            }
            (Some(primary), Some(event)) => Some(not_following(backend, primary, &event.reason)),
            (Some(_), None) => delayed(config, backend, probe).or_else(|| left_down(*id, probe, instance)),
            (None, _) => None,
        });
    }
    // A server that refuses the logins of this check may be a working primary.
    let are_roles_known = facts.iter().all(|server| server.answer.is_some() || server.failure.is_some());
    if let Some(refusal) = &instance.refusal {
        problems.push(refused_failover(&refusal.reason, refusal.candidate, &nodes));
    } else if chosen.is_none() && are_roles_known {
        problems.extend(no_primary(config, &nodes, instance));
    }
    if chosen.is_none() && !config.rest_api_enabled && problems.iter().any(|it| it.needs_rest_api) {
        let fix = format!(
            "first set rest_api_enabled = on in {}, and restart pgbalancer",
            launch.config_path.display()
        );
        problems.push(Problem::new("bctl cannot choose a primary, since the REST API is off", fix));
    }
    if let Some((primary, _)) = answers.iter().find(|(backend, _)| Some(backend.id) == chosen) {
        problems.extend(unknown_names(launch, &answers, primary.id));
    }
    problems.extend(answers.iter().filter_map(|(backend, answer)| waiting_consumers(backend, answer)));
    let left_slots = tracker.record().slots.receivers.left_behind();
    problems.extend(left_slots.map(|slot| Problem::new(slot.describe(), slot.advise())));
    if config.keeps_slots() {
        for (address, copies) in &instance.record.slots.departed {
            problems.push(Problem::new(copies.describe(address), copies.advise()));
        }
    }
    problems
}

/// Returns a problem if servers refuse to report their WAL positions, as Aurora does, while reads on standbys depend on them.
pub(super) fn refused_positions(launch: &Launch, config: &Config, facts: &[ServerFacts]) -> Option<Problem> {
    let has_standbys =
        config.backend_clustering_mode == ClusteringMode::StreamingReplication && facts.len() > 1;
    let refusing = facts.iter().filter(|server| server.answer.as_ref().is_some_and(Answer::refuses_position));
    let nodes: Vec<NodeId> = refusing.map(|server| server.node).collect();
    if nodes.is_empty() || !has_standbys || !config.load_balance_mode {
        return None;
    }
    let (max_bytes, max_micros) = config.delay_limits();
    let obstacles = [
        ("delay_threshold = 0", max_bytes > 0),
        ("delay_threshold_by_time = 0", max_micros > 0 && config.replication_delay_source_cmd.is_empty()),
        ("read_after_write = off", config.read_after_write != ReadAfterWrite::Off),
        ("monotonic_reads = off", config.monotonic_reads),
    ];
    let lines: Vec<&str> = obstacles.iter().filter(|(_, applies)| *applies).map(|(line, _)| *line).collect();
    if lines.is_empty() {
        return None;
    }
    let text =
        "the server refuses to report its WAL position, so reads that must be fresh stay on the primary";
    let fix = format!(
        "grant the WAL functions to sr_check_user; or, as Aurora lacks them, accept reads that miss recent writes: set {} in {}",
        lines.join(", "),
        launch.config_path.display()
    );
    Some(Problem { nodes, ..Problem::new(text, fix) })
}

/// Returns the problems with the settings that decide which instance promotes.
pub(super) fn election_problems(config: &Config) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !config.only_instance.is_empty() && !config.is_only_instance() {
        let fix = format!(
            "remove it; if no other instance and no person promotes, set only_instance = {}",
            quote(&host::identity())
        );
        problems.push(Problem::new(
            "only_instance has no effect: it is that of another host, or use_watchdog is on",
            fix,
        ));
    }
    // The members themselves report a store that does not answer.
    if config.has_member_store() && store::open(config, 0).and_then(|it| it.lacks_compaction()) == Ok(true) {
        problems.push(Problem::new("nothing compacts etcd, and it may have keys of other programs: the renewals of the members will fill it", "run etcd with --auto-compaction-retention=1h"));
    }
    problems
}

/// Returns a note for each standby that serves reads, and may cancel the long ones.
pub(super) fn feedback_notes(config: &Config, facts: &[ServerFacts]) -> Vec<String> {
    let serves_reads = |node| config.load_balance_mode && *config.backend_weight.get(node) > 0.0;
    let standbys = facts.iter().filter(|server| server.lacks_feedback && serves_reads(server.node));
    let note = |server: &ServerFacts| {
        format!(
            "Node {} can cancel long reads, since hot_standby_feedback is off there. {FEEDBACK_ADVICE}",
            server.node
        )
    };
    standbys.map(note).collect()
}

/// Returns a note about the servers that would be slow to return to a restarted primary.
pub(super) fn retry_note(facts: &[ServerFacts]) -> Option<String> {
    let slow: Vec<String> =
        facts.iter().filter(|server| server.retries_slowly).map(|server| server.node.to_string()).collect();
    let noun = if slow.len() == 1 { "node" } else { "nodes" };
    (!slow.is_empty()).then(|| retry_interval::advise(&format!("{noun} {}", slow.join(", "))))
}

/// Returns a note for each slot of a receiver on the primary. pgbalancer cannot tell whether the receiver would create it again.
pub(super) fn receiver_notes(facts: &[ServerFacts], instance: &Instance) -> Vec<String> {
    let primaries = facts.iter().filter_map(|server| server.answer.as_ref()).filter(|it| !it.in_recovery);
    let slots = primaries.filter(|_| facts.len() > 1).filter_map(|answer| answer.slots.as_ref());
    slots.flat_map(|slots| instance.record.slots.receivers.describe_at_risk(slots)).collect()
}

/// Returns the standbys whose delay would be a problem if it lasted.
pub(super) fn far_behind(config: &Config, facts: &[ServerFacts]) -> Vec<NodeId> {
    let position = |server: &ServerFacts, in_recovery| {
        server.answer.as_ref().filter(|it| it.in_recovery == in_recovery)?.lsn
    };
    let written = facts.iter().filter_map(|server| position(server, false)).max().unwrap_or(0);
    let is_behind = |replayed| written.saturating_sub(replayed) > max_delay(config);
    facts
        .iter()
        .filter(|server| position(server, true).is_some_and(is_behind))
        .map(|server| server.node)
        .collect()
}

fn max_delay(config: &Config) -> u64 {
    match config.delay_limits() {
        (0, _) => MAX_DELAY_BYTES,
        (bytes, _) => bytes.min(MAX_DELAY_BYTES),
    }
}

fn checked_node(backend: &Backend, facts: &[ServerFacts]) -> CheckedNode {
    let server = facts.iter().find(|server| server.node == backend.id);
    let answer = server.and_then(|server| server.answer.clone());
    let reply = answer.map_or(Reply::TimedOut, Reply::Answered);
    CheckedNode { backend: backend.clone(), status: NodeStatus::Up, reply }
}

pub(super) fn rules(config: &Config) -> Rules {
    Rules {
        has_roles: true,
        log_standby_delay: LogStandbyDelay::None,
        delay_threshold: 0,
        delay_threshold_micros: 0,
        detach_false_primary: false,
        defers_to_site: config.defers_to_site(),
        changes_servers: config.failover_by_sql,
        promotes_by_sql: config.failover_by_sql && config.failover_command.is_empty(),
        is_sole_promoter: Policy::configured(config).is_sole_promoter,
        is_only_instance: config.is_only_instance(),
        leadership: Leadership::Unmanaged,
        external_delays: None,
    }
}

/// A server on the other side of a promotion that no check has seen. It is unknown which side has the right data.
fn unwatched_rival(nodes: &[CheckedNode], id: NodeId, primary: NodeId) -> Option<Problem> {
    let [rival, primary] = [id, primary].map(|id| nodes.iter().find(|node| node.id() == id));
    let text =
        format!("a server was promoted while pgbalancer did not watch: {}", ForkSides::of(rival?, primary?));
    Some(Problem::of_node(id, text, "compare the data of both servers before you rebuild one"))
}

/// The consumers of failover slots get no row that a slot in `synchronized_standby_slots` has not confirmed.
fn waiting_consumers(backend: &Backend, answer: &Answer) -> Option<Problem> {
    let slots = answer
        .slots
        .as_ref()
        .filter(|it| !answer.in_recovery && it.logical().any(|slot| slot.is_failover))?;
    let mut names = slots.awaited_names();
    names.retain(|name| !slots.get(name).is_some_and(|slot| slot.is_active));
    let text = format!(
        "the consumers of failover slots wait for \"{}\" in synchronized_standby_slots",
        names.join("\", \"")
    );
    let fix = "start that standby, or remove its slot from that parameter";
    (!names.is_empty()).then(|| Problem::of_node(backend.id, text, fix))
}

/// A server that must be rebuilt. `is_recorded`: it is known which server has received the writes of the clients.
fn diverged(backend: &Backend, probe: &Probe, primary: Option<&Backend>, is_recorded: bool) -> Problem {
    let id = backend.id;
    let why = probe.timeline_state.describe();
    let Some(primary) = primary else {
        let fix = "keep its data until there is a primary again, then repeat this check";
        return Problem::of_node(id, format!("the server {why}"), fix);
    };
    let text = match probe.pg_role {
        PgRole::Primary => {
            format!("the server is a second primary: its data differs from node {}", primary.id)
        }
        _ => format!("the server {why}"),
    };
    let caution = if is_recorded {
        String::new()
    } else {
        format!(
            "no primary is recorded in work_dir, so make sure that node {} has the right data; then ",
            primary.id
        )
    };
    let commands = rebuild_commands(backend, primary);
    Problem::of_node(
        id,
        text,
        format!("{caution}rebuild it as a standby, on {}: {commands}", backend.hostname),
    )
}

fn delayed(config: &Config, backend: &Backend, probe: &Probe) -> Option<Problem> {
    let bytes = probe.lag_bytes.filter(|bytes| *bytes > max_delay(config))?;
    let text = format!("the standby has {:.1} MB of WAL to replay", bytes as f64 / 1e6);
    let resume = psql(backend, "SELECT pg_wal_replay_resume()");
    let fix = format!("check its long queries, its disk and its network; if its replay is paused: {resume}");
    Some(Problem::of_node(backend.id, text, fix))
}

fn left_down(id: NodeId, probe: &Probe, instance: &Instance) -> Option<Problem> {
    let state = if instance.status.detached.contains(&id) { "detached" } else { "down" };
    let text = format!("the server works, but is not used: the node is {state}");
    (probe.pg_role != PgRole::Unknown && instance.status.down.contains(&id))
        .then(|| Problem::of_node(id, text, format!("bctl nodes attach {id}")))
}

fn refused_failover(reason: &str, candidate: Option<NodeId>, nodes: &[CheckedNode]) -> Problem {
    const REPAIR: &str = "start the missing servers, or repair the network";
    let fix = match candidate {
        Some(node) if nodes.iter().all(|it| it.answer().is_some()) => {
            format!("to go on with the data of node {node}, run: {}", Refusal::command(node))
        }
        Some(node) => format!("{REPAIR}; or accept the loss: {}", Refusal::command(node)),
        None => REPAIR.to_owned(),
    };
    let text = format!("there is no primary, and no standby is promoted: {reason}");
    Problem { needs_rest_api: candidate.is_some(), ..Problem::new(text, fix) }
}

/// Tells what a failover would do now.
fn no_primary(config: &Config, nodes: &[CheckedNode], instance: &Instance) -> Option<Problem> {
    let record = &instance.record;
    let detached = &instance.status.detached;
    let policy = Policy::configured(config);
    let election =
        Election { nodes, record, policy, detached, preferred: None, abandoned: &[], is_final: false };
    let by_sql = config.failover_by_sql && !config.has_external_manager();
    let best = match election.decide_failover() {
        Err(refusal) if by_sql => {
            return Some(refused_failover(&refusal.explain(), refusal.candidate, nodes));
        }
        // The advice for that node has the command.
        Err(Refusal { reason: RefusalReason::Upgraded(_), .. }) => return None,
        Err(refusal) => refusal.candidate?,
        Ok(Successor::Running(node) | Successor::Elected { node, .. }) => node,
    };
    let fix = if by_sql {
        "start pgbalancer: it promotes a standby, unless one still reaches the primary".to_owned()
    } else if nodes.iter().any(|node| node.answer().is_none()) {
        // A server without an answer may be a primary, and has its own problem.
        return None;
    } else {
        format!(
            "promote it: {}",
            psql(&nodes.iter().find(|node| node.id() == best)?.backend, "SELECT pg_promote()")
        )
    };
    Some(Problem::new(format!("there is no primary. Node {best} has the newest data"), fix))
}

fn wrong_flags(launch: &Launch, answers: &[(&Backend, &Answer)], has_primary: bool) -> Vec<Problem> {
    let is_wrong = |(backend, answer): &&(&Backend, &Answer)| {
        backend.always_primary && answer.in_recovery && has_primary
    };
    let problem = |(backend, _): &(&Backend, &Answer)| {
        let id = backend.id;
        let conf = launch.config_path.display();
        let text = "backend_flag has ALWAYS_PRIMARY, but the server is a standby: all writes fail";
        Problem::of_node(id, text, format!("set backend_flag{id} = 'ALLOW_TO_FAILOVER' in {conf}"))
    };
    answers.iter().filter(is_wrong).map(problem).collect()
}

fn not_following(backend: &Backend, primary: &Backend, reason: &str) -> Problem {
    let port = primary.port.to_string();
    let settings = [("host", primary.hostname.as_str()), ("port", &port), ("user", "REPLICATION_USER")];
    let source = conninfo::text(settings.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())));
    let statement = format!("ALTER SYSTEM SET primary_conninfo = {}", sql::quote_literal(&source));
    let fix = format!(
        "{} -c \"SELECT pg_reload_conf()\"; if the log of the server then reports another timeline, run on its host: {}",
        psql(backend, &statement),
        rebuild_commands(backend, primary)
    );
    let text = format!("the standby does not follow the primary, node {}: it {reason}", primary.id);
    Problem::of_node(backend.id, text, fix)
}

/// Standbys that stream under another `application_name` than the configuration says.
fn unknown_names(launch: &Launch, answers: &[(&Backend, &Answer)], primary: NodeId) -> Vec<Problem> {
    // In a cascade, another standby lists the name.
    let names = answers
        .iter()
        .flat_map(|(_, answer)| &answer.replicas)
        .map(|replica| replica.application_name.as_str());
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
        let id = backend.id;
        let own = &backend.application_name;
        let conf = launch.config_path.display();
        let text = format!(
            "no standby streams as \"{own}\" (backend_application_name{id}), so its replication state is unknown"
        );
        let fix = match unclaimed.as_slice() {
            [name] => format!("set backend_application_name{id} = {} in {conf}", quote(name)),
            names => format!(
                "set backend_application_name{id} in {conf} to the application_name in primary_conninfo of the standby; the \
                 servers have: {}",
                names.join(", ")
            ),
        };
        Problem::of_node(id, text, fix)
    };
    standbys().filter(is_unknown).map(problem).collect()
}
