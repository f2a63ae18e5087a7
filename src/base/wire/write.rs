//! Builds frames for both directions; the length is filled in when the body is complete.

/// Appends a frame: type byte, length word, then the output of `body`.
#[inline]
pub fn frame(out: &mut Vec<u8>, kind: u8, body: impl FnOnce(&mut Vec<u8>)) {
    out.push(kind);
    packet(out, body);
}

/// Appends a packet without type byte, as used before the startup message.
#[inline]
pub(super) fn packet(out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    body(out);
    // No peer accepts a message over 1 GiB, so a message with a longer body is rejected there.
    let length = i32::try_from(out.len() - start).unwrap_or(i32::MAX);
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

/// Appends a string and its NUL. Cuts it at an inner NUL, which would let a string forge the next field.
#[inline]
pub fn string(out: &mut Vec<u8>, text: &[u8]) {
    // Most names are empty.
    if !text.is_empty() {
        let end = memchr::memchr(0, text).unwrap_or(text.len());
        out.extend_from_slice(&text[..end]);
    }
    out.push(0);
}

#[inline]
pub fn i32(out: &mut Vec<u8>, value: i32) {
    out.extend_from_slice(&value.to_be_bytes());
}

#[inline]
pub(super) fn u32(out: &mut Vec<u8>, value: u32) {
    out.extend_from_slice(&value.to_be_bytes());
}

/// Appends a count of 16 bits.
#[inline]
pub(super) fn count(out: &mut Vec<u8>, count: usize) {
    out.extend_from_slice(&u16::try_from(count).unwrap_or(u16::MAX).to_be_bytes());
}

/// Appends a length word and the bytes, or -1 for a null.
#[inline]
pub(super) fn value(out: &mut Vec<u8>, value: Option<&[u8]>) {
    match value {
        None => i32(out, -1),
        Some(bytes) => {
            i32(out, i32::try_from(bytes.len()).unwrap_or(i32::MAX));
            out.extend_from_slice(bytes);
        }
    }
}
