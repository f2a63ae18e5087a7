//! The queue of requests that the client has begun and that are not answered yet.
//!
//! A request is all that one ReadyForQuery answers: a simple query, or a sync group up to its Sync. It enters the queue in
//! `Requests::begin` and leaves it in `finish`, whether a server, a read batch or the query cache answers it. All requests in the
//! queue are on one node. If their answers will not come, `abandon` removes them.

mod effect;
mod outlook;
mod replay_buffer;
mod timing;
mod writes;

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use thin_vec::ThinVec;

use crate::pool::{OutstandingRequest, visits};
use crate::session::client::Ctx;
use crate::session::worker_state::WorkerState;
use base::types::NodeId;
use base::wire::backend;
use outlook::RequestEffects;
use replay_buffer::{ReplayBuffer, ReplayEntry};
use routing::route::{RouteConfig, WriteKind};
use sql::{Kind, ParsedQuery, Statement, StatementEffect};
use state::shm::TableId;
use timing::{RunningStatements, Timing};

pub(crate) use effect::PendingEffect;
pub(crate) use outlook::{Encodings, resets_application_name};
pub(crate) use timing::StatementKind;
pub(crate) use writes::WriteSet;

/// The unanswered requests of a session, oldest first.
#[derive(Default)]
pub(crate) struct Requests {
    queue: VecDeque<Request>,
    /// Number of the oldest one.
    first_number: u64,
    /// Number of effects in the queue.
    effect_count: u32,
    /// Length of the queue up to the last request that may write; 0 if there is none.
    last_write: u32,
    /// The last request lacks its end.
    is_open: bool,
    /// pgbalancer has sent an error itself: client messages are dropped until Sync.
    skip_to_sync: bool,
    /// A cancel request is being sent. It could cancel the next statement.
    awaits_cancel: bool,
    /// Node that has received the messages since the client's last Sync.
    sync_group_node: Option<NodeId>,
    /// Messages of that sync group without their response.
    unanswered_messages: i32,
    /// A Flush was sent after the last of them.
    is_flushed: bool,
    /// Node that waits for COPY data.
    copy_in: Option<NodeId>,
    response: Response,
    replay: ReplayBuffer,
    timing: Timing,
}

#[derive(Default)]
struct Request {
    /// The request ends with a simple query or a function call.
    is_simple: bool,
    /// One of its statements is not a proven read. Unlike `last_write`, this does not depend on the rules of routing.
    is_unproven: bool,
    /// What it may have done if its answer is lost. Unlike its text, this includes the writes of functions.
    outcome: StatementEffect,
    /// pgbalancer has cancelled it, and not the client.
    is_cancelled: bool,
    has_bind: bool,
    /// One of its statements after its last COMMIT or ROLLBACK has an effect that a rollback undoes.
    has_open_write: bool,
    /// One of its statements could notice if its implicit transaction ended early.
    needs_transaction: bool,
    /// pgbalancer has ended it to release its connection. The client has all its responses.
    is_released: bool,
    statement_count: usize,
    effects: RequestEffects,
    /// Writes that were sent before it was known whether a transaction is open.
    writes: Option<Box<WriteSet>>,
    running: RunningStatements,
    replay: ReplayEntry,
}

/// What the response to the oldest request has shown so far.
#[derive(Default)]
struct Response {
    has_failed: bool,
    /// Bytes of the answer to the running statement.
    answer_length: u32,

    completed_statements: usize,
    /// One entry per COMMIT (true) or ROLLBACK tag.
    commit_tags: ThinVec<bool>,
}

/// Who answers a request, and whether another node may do so after a failure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// A standby, so the request only reads.
    Standby,
    /// The same, and an operator's rule demands a standby.
    DemandedStandby,
    /// The write node, outside of a transaction.
    WriteNode,
    /// Nothing is kept for a replay.
    Final,
}

/// An answered request, with what the session must apply to its state.
pub(crate) struct Finished {
    number: u64,
    is_simple: bool,
    effects: ThinVec<PendingEffect>,
    writes: Option<Box<WriteSet>>,
    response: Response,
    /// Number of commit tags that were matched with their statements.
    matched_tags: Cell<usize>,
}

