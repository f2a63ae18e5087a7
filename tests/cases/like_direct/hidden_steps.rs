//! What pgbalancer sends, omits or routes by itself changes no transaction and no setting.

use super::{clients, direct, on_both, one_connection, start};
use crate::cases::fixture::reads_on_node_1;
use crate::harness::promtool::Page;
use crate::harness::{Client, rest, wait};

fn add<'a>(client: &'a mut Client, sql: &str) -> &'a mut Client {
    client.parse("", sql).bind("", "", &[]).execute("", 0)
}

#[test]
fn second_begin_sets_the_isolation_level() {
    on_both("", reads_on_node_1, |target| {
        let [mut client, mut other] = clients(target);
        for begins in [
            ["BEGIN", "BEGIN ISOLATION LEVEL SERIALIZABLE"],
            ["BEGIN", "START TRANSACTION ISOLATION LEVEL REPEATABLE READ"],
            ["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", "BEGIN READ WRITE"],
        ] {
            client.run(&["SELECT n FROM t"]);
            client.run(&begins);
            client.run(&["SELECT n FROM t"]);
            other.run(&["UPDATE t SET n = n + 1"]);
            assert_eq!(client.query("UPDATE t SET n = 0").error_code(), "40001", "{begins:?}");
            client.run(&["ROLLBACK"]);
        }

        let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
        client.run(&[begin]);
        let seen = client.query_value("SELECT n FROM t");
        crate::harness::shared().prepare(&target.database, "UPDATE t SET n = 100");
        client.run(&[begin]);
        assert_eq!(client.query_value("SELECT n FROM t"), seen);
    });
}

#[test]
fn pinned_session_reads_on_its_connection() {
    for mode in ["transaction", "session"] {
        check_reads_of_a_pinned_session(mode);
    }
}

fn check_reads_of_a_pinned_session(pool_mode: &str) {
    let fixture = start("", |conf| reads_on_node_1(conf).set("pool_mode", pool_mode));
    let mut client = fixture.client();
    let node = |client: &mut Client| {
        fixture.cluster.node_of_port(&client.query_value("SELECT inet_server_port() FROM t"))
    };
    for (pin, end) in [
        ("SELECT pg_advisory_lock(1)", "SELECT pg_advisory_unlock(1)"),
        ("CREATE TEMP TABLE own ()", "DROP TABLE own"),
        ("DECLARE c CURSOR WITH HOLD FOR SELECT", "CLOSE c"),
    ] {
        wait::until_equal(1, || node(&mut client));
        client.run(&[pin]);
        assert_eq!(node(&mut client), 0, "{pool_mode}: {pin}");
        client.run(&[end]);
    }
}

#[test]
fn settings_are_restored_from_their_values() {
    let schema = "CREATE SCHEMA s; CREATE TEXT SEARCH CONFIGURATION s.own (COPY = simple);
        CREATE FUNCTION travel() RETURNS void LANGUAGE plpgsql AS $$ BEGIN SET TimeZone = 'Asia/Tokyo'; END $$";
    let cases: [(&[&str], &str, &str); 5] = [
        (&["SET DateStyle = DMY", "SELECT set_config('DateStyle', 'ISO', false)"], "DateStyle", "ISO, DMY"),
        (&["BEGIN", "SET DateStyle = DMY; SET LOCAL DateStyle = YMD", "COMMIT"], "DateStyle", "ISO, DMY"),
        (&["SET TimeZone = 'Europe/Paris'; SELECT travel()"], "TimeZone", "Asia/Tokyo"),
        (
            &[
                "SET standard_conforming_strings = off",
                r"SET app.path = 'a\\b'",
                "RESET standard_conforming_strings",
            ],
            "app.path",
            r"a\b",
        ),
        (
            &["SET search_path = s", "SET default_text_search_config = own", "RESET search_path"],
            "default_text_search_config",
            "s.own",
        ),
    ];
    on_both(schema, one_connection, |target| {
        for (statements, name, value) in cases {
            let [mut client, mut other] = clients(target);
            client.run(statements);
            other.run(&["SELECT n FROM t"]);
            assert_eq!(
                client.query_value(&format!("SELECT current_setting('{name}')")),
                value,
                "{statements:?}"
            );
        }
    });
}

#[test]
fn error_undoes_the_whole_pipeline() {
    on_both("", one_connection, |target| {
        let [mut client, mut other] = clients(target);
        client.parse("kept", "SELECT 1").sync().send().read_until_ready().succeeded();
        other.run(&["SELECT n FROM t"]);
        add(&mut client, "INSERT INTO t VALUES (2)");
        add(&mut client, "SELECT name FROM pg_prepared_statements");
        let reply = add(&mut client, "SELECT 1/0").sync().send().read_until_ready();
        assert_eq!((reply.rows(), &*reply.error_code()), (vec![vec![Some("kept".to_owned())]], "22012"));
        assert_eq!(other.query_value("SELECT count(*) FROM t"), "1");
    });
}

