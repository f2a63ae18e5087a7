//! Read batches: short reads of several sessions that are sent to a server together, with one Sync.
//!
//! Only reads that wait for a connection are batched (`pool::WaitingRead`); none waits for others to join. A session keeps
//! its request in the input buffer until the complete answer is there, as if it still waited for a connection. So it can
//! leave the batch at any time: it is cancelled, closed or sent elsewhere without the server. If something goes wrong, the
//! reads without an answer are simply sent again, one by one.
//!
//! `response` splits the response of the server, `dispatch` connects batches and sessions, `member` is the part of a
//! session.

mod dispatch;
mod member;
mod response;

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Instant;

use crate::route::adaptive::RunningStatement;
use crate::session::state::Prepared;
use crate::sql::ParsedQuery;
use crate::types::{NodeId, PoolSlot, SessionSlot};
use crate::wire::frontend;

/// The running batches of a worker.
#[derive(Default)]
pub struct ReadBatches {
    running: Vec<ReadBatch>,
    /// Number of the last member of any batch.
    last_number: u64,
}

/// Reads that were sent to a server together.
pub(crate) struct ReadBatch {
    pool_slot: PoolSlot,
    node: NodeId,
    /// Reads without an answer, in the order of sending.
    members: VecDeque<Member>,
    /// Number of reads that were sent.
    size: u32,
    out: Vec<u8>,
    /// Place of the last Parse message in `out`.
    last_parse: std::ops::Range<usize>,
    response: response::Response,
    sent: Instant,
    /// When the last answer was complete, or the batch was sent.
    last_end: Instant,
    /// No answer is expected any more: the rest of the response is dropped.
    is_abandoned: bool,
}

/// A read in a batch.
struct Member {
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

/// Membership of a session in a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Membership {
    #[default]
    None,
    /// The request at the head of its input was sent as the member with this number.
    Member(u64),
    /// The request with this number must be sent alone.
    Excluded(u64),
}

impl ReadBatch {
    fn new(pool_slot: PoolSlot, node: NodeId, now: Instant) -> ReadBatch {
        ReadBatch {
            pool_slot,
            node,
            members: VecDeque::new(),
            size: 0,
            out: Vec::new(),
            last_parse: 0..0,
            response: response::Response::default(),
            sent: now,
            last_end: now,
            is_abandoned: false,
        }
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

    /// Completes the messages to be sent.
    fn finish_messages(&mut self) {
        self.size = u32::try_from(self.members.len()).unwrap_or(u32::MAX);
        if self.members.front().is_some_and(|member| member.form == Form::Simple) {
            self.out.push(0);
            let length = u32::try_from(self.out.len() - 1).unwrap_or(u32::MAX);
            if let Some(place) = self.out.get_mut(1..5) {
                place.copy_from_slice(&length.to_be_bytes());
            }
        } else {
            frontend::put_sync(&mut self.out);
        }
    }
}
