//! `--watch`: waits until the server has to be started again, which the drop-in then does.
//!
//! | cause | the server is stopped by |
//! |---|---|
//! | a switchover, or a rejoin by hand: a server in a service cannot be started otherwise | that command |
//! | a failover has left a primary, or a standby past the fork, running; its next start rewinds it | the watch, with `consent` |
//! | a held server has proven to be its node; its next start judges it again | the watch |

use std::fs::{self, File, TryLockError};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::binding::{self, Identity};
use super::consent::Doubt;
use super::look::{Question, Step, look};
use super::plan::{Gate, Method, Report, Role};
use super::server::LocalServer;
use super::{Options, POLL_INTERVAL, Result, ask_instances, events, failed, hold, rebuild, saved, say};
use crate::auth::pgclient::conninfo::Fence;
use crate::cluster::server_control::{RESTART_FILE, WATCH_FILE};

/// Pause before the first look at a server that has just started or is fenced. In it, pgbalancer checks the server, and itself
/// restarts a former primary that needs no rewind.
const SHORT_PAUSE: Duration = Duration::from_secs(3);
/// Pause between the looks at other servers.
const LONG_PAUSE: Duration = Duration::from_secs(15);

/// What a look at the running server has done.
#[derive(PartialEq, Eq)]
enum Outcome {
    Running,
    Stopped,
}

/// Returns when the server has stopped, and should be started.
pub(super) fn run(options: &Options, server: &Arc<LocalServer>) -> Result<()> {
    server.unlock()?;
    let take_request = || fs::remove_file(server.data.join(RESTART_FILE)).is_ok();
    // The start before this watch has served an earlier request.
    take_request();
    // A silent instance must not delay the restart after a switchover.
    let attendant = {
        let options = options.clone();
        let server = Arc::clone(server);
        thread::Builder::new().spawn(move || attend_until_stop(&options, &server))
    };
    let attendant = attendant.map_err(|error| format!("could not start a thread: {error}"))?;
    let mut presence = None;
    while !take_request() {
        if attendant.is_finished() {
            return attendant.join().map_err(|_| "the watch has failed")?;
        }
        thread::sleep(POLL_INTERVAL);
        if server.postmaster()?.is_some() {
            // A rewind by hand replaces the file, so the lock is renewed.
            presence.replace(announce(server)?);
        }
    }
    while server.postmaster()?.is_some() {
        thread::sleep(POLL_INTERVAL / 5);
    }
    say("pgbalancer has stopped the server for its start in a new role");
    Ok(())
}

/// Returns the lock that tells a switchover of this watch.
fn announce(server: &LocalServer) -> Result<File> {
    let path = server.data.join(WATCH_FILE);
    let file = File::options().create(true).append(true).open(&path).map_err(failed("open", &path))?;
    file.lock_shared().map_err(failed("lock", &path))?;
    Ok(file)
}

