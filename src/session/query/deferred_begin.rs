//! Answers BEGIN without contacting a server: each node gets it together with its first statement.
//!
//! Drivers often send BEGIN and the first statement in one batch. If BEGIN went to the primary, this
//! statement would have to follow it there, also a read that a standby can serve.

use std::rc::Rc;

use crate::cache::Batch;
use crate::session::Session;
use crate::session::client::MAX_SHORT_MESSAGE;
use crate::session::context::Ctx;
use crate::session::halt::{Halt, Step};
use crate::session::state::PrepareSource;
use crate::session::stats::{Activity, logs_messages};
use crate::sql::{BeginOptions, Isolation, Kind, ParsedQuery};
use crate::wire::backend::{self, TxStatus};
use crate::wire::{frame, frontend};

impl Activity {
    /// Logs the messages after the first, which is logged already (`log_client_messages`).
    fn log_further_messages(&mut self, ctx: &Ctx<'_>, messages: &[u8]) {
        let mut rest = messages;
        while ctx.config.log_client_messages
            && let Ok(Some(header)) = frame::header(rest)
        {
            self.log_client_message(header, rest);
            self.on_client_message_done();
            rest = rest.get(header.length..).unwrap_or_default();
        }
    }
}

impl Session {
    /// Answers a plain BEGIN in a simple query, if that is possible now. Read-only transactions on a standby then never reach the
    /// primary.
    #[inline(never)]
    pub(crate) fn begin_transaction(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) -> bool {
        // Otherwise its first statement is likely to need the primary anyway, for a catalog query or a WAL position.
        let saves_work = self.requests.request_number() > 0
            && ctx.shared.cache.is_none()
            && !logs_messages(&ctx.config)
            && self.plan_state(ctx).is_some()
            && !self.prepared.statements.contains(b"");
        let can_defer = (saves_work || self.listening.used().is_some())
            && self.requests.is_all_answered()
            && !self.requests.is_replaying()
            && !ctx.routes.quirks
            && !self.is_blocked_statement(ctx, query, text);
        if !can_defer || !self.defer_begin(ctx, query, BeginOptions::default()) {
            return false;
        }
        self.log_statement(ctx, text);
        self.send_to_client(ctx, |out| {
            backend::put_command_complete(out, begin_tag(text));
            backend::put_ready(out, TxStatus::InTransaction);
        });
        true
    }

    /// Opens a transaction that no server knows of yet; returns whether that is possible now.
    pub(crate) fn defer_begin(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        options: BeginOptions,
    ) -> bool {
        let may_begin = self.transaction.is_none() && !self.must_wait_to_begin(ctx);
        let Some(write_node) = self.write_node(ctx).filter(|_| may_begin) else { return false };
        self.join_shared_pool(ctx);
        self.count_statement(ctx, write_node, query);
        self.begin(ctx.shared.now, None, Some(options));
        self.requests.note_begin(ctx.shared.now);
        self.update_status(ctx);
        true
    }

    /// Answers a BEGIN at the head of the input: `[Parse] Bind [Describe] Execute`, first in its batch.
    /// Returns `None` if the messages must be handled one by one.
    pub(crate) fn begin_transaction_in_batch(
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
                && (self.prepared.statements.contains(parse.name) || self.is_closing(parse.name))
        });
        let has_parameters = frontend::bind(batch.bind).ok()?.parameter_count > 0;
        if is_taken || has_parameters || !batch.portal.is_empty() {
            return None;
        }
        if let Err(halt) = self.drain(ctx, None) {
            return Some(Err(halt));
        }
        if !self.defer_begin(ctx, query, options) {
            return None;
        }
        if let (Some(parse), Some(whole)) = (parse, batch.parse) {
            self.add_statement(parse.name, query, parse.text.into(), PrepareSource::Message(whole.into()));
        }
        let text = self.prepared.statements.get(batch.statement).map(|prepared| Rc::clone(&prepared.text));
        let text = text.unwrap_or_default();
        self.log_statement(ctx, &text);
        self.activity.log_further_messages(ctx, rest.get(..batch.length)?);
        self.send_to_client(ctx, |out| {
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
