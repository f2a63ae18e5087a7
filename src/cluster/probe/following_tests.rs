//! Tests of standbys that lose their primary, and of primaries that return or are replaced.

use super::tests::{RULES, chosen, failed, node, on_timeline, standby_of, texts, with_status};
use super::*;
use base::sys::clock::from_unix_seconds as unix_time;

/// A standby without a WAL receiver, as after the death of its primary.
fn alone() -> Reply {
    Reply::Answered(Answer { in_recovery: true, is_receiving: Some(false), ..Answer::default() })
}

/// A standby that streams on this timeline from a server with an unknown address.
fn receiving(timeline: u32) -> Reply {
    let is_receiving = Some(true);
    let timeline = Some(timeline);
    Reply::Answered(Answer { in_recovery: true, is_receiving, timeline, ..Answer::default() })
}

fn diverged(findings: &Findings) -> Vec<NodeId> {
    findings.probes.iter().filter(|(_, probe)| probe.diverged).map(|(id, _)| *id).collect()
}

#[test]
fn standbys_that_do_not_follow_the_primary_are_found() {
    let primary = || node(1, on_timeline(2));
    let cases = [
        ("streams from the primary", vec![node(2, standby_of(1))], vec![]),
        ("no WAL receiver", vec![node(2, alone())], vec![2]),
        ("cascade", vec![node(2, standby_of(1)), node(3, standby_of(2))], vec![]),
        ("cascade without its first part", vec![node(2, alone()), node(3, standby_of(2))], vec![2, 3]),
        ("streams in a circle", vec![node(2, standby_of(3)), node(3, standby_of(2))], vec![2, 3]),
        ("unknown server, timeline of the primary", vec![node(2, receiving(2))], vec![]),
        ("unknown server, old timeline", vec![node(2, receiving(1))], vec![2]),
        (
            "old primary that is detached",
            vec![with_status(NodeStatus::Down, 0, on_timeline(1)), node(2, standby_of(0))],
            vec![0, 2],
        ),
        (
            "nothing is known",
            vec![node(2, Reply::Answered(Answer { in_recovery: true, ..Answer::default() }))],
            vec![],
        ),
        ("does not answer", vec![node(2, failed())], vec![]),
    ];
    for (name, others, expected) in cases {
        let asked: Vec<CheckedNode> = std::iter::once(primary()).chain(others).collect();
        let found = Tracker::default().round(&asked, Some(1), &RULES, unix_time(1));
        assert_eq!(diverged(&found), expected, "{name}");
        let unknown = found.probes.iter().filter(|(id, _)| expected.contains(id));
        unknown
            .for_each(|(_, probe)| assert_eq!((probe.lag_bytes, probe.lag_micros), (None, None), "{name}"));
    }
    let service = CheckedNode { backend: Backend { always_primary: true, ..primary().backend }, ..primary() };
    let nodes = [service, node(2, alone()), node(3, receiving(2)), node(4, receiving(1))];
    assert_eq!(diverged(&Tracker::default().round(&nodes, Some(1), &RULES, unix_time(1))), [4]);
}

/// Between the death of the primary and the promotion there are no commits that a standby could lack.
#[test]
fn standbys_lose_their_reads_only_to_a_new_primary() {
    let mut tracker = Tracker::default();
    let mut round = |first: Reply, second: Reply, third: Reply, current| {
        let found =
            tracker.round(&[node(0, first), node(1, second), node(2, third)], current, &RULES, unix_time(1));
        let events: Vec<String> = found.events.iter().map(|event| event.new.clone()).collect();
        let warnings =
            texts(&found).iter().filter(|text| text.contains("does not follow the primary")).count();
        (diverged(&found), events, warnings)
    };
    assert_eq!(round(on_timeline(1), standby_of(0), standby_of(0), Some(0)), (vec![], vec![], 0));
    assert_eq!(round(failed(), alone(), alone(), Some(0)), (vec![], vec![], 0));
    assert_eq!(round(failed(), alone(), alone(), None), (vec![], vec![], 0));
    let lost = (vec![2], vec!["not following".to_owned()], 1);
    // A node that does not answer now followed the old primary at best.
    assert_eq!(round(failed(), on_timeline(2), Reply::TimedOut, None).0, [0, 2]);
    assert_eq!(round(failed(), on_timeline(2), alone(), Some(1)).0, [0, 2], "told before");
    assert_eq!(round(failed(), on_timeline(2), Reply::TimedOut, Some(1)).0, [0, 2], "as seen last");
    assert_eq!(round(failed(), on_timeline(2), standby_of(1), Some(1)).1, ["following"]);
    round(failed(), on_timeline(2), alone(), Some(1));
    let again = round(failed(), on_timeline(2), alone(), Some(1));
    assert_eq!((again.1, again.2), (lost.1, lost.2));
}

