//! Heartbeat packet of the life check: pgpool-II's C structure of 352 bytes, as it lies in memory.
//! Uses no sockets.

use std::time::Duration;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use thiserror::Error;

use super::Member;

/// Length of a packet in bytes.
pub const PACKET_LENGTH: usize = 352;

const NAME_LENGTH: usize = 254;
const PORT_AT: usize = 256;
const SECONDS_AT: usize = 264;
const MICROS_AT: usize = 272;
const SIGNATURE_OFFSET: usize = 280;
const SIGNATURE_LENGTH: usize = 64;

/// Content of a heartbeat packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// Host of the sender, as all members have it in `hostnameN`.
    pub from: String,
    /// Port of the sender for clients.
    pub pgpool_port: u16,
    /// Time of sending, since 1970 by the sender's clock.
    pub sent: Duration,
}

/// Reason why a heartbeat is rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BadHeartbeat {
    /// Wrong length.
    #[error("it has {0} bytes instead of {PACKET_LENGTH}")]
    Length(usize),
    /// Invalid host, port or time.
    #[error("invalid host, port or time")]
    Field,
    /// Not signed with the key of its sender.
    #[error("its signature does not match the key of the member")]
    Signature,
}

impl Heartbeat {
    /// Builds the packet. With an empty key it is not signed, as in pgpool-II.
    pub fn packet(&self, key: &str) -> [u8; PACKET_LENGTH] {
        let mut packet = [0; PACKET_LENGTH];
        let (seconds, micros) = self.timestamp();
        // The last byte stays zero: C reads the name up to it.
        put(&mut packet, 0, self.from.as_bytes().get(..NAME_LENGTH - 1).unwrap_or(self.from.as_bytes()));
        put(&mut packet, PORT_AT, &u32::from(self.pgpool_port).to_be_bytes());
        put(&mut packet, SECONDS_AT, &seconds.to_be_bytes());
        put(&mut packet, MICROS_AT, &micros.to_be_bytes());
        if !key.is_empty() {
            let signature: String =
                self.hmac(key).finalize().into_bytes().iter().map(|b| format!("{b:02x}")).collect();
            put(&mut packet, SIGNATURE_OFFSET, signature.as_bytes());
        }
        packet
    }

    /// Parses a packet.
    ///
    /// # Errors
    /// If it is malformed, or if there is a key and the signature does not match.
    pub fn read(packet: &[u8], key: &str) -> Result<Heartbeat, BadHeartbeat> {
        let whole: &[u8; PACKET_LENGTH] =
            packet.try_into().map_err(|_| BadHeartbeat::Length(packet.len()))?;
        let number = |at: usize| read_u32(whole, at).ok_or(BadHeartbeat::Field);
        let seconds = number(SECONDS_AT)?;
        let micros = number(MICROS_AT)?;
        let name = whole.iter().take(NAME_LENGTH).take_while(|byte| **byte != 0).copied().collect();
        let heartbeat = Heartbeat {
            from: String::from_utf8(name).map_err(|_| BadHeartbeat::Field)?,
            pgpool_port: u16::try_from(number(PORT_AT)?).map_err(|_| BadHeartbeat::Field)?,
            sent: Duration::from_secs(seconds.into()) + Duration::from_micros(micros.into()),
        };
        let signature = whole.get(SIGNATURE_OFFSET..SIGNATURE_OFFSET + SIGNATURE_LENGTH).and_then(unhex);
        let proves = |signature: Vec<u8>| heartbeat.hmac(key).verify_slice(&signature).is_ok();
        if !key.is_empty() && !signature.is_some_and(proves) {
            return Err(BadHeartbeat::Signature);
        }
        Ok(heartbeat)
    }

    /// True if the heartbeat names this member as its sender.
    pub fn is_from(&self, member: &Member) -> bool {
        member.host == self.from && member.pgpool_port == self.pgpool_port
    }

    /// Seconds and microseconds as in the packet; 32-bit seconds end in 2106.
    fn timestamp(&self) -> (u32, u32) {
        (u32::try_from(self.sent.as_secs()).unwrap_or(u32::MAX), self.sent.subsec_micros())
    }

    fn hmac(&self, key: &str) -> Hmac<Sha256> {
        let (seconds, micros) = self.timestamp();
        let text = format!("tv_sec={seconds} tv_usec={micros} from={}", self.from);
        let mac = Hmac::<Sha256>::new_from_slice(key.as_bytes()).expect("HMAC takes keys of any length");
        mac.chain_update(text)
    }
}

fn put(packet: &mut [u8; PACKET_LENGTH], at: usize, bytes: &[u8]) {
    packet.iter_mut().skip(at).zip(bytes).for_each(|(place, byte)| *place = *byte);
}

fn read_u32(packet: &[u8; PACKET_LENGTH], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(packet.get(at..at + 4)?.try_into().ok()?))
}

fn unhex(text: &[u8]) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(text).ok()?;
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn beat(from: &str) -> Heartbeat {
        let sent = Duration::new(1_800_000_000, 123_456_000);
        Heartbeat { from: from.to_owned(), pgpool_port: 9999, sent }
    }

    #[test]
    fn packet_layout_equals_pgpools() {
        let packet = beat("one").packet("");
        let mut expected = [0; PACKET_LENGTH];
        expected[..3].copy_from_slice(b"one");
        expected[256..260].copy_from_slice(&[0, 0, 0x27, 0x0f]);
        expected[264..268].copy_from_slice(&1_800_000_000_u32.to_be_bytes());
        expected[272..276].copy_from_slice(&123_456_u32.to_be_bytes());
        assert_eq!(packet, expected);
    }

    #[test]
    fn packet_round_trips() {
        for (from, key) in [("one", ""), ("one", "secret"), ("", "k")] {
            assert_eq!(Heartbeat::read(&beat(from).packet(key), key), Ok(beat(from)));
        }
        let long = Heartbeat::read(&beat(&"x".repeat(300)).packet(""), "").unwrap();
        assert_eq!(long.from.len(), 253);
    }

    #[test]
    fn heartbeat_with_wrong_signature_is_rejected() {
        let mut packet = beat("one").packet("secret");
        assert_eq!(Heartbeat::read(&packet, "other"), Err(BadHeartbeat::Signature));
        assert_eq!(Heartbeat::read(&beat("one").packet(""), "secret"), Err(BadHeartbeat::Signature));
        packet[267] ^= 1;
        assert_eq!(Heartbeat::read(&packet, "secret"), Err(BadHeartbeat::Signature), "another time");
    }

    #[test]
    fn malformed_packets_are_rejected() {
        assert_eq!(Heartbeat::read(b"x", ""), Err(BadHeartbeat::Length(1)));
        assert_eq!(Heartbeat::read(&[0; 353], ""), Err(BadHeartbeat::Length(353)));
        assert_eq!(Heartbeat::read(&[0xff; PACKET_LENGTH], ""), Err(BadHeartbeat::Field));
    }
}
