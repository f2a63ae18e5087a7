//! Runs the prepared form of a read, and the original if that fails.
//!
//! The session records the client's request as usual, so cancel requests, time limits and lost connections need no rules of their
//! own. Only the bytes differ: the server gets an *attempt*, whose replies are held back. Then the session gets the response that
//! the client's messages would have received, or the server gets these messages after all.
//!
//! An error of the attempt must not abort the client's transaction:
//!
//! ```text
//! client      SELECT name FROM t WHERE id = 7
//! attempt     SAVEPOINT s, Bind(7) Describe Execute, RELEASE s, Sync       in one packet
//! if it fails ROLLBACK TO s, RELEASE s, Sync                               and then the client's text
//! ```
//!
//! A transaction that begins with the attempt needs no savepoint: it is rolled back and begun again.
//!
//! Unless unique keys bound the work of the read, pgbalancer must be able to cancel it. The RELEASE is then sent only after the
//! answer has arrived (`slow_speculation.rs`).
//!
//! | The attempt | Then |
//! |---|---|
//! | succeeds | the client gets its answer |
//! | has a notice, a changed setting, a very long answer, or one that the plan may have chosen | the original runs |
//! | is cancelled, or ends with a deadlock, a time limit or a conflict with recovery | the session handles that error as the original's |
//! | has any other error | the original runs, and usually has that error, too |
//! | computes for long | pgbalancer cancels it, and the original runs (`slow_speculation.rs`) |
//!
//! Before the client gets an error, the savepoint is removed and the transaction fails. So the server frees the same locks as without
//! it. The reads of a pipeline share one attempt (`pipeline.rs`).
//!
//! lib/pq sends Parse, Describe and Sync before each execution, and the server would analyse the text each time. Outside of a
//! transaction, that request is an attempt, too: the server describes a kept statement. After any change of the columns of its
//! tables that fails, and the original runs. Within a transaction the Parse must reach the server, since it may take the snapshot.

use std::borrow::Cow;
use std::rc::Rc;
use std::time::Instant;

use smallvec::SmallVec;

use super::Balanced;
use super::auto_prepare::{Read, Substitute, needs_guard};
use super::decode::{Decoded, Protocol};
use super::forward::unnamed_parse;
use super::held::{Form, Held, HeldAnswers, HeldRead, MAX_HELD, PARSE_COMPLETE};
use super::route::ResolvedRoute;
use super::slow_speculation::SlowWatch;
use crate::pool::{CopyUse, OutstandingRequest, Reply, ServerConn, shared_name};
use crate::session::client::{Ctx, logs_messages};
use crate::session::core::servers::FAIL_TRANSACTION_SQL;
use crate::session::halt::ErrorReply;
use crate::session::handler::Handler;
use crate::session::prepared::{
    Prepared, StatementCopy, close_after_use, define_statement, describe_entry, put_copy,
};
use base::types::{NodeId, PoolSlot};
use base::wire::backend::{self, TxStatus};
use base::wire::frame::{self, Header};
use base::wire::single_execution::SingleExecution;
use base::wire::{frontend, sqlstate};
use routing::statement::preparation::Wait;
use routing::statement::route_cache::RouteEntry;
use state::shm::{GainTime, Purpose, Unprepared};

const SAVEPOINT: &str = "SAVEPOINT pgbalancer_attempt";
const RELEASE: &str = "RELEASE pgbalancer_attempt";
const ROLLBACK_TO: &str = "ROLLBACK TO pgbalancer_attempt";

/// ID of the shared statement for these commands. The unnamed one may belong to the client.
const COMMAND_ID: u64 = 0;

/// Portal of the RELEASE. The client may execute the unnamed one again.
const RELEASE_PORTAL: &[u8] = b"pgbalancer_attempt";

/// How a failed attempt is undone.
enum Undo {
    /// There is no transaction.
    Nothing,
    /// The transaction has begun with the attempt, by this text.
    Restart(Cow<'static, str>),
    Savepoint,
}

/// What an attempt waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Awaited {
    /// The answer of its last read. It has no Sync, since the client's implicit transaction continues.
    LastAnswer,
    Ready,
    /// The ReadyForQuery of the commands that prepare the server for the original, or for the error.
    Undone,
    /// The end of pgbalancer's cancel request, which could hit the next statement.
    CancelDone(TxStatus),
}

