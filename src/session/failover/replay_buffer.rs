//! Buffers unanswered requests so that they can be replayed on another node.
//!
//! A request is everything that one ReadyForQuery answers: a simple query, or a batch up to its Sync. It is
//! kept until the client has received more of the response than metadata (ParseComplete, BindComplete,
//! CloseComplete, RowDescription, ParameterDescription, NoData). Metadata that the client has already is
//! dropped from the response to the replay. `replay` and `read_only_error` decide whether a request may be
//! replayed.

use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::rc::Rc;

use foldhash::quality::FixedState;

use crate::sql::{ParsedQuery, StatementEffect};
use crate::types::NodeId;

/// Maximum size of the buffered messages in bytes.
const MAX_BUFFERED: usize = 64 * 1024;

/// Buffer capacity that an idle session keeps, in bytes.
const MAX_IDLE: usize = 256;

/// The messages that one ReadyForQuery answers.
#[derive(Debug)]
struct BufferedRequest {
    /// Offset of its first message in the buffer.
    offset: usize,
    /// All its messages are buffered, and the client has received nothing but metadata.
    is_replayable: bool,
    /// The request is being replayed.
    is_replay: bool,
    /// It was routed to a standby, so it only reads.
    to_standby: bool,
    effect: StatementEffect,
}

/// The outstanding requests, all on one node, in the order of their responses.
#[derive(Default)]
pub(in crate::session) struct ReplayBuffer {
    node: Option<NodeId>,
    requests: VecDeque<BufferedRequest>,
    messages: Vec<u8>,
    /// Responses no longer match the requests: nothing is replayed until all are answered.
    is_out_of_sync: bool,
    /// The request being answered may still be replayed.
    is_current_replayable: bool,
    /// Metadata messages of its response that were forwarded.
    forwarded_metadata: u32,
    /// Metadata messages of the replayed response that the client has already.
    duplicate_metadata: u32,
    /// Position among the metadata and hash of the last RowDescription that the client has.
    known_columns: Option<(u32, u64)>,
    /// Parse result of the statement sent last.
    pub(in crate::session) last_query: Option<Rc<ParsedQuery>>,
    /// Length of the replayed messages at the head of the input.
    replaying_bytes: usize,
    /// They have left a suspect node, so they may be replayed once more.
    is_replay_spared: bool,
    spares_next_replay: bool,
    /// They ran on the primary: the catalog must confirm that they only read.
    pub(in crate::session) must_confirm_read: bool,
    /// Standby that has rejected the request; its next rejection is returned to the client.
    pub(in crate::session) rejected_by: Option<NodeId>,
}

impl ReplayBuffer {
    /// Starts a request on `node`; `keep`: it may be replayed.
    #[inline(always)]
    pub(in crate::session) fn begin_request(&mut self, node: NodeId, is_replayable: bool, to_standby: bool) {
        if self.is_out_of_sync {
            return;
        }
        if self.messages.len() > MAX_BUFFERED / 2 {
            self.compact();
        }
        self.node = Some(node);
        self.is_current_replayable |= is_replayable && self.requests.is_empty();
        let (offset, is_replay) = (self.messages.len(), self.replaying_bytes > 0 && !self.is_replay_spared);
        if self.requests.capacity() == 0 {
            // Most clients wait for each response.
            self.requests.reserve_exact(1);
        }
        self.requests.push_back(BufferedRequest {
            offset,
            is_replayable,
            is_replay,
            to_standby,
            effect: StatementEffect::Nothing,
        });
    }

    /// Drops the messages of answered requests.
    fn compact(&mut self) {
        let answered = self.requests.front().map_or(self.messages.len(), |request| request.offset);
        self.messages.drain(..answered);
        self.requests.iter_mut().for_each(|request| request.offset -= answered);
    }

    /// Excludes the request that is being sent from replay.
    pub(in crate::session) fn exclude_last_request(&mut self) {
        if let Some(request) = self.requests.back_mut() {
            request.is_replayable = false;
            self.messages.truncate(request.offset);
            self.is_current_replayable &= self.requests.len() > 1;
        }
    }

    /// Buffers client messages that are sent to `node`.
    #[inline]
    pub(in crate::session) fn note_sent(&mut self, node: NodeId, bytes: &[u8]) {
        if self.requests.back().is_some_and(|request| request.is_replayable) && self.node == Some(node) {
            if self.messages.len() + bytes.len() > MAX_BUFFERED {
                return self.exclude_last_request();
            }
            self.messages.extend_from_slice(bytes);
        }
    }

    /// Records a statement of the request that is being sent.
    pub(in crate::session) fn note_statement(&mut self, query: &Rc<ParsedQuery>) {
        if let Some(request) = self.requests.back_mut() {
            request.effect = request.effect.and_then(query.effect);
            self.last_query = Some(Rc::clone(query));
        }
    }