#[test]
fn crash_of_the_primary_within_a_round_leaves_the_reads() {
    let mut tracker = Tracker::default();
    let mut round = |first: Reply, second: Reply, third: Reply| {
        diverged(&tracker.round(
            &[node(0, first), node(1, second), node(2, third)],
            Some(0),
            &RULES,
            unix_time(1),
        ))
    };
    assert_eq!(round(on_timeline(1), standby_of(0), standby_of(0)), [0; 0]);
    assert_eq!(round(on_timeline(1), standby_of(0), alone()), [0; 0]);
    assert_eq!(round(on_timeline(1), alone(), alone()), [2]);
    assert_eq!(round(failed(), alone(), alone()), [2], "the primary has outlived only the first stop");
}

#[test]
fn replaced_primary_loses_its_role() {
    let down = |reply| with_status(NodeStatus::Down, 2, reply);
    // Expected primary right after the promotion of node 1, and later.
    let cases = [
        ("the standby follows the new one", vec![node(2, standby_of(1))], [1, 1]),
        ("known by its timeline only", vec![node(2, receiving(2))], [1, 1]),
        ("one of two is late", vec![node(2, standby_of(1)), node(3, alone())], [1, 1]),
        ("one of two follows the old one", vec![node(2, standby_of(1)), node(3, standby_of(0))], [0, 0]),
        ("promoted by mistake", vec![node(2, standby_of(0))], [0, 0]),
        ("a detached standby follows the old one", vec![down(standby_of(0))], [0, 0]),
        ("the standby hangs", vec![node(2, Reply::TimedOut)], [0, 0]),
        ("the standby needs pg_rewind", vec![node(2, alone())], [1, 0]),
        ("no other standby", vec![], [1, 0]),
        ("the other standby is detached and dead", vec![down(failed())], [1, 0]),
    ];
    for (name, others, expected) in cases {
        let two = vec![node(0, on_timeline(1)), node(1, on_timeline(2))];
        let asked: Vec<CheckedNode> = two.into_iter().chain(others).collect();
        let found = [&[1][..], &[]].map(|promoted| chosen(&asked, Some(0), promoted).primary);
        assert_eq!(found, expected.map(Some), "{name}");
        assert_eq!(
            chosen(&asked, Some(1), &[]).primary,
            Some(1),
            "{name}: a returning primary gets no writes"
        );
    }
}

/// A second primary that exists for a long time must not win when the standbys of the first one fail.
#[test]
fn promotion_is_recent_for_a_minute() {
    for (now, expected) in [(160, Some(Some(1))), (161, None)] {
        let mut tracker = Tracker::default();
        let mut round = |second, third, now| {
            let asked = [node(0, on_timeline(1)), node(1, second), node(2, third)];
            tracker.round(&asked, Some(0), &RULES, now).new_primary
        };
        assert_eq!(round(standby_of(0), standby_of(0), unix_time(100)), None);
        assert_eq!(round(on_timeline(2), standby_of(0), unix_time(101)), None);
        assert_eq!(round(on_timeline(2), alone(), unix_time(now)), expected);
    }
}