/// The prepared form of the session's unanswered messages.
pub(super) struct Speculation {
    pub(super) node: NodeId,
    pub(super) slot: PoolSlot,
    pub(super) reads: SmallVec<[HeldRead; 1]>,
    pub(super) watch: SlowWatch,
    /// The read is only described.
    is_description: bool,
    /// The client describes the statement between its Parse and its Bind.
    describes_statement: bool,
    /// The description of a guard precedes that of the statement.
    has_guard: bool,
    /// The kept description that precedes the read, and must confirm its remembered types (`predictable/remembered.rs`).
    proof: Option<Substitute>,
    /// The messages of the client, and whether it expects a ReadyForQuery for them.
    original: Vec<u8>,
    ends_request: bool,
    undo: Undo,
    /// Length of the messages of its SAVEPOINT; 0 without one.
    savepoint_length: usize,
    /// The RELEASE has not been sent yet, so that a cancel request cannot hit it.
    owes_release: bool,
    sent: Instant,
    awaited: Awaited,
    answers: HeldAnswers,
    /// Why the client must not get the answers, and the index of the answer that has shown it.
    flaw: Option<(Unprepared, usize)>,
    /// The first ErrorResponse.
    error: Option<Vec<u8>>,
    /// The client, an operator or a time limit has cancelled the request.
    is_cancelled: bool,
}

impl Speculation {
    /// Records a cancel request. It may reach the server between two statements, and must count nevertheless.
    pub(super) fn note_cancel(&mut self) {
        if !self.watch.take_own_cancel() {
            self.is_cancelled = true;
        }
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        !matches!(self.undo, Undo::Nothing)
    }

    /// True once the server has confirmed the BEGIN or the SAVEPOINT to which a cancelled read is rolled back.
    pub(super) fn can_undo_cancel(&self, connection: &ServerConn) -> bool {
        match self.undo {
            Undo::Nothing => true,
            Undo::Restart(_) => !connection.outstanding.contains(&OutstandingRequest::Begin),
            Undo::Savepoint => self.answers.count() > 0,
        }
    }

    /// True if pgbalancer must be able to cancel it. Outside of a transaction that costs nothing, so keys do not matter there.
    fn needs_watch(&self) -> bool {
        let may_be_slow = |read: &HeldRead| {
            read.substitute.is_some() && !(self.is_in_transaction() && read.entry.effects.is_bounded_by_keys)
        };
        !self.is_description && self.reads.iter().any(may_be_slow)
    }

    pub(super) fn memory(&self) -> usize {
        self.original.capacity() + self.answers.memory()
    }

    /// Returns the index of the first read's answer. A SAVEPOINT, guards and a proof come before it.
    fn first_answer(&self) -> usize {
        usize::from(matches!(self.undo, Undo::Savepoint) || self.is_description)
            + 2 * usize::from(self.proof.is_some())
            + usize::from(self.has_guard)
    }

    /// Returns the index of the read that has caused the flaw, and the flaw.
    fn flawed_read(&self) -> Option<(usize, Unprepared)> {
        let (reason, answer) = self.flaw?;
        Some((answer.saturating_sub(self.first_answer()).min(self.reads.len() - 1), reason))
    }

    /// Appends the responses to the first `count` reads. Stops at an answer that the client must not get.
    fn put_responses(&self, ctx: &Ctx<'_>, count: usize, out: &mut Vec<u8>) -> Result<(), Unprepared> {
        if self.proof.is_some() && count > 0 {
            let confirmed =
                frame::messages(self.answers.get(1)).next().map(|(_, message)| frame::body(message));
            if confirmed != self.reads[0].prepared.as_deref().and_then(Prepared::parameter_types) {
                return Err(Unprepared::Failed);
            }
        }
        for (read, index) in self.reads.iter().take(count).zip(self.first_answer()..) {
            for part in read.response(ctx, self.answers.get(index))? {
                out.extend_from_slice(part);
            }
        }
        Ok(())
    }

