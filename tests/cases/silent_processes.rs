//! A process of pgbalancer that hangs raises an alarm.

use crate::harness::balancer::Conf;
use crate::harness::rest::get;
use crate::harness::{Balancer, Client, process, shared, wait};

const WORKER: &str = "pgbalancer: wait for connection request";

fn conf() -> Conf {
    Conf::of(shared()).set("rest_api_enabled", "on").set("num_init_children", "1")
}

/// Waits for this many children with a title.
fn children(balancer: &Balancer, title: &str, count: usize) -> Vec<i32> {
    wait::until(title, wait::LIMIT, || {
        let mut pids = balancer.children();
        pids.retain(|pid| process::title(*pid).ends_with(title));
        (pids.len() == count).then_some(pids)
    })
}

/// Returns the health of the cluster with this prefix, if it reports this kind of process as silent.
fn health_with_silent(balancer: &Balancer, prefix: &str, subject: &str) -> Option<String> {
    let report = get(balancer, &format!("{prefix}/api/v1/health")).json();
    let incidents = report["incidents"].as_array()?;
    let is_reported = incidents.iter().any(|it| it["kind"] == "process_silent" && it["subject"] == subject);
    is_reported.then(|| report["health"].as_str().unwrap().to_owned())
}

fn wait_outage(balancer: &Balancer, prefix: &str, subject: &str, health: &str) {
    wait::until_equal(Some(health.to_owned()), || health_with_silent(balancer, prefix, subject));
    wait::until_true("the reason in /readyz", || {
        let response = get(balancer, &format!("{prefix}/readyz"));
        response.status == 503 && response.body.contains(&format!("{subject} gives"))
    });
}

fn wait_ready(balancer: &Balancer, prefix: &str) {
    wait::until_equal(200, || get(balancer, &format!("{prefix}/readyz")).status);
}

#[test]
fn stopped_only_worker_is_an_outage_until_it_continues() {
    let balancer = Balancer::start(conf());
    let worker = children(&balancer, WORKER, 1)[0];
    let mut client = Client::connect(&balancer.target("postgres"));
    process::stop(worker);
    wait_outage(&balancer, "", "worker", "down");
    process::resume(worker);
    wait_ready(&balancer, "");
    assert_eq!(client.query_value("SELECT 1"), "1");
}

mod long {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::cases::upgrade::UpgradeFixture;
    use crate::harness::certs::Authority;
    use crate::harness::{Cluster, crashes, members, ports};

    /// Stops processes, runs a check, and waits until the supervisor has killed them.
    fn freeze_until_killed(pids: &[i32], check: impl FnOnce()) {
        let begun = Instant::now();
        for pid in pids {
            crashes::expect(*pid);
            process::stop(*pid);
        }
        check();
        wait::until("their end", 4 * wait::LIMIT, || {
            (!pids.iter().any(|pid| process::is_alive(*pid))).then_some(())
        });
        assert!(begun.elapsed() > Duration::from_secs(50));
    }

    #[test]
    fn each_frozen_service_is_an_incident_and_stays() {
        let authority = Authority::new();
        let pair = authority.sign("server", "localhost", "DNS:localhost");
        let tls = conf()
            .set("ssl", "on")
            .set("ssl_cert", &process::quoted(&pair.cert))
            .set("ssl_key", &process::quoted(&pair.key));
        let port = ports::free().to_string();
        let mqtt = conf().set("mqtt_enabled", "on").set("mqtt_broker", "'localhost'").set("mqtt_port", &port);
        for (title, subject, conf) in [
            ("PgpoolLogger", "logger", conf().set("logging_collector", "on").set("log_directory", "'logs'")),
            ("PCP: wait for connection request", "PCP", conf()),
            ("REST API", "REST API", conf()),
            ("MQTT", "MQTT", mqtt),
            ("watchdog", "watchdog", members::with_lease(conf())),
            ("member channel", "member channel", members::with_lease(conf())),
            ("discovery", "discovery", conf().set("backend_hostname2", "'standby.invalid'")),
            ("certificate watch", "certificate watch", tls),
            ("incident watch", "incident watch", conf()),
            ("catalog process", "catalog", conf()),
            ("worker process", "replication check", conf()),
            ("health check process(0)", "health check", conf()),
        ] {
            let balancer = Balancer::start_silent(conf);
            let pid = children(&balancer, title, 1)[0];
            process::stop(pid);
            if subject == "REST API" {
                balancer.wait_log("no sign of life from the REST API process");
            } else {
                wait::until(subject, wait::LIMIT, || health_with_silent(&balancer, "", subject));
            }
            process::resume(pid);
            wait::until_equal(None, || health_with_silent(&balancer, "", subject));
            assert!(process::is_alive(pid), "{subject}");
        }
    }

