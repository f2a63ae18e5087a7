//! Each interface reports the result of a reload: changed parameters, or an error.

use std::process::Command;

use crate::harness::balancer::Conf;
use crate::harness::rest::post;
use crate::harness::{Balancer, Client, pcp, process, shared, tools, wait};

const RELOAD: &str = "/api/v1/control/reload";

#[test]
fn rejected_configuration_file_fails_the_reload() {
    let conf = Conf::drop_in(shared()).set("rest_api_enabled", "on").set("client_idle_limit", "77");
    let mut balancer = Balancer::start_with(conf, &[pcp::CONF]);
    balancer.rewrite(|conf| conf.set("client_idle_limit", "'soon'"));
    let message = post(&balancer, RELOAD, "").error_message(409);
    assert!(message.contains("contains errors; nothing was changed: "), "{message}");
    assert!(message.contains("client_idle_limit"), "{message}");
    // Debian's tool prints the error, but exits with 0.
    let told = pcp::tool(&balancer, "pcp_reload_config").err;
    assert!(told.contains("contains errors; nothing was changed: "), "{told}");
    assert!(!tools::run(&mut balancer.command(&["reload"])).ok);
    let mut client = Client::connect(&balancer.target("postgres"));
    assert_eq!(client.query_value("PGPOOL SHOW client_idle_limit"), "77s");
    balancer.rewrite(|conf| conf.set("client_idle_limit", "78"));
    post(&balancer, RELOAD, "").success_json();
    pcp::tool(&balancer, "pcp_reload_config").succeeded();
}

fn bctl_reload(balancer: &Balancer) -> tools::CommandOutput {
    let port = balancer.rest_port().to_string();
    tools::run(Command::new(tools::own_tool("bctl")).args(["--port", &port, "reload"]))
}

#[test]
fn misspelt_parameter_is_rejected_with_the_profile() {
    let main = Conf::of(shared()).set("rest_api_enabled", "on").with_row(0, "other", "other");
    // This file has no profile of its own, and so gets that of the main file.
    let other = Conf::drop_in(shared());
    let mut balancer = Balancer::start_with_clusters(main.clone(), &[("other", other.clone())]);
    balancer.rewrite(|conf| conf.set("default_poolsize", "5").set("max_pol", "3"));
    for ran in [bctl_reload(&balancer), tools::run(&mut balancer.command(&["-t"]))] {
        assert!(!ran.ok && ran.err.contains("did you mean default_pool_size?"), "{}", ran.err);
        assert!(ran.err.contains("did you mean max_pool?"), "{}", ran.err);
    }
    balancer.rewrite(|_| main.clone());
    balancer.write_cluster("other", &other.clone().set("default_poolsize", "5"));
    let ran = bctl_reload(&balancer);
    assert!(!ran.ok && ran.err.contains("cluster \"other\": "), "{}", ran.err);
    balancer.write_cluster("other", &other.set("print_timestamp", "on"));
    let told = bctl_reload(&balancer).succeeded().err;
    assert!(
        told.contains("warning: cluster \"other\": ") && told.contains("print_timestamp has no"),
        "{told}"
    );
}

#[test]
fn misspelt_parameter_does_not_prevent_a_stop() {
    let mut balancer = Balancer::start(Conf::of(shared()));
    balancer.rewrite(|_| Conf::of(shared()).set("pid_filename", "other.pid"));
    let refused = tools::run(&mut balancer.command(&["-m", "fast", "stop"]));
    assert!(!refused.ok && refused.err.contains("did you mean pid_file_name?"), "{}", refused.err);

    let mistyped = Conf::of(shared()).set("log_statement", "none").set("memory_cache_enabled", "off;");
    balancer.rewrite(|_| mistyped.set("default_poolsize", "5"));
    let (output, status) = balancer.stop_by_command("fast");
    let told = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && status.success(), "{told}");
    assert!(told.contains("did you mean default_pool_size?"), "{told}");
}

#[test]
fn reload_returns_the_warnings_about_a_pgpool_conf() {
    const WARNING: &str = "unknown parameter default_poolsize is ignored: did you mean default_pool_size?";
    let conf = Conf::drop_in(shared()).set("rest_api_enabled", "on");
    let mut balancer = Balancer::start_with(conf, &[pcp::CONF, ("pool_hba.conf", "host all all\n")]);
    balancer.rewrite(|conf| conf.set("default_poolsize", "5"));
    let result = post(&balancer, RELOAD, "").success_json();
    assert!(result["warnings"].to_string().contains(WARNING), "{result}");
    assert!(bctl_reload(&balancer).succeeded().err.contains(WARNING));
    assert!(tools::run(&mut balancer.command(&["reload"])).succeeded().err.contains(WARNING));

    // More text than one message of the supervisor can carry.
    let long_name = "x".repeat(2000);
    balancer
        .rewrite(|conf| (0..80).fold(conf, |conf, number| conf.set(&format!("{long_name}{number}"), "1")));
    assert!(bctl_reload(&balancer).succeeded().err.contains("more in the log"));

    // The parameters take effect although another file is rejected.
    balancer.rewrite(|conf| conf.set("enable_pool_hba", "on"));
    let message = post(&balancer, RELOAD, "").error_message(409);
    assert!(message.contains("pool_hba.conf") && message.contains(WARNING), "{message}");
}

