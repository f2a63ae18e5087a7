//! Framing of PCP packets.

use base::wire::frame::{self, FrameError};
use base::wire::write;

/// Packets of this length or more are refused (pgpool-II: MAX_PCP_PACKET_LENGTH). All requests are far
/// shorter.
pub(super) const MAX_PACKET_LENGTH: usize = 260;

/// First string of a successful answer.
pub(super) const COMPLETE: &str = "CommandComplete";

/// Start of the input buffer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ParsedPacket<'a> {
    /// Incomplete packet.
    Incomplete,
    /// Complete packet; `length` includes the header.
    Packet { kind: u8, body: &'a [u8], length: usize },
    /// Invalid length. The rest of the input cannot be parsed.
    InvalidLength(i32),
}

/// Parses the packet at the start of `input`.
pub(super) fn parse_packet(input: &[u8]) -> ParsedPacket<'_> {
    let header = match frame::header(input) {
        Ok(None) => return ParsedPacket::Incomplete,
        Ok(Some(header)) => header,
        Err(FrameError::Length { length, .. }) => return ParsedPacket::InvalidLength(length.cast_signed()),
        Err(FrameError::StartupLength | FrameError::TooLong) => return ParsedPacket::InvalidLength(0),
    };
    // The length field does not count the type byte.
    if header.length > MAX_PACKET_LENGTH {
        return ParsedPacket::InvalidLength(i32::try_from(header.length - 1).unwrap_or(i32::MAX));
    }
    match input.get(5..header.length) {
        Some(body) => ParsedPacket::Packet { kind: header.kind, body, length: header.length },
        None => ParsedPacket::Incomplete,
    }
}

/// Appends a packet of NUL-terminated strings.
pub(super) fn put(out: &mut Vec<u8>, kind: u8, strings: &[&str]) {
    write::frame(out, kind, |out| strings.iter().for_each(|text| write::string(out, text.as_bytes())));
}

/// Appends a packet with the number of packets that follow, as text.
pub(super) fn put_count(out: &mut Vec<u8>, kind: u8, count: usize) {
    put(out, kind, &["ArraySize", &count.to_string()]);
}

/// Appends the packet that reports success.
pub(super) fn put_complete(out: &mut Vec<u8>, kind: u8) {
    put(out, kind, &[COMPLETE]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_are_parsed_and_lengths_checked() {
        let packet = |kind, body, length| ParsedPacket::Packet { kind, body, length };
        let longest = [b"L\0\0\x01\x03".to_vec(), vec![7; 255]].concat();
        for (input, expected) in [
            (&b""[..], ParsedPacket::Incomplete),
            (b"L\0\0\0", ParsedPacket::Incomplete),
            (b"L\0\0\0\x04", packet(b'L', b"", 5)),
            (b"I\0\0\0\x06-1", packet(b'I', b"-1", 7)),
            (b"I\0\0\0\x061", ParsedPacket::Incomplete),
            (b"M\0\0\0\x04R\0\0", packet(b'M', b"", 5)),
            (b"L\0\0\0\x03", ParsedPacket::InvalidLength(3)),
            (b"L\0\0\0\0", ParsedPacket::InvalidLength(0)),
            (b"L\xff\xff\xff\xfb", ParsedPacket::InvalidLength(-5)),
            (b"L\x7f\xff\xff\xff", ParsedPacket::InvalidLength(i32::MAX)),
            (b"L\0\0\x01\x04", ParsedPacket::InvalidLength(260)),
            (&longest, packet(b'L', &[7; 255], 260)),
        ] {
            assert_eq!(parse_packet(input), expected, "{input:?}");
        }
    }

    #[test]
    fn packets_equal_those_of_pgpool() {
        let mut out = Vec::new();
        put_count(&mut out, b'i', 2);
        put_complete(&mut out, b'i');
        put(&mut out, b'l', &["a\0forged", ""]);
        assert_eq!(out, b"i\0\0\0\x10ArraySize\x002\0i\0\0\0\x14CommandComplete\0l\0\0\0\x07a\0\0");
    }
}
