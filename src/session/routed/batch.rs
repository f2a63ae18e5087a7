//! The part of a session in a read batch or an insert batch.

use std::num::NonZeroU64;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use super::Routed;
use super::plan::Plan;
use crate::catalog::plans::CachedPlan;
use crate::pool::{BatchOffer, OutstandingRequest};
use crate::route::WriteKind;
use crate::route::adaptive::RunningStatement;
use crate::session::client::Ctx;
use crate::session::core::requests::StatementKind;
use crate::session::halt::{ErrorReply, WaitFor};
use crate::session::prepared::Prepared;
use crate::session::router::{Placement, obstacle_of_session, obstacle_of_statement};
use crate::session::statements::put_with_shared_name;
use crate::shm::{BatchObstacle, ObstacleEffect, SessionCount, SessionStatus, StatementCount};
use crate::sql::ParsedQuery;
use crate::types::{NodeId, PoolSlot, SessionSlot};
use crate::wire::backend::{self, TxStatus};
use crate::wire::{frame, frontend};

/// Response to a Parse message.
const PARSE_COMPLETE: &[u8] = b"1\0\0\0\x04";

/// Begins an insert batch. It holds the locks of several clients, so it must give up long before `deadlock_timeout`.
pub(crate) const BEGIN_INSERTS: [&[u8]; 2] = [b"BEGIN", b"SET LOCAL lock_timeout = 5"];
/// Maximum length of a request in an insert batch.
const MAX_INSERT: usize = 64 * 1024;

/// A statement in a batch.
pub(crate) struct Member {
    /// Slot of the session.
    session: SessionSlot,
    /// Tells whether the session still waits for this answer.
    number: u64,
    query: Rc<ParsedQuery>,
    plan: Rc<CachedPlan>,
    /// The statement, unless it is a simple query.
    prepared: Option<Rc<Prepared>>,
    /// Length of the request in the session's input.
    length: usize,
    form: Form,
    write: WriteKind,
    measurement: Option<RunningStatement>,
}

impl Member {
    pub(crate) fn is_simple(&self) -> bool {
        self.form == Form::Simple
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

    pub(crate) fn query(&self) -> &Rc<ParsedQuery> {
        &self.query
    }
}

/// Protocol of a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Simple,
    /// Extended, with a named statement.
    Named,
    /// Extended, with a Parse message.
    Parsed,
    /// The same, but the server has the statement from the member before.
    ParsedBefore,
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
}

impl Routed {
    /// Returns why the session must run this statement alone now, whatever its tables and functions are.
    fn obstacle_of_session(&self, ctx: &Ctx<'_>, query: &ParsedQuery) -> Option<BatchObstacle> {
        let is_special = self.channels.used().is_some()
            || self.core.requests.is_replaying()
            || ctx.client.plan_of(query).is_some_and(|plan| self.is_guarded(plan))
            || ctx.shared.rules.is_limited(ctx.client.slot());
        obstacle_of_session(ctx, &self.core.state, query).or(is_special.then_some(BatchObstacle::Session))
    }

    /// Counts why a statement that has waited for a connection runs alone.
    #[inline(never)]
    pub(super) fn count_unbatched(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery, text: &[u8]) {
        let obstacle = self
            .obstacle_of_session(ctx, query)
            .or_else(|| obstacle_of_statement(ctx, &self.core, query, text));
        let otherwise = if ctx.client.plan_of(query).is_some_and(|plan| plan.awaits_batches()) {
            BatchObstacle::History
        } else if self.core.requests.unanswered_messages() > 0 {
            BatchObstacle::Protocol
        } else {
            BatchObstacle::NoPartner
        };
        let obstacle = obstacle.unwrap_or(otherwise);
        ctx.shared.segment.count_obstacle(ctx.shared.worker, ObstacleEffect::Unbatched, obstacle);
        if let Some(statement) = ctx.tracked_statement(query, text) {
            statement.slot().add(StatementCount::Obstacle(obstacle), 1);
        }
    }