    /// Records a RowDescription, before `note_answer`. Returns false if the client has another one already,
    /// which does not fit the rows: the table was changed, or a standby did not know the change yet.
    pub(in crate::session) fn note_columns(&mut self, body: &[u8]) -> bool {
        if !self.is_current_replayable && self.duplicate_metadata == 0 {
            return true;
        }
        let columns = (self.forwarded_metadata, FixedState::default().hash_one(body));
        if self.duplicate_metadata > 0 {
            return self.known_columns.is_none_or(|known| known.0 != columns.0 || known == columns);
        }
        self.known_columns = Some(columns);
        true
    }

    /// Records a message for the client; returns true if the client has it already.
    #[inline]
    pub(in crate::session) fn note_answer(&mut self, kind: u8) -> bool {
        if !self.is_current_replayable && self.duplicate_metadata == 0 {
            return false;
        }
        let is_metadata = matches!(kind, b'1' | b'2' | b'3' | b'T' | b't' | b'n');
        match kind {
            _ if is_metadata => self.forwarded_metadata += 1,
            b'N' | b'A' | b'S' | b'Z' => {}
            _ => self.exclude_current_request(),
        }
        let is_duplicate = is_metadata && self.duplicate_metadata > 0;
        self.duplicate_metadata -= u32::from(is_duplicate);
        is_duplicate
    }

    /// Excludes the request being answered from replay: the client gets a part of its result.
    pub(in crate::session) fn exclude_current_request(&mut self) {
        if !std::mem::take(&mut self.is_current_replayable) {
            return;
        }
        match self.requests.len() {
            1 => self.exclude_last_request(),
            _ => self.requests.front_mut().into_iter().for_each(|request| request.is_replayable = false),
        }
    }

    /// Records that a response is complete.
    pub(in crate::session) fn note_end(&mut self) {
        self.duplicate_metadata = 0;
        self.rejected_by = None;
    }

    /// Removes the first request, which is answered; `all`: nothing else is outstanding.
    #[inline(always)]
    pub(in crate::session) fn end_request(&mut self, is_last: bool) {
        self.forwarded_metadata = 0;
        self.requests.pop_front();
        if is_last {
            self.clear();
        } else {
            self.is_current_replayable = self.requests.front().is_some_and(|request| request.is_replayable);
        }
    }

    fn clear(&mut self) {
        self.node = None;
        self.requests.clear();
        self.messages.clear();
        self.messages.shrink_to(MAX_IDLE);
        self.last_query = None;
        self.is_current_replayable = false;
        self.is_out_of_sync = false;
    }

    /// Stops buffering until all is answered: the responses will not match the requests.
    pub(in crate::session) fn pause_until_answered(&mut self) {
        self.clear();
        self.is_out_of_sync = true;
    }

    /// True if exactly one request is outstanding on `node`, and the client has received only metadata.
    pub(in crate::session) fn has_single_replayable_request(&self, node: NodeId) -> bool {
        self.node == Some(node) && self.requests.len() == 1 && self.is_current_replayable
    }

    /// True if the first request is being replayed.
    pub(in crate::session) fn is_current_replay(&self) -> bool {
        self.requests.front().is_some_and(|request| request.is_replay)
    }

    /// Returns the effects of the outstanding requests, if there are `count`.
    pub(in crate::session) fn effects(&self, count: usize) -> Vec<StatementEffect> {
        let requests = self.requests.iter().filter(|_| self.requests.len() == count);
        requests.map(|request| request.effect).collect()
    }

    /// Returns the first of `count` requests from which on all may be replayed.
    /// Their effect is at most `most`, and they are not replayed already.
    pub(in crate::session) fn first_replayable(&self, count: usize, most: StatementEffect) -> Option<usize> {
        if self.requests.len() != count {
            return None;
        }
        let may = |unit: &&BufferedRequest| unit.is_replayable && !unit.is_replay && unit.effect <= most;
        let repeatable = self.requests.iter().rev().take_while(may).count();
        (repeatable > 0).then(|| count - repeatable)
    }

    /// Removes all requests; returns the messages from request `first` on, to be replayed.
    pub(in crate::session) fn take(&mut self, first: Option<usize>) -> Vec<u8> {
        let mut messages = Vec::new();
        let is_spared = std::mem::take(&mut self.spares_next_replay);
        let mut replayed_requests = self.requests.iter().skip(first.unwrap_or(usize::MAX));
        self.must_confirm_read |= replayed_requests
            .any(|request| !request.to_standby && request.effect != StatementEffect::Nothing);
        let surplus = if first == Some(0) { self.forwarded_metadata + self.duplicate_metadata } else { 0 };
        if let Some(request) = first.and_then(|first| self.requests.get(first)) {
            messages = self.messages.split_off(request.offset);
        }
        self.clear();
        self.forwarded_metadata = 0;
        self.duplicate_metadata = surplus;
        self.replaying_bytes += messages.len();
        self.is_replay_spared = is_spared;
        messages
    }

