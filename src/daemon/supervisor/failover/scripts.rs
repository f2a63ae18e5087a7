//! Runs scripts such as `failover_command` in the background and logs their output line by line.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use base::sys::process::{Ending, ProcessId};
use base::sys::shell::{self, Shell};
use base::sys::signals::Number;
use cluster::failover::{Script, ScriptEnd, ScriptId};
use cluster::server_control;

/// Longer lines are logged in pieces.
const MAX_LINE: usize = 2048;

/// Bytes read from one script before the others get their turn.
const MAX_READ_PER_TURN: usize = 64 * 1024;

/// Time between SIGTERM and SIGKILL.
const KILL_DELAY: Duration = Duration::from_secs(10);

/// Interval for checking whether processes of a terminated script are left.
const GROUP_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Limit for pipes that processes left by a script keep open. Beyond it, the oldest pipe is closed.
const MAX_ORPHANED_PIPES: usize = 16;

/// Running scripts, and open pipes of scripts that have ended.
#[derive(Default)]
pub(in crate::supervisor) struct Scripts {
    running: Vec<Running>,
    orphaned_outputs: Vec<Output>,
    /// Terminated shells that may have left processes in their group, and when these are killed.
    orphaned_groups: Vec<(ProcessId, Instant)>,
}

struct Running {
    id: ScriptId,
    pid: ProcessId,
    output: Output,
    /// A server task, whose last line of output is its result.
    is_task: bool,
    /// When it is killed; set with SIGTERM.
    kill_at: Option<Instant>,
}

struct Output {
    /// Script and node, for the log.
    name: String,
    pipe: File,
    line: PartialLine,
    is_open: bool,
    /// Last line of a server task; logged when the next one arrives.
    last_line: Option<String>,
}

/// Incomplete last line.
#[derive(Default)]
struct PartialLine {
    bytes: Vec<u8>,
}

impl PartialLine {
    /// Adds bytes and emits the lines that they complete.
    fn take(&mut self, bytes: &[u8], mut emit: impl FnMut(&str)) {
        for byte in bytes {
            if *byte != b'\n' {
                self.bytes.push(*byte);
            }
            if *byte == b'\n' || self.bytes.len() >= MAX_LINE {
                self.flush(&mut emit);
            }
        }
    }

    fn flush(&mut self, mut emit: impl FnMut(&str)) {
        let text = String::from_utf8_lossy(&self.bytes);
        let text = text.trim_end();
        if !text.is_empty() {
            // Control characters would disturb the log or the terminal that shows it.
            emit(&text.replace(|letter: char| letter.is_control() && letter != '\t', "?"));
        }
        self.bytes.clear();
    }
}

impl Output {
    fn new(name: String, pipe: OwnedFd, is_task: bool) -> Output {
        let last_line = is_task.then(String::new);
        Output { name, pipe: pipe.into(), line: PartialLine::default(), is_open: true, last_line }
    }

    /// Logs the available output, up to `most` bytes.
    fn drain(&mut self, most: usize) {
        let mut left = most;
        let mut buffer = [0; 4096];
        while self.is_open && left > 0 {
            match self.pipe.read(&mut buffer) {
                Ok(0) => self.is_open = false,
                Ok(length) => {
                    left = left.saturating_sub(length);
                    let name = &self.name;
                    let last = &mut self.last_line;
                    let bytes = buffer.get(..length).unwrap_or_default();
                    self.line.take(bytes, |line| emit(name, last, line));
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => self.is_open = false,
            }
        }
        if !self.is_open {
            let name = &self.name;
            let last = &mut self.last_line;
            self.line.flush(|line| emit(name, last, line));
        }
    }

    /// Returns the result of a server task from its exit status and its last line.
    fn task_end(&mut self, status: i32) -> ScriptEnd {
        let last = self.last_line.take().unwrap_or_default();
        match (status, last.parse()) {
            (0, Ok(node)) => ScriptEnd::Chose(node),
            (server_control::FAILED, _) => ScriptEnd::Failed(last),
            (server_control::UNABLE, _) => ScriptEnd::Unable(last),
            (server_control::REFUSED, _) => {
                serde_json::from_str(&last).map_or(ScriptEnd::Failed(last), ScriptEnd::Refused)
            }
            _ => ScriptEnd::Exited(status),
        }
    }
}

/// Logs a line of output, or the line before it if the last one is the result.
fn emit(name: &str, last: &mut Option<String>, line: &str) {
    let line = last.as_mut().map_or_else(|| line.to_owned(), |last| std::mem::replace(last, line.to_owned()));
    if !line.is_empty() {
        base::log!(Log, "{name}: {line}");
    }
}

impl Scripts {
    /// Starts a script.
    ///
    /// # Errors
    /// The shell cannot be started.
    pub(in crate::supervisor) fn start(&mut self, script: &Script) -> io::Result<()> {
        let name = format!("{} for node {}", script.command.name(), script.node);
        self.add(script.id, name, shell::run(&script.line)?, false);
        Ok(())
    }

