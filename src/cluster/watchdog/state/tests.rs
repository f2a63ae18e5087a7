//! Tests of one member that receives packets from others.

use super::*;
use crate::watchdog::payload::{self, to_json};
use state::shm::Cause;

fn setup(own: usize) -> MemberConfig {
    let member = |id: usize| Member { id, host: format!("h{id}"), wd_port: 9000, pgpool_port: 9999 };
    MemberConfig {
        own,
        members: (0..3).map(member).collect(),
        priority: 1,
        key: "secret".to_owned(),
        delegate_ip: String::new(),
        version: "1.0".to_owned(),
        host: "Linux h".to_owned(),
        rules: QuorumRules { require_quorum: true, require_consensus: true, ..QuorumRules::default() },
        settings: Settings::default(),
        remove_shutdown_members: false,
        lost_removal_timeout: None,
        no_show_removal_timeout: None,
    }
}

fn sent(outputs: &[Output]) -> Vec<(usize, char)> {
    let packet = |output: &Output| match output {
        Output::Send(to, packet) => Some((*to, char::from(packet.kind))),
        _ => None,
    };
    outputs.iter().filter_map(packet).collect()
}

fn add(info: &Info) -> Packet {
    Packet { kind: kind::ADD, id: 1, data: to_json(info) }
}

#[test]
fn member_is_identified_by_number_ports_host_and_key() {
    let here = Watchdog::new(setup(0), 0);
    let there = Watchdog::new(setup(1), 0);
    let info = there.info();
    assert_eq!(info.node_name, "h1:9999 Linux h");
    assert_eq!(here.recognise(None, &add(&info)), Ok(1));
    let other_host = Info { host_name: "x".to_owned(), ..info.clone() };
    let (unknown, unsigned) = ("is not in the configuration", "has another wd_authkey");
    let error = here.recognise(Some([10, 0, 0, 1].into()), &add(&other_host)).unwrap_err();
    assert!(error.contains(unknown), "{error}");
    for (wrong, why) in [
        (Info { pgpool_node_id: 0, ..info.clone() }, unknown),
        (Info { pgpool_node_id: 2, ..info.clone() }, unknown),
        (Info { wd_port: 1, ..info.clone() }, unknown),
        (Info { pgpool_port: 1, ..info.clone() }, unknown),
        (Info { auth_key: None, ..info.clone() }, unsigned),
        (Info { beacon: Beacon { state: 7, ..info.beacon.clone() }, ..info.clone() }, unsigned),
    ] {
        let error = here.recognise(None, &add(&wrong)).unwrap_err();
        assert!(error.contains(why), "{error}");
    }
    assert_eq!(
        here.recognise(None, &Packet { kind: kind::INFO, ..add(&info) }).unwrap_err(),
        "its first packet is not ADD"
    );
    assert_eq!(
        here.recognise(None, &Packet { data: b"{}".to_vec(), ..add(&info) }).unwrap_err(),
        "its node information is invalid"
    );
}

/// A pgpool-II exits when it receives REJECT, or the service message that its version is wrong.
#[test]
fn unknown_packets_get_no_answer_that_stops_pgpool() {
    let mut here = Watchdog::new(setup(0), 0);
    here.step(Duration::ZERO, Input::Connected(1));
    for byte in (0_u8..=127).filter(|byte| ![kind::JOIN, kind::STAND_FOR_LEADER].contains(byte)) {
        for data in [&b""[..], b"{}", b"\xff\0", b"[1,2"] {
            let packet = Packet { kind: byte, id: 7, data: data.to_vec() };
            let outputs = here.step(Duration::ZERO, Input::Packet(1, packet));
            let harms = |output: &Output| match output {
                Output::Send(_, packet) => {
                    packet.kind == kind::REJECT || (packet.kind == kind::SERVICE && packet.data == b"V")
                }
                _ => false,
            };
            assert!(!outputs.iter().any(harms), "{:?} {data:?}: {outputs:?}", char::from(byte));
        }
    }
}

