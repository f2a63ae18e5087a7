//! Prepares the reads of a pipeline: several executions before one Sync or Flush, as psycopg sends them.
//!
//! No message may follow an attempt until its answer is there. One attempt for each read would therefore cost the round trips that
//! the pipeline is meant to save. So all reads up to the Sync or Flush share one attempt, and if it fails, all originals run.
//! A pipeline with any other statement is forwarded, with the reason `pipeline`.
//!
//! Outside of a transaction there are no savepoints, and an error ends the implicit transaction of the sync group. That is safe
//! only if no earlier statement of the group can notice it: the rule is the same as for read batches.

use std::rc::Rc;

use super::Balanced;
use super::decode::{Decoded, may_continue};
use super::held::{Form, HeldRead};
use super::route::{Messages, ResolvedRoute};
use super::speculation::Speculation;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::Halt;
use crate::session::listen::calls_listening_channels;
use crate::session::prepared::{Prepared, new_statement};
use crate::session::transaction::needs_time_of_primary;
use base::types::PoolSlot;
use base::wire::frame::{self, Header};
use base::wire::frontend;
use base::wire::single_execution::SingleExecution;
use routing::route::WriteKind;
use routing::statement::route_cache::RouteEntry;
use sql::has_time_keyword;
use state::shm::Unprepared;

/// Bytes of a pipeline after which an attempt ends. The next reads get their own, a round trip later.
const MAX_LENGTH: usize = 48 * 1024;

/// Reads of an attempt while the first one is being measured. The later ones can then be prepared.
const MEASURED_READS: usize = 16;

/// The part of a pipeline that one attempt serves.
pub(super) struct Pipeline<'a> {
    /// Its executions, and the Flush or Sync behind them.
    pub(super) messages: &'a [u8],
    pub(super) has_sync: bool,
    /// Each execution with its messages, without a Sync.
    executions: Vec<(SingleExecution<'a>, &'a [u8])>,
}

impl<'a> Pipeline<'a> {
    /// Reads up to `limit` executions of unnamed statements. `None`: other messages come before the end of the input.
    fn read(input: &'a [u8], limit: usize) -> Result<Option<Pipeline<'a>>, Halt> {
        let mut executions = Vec::new();
        let mut rest = input;
        while let Some(execution) = SingleExecution::read_with_optional_sync(rest) {
            if execution.parse.is_none() || !execution.statement.is_empty() || !execution.portal.is_empty() {
                return Ok(None);
            }
            let messages = frame::before(input, rest);
            if executions.len() == limit || messages.len() > MAX_LENGTH {
                return Ok(Some(Pipeline { messages, has_sync: false, executions }));
            }
            let (own, behind) = rest.split_at(execution.length_without_sync());
            executions.push((execution, own));
            rest = behind;
        }
        if may_continue(rest) {
            // The client expects no reply before its Flush or Sync.
            return Err(Halt::Incomplete);
        }
        let mut has_sync = false;
        while !rest.is_empty() {
            match frame::header(rest)? {
                Some(Header {
                    kind: kind @ (frontend::FLUSH | frontend::SYNC),
                    length: frame::HEADER_LENGTH,
                }) if !has_sync => has_sync = kind == frontend::SYNC,
                // libpq's users often send a Flush behind the Sync. It stays in the input.
                Some(Header { kind: frontend::FLUSH, length }) if length == rest.len() => break,
                _ => return Ok(None),
            }
            rest = &rest[frame::HEADER_LENGTH..];
        }
        Ok(Some(Pipeline { messages: frame::before(input, rest), has_sync, executions }))
    }
}

/// True if the messages of the input can form one attempt. Waits for their Flush or Sync.
pub(super) fn is_pipeline(request: &Decoded<'_>) -> Result<bool, Halt> {
    Ok(Pipeline::read(request.input, usize::MAX)?.is_some())
}

/// True if the earlier messages of the sync group cannot notice a failed attempt.
pub(super) fn can_undo_in_sync_group(core: &Core) -> bool {
    let Core { requests, state, .. } = core;
    if requests.has_effects() {
        return false;
    }
    if state.transaction().is_some() {
        return true;
    }
    let has_named_portal = state.prepared().portals().names().next().is_some();
    let has_own_snapshots = requests.sent_statements() == 0 || !state.keeps_snapshot();
    !requests.has_dependent_statement() && !has_named_portal && has_own_snapshots
}

impl Balanced {
    /// Adds the reads of the pipeline that begins with `request` to an attempt, and to the open sync group.
    pub(super) fn put_pipeline<'a>(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'a>,
        speculation: &mut Speculation,
        out: &mut Vec<u8>,
    ) -> Result<Pipeline<'a>, Unprepared> {
        let Ok(Some(mut pipeline)) = Pipeline::read(request.input, usize::MAX) else {
            return Err(Unprepared::Pipeline);
        };
        let is_measuring = self.unprepared_reason_of_text(ctx, &request.query, request.text()).is_some();
        let mut reads = Vec::new();
        for (execution, _) in &pipeline.executions {
            reads.push(
                self.admit_pipelined_read(ctx, speculation.slot, execution).ok_or(Unprepared::Pipeline)?,
            );
        }
        // The rest of a pipeline can be prepared only if its first part does not need the implicit transaction.
        let is_in_transaction = self.core.state.transaction().is_some();
        let is_independent = reads.iter().all(|(_, facts)| facts.batch_group().is_ok());
        if is_measuring
            && (is_in_transaction || is_independent)
            && let Ok(Some(start)) = Pipeline::read(request.input, MEASURED_READS)
        {
            pipeline = start;
        }
        // Only at a Sync does a server report a reload, after which kept statements have outdated literals.
        let sees_reload = pipeline.has_sync || is_in_transaction;

