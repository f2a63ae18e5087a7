//! A session in which each statement runs on one node (a PostgreSQL server). It serves streaming replication, and all other modes
//! in which pgbalancer does not itself send each write to several nodes.
//!
//! [`Balanced`] only coordinates. Each feature is a part with its own state, in its own folder of `proxy/session`. The files here
//! call these parts in the right order, and act on what they return. For example, a `SELECT` passes through them like this:
//!
//! | File | Task |
//! |---|---|
//! | this one | receives the message, and holds it back if the session is not ready for it |
//! | `execution_path` | chooses how the request gets its answer; read this file first |
//! | `route` | chooses the node, takes a connection, and gives it the state of the session |
//! | `request` | records the beginning and the end of the request |
//! | `reader`, `responses` | forward or hide what the server sends |
//! | `connections` | returns the connection to the pool |
//!
//! `events` has everything that does not begin with a message of the client.
//!
//! A *request* is the messages that one ReadyForQuery answers, and a *sync group* is the extended-protocol messages up to a Sync.
//! An *internal query* is one that pgbalancer sends for its own purposes. A *replay* runs an unanswered request again on another
//! node. A handler that cannot finish a message returns a `Halt`, which says whether to wait, to query a server first, or to fail.

mod batch;
mod connections;
mod events;
mod execution_path;
mod extended;
mod forward;
mod local;
mod predictable;
mod reader;
mod request;
mod responses;
mod route;
mod server_loss;
mod speculation;

use crate::pool::OutstandingRequest;
use crate::session::auto_prepare::AutoPrepare;
use crate::session::cache::ResultCache;
use crate::session::catalog::query_catalog;
use crate::session::client::{Ctx, Ending, MAX_SHORT_MESSAGE, Stage, memory_exceeded};
use crate::session::code::compare_behind_request;
use crate::session::commands::{Commands, SessionSignal};
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::failover::{BlockedReadWatch, Failover, TerminationCheck};
use crate::session::halt::{ErrorReply, Halt, Step, WaitFor};
use crate::session::handler::Handler;
use crate::session::limits::TimeLimits;
use crate::session::listen::Channels;
use crate::session::node_choice::NodeChooser;
use crate::session::prepared::StatementCopies;
use crate::session::sequences::Sequences;
use crate::session::settings::note_setting_names;
use crate::session::transaction::{aborted_message, reject_message};
use base::wire::backend::TxStatus;
use base::wire::frame::{self, Header};
use base::wire::{frontend, sqlstate};
use sql::ParsedQuery;

/// Pattern for the messages that work on a statement or portal: all but Sync, Flush, Terminate and the messages of COPY.
macro_rules! statement_message {
    () => {
        frontend::QUERY
            | frontend::FUNCTION_CALL
            | frontend::PARSE
            | frontend::BIND
            | frontend::DESCRIBE
            | frontend::EXECUTE
            | frontend::CLOSE
    };
}

/// True if a valid message of this type is never longer than `MAX_SHORT_MESSAGE`. A longer one is a protocol violation, and must
/// not be buffered.
#[inline(always)]
fn must_be_short(kind: u8) -> bool {
    matches!(
        kind,
        frontend::DESCRIBE
            | frontend::EXECUTE
            | frontend::CLOSE
            | frontend::SYNC
            | frontend::FLUSH
            | frontend::TERMINATE
            | frontend::COPY_DONE
            | frontend::COPY_FAIL
    )
}

/// A session that runs each statement on one node. Fields that every query reads come first, to keep them in few cache
/// lines.
#[repr(C)]
#[derive(Default)]
pub(crate) struct Balanced {
    core: Core,
    /// Chooses the node for each statement.
    chooser: NodeChooser,
    limits: TimeLimits,
    /// LISTEN and the delivery of notifications.
    channels: Channels,
    cache: ResultCache,
    /// Prepares the client's statements on the connections that lack them.
    copies: StatementCopies,
    /// Commands that pgbalancer answers itself, such as `SHOW POOL_NODES`.
    commands: Commands,
    failover: Failover,
    /// Keeps `lastval()` and `currval()` working although the connection changes.
    sequences: Sequences,
    auto_prepare: AutoPrepare,
    answer_recorder: predictable::AnswerRecorder,
    /// Decides whether the loss of a connection ends the session.
    termination: TerminationCheck,
    /// Notices a read that WAL replay blocks on a standby.
    blocked_read: BlockedReadWatch,
}

