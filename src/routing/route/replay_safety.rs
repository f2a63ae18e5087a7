//! Decides whether statements that were running on a lost node may be run again.

use super::input::RoutingInput;
use super::{ClusterView, Effects, RouteConfig, SessionView};
use crate::catalog::effects::Via;
use sql::{Kind, ParsedQuery, Statement};

/// True if the statements only read, so that a second run does no harm, whatever happened to the first.
pub fn only_reads(
    query: &ParsedQuery,
    text: &[u8],
    session: &SessionView<'_>,
    cluster: &ClusterView,
    config: &RouteConfig,
    effects: &Effects,
) -> bool {
    let is_read = |statement: &Statement| match statement.kind {
        // These change only session state, which is lost with the connection.
        Kind::Begin(_) | Kind::Set { .. } | Kind::Reset { .. } | Kind::ResetAll | Kind::Show(_) => true,
        Kind::Select | Kind::CopyTo { to_client: true } => !statement.modifies && !statement.row_locks,
        _ => false,
    };
    // With `pgpool_quirks`, routing ignores the functions of views.
    let has_ignored_write = config.quirks
        && effects.calls.iter().any(|call| call.via != Via::Text && call.volatility.may_write());
    query.is_parsed()
        && query.statements.iter().all(is_read)
        && !has_ignored_write
        && effects.expected_state().is_none()
        && RoutingInput::new(text, session, cluster, config, effects).writing_function().is_none()
}
