//! Settings that tell the primary from a standby: clients that look for the primary must find it.

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, server_version, shared};

const READS: [&str; 6] = [
    "SHOW transaction_read_only",
    "SHOW in_hot_standby",
    "SELECT current_setting('transaction_read_only')",
    "SELECT pg_catalog.current_setting('Transaction_Read_Only', true)",
    "SELECT setting FROM (SELECT current_setting('in_hot_standby') AS setting) s",
    "SELECT setting FROM role",
];

#[test]
fn settings_of_the_role_are_those_of_the_primary() {
    let cluster = shared();
    let database = cluster.database("role_settings");
    let view = "CREATE VIEW role AS SELECT current_setting('transaction_read_only') AS setting";
    cluster.prepare(&database, view);
    let has_setting = server_version::has_or_skips(14, "in_hot_standby");
    for mode in ["session", "transaction"] {
        let conf = Conf::of(cluster).with_fixed_read_node().weights([0, 1, 1]).set("pool_mode", mode);
        let balancer = Balancer::start(conf);
        for sql in READS.into_iter().filter(|sql| has_setting || !sql.contains("in_hot_standby")) {
            let mut client = Client::connect(&balancer.target(&database));
            assert_eq!(client.query_value(sql), "off", "{sql}, pool_mode = {mode}");
            let value = client.extended(sql, &[]).value();
            assert_eq!(value.as_deref(), Some("off"), "extended: {sql}, pool_mode = {mode}");
        }
        let mut client = Client::connect(&balancer.target(&database));
        let by_name = client.extended("SELECT current_setting($1)", &["transaction_read_only"]);
        assert_eq!(by_name.value().as_deref(), Some("off"), "pool_mode = {mode}");
        if has_setting {
            let all = client.query("SHOW ALL").succeeded();
            let at = all.column("name").iter().position(|name| name == "in_hot_standby").unwrap();
            assert_eq!(all.column("setting")[at], "off", "pool_mode = {mode}");
        }
        // Other settings are still read on a standby.
        let port = client.query_value("SHOW port");
        assert_ne!(cluster.node_of_port(&port), 0, "pool_mode = {mode}");
    }
}
