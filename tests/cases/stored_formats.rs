//! Files and messages of earlier and later versions. The samples of types that are private have tests beside those types.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use admin::incident::SavedEvents;
use admin::ipc::cluster_request::{ClusterRequest, ConsoleAnswer};
use admin::operator::Entry;
use admin::watch_report::ReceivedReport;
use base::net::inbox::Inboxes;
use base::stored;
use base::sys::twin_file;
use cluster::promotion::Record;
use cluster::watchdog::lease::Roster;
use cluster::watchdog::member_writes::Changes;
use daemon::members::channel::{Call, SessionList, Status};
use state::config::{DiscoveredNode, MainSettings};
use state::shm::StatementRule;

use crate::harness::balancer::{Conf, Program};
use crate::harness::{Balancer, Client, process, rest, shared, tools, wait};

const RELEASES: [&str; 7] = ["1.0.0", "1.1.0-4013c6bc", "1.1.0-5099407c", "1.2.0", "1.3.0", "1.4.0", "1.5.0"];
/// The position of the previous release. Only its messages must be understood.
const PREVIOUS: usize = RELEASES.len() - 1;
const BLOCKED: &str = "SELECT * FROM orders WHERE id = 8";
const NEWER: &str = "{\"format_version\":2}\n";

fn sample(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/stored").join(release).join(name)
}

/// Reads a sample as a type, and returns what this version would write.
macro_rules! rewrite {
    ($type:ty) => {
        |bytes: &[u8]| json!(stored::from_json::<$type>(bytes).unwrap())
    };
}

type Rewrite = fn(&[u8]) -> Value;

/// Checks that each value of a sample is still there.
fn assert_keeps(sample: &Value, written: &Value, place: &str) {
    let Some(fields) = sample.as_object() else { return assert_eq!(sample, written, "{place}") };
    for (name, value) in fields {
        match name.as_str() {
            // The meaning of the first two has ended, and a record that was read is never current.
            "has_secrets_in_data" | "begins_late" | "trust" => {}
            // That release did not note the breaks of its checks, so one is assumed.
            "seconds_up" if place.starts_with("1.1.0-4013c6bc") => {
                assert!(written[name].as_u64() > value.as_u64())
            }
            "consents" => assert_keeps(value, &written["rewind_permits"], place),
            _ => assert_keeps(value, &written[name], &format!("{place}/{name}")),
        }
    }
}

/// The previous release must read what we write, so its samples must come out without any change.
fn assert_rewrites(release: &str, name: &str, content: &[u8], rewrite: Rewrite) {
    let sample: Value = serde_json::from_slice(content).unwrap();
    if release == RELEASES[PREVIOUS] {
        assert_eq!(rewrite(content), sample, "{name}");
    }
    assert_keeps(&sample, &rewrite(content), &format!("{release}/{name}"));
}

#[test]
fn samples_keep_each_value() {
    // Each format with the position in `RELEASES` at which it begins.
    let formats: [(&str, usize, Rewrite); 14] = [
        ("etcd.json", 0, rewrite!(Roster)),
        ("pgbalancer_members.9999", 0, rewrite!(Roster)),
        ("pgbalancer_nodes.json", 0, rewrite!(Vec<DiscoveredNode>)),
        ("pgbalancer_settings", 1, rewrite!(Entry)),
        ("pgbalancer_events.9999", 2, rewrite!(SavedEvents)),
        ("pgbalancer_watch.0", 4, rewrite!(ReceivedReport)),
        ("messages/cluster_requests.jsonl", PREVIOUS, rewrite!(ClusterRequest)),
        ("messages/cluster_settings.json", PREVIOUS, rewrite!(MainSettings)),
        ("messages/console_answers.jsonl", PREVIOUS, rewrite!(ConsoleAnswer)),
        ("messages/inboxes.json", PREVIOUS, rewrite!(Inboxes)),
        ("messages/member_calls.jsonl", PREVIOUS, rewrite!(Call)),
        ("messages/member_changes.json", PREVIOUS, rewrite!(Changes)),
        ("messages/member_sessions.json", PREVIOUS, rewrite!(SessionList)),
        ("messages/member_status.json", PREVIOUS, rewrite!(Status)),
    ];
    for (name, first, rewrite) in formats {
        for release in &RELEASES[first..] {
            let content = fs::read(sample(release, name)).unwrap();
            assert!(!content.is_empty(), "{name}");
            for item in serde_json::Deserializer::from_slice(&content).into_iter::<Value>() {
                let item = item.unwrap();
                assert_rewrites(release, name, item.to_string().as_bytes(), rewrite);
                if let Some(rule) = item[1]["value"].as_str() {
                    assert_rewrites(release, name, rule.as_bytes(), |rule| {
                        json!(StatementRule::from_json(str::from_utf8(rule).unwrap()).unwrap())
                    });
                }
            }
        }
    }
}

