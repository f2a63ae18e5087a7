//! New clients use the open connections while the primary has no free one.

use std::time::Duration;

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, pcp, wait};

/// Longer than `login_cache_ttl` of the tests, and than the time for which any connection of `auth_query` stays open.
const EXPIRED: Duration = Duration::from_millis(2500);

fn conf(cluster: &Cluster) -> Conf {
    let conf = Conf::of(cluster).set("login_cache_ttl", "1").set("auth_failure_delay", "0");
    // The user tells the connections of `auth_query` from those of the checks.
    cluster.prepare("postgres", "ALTER ROLE bob SUPERUSER");
    conf.set("auth_user", "'bob'").set("failover_wait_timeout", "1")
}

/// Returns a server with few connections, and a direct one to it.
fn small_server() -> (Cluster, Client) {
    let cluster = Cluster::without_standbys();
    cluster.primary().restart_with("max_connections = 25");
    let admin = Client::connect(&cluster.target(0, "postgres"));
    (cluster, admin)
}

/// Takes all free connections, also the reserved ones.
fn fill(cluster: &Cluster) -> Vec<Client> {
    std::iter::from_fn(|| Client::try_connect(&cluster.target(0, "postgres"), &[]).ok()).collect()
}

fn log_in(target: &ConnectTarget) -> Result<Client, String> {
    let mut client = Client::with_password(target, "scram_user_secret").map_err(|error| error.code)?;
    client.run(&["SELECT txid_current()"]);
    Ok(client)
}

fn wait_for_lookup_connections(admin: &mut Client, count: usize) {
    wait::until_equal(count.to_string(), || {
        admin.query_value("SELECT count(*) FROM pg_stat_activity WHERE usename = 'bob'")
    });
}

#[test]
fn clients_of_all_workers_get_in_while_the_primary_is_full() {
    let (cluster, mut admin) = small_server();
    let balancer = Balancer::start(conf(&cluster).with_8_workers());
    let target = balancer.target("postgres").with_user("scram_user");
    log_in(&target).unwrap().terminate();
    let processes =
        "SELECT string_agg(pid::text, ',' ORDER BY pid) FROM pg_stat_activity WHERE usename = 'scram_user'";
    let before = admin.query_value(processes);
    wait::hold(EXPIRED);
    let mut others = fill(&cluster);
    // Seven workers have had no client yet.
    for _ in 0..2 {
        balancer.clients_of_workers(8, |_| log_in(&target).unwrap()).into_iter().for_each(Client::terminate);
        balancer.reload();
        wait::hold(EXPIRED);
        others.extend(fill(&cluster));
    }
    assert_eq!(admin.query_value(processes), before);
    // Another worker may have got a place that a check has freed, and keeps the connection now.
    wait_for_lookup_connections(&mut admin, 1);
}

#[test]
fn login_keeps_the_warm_connection_while_the_primary_fills() {
    let (cluster, _admin) = small_server();
    let balancer =
        Balancer::start(conf(&cluster).set("num_init_children", "1").set("default_pool_size", "20"));
    let target = balancer.target("postgres").with_user("scram_user");
    let process = || {
        log_in(&target).unwrap().query_value(
            "SELECT (array_agg(pid ORDER BY backend_start))[1:9] FROM pg_stat_activity WHERE usename = 'scram_user'",
        )
    };
    // There is a reserve only from ten places on.
    let mut clients: Vec<Client> = (0..9).map(|_| log_in(&target).unwrap()).collect();
    clients.iter_mut().for_each(|client| client.run(&["BEGIN", "SELECT txid_current()"]));
    clients.into_iter().for_each(|mut client| client.run(&["COMMIT"]));
    let first = process();
    let mut others = fill(&cluster);
    // Passes through the places for superusers and the reserve of pgbalancer.
    for _ in 0..6 {
        others.pop();
        wait::hold(EXPIRED);
        assert_eq!(process(), first);
    }
}

/// Starts pgbalancer with a pool that is larger than the limits of the servers, and fills it with idle connections.
fn after_burst(cluster: &Cluster, database: &str) -> (Balancer, Vec<Client>) {
    let balancer = Balancer::start(Conf::of(cluster).set("default_pool_size", "30"));
    balancer.wait_roles();
    let target = balancer.target(database).with_user("alice");
    let mut clients: Vec<Client> = (0..30).map(|_| Client::connect(&target)).collect();
    burst(&mut clients);
    (balancer, clients)
}

