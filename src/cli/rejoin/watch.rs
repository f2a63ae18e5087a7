//! `--watch`: waits until the server has to be started again, which the drop-in then does.
//!
//! That has two causes. A switchover has stopped a server that cannot restart itself, because it runs in a service. Or a primary was
//! replaced while it was frozen or cut off, and still runs. The watch stops that one, and its next start rewinds it.
//!
//! A sound server costs only a look at its files: pgbalancer is asked only after it has made the server read-only.

use std::fs::{self, File};
use std::thread;
use std::time::Duration;

use super::plan::{Gate, Method, Role};
use super::server::{AUTO_CONF, LocalServer};
use super::{Options, POLL_INTERVAL, Result, Step, ask_instances, failed, is_own_node, look, rebuild, say};
use crate::auth::pgclient::conninfo::Fence;
use crate::cluster::server_control::{RESTART_FILE, WATCH_FILE};

/// Pause before each attempt. In it, pgbalancer itself restarts a former primary that needs no rewind.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(3);

/// Returns when the server has stopped, and should be started.
pub(super) fn run(options: &Options, server: &LocalServer) -> Result<()> {
    server.unlock()?;
    let take_request = || fs::remove_file(server.data.join(RESTART_FILE)).is_ok();
    // The start before this watch has served an earlier request.
    take_request();
    let mut presence = None;
    let mut last_reason = String::new();
    while !take_request() {
        thread::sleep(POLL_INTERVAL);
        if server.postmaster()?.is_none() {
            continue;
        }
        // A rewind by hand replaces the file, so the lock is renewed.
        presence.replace(announce(server)?);
        let settings = fs::read(server.data.join(AUTO_CONF)).unwrap_or_default();
        if !String::from_utf8_lossy(&settings).contains(Fence::Writes.prefix()) {
            continue;
        }
        thread::sleep(ATTEMPT_PAUSE);
        let Err(why) = stop_replaced(&options.with_stored_setup(server)?, server) else { return Ok(()) };
        if why != last_reason {
            say(&format!("the read-only server keeps running: {why}"));
            last_reason = why;
        }
    }
    while server.postmaster()?.is_some() {
        thread::sleep(POLL_INTERVAL / 5);
    }
    say("pgbalancer has stopped the server for its start as a standby");
    Ok(())
}

/// Returns the lock that tells a switchover of this watch.
fn announce(server: &LocalServer) -> Result<File> {
    let path = server.data.join(WATCH_FILE);
    let file = File::options().create(true).append(true).open(&path).map_err(failed("open", &path))?;
    file.lock_shared().map_err(failed("lock", &path))?;
    Ok(file)
}

/// Stops the server if it was replaced, and its successor answers.
fn stop_replaced(options: &Options, watched: &LocalServer) -> Result<()> {
    let check_consent = || {
        let report = ask_instances(options, watched)?;
        let is_allowed =
            report.nodes.iter().any(|it| is_own_node(options, watched, it) && report.allows_rewind(it));
        if is_allowed {
            Ok(())
        } else {
            Err("it is detached, pgbalancer is paused, or no undisputed failover has replaced it".to_owned())
        }
    };
    check_consent()?;
    let server = LocalServer::open(options)?;
    let mut gate = Gate::new(server.role, server.branch.timeline, server.is_fenced());
    match look(options, &server, &mut gate, false)? {
        Step::Rebuild(method, primary, replication) => {
            // The start creates it again, and then knows that it must drop it after a failure.
            replication.drop_new_slot(&server);
            let fork = match method {
                Method::Rewind(fork) if server.role == Role::Primary => fork,
                _ => return Err("it is no primary that a rewind repairs".to_owned()),
            };
            rebuild::check_primary_wal(&server, &primary, fork)?;
            // The look may have waited for a checkpoint of the successor.
            check_consent()?;
            say("the server was replaced: stopping it for a rewind");
            server.stop("immediate")
        }

        Step::Leave(why) | Step::Refuse(why) => Err(why),
        Step::Wait(finding) => Err(finding.describe()),
    }
}