    /// Adds a running script or server task.
    pub(super) fn add(&mut self, id: ScriptId, name: String, shell: Shell, is_task: bool) {
        let output = Output::new(name, shell.output, is_task);
        self.running.push(Running { id, pid: shell.pid, output, is_task, kill_at: None });
    }

    /// Open pipes, for poll().
    pub(in crate::supervisor) fn pipes(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let running = self.running.iter().map(|running| &running.output);
        running
            .chain(&self.orphaned_outputs)
            .filter(|output| output.is_open)
            .map(|output| output.pipe.as_fd())
    }

    /// Next time that a terminated script must be checked or killed.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        let kill = self.running.iter().filter_map(|running| running.kill_at).min();
        let glance = (!self.orphaned_groups.is_empty()).then(|| now + GROUP_CHECK_INTERVAL);
        kill.into_iter().chain(glance).min()
    }

    pub(in crate::supervisor) fn any_running(&self) -> bool {
        !self.running.is_empty() || !self.orphaned_groups.is_empty()
    }

    /// Logs new output, and kills terminated scripts that have not ended in time.
    pub(super) fn poll(&mut self, now: Instant) {
        for running in &mut self.running {
            running.output.drain(MAX_READ_PER_TURN);
            if running.kill_at.is_some_and(|at| at <= now) {
                running.kill_at = None;
                signal(running.pid, Number::SIGKILL);
            }
        }
        self.orphaned_outputs.iter_mut().for_each(|output| output.drain(MAX_READ_PER_TURN));
        self.orphaned_outputs.retain(|output| output.is_open);
        self.orphaned_groups.retain(|(pid, kill_at)| {
            if *kill_at <= now {
                signal(*pid, Number::SIGKILL);
            }
            *kill_at > now && shell::has_processes(*pid)
        });
    }

    /// Terminates a script.
    pub(in crate::supervisor) fn end(&mut self, id: ScriptId, now: Instant) {
        if let Some(running) = self.running.iter_mut().find(|running| running.id == id) {
            running.end(now);
        }
    }

    /// Terminates all scripts.
    pub(in crate::supervisor) fn end_all(&mut self, now: Instant) {
        self.running.iter_mut().for_each(|running| running.end(now));
    }

    /// Kills all scripts.
    pub(in crate::supervisor) fn kill_all(&self) {
        let pids = self.running.iter().map(|running| running.pid);
        pids.chain(self.orphaned_groups.iter().map(|(pid, _)| *pid))
            .for_each(|pid| signal(pid, Number::SIGKILL));
    }

    /// Handles the end of a child; returns the script and its result, or `None` if the child was no script.
    pub(in crate::supervisor) fn reaped(
        &mut self,
        pid: ProcessId,
        ending: Ending,
    ) -> Option<(ScriptId, ScriptEnd)> {
        let at = self.running.iter().position(|running| running.pid == pid)?;
        let Running { id, mut output, is_task, kill_at, .. } = self.running.swap_remove(at);
        if let Some(kill_at) = kill_at
            && shell::has_processes(pid)
        {
            self.orphaned_groups.push((pid, kill_at));
        }
        output.drain(MAX_READ_PER_TURN);
        let end = match ending {
            Ending::Exited(status) if is_task => output.task_end(status),
            Ending::Exited(status) => ScriptEnd::Exited(status),
            Ending::Killed(signal) => ScriptEnd::Killed(signal),
        };
        if output.is_open {
            if self.orphaned_outputs.len() >= MAX_ORPHANED_PIPES {
                self.orphaned_outputs.remove(0);
            }
            self.orphaned_outputs.push(output);
        }
        Some((id, end))
    }
}

