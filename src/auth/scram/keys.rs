//! SCRAM keys: derived from a password, stored as a verifier, or revealed by a client's proof.

use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hmac::{Hmac, KeyInit, Mac};
use lru::LruCache;
use openssl::hash::MessageDigest;
use openssl::pkcs5::pbkdf2_hmac;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::derivation::{Derivation, DerivationError, DerivationThreads};
use super::text::{decode, decode_key};
use super::{MAX_ITERATIONS, mock};
use base::net::Waker;
use state::shm::Segment;

pub(super) type Key = Zeroizing<[u8; 32]>;

/// Maximum number of entries in a [`SaltedKeys`]. Each user has one entry per node.
const CACHED_KEYS: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

pub(super) fn hmac(key: &[u8], text: &[u8]) -> Key {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes keys of any length");
    Zeroizing::new(mac.chain_update(text).finalize().into_bytes().into())
}

pub(super) fn sha256(text: &[u8]) -> Key {
    Zeroizing::new(Sha256::digest(text).into())
}

pub(super) fn xor(a: &[u8; 32], b: &[u8; 32]) -> Key {
    let mut out = Zeroizing::new(*a);
    out.iter_mut().zip(b).for_each(|(byte, other)| *byte ^= other);
    out
}

/// Normalizes the password with SASLprep.
/// Like PostgreSQL, uses it unchanged if SASLprep fails or leaves nothing.
fn saslprep(password: &str) -> Zeroizing<String> {
    match stringprep::saslprep(password) {
        Ok(text) if !text.is_empty() => Zeroizing::new(text.into_owned()),
        _ => Zeroizing::new(password.to_owned()),
    }
}

/// Computes SaltedPassword, which takes half a millisecond at 4096 iterations.
pub(super) fn salted(password: &str, salt: &[u8], iterations: u32) -> Key {
    let password = saslprep(password);
    let mut key = Zeroizing::new([0; 32]);
    let sha256 = MessageDigest::sha256();
    pbkdf2_hmac(password.as_bytes(), salt, iterations as usize, sha256, &mut *key)
        .expect("SHA-256 is always available");
    key
}

/// Keys that a client derives from its password and a salt.
pub(super) struct ClientKeys {
    pub(super) client_key: Key,
    pub(super) server_key: Key,
}

impl ClientKeys {
    fn new(salted: &Key) -> Self {
        Self { client_key: hmac(&**salted, b"Client Key"), server_key: hmac(&**salted, b"Server Key") }
    }
}

/// SCRAM verifier, as a server stores it in `pg_authid`.
/// Cannot be used to log in, but ServerKey allows impersonating the server. So it is wiped when dropped, and
/// hidden from Debug output.
#[derive(Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Verifier {
    pub(super) iterations: u32,
    pub(super) salt: Vec<u8>,
    pub(super) stored_key: Key,
    pub(super) server_key: Key,
}

impl Verifier {
    /// Parses `SCRAM-SHA-256$ITERATIONS:SALT$STOREDKEY:SERVERKEY`.
    pub fn parse(text: &str) -> Option<Self> {
        let (head, keys) = text.strip_prefix("SCRAM-SHA-256$")?.split_once('$')?;
        let (iterations, salt) = head.split_once(':')?;
        let (stored_key, server_key) = keys.split_once(':')?;
        // PostgreSQL's limit.
        let iterations = iterations.parse().ok().filter(|count| (1..=i32::MAX as u32).contains(count))?;
        Some(Self {
            iterations,
            salt: decode(salt, "salt").ok()?,
            stored_key: Zeroizing::new(decode_key(stored_key, "key").ok()?),
            server_key: Zeroizing::new(decode_key(server_key, "key").ok()?),
        })
    }

    /// Returns the verifier of a password with a new salt, in the format of [`Verifier::parse`] and with PostgreSQL's default cost.
    pub fn text_for(password: &str) -> String {
        let mut salt = [0; 16];
        base::sys::random::fill(&mut salt);
        let Verifier { iterations, stored_key, server_key, .. } = Verifier::derive(password, &salt, 4096);
        let [salt, stored, server] =
            [&salt[..], &stored_key[..], &server_key[..]].map(|bytes| BASE64.encode(bytes));
        format!("SCRAM-SHA-256${iterations}:{salt}${stored}:{server}")
    }

