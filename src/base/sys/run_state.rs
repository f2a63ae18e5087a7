//! What the kernel knows about a process that does not answer.

use std::mem::MaybeUninit;
use std::time::Duration;

use super::process::ProcessId;

/// State of the main thread of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunState {
    /// It runs or waits for a processor, and has used this CPU time since its start.
    Runnable(Duration),
    /// It waits in a system call.
    Blocked,
    /// It waits for a disk, or for swapped memory.
    InDiskWait,
    /// A signal or a debugger has stopped it.
    Stopped,
    /// The system does not tell, or the process has ended.
    Unknown,
}

impl RunState {
    /// Reads the state of a process.
    pub fn of(pid: ProcessId) -> RunState {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/stat")).unwrap_or_default();
        RunState::parse(&stat).unwrap_or(RunState::Unknown)
    }

    /// See proc_pid_stat(5).
    fn parse(stat: &str) -> Option<RunState> {
        const FIELDS_BEFORE_TIMES: usize = 10;
        const TICK_MILLIS: u64 = 10;
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        match fields.next()? {
            "R" => {
                let user: u64 = fields.nth(FIELDS_BEFORE_TIMES)?.parse().ok()?;
                let system: u64 = fields.next()?.parse().ok()?;
                Some(RunState::Runnable(Duration::from_millis((user + system) * TICK_MILLIS)))
            }
            "S" => Some(RunState::Blocked),
            "D" => Some(RunState::InDiskWait),
            "T" | "t" => Some(RunState::Stopped),
            _ => None,
        }
    }
}

/// True while a signal keeps any child of this process stopped. Reaps no child, and never blocks.
pub fn has_stopped_child() -> bool {
    let mut info = MaybeUninit::<libc::siginfo_t>::zeroed();
    // SAFETY: the pointer is valid for the call. All-zero bytes are a valid `siginfo_t`, which stays so if no child is found.
    let info = unsafe {
        libc::waitid(libc::P_ALL, 0, info.as_mut_ptr(), libc::WSTOPPED | libc::WNOHANG | libc::WNOWAIT);
        info.assume_init()
    };
    info.si_signo != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_found_behind_any_name() {
        let state = RunState::parse("7 (a) S b) R 1 7 7 0 -1 4194304 90 0 0 0 120 30 5 5 20 0");
        assert_eq!(state, Some(RunState::Runnable(Duration::from_millis(1500))));
    }
}
