//! `rejoin --watch` (the *watch*) runs beside PostgreSQL, and exits when the server has to be started again. The
//! systemd drop-in that runs the watch then restarts the service.
//!
//! | cause | the server is stopped by |
//! |---|---|
//! | a switchover, or a rejoin by hand: a server in a service cannot be started otherwise | that command |
//! | a failover has left a primary, or a standby past the fork, running; its next start rewinds it | the watch, with `rewind_permit` |
//!
//! The watch also renews the `binding` (the stored proof that this host is a certain node, and not a clone of it), and
//! sends pgbalancer the `events` about earlier rewinds that it has not received yet.
//!
//! A *fenced* server is a replaced primary that pgbalancer has made read-only. A *held* server is a standby that is
//! kept without a *source* to stream from, because it may be a clone or a restored backup (`hold.rs`).

use std::fs::{self, File, TryLockError};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::binding::{self, Binding, Identity};
use super::decision::{Method, Report, Role, StartGate};
use super::probe::{OperatorPrompt, Step, probe};
use super::rewind_permit::HoldReason;
use super::server::LocalServer;
use super::{Options, POLL_INTERVAL, Result, events, failed, hold, query_instances, rebuild, saved, say};
use auth::pgclient::conninfo::Fence;
use cluster::server_control::{RESTART_FILE, WATCH_FILE};

/// Pause before the first probe of a server that has just started or was fenced. In this time pgbalancer
/// checks the server, and restarts a former primary by itself if it needs no rewind.
const SHORT_PAUSE: Duration = Duration::from_secs(3);
/// Pause between the probes of a server that is not fenced.
const LONG_PAUSE: Duration = Duration::from_secs(15);

/// The result of one check of the running server.
enum Outcome {
    Running,
    /// The server keeps running, because only a person can decide whether it may be rewound.
    InDoubt(OperatorPrompt),
    /// The server was stopped, so that its next start rewinds it.
    Stopped,
}

