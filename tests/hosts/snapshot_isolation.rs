//! `backend_clustering_mode = snapshot_isolation`: a transaction sees the same data on all servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::native_replication::{
    assert_equal_on_nodes, check_node_crash_under_load, checksum_query, independent_servers,
};
use crate::harness::balancer::Conf;
use crate::harness::load::{self, Load};
use crate::harness::seeds::short_or_full;
use crate::harness::{Balancer, Client, Cluster, crashes, tools, wait};

const MODE: &str = "'snapshot_isolation'";

/// Comment that sends a read to the first node; without it, reads go to the second.
const ON_MAIN: &str = "/*NO LOAD BALANCE*/ ";

fn conf(cluster: &Cluster) -> Conf {
    Conf::drop_in(cluster).set("backend_clustering_mode", MODE).weights([0, 1, 0])
}

/// Starts clients that increment counters in two tables; the sums of both tables are always equal.
fn count_under_load(balancer: &Balancer, clients: usize) -> Load {
    let mut client = Client::connect(&balancer.target("postgres"));
    client
        .query("CREATE TABLE a (id int PRIMARY KEY, n int); CREATE TABLE b (id int PRIMARY KEY, n int)")
        .succeeded();
    for table in ["a", "b"] {
        client
            .query(&format!("INSERT INTO {table} SELECT i, 0 FROM generate_series(0, {clients}) i"))
            .succeeded();
    }
    Load::start(&balancer.target("postgres"), clients, |client, number, round| {
        if round % 4 == 0 {
            // As a single statement, without a transaction block.
            let both =
                "WITH a AS (UPDATE a SET n = n + 1 WHERE id = $1) UPDATE b SET n = n + 1 WHERE id = $1";
            load::run(client, &both.replace("$1", &number.to_string()))?;
            return Ok(());
        }
        for sql in [
            "BEGIN",
            "UPDATE a SET n = n + 1 WHERE id = $1",
            "UPDATE b SET n = n + 1 WHERE id = $1",
            "COMMIT",
        ] {
            load::run(client, &sql.replace("$1", &number.to_string()))?;
        }
        Ok(())
    })
}

/// Returns the port of the node that answers, and the sums of both tables.
fn sums(client: &mut Client, before: &str, extended: bool) -> (String, i64, i64) {
    let sql = format!("{before}SELECT inet_server_port(), (SELECT sum(n) FROM a), (SELECT sum(n) FROM b)");
    let reply = if extended { client.extended(&sql, &[]) } else { client.query(&sql) };
    let row: Vec<String> = reply.succeeded().rows().remove(0).into_iter().flatten().collect();
    (row[0].clone(), row[1].parse().unwrap(), row[2].parse().unwrap())
}

#[test]
fn transaction_sees_the_same_data_on_every_node() {
    let cluster = independent_servers(3);
    let balancer = Balancer::start_unready(conf(&cluster).set("num_init_children", "16"));
    let load = count_under_load(&balancer, 6);
    let mut reader = Client::connect(&balancer.target("postgres"));
    let (mut rounds, mut last) = (0, 0);
    while rounds < 50 || load.completed_rounds() < 200 {
        let extended = rounds % 2 == 0;
        reader.query("BEGIN").succeeded();
        let (node, a, b) = sums(&mut reader, "", extended);
        let (main, main_a, main_b) = sums(&mut reader, ON_MAIN, extended);
        reader.query("COMMIT").succeeded();
        assert_eq!((a, b), (main_a, main_b), "in round {rounds}");
        assert_eq!(a, b, "half of a transaction");
        assert_ne!(node, main);
        // Outside of a transaction, later reads never return older data, whichever node answers.
        for before in ["", ON_MAIN, "", ON_MAIN] {
            let (_, a, b) = sums(&mut reader, before, extended);
            assert!(a == b && a >= last, "{a} and {b} after {last} in round {rounds}");
            last = a;
        }
        rounds += 1;
    }
    let results = load.finish();
    assert!(
        results.errors.is_empty() && results.disconnects.is_empty(),
        "{:?} {:?}",
        results.errors,
        results.disconnects
    );
    for table in ["a", "b"] {
        assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query(table));
    }
}

