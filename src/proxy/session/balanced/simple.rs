//! The simple query protocol: one string at a time, answered before the next one is sent.

use std::rc::Rc;

use super::Balanced;
use super::auto_prepare::Read;
use super::batch::Form;
use super::deferred_begin::deferrable_begin;
use super::plan::{Messages, Plan};
use crate::admin::console;
use crate::base::types::NodeId;
use crate::base::wire::frame::Header;
use crate::base::wire::frontend;
use crate::proxy::pool::OutstandingRequest;
use crate::proxy::session::client::{Ctx, logs_messages};
use crate::proxy::session::core::requests::StatementKind;
use crate::proxy::session::halt::{Step, WaitFor};
use crate::proxy::session::statements::forget_statement;
use crate::proxy::session::transaction::aborted_message;
use crate::routing::route::WriteKind;
use crate::sql::{Kind, ParseOutcome, ParsedQuery, Statement};

impl Balanced {
    /// Handles a Query message: answers it locally, or chooses a node and sends it there. `finish_request` ends the request.
    ///
    /// After a wait, this function runs again from the top. So all steps before `begin_request` must be safe to repeat.
    #[inline(always)]
    pub(super) fn simple_query(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        // The route depends on the transaction status and the settings that earlier requests leave.
        if self.core.requests.outstanding() > 0 {
            return Err(WaitFor::Responses.into());
        }
        let request = self.decode_query(ctx, header, rest)?;
        let (query, text) = (&request.query, request.text());

        // Some statements need no server.
        if self.core.state.late().is_some()
            && self.core.requests.sync_group_node().is_none()
            && let Some(length) = self.late_request(ctx, Some(&request))?
        {
            return Ok(length);
        }
        if let Some(command) = console::parse_console_command(text) {
            self.drain(ctx)?;
            self.answer_console_query(ctx, &command, text)?;
            return Ok(header.length);
        }
        // The servers no longer have the transaction, so pgbalancer answers for it until the client ends it.
        if self.core.state.is_aborted() {
            return aborted_message(ctx, &mut self.core, header, rest);
        }
        if ctx.query_cache().is_some() && self.answer_from_cache(ctx, query, text, None)?.is_some() {
            return Ok(header.length);
        }
        if let Some(options) = deferrable_begin(ctx, &self.core, query)
            && self.begin_transaction(ctx, query, text, options)
        {
            return Ok(header.length);
        }

        // Choose the node, take a connection, and give it the state of the session.
        self.chooser.allow_query_to_wait(header.length);
        let signaled =
            if query.signals_process { self.signal_session(ctx, query, text, None)? } else { None };
        self.route_if_forced(ctx, query, text)?;
        let plan = self.plan(ctx, query, text, Messages::Simple)?;
        // `auto_prepare` runs a read in a batch if possible, or else as an attempt below. Neither is used if more input
        // follows.
        if plan.is_plain && header.length == rest.len() {
            self.divert_to_batch(ctx, query, text, false)?;
        }
        // The text may need a rewrite: saved values replace `lastval()` and `currval()`, or added statements restore
        // settings.
        let with_values = self.with_saved_sequences(ctx, query, text);
        let restoring =
            if plan.is_plain { None } else { self.with_restored_settings(ctx, plan.node, query, text)? };
        let is_attempt = self.wants_attempt(ctx, query, text, true) && header.length == rest.len() && {
            let read = (Form::Simple, Read { text, types: &[], request: None });
            self.begin_attempt(ctx, plan, read, None, request.messages).is_some()
        };
        if self.core.requests.sync_group_node().is_none() {
            self.begin_request(ctx, Some(plan.node));
        } else if !self.join_sync_group(ctx, plan.node)? {
            return Ok(header.length);
        }

        // From here on nothing may wait: a retry would count and send the statement twice.
        if !plan.is_plain {
            self.core.show_repeated_settings(ctx, plan.node, query);
        }
        // In PostgreSQL, a simple query drops the unnamed prepared statement.
        forget_statement(ctx, &mut self.core, plan.node, b"");
        self.begin_simple_statement(ctx, plan, Rc::clone(query), text);
        if let Some(pid) = signaled {
            self.core.requests.note_signaled_process(pid);
        }
        if restoring.is_some() {
            self.core.requests.note_follow_ups();
        }
        // The replay buffer always gets the client's own message, whatever the server gets. An attempt is sent already.
        match restoring.or(with_values) {
            _ if is_attempt => self.core.requests.note_sent(request.messages),
            None => self.chooser.send_query(ctx, &mut self.core, plan.node, request.messages),
            Some(text) => {
                self.core.requests.note_sent(request.messages);
                self.core.servers.send_own(ctx, plan.node, |_, out| frontend::put_query(out, &text));
            }
        }
        self.close_request(ctx, Some(plan.node), OutstandingRequest::Query);
        Ok(header.length)
    }

    /// Lets a Query end the open sync group in place of a Sync, in the same transaction.
    ///
    /// Returns false if the group has failed. PostgreSQL would then skip the Query, and send no ReadyForQuery for it.
    fn join_sync_group(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Result<bool, WaitFor> {
        if !self.core.await_sync_group_answers(ctx, node)? {
            return Ok(false);
        }
        if let Some(backend) = self.core.servers.backend(ctx.pool, node) {
            // All earlier messages are answered. So the server has ignored any CopyDone or CopyFail that arrived outside a
            // COPY, and no reply will come.
            backend.remove_ignored_copy_ends();
        }
        Ok(true)
    }

    #[inline(always)]
    fn begin_simple_statement(&mut self, ctx: &mut Ctx<'_>, plan: Plan, query: Rc<ParsedQuery>, text: &[u8]) {
        self.begin_statement(ctx, plan, &query, text);
        ctx.client.log_unparsed(&query, text);
        if logs_messages(&ctx.config) {
            self.core.servers.log_sent_message(ctx, plan.node, "", text);
        }
        self.core.requests.time(ctx, plan.node, StatementKind::Simple(query), text, self.chooser.rule());
    }

    /// Handles a query that is too long to be parsed.
    #[inline(never)]
    pub(super) fn long_query(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let (query, outline) = self.outline_long_text(ctx, header, rest, 0)?;
        let length = self.send_unparsed(ctx, header, rest, query, outline.as_bytes())?;
        self.note_setting_names(rest.get(..length).unwrap_or_default());
        Ok(length)
    }

    #[inline(never)]
    pub(super) fn function_call(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let query = ParsedQuery::new(ParseOutcome::TooLong, vec![Statement::new(Kind::Call)]);
        self.send_unparsed(ctx, header, rest, query, b"(function call)")
    }

    /// Sends a message that cannot be parsed, which counts as an opaque write. `name`: its text for rules and the log.
    fn send_unparsed(
        &mut self,
        ctx: &mut Ctx<'_>,
        header: Header,
        rest: &[u8],
        query: ParsedQuery,
        name: &[u8],
    ) -> Step {
        self.drain(ctx)?;
        let query = Rc::new(query);
        let plan = self.plan(ctx, &query, name, Messages::Simple)?;
        let node = plan.node;
        self.begin_request(ctx, Some(node));
        // The message may write anything, and may be streamed, so it is never replayed on another node.
        self.core.requests.exclude_last_request();
        self.begin_simple_statement(ctx, Plan { write: WriteKind::AnyTable, ..plan }, query, name);
        self.close_request(ctx, Some(node), OutstandingRequest::Query);
        self.core.send_frame(ctx, node, header, rest)
    }
}
