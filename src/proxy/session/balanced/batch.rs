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
use super::plan::{Messages, Plan};
use crate::base::types::{NodeId, PoolSlot, SessionSlot};
use crate::base::wire::backend::{self, TxStatus};
use crate::base::wire::single_execution::SingleExecution;
use crate::base::wire::{frame, frontend};
use crate::proxy::pool::{BatchOffer, OutstandingRequest, ServerConn, is_shared_name};
use crate::proxy::session::client::Ctx;
use crate::proxy::session::core::requests::StatementKind;
use crate::proxy::session::core::state::ServerState;
use crate::proxy::session::node_choice::{Placement, obstacle_of_session, obstacle_of_statement};
use crate::proxy::session::prepared::Prepared;
use crate::proxy::session::statements::{has_known_columns, needs_own_plan, put_with_shared_name};
use crate::routing::route::WriteKind;
use crate::routing::route::adaptive::RunningStatement;
use crate::routing::statement::plans::CachedPlan;
use crate::sql::{ParsedQuery, has_time_keyword};
use crate::state::shm::{BatchObstacle, ObstacleEffect, SessionCount, SessionStatus, StatementCount};

/// Response to a Parse message.
const PARSE_COMPLETE: &[u8] = b"1\0\0\0\x04";

/// Response to a Bind message.
const BIND_COMPLETE: &[u8] = b"2\0\0\0\x04";

/// A statement in a batch.
pub(crate) struct BatchedStatement {
    /// Slot of the session.
    session: SessionSlot,
    /// Number of the batch, which tells whether the session still waits for this answer.
    number: u64,
    query: Rc<ParsedQuery>,
    plan: Rc<CachedPlan>,
    /// The statement, unless it is a simple query.
    prepared: Option<Rc<Prepared>>,
    /// Length of the request in the session's input.
    length: usize,
    form: Form,
    substitute: Option<Substitute>,
    /// Microseconds that the substitute has saved.
    saved: i64,
    /// Its batch has other members.
    is_shared: bool,
    measurement: Option<RunningStatement>,
}

impl BatchedStatement {
    pub(crate) fn substitute(&self) -> Option<Substitute> {
        self.substitute
    }

    /// Records the time of a read in a batch of this size.
    pub(crate) fn note_time(&mut self, time: Duration, size: u32) {
        self.is_shared = size > 1;
        match self.substitute {
            Some(it) => self.saved = self.plan.preparation.borrow_mut().note_prepared(time, size, it.values),
            None if self.form == Form::Named => {}
            None => self.plan.preparation.borrow_mut().note_original(time, size),
        }
    }

    /// Returns [`Form::response`], unless the original could return other rows.
    fn response<'a>(&self, ctx: &Ctx<'_>, answer: &'a [u8]) -> Option<[&'a [u8]; 2]> {
        if self.substitute.is_some_and(|it| it.reaches_limit(answer)) {
            self.plan.preparation.borrow_mut().has_reached_limit = true;
            return None;
        }
        self.form.response(ctx, self.prepared.as_deref(), answer)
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

    pub(crate) fn plan(&self) -> &CachedPlan {
        &self.plan
    }
}

/// Protocol of a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Simple,
    /// Extended, with a named statement.
    Named,
    /// Extended, with a Parse message.
    Parsed,
    /// Extended, with the unnamed statement of an earlier request, as lib/pq sends it, or a named one that needs its own plan.
    /// `describes`: it has a Describe message.
    ParsedEarlier {
        describes: bool,
    },
}

impl Form {
    /// Returns the response that the client's own messages would have got, in two parts. `None`: the client expects other
    /// columns.
    pub(super) fn response<'a>(
        self,
        ctx: &Ctx<'_>,
        prepared: Option<&Prepared>,
        answer: &'a [u8],
    ) -> Option<[&'a [u8]; 2]> {
        let parsed = answer.strip_prefix(PARSE_COMPLETE).unwrap_or(answer);
        let bound = parsed.strip_prefix(BIND_COMPLETE).unwrap_or(parsed);
        match self {
            Form::Simple => Some([&[], bound]),
            Form::Named => Some([&[], parsed]),
            Form::Parsed => Some([PARSE_COMPLETE, parsed]),
            Form::ParsedEarlier { describes } => {
                // The statement was parsed again, and its tables may have changed since the client's Describe.
                let (header, columns) =
                    frame::messages(bound).next().filter(|(it, _)| matches!(it.kind, b'T' | b'n'))?;
                has_known_columns(ctx, prepared?, header.kind, frame::body(columns))
                    .then_some([BIND_COMPLETE, if describes { bound } else { bound.get(header.length..)? }])
            }
        }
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
    /// The statements of the connection were checked against the catalog.
    is_renewed: bool,
}

