//! A session that has never had a custom setting sees NULL for it, whatever other sessions have done on the pooled connections.

use std::collections::BTreeSet;

use super::fixture::{Fixture, reads_on_node_1};
use super::incidents::incident;
use super::moved_connections::Setup;
use super::small_pool::compete;
use crate::harness::balancer::Conf;
use crate::harness::seeds::short_or_full;
use crate::harness::{Client, shared, wait};

const SCHEMA: &str = "CREATE TABLE audited (expected text, who text);
    CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN NEW.who = coalesce(current_setting('audit.who', true), 'nobody'); RETURN NEW; END $$;
    CREATE TRIGGER audit BEFORE INSERT ON audited FOR EACH ROW EXECUTE FUNCTION audit();
    CREATE VIEW shown AS SELECT coalesce(current_setting('audit.who', true), 'nobody');
    CREATE FUNCTION set_who() RETURNS void LANGUAGE plpgsql AS $$ BEGIN SET LOCAL audit.who = 'ann'; END $$;
    CREATE FUNCTION set_any(name text) RETURNS text LANGUAGE sql AS $$ SELECT set_config(name, 'ann', true) $$;
    CREATE FUNCTION as_ann() RETURNS int STABLE LANGUAGE sql SET audit.who = 'ann' AS 'SELECT 1';
    CREATE FUNCTION run(command text) RETURNS void LANGUAGE plpgsql AS $$ BEGIN EXECUTE command; END $$;
    CREATE FUNCTION first_call() RETURNS text LANGUAGE plpgsql AS $$
        DECLARE who text = coalesce(current_setting('audit.who', true), 'nobody');
        BEGIN PERFORM set_config('audit.who', 'ann', true); RETURN who; END $$;
    GRANT ALL ON audited TO PUBLIC";

const WRITE: &str = "INSERT INTO audited VALUES ('nobody') RETURNING who";
const WRITE_AS_ANN: &str = "INSERT INTO audited VALUES ('ann') RETURNING who";
const READ: &str = "SELECT coalesce(current_setting('audit.who', true), 'nobody')";
const SET_LOCAL: [&str; 4] = ["BEGIN", "SET LOCAL audit.who = 'ann'", WRITE_AS_ANN, "COMMIT"];

/// One connection to the primary, which also serves the reads.
fn small_pool(conf: Conf) -> Conf {
    conf.weights([1, 0, 0]).set("num_init_children", "1").set("default_pool_size", "1")
}

/// An unchanged pgpool.conf, whose only process gives its connection to one client after the other.
fn pgpool_conf(_: Conf) -> Conf {
    Conf::drop_in(shared()).set("num_init_children", "1")
}

fn start(change: fn(Conf) -> Conf) -> Fixture {
    let fixture = Fixture::new("custom_settings", change);
    fixture.run(&[SCHEMA]);
    fixture
}

/// Runs the statements in a new session, and returns the last value that they have returned.
fn last_value(fixture: &Fixture, statements: &[&str], is_extended: bool) -> String {
    let mut client = fixture.client();
    let run = |sql: &&str| if is_extended { client.extended(sql, &[]) } else { client.query(sql) };
    let value = statements.iter().map(run).filter_map(|reply| reply.succeeded().rows().pop()).last();
    client.terminate();
    value.unwrap().remove(0).unwrap()
}

#[test]
fn setting_is_null_however_another_session_has_defined_it() {
    let fixture = start(small_pool);
    for definition in [
        &SET_LOCAL[..],
        &["SET audit.who = 'ann'"],
        &["RESET audit.who"],
        &["BEGIN", "SELECT 1", "SET \"Audit\".Who = 'ann'", "ROLLBACK"],
        &["SELECT set_config('audit.who', n::text, true) FROM t"],
        &["SELECT set_who()"],
        &["SELECT set_any('audit.' || 'who')"],
        &["SELECT as_ann() FROM t", "SELECT as_ann() FROM t"],
        &["DO $$ BEGIN SET LOCAL audit.who = 'ann'; END $$"],
        &["SELECT run('SET LOCAL audit' || '.who = ann')"],
    ] {
        fixture.run(definition);
        assert_eq!(last_value(&fixture, &[WRITE], false), "nobody", "{definition:?}");
    }

    let mut client = fixture.client();
    client.extended("SELECT set_config($1, $2, true)", &["audit.who", "ann"]).succeeded();
    assert_eq!(last_value(&fixture, &[WRITE], false), "nobody");

    let mut client = Client::try_connect(&fixture.target(), &[("options", "-c audit.who=ann")]).unwrap();
    assert_eq!(client.query_value(WRITE_AS_ANN), "ann");
    assert_eq!(last_value(&fixture, &[WRITE], false), "nobody");
}

