//! While `work_dir` cannot be written, commands take effect with a warning, and the state is saved later.

use std::fs;
use std::path::Path;

use super::incidents::incident;
use super::rest_sessions::bctl;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, pcp, process, rest, shared, wait};

const WARNING: &str = "the change is in force, but was not saved";

fn start(cluster: &Cluster, work_dir: &Path) -> Balancer {
    let conf = Conf::of(cluster).set("rest_api_enabled", "on").set("auto_failback", "off");
    let balancer = Balancer::start_with(conf.set("work_dir", &process::quoted(work_dir)), &[pcp::CONF]);
    balancer.wait_roles();
    balancer
}

/// Gives commands through each interface while writes fail with `error`, calls `repair`, and checks the state after a crash.
fn check_commands(mut balancer: Balancer, error: &str, repair: impl FnOnce()) {
    let assert_warns = |text: &str| assert!(text.contains(WARNING), "{text}");
    let mut client = Client::connect(&balancer.target("postgres"));
    let reply = client.query("PGPOOL BLOCK 'SELECT 1'").succeeded();
    assert_eq!(reply.tags(), ["BLOCK"]);
    assert_warns(&reply.notices()[0].message);
    assert_eq!(client.query("SELECT 1").error_code(), "57B01");
    // A repeated command changes nothing, but its effect is still not saved.
    let result =
        rest::post(&balancer, "/api/v1/statements/block", r#"{"statement":"SELECT 1"}"#).success_json();
    assert_warns(result["warning"].as_str().unwrap_or_default());
    assert_warns(&bctl(&balancer, &["nodes", "detach", "1"]).succeeded().err);
    assert_warns(&pcp::tool(&balancer, "pcp_detach_node 2").succeeded().err);
    assert_warns(&pcp::tool(&balancer, "pcp_attach_node 2").succeeded().err);
    // A weight is not meant to survive a restart.
    assert_eq!(bctl(&balancer, &["nodes", "weight", "2", "3"]).succeeded().err, "");
    let cause = incident(&balancer, "state_unsaved", "ongoing")["cause"].to_string();
    assert!(cause.contains(error), "{cause}");

    repair();
    incident(&balancer, "state_unsaved", "ended");
    assert_eq!(balancer.log().matches("could not write the settings").count(), 1);
    balancer.kill();
    balancer.start_again(&[]);
    assert_eq!(Client::connect(&balancer.target("postgres")).query("SELECT 1").error_code(), "57B01");
    assert!(balancer.log_contains("1 th backend is set to down status"));
    assert!(!balancer.log_contains("2 th backend is set to down status"));
    // On a busy machine, a write can take longer than a command waits for it.
    wait::until_equal(String::new(), || {
        bctl(&balancer, &["statements", "block", "SELECT 1"]).succeeded().err
    });
}

#[test]
fn state_is_saved_when_a_missing_work_dir_appears() {
    let parent = process::server_dir("work");
    let work_dir = parent.path().join("later");
    let balancer = start(shared(), &work_dir);
    check_commands(balancer, "No such file or directory", || {
        fs::create_dir(&work_dir).unwrap();
        process::give_to_server_user(&work_dir);
    });
    for name in ["pgbalancer_salts", "pgbalancer_primary.json"] {
        assert!(work_dir.join(name).exists(), "{name}");
    }
}

mod hosts {
    use std::process::Command;

    use super::*;
    use crate::harness::{namespace, tools};

    #[test]
    fn state_is_saved_when_a_full_work_dir_has_room() {
        namespace::enter();
        let cluster = Cluster::private();
        let disk = process::server_dir("work");
        namespace::small_disk(disk.path(), "256k");
        let filler = disk.path().join("filler");
        fs::write(&filler, vec![1; 1 << 20]).unwrap_err();
        let balancer = start(&cluster, disk.path());
        check_commands(balancer, "No space left on device", || fs::remove_file(&filler).unwrap());
        tools::run(Command::new("umount").arg("-l").arg(disk.path())).succeeded();
    }
}