/// Returns when the server has stopped, and should be started.
pub(super) fn run(options: &Options, server: &Arc<LocalServer>) -> Result<()> {
    server.unlock()?;
    let take_request = || fs::remove_file(server.data.join(RESTART_FILE)).is_ok();
    discard_served_request(server)?;
    // The checks run in their own thread, because a pgbalancer that does not answer must not delay the restart after a
    // switchover.
    let checker = {
        let options = options.clone();
        let server = Arc::clone(server);
        thread::Builder::new().spawn(move || check_until_stop(&options, &server))
    };
    let checker = checker.map_err(|error| format!("could not start a thread: {error}"))?;
    let mut presence = None;
    while !take_request() {
        if checker.is_finished() {
            return checker.join().map_err(|_| "the watch has failed")?;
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

/// Removes a request for a restart if the server has started since.
///
/// Any other request stays. A switchover just after a boot may have stopped the server before this watch began, and nothing
/// else would start it.
fn discard_served_request(server: &LocalServer) -> Result<()> {
    let path = server.data.join(RESTART_FILE);
    let Some(request) = saved::if_exists(fs::read(&path)).map_err(failed("read", &path))? else {
        return Ok(());
    };
    // A switchover writes the beginning of `postmaster.pid` into its request, which identifies the run that it has
    // stopped. A request without content comes from `request_start`, after the server has stopped.
    let is_other_run = fs::read(server.data.join("postmaster.pid"))
        .is_ok_and(|it| request.is_empty() || !it.starts_with(&request));
    if is_other_run && server.postmaster()?.is_some() { saved::remove(&path) } else { Ok(()) }
}

/// Takes a shared lock on a file in the data directory. From that lock, a switchover or a rejoin by hand can tell that
/// a watch is running, and will have the server started again.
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

/// Asks the watch, which is another process, to have the stopped server started. Our lock on the server is released
/// first, because that start runs `rejoin` again.
pub(super) fn request_start(server: &LocalServer) -> Result<()> {
    server.unlock()?;
    saved::write(&server.data, RESTART_FILE, b"")
}

/// Checks the running server regularly, and returns after it has stopped the server for a rewind. A fenced
/// server is checked more often, because pgbalancer has already found it to be a replaced primary.
fn check_until_stop(options: &Options, server: &LocalServer) -> Result<()> {
    let mut due = Instant::now() + SHORT_PAUSE;
    let mut was_fenced = false;
    let mut is_in_doubt = false;
    let mut last_reason = String::new();
    loop {
        thread::sleep(POLL_INTERVAL);
        let is_fenced = hold::has_fence(server, Fence::Writes) && !hold::has_fence(server, Fence::Held);
        if server.postmaster()?.is_none() || hold::is_copy(server) || is_fenced != was_fenced {
            due = Instant::now() + SHORT_PAUSE;
            is_in_doubt = false;
        }
        was_fenced = is_fenced;
        if Instant::now() < due {
            continue;
        }
        match check_server(&options.with_stored_setup(server)?, server, is_fenced, is_in_doubt) {
            Ok(Outcome::InDoubt(prompt)) => {
                say(&format!("the server keeps running: {}", prompt.describe(options)));
                is_in_doubt = true;
            }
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

/// Checks the running server once: renews its binding, sends stored events, and stops the server if it should
/// be rewound.
///
/// `is_in_doubt` is true if an earlier probe has found that only a person can decide. We then skip the probe, which
/// would compare the WAL again in vain.
fn check_server(
    options: &Options,
    server: &LocalServer,
    is_fenced: bool,
    is_in_doubt: bool,
) -> Result<Outcome> {
    let report = query_instances(options, server)?;
    renew_binding(options, server, &report)?;
    let sent = events::send_stored(options, server);

    // A primary is stopped only after pgbalancer has fenced it, so that the watch does not stop a primary
    // that is still in use.
    match check_suggested(options, server, &report) {
        Ok(()) if !is_in_doubt && (is_fenced || server.data.join("standby.signal").exists()) => {
            stop_replaced(options)
        }
        Err(why) if is_fenced => Err(why),
        _ => sent.map(|()| Outcome::Running),
    }
}

/// Binds a server that is not bound yet, or has another address or host now. A standby that turns out to be a
/// copy is held, and a held one that turns out to be the node gets its source back.
fn renew_binding(options: &Options, watched: &LocalServer, report: &Report) -> Result<()> {
    let identity = Identity::find(options, watched, report);
    let mut is_node = identity.proven().is_some();
    if !matches!(identity, Identity::Bound(_)) {
        match binding::prove(options, watched, report) {
            Ok(Some(node)) => {
                binding::bind(watched, report, node)?;
                is_node = true;
            }
            Err(why) if !is_node => return Err(why),
            Ok(None) | Err(_) => {}
        }
    }

    // The rest applies only to ordinary standbys, whose `standby.signal` is empty. A former primary has a
    // mark in that file.
    if !fs::read(watched.data.join("standby.signal")).is_ok_and(|it| it.is_empty()) {
        return Ok(());
    }

    let is_held = hold::has_fence(watched, Fence::Held);
    if is_node && is_held {
        hold::end(&LocalServer::open(options)?)?;
        say("the standby has its source again");
    }

    // A copy may have started while no pgbalancer answered. We hold it only on evidence, namely that the
    // original runs or the binding is from another host. A server that was never bound may just be out of
    // pgbalancer's reach.
    let has_original = identity.presumed().is_some_and(|node| node.started_at.is_some());
    if !is_node && !is_held && (has_original || Binding::load(watched)?.is_some_and(|it| !it.fits(watched))) {
        hold::begin(&LocalServer::open(options)?)?;
        say(&format!(
            "the standby has lost its source: {}",
            OperatorPrompt::of(HoldReason::Host, Role::Standby).describe(options)
        ));
    }
    Ok(())
}

/// Fails unless this server is proven to be a node, and pgbalancer's report suggests rewinding that node now.
fn check_suggested(options: &Options, server: &LocalServer, report: &Report) -> Result<()> {
    if Identity::find(options, server, report).proven().is_some_and(|node| report.suggests_rewind(node)) {
        return Ok(());
    }
    Err(format!(
        "it was detached, pgbalancer is paused, or no undisputed failover has left it; to rewind it, remove its own commits with: {} --as-node --accept-loss",
        options.command_line()
    ))
}

/// Stops the server if its next start would rewind it. All checks of that start are made here first, so that
/// a server which could not be rewound keeps running, and its rows can still be read.
fn stop_replaced(options: &Options) -> Result<Outcome> {
    let server = LocalServer::open(options)?;
    let mut gate = StartGate::new(server.role, server.branch.timeline, server.is_fenced());
    match probe(options, &server, &mut gate, false)? {
        Step::Rebuild(method, primary, replication) => {
            // The probe may have created a replication slot. The next start creates it again, and only then
            // knows that it must drop the slot after a failure.
            replication.drop_new_slot(&server);
            let Method::Rewind(fork) = method else { return Err("it needs no rewind".to_owned()) };
            rebuild::check_primary_wal(&server, &primary, fork)?;

            // The probe may have waited for a checkpoint of the successor, and an operator may have detached
            // the node or paused pgbalancer meanwhile.
            check_suggested(options, &server, &query_instances(options, &server)?)?;
            say("the server was replaced: stopping it for a rewind");
            server.stop("immediate").map(|()| Outcome::Stopped)
        }
        Step::Hold(prompt) => Ok(Outcome::InDoubt(prompt)),
        Step::Leave(why) | Step::Refuse(why) => Err(why),
        Step::Wait(finding) => Err(finding.describe()),
    }
}
