//! Holds back the answers to reads until they are complete, for speculative executions and read batches.
//!
//! A *speculative execution* runs a read as an automatically prepared statement, its *prepared form*. That statement stays on the
//! server connection for all sessions, and is called a *kept statement*. A *read batch* sends the reads of several sessions
//! together on one connection.
//!
//! In both cases the server has received other messages than the client has sent. The client may get an answer only if its own
//! messages would have produced the same one, and we know that only when the answer is complete. Otherwise the answer is dropped,
//! and the client's own messages, the *original*, are sent after all.
//!
//! An *answer* is what the server sends for one read or one description. A *response* is what the client gets for it, which can
//! differ in messages such as ParseComplete.

use std::borrow::Cow;
use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;

use super::substitute::Substitute;
use crate::pool::ServerConn;
use crate::session::client::Ctx;
use crate::session::prepared::{Prepared, has_known_columns};
use base::types::NodeId;
use base::wire::frame::{self, Header};
use base::wire::{Piece, ResponseReader, backend};
use routing::statement::preparation::Wait;
use routing::statement::route_cache::RouteEntry;
use routing::statement::stalls::Stalls;
use state::shm::Unprepared;

/// We hold back at most this many bytes. A read with a longer answer runs a second time, as the original.
///
/// Reads whose answers are usually large do not come here (`Preparation::note_answer_length`, `BatchLimit::note_length`). This
/// limit is much higher than theirs, so that an occasional large answer need not be computed again.
pub(crate) const MAX_HELD: usize = 1 << 20;

/// Response to a Parse message.
pub(super) const PARSE_COMPLETE: &[u8] = b"1\0\0\0\x04";

/// Response to a Bind message.
const BIND_COMPLETE: &[u8] = b"2\0\0\0\x04";

/// What a server message means for the held answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Held {
    /// The message belongs to an answer.
    Kept,
    /// The answers exceed `MAX_HELD`, and lack messages from now on.
    TooLong,
    /// A statement has failed; the server skips all others.
    Error,
    /// A notice, which may concern any read: the server parses all texts of a simple query before it runs the first one.
    Notice,
    /// A ParameterStatus, which shows that the server has reloaded its configuration. A kept statement still has its literals as
    /// they were read with the old settings, so its answer may be wrong.
    Setting,
    /// The response is complete.
    Ready,
    /// Nothing that a read returns.
    Unexpected,
}

/// The answers to several statements, without ParseComplete and CloseComplete.
#[derive(Default)]
pub(crate) struct HeldAnswers {
    bytes: Vec<u8>,
    /// End of each complete answer in `bytes`.
    ends: SmallVec<usize, 4>,
    /// The current answer is the description of a statement, so it ends with RowDescription or NoData.
    is_description: bool,
    /// Index of the answer in which an execution follows the description of its statement. Both count as one answer.
    described_execution: Option<usize>,
    /// The server has reported an error. Nothing is stored after that.
    has_failed: bool,
}

impl HeldAnswers {
    /// Stores the next server message if it is part of an answer, and returns what it means. The message must be complete, unless
    /// it exceeds `MAX_HELD`.
    #[inline(always)]
    pub(super) fn push(&mut self, header: Header, message: &[u8]) -> Held {
        let is_end = match header.kind {
            backend::PARSE_COMPLETE | backend::CLOSE_COMPLETE => return Held::Kept,
            backend::BIND_COMPLETE | backend::DATA_ROW => false,
            backend::PARAMETER_DESCRIPTION => {
                self.is_description = self.described_execution != Some(self.ends.len());
                false
            }
            backend::ROW_DESCRIPTION | backend::NO_DATA => std::mem::take(&mut self.is_description),
            backend::COMMAND_COMPLETE | backend::PORTAL_SUSPENDED => true,
            backend::ERROR_RESPONSE => {
                self.has_failed = true;
                return Held::Error;
            }
            backend::NOTICE_RESPONSE => return Held::Notice,
            backend::PARAMETER_STATUS if self.is_between_answers() => return Held::Setting,
            backend::READY_FOR_QUERY if self.is_between_answers() => return Held::Ready,
            _ => return Held::Unexpected,
        };
        if self.has_failed {
            // This message answers one of our commands that undo the failure.
            return Held::Kept;
        }
        if self.bytes.len() + header.length > MAX_HELD && !is_end {
            return Held::TooLong;
        }
        self.bytes.extend_from_slice(message);
        if is_end {
            self.ends.push(self.bytes.len());
        }
        Held::Kept
    }

