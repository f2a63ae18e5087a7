//! Connection pool: connections are reset, and reused only for equal users, databases and options.

use std::collections::BTreeSet;

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, ConnectTarget, POOL_ACTIVITY, shared, wait};

/// One worker for one session at a time, so that each session gets the connection of the previous one.
fn one_worker() -> Conf {
    Conf::drop_in(shared()).weights([1, 0, 0]).set("num_init_children", "1")
}

fn backend_pid(target: &ConnectTarget) -> String {
    session(target, |client| client.query_value("SELECT pg_backend_pid() + 0"))
}

fn session<T>(target: &ConnectTarget, talk: impl FnOnce(&mut Client) -> T) -> T {
    let mut client = Client::connect(target);
    let answer = talk(&mut client);
    client.terminate();
    answer
}

#[test]
fn next_session_reuses_the_connection_after_discard_all() {
    let cluster = shared();
    let database = cluster.database("reuse");
    let balancer = Balancer::start(one_worker());
    let target = balancer.target(&database);
    let mark = cluster.primary().log.position();
    let first = backend_pid(&target);
    assert_eq!(backend_pid(&target), first);
    wait::until_true("DISCARD ALL at the server", || {
        let statements = cluster.primary().log.statements(mark, &database);
        statements.iter().filter(|text| text.trim() == "DISCARD ALL").count() == 2
    });
}

#[test]
fn pooled_connections_do_not_block_database_commands() {
    let cluster = shared();
    let database = cluster.database("left");
    let balancer = Balancer::start(Conf::drop_in(cluster).set("num_init_children", "4"));
    let mut client = Client::connect(&balancer.target("postgres"));
    let mut change = |used: &str, statement: &str| {
        // Several sessions, so that other workers have pooled connections, too.
        (0..4).for_each(|_| drop(backend_pid(&balancer.target(used))));
        let reply = client.query(statement);
        assert_eq!(reply.error().map(|error| error.message), None, "{statement}");
    };
    change(&database, &format!("ALTER DATABASE {database} RENAME TO left_alone"));
    change("left_alone", &format!("CREATE DATABASE {database} TEMPLATE left_alone"));
    change("left_alone", "DROP DATABASE left_alone");
}

#[test]
fn session_state_is_reset_for_the_next_session() {
    // (statement of the first session, query of the next one, result in a new session)
    let cases = [
        ("SET work_mem = '7MB'", "SHOW work_mem", "4MB"),
        ("SET search_path = nowhere", "SHOW search_path", "\"$user\", public"),
        ("CREATE TEMP TABLE mine ()", "SELECT to_regclass('pg_temp.mine') IS NULL", "t"),
        ("PREPARE mine AS SELECT 1", "SELECT count(*) FROM pg_prepared_statements", "0"),
        ("LISTEN mine", "SELECT count(*) FROM pg_listening_channels()", "0"),
        (
            "SELECT pg_advisory_lock(7)",
            "SELECT pg_try_advisory_lock(7) AND pg_advisory_unlock_all() IS NOT NULL",
            "t",
        ),
        ("DECLARE mine CURSOR WITH HOLD FOR SELECT 1", "SELECT count(*) FROM pg_cursors", "0"),
        ("BEGIN; CREATE TABLE unfinished ()", "SELECT to_regclass('unfinished') IS NULL", "t"),
        ("BEGIN; SELECT 1/0", "SELECT 'clean'", "clean"),
        ("SET ROLE alice", "SELECT current_user", "postgres"),
        ("SET SESSION AUTHORIZATION bob", "SELECT session_user", "postgres"),
    ];
    let database = shared().database("clean");
    let balancer = Balancer::start(one_worker());
    let target = balancer.target(&database);
    for (leave, ask, fresh) in cases {
        session(&target, |client| client.query(leave));
        assert_eq!(session(&target, |client| client.query_value(ask)), fresh, "after {leave}");
    }
}

#[test]
fn protocol_level_statements_are_closed_between_sessions() {
    let database = shared().database("names");
    let balancer = Balancer::start(one_worker());
    let target = balancer.target(&database);
    for _ in 0..3 {
        session(&target, |client| {
            let reply = client.parse("mine", "SELECT 1").sync().send().read_until_ready();
            assert_eq!(reply.kinds(), "1Z");
        });
    }
}

