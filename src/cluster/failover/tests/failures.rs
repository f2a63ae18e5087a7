//! Failed nodes, and the search for a primary.

use super::*;

#[test]
fn first_primary_is_taken_without_log_message() {
    let mut rig = Rig::of(rules(), vec![Node::named(0, "a", 1), Node::named(1, "b", 2)]);
    assert_eq!(rig.ask(Request::Primary { node: Some(1) }), ["> primary Some(1)"]);
    assert!(rig.ask(Request::Primary { node: Some(1) }).is_empty());
    assert_eq!(rig.manager.due(), None);
    assert!(!rig.manager.is_busy());
}

#[test]
fn failed_primary_is_replaced_by_promoted_standby() {
    let mut rig = Rig::new(rules());
    let begun = [
        "received degenerate backend request for node_id: 0 from pid [7]",
        "Pgpool-II parent process has received failover request",
        "=== Starting degeneration. shutdown host host0(5432) ===",
        "> hold Writes",
        "> node 0 Down",
        "> primary None",
        "> file",
        "execute command: fo 0 m=1 M=0 P=0",
        "> run fo 0 m=1 M=0 P=0",
    ];
    assert_eq!(rig.fail(0), begun);
    assert_eq!(rig.reply(), &Reply::Done);
    rig.now += Duration::from_millis(1300);
    let searching = [
        "failover_command for node 0 succeeded after 1.3 s",
        "> probe",
        "find_primary_node_repeatedly: waiting for finding a primary node",
        "> probe",
    ];
    assert_eq!(rig.end_script(0), searching);
    let found = [
        "> primary Some(1)",
        "failover: set new primary node: 1",
        "failover: set new main node: 1",
        "=== Failover done. shutdown host host0(5432) ===",
        "> hold Nothing",
        // Node 0 is no longer the last primary.
        "> file",
    ];
    assert_eq!(rig.ask(Request::Primary { node: Some(1) }), found);
    assert!(!rig.manager.is_busy());
    assert_eq!(rig.statuses(), [Down, Up, Up]);
}

#[test]
fn failed_standby_changes_no_role_and_delays_no_session() {
    let mut rig = Rig::new(rules());
    let lines = rig.fail(1);
    assert!(!lines.iter().any(|line| line.contains("primary ") || line.contains("hold")), "{lines:?}");
    assert!(lines.contains(&"> run fo 1 m=0 M=0 P=0".to_owned()), "{lines:?}");
    let done = [
        "failover_command for node 1 succeeded after 0.0 s",
        "failover: set new primary node: 0",
        "failover: set new main node: 0",
        "=== Failover done. shutdown host host1(5432) ===",
    ];
    assert_eq!(rig.end_script(0), done);
}

#[test]
fn search_starts_at_once_without_failover_command() {
    let mut rig = Rig::new(Rules { failover_command: String::new(), ..rules() });
    let lines = rig.fail(0);
    let end = [
        "> hold Writes",
        "> node 0 Down",
        "> primary None",
        "> file",
        "find_primary_node_repeatedly: waiting for finding a primary node",
        "> probe",
    ];
    assert_eq!(lines[lines.len() - 6..], end);
}

#[test]
fn failover_depends_on_cause_and_parameters() {
    let on = |rules: Rules| Rules { failover_on_backend_shutdown: true, ..rules };
    let off = |rules: Rules| Rules { failover_on_backend_error: false, ..rules };
    type Change = fn(Rules) -> Rules;
    let cases: [(Cause, Change, bool, &str); 9] = [
        (Cause::Session, |rules| rules, true, ""),
        (Cause::Differs, |rules| rules, false, ""),
        (Cause::Session, off, true, "failover_on_backend_error is off"),
        (Cause::Shutdown, |rules| rules, true, "failover_on_backend_shutdown is off"),
        (Cause::Shutdown, on, true, ""),
        (Cause::HealthCheck, off, true, ""),
        (Cause::FalsePrimary, off, true, ""),
        (Cause::HealthCheck, |rules| rules, false, "failover is disallowed on the node"),
        (Cause::Session, |rules| rules, false, "failover is disallowed on the node"),
    ];
    for (cause, change, allowed, refusal) in cases {
        let mut rig = Rig::new(change(rules()));
        rig.reload(|_, nodes| nodes[1].allow_to_failover = allowed);
        rig.ask(failed(1, cause));
        assert!(rig.refusal().ends_with(refusal), "{cause:?} {:?}", rig.reply());
        assert_eq!(rig.refusal().is_empty(), refusal.is_empty(), "{cause:?}");
        assert_eq!(rig.statuses()[1], if refusal.is_empty() { Down } else { Up }, "{cause:?}");
    }
}

