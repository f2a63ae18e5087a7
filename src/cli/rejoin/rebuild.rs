//! Rewinds or copies the server. The process may be killed after any step:
//!
//! | step | if it is the last one |
//! |---|---|
//! | stop without a checkpoint, save settings and WAL, archive the waiting files | the data is unchanged |
//! | crash recovery that keeps all WAL, pg_rewind `--dry-run` | the server has all its commits; the next run repeats this |
//! | mark as incomplete, pg_rewind or copy, own settings, last WAL, `standby.signal` | the server cannot start; only a copy helps |
//! | remove the mark | the server is a standby that becomes consistent without its source |
//!
//! The *fork* is the WAL position at which the primary's history leaves the server's timeline. The server's *own* files
//! are those that replication does not maintain, such as settings, certificates and logs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use super::decision::{Method, Role};
use super::primary::{Primary, Replication};
use super::saved::{self, INCOMING, list, remove};
use super::server::{LocalServer, PARKED_SIGNAL, Segment, lsn_text, output};
use super::{Result, archive, events, failed, hold, say, watch};
use base::sys::other_process;
use cluster::server_control::WRITE_WAL_RECORD;
use state::position::{Lsn, parse_lsn};

pub(super) const UNFINISHED: &str =
    "the data directory is incomplete, and the server cannot start: run pgbalancer rejoin with --full-copy";

/// Makes the server a standby of the primary. A server that was running is started again.
pub(super) fn run(
    server: &LocalServer,
    method: Method,
    primary: &Primary,
    replication: &Replication,
) -> Result<()> {
    // First do everything that can fail without harm, while the server is still untouched.
    saved::create_directory(&server.save_root)?;
    if let Method::Rewind(fork) = method {
        let address = &primary.address;
        let timeline = server.branch.timeline;
        say(&format!("the primary {address} has left timeline {timeline} at {}", lsn_text(fork)));
        check_primary_wal(server, primary, fork)?;
    }
    if method != Method::Follow {
        report_lost_slots(server, primary)?;
    }

    // Stop the server without a checkpoint, which could remove WAL that pg_rewind needs.
    let restart = server.postmaster()?.map(|pid| stop(server, pid, "immediate")).transpose()?;
    hold::end(server)?;
    match method {
        Method::Follow => configure(server, replication)?,
        Method::Rewind(fork) => replace_data(server, Some(fork), primary, replication)?,
        Method::Copy => replace_data(server, None, primary, replication)?,
    }
    say(&format!("the server is now a standby of {}", primary.address));
    let saved = server.saved();
    if let Err(why) = saved.seal().and_then(|()| saved.remove_older(server.system_id)) {
        say(&format!("warning: {why}"));
    }
    start_again(server, restart)
}

/// Starts the server as it ran before [`stop`], or tells the operator how to do that. The caller must not change the
/// server afterwards, because another process may be starting it.
pub(super) fn start_again(server: &LocalServer, restart: Option<Restart>) -> Result<()> {
    match restart {
        Some(Restart::Log(log)) => {
            say(&format!("starting the server; its log is {}", log.display()));
            return server.start(&[], &log);
        }
        Some(Restart::Watch) => {
            say("its watch starts the service again");
            return watch::request_start(server);
        }
        Some(Restart::Service(unit)) => say(&format!("start it with: systemctl restart {unit}")),
        None => say("it can be started"),
    }
    Ok(())
}

/// Fails if the WAL since `fork` is neither on the primary nor in the archive.
pub(super) fn check_primary_wal(server: &LocalServer, primary: &Primary, fork: Lsn) -> Result<()> {
    let files = primary.login.query(server, "SELECT pg_ls_dir('pg_wal', true, false)")?;
    check_wal(server, primary, fork, |name| files.lines().any(|file| file == name))
        .map_err(|why| format!("{why}; add --full-copy\nnothing was changed"))
}

