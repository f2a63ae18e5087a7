//! Messages sent by servers: parsers for the responses that sessions inspect, builders for responses of
//! pgbalancer itself. Texts are bytes, because they are in the client's encoding.

use std::fmt;

use super::error_origin::Origin;
use super::read::Reader;
use super::{ParseError, frame, write};

// Types of messages, from "Message Formats" in PostgreSQL's manual.
pub const AUTHENTICATION: u8 = b'R';
pub const BACKEND_KEY_DATA: u8 = b'K';
pub const BIND_COMPLETE: u8 = b'2';
pub const CLOSE_COMPLETE: u8 = b'3';
pub const COMMAND_COMPLETE: u8 = b'C';
pub const COPY_BOTH_RESPONSE: u8 = b'W';
pub const COPY_DATA: u8 = b'd';
pub const COPY_DONE: u8 = b'c';
pub const COPY_IN_RESPONSE: u8 = b'G';
pub const COPY_OUT_RESPONSE: u8 = b'H';
pub const DATA_ROW: u8 = b'D';
pub const EMPTY_QUERY_RESPONSE: u8 = b'I';
pub const ERROR_RESPONSE: u8 = b'E';
pub const FUNCTION_CALL_RESPONSE: u8 = b'V';
pub const NEGOTIATE_PROTOCOL_VERSION: u8 = b'v';
pub const NO_DATA: u8 = b'n';
pub const NOTICE_RESPONSE: u8 = b'N';
pub const NOTIFICATION_RESPONSE: u8 = b'A';
pub const PARAMETER_DESCRIPTION: u8 = b't';
pub const PARAMETER_STATUS: u8 = b'S';
pub const PARSE_COMPLETE: u8 = b'1';
pub const PORTAL_SUSPENDED: u8 = b's';
pub const READY_FOR_QUERY: u8 = b'Z';
pub const ROW_DESCRIPTION: u8 = b'T';

/// Transaction status in ReadyForQuery.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum TxStatus {
    #[default]
    Idle,
    InTransaction,
    /// In a failed transaction, which accepts only commands that end it.
    Failed,
}

impl TxStatus {
    /// Returns the byte used in ReadyForQuery.
    pub fn byte(self) -> u8 {
        match self {
            Self::Idle => b'I',
            Self::InTransaction => b'T',
            Self::Failed => b'E',
        }
    }
}

/// An Authentication message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Authentication<'a> {
    Ok,
    CleartextPassword,
    Md5 {
        salt: [u8; 4],
    },
    Gss,
    GssContinue(&'a [u8]),
    /// Names of the mechanisms offered.
    Sasl(Vec<String>),
    SaslContinue(&'a [u8]),
    SaslFinal(&'a [u8]),
    /// Code of an unsupported method, such as SSPI.
    Unsupported(i32),
}

/// Fields of an ErrorResponse or NoticeResponse; empty if a required one is missing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ErrorFields<'a> {
    /// `S`: translated to `lc_messages`.
    pub severity: &'a [u8],
    /// `V`: never translated; sent by PostgreSQL 9.6 and later.
    pub severity_nonlocalized: Option<&'a [u8]>,
    pub code: &'a [u8],
    pub message: &'a [u8],
    pub detail: Option<&'a [u8]>,
    pub hint: Option<&'a [u8]>,
    /// `P`: where in the query string the error is.
    pub position: Option<&'a [u8]>,
    /// `R`: name of the reporting function in the server's source; never translated.
    pub routine: Option<&'a [u8]>,
}

/// Function of the server that rejects a prepared statement if its result types have changed.
pub const PLAN_CHECK_ROUTINE: &[u8] = b"RevalidateCachedQuery";

impl<'a> ErrorFields<'a> {
    /// Returns `code` for a comparison with the names in `sqlstate`; empty if it is no text.
    pub fn sqlstate(&self) -> &'a str {
        std::str::from_utf8(self.code).unwrap_or_default()
    }

    /// True if the result types of a prepared statement have changed since it was prepared. 0A000 has many
    /// other causes, and the message may be translated.
    pub fn is_changed_result_type(&self) -> bool {
        self.code == b"0A000" && self.routine == Some(PLAN_CHECK_ROUTINE)
    }

    /// True if the current role may not set or reset a parameter. The message names that parameter.
    pub fn is_forbidden_setting(&self) -> bool {
        self.code == b"42501" && self.routine.is_some_and(|routine| routine.starts_with(b"set_config_"))
    }

    /// True if the error is about `temp_buffers`. Its SQLSTATE is that of any invalid value, so only the message shows
    /// which parameter was refused.
    pub fn is_about_temp_buffers(&self) -> bool {
        memchr::memmem::find(self.message, b"temp_buffers").is_some()
    }

    /// True if this can be the error for a missing prepared statement of that name, in any language of the server.
    pub fn reports_missing_statement(&self, name: &[u8]) -> bool {
        /// Bytes that remain when the server cuts a name to 63, at the start of a character of up to 4 bytes.
        const KEPT: usize = 60;
        if self.code != b"26000" {
            return false;
        }
        let is_letter = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
        // The quotation marks depend on the language and encoding, so words can only be told apart in ASCII.
        let is_whole_word =
            (1..63).contains(&name.len()) && name.iter().all(is_letter) && self.message.is_ascii();
        if is_whole_word {
            self.message.split(|byte| !is_letter(byte)).any(|word| word == name)
        } else {
            memchr::memmem::find(self.message, name.get(..KEPT).unwrap_or(name)).is_some()
        }
    }

    /// True if the server closes the connection after this error.
    pub fn is_fatal(&self) -> bool {
        matches!(self.severity_nonlocalized.unwrap_or(self.severity), b"FATAL" | b"PANIC")
    }
}

