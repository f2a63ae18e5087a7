//! Detaches, promotions and switchovers that an operator asks for.

use super::*;

#[test]
fn switchover_waits_for_transactions_and_wal_replay() {
    let mut rig = following();
    let lines =
        rig.ask(Request::Promote { node: 2, switchover: true, gracefully: false, accepts_slot_loss: false });
    let expected = [
        "received degenerate backend request for node_id: 2 from pid [7]",
        "Pgpool-II parent process has received failover request",
        "switchover to node 2: new transactions wait until open ones have ended, at most 15 s",
        "> hold Transactions",
    ];
    assert_eq!(lines, expected);
    assert_eq!((rig.manager.awaited_standby(), rig.waiting.len()), (None, 1));
    assert!(rig.step(Input::ReplayLag(Some(0))).is_empty(), "measured before Quiet: ignored");
    assert_eq!(rig.step(Input::TransactionsEnded), ["> probe"]);
    assert_eq!(rig.manager.awaited_standby(), Some(2));
    assert!(rig.step(Input::ReplayLag(Some(100))).is_empty());
    let lines = rig.step(Input::ReplayLag(Some(0)));
    let expected = [
        "=== Starting degeneration. shutdown host host0(5432) ===",
        "> hold Writes",
        "> node 0 Down",
        "> primary None",
        "> file",
        "execute command: fo 0 m=2 M=0 P=0",
        "> run fo 0 m=2 M=0 P=0",
    ];
    assert_eq!(lines, expected);
    rig.end_script(0);
    let lines = rig.ask(Request::Primary { node: Some(2) });
    assert_eq!((rig.reply(), rig.waiting.len()), (&Reply::Done, 0));
    assert!(lines.contains(&"> run fp 0 m=2 M=0 P=0 host2".to_owned()), "{lines:?}");
    assert_eq!(rig.statuses(), [Down, Down, Up]);
}

#[test]
fn planned_change_is_canceled_rather_than_losing_data() {
    let switchover =
        |gracefully| Request::Promote { node: 1, switchover: true, gracefully, accepts_slot_loss: false };
    let name = "WARNING: switchover to node 1:";
    let given_up = "given up after 15 s, since";
    type Before = fn(&mut Rig);
    let nothing: Before = |_| {};
    let quiet: Before = |rig| drop(rig.step(Input::TransactionsEnded));
    let behind: Before = |rig| {
        rig.step(Input::TransactionsEnded);
        rig.step(Input::ReplayLag(Some(5)));
    };
    let cases = [
        (true, nothing, format!("{name} {given_up} transactions are still open")),
        (true, quiet, format!("{name} {given_up} the replication delay of the standby is unknown")),
        (false, quiet, format!("{name} {given_up} the replication delay of the standby is unknown")),
        (false, behind, format!("{name} {given_up} the standby has not replayed 5 bytes of WAL")),
    ];
    for (gracefully, before, text) in cases {
        let mut rig = Rig::new(rules());
        rig.ask(switchover(gracefully));
        before(&mut rig);
        assert!(rig.pass(Duration::from_millis(14_999)).is_empty());
        let lines = rig.pass(Duration::from_millis(1));
        assert_eq!(lines[0], text);
        assert_eq!(rig.manager.primary(), Some(0), "{text}");
        assert!(!rig.refusal().is_empty() && text.ends_with(rig.refusal()), "{text}");
        assert_eq!(rig.manager.hold(), QueryHold::Nothing, "{text}");
    }
}

#[test]
fn open_transactions_are_aborted_but_no_commit_is_lost() {
    let begin = || {
        let mut rig = Rig::new(rules());
        rig.ask(Request::Promote { node: 1, switchover: true, gracefully: false, accepts_slot_loss: false });
        let lines = rig.pass(seconds(15));
        let text = "switchover to node 1: continuing after 15 s, although transactions are still open";
        assert_eq!(lines, [format!("WARNING: {text}")]);
        assert_eq!((rig.manager.awaited_standby(), rig.manager.primary()), (Some(1), Some(0)));
        rig
    };
    let mut rig = begin();
    assert!(rig.step(Input::ReplayLag(Some(0))).contains(&"> run fo 0 m=1 M=0 P=0".to_owned()));
    let mut rig = begin();
    rig.step(Input::ReplayLag(Some(5)));
    rig.pass(seconds(3));
    assert_eq!((rig.manager.primary(), rig.manager.hold()), (Some(0), QueryHold::Nothing));
}

