//! Answers BEGIN without contacting a server: each node gets it together with its first statement.
//!
//! Drivers often send BEGIN and the first statement in one sync group. If BEGIN went to the primary, this
//! statement would have to follow it there, also a read that a standby can serve.

use std::rc::Rc;

use super::Balanced;
use crate::base::wire::single_execution::SingleExecution;
use crate::base::wire::{backend, frame, frontend};
use crate::proxy::session::client::{Ctx, MAX_SHORT_MESSAGE, logs_messages};
use crate::proxy::session::core::Core;
use crate::proxy::session::halt::{Halt, Step};
use crate::proxy::session::node_choice::{can_begin_late, prefers_deferred_begin, shares_routes};
use crate::proxy::session::prepared::PrepareSource;
use crate::proxy::session::transaction::start_transaction;
use crate::sql::{BeginOptions, Isolation, Kind, ParsedQuery, READ_ONLY_SETTING, skip_to_command};
use crate::state::config::PoolMode;

impl Balanced {
    /// Answers a BEGIN in a simple query, if that is possible now. Read-only transactions on a standby then never reach the
    /// primary.
    #[inline(never)]
    pub(super) fn begin_transaction(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        options: BeginOptions,
    ) -> bool {
        // Deferring saves nothing if the first statement is likely to need the primary anyway, for a catalog query or a WAL
        // position.
        let saves_work = self.core.requests.request_number() > 0
            && ctx.query_cache().is_none()
            && !ctx.routes.read_after_write.follows_tables()
            && shares_routes(ctx, &self.core.state);
        let is_plain = options == BeginOptions::default();
        let is_wanted = (prefers_deferred_begin(ctx, &self.core, options) || is_plain && saves_work)
            && !logs_messages(&ctx.config);
        // Under `max_concurrent`, the first statement may wait for a permit, and must not occupy a connection meanwhile.
        let may_queue =
            ctx.shared.rules.all().iter().any(|rule| rule.max_concurrent > 0 && !rule.only_counts);
        let can_defer = (is_wanted || may_queue || is_plain && self.channels.used().is_some())
            && self.core.requests.is_all_answered()
            && !self.core.requests.is_replaying()
            && !ctx.routes.quirks;
        if !can_defer || !self.defer_begin(ctx, query, text, options) {
            return false;
        }
        self.answer_query_locally(ctx, text, begin_tag(text));
        true
    }

    /// Answers a simple query with a command tag. As on a server, it drops the unnamed statement.
    pub(super) fn answer_query_locally(&mut self, ctx: &mut Ctx<'_>, text: &[u8], tag: &str) {
        if self.core.state.prepared_mut().used_mut().is_some_and(|prepared| prepared.undefine(b"")) {
            self.core.servers.close_on_other_nodes(ctx, b"");
        }
        ctx.log_statement(text);
        ctx.send_to_client(|out| {
            backend::put_command_complete(out, tag);
            backend::put_ready(out, self.core.state.status());
        });
    }

    /// Opens a transaction that no server knows of yet; returns whether that is possible now.
    fn defer_begin(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        options: BeginOptions,
    ) -> bool {
        // A nested BEGIN needs the server's warning. With `pool_mode = statement`, `finish_request` must see the BEGIN to
        // refuse it.
        let may_begin = self.core.state.transaction().is_none()
            && ctx.config.pool_mode != PoolMode::Statement
            && !self.core.state.rules(ctx, query, text).is_blocked()
            && !self.core.must_wait_to_begin(ctx);
        let Some(write_node) = self.core.state.write_node(ctx).filter(|_| may_begin) else { return false };
        // A session cannot change its pool within a transaction, so this is the last chance.
        self.core.join_shared_pool(ctx);
        ctx.count_statement(write_node, query, self.chooser.rule());
        if can_begin_late(ctx, &self.core, options) {
            self.core.state.begin_late(options, ctx.shared.now);
        } else {
            start_transaction(&mut self.core, ctx.shared.now, None, Some(options));
        }
        self.core.requests.note_begin(ctx.shared.now);
        self.limits.start_server_limits(ctx, &self.core.state);
        ctx.update_status(self.core.state.status());
        true
    }

