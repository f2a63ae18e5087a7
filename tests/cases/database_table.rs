//! The table of databases: aliases, fixed server users, and values for one name.

use super::pgbouncer_console::console;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, POOL_ACTIVITY, shared, tools, wait};

const WHO: &str = "SELECT current_user || ' ' || current_database()";

/// Adds the names `a` and `b` for a database, with one worker.
fn with_names(conf: Conf, database: &str) -> Conf {
    let conf = conf.set("num_init_children", "1").set("database_name0", "a").set("database_name1", "b");
    conf.set("database_dbname0", database).set("database_dbname1", database).set("database_name2", "postgres")
}

/// Starts a balancer with these names for a new database, which it also returns.
fn start(topic: &str, values: &[(&str, &str)]) -> (Balancer, String) {
    let database = shared().database(topic);
    shared().prepare(&database, "CREATE TABLE t AS SELECT 1 AS n");
    let balancer = super::pgbouncer_console::start(|conf| {
        let conf = with_names(conf, &database).weights([1, 0, 0]);
        values.iter().fold(conf, |conf, (name, value)| conf.set(name, value))
    });
    balancer.wait_roles();
    (balancer, database)
}

fn connect(balancer: &Balancer, name: &str) -> Client {
    Client::connect(&balancer.target(name))
}

fn refusal(balancer: &Balancer, name: &str) -> Option<String> {
    Client::try_connect(&balancer.target(name), &[]).err().map(|error| error.code)
}

#[test]
fn other_names_need_the_wildcard() {
    let (mut balancer, database) = start("table_names", &[]);
    assert_eq!(connect(&balancer, "a").query_value(WHO), format!("postgres {database}"));
    assert_eq!(refusal(&balancer, &database).as_deref(), Some("3D000"));
    balancer.rewrite(|conf| conf.set("database_name900", "'*'").set("database_user900", "bob"));
    balancer.reload();
    wait::until_equal(None, || refusal(&balancer, &database));
    assert_eq!(connect(&balancer, &database).query_value(WHO), format!("bob {database}"));
    let shown = console(&balancer, "boss").query("SHOW DATABASES");
    assert_eq!(shown.column("name"), ["pgbouncer", "a", "b", "postgres", &database]);
    assert_eq!(shown.column("database"), ["pgbouncer", &database, &database, "postgres", &database]);
}

#[test]
fn fixed_user_needs_the_password_of_the_client() {
    let conf =
        with_names(Conf::of(shared()).without_auth_query(), "postgres").set("pool_passwd", "pool_passwd");
    let conf = conf.set("database_user0", "scram_user").set("database_password0", "scram_user_secret");
    let conf = conf.set("database_user1", "md5_user").set("auth_failure_delay", "0");
    for method in ["", "password", "scram-sha-256"] {
        let hba = format!("local all all trust\nhost a,b all all {method}\nhost all postgres all trust\n");
        let files =
            [("pool_hba.conf", &*hba), ("pool_passwd", "ann:TEXTown\nmd5_user:TEXTmd5_user_secret\n")];
        let conf = conf.clone().set("enable_pool_hba", if method.is_empty() { "off" } else { "on" });
        let balancer = Balancer::start_with(conf, &files);
        let who = |name: &str, user: &str, password: &str| {
            let target = balancer.target(name).with_user(user);
            tools::run(tools::psql(&target).args(["-c", WHO]).env("PGPASSWORD", password))
        };
        assert_eq!(who("a", "ann", "own").succeeded().out, "scram_user postgres\n");
        assert_eq!(who("b", "ann", "own").succeeded().out, "md5_user postgres\n");
        for (user, password) in
            [("ann", "scram_user_secret"), ("alice", "x"), ("password_user", "password_user_secret")]
        {
            let error = who("a", user, password).err;
            assert!(error.contains("password authentication failed"), "{method} {user}: {error}");
        }
    }
}

