//! Character encodings of clients (`client_encoding`).
//!
//! Statements are parsed as UTF-8. Servers get the bytes that the client has sent.

use std::borrow::Cow;
use std::fmt::Write as _;

use encoding_rs::{self as tables, Encoding};

/// A value of `client_encoding`. A reference, because each session has several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientEncoding(&'static KnownEncoding);

#[derive(Debug, PartialEq, Eq)]
struct KnownEncoding {
    name: &'static str,
    characters: Characters,
}

/// How bytes are converted to characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Characters {
    Utf8,
    /// Each byte is one character. Also stands for encodings without a table whose characters contain no ASCII
    /// byte: this keeps quotes and keywords in their place.
    Bytes,
    Table(&'static Encoding),
    Unknown,
}

const fn known(name: &'static str, characters: Characters) -> KnownEncoding {
    KnownEncoding { name, characters }
}

static UTF8: KnownEncoding = known("UTF8", Characters::Utf8);
/// For texts of clients that use SQL_ASCII and send UTF-8.
static SQL_ASCII_WITH_UTF8: KnownEncoding = known("SQL_ASCII", Characters::Utf8);
static UNKNOWN: KnownEncoding = known("SQL_ASCII", Characters::Unknown);

static OTHERS: [KnownEncoding; 39] = {
    use Characters::{Bytes, Table};
    [
        known("SQL_ASCII", Bytes),
        known("LATIN1", Bytes),
        known("LATIN2", Table(&tables::ISO_8859_2_INIT)),
        known("LATIN3", Table(&tables::ISO_8859_3_INIT)),
        known("LATIN4", Table(&tables::ISO_8859_4_INIT)),
        known("LATIN5", Table(&tables::WINDOWS_1254_INIT)),
        known("LATIN6", Table(&tables::ISO_8859_10_INIT)),
        known("LATIN7", Table(&tables::ISO_8859_13_INIT)),
        known("LATIN8", Table(&tables::ISO_8859_14_INIT)),
        known("LATIN9", Table(&tables::ISO_8859_15_INIT)),
        known("LATIN10", Table(&tables::ISO_8859_16_INIT)),
        known("ISO_8859_5", Table(&tables::ISO_8859_5_INIT)),
        known("ISO_8859_6", Table(&tables::ISO_8859_6_INIT)),
        known("ISO_8859_7", Table(&tables::ISO_8859_7_INIT)),
        known("ISO_8859_8", Table(&tables::ISO_8859_8_INIT)),
        known("WIN1250", Table(&tables::WINDOWS_1250_INIT)),
        known("WIN1251", Table(&tables::WINDOWS_1251_INIT)),
        known("WIN1252", Table(&tables::WINDOWS_1252_INIT)),
        known("WIN1253", Table(&tables::WINDOWS_1253_INIT)),
        known("WIN1254", Table(&tables::WINDOWS_1254_INIT)),
        known("WIN1255", Table(&tables::WINDOWS_1255_INIT)),
        known("WIN1256", Table(&tables::WINDOWS_1256_INIT)),
        known("WIN1257", Table(&tables::WINDOWS_1257_INIT)),
        known("WIN1258", Table(&tables::WINDOWS_1258_INIT)),
        known("WIN866", Table(&tables::IBM866_INIT)),
        known("WIN874", Table(&tables::WINDOWS_874_INIT)),
        known("KOI8R", Table(&tables::KOI8_R_INIT)),
        known("KOI8U", Table(&tables::KOI8_U_INIT)),
        known("EUC_JP", Table(&tables::EUC_JP_INIT)),
        known("EUC_KR", Table(&tables::EUC_KR_INIT)),
        known("EUC_CN", Table(&tables::GBK_INIT)),
        known("SJIS", Table(&tables::SHIFT_JIS_INIT)),
        known("BIG5", Table(&tables::BIG5_INIT)),
        known("GBK", Table(&tables::GBK_INIT)),
        known("GB18030", Table(&tables::GB18030_INIT)),
        known("UHC", Table(&tables::EUC_KR_INIT)),
        known("EUC_TW", Bytes),
        known("EUC_JIS_2004", Bytes),
        known("MULE_INTERNAL", Bytes),
    ]
};

impl Default for ClientEncoding {
    fn default() -> ClientEncoding {
        ClientEncoding(&UTF8)
    }
}

impl ClientEncoding {
    /// Returns the encoding with this name, as the server reports it.
    pub fn named(name: &[u8]) -> ClientEncoding {
        let mut all = std::iter::once(&UTF8).chain(&OTHERS);
        ClientEncoding(all.find(|known| known.name.as_bytes() == name).unwrap_or(&UNKNOWN))
    }

    /// True for UTF-8, which needs no conversion.
    #[inline]
    pub fn is_utf8(self) -> bool {
        self.0.characters == Characters::Utf8
    }

