//! Event rings, which readers follow by event number; status of the MQTT process and of online recovery.

use std::sync::atomic::Ordering;

use super::Generation;
use super::incidents::OpenIncidents;
use super::region::{Entries, Grid, Row, Table, Word, region};
use super::rows::{EVENT_VALUES, EventKind, EventNote, EventRow, FailoverReason, MqttRow, RecoveryRow, Ring};
use base::sys::clock;
use base::types::NodeId;

/// Process that runs an online recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryOwner {
    /// The PCP process.
    Pcp = 1,
    /// The REST process.
    Rest = 2,
}

/// Flag next to the process number: the recovery is in its second stage, which allows no clients.
const SECOND_STAGE: u64 = 4;

/// Events read from a ring.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordedEvents {
    /// Events, oldest first.
    pub rows: Vec<EventRow>,
    /// Number of events that were overwritten before they could be read.
    pub missed: u64,
    /// Number of the last event, from which to continue.
    pub last: u64,
}

/// Events kept in each ring.
const EVENTS: usize = 1024;

/// Events kept for each kind of incident, and for the commands of operators. They are numbered in `Ring::Events`, but have a buffer
/// of their own, so they push out no failover.
const INCIDENT_EVENTS: usize = 256;

/// The buffers of the rings, followed by the buffers of the incidents, and by that of the commands.
const BUFFERS: usize = Ring::ALL.len() + EventKind::INCIDENTS.len() + 1;

const COMMAND_BUFFER: usize = BUFFERS - 1;

region! {
    /// The last events. Written by the supervisor.
    pub struct EventRings(_, open: OpenIncidents) {
        /// Number of the last event of each ring.
        last_numbers: &'static [Word; Ring::ALL.len()],
        failovers: &'static [Word; FailoverReason::ALL.len()],
        /// Events of each kind since the start, without the restored ones.
        totals: &'static [Word; EventKind::ALL.len()],
        /// Number of events that each buffer has received.
        counts: &'static [Word; BUFFERS],
        rings: Grid<Row<EventRow>> = [Ring::ALL.len(), EVENTS],
        incidents: Grid<Row<EventRow>> = [BUFFERS - Ring::ALL.len(), INCIDENT_EVENTS],
    }
}

impl EventRings {
    pub(super) fn open(&self) -> OpenIncidents {
        self.open
    }

    /// Returns the rows of a buffer, and the number of events that it has received.
    fn buffer(&self, index: usize) -> (Table<Row<EventRow>>, usize) {
        let rows =
            index.checked_sub(Ring::ALL.len()).map_or(self.rings.of(index), |kind| self.incidents.of(kind));
        (rows, self.counts.with(index, Word::get) as usize)
    }

    /// Number of events in `Ring::Events` that are no incidents or commands.
    pub fn state_changes(&self) -> u64 {
        self.counts.with(Ring::Events as usize, Word::get)
    }

    /// Records an event. Only for the supervisor; other processes send it a request.
    pub fn note(&self, kind: EventKind, node: Option<NodeId>, old: &str, new: &str, reason: &str) {
        self.note_with_values(kind, node, [old, new, reason], [0; EVENT_VALUES]);
    }

    /// Records an event with numbers; `texts` are old state, new state and reason.
    pub fn note_with_values(
        &self,
        kind: EventKind,
        node: Option<NodeId>,
        texts: [&str; 3],
        values: [u64; EVENT_VALUES],
    ) {
        let number = self.last(kind.ring()) + 1;
        let [old, new, reason] = texts;
        let row = EventRow {
            number,
            at_millis: clock::unix_millis(),
            kind,
            node_plus_1: node.and_then(|node| u32::try_from(node + 1).ok()).unwrap_or(0),
            old: old.into(),
            new: new.into(),
            reason: reason.into(),
            values,
            ..EventRow::default()
        };
        self.count(kind);
        self.store(&row);
    }

    pub(super) fn count(&self, kind: EventKind) {
        self.totals.with(kind as usize, Word::increment);
    }

    /// Number of events of a kind since the start. An incident counts once.
    pub fn total(&self, kind: EventKind) -> u64 {
        self.totals.with(kind as usize, Word::get)
    }

    /// Stores an event under its number, which becomes the last one of its ring. Only for the supervisor.
    pub fn store(&self, row: &EventRow) {
        let EventRow { kind, number, .. } = *row;
        let index = match kind.incident_index() {
            Some(incident) => Ring::ALL.len() + incident,
            None if kind == EventKind::Command => COMMAND_BUFFER,
            None => kind.ring() as usize,
        };
        let (slots, count) = self.buffer(index);
        slots.with(count % slots.len(), |slot| slot.set(row));
        self.counts.with(index, Word::increment);
        // After the row, so that a reader that sees the number finds the event.
        self.last_numbers.with(kind.ring() as usize, |last| last.set(number));
    }

    /// Records an event reported by a child process.
    pub fn note_reported(&self, note: &EventNote) {
        self.note_with_values(note.kind, note.node, [&note.old, &note.new, &note.reason], note.values);
    }

