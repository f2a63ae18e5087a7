//! Reads whose rows an extension could change get the plans of their own values.

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, shared};

/// Returns the name of the reason that `PGPOOL EXPLAIN ROUTE` gives.
fn unprepared_reason(client: &mut Client, sql: &str) -> String {
    let reply = client.query(&format!("PGPOOL EXPLAIN ROUTE {sql}")).succeeded();
    reply.column("not_prepared_because")[0].split(':').next().unwrap().to_owned()
}

#[test]
fn unknown_access_methods_and_comparisons_are_unsafe() {
    let cluster = shared();
    let database = cluster.database("extension_plans");
    let balancer = Balancer::start(Conf::of(cluster).set("debug_batches", "on"));
    let mut client = Client::connect(&balancer.target(&database));
    client.run(&["CREATE TABLE t (id int PRIMARY KEY, name text UNIQUE, day int); CREATE TABLE u (id int)"]);
    for (ddl, sql, expected) in [
        (
            "CREATE ACCESS METHOD other TYPE TABLE HANDLER heap_tableam_handler;
            DROP TABLE u; CREATE TABLE u (id int) USING other",
            "SELECT id FROM u",
            "extension",
        ),
        (
            "CREATE FUNCTION same(text, int) RETURNS bool IMMUTABLE LANGUAGE sql AS 'SELECT $1::int = $2';
            CREATE OPERATOR = (LEFTARG = text, RIGHTARG = int, FUNCTION = same)",
            "SELECT id FROM t WHERE name = '5' OFFSET 1",
            "ties",
        ),
        (
            "CREATE ACCESS METHOD near TYPE INDEX HANDLER hashhandler;
            CREATE OPERATOR CLASS near_ops DEFAULT FOR TYPE int USING near AS OPERATOR 1 =, FUNCTION 1 hashint4(int);
            CREATE INDEX ON t USING near (day)",
            "SELECT id FROM t WHERE day > 1",
            "extension",
        ),
    ] {
        assert_ne!(unprepared_reason(&mut client, sql), expected, "{sql}");
        client.run(&[ddl]);
        assert_eq!(unprepared_reason(&mut client, sql), expected, "{sql}");
    }
}

mod interop {
    use super::*;
    use crate::harness::Cluster;

    /// Tenant 0 has five of 5,000 rows, far from all searches. The index returns only rows of the other tenants.
    const SCHEMA: &str = "CREATE EXTENSION vector;
        CREATE TABLE items (id int PRIMARY KEY, tenant int, v vector(3)) WITH (autovacuum_enabled = off);
        INSERT INTO items SELECT n, 1 + n % 3, ARRAY[n % 17, n % 19, n % 23] FROM generate_series(6, 5000) n;
        INSERT INTO items SELECT n, 0, ARRAY[100, 100, 100 + n] FROM generate_series(1, 5) n;
        CREATE INDEX ON items (tenant); ANALYZE items;
        CREATE VIEW distances AS SELECT id, tenant, v <-> '[1,2,3]' AS distance FROM items";

    const SEARCHES: [&str; 4] = [
        "SELECT id FROM items WHERE tenant = $1 ORDER BY v <-> '[1,2,3]', id LIMIT 10",
        "SELECT id FROM items WHERE tenant = $1 ORDER BY v <-> '[1,2,3]' LIMIT 10",
        "SELECT id FROM items WHERE tenant = $1 ORDER BY v <-> '[1,2,3]' LIMIT 10 FOR SHARE",
        "SELECT id FROM distances WHERE tenant = $1 ORDER BY distance LIMIT 10",
    ];

    #[test]
    fn vector_search_finds_all_rows_of_a_small_tenant() {
        let cluster = Cluster::private_with_standbys(Some(18), 0);
        let database = cluster.database("pgvector");
        cluster.prepare(&database, SCHEMA);
        let conf = Conf::of(&cluster).set("debug_batches", "on").set("num_init_children", "1");
        let balancer = Balancer::start(conf.set("default_pool_size", "1"));
        let mut client = Client::connect(&balancer.target(&database));
        assert_ne!(unprepared_reason(&mut client, &SEARCHES[0].replace("$1", "0")), "extension");

        for method in ["hnsw", "ivfflat"] {
            client.run(&["DROP INDEX IF EXISTS nearest"]);
            client.run(&[&format!("CREATE INDEX nearest ON items USING {method} (v vector_l2_ops)")]);
            for sql in SEARCHES {
                client
                    .close('S', "s")
                    .parse("s", sql)
                    .describe('S', "s")
                    .sync()
                    .send()
                    .read_until_ready()
                    .succeeded();
                for tenant in ["1", "2", "3", "1", "2", "3", "0", "0"] {
                    let named =
                        client.bind("", "s", &[tenant]).execute("", 0).sync().send().read_until_ready();
                    let unnamed = client.extended(sql, &[tenant]);
                    let simple = client.query(&sql.replace("$1", tenant));
                    let counts = [named, unnamed, simple].map(|reply| reply.succeeded().rows().len());
                    assert!(tenant != "0" || counts == [5; 3], "{method}, {sql}: {counts:?}");
                }
            }
            assert_eq!(unprepared_reason(&mut client, &SEARCHES[0].replace("$1", "0")), "extension");
            assert_ne!(unprepared_reason(&mut client, "SELECT v FROM items WHERE id = 1"), "extension");
        }
    }
}
