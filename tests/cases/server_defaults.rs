//! A session reads, computes and writes values as on the primary, although the servers have different configurations.

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, shared_with_tls, wait};

/// Values that depend on many of the parameters.
const VALUES: &str = r"concat_ws('|', timestamptz '2026-01-01 20:00+00'::date, date '01/02/2026', interval '1 day 2:00', 0.1::float8 / 3,
    '\x41'::bytea, ('{NULL}'::text[])[1] IS NULL, 1 = NULL, to_tsvector('the cats'), quote_ident('a'), current_setting('search_path'),
    coalesce(current_setting('pg_trgm.similarity_threshold', true), '0.3'), current_setting('transaction_isolation'))";

/// Returns the node that has served a read, and its `VALUES`.
fn read(cluster: &Cluster, client: &mut Client) -> (usize, String) {
    let found = client.query_value(&format!("SELECT inet_server_port() || ' ' || {VALUES}"));
    let (port, values) = found.split_once(' ').unwrap();
    (cluster.node_of_port(port), values.to_owned())
}

fn values_on_primary(client: &mut Client) -> String {
    client.query_value(&format!("/*NO LOAD BALANCE*/ SELECT {VALUES}"))
}

/// Returns the recommended profile and the defaults of pgpool-II, each with all reads on node 1.
fn confs(cluster: &Cluster) -> [Conf; 2] {
    [Conf::of(cluster).with_weighted_reads().with_fixed_read_node(), Conf::drop_in(cluster)]
        .map(|conf| conf.without_node(2).set("backend_weight0", "0").set("delay_threshold_by_time", "0"))
}

#[test]
fn standby_with_other_defaults_answers_like_the_primary() {
    let cluster = shared_with_tls();
    let database = cluster.database("server_defaults");
    let of_primary =
        "'-c timezone=Asia/Tokyo -c datestyle=SQL,DMY -c intervalstyle=iso_8601 -c extra_float_digits=-3'";
    let of_standby = "'-c bytea_output=escape -c array_nulls=off -c transform_null_equals=on -c quote_all_identifiers=on \
        -c default_text_search_config=simple -c search_path=other -c pg_trgm.similarity_threshold=0.9 -c work_mem=7MB'";
    let [recommended, pgpool] = confs(cluster);
    for conf in [recommended.with_8_workers().set("default_pool_size", "2"), pgpool] {
        let conf = conf
            .with_server_tls(true)
            .set("backend_options0", of_primary)
            .set("backend_options1", of_standby);
        let balancer = Balancer::start(conf);
        // JDBC sends only the format of dates, and takes the order from the server.
        for options in [&[][..], &[("DateStyle", "ISO"), ("TimeZone", "America/Lima")]] {
            let connect = |_| Client::try_connect(&balancer.target(&database), options).unwrap();
            for mut client in balancer.clients_of_workers(3, connect) {
                let expected = (1, values_on_primary(&mut client));
                for change in ["SET timezone = 'UTC'; RESET timezone", "RESET ALL", "DISCARD ALL"] {
                    assert_eq!(read(cluster, &mut client), expected);
                    client.run(&[change]);
                }
                assert_eq!(read(cluster, &mut client), expected);
                assert_eq!(client.query_value("SELECT current_setting('work_mem')"), "7MB");
                client.terminate();
            }
        }
    }
}

mod hosts {
    use std::fs;

    use super::*;
    use crate::cases::bctl_doctor::run_with;

    /// Changes defaults of one server, and waits until its new processes have them.
    fn configure(cluster: &Cluster, node: usize, settings: &[&str]) {
        let on_node = |sql: &str| cluster.on_node(node, "postgres", sql);
        let before = on_node("SELECT pg_conf_load_time()");
        settings.iter().for_each(|setting| drop(on_node(&format!("ALTER SYSTEM SET {setting}"))));
        on_node("SELECT pg_reload_conf()");
        wait::until_true("the reload", || on_node("SELECT pg_conf_load_time()") != before);
    }