impl Balanced {
    /// Returns why the session must run its statements alone now, whatever their tables and functions are.
    fn obstacle_of_session(&self, ctx: &Ctx<'_>) -> Option<BatchObstacle> {
        let is_special = self.channels.used().is_some()
            || self.core.requests.is_replaying()
            || ctx.shared.rules.is_limited(ctx.client.slot());
        obstacle_of_session(ctx, &self.core.state).or(is_special.then_some(BatchObstacle::Session))
    }

    /// Counts why a statement that has waited for a connection runs alone.
    #[inline(never)]
    pub(super) fn count_unbatched(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) {
        let obstacle =
            self.obstacle_of_session(ctx).or_else(|| obstacle_of_statement(ctx, &self.core, query, text));
        let otherwise = if ctx.client.plan_of(query).is_some_and(|plan| plan.awaits_batches()) {
            BatchObstacle::History
        } else if self.core.requests.unanswered_messages() > 0 {
            BatchObstacle::Protocol
        } else {
            BatchObstacle::NoPartner
        };
        let obstacle = obstacle.unwrap_or(otherwise);
        ctx.shared.segment.routing.count_obstacle(ctx.shared.worker, ObstacleEffect::Unbatched, obstacle);
        if let Some(statement) = ctx.tracked_statement(query, text) {
            statement.slot().add(StatementCount::Obstacle(obstacle), 1);
        }
    }

    /// True if the statement may run in a batch. `text`: only for a simple query.
    pub(super) fn may_join_batch(&self, ctx: &Ctx<'_>, query: &ParsedQuery, text: Option<&[u8]>) -> bool {
        ctx.client.plan_of(query).is_some_and(|plan| plan.batch_group().is_ok())
            && self.obstacle_of_session(ctx).is_none()
            && text.is_none_or(|text| can_share_message(text, &self.core.state))
    }

