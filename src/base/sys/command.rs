//! Runs a command of the configuration in a shell, with a time limit, and returns its output.
//!
//! Blocks: for helper threads, never for an event loop. The command inherits standard error.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::process::{Child, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use super::poll::readable;
use super::shell;

/// Longest accepted output in bytes.
const MAX_OUTPUT: usize = 64 * 1024;

/// Interval for checking whether a command that has closed its output has exited.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Result of a command.
#[derive(Debug)]
pub enum CommandResult {
    /// The command exited with code 0 after this output.
    Succeeded(String),
    /// The command exited with another status.
    Failed(ExitStatus),
    /// Its output was too long, and it was killed.
    TooLong,
    /// The time limit was reached, and it was killed with all processes that it had started.
    TimedOut,
}

/// Runs a command line in its own process group, with no signal blocked.
///
/// # Errors
/// The command cannot be started, [may not be run by root](super::command_user), or its output cannot be read.
pub fn output(line: &str, limit: Duration) -> io::Result<CommandResult> {
    output_with(line, &[], limit)
}

/// As `output`, with additional environment variables.
///
/// # Errors
/// As `output`.
pub fn output_with(line: &str, variables: &[(&str, &str)], limit: Duration) -> io::Result<CommandResult> {
    let deadline = Instant::now() + limit;
    let mut shell = shell::command(line)?;
    shell.envs(variables.iter().copied());
    shell.stdout(Stdio::piped());
    let mut group = Group(shell.spawn()?);
    let Some(mut out) = group.0.stdout.take() else { return Err(io::ErrorKind::BrokenPipe.into()) };
    let mut printed = Vec::new();
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(CommandResult::TimedOut);
        }
        if !readable([out.as_fd()], Some(left))?[0] {
            continue;
        }
        let mut chunk = [0; 4096];
        match out.read(&mut chunk)? {
            0 => break,
            count => printed.extend_from_slice(chunk.get(..count).unwrap_or_default()),
        }
        if printed.len() > MAX_OUTPUT {
            return Ok(CommandResult::TooLong);
        }
    }
    while Instant::now() < deadline {
        match group.0.try_wait()? {
            Some(status) if status.success() => {
                return Ok(CommandResult::Succeeded(String::from_utf8_lossy(&printed).into_owned()));
            }
            Some(status) => return Ok(CommandResult::Failed(status)),
            None => thread::sleep(EXIT_CHECK_INTERVAL),
        }
    }
    Ok(CommandResult::TimedOut)
}

/// Process group of a command. If the command is still running on drop, the whole group is killed.
struct Group(Child);

impl Drop for Group {
    fn drop(&mut self) {
        // A reaped process is not signalled: its id may belong to another one by now.
        if matches!(self.0.try_wait(), Ok(None)) {
            let leader = i32::try_from(self.0.id()).unwrap_or(i32::MAX);
            let _ = killpg(Pid::from_raw(leader), Signal::SIGKILL);
            let _ = self.0.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);

    #[test]
    fn output_and_exit_status_are_returned() {
        let printed = |command: &str| match output(command, LIMIT).unwrap() {
            CommandResult::Succeeded(text) => text,
            other => panic!("{command}: {other:?}"),
        };
        assert_eq!(printed("echo 1 2; echo 3"), "1 2\n3\n");
        assert_eq!(printed("exec >&-; sleep 0.05"), "");
        assert!(
            matches!(output("echo 1; exit 3", LIMIT).unwrap(), CommandResult::Failed(status) if status.code() == Some(3))
        );
        assert!(matches!(output("yes", LIMIT).unwrap(), CommandResult::TooLong));
    }

    /// This process blocks its signals, and a child would inherit that.
    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "tests behaviour of Linux")]
    fn no_signal_is_blocked() {
        let blocked = || {
            crate::sys::signals::block().unwrap();
            output("grep SigBlk /proc/self/status", LIMIT).unwrap()
        };
        let CommandResult::Succeeded(text) = thread::spawn(blocked).join().unwrap() else {
            panic!("no answer")
        };
        assert_eq!(text.split_whitespace().nth(1), Some("0000000000000000"));
    }

    #[test]
    fn hanging_command_is_killed_with_its_children() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let begun = Instant::now();
        let command = format!("sleep 600 & echo $! >{}; wait", file.display());
        assert!(matches!(output(&command, Duration::from_millis(300)).unwrap(), CommandResult::TimedOut));
        assert!(begun.elapsed() < LIMIT);
        let pid: i32 = std::fs::read_to_string(&file).unwrap().trim().parse().unwrap();
        let end = Instant::now() + LIMIT;
        while super::super::process::is_alive(pid) {
            assert!(Instant::now() < end, "process {pid} is still running");
            thread::yield_now();
        }
    }
}
