//! The first packet of a connection: an encryption request, a cancel request or the startup message.

use thiserror::Error;

use super::read::Reader;
use super::{CANCEL_REQUEST, GSSENC_REQUEST, ParseError, SSL_REQUEST};

/// Longest cancel key of protocol 3.2.
const MAX_KEY: usize = 256;

/// Maximum length of a role, database or application name in bytes (NAMEDATALEN - 1).
const MAX_NAME: usize = 63;

/// First packet of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FirstPacket {
    /// SSLRequest. The client waits for a one-byte answer, then sends another first packet.
    Ssl,
    /// GSSENCRequest. The client continues as after `Ssl`.
    GssEnc,
    /// CancelRequest for the session with this key. The client waits for the connection to be closed.
    Cancel { pid: i32, key: Vec<u8> },
    /// Startup message of a session.
    Startup(Startup),
}

/// First byte of a TLS handshake (RFC 8446, 5.1). Direct TLS starts with it, without an SSLRequest.
pub const TLS_HANDSHAKE: u8 = 0x16;

/// Error for bytes that follow an SSLRequest at once. An attacker may have inserted them (CVE-2021-23214).
pub const DATA_AFTER_SSL_REQUEST: &str = "received unencrypted data after SSL request";

/// Error for direct TLS that may be meant for another protocol.
pub const DIRECT_TLS_WITHOUT_ALPN: &str =
    "received direct SSL connection request without ALPN protocol negotiation extension";

/// Name that connections for physical replication have instead of a database, as in pg_hba.conf.
pub const PHYSICAL_REPLICATION: &str = "replication";

/// Kind of a replication connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replication {
    /// For physical replication, without a database.
    Physical,
    /// For logical replication and SQL in a database.
    Database,
}

impl Replication {
    /// Value of the startup option `replication`.
    pub fn value(self) -> &'static str {
        match self {
            Replication::Physical => "true",
            Replication::Database => "database",
        }
    }
}

/// A startup message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Startup {
    /// Protocol version: major version 3 in the upper half, the requested minor version in the lower half.
    pub version: u32,
    /// Never empty.
    pub user: String,
    /// Defaults to the user's name.
    pub database: String,
    /// At most 63 bytes, like the two names above.
    pub application_name: Option<String>,
    /// All options in order, except user, database and `_pq_.` options. Includes application_name and
    /// replication.
    pub options: Vec<(String, String)>,
    /// Names of the `_pq_.` options. None is supported, so all are listed in NegotiateProtocolVersion.
    pub unknown_protocol_options: Vec<String>,
    /// The client requests a walsender.
    pub replication: Option<Replication>,
}

impl Startup {
    /// Removes `options=--cluster=NAME`, by which physical replication chooses among several clusters. Returns the name.
    pub fn take_cluster(&mut self) -> Option<String> {
        const PREFIX: &str = "--cluster=";
        if self.replication != Some(Replication::Physical) {
            return None;
        }
        let (_, value) = self
            .options
            .extract_if(.., |(name, value)| name == "options" && value.starts_with(PREFIX))
            .next()?;
        value.strip_prefix(PREFIX).map(str::to_owned)
    }

    /// Returns the requested minor version: 0 for protocol 3.0.
    pub fn minor(&self) -> u32 {
        self.version & 0xffff
    }
}

/// Error in a startup packet; the texts equal PostgreSQL's.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum StartupError {
    #[error(transparent)]
    Malformed(#[from] ParseError),
    #[error("unsupported frontend protocol {major}.{minor}: server supports 3.0 to 3.2")]
    Version { major: u32, minor: u32 },
    #[error("invalid startup packet layout: expected terminator as last byte")]
    Layout,
    #[error("no PostgreSQL user name specified in startup packet")]
    NoUser,
    #[error("parameter \"{0}\" in startup packet is not valid UTF-8")]
    Encoding(String),
    #[error("invalid value for parameter \"replication\": \"{0}\"")]
    Replication(String),
}

impl StartupError {
    /// Returns the SQLSTATE of the error.
    pub fn sqlstate(&self) -> &'static str {
        match self {
            Self::Malformed(_) | Self::Layout | Self::Encoding(_) => "08P01",
            Self::Version { .. } => "0A000",
            Self::NoUser => "28000",
            Self::Replication(_) => "22023",
        }
    }
}

