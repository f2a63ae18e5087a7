//! Collects the server's replies to a speculative execution, and decides what the client gets.
//!
//! A speculative execution runs the *prepared form* of one or more reads in the place of the client's own messages, the *original*.
//! Within a transaction, it runs behind a savepoint. The prepared form is a prepared statement that the server connection keeps for
//! all sessions (a *kept statement*). Its answers are held back, so that the original can still run.
//!
//! | The prepared form | Then |
//! |---|---|
//! | succeeds | the client gets its answer |
//! | causes a notice or a changed setting, or its answer is very long or may depend on the plan | the original runs |
//! | is cancelled, or ends with a deadlock, a time limit or a conflict with recovery | the session handles that error as if the original had caused it |
//! | has any other error | the original runs, and usually has the same error |
//! | takes too long | pgbalancer cancels it (`watch.rs`), and the original runs |
//!
//! Before the client gets an error, we remove the savepoint and let the transaction fail. The server then releases the same locks
//! as it would have without our savepoint.

use super::{Awaited, RELEASE, ROLLBACK_TO, Speculation, Undo, put_command, put_release};
use crate::pool::{CopyUse, OutstandingRequest};
use crate::session::auto_prepare::held::{Form, Held, MAX_HELD, PARSE_COMPLETE};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::FAIL_TRANSACTION_SQL;
use crate::session::halt::ErrorReply;
use crate::session::prepared::{Prepared, StatementCopy, close_after_use, put_copy};
use base::types::{NodeId, PoolSlot};
use base::wire::backend::{self, TxStatus};
use base::wire::frame::{self, Header};
use base::wire::{error_origin, frontend, sqlstate};
use routing::statement::preparation::Wait;
use state::shm::{GainTime, Purpose, Unprepared};

/// What the session must do after an event of its speculative execution.
pub(crate) enum Progress {
    /// Nothing. The speculative execution continues.
    Running,
    /// The message concerns the session as a whole, such as a FATAL error or a notification. The session handles it as usual.
    NotHeld,
    /// The session must read `Finished::response`, and then call `Finished::complete`.
    Finished(Finished),
    /// The session must close its connection to this node. The server has left the client's transaction, so later statements
    /// would be committed one by one; or it has sent an invalid status.
    Broken(NodeId),
}

/// The same as `Progress`, while `AutoPrepare` still owns the speculative execution.
pub(crate) enum Next {
    Running,
    NotHeld,
    Finish(Outcome),
    Broken,
}

/// How a speculative execution has ended.
#[derive(Clone, Copy)]
pub(crate) enum Outcome {
    /// The client gets the answers of the prepared form.
    Answered,
    /// The client gets an error.
    Failed,
    /// The server must run the original.
    Rejected,
}

impl Progress {
    /// Takes the speculative execution out of `running` if it has ended.
    #[inline(always)]
    pub(crate) fn after(next: Next, running: &mut Option<Box<Speculation>>) -> Progress {
        match next {
            Next::Running => Progress::Running,
            Next::NotHeld => Progress::NotHeld,
            Next::Finish(outcome) => running.take().map_or(Progress::Running, |speculation| {
                Progress::Finished(Finished { speculation, outcome })
            }),
            Next::Broken => running.take().map_or(Progress::Running, |it| Progress::Broken(it.node)),
        }
    }
}

/// A speculative execution for which the server owes no more replies.
pub(crate) struct Finished {
    speculation: Box<Speculation>,
    outcome: Outcome,
}

impl Finished {
    /// Returns the messages that the session must read as if this connection had sent them in reply to the original. They may be
    /// empty.
    pub(crate) fn response(&self) -> (NodeId, PoolSlot, &[u8]) {
        (self.speculation.node, self.speculation.slot(), &self.speculation.out)
    }

    /// Does what is left after the session has read the response. In particular, sends the original if that is needed.
    pub(crate) fn complete(self, ctx: &mut Ctx<'_>, core: &mut Core) {
        let speculation = self.speculation;
        let node = speculation.node;
        match self.outcome {
            Outcome::Answered => {
                let buffers = ctx.shared.scratch.buffers();
                buffers.recycle(speculation.out);
                buffers.recycle(speculation.original);
                buffers.recycle(speculation.answers.into_buffer());
            }
            Outcome::Failed => {
                ctx.shared.scratch.buffers().recycle(speculation.out);
                // After an error, a server skips all messages up to the next Sync. This server has had our Sync already, so the
                // session must skip the client's messages up to its Sync itself.
                if core.requests.sync_group_node() == Some(node) && core.requests.query_failed() {
                    core.end_sync_group(ctx, node);
                }
            }
            Outcome::Rejected => speculation.send_original(ctx, core),
        }
    }
}