#[test]
fn record_of_each_release_keeps_each_value() {
    for release in RELEASES {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pgbalancer_primary.json");
        let content = fs::read_to_string(sample(release, "pgbalancer_primary.json")).unwrap();
        fs::write(&path, &content).unwrap();
        state::earlier_versions::convert_work_dir(directory.path());
        let mut written = json!(Record::load(&path).unwrap());
        assert_eq!(written["trust"], "Restored", "{release}");
        let from_brace = &content[content.find('{').unwrap()..];
        let stored: Value =
            serde_json::Deserializer::from_str(from_brace).into_iter().next().unwrap().unwrap();
        if release == RELEASES[PREVIOUS] {
            written["trust"] = "Current".into();
            assert_eq!(written, stored);
        }
        assert_keeps(&stored, &written, release);
    }
}

fn prepare() -> Balancer {
    let conf = Conf::of(shared()).set("rest_api_enabled", "on").set("ai_state_file", "'ai_state'");
    Balancer::prepare(Program::under_test(), conf.set("ai_load_balancing", "on"))
}

fn put(balancer: &Balancer, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
    let path = balancer.dir.path().join(name);
    process::write(&path, content);
    process::give_to_server_user(&path);
    fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    path
}

#[test]
fn service_starts_with_the_files_of_each_release() {
    for release in RELEASES {
        let mut balancer = prepare();
        for file in fs::read_dir(sample(release, "")).unwrap().map(Result::unwrap) {
            let name = file.file_name().into_string().unwrap().replace("9999", &balancer.port.to_string());
            // The record describes a failover that the servers of this test have not had.
            if (name.starts_with("pgbalancer_") && name != "pgbalancer_primary.json") || name == "ai_state" {
                put(&balancer, &name, fs::read(file.path()).unwrap());
            }
        }
        // The sample says the same of the first node, which this test needs as its primary.
        let status = fs::read_to_string(sample(release, "pgpool_status")).unwrap();
        put(&balancer, "pgpool_status", format!("up\n{status}"));
        balancer.start_again(&[]);
        let reply = Client::connect(&balancer.target("postgres")).query(BLOCKED);
        assert_eq!(reply.error_code(), "57B01", "{release}");
        for text in [
            "restored rule \"export\" for user ann, database shop, application cron, tag job=export \
             (at most 2 at once, on standbys, time limit 5000 ms)",
            "1 th backend is set to down status",
            "loaded the state of adaptive routing",
        ] {
            assert!(balancer.log_contains(text), "{release}: {text}\n{}", balancer.log());
        }
        let log = balancer.log();
        assert!(!log.contains("could not read") && !log.contains("dropped"), "{log}");
        let salts = balancer.dir.path().join("pgbalancer_salts");
        assert_eq!(fs::read(salts).unwrap(), fs::read(sample(release, "pgbalancer_salts")).unwrap());
    }
}

