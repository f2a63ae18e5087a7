//! The server on this host: its directories, programs, settings and control file.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::decision::{Comparison, Relation, Role};
use super::primary::Primary;
use super::saved::{self, Saved};
use super::{Options, Result, failed, hold, say, waiting_standby, wal};
use auth::pgclient::conninfo::{Fence, Source};
use base::net::ServerAddress;
use base::sys::other_process;
use base::sys::shell::quote_word;
use cluster::promotion::{Branch, parse_history};
use cluster::server_control::RECOVERY_TARGETS;
use state::position::{Lsn, parse_lsn};

/// Start of `PG_VERSION` while the data is being changed. Version, system identifier and timeline follow.
const UNFINISHED_MARK: &str = "unfinished pgbalancer rejoin:";
/// End of that text if the server had diverged, and so has lost nothing that another server lacks.
const REWIND_MARK: &str = "rewind";
/// The file of ALTER SYSTEM.
pub(super) const AUTO_CONF: &str = "postgresql.auto.conf";
/// Name of `standby.signal` during the crash recovery before a rewind.
pub(super) const PARKED_SIGNAL: &str = "standby.signal.rejoin";
/// Time to wait for the lock, which the watch holds during a probe.
const LOCK_TIME: Duration = Duration::from_secs(15);
/// First version with `wal_keep_size`.
const MIN_VERSION: u32 = 13;

/// Less than the record that ends a recovery, which has 42 bytes in PostgreSQL 13.
const COMPARED_BYTES: u64 = 40;
/// Sizes of a WAL page and of its usual header, from `xlog_internal.h`.
const PAGE_BYTES: u64 = 8192;
const PAGE_HEADER_BYTES: u64 = 24;

/// The server as it was found.
pub(super) struct LocalServer {
    pub(super) data: PathBuf,
    pub(super) config_file: PathBuf,
    bin: PathBuf,
    /// Arguments of the last start. They can contain settings.
    arguments: Vec<String>,
    /// `postmaster.opts` without the options of a [`waiting_standby`], and whether it had them.
    last_start: String,
    pub(super) was_started_to_wait: bool,
    pub(super) version: u32,
    pub(super) system_id: u64,
    pub(super) branch: Branch,
    pub(super) role: Role,
    pub(super) port: String,
    /// `primary_conninfo`, with its fence.
    pub(super) conninfo: String,
    /// The server is incomplete because of a rewind, and not because an operator has asked for a copy.
    pub(super) has_broken_rewind: bool,
    pub(super) save_root: PathBuf,
    /// The data directory, locked against a second run.
    lock: File,
}

/// Output of pg_controldata.
pub(super) struct Control {
    system_id: u64,
    pub(super) is_clean: bool,
    timeline: u32,
    pub(super) checkpoint: Lsn,
    pub(super) redo: Lsn,
    pub(super) min_recovery: Lsn,
    /// A standby has begun to replay a backup or a rewind, and is not consistent yet.
    is_in_backup: bool,
    pub(super) segment_size: u64,
    logs_hints: bool,
}

impl Control {
    fn parse(text: &str) -> Option<Control> {
        let get =
            |name| text.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()));
        let timeline = |name| get(name)?.parse::<u32>().ok();
        let control = Control {
            system_id: get("Database system identifier")?.parse().ok()?,
            is_clean: get("Database cluster state")?.starts_with("shut down"),
            timeline: timeline("Latest checkpoint's TimeLineID")?
                .max(timeline("Min recovery ending loc's timeline")?),
            checkpoint: parse_lsn(get("Latest checkpoint location")?)?,
            redo: parse_lsn(get("Latest checkpoint's REDO location")?)?,
            min_recovery: parse_lsn(get("Minimum recovery ending location")?)?,
            is_in_backup: parse_lsn(get("Backup start location")?)? != 0,
            segment_size: get("Bytes per WAL segment")?.parse().ok().filter(|size| *size > 0)?,
            logs_hints: get("wal_log_hints setting")? == "on" || get("Data page checksum version")? != "0",
        };
        Some(control)
    }
}

/// A WAL file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Segment {
    pub(super) timeline: u32,
    pub(super) start: Lsn,
}

impl Segment {
    pub(super) fn parse(name: &str, size: u64) -> Option<Segment> {
        if name.len() != 24 {
            return None;
        }
        let part = |at: usize| u32::from_str_radix(name.get(at..at + 8)?, 16).ok();
        let start = (u64::from(part(8)?) << 32).checked_add(u64::from(part(16)?).checked_mul(size)?)?;
        Some(Segment { timeline: part(0)?, start })
    }

