//! Restarts the primary as a standby during a switchover. Because it stops cleanly, and the new primary replays all its
//! WAL first, no server needs pg_rewind or a copy.
//!
//! pgbalancer has only SQL access, so the server restarts itself by running `pg_ctl` through `COPY … TO PROGRAM`,
//! unless the operator has set `server_restart_command`. Under systemd it can only stop itself. The *watch*, a
//! `pgbalancer rejoin --watch` process on the server's host, then has the service started again.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::senders::Senders;
use super::sql_servers::Failure;
use super::{
    POLL_INTERVAL, ServerControl, Servers, TaskError, constant, is_in_recovery, promote, recovery_targets,
    value, value_within,
};
use auth::pgclient::client::{Client, ClientError};
use auth::pgclient::conninfo::Fence;
use base::sys::shell::{self, quote_word};
use base::types::NodeId;

/// Time limit for `CHECKPOINT`. It is generous, because otherwise the stop of the primary would have to write the same
/// pages while clients are waiting.
pub(super) const CHECKPOINT_LIMIT: Duration = Duration::from_secs(60);
/// Limit for the stop of the primary and the replay of its WAL.
const STOP_LIMIT: Duration = Duration::from_secs(20);

/// How long the old primary may take until it accepts connections again.
const RESTART_TIME: Duration = Duration::from_secs(60);

pub(super) const BINDIR: &str = "SELECT setting FROM pg_catalog.pg_config WHERE name = 'BINDIR'";
/// Shell command that creates `standby.signal`, so that the server's next start is as a standby. A promotion removes the file.
const MARK: &str = ": >standby.signal";
/// Succeeds in a systemd service, which would kill a server that restarts itself.
const IS_SERVICE: &str = "grep -qs 'postgres[^/]*[.]service' /proc/self/cgroup";
/// `pgbalancer rejoin --watch` locks this file in the data directory.
pub const WATCH_FILE: &str = "rejoin.lock";
/// This file asks the watch to have the service started again. Just after a boot the watch may not run yet, so a
/// switchover always leaves the request. It contains the beginning of `postmaster.pid`, which tells a later watch which
/// run of the server was meant.
pub const RESTART_FILE: &str = "rejoin.restart";
/// Time for which a switchover waits for a watch that has run before, and may be about to start again.
const WATCH_START_TIME: Duration = Duration::from_secs(5);
const UNMARK: &str = "rm -f standby.signal";

impl ServerControl {
    /// Restarts the primary as a standby of `new`, and waits until `new` has replayed all its WAL, so that
    /// the promotion that follows loses nothing. `restart` is the expanded `server_restart_command`; if it is
    /// empty, the server restarts itself.
    pub(super) fn demote(&self, old: NodeId, new: NodeId, restart: &str) -> Result<(), TaskError> {
        let mut primary = self.connect(old)?;
        let mut standby = self.connect(new)?;

        // Note the current position, so that the coming shutdown checkpoint can be told from an earlier one.
        let written = value(&mut primary, "SELECT pg_catalog.pg_current_wal_insert_lsn()");
        let written = written.map_err(|error| format!("node {old}: {error}"))?;

        // Write the standby settings now, because no SQL is possible once the server stops.
        self.clear_recovery_targets(&mut primary, old).map_err(|failure| failure.text)?;
        super::retry_interval::inherit(&mut primary, &mut standby)
            .map_err(|error| format!("could not copy wal_retrieve_retry_interval to node {old}: {error}"))?;
        self.point_old_primary(&mut primary, old, new, None).map_err(|failure| failure.text)?;

        // A fast shutdown waits for its WAL senders, so a slow consumer could hold up the switchover while
        // clients wait. Such consumers are disconnected, and kept away until the shutdown has begun.
        let senders = Senders::drain(self.connect(old)?, &mut standby);
        let senders =
            senders.map_err(|error| format!("could not end the WAL senders of node {old}: {error}"))?;
        let stopped = senders.keep_away(|| {
            self.restart(&mut primary, restart)?;
            wait_for_all_wal(&mut standby, &written).map_err(|why| format!("node {new}: {why}"))
        });
        stopped.map_err(|why| {
            self.cancel_restart(old);
            TaskError::Failed(format!("could not restart node {old} as a standby: {why}"))
        })
    }

