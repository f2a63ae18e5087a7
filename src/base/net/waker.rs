//! Wakes the event loop from another thread.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::{io, thread};

use crate::sys::poller::Wakeup;

/// A descriptor that the event loop watches. Clones share it.
#[derive(Clone, Debug)]
pub struct Waker(Arc<Wakeup>);

impl Waker {
    /// Creates a waker that is not watched yet.
    ///
    /// # Errors
    /// If the process has no free descriptor.
    pub fn new() -> io::Result<Waker> {
        Ok(Waker(Arc::new(Wakeup::new()?)))
    }

    /// Wakes the loop.
    pub fn wake(&self) {
        self.0.wake();
    }

    /// Resets the waker, so that the next `wake` is noticed.
    pub fn reset(&self) {
        self.0.reset();
    }

    /// Runs `work` in a new thread, sends its result to `sender` and wakes the loop. `stack` is in bytes.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn spawn<T: Send + 'static>(
        &self,
        name: &str,
        stack: usize,
        sender: &Sender<T>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<()> {
        let sender = sender.clone();
        let waker = self.clone();
        let whole = move || {
            // Fails only if the receiver is gone, at the end of the process.
            let _ = sender.send(work());
            waker.wake();
        };
        thread::Builder::new().name(name.into()).stack_size(stack).spawn(whole).map(drop)
    }
}

impl AsFd for Waker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
