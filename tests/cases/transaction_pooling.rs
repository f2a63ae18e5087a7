//! `pool_mode`: sessions share server connections between transactions without side effects.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, ConnectTarget, POOL_ACTIVITY, shared, wait};

/// One worker with many sessions, all on the primary.
fn sharing(mode: &str) -> Conf {
    Conf::of(shared())
        .weights([1, 0, 0])
        .set("num_init_children", "1")
        .set("sessions_per_child", "40")
        .set("pool_mode", mode)
}

fn pid(client: &mut Client) -> String {
    client.query_value("SELECT pg_backend_pid() + 0")
}

fn clients(target: &ConnectTarget, count: usize) -> Vec<Client> {
    (0..count).map(|_| Client::connect(target)).collect()
}

#[test]
fn clients_that_take_turns_need_one_connection() {
    let database = shared().database("turns");
    for (mode, connections) in [("session", 9), ("transaction", 1)] {
        let balancer = Balancer::start(sharing(mode).set("default_pool_size", "9"));
        let mut clients = clients(&balancer.target(&database), 9);
        for round in 0..3 {
            let pids: BTreeSet<String> = clients.iter_mut().map(pid).collect();
            assert_eq!(pids.len(), connections, "pool_mode = {mode}, round {round}");
        }
    }
}

#[test]
fn sessions_that_only_write_return_their_connections() {
    let database = shared().database("writers");
    shared().prepare(&database, "CREATE TABLE t (n int)");
    let balancer = Balancer::start(sharing("transaction"));
    let mut clients = clients(&balancer.target(&database), 5);
    // At first it is unknown whether the functions change settings.
    let rounds = [(); 3].map(|()| {
        let write = "INSERT INTO t VALUES (abs(-7)) RETURNING pg_backend_pid()";
        clients.iter_mut().map(|client| client.query_value(write)).collect::<BTreeSet<_>>().len()
    });
    assert_eq!(rounds[2], 1, "{rounds:?}");
}

#[test]
fn session_state_pins_the_server_connection() {
    let cluster = shared();
    let database = cluster.database("stays");
    cluster.prepare(
        &database,
        "CREATE TABLE t (id serial); CREATE FUNCTION leaves_nothing() RETURNS int LANGUAGE sql AS 'SELECT 1'",
    );
    // (statement, whether it pins the connection)
    let cases = [
        ("SELECT 1", false),
        ("SELECT * FROM t", false),
        ("SELEC 1", false),
        ("DO $$ BEGIN PERFORM pg_advisory_lock(8); EXECUTE 'SELEC 1'; END $$", true),
        ("BEGIN; SELECT 1; COMMIT", false),
        ("SET work_mem = '7MB'", true),
        ("INSERT INTO t DEFAULT VALUES", false),
        ("SELECT nextval('t_id_seq')", false),
        ("DO 'BEGIN END'", false),
        ("SELECT leaves_nothing()", false),
        ("BEGIN", true),
        ("CREATE TEMP TABLE mine ()", true),
        ("LISTEN mine", false),
        ("DO 'BEGIN LISTEN mine; END'", true),
        ("SELECT pg_advisory_lock(7)", true),
        ("DECLARE mine CURSOR WITH HOLD FOR SELECT 1", true),
    ];
    let balancer = Balancer::start(sharing("transaction"));
    let target = balancer.target(&database);
    for (text, keeps) in cases {
        let (mut one, mut other) = (Client::connect(&target), Client::connect(&target));
        one.query(text);
        if text.contains("INSERT") || text.contains("nextval") {
            // After a new text, the connection waits for a call of `lastval()`.
            (0..5).for_each(|_| _ = one.query(text));
        }
        let its = pid(&mut one);
        assert_eq!(pid(&mut other) != its, keeps, "{text}");
        assert_eq!(pid(&mut one), its, "{text}");
        one.terminate();
        other.terminate();
    }
}

