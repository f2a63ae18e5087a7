//! The MQTT process: reads events from shared memory and publishes them to a broker.
//!
//! A thin layer: `api::mqtt` decides which messages an event produces, which are queued, and what is logged
//! during an outage. The Eclipse Paho client has threads of its own, so it is created after the fork and only
//! here. No other process waits for this one.

pub mod connection;
mod publisher;
mod waker;

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use super::FAILED;
use crate::ipc::message::FromSupervisor;
use crate::log;
use crate::supervisor::{ChildContext, RESTART};
use crate::sys::signals::{Signal, Signals};
use crate::sys::{poll, process};
pub use publisher::Publisher;

/// Maximum time for sending the last messages at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Publishes events until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    let code = match run_publisher(context) {
        Ok(code) => code,
        Err(error) => {
            log!(Error, "MQTT process: {error}");
            FAILED
        }
    };
    process::exit_now(code)
}

/// Returns the exit code.
fn run_publisher(mut context: ChildContext) -> io::Result<i32> {
    // Before the client starts threads, as they must not receive the signals of this process.
    let signals = Signals::new()?;
    log!(Log, "MQTT process: {} started", process::own_id());
    let mut publisher = Publisher::new(context.segment, context.config.clone())?;
    loop {
        let sleep = publisher.advance(Instant::now());
        let fds = [signals.as_fd(), context.supervisor.as_fd(), publisher.as_fd()];
        poll::readable(fds, Some(sleep))?;
        while let Some(signal) = signals.read() {
            match signal {
                Signal::Terminate | Signal::Interrupt | Signal::Quit => {
                    publisher.shut_down(Instant::now() + SHUTDOWN_TIMEOUT);
                    return Ok(0);
                }
                Signal::Hangup => {
                    context.reload();
                    if !publisher.reload(context.config.clone()) {
                        publisher.shut_down(Instant::now() + SHUTDOWN_TIMEOUT);
                        return Ok(RESTART);
                    }
                }
                _ => (),
            }
        }
        while let Some(incoming) = context.supervisor.recv() {
            if incoming == FromSupervisor::Disconnected {
                return Ok(0);
            }
        }
    }
}
