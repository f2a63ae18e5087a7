//! Records the begin and the end of a request. A *request* consists of the messages that one ReadyForQuery answers: a Query, or
//! the extended-protocol messages up to a Sync.
//!
//! The order is `begin_request`, then `begin_statement` for each statement, `close_request` at the Query or Sync, and
//! `finish_request` at the ReadyForQuery. These steps are the same whether a server, a read batch (reads of several sessions that
//! are sent together) or the query cache provides the response.
//!
//! What a statement will change is noted when it is sent. But the statement may still fail, so changes of the session state are
//! applied only in `finish_request`. A *plain* statement is known to change no such state, and skips most of this work.
//!
//! A statement's *effects* are what it reads, writes and leaves in the session. A session is *pinned* to a server connection while
//! that has state which cannot be restored elsewhere, such as a temporary table.

use std::rc::Rc;

use super::Balanced;
use crate::pool::OutstandingRequest;
use crate::session::batching::count_unbatched;
use crate::session::cache::CacheHit;
use crate::session::client::Ctx;
use crate::session::code::{note_calls, note_code};
use crate::session::core::requests::{PendingEffect, Source};
use crate::session::core::state::{RequestOutcome, changes_session};
use crate::session::decode::Decoded;
use crate::session::node_choice::ResolvedRoute;
use crate::session::prepared::note_executes;
use crate::session::sequences::SequenceStatement;
use crate::session::settings::{
    guess_computed_names, note_defined_settings, note_resets, note_setting_names,
};
use crate::session::transaction::{
    apply_request, close_blocking_connections, note_statement_in_transaction, note_used_cursors,
};
use base::types::NodeId;
use base::wire::backend::TxStatus;
use base::wire::sqlstate;
use routing::catalog::Effects;
use routing::route::{ReadAfterWrite, WriteKind};
use sql::{Code, Kind, ParsedQuery, Statement, StatementEffect};
use state::config::PoolMode;
use state::shm::SessionStatus;

impl Balanced {
    /// Begins a request. `node` is the node that gets the client's messages, or `None` if a read batch or the query cache answers
    /// them.
    ///
    /// This decides whether we keep the messages, so that we can replay them on another node if this one is lost. The *write node*
    /// is the node that has the transaction's writes, or else the primary.
    #[inline(always)]
    pub(super) fn begin_request(&mut self, ctx: &Ctx<'_>, node: Option<NodeId>) {
        // `Final` means that nothing is kept. A transaction on the write node is lost together with its connection, so keeping its
        // requests would be useless. `DemandedStandby` means that an operator's rule, and not load balancing, has chosen a
        // standby, so the primary must not take the request over.
        let source = match node {
            Some(_) if node != self.core.state.write_node(ctx) => {
                if self.chooser.is_standby_demanded() {
                    Source::DemandedStandby
                } else {
                    Source::Standby
                }
            }
            Some(_) if self.core.state.transaction().is_none() => Source::WriteNode,
            _ => Source::Final,
        };
        // For a request such as SHOW, record the server's answer, so that we can answer it ourselves the next time
        // (`predictable/remembered.rs`). This is independent of the query cache.
        self.answer_recorder.begin(ctx, &self.core.requests);
        self.core.requests.begin(source);
    }

