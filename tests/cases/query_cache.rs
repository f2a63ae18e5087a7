//! `memory_cache_enabled = on`: results are served without a server and are never stale.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use super::fixture::Fixture;
use crate::harness::balancer::Conf;
use crate::harness::memcached::Memcached;
use crate::harness::{Balancer, Client, ConnectTarget, crashes, rest, shared, wait};

fn cached(conf: Conf) -> Conf {
    conf.with_fixed_read_node().set("memory_cache_enabled", "on").weights([1, 0, 0])
}

/// Runs a check with shared memory and with memcached, which must serve the same results.
fn with_each_cache(check: impl Fn(&str, &dyn Fn(Conf) -> Conf)) {
    check("shmem", &cached);
    let memcached = Memcached::start();
    check("memcached", &|conf| memcached.enable_cache(cached(conf)));
}

/// Number of reads answered from the cache.
pub(crate) fn cache_hits(client: &mut Client) -> u64 {
    client.query("SHOW POOL_CACHE").succeeded().column("num_cache_hits")[0].parse().unwrap()
}

/// Returns a client after its worker has begun to store results, so that even its first read is cached.
fn reader(fixture: &Fixture) -> Client {
    let mut client = fixture.client();
    wait::until_true("results to be kept", || is_cached(&mut client, "SELECT 0 FROM t"));
    client
}

/// True if the second of two equal reads is served from the cache.
pub(crate) fn is_cached(client: &mut Client, text: &str) -> bool {
    let before = cache_hits(client);
    let (first, second) = (client.query(text).succeeded(), client.query(text).succeeded());
    assert_eq!(first.kinds(), second.kinds(), "{text}");
    assert_eq!(first.columns(), second.columns(), "{text}");
    cache_hits(client) > before
}

#[test]
fn tenants_are_separate_after_a_direct_migration() {
    let fixture = Fixture::new("tenants", |conf| {
        cached(conf)
            .set("rest_api_enabled", "on")
            .set("num_init_children", "2")
            .set("sessions_per_child", "10")
    });
    let migrate = |sql| fixture.cluster.prepare(&fixture.database, sql);
    migrate(
        "INSERT INTO t SELECT generate_series(2, 20); GRANT SELECT ON t TO alice; CREATE FUNCTION enter(id text) \
         RETURNS text LANGUAGE sql AS $$ SELECT set_config('app.tenant', id, false) $$",
    );
    let target = fixture.target().with_user("alice");
    let mut tenants = Vec::new();
    for way in [
        "SET app.tenant = #",
        "SELECT set_config('app.tenant', #::text, false)",
        "SELECT set_config('app.' || 'tenant', '#', false)",
        "SELECT enter('#')",
        "-c app.tenant=#",
    ] {
        for _ in 0..2 {
            let text = way.replace('#', &(tenants.len() + 1).to_string());
            let option = text.starts_with('-').then_some(("options", text.as_str()));
            let mut client = Client::try_connect(&target, option.as_slice()).unwrap();
            if option.is_none() {
                client.query(&text).succeeded();
            }
            tenants.push(client);
        }
    }
    assert!(is_cached(&mut tenants[0], "SELECT count(*) FROM t"));
    migrate(
        "ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON t USING (n = current_setting('app.tenant')::int)",
    );
    for (tenant, client) in (1..).zip(&mut tenants) {
        assert_eq!(client.query_value("SELECT n FROM t"), tenant.to_string());
    }
    rest::post(&fixture.balancer, "/api/v1/cache/invalidate", "").success_json();
    assert!(!is_cached(&mut tenants[0], "SELECT count(*) FROM t"));
}

#[test]
fn results_expire_with_the_catalog() {
    let fixture = Fixture::new("revoked", |conf| cached(conf).set("relcache_expire", "1"));
    fixture.cluster.prepare(&fixture.database, "GRANT SELECT ON t TO alice");
    let mut client = Client::connect(&fixture.target().with_user("alice"));
    wait::until_true("a cached result", || is_cached(&mut client, "SELECT n FROM t"));
    fixture.cluster.prepare(&fixture.database, "REVOKE ALL ON t FROM alice");
    wait::until_true("the refusal", || client.query("SELECT n FROM t").error().is_some());
}

