//! Queries pg_catalog over the session's own connection, usually to the primary. Only this session waits.

use std::borrow::Cow;
use std::rc::Rc;

use crate::catalog::left_state::{LeftStates, SEPARATOR};
use crate::catalog::relcache::{self, LongAnswer};
use crate::config::RelcacheQueryTarget;
use crate::log;
use crate::parser::Task;
use crate::pool::InternalQuery;
use crate::route::Question;
use crate::session::client::Ctx;
use crate::session::halt::{Halt, WaitFor};
use crate::session::requests::Requests;
use crate::session::servers::{Attach, Servers};
use crate::session::state::{Pin, ServerState};
use crate::shm::PinCause;
use crate::sql::Name;
use crate::types::{NodeId, PoolSlot};
use crate::wire::backend::{self, TxStatus};

/// Savepoint around a catalog query. Names of savepoints are nested, so the client may use it, too.
const SAVEPOINT: &str = "pgbalancer_catalog";
/// Precedes queries of catalog tables. With planner settings such as `enable_seqscan = off` their estimated cost is so
/// high that the server would compile each of them for a second.
const WITHOUT_JIT: &str = "SET LOCAL jit = off; ";
/// Options of a WAIT FOR LSN in a message of its own, which returns `timeout` instead of an error.
pub(crate) const SEPARATE_WAIT_OPTIONS: &str = "TIMEOUT '50ms', NO_THROW";

/// An answer that concerns other parts of the session than the relation cache.
pub(crate) enum CatalogAnswer {
    /// The state that a function or a relation may leave.
    LeftStates(Question, Rc<LeftStates>),
    /// The columns of a table, in this catalog epoch.
    Columns(Name, String, u64),
    /// With the catalog epoch, or the number of commits, before the question. Empty if the query has failed.
    Value(Question, Vec<u8>, u64),
}

/// True if the result depends on the settings or the role of the session.
fn depends_on_session_state(question: &Question) -> bool {
    matches!(question, Question::Settings(_) | Question::Columns(_))
}

/// True if the query reads tables, and so locks them until the end of the transaction.
fn reads_tables(question: &Question) -> bool {
    match question {
        Question::Function(_)
        | Question::Relation(_)
        | Question::Temporary
        | Question::Columns(_)
        | Question::SessionState { .. } => true,
        Question::InsertLsn | Question::ReplayLsn(..) | Question::InRecovery(_) | Question::Settings(_) => {
            false
        }
    }
}

/// Replaces the properties in an answer that cannot be decoded. The code after them is in ASCII.
fn without_properties(answer: &[u8]) -> Cow<'_, str> {
    let code = answer.rsplit(|byte| char::from(*byte) == SEPARATOR).next().unwrap_or_default();
    format!("invalid{SEPARATOR}{}", String::from_utf8_lossy(code)).into()
}

/// Sends a catalog query and lets the message wait; rejects it if no node can answer.
pub(crate) fn query_catalog(
    ctx: &mut Ctx<'_>,
    requests: &mut Requests,
    state: &mut ServerState,
    servers: &mut Servers,
    question: Question,
    balance_node: Option<NodeId>,
) -> Halt {
    if servers.catalog_query().is_some() {
        return WaitFor::InternalQuery.into();
    }
    if requests.outstanding() > 0 {
        return WaitFor::Responses.into();
    }
    let Some(node) = catalog_node(ctx, state, servers, &question, balance_node) else {
        return servers.wait_for_any_node(ctx, requests);
    };
    if let Some(batch) = requests.batch_node() {
        // A simple query is not possible within a batch.
        servers.end_batch(ctx, requests, batch);
        return WaitFor::Responses.into();
    }
    let attached = match depends_on_session_state(&question) {
        true => servers.attach_node(ctx, requests, state, node),
        false => servers.attach_for_catalog(ctx, requests, state, node),
    };
    let slot = match attached {
        Attach::Ready(slot) => slot,
        Attach::Wait(reason) => return reason.into(),
        Attach::Failed if Some(node) == ctx.view.default_node() => {
            return servers.wait_for_node(ctx, requests, node);
        }
        Attach::Failed => {
            servers.avoid_node(ctx, node);
            if let Question::ReplayLsn(..) | Question::InRecovery(_) = question {
                // No other node can answer: route the statement again.
                return servers.wait_for_node(ctx, requests, node);
            }
            return query_catalog(ctx, requests, state, servers, question, balance_node);
        }
    };
    let in_transaction = is_transaction_open_on(ctx, state, servers, node);
    send_catalog_query(ctx, servers, node, slot, question, in_transaction);
    WaitFor::InternalQuery.into()
}