    /// Adds a statement to the open request: notes what it may write or change, and logs and counts it.
    #[inline(always)]
    pub(super) fn begin_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        query: &Rc<ParsedQuery>,
        text: &[u8],
    ) {
        let ResolvedRoute { node, write, is_plain } = route;
        if let Some(known) = SequenceStatement::of(ctx, &self.core, node, route.is_plain, query, text) {
            self.sequences.on_statement_sent(ctx, &mut self.core, node, &known);
        }
        if self.core.state.status() != TxStatus::Idle {
            note_statement_in_transaction(ctx, &mut self.core, node, write);
        }
        let only_unlocks = !is_plain
            && query.statements.iter().any(|it| it.is_lone_lock_call)
            && self.core.facts_of(ctx, route.is_plain, query).effects.only_unlocks(query);
        // Record no more than we need, since this runs for every statement. In decreasing order of cost, that is all its effects,
        // the tables that it writes, or only the fact that it writes.
        if only_unlocks && write == WriteKind::NamedTables && self.core.state.status() == TxStatus::Idle {
            // The statement only releases advisory locks. It needs the primary for that, but it commits nothing that a standby
            // could lack, so later reads need not wait for it.
            self.note_effects(ctx, ResolvedRoute { write: WriteKind::SessionState, ..route }, query, text);
        } else if !is_plain || ctx.query_cache().is_some() {
            self.note_effects(ctx, route, query, text);
        } else if write.is_write() && ctx.routes.must_track_tables() {
            self.core.state.note_write(ctx, &mut self.core.requests, write, query, false);
        } else if write.is_write() {
            self.core.state.note_plain_write(write);
        }

        let known = self.core.facts_of(ctx, route.is_plain, query);
        if !known.effects.compared_functions.is_empty() || self.core.state.check().used().is_some() {
            note_calls(ctx, &mut self.core, node, query, &known.effects);
        }
        // Unless the statement provably only reads, cancelling this request could lose a write.
        if query.effect > StatementEffect::Reads || !known.is_proven_read {
            self.core.requests.note_unproven_statement();
        }
        // The statement has waited and still runs alone. The statistics show why it has not joined a read batch.
        if ctx.client.has_waited() {
            count_unbatched(ctx, &self.core, self.channels.is_used(), query, text);
        }
        self.core.requests.add_statement(query, write);
        if !ctx.shared.rules.all().is_empty() {
            self.core.state.rules(ctx, query, text).count_execution(node, self.chooser.rule());
        }
        if !only_unlocks {
            // The session's later reads must not see older data than this statement does.
            self.chooser.begin_read(ctx, &self.core.servers, Some(node), query, text);
        }
        if !is_plain {
            // Idle pooled connections would block a statement such as DROP DATABASE.
            let status = self.core.state.status();
            close_blocking_connections(ctx, &mut self.core, query, status);
        }
        ctx.count_statement(node, query, self.chooser.rule());
        ctx.set_last_statement(text);
        ctx.log_statement(text);
        ctx.set_status(SessionStatus::ExecuteCommand);
    }

    /// Answers a request from the query cache. It is counted and ends like a request that a server has answered.
    pub(super) fn send_cached_response(&mut self, ctx: &mut Ctx<'_>, request: &Decoded<'_>, response: &[u8]) {
        let hit = CacheHit::begin(ctx, &mut self.core, request);
        self.begin_request(ctx, None);
        self.chooser.begin_read(ctx, &self.core.servers, None, &request.query, request.text());
        self.close_request(&OutstandingRequest::Query);
        self.finish_request(ctx, None, self.core.state.status());
        hit.send(ctx, &mut self.core, &mut self.copies, request, response);
    }

    /// Records what a statement may change in the session, in the query cache and on its server connection. Called for statements
    /// that are not plain, and for all statements while the query cache is on.
    #[inline(never)]
    fn note_effects(
        &mut self,
        ctx: &mut Ctx<'_>,
        route: ResolvedRoute,
        query: &Rc<ParsedQuery>,
        text: &[u8],
    ) {
        let ResolvedRoute { node, write, .. } = route;
        // An EXECUTE has the effects of the prepared statement that it runs.
        let executed = self.core.state.executed_statement(&self.core.requests, query);
        let replaced = self.core.state.replace_executes(&self.core.requests, query);
        let executed_query =
            executed.as_ref().map(|known| known.query()).or(replaced.as_ref()).unwrap_or(query);
        // Look up the route cache's entry for this text again. The entry that `ctx.client` remembers may belong to another message
        // before the same Sync.
        let known = self.core.state.route_entry(ctx, executed_query);
        if write.is_write() {
            let has_snapshot_elsewhere = self.core.has_snapshot_elsewhere(ctx);
            self.core.state.note_write(
                ctx,
                &mut self.core.requests,
                write,
                executed_query,
                has_snapshot_elsewhere,
            );
        }
        if ctx.query_cache().is_some() {
            self.cache.review_transaction(&self.core.state, query, &known);
            self.cache.note_cached_statement(ctx, &mut self.core.state, node, executed_query);
        }
        self.core.state.note_changed_settings(executed_query, &known.effects);
        note_defined_settings(ctx, &self.core, executed_query, &known.effects);
        // A function, trigger or DO block may leave state that the text does not show, so the connection is checked after the
        // transaction. That check needs the names of the custom settings that the text mentions.
        let runs_code = note_code(ctx, &mut self.core, node, executed_query, write);
        if runs_code {
            note_setting_names(&mut self.core.state, text);
            guess_computed_names(&mut self.core, node, text, &known.effects);
        }
        note_resets(ctx, &mut self.core, node, (executed_query, text), &known.effects);
        if known.effects.changes_definitions || passes_ddl(executed_query, &known.effects, text) {
            self.core.state.note_unknown_ddl();
        }

        // Remember which statement may have left state on the connection, so that an operator can see why the session is pinned
        // to it.
        let is_evident = !query.is_parsed() || executed_query.statements.iter().any(shows_state);
        if is_evident || (runs_code && !query.statements.iter().all(|one| one.kind.ends_transaction())) {
            ctx.note_pin_source(
                query.fingerprint(text).key,
                is_evident,
                self.core.state.transaction().is_some(),
            );
        }
        if !Rc::ptr_eq(executed_query, query) {
            // The arguments of EXECUTE may call functions, too.
            note_code(ctx, &mut self.core, node, query, write);
            self.cache.note_custom_settings(ctx, &self.core.state, query);
        }
        note_executes(ctx, &mut self.core, node, query);
        note_used_cursors(ctx, &mut self.core, node, query);
        let executed = executed.filter(|known| changes_session(known.query()));
        // We restore a change of the session on other nodes by running its text there. For an EXECUTE we use the text of the
        // prepared statement, which those nodes may lack.
        let (query, text) = executed
            .as_ref()
            .map_or((replaced.as_ref().unwrap_or(query), text), |known| (known.query(), &**known.text()));
        if changes_session(query) {
            // The statement may still fail, so the change is only queued. `finish_request` applies it.
            let charge = ctx.client.charge(size_of::<PendingEffect>() + text.len());
            self.core.requests.add_effect(query, text, replaced.is_some(), charge);
        }
    }

    /// Called when the last message of the open request, its Query or Sync, is sent. The next request may choose another node.
    #[inline(always)]
    pub(super) fn close_request(&mut self, end: &OutstandingRequest) {
        self.core.requests.close(end);
        self.chooser.forget_placement();
    }

    /// Ends the oldest request, and applies its effects to the session. This must happen before the client gets the
    /// ReadyForQuery, because the client may at once rely on what it has committed.
    ///
    /// `node` has run the request, and is `None` for a cached result. `status` is the transaction status that the server has
    /// reported.
    pub(super) fn finish_request(&mut self, ctx: &mut Ctx<'_>, node: Option<NodeId>, status: TxStatus) {
        let Some(mut request) = self.core.requests.finish(ctx) else { return };
        self.chooser.on_request_finished(ctx, &self.core.requests);
        ctx.shared.rules.release(ctx.client.slot());
        // These writes belong to a transaction that begins within this request.
        if let Some(writes) = request.take_writes() {
            self.core.state.writes_mut().keep_for_next_transaction(&writes);
        }
        if let Some(node) = node {
            self.answer_recorder.finish(ctx, &self.core, node, &request);
            // Most requests change neither the session state nor the transaction status, and skip `apply_request`.
            let is_unchanged = request.effects().is_empty()
                && status == self.core.state.status()
                && status != TxStatus::Failed
                && !self.core.state.is_unsettled();
            let has_ended = !is_unchanged && apply_request(ctx, &mut self.core, node, status, &request);
            if self.core.state.has_own_changes() {
                let is_idle = status == TxStatus::Idle;
                let is_last = self.core.requests.is_all_answered();
                self.core.state.publish_own_changes(
                    ctx,
                    RequestOutcome::of(is_idle, request.has_commit_tag()),
                    is_last,
                );
            }
            if !is_unchanged && status != TxStatus::Idle && ctx.config.pool_mode == PoolMode::Statement {
                // The error text equals pgbouncer's.
                ctx.fatal(
                    sqlstate::PROTOCOL_VIOLATION,
                    "transaction blocks not allowed in statement pooling mode",
                );
            }
            if !is_unchanged && status == TxStatus::Idle && self.core.state.prepared().used().is_some() {
                // The transaction may have run DDL, and prepared statements afterwards. Pooled connections keep prepared statements
                // for all sessions, so let them drop those that a change of the catalog has outdated.
                ctx.renew_kept_statements();
            }
            if !is_unchanged && self.core.requests.is_all_answered() {
                // The request may have changed settings, which decide the pool that the session belongs to. Switch now: the next
                // message may begin a transaction, in which that is no longer possible.
                self.core.join_shared_pool(ctx);
            }
            if status == TxStatus::Idle && !has_ended {
                ctx.count_transaction(node, request.is_committed());
            }
        }
        if status == TxStatus::Idle {
            ctx.shared.rules.end_exemption(ctx.client.slot(), || self.core.has_pinned_connection());
            if self.core.state.writes().has_unannounced_writes() {
                // A read that has arrived in the same packet as this write needs a WAL position from after the commit.
                self.chooser.note_input();
                ctx.pool.position_refresh.on_commit(&ctx.shared.segment.commit_log, ctx.shared.now);
            }
            // Tell the other sessions what we have written. An implicit transaction may commit as late as right before the
            // ReadyForQuery, so doing this at CommandComplete is not enough.
            self.cache.announce_writes(ctx, &self.core.state, true);
            self.core.state.writes_mut().clear_announced_writes(&self.core.requests);
            // Portals end with their transaction. But a pipelined sync group may have created new portals already.
            if self.core.requests.is_all_answered() {
                self.core.state.close_portals();
                self.cache.clear_tables_to_invalidate();
                // Give the session's last commit its place in the order of commits. A later read needs that to find a standby that
                // has replayed the commit.
                if ctx.routes.read_after_write == ReadAfterWrite::Session
                    && self.core.requests.sync_group_node().is_none()
                {
                    self.core.state.writes_mut().number_last_commit(ctx);
                }
            }
        }
        self.sequences.on_request_finished(status);
        ctx.update_status(self.core.state.status());
    }
}

/// True if the text of a statement shows that it leaves state on its server connection.
fn shows_state(statement: &Statement) -> bool {
    !statement.creates_temp.is_empty()
        || statement.advisory.acquired > 0
        || matches!(statement.kind, Kind::Listen(_) | Kind::Declare { hold: true, .. } | Kind::Prepare { .. })
}

/// True for a call such as `SELECT for_all_tenants('ALTER TABLE …')`, which gives DDL to code with dynamic SQL. The caller must
/// then assume that any definition in the catalog has changed.
fn passes_ddl(query: &ParsedQuery, effects: &Effects, text: &[u8]) -> bool {
    let is_call = |it: &Statement| matches!(it.kind, Kind::Call | Kind::Select) && !it.functions.is_empty();
    effects.writes_any && query.statements.iter().any(is_call) && Code::has_ddl_literal(text)
}