#[test]
fn rule_with_an_unknown_condition_is_disabled_and_kept() {
    let line = |kind: &str, name: &str, rule: Value| {
        format!("{}\n", json!([{ kind: name }, { "time": 5, "value": rule.to_string() }]))
    };
    let kept = [
        line("Rule", "a", json!({ "name": "a", "rejects": true, "host": "app1", "database": "postgres" })),
        line("Rule", "b", json!({ "name": "b", "rejects": true })),
        line("Rule", "c", json!({ "name": "c", "rejects": true, "user": "ann", "host": "" })),
        line("Newer", "d", json!({})),
    ];
    let mut balancer = prepare();
    let path = put(&balancer, "pgbalancer_settings", kept.concat());
    balancer.start_again(&[]);
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("SELECT 1").succeeded();
    assert!(
        balancer.log_contains("rule \"a\" is disabled: this version does not understand its field \"host\"")
    );
    assert!(balancer.log_contains("restored rule \"c\""));
    client.query("PGPOOL DROP RULE 'b'").succeeded();
    let rules = client.query("SHOW POOL_RULES");
    assert_eq!(rules.column("name"), ["c", "a"]);
    assert_eq!(
        rules.column("no_effect")[1],
        "it is disabled: this version does not understand its field \"host\""
    );
    let lines = || fs::read_to_string(&path).unwrap();
    wait::until_true("the next save", || lines().contains("\"value\":null"));
    assert!([0, 2, 3].iter().all(|at| lines().contains(&kept[*at])), "{}", lines());
}

/// Checks that `-t` and the start fail with this text.
fn assert_refuses(balancer: &Balancer, text: &str) {
    for option in ["-t", "-n"] {
        let mut command = std::process::Command::new("timeout");
        let program = balancer.command(&[option]);
        let output = tools::run(command.arg("60").arg(program.get_program()).args(program.get_args()));
        assert!(output.err.contains(text), "{option}: {}", output.err);
    }
}

#[test]
fn newer_file_is_never_overwritten() {
    let mut balancer = prepare();
    let record = balancer.dir.path().join("pgbalancer_primary.json");
    twin_file::write(&record, NEWER.trim().as_bytes()).unwrap();
    assert_refuses(
        &balancer,
        "pgbalancer_primary.json: a newer pgbalancer has written it in format version 2",
    );
    fs::remove_file(record).unwrap();
    let settings = put(&balancer, "pgbalancer_settings", NEWER);
    assert_refuses(&balancer, "pgbalancer_settings: a newer pgbalancer has written it");
    fs::remove_file(settings).unwrap();

    let events = format!("pgbalancer_events.{}", balancer.port);
    let statistics =
        [(events.as_str(), NEWER), ("pgbalancer_watch.1", NEWER), ("ai_state", "pgbalancer-ai 2 11\n")];
    let paths = statistics.map(|(name, content)| (put(&balancer, name, content), content));
    balancer.start_again(&[]);
    Client::connect(&balancer.target("postgres")).query("SELECT 1").succeeded();
    rest::post(&balancer, "/api/v1/nodes/1/watch", r#"{"data_directory": "/d", "problem": null}"#)
        .error_message(503);
    balancer.wait_log("could not save the events");
    balancer.stop();
    for (path, content) in paths {
        assert_eq!(fs::read_to_string(path).unwrap(), content);
    }
}

#[test]
fn servers_that_a_cluster_move_has_left_are_refused() {
    let balancer = prepare();
    let old = json!([{ "id": 0, "host": "127.0.0.1", "port": shared().nodes[0].port }]);
    let new = json!([{ "id": 0, "host": "db7", "port": 5432 }]);
    let write = |stage: &str| {
        let content = json!({ "stage": stage, "old": old, "new": new, "earlier_nodes": [] });
        put(&balancer, "pgbalancer_move.json", content.to_string());
    };
    write("Done");
    assert_refuses(&balancer, "set backend_hostname0 = 'db7', backend_port0 = 5432");
    write("Paused");
    assert_refuses(&balancer, "an unfinished bctl cluster move");
    write("Undone");
    tools::run(&mut balancer.command(&["-t"])).succeeded();
}
