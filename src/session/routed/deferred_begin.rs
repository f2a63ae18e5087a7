//! Answers BEGIN without contacting a server: each node gets it together with its first statement.
//!
//! Drivers often send BEGIN and the first statement in one batch. If BEGIN went to the primary, this
//! statement would have to follow it there, also a read that a standby can serve.

use std::rc::Rc;

use super::Routed;
use crate::cache::Batch;
use crate::session::client::{Ctx, MAX_SHORT_MESSAGE, logs_messages};
use crate::session::halt::{Halt, Step};
use crate::session::prepared::PrepareSource;
use crate::session::router::plan_state;
use crate::session::transaction::start_transaction;
use crate::sql::{BeginOptions, Isolation, Kind, ParsedQuery};
use crate::wire::backend::{self, TxStatus};
use crate::wire::{frame, frontend};

impl Routed {
    /// Answers a plain BEGIN in a simple query, if that is possible now. Read-only transactions on a standby then never reach the
    /// primary.
    #[inline(never)]
    pub(super) fn begin_transaction(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) -> bool {
        // Otherwise its first statement is likely to need the primary anyway, for a catalog query or a WAL position.
        let saves_work = self.requests.request_number() > 0
            && ctx.shared.cache.is_none()
            && !logs_messages(&ctx.config)
            && plan_state(ctx, &self.state).is_some()
            && !self.state.prepared().statements().contains(b"");
        let can_defer = (saves_work || self.channels.used().is_some())
            && self.requests.is_all_answered()
            && !self.requests.is_replaying()
            && !ctx.routes.quirks
            && !ctx.is_blocked_statement(query, text);
        if !can_defer || !self.defer_begin(ctx, query, BeginOptions::default()) {
            return false;
        }
        ctx.log_statement(text);
        ctx.send_to_client(|out| {
            backend::put_command_complete(out, begin_tag(text));
            backend::put_ready(out, TxStatus::InTransaction);
        });
        true
    }

    /// Opens a transaction that no server knows of yet; returns whether that is possible now.
    fn defer_begin(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, options: BeginOptions) -> bool {
        let may_begin = self.state.transaction().is_none()
            && !self.servers.must_wait_to_begin(ctx, &self.requests, &self.state);
        let Some(write_node) = self.state.write_node(ctx).filter(|_| may_begin) else { return false };
        self.servers.join_shared_pool(ctx, &self.requests, &self.state);
        ctx.count_statement(write_node, query, self.router.rule());
        start_transaction(&mut self.state, &mut self.servers, ctx.shared.now, None, Some(options));
        self.requests.note_begin(ctx.shared.now);
        ctx.update_status(self.state.status());
        true
    }

    /// Answers a BEGIN at the head of the input: `[Parse] Bind [Describe] Execute`, first in its batch.
    /// Returns `None` if the messages must be handled one by one.
    pub(super) fn begin_transaction_in_batch(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &Rc<ParsedQuery>,
        rest: &[u8],
    ) -> Option<Step> {
        let Kind::Begin(options) = query.single()?.kind else { return None };
        if !can_defer(options) || self.requests.batch_node().is_some() || self.requests.is_replaying() {
            return None;
        }
        let Some(batch) = Batch::read_without_sync(rest) else {
            return may_continue(rest).then_some(Err(Halt::Incomplete));
        };
        let parse = batch.parsed().ok()?;
        let is_taken = parse.is_some_and(|parse| {
            !parse.name.is_empty()
                && (self.state.prepared().statements().contains(parse.name)
                    || self.state.prepared().is_closing(&self.requests, parse.name))
        });
        let has_parameters = frontend::bind(batch.bind).ok()?.parameter_count > 0;
        if is_taken || has_parameters || !batch.portal.is_empty() {
            return None;
        }
        if let Err(halt) = self.drain(ctx) {
            return Some(Err(halt));
        }
        if !self.defer_begin(ctx, query, options) {
            return None;
        }
        if let (Some(parse), Some(whole)) = (parse, batch.parse) {
            self.state.add_statement(
                ctx,
                &self.requests,
                parse.name,
                query,
                parse.text.into(),
                PrepareSource::Message(whole.into()),
            );
        }
        let text = self
            .state
            .prepared()
            .statements()
            .get(batch.statement)
            .map(|prepared| Rc::clone(prepared.text()));
        let text = text.unwrap_or_default();
        ctx.log_statement(&text);
        ctx.client.log_further_messages(&ctx.config, rest.get(..batch.length)?);
        ctx.send_to_client(|out| {
            if batch.parse.is_some() {
                backend::put_parse_complete(out);
            }
            backend::put_bind_complete(out);
            if batch.describes {
                backend::put_no_data(out);
            }
            backend::put_command_complete(out, begin_tag(&text));
        });
        Some(Ok(batch.length))
    }
}

/// Returns the command tag of BEGIN or START TRANSACTION.
pub(super) fn begin_tag(text: &[u8]) -> &'static str {
    match text.trim_ascii_start() {
        [b's' | b'S', ..] => "START TRANSACTION",
        _ => "BEGIN",
    }
}

/// True if no server can reject a BEGIN with these options. A standby rejects the others, and without a
/// primary the write node may be one.
fn can_defer(options: BeginOptions) -> bool {
    options.read_only != Some(false) && options.isolation != Some(Isolation::Serializable)
}

/// True if the received messages end before Execute. The client then sends more without waiting for
/// responses, since it has sent neither Flush nor Sync.
fn may_continue(messages: &[u8]) -> bool {
    let mut rest = messages;
    while let Ok(Some(header)) = frame::header(rest) {
        if !matches!(header.kind, b'P' | b'B' | b'D' | b'E') || header.length > MAX_SHORT_MESSAGE {
            return false;
        }
        match rest.get(header.length..) {
            Some(_) if header.kind == b'E' => return false,
            Some(behind) => rest = behind,
            None => return true,
        }
    }
    // Otherwise the header is invalid.
    rest.len() < frame::HEADER_LENGTH
}

/// True for a single BEGIN without options.
#[inline]
pub(super) fn is_plain_begin(query: &ParsedQuery) -> bool {
    query.single().is_some_and(
        |statement| matches!(statement.kind, Kind::Begin(options) if options == BeginOptions::default()),
    )
}