        for ((execution, messages), (prepared, facts)) in pipeline.executions.iter().zip(reads) {
            ctx.client.set_last_route_entry(&facts);
            let read = match self.unprepared_reason_of_text(ctx, prepared.query(), prepared.text()) {
                Some(reason) => Err(reason),
                None if prepared.literal_settings().is_some() && !sees_reload => Err(Unprepared::Text),
                None => {
                    self.put_execution(ctx, speculation.slot, Rc::clone(&facts), execution, &prepared, out)
                }
            };
            self.core.state.note_built_in_settings(&facts.effects);
            match read {
                Ok(read) => speculation.reads.push(read),
                Err(reason) => {
                    ctx.client.note_unprepared(Some(reason));
                    out.extend_from_slice(messages);
                    speculation.reads.push(HeldRead {
                        entry: facts,
                        prepared: Some(Rc::clone(&prepared)),
                        form: Form::Parsed,
                        substitute: None,
                    });
                }
            }
            let route = ResolvedRoute { node: speculation.node, write: WriteKind::No, is_plain: true };
            self.record_execution(ctx, messages, execution, &prepared, route);
            self.core.state.prepared_mut().define(prepared);
            for _ in frame::messages(messages) {
                self.core.requests.note_sync_group_message();
            }
        }
        if !is_independent {
            self.core.requests.note_dependent_statement();
        }
        let executed: usize = pipeline.executions.iter().map(|(_, messages)| messages.len()).sum();
        ctx.client.log_further_messages(&ctx.config, &pipeline.messages[executed..]);
        Ok(pipeline)
    }

    /// Returns the statement and the facts of a known read that may run twice, and may run on this connection at once.
    fn admit_pipelined_read(
        &mut self,
        ctx: &mut Ctx<'_>,
        slot: PoolSlot,
        execution: &SingleExecution<'_>,
    ) -> Option<(Rc<Prepared>, Rc<RouteEntry>)> {
        let parse = execution.parsed().ok()??;
        if !parse.text.is_ascii() && !self.core.state.gucs().encoding().is_utf8() {
            return None;
        }
        let query = ctx.shared.parsed_queries.find(parse.text)?;
        if self.core.state.rules(ctx, &query, parse.text).in_force().next().is_some()
            || query.statements.iter().any(calls_listening_channels)
            || (needs_time_of_primary(ctx, &self.core) && has_time_keyword(execution.bind_parameters()))
        {
            return None;
        }
        let facts = self.admit_read(ctx, slot, &query, parse.text, Messages::PartOfSyncGroup)?;
        // A read that makes the attempt fail would let all reads run twice.
        let is_trouble = matches!(
            facts.preparation.borrow().unprepared_reason(),
            Some(Unprepared::Long | Unprepared::Slower | Unprepared::Failed)
        );
        if !facts.is_repeatable || (is_trouble && !ctx.config.debug_batches) {
            return None;
        }
        Some((Rc::new(new_statement(ctx, &mut self.core, &query, &parse)), facts))
    }
}
