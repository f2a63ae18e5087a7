//! Pods of the Helm chart: its example for CloudNativePG, its access rules, and its checks of the servers.

use std::fs;

use crate::harness::certs::Authority;
use crate::harness::chart::{Release, Service};
use crate::harness::namespace::{self, HostsFile};
use crate::harness::{Cluster, chart, shared, tools, wait};

#[test]
fn example_for_cloudnative_pg_balances_and_follows_a_failover() {
    namespace::enter();
    let _hosts = HostsFile::mount("shop-rw shop-ro pgbalancer", "127.0.0.1");
    let (cluster, authority) = (Cluster::private(), Authority::new());
    cluster.prepare(
        "postgres",
        "CREATE ROLE pgbalancer LOGIN PASSWORD 'secret' IN ROLE pg_monitor; CREATE ROLE app LOGIN PASSWORD 'app';
         CREATE TABLE item (n int); ALTER TABLE item OWNER TO app",
    );
    let hosts = "DNS:shop-rw,DNS:shop-ro,DNS:pgbalancer";
    authority.secure_as(&cluster, hosts);
    authority.demand_certificate(&cluster, "pgbalancer,app");
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
    // The hardest case: all connections through shop-ro lead to the standby that will be promoted.
    let (writes, reads) = (Service::start(&ports[..1]), Service::start(&ports[1..2]));
    let release = Release::new(&[
        "--values=packaging/helm/pgbalancer/examples/cloudnative-pg.yaml",
        "--values=tests/data/chart-extras.yaml",
        &format!(
            "--set=election=false,replicas=1,servers[0].port={},servers[1].port={}",
            writes.port, reads.port
        ),
    ]);
    release.put("Secret/pgbalancer-login/username", "pgbalancer");
    release.put("Secret/pgbalancer-login/password", "secret");
    release.put("Secret/shop-ca/ca.crt", fs::read(authority.cert()).unwrap());
    release.put_pair("shop-server", &authority.sign("server", "shop-rw", hosts));
    release.put_pair("client", &authority.sign("client", "client", "DNS:client"));
    release.put("ConfigMap/extra/more.conf", "default_pool_size = 7\n");
    release.put("ConfigMap/variables/PGPOOL_PARAMS_MAX_POOL", "9");
    let pod = release.start_pod();
    let psql = |user: &str, password: &str, sql: &str| {
        let mut psql = tools::psql(&chart::target(pod.port, user));
        psql.args(["-h", "pgbalancer", "-c", sql]).env("PGPASSWORD", password);
        tools::run(psql.env("PGSSLMODE", "verify-full").env("PGSSLROOTCERT", authority.cert()))
    };
    let sql = |sql: &str| psql("app", "app", sql).out.trim().to_owned();
    let check_reads = |standbys: &[u16]| {
        wait::until_equal(Ok(()), || {
            let read = psql("app", "app", "SELECT inet_server_port() FROM item LIMIT 1");
            match read.out.trim().parse() {
                Ok(port) if standbys.contains(&port) => Ok(()),
                _ => Err((read.out, read.err, sql("SHOW pool_nodes"))),
            }
        });
    };
    let check_routes = |primary: u16, standbys: &[u16]| {
        wait::until_true("a write", || {
            sql("INSERT INTO item VALUES (1) RETURNING inet_server_port()").starts_with(&primary.to_string())
        });
        check_reads(standbys);
    };
    check_routes(ports[0], &ports[1..]);
    assert_eq!([sql("PGPOOL SHOW default_pool_size"), sql("PGPOOL SHOW max_pool")], ["7", "9"]);
    assert!(!psql("app", "wrong", "").ok && !psql("pgbalancer", "secret", "").ok);

    // The checks of all later steps need the new password.
    cluster.prepare("postgres", "ALTER ROLE pgbalancer PASSWORD 'new'");
    release.put("Secret/pgbalancer-login/password", "new");
    release.update_volumes(&pod);
    wait::until_true("the new password", || pod.log().contains("reload config files"));

    // The steps of the operator. Connections through shop-ro stay on the promoted server.
    cluster.primary().stop();
    cluster.nodes[1].promote();
    writes.set_endpoints(&ports[1..2]);
    reads.set_endpoints(&ports[2..]);
    let source =
        format!("ALTER SYSTEM SET primary_conninfo = 'host=127.0.0.1 port={} user=postgres'", ports[1]);
    for sql in [&source, "SELECT pg_reload_conf()"] {
        cluster.on_node(2, "postgres", sql);
    }
    // Without a write, the promoted server has all that a read needs.
    check_reads(&ports[2..]);
    check_routes(ports[1], &ports[2..]);
}

/// Returns a release for the primary of the shared cluster, with `scram_user` as the role of `loginSecret`.
fn release_with(values: &str) -> Release {
    let release = Release::new(&[
        &format!("--set=servers[0].host=127.0.0.1,servers[0].port={}", shared().nodes[0].port),
        "--set=election=false,replicas=1,parameters.auth_query=",
        &format!("--set={values}"),
    ]);
    release.put("Secret/pgbalancer-login/username", "scram_user");
    release.put("Secret/pgbalancer-login/password", "scram_user_secret");
    release
}

fn run_as(pod: &chart::Pod, user: &str, sql: &str) -> tools::CommandOutput {
    let mut psql = tools::psql(&chart::target(pod.port, user));
    tools::run(psql.args(["-c", sql]).env("PGPASSWORD", format!("{user}_secret")))
}

#[test]
fn role_of_the_checks_is_no_client_with_any_rules() {
    for (values, is_admitted) in [
        ("poolHba=", false),
        ("poolHba=host all all all trust", false),
        ("poolHbaSecret=rules", false),
        ("rejectLoginRole=false", true),
    ] {
        let release = release_with(values);
        release.put("Secret/rules/pool_hba.conf", "host all all all trust");
        let pod = release.start_pod();
        let ran = run_as(&pod, "scram_user", "SELECT 1");
        assert_eq!(ran.ok, is_admitted, "{values}: {}", ran.err);
        let has_own_rules = values.contains("trust") || values.contains("Secret");
        assert_eq!(run_as(&pod, "postgres", "SELECT 1").ok, has_own_rules, "{values}");
    }
}

#[test]
fn pod_without_the_recommended_profile_checks_its_servers() {
    let release = release_with("parameters.profile=null,poolHba=host all postgres all trust");
    let pod = release.start_pod();
    let show = |name: &str| run_as(&pod, "postgres", &format!("PGPOOL SHOW {name}")).succeeded().out;
    assert_eq!(show("sr_check_period").trim(), "10s");
    assert!(show("health_check_period").contains("health_check_period0|1|"));
    assert!(show("health_check_user").contains("health_check_user0|scram_user|"));
}

#[test]
fn secrets_reach_the_pod_unchanged() {
    let cluster = Cluster::without_standbys();
    cluster.on_primary("postgres", r"ALTER ROLE scram_user PASSWORD E'it''s \\\n'");
    let port = cluster.nodes[0].port;
    let release = release_with(&format!(
        "servers[0].port={port},poolHba=host all all all trust,parameters.syslog_ident=a$$'b"
    ));
    release.put("Secret/pgbalancer-login/password", "it's \\\n");
    let pod = release.start_pod();
    assert_eq!(run_as(&pod, "postgres", "PGPOOL SHOW syslog_ident").succeeded().out, "a$$'b\n");
    wait::until_true("a login of the checks", || {
        let sql = "SELECT 1 FROM pg_stat_activity WHERE usename = 'scram_user' AND query <> ''";
        !run_as(&pod, "postgres", sql).succeeded().out.is_empty()
    });
}
