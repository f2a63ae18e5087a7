//! Passwords and locks come from the primary, also for clients that never log in to it.

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, ports, shared, tools, wait};

/// Returns the SQLSTATE of a login without a password; empty if it succeeds.
pub(super) fn refusal(target: &ConnectTarget) -> String {
    Client::try_connect(target, &[]).map(Client::terminate).err().map(|error| error.code).unwrap_or_default()
}

/// The name `forced` logs in as bob.
fn conf(cluster: &Cluster) -> Conf {
    Conf::of(cluster)
        .set("login_cache_ttl", "1")
        .set("auth_failure_delay", "0")
        .set("database_name0", "forced")
        .set("database_dbname0", "postgres")
        .set("database_user0", "bob")
        .set("database_name1", "'*'")
}

#[test]
fn nologin_reaches_console_and_forced_user() {
    let role = format!("locked_{}", std::process::id());
    shared().on_primary("postgres", &format!("CREATE ROLE {role} LOGIN VALID UNTIL '2000-01-01'"));
    let balancer =
        Balancer::start(conf(shared()).set("pgbouncer_admin_users", &format!("'{role}, no_role'")));
    let refusals =
        |user: &str| ["pgbouncer", "forced"].map(|name| refusal(&balancer.target(name).with_user(user)));
    assert_eq!([refusals(&role), refusals("no_role")], [["", ""]; 2]);
    shared().on_primary("postgres", &format!("ALTER ROLE {role} NOLOGIN"));
    wait::until_true("the lock", || refusals(&role) == ["28000"; 2]);
    shared().on_primary("postgres", &format!("ALTER ROLE {role} LOGIN"));
    assert_eq!(refusals(&role), ["", ""]);
    shared().on_primary("postgres", &format!("DROP ROLE {role}"));
}

mod hosts {
    use super::*;

    const HBA: &str = "local all all trust\nhost all password_user all password\nhost all scram_user,md5_user all md5\nhost all all all trust\n";

    fn is_admitted(target: &ConnectTarget) -> bool {
        let password = format!("{}_secret", target.user);
        tools::run(tools::psql(target).args(["-c", r"\echo"]).env("PGPASSWORD", password)).ok
    }

    #[test]
    fn lagging_standby_revives_no_role() {
        let (cluster, port) = (Cluster::private_with_standbys(None, 1), ports::free());
        cluster.prepare("postgres", "CREATE ROLE leaver LOGIN");
        let conf = conf(&cluster).set("read_only_port", &port.to_string()).set("read_only_fallback", "off");
        let conf = conf.set("num_init_children", "1").set("auth_query_cache_expiry", "1h");
        let balancer = Balancer::start_with(
            conf.set("pgbouncer_admin_users", "'postgres, alice, scram_user'"),
            &[("pool_hba.conf", HBA)],
        );
        let (reader, console) =
            (ConnectTarget { port, ..balancer.target("postgres") }, balancer.target("pgbouncer"));
        let mut targets = ["scram_user", "md5_user", "password_user", "alice", "leaver"]
            .map(|user| reader.with_user(user))
            .to_vec();
        targets.extend([reader.with_database("forced"), balancer.target("forced").with_user("scram_user")]);
        targets.extend(["scram_user", "alice"].map(|user| console.with_user(user)));
        let admitted = || targets.iter().map(is_admitted).collect::<Vec<_>>();
        assert_eq!(admitted(), [true; 9]);
        cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
        cluster.on_primary(
            "postgres",
            "ALTER ROLE scram_user NOLOGIN; ALTER ROLE md5_user PASSWORD 'new'; ALTER ROLE alice NOLOGIN;
             ALTER ROLE password_user VALID UNTIL '2000-01-01'; DROP ROLE leaver; ALTER ROLE bob NOLOGIN",
        );
        wait::until_equal(vec![false; 9], admitted);
        assert_eq!(refusal(&reader), "");

        cluster.primary().stop();
        assert!(is_admitted(&reader.with_user("scram_user")), "without a primary, the standby decides");
        cluster.standbys()[0].stop();
        assert_eq!([refusal(&console), refusal(&console.with_user("alice"))], ["", "28000"]);
    }
}
