//! A session is pinned by the state that it really has, and that state reaches no other session.

use super::{Application, one_connection, pin};
use crate::harness::shared;

const TEAM: &str = "SELECT coalesce(current_setting('app.team', true), '')";
const HARMLESS: &str = "RETURNS text STABLE LANGUAGE sql AS $$SELECT ''$$";
/// Only the catalog tells of this state.
const SEEDS: &str = "RETURNS text STABLE LANGUAGE sql AS $$SELECT setseed(0); SELECT 'seeded'$$";
const SETS_TEAM: &str = "RETURNS text STABLE LANGUAGE sql AS $$SELECT set_config('app.team', '2', false)$$";

fn with_two_connections(more: &str) -> Application<'static> {
    Application::start(shared(), more, |conf| one_connection(conf).set("default_pool_size", "2"))
}

#[test]
fn temporary_function_of_another_user_pins_no_session() {
    let application = Application::start(shared(), "", one_connection);
    let mut other = application.client_as("bob");
    other.run(&[&format!("CREATE FUNCTION pg_temp.count(int) {SEEDS}")]);
    let mut client = application.client_as("alice");
    client.run(&["SELECT count(*) FROM countries", "SELECT count(n) FROM counters"]);
    assert_eq!(pin(&mut client), "");
}

#[test]
fn function_of_another_tenant_pins_no_session() {
    let more =
        format!("CREATE FUNCTION tenant_1.enter() {SEEDS}; CREATE FUNCTION tenant_2.enter() {HARMLESS}");
    let application = Application::start(shared(), &more, one_connection);
    let mut client = application.client();
    for (schema, cause) in [("tenant_2", ""), ("tenant_1", "process_state")] {
        client.run(&[&format!("SET search_path = {schema}"), "SELECT enter()"]);
        assert_eq!(pin(&mut client), cause, "{schema}");
    }
}

#[test]
fn trigger_of_another_event_pins_no_session() {
    let more = "CREATE FUNCTION enter() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN PERFORM setseed(0); RETURN NULL; END$$;
        CREATE TRIGGER enter AFTER DELETE ON countries EXECUTE FUNCTION enter()";
    let application = Application::start(shared(), more, one_connection);
    let mut client = application.client();
    client.run(&["TABLE countries", "INSERT INTO countries VALUES ('cl')"]);
    assert_eq!(pin(&mut client), "");
    client.run(&["DELETE FROM countries"]);
    assert_eq!(pin(&mut client), "process_state");
}

#[test]
fn old_snapshot_gives_other_sessions_no_old_definition() {
    let application = with_two_connections(&format!("CREATE FUNCTION enter() {HARMLESS}"));
    let [mut old, mut tenant, mut other] = [(); 3].map(|()| application.client());
    old.run(&["BEGIN ISOLATION LEVEL REPEATABLE READ", "TABLE countries"]);
    other.run(&[&format!("CREATE OR REPLACE FUNCTION enter() {SETS_TEAM}")]);
    old.run(&["SELECT enter() WHERE false", "ROLLBACK"]);
    old.terminate();
    tenant.run(&["SELECT enter()"]);
    assert_eq!([other.query_value(TEAM), tenant.query_value(TEAM)], ["", "2"]);
}

#[test]
fn setting_by_a_call_without_a_name_stays_in_its_session() {
    let application = with_two_connections(&format!(
        "CREATE FUNCTION enter(countries) {SETS_TEAM}; CREATE FUNCTION combine(int, int) {SETS_TEAM};
         CREATE OPERATOR ### (FUNCTION = combine, LEFTARG = int, RIGHTARG = int);
         CREATE DOMAIN entering AS int CHECK (combine(VALUE, 1) <> '');
         CREATE FUNCTION alias(text, text, bool) RETURNS text STRICT LANGUAGE internal AS 'set_config_by_name'"
    ));
    for sql in [
        "SELECT c.enter FROM countries c",
        "SELECT 1 ### 2",
        "PREPARE p(entering) AS SELECT 1; EXECUTE p(1)",
        "SELECT alias('app.team', '2', false)",
    ] {
        let (mut tenant, mut other) = (application.client(), application.client());
        tenant.run(&[sql]);
        assert_eq!([other.query_value(TEAM), tenant.query_value(TEAM)], ["", "2"], "{sql}");
        tenant.terminate();
    }
}

#[test]
fn setting_by_code_of_ddl_reaches_no_other_session() {
    let more = format!(
        "CREATE FUNCTION enter() {SETS_TEAM}; CREATE DOMAIN entering AS text DEFAULT enter();
        CREATE FUNCTION on_ddl() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN PERFORM enter(); END'"
    );
    let application = Application::start(shared(), &more, one_connection);
    let (mut client, mut other) = (application.client(), application.client());
    for ddl in [
        "ALTER TABLE countries ADD a int",
        "ALTER TABLE countries ADD b varchar DEFAULT enter()",
        "ALTER TABLE countries ADD c entering",
        "ALTER TABLE countries ALTER a TYPE varchar USING enter()",
        "ALTER TABLE countries ADD CHECK (enter() <> '')",
        "ALTER TABLE countries ADD d int CHECK (d > length(enter()))",
        "ALTER TABLE countries ALTER d TYPE bigint",
        "ALTER TABLE countries ADD e text DEFAULT enter()::text",
        "CREATE DOMAIN checked AS int CHECK (enter() <> '')",
        "CREATE VIEW literal AS SELECT '{1}'::checked[]",
        "CREATE DOMAIN public.inet AS text DEFAULT enter()",
        "SET search_path = public, pg_catalog",
        "ALTER TABLE countries ADD f inet",
        "COMMENT ON TABLE countries IS ''; ALTER TABLE countries ADD g entering",
        "CREATE EVENT TRIGGER on_ddl ON ddl_command_end EXECUTE FUNCTION on_ddl()",
        "CREATE TABLE plain ()",
        "DROP TABLE plain",
    ] {
        client.run(&[ddl]);
        assert_eq!(other.query_value(TEAM), "", "{ddl}");
    }
}