    /// Decides about an attempt that has no answer for the client. Keeps its error if the client must get that, and returns the
    /// statements that undo it.
    fn give_up(&mut self, status: TxStatus) -> Vec<&str> {
        let has_failed = status == TxStatus::Failed;
        let needs_savepoint = matches!(self.undo, Undo::Savepoint);
        let has_savepoint =
            needs_savepoint && (1..=self.first_answer() + self.reads.len()).contains(&self.answers.count());
        let is_final = match self
            .error
            .as_deref()
            .map(|error| backend::error(frame::body(error)).unwrap_or_default().sqlstate())
        {
            None => false,
            Some(_) if needs_savepoint && !has_savepoint => true,
            Some(sqlstate::QUERY_CANCELED) if self.watch.has_cancelled() => self.is_cancelled,
            // A repetition would wait again, or would hide what another session has done on purpose.
            Some(code) => {
                code.starts_with(sqlstate::class::TRANSACTION_ROLLBACK)
                    || code.starts_with(sqlstate::class::OPERATOR_INTERVENTION)
                    || code == sqlstate::LOCK_NOT_AVAILABLE
            }
        };
        if !is_final {
            self.error = None;
        }
        match &self.undo {
            Undo::Savepoint if has_failed && has_savepoint && is_final => {
                vec![ROLLBACK_TO, RELEASE, FAIL_TRANSACTION_SQL]
            }
            Undo::Savepoint if has_failed && has_savepoint => vec![ROLLBACK_TO, RELEASE],
            Undo::Restart(begin) if has_failed && !is_final => vec!["ROLLBACK", &**begin],
            _ => Vec::new(),
        }
    }

    /// Appends the response with an error: the answers before the flaw, and the description of the next rows if there is one.
    fn put_failure(&self, ctx: &Ctx<'_>, error: &[u8], out: &mut Vec<u8>) {
        let failed = self.flawed_read().map_or(0, |(index, _)| index);
        if self.put_responses(ctx, failed, out).is_ok()
            && let Some(read) = self.reads.get(failed)
        {
            let answer = self.answers.get(self.first_answer() + failed);
            let is_metadata = |kind| {
                matches!(
                    kind,
                    backend::PARAMETER_DESCRIPTION | backend::BIND_COMPLETE | backend::ROW_DESCRIPTION
                )
            };
            let length = frame::messages(answer)
                .take_while(|(header, _)| is_metadata(header.kind))
                .map(|(header, _)| header.length)
                .sum();
            if length > 0
                && let Some(parts) = read.form.response(ctx, read.prepared.as_deref(), &answer[..length])
            {
                out.extend(parts.concat());
            }
        }
        out.extend_from_slice(error);
    }
}

/// Sending.
impl Balanced {
    /// True if a kept statement should answer the `Parse Describe Sync` of a plain statement.
    pub(super) fn wants_kept_description(&self, ctx: &Ctx<'_>, request: &Decoded<'_>) -> bool {
        matches!(&request.protocol, Protocol::Described { parse, has_describe: true } if parse.name.is_empty())
            && self.core.requests.is_all_answered()
            && self.core.state.transaction().is_none()
            // The guard covers tables, but no functions of users.
            && ctx.client.route_entry_of(&request.query).is_some_and(|entry| entry.batch_group().is_ok())
            && self.unprepared_reason_of_text(ctx, &request.query, request.text()).is_none()
    }