    pub(super) fn name(self, size: u64) -> String {
        format!("{:08X}{:08X}{:08X}", self.timeline, self.start >> 32, (self.start & 0xFFFF_FFFF) / size)
    }
}

impl LocalServer {
    /// Finds and locks the server. After an interrupted run, its own settings are put back first.
    pub(super) fn open(options: &Options) -> Result<LocalServer> {
        let given = options.directory.canonicalize().map_err(failed("open", &options.directory))?;
        let data = find_data_directory(&given)?;
        let lock = File::open(&data).map_err(failed("open", &data))?;
        let until = Instant::now() + LOCK_TIME;
        while let Err(error) = lock.try_lock() {
            if options.watch || options.install || Instant::now() >= until {
                return Err(format!("could not lock {}, is another rejoin running? {error}", data.display()));
            }
            std::thread::sleep(super::POLL_INTERVAL);
        }
        let save_root = find_save_root(options, &data)?;
        let text = read_optional(&data.join("PG_VERSION"))?.unwrap_or_default();
        let (version, mark) = parse_version(&text).ok_or_else(|| {
            format!("{} is no data directory of PostgreSQL {MIN_VERSION} or newer", data.display())
        })?;
        let (system_id, timeline) = mark.unwrap_or_default();
        if mark.is_some() {
            Saved::new(&save_root, system_id, timeline).restore_settings(&data)?;
        }
        let options_text = read_optional(&data.join("postmaster.opts"))?.unwrap_or_default();
        let usual = options_text.split_once(&format!(" \"{}\"", waiting_standby::FIRST_OPTION));
        let last_start = usual.map_or(options_text.clone(), |(usual, _)| format!("{usual}\n"));
        let mut words = last_start.trim_end().split(" \"").map(|word| word.trim_end_matches('"').to_owned());
        let bin = find_programs(options, &words.next().unwrap_or_default(), version)?;
        let arguments: Vec<String> = words.collect();
        let mut server = LocalServer {
            config_file: find_config_file(&given, &arguments, version)?,
            branch: Branch { timeline, history: None },
            role: Role::Incomplete,
            port: String::new(),
            conninfo: String::new(),
            has_broken_rewind: mark.is_some() && text.trim_end().ends_with(REWIND_MARK),
            was_started_to_wait: usual.is_some(),
            last_start,
            data,
            bin,
            arguments,
            version,
            system_id,
            save_root,
            lock,
        };
        if mark.is_none() {
            server.restore_signal()?;
            server.read_state()?;
            server.saved().restore_links(&server.data)?;
        }
        if Path::new(&server.setting("data_directory")?).canonicalize().ok().as_ref() != Some(&server.data) {
            return Err(format!("{} names another data_directory", server.config_file.display()));
        }
        server.port = server.setting("port")?;
        server.conninfo = server.setting("primary_conninfo")?;
        Ok(server)
    }

    /// Lets other runs work on the server. This one must not change it any more.
    pub(super) fn unlock(&self) -> Result<()> {
        self.lock.unlock().map_err(failed("unlock", &self.data))
    }

    fn read_state(&mut self) -> Result<()> {
        let control = self.control()?;
        // The control file learns of a new timeline later than the WAL.
        let timeline = self.segments(&control)?.iter().map(|it| it.timeline).fold(control.timeline, u32::max);
        let history = read_optional(&self.data.join(format!("pg_wal/{timeline:08X}.history")))?;
        self.branch = Branch { timeline, history: history.as_deref().and_then(parse_history) };
        self.system_id = control.system_id;
        self.role = match read_optional(&self.data.join("standby.signal"))? {
            Some(text) if text == waiting_standby::mark(timeline) => Role::FormerPrimary,
            Some(_) => Role::Standby,
            None if control.is_clean => Role::StoppedPrimary,
            None => Role::Primary,
        };
        Ok(())
    }

    /// True if pgbalancer has made the server read-only as a former primary.
    pub(super) fn is_fenced(&self) -> bool {
        Fence::split(&self.conninfo).0 == Some(Fence::Writes)
    }

    /// True for a standby that is kept without a source (`hold`).
    pub(super) fn is_held(&self) -> bool {
        Fence::split(&self.conninfo).0 == Some(Fence::Held)
            && matches!(self.role, Role::Standby | Role::FormerPrimary)
    }