    #[test]
    fn one_of_two_workers_is_replaced_without_an_outage() {
        let balancer = Balancer::start(conf().set("num_init_children", "2"));
        freeze_until_killed(&children(&balancer, WORKER, 2)[..1], || {
            wait::until_equal(Some("degraded".to_owned()), || health_with_silent(&balancer, "", "worker"));
            wait_ready(&balancer, "");
        });
        children(&balancer, WORKER, 2);
        wait::until_equal(None, || health_with_silent(&balancer, "", "worker"));
    }

    #[test]
    fn silent_gateway_is_an_outage_of_all_clusters_and_is_replaced() {
        let main = conf().with_row(0, "invoices", "billing");
        let balancer = Balancer::start_with_clusters(main, &[("billing", Conf::of(shared()))]);
        balancer.wait_log("[billing] pgbalancer successfully started");
        let prefixes = ["", "/clusters/main", "/clusters/billing"];
        let config = state::config::load(&balancer.conf_path()).ok().unwrap().config;
        let gateways = children(&balancer, "gateway", daemon::gateway::process_count(&config));
        freeze_until_killed(&gateways, || {
            for prefix in prefixes {
                wait_outage(&balancer, prefix, "gateway", "down");
            }
        });
        for prefix in prefixes {
            wait_ready(&balancer, prefix);
            wait::until_equal(None, || health_with_silent(&balancer, prefix, "gateway"));
        }
        assert_eq!(Client::connect(&balancer.target("invoices")).query_value("SELECT 1"), "1");
    }

    #[test]
    fn silent_worker_of_the_old_program_is_reported_and_ended() {
        let mut fixture = UpgradeFixture { balancer: Balancer::start(conf()) };
        let worker = children(&fixture.balancer, WORKER, 1);
        let mut client = Client::connect(&fixture.balancer.target("postgres"));
        client.run(&["BEGIN"]);
        fixture.upgrade();
        freeze_until_killed(&worker, || {
            fixture.balancer.wait_log("no sign of life from the old worker process");
            wait_ready(&fixture.balancer, "");
        });
        assert!(fixture.balancer.exit().success());
    }

    #[test]
    fn frozen_supervisor_is_reported_and_a_freeze_of_all_replaces_none() {
        let balancer = Balancer::start(conf());
        let mut client = Client::connect(&balancer.target("postgres"));
        process::stop(balancer.pid());
        wait_outage(&balancer, "", "supervisor", "degraded");
        balancer.freeze();
        wait::hold(Duration::from_secs(75));
        // The worst order: the supervisor finds its children still stopped.
        process::resume(balancer.pid());
        wait::hold(Duration::from_secs(4));
        balancer.resume();
        wait_ready(&balancer, "");
        assert_eq!(client.query_value("SELECT 1"), "1");
        assert!(!balancer.log_contains("fork a new"), "{}", balancer.log());
    }

    #[test]
    fn waits_for_a_frozen_server_and_for_a_script_are_no_silence() {
        let cluster = Cluster::private();
        let conf =
            Conf::of(&cluster).set("health_check_max_retries", "0").set("failover_command", "'sleep 20'");
        let balancer = Balancer::start(conf);
        cluster.nodes[2].freeze();
        wait::until("the failover", 3 * wait::LIMIT, || {
            balancer.log_contains("Starting degeneration").then_some(())
        });
        wait::hold(Duration::from_secs(25));
        cluster.nodes[2].resume();
        assert!(!balancer.log_contains("sign of life"), "{}", balancer.log());
    }

    #[test]
    fn idle_workers_stay_asleep() {
        let balancer = Balancer::start(Conf::drop_in(shared()).set("num_init_children", "32"));
        let workers = children(&balancer, WORKER, 32);
        let counts = || Vec::from_iter(workers.iter().map(|pid| process::context_switches(*pid)));
        wait::until("15 s in which few workers wake up", 3 * wait::LIMIT, || {
            let before = counts();
            wait::hold(Duration::from_secs(15));
            let woken = before.into_iter().zip(counts()).filter(|(before, after)| before != after).count();
            (woken <= 8).then_some(())
        });
    }
}