/// Rewinds the stopped server to `fork`, or replaces its data by a copy of the primary if there is no `fork`.
fn replace_data(
    server: &LocalServer,
    fork: Option<Lsn>,
    primary: &Primary,
    replication: &Replication,
) -> Result<()> {
    // Both methods overwrite the configuration files and `pg_wal`. So save the settings and the WAL first,
    // and archive the files that the server had not archived yet.
    if server.role != Role::Incomplete {
        save(server, Some(primary))?;
        archive::save_waiting(server, &primary.branch)?;
    }
    archive::archive_saved(server);

    // A rewind that fails halfway leaves data that cannot start. The dry run finds most problems while the
    // data is still intact.
    if let Some(fork) = fork {
        recover(server, fork)?;
        say("testing the rewind");
        let saved = server.saved();
        let tested = saved
            .make_writable(&server.data)
            .and_then(|()| output(pg_rewind(server, primary)?.arg("--dry-run")));
        if let Err(why) = tested {
            saved.restore_settings(&server.data)?;
            return Err(format!(
                "{why}\nthe server is stopped and has its data; correct this, or add --full-copy"
            ));
        }
    }

    // From here on, even an interrupted run has removed data. The mark keeps PostgreSQL from starting on a
    // half-changed directory, and tells the next run that only a copy helps.
    events::note_removal(server, fork)?;
    server.mark_incomplete(fork.is_some())?;
    let changed = match fork {
        // Somebody may have started the server just before the mark was set. Nothing has been changed yet.
        _ if server.postmaster()?.is_some() => {
            if server.role != Role::Incomplete {
                server.mark_complete()?;
            }
            return Err("another program has started the server".to_owned());
        }
        Some(fork) => rewind(server, primary, replication, fork),
        None => copy(server, replication),
    };
    changed.and_then(|()| configure(server, replication)).map_err(|why| format!("{why}\n{UNFINISHED}"))?;
    server.mark_complete()
}

/// How a running server was started.
pub(super) enum Restart {
    /// As a service that `--watch` can restart.
    Watch,
    /// As this systemd unit, without `--watch`, so that the operator must restart it.
    Service(String),
    /// By `pg_ctl`, with this log file.
    Log(PathBuf),
}

/// Stops the server with this mode of `pg_ctl`, and returns how to start it again in the same way.
pub(super) fn stop(server: &LocalServer, pid: i32, mode: &str) -> Result<Restart> {
    let unit = other_process::service(pid).filter(|name| name.contains("postgres"));
    let log = other_process::error_file(pid);
    say("stopping the server");
    server.stop(mode)?;
    Ok(match unit {
        Some(_) if watch::is_present(server) => Restart::Watch,
        Some(unit) => Restart::Service(unit),
        None => Restart::Log(log.unwrap_or_else(|| server.data.join("server.log"))),
    })
}

/// Warns about the replication slots that will be lost, because both pg_rewind and a copy remove all slots of
/// the server.
fn report_lost_slots(server: &LocalServer, primary: &Primary) -> Result<()> {
    let kept =
        "SELECT slot_name::text FROM pg_replication_slots UNION SELECT current_setting('primary_slot_name')";
    let kept = primary.login.query(server, kept)?;
    for slot in
        list(&server.data.join("pg_replslot"))?.iter().filter(|slot| !kept.lines().any(|it| it == *slot))
    {
        say(&format!(
            "warning: replication slot \"{slot}\" is removed here, and does not exist on the primary"
        ));
    }
    Ok(())
}

/// Copies the settings and the WAL to a place outside the data directory, before recovery or a rewind can remove them.
/// If the last checkpoint is before the fork, the WAL from its redo position is enough. Otherwise, or without a primary
/// to compare with, all WAL is saved.
pub(super) fn save(server: &LocalServer, primary: Option<&Primary>) -> Result<()> {
    let control = server.control()?;
    let saved = server.saved();
    let fork = primary.and_then(|it| it.branch.shared_with(&server.branch));
    let is_common = fork.is_some_and(|fork| control.checkpoint < fork);
    let first = if is_common { control.redo - control.redo % control.segment_size } else { 0 };
    let needed = server.segments(&control)?.into_iter().filter(|segment| segment.start >= first);
    let names: Vec<String> = needed.map(|segment| segment.name(control.segment_size)).collect();
    say(&format!("saving the settings and {} WAL files in {}", names.len(), saved.path.display()));
    saved.save(&server.data, &names)
}

/// Puts back the saved WAL files that are missing and end at or before this position.
fn restore_wal(server: &LocalServer, end: Lsn) -> Result<()> {
    let from = server.saved().wal();
    let to = server.data.join("pg_wal");
    let size = server.control()?.segment_size;
    let mut names = list(&from)?;
    names.retain(|name| {
        Segment::parse(name, size).is_some_and(|it| it.start.saturating_add(size) <= end)
            && !to.join(name).exists()
    });
    saved::copy_entries(&from, &to, &names)
}

