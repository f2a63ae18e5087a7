//! A bad state shows as bad in each place where an operator or a monitor looks.

use std::process::Command;

use serde_json::json;

use crate::harness::balancer::Conf;
use crate::harness::promtool::Page;
use crate::harness::rest::{get, post};
use crate::harness::{Balancer, Client, shared, tools, wait};

/// Returns the exit code and the output of `bctl`.
fn bctl(balancer: &Balancer, line: &str) -> (i32, String) {
    let mut bctl = Command::new(tools::own_tool("bctl"));
    let output =
        bctl.env("BCTL_PORT", balancer.rest_port().to_string()).args(line.split(' ')).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

/// Waits until `bctl health --check` has this exit code, and prints this text.
fn wait_check(balancer: &Balancer, code: i32, text: &str) {
    wait::until_equal((code, text.to_owned()), || {
        let (code, line) = bctl(balancer, "health --check");
        (code, if line.contains(text) { text.to_owned() } else { line })
    });
}

fn conf() -> Conf {
    // The writes through the instances of other tests would be an incident.
    Conf::of(shared()).set("rest_api_enabled", "on").set("read_after_write", "global")
}

#[test]
fn health_is_short_and_names_what_is_wrong() {
    let balancer = Balancer::start(conf());
    wait_check(&balancer, 0, "PGBALANCER OK: healthy\n");
    let reports = bctl(&balancer, "status").1 + &bctl(&balancer, "health").1;
    for noise in [": -\n", "Load Average", "Retries"] {
        assert!(!reports.contains(noise), "{noise}: {reports}");
    }
    post(&balancer, "/api/v1/nodes/2/detach", "").success_json();
    wait_check(&balancer, 1, "PGBALANCER WARNING: node 2 is not in use (detached)");
    let (code, report) = bctl(&balancer, "health");
    assert!(code == 0 && report.contains("Faults:\n  node 2 is not in use"), "{report}");
}

#[test]
fn check_covers_all_clusters_of_a_service() {
    let main = conf().with_row(0, "invoices", "billing").with_row(1, "shop", "missing");
    let balancer = Balancer::start_with_clusters(main, &[("billing", conf())]);
    wait_check(&balancer, 2, "[billing] healthy");
    wait_check(&balancer, 2, "[missing] does not run");
    wait::until_equal(0, || bctl(&balancer, "--cluster billing health --check").0);
}

#[test]
fn full_pool_shows_as_full_with_its_waiters() {
    let database = shared().database("full_pool");
    for limit in ["default_pool_size", "max_db_connections"] {
        let balancer = Balancer::start(conf().set(limit, "2"));
        balancer.wait_roles();
        let mut clients = [(); 3].map(|()| Client::connect(&balancer.target(&database)));
        let usage = || {
            let stats = get(&balancer, "/api/pool-stats").success_json();
            json!([stats["utilization_percent"], stats["waiting_clients"]])
        };
        clients[0].run(&["BEGIN", "CREATE TEMP TABLE own ()"]);
        wait::until_equal(json!([50.0, 0]), usage);
        clients[1].run(&["BEGIN", "CREATE TEMP TABLE own ()"]);
        clients[2].simple("CREATE TEMP TABLE own ()").send();
        wait::until_equal(json!([100.0, 1]), usage);
        let page = Page::parse(&get(&balancer, "/metrics").body);
        let metrics =
            ["utilization_percent", "clients_waiting"].map(|it| page.sum(&format!("pgbalancer_pool_{it}")));
        assert_eq!(metrics, [100.0, 1.0], "{limit}");
        assert!(page.sum("pgbalancer_pool_connections_total") <= 12.0, "{limit}");
        let pools = bctl(&balancer, "pools").1;
        for line in ["Waiting: 1\n", "In Use (%): 100\n", "node 0: 2 of 2 in use"] {
            assert!(pools.contains(line), "{limit}: {pools}");
        }
    }
}

#[test]
fn wrong_password_of_auth_user_is_reported_with_a_hint() {
    let conf = conf().set("enable_pool_hba", "on").set("pool_passwd", "'pool_passwd'");
    let conf =
        conf.set("auth_query", "'SELECT $1'").set("auth_user", "'scram_user'").set("auth_failure_delay", "0");
    let hba = "host all postgres all trust\nhost all all all scram-sha-256\n";
    let balancer =
        Balancer::start_with(conf, &[("pool_hba.conf", hba), ("pool_passwd", "scram_user:TEXTwrong\n")]);
    let target = balancer.target("postgres").with_user("md5_user");
    let cause = "× the server rejects the password of auth_user, last from 127.0.0.1 as md5_user@postgres. Correct the password";
    wait::until_true("the incident", || {
        assert_eq!(Client::with_password(&target, "md5_user_secret").err().unwrap().code, "08004");
        bctl(&balancer, "health").1.contains(cause)
    });
    balancer.wait_log("HINT:  Correct the password of auth_user in pool_passwd");
    assert!(!balancer.log_contains("other error"), "{}", balancer.log());
}

mod long {
    use std::time::Duration;

    use super::*;
    use crate::cases::incidents::incident;
    use crate::harness::Cluster;
    use crate::harness::load::{self, Load};

    #[test]
    fn paused_and_slow_standbys_raise_the_alarm() {
        let cluster = Cluster::private();
        let database = cluster.database("useless");
        let set_delay = |seconds: &str| {
            let sql = format!(
                "CREATE OR REPLACE FUNCTION work() RETURNS int STABLE LANGUAGE plpgsql AS $$ BEGIN
                 IF inet_server_port() = {} THEN PERFORM pg_sleep({seconds}); END IF; RETURN 1; END $$",
                cluster.nodes[2].port
            );
            cluster.prepare(&database, &sql);
        };
        set_delay("0");
        cluster.prepare(&database, "CREATE TABLE scratch ()");
        let conf = Conf::of(&cluster).set("rest_api_enabled", "on").weights([1, 1, 1]);
        let balancer =
            Balancer::start(conf.set("load_balance_algorithm", "adaptive").set("ai_exploration_rate", "0.5"));
        balancer.wait_roles();
        let _reads = Load::start(&balancer.target(&database), 1, |client, _, _| {
            load::run(client, "SELECT work()").map(drop)
        });
        wait::until_true("reads on the standby", || {
            get(&balancer, "/api/v1/nodes/2").success_json()["select_count"].as_u64() > Some(100)
        });
        // The detector must see the usual speed first. It looks once a second, and shows nothing of that.
        wait::hold(Duration::from_secs(5));
        set_delay("0.5");
        cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
        let _writes = Load::start(&cluster.target(0, &database), 1, |client, _, _| {
            load::run(client, "INSERT INTO scratch SELECT FROM pg_sleep(0.2)").map(drop)
        });
        for kind in ["lag", "node_slow"] {
            assert_eq!(incident(&balancer, kind, "ongoing")["severity"], "warning");
            let sample = format!("pgbalancer_problems{{kind=\"{kind}\",severity=\"warning\"}} 1");
            wait::until_true(&sample, || get(&balancer, "/metrics").body.contains(&sample));
        }
        wait::until_true("one healthy node", || bctl(&balancer, "status").1.contains("Healthy Nodes: 1\n"));
        wait_check(&balancer, 1, "behind the primary; node 2 answers ");
        assert!(bctl(&balancer, "nodes").1.contains("Problem: node 1 up to "));
        assert_eq!(bctl(&balancer, "health").0, 0);
    }
}