#[test]
fn sequence_values_are_separate_for_each_session() {
    let cluster = shared();
    let database = cluster.database("lastval");
    cluster.prepare(&database, "CREATE TABLE t (id serial)");
    let insert = "INSERT INTO t DEFAULT VALUES";
    let balancer = Balancer::start(sharing("transaction").with_8_workers());
    let target = balancer.target(&database);
    let (mut one, mut other) = (Client::connect(&target), Client::connect(&target));
    let given = one.query_value("INSERT INTO t DEFAULT VALUES RETURNING id");
    other.query(insert).succeeded();
    assert_eq!(one.query_value("SELECT lastval()"), given);
    one.query("BEGIN").succeeded();
    let given = one.query_value("INSERT INTO t DEFAULT VALUES RETURNING id");
    assert_eq!(one.query_value("SELECT lastval()"), given);
    one.query("COMMIT").succeeded();
}

#[test]
fn settings_and_prepared_statements_follow_the_session() {
    let database = shared().database("dressed");
    let balancer = Balancer::start(sharing("transaction").with_8_workers());
    let target = balancer.target(&database);
    let mut clients = clients(&target, 4);
    for (number, client) in clients.iter_mut().enumerate() {
        // Two pairs of clients with equal settings.
        client.query(&format!("SET work_mem = '{}MB'", 5 + number / 2)).succeeded();
        client.parse("mine", &format!("SELECT {}", number / 2)).sync().send().read_until_ready();
    }
    let mut seen = BTreeSet::new();
    for _ in 0..3 {
        for (number, client) in clients.iter_mut().enumerate() {
            assert_eq!(client.query_value("SHOW work_mem"), format!("{}MB", 5 + number / 2));
            let reply = client.bind("", "mine", &[]).execute("", 0).sync().send().read_until_ready();
            assert_eq!(reply.value(), Some((number / 2).to_string()));
            let other = client.bind("", "other", &[]).sync().send().read_until_ready();
            assert_eq!(other.error_code(), "26000");
            seen.insert(pid(client));
        }
    }
    assert!(seen.len() < clients.len(), "{seen:?}");
    let mut fresh = Client::connect(&target);
    assert_eq!(fresh.query_value("SHOW work_mem"), "4MB");
    assert_eq!(fresh.query_value("SELECT count(*) FROM pg_prepared_statements"), "0");
}

#[test]
fn prepared_statements_of_other_sessions_are_not_visible() {
    let database = shared().database("names");
    // With a larger pool, a worker opens a second connection if the first one moves slowly.
    let balancer = Balancer::start(sharing("transaction").with_8_workers().set("default_pool_size", "1"));
    let mut clients = clients(&balancer.target(&database), 3);
    for (number, client) in clients.iter_mut().enumerate() {
        assert_eq!(client.query("EXECUTE q").error_code(), "26000");
        let reply = client.bind("", "mine", &[]).execute("", 0).sync().send().read_until_ready();
        assert_eq!(reply.error_code(), "26000");
        client.query(&format!("PREPARE q AS SELECT {number}")).succeeded();
        client.parse("mine", &format!("SELECT {number}")).sync().send().read_until_ready().succeeded();
    }
    let mut seen = BTreeSet::new();
    for _ in 0..3 {
        for (number, client) in clients.iter_mut().enumerate() {
            assert_eq!(client.query_value("EXECUTE q"), number.to_string());
            let reply = client.bind("", "mine", &[]).execute("", 0).sync().send().read_until_ready();
            assert_eq!(reply.value(), Some(number.to_string()));
            seen.insert(pid(client));
        }
    }
    assert_eq!(seen.len(), 1);
}

/// Two connections have the statement of an earlier session, which was prepared before the table changed.
#[test]
fn new_statement_does_not_use_an_outdated_one_of_the_same_text() {
    let database = shared().database("outdated_statement");
    shared().prepare(&database, "CREATE TABLE t (n int)");
    let balancer = Balancer::start(sharing("transaction"));
    let [mut old, mut new, mut holder] = [(); 3].map(|()| Client::connect(&balancer.target(&database)));
    let prepare = |client: &mut Client| {
        client.parse("s", "SELECT * FROM t").sync().send().read_until_ready().succeeded();
    };
    let execute =
        |client: &mut Client| client.bind("", "s", &[]).execute("", 0).sync().send().read_until_ready();
    let hold = |client: &mut Client| {
        client.query("BEGIN").succeeded();
        pid(client)
    };
    prepare(&mut holder);
    let first = hold(&mut holder);
    prepare(&mut old);
    holder.query("COMMIT").succeeded();
    shared().prepare(&database, "ALTER TABLE t ADD m int");
    prepare(&mut new);
    assert_eq!(hold(&mut holder), first);
    execute(&mut new).succeeded();
}