impl Balanced {
    /// Creates the session after the login, which passes on its connections and the reported settings in `core`.
    pub(crate) fn start(ctx: &mut Ctx<'_>, core: Core) -> Balanced {
        let mut session = Balanced { core, ..Balanced::default() };
        session.limits.load_timeouts(ctx);
        session.core.join_shared_pool(ctx);
        let node = session.chooser.choose_session_node(ctx, &session.core.servers);
        ctx.start_session(Stage::Sql, session.core.servers.links().len(), node);
        session
    }

    /// Estimates the memory of the session for `session_memory_limit`, apart from what `Client::memory` counts.
    pub(crate) fn memory(&self) -> usize {
        self.core.state.prepared().portals().memory()
            + self.core.requests.memory()
            + self.core.requests.unanswered_messages() * size_of::<OutstandingRequest>()
            + self.channels.memory()
            + self.cache.memory()
            + self.auto_prepare.memory()
    }

    /// Panics if the state of the session is inconsistent. Debug builds call this after each step.
    pub(crate) fn check_invariants(&self, ctx: &Ctx<'_>) {
        self.core.check_invariants(ctx, self.auto_prepare.node(), self.termination.is_pending());
    }

    /// True if one of the parts that are allocated only on first use exists.
    #[cfg(test)]
    pub(crate) fn has_rare_components(&self) -> bool {
        self.cache.used().is_some()
            || self.channels.is_used()
            || self.copies.used().is_some()
            || self.commands.used().is_some()
    }

    /// Called when bytes of the client have arrived, before its messages are handled.
    #[inline(always)]
    pub(crate) fn before_input(&mut self, ctx: &mut Ctx<'_>) {
        // The client may have learned of a commit since its last input, so a node that was chosen before may be too far behind.
        if self.chooser.note_input() {
            self.copies.forget_route_of_parsed();
        }
        if self.limits.is_limited() {
            self.limits.start_time_limits(ctx, &self.core.requests, self.core.state.status());
        }
        if let Some(node) = self.core.servers.shutting_down_node() {
            // This server has announced that it closes the connection. A statement sent to it now would be lost, and we could
            // not tell whether it ran.
            self.drop_node(ctx, node, "the server closed the connection", false);
        }
    }

    /// Called after the new messages of the client have been handled, or have begun to wait.
    #[inline(always)]
    pub(crate) fn after_input(&mut self, ctx: &mut Ctx<'_>) {
        // During COPY FROM STDIN, we stop reading from the client while the server is behind. Otherwise the data would pile up
        // in memory.
        if self.core.requests.copy_in().is_some() {
            if !ctx.client.is_blocked()
                && (self.core.servers.is_backlogged(ctx) || ctx.is_client_backlogged())
            {
                ctx.client.begin_wait(WaitFor::Output);
            }
            if ctx.client.is_blocked() {
                ctx.wire.pause(ctx.client.conn());
            }
        }
        // The client may have ended a transaction that no server knows of, so no response will trigger the delivery.
        self.deliver_notifications(ctx);
    }

    /// Called after a waiting message has been retried. The event that ended the wait has left the connections attached for that
    /// retry, so they are released here if it has sent nothing.
    pub(crate) fn after_retry(&mut self, ctx: &mut Ctx<'_>) {
        self.deliver_notifications(ctx);
        if self.core.requests.outstanding() == 0 && !ctx.client.is_woken() {
            self.update_shared_pooling(ctx);
        }
    }

