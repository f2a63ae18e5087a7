//! Records events of the program and its nodes in the event ring in shared memory.

use std::io;
use std::time::{Duration, Instant};

use super::event_loop::Supervisor;
use super::upgrade::ServiceOwner;
use admin::incident::{SavedEvents, duration_text};
use admin::ipc::exit_code::{NO_RESTART, RESTART};
use admin::status_text;
use base::log::{self, Level, Line};
use base::net::join_port;
use base::stored;
use base::sys::process::{Ending, ProcessId};
use base::sys::{clock, state_file};
use base::types::NodeId;
use routing::route;
use state::config::WorkFile;
use state::shm::{EventKind, EventRow, FailoverReason, IncidentNote, NodeStatus, Ring};

/// Time in milliseconds without a note after which an incident counts as interrupted.
const INCIDENT_LIFETIME: u64 = 60_000;

/// Time between two checks for such incidents.
const INCIDENT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Bytes of the file of events that are read. Full rings need less than half.
const MAX_FILE_SIZE: u64 = 8 << 20;

impl Supervisor {
    /// Reads the events of the last run. An unusable file does not prevent the start.
    pub(super) fn load_events(&self) -> SavedEvents {
        let path = self.files.work_dir.join(WorkFile::Events(self.config.port).name());
        let saved = state_file::read(&path, MAX_FILE_SIZE).and_then(|json| stored::from_json(&json));
        saved.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                base::log!(Warning, "could not read the earlier events in {}: {error}", path.display());
            }
            SavedEvents::default()
        })
    }

    /// Records the state of an incident, unless the new program of an upgrade watches for incidents.
    pub(super) fn note_incident(&mut self, note: &IncidentNote) {
        if self.service_owner == ServiceOwner::New {
            return;
        }
        if !self.segment.events.note_incident(note, clock::unix_millis()) {
            base::log!(Debug1, "too many open incidents: {:?} is recorded later", note.summary);
        }
        self.next_incident_check.get_or_insert(Instant::now() + INCIDENT_CHECK_INTERVAL);
    }

    /// Begins or renews the incidents of the skipped listen addresses, which last as long as this program.
    pub(super) fn note_skipped_addresses(&mut self) {
        for note in self.skipped_addresses.clone() {
            self.note_incident(&note);
        }
    }

    /// Ends the incidents that get no notes any more, for example because their process has crashed.
    pub(super) fn expire_incidents(&mut self) {
        let is_due = self.next_incident_check.take_if(|due| *due <= Instant::now()).is_some();
        if is_due && self.service_owner != ServiceOwner::New {
            self.note_skipped_addresses();
            let events = self.segment.events;
            let now = clock::unix_millis();
            events.expire_incidents(now.saturating_sub(INCIDENT_LIFETIME), now);
            self.next_incident_check =
                (!events.open_incidents().is_empty()).then(|| Instant::now() + INCIDENT_CHECK_INTERVAL);
        }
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

    /// Records an event that concerns no node.
    pub(super) fn note_event(&self, kind: EventKind, new: &str, reason: &str) {
        self.segment.events.note(kind, None, "", new, reason);
    }

    /// Records the start of the child in this slot.
    pub(super) fn note_start(&self, place: usize, pid: ProcessId) {
        self.note_process(EventKind::ProcessStart, place, "", pid);
    }

    /// Records the end of the child in this slot, unless it exited normally.
    pub(super) fn note_crash(&self, place: usize, pid: ProcessId, ending: Ending) {
        let how = match ending {
            Ending::Exited(0 | RESTART | NO_RESTART) => return,
            Ending::Exited(code) => format!("exited with status {code}"),
            Ending::Killed(signal) => format!("ended by signal {signal}"),
        };
        self.note_process(EventKind::ProcessCrash, place, &how, pid);
        if let Some(slot) = self.processes.slots.get(place) {
            self.segment.processes.count_crash(slot.role.metrics_kind(&self.segment));
        }
    }

    fn note_process(&self, kind: EventKind, place: usize, how: &str, pid: ProcessId) {
        let Some(slot) = self.processes.slots.get(place) else { return };
        let pid = u64::try_from(pid).unwrap_or(0);
        self.segment.events.note_with_values(kind, None, ["", slot.role.label, how], [pid, 0, 0, 0, 0, 0]);
    }

    /// Changes the status of a node. `orderly`: an operator detached it, the server itself works.
    pub(super) fn set_status(
        &self,
        node: NodeId,
        status: NodeStatus,
        reason: &str,
        detached_by_operator: bool,
    ) {
        let before = self.segment.nodes.get(node).status;
        if detached_by_operator {
            self.segment.nodes.set_detached(node, reason, clock::unix_seconds())
        } else {
            self.segment.nodes.set_status(node, status, reason, clock::unix_seconds())
        }
        if before == status {
            return;
        }
        if !before.is_used()
            && status.is_used()
            && let Some(model) = route::adaptive_model(&self.segment)
        {
            model.start_warm_up(node, clock::monotonic_micros());
        }
        match (before.is_used(), status.is_used()) {
            (true, false) => self.announce_node(node, &format!("is not used: {reason}")),
            (false, true) => self.announce_node(node, "is used again"),
            _ => {}
        }
        let texts = [status_text(before), status_text(status), reason];
        let values = [u64::from(detached_by_operator), 0, 0, 0, 0, 0];
        self.segment.events.note_with_values(EventKind::NodeStatus, Some(node), texts, values);
        if matches!(before, NodeStatus::Down | NodeStatus::Quarantine) && status.is_used() {
            self.segment.events.note(EventKind::Failback, Some(node), texts[0], texts[1], reason);
        }
    }

    fn announce_node(&self, node: NodeId, news: &str) {
        if let Some(backend) = self.config.backends().iter().find(|backend| backend.id == node) {
            log::announce(&format!("{} {news}", join_port(&backend.hostname, backend.port)));
        }
    }

    /// Records an operator's request to promote a node.
    pub(super) fn note_promotion(&self, node: NodeId) {
        let before = text(self.segment.nodes.primary());
        self.segment.events.note(
            EventKind::Promotion,
            Some(node),
            &before,
            &node.to_string(),
            "requested by an operator",
        );
    }

    /// Changes the primary and records the events that result from it.
    pub(super) fn set_primary(&mut self, primary: Option<NodeId>) {
        self.segment.nodes.set_primary(primary, clock::unix_seconds());
        self.announce_primary();
    }

    /// Records the events for a changed primary. A guessed one counts as none, until a check or a session confirms it.
    pub(super) fn announce_primary(&mut self) {
        let primary = match self.segment.nodes.primary() {
            Some(node) if !self.segment.nodes.is_primary_guessed() => Some(node),
            _ => None,
        };
        let before = std::mem::replace(&mut self.announced_primary, primary);
        if before == primary {
            return;
        }
        let why = primary.map(|node| self.segment.nodes.get(node).probe.why);
        let is_planned = self.failover.manager.failover_reason() == FailoverReason::Operator
            && before.is_some_and(|node| !self.segment.nodes.get(node).status.is_used());
        let absence = if is_planned { "requested by an operator" } else { "the primary is lost" };
        let why = why.as_ref().map_or(absence, |why| why.as_str());
        self.note_failover_start(primary);
        self.segment.events.note(EventKind::Primary, primary, &text(before), &text(primary), why);
        let Some(now) = primary else { return };
        let last = self.last_primary.replace(now);
        if let Some(last) = last.filter(|last| *last != now) {
            self.announce_node(now, "is the new primary");
            let old = last.to_string();
            let new = now.to_string();
            self.segment.events.count_failover(self.failover.manager.failover_reason());
            self.segment.events.note(EventKind::Failover, Some(now), &old, &new, why);
            self.segment.events.note(EventKind::Role, Some(last), "primary", "standby", why);
        }
        if last != Some(now) {
            // The former role of the first known primary is unknown.
            let was = if last.is_some() { "standby" } else { "" };
            self.segment.events.note(EventKind::Role, Some(now), was, "primary", why);
        }
        if std::mem::take(&mut self.is_failing_over) {
            let old = text(last);
            let new = now.to_string();
            self.segment.events.note(EventKind::FailoverEnd, Some(now), &old, &new, why);
        }
    }

    /// Records the start of a failover if the last known primary is lost or replaced.
    fn note_failover_start(&mut self, primary: Option<NodeId>) {
        let Some(last) = self.last_primary.filter(|last| Some(*last) != primary) else { return };
        if std::mem::replace(&mut self.is_failing_over, true) {
            return;
        }
        let why = self.segment.nodes.get(last).reason;
        let why = if why.as_str().is_empty() { "the roles have changed" } else { why.as_str() };
        self.segment.events.note(
            EventKind::FailoverStart,
            Some(last),
            &last.to_string(),
            &text(primary),
            why,
        );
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
