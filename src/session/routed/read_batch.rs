//! The part of a session in a read batch.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use super::Routed;
use super::plan::Plan;
use crate::pool::{OutstandingRequest, WaitingRead};
use crate::route::WriteKind;
use crate::route::adaptive::RunningStatement;
use crate::session::client::{Ctx, logs_messages};
use crate::session::prepared::Prepared;
use crate::session::requests::StatementKind;
use crate::session::router::Placement;
use crate::session::statements::put_with_shared_name;
use crate::shm::SessionCount;
use crate::sql::ParsedQuery;
use crate::types::{NodeId, PoolSlot, SessionSlot};
use crate::wire::backend::{self, TxStatus};
use crate::wire::{frame, frontend};

/// Response to a Parse message.
const PARSE_COMPLETE: &[u8] = b"1\0\0\0\x04";

/// A read in a batch.
pub(crate) struct Member {
    /// Slot of the session.
    session: SessionSlot,
    /// Tells whether the session still waits for this answer.
    number: u64,
    query: Rc<ParsedQuery>,
    /// The statement, unless it is a simple query.
    prepared: Option<Rc<Prepared>>,
    /// Length of the request in the session's input.
    length: usize,
    form: Form,
    measurement: Option<RunningStatement>,
}

impl Member {
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn session(&self) -> SessionSlot {
        self.session
    }

    pub(crate) fn measurement(&self) -> Option<RunningStatement> {
        self.measurement
    }

    pub(crate) fn query(&self) -> &Rc<ParsedQuery> {
        &self.query
    }
}

/// Protocol of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Simple,
    /// Extended, with a named statement.
    Named,
    /// Extended, with a Parse message.
    Parsed,
    /// The same, but the server has the statement from the read before.
    ParsedBefore,
}

/// The messages of a batch, while sessions add their reads.
pub(crate) struct BatchBuilder {
    number: u64,
    pool_slot: PoolSlot,
    node: NodeId,
    out: Vec<u8>,
    /// Place of the last Parse message in `out`.
    last_parse: Range<usize>,
}

impl Routed {
    /// Allows the read that waits for a connection to be sent together with others. `text`: that of a simple query.
    pub(super) fn offer_read(&self, ctx: &Ctx<'_>, query: &Rc<ParsedQuery>, text: Option<&[u8]>) {
        let is_allowed = query.plans.batch_group().is_some()
            && self.state.transaction().is_none()

            && ctx.shared.tracer.is_none() && ctx.shared.cache.is_none() && self.channels.used().is_none() && !self.requests.is_replaying() && !logs_messages(&ctx.config)
            // Settings decide what a backslash means: it could hide the end of the text.
            && text.is_none_or(|text| memchr::memchr(b'\\', text).is_none());
        if is_allowed {
            let read = WaitingRead {
                query: Rc::clone(query),
                is_simple: text.is_some(),
                application_name: ctx.client.shared_application_name(),
            };
            self.servers.offer_to_pool(ctx, &self.requests, &self.state, read);
        }
    }

    /// Adds the read that waits for a connection to a batch. `None`: that is not possible.
    pub(crate) fn join_read_batch(&mut self, ctx: &mut Ctx<'_>, batch: &mut BatchBuilder) -> Option<Member> {
        let can_join = self.servers.is_queued()
            && self.requests.is_all_answered()
            && !self.servers.must_wait_to_begin(ctx, &self.requests, &self.state)
            && self.state.transaction().is_none()
            && ctx
                .pool
                .peek(batch.pool_slot)
                .is_some_and(|it| !self.state.lacks_application_name(ctx.client.application_name(), it));
        if !can_join {
            return None;
        }
        let input = ctx.client.take_input();
        let member = self.add_read(ctx, batch, &input);
        ctx.client.put_back(input, 0);
        member.inspect(|_| self.servers.enter_read_batch(batch.number))
    }

    fn add_read(&mut self, ctx: &mut Ctx<'_>, batch: &mut BatchBuilder, input: &[u8]) -> Option<Member> {
        let header = frame::header(input).ok()??;
        let (query, length, form);
        let (class, statement);
        if header.kind == b'Q' {
            let text = frontend::query(input.get(frame::HEADER_LENGTH..header.length)?).ok()?;
            query = ctx.parse(text, self.state.gucs().encoding()).ok()?;
            if self.state.prepared().used().is_some_and(|prepared| prepared.statements().contains(b"")) {
                return None;
            }
            class = ctx.shared.class(&query, text);
            self.check_target(ctx, batch, &query, text)?;
            batch.add_text(text);
            (statement, length, form) = (None, header.length, Form::Simple);
        } else {
            let (request, prepared) = self.state.prepared().known_batch(input)?;
            if !request.portal.is_empty() {
                return None;
            }
            class = ctx.shared.class(prepared.query(), prepared.text());
            self.check_target(ctx, batch, prepared.query(), prepared.text())?;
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
        let measurement = ctx.client.begin_measurement(ctx.shared, batch.node, class);
        let number = batch.number;
        Some(Member {
            session: ctx.client.slot(),
            number,
            query,
            prepared: statement,
            length,
            form,
            measurement,
        })
    }

    /// Returns `None` if the read must not go to the node of the batch any more.
    fn check_target(
        &mut self,
        ctx: &mut Ctx<'_>,
        batch: &BatchBuilder,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<()> {
        query.plans.batch_group()?;
        let route = self.cached_route(ctx, query)?;
        let placement = self.router.follow_cached_route(
            ctx,
            &self.requests,
            &self.state,
            &self.servers,
            route,
            (query, text),
        );
        matches!(placement, Placement::Node { node, write: WriteKind::No } if node == batch.node)
            .then_some(())
    }

    /// Sends the answer to the client, if it still waits for it, and continues with its next messages.
    pub(crate) fn on_batched_answer(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        member: &Member,
        answer: &[u8],
        duration: Duration,
    ) {
        if !self.servers.leave_read_batch(member.number) {
            return;
        }
        let input = ctx.client.take_input();
        let (text, kind) = match &member.prepared {
            Some(prepared) => (&**prepared.text(), StatementKind::Execute(Some(Rc::clone(prepared)))),
            None => (
                input.get(frame::HEADER_LENGTH..member.length - 1).unwrap_or_default(),
                StatementKind::Simple(Rc::clone(&member.query)),
            ),
        };
        self.begin_request(ctx, None);
        self.begin_statement(ctx, Plan { node, write: WriteKind::No, is_plain: true }, &member.query, text);
        self.requests.time_batched(ctx, node, kind, duration);
        self.close_request(ctx, None, OutstandingRequest::Query);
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
        out.extend_from_slice(answer);
        backend::put_ready(&mut out, self.state.status());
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

    /// Sends the read again, as its batch has not answered it. `is_alone`: not in another batch.
    pub(crate) fn on_batch_abandoned(&mut self, ctx: &mut Ctx<'_>, number: u64, is_alone: bool) {
        self.servers.repeat_batched_read(ctx, &self.requests, number, is_alone);
    }
}

impl BatchBuilder {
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
        BatchBuilder { number, pool_slot, node, out: Vec::new(), last_parse: 0..0 }
    }
}
