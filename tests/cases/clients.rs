//! Real client programs print the same through pgbalancer as over a direct connection.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use base::wire::encoding::ClientEncoding;

use crate::harness::balancer::Conf;
use crate::harness::cluster::{Cluster, ConnectTarget};
use crate::harness::recording_proxy::RecordingProxy;
use crate::harness::seeds::short_or_full;
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Balancer, shared};

/// Compares output and server messages of a client over a direct connection and through pgbalancer.
/// Then compares the output with reads on a standby, and with the query cache. Each run has a new database.
fn same_as_direct(topic: &str, run: impl Fn(&ConnectTarget) -> CommandOutput) {
    let cluster = shared();
    let direct = RecordingProxy::start(&cluster.target(0, &cluster.database(topic)));
    let expected = run(direct.target()).succeeded();
    let balancer = start_with_reads_on_primary(cluster);
    let through = RecordingProxy::start(&balancer.target(&cluster.database(topic)));
    let got = run(through.target()).succeeded();
    assert_eq!((&got.out, &got.err), (&expected.out, &expected.err));
    // Only the first connection is compared: a pool in the client may use its connections in any order.
    for (got, expected) in through.messages().iter().zip(&direct.messages()).take(1) {
        let differs = got.iter().zip(expected).position(|(got, expected)| got != expected);
        let at = differs.unwrap_or(got.len().min(expected.len()));
        let part = |words: &[String]| words[at.saturating_sub(2)..(at + 3).min(words.len())].join("\n");
        assert!(got == expected, "message {at}, got\n{}\nexpected\n{}", part(got), part(expected));
    }
    drop(balancer);
    // The scripts read what they have just written.
    let conf = Conf::of(cluster).weights([0, 1, 0]).set("read_after_write", "session");
    let balancer = Balancer::start(conf);
    let got = run(&balancer.target(&cluster.database(topic))).succeeded();
    assert_eq!((&got.out, &got.err), (&expected.out, &expected.err), "with reads on a standby");
    let balancer = Balancer::start(Conf::of(cluster).weights([1, 0, 0]).set("memory_cache_enabled", "on"));
    for turn in ["first", "second"] {
        let got = run(&balancer.target(&cluster.database(topic))).succeeded();
        assert_eq!((&got.out, &got.err), (&expected.out, &expected.err), "with a query cache, {turn} time");
    }
}

/// All reads on the primary: the scripts read what they have just written, which a standby may lack.
fn start_with_reads_on_primary(cluster: &Cluster) -> Balancer {
    Balancer::start(Conf::of(cluster).weights([1, 0, 0]))
}

#[test]
fn psql_output_equals_direct_connection() {
    let script = "\\set VERBOSITY verbose
        CREATE TABLE t (id serial PRIMARY KEY, note text);
        INSERT INTO t (note) VALUES ('a'), (NULL), ('ü') RETURNING *;
        SELECT * FROM t ORDER BY id;
        \\d t
        BEGIN; DECLARE c CURSOR FOR SELECT id FROM t ORDER BY id; FETCH 2 FROM c; COMMIT;
        SELECT 1 AS a \\; SELECT 2 AS b;
        SET application_name = 'changed'; SHOW application_name;
        \\copy t (note) TO STDOUT
        DROP TABLE t;";
    same_as_direct("psql", |target| {
        tools::run(tools::psql(target).args(["-a", "-c", "SELECT 1"]).args(commands(script)))
    });
}

/// One `-c` option for each line.
fn commands(script: &str) -> Vec<String> {
    script.lines().flat_map(|line| ["-c".to_owned(), line.trim().to_owned()]).collect()
}

#[test]
fn psql_error_equals_direct_connection() {
    same_as_direct("psql_error", |target| {
        let mut ran = tools::run(tools::psql(target).args(["-c", "SELECT 1/0", "-c", "SELEC 1"]));
        ran.ok = true;
        ran
    });
}

