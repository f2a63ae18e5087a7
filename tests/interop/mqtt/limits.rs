//! MQTT brokers that lack a feature or reject some messages, and the retained messages of removed nodes.

use super::{conf, mqtt, wait_connected};
use crate::harness::mosquitto::{Mosquitto, Subscriber};
use crate::harness::rest::post;
use crate::harness::{Balancer, wait};

fn start(limits: &str, version: &str, qos: &str) -> (Mosquitto, Subscriber, Balancer) {
    let broker = Mosquitto::start_with(&format!("allow_anonymous true\n{limits}\n"), Vec::new());
    let all = broker.subscribe(&["-t", "pgbalancer/#"]);
    let balancer = Balancer::start(conf(&broker).set("mqtt_version", version).set("mqtt_qos", qos));
    (broker, all, balancer)
}

/// Checks that a new event arrives, and that nothing stays in the queue.
fn assert_events_arrive(balancer: &Balancer, all: &Subscriber) {
    all.wait_status("pgbalancer", "online");
    post(balancer, "/api/v1/control/pause", "").success_json();
    all.wait_on_topic("pgbalancer/events/pause", |_| true);
    wait::until_equal(Some(0), || mqtt(balancer)["queued"].as_u64());
}

/// The message for `nodes/status` has all nodes, and is the only one that exceeds this limit.
const SMALL_PACKETS: &str = "max_packet_size 450";

#[test]
fn message_for_which_the_broker_disconnects_is_dropped() {
    for qos in ["1", "2"] {
        let (_broker, all, balancer) = start(SMALL_PACKETS, "'3.1.1'", qos);
        balancer.wait_log("the MQTT broker rejects messages: it closes the connection for a message of");
        assert_events_arrive(&balancer, &all);
        all.wait_on_topic("pgbalancer/nodes/2/role", |_| true);
        let counts = mqtt(&balancer);
        assert!(counts["refused"].as_u64() > Some(0) && counts["connected"] == true, "{counts}");
    }
}

#[test]
fn limits_of_version_5_are_obeyed() {
    let (_broker, all, balancer) =
        start(&format!("{SMALL_PACKETS}\nmax_qos 1\nretain_available false"), "'5'", "2");
    assert_events_arrive(&balancer, &all);
    for warning in ["has no retained messages", "supports only QoS 1", "bytes, but the limit is 450"] {
        balancer.wait_log(warning);
    }
    assert_eq!(mqtt(&balancer)["connections"], 1);
}

#[test]
fn broker_without_retained_messages_is_recognized_with_version_3() {
    for qos in ["0", "2"] {
        let (_broker, all, balancer) = start("retain_available false", "'3.1.1'", qos);
        assert_events_arrive(&balancer, &all);
        balancer.wait_log("the MQTT broker has no retained messages");
        assert_eq!(mqtt(&balancer)["refused"], 0);
    }
}

#[test]
fn removed_node_leaves_no_retained_message() {
    let (broker, all, mut balancer) = start("", "'3.1.1'", "1");
    wait_connected(&balancer);
    all.wait_on_topic("pgbalancer/nodes/2/role", |_| true);
    balancer.rewrite(|conf| conf.without_node(2));
    balancer.reload();
    all.wait_on_topic("pgbalancer/nodes/2/role", |got| got.payload.is_empty());
    all.wait_on_topic("pgbalancer/nodes/status", |got| {
        got.json()["reason"] == "the list of nodes has changed"
    });
    assert_events_arrive(&balancer, &all);
    // The broker sends all retained messages before the probe for which `subscribe` waits.
    let late = broker.subscribe(&["-t", "pgbalancer/nodes/#"]);
    assert!(!late.all().iter().any(|got| got.topic.contains("/2/")), "{:?}", late.all());
    let list = late.wait_on_topic("pgbalancer/nodes/status", |got| got.retained).json();
    assert_eq!(list["nodes"].as_array().unwrap().len(), 2, "{list}");
}