    /// Puts [`PARKED_SIGNAL`] back, if it exists.
    pub(super) fn restore_signal(&self) -> Result<()> {
        let parked = self.data.join(PARKED_SIGNAL);
        let renamed = fs::rename(&parked, self.data.join("standby.signal"));
        saved::if_exists(renamed).map(drop).map_err(failed("rename", &parked))
    }

    /// Removes lines from the file of ALTER SYSTEM, and appends settings.
    pub(super) fn change_settings(
        &self,
        is_removed: impl Fn(&str) -> bool,
        settings: &[(&str, String)],
    ) -> Result<()> {
        let path = self.data.join(AUTO_CONF);
        let old = saved::if_exists(fs::read(&path)).map_err(failed("read", &path))?.unwrap_or_default();
        let is_kept = |line: &&[u8]| !line.is_empty() && !is_removed(&String::from_utf8_lossy(line));
        let mut text: Vec<u8> = old
            .split(|byte| *byte == b'\n')
            .filter(is_kept)
            .flat_map(|line| [line, b"\n"].concat())
            .collect();
        for (name, value) in settings {
            let value = value.replace('\\', "\\\\").replace('\'', "''").replace('\n', "\\n");
            text.extend(format!("{name} = '{value}'\n").bytes());
        }
        saved::write(&self.data, AUTO_CONF, &text)
    }

    /// Replaces these settings, which include `primary_conninfo`, and removes the rest of all fences.
    pub(super) fn replace_settings(&self, settings: &[(&str, String)]) -> Result<()> {
        let is_read_only = hold::has_fence(self, Fence::Writes);
        let is_removed = |line: &str| {
            line.contains(Fence::Held.prefix())
                || (is_read_only && line.starts_with("default_transaction_read_only"))
                || settings.iter().any(|(name, _)| line.starts_with(name))
        };
        self.change_settings(is_removed, settings)
    }

    /// Clears the targets of an earlier point-in-time recovery. As a standby, the server would stop there, and may promote itself.
    ///
    /// As in a switchover, a target is overridden only if it is still set after its removal from the file of ALTER SYSTEM.
    pub(super) fn clear_recovery_targets(&self) -> Result<()> {
        for (name, neutral) in self.recovery_targets()? {
            let is_target = |line: &str| {
                line.trim_start()
                    .split([' ', '\t', '='])
                    .next()
                    .is_some_and(|it| it.eq_ignore_ascii_case(name))
            };
            self.change_settings(is_target, &[])?;
            if self.setting(name)? != neutral {
                self.change_settings(is_target, &[(name, neutral.to_owned())])?;
            }
            if self.setting(name)? == neutral {
                say(&format!("cleared {name}, which an earlier recovery has left"));
            } else {
                say(&format!(
                    "warning: the last start had {name} on its command line; start the standby without that option"
                ));
            }
        }
        Ok(())
    }

    /// Returns the recovery targets that the next start would have, each with the value that clears it.
    fn recovery_targets(&self) -> Result<Vec<(&'static str, &'static str)>> {
        let mut found = Vec::new();
        for (name, neutral) in RECOVERY_TARGETS {
            if self.setting(name)? != neutral {
                found.push((name, neutral));
            }
        }
        Ok(found)
    }

    pub(super) fn saved(&self) -> Saved {
        Saved::new(&self.save_root, self.system_id, self.branch.timeline)
    }

    /// Returns a program of the server's version.
    pub(super) fn program(&self, name: &str) -> Command {
        let mut command = Command::new(self.bin.join(name));
        command.current_dir(&self.data).stdin(Stdio::null());
        command
    }

    /// Runs a program that changes the data, and shows its messages. It keeps the lock if this process is killed.
    pub(super) fn change_with(&self, command: &mut Command) -> Result<()> {
        let program = PathBuf::from(command.get_program());
        let status = self.lock.try_clone().and_then(|lock| command.stdin(lock).status());
        match status.map_err(failed("run", &program))? {
            status if status.success() => Ok(()),
            status => Err(format!("{} failed ({status})", program.display())),
        }
    }

    /// Returns the arguments with which `postgres` finds data and configuration. `-D` is also the default place of `pg_hba.conf`.
    pub(super) fn location(&self) -> Vec<String> {
        let is_named = self.arguments.iter().any(|word| named_config_file(word).is_some());
        let directory = match self.config_file.parent() {
            Some(parent) if !is_named => parent,
            _ => self.data.as_path(),
        };
        let config = is_named.then(|| format!("--config_file={}", self.config_file.display()));
        ["-D".to_owned(), directory.display().to_string()].into_iter().chain(config).collect()
    }

