//! Reloads and upgrades.

use super::*;

#[test]
fn reload_changes_parameters_and_adds_detached_nodes() {
    let mut rig = Rig::new(rules());
    rig.fail(1);
    rig.end_script(0);
    let mut nodes: Vec<Node> = rig.manager.nodes().to_vec();
    nodes[1].status = Up;
    nodes[2].allow_to_failover = false;
    nodes.push(Node::named(3, "host3", 5432));
    let lines = rig.step(Input::Reload(rules(), nodes));
    assert_eq!(lines, ["> node 3 Down", "> file"]);
    assert_eq!(rig.statuses(), [Up, Down, Up, Down]);
    rig.fail(2);
    assert!(rig.refusal().ends_with("disallowed on the node"));
}

#[test]
fn other_process_takes_over_state_and_search() {
    let mut rig = Rig::new(rules());
    rig.fail(1);
    let told = rig.manager.node_states();
    rig.step(Input::Retire);
    rig.fail(2);
    assert_eq!(rig.refusal(), "this process no longer manages the nodes");
    assert!(!rig.manager.is_busy() || !rig.running.is_empty());
    let mut other = Rig::of(rules(), (0..3).map(|id| Node::named(id, "h", 1)).collect());
    let lines = other.step(Input::Import(told));
    assert_eq!(lines, ["> node 0 Up", "> node 1 Down", "> node 2 Up", "> primary Some(0)", "> file"]);
    other.fail(0);
    let lines = rig.step(Input::Import(other.manager.node_states()));
    assert_eq!(lines, ["> hold Writes", "> node 0 Down", "> primary None"]);
    assert_eq!(rig.end_script(0), ["failover_command for node 1 succeeded after 0.0 s"]);
    // A process that takes over during a search continues it.
    let mut third = Rig::new(rules());
    third.step(Input::Import(other.manager.node_states()));
    assert_eq!(third.manager.hold(), QueryHold::Writes);
}

#[test]
fn failed_primary_is_known_to_the_next_process() {
    let mut rig = Rig::new(rules());
    rig.fail(0);
    let told = rig.manager.node_states();
    // A follower of the watchdog cluster gets other reasons from the leader.
    let other_reasons = told.nodes.iter().map(|(id, status, _)| (*id, *status, "reported".into()));
    let followed = NodeStates { nodes: other_reasons.collect(), ..told.clone() };
    for states in [told, followed] {
        let mut next = Rig::new(rules());
        next.step(Input::Import(states));
        next.ask(Request::PrimaryReturned { node: 0, is_latest: false });
        let lines = next.ask(Request::PrimaryReturned { node: 0, is_latest: false });
        assert_eq!(lines[0], "node 0 is the primary again: attaching it");
        next.ask(Request::Primary { node: Some(0) });
        assert!(next.manager.node_states().nodes.iter().all(|(.., reason)| reason.to_string().is_empty()));
    }
}

#[test]
fn facts_stay_with_their_servers_when_a_reload_renumbers_them() {
    let mut rig = Rig::new(Rules { auto_failback: true, failover_command: String::new(), ..rules() });
    let responding = |node| Request::NodeResponding { node, streams: true };
    rig.fail(2);
    rig.ask(responding(2));
    rig.fail(2);
    rig.fail(1);
    rig.fail(0);
    let rotate = |_: &mut Rules, nodes: &mut Vec<Node>| {
        nodes.rotate_right(1);
        nodes.iter_mut().enumerate().for_each(|(id, node)| node.id = id);
    };
    rig.reload(rotate);
    assert_eq!(rig.manager.last_primary(), Some(1));

    // Only the failed primary returns, under its new number.
    rig.ask_all([0, 0, 1, 1].map(|node| Request::PrimaryReturned { node, is_latest: false }));
    rig.ask(Request::Primary { node: Some(1) });
    assert_eq!(rig.statuses(), [Down, Waiting, Down]);

    // The server that has just had an automatic failback must wait for its next one.
    assert!(rig.reload(rotate).contains(&"> primary Some(2)".to_owned()));
    rig.ask_all([0, 1].map(responding));
    assert_eq!(rig.statuses(), [Waiting, Down, Waiting]);
}