impl Speculation {
    /// Adds a message of the server to the held answers, and notes if it makes them unusable.
    #[inline(always)]
    pub(crate) fn hold_message(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        header: Header,
        message: &[u8],
    ) -> Next {
        let index = self.answers.count();
        let held = self.answers.push(header, message);
        if header.kind == backend::READY_FOR_QUERY {
            return self.on_last_reply(ctx, core, backend::ready(frame::body(message)).ok());
        }

        let fields = || backend::error(frame::body(message)).unwrap_or_default();
        let reason = match held {
            Held::Kept | Held::Ready => {
                if self.awaited == Awaited::LastAnswer && self.answers.count() == self.reads.len() {
                    return self.on_last_reply(ctx, core, Some(TxStatus::Idle));
                }
                return Next::Running;
            }
            Held::Error if fields().is_fatal() => return Next::NotHeld,
            // A server that shuts down immediately sends only a warning before it closes the connection (`quickdie`).
            Held::Notice
                if matches!(fields().sqlstate(), sqlstate::ADMIN_SHUTDOWN | sqlstate::CRASH_SHUTDOWN) =>
            {
                return Next::NotHeld;
            }
            Held::Error => {
                // Of a longer error, we have only the start. The original will run, and report it again.
                if header.length <= MAX_HELD {
                    self.error.get_or_insert_with(|| message.to_vec());
                }
                // The server now skips all messages up to a Sync, and we have sent none.
                if self.awaited == Awaited::LastAnswer {
                    self.awaited = Awaited::Ready;
                    core.servers.send_own(ctx, self.node, |_, out| frontend::put_sync(out));
                }
                if self.watch.has_cancelled() { Unprepared::Slower } else { Unprepared::Failed }
            }
            Held::TooLong => Unprepared::Long,
            Held::Notice | Held::Setting | Held::Unexpected => Unprepared::Failed,
        };
        if self.awaited != Awaited::Undone {
            self.flaw.get_or_insert((reason, index));
        }

        // The server will not repeat these messages for the original, so the session must handle them now.
        match header.kind {
            backend::PARAMETER_STATUS | backend::NOTIFICATION_RESPONSE => Next::NotHeld,
            _ => Next::Running,
        }
    }

    /// Records a cancel request, unless it is our own. Our own is the one with which `watch.rs` stops a slow prepared form. Any
    /// other request may reach the server between two of our commands, where it has no effect. The client's statement must fail
    /// nevertheless, instead of starting again as the original.
    pub(crate) fn on_cancel_begun(&mut self) {
        if !self.watch.take_own_cancel() {
            self.is_cancelled = true;
        }
    }

    /// Called when a cancel request has ended. If we have delayed the next step so that our own request cannot hit it, takes that
    /// step now. Otherwise returns `None`.
    pub(crate) fn on_cancel_done(&mut self, ctx: &mut Ctx<'_>, core: &mut Core) -> Option<Next> {
        let Awaited::CancelDone(status) = self.awaited else {
            self.watch.note_cancel_done(ctx.shared.now);
            return None;
        };
        self.awaited = Awaited::Ready;
        Some(self.decide(ctx, core, status))
    }

    /// Called when the server has answered everything that we have sent. `status` is the transaction status that it has reported,
    /// or `None` if that was invalid. The connection is given up as broken in that case, and also if the server has left the
    /// client's transaction.
    #[inline(never)]
    fn on_last_reply(&mut self, ctx: &mut Ctx<'_>, core: &mut Core, status: Option<TxStatus>) -> Next {
        ctx.pool.held(self.slot()).on_speculation_complete();
        self.watch.stop();
        // Our cancel request may still be on its way, and would hit whatever we send next.
        let awaits_own_cancel =
            self.awaited != Awaited::Undone && self.watch.has_cancelled() && core.requests.awaits_cancel();
        match status.filter(|status| *status != TxStatus::Idle || !self.is_in_transaction()) {
            Some(status) if awaits_own_cancel => {
                self.awaited = Awaited::CancelDone(status);
                Next::Running
            }
            Some(status) => self.decide(ctx, core, status),
            None => Next::Broken,
        }
    }

