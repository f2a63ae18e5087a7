//! A client has the rights and settings of a direct login at the same time, whatever changes before and after it.

use std::time::Duration;

use crate::harness::balancer::Conf;
use crate::harness::client::assert_closed;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, shared, wait};

const MODES: [&str; 3] = ["session", "transaction", "statement"];

/// `login_cache_ttl` of the tests, and a little more.
const EXPIRED: Duration = Duration::from_millis(1200);

const SETTINGS: &str = "SELECT concat_ws('|', current_user, (SELECT string_agg(coalesce(current_setting(name, true), ''), '|') FROM
    unnest('{app.tenant,search_path,work_mem,timezone,datestyle,statement_timeout,default_transaction_isolation,
    default_transaction_read_only,log_min_duration_statement,row_security}'::text[]) name))";

/// The state before, the change, and whether old clients can keep all on new connections. `@` is the role, `@_g` a group.
type Case = (&'static str, &'static str, bool);

fn start(cluster: &Cluster) -> [Balancer; 3] {
    MODES.map(|mode| {
        let conf = Conf::of(cluster)
            .without_node(2)
            .set("pool_mode", mode)
            .set("login_cache_ttl", "1")
            .set("pgbouncer_admin_users", "'postgres'");
        Balancer::start(if cluster.standbys().is_empty() { conf.without_node(1) } else { conf })
    })
}

/// Returns settings and rights, on the primary and wherever reads go.
fn describe(client: &mut Client) -> Vec<String> {
    let on_primary = format!("/*NO LOAD BALANCE*/ {SETTINGS}");
    let answer = |sql| {
        let reply = client.query(sql);
        reply.error().map_or_else(|| reply.value().unwrap_or_default(), |error| error.code)
    };
    ["RESET ALL", &on_primary, SETTINGS, "TABLE public.secret", "DELETE FROM public.open"]
        .map(answer)
        .to_vec()
}

fn describe_new(target: &ConnectTarget) -> Vec<String> {
    let mut client = Client::connect(target);
    let mut found = describe(&mut client);
    found.extend(client.query("SET SESSION AUTHORIZATION alice").error().map(|error| error.code));
    client.terminate();
    found
}

fn assert_like_direct(cluster: &Cluster, cases: &[Case]) {
    let (balancers, database) = (start(cluster), cluster.database("defaults"));
    cluster.prepare(&database, "CREATE TABLE secret (); CREATE TABLE open (); GRANT ALL ON open TO PUBLIC");
    for (number, (before, change, is_restorable)) in cases.iter().enumerate() {
        let name = format!("{database}_{number}");
        let run = |sql: &str| {
            let sql = sql.replace('@', &name).replace("HERE", &database);
            sql.split("; ").filter(|it| !it.is_empty()).for_each(|it| cluster.prepare(&database, it));
        };
        run("CREATE ROLE @_g; CREATE ROLE @ LOGIN IN ROLE @_g; GRANT SELECT ON public.secret TO @_g");
        run(before);
        let direct = cluster.target(0, &database).with_user(&name);
        let targets = balancers.each_ref().map(|it| it.target(&database).with_user(&name));
        let (mut old_direct, mut old) = (Client::connect(&direct), targets.each_ref().map(Client::connect));
        for (client, target) in old.iter_mut().zip(&targets) {
            assert_eq!(describe(client), describe(&mut old_direct), "{before}");
            describe_new(target);
        }
        run(change);
        wait::hold(EXPIRED);
        let expected = describe_new(&direct);
        // Twice, since there are two workers.
        for (target, mode) in targets.iter().zip(MODES).cycle().take(2 * MODES.len()) {
            assert_eq!(describe_new(target), expected, "new client, {mode}: {change}");
        }
        let reconnect =
            || balancers.iter().for_each(|it| Client::connect(&it.target("pgbouncer")).run(&["RECONNECT"]));
        reconnect();
        for (client, mode) in old.iter_mut().zip(MODES) {
            if before.contains("SET role") && change.contains("REVOKE") {
                // The session must not continue as another role.
                assert_closed(client.try_query("DELETE FROM public.open"));
                continue;
            }
            let found = describe(client);
            assert!(
                !is_restorable || found == describe(&mut old_direct),
                "old client, {mode}: {change}: {found:?}"
            );
        }
        reconnect();
    }
}

#[test]
fn changes_of_a_role_reach_new_clients_only() {
    assert_like_direct(
        shared(),
        &[
            ("ALTER ROLE @ SUPERUSER", "ALTER ROLE @ NOSUPERUSER", true),
            ("ALTER ROLE @ SET role = @_g", "ALTER ROLE @ RESET role; REVOKE @_g FROM @", false),
            (
                "ALTER ROLE @ SET app.tenant = 'a'",
                "ALTER ROLE @ SET app.tenant = 'b'; ALTER ROLE @ SET timezone = 'Asia/Tokyo'",
                true,
            ),
            ("", "DROP ROLE @; CREATE ROLE @ LOGIN", false),
        ],
    );
}