#[test]
fn only_life_check_revives_dead_member() {
    let mut here = Watchdog::new(setup(0), 0);
    let mut now = Duration::ZERO;
    let mut step = |input| {
        now += Duration::from_secs(1);
        here.step(now, input);
        here.rows().1.get(1).map(|(_, row)| row.state)
    };
    let info = Watchdog::new(setup(1), 0).info();
    let info = Info { beacon: Beacon { state: 7, ..info.beacon.clone() }, ..info };
    let told = || Input::Packet(1, Packet { kind: kind::INFO, id: 9, data: to_json(&info) });
    assert_eq!(step(told()), Some(MemberState::Standby));
    assert_eq!(
        step(Input::Liveness(LivenessEvent::Dead(1, "no heartbeat".to_owned()))),
        Some(MemberState::Lost)
    );
    assert_eq!(step(told()), Some(MemberState::Lost), "its packets do not bring it back");
    step(Input::Liveness(LivenessEvent::Alive(1)));
    assert_eq!(step(told()), Some(MemberState::Standby));
    // It stays shut down when its heartbeats are missed.
    let leaves = Packet { kind: kind::LEAVE, id: 10, data: Vec::new() };
    assert_eq!(step(Input::Packet(1, leaves)), Some(MemberState::Shutdown));
    let dead = LivenessEvent::Dead(1, "no heartbeat".to_owned());
    assert_eq!(step(Input::Liveness(dead)), Some(MemberState::Shutdown));
}

#[test]
fn lone_leader_without_quorum_quarantines_nodes() {
    let mut here = Watchdog::new(setup(0), 0);
    let mut outputs = Vec::new();
    for id in [1, 2] {
        outputs.extend(here.step(Duration::ZERO, Input::Refused(id)));
    }
    (0..30).for_each(|second| drop(here.step(Duration::from_secs(second), Input::Time)));
    let (row, _) = here.rows();
    assert_eq!((row.leader(), row.quorum, row.alive, row.needed), (Some(0), -1, 0, 1));
    let cause = Cause::HealthCheck;
    let request = failover::Request::Failed { node: 1, reason: "gone".to_owned(), cause };
    let outputs =
        here.step(Duration::from_secs(40), Input::Proposal(Proposal { request, confirmed: false, by: 7 }));
    let is_quarantine =
        |output: &Output| matches!(output, Output::Request(failover::Request::Quarantine { node: 1, .. }));
    assert!(outputs.iter().any(is_quarantine), "{outputs:?}");
    let expected = "Rejecting the failover request";
    let is_logged = |output: &Output| matches!(output, Output::Log { detail, .. } if detail == expected);
    assert!(outputs.iter().any(is_logged), "{outputs:?}");
    assert!(sent(&outputs).is_empty());
}

/// True if `here`, itself a candidate, votes for another candidate.
fn votes(here: &mut Watchdog, info: &Info) -> bool {
    let other = usize::try_from(info.pgpool_node_id).unwrap();
    let now = Duration::from_secs(10);
    here.step(now, Input::Connected(other));
    here.step(now, Input::Packet(other, add(info)));
    here.enter(MemberState::Standing);
    let stands = Packet { kind: kind::STAND_FOR_LEADER, id: 5, data: Vec::new() };
    let answers = sent(&here.step(now, Input::Packet(other, stands)));
    let yields = answers.contains(&(other, 'G'));
    assert_ne!(yields, answers.contains(&(other, 'R')), "{answers:?}");
    yields
}

