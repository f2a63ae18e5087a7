//! A session's side of a read batch; `table::batching` sends the batch and splits its response.
//!
//! A session that waits for a connection offers its statement (`offer_for_batch`). When a connection is free, `add_to_batch`
//! copies the request into the batch. The request stays in the session's input until `on_batched_answer` consumes it. So
//! after `on_batch_abandoned`, the request is simply handled again.

use std::num::NonZeroU64;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::Balanced;
use super::auto_prepare::{Read, Substitute};
use super::decode::{Decoded, Protocol};
use super::held::{Form, HeldRead};
use super::route::{Messages, ResolvedRoute};
use super::slow_speculation::MIN_LIMIT_IN_BATCH;
use crate::pool::{BatchOffer, OutstandingRequest, ServerConn, is_shared_name};
use crate::session::client::{Ctx, MAX_SHORT_MESSAGE, logs_messages};
use crate::session::core::requests::StatementKind;
use crate::session::core::state::ServerState;
use crate::session::node_choice::{unbatched_reason_of_session, unbatched_reason_of_statement};
use crate::session::prepared::{
    CUSTOM_PLANS, PlanScope, Prepared, StatementCopy, find_copy, put_with_shared_name, scope_of_bind,
};
use crate::session::worker_state::discard_measurement;
use base::types::{NodeId, PoolSlot, SessionSlot};
use base::wire::backend::{self, TxStatus};
use base::wire::single_execution::SingleExecution;
use base::wire::{frame, frontend};
use routing::route::WriteKind;
use routing::route::adaptive::RunningStatement;
use routing::statement::preparation::Wait;
use routing::statement::route_cache::RouteEntry;
use routing::statement::stalls::Stalls;
use sql::ParsedQuery;
use state::config::LogBackendMessages;
use state::shm::{SessionCount, SessionStatus, StatementCount, Unbatched, Unprepared};

/// A statement in a batch.
pub(crate) struct BatchedStatement {
    /// Slot of the session.
    session: SessionSlot,
    /// Number of the batch, which tells whether the session still waits for this answer.
    number: u64,
    query: Rc<ParsedQuery>,
    read: HeldRead,
    /// The server process that runs it.
    pid: i32,
    /// Length of the request in the session's input.
    length: usize,
    measurement: Option<RunningStatement>,
}

impl BatchedStatement {
    pub(crate) fn has_substitute(&self) -> bool {
        self.read.substitute.is_some()
    }

    /// See `HeldRead::give_up`.
    pub(crate) fn give_up(&self, connection: Option<&mut ServerConn>, cause: Option<(Unprepared, Duration)>) {
        self.read.give_up(connection, cause);
    }

    /// See `HeldRead::values`.
    pub(crate) fn values(&self) -> Option<u64> {
        self.read.values()
    }

    /// See `HeldRead::note_time`.
    pub(crate) fn note_time(&self, stalls: &mut Stalls, node: NodeId, wait: Wait, size: u32) {
        self.read.note_time(stalls, node, wait, size);
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn session(&self) -> SessionSlot {
        self.session
    }

    pub(crate) fn measurement(&self) -> Option<RunningStatement> {
        self.measurement
    }

    pub(crate) fn route_entry(&self) -> &RouteEntry {
        &self.read.entry
    }
}

/// The messages of a batch, while sessions add their statements.
pub(crate) struct BatchBuilder {
    number: u64,
    pool_slot: PoolSlot,
    node: NodeId,
    /// Group of the first statement, and whether it is a simple query.
    group: Option<(NonZeroU64, bool)>,
    out: Vec<u8>,
    /// Place of the last Parse message in `out`.
    last_parse: Range<usize>,
    /// Number of the reads that use that message.
    parse_uses: u8,
    /// The statements of the connection were checked against the catalog.
    is_renewed: bool,
}

impl Balanced {
    /// Returns why the session must run its statements alone now, whatever their tables and functions are.
    fn unbatched_reason_of_session(&self, ctx: &Ctx<'_>) -> Option<Unbatched> {
        let is_special = self.channels.is_used()
            || self.core.requests.is_replaying()
            || ctx.shared.rules.is_limited(ctx.client.slot());
        unbatched_reason_of_session(ctx, &self.core.state).or(is_special.then_some(Unbatched::Session))
    }