/// One line for the log: `FATAL: text (28P01)`.
impl fmt::Display for ErrorFields<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = String::from_utf8_lossy;
        write!(f, "{}: {} ({})", text(self.severity), text(self.message), text(self.code))
    }
}

/// A NegotiateProtocolVersion message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Negotiate<'a> {
    /// Newest minor version that the server supports.
    pub newest_minor: i32,
    /// Protocol options that the server does not know.
    pub unknown: Vec<&'a [u8]>,
}

/// An error or notice of pgbalancer itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Notice<'a> {
    pub severity: &'a str,
    /// The SQLSTATE.
    pub code: &'a str,
    pub message: &'a str,
    pub detail: Option<&'a str>,
    pub hint: Option<&'a str>,
}

/// A column of a result of pgbalancer itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Column<'a> {
    pub name: &'a str,
    pub type_oid: u32,
    /// Size of a fixed-length type in bytes, -1 for a variable-length type.
    pub type_len: i16,
    /// 0: text, 1: binary. Both formats are equal for the type text.
    pub format: i16,
}

/// Returns the status of a ReadyForQuery message.
///
/// # Errors
/// The message is malformed.
pub fn ready(body: &[u8]) -> Result<TxStatus, ParseError> {
    let mut reader = Reader::new("ReadyForQuery", body);
    let status = match reader.u8()? {
        b'I' => TxStatus::Idle,
        b'T' => TxStatus::InTransaction,
        b'E' => TxStatus::Failed,
        _ => return Err(reader.invalid("unknown transaction status")),
    };
    reader.end()?;
    Ok(status)
}

/// Returns the tag of a CommandComplete message.
///
/// # Errors
/// The message is malformed.
pub fn command_tag(body: &[u8]) -> Result<&[u8], ParseError> {
    let mut reader = Reader::new("CommandComplete", body);
    let tag = reader.string()?;
    reader.end()?;
    Ok(tag)
}

/// Returns name and value of a ParameterStatus message.
///
/// # Errors
/// The message is malformed.
pub fn parameter_status(body: &[u8]) -> Result<(&[u8], &[u8]), ParseError> {
    let mut reader = Reader::new("ParameterStatus", body);
    let pair = (reader.string()?, reader.string()?);
    reader.end()?;
    Ok(pair)
}

/// Returns sender, channel and payload of a NotificationResponse.
///
/// # Errors
/// The message is malformed.
pub fn notification(body: &[u8]) -> Result<(i32, &[u8], &[u8]), ParseError> {
    let mut reader = Reader::new("NotificationResponse", body);
    let notification = (reader.i32()?, reader.string()?, reader.string()?);
    reader.end()?;
    Ok(notification)
}