    /// Takes the next step while the server is waiting for a command. If that step is to send further commands, this function is
    /// called again after their replies. Otherwise it leaves the response for the session in `out`.
    fn decide(&mut self, ctx: &mut Ctx<'_>, core: &mut Core, status: TxStatus) -> Next {
        self.is_cancelled |= core.requests.is_cancelled();
        let slot = self.slot();

        // The RELEASE was held back so that no cancel request could hit it. Send it now, and then continue as if it had travelled
        // with the read. If the read has failed, `give_up` removes the savepoint instead.
        if std::mem::take(&mut self.owes_release) && status == TxStatus::InTransaction {
            let mut release = ctx.shared.scratch.buffers().take();
            put_release(ctx.pool.held(slot), &mut release);
            send_commands(ctx, slot, &mut release);
            ctx.shared.scratch.buffers().recycle(release);
            return Next::Running;
        }

        // Unless we have given them up already, check whether the client can have the answers. If not, find the commands that
        // bring the transaction back to where it was.
        let mut response = ctx.shared.scratch.buffers().take();
        let mut commands = Vec::new();
        if self.awaited != Awaited::Undone {
            let outcome = match self.flawed_read() {
                Some((_, reason)) => Err(reason),
                None => self.put_responses(ctx, self.reads.len(), &mut response),
            };
            let Err(reason) = outcome else {
                self.note_success(ctx, core);
                self.set_response(response, status);
                return Next::Finish(Outcome::Answered);
            };
            self.note_failure(ctx, core, reason);
            response.clear();
            for text in self.give_up(status) {
                put_command(ctx.pool.held(slot), text, b"", &mut commands);
            }
        }

        // The original would run next, but someone has cancelled the request meanwhile. Report that as the server would, and let
        // the transaction fail with it.
        if commands.is_empty() && self.is_cancelled && self.error.is_none() {
            let error = ErrorReply::Local(
                error_origin::STATEMENT_CANCELED,
                "canceling statement due to user request".to_owned(),
            );
            error.put(self.error.insert(Vec::new()));
            if status == TxStatus::InTransaction {
                put_command(ctx.pool.held(slot), FAIL_TRANSACTION_SQL, b"", &mut commands);
            }
        }

        if !commands.is_empty() {
            ctx.pool.count_own_queries(Purpose::Attempts, 1);
            frontend::put_close(&mut commands, frontend::PORTAL, b"");
            send_commands(ctx, slot, &mut commands);
            self.awaited = Awaited::Undone;
            Next::Running
        } else if let Some(error) = &self.error {
            self.put_failure(ctx, error, &mut response);
            self.set_response(response, status);
            Next::Finish(Outcome::Failed)
        } else {
            ctx.shared.count_time(GainTime::FailedSpeculations, ctx.shared.now - self.sent);
            ctx.pool.count_own_queries(Purpose::Attempts, 1);
            // `send_original` will leave out the client's Parse, so its reply must come from us.
            if let Some((_, Form::Parsed)) = self.statement_with_known_types() {
                self.out.extend_from_slice(PARSE_COMPLETE);
            }
            Next::Finish(Outcome::Rejected)
        }
    }

    /// Stores the response that the session will read, with a ReadyForQuery if the original ends with a Query or a Sync.
    fn set_response(&mut self, mut response: Vec<u8>, status: TxStatus) {
        if self.ends_request {
            backend::put_ready(&mut response, status);
        }
        self.out = response;
    }

    /// Returns the index of the read that has made the answers unusable, and the reason.
    fn flawed_read(&self) -> Option<(usize, Unprepared)> {
        let (reason, answer) = self.flaw?;
        Some((answer.saturating_sub(self.first_answer()).min(self.reads.len() - 1), reason))
    }