#[test]
fn a_result_is_served_until_its_table_is_written() {
    let fixture =
        Fixture::new("cache", |conf| cached(conf).with_statement_log().set("log_min_messages", "debug1"));
    let (mut one, mut two) = (fixture.client(), fixture.client());
    assert!(is_cached(&mut one, "SELECT n FROM t"));
    fixture.balancer.wait_log("DEBUG:  committing SELECT results to cache storage\n");
    assert_eq!(
        (two.query_value("SELECT n FROM t").as_str(), cache_hits(&mut one)),
        ("1", 2),
        "another session has it, too"
    );
    assert!(fixture.balancer.log_contains("fetch from memory cache"));
    two.query("UPDATE t SET n = 2").succeeded();
    assert_eq!([one.query_value("SELECT n FROM t"), two.query_value("SELECT n FROM t")], ["2", "2"]);
    assert_eq!(cache_hits(&mut one), 3);
}

fn check_writes_invalidate(store: &str, cached: &dyn Fn(Conf) -> Conf) {
    let fixture = Fixture::new(&format!("cache_writes_{store}"), cached);
    fixture.cluster.prepare(
        &fixture.database,
        "CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent SELECT generate_series(1, 100);
         CREATE TABLE child (id int REFERENCES parent ON DELETE CASCADE ON UPDATE CASCADE);
         INSERT INTO child SELECT generate_series(1, 100);
         CREATE TABLE watched (n int); INSERT INTO watched VALUES (0);
         CREATE FUNCTION grow() RETURNS trigger LANGUAGE plpgsql AS
         'BEGIN INSERT INTO t VALUES (0); RETURN NULL; END';
         CREATE TRIGGER grow AFTER INSERT ON watched EXECUTE FUNCTION grow();
         CREATE FUNCTION write() RETURNS int LANGUAGE sql AS 'INSERT INTO t VALUES (0) RETURNING 1';
         CREATE PROCEDURE write_too() LANGUAGE sql AS 'INSERT INTO t VALUES (0)';
         CREATE TABLE by_default (n int DEFAULT write(), m int);
         CREATE TABLE parts (n int) PARTITION BY LIST (n);
         CREATE TABLE part PARTITION OF parts FOR VALUES IN (1);
         CREATE VIEW seen AS SELECT n FROM t;
         CREATE MATERIALIZED VIEW kept AS SELECT count(*) FROM t",
    );
    let (mut reader, mut writer) = (reader(&fixture), fixture.client());
    let (t, child, parts) =
        ("SELECT count(*) FROM t", "SELECT count(*) FROM child", "SELECT count(*) FROM parts");
    writer.query("PREPARE p AS INSERT INTO t VALUES (5)").succeeded();
    let cases = [
        (t, "INSERT INTO t VALUES (1)"),
        (t, "INSERT INTO public.t VALUES (1)"),
        (t, "WITH x AS (INSERT INTO t VALUES (1) RETURNING n) SELECT n FROM x"),
        (t, "EXPLAIN ANALYZE INSERT INTO t VALUES (1)"),
        (t, "EXECUTE p"),
        (t, "INSERT INTO watched VALUES (1)"),
        (t, "SELECT write()"),
        (t, "CALL write_too()"),
        (t, "DO 'BEGIN INSERT INTO t VALUES (1); END'"),
        (t, "INSERT INTO by_default (m) VALUES (1)"),
        (t, "INSERT INTO seen VALUES (1)"),
        (t, "BEGIN; INSERT INTO t VALUES (1); COMMIT"),
        ("SELECT count FROM kept", "REFRESH MATERIALIZED VIEW kept"),
        (child, "DELETE FROM parent WHERE id = 1"),
        (parts, "INSERT INTO part VALUES (1)"),
        (parts, "INSERT INTO parts VALUES (1)"),
        (child, "TRUNCATE parent CASCADE"),
    ];
    for (read, write) in cases {
        assert!(is_cached(&mut reader, read), "{read}");
        let before = reader.query_value(read);
        assert!(writer.query(write).error().is_none(), "{write}");
        assert_ne!(reader.query_value(read), before, "after {write}");
    }
    assert!(is_cached(&mut reader, t));
    let before = reader.query_value(t);
    writer.simple("COPY t FROM STDIN").send().read_until('G');
    writer.message('d', crate::harness::message::Body(b"7\n".to_vec()));
    writer.message('c', Default::default()).send().read_until_ready().succeeded();
    assert_ne!(reader.query_value(t), before, "after COPY");
    writer.extended("INSERT INTO t VALUES ($1)", &["8"]).succeeded();
    let after = reader.query_value(t);
    writer.query("BEGIN").succeeded();
    writer.query("INSERT INTO t VALUES (9)").succeeded();
    assert_eq!(reader.query_value(t), after, "not committed yet");
    assert_ne!(writer.query_value(t), after, "the writer sees its own change");
    writer.query("COMMIT").succeeded();
    assert_ne!(reader.query_value(t), after);
}

