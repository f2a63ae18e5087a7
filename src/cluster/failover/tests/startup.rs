//! Servers that start after pgbalancer, and nodes that an operator has detached.

use super::*;

fn starting(rules: Rules) -> Rig {
    Rig::of(rules, (0..3).map(|id| Node::named(id, "h", 1)).collect())
}

#[test]
fn no_node_is_detached_before_the_first_primary() {
    for use_watchdog in [false, true] {
        let mut rig = starting(Rules { use_watchdog, ..rules() });
        let lines = rig.fail(0);
        let kept = "node 0 failed (gone) but is kept: no primary was found since the start";
        assert_eq!(lines, [kept], "no script, no status file");
        assert_eq!(rig.refusal(), kept);
        for request in [
            Request::FailureConfirmed { node: 1, reason: "gone".to_owned(), cause: Cause::Session },
            Request::Quarantine { node: 2, reason: "gone".to_owned() },
        ] {
            rig.ask(request);
            assert!(rig.refusal().ends_with("no primary was found since the start"), "{}", rig.refusal());
        }
        assert_eq!(rig.statuses(), [Waiting, Waiting, Waiting]);
    }
    let mut rig = starting(rules());
    rig.fail(0);
    rig.ask(Request::Primary { node: Some(0) });
    assert!(rig.fail(1).contains(&"> run fo 1 m=0 M=0 P=0".to_owned()), "a primary was seen");
}

#[test]
fn nodes_are_detached_after_the_search_timeout() {
    let limit = |search_primary_node_timeout| Rules { search_primary_node_timeout, ..rules() };
    let mut rig = starting(limit(Some(seconds(20))));
    rig.fail(0);
    rig.now += seconds(19);
    rig.fail(0);
    assert_eq!(rig.statuses()[0], Waiting);
    rig.now += seconds(1);
    rig.fail(0);
    assert_eq!(rig.statuses()[0], Down);
    let mut rig = starting(limit(None));
    rig.fail(0);
    rig.now += seconds(100_000);
    rig.fail(0);
    assert_eq!(rig.statuses()[0], Waiting, "unlimited, as in pgpool-II");
}

#[test]
fn detach_by_operator_outlasts_auto_failback() {
    let streams = Request::NodeResponding { node: 1, streams: true };
    let mut rig = Rig::new(Rules { auto_failback: true, ..rules() });
    rig.ask(Request::Detach { node: 1, gracefully: false });
    rig.end_script(0);
    assert!(rig.ask(streams.clone()).is_empty());
    // Neither a reload nor another process that takes over changes that.
    let nodes = rig.manager.nodes().iter().map(|node| Node { is_detached: false, ..node.clone() }).collect();
    rig.step(Input::Reload(Rules { auto_failback: true, ..rules() }, nodes));
    assert!(rig.ask(streams.clone()).is_empty());
    let mut next = Rig::new(Rules { auto_failback: true, ..rules() });
    next.step(Input::Import(rig.manager.node_states()));
    for rig in [&mut rig, &mut next] {
        assert!(rig.ask(streams.clone()).is_empty());
        assert_eq!(rig.statuses()[1], Down);
        rig.ask(Request::Attach { node: 1 });
        assert_eq!(rig.statuses()[1], Waiting);
    }
}