#[test]
fn planned_change_waits_for_scripts_before_holding_sessions() {
    let mut rig = Rig::new(replicating());
    rig.fail(1);
    let lines = rig.ask(Request::Detach { node: 2, gracefully: true });
    assert!(!lines.iter().any(|line| line.contains("hold") || line.contains("wait")), "{lines:?}");
    rig.now += seconds(10);
    let lines = rig.end_script(0);
    let text = "graceful detach of node 2: new transactions wait until open ones have ended, at most 15 s";
    assert!(
        lines.contains(&text.to_owned()) && lines.contains(&"> hold Transactions".to_owned()),
        "{lines:?}"
    );
    assert!(rig.pass(seconds(14)).is_empty());
    rig.step(Input::TransactionsEnded);
    assert_eq!((rig.statuses()[2], rig.reply()), (Down, &Reply::Done));
    // A hung script cancels the planned change.
    let mut rig = Rig::new(replicating());
    rig.fail(1);
    rig.ask(Request::Detach { node: 2, gracefully: true });
    assert_eq!(
        rig.pass(seconds(15))[1],
        "WARNING: graceful detach of node 2: given up after 15 s, since a script of an earlier change is still running"
    );
}

#[test]
fn graceful_detach_of_a_node_that_gets_writes_waits_for_transactions() {
    let mut rig = Rig::new(replicating());
    let lines = rig.ask(Request::Detach { node: 1, gracefully: true });
    assert_eq!(lines[lines.len() - 1], "> hold Transactions");
    assert_eq!(rig.statuses(), [Up, Up, Up]);
    let lines = rig.step(Input::TransactionsEnded);
    assert_eq!(lines[lines.len() - 1], "> hold Nothing");
    assert_eq!((rig.statuses(), rig.reply()), (vec![Up, Down, Up], &Reply::Done));
}

#[test]
fn graceful_detach_of_a_standby_holds_nobody() {
    let mut rig = Rig::new(rules());
    let lines = rig.ask(Request::Detach { node: 1, gracefully: true });
    assert!(!lines.iter().any(|line| line.contains("hold")), "{lines:?}");
    assert_eq!((rig.statuses(), rig.reply()), (vec![Up, Down, Up], &Reply::Done));
}

#[test]
fn node_failure_takes_precedence_over_planned_change() {
    let switchover =
        Request::Promote { node: 2, switchover: true, gracefully: true, accepts_slot_loss: false };
    let planned = |node| {
        let mut rig = Rig::new(rules());
        rig.ask(switchover.clone());
        let lines = rig.fail(node);
        (rig.manager.hold(), lines, rig)
    };
    let (hold, lines, mut rig) = planned(0);
    assert_eq!((hold, rig.waiting.len()), (QueryHold::Writes, 1));
    assert!(lines.contains(&"> run fo 0 m=2 M=0 P=0".to_owned()), "node 2 is promoted: {lines:?}");
    rig.end_script(1);
    rig.pass(seconds(2));
    let failure = "switchover to node 2 failed: failover_command failed: exit status 1";
    assert_eq!((rig.refusal(), rig.statuses()), (failure, vec![Down, Up, Up]), "node 0 has failed");
    let (hold, lines, ..) = planned(2);
    assert_eq!(hold, QueryHold::Nothing);
    let text = "switchover to node 2: canceled, since that node is being detached";
    assert!(lines.contains(&text.to_owned()), "{lines:?}");
    let (hold, _, rig) = planned(1);
    assert_eq!((hold, rig.waiting.len()), (QueryHold::Transactions, 1), "an unrelated node");
    // Another node is promoted first.
    let mut rig = Rig::new(rules());
    rig.ask(switchover);
    let lines = rig.ask(Request::Primary { node: Some(1) });
    assert_eq!(lines[0], "switchover to node 2: canceled, since node 1 is the primary");
    assert_eq!(rig.manager.hold(), QueryHold::Nothing);
    assert_eq!(rig.replies[1], Reply::Refused("canceled, since node 1 is the primary".to_owned()));
}

