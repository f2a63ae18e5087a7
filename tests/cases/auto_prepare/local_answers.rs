//! Requests that cannot fail need no server, and get the answers of a direct connection.

use super::*;
use crate::harness::Balancer;

const READ: &str = "SELECT n FROM u WHERE r = $1";

impl Pair {
    fn local(cluster: &Cluster, prepares: &str) -> Pair {
        Pair::with(cluster, |conf| {
            conf.set("describe_from_memory", "on").set("auto_prepare", prepares).set("debug_batches", "on")
        })
    }

    /// Compares the answers to each of these statements.
    fn compare_each(&mut self, statements: &str) {
        for sql in statements.split("; ") {
            self.compare_request(sql, |client| client.simple(sql));
        }
    }

    /// Returns the status of the transaction.
    fn compare_request(&mut self, title: &str, add: impl Fn(&mut Client) -> &mut Client) -> char {
        let [ours, expected] = self.replies(add);
        let show = |reply: &Reply| {
            Vec::from_iter(reply.messages.iter().map(|it| (it.kind, it.body.escape_ascii().to_string())))
        };
        assert_eq!(show(&ours), show(&expected), "{title}");
        ours.status()
    }

    /// Calls `run` while another client has the only connection. A request that needs it gets no answer.
    fn without_server(&mut self, run: impl FnOnce(&mut Pair)) {
        self.crowd.holder.run(&["BEGIN", "SELECT v FROM t FOR SHARE"]);
        run(self);
        self.crowd.holder.run(&["COMMIT"]);
    }

    /// Sends the first request of lib/pq.
    fn describe(&mut self, sql: &str) {
        self.compare_request(sql, |client| client.parse("", sql).describe('S', "").sync());
    }

    /// Sends both requests of lib/pq.
    fn describe_and_run(&mut self, sql: &str, value: &str) {
        self.describe(sql);
        self.compare_request(sql, |client| client.bind("", "", &[value]).execute("", 0).sync());
    }
}

#[test]
fn begin_with_any_modes_needs_no_server() {
    let mut pair = Pair::local(shared(), "on");
    pair.run("SET default_transaction_read_only = on");
    for modes in ["", "ISOLATION LEVEL REPEATABLE READ", "ISOLATION LEVEL SERIALIZABLE", "READ WRITE"] {
        pair.without_server(|pair| {
            pair.compare_each(&format!("BEGIN {modes}; END; BEGIN {modes}; ABORT; BEGIN {modes}"))
        });
        pair.compare_each("SHOW transaction_isolation; SHOW transaction_read_only; COMMIT");
    }
}

#[test]
fn known_settings_need_no_server() {
    let mut pair = Pair::local(shared(), "on");
    let reported = if server_version::has_or_skips(14, "local answers that change a reported setting") {
        "SET TIME ZONE 'cet'; SET datestyle = 'ISO, YMD'; "
    } else {
        ""
    };
    let script = &format!(
        "SET work_mem = 5000; SHOW work_mem; {reported}SET /* A\\B */ NAMES 'UTF8'; \
        BEGIN; SET LOCAL work_mem = 2048; SHOW work_mem; SET jit = off; ROLLBACK; SHOW work_mem; RESET jit"
    );
    pair.compare_each(script);
    pair.run("RESET ALL");
    pair.without_server(|pair| pair.compare_each(script));
    pair.compare_each("SELECT current_setting('work_mem'), current_setting('jit'), at FROM u WHERE n = 1");
}

#[test]
fn deferred_setting_survives_the_next_statement() {
    let mut pair = Pair::local(shared(), "on");
    let set = "SET work_mem = 5000";
    pair.run(set);
    for next in
        ["SELECT 1 / 0", "VACUUM t", "CREATE INDEX CONCURRENTLY ON t (n)", "BEGIN; SELECT 1; ROLLBACK"]
    {
        pair.run("RESET work_mem");
        pair.without_server(|pair| pair.run(set));
        pair.compare_each(next);
        pair.compare_each("SELECT current_setting('work_mem')");
    }
}

