//! A speculative execution: the server runs the prepared form of a read, and then the original if that has failed.
//!
//! The *original* is the client's own messages. The *prepared form* is the same read as a prepared statement that the server
//! connection keeps for all sessions (a *kept statement*), which saves planning. A *guard* is a second kept statement, `SELECT *
//! FROM` the same tables. It is only described, which fails if a column has changed its type. A *sync group* is the
//! extended-protocol messages up to a Sync.
//!
//! The session records the client's request as usual, so cancel requests, time limits and lost connections need no rules of their
//! own. Only the bytes differ: the server gets the prepared form, and its replies are held back. In the end, the session either
//! gets the response that the client's own messages would have received, or the server gets those messages after all.
//!
//! An error of the prepared form must not abort the client's transaction, so it runs behind a savepoint:
//!
//! ```text
//! client       SELECT name FROM t WHERE id = 7
//! server       SAVEPOINT s, Bind(7) Describe Execute, RELEASE s, Sync      in one packet
//! if it fails  ROLLBACK TO s, RELEASE s, Sync                              and then the client's text
//! ```
//!
//! A transaction that begins with this read needs no savepoint, because it can be rolled back and begun again. All reads of a
//! pipeline share one speculative execution.
//!
//! This file builds and sends the messages. `replies.rs` decides what to do with the result, and `watch.rs` cancels a prepared
//! form that takes too long.

mod replies;
mod watch;

use std::borrow::Cow;
use std::rc::Rc;
use std::time::Instant;

use smallvec::SmallVec;

use super::held::{Form, HeldAnswers, HeldRead};
use super::substitute::{Destination, Read, Substitute, begins_now, needs_guard, put_description};
use crate::pool::{OutstandingRequest, Reply, ServerConn, shared_name};
use crate::session::client::{Ctx, logs_messages};
use crate::session::core::Core;
use crate::session::decode::Decoded;
use crate::session::prepared::{Prepared, define_statement, describe_entry, unnamed_parse};
use base::types::{NodeId, PoolSlot};
use base::wire::backend::TxStatus;
use base::wire::single_execution::SingleExecution;
use base::wire::{frame, frontend};
use routing::statement::route_cache::RouteEntry;
use state::config::Timeout;
use state::shm::{Purpose, Unprepared};
use watch::SlowWatch;

pub(crate) use replies::{Finished, Progress};

const SAVEPOINT: &str = "SAVEPOINT pgbalancer_attempt";
const RELEASE: &str = "RELEASE pgbalancer_attempt";
const ROLLBACK_TO: &str = "ROLLBACK TO pgbalancer_attempt";

/// ID of the statement under which these commands are parsed. The unnamed statement may belong to the client.
const COMMAND_ID: u64 = 0;

/// Portal of the RELEASE. The unnamed portal holds the read, and the client may execute it again.
const RELEASE_PORTAL: &[u8] = b"pgbalancer_attempt";

/// How the client's transaction is restored if the prepared form fails.
enum Undo {
    /// There is no transaction.
    Nothing,
    /// The transaction has begun together with the read, by this BEGIN command. It is rolled back and begun again.
    Restart(Cow<'static, str>),
    Savepoint,
}

/// What a speculative execution is waiting for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Awaited {
    /// The answer to its last read. We have sent no Sync, because that would end the implicit transaction of the client's
    /// sync group.
    LastAnswer,
    /// The ReadyForQuery for its Sync.
    Ready,
    /// The ReadyForQuery for the commands that undo a failure.
    Undone,
    /// The end of our own cancel request, which could otherwise hit the next statement. The server has reported this status.
    CancelDone(TxStatus),
}

