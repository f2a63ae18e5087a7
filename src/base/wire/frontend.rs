//! Messages sent by clients: parsers for the messages that sessions inspect, builders for messages to
//! servers. Names and texts are bytes, because a client's encoding need not be UTF-8.

use super::read::Reader;
use super::{CANCEL_REQUEST, ParseError, SSL_REQUEST, write};

// Write these as `frontend::QUERY` in patterns: a misspelled bare name would be a binding that matches every message.

/// Type byte of Query.
pub const QUERY: u8 = b'Q';
/// Type byte of FunctionCall.
pub const FUNCTION_CALL: u8 = b'F';
/// Type byte of Parse.
pub const PARSE: u8 = b'P';
/// Type byte of Bind.
pub const BIND: u8 = b'B';
/// Type byte of Describe.
pub const DESCRIBE: u8 = b'D';
/// Type byte of Execute.
pub const EXECUTE: u8 = b'E';
/// Type byte of Close.
pub const CLOSE: u8 = b'C';
/// Type byte of Flush.
pub const FLUSH: u8 = b'H';
/// Type byte of Sync.
pub const SYNC: u8 = b'S';
/// Type byte of Terminate.
pub const TERMINATE: u8 = b'X';
/// Type byte of CopyData.
pub const COPY_DATA: u8 = b'd';
/// Type byte of CopyDone.
pub const COPY_DONE: u8 = b'c';
/// Type byte of CopyFail.
pub const COPY_FAIL: u8 = b'f';
/// Type byte of PasswordMessage, and of the SASL and GSSAPI responses.
pub const PASSWORD: u8 = b'p';

/// Kind of the [`Target`] of a Describe or Close.
pub const STATEMENT: u8 = b'S';
/// The other kind of a [`Target`].
pub const PORTAL: u8 = b'P';

/// Maximum length of the two names at the start of a Bind. Without it, a client could make a session buffer
/// 1 GiB in search of a NUL.
const MAX_BIND_HEAD: usize = 64 * 1024;

/// A Parse message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parse<'a> {
    pub name: &'a [u8],
    pub text: &'a [u8],
    /// Parameter types as sent: a 16-bit count, then as many 32-bit OIDs.
    pub types_raw: &'a [u8],
}

/// Names at the start of a Bind message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BindHead<'a> {
    pub portal: &'a [u8],
    pub statement: &'a [u8],
}

/// Remaining contents of a Bind message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bind {
    /// Number of parameters.
    pub parameter_count: u16,
    /// Result formats: none, one for all columns, or one for each.
    pub formats: Vec<i16>,
}

/// Object of a Describe or Close message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target<'a> {
    /// `S` for a prepared statement, `P` for a portal.
    pub kind: u8,
    pub name: &'a [u8],
}

/// An Execute message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Execute<'a> {
    pub portal: &'a [u8],
    /// Zero or less: no limit.
    pub max_rows: i32,
}

/// A SASLInitialResponse message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SaslInitial<'a> {
    pub mechanism: &'a [u8],
    pub response: Option<&'a [u8]>,
}

/// Returns the text of a Query message, without its NUL.
///
/// # Errors
/// The message is malformed.
pub fn query(body: &[u8]) -> Result<&[u8], ParseError> {
    match body.split_last() {
        Some((0, text)) if memchr::memchr(0, text).is_none() => Ok(text),
        _ => single_string("Query", body),
    }
}

/// Parses a Parse message.
///
/// # Errors
/// The message is malformed.
pub fn parse(body: &[u8]) -> Result<Parse<'_>, ParseError> {
    let mut reader = Reader::new("Parse", body);
    let name = reader.string()?;
    let text = reader.string()?;
    let types_raw = reader.rest();
    let mut types = Reader::new("Parse", types_raw);
    let count = types.u16()?;
    types.take(usize::from(count) * 4)?;
    types.end()?;
    Ok(Parse { name, text, types_raw })
}

