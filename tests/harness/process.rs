//! Starts programs as an ordinary user, and inspects processes through /proc.
//!
//! PostgreSQL refuses to run as root, so as root the servers and their files belong to the user `postgres`.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{Pid, Uid, User};

use super::{crashes, wait};

fn server_user() -> Option<User> {
    if !Uid::effective().is_root() {
        return None;
    }
    Some(User::from_name("postgres").unwrap().expect("no user postgres: run scripts/need server"))
}

/// Returns a command that runs as the ordinary user and is killed when the thread that started it ends.
pub(crate) fn as_server_user(program: &Path) -> Command {
    as_server_user_with(&[], program)
}

/// As `as_server_user`, but the program and its children can read all files: an interpreter may be below /root.
pub(crate) fn as_server_user_with_access(program: &Path) -> Command {
    as_server_user_with(&["--inh-caps", "+dac_read_search", "--ambient-caps", "+dac_read_search"], program)
}

fn as_server_user_with(options: &[&str], program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    if server_user().is_some() {
        command.args(["--reuid", "postgres", "--regid", "postgres", "--init-groups"]).args(options);
    }
    command.args(["--pdeathsig", "KILL", "--"]).arg(program);
    command
}

/// Returns the directory for the files of servers and of pgbalancer: one in memory, if it has room and can hold scripts.
///
/// Tests copy a cluster every few seconds. On a disk, each fsync would wait for those copies, sometimes for longer than
/// pgbalancer waits for its state files. `hosts::primary_record` tests slow and full disks on purpose.
pub(crate) fn scratch_dir() -> PathBuf {
    const MEMORY: &str = "/dev/shm";
    let is_usable = statvfs(MEMORY).is_ok_and(|it| {
        it.blocks() * it.fragment_size() >= 8 << 30 && !it.flags().contains(FsFlags::ST_NOEXEC)
    });
    if is_usable && std::env::var_os("TMPDIR").is_none() { MEMORY.into() } else { std::env::temp_dir() }
}

/// Creates a directory that the ordinary user can read and write; removed when dropped.
pub(crate) fn server_dir(name: &str) -> tempfile::TempDir {
    let dir =
        tempfile::Builder::new().prefix(&format!("pgbalancer-{name}.")).tempdir_in(scratch_dir()).unwrap();
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    give_to_server_user(dir.path());
    dir
}

pub(crate) fn give_to_server_user(path: &Path) {
    if let Some(user) = server_user() {
        nix::unistd::chown(path, Some(user.uid), Some(user.gid)).unwrap();
    }
}

/// Writes a file that the ordinary user owns.
pub(crate) fn write(path: &Path, text: impl AsRef<[u8]>) {
    std::fs::write(path, text).unwrap();
    give_to_server_user(path);
}

/// Returns a path as a value for a configuration file.
pub(crate) fn quoted(path: &Path) -> String {
    format!("'{}'", path.display())
}

