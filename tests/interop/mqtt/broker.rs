//! MQTT brokers that are down, hang, reject the connection or require TLS.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;

use super::{BTreeSet, bctl, conf, mqtt, numbers, output, wait_connected};
use crate::harness::certs::Authority;
use crate::harness::mosquitto::{Mosquitto, Subscriber};
use crate::harness::process::quoted;
use crate::harness::rest::post;
use crate::harness::{Balancer, Client, process, tools, wait};

/// Settings of a broker that keeps client sessions across restarts.
const KEEPS: &str = "allow_anonymous true\npersistence true\npersistence_location DIR/\nautosave_interval 1\n\
                     autosave_on_changes true\n";

/// A subscriber with a persistent session, for which the broker keeps messages.
fn durable(broker: &Mosquitto) -> Subscriber {
    broker.subscribe(&["-c", "-i", "durable", "-q", "1", "-t", "pgbalancer/#"])
}

/// Tells a thread to end.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

fn pause(balancer: &Balancer) {
    post(balancer, "/api/v1/control/pause", "").success_json();
    post(balancer, "/api/v1/control/resume", "").success_json();
}

/// Checks that no pause or resume event is missing and that each kind arrives in order. Duplicates are
/// allowed.
fn check(all: &Subscriber, pauses: usize) {
    let topics = ["pgbalancer/events/pause", "pgbalancer/events/resume"];
    let different = |topic: &str| BTreeSet::from_iter(numbers(all, topic)).len();
    wait::until_equal([pauses; 2], || topics.map(different));
    for topic in topics {
        let mut firsts = Vec::new();
        for number in numbers(all, topic) {
            if !firsts.contains(&number) {
                firsts.push(number);
            }
        }
        assert!(firsts.is_sorted(), "{topic}: {firsts:?}");
    }
    let ids: BTreeSet<u64> = topics.iter().flat_map(|topic| numbers(all, topic)).collect();
    let (first, last) = (ids.first().unwrap(), ids.last().unwrap());
    // Only events at the end of pgbalancer's startup may have numbers in between.
    assert!(last - first < ids.len() as u64 + 5, "{ids:?}");
}

#[test]
fn broker_restarts_under_load_lose_no_messages() {
    for qos in ["1", "2"] {
        let mut broker = Mosquitto::start_with(KEEPS, Vec::new());
        let all = durable(&broker);
        let balancer = Balancer::start(conf(&broker).set("mqtt_qos", qos));
        wait_connected(&balancer);
        let stop = AtomicBool::new(false);
        let mut pauses = std::thread::scope(|scope| {
            let load = scope.spawn(|| {
                let mut pauses = 0;
                while !stop.load(Ordering::Acquire) {
                    pause(&balancer);
                    pauses += 1;
                    // The broker writes all its messages to the disk after each one.
                    std::thread::sleep(Duration::from_millis(10));
                }
                pauses
            });
            // Also after a failure, so that the scope ends.
            let running = StopOnDrop(&stop);
            for _ in 0..3 {
                // Stored messages of the broker also count as load, so they do not prove a new connection.
                wait_connected(&balancer);
                let before = numbers(&all, "pgbalancer/events/resume").len();
                wait::until_true("load", || numbers(&all, "pgbalancer/events/resume").len() > before + 20);
                broker.signal(Signal::SIGTERM);
                broker.wait();
                wait::until_true("the loss to be seen", || mqtt(&balancer)["connected"] == false);
                broker.start_again();
            }
            drop(running);
            load.join().unwrap()
        });
        check(&all, pauses);
        if qos == "2" {
            // Duplicates must come from the broker: pgbalancer has published nothing twice.
            let log = broker.log();
            let is_new = |line: &&str| {
                line.contains("Received PUBLISH from pgbalancer-")
                    && line.contains(" (d0")
                    && line.contains("/pause'")
            };
            assert!(log.lines().filter(is_new).count() <= pauses);
        }
        // A killed broker may itself lose messages that it has accepted, so there is no load at that moment.
        wait_connected(&balancer);
        broker.kill();
        for _ in 0..50 {
            pause(&balancer);
        }
        pauses += 50;
        broker.start_again();
        check(&all, pauses);
        let counts = mqtt(&balancer);
        assert!(counts["dropped"] == 0 && counts["missed"] == 0 && counts["refused"] == 0, "{counts}");
        assert!(counts["connections"].as_u64() >= Some(5), "{counts}");
    }
}