    /// Iteration count, which determines the cost of a check.
    pub(crate) fn iteration_count(&self) -> u32 {
        self.iterations
    }

    /// Describes the derivation of the keys that `password` has with the salt and the iteration count of this verifier.
    pub fn derivation_for(&self, user: &str, password: &str) -> Derivation {
        Derivation::new(user, password, &self.salt, self.iterations)
    }

    /// True if this is the verifier of `password`. It derives the keys, so an event loop must not call it.
    pub fn matches_password(&self, password: &str) -> bool {
        let derived = Verifier::derive(password, &self.salt, self.iterations);
        derived.stored_key.ct_eq(&*self.stored_key).into()
    }

    /// Derives the verifier of a password.
    pub(crate) fn derive(password: &str, salt: &[u8], iterations: u32) -> Self {
        Self::of(ClientKeys::new(&salted(password, salt, iterations)), salt, iterations)
    }

    /// Creates a verifier from keys that were derived already.
    pub(super) fn of(keys: ClientKeys, salt: &[u8], iterations: u32) -> Self {
        let ClientKeys { client_key, server_key } = keys;
        Self { iterations, salt: salt.to_vec(), stored_key: sha256(&*client_key), server_key }
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier")
    }
}

/// Keys that a client revealed by proving a verifier, or that were derived from the password that it sent.
/// They suffice to log in as that user to any server that has the same verifier, and reveal no more than the
/// client has sent.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub struct ProvedKeys {
    pub(super) salt: Vec<u8>,
    pub(super) iterations: u32,
    pub(super) client_key: Key,
    pub(super) server_key: Key,
}

impl ProvedKeys {
    pub(super) fn new(verifier: &Verifier, client_key: Key) -> Self {
        Self {
            salt: verifier.salt.clone(),
            iterations: verifier.iterations,
            client_key,
            server_key: verifier.server_key.clone(),
        }
    }

    pub(super) fn derived(salted: &Key, salt: &[u8], iterations: u32) -> Self {
        let ClientKeys { client_key, server_key } = ClientKeys::new(salted);
        Self { salt: salt.to_vec(), iterations, client_key, server_key }
    }

    pub(crate) fn server_key(&self) -> &[u8] {
        &*self.server_key
    }

    /// True if a client has proved this verifier with them.
    pub(crate) fn belong_to(&self, verifier: &Verifier) -> bool {
        sha256(&*self.client_key).ct_eq(&*verifier.stored_key).into()
    }
}

impl PartialEq for ProvedKeys {
    fn eq(&self, other: &Self) -> bool {
        self.salt == other.salt
            && self.iterations == other.iterations
            && bool::from(
                self.client_key.ct_eq(&*other.client_key) & self.server_key.ct_eq(&*other.server_key),
            )
    }
}

impl Eq for ProvedKeys {}

impl fmt::Debug for ProvedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProvedKeys")
    }
}

/// Cache of SaltedPasswords, for logins of clients and to servers.
/// Deriving one costs more than the rest of a login.
pub struct SaltedKeys {
    /// By salt and iteration count.
    entries: LruCache<(Vec<u8>, u32), Entry>,
    /// Shared memory with the keys of all processes.
    shared: Option<Segment>,
    /// `None` if the owner may block, and so derives keys in its own thread.
    threads: Option<DerivationThreads>,
}

struct Entry {
    /// Hash of the password, so that the entry becomes invalid when pool_passwd changes.
    password: Key,
    salted: Key,
}

impl SaltedKeys {
    /// Creates an empty cache for this process only.
    pub fn new() -> Self {
        // Grows as needed: reserving the full table would cost every worker its memory.
        let mut entries = LruCache::unbounded();
        entries.resize(CACHED_KEYS);
        Self { entries, shared: None, threads: None }
    }

