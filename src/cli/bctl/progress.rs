//! Progress message on the terminal during long commands.

use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Shows the message until it is dropped.
pub(super) struct Progress {
    /// Dropping the sender stops the thread.
    stop: Option<Sender<()>>,
    /// Current step of the command.
    step: Arc<Mutex<String>>,
    thread: Option<JoinHandle<()>>,
}

impl Progress {
    /// Shows `what` and the elapsed time every second, if standard error is a terminal and `quiet` is off.
    pub(super) fn start(what: String, quiet: bool) -> Progress {
        let step = Arc::new(Mutex::new(String::new()));
        if quiet || !io::stderr().is_terminal() {
            return Progress { stop: None, step, thread: None };
        }
        let now = Arc::clone(&step);
        let (end, ended) = mpsc::channel::<()>();
        let thread = thread::spawn(move || {
            let begun = Instant::now();
            let mut shown = false;
            while ended.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let step = now.lock().unwrap_or_else(PoisonError::into_inner).clone();
                let colon = if step.is_empty() { "" } else { ": " };
                print_stderr(&format!("\r{what} ({} s){colon}{step}\x1b[K", begun.elapsed().as_secs()));
                shown = true;
            }
            if shown {
                print_stderr("\r\x1b[K");
            }
        });
        Progress { stop: Some(end), step, thread: Some(thread) }
    }

    /// Sets the current step.
    pub(super) fn set_step(&self, step: String) {
        *self.step.lock().unwrap_or_else(PoisonError::into_inner) = step;
    }
}

fn print_stderr(text: &str) {
    let mut out = io::stderr().lock();
    // Standard error may be closed.
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

impl Drop for Progress {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // The result of the thread does not matter, even if it has panicked.
            let _ = thread.join();
        }
    }
}
