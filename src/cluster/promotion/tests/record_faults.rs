//! Tests of records that are old, missing, or from the store.

use std::time::Duration;

use super::*;

fn after_failover() -> Record {
    let mut record = record("", &[]);
    record.note_primary(&cluster([None, Some(primary(&[100], 200)), None]), 1, unix_time(20));
    record
}

fn at_100(name: &str) -> Option<Answer> {
    Some(standby(name, &[], 100))
}

#[test]
fn position_expires_only_in_unwatched_time() {
    let after = |rounds: &[u64], seen: Option<Answer>| {
        let mut record = record("", &[]);
        let mut nodes = cluster([None, seen]);
        nodes.iter_mut().filter(|it| it.answer().is_none()).for_each(|it| it.reply = Reply::TimedOut);
        rounds.iter().for_each(|now| record.note_round(&nodes, unix_time(*now)));
        elect(&Record::parse(&record.to_bytes()).unwrap(), at_100("a"), None)
    };
    let hour: Vec<u64> = (11..3600).collect();
    for rounds in [&hour[..], &[15], &[11, 70]] {
        assert_eq!(after(rounds, at_100("a")), Ok(1));
    }
    for rounds in [&[16][..], &[16, 17], &[11, 72], &[1]] {
        assert_eq!(after(rounds, at_100("a")), Err(RefusalReason::Unwatched), "{rounds:?}");
    }
    assert_eq!(after(&hour, None), Err(RefusalReason::Unwatched), "cut off from all servers");
}

#[test]
fn unreliable_record_does_not_prove_that_the_primary_stayed_down() {
    let mut record = record("", &[]);
    record.note_round(&cluster([None, at_100("a"), at_100("b")]), unix_time(11));
    record.note_time(unix_time(40));
    assert_eq!(elect(&record, at_100("a"), at_100("b")), Ok(1));
    record.distrust();
    assert_eq!(elect(&record, at_100("a"), at_100("b")), Err(RefusalReason::Unwatched));
}

#[test]
fn old_list_of_synchronous_standbys_proves_less() {
    let mut record = record("a", &["a"]);
    record.note_time(unix_time(100));
    assert_eq!(elect(&record, at_100("a"), None), Err(RefusalReason::NoQuorum { nodes: vec![2], others: 0 }));
    assert_eq!(elect(&record, at_100("a"), at_100("b")), Ok(1));
    record.note_time(unix_time(1000));
    assert_eq!(elect(&record, at_100("a"), at_100("b")), Err(RefusalReason::Unwatched));
    assert_eq!(elect(&record, Some(primary(&[150], 200)), Some(standby("b", &[150], 200))), Ok(1));
}

#[test]
fn replaced_server_is_remembered_while_it_is_no_node() {
    let mut record = after_failover();
    record.note_time(unix_time(1 << 40));
    record.note_rivals(&cluster([None, Some(primary(&[100], 200))])[1..], &Assessment::default(), Some(1));
    assert!(record.is_pointed_at_former(&standby("b", &[], 100)));
}

#[test]
fn servers_prove_the_primary_without_a_reliable_record() {
    use TimelineState::{Primary, Unproven};
    let old = || Some(primary(&[], 100));
    let new = || Some(primary(&[100], 200));
    let follower = || at_100("a").map(|it| streaming(0, it));
    let restored = Record::parse(&record("", &[]).to_bytes()).unwrap();
    let mut unreliable = restored.clone();
    unreliable.distrust();
    for record in [&Record::default(), &unreliable] {
        assert_eq!(timeline_states(record, [old()])[0], Primary);
        assert_eq!(timeline_states(record, [old(), at_100("a")])[0], Primary);
        assert_eq!(timeline_states(record, [old(), follower(), None])[0], Unproven);
        assert_eq!(timeline_states(record, [old(), None])[0], Unproven);
        assert_eq!(timeline_states(record, [old(), follower(), None, None])[0], Unproven);
        assert!(!timeline_states(record, [old(), follower(), new()]).contains(&Primary));
        assert!(!timeline_states(record, [old(), new()]).contains(&Primary));
        assert_eq!(
            assess(&cluster([old(), None]), record, Context::default()).timeline_state(0),
            Primary,
            "scripts"
        );
    }
    assert_eq!(elect(&Record::default(), old(), at_100("b")), Err(RefusalReason::Unproven(1)));
    let past_fork = Some(standby("b", &[], 101));
    assert_eq!(timeline_states(&Record::default(), [new(), past_fork])[0], Unproven, "it may be an accident");
}

