//! `failover_command` and `follow_primary_command`.

use super::*;

/// pgpool-II handles the second failure only after the search for a primary.
/// That may take up to `search_primary_node_timeout`.
#[test]
fn standby_failure_during_search_runs_its_script_at_once() {
    let mut rig = Rig::new(rules());
    rig.fail(0);
    rig.end_script(1);
    let lines = rig.fail(1);
    let expected = [
        "received degenerate backend request for node_id: 1 from pid [7]",
        "Pgpool-II parent process has received failover request",
        "=== Starting degeneration. shutdown host host1(5432) ===",
        "> node 1 Down",
        "> file",
        "execute command: fo 1 m=2 M=1 P=-1",
        "> run fo 1 m=2 M=1 P=-1",
    ];
    assert_eq!(lines, expected);
    rig.end_script(0);
    let found = rig.ask(Request::Primary { node: Some(2) });
    let end = [
        "> primary Some(2)",
        "failover: set new primary node: 2",
        "failover: set new main node: 2",
        "=== Failover done. shutdown host host0(5432) ===",
        "=== Failover done. shutdown host host1(5432) ===",
        "> hold Nothing",
        "> file",
    ];
    assert_eq!(found, end);
}

#[test]
fn scripts_of_simultaneous_failures_run_one_by_one() {
    let mut rig = Rig::new(rules());
    rig.fail(1);
    let lines = rig.fail(2);
    assert!(!lines.iter().any(|line| line.starts_with("> run")), "{lines:?}");
    assert_eq!(rig.statuses(), [Up, Down, Down]);
    let lines = rig.end_script(0);
    assert_eq!(lines[1..], ["execute command: fo 2 m=0 M=0 P=0", "> run fo 2 m=0 M=0 P=0"]);
    assert_eq!(rig.end_script(0).len(), 5);
}

#[test]
fn new_primary_is_used_while_failover_command_hangs() {
    let mut rig = Rig::new(Rules { follow_primary_command: "fp %d".to_owned(), ..rules() });
    rig.fail(0);
    let found = rig.ask(Request::Primary { node: Some(1) });
    assert_eq!(found, ["> primary Some(1)", "> hold Nothing", "> file"]);
    // follow_primary_command waits for the script, up to the time limit.
    let lines = rig.pass(seconds(299));
    assert_eq!(lines.len(), 29);
    assert_eq!(lines[0], "failover_command for node 0 is still running after 10 s");
    let lines = rig.pass(seconds(1));
    assert_eq!(
        lines[1],
        "WARNING: failover_command for node 0 has not finished after 300 s: continuing without it"
    );
    assert!(lines.contains(&"failover: set new primary node: 1".to_owned()), "{lines:?}");
    assert!(lines.contains(&"> run fp 0".to_owned()), "{lines:?}");
    let lines = rig.end_script(0);
    assert_eq!(lines, ["failover_command for node 0 succeeded after 300.0 s"]);
}

#[test]
fn follow_primary_command_skips_nodes_of_operators() {
    let mut rig = following();
    rig.ask(Request::Detach { node: 2, gracefully: false });
    rig.end_script(0);
    rig.fail(0);
    rig.end_script(0);
    let lines = rig.ask(Request::Primary { node: Some(1) });
    assert!(lines.contains(&"> run fp 0 m=1 M=0 P=0 host1".to_owned()), "{lines:?}");
    rig.end_script(0);
    assert!(!rig.manager.is_busy() && rig.running.is_empty());
}

