//! Tells people and tools what has happened: events and incidents in shared memory, and their lines in the log.
//!
//! An *event* is a row in a ring, which the REST API, MQTT and reports read at their own speed. An *incident* is a problem with a
//! beginning and an end, whose reporter renews it with *notes*. This part decides which events a change causes. It never decides
//! on the change itself.
//!
//! | File | Decides |
//! |---|---|
//! | `primary.rs` | whether another primary is a failover, and when that begins and ends |
//! | `nodes.rs` | what is said about a new status, a new address or a refused promotion |
//! | `commands.rs` | what is said about the commands of operators |
//! | `incidents.rs` | when an incident without notes ends |

mod commands;
mod incidents;
mod nodes;
mod primary;

use std::collections::HashMap;
use std::time::Instant;

use admin::incident::{SavedEvents, duration_text};
use base::log::{self, Level, Line};
use base::sys::clock;
use base::types::NodeId;
use commands::PlannedCommand;
use primary::PrimaryHistory;
use state::shm::{EventKind, EventRow, IncidentNote, NodeKey, Ring, Segment};

/// What has been announced, so that nothing is announced twice.
pub(super) struct Announcements {
    segment: Segment,
    /// Number of the last event written to the log.
    last_logged_event: u64,
    primary: PrimaryHistory,
    planned: Vec<PlannedCommand>,
    /// Nodes whose host name had a new address lately, and when that was noticed.
    moved_nodes: HashMap<NodeKey, Instant>,
    /// An incident for each listen address that did not exist at the start.
    skipped_addresses: Vec<IncidentNote>,
    /// When the open incidents are checked for missing notes.
    next_incident_check: Option<Instant>,
}

impl Announcements {
    pub(super) fn new(segment: Segment, skipped_addresses: Vec<IncidentNote>) -> Announcements {
        Announcements {
            segment,
            last_logged_event: 0,
            primary: PrimaryHistory::default(),
            planned: Vec::new(),
            moved_nodes: HashMap::new(),
            skipped_addresses,
            next_incident_check: None,
        }
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.next_incident_check
    }

    /// Continues the events of the last run or of the old program, without logging them again.
    pub(super) fn restore(&mut self, events: SavedEvents) {
        self.last_logged_event = events.restore(&self.segment, clock::unix_millis());
    }

    /// Records an event that concerns no node.
    pub(super) fn note_event(&self, kind: EventKind, new: &str, reason: &str) {
        self.segment.events.note(kind, None, "", new, reason);
    }

    /// Logs the events of all processes since the last call: incidents at LOG, the others at DEBUG1.
    ///
    /// Other events that operators must know about have log messages of their own.
    pub(super) fn log_events(&mut self) {
        let happened = self.segment.events.since(Ring::Events, self.last_logged_event);
        self.last_logged_event = happened.last;
        if happened.missed > 0 {
            base::log!(Debug1, "{} events were overwritten before they were logged", happened.missed);
        }
        for row in &happened.rows {
            if row.is_incident() {
                log_incident(row);
            } else {
                base::log!(Debug1, "{}", line(row));
            }
        }
    }
}

fn log_incident(row: &EventRow) {
    let incident = &row.incident;
    let duration = duration_text(incident.seen_at_millis.saturating_sub(incident.started_at_millis));
    let state = if row.is_ongoing() {
        format!("began {duration} ago")
    } else {
        format!("{} after {duration}", row.new)
    };
    let text = format!("incident {} {state}: {}", incident.id, incident.summary);
    // A migration is no problem, and a developer runs many.
    if row.kind != EventKind::Migration {
        log::announce(&format!("{text}. {}", row.reason));
    }
    Line::new(Level::Log, text).detail(row.reason.as_str()).emit();
}

/// Formats an event as one line.
fn line(row: &EventRow) -> String {
    let mut line = format!("event {}: {}", row.number, row.kind.name());
    if let Some(node) = row.node() {
        line += &format!(" of node {node}");
    }
    let texts =
        [(", was ", row.old.as_str()), (", is ", row.new.as_str()), (", because: ", row.reason.as_str())];
    texts
        .iter()
        .filter(|(_, text)| !text.is_empty())
        .for_each(|(before, text)| line += &format!("{before}{text}"));
    line
}

fn text(node: Option<NodeId>) -> String {
    node.map_or_else(|| "none".to_owned(), |node| node.to_string())
}