/// Writes an executable file.
pub(crate) fn write_script(path: &Path, text: impl AsRef<[u8]>) {
    write(path, text);
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

/// Writes a script to a new directory, which is removed when dropped.
pub(crate) fn script(name: &str, text: impl AsRef<[u8]>) -> (tempfile::TempDir, PathBuf) {
    let dir = server_dir("scripts");
    let path = dir.path().join(name);
    write_script(&path, text);
    (dir, path)
}

/// Returns the program, or a copy in `dir` if the ordinary user cannot access it (a clone below /root).
pub(crate) fn accessible_copy(program: &Path, dir: &Path) -> PathBuf {
    let is_public = |path: &Path| {
        path.ancestors().all(|part| part.metadata().is_ok_and(|it| it.permissions().mode() & 0o001 != 0))
    };
    let is_accessible =
        || as_server_user(Path::new("test")).arg("-x").arg(program).status().unwrap().success();
    if is_public(program) && program.canonicalize().is_ok_and(|it| is_public(&it)) || is_accessible() {
        return program.to_owned();
    }
    let copy = dir.join(program.file_name().unwrap());
    std::fs::copy(program, &copy).unwrap();
    copy
}

/// Returns the command with these words before it, if there are any. Its environment is not kept then.
pub(crate) fn launched_by(launcher: &[String], command: Command) -> Command {
    let [program, arguments @ ..] = launcher else { return command };
    let mut launched = Command::new(program);
    launched.args(arguments).arg(command.get_program()).args(command.get_args());
    launched
}

/// Sends a signal to a process and its children. Some may have ended before.
pub(crate) fn signal_with_children(pid: i32, signal: Signal) {
    for pid in std::iter::once(pid).chain(children(pid)) {
        if signal == Signal::SIGKILL {
            crashes::expect(pid);
        }
        let _ = kill(Pid::from_raw(pid), signal);
    }
}

/// Stops a process with SIGSTOP.
pub(crate) fn stop(pid: i32) {
    kill(Pid::from_raw(pid), Signal::SIGSTOP).unwrap();
}

/// True if the process sleeps, because it has no more work.
pub(crate) fn is_sleeping(pid: i32) -> bool {
    status_line(pid, "State:").is_some_and(|state| state.starts_with('S'))
}

/// True if all threads of the process are stopped.
pub(crate) fn is_stopped(pid: i32) -> bool {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let mut tasks =
        tasks.flatten().filter_map(|task| std::fs::read_to_string(task.path().join("status")).ok());
    tasks.all(|status| status.lines().any(|line| line.starts_with("State:\tT")))
}

/// Continues a stopped process.
pub(crate) fn resume(pid: i32) {
    kill(Pid::from_raw(pid), Signal::SIGCONT).unwrap();
}

pub(crate) fn children(pid: i32) -> Vec<i32> {
    let path = format!("/proc/{pid}/task/{pid}/children");
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Kills all processes of a server at once, as in a power failure.
pub(super) fn kill_all_in(data: &Path) {
    // Repeated, because a process that was being forked would keep the shared memory.
    wait::until_true("the server to be gone", || {
        let all = processes_in(data);
        for pid in &all {
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        all.is_empty()
    });
}

/// Returns the processes with this working directory, by PID.
pub(crate) fn processes_in(directory: &Path) -> Vec<i32> {
    processes_with_link("cwd", |target| target == directory)
}

/// Returns the processes whose standard error is a file in this directory, by PID.
pub(crate) fn processes_logging_to(directory: &Path) -> Vec<i32> {
    processes_with_link("fd/2", |target| target.starts_with(directory))
}

fn processes_with_link(name: &str, is_wanted: impl Fn(&Path) -> bool) -> Vec<i32> {
    let all = std::fs::read_dir("/proc").unwrap().flatten();
    let pids = all.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let is_there = |pid: &i32| {
        std::fs::read_link(format!("/proc/{pid}/{name}")).is_ok_and(|target| is_wanted(&target))
            && is_alive(*pid)
    };
    let mut found: Vec<i32> = pids.filter(is_there).collect();
    found.sort_unstable();
    found
}

/// True if the process exists and is not a zombie.
pub(crate) fn is_alive(pid: i32) -> bool {
    status_line(pid, "State:").is_some_and(|state| !state.starts_with(['Z', 'X']))
}

/// Returns the process title, as shown by ps.
pub(crate) fn title(pid: i32) -> String {
    let bytes = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).replace('\0', " ").trim().to_owned()
}

/// Returns all processes with this title.
pub(crate) fn processes_with_title(text: &str) -> Vec<i32> {
    let all = std::fs::read_dir("/proc").unwrap().flatten();
    let pids = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| title(*pid) == text).collect()
}

/// Returns the peak resident memory of the process in KiB.
pub(crate) fn peak_memory_kib(pid: i32) -> u64 {
    status_number(pid, "VmHWM:")
}

/// Returns by how many KiB the peak has grown since [`peak_memory_kib`] returned `before`.
///
/// The reported peak can fall: the kernel records it only at some events, and from approximate counters.
pub(crate) fn peak_growth_kib(pid: i32, before: u64) -> u64 {
    peak_memory_kib(pid).saturating_sub(before)
}

/// Returns the resident memory of the process in KiB.
pub(crate) fn memory_kib(pid: i32) -> u64 {
    status_number(pid, "VmRSS:")
}

/// Returns the same without files. The kernel loads and drops the pages of the program at any time, by the megabyte.
pub(crate) fn data_memory_kib(pid: i32) -> u64 {
    status_number(pid, "RssAnon:") + status_number(pid, "RssShmem:")
}

/// As [`data_memory_kib`], with only its share of the pages that several processes use.
pub(crate) fn data_memory_share_kib(pid: i32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    let sizes =
        text.lines().filter_map(|line| line.strip_prefix("Pss_Anon:").or(line.strip_prefix("Pss_Shmem:")));
    sizes.map(|size| size.trim_end_matches("kB").trim().parse::<u64>().unwrap()).sum()
}

/// Returns how often the process has waited and continued (voluntary context switches).
pub(crate) fn context_switches(pid: i32) -> u64 {
    status_number(pid, "voluntary_ctxt_switches:")
}

fn status_number(pid: i32, name: &str) -> u64 {
    let line = status_line(pid, name).unwrap_or_default();
    line.split_whitespace().next().and_then(|word| word.parse().ok()).unwrap_or(0)
}

fn status_line(pid: i32, name: &str) -> Option<String> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name)).map(|rest| rest.trim().to_owned())
}

