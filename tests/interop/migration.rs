//! After `--migrate`, each login has the same result as through the newest pgbouncer.

use std::collections::BTreeSet;

use crate::harness::pgbouncer::Pgbouncer;
use crate::harness::{Client, ConnectTarget, shared, tools};
use crate::hosts::init::Running;

/// The servers also have the roles `postgres`, `bob` and `password_user`, but not `guest`.
const USERS: &str = r#""alice" "outdated"
"alice" "alice_secret"
"md5_user" "md5_user_secret"
"scram_user" "scram_user_secret"
"#;

/// pgbouncer ignores the lines before the empty one.
const RULES: &str = r#"host all +staff,scram_user all trust
host all all 127.0.0.1/8 trust
host all all 127.0.0.1 trust
host all all localhost trust
host all all all trust clientcert=verify-full
host all all all trust map=none
host all all all "trust"
host all all all ident
hostnogssenc all all all trust
host samerole,all all all reject
include names

host a alice 127.0.0.1/32 reject
host a,"all" all 127.0.0.0/8 trust
host b @names 127.0.0.1/32 password
host all md5_user,postgres 0.0.0.0/0 md5
"#;

/// Compares the logins of tests/clients/logins.py. `SERVER` and `OTHER` are two addresses of the primary, `STANDBY` is a standby.
/// Returns those that only pgbouncer accepts.
fn lost_logins(databases: &str, settings: &str, users: &str) -> Vec<String> {
    let sockets =
        Client::connect(&shared().target(0, "postgres")).query_value("SHOW unix_socket_directories");
    let address = |host: &str| format!("host={host} port={}", shared().primary().port);
    let text = format!(
        "[databases]\n{databases}\n[pgbouncer]\nauth_file = users\n{settings}\nauth_hba_file = ./rules"
    );
    let text = text.replace("SERVER", &address("127.0.0.1")).replace("OTHER", &address(&sockets));
    let text = text.replace("STANDBY", &format!("host=127.0.0.1 port={}", shared().nodes[1].port));
    let files = [("users", users), ("rules", RULES), ("names", "alice\npassword_user\n")];
    let bouncer = Pgbouncer::start(&tools::installed("peers/bin/pgbouncer"), &text, &files);
    let migrated = Running::after_migration(&bouncer.ini);
    let accepted = |port: u16| -> BTreeSet<String> {
        let ran = tools::run(tools::python(&migrated.target, "logins.py").arg(port.to_string())).succeeded();
        ran.out.lines().map(str::to_owned).collect()
    };
    let before = accepted(bouncer.port);
    let after = accepted(migrated.target.port);
    assert!(!after.is_empty() && after.is_subset(&before), "before: {before:#?}\nafter: {after:#?}");
    before.difference(&after).cloned().collect()
}

fn assert_same_logins(databases: &str, settings: &str, users: &str) {
    assert_eq!(lost_logins(databases, settings, users), [""; 0]);
}

const ALIASES: &str = "a = SERVER dbname=postgres\nb = SERVER dbname=template1 user=bob";

#[test]
fn trust_admits_only_known_users() {
    let users = format!("{USERS}\"bob\" \"\"\n");
    assert_same_logins(ALIASES, "auth_type = trust\nadmin_users = alice, guest", &users);
}

#[test]
fn unlisted_databases_stay_closed() {
    let databases = "postgres = SERVER pool_size=1\na = SERVER dbname=postgres\na = SERVER dbname=template1";
    assert_same_logins(databases, "auth_type = md5\nstats_users = md5_user", USERS);
}

#[test]
fn forced_users_keep_their_passwords() {
    let databases = "a = SERVER dbname=postgres user=password_user password=password_user_secret
        b = SERVER dbname=postgres user=scram_user pool_mode=session connect_query='SELECT ''a'''";
    let users = format!("{USERS}\"guest\" \"guest_secret\"\n");
    assert_same_logins(databases, "auth_type = scram-sha-256\npool_mode = transaction", &users);
}

#[test]
fn wildcard_keeps_its_database_and_user() {
    let databases = "* = SERVER dbname=postgres user=bob\ntemplate1 = SERVER";
    assert_same_logins(databases, "pool_mode = statement", USERS);
}

#[test]
fn plain_passwords_are_not_left_to_the_server() {
    assert_same_logins(ALIASES, "auth_type = plain", USERS);
}

#[test]
fn any_needs_a_forced_user() {
    let lost = lost_logins(ALIASES, "auth_type = any\nadmin_users = alice", "");
    // pgbouncer opens its console to all users.
    assert!(lost.iter().all(|it| it.starts_with("pgbouncer ") && !it.contains("alice")), "{lost:#?}");
}

#[test]
fn rules_apply_only_to_known_users() {
    assert_same_logins(&format!("{ALIASES}\n* = SERVER dbname=postgres"), "auth_type = hba", USERS);
}

#[test]
fn auth_query_runs_in_an_alias() {
    let settings = "auth_user = postgres\nauth_dbname = a\nadmin_users = md5_user
        auth_query = SELECT usename, passwd FROM pg_shadow WHERE usename = $1 AND usename <> 'password_user'";
    assert_same_logins(ALIASES, settings, "\"postgres\" \"\"\n");
}

#[test]
fn auth_user_of_one_database_opens_no_other() {
    let databases = "all = SERVER dbname=postgres auth_user=postgres\n* = SERVER dbname=template1";
    let users = "\"postgres\" \"postgres_secret\"\n\"password_user\" \"\"\n";
    assert_same_logins(databases, "admin_users = md5_user", users);
}