    /// Returns the encoding for this text. Clients that use SQL_ASCII mostly send UTF-8.
    pub fn of_text(self, text: &[u8]) -> ClientEncoding {
        let is_utf8 = self.0.name == "SQL_ASCII" && std::str::from_utf8(text).is_ok();
        if is_utf8 { ClientEncoding(&SQL_ASCII_WITH_UTF8) } else { self }
    }

    /// Converts a text to UTF-8; `None` if it is invalid or the encoding has no table.
    pub fn decode(self, text: &[u8]) -> Option<Cow<'_, str>> {
        match self.0.characters {
            _ if text.is_ascii() => std::str::from_utf8(text).ok().map(Cow::Borrowed),
            Characters::Utf8 => std::str::from_utf8(text).ok().map(Cow::Borrowed),
            Characters::Bytes => Some(text.iter().map(|byte| char::from(*byte)).collect()),
            Characters::Table(table) => table.decode_without_bom_handling_and_without_replacement(text),
            Characters::Unknown => None,
        }
    }

    /// Converts a text from UTF-8; `None` if the encoding lacks a character.
    pub fn encode(self, text: &str) -> Option<Cow<'_, [u8]>> {
        match self.0.characters {
            _ if text.is_ascii() => Some(text.as_bytes().into()),
            Characters::Utf8 => Some(text.as_bytes().into()),
            Characters::Bytes => text
                .chars()
                .map(|c| u8::try_from(u32::from(c)).ok())
                .collect::<Option<Vec<u8>>>()
                .map(Cow::Owned),
            Characters::Table(table) => {
                let (bytes, _, has_unmappable) = table.encode(text);
                (!has_unmappable).then_some(bytes)
            }
            Characters::Unknown => None,
        }
    }

    /// Converts a name from a parsed text to the bytes that the client uses for it in messages.
    pub fn name(self, name: &str) -> Cow<'_, [u8]> {
        // Clients that use SQL_ASCII mostly send UTF-8.
        let encoded = if self.0.name == "SQL_ASCII" { None } else { self.encode(name) };
        encoded.unwrap_or(name.as_bytes().into())
    }

    /// Returns an expression in ASCII for a text with other characters, valid with any `client_encoding`.
    ///
    /// The server converts the client's own bytes, since its tables differ from those here in a few characters.
    pub fn sql_expression(self, text: &str) -> String {
        let (bytes, name) = match self.encode(text) {
            Some(bytes) => (bytes, self.0.name),
            None => (text.as_bytes().into(), "UTF8"),
        };
        let hex = bytes.iter().fold(String::new(), |mut out, byte| {
            let _ = write!(out, "{byte:02x}");
            out
        });
        format!("pg_catalog.convert_from(pg_catalog.decode('{hex}', 'hex'), '{name}')")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_converted_in_both_directions() {
        for (name, bytes, text) in [
            ("UTF8", &b"\xc3\xa9"[..], "é"),
            ("LATIN1", b"\xe9", "é"),
            ("LATIN1", b"\xc3\xa9", "Ã©"),
            ("WIN1252", b"\x80", "€"),
            ("LATIN9", b"\xa4", "€"),
            ("SJIS", b"'\x83\x5c'", "'ソ'"),
            ("EUC_JP", b"\xa5\xbd", "ソ"),
            ("SQL_ASCII", b"\xe9", "é"),
            ("EUC_TW", b"\xa4\xa1'", "¤¡'"),
        ] {
            let encoding = ClientEncoding::named(name.as_bytes());
            assert_eq!(encoding.decode(bytes).unwrap(), text, "{name}");
            assert_eq!(&*encoding.encode(text).unwrap(), bytes, "{name}");
            let is_ambiguous = name == "SQL_ASCII";
            assert_eq!(&*encoding.name(text), if is_ambiguous { text.as_bytes() } else { bytes }, "{name}");
        }
        assert_eq!(ClientEncoding::named(b"JOHAB").decode(b"\xe9"), None);
        assert_eq!(ClientEncoding::named(b"JOHAB").decode(b"a").unwrap(), "a");
        assert_eq!(ClientEncoding::named(b"LATIN1").encode("€"), None);
        assert_eq!(ClientEncoding::named(b"UTF8").decode(b"\xe9"), None);
        assert!(ClientEncoding::named(b"SQL_ASCII").of_text("é".as_bytes()).is_utf8());
    }

    #[test]
    fn expression_has_the_bytes_of_the_client() {
        let of = |name: &str| ClientEncoding::named(name.as_bytes()).sql_expression("é");
        let expected =
            |hex, name| format!("pg_catalog.convert_from(pg_catalog.decode('{hex}', 'hex'), '{name}')");
        assert_eq!((of("LATIN1"), of("JOHAB")), (expected("e9", "LATIN1"), expected("c3a9", "UTF8")));
    }
}