/// Returns process id and cancel key of a BackendKeyData message. The key has 4 bytes in 3.0, up to 256 in
/// 3.2.
///
/// # Errors
/// The message is malformed.
pub fn key_data(body: &[u8]) -> Result<(i32, &[u8]), ParseError> {
    let mut reader = Reader::new("BackendKeyData", body);
    let pid = reader.i32()?;
    let key = reader.rest();
    match key.len() {
        4..=256 => Ok((pid, key)),
        _ => Err(reader.invalid("bad length of its key")),
    }
}

/// Parses any Authentication message.
///
/// # Errors
/// The message is malformed.
pub fn authentication(body: &[u8]) -> Result<Authentication<'_>, ParseError> {
    let mut reader = Reader::new("Authentication", body);
    let found = match reader.i32()? {
        0 => Authentication::Ok,
        3 => Authentication::CleartextPassword,
        5 => Authentication::Md5 { salt: reader.salt()? },
        7 => Authentication::Gss,
        8 => return Ok(Authentication::GssContinue(reader.rest())),
        10 => Authentication::Sasl(mechanisms(&mut reader)?),
        11 => return Ok(Authentication::SaslContinue(reader.rest())),
        12 => return Ok(Authentication::SaslFinal(reader.rest())),
        code => return Ok(Authentication::Unsupported(code)),
    };
    reader.end()?;
    Ok(found)
}

fn mechanisms(reader: &mut Reader<'_>) -> Result<Vec<String>, ParseError> {
    let mut names = Vec::new();
    loop {
        match reader.string()? {
            b"" => return Ok(names),
            name => names.push(String::from_utf8_lossy(name).into_owned()),
        }
    }
}

/// True for the SQLSTATE classes that describe the state of the server: transaction rollback, insufficient resources,
/// operator intervention and system error.
pub fn is_temporary_error(code: &[u8]) -> bool {
    matches!(code.get(..2), Some(b"40" | b"53" | b"57" | b"58"))
}

/// Parses an ErrorResponse or NoticeResponse message.
///
/// # Errors
/// The message is malformed.
pub fn error(body: &[u8]) -> Result<ErrorFields<'_>, ParseError> {
    let mut reader = Reader::new("ErrorResponse", body);
    let mut found = ErrorFields::default();
    loop {
        let kind = reader.u8()?;
        if kind == 0 {
            break;
        }
        let text = reader.string()?;
        match kind {
            b'S' => found.severity = text,
            b'V' => found.severity_nonlocalized = Some(text),
            b'C' => found.code = text,
            b'M' => found.message = text,
            b'D' => found.detail = Some(text),
            b'H' => found.hint = Some(text),
            b'P' => found.position = Some(text),
            b'R' => found.routine = Some(text),
            _ => (),
        }
    }
    reader.end()?;
    Ok(found)
}

/// Returns an ErrorResponse message with its position in the statement moved by this many characters.
pub fn shift_position(frame: &[u8], characters: isize) -> Vec<u8> {
    let Some(body) = frame.get(frame::HEADER_LENGTH..) else { return frame.to_vec() };
    let mut out = Vec::new();
    write::frame(&mut out, ERROR_RESPONSE, |out| {
        for field in body.split_inclusive(|byte| *byte == 0) {
            let position = field.strip_prefix(b"P").and_then(|digits| {
                std::str::from_utf8(digits.strip_suffix(b"\0")?).ok()?.parse::<usize>().ok()
            });
            match position {
                Some(position) => {
                    write::string(out, format!("P{}", position.saturating_add_signed(characters)).as_bytes())
                }
                None => out.extend_from_slice(field),
            }
        }
    });
    out
}

/// Name, type OID and type modifier of a column.
pub type ColumnType<'a> = (&'a [u8], u32, i32);

/// Returns the type of each column of a RowDescription message.
///
/// # Errors
/// The message is malformed.
pub fn column_types(body: &[u8]) -> Result<Vec<ColumnType<'_>>, ParseError> {
    let mut reader = Reader::new("RowDescription", body);
    let count = reader.u16()?;
    let mut columns = Vec::with_capacity(usize::from(count).min(body.len()));
    for _ in 0..count {
        let name = reader.string()?;
        // Table OID, column number, type OID, length of the type, modifier, format.
        let fields = reader.take(18)?;
        let word = |at: usize| [fields[at], fields[at + 1], fields[at + 2], fields[at + 3]];
        columns.push((name, u32::from_be_bytes(word(6)), i32::from_be_bytes(word(12))));
    }
    reader.end()?;
    Ok(columns)
}