#[test]
fn setting_is_null_wherever_a_statement_can_observe_it() {
    for change in [small_pool, pgpool_conf] {
        let fixture = start(change);
        for (statements, is_extended) in [
            (&[WRITE][..], false),
            (&["SELECT 1", READ], true),
            (&["TABLE shown"], false),
            (&["SELECT first_call()"], false),
            (&["BEGIN", "TABLE t", WRITE, "COMMIT"], true),
            (&["CREATE TEMP TABLE own ()", WRITE], false),
            (&["SET app.tenant = 7", WRITE], true),
        ] {
            fixture.run(&SET_LOCAL);
            assert_eq!(last_value(&fixture, statements, is_extended), "nobody", "{statements:?}");
        }

        fixture.run(&SET_LOCAL);
        let mut client = fixture.client();
        client.parse("", "TABLE t").bind("", "", &[]).execute("", 0).sync();
        client.parse("", WRITE).bind("", "", &[]).execute("", 0).sync().send().read_until_ready().succeeded();
        assert_eq!(client.read_until_ready().value().as_deref(), Some("nobody"));
        client.terminate();

        fixture.run(&SET_LOCAL);
        assert_eq!(fixture.client().query("SHOW audit.who").error_code(), "42704");
    }
}

#[test]
fn setting_is_null_on_a_standby_and_among_many_others() {
    let fixture = start(|conf| reads_on_node_1(small_pool(conf)));
    // With so many names, the pool cannot tell the two sessions apart by their masks.
    let many: String = (0..60).map(|number| format!("SET app.n{number} = 1;")).collect();
    let on_standby = format!("{READ} || ' ' || current_setting('port')");
    let port = fixture.cluster.nodes[1].port;
    for own in ["SET work_mem = 999", &many] {
        for (sql, place) in [(on_standby.as_str(), format!(" {port}")), (WRITE, String::new())] {
            wait::until_true(sql, || {
                last_value(&fixture, &[own, "SET audit.who = 'ann'", sql], false) == format!("ann{place}")
            });
            assert_eq!(last_value(&fixture, &[own, sql], false), format!("nobody{place}"), "{own}");
        }
    }
}

#[test]
fn transaction_keeps_its_settings_on_another_connection() {
    const STATE: &str =
        "INSERT INTO audited VALUES ('nobody') RETURNING concat_ws(' ', who, current_setting('app.tenant'),
        current_setting('app.team'), current_setting('TimeZone'), current_setting('transaction_isolation'))";
    for change in [small_pool, pgpool_conf] {
        let fixture = start(change);
        for is_extended in [false, true] {
            fixture.run(&["SET app.tenant = 1; SET app.team = 1; SET audit.who = 'ann'"]);
            let statements = [
                "BEGIN ISOLATION LEVEL READ UNCOMMITTED",
                "SET LOCAL app.tenant = 7",
                "SELECT set_config('app.team', '8', true)",
                "SET TimeZone = 'Asia/Tokyo'",
                STATE,
                "ROLLBACK",
            ];
            assert_eq!(
                last_value(&fixture, &statements, is_extended),
                "nobody 7 8 Asia/Tokyo read uncommitted"
            );
        }
        assert_eq!(last_value(&fixture, &["SELECT count(*) FROM audited"], false), "0");
    }
}

#[test]
fn sessions_that_all_set_it_need_no_further_connection() {
    const PROCESS: &str = "INSERT INTO audited VALUES ('ann') RETURNING pg_backend_pid()";
    for change in [small_pool, pgpool_conf] {
        for statements in [
            &["SELECT version()", "SET audit.who = 'ann'", "SET app.tenant = 7", PROCESS][..],
            &["BEGIN", "SET LOCAL audit.who = 'ann'", "SET LOCAL app.tenant = 7", PROCESS, "COMMIT"],
            &["BEGIN", "SELECT set_who()", PROCESS, "COMMIT"],
        ] {
            let fixture = start(change);
            let first = last_value(&fixture, statements, false);
            for is_extended in [false, true, false] {
                assert_eq!(last_value(&fixture, statements, is_extended), first, "{statements:?}");
            }
        }
    }
}

#[test]
fn name_of_a_setting_is_taken_from_the_bind() {
    const SET: &str = "SELECT set_config($1, $2, true)";
    const STATE: &str = "INSERT INTO audited VALUES ('nobody')
        RETURNING concat_ws(' ', who, current_setting('app.tenant'), current_setting('app.team')), pg_backend_pid()";
    let settings = [["app.tenant", "7"], ["app.team", "8"]];
    let ways: [&dyn Fn(&mut Client); 3] = [
        &|client: &mut Client| {
            settings.iter().for_each(|values| _ = client.extended(SET, values).succeeded())
        },
        &|client: &mut Client| {
            client.parse("set", SET).describe('S', "set").sync().send().read_until_ready().succeeded();
            for values in &settings {
                client.bind("", "set", values).execute("", 0).sync().send().read_until_ready().succeeded();
            }
        },
        &|client: &mut Client| {
            for values in &settings {
                client.parse("", SET).bind("", "", values).execute("", 0);
            }
            client.sync().send().read_until_ready().succeeded();
        },
    ];
    let fixture = start(small_pool);
    for (number, set) in ways.into_iter().enumerate() {
        fixture.run(&SET_LOCAL);
        let mut processes = BTreeSet::new();
        for _ in 0..3 {
            let mut client = fixture.client();
            client.run(&["BEGIN"]);
            set(&mut client);
            let mut row = client.query(STATE).succeeded().rows().remove(0);
            assert_eq!(row[0].as_deref(), Some("nobody 7 8"), "way {number}");
            processes.extend(row.pop());
            client.run(&["COMMIT"]);
            client.terminate();
        }
        assert_eq!(processes.len(), 1, "way {number}");
    }
}