#[test]
fn plain_ddl_for_temporary_objects_changes_the_pin() {
    let application = Application::start(shared(), "", one_connection);
    let mut client = application.client();
    for (kind, definition) in [
        ("TYPE", "AS ENUM ()"),
        ("TYPE", "AS ()"),
        ("DOMAIN", "int"),
        ("FUNCTION", "() RETURNS int LANGUAGE sql AS 'SELECT 1'"),
    ] {
        client.run(&[&format!("CREATE {kind} pg_temp.own {definition}")]);
        assert_eq!(pin(&mut client), "temporary_object", "{kind} {definition}");
        client.run(&[&format!("DROP {kind} pg_temp.own")]);
        assert_eq!(pin(&mut client), "", "{kind} {definition}");
    }
}

#[test]
fn state_by_implicit_code_pins_its_session() {
    let more = format!("CREATE FUNCTION enter() {SEEDS}; CREATE DOMAIN entering AS int CHECK (enter() <> '');
        CREATE FUNCTION takes(entering) RETURNS int LANGUAGE sql AS 'SELECT 1';
        CREATE FUNCTION declares() RETURNS int LANGUAGE plpgsql AS 'DECLARE n entering := 1; BEGIN RETURN n; END';
        CREATE FUNCTION creates() RETURNS void SET search_path = pg_temp LANGUAGE sql AS 'CREATE TABLE kept ()';
        CREATE TABLE locked AS SELECT 1 AS n; ALTER TABLE locked ENABLE ROW LEVEL SECURITY;
        CREATE POLICY reads ON locked FOR SELECT USING (true); CREATE POLICY writes ON locked FOR UPDATE USING (enter() <> '')");
    let application = with_two_connections(&more);
    for (sql, is_pinned) in [
        ("TABLE locked", false),
        ("TABLE locked FOR UPDATE", true),
        ("SELECT takes(1)", true),
        ("SELECT declares()", true),
        ("SELECT creates()", true),
    ] {
        let mut client = application.client_as("alice");
        client.run(&[sql]);
        assert_eq!(!pin(&mut client).is_empty(), is_pinned, "{sql}");
    }
}

#[test]
fn own_uncommitted_ddl_pins_no_session() {
    let application = Application::start(shared(), "", one_connection);
    let (mut migration, mut other) = (application.client(), application.client());
    for end in ["ROLLBACK", "COMMIT"] {
        migration.run(&[
            "BEGIN",
            "CREATE TABLE added (v text)",
            &format!("CREATE FUNCTION fill() {HARMLESS}"),
        ]);
        migration.run(&["INSERT INTO added VALUES (fill())", "TABLE added", "TABLE team_sizes", end]);
        other.run(&["TABLE countries"]);
        assert_eq!([pin(&mut migration), pin(&mut other)], ["", ""], "{end}");
    }
}

#[test]
fn lock_by_an_uncommitted_function_pins_its_session() {
    let application = with_two_connections(&format!("CREATE FUNCTION enter() {HARMLESS}"));
    let mut client = application.client();
    let replace =
        "CREATE OR REPLACE FUNCTION enter() RETURNS text LANGUAGE sql AS 'SELECT pg_advisory_lock(1)::text'";
    client.run(&["SELECT enter()", "BEGIN", replace, "SELECT enter()", "ROLLBACK"]);
    assert_eq!(application.client().query_value("SELECT pg_try_advisory_xact_lock(1)"), "f");
    assert_eq!(client.query_value("SELECT pg_advisory_unlock(1)"), "t");
}

mod interop {

    use crate::harness::balancer::Conf;
    use crate::harness::{Balancer, Client, Cluster};

    /// Any use of a global temporary table creates a temporary table, without a function or a trigger.
    #[test]
    fn rows_of_pgtt_stay_in_their_session() {
        let cluster = Cluster::private_with_standbys(Some(18), 1);
        let database = cluster.database("pgtt");
        cluster.prepare(&database, "CREATE EXTENSION pgtt");
        cluster
            .prepare(&database, &format!("ALTER DATABASE {database} SET session_preload_libraries = pgtt"));
        cluster.prepare(&database, "CREATE /*GLOBAL*/ TEMPORARY TABLE cart (n int) ON COMMIT PRESERVE ROWS");
        let balancer =
            Balancer::start(Conf::of(&cluster).set("backend_weight0", "0").set("num_init_children", "1"));
        // The second pair of sessions may get the connections of the first one.
        for _ in 0..2 {
            let mut clients = [(); 2].map(|()| Client::connect(&balancer.target(&database)));
            clients[0].run(&["INSERT INTO cart VALUES (1)"]);
            assert_eq!(clients.each_mut().map(|it| it.query_value("SELECT count(*) FROM cart")), ["1", "0"]);
            clients.into_iter().for_each(Client::terminate);
        }
    }
}