#[test]
fn results_that_depend_on_more_than_tables_are_not_cached() {
    let fixture = Fixture::new("cache_policy", |conf| {
        cached(conf)
            .set("cache_safe_memqcache_table_list", "'safe'")
            .set("cache_unsafe_memqcache_table_list", "'never'")
    });
    fixture.cluster.prepare(
        &fixture.database,
        "CREATE VIEW seen AS SELECT n FROM t; CREATE VIEW safe AS SELECT n FROM t; CREATE TABLE never (n int);
         CREATE UNLOGGED TABLE unlogged (n int); CREATE TABLE guarded (n int);
         ALTER TABLE guarded ENABLE ROW LEVEL SECURITY;
         CREATE FUNCTION reads() RETURNS bigint STABLE LANGUAGE sql AS 'SELECT count(*) FROM t'",
    );
    let mut client = fixture.client();
    client.query("CREATE TEMP TABLE mine (n int)").succeeded();
    let cases = [
        ("SELECT n FROM t", true),
        ("SELECT lower('A') || n FROM t WHERE n > 0 ORDER BY 1", true),
        ("SELECT to_char(n, '999') FROM t", true),
        ("SELECT n FROM safe", true),
        ("/*FORCE QUERY CACHE*/ SELECT n, now() IS NULL FROM seen", true),
        ("/*NO QUERY CACHE*/ SELECT n FROM t", false),
        ("SELECT n FROM seen", false),
        ("SELECT n FROM never", false),
        ("SELECT n FROM unlogged", false),
        ("SELECT n FROM guarded", false),
        ("SELECT n FROM mine", false),
        ("SELECT n FROM t WHERE now() IS NOT NULL", false),
        ("SELECT n FROM t WHERE CURRENT_DATE IS NOT NULL", false),
        ("SELECT reads()", false),
        ("SELECT random() FROM t", false),
        ("SELECT count(*) FROM pg_class", false),
        ("SELECT n FROM t FOR SHARE", false),
    ];
    for (text, kept) in cases {
        assert_eq!(is_cached(&mut client, text), kept, "{text}");
    }
}

fn check_reading_transactions(store: &str, cached: &dyn Fn(Conf) -> Conf) {
    let fixture = Fixture::new(&format!("cache_begin_{store}"), cached);
    let mut client = reader(&fixture);
    let read = "SELECT n FROM t";
    for (start, uses_cache) in [
        (&["BEGIN"][..], true),
        (&["BEGIN READ ONLY"], true),
        (&["BEGIN ISOLATION LEVEL REPEATABLE READ"], false),
        (&["BEGIN", "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"], false),
        (&["SET default_transaction_isolation = 'repeatable read'", "BEGIN"], false),
        (&["SET idle_in_transaction_session_timeout = '10min'", "BEGIN"], false),
        (&["BEGIN", "SET LOCAL work_mem = 777"], false),
        (&["BEGIN", "SELECT n FROM t FOR SHARE"], false),
        (&["BEGIN", "SELECT pg_advisory_xact_lock(1)"], false),
        (&["BEGIN; LOCK t"], false),
        (&["BEGIN", "UPDATE t SET n = 1"], false),
        (&["BEGIN", "SELECT now()"], true),
        (&["DO $$BEGIN SET default_transaction_isolation = 'repeatable read'; END$$", "BEGIN"], false),
    ] {
        client.run(start);
        assert_eq!(is_cached(&mut client, read), uses_cache, "{start:?}");
        let before = cache_hits(&mut client);
        for _ in 0..2 {
            assert_eq!(client.extended(read, &[]).succeeded().status(), 'T', "{start:?}");
        }
        assert_eq!(cache_hits(&mut client) > before, uses_cache, "{start:?}");
        client.run(&["COMMIT", "RESET ALL"]);
    }
}

