//! Tests of the evaluation, with constructed answers.

use super::*;
use base::sys::clock::from_unix_seconds as unix_time;
use state::shm::{Leadership, PgStatus};

pub(crate) const RULES: Rules = Rules {
    has_roles: true,
    log_standby_delay: LogStandbyDelay::Always,
    delay_threshold: 0,
    delay_threshold_micros: 0,
    detach_false_primary: false,
    is_sole_promoter: false,
    is_only_instance: false,
    defers_to_site: false,
    changes_servers: false,
    promotes_by_sql: false,
    leadership: Leadership::Unmanaged,
    external_delays: None,
};

pub(crate) fn node(id: NodeId, reply: Reply) -> CheckedNode {
    let backend = Backend {
        id,
        hostname: format!("host{id}"),
        port: 5432,
        weight: 1.0,
        data_directory: String::new(),
        application_name: format!("server{id}"),
        allow_to_failover: true,
        always_primary: false,
        replication: None,
        priority: 1,
        tls: None,
        password_command: None,
        kerberos: None,
        require_auth: Default::default(),
        options: String::new(),
    };
    CheckedNode { backend, status: NodeStatus::Up, reply }
}

pub(super) fn with_status(status: NodeStatus, id: NodeId, reply: Reply) -> CheckedNode {
    CheckedNode { status, ..node(id, reply) }
}

fn always(id: NodeId, reply: Reply) -> CheckedNode {
    let mut node = node(id, reply);
    node.backend.always_primary = true;
    node
}

fn primary(lsn: Lsn) -> Reply {
    Reply::Answered(Answer { in_recovery: false, lsn: Some(lsn), ..Answer::default() })
}

pub(super) fn on_timeline(timeline: u32) -> Reply {
    Reply::Answered(Answer { timeline: Some(timeline), ..Answer::default() })
}

fn standby(lsn: Lsn) -> Reply {
    Reply::Answered(Answer { in_recovery: true, lsn: Some(lsn), ..Answer::default() })
}

/// A standby that streams from this node.
pub(super) fn standby_of(id: NodeId) -> Reply {
    let upstream = Some(Upstream { host: format!("host{id}"), port: 5432 });
    Reply::Answered(Answer { in_recovery: true, upstream, ..Answer::default() })
}

pub(crate) fn failed() -> Reply {
    Reply::Failed(Unreachable { reason: "connection refused".to_owned(), is_port_closed: true })
}

/// Chooses among nodes of which nothing speaks against being the primary.
pub(super) fn chosen(nodes: &[CheckedNode], current: Option<NodeId>, promoted: &[NodeId]) -> Choice {
    choose(nodes, Context { current, promoted, ..Context::default() }, &Assessment::default())
}

pub(super) fn texts(findings: &Findings) -> Vec<&str> {
    findings.lines.iter().map(|line| line.level_and_text().1).collect()
}

