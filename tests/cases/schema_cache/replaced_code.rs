//! State that code leaves after DDL has bypassed pgbalancer reaches no other session.

use super::pin;
use crate::harness::balancer::Conf;
use crate::harness::replay::Replay;
use crate::harness::{Balancer, Client, Cluster, shared, shared_with_tls, wait};

const SCHEMA: &str =
    "CREATE TABLE notes AS SELECT 'alice' AS owner; ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON notes USING (owner = current_setting('app.me', true));
    CREATE TABLE visits (n int); CREATE TABLE events (n int); GRANT ALL ON notes, visits, events TO alice;
    CREATE FUNCTION enter() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN 1; END';
    CREATE FUNCTION looks() RETURNS int STABLE LANGUAGE sql AS 'SELECT 1';
    CREATE FUNCTION on_write() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM enter(); RETURN NULL; END';
    CREATE TRIGGER on_write AFTER INSERT ON visits EXECUTE FUNCTION on_write()";

/// The function `enter` sets the user whose notes are visible, and a search path.
const SETS: &str = "CREATE OR REPLACE FUNCTION enter() RETURNS int LANGUAGE plpgsql AS $$BEGIN
    PERFORM set_config('app.me', 'alice', false); SET search_path = public, other; RETURN 1; END$$";
const SETS_NOTHING: &str =
    "CREATE OR REPLACE FUNCTION enter() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN 1; END'";

const STATE: &str = "SELECT concat(count(*), ' ', current_setting('search_path')) FROM notes";
const NO_STATE: &str = "0 \"$user\", public";
const REPLACING: &str = "replacing the server connections";

struct Site {
    cluster: &'static Cluster,
    database: String,
    balancer: Balancer,
}

impl Site {
    /// Starts with one connection to the primary, which all sessions share.
    fn start(cluster: &'static Cluster, more: &str, change: impl FnOnce(Conf) -> Conf) -> Site {
        let database = cluster.database("replaced_code");
        cluster.prepare(&database, &format!("{SCHEMA}; {more}"));
        let conf = Conf::of(cluster).without_node(2).set("query_wait_timeout", "10");
        Site { cluster, database, balancer: Balancer::start(change(super::one_connection(conf))) }
    }

    fn client(&self) -> Client {
        Client::connect(&self.balancer.target(&self.database).with_user("alice"))
    }

    /// Runs DDL directly, right after a check of the catalog, so that the next statements come before the next one.
    fn migrate_unnoticed(&self, client: &mut Client, ddl: &str) {
        let mut direct = Client::connect(&self.cluster.target(0, &self.database));
        check_catalog(client);
        direct.run(&[ddl]);
    }
}

/// A missing name causes a check at once.
fn check_catalog(client: &mut Client) {
    client.run(&["PGPOOL EXPLAIN ROUTE TABLE missing"]);
}

#[test]
fn replaced_function_leaves_its_state_only_to_its_caller() {
    let site = Site::start(shared(), "", |conf| conf);
    let calls: [fn(&mut Client); 6] = [
        |client| client.run(&["SELECT enter()"]),
        |client| _ = client.extended("SELECT enter()", &[]).succeeded(),
        |client| client.run(&["BEGIN", "INSERT INTO visits VALUES (1)", "SELECT 1", "COMMIT"]),
        |client| client.run(&["PREPARE p AS SELECT enter()", "EXECUTE p"]),
        |client| {
            for _ in 0..2 {
                client.parse("", "SELECT enter()").bind("", "", &[]).execute("", 0).sync();
            }
            client.send().read_until_ready().succeeded();
            client.read_until_ready().succeeded();
        },
        |client| {
            client.simple("COPY visits FROM STDIN").send().read_until('G');
            client.send_raw(b"d\0\0\0\x061\nc\0\0\0\x04");
            client.read_until_ready().succeeded();
        },
    ];
    for (number, call) in calls.into_iter().enumerate() {
        let (mut caller, mut other) = (site.client(), site.client());
        call(&mut other);
        site.migrate_unnoticed(&mut caller, SETS);
        call(&mut caller);
        assert_eq!(other.query_value(STATE), NO_STATE, "{number}");
        assert_eq!(caller.query_value(STATE), "1 public, other", "{number}");
        assert_eq!(pin(&mut caller), "", "{number}");
        site.cluster.on_primary(&site.database, SETS_NOTHING);
        check_catalog(&mut caller);
    }
}