/// Sends a catalog query on the session's connection in this pool slot.
pub(crate) fn send_catalog_query(
    ctx: &mut Ctx<'_>,
    servers: &mut Servers,
    node: NodeId,
    slot: PoolSlot,
    question: Question,
    in_transaction: bool,
) {
    let (sql, description) = match &question {
        Question::ReplayLsn(_, lsn) if servers.can_wait_for_lsn(ctx, node) => {
            let sql = relcache::wait_for_lsn_sql(*lsn, SEPARATE_WAIT_OPTIONS);
            (sql.clone(), sql)
        }

        _ => (ctx.shared.relations.question_sql(&question), relcache::describe_question(&question)),
    };
    let sql = if reads_tables(&question) { format!("{WITHOUT_JIT}{sql}") } else { sql };
    // Read before the query is sent: the answer may lack later changes.
    let state = match question {
        Question::InsertLsn => ctx.shared.segment.next_commit_number(),
        _ => ctx.shared.relations.epoch(ctx.client.key().dbname()),
    };
    if reads_tables(&question) && in_transaction {
        // Releases the locks on catalog tables, which the client's transaction would keep until its end.
        // The end is a query of its own, so that it also runs if the catalog query fails.
        let sql = format!("SAVEPOINT {SAVEPOINT}; {sql}");
        ctx.run_described_query(slot, &sql, &description, InternalQuery::CatalogQuery);
        let end = format!("ROLLBACK TO {SAVEPOINT}; RELEASE {SAVEPOINT}");
        ctx.run_internal_query(slot, &end, InternalQuery::EndSavepoint);
    } else {
        ctx.run_described_query(slot, &sql, &description, InternalQuery::CatalogQuery);
    }
    servers.begin_catalog_query((question, state, None));
}

/// True if the node runs a transaction of the session.
fn is_transaction_open_on(ctx: &Ctx<'_>, state: &ServerState, servers: &Servers, node: NodeId) -> bool {
    let Some(link) = servers.links().iter().find(|link| link.node() == node) else { return false };
    match state.transaction() {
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
fn catalog_node(
    ctx: &Ctx<'_>,
    state: &ServerState,
    servers: &Servers,
    question: &Question,
    balance_node: Option<NodeId>,
) -> Option<NodeId> {
    if let Question::ReplayLsn(node, _) | Question::InRecovery(node) = question {
        return Some(*node);
    }
    let load_balance_node = balance_node
        .filter(|_| ctx.config.relcache_query_target == RelcacheQueryTarget::LoadBalanceNode)
        .filter(|_| {
            !matches!(question, Question::Temporary | Question::InsertLsn | Question::Settings(_))
                && !state.has_private_catalog()
        })
        .filter(|node| servers.is_node_responsive(ctx, *node));
    // Only the primary has temporary objects.
    let may_use_standby =
        matches!(question, Question::Function(_) | Question::Relation(_)) && state.is_default_state(ctx);
    let is_skipped = |node: &NodeId| may_use_standby && ctx.view.is_suspect(*node);
    let preferred_node = load_balance_node
        .or(state.transaction().and_then(|tx| tx.write_node()))
        .or(ctx.view.default_node().filter(|node| !is_skipped(node)));
    // Without a primary, any other node has the same catalog.
    preferred_node.or_else(|| {
        let mut nodes = ctx.view.nodes.iter().map(|node| node.id);
        nodes.find(|node| servers.is_node_responsive(ctx, *node)).or(ctx.view.default_node())
    })
}

/// Handles the result of a catalog query. If the query failed, the safe answer is cached: otherwise it would be
/// repeated forever.
pub(crate) fn on_catalog_result(
    ctx: &mut Ctx<'_>,
    state: &mut ServerState,
    servers: &mut Servers,
    slot: PoolSlot,
    error: Option<&[u8]>,
) -> Option<CatalogAnswer> {
    let answer = ctx.pool.get(slot)?.results.catalog_result.take();
    let (question, epoch, _) = servers.end_catalog_query()?;
    if let Some(error) = error {
        let error = backend::error(error).unwrap_or_default();
        let text = format!("could not query the catalog, sending the statement to the primary: {error}");
        let during = "while searching system catalog, When relcache is missed";
        log::Line::new(log::Level::Log, text).context(during).emit();
    }
    let value = answer.as_deref().unwrap_or_default();
    if value.is_empty() && question == Question::Temporary {
        // Reads must not miss a temporary table.
        state.add_pin(
            state.write_node(ctx).map(|node| Pin::new(PinCause::UnknownState, node, "failed catalog query")),
        );
    }
    // Definitions of views are in the encoding of the client.
    let encoding = state.gucs().encoding();
    let text = encoding.of_text(value).decode(value).unwrap_or_else(|| without_properties(value));
    match &question {
        Question::Temporary => state.temp_tables_mut().set(relcache::temporary(value).unwrap_or_default()),
        Question::Columns(name) => {
            return Some(CatalogAnswer::Columns(name.clone(), text.into_owned(), epoch));
        }
        Question::Function(_) | Question::Relation(_) if LongAnswer::is_long(&text) => {
            let job = ctx.start_parser_job(Task::Catalog, text.as_bytes());
            servers.begin_catalog_query((question, epoch, Some(job)));
        }
        Question::Function(_) | Question::Relation(_) => {
            let shared = &mut *ctx.shared;
            let relations = state.relations(&mut shared.relations);
            let left =
                relations.put(ctx.client.key().dbname(), &question, text.as_bytes(), epoch, shared.now);
            return Some(CatalogAnswer::LeftStates(question, left));
        }
        _ => return Some(CatalogAnswer::Value(question, value.to_vec(), epoch)),
    }
    None
}

/// Ends the catalog query if a parser process has read its answer.
pub(crate) fn take_long_catalog_answer(
    ctx: &mut Ctx<'_>,
    state: &mut ServerState,
    servers: &mut Servers,
) -> Option<CatalogAnswer> {
    let answer = servers.catalog_query()?.2.as_ref()?.answer()?.to_catalog_answer();
    let (question, epoch, _) = servers.end_catalog_query()?;
    let left = state.relations(&mut ctx.shared.relations).put_long(
        ctx.client.key().dbname(),
        &question,
        answer,
        epoch,
        ctx.shared.now,
    );
    Some(CatalogAnswer::LeftStates(question, left))
}