    /// Answers a BEGIN at the head of the input: `[Parse] Bind [Describe] Execute`, first in its sync group.
    /// Returns `None` if the messages must be handled one by one.
    pub(super) fn begin_transaction_in_sync_group(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        text: &[u8],
        rest: &[u8],
    ) -> Option<Step> {
        let options = deferrable_begin(ctx, &self.core, query)?;
        if self.core.requests.sync_group_node().is_some() || self.core.requests.is_replaying() {
            return None;
        }
        let Some(execution) = SingleExecution::read_without_sync(rest) else {
            // Wait for the Execute if it is on its way, so that the route does not depend on how TCP has split the messages.
            return may_continue(rest).then_some(Err(Halt::Incomplete));
        };
        if !self.can_answer_locally(&execution) {
            return None;
        }
        if let Err(halt) = self.drain(ctx) {
            return Some(Err(halt));
        }
        self.defer_begin(ctx, query, text, options)
            .then(|| self.answer_execution_locally(ctx, query, &execution, rest, begin_tag))
    }

    /// True if no server would reject these messages for a statement without parameters.
    pub(super) fn can_answer_locally(&self, execution: &SingleExecution<'_>) -> bool {
        let (prepared, name) = (self.core.state.prepared(), execution.statement);
        let is_taken = execution.parse.is_some()
            && !name.is_empty()
            && (prepared.statements().contains(name) || prepared.is_closing(&self.core.requests, name));
        !is_taken
            && execution.parsed().is_ok()
            && execution.portal.is_empty()
            && frontend::bind(execution.bind).is_ok_and(|bind| bind.parameter_count == 0)
    }

    /// Answers the messages at the start of `rest`, up to their Execute. `tag` returns the command tag for the text.
    pub(super) fn answer_execution_locally(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        execution: &SingleExecution<'_>,
        rest: &[u8],
        tag: impl Fn(&[u8]) -> &'static str,
    ) -> Step {
        // The client may bind this statement again later, so the session must know it although no server does.
        if let (Some(parse), Some(whole)) = (execution.parsed()?, execution.parse) {
            self.core.state.add_statement(
                ctx,
                &self.core.requests,
                parse.name,
                query,
                parse.text.into(),
                PrepareSource::Message(whole.into()),
            );
        }
        let text = self
            .core
            .state
            .prepared()
            .statements()
            .get(execution.statement)
            .map(|prepared| Rc::clone(prepared.text()));
        let text = text.unwrap_or_default();
        ctx.log_statement(&text);
        ctx.client.log_further_messages(&ctx.config, rest.get(..execution.length).unwrap_or_default());
        ctx.send_to_client(|out| {
            if execution.parse.is_some() {
                backend::put_parse_complete(out);
            }
            backend::put_bind_complete(out);
            if execution.describes {
                backend::put_no_data(out);
            }
            backend::put_command_complete(out, tag(&text));
        });
        Ok(execution.length)
    }
}

/// Returns the command tag of BEGIN or START TRANSACTION.
pub(super) fn begin_tag(text: &[u8]) -> &'static str {
    match skip_to_command(text) {
        [b's' | b'S', ..] => "START TRANSACTION",
        _ => "BEGIN",
    }
}

/// Returns the options of a single BEGIN that no server can reject.
///
/// A standby rejects READ WRITE and SERIALIZABLE. Without a primary, even the write node may be a standby.
#[inline]
pub(super) fn deferrable_begin(ctx: &mut Ctx<'_>, core: &Core, query: &ParsedQuery) -> Option<BeginOptions> {
    let Kind::Begin(mut options) = query.single()?.kind else { return None };
    // lib/pq always sends READ WRITE. It changes nothing if it is the default, which PostgreSQL 14 and later report.
    if options.read_only == Some(false)
        && core.state.parameters().get(READ_ONLY_SETTING) == Some(b"off")
        && core.requests.is_all_answered()
        && ctx.view.primary.is_some()
        && !ctx.client.is_read_only()
        && prefers_deferred_begin(ctx, core, options)
    {
        options.read_only = None;
    }
    (options.read_only != Some(false) && options.isolation != Some(Isolation::Serializable))
        .then_some(options)
}

/// True if the received messages end before Execute. The client then sends more without waiting for
/// responses, since it has sent neither Flush nor Sync.
fn may_continue(messages: &[u8]) -> bool {
    let mut rest = messages;
    while let Ok(Some(header)) = frame::header(rest) {
        if !matches!(header.kind, frontend::PARSE | frontend::BIND | frontend::DESCRIBE | frontend::EXECUTE)
            || header.length > MAX_SHORT_MESSAGE
        {
            return false;
        }
        match rest.get(header.length..) {
            Some(_) if header.kind == frontend::EXECUTE => return false,
            Some(behind) => rest = behind,
            None => return true,
        }
    }
    // Otherwise the header is invalid.
    rest.len() < frame::HEADER_LENGTH
}