#[test]
fn disallowed_failover_is_logged_once_a_second() {
    let mut rig = Rig::new(rules());
    rig.reload(|_, nodes| nodes[1].allow_to_failover = false);
    let text = "degenerate backend request for node_id: 1 from pid [7] is canceled because failover is \
                disallowed on the node";
    assert_eq!(rig.fail(1), [text]);
    assert!(rig.fail(1).is_empty());
    assert_eq!(rig.refusal(), text);
    rig.now += seconds(1);
    assert_eq!(rig.ask(Request::Detach { node: 1, gracefully: false }), [text]);
    assert_eq!(rig.refusal(), text);
}

#[test]
fn second_failure_report_of_a_node_is_ignored() {
    let mut rig = Rig::new(rules());
    rig.fail(1);
    for cause in [Cause::Session, Cause::HealthCheck] {
        assert!(rig.ask(failed(1, cause)).is_empty());
        assert_eq!(rig.reply(), &Reply::Done);
    }
    // The first command marks the failed node as detached by an operator.
    rig.ask(Request::Detach { node: 1, gracefully: false });
    assert_eq!(rig.reply(), &Reply::Done);
    rig.ask(Request::Detach { node: 1, gracefully: false });
    assert_eq!(
        rig.refusal(),
        "invalid degenerate backend request, node id : 1 status: [3] is not valid for failover"
    );
}

#[test]
fn requests_for_unknown_nodes_are_refused() {
    let mut rig = Rig::new(rules());
    let requests = [
        failed(9, Cause::Session),
        Request::NodeResponding { node: 9, streams: true },
        Request::Primary { node: Some(9) },
        Request::Detach { node: 9, gracefully: true },
        Request::Attach { node: 9 },
        Request::Promote { node: 9, switchover: true, gracefully: true, accepts_slot_loss: false },
        Request::Quarantine { node: 9, reason: String::new() },
    ];
    for request in requests {
        assert!(rig.ask(request).is_empty());
        assert_eq!(rig.refusal(), "there is no node 9");
    }
}

#[test]
fn search_ends_after_its_timeout() {
    let mut rig = Rig::new(Rules { search_primary_node_timeout: Some(seconds(3)), ..rules() });
    rig.fail(0);
    let failed = rig.end_script(7);
    assert_eq!(failed[0], "WARNING: failover_command for node 0 failed: exit status 7 after 0.0 s");
    assert!(rig.pass(Duration::from_millis(2999)).is_empty());
    let lines = rig.pass(Duration::from_millis(1));
    let expected = [
        "WARNING: no primary node was found within search_primary_node_timeout (3 s): sessions no longer wait for one",
        "failover: set new primary node: -1",
        "failover: set new main node: 1",
        "=== Failover done. shutdown host host0(5432) ===",
        "> hold Nothing",
    ];
    assert_eq!(lines, expected);
    // A node that is promoted later still becomes the primary.
    let late = rig.ask(Request::Primary { node: Some(2) });
    let taken = ["> primary Some(2)", "failover: set new primary node: 2", "failover: set new main node: 1"];
    assert_eq!(late[..3], taken);
    // Another failure starts a new search, because its script may promote a node.
    let mut rig = Rig::new(Rules { search_primary_node_timeout: Some(seconds(3)), ..rules() });
    rig.fail(0);
    rig.end_script(7);
    rig.pass(seconds(3));
    rig.fail(1);
    assert_eq!(rig.manager.hold(), QueryHold::Writes);
}

