//! Tests of the decisions, with constructed answers. Node 0 is the recorded primary, at position 100 of timeline 1.

mod other_versions;
mod record_faults;
mod restores;

use std::time::Duration;

use super::*;
use crate::probe::tests::{failed, node};
use crate::probe::{Replica, Reply, Upstream};
use auth::pgclient::conninfo::{Fence, Source};
use base::net::ServerAddress;
use base::sys::clock::from_unix_seconds as unix_time;

const POLICY: Policy = Policy {
    is_only_instance: false,
    max_loss_bytes: 50,
    max_loss_time: Duration::from_secs(5),
    is_sole_promoter: true,
    repoints: true,
};

/// A primary at this position, after promotions at the positions in `forks`.
fn primary(forks: &[Lsn], lsn: Lsn) -> Answer {
    let history = forks.iter().zip(1..).map(|(&end, timeline)| Fork { timeline, end }).collect();
    let timeline = Some(forks.len() as u32 + 1);
    let lsn = Some(lsn);
    Answer {
        system_id: Some(7),
        timeline,
        history: Some(history),
        lsn,
        flushed: lsn,
        inserted: lsn,
        ..Answer::default()
    }
}

/// A standby of node 0 whose WAL receiver is stopped.
fn standby(name: &str, forks: &[Lsn], lsn: Lsn) -> Answer {
    let Answer { system_id, timeline, history, lsn, .. } = primary(forks, lsn);
    let source = Source {
        address: Some(ServerAddress::new("host0", 5432)),
        name: name.to_owned(),
        fence: Some(Fence::Receiver),
    };
    Answer {
        in_recovery: true,
        is_receiving: Some(false),
        stored_timeline: timeline,
        received: lsn,
        source: Some(source),
        system_id,
        history,
        lsn,
        ..Answer::default()
    }
}

fn streaming(from: NodeId, answer: Answer) -> Answer {
    let upstream = Some(Upstream { host: format!("host{from}"), port: 5432 });
    Answer {
        upstream,
        is_receiving: Some(true),
        has_receiver: true,
        timeline: answer.stored_timeline,
        ..answer
    }
}

fn cluster<const N: usize>(answers: [Option<Answer>; N]) -> Vec<CheckedNode> {
    answers
        .into_iter()
        .enumerate()
        .map(|(id, answer)| node(id, answer.map_or_else(failed, Reply::Answered)))
        .collect()
}

/// The primary was at position 10 at second 0, at 80 at second 7, and at 100 at second 10.
fn record(standby_names: &str, senders: &[&str]) -> Record {
    let replica = |name: &&str| Replica { application_name: (*name).to_owned(), ..Replica::default() };
    let mut record = Record::default();
    for (lsn, now) in [(10, 0), (80, 7), (100, 10)] {
        let synchronous_standby_names = standby_names.to_owned();
        let replicas = senders.iter().map(replica).collect();
        let first = Answer { synchronous_standby_names, replicas, ..primary(&[], lsn) };
        let nodes = cluster([first, standby("a", &[], lsn), standby("b", &[], lsn)].map(Some));
        record.note_primary(&nodes, 0, unix_time(now));
        record.note_rivals(&nodes, &assess(&nodes, &record, Context::default()), Some(0));
    }
    record
}

fn election<'a>(record: &'a Record, nodes: &'a [CheckedNode]) -> Election<'a> {
    Election { nodes, record, policy: POLICY, detached: &[], preferred: None, abandoned: &[], is_final: true }
}

fn elect(record: &Record, one: Option<Answer>, two: Option<Answer>) -> Result<NodeId, RefusalReason> {
    elect_among(record, [None, one, two])
}

fn elect_among(record: &Record, answers: [Option<Answer>; 3]) -> Result<NodeId, RefusalReason> {
    match election(record, &cluster(answers)).decide() {
        Ok(Successor::Running(node) | Successor::Elected { node, .. }) => Ok(node),
        Err(refusal) => Err(refusal.reason),
    }
}

fn timeline_states<const N: usize>(record: &Record, answers: [Option<Answer>; N]) -> [TimelineState; N] {
    let assessment =
        assess(&cluster(answers), record, Context { is_sole_promoter: true, ..Context::default() });
    std::array::from_fn(|id| assessment.timeline_state(id))
}