    /// Handles the message at the start of `rest`, or the next part of a message that is being streamed. Returns the number of
    /// consumed bytes. After a `Halt::Wait`, the message stays in the input, and this function gets it again.
    #[inline(always)]
    pub(crate) fn on_message(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Step {
        // Do not buffer without limit for a server that reads slowly. If all requests are answered, no server has a backlog.
        if !self.core.requests.is_all_answered() && self.core.servers.is_backlogged(ctx) {
            return Err(WaitFor::Output.into());
        }
        // The outstanding request may need further messages of pgbalancer, which no later message must overtake. If a speculative
        // execution (a read that we have prepared automatically) fails, the client's original text must run. If a statement that
        // was prepared again has other columns than the client knows, the client must get an error.
        if !self.core.requests.is_all_answered()
            && (self.auto_prepare.is_running() || self.core.servers.may_reject_last_request(ctx))
        {
            return Err(WaitFor::Responses.into());
        }
        // After a lost connection, we may log in to its server to see whether it has shut down. The result decides whether the
        // session survives, so no message is handled before it.
        if self.termination.is_pending() {
            return Err(WaitFor::InternalQuery.into());
        }
        // A connection that was held for `lastval()` goes back to the pool before the next message can take it again.
        if self.sequences.take_release() {
            self.update_shared_pooling(ctx);
        }
        if self.sequences.is_saving(&self.core.servers) {
            return Err(WaitFor::InternalQuery.into());
        }
        // In the middle of a long message, `rest` does not begin with a header.
        if ctx.client.is_streaming() {
            let length = self.core.stream(ctx, rest);
            // The query may set custom parameters. We collect their names, so that we can read their values afterwards.
            if self.core.requests.last_was_simple() && self.core.requests.copy_in().is_none() {
                note_setting_names(&mut self.core.state, rest.get(..length).unwrap_or_default());
            }
            return Ok(length);
        }
        let header = frame::header(rest)?.ok_or(Halt::Incomplete)?;
        // Portals and unanswered messages grow for as long as a client sends no Sync, so they count towards the limit.
        let extended = self.core.state.prepared().used().map_or(0, |prepared| {
            prepared.portals().memory()
                + self.core.requests.unanswered_messages() * size_of::<OutstandingRequest>()
        });
        if ctx.exceeds_memory_limit(extended + rest.len().min(header.length)) {
            return Err(memory_exceeded(ctx));
        }
        if ctx.config.log_client_messages {
            ctx.client.log_client_message(header, rest);
        }
        ctx.may_wait_here()?;
        let used =
            self.dispatch_message(ctx, header, rest).or_else(|halt| self.on_halt(ctx, header, rest, halt))?;
        self.on_consumed(ctx, used);
        if self.core.state.check().used().is_some() && used == rest.len() && !self.channels.is_used() {
            compare_behind_request(ctx, &mut self.core);
        }
        Ok(used)
    }

    /// Handles the two kinds of `Halt` that need the parts of this session: sends the internal query of a `Halt::QueryFirst`, and
    /// answers the message with the error of a `Halt::Reject`. Any other `Halt` goes on to the session loop.
    #[inline(never)]
    fn on_halt(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8], mut halt: Halt) -> Step {
        if let Halt::QueryFirst(info_query) = halt {
            halt = query_catalog(ctx, &mut self.core, (*info_query).clone());
            // If the query asks for a WAL position, other sessions can wait for its result instead of sending their own.
            self.chooser.offer_position_query(ctx, &info_query, &halt);
            if matches!(halt, Halt::Wait(reason) if reason.is_polled()) {
                self.chooser.give_up_move();
            }
        }
        let Halt::Reject(error) = halt else { return Err(halt) };

        // In PostgreSQL, an error rolls back the earlier statements of its sync group. If a server has run some, the group must
        // therefore fail on that server, which then reports the error in our place.
        let failing_node = self.core.requests.sync_group_to_fail(header.kind == frontend::EXECUTE);
        let is_extended = !matches!(header.kind, frontend::QUERY | frontend::FUNCTION_CALL);
        match (failing_node, is_extended) {
            // Closing the connection rolls the group back. The client first gets the responses to its earlier messages.
            _ if error.is_fatal() => {
                if self.core.must_answer_before_end(ctx) {
                    return Err(WaitFor::Responses.into());
                }
            }
            (Some(node), true) => {
                self.core.count_rejected(ctx, rest);
                ctx.count_own_error();
                self.core.fail_sync_group(ctx, node, &error);
                // The message is skipped then, with the rest of the sync group.
                return Err(WaitFor::Responses.into());
            }
            (None, false) => {}
            // The error must not overtake the responses to earlier messages.
            _ => self.core.drain_all(ctx)?,
        }
        self.core.count_rejected(ctx, rest);
        self.reject(ctx, header.kind, *error);
        Ok(ctx.client.skip_or_stream(header, rest, None))
    }

