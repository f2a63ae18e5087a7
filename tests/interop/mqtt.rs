//! The MQTT process with a real Mosquitto: published messages, and messages while the broker is
//! unavailable, slow, or refuses the connection.

mod broker;
mod flood;
mod limits;
mod names;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use daemon::mqtt::topic;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::harness::balancer::Conf;
use crate::harness::mosquitto::{Mosquitto, ReceivedMessage, Subscriber};
use crate::harness::rest::{get, post, schema_errors};
use crate::harness::tools::own_tool;
use crate::harness::{Balancer, Client, Cluster, crashes, shared, wait};

fn conf_of(cluster: &Cluster, broker: &Mosquitto) -> Conf {
    Conf::of(cluster)
        .set("rest_api_enabled", "on")
        .set("mqtt_enabled", "on")
        .set("mqtt_broker", "'localhost'")
        .set("mqtt_port", &broker.port.to_string())
        .set("mqtt_qos", "1")
}

fn conf(broker: &Mosquitto) -> Conf {
    conf_of(shared(), broker)
}

fn mqtt(balancer: &Balancer) -> Value {
    get(balancer, "/api/v1/mqtt").success_json()
}

fn wait_connected(balancer: &Balancer) {
    wait::until_true("the connection to the broker", || mqtt(balancer)["connected"] == true);
}

#[test]
fn node_status_is_published_and_retained() {
    let broker = Mosquitto::start();
    let all = broker.subscribe(&["-t", "pgbalancer/#"]);
    let mut balancer = Balancer::start(conf(&broker));
    all.wait_status("pgbalancer", "online");
    post(&balancer, "/api/v1/nodes/2/detach", "").success_json();
    let down = all.wait_on_topic("pgbalancer/nodes/2/status", |got| got.json()["status"] == "down").json();
    assert_eq!((&down["node_id"], down["timestamp"].is_u64()), (&json!(2), true), "{down}");
    let change =
        all.wait_on_topic("pgbalancer/nodes/status", |got| got.json()["new_status"] == "down").json();
    assert_eq!((&change["event"], &change["node_id"]), (&json!("node_status_change"), &json!(2)), "{change}");
    let late = broker.subscribe(&["-t", "pgbalancer/nodes/+/status", "-t", "pgbalancer/status/+"]);
    late.wait_on_topic("pgbalancer/nodes/2/status", |got| got.retained && got.json()["status"] == "down");
    late.wait_on_topic("pgbalancer/nodes/0/status", |got| got.retained && got.json()["status"] == "up");
    assert_eq!(get(&balancer, "/api/v1/status").success_json()["mqtt_enabled"], true);
    balancer.stop();
    assert!(!late.wait_status("pgbalancer", "offline").retained);
    all.wait_on_topic("pgbalancer/events/stop", |got| got.json()["new"] == "fast");
}

