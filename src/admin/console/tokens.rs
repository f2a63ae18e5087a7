//! Tokens of console commands.

/// Splits off a run of letters, digits and underscores.
pub(super) fn split_word(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let is_letter = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let end = text.iter().position(|byte| !is_letter(byte)).unwrap_or(text.len());
    text.split_at_checked(end).filter(|(word, _)| !word.is_empty())
}

/// Splits off a quoted string. A doubled quote stands for one.
pub(super) fn split_quoted(text: &[u8]) -> Option<(String, &[u8])> {
    let (quote, mut rest) = text.split_first()?;
    let mut found = Vec::new();
    loop {
        let end = rest.iter().position(|byte| byte == quote)?;
        let (part, after) = rest.split_at_checked(end)?;
        found.extend_from_slice(part);
        match after {
            [_, second, ..] if second == quote => {
                found.push(*quote);
                rest = after.get(2..)?;
            }
            _ => return Some((String::from_utf8(found).ok()?, after.get(1..)?)),
        }
    }
}

/// Splits off an identifier. As in SQL, only a quoted one keeps its case.
pub(super) fn split_identifier(text: &[u8]) -> Option<(String, &[u8])> {
    let text = text.trim_ascii_start();
    match text {
        [b'"', ..] => split_quoted(text).filter(|(name, _)| !name.is_empty()),
        _ => {
            let (name, rest) = split_word(text)?;
            Some((String::from_utf8(name.to_ascii_lowercase()).ok()?, rest))
        }
    }
}

/// Returns an identifier if nothing follows it.
pub(super) fn single_identifier(text: &[u8]) -> Option<String> {
    split_identifier(text).filter(|(_, rest)| is_end(rest)).map(|(name, _)| name)
}

/// True if the rest is white space and semicolons.
pub(super) fn is_end(text: &[u8]) -> bool {
    text.iter().all(|byte| byte.is_ascii_whitespace() || *byte == b';')
}