/// Returns the values of a DataRow message.
///
/// # Errors
/// The message is malformed.
pub fn data_row(body: &[u8]) -> Result<Vec<Option<&[u8]>>, ParseError> {
    let mut reader = Reader::new("DataRow", body);
    let count = reader.u16()?;
    let values = (0..count).map(|_| reader.value()).collect::<Result<_, _>>()?;
    reader.end()?;
    Ok(values)
}

/// Parses a NegotiateProtocolVersion message.
///
/// # Errors
/// The message is malformed.
pub fn negotiate(body: &[u8]) -> Result<Negotiate<'_>, ParseError> {
    let mut reader = Reader::new("NegotiateProtocolVersion", body);
    // Depending on the server's version, the full protocol version or only the minor; the lower half is right
    // in both.
    let newest_minor = reader.i32()? & 0xffff;
    let count = reader.u32()?;
    let unknown = (0..count).map(|_| reader.string()).collect::<Result<_, _>>()?;
    reader.end()?;
    Ok(Negotiate { newest_minor, unknown })
}

/// Appends AuthenticationOk.
pub fn put_auth_ok(out: &mut Vec<u8>) {
    put_auth(out, 0, |_| ());
}

/// Appends AuthenticationCleartextPassword.
pub fn put_auth_cleartext(out: &mut Vec<u8>) {
    put_auth(out, 3, |_| {});
}

/// Appends AuthenticationMD5Password.
pub fn put_auth_md5(out: &mut Vec<u8>, salt: [u8; 4]) {
    put_auth(out, 5, |out| out.extend_from_slice(&salt));
}

/// Appends AuthenticationGSS.
pub fn put_auth_gss(out: &mut Vec<u8>) {
    put_auth(out, 7, |_| {});
}

/// Appends AuthenticationGSSContinue.
pub fn put_auth_gss_continue(out: &mut Vec<u8>, token: &[u8]) {
    put_auth(out, 8, |out| out.extend_from_slice(token));
}

/// Appends AuthenticationSASL with a list of mechanisms.
pub fn put_auth_sasl(out: &mut Vec<u8>, mechanisms: &[&str]) {
    put_auth(out, 10, |out| {
        for name in mechanisms {
            write::string(out, name.as_bytes());
        }
        out.push(0);
    });
}

/// Appends AuthenticationSASLContinue.
pub fn put_auth_sasl_continue(out: &mut Vec<u8>, data: &[u8]) {
    put_auth(out, 11, |out| out.extend_from_slice(data));
}

/// Appends AuthenticationSASLFinal.
pub fn put_auth_sasl_final(out: &mut Vec<u8>, data: &[u8]) {
    put_auth(out, 12, |out| out.extend_from_slice(data));
}

fn put_auth(out: &mut Vec<u8>, code: i32, rest: impl FnOnce(&mut Vec<u8>)) {
    write::frame(out, AUTHENTICATION, |out| {
        write::i32(out, code);
        rest(out);
    });
}

/// Appends a ParameterStatus message.
pub fn put_parameter_status(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    write::frame(out, PARAMETER_STATUS, |out| {
        write::string(out, name);
        write::string(out, value);
    });
}

/// Appends a BackendKeyData message.
pub fn put_key_data(out: &mut Vec<u8>, pid: i32, key: &[u8]) {
    write::frame(out, BACKEND_KEY_DATA, |out| {
        write::i32(out, pid);
        out.extend_from_slice(key);
    });
}

/// Appends a NotificationResponse message.
pub fn put_notification(out: &mut Vec<u8>, sender: i32, channel: &[u8], payload: &[u8]) {
    write::frame(out, NOTIFICATION_RESPONSE, |out| {
        write::i32(out, sender);
        write::string(out, channel);
        write::string(out, payload);
    });
}

/// Appends a ReadyForQuery message.
pub fn put_ready(out: &mut Vec<u8>, status: TxStatus) {
    write::frame(out, READY_FOR_QUERY, |out| out.push(status.byte()));
}

/// Appends an ErrorResponse message.
pub fn put_error(out: &mut Vec<u8>, notice: &Notice<'_>) {
    put_error_from(out, notice, None);
}