fn source(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

/// Starts the `mosquitto_sub` lines of doc/mqtt.md; each process ends with its first message.
fn document_lines(broker: &Mosquitto) -> Vec<(String, Child)> {
    let text = source("doc/mqtt.md");
    let lines = text.lines().map(str::trim).filter(|line| line.starts_with("mosquitto_sub"));
    let run = |line: &str| {
        let line = format!("exec {line} -p {} -C 1", broker.port);
        let child = Command::new("bash").args(["-c", &line]).stdout(Stdio::null()).spawn().unwrap();
        (line, child)
    };
    let lines: Vec<_> = lines.map(run).collect();
    assert_eq!(lines.len(), 4);
    lines
}

/// Returns how a message violates the AsyncAPI document.
fn schema_violations(document: &Value, got: &ReceivedMessage) -> Vec<String> {
    let topic = got.topic.strip_prefix("pgbalancer/").expect("the prefix");
    let Some(row) = topic::find(topic) else { return vec![format!("{topic} is in no row")] };
    let address = format!("{{prefix}}/{}", row.address);
    let mut channels = document["channels"].as_object().unwrap().values();
    let channel = channels.find(|channel| channel["address"] == json!(address)).expect("a channel");
    if let Some(events) = channel["parameters"]["event"]["enum"].as_array() {
        let event = topic.rsplit('/').next().unwrap();
        assert!(events.contains(&json!(event)), "{event} is not in the document");
    }
    let message = &channel["messages"]["message"];
    let value = match message["contentType"].as_str() {
        Some("text/plain") => json!(got.payload),
        _ => got.json(),
    };
    schema_errors(&value, &message["payload"], topic)
}

#[test]
fn every_kind_of_event_matches_the_asyncapi_document() {
    let cluster = Cluster::private();
    let broker = Mosquitto::start();
    let all = broker.subscribe(&["-t", "pgbalancer/#"]);
    let conf = conf_of(&cluster, &broker)
        .with_data_directories(&cluster)
        .set("health_check_period", "1")
        .set("health_check_user", "'postgres'")
        .set("mqtt_publish_interval", "1")
        .set("recovery_user", "'postgres'")
        .set("recovery_1st_stage_command", "'nothing'");
    let mut lines = document_lines(&broker);
    let mut balancer = Balancer::start(conf);
    let on = |topic: &str, fits: &dyn Fn(&Value) -> bool| {
        all.wait_on_topic(&format!("pgbalancer/{topic}"), |got| fits(&got.json())).json()
    };
    on("events/start", &|_| true);
    on("events/primary", &|event| event["new"] == "0");
    on("health", &|event| event["status"] == "healthy" && event["response_time_ms"].as_f64() > Some(0.0));
    on("nodes/1/health", &|event| event["healthy"] == true);
    let worker = balancer.worker_of(&Client::connect(&balancer.target("postgres")));
    crashes::kill(worker);
    let crash = on("events/process_crash", &|event| event["pid"] == worker);
    assert_eq!((&crash["new"], &crash["reason"]), (&json!("child"), &json!("ended by signal 9")));
    on("events/process_start", &|event| event["new"] == "child");
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query_value("SELECT 1");
    on("stats/connections", &|event| event["total"] == 1 && event["idle"] == 1);
    on("stats/queries", &|event| event["statements"].as_u64() > Some(0));
    post(&balancer, "/api/v1/control/pause", "").success_json();
    post(&balancer, "/api/v1/control/resume", "").success_json();
    on("events/pause", &|_| true);
    on("events/resume", &|_| true);
    balancer.rewrite(|conf| conf.set("log_statement", "on"));
    post(&balancer, "/api/v1/control/reload", "").success_json();
    on("events/config_reload", &|event| event["reason"] == "changed: log_statement");
    post(&balancer, "/api/v1/ai-stats/reset", "").success_json();
    on("ai/decisions", &|event| event["new"] == "reset");
    on("events/command", &|event| event["reason"] == "reset adaptive load balancing");
    post(&balancer, "/api/v1/nodes/2/detach", "").success_json();
    on("nodes/2/events", &|event| event["event"] == "detach");
    post(&balancer, "/api/v1/nodes/2/attach", "").success_json();
    on("nodes/2/events", &|event| event["event"] == "attach");
    on("events/failback", &|event| event["node_id"] == 2);
    cluster.nodes[0].kill();
    on("nodes/0/events", &|event| event["event"] == "down");
    on("events/failover_start", &|event| event["node_id"] == 0);
    cluster.nodes[1].promote();
    let failover = on("cluster/failover", &|_| true);
    assert_eq!((&failover["old_primary"], &failover["new_primary"]), (&json!(0), &json!(1)), "{failover}");
    assert_eq!((&failover["event"], &failover["cluster_status"]), (&json!("failover"), &json!("degraded")));
    on("events/failover", &|event| event["new_primary"] == 1);
    on("events/failover_end", &|event| event["new"] == "1");
    on("nodes/1/role", &|event| event["role"] == "primary" && event["old_role"] == "standby");
    on("nodes/1/status", &|event| event["role"] == "primary");
    on("events/role", &|event| event["node_id"] == 0 && event["new"] == "standby");
    post(&balancer, "/api/v1/nodes/0/recovery", "");
    on("events/recovery", &|event| event["node_id"] == 0 && event["new"] == "started");
    on("events/recovery", &|event| event["new"] == "failed" && event["reason"] != "");
    on("nodes/0/events", &|event| event["event"] == "recovery");
    cluster.nodes[2].promote();
    let record = || post(&balancer, "/api/v1/nodes/2/promote", r#"{"switchover": false}"#).status;
    wait::until_equal(200, record);
    on("events/promotion", &|event| event["node_id"] == 2);
    on("nodes/2/events", &|event| event["event"] == "promote");
    balancer.stop();
    on("events/stop", &|_| true);
    all.wait_status("pgbalancer", "offline");

    for (line, child) in &mut lines {
        wait::until_equal(Some(Some(0)), || child.try_wait().unwrap().map(|status| status.code()));
        eprintln!("{line} has got a message");
    }

    let document: Value = serde_json::from_str(&source("doc/ref/asyncapi.json")).unwrap();
    let all = all.all();
    let wrong: Vec<String> = all.iter().flat_map(|got| schema_violations(&document, got)).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
    let topics: BTreeSet<&str> = all.iter().filter_map(|got| got.topic.strip_prefix("pgbalancer/")).collect();
    let seen: BTreeSet<&str> = topics.into_iter().filter_map(topic::find).map(|row| row.address).collect();
    // No event was missed, and there is one cluster.
    let unseen: Vec<&str> =
        topic::TOPICS.iter().map(|row| row.address).filter(|row| !seen.contains(row)).collect();
    assert_eq!(unseen, ["events/missed", "clusters"]);
}

#[test]
fn clusters_are_listed_and_have_their_own_topics() {
    let broker = Mosquitto::start();
    let all = broker.subscribe(&["-t", "pgbalancer/#"]);
    let main = conf(&broker).with_row(0, "invoices", "billing");
    let mut balancer = Balancer::start_with_clusters(main, &[("billing", Conf::of(shared()))]);
    let of_main = all.wait_status("pgbalancer", "online").topic;
    let of_billing = all.wait_status("pgbalancer/clusters/billing", "online").topic;
    assert_eq!(of_billing.replace("/clusters/billing", ""), of_main, "both name the same instance");
    all.wait_on_topic("pgbalancer/clusters", |got| got.json()["clusters"][1]["name"] == "billing");
    balancer.rewrite(|conf| conf.with_row(1, "taxes", "billing"));
    balancer.reload();
    all.wait_on_topic("pgbalancer/clusters", |got| {
        got.json()["clusters"][1]["databases"] == json!(["invoices", "taxes"])
    });
    broker.subscribe(&["-t", "pgbalancer/clusters"]).wait_on_topic("pgbalancer/clusters", |got| got.retained);
}

#[test]
fn incident_is_published_at_its_start_and_end() {
    let broker = Mosquitto::start();
    let all = broker.subscribe(&["-t", "pgbalancer/events/#"]);
    let balancer = Balancer::start(conf(&broker).set("mqtt_client_id", "'east'"));
    // A new subscriber gets only the retained list. Other tests cause incidents on the shared servers, too.
    let wait_retained = |is_open: bool, meanwhile: &dyn Fn()| {
        wait::until("the retained list of incidents", wait::LIMIT, || {
            meanwhile();
            let late = broker.subscribe(&["-t", "pgbalancer/incidents/east"]);
            let list = late.all().into_iter().find(|got| got.retained)?;
            (list.payload.contains("refused_logins") == is_open).then(|| list.json())
        })
    };
    wait_retained(false, &|| {});
    let list = wait_retained(true, &|| crate::cases::incidents::refuse_logins(&balancer, 10));
    assert_eq!(
        (&list["severity"], &list["incidents"][0]["severity"]),
        (&json!("warning"), &json!("warning"))
    );
    let [start, end] = ["ongoing", "ended"].map(|state| {
        all.wait_on_topic("pgbalancer/events/refused_logins", |got| got.json()["new"] == state).json()
    });
    assert_eq!(end["incident"]["id"], start["id"]);
    assert!(end["incident"]["summary"].as_str().unwrap().ends_with("0 logins refused"), "{end}");
    wait_retained(false, &|| {});
}

#[test]
fn watchdog_members_and_quorum_are_published() {
    let broker = Mosquitto::start();
    let all = broker.subscribe(&["-t", "pgbalancer/events/#"]);
    let mut members = crate::harness::members::members(&conf(&broker), 1, &[]);
    let balancer = &mut members[0];
    balancer.start_prepared();
    let on = |event: &str, fits: &dyn Fn(&Value) -> bool| {
        all.wait_on_topic(&format!("pgbalancer/events/{event}"), |got| fits(&got.json())).json()
    };
    on("watchdog_member", &|event| event["new"] == "LEADER");
    on("watchdog_quorum", &|event| event["new"] == "exists");
    post(balancer, "/api/v1/watchdog/stop", "").success_json();
    on("watchdog_member", &|event| event["old"] == "LEADER");
    let list = get(balancer, "/api/v1/events?follow=0").success_json().to_string();
    assert!(list.contains("watchdog_member") && list.contains("watchdog_quorum"), "{list}");
}

/// Returns the IDs of the events of a topic, in the order of their arrival.
fn numbers(subscriber: &Subscriber, topic: &str) -> Vec<u64> {
    let own = subscriber.all().into_iter().filter(|got| got.topic == topic);
    own.map(|got| got.json()["id"].as_u64().unwrap()).collect()
}

#[test]
fn killed_mqtt_process_is_replaced_without_lost_events() {
    let broker = Mosquitto::start();
    let all = broker.subscribe(&["-t", "pgbalancer/#"]);
    let balancer = Balancer::start(conf(&broker));
    wait_connected(&balancer);
    let pause = || {
        post(&balancer, "/api/v1/control/pause", "").success_json();
        post(&balancer, "/api/v1/control/resume", "").success_json();
    };
    pause();
    wait::until_equal(1, || numbers(&all, "pgbalancer/events/resume").len());
    let pid = balancer.child_titled("MQTT").expect("the MQTT process");
    // The stopped process does not read the next events.
    kill(Pid::from_raw(pid), Signal::SIGSTOP).unwrap();
    pause();
    crashes::kill(pid);
    balancer.wait_log(&format!("MQTT process with pid: {pid} was terminated by sigkill"));
    all.wait_status("pgbalancer", "offline");
    let last = |topic: &str| BTreeSet::from_iter(numbers(&all, topic)).len();
    wait::until_equal((2, 2), || (last("pgbalancer/events/pause"), last("pgbalancer/events/resume")));
    all.wait_on_topic("pgbalancer/events/process_crash", |got| got.json()["new"] == "MQTT");
    let counts = mqtt(&balancer);
    assert!(counts["connections"].as_u64() >= Some(2) && counts["missed"] == 0, "{counts}");
}

#[test]
fn all_mqtt_versions_and_qos_levels_work() {
    for (version, qos) in [("'3.1.1'", "0"), ("'3.1.1'", "2"), ("'5'", "0"), ("'5'", "1"), ("'5'", "2")] {
        let broker = Mosquitto::start();
        let all = broker.subscribe(&["-t", "site/a/#"]);
        let conf = conf(&broker)
            .set("mqtt_version", version)
            .set("mqtt_qos", qos)
            .set("mqtt_topic_prefix", "'site/a'")
            .set("mqtt_client_id", "'balancer of a'");
        let balancer = Balancer::start(conf);
        wait_connected(&balancer);
        for _ in 0..20 {
            post(&balancer, "/api/v1/control/reload", "").success_json();
        }
        wait::until_equal(20, || numbers(&all, "site/a/events/config_reload").len());
        let ids = numbers(&all, "site/a/events/config_reload");
        assert!(ids.is_sorted_by(|one, next| one < next), "{version} {qos}: {ids:?}");
        let protocol = if version == "'5'" { "p5" } else { "p2" };
        let log = broker.log();
        let line =
            log.lines().find(|line| line.contains("as balancer of a")).expect("the line of the broker");
        assert!(line.contains(protocol), "{line}");
        assert!(log.contains(&format!("(d0, q{qos}, r0, ")), "{version} {qos}");
    }
}

#[test]
fn disabled_kinds_of_messages_are_not_published() {
    let broker = Mosquitto::start();
    let all = broker.subscribe(&["-t", "pgbalancer/#"]);
    let mut balancer = Balancer::start(
        conf(&broker)
            .set("mqtt_publish_node_status", "off")
            .set("mqtt_publish_failover", "off")
            .set("mqtt_publish_health_check", "off")
            .set("mqtt_publish_statistics", "off")
            .set("mqtt_publish_interval", "1")
            .set("health_check_period", "1")
            .set("health_check_user", "'postgres'"),
    );
    post(&balancer, "/api/v1/nodes/2/detach", "").success_json();
    all.wait_on_topic("pgbalancer/nodes/2/events", |got| got.json()["event"] == "detach");
    post(&balancer, "/api/v1/nodes/2/attach", "").success_json();
    all.wait_on_topic("pgbalancer/events/failback", |_| true);
    let of = |ring: &str, kind: &str| {
        let list = get(&balancer, &format!("/api/v1/events?follow=0&readings={ring}")).success_json();
        list["events"].as_array().unwrap().iter().any(|event| event["kind"] == kind)
    };
    wait::until_true("readings", || of("1", "health_check") && of("1", "statistics"));
    balancer.rewrite(|conf| conf.set("mqtt_publish_health_check", "on"));
    balancer.reload();
    all.wait_on_topic("pgbalancer/health", |_| true);
    let topics: Vec<String> = all.all().into_iter().map(|got| got.topic).collect();
    for topic in ["nodes/status", "nodes/2/status", "nodes/0/role", "stats/connections", "stats/queries"] {
        assert!(!topics.contains(&format!("pgbalancer/{topic}")), "{topic}");
    }
}

fn bctl(balancer: &Balancer, words: &[&str]) -> Command {
    let mut command = Command::new(own_tool("bctl"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("BCTL_")) {
        command.env_remove(name);
    }
    let port = balancer.rest_port().to_string();
    command.env("HOME", balancer.dir.path()).env("BCTL_PORT", port).args(words);
    command
}

fn output(command: &mut Command) -> (Option<i32>, String, String) {
    let output = command.output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[test]
fn bctl_shows_publishes_and_subscribes() {
    let broker = Mosquitto::start();
    let all = broker.subscribe(&["-t", "#"]);
    let mut balancer = Balancer::start(conf(&broker));
    wait_connected(&balancer);
    let (code, shown, _) = output(&mut bctl(&balancer, &["mqtt"]));
    assert_eq!(code, Some(0));
    for line in
        ["Connected: yes", &format!("Broker: mqtt://localhost:{}", broker.port), "pgbalancer/nodes/status"]
    {
        assert!(shown.contains(line), "{line}\n{shown}");
    }
    wait::until_true("a message with the broker", || {
        let (_, json, _) = output(&mut bctl(&balancer, &["-j", "mqtt"]));
        serde_json::from_str::<Value>(&json).unwrap()["published"].as_u64() > Some(0)
    });

    // bctl gets the broker from the server, from an option, or from a configuration file.
    let at = format!("localhost:{}", broker.port);
    let file = balancer.conf_path();
    let ways: [&[&str]; 3] = [&[], &["-b", &at], &["--file", file.to_str().unwrap()]];
    for (number, way) in ways.into_iter().enumerate() {
        let (topic, message) = (format!("a/{number}"), format!("message {number}"));
        let (code, text, errors) = output(bctl(&balancer, &["mqtt-publish", &topic, &message]).args(way));
        assert_eq!((code, text), (Some(0), format!("Published to {topic}: {message}\n")), "{errors}");
        all.wait_on_topic(&topic, |got| got.payload == message);
    }
    output(&mut bctl(&balancer, &["mqtt", "publish", "--retain", "kept/x", "y z"]));
    let online = format!("{} online", all.wait_status("pgbalancer", "online").topic);
    for (words, line) in [
        (["-v", "mqtt-subscribe", "kept/+"].as_slice(), "kept/x y z"),
        (&["mqtt-monitor"], online.as_str()),
        (
            &["-j", "mqtt", "subscribe", "kept/#"],
            "{\"payload\":\"y z\",\"retained\":true,\"topic\":\"kept/x\"}",
        ),
    ] {
        let path = balancer.dir.path().join("subscribed");
        let out = std::fs::File::create(&path).unwrap();
        let mut child = bctl(&balancer, words).stdout(out).spawn().unwrap();
        let printed = || std::fs::read_to_string(&path).unwrap();
        wait::until_true(line, || printed().lines().any(|printed| printed == line));
        child.kill().unwrap();
        child.wait().unwrap();
    }
    let (code, _, errors) = output(&mut bctl(&balancer, &["mqtt-publish", "a/#", "x"]));
    assert!(code == Some(4) && errors.contains("a/#"), "{errors}");
    let (code, _, errors) = output(&mut bctl(&balancer, &["mqtt-publish", "-b", "localhost:1", "a", "x"]));
    assert!(code == Some(2) && errors.contains("connection refused"), "{errors}");
    balancer.rewrite(|conf| conf.set("mqtt_enabled", "off"));
    balancer.stop();
    let (code, _, errors) = output(&mut bctl(&balancer, &["mqtt"]));
    assert!(code == Some(2), "{errors}");
}
