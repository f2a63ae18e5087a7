//! A session starts with what a direct login would get: the work of login triggers, and the newest defaults.

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, shared};

const MODES: [&str; 2] = ["session", "transaction"];

fn conf(cluster: &Cluster, mode: &str) -> Conf {
    Conf::of(cluster).set("pool_mode", mode).set("login_cache_ttl", "600")
}

/// Runs a session, and returns the value of its last query.
fn visit(target: &ConnectTarget, statements: &[&str], query: &str) -> String {
    let mut client = Client::connect(target);
    client.run(statements);
    let value = client.query_value(query);
    client.terminate();
    value
}

#[test]
fn changed_defaults_apply_to_the_next_login() {
    for mode in MODES {
        let database = shared().database(&format!("next_login_{mode}"));
        let alter = format!("ALTER DATABASE {database} SET app.mode");
        shared().prepare(
            &database,
            &format!(
                "{alter} = 0; CREATE FUNCTION dynamic(n int) RETURNS void LANGUAGE plpgsql
                AS $$BEGIN EXECUTE '{alter} = ' || n; END$$;
                CREATE FUNCTION fixed() RETURNS void LANGUAGE sql AS '{alter} = 3'"
            ),
        );
        let balancer = Balancer::start(conf(shared(), mode));
        let target = balancer.target(&database);
        let expect = |value: &str| {
            for _ in 0..4 {
                assert_eq!(visit(&target, &[], "SHOW app.mode"), value, "{mode}");
            }
        };
        let mut elsewhere = Client::connect(&balancer.target("postgres"));
        elsewhere.run(&["BEGIN", &format!("{alter} = 1")]);
        expect("0");
        elsewhere.run(&["COMMIT"]);
        expect("1");
        let mut admin = Client::connect(&target);
        for (sql, value) in [("dynamic(2)", "2"), ("fixed()", "3"), ("dynamic(2)", "2"), ("fixed()", "3")] {
            admin.run(&[&format!("SELECT {sql}")]);
            expect(value);
        }
    }
}

#[test]
fn time_zone_of_a_database_is_only_a_default() {
    let conf = Conf::of(shared())
        .set("database_name0", "'*'")
        .set("database_connect_query0", "\"SET datestyle = 'ISO, DMY'; SET timezone = 'Asia/Tokyo'\"");
    let balancer = Balancer::start(conf);
    let target = balancer.target(&shared().database("default_zone"));
    let both = "SELECT current_setting('datestyle') || ' ' || current_setting('timezone')";
    assert_eq!(visit(&target, &["DISCARD ALL"], both), "ISO, DMY Asia/Tokyo");
    for option in [("DateStyle", "ISO"), ("options", "-c datestyle=ISO")] {
        assert_eq!(Client::try_connect(&target, &[option]).unwrap().query_value(both), "ISO, DMY Asia/Tokyo");
    }
    for option in [("TimeZone", "UTC"), ("options", "-ctimezone=UTC")] {
        assert_eq!(Client::try_connect(&target, &[option]).unwrap().query_value(both), "ISO, DMY UTC");
    }
}

#[test]
fn login_for_logical_replication_causes_no_error() {
    let balancer = Balancer::start(Conf::of(shared()));
    let target = balancer.target(&shared().database("logical_login"));
    Client::try_connect(&target, &[("replication", "database")]).unwrap().run(&["IDENTIFY_SYSTEM"]);
    assert!(!balancer.log_contains("syntax error"));
}

mod hosts {
    use super::*;
    use crate::harness::replay::Replay;
    use crate::harness::{process, wait};

    /// `post_auth_delay` holds a login after the server has applied the defaults, and before pgbalancer asks for them.
    #[test]
    fn default_that_a_standby_replays_during_a_login_applies() {
        let cluster = Cluster::private();
        let database = cluster.database("replayed_default");
        let alter = format!("ALTER DATABASE {database} SET app.mode");
        cluster.prepare(&database, &format!("{alter} = 'old'"));
        let mut replay = Replay::of(&cluster);
        replay.catch_up();
        replay.pause();
        let balancer = Balancer::start(Conf::of(&cluster).with_fixed_read_node().weights([0, 1, 0]));
        balancer.wait_roles();
        Client::connect(&balancer.target("postgres")).run(&[&format!("{alter} = 'new'")]);

        let mut standby = Client::connect(&cluster.target(1, "postgres"));
        let login = format!(
            "SELECT coalesce(max(pid), 0) FROM pg_locks, pg_database d WHERE objid = d.oid AND datname = '{database}'"
        );
        let read = "SELECT current_setting('app.mode') || ' ' || inet_server_port()";
        let mut client =
            Client::try_connect(&balancer.target(&database), &[("post_auth_delay", "2")]).unwrap();
        client.simple(read).send();
        wait::until_true("the delay of the login", || {
            // If the catalog takes too long to load, the primary answers, and no login to the standby has begun.
            if client.has_unread_data() {
                let answer = client.read_until_ready().succeeded().value();
                assert_eq!(answer, Some(format!("new {}", cluster.nodes[0].port)));
                client.simple(read).send();
            }
            let pid = standby.query_value(&login).parse().unwrap();
            pid > 0 && process::is_sleeping(pid)
        });
        replay.catch_up();

        client.read_until_ready().succeeded();
        // The primary serves while the login is slow.
        wait::until_true("a read on the standby", || {
            let answer = client.query_value(read);
            assert!(answer.starts_with("new "), "{answer}");
            answer == format!("new {}", cluster.nodes[1].port)
        });
    }
}