#[test]
fn setting_that_survives_reset_all_stays_with_its_session() {
    let mut pair = Pair::local(shared(), "on");
    let show = "SELECT current_setting('work_mem')";
    let default = pair.crowd.holder.query_value(show);
    let call = "SELECT set_config('work_mem', NULL, true)";
    let computed = "SELECT set_config('work_mem', NULL, 1 = 1)";
    let block = "DO $$ BEGIN PERFORM set_config('work_mem', NULL, 1 = 1);END $$";
    for (name, body) in [("hide", call), ("hide_computed", computed)] {
        pair.crowd
            .holder
            .run(&[&format!("CREATE FUNCTION {name}() RETURNS text LANGUAGE sql AS $$ {body} $$")]);
    }
    for set in ["SET work_mem = 5000", "SELECT set_config('work_mem', 5000 || 'kB', false)"] {
        for hide in [
            "SET LOCAL work_mem TO DEFAULT",
            call,
            computed,
            "SELECT hide()",
            "SELECT hide_computed()",
            block,
        ] {
            for script in [
                format!("{set}; BEGIN; {hide}; RESET ALL; {show}; COMMIT"),
                format!("BEGIN; {set}; {hide}; RESET ALL; RESET ALL; COMMIT"),
                // Without the space, two statements are one request.
                format!("{set}; {hide};RESET ALL"),
            ] {
                pair.compare_each(&script);
                assert_eq!(pair.crowd.holder.query_value(show), default, "{script}");
                pair.compare_each(&format!("{show}; RESET ALL; {show}"));
            }
        }
    }
}

#[test]
fn rollback_ahead_of_the_client_reports_restored_settings() {
    let mut pair = Pair::local(shared(), "on");
    pair.run("PREPARE s AS SELECT 1");
    pair.crowd.holder.run(&["PREPARE s AS SELECT 2", "EXECUTE s"]);
    pair.compare_each("BEGIN; SET TIME ZONE 'CET'; SAVEPOINT a; SELECT 1 / 0");
    pair.run("ROLLBACK; EXECUTE s");
    assert_eq!(pair.crowd.clients[0].parameters["TimeZone"], pair.direct.parameters["TimeZone"]);
}

#[test]
fn failed_copy_of_a_statement_does_not_prevent_the_next_one() {
    let mut pair = Pair::local(shared(), "on");
    pair.run("PREPARE s AS SELECT count(*) FROM u");
    pair.crowd.holder.run(&["PREPARE s AS SELECT 2", "EXECUTE s"]);
    for (path, has_table) in [("pg_catalog", false), ("public", true)] {
        pair.run(&format!("SET search_path = {path}"));
        let replies = pair.replies(|client| client.bind("", "s", &[]).execute("", 0).sync());
        for reply in replies {
            assert_eq!(reply.error().is_none(), has_table, "{:?}", reply.error());
        }
    }
}

#[test]
fn statement_without_rows_is_described_behind_a_failing_request() {
    let mut pair = Pair::local(shared(), "on");
    pair.compare_request("Parse", |client| client.parse("s", "UNLISTEN a").sync());
    pair.crowd.holder.run(&["PREPARE s AS SELECT 2", "EXECUTE s"]);
    pair.compare_each("BEGIN; DELETE FROM t WHERE false");
    pair.compare_request("the error", |client| client.execute("missing", 0).sync().describe('S', "s").sync());
    pair.compare_request("the description", |client| client);
}

#[test]
fn deferred_setting_leaves_no_statement_of_another_session() {
    let mut pair = Pair::local(shared(), "on");
    pair.crowd.holder.run(&["SET work_mem = 5000", "PREPARE s AS SELECT 1"]);
    for sql in ["EXECUTE s", "DEALLOCATE s", "PREPARE s AS SELECT 2"] {
        pair.crowd.holder.run(&["EXECUTE s"]);
        pair.compare_each(sql);
    }
}

#[test]
fn deferred_time_limit_applies_to_the_next_statement() {
    let mut pair = Pair::local(shared(), "on");
    for next in ["SELECT 1", "SELECT pg_sleep(20)"] {
        pair.compare_each(&format!("BEGIN; SET LOCAL statement_timeout = '1s'; {next}; ROLLBACK"));
    }
}

#[test]
fn known_statements_are_closed_without_a_server() {
    let mut pair = Pair::local(shared(), "on");
    for sql in ["SELECT 1", "SELECT 2"] {
        pair.compare_request(sql, |client| {
            client.parse("a", sql).parse("b", sql).bind("", "a", &[]).execute("", 0).sync()
        });
        pair.without_server(|pair| {
            pair.compare_each("DEALLOCATE a");
            pair.compare_request("Close", |client| client.close('S', "b").sync());
        });
        pair.compare_each("EXECUTE a; DEALLOCATE b");
    }
}

