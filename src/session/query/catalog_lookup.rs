//! Queries pg_catalog over the session's own connection, usually to the primary. Only this session waits.

use std::borrow::Cow;
use std::sync::Arc;

use crate::catalog::left_state::SEPARATOR;
use crate::catalog::relcache::{self, LongAnswer, RelCache};
use crate::config::RelcacheQueryTarget;
use crate::log;
use crate::parser::{Job, Task};
use crate::pool::InternalQuery;
use crate::route::Question;
use crate::session::Session;
use crate::session::client::ErrorReply;
use crate::session::context::Ctx;
use crate::session::halt::{Halt, WaitFor};
use crate::session::server::{Attach, SEPARATE_WAIT_OPTIONS};
use crate::session::state::Pin;
use crate::shm::PinCause;
use crate::types::{NodeId, PoolSlot};
use crate::wire::backend::TxStatus;

/// Savepoint around a catalog query. Names of savepoints are nested, so the client may use it, too.
const SAVEPOINT: &str = "pgbalancer_catalog";
/// Precedes queries of catalog tables. With planner settings such as `enable_seqscan = off` their estimated cost is so
/// high that the server would compile each of them for a second.
const WITHOUT_JIT: &str = "SET LOCAL jit = off; ";

/// True if the result depends on the settings or the role of the session.
fn depends_on_session_state(question: &Question) -> bool {
    matches!(question, Question::Settings | Question::Columns(_))
}

/// True if the query reads tables, and so locks them until the end of the transaction.
fn reads_tables(question: &Question) -> bool {
    match question {
        Question::Function(_)
        | Question::Relation(_)
        | Question::Temporary
        | Question::Columns(_)
        | Question::SessionState { .. } => true,
        Question::InsertLsn | Question::ReplayLsn(..) | Question::InRecovery(_) | Question::Settings => false,
    }
}

/// Replaces the properties in an answer that cannot be decoded. The code after them is in ASCII.
fn without_properties(answer: &[u8]) -> Cow<'_, str> {
    let code = answer.rsplit(|byte| char::from(*byte) == SEPARATOR).next().unwrap_or_default();
    format!("invalid{SEPARATOR}{}", String::from_utf8_lossy(code)).into()
}

/// Catalog data of a session.
#[derive(Default)]
pub(crate) struct CatalogLookup {
    /// Catalog cache since the transaction has changed the catalog, which other sessions do not see yet.
    pub(crate) of_transaction: Option<Box<RelCache>>,
    /// Running query, the catalog epoch or number of commits when it was sent, and the job that reads a long answer.
    pub(crate) query: Option<Box<CatalogQuery>>,
}

type CatalogQuery = (Question, u64, Option<Arc<Job>>);

impl Session {
    /// Sends the first of the catalog queries that the router needs.
    pub(crate) fn query_first(&mut self, ctx: &mut Ctx<'_>, questions: Vec<Question>) -> Halt {
        match questions.into_iter().next() {
            Some(question) => self.query_catalog(ctx, question),
            None => ErrorReply::no_node_available().into(),
        }
    }

    /// Sends a catalog query and lets the message wait; rejects it if no node can answer.
    pub(crate) fn query_catalog(&mut self, ctx: &mut Ctx<'_>, question: Question) -> Halt {
        if self.balance.catalog.query.is_some() {
            return WaitFor::InternalQuery.into();
        }
        if self.requests.outstanding() > 0 {
            return WaitFor::Responses.into();
        }
        let Some(node) = self.catalog_node(ctx, &question) else { return self.wait_for_any_node(ctx) };
        if let Some(batch) = self.requests.batch_node() {
            // A simple query is not possible within a batch.
            self.end_batch(ctx, batch);
            return WaitFor::Responses.into();
        }
        let attached = match depends_on_session_state(&question) {
            true => self.attach_node(ctx, node),
            false => self.attach_for_catalog(ctx, node),
        };
        let slot = match attached {
            Attach::Ready(slot) => slot,
            Attach::Wait(reason) => return reason.into(),
            Attach::Failed if Some(node) == ctx.shared.view.writer() => return self.wait_for_node(ctx, node),
            Attach::Failed => {
                self.avoid_node(ctx, node);
                if let Question::ReplayLsn(..) | Question::InRecovery(_) = question {
                    // No other node can answer: route the statement again.
                    return self.wait_for_node(ctx, node);
                }
                return self.query_catalog(ctx, question);
            }
        };
        let in_transaction = self.is_transaction_open_on(ctx, node);
        self.send_catalog_query(ctx, node, slot, question, in_transaction);
        WaitFor::InternalQuery.into()
    }

