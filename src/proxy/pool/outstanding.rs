//! The queue of the messages that a server connection has not answered yet. pgbalancer sends messages of its own among those of the
//! client, so the queue must tell for each reply whether the client gets it. Only this file changes the queue, which
//! `outstanding_queue.rs` stores.
//!
//! A client's prepared statement is prepared again on each connection that needs it, which makes a *copy*. A *sync group* is the
//! extended-protocol messages of a client up to Sync. After an error, the server skips the rest of that group.
//!
//! A message and its entry are made by one call: [`ServerConn::send`] for the messages of a client, and a `put_` function for each
//! message of pgbalancer. The `on_` functions remove entries as the replies arrive. For example, the first read of a transaction
//! meets a connection that has no copy of its statement. The client's BEGIN has been deferred until this read:
//!
//! ```text
//! sent                              entry        reply
//! Parse Bind Execute of BEGIN       Begin        hidden
//! Parse of the copy                 Parse        hidden
//! Describe of the copy              CopyCheck    hidden
//! Bind Execute Sync of the client   Sync         forwarded
//! ```
//!
//! A client's Bind and Execute need no entry, since nothing must be undone if the server skips them.

use std::collections::VecDeque;
use std::rc::Rc;

use super::outstanding_queue::{Mark, hash_name};
use super::{InternalQuery, Leftover, ServerConn};
use base::net::Transport;
use base::wire::backend::{self, TxStatus};
use base::wire::{frontend, write};

/// Stands for the ID of a statement that the server will reject, or of an empty one that only occupies a name.
pub(crate) const REJECTED_ID: u64 = 0;

/// Name of the statement and the portal of `put_hidden_execution`.
const HIDDEN_NAME: &[u8] = b"pgbalancer_prepare";

/// Name of a statement that no server has.
const MISSING_NAME: &[u8] = b"refused_by_pgbalancer";

/// What happens to the reply to a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    /// The client gets it.
    Forward,
    /// The client does not know of the message.
    Hide,
    /// The reply is kept until it is complete. Then the session decides whether the client gets it.
    Hold,
}

/// A message that was sent to the server, and is not answered yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutstandingRequest {
    /// A simple query or function call of the client.
    Query,
    /// An internal query, or the Sync of internal messages.
    Internal(InternalQuery),
    /// An internal BEGIN, as Parse, Bind and Execute without a Sync: if it fails, the server skips the
    /// messages after it.
    Begin,
    /// A statement that gives the connection a setting of the session, sent without a Sync like `Begin`.
    Prelude,
    /// A statement that pgbalancer has added behind a statement of the client, to restore the startup settings that the client's
    /// statement resets.
    FollowUp,
    /// All messages of a speculative execution, which runs a prepared form of the client's read. Its answer is held back, so that
    /// the original can still run. The entries of the client's messages follow, although the server has not received those
    /// messages.
    Speculation,
    Parse {
        name: Box<[u8]>,
        id: u64,
        reply: Reply,
    },
    /// Bind and Execute of an internal statement; its Parse and Closes are sent before and after it. `name` and `id`: the
    /// statement that it prepares, if it is a PREPARE.
    Prepare {
        name: Box<[u8]>,
        id: u64,
    },
    /// A Close. `statement`: name and id of the statement, `None` for a portal.
    /// `existed`: the server had exactly this statement before.
    Close {
        statement: Option<(Box<[u8]>, u64)>,
        existed: bool,
        reply: Reply,
    },
    /// A Describe; `statement`: name and id of the statement, if its types are needed.
    Describe {
        statement: Option<(Box<[u8]>, u64)>,
        reply: Reply,
    },
    CopyCheck(Box<CopyCheck>),
    /// A message of the client that the server will reject, because the types of the named statement have changed.
    ChangedTypes(Box<[u8]>),
    /// An internal message that fails a sync group; holds the body of the error for the client.
    Rejection(Rc<[u8]>),
    /// A CopyDone or CopyFail that was sent before the server had requested COPY data.
    CopyEnd,
    /// A Sync that ends a sync group of the client.
    Sync {
        reply: Reply,
    },
}