/// True if another process watches the server.
pub(super) fn is_present(server: &LocalServer) -> bool {
    File::open(server.data.join(WATCH_FILE))
        .is_ok_and(|it| matches!(it.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Lets that process start the stopped server.
pub(super) fn request_start(server: &LocalServer) -> Result<()> {
    server.unlock()?;
    saved::write(&server.data, RESTART_FILE, b"")
}

/// Looks at the server regularly, and returns after stopping it.
fn attend_until_stop(options: &Options, server: &LocalServer) -> Result<()> {
    let mut due = Instant::now() + SHORT_PAUSE;
    let mut was_fenced = false;
    let mut last_reason = String::new();
    loop {
        thread::sleep(POLL_INTERVAL);
        let is_fenced = hold::has_fence(server, Fence::Writes) && !hold::has_fence(server, Fence::Held);
        if server.postmaster()?.is_none() || hold::is_copy(server) || is_fenced != was_fenced {
            due = Instant::now() + SHORT_PAUSE;
        }
        was_fenced = is_fenced;
        if Instant::now() < due {
            continue;
        }
        match attend(&options.with_stored_setup(server)?, server, is_fenced) {
            Ok(Outcome::Stopped) => return Ok(()),
            Err(why) if why != last_reason => {
                say(&format!("the {}server keeps running: {why}", if is_fenced { "read-only " } else { "" }));
                last_reason = why;
            }
            Ok(Outcome::Running) | Err(_) => {}
        }
        due = Instant::now() + if is_fenced { SHORT_PAUSE } else { LONG_PAUSE };
    }
}

fn attend(options: &Options, server: &LocalServer, is_fenced: bool) -> Result<Outcome> {
    let report = ask_instances(options, server)?;
    if renew_binding(options, server, &report)? == Outcome::Stopped {
        return Ok(Outcome::Stopped);
    }
    let sent = events::send_stored(options, server);
    let is_standby = server.data.join("standby.signal").exists() && !hold::has_fence(server, Fence::Held);
    match check_suggested(options, server, &report) {
        Ok(()) if is_fenced || is_standby => stop_replaced(options).map(|()| Outcome::Stopped),
        Err(why) if is_fenced => Err(why),
        _ => sent.map(|()| Outcome::Running),
    }
}

/// Binds a server that is not bound yet, or has another address or host now. Holds a standby that proves to be a copy.
fn renew_binding(options: &Options, watched: &LocalServer, report: &Report) -> Result<Outcome> {
    let identity = Identity::find(options, watched, report);
    if let Identity::Bound(_) = identity {
        return Ok(Outcome::Running);
    }
    let is_held = hold::has_fence(watched, Fence::Held);
    match (binding::prove(options, watched, report), identity) {
        (Ok(Some(node)), _) => {
            binding::bind(watched, report, node)?;
            if is_held && identity.proven().is_none() {
                // The lock shows that no person works on the server.
                LocalServer::open(options)?.stop("fast")?;
                return Ok(Outcome::Stopped);
            }
        }
        // It has started while no pgbalancer answered, and its original runs, too.
        (Ok(None), Identity::Presumed(node))
            if node.started_at.is_some() && !is_held && watched.data.join("standby.signal").exists() =>
        {
            let server = LocalServer::open(options)?;
            if server.role == Role::Standby {
                hold::begin(&server)?;
                say(&format!(
                    "the standby has lost its source: {}",
                    Question::of(Doubt::Host).describe(options)
                ));
            }
        }
        (Err(why), Identity::Presumed(_) | Identity::Unknown) => return Err(why),
        _ => {}
    }
    Ok(Outcome::Running)
}

fn check_suggested(options: &Options, server: &LocalServer, report: &Report) -> Result<()> {
    if Identity::find(options, server, report).proven().is_some_and(|node| report.suggests_rewind(node)) {
        return Ok(());
    }
    Err(format!(
        "it was detached, pgbalancer is paused, or no undisputed failover has left it; to rewind it, run: {} --as-node",
        options.command_line()
    ))
}

/// Stops the server if its next start would rewind it.
fn stop_replaced(options: &Options) -> Result<()> {
    let server = LocalServer::open(options)?;
    let mut gate = Gate::new(server.role, server.branch.timeline, server.is_fenced());
    match look(options, &server, &mut gate, false)? {
        Step::Rebuild(method, primary, replication) => {
            // The start creates it again, and then knows that it must drop it after a failure.
            replication.drop_new_slot(&server);
            let Method::Rewind(fork) = method else { return Err("it needs no rewind".to_owned()) };
            rebuild::check_primary_wal(&server, &primary, fork)?;
            // The look may have waited for a checkpoint of the successor.
            check_suggested(options, &server, &ask_instances(options, &server)?)?;
            say("the server was replaced: stopping it for a rewind");
            server.stop("immediate")
        }
        Step::Hold(question) => Err(question.describe(options)),
        Step::Leave(why) | Step::Refuse(why) => Err(why),
        Step::Wait(finding) => Err(finding.describe()),
    }
}