#[test]
fn promotion_without_switchover_only_changes_roles() {
    let mut rig = following();
    let lines =
        rig.ask(Request::Promote { node: 2, switchover: false, gracefully: false, accepts_slot_loss: false });
    let expected = [
        "received promote backend request for node_id: 2 from pid [7]",
        "Pgpool-II parent process has received failover request",
        "starting promotion. promote host host2(5432)",
        "> primary Some(2)",
        "starting follow degeneration. shutdown host host0(5432)",
        "> node 0 Down",
        "> file",
        "starting follow degeneration. shutdown host host1(5432)",
        "> node 1 Down",
        "> file",
        "failover: 2 follow backends have been degenerated",
        "failover: set new primary node: 2",
        "failover: set new main node: 2",
        "=== Promotion done. promoted host host2(5432) ===",
        "start triggering follow command.",
        "execute command: fp 0 m=2 M=0 P=0 host2",
        "> run fp 0 m=2 M=0 P=0 host2",
    ];
    assert_eq!(lines, expected);
    // A node in recovery does not stay the primary.
    let lines = rig.ask(Request::Primary { node: None });
    assert_eq!(lines[0], "WARNING: node 2 is no longer the primary: searching for the new one");
    assert_eq!(rig.manager.hold(), QueryHold::Writes);
}

#[test]
fn invalid_promotions_are_refused() {
    let promote =
        |node, switchover| Request::Promote { node, switchover, gracefully: false, accepts_slot_loss: false };
    let mut rig = Rig::new(rules());
    rig.ask(promote(0, true));
    assert_eq!(rig.refusal(), "specified node is already primary node, can't promote node id 0");
    rig.ask(Request::Detach { node: 0, gracefully: true });
    rig.ask(promote(2, true));
    assert_eq!(rig.refusal(), "another planned change or a search for a primary is in progress");
    rig.pass(seconds(15));
    rig.ask(Request::Detach { node: 1, gracefully: true });
    rig.end_script(0);
    rig.ask(promote(1, false));
    assert_eq!(rig.refusal(), "invalid promote backend request, node id : 1 status: [3] not valid");
    rig.ask(promote(1, true));
    assert_eq!(
        rig.refusal(),
        "invalid degenerate backend request, node id : 1 status: [3] is not valid for failover"
    );
    rig.reload(|_, nodes| nodes[0].allow_to_failover = false);
    rig.ask(promote(2, true));
    assert!(rig.refusal().ends_with("failover is disallowed on the node"));
    rig.reload(|_, nodes| nodes[0].allow_to_failover = true);
    rig.fail(0);
    rig.end_script(0);
    rig.ask(promote(2, true));
    assert!(rig.refusal().ends_with("run: bctl nodes promote 2 --accept-loss"), "{}", rig.refusal());
    // The search is waiting for such a promotion.
    rig.ask(promote(2, false));
    assert_eq!((rig.refusal(), rig.manager.primary()), ("", Some(2)));
    rig.reload(|rules, _| rules.streaming = false);
    rig.ask(promote(0, false));
    assert_eq!(rig.refusal(), "not in streaming replication mode");
}

#[test]
fn detach_without_a_successor_is_refused() {
    let mut rig = Rig::new(Rules { failover_command: String::new(), ..rules() });
    assert!(rig.ask(Request::Detach { node: 0, gracefully: false }).is_empty());
    assert_eq!(rig.refusal(), "node 0 is the primary: promote another node first, which replaces it");
    let mut rig = Rig::new(rules());
    rig.ask_all([1, 2].map(|node| Request::Detach { node, gracefully: false }));
    assert_eq!(rig.statuses(), [Up, Down, Down]);
    assert!(rig.ask(Request::Detach { node: 0, gracefully: false }).is_empty());
    assert_eq!(rig.refusal(), "node 0 is the last one in use: without it, all statements would fail");
}

#[test]
fn forced_detach_needs_no_successor() {
    let no_command = Rules { failover_command: String::new(), ..rules() };
    let mut rig = Rig::new(no_command.clone());
    for (node, statuses) in [(0, [Down, Up, Up]), (1, [Down, Down, Up]), (2, [Down, Down, Down])] {
        rig.ask(Request::ForceDetach { node });
        assert_eq!((rig.statuses(), rig.reply()), (statuses.to_vec(), &Reply::Done));
    }
    let mut rig = Rig::new(Rules { failover_by_sql: true, ..no_command });
    rig.ask(Request::ForceDetach { node: 0 });
    assert_eq!(rig.refusal(), "node 0 is the primary: promote another node first, which replaces it");
}