/// The Describe that shows whether the new copy of a prepared statement has the columns that the client knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyCheck {
    pub name: Box<[u8]>,
    pub id: u64,
    /// ID of the session's statement.
    pub original_id: u64,
    /// Hash of the expected columns.
    pub columns: u64,
    /// Body of the expected ParameterDescription, if the server has inferred the types again.
    pub parameters: Option<Box<[u8]>>,
    pub usage: CopyUse,
}

/// How the client's Bind depends on a [`CopyCheck`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyUse {
    /// The Bind waits for the result.
    Waits,
    /// The Bind follows at once, with its Execute and Sync. If the check fails, the client gets an error instead of their result.
    Follows,
    /// The statement returns no rows, or the Bind uses another copy.
    Unaffected,
}

/// What was sent behind a COPY FROM STDIN before the server asked for its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyStart {
    /// Nothing that ends the COPY.
    AwaitsData,
    /// The client's CopyDone or CopyFail.
    HasEnded,
    /// A Sync of pgbalancer, which precedes a client message that is not allowed in a COPY. The caller must fail the COPY.
    Interrupted,
}

impl OutstandingRequest {
    /// Returns what happens to its reply.
    pub fn reply(&self) -> Reply {
        match self {
            Self::Parse { reply, .. }
            | Self::Close { reply, .. }
            | Self::Describe { reply, .. }
            | Self::Sync { reply } => *reply,
            Self::Query | Self::ChangedTypes(_) | Self::Rejection(_) | Self::CopyEnd => Reply::Forward,
            Self::Internal(_)
            | Self::Begin
            | Self::Prelude
            | Self::FollowUp
            | Self::Prepare { .. }
            | Self::CopyCheck(_) => Reply::Hide,
            Self::Speculation => Reply::Hold,
        }
    }

    /// True if its ReadyForQuery is forwarded to the client.
    #[inline(always)]
    pub(crate) fn is_client_request(&self) -> bool {
        matches!(self, Self::Query | Self::Sync { reply: Reply::Forward })
    }

    /// True if its last response is ReadyForQuery.
    #[inline(always)]
    pub(crate) fn ends_with_ready(&self) -> bool {
        matches!(self, Self::Query | Self::Internal(_) | Self::Sync { .. })
    }
}

/// Sending.
impl ServerConn {
    /// Sends messages of the client. `entries` are the queue entries for those messages whose replies must be tracked.
    #[inline(always)]
    pub fn send(
        &mut self,
        wire: &mut dyn Transport,
        messages: &[u8],
        entries: impl IntoIterator<Item = OutstandingRequest>,
    ) {
        for entry in entries {
            self.outstanding.push_back(entry);
        }
        wire.send(self.conn, messages);
    }

    /// Lets `put` append messages that the server answers before all outstanding ones.
    ///
    /// That is right only for a speculative execution: the outstanding messages are then those of the client, and the server has
    /// not received them.
    pub(crate) fn put_ahead(&mut self, put: impl FnOnce(&mut ServerConn)) {
        let unsent = self.outstanding.take();
        put(self);
        for entry in unsent {
            self.outstanding.push_back(entry);
        }
    }

    /// Records a request of a session that sends its statements to several nodes (a replicated session), or that uses the
    /// replication protocol. These sessions match the replies themselves.
    pub(crate) fn expect_ready(&mut self) {
        self.outstanding.push_back(OutstandingRequest::Query);
    }

    /// Hides the results of the next statements of the running request, which pgbalancer has added.
    pub(crate) fn expect_follow_ups(&mut self, count: usize) {
        for _ in 0..count {
            self.outstanding.push_follow_up();
        }
    }

    /// Appends an internal query to `out`. A simple query drops the unnamed statement.
    pub fn put_query(&mut self, out: &mut Vec<u8>, text: &[u8], purpose: InternalQuery) {
        frontend::put_query(out, text);
        self.outstanding.push_back(OutstandingRequest::Internal(purpose));
        self.statements.remove(b"");
    }

