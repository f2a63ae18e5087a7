//! One command ends all sessions of a user, and leaves nothing that admits its old password.

use super::operator_commands::error;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, rest, shared, wait};

fn conf(cluster: &Cluster) -> Conf {
    Conf::of(cluster)
        .with_8_workers()
        .set("rest_api_enabled", "on")
        .set("pgbouncer_admin_users", "'postgres'")
}

/// Returns the number of server processes of the user on all nodes.
fn processes(cluster: &Cluster, user: &str) -> usize {
    let sql = format!("SELECT count(*) FROM pg_stat_activity WHERE usename = '{user}'");
    let count = |node| cluster.on_node(node, "postgres", &sql).parse::<usize>().unwrap();
    (0..cluster.nodes.len()).map(count).sum()
}

#[test]
fn one_command_ends_everything_of_a_user() {
    let cluster = shared();
    let user = cluster.database("stolen");
    cluster.prepare("postgres", &format!("DROP ROLE IF EXISTS {user}; CREATE ROLE {user} LOGIN"));
    let balancer = Balancer::start(conf(cluster));
    let target = balancer.target(&user).with_user(&user);
    let mut bystander = Client::connect(&balancer.target(&user).with_user("alice"));
    let command = format!("PGPOOL TERMINATE USER '{user}'");
    assert!(error(&bystander.query(&command)).starts_with("permission denied"));
    let commands: [&dyn Fn(); 3] = [
        &|| Client::connect(&balancer.target("postgres")).run(&[&command]),
        &|| Client::connect(&balancer.target("pgbouncer")).run(&[&format!("KILL_USER {user}")]),
        &|| {
            rest::post(&balancer, "/api/v1/sessions/terminate", &format!(r#"{{"user": "{user}"}}"#))
                .success_json();
        },
    ];
    for terminate in commands {
        let [mut idle, mut listening, mut running, mut killed] = [(); 4].map(|()| Client::connect(&target));
        for client in [&mut running, &mut killed] {
            client
                .simple("DO $$ BEGIN RAISE NOTICE 'runs'; PERFORM pg_sleep(600); END $$")
                .send()
                .read_until('N');
        }
        drop(killed);
        listening.run(&["LISTEN news"]);
        idle.run(&["SELECT 1", "SELECT txid_current()"]);
        terminate();
        for mut client in [idle, listening, running] {
            assert_eq!(client.read_until('E').error_code(), "57P01");
        }
        wait::until_equal(0, || processes(cluster, &user));
        assert_eq!(bystander.query_value("SELECT 1"), "1");
    }
}

mod hosts {
    use super::*;
    use crate::harness::tools;

    #[test]
    fn old_password_admits_nobody_after_the_command() {
        let cluster = Cluster::private_with_standbys(None, 0);
        let conf = conf(&cluster).set("login_cache_ttl", "1h").set("auth_query_cache_expiry", "1h");
        let conf = conf.set("auth_failure_delay", "0").set("num_init_children", "1");
        // With the first method pgbalancer checks the password, and with the second one the server does.
        for (method, conf) in [("scram-sha-256", conf.clone()), ("password", conf.without_auth_query())] {
            let set_password =
                |it| cluster.on_primary("postgres", &format!("ALTER ROLE scram_user PASSWORD '{it}'"));
            set_password("old");
            let hba = format!("host all postgres all trust\nhost all all all {method}\n");
            let balancer = Balancer::start_with(conf, &[("pool_hba.conf", &hba)]);
            let target = balancer.target("postgres").with_user("scram_user");
            let admits =
                |password| tools::run(tools::psql(&target).args(["-c", ""]).env("PGPASSWORD", password)).ok;
            assert!(admits("old"), "{method}");
            set_password("new");
            assert!(admits("old"), "{method}: the login is remembered");
            Client::connect(&balancer.target("postgres")).run(&["PGPOOL TERMINATE USER 'scram_user'"]);
            wait::until_equal(0, || processes(&cluster, "scram_user"));
            // The first attempt opens a connection, and must not make the old login valid again.
            assert_eq!(["new", "old"].map(admits), [true, false], "{method}");
        }
    }
}