/// Returns a table with a trigger that guards against recursion. `{}` in `is_busy` stands for the value of its setting.
fn guarded_table(is_busy: &str) -> String {
    let is_busy = is_busy.replace("{}", "current_setting('audit.busy', true)");
    format!(
        "CREATE TABLE guarded (n int);
        CREATE FUNCTION guard() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF {is_busy} THEN RETURN NULL; END IF;
            PERFORM set_config('audit.busy', 'on', true);
            INSERT INTO guarded VALUES (2);
            PERFORM set_config('audit.busy', '', true);
            RETURN NULL; END $$;
        CREATE TRIGGER guard AFTER INSERT ON guarded FOR EACH ROW EXECUTE FUNCTION guard();
        CREATE VIEW busy AS SELECT nullif(current_setting('audit.busy', true), ''),
            coalesce(current_setting('audit.busy', true), 'off') = 'on' AS a,
            current_setting('audit.busy', true) IS DISTINCT FROM 'on' AS b"
    )
}

const GUARDED_WRITE: &str = "INSERT INTO guarded VALUES (1) RETURNING pg_backend_pid()";

#[test]
fn code_that_treats_null_as_empty_needs_no_login() {
    for (change, is_busy) in [
        (small_pool as fn(Conf) -> Conf, "coalesce({}, '') = 'on'"),
        (small_pool, "{} = 'on'"),
        (pgpool_conf, "nullif({}, '') IS NOT NULL"),
    ] {
        let fixture = start(change);
        fixture.run(&[&guarded_table(is_busy), GUARDED_WRITE]);
        let first = last_value(&fixture, &[GUARDED_WRITE], false);
        let ways = [
            &[GUARDED_WRITE][..],
            &["BEGIN", "SELECT 1", "TABLE busy", GUARDED_WRITE, "COMMIT"],
            &["TABLE busy", GUARDED_WRITE],
        ];
        for (number, statements) in ways.into_iter().cycle().take(25).enumerate() {
            assert_eq!(last_value(&fixture, statements, number % 2 == 0), first, "{is_busy}: {statements:?}");
        }

        // A client can still tell the difference itself.
        let read = "SELECT coalesce(current_setting('audit.busy', true), 'unset')";
        assert_eq!(last_value(&fixture, &[read], false), "unset");
        fixture.run(&[GUARDED_WRITE]);
        assert_eq!(fixture.client().query("SHOW audit.busy").error_code(), "42704");
    }
}

#[test]
fn frequent_logins_for_a_setting_are_an_incident() {
    let fixture = start(|conf| small_pool(conf).set("rest_api_enabled", "on"));
    fixture.run(&[&guarded_table("{} IS NOT NULL")]);
    let processes: BTreeSet<String> =
        (0..15).map(|_| last_value(&fixture, &[GUARDED_WRITE], false)).collect();
    assert_eq!(processes.len(), 15);
    let found = incident(&fixture.balancer, "setting_logins", "ongoing").to_string();
    assert!(found.contains("server logins for the setting audit.busy"), "{found}");
    fixture
        .balancer
        .wait_log("SET audit.busy = '', or let all code read it as nullif(current_setting(…, true), '').");
}

#[test]
fn pool_for_both_kinds_of_sessions_rarely_logs_in() {
    for (has_tls, reconnects) in [(true, false), (false, true)] {
        let setup = Setup::start(has_tls, &[("default_pool_size", "5")]);
        setup.cluster.prepare(&setup.database, SCHEMA);
        let mut clients = setup.clients();
        clients.extend(setup.clients());
        let before = setup.logins();
        compete(clients, short_or_full(40, 1000), |number, client| {
            if reconnects {
                std::mem::replace(client, setup.client()).terminate();
            }
            match number % 4 {
                0 => client.run(&SET_LOCAL),
                1 => client.run(&["SET audit.who = 'ann'", WRITE_AS_ANN]),
                2 => client.run(&["BEGIN", "SELECT 1", WRITE, "COMMIT"]),
                _ => client.run(&[WRITE]),
            }
        });

        let logins = setup.logins() - before;
        let mut direct = Client::connect(&setup.cluster.target(0, &setup.database));
        let transactions: usize = direct.query_value("SELECT count(*) FROM audited").parse().unwrap();
        eprintln!("{logins} logins for {transactions} transactions");
        assert_eq!(direct.query_value("SELECT count(*) FROM audited WHERE who <> expected"), "0");
        assert!(logins * 10 < transactions, "{logins} logins for {transactions} transactions");
    }
}
