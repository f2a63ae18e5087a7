//! Endpoints for a move to another cluster.

use super::{ApiError, MatchedEndpoint, ReportContext, parse_body};
use admin::{Command, Context, MoveReport};

pub(super) fn start(_: &ReportContext<'_>, _: &MatchedEndpoint, body: &[u8]) -> Result<Command, ApiError> {
    parse_body(body).map(Command::Move)
}

pub(super) fn cancel(_: &ReportContext<'_>, _: &MatchedEndpoint, _: &[u8]) -> Result<Command, ApiError> {
    Ok(Command::CancelMove)
}

pub(super) fn report(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<MoveReport, ApiError> {
    let Context { segment, config, .. } = view.admin;
    // In this order, a report that counts as ended is complete.
    let running = segment.cluster_move.is_moving() || segment.cluster_move.has_command();
    let mut report = MoveReport::load(config).map_err(|why| ApiError::new(503, why))?;
    if !view.admin.is_privileged() {
        report.lines.clear();
    }
    Ok(MoveReport { running, ..report })
}