    /// Allows the statement that waits for a connection to be sent together with others.
    pub(super) fn offer_for_batch(&self, ctx: &Ctx<'_>, query: &Rc<ParsedQuery>, text: Option<&[u8]>) {
        if self.may_join_batch(ctx, query, text)
            && let Some(plan) = ctx.client.last_plan()
        {
            let read = BatchOffer {
                plan: Rc::clone(plan),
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
            && ctx
                .pool
                .peek(batch.pool_slot)
                .is_some_and(|it| !self.core.state.lacks_application_name(ctx.client.application_name(), it));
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
        let is_first = batch.group.is_none();
        let (query, length, form);
        let (class, statement);
        let mut substitute = None;
        if header.kind == frontend::QUERY {
            let request = self.decode_query(ctx, header, input).ok()?;
            let text = request.text();
            query = Rc::clone(&request.query);
            // A simple query must drop the session's unnamed statement, which `simple_query` does and a batch does not.
            if self.core.state.prepared().used().is_some_and(|prepared| prepared.statements().contains(b"")) {
                return None;
            }
            class = ctx.shared.class(&query, text);
            self.check_target(ctx, batch, &query, text)?;
            self.check_plans(ctx, batch, &query, Messages::Simple)?;
            batch.admit(ctx, &query, true)?;
            substitute = self.put_substitute(ctx, batch, &query, Read { text, types: &[], request: None });
            batch.add_simple(text, substitute.is_some());
            statement = None;
            length = header.length;
            form = Form::Simple;
        } else {
            let (request, prepared) = self.core.state.prepared().known_execution(input)?;
            if !request.portal.is_empty() {
                return None;
            }
            class = ctx.shared.class(prepared.query(), prepared.text());
            self.check_target(ctx, batch, prepared.query(), prepared.text())?;
            self.check_plans(ctx, batch, prepared.query(), Messages::SingleExecution)?;
            batch.admit(ctx, prepared.query(), false)?;
            // All but the Sync, which has no body.
            let messages = input.get(..request.length.checked_sub(frame::HEADER_LENGTH)?)?;
            let has_own_plan = needs_own_plan(ctx, &self.core, &prepared);
            if has_own_plan || request.row_limit > 0 {
                // Force a new Parse: the unnamed statement gets a generic plan, too, after five Bind messages.
                batch.last_parse = 0..0;
            }
            if request.statement.is_empty() || has_own_plan {
                (form, substitute) = self.add_unnamed(ctx, batch, &prepared, &request, messages)?;
            } else {
                let connection = ctx.pool.get(batch.pool_slot)?;
                if connection.statements.get(request.statement) == Some(&prepared.id()) {
                    batch.out.extend_from_slice(messages);
                } else if !put_with_shared_name(connection, &prepared, &request, messages, &mut batch.out) {
                    return None;
                }
                form = Form::Named;
            }
            query = Rc::clone(prepared.query());
            length = request.length;
            statement = Some(prepared);
        }
        // A batch occupies one server process, so load balancing measures it as one statement.
        let measurement =
            is_first.then(|| ctx.client.begin_measurement(ctx.shared, batch.node, class)).flatten();
        ctx.client.note_choice(None);
        let number = batch.number;
        Some(BatchedStatement {
            session: ctx.client.slot(),
            number,
            plan: Rc::clone(ctx.client.last_plan()?),
            query,
            prepared: statement,
            length,
            form,
            substitute,
            saved: 0,
            is_shared: true,
            measurement,
        })
    }

    /// Returns what a server must parse and bind for a request; `None` if that could mean something else than the client's Parse.
    pub(super) fn unnamed_read<'a>(
        &self,
        prepared: &'a Prepared,
        request: &'a SingleExecution<'a>,
    ) -> Option<(Form, Read<'a>)> {
        let parse = frontend::parse(frame::body(prepared.message()?)).ok()?;
        let (form, types) = match request.parse {
            Some(_) => (Form::Parsed, parse.types_raw),
            // The server must read the literals as it did for the client's Parse.
            None if prepared.literal_settings().is_some_and(|it| {
                *it != self.core.state.literal_settings() || has_time_keyword(parse.text)
            }) =>
            {
                return None;
            }
            None => {
                prepared.types()?;
                (Form::ParsedEarlier { describes: request.describes }, prepared.parameter_types()?)
            }
        };
        Some((form, Read { text: parse.text, types, request: Some(request) }))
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
            frontend::put_describe(&mut batch.out, b'P', b"");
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
        if !self.wants_preparation(ctx, query, read.text) || batch.is_one_text() {
            return None;
        }
        if !std::mem::replace(&mut batch.is_renewed, true) {
            ctx.renew_kept_statements();
            batch.add_closes(ctx.pool.get(batch.pool_slot)?);
        }
        read.put_prepared(
            ctx.client.plan_of(query)?,
            (ctx.pool.get(batch.pool_slot)?, self.core.known_settings()?),
            ctx.config.debug_batches,
            ctx.shared.clock.unix_now,
            &mut batch.out,
        )
        .map_err(|reason| ctx.client.note_unprepared(Some(reason)))
        .ok()
    }

    /// Returns `None` if the read must not go to the node of the batch any more.
    fn check_target(
        &mut self,
        ctx: &mut Ctx<'_>,
        batch: &BatchBuilder,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<()> {
        let route = self.cached_route(ctx, query)?;
        let placement = self.chooser.follow_cached_route(ctx, &self.core, route, (query, text));
        match placement {
            Placement::Node { node, write } if node == batch.node && !write.is_write() => Some(()),
            _ => None,
        }
    }

    /// Records that the statement uses the plans on the connection of the batch; `None` if they must be discarded first.
    fn check_plans(
        &self,
        ctx: &mut Ctx<'_>,
        batch: &BatchBuilder,
        query: &ParsedQuery,
        messages: Messages,
    ) -> Option<()> {
        let effects = &ctx.client.plan_of(query)?.effects;
        match self.plan_use_with(ctx, query, effects, messages) {
            Some(statement) if !ctx.pool.get(batch.pool_slot)?.plan_origins.admit(&statement) => None,
            _ => Some(()),
        }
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
        let response = member.response(ctx, answer);
        let Some(response) = response.filter(|_| self.core.servers.leave_batch(member.number)) else {
            // The answer does not fit, or the session has left the batch to be routed again.
            ctx.shared.segment.counters.of(ctx.shared.worker, node).repeated_reads.fetch_add(1, Relaxed);
            return self.on_batch_abandoned(ctx, member.number, true);
        };
        let input = ctx.client.take_input();
        let (text, kind) = match &member.prepared {
            Some(prepared) => (&**prepared.text(), StatementKind::Execute(Some(Rc::clone(prepared)))),
            None => (
                input.get(frame::HEADER_LENGTH..member.length - 1).unwrap_or_default(),
                StatementKind::Simple(Rc::clone(&member.query)),
            ),
        };
        // The request is recorded only now, from begin to finish, so an abandoned batch leaves nothing to undo.
        self.begin_request(ctx, None);
        self.begin_statement(ctx, Plan { node, write: WriteKind::No, is_plain: true }, &member.query, text);
        let mut call = ctx.begin_call(&member.query, text, Some((node, self.chooser.rule())));
        if let Some(call) = &mut call {
            call.add(StatementCount::Batched, u64::from(member.is_shared || ctx.config.debug_batches));
            if member.substitute.is_some() {
                call.count_prepared(member.saved);
            }
        }
        self.core.requests.time_batched(ctx, node, kind, duration, call);
        self.core.requests.count_rows(Some(backend::response_rows(answer)));
        self.close_request(ctx, None, OutstandingRequest::Query);
        self.finish_request(ctx, Some(node), TxStatus::Idle);
        ctx.client.put_back(input, member.length);
        if member.prepared.as_ref().is_some_and(|it| !it.name().is_empty()) {
            ctx.client.count(SessionCount::Binds, 1);
        }
        let mut out = std::mem::take(ctx.shared.scratch.messages_mut());
        out.clear();
        for part in response {
            out.extend_from_slice(part);
        }
        // The batch has one ReadyForQuery for all members. Each client gets its own, with the status of its late
        // transaction, if any.
        backend::put_ready(&mut out, self.core.state.status());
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
                && self.core.state.on_parameter(ctx, node, frame::body(message), false)
            {
                ctx.forward(message);
            }
        }
    }

    /// Sends the statement again, as its batch has not answered it. `is_alone`: not in another batch.
    pub(crate) fn on_batch_abandoned(&mut self, ctx: &mut Ctx<'_>, number: u64, is_alone: bool) {
        self.core.repeat_batched(ctx, number, is_alone);
    }
}

impl BatchBuilder {
    /// Returns `None` if a read differs from the first one in its group or protocol.
    fn admit(&mut self, ctx: &Ctx<'_>, query: &ParsedQuery, is_simple: bool) -> Option<()> {
        let group = ctx.client.plan_of(query)?.batch_group().ok()?;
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
        frontend::put_describe(&mut self.out, b'P', b"");
        frontend::put_execute(&mut self.out, b"");
    }

    /// Adds a Parse of the unnamed statement, unless it repeats the last one.
    fn add_parse(&mut self, text: &[u8], types: &[u8]) {
        let start = self.out.len();
        frontend::put_parse(&mut self.out, b"", text, types);
        match self.out.get(self.last_parse.clone()) == self.out.get(start..) {
            true => self.out.truncate(start),
            false => self.last_parse = start..self.out.len(),
        }
    }

    /// Closes the shared statements that were dropped, unless an error of an earlier member could make the server skip that.
    fn add_closes(&mut self, connection: &mut ServerConn) {
        if self.out.is_empty() {
            for name in connection.statements_to_close.extract_if(.., |name| is_shared_name(name)) {
                frontend::put_close(&mut self.out, b'S', &name);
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
    let is_standard = std::cell::LazyCell::new(|| state.has_standard_strings());
    memchr::memchr2_iter(b'\\', b'+', text).all(|at| match text[at] {
        b'+' => !text[..at].ends_with(b"/*"),
        _ => text.get(at + 1) != Some(&b'\'') && *is_standard,
    })
}