    /// Takes messages from `input` up to the first one that is not part of an answer, and returns that message with its meaning.
    /// Returns `Held::Kept` if the input is used up first.
    pub(crate) fn read<'a>(
        &mut self,
        stream: &mut ResponseReader,
        input: &mut &'a [u8],
    ) -> (Held, Cow<'a, [u8]>) {
        self.bytes.reserve(input.len());
        loop {
            match stream.next(input, |header| header.length <= MAX_HELD) {
                Ok(Some(Piece::Message(header, message))) => {
                    stream.drop_message();
                    let held = self.push(header, &message);
                    if held != Held::Kept {
                        return (held, message);
                    }
                }
                Ok(Some(Piece::Part { .. })) => {}
                Ok(None) => return (Held::Kept, Cow::default()),
                Err(_) => return (Held::Unexpected, Cow::default()),
            }
        }
    }

    /// Returns the number of complete answers.
    pub(crate) fn count(&self) -> usize {
        self.ends.len()
    }

    /// Returns an answer. The one at `count` is incomplete, and later ones are empty.
    pub(crate) fn get(&self, index: usize) -> &[u8] {
        let end_of = |index: usize| self.ends.get(index).copied().unwrap_or(self.bytes.len());
        let start = index.checked_sub(1).map_or(0, end_of);
        self.bytes.get(start..end_of(index)).unwrap_or_default()
    }

    /// Drops the complete answers once the caller has used them. An incomplete answer stays, and gets the index 0.
    pub(crate) fn remove_complete(&mut self) {
        self.bytes.drain(..self.ends.last().copied().unwrap_or(0));
        self.ends.clear();
    }

    /// Creates an empty list in the memory of this buffer. See the field for `described_execution`.
    pub(super) fn reusing(mut buffer: Vec<u8>, described_execution: Option<usize>) -> HeldAnswers {
        buffer.clear();
        HeldAnswers { bytes: buffer, described_execution, ..HeldAnswers::default() }
    }

    /// Returns its memory for another use.
    pub(super) fn into_buffer(self) -> Vec<u8> {
        self.bytes
    }

    pub(super) fn memory(&self) -> usize {
        self.bytes.capacity()
    }

    /// True if no answer is partly received. After an error that is always so, because the failed answer will not be continued.
    fn is_between_answers(&self) -> bool {
        self.has_failed || self.ends.last().copied().unwrap_or(0) == self.bytes.len()
    }
}

/// A read whose answer is held back.
pub(crate) struct HeldRead {
    entry: Rc<RouteEntry>,
    /// The client's statement, unless the read is a simple query.
    prepared: Option<Rc<Prepared>>,
    form: Form,
    /// The kept statement that runs in its place, or `None` if the server has received the original text.
    substitute: Option<Substitute>,
}

impl HeldRead {
    #[inline(always)]
    pub(crate) fn new(
        entry: Rc<RouteEntry>,
        prepared: Option<Rc<Prepared>>,
        form: Form,
        substitute: Option<Substitute>,
    ) -> HeldRead {
        HeldRead { entry, prepared, form, substitute }
    }

    pub(crate) fn entry(&self) -> &RouteEntry {
        &self.entry
    }

    pub(crate) fn prepared(&self) -> Option<&Rc<Prepared>> {
        self.prepared.as_ref()
    }

    pub(super) fn form(&self) -> Form {
        self.form
    }

    /// True if the read runs in its automatically prepared form.
    pub(crate) fn has_substitute(&self) -> bool {
        self.substitute.is_some()
    }

    /// Returns the response that the client's own messages would have received, as two slices to send one after the other. The
    /// error is the reason why the answer cannot be used for that.
    pub(crate) fn response<'a>(&self, ctx: &Ctx<'_>, answer: &'a [u8]) -> Result<[&'a [u8]; 2], Unprepared> {
        // The LIMIT has cut off rows, and the original's plan might have kept other ones. That will probably happen again, so the
        // statement is no longer prepared.
        if self.substitute.is_some_and(|it| it.reaches_limit(answer)) {
            self.entry.preparation.borrow_mut().has_reached_limit = true;
            return Err(Unprepared::Limit);
        }
        self.form.response(ctx, self.prepared.as_deref(), answer).ok_or(Unprepared::Failed)
    }

    /// Returns the hash of its statement and parameter values, if it runs in the prepared form.
    pub(crate) fn values(&self) -> Option<u64> {
        self.substitute.map(Substitute::values)
    }

    /// Records how long the read has taken in a batch of this size, for the comparison of its prepared form with its original. The
    /// caller must have reported the answer to `stalls` before. `stalls` tracks delays of a whole server, for which a single
    /// statement is not to blame.
    pub(crate) fn note_time(&self, stalls: &mut Stalls, node: NodeId, wait: Wait, batch_size: u32) {
        if let Some(values) = self.values() {
            self.entry.preparation.borrow_mut().note_prepared(wait.share(), batch_size, values);
            stalls.note_prepared_read(node, wait, &self.entry);
        } else if self.form != Form::Named {
            // A statement that the client has prepared may have skipped planning, so its time is not that of the original.
            self.entry.preparation.borrow_mut().note_original(wait.share(), batch_size);
        }
    }

    /// Records that the answer to this read will not be used. If this read is to blame for that, `cause` has the reason and the
    /// time that was lost. `connection` is `None` if the connection has been closed.
    ///
    /// The kept statement is dropped if it has failed, or if the server may have skipped its Parse after an earlier error.
    pub(crate) fn give_up(&self, connection: Option<&mut ServerConn>, cause: Option<(Unprepared, Duration)>) {
        if let Some((reason, time)) = cause {
            self.entry.preparation.borrow_mut().note_failure(reason, time);
        }
        match (self.substitute, connection) {
            (Some(substitute), Some(connection)) if cause.is_some() => substitute.forget(connection),
            (Some(substitute), Some(connection)) => substitute.forget_if_new(connection),
            _ => {}
        }
    }
}

