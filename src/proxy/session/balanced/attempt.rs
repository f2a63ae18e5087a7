//! Runs the prepared form of a read where no read batch can: in a transaction, or with `now()`.
//!
//! The session records the client's request as usual, so cancel requests, time limits and lost connections need no rules of their
//! own. Only the bytes differ: the server gets an *attempt*, and the session gets no response until that is complete. Then it gets
//! the response that the client's messages would have got, or the server gets these messages after all.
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
//! | The attempt | Then |
//! |---|---|
//! | succeeds | the client gets its answer |
//! | has a notice, a changed setting, a very long answer, or one that the plan may have chosen | the original runs |
//! | is cancelled, or ends with a deadlock, a time limit or a conflict with recovery | the session handles that error as the original's |
//! | has any other error | the original runs, and usually has that error, too |
//!
//! Before the client gets an error, the savepoint is removed and the transaction fails. So the server frees the same locks as without
//! it. pgbalancer never cancels an attempt: that could hit the RELEASE, and abort the transaction.
//!
//! lib/pq sends Parse, Describe and Sync before each execution, and the server would analyse the text each time. Outside of a
//! transaction, that request is an attempt, too: the server describes a kept statement. After any change of the columns of its
//! tables that fails, and the original runs. Within a transaction the Parse must reach the server, since it may take the snapshot.

use std::borrow::Cow;
use std::rc::Rc;
use std::time::Instant;

use super::Balanced;
use super::auto_prepare::{Read, Substitute};
use super::batch::Form;
use super::plan::Plan;
use crate::base::types::NodeId;
use crate::base::wire::backend::{self, TxStatus};
use crate::base::wire::frame::{self, FrameError};
use crate::base::wire::{Piece, ResponseReader, frontend};
use crate::proxy::pool::{OutstandingRequest, ServerConn, shared_name};
use crate::proxy::session::client::Ctx;
use crate::proxy::session::core::servers::FAIL_TRANSACTION_SQL;
use crate::proxy::session::halt::ErrorReply;
use crate::proxy::session::handler::Handler;
use crate::proxy::session::prepared::Prepared;
use crate::routing::route::WriteKind;
use crate::routing::statement::plans::CachedPlan;
use crate::sql::ParsedQuery;
use crate::state::shm::{GainTime, Unprepared};

/// Bytes of an answer that are kept. The client gets a longer one from the original.
const MAX_ANSWER: usize = 1 << 20;

const SAVEPOINT: &str = "SAVEPOINT pgbalancer_attempt";
const RELEASE: &str = "RELEASE pgbalancer_attempt";
const ROLLBACK_TO: &str = "ROLLBACK TO pgbalancer_attempt";

/// ID of the shared statement for these commands. The unnamed one may be that of the client.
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

/// The prepared form of the session's only request.
pub(super) struct Attempt {
    node: NodeId,
    plan: Rc<CachedPlan>,
    substitute: Substitute,
    /// The substitute is only described.
    is_description: bool,
    form: Form,
    /// The statement, unless the request is a simple query.
    prepared: Option<Rc<Prepared>>,
    /// The messages of the client.
    original: Box<[u8]>,
    undo: Undo,
    sent: Instant,
    response: Response,
    is_cancelled: bool,
}

/// What the server has sent for an attempt.
#[derive(Default)]
struct Response {
    reader: ResponseReader,
    /// Messages still to come for earlier ones of the session, such as its BEGIN.
    earlier: usize,
    /// Messages still to come for the guard of a description: its parameters and its columns.
    of_guard: usize,
    /// Statements that have completed, and how many come before the read.
    completed: usize,
    before_read: usize,
    /// BindComplete, and the description, rows and end of the read.
    answer: Vec<u8>,
    /// Why the client must not get that, although there may be no error.
    flaw: Option<Unprepared>,
    /// The first ErrorResponse.
    error: Option<Vec<u8>>,
    /// The response to the read is complete. The server is being prepared for the original or for the error.
    is_undoing: bool,
}

/// The end of a response.
enum End {
    Ready(TxStatus),
    /// The connection cannot be used any more. The session has got the reason.
    Broken,
}