    /// Counts why a statement that has waited for a connection runs alone.
    #[inline(never)]
    pub(super) fn count_unbatched(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) {
        let reason = self
            .unbatched_reason_of_session(ctx)
            .or_else(|| unbatched_reason_of_statement(ctx, &self.core, query, text));
        let otherwise = if ctx.client.route_entry_of(query).is_some_and(|entry| entry.awaits_batches()) {
            Unbatched::History
        } else if self.core.requests.unanswered_messages() > 0 {
            Unbatched::Protocol
        } else {
            Unbatched::NoPartner
        };
        let reason = reason.unwrap_or(otherwise);
        ctx.shared.segment.routing.count_unbatched(ctx.shared.worker, reason);
        if let Some(statement) = ctx.tracked_statement(query, text) {
            statement.slot().add(StatementCount::Unbatched(reason), 1);
        }
    }

    /// True if the statement may run in a batch. `text`: only for a simple query.
    pub(super) fn may_join_batch(&self, ctx: &Ctx<'_>, query: &ParsedQuery, text: Option<&[u8]>) -> bool {
        ctx.client.route_entry_of(query).is_some_and(|entry| entry.batch_group().is_ok())
            && self.unbatched_reason_of_session(ctx).is_none()
            && text.is_none_or(|text| can_share_message(text, &self.core.state))
    }

    /// Allows the statement that waits for a connection to be sent together with others.
    pub(super) fn offer_for_batch(&self, ctx: &Ctx<'_>, request: &Decoded<'_>) {
        let text = request.is_simple().then(|| request.text());
        // A batch has no place for the proof of remembered types, or for the description of a statement.
        let needs_proof =
            matches!(&request.protocol, Protocol::Known(_, prepared) if prepared.description_key().is_some());
        if !needs_proof
            // Short reads would wait behind a long one.
            && request.messages.len() <= MAX_SHORT_MESSAGE
            && request.execution().is_none_or(|it| !it.describes_statement)
            && self.may_join_batch(ctx, &request.query, text)
            && let Some(entry) = ctx.client.last_route_entry()
        {
            let read = BatchOffer {
                entry: Rc::clone(entry),
                is_simple: text.is_some(),
                application_name: ctx.client.shared_application_name(),
            };
            self.core.offer_to_pool(ctx, read);
        }
    }

    /// Adds the statement that waits for a connection to a batch. `None`: that is not possible.
    pub(crate) fn add_to_batch(
        &mut self,
        ctx: &mut Ctx<'_>,
        batch: &mut BatchBuilder,
    ) -> Option<BatchedStatement> {
        // The offer was made when the wait began. Since then, the session may have left the queue, or a pause may have
        // begun.
        let can_join = self.core.servers.is_queued()
            && self.core.requests.is_all_answered()
            && !self.core.must_wait_to_begin(ctx)
            && self.core.state.transaction().is_none()
            && ctx.pool.peek(batch.pool_slot).is_some_and(|it| {
                !self.core.state.settings().lacks_application_name(ctx.client.application_name(), it)
            });
        if !can_join {
            return None;
        }
        let input = ctx.client.take_input();
        let member = self.add_request(ctx, batch, &input);
        ctx.client.put_back(input, 0);
        let member = member?;
        self.core.servers.enter_batch(ctx, batch.number);
        ctx.set_status(SessionStatus::ExecuteCommand);
        ctx.client.count_wait(ctx.shared.now);
        Some(member)
    }

    fn add_request(
        &mut self,
        ctx: &mut Ctx<'_>,
        batch: &mut BatchBuilder,
        input: &[u8],
    ) -> Option<BatchedStatement> {
        let header = frame::header(input).ok()??;
        let request = Decoded::decode(ctx, &self.core, &self.copies, header, input).ok()??;
        let query = &request.query;
        let is_first = batch.group.is_none();
        let messages = match &request.protocol {
            // A simple query must drop the session's unnamed statement, which a batch does not do.
            Protocol::Simple(_) if !self.core.state.prepared().statements().contains(b"") => Messages::Simple,
            Protocol::Known(execution, _)
                if execution.has_sync && execution.portal.is_empty() && !execution.describes_statement =>
            {
                Messages::SingleExecution
            }
            _ => return None,
        };
        let entry = self.admit_read(ctx, batch.pool_slot, query, request.text(), messages)?;
        batch.admit(&entry, request.is_simple())?;
        let read = if let Protocol::Known(execution, prepared) = &request.protocol {
            let (form, substitute) = self.add_execution(
                ctx,
                batch,
                prepared,
                execution,
                input.get(..execution.length_without_sync())?,
            )?;
            HeldRead { entry, prepared: Some(Rc::clone(prepared)), form, substitute }
        } else {
            let substitute = self.put_substitute(
                ctx,
                batch,
                query,
                Read { text: request.text(), types: &[], request: None },
            );
            batch.add_simple(request.text(), substitute.is_some());
            HeldRead { entry, prepared: None, form: Form::Simple, substitute }
        };
        // A batch occupies one server process, so load balancing measures it as one statement.
        let mut measurement = None;
        if is_first {
            let class = ctx.shared.class(query, request.text());
            measurement = ctx.client.begin_measurement(ctx.shared, batch.node, class);
        }
        ctx.client.note_choice(None);
        Some(BatchedStatement {
            session: ctx.client.slot(),
            number: batch.number,
            length: request.messages.len(),
            query: request.query,
            read,
            pid: ctx.pool.held(batch.pool_slot).pid,
            measurement,
        })
    }

