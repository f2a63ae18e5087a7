//! Process IDs for sessions that have no server process of their own.
//!
//! An ID is 2^30, plus 7 bits for the member, plus 23 bits that the workers divide among themselves. So no two processes need
//! to agree on one. A worker counts through its part from a point that depends on its start, and skips the IDs in use.

use std::collections::{BTreeMap, BTreeSet};

use super::WorkerState;
use base::types::SessionSlot;
use state::config::WdLeaderElection;

/// The lowest synthetic process ID. Real PIDs are at most 2^22 on Linux.
pub(crate) const FIRST_SESSION_PID: i32 = 1 << 30;

const IDS_PER_MEMBER: u64 = 1 << 23;

/// The IDs of the sessions of a worker.
#[derive(Default)]
pub(super) struct ProcessIds {
    count: Option<u64>,
    by_session: BTreeMap<SessionSlot, i32>,
    in_use: BTreeSet<i32>,
}

impl ProcessIds {
    pub(super) fn release(&mut self, session: SessionSlot) {
        if let Some(id) = self.by_session.remove(&session) {
            self.in_use.remove(&id);
        }
    }
}

impl WorkerState {
    /// Returns an ID that belongs to this session until it ends.
    pub(crate) fn new_process_id(&mut self, session: SessionSlot) -> i32 {
        let config = &self.common.config;
        let member = match config.wd_leader_election {
            WdLeaderElection::Members => config.own_member as u64,
            _ => u64::from(self.segment.watchdog.get().own),
        };
        let range = IDS_PER_MEMBER / self.segment.sizes().workers.max(1) as u64;
        let first = member % 128 * IDS_PER_MEMBER + self.worker as u64 * range;
        let id = |count: u64| FIRST_SESSION_PID + (first + count % range) as i32;
        let start = self.process_ids.count.unwrap_or(self.micros());
        let ids = &mut self.process_ids;
        let count = (start..start + range).find(|count| !ids.in_use.contains(&id(*count))).unwrap_or(start);
        ids.count = Some(count + 1);
        ids.in_use.insert(id(count));
        ids.by_session.insert(session, id(count));
        id(count)
    }
}