#[test]
fn follow_primary_command_runs_for_one_node_at_a_time() {
    let mut rig = following();
    rig.fail(0);
    rig.end_script(0);
    let lines = rig.ask(Request::Primary { node: Some(1) });
    let expected = [
        "> primary Some(1)",
        "starting follow degeneration. shutdown host host0(5432)",
        "starting follow degeneration. shutdown host host2(5432)",
        "> node 2 Down",
        "> file",
        "failover: 2 follow backends have been degenerated",
        "failover: set new primary node: 1",
        "failover: set new main node: 1",
        "=== Failover done. shutdown host host0(5432) ===",
        "start triggering follow command.",
        "execute command: fp 0 m=1 M=0 P=0 host1",
        "> run fp 0 m=1 M=0 P=0 host1",
        "> hold Nothing",
        "> file",
    ];
    assert_eq!(lines, expected);
    // Neither auto_failback nor detach_false_primary while the scripts are running.
    assert!(rig.ask(Request::NodeResponding { node: 2, streams: true }).is_empty());
    rig.ask(failed(1, Cause::FalsePrimary));
    assert_eq!(rig.refusal(), "follow_primary_command is running");
    let lines = rig.end_script(0);
    assert_eq!(lines[1..], ["execute command: fp 2 m=1 M=0 P=0 host1", "> run fp 2 m=1 M=0 P=0 host1"]);
    // The script attaches its own node, which must not wait for the end of the script.
    let lines = rig.ask(Request::Attach { node: 2 });
    assert!(lines.contains(&"=== Failback done. reconnect host host2(5432) ===".to_owned()), "{lines:?}");
    rig.end_script(0);
    assert!(!rig.manager.is_busy());
    assert_eq!(rig.statuses(), [Down, Up, Waiting]);
}

#[test]
fn follow_primary_command_skips_attached_nodes() {
    let mut rig = following();
    rig.fail(0);
    rig.end_script(0);
    rig.ask(Request::Primary { node: Some(1) });
    rig.ask(Request::Attach { node: 2 });
    assert_eq!(rig.end_script(0), ["follow_primary_command for node 0 succeeded after 0.0 s"]);
}

#[test]
fn follow_primary_command_needs_a_new_primary() {
    let mut rig = following();
    rig.reload(|rules, _| rules.search_primary_node_timeout = Some(seconds(1)));
    rig.fail(0);
    rig.end_script(0);
    let lines = rig.pass(seconds(1));
    assert_eq!(lines[1], "failover: no follow backends are degenerated");
    assert_eq!(rig.statuses(), [Down, Up, Up]);
}

#[test]
fn follow_primary_command_stops_if_new_primary_fails() {
    let mut rig = following();
    rig.fail(0);
    rig.end_script(0);
    rig.ask(Request::Primary { node: Some(1) });
    rig.ask(Request::Attach { node: 2 });
    let follow = rig.running[0];
    rig.fail(1);
    rig.step(Input::ScriptEnded { script: rig.running[1], end: ScriptEnd::Exited(0) });
    let lines = rig.ask(Request::Primary { node: Some(2) });
    assert!(lines.contains(&format!("> end {follow}")), "{lines:?}");
    assert!(lines.contains(&"> run fp 0 m=2 M=1 P=1 host2".to_owned()), "{lines:?}");
    let ended = rig.step(Input::ScriptEnded { script: follow, end: ScriptEnd::Killed(15) });
    assert_eq!(ended, ["WARNING: follow_primary_command for node 0 was killed by signal 15 after 0.0 s"]);
}

#[test]
fn script_that_cannot_start_blocks_nothing() {
    let mut rig = Rig::new(rules());
    rig.fail(1);
    let script = rig.running[0];
    let end = ScriptEnd::NotStarted("no memory".to_owned());
    let lines = rig.step(Input::ScriptEnded { script, end });
    assert_eq!(lines[0], "WARNING: failover_command for node 1 could not be started: no memory");
    assert_eq!(rig.failures, [CountedFailure::FailoverCommand]);
    assert!(!rig.manager.is_busy());
}

#[test]
fn oldest_hung_script_is_terminated_beyond_the_limit() {
    let mut rig = Rig::new(Rules { search_primary_node_timeout: Some(seconds(1)), ..rules() });
    for round in 0..9 {
        rig.fail(1);
        let lines = rig.pass(seconds(1));
        let ends = lines.iter().any(|line| line == "> end 1");
        assert_eq!(ends, round == 8, "{round} {lines:?}");
        rig.ask(Request::Attach { node: 1 });
        assert_eq!(rig.statuses()[1], Waiting);
    }
}
