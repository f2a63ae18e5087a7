//! Slow start: a node that has just returned gets a rising minimum share of the reads.
//!
//! A restarted server has empty caches, so its reads may take 50 ms where the other nodes need 1 ms. By latency alone
//! it would get only the rare explorations, and these are far too few to fill its caches. It would stay slow because it
//! is avoided, and be avoided because it is slow.
//!
//! So for [`DURATION`] after its return, being slow does not cost a node all of its reads. A queue or errors still do,
//! because more reads would make those worse. After that time, the node is judged like any other.

use std::sync::atomic::Ordering;

use super::estimate::Estimate;
use super::layout::Model;
use base::types::NodeId;

/// Length of the slow start, in microseconds.
const DURATION: f32 = 200_000_000.0;
/// Minimum share at the beginning and at the end of the slow start, as parts of the node's share by weight.
const FIRST_PART: f32 = 0.05;
const LAST_PART: f32 = 0.8;
/// A node with a lower health has returned errors lately.
const MIN_HEALTH: f32 = 0.99;

impl Model<'_> {
    /// Starts the warm-up and the slow start of a node that came back, and resets its errors.
    ///
    /// A node comes back when it is attached, recovered or restarted.
    pub fn start_warm_up(&self, node: NodeId, now: u64) {
        let Some(measurements) = self.measurements(node) else { return };
        let Some(running) = self.running(node) else { return };
        for word in [measurements.recent_slowdown, measurements.errors, measurements.consecutive_errors] {
            word.store(0, Ordering::Relaxed);
        }
        running.last_end.store(now, Ordering::Relaxed);
        measurements.returned_at.store(now.max(1), Ordering::Relaxed);
    }

    /// Records the start time of the server that a connection has reached, and starts the warm-up after a restart.
    ///
    /// A quick restart fits between two health checks, so the node is never detached. Only a later start time than all
    /// before counts. Otherwise an address with several servers behind it would seem to restart all the time.
    pub fn note_server_start(&self, node: NodeId, server_start: u64, now: u64) {
        let Some(running) = self.running(node) else { return };
        let known = running.server_start.fetch_max(server_start, Ordering::Relaxed);
        if known != 0 && server_start > known {
            self.start_warm_up(node, now);
        }
    }

    /// Forgets the start times of the servers. Call it when the node numbers have begun to mean other servers.
    pub fn forget_server_starts(&self) {
        for running in (0..self.nodes).filter_map(|node| self.running(node)) {
            running.server_start.store(0, Ordering::Relaxed);
        }
    }
}

/// Returns the part of its share by weight that the slow start offers a node now; 0 outside of a slow start.
#[inline(always)]
pub(super) fn offered_part(returned_at: u64, now: u64) -> f32 {
    let elapsed = now.saturating_sub(returned_at) as f32;
    if returned_at == 0 || elapsed >= DURATION {
        return 0.0;
    }
    FIRST_PART + (LAST_PART - FIRST_PART) * elapsed / DURATION
}

/// Returns the part of its share by weight that a node gets at least, for the next statement.
///
/// `fastest` is the lowest service time of all candidates, and `relative_delay` is that of the node's candidate.
#[inline(always)]
pub(super) fn minimum_part(estimate: &Estimate, fastest: f32, relative_delay: f32) -> f32 {
    // A node that is fast enough needs no help. If it loses a statement, then to a node with less load.
    if estimate.slow_start == 0.0 || estimate.comparable_time <= fastest {
        return 0.0;
    }
    // The statement may be the first one to wait. The model only learns of more capacity by trying it.
    let has_queue = estimate.concurrency.count() > estimate.capacity || estimate.overdue_time > 0.0;
    if has_queue || estimate.health < MIN_HEALTH {
        return 0.0;
    }
    estimate.slow_start * estimate.warm * (1.0 - relative_delay)
}
