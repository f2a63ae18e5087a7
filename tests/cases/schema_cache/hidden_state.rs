//! State that a server cannot report pins its session: settings with computed names, and the variables of other languages.

use super::{Application, one_connection, pin};
use crate::harness::shared;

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

mod interop {
    use super::*;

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
