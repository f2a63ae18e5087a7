//! Tests of the decisions, with constructed answers. Node 0 is the recorded primary, at position 100 of timeline 1.

mod record_faults;
mod restores;

use std::time::Duration;

use super::*;
use crate::probe::tests::{failed, node};
use crate::probe::{Replica, Reply, Upstream};
use auth::pgclient::conninfo::{Fence, Source};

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
        address: Some(("host0".to_owned(), 5432)),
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
        record.note_primary(&nodes, 0, now);
        record.note_rivals(&nodes, &assess(&nodes, &record, Context::default()), Some(0));
    }
    record
}

fn election<'a>(record: &'a Record, nodes: &'a [CheckedNode]) -> Election<'a> {
    Election { nodes, record, policy: POLICY, detached: &[], preferred: None, abandoned: &[], is_final: true }
}

fn elect(record: &Record, one: Option<Answer>, two: Option<Answer>) -> Result<NodeId, Obstacle> {
    elect_among(record, [None, one, two])
}

fn elect_among(record: &Record, answers: [Option<Answer>; 3]) -> Result<NodeId, Obstacle> {
    match election(record, &cluster(answers)).decide() {
        Ok(Successor::Running(node) | Successor::Elected { node, .. }) => Ok(node),
        Err(refusal) => Err(refusal.obstacle),
    }
}

fn standings<const N: usize>(record: &Record, answers: [Option<Answer>; N]) -> [Standing; N] {
    let assessment =
        assess(&cluster(answers), record, Context { is_sole_promoter: true, ..Context::default() });
    std::array::from_fn(|id| assessment.standing(id))
}

#[test]
fn asynchronous_loss_is_limited_in_bytes_and_time() {
    let record = record("", &[]);
    let at = |lsn| Some(standby("a", &[], lsn));
    assert_eq!(elect(&record, at(80), at(90)), Ok(2));
    assert_eq!(elect(&record, at(80), None), Ok(1), "20 bytes and 3 s");
    assert_eq!(elect(&record, at(79), None), Err(Obstacle::LossLimit), "21 bytes and 10 s");
    assert_eq!(elect(&record, None, None), Err(Obstacle::NoCandidate));
    assert_eq!(elect(&Record::default(), at(100), at(100)), Err(Obstacle::NeverObserved));
    let mut burst = record.clone();
    burst.note_primary(&cluster([Some(primary(&[], 200))]), 0, 11);
    assert_eq!(elect(&burst, at(149), None), Err(Obstacle::LossLimit), "51 bytes and 1 s");
    let mut unobserved = record.clone();
    unobserved.note_primary(&[node(0, Reply::Refused(String::new()))], 0, 60);
    assert_eq!(elect(&unobserved, at(100), None), Err(Obstacle::LossLimit), "it has served clients for 50 s");
}

