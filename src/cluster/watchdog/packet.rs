//! Packets between members: type, command number, length, and data (usually JSON).

/// Maximum length of the data. A description of 128 members and nodes has about 40 KiB.
const MAX_DATA_LENGTH: usize = 256 * 1024;
const HEADER_LENGTH: usize = 9;

/// Message from one member to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// Type; see [`kind`].
    pub kind: u8,
    /// Command number; a reply has the number of its request.
    pub id: u32,
    pub data: Vec<u8>,
}

/// Packet types, with pgpool-II's values.
pub mod kind {
    #![allow(missing_docs)]
    pub const ADD: u8 = b'A';
    pub const ASK_INFO: u8 = b'B';
    pub const DECLARE: u8 = b'C';
    pub const DATA: u8 = b'D';
    pub const ERROR: u8 = b'E';
    pub(crate) const FAILOVER_BEGINS: u8 = b'F';
    pub(crate) const ACCEPT: u8 = b'G';
    pub(crate) const FAILOVER_ENDS: u8 = b'H';
    pub const INFO: u8 = b'I';
    pub const JOIN: u8 = b'J';
    pub(crate) const VOTES_WANTED: u8 = b'K';
    pub(crate) const BEACON: u8 = b'M';
    pub const REJECT: u8 = b'R';
    pub(crate) const STAND_FOR_LEADER: u8 = b'S';
    pub(crate) const LEAVE: u8 = b'X';
    pub(crate) const ASK_SETTINGS: u8 = b'Y';
    pub const SETTINGS: u8 = b'Z';
    pub const SERVICE: u8 = b'#';
    pub(crate) const RESULT: u8 = b'-';
    pub(crate) const FAILOVER_COMMAND: u8 = b'f';
    pub const RECOVERY: u8 = b'r';
    pub(crate) const ASK_DATA: u8 = b'd';
    pub const COMMAND: u8 = b'!';
    /// Only pgbalancer: the request for TLS, and its answer.
    pub const START_TLS: u8 = b'~';
    /// Only pgbalancer, and only over TLS: the key of the sender's heartbeats.
    pub const HEARTBEAT_KEY: u8 = b'^';
}

impl Packet {
    /// Removes the first packet from the input; `None` if it is incomplete.
    ///
    /// # Errors
    /// If the data is not of the watchdog protocol.
    pub fn take_from(input: &mut Vec<u8>) -> Result<Option<Packet>, String> {
        let Some(head) = input.first_chunk::<HEADER_LENGTH>() else { return Ok(None) };
        let [kind, a, b, c, d, e, f, g, h] = *head;
        let length = u32::from_be_bytes([e, f, g, h]) as usize;
        if !kind.is_ascii_graphic() || length > MAX_DATA_LENGTH {
            return Err(format!("invalid watchdog packet of type {kind} with {length} bytes"));
        }
        let Some(data) = input.get(HEADER_LENGTH..HEADER_LENGTH + length).map(<[u8]>::to_vec) else {
            return Ok(None);
        };
        input.drain(..HEADER_LENGTH + length);
        Ok(Some(Packet { kind, id: u32::from_be_bytes([a, b, c, d]), data }))
    }

    /// Encodes the packet.
    pub fn bytes(&self) -> Vec<u8> {
        let length = u32::try_from(self.data.len()).unwrap_or(u32::MAX);
        [&[self.kind][..], &self.id.to_be_bytes(), &length.to_be_bytes(), &self.data].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_are_parsed_from_any_fragments() {
        let packets = [
            Packet { kind: kind::ADD, id: 1, data: b"{}".to_vec() },
            Packet { kind: kind::ACCEPT, id: u32::MAX, data: Vec::new() },
        ];
        let stream = packets.iter().flat_map(Packet::bytes).collect::<Vec<_>>();
        assert_eq!(stream.get(..11), Some(&b"A\0\0\0\x01\0\0\0\x02{}"[..]));
        let mut input = Vec::new();
        let mut found = Vec::new();
        for byte in stream {
            input.push(byte);
            found.extend(Packet::take_from(&mut input).unwrap());
        }
        assert_eq!(found, packets);
        assert!(input.is_empty());
    }

    #[test]
    fn invalid_header_is_rejected_before_its_data() {
        for wrong in [*b"A\0\0\0\x01\xff\0\0\0", *b"\0\0\0\0\x01\0\0\0\0"] {
            let error = Packet::take_from(&mut wrong.to_vec()).err().unwrap();
            assert!(error.contains("invalid watchdog packet"), "{error}");
        }
        let error = Packet::take_from(&mut b"GET / HTTP/1.1\r\n".to_vec()).err().unwrap();
        assert!(error.contains("invalid watchdog packet of type 71"), "{error}");
    }
}