#[test]
fn deallocate_takes_the_snapshot_after_a_command_that_takes_none() {
    let mut pair = Pair::local(shared(), "on");
    for command in ["SET LOCAL TIME ZONE 'cet'", "LOCK t IN SHARE MODE", "SAVEPOINT s"] {
        pair.compare_each(&format!("PREPARE p AS SELECT 1; BEGIN; {command}; DEALLOCATE p"));
        pair.compare_each("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; ROLLBACK");
    }
}

/// After the failed request, the connection still owes the answer to an internal Close.
#[test]
fn closed_statement_is_gone_behind_another_close() {
    let sql = "COPY (SELECT 1) TO STDOUT";
    for mode in ["session", "transaction"] {
        let balancer = Balancer::start(Conf::of(shared()).set("pool_mode", mode).set("backend_weight0", "0"));
        let mut client = Client::connect(&balancer.target("postgres"));
        for _ in 0..3 {
            client
                .close('S', "a")
                .parse("a", sql)
                .describe('S', "a")
                .bind("", "a", &[])
                .execute("", 0)
                .sync();
            client.close('P', "p").bind("p", "missing", &[]).execute("p", 1).close('S', "");
            client.parse("", "SELECT 'open").bind("", "", &[]).describe('P', "").execute("", 2).sync();
            client.close('S', "a").sync().send().read_until_ready().succeeded();
            assert_eq!([(); 2].map(|()| client.read_until_ready().kinds()), ["3EZ", "3Z"], "{mode}");
            let described = client.describe('S', "a").sync().send().read_until_ready();
            assert_eq!(described.kinds(), "EZ", "{mode}");
        }
    }
}

#[test]
fn gain_names_the_time_of_avoidable_descriptions() {
    let mut pair = Pair::forced();
    let time = |pair: &Pair| {
        rest::get(&pair.crowd.balancer, "/api/v1/gain").success_json()["describe_from_memory_ms"]
            .as_f64()
            .unwrap()
    };
    pair.describe_and_run("UPDATE t SET v = v WHERE n = $1", "1");
    assert_eq!(time(&pair), 0.0);
    pair.describe_and_run(READ, "0.1");
    assert!(time(&pair) > 0.0);
}

/// These need a server on which no other test changes a role or a setting.
mod hosts {
    use super::*;

    /// Changes a default of the server, and waits until its processes have got the signal.
    fn reload(cluster: &Cluster, name: &str, value: &str) {
        Client::connect(&cluster.target(0, "postgres"))
            .run(&[&format!("ALTER SYSTEM SET {name} = '{value}'"), "SELECT pg_reload_conf()"]);
        wait::until_equal(value.to_owned(), || cluster.on_primary("postgres", &format!("SHOW {name}")));
    }

    #[test]
    fn no_answer_keeps_a_default_of_the_server() {
        let cluster = Cluster::private();
        let mut pair = Pair::local(&cluster, "on");
        for (memory, zone) in [("5MB", "CET"), ("6MB", "EET")] {
            pair.run("SET TIME ZONE 'WET'");
            reload(&cluster, "work_mem", memory);
            reload(&cluster, "timezone", zone);
            pair.compare_each("SHOW work_mem; RESET timezone; RESET work_mem; SHOW work_mem; SHOW timezone");
        }
    }

    #[test]
    fn remembered_description_follows_ddl_through_pgbalancer() {
        let cluster = Cluster::private();
        for prepares in ["on", "off"] {
            let mut pair = Pair::local(&cluster, prepares);
            (0..3).for_each(|_| pair.describe_and_run(READ, "0.1"));
            pair.without_server(|pair| pair.describe(READ));
            pair.crowd.holder.run(&["ALTER TABLE u ADD more int"]);
            pair.compare_request("after a new column", |client| {
                client.bind("", "", &["0.1"]).execute("", 0).sync()
            });
            (0..3).for_each(|_| pair.describe_and_run(READ, "0.1"));
            pair.crowd.holder.run(&["ALTER TABLE u ALTER r TYPE numeric"]);
            pair.describe_and_run(READ, "0.1");
        }
    }

