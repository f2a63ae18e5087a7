//! Reports on incidents.

use base::report::report;
use base::sys::clock;
use base::types::NodeId;
use state::shm::{EventKind, EventRow, NodeRow, Segment, Severity};

report! {
    /// A state with a start, an end and a cause.
    #[derive(Debug, Clone, PartialEq)]
    pub struct IncidentReport {
        /// Number of the event for its start. The event for its end has the same value here. 0 for a silent supervisor.
        id: u64,
        /// process_silent, second_primary, not_listening, blocked_pool, refused_logins, lag, recovery_conflict, node_slow, slow_statement, setting_logins, state_unsaved, only_instance_off, other_instance or migration.
        kind: &'static str,
        /// critical, warning, or info (no problem).
        #[schemars(with = "String")]
        severity: Severity,
        /// The pool, node, statement or database concerned.
        subject: String,
        /// What has happened.
        summary: String,
        /// Why it has happened.
        cause: String,
        /// Start (unix seconds).
        started_at: f64,
        /// End (unix seconds), or the last observation of an interrupted incident; null while it lasts.
        ended_at: Option<f64>,
    }
}

impl IncidentReport {
    /// Returns the incident of an event, if it has one.
    pub fn of(row: &EventRow) -> Option<IncidentReport> {
        let incident = &row.incident;
        let severity = row.kind.severity()?;
        row.is_incident().then(|| IncidentReport {
            id: incident.id,
            kind: row.kind.name(),
            severity,
            subject: incident.subject.to_string(),
            summary: incident.summary.to_string(),
            cause: row.reason.to_string(),
            started_at: incident.started_at_millis as f64 / 1000.0,
            ended_at: (!row.is_ongoing()).then(|| incident.seen_at_millis as f64 / 1000.0),
        })
    }
}

/// Returns the open incidents, the worst first. A migration is no problem in itself.
pub fn current_problems(segment: &Segment) -> Vec<IncidentReport> {
    let open = segment.events.open_incidents();
    let recorded = open.iter().filter_map(IncidentReport::of).filter(|it| it.severity > Severity::Info);
    silent_supervisor(segment).into_iter().chain(recorded).collect()
}

/// Returns the summary of an open incident that makes a standby in use worthless for reads: it is far behind, or far too slow.
///
/// The delay thresholds would not do: a paused standby of a quiet cluster stays below them for hours, and a sound one exceeds
/// them for a moment after each large write.
pub(super) fn standby_problem(segment: &Segment, id: NodeId, node: &NodeRow) -> Option<String> {
    if node.is_primary || !node.status.is_used() {
        return None;
    }
    let open = segment.events.open_incidents();
    let is_about_it =
        |row: &&EventRow| matches!(row.kind, EventKind::Lag | EventKind::NodeSlow) && row.node() == Some(id);
    open.iter().find(is_about_it).map(|row| row.incident.summary.to_string())
}

/// Only the supervisor records events, so each report must look for this incident.
fn silent_supervisor(segment: &Segment) -> Option<IncidentReport> {
    let silence = segment.heartbeats.supervisor_silence()?;
    Some(IncidentReport {
        id: 0,
        kind: EventKind::ProcessSilent.name(),
        severity: EventKind::ProcessSilent.severity()?,
        subject: "supervisor".to_owned(),
        summary: "no sign of life from the supervisor process".to_owned(),
        cause: "It is stopped or hangs, so no failover runs, and the states of the nodes may be outdated."
            .to_owned(),
        started_at: clock::since_epoch().saturating_sub(silence).as_secs_f64(),
        ended_at: None,
    })
}

/// Returns the last incidents that have ended within the hour before `now` (Unix seconds), the latest first.
pub fn recent_incidents(segment: &Segment, now: u64) -> Vec<IncidentReport> {
    const MAX_SHOWN: usize = 10;
    let is_recent = |row: &&EventRow| !row.is_ongoing() && row.incident.seen_at_millis / 1000 + 3600 >= now;
    segment
        .events
        .incidents()
        .iter()
        .rev()
        .filter(is_recent)
        .take(MAX_SHOWN)
        .filter_map(IncidentReport::of)
        .collect()
}
