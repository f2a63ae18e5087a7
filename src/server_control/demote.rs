//! Restarts the primary as a standby during a switchover. Because it stops cleanly, and the new primary replays
//! all its WAL first, no server needs pg_rewind or a copy.

use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::sql_servers::{Failure, RELOAD};
use super::{
    MIN_VERSION, POLL_INTERVAL, ServerControl, Servers, TaskError, constant, is_in_recovery, promote, value,
    value_within,
};
use crate::pgclient::client::{Client, ClientError};
use crate::pgclient::conninfo::Fence;
use crate::types::NodeId;

/// Limit for a checkpoint. Without it, the stop of the primary would take as long while clients are waiting.
const CHECKPOINT_LIMIT: Duration = Duration::from_secs(60);
/// Time in which the standby must connect to the primary, if it has just lost the connection.
const CONNECTION_LIMIT: Duration = Duration::from_secs(15);
/// Limit for the stop of the primary and the replay of its WAL.
const STOP_LIMIT: Duration = Duration::from_secs(20);

/// How long the old primary may take until it accepts connections again.
const RESTART_TIME: Duration = Duration::from_secs(60);

const IS_SUPERUSER: &str = "SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user";
/// Written by PostgreSQL when it starts as a standby, and removed by a promotion.
const MARK: &str = ": >standby.signal";
const UNMARK: &str = "rm -f standby.signal";

impl ServerControl {
    /// Checks whether `demote` is possible, and writes the dirty pages of both servers.
    pub(super) fn prepare(&self, old: NodeId, new: NodeId) -> Result<(), TaskError> {
        let mut primary = self.connect(old)?;
        let unable = |why: String| Err(TaskError::Unable(why));
        if primary.major_version() < MIN_VERSION {
            return unable(format!("the server of node {old} is older than PostgreSQL {MIN_VERSION}"));
        }
        let failed = |error: ClientError| TaskError::Failed(format!("node {old}: {error}"));
        if value(&mut primary, IS_SUPERUSER).map_err(failed)? != "t" {
            return unable(format!("user \"{}\" is not a superuser: set recovery_user", self.login.user));
        }
        let mut standby = self.connect(new)?;
        wait_streaming(&mut standby).map_err(|why| format!("node {new}: {why}"))?;
        for (node, client) in [(old, &mut primary), (new, &mut standby)] {
            let ended = client.rows("CHECKPOINT", CHECKPOINT_LIMIT);
            ended.map_err(|error| format!("checkpoint of node {node}: {error}"))?;
        }
        Ok(())
    }

    /// Restarts the primary as a standby, and waits until the new one has replayed all its WAL.
    pub(super) fn demote(&self, old: NodeId, new: NodeId, restart: &str) -> Result<(), TaskError> {
        let mut primary = self.connect(old)?;
        let mut standby = self.connect(new)?;
        let written = value(&mut primary, "SELECT pg_catalog.pg_current_wal_insert_lsn()");
        let written = written.map_err(|error| format!("node {old}: {error}"))?;
        self.point_old_primary(&mut primary, old, new, None).map_err(|failure| failure.text)?;
        let stopped = self.restart(&mut primary, restart).and_then(|()| {
            wait_for_all_wal(&mut standby, &written).map_err(|why| format!("node {new}: {why}"))
        });
        stopped.map_err(|why| {
            self.cancel_restart(old);
            TaskError::Failed(format!("could not restart node {old} as a standby: {why}"))
        })
    }

    /// Makes the old primary writable again, unless the other node was promoted after all.
    pub(super) fn restore(
        &self,
        servers: &mut dyn Servers,
        old: NodeId,
        new: NodeId,
    ) -> Result<(), TaskError> {
        let role = self.try_connect(new).and_then(|mut client| is_in_recovery(&mut client));
        if let Ok(false) = role {
            return Err(format!("node {new} is the primary").into());
        }
        let until = Instant::now() + RESTART_TIME;
        while self.try_connect(old).is_err() && Instant::now() < until {
            thread::sleep(POLL_INTERVAL);
        }
        Ok(promote(servers, old, self.policy.is_sole_promoter)?)
    }

    /// Restarts a former primary as a standby. A clean stop would write a checkpoint that the new primary lacks.
    pub(super) fn rejoin(&self, client: &mut Client, old: NodeId, new: NodeId) -> Result<(), Failure> {
        // The fence stays until the server has started as a standby.
        self.point_old_primary(client, old, new, Some(Fence::Writes))?;
        self.say(&format!("node {old} has no WAL that node {new} lacks: restarting it as a standby"));
        Ok(restart_itself(client, "immediate")?)
    }

    fn restart(&self, primary: &mut Client, command: &str) -> Result<(), String> {
        if command.is_empty() {
            return restart_itself(primary, "fast").map_err(|error| error.to_string());
        }
        run_on_server(primary, MARK).map_err(|error| error.to_string())?;
        self.run_here(command)
    }

