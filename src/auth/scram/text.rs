//! Text format of SCRAM messages: `a=value` attributes separated by commas.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::ScramError;

/// Decodes a message, which must be UTF-8 without NUL.
pub(super) fn utf8(bytes: &[u8]) -> Result<&str, ScramError> {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => Ok(text),
        _ => Err(ScramError::Malformed("invalid text encoding")),
    }
}

/// Returns the value of the next attribute in `parts`, which must be called `name`.
pub(super) fn attribute<'a>(
    parts: &mut std::str::Split<'a, char>,
    name: char,
    problem: &'static str,
) -> Result<&'a str, ScramError> {
    let part = parts.next().ok_or(ScramError::Malformed(problem))?;
    let value = part.strip_prefix(name).and_then(|rest| rest.strip_prefix('='));
    value.ok_or(ScramError::Malformed(problem))
}

/// Checks that a nonce is printable and not empty.
/// It cannot contain a comma, which separates attributes.
pub(super) fn nonce(value: &str) -> Result<&str, ScramError> {
    if !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_graphic()) {
        Ok(value)
    } else {
        Err(ScramError::Malformed("unprintable nonce"))
    }
}

pub(super) fn decode(value: &str, problem: &'static str) -> Result<Vec<u8>, ScramError> {
    STANDARD.decode(value).map_err(|_| ScramError::Malformed(problem))
}

/// Decodes the 32 bytes of a proof, signature or key.
pub(super) fn decode_key(value: &str, problem: &'static str) -> Result<[u8; 32], ScramError> {
    decode(value, problem)?.try_into().map_err(|_| ScramError::Malformed(problem))
}

pub(super) fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}