    /// Appends an internal call of the function with this OID. It has no arguments, and its result is in text format.
    pub(super) fn put_function_call(&mut self, out: &mut Vec<u8>, function: i32) {
        write::frame(out, frontend::FUNCTION_CALL, |out| {
            write::i32(out, function);
            // The number of argument formats, the number of arguments, and the format of the result.
            out.extend_from_slice(&[0; 6]);
        });
        self.outstanding.push_back(OutstandingRequest::Internal(InternalQuery::CatalogQuery));
    }

    /// Appends a Sync whose ReadyForQuery the client does not get. The hidden messages before it then count as one internal query.
    pub(crate) fn put_hidden_sync(&mut self, out: &mut Vec<u8>, purpose: InternalQuery) {
        frontend::put_sync(out);
        self.outstanding.push_back(OutstandingRequest::Internal(purpose));
    }

    /// Appends an internal BEGIN to `out`, without a Sync. It replaces the unnamed statement.
    pub(crate) fn put_begin(&mut self, out: &mut Vec<u8>, text: &[u8]) {
        self.put_without_sync(out, text, OutstandingRequest::Begin);
    }

    /// Appends an internal statement to `out`, without a Sync. It replaces the unnamed statement.
    pub(crate) fn put_without_sync(&mut self, out: &mut Vec<u8>, text: &[u8], request: OutstandingRequest) {
        frontend::put_parse(out, b"", text, &[]);
        frontend::put_bind(out, b"", b"");
        frontend::put_execute(out, b"");
        self.outstanding.push_back(request);
        self.statements.remove(b"");
    }

    /// Appends a Parse. `types`: [`frontend::Parse::types_raw`].
    pub(crate) fn put_hidden_parse(
        &mut self,
        out: &mut Vec<u8>,
        name: &[u8],
        id: u64,
        text: &[u8],
        types: &[u8],
    ) {
        frontend::put_parse(out, name, text, types);
        self.outstanding.push_back(OutstandingRequest::Parse { name: name.into(), id, reply: Reply::Hide });
    }

    /// Appends the Close of a statement.
    pub(crate) fn put_hidden_close(&mut self, out: &mut Vec<u8>, name: Box<[u8]>) {
        frontend::put_close(out, frontend::STATEMENT, &name);
        let statement = Some((name, 0));
        self.outstanding.push_back(OutstandingRequest::Close {
            statement,
            existed: false,
            reply: Reply::Hide,
        });
    }

    /// Appends the Close of a portal.
    pub(crate) fn put_hidden_portal_close(&mut self, out: &mut Vec<u8>, name: &[u8]) {
        frontend::put_close(out, frontend::PORTAL, name);
        self.outstanding.push_back(OutstandingRequest::Close {
            statement: None,
            existed: false,
            reply: Reply::Hide,
        });
    }

    /// Appends the Describe of a statement. The session learns its types, or compares them with the known ones.
    pub(crate) fn put_hidden_describe(&mut self, out: &mut Vec<u8>, name: &[u8], id: u64) {
        frontend::put_describe(out, frontend::STATEMENT, name);
        let statement = Some((name.into(), id));
        self.outstanding.push_back(OutstandingRequest::Describe { statement, reply: Reply::Hide });
    }

    /// Appends the Describe of a new copy, and a Flush if a Bind waits for it.
    pub(crate) fn put_copy_check(&mut self, out: &mut Vec<u8>, check: CopyCheck) {
        frontend::put_describe(out, frontend::STATEMENT, &check.name);
        if check.usage == CopyUse::Waits {
            frontend::put_flush(out);
        }
        self.outstanding.push_back(OutstandingRequest::CopyCheck(Box::new(check)));
    }

