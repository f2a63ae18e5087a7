//! The schema of a grown application (`tests/data/grown`). Its tenants have the schemas `tenant_1`, `tenant_2` …

use super::{Client, Cluster};

const SHARED: &str = include_str!("../data/grown/shared.sql");
const SHARED_ROWS: &str = include_str!("../data/grown/shared_rows.sql");
const TENANT: &str = include_str!("../data/grown/tenant.sql");
const TENANT_ROWS: &str = include_str!("../data/grown/tenant_rows.sql");

fn for_each_tenant(sql: &str, tenants: usize) -> impl Iterator<Item = String> {
    (1..=tenants).map(move |number| sql.replace(":tenant", &format!("tenant_{number}")))
}

/// Creates a database with the schema and its rows, and waits until every node has them.
pub(crate) fn create(cluster: &Cluster, topic: &str, tenants: usize) -> String {
    let database = cluster.database(topic);
    let mut client = Client::connect(&cluster.target(0, &database));
    client.query(SHARED).succeeded();
    // One transaction for all tenants would need too many locks.
    for sql in for_each_tenant(TENANT, tenants) {
        client.query(&sql).succeeded();
    }
    client.query(&rows(tenants)).succeeded();
    client.terminate();
    cluster.catch_up();
    database
}

/// Returns statements that restore the rows of the shared tables and of the first tenants.
pub(crate) fn rows(tenants: usize) -> String {
    for_each_tenant(TENANT_ROWS, tenants).fold(SHARED_ROWS.to_owned(), |all, one| all + &one)
}
