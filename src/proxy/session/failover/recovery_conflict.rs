//! Repeats a read on the primary if its standby has cancelled it for a conflict with recovery.
//!
//! Without `hot_standby_feedback`, any VACUUM on the primary can cancel a read that outlasts `max_standby_streaming_delay`. The
//! application has not asked for a standby, and does not expect that error.
//!
//! The session closes the connection, and replays its requests as after a loss (`replay`). So an ERROR, a FATAL error and a
//! pipeline need no rules of their own. The repeats queue behind a limit (`proxy/session/worker_state/rule_queues.rs`).
//!
//! If the client would notice a repeat, it gets the error. The read is then marked, and runs on the primary next time
//! (`proxy/session/node_choice/conflicting_reads.rs`).

use super::suspect_node::{can_continue_without, prepare_to_leave};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::AttachedServer;
use crate::session::node_choice::{MarkedRead, NodeChooser};
use base::types::NodeId;
use base::wire::backend::{self, ErrorFields};
use base::wire::{frame, sqlstate};
use routing::route::Mode;
use state::shm::ConflictOutcome;

const SERIALIZATION_FAILURE: &[u8] = sqlstate::SERIALIZATION_FAILURE.as_bytes();
/// A standby reports this if the read and the replay wait for each other, over a lock or a buffer pin.
const DEADLOCK_DETECTED: &[u8] = sqlstate::DEADLOCK_DETECTED.as_bytes();
/// Function of the server that reports the RAISE of PL/pgSQL.
pub(super) const RAISE_ROUTINE: &[u8] = b"exec_stmt_raise";

/// True if a standby reports a conflict with recovery. Messages are translated and routines differ between versions, but a
/// standby has no other cause for these codes.
pub(crate) fn is_recovery_conflict(ctx: &Ctx<'_>, node: NodeId, error: &ErrorFields<'_>) -> bool {
    matches!(error.code, SERIALIZATION_FAILURE | DEADLOCK_DETECTED)
        && error.routine != Some(RAISE_ROUTINE)
        && is_standby(ctx, node)
}

/// If these messages of a standby report a conflict, returns them without the rows that directly precede the error.
///
/// PostgreSQL keeps the first 8 kB of an answer in its buffer, and sends them together with the error. Such rows are void, but
/// once the client had them, the read could not be repeated.
#[cold]
pub(crate) fn without_cancelled_rows(ctx: &Ctx<'_>, node: NodeId, bytes: &[u8]) -> Option<Vec<u8>> {
    let (mut first_row, mut end) = (0, 0);
    for (header, message) in frame::messages(bytes) {
        if header.kind == backend::ERROR_RESPONSE {
            let is_conflict = is_recovery_conflict(ctx, node, &backend::error(frame::body(message)).ok()?);
            return is_conflict.then_some([bytes.get(..first_row)?, bytes.get(end..)?].concat());
        }
        end += message.len();
        if header.kind != backend::DATA_ROW {
            first_row = end;
        }
    }
    None
}

/// Handles a conflict on a standby. After `RepeatedOnPrimary` the caller must withhold the error, and close the connection.
#[cold]
pub(crate) fn on_recovery_conflict(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    chooser: &NodeChooser,
    node: NodeId,
) -> ConflictOutcome {
    // Waiting for a standby is a loss for a long read that the standby then cancels.
    let running = core.requests.running_query().and_then(|query| query.known_fingerprint());
    if let Some(read) = running.filter(|read| ctx.shared.segment.long_reads.get(read.key).is_some()) {
        ctx.shared
            .segment
            .recovery_conflicts
            .mark(MarkedRead::Steered(read.key).key(ctx), ctx.shared.micros());
    }
    if repeat_after_conflict(ctx, core, chooser, node) {
        return ConflictOutcome::RepeatedOnPrimary;
    }

    // An idle transaction that has only read there continues without an error.
    if mark_failed_reads(ctx, core, chooser, node) || is_answering(ctx, core, node) {
        ctx.shared.segment.recovery_conflicts.count(node, ConflictOutcome::NotRepeated);
    }
    ConflictOutcome::NotRepeated
}

/// True if the server has not found a file on its host: the library of an extension, or a dictionary for text search. Replication
/// copies the definitions that refer to such files, but not the files.
pub(super) fn is_missing_file(error: &ErrorFields<'_>) -> bool {
    matches!(error.sqlstate(), sqlstate::UNDEFINED_FILE | sqlstate::CONFIG_FILE_ERROR)
        && error.routine != Some(RAISE_ROUTINE)
}

/// Treats a missing file on a standby like a conflict, for the requests that `read_only_error.rs` cannot retry, such as those of a
/// pipeline. After true, the caller must withhold the error, and close the connection.
pub(crate) fn repeat_for_missing_file(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    chooser: &NodeChooser,
    node: NodeId,
    error: &ErrorFields<'_>,
) -> bool {
    if !is_missing_file(error) || !is_standby(ctx, node) {
        return false;
    }
    // Unlike a conflict, this would fail on the standby each time. So the read runs on the primary whatever its weight is, like
    // any statement that a standby has rejected.
    let primary =
        ctx.view.primary.filter(|it| !ctx.client.is_read_only() && core.state.write_node(ctx) == Some(*it));
    let is_repeated = repeat_on_primary(ctx, core, primary, node);
    if is_repeated {
        core.requests.note_rejection(node);
    } else {
        mark_failed_reads(ctx, core, chooser, node);
    }
    is_repeated
}

