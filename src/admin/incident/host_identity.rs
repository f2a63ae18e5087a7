//! Finds an `only_instance` that has lost its effect, because the host has a new name or machine ID.
//!
//! Nothing changes until the next power failure. Then a healthy primary stays out of use, which the setting was meant to prevent.

use super::Now;
use super::episodes::Episodes;
use state::shm::{EventKind, IncidentNote};

/// Detector for an `only_instance` of another host.
#[derive(Default)]
pub struct HostIdentityDetector {
    /// The present identity of this host.
    episodes: Episodes<(), String>,
}

impl HostIdentityDetector {
    /// True while the incident is open.
    pub fn is_open(&self) -> bool {
        !self.episodes.is_empty()
    }

    /// `other_identity`: the identity of this host, if `only_instance` is set and differs from it.
    pub fn update(&mut self, other_identity: Option<String>, now: Now) -> Vec<IncidentNote> {
        if let Some(identity) = other_identity {
            *self.episodes.observe((), 0, now) = identity;
        }
        self.episodes.notes(now, |(), identity| {
            Some(IncidentNote {
                kind: EventKind::OnlyInstanceOff,
                summary: "only_instance has no effect: it is not the identity of this host".to_owned(),
                cause: format!(
                    "The host name or machine ID has changed, or the file is from another host. If no other instance \
                     and no person promotes, set only_instance = '{identity}' and reload. Otherwise remove it."
                ),
                ..IncidentNote::default()
            })
        })
    }
}