#[test]
fn asynchronous_loss_is_limited_in_bytes_and_time() {
    let record = record("", &[]);
    let at = |lsn| Some(standby("a", &[], lsn));
    assert_eq!(elect(&record, at(80), at(90)), Ok(2));
    assert_eq!(elect(&record, at(80), None), Ok(1), "20 bytes and 3 s");
    assert_eq!(elect(&record, at(79), None), Err(RefusalReason::LossLimit), "21 bytes and 10 s");
    assert_eq!(elect(&record, None, None), Err(RefusalReason::NoCandidate));
    assert_eq!(elect(&Record::default(), at(100), at(100)), Err(RefusalReason::NeverObserved));
    let mut burst = record.clone();
    burst.note_primary(&cluster([Some(primary(&[], 200))]), 0, unix_time(11));
    assert_eq!(elect(&burst, at(149), None), Err(RefusalReason::LossLimit), "51 bytes and 1 s");
    let mut unobserved = record.clone();
    unobserved.note_primary(&[node(0, Reply::Refused(String::new()))], 0, unix_time(60));
    assert_eq!(
        elect(&unobserved, at(100), None),
        Err(RefusalReason::LossLimit),
        "it has served clients for 50 s"
    );
}

#[test]
fn refusal_does_not_recommend_an_accidental_promotion_that_lacks_commits() {
    let mut nodes = cluster([None, Some(primary(&[20], 30)), Some(standby("b", &[], 100))]);
    nodes[2].backend.priority = 0;
    for record in [record("", &[]), record("ANY 1 (a, b)", &["a", "b"])] {
        let refusal = election(&record, &nodes).decide().unwrap_err();
        assert_eq!((refusal.reason, refusal.candidate), (RefusalReason::NoCandidate, Some(2)));
        let by_hand = Election { preferred: Some(2), ..election(&record, &nodes) };
        assert_eq!(by_hand.decide(), Ok(Successor::Elected { node: 2, loss: Loss::NONE }));
    }
}

#[test]
fn refusal_names_each_of_three_primaries() {
    let nodes = cluster([primary(&[], 100), primary(&[20], 30), primary(&[40], 50)].map(Some));
    let text = election(&Record::default(), &nodes).decide().unwrap_err().to_string();
    for node in 0..3 {
        assert!(text.contains(&format!("node {node}")), "{text}");
    }
}

#[test]
fn synchronous_failover_needs_a_quorum_of_stopped_standbys() {
    let a = |lsn| standby("a", &[], lsn);
    let b = |lsn| standby("b", &[], lsn);
    let missing = |nodes: &[NodeId], others| Err(RefusalReason::NoQuorum { nodes: nodes.to_vec(), others });
    let any = record("ANY 1 (a, b)", &["a", "b"]);
    assert_eq!(elect(&any, Some(a(20)), Some(b(30))), Ok(2), "later commits were never confirmed");
    assert_eq!(elect(&any, Some(a(100)), None), missing(&[2], 0));
    assert_eq!(elect(&any, Some(a(100)), Some(streaming(0, b(90)))), missing(&[2], 0));
    assert_eq!(
        elect(&any, Some(a(100)), Some(Answer { received: None, ..b(90) })),
        missing(&[2], 0),
        "restarted"
    );
    assert_eq!(elect(&any, Some(a(9)), Some(b(9))), Err(RefusalReason::BehindQuorum));
    for names in ["FIRST 2 (a, b)", "a"] {
        assert_eq!(elect(&record(names, &["a", "b"]), Some(a(20)), None), Ok(1), "{names}");
    }
    let mut optional = any.clone();
    optional.primary.as_mut().unwrap().synchronous.is_optional = true;
    assert_eq!(elect(&optional, Some(a(20)), Some(b(30))), Err(RefusalReason::LossLimit));
    assert_eq!(elect(&optional, Some(a(100)), None), missing(&[2], 0));
    let with_archiver = record("ANY 1 (*)", &["a", "b", "pg_receivewal"]);
    assert_eq!(elect(&with_archiver, Some(a(100)), Some(b(100))), missing(&[], 1));
}

#[test]
fn promoted_standby_counts_up_to_its_fork() {
    let record = record("", &[]);
    let promoted = |fork| Some(primary(&[fork], 500));
    assert_eq!(elect(&record, promoted(100), Some(standby("b", &[], 100))), Ok(1));
    assert_eq!(elect(&record, promoted(90), Some(standby("b", &[], 100))), Ok(2));
    assert_eq!(elect(&record, promoted(10), None), Err(RefusalReason::LossLimit));
    assert_eq!(elect(&record, None, Some(standby("b", &[100], 200))), Err(RefusalReason::LaterTimeline(2)));
}