    /// Answers a message of the type `kind` with an error instead of sending it to a server, and releases what was reserved for
    /// its statement.
    fn reject(&mut self, ctx: &mut Ctx<'_>, kind: u8, mut error: ErrorReply) {
        if let ErrorReply::Fatal { code, message, .. } = &mut error {
            // A replay has found no server. Its first run was on the lost primary and may have written there, so the client must
            // get 08007 (outcome unknown) instead of a code that would invite a retry.
            if self.failover.is_outcome_unknown(&self.core.requests) {
                *code = sqlstate::TRANSACTION_RESOLUTION_UNKNOWN.into();
                message.push_str("; whether it took effect before is not known");
            }
            return ctx.end_with_error(&error);
        }
        self.cache.stop_recording();
        reject_message(ctx, &mut self.core, kind, error);
        self.chooser.forget_placement();
        ctx.shared.rules.release(ctx.client.slot());
        ctx.hide_wait(self.core.state.status());
    }

    /// Called after `bytes` of the input have been consumed. Advances a replay, and drops the state that the session has kept for
    /// this message while it waited, so that the next message cannot inherit that state.
    #[inline(always)]
    fn on_consumed(&mut self, ctx: &mut Ctx<'_>, bytes: usize) {
        if self.core.requests.is_replaying() {
            self.failover.note_replayed_bytes(&mut self.core.requests, bytes);
        }
        // A request that we answer ourselves may have waited for a connection, too, because it needed an internal query.
        if ctx.client.end_message() || (ctx.client.has_waited() && self.core.requests.is_all_answered()) {
            ctx.hide_wait(self.core.state.status());
        }
    }

    /// Answers the waiting message at the head of the input with an error, and continues with the messages behind it. Called when
    /// the wait ends from outside: by a timeout, a cancel request or a failed login.
    pub(crate) fn reject_waiting_message(&mut self, ctx: &mut Ctx<'_>, error: ErrorReply) {
        if ctx.client.is_blocked() {
            let input = ctx.client.take_input();
            self.core.count_rejected(ctx, &input);
            ctx.client.put_back(input, 0);
        }
        let Some((kind, received)) = ctx.client.drop_waiting_message() else { return };
        self.reject(ctx, kind, error);
        self.on_consumed(ctx, received);

        ctx.client.wake();
    }

    /// Passes a client message to its handler, unless the state of the session delays, drops or answers the message.
    ///
    /// The first matching arm wins, so the order of the four numbered steps matters. A message that waits stays in the
    /// input, and starts again at step 1. The guard in step 1 changes state, and must be safe to repeat.
    #[inline(always)]
    fn dispatch_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        if header.length > MAX_SHORT_MESSAGE && must_be_short(header.kind) {
            return Err(Halt::violation(format!("message of type {:?} is too long", header.kind as char)));
        }