#[test]
fn server_that_another_instance_may_have_used_is_not_passed_over() {
    let mut record = record("ANY 1 (a, b)", &["a", "b"]);
    let promoted = || Some(primary(&[90], 200));
    assert_eq!(elect(&record, promoted(), at_100("b")), Ok(2));
    record.note_time(unix_time(100));
    let result = elect(&record, promoted(), at_100("b"));
    assert!(matches!(result, Err(RefusalReason::Forked(_))), "{result:?}");
}

/// Returns the record that a process finds which starts at this second.
fn restored_at(record: &Record, now: u64) -> Record {
    let mut restored = Record::parse(&record.to_bytes()).unwrap();
    restored.note_time(unix_time(now));
    restored
}

#[test]
fn restored_record_needs_a_witness_after_a_long_break() {
    use TimelineState::{Primary, Unproven};
    let old = || Some(primary(&[], 100));
    let new = || Some(primary(&[100], 200));
    let mut record = record("", &[]);
    let brief = restored_at(&record, 18);
    let long = restored_at(&record, 100);
    assert_eq!(timeline_states(&brief, [old(), None, None])[0], Primary);
    assert_eq!(timeline_states(&brief, [old(), new(), None])[0], Primary, "an interrupted promotion");
    assert_eq!(timeline_states(&long, [old(), None, None])[0], Unproven);
    assert_eq!(timeline_states(&long, [old(), at_100("a"), None])[0], Unproven);
    assert_eq!(timeline_states(&long, [old(), at_100("a").map(|it| streaming(0, it)), None])[0], Primary);
    assert_eq!(
        timeline_states(&long, [old(), new(), at_100("b")]),
        [Unproven, Unproven, TimelineState::Standby]
    );
    let synchronous = new().map(|it| Answer { synchronous_standby_names: "b".to_owned(), ..it });
    assert_eq!(timeline_states(&long, [old(), synchronous, at_100("b")])[0], Primary, "it has no commit");
    record.note_primary(&cluster([old(), None, None]), 0, unix_time(11));
    assert_eq!(timeline_states(&restored_at(&record, 100), [old(), None, None])[0], Primary);
}

#[test]
fn servers_prove_a_primary_that_was_promoted_again_unwatched() {
    let spare = restored_at(&record("", &[]), 100);
    let again = || Some(primary(&[100, 150], 200));
    let follower = || Some(streaming(0, standby("b", &[100, 150], 200)));
    let former = standby("a", &[100], 150);
    assert_eq!(timeline_states(&spare, [again(), Some(former), follower()])[0], TimelineState::Primary);
    assert_eq!(timeline_states(&spare, [again(), None, follower()])[0], TimelineState::Unproven);
    let sibling = Some(standby("a", &[100, 160], 300));
    assert_ne!(timeline_states(&spare, [again(), sibling, follower()])[0], TimelineState::Primary);
}

#[test]
fn former_primary_is_not_promoted_on_an_outdated_record_while_a_node_is_silent() {
    let elect = |record: &Record, third: Option<Answer>| {
        let nodes = cluster([at_100("old"), at_100("a"), third]);
        let policy = Policy {
            is_only_instance: false,
            max_loss_bytes: 0,
            max_loss_time: Duration::ZERO,
            is_sole_promoter: true,
            repoints: true,
        };
        Election {
            nodes: &nodes,
            record,
            policy,
            detached: &[],
            preferred: None,
            abandoned: &[],
            is_final: false,
        }
        .decide()
        .map(drop)
        .map_err(|it| it.reason)
    };
    let mut watched = record("", &[]);
    let spare = restored_at(&watched, 100);
    assert_eq!(elect(&watched, None), Ok(()));
    watched.note_primary(&cluster([Some(primary(&[], 100)), at_100("a"), None]), 0, unix_time(11));
    assert_eq!(elect(&restored_at(&watched, 100), None), Err(RefusalReason::Unwatched), "silent before");
    assert_eq!(elect(&spare, None), Err(RefusalReason::Unwatched));
    assert_eq!(elect(&spare, at_100("b")), Ok(()));
}