#[test]
fn fixed_superuser_gives_no_rights_in_the_console() {
    let (balancer, _) = start("table_rights", &[("database_user0", "postgres")]);
    let set = "PGPOOL SET log_statement = on";
    connect(&balancer, "b").query(set).succeeded();
    let mut client = Client::connect(&balancer.target("a").with_user("ann"));
    assert_eq!(client.query_value("SHOW is_superuser"), "on");
    let error = client.query(set).error().unwrap().message;
    assert!(error.contains("permission denied to set parameter"), "{error}");
    let error = client.query("PGPOOL PAUSE").error().unwrap();
    assert!(error.message.contains("superuser"), "{error:?}");
    let _role = Client::connect(&balancer.target("b").with_user("alice"));
    let mut namesake = Client::connect(&balancer.target("a").with_user("alice"));
    assert!(namesake.query("SHOW POOL_SESSIONS").succeeded().rows().is_empty());
    assert!(console(&balancer, "boss").query("SHOW CLIENTS").column("user").contains(&"ann".to_owned()));
}

#[test]
fn each_name_has_its_pool_mode_size_and_limits() {
    let values = [
        ("pool_mode", "session"),
        ("database_pool_mode0", "transaction"),
        ("database_user0", "postgres"),
        ("database_pool_size0", "1"),
        ("database_query_wait_timeout0", "2"),
        ("query_timeout_list", "'database:b:2'"),
    ];
    let (balancer, _) = start("table_pools", &values);
    let [mut ann, mut eve] =
        ["ann", "eve"].map(|user| Client::connect(&balancer.target("a").with_user(user)));
    ann.run(&["SELECT n FROM t", "BEGIN"]);
    eve.query("BEGIN; UPDATE t SET n = 2").succeeded();
    let [mut one, mut other] = ["b"; 2].map(|name| connect(&balancer, name));
    let pid = "SELECT pg_backend_pid() + 0";
    assert_ne!(one.query_value(pid), other.query_value(pid));
    one.simple("UPDATE t SET n = 3").send();
    ann.assert_query_ends("SELECT n FROM t", "53Q01");
    assert_eq!(one.read_until_ready().error_code(), "57014");
}

#[test]
fn pool_settings_of_a_user_override_those_of_the_name() {
    let values = [
        ("database_pool_mode0", "transaction"),
        ("database_pool_size0", "5"),
        ("database_user1", "bob"),
        ("user_pool_mode_list", "'alice:session, bob:statement'"),
        ("user_pool_size_list", "'alice:1'"),
        ("user_reserve_pool_size_list", "'alice:1'"),
        ("reserve_pool_timeout", "0"),
        ("query_wait_notify", "1"),
    ];
    let (balancer, _) = start("table_users", &values);
    let alice = |name| Client::connect(&balancer.target(name).with_user("alice"));
    let [mut first, mut second, mut third] = ["a"; 3].map(alice);
    let pid = "SELECT pg_backend_pid() + 0";
    assert_ne!(first.query_value(pid), second.query_value(pid));
    third.simple(pid).send();
    assert_eq!(third.read().unwrap().kind, 'N', "the third session waits");
    first.terminate();
    third.read_until_ready().succeeded();
    connect(&balancer, "a").query("BEGIN; SELECT 1").succeeded();
    let mut as_bob = alice("b");
    as_bob.simple("BEGIN").send();
    let error =
        std::iter::repeat_with(|| as_bob.read().unwrap()).find(|it| matches!(it.kind, 'E' | 'Z')).unwrap();
    assert!(error.kind == 'E' && error.report().message.contains("statement"));
    let modes = console(&balancer, "boss").query("SHOW POOLS").column("pool_mode");
    assert!(modes.contains(&"session".to_owned()), "{modes:?}");
}

#[test]
fn minimum_size_of_a_name_is_opened() {
    let (balancer, database) = start("table_minimum", &[("database_min_pool_size0", "3")]);
    let _client = connect(&balancer, "a");
    let sql = format!("SELECT count(usename) FROM {POOL_ACTIVITY} WHERE datname = '{database}'");
    wait::until_equal("3".to_owned(), || shared().on_primary("postgres", &sql));
}

#[test]
fn connect_query_holds_after_resets() {
    for mode in ["session", "transaction"] {
        let values = [
            ("database_pool_mode0", mode),
            ("database_pool_size0", "1"),
            ("database_connect_query0", "'SET ROLE alice; SELECT 1'"),
            ("database_connect_query1", "'SELECT 1 / 0'"),
        ];
        let (balancer, _) = start(&format!("table_connect_{mode}"), &values);
        for sql in ["SET work_mem = 777", "DO $$ BEGIN EXECUTE 'SELECT ' || 1; END $$", "SELECT 1"] {
            let mut client = connect(&balancer, "a");
            client.query(sql).succeeded();
            assert_eq!(client.query_value("SELECT current_user"), "alice", "{mode}: {sql}");
            client.terminate();
        }
        assert_eq!(refusal(&balancer, "b").as_deref(), Some("22012"));
    }
}

