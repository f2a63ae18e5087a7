//! Operators block a statement in an emergency; all its sessions get an error and continue.

use crate::harness::balancer::Conf;
use crate::harness::message::Reply;
use crate::harness::{Balancer, Client, crashes, shared, wait};
use crate::hosts::native_replication::independent_servers;

fn start(mode: &str) -> Balancer {
    let conf = Conf::of(shared()).weights([1, 0, 0]).set("pool_mode", mode).set("default_pool_size", "20");
    Balancer::start(conf.set("num_init_children", "2").set("sessions_per_child", "10"))
}

fn is_blocked(reply: &Reply, reason: &str) -> bool {
    let error = reply.error();
    error.is_some_and(|error| error.code == "57B01" && error.message.ends_with(&format!(": {reason}")))
}

#[test]
fn blocked_statement_fails_in_all_workers_until_unblocked() {
    let cluster = shared();
    let database = cluster.database("blocked");
    cluster.prepare(&database, "CREATE TABLE t (n int); INSERT INTO t VALUES (1)");
    for mode in ["session", "transaction"] {
        let balancer = start(mode);
        let target = balancer.target(&database);
        let mut clients: Vec<Client> = (0..6).map(|_| Client::connect(&target)).collect();
        for client in &mut clients {
            client
                .parse("known", "SELECT n FROM t WHERE n = $1")
                .sync()
                .send()
                .read_until_ready()
                .succeeded();
            assert_eq!(client.query_value("SELECT n FROM t WHERE n = 1"), "1");
        }
        let mut operator = Client::connect(&target);
        let block = "PGPOOL BLOCK 'select n from t where n = 5' 'too slow'";
        assert_eq!(operator.query(block).succeeded().tags(), ["BLOCK"]);
        for client in &mut clients {
            assert!(is_blocked(&client.query("SELECT n FROM t WHERE n = 2"), "too slow"));
            assert!(is_blocked(&client.extended("SELECT n FROM t WHERE n = 2", &[]), "too slow"));
            let known = client.bind("", "known", &["1"]).execute("", 0).sync().send().read_until_ready();
            assert!(is_blocked(&known, "too slow"));
            assert_eq!(client.query_value("SELECT n + 1 FROM t"), "2");
            // The transaction is aborted as after any error.
            client.query("BEGIN").succeeded();
            client.query("INSERT INTO t VALUES (2)").succeeded();
            assert_eq!(client.query("SELECT n FROM t WHERE n = 2").status(), 'E');
            assert_eq!(client.query("SELECT 1").error_code(), "25P02");
            assert_eq!(client.query("COMMIT").succeeded().tags(), ["ROLLBACK"]);
        }
        let shown = operator.query("SHOW POOL_BLOCKED_STATEMENTS").succeeded();
        assert_eq!(shown.column("reason"), ["too slow"]);
        // A new worker knows it, too.
        let worker = balancer.worker_of(&clients[0]);
        crashes::kill(worker);
        balancer.wait_log(&format!("child process with pid: {worker} was terminated"));
        for _ in 0..6 {
            let mut client = Client::connect(&target);
            assert!(is_blocked(&client.query("SELECT n FROM t WHERE n = 3"), "too slow"));
        }
        let mut operator = Client::connect(&target);
        let unblock = format!("PGPOOL UNBLOCK '{}'", shown.column("fingerprint")[0]);
        assert_eq!(operator.query(&unblock).succeeded().tags(), ["UNBLOCK"]);
        assert!(operator.query(&unblock).error().unwrap().message.contains("not blocked"));
        assert_eq!(Client::connect(&target).query_value("SELECT n FROM t WHERE n = 1"), "1");
    }
}

#[test]
fn only_superusers_may_block_statements() {
    let balancer = start("session");
    let target = balancer.target("postgres").with_user("alice");
    let refused = Client::connect(&target).query("PGPOOL BLOCK 'SELECT 1'");
    assert!(refused.error().unwrap().message.contains("permission denied"));
    assert_eq!(Client::connect(&target).query_value("SELECT 1"), "1");
}

#[test]
fn pipelined_blocked_statement_fails_alone() {
    let balancer = start("transaction");
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("PGPOOL BLOCK 'SELECT 7 AS seven' 'never'").succeeded();
    for sql in ["SELECT 1", "SELECT 7 AS seven", "SELECT 2"] {
        client.parse("", sql).bind("", "", &[]).execute("", 0).sync();
    }
    client.send();
    assert_eq!(client.read_until_ready().value().as_deref(), Some("1"));
    assert!(is_blocked(&client.read_until_ready(), "never"));
    assert_eq!(client.read_until_ready().value().as_deref(), Some("2"));
    client.parse("", "SELECT 3").bind("", "", &[]).execute("", 0).simple("SELECT 9 AS seven").send();
    let reply = client.read_until_ready();
    assert!(reply.value().as_deref() == Some("3") && is_blocked(&reply, "never"));
    assert_eq!(client.query_value("SELECT 4"), "4");
}

#[test]
fn statement_stays_blocked_after_a_restart() {
    let mut balancer = start("session");
    let operator = |balancer: &Balancer| Client::connect(&balancer.target("postgres"));
    operator(&balancer).query("PGPOOL BLOCK 'SELECT 1 + 1' 'ticket 77'").succeeded();
    balancer.stop();
    balancer.start_again(&[]);
    assert!(is_blocked(&operator(&balancer).query("SELECT 2 + 2"), "ticket 77"));
    let shown = operator(&balancer).query("SHOW POOL_BLOCKED_STATEMENTS").succeeded();
    operator(&balancer).query(&format!("PGPOOL UNBLOCK '{}'", shown.column("fingerprint")[0])).succeeded();
    balancer.stop();
    balancer.start_again(&[]);
    assert_eq!(operator(&balancer).query_value("SELECT 2 + 2"), "4");
}

mod hosts {
    use super::*;

    #[test]
    fn replicated_sessions_reject_blocked_statements() {
        let cluster = independent_servers(2);
        let conf = Conf::of(&cluster).set("backend_clustering_mode", "'native_replication'");
        let balancer = Balancer::start_unready(conf);
        let mut client = Client::connect(&balancer.target("postgres"));
        client.query("CREATE TABLE t (n int)").succeeded();
        client.query("PGPOOL BLOCK 'INSERT INTO t VALUES (1)' 'no'").succeeded();
        assert!(is_blocked(&client.query("INSERT INTO t VALUES (2)"), "no"));
        assert!(is_blocked(&client.extended("INSERT INTO t VALUES (2)", &[]), "no"));
        client.query("PGPOOL UNBLOCK 'INSERT INTO t VALUES (1)'").succeeded();
        client.query("INSERT INTO t VALUES (2)").succeeded();
        wait::until_equal("1".to_owned(), || client.query_value("SELECT count(*) FROM t"));
    }
}
