//! Servers of all supported versions but Debian's: logins, reads on the standby, and catalog queries.
//! `failover_under_load.rs` and `recovery.rs` test crashes and recovery with the oldest and the newest
//! version, or with those in `PGBALANCER_SERVERS`, such as "14 16 17".

use super::auth_matrix::{AuthFixture, check_server_logins};
use crate::cases::read_write_split::assert_functions_are_classified;
use crate::harness::balancer::Conf;
use crate::harness::tools;
use crate::harness::{Balancer, Client, Cluster, wait};

const SETUP: &str = "
    CREATE TABLE t (n int); INSERT INTO t VALUES (1); CREATE UNLOGGED TABLE unlogged (n int);
    CREATE VIEW v AS SELECT n FROM t; CREATE VIEW v_unlogged AS SELECT n FROM unlogged; CREATE SEQUENCE s;
    CREATE FUNCTION reader() RETURNS int STABLE LANGUAGE sql AS 'SELECT n FROM t';
    CREATE FUNCTION writer() RETURNS int VOLATILE LANGUAGE sql AS 'UPDATE t SET n = n RETURNING n'";

/// Reads and the node of each: the standby (1) or the primary (0).
const READS: [(&str, usize); 7] = [
    ("SELECT inet_server_port() FROM t", 1),
    ("SELECT inet_server_port() FROM v", 1),
    ("SELECT inet_server_port() FROM (SELECT reader()) r", 1),
    ("SELECT inet_server_port() FROM (SELECT writer()) w", 0),
    ("SELECT inet_server_port() FROM (SELECT count(*) FROM v_unlogged) u", 0),
    ("SELECT inet_server_port() FROM s", 0),
    ("SELECT inet_server_port() FROM pg_class LIMIT 1", 0),
];

#[test]
fn oldest_and_newest_version_are_served() {
    assert_served(&[13, 19]);
}

fn assert_served(versions: &[u32]) {
    let mut site: Option<AuthFixture> = None;
    for &version in versions {
        let cluster = Cluster::private_with_standbys(Some(version), 1);
        cluster.prepare("postgres", SETUP);
        let verifier =
            cluster.on_primary("postgres", "SELECT rolpassword FROM pg_authid WHERE rolname = 'scram_user'");
        let conf = (Conf::of(&cluster)
            .with_data_directories(&cluster)
            .set("backend_weight0", "0")
            .set("num_init_children", "2"))
        .set("enable_pool_hba", "on")
        .set("pool_passwd", "'pool_passwd'")
        .set("read_after_write", "session");
        let rules = "host all scram_user all scram-sha-256\nhost all all all trust\n";
        let passwords = format!("scram_user:{verifier}\n");
        let files = [("pool_hba.conf", rules), ("pool_passwd", &*passwords)];
        let balancer = Balancer::start_with(conf, &files);

        let mut client = Client::connect(&balancer.target("postgres"));
        assert!(client.query_value("SHOW server_version").starts_with(&format!("{version}.")));
        let nodes = wait::until("the replication check", wait::LIMIT, || {
            let nodes = client.query("SHOW POOL_NODES").succeeded();
            (nodes.column("replication_state")[1] == "streaming" && nodes.column("role")[0] == "primary")
                .then_some(nodes)
        });
        assert_eq!(nodes.column("role"), ["primary", "standby"], "{version}");
        assert_eq!(nodes.column("replication_state"), ["", "streaming"], "{version}");
        for (sql, node) in READS {
            let port = client.query_value(sql);
            assert_eq!(cluster.node_of_port(&port), node, "{version}: {sql}");
        }

        // The first session has written, so its reads stay on the primary for a moment.
        assert_functions_are_classified(&mut Client::connect(&balancer.target("postgres")));

        let mut psql = tools::psql(&balancer.target("postgres").with_user("scram_user"));
        let ran = tools::run(psql.args(["-c", "SELECT session_user"]).env("PGPASSWORD", "scram_user_secret"));
        assert_eq!(ran.succeeded().out, "scram_user\n", "{version}");
        let tour = |target| tools::run(&mut tools::python(target, "tour.py")).succeeded().out;
        assert_eq!(tour(&balancer.target("postgres")), tour(&cluster.target(0, "postgres")), "{version}");

        drop((client, balancer));
        let here = match site.take() {
            Some(site) => site.with_cluster(cluster),
            None => AuthFixture::new(cluster),
        };
        check_server_logins(&here);
        site = Some(here);
    }
}

mod long {
    use super::*;

    #[test]
    fn versions_in_between_are_served() {
        assert_served(&[14, 16, 17, 18]);
    }
}
