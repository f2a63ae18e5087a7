//! Buffers unanswered requests so that they can be replayed on another node.
//!
//! A request is kept until the client has received more of the response than metadata (ParseComplete, BindComplete,
//! CloseComplete, RowDescription, ParameterDescription, NoData). Metadata that the client has already is
//! dropped from the response to the replay. `replay` and `read_only_error` decide whether a request may be
//! replayed.

use std::hash::BuildHasher;
use std::rc::Rc;

use foldhash::quality::FixedState;

use super::{Requests, Source};
use base::types::NodeId;
use base::wire::{backend, frame, frontend};
use sql::{ParsedQuery, StatementEffect};

/// Maximum size of the buffered messages in bytes.
const MAX_BUFFERED: usize = 64 * 1024;
/// Buffer capacity that an idle session keeps, in bytes.
const MAX_IDLE: usize = 256;
/// Queue capacity that an idle session keeps.
const MAX_IDLE_REQUESTS: usize = 4;

/// The place of a request in the buffer.
#[derive(Default)]
pub(super) struct ReplayEntry {
    /// Position of its first message; see `ReplayBuffer::dropped`.
    position: u32,
    /// All its messages are buffered, and the client has received nothing but metadata.
    is_replayable: bool,
    /// The request is being replayed.
    is_replay: bool,
    /// The request was routed to a standby, so it only reads.
    to_standby: bool,
    /// Load balancing has chosen that standby, so the primary may run it, too.
    is_balanced: bool,
    pub(super) effect: StatementEffect,
}

/// The messages of the requests in the queue.
#[derive(Default)]
pub(super) struct ReplayBuffer {
    messages: Vec<u8>,
    /// Position of the first byte of `messages`. Positions wrap around, and stay valid when `compact` drops earlier bytes, so
    /// that it need not change each request of a pipeline.
    dropped: u32,
    /// Metadata messages of the current response that were forwarded.
    forwarded_metadata: u32,
    /// Metadata messages of the replayed response that the client has already.
    duplicate_metadata: u32,
    /// Position among the metadata and hash of the last RowDescription that the client has.
    known_columns: Option<(u32, u64)>,
    /// Parse result of the statement sent last.
    pub(super) last_query: Option<Rc<ParsedQuery>>,
    /// Length of the replayed messages at the head of the input.
    replaying_bytes: usize,
    /// True if the replayed messages have left a suspect node, so they may be replayed once more.
    is_replay_spared: bool,
    spares_next_replay: bool,
    /// True if the replayed messages ran on the primary: the catalog must confirm that they only read.
    must_confirm_read: bool,
    /// True if the replayed messages have had a conflict with recovery, and must run on the primary.
    is_for_primary: bool,
    /// Standby that has rejected the request; its next rejection is returned to the client.
    rejected_by: Option<NodeId>,
}

impl Requests {
    /// Returns the entry for a new request.
    #[inline(always)]
    pub(super) fn new_replay_entry(&mut self, source: Source) -> ReplayEntry {
        if self.replay.messages.len() > MAX_BUFFERED / 2 {
            self.compact();
        }
        ReplayEntry {
            position: self.replay.dropped.wrapping_add(self.replay.messages.len() as u32),
            is_replayable: source != Source::Final,
            is_replay: self.is_replaying() && !self.replay.is_replay_spared,
            to_standby: matches!(source, Source::Standby | Source::DemandedStandby),
            is_balanced: source == Source::Standby,
            effect: StatementEffect::Nothing,
        }
    }

    /// True if the request that is being answered may still be replayed.
    #[inline]
    fn is_current_replayable(&self) -> bool {
        self.queue.front().is_some_and(|request| request.replay.is_replayable)
    }

    /// True if the client has a part of the next response already.
    #[inline]
    pub(super) fn has_duplicate_metadata(&self) -> bool {
        self.replay.duplicate_metadata > 0
    }

    /// Returns the statement that was sent last.
    pub(crate) fn last_query(&self) -> Option<&ParsedQuery> {
        self.replay.last_query.as_deref()
    }

    /// True if the replayed messages ran on the primary, so that the catalog must confirm that they only read.
    pub(crate) fn must_confirm_read(&self) -> bool {
        self.replay.must_confirm_read
    }

    /// Records that the replayed messages have changed nothing.
    pub(crate) fn confirm_read(&mut self) {
        self.replay.must_confirm_read = false;
    }