    /// Appends a statement without result rows within a sync group. It leaves the unnamed statement in place.
    ///
    /// `prepares`: name and id of the new statement, if the text is a PREPARE.
    pub(crate) fn put_hidden_execution(
        &mut self,
        out: &mut Vec<u8>,
        text: &[u8],
        prepares: Option<(&[u8], u64)>,
    ) {
        // If the previous execution has failed, the server has skipped its Close.
        self.put_hidden_close(out, HIDDEN_NAME.into());
        self.put_hidden_parse(out, HIDDEN_NAME, 0, text, &[]);
        frontend::put_bind(out, HIDDEN_NAME, HIDDEN_NAME);
        frontend::put_execute(out, HIDDEN_NAME);
        let (name, id) = prepares.unwrap_or_default();
        self.outstanding.push_back(OutstandingRequest::Prepare { name: name.into(), id });
        self.put_hidden_portal_close(out, HIDDEN_NAME);
        self.put_hidden_close(out, HIDDEN_NAME.into());
    }

    /// Appends a read that leaves the unnamed portal at its end. Its rows are hidden, and the unnamed statement stays in place.
    /// This is needed when the cache has answered a read, and the client then uses its portal, which no server has.
    pub(crate) fn put_hidden_read(
        &mut self,
        out: &mut Vec<u8>,
        text: &[u8],
        types: &[u8],
        parameters: &[u8],
    ) {
        self.put_hidden_close(out, HIDDEN_NAME.into());
        self.put_hidden_parse(out, HIDDEN_NAME, 0, text, types);
        frontend::put_bind_raw(out, HIDDEN_NAME, parameters);
        frontend::put_execute(out, b"");
        self.outstanding.push_back(OutstandingRequest::Prepare { name: Box::default(), id: 0 });
        self.put_hidden_close(out, HIDDEN_NAME.into());
    }

    /// Appends a message that is sure to fail, so that the server aborts the sync group as after any error. Instead of the server's
    /// error, the client gets an ErrorResponse with the body `error`.
    pub(crate) fn put_rejection(&mut self, out: &mut Vec<u8>, error: Rc<[u8]>) {
        frontend::put_describe(out, frontend::STATEMENT, MISSING_NAME);
        self.outstanding.push_back(OutstandingRequest::Rejection(error));
    }

    /// Hides the rest of the response to the client's only request, and appends a request that fails in its place. Called when a
    /// `CopyCheck` has found changed types, but the client's Bind and Execute have already been sent.
    pub(crate) fn put_late_rejection(&mut self, out: &mut Vec<u8>, error: Rc<[u8]>) {
        let sync = self.outstanding.pop_front();
        debug_assert!(self.outstanding.is_empty(), "only the Sync follows a check");
        self.outstanding.push_back(OutstandingRequest::Internal(InternalQuery::FailTransaction));
        self.put_rejection(out, error);
        frontend::put_sync(out);
        if let Some(sync) = sync {
            self.outstanding.push_back(sync);
        }
    }

    /// Closes a statement with changed types, so that the server rejects the client's next message, which refers
    /// to it. Everything else then happens as after PostgreSQL's own error.
    pub(crate) fn put_changed_types(&mut self, out: &mut Vec<u8>, name: &[u8]) {
        self.statements.remove(name);
        self.put_hidden_close(out, name.into());
        self.outstanding.push_back(OutstandingRequest::ChangedTypes(name.into()));
    }
}

/// Receiving.
impl ServerConn {
    /// True if a reply of this type belongs to a statement of pgbalancer within a request of the client. CommandComplete ends
    /// that statement.
    pub(crate) fn on_hidden_statement(&mut self, kind: u8) -> bool {
        let is_hidden = match self.outstanding.front() {
            // The client has received the notices of a SET when it sent that.
            Some(OutstandingRequest::Prelude) => true,
            _ if kind == backend::NOTICE_RESPONSE => false,
            Some(OutstandingRequest::Begin | OutstandingRequest::FollowUp) => true,
            // The Parse has an entry of its own.
            Some(OutstandingRequest::Prepare { .. }) => kind != backend::PARSE_COMPLETE,
            _ => false,
        };
        if is_hidden && kind == backend::COMMAND_COMPLETE {
            self.outstanding.pop_front();
        }
        is_hidden
    }