#[test]
fn known_rival_that_answers_as_a_standby_stops_no_election() {
    let mut record = record("", &[]);
    let nodes = cluster([Some(primary(&[], 100)), at_100("a"), Some(primary(&[90], 95))]);
    let context = Context { current: Some(0), is_sole_promoter: true, ..Context::default() };
    record.note_rivals(&nodes, &assess(&nodes, &record, context), Some(0));
    assert_eq!(elect(&record, at_100("a"), Some(standby("b", &[90], 95))), Ok(1));
}

#[test]
fn only_an_unwatched_fork_with_a_follower_stops_the_writes() {
    let old = || Some(primary(&[], 130));
    let new = || Some(primary(&[100], 200));
    let follower = || Some(streaming(1, standby("b", &[100], 200)));
    let context = Context { current: Some(0), is_sole_promoter: true, ..Context::default() };
    let round = |record: &mut Record, answers: [Option<Answer>; 3]| {
        let nodes = cluster(answers);
        let assessment = assess(&nodes, record, context);
        record.note_rivals(&nodes, &assessment, Some(0));
        [0, 1].map(|id| assessment.timeline_state(id))
    };
    let mut watched = record("", &[]);
    round(&mut watched, [old(), at_100("a"), at_100("b")]);
    let mut spare = restored_at(&watched, 100);
    spare.note_primary(&cluster([old(), None, None]), 0, unix_time(100));
    assert_eq!(
        round(&mut watched, [old(), new(), follower()]),
        [TimelineState::Primary, TimelineState::Ahead]
    );
    assert_eq!(round(&mut spare, [old(), new(), None]), [TimelineState::Primary, TimelineState::Unproven]);
    assert_eq!(round(&mut spare, [old(), new(), follower()]), [TimelineState::Unproven; 2]);
    assert_eq!(round(&mut spare, [old(), None, None])[0], TimelineState::Unproven);
    spare.end_disputes(&cluster([old(), new(), follower()]));
    assert_eq!(
        round(&mut spare, [old(), new(), follower()]),
        [TimelineState::Primary, TimelineState::Diverged]
    );
}

#[test]
fn merge_keeps_the_later_primary_and_the_better_watch() {
    let nodes = cluster([None, at_100("a"), None]);
    let backends: Vec<_> = nodes.iter().map(|it| it.backend.clone()).collect();
    let merge = |own: &Record, stored: &Record| {
        let mut merged = own.clone();
        merged.merge(stored, &backends, unix_time(21));
        merged
    };
    let old = record("", &[]);
    let new = after_failover();
    let mut watched = record("", &[]);
    for merged in [merge(&old, &new), merge(&new, &old), merge(&Record::default(), &new)] {
        assert!(!merged.differs_in_roles(&new));
    }
    (11..21).for_each(|now| watched.note_round(&nodes, unix_time(now)));
    for merged in [merge(&old, &watched), merge(&watched, &old)] {
        assert_eq!(elect(&merged, at_100("a"), None), Ok(1));
    }
    assert_eq!(elect(&merge(&Record::default(), &old), at_100("a"), None), Err(RefusalReason::Unwatched));
}

#[test]
fn new_leader_stores_nothing_before_it_has_read() {
    let mut stored = None;
    let offers = [("a", 0, true), ("b", 0, false), ("a", 1, true), ("b", 1, true), ("a", 1, false)];
    for (revision, (leader, epoch, is_stored)) in (1..).zip(offers) {
        SharedRecord { record: after_failover(), epoch, revision, writer: String::new() }
            .store(&mut stored, leader);
        assert_eq!(stored.as_ref().unwrap().revision == revision, is_stored, "{revision}");
    }
}