/// Returns the names of a Bind message from its body or a prefix of it; `None` if they are incomplete.
///
/// # Errors
/// The names are longer than `MAX_BIND_HEAD`.
pub fn bind_head(body: &[u8]) -> Result<Option<BindHead<'_>>, ParseError> {
    let mut reader = Reader::new("Bind", body.get(..MAX_BIND_HEAD).unwrap_or(body));
    match (reader.string(), reader.string()) {
        (Ok(portal), Ok(statement)) => Ok(Some(BindHead { portal, statement })),
        _ if body.len() < MAX_BIND_HEAD => Ok(None),
        _ => Err(reader.invalid("its names are too long")),
    }
}

/// Parses a Bind message except for its names.
///
/// # Errors
/// The message is malformed.
pub fn bind(body: &[u8]) -> Result<Bind, ParseError> {
    let mut reader = Reader::new("Bind", body);
    reader.string()?;
    reader.string()?;
    for _ in 0..reader.u16()? {
        reader.u16()?;
    }
    let values = reader.u16()?;
    for _ in 0..values {
        reader.value()?;
    }
    let count = reader.u16()?;
    let formats = (0..count).map(|_| reader.u16().map(u16::cast_signed)).collect::<Result<_, _>>()?;
    reader.end()?;
    Ok(Bind { parameter_count: values, formats })
}

/// Returns an integer parameter of a Bind message; `number` is counted from 1. `None` if there is no such one.
///
/// # Errors
/// The message is malformed.
pub fn bound_integer(body: &[u8], number: u16) -> Result<Option<i32>, ParseError> {
    Ok(bound_value(body, number)?
        .and_then(|(value, is_binary)| integer_of(value, is_binary)?.try_into().ok()))
}

/// Reads the value of a parameter as an integer of any size, since drivers choose the type by the value.
pub fn integer_of(value: &[u8], is_binary: bool) -> Option<i64> {
    if !is_binary {
        return std::str::from_utf8(value).ok()?.trim().parse().ok();
    }
    let sign = if value.first().is_some_and(|first| *first >= 0x80) { -1 } else { 0 };
    matches!(value.len(), 2 | 4 | 8)
        .then(|| value.iter().fold(sign, |number, byte| number << 8 | i64::from(*byte)))
}

/// Returns the parameter with this number, from 1, and whether it is binary. `None`: it is NULL or missing.
///
/// # Errors
/// The body of the Bind message is malformed.
pub fn bound_value(body: &[u8], number: u16) -> Result<Option<(&[u8], bool)>, ParseError> {
    let mut reader = Reader::new("Bind", body);
    reader.string()?;
    reader.string()?;
    let formats = (0..reader.u16()?).map(|_| reader.u16()).collect::<Result<Vec<u16>, _>>()?;
    for at in 1..=reader.u16()? {
        let value = reader.value()?;
        if at == number {
            let format = if formats.len() == 1 { formats.first() } else { formats.get(usize::from(at) - 1) };
            return Ok(value.map(|value| (value, format == Some(&1))));
        }
    }
    Ok(None)
}

/// Parses a Describe message.
///
/// # Errors
/// The message is malformed.
pub fn describe(body: &[u8]) -> Result<Target<'_>, ParseError> {
    target("Describe", body)
}

/// Parses a Close message.
///
/// # Errors
/// The message is malformed.
pub fn close(body: &[u8]) -> Result<Target<'_>, ParseError> {
    target("Close", body)
}

/// Parses an Execute message.
///
/// # Errors
/// The message is malformed.
pub fn execute(body: &[u8]) -> Result<Execute<'_>, ParseError> {
    let mut reader = Reader::new("Execute", body);
    let found = Execute { portal: reader.string()?, max_rows: reader.i32()? };
    reader.end()?;
    Ok(found)
}