    /// Handles a ParseComplete.
    pub(crate) fn on_parse_complete(&mut self) -> Reply {
        self.remove_ignored_copy_ends();
        let queue = &mut self.outstanding;
        // If the client's statement is an SQL EXECUTE, its Parse succeeds, and the expected error comes only afterwards.
        let at = usize::from(matches!(queue.front(), Some(OutstandingRequest::ChangedTypes(_))));
        let is_parse = matches!(queue.get(at), Some(OutstandingRequest::Parse { .. }));
        let parse = if is_parse { queue.remove(at) } else { None };
        parse.map_or(Reply::Forward, |parse| parse.reply())
    }

    /// Handles a CloseComplete; returns the Close.
    pub(crate) fn on_close_complete(&mut self) -> Option<OutstandingRequest> {
        self.remove_ignored_copy_ends();
        self.outstanding.pop_front_if(|first| matches!(first, OutstandingRequest::Close { .. }))
    }

    /// Handles a RowDescription or NoData; returns the Describe, if it has an entry.
    pub(crate) fn on_columns(&mut self) -> Option<OutstandingRequest> {
        self.outstanding.pop_front_if(|first| {
            matches!(first, OutstandingRequest::Describe { .. } | OutstandingRequest::CopyCheck(_))
        })
    }

    /// Handles the last reply to a speculative execution.
    pub(crate) fn on_speculation_complete(&mut self) {
        let ended = self.outstanding.pop_front();
        debug_assert_eq!(ended, Some(OutstandingRequest::Speculation));
    }

    /// Handles a CopyInResponse. Also returns the number of Syncs that the server ignores, since they precede the end of the data.
    pub(crate) fn on_copy_in(&mut self) -> (CopyStart, usize) {
        let queue = &mut self.outstanding;
        let mut ignored_syncs = 0;
        while queue
            .pop_front_if(|first| *first == OutstandingRequest::Sync { reply: Reply::Forward })
            .is_some()
        {
            ignored_syncs += 1;
        }
        let is_simple = ignored_syncs == 0 && queue.front() == Some(&OutstandingRequest::Query);
        let next = usize::from(is_simple);
        let start = match queue.get(next) {
            Some(OutstandingRequest::CopyEnd) => {
                queue.remove(next);
                CopyStart::HasEnded
            }
            Some(OutstandingRequest::Sync { .. }) if !is_simple => CopyStart::Interrupted,
            _ => CopyStart::AwaitsData,
        };
        (start, ignored_syncs)
    }

    /// Handles an error of the client's request; returns the messages that the server skips.
    pub(crate) fn on_error(&mut self) -> Vec<OutstandingRequest> {
        let skipped = self.take_skipped();
        if skipped.iter().any(|it| matches!(it, OutstandingRequest::Prepare { id: 0, .. })) {
            // The skipped statement may have been a DISCARD of pgbalancer, so the sequence values and plans of other sessions may
            // still be there.
            self.keep_leftover(Leftover::Sequences);
            self.keep_leftover(Leftover::Plans);
        }
        skipped
    }

    /// Handles a ReadyForQuery; returns its Query or Sync, and the earlier messages that the server has skipped.
    pub(crate) fn on_ready(
        &mut self,
        status: TxStatus,
    ) -> (Option<OutstandingRequest>, Vec<OutstandingRequest>) {
        self.tx = status;
        let skipped = self.take_skipped();
        let ended = self.outstanding.pop_front();
        self.remove_ignored_copy_ends();
        (ended, skipped)
    }

    /// Handles a response that answers all outstanding messages without an error.
    #[inline(always)]
    pub(crate) fn on_all_answered(&mut self, status: TxStatus) {
        self.outstanding.clear();
        self.tx = status;
    }

    /// Handles the loss of the connection; returns the messages that get no reply.
    pub(crate) fn on_lost(&mut self) -> VecDeque<OutstandingRequest> {
        self.outstanding.take()
    }

    /// Drops CopyDone and CopyFail entries that the server has ignored.
    pub(crate) fn remove_ignored_copy_ends(&mut self) {
        while self.outstanding.pop_front_if(|first| matches!(first, OutstandingRequest::CopyEnd)).is_some() {}
    }

