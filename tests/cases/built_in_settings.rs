//! No session uses a plan that has another session's setting or role built in.

use crate::harness::balancer::Conf;
use crate::harness::crowd::Crowd;
use crate::harness::message::Reply;
use crate::harness::{Balancer, Client, ConnectTarget, shared, shared_with_tls};

/// `tenant()` is wrongly declared IMMUTABLE. `honest` has the same policy with a correct declaration.
pub(crate) const SCHEMA: &str = "
    CREATE FUNCTION tenant() RETURNS int IMMUTABLE LANGUAGE sql AS $$ SELECT current_setting('app.tenant')::int $$;
    CREATE TABLE notes AS SELECT n AS id, n AS tenant FROM generate_series(1, 3) n;
    ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON notes USING (tenant = tenant());
    CREATE FUNCTION own_note() RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT tenant FROM notes); END';
    CREATE FUNCTION dynamic(call text) RETURNS int LANGUAGE plpgsql AS 'DECLARE n int; BEGIN EXECUTE call INTO n; RETURN n; END';
    CREATE FUNCTION enter(n int) RETURNS void LANGUAGE plpgsql AS $$ BEGIN PERFORM set_config('app.tenant', n::text, true); END $$;
    CREATE FUNCTION new_year() RETURNS bigint STABLE LANGUAGE plpgsql
        AS $$ BEGIN RETURN extract(epoch FROM timestamptz '2026-01-01'); END $$;
    CREATE FUNCTION is_own(n int, m int) RETURNS bool IMMUTABLE LANGUAGE sql AS 'SELECT n + m = tenant()';
    CREATE OPERATOR <@> (LEFTARG = int, RIGHTARG = int, FUNCTION = is_own);
    CREATE TABLE events (tenant int);
    CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.tenant = tenant(); RETURN NEW; END';
    CREATE TRIGGER stamp BEFORE INSERT ON events FOR EACH ROW EXECUTE FUNCTION stamp();
    CREATE FUNCTION honest_tenant() RETURNS int STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN current_setting('app.tenant'); END $$;
    CREATE TABLE honest AS TABLE notes;
    ALTER TABLE honest ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON honest USING (tenant = honest_tenant());
    GRANT ALL ON notes, events, honest TO PUBLIC";

/// Reads that return the tenant of their session.
pub(crate) const TENANT_READS: [&str; 5] = [
    "SELECT tenant FROM notes",
    "SELECT own_note()",
    "SELECT dynamic('SELECT own_' || 'note()')",
    "SELECT CASE WHEN 1 <@> 0 THEN 1 WHEN 1 <@> 1 THEN 2 ELSE 3 END",
    "INSERT INTO events DEFAULT VALUES RETURNING tenant",
];

/// A pool with one connection to the primary.
struct Site {
    database: String,
    target: ConnectTarget,
    _balancer: Balancer,
}

impl Site {
    fn start() -> Site {
        Site::with(Conf::of(shared()).set("num_init_children", "1"))
    }

    fn with(conf: Conf) -> Site {
        let database = shared().database("built_in");
        shared().prepare(&database, SCHEMA);
        let balancer = Balancer::start(conf.weights([1, 0, 0]).set("default_pool_size", "1"));
        balancer.wait_roles();
        Site { target: balancer.target(&database).with_user("alice"), database, _balancer: balancer }
    }

    fn client(&self, statements: &[&str]) -> Client {
        let mut client = Client::connect(&self.target);
        client.run(statements);
        client
    }

    /// Returns the sessions of the tenants 1 to 3.
    fn tenants(&self) -> Vec<Client> {
        (1..=3).map(|tenant| self.client(&[&format!("SET app.tenant = {tenant}")])).collect()
    }

    /// Runs `work`, and returns how often the connection has discarded its plans meanwhile.
    fn discards(&self, work: impl FnOnce()) -> usize {
        let log = &shared().primary().log;
        let start = log.position();
        work();
        log.statements(start, &self.database).iter().filter(|it| it.contains("DISCARD PLANS")).count()
    }
}

fn prepare(client: &mut Client, name: &str, sql: &str) {
    client.parse(name, sql).describe('S', name).sync().send().read_until_ready().succeeded();
}

fn execute(client: &mut Client, name: &str) -> Reply {
    client.bind("", name, &[]).execute("", 0).sync().send().read_until_ready()
}

