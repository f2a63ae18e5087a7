//! Recognizes extended-protocol requests for exactly one result.

use crate::wire::ParseError;
use crate::wire::frame::{self, Header};
use crate::wire::frontend::{self, Parse};

/// `[Parse] Bind [Describe] Execute Sync` for one portal. It has no row limit, unless stated otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SingleExecution<'a> {
    /// The whole Parse message. Only its statement name was checked.
    pub parse: Option<&'a [u8]>,
    /// Portal name and the statement that is bound to it.
    pub portal: &'a [u8],
    pub statement: &'a [u8],
    /// Body of the Bind message.
    pub bind: &'a [u8],
    /// The sync group contains a Describe of the portal.
    pub describes: bool,
    /// A Describe of the statement precedes the Bind. True only for `read_described`.
    pub describes_statement: bool,
    /// Of the Execute; 0 means none.
    pub row_limit: i32,
    /// False only for `read_with_optional_sync`, if no Sync follows the Execute.
    pub has_sync: bool,
    /// Total length of the messages in bytes.
    pub length: usize,
}

impl<'a> SingleExecution<'a> {
    /// Reads a complete sync group at the start of `bytes`; `None` for anything else.
    #[inline(always)]
    pub fn read(bytes: &'a [u8]) -> Option<SingleExecution<'a>> {
        SingleExecution::read_to_execute(bytes, false)?.with_sync(bytes)
    }

    /// As `read`, but the unnamed portal may have a row limit. asyncpg fetches single rows in this way.
    #[inline(always)]
    pub fn read_with_row_limit(bytes: &'a [u8]) -> Option<SingleExecution<'a>> {
        SingleExecution::read_to_execute(bytes, true)?.with_sync(bytes)
    }

    #[inline(always)]
    fn with_sync(self, bytes: &[u8]) -> Option<SingleExecution<'a>> {
        let mut rest = bytes.get(self.length..)?;
        let (kind, body) = next(&mut rest)?;
        (kind == frontend::SYNC && body.is_empty()).then(|| SingleExecution {
            has_sync: true,
            length: bytes.len() - rest.len(),
            ..self
        })
    }

    /// As `read_with_row_limit`, but any other message may follow the Execute, or none.
    #[inline(always)]
    pub fn read_with_optional_sync(bytes: &'a [u8]) -> Option<SingleExecution<'a>> {
        let execution = SingleExecution::read_to_execute(bytes, true)?;
        Some(execution.with_sync(bytes).unwrap_or(execution))
    }

    /// Reads `Parse Describe Bind Execute Sync` without any name, as postgres.js sends it. It may have a row limit.
    pub fn read_described(bytes: &'a [u8]) -> Option<SingleExecution<'a>> {
        const DESCRIBE_UNNAMED: &[u8] = b"D\0\0\0\x06S\0";
        let mut rest = bytes;
        let (kind, body) = next(&mut rest)?;
        if kind != frontend::PARSE || body.first() != Some(&0) {
            return None;
        }
        let parse = frame::before(bytes, rest);
        let bound = SingleExecution::read_with_row_limit(rest.strip_prefix(DESCRIBE_UNNAMED)?)?;
        if bound.parse.is_some() || bound.describes || !bound.statement.is_empty() || !bound.portal.is_empty()
        {
            return None;
        }
        let length = parse.len() + DESCRIBE_UNNAMED.len() + bound.length;
        Some(SingleExecution { parse: Some(parse), describes_statement: true, length, ..bound })
    }

    /// Returns the length of the messages up to the end of the Execute.
    pub fn length_without_sync(&self) -> usize {
        if self.has_sync { self.length - frame::HEADER_LENGTH } else { self.length }
    }

    #[inline(always)]
    fn read_to_execute(bytes: &'a [u8], allows_row_limit: bool) -> Option<SingleExecution<'a>> {
        let mut rest = bytes;
        let (mut kind, mut body) = next(&mut rest)?;
        let mut parse = None;
        if kind == frontend::PARSE {
            parse = Some((body, bytes.get(..bytes.len() - rest.len())?));
            (kind, body) = next(&mut rest)?;
        }
        if kind != frontend::BIND {
            return None;
        }
        let frontend::BindHead { portal, statement } = frontend::bind_head(body).ok().flatten()?;
        if parse.is_some_and(|(body, _)| after_name(body, statement).is_none()) {
            return None;
        }
        let bind = body;
        (kind, body) = next(&mut rest)?;
        let describes = kind == frontend::DESCRIBE;
        if describes {
            let name = body.strip_prefix(b"P")?;
            if !after_name(name, portal)?.is_empty() {
                return None;
            }
            (kind, body) = next(&mut rest)?;
        }
        let row_limit = i32::from_be_bytes(after_name(body, portal)?.try_into().ok()?);
        if kind != frontend::EXECUTE || (row_limit > 0 && !(allows_row_limit && portal.is_empty())) {
            return None;
        }
        let parse = parse.map(|(_, whole)| whole);
        let length = bytes.len() - rest.len();
        Some(SingleExecution {
            parse,
            portal,
            statement,
            bind,
            describes,
            describes_statement: false,
            row_limit,
            has_sync: false,
            length,
        })
    }

    /// Parses the Parse message, if there is one.
    ///
    /// # Errors
    /// The message is malformed.
    pub fn parsed(&self) -> Result<Option<Parse<'a>>, ParseError> {
        let body = |whole: &'a [u8]| frame::body(whole);
        self.parse.map(|whole| frontend::parse(body(whole))).transpose()
    }

    /// Returns the Bind message after its names: parameter formats, values, result formats.
    pub fn bind_parameters(&self) -> &'a [u8] {
        self.bind.get(self.portal.len() + self.statement.len() + 2..).unwrap_or_default()
    }
}

/// Returns what follows this name and its NUL at the start of `body`; `None` if there is another name.
#[inline]
fn after_name<'a>(body: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    // Most names are empty, and need no call of memcmp.
    let rest = if name.is_empty() { body } else { body.strip_prefix(name)? };
    rest.strip_prefix(&[0])
}

/// Takes the next message, if it is complete.
#[inline(always)]
fn next<'a>(rest: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let Header { kind, length } = frame::header(rest).ok().flatten()?;
    let (whole, behind) = rest.split_at_checked(length)?;
    *rest = behind;
    Some((kind, whole.get(frame::HEADER_LENGTH..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    type Put = fn(&mut Vec<u8>);
    const PARSE: Put = |out| frontend::put_parse(out, b"s", b"SELECT 1", &[]);
    const BIND: Put = |out| frontend::put_bind(out, b"", b"s");
    const DESCRIBE: Put = |out| frontend::put_describe(out, b'P', b"");
    const EXECUTE: Put = |out| frontend::put_execute(out, b"");
    const SYNC: Put = frontend::put_sync;

    fn bytes(messages: &[Put]) -> Vec<u8> {
        let mut out = Vec::new();
        messages.iter().for_each(|put| put(&mut out));
        out
    }

    #[test]
    fn four_message_sequences_request_one_result() {
        let ways: [(&[Put], (bool, bool)); 4] = [
            (&[PARSE, BIND, DESCRIBE, EXECUTE, SYNC], (true, true)),
            (&[PARSE, BIND, EXECUTE, SYNC], (true, false)),
            (&[BIND, DESCRIBE, EXECUTE, SYNC], (false, true)),
            (&[BIND, EXECUTE, SYNC], (false, false)),
        ];
        for (way, with) in ways {
            let mut bytes = bytes(way);
            let whole = bytes.len();
            assert!(
                (0..whole).all(|end| SingleExecution::read(&bytes[..end]).is_none()),
                "incomplete messages"
            );
            bytes.extend_from_slice(b"more");
            let execution = SingleExecution::read(&bytes).unwrap();
            assert_eq!(
                (execution.length, execution.statement, execution.bind_parameters()),
                (whole, &b"s"[..], &[0; 6][..])
            );
            assert_eq!((execution.parse.is_some(), execution.describes), with);
        }
    }

    #[test]
    fn other_message_sequences_are_rejected() {
        let other: [&[Put]; 8] = [
            &[SYNC],
            &[PARSE, SYNC],
            &[BIND, SYNC],
            &[BIND, EXECUTE, EXECUTE, SYNC],
            &[BIND, EXECUTE, |out| frontend::put_flush(out)],
            &[BIND, |out| frontend::put_execute(out, b"other"), SYNC],
            &[BIND, |out| frontend::put_describe(out, b'S', b"s"), EXECUTE, SYNC],
            &[|out| frontend::put_parse(out, b"", b"SELECT 1", &[]), BIND, EXECUTE, SYNC],
        ];
        for messages in other {
            assert_eq!(SingleExecution::read(&bytes(messages)), None);
        }
        let mut limited = bytes(&[BIND, EXECUTE]);
        let last = limited.len() - 1;
        limited[last] = 5;
        SYNC(&mut limited);
        assert_eq!(SingleExecution::read(&limited), None);
    }
}