#[test]
fn conflicting_writes_fail_equally_on_all_nodes() {
    let cluster = independent_servers(3);
    let balancer = Balancer::start_unready(conf(&cluster).set("num_init_children", "16"));
    let target = balancer.target("postgres");
    tools::run(tools::pgbench(&target).args(["-i", "-q", "-s", short_or_full("2", "4")])).succeeded();
    for protocol in ["simple", "extended", "prepared"] {
        let clients = [
            "-c",
            short_or_full("4", "8"),
            "-j",
            "2",
            "-t",
            short_or_full("24", "12"),
            "-n",
            "--max-tries",
            "1000",
        ];
        let ran = tools::run(tools::pgbench(&target).args(["-M", protocol]).args(clients)).succeeded();
        assert!(ran.out.contains("actually processed: 96/96"), "{}", ran.out);
    }
    for table in ["pgbench_accounts", "pgbench_branches", "pgbench_tellers"] {
        assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query(table));
    }
    let history = "(SELECT tid, bid, aid, delta, mtime FROM pgbench_history)";
    assert!(assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query(history)).starts_with("288 "));
    // The first node decides for all nodes which of two conflicting transactions fails.
    let (mut one, mut other) = (Client::connect(&target), Client::connect(&target));
    for client in [&mut one, &mut other] {
        client.query("BEGIN").succeeded();
        client.query_value("SELECT count(*) FROM pgbench_branches");
    }
    one.query("UPDATE pgbench_branches SET filler = 'one'").succeeded();
    one.query("COMMIT").succeeded();
    assert_eq!(other.query("UPDATE pgbench_branches SET filler = 'other'").error_code(), "40001");
    assert_eq!(other.query("COMMIT").succeeded().tags(), ["ROLLBACK"]);
    assert_eq!(
        assert_equal_on_nodes(&cluster, &[0, 1, 2], "SELECT DISTINCT trim(filler) FROM pgbench_branches"),
        "one"
    );
}

#[test]
fn transactions_always_use_repeatable_read() {
    let cluster = independent_servers(2);
    let balancer = Balancer::start_unready(conf(&cluster));
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("CREATE TABLE t (n int PRIMARY KEY)").succeeded();
    let level = "SHOW transaction_isolation";
    assert_eq!(client.query_value(level), "repeatable read");
    for begin in ["BEGIN", "BEGIN ISOLATION LEVEL READ COMMITTED", "START TRANSACTION READ ONLY"] {
        client.query(begin).succeeded();
        assert_eq!(client.query_value(level), "repeatable read", "{begin}");
        client.query("ROLLBACK AND CHAIN").succeeded();
        assert_eq!(client.extended(level, &[]).value().as_deref(), Some("repeatable read"));
        client.query("COMMIT").succeeded();
    }
    // Statements that need no snapshot may precede it, and a snapshot taken after LOCK TABLE has the current
    // rows.
    client.query("BEGIN").succeeded();
    client.query("SET TRANSACTION READ WRITE").succeeded();
    client.query("LOCK TABLE t IN SHARE MODE").succeeded();
    assert_eq!(client.query_value("SELECT count(*) FROM t"), "0");
    assert_eq!(client.query("SET TRANSACTION ISOLATION LEVEL READ COMMITTED").error_code(), "25001");
    client.query("ROLLBACK").succeeded();
    assert_eq!(client.query(&format!("BEGIN; {level}; COMMIT")).value().as_deref(), Some("repeatable read"));
    assert_eq!(client.query("BEGIN ISOLATION LEVEL SERIALIZABLE").error_code(), "0A000");
    client.query("VACUUM t").succeeded();
    // A whole transaction in one batch, as drivers with pipelining send it.
    client.parse("", "BEGIN").bind("", "", &[]).execute("", 0);
    client.parse("", "INSERT INTO t VALUES ($1)").bind("", "", &["1"]).execute("", 0);
    client.parse("", "SELECT count(*) FROM t").bind("", "", &[]).execute("", 0);
    client.parse("", "COMMIT").bind("", "", &[]).execute("", 0).sync().send();
    let reply = client.read_until_ready().succeeded();
    assert_eq!(reply.tags(), ["BEGIN", "INSERT 0 1", "SELECT 1", "COMMIT"]);
    assert_eq!(reply.value().as_deref(), Some("1"), "it reads what it has written");
    // A read that fails on one node fails the transaction on all nodes; a savepoint restores it on all.
    client.query("BEGIN").succeeded();
    client.query("INSERT INTO t VALUES (2)").succeeded();
    client.query("SAVEPOINT a").succeeded();
    for extended in [false, true] {
        let division = "SELECT 1 / (n - 1) FROM t ORDER BY n";
        let reply = if extended { client.extended(division, &[]) } else { client.query(division) };
        assert_eq!((reply.error_code().as_str(), reply.status()), ("22012", 'E'));
        assert_eq!(client.query("INSERT INTO t VALUES (3)").error_code(), "25P02");
        client.query("ROLLBACK TO a").succeeded();
        assert_eq!(client.query_value("SELECT count(*) FROM t"), "2");
    }
    client.query("COMMIT").succeeded();
    assert_eq!(
        assert_equal_on_nodes(&cluster, &[0, 1], "SELECT string_agg(n::text, ' ' ORDER BY n) FROM t"),
        "1 2"
    );
}