#[test]
fn transaction_uses_the_cache_while_it_only_reads() {
    check_reading_transactions("shmem", &cached);
}

#[test]
fn cached_read_counts_as_a_query_of_its_transaction() {
    let fixture = Fixture::new("cache_first_query", cached);
    let mut client = reader(&fixture);
    let mut other = fixture.client();
    let read = "SELECT n FROM t";
    assert!(is_cached(&mut client, read));
    let before = cache_hits(&mut other);
    for begin in ["BEGIN", "BEGIN READ ONLY"] {
        client.run(&[begin, read]);
        let later = fixture.cluster.on_primary(&fixture.database, "SELECT now()");
        assert_eq!(client.query_value(&format!("SELECT now() < '{later}'")), "t", "{begin}");
        client.run(&["COMMIT"]);
    }
    client.run(&["BEGIN", read]);
    assert_eq!(client.query("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ").error_code(), "25001");
    client.run(&["ROLLBACK", "BEGIN"]);
    assert_eq!(client.query("SELECT n / 0 FROM t").error_code(), "22012");
    assert_eq!(client.query(read).error_code(), "25P02");
    client.run(&["ROLLBACK", "BEGIN", read]);
    for _ in 0..2 {
        client
            .parse("", read)
            .bind("p", "", &[])
            .execute("p", 0)
            .sync()
            .send()
            .read_until_ready()
            .succeeded();
        client.describe('P', "p").close('P', "p").sync().send().read_until_ready().succeeded();
    }
    assert_eq!(cache_hits(&mut other), before + 4);
    other.run(&["UPDATE t SET n = 2"]);
    assert_eq!(client.query_value(read), "2");
}

#[test]
fn cached_read_leaves_its_portal() {
    let fixture = Fixture::new("cache_portal", cached);
    let mut client = reader(&fixture);
    let mut other = fixture.client();
    let mut read_from_cache = |client: &mut Client| {
        wait::until_true("a cached read", || {
            let before = cache_hits(&mut other);
            client.run(&["ROLLBACK", "BEGIN"]);
            client.parse("", "SELECT n FROM t WHERE n > $1").bind("", "", &["-1"]).execute("", 0);
            assert_eq!(client.sync().send().read_until_ready().kinds(), "12DCZ");
            cache_hits(&mut other) > before
        });
    };
    read_from_cache(&mut client);
    assert_eq!(client.execute("", 0).describe('P', "").sync().send().read_until_ready().kinds(), "CTZ");
    read_from_cache(&mut client);
    assert_eq!(client.describe('P', "").execute("", 0).sync().send().read_until_ready().kinds(), "TCZ");
    read_from_cache(&mut client);
    client.run(&["SELECT now()"]);
    assert_eq!(client.execute("", 0).sync().send().read_until_ready().error_code(), "34000");
    read_from_cache(&mut client);
    client.parse("", "COMMIT AND CHAIN").bind("end", "", &[]).execute("end", 0);
    assert_eq!(client.sync().send().read_until_ready().kinds(), "12CZ");
    assert_eq!(client.execute("", 0).sync().send().read_until_ready().error_code(), "34000");
    read_from_cache(&mut client);
    assert_eq!(client.execute("missing", 0).sync().send().read_until_ready().error_code(), "34000");
    assert_eq!(client.execute("", 0).sync().send().read_until_ready().error_code(), "25P02");
}

/// The state that it leaves would reach the next session on its connection.
#[test]
fn forced_read_with_side_effects_never_runs_for_its_portal() {
    let fixture = Fixture::new("cache_forced_portal", cached);
    let mut other = fixture.client();
    other.run(&["CREATE SEQUENCE forced_numbers"]);
    let mut client = reader(&fixture);
    let read = |client: &mut Client| {
        client.parse("", "/*FORCE QUERY CACHE*/ SELECT nextval('forced_numbers')").bind("", "", &[]);
        assert_eq!(client.execute("", 0).sync().send().read_until_ready().kinds(), "12DCZ");
    };
    wait::until_true("a cached read", || {
        client.run(&["ROLLBACK"]);
        read(&mut client);
        let before = cache_hits(&mut other);
        client.run(&["BEGIN"]);
        read(&mut client);
        cache_hits(&mut other) > before
    });
    assert_eq!(client.describe('P', "").sync().send().read_until_ready().error_code(), "34000");
}

