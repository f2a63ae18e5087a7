//! `ai_cache_placement`: reads of the same data go to the same node, and the reports show where.

use std::collections::BTreeSet;

use serde_json::json;

use super::rest_sessions::bctl;
use crate::harness::balancer::Conf;
use crate::harness::rest::post;
use crate::harness::{Balancer, Client, shared, wait};

const SCHEMA: &str = "CREATE TABLE accounts (id int PRIMARY KEY, filler char(84));
    INSERT INTO accounts SELECT g, '' FROM generate_series(1, 30000) g; ANALYZE accounts";
const READ: &str = "SELECT current_setting('port') FROM accounts WHERE id = $1";

/// Reads an account with a literal, and returns the port of the server.
fn read(client: &mut Client, id: usize) -> String {
    client.query_value(&READ.replace("$1", &id.to_string()))
}

#[test]
fn neighbouring_keys_are_read_on_one_node_in_each_protocol() {
    let cluster = shared();
    let database = cluster.database("placement");
    cluster.prepare(&database, SCHEMA);
    let conf = Conf::of(cluster).set("ai_cache_placement", "always").set("rest_api_enabled", "on");
    // The writes of other tests on this cluster would keep a monotonic session from changing its node.
    let balancer = Balancer::start(conf.set("monotonic_reads", "off"));
    let mut client = Client::connect(&balancer.target(&database));
    client.parse("named", READ).sync().send().read_until_ready().succeeded();

    // On a busy machine a node can be slow for a while, and then rightly loses its reads.
    wait::until_true("each block of keys to be read on one node, and each node to have a block", || {
        let mut ports_of_block = |first: usize| {
            let [second, third] = [first + 100, first + 200].map(|id| id.to_string());
            let named = client.bind("", "named", &[&third]).execute("", 0).sync().send().read_until_ready();
            let unnamed = client.extended(READ, &[&second]);
            BTreeSet::from([read(&mut client, first), unnamed.value().unwrap(), named.value().unwrap()])
        };
        let blocks: Vec<_> = (16..28).map(|block| ports_of_block(block * 1024)).collect();
        blocks.iter().all(|ports| ports.len() == 1) && BTreeSet::from_iter(blocks).len() == 3
    });

    wait::until_true("each interface to name the node of each block", || {
        (16..22).map(|block| block * 1024).all(|id: usize| {
            let sql = READ.replace("$1", &id.to_string());
            let by_api =
                post(&balancer, "/api/v1/route", &json!({"sql": sql, "database": database}).to_string())
                    .success_json();
            let by_sql = client.query(&format!("PGPOOL EXPLAIN ROUTE {sql}")).column("placed_on");
            let node = cluster.node_of_port(&read(&mut client, id));
            by_api["placed_on"] == node
                && by_api["scores"][node]["share"] == 1.0
                && by_sql == [node.to_string()]
        })
    });

    wait::until_true("the report to show the table and the hit rates", || {
        (1..100).for_each(|id| drop(read(&mut client, id * 300)));
        client.query("SHOW POOL_PLACEMENT").column("tables") == ["public.accounts"]
            && client.query("SHOW POOL_BUFFERS").column("hit_rate").iter().all(|it| it.parse::<f64>().is_ok())
    });
    let shown = bctl(&balancer, &["ai"]).succeeded().out;
    assert!(shown.contains("Cache Placement: yes") && shown.contains("split by value"), "{shown}");
    assert_eq!(
        client.query(&format!("PGPOOL EXPLAIN ROUTE {READ}")).column("placed_on"),
        [""],
        "the value is unknown"
    );
}

#[test]
fn placement_yields_where_a_worker_would_have_to_borrow_the_connection() {
    let cluster = shared();
    let database = cluster.database("placement_small_pool");
    cluster.prepare(&database, SCHEMA);
    let conf = Conf::of(cluster).set("ai_cache_placement", "always").set("monotonic_reads", "off");
    let balancer = Balancer::start(conf.set("num_init_children", "2").set("default_pool_size", "1"));
    let mut clients = balancer.clients_of_workers(2, |_| Client::connect(&balancer.target(&database)));
    let [holder, reader] = &mut clients[..] else { unreachable!() };
    let ids = || (16..28).map(|block| block * 1024);
    let placed_on = |client: &mut Client, id: usize| {
        let explain = format!("PGPOOL EXPLAIN ROUTE {}", READ.replace("$1", &id.to_string()));
        client.query(&explain).column("placed_on").concat()
    };
    let id = wait::until("a block that is placed on the primary", wait::LIMIT, || {
        ids().find(|id| placed_on(reader, *id) == "0")
    });

    // The reader's worker learns of the limit by waiting in vain.
    holder.query("BEGIN; LOCK accounts IN ROW SHARE MODE").succeeded();
    wait::until_true("only the blocks of the standbys to be placed", || {
        read(reader, id);
        BTreeSet::from_iter(ids().map(|id| placed_on(reader, id))) == ["", "1", "2"].map(String::from).into()
    });
    holder.query("COMMIT").succeeded();
    reader.query("BEGIN; LOCK accounts IN ROW SHARE MODE; COMMIT").succeeded();
    wait::until_true("the preference to return with the connection", || {
        ids().any(|id| placed_on(reader, id) == "0")
    });
}

mod long {
    use std::time::Duration;

    use super::*;
    use crate::harness::Cluster;
    use crate::harness::rest::get;

    /// The user of the checks may not see the waits of other sessions, so the measured latencies count as the cost of the misses.
    #[test]
    fn misses_start_the_placement_and_the_parameter_ends_it() {
        let cluster = Cluster::private_with_standbys(None, 1);
        cluster.prepare("postgres", "CREATE ROLE checker LOGIN");
        cluster.prepare("postgres", SCHEMA);
        cluster.nodes.iter().for_each(|node| node.restart_with("shared_buffers = 2MB\n"));
        let mut balancer = Balancer::start(
            Conf::of(&cluster).set("sr_check_user", "'checker'").set("rest_api_enabled", "on"),
        );
        let mut client = Client::connect(&balancer.target("postgres"));
        wait::until("the placement to start", Duration::from_secs(120), || {
            (1..300).for_each(|id| drop(read(&mut client, id * 7919 % 30000)));
            (client.query("SHOW POOL_PLACEMENT").column("home") == ["split by value"]).then_some(())
        });
        balancer.stop();
        balancer.start_again(&[]);
        let shown = get(&balancer, "/api/v1/ai-stats").success_json();
        assert_eq!(shown["placement"]["active"], true, "it outlasts a restart");
        balancer.rewrite(|conf| conf.set("ai_cache_placement", "off"));
        balancer.reload();
        wait::until_true("the placement to end", || {
            get(&balancer, "/api/v1/ai-stats").success_json()["placement"]["active"] == false
        });
    }
}