/// The client asks only for the types of the result, as libpq does.
#[test]
fn new_statement_does_not_use_outdated_parameter_types() {
    let database = shared().database("outdated_parameter");
    shared().prepare(&database, "CREATE TABLE t AS SELECT 1 AS k, 2 AS v");
    let balancer = Balancer::start(sharing("transaction"));
    let [mut old, mut new] = [(); 2].map(|()| Client::connect(&balancer.target(&database)));
    let execute = |client: &mut Client| {
        let reply =
            client.bind("", "s", &["1"]).describe('P', "").execute("", 0).sync().send().read_until_ready();
        assert_eq!(reply.succeeded().value().as_deref(), Some("2"));
    };
    execute(old.parse("s", "SELECT v FROM t WHERE k = $1"));
    shared().prepare(&database, "ALTER TABLE t ALTER k TYPE text");
    old.query("BEGIN").succeeded();
    pid(&mut old);
    execute(new.parse("s", "SELECT v FROM t WHERE k = $1"));
    old.query("COMMIT").succeeded();
    execute(&mut new);
}

#[test]
fn unnamed_statement_of_another_session_is_not_visible() {
    let balancer = Balancer::start(sharing("transaction").with_8_workers());
    let target = balancer.target(&shared().database("foreign_unnamed"));
    let [mut one, mut other] = [(); 2].map(|()| Client::connect(&target));
    for describes in [false, true] {
        one.extended("SELECT 'secret'", &[]).succeeded();
        match describes {
            true => other.describe('S', ""),
            false => other.bind("", "", &[]).execute("", 0),
        };
        let reply = other.sync().send().read_until_ready();
        assert_eq!((reply.kinds(), reply.error_code()), ("EZ".to_owned(), "26000".to_owned()));
    }
}

#[test]
fn state_left_by_pipelined_statements_pins_the_connection() {
    // (statement that is followed at once by a read, query of the other session, expected result)
    let cases = [
        ("SET work_mem = '7MB'", "SHOW work_mem", "4MB"),
        ("SET ROLE alice", "SELECT current_user", "postgres"),
        ("LISTEN mine", "SELECT count(*) FROM pg_listening_channels()", "0"),
        (
            "SELECT pg_advisory_lock(7)",
            "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()",
            "0",
        ),
    ];
    let database = shared().database("ahead");
    let balancer = Balancer::start(sharing("transaction").with_8_workers());
    let target = balancer.target(&database);
    for (leave, ask, fresh) in cases {
        let mut clients = clients(&target, 2);
        let [one, other] = clients.as_mut_slice() else { unreachable!() };
        for client in [&mut *one, &mut *other] {
            assert_eq!(client.query_value("SELECT 1"), "1");
            assert_eq!(client.query_value("SELECT 1"), "1");
        }
        one.simple(leave).simple("SELECT 1").send();
        one.read_until_ready().succeeded();
        assert_eq!(one.read_until_ready().value().as_deref(), Some("1"));
        assert_eq!(other.query_value(ask), fresh, "after {leave}");
    }
}

#[test]
fn long_statements_do_not_block_other_sessions() {
    let database = shared().database("long");
    let balancer = Balancer::start(sharing("transaction").set("pool_concurrency", "1"));
    let target = balancer.target(&database);
    let mut clients = clients(&target, 6);
    let slow = "SELECT count(*) FROM generate_series(1, 100000000) a, generate_series(1, 1000) b";
    let (long, others) = clients.split_at_mut(3);
    long.iter_mut().for_each(|client| {
        client.query("SELECT 1");
    });
    long.iter_mut().for_each(|client| {
        client.simple(slow).send();
    });
    for client in others.iter_mut() {
        assert_eq!(client.query_value("SELECT 1"), "1");
    }
    assert!(long.iter().all(|client| !client.has_unread_data()));
    // A server ignores a cancel request that arrives before the statement.
    let active =
        format!("SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{database}' AND state = 'active'");
    wait::until_equal(3, || {
        let count =
            |id| Client::connect(&shared().target(id, "postgres")).query_value(&active).parse::<u32>();
        (0..shared().nodes.len()).map(|id| count(id).unwrap()).sum::<u32>()
    });
    // A cancel request affects only the statement of its client.
    let [first, second, third] = long else { unreachable!() };
    second.cancel();
    assert_eq!(second.read_until_ready().error_code(), "57014");
    assert!(!first.has_unread_data() && !third.has_unread_data());
    for client in [first, third] {
        client.cancel();
        assert_eq!(client.read_until_ready().error_code(), "57014");
    }
    assert_eq!(others[0].query_value("SELECT 1"), "1");
}