#[test]
fn older_transaction_does_not_pass_on_a_replaced_definition() {
    let fixture = Fixture::new("cache_old_function", cached);
    let define =
        |n: u32| format!("CREATE OR REPLACE FUNCTION f() RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT {n}'");
    fixture.cluster.prepare(&fixture.database, &define(1));
    let [mut older, mut newer] = [(); 2].map(|()| fixture.client());
    older.run(&["BEGIN", "SELECT f()"]);
    newer.query(&define(2)).succeeded();
    // The server process takes no new lock, so it usually does not notice the change.
    older.run(&["SELECT f()"]);
    assert_eq!(newer.query_value("SELECT f()"), "2");
}

fn check_roles_are_separate(store: &str, cached: &dyn Fn(Conf) -> Conf) {
    let fixture = Fixture::new(&format!("cache_roles_{store}"), cached);
    fixture.cluster.prepare(
        &fixture.database,
        "CREATE ROLE cache_reader LOGIN; CREATE TABLE secret (n int); INSERT INTO secret VALUES (7);
         GRANT SELECT ON t TO cache_reader; CREATE SCHEMA other; CREATE TABLE other.t (n int);
         INSERT INTO other.t VALUES (9); CREATE TABLE days (d date); INSERT INTO days VALUES ('2020-02-01')",
    );
    let (mut owner, secret) = (reader(&fixture), "SELECT n FROM secret");
    assert!(is_cached(&mut owner, secret));
    let mut other = Client::connect(&fixture.target().with_user("cache_reader"));
    assert_eq!(other.query(secret).error_code(), "42501");
    assert_eq!(other.query_value("SELECT n FROM t"), "1");
    owner.query("SET ROLE cache_reader").succeeded();
    assert_eq!(owner.query(secret).error_code(), "42501");
    owner.query("RESET ROLE").succeeded();
    assert_eq!(owner.query_value(secret), "7");
    // Revoked privileges take effect at once.
    owner.query("REVOKE SELECT ON t FROM cache_reader").succeeded();
    assert_eq!(other.query("SELECT n FROM t").error_code(), "42501");

    assert!(is_cached(&mut owner, "SELECT n FROM t") && is_cached(&mut owner, "SELECT d FROM days"));
    owner.query("SET search_path = other").succeeded();
    assert_eq!(owner.query_value("SELECT n FROM t"), "9");
    owner.query("RESET search_path; SET DateStyle = 'German'").succeeded();
    assert_eq!(
        [owner.query_value("SELECT n FROM t"), owner.query_value("SELECT d FROM days")],
        ["1", "01.02.2020"]
    );
    owner.query("SELECT set_config('datestyle', 'SQL, MDY', false)").succeeded();
    assert_eq!(owner.query_value("SELECT d FROM days"), "02/01/2020");
    owner.query("BEGIN").succeeded();
    owner.query("SET DateStyle = 'ISO'").succeeded();
    owner.query("ROLLBACK").succeeded();
    assert_eq!(owner.query_value("SELECT d FROM days"), "02/01/2020");
    fixture.cluster.prepare(&fixture.database, "DROP OWNED BY cache_reader; DROP ROLE cache_reader");
}

/// Sends a batch and returns the response messages in order.
fn messages(client: &mut Client, formats: i16, build: impl FnOnce(&mut Client)) -> Vec<(char, Vec<u8>)> {
    build(client);
    let body = crate::harness::message::Body::default().text("").text("");
    let body = body.int16(0).int16(1).int32(1).bytes(b"1").int16(1).int16(formats);
    client.message('B', body).describe('P', "").execute("", 0).sync().send();
    client.read_until_ready().messages.into_iter().map(|message| (message.kind, message.body)).collect()
}

