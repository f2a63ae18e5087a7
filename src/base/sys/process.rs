//! Processes: fork, reap, signal, daemonise, exit with the parent.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::sys::time::TimeValLike;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, Uid, User, chdir, dup2_stderr, dup2_stdin, dup2_stdout, getppid, setsid};

use super::backend;

/// Process id, as in the kernel and the segment.
pub type ProcessId = i32;

/// Returns the path of the running program. On Linux it stays valid after an upgrade has replaced the file.
///
/// # Errors
/// The system does not know it.
pub fn own_program() -> io::Result<std::path::PathBuf> {
    backend::own_program()
}

/// Exit code of a child that panicked, the same as Rust's.
pub const PANICKED: i32 = 101;

/// How a child ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The child exited with this code.
    Exited(i32),
    /// This signal terminated it.
    Killed(i32),
}

/// A child that was reaped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reaped {
    /// Its process id.
    pub pid: ProcessId,
    /// How it ended.
    pub ending: Ending,
    /// Its CPU time, with that of the children that it has reaped.
    pub cpu_micros: u64,
}

/// Forks. The child runs `child` and exits with its result; the parent gets the child's id.
///
/// The caller must have no other threads, because they could hold a lock that the child needs. In this
/// program no process that forks has threads. Nor may the caller ever have waited on a channel or in `thread::scope`:
/// on macOS that creates a semaphore, which crashes a child that waits on it again.
///
/// # Errors
/// The limit of processes is reached, or no memory is available.
pub fn fork(child: impl FnOnce() -> i32) -> io::Result<ProcessId> {
    super::threads::debug_assert_alone();
    // SAFETY: the child gets a copy of this thread only; other threads would leave their locks held forever.
    // The rule above excludes them, and glibc itself makes malloc usable in the child.
    match unsafe { backend::fork() }? {
        ForkResult::Parent { child } => Ok(child.as_raw()),
        ForkResult::Child => {
            // A panic must not unwind into the parent's stack frames, which this process has a copy of.
            let code = catch_unwind(AssertUnwindSafe(child)).unwrap_or(PANICKED);
            exit_now(code)
        }
    }
}

/// As [`fork`], but the child has no descriptor except `kept`. It must use no other one of the parent, not even the log.
/// It also drops the network capabilities.
///
/// # Errors
/// As for [`fork`].
pub fn fork_with_only(kept: BorrowedFd, child: impl FnOnce() -> i32) -> io::Result<ProcessId> {
    fork(|| {
        let entries = std::fs::read_dir(backend::DESCRIPTORS).into_iter().flatten().flatten();
        let open: Vec<i32> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
        for fd in open.into_iter().filter(|fd| *fd != kept.as_raw_fd()) {
            // SAFETY: the owners of the descriptors are in the frames of the parent, to which the child never returns.
            unsafe { libc::close(fd) };
        }
        // This child has no log. If the kernel refuses the call, the other children report that.
        let _ = super::capabilities::drop_network();
        child()
    })
}

/// Reaps a child that is about to exit.
pub fn wait_for(pid: ProcessId) {
    // After an error, `reap` finds it.
    let _ = waitpid(Pid::from_raw(pid), None);
}

/// Ends this process at once, without destructors and exit handlers, which belong to the parent.
pub fn exit_now(code: i32) -> ! {
    #[cfg(profiling)]
    write_profile();
    // SAFETY: _exit has no preconditions and does not return.
    unsafe { libc::_exit(code) }
}

/// Writes the profile for scripts/release, because the exit handler that would do this does not run.
#[cfg(profiling)]
fn write_profile() {
    unsafe extern "C" {
        fn __llvm_profile_write_file() -> libc::c_int;
    }
    // SAFETY: this function of the compiler's runtime takes no arguments and locks the file that it writes.
    unsafe { __llvm_profile_write_file() };
}

/// Reaps the next child that has ended, if there is one. Never blocks.
pub fn reap() -> Option<Reaped> {
    let before = cpu_micros_of_reaped();
    let (pid, ending) = loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) => break (pid, Ending::Exited(code)),
            Ok(WaitStatus::Signaled(pid, signal, _)) => break (pid, Ending::Killed(signal as i32)),
            Ok(WaitStatus::StillAlive) => return None,
            Ok(_) | Err(Errno::EINTR) => {}
            Err(_) => return None,
        }
    };
    Some(Reaped { pid: pid.as_raw(), ending, cpu_micros: cpu_micros_of_reaped().saturating_sub(before) })
}

fn cpu_micros_of_reaped() -> u64 {
    getrusage(UsageWho::RUSAGE_CHILDREN)
        .map_or(0, |usage| (usage.user_time() + usage.system_time()).num_microseconds().unsigned_abs())
}

