//! Threads for blocking work. Each task has a thread to itself; its result wakes the event loop of the process.
//!
//! Used by the checks and the PCP and REST processes: a name that does not resolve, a host that drops packets
//! or a hanging command must not block the rest. These processes never fork by themselves.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::time::Duration;
use std::{io, thread};

use crate::service;
use base::sys::process::{self, PANICKED};

/// Stack size of a thread; TLS needs the most.
const STACK: usize = 1 << 20;

/// Time for which a thread waits for another task. A new thread costs more than most periodic checks.
const LINGER: Duration = Duration::from_secs(3);

type Task<T> = Box<dyn FnOnce() -> T + Send>;
type Channel<T> = (Sender<T>, Receiver<T>);

/// Threads that return a `T`. Each result causes a turn of the service.
pub(crate) struct BackgroundTasks<T> {
    results: Channel<T>,
    /// Each thread that has finished sends the way to give it another task.
    idle: Channel<SyncSender<Task<T>>>,
}

impl<T: Send + 'static> BackgroundTasks<T> {
    pub(crate) fn new() -> BackgroundTasks<T> {
        BackgroundTasks { results: mpsc::channel(), idle: mpsc::channel() }
    }

    /// Runs the work in an idle thread, or else in a new one with this name.
    pub(crate) fn start(&self, name: String, work: impl FnOnce() -> T + Send + 'static) -> io::Result<()> {
        let mut task: Task<T> = Box::new(work);
        for thread in self.idle.1.try_iter() {
            // The channel has no buffer, so a thread that ends takes no task with it.
            match thread.send(task) {
                Ok(()) => return Ok(()),
                Err(returned) => task = returned.0,
            }
        }
        let results = self.sender();
        let idle = self.idle.0.clone();
        let serve = move || loop {
            // A panic would leave the event loop waiting for a result, so the process exits and is restarted.
            let Ok(result) = catch_unwind(AssertUnwindSafe(task)) else { process::exit_now(PANICKED) };
            let (sender, receiver) = mpsc::sync_channel(0);
            // Without an owner, the wait below ends at once.
            drop(idle.send(sender));
            results.send(result);
            match receiver.recv_timeout(LINGER) {
                Ok(next) => task = next,
                Err(_) => return,
            }
        };
        thread::Builder::new().name(name).stack_size(STACK).spawn(serve).map(drop)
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