    /// Adds a request of the extended protocol. `messages`: all but its Sync.
    fn add_execution(
        &self,
        ctx: &mut Ctx<'_>,
        batch: &mut BatchBuilder,
        prepared: &Prepared,
        execution: &SingleExecution<'_>,
        messages: &[u8],
    ) -> Option<(Form, Option<Substitute>)> {
        let scope = scope_of_bind(ctx, &self.core, prepared, Some(execution.bind));
        if scope == PlanScope::Execution || execution.row_limit > 0 {
            // Force a new Parse.
            batch.last_parse = 0..0;
        }
        let connection = ctx.pool.held(batch.pool_slot);
        let copy = match scope {
            PlanScope::Shared => find_copy(&self.core, connection, prepared, execution.bind_parameters()),
            // Without known columns, the answer of another statement cannot be checked.
            PlanScope::Parse if !execution.statement.is_empty() && prepared.types().is_none() => {
                StatementCopy::own(connection, prepared)
            }
            _ => return self.add_unnamed(ctx, batch, prepared, execution, messages),
        };
        if !copy.exists() {
            return None;
        }
        match copy.shared_id() {
            Some(id) => put_with_shared_name(id, execution, messages, &mut batch.out),
            None => batch.out.extend_from_slice(messages),
        }
        ctx.client.note_unprepared(None);
        Some((Form::Named, None))
    }

    /// Adds a request as one for the unnamed statement. `messages`: all but its Sync.
    fn add_unnamed(
        &self,
        ctx: &mut Ctx<'_>,
        batch: &mut BatchBuilder,
        prepared: &Prepared,
        request: &SingleExecution<'_>,
        messages: &[u8],
    ) -> Option<(Form, Option<Substitute>)> {
        let (form, read) = self.unnamed_read(prepared, request)?;
        let behind_bind = messages
            .get(request.parse.map_or(0, <[u8]>::len) + frame::HEADER_LENGTH + request.bind.len()..)?;
        let substitute = self.put_substitute(ctx, batch, prepared.query(), read);
        if substitute.is_none() {
            batch.add_parse(read.text, read.types);
            frontend::put_bind_raw(&mut batch.out, b"", request.bind_parameters());
        }
        if form == (Form::ParsedEarlier { describes: false }) {
            // `Form::response` needs the columns for its comparison, and removes the description again.
            frontend::put_describe(&mut batch.out, frontend::PORTAL, b"");
        }
        batch.out.extend_from_slice(behind_bind);
        Some((form, substitute))
    }

    /// Adds the prepared form of a read up to its Bind, if it should have one.
    fn put_substitute(
        &self,
        ctx: &mut Ctx<'_>,
        batch: &mut BatchBuilder,
        query: &ParsedQuery,
        read: Read<'_>,
    ) -> Option<Substitute> {
        let is_hurried = self.time_limit(ctx.pool.held(batch.pool_slot)) < MIN_LIMIT_IN_BATCH;
        let reason = self
            .unprepared_reason_of_text(ctx, query, read.text)
            .or(is_hurried.then_some(Unprepared::Unbounded));
        // A batch is one text if its first read is not prepared.
        ctx.client.note_unprepared(reason.or(Some(Unprepared::Pipeline)));
        if reason.is_some() || batch.is_one_text() {
            return None;
        }
        if !std::mem::replace(&mut batch.is_renewed, true) {
            ctx.renew_kept_statements();
            batch.add_closes(ctx.pool.held(batch.pool_slot));
        }
        let entry = Rc::clone(ctx.client.route_entry_of(query)?);
        self.put_prepared(ctx, batch.pool_slot, &entry, query, read, &mut batch.out)
            .map_err(|reason| ctx.client.note_unprepared(Some(reason)))
            .ok()
    }