/// Sends a signal to a process.
///
/// # Errors
/// `pid` is not positive, or the process does not exist or belongs to another user.
pub fn send_signal(pid: ProcessId, signal: Signal) -> io::Result<()> {
    // kill(2) takes zero and negative numbers as process groups, which are never meant here.
    if pid <= 0 {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    Ok(kill(Pid::from_raw(pid), signal)?)
}

/// True if a process with this id is running, also if it belongs to another user. False for a zombie.
pub fn is_alive(pid: ProcessId) -> bool {
    pid > 0 && !matches!(kill(Pid::from_raw(pid), None), Err(Errno::ESRCH)) && !has_ended(pid)
}

#[cfg(target_os = "macos")]
fn has_ended(pid: ProcessId) -> bool {
    super::macos::usage(pid).is_some_and(|it| it.ri_proc_exit_abstime != 0)
}

#[cfg(not(target_os = "macos"))]
fn has_ended(pid: ProcessId) -> bool {
    // "PID (name) STATE …". The name may contain any character, so the state is searched behind its end.
    let stat = std::fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.iter().rposition(|byte| *byte == b')').and_then(|end| stat.get(end + 2));
    matches!(state, Some(b'Z' | b'X'))
}

/// Name of the effective user of this process, if the system knows it.
pub fn user_name() -> Option<String> {
    User::from_uid(Uid::effective()).ok().flatten().map(|user| user.name)
}

/// Home directory of the effective user of this process, if the system knows it.
pub fn home() -> Option<std::path::PathBuf> {
    User::from_uid(Uid::effective()).ok().flatten().map(|user| user.dir)
}

/// Ids of the groups of a user; empty if the lookup failed.
pub fn groups_of(user: &User) -> Vec<u32> {
    let Ok(name) = CString::new(user.name.as_str()) else { return Vec::new() };
    cfg_select! {
        target_os = "macos" => { super::macos::groups_of(&name, user.gid.as_raw()) }
        _ => { nix::unistd::getgrouplist(&name, user.gid).unwrap_or_default().iter().map(|it| it.as_raw()).collect() }
    }
}

/// Continues as another user, with the groups of that user.
///
/// # Errors
/// This process does not run as root.
pub fn become_user(user: &User) -> io::Result<()> {
    let name = CString::new(user.name.as_str())?;
    // SAFETY: the name ends with NUL. The type of the group differs between systems.
    Errno::result(unsafe { libc::initgroups(name.as_ptr(), user.gid.as_raw() as _) })?;
    nix::unistd::setgid(user.gid)?;
    Ok(nix::unistd::setuid(user.uid)?)
}

/// Id of this process.
pub fn own_id() -> ProcessId {
    Pid::this().as_raw()
}

/// Has this process killed when its parent dies. Returns false if `parent` is already gone.
///
/// Uses SIGKILL and not a signal that can be blocked: a child stuck in a library call must not outlive the
/// supervisor and keep the listening sockets open.
///
/// # Errors
/// The kernel refuses prctl(2).
pub fn kill_with_parent(parent: ProcessId) -> io::Result<bool> {
    backend::kill_with_parent()?;
    Ok(getppid().as_raw() == parent)
}

/// Starts a new session, as each PostgreSQL process does.
///
/// Linux may divide CPU time between sessions (autogroup, sched(7)). In a common session, all workers
/// together would get as much as a single PostgreSQL backend.
///
/// # Errors
/// This process leads a process group.
pub fn start_session() -> io::Result<()> {
    setsid()?;
    Ok(())
}

/// Sets the name by which `killall` and `pgrep -x` find this process and its later children.
///
/// The kernel takes that name from the executed file, not from `argv[0]`. Only Linux can change it.
pub fn set_name(name: &str) {
    cfg_select! {
        target_os = "linux" => {
            // Fails only for an invalid address.
            let _ = CString::new(name).map(|name| nix::sys::prctl::set_name(&name));
        }
        _ => { let _ = name; }
    }
}

/// Protects this process and its children from debuggers of the same user and from core dumps.
///
/// This does not apply to programs that they execute.
///
/// # Errors
/// The kernel refuses prctl(2).
pub fn set_undumpable() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    nix::sys::prctl::set_dumpable(false)?;
    // macOS lets only privileged debuggers attach.
    #[cfg(not(target_os = "linux"))]
    nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_CORE, 0, 0)?;
    Ok(())
}

/// Detaches from the terminal.
///
/// The child continues in a new session in `/`, with its standard streams on /dev/null. The parent runs
/// `parent` with the child's id and exits with its result.
///
/// # Errors
/// The fork fails, or the child cannot open `/` or /dev/null.
pub fn daemonise(parent: impl FnOnce(ProcessId) -> i32) -> io::Result<()> {
    super::threads::debug_assert_alone();
    // SAFETY: as for `fork`: no threads yet.
    if let ForkResult::Parent { child } = unsafe { backend::fork() }? {
        exit_now(parent(child.as_raw()));
    }
    start_session()?;
    chdir("/")?;
    let null = open("/dev/null", OFlag::O_RDWR, Mode::empty())?;
    dup2_stdin(&null)?;
    dup2_stdout(&null)?;
    dup2_stderr(&null)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(pid: ProcessId) -> Ending {
        match waitpid(Pid::from_raw(pid), None) {
            Ok(WaitStatus::Exited(_, code)) => Ending::Exited(code),
            Ok(WaitStatus::Signaled(_, signal, _)) => Ending::Killed(signal as i32),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn child_exits_with_result_of_closure() {
        assert_eq!(wait(fork(|| 7).unwrap()), Ending::Exited(7));
    }

    #[test]
    fn panicking_child_does_not_run_code_of_parent() {
        let pid = fork(|| {
            std::panic::set_hook(Box::new(|_| {}));
            panic!("in the child")
        });
        assert_eq!(wait(pid.unwrap()), Ending::Exited(PANICKED));
    }

    #[test]
    fn zombie_is_not_alive() {
        let pid = fork(|| 0).unwrap();
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while is_alive(pid) {
            assert!(std::time::Instant::now() < deadline, "still alive");
            std::thread::yield_now();
        }
        assert_eq!(wait(pid), Ending::Exited(0));
    }

    #[test]
    fn groups_are_never_signalled() {
        for pid in [0, -1] {
            assert_eq!(send_signal(pid, Signal::SIGTERM).unwrap_err().kind(), io::ErrorKind::InvalidInput);
            assert!(!is_alive(pid));
        }
        assert!(is_alive(own_id()));
    }
}
