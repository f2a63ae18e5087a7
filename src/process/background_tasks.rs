//! Threads for blocking work. Each does one task and ends; its result wakes the event loop of the process.
//!
//! Used by the checks and the PCP and REST processes: a name that does not resolve, a host that drops packets
//! or a hanging command must not block the rest. These processes never fork by themselves.

use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use crate::sys::pipe;
use crate::sys::process::{self, PANICKED};

/// Stack size of a thread; TLS needs the most.
const STACK: usize = 1 << 20;

/// Threads that return a `T`. The descriptor is readable when one of them is done.
pub(super) struct BackgroundTasks<T> {
    results: (Sender<T>, Receiver<T>),
    wake: (PipeReader, Arc<PipeWriter>),
}

impl<T: Send + 'static> BackgroundTasks<T> {
    pub(super) fn new() -> io::Result<BackgroundTasks<T>> {
        // Non-blocking: reads may find nothing, and there are too few messages to fill the pipe.
        let (reader, writer) = pipe::pipe()?;
        Ok(BackgroundTasks { results: mpsc::channel(), wake: (reader.into(), Arc::new(writer.into())) })
    }

    /// Starts a thread with this name.
    pub(super) fn start(&self, name: String, work: impl FnOnce() -> T + Send + 'static) -> io::Result<()> {
        let sender = self.sender();
        let whole = move || {
            // A panic would leave the event loop waiting for a result, so the process exits and is restarted.
            let Ok(result) = catch_unwind(AssertUnwindSafe(work)) else { process::exit_now(PANICKED) };
            sender.send(result);
        };
        thread::Builder::new().name(name).stack_size(STACK).spawn(whole).map(|_| ())
    }

    /// Returns a sender for work that reports something before it is done.
    pub(super) fn sender(&self) -> TaskSender<T> {
        TaskSender { sender: self.results.0.clone(), wake: Arc::clone(&self.wake.1) }
    }

    /// Returns the next result, if there is one.
    pub(super) fn next_result(&self) -> Option<T> {
        self.results.1.try_recv().ok()
    }

    /// Waits for the next result.
    pub(super) fn wait_result(&self, limit: Duration) -> Option<T> {
        self.results.1.recv_timeout(limit).ok()
    }

    /// Drains the descriptor, which must be readable.
    pub(super) fn drain(&mut self) {
        let _ = self.wake.0.read(&mut [0; 256]);
    }
}

/// Sends results from a thread to the event loop.
pub(super) struct TaskSender<T> {
    sender: Sender<T>,
    wake: Arc<PipeWriter>,
}

impl<T> TaskSender<T> {
    pub(super) fn send(&self, what: T) {
        // The receiver lives as long as the process.
        let _ = self.sender.send(what).is_ok() && (&*self.wake).write_all(&[0]).is_ok();
    }
}

impl<T> AsFd for BackgroundTasks<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wake.0.as_fd()
    }
}
