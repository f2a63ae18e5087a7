//! The part of a session in a read batch.

use std::rc::Rc;
use std::time::Duration;

use super::{Form, Member, Membership, ReadBatch};
use crate::pool::{OutstandingRequest, WaitingRead};
use crate::route::WriteKind;
use crate::session::Session;
use crate::session::context::Ctx;
use crate::session::query::{Placement, Plan};
use crate::session::requests::StatementKind;
use crate::session::stats::logs_messages;
use crate::shm::SessionCount;
use crate::sql::ParsedQuery;
use crate::types::NodeId;
use crate::wire::backend::{self, TxStatus};
use crate::wire::{frame, frontend};

/// Response to a Parse message.
const PARSE_COMPLETE: &[u8] = b"1\0\0\0\x04";

impl Session {
    /// Allows the read that waits for a connection to be sent together with others. `text`: that of a simple query.
    pub(crate) fn offer_read(&self, ctx: &Ctx<'_>, query: &Rc<ParsedQuery>, text: Option<&[u8]>) {
        let pooling = &self.servers.shared_pooling;
        let is_allowed = query.plans.batch_group().is_some()
            && self.transaction.is_none()
            && pooling.membership != Membership::Excluded(self.requests.request_number())
            && ctx.shared.tracer.is_none() && ctx.shared.cache.is_none() && self.listening.used().is_none() && !self.requests.is_replaying() && !logs_messages(&ctx.config)
            // Settings decide what a backslash means: it could hide the end of the text.
            && text.is_none_or(|text| memchr::memchr(b'\\', text).is_none());
        if let Some((_, shared_pool)) =
            pooling.shared_pool.as_ref().filter(|(at, _)| is_allowed && *at == self.state.gucs.newest())
        {
            let read = WaitingRead {
                query: Rc::clone(query),
                is_simple: text.is_some(),
                application_name: self.identity.application_name.clone(),
            };
            shared_pool.offer_read(self.slot, read);
        }
    }

    /// Adds the read that waits for a connection to a batch. Returns false if that is not possible.
    pub(super) fn join_read_batch(&mut self, ctx: &mut Ctx<'_>, batch: &mut ReadBatch) -> bool {
        let can_join = self.servers.shared_pooling.is_waiting
            && self.requests.is_all_answered()
            && !self.must_wait_to_begin(ctx)
            && self.transaction.is_none()
            && ctx
                .pool
                .peek(batch.pool_slot)
                .is_some_and(|it| !self.state.lacks_application_name(self.identity.application_name(), it));
        if !can_join {
            return false;
        }
        let input = std::mem::take(&mut self.input.bytes);
        let member = self.add_read(ctx, batch, &input);
        self.input.bytes = input;
        let Some(member) = member else { return false };
        self.servers.shared_pooling.membership = Membership::Member(member.number);
        self.servers.shared_pooling.end_wait();
        batch.members.push_back(member);
        true
    }

    fn add_read(&mut self, ctx: &mut Ctx<'_>, batch: &mut ReadBatch, input: &[u8]) -> Option<Member> {
        let header = frame::header(input).ok()??;
        let (query, length, form);
        let (class, statement);
        if header.kind == b'Q' {
            let text = frontend::query(input.get(frame::HEADER_LENGTH..header.length)?).ok()?;
            query = self.parse(ctx, text, self.state.gucs.encoding).ok()?;
            if self.prepared.used().is_some_and(|prepared| prepared.statements.contains(b"")) {
                return None;
            }
            class = ctx.shared.class(&query, text);
            self.check_target(ctx, batch, &query, text)?;
            batch.add_text(text);
            (statement, length, form) = (None, header.length, Form::Simple);
        } else {
            let (request, prepared) = self.known_batch(input)?;
            let connection = ctx.pool.peek(batch.pool_slot)?;
            let is_there = connection.statements.get(request.statement) == Some(&prepared.id);
            if !request.portal.is_empty() || request.parse.is_none() && !is_there {
                return None;
            }
            class = ctx.shared.class(&prepared.query, &prepared.text);
            self.check_target(ctx, batch, &prepared.query, &prepared.text)?;
            // All but the Sync, which has no body.
            let messages = input.get(..request.length.checked_sub(frame::HEADER_LENGTH)?)?;
            let is_repeated = batch.add_messages(messages, request.parse.map_or(0, <[u8]>::len));
            form = match request.parse {
                None => Form::Named,
                Some(_) if is_repeated => Form::ParsedBefore,
                Some(_) => Form::Parsed,
            };
            (query, length, statement) = (Rc::clone(&prepared.query), request.length, Some(prepared));
        }
        let measurement = self.activity.begin_measurement(ctx.shared, batch.node, class);
        let number = ctx.shared.read_batches.next_number();
        Some(Member { session: self.slot, number, query, prepared: statement, length, form, measurement })
    }