/// The messages in which the client has sent a read. They decide which replies it expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// A simple query.
    Simple,
    /// The Bind of a named statement, which runs as that statement on the server, too.
    Named,
    /// A Parse, and the execution of its statement.
    Parsed,
    /// The Bind of a statement from an earlier request, for which the server uses a new Parse or a kept statement. This is the
    /// unnamed statement as lib/pq uses it, or a named one that may not share a plan. `describes` is true if the client has sent a
    /// Describe for the portal.
    ParsedEarlier { describes: bool },
}

impl Form {
    /// Returns the response that the client's own messages would have received, in two parts. Returns `None` if the answer has
    /// other columns than the client expects.
    pub(super) fn response<'a>(
        self,
        ctx: &Ctx<'_>,
        prepared: Option<&Prepared>,
        answer: &'a [u8],
    ) -> Option<[&'a [u8]; 2]> {
        let bound = answer.strip_prefix(BIND_COMPLETE).unwrap_or(answer);
        match self {
            Form::Simple => Some([&[], bound]),
            Form::Named => Some([&[], answer]),
            Form::Parsed => Some([PARSE_COMPLETE, answer]),
            Form::ParsedEarlier { describes } => {
                // The statement was parsed again, and its tables may have changed since the client's Describe. So we always ask for
                // the columns and compare them. The client gets that description only if it has asked for it, too.
                let (header, columns) = frame::messages(bound)
                    .next()
                    .filter(|(it, _)| matches!(it.kind, backend::ROW_DESCRIPTION | backend::NO_DATA))?;
                has_known_columns(ctx, prepared?, header.kind, frame::body(columns))
                    .then_some([BIND_COMPLETE, if describes { bound } else { bound.get(header.length..)? }])
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_split_at_the_end_of_each_answer() {
        let row = b"T\0\0\0\x06\0\0D\0\0\0\x06\0\0C\0\0\0\x0dSELECT 1\0";
        let description = b"t\0\0\0\x06\0\0n\0\0\0\x04";
        let all =
            [&row[..], PARSE_COMPLETE, description, row, b"S\0\0\0\x08a\0b\0", b"Z\0\0\0\x05I"].concat();
        for cut in 0..all.len() {
            let mut stream = ResponseReader::default();
            let mut held = HeldAnswers::default();
            let mut answers = Vec::new();
            let mut others = Vec::new();
            for mut input in [&all[..cut], &all[cut..]] {
                while !input.is_empty() {
                    others.push(held.read(&mut stream, &mut input).0);
                    answers.extend((0..held.count()).map(|index| held.get(index).to_vec()));
                    held.remove_complete();
                }
            }
            others.retain(|it| *it != Held::Kept);
            assert_eq!(others, [Held::Setting, Held::Ready], "{cut}");
            assert_eq!(answers, [&row[..], description, row], "{cut}");
        }
    }

    #[test]
    fn other_messages_are_not_part_of_an_answer() {
        for (response, expected, left) in [
            (&b"2\0\0\0\x04E\0\0\0\x05\0"[..], Held::Error, 0),
            (b"2\0\0\0\x04N\0\0\0\x05\0n\0\0\0\x04", Held::Notice, 5),
            (b"2\0\0\0\x04E\0\0", Held::Kept, 0),
            (b"G\0\0\0\x04", Held::Unexpected, 0),
            (b"2\0\0\0\x04Z\0\0\0\x05I", Held::Unexpected, 0),
            (b"2\0\0\0\x04S\0\0\0\x08a\0b\0", Held::Unexpected, 0),
            (b"D\xff\xff\xff\xff", Held::Unexpected, 5),
            (b"D\0\x10\0\0", Held::TooLong, 0),
        ] {
            let mut rest = response;
            let mut held = HeldAnswers::default();
            assert_eq!(held.read(&mut ResponseReader::default(), &mut rest).0, expected, "{response:?}");
            assert_eq!((held.count(), rest.len()), (0, left), "{response:?}");
        }
    }
}