#[test]
fn writes_and_ddl_count_for_the_real_database() {
    let values = [("memory_cache_enabled", "on"), ("backend_weight0", "0"), ("backend_weight1", "1")];
    let (balancer, _) = start("table_writes", &values);
    let [mut a, mut b] = ["a", "b"].map(|name| connect(&balancer, name));
    for n in ["1", "2", "3"] {
        assert_eq!([(); 3].map(|()| a.query_value("SELECT n FROM t")), [n; 3]);
        b.query("UPDATE t SET n = n + 1").succeeded();
    }
    let create = "CREATE FUNCTION f() RETURNS bool STABLE LANGUAGE sql AS 'SELECT pg_is_in_recovery()'";
    b.query(create).succeeded();
    wait::until_equal("t".to_owned(), || a.query_value("SELECT f()"));
    b.query("ALTER FUNCTION f VOLATILE").succeeded();
    shared().catch_up();
    assert_eq!(a.query_value("SELECT f()"), "f");
    a.query("LISTEN c").succeeded();
    b.query("NOTIFY c").succeeded();
    assert_eq!(a.read().unwrap().kind, 'A');
}

#[test]
fn drop_database_considers_all_names() {
    let (balancer, database) = start("table_drop", &[]);
    let (mut client, mut admin) = (connect(&balancer, "a"), connect(&balancer, "postgres"));
    client.query(WHO).succeeded();
    let drop = format!("DROP DATABASE {database}");
    assert_eq!(admin.query(&drop).error_code(), "55006");
    client.terminate();
    admin.query(&drop).succeeded();
}

#[test]
fn reload_ends_only_sessions_of_a_changed_database() {
    let (mut balancer, _) = start("table_reload", &[("memory_cache_enabled", "on")]);
    let next = shared().database("table_next");
    shared().prepare(&next, "CREATE TABLE t AS SELECT 7 AS n");
    let [mut idle, mut busy, mut other] = ["a", "a", "b"].map(|name| connect(&balancer, name));
    assert_eq!([(); 3].map(|()| idle.query_value("SELECT n FROM t")), ["1"; 3]);
    busy.query("BEGIN; LOCK t IN SHARE MODE").succeeded();
    balancer.rewrite(|conf| conf.set("database_dbname0", &next).set("database_pool_size1", "9"));
    balancer.reload();
    assert_eq!(idle.read().unwrap().report().code, "57P01");
    assert_eq!(connect(&balancer, "a").query_value("SELECT n FROM t"), "7");
    assert_eq!(busy.query_value("SELECT n FROM t"), "1");
    busy.query("COMMIT").succeeded();
    assert_eq!(busy.read().unwrap().report().code, "57P01");
    for sql in ["SELECT 1", "PGPOOL SET log_statement = on", "PGPOOL RESET ALL"] {
        other.query(sql).succeeded();
        assert_eq!(other.query_value("PGPOOL SHOW default_pool_size"), "9");
    }
}

mod hosts {
    use super::*;
    use crate::cases::read_after_write::delayed;

    #[test]
    fn global_reads_see_writes_through_a_name_without_it() {
        let cluster = delayed(["1h"; 2]);
        let conf = with_names(Conf::of(&cluster), "postgres").weights([0, 1, 1]);
        let balancer =
            Balancer::start(conf.set("database_read_after_write0", "off").set("monotonic_reads", "off"));
        balancer.wait_roles();
        let [mut a, mut b] = ["a", "b"].map(|name| connect(&balancer, name));
        let read = "SELECT n FROM written";
        assert_eq!(b.query_value(read), "0");
        a.query("UPDATE written SET n = 1").succeeded();
        for _ in 0..3 {
            wait::until_equal("0".to_owned(), || a.query_value(read));
            assert_eq!(b.query_value(read), "1");
        }
    }
}
