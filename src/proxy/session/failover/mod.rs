//! What keeps a session alive when its server fails: waiting for the cluster, replay, read-only errors, and conflicts
//! with recovery.

mod blocked_read;
mod connection_loss;
mod demoted_node;
mod primary_search;
mod read_only_error;
mod recovery_conflict;
mod refused_snapshot;
mod replay;
mod suspect_node;
mod termination;
mod unusable_connections;

use crate::session::on_demand::OnDemand;
use primary_search::PrimarySearch;
use read_only_error::ReadOnlyError;
use replay::Replay;

pub(super) use blocked_read::BlockedReadWatch;
pub(super) use demoted_node::await_primary_after_demotion;
pub(super) use recovery_conflict::{
    is_recovery_conflict, on_recovery_conflict, repeat_for_missing_file, without_cancelled_rows,
};
pub(super) use refused_snapshot::{reject_second_snapshot, replace_refusal};
pub(super) use suspect_node::prepare_to_leave;
pub(super) use termination::TerminationCheck;
pub(super) use unusable_connections::{
    RefusedSetting, judge_refused_setting, leave_unsynced_node, outdated_nodes, prepare_to_replace,
    review_former_primary,
};

/// Requests that can be replayed, and what the message at the head of the input waits for.
#[derive(Default)]
pub(crate) struct Failover {
    replay: Option<Box<Replay>>,
    read_only_error: Option<Box<ReadOnlyError>>,
    primary_search: OnDemand<PrimarySearch>,
}
