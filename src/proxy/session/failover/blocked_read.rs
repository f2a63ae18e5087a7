//! Moves a read away from a standby on which it is stuck behind WAL replay.
//!
//! To truncate a table, VACUUM takes an exclusive lock. On the primary, it gives that lock up for any reader. The replay of the
//! lock on a standby cannot give way:
//!
//! ```text
//! report    has read the table on the standby, and is still running
//! replay    waits for the exclusive lock, for up to max_standby_streaming_delay
//! new read  queues behind the replay
//! ```
//!
//! The session's own connection does not show such a wait. So when a read is overdue, the worker queries the standby's lock waits
//! over another connection (`proxy/session/worker_state/lock_waits.rs`). A blocked read is repeated elsewhere, as after a conflict with
//! recovery. A read that is merely slow stays where it is. New reads avoid the standby while its replay is waiting
//! (`proxy/session/node_choice/conflicting_reads.rs`).

use std::time::{Duration, Instant};

use super::recovery_conflict::leave_blocked_standby;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::node_choice::NodeChooser;
use crate::session::worker_state::{CancelTarget, LockState, WorkerTask};
use auth::pgclient::locks::LockWait;
use base::types::NodeId;
use routing::route::Mode;

/// After this time without an answer, we suspect that a read is blocked.
const OVERDUE: Duration = Duration::from_millis(250);

/// Watches the session's overdue read until the standby's lock waits are known.
#[derive(Default)]
pub(crate) struct BlockedReadWatch {
    read: Option<Box<OverdueRead>>,
}

struct OverdueRead {
    node: NodeId,
    /// Number of its request, which tells whether the session is still waiting for the same read.
    request: u64,
    /// When the read counts as overdue. Only a query of the standby's lock waits that has begun after this time is used.
    due: Instant,
}

impl BlockedReadWatch {
    /// True if the session's timer must call `check`.
    pub(crate) fn is_watching(&self) -> bool {
        self.read.is_some()
    }

    /// Called once a second. Begins to watch the session's read if it is overdue on a standby whose replay may be blocked. Returns
    /// true in that case, and the caller then calls `check` for the first time.
    pub(crate) fn begin(&mut self, ctx: &Ctx<'_>, core: &Core) -> bool {
        let Some(node) = awaited_standby(ctx, core) else { return false };
        if self.is_watching()
            || !ctx.shared.segment.recovery_conflicts.may_have_blocked_reads(node, ctx.shared.micros())
        {
            return false;
        }

        let now = ctx.shared.now;
        let due = match core.requests.running_since() {
            Some(since) if now < since + OVERDUE => return false,
            Some(_) => now,
            // A Parse takes locks, too, but we do not record when it was sent. So count from now.
            None => now + OVERDUE,
        };
        self.read = Some(Box::new(OverdueRead { node, request: core.requests.oldest_unanswered(), due }));
        true
    }

    /// Finds out whether the replay blocks the watched read. If so, and if the client would not notice a repetition, cancels the
    /// read and returns its standby. The caller must then close its connection to that node, which makes the read run again.
    pub(crate) fn check(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        chooser: &NodeChooser,
    ) -> Option<NodeId> {
        let read = self.read.take()?;
        let OverdueRead { node, request, due } = *read;
        if awaited_standby(ctx, core) != Some(node) || core.requests.oldest_unanswered() != request {
            return None;
        }

        // The lock query runs in a thread, and nothing wakes the session when it ends. So look for its result again shortly.
        let now = ctx.shared.now;
        let slot = core.servers.link(node).pool_slot();
        let state = if now < due {
            LockState::Pending
        } else {
            ctx.shared.lock_waits.state_of(node, ctx.pool.held(slot).pid, due, now)
        };
        if state == LockState::NotQueried {
            ctx.query_lock_waits(node);
        }
        if matches!(state, LockState::NotQueried | LockState::Pending) {
            self.read = Some(read);
            ctx.shared.limit_schedule.check_at(due.max(now + LockState::POLL_INTERVAL));
            return None;
        }

        // Share the result with all worker processes. If the replay is involved in a lock wait, they avoid this standby.
        // Otherwise they need not check their slow reads on it for a while.
        if !ctx.shared.lock_waits.involves_replay(node) {
            ctx.shared.segment.recovery_conflicts.note_free_reads(node, ctx.shared.micros());
            return None;
        }
        ctx.shared.segment.recovery_conflicts.note_blocked_replay(node, ctx.shared.micros());

        if state != LockState::Waiting(LockWait::ForReplay)
            || !leave_blocked_standby(ctx, core, chooser, node)
        {
            return None;
        }
        // A server process that is waiting for a lock does not notice that its connection has been closed, so cancel its
        // statement, too.
        let targets = CancelTarget::of(slot, ctx.pool.held(slot)).into_iter().collect();
        ctx.shared.tasks.push(WorkerTask::CancelStatements { client: None, targets });
        Some(node)
    }
}

/// Returns the standby from which the session is waiting for an answer, if there is one.
fn awaited_standby(ctx: &Ctx<'_>, core: &Core) -> Option<NodeId> {
    let requests = &core.requests;
    let primary = ctx.shared.cluster.primary?;
    let mut standbys = core.servers.links().iter().filter(|link| link.node() != primary);
    let link = standbys.find(|link| {
        let has_open_message =
            requests.sync_group_node() == Some(link.node()) && requests.unanswered_messages() > 0;
        has_open_message || ctx.pool.peek(link.pool_slot()).is_some_and(|it| !it.outstanding.is_empty())
    })?;
    let is_awaited = ctx.client.is_blocked() || !requests.is_all_answered();
    (is_awaited && ctx.routes.mode == Mode::StreamingReplication).then_some(link.node())
}
