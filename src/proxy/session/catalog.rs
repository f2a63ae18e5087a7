//! Runs internal queries about the session and its nodes on the session's own connection, usually on the primary. Only this
//! session waits.

use crate::pool::InternalQuery;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::{Attach, Servers};
use crate::session::core::state::Pin;
use crate::session::halt::{Halt, WaitFor};
use base::log;
use base::types::{NodeId, PoolSlot};
use base::wire::backend::{self, TxStatus};
use base::wire::sqlstate;
use routing::catalog::found_state::SAVE_JIT;
use routing::catalog::info_query;
use routing::route::InfoQuery;
use sql::Name;
use state::shm::PinCause;

/// Savepoint around a catalog query. Names of savepoints are nested, so the client may use it, too.
const SAVEPOINT: &str = "pgbalancer_catalog";
/// Precedes queries of catalog tables. With planner settings such as `enable_seqscan = off` their estimated cost is so
/// high that the server would compile each of them for a second.
const WITHOUT_JIT: &str = "SET LOCAL jit = off; ";

/// The result of an internal query that another part of the session has requested.
pub(crate) enum CatalogAnswer {
    /// The columns of a table, in this catalog epoch.
    Columns(Name, String, u64),
    /// With the catalog epoch, or the number of commits, before the query. Empty if the query has failed.
    Value(InfoQuery, Vec<u8>, u64),
}

/// True if the result depends on the settings or the role of the session.
fn depends_on_session_state(info_query: &InfoQuery) -> bool {
    matches!(
        info_query,
        InfoQuery::Settings(_)
            | InfoQuery::Columns(_)
            | InfoQuery::OwnSequences(_)
            | InfoQuery::SequenceValues(_)
            | InfoQuery::DatabaseRights(_)
            | InfoQuery::SignalRights { .. }
    )
}

/// True if the query reads tables.
fn reads_tables(info_query: &InfoQuery) -> bool {
    match info_query {
        InfoQuery::Temporary
        | InfoQuery::Columns(_)
        | InfoQuery::OwnSequences(_)
        | InfoQuery::SequenceValues(_)
        | InfoQuery::DatabaseRights(_)
        | InfoQuery::FunctionVersions(..)
        | InfoQuery::SignalRights { .. } => true,
        InfoQuery::SessionState(_, requested) => requested.with_objects || requested.with_settings,
        InfoQuery::InsertLsn
        | InfoQuery::ReplayLsn(..)
        | InfoQuery::InRecovery(_)
        | InfoQuery::Settings(_) => false,
    }
}

/// Sends a catalog query and lets the message wait; rejects it if no node can answer.
pub(crate) fn query_catalog(ctx: &mut Ctx<'_>, core: &mut Core, info_query: InfoQuery) -> Halt {
    if core.servers.catalog_query().is_some() {
        return WaitFor::InternalQuery.into();
    }
    if core.requests.outstanding() > 0 {
        return WaitFor::Responses.into();
    }
    let Some(node) = catalog_node(ctx, core, &info_query) else {
        return core.wait_for_any_node(ctx);
    };
    if let Some(group_node) = core.requests.sync_group_node() {
        // A simple query is not possible within a sync group.
        core.end_sync_group(ctx, group_node);
        return WaitFor::Responses.into();
    }
    let attached = if depends_on_session_state(&info_query) {
        core.attach_node(ctx, node)
    } else {
        core.attach_for_catalog(ctx, node)
    };
    let slot = match attached {
        Attach::Ready(slot) => slot,
        Attach::Wait(reason) => return reason.into(),
        Attach::Failed if Some(node) == ctx.view.default_node() => {
            return core.wait_for_node(ctx, node);
        }
        Attach::Failed => {
            core.servers.avoid_node(ctx, node);
            if let InfoQuery::ReplayLsn(..) | InfoQuery::InRecovery(_) = info_query {
                // No other node can answer: route the statement again.
                return core.wait_for_node(ctx, node);
            }
            return query_catalog(ctx, core, info_query);
        }
    };
    let in_transaction = is_transaction_open_on(ctx, core, node);
    send_catalog_query(ctx, &mut core.servers, slot, info_query, in_transaction);
    WaitFor::InternalQuery.into()
}

