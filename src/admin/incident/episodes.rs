//! Joins the observations of a state into incidents, so that a lasting or flapping state is one event.

use std::collections::BTreeMap;

use super::Now;
use state::shm::IncidentNote;

/// Milliseconds without an observation after which an incident has ended.
const QUIET_TIME: u64 = 5000;

/// The same for a state that has returned within this time after an incident.
const FLAPPING_TIME: u64 = 60_000;

/// The observed states by key, each with the details `D` that its detector collects. A key is kept for at most
/// `FLAPPING_TIME` after its end.
#[derive(Default)]
pub(super) struct Episodes<K, D> {
    open: BTreeMap<K, Episode<D>>,
    ended_at: BTreeMap<K, u64>,
}

struct Episode<D> {
    started_at: u64,
    seen_at: u64,
    quiet_time: u64,
    details: D,
}

impl<K: Ord + Clone, D: Default> Episodes<K, D> {
    /// Records that a state holds now, and has held for `age` milliseconds.
    pub(super) fn observe(&mut self, key: K, age: u64, now: Now) -> &mut D {
        let is_flapping = self.ended_at.get(&key).is_some_and(|at| now.since(*at) < FLAPPING_TIME);
        let quiet_time = if is_flapping { FLAPPING_TIME } else { QUIET_TIME };
        let started_at = now.monotonic.saturating_sub(age);
        let new = || Episode { started_at, seen_at: 0, quiet_time, details: D::default() };
        let episode = self.open.entry(key).or_insert_with(new);
        episode.seen_at = now.monotonic;
        &mut episode.details
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns the notes of all incidents, and forgets the ended ones. `describe` returns `None` for a state that is too
    /// small to be an incident.
    pub(super) fn notes(
        &mut self,
        now: Now,
        describe: impl Fn(&K, &D) -> Option<IncidentNote>,
    ) -> Vec<IncidentNote> {
        self.ended_at.retain(|_, at| now.since(*at) < FLAPPING_TIME);
        let mut notes = Vec::new();
        self.open.retain(|key, episode| {
            let has_ended = now.since(episode.seen_at) >= episode.quiet_time;
            if let Some(note) = describe(key, &episode.details) {
                if has_ended {
                    self.ended_at.insert(key.clone(), now.monotonic);
                }
                notes.push(IncidentNote {
                    started_at_millis: now.to_unix(episode.started_at),
                    ended_at_millis: has_ended.then(|| now.to_unix(episode.seen_at)),
                    ..note
                });
            }
            !has_ended
        });
        notes
    }
}
