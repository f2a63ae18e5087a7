//! Portals created by Bind are cursors, too: FETCH, MOVE and CLOSE find them on their node.

use super::fixture::reads_on_node_1;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, ConnectTarget, shared};

/// Opens the portal `c` in a transaction and reads two rows of it.
fn open_portal(client: &mut Client) {
    client.query("BEGIN").succeeded();
    client.parse("", "SELECT n FROM numbers ORDER BY n").bind("c", "", &[]).execute("c", 2);
    assert_eq!(client.sync().send().read_until_ready().succeeded().rows().len(), 2);
}

fn use_portal_as_cursor(target: &ConnectTarget) {
    let mut client = Client::connect(target);
    open_portal(&mut client);
    assert_eq!(client.query_value("FETCH 1 FROM c"), "3");
    assert_eq!(client.query("MOVE 1 IN c").succeeded().tags(), ["MOVE 1"]);
    assert_eq!(client.extended("FETCH 1 FROM c", &[]).succeeded().value().as_deref(), Some("5"));
    assert_eq!(client.query_value("SELECT count(*) FROM numbers"), "9");
    client.query("CLOSE c").succeeded();
    // The name is free again.
    client.query("DECLARE c CURSOR FOR SELECT 'declared'").succeeded();
    assert_eq!(client.query_value("FETCH 1 FROM c"), "declared");
    client.query("CLOSE c").succeeded();
    assert_eq!(client.query("FETCH 1 FROM c").error_code(), "34000");
    client.query("ROLLBACK").succeeded();

    open_portal(&mut client);
    assert_eq!(client.query("DECLARE c CURSOR FOR SELECT 1").error_code(), "42P03");
    client.query("ROLLBACK").succeeded();

    open_portal(&mut client);
    client.query("CLOSE ALL").succeeded();
    client.parse("", "SELECT 'new'").bind("c", "", &[]).execute("c", 0);
    assert_eq!(client.sync().send().read_until_ready().succeeded().value().as_deref(), Some("new"));
    client.query("COMMIT").succeeded();
}

#[test]
fn portal_of_a_bind_is_a_cursor_on_its_node() {
    let cluster = shared();
    let database = cluster.database("cursors");
    cluster.prepare(&database, "CREATE TABLE numbers AS SELECT generate_series(1, 9) AS n");
    use_portal_as_cursor(&cluster.target(0, &database));
    for mode in ["session", "transaction"] {
        let balancer = Balancer::start(reads_on_node_1(Conf::of(cluster)).set("pool_mode", mode));
        use_portal_as_cursor(&balancer.target(&database));
    }
}

/// Changes the row that a portal or a cursor has returned last.
fn update_current_row(target: &ConnectTarget) {
    let mut client = Client::connect(target);
    for (number, is_extended) in [(1, false), (2, true)] {
        client.query("BEGIN").succeeded();
        client.parse("", "SELECT n FROM numbers WHERE n = 9").bind("c", "", &[]).execute("c", 1);
        client.sync().send().read_until_ready().succeeded();
        let update = format!("UPDATE numbers SET changed = {number} WHERE CURRENT OF c RETURNING n, changed");
        let reply = if is_extended { client.extended(&update, &[]) } else { client.query(&update) };
        assert_eq!(reply.succeeded().rows(), [[Some("9".to_owned()), Some(number.to_string())]]);
        client.query("COMMIT").succeeded();
    }
    client.query("BEGIN").succeeded();
    let cursor = client.query_value("SELECT open_cursor()");
    assert_eq!(client.query_value(&format!("FETCH 1 FROM \"{cursor}\"")), "9");
    let delete = format!("DELETE FROM numbers WHERE CURRENT OF \"{cursor}\"");
    assert_eq!(client.query(&delete).succeeded().tags(), ["DELETE 1"]);
    client.query("ROLLBACK").succeeded();
}

/// Changes the last of several rows that a portal has returned at once.
fn update_last_row(client: &mut Client) {
    client.query("BEGIN").succeeded();
    client.parse("", "SELECT n FROM numbers WHERE n > 7").bind("c", "", &[]).execute("c", 2);
    client.sync().send().read_until_ready().succeeded();
    let reply = client.query("UPDATE numbers SET changed = 3 WHERE CURRENT OF c RETURNING n");
    client.query("ROLLBACK").succeeded();
    assert_eq!(reply.succeeded().value().as_deref(), Some("9"));
}

#[test]
fn current_row_of_a_portal_can_be_updated() {
    let cluster = shared();
    let database = cluster.database("current_of");
    cluster.prepare(
        &database,
        "CREATE TABLE numbers AS SELECT generate_series(1, 9) AS n, 0 AS changed;
         CREATE FUNCTION open_cursor() RETURNS refcursor STABLE LANGUAGE plpgsql AS
         'DECLARE c CURSOR FOR SELECT n FROM numbers WHERE n = 9; BEGIN OPEN c; RETURN c; END'",
    );
    update_current_row(&cluster.target(0, &database));
    for mode in ["session", "transaction"] {
        let balancer = Balancer::start(
            reads_on_node_1(Conf::of(cluster))
                .set("pool_mode", mode)
                .set("num_init_children", "8")
                .set("sessions_per_child", "1"),
        );
        update_current_row(&balancer.target(&database));
        update_last_row(&mut Client::connect(&balancer.target(&database)));
    }
}
