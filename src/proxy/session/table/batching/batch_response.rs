//! Splits the response to a batch into the answers of its members.

use std::borrow::Cow;

use crate::base::wire::{Piece, ResponseReader, frame};

/// What follows the complete answers.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum End {
    /// A read has failed; the server skips all others.
    Error,
    /// A notice, which may concern any read: the server parses all texts of a simple query before it runs the first one.
    Notice,
    /// The response is complete.
    Ready,
    /// More bytes are needed.
    Incomplete,
    /// Nothing that a read returns.
    Unexpected,
}

/// The position in the response to a batch.
#[derive(Default)]
pub(super) struct Response {
    reader: ResponseReader,
    /// The part of the next answer that came with earlier input.
    earlier: Vec<u8>,
    settings: Vec<u8>,
}

impl Response {
    /// Drops the incomplete answer if it is longer than this; returns whether it is.
    pub(super) fn drop_answer_above(&mut self, length: usize) -> bool {
        let is_long = self.earlier.len() > length;
        if is_long {
            self.earlier.clear();
        }
        is_long
    }

    /// Returns the ParameterStatus messages since the last call.
    pub(super) fn take_settings(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.settings)
    }

    /// Takes the complete answers from `input`, and an error or notice behind them. Messages between answers that
    /// concern the connection are dropped.
    pub(super) fn split<'a>(&mut self, input: &mut &'a [u8]) -> (Vec<Cow<'a, [u8]>>, End) {
        let (mut answers, mut start) = (Vec::new(), *input);
        let end = loop {
            let header = match self.reader.next(input, |header| header.kind != b'D') {
                Ok(Some(Piece::Message(header, _)))
                    if !matches!(header.kind, b'1' | b'2' | b'n' | b'T' | b'D') =>
                {
                    header
                }
                Ok(Some(_)) => continue,
                Ok(None) => {
                    self.earlier.extend_from_slice(start);
                    break End::Incomplete;
                }
                Err(_) => break End::Unexpected,
            };
            let mut answer = Cow::Borrowed(frame::before(start, input));
            if !self.earlier.is_empty() {
                self.earlier.extend_from_slice(&answer);
                answer = Cow::Owned(std::mem::take(&mut self.earlier));
            }
            start = input;
            match header.kind {
                b'C' | b's' => answers.push(answer),
                b'E' => break End::Error,
                b'N' => break End::Notice,
                b'Z' if answer.len() == header.length => break End::Ready,
                // A new configuration of the server, as on an idle connection.
                b'S' if answer.len() == header.length => self.settings.extend_from_slice(&answer),
                b'3' if answer.len() == header.length => {}
                _ => break End::Unexpected,
            }
        };
        (answers, end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_split_at_the_end_of_each_answer() {
        let row = b"T\0\0\0\x06\0\0D\0\0\0\x06\0\0C\0\0\0\x0dSELECT 1\0";
        let setting = b"S\0\0\0\x08a\0b\0";
        let ready = b"Z\0\0\0\x05I";
        let all = [&row[..], row, setting, ready].concat();
        for cut in 0..all.len() {
            let mut response = Response::default();
            let (first, pause) = response.split(&mut &all[..cut]);
            let (second, end) = response.split(&mut &all[cut..]);
            assert_eq!((pause, end), (End::Incomplete, End::Ready), "{cut}");
            assert_eq!([first, second].concat(), [&row[..], row], "{cut}");
        }
    }

    #[test]
    fn other_messages_are_not_part_of_an_answer() {
        for (response, expected, left) in [
            (&b"2\0\0\0\x04E\0\0\0\x05\0"[..], End::Error, 0),
            (b"2\0\0\0\x04N\0\0\0\x05\0n\0\0\0\x04", End::Notice, 5),
            (b"2\0\0\0\x04E\0\0", End::Incomplete, 0),
            (b"G\0\0\0\x04", End::Unexpected, 0),
            (b"2\0\0\0\x04Z\0\0\0\x05I", End::Unexpected, 0),
            (b"2\0\0\0\x04S\0\0\0\x08a\0b\0", End::Unexpected, 0),
            (b"D\xff\xff\xff\xff", End::Unexpected, 5),
        ] {
            let mut rest = response;
            assert_eq!(Response::default().split(&mut rest), (Vec::new(), expected), "{response:?}");
            assert_eq!(rest.len(), left, "{response:?}");
        }
    }
}