/// Runs the crash recovery in single-user mode, because pg_rewind needs a server that was shut down cleanly.
///
/// pg_rewind can do that by itself, but the checkpoint at the end would remove the WAL that it needs next. So
/// we run the recovery with a huge `wal_keep_size`. Single-user mode refuses `standby.signal`, so that file
/// is moved aside meanwhile.
fn recover(server: &LocalServer, fork: Lsn) -> Result<()> {
    if !server.control()?.is_clean {
        say("running the crash recovery");
        let path = server.data.join("standby.signal");
        saved::if_exists(fs::rename(&path, server.data.join(PARKED_SIGNAL)))
            .map_err(failed("rename", &path))?;
        let mut postgres = server.program("postgres");
        postgres.arg("--single").args(server.location());
        postgres.args(["-c", "wal_keep_size=1000TB", "-c", "archive_mode=off", "template1"]);
        let recovered = output(&mut postgres);
        server.restore_signal()?;
        recovered.map_err(|why| format!("the crash recovery failed: {why}"))?;

        // If the WAL ended before the fork, the recovery has written its checkpoint where the primary has
        // other WAL. pg_rewind would take that for shared WAL, and find no difference.
        if server.control()?.checkpoint < fork {
            return Err(
                "the WAL of the server ends before the failover; to discard its data, add --full-copy"
                    .to_owned(),
            );
        }
    }
    restore_wal(server, Lsn::MAX)
}

/// Builds the pg_rewind command. If the server has a `restore_command`, pg_rewind may fetch missing WAL from the
/// archive. For a configuration outside the data directory, that needs `--config-file`, which exists since PostgreSQL
/// 15.
fn pg_rewind(server: &LocalServer, primary: &Primary) -> Result<Command> {
    let mut command = primary.login.command(server, "pg_rewind", "--source-server");
    command.args(["--no-ensure-shutdown", "--target-pgdata"]).arg(&server.data).args(sync_option(server)?);
    let is_outside = server.config_file != server.data.join("postgresql.conf");
    if !server.setting("restore_command")?.is_empty() && (!is_outside || server.version >= 15) {
        command.arg("--restore-target-wal");
        if is_outside {
            command.arg(format!("--config-file={}", server.config_file.display()));
        }
    }
    Ok(command)
}

fn sync_option(server: &LocalServer) -> Result<Option<&'static str>> {
    Ok((server.setting("fsync")? == "off").then_some("--no-sync"))
}

/// Runs pg_rewind, and then makes sure that the server has its own settings, and the WAL that it needs to
/// become consistent.
fn rewind(server: &LocalServer, primary: &Primary, replication: &Replication, fork: Lsn) -> Result<()> {
    say("rewinding");
    let start = parse_lsn(&primary.login.query(server, "SELECT pg_current_wal_flush_lsn()")?);
    server.change_with(pg_rewind(server, primary)?.arg("--progress"))?;
    server.saved().restore_settings(&server.data)?;
    // The replay begins before the fork, and pg_rewind removes WAL files that the primary no longer has.
    restore_wal(server, fork)?;
    // pg_rewind writes no `backup_label` if it finds that no rewind is necessary.
    if !server.data.join("backup_label").exists() {
        return Ok(());
    }
    check_wal(server, primary, fork, |name| server.data.join("pg_wal").join(name).exists())?;
    match fetch_last_wal(server, primary, replication, start.ok_or("the primary has told no position")?) {
        // The server can still stream that WAL, or get it from the archive.
        Err(why) if primary.answers(server) => say(&format!("warning: could not fetch the last WAL: {why}")),
        result => result?,
    }
    Ok(())
}

