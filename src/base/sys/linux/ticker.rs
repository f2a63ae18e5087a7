//! The periodic timer, as a timerfd.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

/// A periodic timer, off at first. Create it after the fork.
pub struct Ticker {
    fd: TimerFd,
    period: Option<Duration>,
}

impl Ticker {
    /// Creates a timer that is off.
    ///
    /// # Errors
    /// The process has no descriptor left.
    pub fn new() -> io::Result<Ticker> {
        let fd = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC)?;
        Ok(Ticker { fd, period: None })
    }

    /// Makes the timer readable every `period`; `None` stops it. No system call if nothing changes.
    ///
    /// # Errors
    /// The kernel rejects the change. The timer then stays as it was.
    pub fn set_period(&mut self, period: Option<Duration>) -> io::Result<()> {
        if period != self.period {
            match period {
                Some(period) => {
                    self.fd.set(Expiration::Interval(period.into()), TimerSetTimeFlags::empty())?
                }
                None => self.fd.unset()?,
            }
            self.period = period;
        }
        Ok(())
    }

    /// Consumes the pending ticks.
    pub fn consume_ticks(&self) {
        // Nothing to read is no error: the timer may have been stopped meanwhile.
        let _ = nix::unistd::read(&self.fd, &mut [0; 8]);
    }
}

impl AsFd for Ticker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