#[test]
fn hung_broker_does_not_delay_sessions() {
    let broker = Mosquitto::start();
    let balancer = Balancer::start(conf(&broker).set("mqtt_queue_size", "100"));
    wait_connected(&balancer);
    broker.signal(Signal::SIGSTOP);
    let mut client = Client::connect(&balancer.target("postgres"));
    // Each event has two messages.
    for _ in 0..150 {
        pause(&balancer);
        assert_eq!(client.query_value("SELECT 1"), "1");
    }
    post(&balancer, "/api/v1/nodes/2/detach", "").success_json();
    post(&balancer, "/api/v1/nodes/2/attach", "").success_json();
    wait::until_true("messages to be dropped", || mqtt(&balancer)["dropped"].as_u64() > Some(0));
    let counts = mqtt(&balancer);
    assert!(counts["queued"].as_u64() <= Some(100 + 16), "{counts}");
    broker.signal(Signal::SIGCONT);
    wait::until_equal(Some(0), || mqtt(&balancer)["queued"].as_u64());
    balancer.wait_log("events missed and 0 messages rejected");
    let log = balancer.log();
    assert_eq!(log.matches("MQTT messages are lost").count(), 1, "{log}");
}

#[test]
fn rejected_connection_is_logged_once_and_fixed_by_reload() {
    let passwords = process::server_dir("passwords");
    let file = passwords.path().join("users");
    process::write(&file, "");
    tools::run(Command::new("mosquitto_passwd").args(["-b", file.to_str().unwrap(), "ann", "right"]))
        .succeeded();
    process::give_to_server_user(&file);
    let lines = format!("allow_anonymous false\npassword_file {}\n", file.display());
    let options = ["-u", "ann", "-P", "right"].map(str::to_owned).to_vec();
    let broker = Mosquitto::start_with(&lines, options);
    let attempts = || broker.log().matches("not authorised").count();
    for version in ["'3.1.1'", "'5'"] {
        let before = attempts();
        let mut balancer = Balancer::start(
            conf(&broker)
                .set("mqtt_version", version)
                .set("mqtt_client_id", "'us'")
                .set("mqtt_username", "'ann'")
                .set("mqtt_password", "'wrong'"),
        );
        wait::until_true("a few attempts", || attempts() > before + 3);
        let error = mqtt(&balancer)["error"].as_str().unwrap().to_owned();
        assert!(error.starts_with("the broker rejected the connection: "), "{error}");
        let text = format!("no connection to MQTT broker mqtt://localhost:{}: {error}", broker.port);
        balancer.wait_log(&text);
        assert_eq!(balancer.log().matches("no connection to MQTT broker").count(), 1);
        assert!(!balancer.log().contains("wrong") && !mqtt(&balancer).to_string().contains("wrong"));
        balancer.rewrite(|conf| conf.set("mqtt_password", "'right'"));
        balancer.reload();
        wait_connected(&balancer);
        balancer.wait_log(&format!("connected to MQTT broker mqtt://localhost:{}", broker.port));
        assert_eq!(mqtt(&balancer)["error"], "");
        let at = format!("localhost:{}", broker.port);
        for (user, code) in [("ann", Some(0)), ("bob", Some(3))] {
            let password = balancer.dir.path().join("password");
            std::fs::write(&password, "right\n").unwrap();
            std::fs::set_permissions(&password, std::fs::Permissions::from_mode(0o600)).unwrap();
            let mut publish = bctl(&balancer, &["mqtt-publish", "-b", &at, "a", "b", "--mqtt-user", user]);
            let (ended, _, errors) = output(publish.arg("--mqtt-password-file").arg(&password));
            assert_eq!(ended, code, "{errors}");
        }
    }
}

