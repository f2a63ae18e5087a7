//! Passes bytes between pairs of connections, so that their owner sees only the other events.

use std::io;
use std::time::Instant;

use foldhash::HashMap;

use super::{ConnId, Event, Net, Transport};

/// Pairs of connections of one [`Net`]. Each side gets all that the other one receives.
#[derive(Default)]
pub struct Relays {
    /// The other side of each connection, in both directions.
    others: HashMap<ConnId, ConnId>,
    /// Connections that must learn of the end of the input, once they have all of it.
    ending: Vec<ConnId>,
}

impl Relays {
    /// Begins to relay between two connections.
    pub fn join(&mut self, one: ConnId, other: ConnId) {
        self.others.extend([(one, other), (other, one)]);
    }

    /// Ends the relay of a connection, and returns its other side.
    pub fn remove(&mut self, id: ConnId) -> Option<ConnId> {
        let other = self.others.remove(&id)?;
        self.others.remove(&other);
        Some(other)
    }

    /// Relays until there is an event for the caller; `None` at `end`. The caller then takes all of [`Relays::next_event`].
    ///
    /// # Errors
    /// Those of [`Net::wait`].
    pub fn run_until(
        &mut self,
        net: &mut Net,
        end: Instant,
        on_progress: &dyn Fn(),
    ) -> io::Result<Option<Event>> {
        while let Some(rest) = end.checked_duration_since(Instant::now()) {
            net.wait(Some(rest))?;
            if let Some(event) = self.next_event(net, on_progress) {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Returns the next event for the caller, without waiting. Calls `on_progress` for each event, also for a relayed one.
    ///
    /// It is not generic, because it would then be compiled with its caller, which `make build` does not optimise.
    pub fn next_event(&mut self, net: &mut Net, on_progress: &dyn Fn()) -> Option<Event> {
        while let Some(event) = net.next_event() {
            on_progress();
            let other = match &event {
                Event::Received(id, ..) | Event::Drained(id, _) | Event::InputEnded(id, _) => {
                    self.others.get(id)
                }
                _ => None,
            };
            match (event, other) {
                (Event::Received(id, _, chunk), Some(&other)) => {
                    net.forward(id, other, chunk.bytes());
                    net.recycle(chunk);
                }
                (Event::Drained(..), Some(&other)) => net.resume(other),
                (Event::InputEnded(..), Some(&other)) => self.ending.push(other),
                (event, _) => return Some(event),
            }
        }
        self.ending.retain(|id| self.others.contains_key(id) && !net.end_output(*id));
        None
    }
}