impl Response {
    /// Takes messages from `input` up to an end. Those that are not about the attempt go to `passed`.
    fn read(&mut self, input: &mut &[u8], passed: &mut Vec<u8>) -> Result<Option<End>, FrameError> {
        while let Some(piece) = self.reader.next(input, |header| header.length <= MAX_ANSWER)? {
            let Piece::Message(header, message) = piece else { continue };
            if header.length > MAX_ANSWER {
                self.flaw = Some(Unprepared::Long);
                continue;
            }
            let fields = || backend::error(frame::body(&message)).unwrap_or_default();
            match header.kind {
                b'E' if self.earlier > 0 || fields().is_fatal() => {
                    passed.extend_from_slice(&message);
                    return Ok(Some(End::Broken));
                }
                b'E' => _ = self.error.get_or_insert_with(|| message.to_vec()),
                // The warning of a server that shuts down.
                b'N' if fields().code.starts_with(b"57P") => passed.extend_from_slice(&message),
                b'N' => self.flaw = Some(Unprepared::Failed),
                // After a reload of the server, a kept statement still has its literals as they were read before.
                b'S' | b'A' => {
                    passed.extend_from_slice(&message);
                    self.flaw = Some(Unprepared::Failed);
                }
                b'Z' => {
                    return Ok(Some(backend::ready(frame::body(&message)).map_or(End::Broken, End::Ready)));
                }
                _ if self.earlier > 0 => {
                    passed.extend_from_slice(&message);
                    self.earlier -= 1;
                }
                b'1' | b'2' | b'3' => {}
                _ if self.of_guard > 0 => self.of_guard -= 1,
                kind => {
                    if self.answer.len() > MAX_ANSWER {
                        self.flaw = Some(Unprepared::Long);
                    } else if self.completed == self.before_read && !self.is_undoing {
                        self.answer.extend_from_slice(&message);
                    }
                    self.completed += usize::from(kind == b'C');
                }
            }
        }
        Ok(None)
    }

    fn error_code(&self) -> Option<&[u8]> {
        Some(backend::error(frame::body(self.error.as_ref()?)).unwrap_or_default().code)
    }
}

impl Attempt {
    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    /// Records a cancel request. It may reach the server between two statements, and must count nevertheless.
    pub(super) fn note_cancel(&mut self) {
        self.is_cancelled = true;
    }

    pub(super) fn memory(&self) -> usize {
        self.original.len() + self.response.answer.capacity() + self.response.reader.memory()
    }

    /// Decides about a read that has no answer for the client. Keeps its error if the client must get that, and returns the
    /// statements that undo it.
    fn give_up(&mut self, status: TxStatus) -> Vec<&str> {
        let has_failed = status == TxStatus::Failed;
        let has_savepoint =
            matches!(self.undo, Undo::Savepoint) && (1..=2).contains(&self.response.completed);
        let is_final = match (self.response.error_code(), &self.undo) {
            (None, _) => false,
            (_, Undo::Savepoint) if !has_savepoint => true,
            // A repetition would wait again, or would hide what another session has done on purpose.
            (Some(code), _) => matches!(code, [b'4', b'0', ..] | [b'5', b'7', ..] | b"55P03"),
        };
        self.response.error.take_if(|_| !is_final);
        match &self.undo {
            Undo::Savepoint if has_failed && has_savepoint && is_final => {
                vec![ROLLBACK_TO, RELEASE, FAIL_TRANSACTION_SQL]
            }
            Undo::Savepoint if has_failed && has_savepoint => vec![ROLLBACK_TO, RELEASE],
            Undo::Restart(begin) if has_failed && !is_final => vec!["ROLLBACK", &**begin],
            _ => Vec::new(),
        }
    }

    /// Appends the response with an error. It has the description of the rows if the read has come that far.
    fn put_failure(&self, ctx: &Ctx<'_>, error: &[u8], out: &mut Vec<u8>) {
        let answer = &self.response.answer;
        let described = frame::messages(answer).take(2).map(|(header, _)| header.length).sum();
        if described > frame::HEADER_LENGTH
            && let Some(parts) = self.form.response(ctx, self.prepared.as_deref(), &answer[..described])
        {
            out.extend(parts.concat());
        }
        out.extend_from_slice(error);
    }
}

impl Balanced {
    /// True if a read that has its connection should run as an attempt.
    #[inline(always)]
    pub(super) fn wants_attempt(
        &self,
        ctx: &Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
        is_simple: bool,
    ) -> bool {
        self.wants_preparation(ctx, query, text)
            && self.core.requests.is_all_answered()
            && !self.core.requests.is_replaying()
            && !self.chooser.has_planned_wait()
            && self.channels.used().is_none()
            && !self.may_join_batch(ctx, query, is_simple.then_some(text))
    }