fn value(reply: Reply) -> String {
    reply.succeeded().value().unwrap_or_default()
}

/// Lets the tenants 1 to 3 take turns, and checks that each gets its own number.
#[track_caller]
fn assert_own_tenants(clients: &mut [Client], what: &str, read: impl Fn(&mut Client, usize) -> String) {
    for _ in 0..3 {
        let found: Vec<String> =
            clients.iter_mut().zip(1..).map(|(client, tenant)| read(client, tenant)).collect();
        assert_eq!(found, ["1", "2", "3"], "{what}");
    }
}

#[test]
fn each_tenant_gets_its_rows_from_any_code() {
    let site = Site::start();
    let mut clients = site.tenants();
    for (number, sql) in TENANT_READS.into_iter().enumerate() {
        let name = format!("s{number}");
        assert_own_tenants(&mut clients, sql, |client, _| client.query_value(sql));
        clients.iter_mut().for_each(|client| prepare(client, &name, sql));
        assert_own_tenants(&mut clients, sql, |client, _| value(execute(client, &name)));
        clients.iter_mut().for_each(|client| client.run(&[&format!("PREPARE p{name} AS {sql}")]));
        assert_own_tenants(&mut clients, sql, |client, _| client.query_value(&format!("EXECUTE p{name}")));
    }
}

#[test]
fn local_tenant_counts_however_it_was_set() {
    let site = Site::start();
    let mut clients = [(); 3].map(|()| site.client(&[]));
    type SetTenant = fn(&mut Client, usize);
    let ways: [(&str, SetTenant); 5] = [
        ("SET LOCAL", |client, tenant| client.run(&[&format!("SET LOCAL app.tenant = {tenant}")])),
        ("an expression", |client, tenant| {
            client.run(&[&format!("SELECT set_config('app.tenant', CAST({tenant} AS text), true)")]);
        }),
        ("a function", |client, tenant| client.run(&[&format!("SELECT enter({tenant})")])),
        ("parameters", |client, tenant| {
            client
                .extended("SELECT set_config($1, $2, true)", &["app.tenant", &tenant.to_string()])
                .succeeded();
        }),
        ("a rollback", |client, tenant| {
            client.extended("SELECT set_config('app.tenant', $1, true)", &[&tenant.to_string()]).succeeded();
            client.run(&["SAVEPOINT a", "SET LOCAL app.tenant = 1", "ROLLBACK TO a"]);
        }),
    ];
    for (what, enter) in ways {
        assert_own_tenants(&mut clients, what, |client, tenant| {
            client.run(&["BEGIN"]);
            enter(client, tenant);
            let found = client.query_value("SELECT own_note()");
            client.run(&["COMMIT"]);
            found
        });
    }
    assert_own_tenants(&mut clients, "one text", |client, tenant| {
        client.query_value(&format!("SET LOCAL app.tenant = {tenant}; SELECT own_note()"))
    });
    assert_own_tenants(&mut clients, "one sync group", |client, tenant| {
        for sql in [&format!("SELECT set_config('app.tenant', '{tenant}', true)"), "SELECT own_note()"] {
            client.parse("", sql).bind("", "", &[]).execute("", 0);
        }
        client.sync().send().read_until_ready().succeeded().rows()[1][0].clone().unwrap()
    });
}

#[test]
fn discard_leaves_the_transaction_as_it_is() {
    let site = Site::start();
    let mut clients = site.tenants();
    assert_own_tenants(&mut clients, "an isolation level", |client, _| {
        client.run(&["BEGIN"]);
        let found = client.query_value("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SELECT own_note()");
        client.run(&["COMMIT"]);
        found
    });
    assert_own_tenants(&mut clients, "a failed transaction", |client, _| {
        client.run(&["BEGIN", "SAVEPOINT a"]);
        assert_eq!(client.query("SELECT 1 / 0").error_code(), "22012");
        assert_eq!(client.query("SELECT own_note()").error_code(), "25P02");
        assert_eq!(client.query("ROLLBACK TO missing; SELECT own_note()").error_code(), "3B001");
        let found = client.query_value("ROLLBACK TO a; SELECT own_note()");
        client.run(&["COMMIT"]);
        found
    });
}