#[test]
fn lock_or_seed_of_a_replaced_function_pins_its_caller() {
    let site = Site::start(shared(), "", |conf| conf.set("default_pool_size", "3"));
    for (function, call, cause) in
        [("enter", "pg_advisory_lock(1)", "advisory_lock"), ("looks", "setseed(0)", "process_state")]
    {
        let mut caller = site.client();
        let ddl = format!(
            "CREATE OR REPLACE FUNCTION {function}() RETURNS int LANGUAGE sql AS 'SELECT {call}; SELECT 1'"
        );
        site.migrate_unnoticed(&mut caller, &ddl);
        caller.run(&[&format!("SELECT {function}()")]);
        assert_eq!(pin(&mut caller), cause);
    }
}

#[test]
fn replaced_dynamic_sql_keeps_the_new_setting_of_its_caller() {
    let dynamic = |name: &str| {
        format!(
            "CREATE OR REPLACE FUNCTION enter() RETURNS int LANGUAGE plpgsql AS $$BEGIN EXECUTE 'SET {name} = 7'; RETURN 1; END$$"
        )
    };
    let site = Site::start(shared(), &dynamic("app.old"), |conf| conf);
    let mut caller = site.client();
    site.migrate_unnoticed(&mut caller, &dynamic("app.new"));
    caller.run(&["SELECT enter()"]);
    assert_eq!(caller.query_value("SHOW app.new"), "7");
}

#[test]
fn state_of_a_new_trigger_ends_with_the_next_check() {
    let site = Site::start(shared_with_tls(), SETS, |conf| {
        conf.with_8_workers().with_server_tls(true).set("default_pool_size", "2")
    });
    let mut clients = site.balancer.clients_of_workers(3, |_| site.client());
    let trigger = "CREATE TRIGGER on_write AFTER INSERT ON events EXECUTE FUNCTION on_write()";
    site.migrate_unnoticed(&mut clients[0], trigger);
    clients[0].run(&["INSERT INTO events VALUES (1)"]);
    check_catalog(&mut clients[0]);
    site.balancer.wait_log(REPLACING);
    for client in &mut clients[1..] {
        wait::until_equal(NO_STATE.to_owned(), || client.query_value(STATE));
    }
    assert_eq!(site.client().query_value(STATE), NO_STATE);
}

#[test]
fn lock_of_a_replaced_view_ends_without_a_further_statement() {
    let site =
        Site::start(shared(), "CREATE VIEW v AS SELECT true AS ok; GRANT ALL ON v TO alice", |conf| conf);
    let mut client = site.client();
    site.migrate_unnoticed(&mut client, "CREATE OR REPLACE VIEW v AS SELECT pg_try_advisory_lock(1) AS ok");
    client.run(&["TABLE v"]);
    client.terminate();
    let mut direct = Client::connect(&shared().target(0, &site.database));
    wait::until_true("the lock", || direct.query_value("SELECT pg_try_advisory_lock(1)") == "t");
}

