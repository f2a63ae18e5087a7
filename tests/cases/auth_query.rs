//! `auth_query`: passwords of users that are missing in pool_passwd are read from the primary.

use crate::harness::balancer::Conf;
use crate::harness::message::Body;
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Balancer, Client, ConnectTarget, POOL_ACTIVITY, shared, wait};

const QUERY: &str = "'SELECT rolname, rolpassword FROM pg_authid WHERE rolname = $1;'";

const HBA: &str = "local all all trust\nhost all postgres all trust\nhost all md5_user all md5\n\
                   host all all all scram-sha-256\n";

fn start(change: impl FnOnce(Conf) -> Conf) -> Balancer {
    let conf = Conf::of(shared()).set("enable_pool_hba", "on").set("auth_query", QUERY);
    let conf = conf.set("auth_user", "'postgres'").set("num_init_children", "2");
    Balancer::start_with(change(conf), &[("pool_hba.conf", HBA)])
}

fn log_in(target: &ConnectTarget, password: &str) -> CommandOutput {
    tools::run(tools::psql(target).args(["-c", "SELECT session_user"]).env("PGPASSWORD", password))
}

#[test]
fn auth_query_reads_password_from_primary() {
    let balancer = start(|conf| conf);
    for user in ["scram_user", "md5_user"] {
        let target = balancer.target("postgres").with_user(user);
        for _ in 0..3 {
            assert_eq!(log_in(&target, &format!("{user}_secret")).succeeded().out, format!("{user}\n"));
            assert!(!log_in(&target, "wrong").ok);
        }
    }
}

#[test]
fn workers_share_the_connection_of_auth_query() {
    let database = shared().database("shared_lookups");
    shared().prepare(&database, "CREATE TABLE lookups (pid int)");
    let query = "'INSERT INTO public.lookups VALUES (pg_catalog.pg_backend_pid()) \
                 RETURNING (SELECT rolpassword FROM pg_authid WHERE rolname = $1)'";
    // On a slow machine, a worker may stop waiting for the other one.
    wait::until_equal("1".to_owned(), || {
        shared().on_primary(&database, "DELETE FROM lookups");
        let balancer =
            start(|conf| conf.set("auth_query", query).set("auth_dbname", &format!("'{database}'")));
        let target = balancer.target("postgres").with_user("scram_user");
        balancer.clients_of_workers(2, |_| Client::with_password(&target, "scram_user_secret").unwrap());
        shared().on_primary(&database, "SELECT count(DISTINCT pid) FROM lookups")
    });
}

#[test]
fn answer_counts_only_for_its_database_auth_user() {
    let mut balancer = start(|conf| {
        let conf = conf
            .set("auth_query", "'SELECT $1::text, current_user::text'")
            .set("auth_query_cache_expiry", "1h");
        let conf = conf.with_row(0, "a", "").with_row(1, "b", "");
        conf.set("database_auth_user1", "bob").set("num_init_children", "1")
    });
    let targets = ["a", "b"].map(|name| balancer.target(name).with_user("alice"));
    let accepting = |password: &str| targets.each_ref().map(|target| log_in(target, password).ok);
    assert_eq!(["postgres", "bob"].map(accepting), [[true, false], [false, true]]);
    balancer.rewrite(|conf| conf.set("database_auth_user0", "''").unset("database_auth_user1"));
    balancer.reload();
    wait::until_equal([false, true], || accepting("postgres"));
    assert_eq!(accepting("bob"), [false, false]);
}

#[test]
fn min_pool_size_uses_the_proof_of_a_client() {
    let database = shared().database("minimum_scram");
    let balancer = start(|conf| conf.set("min_pool_size", "3"));
    let mut psql = tools::psql(&balancer.target(&database).with_user("scram_user"));
    let mut psql =
        psql.env("PGPASSWORD", "scram_user_secret").stdin(std::process::Stdio::piped()).spawn().unwrap();
    let sql = format!(
        "SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{database}' AND usename = 'scram_user'"
    );
    wait::until_equal("3".to_owned(), || shared().on_primary("postgres", &sql));
    assert!(psql.wait().unwrap().success());
}

