//! Moves a read away from a standby on which it waits behind the replay.
//!
//! VACUUM takes an exclusive lock to truncate a table, and gives way to any reader of the primary. The replay of that lock cannot
//! give way:
//!
//! ```text
//! report    has read the table on the standby, and runs on
//! replay    waits for the exclusive lock, for up to max_standby_streaming_delay
//! new read  queues behind the replay
//! ```
//!
//! The connection shows no such wait. So the worker asks the standby about a read that is overdue (`worker/lock_waits.rs`). A
//! blocked read is repeated as after a conflict with recovery, and a read that is only slow stays. New reads avoid the standby
//! while its replay waits (`node_choice/conflicting_reads.rs`).

use std::time::{Duration, Instant};

use super::Balanced;
use super::slow_speculation::{POLL_INTERVAL, query_lock_waits};
use crate::session::client::Ctx;
use crate::session::failover::leave_blocked_standby;
use crate::session::handler::Handler;
use crate::session::worker_state::{CancelTarget, LockState, WorkerTask};
use auth::pgclient::locks::LockWait;
use base::types::NodeId;
use routing::route::Mode;

/// Time without an answer after which a read may be blocked.
const OVERDUE: Duration = Duration::from_millis(250);

/// A request about which its standby is asked.
pub(super) struct OverdueRead {
    node: NodeId,
    request: u64,
    due: Instant,
}

impl Balanced {
    /// Returns the standby that owes the session an answer.
    fn awaited_standby(&self, ctx: &Ctx<'_>) -> Option<NodeId> {
        let requests = &self.core.requests;
        let primary = ctx.shared.cluster.primary?;
        let mut standbys = self.core.servers.links().iter().filter(|link| link.node() != primary);
        let link = standbys.find(|link| {
            let has_open_message =
                requests.sync_group_node() == Some(link.node()) && requests.unanswered_messages() > 0;
            has_open_message || ctx.pool.peek(link.pool_slot()).is_some_and(|it| !it.outstanding.is_empty())
        })?;
        let is_awaited = ctx.client.is_blocked() || !requests.is_all_answered();
        (is_awaited && ctx.routes.mode == Mode::StreamingReplication).then_some(link.node())
    }

    /// Begins to watch a read that is overdue. Called once a second.
    pub(crate) fn watch_overdue_read(&mut self, ctx: &mut Ctx<'_>) {
        let Some(node) = self.awaited_standby(ctx) else { return };
        if self.overdue_read.is_some()
            || !ctx.shared.segment.recovery_conflicts.may_have_blocked_reads(node, ctx.shared.micros())
        {
            return;
        }

        let now = ctx.shared.now;
        let due = match self.core.requests.running_since() {
            Some(since) if now < since + OVERDUE => return,
            Some(_) => now,
            // A Parse takes locks, too, but its time is not recorded.
            None => now + OVERDUE,
        };
        let request = self.core.requests.oldest_unanswered();
        self.overdue_read = Some(Box::new(OverdueRead { node, request, due }));
        self.check_overdue_read(ctx);
    }

    /// Asks the standby about the watched read, and moves the read if the replay blocks it.
    pub(super) fn check_overdue_read(&mut self, ctx: &mut Ctx<'_>) {
        let Some(read) = self.overdue_read.take() else { return };
        let OverdueRead { node, request, due } = *read;
        if self.awaited_standby(ctx) != Some(node) || self.core.requests.oldest_unanswered() != request {
            return;
        }

        let now = ctx.shared.now;
        let slot = self.core.servers.link(node).pool_slot();
        let state = if now < due {
            LockState::Pending
        } else {
            ctx.shared.lock_waits.state_of(node, ctx.pool.held(slot).pid, due, now)
        };
        if state == LockState::NotQueried {
            query_lock_waits(ctx, node);
        }
        if matches!(state, LockState::NotQueried | LockState::Pending) {
            self.overdue_read = Some(read);
            return ctx.shared.limit_schedule.check_at(due.max(now + POLL_INTERVAL));
        }
        if !ctx.shared.lock_waits.involves_replay(node) {
            return ctx.shared.segment.recovery_conflicts.note_free_reads(node, ctx.shared.micros());
        }

        ctx.shared.segment.recovery_conflicts.note_blocked_replay(node, ctx.shared.micros());
        if state == LockState::Waiting(LockWait::ForReplay)
            && leave_blocked_standby(ctx, &mut self.core, &self.chooser, node)
        {
            // A process that waits for a lock does not notice that its connection is closed.
            let targets = CancelTarget::of(slot, ctx.pool.held(slot)).into_iter().collect();
            ctx.shared.tasks.push(WorkerTask::CancelStatements { client: None, targets });
            // As on a direct connection, the wait for the lock counts towards `statement_timeout`.
            let since = self.core.requests.running_since().unwrap_or(now);
            self.limits.limit_repeated_read(ctx, &self.core.state, since);
            self.drop_node(ctx, node, "closed because its replay blocks a read, which is repeated", true);
        }
    }
}