/// The statements need no processor, as on a large server.
#[test]
fn concurrency_rises_while_the_server_keeps_up() {
    let database = shared().database("concurrency");
    let balancer = Balancer::start(sharing("transaction").set("default_pool_size", "30"));
    let clients = clients(&balancer.target(&database), 30);
    let mut observer = Client::connect(&shared().target(0, "postgres"));
    let sleeping = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = '{database}' AND wait_event = 'PgSleep'"
    );
    let (is_done, start) = (&AtomicBool::new(false), Instant::now());
    std::thread::scope(|scope| {
        for mut client in clients {
            scope.spawn(move || {
                while !is_done.load(Relaxed) && start.elapsed() < wait::LIMIT {
                    client.query("SELECT pg_sleep(0.007)").succeeded();
                }
            });
        }
        wait::until_true("25 statements at once", || {
            observer.query_value(&sleeping).parse::<u32>().unwrap() >= 25
        });
        is_done.store(true, Relaxed);
    });
}

#[test]
fn sessions_wait_for_a_shared_connection() {
    let database = shared().database("turn");
    // A read like any other; pg_backend_pid() itself always runs on the primary.
    let process = "CREATE FUNCTION process() RETURNS int STABLE LANGUAGE sql AS 'SELECT pg_backend_pid()'";
    shared().prepare(&database, process);
    let balancer = Balancer::start(sharing("transaction").set("pool_concurrency", "1"));
    let mut clients = clients(&balancer.target(&database), 20);
    let mut fewest = clients.len();
    for _ in 0..20 {
        clients.iter_mut().for_each(|client| {
            client.simple("SELECT process()").send();
        });
        let replies = clients.iter_mut().map(|client| client.read_until_ready().value().unwrap());
        let pids: BTreeSet<String> = replies.collect();
        fewest = fewest.min(pids.len());
    }
    // Not in every round: on a busy machine, statements take too long, and sessions get further connections.
    assert!(fewest < 12, "{fewest}");
    // A client that disconnects while it waits does not block the others.
    clients.iter_mut().for_each(|client| {
        client.simple("SELECT 1").send();
    });
    clients.truncate(2);
    for client in &mut clients {
        assert_eq!(client.read_until_ready().value().unwrap(), "1");
        assert_eq!(client.query_value("SELECT 2"), "2");
    }
    assert_eq!(clients[1].query_value("SELECT 3"), "3");
}

#[test]
fn session_waits_for_a_connection_at_the_server_limit() {
    let cluster = shared();
    let database = cluster.database("places");
    cluster.on_node(0, &database, "DROP ROLE IF EXISTS few; CREATE ROLE few LOGIN CONNECTION LIMIT 3");
    let balancer = Balancer::start(sharing("transaction").with_8_workers().set("failover_wait_timeout", "4"));
    let target = ConnectTarget { user: "few".to_owned(), ..balancer.target(&database) };
    // All clients at once, with statements that take too long to wait for.
    let mut clients = clients(&target, 12);
    for round in 0..4 {
        clients.iter_mut().for_each(|client| {
            client.simple("SELECT count(*) FROM generate_series(1, 200000)").send();
        });
        for client in &mut clients {
            assert_eq!(client.read_until_ready().succeeded().value().unwrap(), "200000", "round {round}");
        }
    }
    let mut of_another_user = Client::connect(&balancer.target(&database));
    let kept = pid(&mut of_another_user);
    // If sessions keep their connections, the others fail after failover_wait_timeout with the reason.
    let (holders, others) = clients.split_at_mut(3);
    for client in holders.iter_mut() {
        client.query("BEGIN; SELECT count(*) FROM pg_class").succeeded();
    }
    let reply = others[0].simple("SELECT 1").send().read_until('E');
    let error = reply.error().expect("no connection comes free");
    assert_eq!(error.code, "57P03");
    assert!(error.message.contains("has reached its connection limit"), "{}", error.message);
    assert_eq!(pid(&mut of_another_user), kept, "closing it would not make room for them");
}