#[test]
fn returned_primary_is_found() {
    let down = |reply| with_status(NodeStatus::Down, 0, reply);
    let cases = [
        ("its standbys follow it", vec![down(on_timeline(1)), node(1, standby_of(0))], None, Some(0)),
        (
            "one of them does not yet",
            vec![down(on_timeline(1)), node(1, standby_of(0)), node(2, alone())],
            None,
            Some(0),
        ),
        ("none follows it yet", vec![down(on_timeline(1)), node(1, alone())], None, None),
        ("it is alone", vec![down(on_timeline(1)), node(1, failed())], None, Some(0)),
        ("another one was promoted", vec![down(on_timeline(1)), node(1, on_timeline(2))], None, None),
        (
            "the former primary runs, too",
            vec![
                down(on_timeline(2)),
                with_status(NodeStatus::Down, 1, on_timeline(1)),
                node(2, standby_of(0)),
            ],
            None,
            Some(0),
        ),
        (
            "two on one timeline",
            vec![down(on_timeline(1)), with_status(NodeStatus::Down, 1, on_timeline(1))],
            None,
            None,
        ),
        ("there is a primary", vec![down(on_timeline(1)), node(1, failed())], Some(1), None),
        ("a standby knows a newer timeline", vec![down(on_timeline(1)), node(1, receiving(2))], None, None),
        ("still down", vec![down(failed()), node(1, alone())], None, None),
        ("in use", vec![node(0, on_timeline(1)), node(1, alone())], None, None),
    ];
    for (name, asked, current, expected) in cases {
        let found = Tracker::default().round(&asked, current, &RULES, unix_time(1));
        assert_eq!(found.returned_primary, expected, "{name}");
    }
}

#[test]
fn dead_standbys_are_reported_after_some_seconds() {
    let mut tracker = Tracker::default();
    let mut dead = |primary: Reply, standby: Reply, now| {
        let asked = [node(0, primary), node(1, standby), node(2, failed())];
        let found = tracker.round(&asked, Some(0), &RULES, now);
        found.dead_standbys.into_iter().map(|(id, _)| id).collect::<Vec<_>>()
    };
    let ok = || on_timeline(1);
    let refused = || Reply::Refused("wrong password".to_owned());
    assert!(dead(ok(), failed(), unix_time(1)).is_empty());
    assert!(dead(ok(), failed(), unix_time(20)).is_empty(), "it may not have been started yet");
    assert!(dead(ok(), standby_of(0), unix_time(21)).is_empty());
    assert!(dead(ok(), failed(), unix_time(22)).is_empty());
    assert!(dead(ok(), failed(), unix_time(36)).is_empty());
    assert_eq!(dead(ok(), failed(), unix_time(37)), [1]);
    assert!(dead(ok(), failed(), unix_time(38)).is_empty());
    assert_eq!(dead(ok(), failed(), unix_time(52)), [1], "repeated, as the request may have been refused");
    assert!(dead(ok(), refused(), unix_time(70)).is_empty(), "the server is running");
    assert!(dead(failed(), failed(), unix_time(71)).is_empty());
    assert!(dead(failed(), failed(), unix_time(90)).is_empty(), "the network of this host may have failed");
}

/// It followed another node before the failure, too.
#[test]
fn outdated_standby_does_not_delay_the_return_of_the_primary() {
    let mut tracker = Tracker::default();
    let mut round = |status, reply, current| {
        let asked = [with_status(status, 0, reply), node(1, alone())];
        tracker.round(&asked, current, &RULES, unix_time(1)).returned_primary
    };
    assert_eq!(round(NodeStatus::Up, on_timeline(2), Some(0)), None);
    assert_eq!(round(NodeStatus::Down, failed(), None), None);
    assert_eq!(round(NodeStatus::Down, on_timeline(2), None), Some(0));
}

/// Sessions then find the primary with their own logins.
#[test]
fn refused_logins_count_like_missing_ones() {
    let refused = || Reply::Refused("wrong password".to_owned());
    let primary = |replies: [Reply; 3], current| {
        let asked = replies.into_iter().enumerate().map(|(id, reply)| node(id, reply)).collect::<Vec<_>>();
        let found = Tracker::default().round(&asked, current, &RULES, unix_time(1));
        found.new_primary.unwrap_or(current)
    };
    assert_eq!(primary([refused(), refused(), refused()], None), Some(0));
    assert_eq!(primary([failed(), refused(), refused()], None), Some(1));
    assert_eq!(primary([refused(), refused(), refused()], Some(2)), Some(2));
    assert_eq!(primary([refused(), on_timeline(1), refused()], None), Some(1));
    assert_eq!(primary([failed(), failed(), failed()], None), None, "the servers may be starting");
}

