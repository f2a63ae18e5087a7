//! The periodic timer, as a thread.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use super::{Wakeup, spawn_small_thread};

/// A periodic timer, off at first. Its thread lives as long as the process, so create it after the fork, and only once.
pub struct Ticker {
    timer: Arc<Timer>,
    /// Copy of the period, which needs no lock.
    period: Option<Duration>,
}

struct Timer {
    period: Mutex<Option<Duration>>,
    change: Condvar,
    ticks: Wakeup,
}

impl Timer {
    fn run(&self) {
        let mut period = self.period.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let before = *period;
            let waited =
                self.change.wait_timeout_while(period, before.unwrap_or(Duration::MAX), |now| *now == before);
            period = waited.unwrap_or_else(PoisonError::into_inner).0;
            if *period == before {
                self.ticks.wake();
            }
        }
    }
}

impl Ticker {
    /// Starts the thread.
    ///
    /// # Errors
    /// No descriptor or thread is available.
    pub fn new() -> io::Result<Ticker> {
        let timer =
            Arc::new(Timer { period: Mutex::new(None), change: Condvar::new(), ticks: Wakeup::new()? });
        let ticker = Ticker { timer: Arc::clone(&timer), period: None };
        spawn_small_thread("ticker", move || timer.run())?;
        Ok(ticker)
    }

    /// Makes the timer readable every `period`; `None` stops it.
    ///
    /// # Errors
    /// The thread has panicked.
    pub fn set_period(&mut self, period: Option<Duration>) -> io::Result<()> {
        if std::mem::replace(&mut self.period, period) != period {
            *self.timer.period.lock().map_err(|_| io::Error::other("the timer has failed"))? = period;
            self.timer.change.notify_one();
        }
        Ok(())
    }

    /// Consumes the pending ticks.
    pub fn consume_ticks(&self) {
        self.timer.ticks.reset();
    }
}

impl AsFd for Ticker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.timer.ticks.as_fd()
    }
}