/// Returns the text of a PasswordMessage: a password or an MD5 response.
///
/// # Errors
/// The message is malformed.
pub fn password(body: &[u8]) -> Result<&[u8], ParseError> {
    single_string("PasswordMessage", body)
}

/// Parses a SASLInitialResponse message.
///
/// # Errors
/// The message is malformed.
pub fn sasl_initial(body: &[u8]) -> Result<SaslInitial<'_>, ParseError> {
    let mut reader = Reader::new("SASLInitialResponse", body);
    let found = SaslInitial { mechanism: reader.string()?, response: reader.value()? };
    reader.end()?;
    Ok(found)
}

fn single_string<'a>(message: &'static str, body: &'a [u8]) -> Result<&'a [u8], ParseError> {
    let mut reader = Reader::new(message, body);
    let text = reader.string()?;
    reader.end()?;
    Ok(text)
}

fn target<'a>(message: &'static str, body: &'a [u8]) -> Result<Target<'a>, ParseError> {
    let mut reader = Reader::new(message, body);
    let kind = reader.u8()?;
    if !matches!(kind, STATEMENT | PORTAL) {
        return Err(reader.invalid("neither a statement nor a portal"));
    }
    let name = reader.string()?;
    reader.end()?;
    Ok(Target { kind, name })
}

/// Appends a startup packet; `options` includes user and database.
pub fn put_startup(out: &mut Vec<u8>, version: u32, options: &[(&str, &str)]) {
    write::packet(out, |out| {
        write::u32(out, version);
        // An empty name would end the list.
        for (name, value) in options.iter().filter(|(name, _)| !name.is_empty()) {
            write::string(out, name.as_bytes());
            write::string(out, value.as_bytes());
        }
        out.push(0);
    });
}

/// Appends a cancel request packet.
pub fn put_cancel(out: &mut Vec<u8>, pid: i32, key: &[u8]) {
    write::packet(out, |out| {
        write::u32(out, CANCEL_REQUEST);
        write::i32(out, pid);
        out.extend_from_slice(key);
    });
}

/// Appends an SSLRequest packet.
pub fn put_ssl_request(out: &mut Vec<u8>) {
    write::packet(out, |out| write::u32(out, SSL_REQUEST));
}

/// Appends a Query message.
pub fn put_query(out: &mut Vec<u8>, text: &[u8]) {
    write::frame(out, QUERY, |out| write::string(out, text));
}

/// Appends a Bind message without parameters; results are in text format.
pub fn put_bind(out: &mut Vec<u8>, portal: &[u8], statement: &[u8]) {
    write::frame(out, BIND, |out| {
        write::string(out, portal);
        write::string(out, statement);
        out.extend_from_slice(&[0; 6]);
    });
}

/// Appends a Bind message for the unnamed portal. `parameters`: all that follows the names.
pub fn put_bind_raw(out: &mut Vec<u8>, statement: &[u8], parameters: &[u8]) {
    write::frame(out, BIND, |out| {
        write::string(out, b"");
        write::string(out, statement);
        out.extend_from_slice(parameters);
    });
}

/// Appends `messages`, which begin with a Bind with these names, and lets that Bind refer to another statement.
///
/// The Bind may be incomplete behind its names. `length`: its whole length in bytes.
pub fn put_renamed_bind(
    out: &mut Vec<u8>,
    messages: &[u8],
    length: usize,
    names: &BindHead<'_>,
    statement: &[u8],
) {
    let behind_names = super::frame::HEADER_LENGTH + names.portal.len() + names.statement.len() + 2;
    let new_length = (length - 1 + statement.len() - names.statement.len()) as u32;
    out.reserve(messages.len() + statement.len());
    out.push(BIND);
    out.extend_from_slice(&new_length.to_be_bytes());
    out.extend_from_slice(names.portal);
    out.push(0);
    out.extend_from_slice(statement);
    out.push(0);
    out.extend_from_slice(messages.get(behind_names..).unwrap_or_default());
}