#[test]
fn accidental_promotion_with_less_wal_prevents_no_catch_up() {
    let record = record("", &[]);
    let catch_up = |other| {
        let mut nodes =
            cluster([None, Some(standby("a", &[], 99)), Some(standby("b", &[], 100)), Some(other)]);
        nodes[2].backend.priority = 0;
        election(&record, &nodes).find_catch_up()
    };
    assert_eq!(catch_up(primary(&[90], 500)), Some((1, 2)));
    assert_eq!(catch_up(primary(&[100], 500)), None, "the promoted node wins");
    assert_eq!(catch_up(standby("c", &[90], 500)), None, "its primary may have commits");
}

#[test]
fn servers_are_judged_by_their_histories() {
    use TimelineState::{Diverged, Foreign, Primary, Standby, Superseded};
    let mut record = record("", &[]);
    record.note_primary(&cluster([None, Some(primary(&[100], 200)), None]), 1, unix_time(20));
    let with = |other| timeline_states(&record, [None, Some(primary(&[100], 200)), Some(other)]);
    for (other, expected) in [
        (standby("b", &[], 100), Standby),
        (standby("b", &[], 101), Diverged),
        (standby("b", &[90], 95), Diverged),
        (primary(&[], 300), Superseded),
        (primary(&[100], 300), Superseded),
        (primary(&[90, 95], 300), Diverged),
        (Answer { system_id: Some(8), ..primary(&[100], 300) }, Foreign),
    ] {
        assert_eq!(with(other.clone())[1..], [Primary, expected], "{other:?}");
    }
    let restarted = Record::parse(&record.to_bytes()).unwrap();
    assert_eq!(timeline_states(&restarted, [Some(primary(&[], 300)), None, None])[0], Superseded);
    let later = Some(standby("b", &[100], 200));
    assert_eq!(timeline_states(&Record::default(), [Some(primary(&[], 300)), None, later])[0], Superseded);
}

#[test]
fn primary_that_has_lost_data_is_not_used() {
    let record = record("", &[]);
    let full = || Some(standby("a", &[], 100));
    assert_eq!(timeline_states(&record, [Some(primary(&[], 50)), full()])[0], TimelineState::RolledBack);
    let empty = || Some(Answer { system_id: Some(8), ..primary(&[], 5) });
    for record in [&record, &Record::default()] {
        assert_eq!(timeline_states(record, [empty(), full()])[0], TimelineState::Foreign);
    }
    assert_eq!(timeline_states(&record, [empty(), None])[0], TimelineState::Foreign);
    assert_eq!(
        timeline_states(&record, [empty()])[0],
        TimelineState::Primary,
        "the whole cluster is a new one"
    );
}

#[test]
fn repairs_lead_to_one_primary_with_standbys() {
    let mut record = record("", &[]);
    let new = || Some(primary(&[100], 200));
    record.note_primary(&cluster([None, new(), None]), 1, unix_time(20));
    let repairs = |old, other| {
        let nodes = cluster([old, new(), other]);
        find_repairs(&nodes, &assess(&nodes, &record, Context::default()), &nodes[1])
    };
    let stopped = |lsn| {
        let source = Some(Source { address: None, name: String::new(), fence: Some(Fence::Writes) });
        Some(Answer { source, ..primary(&[], lsn) })
    };
    assert_eq!(repairs(Some(primary(&[], 100)), None), [(0, Change::StopWrites)]);
    assert_eq!(repairs(stopped(100), None), [(0, Change::Rejoin(1))]);
    assert_eq!(repairs(stopped(101), None), []);
    let twin = stopped(150).map(|old| Answer { source: old.source, ..primary(&[100], 150) });
    assert_eq!(repairs(twin, None), [], "its timeline 2 is another one");
    assert_eq!(repairs(None, Some(standby("b", &[], 90))), [(2, Change::Follow(1))]);
    assert_eq!(repairs(None, Some(standby("b", &[], 101))), [], "it must not confirm commits of node 0");
}

#[test]
fn record_stays_small_and_keeps_recent_positions() {
    let mut record = Record::default();
    (1..10_000)
        .for_each(|now| record.note_primary(&cluster([Some(primary(&[], now * 10))]), 0, unix_time(now)));
    assert!(record.to_bytes().len() < 1024);
    for age in [0, 3, 60, 5000] {
        let seconds = record.primary.as_ref().unwrap().loss((9999 - age) * 10).seconds.unwrap();
        assert!((age..=2 * age).contains(&seconds), "{age} {seconds}");
    }
}