impl Requests {
    /// Estimates the memory of the queue and of the messages for a replay, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.queue.capacity() * size_of::<Request>() + self.replay.memory()
    }

    /// Returns all requests, oldest first. Code that runs for each message of a pipeline must not go through them.
    #[inline]
    fn all(&self) -> impl DoubleEndedIterator<Item = &Request> {
        visits::counted(self.queue.iter())
    }

    /// Begins a request. Statements belong to it until `close`.
    #[inline(always)]
    pub(crate) fn begin(&mut self, source: Source) {
        debug_assert!(!self.is_open, "the last request lacks its end");
        if self.queue.capacity() == 0 {
            // Most clients wait for each response.
            self.queue.reserve_exact(1);
        }
        let replay = self.new_replay_entry(source);
        self.queue.push_back(Request { replay, ..Request::default() });
        self.is_open = true;
    }

    /// Lets the open request continue with further messages of the extended protocol.
    pub(crate) fn continue_on(&mut self, node: NodeId) {
        self.sync_group_node = Some(node);
        self.unanswered_messages = 0;
        self.is_flushed = false;
    }

    /// Records the last message of the open request. After an internal Sync, the client's sync group stays on its node until
    /// the response.
    #[inline(always)]
    pub(crate) fn close(&mut self, end: &OutstandingRequest) {
        self.is_open = false;
        if let Some(request) = self.queue.back_mut() {
            request.is_simple = matches!(end, OutstandingRequest::Query);
        }
        if end.is_client_request() {
            self.sync_group_node = None;
            self.skip_to_sync = false;
        } else {
            self.exclude_last_request();
        }
    }

    /// Joins the oldest request with what follows it, since the server has ignored its Sync during a COPY.
    pub(crate) fn ignore_sync(&mut self, node: NodeId) {
        let next = self.queue.remove(1);
        let Some(first) = self.queue.front_mut() else { return };
        let Some(mut next) = next else {
            self.is_open = true;
            self.sync_group_node = Some(node);
            return;
        };
        if self.last_write > 1 {
            self.last_write -= 1;
        }
        for effect in next.effects.list.iter_mut() {
            effect.preceding_statements += first.statement_count;
        }
        first.effects.list.append(&mut next.effects.list);
        first.statement_count += next.statement_count;
        first.is_simple = next.is_simple;
        first.is_unproven |= next.is_unproven;
        first.outcome = first.outcome.and_then(next.outcome);
        first.replay.effect = first.replay.effect.and_then(next.replay.effect);
        if let Some(writes) = next.writes {
            first.writes.get_or_insert_default().add(writes.kind, writes.tables);
        }
        while let Some(running) = next.running.pop_first() {
            first.running.push(running);
        }
    }

    /// True if the queue is empty.
    #[inline]
    pub(crate) fn is_all_answered(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the number of ReadyForQuery messages that the server owes.
    #[inline]
    pub(crate) fn outstanding(&self) -> usize {
        self.queue.len() - usize::from(self.is_open)
    }

    /// Returns the number of the request that the client is sending messages for.
    pub(crate) fn request_number(&self) -> u64 {
        self.first_number + self.outstanding() as u64
    }

    /// Returns the number of the request that the next response of a server belongs to.
    pub(crate) fn oldest_unanswered(&self) -> u64 {
        self.first_number
    }

    /// Returns the node that has received the messages since the client's last Sync.
    #[inline]
    pub(crate) fn sync_group_node(&self) -> Option<NodeId> {
        self.sync_group_node
    }

    /// True if pgbalancer has ended the client's sync group with a Sync of its own.
    #[inline]
    pub(crate) fn own_sync_sent(&self) -> bool {
        self.sync_group_node.is_some() && !self.is_open
    }

    /// True if the last request is a simple query or a function call.
    pub(crate) fn last_was_simple(&self) -> bool {
        self.queue.back().is_some_and(|request| request.is_simple)
    }

    /// Returns the number of statements in the open request.
    pub(crate) fn sent_statements(&self) -> usize {
        match self.queue.back() {
            Some(request) if self.is_open => request.statement_count,
            _ => 0,
        }
    }

    /// Returns the node of the open sync group, unless an internal Sync is ending the group.
    fn sync_group_without_sync(&self) -> Option<NodeId> {
        if self.own_sync_sent() { None } else { self.sync_group_node }
    }

    /// Returns the node of the open sync group, if a Sync may commit something.
    pub(crate) fn uncommitted_sync_group(&self) -> Option<NodeId> {
        let node = self.sync_group_without_sync()?;
        let may_commit = self.has_unanswered_write() || self.has_effects();
        may_commit.then_some(node)
    }

    /// Returns the node of the open sync group, if that must fail there when the next message is rejected. Otherwise an internal
    /// Sync ends the group first, which would commit its statements, and drop the portal of an Execute.
    pub(crate) fn sync_group_to_fail(&self, is_execute: bool) -> Option<NodeId> {
        if is_execute { self.sync_group_without_sync() } else { self.uncommitted_sync_group() }
    }

    /// True if a Sync would commit a write of the open sync group. `was_in_transaction`: before the unanswered requests.
    pub(crate) fn would_commit_write(&self, was_in_transaction: bool) -> bool {
        let mut is_in_transaction = was_in_transaction;
        for statement in self.effects().flat_map(|effect| &effect.query().statements) {
            match statement.kind {
                Kind::Begin(_) => is_in_transaction = true,
                Kind::Commit { chain: false }
                | Kind::Rollback { chain: false }
                | Kind::PrepareTransaction => is_in_transaction = false,
                _ => {}
            }
        }
        let has_failed = self.outstanding() == 0 && self.query_failed();
        !is_in_transaction && !has_failed && self.queue.back().is_some_and(|request| request.has_open_write)
    }

    /// Returns the node of the open sync group, if that is the only request and has neither bound nor executed anything.
    #[inline]
    pub(crate) fn described_sync_group(&self) -> Option<NodeId> {
        let is_described = |it: &Request| !it.has_bind && it.statement_count == 0;
        let node = self.sync_group_node?;
        if self.outstanding() == 0 && self.queue.back().is_some_and(is_described) { Some(node) } else { None }
    }

    /// Records a Bind message of the open sync group.
    pub(crate) fn note_bind(&mut self) {
        if let Some(request) = self.queue.back_mut() {
            request.has_bind = true;
        }
    }

    /// Records that a statement of the open sync group could notice if its implicit transaction ended early.
    pub(crate) fn note_dependent_statement(&mut self) {
        if let Some(request) = self.queue.back_mut() {
            request.needs_transaction = true;
        }
    }

    /// True after `note_dependent_statement`.
    pub(crate) fn has_dependent_statement(&self) -> bool {
        self.queue.back().is_some_and(|request| request.needs_transaction)
    }

    /// True if all messages so far are answered without an error. A sync group may be open.
    pub(crate) fn awaits_client(&self) -> bool {
        self.outstanding() == 0 && self.unanswered_messages() == 0 && !self.query_failed()
    }

    /// Records that the open sync group is ended only to release its connection.
    pub(crate) fn note_release(&mut self) {
        if let Some(request) = self.queue.back_mut() {
            request.is_released = true;
        }
    }

    /// True if the last request was ended only to release its connection.
    pub(crate) fn is_released(&self) -> bool {
        self.queue.back().is_some_and(|request| request.is_released)
    }

    /// True if only one statement is in the queue, and its response needs no attention unless it reports something.
    #[inline]
    pub(crate) fn expects_plain_response(&self) -> bool {
        self.queue.len() == 1
            && self.queue.front().is_some_and(|request| request.running.is_single())
            && self.sync_group_node.is_none()
            && !(self.has_effects()
                || self.query_failed()
                || self.is_cancelled()
                || self.has_duplicate_metadata())
    }

    /// Adds a statement to the open request.
    #[inline(always)]
    pub(crate) fn add_statement(&mut self, query: &Rc<ParsedQuery>, write: WriteKind) {
        if write >= WriteKind::NamedTables {
            self.last_write = self.queue.len() as u32;
        }
        let Some(request) = self.queue.back_mut() else { return };
        request.statement_count += query.statements.len().max(1);
        request.has_open_write = match query.statements.last().map(|it| &it.kind) {
            Some(kind) if kind.ends_transaction() => false,
            Some(
                Kind::Notify
                | Kind::Listen(_)
                | Kind::Unlisten(_)
                | Kind::Set { .. }
                | Kind::Reset { .. }
                | Kind::ResetAll
                | Kind::SetTransaction { session: true, .. }
                | Kind::Discard
                | Kind::Declare { hold: true, .. },
            ) => true,
            _ => request.has_open_write || write >= WriteKind::NamedTables,
        };
        request.replay.effect = request.replay.effect.and_then(query.effect);
        request.outcome = request.outcome.and_then(query.effect);
        if write >= WriteKind::NamedTables
            && query.statements.last().is_some_and(|it| !it.kind.ends_transaction())
        {
            request.outcome = request.outcome.and_then(StatementEffect::Writes);
        }
        self.replay.last_query = Some(Rc::clone(query));
    }

    /// Adds writes to the open request, in which a transaction may begin.
    pub(crate) fn add_writes(&mut self, write: WriteKind, tables: Vec<TableId>) {
        if let Some(request) = self.queue.back_mut() {
            request.writes.get_or_insert_default().add(write, tables);
        }
    }

    /// True if a request may write data.
    pub(crate) fn has_unanswered_write(&self) -> bool {
        self.last_write > 0
    }

    /// Records that the open request has a statement that is not a proven read.
    pub(crate) fn note_unproven_statement(&mut self) {
        if let Some(request) = self.queue.back_mut() {
            request.is_unproven = true;
        }
    }

    /// True if a cancel request can lose no write and no commit, whichever statement it hits.
    pub(crate) fn has_only_proven_reads(&self) -> bool {
        self.all().all(|request| !request.is_unproven)
    }

    /// Records that the response has revealed a write.
    pub(crate) fn note_revealed_write(&mut self) {
        if !self.queue.is_empty() {
            self.last_write = self.last_write.max(1);
        }
    }

    /// Records that pgbalancer cancels all requests, and not the client.
    pub(crate) fn note_own_cancel(&mut self, routes: &RouteConfig) {
        if !routes.knows_writes() {
            self.last_write = self.queue.len() as u32;
        }
        for request in &mut self.queue {
            request.is_cancelled = true;
        }
    }

    /// True if pgbalancer has cancelled the request that is being answered.
    #[inline]
    pub(crate) fn is_cancelled(&self) -> bool {
        self.queue.front().is_some_and(|request| request.is_cancelled)
    }

    /// True while a cancel request is being sent.
    #[inline]
    pub(crate) fn awaits_cancel(&self) -> bool {
        self.awaits_cancel
    }

    /// Holds the client's next messages until a cancel request is done: it could cancel the next statement.
    pub(crate) fn begin_cancel(&mut self) {
        self.awaits_cancel = true;
    }

    /// Ends the wait for a cancel request; returns whether there was one.
    pub(crate) fn end_cancel(&mut self) -> bool {
        std::mem::take(&mut self.awaits_cancel)
    }

    /// True if the client's messages are dropped until Sync.
    #[inline]
    pub(crate) fn skip_to_sync(&self) -> bool {
        self.skip_to_sync
    }

    /// Drops the client's messages until Sync, since it has received an error.
    pub(crate) fn begin_skipping(&mut self) {
        self.skip_to_sync = true;
    }

    /// Handles a Sync that no server gets.
    pub(crate) fn end_skipping(&mut self) {
        self.skip_to_sync = false;
        self.response = Response::default();
    }

    /// Returns the node that waits for COPY data.
    #[inline]
    pub(crate) fn copy_in(&self) -> Option<NodeId> {
        self.copy_in
    }

    /// Records that the node waits for COPY data.
    pub(crate) fn begin_copy(&mut self, node: NodeId) {
        self.copy_in = Some(node);
    }

    /// Records the end of the COPY data; returns the node that has waited for it.
    pub(crate) fn end_copy(&mut self) -> Option<NodeId> {
        self.copy_in.take()
    }

    /// Counts a message of the sync group that gets exactly one of the responses of `note_sync_group_answer`.
    pub(crate) fn note_sync_group_message(&mut self) {
        self.unanswered_messages = self.unanswered_messages.saturating_add(1);
        self.is_flushed = false;
    }

    /// Counts a response of a node, if it belongs to the open sync group.
    #[inline]
    pub(crate) fn note_sync_group_answer(&mut self, node: NodeId, kind: u8) {
        if self.sync_group_node == Some(node) && self.outstanding() == 0 {
            let is_answer = matches!(
                kind,
                backend::PARSE_COMPLETE
                    | backend::BIND_COMPLETE
                    | backend::CLOSE_COMPLETE
                    | backend::ROW_DESCRIPTION
                    | backend::NO_DATA
                    | backend::COMMAND_COMPLETE
                    | backend::PORTAL_SUSPENDED
                    | backend::EMPTY_QUERY_RESPONSE
            );
            self.unanswered_messages = self.unanswered_messages.saturating_sub(is_answer.into());
        }
    }

    /// Returns the number of messages of the open sync group without a response.
    pub(crate) fn unanswered_messages(&self) -> usize {
        if self.sync_group_node.is_some() {
            usize::try_from(self.unanswered_messages).unwrap_or(0)
        } else {
            0
        }
    }

    /// Returns true once after each message of the sync group: then it needs a Flush to be answered.
    pub(crate) fn take_flush(&mut self) -> bool {
        !std::mem::replace(&mut self.is_flushed, true)
    }

    /// True if an error has occurred since the last ReadyForQuery.
    #[inline]
    pub(crate) fn query_failed(&self) -> bool {
        self.response.has_failed
    }

    /// Records an error of the node, which also ends its COPY.
    pub(crate) fn note_error(&mut self, node: NodeId) {
        self.response.has_failed = true;
        self.copy_in.take_if(|of| *of == node);
    }

    /// Forgets an error that the client has not received.
    pub(crate) fn forget_error(&mut self) {
        self.response.has_failed = false;
    }

    /// Returns the number of statements that have completed since the last ReadyForQuery.
    pub(crate) fn completed_statements(&self) -> usize {
        self.response.completed_statements
    }

    /// Returns one entry per COMMIT (true) or ROLLBACK tag since the last ReadyForQuery.
    pub(crate) fn commit_tags(&self) -> &[bool] {
        &self.response.commit_tags
    }

    /// Removes all requests, since no answer will come. Returns their messages if `is_replayed` is true.
    /// `lost`: their node, if its connection is lost.
    pub(crate) fn abandon(
        &mut self,
        shared: &WorkerState,
        lost: Option<NodeId>,
        is_replayed: bool,
    ) -> Vec<u8> {
        if !is_replayed {
            self.count_abandoned(shared.now);
        }
        let messages = self.take_messages(is_replayed);
        self.first_number = self.request_number();
        for request in self.queue.drain(..) {
            request.running.discard(shared, lost);
        }
        self.effect_count = 0;
        self.last_write = 0;
        self.is_open = false;
        self.sync_group_node = None;
        self.copy_in = None;
        self.response = Response::default();
        self.release_replay_buffer();
        messages
    }

    /// Counts a completed statement with this command tag.
    pub(crate) fn complete_statement(&mut self, ctx: &mut Ctx<'_>, tag: &[u8]) {
        self.response.completed_statements += 1;
        self.on_execute_done(ctx);
        if let b"COMMIT\0" | b"ROLLBACK\0" = tag {
            self.response.commit_tags.push(tag == b"COMMIT\0");
        }
    }

    /// Ends the oldest request.
    #[inline(always)]
    pub(crate) fn finish(&mut self, ctx: &mut Ctx<'_>) -> Option<Finished> {
        self.end_statements(ctx);
        let is_own_sync = self.own_sync_sent() && self.queue.len() == 1;
        let Request { is_simple, effects, writes, .. } = self.queue.pop_front()?;
        let number = self.first_number;
        let response = std::mem::take(&mut self.response);
        self.first_number += 1;
        let effects = effects.list;
        self.effect_count -= effects.len() as u32;
        self.last_write = self.last_write.saturating_sub(1);
        self.copy_in = None;
        if is_own_sync {
            self.skip_to_sync |= response.has_failed;
        } else {
            self.end_response();
        }
        if self.queue.is_empty() {
            self.is_open = false;
            self.sync_group_node = None;
        }
        self.release_replay_buffer();
        Some(Finished { number, is_simple, effects, writes, response, matched_tags: Cell::new(0) })
    }
}