#[test]
fn discard_leaves_sync_groups_and_portals_as_they_are() {
    let site = Site::start();
    let procedure =
        "CREATE PROCEDURE commits(INOUT n int) LANGUAGE plpgsql AS 'BEGIN n = own_note(); COMMIT; END'";
    shared().prepare(&site.database, procedure);
    let mut clients = site.tenants();
    assert_own_tenants(&mut clients, "after a Close", |client, _| {
        client.close('S', "evicted").parse("", "CALL commits(0)").bind("", "", &[]).execute("", 0).sync();
        value(client.send().read_until_ready())
    });
    assert_own_tenants(&mut clients, "beside a portal", |client, _| {
        client.run(&["BEGIN"]);
        client.parse("", "SELECT generate_series(1, 2)").bind("", "", &[]).execute("", 1).sync();
        client.send().read_until_ready().succeeded();
        client.close('S', "s").parse("s", "SELECT own_note()").bind("p", "s", &[]).execute("p", 0).sync();
        let found = value(client.send().read_until_ready());
        assert_eq!(value(client.execute("", 1).sync().send().read_until_ready()), "2");
        client.run(&["COMMIT"]);
        found
    });
}

#[test]
fn literals_have_the_settings_of_their_session() {
    let site = Site::start();
    for (settings, sql) in [
        (["SET TimeZone = 'UTC'", "SET TimeZone = 'Asia/Tokyo'"], "SELECT new_year()"),
        (["SET array_nulls = on", "SET array_nulls = off"], "SELECT ('{NULL}'::text[])[1] IS NULL"),
        (["SET extra_float_digits = 3", "SET extra_float_digits = -5"], "SELECT (1 / 3::float8)::text"),
    ] {
        let direct = shared().target(0, &site.database);
        let expected =
            settings.map(|setting| Client::connect(&direct).query_value(&format!("{setting}; {sql}")));
        assert_ne!(expected[0], expected[1]);
        let mut clients = settings.map(|setting| site.client(&[setting]));
        clients.iter_mut().for_each(|client| prepare(client, "s", sql));
        for _ in 0..3 {
            assert_eq!(clients.each_mut().map(|client| value(execute(client, "s"))), expected, "{sql}");
        }
    }
}

/// After TRUNCATE or ANALYZE, the server reads the literals of a prepared statement again.
#[test]
fn later_time_zone_does_not_reach_a_shared_statement() {
    let site = Site::start();
    let sql = "SELECT extract(epoch FROM timestamptz '2026-01-01')::bigint + count(*) FROM events";
    let [mut moved, mut other] = [(); 2].map(|()| site.client(&["SET TimeZone = 'UTC'"]));
    for client in [&mut moved, &mut other] {
        prepare(client, "s", sql);
    }
    let expected = value(execute(&mut other, "s"));
    moved.run(&["SET TimeZone = 'Asia/Tokyo'"]);
    for _ in 0..2 {
        shared().prepare(&site.database, "TRUNCATE events");
        execute(&mut moved, "s").succeeded();
        assert_eq!(value(execute(&mut other, "s")), expected);
    }
}

#[test]
fn role_does_not_get_the_rights_of_an_earlier_plan() {
    let site = Site::start();
    shared().prepare(
        &site.database,
        "CREATE FUNCTION secret() RETURNS int STABLE LANGUAGE sql AS 'SELECT 42';
        REVOKE ALL ON FUNCTION secret FROM PUBLIC; GRANT ALL ON FUNCTION secret TO alice",
    );
    let [mut alice, mut bob] = ["alice", "bob"].map(|role| {
        let mut client = Client::connect(&site.target.with_user("postgres"));
        client.run(&[&format!("SET ROLE {role}")]);
        prepare(&mut client, "s", "SELECT secret()");
        client
    });
    for _ in 0..2 {
        assert_eq!(value(execute(&mut alice, "s")), "42");
        assert_eq!(execute(&mut bob, "s").error_code(), "42501");
    }
}

#[test]
fn one_session_or_equal_values_keep_the_plans() {
    let site = Site::start();
    let mut clients = [(); 2].map(|()| site.client(&[]));
    let discards = site.discards(|| {
        for client in &mut clients {
            client.run(&["BEGIN"]);
            client.extended("SELECT set_config($1, $2, true)", &["app.tenant", "1"]).succeeded();
            assert_eq!(client.query_value("SELECT own_note()"), "1");
            client.run(&["COMMIT"]);
        }
    });
    assert_eq!(discards, 0);

    let [mut direct, mut ours] = [shared().target(0, &site.database).with_user("alice"), site.target.clone()]
        .map(|it| Client::connect(&it));
    for sql in ["SET app.tenant = 2", "SELECT own_note()", "SET app.tenant = 3", "SELECT own_note()"] {
        assert_eq!(ours.query(sql).rows(), direct.query(sql).rows(), "{sql}");
    }
    assert_eq!(site.discards(|| clients[0].run(&["SET app.tenant = 1", "SELECT own_note()"])), 1);
}

