//! Incidents: events with a start, an end and a cause. `admin/incident/mod.rs` explains how they are found.
//!
//! An incident takes two events, for its start and for its end. In between, its current texts are in the table of open
//! incidents. Only the supervisor writes them.

use serde::{Deserialize, Serialize};

use super::encoding::row;
use super::events::{EventRings, RecordedEvents};
use super::fixed_str::FixedStr;
use super::region::{Entries, Grid, Row, Word, region};
use super::rows::{EventKind, EventRow, Ring};

/// Open incidents of one kind. A further one is recorded, with its real start, as soon as there is room.
const MAX_OPEN: usize = 16;

/// The states of an incident, in the field `new` of its events.
const ONGOING: &str = "ongoing";
const ENDED: &str = "ended";
const INTERRUPTED: &str = "interrupted";

/// How urgently an operator must act. The names are those that alert rules of Prometheus commonly use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Worth knowing, but no problem.
    Info,
    /// The service works, but worse or less safely than it should.
    Warning,
    /// Clients are not served, or commits are at risk.
    Critical,
}

impl Severity {
    /// Name in all management interfaces.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Info => "info",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }

    /// Returns the name of the worst of these severities, or `ok` if there is none.
    pub fn worst_name(all: impl IntoIterator<Item = Severity>) -> &'static str {
        all.into_iter().max().map_or("ok", Severity::name)
    }
}

row! {
    /// The part of an event that only incidents have. Times are Unix milliseconds.
    #[derive(Serialize, Deserialize)]
    #[serde(default)]
    pub struct IncidentRow {
        /// Number of the event for its start; 0: the event is no incident.
        pub id: u64,
        pub subject: FixedStr<128>,
        pub summary: FixedStr<192>,
        pub started_at_millis: u64,
        /// The end, or the last report of an open incident.
        pub seen_at_millis: u64,
    }
}

/// The current state of an incident. No field may contain the text of a statement or of a server's message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncidentNote {
    /// One of [`EventKind::INCIDENTS`].
    pub kind: EventKind,
    pub node: Option<usize>,
    /// Distinguishes incidents of the same kind.
    pub subject: String,
    /// What has happened, in lower case and without a full stop.
    pub summary: String,
    /// Why it has happened, in complete sentences.
    pub cause: String,
    /// Unix milliseconds.
    pub started_at_millis: u64,
    pub ended_at_millis: Option<u64>,
}

region! {
    /// The open incidents, by kind. A free row has the number 0.
    pub(super) struct OpenIncidents(_) {
        /// Rows that were ever written. Readers leave the memory of the others untouched.
        used: &'static [Word; EventKind::INCIDENTS.len()],
        rows: Grid<Row<EventRow>> = [EventKind::INCIDENTS.len(), MAX_OPEN],
    }
}

impl OpenIncidents {
    fn slots(self) -> impl Iterator<Item = &'static Row<EventRow>> {
        self.used.iter().enumerate().flat_map(move |(kind, used)| self.rows.of(kind).up_to(used.get()))
    }

    /// Returns the row of this incident, or else a free one.
    fn slot_for(self, kind: EventKind, subject: FixedStr<128>) -> Option<&'static Row<EventRow>> {
        let index = kind.incident_index()?;
        let slots = self.rows.of(index);
        let own =
            slots.iter().map(Row::get).position(|row| row.number != 0 && row.incident.subject == subject);
        let place = own.or_else(|| slots.iter().position(|slot| slot.get().number == 0))?;
        self.used.with(index, |used| used.raise(place as u64 + 1));
        slots.get(place)
    }
}

impl EventRings {
    /// Begins, updates or ends an incident. Returns false if too many of its kind are open.
    pub fn note_incident(&self, note: &IncidentNote, now_millis: u64) -> bool {
        let subject = printable(&note.subject);
        let slot = self.open().slot_for(note.kind, subject);
        let known = slot.map(Row::get).filter(|row| row.number != 0);
        let number = known.map_or(self.last(Ring::Events) + 1, |row| row.number);
        let started_at_millis = known.map_or(note.started_at_millis, |row| row.incident.started_at_millis);
        let row = EventRow {
            number,
            at_millis: known.map_or(now_millis, |row| row.at_millis),
            kind: note.kind,
            node_plus_1: note.node.map_or(0, |node| node as u32 + 1),
            new: ONGOING.into(),
            reason: printable(&note.cause),
            incident: IncidentRow {
                id: number,
                subject,
                summary: printable(&note.summary),
                started_at_millis,
                seen_at_millis: note.ended_at_millis.unwrap_or(now_millis).max(started_at_millis),
            },
            ..EventRow::default()
        };
        if note.ended_at_millis.is_some() {
            if known.is_none() {
                self.count(note.kind);
            }
            self.store_end(&row, ENDED, now_millis);
            slot.inspect(|slot| slot.set(&EventRow::default()));
            return true;
        }
        let Some(slot) = slot else { return false };
        if known.is_none() {
            self.count(note.kind);
            self.store(&row);
        }
        slot.set(&row);
        true
    }

