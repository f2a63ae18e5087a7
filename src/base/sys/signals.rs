//! Signals as readable events: blocked before the fork, read from a descriptor created after it.
//!
//! Each process creates its own descriptor, because one created before a fork would be shared with the parent.
//! A signal that arrives between the fork and its creation stays pending and is read afterwards.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, sigaction};

use super::backend::{SignalSource, prepare_signals};

pub use nix::sys::signal::Signal as Number;

/// Signals that this program handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// TERM: smart shutdown, waits for the sessions.
    Terminate,
    /// INT: fast shutdown.
    Interrupt,
    /// QUIT: immediate shutdown.
    Quit,
    /// HUP: reload the configuration.
    Hangup,
    /// USR1: depends on the process; the log collector starts a new file.
    User1,
    /// USR2: upgrade, a new program takes over.
    User2,
    /// CHLD: a child exited.
    Child,
}

/// Wakes a process that reads [`Signals`]. Harmless for any other process that has reused its PID.
pub const WAKE: Number = Number::SIGCHLD;

const TABLE: [(Number, Signal); 7] = [
    (Number::SIGTERM, Signal::Terminate),
    (Number::SIGINT, Signal::Interrupt),
    (Number::SIGQUIT, Signal::Quit),
    (Number::SIGHUP, Signal::Hangup),
    (Number::SIGUSR1, Signal::User1),
    (Number::SIGUSR2, Signal::User2),
    (Number::SIGCHLD, Signal::Child),
];

impl Signal {
    /// Number of the signal in the kernel.
    pub fn number(self) -> Number {
        TABLE.iter().find(|(_, signal)| *signal == self).map_or(Number::SIGTERM, |(number, _)| *number)
    }
}

/// Blocks the handled signals, so that [`Signals`] can read them in this process and its children.
///
/// # Errors
/// The kernel refuses sigprocmask(2).
pub fn block() -> io::Result<()> {
    set().thread_block()?;
    prepare_signals(&set())
}

/// Restores the normal effect of the handled signals in a child that does not read them.
///
/// # Errors
/// The kernel refuses sigprocmask(2).
pub fn unblock() -> io::Result<()> {
    Ok(set().thread_unblock()?)
}

pub(super) fn set() -> SigSet {
    TABLE.iter().map(|(number, _)| *number).collect()
}

/// Restores the default action of SIGSEGV and SIGBUS.
///
/// The handlers of Rust's runtime ignore such a signal if another process sends it. The parent's report about
/// a dead child must not depend on them.
///
/// # Errors
/// The kernel refuses sigaction(2).
pub fn reset_fault_handlers() -> io::Result<()> {
    let plain = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
    for fault in [Number::SIGSEGV, Number::SIGBUS] {
        // SAFETY: the default action runs no code of this program.
        unsafe { sigaction(fault, &plain) }?;
    }
    Ok(())
}

/// Pending signals of this process. Create it after the fork.
pub struct Signals {
    fd: SignalSource,
}

impl Signals {
    /// Blocks the signals, if they are not blocked yet, and opens a non-blocking descriptor.
    ///
    /// # Errors
    /// No descriptor is available.
    pub fn new() -> io::Result<Signals> {
        block()?;
        Ok(Signals { fd: SignalSource::new(set(), true)? })
    }

    /// Opens the descriptor for a process that forks, and so must have no threads. Signals may interrupt its waits.
    ///
    /// # Errors
    /// No descriptor is available.
    pub fn without_thread() -> io::Result<Signals> {
        block()?;
        Ok(Signals { fd: SignalSource::new(set(), false)? })
    }

    /// Returns the next pending signal, if there is one.
    pub fn read(&self) -> Option<Signal> {
        let received = self.fd.read()?;
        TABLE.iter().find(|(number, _)| *number as u32 == received).map(|(_, signal)| *signal)
    }
}

impl AsFd for Signals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::process::{fork, own_id, send_signal};
    use nix::sys::wait::{WaitStatus, waitpid};
    use nix::unistd::Pid;

    #[test]
    fn sigsegv_from_another_process_kills() {
        let pid = fork(|| {
            let sent = reset_fault_handlers().and_then(|()| send_signal(own_id(), Number::SIGSEGV));
            i32::from(sent.is_err())
        })
        .unwrap();
        let pid = Pid::from_raw(pid);
        assert!(matches!(waitpid(pid, None), Ok(WaitStatus::Signaled(_, Number::SIGSEGV, _))));
    }

    #[test]
    fn signal_before_the_signalfd_is_not_lost() {
        let pid = fork(|| {
            if block().is_err() || send_signal(own_id(), Number::SIGHUP).is_err() {
                return 1;
            }
            let Ok(signals) = Signals::new() else { return 2 };
            i32::from(!(signals.read() == Some(Signal::Hangup) && signals.read().is_none()))
        })
        .unwrap();
        let pid = Pid::from_raw(pid);
        assert_eq!(waitpid(pid, None), Ok(WaitStatus::Exited(pid, 0)));
    }
}