#[test]
fn primary_is_chosen_by_precedence() {
    use NodeStatus::{Down, Quarantine, Up, Waiting};
    type Case = (&'static str, Vec<CheckedNode>, Option<NodeId>, Option<NodeId>);
    let cases: Vec<Case> = vec![
        ("the node not in recovery", vec![node(0, standby(1)), node(1, primary(1))], None, Some(1)),
        ("promoted node", vec![node(0, failed()), node(1, primary(1))], Some(0), Some(1)),
        (
            "promoted node, old one hangs",
            vec![node(0, Reply::TimedOut), node(1, primary(1))],
            Some(0),
            Some(1),
        ),
        ("roles changed", vec![node(0, standby(1)), node(1, primary(1))], Some(0), Some(1)),
        ("demoted, no other primary", vec![node(0, standby(1)), node(1, standby(1))], Some(0), None),
        ("silent keeps its role", vec![node(0, failed()), node(1, standby(1))], Some(0), Some(0)),
        ("late keeps its role", vec![node(0, Reply::TimedOut), node(1, standby(1))], Some(0), Some(0)),
        ("down loses its role", vec![with_status(Down, 0, failed()), node(1, standby(1))], Some(0), None),
        ("down is never chosen", vec![with_status(Down, 0, primary(1)), node(1, standby(1))], None, None),
        ("nor quarantine", vec![with_status(Quarantine, 0, primary(1)), node(1, standby(1))], None, None),
        ("two: the current one stays", vec![node(0, primary(9)), node(1, primary(1))], Some(1), Some(1)),
        (
            "two: the one promoted last replaces the current one if the standbys follow it",
            vec![node(0, on_timeline(9)), node(1, on_timeline(1)), node(2, standby_of(0))],
            Some(1),
            Some(0),
        ),
        ("two, none known: the first", vec![node(0, primary(1)), node(1, primary(1))], None, Some(0)),
        (
            "two, none current: the one promoted last",
            vec![node(0, on_timeline(1)), node(1, on_timeline(2)), node(2, on_timeline(2))],
            None,
            Some(1),
        ),
        (
            "two, none current: the one with standbys",
            vec![node(0, on_timeline(2)), node(1, on_timeline(1)), node(2, standby_of(1))],
            None,
            Some(1),
        ),
        ("ALWAYS_PRIMARY in recovery", vec![node(0, primary(1)), always(1, standby(1))], Some(0), Some(1)),
        (
            "ALWAYS_PRIMARY but down",
            vec![node(0, primary(1)), CheckedNode { status: Down, ..always(1, failed()) }],
            None,
            Some(0),
        ),
        (
            "roles not checked: first usable node",
            vec![with_status(Down, 0, Reply::NotQueried), node(1, Reply::NotQueried)],
            None,
            Some(1),
        ),
        (
            "roles not checked: the current one, which a session has found",
            vec![node(0, Reply::NotQueried), node(1, Reply::NotQueried)],
            Some(1),
            Some(1),
        ),
        ("no nodes", vec![], None, None),
    ];
    for (name, asked, current, expected) in cases {
        assert_eq!(chosen(&asked, current, &[]).primary, expected, "{name}");
    }
    for status in [Up, Waiting] {
        assert_eq!(chosen(&[with_status(status, 0, primary(1))], None, &[]).primary, Some(0));
    }
}

#[test]
fn owner_is_the_node_that_all_standbys_follow() {
    let fed = |name: &str, state: &str| {
        let replica =
            Replica { application_name: name.to_owned(), state: state.to_owned(), ..Replica::default() };
        Reply::Answered(Answer { replicas: vec![replica], ..Answer::default() })
    };
    let local = |host: &str| {
        let upstream = Some(Upstream { host: host.to_owned(), port: 5432 });
        Reply::Answered(Answer { in_recovery: true, upstream, ..Answer::default() })
    };
    let at = |host: &str, id, reply| {
        let mut node = node(id, reply);
        node.backend.hostname = host.to_owned();
        node
    };
    let two = || [node(0, primary(1)), node(1, primary(1))];
    let with = |more: Vec<CheckedNode>| two().into_iter().chain(more).collect::<Vec<CheckedNode>>();
    let cases = [
        ("no standbys", with(vec![]), None),
        ("one standby", with(vec![node(2, standby_of(1))]), Some(1)),
        ("two standbys", with(vec![node(2, standby_of(1)), node(3, standby_of(1))]), Some(1)),
        ("cascading", with(vec![node(2, standby_of(1)), node(3, standby_of(2))]), Some(1)),
        ("one each", with(vec![node(2, standby_of(1)), node(3, standby_of(0))]), None),
        ("one unknown", with(vec![node(2, standby_of(1)), node(3, standby(1))]), None),
        ("circular", with(vec![node(2, standby_of(3)), node(3, standby_of(2))]), None),
        (
            "standby that is down does not count",
            with(vec![node(2, standby_of(1)), with_status(NodeStatus::Down, 3, standby_of(0))]),
            Some(1),
        ),
        (
            "found by application_name on the primary",
            vec![node(0, primary(1)), node(1, fed("server2", "streaming")), node(2, standby(1))],
            Some(1),
        ),
        (
            "still catching up",
            vec![node(0, primary(1)), node(1, fed("server2", "catchup")), node(2, standby(1))],
            None,
        ),
        (
            "still listed on its former primary",
            vec![node(0, fed("server2", "streaming")), node(1, primary(1)), node(2, standby_of(1))],
            Some(1),
        ),
        (
            "on this host",
            vec![at("/run", 0, primary(1)), at("x", 1, primary(1)), node(2, local("127.0.0.1"))],
            Some(0),
        ),
        (
            "on another host",
            vec![at("/run", 0, primary(1)), at("x", 1, primary(1)), node(2, local("10.0.0.1"))],
            None,
        ),
    ];
    for (name, asked, expected) in cases {
        assert_eq!(chosen(&asked, Some(0), &[]).owner, expected, "{name}");
    }
}

#[test]
fn role_changes_are_logged_once() {
    let mut tracker = Tracker::default();
    let asked = [node(0, primary(5)), node(1, standby(5))];
    let first = tracker.round(&asked, None, &RULES, unix_time(1));
    assert_eq!(
        texts(&first),
        ["find_primary_node: primary node is 0", "find_primary_node: standby node is 1"]
    );
    assert_eq!(first.new_primary, Some(Some(0)));
    let second = tracker.round(&asked, Some(0), &RULES, unix_time(2));
    assert!(second.lines.is_empty() && second.new_primary.is_none());
    let third = tracker.round(&[node(0, failed()), node(1, on_timeline(2))], Some(0), &RULES, unix_time(3));
    assert_eq!(third.new_primary, Some(Some(1)));
    let lines: Vec<String> = third.lines.iter().map(ToString::to_string).collect();
    assert_eq!(
        lines,
        [
            "LOG:  replication check of node 0: connection refused",
            "LOG:  find_primary_node: primary node is 1\n\
             DETAIL:  node 0 does not answer: connection refused; node 1 is not in recovery, timeline 2"
        ]
    );
    let fourth = tracker.round(&[node(0, failed()), node(1, on_timeline(2))], Some(1), &RULES, unix_time(4));
    assert!(fourth.lines.is_empty());
}

#[test]
fn former_primary_does_not_replace_its_silent_successor() {
    let mut tracker = Tracker::default();
    tracker.round(&[node(0, failed()), node(1, on_timeline(2))], Some(1), &RULES, unix_time(1));
    let found =
        tracker.round(&[node(0, on_timeline(1)), node(1, Reply::TimedOut)], Some(1), &RULES, unix_time(2));
    assert_eq!(found.new_primary, None);
    assert!(found.probes[0].1.diverged, "it must get no reads");
}

#[test]
fn silent_primary_is_not_announced() {
    let mut tracker = Tracker::default();
    let silent = tracker.round(&[node(0, failed()), node(1, standby(5))], Some(0), &RULES, unix_time(1));
    assert!(!texts(&silent).contains(&"find_primary_node: primary node is 0"));
    let back = tracker.round(&[node(0, primary(5)), node(1, standby(5))], Some(0), &RULES, unix_time(2));
    assert_eq!(texts(&back), ["find_primary_node: primary node is 0"]);
    let gone = tracker.round(&[node(0, standby(5)), node(1, standby(5))], Some(0), &RULES, unix_time(3));
    assert_eq!(gone.new_primary, Some(None));
    assert!(texts(&gone).contains(&"find_primary_node: no primary node found"));
}

#[test]
fn reason_of_each_role_is_recorded() {
    let split = [
        node(0, on_timeline(1)),
        node(1, on_timeline(2)),
        node(2, standby_of(1)),
        node(3, standby_of(0)),
        node(4, Reply::TimedOut),
        node(5, failed()),
    ];
    let found = Tracker::default().round(&split, Some(0), &RULES, unix_time(1));
    let why: Vec<(bool, &str)> =
        found.probes.iter().map(|(_, probe)| (probe.diverged, probe.why.as_str())).collect();
    assert_eq!(
        why,
        [
            (false, "is not in recovery, timeline 1"),
            (true, "is not in recovery, and neither is node 0, which is the primary"),
            (true, "is in recovery and does not follow the primary"),
            (false, "is in recovery and receives from host0:5432"),
            (false, "has not answered in time"),
            (false, "does not answer: connection refused"),
        ]
    );
    let modes = [node(0, Reply::NotQueried), node(1, Reply::NotQueried), always(2, failed())];
    let found = Tracker::default().round(&modes[..2], None, &RULES, unix_time(1));
    let why = |found: &Findings| -> Vec<String> {
        found.probes.iter().map(|(_, probe)| probe.why.to_string()).collect()
    };
    assert_eq!(why(&found), ["counts as the primary; roles are not checked", "is not checked for its role"]);
    let found = Tracker::default().round(&modes[2..], None, &RULES, unix_time(1));
    assert_eq!(why(&found), ["has ALWAYS_PRIMARY in its backend_flag"]);
}

/// A second primary and its standbys may have diverged, so their WAL positions mean nothing.
#[test]
fn wal_positions_of_false_primaries_are_ignored() {
    let at = |lsn, upstream: Option<NodeId>| {
        let upstream = upstream.map(|id| Upstream { host: format!("host{id}"), port: 5432 });
        let in_recovery = upstream.is_some();
        Reply::Answered(Answer { in_recovery, lsn: Some(lsn), upstream, ..Answer::default() })
    };
    let asked =
        [node(0, at(100, None)), node(1, at(900, None)), node(2, at(800, Some(1))), node(3, at(90, Some(0)))];
    let found = Tracker::default().round(&asked, Some(0), &RULES, unix_time(1));
    let seen: Vec<_> = found.probes.iter().map(|(_, probe)| (probe.replay_lsn, probe.lag_bytes)).collect();
    assert_eq!(seen, [(100, Some(0)), (0, None), (0, None), (90, Some(10))]);
}

/// It is logged again only when a standby tells which primary is the true one.
#[test]
fn second_primary_is_logged_once() {
    let mut tracker = Tracker::default();
    let asked = [node(0, primary(5)), node(1, primary(5))];
    let warnings = |found: &Findings| {
        found
            .lines
            .iter()
            .filter(|line| line.level_and_text().0 == Level::Warning)
            .map(ToString::to_string)
            .collect()
    };
    let first: Vec<String> = warnings(&tracker.round(&asked, Some(1), &RULES, unix_time(1)));
    assert_eq!(
        first,
        ["WARNING:  node 0 says it is a primary, and so does node 1: keeping node 1\n\
          DETAIL:  No node is known to be followed by all standbys. No reads are sent to node 0 or its \
          standbys.\n\
          HINT:  Stop the false primary, or enable detach_false_primary."]
    );
    let second: Vec<String> = warnings(&tracker.round(&asked, Some(1), &RULES, unix_time(2)));
    assert!(second.is_empty());
    let [one, other] = asked;
    let asked = [one, other, node(2, standby_of(1))];
    let third: Vec<String> = warnings(&tracker.round(&asked, Some(1), &RULES, unix_time(3)));
    assert!(third[0].contains("DETAIL:  All standbys follow node 1. No reads"), "{third:?}");
    let fourth: Vec<String> = warnings(&tracker.round(&asked, Some(1), &RULES, unix_time(4)));
    assert!(fourth.is_empty());
}

#[test]
fn false_primaries_are_detached_after_two_rounds() {
    let rules = Rules { detach_false_primary: true, ..RULES };
    let not_allowed = |id, reply| {
        let mut node = node(id, reply);
        node.backend.allow_to_failover = false;
        node
    };
    let two = |more: Vec<CheckedNode>| {
        let first = [node(0, on_timeline(1)), node(1, on_timeline(2))];
        first.into_iter().chain(more).collect::<Vec<CheckedNode>>()
    };
    type Case = (&'static str, Vec<CheckedNode>, Option<NodeId>, Option<NodeId>, Vec<NodeId>);
    let cases: Vec<Case> = vec![
        ("no standbys: the current one stays", two(vec![]), Some(0), None, vec![1]),
        ("none known: the one promoted last", two(vec![]), None, Some(1), vec![0]),
        ("the current one has standbys", two(vec![node(2, standby_of(0))]), Some(0), None, vec![1]),
        ("the other one has standbys", two(vec![node(2, standby_of(1))]), Some(0), Some(1), vec![0]),
        ("undecided", two(vec![node(2, standby(1))]), Some(0), None, vec![]),
        ("three", two(vec![node(2, on_timeline(1)), node(3, standby_of(1))]), Some(0), Some(1), vec![0, 2]),
        (
            "false primary that must not be detached",
            vec![node(0, on_timeline(1)), not_allowed(1, on_timeline(2)), node(2, standby_of(0))],
            Some(0),
            None,
            vec![],
        ),
        ("only one", vec![node(0, primary(1)), node(1, standby_of(0))], Some(0), None, vec![]),
    ];
    for (name, asked, current, truth, expected) in cases {
        let ids = |found: &Findings| found.false_primaries.iter().map(|(id, _)| *id).collect::<Vec<_>>();
        let mut tracker = Tracker::default();
        let first = tracker.round(&asked, current, &rules, unix_time(1));
        assert!(ids(&first).is_empty(), "{name}");
        assert_eq!(first.primary_uncertain, !expected.is_empty(), "{name}");
        let current = first.new_primary.unwrap_or(current);
        let second = tracker.round(&asked, current, &rules, unix_time(2));
        assert_eq!(ids(&second), expected, "{name}");
        let now = second.new_primary.unwrap_or(current);
        assert_eq!(now, truth.or(current), "{name}");
        let standbys = asked.iter().filter(|node| node.answer().is_some() && !node.claims_primary()).count();
        for id in &expected {
            let line = match standbys {
                0 => format!("verify_backend_node_status: node {id} is a false primary"),
                all => format!("verify_backend_node_status: primary {id} owns only 0 standbys out of {all}"),
            };
            assert!(texts(&second).contains(&line.as_str()), "{name}: {:?}", texts(&second));
        }
        assert!(
            ids(&tracker.round(&asked, now, &rules, unix_time(3))).is_empty(),
            "{name}: repeated too soon"
        );
        let mut off = Tracker::default();
        assert!(
            (1..4).all(|round| ids(&off.round(&asked, now, &RULES, unix_time(round))).is_empty()),
            "{name}"
        );
    }
}

/// Two primaries in one round are ignored if the second round does not confirm them.
#[test]
fn one_round_is_not_enough_to_detach() {
    let rules = Rules { detach_false_primary: true, ..RULES };
    let mut tracker = Tracker::default();
    let split = [node(0, primary(1)), node(1, primary(1)), node(2, standby_of(1))];
    let over = [node(0, standby_of(1)), node(1, primary(1)), node(2, standby_of(1))];
    for asked in [&split, &over, &split] {
        assert!(tracker.round(asked, Some(0), &rules, unix_time(1)).false_primaries.is_empty());
    }
}

#[test]
fn next_round_follows_soon_while_primary_is_uncertain() {
    let cases = [
        (vec![node(0, primary(1)), node(1, standby(1))], Some(0), false),
        (vec![node(0, failed()), node(1, standby(1))], Some(0), true),
        (vec![node(0, Reply::TimedOut), node(1, standby(1))], Some(0), true),
        (vec![node(0, standby(1)), node(1, standby(1))], Some(0), true),
        (vec![node(0, primary(1)), node(1, failed())], Some(0), false),
        (vec![node(0, failed()), node(1, primary(1))], Some(0), false),
        (vec![always(0, failed())], Some(0), false),
        (vec![node(0, Reply::NotQueried)], None, false),
        (vec![], None, false),
    ];
    for (asked, current, expected) in cases {
        let found = Tracker::default().round(&asked, current, &RULES, unix_time(1));
        assert_eq!(found.primary_uncertain, expected, "{asked:?}");
    }
}

#[test]
fn detached_nodes_that_answer_are_reported_each_round() {
    let mut tracker = Tracker::default();
    let feed = Replica {
        application_name: "server1".to_owned(),
        state: "streaming".to_owned(),
        ..Replica::default()
    };
    let feeder = Reply::Answered(Answer { replicas: vec![feed], ..Answer::default() });
    let cases = [
        (NodeStatus::Down, failed(), vec![]),
        (NodeStatus::Down, Reply::TimedOut, vec![]),
        (NodeStatus::Down, standby(1), vec![(1, true)]),
        (NodeStatus::Down, standby(1), vec![(1, true)]),
        (NodeStatus::Down, primary(1), vec![(1, false)]),
        (NodeStatus::Waiting, standby(1), vec![(1, true)]),
        (NodeStatus::Up, standby(1), vec![]),
        (NodeStatus::Quarantine, standby(1), vec![]),
    ];
    for (status, reply, expected) in cases {
        let asked = [node(0, feeder.clone()), with_status(status, 1, reply)];
        assert_eq!(
            tracker.round(&asked, Some(0), &RULES, unix_time(1)).responding_nodes,
            expected,
            "{asked:?}"
        );
    }
    let down = |reply| with_status(NodeStatus::Down, 1, reply);
    let told = |asked: &[CheckedNode]| {
        Tracker::default().round(asked, Some(0), &RULES, unix_time(1)).responding_nodes
    };
    assert_eq!(told(&[node(0, primary(1)), down(standby(1))]), [(1, false)]);
    assert_eq!(told(&[node(0, primary(1)), down(standby_of(0))]), [(1, true)]);
    assert_eq!(told(&[node(0, failed()), down(standby(1))]), [(1, false)]);
}

#[test]
fn delay_is_computed_in_bytes_and_time() {
    let replica = |lag_micros| Replica {
        address: String::new(),
        application_name: "server1".to_owned(),
        state: "streaming".to_owned(),
        sync_state: "async".to_owned(),
        lag_micros,
        flushed: None,
    };
    let cases = [
        (100, 40, Some(7), Some(60), Some(7)),
        (100, 100, None, Some(0), Some(0)),
        (100, 40, None, Some(60), None),
        (100, 101, Some(3), Some(0), Some(0)),
    ];
    for (written, replayed, lag, bytes, micros) in cases {
        let feed = Answer { lsn: Some(written), replicas: vec![replica(lag)], ..Answer::default() };
        let asked = [node(0, Reply::Answered(feed)), node(1, standby(replayed)), node(2, failed())];
        let found = Tracker::default().round(&asked, Some(0), &RULES, unix_time(77));
        let probes: Vec<&Probe> = found.probes.iter().map(|(_, probe)| probe).collect();
        assert_eq!((probes[0].lag_bytes, probes[0].pg_role), (Some(0), PgRole::Primary));
        assert_eq!((probes[1].lag_bytes, probes[1].lag_micros), (bytes, micros));
        assert_eq!((probes[1].state.as_str(), probes[1].sync_state.as_str()), ("streaming", "async"));
        assert_eq!((probes[1].replay_lsn, probes[1].at), (replayed, 77));
        assert_eq!((probes[2].pg_status, probes[2].lag_bytes), (PgStatus::Down, None));
    }
}

#[test]
fn delay_is_logged_according_to_log_standby_delay() {
    use LogStandbyDelay::{Always, IfOverThreshold, None as Never};
    let feed =
        Replica { application_name: "server1".to_owned(), lag_micros: Some(1_500_000), ..Replica::default() };
    let feeder = Answer { lsn: Some(1000), replicas: vec![feed], ..Answer::default() };
    let asked = [node(0, Reply::Answered(feeder)), node(1, standby(0))];
    let cases = [
        (Always, 0, 0, Some("1000 bytes")),
        (Always, 5000, 0, Some("1000 bytes")),
        (IfOverThreshold, 0, 0, None),
        (IfOverThreshold, 1000, 0, None),
        (IfOverThreshold, 999, 0, Some("1000 bytes")),
        (IfOverThreshold, 999, 2_000_000, None),
        (IfOverThreshold, 0, 1_000_000, Some("1.500000 second(s)")),
        (Never, 1, 1, None),
    ];
    for (log_standby_delay, delay_threshold, delay_threshold_micros, expected) in cases {
        let rules = Rules { log_standby_delay, delay_threshold, delay_threshold_micros, ..RULES };
        let found = Tracker::default().round(&asked, Some(0), &rules, unix_time(1));
        let line = texts(&found).into_iter().find(|text| text.starts_with("Replication of"));
        let text = |behind: &str| {
            format!("Replication of node: 1 is behind {behind} from the primary server (node: 0)")
        };
        assert_eq!(line.map(str::to_owned), expected.map(text), "{rules:?}");
    }
}

#[test]
fn delay_is_not_estimated_from_the_wal_of_a_replaced_cluster() {
    let rules = Rules { delay_threshold_micros: 5_000_000, ..RULES };
    let mut tracker = Tracker::default();
    let mut delay = |written, replayed, now| {
        let nodes = [node(0, primary(written)), node(1, standby(replayed))];
        tracker.round(&nodes, Some(0), &rules, now).probes[1].1.lag_micros
    };
    assert_eq!(delay(9000, 9000, unix_time(1)), Some(0));

    // Both nodes are servers of a new cluster now. A standby that really falls behind is still noticed.
    assert_eq!(delay(100, 100, unix_time(20)), Some(0));
    assert_eq!(delay(200, 100, unix_time(21)), Some(0));
    assert_eq!(delay(200, 100, unix_time(25)), Some(3_000_000));
}

#[test]
fn delay_command_overrides_delay_reported_by_primary() {
    let asked = [node(0, primary(1000)), node(1, standby(0)), node(2, standby(0))];
    let given = Delays::from([(1, Some(2_500_000)), (2, None)]);
    let rules = Rules { delay_threshold: 1, external_delays: Some(given.clone()), ..RULES };
    let found = Tracker::default().round(&asked, Some(0), &rules, unix_time(1));
    let seen: Vec<_> = found.probes.iter().map(|(_, probe)| (probe.lag_micros, probe.lag_bytes)).collect();
    assert_eq!(seen, [(Some(0), Some(0)), (Some(2_500_000), Some(1000)), (None, Some(1000))]);
    assert!(!texts(&found).iter().any(|text| text.starts_with("Replication of")), "logged by note_given");
    let lines: Vec<String> = external_delay_messages(&given, Some(0), &rules)
        .iter()
        .map(|line| line.level_and_text().1.to_owned())
        .collect();
    assert_eq!(
        lines,
        [
            "Replication of node: 1 is behind 2.500000 second(s) from the primary server (node: 0) (external command)"
        ]
    );
    assert!(external_delay_messages(&given, None, &rules).is_empty());
}

#[test]
fn output_of_delay_command_is_parsed() {
    let nodes = [0, 1, 3];
    let cases = [
        ("0 25 1500.5\n", Some(0), Ok(vec![(0, Some(0)), (1, Some(25_000)), (3, Some(1_500_500))])),
        ("25\n-1\n", Some(0), Ok(vec![(1, Some(25_000)), (3, None)])),
        ("25,1", Some(1), Ok(vec![(0, Some(25_000)), (3, Some(1000))])),
        ("25 1", None, Err("2 numbers for 3 nodes (or 3 standbys)")),
        ("", Some(0), Err("0 numbers for 3 nodes (or 2 standbys)")),
        ("1 2 3 4", Some(0), Err("4 numbers for 3 nodes (or 2 standbys)")),
        ("1 x 3", Some(0), Err("invalid delay in milliseconds: \"x\"")),
        ("1 NaN 3", Some(0), Err("invalid delay in milliseconds: \"NaN\"")),
        ("inf 2 3", Some(0), Ok(vec![(0, Some(u64::MAX)), (1, Some(2000)), (3, Some(3000))])),
    ];
    for (text, primary, expected) in cases {
        let found = parse_delays(text, &nodes, primary).map(Vec::from_iter);
        assert_eq!(found, expected.map_err(str::to_owned), "{text:?}");
    }
}

#[test]
fn only_the_leader_of_an_external_manager_is_a_primary() {
    let three =
        |replies: [Reply; 3]| (0..).zip(replies).map(|(id, reply)| node(id, reply)).collect::<Vec<_>>();
    let round = |nodes: &[CheckedNode], current, leader| {
        let rules = Rules { leadership: Leadership::Managed(leader), ..RULES };
        let findings = Tracker::default().round(nodes, current, &rules, unix_time(1));
        let diverged = findings.probes.iter().filter(|(_, probe)| probe.diverged).map(|(id, _)| *id);
        (findings.new_primary.unwrap_or(current), diverged.collect::<Vec<_>>())
    };
    let running = three([primary(1), standby_of(0), standby_of(0)]);
    assert_eq!(round(&running, Some(0), Some(0)), (Some(0), vec![]));
    // The lock has expired: no writes, but the standbys keep their reads.
    assert_eq!(round(&running, Some(0), None), (None, vec![]), "writes are held back first");
    assert_eq!(round(&running, None, None), (None, vec![0]));
    assert_eq!(round(&running, None, Some(1)), (None, vec![0]), "node 1 is still in recovery");
    let promoted = three([primary(1), primary(1), standby_of(0)]);
    assert_eq!(round(&promoted, None, Some(1)), (Some(1), vec![0, 2]));
    let crashed = three([failed(), standby_of(0), standby_of(0)]);
    assert_eq!(round(&crashed, Some(0), Some(0)), (Some(0), vec![]), "it may restart in place");
    assert_eq!(round(&crashed, None, Some(0)).0, None);
    let unseen = three([Reply::NotQueried, Reply::NotQueried, Reply::NotQueried]);
    assert_eq!(round(&unseen, None, Some(2)).0, Some(2));
}

#[test]
fn detached_leader_of_an_external_manager_returns() {
    let nodes = [with_status(NodeStatus::Down, 0, primary(1)), node(1, standby_of(0))];
    let returned = |leadership| {
        let findings = Tracker::default().round(&nodes, None, &Rules { leadership, ..RULES }, unix_time(1));
        if findings.is_returned_latest { findings.returned_primary } else { None }
    };
    assert_eq!(returned(Leadership::Managed(Some(0))), Some(0));
    assert_eq!(returned(Leadership::Managed(Some(1))), None);
    assert_eq!(returned(Leadership::Managed(None)), None);
}