    /// Undoes a failed switchover by promoting the old primary again. If the other node answers as a primary,
    /// its promotion has succeeded after all, and we fail instead of creating a second primary.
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

    /// Restarts a replaced primary as a standby of `new`. The caller has checked that it has no WAL beyond
    /// the fork.
    ///
    /// The stop is immediate, because a clean one would write a shutdown checkpoint that the new primary
    /// lacks, and the server would then need pg_rewind after all.
    pub(super) fn rejoin(&self, client: &mut Client, old: NodeId, new: NodeId) -> Result<(), Failure> {
        // With `archive_mode = on`, a standby archives nothing. WAL files that still wait would be missing in
        // the archive for ever.
        let waiting = "SELECT count(*) FROM pg_catalog.pg_ls_archive_statusdir() \
            WHERE name LIKE '%.ready' AND pg_catalog.current_setting('archive_mode') = 'on'";
        if value(client, waiting)? != "0" {
            return Err("its archiver is behind; if that lasts, run pgbalancer rejoin on its host"
                .to_owned()
                .into());
        }
        self.clear_recovery_targets(client, old)?;
        // The fence, which keeps this replaced primary read-only, stays until the server has started as a standby.
        self.point_old_primary(client, old, new, Some(Fence::Writes))?;
        self.say(&format!("node {old} has no WAL that node {new} lacks: restarting it as a standby"));
        Ok(restart_itself(client, "immediate")?)
    }

    /// Makes sure that the server, as a standby, does not stop at the target of an earlier point-in-time recovery.
    fn clear_recovery_targets(&self, client: &mut Client, node: NodeId) -> Result<(), Failure> {
        let problem = value(client, &recovery_targets::problem_sql())?;
        if !problem.is_empty() {
            return Err(format!("node {node} would not stay a standby: {problem}").into());
        }
        for name in recovery_targets::clear(client)? {
            self.say(&format!("node {node}: cleared {name}, which an earlier recovery has left"));
        }
        Ok(())
    }

    /// Restarts the primary as a standby, with the operator's command if there is one.
    fn restart(&self, primary: &mut Client, command: &str) -> Result<(), String> {
        if command.is_empty() {
            return restart_itself(primary, "fast").map_err(|error| error.to_string());
        }
        run_on_server(primary, MARK).map_err(|error| error.to_string())?;
        self.run_here(command)
    }

