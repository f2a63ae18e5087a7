//! Repeats the incident of a silent gateway in a further cluster, whose clients it concerns.

use admin::incident::{Now, SilentGroup, SilentProcessDetector};
use base::net::inbox::{ClusterFile, Inboxes};
use state::config::MAIN_CLUSTER;
use state::shm::{IncidentNote, Segment};

/// Follows the reports of the main supervisor. They expire, so a crash or an upgrade leaves no false one.
#[derive(Default)]
pub(super) struct GatewayWatch {
    detector: SilentProcessDetector,
}

impl GatewayWatch {
    pub(super) fn update(&mut self, segment: &Segment, now: Now) -> Vec<IncidentNote> {
        let report = read_report().filter(SilentGroup::is_current);
        segment.heartbeats.set_gateway_silent(report.as_ref().is_some_and(SilentGroup::is_outage));
        self.detector.update(report.as_slice(), now)
    }
}

/// The file is missing unless the gateway has been silent.
fn read_report() -> Option<SilentGroup> {
    let json = std::fs::read(Inboxes::get()?.path(MAIN_CLUSTER, ClusterFile::Silence)).ok()?;
    serde_json::from_slice(&json).ok()
}
