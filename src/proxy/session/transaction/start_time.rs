//! Gives a transaction that may write a single `now()`: the primary's time, taken no later than the first read.
//!
//! pgbalancer answers BEGIN itself, and a standby may serve the reads. If the primary got the BEGIN only with the first write,
//! `now()` would be later than the reads, and this job would never export the rows of the time in between:
//!
//! ```text
//! BEGIN; SELECT … WHERE at >= (SELECT at FROM mark); UPDATE mark SET at = now(); COMMIT
//! ```
//!
//! So the primary begins the transaction before a standby or the query cache gets a read, and it runs all statements that may
//! use the time. While the primary is unavailable, reads continue without it. Such a transaction gets the error 40001 if it
//! later uses its time.
//!
//! The code calls the primary the *write node*, because it gets the transaction's writes. A function that has to wait returns
//! a `Halt`, and is called again for the same statement afterwards, so it must be safe to repeat.

use crate::pool::{InternalQuery, OutstandingRequest};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::Attach;
use crate::session::core::state::starts_with_transaction_end;
use crate::session::halt::{Halt, WaitFor};
use crate::session::prepared::Prepared;
use base::types::NodeId;
use base::wire::backend::TxStatus;
use base::wire::sqlstate;
use routing::route;
use sql::{Kind, ParsedQuery, has_time_keyword};

/// True in a transaction that may write and has not failed.
#[inline]
pub(crate) fn needs_time_of_primary(ctx: &Ctx<'_>, core: &Core) -> bool {
    core.state.is_in_writable_transaction(&ctx.routes) && core.state.status() == TxStatus::InTransaction
}

/// True if a parameter value such as `now` must be read by the primary: for the time of its transaction, or because a standby has
/// a wrong clock.
#[inline]
pub(crate) fn must_check_bound_times(ctx: &Ctx<'_>, core: &Core) -> bool {
    needs_time_of_primary(ctx, core)
        || (ctx.shared.segment.differences.has_wrong_clock()
            && ctx.view.primary.is_some()
            && !core.has_snapshot_elsewhere(ctx))
}

/// Called for a statement that has been routed to `node`, in a transaction that `needs_time_of_primary`. If `node` is a
/// standby, the statement waits until the write node has begun the transaction. `is_plain` is true if the statement's route
/// came from the route cache. Safe to repeat.
pub(crate) fn keep_transaction_time(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    is_plain: bool,
    query: &ParsedQuery,
) -> Result<(), Halt> {
    // A text that first ends the transaction uses the time of the next one.
    if has_missed_begin(core)
        && !starts_with_transaction_end(query)
        && core.facts_of(ctx, is_plain, query).effects.uses_time
    {
        return Err(late_time_error());
    }

    // The write node gets the BEGIN with the statement anyway. And `SELECT 1` reads no rows that could be too old.
    let write_node = core.state.write_node(ctx);
    if write_node == Some(node)
        || has_begun_on_write_node(ctx, core)
        || core.facts_of(ctx, is_plain, query).effects.is_constant()
    {
        return Ok(());
    }

    // If the write node is unavailable, the read runs anyway. Only a later statement that uses the time fails.
    let has_begun = match write_node.filter(|node| core.servers.is_node_responsive(ctx, *node)) {
        Some(node) => begin_on_write_node(ctx, core, node)?,
        None => false,
    };
    if let Some(tx) = core.state.transaction_mut()
        && !has_begun
    {
        tx.note_missed_begin();
    }
    Ok(())
}

/// Called before the query cache answers a read. Begins the transaction on the write node if its time will come from there.
/// Returns false if a server must run the read instead of the cache. Safe to repeat.
pub(crate) fn begin_before_cached_read(ctx: &mut Ctx<'_>, core: &mut Core) -> Result<bool, Halt> {
    if core.state.transaction().is_none() || has_begun_on_write_node(ctx, core) {
        return Ok(true);
    }
    let has_standby = ctx.config.load_balance_mode
        && route::candidates(&ctx.view, &ctx.routes, &|node| !node.is_primary).next().is_some();
    if has_standby && !needs_time_of_primary(ctx, core) {
        // A read-only transaction gets its time from the node of its first read, so a server must run that read.
        return Ok(ctx.routes.quirks || core.has_open_transaction());
    }
    match core.state.write_node(ctx) {
        Some(node) => begin_on_write_node(ctx, core, node),
        None => Ok(false),
    }
}

/// True if a read must run on the write node because of a parameter value. The input strings `now`, `today` and so on stand for
/// the start of the transaction, too ("Special Values" in PostgreSQL's manual on date/time input). `bind` is the body of the
/// Bind message, as far as it has arrived.
pub(crate) fn binds_transaction_time(
    ctx: &Ctx<'_>,
    core: &Core,
    prepared: &Prepared,
    bind: &[u8],
) -> Result<bool, Halt> {
    if !must_check_bound_times(ctx, core) {
        return Ok(false);
    }
    if has_missed_begin(core) && has_time_keyword(bind) {
        return Err(late_time_error());
    }
    let is_select = prepared.query().single().is_some_and(|it| it.kind == Kind::Select);
    Ok(is_select && prepared.can_be_copied(true) && has_time_keyword(bind))
}

/// True if the transaction has read on a standby while the write node could not begin it.
fn has_missed_begin(core: &Core) -> bool {
    core.state.transaction().is_some_and(|tx| tx.has_missed_begin())
}

/// Returns the error for a statement that would get a later time than the reads of its transaction.
fn late_time_error() -> Halt {
    let text = "could not serialize access: the transaction has read while the primary was unavailable, and this \
                statement may use its start time; retry the transaction";
    Halt::reject(sqlstate::SERIALIZATION_FAILURE, text)
}

/// True if the write node has confirmed the BEGIN. Having sent it is not enough, because the server takes the time only when
/// it runs the BEGIN.
fn has_begun_on_write_node(ctx: &mut Ctx<'_>, core: &Core) -> bool {
    let node = core.state.transaction().and_then(|tx| tx.write_node());
    node.and_then(|node| core.servers.backend(ctx.pool, node))
        .is_some_and(|backend| backend.outstanding.is_empty())
}

/// Lets the statement wait until the write node has begun the transaction. Returns false if that node accepts no connection.
fn begin_on_write_node(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId) -> Result<bool, Halt> {
    if core.state.transaction().is_some_and(|tx| tx.write_node().is_none()) {
        // A session must not wait for a connection while another node has extended-protocol messages of it that no Sync has
        // ended.
        core.drain_all(ctx)?;
    }
    match core.attach_node(ctx, node) {
        Attach::Wait(reason) => Err(reason.into()),
        Attach::Ready(slot)
            if ctx.pool.peek(slot).is_some_and(|it| it.outstanding.contains(&OutstandingRequest::Begin)) =>
        {
            // Taking the connection has queued a BEGIN that expects a statement to follow. None follows here, so a Sync
            // requests the response.
            core.servers.send_own(ctx, node, |backend, out| {
                backend.put_hidden_sync(out, InternalQuery::Settings);
            });
            Err(WaitFor::InternalQuery.into())
        }
        Attach::Ready(_) => Ok(true),
        // A primary at its connection limit is still available, so wait instead of risking a 40001 later.
        Attach::Failed if ctx.pool.is_at_limit(node, ctx.client.key()) => Err(core.wait_for_node(ctx, node)),
        Attach::Failed => Ok(false),
    }
}
