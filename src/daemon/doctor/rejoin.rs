//! Finds the servers that would not rejoin by themselves, from the reports of their watches.
//!
//! A report is expected from each node if the cluster has `rest_api_server_token`, and otherwise from those that have sent one.

use std::path::Path;

use super::Problem;
use super::server::ServerFacts;
use crate::supervisor::Launch;
use admin::watch_report::{ReceivedReport, install_command};
use base::sys::clock;
use state::config::{Config, WorkFile};

const NO_REPORT: &str = "its watch does not report, so the server may not rejoin after a failover; causes are a new token or \
    address, pg_upgrade, a stopped server, and a missing drop-in";

pub(super) fn problems(
    launch: &Launch,
    config: &Config,
    work_dir: &Path,
    facts: &[ServerFacts],
) -> Vec<Problem> {
    let has_token = !config.rest_api_server_token.is_empty();
    let mut problems = Vec::new();
    for node in config.backends() {
        let path = work_dir.join(WorkFile::WatchReport(node.id).name());
        let last = match ReceivedReport::load(&path) {
            Ok(None) if !has_token => continue,
            Ok(last) => last,
            Err(error) => {
                let text = format!("could not read {}: {error}", path.display());
                problems.push(Problem::of_node(
                    node.id,
                    text,
                    "run this check as the user of pgbalancer, or remove the file",
                ));
                continue;
            }
        };
        let watched = last.as_ref().map(|it| it.report.data_directory.as_str());
        let running = facts.iter().find(|it| it.node == node.id).and_then(|it| it.data_directory.as_deref());
        let directory = running.or(watched).filter(|it| is_printable_path(it)).unwrap_or("DATADIR");
        let fix = if has_token {
            // The drop-in of another directory takes effect only at a start.
            let restart = (watched != Some(directory)).then_some("--restart");
            let options: Vec<&str> = restart.into_iter().chain(["-D", directory]).collect();
            install_command(&launch.config_path, &node.hostname, &options)
        } else {
            format!(
                "set rest_api_server_token in {}, and run this check again; if the server needs no rejoin, remove {}",
                launch.config_path.display(),
                path.display()
            )
        };
        let Some(current) = last.filter(|it| it.is_current(config, &node, clock::unix_seconds())) else {
            problems.push(Problem::of_node(node.id, NO_REPORT, fix));
            continue;
        };
        if let Some(why) = current.report.problem {
            problems.push(Problem::of_node(
                node.id,
                format!("the server could not rejoin after a failover: {why}"),
                fix,
            ));
        }
    }
    problems
}

/// The path comes from another host, and becomes a part of a command for root. Quotes would not make an option or a control
/// character harmless.
fn is_printable_path(path: &str) -> bool {
    path.starts_with('/') && !path.contains(char::is_control)
}
