//! Records the notes of incidents, and ends the incidents whose reporter has gone silent.

use std::time::{Duration, Instant};

use super::Announcements;
use crate::supervisor::upgrade::{Duty, Upgrade};
use base::sys::clock;
use state::shm::IncidentNote;

/// Time in milliseconds without a note after which an incident counts as interrupted.
const INCIDENT_LIFETIME: u64 = 60_000;

/// Time between two checks for such incidents.
const INCIDENT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl Announcements {
    /// Records the state of an incident, unless the new program of an upgrade watches for incidents.
    pub(in crate::supervisor) fn note_incident(&mut self, note: &IncidentNote, upgrade: &Upgrade) {
        if !upgrade.has(Duty::Incidents) {
            return;
        }
        if !self.segment.events.note_incident(note, clock::unix_millis()) {
            base::log!(Debug1, "too many open incidents: {:?} is recorded later", note.summary);
        }
        self.next_incident_check.get_or_insert(Instant::now() + INCIDENT_CHECK_INTERVAL);
    }

    /// Records an incident of silent processes in the program that watches for incidents.
    pub(in crate::supervisor) fn note_silence(&mut self, note: IncidentNote, upgrade: &Upgrade) {
        if upgrade.has(Duty::Incidents) {
            self.note_incident(&note, upgrade);
        } else {
            upgrade.forward_silence(note);
        }
    }

    /// Begins or renews the incidents of the skipped listen addresses, which last as long as this program.
    pub(in crate::supervisor) fn note_skipped_addresses(&mut self, upgrade: &Upgrade) {
        for note in self.skipped_addresses.clone() {
            self.note_incident(&note, upgrade);
        }
    }

    /// Ends the incidents that get no notes any more, for example because their process has crashed.
    pub(in crate::supervisor) fn expire_incidents(&mut self, upgrade: &Upgrade) {
        let is_due = self.next_incident_check.take_if(|due| *due <= Instant::now()).is_some();
        if is_due && upgrade.has(Duty::Incidents) {
            self.note_skipped_addresses(upgrade);
            let events = self.segment.events;
            let now = clock::unix_millis();
            events.expire_incidents(now.saturating_sub(INCIDENT_LIFETIME), now);
            self.next_incident_check =
                (!events.open_incidents().is_empty()).then(|| Instant::now() + INCIDENT_CHECK_INTERVAL);
        }
    }
}
