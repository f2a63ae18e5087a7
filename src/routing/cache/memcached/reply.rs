//! Parser for replies in memcached's text protocol.

/// Maximum length of a line: names have at most 250 bytes, and error texts are short.
const MAX_LINE: usize = 512;

const NEW_LINE: &[u8] = b"\r\n";

/// Terminator after the bytes of a value.
const VALUE_END: &[u8] = b"\r\nEND\r\n";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply<'a> {
    /// Reply to `get` with the requested value.
    Value { name: &'a [u8], bytes: &'a [u8] },
    /// Reply to `get` without a value.
    NotFound,
    /// The value was stored.
    Stored,
    /// The server could not execute the request, for this reason.
    Rejected(&'a [u8]),
    /// Reply to `version`.
    Version,
}

impl<'a> Reply<'a> {
    /// Returns the first reply and its length; `None` if it is incomplete.
    ///
    /// # Errors
    /// The bytes are not a known reply, or the value has more than `most` bytes.
    pub(super) fn read(bytes: &'a [u8], max_value_size: usize) -> Result<Option<(Reply<'a>, usize)>, String> {
        let begin = bytes.get(..MAX_LINE).unwrap_or(bytes);
        let Some(end) = begin.windows(NEW_LINE.len()).position(|two| two == NEW_LINE) else {
            return if begin.len() < MAX_LINE { Ok(None) } else { Err(invalid_reply(begin)) };
        };
        let (line, rest) = bytes.split_at(end);
        let rest = rest.get(NEW_LINE.len()..).unwrap_or_default();
        let reply = match line {
            b"END" => Reply::NotFound,
            b"STORED" => Reply::Stored,
            b"NOT_STORED" => Reply::Rejected(line),
            _ if line.starts_with(b"SERVER_ERROR") => Reply::Rejected(line),
            _ if line.starts_with(b"VERSION ") => Reply::Version,
            _ => {
                let (name, length) = parse_value_line(line)
                    .filter(|(_, length)| *length <= max_value_size)
                    .ok_or(invalid_reply(line))?;
                let Some((value, after_value)) = rest.split_at_checked(length) else { return Ok(None) };
                let Some(terminator) = after_value.get(..VALUE_END.len()) else { return Ok(None) };
                if terminator != VALUE_END {
                    return Err(invalid_reply(terminator));
                }
                let length_with_value = end + NEW_LINE.len() + length + VALUE_END.len();
                return Ok(Some((Reply::Value { name, bytes: value }, length_with_value)));
            }
        };
        Ok(Some((reply, end + NEW_LINE.len())))
    }
}

/// Parses name and length of `VALUE name flags length`.
fn parse_value_line(line: &[u8]) -> Option<(&[u8], usize)> {
    let mut words = line.split(|byte| *byte == b' ');
    let word = words.next()?;
    let name = words.next()?;
    let _flags = words.next()?;
    let length = words.next()?;
    let length = std::str::from_utf8(length).ok()?.parse().ok()?;
    (word == b"VALUE" && words.next().is_none()).then_some((name, length))
}

/// Formats an invalid reply for the log, shortened and escaped.
fn invalid_reply(bytes: &[u8]) -> String {
    let begin = bytes.get(..60).unwrap_or(bytes);
    format!("invalid reply \"{}\"", begin.escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<Option<(Reply<'_>, usize)>, String> {
        Reply::read(bytes, 10)
    }

    #[test]
    fn complete_replies_are_parsed() {
        let value = Reply::Value { name: b"n", bytes: b"a\r\nEND\r\n" };
        let refused = Reply::Rejected(b"SERVER_ERROR out of memory storing object");
        for (text, reply) in [
            (&b"END\r\n"[..], Reply::NotFound),
            (b"STORED\r\n", Reply::Stored),
            (b"NOT_STORED\r\n", Reply::Rejected(b"NOT_STORED")),
            (b"SERVER_ERROR out of memory storing object\r\n", refused),
            (b"VERSION 1.6.18\r\n", Reply::Version),
            (b"VALUE n 0 8\r\na\r\nEND\r\n\r\nEND\r\n", value),
            (b"VALUE n 0 0\r\n\r\nEND\r\n", Reply::Value { name: b"n", bytes: b"" }),
        ] {
            for end in 0..text.len() {
                assert_eq!(read(&text[..end]), Ok(None), "{}", text[..end].escape_ascii());
            }
            assert_eq!(read(&[text, b"more"].concat()), Ok(Some((reply, text.len()))));
        }
    }

    #[test]
    fn invalid_replies_are_errors() {
        for text in [
            &b"ERROR\r\n"[..],
            b"CLIENT_ERROR bad command line format\r\n",
            b"\r\n",
            b"HTTP/1.1 400 Bad Request\r\n",
            b"VALUE n 0 11\r\n",
            b"VALUE n 0 -1\r\n",
            b"VALUE n 0 99999999999999999999\r\n",
            b"VALUE n 0\r\n",
            b"VALUE n 0 1 2 3\r\n",
            b"VALUE n 0 1\r\naaEND\r\nEND\r\n",
            &[b'a'; MAX_LINE],
        ] {
            let error = read(text).unwrap_err();
            assert!(error.len() < 300 && !error.contains(['\r', '\n']), "{error}");
        }
        assert_eq!(read(&[b'a'; MAX_LINE - 1]), Ok(None));
    }
}