    /// Ends the open incidents without a report since `deadline_millis`.
    pub fn expire_incidents(&self, deadline_millis: u64, now_millis: u64) {
        for slot in self.open().slots() {
            let row = slot.get();
            if row.number != 0 && row.incident.seen_at_millis <= deadline_millis {
                self.note_interrupted(&row, now_millis);
                slot.set(&EventRow::default());
            }
        }
    }

    /// Records that an incident is no longer observed, so its real end is unknown.
    pub fn note_interrupted(&self, row: &EventRow, now_millis: u64) {
        self.store_end(row, INTERRUPTED, now_millis);
    }

    fn store_end(&self, row: &EventRow, state: &str, at_millis: u64) {
        self.store(&EventRow { number: self.last(Ring::Events) + 1, at_millis, new: state.into(), ..*row });
    }

    /// Returns the open incidents, the worst kind first.
    pub fn open_incidents(&self) -> Vec<EventRow> {
        self.open().slots().map(Row::get).filter(|row| row.number != 0).collect()
    }

    /// Like `since`, but with one event for each incident: its end, or else its start with the current texts.
    pub fn list_since(&self, ring: Ring, number: u64) -> RecordedEvents {
        // Read first: an incident that ends meanwhile then has its end among the events.
        let open = self.open_incidents();
        let mut recorded = self.since(ring, number);
        recorded.rows.extend(open.into_iter().filter(|row| ring == Ring::Events && row.number > number));
        recorded.rows.sort_by_key(|row| row.number);
        let mut listed = std::collections::HashSet::new();
        recorded.rows.reverse();
        recorded.rows.retain(|row| !row.is_incident() || listed.insert(row.incident.id));
        recorded.rows.reverse();
        recorded
    }

    /// Returns one row for each open or ended incident, oldest first.
    pub fn incidents(&self) -> Vec<EventRow> {
        self.list_since(Ring::Events, 0).rows.into_iter().filter(EventRow::is_incident).collect()
    }
}

impl IncidentRow {
    /// True if the event is no incident.
    pub fn is_empty(&self) -> bool {
        self.id == 0
    }
}

impl EventRow {
    /// True for the start and the end of an incident.
    pub fn is_incident(&self) -> bool {
        !self.incident.is_empty()
    }

    /// True for an incident that has not ended.
    pub fn is_ongoing(&self) -> bool {
        self.is_incident() && self.new.as_str() == ONGOING
    }

    /// Returns the tables of a migration, as far as its cause names them.
    pub fn changed_tables(&self) -> impl Iterator<Item = &str> {
        self.reason.as_str().split('"').skip(1).step_by(2)
    }
}

/// Clients choose the names of users and applications, and must not forge lines of the log with them.
fn printable<const N: usize>(text: &str) -> FixedStr<N> {
    text.replace(char::is_control, "?").as_str().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    fn events() -> EventRings {
        Segment::create(Sizes::default()).unwrap().events
    }

    fn lag(subject: &str, summary: &str, ended_at_millis: Option<u64>) -> IncidentNote {
        let subject = subject.to_owned();
        let summary = summary.to_owned();
        IncidentNote { kind: EventKind::Lag, subject, summary, ended_at_millis, ..IncidentNote::default() }
    }

    fn listed(events: &EventRings) -> Vec<String> {
        let text =
            |row: &EventRow| format!("{} {} {}", row.new, row.incident.summary, row.incident.seen_at_millis);
        events.incidents().iter().map(text).collect()
    }

    #[test]
    fn lasting_state_is_one_incident_until_its_reports_stop() {
        let events = events();
        for now in 1..100 {
            events.note_incident(&lag("a", &format!("{now}\ns"), None), now);
        }
        assert_eq!(listed(&events), ["ongoing 99?s 99"]);
        events.note_incident(&lag("a", "over", Some(95)), 100);
        events.note_incident(&lag("a", "again", None), 200);
        events.expire_incidents(199, 300);
        assert_eq!(listed(&events), ["ended over 95", "ongoing again 200"]);
        events.expire_incidents(200, 300);
        assert_eq!(listed(&events), ["ended over 95", "interrupted again 200"]);
        assert_eq!((events.last(Ring::Events), events.open_incidents().len()), (4, 0));
        events.note_incident(&lag("b", "short", Some(400)), 400);
        assert_eq!(events.total(EventKind::Lag), 3);
    }

    #[test]
    fn incidents_push_out_only_ended_ones_of_their_kind() {
        let events = events();
        events.note(EventKind::Failover, None, "0", "1", "");
        events.note_incident(&IncidentNote { kind: EventKind::Migration, ..lag("", "", Some(1)) }, 1);
        for number in 0..5000 {
            assert_eq!(events.note_incident(&lag(&number.to_string(), "", None), 2), number < MAX_OPEN);
            events.note_incident(&lag("short", "", Some(2)), 2);
        }
        let rows = events.list_since(Ring::Events, 0).rows;
        assert_eq!([rows[0].kind, rows[1].kind], [EventKind::Failover, EventKind::Migration]);
        assert_eq!(rows.iter().filter(|row| row.is_ongoing()).count(), MAX_OPEN);
    }
}
