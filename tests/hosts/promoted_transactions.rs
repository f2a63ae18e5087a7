//! A transaction on a standby keeps its snapshot and its cursors when that node becomes the primary.

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, wait};

const ACCOUNTS: &str =
    "CREATE TABLE account (id int, balance int); INSERT INTO account VALUES (1, 100), (2, 0)";
const SECOND_BALANCE: &str = "SELECT balance FROM account WHERE id = 2";

/// Opens transactions on the standby, moves the money between the accounts, and lets `change` give node 1 the role of the primary.
fn assert_transactions_continue(change: impl FnOnce(&Cluster, &mut Balancer)) {
    let cluster = Cluster::private_with_standbys(None, 1);
    cluster.prepare("postgres", ACCOUNTS);
    let mut balancer = Balancer::start(Conf::of(&cluster).with_weighted_reads().set("backend_weight0", "0"));
    balancer.wait_roles();
    let target = balancer.target("postgres");
    let begin_on_standby = |begin: &str| {
        wait::until("a transaction on the standby", wait::LIMIT, || {
            let mut client = Client::connect(&target);
            client.run(&[begin]);
            let port = client.query_value("SELECT inet_server_port() FROM account WHERE id = 1");
            (cluster.node_of_port(&port) == 1).then_some(client)
        })
    };
    let mut report = begin_on_standby("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY");
    report.run(&["DECLARE c CURSOR FOR SELECT balance FROM account ORDER BY id"]);
    let mut reader = begin_on_standby("BEGIN READ ONLY");

    cluster.prepare("postgres", "UPDATE account SET balance = 100 - balance");
    change(&cluster, &mut balancer);
    wait::until_equal(["standby", "primary"].map(str::to_owned).to_vec(), || {
        Client::connect(&target).query("SHOW POOL_NODES").succeeded().column("role")
    });
    Client::connect(&target).run(&["UPDATE account SET balance = 50"]);

    assert_eq!(report.query_value(SECOND_BALANCE), "0");
    assert_eq!(report.query_value("FETCH c"), "100");
    assert_eq!(reader.query_value(SECOND_BALANCE), "50");
    for client in [&mut report, &mut reader] {
        assert_eq!(client.query("COMMIT").succeeded().tags(), ["COMMIT"]);
        client.run(&["UPDATE account SET balance = 50"]);
    }
}

#[test]
fn snapshot_and_cursor_outlast_a_promotion() {
    assert_transactions_continue(|cluster, _| cluster.nodes[0].hand_over_to(&cluster.nodes[1]));
}

#[test]
fn snapshot_and_cursor_outlast_a_renumbering() {
    assert_transactions_continue(|cluster, balancer| {
        // From here on, only the primary has the latest commits.
        cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
        let [primary, standby] = [0, 1].map(|node| cluster.nodes[node].port.to_string());
        balancer.rewrite(|conf| conf.set("backend_port0", &standby).set("backend_port1", &primary));
        balancer.reload();
    });
}