    /// Number of the last event of a ring; 0: none yet.
    pub fn last(&self, ring: Ring) -> u64 {
        self.last_numbers.with(ring as usize, Word::get)
    }

    /// Returns the number of the last kept event of a ring from before this time (Unix milliseconds); 0: there is none.
    pub fn last_before(&self, ring: Ring, millis: u64) -> u64 {
        self.since(ring, 0).rows.iter().rfind(|row| row.at_millis < millis).map_or(0, |row| row.number)
    }

    /// Counts a failover. Only for the supervisor.
    pub fn count_failover(&self, reason: FailoverReason) {
        self.failovers.with(reason as usize, Word::increment);
    }

    /// Number of failovers for this reason.
    pub fn failovers(&self, reason: FailoverReason) -> u64 {
        self.failovers.with(reason as usize, Word::get)
    }

    /// Returns the events of a ring after `number`, as far as they are still kept. A number higher than the
    /// last one comes from an earlier start of the program: then all events are new.
    pub fn since(&self, ring: Ring, number: u64) -> RecordedEvents {
        let last = self.last(ring);
        let since = if number > last { 0 } else { number };
        let of_incidents = if ring == Ring::Events { Ring::ALL.len()..BUFFERS } else { 0..0 };
        let mut rows = Vec::new();
        for (slots, count) in of_incidents.chain([ring as usize]).map(|index| self.buffer(index)) {
            let newest_first =
                (0..count).rev().take(slots.len()).map(|at| slots.with(at % slots.len(), Row::get));
            // Rows that were written meanwhile have a number above `last`.
            rows.extend(newest_first.take_while(|row| row.number > since).filter(|row| row.number <= last));
        }
        rows.sort_by_key(|row| row.number);
        RecordedEvents { missed: last.saturating_sub(number).saturating_sub(rows.len() as u64), last, rows }
    }
}

region! {
    /// Status of the MQTT process.
    pub struct MqttRegion(_) {
        status: &'static Row<MqttRow>,
    }
}

impl MqttRegion {
    /// Returns the status of the MQTT process.
    pub fn get(&self) -> MqttRow {
        self.status.get()
    }

    /// Stores the status of the MQTT process. Only for that process.
    pub fn set(&self, row: &MqttRow) {
        self.status.set(row);
    }

    /// Marks the MQTT process as disconnected after its death. Only for the supervisor. If the process died
    /// while it wrote the row, the row is reset.
    pub fn repair(&self) {
        self.set(&MqttRow { is_connected: false, connected_at: 0, ..self.get() });
    }
}

region! {
    /// The current or last online recovery. Written by the process that runs it.
    pub struct RecoveryRegion(_, generation: Generation) {
        /// A [`RecoveryOwner`], possibly with `SECOND_STAGE`; 0: no recovery runs.
        owner: &'static Word,
        last: &'static Row<RecoveryRow>,
    }
}

impl RecoveryRegion {
    fn change_owner(&self, from: u64, to: u64) -> bool {
        self.owner.compare_exchange(from, to, Ordering::AcqRel, Ordering::Relaxed).is_ok()
    }

    /// Starts an online recovery. Returns false if another one is running.
    pub fn begin(&self, by: RecoveryOwner) -> bool {
        self.change_owner(0, by as u64)
    }

    /// Stores the progress of the recovery. Only for the process that runs it.
    pub fn set(&self, row: &RecoveryRow) {
        self.last.set(row);
    }

    /// Returns the last recovery, and whether it is still running. It is not if its process has died.
    pub fn get(&self) -> (RecoveryRow, bool) {
        let is_under_way = self.owner.get() != 0;
        let row = self.last.get();
        (row, is_under_way && row.node_plus_1 != 0 && row.ended_at == 0)
    }

    /// Ends the recovery of this process, or of this process after its death.
    pub fn end(&self, by: RecoveryOwner) {
        self.set_clients_blocked(by, false);
        // A recovery by the other process continues.
        self.change_owner(by as u64, 0);
    }

    /// Begins or ends the second stage of the recovery, during which no clients may be connected.
    pub fn set_clients_blocked(&self, by: RecoveryOwner, hold: bool) {
        let open = by as u64;
        let held = by as u64 | SECOND_STAGE;
        let (from, to) = if hold { (open, held) } else { (held, open) };
        if self.change_owner(from, to) {
            self.generation.increment();
        }
    }

