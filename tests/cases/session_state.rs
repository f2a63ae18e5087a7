//! State that functions, triggers and views leave on shared connections is neither leaked nor lost.

use super::fixture::{Fixture, reads_on_node_1};
use crate::harness::balancer::Conf;
use crate::harness::rest::get;
use crate::harness::{Client, server_version, wait};

const TENANT: &str = "SELECT coalesce(current_setting('app.tenant', true), '')";
/// The same on the primary.
const TENANT_ON_PRIMARY: &str = "SELECT coalesce(current_setting('app.tenant', true), ''), pg_backend_pid()";
const LOCKS: &str = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()";

const FUNCTIONS: &str = "
    CREATE FUNCTION enter() RETURNS int STABLE LANGUAGE sql AS $$SELECT length(set_config('app.tenant', 'a', false))$$;
    CREATE FUNCTION on_write() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN PERFORM Enter (); RETURN NEW; END$$;
    CREATE FUNCTION run(text) RETURNS void LANGUAGE plpgsql AS $$BEGIN EXECUTE $1; END$$;
    CREATE FUNCTION take(int) RETURNS void LANGUAGE plpgsql AS $$BEGIN PERFORM pg_advisory_lock($1); END$$;
    CREATE FUNCTION give(int) RETURNS bool LANGUAGE sql AS 'SELECT pg_advisory_unlock($1)';";

/// The rules do not depend on the number of servers, nor on routing.
const VARIANTS: [fn(Conf) -> Conf; 4] = [
    |conf| conf,
    |conf| conf.without_node(1).without_node(2).set("read_after_write", "off"),
    |conf| reads_on_node_1(conf).set("write_function_list", "run,take,give,add,set_config,.*advisory.*"),
    |conf| conf.set("load_balance_mode", "off").set("read_after_write", "session"),
];

fn start(schema: &str, change: impl FnOnce(Conf) -> Conf) -> Fixture {
    let fixture = Fixture::new("session_state", |conf| {
        change(
            conf.set("num_init_children", "1").set("default_pool_size", "2").set("query_wait_timeout", "10"),
        )
    });
    fixture.cluster.prepare(&fixture.database, &format!("{FUNCTIONS} {schema}"));
    fixture
}

/// Returns the columns `leaves_state` and `pinned_by` of `PGPOOL EXPLAIN ROUTE`.
fn explain(client: &mut Client, sql: &str) -> [String; 2] {
    let rows = client.query(&format!("PGPOOL EXPLAIN ROUTE {sql}")).succeeded().rows();
    rows[0][10..].first_chunk::<2>().unwrap().clone().map(Option::unwrap_or_default)
}

fn pin(client: &mut Client) -> String {
    let [_, pin] = explain(client, "SELECT 1");
    pin
}

#[test]
fn ordinary_statements_leave_one_connection_to_all() {
    let schema = r#"
        CREATE EXTENSION "uuid-ossp";
        CREATE TABLE stamped (id uuid DEFAULT uuid_generate_v4(), updated_at timestamptz);
        CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN NEW.updated_at = now(); RETURN NEW; END$$;
        CREATE TRIGGER stamp BEFORE INSERT ON stamped FOR EACH ROW EXECUTE FUNCTION stamp();
        CREATE TABLE parted (n int) PARTITION BY LIST (n); CREATE TABLE part PARTITION OF parted DEFAULT;
        CREATE FUNCTION add() RETURNS void LANGUAGE sql AS 'UPDATE t SET n = n + 1';
        CREATE PROCEDURE work() LANGUAGE plpgsql AS $$BEGIN CREATE TEMP TABLE w () ON COMMIT DROP; PERFORM add(); END$$"#;
    for variant in VARIANTS {
        let fixture = start(schema, |conf| variant(conf).set("default_pool_size", "1"));
        let mut holder = Client::connect(&fixture.cluster.target(0, &fixture.database));
        holder.query("SELECT pg_advisory_lock(5)").succeeded();
        let mut clients = [fixture.client(), fixture.client()];
        for sql in [
            "SELECT add()",
            "CALL work()",
            "SELECT uuid_generate_v4()",
            "INSERT INTO stamped DEFAULT VALUES",
            "INSERT INTO parted VALUES (1)",
            "SELECT set_config('app.tenant', lower('A'), true)",
            "SELECT pg_try_advisory_lock(5)",
            "SELECT take(6), give(6)",
            "SELECT run('UPDATE t SET n = 1')",
            "DO $$BEGIN PERFORM add(); END$$",
            "CREATE OR REPLACE FUNCTION later() RETURNS int RETURN 1",
            "SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL",
            "SET default_transaction_isolation = serializable",
        ] {
            if sql.ends_with("RETURN 1") && !server_version::has_or_skips(14, "function bodies with RETURN") {
                continue;
            }
            for (is_extended, client) in [!sql.contains("; CLOSE"), false].into_iter().zip(&mut clients) {
                if is_extended { client.extended(sql, &[]) } else { client.query(sql) }.succeeded();
            }
            assert_eq!(clients.each_mut().map(pin), ["", ""], "{sql}");
        }
    }
}

