//! Queries the other servers for their timelines if no pgbalancer answers.
//!
//! A replaced primary that starts as one takes the commits of clients that list all hosts. A later timeline elsewhere is no proof,
//! since a standby may have been promoted by accident. So it only holds the start back, and never causes a rewind.
//!
//! The addresses are those of `--servers`, of `primary_conninfo`, and of the last report. These are kept beside the saved WAL, and
//! are replaced by each report.

use std::collections::BTreeSet;
use std::fs;

use super::decision::{Finding, Node, Report, Role};
use super::primary::Primary;
use super::server::LocalServer;
use super::{Address, Options, failed, is_own_address, saved, say};
use auth::pgclient::conninfo::Source;
use base::net::ServerAddress;
use base::types::MAX_NODES;

const FILE: &str = "servers";

/// Returns the address from which standbys stream.
pub(super) fn address_of(node: &Node) -> Address {
    Address { host: node.replication_host.clone(), port: node.replication_port }
}

/// Stores the addresses of a report. A failure must not keep the server from starting.
pub(super) fn remember(server: &LocalServer, report: &Report) {
    let text: String = report.nodes.iter().map(|node| format!("{}\n", address_of(node))).collect();
    let path = server.save_root.join(FILE);
    if fs::read_to_string(&path).is_ok_and(|known| known == text) {
        return;
    }
    let written = base::stored::check_file(&path)
        .map_err(failed("replace", &path))
        .and_then(|()| saved::create_directory(&server.save_root))
        .and_then(|()| saved::write(&server.save_root, FILE, text.as_bytes()));
    written.unwrap_or_else(|why| say(&format!("warning: {why}")));
}

/// Returns what the other servers show. `why`: the reason why no pgbalancer has answered.
pub(super) fn query_timelines(options: &Options, server: &LocalServer, mut why: String) -> Finding {
    if !options.before_start || !matches!(server.role, Role::Primary | Role::StoppedPrimary) {
        return Finding::Unreachable(why);
    }
    let addresses = find_addresses(options, server);
    if addresses.is_empty() {
        why += "; no other server is known (see --servers)";
    }
    let answers: Vec<_> = std::thread::scope(|scope| {
        let ask =
            |address: Address| scope.spawn(move || Primary::connect(server, address, &options.login, true));
        let threads: Vec<_> = addresses.into_iter().map(ask).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()).collect()
    });
    for answer in answers {
        match answer {
            Ok(other)
                if other.system_id == server.system_id && other.branch.timeline > server.branch.timeline =>
            {
                return Finding::LaterTimeline(other.address.to_string());
            }
            Ok(_) => {}
            Err(error) => why += &format!("; {}", error.lines().next().unwrap_or_default()),
        }
    }
    Finding::Unreachable(why)
}

fn find_addresses(options: &Options, server: &LocalServer) -> BTreeSet<Address> {
    let remembered = fs::read_to_string(server.save_root.join(FILE)).unwrap_or_default();
    let remembered = remembered.lines().take(MAX_NODES).filter_map(|line| line.parse().ok());
    let source = Source::parse(&server.conninfo, "")
        .address
        .map(|ServerAddress { host, port }| Address { host, port });
    let all = options.servers.iter().cloned().chain(remembered).chain(source);
    all.filter(|it| !is_own_address(server, &it.host, it.port)).collect()
}

#[test]
fn servers_of_each_release_keep_each_value() {
    for sample in [
        include_str!("../../../tests/data/stored/1.4.0/servers"),
        include_str!("../../../tests/data/stored/1.5.0/servers"),
    ] {
        let lines = sample.lines().map(|line| format!("{}\n", line.parse::<Address>().unwrap()));
        assert_eq!(lines.collect::<String>(), sample);
    }
}