    /// Sets whether the next `take` leaves the requests their one replay after a failure.
    pub(in crate::session) fn spare_next_replay(&mut self, is_spared: bool) {
        self.spares_next_replay = is_spared;
    }

    /// True if the first request may use a portal of an earlier one: it starts with no Query, Parse or Bind.
    pub(in crate::session) fn starts_with_portal(&self) -> bool {
        let kind = self.requests.front().and_then(|request| self.messages.get(request.offset));
        !matches!(kind, Some(b'Q' | b'P' | b'B'))
    }

    /// True if the head of the input is being replayed.
    #[inline]
    pub(in crate::session) fn is_replaying(&self) -> bool {
        self.replaying_bytes > 0
    }

    /// Records that this many bytes of the input were consumed.
    #[inline]
    pub(in crate::session) fn note_consumed(&mut self, bytes: usize) {
        self.replaying_bytes = self.replaying_bytes.saturating_sub(bytes);
        self.must_confirm_read &= self.replaying_bytes > 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::parse_query;

    fn unit(again: &mut ReplayBuffer, text: &str) {
        again.begin_request(1, true, true);
        again.note_statement(&Rc::new(parse_query(text)));
        again.note_sent(1, text.as_bytes());
    }

    #[test]
    fn requests_after_last_unrepeatable_one_are_replayed() {
        let mut again = ReplayBuffer::default();
        for text in ["SELECT 1", "INSERT INTO t VALUES (1)", "SELECT 2", "SELECT 3"] {
            unit(&mut again, text);
        }
        assert_eq!(again.first_replayable(4, StatementEffect::Reads), Some(2));
        assert_eq!(again.first_replayable(4, StatementEffect::Writes), Some(0));
        assert_eq!(again.first_replayable(3, StatementEffect::Reads), None, "the count does not match");
        assert_eq!(again.take(Some(2)), b"SELECT 2SELECT 3");
        assert!(again.is_replaying());
        unit(&mut again, "SELECT 2");
        assert_eq!(again.first_replayable(1, StatementEffect::Reads), None, "replayed once only");
        again.note_consumed(16);
        assert!(!again.is_replaying());
    }

    #[test]
    fn partly_answered_request_is_not_replayed() {
        let mut again = ReplayBuffer::default();
        unit(&mut again, "SELECT 1");
        unit(&mut again, "SELECT 2");
        for kind in [b'1', b'2', b'T'] {
            assert!(!again.note_answer(kind));
        }
        assert_eq!(again.first_replayable(2, StatementEffect::Reads), Some(0));
        assert!(!again.note_answer(b'D'));
        assert_eq!(again.first_replayable(2, StatementEffect::Reads), Some(1));
        again.end_request(false);
        again.note_answer(b'T');
        assert_eq!(again.first_replayable(1, StatementEffect::Reads), Some(0));
        assert_eq!(again.take(Some(0)), b"SELECT 2");
        // The client has one RowDescription already; the response to the replay repeats it.
        again.begin_request(0, true, false);
        assert_eq!([b'T', b'T'].map(|kind| again.note_answer(kind)), [true, false]);
    }

    #[test]
    fn replayed_result_must_have_the_known_columns() {
        for (columns, is_same) in [(b"a", true), (b"b", false)] {
            let mut again = ReplayBuffer::default();
            unit(&mut again, "SELECT 1");
            assert!(!again.note_answer(b'2') && again.note_columns(b"a") && !again.note_answer(b'T'));
            again.take(Some(0));
            again.begin_request(0, true, false);
            assert!(again.note_answer(b'2'));
            assert_eq!(again.note_columns(columns), is_same);
        }
    }

    #[test]
    fn buffer_size_is_bounded() {
        let mut again = ReplayBuffer::default();
        again.begin_request(1, true, true);
        again.note_sent(1, &[0; MAX_BUFFERED]);
        assert_eq!(again.first_replayable(1, StatementEffect::Nothing), Some(0));
        again.note_sent(1, b"x");
        assert_eq!((again.first_replayable(1, StatementEffect::Nothing), again.messages.len()), (None, 0));
        // Answered requests are removed even if requests follow without a pause.
        again.end_request(true);
        unit(&mut again, "SELECT 1");
        for _ in 0..4 * MAX_BUFFERED {
            unit(&mut again, "SELECT 1");
            again.end_request(false);
        }
        assert_eq!(again.first_replayable(1, StatementEffect::Reads), Some(0));
        again.end_request(true);
        assert!(again.messages.capacity() <= MAX_IDLE);
    }
}
