//! A setting is a value of its session, and keeps no connection.

use std::collections::BTreeSet;

use super::{clients, on_both, one_connection, start};
use crate::harness::message::Body;
use crate::harness::{Client, ConnectTarget, shared};

const SCHEMA: &str =
    "CREATE FUNCTION enter(text) RETURNS text LANGUAGE sql AS $$SELECT set_config('app.tenant', $1, false)$$;
    CREATE FUNCTION run(code text) RETURNS void LANGUAGE plpgsql AS $$BEGIN EXECUTE code; END$$";

fn setting(client: &mut Client, name: &str) -> String {
    client.query_value(&format!("SELECT coalesce(current_setting('{name}', true), '')"))
}

fn with_options(target: &ConnectTarget, options: &str) -> Client {
    Client::try_connect(target, &[("options", options)]).unwrap()
}

#[test]
fn setting_stays_with_its_session_and_frees_the_connection() {
    let cases: [(&str, &[&str], &str, &str); 13] = [
        ("SELECT run($1)", &["SET app.bound = 7"], "app.bound", "7"),
        ("SELECT set_config('jit', $1, false)", &["off"], "jit", "off"),
        ("SELECT set_config('jit', lower($1), false)", &["OFF"], "jit", "off"),
        ("SELECT set_config($1, $2, $3)", &["app.tenant", "new", "f"], "app.tenant", "new"),
        ("SELECT set_config($1, $2, $3)", &["app.tenant", "new", "t"], "app.tenant", "old"),
        ("SELECT set_config($1, $2, false) FROM t", &["app.other", "né"], "app.other", "né"),
        ("SELECT set_config('app.tenant', 'new', false) WHERE false", &[], "app.tenant", "old"),
        (
            "SELECT set_config('app.tenant', $1, false), 1 / (random() * 0)::int",
            &["new"],
            "app.tenant",
            "old",
        ),
        ("SELECT enter($1)", &["new"], "app.tenant", "new"),
        ("SELECT run($1)", &["SET app.tenant = new"], "app.tenant", "new"),
        ("SELECT run('SET app.other = 7')", &[], "app.other", "7"),
        ("SELECT run($1)", &["SET work_mem = '77MB'"], "work_mem", "77MB"),
        ("SELECT run($1)", &["SET ROLE alice"], "role", "alice"),
    ];
    on_both(&format!("{SCHEMA}; ALTER DATABASE :database SET jit = on"), one_connection, |target| {
        for (sql, values, name, expected) in cases {
            let [mut client, mut other] = clients(target);
            client.run(&["SET app.tenant = old"]);
            client.extended(sql, values);
            assert_ne!(setting(&mut other, name), expected, "{sql}");
            assert_eq!(setting(&mut client, name), expected, "{sql} {values:?}");
        }
    });
}

#[test]
fn long_script_and_long_statement_free_the_connection() {
    on_both("", one_connection, |target| {
        let [mut client, mut other] = clients(target);
        let filler = " ".repeat(1_100_000);
        client.run(&[&format!("SELECT 1;{filler}SET app.late = 7; SET work_mem = '77MB'")]);
        client.parse("long", &format!("SELECT n{filler}FROM t")).sync().send().read_until_ready().succeeded();
        assert_eq!(setting(&mut other, "app.late"), "");
        assert_eq!(
            client.bind("", "long", &[]).execute("", 0).sync().send().read_until_ready().value().unwrap(),
            "1"
        );
        assert_eq!(["app.late", "work_mem"].map(|name| setting(&mut client, name)), ["7", "77MB"]);
    });
}

#[test]
fn dynamic_sql_on_an_alias_with_a_connect_query_frees_the_connection() {
    let fixture = start(SCHEMA, |conf| {
        one_connection(conf)
            .set("database_name0", "'*'")
            .set("database_connect_query0", "'SET work_mem = 7168; SET ROLE alice'")
    });
    let mut all: [Client; 2] = clients(&fixture.target());
    all.iter_mut().for_each(|client| client.run(&["SELECT run('SELECT 1')"]));
    assert_eq!(["work_mem", "role"].map(|name| setting(&mut all[0], name)), ["7MB", "alice"]);
}

#[test]
fn reset_returns_to_the_startup_options() {
    on_both("", one_connection, |target| {
        let target = &target.with_user("alice");
        let mut client = with_options(target, "-c app.tenant=own -c work_mem=77MB");
        let mut other = with_options(target, "-c app.tenant=other");
        for reset in ["RESET app.tenant", "SET app.tenant TO DEFAULT", "RESET ALL", "DISCARD ALL"] {
            client.run(&["SET app.tenant = changed"]);
            assert_eq!(client.query(reset).kinds(), "CZ");
            assert_eq!([&mut other, &mut client].map(|it| setting(it, "app.tenant")), ["other", "own"]);
            for sql in [reset, "SHOW app.tenant"] {
                client.parse("", sql).bind("", "", &[]).execute("", 0);
            }
            let reply = client.sync().send().read_until_ready();
            assert_eq!([reply.kinds(), reply.value().unwrap()], ["12C12DCZ", "own"]);
        }
        let reply = client.query("SET work_mem = 100; RESET ALL -- all\n; SHOW work_mem");
        assert_eq!([reply.kinds(), reply.value().unwrap()], ["CCTDCZ", "77MB"]);
        assert_eq!(
            Client::try_connect(target, &[("options", "-c work_mem=much")]).err().unwrap().code,
            "22023"
        );
    });
}