    /// Sends the answer if the client still waits for it.
    pub(crate) fn on_batched_answer(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        member: &BatchedStatement,
        answer: &[u8],
        duration: Duration,
    ) {
        let response = member.read.response(ctx, answer).ok();
        let response = match response {
            Some(response) if self.core.servers.leave_batch(member.number) => response,
            _ => {
                // The answer does not fit, or the session has left the batch to be routed again.
                ctx.shared.segment.counters.of(ctx.shared.worker, node).repeated_reads.fetch_add(1, Relaxed);
                return self.on_batch_abandoned(ctx, member.number, true);
            }
        };
        let input = ctx.client.take_input();
        let (text, kind) = match &member.read.prepared {
            Some(prepared) => (&**prepared.text(), StatementKind::Execute(Some(Rc::clone(prepared)))),
            None => (
                input.get(frame::HEADER_LENGTH..member.length - 1).unwrap_or_default(),
                StatementKind::Simple(Rc::clone(&member.query)),
            ),
        };
        // The request is recorded only now, from begin to finish, so an abandoned batch leaves nothing to undo.
        self.begin_request(ctx, None);
        self.begin_statement(
            ctx,
            ResolvedRoute { node, write: WriteKind::No, is_plain: true },
            &member.query,
            text,
        );
        let mut call = ctx.begin_call(&member.query, text, Some((node, self.chooser.rule())));
        if let Some(call) = &mut call {
            call.add(StatementCount::Batched, 1);
            if member.read.substitute.is_some() {
                call.count_prepared();
            }
        }
        if logs_messages(&ctx.config) {
            self.core.servers.log_sent_messages(
                ctx,
                node,
                member.pid,
                input.get(..member.length).unwrap_or_default(),
                text,
            );
        }
        self.core.requests.time_batched(ctx, node, kind, duration, call);
        self.core.requests.count_rows(Some(backend::response_rows(answer)));
        self.core.requests.count_answer_bytes(answer.len());
        self.close_request(&OutstandingRequest::Query);
        self.finish_request(ctx, Some(node), TxStatus::Idle);
        ctx.client.put_back(input, member.length);
        if let Some(prepared) = &member.read.prepared
            && !prepared.name().is_empty()
        {
            prepared.note_execution();
            ctx.client.count(SessionCount::Binds, 1);
        }
        let mut out = std::mem::take(ctx.shared.scratch.messages_mut());
        out.clear();
        for part in response {
            out.extend_from_slice(part);
        }
        // The batch has one ReadyForQuery for all members. Each client gets its own.
        backend::put_ready(&mut out, self.core.state.status());
        if ctx.config.log_backend_messages != LogBackendMessages::None {
            for (header, _) in frame::messages(&out) {
                ctx.client.log_server_message(ctx.config.log_backend_messages, node, header.kind);
            }
        }
        ctx.forward(&out);
        *ctx.shared.scratch.messages_mut() = out;

        self.on_consumed(ctx, member.length);
        if ctx.client.input().is_empty() {
            ctx.client.end_wait();
            ctx.wire.resume(ctx.client.conn());
        } else {
            ctx.client.wake();
        }
    }

    /// Passes on the ParameterStatus messages that have come with a batch.
    pub(crate) fn on_batched_settings(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        member: &BatchedStatement,
        messages: &[u8],
    ) {
        for (_, message) in frame::messages(messages) {
            if self.core.servers.is_in_batch(member.number)
                && self.core.state.settings_mut().on_parameter(ctx, node, frame::body(message), false)
            {
                ctx.forward(message);
            }
        }
    }

    /// Sends the statement again, as its batch has not answered it. `is_alone`: not in another batch.
    pub(crate) fn on_batch_abandoned(&mut self, ctx: &mut Ctx<'_>, number: u64, is_alone: bool) {
        self.core.repeat_batched(ctx, number, is_alone);
    }

