//! Lets reads wait on a standby until it has replayed the commits that they must see (PostgreSQL 19).
//!
//! WAIT FOR LSN is sent in the same message as a simple query, or together with a complete batch, in the same
//! implicit transaction. If the standby does not catch up in time, the server skips the read, and it is
//! retried on the primary.

use super::links::Servers;
use crate::cache::Batch;
use crate::catalog::relcache::wait_for_lsn_sql;
use crate::pool::OutstandingRequest;
use crate::route::ReadAfterWrite;
use crate::session::Session;
use crate::session::context::Ctx;
use crate::session::failover::ReadOnlyError;
use crate::session::state::WriteTracker;
use crate::types::NodeId;
use crate::wire::backend::ErrorFields;
use crate::wire::frontend;

/// Limits the time that a read waits for a standby.
const WAIT_OPTIONS: &str = "TIMEOUT '50ms'";
/// As above, for a wait in a message of its own, which returns `timeout` instead of an error.
pub(crate) const SEPARATE_WAIT_OPTIONS: &str = "TIMEOUT '50ms', NO_THROW";
/// Follows the wait. A transaction notices changed functions and types only at its start, and when it locks a table
/// (`findings/old_function_after_wait_for_lsn.sh`).
const REFRESH_DEFINITIONS: &str = "LOCK pg_catalog.pg_am IN ACCESS SHARE MODE";
/// Replication delay in microseconds from which on reads go to the primary without waiting.
const MAX_DELAY: u64 = 10_000;
/// Maximum length of a request that waits. Longer ones might not fit into the replay buffer.
const MAX_REQUEST: usize = 32 * 1024;

/// Wait for a WAL position ahead of the client's next request.
#[derive(Debug, Default)]
pub(crate) struct LsnWait {
    /// The request is complete and short, so that it can be retried on another node.
    can_retry_request: bool,
    /// Position that the standby must have replayed.
    needed: Option<u64>,
    /// Number after the last request with a WAIT FOR LSN in its text, which shifts error positions.
    request_with_prefix: u64,
}

impl WriteTracker {
    /// Lets the next request wait, if its length permits a retry.
    pub(crate) fn allow_query_to_wait(&mut self, length: usize) {
        self.lsn_wait.can_retry_request = length <= MAX_REQUEST;
    }

    /// True if the planned request must wait on its standby.
    pub(crate) fn has_planned_wait(&self) -> bool {
        self.lsn_wait.needed.is_some()
    }

    /// Discards an unused wait; returns whether the request that is being routed may wait.
    pub(crate) fn begin_lsn_wait(&mut self) -> bool {
        self.lsn_wait.needed = None;
        std::mem::take(&mut self.lsn_wait.can_retry_request)
    }
}

impl Servers {
    /// True if the standby supports WAIT FOR LSN and has not been far behind recently.
    pub(crate) fn can_wait_for_lsn(&self, ctx: &mut Ctx<'_>, node: NodeId) -> bool {
        let shared = &*ctx.shared;
        let mut nodes = shared.view.nodes.iter();
        let delay = nodes.find(|known| known.id == node).and_then(|known| known.lag_micros);
        delay.is_none_or(|delay| delay < MAX_DELAY)
            && !shared.observed.lagging_standbys.has_timed_out(node, shared.now)
            && shared.segment.follows_primary(node)
            && self.backend(ctx, node).is_some_and(|backend| backend.can_wait_for_lsn())
    }

    /// Records that the standby has replayed the position of the wait.
    pub(crate) fn on_lsn_replayed(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        let Some(backend) = self.backend(ctx, node) else { return };
        if let Some(OutstandingRequest::WaitForLsn(lsn)) = backend.outstanding.pop_front() {
            ctx.shared.segment.note_replayed(node, lsn);
        }
    }
}

impl Session {
    /// Lets the next batch wait, if `rest` has all its messages.
    pub(crate) fn allow_batch_to_wait(&mut self, ctx: &Ctx<'_>, rest: &[u8]) {
        self.writes.lsn_wait.can_retry_request = ctx.routes.read_after_write != ReadAfterWrite::Off
            && self.requests.is_all_answered()
            && Batch::read(rest).is_some_and(|batch| batch.length <= MAX_REQUEST);
    }

