//! Prepares the reads of a pipeline: several executions before one Sync or Flush, as psycopg sends them.
//!
//! Automatic preparation runs a frequent read as a prepared statement that the connection keeps (its *prepared form*). The answer
//! is held back, so that the client's original text can still run if anything goes wrong. This is a *speculative execution*. An
//! *execution* here is the messages from a Parse to its Execute.
//!
//! No message may follow a speculative execution until it has been answered. One speculative execution for each read would therefore
//! cost the round trips that the pipeline is meant to save. So all reads up to the Sync or Flush share one, and if it fails, all their
//! original texts run. A pipeline that contains any other statement is forwarded as it is, with the reason `pipeline`.
//!
//! Outside of a transaction block there are no savepoints, and an error ends the implicit transaction of the sync group (the
//! messages up to the next Sync). That is safe only if no earlier statement of the group can notice it. The rule is the same as for
//! read batches, in which reads of several sessions share a transaction: a read qualifies if `RouteEntry::batch_group` succeeds for
//! it.

use std::rc::Rc;

use super::{Speculation, unprepared_reason_of_text};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::decode::{Decoded, may_continue};
use crate::session::halt::Halt;
use crate::session::listen::calls_listening_channels;
use crate::session::node_choice::{Messages, NodeChooser};
use crate::session::prepared::{Prepared, new_statement};
use crate::session::transaction::must_check_bound_times;
use base::types::PoolSlot;
use base::wire::frame::{self, Header};
use base::wire::frontend;
use base::wire::single_execution::SingleExecution;
use routing::statement::route_cache::RouteEntry;
use sql::has_time_keyword;
use state::shm::Unprepared;

/// A speculative execution ends after this many bytes of a pipeline. The next reads get their own, a round trip later.
const MAX_LENGTH: usize = 48 * 1024;

/// A text is prepared only after its original has been timed. While that is still under way for the first read, a speculative
/// execution ends after this many reads. The rest of a long pipeline can then be prepared already.
const MEASURED_READS: usize = 16;

/// An execution, and its messages without a Sync.
type Execution<'a> = (SingleExecution<'a>, &'a [u8]);

/// The statement of a read, and its entry in the route cache.
type AdmittedRead = (Rc<Prepared>, Rc<RouteEntry>);

/// The part of a pipeline that one speculative execution serves, while its reads are being added. The caller uses `admit`, then
/// `add_next` for each read, and then `finish`.
pub(crate) struct Pipeline<'a> {
    series: Series<'a>,
    /// One entry for each execution of `series` that has not been added yet, and possibly for later ones.
    reads: std::vec::IntoIter<AdmittedRead>,
    added: usize,
    /// None of the reads can notice whether it shares a transaction with the others.
    is_independent: bool,
}

impl<'a> Pipeline<'a> {
    /// Checks that all reads of the pipeline that begins with `request` may run speculatively on the connection in `slot`.
    pub(crate) fn admit(
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        chooser: &mut NodeChooser,
        request: &Decoded<'a>,
        slot: PoolSlot,
    ) -> Result<Pipeline<'a>, Unprepared> {
        let Ok(Some(mut series)) = Series::read(request.input, usize::MAX) else {
            return Err(Unprepared::Pipeline);
        };
        let is_measuring = unprepared_reason_of_text(ctx, core, &request.query, request.text()).is_some();
        let mut reads = Vec::new();
        for (execution, _) in &series.executions {
            reads
                .push(admit_pipelined_read(ctx, core, chooser, slot, execution).ok_or(Unprepared::Pipeline)?);
        }

        // Splitting the pipeline helps only if its second part can be prepared. Outside of a transaction block, that requires that
        // the first part does not depend on the implicit transaction.
        let is_independent = reads.iter().all(|(_, entry)| entry.batch_group().is_ok());
        if is_measuring
            && (core.state.transaction().is_some() || is_independent)
            && let Ok(Some(start)) = Series::read(request.input, MEASURED_READS)
        {
            series = start;
        }
        Ok(Pipeline { series, reads: reads.into_iter(), added: 0, is_independent })
    }

    /// Adds the next read to `speculation`, in its prepared form if possible. Returns the client's messages for that read and its
    /// statement, which the session must record as if it had forwarded them. Returns `None` after the last read.
    pub(crate) fn add_next(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        speculation: &mut Speculation,
    ) -> Option<(&Execution<'a>, Rc<Prepared>)> {
        let next @ (execution, messages) = self.series.executions.get(self.added)?;
        let (prepared, entry) = self.reads.next()?;
        self.added += 1;

        // A kept statement has read its literals with the settings at its Parse, such as TimeZone, and a configuration reload may
        // have changed those. The server reports a reload only at a Sync, and outside of a transaction block we send none unless
        // the client has. If we would not see the report, a text with such literals runs as the original.
        let sees_reload = self.series.has_sync || core.state.transaction().is_some();
        ctx.client.set_last_route_entry(&entry);
        let result = match unprepared_reason_of_text(ctx, core, prepared.query(), prepared.text()) {
            Some(reason) => Err(reason),
            None if prepared.literal_settings().is_some() && !sees_reload => Err(Unprepared::Text),
            None => speculation.add_execution(ctx, core, Rc::clone(&entry), execution, &prepared),
        };
        core.state.note_built_in_settings(&entry.effects);
        if let Err(reason) = result {
            ctx.client.note_unprepared(Some(reason));
            speculation.add_original(entry, &prepared, messages);
        }
        Some((next, prepared))
    }

    /// Called after the last read. Returns all messages that the speculative execution stands for, and whether they end with a
    /// Sync.
    ///
    /// If one of the reads depends on the implicit transaction, that is recorded for `can_undo_in_sync_group`.
    pub(crate) fn finish(self, ctx: &mut Ctx<'_>, core: &mut Core) -> (&'a [u8], bool) {
        let Series { messages, has_sync, executions } = self.series;
        if !self.is_independent {
            core.requests.note_dependent_statement();
        }
        let executed: usize = executions.iter().map(|(_, messages)| messages.len()).sum();
        ctx.client.log_further_messages(&ctx.config, &messages[executed..]);
        (messages, has_sync)
    }
}