    /// True if clients must disconnect and new ones wait, because of the second stage of a recovery.
    pub fn are_clients_blocked(&self) -> bool {
        self.owner.get() & SECOND_STAGE != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    fn segment() -> Segment {
        Segment::create(Sizes { nodes: 1, ..Sizes::default() }).unwrap()
    }

    fn numbers(segment: &Segment, since: u64) -> (Option<u64>, Option<u64>, usize, u64) {
        let RecordedEvents { rows, missed, .. } = segment.events.since(Ring::Events, since);
        (rows.first().map(|row| row.number), rows.last().map(|row| row.number), rows.len(), missed)
    }

    #[test]
    fn events_are_read_by_number_until_overwritten() {
        let segment = segment();
        assert_eq!(segment.events.since(Ring::Events, 0), RecordedEvents::default());
        segment.events.note(EventKind::NodeStatus, Some(3), "up", "down", "it is gone");
        let event = segment.events.since(Ring::Events, 0).rows[0];
        assert_eq!((event.number, event.kind, event.node()), (1, EventKind::NodeStatus, Some(3)));
        assert_eq!(
            (event.old.as_str(), event.new.as_str(), event.reason.as_str()),
            ("up", "down", "it is gone")
        );
        assert!(event.at_millis > 1_000_000_000_000);
        for _ in 0..EVENTS {
            segment.events.note(EventKind::Failover, None, "0", "1", "");
        }
        let last = EVENTS as u64 + 1;
        assert_eq!(numbers(&segment, 0), (Some(2), Some(last), EVENTS, 1));
        assert_eq!(numbers(&segment, last - 3), (Some(last - 2), Some(last), 3, 0));
        assert_eq!(numbers(&segment, last), (None, None, 0, 0));
        assert_eq!(numbers(&segment, last + 9), (Some(2), Some(last), EVENTS, 0), "from an earlier start");
        assert_eq!(segment.events.since(Ring::Events, 0).last, last);
    }

    #[test]
    fn frequent_events_do_not_push_out_rare_ones() {
        let segment = segment();
        segment.events.note(EventKind::Failover, None, "0", "1", "");
        let values = [1, 2, 3, 4, 5, 6];
        for _ in 0..2 * EVENTS {
            segment.events.note_reported(&EventNote {
                kind: EventKind::HealthCheck,
                node: Some(0),
                values,
                ..EventNote::default()
            });
        }
        assert_eq!(numbers(&segment, 0), (Some(1), Some(1), 1, 0));
        let readings = segment.events.since(Ring::Measurements, 0);
        assert_eq!((readings.rows.len(), readings.missed, readings.last), (EVENTS, 1024, 2048));
        assert_eq!((readings.rows[0].values, readings.rows[0].node()), (values, Some(0)));
        for _ in 0..2 * EVENTS {
            segment.events.note(EventKind::Command, None, "", "done", "");
        }
        assert_eq!(numbers(&segment, 0).0, Some(1));
    }

    /// Each kind must have its own number, or it would be shown as another one.
    #[test]
    fn all_event_kinds_are_stored_and_read_back() {
        let segment = segment();
        for (number, kind) in EventKind::ALL.into_iter().enumerate() {
            assert_eq!(kind as usize, number);
            segment.events.note(kind, None, "", "", "");
            assert_eq!(segment.events.since(kind.ring(), 0).rows.last().unwrap().kind, kind);
        }
    }

    #[test]
    fn dead_mqtt_process_is_disconnected_and_keeps_counts() {
        let segment = segment();
        let row =
            MqttRow { is_connected: true, connected_at: 5, published: 7, seen: [3, 4], ..MqttRow::default() };
        segment.mqtt.set(&row);
        segment.mqtt.repair();
        assert_eq!(segment.mqtt.get(), MqttRow { is_connected: false, connected_at: 0, ..row });
    }

    #[test]
    fn failovers_are_counted_by_reason() {
        let segment = segment();
        FailoverReason::ALL.iter().for_each(|reason| segment.events.count_failover(*reason));
        segment.events.count_failover(FailoverReason::Operator);
        let counted = FailoverReason::ALL.map(|reason| (reason.name(), segment.events.failovers(reason)));
        let expected = ["session", "shutdown", "health_check", "false_primary", "operator", "roles"];
        assert_eq!(counted, expected.map(|name| (name, 1 + u64::from(name == "operator"))));
    }

    #[test]
    fn only_one_recovery_runs_at_a_time() {
        let segment = segment();
        assert_eq!(segment.recovery.get(), (RecoveryRow::default(), false));
        assert!(segment.recovery.begin(RecoveryOwner::Pcp));
        assert!(!segment.recovery.get().1, "the node is not known yet");
        let row = RecoveryRow {
            node_plus_1: 2,
            begun_at: 7,
            step: "the first stage".into(),
            ..RecoveryRow::default()
        };
        segment.recovery.set(&row);
        assert_eq!(segment.recovery.get(), (row, true));
        assert!(!segment.recovery.begin(RecoveryOwner::Rest) && !segment.recovery.begin(RecoveryOwner::Pcp));
        segment.recovery.set_clients_blocked(RecoveryOwner::Rest, true);
        assert!(!segment.recovery.are_clients_blocked(), "not the owner");
        segment.recovery.set_clients_blocked(RecoveryOwner::Pcp, true);
        segment.recovery.end(RecoveryOwner::Rest);
        assert!(
            segment.recovery.are_clients_blocked() && !segment.recovery.begin(RecoveryOwner::Rest),
            "not the owner"
        );
        segment.recovery.end(RecoveryOwner::Pcp);
        assert_eq!(segment.recovery.get(), (row, false), "its process has died");
        assert!(!segment.recovery.are_clients_blocked());
        assert!(segment.recovery.begin(RecoveryOwner::Rest));
    }
}