    /// Makes the request wait for `lsn` on the standby; returns false if that is not possible.
    pub(crate) fn plan_lsn_wait(&mut self, ctx: &mut Ctx<'_>, node: NodeId, lsn: u64) -> bool {
        let is_idle = self.requests.is_all_answered()
            && self.servers.backend(ctx, node).is_some_and(|backend| backend.outstanding.is_empty());
        // The position for a move is not all that the read needs.
        let may_wait = is_idle && !self.writes.has_turn && self.servers.can_wait_for_lsn(ctx, node);
        self.writes.lsn_wait.needed = may_wait.then_some(lsn);
        may_wait
    }

    /// Returns the position that the simple query must wait for, and expects the response to the wait.
    pub(crate) fn take_query_wait(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Option<u64> {
        let lsn = self.writes.lsn_wait.needed.take()?;
        let outstanding = &mut self.servers.backend(ctx, node)?.outstanding;
        outstanding.extend(wait_statements(lsn).map(|_| OutstandingRequest::WaitForLsn(lsn)));
        Some(lsn)
    }

    /// Sends a simple query that waits first. The replay buffer gets the client's message `whole`.
    pub(crate) fn send_waiting_query(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        lsn: u64,
        text: &[u8],
        whole: &[u8],
    ) {
        self.writes.lsn_wait.request_with_prefix = self.requests.request_number() + 1;
        self.requests.note_sent(whole);
        let mut waiting = wait_statements(lsn).join("; ").into_bytes();
        waiting.extend_from_slice(b"; ");
        waiting.extend_from_slice(text);
        let mut out = Vec::new();
        frontend::put_query(&mut out, &waiting);
        if let Some(backend) = self.servers.backend(ctx, node) {
            let conn = backend.conn;
            ctx.wire.send(conn, &out);
        }
    }

    /// Sends the planned wait ahead of the messages of a batch.
    pub(crate) fn send_batch_wait(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        let Some(lsn) = self.writes.lsn_wait.needed.take() else { return };
        let Some(backend) = self.servers.backend(ctx, node) else { return };
        let (mut out, conn) = (Vec::new(), backend.conn);
        for text in wait_statements(lsn) {
            backend.put_without_sync(&mut out, text.as_bytes(), OutstandingRequest::WaitForLsn(lsn));
        }
        ctx.wire.send(conn, &out);
    }

    /// True if a request waits, or must be retried after its wait: no other one can follow yet.
    pub(crate) fn is_waiting_for_lsn(&self, ctx: &Ctx<'_>) -> bool {
        let is_waiting = |slot| ctx.pool.peek(slot).is_some_and(|backend| backend.is_waiting_for_lsn());
        self.failover.read_only_error.is_some()
            || self.servers.links.iter().any(|link| is_waiting(link.pool_slot))
    }

    /// Prepares a retry after a failed wait; returns false if it is not possible.
    pub(crate) fn retry_after_lsn_wait(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> bool {
        let now = ctx.shared.now;
        ctx.shared.observed.lagging_standbys.add_timed_out(node, now);
        self.repeat_request(node)
    }

    /// Repeats a query without the wait if the error has a position, which counts from the start of the text.
    pub(crate) fn retry_with_position(&mut self, node: NodeId, fields: &ErrorFields<'_>) -> bool {
        fields.position.is_some()
            && self.writes.lsn_wait.request_with_prefix == self.requests.request_number()
            && self.repeat_request(node)
    }

    fn repeat_request(&mut self, node: NodeId) -> bool {
        let can_retry = self.requests.can_retry_request();
        if can_retry {
            self.failover.read_only_error = Some(Box::new(ReadOnlyError::Repeat(node)));
        }
        can_retry
    }
}

/// Returns the statements that precede a read.
fn wait_statements(lsn: u64) -> [String; 2] {
    [wait_for_lsn_sql(lsn, WAIT_OPTIONS), REFRESH_DEFINITIONS.to_owned()]
}

/// True if the standby could not wait, or not long enough. Otherwise the client has cancelled the request.
pub(crate) fn is_failed_wait(fields: &ErrorFields<'_>) -> bool {
    !fields.is_fatal() && (fields.routine == Some(b"ExecWaitStmt") || fields.code != b"57014")
}