#[test]
fn former_primary_returns_if_its_successor_follows_it() {
    let timeline_state = |forks: &[Lsn], lsn, successor: Option<Answer>| {
        let mut record = record("", &[]);
        record.note_primary(&cluster([None, Some(primary(forks, 110))]), 1, unix_time(11));
        assess(&cluster([Some(primary(&[], lsn)), successor]), &record, Context::default()).timeline_state(0)
    };
    let follower = |lsn| Some(streaming(0, standby("a", &[], lsn)));
    assert_eq!(timeline_state(&[], 110, follower(110)), TimelineState::Primary);
    assert_eq!(timeline_state(&[], 110, None), TimelineState::Superseded);
    assert_eq!(timeline_state(&[], 110, Some(standby("a", &[], 110))), TimelineState::Superseded);
    assert_eq!(timeline_state(&[], 100, follower(100)), TimelineState::Primary, "the successor was rebuilt");
}

#[test]
fn replaced_primary_returns_only_if_all_nodes_stream_from_it() {
    let mut record = record("", &[]);
    record.note_primary(&cluster([None, Some(primary(&[100], 110)), None]), 1, unix_time(11));
    let timeline_state = |one, two| timeline_states(&record, [Some(primary(&[], 120)), one, two])[0];
    let follower = |forks: &[Lsn]| Some(streaming(0, standby("a", forks, 120)));
    assert_eq!(timeline_state(follower(&[]), follower(&[])), TimelineState::Primary);
    for other in [None, Some(standby("b", &[], 120)), follower(&[100]), Some(primary(&[100], 110))] {
        assert_eq!(timeline_state(follower(&[]), other.clone()), TimelineState::Superseded);
        assert_eq!(timeline_state(other, follower(&[])), TimelineState::Superseded);
    }
    let mut nodes = cluster([Some(primary(&[], 120)), None, follower(&[])]);
    nodes.remove(1);
    let assessment = assess(&nodes, &record, Context::default());
    assert_eq!(assessment.timeline_state(0), TimelineState::Superseded, "the successor is no node");
}

#[test]
fn time_without_any_server_counts_despite_the_store() {
    let mut record = record("", &[]);
    let silent = [0, 1, 2].map(|id| node(id, Reply::TimedOut));
    let backends = silent.clone().map(|node| node.backend);
    for now in 11..60 {
        record.merge(&record.clone(), &backends, unix_time(now));
        record.note_round(&silent, unix_time(now));
    }
    let at = |name| Some(standby(name, &[], 100));
    assert_eq!(elect(&record, at("a"), at("b")), Err(RefusalReason::Unwatched));
}

#[test]
fn replaced_primary_may_have_returned_unseen() {
    let names = "ANY 1 (*)";
    let mut record = record(names, &["a", "b"]);
    let promoted = Answer { synchronous_standby_names: names.to_owned(), ..primary(&[100], 110) };
    let other = Some(standby("b", &[100], 110));
    record.note_primary(&cluster([None, Some(promoted), other.clone()]), 1, unix_time(11));
    assert_eq!(elect(&record, None, other), Err(RefusalReason::NoQuorum { nodes: vec![0], others: 0 }));
}

#[test]
fn standby_of_a_twin_has_diverged_from_the_first_round() {
    let promoted = || Some(primary(&[100], 110));
    let answers = [promoted(), promoted(), Some(standby("b", &[100], 110))];
    let mut record = Record::default();
    record.note_primary(&cluster(answers.clone()), 1, unix_time(11));
    assert_eq!(timeline_states(&record, answers)[2], TimelineState::Diverged);
}

#[test]
fn detached_standby_would_confirm_no_commit() {
    let names = "ANY 1 (a, b)";
    let record = record(names, &["a", "b"]);
    let waiting =
        |name| Some(Answer { synchronous_standby_names: names.to_owned(), ..standby(name, &[], 100) });
    let nodes = cluster([None, waiting("a"), waiting("b")]);
    let decide = |detached| Election { detached, ..election(&record, &nodes) }.decide_failover();
    assert!(decide(&[]).is_ok());
    assert_eq!(decide(&[2]), Err(RefusalReason::CannotCommit(1).into()));
}

#[test]
fn rewind_permit_needs_a_failover_watched_or_made_here() {
    let has_permit = |old: Option<Answer>, now, is_chosen| {
        let nodes = cluster([old, Some(primary(&[100], 110)), None]);
        let mut record = record("", &[]);
        record.note_time(now);
        record.grant_rewind_permits(&nodes, 1, is_chosen);
        record.rewind_permit(&nodes[0], &nodes) == Some(RewindPermit { timeline: 1, was_primary: true })
    };
    let running = || Some(primary(&[], 120));
    assert!(has_permit(None, unix_time(11), false));
    assert!(has_permit(running(), unix_time(11), true));
    assert!(!has_permit(running(), unix_time(11), false));
    // After an outage.
    assert!(has_permit(None, unix_time(99), true));
    assert!(!has_permit(None, unix_time(99), false));
    assert!(!has_permit(running(), unix_time(99), true));
}