/// Writes the part of a Bind behind its names, with all values and results in text format.
pub struct TextParameters<'a>(&'a mut Vec<u8>);

impl<'a> TextParameters<'a> {
    /// Replaces the content of `out`. `count`: the number of values that follow.
    #[inline]
    pub fn new(out: &'a mut Vec<u8>, count: usize) -> Self {
        out.clear();
        write::count(out, 0);
        write::count(out, count);
        TextParameters(out)
    }

    /// Adds the next value.
    #[inline]
    pub fn push(&mut self, value: &str) {
        write::value(self.0, Some(value.as_bytes()));
    }

    /// Adds the formats of the result.
    #[inline]
    pub fn finish(self) {
        write::count(self.0, 0);
    }
}

/// Appends an Execute message without row limit.
pub fn put_execute(out: &mut Vec<u8>, portal: &[u8]) {
    put_execute_with_limit(out, portal, 0);
}

/// Appends an Execute message. A `row_limit` of 0 means none.
#[inline]
pub fn put_execute_with_limit(out: &mut Vec<u8>, portal: &[u8], row_limit: i32) {
    write::frame(out, EXECUTE, |out| {
        write::string(out, portal);
        out.extend_from_slice(&row_limit.to_be_bytes());
    });
}

/// Appends a Parse message; `types_raw` as in [`Parse::types_raw`], or empty for no types.
pub fn put_parse(out: &mut Vec<u8>, name: &[u8], text: &[u8], types_raw: &[u8]) {
    write::frame(out, PARSE, |out| {
        write::string(out, name);
        write::string(out, text);
        out.extend_from_slice(if types_raw.is_empty() { &[0, 0] } else { types_raw });
    });
}

/// Appends Close, Parse, Bind and Execute for a text without parameters. The statement and the portal stay open.
///
/// The Close removes an earlier statement of that name, which an error may have left.
pub fn put_named_execution(out: &mut Vec<u8>, portal: &[u8], statement: &[u8], text: &[u8]) {
    put_close(out, STATEMENT, statement);
    put_parse(out, statement, text, &[]);
    put_bind(out, portal, statement);
    put_execute(out, portal);
}

/// Appends a Describe message; `kind` is `S` or `P`.
pub fn put_describe(out: &mut Vec<u8>, kind: u8, name: &[u8]) {
    put_target(out, DESCRIBE, kind, name);
}

/// Appends a Close message; `kind` is `S` or `P`.
pub fn put_close(out: &mut Vec<u8>, kind: u8, name: &[u8]) {
    put_target(out, CLOSE, kind, name);
}

fn put_target(out: &mut Vec<u8>, message: u8, kind: u8, name: &[u8]) {
    write::frame(out, message, |out| {
        out.push(kind);
        write::string(out, name);
    });
}

/// Appends a Sync message.
pub fn put_sync(out: &mut Vec<u8>) {
    write::frame(out, SYNC, |_| ());
}

/// Appends a Flush message.
pub fn put_flush(out: &mut Vec<u8>) {
    write::frame(out, FLUSH, |_| ());
}

/// Appends a CopyFail message.
pub fn put_copy_fail(out: &mut Vec<u8>, reason: &str) {
    write::frame(out, COPY_FAIL, |out| write::string(out, reason.as_bytes()));
}

/// Appends a CopyData message, unless the data is empty.
pub fn put_copy_data(out: &mut Vec<u8>, data: &[u8]) {
    if !data.is_empty() {
        write::frame(out, COPY_DATA, |out| out.extend_from_slice(data));
    }
}

/// OIDs of the functions that create a large object.
const LO_CREAT: i32 = 957;
const LO_CREATE: i32 = 715;