/// Returns the socket inode of one end of a loopback connection, given its two ports.
pub(crate) fn socket_inode(local: u16, remote: u16) -> Option<String> {
    socket_field(local, remote, 9)
}

/// Returns the seconds until one end of an idle loopback connection sends a TCP keepalive.
pub(crate) fn seconds_to_keepalive(local: u16, remote: u16) -> Option<u64> {
    let timer = socket_field(local, remote, 5)?;
    // Kind of timer and hundredths of a second.
    let (_, time) = timer.split_once(':').filter(|(kind, _)| *kind == "02")?;
    Some(u64::from_str_radix(time, 16).ok()? / 100)
}

/// Returns a field of /proc/net/tcp.
fn socket_field(local: u16, remote: u16, index: usize) -> Option<String> {
    let table = BufReader::new(std::fs::File::open("/proc/thread-self/net/tcp").ok()?);
    let (local, remote) = (format!("{local:04X}"), format!("{remote:04X}"));
    // Other tests leave thousands of rows, which a debug build splits slowly. They begin as "7: 0100007F:1538 0100007F:A3C2".
    let row = table.lines().map_while(Result::ok).find(|row| {
        row.split_once(':').is_some_and(|(_, ends)| {
            ends.get(10..14) == Some(local.as_str()) && ends.get(24..28) == Some(remote.as_str())
        })
    })?;
    row.split_whitespace().nth(index).map(str::to_owned)
}

pub(crate) fn has_socket(pid: i32, inode: &str) -> bool {
    let wanted = PathBuf::from(format!("socket:[{inode}]"));
    let open = std::fs::read_dir(format!("/proc/{pid}/fd"));
    open.into_iter()
        .flatten()
        .flatten()
        .any(|entry| std::fs::read_link(entry.path()).is_ok_and(|to| to == wanted))
}

/// Sets the limits of open files of a running process, as `SOFT:` or `SOFT:HARD`. Returns false if that fails.
pub(crate) fn limit_open_files(pid: impl std::fmt::Display, limits: &str) -> bool {
    let arguments = [format!("--pid={pid}"), format!("--nofile={limits}")];
    as_server_user("prlimit".as_ref()).args(arguments).status().unwrap().success()
}