#[test]
fn tls_with_client_and_server_certificates() {
    let (authority, other) = (Authority::new(), Authority::new());
    let server = authority.sign("server", "localhost", "DNS:localhost,IP:127.0.0.1");
    let client = authority.sign("client", "pgbalancer", "DNS:pgbalancer");
    let path = |path: &Path| path.display().to_string();
    let lines = format!(
        "allow_anonymous true\ncafile {}\ncertfile {}\nkeyfile {}\nrequire_certificate true\n",
        path(&authority.cert()),
        path(&server.cert),
        path(&server.key)
    );
    let own =
        ["--cafile", &path(&authority.cert()), "--cert", &path(&client.cert), "--key", &path(&client.key)];
    let broker = Mosquitto::start_with(&lines, own.map(str::to_owned).to_vec());
    let all = broker.subscribe(&["-t", "pgbalancer/#"]);
    for version in ["'3.1.1'", "'5'"] {
        tls(&broker, &all, version, [&authority.cert(), &other.cert(), &client.cert, &client.key]);
    }
}

/// `files`: the broker's authority, another authority, the client certificate and its key.
fn tls(broker: &Mosquitto, all: &Subscriber, version: &str, files: [&Path; 4]) {
    let [authority, other, cert, key] = files;
    let mut balancer = Balancer::start(
        conf(broker)
            .set("mqtt_version", version)
            .set("mqtt_broker", &format!("'mqtts://localhost:{}'", broker.port))
            .set("mqtt_tls_ca_file", &quoted(other))
            .set("mqtt_tls_cert_file", &quoted(cert))
            .set("mqtt_tls_key_file", &quoted(key)),
    );
    let attempts = || broker.log().matches("New connection").count();
    let before = attempts();
    wait::until_true("a few attempts", || attempts() > before + 3);
    balancer.wait_log("or it rejected the client certificate");
    assert_eq!(balancer.log().matches("no connection to MQTT broker").count(), 1);
    assert!(mqtt(&balancer)["error"].as_str().unwrap().contains("mqtt_tls_ca_file"));
    let refusals = || broker.log().matches("peer did not return a certificate").count();
    let before = refusals();
    // The right authority, but no client certificate; then a missing file; then the right files.
    balancer.rewrite(|conf| {
        let conf = conf.set("mqtt_tls_ca_file", &quoted(authority));
        conf.set("mqtt_tls_cert_file", "''").set("mqtt_tls_key_file", "''")
    });
    balancer.reload();
    wait::until_true("the broker's refusal", || refusals() > before);
    balancer
        .rewrite(|conf| conf.set("mqtt_tls_cert_file", "'/nowhere'").set("mqtt_tls_key_file", &quoted(key)));
    balancer.reload();
    balancer.wait_log("could not open \"/nowhere\": No such file or directory (os error 2)");
    assert_eq!(mqtt(&balancer)["connected"], false);
    balancer.rewrite(|conf| conf.set("mqtt_tls_cert_file", &quoted(cert)));
    balancer.reload();
    wait_connected(&balancer);
    all.wait_status("pgbalancer", "online");
    // A certificate for another host.
    balancer.rewrite(|conf| conf.set("mqtt_broker", &format!("'mqtts://127.0.0.2:{}'", broker.port)));
    balancer.reload();
    wait::until_true("no connection", || mqtt(&balancer)["error"] != "");
    assert_eq!(mqtt(&balancer)["connected"], false);
}

#[test]
fn reload_switches_to_another_broker() {
    let (first, second) = (Mosquitto::start(), Mosquitto::start());
    let (of_first, of_second) = (first.subscribe(&["-t", "#"]), second.subscribe(&["-t", "#"]));
    let mut balancer = Balancer::start(conf(&first));
    of_first.wait_status("pgbalancer", "online");
    let port = second.port.to_string();
    balancer.rewrite(|conf| conf.set("mqtt_port", &port).set("mqtt_topic_prefix", "'elsewhere'"));
    balancer.reload();
    of_first.wait_status("pgbalancer", "offline");
    of_second.wait_status("elsewhere", "online");
    pause(&balancer);
    of_second.wait_on_topic("elsewhere/events/pause", |_| true);
    assert!(!of_first.all().iter().any(|got| got.topic.ends_with("events/pause")));
}
