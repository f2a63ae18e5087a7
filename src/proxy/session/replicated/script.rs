//! Executes the statements of a simple query one by one, so that each follows the rules of single statements.
//!
//! As in PostgreSQL, they run in one transaction unless the text contains BEGIN or COMMIT, and an error skips
//! the rest.

use super::statement::ReplicatedStatement;
use super::{Replicated, RequestEnd, SyncGroup};
use crate::session::client::{Ctx, MAX_STATEMENT_LENGTH};
use crate::session::halt::{ErrorReply, Halt};
use base::wire::backend::TxStatus;
use base::wire::{frame, frontend};
use sql::{Kind, ParseOutcome, ParsedQuery, Statement};

/// Statements of a simple query.
pub(super) struct Script {
    parts: Vec<ScriptPart>,
    /// Index of the next one.
    next: usize,
}

/// A statement in the encoding of the client.
struct ScriptPart {
    text: Vec<u8>,
    /// Number of characters before it.
    offset: usize,
}

impl Script {
    pub(super) fn memory(&self) -> usize {
        self.parts.iter().map(|part| size_of::<ScriptPart>() + part.text.len()).sum()
    }

    /// Number of characters before the statement that is running.
    pub(super) fn offset(&self) -> usize {
        let running = self.next.checked_sub(1).and_then(|at| self.parts.get(at));
        running.map_or(0, |part| part.offset)
    }
}

impl Replicated {
    /// True if the next statement of a script could not be started yet.
    pub(super) fn is_script_waiting(&self) -> bool {
        self.request.is_none() && self.script.is_some()
    }

    /// Turns the internal transaction into the client's one, as PostgreSQL does at a BEGIN that follows other
    /// statements of the same message.
    pub(super) fn adopt_internal_transaction(&mut self, executed: &[ReplicatedStatement]) {
        if self.in_internal_transaction && executed.iter().any(ReplicatedStatement::begins_transaction) {
            self.in_internal_transaction = false;
            self.status = TxStatus::InTransaction;
        }
    }

    /// Splits a simple query into its statements; `None` if it can be sent as a whole.
    pub(super) fn split_script(
        &self,
        ctx: &Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<Box<Script>> {
        let is_single = self.has_single_replica(ctx) && !self.snapshot_isolation.is_enabled;
        if is_single || text.len() > MAX_STATEMENT_LENGTH {
            return None;
        }
        let is_read = |one: &Statement| {
            matches!(one.kind, Kind::Select | Kind::Show(_) | Kind::CopyTo { to_client: true })
        };
        let count = query.statements.len();
        if count < 2 || query.parse != ParseOutcome::Ok || query.statements.iter().all(is_read) {
            return None;
        }
        let encoding = self.core.state.gucs().encoding().of_text(text);
        let whole = encoding.decode(text)?;
        let mut parts = Vec::new();
        let mut counted = 0;
        let mut offset = 0;
        for range in sql::statement_ranges(&whole, count)? {
            offset += whole.get(counted..range.start)?.chars().count();
            counted = range.start;
            parts.push(ScriptPart { text: encoding.encode(whole.get(range)?)?.into_owned(), offset });
        }
        Some(Box::new(Script { parts, next: 0 }))
    }

    /// Executes the next statement of the script, unless one is running.
    pub(super) fn continue_script(&mut self, ctx: &mut Ctx<'_>) {
        while self.request.is_none() && !ctx.client.is_closed() {
            let Some(script) = &self.script else { return };
            let Some(part) = script.parts.get(script.next) else { return };
            let is_last = script.next + 1 == script.parts.len();
            let text = part.text.clone();
            let end = if is_last { RequestEnd::Query } else { RequestEnd::ScriptPart };
            match self.replicate_statement(ctx, &text, end) {
                Ok(()) => {
                    if let Some(script) = &mut self.script {
                        script.next += 1;
                    }
                    ctx.client.forget_parser_jobs();
                    return;
                }
                Err(Halt::Reject(error)) => self.reject_script(ctx, *error),
                Err(halt) => {
                    ctx.halt(halt);
                    return ctx.show_wait(&[]);
                }
            }
        }
    }

    /// Answers the script with an error instead of executing its next statement.
    pub(super) fn reject_script(&mut self, ctx: &mut Ctx<'_>, error_reply: ErrorReply) {
        self.script = None;
        ctx.client.forget_parser_jobs();
        self.reject_replicated(ctx, RequestEnd::Query, error_reply);
    }

    /// Starts a request for one simple query.
    pub(super) fn replicate_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        text: &[u8],
        end: RequestEnd,
    ) -> Result<(), Halt> {
        let mut messages = Vec::new();
        frontend::put_query(&mut messages, text);
        if self.needs_snapshot(ctx, frontend::QUERY, frame::body(&messages))? {
            return Err(self.take_transaction_snapshot(ctx, true));
        }
        let statement = self.rewrite_for_replication(ctx, text)?;
        if statement.is_rewritten && statement.volatile_calls.is_empty() {
            messages.clear();
            frontend::put_query(&mut messages, &statement.encode(&statement.sql_text()));
        }
        let mut sync_group = SyncGroup { messages, executed: vec![statement], ..SyncGroup::default() };
        self.dispatch_replicated_request(ctx, &mut sync_group, end)
    }
}
