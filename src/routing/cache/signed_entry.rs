//! Entries in memcached: names are HMACs that reveal no query text, values are signed with an HMAC.
//!
//! Each start generates a new secret, so a program instance finds only its own entries. It could not validate
//! others: it does not know the writes that an earlier or another instance has tracked.

use std::fmt;
use std::fmt::Write as _;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::Key;

/// Prefix of all names, so that administrators recognize them.
const PREFIX: &str = "pgbalancer:";

/// Start of each value. Change the number if the entry format changes.
const MAGIC: &[u8; 4] = b"pgb1";

/// Length of the HMAC in bytes.
const HMAC_LENGTH: usize = 32;

/// Name of an entry in memcached.
#[derive(Clone, PartialEq, Eq)]
pub struct EntryName(String);

impl EntryName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for EntryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Creates names and signs entries.
pub(super) struct EntrySigner(Hmac<Sha256>);

impl EntrySigner {
    pub(super) fn new(secret: &[u8]) -> EntrySigner {
        EntrySigner(Hmac::new_from_slice(secret).expect("HMAC takes keys of any length"))
    }

    pub(super) fn name(&self, key: &Key) -> EntryName {
        let mut name = String::with_capacity(PREFIX.len() + 2 * HMAC_LENGTH);
        name.push_str(PREFIX);
        for byte in self.hmac(b'n', key.bytes()).finalize().into_bytes() {
            // Writing to a string does not fail.
            let _ = write!(name, "{byte:02x}");
        }
        EntryName(name)
    }

    /// Signs an entry: magic, HMAC, bytes.
    pub(super) fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        let proof = self.hmac(b'v', bytes).finalize().into_bytes();
        [MAGIC, &proof[..], bytes].concat()
    }

    /// Returns the bytes of an entry if its signature is valid.
    pub(super) fn verify<'a>(&self, signed: &'a [u8]) -> Option<&'a [u8]> {
        let (proof, bytes) = signed.strip_prefix(MAGIC)?.split_at_checked(HMAC_LENGTH)?;
        self.hmac(b'v', bytes).verify_slice(proof).is_ok().then_some(bytes)
    }

    fn hmac(&self, purpose: u8, bytes: &[u8]) -> Hmac<Sha256> {
        self.0.clone().chain_update([purpose]).chain_update(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_hides_the_query_and_depends_on_the_secret() {
        let key = |text: &str| Key::of_query("user", "database", b"", text.as_bytes());
        let seal = EntrySigner::new(b"one");
        let other = EntrySigner::new(b"two");
        let name = seal.name(&key("SELECT secret\r\n"));
        assert_eq!(name, seal.name(&key("SELECT secret\r\n")));
        assert!(name != seal.name(&key("SELECT")) && name != other.name(&key("SELECT secret\r\n")));
        let digits = name.as_str().strip_prefix("pgbalancer:").unwrap();
        assert!(digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()), "{name:?}");
    }

    #[test]
    fn changed_or_foreign_entries_are_rejected() {
        let seal = EntrySigner::new(b"one");
        let sealed = seal.sign(b"a result");
        assert_eq!(seal.verify(&sealed), Some(&b"a result"[..]));
        assert_eq!(EntrySigner::new(b"two").verify(&sealed), None);
        assert!((0..sealed.len()).all(|end| seal.verify(&sealed[..end]).is_none()));
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!(seal.verify(&changed), None, "{at}");
        }
        assert_eq!(seal.verify(&[&sealed[..], b" more"].concat()), None);
    }
}
