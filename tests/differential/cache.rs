//! Query cache of pgpool-II and pgbalancer: SHOW POOL_CACHE without a cache, and the cached results.

use super::PGPOOL;
use crate::harness::balancer::{Conf, Program};
use crate::harness::{Balancer, Client, process, shared};

#[test]
fn show_pool_cache_without_cache_is_equal() {
    let told = [Program::Pgpool(PGPOOL.into()), Program::under_test()].map(|program| {
        let balancer = Balancer::start_program(program, Conf::drop_in(shared()), &[]);
        balancer.wait_roles();
        let mut client = Client::connect(&balancer.target("postgres"));
        let reply = client.query("SHOW POOL_CACHE");
        let error = reply.error().map(|report| (report.severity, report.code, report.message));
        let notices: Vec<String> = reply.notices().into_iter().map(|report| report.message).collect();
        (reply.kinds(), reply.columns(), reply.rows(), reply.tags(), error, notices)
    });
    let [theirs, ours] = told;
    assert_eq!(theirs, ours);
}

/// Statements, and whether pgpool-II and pgbalancer cache their results (reasons: compat/quirks.md).
const CACHEABLE: [(&str, [bool; 2]); 24] = [
    ("SELECT n FROM t", [true, true]),
    ("SELECT 1", [true, true]),
    ("SELECT count(*), sum(n) FROM t WHERE n > 0", [true, true]),
    ("SELECT lower(note) FROM t", [true, true]),
    ("WITH x AS (SELECT n FROM t) SELECT n FROM x", [true, true]),
    ("SELECT n FROM other.t", [true, true]),
    ("SELECT n FROM t WHERE n = (SELECT max(n) FROM other.t)", [false, true]),
    ("TABLE t", [false, true]),
    ("VALUES (1)", [false, true]),
    ("SELECT n FROM v", [false, false]),
    ("SELECT n FROM unlogged", [false, false]),
    ("SELECT now()", [false, false]),
    ("SELECT CURRENT_USER", [false, false]),
    ("SELECT random() FROM t", [false, false]),
    ("SELECT reader()", [false, false]),
    ("SELECT count(*) FROM pg_class", [false, false]),
    ("SELECT n FROM t FOR UPDATE", [false, false]),
    ("SELECT n FROM t TABLESAMPLE system (100)", [false, false]),
    ("/*NO QUERY CACHE*/ SELECT n FROM t", [false, false]),
    ("SELECT d::timestamptz FROM days", [false, false]),
    ("SELECT to_char(n, '99') FROM t", [false, true]),
    ("SELECT d FROM days WHERE d < 'today'", [true, false]),
    ("SELECT concat(n, note) FROM t", [false, true]),
    ("SELECT d::date FROM days", [true, false]),
];

#[test]
fn same_results_are_cached_except_listed_ones() {
    let cluster = shared();
    let directory = process::server_dir("oids");
    let kept = [Program::Pgpool(PGPOOL.into()), Program::under_test()].map(|program| {
        let database = cluster.database("differential_cache");
        cluster.prepare(
            &database,
            "CREATE TABLE t (n int, note text); INSERT INTO t VALUES (1, 'one'); CREATE VIEW v AS SELECT n FROM t;
             CREATE UNLOGGED TABLE unlogged (n int); CREATE SCHEMA other; CREATE TABLE other.t (n int);
             CREATE TABLE days (d date); INSERT INTO days VALUES ('2020-02-02');
             CREATE FUNCTION reader() RETURNS int STABLE LANGUAGE sql AS 'SELECT 1'",
        );
        let conf = Conf::drop_in(cluster)
            .weights([1, 0, 0])
            .set("memory_cache_enabled", "on")
            .set("memqcache_oiddir", &format!("'{}'", directory.path().display()));
        let balancer = Balancer::start_program(program, conf, &[]);
        balancer.wait_roles();
        let mut client = Client::connect(&balancer.target(&database));
        let hits = |client: &mut Client| client.query("SHOW POOL_CACHE").column("num_cache_hits");
        let before = hits(&mut client);
        for _ in 0..3 {
            client.run(&["BEGIN", "SELECT note FROM t", "COMMIT"]);
        }
        assert_ne!(hits(&mut client), before, "transactions store and use results");
        CACHEABLE.map(|(text, _)| {
            let before = hits(&mut client);
            assert!((0..2).all(|_| client.query(text).error().is_none()), "{text}");
            (text, hits(&mut client) != before)
        })
    });
    for (at, kept) in kept.into_iter().enumerate() {
        assert_eq!(kept, CACHEABLE.map(|(text, expected)| (text, expected[at])), "program {at}");
    }
}