    fn direct_values(cluster: &Cluster, node: usize) -> String {
        cluster.on_node(node, "postgres", &format!("SELECT {VALUES}"))
    }

    /// Returns how often the standby has let `alice` in.
    fn logins_of_alice(cluster: &Cluster) -> usize {
        cluster.nodes[1].log.text().matches("connection authorized: user=alice").count()
    }

    #[test]
    fn session_follows_reloads_of_the_primary_only() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let balancers = confs(&cluster).map(Balancer::start);
        let connect = || balancers.each_ref().map(|it| Client::connect(&it.target("postgres")));
        let mut clients = Vec::from(connect());
        for (node, setting) in [
            (0, "timezone = 'Asia/Tokyo'"),
            (1, "bytea_output = escape"),
            (0, "search_path = a, \"B c\""),
            (1, "timezone = 'Asia/Tokyo'"),
            (0, "timezone = 'UTC'"),
        ] {
            clients.iter_mut().for_each(|client| drop(read(&cluster, client)));
            configure(&cluster, node, &[setting]);
            let expected = direct_values(&cluster, 0);
            clients.extend(connect());
            for client in &mut clients {
                wait::until_equal((1, expected.clone()), || read(&cluster, client));
                assert_eq!(values_on_primary(client), expected, "{setting}");
            }
        }
    }

    #[test]
    fn session_keeps_its_values_after_a_failover() {
        let cluster = Cluster::private_with_standbys(None, 1);
        configure(&cluster, 0, &["DateStyle = 'SQL, DMY'", "default_transaction_isolation = serializable"]);
        cluster.prepare("postgres", "CREATE TABLE days (day date)");
        let balancers = confs(&cluster).map(|conf| {
            Balancer::start(conf.set("health_check_period", "1").set("health_check_max_retries", "0"))
        });
        let connect = || balancers.each_ref().map(|it| Client::connect(&it.target("postgres")));
        let mut clients = connect();
        // The new primary still has the value that this reload replaces.
        configure(&cluster, 0, &["timezone = 'Asia/Tokyo'"]);
        let expected = direct_values(&cluster, 0);
        for (client, balancer) in clients.iter_mut().zip(&balancers) {
            wait::until_equal(expected.clone(), || values_on_primary(client));
            wait::until_equal("Asia/Tokyo".to_owned(), || {
                let client = Client::try_connect(&balancer.target("postgres"), &[]);
                client.unwrap().parameters["TimeZone"].clone()
            });
        }

        cluster.nodes[0].kill();
        cluster.nodes[1].promote();
        balancers.iter().for_each(|it| it.wait_log("set new primary node: 1"));
        for (mut old, mut new) in clients.into_iter().zip(connect()) {
            assert_eq!(read(&cluster, &mut new), (1, direct_values(&cluster, 1)));
            assert_eq!(read(&cluster, &mut old), (1, expected.clone()));
            let insert = "INSERT INTO days VALUES ('01/02/2026') RETURNING to_char(day, 'Mon')";
            assert_eq!([&mut old, &mut new].map(|client| client.query_value(insert)), ["Feb", "Jan"]);
        }
    }

    #[test]
    fn only_a_difference_costs_logins_and_doctor_names_it() {
        let cluster = Cluster::private_with_standbys(None, 1);
        configure(&cluster, 1, &["log_connections = on", "work_mem = '7MB'"]);
        cluster.prepare("postgres", "CREATE DATABASE shop");
        // This does not exist in `shop`. A server accepts that in its configuration, but not from a client, so the standby refuses it.
        cluster.prepare("postgres", "CREATE TEXT SEARCH CONFIGURATION missing (COPY = simple)");
        for (setting, node, logins, problem) in [
            ("random_page_cost = 2", 1, 1, None),
            ("timezone = 'Asia/Tokyo'", 1, 2, Some("but 'Asia/Tokyo' on node 0")),
            ("default_text_search_config = 'public.missing'", 0, 2, Some("default_text_search_config is")),
        ] {
            configure(&cluster, 0, &[setting]);
            let [recommended, _] = confs(&cluster);
            let balancer = Balancer::start(recommended.set("num_init_children", "1"));
            let before = logins_of_alice(&cluster);
            for _ in 0..5 {
                let mut client = Client::connect(&balancer.target("shop").with_user("alice"));
                assert_eq!(cluster.node_of_port(&client.query_value("SELECT inet_server_port()")), node);
                client.terminate();
            }
            assert_eq!(logins_of_alice(&cluster) - before, logins, "{setting}");
            let (_, mut problems) = run_with(&balancer.conf_path(), &[]);
            problems.retain(|(text, _)| text.contains("on node 0: "));
            match problem {
                Some(part) => assert!(problems.iter().any(|(text, _)| text.contains(part)), "{problems:?}"),
                None => assert_eq!(problems, []),
            }
        }
    }

    /// Returns the nodes that serve a read with this condition: as a simple query, with a Bind, as an EXECUTE, and in a transaction.
    fn nodes_of(cluster: &Cluster, client: &mut Client, condition: &str) -> [usize; 4] {
        let sql = format!("SELECT inet_server_port() WHERE {condition}");
        let simple = client.query_value(&sql);
        let bound = client.extended(&sql, &[]).succeeded().value().unwrap();
        client.run(&[&format!("PREPARE p AS {sql}")]);
        let executed = client.query_value("EXECUTE p");
        client.run(&["DEALLOCATE p", "BEGIN READ ONLY", "SELECT 1"]);
        let later = client.query_value(&sql);
        client.run(&["COMMIT"]);
        [simple, bound, executed, later].map(|port| cluster.node_of_port(&port))
    }

    fn assert_doctor_finds(balancer: &Balancer, part: &str) {
        let (_, problems) = run_with(&balancer.conf_path(), &[]);
        assert!(problems.iter().any(|(text, _)| text.contains(part)), "{problems:?}");
    }

    #[test]
    fn read_of_the_time_avoids_a_standby_with_another_clock() {
        let cluster = Cluster::private();
        cluster.nodes[1].restart_with_clock("-60s");
        cluster.prepare(
            "postgres",
            "CREATE TABLE posts AS SELECT now() AS published;
             CREATE VIEW visible AS SELECT * FROM posts WHERE published <= CURRENT_TIMESTAMP;
             CREATE FUNCTION moment() RETURNS timestamptz STABLE LANGUAGE sql AS 'SELECT statement_timestamp()'",
        );
        let visible = "EXISTS (TABLE visible)";
        for conf in confs(&cluster) {
            let balancer = Balancer::start(conf);
            let mut client = Client::connect(&balancer.target("postgres"));
            wait::until_equal([1; 4], || nodes_of(&cluster, &mut client, "(TABLE posts)::date IS NOT NULL"));
            for condition in [
                visible,
                "(TABLE posts) <= now()",
                "(TABLE posts) <= moment()",
                "(TABLE posts) <= 'tomorrow'",
            ] {
                assert_eq!(nodes_of(&cluster, &mut client, condition), [0; 4], "{condition}");
            }
            let bound = client.extended("SELECT count(*) FROM posts WHERE published <= $1", &["now"]);
            assert_eq!(bound.succeeded().value().unwrap(), "1");
            client.run(&["BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ", "TABLE posts"]);
            assert_eq!(client.query_value("SELECT count(*) FROM visible"), "1");
            assert_doctor_finds(&balancer, " s behind that of node 0");
        }

        // A standby with the right time takes these reads.
        let balancer = Balancer::start(Conf::of(&cluster).with_weighted_reads().weights([0, 1000, 1]));
        let mut client = Client::connect(&balancer.target("postgres"));
        let sql = format!("SELECT inet_server_port() WHERE {visible}");
        wait::until_equal(2, || cluster.node_of_port(&client.query_value(&sql)));
    }

    #[test]
    fn read_of_a_custom_setting_avoids_a_standby_that_differs() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let set_vat = |node, value: &str| {
            // ALTER SYSTEM accepts only the custom settings that its session knows.
            let alter = format!("ALTER SYSTEM SET shop.vat = {value}");
            Client::connect(&cluster.target(node, "postgres")).run(&["SET shop.vat = 0", &alter]);
            configure(&cluster, node, &[]);
        };
        cluster.prepare("postgres", "CREATE DATABASE shop");
        cluster.prepare(
            "shop",
            "CREATE VIEW price AS SELECT 100 + current_setting('shop.vat')::int AS gross;
             CREATE FUNCTION vat() RETURNS int STABLE LANGUAGE sql AS $$SELECT current_setting('shop.vat')::int$$;
             CREATE VIEW region AS SELECT current_setting('shop.region', true) AS name",
        );
        set_vat(1, "7");
        for conf in confs(&cluster) {
            set_vat(0, "19");
            let balancer = Balancer::start(conf);
            let mut client = Client::connect(&balancer.target("shop"));
            // The first read comes before the servers have been compared.
            assert_eq!(client.query_value("TABLE price"), "119");
            wait::until_equal([1; 4], || nodes_of(&cluster, &mut client, "(TABLE region) IS NULL"));
            for condition in ["(TABLE price) = 119", "vat() = 19", "current_setting('shop.vat') = '19'"] {
                assert_eq!(nodes_of(&cluster, &mut client, condition), [0; 4], "{condition}");
            }
            assert_eq!(client.query_value("SHOW shop.vat"), "19");
            let explained = client.query("PGPOOL EXPLAIN ROUTE SELECT * FROM price").succeeded();
            assert_eq!(explained.column("rule"), ["standby_differs"]);
            assert_doctor_finds(&balancer, "shop.vat has another value than on node 0");

            set_vat(0, "7");
            wait::until_equal([1; 4], || nodes_of(&cluster, &mut client, "vat() > 0"));
        }
    }

    #[test]
    fn read_without_its_library_is_repeated_on_the_primary() {
        let cluster = Cluster::private_with_standbys(None, 1);
        // A relative path begins in the data directory, so only the primary finds the library.
        let directory =
            cluster.on_primary("postgres", "SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'");
        let mut files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        let library = files.find(|path| path.file_stem().is_some_and(|it| it == "fuzzystrmatch")).unwrap();
        fs::copy(library, cluster.primary().data().join("sounds")).unwrap();
        cluster.prepare(
            "postgres",
            "CREATE FUNCTION sound(text) RETURNS text IMMUTABLE STRICT LANGUAGE c AS './sounds', 'soundex';
             CREATE TABLE names AS SELECT 'Anne' AS name",
        );
        let sql = "SELECT sound(name) FROM names";
        for conf in confs(&cluster) {
            let balancer = Balancer::start(conf);
            let mut client = Client::connect(&balancer.target("postgres"));
            assert_eq!(read(&cluster, &mut client).0, 1);
            // Frequent reads are prepared.
            for _ in 0..30 {
                assert_eq!(client.query_value(sql), "A500");
                assert_eq!(client.extended(sql, &[]).succeeded().value().unwrap(), "A500");
            }
            for begin in ["BEGIN READ ONLY", "BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ"] {
                client.run(&[begin, sql, "COMMIT"]);
            }
            client.parse("named", sql).describe('S', "named").sync().send().read_until_ready().succeeded();
            client
                .bind("", "named", &[])
                .execute("", 0)
                .sync()
                .bind("", "named", &[])
                .execute("", 0)
                .sync()
                .send();
            for _ in 0..2 {
                assert_eq!(client.read_until_ready().succeeded().value().unwrap(), "A500");
            }
            assert_eq!(read(&cluster, &mut client).0, 1);
        }
    }
}