/// Creates a table on each node in which the commit of a new row takes this many seconds.
fn slow_table(client: &mut Client, seconds: u32) {
    client.query("CREATE TABLE t (n int)").succeeded();
    client
        .query(&format!(
            "CREATE FUNCTION late() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep({seconds}); RETURN NULL; END';
             CREATE CONSTRAINT TRIGGER late AFTER INSERT ON t DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION late()"
        ))
        .succeeded();
}

/// Begins to commit a row of the slow table.
fn commit_slowly(cluster: &Cluster, client: &mut Client) {
    client.query("BEGIN").succeeded();
    client.query("INSERT INTO t VALUES (1)").succeeded();
    client.simple("COMMIT").send();
    let sleeps = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    wait::until_equal("1".to_owned(), || cluster.on_node(1, "postgres", sleeps));
}

/// All clients share one worker: a session that waits for a commit must not block the others.
#[test]
fn slow_commit_blocks_only_new_snapshots() {
    let cluster = independent_servers(2);
    let one = conf(&cluster).set("num_init_children", "1").set("sessions_per_child", "8");
    let balancer = Balancer::start_unready(one);
    let target = balancer.target("postgres");
    let mut writer = Client::connect(&target);
    slow_table(&mut writer, 3);
    let [mut old, mut new, mut weary] = [(); 3].map(|()| Client::connect(&target));
    old.query("BEGIN").succeeded();
    assert_eq!(old.query_value("SELECT count(*) FROM t"), "0");
    let begin = Instant::now();
    commit_slowly(&cluster, &mut writer);
    new.simple("SELECT count(*) FROM t").send();
    weary.simple("INSERT INTO t VALUES (2)").send();
    for _ in 0..20 {
        assert_eq!(old.query_value("SELECT count(*) FROM t"), "0");
    }
    weary.cancel();
    assert_eq!(weary.read_until_ready().error_code(), "57014");
    assert!(
        begin.elapsed() < Duration::from_millis(2900) && !new.has_unread_data() && !writer.has_unread_data()
    );
    // An earlier snapshot could have had the row on one node and not on the other.
    assert_eq!(new.read_until_ready().value().as_deref(), Some("1"));
    assert!(begin.elapsed() > Duration::from_secs(3));
    writer.read_until_ready().succeeded();
}

#[test]
fn worker_killed_during_commit_is_logged_and_not_waited_for() {
    let cluster = independent_servers(2);
    let balancer = Balancer::start_unready(conf(&cluster));
    let mut writer = Client::connect(&balancer.target("postgres"));
    slow_table(&mut writer, 20);
    let mut reader = Client::connect(&balancer.target("postgres"));
    let begin = Instant::now();
    commit_slowly(&cluster, &mut writer);
    reader.simple("SELECT count(*) FROM t").send();
    crashes::kill(balancer.worker_of(&writer));
    assert_eq!(reader.read_until_ready().value().as_deref(), Some("0"));
    assert!(begin.elapsed() < Duration::from_secs(4));
    balancer.wait_log("a worker died while committing a transaction on all nodes");
}

