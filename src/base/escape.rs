//! Makes texts of clients and servers safe to print on a terminal, or in a log that is read on one.

/// Escapes control characters, including line breaks, so that a text can neither forge a line nor command the terminal.
pub fn escape_control(text: &str) -> String {
    escape_control_except(text, &[])
}

/// Like [`escape_control`], but leaves the characters in `kept` as they are.
pub(crate) fn escape_control_except(text: &str, kept: &[char]) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() && !kept.contains(&c) { out.extend(c.escape_default()) } else { out.push(c) }
    }
    out
}