#[test]
fn refusal_does_not_recommend_an_accidental_promotion_that_lacks_commits() {
    let mut nodes = cluster([None, Some(primary(&[20], 30)), Some(standby("b", &[], 100))]);
    nodes[2].backend.priority = 0;
    for record in [record("", &[]), record("ANY 1 (a, b)", &["a", "b"])] {
        let refusal = election(&record, &nodes).decide().unwrap_err();
        assert_eq!((refusal.obstacle, refusal.candidate), (Obstacle::NoCandidate, Some(2)));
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
    let missing = |nodes: &[NodeId], others| Err(Obstacle::NoQuorum { nodes: nodes.to_vec(), others });
    let any = record("ANY 1 (a, b)", &["a", "b"]);
    assert_eq!(elect(&any, Some(a(20)), Some(b(30))), Ok(2), "later commits were never confirmed");
    assert_eq!(elect(&any, Some(a(100)), None), missing(&[2], 0));
    assert_eq!(elect(&any, Some(a(100)), Some(streaming(0, b(90)))), missing(&[2], 0));
    assert_eq!(
        elect(&any, Some(a(100)), Some(Answer { received: None, ..b(90) })),
        missing(&[2], 0),
        "restarted"
    );
    assert_eq!(elect(&any, Some(a(9)), Some(b(9))), Err(Obstacle::BehindQuorum));
    for names in ["FIRST 2 (a, b)", "a"] {
        assert_eq!(elect(&record(names, &["a", "b"]), Some(a(20)), None), Ok(1), "{names}");
    }
    let mut optional = any.clone();
    optional.primary.as_mut().unwrap().synchronous.is_optional = true;
    assert_eq!(elect(&optional, Some(a(20)), Some(b(30))), Err(Obstacle::LossLimit));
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
    assert_eq!(elect(&record, promoted(10), None), Err(Obstacle::LossLimit));
    assert_eq!(elect(&record, None, Some(standby("b", &[100], 200))), Err(Obstacle::LaterTimeline(2)));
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
    use Standing::{Diverged, Foreign, Primary, Standby, Superseded};
    let mut record = record("", &[]);
    record.note_primary(&cluster([None, Some(primary(&[100], 200)), None]), 1, 20);
    let with = |other| standings(&record, [None, Some(primary(&[100], 200)), Some(other)]);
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
    assert_eq!(standings(&restarted, [Some(primary(&[], 300)), None, None])[0], Superseded);
    let later = Some(standby("b", &[100], 200));
    assert_eq!(standings(&Record::default(), [Some(primary(&[], 300)), None, later])[0], Superseded);
}

#[test]
fn primary_that_has_lost_data_is_not_used() {
    let record = record("", &[]);
    let full = || Some(standby("a", &[], 100));
    assert_eq!(standings(&record, [Some(primary(&[], 50)), full()])[0], Standing::RolledBack);
    let empty = || Some(Answer { system_id: Some(8), ..primary(&[], 5) });
    for record in [&record, &Record::default()] {
        assert_eq!(standings(record, [empty(), full()])[0], Standing::Foreign);
    }
    assert_eq!(standings(&record, [empty(), None])[0], Standing::Foreign);
    assert_eq!(standings(&record, [empty()])[0], Standing::Primary, "the whole cluster is a new one");
}

#[test]
fn repairs_lead_to_one_primary_with_standbys() {
    let mut record = record("", &[]);
    let new = || Some(primary(&[100], 200));
    record.note_primary(&cluster([None, new(), None]), 1, 20);
    let repairs = |old, other| {
        let nodes = cluster([old, new(), other]);
        plan_repairs(&nodes, &assess(&nodes, &record, Context::default()), &nodes[1])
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
    (1..10_000).for_each(|now| record.note_primary(&cluster([Some(primary(&[], now * 10))]), 0, now));
    assert!(record.to_bytes().len() < 1024);
    for age in [0, 3, 60, 5000] {
        let seconds = record.primary.as_ref().unwrap().loss((9999 - age) * 10).seconds.unwrap();
        assert!((age..=2 * age).contains(&seconds), "{age} {seconds}");
    }
}

#[test]
fn former_primary_returns_if_its_successor_follows_it() {
    let standing = |forks: &[Lsn], lsn, successor: Option<Answer>| {
        let mut record = record("", &[]);
        record.note_primary(&cluster([None, Some(primary(forks, 110))]), 1, 11);
        assess(&cluster([Some(primary(&[], lsn)), successor]), &record, Context::default()).standing(0)
    };
    let follower = |lsn| Some(streaming(0, standby("a", &[], lsn)));
    assert_eq!(standing(&[], 110, follower(110)), Standing::Primary);
    assert_eq!(standing(&[], 110, None), Standing::Superseded);
    assert_eq!(standing(&[], 110, Some(standby("a", &[], 110))), Standing::Superseded);
    assert_eq!(standing(&[], 100, follower(100)), Standing::Primary, "the successor was rebuilt");
}

#[test]
fn replaced_primary_returns_only_if_all_nodes_stream_from_it() {
    let mut record = record("", &[]);
    record.note_primary(&cluster([None, Some(primary(&[100], 110)), None]), 1, 11);
    let standing = |one, two| standings(&record, [Some(primary(&[], 120)), one, two])[0];
    let follower = |forks: &[Lsn]| Some(streaming(0, standby("a", forks, 120)));
    assert_eq!(standing(follower(&[]), follower(&[])), Standing::Primary);
    for other in [None, Some(standby("b", &[], 120)), follower(&[100]), Some(primary(&[100], 110))] {
        assert_eq!(standing(follower(&[]), other.clone()), Standing::Superseded);
        assert_eq!(standing(other, follower(&[])), Standing::Superseded);
    }
    let mut nodes = cluster([Some(primary(&[], 120)), None, follower(&[])]);
    nodes.remove(1);
    let assessment = assess(&nodes, &record, Context::default());
    assert_eq!(assessment.standing(0), Standing::Superseded, "the successor is no node");
}

#[test]
fn time_without_any_server_counts_despite_the_store() {
    let mut record = record("", &[]);
    let silent = [0, 1, 2].map(|id| node(id, Reply::TimedOut));
    let backends = silent.clone().map(|node| node.backend);
    for now in 11..60 {
        record.merge(&record.clone(), &backends, now);
        record.note_round(&silent, now);
    }
    let at = |name| Some(standby(name, &[], 100));
    assert_eq!(elect(&record, at("a"), at("b")), Err(Obstacle::Unwatched));
}

#[test]
fn replaced_primary_may_have_returned_unseen() {
    let names = "ANY 1 (*)";
    let mut record = record(names, &["a", "b"]);
    let promoted = Answer { synchronous_standby_names: names.to_owned(), ..primary(&[100], 110) };
    let other = Some(standby("b", &[100], 110));
    record.note_primary(&cluster([None, Some(promoted), other.clone()]), 1, 11);
    assert_eq!(elect(&record, None, other), Err(Obstacle::NoQuorum { nodes: vec![0], others: 0 }));
}

#[test]
fn standby_of_a_twin_has_diverged_from_the_first_round() {
    let promoted = || Some(primary(&[100], 110));
    let answers = [promoted(), promoted(), Some(standby("b", &[100], 110))];
    let mut record = Record::default();
    record.note_primary(&cluster(answers.clone()), 1, 11);
    assert_eq!(standings(&record, answers)[2], Standing::Diverged);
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
    assert_eq!(decide(&[2]), Err(Obstacle::CannotCommit(1).into()));
}

#[test]
fn consent_needs_a_failover_that_was_watched_or_made_here() {
    let has_consent = |old: Option<Answer>, now, is_chosen| {
        let nodes = cluster([old, Some(primary(&[100], 110)), None]);
        let mut record = record("", &[]);
        record.note_time(now);
        record.give_consent(&nodes, 1, is_chosen);
        record.consent(&nodes[0], &nodes) == Some(Consent { timeline: 1, was_primary: true })
    };
    let running = || Some(primary(&[], 120));
    assert!(has_consent(None, 11, false));
    assert!(has_consent(running(), 11, true));
    assert!(!has_consent(running(), 11, false));
    // After an outage.
    assert!(has_consent(None, 99, true));
    assert!(!has_consent(None, 99, false));
    assert!(!has_consent(running(), 99, true));
}