    /// Sends the prepared form of a request, and returns the length of the input that it stands for. After an error nothing is sent.
    #[inline(never)]
    pub(super) fn begin_speculation(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        route: ResolvedRoute,
    ) -> Result<usize, Unprepared> {
        let facts = Rc::clone(ctx.client.route_entry_of(&request.query).ok_or(Unprepared::Statement)?);
        let mut out = ctx.shared.scratch.buffers().take();
        let mut speculation = self.new_speculation(ctx, route.node, &mut out)?;
        let mut messages = request.messages;
        let mut end = Some(OutstandingRequest::Sync { reply: Reply::Forward });
        match &request.protocol {
            Protocol::Simple(text) => {
                let read = Read { text, types: &[], request: None };
                let substitute =
                    Some(self.put_prepared(ctx, speculation.slot, &facts, &request.query, read, &mut out)?);
                frontend::put_describe(&mut out, frontend::PORTAL, b"");
                frontend::put_execute(&mut out, b"");
                if self.core.state.transaction().is_some() {
                    frontend::put_close(&mut out, frontend::PORTAL, b"");
                }
                speculation.reads.push(HeldRead {
                    entry: facts,
                    prepared: None,
                    form: Form::Simple,
                    substitute,
                });
                self.begin_request(ctx, Some(route.node));
                self.record_query(ctx, request, route);
                end = Some(OutstandingRequest::Query);
            }
            Protocol::Known(execution, prepared) if execution.has_sync => {
                self.put_single_execution(ctx, &mut speculation, facts, execution, prepared, &mut out)?;
                if self.core.requests.sync_group_node().is_none() {
                    self.begin_request(ctx, Some(route.node));
                }
                self.record_execution(ctx, messages, execution, prepared, route);
            }
            Protocol::Known(..) | Protocol::Parsed(..) => {
                let pipeline = self.put_pipeline(ctx, request, &mut speculation, &mut out)?;
                messages = pipeline.messages;
                if !pipeline.has_sync {
                    end = None;
                }
            }
            Protocol::Described { parse, .. } => {
                let pid = ctx.pool.held(speculation.slot).pid;
                let substitute =
                    Some(self.put_description(ctx, speculation.slot, &facts, parse, &mut out)?);
                let prepared = define_statement(ctx, &mut self.core, &request.query, parse);
                speculation.reads.push(HeldRead {
                    entry: facts,
                    prepared: Some(prepared),
                    form: Form::Parsed,
                    substitute,
                });
                speculation.is_description = true;
                self.core.requests.time_description(ctx.shared, true);
                ctx.set_last_statement(parse.text);
                if logs_messages(&ctx.config) {
                    self.core.servers.log_sent_messages(ctx, route.node, pid, messages, parse.text);
                }
            }
        }
        self.send_speculation(ctx, speculation, out, messages, end);
        Ok(messages.len())
    }

    /// Creates an attempt without reads, and appends its SAVEPOINT if it needs one.
    fn new_speculation(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        out: &mut Vec<u8>,
    ) -> Result<Box<Speculation>, Unprepared> {
        ctx.renew_kept_statements();
        let slot = self.core.servers.link(node).pool_slot();
        let connection = ctx.pool.held(slot);
        // Any other message could fail, and the server would then skip the attempt.
        let cannot_fail = |it: &OutstandingRequest| {
            matches!(
                it,
                OutstandingRequest::Begin
                    | OutstandingRequest::Prelude
                    | OutstandingRequest::Close { reply: Reply::Hide, .. }
            )
        };
        if !connection.outstanding.iter().all(cannot_fail) || !connection.stream.is_between_messages() {
            return Err(Unprepared::Connection);
        }
        let undo = match self.core.state.transaction() {
            None => Undo::Nothing,
            Some(tx) if begins_now(connection) => Undo::Restart(tx.begin_sql(tx.write_node() == Some(node))),
            Some(_) => {
                put_command(connection, SAVEPOINT, b"", out);
                Undo::Savepoint
            }
        };
        Ok(Box::new(Speculation {
            node,
            slot,
            reads: SmallVec::new(),
            watch: SlowWatch::default(),
            is_description: false,
            describes_statement: false,
            has_guard: false,
            proof: None,
            original: ctx.shared.scratch.buffers().take(),
            ends_request: true,
            undo,
            savepoint_length: out.len(),
            owes_release: false,
            sent: ctx.shared.now,
            awaited: Awaited::Ready,
            answers: HeldAnswers::default(),
            flaw: None,
            error: None,
            is_cancelled: false,
        }))
    }

    /// Adds the only read of an attempt, behind the proof of its types if it needs one.
    #[inline(always)]
    fn put_single_execution(
        &self,
        ctx: &mut Ctx<'_>,
        speculation: &mut Speculation,
        entry: Rc<RouteEntry>,
        execution: &SingleExecution<'_>,
        prepared: &Rc<Prepared>,
        out: &mut Vec<u8>,
    ) -> Result<(), Unprepared> {
        if let Some(parse) = prepared.unconfirmed_parse() {
            if speculation.is_in_transaction() {
                return Err(Unprepared::Protocol);
            }
            speculation.proof = Some(self.put_description(ctx, speculation.slot, &entry, &parse, out)?);
        }
        let read = self.put_execution(ctx, speculation.slot, entry, execution, prepared, out);
        if read.is_err()
            && let Some(proof) = speculation.proof
            && proof.is_new
        {
            // Its Parse is not sent after all.
            ctx.pool.held(speculation.slot).remove_shared(proof.id);
        }
        speculation.reads.push(read?);
        speculation.describes_statement = execution.describes_statement;
        speculation.has_guard = needs_guard(execution);
        Ok(())
    }