/// Appends an ErrorResponse message that may name the file and the routine of PostgreSQL's own error.
pub fn put_error_from(out: &mut Vec<u8>, notice: &Notice<'_>, origin: Option<Origin>) {
    write::frame(out, ERROR_RESPONSE, |out| put_fields(out, notice, origin));
}

/// Appends an ErrorResponse message with the body of another one.
pub fn put_error_body(out: &mut Vec<u8>, body: &[u8]) {
    write::frame(out, ERROR_RESPONSE, |out| out.extend_from_slice(body));
}

/// Appends a NoticeResponse message.
pub fn put_notice(out: &mut Vec<u8>, notice: &Notice<'_>) {
    write::frame(out, NOTICE_RESPONSE, |out| put_fields(out, notice, None));
}

fn put_fields(out: &mut Vec<u8>, notice: &Notice<'_>, origin: Option<Origin>) {
    let fields = [
        (b'S', Some(notice.severity)),
        (b'V', Some(notice.severity)),
        (b'C', Some(notice.code)),
        (b'M', Some(notice.message)),
        (b'D', notice.detail),
        (b'H', notice.hint),
        (b'F', origin.map(|origin| origin.file)),
        (b'R', origin.map(|origin| origin.routine)),
    ];
    for (kind, text) in fields {
        if let Some(text) = text {
            out.push(kind);
            write::string(out, text.as_bytes());
        }
    }
    out.push(0);
}

/// Appends a CommandComplete message.
pub fn put_command_complete(out: &mut Vec<u8>, tag: &str) {
    write::frame(out, COMMAND_COMPLETE, |out| write::string(out, tag.as_bytes()));
}

