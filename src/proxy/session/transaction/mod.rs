//! Begins and ends the client's transaction on all its nodes, and applies finished requests to the state of the session.

mod aborted;
mod deferred_begin;
mod effects;
mod exclusive_database;
mod modes;
mod reject;
mod start_time;

use std::time::Instant;

use crate::pool::InternalQuery;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::{Transaction, exports_snapshot, is_read};
use base::types::NodeId;
use routing::catalog::Effects;
use routing::catalog::effects::LeftState;
use routing::route::WriteKind;
use sql::{BeginOptions, Kind, Name, ParsedQuery, StateChange, Statement};

pub(super) use aborted::aborted_message;
pub(super) use deferred_begin::{
    defer_begin, deferrable_begin, is_worth_deferring, may_defer_begin, prefers_deferred_begin,
};
pub(super) use effects::apply_request;
pub(super) use exclusive_database::{
    close_blocking_connections, find_rights_query, wait_for_exclusive_database,
};
pub(super) use modes::report_earlier_reads;
pub(super) use reject::{fail_transaction, reject_message};
pub(super) use start_time::{
    begin_before_cached_read, binds_transaction_time, keep_transaction_time, must_check_bound_times,
    needs_time_of_primary,
};

/// Called when a statement of an explicit transaction is sent to `node`.
///
/// Once the transaction has moved to the write node, it will not read on a standby again. We end it there at once, because the locks
/// of its earlier reads would block the standby's replay of a TRUNCATE or DDL of this very transaction.
pub(crate) fn note_statement_in_transaction(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    write: WriteKind,
) {
    core.requests.count_idle_in_transaction(ctx);
    let has_moved = |tx: &Transaction| {
        tx.write_node() == Some(node)
            && (write >= WriteKind::NamedTables || tx.last_read_node() == Some(node))
    };
    if core.servers.links().len() > 1 && !ctx.routes.quirks && core.state.transaction().is_some_and(has_moved)
    {
        core.leave_standbys(ctx);
    }
}

/// Begins an explicit transaction. `write_node`: the node that has received its BEGIN, if any.
pub(crate) fn start_transaction(
    core: &mut Core,
    now: Instant,
    write_node: Option<NodeId>,
    options: Option<BeginOptions>,
) {
    if !core.state.gucs().is_in_transaction() {
        mark_begin(core, write_node);
    }
    core.state.open_transaction(now, write_node, options);
}

fn mark_begin(core: &mut Core, node: Option<NodeId>) {
    core.state.begin();
    if let Some(link) = node.and_then(|node| core.servers.attached_server(node)) {
        link.note_begin();
    }
}

/// Handles the end of the transaction. `node`: the one that received the client's last statements.
pub(crate) fn end_transaction(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: Option<NodeId>,
    committed: bool,
    chain: bool,
) {
    end_explicit_transaction(ctx, core, node, committed, chain);
    core.state.end(committed);
}

fn end_explicit_transaction(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: Option<NodeId>,
    committed: bool,
    chain: bool,
) {
    let Some(tx) = core.state.transaction() else { return };
    if let Some(node) = node {
        ctx.count_transaction(node, committed);
    }

    let is_rolled_back = tx.aborted().is_some_and(|aborted| aborted.is_rolled_back());
    if let Some(node) = node
        && !is_rolled_back
    {
        end_on_other_nodes(ctx, core, node, committed, chain);
    }
    core.state.close_transaction(ctx, committed);
    if let Some(link) = node.and_then(|node| core.servers.attached_server(node)) {
        link.leave_transaction(committed);
    }
}

/// Ends the transaction on the nodes other than `node`.
/// Those are nodes that have joined, and the write node if statements went to another one after a failure
/// there. With `chain` the write node begins the next transaction.
pub(crate) fn end_on_other_nodes(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    committed: bool,
    chain: bool,
) {
    let keeps_options = chain && chains_options_after_error(ctx, core, node);
    let Some(tx) = core.state.transaction() else { return };
    for link in
        core.servers.links_mut().iter_mut().filter(|link| link.node() != node && link.has_transaction(tx))
    {
        link.leave_transaction(committed);
        let text = match (committed, chain && Some(link.node()) == tx.write_node()) {
            (true, false) => "COMMIT",
            (true, true) => "COMMIT AND CHAIN",
            (false, false) => "ROLLBACK",
            (false, true) if keeps_options => "ROLLBACK AND CHAIN",
            // The transaction has not failed on this node: AND CHAIN would keep the options of BEGIN.
            (false, true) => "ROLLBACK; BEGIN",
        };
        ctx.run_internal_query(link.pool_slot(), text, InternalQuery::EndTransaction);
    }
}