    /// Appends the prepared form of an execution, up to its Execute.
    pub(super) fn put_execution(
        &self,
        ctx: &mut Ctx<'_>,
        slot: PoolSlot,
        entry: Rc<RouteEntry>,
        execution: &SingleExecution<'_>,
        prepared: &Rc<Prepared>,
        out: &mut Vec<u8>,
    ) -> Result<HeldRead, Unprepared> {
        let (form, read) = self.unnamed_read(prepared, execution).ok_or(Unprepared::Protocol)?;
        let substitute = Some(self.put_prepared(ctx, slot, &entry, prepared.query(), read, out)?);
        // After an earlier Parse, `Form::response` compares the columns with those that the client knows.
        if execution.describes || execution.parse.is_none() {
            frontend::put_describe(out, frontend::PORTAL, b"");
        }
        frontend::put_execute_with_limit(out, b"", execution.row_limit);
        Ok(HeldRead { entry, prepared: Some(Rc::clone(prepared)), form, substitute })
    }

    /// Completes and sends the messages of an attempt. `end`: the last message of `original`, if it ends the request.
    fn send_speculation(
        &mut self,
        ctx: &mut Ctx<'_>,
        mut speculation: Box<Speculation>,
        mut out: Vec<u8>,
        original: &[u8],
        end: Option<OutstandingRequest>,
    ) {
        let is_in_transaction = speculation.is_in_transaction();
        let needs_watch = speculation.needs_watch();
        if is_in_transaction && needs_watch {
            // The server would otherwise confirm the BEGIN or the SAVEPOINT only together with the answer of the read.
            let flush_start = out.len();
            frontend::put_flush(&mut out);
            let flush_length = out.len() - flush_start;
            out[speculation.savepoint_length..].rotate_right(flush_length);
        }
        if matches!(speculation.undo, Undo::Savepoint) {
            speculation.owes_release = needs_watch;
            if !speculation.owes_release {
                put_release(ctx.pool.held(speculation.slot), &mut out);
            }
            // The SAVEPOINT and its RELEASE.
            ctx.pool.count_own_queries(Purpose::Attempts, 2);
        }
        let connection = ctx.pool.held(speculation.slot);
        // Within a transaction, an additional Sync ends nothing.
        if end.is_some() || is_in_transaction {
            frontend::put_sync(&mut out);
        } else {
            frontend::put_flush(&mut out);
            speculation.awaited = Awaited::LastAnswer;
        }

        let mut entries = SmallVec::<[_; 4]>::new();
        entries.push(OutstandingRequest::Speculation);
        let mut statements = speculation.reads.iter().filter_map(|read| read.prepared.as_deref());
        let mut parsed = None;
        for (header, _) in frame::messages(original) {
            match header.kind {
                frontend::PARSE => {
                    // The server does not get the Parse, so its unnamed statement is no longer the session's.
                    connection.statements.remove(b"");
                    parsed = statements.next();
                    entries.extend(parsed.map(unnamed_parse));
                }
                frontend::DESCRIBE if speculation.is_description || speculation.describes_statement => {
                    entries.push(describe_entry(parsed))
                }
                // Without an entry or a Sync, its columns would count for a later Describe.
                frontend::DESCRIBE if end.is_none() => entries.push(describe_entry(None)),
                _ => {}
            }
        }
        self.core.requests.note_sent(original);
        speculation.ends_request = end.is_some();
        if let Some(end) = end {
            self.close_request(&end);
            entries.push(end);
        }
        connection.send(ctx.wire, &out, entries);

        if needs_watch {
            speculation.watch.start(ctx.shared, speculation.reads.len(), self.time_limit(connection));
        }
        speculation.original.extend_from_slice(original);
        speculation.answers = HeldAnswers::reusing(out);
        speculation.answers.described_execution =
            speculation.describes_statement.then_some(speculation.first_answer());
        self.speculation = Some(speculation);
    }
}