#[test]
fn setting_by_hidden_code_stays_with_its_session() {
    let schema = "
        CREATE TABLE parent (n int PRIMARY KEY); INSERT INTO parent VALUES (1);
        CREATE TABLE child (n int REFERENCES parent ON UPDATE CASCADE); INSERT INTO child VALUES (1);
        CREATE TRIGGER w BEFORE INSERT OR UPDATE ON child FOR EACH ROW EXECUTE FUNCTION on_write();
        CREATE TABLE parted (n int) PARTITION BY LIST (n); CREATE TABLE part PARTITION OF parted DEFAULT;
        CREATE TRIGGER w BEFORE INSERT ON part FOR EACH ROW EXECUTE FUNCTION on_write();
        CREATE VIEW direct AS SELECT set_config('app.tenant', 'a', false); CREATE VIEW outer_view AS TABLE direct;
        CREATE VIEW writable AS TABLE child;
        CREATE TABLE defaulted (n int DEFAULT enter());
        CREATE DOMAIN checked AS int CHECK (enter() > 0); CREATE TABLE with_domain (n checked);
        CREATE TABLE secured AS SELECT 1 AS n; ALTER TABLE secured ENABLE ROW LEVEL SECURITY;
        CREATE POLICY p ON secured USING (enter() > 0);
        CREATE FUNCTION add() RETURNS void LANGUAGE sql AS 'INSERT INTO public.child VALUES (NULL)';
        GRANT ALL ON ALL TABLES IN SCHEMA public TO alice";
    for variant in VARIANTS {
        let fixture = start(schema, variant);
        let [mut one, mut other] = [fixture.client(), fixture.client()];
        one.query("SET ROLE alice; RESET ALL; PREPARE p (int) AS SELECT $1, pg_backend_pid()").succeeded();
        other.query("SET ROLE alice; RESET ALL").succeeded();
        for sql in [
            "INSERT INTO child VALUES (NULL)",
            "UPDATE parent SET n = n + 1",
            "INSERT INTO parted VALUES (1)",
            "SELECT * FROM outer_view",
            "INSERT INTO writable VALUES (NULL)",
            "INSERT INTO defaulted DEFAULT VALUES",
            "INSERT INTO with_domain VALUES (1)",
            "SELECT * FROM secured",
            "SELECT enter()",
            "SELECT add()",
            "EXECUTE p (enter())",
            "BEGIN; DECLARE c CURSOR FOR SELECT enter(); FETCH c; COMMIT",
            "RESET ALL; SELECT enter()",
        ] {
            // The second execution may use a cached route.
            for _ in 0..2 {
                one.query(sql).succeeded();
                for read in [TENANT, TENANT_ON_PRIMARY] {
                    assert_eq!(
                        [&mut other, &mut one].map(|client| client.query_value(read)),
                        ["", "a"],
                        "{sql}"
                    );
                }
                one.query("BEGIN; RESET ALL; ROLLBACK").succeeded();
                assert_eq!([one.query_value(TENANT), pin(&mut one)], ["a", ""], "{sql}");
                one.query("RESET ALL").succeeded();
                assert_eq!(pin(&mut one), "", "{sql}");
            }
        }
        one.query("SELECT * FROM child").succeeded();
        assert_eq!(pin(&mut one), "", "a read runs no trigger");
    }
}

#[test]
fn code_in_a_batch_or_after_ddl_is_looked_up_afterwards() {
    let fixture = start("", |conf| conf);
    let [mut one, mut other] = [fixture.client(), fixture.client()];
    for sql in ["INSERT INTO t VALUES (1)", "SELECT enter()"] {
        one.parse("", sql).bind("", "", &[]).execute("", 0);
    }
    one.sync().send().read_until_ready().succeeded();
    assert_eq!([&mut other, &mut one].map(|client| client.query_value(TENANT_ON_PRIMARY)), ["", "a"]);
    one.query("RESET app.tenant").succeeded();
    assert_eq!(pin(&mut one), "");
    let trigger = "CREATE TRIGGER w BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION on_write()";
    one.query(&format!("DO $$BEGIN {trigger}; END$$; INSERT INTO t VALUES (1)")).succeeded();
    assert_eq!([&mut other, &mut one].map(|client| client.query_value(TENANT_ON_PRIMARY)), ["", "a"]);
    other.query("INSERT INTO t VALUES (1)").succeeded();
    assert_eq!([other.query_value(TENANT), pin(&mut other)], ["a", ""]);
}