/// The prepared form of the session's unanswered messages, and what the server has replied to it so far.
pub(crate) struct Speculation {
    node: NodeId,
    destination: Destination,
    reads: SmallVec<HeldRead, 1>,
    /// The messages for the server, until they are sent. In the end, the response for the session.
    out: Vec<u8>,
    watch: SlowWatch,
    /// The client only wants a description of the read (`add_description`).
    is_description: bool,
    /// The client describes the statement between its Parse and its Bind.
    describes_statement: bool,
    /// The description of a guard (`substitute.rs`) comes before that of the statement.
    has_guard: bool,
    /// Set if pgbalancer has answered the client's Describe with remembered parameter types, without asking a server. This kept
    /// statement, the *proof*, is then described before the read, and must confirm those types.
    proof: Option<Substitute>,
    /// The client's own messages.
    original: Vec<u8>,
    /// The client expects a ReadyForQuery for `original`.
    ends_request: bool,
    undo: Undo,
    /// Length of the SAVEPOINT messages at the start of `out`, or 0 without a savepoint.
    savepoint_length: usize,
    /// The RELEASE has not been sent yet, so that a cancel request cannot hit it.
    owes_release: bool,
    sent: Instant,
    awaited: Awaited,
    answers: HeldAnswers,
    /// Why the client must not get the answers, and the index of the answer in which the problem appeared.
    flaw: Option<(Unprepared, usize)>,
    /// The first ErrorResponse.
    error: Option<Vec<u8>>,
    /// The client, an operator or a time limit has cancelled the request.
    is_cancelled: bool,
}