#[test]
fn search_without_timeout_continues() {
    let mut rig = Rig::new(Rules { search_primary_node_timeout: None, ..rules() });
    rig.fail(0);
    rig.end_script(0);
    assert!(rig.pass(seconds(1000)).is_empty());
    assert_eq!(rig.manager.hold(), QueryHold::Writes);
}

#[test]
fn nodes_are_checked_frequently_during_a_search() {
    let mut rig = Rig::new(rules());
    rig.fail(0);
    let probes = |rig: &mut Rig| {
        let due = rig.manager.due().unwrap();
        rig.now = rig.now.max(due);
        rig.step(Input::Time)
    };
    for _ in 0..5 {
        assert_eq!(probes(&mut rig), ["> probe"]);
    }
    assert!(rig.now - seconds(1000) <= seconds(1));
}

#[test]
fn external_role_changes_take_effect_at_once() {
    let mut rig = Rig::new(rules());
    let lines = rig.ask(Request::Primary { node: Some(1) });
    let expected =
        ["> primary Some(1)", "failover: set new primary node: 1", "failover: set new main node: 0"];
    assert_eq!(lines, expected);
    let lines = rig.ask(Request::Primary { node: None });
    let expected = [
        "WARNING: node 1 is no longer the primary: searching for the new one",
        "> hold Writes",
        "> primary None",
        "find_primary_node_repeatedly: waiting for finding a primary node",
        "> probe",
    ];
    assert_eq!(lines, expected);
    rig.fail(2);
    rig.ask(Request::Primary { node: Some(2) });
    assert_eq!(rig.refusal(), "node 2 is not in use", "an outdated result of the replication check");
}

#[test]
fn without_roles_next_node_takes_over_at_once() {
    let mut rig = Rig::new(Rules { streaming: false, follow_primary_command: "fp".to_owned(), ..rules() });
    let lines = rig.fail(0);
    assert!(lines.contains(&"> primary Some(1)".to_owned()), "{lines:?}");
    let lines = rig.end_script(0);
    let done = [
        "failover: set new primary node: 1",
        "failover: set new main node: 1",
        "=== Failover done. shutdown host host0(5432) ===",
    ];
    assert_eq!(lines[1..], done);
    assert_eq!(rig.manager.hold(), QueryHold::Nothing);
}

#[test]
fn reason_of_primary_change_is_recorded() {
    use state::shm::FailoverReason;
    let lost = |request: Request, why: FailoverReason| {
        let mut rig = Rig::new(Rules { failover_on_backend_shutdown: true, ..rules() });
        // The failure of another node does not change the reason.
        rig.ask(failed(2, Cause::HealthCheck));
        rig.end_script(0);
        rig.ask(request);
        rig.ask(Request::Primary { node: Some(1) });
        assert_eq!((rig.manager.primary(), rig.manager.failover_reason()), (Some(1), why));
    };
    for (cause, why) in [
        (Cause::Session, FailoverReason::Session),
        (Cause::Shutdown, FailoverReason::Shutdown),
        (Cause::HealthCheck, FailoverReason::HealthCheck),
        (Cause::FalsePrimary, FailoverReason::FalsePrimary),
    ] {
        lost(failed(0, cause), why);
    }
    lost(Request::Detach { node: 0, gracefully: false }, FailoverReason::Operator);
    // Roles that change on their own, after an operator has changed them.
    for requests in [
        vec![Request::Primary { node: Some(2) }],
        vec![Request::Primary { node: None }, Request::Primary { node: Some(2) }],
    ] {
        let mut rig = Rig::new(rules());
        rig.ask(Request::Detach { node: 0, gracefully: false });
        rig.end_script(0);
        rig.ask(Request::Primary { node: Some(1) });
        assert_eq!(rig.manager.failover_reason(), FailoverReason::Operator);
        rig.ask_all(requests);
        assert_eq!((rig.manager.primary(), rig.manager.failover_reason()), (Some(2), FailoverReason::Roles));
    }
}