fn burst(clients: &mut [Client]) {
    clients.iter_mut().for_each(|client| _ = client.simple("SELECT pg_sleep(1)").send());
    clients.iter_mut().for_each(|client| _ = client.read_until_ready().succeeded());
}

/// Logs in as a migration does. The deadline is well before `connection_life_time`.
fn connect_directly(cluster: &Cluster, database: &str) -> Client {
    let target = cluster.target(0, database).with_user("alice");
    wait::until("a direct login", wait::LIMIT, || Client::try_connect(&target, &[]).ok())
}

const OF_ALICE: &str = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'alice'";

#[test]
fn idle_connections_leave_room_on_a_small_server() {
    let (cluster, mut admin) = small_server();
    let _running = after_burst(&cluster, "postgres");
    // The first ones take the reserve, which the pool must restore for the others.
    let _direct = [(); 4].map(|()| connect_directly(&cluster, "postgres"));
    assert!(admin.query_value(OF_ALICE).parse::<u32>().unwrap() > 4);
}

#[test]
fn idle_connections_leave_room_under_the_limit_of_a_role_or_database() {
    let cluster = Cluster::without_standbys();
    let database = cluster.database("limited");
    for object in ["ROLE alice".to_owned(), format!("DATABASE {database}")] {
        cluster.on_primary("postgres", &format!("ALTER {object} CONNECTION LIMIT 20"));
        let _running = after_burst(&cluster, &database);
        connect_directly(&cluster, &database);
        cluster.on_primary("postgres", &format!("ALTER {object} CONNECTION LIMIT -1"));
    }
}

/// After a start from a URL, the checks have the role and the database of the clients.
#[test]
fn checks_leave_room_under_the_limit_of_their_role_or_database() {
    let cluster = Cluster::without_standbys();
    let database = cluster.database("limited");
    for object in ["ROLE alice".to_owned(), format!("DATABASE {database}")] {
        cluster.on_primary("postgres", &format!("ALTER {object} CONNECTION LIMIT 20"));
        let mut conf = Conf::of(&cluster).set("default_pool_size", "30");
        for check in ["sr_check", "health_check"] {
            conf = conf.set(&format!("{check}_user"), "alice").set(&format!("{check}_database"), &database);
        }
        let balancer = Balancer::start(conf);
        let target = balancer.target(&database).with_user("alice");
        let mut clients: Vec<Client> = (0..30).map(|_| Client::connect(&target)).collect();
        burst(&mut clients);
        let _direct = [(); 2].map(|()| connect_directly(&cluster, &database));
        cluster.on_primary("postgres", &format!("ALTER {object} CONNECTION LIMIT -1"));
    }
}

#[test]
fn withdrawn_access_ends_while_the_primary_is_full() {
    let (cluster, mut admin) = small_server();
    let cases = [
        ("unchanged", "COMMENT ON ROLE NAME IS 'same'", Ok(())),
        ("password", "ALTER ROLE NAME PASSWORD 'new'", Err("28P01")),
        ("sent", "COMMENT ON ROLE NAME IS 'same'", Ok(())),
        ("sent_old", "ALTER ROLE NAME PASSWORD 'new'", Err("28P01")),
        ("expired", "ALTER ROLE NAME VALID UNTIL '2000-01-01'", Err("28P01")),
        ("nologin", "ALTER ROLE NAME NOLOGIN", Err("28000")),
        ("noconnect", "REVOKE CONNECT ON DATABASE shop FROM NAME", Err("42501")),
        ("closed", "ALTER ROLE NAME CONNECTION LIMIT 0", Err("53300")),
        ("tenant", "ALTER ROLE NAME SET app.tenant = 'b'", Err("53300")),
        ("member", "REVOKE alice FROM NAME", Err("53300")),
        ("attribute", "ALTER ROLE NAME BYPASSRLS", Err("53300")),
    ];
    admin.run(&["CREATE DATABASE shop", "REVOKE CONNECT ON DATABASE shop FROM PUBLIC"]);
    let hba = admin.query_value("SHOW hba_file");
    let rules = std::fs::read_to_string(&hba).unwrap();
    std::fs::write(&hba, format!("host shop +alice all scram-sha-256\n{rules}")).unwrap();
    admin.run(&["SELECT pg_reload_conf()"]);
    // With the cached hashes, only the check of the access notices a change.
    let conf = conf(&cluster).set("auth_query_cache_expiry", "1h").set("num_init_children", "1");
    let rules = "local all all trust\nhost all postgres all trust\nhost all user_sent,user_sent_old all password\n\
                 host all all all md5\n";
    let balancer = Balancer::start_with(conf, &[("pool_hba.conf", rules)]);
    let target = |name: &str| balancer.target("shop").with_user(&format!("user_{name}"));
    let mut run_as = |name: &str, sql: &str| admin.run(&[&sql.replace("NAME", &format!("user_{name}"))]);
    for (name, ..) in cases {
        run_as(
            name,
            "CREATE ROLE NAME LOGIN PASSWORD 'scram_user_secret' IN ROLE alice; GRANT CONNECT ON DATABASE shop TO NAME",
        );
        run_as(name, "ALTER ROLE NAME SET app.tenant = 'a'; ALTER ROLE NAME SET role = alice");
        log_in(&target(name)).unwrap().terminate();
    }
    cases.iter().for_each(|(name, change, _)| run_as(name, change));
    wait::hold(EXPIRED);
    let _others = fill(&cluster);
    let check = |(name, _, expected): &(&str, &str, Result<(), &str>)| {
        assert_eq!(log_in(&target(name)).map(drop), expected.map_err(str::to_owned), "{name}");
    };
    // The later clients wait for room, and an idle connection is closed for them.
    let (decided, waiting) = cases.split_at(6);
    decided.iter().for_each(check);
    std::thread::scope(|scope| waiting.iter().for_each(|case| drop(scope.spawn(move || check(case)))));
}

