//! A setting is a value of its session, and keeps no connection.

use std::collections::BTreeSet;

use super::{clients, on_both, one_connection, start};
use crate::harness::{Client, ConnectTarget};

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