/// Fetches the WAL that the primary has written since `start`, up to the end of the rewind.
///
/// The server accepts no connections until it has replayed that WAL. If the primary died before streaming it,
/// pgbalancer could neither query the server nor give it another source, and a failover would wait for it for
/// ever.
fn fetch_last_wal(
    server: &LocalServer,
    primary: &Primary,
    replication: &Replication,
    start: Lsn,
) -> Result<()> {
    let wal = server.data.join("pg_wal");
    let control = server.control()?;
    let incoming = wal.join(INCOMING);
    remove(&incoming)?;
    saved::create_directory(&incoming)?;
    // pg_receivewal begins with the last file that it finds, so an empty file sets its start. It ends only when it gets
    // WAL past `--endpos`, so we let the primary write one more record.
    let first = Segment { timeline: primary.branch.timeline, start }.name(control.segment_size);
    saved::write(&incoming, &format!("{first}.partial"), b"")?;
    primary.login.run(server, &[WRITE_WAL_RECORD])?;
    let mut receiver = replication.login.command(server, "pg_receivewal", "--dbname");
    receiver
        .args(["--no-loop", "--no-password", "--endpos", &lsn_text(control.min_recovery)])
        .args(sync_option(server)?);
    output(receiver.arg("--directory").arg(&incoming))?;
    for name in list(&incoming)? {
        fs::rename(incoming.join(&name), wal.join(name.trim_end_matches(".partial")))
            .map_err(failed("move a file to", &wal))?;
    }
    remove(&incoming)?;
    saved::sync(&wal)
}

/// Checks that the primary's first WAL after the fork exists, or is in the archive. pg_rewind succeeds without it, and the
/// server would then wait forever.
fn check_wal(
    server: &LocalServer,
    primary: &Primary,
    fork: Lsn,
    exists: impl Fn(&str) -> bool,
) -> Result<()> {
    let size = server.control()?.segment_size;
    // Find the timeline in the name of the file that contains the fork. If several timelines begin within that file,
    // only the file of the last one is complete.
    let last = primary.branch.history.iter().flatten().find(|it| it.end / size > fork / size);
    let name =
        Segment { timeline: last.map_or(primary.branch.timeline, |it| it.timeline), start: fork }.name(size);
    if exists(&name) || archive::restore(server, &name, Instant::now() + archive::TIME_LIMIT)?.is_some() {
        Ok(())
    } else {
        Err(format!("WAL file {name} is neither on {} nor in the archive", primary.address))
    }
}

/// Replaces the data by a base backup. The server's own files, the mark in `PG_VERSION` that forbids a start, and the
/// location of `pg_wal` stay.
///
/// The old data is removed first, because the disk may not hold both. The data directory and `pg_wal` may be mount
/// points, so the copy is made inside of them.
fn copy(server: &LocalServer, replication: &Replication) -> Result<()> {
    let data = &server.data;
    let wal = server.data.join("pg_wal");
    let incoming = data.join(INCOMING);
    let incoming_wal = wal.join(INCOMING);
    let is_data = |name: &String| {
        !saved::is_own(name) && !["PG_VERSION", "pg_wal", "lost+found"].contains(&name.as_str())
    };
    say("removing the data, and copying the primary");
    for links in [data.join("pg_tblspc"), incoming.join("pg_tblspc")] {
        for space in list(&links)?.iter().map(|name| links.join(name)) {
            remove_entries(&space, |name| name.starts_with(&format!("PG_{}_", server.version)))?;
        }
    }
    remove_entries(data, is_data)?;
    remove_entries(&wal, |name| name != "lost+found")?;
    let mut backup = replication.login.command(server, "pg_basebackup", "--dbname");
    backup
        .args(["--checkpoint=fast", "--progress", "--no-password", "--no-manifest"])
        .args(sync_option(server)?);
    server.change_with(backup.arg("--pgdata").arg(&incoming).arg("--waldir").arg(&incoming_wal))?;
    move_up(&incoming_wal, &wal, |_| true)?;
    move_up(&incoming, data, is_data)
}

fn remove_entries(directory: &Path, is_wanted: impl Fn(&String) -> bool) -> Result<()> {
    list(directory)?.into_iter().filter(is_wanted).try_for_each(|name| remove(&directory.join(name)))
}

fn move_up(from: &Path, to: &Path, is_wanted: impl Fn(&String) -> bool) -> Result<()> {
    for name in list(from)?.into_iter().filter(is_wanted) {
        fs::rename(from.join(&name), to.join(&name)).map_err(failed("move a file to", to))?;
    }
    remove(from)?;
    saved::sync(to)
}

/// Makes the server a standby of the primary. Replacing `primary_conninfo` also removes the *fence*, the mark in that
/// setting with which pgbalancer has made a former primary read-only.
fn configure(server: &LocalServer, replication: &Replication) -> Result<()> {
    let Replication { conninfo, slot, .. } = replication;
    server
        .replace_settings(&[("primary_conninfo", conninfo.clone()), ("primary_slot_name", slot.clone())])?;
    server.clear_recovery_targets()?;
    saved::write(&server.data, "standby.signal", b"")
}