impl Speculation {
    /// Begins to build a speculative execution for the session's connection to `node`.
    ///
    /// The caller then adds reads, and passes the result to `AutoPrepare::send`. If one of these steps returns an error, nothing has
    /// been sent, and the caller forwards the client's own messages.
    pub(crate) fn new(
        ctx: &mut Ctx<'_>,
        core: &Core,
        node: NodeId,
        query_timeout: Timeout,
    ) -> Result<Box<Speculation>, Unprepared> {
        let mut out = ctx.shared.scratch.buffers().take();
        ctx.renew_kept_statements();
        let slot = core.servers.link(node).pool_slot();
        let connection = ctx.pool.held(slot);

        // If an earlier message failed, the server would skip ours, and we would blame the prepared form for that error. So only
        // our own BEGIN, our statements that restore settings (`Prelude`), and our Close messages may be unanswered.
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

        let undo = match core.state.transaction() {
            None => Undo::Nothing,
            Some(tx) if begins_now(connection) => Undo::Restart(tx.begin_sql(tx.write_node() == Some(node))),
            Some(_) => {
                put_command(connection, SAVEPOINT, b"", &mut out);
                Undo::Savepoint
            }
        };
        Ok(Box::new(Speculation {
            node,
            destination: Destination::new(connection, slot, &core.state, query_timeout),
            reads: SmallVec::new(),
            savepoint_length: out.len(),
            out,
            watch: SlowWatch::default(),
            is_description: false,
            describes_statement: false,
            has_guard: false,
            proof: None,
            original: ctx.shared.scratch.buffers().take(),
            ends_request: true,
            undo,
            owes_release: false,
            sent: ctx.shared.now,
            awaited: Awaited::Ready,
            answers: HeldAnswers::default(),
            flaw: None,
            error: None,
            is_cancelled: false,
        }))
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn slot(&self) -> PoolSlot {
        self.destination.slot()
    }

    /// Adds a simple query as the only read.
    #[inline(always)]
    pub(crate) fn add_query(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        entry: Rc<RouteEntry>,
        request: &Decoded<'_>,
    ) -> Result<(), Unprepared> {
        let out = &mut self.out;
        let read = Read::of_query(request.text());
        let substitute = read.put_prepared(ctx, core, self.destination, &entry, &request.query, out)?;
        frontend::put_describe(out, frontend::PORTAL, b"");
        frontend::put_execute(out, b"");
        if core.state.transaction().is_some() {
            // A simple query leaves no portal behind.
            frontend::put_close(out, frontend::PORTAL, b"");
        }
        self.reads.push(HeldRead::new(entry, None, Form::Simple, Some(substitute)));
        Ok(())
    }

    /// Adds an execution of the extended protocol as the only read.
    #[inline(always)]
    pub(crate) fn add_single_execution(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        entry: Rc<RouteEntry>,
        execution: &SingleExecution<'_>,
        prepared: &Rc<Prepared>,
    ) -> Result<(), Unprepared> {
        // No server has confirmed the parameter types that the client was given for this statement, and a table may have changed
        // since pgbalancer has learned them. So we describe a kept statement first, and `replies.rs` compares its types with the
        // client's.
        if let Some(parse) = prepared.unconfirmed_parse() {
            if self.is_in_transaction() {
                return Err(Unprepared::Protocol);
            }
            self.proof = Some(put_description(ctx, core, self.slot(), &entry, &parse, &mut self.out)?);
        }
        if let Err(reason) = self.add_execution(ctx, core, entry, execution, prepared) {
            if let Some(proof) = self.proof {
                proof.forget_if_new(ctx.pool.held(self.slot()));
            }
            return Err(reason);
        }
        self.describes_statement = execution.describes_statement;
        self.has_guard = needs_guard(execution);
        Ok(())
    }

    /// Adds the prepared form of an execution, up to its Execute. After an error, nothing has been added.
    pub(crate) fn add_execution(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        entry: Rc<RouteEntry>,
        execution: &SingleExecution<'_>,
        prepared: &Rc<Prepared>,
    ) -> Result<(), Unprepared> {
        let out = &mut self.out;
        let (form, read) =
            Read::of_execution(&core.state, prepared, execution).ok_or(Unprepared::Protocol)?;
        let substitute = read.put_prepared(ctx, core, self.destination, &entry, prepared.query(), out)?;
        // If the Parse was in an earlier request, we need the columns even if the client does not ask for them. `Form::response`
        // compares them with those that the client knows.
        if execution.describes || execution.parse.is_none() {
            frontend::put_describe(out, frontend::PORTAL, b"");
        }
        frontend::put_execute_with_limit(out, b"", execution.row_limit);
        self.reads.push(HeldRead::new(entry, Some(Rc::clone(prepared)), form, Some(substitute)));
        Ok(())
    }

    /// Adds a read of a pipeline that is not prepared. `messages` are the client's own, from its Parse to its Execute.
    pub(crate) fn add_original(&mut self, entry: Rc<RouteEntry>, prepared: &Rc<Prepared>, messages: &[u8]) {
        self.out.extend_from_slice(messages);
        self.reads.push(HeldRead::new(entry, Some(Rc::clone(prepared)), Form::Parsed, None));
    }

    /// Adds a request `Parse Describe Sync` as the only read.
    ///
    /// lib/pq sends such a request before each execution, and the server would analyse the text each time. We let it describe a
    /// kept statement instead. If the columns of its tables have changed, the Describe of the guard fails, and the original runs.
    pub(crate) fn add_description(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        entry: Rc<RouteEntry>,
        request: &Decoded<'_>,
        parse: &frontend::Parse<'_>,
    ) -> Result<(), Unprepared> {
        let substitute = put_description(ctx, core, self.slot(), &entry, parse, &mut self.out)?;
        let prepared = define_statement(ctx, core, &request.query, parse);
        self.reads.push(HeldRead::new(entry, Some(prepared), Form::Parsed, Some(substitute)));
        self.is_description = true;

        core.requests.time_description(ctx.shared, true);
        ctx.set_last_statement(parse.text);
        if logs_messages(&ctx.config) {
            let pid = ctx.pool.held(self.slot()).pid;
            core.servers.log_sent_messages(ctx, self.node, pid, request.messages, parse.text);
        }
        Ok(())
    }

    /// Completes the messages and sends them. See `AutoPrepare::send` for the arguments.
    pub(super) fn send(&mut self, ctx: &mut Ctx<'_>, original: &[u8], end: Option<OutstandingRequest>) {
        let mut out = std::mem::take(&mut self.out);
        let is_in_transaction = self.is_in_transaction();
        let needs_watch = self.needs_watch();

        // We may cancel the read only after the server has confirmed the BEGIN or the SAVEPOINT. It would send that confirmation
        // only together with the answer to the read, so we insert a Flush between them.
        if is_in_transaction && needs_watch {
            let flush_start = out.len();
            frontend::put_flush(&mut out);
            let flush_length = out.len() - flush_start;
            out[self.savepoint_length..].rotate_right(flush_length);
        }

        // A cancel request that hit the RELEASE would abort the client's transaction. So the RELEASE travels with the read only if
        // we will never cancel that read.
        if matches!(self.undo, Undo::Savepoint) {
            self.owes_release = needs_watch;
            if !self.owes_release {
                put_release(ctx.pool.held(self.slot()), &mut out);
            }
            // These two are the SAVEPOINT and its RELEASE.
            ctx.pool.count_own_queries(Purpose::Attempts, 2);
        }

        // Within a transaction block, an additional Sync ends nothing. Outside, it would end the client's implicit transaction.
        let connection = ctx.pool.held(self.slot());
        if end.is_some() || is_in_transaction {
            frontend::put_sync(&mut out);
        } else {
            frontend::put_flush(&mut out);
            self.awaited = Awaited::LastAnswer;
        }

        // The connection's queue of expected replies gets one entry for our messages, which holds their replies back. Behind it
        // come the entries for the client's messages, whether we will answer those ourselves or send them later.
        let mut entries = SmallVec::<_, 4>::new();
        entries.push(OutstandingRequest::Speculation);
        let mut statements = self.reads.iter().filter_map(HeldRead::prepared);
        let mut parsed = None;
        for (header, _) in frame::messages(original) {
            match header.kind {
                frontend::PARSE => {
                    // The server does not get this Parse, so its unnamed statement is no longer the session's.
                    connection.statements.remove(b"");
                    parsed = statements.next().map(Rc::as_ref);
                    entries.extend(parsed.map(unnamed_parse));
                }
                frontend::DESCRIBE if self.is_description || self.describes_statement => {
                    entries.push(describe_entry(parsed))
                }
                // With neither an entry nor a Sync, the RowDescription for this Describe would be taken for the reply to a later
                // Describe.
                frontend::DESCRIBE if end.is_none() => entries.push(describe_entry(None)),
                _ => {}
            }
        }
        self.ends_request = end.is_some();
        if let Some(end) = end {
            entries.push(end);
        }
        connection.send(ctx.wire, &out, entries);

        if needs_watch {
            self.watch.start(ctx.shared, self.reads.len(), self.destination.time_limit());
        }
        self.original.extend_from_slice(original);
        self.answers = HeldAnswers::reusing(out, self.describes_statement.then_some(self.first_answer()));
    }

    pub(super) fn memory(&self) -> usize {
        self.original.capacity() + self.answers.memory()
    }

    fn is_in_transaction(&self) -> bool {
        !matches!(self.undo, Undo::Nothing)
    }

    /// True if we must be able to cancel the reads, because a generic plan may be far slower than the plan for the actual values.
    /// Within a transaction, being able to cancel costs a round trip for the RELEASE, so we do without it if each read looks up one
    /// row of a single table by a unique key. Outside of a transaction it costs nothing.
    fn needs_watch(&self) -> bool {
        let may_be_slow = |read: &HeldRead| {
            read.has_substitute() && !(self.is_in_transaction() && read.entry().effects.is_key_lookup)
        };
        !self.is_description && self.reads.iter().any(may_be_slow)
    }

    /// Returns the index of the first read's answer in `answers`. The answers to a SAVEPOINT, to guards and to the proof come
    /// before it. The proof has two answers, because it has a guard of its own. A request that only describes (`is_description`)
    /// always has one guard, and never a savepoint.
    fn first_answer(&self) -> usize {
        usize::from(matches!(self.undo, Undo::Savepoint) || self.is_description)
            + 2 * usize::from(self.proof.is_some())
            + usize::from(self.has_guard)
    }
}

/// Appends the RELEASE of our savepoint. It runs in a portal of its own, so that the portal of the read survives.
fn put_release(connection: &mut ServerConn, out: &mut Vec<u8>) {
    put_command(connection, RELEASE, RELEASE_PORTAL, out);
    frontend::put_close(out, frontend::PORTAL, RELEASE_PORTAL);
}

/// Appends the messages that run a command. The command is parsed each time: if we kept SAVEPOINT as a prepared statement and
/// the server had dropped it, the error would abort the client's transaction.
fn put_command(connection: &mut ServerConn, text: &str, portal: &[u8], out: &mut Vec<u8>) {
    let name = shared_name(COMMAND_ID);
    if connection.shared_statements.get(&COMMAND_ID).is_none() {
        connection.add_shared(COMMAND_ID, 0);
    }
    frontend::put_named_execution(out, portal, &name, text.as_bytes());
}
