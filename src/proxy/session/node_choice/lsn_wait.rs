//! Lets reads wait on a standby until it has replayed the commits that they must see (PostgreSQL 19).
//!
//! WAIT FOR LSN is sent in the same message as a simple query, or together with a complete sync group, in the same
//! implicit transaction. If the standby does not catch up in time, the server skips the read, and it is
//! retried on the primary.

use std::num::NonZeroU64;

use super::NodeChooser;
use crate::pool::OutstandingRequest;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::servers::Servers;
use base::types::NodeId;
use base::wire::backend::ErrorFields;
use base::wire::single_execution::SingleExecution;
use base::wire::{frame, frontend, sqlstate};
use routing::catalog::question::wait_for_lsn_sql;
use routing::route::ReadAfterWrite;

/// Limits the time that a read waits for a standby.
const WAIT_OPTIONS: &str = "TIMEOUT '50ms'";
/// Runs after the wait, so that the read sees DDL that was replayed meanwhile. A transaction notices changed functions and
/// types only at its start, and when it locks a table (`findings/old_function_after_wait_for_lsn.sh`).
const REFRESH_DEFINITIONS: &str = "LOCK pg_catalog.pg_am IN ACCESS SHARE MODE";
/// Maximum length of a request that waits. Longer ones might not fit into the replay buffer.
const MAX_REQUEST: usize = 32 * 1024;

/// Wait for a WAL position ahead of the client's next request.
#[derive(Debug, Default)]
pub(crate) struct LsnWait {
    /// The request is complete and short, so that it can be retried on another node.
    can_retry_request: bool,
    /// Position that the standby must have replayed.
    needed: Option<NonZeroU64>,
    /// Number after the last request with a WAIT FOR LSN in its text, which shifts error positions.
    request_with_prefix: u64,
}

impl NodeChooser {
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

    /// Lets the next sync group wait, if `rest` has all its messages.
    pub(crate) fn allow_sync_group_to_wait(&mut self, ctx: &Ctx<'_>, requests: &Requests, rest: &[u8]) {
        self.lsn_wait.can_retry_request = ctx.routes.read_after_write != ReadAfterWrite::Off
            && requests.is_all_answered()
            && SingleExecution::read_with_row_limit(rest)
                .or_else(|| SingleExecution::read_described(rest))
                .is_some_and(|execution| execution.length <= MAX_REQUEST);
    }

    /// Makes the request wait for `lsn` on the standby; returns false if that is not possible.
    pub(crate) fn plan_lsn_wait(&mut self, ctx: &mut Ctx<'_>, core: &Core, node: NodeId, lsn: u64) -> bool {
        let is_idle = core.requests.is_all_answered()
            && core.servers.backend(ctx.pool, node).is_some_and(|backend| backend.outstanding.is_empty());
        // A read with WAIT FOR LSN is not checked again, and the position for a move may be lower than `read_after_write`
        // demands.
        let may_wait = is_idle && !self.positions.has_turn && core.servers.can_wait_for_lsn(ctx, node);
        self.lsn_wait.needed = if may_wait { NonZeroU64::new(lsn) } else { None };
        may_wait
    }

    /// Sends a simple query, with the planned wait at the start of its text. The replay buffer gets the client's message.
    #[inline(always)]
    pub(crate) fn send_query(&mut self, ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, message: &[u8]) {
        let Some(lsn) = self.lsn_wait.needed.take().map(NonZeroU64::get) else {
            return core.forward(ctx, node, message, OutstandingRequest::Query);
        };
        self.lsn_wait.request_with_prefix = core.requests.request_number() + 1;
        core.requests.note_sent(message);
        let waits = wait_statements(lsn);
        let text = frontend::query(frame::body(message)).unwrap_or_default();
        let mut out = Vec::new();
        frontend::put_query(&mut out, &[waits.join("; ").as_bytes(), b"; ", text].concat());
        // Each added statement has its own CommandComplete, which the client must not get.
        let entries =
            waits.iter().map(|_| OutstandingRequest::WaitForLsn(lsn)).chain([OutstandingRequest::Query]);
        core.servers.connection(ctx.pool, node).send(ctx.wire, &out, entries);
    }

    /// Sends the planned wait ahead of the messages of a sync group.
    pub(crate) fn send_sync_group_wait(&mut self, ctx: &mut Ctx<'_>, servers: &Servers, node: NodeId) {
        let Some(lsn) = self.lsn_wait.needed.take().map(NonZeroU64::get) else { return };
        servers.send_own(ctx, node, |backend, out| {
            for text in wait_statements(lsn) {
                backend.put_without_sync(out, text.as_bytes(), OutstandingRequest::WaitForLsn(lsn));
            }
        });
    }

    /// True if the text of the last request begins with a wait.
    pub(crate) fn has_wait_prefix(&self, requests: &Requests) -> bool {
        self.lsn_wait.request_with_prefix == requests.request_number()
    }
}

/// Returns the statements that precede a read.
fn wait_statements(lsn: u64) -> [String; 2] {
    [wait_for_lsn_sql(lsn, WAIT_OPTIONS), REFRESH_DEFINITIONS.to_owned()]
}

/// True if the standby could not wait, or not long enough. Otherwise the client has cancelled the request.
pub(crate) fn is_failed_wait(fields: &ErrorFields<'_>) -> bool {
    // Only the routine tells a timeout of WAIT FOR LSN from a cancel request.
    !fields.is_fatal()
        && (fields.routine == Some(b"ExecWaitStmt") || fields.sqlstate() != sqlstate::QUERY_CANCELED)
}