#[test]
fn higher_priority_then_age_wins_the_election() {
    // Priority and age of the other candidate, number of this member, whether it votes for the other.
    let cases = [(2, 0, 0, true), (0, 99, 0, false), (1, 99, 0, true), (1, 0, 1, false), (1, 10, 0, false)];
    for (priority, age, own, wins) in cases {
        let info = Watchdog::new(setup(1 - own), 0).info();
        let beacon = Beacon { seconds_since_startup: age, ..info.beacon.clone() };
        // pgpool-II does not send its start time.
        let info = Info { wd_priority: priority, beacon, started_at: None, ..info };
        let yields = votes(&mut Watchdog::new(setup(own), 0), &info);
        assert_eq!(yields, wins, "{priority} {age} {own}");
    }
}

#[test]
fn isolated_member_accepts_elections_but_follows_no_leader() {
    let mut here = Watchdog::new(setup(0), 0);
    here.step(Duration::ZERO, Input::Packet(1, add(&Watchdog::new(setup(1), 0).info())));
    here.step(Duration::ZERO, Input::Liveness(LivenessEvent::Isolated("no network".to_owned())));
    for kind in [kind::STAND_FOR_LEADER, kind::DECLARE] {
        let packet = Packet { kind, id: 5, data: Vec::new() };
        assert_eq!(sent(&here.step(Duration::ZERO, Input::Packet(1, packet))), [(1, 'G')]);
    }
    assert_eq!(here.rows().1.first().map(|(_, row)| row.state), Some(MemberState::Isolated));
}

#[test]
fn exactly_one_of_two_candidates_yields() {
    for (first, second) in [(100, 100), (100, 101), (101, 100), (100, 102), (102, 100)] {
        let members = || [Watchdog::new(setup(0), first), Watchdog::new(setup(1), second)];
        let infos = members().map(|member| member.info());
        let [mut one, mut other] = members();
        let yield_to = [votes(&mut one, &infos[1]), votes(&mut other, &infos[0])];
        assert_eq!(yield_to, [first > second, first <= second], "{first} {second}");
    }
}

#[test]
fn command_numbers_of_members_are_disjoint() {
    let numbers = |own: usize| {
        let mut here = Watchdog::new(setup(own), 0);
        let mut outputs = here.step(Duration::ZERO, Input::Connected(2));
        (0..60).for_each(|second| outputs.extend(here.step(Duration::from_secs(second), Input::Time)));
        let number = |output: &Output| match output {
            Output::Send(_, packet) => Some(packet.id),
            _ => None,
        };
        outputs.iter().filter_map(number).collect::<BTreeSet<u32>>()
    };
    let one = numbers(0);
    let other = numbers(1);
    assert!(one.len() > 5 && one.is_disjoint(&other), "{one:?} {other:?}");
    // pgpool-II starts at 1.
    assert!(one.iter().all(|number| *number > 1_000_000));
}

#[test]
fn standby_follows_statuses_that_came_before_its_own() {
    let mut here = Watchdog::new(setup(0), 0);
    here.step(Duration::ZERO, Input::Connected(1));
    let packet = |kind, data| Input::Packet(1, Packet { kind, id: 5, data });
    here.step(Duration::ZERO, packet(kind::DECLARE, Vec::new()));
    let leaders = [NodeStatus::Up, NodeStatus::Down];
    let list = payload::NodeStatusList::of(&leaders, Some(0), "h1");
    here.step(Duration::ZERO, packet(kind::DATA, to_json(&list)));
    let mut changes = |statuses: [NodeStatus; 2]| {
        let outputs = here.step(Duration::ZERO, Input::NodeStatuses(statuses.to_vec(), None));
        let nodes = outputs.into_iter().filter_map(|output| match output {
            Output::NodeStates(states) => Some(states.nodes),
            _ => None,
        });
        nodes.flatten().map(|(node, status, _)| (node, status)).collect::<Vec<_>>()
    };
    assert_eq!(changes([NodeStatus::Waiting; 2]), [(1, NodeStatus::Down)]);
    assert_eq!(changes([NodeStatus::Up, NodeStatus::Down]), []);
    assert_eq!(changes([NodeStatus::Down; 2]), [(0, NodeStatus::Waiting)]);
}
