//! Splits the output of a server into messages, wherever the network has cut it.

use std::borrow::Cow;

use super::frame::{self, FrameError, Header};

/// The position in the output of one server.
#[derive(Debug, Default)]
pub struct ResponseReader {
    /// Bytes that were taken from the input and not returned yet.
    partial: Vec<u8>,
    /// Bytes still to come of a streamed message.
    remaining: usize,
    /// The streamed message is forwarded to the client, not dropped.
    is_forwarded: bool,
}

/// What a reader returns.
#[derive(Debug)]
pub enum Piece<'a> {
    /// A whole message, or the start of a streamed one. Its bytes are owned if it began in earlier input.
    Message(Header, Cow<'a, [u8]>),
    /// A further part of a streamed message.
    Part { bytes: &'a [u8], is_forwarded: bool },
}

/// A complete message with its header.
type Whole<'a> = (Header, Cow<'a, [u8]>);

impl ResponseReader {
    /// Takes the next piece from `input`; `None`: all input is consumed. An incomplete message is kept if it
    /// `is_needed_whole`, and streamed otherwise.
    ///
    /// # Errors
    /// A message has an invalid length.
    #[inline(always)]
    pub fn next<'a>(
        &mut self,
        input: &mut &'a [u8],
        is_needed_whole: impl Fn(Header) -> bool,
    ) -> Result<Option<Piece<'a>>, FrameError> {
        if self.is_between_messages()
            && let Some(header) = frame::header(input)?
            && let Some(message) = input.split_off(..header.length)
        {
            return Ok(Some(Piece::Message(header, Cow::Borrowed(message))));
        }
        self.next_at_cut(input, &is_needed_whole)
    }

    #[cold]
    fn next_at_cut<'a>(
        &mut self,
        input: &mut &'a [u8],
        is_needed_whole: &dyn Fn(Header) -> bool,
    ) -> Result<Option<Piece<'a>>, FrameError> {
        if self.remaining > 0 {
            let bytes = take_up_to(input, self.remaining);
            self.remaining -= bytes.len();
            return Ok((!bytes.is_empty()).then_some(Piece::Part { bytes, is_forwarded: self.is_forwarded }));
        }
        let (header, bytes) = if self.partial.is_empty()
            && let Some(header) = frame::header(input)?.filter(|header| !is_needed_whole(*header))
        {
            (header, Cow::Borrowed(std::mem::take(input)))
        } else {
            self.fill(input, frame::HEADER_LENGTH);
            let Some(header) = frame::header(&self.partial)? else { return Ok(None) };
            if is_needed_whole(header) && !self.fill(input, header.length) {
                return Ok(None);
            }
            let behind = self.partial.split_off(header.length.min(self.partial.len()));
            (header, Cow::Owned(std::mem::replace(&mut self.partial, behind)))
        };
        self.remaining = header.length - bytes.len();
        self.is_forwarded = true;
        Ok(Some(Piece::Message(header, bytes)))
    }

    /// Keeps input until `length` bytes are there; returns whether they are.
    fn fill(&mut self, input: &mut &[u8], length: usize) -> bool {
        self.keep(take_up_to(input, length.saturating_sub(self.partial.len())));
        self.partial.len() >= length
    }

    /// Takes the next complete message from `input`; `None`: all input is consumed.
    ///
    /// # Errors
    /// A message has an invalid length, or is longer than `limit`.
    pub fn next_whole<'a>(
        &mut self,
        input: &mut &'a [u8],
        limit: usize,
    ) -> Result<Option<Whole<'a>>, FrameError> {
        match self.next(input, |header| header.length <= limit)? {
            Some(Piece::Message(header, bytes)) if header.length <= limit => Ok(Some((header, bytes))),
            Some(_) => Err(FrameError::TooLong),
            None => Ok(None),
        }
    }

    /// Keeps unread input behind a whole message. It is read before the next input.
    pub fn keep(&mut self, input: &[u8]) {
        self.partial.extend_from_slice(input);
    }

    /// Notes that the client does not get the last message, so its further parts are not forwarded.
    pub fn drop_message(&mut self) {
        self.is_forwarded = false;
    }

    /// True if no message has been received only in part.
    #[inline]
    pub fn is_between_messages(&self) -> bool {
        self.remaining == 0 && self.partial.is_empty()
    }

    /// Returns the bytes that it keeps.
    pub fn memory(&self) -> usize {
        self.partial.capacity()
    }

    /// True if the client has received only a part of a message.
    pub fn is_mid_message(&self) -> bool {
        self.remaining > 0 && self.is_forwarded
    }
}

fn take_up_to<'a>(input: &mut &'a [u8], length: usize) -> &'a [u8] {
    input.split_off(..length.min(input.len())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_may_be_cut_anywhere() {
        let sent = [&b"2\0\0\0\x04"[..], b"D\0\0\0\x08long", b"d\0\0\0\x08drop", b"Z\0\0\0\x05I"];
        let all = sent.concat();
        for (first, second) in
            (0..=all.len()).flat_map(|second| (0..=second).map(move |first| (first, second)))
        {
            let mut reader = ResponseReader::default();
            let mut forwarded = Vec::new();
            reader.keep(&sent[0].repeat(2));
            for mut input in [&all[..first], &all[first..second], &all[second..]] {
                while let Some(piece) = reader.next(&mut input, |header| header.kind == b'Z').unwrap() {
                    match piece {
                        Piece::Message(Header { kind: b'd', .. }, _) => reader.drop_message(),
                        Piece::Message(header, bytes) => {
                            assert!(header.kind == b'D' || bytes.len() == header.length);
                            forwarded.extend_from_slice(&bytes);
                        }
                        Piece::Part { bytes, is_forwarded } => {
                            if is_forwarded {
                                forwarded.extend(bytes.iter());
                            }
                        }
                    }
                }
                assert_eq!(reader.is_mid_message(), frame::complete_length(&forwarded) < forwarded.len());
            }
            assert_eq!(forwarded, [0, 0, 0, 1, 3].map(|at| sent[at]).concat(), "{first} {second}");
            assert!(reader.is_between_messages());
        }
        for (mut refused, error) in [
            (sent[1], FrameError::TooLong),
            (&sent[1][..5], FrameError::TooLong),
            (&b"d\0\0\0\x01"[..], FrameError::Length { kind: b'd', length: 1 }),
        ] {
            assert_eq!(ResponseReader::default().next_whole(&mut refused, 8).err(), Some(error));
        }
    }
}