    /// Sends the prepared form of a read, if it has one now; returns whether it has. `original`: the messages of the client.
    #[inline(never)]
    pub(super) fn begin_attempt(
        &mut self,
        ctx: &mut Ctx<'_>,
        Plan { node, write, .. }: Plan,
        (form, read): (Form, Read<'_>),
        prepared: Option<&Rc<Prepared>>,
        original: &[u8],
    ) -> Option<()> {
        let plan = Rc::clone(ctx.client.last_plan().filter(|_| write == WriteKind::No)?);
        ctx.renew_kept_statements();
        let settings = self.core.known_settings()?;
        let connection = self.core.servers.backend(ctx.pool, node)?;
        let earlier = earlier_messages(connection)?;
        let undo = match self.core.state.transaction() {
            None => Undo::Nothing,
            Some(tx) if begins_now(connection) => Undo::Restart(tx.begin_sql()),
            Some(_) => Undo::Savepoint,
        };
        let (has_savepoint, mut out) = (matches!(undo, Undo::Savepoint), Vec::new());
        if has_savepoint {
            put_command(connection, SAVEPOINT, b"", &mut out);
        }
        let (is_forced, unix_now) = (ctx.config.debug_batches, ctx.shared.clock.unix_now);
        let substitute = read.put_prepared(&plan, (connection, settings), is_forced, unix_now, &mut out);
        let substitute = substitute.map_err(|reason| ctx.client.note_unprepared(Some(reason))).ok()?;
        if read.request.is_none_or(|it| it.describes || it.parse.is_none()) {
            frontend::put_describe(&mut out, b'P', b"");
        }
        frontend::put_execute(&mut out, b"");
        if form == Form::Simple {
            frontend::put_close(&mut out, b'P', b"");
        }
        if has_savepoint {
            put_command(connection, RELEASE, RELEASE_PORTAL, &mut out);
            frontend::put_close(&mut out, b'P', RELEASE_PORTAL);
        }
        frontend::put_sync(&mut out);
        if form == Form::Parsed {
            connection.statements.remove(b"");
        }
        ctx.wire.send(connection.conn, &out);
        let mut response = Response { earlier, before_read: has_savepoint.into(), ..Response::default() };
        backend::put_bind_complete(&mut response.answer);
        self.attempt = Some(Box::new(Attempt {
            node,
            plan,
            substitute,
            is_description: false,
            form,
            prepared: prepared.cloned(),
            original: original.into(),
            undo,
            sent: ctx.shared.now,
            response,
            is_cancelled: false,
        }));
        Some(())
    }

    /// True if a kept statement should answer a Parse, Describe and Sync of this read. Its Bind then runs in a read batch, which needs
    /// no unnamed statement on the server.
    pub(super) fn wants_kept_description(&self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) -> bool {
        self.core.requests.is_all_answered()
            && self.cached_route(ctx, query).is_some()
            && self.wants_preparation(ctx, query, text)
            && self.may_join_batch(ctx, query, Some(text))
    }

    /// Sends the attempt for such a request; returns whether it has. `original`: its messages.
    pub(super) fn begin_description(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        (query, read): (&ParsedQuery, Read<'_>),
        original: &[u8],
    ) -> Option<()> {
        let plan = Rc::clone(ctx.client.plan_of(query)?);
        ctx.renew_kept_statements();
        let settings = self.core.known_settings()?;
        let connection = self.core.servers.backend(ctx.pool, node)?;
        let (earlier, mut out) = (earlier_messages(connection)?, Vec::new());
        let substitute =
            read.put_description(&plan, (connection, settings), ctx.shared.clock.unix_now, &mut out)?;
        frontend::put_sync(&mut out);
        ctx.wire.send(connection.conn, &out);
        self.attempt = Some(Box::new(Attempt {
            node,
            plan,
            substitute,
            is_description: true,
            form: Form::Parsed,
            prepared: None,
            original: original.into(),
            undo: Undo::Nothing,
            sent: ctx.shared.now,
            response: Response { earlier, of_guard: 2, ..Response::default() },
            is_cancelled: false,
        }));
        Some(())
    }

    /// Handles output of the server that runs the attempt; returns what the session gets instead.
    #[inline(never)]
    pub(super) fn on_attempt_data(&mut self, ctx: &mut Ctx<'_>, mut bytes: &[u8]) -> Vec<u8> {
        let mut passed = Vec::new();
        while let Some(mut attempt) = self.attempt.take() {
            let is_over = match attempt.response.read(&mut bytes, &mut passed) {
                Ok(None) => {
                    self.attempt = Some(attempt);
                    return passed;
                }
                Ok(Some(End::Broken)) => true,
                // Otherwise later statements of the client's transaction would be committed one by one.
                Ok(Some(End::Ready(status)))
                    if status != TxStatus::Idle || matches!(attempt.undo, Undo::Nothing) =>
                {
                    self.continue_attempt(ctx, &mut attempt, status, &mut passed)
                }
                Ok(Some(End::Ready(_))) | Err(_) => {
                    self.drop_node(
                        ctx,
                        attempt.node,
                        "it has left a transaction, or sent an invalid message",
                        true,
                    );
                    return Vec::new();
                }
            };
            self.attempt = Some(attempt).filter(|_| !is_over);
        }
        passed.extend_from_slice(bytes);
        passed
    }

    /// Takes the next step after a ReadyForQuery; returns whether the attempt is over. `out`: the response for the session.
    fn continue_attempt(
        &mut self,
        ctx: &mut Ctx<'_>,
        attempt: &mut Attempt,
        status: TxStatus,
        out: &mut Vec<u8>,
    ) -> bool {
        attempt.is_cancelled |= self.core.requests.is_cancelled();
        let node = attempt.node;
        if !std::mem::replace(&mut attempt.response.is_undoing, true) {
            if self.accept_answer(ctx, attempt, out).is_some() {
                backend::put_ready(out, status);
                return true;
            }
            if self.send_commands(ctx, node, &attempt.give_up(status)) {
                return false;
            }
        }
        if attempt.is_cancelled && attempt.response.error.is_none() {
            let error = ErrorReply::Local("57014", "canceling statement due to user request".to_owned());
            error.put(attempt.response.error.insert(Vec::new()));
            if status == TxStatus::InTransaction {
                return !self.send_commands(ctx, node, &[FAIL_TRANSACTION_SQL]);
            }
        }
        match &attempt.response.error {
            Some(error) => {
                attempt.put_failure(ctx, error, out);
                backend::put_ready(out, status);
            }
            None => {
                ctx.shared.count_time(GainTime::Attempts, ctx.shared.now - attempt.sent);
                self.core.servers.send_to(ctx, node, &attempt.original);
            }
        }
        true
    }

    /// Appends the answer of the read for the client, and records the result of the attempt. `None`: it has failed.
    fn accept_answer(&mut self, ctx: &mut Ctx<'_>, attempt: &Attempt, out: &mut Vec<u8>) -> Option<()> {
        let Attempt { substitute, response: Response { answer, flaw, error, .. }, .. } = attempt;
        let (mut preparation, time) = (attempt.plan.preparation.borrow_mut(), ctx.shared.now - attempt.sent);
        let reason = if let Some(reason) = flaw.or(error.as_ref().map(|_| Unprepared::Failed)) {
            preparation.note_failure(reason, time);
            self.core.servers.backend(ctx.pool, attempt.node)?.remove_shared(substitute.id());
            reason
        } else if substitute.reaches_limit(answer) {
            preparation.has_reached_limit = true;
            Unprepared::Limit
        } else if let Some(parts) = attempt.form.response(ctx, attempt.prepared.as_deref(), answer) {
            if attempt.is_description {
                let saved = preparation.saving.of_description(time);
                ctx.shared.segment.gain.add_micros(ctx.shared.worker, GainTime::KeptDescriptions, saved);
            } else {
                self.core.requests.note_attempt(Ok(preparation.note_prepared(time, 1, substitute.values)));
            }
            parts.iter().for_each(|part| out.extend_from_slice(part));
            return Some(());
        } else {
            Unprepared::Failed
        };
        self.core.requests.note_attempt(Err(reason));
        None
    }

    /// Sends these commands and a Sync; returns false if there are none.
    fn send_commands(&self, ctx: &mut Ctx<'_>, node: NodeId, texts: &[&str]) -> bool {
        if !texts.is_empty() {
            self.core.servers.send_own(ctx, node, |connection, out| {
                texts.iter().for_each(|text| put_command(connection, text, b"", out));
                frontend::put_close(out, b'P', b"");
                frontend::put_sync(out);
            });
        }
        !texts.is_empty()
    }
}

/// True if the connection has got nothing of the transaction but its BEGIN, which it has not answered yet.
fn begins_now(connection: &ServerConn) -> bool {
    let begins = connection.outstanding.iter().filter(|it| **it == OutstandingRequest::Begin);
    connection.tx == TxStatus::Idle && begins.count() == 1
}

/// Returns the number of messages that a connection still owes; `None` if that is unknown.
fn earlier_messages(connection: &ServerConn) -> Option<usize> {
    let count = |request: &OutstandingRequest| match request {
        OutstandingRequest::Close { is_internal: true, .. } => Some(1),
        OutstandingRequest::Begin => Some(3),
        _ => None,
    };
    connection
        .outstanding
        .iter()
        .map(count)
        .sum::<Option<usize>>()
        .filter(|_| connection.stream.is_between_messages())
}

/// Appends a command. It is parsed each time: if the server had dropped a kept SAVEPOINT, the transaction would fail.
fn put_command(connection: &mut ServerConn, text: &str, portal: &[u8], out: &mut Vec<u8>) {
    let name = shared_name(COMMAND_ID);
    if connection.shared_statements.get(&COMMAND_ID).is_none() {
        connection.add_shared(COMMAND_ID, 0);
    }
    frontend::put_close(out, b'S', &name);
    frontend::put_parse(out, &name, text.as_bytes(), &[]);
    frontend::put_bind(out, portal, &name);
    frontend::put_execute(out, portal);
}
