//! Finds the end of a message, which is all that forwarding needs to know about most messages.
//! Called for each frame in both directions, so it reads only five bytes.

use thiserror::Error;

/// Longest frame accepted from a peer: PostgreSQL's own limit is just below 1 GiB.
pub const MAX_FRAME: usize = (1 << 30) + 1024;

/// Bytes of type and length.
pub const HEADER_LENGTH: usize = 5;

/// Shortest and longest startup packet, as in PostgreSQL (including the length word).
const STARTUP_MIN: usize = 8;
const STARTUP_MAX: usize = 10_000;

/// Type and length of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The type byte.
    pub kind: u8,
    /// Length of the whole frame: type byte, length word and body.
    pub length: usize,
}

/// Bytes that cannot begin a frame; the connection must be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum FrameError {
    #[error("invalid length {length} of message type {:?}", char::from(*.kind))]
    Length { kind: u8, length: u32 },
    #[error("invalid length of startup packet")]
    StartupLength,
    #[error("the server sent a message that is too long")]
    TooLong,
}

/// Reads the header of the frame at the start of `bytes`; `None` if there are less than five bytes.
///
/// # Errors
/// The length is below 4, or the frame is longer than `MAX_FRAME`.
#[inline]
pub fn header(bytes: &[u8]) -> Result<Option<Header>, FrameError> {
    let Some(&[kind, a, b, c, d]) = bytes.first_chunk::<HEADER_LENGTH>() else { return Ok(None) };
    let length = u32::from_be_bytes([a, b, c, d]);
    let whole = length as usize + 1;
    if length < 4 || whole > MAX_FRAME {
        return Err(FrameError::Length { kind, length });
    }
    Ok(Some(Header { kind, length: whole }))
}

/// Returns the total length of the consecutive frames of this kind at the start of `bytes`. The last frame
/// may be incomplete; its full length counts.
pub fn run_length(kind: u8, bytes: &[u8]) -> usize {
    let mut length = 0;
    while let Ok(Some(header)) = header(bytes.get(length..).unwrap_or_default())
        && header.kind == kind
    {
        length += header.length;
    }
    length
}

/// Returns the total length of the complete frames at the start of `bytes`.
pub fn complete_length(bytes: &[u8]) -> usize {
    messages(bytes).map(|(header, _)| header.length).sum()
}

/// Returns the complete messages at the start of `bytes`.
#[inline]
pub fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (Header, &[u8])> {
    std::iter::from_fn(move || {
        let header = header(bytes).ok()??;
        Some((header, bytes.split_off(..header.length)?))
    })
}

/// Returns a message without its type and length.
#[inline]
pub fn body(message: &[u8]) -> &[u8] {
    message.get(HEADER_LENGTH..).unwrap_or_default()
}

/// Returns the bytes before `rest`, which is the end of `bytes`.
#[inline]
pub fn before<'a>(bytes: &'a [u8], rest: &[u8]) -> &'a [u8] {
    bytes.get(..bytes.len().saturating_sub(rest.len())).unwrap_or_default()
}

/// Returns the length of a startup packet (it has no type byte); `None` if there are less than four bytes.
///
/// # Errors
/// The length is out of range.
pub fn startup_length(bytes: &[u8]) -> Result<Option<usize>, FrameError> {
    let Some(word) = bytes.first_chunk::<4>() else { return Ok(None) };
    let length = u32::from_be_bytes(*word) as usize;
    if (STARTUP_MIN..=STARTUP_MAX).contains(&length) {
        Ok(Some(length))
    } else {
        Err(FrameError::StartupLength)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_cases() {
        let length = |length| FrameError::Length { kind: b'Q', length };
        let cases = [
            (&b""[..], Ok(None)),
            (b"Q\0\0\0", Ok(None)),
            (b"Q\0\0\0\x04", Ok(Some(5))),
            (b"Q\0\0\x01\0more", Ok(Some(257))),
            (b"Q\0\0\0\x03", Err(length(3))),
            (b"Q\xff\xff\xff\xff", Err(length(u32::MAX))),
        ];
        for (bytes, want) in cases {
            assert_eq!(header(bytes).map(|h| h.map(|h| h.length)), want, "{bytes:?}");
        }
    }

    #[test]
    fn run_cases() {
        let cases = [
            (&b""[..], 0),
            (b"c\0\0\0\x04", 0),
            (b"d\0\0\0\x05xd\0\0\0\x04c\0\0\0\x04", 11),
            (b"d\0\0\0\x04d\0\0", 5),
            (b"d\0\0\0\x04d\0\0\0\x09xx", 15),
            (b"d\0\0\0\x04d\0\0\0\x03", 5),
        ];
        for (bytes, want) in cases {
            assert_eq!(run_length(b'd', bytes), want, "{bytes:?}");
        }
    }

    #[test]
    fn incomplete_frames_do_not_count() {
        for (bytes, want) in
            [(&b""[..], 0), (b"Q\0\0", 0), (b"S\0\0\0\x04", 5), (b"S\0\0\0\x04Q\0\0\0\x09xx", 5)]
        {
            assert_eq!(complete_length(bytes), want, "{bytes:?}");
        }
    }

    #[test]
    fn startup_length_cases() {
        assert_eq!(startup_length(&[0, 0, 0]), Ok(None));
        assert_eq!(startup_length(&[0, 0, 0, 8]), Ok(Some(8)));
        assert_eq!(startup_length(&[0, 0, 0x27, 0x10]), Ok(Some(10_000)));
        assert_eq!(startup_length(&[0, 0, 0x27, 0x11]), Err(FrameError::StartupLength));
        assert_eq!(startup_length(&[0, 0, 0, 7]), Err(FrameError::StartupLength));
        // The first bytes of a TLS ClientHello.
        assert_eq!(startup_length(&[0x16, 3, 1, 2]), Err(FrameError::StartupLength));
    }
}