    /// Records that a standby has rejected the request; returns false if it has done so before.
    pub(crate) fn note_rejection(&mut self, node: NodeId) -> bool {
        self.replay.rejected_by.replace(node) != Some(node)
    }

    /// True if the head of the input is a request that a standby has rejected.
    #[inline]
    pub(crate) fn is_retrying_rejected(&self) -> bool {
        self.is_replaying() && self.replay.rejected_by.is_some()
    }

    /// True if load balancing has sent all requests to a standby.
    pub(crate) fn is_all_balanced(&self) -> bool {
        self.all().all(|request| request.replay.is_balanced)
    }

    /// Sends the messages of the next `abandon` to the primary.
    pub(crate) fn repeat_on_primary(&mut self) {
        self.replay.is_for_primary = true;
    }

    /// True from `repeat_on_primary` until the repeated messages are consumed.
    #[inline]
    pub(crate) fn is_repeating_on_primary(&self) -> bool {
        self.replay.is_for_primary
    }

    /// True if a replay would bind this portal again.
    pub(crate) fn binds_portal(&self, name: &[u8]) -> bool {
        let start = self.queue.front().map_or(usize::MAX, |request| self.replay.offset_of(&request.replay));
        frame::messages(self.replay.messages.get(start..).unwrap_or_default()).any(|(header, message)| {
            header.kind == frontend::BIND
                && matches!(frontend::bind_head(frame::body(message)), Ok(Some(head)) if head.portal == name)
        })
    }

    /// Drops the messages of answered requests.
    fn compact(&mut self) {
        let answered = self
            .queue
            .front()
            .map_or(self.replay.messages.len(), |request| self.replay.offset_of(&request.replay));
        self.replay.messages.drain(..answered);
        self.replay.dropped = self.replay.dropped.wrapping_add(answered as u32);
    }

    /// Excludes the request that is being sent from replay.
    pub(crate) fn exclude_last_request(&mut self) {
        if let Some(request) = self.queue.back_mut() {
            request.replay.is_replayable = false;
            self.replay.messages.truncate(self.replay.offset_of(&request.replay));
        }
    }

    /// Buffers client messages of the last request.
    #[inline(always)]
    pub(crate) fn note_sent(&mut self, bytes: &[u8]) {
        if self.queue.back().is_some_and(|request| request.replay.is_replayable) {
            if self.replay.messages.len() + bytes.len() > MAX_BUFFERED {
                return self.exclude_last_request();
            }
            self.replay.messages.extend_from_slice(bytes);
        }
    }

    /// Records a RowDescription, before `note_answer`. Returns false if the client has another one already,
    /// which does not fit the rows: the table was changed, or a standby did not know the change yet.
    pub(crate) fn note_columns(&mut self, body: &[u8]) -> bool {
        if !self.is_current_replayable() && self.replay.duplicate_metadata == 0 {
            return true;
        }
        let columns = (self.replay.forwarded_metadata, FixedState::default().hash_one(body));
        if self.replay.duplicate_metadata > 0 {
            return self.replay.known_columns.is_none_or(|known| known.0 != columns.0 || known == columns);
        }
        self.replay.known_columns = Some(columns);
        true
    }

    /// Records a message for the client; returns true if the client has it already.
    #[inline]
    pub(crate) fn note_answer(&mut self, kind: u8) -> bool {
        if !self.is_current_replayable() && self.replay.duplicate_metadata == 0 {
            return false;
        }
        let is_metadata = matches!(
            kind,
            backend::PARSE_COMPLETE
                | backend::BIND_COMPLETE
                | backend::CLOSE_COMPLETE
                | backend::ROW_DESCRIPTION
                | backend::PARAMETER_DESCRIPTION
                | backend::NO_DATA
        );
        match kind {
            _ if is_metadata => self.replay.forwarded_metadata += 1,
            backend::NOTICE_RESPONSE
            | backend::NOTIFICATION_RESPONSE
            | backend::PARAMETER_STATUS
            | backend::READY_FOR_QUERY => {}
            _ => self.exclude_current_request(),
        }
        let is_duplicate = is_metadata && self.replay.duplicate_metadata > 0;
        self.replay.duplicate_metadata -= u32::from(is_duplicate);
        is_duplicate
    }