/// Runs pgbench with writes and then with reads only; no transaction may fail.
fn assert_pgbench_succeeds(name: &str, arguments: &[&str]) {
    let cluster = shared();
    let database = cluster.database(name);
    tools::run(tools::pgbench(&cluster.target(0, &database)).args(["-i", "-q"])).succeeded();
    cluster.catch_up();
    let balancer = Balancer::start(Conf::of(cluster));
    for load in [&["-t", "40"][..], &["-S", "-t", short_or_full("40", "200")]] {
        let mut bench = tools::pgbench(&balancer.target(&database));
        let ran = tools::run(bench.args(["-n", "-c", "4", "-j", "2"]).args(load).args(arguments)).succeeded();
        // Only pgbench 15 and later have a line for failed transactions, but each version counts the processed ones.
        let count = 4 * load.last().unwrap().parse::<u32>().unwrap();
        assert!(ran.out.contains(&format!("actually processed: {count}/{count}\n")), "{}", ran.out);
    }
    let history = cluster.on_primary(&database, "SELECT count(*) FROM pgbench_history");
    assert_eq!(history, "160");
    let sums =
        "SELECT (SELECT sum(abalance) FROM pgbench_accounts) = (SELECT sum(bbalance) FROM pgbench_branches)";
    assert_eq!(cluster.on_primary(&database, sums), "t");
}

#[test]
fn pgbench_works_with_simple_queries() {
    assert_pgbench_succeeds("bench_simple", &["-M", "simple"]);
}

#[test]
fn pgbench_works_with_extended_queries() {
    assert_pgbench_succeeds("bench_extended", &["-M", "extended"]);
}

#[test]
fn pgbench_works_with_prepared_statements() {
    assert_pgbench_succeeds("bench_prepared", &["-M", "prepared"]);
}

#[test]
fn pgbench_works_with_a_connection_per_transaction() {
    assert_pgbench_succeeds("bench_connect", &["-C"]);
}

#[test]
fn more_clients_than_workers_wait_their_turn() {
    let cluster = shared();
    let database = cluster.database("crowd");
    tools::run(tools::pgbench(&cluster.target(0, &database)).args(["-i", "-q"])).succeeded();
    cluster.catch_up();
    let balancer = Balancer::start(Conf::of(cluster).set("num_init_children", "2"));
    // One thread per client: a thread that waits for a connection would block its other clients, and these
    // hold workers.
    let mut bench = tools::pgbench(&balancer.target(&database));
    tools::run(bench.args(["-n", "-S", "-C", "-c", "6", "-j", "6", "-t", "20"])).succeeded();
}

mod interop {
    use super::*;

    #[test]
    fn psycopg_output_equals_direct_connection() {
        same_as_direct("psycopg", |target| tools::run(&mut tools::python(target, "tour.py")));
    }

    /// Runs psql with statements in the encoding of the client, as a file in this encoding has them.
    #[test]
    fn psql_output_is_equal_in_each_encoding() {
        let script = "CREATE TABLE \"t?\" (\"c?\" text DEFAULT 'a?')
        INSERT INTO \"t?\" VALUES (DEFAULT), (E'?\\n?'), ('?') RETURNING \"c?\", length(\"c?\")
        SELECT \"c?\" FROM \"t?\" WHERE \"c?\" = '?'
        SET app.name = '?'; SELECT 1
        SELECT current_setting('app.name'), ascii(current_setting('app.name'))
        PREPARE \"p?\" AS SELECT '?', $1
        EXECUTE \"p?\" ('?')
        DEALLOCATE \"p?\"
        COPY \"t?\" TO STDOUT
        SELECT * FROM \"no ?\"
        SELECT '?'::int";
        for (encoding, letters) in
            [("LATIN1", "éÿ"), ("WIN1252", "€Ž"), ("EUC_JP", "ソ表"), ("SJIS", "ソ表ポ｜")]
        {
            let table = ClientEncoding::named(encoding.as_bytes());
            same_as_direct(&format!("psql_{}", encoding.to_lowercase()), |target| {
                let mut psql = tools::psql(target);
                psql.env("PGCLIENTENCODING", encoding);
                for line in script.lines() {
                    let line = line.trim().replace('?', letters);
                    psql.arg("-c").arg(OsString::from_vec(table.encode(&line).unwrap().into_owned()));
                }
                let mut ran = tools::run(&mut psql);
                ran.ok = true;
                ran
            });
        }
    }

    #[test]
    fn asyncpg_output_equals_direct_connection() {
        same_as_direct("asyncpg", |target| tools::run(&mut tools::python(target, "tour_asyncpg.py")));
    }

    #[test]
    fn node_postgres_output_equals_direct_connection() {
        same_as_direct("node", |target| tools::run(&mut tools::node(target, "tour.js")));
    }
}

mod long {
    use super::*;

    #[test]
    fn psycopg_output_is_equal_in_each_encoding() {
        same_as_direct("psycopg_encodings", |target| {
            tools::run(&mut tools::python(target, "tour_encodings.py"))
        });
    }
}
