//! Runs shell commands of an operator in the background.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::errno::Errno;

use nix::sys::signal::{SigSet, SigmaskHow, Signal, killpg, sigprocmask};
use nix::unistd::{Pid, User, setgid, setsid, setuid};

use super::pipe::output_pipe;
use super::process::{self, ProcessId};
use super::{command_user, signals};

/// A running shell or task. The caller of `run` or `fork` reaps it.
pub struct Shell {
    /// Id of the shell and of its process group.
    pub pid: ProcessId,
    /// Standard output and standard error of the group, non-blocking.
    pub output: OwnedFd,
}

/// Starts a command line with the environment of this process.
///
/// # Errors
/// There is no process, descriptor or memory for it, or no shell.
pub fn run(line: &str) -> io::Result<Shell> {
    let (output, theirs) = output_pipe()?;
    let mut command = command(line)?;
    command.stdout(theirs.as_fd().try_clone_to_owned()?).stderr(theirs);
    let child = command.spawn()?;
    Ok(Shell { pid: ProcessId::try_from(child.id()).unwrap_or_default(), output })
}

/// Forks a task that blocks. It runs in a session, and so in a process group, of its own, and gets the write end
/// of its output. It dies with this process.
///
/// # Errors
/// The pipe or the process cannot be created.
pub fn fork(task: impl FnOnce(File) -> i32) -> io::Result<Shell> {
    let (output, theirs) = output_pipe()?;
    let parent = process::own_id();
    let pid = process::fork(move || {
        let set_up = process::start_session().and_then(|()| signals::unblock());
        match set_up.and_then(|()| process::kill_with_parent(parent)) {
            Ok(true) => task(File::from(theirs)),
            _ => 1,
        }
    })?;
    Ok(Shell { pid, output })
}

/// Command for `/bin/sh -c` with empty standard input, its own process group and no signal blocked.
///
/// # Errors
/// [`command_user`] finds no user that may run it.
pub(super) fn command(line: &str) -> io::Result<Command> {
    let mut command = Command::new("/bin/sh");
    command.arg("-c").arg(line).stdin(Stdio::null());
    if let Some(user) = command_user::find()? {
        run_as(&mut command, &user);
    } else {
        command.process_group(0);
    }
    // SAFETY: between fork and exec only sigprocmask is called, which may be, on memory of this frame.
    unsafe {
        command.pre_exec(|| Ok(sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)?));
    }
    Ok(command)
}

/// Makes a command of root run as `user`, with the groups of that user.
///
/// The command gets none of root's environment, which may contain credentials. It also runs in a session of its own, because a
/// process can type into its controlling terminal (`TIOCSTI`), where root's shell would read the input.
fn run_as(command: &mut Command, user: &User) {
    command.env_clear().env("HOME", &user.dir).env("USER", &user.name).env("LOGNAME", &user.name);
    command.env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin").current_dir("/");
    let groups = process::groups_of(user);
    let uid = user.uid;
    let gid = user.gid;
    // SAFETY: between fork and exec only system calls are made, on memory that the closure owns. The type of the number of groups
    // differs between systems.
    unsafe {
        command.pre_exec(move || {
            setsid()?;
            Errno::result(libc::setgroups(groups.len() as _, groups.as_ptr()))?;
            setgid(gid)?;
            Ok(setuid(uid)?)
        });
    }
}