/// Receiving.
impl Balanced {
    /// Takes a reply that the queue holds back. Returns false if the message concerns the session instead.
    #[inline(always)]
    pub(super) fn hold_message(&mut self, ctx: &mut Ctx<'_>, header: Header, message: &[u8]) -> bool {
        let speculation = self.speculation.as_deref_mut().expect("only an attempt holds replies back");
        let index = speculation.answers.count();
        let held = speculation.answers.push(header, message);
        if header.kind == backend::READY_FOR_QUERY {
            self.on_speculation_answered(ctx, backend::ready(frame::body(message)).ok());
            return true;
        }
        let fields = || backend::error(frame::body(message)).unwrap_or_default();
        let reason = match held {
            Held::Kept | Held::Ready => {
                if speculation.awaited == Awaited::LastAnswer
                    && speculation.answers.count() == speculation.reads.len()
                {
                    self.on_speculation_answered(ctx, Some(TxStatus::Idle));
                }
                return true;
            }
            Held::Error if fields().is_fatal() => return false,
            // The warning of a server that shuts down.
            Held::Notice
                if matches!(fields().sqlstate(), sqlstate::ADMIN_SHUTDOWN | sqlstate::CRASH_SHUTDOWN) =>
            {
                return false;
            }
            Held::Error => {
                // Only the start of a longer error has arrived. The original will report it.
                if header.length <= MAX_HELD {
                    speculation.error.get_or_insert_with(|| message.to_vec());
                }
                if speculation.awaited == Awaited::LastAnswer {
                    // The server skips all messages up to a Sync.
                    speculation.awaited = Awaited::Ready;
                    self.core.servers.send_own(ctx, speculation.node, |_, out| frontend::put_sync(out));
                }
                if speculation.watch.has_cancelled() { Unprepared::Slower } else { Unprepared::Failed }
            }
            Held::TooLong => Unprepared::Long,
            Held::Notice | Held::Setting | Held::Unexpected => Unprepared::Failed,
        };
        if speculation.awaited != Awaited::Undone {
            speculation.flaw.get_or_insert((reason, index));
        }
        !matches!(header.kind, backend::PARAMETER_STATUS | backend::NOTIFICATION_RESPONSE)
    }

    /// Handles the last reply to the messages of the attempt. `status`: `None` if the server has sent an invalid one.
    #[inline(never)]
    fn on_speculation_answered(&mut self, ctx: &mut Ctx<'_>, status: Option<TxStatus>) {
        let mut speculation = self.speculation.take().expect("only an attempt holds replies back");
        ctx.pool.held(speculation.slot).on_speculation_complete();
        speculation.watch.stop();
        let awaits_own_cancel = speculation.awaited != Awaited::Undone
            && speculation.watch.has_cancelled()
            && self.core.requests.awaits_cancel();
        match status.filter(|status| *status != TxStatus::Idle || !speculation.is_in_transaction()) {
            Some(status) if awaits_own_cancel => {
                speculation.awaited = Awaited::CancelDone(status);
                self.speculation = Some(speculation);
            }
            Some(status) => self.continue_speculation(ctx, speculation, status),
            // Later statements of the client's transaction would be committed one by one.
            None => self.drop_node(
                ctx,
                speculation.node,
                "it has left a transaction, or sent an invalid message",
                true,
            ),
        }
    }

    /// Continues an attempt that has waited for the end of a cancel request.
    pub(super) fn on_speculation_cancel_done(&mut self, ctx: &mut Ctx<'_>) {
        let Some(mut speculation) = self.speculation.take() else { return };
        if let Awaited::CancelDone(status) = speculation.awaited {
            speculation.awaited = Awaited::Ready;
            self.continue_speculation(ctx, speculation, status);
            self.wake_or_release(ctx);
        } else {
            speculation.watch.note_cancel_done(ctx.shared.now);
            self.speculation = Some(speculation);
        }
    }

