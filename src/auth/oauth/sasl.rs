//! Messages of the SASL mechanism OAUTHBEARER (RFC 7628), without I/O.

use crate::hba::OAuth;

/// Name of the mechanism.
pub const MECHANISM: &str = "OAUTHBEARER";

/// Separates the fields of a message. Alone, it acknowledges the discovery answer.
pub const SEPARATOR: &str = "\x01";

/// Returns the answer that tells a client where to get a token.
pub fn discovery_answer(options: &OAuth) -> String {
    let url = options.provider.discovery_url();
    serde_json::json!({ "status": "invalid_token", "openid-configuration": url, "scope": options.scope })
        .to_string()
}

/// Returns the token in the client's first message, which is empty for discovery; `None` if the message is malformed.
pub fn parse_token(message: &[u8]) -> Option<&str> {
    let (header, fields) =
        std::str::from_utf8(message).ok()?.strip_suffix("\x01\x01")?.split_once(SEPARATOR)?;
    let mut values = fields.split(SEPARATOR).filter_map(|field| field.strip_prefix("auth="));
    // As in PostgreSQL, there is neither channel binding nor an authorization identity.
    let value = values.next()?;
    if !matches!(header, "n,," | "y,,") || values.next().is_some() {
        return None;
    }
    let (scheme, token) = value.split_once(' ').unwrap_or_default();
    (value.is_empty() || scheme.eq_ignore_ascii_case("Bearer")).then(|| token.trim_start_matches(' '))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_taken_only_from_well_formed_message() {
        for (message, token) in [
            ("n,,^auth=Bearer a.b^^", Some("a.b")),
            ("y,,^host=x^auth=bEARER   a^^", Some("a")),
            ("n,,^auth=^^", Some("")),
            ("n,,^auth=Basic a^^", None),
            ("n,,^auth=Bearer a^", None),
            ("n,,^auth=^auth=Bearer a^^", None),
            ("n,a=bob,^auth=Bearer a^^", None),
            ("p=tls-server-end-point,,^auth=Bearer a^^", None),
        ] {
            assert_eq!(parse_token(message.replace('^', SEPARATOR).as_bytes()), token, "{message}");
        }
    }
}
