//! Names resolve as in the session. Several schemas have a relation `probe`, and the node of a read tells which
//! of them pgbalancer has found.

use super::{Application, NEEDS_PRIMARY, PRIMARY, STANDBY};
use crate::harness::balancer::Conf;
use crate::harness::{Client, server_version, shared};

/// `probe` needs the primary in the schemas `live`, `"Odd, name"`, `bob` and `closed`, but not in `public`.
fn start(more: &str) -> Application<'static> {
    let schemas = ["live", "\"Odd, name\"", "bob", "closed"]
        .map(|name| format!("CREATE SCHEMA {name}; CREATE VIEW {name}.probe AS {NEEDS_PRIMARY};"));
    let sql = format!(
        "{} GRANT USAGE ON SCHEMA live, bob TO PUBLIC; CREATE TABLE probe (n bigint); {more}",
        schemas.concat()
    );
    // With one worker, all sessions use the same cached routes.
    let application = Application::start(shared(), &sql, |conf| {
        Conf::with_fixed_read_node(conf).set("num_init_children", "1")
    });
    application.wait_for_standby(&mut application.client(), "public.countries");
    application
}

/// Runs each statement, and checks the node that reads `probe` after it.
#[track_caller]
fn expect(application: &Application, mut client: Client, steps: &[(&str, usize)]) {
    for (sql, node) in steps {
        client.run(&[sql]);
        // The second read may use a cached route.
        let nodes = [(); 2].map(|()| application.node_of(&mut client, "probe"));
        assert_eq!(nodes, [*node; 2], "after {sql:?}");
    }
}

#[test]
fn names_follow_set_search_path() {
    let application = start("");
    let steps = [
        ("", STANDBY),
        ("SET search_path = live, public", PRIMARY),
        ("SET search_path = missing, tenant_1, public, live", STANDBY),
        ("SET search_path = 'Odd, name', public", PRIMARY),
        ("RESET search_path", STANDBY),
        ("SELECT set_config('search_path', ' LIVE ,public', false)", PRIMARY),
        ("RESET ALL", STANDBY),
        ("SET SCHEMA 'live'", PRIMARY),
        ("DISCARD ALL", STANDBY),
    ];
    expect(&application, application.client(), &steps);
}

#[test]
fn names_follow_set_local_and_rollback() {
    let application = start("");
    let steps = [
        ("BEGIN", STANDBY),
        ("SET LOCAL search_path = live", PRIMARY),
        ("COMMIT", STANDBY),
        ("BEGIN", STANDBY),
        ("SELECT set_config('search_path', lower('LIVE'), true)", PRIMARY),
        ("COMMIT", STANDBY),
        ("BEGIN", STANDBY),
        ("SET search_path = live", PRIMARY),
        ("ROLLBACK", STANDBY),
    ];
    expect(&application, application.client(), &steps);
}

#[test]
fn names_follow_startup_options() {
    let application = start("");
    for option in
        [("options", "-c search_path=live"), ("options", "--search-path=live"), ("search_path", "live")]
    {
        let client = Client::try_connect(&application.target(), &[option]).unwrap();
        let steps = [("", PRIMARY), ("SET search_path = public", STANDBY), ("RESET search_path", PRIMARY)];
        expect(&application, client, &steps);
    }
}

#[test]
fn names_follow_settings_of_role_and_database() {
    let application = start(
        "ALTER DATABASE :database SET search_path = live;
         ALTER ROLE alice IN DATABASE :database SET search_path = public",
    );
    // Only a login applies the settings of a role.
    expect(&application, application.client(), &[("", PRIMARY), ("SET ROLE alice", PRIMARY)]);
    expect(&application, application.client_as("alice"), &[("", STANDBY)]);
}

#[test]
fn user_in_search_path_is_the_current_role() {
    let application = start("");
    expect(&application, application.client_as("alice"), &[("", STANDBY)]);
    expect(&application, application.client_as("bob"), &[("", PRIMARY)]);
    let steps =
        [("SET ROLE bob", PRIMARY), ("RESET ROLE", STANDBY), ("SET SESSION AUTHORIZATION bob", PRIMARY)];
    expect(&application, application.client(), &steps);
}

#[test]
fn schema_without_usage_is_skipped() {
    let application = start("CREATE SCHEMA hidden; CREATE TABLE hidden.probe (n bigint)");
    let steps = [
        ("SET search_path = hidden, live", STANDBY),
        ("SET ROLE alice", PRIMARY),
        ("SET search_path = closed, public", STANDBY),
        ("RESET ROLE", PRIMARY),
    ];
    expect(&application, application.client(), &steps);
}

#[test]
fn temporary_table_hides_a_name_only_in_its_session() {
    let application = start("");
    let mut owner = application.client();
    owner.run(&["CREATE TEMP TABLE probe (n bigint)"]);
    application.wait_for_standby(&mut application.client(), "probe");
    assert_eq!(application.node_of(&mut owner, "probe"), PRIMARY);
    owner.run(&["DROP TABLE probe"]);
    application.wait_for_standby(&mut owner, "probe");
}

#[test]
fn view_keeps_its_tables_under_another_search_path() {
    let application =
        start("CREATE VIEW of_live AS TABLE live.probe; CREATE VIEW of_public AS TABLE public.probe");
    let mut client = application.client();
    for path in ["SET search_path = public, live", "SET search_path = live, public"] {
        client.run(&[path]);
        assert_eq!(
            ["of_live", "of_public"].map(|view| application.node_of(&mut client, view)),
            [PRIMARY, STANDBY]
        );
    }
}

#[test]
fn function_that_reads_a_sequence_runs_on_the_primary() {
    let parsed_body = if server_version::has_or_skips(14, "function bodies with RETURN") {
        format!("RETURN ({NEEDS_PRIMARY})")
    } else {
        format!("LANGUAGE sql AS '{NEEDS_PRIMARY}'")
    };
    let application = start(&format!(
        "CREATE FUNCTION in_sql() RETURNS bigint STABLE LANGUAGE sql AS '{NEEDS_PRIMARY}';
         CREATE FUNCTION parsed() RETURNS bigint STABLE {parsed_body};
         CREATE FUNCTION nested() RETURNS bigint STABLE LANGUAGE plpgsql AS 'BEGIN RETURN in_sql(); END';
         CREATE FUNCTION own_path() RETURNS bigint STABLE LANGUAGE sql SET search_path = live AS 'TABLE probe'"
    ));
    let mut client = application.client();
    for call in ["in_sql()", "parsed()", "nested()", "own_path()"] {
        assert_eq!(application.node_of(&mut client, call), PRIMARY, "{call}");
    }
    assert_eq!(application.node_of(&mut client, "tenant_1.turnover()"), STANDBY);
}