    /// Takes the next step when the server owes nothing for the attempt: releases, answers, undoes, fails, or runs the original.
    fn continue_speculation(
        &mut self,
        ctx: &mut Ctx<'_>,
        mut speculation: Box<Speculation>,
        status: TxStatus,
    ) {
        speculation.is_cancelled |= self.core.requests.is_cancelled();
        let slot = speculation.slot;
        // After an error, `give_up` removes the savepoint. Otherwise the attempt continues as if it had included its RELEASE.
        if std::mem::take(&mut speculation.owes_release) && status == TxStatus::InTransaction {
            let mut release = ctx.shared.scratch.buffers().take();
            put_release(ctx.pool.held(slot), &mut release);
            send_commands(ctx, slot, &mut release);
            ctx.shared.scratch.buffers().recycle(release);
            self.speculation = Some(speculation);
            return;
        }

        let mut response = ctx.shared.scratch.buffers().take();
        let mut commands = Vec::new();
        if speculation.awaited != Awaited::Undone {
            let outcome = match speculation.flawed_read() {
                Some((_, reason)) => Err(reason),
                None => speculation.put_responses(ctx, speculation.reads.len(), &mut response),
            };
            let Err(reason) = outcome else {
                self.note_success(ctx, &speculation);
                self.deliver_speculation(ctx, &speculation, response, status);
                ctx.shared.scratch.buffers().recycle(speculation.original);
                ctx.shared.scratch.buffers().recycle(speculation.answers.into_buffer());
                return;
            };
            self.note_failure(ctx, &speculation, reason);
            response.clear();
            for text in speculation.give_up(status) {
                put_command(ctx.pool.held(slot), text, b"", &mut commands);
            }
        }
        if commands.is_empty() && speculation.is_cancelled && speculation.error.is_none() {
            let error = ErrorReply::Local(
                sqlstate::QUERY_CANCELED,
                "canceling statement due to user request".to_owned(),
            );
            error.put(speculation.error.insert(Vec::new()));
            if status == TxStatus::InTransaction {
                put_command(ctx.pool.held(slot), FAIL_TRANSACTION_SQL, b"", &mut commands);
            }
        }

        if !commands.is_empty() {
            ctx.pool.count_own_queries(Purpose::Attempts, 1);
            frontend::put_close(&mut commands, frontend::PORTAL, b"");
            send_commands(ctx, slot, &mut commands);
            speculation.awaited = Awaited::Undone;
            self.speculation = Some(speculation);
        } else if let Some(error) = &speculation.error {
            speculation.put_failure(ctx, error, &mut response);
            self.deliver_speculation(ctx, &speculation, response, status);
            if self.core.requests.sync_group_node() == Some(speculation.node)
                && self.core.requests.query_failed()
            {
                // The server has received a Sync since the error, so the session must skip the rest of the sync group itself.
                self.core.end_sync_group(ctx, speculation.node);
            }
        } else {
            self.send_original(ctx, &speculation);
        }
    }

    /// Lets the session read a response as if the server had sent it for the client's messages.
    fn deliver_speculation(
        &mut self,
        ctx: &mut Ctx<'_>,
        speculation: &Speculation,
        mut response: Vec<u8>,
        status: TxStatus,
    ) {
        if speculation.ends_request {
            backend::put_ready(&mut response, status);
        }
        self.read_response(ctx, speculation.node, speculation.slot, &response);
        ctx.shared.scratch.buffers().recycle(response);
    }

    /// Sends the client's own messages. Their entries are in the queue already.
    fn send_original(&mut self, ctx: &mut Ctx<'_>, speculation: &Speculation) {
        ctx.shared.count_time(GainTime::FailedSpeculations, ctx.shared.now - speculation.sent);
        ctx.pool.count_own_queries(Purpose::Attempts, 1);
        let mut original = &*speculation.original;
        // The client knows the types of the statement. The attempt may have released its locks, so they may have changed.
        if let [HeldRead { form, prepared: Some(prepared), .. }] = &*speculation.reads
            && prepared.types().is_some()
        {
            if *form == Form::Parsed {
                // The copy replaces the client's second Parse.
                original = prepared.strip_parse(original).unwrap_or(original);
                self.read_response(ctx, speculation.node, speculation.slot, PARSE_COMPLETE);
            }
            self.core.servers.send_own(ctx, speculation.node, |connection, out| {
                if !StatementCopy::own(connection, prepared).exists() {
                    connection.put_ahead(|connection| {
                        put_copy(&self.core, connection, prepared, None, CopyUse::Follows, out)
                    });
                }
            });
            close_after_use(ctx, &self.core, speculation.node, prepared);
        }
        self.core.servers.send_to(ctx, speculation.node, original);
        if !speculation.ends_request {
            // A time limit may have asked for the replies during the attempt.
            self.core.servers.send_own(ctx, speculation.node, |_, out| frontend::put_flush(out));
        }
    }

