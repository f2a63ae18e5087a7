//! Turns the silent processes of a liveness check into incidents, one for each kind of process.

use serde::{Deserialize, Serialize};

use super::Now;
use super::episodes::Episodes;
use base::sys::clock;
use state::shm::{EventKind, Heartbeats, IncidentNote};

/// The silent processes of one kind. A cluster of another version may read it during an upgrade.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SilentGroup {
    /// Name of the kind.
    pub name: String,
    pub silent: usize,
    /// All processes of the kind.
    pub total: usize,
    /// What the first of them is doing, in complete sentences.
    pub cause: String,
    /// How long that one has been silent.
    pub silent_millis: u64,
    /// Time of the liveness check (CLOCK_MONOTONIC in microseconds).
    pub seen_at: u64,
}

impl SilentGroup {
    /// True if no process of the kind answers.
    pub fn is_outage(&self) -> bool {
        self.silent >= self.total
    }

    /// False if a later liveness check should have repeated this result.
    pub fn is_current(&self) -> bool {
        clock::monotonic_micros().saturating_sub(self.seen_at) < clock::micros(2 * Heartbeats::INTERVAL)
    }
}

/// Detector for silent processes.
#[derive(Default)]
pub struct SilentProcessDetector {
    episodes: Episodes<String, SilentGroup>,
}

impl SilentProcessDetector {
    /// Takes the groups that are silent now.
    pub fn update(&mut self, groups: &[SilentGroup], now: Now) -> Vec<IncidentNote> {
        for group in groups {
            self.episodes.observe(group.name.clone(), group.silent_millis, now).clone_from(group);
        }
        self.episodes.notes(now, |name, group| {
            let summary = if group.total == 1 {
                format!("no sign of life from the {name} process")
            } else {
                format!("no sign of life from {} of {} {name} processes", group.silent, group.total)
            };
            Some(IncidentNote {
                kind: EventKind::ProcessSilent,
                subject: name.clone(),
                summary,
                cause: group.cause.clone(),
                ..IncidentNote::default()
            })
        })
    }
}