    /// Creates a cache that shares its keys with the other processes.
    pub fn shared(segment: Segment) -> Self {
        Self { shared: Some(segment), ..Self::new() }
    }

    /// Moves derivations to threads. They trigger `waker` for each result; the owner must then call [`Self::start_waiting`].
    pub fn with_threads(self, waker: Waker) -> Self {
        Self { threads: Some(DerivationThreads::new(waker)), ..self }
    }

    pub(super) fn has_threads(&self) -> bool {
        self.threads.is_some()
    }

    /// Starts the derivations that have waited for a free thread.
    pub fn start_waiting(&mut self) {
        if let Some(threads) = &mut self.threads {
            threads.start_waiting();
        }
    }

    /// Starts or queues a derivation, whether or not its keys are cached. Without threads, it is finished on return.
    ///
    /// # Errors
    /// The iteration count is too high, or too many derivations are waiting.
    pub fn derive(&mut self, wanted: Derivation) -> Result<Arc<Derivation>, DerivationError> {
        if wanted.iterations > MAX_ITERATIONS {
            return Err(DerivationError::TooManyIterations(wanted.iterations));
        }
        match &mut self.threads {
            Some(threads) => threads.submit(wanted),
            None => {
                wanted.run();
                Ok(Arc::new(wanted))
            }
        }
    }

    /// Like [`Self::derive`], but returns a finished derivation if the keys are known.
    ///
    /// # Errors
    /// As for [`Self::derive`].
    pub fn find_or_derive(&mut self, wanted: Derivation) -> Result<Arc<Derivation>, DerivationError> {
        if let Some(salted) = self.find(&wanted.password, &wanted.salt, wanted.iterations) {
            wanted.result.get_or_init(|| Ok(salted));
            return Ok(Arc::new(wanted));
        }
        match self.threads.as_ref().and_then(|threads| threads.find_finished(&wanted)) {
            Some(finished) => Ok(finished),
            None => self.derive(wanted),
        }
    }

    /// Caches the result of a derivation whose password a server has accepted, or pool_passwd has. If wrong passwords were cached
    /// too, a stranger could displace the keys of the right ones.
    pub fn remember(&mut self, accepted: &Derivation) {
        let Derivation { password, salt, iterations, result, .. } = accepted;
        if let Some(Ok(salted)) = result.get()
            && self.find(password, salt, *iterations).is_none()
        {
            self.store(password, salt, *iterations, salted);
        }
    }

    /// Returns the keys from the cache, or else derives them in the calling thread and caches them.
    pub(super) fn get(&mut self, password: &str, salt: &[u8], iterations: u32) -> ClientKeys {
        let salted = self.find(password, salt, iterations).unwrap_or_else(|| {
            let salted = salted(password, salt, iterations);
            self.store(password, salt, iterations, &salted);
            salted
        });
        ClientKeys::new(&salted)
    }

    /// Returns SaltedPassword if this process or another one has cached it.
    pub(super) fn find(&mut self, password: &str, salt: &[u8], iterations: u32) -> Option<Key> {
        let name = (salt.to_vec(), iterations);
        let tag = sha256(password.as_bytes());
        if let Some(entry) = self.entries.get(&name)
            && bool::from(entry.password.ct_eq(&*tag))
        {
            return Some(entry.salted.clone());
        }
        let segment = self.shared.as_ref()?;
        let salted = SharedKeySlot::of(&tag, salt, iterations)?.key(segment)?;
        self.entries.put(name, Entry { password: tag, salted: salted.clone() });
        Some(salted)
    }

    fn store(&mut self, password: &str, salt: &[u8], iterations: u32, salted: &Key) {
        let tag = sha256(password.as_bytes());
        if let Some(segment) = &self.shared
            && let Some(slot) = SharedKeySlot::of(&tag, salt, iterations)
        {
            slot.store(segment, salted);
        }
        self.entries.put((salt.to_vec(), iterations), Entry { password: tag, salted: salted.clone() });
    }
}

