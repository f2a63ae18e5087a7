//! State that a server cannot report pins its session: settings with computed names, rows under the process ID, and the
//! variables of other languages.

use super::{Application, PRIMARY, one_connection, pin};
use crate::harness::{shared, wait};

const NOTES: &str = "CREATE TABLE tenant_notes AS SELECT unnest('{a,b}'::text[]) AS tenant, 'key' AS k;
    ALTER TABLE tenant_notes ENABLE ROW LEVEL SECURITY; GRANT ALL ON tenant_notes TO alice";
const SETTER: &str =
    "CREATE FUNCTION put(k text, v text) RETURNS void LANGUAGE plpgsql AS $$DECLARE command text; BEGIN
    command := format('SET app.%I = %L', k, v); EXECUTE command; END$$;
    CREATE FUNCTION run(text) RETURNS void LANGUAGE plpgsql AS 'BEGIN EXECUTE $1; END'";
const VISIBLE: &str = "SELECT concat(string_agg(tenant, ',')) FROM tenant_notes";

fn start(more: &str) -> Application<'static> {
    Application::start(shared(), more, |conf| one_connection(conf).set("default_pool_size", "3"))
}

#[test]
fn setting_with_a_computed_name_pins_if_it_may_be_missed() {
    let many: String =
        (0..101).map(|n| format!("CREATE VIEW v{n} AS SELECT current_setting('app.a{n}', true);")).collect();
    let reader = "CREATE FUNCTION get(k text) RETURNS text STABLE LANGUAGE sql AS $$SELECT current_setting('app.' || k, true)$$;";
    for (more, value, cause) in [
        ("", "current_setting('app.' || k, true)", "setting"),
        (reader, "get(k)", "setting"),
        (&many, "current_setting('app.key', true)", "setting"),
        ("", "current_setting('app.key', true)", ""),
    ] {
        let application = start(&format!(
            "{NOTES}; {SETTER}; {more} CREATE POLICY own ON tenant_notes USING (tenant = {value})"
        ));
        for call in [
            "SELECT put('key', 'a')",
            "SELECT run(concat('SET app.', 'key = a'))",
            "DO $$DECLARE q text := 'SET app.' || 'key = a'; BEGIN EXECUTE q; END$$",
        ] {
            let [mut tenant, mut other] = [(); 2].map(|()| application.client_as("alice"));
            tenant.run(&[call]);
            assert_eq!(
                [other.query_value(VISIBLE), tenant.query_value(VISIBLE)],
                ["", "a"],
                "{value}: {call}"
            );
            assert_eq!(pin(&mut tenant), cause, "{value}: {call}");
            tenant.run(&["RESET ALL"]);
            assert_eq!([pin(&mut tenant), tenant.query_value(VISIBLE)], ["", ""], "{value}: {call}");
        }
    }
}

#[test]
fn computed_setting_that_only_clients_read_is_kept() {
    let application = start(&SETTER.replace("app.", "own."));
    let mut client = application.client();
    client.run(&["SELECT put('key', 'a')"]);
    assert_eq!(client.query_value("SHOW own.key"), "a");
}

#[test]
fn computed_setting_is_kept_beside_others_with_its_prefix() {
    let application = start(&format!(
        "{SETTER}; CREATE TABLE wishes AS SELECT 'size' AS name;
        CREATE FUNCTION unrelated() RETURNS text LANGUAGE sql AS $$SELECT current_setting('app.other')$$"
    ));
    let mut client = application.client();
    for (sql, values, name, cause) in [
        ("SELECT put('color', 'a')", &[][..], "color", ""),
        ("SELECT put($1, $2)", &["shape", "a"], "shape", ""),
        ("SELECT put(name, 'a') FROM wishes", &[], "size", "setting"),
    ] {
        client.extended(sql, values).succeeded();
        assert_eq!(
            [client.query_value(&format!("SHOW app.{name}")), pin(&mut client)],
            ["a", cause],
            "{sql}"
        );
    }
}

