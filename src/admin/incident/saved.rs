//! Events in the form in which they outlast the program: in a file, or in the handover of an upgrade.

use serde::{Deserialize, Serialize};

use base::stored::known_items;
use state::shm::{EventRings, EventRow, MqttRow, Ring, Segment};

/// Highest event number that is accepted. JavaScript cannot count much further.
const MAX_NUMBER: u64 = 1 << 52;

/// Events and open incidents. Each version skips the kinds that it does not know.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedEvents {
    #[serde(deserialize_with = "known_items")]
    events: Vec<EventRow>,
    #[serde(deserialize_with = "known_items")]
    open_incidents: Vec<EventRow>,
}

impl SavedEvents {
    /// Copies the events of these rings.
    pub fn of(events: &EventRings, rings: &[Ring]) -> SavedEvents {
        // The supervisor may write meanwhile. So the events are copied last, and decide which incidents are open.
        let mut open_incidents = events.open_incidents();
        let rows: Vec<_> = rings.iter().flat_map(|ring| events.since(*ring, 0).rows).collect();
        for start in rows.iter().filter(|row| row.is_ongoing()) {
            if open_incidents.iter().all(|open| open.number != start.number) {
                open_incidents.push(*start);
            }
        }
        open_incidents.retain(|open| {
            let has_ended = rows.iter().any(|row| row.incident.id == open.number && !row.is_ongoing());
            !has_ended
        });
        SavedEvents { events: rows, open_incidents }
    }

    /// Continues the events in a new segment, and ends the open incidents. Returns the number of the last old event.
    pub fn restore(&self, segment: &Segment, now_millis: u64) -> u64 {
        let rings = &segment.events;
        for row in &self.events {
            if rings.last(row.kind.ring()) < row.number && row.number < MAX_NUMBER {
                rings.store(row);
            }
        }
        // The old program has published these events.
        segment.mqtt.set(&MqttRow { seen: Ring::ALL.map(|ring| rings.last(ring)), ..MqttRow::default() });
        let last = rings.last(Ring::Events);
        for row in self.open_incidents.iter().filter(|row| row.is_ongoing() && row.number <= last) {
            rings.note_interrupted(row, now_millis);
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::shm::{EventKind, IncidentNote, Sizes};

    #[test]
    fn incident_that_starts_during_the_copy_is_saved_with_its_event() {
        let events = Segment::create(Sizes::default()).unwrap().events;
        let supervisor = std::thread::spawn(move || {
            for ended_at_millis in [None, Some(1)].into_iter().cycle().take(10_000) {
                let note = IncidentNote { kind: EventKind::Lag, ended_at_millis, ..IncidentNote::default() };
                events.note_incident(&note, 1);
            }
        });
        while !supervisor.is_finished() {
            let saved = SavedEvents::of(&events, &[Ring::Events]);
            // The supervisor may overwrite the whole ring during a copy.
            let Some(last) = saved.events.last() else { continue };
            assert!(saved.open_incidents.iter().all(|open| open.number <= last.number));
        }
        supervisor.join().unwrap();
    }
}