    /// Returns `None` if the read must not go to the node of the batch any more.
    fn check_target(
        &mut self,
        ctx: &mut Ctx<'_>,
        batch: &ReadBatch,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<()> {
        query.plans.batch_group()?;
        let route = self.cached_route(ctx, query)?;
        let placement = self.follow_cached_route(ctx, route, query, text);
        matches!(placement, Placement::Node { node, write: WriteKind::No } if node == batch.node)
            .then_some(())
    }

    /// Sends the answer to the client, if it still waits for it, and continues with its next messages.
    pub(super) fn on_batched_answer(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        member: &Member,
        answer: &[u8],
        duration: Duration,
    ) {
        if self.servers.shared_pooling.membership != Membership::Member(member.number) {
            return;
        }
        self.servers.shared_pooling.membership = Membership::None;
        self.servers.shared_pooling.is_waiting = false;
        let input = std::mem::take(&mut self.input.bytes);
        let (text, kind) = match &member.prepared {
            Some(prepared) => (&*prepared.text, StatementKind::Execute(Some(Rc::clone(prepared)))),
            None => (
                input.get(frame::HEADER_LENGTH..member.length - 1).unwrap_or_default(),
                StatementKind::Simple(Rc::clone(&member.query)),
            ),
        };
        self.begin_request(ctx, None);
        self.begin_statement(ctx, Plan { node, write: WriteKind::No, is_plain: true }, &member.query, text);
        self.time_batched(ctx, node, kind, duration);
        self.close_request(ctx, None, OutstandingRequest::Query);
        self.finish_request(ctx, Some(node), TxStatus::Idle);
        self.input.bytes = input;
        if member.form == Form::Named {
            self.activity.count(SessionCount::Binds, 1);
        }
        let mut out = std::mem::take(&mut ctx.shared.scratch.messages);
        out.clear();
        if member.form == Form::ParsedBefore {
            out.extend_from_slice(PARSE_COMPLETE);
        }
        out.extend_from_slice(answer);
        backend::put_ready(&mut out, TxStatus::Idle);
        self.activity.count(SessionCount::Sent, out.len() as u64);
        ctx.wire.send(self.client, &out);
        ctx.shared.scratch.messages = out;

        self.consume_bytes(member.length);
        if self.input.bytes.len() == member.length {
            // Idle sessions keep no input buffer.
            self.input.bytes = Vec::new();
            self.input.wait = None;
            ctx.wire.resume(self.client);
        } else {
            self.input.bytes.drain(..member.length);
            self.wake();
        }
    }

    /// Sends the read again, as the batch has not answered it. `is_alone`: not in another batch.
    pub(super) fn repeat_batched_read(&mut self, number: u64, is_alone: bool) {
        if self.servers.shared_pooling.membership == Membership::Member(number) {
            self.servers.shared_pooling.membership = match is_alone {
                true => Membership::Excluded(self.requests.request_number()),
                false => Membership::None,
            };
            self.servers.shared_pooling.is_waiting = false;
            self.wake();
        }
    }
}
