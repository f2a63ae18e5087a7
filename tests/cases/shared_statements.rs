//! Statements that are named by their content outlive their sessions, but must behave like newly prepared ones.

use crate::harness::balancer::Conf;
use crate::harness::message::Reply;
use crate::harness::{Balancer, Client, ConnectTarget, shared};

/// Starts a balancer with one server connection, to the primary.
fn start(topic: &str) -> (Balancer, ConnectTarget) {
    let database = shared().database(topic);
    shared().prepare(&database, "CREATE TABLE t AS SELECT 'a'::text AS v");
    let conf = Conf::of(shared()).weights([1, 0, 0]).set("num_init_children", "1");
    let balancer = Balancer::start(conf.set("default_pool_size", "1"));
    balancer.wait_roles();
    let target = balancer.target(&database);
    (balancer, target)
}

/// Prepares a statement, and runs it after another session has used the connection.
fn prepare_and_run([client, other]: &mut [Client; 2], name: &str, sql: &str) -> Reply {
    client.parse(name, sql).describe('S', name).sync().send().read_until_ready().succeeded();
    other.query(sql).succeeded();
    client.bind("", name, &[]).execute("", 0).sync().send().read_until_ready()
}

#[test]
fn time_literal_is_not_older_than_its_statement() {
    let (_balancer, target) = start("shared_time");
    for sql in ["SELECT 'now'::timestamptz FROM t", "UPDATE t SET v = 'now'::timestamptz RETURNING v"] {
        let mut clients = [(); 2].map(|()| Client::connect(&target));
        let [first, second] =
            ["a", "b"].map(|name| prepare_and_run(&mut clients, name, sql).succeeded().value());
        assert_ne!(first, second, "{sql}");
    }
}

#[test]
fn statement_can_be_prepared_again_for_a_new_collation() {
    let (_balancer, target) = start("shared_collation");
    let mut clients = [(); 2].map(|()| Client::connect(&target));
    prepare_and_run(&mut clients, "a", "TABLE t").succeeded();
    shared().prepare(&target.database, "ALTER TABLE t ALTER v TYPE text COLLATE \"POSIX\"");
    // The error for the old plan lets the client prepare the statement again.
    clients[0].bind("", "a", &[]).execute("", 0).sync().send().read_until_ready();
    prepare_and_run(&mut clients, "b", "TABLE t").succeeded();
}