#[test]
fn auth_query_hides_whether_a_user_exists() {
    let balancer = start(|conf| conf);
    let told = |user: &str| {
        let err = log_in(&balancer.target("postgres").with_user(user), "wrong").err;
        assert!(err.contains("password authentication failed"), "{err}");
        err.replace(user, "USER")
    };
    let wrong = told("scram_user");
    // A role without a password, a role that does not exist, and names that contain SQL.
    for user in ["alice", "nobody_here", "x' OR rolname = 'scram_user", "\\' OR true --"] {
        assert_eq!(told(user), wrong);
    }
    // A row of another user is ignored.
    let all = "'SELECT rolname, rolpassword FROM pg_authid WHERE $1::text <> rolname AND rolname = $q$scram_user$q$'";
    let balancer = start(|conf| conf.set("auth_query", all));
    assert!(!log_in(&balancer.target("postgres").with_user("bob"), "scram_user_secret").ok);
    assert!(balancer.log_contains("auth_query returned another user"));
}

#[test]
fn failed_auth_query_refuses_login_and_is_logged() {
    let balancer = start(|conf| conf.set("auth_query", "'SELECT * FROM nosuch WHERE name = $1'"));
    let target = balancer.target("postgres").with_user("scram_user");
    let ran = log_in(&target, "scram_user_secret");
    assert!(ran.err.contains("auth_query has failed") && !ran.err.contains("nosuch"), "{}", ran.err);
    assert!(
        balancer
            .log_contains("auth_query for user \"scram_user\": ERROR: relation \"nosuch\" does not exist")
    );
    assert!(log_in(&balancer.target("postgres"), "").ok, "the worker serves others");
}

#[test]
fn auth_query_results_are_cached_until_they_expire() {
    // A reused cluster may still have the role.
    shared().on_primary("postgres", "DROP ROLE IF EXISTS asked_for");
    shared().prepare("postgres", "CREATE ROLE asked_for LOGIN PASSWORD 'old'");
    let balancer = start(|conf| conf.set("auth_query_cache_expiry", "1").set("num_init_children", "1"));
    let target = balancer.target("postgres").with_user("asked_for");
    log_in(&target, "old").succeeded();
    shared().on_primary("postgres", "ALTER ROLE asked_for PASSWORD 'new'");
    wait::until_true("the new password to take effect", || log_in(&target, "new").ok);
    assert!(!log_in(&target, "old").ok);
    let balancer = start(|conf| conf.set("auth_query_cache_expiry", "1h").set("num_init_children", "1"));
    let target = balancer.target("postgres").with_user("asked_for");
    log_in(&target, "new").succeeded();
    shared().on_primary("postgres", "ALTER ROLE asked_for PASSWORD 'third'");
    log_in(&target, "new").succeeded();
}

/// The server asks `auth_user` for a password, and this role can read passwords only by a function.
#[test]
fn auth_user_logs_in_with_password_from_pool_passwd() {
    let database = shared().database("lookup");
    shared().prepare(
        &database,
        "CREATE FUNCTION known(text) RETURNS TABLE (name text, secret text) LANGUAGE sql SECURITY DEFINER
         AS 'SELECT rolname::text, rolpassword::text FROM pg_authid WHERE rolname = $1'",
    );
    let start = |passwords: &str| {
        let conf = Conf::of(shared()).set("enable_pool_hba", "on").set("pool_passwd", "'pool_passwd'");
        let conf =
            conf.set("auth_query", "'SELECT * FROM public.known($1)'").set("auth_user", "'scram_user'");
        let conf = conf.set("auth_dbname", &format!("'{database}'")).set("num_init_children", "1");
        Balancer::start_with(conf, &[("pool_hba.conf", HBA), ("pool_passwd", passwords)])
    };
    let balancer = start("scram_user:TEXTscram_user_secret\n");
    let target = balancer.target("postgres").with_user("md5_user");
    assert_eq!(log_in(&target, "md5_user_secret").succeeded().out, "md5_user\n");
    assert!(!log_in(&target, "wrong").ok);
    for (passwords, says) in [
        ("scram_user:TEXTwrong\n", "password authentication failed for user \"scram_user\""),
        ("", "pool_passwd file does not contain an entry for \"scram_user\""),
    ] {
        let balancer = start(passwords);
        let ran = log_in(&balancer.target("postgres").with_user("md5_user"), "md5_user_secret");
        assert!(!ran.ok && ran.err.contains("auth_user cannot log in to the server"), "{}", ran.err);
        let log = balancer.log();
        assert!(
            log.lines().any(|line| line.contains("auth_query for user \"md5_user\"") && line.contains(says)),
            "{log}"
        );
    }
}

