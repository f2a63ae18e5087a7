//! Quotes values and names for internal queries.

use base::wire::encoding::ClientEncoding;
pub use postgres_protocol::escape::escape_identifier as quote_ident;

/// Returns an expression for a text that is valid with any standard_conforming_strings and client_encoding.
pub fn quote_literal(text: &str) -> String {
    if !text.is_ascii() {
        return ClientEncoding::default().sql_expression(text);
    }
    let escaped = text.replace('\'', "''");
    if escaped.contains('\\') {
        format!("E'{}'", escaped.replace('\\', "\\\\"))
    } else {
        format!("'{escaped}'")
    }
}

/// Returns the body of a `DO` block in dollar quotes, with a tag that no name in the body contains.
pub fn quote_code(body: &str) -> String {
    let mut tag = "$grant$".to_owned();
    while body.contains(&tag) {
        tag.insert(1, '_');
    }
    format!("{tag} {body} {tag}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_backslashes() {
        let cases = [("", "''"), ("plain", "'plain'"), ("o'clock", "'o''clock'"), (r"a\'b", r"E'a\\''b'")];
        for (text, expected) in cases {
            assert_eq!(quote_literal(text), expected);
        }
    }
}