#[test]
fn console_command_commits_no_pipeline() {
    let fixture = start("", one_connection);
    let mut client = fixture.client();
    add(&mut client, "INSERT INTO t VALUES (2)");
    assert_eq!(add(&mut client, "SHOW pool_version").sync().send().read_until_ready().error_code(), "0A000");
    assert_eq!(client.query_value("SELECT count(*) FROM t"), "1");
    add(&mut client, "SET work_mem = 77");
    assert_eq!(client.query("SHOW pool_version").error_code(), "0A000");
    assert_ne!(client.query_value("SHOW work_mem"), "77kB");
    for change in [
        "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
        "DISCARD TEMP",
        "DECLARE c CURSOR WITH HOLD FOR SELECT",
    ] {
        let reply = add(add(&mut client, change), "SHOW pool_version").sync().send().read_until_ready();
        assert_eq!(reply.error().map(|it| it.code).as_deref(), Some("0A000"), "{change}");
    }
    for sql in ["BEGIN", "INSERT INTO t VALUES (2)", "SHOW pool_version", "COMMIT", "SHOW pool_version"] {
        add(&mut client, sql);
    }
    client.sync().send().read_until_ready().succeeded();
    assert_eq!(client.query_value("SELECT count(*) FROM t"), "2");
}

#[test]
fn deallocate_releases_the_snapshot_of_the_portal() {
    on_both("", one_connection, |target| {
        let [mut client] = clients(target);
        client.run(&["SELECT n FROM t", "BEGIN"]);
        client
            .parse("s", "SELECT n FROM t")
            .bind("", "s", &[])
            .execute("", 0)
            .sync()
            .send()
            .read_until_ready()
            .succeeded();
        client.run(&["DEALLOCATE s"]);
        direct(target).run(&["SET lock_timeout = '20s'", "CREATE INDEX CONCURRENTLY ON t (n)"]);
        client.run(&["SELECT n FROM t", "COMMIT"]);
    });
}

#[test]
fn only_empty_temporary_tables_give_way() {
    let schema = "CREATE FUNCTION work() RETURNS bigint LANGUAGE plpgsql AS $$ BEGIN
        CREATE TEMP TABLE IF NOT EXISTS scratch (id serial PRIMARY KEY) ON COMMIT DELETE ROWS;
        INSERT INTO scratch DEFAULT VALUES; RETURN (SELECT count(*) FROM scratch); END $$";
    let fixture = start(schema, |conf| {
        one_connection(conf)
            .with_8_workers()
            .set("default_pool_size", "5")
            .set("drop_empty_temp_tables", "on")
            .set("rest_api_enabled", "on")
    });
    let mut callers: [Client; 4] = clients(&fixture.target());
    let mut keepers: [Client; 4] = clients(&fixture.target());
    for (keeper, sql) in keepers.iter_mut().zip([
        "INSERT INTO own DEFAULT VALUES",
        "CREATE TEMP TABLE t ()",
        "SELECT pg_advisory_lock(1)",
        "CREATE TEMP SEQUENCE numbers",
    ]) {
        keeper.run(&[&format!("CREATE TEMP TABLE own (); {sql}")]);
    }
    for round in 0..3 {
        for caller in &mut callers {
            caller
                .simple(if round == 0 {
                    "SET work_mem = 77; SELECT work()"
                } else {
                    "SELECT work() WHERE current_setting('work_mem') = '77kB'"
                })
                .send();
        }
        for caller in &mut callers {
            assert_eq!(caller.read_until_ready().succeeded().value().as_deref(), Some("1"));
        }
    }
    for keeper in &mut keepers {
        keeper.run(&["TABLE own"]);
    }
    let page = Page::parse(&rest::get(&fixture.balancer, "/metrics").body);
    assert!(page.sum("pgbalancer_temp_table_losses_total") >= 9.0);
}

#[test]
fn error_of_a_pinned_pool_names_the_choice() {
    let fixture = start("", |conf| one_connection(conf).set("query_wait_timeout", "1"));
    let [mut keeper, mut other] = clients(&fixture.target());
    keeper.run(&["CREATE TEMP TABLE own ()"]);
    let reply = other.simple("SELECT n FROM t").send().read_until('E');
    assert_eq!(reply.error_code(), "53Q01");
    assert!(reply.messages.iter().any(|it| it.text().contains("drop_empty_temp_tables = on")));
    keeper.run(&["TABLE own"]);
}
