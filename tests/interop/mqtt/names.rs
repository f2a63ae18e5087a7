//! Several instances at one broker, and topics with other names.

use super::{bctl, conf, mqtt, output};
use crate::harness::mosquitto::Mosquitto;
use crate::harness::rest::post;
use crate::harness::{Balancer, wait};

#[test]
fn instances_with_equal_settings_have_their_own_status() {
    let broker = Mosquitto::start();
    let all = broker.subscribe(&["-t", "pgbalancer/#"]);
    let mut first = Balancer::start(conf(&broker));
    let second = Balancer::start(conf(&broker).set("mqtt_client_id", "'pgbalancer'"));
    let [of_first, of_second] = [&first, &second].map(|balancer| {
        let report = mqtt(balancer);
        let name = report["client_id"].as_str().unwrap().strip_prefix("pgbalancer-").unwrap();
        all.wait_on_topic("pgbalancer/nodes/status", |got| got.json()["instance"] == name);
        format!("pgbalancer/status/{name}")
    });
    let history = |topic: &str| {
        let own = all.all().into_iter().filter(|got| got.topic == topic);
        own.map(|got| got.payload).collect::<Vec<_>>().join(" ")
    };

    // After a crash, the broker publishes the last will.
    first.kill();
    all.wait_on_topic(&of_first, |got| got.payload == "offline");
    let late = broker.subscribe(&["-t", "pgbalancer/status/+"]);
    late.wait_on_topic(&of_first, |got| got.retained && got.payload == "offline");
    late.wait_on_topic(&of_second, |got| got.retained && got.payload == "online");

    first.start_again(&[]);
    wait::until_equal("online offline online".to_owned(), || history(&of_first));
    assert_eq!(history(&of_second), "online");
}

#[test]
fn reload_renames_topics() {
    let broker = Mosquitto::start();
    let all = broker.subscribe(&["-t", "pgbalancer/#"]);
    let mut balancer = Balancer::start(conf(&broker).set("mqtt_client_id", "'east'"));
    all.wait_on_topic("pgbalancer/status/east", |got| got.payload == "online");
    let topics = "'status/{instance}:status, events/pause:alerts/pause, nodes/{id}/role:{instance}/{id}'";
    balancer.rewrite(|conf| conf.set("mqtt_topics", topics));
    balancer.reload();
    all.wait_on_topic("pgbalancer/status/east", |got| got.payload == "offline");
    all.wait_on_topic("pgbalancer/status", |got| got.payload == "online");
    all.wait_on_topic("pgbalancer/east/1", |got| got.json()["node_id"] == 1);
    wait::until_true("bctl to show the topics", || {
        let (_, shown, _) = output(&mut bctl(&balancer, &["mqtt"]));
        shown.contains("pgbalancer/alerts/pause") && shown.contains("pgbalancer/east/{id}")
    });

    post(&balancer, "/api/v1/control/pause", "").success_json();
    post(&balancer, "/api/v1/control/resume", "").success_json();
    all.wait_on_topic("pgbalancer/alerts/pause", |got| got.json()["instance"] == "east");
    all.wait_on_topic("pgbalancer/events/resume", |_| true);
    assert!(all.all().iter().all(|got| got.topic != "pgbalancer/events/pause"));
}
