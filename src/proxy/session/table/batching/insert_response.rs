//! Keeps the response to an insert batch until its transaction has ended.
//!
//! In the extended protocol a Close message follows each statement. So its answer tells to which one a notice belongs.

use crate::base::wire::backend::{self, TxStatus};
use crate::base::wire::frame::{self, FrameError};
use crate::base::wire::{Piece, ResponseReader};
use crate::proxy::session::balanced::BEGIN_INSERTS;

/// Maximum length of all answers together. Above it the batch is rolled back.
const MAX_LENGTH: usize = 1 << 20;

/// The response so far.
#[derive(Default)]
pub(super) struct InsertResponse {
    reader: ResponseReader,
    /// The statements are those of one simple query.
    is_simple: bool,
    /// The messages for clients.
    kept: Vec<u8>,
    /// Ends in `kept` of the answers to `BEGIN_INSERTS` and to each insert. Notices of the commit follow.
    ends: Vec<usize>,
    is_too_long: bool,
    is_committed: bool,
    /// An error has reported that the transaction is rolled back. Others may also follow a commit.
    is_rejected: bool,
}

impl InsertResponse {
    pub(super) fn new(is_simple: bool) -> InsertResponse {
        InsertResponse { is_simple, ..InsertResponse::default() }
    }

    /// Consumes `input` up to the next ReadyForQuery, and returns its status.
    pub(super) fn read(&mut self, input: &mut &[u8]) -> Result<Option<TxStatus>, FrameError> {
        while let Some(piece) = self.reader.next(input, |header| header.length <= MAX_LENGTH)? {
            let Piece::Message(header, message) = piece else { continue };
            let body = frame::body(&message);
            match header.kind {
                b'Z' => {
                    if !self.is_committed {
                        // Log messages about the whole query concern no single client.
                        self.kept.truncate(self.ends.last().copied().unwrap_or(0));
                    }
                    return Ok(Some(backend::ready(body).unwrap_or(TxStatus::Failed)));
                }
                b'3' if !self.is_too_long => self.ends.push(self.kept.len()),
                b'C' if body == b"COMMIT\0" => self.is_committed = true,
                b'E' => {
                    let class = backend::error(body).ok().and_then(|error| error.code.get(..2));
                    self.is_rejected = matches!(class, Some(b"23" | b"40"));
                }
                // A new configuration of the server, as on an idle connection.
                b'S' => {}
                _ if self.is_too_long || self.kept.len() + header.length > MAX_LENGTH => {
                    self.is_too_long = true
                }
                kind => {
                    self.kept.extend_from_slice(&message);
                    if kind == b'C' && self.is_simple {
                        self.ends.push(self.kept.len());
                    }
                }
            }
        }
        Ok(None)
    }

    /// Returns the number of completed inserts.
    pub(super) fn answered(&self) -> usize {
        self.ends.len().saturating_sub(BEGIN_INSERTS.len())
    }

    /// True if the server has confirmed the COMMIT.
    pub(super) fn is_committed(&self) -> bool {
        self.is_committed
    }

    /// True if the server has reported that it has rolled back instead.
    pub(super) fn is_rejected(&self) -> bool {
        self.is_rejected
    }

    /// Appends the answer to an insert, and the notices of the commit.
    pub(super) fn put_answer(&self, index: usize, out: &mut Vec<u8>) {
        if let (Some(&[start, end]), Some(last)) =
            (self.ends.windows(2).nth(BEGIN_INSERTS.len() - 1 + index), self.ends.last())
        {
            out.extend_from_slice(self.kept.get(start..end).unwrap_or_default());
            out.extend_from_slice(self.kept.get(*last..).unwrap_or_default());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_stay_with_their_statement_wherever_the_input_is_cut() {
        let (bound, done, closed) = (&b"2\0\0\0\x04"[..], &b"C\0\0\0\x06I\0"[..], &b"3\0\0\0\x04"[..]);
        let (own, common) = (&b"N\0\0\0\x06a\0"[..], &b"N\0\0\0\x06b\0"[..]);
        let inserts = [
            done,
            closed,
            done,
            closed,
            done,
            closed,
            bound,
            done,
            own,
            closed,
            bound,
            done,
            closed,
            b"Z\0\0\0\x05T",
        ]
        .concat();
        let commit = [common, b"C\0\0\0\x0bCOMMIT\0Z\0\0\0\x05I"].concat();
        for cut in 0..inserts.len() {
            let mut response = InsertResponse::default();
            assert_eq!(response.read(&mut &inserts[..cut]), Ok(None));
            assert_eq!(response.read(&mut &inserts[cut..]), Ok(Some(TxStatus::InTransaction)));
            assert_eq!((response.answered(), response.is_committed()), (2, false));
            assert_eq!(response.read(&mut &commit[..]), Ok(Some(TxStatus::Idle)));
            let mut out = Vec::new();
            response.put_answer(0, &mut out);
            response.put_answer(1, &mut out);
            assert_eq!(out, [bound, done, own, common, bound, done, common].concat());
            assert!(response.is_committed());
        }
    }
}