#[test]
fn known_rival_stops_no_election_after_a_power_failure() {
    let mut record = record("", &[]);
    let context = Context { is_sole_promoter: true, ..Context::default() };
    let nodes = cluster([Some(primary(&[], 100)), at_100("a"), Some(primary(&[90], 95))]);
    record.note_rivals(&nodes, &assess(&nodes, &record, context), Some(0));
    let mut record = restored_at(&record, 100);
    let rival = || Some(standby("b", &[90], 95));
    let nodes = cluster([None, at_100("a"), rival()]);
    record.note_rivals(&nodes, &assess(&nodes, &record, context), None);
    assert_eq!(elect_among(&record, [at_100("old"), at_100("a"), rival()]), Ok(0));
    assert_eq!(elect_among(&record, [Some(primary(&[], 100)), at_100("a"), rival()]), Ok(0));
    let with = |other| elect_among(&record, [at_100("old"), other, rival()]);
    assert_eq!(with(None), Err(RefusalReason::LaterTimeline(2)));
    let result = with(Some(standby("a", &[90], 95)));
    assert!(matches!(result, Err(RefusalReason::Forked(_))), "{result:?}");
    record.distrust();
    let result = elect_among(&record, [at_100("old"), at_100("a"), rival()]);
    assert!(matches!(result, Err(RefusalReason::Forked(_))), "{result:?}");
}

#[test]
fn later_timeline_with_the_wal_of_all_nodes_is_elected() {
    let watched = record("", &[]);
    let mut disputed = restored_at(&watched, 100);
    disputed.note_dispute(&cluster([None, Some(primary(&[100], 200))])[1]);
    let later = || Some(standby("a", &[100], 200));
    for record in [&watched, &disputed] {
        let with = |third| elect_among(record, [at_100("old"), later(), third]);
        assert_eq!(with(at_100("b")), Ok(1));
        assert_eq!(with(Some(primary(&[100, 200], 300))), Ok(2));
        assert!(matches!(with(None), Err(RefusalReason::LaterTimeline(1) | RefusalReason::Forked(_))));
        assert_eq!(with(at_100("b").map(|it| streaming(0, it))), Err(RefusalReason::StillStreaming(2)));
    }
    assert_eq!(elect_among(&disputed, [at_100("old"), Some(primary(&[100], 200)), at_100("b")]), Ok(1));
}

#[test]
fn later_timeline_that_may_lack_commits_is_a_fork() {
    let spare = restored_at(&record("", &[]), 100);
    for third in [
        standby("b", &[], 101),
        standby("b", &[100], 150),
        standby("b", &[100, 199], 300),
        Answer { history: None, ..standby("b", &[100, 200], 300) },
    ] {
        let result = elect_among(&spare, [at_100("old"), Some(standby("a", &[100], 200)), Some(third)]);
        assert!(matches!(result, Err(RefusalReason::Forked(_))), "{result:?}");
    }
}

#[test]
fn unused_timeline_yields_to_the_wal_of_the_old_primary() {
    let answers = || [Some(standby("old", &[], 120)), Some(standby("a", &[100], 200)), at_100("b")];
    let watched = record("", &[]);
    assert_eq!(elect_among(&watched, answers()), Ok(0));
    assert!(matches!(elect_among(&restored_at(&watched, 100), answers()), Err(RefusalReason::Forked(_))));
}

#[test]
fn later_timeline_that_cannot_win_is_shown_as_a_fork() {
    let spare = restored_at(&record("", &[]), 100);
    let mut nodes = cluster([at_100("old"), at_100("a"), Some(primary(&[100], 200))]);
    nodes[2].backend.priority = 0;
    let sides = ForkSides::of(&nodes[0], &nodes[2]);
    assert_eq!(election(&spare, &nodes).decide(), Err(RefusalReason::Forked(sides).into()));
}

#[test]
fn fork_without_a_record_gets_no_recommendation() {
    let nodes = cluster([Some(primary(&[], 100)), at_100("a"), Some(standby("b", &[20], 30))]);
    let sides = ForkSides::of(&nodes[0], &nodes[2]);
    assert_eq!(election(&Record::default(), &nodes).decide(), Err(RefusalReason::Forked(sides).into()));
}