/// Parses a whole first packet, including the length word.
///
/// # Errors
/// The packet is malformed, names no user, or has an unsupported protocol version.
pub fn parse(packet: &[u8]) -> Result<FirstPacket, StartupError> {
    let mut reader = Reader::new("startup", packet);
    if reader.u32()? as usize != packet.len() {
        return Err(reader.invalid("its length word is wrong").into());
    }
    match reader.u32()? {
        SSL_REQUEST => expect_end(&reader, FirstPacket::Ssl),
        GSSENC_REQUEST => expect_end(&reader, FirstPacket::GssEnc),
        CANCEL_REQUEST => cancel(reader),
        version if version >> 16 == 3 => startup(version, reader.rest()).map(FirstPacket::Startup),
        version => Err(StartupError::Version { major: version >> 16, minor: version & 0xffff }),
    }
}

fn expect_end(reader: &Reader<'_>, first: FirstPacket) -> Result<FirstPacket, StartupError> {
    reader.end()?;
    Ok(first)
}

fn cancel(mut reader: Reader<'_>) -> Result<FirstPacket, StartupError> {
    let pid = reader.i32()?;
    let key = reader.rest();
    if key.is_empty() || key.len() > MAX_KEY {
        return Err(ParseError::Invalid { message: "CancelRequest", problem: "bad length of its key" }.into());
    }
    Ok(FirstPacket::Cancel { pid, key: key.to_vec() })
}

fn startup(version: u32, body: &[u8]) -> Result<Startup, StartupError> {
    let mut reader = Reader::new("startup", body);
    let mut found = Startup {
        version,
        user: String::new(),
        database: String::new(),
        application_name: None,
        options: Vec::new(),
        unknown_protocol_options: Vec::new(),
        replication: None,
    };
    loop {
        let name = reader.string()?;
        if name.is_empty() {
            break;
        }
        let name = String::from_utf8_lossy(name).into_owned();
        let value = reader.string()?;
        found.set(name, value)?;
    }
    reader.end().map_err(|_| StartupError::Layout)?;
    if found.user.is_empty() {
        return Err(StartupError::NoUser);
    }
    if found.database.is_empty() {
        found.database.clone_from(&found.user);
    }
    Ok(found)
}

impl Startup {
    fn set(&mut self, name: String, value: &[u8]) -> Result<(), StartupError> {
        let text = match std::str::from_utf8(value) {
            Ok(text) => text.to_owned(),
            // PostgreSQL accepts and replaces invalid bytes in application_name, too.
            Err(_) if name == "application_name" => String::from_utf8_lossy(value).into_owned(),
            Err(_) => return Err(StartupError::Encoding(truncate_name(name))),
        };
        match name.as_str() {
            "user" => self.user = truncate_name(text),
            "database" => self.database = truncate_name(text),
            _ if name.starts_with("_pq_.") => self.unknown_protocol_options.push(name),
            "application_name" => {
                let text = truncate_name(text);
                self.application_name = Some(text.clone());
                self.options.push((name, text));
            }
            _ => {
                if name == "replication" {
                    self.replication = replication(&text)?;
                }
                self.options.push((name, text));
            }
        }
        Ok(())
    }
}

/// Truncates a name as the server does. Rules and limits then apply to the same user as on the server.
/// It also keeps a stranger from filling the log, since each line about a refused login repeats these texts.
fn truncate_name(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(MAX_NAME));
    text
}

