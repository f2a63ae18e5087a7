//! A cursor over the body of one message. Each method takes from the front or returns an error.

use super::ParseError;

/// Cursor; `message` is the name of the message, for errors.
pub(super) struct Reader<'a> {
    rest: &'a [u8],
    message: &'static str,
}

impl<'a> Reader<'a> {
    pub(super) fn new(message: &'static str, body: &'a [u8]) -> Self {
        Self { rest: body, message }
    }

    pub(super) fn take(&mut self, count: usize) -> Result<&'a [u8], ParseError> {
        let (taken, rest) = self.rest.split_at_checked(count).ok_or(self.short())?;
        self.rest = rest;
        Ok(taken)
    }

    fn chunk<const N: usize>(&mut self) -> Result<[u8; N], ParseError> {
        let (taken, rest) = self.rest.split_first_chunk::<N>().ok_or(self.short())?;
        self.rest = rest;
        Ok(*taken)
    }

    pub(super) fn u8(&mut self) -> Result<u8, ParseError> {
        self.chunk().map(|[byte]| byte)
    }

    pub(super) fn u16(&mut self) -> Result<u16, ParseError> {
        self.chunk().map(u16::from_be_bytes)
    }

    pub(super) fn u32(&mut self) -> Result<u32, ParseError> {
        self.chunk().map(u32::from_be_bytes)
    }

    pub(super) fn i32(&mut self) -> Result<i32, ParseError> {
        self.chunk().map(i32::from_be_bytes)
    }

    pub(super) fn salt(&mut self) -> Result<[u8; 4], ParseError> {
        self.chunk()
    }

    /// Takes the string up to the next NUL, and skips the NUL.
    pub(super) fn string(&mut self) -> Result<&'a [u8], ParseError> {
        let unterminated = ParseError::Unterminated { message: self.message };
        // Most names are empty.
        let is_empty = self.rest.first() == Some(&0);
        let end = if is_empty { 0 } else { memchr::memchr(0, self.rest).ok_or(unterminated)? };
        let (text, rest) = self.rest.split_at(end);
        self.rest = rest.get(1..).unwrap_or_default();
        Ok(text)
    }

    /// Takes a length word and as many bytes; `None` if the length is -1.
    pub(super) fn value(&mut self) -> Result<Option<&'a [u8]>, ParseError> {
        match self.i32()? {
            -1 => Ok(None),
            length => match usize::try_from(length) {
                Ok(length) => self.take(length).map(Some),
                Err(_) => Err(self.invalid("negative length")),
            },
        }
    }

    /// Takes everything that is left.
    pub(super) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    /// Returns an error unless the whole message was read.
    pub(super) fn end(&self) -> Result<(), ParseError> {
        if self.rest.is_empty() { Ok(()) } else { Err(ParseError::Trailing { message: self.message }) }
    }

    pub(super) fn invalid(&self, problem: &'static str) -> ParseError {
        ParseError::Invalid { message: self.message, problem }
    }

    fn short(&self) -> ParseError {
        ParseError::Short { message: self.message }
    }
}