#[test]
fn schema_in_the_style_of_postgrest_pins_nobody() {
    let more = format!(
        "{NOTES}; CREATE TABLE trail (name text, who text); GRANT ALL ON trail TO alice;
        CREATE FUNCTION claim(name text) RETURNS text STABLE LANGUAGE sql
            AS $$SELECT current_setting('request.jwt.claim.' || name, true)$$;
        CREATE POLICY own ON tenant_notes USING (tenant = claim('tenant'));
        CREATE FUNCTION pre_request(k text, v text) RETURNS void LANGUAGE plpgsql AS $$DECLARE command text; BEGIN
            command := format('SET LOCAL request.%I = %L', k, v); EXECUTE command;
            EXECUTE format('SET LOCAL app.%I = %L', k, v);
            command := format('SELECT set_config(%L, %L, true)', 'app.' || k, v); EXECUTE command;
            PERFORM set_config('request.header.' || k, v, true); END$$;
        CREATE FUNCTION record_change() RETURNS trigger LANGUAGE plpgsql AS $$DECLARE command text; BEGIN
            EXECUTE format('INSERT INTO %I VALUES ($1, $2)', TG_ARGV[0]) USING TG_TABLE_NAME, claim('sub');
            command := 'UPDATE ' || quote_ident(TG_ARGV[0]);
            command := command || format(' SET %I = %L', 'who', claim('sub'));
            EXECUTE command; RETURN NULL; END$$;
        CREATE TRIGGER record_change AFTER INSERT ON tenant_notes FOR EACH ROW EXECUTE FUNCTION record_change('trail')"
    );
    let application = Application::start(shared(), &more, one_connection);
    let mut clients = [(); 2].map(|()| application.client());
    for (client, tenant) in clients.iter_mut().zip(["a", "b"]) {
        client.run(&["BEGIN"]);
        let settings = "SELECT set_config('role', $1, true), set_config($2, $3, true)";
        client.extended(settings, &["alice", "request.jwt.claim.tenant", tenant]).succeeded();
        client.run(&[
            "SELECT pre_request('id', '7')",
            &format!("INSERT INTO tenant_notes VALUES ('{tenant}')"),
        ]);
        assert_eq!(client.query_value(VISIBLE), format!("{tenant},{tenant}"));
        client.run(&["COMMIT"]);
        assert_eq!(pin(client), "");
    }
}

const LOGINS: &str = "CREATE TABLE logins (name text, pid int); GRANT ALL ON logins TO alice;
    CREATE FUNCTION my_pid() RETURNS int STABLE LANGUAGE sql AS 'SELECT pg_backend_pid()'";
const LOOKUP: &str = "tenant = (SELECT name FROM logins WHERE pid = pg_backend_pid())";
const LOGIN: &str = "INSERT INTO logins VALUES ('a', pg_backend_pid())";

#[test]
fn login_under_the_process_id_stays_in_its_session() {
    for (more, policy, login) in [
        ("", LOOKUP, LOGIN),
        (
            "CREATE FUNCTION me() RETURNS text STABLE LANGUAGE plpgsql AS $$DECLARE id int := pg_backend_pid();
                BEGIN RETURN (SELECT name FROM logins l WHERE l.pid = id); END$$;
            CREATE FUNCTION enter(text) RETURNS void LANGUAGE sql AS 'INSERT INTO logins VALUES ($1, my_pid())';",
            "tenant = me()",
            "SELECT enter('a')",
        ),
        (
            "ALTER TABLE logins ALTER pid SET DEFAULT pg_backend_pid();
            CREATE VIEW active AS TABLE logins; GRANT ALL ON active TO alice;",
            "my_pid()::bigint IN (SELECT pid FROM active WHERE name = tenant)",
            "INSERT INTO logins VALUES ('a')",
        ),
        (
            "CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.pid := my_pid(); RETURN NEW; END';
            CREATE TRIGGER fill BEFORE INSERT ON logins FOR EACH ROW EXECUTE FUNCTION fill();",
            "tenant IN (SELECT name FROM pg_stat_activity a JOIN logins USING (pid) WHERE a.pid = pg_backend_pid())",
            "INSERT INTO logins VALUES ('a')",
        ),
        (
            "CREATE TABLE attempts (name text); GRANT ALL ON attempts TO alice;
            CREATE FUNCTION admit() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN INSERT INTO logins VALUES (NEW.name, pg_backend_pid()); RETURN NULL; END';
            CREATE TRIGGER admit AFTER INSERT ON attempts FOR EACH ROW EXECUTE FUNCTION admit();
            CREATE FUNCTION me() RETURNS text LANGUAGE sql AS 'SELECT name FROM logins WHERE pid = my_pid()';",
            "tenant = me()",
            "INSERT INTO attempts VALUES ('a')",
        ),
    ] {
        let application =
            start(&format!("{NOTES}; {LOGINS}; {more} CREATE POLICY own ON tenant_notes USING ({policy})"));
        let [mut tenant, mut other] = [(); 2].map(|()| application.client_as("alice"));
        tenant.run(&[login, "DISCARD ALL"]);
        assert_eq!([other.query_value(VISIBLE), tenant.query_value(VISIBLE)], ["", "a"], "{policy}");
        assert_eq!([pin(&mut other), pin(&mut tenant)], ["", "process_state"], "{policy}");

        // The row outlasts the session, so the process must not.
        tenant.terminate();
        let mut direct = application.direct();
        let processes = "SELECT count(*) FROM logins JOIN pg_stat_activity USING (pid)";
        wait::until_true("the end of the process", || direct.query_value(processes) == "0");
    }
}

#[test]
fn new_lookup_by_process_id_ends_earlier_logins() {
    let application = start(&format!("{NOTES}; {LOGINS}"));
    let [mut tenant, mut other] = [(); 2].map(|()| application.client_as("alice"));
    tenant.run(&[LOGIN]);
    assert_eq!(pin(&mut tenant), "");
    application.client().run(&[&format!("CREATE POLICY own ON tenant_notes USING ({LOOKUP})")]);
    wait::until_equal(String::new(), || other.query_value(VISIBLE));
    tenant.run(&[LOGIN]);
    assert_eq!([other.query_value(VISIBLE), tenant.query_value(VISIBLE)], ["", "a"]);
}

