//! Answers BEGIN without contacting a server. Each node gets the BEGIN later, together with its first statement.
//!
//! Drivers often send BEGIN and the first statement in one sync group, that is, without a Sync in between. If the BEGIN went
//! to the primary, that statement would have to follow it there, even if it is a read that a standby can serve. Deferring
//! also saves a round trip, and the session occupies no connection until it has a statement to run.
//!
//! The session calls `deferrable_begin` for each request, then `may_defer_begin`, and then `defer_begin`. The *write node* is
//! the node that gets the session's writes, which is normally the primary.

use super::start_transaction;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::Halt;
use base::types::NodeId;
use routing::route::OnWrite;
use sql::{BeginOptions, Isolation, Kind, ParsedQuery, READ_ONLY_SETTING, skip_to_command};
use state::config::PoolMode;

/// True if the configuration defers BEGIN, and the state of the session allows it. A session that is pinned to a connection,
/// because it has state there, must send its BEGIN, because the idle server could otherwise deliver notifications in the
/// middle of the transaction.
pub(crate) fn prefers_deferred_begin(ctx: &Ctx<'_>, core: &Core) -> bool {
    ctx.routes.defers_begin
        && ctx.routes.on_write != OnWrite::TransTransaction
        && !ctx.client.has_own_config()
        && !core.has_pin_besides_locks()
}

/// Returns the options of the query if it is a single BEGIN that the write node cannot reject.
///
/// We must not confirm a BEGIN that would fail. A standby rejects READ WRITE and SERIALIZABLE, and without a primary even the
/// write node may be a standby.
#[inline]
pub(crate) fn deferrable_begin(ctx: &mut Ctx<'_>, core: &Core, query: &ParsedQuery) -> Option<BeginOptions> {
    let Kind::Begin(mut options) = query.single()?.kind else { return None };
    if options.read_only != Some(false) && options.isolation != Some(Isolation::Serializable) {
        return Some(options);
    }
    let has_primary = ctx.view.primary.is_some() && !ctx.client.is_read_only();
    if !(has_primary && core.requests.is_all_answered() && prefers_deferred_begin(ctx, core)) {
        return None;
    }
    // lib/pq always sends READ WRITE. We drop the option if it only repeats the default, which PostgreSQL 14 and later report.
    if options.read_only == Some(false) && core.state.parameters().get(READ_ONLY_SETTING) == Some(b"off") {
        options.read_only = None;
    }
    Some(options)
}

/// True if deferring gains something for a BEGIN that has come as a simple query. Unlike a BEGIN in a sync group, such a BEGIN
/// does not tie the next statement to its node. `is_listening` is true if the session listens through a shared connection.
pub(crate) fn is_worth_deferring(
    ctx: &Ctx<'_>,
    core: &Core,
    options: BeginOptions,
    is_listening: bool,
) -> bool {
    // Deferring saves nothing if the first statement is likely to need the primary anyway, for an internal query of the
    // catalog or of a WAL position. That is expected for the first request of a session, with the query cache, if
    // `read_after_write` follows the written tables, and if the session cannot use cached routes.
    let saves_work = core.requests.request_number() > 0
        && ctx.query_cache().is_none()
        && !ctx.routes.read_after_write.follows_tables()
        && core.state.shares_routes(ctx);
    let has_no_options = options == BeginOptions::default();
    // Under a rule with `max_concurrent`, the first statement may have to wait for its turn, and must not occupy a connection
    // meanwhile. With `pgpool_quirks`, which imitates pgpool-II, such a BEGIN is never deferred.
    let may_queue = ctx.shared.rules.all().iter().any(|rule| rule.max_concurrent > 0 && !rule.only_counts);
    !ctx.routes.quirks
        && (prefers_deferred_begin(ctx, core)
            || may_queue
            || (has_no_options && (saves_work || is_listening)))
}

/// Returns the write node if the state of the session lets pgbalancer answer this BEGIN now, or `None` if a server must get
/// it. Waits for the responses to earlier requests first. After that wait, it is safe to call this again.
#[inline(never)]
pub(crate) fn may_defer_begin(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    query: &ParsedQuery,
    text: &[u8],
) -> Result<Option<NodeId>, Halt> {
    // If a server has received a part of the request, it must get the rest, too.
    if core.requests.sync_group_node().is_some() || core.requests.is_replaying() {
        return Ok(None);
    }
    core.drain_all(ctx)?;

    // A nested BEGIN needs the server's warning. With `pool_mode = statement`, `finish_request` must see the BEGIN to refuse
    // it. And a local answer must not bypass an operator's rule that blocks the statement, or a pause.
    let may_begin = core.state.transaction().is_none()
        && ctx.config.pool_mode != PoolMode::Statement
        && !core.state.rules(ctx, query, text).is_blocked()
        && !core.must_wait_to_begin(ctx);
    Ok(if may_begin { core.state.write_node(ctx) } else { None })
}

/// Opens a transaction that no server knows of yet, and returns the command tag for the client. The caller counts the
/// statement and starts the time limits.
pub(crate) fn defer_begin(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    query: &ParsedQuery,
    text: &[u8],
    options: BeginOptions,
) -> &'static str {
    core.state.note_snapshot_export(query, text);
    // Idle connections are kept in shared pools, one for each combination of settings. A session cannot change its pool
    // within a transaction, so this is the last chance to join the one for its current settings.
    core.join_shared_pool(ctx);
    start_transaction(core, ctx.shared.now, None, Some(options));
    core.requests.note_local_answer(ctx.shared.now);
    ctx.update_status(core.state.status());
    match skip_to_command(text) {
        [b's' | b'S', ..] => "START TRANSACTION",
        _ => "BEGIN",
    }
}