/// Name and encryption mask of a key in shared memory.
/// Computing either needs both the password and this program's secret, so that a reader of the memory can
/// neither use a key nor try passwords.
struct SharedKeySlot {
    name: Key,
    mask: Key,
}

impl SharedKeySlot {
    fn of(password: &Key, salt: &[u8], iterations: u32) -> Option<Self> {
        let half = |kind| {
            let text =
                Zeroizing::new([&[0, kind][..], &**password, &iterations.to_ne_bytes(), salt].concat());
            mock::derive_process_key(&text)
        };
        Some(Self { name: half(b'n')?, mask: half(b'm')? })
    }

    fn key(&self, segment: &Segment) -> Option<Key> {
        segment.scram_keys.find(&self.name).map(|masked| xor(&masked, &self.mask))
    }

    fn store(&self, segment: &Segment, salted: &Key) {
        segment.scram_keys.store(&self.name, &xor(salted, &self.mask));
    }
}

impl Default for SaltedKeys {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for SaltedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SaltedKeys").field("entries", &self.entries.len()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::shm::Sizes;

    #[test]
    fn saslprep_failure_keeps_the_password() {
        let cases = [
            ("plain", "plain"),
            ("I\u{AD}X", "IX"),
            ("\u{AA}", "a"),
            ("\u{2168}", "IX"),
            ("a\u{A0}b", "a b"),
            // SASLprep fails, or leaves nothing: unchanged.
            ("bell\u{7}", "bell\u{7}"),
            ("\u{627}1", "\u{627}1"),
            ("\u{AD}", "\u{AD}"),
        ];
        for (password, want) in cases {
            assert_eq!(*saslprep(password), want, "{password:?}");
        }
    }

    #[test]
    fn verifier_text_is_parsed() {
        let text = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$\
                    WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";
        let read = Verifier::parse(text).unwrap();
        let salt = decode("W22ZaJ0SNY7soEsUEjb6gQ==", "").unwrap();
        assert!(read == Verifier::derive("pencil", &salt, 4096), "the verifier of RFC 7677's password");
        assert_eq!(format!("{read:?}"), "Verifier");
        for odd in [&text[1..], &text[..60], "SCRAM-SHA-256$0:AA==$AA==:AA==", "SCRAM-SHA-256$", ""] {
            assert!(Verifier::parse(odd).is_none(), "{odd}");
        }
    }

    #[test]
    fn changed_password_invalidates_cached_keys() {
        let mut keys = SaltedKeys::new();
        let one = keys.get("one", b"salt", 2).client_key;
        assert_eq!(keys.find("one", b"salt", 2), Some(salted("one", b"salt", 2)));
        assert_eq!(keys.find("two", b"salt", 2), None);
        assert_ne!(keys.get("two", b"salt", 2).client_key, one);
        assert_eq!(keys.entries.len(), 1);
    }

    #[test]
    fn key_is_derived_once_for_all_processes() {
        mock::salt_for("", &mut base::sys::random::fill);
        let segment = Segment::create(Sizes::default()).unwrap();
        SaltedKeys::shared(segment).get("password", b"salt", 2);
        let mut other_process = SaltedKeys::shared(segment);
        assert_eq!(other_process.find("password", b"salt", 2), Some(salted("password", b"salt", 2)));
        for (password, salt, iterations) in
            [("other", "salt", 2), ("password", "tlas", 2), ("password", "salt", 3)]
        {
            assert_eq!(other_process.find(password, salt.as_bytes(), iterations), None);
        }
    }

    #[test]
    fn only_accepted_passwords_are_cached() {
        let mut keys = SaltedKeys::new();
        let right = keys.find_or_derive(Derivation::new("ann", "right", b"salt", 2)).unwrap();
        keys.remember(&right);
        keys.find_or_derive(Derivation::new("ann", "wrong", b"salt", 2)).unwrap();
        assert_eq!(keys.find("wrong", b"salt", 2), None);
        assert_eq!(keys.find("right", b"salt", 2), Some(salted("right", b"salt", 2)));
    }
}