fn check_extended_protocol(store: &str, cached: &dyn Fn(Conf) -> Conf) {
    let fixture = Fixture::new(&format!("cache_extended_{store}"), cached);
    let mut client = reader(&fixture);
    let parse = |client: &mut Client| {
        client.parse("", "SELECT n, n::text FROM t WHERE n = $1");
    };
    for format in [0, 1] {
        let before = cache_hits(&mut client);
        let from_server = messages(&mut client, format, parse);
        assert_eq!(cache_hits(&mut client), before);
        assert_eq!(messages(&mut client, format, parse), from_server);
        assert_eq!(cache_hits(&mut client), before + 1);
        // A statement that was parsed without a server can be bound again.
        let again = messages(&mut client, format, |_| {});
        assert_eq!(again[..], from_server[1..]);
    }
    let mut fresh = reader(&fixture);
    messages(&mut fresh, 1, parse);
    let before = cache_hits(&mut fresh);
    fresh.parse("named", "SELECT n FROM t WHERE n = $1").sync().send().read_until_ready().succeeded();
    for turn in 0..3 {
        fresh.bind("", "named", &["1"]).execute("", 0).sync().send();
        assert_eq!(fresh.read_until_ready().succeeded().value().unwrap(), "1");
        assert_eq!(cache_hits(&mut fresh), before + turn);
    }
    fresh.bind("", "named", &["2"]).execute("", 0).sync().send();
    assert_eq!(fresh.read_until_ready().succeeded().rows().len(), 0, "another value, another result");
    // Pipelined batches are answered in order.
    for value in ["1", "2", "1"] {
        fresh.bind("", "named", &[value]).execute("", 0).sync();
    }
    fresh.send();
    let counts = [0; 3].map(|_| fresh.read_until_ready().succeeded().rows().len());
    assert_eq!(counts, [1, 0, 1]);
}

/// Runs writers and readers of counters, and returns the number of reads.
///
/// Each writer increments the counter of one table, with different kinds of statements. A reader fails if it
/// sees less than a confirmed value.
pub(crate) fn run_writers_and_readers(
    target: &ConnectTarget,
    over: &AtomicBool,
    kill: impl FnOnce(),
) -> usize {
    let told = [0; 3].map(AtomicI64::new);
    std::thread::scope(|scope| {
        // All clients log in before their threads start. Otherwise `kill` could end a worker in the middle of a first login.
        for (table, told) in told.iter().enumerate() {
            let mut client = Client::connect(target);
            scope.spawn(move || {
                for turn in 1i64.. {
                    if over.load(Ordering::Relaxed) {
                        return;
                    }
                    let write = format!("UPDATE c{table} SET n = greatest(n, {turn})");
                    let done = match turn % 3 {
                        0 => client.try_query(&write),
                        1 => client.try_query(&format!("BEGIN; {write}; COMMIT")),
                        _ => {
                            client.parse("", &write).bind("", "", &[]).execute("", 0).sync();
                            client.try_send().and_then(|()| {
                                while client.read()?.kind != 'Z' {}
                                Ok(Default::default())
                            })
                        }
                    };
                    match done {
                        Ok(_) => told.store(turn, Ordering::SeqCst),
                        Err(_) => client = reconnect(target),
                    }
                    std::thread::sleep(Duration::from_millis(5));
                }
            });
        }
        let readers: Vec<_> = (0..6)
            .map(|reader| {
                let told = &told;
                let mut client = Client::connect(target);
                scope.spawn(move || {
                    let mut reads = 0;
                    while !over.load(Ordering::Relaxed) {
                        let table = (reader + reads) % told.len();
                        let least = told[table].load(Ordering::SeqCst);
                        let Ok(reply) = client.try_query(&format!("SELECT n FROM c{table}")) else {
                            client = reconnect(target);
                            continue;
                        };
                        let seen: i64 = reply.succeeded().value().unwrap().parse().unwrap();
                        if seen < least {
                            over.store(true, Ordering::Relaxed);
                            panic!("table {table}: {least} was confirmed, {seen} was read");
                        }
                        reads += 1;
                    }
                    reads
                })
            })
            .collect();
        // After a failure the threads must end, too.
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(kill));
        over.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|failure| std::panic::resume_unwind(failure));
        readers.into_iter().map(|reader| reader.join().unwrap()).sum()
    })
}

fn reconnect(target: &ConnectTarget) -> Client {
    wait::until("a worker", wait::LIMIT, || Client::try_connect(target, &[]).ok())
}

#[test]
fn standby_results_are_cached_once_all_commits_are_replayed() {
    let fixture = Fixture::new("cache_standby", |conf| cached(conf).weights([0, 1, 0]));
    let (mut client, read) = (fixture.client(), "SELECT n FROM t");
    let since = fixture.log_positions();
    wait::until_true("a hit", || is_cached(&mut client, read));
    assert_eq!(fixture.nodes_that_ran(read, &since), [1]);
    for n in 2..30 {
        client.query(&format!("UPDATE t SET n = {n}")).succeeded();
        fixture.cluster.catch_up();
        assert_eq!([client.query_value(read), client.query_value(read)], [n.to_string(), n.to_string()]);
    }
    wait::until_true("a hit", || is_cached(&mut client, read));
}

