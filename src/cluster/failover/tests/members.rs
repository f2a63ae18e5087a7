//! Failures that the watchdog members vote on.

use super::*;

#[test]
fn quarantine_is_local_and_ends_when_node_responds() {
    let mut rig = Rig::new(Rules { failback_command: "fb".to_owned(), ..rules() });
    let lines = rig.ask(Request::Quarantine { node: 1, reason: "no majority".to_owned() });
    let expected = [
        "=== Starting quarantine. shutdown host host1(5432) ===",
        "> node 1 Quarantine",
        "> file",
        "failover: set new primary node: 0",
        "failover: set new main node: 0",
        "=== Quarantine done. shutdown host host1(5432) ===",
    ];
    assert_eq!(lines, expected);
    let lines = rig.ask(Request::NodeResponding { node: 1, streams: false });
    assert!(lines.contains(&"> node 1 Waiting".to_owned()), "{lines:?}");
    assert!(!lines.iter().any(|line| line.starts_with("> run")), "{lines:?}");
    // With a majority the quarantine becomes a failover.
    rig.ask(Request::Quarantine { node: 1, reason: String::new() });
    assert!(rig.fail(1).contains(&"> run fo 1 m=0 M=0 P=0".to_owned()));
    assert_eq!(rig.statuses(), [Up, Down, Up]);
    assert_ne!(rig.statuses()[1], Quarantine);
}

fn agreed(node: NodeId) -> Request {
    Request::FailureConfirmed { node, reason: "all say so".to_owned(), cause: Cause::HealthCheck }
}

#[test]
fn watchdog_members_are_asked_before_a_node_is_detached() {
    let mut rig = Rig::new(Rules { use_watchdog: true, ..rules() });
    assert_eq!(rig.fail(1), ["> ask members of node 1"]);
    assert_eq!((rig.statuses(), rig.reply()), (vec![Up, Up, Up], &Reply::Done));
    assert!(rig.ask(agreed(1)).contains(&"> run fo 1 m=0 M=0 P=0".to_owned()));
    assert_eq!(rig.statuses(), [Up, Down, Up]);
    assert!(rig.ask(agreed(1)).is_empty(), "detached already");
    // A detach by an operator needs no votes.
    rig.end_script(0);
    assert!(rig.ask(Request::Detach { node: 2, gracefully: false }).contains(&"> node 2 Down".to_owned()));
}

/// Until the members agree, the quarantined primary remains the primary of the other members.
#[test]
fn quarantined_primary_is_replaced_after_members_agree() {
    let follow = "fp %d P=%P".to_owned();
    let mut rig = Rig::new(Rules { use_watchdog: true, follow_primary_command: follow, ..rules() });
    let lines = rig.ask(Request::Quarantine { node: 0, reason: "one vote".to_owned() });
    assert!(lines.contains(&"> primary None".to_owned()), "{lines:?}");
    assert!(!lines.iter().any(|line| line.starts_with("> run")), "{lines:?}");
    assert!(rig.ask(agreed(0)).contains(&"> run fo 0 m=1 M=0 P=0".to_owned()));
    rig.ask(Request::Primary { node: Some(1) });
    let lines = rig.end_script(0);
    assert!(lines.contains(&"> run fp 0 P=0".to_owned()), "{lines:?}");
}