        match header.kind {
            // 1. Finish the previous transaction: the check of the session state that it has left, and its notifications.
            // Even Terminate waits for these. `is_checking_state` also advances the check, and may release the connection.
            _ if self.core.state.check().used().is_some()
                && !self.core.requests.skip_to_sync()
                && self.is_checking_state(ctx) =>
            {
                Err(WaitFor::InternalQuery.into())
            }
            _ if self.channels.is_ready_held() => Err(WaitFor::Listener.into()),
            // 2. Terminate. PostgreSQL answers all earlier messages first. Nothing is forwarded, so step 3 does not apply.
            frontend::TERMINATE if ctx.client.is_connected() && self.core.must_answer_before_end(ctx) => {
                Err(WaitFor::Responses.into())
            }
            frontend::TERMINATE => {
                ctx.client.end(Ending::Terminate);
                Ok(rest.len())
            }
            // 3. Hold or drop messages that must not reach a server now. The response to an internal Sync tells whether the
            // rest of the sync group is skipped. A cancel request that is still under way could hit the next statement.
            _ if self.core.requests.own_sync_sent() => Err(WaitFor::Responses.into()),
            _ if self.core.requests.awaits_cancel() => Err(WaitFor::Cancel.into()),
            // A pipelined request could begin a transaction, which would delay the notifications of the previous request.
            statement_message!() if self.channels.must_notify_first(&self.core.requests) => {
                Err(WaitFor::Responses.into())
            }
            // This message could not join its sync group, and has got the error for that. It ends the group in place of a Sync,
            // so the client still expects its ReadyForQuery.
            frontend::QUERY | frontend::FUNCTION_CALL
                if self.core.requests.skip_to_sync() && ctx.client.message().has_failed_group =>
            {
                self.core.requests.end_skipping();
                ctx.send_ready_for_query(self.core.state.status());
                Ok(ctx.client.skip_or_stream(header, rest, None))
            }
            // After an error, PostgreSQL ignores messages up to Sync. This must precede all arms that answer a message.
            statement_message!() | frontend::FLUSH if self.core.requests.skip_to_sync() => {
                Ok(ctx.client.skip_or_stream(header, rest, None))
            }
            statement_message!() if self.core.requests.copy_in().is_some() => {
                // PostgreSQL also fails the COPY on such a message, and does not execute the message.
                self.core.fail_copy(ctx, "unexpected message type during COPY from stdin");
                Ok(ctx.client.skip_or_stream(header, rest, None))
            }
            // If the login token has expired, the pipeline must drain, so that the session can end.
            frontend::QUERY | frontend::FUNCTION_CALL | frontend::PARSE | frontend::BIND
                if ctx.shared.ends_sessions && must_hold_expired(ctx, &self.core.requests) =>
            {
                Err(WaitFor::Responses.into())
            }
            // 4. Answer the message, or send it to a server.
            frontend::QUERY | frontend::PARSE | frontend::BIND => self.on_request(ctx, header, rest),
            frontend::FUNCTION_CALL | frontend::DESCRIBE | frontend::EXECUTE | frontend::CLOSE => {
                self.on_undecoded_message(ctx, header, rest)
            }
            frontend::FLUSH if self.core.state.is_aborted() => {
                aborted_message(ctx, &mut self.core, header, rest)
            }
            frontend::FLUSH | frontend::SYNC => self.short_message(ctx, header, rest),
            frontend::COPY_DATA | frontend::COPY_DONE | frontend::COPY_FAIL => {
                self.core.copy_message(ctx, header, rest)
            }
            kind => Err(Halt::violation(format!("invalid frontend message type {kind}"))),
        }
    }

    /// Called for a statement with `pg_cancel_backend()` or `pg_terminate_backend()`. If the process ID is that of a session,
    /// pgbalancer sends the signal itself. `bound` is the ID from the Bind, if the statement has it as a parameter. Safe to repeat.
    ///
    /// Returns the ID of the session that has received the signal, or else `bound` if that is the ID of a server process.
    #[cold]
    fn signal_session(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        bound: Option<i32>,
    ) -> Result<Option<i32>, Halt> {
        let Some(signal) = SessionSignal::of(query, bound) else { return Ok(bound) };
        // A signal cannot be taken back, so it is sent only when we know that the statement will run.
        self.core.drain_all(ctx)?;
        if self.core.state.status() == TxStatus::Failed {
            return Ok(None);
        }
        self.admit_statement(ctx, query, text, false)?;
        signal.deliver(ctx)
    }

    /// Handles Describe, Execute, Close, Flush and Sync, which are short and therefore never streamed.
    #[inline(never)]
    fn short_message(&mut self, ctx: &mut Ctx<'_>, header: Header, input: &[u8]) -> Step {
        let whole = input.get(..header.length).ok_or(Halt::Incomplete)?;
        let body = frame::body(whole);
        match header.kind {
            frontend::DESCRIBE => self.describe_message(ctx, frontend::describe(body)?, whole),
            frontend::EXECUTE => self.execute_message(ctx, frontend::execute(body)?, whole),
            frontend::CLOSE => self.close_message(ctx, frontend::close(body)?, whole),
            frontend::SYNC => self.sync_message(ctx, whole),
            _ => {
                // Without an open sync group, no server holds back a response, so a Flush has nothing to do.
                if let Some(node) = self.core.requests.sync_group_node() {
                    self.core.send_to_node(ctx, node, whole);
                }
                Ok(whole.len())
            }
        }
    }
}

/// True if the token of the client's login has expired, and its next request must wait for the outstanding responses.
///
/// A session with an expired token ends between transactions. Without this wait, a client that pipelines would never get there.
#[cold]
fn must_hold_expired(ctx: &Ctx<'_>, requests: &Requests) -> bool {
    ctx.client.has_expired(ctx.shared.clock.unix_now)
        && requests.sync_group_node().is_none()
        && !requests.is_replaying()
        && requests.outstanding() > 0
}
