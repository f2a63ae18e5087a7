//! Shares the *record*, which is what pgbalancer remembers of the last primary and of replaced servers, between several
//! pgbalancer instances (the *members*). They keep it in a *store*, etcd or Kubernetes, so it survives the loss of any
//! member's `work_dir`.
//!
//! Each member keeps its own record, and completes it from the stored one before each round of the replication check.
//! The leader, which is the member that holds a lock in the store, sends its record (an *offer*) with each renewal of
//! that lock, so the store gets no additional request:
//!
//! ```text
//! replication check --OfferRecord--> supervisor --> watchdog process --> store
//! replication check <--StoredRecord-- supervisor <-- watchdog process <-- store
//! ```
//!
//! A new leader must not overwrite a record that it has not read. So each change of the writer begins an epoch, and an offer
//! counts only if it names the stored epoch.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::membership::Transition;
use super::proof::Trust;
use super::quorum::Quorum;
use super::record::{Record, RecordedPrimary};
use state::config::Backend;

/// A record in the store, or on its way there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SharedRecord {
    #[serde(deserialize_with = "super::record_format::deserialize")]
    pub record: Record,
    /// In an offer: the epoch of the stored record that it includes, or 0.
    pub epoch: u64,
    /// Changes whenever more than positions and times have changed (`Record::differs_in_roles`), so that the writer can
    /// tell when its last such change has reached the store.
    pub revision: u64,
    /// Name of the member that has stored it.
    pub writer: String,
}

impl SharedRecord {
    /// Replaces the stored record by this offer of the leader. The offer is ignored if it is based on another
    /// epoch, because the leader would then overwrite knowledge of its predecessor that it has not read yet.
    pub fn store(&self, stored: &mut Option<SharedRecord>, leader: &str) {
        if self.record.primary.is_none() || stored.as_ref().is_some_and(|it| it.epoch != self.epoch) {
            return;
        }
        let is_new_writer = stored.as_ref().is_none_or(|it| it.writer != leader);
        let epoch = self.epoch.wrapping_add(is_new_writer.into());
        *stored = Some(SharedRecord { epoch, writer: leader.to_owned(), ..self.clone() });
    }
}

impl Record {
    /// Merges the record from the store into this member's own. The later of the two wins, and is completed
    /// from the other. `now` is in Unix seconds.
    pub fn merge(&mut self, stored: &Record, backends: &[Backend], now: SystemTime) {
        let mut other = Record { trust: stored.trust.max(Trust::Restored), ..stored.clone() };
        other.note_time(now);
        self.note_time(now);
        let Some(theirs) = &other.primary else { return };
        let is_node =
            |address: &str| backends.iter().any(|it| format!("{}:{}", it.hostname, it.port) == address);

        // Decide whether the stored record is the later one. The members' clocks may differ, so they are the
        // last resort.
        let is_later = match &self.primary {
            // The nodes have moved to another cluster, or this member has other names for them.
            _ if !is_node(&theirs.address) && !other.names.keys().any(|it| is_node(it)) => return,
            None => true,
            // A restore of the primary from a snapshot or backup sets the position back, and perhaps the timeline, too.
            // So for the same server, the record that knows of more restores is the later one, whatever its position.
            Some(own)
                if own.address == theirs.address
                    && own.system_id == theirs.system_id
                    && own.restores != theirs.restores =>
            {
                theirs.restores > own.restores
            }
            Some(own) if own.is_same(theirs) && theirs.has_missed_rollback(own) => true,
            Some(own) if own.is_same(theirs) && own.restore_stage() != theirs.restore_stage() => {
                theirs.restore_stage() > own.restore_stage()
            }
            // Both describe the same primary. If this member is watching it right now, its own checks are
            // newer than the store. Otherwise the higher position wins.
            Some(own) if own.is_same(theirs) && self.is_observing() => false,
            Some(own) if own.is_same(theirs) => theirs.progress() > own.progress(),
            // The records name different primaries. The one that knows the other's primary as replaced is the
            // later one. If neither does, the later timeline wins.
            Some(own) => match (other.has_replaced(own), self.has_replaced(theirs)) {
                (false, false) if own.system_id == theirs.system_id => {
                    theirs.branch.timeline > own.branch.timeline
                }
                (true, false) => true,
                (false, true) => false,
                // An operator has returned to a replaced server, or the cluster is a new one.
                _ => theirs.running_at > own.running_at,
            },
        };
        self.copy_unknown_fields(stored);
        if is_later {
            std::mem::swap(self, &mut other);
        }
        self.add_earlier(other);
    }