/// True if AND CHAIN keeps the options of the transaction after an error on this node.
fn chains_options_after_error(ctx: &mut Ctx<'_>, core: &Core, node: NodeId) -> bool {
    core.state.has_savepoint()
        || core.servers.backend(ctx.pool, node).is_some_and(|backend| backend.chains_options_after_error())
}

/// Records that the transaction is about to be rolled back on its standbys only.
pub(crate) fn note_standby_rollback(ctx: &Ctx<'_>, core: &mut Core) {
    if core.has_snapshot_elsewhere(ctx)
        && let Some(tx) = core.state.transaction_mut()
    {
        tx.lose_snapshot();
    }
}

/// True if the query would read tables on `node` with a snapshot other than the transaction's.
pub(crate) fn would_leave_snapshot(
    ctx: &mut Ctx<'_>,
    core: &Core,
    query: &ParsedQuery,
    node: NodeId,
) -> bool {
    let is_lost = core.state.transaction().is_some_and(|tx| tx.has_lost_snapshot());
    let leaves = is_lost || (core.has_snapshot_elsewhere(ctx) && !core.has_snapshot_on(Some(node)));
    if !leaves || ctx.routes.quirks || core.state.failed_on().is_some() {
        return false;
    }
    let executed = core.state.executed_statement(&core.requests, query);
    let query = executed.as_ref().map_or(query, |executed| executed.query());
    let entry = core.state.route_entry(ctx, query);
    let mut within = query.statements.iter().take_while(|statement| !statement.kind.ends_transaction());
    within.any(|statement| may_read_tables(statement.run_statement(), &entry.effects))
}

/// True if a statement of a READ ONLY transaction may read tables other than catalogs. Writes do not count: the write node
/// rejects them with PostgreSQL's own error. Nor do functions that change settings, which must run there.
fn may_read_tables(statement: &Statement, effects: &Effects) -> bool {
    if let Kind::Declare { inner, .. } = &statement.kind {
        return may_read_tables(inner, effects);
    }
    let is_table = |name: &Name| !name.name.starts_with("pg_");
    let changes_setting =
        |state: &LeftState| matches!(state.change, StateChange::Setting(_) | StateChange::AnySetting);
    let calls_user_code = !statement.functions.is_empty()
        && (effects.user_function().is_some() || effects.hidden_node_function.is_some())
        && !effects.states.iter().any(changes_setting);
    let only_reads = is_read(&statement.kind) && !statement.modifies && !statement.row_locks;
    matches!(statement.kind, Kind::Do | Kind::Call)
        || exports_snapshot(statement)
        || (only_reads && (statement.relations.iter().any(is_table) || calls_user_code))
}

/// Returns the node on which to end a read-only transaction that the write node does not know of.
pub(crate) fn read_only_transaction_node(core: &Core, query: &ParsedQuery) -> Option<NodeId> {
    let tx = core.state.transaction().filter(|tx| tx.write_node().is_none())?;
    let (Kind::Commit { chain: false } | Kind::Rollback { chain: false }) = query.single()?.kind else {
        return None;
    };
    core.servers.links().iter().find(|link| link.has_transaction(tx)).map(|link| link.node())
}

/// Forgets the portals that CLOSE closes. CLOSE ALL must reach the other nodes, too.
pub(crate) fn note_used_cursors(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, query: &ParsedQuery) {
    for statement in &query.statements {
        match &statement.kind {
            Kind::CloseCursor(Some(name)) => {
                let name = core.state.gucs().encoding().name(name);
                core.state.prepared_mut().close_portal(&name);
            }
            Kind::CloseCursor(None) => {
                for link in
                    core.servers.links().iter().filter(|link| link.node() != node && link.in_transaction())
                {
                    ctx.run_internal_query(link.pool_slot(), "CLOSE ALL", InternalQuery::EndTransaction);
                }
            }
            _ => {}
        }
    }
}
