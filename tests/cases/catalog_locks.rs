//! Locks on the catalog: pgbalancer's own catalog queries leave none in an idle transaction.

use super::fixture::{Fixture, reads_on_node_1};

/// Counts locks of other sessions on catalog tables in the current database. The catalog process pauses between its queries.
const CATALOG_LOCKS: &str = "SELECT count(*) FROM pg_locks JOIN pg_database d ON d.oid = database
    WHERE datname = current_database() AND relation < 16384 AND pid <> pg_backend_pid()
    AND pid IN (SELECT pid FROM pg_stat_activity WHERE state LIKE 'idle in transaction%' AND application_name <> 'pgbalancer catalog')";

#[test]
fn idle_transaction_holds_no_catalog_locks() {
    for pool_mode in ["session", "transaction"] {
        let fixture = Fixture::new("catalog_locks", |conf| {
            reads_on_node_1(conf).set("pool_mode", &format!("'{pool_mode}'"))
        });
        fixture.cluster.prepare(
            &fixture.database,
            "CREATE FUNCTION one() RETURNS int LANGUAGE sql STABLE AS 'SELECT 1';
             CREATE FUNCTION two() RETURNS int LANGUAGE sql AS 'SELECT 2'; CREATE TABLE u (n int)",
        );
        let locks = || {
            let on = |node| fixture.cluster.on_node(node, &fixture.database, CATALOG_LOCKS);
            [on(0), on(1)]
        };
        let mut client = fixture.client();
        for begin in ["BEGIN", "BEGIN ISOLATION LEVEL REPEATABLE READ"] {
            client.query(begin).succeeded();
            client.query("SELECT n FROM u").succeeded();
            assert_eq!(locks(), ["0", "0"], "{pool_mode}, {begin}");
            assert_eq!(client.query_value("SELECT one()"), "1");
            assert_eq!(client.extended("SELECT two()", &[]).succeeded().value().as_deref(), Some("2"));
            assert_eq!(locks(), ["0", "0"], "{pool_mode}, {begin}");
            assert_eq!(client.query("COMMIT").succeeded().tags(), ["COMMIT"]);
            // The next transaction queries the catalog again.
            client.query("CREATE TABLE other (n int); DROP TABLE other").succeeded();
        }
    }
}