/// Sends a signal to the process group of a shell. It is no error if no process is left.
///
/// # Errors
/// `pid` is below 2, or the processes belong to another user.
pub fn signal(pid: ProcessId, signal: Signal) -> io::Result<()> {
    // For kill(2), 0 and 1 do not mean the group of a shell.
    if pid <= 1 {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    match killpg(Pid::from_raw(pid), signal) {
        Ok(()) | Err(Errno::ESRCH) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// True if a process of the shell's group is running, also after the shell itself has exited.
pub fn has_processes(pid: ProcessId) -> bool {
    pid > 1 && killpg(Pid::from_raw(pid), None) != Err(Errno::ESRCH) && has_live_process(pid)
}

/// Ignores zombies, which stay in the group forever in a container without an init process.
fn has_live_process(group: ProcessId) -> bool {
    // On systems without /proc, zombies count until they are reaped.
    live_processes(group).is_none_or(|mut processes| processes.next().is_some())
}

/// Returns the processes of a group, without zombies; `None` on systems without /proc.
fn live_processes(group: ProcessId) -> Option<impl Iterator<Item = ProcessId>> {
    let processes = std::fs::read_dir("/proc").ok()?;
    Some(processes.flatten().filter_map(move |process| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        // "PID (name) STATE PARENT GROUP …". The name may contain any character, so the rest is searched
        // behind its end.
        let stat = std::fs::read_to_string(process.path().join("stat")).unwrap_or_default();
        let mut words = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        let state = words.next();
        let of = words.nth(1);
        let is_live = !matches!(state, Some("Z" | "X"));
        (is_live && of?.parse() == Ok(group)).then_some(pid)
    }))
}

/// Kills all that a task of [`fork`] has started in its process group, but not the task itself. Does nothing on systems without
/// /proc.
pub fn kill_rest_of_task() {
    let task = process::own_id();
    let mut signalled = BTreeSet::from([task]);
    // A process may fork between the search and its signal, so the search is repeated.
    while let Some(pid) = live_processes(task).and_then(|mut all| all.find(|pid| !signalled.contains(pid))) {
        // This fails if the process has just ended, or belongs to another user, as after `sudo`.
        let _ = process::send_signal(pid, Signal::SIGKILL);
        signalled.insert(pid);
    }
}

/// Quotes a text as one word of a command line.
pub fn quote_word(word: &str) -> String {
    format!("'{}'", word.replace('\'', "'\"'\"'"))
}

/// Like [`quote_word`] for a command that a person will read: an ordinary name or path gets no quotes.
pub fn quote_if_needed(word: impl std::fmt::Display) -> String {
    let word = word.to_string();
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "_-./:@,+".contains(letter);
    if !word.is_empty() && word.chars().all(is_plain) { word } else { quote_word(&word) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::fcntl::FcntlArg::F_GETFL;
    use nix::fcntl::{FcntlArg, OFlag, fcntl};
    use nix::sys::wait::{WaitStatus, waitpid};
    use std::io::Read;
    use std::time::{Duration, Instant};

    /// Complete output and exit status.
    fn all(shell: Shell) -> (String, WaitStatus) {
        fcntl(&shell.output, FcntlArg::F_SETFL(OFlag::empty())).unwrap();
        let mut said = String::new();
        std::fs::File::from(shell.output).read_to_string(&mut said).unwrap();
        (said, waitpid(Pid::from_raw(shell.pid), None).unwrap())
    }

    #[test]
    fn output_and_exit_status_are_returned() {
        let shell = run("echo \"$0 $PATH\" | cut -c 1-7; echo err >&2; cat; exit 7").unwrap();
        assert!(OFlag::from_bits_retain(fcntl(&shell.output, F_GETFL).unwrap()).contains(OFlag::O_NONBLOCK));
        let pid = Pid::from_raw(shell.pid);
        assert_eq!(all(shell), ("/bin/sh\nerr\n".to_owned(), WaitStatus::Exited(pid, 7)));
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn task_kills_its_grandchildren_and_goes_on() {
        let task = fork(|output| {
            // The subshell ends at once, so its child has no parent in the group.
            let started = Command::new("/bin/sh").args(["-c", "(sleep 600 &)"]).stdout(output).status();
            kill_rest_of_task();
            if started.is_ok() { 7 } else { 1 }
        })
        .unwrap();
        let pid = Pid::from_raw(task.pid);
        // The end of the pipe shows that the sleeping process has exited.
        assert_eq!(all(task), (String::new(), WaitStatus::Exited(pid, 7)));
    }

    #[test]
    fn signals_reach_the_whole_process_group() {
        crate::sys::signals::block().unwrap();
        let shell = run("trap 'echo bye; exit 3' TERM; sh -c 'echo up; exec sleep 600' & wait").unwrap();
        let pid = shell.pid;
        let mut output = std::fs::File::from(shell.output.try_clone().unwrap());
        fcntl(&shell.output, FcntlArg::F_SETFL(OFlag::empty())).unwrap();
        output.read_exact(&mut [0; 3]).unwrap();
        assert!(has_processes(pid));
        signal(pid, Signal::SIGTERM).unwrap();
        // The end of the pipe shows that the sleeping process has exited, too.
        assert_eq!(all(shell), ("bye\n".to_owned(), WaitStatus::Exited(Pid::from_raw(pid), 3)));
        // A process closes its files a moment before it has ended.
        let end = Instant::now() + Duration::from_secs(20);
        while has_processes(pid) && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(!has_processes(pid));
        signal(pid, Signal::SIGKILL).unwrap();
        assert_eq!(signal(1, Signal::SIGTERM).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
}