const TENANT: &str = "-c app.tenant=own -c search_path=mine,public";
const SHOW_TENANT: &str = "SELECT current_setting('app.tenant') || ' ' || current_setting('search_path')";
const RESETS: &str = "CREATE FUNCTION visit() RETURNS text LANGUAGE plpgsql AS $$BEGIN
        SET app.tenant = 'other'; SET search_path = other; RESET app.tenant; SET search_path TO DEFAULT;
        RETURN current_setting('app.tenant') || ' ' || current_setting('search_path'); END$$;
    CREATE FUNCTION reset_all() RETURNS void LANGUAGE plpgsql AS 'BEGIN RESET ALL; END';
    CREATE FUNCTION leave() RETURNS void LANGUAGE plpgsql AS $$BEGIN SET app.tenant = ''; END$$;
    CREATE FUNCTION put(k text, v text) RETURNS text LANGUAGE sql AS 'SELECT set_config(k, v, false)'";

#[test]
fn reset_in_code_returns_to_the_startup_options() {
    // `$1` is bound to NULL.
    let resets = [
        "SELECT visit()",
        "SELECT reset_all()",
        "DO $$BEGIN RESET app.tenant; RESET search_path; END$$",
        "DO $$BEGIN SET LOCAL app.tenant TO DEFAULT; SET LOCAL search_path = DEFAULT; END$$",
        "SELECT set_config('app.tenant', NULL, false), set_config('search_path', NULL, false)",
        "SELECT set_config('app.tenant', $1, false), set_config('search_path', $1, true)",
        "SELECT set_config('app.tenant', $1::text, true), set_config('search_path', $1::text, false)",
        "SELECT enter($1)",
        "SELECT put('app.tenant', NULL), put('search_path', NULL)",
        "SELECT run('RESET app.tenant; RESET search_path')",
    ];
    for default in ["", "; ALTER DATABASE :database SET app.tenant = 'none'"] {
        on_both(&format!("{SCHEMA}; {RESETS}{default}"), one_connection, |target| {
            for reset in resets {
                for before in [&[][..], &["BEGIN"], &["BEGIN", "UPDATE t SET n = 1"]] {
                    let mut client = with_options(target, TENANT);
                    client.run(before);
                    let values = Body::default().text("").text("").int16(0);
                    let values =
                        if reset.contains("$1") { values.int16(1).int32(-1) } else { values.int16(0) };
                    client.parse("", reset).message('B', values.int16(0)).execute("", 0);
                    client.parse("", SHOW_TENANT).bind("", "", &[]).execute("", 0).sync().send();
                    let shown = client.read_until_ready().succeeded().rows().pop().unwrap().remove(0);
                    assert_eq!(shown.unwrap(), "own mine,public", "{before:?} {reset}");
                    client.run(&[&reset.replace("$1", "NULL")]);
                    for sql in [SHOW_TENANT, "COMMIT", SHOW_TENANT, "BEGIN", SHOW_TENANT, "COMMIT"] {
                        let shown = client.query(sql).succeeded().rows().concat();
                        assert!(
                            shown.iter().flatten().all(|it| it == "own mine,public"),
                            "{before:?} {reset}: {shown:?}"
                        );
                    }
                    client.terminate();
                }
            }
        });
    }
}

#[test]
fn code_sees_the_startup_options_after_its_own_reset() {
    on_both(RESETS, one_connection, |target| {
        let mut other = with_options(target, "-c app.tenant=other");
        for before in [
            &[][..],
            &["BEGIN", "SET LOCAL work_mem = 999"],
            &["BEGIN", "UPDATE t SET n = 1", "SELECT visit()", "COMMIT"],
        ] {
            assert_eq!(setting(&mut other, "app.tenant"), "other");
            let mut client = with_options(target, TENANT);
            client.run(before);
            assert_eq!(client.query_value("SELECT visit()"), "own mine,public", "{before:?}");
            client.run(&["COMMIT"]);
        }
    });
}

