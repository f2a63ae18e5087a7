//! Threads for blocking work. Each does one task and ends; its result wakes the event loop of the process.
//!
//! Used by the checks and the PCP and REST processes: a name that does not resolve, a host that drops packets
//! or a hanging command must not block the rest. These processes never fork by themselves.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;
use std::{io, thread};

use crate::base::sys::process::{self, PANICKED};
use crate::daemon::service;

/// Stack size of a thread; TLS needs the most.
const STACK: usize = 1 << 20;

/// Threads that return a `T`. Each result causes a turn of the service.
pub(crate) struct BackgroundTasks<T> {
    results: (Sender<T>, Receiver<T>),
}

impl<T: Send + 'static> BackgroundTasks<T> {
    pub(crate) fn new() -> BackgroundTasks<T> {
        BackgroundTasks { results: mpsc::channel() }
    }

    /// Starts a thread with this name.
    pub(crate) fn start(&self, name: String, work: impl FnOnce() -> T + Send + 'static) -> io::Result<()> {
        let sender = self.sender();
        let whole = move || {
            // A panic would leave the event loop waiting for a result, so the process exits and is restarted.
            let Ok(result) = catch_unwind(AssertUnwindSafe(work)) else { process::exit_now(PANICKED) };
            sender.send(result);
        };
        thread::Builder::new().name(name).stack_size(STACK).spawn(whole).map(|_| ())
    }

    /// Returns a sender for work that reports something before it is done.
    pub(crate) fn sender(&self) -> TaskSender<T> {
        TaskSender { sender: self.results.0.clone() }
    }

    /// Returns the next result, if there is one.
    pub(crate) fn next_result(&self) -> Option<T> {
        self.results.1.try_recv().ok()
    }

    /// Waits for the next result.
    pub(crate) fn wait_result(&self, limit: Duration) -> Option<T> {
        self.results.1.recv_timeout(limit).ok()
    }
}

/// Sends results from a thread to the event loop.
pub(crate) struct TaskSender<T> {
    sender: Sender<T>,
}

impl<T> TaskSender<T> {
    pub(crate) fn send(&self, what: T) {
        // The receiver lives as long as the process.
        let _ = self.sender.send(what);
        service::wake();
    }
}
