//! Real applications during maintenance, with the files of `init` and directly.
//!
//! `tests/clients/applications/maintenance/compare.py` has the steps and the checks. It asks this test to stop and start servers.
//!
//! Django, asyncpg and four job queues run during the maintenance of tables, partitions and indexes, migrations, and restarts of each server.
//! Through pgbalancer they may get no further error, and wait at most 2 s longer; a read-only transaction that cannot be repeated may fail
//! once in a step. The test needs `scripts/need applications` and an idle machine for two minutes. With `--no-capture`, it prints a table.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use crate::harness::{Cluster, tools};
use crate::hosts::init::{CLIENT_PASSWORD, Running};

#[test]
fn applications_get_no_further_errors_or_waits() {
    let cluster = Cluster::private();
    let running = Running::after_init(&cluster);
    let mut command = tools::application(&running.target, "maintenance/compare.py");
    command.arg(tools::installed("applications"));
    command.arg("--node-ports").args(cluster.nodes.iter().map(|node| node.port.to_string()));
    command.env("PGPASSWORD", CLIENT_PASSWORD).env("PYTHONDONTWRITEBYTECODE", "1");
    let mut script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    for request in BufReader::new(script.stdout.take().unwrap()).lines().map(Result::unwrap) {
        let node = |id: &str| &cluster.nodes[id.parse::<usize>().unwrap()];
        match request.split_once(' ') {
            Some(("stop", id)) => node(id).stop(),
            Some(("start", id)) => node(id).start(),
            _ => panic!("unknown request: {request}"),
        }
        writeln!(script.stdin.as_mut().unwrap(), "done").unwrap();
    }
    assert!(script.wait().unwrap().success(), "the comparison has failed; see its output above");
}