    /// Starts the server with its last arguments and these. Its replay may take long, so this does not wait.
    pub(super) fn start(&self, options: &[&str], log: &Path) -> Result<()> {
        let mut added = self.location();
        // No file can override a recovery target among the last arguments. A copy may be meant to stop at its target.
        if !hold::is_copy(self) {
            added
                .extend(self.recovery_targets()?.iter().map(|(name, neutral)| format!("--{name}={neutral}")));
        }
        let words = self.arguments.iter().chain(&added).map(String::as_str).chain(options.iter().copied());
        let mut pg_ctl = self.program("pg_ctl");
        // The WAL receiver would use the login of this command.
        pg_ctl.env_remove("PGUSER").env_remove("PGPASSWORD");
        pg_ctl.args(["start", "--no-wait", "-o", &words.map(quote_word).collect::<Vec<_>>().join(" ")]);
        output(pg_ctl.arg("-D").arg(&self.data).arg("-l").arg(log)).map(drop)
    }

    /// Stops the server with this mode of `pg_ctl`.
    pub(super) fn stop(&self, mode: &str) -> Result<()> {
        output(self.program("pg_ctl").args(["stop", "--mode", mode, "-D"]).arg(&self.data)).map(drop)
    }

    /// Lets `pg_ctl restart` use the arguments of the last usual start.
    pub(super) fn restore_arguments(&self) -> Result<()> {
        saved::write(&self.data, "postmaster.opts", self.last_start.as_bytes())
    }

    /// Returns the directory of the socket of the running server, and its first address.
    pub(super) fn local_hosts(&self) -> Result<[String; 2]> {
        let text = read_optional(&self.data.join("postmaster.pid"))?.unwrap_or_default();
        // The lines are defined in PostgreSQL's `pidfile.h`.
        Ok([4, 5].map(|line| match text.lines().nth(line) {
            None | Some("" | "*" | "0.0.0.0" | "::") => "localhost".to_owned(),
            Some(host) => host.to_owned(),
        }))
    }

    /// Returns the value that a parameter has at the next start. A command is returned as it was before a hold.
    pub(super) fn setting(&self, name: &str) -> Result<String> {
        let value =
            output(self.program("postgres").args(["-C", name]).args(&self.arguments).args(self.location()))?;
        Ok(hold::original_command(&value).to_owned())
    }

    pub(super) fn control(&self) -> Result<Control> {
        let text = output(self.program("pg_controldata").env("LC_ALL", "C").arg(&self.data))?;
        Control::parse(&text).ok_or_else(|| format!("invalid output of pg_controldata: {text}"))
    }

    /// Returns the WAL files without the recycled ones, whose first page has another position than their name.
    pub(super) fn segments(&self, control: &Control) -> Result<Vec<Segment>> {
        let directory = self.data.join("pg_wal");
        let mut found = Vec::new();
        for name in saved::list(&directory)? {
            let Some(segment) = Segment::parse(&name, control.segment_size) else { continue };
            let path = directory.join(name);
            let mut header = [0; 16];
            match File::open(&path).and_then(|mut file| file.read_exact(&mut header)) {
                Ok(()) if header.ends_with(&segment.start.to_ne_bytes()) => found.push(segment),
                Ok(()) => {}
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => {}
                Err(error) => return Err(failed("read", &path)(error)),
            }
        }
        Ok(found)
    }

    /// Returns the PID of the postmaster, if it runs. After a reboot, the PID in its file may belong to another process.
    pub(super) fn postmaster(&self) -> Result<Option<i32>> {
        let text = read_optional(&self.data.join("postmaster.pid"))?.unwrap_or_default();
        let pid = text.lines().next().and_then(|line| line.trim_start_matches('-').parse().ok());
        Ok(pid.filter(|pid| other_process::may_run_in(*pid, &self.data)))
    }