/// Returns a FunctionCall message that creates a large object with the given OID; `None` if the message with
/// this body creates none, or has an OID.
pub fn function_call_with_oid(body: &[u8], oid: impl FnOnce() -> u32) -> Option<Vec<u8>> {
    let function = i32::from_be_bytes(*body.first_chunk()?);
    let (rest, result_format) = body.split_last_chunk::<2>()?;
    let argument = u32::from_be_bytes(*rest.last_chunk()?);
    if function != LO_CREAT && (function != LO_CREATE || argument != 0) {
        return None;
    }
    let mut out = Vec::new();
    write::frame(&mut out, FUNCTION_CALL, |out| {
        write::i32(out, LO_CREATE);
        // One argument in binary format, of 4 bytes.
        out.extend_from_slice(&[0, 1, 0, 1, 0, 1, 0, 0, 0, 4]);
        write::u32(out, oid());
        out.extend_from_slice(result_format);
    });
    Some(out)
}

/// Appends a Terminate message.
pub fn put_terminate(out: &mut Vec<u8>) {
    write::frame(out, TERMINATE, |_| ());
}

/// Appends a PasswordMessage.
pub fn put_password(out: &mut Vec<u8>, text: &[u8]) {
    write::frame(out, PASSWORD, |out| write::string(out, text));
}

/// Appends a SASLInitialResponse message.
pub fn put_sasl_initial(out: &mut Vec<u8>, mechanism: &str, response: &[u8]) {
    write::frame(out, PASSWORD, |out| {
        write::string(out, mechanism.as_bytes());
        write::value(out, Some(response));
    });
}

/// Appends a SASLResponse message. GSSResponse has the same format.
pub fn put_sasl_response(out: &mut Vec<u8>, data: &[u8]) {
    write::frame(out, PASSWORD, |out| out.extend_from_slice(data));
}

