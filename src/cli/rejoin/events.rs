//! Tells pgbalancer of each rewind and full copy.
//!
//! The description is stored before any data is removed, and stays until an instance has taken it. So neither a killed run nor an
//! outage of pgbalancer hides a rewind: the watch sends it later.

use std::fs;

use super::binding::Identity;
use super::decision::Role;
use super::server::{LocalServer, lsn_text};
use super::wal::OwnCommits;
use super::{Options, Result, failed, find_cluster, saved, say};
use base::sys::clock;
use state::position::Lsn;

/// Directory beside the saved WAL, with a file for each description.
const DIRECTORY: &str = "unreported";

/// Prints and stores what is about to be removed: the WAL behind `fork`, or else all data.
pub(super) fn note_removal(server: &LocalServer, fork: Option<Lsn>) -> Result<()> {
    let timeline = server.branch.timeline;
    let removal = match fork {
        Some(fork) => {
            let commits = OwnCommits::count(server, fork)?;
            format!("a rewind removes {commits} of timeline {timeline} after {}", lsn_text(fork))
        }
        None if server.role == Role::Incomplete => "a full copy replaces incomplete data".to_owned(),
        None => format!("a full copy replaces all data of timeline {timeline}"),
    };
    let text = format!("{removal}; the last WAL is saved in {}", server.saved().wal().display());
    say(&text);
    let directory = server.save_root.join(DIRECTORY);
    saved::create_directory(&directory)?;
    saved::write(&directory, &clock::unix_millis().to_string(), text.as_bytes())
}

/// Sends the stored descriptions to all instances.
pub(super) fn send_stored(options: &Options, server: &LocalServer) -> Result<()> {
    let directory = server.save_root.join(DIRECTORY);
    let mut times: Vec<u64> = saved::list(&directory)?.iter().filter_map(|name| name.parse().ok()).collect();
    times.sort_unstable();
    for path in times.iter().map(|time| directory.join(time.to_string())) {
        let text = fs::read_to_string(&path).map_err(failed("read", &path))?;
        let results = options.addresses().into_iter().map(|address| send(options, server, address, &text));
        results
            .reduce(Result::or)
            .transpose()
            .map_err(|why| format!("could not report a rewind yet: {why}"))?;
        saved::remove(&path)?;
    }
    Ok(())
}

fn send(options: &Options, server: &LocalServer, address: Option<&str>, text: &str) -> Result<()> {
    let (cluster, report) = find_cluster(options, server, address)?;
    let node = Identity::find(options, server, &report).presumed().ok_or("this server is no node")?;
    let body = serde_json::json!({ "description": text });
    options
        .instance(address, cluster.as_deref())?
        .post(&format!("/nodes/{}/rewinds", node.id), Some(&body))
        .map(drop)
}
