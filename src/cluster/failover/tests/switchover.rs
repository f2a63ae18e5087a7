//! Result of a switchover, which is reported to the operator.

use super::*;

const SWITCHOVER: Request =
    Request::Promote { node: 2, switchover: true, gracefully: false, accepts_slot_loss: false };

/// Begins a switchover to node 2, up to the start of `failover_command`.
fn begun(mut rig: Rig) -> Rig {
    rig.ask(SWITCHOVER);
    rig.step(Input::TransactionsEnded);
    let lines = rig.step(Input::ReplayLag(Some(0)));
    assert_eq!(lines[lines.len() - 1], "> run fo 0 m=2 M=0 P=0");
    assert_eq!(rig.waiting.len(), 1, "the result is not known yet");
    rig
}

/// Lets the old primary answer, as it still does after a failed script.
fn assert_unchanged(rig: &mut Rig, lines: &[String], why: &str) {
    let text = format!("switchover to node 2 failed: {why}");
    let expected = [
        format!("WARNING: {text}; attaching node 0 again"),
        "> node 0 Waiting".to_owned(),
        "> file".to_owned(),
    ];
    assert!(lines.windows(3).any(|part| part == expected), "{lines:?}");
    assert_eq!((rig.refusal(), rig.waiting.len()), (text.as_str(), 0));
    assert_eq!((rig.manager.hold(), rig.manager.primary()), (QueryHold::Writes, None), "not confirmed yet");
    let lines = rig.ask(Request::Primary { node: Some(0) });
    assert_eq!(lines[lines.len() - 1], "> hold Nothing");
    assert_eq!((rig.statuses(), rig.manager.primary()), (vec![Waiting, Up, Up], Some(0)));
    assert!(!rig.manager.is_busy(), "the standbys still follow node 0");
}

#[test]
fn switchover_succeeds_when_the_node_is_the_primary() {
    let mut rig = begun(Rig::new(rules()));
    rig.ask(Request::Primary { node: Some(2) });
    assert_eq!((rig.refusal(), rig.waiting.len()), ("", 0));
    assert!(!rig.replies.iter().any(|reply| matches!(reply, Reply::Refused(_))), "{:?}", rig.replies);
    // A script may fail after the promotion.
    rig.end_script(1);
    assert_eq!((rig.manager.primary(), rig.manager.hold()), (Some(2), QueryHold::Nothing));
    assert!(!rig.manager.is_busy());
}

#[test]
fn switchover_with_failed_script_changes_nothing() {
    let ends = [
        (ScriptEnd::Exited(127), "failover_command failed: exit status 127"),
        (ScriptEnd::Killed(9), "failover_command was killed by signal 9"),
        (ScriptEnd::NotStarted("no memory".to_owned()), "failover_command could not be started: no memory"),
    ];
    for (end, why) in ends {
        let mut rig = begun(following());
        let script = rig.running.remove(0);
        rig.step(Input::ScriptEnded { script, end });
        // The replication check may still find that the node was promoted.
        assert!(rig.pass(Duration::from_millis(1999)).is_empty());
        let lines = rig.pass(Duration::from_millis(1));
        assert_unchanged(&mut rig, &lines, why);
        assert!(!rig.manager.is_busy());
    }
}

#[test]
fn switchover_without_promotion_changes_nothing() {
    let mut rig = begun(Rig::new(rules()));
    rig.end_script(0);
    let old = || Request::PrimaryReturned { node: 0, is_latest: true };
    assert!(rig.ask_all([old(), old()]).is_empty(), "node 2 may be the primary soon");
    assert!(rig.pass(Duration::from_millis(14_999)).is_empty());
    let lines = rig.pass(Duration::from_millis(1));
    assert_unchanged(&mut rig, &lines, "failover_command has not promoted node 2 in time");
}

#[test]
fn switchover_ends_a_hung_script() {
    let mut rig = begun(Rig::new(rules()));
    let lines = rig.pass(seconds(15));
    let end = ["WARNING: terminating failover_command for node 0: it has not finished in time", "> end 1"];
    assert!(lines.windows(2).any(|part| part == end), "{lines:?}");
    let lines = rig.pass(seconds(2));
    assert_unchanged(&mut rig, &lines, "failover_command has not finished in time");
}

#[test]
fn switchover_to_a_node_that_fails_changes_nothing() {
    let mut rig = begun(Rig::new(rules()));
    rig.fail(2);
    rig.end_script(0);
    let lines = rig.pass(seconds(2));
    assert!(lines.contains(&"> node 0 Waiting".to_owned()), "{lines:?}");
    assert_eq!(rig.refusal(), "switchover to node 2 failed: node 2 was detached");
    rig.ask(Request::Primary { node: Some(0) });
    assert_eq!((rig.statuses(), rig.manager.primary()), (vec![Waiting, Up, Down], Some(0)));
}

#[test]
fn switchover_reports_another_new_primary() {
    let mut rig = begun(Rig::new(rules()));
    rig.ask(Request::Primary { node: Some(1) });
    assert!(rig.replies.contains(&Reply::Refused("node 1 is the primary".to_owned())), "{:?}", rig.replies);
    assert_eq!((rig.manager.primary(), rig.waiting.len()), (Some(1), 0));
}

/// Nothing else promotes the node, so the cluster would have no primary.
#[test]
fn switchover_without_failover_command_is_refused() {
    let mut rig = Rig::new(Rules { failover_command: String::new(), ..rules() });
    assert!(rig.ask(SWITCHOVER).is_empty());
    assert_eq!(
        rig.refusal(),
        "node 2 would not be promoted, since failover_command is not set and failover_by_sql is off"
    );
    assert_eq!((rig.statuses(), rig.manager.primary()), (vec![Up, Up, Up], Some(0)));
}

#[test]
fn planned_changes_are_refused_until_the_result_is_known() {
    let mut rig = begun(Rig::new(rules()));
    rig.ask(Request::Detach { node: 1, gracefully: true });
    assert_eq!(rig.refusal(), "another planned change or a search for a primary is in progress");
}

#[test]
fn detach_of_the_primary_needs_a_new_one() {
    let detached = |gracefully| {
        let mut rig = Rig::new(rules());
        rig.ask(Request::Detach { node: 0, gracefully });
        rig.step(Input::TransactionsEnded);
        rig.end_script(0);
        assert_eq!((rig.statuses(), rig.waiting.len()), (vec![Down, Up, Up], 1));
        rig
    };
    for gracefully in [false, true] {
        let mut rig = detached(gracefully);
        rig.ask(Request::Primary { node: Some(2) });
        assert_eq!((rig.statuses(), rig.reply()), (vec![Down, Up, Up], &Reply::Done));
        let mut rig = detached(gracefully);
        rig.pass(seconds(15));
        let why = "detach of node 0, the primary, failed: failover_command has not promoted node 1 in time";
        assert_eq!((rig.refusal(), rig.statuses()), (why, vec![Waiting, Up, Up]));
    }
}

#[test]
fn waiting_detach_spares_the_last_node() {
    let mut rig = Rig::new(rules());
    rig.fail(1);
    rig.ask(Request::Detach { node: 0, gracefully: true });
    rig.fail(2);
    rig.end_script(0);
    rig.end_script(0);
    rig.step(Input::TransactionsEnded);
    let why = "node 0 is the last one in use: without it, all statements would fail";
    assert_eq!((rig.refusal(), rig.statuses()), (why, vec![Up, Down, Down]));
}