/// Sends a catalog query on the session's connection in this pool slot.
pub(crate) fn send_catalog_query(
    ctx: &mut Ctx<'_>,
    servers: &mut Servers,
    slot: PoolSlot,
    info_query: InfoQuery,
    in_transaction: bool,
) {
    let sql = info_query::info_query_sql(&info_query);
    let description = info_query::describe_info_query(&info_query);
    let sql =
        if reads_tables(&info_query) && !info_query.is_kept() { format!("{WITHOUT_JIT}{sql}") } else { sql };
    let sql = match &info_query {
        InfoQuery::SessionState(_, requested) if requested.with_settings => format!("{SAVE_JIT}{sql}"),
        _ => sql,
    };
    // Read before the query is sent: the answer may lack later changes.
    let state = match info_query {
        InfoQuery::InsertLsn => ctx.shared.segment.commit_log.next_commit_number(),
        _ => ctx.catalog_epoch(),
    };
    // Any query can fail, for example if the server refuses its functions, and that must not abort the client's transaction. The
    // savepoint also releases the locks on catalog tables, which the transaction would keep until its end.
    let has_savepoint = in_transaction && ctx.pool.held(slot).tx != TxStatus::Failed;
    if info_query.is_kept() {
        if has_savepoint {
            ctx.run_internal_query(slot, &format!("SAVEPOINT {SAVEPOINT}"), InternalQuery::Savepoint);
        }
        ctx.run_kept_query(slot, &sql, &description);
    } else {
        let sql = if has_savepoint { format!("SAVEPOINT {SAVEPOINT}; {sql}") } else { sql };
        ctx.run_described_query(slot, sql.as_bytes(), &description, InternalQuery::CatalogQuery);
    }
    if has_savepoint {
        // A query of its own also runs if the catalog query fails.
        let end = format!("ROLLBACK TO {SAVEPOINT}; RELEASE {SAVEPOINT}");
        ctx.run_internal_query(slot, &end, InternalQuery::Savepoint);
    }
    servers.begin_catalog_query(slot, (info_query, state));
}

/// True if the node runs a transaction of the session.
fn is_transaction_open_on(ctx: &Ctx<'_>, core: &Core, node: NodeId) -> bool {
    let Some(link) = core.servers.links().iter().find(|link| link.node() == node) else { return false };
    match core.state.transaction() {
        Some(tx) => link.has_transaction(tx),
        None => {
            ctx.routes.mode.replicates()
                && ctx
                    .pool
                    .peek(link.pool_slot())
                    .is_some_and(|backend| backend.tx == TxStatus::InTransaction)
        }
    }
}

/// Returns the node to query. Objects that the session has just created exist on the write node only.
fn catalog_node(ctx: &Ctx<'_>, core: &Core, info_query: &InfoQuery) -> Option<NodeId> {
    if let InfoQuery::ReplayLsn(node, _) | InfoQuery::InRecovery(node) = info_query {
        return Some(*node);
    }

    // Without a primary, any other node has the same catalog.
    core.state.write_node(ctx).or_else(|| {
        let mut nodes = ctx.view.nodes.iter().map(|node| node.id);
        nodes.find(|node| core.servers.is_node_responsive(ctx, *node))
    })
}

/// Handles the result of a catalog query. If the query failed, the safe answer is used: otherwise it would be
/// repeated forever.
pub(crate) fn on_catalog_result(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    slot: PoolSlot,
    error: Option<&[u8]>,
) -> Option<CatalogAnswer> {
    let answer = ctx.pool.held(slot).results.catalog_result.take();
    let (info_query, epoch) = core.servers.end_catalog_query()?;
    ctx.pool.count_own_queries(info_query.purpose(), 1);
    if let (InfoQuery::FunctionVersions(..), Some(error)) = (&info_query, error) {
        ctx.pool.held(slot).results.hides_functions |=
            backend::error(error).is_ok_and(|it| it.sqlstate() == sqlstate::INSUFFICIENT_PRIVILEGE);
    }
    if error.is_some() && info_query.is_kept() {
        // The query is repeated.
        ctx.pool.held(slot).remove_own_statement(&info_query::info_query_sql(&info_query));
    } else if let Some(error) = error {
        let error = backend::error(error).unwrap_or_default();
        let text = format!("could not query the catalog, sending the statement to the primary: {error}");
        let during = "while searching system catalog, When relcache is missed";
        log::Line::new(log::Level::Log, text).context(during).emit();
    }
    let value = answer.as_deref().unwrap_or_default();
    if value.is_empty() && info_query == InfoQuery::Temporary {
        // Reads must not miss a temporary table.
        core.state.add_pin(
            core.state
                .write_node(ctx)
                .map(|node| Pin::new(PinCause::UnknownState, node, "failed catalog query")),
        );
    }

    match &info_query {
        InfoQuery::Temporary => {
            core.state.temp_tables_mut().set(info_query::temporary(value).unwrap_or_default())
        }
        InfoQuery::DatabaseRights(actions) => {
            core.state.prepared_mut().set_database_rights(actions.clone(), value)
        }
        InfoQuery::Columns(name) => {
            let text = core.state.gucs().encoding().of_text(value).decode(value).unwrap_or("invalid".into());
            return Some(CatalogAnswer::Columns(name.clone(), text.into_owned(), epoch));
        }

        _ => return Some(CatalogAnswer::Value(info_query, value.to_vec(), epoch)),
    }
    None
}