#[test]
fn auth_query_requires_auth_user_and_parameter() {
    for (name, value, says) in
        [("auth_user", "''", "needs auth_user"), ("auth_query", "'SELECT 1'", "the parameter $1")]
    {
        let conf =
            Conf::of(shared()).set("auth_query", QUERY).set("auth_user", "'postgres'").set(name, value);
        let balancer = Balancer::prepare(crate::harness::balancer::Program::under_test(), conf);
        let ran: CommandOutput = balancer.command(&["-t"]).output().unwrap().into();
        assert!(!ran.ok && ran.err.contains(says), "{}", ran.err);
    }
}

#[test]
fn auth_query_ignores_the_search_path_of_its_database() {
    let database = shared().database("lookup_path");
    shared().prepare(&database, &format!("ALTER DATABASE {database} SET search_path = public"));
    let query = QUERY.replace(';', " AND current_schemas(false) = $q${pg_catalog}$q$");
    let balancer = start(|conf| conf.set("auth_query", &query).set("auth_dbname", &format!("'{database}'")));
    log_in(&balancer.target("postgres").with_user("scram_user"), "scram_user_secret").succeeded();
}

#[test]
fn lookups_of_unknown_names_refuse_no_known_user() {
    let slow = "'SELECT (SELECT rolpassword FROM pg_authid WHERE rolname = $1) FROM pg_sleep(0.3)'";
    let balancer = start(|conf| {
        conf.set("auth_query", slow).set("authentication_timeout", "10").set("num_init_children", "1")
    });
    let target = balancer.target("postgres");
    // Their lookups would take a minute.
    for number in 0..200 {
        let startup = Body::default().int32(3 << 16).text("user").text(&format!("unknown{number}"));
        Client::open(&target).send_packet(&startup.bytes(&[0]).0);
    }
    log_in(&target.with_user("scram_user"), "scram_user_secret").succeeded();
}

#[test]
fn lookup_in_each_database_trusts_no_ordinary_owner() {
    let [good, own] = ["lookup_good", "lookup_own"].map(|topic| shared().database(topic));
    let function = |name: &str, kind: &str, password: &str, owner: &str| {
        format!(
            "CREATE FUNCTION {name}({kind}) RETURNS text LANGUAGE sql AS $$ SELECT '{password}' $$;
             ALTER FUNCTION {name}({kind}) OWNER TO {owner};"
        )
    };
    let genuine = function("public.find", "name", "right", "postgres");
    // This schema comes first in the search path. In the other database, the server would prefer the argument `text`.
    let earlier = function("postgres.find", "text", "forged", "alice");
    shared().prepare(&good, &format!("CREATE SCHEMA postgres; {genuine} {earlier}"));
    shared().prepare(&own, &(genuine + &function("public.find", "text", "forged", "alice")));
    for query in ["'SELECT find($1)'", "'SELECT public.find($1)'"] {
        let balancer = start(|conf| {
            let conf = conf.set("auth_query", query).set("auth_dbname", "''");
            conf.set("auth_query_cache_expiry", "1h").set("num_init_children", "1")
        });
        let attempt = |database, password| log_in(&balancer.target(database).with_user("bob"), password);
        assert!(attempt("unheard_of", "right").err.contains("the database does not exist"));
        attempt(&good, "right").succeeded();
        for (database, password) in
            [(&*own, "right"), ("postgres", "right"), (&own, "forged"), (&good, "forged")]
        {
            assert!(!attempt(database, password).ok, "{query} in {database}: {password}");
        }
        balancer.wait_log("public.find must belong to a superuser");
    }
}