#[test]
fn another_user_or_database_never_gets_the_connection() {
    let cluster = shared();
    let (one, two) = (cluster.database("one"), cluster.database("two"));
    let balancer = Balancer::start(one_worker());
    let mut seen = BTreeSet::new();
    for user in ["alice", "bob", "postgres"] {
        for database in [&one, &two] {
            let target = balancer.target(database).with_user(user);
            let row = session(&target, |client| {
                client
                    .query("SELECT pg_backend_pid(), session_user, current_database()")
                    .succeeded()
                    .rows()
                    .remove(0)
            });
            let texts: Vec<String> = row.into_iter().map(Option::unwrap).collect();
            assert_eq!(texts[1..], [user.to_owned(), database.clone()]);
            assert!(seen.insert(texts[0].clone()), "server process {} was used before {user}", texts[0]);
        }
    }
}

#[test]
fn startup_options_are_part_of_the_pool_key() {
    let database = shared().database("options");
    let balancer = Balancer::start(one_worker());
    let target = balancer.target(&database);
    for value in ["7", "9", "7"] {
        let option = format!("-c geqo_threshold={value}");
        let mut client = Client::try_connect(&target, &[("options", &option)]).unwrap();
        assert_eq!(client.query_value("SHOW geqo_threshold"), value);
        client.terminate();
    }
    assert_eq!(session(&target, |client| client.query_value("SHOW geqo_threshold")), "12");
}

#[test]
fn application_name_is_set_for_each_session() {
    let database = shared().database("appname");
    let balancer = Balancer::start(one_worker());
    let target = balancer.target(&database);
    for name in ["first", "second", "first"] {
        let mut client = Client::try_connect(&target, &[("application_name", name)]).unwrap();
        assert_eq!(client.query_value("SHOW application_name"), name);
        assert_eq!(client.parameters["application_name"], name);
        client.terminate();
    }
}

#[test]
fn full_pool_closes_the_longest_idle_connection() {
    let cluster = shared();
    let databases: Vec<String> = (0..3).map(|_| cluster.database("evict")).collect();
    let balancer = Balancer::start(one_worker().set("max_pool", "2"));
    let pid = |number: usize| backend_pid(&balancer.target(&databases[number]));
    let (zero, one) = (pid(0), pid(1));
    assert_eq!((pid(0), pid(1)), (zero.clone(), one.clone()), "two connections fit");
    assert_eq!(pid(0), zero);
    let _two = pid(2); // replaces the connection to database 1
    assert_eq!(pid(0), zero);
    assert_ne!(pid(1), one);
    let names = databases.join("','");
    let count = format!("SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname IN ('{names}')");
    wait::until_true("two connections to be left", || cluster.on_primary("postgres", &count) == "2");
}

#[test]
fn without_connection_cache_each_session_has_a_new_connection() {
    let cluster = shared();
    let database = cluster.database("nocache");
    let balancer = Balancer::start(one_worker().set("connection_cache", "off"));
    let target = balancer.target(&database);
    assert_ne!(backend_pid(&target), backend_pid(&target));
    let count = format!("SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{database}'");
    wait::until_true("no connection to be left", || cluster.on_primary("postgres", &count) == "0");
}

#[test]
fn reset_query_list_runs_between_sessions() {
    let cluster = shared();
    let database = cluster.database("reset");
    let balancer =
        Balancer::start(one_worker().set("reset_query_list", "'ABORT; RESET ALL; DEALLOCATE ALL'"));
    let mark = cluster.primary().log.position();
    session(&balancer.target(&database), |client| client.query("SET work_mem = '7MB'"));
    wait::until_true("the list at the server", || {
        let statements = cluster.primary().log.statements(mark, &database);
        let ran: Vec<&str> = statements.iter().map(|text| text.trim()).collect();
        ran.ends_with(&["RESET ALL", "DEALLOCATE ALL"]) && !ran.contains(&"DISCARD ALL")
    });
}

#[test]
fn a_connection_opens_when_a_session_first_needs_its_node() {
    let cluster = shared();
    let database = cluster.database("lazy");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let balancer = Balancer::start(Conf::drop_in(cluster).weights([0, 1, 0]));
    let count = format!("SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{database}'");
    let connections = || [0, 1, 2].map(|node| cluster.on_node(node, "postgres", &count));
    let mut client = Client::connect(&balancer.target(&database));
    client.query("SELECT * FROM t").succeeded();
    assert_eq!(connections()[2], "0", "node 2 was not needed");
    client.query("INSERT INTO t VALUES (1)").succeeded();
    assert_eq!(connections(), ["1", "1", "0"]);
}

#[test]
fn pooled_connection_closed_by_the_server_is_replaced() {
    let cluster = shared();
    let database = cluster.database("closed");
    let balancer = Balancer::start(one_worker());
    let target = balancer.target(&database);
    let pid = backend_pid(&target);
    cluster.on_primary("postgres", &format!("SELECT pg_terminate_backend({pid})"));
    let count = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {pid}");
    wait::until_equal("0".to_owned(), || cluster.on_primary("postgres", &count));
    assert_ne!(backend_pid(&target), pid);
}