/// Parses `database` or a boolean in any of PostgreSQL's spellings and abbreviations.
fn replication(value: &str) -> Result<Option<Replication>, StartupError> {
    let lower = value.to_ascii_lowercase();
    let is_abbreviation = |word: &str, least: usize| lower.len() >= least && word.starts_with(&lower);
    if value == Replication::Database.value() {
        Ok(Some(Replication::Database))
    } else if lower == "1" || is_abbreviation("true", 1) || is_abbreviation("yes", 1) || lower == "on" {
        Ok(Some(Replication::Physical))
    } else if lower == "0"
        || is_abbreviation("false", 1)
        || is_abbreviation("no", 1)
        || is_abbreviation("off", 2)
    {
        Ok(None)
    } else {
        Err(StartupError::Replication(truncate_name(value.to_owned())))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::PROTOCOL_3_0;
    use crate::wire::frontend::{put_cancel, put_startup};

    const PROTOCOL_3_2: u32 = 0x0003_0002;

    fn built(version: u32, options: &[(&str, &str)]) -> Result<FirstPacket, StartupError> {
        let mut packet = Vec::new();
        put_startup(&mut packet, version, options);
        parse(&packet)
    }

    #[test]
    fn startup_keeps_option_order_and_defaults_database() {
        let options = [("user", "ann"), ("x", "1"), ("application_name", "psql"), ("_pq_.y", ""), ("a", "2")];
        let Ok(FirstPacket::Startup(found)) = built(PROTOCOL_3_2, &options) else { panic!() };
        assert_eq!((found.user.as_str(), found.database.as_str(), found.minor()), ("ann", "ann", 2));
        assert_eq!(found.application_name.as_deref(), Some("psql"));
        assert_eq!(found.unknown_protocol_options, ["_pq_.y"]);
        let names: Vec<_> = found.options.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["x", "application_name", "a"]);
        assert_eq!(found.replication, None);
    }

    #[test]
    fn long_names_are_truncated_as_by_the_server() {
        let long = "é".repeat(40);
        let Ok(FirstPacket::Startup(found)) =
            built(PROTOCOL_3_0, &[("user", &long), ("database", &long[..62])])
        else {
            panic!()
        };
        assert_eq!((&*found.user, &*found.database), (&long[..62], &long[..62]));
    }

    #[test]
    fn invalid_startup_packets_are_rejected() {
        assert_eq!(built(PROTOCOL_3_0, &[("database", "x")]), Err(StartupError::NoUser));
        assert_eq!(built(0x0002_0000, &[("user", "x")]), Err(StartupError::Version { major: 2, minor: 0 }));
        let odd = built(PROTOCOL_3_0, &[("user", "x"), ("replication", "maybe")]);
        assert_eq!(odd, Err(StartupError::Replication("maybe".into())));
        assert_eq!(
            parse(b"\0\0\0\x0d\0\x03\0\0user\0"),
            Err(ParseError::Unterminated { message: "startup" }.into())
        );
        assert_eq!(parse(b"\0\0\0\x12\0\x03\0\0user\0a\0\0xx"), Err(StartupError::Layout));
    }

    #[test]
    fn replication_spellings() {
        let physical = Some(Replication::Physical);
        for (value, want) in [
            ("database", Some(Replication::Database)),
            ("on", physical),
            ("TRUE", physical),
            ("1", physical),
            ("of", None),
            ("n", None),
        ] {
            assert_eq!(replication(value), Ok(want), "{value}");
        }
        for value in ["o", ""] {
            assert_eq!(replication(value), Err(StartupError::Replication(value.to_owned())));
        }
    }

    #[test]
    fn requests_without_a_session() {
        assert_eq!(parse(b"\0\0\0\x08\x04\xd2\x16\x2f"), Ok(FirstPacket::Ssl));
        assert_eq!(parse(b"\0\0\0\x08\x04\xd2\x16\x30"), Ok(FirstPacket::GssEnc));
        let mut packet = Vec::new();
        put_cancel(&mut packet, 42, &[7; 32]);
        assert_eq!(parse(&packet), Ok(FirstPacket::Cancel { pid: 42, key: vec![7; 32] }));
    }

    proptest! {
        #[test]
        fn any_bytes_never_panic(mut bytes: Vec<u8>) {
            let _ = parse(&bytes);
            let length = bytes.len() as u32 + 8;
            let mut packet = length.to_be_bytes().to_vec();
            packet.extend(PROTOCOL_3_0.to_be_bytes());
            packet.append(&mut bytes);
            let _ = parse(&packet);
        }

        #[test]
        fn options_round_trip(options in prop::collection::vec(("[b-o][a-z._]{0,8}", "[^\0]{0,12}"), 0..6)) {
            prop_assume!(options.iter().all(|(name, _)| name != "database"));
            let mut all = vec![("user", "ann")];
            all.extend(options.iter().map(|(name, value)| (name.as_str(), value.as_str())));
            let Ok(FirstPacket::Startup(found)) = built(PROTOCOL_3_0, &all) else { panic!() };
            prop_assert_eq!(found.options, options);
        }
    }
}