    /// Takes the only read of a batch back, before anything is sent. The session still waits for a connection.
    pub(crate) fn leave_unsent_batch(
        &mut self,
        ctx: &mut Ctx<'_>,
        batch: &BatchBuilder,
        member: &BatchedStatement,
    ) {
        let connection = ctx.pool.held(batch.pool_slot);
        if let Some(substitute) = member.read.substitute
            && substitute.is_new
        {
            connection.remove_shared(substitute.id);
        }
        let closes = frame::messages(&batch.out).take_while(|(header, _)| header.kind == frontend::CLOSE);
        for target in closes.filter_map(|(_, message)| frontend::close(frame::body(message)).ok()) {
            connection.statements_to_close.push(target.name.into());
        }
        if let Some(measurement) = member.measurement {
            discard_measurement(ctx.shared, measurement);
        }
        self.core.servers.leave_unsent_batch();
    }
}

impl BatchBuilder {
    /// Returns `None` if a read differs from the first one in its group or protocol.
    fn admit(&mut self, entry: &RouteEntry, is_simple: bool) -> Option<()> {
        let group = entry.batch_group().ok()?;
        (*self.group.get_or_insert((group, is_simple)) == (group, is_simple)).then_some(())
    }

    /// Adds the text of a simple query. It must not be able to change where the next text begins.
    fn add_text(&mut self, text: &[u8]) {
        if self.out.is_empty() {
            // The head of the Query message.
            self.out.extend_from_slice(b"Q\0\0\0\0");
        } else {
            // The text may end with a comment.
            self.out.extend_from_slice(b"\n; ");
        }
        self.out.extend_from_slice(text);
    }

    /// True if the batch is one Query message.
    fn is_one_text(&self) -> bool {
        self.out.first() == Some(&frontend::QUERY)
    }

    /// Adds a simple query. `is_bound`: its Bind is there already.
    fn add_simple(&mut self, text: &[u8], is_bound: bool) {
        // Simple queries are joined into one text, unless the batch has begun with a prepared form in the extended protocol.
        if self.out.is_empty() || self.is_one_text() {
            return self.add_text(text);
        }
        if !is_bound {
            self.add_parse(text, &[]);
            frontend::put_bind(&mut self.out, b"", b"");
        }
        frontend::put_describe(&mut self.out, frontend::PORTAL, b"");
        frontend::put_execute(&mut self.out, b"");
    }

    /// Adds a Parse of the unnamed statement, unless it repeats the last one. That one must not reach a generic plan.
    fn add_parse(&mut self, text: &[u8], types: &[u8]) {
        let start = self.out.len();
        frontend::put_parse(&mut self.out, b"", text, types);
        if self.parse_uses < CUSTOM_PLANS && self.out.get(self.last_parse.clone()) == self.out.get(start..) {
            self.parse_uses += 1;
            self.out.truncate(start);
        } else {
            self.last_parse = start..self.out.len();
            self.parse_uses = 1;
        }
    }

    /// Closes the shared statements that were dropped, unless an error of an earlier member could make the server skip that.
    fn add_closes(&mut self, connection: &mut ServerConn) {
        if self.out.is_empty() {
            for name in connection.statements_to_close.extract_if(.., |name| is_shared_name(name)) {
                frontend::put_close(&mut self.out, frontend::STATEMENT, &name);
            }
        }
    }

    /// Returns the messages to be sent.
    pub(crate) fn finish_messages(mut self) -> Vec<u8> {
        if self.is_one_text() {
            self.out.push(0);
            let length = u32::try_from(self.out.len() - 1).unwrap_or(u32::MAX);
            if let Some(place) = self.out.get_mut(1..5) {
                place.copy_from_slice(&length.to_be_bytes());
            }
        } else {
            frontend::put_sync(&mut self.out);
        }
        self.out
    }

    pub(crate) fn new(number: u64, pool_slot: PoolSlot, node: NodeId) -> BatchBuilder {
        BatchBuilder {
            number,
            pool_slot,
            node,
            group: None,
            out: Vec::new(),
            last_parse: 0..0,
            parse_uses: 0,
            is_renewed: false,
        }
    }
}

/// True if a text does not affect the others in its message.
///
/// A reload can change what a backslash before a quote means, so that backslash could hide the end of the text. Without
/// `standard_conforming_strings`, any backslash causes a warning before the first statement. pg_hint_plan applies a hint to
/// all statements of a message.
fn can_share_message(text: &[u8], state: &ServerState) -> bool {
    let is_standard = std::cell::LazyCell::new(|| state.settings().has_standard_strings());
    memchr::memchr2_iter(b'\\', b'+', text).all(|at| match text[at] {
        b'+' => !text[..at].ends_with(b"/*"),
        _ => text.get(at + 1) != Some(&b'\'') && *is_standard,
    })
}
