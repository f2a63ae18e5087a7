//! Nodes that come back, or are attached.

use super::*;

#[test]
fn cluster_recovers_after_all_nodes_were_down() {
    let mut rig = Rig::new(Rules { failback_command: ALL.to_owned(), ..rules() });
    rig.fail(1);
    rig.end_script(0);
    rig.fail(0);
    let last = rig.fail(2);
    let expected = [
        "=== Starting degeneration. shutdown host host2(5432) ===",
        "> node 2 Down",
        "WARNING: All the DB nodes are in down status and skip writing status file.",
        "failover: no valid backend node found",
        "> hold Nothing",
    ];
    assert_eq!(last[2..], expected);
    let lines = rig.end_script(0);
    assert_eq!(lines[lines.len() - 1], "> run fo 2 m=-1 M=2 P=-1");
    let lines = rig.end_script(0);
    let expected = [
        "find_primary_node_repeatedly: all of the backends are down. Giving up finding primary node",
        "failover: set new primary node: -1",
        "=== Failover done. shutdown host host0(5432) ===",
        "=== Failover done. shutdown host host2(5432) ===",
    ];
    assert_eq!(lines[2..], expected);
    assert!(!rig.manager.is_busy());
    // Nodes that respond are not attached automatically, as in pgpool-II.
    assert!(rig.ask_all((0..3).map(|node| Request::NodeResponding { node, streams: false })).is_empty());
    let lines = rig.ask(Request::Attach { node: 0 });
    let expected = [
        "received failback request for node_id: 0 from pid [7]",
        "Pgpool-II parent process has received failover request",
        "=== Starting fail back. reconnect host host0(5432) ===",
        "> hold Writes",
        "> node 0 Waiting",
        "> file",
        "> probe",
        "execute command: 0 host0 5432 /data/0 0 host0 2 2 5432 /data/0 host2 5432",
        "> run 0 host0 5432 /data/0 0 host0 2 2 5432 /data/0 host2 5432",
    ];
    assert_eq!(lines, expected);
    rig.end_script(0);
    let lines = rig
        .ask_all([Request::NodeResponding { node: 0, streams: false }, Request::Primary { node: Some(0) }]);
    let expected = [
        "> node 0 Up",
        "> primary Some(0)",
        "failover: set new primary node: 0",
        "failover: set new main node: 0",
        "=== Failback done. reconnect host host0(5432) ===",
        "> hold Nothing",
        "> file",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn standby_is_attached_while_primary_is_up() {
    let mut rig = Rig::new(rules());
    rig.fail(2);
    // The attachment waits for the running script.
    let lines = rig.ask(Request::Attach { node: 2 });
    assert_eq!(lines.len(), 2, "{lines:?}");
    let lines = rig.end_script(0);
    let expected = [
        "=== Starting fail back. reconnect host host2(5432) ===",
        "Node 0 is not down (status: 2)",
        "> node 2 Waiting",
        "> file",
        "> probe",
        "failover: set new primary node: 0",
        "failover: set new main node: 0",
        "=== Failover done. shutdown host host2(5432) ===",
        "=== Failback done. reconnect host host2(5432) ===",
    ];
    assert_eq!(lines[1..], expected);
    let lines = rig.ask(Request::Attach { node: 1 });
    assert_eq!(lines[2], "invalid failback request, status: [2] of node id : 1 is invalid for failback");
}

#[test]
fn auto_failback_attaches_streaming_standbys() {
    let streams = |node| Request::NodeResponding { node, streams: true };
    let mut rig = Rig::new(rules());
    rig.fail(1);
    rig.end_script(0);
    assert!(rig.ask(streams(1)).is_empty());
    let mut rig = Rig::new(Rules { auto_failback: true, ..rules() });
    rig.fail(1);
    assert!(rig.ask(streams(1)).is_empty(), "not during a failover");
    rig.end_script(0);
    assert!(rig.ask(Request::NodeResponding { node: 1, streams: false }).is_empty(), "it must stream");
    let lines = rig.ask(streams(1));
    assert_eq!(lines[0], "request auto failback, node id:1");
    assert_eq!(rig.statuses()[1], Waiting);
    assert_eq!(rig.ask(streams(1)), ["> node 1 Up"]);
    // Not again within the interval, which is counted per node.
    rig.fail(1);
    rig.end_script(0);
    rig.fail(2);
    rig.end_script(0);
    rig.now += seconds(59);
    assert!(rig.ask(streams(1)).is_empty());
    assert_eq!(rig.ask(streams(2))[0], "request auto failback, node id:2");
    rig.now += seconds(1);
    assert_eq!(rig.ask(streams(1))[0], "request auto failback, node id:1");
}

#[test]
fn failed_primary_is_attached_when_it_is_back() {
    let mut rig = Rig::new(rules());
    rig.fail(0);
    let back = || Request::PrimaryReturned { node: 0, is_latest: false };
    assert!(rig.ask_all([back(), back(), back()]).is_empty(), "the script may promote another node");
    rig.end_script(1);
    assert!(rig.ask(back()).is_empty(), "the report may be older than the end of the script");
    let lines = rig.ask(back());
    assert_eq!(lines[0], "node 0 is the primary again: attaching it");
    assert!(lines.contains(&"> node 0 Waiting".to_owned()), "{lines:?}");
    let lines = rig.ask(Request::Primary { node: Some(0) });
    assert!(lines.contains(&"> hold Nothing".to_owned()), "{lines:?}");
    assert_eq!(rig.statuses(), [Waiting, Up, Up]);
}

/// Its standbys still follow it.
#[test]
fn returned_primary_needs_no_follow_command() {
    let mut rig = following();
    rig.fail(0);
    rig.end_script(1);
    rig.ask_all([
        Request::PrimaryReturned { node: 0, is_latest: false },
        Request::PrimaryReturned { node: 0, is_latest: false },
    ]);
    rig.ask(Request::Primary { node: Some(0) });
    assert!(!rig.manager.is_busy());
    assert_eq!(rig.statuses(), [Waiting, Up, Up]);
}

#[test]
fn other_detached_primaries_stay_detached() {
    let back = |node| Request::PrimaryReturned { node, is_latest: false };
    let mut replaced = Rig::new(rules());
    replaced.fail(0);
    replaced.end_script(0);
    replaced.ask(Request::Primary { node: Some(1) });
    replaced.fail(1);
    replaced.end_script(1);
    assert!(replaced.ask_all([back(0), back(0), back(0)]).is_empty(), "it lacks the writes of node 1");
    assert!(!replaced.ask_all([back(1), back(1)]).is_empty());

    let mut detached = Rig::new(rules());
    detached.ask(Request::Detach { node: 0, gracefully: false });
    detached.end_script(1);
    assert!(detached.ask_all([back(0), back(0), back(0)]).is_empty(), "an operator has detached it");
}

/// Node 1 was promoted by hand, and the other nodes follow it later.
#[test]
fn detached_node_that_was_promoted_replaces_the_primary() {
    for (is_latest, by_operator, status) in [(true, false, Waiting), (false, false, Down), (true, true, Down)]
    {
        let mut rig = Rig::new(rules());
        rig.ask(if by_operator {
            Request::Detach { node: 1, gracefully: false }
        } else {
            failed(1, Cause::FalsePrimary)
        });
        rig.end_script(0);
        let back = || Request::PrimaryReturned { node: 1, is_latest };
        assert!(rig.ask_all([back(), back()]).is_empty(), "node 0 is still the primary");
        rig.ask(Request::Primary { node: None });
        rig.ask_all([back(), back()]);
        assert_eq!(rig.statuses()[1], status, "{is_latest} {by_operator}");
    }
}

#[test]
fn externally_managed_node_is_used_when_it_is_discovered() {
    let managed = || Rules { is_managed: true, failover_command: String::new(), ..rules() };
    let mut rig = Rig::new(managed());
    let mut nodes: Vec<Node> = rig.manager.nodes().to_vec();
    nodes.push(Node { status: NodeStatus::Unused, ..Node::named(3, "host3", 5432) });
    rig.step(Input::Reload(managed(), nodes));
    assert_eq!(rig.statuses(), [Up, Up, Up, Waiting]);
    let request = Request::Promote { node: 1, switchover: true, gracefully: true, accepts_slot_loss: false };
    rig.step(Input::Request { request, by: BY });
    assert!(rig.refusal().starts_with("another program manages the servers"));
}

#[test]
fn detach_overrules_an_attach_that_waits_for_a_script() {
    let mut rig = Rig::new(rules());
    rig.fail(1);
    for _ in 0..2 {
        rig.ask(Request::Attach { node: 1 });
        rig.ask(Request::Detach { node: 1, gracefully: false });
        assert_eq!(rig.reply(), &Reply::Done);
    }
    rig.end_script(0);
    assert_eq!(rig.statuses(), [Up, Down, Up]);
}