#[test]
fn returned_primary_with_a_newer_timeline_was_promoted() {
    for (timeline, is_latest) in [(2, false), (3, true)] {
        let mut tracker = Tracker::default();
        let down = |reply| with_status(NodeStatus::Down, 1, reply);
        tracker.round(&[node(0, on_timeline(2)), down(failed())], Some(0), &RULES, unix_time(1));
        let found =
            tracker.round(&[node(0, failed()), down(on_timeline(timeline))], None, &RULES, unix_time(2));
        assert_eq!((found.returned_primary, found.is_returned_latest), (Some(1), is_latest));
    }
}

/// Node 0 is a provider's address for writers, and node 1 that for readers.
#[test]
fn address_for_writers_returns_after_that_for_readers_was_the_primary() {
    let mut tracker = Tracker::default();
    let writers = |reply| with_status(NodeStatus::Down, 0, reply);
    tracker.round(&[node(0, on_timeline(1)), node(1, standby_of(0))], Some(0), &RULES, unix_time(1));
    tracker.round(&[writers(failed()), node(1, on_timeline(2))], None, &RULES, unix_time(2));
    for now in [3, 4] {
        tracker.round(&[writers(on_timeline(2)), node(1, on_timeline(2))], Some(1), &RULES, unix_time(now));
    }
    let found = tracker.round(&[writers(on_timeline(2)), node(1, standby_of(0))], None, &RULES, unix_time(5));
    assert_eq!((found.returned_primary, found.is_returned_latest), (Some(0), true));
}

/// An operator has named a standby as the new primary.
#[test]
fn last_primary_returns_as_the_latest_one() {
    let mut tracker = Tracker::default();
    tracker.round(&[node(0, on_timeline(2)), node(1, standby_of(0))], Some(0), &RULES, unix_time(1));
    let detached = with_status(NodeStatus::Down, 0, on_timeline(2));
    assert!(
        tracker.round(&[detached, node(1, standby_of(0))], None, &RULES, unix_time(2)).is_returned_latest
    );
}

/// Node 0 was replaced by node 1, which has failed, and node 2 has its writes.
#[test]
fn attached_former_primary_does_not_replace_the_last_one() {
    let mut tracker = Tracker::default();
    let former = || on_timeline(1);
    let before =
        [with_status(NodeStatus::Down, 0, former()), node(1, on_timeline(2)), node(2, standby_of(1))];
    tracker.round(&before, Some(1), &RULES, unix_time(1));
    let mut round = |nodes: Vec<CheckedNode>, now| tracker.round(&nodes, None, &RULES, now).new_primary;
    assert_eq!(round(vec![node(0, former()), node(1, failed()), node(2, alone())], unix_time(2)), None);
    assert_eq!(round(vec![node(0, former()), node(1, failed()), node(2, standby_of(0))], unix_time(3)), None);
    let alone = [node(0, former()), node(1, failed())];
    assert_eq!(tracker.round(&alone, None, &RULES, unix_time(4)).new_primary, None);
    tracker.accept(0, unix_time(5));
    assert_eq!(tracker.round(&alone, None, &RULES, unix_time(5)).new_primary, Some(Some(0)));
}

#[test]
fn primary_that_is_promoted_again_counts_as_new() {
    let mut tracker = Tracker::default();
    let before = [node(0, on_timeline(1)), node(1, standby_of(0)), node(2, standby_of(0))];
    tracker.round(&before, Some(0), &RULES, unix_time(1));
    let after = [node(0, on_timeline(2)), node(1, alone()), node(2, Reply::TimedOut)];
    assert_eq!(diverged(&tracker.round(&after, None, &RULES, unix_time(2))), [1, 2]);
}

#[test]
fn detached_node_is_not_chosen_for_its_standbys() {
    let detached = with_status(NodeStatus::Down, 0, on_timeline(1));
    let nodes = [detached, node(1, standby_of(0)), node(2, on_timeline(2)), node(3, on_timeline(2))];
    assert_eq!(chosen(&nodes, None, &[]).primary, None);
}