#[test]
fn rejected_pool_hba_file_fails_the_reload() {
    let conf = Conf::drop_in(shared()).set("rest_api_enabled", "on").set("enable_pool_hba", "on");
    let rules = ("pool_hba.conf", "host all all all trust\nlocal all all trust\n");
    let balancer = Balancer::start_with(conf, &[pcp::CONF, rules]);
    process::write(&balancer.dir.path().join(rules.0), "host all all\n");
    let message = post(&balancer, RELOAD, "").error_message(409);
    assert!(message.contains("the old rules of pool_hba.conf stay in force"), "{message}");
    let ran = balancer.command(&["reload"]).output().unwrap();
    let told = String::from_utf8(ran.stderr).unwrap();
    assert!(ran.status.code() == Some(1) && told.contains("pool_hba.conf:1: "), "{told}");
}

fn node_column(client: &mut Client, name: &str) -> Vec<String> {
    client.query("SHOW POOL_NODES").succeeded().column(name)
}

#[test]
fn nodes_added_and_removed_by_reload_end_no_transaction() {
    let cluster = shared();
    let database = cluster.database("changed_nodes");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let conf = Conf::drop_in(cluster).set("rest_api_enabled", "on").weights([0, 0, 1]);
    let mut balancer = Balancer::start(conf.clone());
    let target = balancer.target(&database);
    let (mut reader, mut writer) = (Client::connect(&target), Client::connect(&target));
    let mut operator = Client::connect(&target);
    reader.query("BEGIN").succeeded();
    assert_eq!(cluster.node_of_port(&reader.query_value("SELECT inet_server_port()")), 2);
    writer.query("BEGIN").succeeded();
    writer.query("INSERT INTO t VALUES (1)").succeeded();
    balancer.rewrite(|conf| conf.without_node(2).set("backend_weight1", "1"));
    let result = post(&balancer, RELOAD, "").success_json();
    assert_eq!(result["needs_restart"], serde_json::json!([]));
    wait::until_equal(vec!["0".to_owned(), "1".to_owned()], || node_column(&mut operator, "node_id"));
    let mut idle = Client::connect(&target);
    assert_eq!(cluster.node_of_port(&idle.query_value("SELECT inet_server_port()")), 1);
    assert_eq!(reader.query_value("SELECT 2"), "2");
    // The same node comes back, under its former number.
    balancer.rewrite(|_| conf.clone());
    post(&balancer, RELOAD, "").success_json();
    wait::until_equal("down".to_owned(), || node_column(&mut operator, "status").pop().unwrap());
    post(&balancer, "/api/v1/nodes/2/attach", "").success_json();
    reader.query("COMMIT").succeeded();
    wait::until_equal(2, || {
        cluster.node_of_port(&Client::connect(&target).query_value("SELECT inet_server_port()"))
    });
    // Even on a primary that is removed, an open transaction can be committed.
    balancer.rewrite(|conf| conf.without_node(0));
    post(&balancer, RELOAD, "").success_json();
    wait::until_equal(vec!["1".to_owned(), "2".to_owned()], || node_column(&mut operator, "node_id"));
    writer.query("INSERT INTO t VALUES (2)").succeeded();
    writer.query("COMMIT").succeeded();
    assert_eq!(cluster.on_primary(&database, "SELECT count(*) FROM t"), "2");
}

mod interop {
    use super::*;

    #[test]
    fn reload_reports_changes_and_pending_restarts() {
        let conf = Conf::drop_in(shared()).set("rest_api_enabled", "on").set("client_idle_limit", "77");
        let passwords = ("pool_passwd", "no separator\n");
        let mut balancer = Balancer::start_with(conf, &[pcp::CONF, passwords]);
        let begin = balancer.log().len();
        balancer.rewrite(|conf| conf.set("client_idle_limit", "78").set("num_init_children", "9"));
        let result = post(&balancer, RELOAD, "").success_json();
        assert_eq!(result["changed"], serde_json::json!(["client_idle_limit"]));
        assert_eq!(result["needs_restart"], serde_json::json!(["num_init_children"]));
        let changes = "changed: client_idle_limit; restart needed for: num_init_children";
        let line = format!("WARNING:  reload config files. {changes}\n");
        assert!(balancer.log_contains(&line));
        // What is in force already is not reported again.
        let pending = "restart needed for: num_init_children";
        // pgpool-II's tool shows notices with this option only.
        let told = pcp::debian_tool(&balancer, "pcp_reload_config -d").succeeded().out;
        assert!(told.contains(pending) && told.contains("Command Successful"), "{told}");
        let told = bctl_reload(&balancer).succeeded();
        assert_eq!(told.out, format!("Configuration reloaded; {pending}\n"));
        // Each reload logs a problem once, however many processes there are.
        let log = balancer.log()[begin..].to_owned();
        for text in ["reload config files.", "line has no \":\""] {
            assert_eq!(log.matches(text).count(), 3, "{log}");
        }
    }
}