impl Running {
    fn end(&mut self, now: Instant) {
        if self.kill_at.is_none() {
            self.kill_at = Some(now + KILL_DELAY);
            signal(self.pid, Number::SIGTERM);
        }
    }
}

fn signal(pid: ProcessId, number: Number) {
    if let Err(error) = shell::signal(pid, number) {
        base::log!(Warning, "could not send {number} to the script with pid: {pid}: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::sys::process;
    use cluster::failover::Command;

    fn started(scripts: &mut Scripts, id: ScriptId, line: &str) -> ProcessId {
        let script = Script { id, command: Command::Failover, node: 0, line: line.to_owned() };
        scripts.start(&script).unwrap();
        scripts.running.last().unwrap().pid
    }

    /// Waits for the end of a script as the supervisor does, without taking other tests' children.
    fn wait_for(scripts: &mut Scripts, pid: ProcessId) -> Option<(ScriptId, ScriptEnd)> {
        let status = nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(pid), None).unwrap();
        let ending = match status {
            nix::sys::wait::WaitStatus::Exited(_, status) => Ending::Exited(status),
            nix::sys::wait::WaitStatus::Signaled(_, signal, _) => Ending::Killed(signal as i32),
            other => panic!("{other:?}"),
        };
        scripts.reaped(pid, ending)
    }

    fn wait_until(mut done: impl FnMut() -> bool) {
        let end = Instant::now() + Duration::from_secs(20);
        while !done() {
            assert!(Instant::now() < end, "timeout");
            std::thread::yield_now();
        }
    }

    #[test]
    fn script_that_ignores_sigterm_is_killed() {
        let mut scripts = Scripts::default();
        let dir = tempfile::tempdir().unwrap();
        let up = dir.path().join("up");
        let pid = started(&mut scripts, 7, &format!("trap '' TERM; >{}; sleep 600", up.display()));
        wait_until(|| up.exists());
        let now = Instant::now();
        scripts.end(7, now);
        scripts.poll(now + KILL_DELAY - Duration::from_secs(1));
        assert!(process::is_alive(pid));
        assert_eq!(scripts.due(now), Some(now + KILL_DELAY));
        scripts.poll(now + KILL_DELAY);
        assert_eq!(wait_for(&mut scripts, pid), Some((7, ScriptEnd::Killed(9))));
        assert!(!scripts.any_running());
    }

    #[test]
    fn leftover_processes_of_a_terminated_script_are_killed() {
        let mut scripts = Scripts::default();
        let dir = tempfile::tempdir().unwrap();
        let up = dir.path().join("up");
        let line = format!("sh -c 'trap \"\" TERM; >{}; sleep 600' & wait", up.display());
        let pid = started(&mut scripts, 7, &line);
        wait_until(|| up.exists());
        let now = Instant::now();
        scripts.end_all(now);
        assert_eq!(wait_for(&mut scripts, pid), Some((7, ScriptEnd::Killed(15))));
        assert!(scripts.any_running(), "a process of the script is still running");
        scripts.poll(now + KILL_DELAY);
        wait_until(|| !shell::has_processes(pid));
        assert!(!scripts.any_running());
    }

    #[test]
    fn output_after_the_end_of_a_script_is_logged() {
        let mut scripts = Scripts::default();
        let pid = started(&mut scripts, 7, "(read word; echo late) & exit 3");
        assert_eq!(wait_for(&mut scripts, pid), Some((7, ScriptEnd::Exited(3))));
        wait_until(|| {
            scripts.poll(Instant::now());
            scripts.pipes().next().is_none()
        });
    }

    #[test]
    fn output_is_cut_into_lines_of_bounded_length() {
        let long = "x".repeat(MAX_LINE + 5);
        let input = format!("one\n\ntwo \r\n{long}\n\u{1b}[31mred\tend");
        let mut lines = Vec::new();
        let mut line = PartialLine::default();
        // Read in pieces that do not end with a line.
        for bytes in input.as_bytes().chunks(7) {
            line.take(bytes, |text| lines.push(text.to_owned()));
        }
        line.flush(|text| lines.push(text.to_owned()));
        assert_eq!(lines[..2], ["one", "two"]);
        assert_eq!(lines[2].len(), MAX_LINE);
        assert_eq!(lines[3..], ["xxxxx", "?[31mred\tend"]);
    }
}