    /// Runs `server_restart_command`. It belongs to the process group of this task.
    fn run_here(&self, line: &str) -> Result<(), String> {
        self.say(&format!("execute command: {line}"));
        let failed = |error: std::io::Error| format!("server_restart_command: {error}");
        let output = self.output.try_clone().map_err(failed)?;
        let errors = self.output.try_clone().map_err(failed)?;
        let mut shell = Command::new("/bin/sh");
        shell.arg("-c").arg(line).stdin(Stdio::null()).stdout(output).stderr(errors);
        let mut child = shell.spawn().map_err(failed)?;
        let until = Instant::now() + STOP_LIMIT;
        loop {
            match child.try_wait().map_err(failed)? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(format!("server_restart_command failed: {status}")),
                None if Instant::now() >= until => {
                    let _ = child.kill();
                    return Err("server_restart_command has not finished in time".to_owned());
                }
                None => thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Lets the primary stay one after its next start, if it is still running.
    fn cancel_restart(&self, old: NodeId) {
        let cancelled = self.try_connect(old).and_then(|mut client| match is_in_recovery(&mut client)? {
            true => Ok(()),
            false => run_on_server(&mut client, UNMARK),
        });
        if let Err(error) = cancelled {
            self.say(&format!("node {old}: {error}"));
        }
    }
}

/// Waits until a standby streams. It may just have lost the connection.
fn wait_streaming(client: &mut Client) -> Result<(), String> {
    const IS_STREAMING: &str =
        "SELECT count(*) > 0 FROM pg_catalog.pg_stat_wal_receiver WHERE status = 'streaming'";
    let (until, mut is_reloaded) = (Instant::now() + CONNECTION_LIMIT, false);
    let mut query = |query| value(client, query).map_err(|error| error.to_string());
    while query(IS_STREAMING)? != "t" {
        if Instant::now() >= until {
            return Err("it does not stream; its log has the reason".to_owned());
        }
        if !std::mem::replace(&mut is_reloaded, true) {
            query(RELOAD)?;
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Lets a server restart itself as a standby, with this shutdown mode of `pg_ctl`.
fn restart_itself(client: &mut Client, mode: &str) -> Result<(), ClientError> {
    let bin = value(client, "SELECT setting FROM pg_catalog.pg_config WHERE name = 'BINDIR'")?;
    let data = value(client, "SELECT pg_catalog.current_setting('data_directory')")?;
    match run_on_server(client, &restart_line(&bin, &data, mode)) {
        // The server may stop before it answers.
        Err(ClientError::Closed | ClientError::Io(_)) => Ok(()),
        other => other,
    }
}

/// Returns the command line that restarts the server as a standby, without waiting for the result.
///
/// A server that stops ends its sessions with all their programs, also the shell that runs this line: it must ignore
/// the signal. systemd would kill a server that its own service has started, so there the server only stops.
fn restart_line(bin: &str, data: &str, mode: &str) -> String {
    let [program, data] = [&format!("{bin}/pg_ctl"), data].map(quote_word);
    format!(
        "trap '' HUP INT QUIT TERM; test -x {program} && {MARK} || exit 1; action=restart; \
         if grep -qs 'postgres[^/]*[.]service' /proc/self/cgroup; then action=stop; fi; \
         {program} $action -s -m {mode} -D {data} </dev/null &"
    )
}

/// Runs a shell command in the data directory of a server.
fn run_on_server(client: &mut Client, line: &str) -> Result<(), ClientError> {
    let copy = format!("COPY (SELECT 1 WHERE false) TO PROGRAM {}", constant(line));
    client.rows(&copy, STOP_LIMIT).map(drop)
}

fn quote_word(word: &str) -> String {
    format!("'{}'", word.replace('\'', "'\"'\"'"))
}

/// Waits until the standby has replayed the last record of the old primary, its shutdown checkpoint. `written`:
/// WAL position of the primary before the stop.
///
/// Only a shutdown checkpoint starts at its own redo position. A restartpoint of the standby makes it visible.
fn wait_for_all_wal(standby: &mut Client, written: &str) -> Result<(), String> {
    const REPLAYED: &str = "SELECT pg_catalog.pg_last_wal_replay_lsn()";
    let written = constant(written);
    let is_last = format!(
        "SELECT checkpoint_lsn = redo_lsn AND checkpoint_lsn >= {written} FROM pg_catalog.pg_control_checkpoint()"
    );
    let (until, mut checked) = (Instant::now() + STOP_LIMIT, String::new());
    let mut query =
        |query: &str, limit| value_within(standby, query, limit).map_err(|error| error.to_string());
    while Instant::now() < until {
        let replayed = query(REPLAYED, STOP_LIMIT)?;
        if replayed != checked {
            query("CHECKPOINT", CHECKPOINT_LIMIT)?;
            if query(&is_last, STOP_LIMIT)? == "t" {
                return Ok(());
            }
            checked = replayed;
        }
        thread::sleep(POLL_INTERVAL);
    }
    Err(format!("the last WAL of the old primary has not arrived within {} s", STOP_LIMIT.as_secs()))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::process::CommandExt;

    use super::*;

    #[test]
    fn shell_outlives_the_stop_that_it_has_started() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_str().unwrap();
        let program = dir.path().join("pg_ctl");
        // As the server does with the process group of each session.
        fs::write(&program, "#!/bin/sh\nkill -TERM 0\n: >stopped\n").unwrap();
        fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
        let mut shell = Command::new("/bin/sh");
        shell.arg("-c").arg(restart_line(path, path, "fast") + " wait").current_dir(&dir).process_group(0);
        assert!(shell.status().unwrap().success());
        assert!(dir.path().join("stopped").exists() && dir.path().join("standby.signal").exists());
    }
}