    /// Excludes the request being answered from replay: the client gets a part of its result.
    pub(crate) fn exclude_current_request(&mut self) {
        if !self.is_current_replayable() {
            return;
        }
        match self.queue.len() {
            1 => self.exclude_last_request(),
            _ => {
                if let Some(request) = self.queue.front_mut() {
                    request.replay.is_replayable = false;
                }
            }
        }
    }

    /// Records that a response is complete.
    pub(crate) fn end_response(&mut self) {
        self.replay.duplicate_metadata = 0;
        self.replay.rejected_by = None;
    }

    /// Frees what the removed requests have needed.
    #[inline(always)]
    pub(super) fn release_replay_buffer(&mut self) {
        self.replay.forwarded_metadata = 0;
        if self.queue.is_empty() {
            self.replay.messages.clear();
            self.replay.messages.shrink_to(MAX_IDLE);
            self.replay.last_query = None;
            if self.queue.capacity() > MAX_IDLE_REQUESTS {
                self.queue = Default::default();
            }
        }
    }

    /// True if the buffers are as small as `release_replay_buffer` leaves them.
    pub(crate) fn has_released_buffers(&self) -> bool {
        self.replay.messages.capacity() <= MAX_IDLE && self.queue.capacity() <= MAX_IDLE_REQUESTS
    }

    /// True if the queue has exactly one request, and the client has received only metadata. It must have its Sync: later
    /// messages of a sync group may depend on the responses so far.
    pub(crate) fn can_retry_request(&self) -> bool {
        self.queue.len() == 1 && self.sync_group_node.is_none() && self.is_current_replayable()
    }

    /// True if the first request is being replayed.
    pub(crate) fn is_current_replay(&self) -> bool {
        self.queue.front().is_some_and(|request| request.replay.is_replay)
    }

    /// Returns what each request does to data and transactions.
    pub(crate) fn outcomes(&self) -> impl Iterator<Item = StatementEffect> {
        self.all().map(|request| request.outcome)
    }

    /// Returns the number of statements in all requests.
    pub(crate) fn statement_count(&self) -> usize {
        self.all().map(|request| request.statement_count).sum()
    }

    /// True if there are requests, all of them only read, and the client has received nothing but metadata for them.
    pub(crate) fn is_all_replayable(&self) -> bool {
        let may_replay = |entry: &ReplayEntry| {
            entry.is_replayable && !entry.is_replay && entry.effect <= StatementEffect::Reads
        };
        !self.queue.is_empty() && !self.query_failed() && self.all().all(|it| may_replay(&it.replay))
    }

    /// Returns the messages of all requests if they are to be replayed, and otherwise none.
    pub(super) fn take_messages(&mut self, is_replayed: bool) -> Vec<u8> {
        let is_spared = std::mem::take(&mut self.replay.spares_next_replay);
        let mut messages = Vec::new();
        if is_replayed && let Some(first) = self.queue.front() {
            messages = self.replay.messages.split_off(self.replay.offset_of(&first.replay));
            self.replay.duplicate_metadata += self.replay.forwarded_metadata;
            let has_run_on_primary =
                self.all().any(|it| !it.replay.to_standby && it.replay.effect != StatementEffect::Nothing);
            self.replay.must_confirm_read |= has_run_on_primary;
        } else {
            self.replay.duplicate_metadata = 0;
        }

        self.replay.replaying_bytes += messages.len();
        self.replay.is_replay_spared = is_spared;
        self.replay.is_for_primary &= self.is_replaying();
        messages
    }

    /// Sets whether the next `abandon` leaves the requests their one replay after a failure.
    pub(crate) fn spare_next_replay(&mut self, is_spared: bool) {
        self.replay.spares_next_replay = is_spared;
    }

    /// True if the first request may use a portal of an earlier one: it starts with no Query, Parse or Bind.
    fn starts_with_portal(&self) -> bool {
        let kind = self
            .queue
            .front()
            .and_then(|request| self.replay.messages.get(self.replay.offset_of(&request.replay)));
        !matches!(kind.copied(), None | Some(frontend::QUERY | frontend::PARSE | frontend::BIND))
    }

    /// True if the head of the input is being replayed.
    #[inline]
    pub(crate) fn is_replaying(&self) -> bool {
        self.replay.replaying_bytes > 0
    }