/// Executions of the unnamed statement at the start of the client's input.
struct Series<'a> {
    /// The messages of all executions, and the Flush or Sync behind them.
    messages: &'a [u8],
    has_sync: bool,
    executions: Vec<Execution<'a>>,
}

impl<'a> Series<'a> {
    /// Reads up to `limit` executions. Returns `None` if the input has anything else than those and a final Flush or Sync. If
    /// `limit` or `MAX_LENGTH` is reached, the series ends there without a Sync. Fails with `Halt::Incomplete` if more input is
    /// needed to decide.
    fn read(input: &'a [u8], limit: usize) -> Result<Option<Series<'a>>, Halt> {
        let mut executions = Vec::new();
        let mut rest = input;
        while let Some(execution) = SingleExecution::read_with_optional_sync(rest) {
            if execution.parse.is_none() || !execution.statement.is_empty() || !execution.portal.is_empty() {
                return Ok(None);
            }
            let messages = frame::before(input, rest);
            if executions.len() == limit || messages.len() > MAX_LENGTH {
                return Ok(Some(Series { messages, has_sync: false, executions }));
            }
            let (own, behind) = rest.split_at(execution.length_without_sync());
            executions.push((execution, own));
            rest = behind;
        }
        if may_continue(rest) {
            // Wait for the rest. The client expects no reply before its Flush or Sync.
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
        Ok(Some(Series { messages: frame::before(input, rest), has_sync, executions }))
    }
}

/// True if the input has the shape of a pipeline that one speculative execution can serve. Waits for its Flush or Sync.
pub(crate) fn is_pipeline(request: &Decoded<'_>) -> Result<bool, Halt> {
    Ok(Series::read(request.input, usize::MAX)?.is_some())
}

/// True if a speculative execution can fail within the open sync group without any effect on the earlier messages of that group.
pub(crate) fn can_undo_in_sync_group(core: &Core) -> bool {
    let Core { requests, state, .. } = core;
    // An unanswered statement such as SET or BEGIN may be about to change the state on which the following checks rely.
    if requests.has_effects() {
        return false;
    }
    // In a transaction block, the failure is undone by a savepoint.
    if state.transaction().is_some() {
        return true;
    }
    // Otherwise it ends the implicit transaction, and with it the named portals and a snapshot that the statements share.
    let has_named_portal = state.prepared().portals().names().next().is_some();
    let has_own_snapshots = requests.sent_statements() == 0 || !state.keeps_snapshot();
    !requests.has_dependent_statement() && !has_named_portal && has_own_snapshots
}

/// Checks one read of a pipeline. It must be safe to run twice, and it must need nothing that could make it wait: its text has been
/// parsed and routed before, no rule of an operator applies to it, and it may run on this connection as it is.
fn admit_pipelined_read(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    chooser: &mut NodeChooser,
    slot: PoolSlot,
    execution: &SingleExecution<'_>,
) -> Option<AdmittedRead> {
    let parse = execution.parsed().ok()??;
    if !parse.text.is_ascii() && !core.state.gucs().encoding().is_utf8() {
        return None;
    }
    let query = ctx.shared.parsed_queries.find(parse.text)?;
    if core.state.rules(ctx, &query, parse.text).in_force().next().is_some()
        || query.statements.iter().any(calls_listening_channels)
        || (must_check_bound_times(ctx, core) && has_time_keyword(execution.bind_parameters()))
    {
        return None;
    }
    let entry = chooser.admit_read(ctx, core, slot, &query, parse.text, Messages::PartOfSyncGroup)?;
    // If one read made the speculative execution fail, all of them would run twice. So exclude those that have failed before.
    let is_trouble = matches!(
        entry.preparation.borrow().unprepared_reason(),
        Some(Unprepared::Long | Unprepared::Slower | Unprepared::Failed)
    );
    if !entry.is_repeatable || (is_trouble && !ctx.config.debug_batches) {
        return None;
    }
    Some((Rc::new(new_statement(ctx, core, &query, &parse)), entry))
}
