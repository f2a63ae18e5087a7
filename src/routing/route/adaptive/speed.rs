//! Figures for the detector of slow nodes. Routing reads none of them.
//!
//! The means cannot tell how slow an avoided node is: its few new answers hardly count beside thousands of old ones.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::StatementClass;
use super::decaying_mean::Mean;
use super::layout::{Model, NodeMeasurements, SLOTS};
use super::settings::AdaptiveSettings;
use base::types::NodeId;

/// Recent samples that a mean needs for a comparison.
const MIN_WEIGHT: f32 = 2.0;

/// Microseconds by class. The key is the lower half of [`StatementClass::key`].
pub type ClassTimes = BTreeMap<u32, f32>;

/// The latest measurements of a node.
pub struct NodeSpeed {
    /// Class of the fastest read since the last look.
    pub class: u32,
    /// Time of that read.
    pub micros: f32,
    /// Mean times of the recent classes.
    pub means: ClassTimes,
}

impl NodeMeasurements<'_> {
    /// Keeps this read if it is the fastest one since the last look.
    pub(super) fn note_read(&self, class: StatementClass, micros: f32) {
        // The time is inverted, so that any read replaces the empty word.
        let word = (u64::from(!(micros as u32)) << 32) | u64::from(class.key as u32);
        if word > self.fastest_read.load(Ordering::Relaxed) {
            self.fastest_read.fetch_max(word, Ordering::Relaxed);
        }
    }
}

impl Model<'_> {
    /// Returns the speed of a node, if it has answered a read since the last call. Only one process may call it.
    pub fn take_speed(&self, settings: &AdaptiveSettings, node: NodeId, now: u64) -> Option<NodeSpeed> {
        let word = self.measurements(node)?.fastest_read.swap(0, Ordering::Relaxed);
        let class_time = |number: usize| {
            let slot = self.slot(number)?;
            let mean = Mean::load(slot.on.get(node)?);
            let class = slot.key.load(Ordering::Relaxed) as u32;
            (mean.weight_at(now, settings.time_constant) >= MIN_WEIGHT).then_some((class, mean.mean))
        };
        (word != 0).then(|| NodeSpeed {
            class: word as u32,
            micros: (!word >> 32) as f32,
            means: (0..SLOTS).filter_map(class_time).collect(),
        })
    }

    /// Sets for reports the time of a node's last slow read, and the factor of its incident.
    pub fn set_slowdown(&self, node: NodeId, micros: Option<f32>, factor: Option<f32>) {
        if let Some(measurements) = self.measurements(node) {
            measurements.slow_read.store(micros.unwrap_or(0.0) as u64, Ordering::Relaxed);
            measurements.incident_factor.store(factor.unwrap_or(0.0) as u64, Ordering::Relaxed);
        }
    }
}