#[test]
fn cached_results_can_be_removed_manually() {
    let fixture = Fixture::new("cache_by_hand", |conf| cached(conf).set("rest_api_enabled", "on"));
    let (mut client, read) = (fixture.client(), "SELECT n FROM t");
    let is_there = |client: &mut Client| {
        let before = cache_hits(client);
        client.query_value(read);
        cache_hits(client) > before
    };
    assert!(is_cached(&mut client, read));
    // Written directly to the server, so the cached result is not invalidated.
    fixture.cluster.prepare(&fixture.database, "UPDATE t SET n = 2");
    assert_eq!(client.query_value(read), "1");
    let reply = client.query("PGPOOL SET CACHE DELETE 'SELECT n FROM t'");
    assert_eq!(reply.notices()[0].message, "query cache deleted. query: \"SELECT n FROM t\"");
    assert_eq!((reply.tags(), client.query_value(read)), (vec!["SET".to_owned()], "2".to_owned()));
    assert!(is_there(&mut client));
    let stats = rest::get(&fixture.balancer, "/api/v1/cache/stats").success_json();
    assert_eq!((stats["enabled"].as_bool(), stats["entries"].as_u64()), (Some(true), Some(1)), "{stats}");
    assert!(rest::get(&fixture.balancer, "/metrics").body.contains("pgbalancer_cache_entries 1"));
    rest::post(&fixture.balancer, "/api/v1/cache/invalidate", "").success_json();
    assert!(!is_there(&mut client));
}

pub(crate) fn fixture_with_counters(topic: &str, change: impl FnOnce(Conf) -> Conf) -> Fixture {
    let fixture = Fixture::new(topic, |conf| {
        change(cached(conf)).set("num_init_children", "4").set("sessions_per_child", "8")
    });
    for table in 0..3 {
        let sql = format!("CREATE TABLE c{table} (n bigint); INSERT INTO c{table} VALUES (0)");
        fixture.cluster.prepare(&fixture.database, &sql);
    }
    fixture
}

#[test]
fn reads_are_never_older_than_a_confirmed_commit() {
    let fixture = fixture_with_counters("cache_fresh", |conf| conf);
    let mut client = fixture.client();
    let over = AtomicBool::new(false);
    let reads = run_writers_and_readers(&fixture.target(), &over, || {
        wait::until_true("many hits", || over.load(Ordering::Relaxed) || cache_hits(&mut client) > 3000);
    });
    assert!(reads > 3000);
}

#[test]
fn workers_killed_while_storing_leave_no_invalid_results() {
    let fixture = fixture_with_counters("cache_killed", |conf| conf);
    run_writers_and_readers(&fixture.target(), &AtomicBool::new(false), || {
        let end = Instant::now() + Duration::from_secs(3);
        for _ in 0..10 {
            let client = reconnect(&fixture.target());
            crashes::kill(fixture.balancer.worker_of(&client));
            if Instant::now() > end {
                break;
            }
        }
    });
    assert_eq!(reconnect(&fixture.target()).query_value("SELECT count(*) FROM c0"), "1");
}

/// Most sites have no `sr_check_user`, so no check reports what the standbys have replayed.
#[test]
fn standby_results_are_cached_again_after_each_write() {
    let database = shared().database("cache_after_write");
    shared().prepare(&database, "CREATE TABLE t (n int)");
    let conf = cached(Conf::of(shared()).without_auth_query()).weights([0, 1, 0]).set("sr_check_user", "''");
    let balancer = Balancer::start_unready(conf.set("backend_flag0", "'ALWAYS_PRIMARY'"));
    let mut client = Client::connect(&balancer.target(&database));
    for _ in 0..3 {
        client.query("INSERT INTO t VALUES (1)").succeeded();
        wait::until_true("the result to be cached", || is_cached(&mut client, "SELECT count(*) FROM t"));
    }
}