#[test]
fn honest_code_keeps_its_plans_among_tenants() {
    let site = Site::start();
    let mut clients = [1, 2, 3].map(|tenant| {
        let mut client =
            Client::try_connect(&site.target, &[("application_name", &format!("web {tenant}"))]).unwrap();
        prepare(&mut client, "s", "SELECT tenant + 0 * new_year() FROM honest");
        client
    });
    let discards = site.discards(|| {
        assert_own_tenants(&mut clients, "a function", |client, tenant| {
            client.run(&["BEGIN", &format!("SELECT enter({tenant})")]);
            let found = value(execute(client, "s"));
            client.run(&["COMMIT"]);
            found
        });
        assert_own_tenants(&mut clients, "SET", |client, tenant| {
            client.run(&[&format!("SET app.tenant = {tenant}")]);
            value(execute(client, "s"))
        });
    });
    assert_eq!(discards, 0);
}

#[test]
fn dynamic_sql_and_pure_functions_keep_their_plans() {
    let site = Site::start();
    shared().prepare(
        &site.database,
        "DROP FUNCTION tenant, is_own, new_year CASCADE;
        CREATE FUNCTION twice(n int) RETURNS int IMMUTABLE SET search_path = '' LANGUAGE sql AS 'SELECT 2 * n';
        CREATE FUNCTION fails() RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE SQLSTATE '23505'; END $$",
    );
    let mut clients = site.tenants();
    let discards = site.discards(|| {
        for sql in ["SELECT twice(tenant) / 2 FROM honest", "SELECT dynamic('SELECT tenant FROM honest')"] {
            assert_own_tenants(&mut clients, sql, |client, _| client.query_value(sql));
        }
    });
    assert_eq!(discards, 0);
}

#[test]
fn batch_uses_no_plan_of_another_tenant() {
    let mut crowd = Crowd::new("built_in", 4);
    crowd.holder.query(SCHEMA).succeeded();
    let sql = "SELECT tenant() FROM t WHERE n = 1";
    for client in &mut crowd.clients {
        client.run(&["SET app.tenant = 1"]);
        prepare(client, "s", sql);
    }
    crowd.holder.run(&["SET app.tenant = 1"]);
    let read = |client: &mut Client, _| _ = client.bind("", "s", &[]).execute("", 0).sync();
    crowd.warm_up(&read);

    // The connection returns to the pool of tenant 1, with a plan for tenant 2.
    prepare(&mut crowd.holder, "s", sql);
    crowd.holder.run(&["BEGIN", "SET LOCAL app.tenant = 2"]);
    assert_eq!(value(execute(&mut crowd.holder, "s")), "2");
    crowd.holder.run(&["COMMIT"]);
    assert_eq!(Vec::from_iter(crowd.run(&read).into_iter().map(value)), ["1"; 4]);
}

#[test]
fn origin_of_the_plans_moves_with_the_connection() {
    let cluster = shared_with_tls();
    let database = cluster.database("built_in");
    cluster.prepare(&database, SCHEMA);
    let conf = Conf::of(cluster).with_8_workers().with_server_tls(true).set("default_pool_size", "1");
    let balancer = Balancer::start(conf);
    let target = balancer.target(&database).with_user("alice");
    let mut clients = balancer.clients_of_workers(3, |_| Client::connect(&target));
    assert_own_tenants(&mut clients, "three workers", |client, tenant| {
        client.query_value(&format!("SET app.tenant = {tenant}; SELECT own_note()"))
    });
}

#[test]
fn session_pooling_without_discard_all_keeps_tenants_apart() {
    let conf =
        Conf::drop_in(shared()).set("num_init_children", "1").set("reset_query_list", "'ABORT; RESET ALL'");
    let site = Site::with(conf);
    for tenant in ["1", "2", "3"] {
        let mut client = site.client(&[&format!("SET app.tenant = {tenant}")]);
        assert_eq!(client.query_value("SELECT own_note()"), tenant);
        client.terminate();
    }
}