    /// As a `real`, the value 0.1 would find no row after the change.
    #[test]
    fn outdated_description_gives_an_error_instead_of_rows() {
        let cluster = Cluster::private();
        for (prepares, portal, parses_again) in
            [("on", "", false), ("off", "", false), ("on", "named", false), ("on", "", true)]
        {
            let mut pair = Pair::local(&cluster, prepares);
            (0..3).for_each(|_| pair.describe_and_run(READ, "0.1"));
            pair.describe(READ);
            pair.compare_request("second Parse", |client| {
                client.parse("", READ).bind("", "", &["0.1"]).execute("", 0).sync()
            });
            pair.describe(READ);
            pair.direct.run(&["ALTER TABLE u ALTER r TYPE float8 USING n / 10.0"]);
            if parses_again {
                pair.crowd.clients[0].parse("", READ);
            }
            let reply = pair.crowd.clients[0]
                .bind(portal, "", &["0.1"])
                .execute(portal, 0)
                .sync()
                .send()
                .read_until_ready();
            assert_eq!((&*reply.kinds(), &*reply.error_code()), ("EZ", "0A000"), "{prepares} {portal}");
            pair.describe_and_run(READ, "0.1");
        }
    }

    /// Mixes the commands that pgbalancer answers itself with errors, savepoints and reloads of the server.
    /// `LOCAL_SEQUENCES=n` runs n sequences, from `LOCAL_SEQUENCES_SEED` on.
    #[test]
    fn local_sequences_get_direct_answers() {
        const STATE: &str = "SELECT current_setting('work_mem'), current_setting('search_path'), current_setting('timezone'), \
            current_setting('transaction_isolation'), at FROM public.u WHERE n = 1";
        const STATEMENTS: &str = "BEGIN; BEGIN; BEGIN ISOLATION LEVEL REPEATABLE READ; BEGIN ISOLATION LEVEL SERIALIZABLE; \
            BEGIN READ WRITE; COMMIT; COMMIT; ROLLBACK; ROLLBACK; COMMIT AND CHAIN; SAVEPOINT s; SAVEPOINT s; ROLLBACK TO s; RELEASE s; \
            SET work_mem = 5000; SET work_mem = '2MB'; SET LOCAL work_mem = 7000; SET LOCAL work_mem TO DEFAULT; RESET work_mem; \
            SET work_mem = 'much'; SHOW work_mem; SHOW work_mem; SELECT set_memory(true); SELECT set_memory(false); \
            SET search_path = a, public; SET LOCAL search_path = public; RESET search_path; SHOW search_path; \
            SET TIME ZONE 'cet'; SET TIME ZONE 'WET'; SET LOCAL TIME ZONE 'cet'; RESET timezone; SHOW timezone; \
            SET datestyle = 'SQL, DMY'; SET datestyle = ISO; SET client_min_messages = error; RESET ALL; \
            SET default_transaction_isolation = 'repeatable read'; SET default_transaction_isolation TO DEFAULT; \
            SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; PREPARE p AS SELECT 1; PREPARE p AS SELECT 2; DEALLOCATE p; DEALLOCATE p; \
            SELECT pg_advisory_lock_shared(1); SELECT pg_advisory_unlock_all(); SELECT 1 / 0; DELETE FROM t WHERE false";
        let statements: Vec<&str> = STATEMENTS.split("; ").chain([STATE; 8]).collect();
        let cluster = Cluster::private();
        let mut pair = Pair::local(&cluster, "on");
        pair.crowd.holder.run(&["CREATE FUNCTION set_memory(bool) RETURNS text LANGUAGE sql AS $$ SELECT set_config('work_mem', '9MB', $1) $$"]);
        let first = number("LOCAL_SEQUENCES_SEED").unwrap_or(1);
        for seed in first..first + number("LOCAL_SEQUENCES").unwrap_or(40) {
            let mut random = Rng::new(seed);
            let mut done = format!("seed {seed}");
            for _ in 0..20 {
                let sql = statements[random.below(statements.len() as u64) as usize];
                let way = random.below(200);
                done += &format!("\n{way}: {sql}");
                match way {
                    0 => reload(&cluster, "work_mem", &format!("{}MB", 10 + seed % 9)),
                    1..5 => _ = pair.compare_request(&done, |client| client.close('S', "p").sync()),
                    5..10 => {
                        // In a failed transaction, the portal of a deferred BEGIN can turn 34000 into 25P02.
                        if pair.compare_request(&done, |client| client.simple(sql)) != 'E' {
                            pair.compare_request(&done, |client| client.execute("", 0).sync());
                        }
                    }
                    10..20 => pair.describe_and_run(READ, "0.1"),
                    20..60 => {
                        _ = pair.compare_request(&done, |client| {
                            client.parse("", sql).bind("", "", &[]).describe('P', "").execute("", 0).sync()
                        })
                    }
                    _ => _ = pair.compare_request(&done, |client| client.simple(sql)),
                }
            }
            for sql in ["COMMIT", STATE, "DISCARD ALL"] {
                pair.compare_request(&done, |client| client.simple(sql));
            }
        }
    }
}
