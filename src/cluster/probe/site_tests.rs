//! Tests of the rules for a file of pgpool-II: drills, replaced primaries, and timelines that the login cannot see.

use super::tests::{RULES, failed, node, on_timeline};
use super::*;
use base::sys::clock::from_unix_seconds as unix_time;

fn standby(sender: Option<NodeId>) -> Reply {
    Reply::Answered(Answer {
        in_recovery: true,
        is_receiving: Some(sender.is_some()),
        upstream: sender.map(|id| Upstream { host: format!("host{id}"), port: 5432 }),
        ..Answer::default()
    })
}

/// Evaluates the rounds, and returns the last primary and findings.
fn run(rounds: impl IntoIterator<Item = Vec<Reply>>) -> (Option<NodeId>, Findings) {
    let mut tracker = Tracker::default();
    let mut primary = None;
    let mut findings = Findings::default();
    for (now, replies) in (1..).zip(rounds) {
        let nodes: Vec<_> = replies.into_iter().enumerate().map(|(id, reply)| node(id, reply)).collect();
        findings = tracker.round(&nodes, primary, &Rules { defers_to_site: true, ..RULES }, unix_time(now));
        primary = findings.new_primary.unwrap_or(primary);
    }
    (primary, findings)
}

#[test]
fn promotion_is_a_drill_unless_the_primary_was_away() {
    let sound = || vec![on_timeline(1), standby(Some(0))];
    let both = || vec![on_timeline(1), on_timeline(2)];
    let away = || vec![failed(), standby(None)];
    for (name, rounds, expected) in [
        ("drill", vec![sound(), both(), both()], 0),
        ("away", vec![sound(), away(), both()], 1),
        ("hung", vec![sound(), vec![Reply::TimedOut, standby(Some(0))], both()], 1),
        ("away long before", vec![sound(), away(), sound(), both()], 0),
        ("slow afterwards", vec![sound(), both(), vec![Reply::TimedOut, on_timeline(2)], both()], 0),
        ("stopped afterwards", vec![sound(), both(), vec![failed(), on_timeline(2)]], 1),
    ] {
        assert_eq!(run(rounds).0, Some(expected), "{name}");
    }
}

#[test]
fn promotion_is_a_drill_unless_other_standbys_have_left() {
    for (before, after, expected) in [(0, Some(0), 0), (0, Some(1), 1), (0, None, 1), (1, Some(1), 0)] {
        let sound = vec![on_timeline(1), standby(Some(0)), standby(Some(before))];
        let promoted = vec![on_timeline(1), on_timeline(2), standby(after)];
        assert_eq!(run([sound, promoted]).0, Some(expected), "{before} {after:?}");
    }
}

#[test]
fn replaced_primary_may_return_only_without_its_successor() {
    let refused = Reply::Refused("too many connections".to_owned());
    for (successor, expected) in
        [(on_timeline(2), false), (Reply::TimedOut, false), (refused, false), (failed(), true)]
    {
        let rounds = [
            vec![on_timeline(1), standby(Some(0))],
            vec![failed(), on_timeline(2)],
            vec![on_timeline(1), successor],
        ];
        let (primary, findings) = run(rounds);
        assert_eq!(primary, Some(1));
        assert_eq!(findings.report.unwrap().may_rivals_return, expected);
    }
}

#[test]
fn positions_tell_whether_a_standby_follows() {
    let primary = |timeline, senders, flushed| {
        let replicas = vec![Replica::default(); senders];
        Reply::Answered(Answer {
            timeline: Some(timeline),
            flushed: Some(flushed),
            replicas,
            ..Answer::default()
        })
    };
    let hidden = |received| {
        Reply::Answered(Answer {
            in_recovery: true,
            is_receiving: Some(true),
            timeline: Some(1),
            may_have_later_timeline: true,
            received: Some(received),
            ..Answer::default()
        })
    };
    // Senders of the new and of the old primary; the positions of the new primary and of the standby in each round.
    for (name, [new, old], positions, gets_reads) in [
        ("idle", [1, 0], vec![(100, 100)], true),
        ("no sender", [0, 0], vec![(100, 100)], false),
        ("busy", [1, 0], vec![(100, 90), (200, 210), (300, 290), (400, 390)], true),
        ("passed by", [1, 0], vec![(100, 200), (200, 200), (300, 200), (400, 200)], false),
        ("ahead", [1, 0], vec![(100, 300), (200, 400), (300, 500), (400, 600)], false),
        ("fits both primaries", [1, 1], vec![(100, 100)], false),
        ("both are busy", [1, 1], vec![(100, 90), (200, 210), (300, 290), (400, 390)], false),
    ] {
        let round =
            |(flushed, received)| vec![primary(2, new, flushed), hidden(received), primary(1, old, flushed)];
        let first = vec![primary(2, 0, 1), hidden(0), failed()];
        let (_, findings) = run(std::iter::once(first).chain(positions.into_iter().map(round)));
        assert_eq!(!findings.probes[1].1.diverged, gets_reads, "{name}");
    }
}

#[test]
fn standby_that_was_already_broken_ends_no_drill() {
    let sound = vec![on_timeline(1), standby(Some(0)), standby(None)];
    assert_eq!(run([sound, vec![on_timeline(1), on_timeline(2), standby(None)]]).0, Some(0));
}

#[test]
fn cascade_of_an_old_drill_moves_no_writes() {
    let drill = || vec![on_timeline(1), on_timeline(2), standby(Some(1))];
    let mut rounds = vec![vec![on_timeline(1), standby(Some(0)), standby(Some(1))]];
    rounds.extend(std::iter::repeat_with(drill).take(100));
    rounds.extend([vec![failed(), on_timeline(2), standby(Some(1))], drill()]);
    assert_eq!(run(rounds).0, Some(0));
}