mod hosts {
    use super::*;
    use crate::harness::replay::Replay;

    #[test]
    fn stricter_level_of_the_server_loses_no_update() {
        let cluster = Cluster::without_standbys();
        let balancer = Balancer::start(Conf::of(&cluster).set("num_init_children", "1"));
        cluster.prepare("postgres", "CREATE TABLE t AS SELECT 1 AS n");
        let mut old = Client::connect(&balancer.target("postgres"));
        old.run(&["BEGIN", "TABLE t", "COMMIT"]);
        wait::hold(Duration::from_secs(2));
        cluster.on_primary("postgres", "ALTER SYSTEM SET default_transaction_isolation = 'repeatable read'");
        cluster.on_primary("postgres", "SELECT pg_reload_conf()");
        let is_refused = |client: &mut Client| {
            client.run(&["BEGIN", "TABLE t"]);
            cluster.on_primary("postgres", "UPDATE t SET n = n + 1");
            let error = client.query("UPDATE t SET n = 0").error();
            client.run(&["ROLLBACK"]);
            error.is_some_and(|error| error.code == "40001")
        };
        wait::until_true("the next check of the server", || is_refused(&mut old));
        assert!(is_refused(&mut Client::connect(&balancer.target("postgres"))));
    }

    #[test]
    fn lagging_standby_gives_a_new_client_the_new_defaults() {
        let cluster = Cluster::private_with_standbys(None, 1);
        cluster.prepare("postgres", "ALTER ROLE alice SET app.tenant = 'a'");
        let balancer = Balancer::start(Conf::of(&cluster).set("backend_weight0", "0").with_fixed_read_node());
        Replay::of(&cluster).pause();
        cluster.on_primary("postgres", "ALTER ROLE alice SET app.tenant = 'b'");
        let mut client = Client::connect(&balancer.target("postgres").with_user("alice"));
        let found = client.query_value("SELECT current_setting('app.tenant') || inet_server_port()");
        assert_eq!(found, format!("b{}", cluster.nodes[1].port));
    }
}

mod long {
    use super::*;

    #[test]
    fn further_changes_of_roles_and_databases_are_like_direct() {
        assert_like_direct(
            &Cluster::private_with_version(Some(18)),
            &[
                ("", "ALTER ROLE @ SUPERUSER", true),
                ("", "ALTER ROLE @ SET role = @_g", true),
                ("ALTER ROLE @ SET role = @_g", "ALTER ROLE @ RESET role", true),
                ("ALTER ROLE @ SET role = @_g", "REVOKE @_g FROM @", false),
                ("", "REVOKE @_g FROM @", true),
                ("", "ALTER ROLE @ BYPASSRLS; ALTER ROLE @ SET row_security = off", true),
                ("ALTER ROLE @ SET app.tenant = 'ä=1'", "ALTER ROLE @ RESET ALL", true),
                (
                    "ALTER ROLE @ SET app.tenant = 'a'",
                    "ALTER ROLE @ IN DATABASE HERE SET app.tenant = 'b'",
                    true,
                ),
                ("", "ALTER ROLE @ SET search_path = a, \"B\"", true),
                ("", "ALTER ROLE @ SET default_transaction_read_only = on", true),
                ("", "ALTER ROLE @ SET default_transaction_isolation = serializable", true),
                ("", "ALTER ROLE @ SET log_min_duration_statement = 5000", false),
                ("", "ALTER ROLE @ RENAME TO @_old; CREATE ROLE @ LOGIN", false),
                ("", "ALTER DATABASE HERE SET work_mem = '7MB'", true),
                ("", "ALTER DATABASE HERE RESET ALL", true),
                ("", "ALTER ROLE ALL SET statement_timeout = '1min'", true),
            ],
        );
    }

    #[test]
    fn changes_of_the_server_are_like_direct() {
        assert_like_direct(
            &Cluster::without_standbys(),
            &[
                ("", "ALTER SYSTEM SET datestyle = German; SELECT pg_reload_conf()", true),
                ("", "ALTER SYSTEM SET search_path = a; SELECT pg_reload_conf()", true),
                ("", "ALTER ROLE @ SET search_path = b", true),
                (
                    "",
                    "ALTER SYSTEM SET default_transaction_isolation = 'repeatable read'; SELECT pg_reload_conf()",
                    true,
                ),
            ],
        );
    }
}