mod interop {
    use super::*;

    /// The name of the last setting appears nowhere.
    const FUNCTION: &str = "CREATE FUNCTION enter() RETURNS event_trigger LANGUAGE plpgsql AS $$BEGIN
        IF session_user <> 'alice' OR pg_is_in_recovery() THEN RETURN; END IF;
        SET ROLE pg_monitor; SET search_path = shop; SET work_mem = '7MB';
        PERFORM set_config('app.tenant', 'ä' || coalesce(current_setting('app.wish', true), ''), false);
        PERFORM set_config('app' || '.hidden', 'h', false);
        END$$; GRANT pg_monitor, pg_read_all_data TO alice";
    const TRIGGER: &str = "CREATE EVENT TRIGGER enter ON login EXECUTE FUNCTION enter()";
    const STATE: &str =
        "SELECT concat_ws(' ', current_user, current_setting('search_path'), current_setting('work_mem'),
        nullif(current_setting('app.tenant', true), ''))";
    const ENTERED: &str = "pg_monitor shop 7MB ä";

    #[test]
    fn no_reset_undoes_a_login_trigger() {
        let cluster = Cluster::private_with_standbys(Some(19), 0);
        let database = cluster.database("trigger");
        cluster.prepare(&database, &format!("{FUNCTION}; {TRIGGER}"));
        let direct = cluster.target(0, &database).with_user("alice");
        let state = format!("{STATE} || current_setting('app.hidden')");
        for mode in MODES {
            let balancer = Balancer::start(conf(&cluster, mode).set("default_pool_size", "1"));
            let target = balancer.target(&database).with_user("alice");
            for sql in [
                "SET app.tenant = b",
                "SET ROLE pg_read_all_data",
                "RESET work_mem",
                "RESET ROLE",
                "DISCARD ALL",
                "CREATE TEMP TABLE t ()",
                "DO $$BEGIN EXECUTE 'SELECT ' || 1; END$$",
            ] {
                assert_eq!(visit(&target, &[sql], &state), visit(&direct, &[sql], &state), "{mode}: {sql}");
                assert_eq!(visit(&target, &[], &state), format!("{ENTERED}h"), "{mode}: after {sql}");
            }
            // At a full pool, the sessions of all workers take turns.
            std::thread::scope(|scope| {
                for name in ["work_mem", "app.tenant", "app.hidden", "app.other"] {
                    let sql = format!("SET {name} = 99");
                    let expected = visit(&direct, &[&sql], &state);
                    let (target, state) = (&target, &state);
                    scope.spawn(move || {
                        (0..5).for_each(|_| assert_eq!(visit(target, &[&sql], state), expected))
                    });
                }
            });
            let mut client =
                Client::try_connect(&target, &[("options", "-c app.wish=w -c app.tenant=x")]).unwrap();
            assert_eq!(client.query_value(STATE), format!("{ENTERED}w"), "{mode}");
        }
    }

    #[test]
    fn session_keeps_its_login_on_standbys_and_after_changes() {
        let cluster = Cluster::private_with_standbys(Some(19), 1);
        let database = cluster.database("trigger");
        cluster.prepare(&database, FUNCTION);
        // The user cannot repeat this on the standby.
        cluster.prepare(
            &database,
            "CREATE FUNCTION audit() RETURNS event_trigger SECURITY DEFINER LANGUAGE plpgsql
            AS $$BEGIN IF NOT pg_is_in_recovery() THEN SET log_statement = mod; END IF; END$$",
        );
        let audit = "CREATE EVENT TRIGGER audit ON login EXECUTE FUNCTION audit()";
        let conf = conf(&cluster, "transaction").with_weighted_reads().set("backend_weight0", "0");
        let balancer = Balancer::start(conf.set("default_pool_size", "1"));
        let mut admin = Client::connect(&balancer.target(&database));
        let target = balancer.target(&database).with_user("alice");
        let plain = visit(&target, &[], STATE);
        let mut clients = vec![(Client::connect(&target), plain.as_str())];
        for (sql, state) in [(TRIGGER, ENTERED), ("DROP EVENT TRIGGER enter", &plain), (audit, &plain)] {
            admin.run(&[sql]);
            cluster.catch_up();
            clients.push((Client::connect(&target), state));
            for (client, state) in &mut clients {
                assert_eq!(client.query_value(&format!("/*NO LOAD BALANCE*/ {STATE}")), *state, "{sql}");
                let on_standby = format!("{STATE} || inet_server_port()");
                crate::harness::wait::until_true("a read on the standby", || {
                    let value = client.query_value(&on_standby);
                    value.strip_prefix(*state).expect(&value) == cluster.nodes[1].port.to_string()
                });
            }
        }
    }
}
