//! Keeps a server apart from the cluster: either until a person decides what it is, or for good as a declared
//! copy.
//!
//! A *held* server is a standby without a source, that is, it streams from no server. It accepts no writes, and its
//! rows can still be read. The hold consists of lines at the end of `postgresql.auto.conf` that contain [`Fence::Held`]
//! (a *fence* is a mark that pgbalancer puts in front of a setting such as `primary_conninfo`). So the hold applies
//! however the server is started, pgbalancer can see it and leaves the server alone, and it disappears when the data is
//! replaced. The earlier lines of the file stay, so removing ours restores the settings.
//!
//! A *declared copy* is a clone that an operator has made independent with `--as-copy`, for example for staging.

use std::fs;

use super::archive::history_timeline;
use super::decision::{NodeState, Role};
use super::server::{AUTO_CONF, LocalServer, output};
use super::{Options, Result, binding, rebuild, saved, say, waiting_standby};
use auth::pgclient::conninfo::Fence;

/// A file in the data directory of a declared copy.
const COPY_MARK: &str = "rejoin.copy";
/// Turns the rest of a shell command into a comment, and fails.
const FAILURE: &str = "exit 1 # ";

/// Returns `restore_command` or `archive_command` as it was before the hold disabled it.
pub(super) fn original_command(value: &str) -> &str {
    value.strip_prefix(FAILURE).and_then(|it| it.strip_prefix(Fence::Held.prefix())).unwrap_or(value)
}

/// True if `postgresql.auto.conf` contains this fence. The file is read again, because it may have changed since
/// `server` was read.
pub(super) fn has_fence(server: &LocalServer, fence: Fence) -> bool {
    fs::read(server.data.join(AUTO_CONF))
        .is_ok_and(|it| String::from_utf8_lossy(&it).contains(fence.prefix()))
}

/// Holds the server, so that it neither accepts writes nor replays WAL from the cluster. The server must be
/// stopped, unless it is a standby.
pub(super) fn begin(server: &LocalServer) -> Result<()> {
    if server.is_held() {
        return Ok(());
    }
    let fence = Fence::Held.prefix();
    let mut settings = vec![("primary_conninfo", format!("{fence}{}", Fence::split(&server.conninfo).1))];

    // A former primary must not replay WAL from the archive over its data. A standby keeps its
    // `restore_command`, because it may need the archive to become consistent, and is meant to replay it.
    if server.role != Role::Standby {
        settings.push(("restore_command", format!("{FAILURE}{fence}{}", server.setting("restore_command")?)));
    }

    // With `archive_mode = always` even a standby archives, and a copy must not write into the archive of its
    // original.
    if server.setting("archive_mode")? == "always" {
        settings.push(("archive_command", format!("{FAILURE}{fence}{}", server.setting("archive_command")?)));
    }
    let is_primary = matches!(server.role, Role::Primary | Role::StoppedPrimary);

    // Save the WAL and the settings for a later rewind. The data itself stays, so a failure here, such as a
    // full disk, is no reason to keep the server down.
    if is_primary && let Err(why) = server.saved().seal().and_then(|()| rebuild::save(server, None)) {
        say(&format!("warning: {why}"));
    }
    if server.role == Role::FormerPrimary {
        forget_later_timelines(server)?;
    }
    // A server that is a standby already may be meant to stop at its target.
    if server.role != Role::Standby {
        server.clear_recovery_targets()?;
    }

    // The fence is written before `standby.signal`, so that an interruption never leaves a former primary as
    // a standby with a source.
    server.change_settings(|_| false, &settings)?;
    // The mark tells a later run that this standby was a primary, and may need a rewind.
    let mark = match server.role {
        Role::Standby => String::new(),
        _ => waiting_standby::mark(server.branch.timeline),
    };
    saved::write(&server.data, "standby.signal", mark.as_bytes())?;
    reload(server)
}

/// Removes the history files of later timelines, which the server has fetched while `rejoin` ran it as a [waiting
/// standby](waiting_standby) to tell pgbalancer its WAL position.
///
/// A usual start follows the latest timeline in `pg_wal`, and fails if the data is past its fork. The WAL receiver fetches the files
/// again after the hold.
fn forget_later_timelines(server: &LocalServer) -> Result<()> {
    let wal = server.data.join("pg_wal");
    let is_later = |name: &&String| history_timeline(name).is_some_and(|it| it > server.branch.timeline);
    saved::list(&wal)?.iter().filter(is_later).try_for_each(|name| saved::remove(&wal.join(name)))?;
    saved::sync(&wal)
}

/// Restores the settings of a held server. It stays a standby.
pub(super) fn end(server: &LocalServer) -> Result<()> {
    if !has_fence(server, Fence::Held) {
        return Ok(());
    }
    server.change_settings(|line| line.contains(Fence::Held.prefix()), &[])?;
    reload(server)
}

fn reload(server: &LocalServer) -> Result<()> {
    if server.postmaster()?.is_some() {
        output(server.program("pg_ctl").args(["reload", "-D"]).arg(&server.data))?;
    }
    Ok(())
}

/// True if a person has declared the server a copy. If the mark cannot be checked, we assume so, and leave the server
/// alone.
pub(super) fn is_copy(server: &LocalServer) -> bool {
    !matches!(server.data.join(COPY_MARK).try_exists(), Ok(false))
}

/// Removes the mark of a declared copy, because an operator has declared the server to be a node after all
/// (`--as-node`).
pub(super) fn forget_copy(server: &LocalServer) -> Result<()> {
    if is_copy(server) {
        say("warning: --as-copy has changed archive_mode and synchronous_standby_names; set them again");
    }
    saved::remove(&server.data.join(COPY_MARK))
}

/// Handles `--as-copy`: makes the server independent of the cluster. A standby stays a standby, and a former primary
/// accepts writes again. From now on, the `rejoin` that systemd runs before each start leaves the server alone.
pub(super) fn declare_copy(options: &Options, server: &LocalServer) -> Result<()> {
    if server.role == Role::Incomplete {
        return Err(rebuild::UNFINISHED.to_owned());
    }
    let pid = server.postmaster()?;

    // Refuse to turn a node that is in use into a copy. A real copy may be unable to reach pgbalancer, so we
    // refuse only if we can prove that this is the node.
    if pid.is_some()
        && !server.is_held()
        && let Ok(report) = binding::query_after_check(options, server)
        && let Ok(Some(node)) = binding::prove(options, server, &report)
        && node.state == NodeState::InUse
    {
        return Err(format!(
            "pgbalancer uses this server as node {0}; first run: bctl nodes detach {0}",
            node.id
        ));
    }
    let restart = pid.map(|pid| rebuild::stop(server, pid, "fast")).transpose()?;

    // Cut all ties to the original cluster. Otherwise the copy's commits would wait for the standbys of the
    // original, and its WAL would enter their archive.
    let settings = [
        ("primary_conninfo", String::new()),
        ("primary_slot_name", String::new()),
        ("restore_command", String::new()),
        ("synchronous_standby_names", String::new()),
        ("archive_mode", "off".to_owned()),
    ];
    server.replace_settings(&settings)?;
    for (name, value) in settings {
        say(&format!("setting {name} = '{value}'"));
    }
    saved::write(&server.data, COPY_MARK, b"pgbalancer rejoin leaves this server alone\n")?;
    if server.role == Role::Standby {
        say(
            "the server is a copy, and stays a standby: promote it, or give it a source under a name of its own",
        );
    } else {
        saved::remove(&server.data.join("standby.signal"))?;
        say("the server is a copy, and accepts writes");
    }
    rebuild::start_again(server, restart)
}