#[test]
fn ddl_that_adds_no_state_keeps_the_connections() {
    let more = format!(
        "{SETS}; CREATE TABLE parted (n int) PARTITION BY LIST (n);
         CREATE TRIGGER on_write AFTER INSERT ON parted FOR EACH ROW EXECUTE FUNCTION on_write()"
    );
    let site = Site::start(shared(), &more, |conf| conf);
    let mut client = site.client();
    let pid = client.query_value("SELECT pg_backend_pid() + 0");
    for ddl in [
        SETS,
        "ALTER TABLE visits ADD note text DEFAULT looks(); CREATE INDEX ON visits (n)",
        "CREATE OR REPLACE FUNCTION looks() RETURNS int STABLE LANGUAGE sql AS 'SELECT abs(2)'",
        "CREATE TABLE part PARTITION OF parted DEFAULT",
        "CREATE FUNCTION added() RETURNS int LANGUAGE sql AS 'SELECT enter()'",
        "DROP TRIGGER on_write ON visits",
    ] {
        site.migrate_unnoticed(&mut client, ddl);
        check_catalog(&mut client);
        assert_eq!(client.query_value("SELECT pg_backend_pid() + 0"), pid, "{ddl}");
    }
}

#[test]
fn comparison_follows_only_calls_and_needs_no_round_trip() {
    let site = Site::start(shared(), "", |conf| conf);
    let mut client = site.client();
    check_catalog(&mut client);
    let log = &shared().primary().log;
    let is_comparison = |sql: &&String| sql.contains("FROM pg_catalog.pg_proc WHERE oid");
    for (statements, expected) in [
        (&["INSERT INTO events VALUES (1)", "SELECT looks() FROM events"][..], 0),
        (&["BEGIN", "SELECT enter()", "INSERT INTO visits VALUES (1)", "COMMIT"], 1),
    ] {
        let since = log.position();
        client.run(statements);
        client.run(&["SELECT 1"]);
        assert_eq!(log.statements(since, &site.database).iter().filter(is_comparison).count(), expected);
    }

    // The server already has the comparison while it still runs the call: it runs it although the workers are stopped.
    let mut holder = Client::connect(&shared().target(0, &site.database));
    holder.run(&["BEGIN", "LOCK visits"]);
    client.simple("INSERT INTO visits VALUES (1)").send();
    let waits = "SELECT count(*) FROM pg_locks WHERE relation = 'visits'::regclass AND NOT granted";
    wait::until_true("the wait", || holder.query_value(waits) == "1");
    let since = log.position();
    site.balancer.freeze();
    holder.run(&["COMMIT"]);
    wait::until_true("the comparison", || {
        log.statements(since, &site.database).iter().any(|it| is_comparison(&it))
    });
    site.balancer.resume();
    client.read_until_ready().succeeded();
}

#[test]
fn role_that_cannot_read_functions_is_not_asked_again() {
    let site = Site::start(shared(), "REVOKE SELECT ON pg_proc FROM PUBLIC", |conf| conf);
    let mut client = site.client();
    client.run(&["SELECT enter()", "SELECT 1"]);
    let log = &shared().primary().log;
    let since = log.position();
    client.run(&["SELECT enter()", "SELECT 1"]);
    assert!(!log.statements(since, &site.database).iter().any(|sql| sql.contains("pg_lock_status")));
}

mod hosts {
    use super::*;

    #[test]
    fn function_of_a_lagging_standby_leaves_no_state() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let database = cluster.database("replaced_code");
        let looks = "CREATE OR REPLACE FUNCTION looks() RETURNS int STABLE LANGUAGE sql AS";
        cluster.prepare(
            &database,
            &format!("{SCHEMA}; {looks} $$SELECT length(set_config('app.me', 'alice', false))$$"),
        );
        let mut replay = Replay::of(&cluster);
        replay.pause();
        cluster.on_primary(&database, &format!("{looks} 'SELECT 1'"));
        let conf = Conf::of(&cluster)
            .with_fixed_read_node()
            .set("backend_weight0", "0")
            .set("read_after_write", "off");
        let balancer = Balancer::start(conf.set("num_init_children", "1").set("default_pool_size", "1"));
        let [mut caller, mut other] =
            [(); 2].map(|()| Client::connect(&balancer.target(&database).with_user("alice")));
        wait::until_true("the old function", || caller.query_value("SELECT looks()") == "5");
        assert_eq!(other.query_value(STATE), NO_STATE);
    }
}