/// Returns the number of parameters in a Bind message; `values`: its body after the two names.
pub fn bound_parameter_count(values: &[u8]) -> Option<u16> {
    let formats = usize::from(u16::from_be_bytes(*values.first_chunk()?));
    Some(u16::from_be_bytes(*values.get(2 + 2 * formats..)?.first_chunk()?))
}
#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::frame::header;

    /// Returns type and body of a frame.
    fn split(frame: &[u8]) -> (u8, &[u8]) {
        let head = header(frame).unwrap().unwrap();
        assert_eq!(head.length, frame.len());
        (head.kind, &frame[5..])
    }

    fn build(put: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        let mut out = Vec::new();
        put(&mut out);
        out
    }

    #[test]
    fn empty_messages() {
        assert_eq!(split(&build(put_sync)), (b'S', &b""[..]));
        assert_eq!(split(&build(put_flush)), (b'H', &b""[..]));
        assert_eq!(split(&build(put_terminate)), (b'X', &b""[..]));
    }

    #[test]
    fn malformed() {
        assert_eq!(query(b"select 1"), Err(ParseError::Unterminated { message: "Query" }));
        assert_eq!(query(b"select 1\0x"), Err(ParseError::Trailing { message: "Query" }));
        assert_eq!(parse(b"\0\0\0\x01\0\0\0"), Err(ParseError::Short { message: "Parse" }));
        assert_eq!(close(b"Xa\0").map_err(|e| e.message()), Err("Close"));
        assert_eq!(execute(b"a\0\0\0\0"), Err(ParseError::Short { message: "Execute" }));
        assert_eq!(
            sasl_initial(b"SCRAM-SHA-256\0\xff\xff\xff\xfe").err(),
            Some(ParseError::Invalid { message: "SASLInitialResponse", problem: "negative length" })
        );
    }

    #[test]
    fn bind_head_requires_both_names() {
        let body = b"portal\0statement\0rest without end";
        for length in 0..17 {
            assert_eq!(bind_head(&body[..length]), Ok(None), "{length}");
        }
        for length in 17..body.len() {
            let want = BindHead { portal: b"portal", statement: b"statement" };
            assert_eq!(bind_head(&body[..length]), Ok(Some(want)));
        }
        assert_eq!(
            bind_head(&vec![b'x'; MAX_BIND_HEAD]),
            Err(ParseError::Invalid { message: "Bind", problem: "its names are too long" })
        );
    }

    #[test]
    fn inner_nul_cannot_forge_a_field() {
        assert_eq!(query(split(&build(|out| put_query(out, b"select 1\0; drop"))).1), Ok(&b"select 1"[..]));
    }

    proptest! {
            #[test]
            fn any_bytes_never_panic(body: Vec<u8>) {
                let _ = (query(&body), parse(&body), bind_head(&body), describe(&body), close(&body));
                let _ = (execute(&body), password(&body), sasl_initial(&body), header(&body));
            }

            #[test]
            fn round_trips(name in "[^\0]{0,20}", text in "[^\0]{0,80}", types: Vec<u32>, data: Vec<u8>) {
    let name = name.as_bytes();
    let text = text.as_bytes();
                let mut types_raw = (types.len() as u16).to_be_bytes().to_vec();
                types_raw.extend(types.iter().flat_map(|oid| oid.to_be_bytes()));

                let frame = build(|out| put_query(out, text));
                prop_assert_eq!((split(&frame).0, query(split(&frame).1)), (b'Q', Ok(text)));
                let frame = build(|out| put_parse(out, name, text, &types_raw));
                let want = Parse { name, text, types_raw: &types_raw };
                prop_assert_eq!((split(&frame).0, parse(split(&frame).1)), (b'P', Ok(want)));
                let frame = build(|out| put_describe(out, b'P', name));
                prop_assert_eq!((split(&frame).0, describe(split(&frame).1)), (b'D', Ok(Target { kind: b'P', name })));
                let frame = build(|out| put_close(out, b'S', name));
                prop_assert_eq!((split(&frame).0, close(split(&frame).1)), (b'C', Ok(Target { kind: b'S', name })));
                let frame = build(|out| put_password(out, text));
                prop_assert_eq!((split(&frame).0, password(split(&frame).1)), (b'p', Ok(text)));
                let frame = build(|out| put_sasl_initial(out, "SCRAM-SHA-256", &data));
                let want = SaslInitial { mechanism: b"SCRAM-SHA-256", response: Some(&data) };
                prop_assert_eq!(sasl_initial(split(&frame).1), Ok(want));
                let frame = build(|out| put_sasl_response(out, &data));
                prop_assert_eq!(split(&frame).1, &data[..]);
            }
        }

    #[test]
    fn integer_parameters_are_read_in_each_format() {
        let bind = |formats: &[u16], value: &[u8]| {
            let mut body = b"\0s\0".to_vec();
            body.extend((formats.len() as u16).to_be_bytes());
            formats.iter().for_each(|format| body.extend(format.to_be_bytes()));
            body.extend([0, 2, 0xff, 0xff, 0xff, 0xff]);
            body.extend((value.len() as u32).to_be_bytes());
            body.extend(value);
            body
        };
        for (formats, value, expected) in [
            (&[][..], &b"70000"[..], Some(70_000)),
            (&[1], &[0, 1, 0, 0], Some(65_536)),
            (&[0, 1], &[1, 0], Some(256)),
            (&[1], &[0, 0, 0, 0, 0, 0, 0, 7], Some(7)),
            (&[1], &[0xff, 0xff, 0xff, 0xfe], Some(-2)),
            (&[1, 0], b"9", Some(9)),
            (&[1], b"123", None),
        ] {
            assert_eq!(bound_integer(&bind(formats, value), 2), Ok(expected), "{formats:?} {value:?}");
        }
        assert_eq!(bound_integer(&bind(&[], b"1"), 3), Ok(None));
        assert_eq!(bound_integer(b"\0s\0", 1), Err(ParseError::Short { message: "Bind" }));
    }
}