    pub(super) fn compare(&self, primary: &Primary) -> Result<Comparison> {
        let mut relation = if self.system_id == primary.system_id {
            Relation::of(&self.branch, &primary.branch)
        } else {
            Relation::Foreign
        };
        let control = (self.role != Role::Incomplete).then(|| self.control()).transpose()?;
        if let Some(control) = &control
            && self.is_twin(control, primary, relation)?
        {
            relation = Relation::Other;
        }
        let is_past_fork = match (relation, &control) {
            (Relation::Ancestor(fork), Some(control)) if self.role == Role::Standby => {
                control.checkpoint >= fork || control.min_recovery > fork || self.has_record_at(fork)?
            }
            _ => false,
        };
        let leads_to_fork = match (relation, &control) {
            (Relation::Ancestor(fork), Some(control)) if self.role != Role::Standby || is_past_fork => {
                wal::leads_to_fork(self, control, primary, fork)?
            }
            _ => None,
        };
        let is_inconsistent =
            control.as_ref().is_some_and(|it| it.is_in_backup) || self.data.join("backup_label").exists();
        let source = Source::parse(&self.conninfo, "").address;
        let has_other_source =
            source.is_some_and(|it| it != ServerAddress::new(&primary.address.host, primary.address.port));
        let logs_hints = control.is_some_and(|control| control.logs_hints);
        Ok(Comparison {
            relation,
            role: self.role,
            is_running: self.postmaster()?.is_some(),
            is_past_fork,
            leads_to_fork,
            is_stranded: self.role == Role::Standby && is_inconsistent && has_other_source,
            logs_hints,
        })
    }