pub(super) fn is_standby(ctx: &Ctx<'_>, node: NodeId) -> bool {
    ctx.routes.mode == Mode::StreamingReplication
        && ctx.shared.cluster.primary.is_some_and(|primary| primary != node)
}

/// Lets the client's next try of the reads that have failed on `node` run on the primary. Returns false if no read has failed.
fn mark_failed_reads(ctx: &mut Ctx<'_>, core: &Core, chooser: &NodeChooser, node: NodeId) -> bool {
    let failed = failed_reads(ctx, core, node);
    if primary_for_repeat(ctx, core, chooser).is_some() {
        for read in &failed {
            ctx.shared.segment.recovery_conflicts.mark(read.key(ctx), ctx.shared.micros());
        }
    }
    !failed.is_empty()
}

/// Calls `repeat_on_primary`, and counts the conflict if that succeeds.
fn repeat_after_conflict(ctx: &mut Ctx<'_>, core: &mut Core, chooser: &NodeChooser, node: NodeId) -> bool {
    let primary = primary_for_repeat(ctx, core, chooser);
    let is_repeated = repeat_on_primary(ctx, core, primary, node);
    if is_repeated {
        ctx.shared.segment.recovery_conflicts.count(node, ConflictOutcome::RepeatedOnPrimary);
    }
    is_repeated
}

/// Prepares to close the connection to a standby on which the replay blocks the session. False: the client would notice that.
pub(super) fn leave_blocked_standby(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    chooser: &NodeChooser,
    node: NodeId,
) -> bool {
    let can_leave = if core.requests.is_all_answered() {
        // Only the copy of a prepared statement waits.
        !chooser.is_standby_demanded()
            && chooser.primary_for_reads(ctx, core).is_some()
            && prepare_to_leave(ctx, core, chooser, node)
    } else {
        repeat_after_conflict(ctx, core, chooser, node)
    };
    if can_leave {
        core.servers.avoid_node(ctx, node);
    }
    can_leave
}

/// Returns the primary if it may run the unanswered requests.
fn primary_for_repeat(ctx: &Ctx<'_>, core: &Core, chooser: &NodeChooser) -> Option<NodeId> {
    if core.requests.is_all_balanced() { chooser.primary_for_reads(ctx, core) } else { None }
}

/// Lets the requests run on the primary once the connection to `node` is closed. False: that is not possible.
fn repeat_on_primary(ctx: &mut Ctx<'_>, core: &mut Core, primary: Option<NodeId>, node: NodeId) -> bool {
    if primary.is_none() || !is_answering(ctx, core, node) {
        return false;
    }
    let link = core.servers.link(node);
    let backend = ctx.pool.held(link.pool_slot());
    if backend.stream.is_mid_message() || !can_repeat(core, link) {
        return false;
    }

    if let Some(link) = core.servers.attached_server(node) {
        link.leave_transaction(false);
    }
    if let Some(tx) = core.state.transaction_mut() {
        tx.leave_read_node(node, primary);
    }
    core.requests.repeat_on_primary();
    true
}

/// True if the unanswered requests of the session are on this node.
fn is_answering(ctx: &mut Ctx<'_>, core: &Core, node: NodeId) -> bool {
    core.requests.sync_group_node() == Some(node)
        || core.servers.backend(ctx.pool, node).is_some_and(|backend| backend.has_client_request())
}

/// True if all requests can run again, and the session loses nothing else with the connection that has them.
pub(crate) fn can_repeat(core: &Core, link: &AttachedServer) -> bool {
    core.requests.can_replay_all()
        && !core.requests.is_cancelled()
        && !core.has_used_snapshot(link)
        && can_continue_without(core, link, core.requests.outstanding() > 0)
}

/// Returns the reads that must run on the primary, so that the client's next try has no conflict.
fn failed_reads(ctx: &mut Ctx<'_>, core: &Core, node: NodeId) -> Vec<MarkedRead> {
    if core.has_snapshot_on(Some(node)) {
        let first_read = core.state.transaction().and_then(|tx| tx.first_read());
        return first_read.map(MarkedRead::FirstOfSnapshot).into_iter().collect();
    }
    let mut fingerprints = Vec::new();
    if is_answering(ctx, core, node) {
        fingerprints.extend(core.requests.running_query().and_then(|query| query.known_fingerprint()));
    }
    // A suspended portal keeps its snapshot between two fetches.
    let portals = core.state.prepared().portals();
    for portal in portals.names().filter_map(|name| portals.get(name)) {
        if portal.node() == Some(node) && !portal.is_exhausted() {
            fingerprints.extend(portal.prepared().and_then(|prepared| prepared.query().known_fingerprint()));
        }
    }
    fingerprints.iter().map(|fingerprint| MarkedRead::Statement(fingerprint.key)).collect()
}
