//! The MQTT process: reads events from shared memory and publishes them to a broker.
//!
//! A thin layer: `daemon::mqtt` decides which messages an event produces, which are queued, and what is logged
//! during an outage. `limits` and `suspects` decide what this broker can take. The Eclipse Paho client has threads of its own,
//! so it is created after the fork and only here. No other process waits for this one.

pub mod connection;
mod incident_list;
mod limits;
mod publisher;
mod suspects;

use std::ops::DerefMut;
use std::time::{Duration, Instant};

use crate::service::{self, Exit, Flow, NoCommand, Service};
use admin::ipc::child_context::ChildContext;
use base::sys::process;
pub use publisher::Publisher;

/// Maximum time for sending the last messages at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Publishes events until a stop signal or the end of the supervisor.
pub fn run(context: ChildContext) -> ! {
    base::log!(Log, "MQTT process: {} started", process::own_id());
    let publisher = Publisher::new(context.segment, context.config.clone());
    service::run("MQTT process", || Ok(Mqtt { context, publisher }))
}

struct Mqtt {
    context: ChildContext,
    publisher: Publisher,
}

impl Service for Mqtt {
    type Command = NoCommand;

    fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
        &mut self.context
    }

    fn advance(&mut self, now: Instant) -> Flow<Option<Duration>> {
        Ok(Some(self.publisher.advance(now)))
    }

    fn on_reload(&mut self) -> Flow {
        if self.publisher.reload(self.context.config.clone()) { Ok(()) } else { Err(Exit::Restart) }
    }

    fn finish(self, reason: &Exit) {
        if matches!(reason, Exit::Orphaned) {
            // The broker must publish the last will. A dropped client would send DISCONNECT, which withdraws it.
            std::mem::forget(self.publisher);
        } else {
            self.publisher.shut_down(Instant::now() + SHUTDOWN_TIMEOUT);
        }
    }
}