    /// True if this process sees the primary running, without a gap since its last observation.
    fn is_observing(&self) -> bool {
        let is_fresh = |it: &RecordedPrimary| !it.watch.is_down && it.watch.unwatched() == 0;
        self.trust == Trust::Current && self.primary.as_ref().is_some_and(is_fresh)
    }

    /// True if this record knows that the given primary was replaced, on its timeline or a later one.
    fn has_replaced(&self, primary: &RecordedPrimary) -> bool {
        self.excluded
            .get(&primary.address)
            .is_some_and(|it| it.is_former && it.timeline >= primary.branch.timeline)
    }

    /// Adds what only the earlier record knows. Forgetting that a server is excluded could let a replaced primary
    /// return, and forgetting a synchronous standby could lose commits, so both are kept in case of doubt.
    fn add_earlier(&mut self, other: Record) {
        let is_observing = self.is_observing();
        let Some(own) = self.primary.as_mut() else { return };
        let Some(earlier) = other.primary else { return };
        if own.system_id != earlier.system_id {
            return;
        }
        for (address, excluded) in other.excluded.into_iter().filter(|(address, _)| *address != own.address) {
            let entry = self.excluded.entry(address).or_insert_with(|| excluded.clone());
            if excluded.is_restored && excluded.timeline == entry.timeline {
                *entry = excluded;
            }
        }
        if !own.is_same(&earlier) {
            return;
        }
        for (address, name) in other.names {
            self.names.entry(address).or_insert(name);
        }
        // Only the leader knows of an addition to the synchronous standbys before it takes effect.
        let joining = earlier
            .synchronous
            .transitions
            .iter()
            .filter(|(_, transition)| **transition == Transition::Joining);
        for (name, transition) in joining {
            own.synchronous.transitions.entry(name.clone()).or_insert(*transition);
        }
        if is_observing {
            return;
        }
        // At equal positions, either `synchronous_standby_names` may be the later one. So a standby that only the other
        // record lists may still have confirmed commits.
        let lists = |it: &RecordedPrimary, name: &str| {
            Quorum::parse(&it.synchronous.standby_names).is_some_and(|list| list.includes(name))
        };
        for name in self.names.values() {
            if own.position() == earlier.position() && lists(&earlier, name) && !lists(own, name) {
                own.synchronous.transitions.entry(name.clone()).or_insert(Transition::Leaving);
            }
        }
        self.trust = self.trust.min(other.trust.max(Trust::Restored));
        // One member may have watched the servers while the other one was stopped, so the shorter gap in the checks counts.
        if earlier.watch.unwatched() < own.watch.unwatched() {
            own.watch = earlier.watch;
        }
    }
}

impl RecordedPrimary {
    pub(super) fn is_same(&self, other: &RecordedPrimary) -> bool {
        (&self.address, self.system_id, self.branch.timeline)
            == (&other.address, other.system_id, other.branch.timeline)
    }

    /// Orders two records of one server by what they know of its restores to older data (*rollbacks*): first by the
    /// number of finished ones, then by whether one is open. The WAL position cannot order them, because a restore sets
    /// it back.
    fn restore_stage(&self) -> (u32, bool) {
        (self.restores, self.rollback.is_some())
    }

    /// True if only `follower`, the record of a member that does not lead, says that the primary was restored, while
    /// `self`, the leader's, has seen that primary running long afterwards. The leader's record must win then, because
    /// no command could end a rollback that the leader does not know of.
    fn has_missed_rollback(&self, follower: &RecordedPrimary) -> bool {
        /// Covers the difference between the clocks of the members.
        const SECONDS: u64 = 60;
        self.rollback.is_none()
            && follower
                .rollback
                .as_ref()
                .is_some_and(|it| self.running_at > it.found_at.saturating_add(SECONDS))
    }

    /// Orders the observations of one primary. The clocks of the members decide only at equal positions.
    fn progress(&self) -> impl Ord + use<> {
        (self.position(), self.running_at)
    }
}
