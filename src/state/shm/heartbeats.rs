//! The heartbeats with which child processes show the supervisor that they do not hang. The supervisor is the parent process.
//! It collects the heartbeats at regular *liveness checks*, and a process that keeps missing them is *silent*
//! (`daemon/supervisor/children/liveness_check.rs`).
//!
//! *Workers* are the children that serve clients. A service with several PostgreSQL clusters also has a *gateway*, which
//! accepts all clients and passes each one to the cluster of its database.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::region::{Table, Word, region};
use base::sys::clock;
use base::types::MAX_NODES;

/// Room for the children that are no workers: a health check for each node, and the other services.
const MAX_SERVICES: usize = MAX_NODES + 64;

/// What a child was doing at its last heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heartbeat {
    /// It works, or will wake up within a second.
    Awake = 1,
    /// It waits for work, perhaps for ever.
    Resting = 2,
}

/// The place in shared memory for the heartbeats of one child.
#[derive(Clone, Copy)]
pub struct HeartbeatSlot(Option<&'static Word>);

impl HeartbeatSlot {
    /// Writes a heartbeat. Only the event loop of the child may call this.
    #[inline]
    pub fn note(self, heartbeat: Heartbeat) {
        if let Some(word) = self.0 {
            word.set(heartbeat as u64);
        }
    }

    /// Returns the last heartbeat since the previous call, and clears it. Only the supervisor may call this.
    pub fn take(self) -> Option<Heartbeat> {
        // A child without a place cannot answer, and must not be killed for that.
        let Some(word) = self.0 else { return Some(Heartbeat::Awake) };
        let number = word.swap(0, Ordering::AcqRel);
        [Heartbeat::Awake, Heartbeat::Resting].into_iter().find(|heartbeat| *heartbeat as u64 == number)
    }
}

region! {
    /// The heartbeats of the children, and the results of the last liveness check.
    pub struct Heartbeats(sizes) {
        /// Time of the last liveness check (CLOCK_MONOTONIC in microseconds); 0: there was none yet.
        checked_at: &'static Word,
        are_workers_silent: &'static Word<bool>,
        is_gateway_silent: &'static Word<bool>,
        /// One entry for each child. It fills a cache line, because workers write in each turn of their event loops.
        slots: Table<[Word; 8]> = [sizes.workers.saturating_add(MAX_SERVICES)],
    }
}

impl Heartbeats {
    /// Time between two liveness checks. A hanging child is noticed within four of them.
    pub const INTERVAL: Duration = Duration::from_millis(3500);

    /// Returns the place for the heartbeats of the child that has the index `slot` in the supervisor's table of processes.
    pub fn heartbeat_slot(&self, slot: usize) -> HeartbeatSlot {
        HeartbeatSlot(self.slots.get(slot).and_then(|line| line.first()))
    }

    /// Records a liveness check, which also serves as the supervisor's own heartbeat.
    pub fn note_liveness_check(&self, are_workers_silent: bool) {
        self.are_workers_silent.set(are_workers_silent);
        self.checked_at.set(clock::monotonic_micros());
    }

    /// Returns the time since the last liveness check if that is four intervals or more, so that the supervisor itself seems
    /// to hang. The readiness check then fails.
    pub fn supervisor_silence(&self) -> Option<Duration> {
        let last = self.checked_at.get();
        let age = Duration::from_micros(clock::monotonic_micros().saturating_sub(last));
        (last != 0 && age >= 4 * Self::INTERVAL).then_some(age)
    }

    /// True if all workers are silent.
    pub fn are_workers_silent(&self) -> bool {
        self.are_workers_silent.get()
    }

    /// True if all processes of the gateway are silent.
    pub fn is_gateway_silent(&self) -> bool {
        self.is_gateway_silent.get()
    }

    /// Records whether all processes of the gateway are silent. The supervisor of the main cluster calls this after its
    /// liveness check. Each further cluster has its own shared memory, into which its `GatewayWatch` copies that result.
    pub fn set_gateway_silent(&self, is_silent: bool) {
        self.is_gateway_silent.set(is_silent);
    }
}