    /// Removes the entries before the next Query or Sync, because the server skips those messages after an error.
    fn take_skipped(&mut self) -> Vec<OutstandingRequest> {
        let mut skipped = Vec::new();
        while let Some(request) = self.outstanding.pop_front_if(|first| !first.ends_with_ready()) {
            skipped.push(request);
        }
        skipped
    }
}

/// Methods that inspect the queue.
impl ServerConn {
    /// Returns the internal query that the next response belongs to. Hidden messages directly before an internal
    /// query belong to it, too.
    #[inline]
    pub(crate) fn internal_query(&self) -> Option<InternalQuery> {
        use OutstandingRequest::{Internal, Query, Sync};

        match self.outstanding.front()? {
            Query | Sync { .. } => None,
            _ => match self.outstanding.first_after_hidden()? {
                Internal(purpose) => Some(*purpose),
                _ => None,
            },
        }
    }

    /// True if the next response belongs to a BEGIN of the client that pgbalancer has deferred until the transaction's first
    /// statement.
    pub(crate) fn is_beginning(&self) -> bool {
        matches!(self.outstanding.front(), Some(OutstandingRequest::Begin))
    }

    /// True if a row that arrives now belongs to `put_hidden_read`.
    #[inline]
    pub(crate) fn hides_rows(&self) -> bool {
        matches!(self.outstanding.front(), Some(OutstandingRequest::Prepare { .. }))
    }

    /// True if the next Bind must wait for the types of a statement.
    pub(crate) fn is_checking_types(&self) -> bool {
        self.outstanding.has(Mark::TypeCheck)
    }

    /// True if no statement may be sent before the end of an outstanding internal query.
    #[inline]
    pub(crate) fn must_await_internal_query(&self) -> bool {
        // In a failed transaction, DISCARD PLANS follows the client's ROLLBACK TO. If that fails, a retry would fail again.
        self.outstanding.has(Mark::AwaitedQuery)
            || (self.tx != TxStatus::Failed && self.outstanding.has(Mark::DiscardPlans))
    }

    /// True if the open sync group has a Parse with a duplicate name. The server will reject it, and skip everything up to
    /// the Sync.
    pub(crate) fn will_skip_sync_group(&self) -> bool {
        self.outstanding.has_in_open_group(Mark::RejectedParse)
    }

    /// True if the server may skip the copy of this statement, and still run the next message.
    ///
    /// A Parse in the open sync group does not count: if the server skips it, it also skips the next message.
    pub(crate) fn may_skip_copy(&self, name: &[u8]) -> bool {
        let name = hash_name(name);
        self.outstanding.has_in_closed_group(Mark::HiddenParse(name))
            || self.outstanding.has(Mark::HiddenPrepare(name))
    }

    /// Removes and returns the names in `statements_to_close` that may be closed now.
    ///
    /// A name stays while the client's own Close of it is unanswered. If the server skips that Close after an error, the name
    /// still means the client's earlier statement, and our Close would remove that statement instead of its replacement.
    pub(crate) fn take_due_closes(&mut self) -> Vec<Box<[u8]>> {
        let ServerConn { statements_to_close, statements, outstanding, .. } = self;
        statements_to_close.retain(|name| !statements.contains(name));
        statements_to_close.extract_if(.., |name| !outstanding.has(Mark::Close(hash_name(name)))).collect()
    }

    /// True if the last request may still need `put_late_rejection`, so that nothing may follow it yet.
    pub(crate) fn may_reject_last_request(&self) -> bool {
        let before_sync = self.outstanding.len().checked_sub(2).and_then(|at| self.outstanding.get(at));
        matches!(before_sync, Some(OutstandingRequest::CopyCheck(check)) if check.usage == CopyUse::Follows)
    }

    /// True if a request of the client is outstanding.
    pub(crate) fn has_client_request(&self) -> bool {
        self.outstanding.iter().any(|request| !matches!(request, OutstandingRequest::Internal(_)))
    }
}