#[test]
fn definitions_invalidate_only_results_that_they_affect() {
    let fixture = Fixture::new("cache_definitions", cached);
    let definitions = "CREATE TABLE other (n int); CREATE MATERIALIZED VIEW stored AS SELECT 1";
    fixture.cluster.prepare(&fixture.database, definitions);
    let (mut one, mut two) = (reader(&fixture), fixture.client());
    for statement in [
        "CREATE TEMP TABLE temporary (n int)",
        "COMMENT ON TABLE other IS 'other'",
        "ALTER ROLE alice PASSWORD 'alice_secret'",
        "TRUNCATE other",
        "CREATE INDEX ON other (n)",
        "REFRESH MATERIALIZED VIEW stored",
        "REINDEX TABLE other",
        "DROP TABLE other",
    ] {
        // A background check of the catalog that overlaps DDL takes it for direct DDL, which invalidates all results. An unknown
        // name waits for a check, so that none is due.
        assert_eq!(two.query("TABLE missing").error_code(), "42P01");
        assert!(is_cached(&mut one, "SELECT n FROM t"));
        let before = cache_hits(&mut one);
        two.query(statement).succeeded();
        one.query("SELECT n FROM t").succeeded();
        assert_eq!(cache_hits(&mut one), before + 1, "{statement}");
    }
    two.query("TRUNCATE t").succeeded();
    assert!(one.query("SELECT n FROM t").succeeded().rows().is_empty());
}

mod interop {
    use super::*;

    #[test]
    fn writes_invalidate_cached_results_of_their_tables() {
        with_each_cache(check_writes_invalidate);
    }

    #[test]
    fn cached_results_are_separate_for_each_role_and_setting() {
        with_each_cache(check_roles_are_separate);
    }

    #[test]
    fn transaction_uses_memcached_while_it_only_reads() {
        let memcached = Memcached::start();
        check_reading_transactions("memcached", &|conf| memcached.enable_cache(cached(conf)));
    }

    #[test]
    fn extended_protocol_responses_are_equal_from_the_cache() {
        with_each_cache(check_extended_protocol);
    }
}

#[test]
fn result_of_a_fuzzy_search_is_not_served_to_others() {
    let fixture = Fixture::new("fuzzy_search", cached);
    fixture.cluster.prepare(
        &fixture.database,
        "CREATE TABLE tagged AS SELECT ARRAY[1] AS tags FROM generate_series(1, 5000);
         CREATE INDEX ON tagged USING gin (tags)",
    );
    let read = "SELECT count(*) FROM tagged WHERE tags @> '{1}'";
    let (mut fuzzy, mut exact) = (reader(&fixture), reader(&fixture));
    fuzzy.run(&["SET enable_seqscan = off", "SET gin_fuzzy_search_limit = 10"]);
    wait::until_true("the result to be cached", || is_cached(&mut fuzzy, read));
    assert_ne!(fuzzy.query_value(read), "5000");
    assert_eq!(exact.query_value(read), "5000");
}

#[test]
fn hidden_custom_settings_share_no_results() {
    let fixture = Fixture::new("hidden_settings", |conf| cached(conf).set("pool_mode", "session"));
    fixture.cluster.prepare(
        &fixture.database,
        "CREATE FUNCTION run(sql text) RETURNS void LANGUAGE plpgsql AS 'BEGIN EXECUTE sql; END';
         CREATE PROCEDURE enter(id text) LANGUAGE sql AS $$ SELECT set_config('app.tenant', id, false) $$",
    );
    let read = "/*FORCE QUERY CACHE*/ SELECT concat(current_setting('app.tenant', true))";
    let mut without_tenant = reader(&fixture);
    for (way, keeps_cache) in [
        // The catalog is not asked before a query with DDL.
        ("CREATE TABLE other (); CALL enter('7')", true),
        ("SELECT run('SET app.tenant = 7')", false),
        ("DO $$ BEGIN EXECUTE reverse('7 = tnanet.ppa TES'); END $$", false),
        ("EXECUTE p(set_config('app.tenant', '7', false))", true),
    ] {
        let mut client = fixture.client();
        client.query("PREPARE p(text) AS SELECT $1").succeeded();
        client.query(way).succeeded();
        assert_eq!(without_tenant.query_value(read), "", "{way}");
        assert_eq!(client.query_value(read), "7", "{way}");
        assert_eq!(is_cached(&mut client, read), keeps_cache, "{way}");
    }
}