    /// True if the primary has another record on the timeline of this server. False also if it has removed that WAL.
    ///
    /// Two promotions at the same position have equal histories, so pg_rewind cannot tell them apart. The first record of a
    /// timeline and each checkpoint contain a time, and the header of a record has its checksum.
    fn is_twin(&self, control: &Control, primary: &Primary, relation: Relation) -> Result<bool> {
        let shared = match (self.branch.start(), relation) {
            _ if self.branch.timeline == 1 => return Ok(false),
            (Some(start), Relation::Same) => start..Lsn::MAX,
            (Some(start), Relation::Ancestor(fork)) => start..fork,
            _ => return Ok(false),
        };
        for position in [shared.start, control.checkpoint] {
            if !shared.contains(&position) || !self.has_record_at(position)? {
                continue;
            }
            let size = control.segment_size;
            let offset = position % size;
            let path = |timeline| format!("pg_wal/{}", Segment { timeline, start: position }.name(size));
            let own_path = self.data.join(path(self.branch.timeline));
            let has_header = position.next_multiple_of(PAGE_BYTES) < position + COMPARED_BYTES;
            let length = COMPARED_BYTES + if has_header { PAGE_HEADER_BYTES } else { 0 };
            let mut own = vec![0; length.min(size - offset) as usize];
            File::open(&own_path)
                .and_then(|file| file.read_exact_at(&mut own, offset))
                .map_err(failed("read", &own_path))?;
            // The first file of a timeline begins with a copy of the WAL before it.
            let [later, same] = [primary.branch.timeline, self.branch.timeline].map(|timeline| {
                format!("pg_read_binary_file('{}', {offset}, {}, true)", path(timeline), own.len())
            });
            let sql =
                format!("SELECT coalesce({later}, {same}) <> decode('{}', 'base64')", BASE64.encode(&own));
            if primary.login.query(self, &sql)? == "t" {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// True if the WAL continues at this position. A standby would replay it before it asks the primary.
    pub(super) fn has_record_at(&self, position: Lsn) -> Result<bool> {
        let result = self.wal_dump(position).arg("--limit=1").output();
        Ok(result.map_err(failed("run", Path::new("pg_waldump")))?.status.success())
    }

    /// Returns pg_waldump for the timeline of the server, from this position.
    pub(super) fn wal_dump(&self, start: Lsn) -> Command {
        let mut dump = self.program("pg_waldump");
        dump.args([
            "--path=pg_wal",
            "--start",
            &lsn_text(start),
            "--timeline",
            &self.branch.timeline.to_string(),
        ]);
        dump
    }

    /// Forbids the start of the server. `is_rewind`: it has diverged, and no operator has asked for a copy.
    ///
    /// PostgreSQL refuses an invalid `PG_VERSION`, however it is started. pg_rewind would remove or overwrite a mark in
    /// any other file. A new data directory has no mark, so none is left behind if an operator copies the server.
    pub(super) fn mark_incomplete(&self, is_rewind: bool) -> Result<()> {
        let LocalServer { version, system_id, branch: Branch { timeline, .. }, .. } = self;
        let cause = if is_rewind || self.has_broken_rewind { REWIND_MARK } else { "copy" };
        let text = format!("{UNFINISHED_MARK} {version} {system_id} {timeline} {cause}\n");
        saved::write(&self.data, "PG_VERSION", text.as_bytes())
    }

    /// Allows the start of the server again.
    pub(super) fn mark_complete(&self) -> Result<()> {
        saved::write(&self.data, "PG_VERSION", format!("{}\n", self.version).as_bytes())
    }
}

/// Parses `PG_VERSION`. With the mark, it also has system identifier and timeline.
fn parse_version(text: &str) -> Option<(u32, Option<(u64, u32)>)> {
    let marked = text.strip_prefix(UNFINISHED_MARK);
    let mut words = marked.unwrap_or(text).split_whitespace();
    let version = words.next()?.parse().ok().filter(|version| *version >= MIN_VERSION)?;
    match marked {
        Some(_) => Some((version, Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?)))),
        None => Some((version, None)),
    }
}

pub(super) fn default_save_root(data: &Path) -> PathBuf {
    PathBuf::from(format!("{}.rejoin", data.display()))
}

/// Returns the directory for all files that must stay out of base backups, and outlast a rewind.
pub(super) fn find_save_root(options: &Options, data: &Path) -> Result<PathBuf> {
    let save_root = options.save_dir.as_ref().map_or_else(|| default_save_root(data), crate::absolute);
    if save_root.canonicalize().as_ref().unwrap_or(&save_root).starts_with(data) {
        return Err("--save-dir must be outside of the data directory".to_owned());
    }
    Ok(save_root)
}

/// As for `postgres -D`, the directory may contain only the configuration.
pub(super) fn find_data_directory(given: &Path) -> Result<PathBuf> {
    if read_optional(&given.join("PG_VERSION"))?.is_some() {
        return Ok(given.to_owned());
    }
    let text = read_optional(&given.join("postgresql.conf"))?.unwrap_or_default();
    let named =
        text.lines().rev().find_map(|line| line.trim().strip_prefix("data_directory")?.split('\'').nth(1));
    let path = named.map_or(given, Path::new);
    path.canonicalize().map_err(failed("open", path))
}

/// Returns the file of the last start, or that in the given directory, or that of Debian's layout.
fn find_config_file(given: &Path, arguments: &[String], version: u32) -> Result<PathBuf> {
    let named = arguments.iter().rev().filter_map(|word| named_config_file(word));
    let started = arguments.iter().skip_while(|word| *word != "-D").nth(1).map(PathBuf::from);
    let debian = given.file_name().map(|name| Path::new(&format!("/etc/postgresql/{version}")).join(name));
    let usual =
        [Some(given.to_owned()), started, debian].into_iter().flatten().map(|it| it.join("postgresql.conf"));
    let found = named.chain(usual).find(|path| path.is_absolute() && path.exists());
    found.ok_or_else(|| "could not find postgresql.conf: name its directory with -D".to_owned())
}

fn named_config_file(argument: &str) -> Option<PathBuf> {
    Some(argument.split_once("config_file=").or_else(|| argument.split_once("config-file="))?.1.into())
}

fn find_programs(options: &Options, last_program: &str, version: u32) -> Result<PathBuf> {
    let packaged = [format!("/usr/lib/postgresql/{version}/bin"), format!("/usr/pgsql-{version}/bin")];
    let path = std::env::var_os("PATH").unwrap_or_default();
    let last = Path::new(last_program).parent().map(Path::to_owned);
    let mut usual = last.into_iter().chain(packaged.map(PathBuf::from)).chain(std::env::split_paths(&path));
    let named = options.bin_dir.as_ref().map(crate::absolute);
    let found = named.or_else(|| usual.find(|bin| bin.is_absolute() && bin.join("postgres").exists()));
    found.ok_or_else(|| format!("could not find the programs of PostgreSQL {version}: add --bin-dir"))
}

fn read_optional(path: &Path) -> Result<Option<String>> {
    Ok(saved::if_exists(fs::read(path))
        .map_err(failed("read", path))?
        .map(|it| String::from_utf8_lossy(&it).into_owned()))
}

/// Runs a program, and returns its output without the last line break.
pub(super) fn output(command: &mut Command) -> Result<String> {
    let program = PathBuf::from(command.get_program());
    let result = command.output().map_err(failed("run", &program))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end_matches('\n').to_owned();
    if result.status.success() {
        Ok(text(&result.stdout))
    } else if result.stderr.is_empty() {
        Err(format!("{} failed ({})", program.display(), result.status))
    } else {
        Err(text(&result.stderr))
    }
}

pub(super) fn lsn_text(position: Lsn) -> String {
    format!("{:X}/{:X}", position >> 32, position & 0xFFFF_FFFF)
}