    /// Runs `server_restart_command` on pgbalancer's host, and waits for it for up to [`STOP_LIMIT`].
    ///
    /// The command stays in the process group of the process that runs this switchover. If the supervisor ends that process, its
    /// signal therefore reaches the command, too.
    fn run_here(&self, line: &str) -> Result<(), String> {
        self.say(&format!("execute command: {line}"));
        let failed = |error: std::io::Error| format!("server_restart_command: {error}");
        let output = self.output.try_clone().map_err(failed)?;
        let errors = self.output.try_clone().map_err(failed)?;
        let mut command = Command::new("/bin/sh");
        command.arg("-c").arg(line).stdin(Stdio::null()).stdout(output).stderr(errors);
        let mut child = command.spawn().map_err(failed)?;
        let until = Instant::now() + STOP_LIMIT;
        loop {
            match child.try_wait().map_err(failed)? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(format!("server_restart_command failed: {status}")),
                None if Instant::now() >= until => {
                    // An `ssh` that outlived its shell could restart the server when it is the primary again.
                    let _ = child.kill();
                    shell::kill_rest_of_task();
                    return Err("server_restart_command has not finished in time".to_owned());
                }
                None => thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Removes `standby.signal` after a failed restart, if the server still runs as a primary. Otherwise its
    /// next start, perhaps weeks later, would turn it into a standby.
    fn cancel_restart(&self, old: NodeId) {
        let cancelled = self.try_connect(old).and_then(|mut client| {
            if is_in_recovery(&mut client)? { Ok(()) } else { run_on_server(&mut client, UNMARK) }
        });
        if let Err(error) = cancelled {
            self.say(&format!("node {old}: {error}"));
        }
    }
}

/// Lets a server restart itself as a standby, with this shutdown mode of `pg_ctl`.
fn restart_itself(client: &mut Client, mode: &str) -> Result<(), ClientError> {
    let line = Restart::read(client)?.line(mode);
    match run_on_server(client, &line) {
        // The server may stop before it answers.
        Err(ClientError::Closed | ClientError::Io(_)) => Ok(()),
        other => other,
    }
}

/// The paths and options with which a server can run `pg_ctl` to restart itself.
pub(super) struct Restart {
    bin: String,
    data: String,
    /// The arguments of `postgres`, quoted for a shell.
    options: String,
}

impl Restart {
    pub(super) fn read(client: &mut Client) -> Result<Restart, ClientError> {
        let bin = value(client, BINDIR)?;
        let started = value(client, "SELECT pg_catalog.pg_read_file('postmaster.opts')")?;
        let mut paths = BTreeMap::new();
        for name in ["data_directory", "config_file", "hba_file", "ident_file"] {
            paths.insert(name, value(client, &format!("SHOW {name}"))?);
        }
        let options = absolute_options(&started, &paths);
        Ok(Restart { bin, data: paths.remove("data_directory").unwrap_or_default(), options })
    }

    /// Checks that the server can run `pg_ctl`. Returns false if the server could stop but not start again,
    /// because it runs as a systemd service and no `rejoin --watch` is there to start it.
    pub(super) fn test(&self, client: &mut Client) -> Result<bool, String> {
        let program = self.program();
        run_on_server(client, &format!("{program} --version >/dev/null"))
            .map_err(|error| format!("could not run {program}, so set server_restart_command: {error}"))?;
        let mut succeeds = |line: &str| match run_on_server(client, line) {
            Err(error) if !error.is_connection_usable() => Err(error.to_string()),
            result => Ok(result.is_ok()),
        };
        // systemd starts the watch only after the server has begun to accept connections.
        let until = Instant::now() + WATCH_START_TIME;
        while !succeeds(&format!("! {IS_SERVICE} || {}", is_watched()))? {
            if Instant::now() >= until || !succeeds(&format!("test -e {WATCH_FILE}"))? {
                return Ok(false);
            }
            thread::sleep(WATCH_START_TIME / 10);
        }
        Ok(true)
    }

    fn program(&self) -> String {
        quote_word(&format!("{}/pg_ctl", self.bin))
    }

    /// Returns the command line that restarts the server as a standby, without waiting for the result.
    ///
    /// A server that stops sends a signal to all programs of its sessions, including the shell that runs this line, so
    /// the shell ignores signals. The time limit is an hour, because the archiver can delay the stop for long, and
    /// `pg_ctl` would not start the server after a timeout. Under systemd, the line only stops the server, and leaves
    /// the request for the watch.
    fn line(&self, mode: &str) -> String {
        let program = self.program();
        let data = quote_word(&self.data);
        let options = quote_word(&self.options);
        format!(
            "trap '' HUP INT QUIT TERM; test -x {program} && {MARK} || exit 1; action=restart; \
             if {IS_SERVICE}; then action=stop; \
             head -n 3 postmaster.pid >{RESTART_FILE}.new && mv {RESTART_FILE}.new {RESTART_FILE}; fi; \
             {program} $action -s -t 3600 -m {mode} -D {data} -o {options} </dev/null &"
        )
    }
}

/// Returns a command that succeeds if [`WATCH_FILE`] is locked, which shows that the watch is running.
fn is_watched() -> String {
    format!("(test -e {WATCH_FILE} && flock -n -E 75 {WATCH_FILE} true; test $? = 75)")
}

/// Returns the arguments in `postmaster.opts` with absolute paths, because the directory of the last start is unknown.
/// `paths`: the parameters for file locations, as the server has resolved them.
fn absolute_options(started: &str, paths: &BTreeMap<&str, String>) -> String {
    let list = started.trim_end().split_once(" \"").and_then(|(_, list)| list.strip_suffix('"'));
    let mut words = list.into_iter().flat_map(|list| list.split("\" \""));
    // -D names the directory of the configuration, unless that has an option of its own.
    let mut directory = paths.get("config_file").and_then(|file| Some(file.rsplit_once('/')?.0));
    let mut options = Vec::new();
    let mut given = None;
    while let Some(word) = words.next() {
        if let Some(rest) = word.strip_prefix("-D") {
            given = if rest.is_empty() { words.next() } else { Some(rest) };
            continue;
        }
        let key = word.split_once('=').map_or("", |(key, _)| key);
        let name = key.strip_prefix("--").or(key.strip_prefix("-c")).unwrap_or(key).replace('-', "_");
        if name == "config_file" {
            directory = paths.get("data_directory").map(String::as_str);
        }
        options.push(paths.get(name.as_str()).map_or(word.to_owned(), |path| format!("{key}={path}")));
    }
    let directory = given.filter(|path| path.starts_with('/')).or(directory).unwrap_or(".");
    let all = ["-D", directory].into_iter().chain(options.iter().map(String::as_str));
    all.map(quote_word).collect::<Vec<_>>().join(" ")
}

/// Runs a shell command in the data directory of a server.
pub(super) fn run_on_server(client: &mut Client, line: &str) -> Result<(), ClientError> {
    let copy = format!("COPY (SELECT 1 WHERE false) TO PROGRAM {}", constant(line));
    client.rows(&copy, STOP_LIMIT).map(drop)
}

/// Waits until the standby has replayed the last record of the old primary, which is its shutdown checkpoint.
/// `written` is the WAL position of the primary before the stop.
///
/// The stopped primary cannot tell us its final position, so we recognise that record on the standby. A
/// shutdown checkpoint starts at its own redo position, which an online checkpoint does not. `CHECKPOINT` on
/// the standby forces a restartpoint, which makes the record visible in `pg_control_checkpoint()`.
fn wait_for_all_wal(standby: &mut Client, written: &str) -> Result<(), String> {
    const REPLAYED: &str = "SELECT pg_catalog.pg_last_wal_replay_lsn()";
    let written = constant(written);
    let is_last = format!(
        "SELECT checkpoint_lsn = redo_lsn AND checkpoint_lsn >= {written} FROM pg_catalog.pg_control_checkpoint()"
    );
    let until = Instant::now() + STOP_LIMIT;
    let mut checked = String::new();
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
    fn restart_uses_absolute_paths() {
        let paths = [("data_directory", "/data".into()), ("config_file", "/etc/pg/p.conf".into())].into();
        for (started, expected) in [
            ("", "'-D' '/etc/pg'"),
            (r#" "-D" "pg" "-c" "a=$b c""#, "'-D' '/etc/pg' '-c' 'a=$b c'"),
            (r#" "-Ddata" "--config-file=p.conf""#, "'-D' '/data' '--config-file=/etc/pg/p.conf'"),
            (r#" "-D" "x" "-D" "/y""#, "'-D' '/y'"),
        ] {
            assert_eq!(absolute_options(&format!("/bin/postgres{started}\n"), &paths), expected);
        }
    }

    #[test]
    fn shell_outlives_the_stop_that_it_has_started() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_str().unwrap();
        let program = dir.path().join("pg_ctl");
        // As the server does with the process group of each session.
        fs::write(&program, "#!/bin/sh\nkill -TERM 0\n: >stopped\n").unwrap();
        fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
        let mut shell = Command::new("/bin/sh");
        let restart = Restart { bin: path.into(), data: path.into(), options: String::new() };
        shell.arg("-c").arg(restart.line("fast") + " wait").current_dir(&dir).process_group(0);
        assert!(shell.status().unwrap().success());
        assert!(dir.path().join("stopped").exists() && dir.path().join("standby.signal").exists());
    }
}
