//! A session that has ended while a server still runs its statements.
//!
//! A server notices a closed connection only when it sends something. So the statement of a killed client would run on,
//! outside of all limits and reports. Instead, the session keeps its slot, its row and its permits until the server is done.
//!
//! * The server gets a Terminate behind the statements. Its connection is never used again, so a late cancel request hits nothing.
//! * Proven reads are cancelled at once. Until they have ended, they count towards the size of their pool.
//! * Other statements finish, as on a direct connection, unless a time limit or an operator ends them. Their connections may
//!   exceed the pool by its own size (`proxy/pool/limits/budget.rs`).
//! * With `client_connection_check_interval`, the server ends such statements itself, so their connection is closed at once.
//! * A session with a write in its input first forwards that write (`proxy/session/core/queued_writes.rs`).

use std::time::Instant;

use crate::session::client::{Ctx, Ending};
use crate::session::core::Core;
use crate::session::limits::{CANCEL_TIMEOUT, exceeded_limit, report_time_limit};
use crate::session::worker_state::{CancelTarget, WorkerTask};
use base::types::PoolSlot;
use base::wire::backend::{self, TxStatus};
use base::wire::{Piece, frame};

/// Bytes of results after which the connection is closed. A server that sends so much notices that at once.
const MAX_DISCARDED: usize = 1 << 20;

/// The remains of a session whose client has gone.
pub(crate) struct Abandoned {
    /// The connection that runs the statements.
    pool_slot: PoolSlot,
    statement_start: Instant,
    transaction_start: Instant,
    /// True if all statements are proven reads.
    only_reads: bool,
    /// Time of the first cancel request for the running statement.
    cancelled_at: Option<Instant>,
    discarded_bytes: usize,
}

impl Abandoned {
    /// Takes the busy connection from a session that ends. Returns `None` if no connection needs to stay open.
    pub(super) fn take_over(ctx: &mut Ctx<'_>, core: &mut Core) -> Option<Abandoned> {
        let requests = &core.requests;
        let is_group_answered = requests.sync_group_node().is_some()
            && requests.outstanding() == 0
            && (requests.unanswered_messages() == 0 || requests.query_failed());
        if is_group_answered {
            // The server only waits for the next message.
            return None;
        }
        // All requests of a session are on one node.
        let pool_slot = core.cancel_targets(ctx).first()?.pool_slot;
        let only_reads = core.requests.has_only_proven_reads();
        let now = ctx.shared.now;
        let statement_start = core.requests.running_since().unwrap_or(now);
        let mut abandoned = Abandoned {
            pool_slot,
            statement_start,
            transaction_start: core.state.transaction().map_or(statement_start, |tx| tx.started()),
            only_reads,
            cancelled_at: None,
            discarded_bytes: 0,
        };
        if only_reads {
            abandoned.cancel(ctx);
        } else if core.requests.is_cancelled() || core.state.gucs().checks_client() {
            // The statement is being cancelled, or the server ends it when it finds the connection closed. That also stops the
            // writes behind it.
            return None;
        }
        if ctx.client.is_mid_message(ctx.pool.held(pool_slot).node) {
            // No Terminate can follow a part of a message.
            return None;
        }
        core.servers.give_up(pool_slot);
        ctx.pool.connections.close_when_done(ctx.wire, pool_slot);
        if !only_reads {
            ctx.pool.connections.mark_abandoned(pool_slot);
        }
        Some(abandoned)
    }

    /// Returns the cancel request for the running statement.
    pub(super) fn cancel_targets(&self, ctx: &Ctx<'_>) -> Vec<CancelTarget> {
        let connection = ctx.pool.peek(self.pool_slot);
        connection.and_then(|it| CancelTarget::of(self.pool_slot, it)).into_iter().collect()
    }

    fn cancel(&mut self, ctx: &mut Ctx<'_>) {
        self.cancelled_at.get_or_insert(ctx.shared.now);
        let targets = self.cancel_targets(ctx);
        ctx.shared.tasks.push(WorkerTask::CancelStatements { client: None, targets });
    }

    /// Discards responses. The time limits of the next statement begin with each ReadyForQuery.
    pub(super) fn on_server_data(&mut self, ctx: &mut Ctx<'_>, mut bytes: &[u8]) {
        self.discarded_bytes += bytes.len();
        if self.discarded_bytes > MAX_DISCARDED {
            return ctx.client.end(Ending::Lost);
        }
        loop {
            let connection = ctx.pool.held(self.pool_slot);
            match connection.stream.next(&mut bytes, |header| header.kind == backend::READY_FOR_QUERY) {
                Ok(Some(Piece::Message(header, message))) if header.kind == backend::READY_FOR_QUERY => {
                    self.cancelled_at = None;
                    self.statement_start = ctx.shared.now;
                    if matches!(backend::ready(frame::body(&message)), Ok(TxStatus::Idle)) {
                        self.transaction_start = ctx.shared.now;
                    }
                }
                Ok(Some(_)) => {}
                Ok(None) => return,
                Err(_) => return ctx.client.end(Ending::Lost),
            }
        }
    }

    /// Enforces the time limits, and gives up a server that is out of use or ignores cancel requests. Called once a second.
    pub(super) fn tick(&mut self, ctx: &mut Ctx<'_>) {
        let is_usable = ctx.pool.peek(self.pool_slot).is_some_and(|it| ctx.shared.cluster.is_usable(it.node));
        if !is_usable || self.cancelled_at.is_some_and(|at| at + CANCEL_TIMEOUT <= ctx.shared.now) {
            ctx.client.end(Ending::Lost);
        } else if self.only_reads || self.cancelled_at.is_some() {
            // A server ignores a cancel request that arrives before the statement.
            self.cancel(ctx);
        } else if let Some(limit) = exceeded_limit(ctx, self.statement_start, self.transaction_start) {
            report_time_limit(ctx, limit);
            self.cancel(ctx);
        }
    }

    /// Closes the connection, unless the server has done that.
    pub(super) fn end(&self, ctx: &mut Ctx<'_>) {
        ctx.pool.close_connection(ctx.wire, self.pool_slot);
    }
}