#[test]
fn empty_value_is_no_reset_and_tenants_keep_sharing() {
    on_both(&format!("{SCHEMA}; {RESETS}"), one_connection, |target| {
        let mut processes = BTreeSet::new();
        for (number, (sql, values)) in [
            ("SELECT leave()", &[][..]),
            ("SELECT enter('')", &[]),
            ("SELECT enter($1)", &[""]),
            ("SELECT set_config('app.tenant', $1::text, false)", &[""]),
            ("SET app.tenant = ''", &[]),
        ]
        .into_iter()
        .enumerate()
        {
            let mut client = with_options(target, &format!("-c app.tenant=t{number}"));
            client.run(&["BEGIN", "SELECT enter('other')"]);
            client.extended(sql, values).succeeded();
            assert_eq!(setting(&mut client, "app.tenant"), "", "{sql}");
            client.run(&["COMMIT", "DO $$BEGIN EXECUTE 'SELECT 1'; END$$"]);
            assert_eq!(setting(&mut client, "app.tenant"), "", "{sql}");
            processes.insert(client.query_value("SELECT pg_backend_pid() FROM t"));
            client.terminate();
        }
        let is_direct = target.port == shared().primary().port;
        assert_eq!(processes.len(), if is_direct { 5 } else { 1 });
    });
}

#[test]
fn tenants_share_a_process_and_send_only_their_differences() {
    let fixture = start("", |conf| one_connection(conf).set("login_cache_ttl", "600"));
    let connect = |number| with_options(&fixture.target(), &format!("-c app.all=1 -c search_path=t{number}"));
    let mut tenants: Vec<Client> = (0..12).map(connect).collect();
    tenants[0].run(&["SELECT 1"]);
    let (since, mut processes) = (fixture.log_positions(), BTreeSet::new());
    for number in (0..12).cycle().take(48) {
        let reply =
            tenants[number].query("SELECT current_setting('search_path') AS path, pg_backend_pid() AS pid");
        assert_eq!(reply.column("path"), [format!("t{number}")]);
        processes.extend(reply.column("pid"));
    }
    assert_eq!(processes.len(), 1);
    let log = fixture.cluster.primary().log.statements(since[0], &fixture.database).join("\n");
    assert!(log.contains("'t11'") && !log.contains("DISCARD") && !log.contains("app.all"), "{log}");
}

#[test]
fn name_of_a_role_means_the_role_that_has_it_now() {
    on_both(
        "",
        |conf| one_connection(conf).set("default_pool_size", "2"),
        |target| {
            let role = &target.database;
            for _ in 0..2 {
                let [mut admin, mut first, mut second] = clients(target);
                admin.run(&[&format!("CREATE ROLE {role}")]);
                [&mut first, &mut second].iter_mut().for_each(|it| it.run(&[&format!("SET ROLE {role}")]));
                first.run(&["BEGIN", "SELECT current_user"]);
                second.run(&["SELECT current_user"]);
                first.run(&["COMMIT"]);
                admin.run(&[&format!("DROP ROLE {role}")]);
            }
        },
    );
}

#[test]
fn reset_leads_to_the_own_application_name_at_once() {
    const SHOW: &str = "SHOW application_name";
    on_both("", one_connection, |target| {
        let names = ["first", "it's second", ""];
        let clients = names.map(|name| Client::try_connect(target, &[("application_name", name)]).unwrap());
        for (mut client, name) in clients.into_iter().zip(names) {
            for reset in
                ["RESET ALL", "RESET application_name", "SET application_name TO DEFAULT", "DISCARD ALL"]
            {
                client.run(&["SET application_name = 'changed'"]);
                let reply = client.parse("", reset).bind("", "", &[]).execute("", 0).extended(SHOW, &[]);
                assert_eq!(
                    [&reply.value().unwrap(), &client.parameters["application_name"]],
                    [name; 2],
                    "{reset}"
                );
            }
            assert_eq!(client.query_value(&format!("RESET ALL; {SHOW}")), name);
            client.run(&["SET application_name = 'changed'"]);
            assert_eq!(client.query_value(&format!("SET LOCAL application_name TO DEFAULT; {SHOW}")), name);
            assert_eq!(client.query_value(SHOW), "changed");
        }
    });
}

#[test]
fn startup_options_outlast_errors_and_functions_that_reset() {
    on_both(SCHEMA, one_connection, |target| {
        let mut all = [(); 2].map(|()| with_options(target, "-c search_path=own"));
        for batch in [
            ["DISCARD ALL", "SELECT 1 / 0"],
            ["RESET ALL", "SELECT 1 / 0"],
            ["SELECT", "SELECT public.run('RESET ALL')"],
        ] {
            for sql in batch {
                all[0].parse("", sql).bind("", "", &[]).execute("", 0);
            }
            all[0].sync().send().read_until_ready();
            assert_eq!([1, 0].map(|at| setting(&mut all[at], "search_path")), ["own"; 2], "{batch:?}");
        }
        all[0].run(&["RESET ALL; BEGIN ISOLATION LEVEL REPEATABLE READ"]);
    });
}