/// Appends a RowDescription message of columns in text format that belong to no table.
pub fn put_row_description(out: &mut Vec<u8>, columns: &[Column<'_>]) {
    write::frame(out, ROW_DESCRIPTION, |out| {
        write::count(out, columns.len());
        for column in columns {
            write::string(out, column.name.as_bytes());
            // No table OID, no column number.
            out.extend_from_slice(&[0; 6]);
            write::u32(out, column.type_oid);
            out.extend_from_slice(&column.type_len.to_be_bytes());
            // No type modifier.
            write::i32(out, -1);
            out.extend_from_slice(&column.format.to_be_bytes());
        }
    });
}

/// Appends a DataRow message.
pub fn put_data_row(out: &mut Vec<u8>, values: &[Option<&[u8]>]) {
    write::frame(out, DATA_ROW, |out| {
        write::count(out, values.len());
        for value in values {
            write::value(out, *value);
        }
    });
}

/// Appends a NegotiateProtocolVersion message: newest supported minor version, unknown options.
pub fn put_negotiate(out: &mut Vec<u8>, newest_minor: u32, unknown: &[&str]) {
    write::frame(out, NEGOTIATE_PROTOCOL_VERSION, |out| {
        write::u32(out, super::PROTOCOL_3_0 | newest_minor);
        write::u32(out, u32::try_from(unknown.len()).unwrap_or(u32::MAX));
        for name in unknown {
            write::string(out, name.as_bytes());
        }
    });
}

/// Appends an EmptyQueryResponse message.
pub fn put_empty_query(out: &mut Vec<u8>) {
    write::frame(out, EMPTY_QUERY_RESPONSE, |_| ());
}

/// Appends a ParseComplete message.
pub fn put_parse_complete(out: &mut Vec<u8>) {
    write::frame(out, PARSE_COMPLETE, |_| ());
}

/// Appends a BindComplete message.
pub fn put_bind_complete(out: &mut Vec<u8>) {
    write::frame(out, BIND_COMPLETE, |_| ());
}

/// Appends a CloseComplete message.
pub fn put_close_complete(out: &mut Vec<u8>) {
    write::frame(out, CLOSE_COMPLETE, |_| ());
}

/// Appends a ParameterDescription copied from `body`, without the `last` parameters (added internally).
pub fn put_parameters_without(out: &mut Vec<u8>, body: &[u8], last: usize) {
    let (count, types) = body.split_at(body.len().min(2));
    let count = count.iter().fold(0, |count, byte| count << 8 | usize::from(*byte)).saturating_sub(last);
    write::frame(out, PARAMETER_DESCRIPTION, |out| {
        write::count(out, count);
        out.extend_from_slice(types.get(..count * 4).unwrap_or(types));
    });
}

/// Body of a ParameterDescription without parameters.
pub const NO_PARAMETERS: &[u8] = &[0, 0];
/// Response to a BEGIN without a Sync: ParseComplete, BindComplete and CommandComplete.
pub const BEGIN_RESPONSE: &[u8] = b"1\0\0\0\x042\0\0\0\x04C\0\0\0\x0aBEGIN\0";

/// Appends a ParameterDescription message with this body.
pub fn put_parameter_description(out: &mut Vec<u8>, body: &[u8]) {
    write::frame(out, PARAMETER_DESCRIPTION, |out| out.extend_from_slice(body));
}

/// Appends a PortalSuspended message.
pub fn put_portal_suspended(out: &mut Vec<u8>) {
    write::frame(out, PORTAL_SUSPENDED, |_| ());
}

/// Appends a NoData message.
pub fn put_no_data(out: &mut Vec<u8>) {
    write::frame(out, NO_DATA, |_| ());
}

/// Returns the number of rows at the end of the body of a CommandComplete; 0 if it has none.
#[inline]
pub fn tag_rows(body: &[u8]) -> u64 {
    let digits = body.iter().rev().skip(1).take_while(|byte| byte.is_ascii_digit());
    let add = |(sum, unit): (u64, u64), digit: &u8| {
        (sum.wrapping_add(unit.wrapping_mul(u64::from(digit - b'0'))), unit.wrapping_mul(10))
    };
    digits.fold((0, 1), add).0
}

/// Returns the number of rows that the complete response to one statement has returned or changed.
pub fn response_rows(response: &[u8]) -> u64 {
    super::frame::messages(response).fold(0, |rows, (header, message)| match header.kind {
        b'D' => rows + 1,
        b'C' if rows == 0 => tag_rows(message),
        _ => rows,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::frame::header;

    /// Builds one frame, checks its type and length and returns its body.
    fn body(kind: u8, put: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        let mut out = Vec::new();
        put(&mut out);
        let head = header(&out).unwrap().unwrap();
        assert_eq!((head.kind, head.length), (kind, out.len()));
        out.split_off(5)
    }

    #[test]
    fn position_of_an_error_is_shifted() {
        let mut frame = Vec::new();
        write::frame(&mut frame, ERROR_RESPONSE, |out| out.extend_from_slice(b"SERROR\0MP1\0P12\0\0"));
        let shifted = shift_position(&frame, 100);
        let fields = error(&shifted[5..]).unwrap();
        assert_eq!((fields.message, fields.position), (&b"P1"[..], Some(&b"112"[..])));
        assert_eq!(shifted.len(), frame.len() + 1);
    }

    #[test]
    fn status_round_trips() {
        for status in [TxStatus::Idle, TxStatus::InTransaction, TxStatus::Failed] {
            assert_eq!(ready(&body(b'Z', |out| put_ready(out, status))), Ok(status));
        }
        assert_eq!(
            ready(b"X"),
            Err(ParseError::Invalid { message: "ReadyForQuery", problem: "unknown transaction status" })
        );
        assert_eq!(ready(b""), Err(ParseError::Short { message: "ReadyForQuery" }));
        assert_eq!(ready(b"II"), Err(ParseError::Trailing { message: "ReadyForQuery" }));
    }

    #[test]
    fn authentication_round_trips() {
        let auth = |put: &dyn Fn(&mut Vec<u8>)| body(b'R', put);
        let salt = [1, 0, 2, 255];
        assert_eq!(authentication(&auth(&put_auth_cleartext)), Ok(Authentication::CleartextPassword));
        assert_eq!(authentication(&auth(&put_auth_ok)), Ok(Authentication::Ok));
        assert_eq!(authentication(&auth(&|out| put_auth_md5(out, salt))), Ok(Authentication::Md5 { salt }));
        let offered = ["SCRAM-SHA-256-PLUS", "SCRAM-SHA-256"];
        assert_eq!(
            authentication(&auth(&|out| put_auth_sasl(out, &offered))),
            Ok(Authentication::Sasl(offered.map(String::from).to_vec()))
        );
        assert_eq!(
            authentication(&auth(&|out| put_auth_sasl_continue(out, b"r=1"))),
            Ok(Authentication::SaslContinue(b"r=1"))
        );
        assert_eq!(
            authentication(&auth(&|out| put_auth_sasl_final(out, b"v=1"))),
            Ok(Authentication::SaslFinal(b"v=1"))
        );
        assert_eq!(authentication(&[0, 0, 0, 3]), Ok(Authentication::CleartextPassword));
        assert_eq!(authentication(&[0, 0, 0, 9]), Ok(Authentication::Unsupported(9)));
        assert_eq!(authentication(&[0, 0, 0, 5, 1, 2]), Err(ParseError::Short { message: "Authentication" }));
    }

    #[test]
    fn fatal_errors_are_recognized_despite_translation() {
        let translated = b"SFATAL\xc3\xa9\0VFATAL\0C57P01\0Mgoodbye\0X?\0\0";
        let found = error(translated).unwrap();
        assert!(found.is_fatal());
        assert_eq!(found.to_string(), "FATALé: goodbye (57P01)");
        assert!(!error(b"SERROR\0C42P01\0Mno\0\0").unwrap().is_fatal());
        assert_eq!(error(b"SERROR\0"), Err(ParseError::Short { message: "ErrorResponse" }));
    }

    #[test]
    fn row_description_and_data_row_are_encoded() {
        let columns = [Column { name: "n", type_oid: 25, type_len: -1, format: 0 }];
        let bytes = body(b'T', |out| put_row_description(out, &columns));
        assert_eq!(bytes, b"\0\x01n\0\0\0\0\0\0\0\0\0\0\x19\xff\xff\xff\xff\xff\xff\0\0");
        let values = [Some(&b"one"[..]), None, Some(b"")];
        assert_eq!(data_row(&body(b'D', |out| put_data_row(out, &values))), Ok(values.to_vec()));
    }

    #[test]
    fn negotiation_round_trips() {
        let bytes = body(b'v', |out| put_negotiate(out, 2, &["_pq_.a", "_pq_.b"]));
        let want = Negotiate { newest_minor: 2, unknown: vec![b"_pq_.a", b"_pq_.b"] };
        assert_eq!(negotiate(&bytes), Ok(want));
        // A count larger than the message fails at the first missing string.
        assert_eq!(
            negotiate(b"\0\x03\0\0\xff\xff\xff\xff"),
            Err(ParseError::Unterminated { message: "NegotiateProtocolVersion" })
        );
    }

    #[test]
    fn responses_without_body() {
        assert_eq!(body(b'I', put_empty_query), b"");
        assert_eq!(body(b'1', put_parse_complete), b"");
        assert_eq!(body(b'2', put_bind_complete), b"");
        assert_eq!(body(b'3', put_close_complete), b"");
        assert_eq!(body(b'n', put_no_data), b"");
    }

    proptest! {
        #[test]
        fn any_bytes_never_panic(bytes: Vec<u8>) {
            let _ = (ready(&bytes), command_tag(&bytes), parameter_status(&bytes), key_data(&bytes));
            let _ = (authentication(&bytes), error(&bytes), data_row(&bytes), negotiate(&bytes));
        }

        #[test]
        fn round_trips(a in "[^\0]{0,20}", b in "[^\0]{0,20}", key in prop::collection::vec(any::<u8>(), 4..=256)) {
            let pair = (a.as_bytes(), b.as_bytes());
            let bytes = body(b'S', |out| put_parameter_status(out, pair.0, pair.1));
            prop_assert_eq!(parameter_status(&bytes), Ok(pair));
            let bytes = body(b'C', |out| put_command_complete(out, &a));
            prop_assert_eq!(command_tag(&bytes), Ok(pair.0));
            let bytes = body(b'K', |out| put_key_data(out, 9, &key));
            prop_assert_eq!(key_data(&bytes), Ok((9, &key[..])));
            let notice = Notice { severity: "ERROR", code: "XX000", message: &a, detail: Some(&b), hint: None };
            let bytes = body(b'E', |out| put_error(out, &notice));
            let found = error(&bytes).unwrap();
            prop_assert_eq!((found.message, found.detail, found.hint), (pair.0, Some(pair.1), None));
            prop_assert_eq!(body(b'N', |out| put_notice(out, &notice)), bytes);
        }

        #[test]
        fn rows_round_trip(values: Vec<Option<Vec<u8>>>) {
            let values: Vec<_> = values.iter().map(|value| value.as_deref()).collect();
            let bytes = body(b'D', |out| put_data_row(out, &values));
            prop_assert_eq!(data_row(&bytes), Ok(values));
        }
    }
}
