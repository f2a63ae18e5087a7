//! The begin and the end of a request, whoever answers it: a server, a read batch or the query cache.

use std::rc::Rc;

use super::plan::Plan;
use crate::pool::OutstandingRequest;
use crate::session::Session;
use crate::session::context::Ctx;
use crate::session::requests::{PendingEffect, Source};
use crate::session::stats::changes_session;
use crate::shm::SessionStatus;
use crate::sql::ParsedQuery;
use crate::types::NodeId;
use crate::wire::backend::TxStatus;

impl Session {
    /// Begins a request. `node`: the one that gets the client's messages, if any.
    #[inline(always)]
    pub(crate) fn begin_request(&mut self, ctx: &Ctx<'_>, node: Option<NodeId>) {
        let source = match node {
            Some(_) if node != self.write_node(ctx) => Source::Standby,
            Some(_) if self.transaction.is_none() => Source::WriteNode,
            _ => Source::Final,
        };
        self.requests.begin(source);
    }

    /// Adds a statement to the open request, and logs and counts it.
    #[inline(always)]
    pub(crate) fn begin_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        plan: Plan,
        query: &Rc<ParsedQuery>,
        text: &[u8],
    ) {
        let Plan { node, write, is_plain } = plan;
        if !is_plain || ctx.shared.cache.is_some() {
            self.note_effects(ctx, plan, query, text);
        } else if write.is_write() {
            self.note_plain_write(write);
        }
        if self.transaction.is_some() {
            self.count_idle_in_transaction(ctx);
        }
        self.mark_written(ctx, node, write);
        self.requests.add_statement(query, write);
        self.begin_read(ctx, Some(node), query, text);
        self.count_statement(ctx, node, query);
        self.set_last_statement(ctx, text);
        self.log_statement(ctx, text);
        self.set_status(ctx, SessionStatus::ExecuteCommand);
    }

    /// Records what a statement may change in the session, in the query cache and on its server connection.
    #[inline(never)]
    fn note_effects(&mut self, ctx: &mut Ctx<'_>, plan: Plan, query: &Rc<ParsedQuery>, text: &[u8]) {
        let Plan { node, write, .. } = plan;
        let executed = self.executed_statement(query);
        let replaced = self.replace_executes(query);
        let executed_query =
            executed.as_ref().map(|known| &known.query).or(replaced.as_ref()).unwrap_or(query);
        if write.is_write() {
            self.note_write(ctx, write, executed_query);
        }
        if ctx.shared.cache.is_some() {
            self.note_cached_statement(ctx, node, executed_query);
        }
        self.note_code(ctx, node, executed_query, write);
        if !Rc::ptr_eq(executed_query, query) {
            // The arguments of EXECUTE.
            self.note_code(ctx, node, query, write);
            self.note_custom_settings(ctx, query);
        }
        self.note_used_cursors(ctx, node, query);
        let executed = executed.filter(|known| changes_session(&known.query));
        // Other nodes may lack the prepared statement: its own text restores the effect there.
        let (query, text) = executed
            .as_ref()
            .map_or((replaced.as_ref().unwrap_or(query), text), |known| (&known.query, &*known.text));
        if changes_session(query) {
            let charge = self.memory.charge(size_of::<PendingEffect>() + text.len());
            self.requests.add_effect(query, text, replaced.is_some(), charge);
        }
    }

    /// Records the client's last message of the open request, which goes to `node`, if to any.
    #[inline(always)]
    pub(crate) fn close_request(&mut self, ctx: &mut Ctx<'_>, node: Option<NodeId>, end: OutstandingRequest) {
        self.requests.close(&end);
        if let Some(backend) = node.and_then(|node| self.servers.backend(ctx, node)) {
            backend.outstanding.push_back(end);
        }
        self.forget_placement();
    }

    /// Ends the oldest request before the client gets its ReadyForQuery. `node`: the one that has run it, if any.
    pub(crate) fn finish_request(&mut self, ctx: &mut Ctx<'_>, node: Option<NodeId>, status: TxStatus) {
        let Some(mut request) = self.finish(ctx) else { return };
        self.end_reads(ctx);
        if let Some(writes) = request.take_writes() {
            self.keep_for_next_transaction(&writes);
        }
        if let Some(node) = node {
            let is_unchanged = request.effects().is_empty()
                && status == self.status()
                && status != TxStatus::Failed
                && !self.state.is_unsettled();
            let has_ended = !is_unchanged && self.apply_request(ctx, node, status, &request);
            if status == TxStatus::Idle && !has_ended {
                self.count_transaction(ctx, node, request.is_committed());
            }
        }
        if status == TxStatus::Idle {
            // Without a COMMIT, the commit happens right before ReadyForQuery, not at CommandComplete.
            self.announce_writes(ctx, true);
            self.clear_announced_writes();
            // A pipelined batch may have created portals already.
            if self.requests.is_all_answered() {
                self.close_portals();
            }
        }
        self.update_status(ctx);
    }

    /// Answers a request with a result of the query cache.
    pub(crate) fn send_cached(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8], answer: &[u8]) {
        self.begin_request(ctx, None);
        self.begin_read(ctx, None, query, text);
        self.close_request(ctx, None, OutstandingRequest::Query);
        self.finish_request(ctx, None, TxStatus::Idle);
        ctx.wire.send(self.client, answer);
    }
}