    /// Records the times of the reads. The server sends their answers together, so each gets an equal share.
    fn note_success(&mut self, ctx: &mut Ctx<'_>, speculation: &Speculation) {
        let total = ctx.shared.now - speculation.sent;
        let wait = Wait { end: ctx.shared.now, total, reads: speculation.reads.len() as u32 };
        ctx.shared.stalls.note_answer(speculation.node, wait, speculation.reads[0].values());
        // A description runs no statement.
        for (index, read) in speculation.reads.iter().enumerate().filter(|_| !speculation.is_description) {
            self.core.requests.note_speculation(index, read.substitute.map(|_| Ok(())));
            // After a wait for a lock, the time says nothing about the plan.
            if !speculation.watch.has_waited_for_lock() {
                read.note_time(&mut ctx.shared.stalls, speculation.node, wait, 1);
                if read.entry.awaits_batches() {
                    let length = speculation.answers.get(speculation.first_answer() + index).len();
                    read.entry.batch_limit.note_answer(
                        length,
                        1,
                        ctx.pool.connections.round_trips.server_time(speculation.node, wait.share()),
                    );
                }
            }
        }
        if !total.is_zero() {
            ctx.pool.connections.round_trips.note(speculation.node, total);
        }
    }

    /// Records a failure for all reads of the attempt.
    fn note_failure(&mut self, ctx: &mut Ctx<'_>, speculation: &Speculation, reason: Unprepared) {
        if let Some(proof) = speculation.proof {
            ctx.pool.held(speculation.slot).remove_shared(proof.id);
        }
        let flawed = speculation.flawed_read().map(|(index, _)| index);
        for (index, read) in speculation.reads.iter().enumerate() {
            if let Some(flawed) = flawed {
                let cause = (flawed == index).then_some((reason, ctx.shared.now - speculation.sent));
                read.give_up(Some(ctx.pool.held(speculation.slot)), cause);
            }
            self.core.requests.note_speculation(index, Some(Err(reason)));
        }
    }
}

/// True if the connection has received nothing of the transaction but its BEGIN, which it has not answered yet.
pub(super) fn begins_now(connection: &ServerConn) -> bool {
    let begins = connection.outstanding.iter().filter(|it| **it == OutstandingRequest::Begin);
    connection.tx == TxStatus::Idle
        && begins.count() == 1
        && !connection.outstanding.contains(&OutstandingRequest::Prelude)
}

/// Sends further commands of an attempt with a Sync. Their replies come before those of the client's messages.
fn send_commands(ctx: &mut Ctx<'_>, slot: PoolSlot, commands: &mut Vec<u8>) {
    frontend::put_sync(commands);
    ctx.pool
        .held(slot)
        .put_ahead(|connection| connection.send(ctx.wire, commands, [OutstandingRequest::Speculation]));
}

fn put_release(connection: &mut ServerConn, out: &mut Vec<u8>) {
    put_command(connection, RELEASE, RELEASE_PORTAL, out);
    frontend::put_close(out, frontend::PORTAL, RELEASE_PORTAL);
}

/// Appends a command. It is parsed each time: if the server had dropped a kept SAVEPOINT, the transaction would fail.
fn put_command(connection: &mut ServerConn, text: &str, portal: &[u8], out: &mut Vec<u8>) {
    let name = shared_name(COMMAND_ID);
    if connection.shared_statements.get(&COMMAND_ID).is_none() {
        connection.add_shared(COMMAND_ID, 0);
    }
    frontend::put_named_execution(out, portal, &name, text.as_bytes());
}
