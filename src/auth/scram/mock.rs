//! Stable salts that hide whether a user exists.
//! Each name keeps its salt for the life of the process tree, because a salt that changed between two
//! attempts would reveal an unknown user.

use std::sync::OnceLock;

use super::keys::{Key, hmac};

/// Secret for the salts and for the encryption of shared keys.
/// The only state here that outlives an exchange.
static SECRET: OnceLock<Key> = OnceLock::new();

/// Sets the secret that salts are derived from.
/// Must be called once before the fork, so that all workers send the same salt; further calls have no effect.
pub fn set_mock_secret(secret: [u8; 32]) {
    let _ = SECRET.set(zeroize::Zeroizing::new(secret));
}

/// Derives a key that only processes of this program can compute; `None` if the secret is not set.
/// `text` must begin with a byte that no user name contains, so that the key never equals a user's salt.
pub(crate) fn derive_process_key(text: &[u8]) -> Option<Key> {
    SECRET.get().map(|secret| hmac(&**secret, text))
}

/// Returns the salt of `user`. Creates the secret with `random` if it is not set.
pub(crate) fn salt_for(user: &str, random: &mut dyn FnMut(&mut [u8])) -> [u8; 16] {
    let secret = SECRET.get_or_init(|| {
        let mut secret = Key::default();
        random(&mut *secret);
        secret
    });
    let [salt @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = *hmac(&**secret, user.as_bytes());
    salt
}