/// The first commit checks a foreign key and waits for the transaction that deletes the key. That transaction
/// must be able to commit although a read is already queued.
#[test]
fn commit_blocked_by_another_transaction_lets_it_commit() {
    let cluster = independent_servers(2);
    let balancer = Balancer::start_unready(conf(&cluster));
    let target = balancer.target("postgres");
    let (mut child, mut parent, mut reader) =
        (Client::connect(&target), Client::connect(&target), Client::connect(&target));
    child.query("CREATE TABLE p (n int PRIMARY KEY)").succeeded();
    child.query("CREATE TABLE c (n int REFERENCES p DEFERRABLE INITIALLY DEFERRED)").succeeded();
    child.query("INSERT INTO p VALUES (1)").succeeded();
    for (client, sql) in [(&mut child, "INSERT INTO c VALUES (1)"), (&mut parent, "DELETE FROM p")] {
        client.query("BEGIN").succeeded();
        client.query(sql).succeeded();
    }
    child.simple("COMMIT").send();
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
    wait::until_equal("1".to_owned(), || cluster.on_node(1, "postgres", waits));
    reader.simple("SELECT count(*) FROM c").send();
    assert_eq!(parent.query("COMMIT").succeeded().tags(), ["COMMIT"]);
    assert_ne!(child.read_until_ready().error_code(), "");
    assert_eq!(reader.read_until_ready().value().as_deref(), Some("0"));
    assert_equal_on_nodes(&cluster, &[0, 1], "SELECT count(*) FROM p");
}

#[test]
fn killed_workers_do_not_block_other_sessions() {
    let cluster = independent_servers(2);
    let balancer = Balancer::start_unready(conf(&cluster).set("num_init_children", "12"));
    let load = count_under_load(&balancer, 5);
    let reads = Arc::new(AtomicU64::new(0));
    let read = Arc::clone(&reads);
    let readers = Load::start(&balancer.target("postgres"), 3, move |client, _, _| {
        load::run(client, "SELECT sum(n) FROM a")?;
        read.fetch_add(1, Ordering::Relaxed);
        Ok(())
    });
    let mut victims = 0;
    let rounds = short_or_full(4, 12);
    for _ in 0..rounds {
        let (done, read) = (load.completed_rounds(), reads.load(Ordering::Relaxed));
        let mut client = Client::connect(&balancer.target("postgres"));
        let own = balancer.worker_of(&client).to_string();
        let pids = client.query("SHOW POOL_PROCESSES").succeeded();
        let busy = pids.column("pool_pid").into_iter().zip(pids.column("username"));
        let busy: Vec<String> =
            busy.filter(|(pid, user)| !user.is_empty() && *pid != own).map(|(pid, _)| pid).collect();
        for pid in busy.iter().take(3) {
            crashes::kill(pid.parse().unwrap());
            victims += 1;
        }
        let begin = Instant::now();
        wait::until_true("work to go on", || {
            load.completed_rounds() > done + 50 && reads.load(Ordering::Relaxed) > read + 50
        });
        assert!(begin.elapsed() < Duration::from_secs(8), "{:?}", begin.elapsed());
    }
    assert!(victims > rounds * 5 / 3);
    load.finish();
    readers.finish();
}

/// A commit in progress is completed on all nodes; a commit that has not begun takes place on none.
#[test]
fn fast_stop_leaves_the_nodes_equal() {
    let cluster = independent_servers(3);
    for round in 0..2 {
        let mut balancer = Balancer::start_unready(conf(&cluster).set("num_init_children", "12"));
        let target = balancer.target("postgres");
        if round == 0 {
            tools::run(tools::pgbench(&target).args(["-i", "-q", "-s", short_or_full("2", "4")])).succeeded();
        }
        let clients = ["-c", short_or_full("4", "8"), "-j", "2", "-T", "60", "-n", "--max-tries", "1000"];
        let load = std::thread::spawn(move || tools::run(tools::pgbench(&target).args(clients)));
        let done =
            || cluster.on_node(0, "postgres", "SELECT count(*) FROM pgbench_history").parse::<u64>().unwrap();
        let before = done();
        wait::until_true("work", || done() > before + 50);
        balancer.stop();
        load.join().unwrap();
        let busy =
            "SELECT count(*) FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND xact_start IS NOT NULL";
        for node in 0..3 {
            wait::until_equal("0".to_owned(), || cluster.on_node(node, "postgres", busy));
        }
        for table in ["pgbench_accounts", "pgbench_branches", "pgbench_tellers"] {
            assert_equal_on_nodes(&cluster, &[0, 1, 2], &checksum_query(table));
        }
    }
}

#[test]
fn no_row_is_lost_when_a_node_is_killed() {
    for victim in [0, 2] {
        check_node_crash_under_load(MODE, victim);
    }
}
