//! A primary that was restored or upgraded.

use super::*;
use TimelineState::{Parted, Primary, RolledBack, Standby};

/// A standby that reports streaming from node 0, with a checkpoint of this time.
fn follower(lsn: Lsn, checkpoint_time: u64) -> Option<Answer> {
    Some(Answer { checkpoint_time: Some(unix_time(checkpoint_time)), ..streaming(0, standby("a", &[], lsn)) })
}

/// Node 0 was found at position 50 at second 20, and pgbalancer has restarted.
fn rolled_back() -> Record {
    let mut record = record("", &[]);
    record.note_rollback(&cluster([Some(primary(&[], 50)), follower(100, 5), None]), true, unix_time(20));
    Record::parse(&record.to_bytes()).unwrap()
}

#[test]
fn rollback_lasts_until_all_standbys_are_rebuilt() {
    let mut record = rolled_back();
    for (one, two, expected) in [
        (follower(100, 5), follower(100, 5), [RolledBack, Standby, Standby]),
        (follower(200, 30), follower(100, 5), [RolledBack, RolledBack, Standby]),
        (follower(200, 30), follower(200, 30), [Primary, Standby, Standby]),
    ] {
        let answers = [Some(primary(&[], 200)), one, two];
        record.note_rollback(&cluster(answers.clone()), true, unix_time(40));
        assert_eq!(timeline_states(&record, answers), expected);
    }
    assert_eq!(elect(&rolled_back(), follower(100, 5), None), Err(RefusalReason::RolledBack(0)));
}

#[test]
fn standby_that_has_only_lagged_is_not_rebuilt() {
    for (checkpoint_time, expected) in [(5, RolledBack), (15, Primary)] {
        let mut record = record("", &[]);
        let answers = [Some(primary(&[], 50)), follower(50, checkpoint_time)];
        record.note_rollback(&cluster(answers.clone()), true, unix_time(20));
        assert_eq!(timeline_states(&record, answers)[0], expected);
    }
}

#[test]
fn older_data_is_used_alone_or_where_others_promote() {
    let record = record("", &[]);
    for restored in [primary(&[], 50), primary(&[50], 200)] {
        let answers = [Some(restored.clone()), follower(100, 5)];
        assert_eq!(timeline_states(&record, answers.clone())[0], RolledBack);
        assert_eq!(assess(&cluster(answers), &record, Context::default()).timeline_state(0), Primary);
        assert_eq!(timeline_states(&record, [Some(restored)]), [Primary]);
    }
}

#[test]
fn members_share_the_finding_and_its_end() {
    let answers = [Some(primary(&[], 60)), follower(100, 5), None];
    let nodes = cluster(answers.clone());
    let backends: Vec<_> = nodes.iter().map(|node| node.backend.clone()).collect();
    let mut leader = rolled_back();
    let mut member = record("", &[]);
    member.merge(&leader, &backends, unix_time(11));
    assert_eq!(timeline_states(&member, [Some(primary(&[], 200)), None, None])[0], RolledBack);
    leader.note_primary(&nodes, 0, unix_time(21));
    leader.merge(&member, &backends, unix_time(21));
    member.merge(&leader, &backends, unix_time(21));
    assert_eq!(timeline_states(&member, answers)[..2], [Primary, Parted]);
}

#[test]
fn only_an_upgrade_keeps_a_foreign_primary_from_its_failover() {
    let mut record = record("", &[]);
    record.primary.as_mut().unwrap().version = Some(15);
    let decide = |lsn, version| {
        let foreign = Answer { system_id: Some(8), version: Some(version), ..primary(&[], lsn) };
        elect_among(&record, [Some(foreign), Some(standby("a", &[], 100)), None])
    };
    assert_eq!(decide(200, 15), Err(RefusalReason::Upgraded(0)));
    assert_eq!(decide(5, 18), Err(RefusalReason::Upgraded(0)));
    assert_eq!(decide(5, 15), Ok(1), "the server has run initdb on an empty disk");
}

#[test]
fn member_without_a_store_keeps_the_finding_until_a_choice() {
    use crate::probe::{Rules, Tracker, tests::RULES};
    let rules = Rules { changes_servers: true, promotes_by_sql: true, is_sole_promoter: false, ..RULES };
    let mut tracker = Tracker::with_record(record("", &[]));
    for (now, lsn, current, expected) in [
        (11, 50, Some(0), RolledBack),
        (12, 200, Some(0), RolledBack),
        (13, 200, None, RolledBack),
        (14, 200, Some(0), Primary),
    ] {
        let findings = tracker.round(
            &cluster([Some(primary(&[], lsn)), follower(100, 5)]),
            current,
            &rules,
            unix_time(now),
        );
        assert_eq!(findings.probes[0].1.timeline_state, expected, "second {now}");
    }
}

#[test]
fn chosen_backup_of_an_earlier_timeline_reaches_the_members() {
    let mut member = record("", &[]);
    member.note_primary(&cluster([Some(primary(&[100], 200)), None]), 0, unix_time(11));
    let nodes = cluster([Some(primary(&[], 50)), None]);
    member.note_rollback(&nodes, true, unix_time(12));
    let mut leader = member.clone();
    leader.note_primary(&nodes, 0, unix_time(13));
    member.merge(&leader, &[nodes[0].backend.clone()], unix_time(13));
    assert!(!member.has_rollback());
    assert_eq!(member.recorded_timeline(), Some(1));
}

#[test]
fn finding_of_a_follower_ends_if_the_leader_has_missed_it() {
    let nodes = cluster([Some(primary(&[], 200)), None, None]);
    for (leader_saw_it_at, stays) in [(30, true), (100, false)] {
        let mut leader = record("", &[]);
        leader.note_primary(&nodes, 0, unix_time(leader_saw_it_at));
        let mut member = rolled_back();
        member.merge(&leader, &[nodes[0].backend.clone()], unix_time(leader_saw_it_at));
        assert_eq!(member.has_rollback(), stays, "second {leader_saw_it_at}");
    }
}