    /// Appends the client's responses to the first `count` reads. Stops with an error at an answer that the client must not get.
    fn put_responses(&self, ctx: &Ctx<'_>, count: usize, out: &mut Vec<u8>) -> Result<(), Unprepared> {
        // The client has encoded its values for parameter types that pgbalancer remembered. The server must have the same ones.
        // Answer 1 is the description that we have requested for this comparison (`proof`).
        if self.proof.is_some() && count > 0 {
            let confirmed =
                frame::messages(self.answers.get(1)).next().map(|(_, message)| frame::body(message));
            if confirmed != self.reads[0].prepared().and_then(|it| it.parameter_types()) {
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

    /// Appends the response for an error that the client gets: the answers to the reads before the failed one, the description
    /// of the failed read if the server has got that far, and the error itself.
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
                && let Some(parts) =
                    read.form().response(ctx, read.prepared().map(|it| &**it), &answer[..length])
            {
                out.extend(parts.concat());
            }
        }
        out.extend_from_slice(error);
    }

    /// Called when the client cannot have the answers. Decides whether it gets the server's error, which then stays in
    /// `self.error`, or whether the original runs. Returns the commands that must run first.
    fn give_up(&mut self, status: TxStatus) -> Vec<&str> {
        let has_failed = status == TxStatus::Failed;
        let needs_savepoint = matches!(self.undo, Undo::Savepoint);
        // The savepoint exists if the SAVEPOINT has been answered, and the RELEASE has not.
        let has_savepoint =
            needs_savepoint && (1..=self.first_answer() + self.reads.len()).contains(&self.answers.count());

        // An error is final if the client gets it, so that the original does not run.
        let is_final = match self
            .error
            .as_deref()
            .map(|error| backend::error(frame::body(error)).unwrap_or_default().sqlstate())
        {
            None => false,
            // Without the savepoint, nothing can repair the transaction.
            Some(_) if needs_savepoint && !has_savepoint => true,
            // Our own cancel request is no reason to fail, unless someone else has sent one, too.
            Some(sqlstate::QUERY_CANCELED) if self.watch.has_cancelled() => self.is_cancelled,
            // After a deadlock, a timeout or a cancel request, running the original would wait once more, or would hide what
            // another session has done on purpose.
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

    /// Returns the statement of the only read and the form of its messages, if the client has been told its types. Such a statement
    /// must not simply be parsed again (see `send_original`).
    fn statement_with_known_types(&self) -> Option<(&Prepared, Form)> {
        let [read] = &*self.reads else { return None };
        Some((read.prepared().filter(|it| it.types().is_some())?, read.form()))
    }

    /// Sends the client's own messages. The connection's queue has had their entries since the prepared form was sent.
    fn send_original(&self, ctx: &mut Ctx<'_>, core: &mut Core) {
        let mut original = &*self.original;

        // The client relies on the types that it was told. The failure may have released the locks on the tables, so a new Parse
        // could find other types. Instead of the client's Parse, we therefore prepare the statement with the known parameter types
        // (a *copy*), and check that its result columns are still the same.
        if let Some((prepared, form)) = self.statement_with_known_types() {
            if form == Form::Parsed {
                original = prepared.strip_parse(original).unwrap_or(original);
            }
            core.servers.send_own(ctx, self.node, |connection, out| {
                if !StatementCopy::own(connection, prepared).exists() {
                    connection.put_ahead(|connection| {
                        put_copy(core, connection, prepared, None, CopyUse::Follows, out)
                    });
                }
            });
            close_after_use(ctx, core, self.node, prepared);
        }

        core.servers.send_to(ctx, self.node, original);
        if !self.ends_request {
            // While the prepared form ran, a time limit may have sent a Flush for these replies. That one came too early.
            core.servers.send_own(ctx, self.node, |_, out| frontend::put_flush(out));
        }
    }

    /// Records the times of the reads, from which we learn whether preparing them pays. The server sends all answers together, so
    /// each read gets an equal share of the time.
    fn note_success(&self, ctx: &mut Ctx<'_>, core: &mut Core) {
        let total = ctx.shared.now - self.sent;
        let wait = Wait { end: ctx.shared.now, total, reads: self.reads.len() as u32 };
        ctx.shared.stalls.note_answer(self.node, wait, self.reads[0].values());
        // A description executes nothing, so its time says nothing about the statement.
        for (index, read) in self.reads.iter().enumerate().filter(|_| !self.is_description) {
            core.requests.note_speculation(index, read.has_substitute().then_some(Ok(())));
            // After a wait for a lock, the time says nothing about the plan.
            if !self.watch.has_waited_for_lock() {
                read.note_time(&mut ctx.shared.stalls, self.node, wait, 1);
                // A read may be batched with those of other sessions only once it has proved to be fast and small.
                if read.entry().awaits_batches() {
                    let length = self.answers.get(self.first_answer() + index).len();
                    let time = ctx.pool.connections.round_trips.server_time(self.node, wait.share());
                    read.entry().batch_limit.note_answer(length, 1, time);
                }
            }
        }
        if !total.is_zero() {
            ctx.pool.connections.round_trips.note(self.node, total);
        }
    }

    /// Records that all reads have been given up, and drops the kept statements that we can no longer trust. Only the read whose
    /// answer was unusable is charged with the lost time.
    fn note_failure(&self, ctx: &mut Ctx<'_>, core: &mut Core, reason: Unprepared) {
        if let Some(proof) = self.proof {
            proof.forget(ctx.pool.held(self.slot()));
        }
        let flawed = self.flawed_read().map(|(index, _)| index);
        for (index, read) in self.reads.iter().enumerate() {
            if let Some(flawed) = flawed {
                let cause = (flawed == index).then_some((reason, ctx.shared.now - self.sent));
                read.give_up(Some(ctx.pool.held(self.slot())), cause);
            }
            core.requests.note_speculation(index, Some(Err(reason)));
        }
    }
}

/// Sends further commands with a Sync. Their entry goes to the front of the connection's queue, because the entries behind it
/// belong to the original, which the server has not received.
fn send_commands(ctx: &mut Ctx<'_>, slot: PoolSlot, commands: &mut Vec<u8>) {
    frontend::put_sync(commands);
    ctx.pool
        .held(slot)
        .put_ahead(|connection| connection.send(ctx.wire, commands, [OutstandingRequest::Speculation]));
}