    /// True if the statement may run in a batch. `text`: that of a simple query.
    pub(super) fn may_join_batch(&self, ctx: &Ctx<'_>, query: &ParsedQuery, text: Option<&[u8]>) -> bool {
        ctx.client.plan_of(query).is_some_and(|plan| plan.batch_group().is_ok())
            && self.obstacle_of_session(ctx, query).is_none()
            && text.is_none_or(can_share_message)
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
    pub(crate) fn add_to_batch(&mut self, ctx: &mut Ctx<'_>, batch: &mut BatchBuilder) -> Option<Member> {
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
        let is_insert = member.as_ref()?.query.is_insert();
        self.core.servers.enter_batch(batch.number, is_insert);
        if is_insert {
            ctx.client.begin_wait(WaitFor::InsertBatch);
            ctx.set_status(SessionStatus::ExecuteCommand);
            self.limits.restart_request_time(ctx.shared, TxStatus::Idle);
        }
        ctx.client.count_wait(ctx.shared.now);
        member
    }

    fn add_request(&mut self, ctx: &mut Ctx<'_>, batch: &mut BatchBuilder, input: &[u8]) -> Option<Member> {
        let header = frame::header(input).ok()??;
        let (query, length, form);
        let (class, statement, write);
        if header.kind == b'Q' {
            let request = self.decode_query(ctx, header, input).ok()?;
            let text = request.text();
            query = Rc::clone(&request.query);
            if self.core.state.prepared().used().is_some_and(|prepared| prepared.statements().contains(b"")) {
                return None;
            }
            class = ctx.shared.class(&query, text);
            write = self.check_target(ctx, batch, &query, text)?;
            batch.admit(ctx, &query, header.length, true)?;
            batch.add_text(text);
            (statement, length, form) = (None, header.length, Form::Simple);
        } else {
            let (request, prepared) = self.core.state.prepared().known_batch(input)?;
            if !request.portal.is_empty() {
                return None;
            }
            class = ctx.shared.class(prepared.query(), prepared.text());
            write = self.check_target(ctx, batch, prepared.query(), prepared.text())?;
            batch.admit(ctx, prepared.query(), request.length, false)?;
            // All but the Sync, which has no body.
            let messages = input.get(..request.length.checked_sub(frame::HEADER_LENGTH)?)?;
            let connection = ctx.pool.get(batch.pool_slot)?;
            let is_there = request.parse.is_some()
                || connection.statements.get(request.statement) == Some(&prepared.id());
            if !is_there && !put_with_shared_name(connection, &prepared, &request, messages, &mut batch.out) {
                return None;
            }
            let is_repeated = is_there && batch.add_messages(messages, request.parse.map_or(0, <[u8]>::len));
            form = match request.parse {
                None => Form::Named,
                Some(_) if is_repeated => Form::ParsedBefore,
                Some(_) => Form::Parsed,
            };
            (query, length, statement) = (Rc::clone(prepared.query()), request.length, Some(prepared));
        }
        if query.is_insert() && form != Form::Simple {
            frontend::put_close(&mut batch.out, b'P', b"");
        }
        let measurement = ctx.client.begin_measurement(ctx.shared, batch.node, class);
        let number = batch.number;
        Some(Member {
            session: ctx.client.slot(),
            number,
            plan: Rc::clone(ctx.client.last_plan()?),
            query,
            prepared: statement,
            length,
            form,
            write,
            measurement,
        })
    }

    /// Returns what the statement writes; `None` if it must not go to the node of the batch any more.
    fn check_target(
        &mut self,
        ctx: &mut Ctx<'_>,
        batch: &BatchBuilder,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<WriteKind> {
        let route = self.cached_route(ctx, query)?;
        let placement = self.router.follow_cached_route(ctx, &self.core, route, (query, text));
        match placement {
            Placement::Node { node, write }
                if node == batch.node && write.is_write() == query.is_insert() =>
            {
                Some(write)
            }
            _ => None,
        }
    }

    /// Sends the answer, or an error with this SQLSTATE and text, if the client still waits for it.
    pub(crate) fn on_batched_answer(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        member: &Member,
        answer: Result<&[u8], (&'static str, &str)>,
        duration: Duration,
    ) {
        if !self.core.servers.leave_batch(member.number) {
            return;
        }
        self.interruption = None;
        let input = ctx.client.take_input();
        let (text, kind) = match &member.prepared {
            Some(prepared) => (&**prepared.text(), StatementKind::Execute(Some(Rc::clone(prepared)))),
            None => (
                input.get(frame::HEADER_LENGTH..member.length - 1).unwrap_or_default(),
                StatementKind::Simple(Rc::clone(&member.query)),
            ),
        };
        self.begin_request(ctx, None);
        self.begin_statement(ctx, Plan { node, write: member.write, is_plain: true }, &member.query, text);
        let call = ctx.begin_call(&member.query, text, Some((node, self.router.rule())));
        self.core.requests.time_batched(ctx, node, kind, duration, call);
        self.core.requests.count_rows(Some(answer.map_or(0, backend::response_rows)));
        self.close_request(ctx, None, OutstandingRequest::Query);
        if let Err((code, _)) = answer {
            ctx.count_own_error();
            self.core.requests.note_error(node);
            self.core.requests.fail_statement(ctx, node, code.as_bytes());
        }
        self.finish_request(ctx, Some(node), TxStatus::Idle);
        ctx.client.put_back(input, member.length);
        if member.form == Form::Named {
            ctx.client.count(SessionCount::Binds, 1);
        }
        let mut out = std::mem::take(ctx.shared.scratch.messages_mut());
        out.clear();
        if member.form == Form::ParsedBefore {
            out.extend_from_slice(PARSE_COMPLETE);
        }
        match answer {
            Ok(answer) => out.extend_from_slice(answer),
            Err((code, text)) => ErrorReply::Local(code, text.to_owned()).put(&mut out),
        }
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

    /// Sends the statement again, as its batch has not answered it. `is_alone`: not in another batch.
    pub(crate) fn on_batch_abandoned(&mut self, ctx: &mut Ctx<'_>, number: u64, is_alone: bool) {
        let interruption = self.interruption.take_if(|_| self.core.servers.is_in_batch(number));
        self.core.repeat_batched(ctx, number, is_alone);
        if let Some(error) = interruption {
            self.reject_waiting_message(ctx, *error);
        }
    }

    /// True if a cancel request or a time limit has hit this statement of the session.
    pub(crate) fn has_given_up(&self, member: &Member) -> bool {
        self.interruption.is_some() && self.core.servers.is_in_batch(member.number)
    }
}

impl BatchBuilder {
    /// Prepares for a request of this length; `None`: it does not fit the others.
    fn admit(&mut self, ctx: &Ctx<'_>, query: &ParsedQuery, length: usize, is_simple: bool) -> Option<()> {
        let group = ctx
            .client
            .plan_of(query)?
            .batch_group()
            .ok()
            .filter(|_| length <= MAX_INSERT || !query.is_insert())?;
        if self.group.is_none() && query.is_insert() {
            for text in BEGIN_INSERTS {
                if is_simple {
                    self.add_text(text);
                    continue;
                }
                frontend::put_parse(&mut self.out, b"", text, &[]);
                frontend::put_bind(&mut self.out, b"", b"");
                frontend::put_execute(&mut self.out, b"");
                frontend::put_close(&mut self.out, b'P', b"");
            }
        }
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

    /// Adds the messages of an extended query without its Sync. `parse`: length of the Parse message, which is omitted if
    /// it repeats the last one; returns whether it was.
    fn add_messages(&mut self, messages: &[u8], parse: usize) -> bool {
        let (parse, others) = messages.split_at_checked(parse).unwrap_or_default();
        let is_repeated = !parse.is_empty() && self.out.get(self.last_parse.clone()) == Some(parse);
        if !is_repeated && !parse.is_empty() {
            self.last_parse = self.out.len()..self.out.len() + parse.len();
            self.out.extend_from_slice(parse);
        }
        self.out.extend_from_slice(others);
        is_repeated
    }

    /// Returns the messages to be sent.
    pub(crate) fn finish_messages(mut self) -> Vec<u8> {
        if self.out.first() == Some(&b'Q') {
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
        BatchBuilder { number, pool_slot, node, group: None, out: Vec::new(), last_parse: 0..0 }
    }
}

/// True if a text does not affect the others in its message. Settings decide what a backslash means, so it could hide the end
/// of the text. pg_hint_plan applies a hint to all statements.
fn can_share_message(text: &[u8]) -> bool {
    !memchr::memchr2_iter(b'\\', b'+', text).any(|at| text[at] == b'\\' || text[..at].ends_with(b"/*"))
}