#[test]
fn lookup_by_process_id_reads_on_the_primary() {
    let more = format!("{NOTES}; {LOGINS}; CREATE POLICY own ON tenant_notes USING ({LOOKUP})");
    let application = Application::start(shared(), &more, |conf| conf);
    let mut client = application.client_as("alice");
    application.wait_for_standby(&mut client, "logins");
    assert_eq!(application.node_of(&mut client, "tenant_notes"), PRIMARY);
}

#[test]
fn process_id_that_is_only_recorded_pins_nobody() {
    let application = start(&format!(
        "{NOTES}; {LOGINS}; CREATE POLICY own ON tenant_notes USING ({LOOKUP});
        CREATE TABLE trail (pid int DEFAULT pg_backend_pid(), query text);
        CREATE VIEW own_trail AS SELECT * FROM trail WHERE pid = pg_backend_pid();
        CREATE FUNCTION record_change() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
            INSERT INTO trail SELECT pid, query FROM pg_stat_activity WHERE pid = pg_backend_pid(); RETURN NULL; END';
        CREATE TRIGGER record_change AFTER INSERT ON tenant_notes EXECUTE FUNCTION record_change();
        CREATE TRIGGER record_change AFTER INSERT ON logins EXECUTE FUNCTION record_change();
        CREATE TABLE messages (pid int);
        CREATE FUNCTION write_message() RETURNS bigint LANGUAGE sql AS 'INSERT INTO messages
            SELECT pid FROM pg_stat_activity WHERE pid = pg_backend_pid(); SELECT count(*) FROM messages';
        CREATE TABLE context (pid int, xact bigint);
        CREATE VIEW own_context AS SELECT * FROM context WHERE pid = pg_backend_pid() AND xact = txid_current()"
    ));
    let mut client = application.client();
    for sql in [
        "INSERT INTO tenant_notes VALUES ('c')",
        "SELECT write_message()",
        "INSERT INTO context VALUES (pg_backend_pid(), txid_current())",
        "INSERT INTO logins VALUES ('c', 1)",
        "DELETE FROM logins WHERE pid = pg_backend_pid()",
        "TABLE own_trail",
    ] {
        client.run(&[sql]);
        assert_eq!(pin(&mut client), "", "{sql}");
    }
}

mod interop {
    use super::*;

    #[test]
    fn sd_of_python_pins_only_with_data() {
        let application = start(
            r"CREATE EXTENSION plpython3u;
            CREATE FUNCTION first_name(name text) RETURNS text LANGUAGE plpython3u AS $$
return SD.setdefault('name', name)$$;
            CREATE FUNCTION planned(name text) RETURNS text LANGUAGE plpython3u AS $$
if 'plan' not in SD:
    import json
    SD['json'] = json
    SD['plan'] = plpy.prepare('SELECT $1 AS name', ['text'])
return SD['json'].dumps(SD['plan'].execute([name])[0])$$",
        );
        let [mut one, mut other] = [(); 2].map(|()| application.client());
        one.run(&["SELECT planned('a')"]);
        assert_eq!(pin(&mut one), "");
        one.run(&["SELECT first_name('a')"]);
        let call = "SELECT first_name('b')";
        assert_eq!(
            [pin(&mut one), other.query_value(call), one.query_value(call)],
            ["process_state", "b", "a"]
        );
    }

    #[test]
    fn variables_of_perl_and_python_stay_in_their_session() {
        let application = start(
            r#"CREATE EXTENSION plperl; CREATE EXTENSION plpython3u;
            CREATE FUNCTION perl(text) RETURNS text LANGUAGE plperl AS $$ $_SHARED{v} .= $_[0]; $_SHARED{v} $$;
            CREATE FUNCTION python(v text) RETURNS text LANGUAGE plpython3u AS $$
GD['v'] = GD.get('v', '') + v
return GD['v']$$;
            CREATE FUNCTION plain() RETURNS text LANGUAGE plpython3u AS $$return 'GDP'$$"#,
        );
        for (first, function) in [
            ("SELECT perl('a')", "perl"),
            ("SELECT python('a')", "python"),
            ("DO LANGUAGE plperl $$ $_SHARED{v} = 'a' $$", "perl"),
        ] {
            let [mut one, mut other] = [(); 2].map(|()| application.client());
            one.run(&["SELECT plain()"]);
            assert_eq!(pin(&mut one), "");
            one.run(&[first]);
            let append = format!("SELECT {function}('b')");
            assert_eq!([other.query_value(&append), one.query_value(&append)], ["b", "ab"], "{first}");
            [one, other].into_iter().for_each(|it| it.terminate());
        }
    }
}
