//! Commands of the REST API and `bctl` state a goal, and each change leaves one event.

use serde_json::{Value, json};

use super::rest_sessions::{bctl, waiting};
use crate::harness::balancer::Conf;
use crate::harness::rest::{get, post};
use crate::harness::{Balancer, Client, Cluster, shared, wait};

fn start(conf: Conf) -> Balancer {
    let balancer = Balancer::start(conf.weights([1, 1, 1]).set("rest_api_enabled", "on"));
    balancer.wait_roles();
    balancer
}

/// Returns the events that only an operator causes here.
fn changes(balancer: &Balancer) -> Vec<String> {
    let list = get(balancer, "/api/v1/events?follow=0").success_json();
    let describe = |event: &Value| match event["kind"].as_str().unwrap() {
        "command" => event["reason"].as_str().map(str::to_owned),
        "node_status" if event["new"] == "down" => Some(format!("node {} down", event["node"])),
        kind @ ("pause" | "resume" | "failback" | "promotion") => Some(kind.to_owned()),
        _ => None,
    };
    list["events"].as_array().unwrap().iter().filter_map(describe).collect()
}

#[test]
fn repeated_command_succeeds_and_leaves_no_second_event() {
    let mut balancer = start(Conf::drop_in(shared()));
    let rule = "rules set slow --client-user nobody --no-prepare";
    for (line, event, state) in [
        ("nodes detach 2 --gracefully", "node 2 down", "node 2 is detached already"),
        ("nodes attach 2", "failback", "node 2 is attached already"),
        ("pause", "pause", "new transactions are paused already"),
        ("resume", "resume", "nothing is paused"),
        ("nodes weight 1 0.5", "set the weight of node 1 to 0.5", "node 1 has the weight 0.5 already"),
        ("statements block SELECT(1)", "set rule", "is blocked already"),
        ("statements unblock SELECT(1)", "drop rule", "is not blocked"),
        (rule, "set rule \"slow\"", "this rule exists already"),
        ("rules drop slow", "drop rule \"slow\"", "there is no rule \"slow\""),
    ] {
        let count = changes(&balancer).len();
        let words: Vec<&str> = line.split(' ').collect();
        let [first, second] = [(); 2].map(|()| bctl(&balancer, &words).succeeded().out);
        assert!(!first.contains("Nothing changed"), "{line}: {first}");
        assert!(second.starts_with("Nothing changed: ") && second.contains(state), "{line}: {second}");
        let new = changes(&balancer).split_off(count);
        assert!(new.len() == 1 && new[0].starts_with(event), "{line}: {new:?}");
    }

    bctl(&balancer, &Vec::from_iter(rule.split(' '))).succeeded();
    let before = changes(&balancer);
    for (path, body) in
        [("0/promote", "{}"), ("0/promote", r#"{"accept_loss": true}"#), ("2/weight", r#"{"weight": 1}"#)]
    {
        let result = post(&balancer, &format!("/api/v1/nodes/{path}"), body).success_json();
        assert_eq!((&result["status"], &result["unchanged"]), (&json!("success"), &json!(true)), "{path}");
    }
    // Restoring a rule at the start is no change.
    balancer.stop();
    balancer.start_again(&[]);
    // A busy disk may cost the events of the last second.
    let after = changes(&balancer);
    assert!(before.starts_with(&after), "{after:?}");
}

#[test]
fn changes_through_the_console_leave_events() {
    let balancer = start(Conf::drop_in(shared()));
    let [mut operator, victim] = [(); 2].map(|()| Client::connect(&balancer.target("postgres")));
    let id = waiting(&balancer, &victim, "client")["id"].as_str().unwrap().to_owned();
    operator.run(&["PGPOOL WEIGHT 2 0", "PGPOOL WEIGHT 2 0", &format!("PGPOOL TERMINATE '{id}'")]);
    assert_eq!(
        changes(&balancer),
        ["set the weight of node 2 to 0".to_owned(), format!("terminate session {id}")]
    );

    let shown = |since: &str| bctl(&balancer, &["events", "--since", since]).succeeded().out;
    assert!(shown("1h").contains("command  node 2  done  (set the weight of node 2 to 0)"));
    assert!(!shown("2100-01-01 00:00").contains("command"));
}

mod hosts {
    use super::*;

    #[test]
    fn stopped_server_is_not_attached() {
        let cluster = Cluster::private();
        let balancer = start(
            Conf::drop_in(&cluster).set("health_check_period", "1").set("health_check_user", "'postgres'"),
        );
        cluster.nodes[2].stop();
        let node = || get(&balancer, "/api/v1/nodes/2").success_json();
        wait::until_equal(json!("down"), || node()["status"].clone());
        let ran = bctl(&balancer, &["nodes", "attach", "2"]);
        assert!(
            !ran.ok && ran.err.contains("could not attach node 2: its server accepts no connections"),
            "{}",
            ran.err
        );
        assert!(ran.err.contains("Connection refused"), "{}", ran.err);

        // A failed node can be detached, so that it stays out when it returns.
        let detach = || bctl(&balancer, &["nodes", "detach", "2"]).succeeded().out;
        assert_eq!(
            [detach(), detach()],
            ["Node 2 detached\n", "Nothing changed: node 2 is detached already\n"]
        );
        assert_eq!(changes(&balancer), ["node 2 down", "detach node 2"]);
    }
}