#[test]
fn state_of_dynamic_sql_is_found_or_removed() {
    let fixture = start("", |conf| conf.set("default_pool_size", "1"));
    let [mut one, mut other] = [fixture.client(), fixture.client()];
    for client in [&mut one, &mut other] {
        client.query("DISCARD ALL").succeeded();
        client.query("SET lock_timeout = '7s'; PREPARE own AS SELECT pg_backend_pid()").succeeded();
    }
    let pid = one.query_value("EXECUTE own");
    one.query("SELECT run('SET app.tenant = a')").succeeded();
    assert_eq!(other.query_value(TENANT_ON_PRIMARY), "");
    assert_eq!(other.query_value("SELECT current_setting('lock_timeout'), pg_backend_pid()"), "7s");
    for (create, cause, remove) in [
        ("SELECT pg_advisory_lock(1)", "advisory_lock (", "SELECT give(1)"),
        ("CREATE TEMP TABLE own ()", "temporary_object (", "DROP TABLE own"),
        ("CREATE TEMP TABLE own ()", "temporary_object (", "DISCARD TEMP"),
        ("LISTEN own", "listen (", "UNLISTEN own"),
        ("DECLARE own CURSOR WITH HOLD FOR SELECT 1", "cursor (", "CLOSE own"),
        ("PREPARE hidden AS SELECT 1", "prepared_statement (", "DEALLOCATE hidden"),
    ] {
        one.query(&format!("SELECT run('{create}; SET app.tenant = a')")).succeeded();
        assert_eq!(pin(&mut one), format!("{cause}function run)"));
        one.query(remove).succeeded();
        assert_eq!(other.query_value(TENANT_ON_PRIMARY), "", "{create}");
        assert_eq!(one.query_value("EXECUTE own"), pid);
    }
}

#[test]
fn lock_is_kept_after_an_error_or_a_wrong_unlock() {
    let fixture = start("", |conf| conf);
    let [mut one, mut other] = [fixture.client(), fixture.client()];
    for sql in [
        "SELECT pg_advisory_lock(1), 1 / (n - 1) FROM t",
        "SELECT pg_advisory_lock(1), pg_advisory_unlock(2)",
    ] {
        one.query(sql);
        assert_eq!([&mut other, &mut one].map(|client| client.query_value(LOCKS)), ["0", "1"], "{sql}");
        one.query("SELECT pg_advisory_unlock(1)").succeeded();
        assert_eq!(pin(&mut one), "");
    }
}

#[test]
fn lock_of_a_function_outlasts_the_server_lifetime() {
    for mode in ["session", "transaction"] {
        let fixture = start("", |conf| {
            conf.set("default_pool_size", "0").set("server_lifetime", "1").set("pool_mode", mode)
        });
        let pid = |client: &mut Client| client.query_value("SELECT pg_backend_pid() + 0");
        let mut holders = ["SELECT take(1)", "SELECT run('SELECT pg_advisory_lock(2)')"].map(|sql| {
            let mut client = fixture.client();
            client.query(sql).succeeded();
            client
        });
        // The oldest connections are replaced first.
        let mut other = fixture.client();
        let first = pid(&mut other);
        wait::until_true("a new connection", || pid(&mut other) != first);
        assert_eq!(holders.each_mut().map(|client| client.query_value(LOCKS)), ["1", "1"], "{mode}");
        let [mut freed, mut ended] = holders;
        let old = pid(&mut freed);
        freed.query("SELECT give(1)").succeeded();
        wait::until_true("a new connection after the unlock", || pid(&mut freed) != old);
        let terminate = format!("SELECT pg_terminate_backend({})", pid(&mut ended));
        fixture.cluster.on_node(0, "postgres", &terminate);
        fixture.balancer.wait_log("the session has lost its advisory locks");
    }
}

#[test]
fn reads_follow_the_state_of_libraries() {
    let fixture = start("CREATE EXTENSION pg_trgm; CREATE EXTENSION isn", reads_on_node_1);
    let loaded = "SELECT current_setting('auto_explain.log_analyze', true) IS NOT NULL";
    for (change, read, changed) in [
        ("SELECT set_limit(0.9)", "SELECT 'word' % 'words'", "f"),
        ("LOAD 'auto_explain'", loaded, "t"),
        ("SELECT isn_weak(true)", "SELECT isn_weak()", "t"),
    ] {
        let mut client = fixture.client();
        client.query(change).succeeded();
        assert_eq!(client.query_value(read), changed, "{change}");
        client.query("DISCARD ALL").succeeded();
        client.terminate();
        let mut others = [fixture.client(), fixture.client()];
        for other in &mut others {
            other.query("BEGIN").succeeded();
            assert_ne!(other.query_value(&format!("{read}, pg_backend_pid()")), changed, "{change}");
        }
    }
}