    /// Records that this many bytes of the input were consumed.
    #[inline]
    pub(crate) fn note_consumed(&mut self, bytes: usize) {
        self.replay.replaying_bytes = self.replay.replaying_bytes.saturating_sub(bytes);
        self.replay.must_confirm_read &= self.replay.replaying_bytes > 0;
        self.replay.is_for_primary &= self.replay.replaying_bytes > 0;
    }

    /// True if all requests can run again on another node.
    pub(crate) fn can_replay_all(&self) -> bool {
        self.is_all_replayable()
            && !self.is_replaying()
            && !self.starts_with_portal()
            && !self.has_effects()
            && !self.has_unanswered_write()
            && !self.awaits_cancel()
    }
}

impl ReplayBuffer {
    /// Returns where a request begins in `messages`.
    fn offset_of(&self, entry: &ReplayEntry) -> usize {
        entry.position.wrapping_sub(self.dropped) as usize
    }

    pub(super) fn memory(&self) -> usize {
        self.messages.capacity()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sql::parse_query;

    fn send(requests: &mut Requests, text: &str) {
        requests.begin(Source::Standby);
        requests.add_statement(&Rc::new(parse_query(text)), routing::route::WriteKind::No);
        requests.note_sent(text.as_bytes());
        requests.close(&crate::pool::OutstandingRequest::Query);
    }

    fn answer(requests: &mut Requests) {
        requests.queue.pop_front();
        requests.release_replay_buffer();
    }

    fn replay(requests: &mut Requests) -> Vec<u8> {
        let messages = requests.take_messages(true);
        requests.queue.clear();
        requests.release_replay_buffer();
        messages
    }

    #[test]
    fn requests_are_replayed_only_if_all_of_them_read() {
        let mut requests = Requests::default();
        for text in ["SELECT 1", "INSERT INTO t VALUES (1)", "SELECT 2", "SELECT 3"] {
            send(&mut requests, text);
        }
        for _ in 0..2 {
            assert!(!requests.is_all_replayable());
            answer(&mut requests);
        }
        assert!(requests.is_all_replayable());
        assert_eq!(replay(&mut requests), b"SELECT 2SELECT 3");
        assert!(requests.is_replaying());
        send(&mut requests, "SELECT 2");
        assert!(!requests.is_all_replayable(), "replayed once only");
        requests.note_consumed(16);
        assert!(!requests.is_replaying());
    }

    #[test]
    fn partly_answered_request_is_not_replayed() {
        let mut requests = Requests::default();
        send(&mut requests, "SELECT 1");
        send(&mut requests, "SELECT 2");
        for kind in *b"12T" {
            assert!(!requests.note_answer(kind));
        }
        assert!(requests.is_all_replayable());
        assert!(!requests.note_answer(b'D'));
        assert!(!requests.is_all_replayable());
        answer(&mut requests);
        requests.note_answer(b'T');
        assert!(requests.is_all_replayable());
        assert_eq!(replay(&mut requests), b"SELECT 2");
        // The client has one RowDescription already; the response to the replay repeats it.
        requests.begin(Source::WriteNode);
        assert_eq!(b"TT".map(|kind| requests.note_answer(kind)), [true, false]);
    }

    #[test]
    fn replayed_result_must_have_the_known_columns() {
        for (columns, is_same) in [(b"a", true), (b"b", false)] {
            let mut requests = Requests::default();
            send(&mut requests, "SELECT 1");
            assert!(
                !requests.note_answer(b'2') && requests.note_columns(b"a") && !requests.note_answer(b'T')
            );
            replay(&mut requests);
            requests.begin(Source::WriteNode);
            assert!(requests.note_answer(b'2'));
            assert_eq!(requests.note_columns(columns), is_same);
        }
    }

    #[test]
    fn buffer_size_is_bounded() {
        let mut requests = Requests::default();
        send(&mut requests, "");
        requests.note_sent(&[0; MAX_BUFFERED]);
        assert!(requests.is_all_replayable());
        requests.note_sent(b"x");
        assert_eq!((requests.is_all_replayable(), requests.replay.messages.len()), (false, 0));
        // Answered requests are removed even if requests follow without a pause.
        answer(&mut requests);
        send(&mut requests, "SELECT 1");
        for _ in 0..4 * MAX_BUFFERED / "SELECT 1".len() {
            send(&mut requests, "SELECT 1");
            answer(&mut requests);
        }
        assert!(requests.is_all_replayable());
        answer(&mut requests);
        assert!(requests.replay.messages.capacity() <= MAX_IDLE);
    }
}