    /// Sends a catalog query on the session's connection in this pool slot.
    pub(crate) fn send_catalog_query(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        question: Question,
        in_transaction: bool,
    ) {
        let (sql, description) = match &question {
            Question::ReplayLsn(_, lsn) if self.servers.can_wait_for_lsn(ctx, node) => {
                let sql = relcache::wait_for_lsn_sql(*lsn, SEPARATE_WAIT_OPTIONS);
                (sql.clone(), sql)
            }
            Question::Settings => (
                relcache::settings_sql(self.result_cache.custom_settings.names()),
                relcache::describe_question(&question),
            ),
            _ => (ctx.shared.relations.question_sql(&question), relcache::describe_question(&question)),
        };
        let sql = if reads_tables(&question) { format!("{WITHOUT_JIT}{sql}") } else { sql };
        // Read before the query is sent: the answer may lack later changes.
        let state = match question {
            Question::InsertLsn => ctx.shared.segment.next_commit_number(),
            _ => ctx.shared.relations.epoch(&self.identity.key.database),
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
        self.balance.catalog.query = Some(Box::new((question, state, None)));
    }

    /// True if the node runs a transaction of the session.
    fn is_transaction_open_on(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        let Some(link) = self.servers.links.iter().find(|link| link.node == node) else { return false };
        match &self.transaction {
            Some(tx) => tx.is_open_on(link),
            None => {
                self.is_replicated()
                    && ctx
                        .pool
                        .peek(link.pool_slot)
                        .is_some_and(|backend| backend.tx == TxStatus::InTransaction)
            }
        }
    }

    /// Returns the node to query. Objects that the session has just created exist on the write node only.
    fn catalog_node(&self, ctx: &Ctx<'_>, question: &Question) -> Option<NodeId> {
        if let Question::ReplayLsn(node, _) | Question::InRecovery(node) = question {
            return Some(*node);
        }
        let load_balance_node = self
            .balance
            .session_node
            .filter(|_| ctx.config.relcache_query_target == RelcacheQueryTarget::LoadBalanceNode)
            .filter(|_| {
                !matches!(question, Question::Temporary | Question::InsertLsn | Question::Settings)
                    && self.balance.catalog.of_transaction.is_none()
            })
            .filter(|node| self.servers.is_node_responsive(ctx.shared, *node));
        // Only the primary has temporary objects.
        let may_use_standby =
            matches!(question, Question::Function(_) | Question::Relation(_)) && self.is_default_state();
        let is_skipped = |node: &NodeId| may_use_standby && ctx.shared.view.is_suspect(*node);
        let preferred_node = load_balance_node
            .or(self.transaction.as_ref().and_then(|tx| tx.write_node))
            .or(ctx.shared.view.writer().filter(|node| !is_skipped(node)));
        // Without a primary, any other node has the same catalog.
        preferred_node.or_else(|| {
            let mut nodes = ctx.shared.view.nodes.iter().map(|node| node.id);
            nodes.find(|node| self.servers.is_node_responsive(ctx.shared, *node)).or(ctx.shared.view.writer())
        })
    }

    /// Ends the catalog query if a parser process has read its answer.
    pub(super) fn take_long_catalog_answer(&mut self, ctx: &mut Ctx<'_>) {
        let CatalogLookup { query, of_transaction } = &mut self.balance.catalog;
        let Some((question, epoch, Some(job))) = query.as_deref().cloned() else { return };
        let Some(answer) = job.answer() else { return };
        *query = None;
        let relations = of_transaction.as_deref_mut().unwrap_or(&mut ctx.shared.relations);
        let left = relations.put_long(
            &self.identity.key.database,
            &question,
            answer.to_catalog_answer(),
            epoch,
            ctx.shared.now,
        );
        self.on_left_states(ctx, &question, &left);
    }

    /// Handles the result of a catalog query. If the query failed, the safe answer is cached: otherwise it would be
    /// repeated forever.
    pub(crate) fn on_catalog_result(
        &mut self,
        ctx: &mut Ctx<'_>,
        answer: Option<Vec<u8>>,
        error: Option<String>,
    ) {
        let Some((question, state, _)) = self.balance.catalog.query.take().map(|query| *query) else {
            return;
        };
        if let Some(error) = error {
            let text = format!("could not query the catalog, sending the statement to the primary: {error}");
            let during = "while searching system catalog, When relcache is missed";
            log::Line::new(log::Level::Log, text).context(during).emit();
        }
        let value = answer.as_deref().unwrap_or_default();
        if value.is_empty() && question == Question::Temporary {
            // Reads must not miss a temporary table.
            self.add_pin(
                self.write_node(ctx)
                    .map(|node| Pin::new(PinCause::UnknownState, node, "failed catalog query")),
            );
        }
        // Definitions of views are in the encoding of the client.
        let encoding = self.state.gucs.encoding;
        let text = encoding.of_text(value).decode(value).unwrap_or_else(|| without_properties(value));
        match &question {
            Question::Temporary => self.state.temp_tables.set(relcache::temporary(value).unwrap_or_default()),
            Question::SessionState { node, .. } => self.on_found_state(ctx, *node, value),
            Question::Settings => self.on_settings(value),
            Question::InRecovery(node) => self.failover.on_node_role(ctx, *node, value),
            Question::InsertLsn | Question::ReplayLsn(..) => {
                self.writes.on_position(ctx, &question, value, state)
            }
            Question::Columns(name) => {
                if let Some(replication) = self.replication.used_mut() {
                    replication.cache_columns(name, state, &text);
                }
            }
            Question::Function(_) | Question::Relation(_) if LongAnswer::is_long(&text) => {
                let job = self.start_parser_job(ctx, Task::Catalog, text.as_bytes());
                self.balance.catalog.query = Some(Box::new((question, state, Some(job))));
            }
            Question::Function(_) | Question::Relation(_) => {
                let shared = &mut *ctx.shared;
                let relations =
                    self.balance.catalog.of_transaction.as_deref_mut().unwrap_or(&mut shared.relations);
                let left =
                    relations.put(&self.identity.key.database, &question, text.as_bytes(), state, shared.now);
                self.on_left_states(ctx, &question, &left);
            }
        }
    }
}