#[test]
fn job_of_pg_background_keeps_its_server_process() {
    // Only the name and the language of the function matter.
    let launch =
        "CREATE FUNCTION pg_background_launch() RETURNS uuid LANGUAGE c AS 'uuid-ossp', 'uuid_generate_v4'";
    let fixture = start(launch, |conf| conf);
    let mut client = fixture.client();
    client.run(&["SELECT pg_background_launch()"]);
    assert!(pin(&mut client).starts_with("process_state"));
}

#[test]
fn parent_table_shows_the_rows_of_a_temporary_child() {
    let schema = "CREATE TABLE parent (n int); CREATE VIEW family AS TABLE parent";
    let fixture = start(schema, |conf| reads_on_node_1(conf).set("read_after_write", "off"));
    for create in [
        &["CREATE TEMP TABLE child () INHERITS (parent)"][..],
        &["CREATE TEMP TABLE child (n int)", "ALTER TABLE child INHERIT parent"],
    ] {
        let mut client = fixture.client();
        client.run(create);
        client.run(&["INSERT INTO child VALUES (1)"]);
        for name in ["family", "parent", "public.parent"] {
            assert_eq!(client.query_value(&format!("SELECT count(*) FROM {name}")), "1", "{create:?} {name}");
        }
        client.run(&["DROP TABLE child"]);
        assert_eq!(pin(&mut client), "");
    }
}

#[test]
fn trigger_of_a_direct_migration_is_noticed() {
    let fixture = start("", |conf| conf.set("read_after_write", "session"));
    let mut client = fixture.client();
    let mut insert = || {
        client.query("INSERT INTO t VALUES (1)").succeeded();
        let [left, _] = explain(&mut client, "INSERT INTO t VALUES (1)");
        left
    };
    assert_eq!([insert(), insert()], ["", ""]);
    let trigger = "CREATE TRIGGER w BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION on_write()";
    fixture.cluster.prepare(&fixture.database, trigger);
    wait::until_equal("setting (app.tenant, function enter)".to_owned(), insert);
}

#[test]
fn operator_declares_the_state_of_functions() {
    let mut fixture = start("CREATE TRIGGER w BEFORE INSERT ON t EXECUTE FUNCTION on_write()", |conf| conf);
    let mut client = fixture.client();
    let mut states =
        || ["INSERT INTO t VALUES (1)", "SELECT run('')"].map(|sql| explain(&mut client, sql)[0].clone());
    assert_eq!(states(), ["setting (app.tenant, function enter)", "unknown (function run)"]);
    fixture.balancer.rewrite(|conf| conf.set("function_state_list", "'public.on_*:stateless, run:stateful'"));
    fixture.balancer.reload();
    wait::until_equal(["", "process_state (function run)"].map(String::from), states);
}

#[test]
fn pinned_session_is_named_and_shares_its_standby() {
    let fixture = start("", |conf| {
        reads_on_node_1(conf)
            .set("default_pool_size", "1")
            .set("query_wait_timeout", "1")
            .set("rest_api_enabled", "on")
    });
    let [mut one, mut other] = [fixture.client(), fixture.client()];
    other.query("SELECT n FROM t").succeeded();
    one.query("SELECT take(1)").succeeded();
    assert_eq!([&mut one, &mut other].map(|client| client.query_value("SELECT n FROM t")), ["1", "1"]);
    let cause = "advisory_lock (function pg_advisory_lock)";
    let sessions = get(&fixture.balancer, "/api/v1/sessions").success_json();
    let pinned = sessions["sessions"].as_array().unwrap().iter().find(|it| it["pinned_by"] == cause).unwrap();
    let reply = other.simple("INSERT INTO t VALUES (2)").send().read_until('E');
    assert_eq!(reply.error_code(), "53Q01");
    let detail = format!("\0DPinned sessions: {} by {cause}.", pinned["id"].as_str().unwrap());
    assert!(reply.messages.iter().any(|message| message.text().contains(&detail)), "{reply:?}");
    let has_count = |count: u8| {
        let line = format!("pgbalancer_pinned_sessions{{cause=\"advisory_lock\"}} {count}");
        get(&fixture.balancer, "/metrics").body.contains(&line)
    };
    wait::until_true("one pinned session", || has_count(1));
    one.query("SELECT give(1)").succeeded();
    wait::until_true("no pinned session", || has_count(0));
}