#[test]
fn connection_of_auth_query_yields_its_database() {
    let cluster = Cluster::without_standbys();
    let mut direct = Client::connect(&cluster.target(0, "postgres"));
    let balancer = Balancer::start(conf(&cluster).with_8_workers().set("auth_dbname", "''"));
    let mut admin = Client::connect(&balancer.target("postgres"));
    let statements = [
        ("one", "DROP DATABASE one"),
        ("two", "ALTER DATABASE two RENAME TO other"),
        ("three", "CREATE DATABASE copy TEMPLATE three"),
    ];
    for (database, _) in statements {
        admin.run(&[&format!("CREATE DATABASE {database}")]);
        let target = balancer.target(database).with_user("scram_user");
        balancer.clients_of_workers(3, |_| log_in(&target).unwrap()).into_iter().for_each(Client::terminate);
    }
    wait::hold(EXPIRED);
    wait_for_lookup_connections(&mut direct, 3);
    admin.run(&statements.map(|(_, sql)| sql));
}

#[test]
fn connection_of_auth_query_lets_the_server_sleep() {
    let cluster = Cluster::without_standbys();
    let mut admin = Client::connect(&cluster.target(0, "postgres"));
    let balancer = Balancer::start(conf(&cluster).set("server_sleep_timeout", "1"));
    let client = log_in(&balancer.target("postgres").with_user("scram_user")).unwrap();
    wait::hold(EXPIRED);
    wait_for_lookup_connections(&mut admin, 1);
    client.terminate();
    wait_for_lookup_connections(&mut admin, 0);
}

#[test]
fn connection_of_auth_query_leaves_a_former_primary() {
    let cluster = Cluster::private_with_standbys(None, 1);
    let mut admin = Client::connect(&cluster.target(0, "postgres"));
    let balancer = Balancer::start_with(conf(&cluster), &[pcp::CONF]);
    let _client = log_in(&balancer.target("postgres").with_user("scram_user")).unwrap();
    wait::hold(EXPIRED);
    wait_for_lookup_connections(&mut admin, 1);
    cluster.on_node(1, "postgres", "SELECT pg_promote()");
    pcp::tool(&balancer, "pcp_detach_node 0").succeeded();
    wait_for_lookup_connections(&mut admin, 0);
}

mod long {
    use super::*;

    #[test]
    fn full_pool_notices_a_raised_limit_of_its_role() {
        let cluster = Cluster::without_standbys();
        cluster.on_primary("postgres", "ALTER ROLE alice CONNECTION LIMIT 20");
        let (_balancer, mut clients) = after_burst(&cluster, "postgres");
        cluster.on_primary("postgres", "ALTER ROLE alice CONNECTION LIMIT 40");
        wait::until_true("a larger pool", || {
            burst(&mut clients);
            cluster.on_primary("postgres", OF_ALICE).parse::<u32>().unwrap() > 20
        });
    }
}