impl Finished {
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// True if it was a simple query with several statements.
    pub(crate) fn is_script(&self) -> bool {
        self.is_simple && self.completed_statements() > 1
    }

    /// Returns whether a statement of its last text has taken or released its advisory lock; `None` if that is unknown.
    pub(crate) fn lock_result(&self, effect: &PendingEffect, statement: &Statement) -> Option<bool> {
        // The Execute of a cursor has no statement, so its rows would count for the next one.
        let count = effect.preceding_statements() + effect.query().statements.len();
        if self.response.has_failed || self.completed_statements() != count {
            return None;
        }
        effect.lock_result(statement)
    }

    pub(crate) fn completed_statements(&self) -> usize {
        self.response.completed_statements
    }

    /// Returns how many of its statements have succeeded, at most.
    pub(crate) fn succeeded_statements(&self) -> usize {
        if self.response.has_failed { self.completed_statements() } else { usize::MAX }
    }

    /// Returns the effects of its statements, also of those that have not succeeded.
    pub(crate) fn effects(&self) -> &[PendingEffect] {
        &self.effects
    }

    /// Returns the writes that belong to a transaction that has begun in the request.
    pub(crate) fn take_writes(&mut self) -> Option<Box<WriteSet>> {
        self.writes.take()
    }

    /// True if one of its statements has committed.
    pub(crate) fn has_commit_tag(&self) -> bool {
        self.response.commit_tags.contains(&true)
    }

    /// Returns the next of its tags COMMIT (true) and ROLLBACK.
    pub(crate) fn next_commit_tag(&self) -> Option<bool> {
        let tag = self.response.commit_tags.get(self.matched_tags.get())?;
        self.matched_tags.update(|count| count + 1);
        Some(*tag)
    }

    /// True if a transaction that has ended with the request, and not with a known statement, is committed.
    #[inline]
    pub(crate) fn is_committed(&self) -> bool {
        let unmatched = self.response.commit_tags.get(self.matched_tags.get()..).unwrap_or_default();
        !self.response.has_failed && unmatched.last() != Some(&false)
    }
}