#[test]
fn each_server_gets_only_its_names() {
    let databases = format!("{ALIASES}\n* = OTHER dbname=postgres user=alice\npostgres = STANDBY");
    assert_same_logins(&databases, "admin_users = alice\nsyslog = 1", USERS);
}

#[test]
fn each_name_keeps_its_auth_user() {
    // pgbouncer remembers a user of one database for `trust` in others, so the name without lookups is tried first.
    let databases = "a = SERVER dbname=postgres\nb = SERVER dbname=postgres auth_user=bob
        postgres = SERVER auth_user=postgres\ntemplate1 = STANDBY dbname=postgres auth_user=postgres";
    let settings = "auth_type = hba
        auth_query = SELECT $1::text, $1 || '_secret' WHERE ($1 = 'md5_user') = (current_user = 'postgres')";
    assert_same_logins(databases, settings, "\"postgres\" \"x\"\n\"bob\" \"x\"\n");
}

#[test]
fn encoding_and_application_name_equal_those_of_pgbouncer() {
    let text = format!(
        "[databases]\na = host=127.0.0.1 port={} dbname=postgres user=bob client_encoding=latin-1 connect_query='SET a.b = 1'
        [pgbouncer]\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 1\napplication_name_add_host = 1",
        shared().primary().port
    );
    let bouncer = Pgbouncer::start(&tools::installed("peers/bin/pgbouncer"), &text, &[]);
    let migrated = Running::after_migration(&bouncer.ini);
    let long_name = "n".repeat(55);
    let options: [&[_]; 4] = [
        &[],
        &[("client_encoding", "UTF8"), ("application_name", "shop")],
        &[("options", "-c client_encoding=LATIN2")],
        &[("application_name", long_name.as_str())],
    ];
    let sql = "SELECT concat_ws('|', pg_client_encoding(), current_setting('a.b'), current_setting('application_name'))";
    let [before, after] = [bouncer.port, migrated.target.port].map(|port| {
        let target = ConnectTarget { port, ..migrated.target.with_database("a") };
        let mut clients = options.map(|options| Client::try_connect(&target, options).unwrap());
        clients[0].run(&["SET client_encoding = WIN1252", "RESET client_encoding"]);
        clients.map(|mut client| client.query_value(sql).replace(&client.local_port().to_string(), "PORT"))
    });
    assert_eq!(after, before);
}

#[test]
fn users_below_a_hash_line_stay_unknown() {
    assert_same_logins(
        ALIASES,
        "auth_type = md5",
        &USERS.replace("\"md5_user\"", "# former staff\n\"md5_user\""),
    );
}

#[test]
fn lifetime_of_zero_gives_each_session_a_new_connection() {
    // Session mode never keeps a connection to the database postgres.
    let text = format!(
        "[databases]\na = host=127.0.0.1 port={} dbname={} user=bob
        [pgbouncer]\nauth_type = any\ndefault_pool_size = 1\nserver_lifetime = 0",
        shared().primary().port,
        shared().database("used_once")
    );
    let bouncer = Pgbouncer::start(&tools::installed("peers/bin/pgbouncer"), &text, &[]);
    let migrated = Running::after_migration(&bouncer.ini);
    for port in [bouncer.port, migrated.target.port] {
        let backends = [(); 3].map(|()| {
            let mut client = Client::connect(&ConnectTarget { port, ..migrated.target.with_database("a") });
            let pid = client.query_value("SELECT pid FROM pg_stat_activity WHERE pid = pg_backend_pid()");
            client.terminate();
            pid
        });
        assert_eq!(BTreeSet::from(backends).len(), 3, "{port}");
    }
}

#[test]
fn unknown_admin_stays_out_of_the_console() {
    assert_same_logins(
        "a = SERVER dbname=postgres user=bob",
        "auth_type = trust\nadmin_users = postgres",
        "\"guest\" \"\"\n",
    );
}

#[test]
fn ignored_startup_parameters_equal_those_of_pgbouncer() {
    let line = r"-c work_mem=7MB -c search_path=a,\ b --TimeZone=Asia/Tokyo -clock_timeout=5s";
    let sql = "SELECT string_agg(current_setting(name), '|') FROM unnest(ARRAY['work_mem', 'search_path', 'TimeZone', \
        'lock_timeout', 'extra_float_digits', 'application_name']) name";
    for settings in [
        "extra_float_digits,options",
        "extra_float_digits, options search_path\ntrack_extra_parameters = Work_mem",
        "extra_float_digits,work_mem,lock_timeout,application_name,timezone",
    ] {
        let text = format!(
            "[databases]\na = host=127.0.0.1 port={} dbname=postgres user=bob
            [pgbouncer]\nauth_type = any\npool_mode = transaction\nignore_startup_parameters = {settings}",
            shared().primary().port
        );
        let bouncer = Pgbouncer::start(&tools::installed("peers/bin/pgbouncer"), &text, &[]);
        let migrated = Running::after_migration(&bouncer.ini);
        let [before, after] = [bouncer.port, migrated.target.port].map(|port| {
            let target = ConnectTarget { port, ..migrated.target.with_database("a") };
            let options = [("options", line), ("extra_float_digits", "0"), ("application_name", "shop")];
            Client::try_connect(&target, &options).unwrap().query_value(sql)
        });
        assert_eq!(after, before, "{settings}");
    }
}
