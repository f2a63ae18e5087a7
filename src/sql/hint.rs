//! The comment `/*NO LOAD BALANCE*/`, with which applications of pgpool-II send a read to the primary.

use super::fingerprint::after_blank_or_comment;

/// True if the hint is among the comments before the command. A tracing library may put its own comment first.
pub fn has_primary_hint(mut text: &[u8]) -> bool {
    while let Some(rest) = after_blank_or_comment(text) {
        if text.get(..text.len() - rest.len()).is_some_and(is_primary_hint) {
            return true;
        }
        text = rest;
    }
    false
}

/// True if this comment is the hint. pgpool-II takes any leading comment for it, so applications vary its case and blanks.
pub(super) fn is_primary_hint(comment: &[u8]) -> bool {
    match comment {
        [b'/', b'*', words @ .., b'*', b'/'] => words.trim_ascii().eq_ignore_ascii_case(b"NO LOAD BALANCE"),
        _ => false,
    }
}
