//! The table in doc/operator-commands.md: each command of `bctl` runs under load, and affects clients only as stated.

use std::process::{Command, Stdio};

use super::failover::{conf, wait_statuses};
use crate::harness::load::{self, Load};
use crate::harness::tools::{CommandOutput, own_tool, run};
use crate::harness::{Balancer, Client, Cluster, wait};

/// A row of the table.
struct Row {
    command: String,
    clients: String,
    /// Command that restores the state before; empty if there is none.
    undo: String,
}

fn rows() -> Vec<Row> {
    let text = include_str!("../../doc/operator-commands.md");
    let command = |cell: &str| {
        let quoted = cell.split('`').nth(1).filter(|text| text.starts_with("bctl "));
        quoted.unwrap_or_default().to_owned()
    };
    let row = |line: &str| {
        let cells: Vec<&str> = line.trim_matches('|').split(" | ").map(str::trim).collect();
        let [_, bctl, _, clients, _, undo] = cells[..] else { return None };
        Some(Row { command: command(bctl), clients: clients.to_owned(), undo: command(undo) })
    };
    text.lines().filter(|line| line.starts_with('|')).filter_map(row).collect()
}

fn bctl(balancer: &Balancer, line: &str) -> CommandOutput {
    let mut command = Command::new(own_tool("bctl"));
    command.env("BCTL_PORT", balancer.rest_port().to_string()).env("HOME", balancer.dir.path());
    run(command.args(line.split_whitespace().skip(1)).arg("--yes").stdin(Stdio::null()))
}

/// Returns the ID of an idle session that the load does not use.
fn idle_session(balancer: &Balancer) -> (Client, String) {
    let client = Client::connect(&balancer.target("template1"));
    let id = wait::until("the session", wait::LIMIT, || {
        let listed = bctl(balancer, "bctl -j sessions").succeeded().out;
        let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
        let mut sessions = listed["sessions"].as_array()?.iter();
        let session = sessions.find(|session| session["database"] == "template1")?;
        Some(session["id"].as_str()?.to_owned())
    });
    (client, id)
}

#[test]
fn operator_commands_affect_clients_as_documented() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE t (n int)");
    let conf = conf(&cluster)
        .set("rest_api_enabled", "on")
        .set("memory_cache_enabled", "on")
        .set("logging_collector", "on")
        .set("failover_by_sql", "on");
    // The log is in a file of its own.
    let balancer = Balancer::start_silent(conf);
    balancer.wait_roles();
    let is_tested = |row: &&Row| {
        let needs_more = ["bctl stop", "bctl watchdog", "bctl nodes recovery"];
        let is_possible = !needs_more.iter().any(|begin| row.command.starts_with(begin));
        !row.command.is_empty() && is_possible && !row.command.ends_with("--no-switchover")
    };
    let rows = rows();
    let tested: Vec<&Row> = rows.iter().filter(is_tested).collect();
    assert!(tested.len() > 10, "{}", tested.len());
    for row in tested {
        let load = Load::start(&balancer.target("postgres"), 4, |client, number, _| {
            wait::hold(std::time::Duration::from_millis(10));
            load::run(client, "SELECT count(*) FROM t")?;
            load::run(client, &format!("INSERT INTO t VALUES ({number})")).map(drop)
        });
        wait::until_true("the load", || load.completed_rounds() > 20);
        let session = row.command.ends_with(" ID").then(|| idle_session(&balancer));
        let id = session.as_ref().map_or("", |(_, id)| id);
        // These commands are themselves the undo of others.
        let is_undo = ["bctl resume", "bctl nodes attach 2"].contains(&&*row.command);
        if is_undo {
            bctl(&balancer, &row.undo).succeeded();
        }
        bctl(&balancer, &row.command.replace("ID", id)).succeeded();
        if row.command.starts_with("bctl nodes promote") {
            wait_statuses(&balancer, ["up", "up", "up"]);
        }
        if !is_undo && !row.undo.is_empty() {
            bctl(&balancer, &row.undo).succeeded();
        }
        wait_statuses(&balancer, ["up", "up", "up"]);
        let done = load.completed_rounds();
        wait::until_true("the load to continue", || load.completed_rounds() > done + 20);
        let results = load.finish();
        let text =
            format!("{} ({}): {:?} {:?}", row.command, row.clients, results.errors, results.disconnects);
        assert!(results.errors.is_empty() && results.disconnects.is_empty(), "{text}");
    }
}
