//! TLS 1.3 between instances of pgbalancer that know the same secret. Needs no certificates.
//!
//! The handshake proves the secret in both directions. It also names the receiver, so a connection cannot be redirected to
//! another instance or service with the same secret.

use std::cell::RefCell;
use std::io::Write;

use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::pkcs5::pbkdf2_hmac;
use openssl::ssl::{Ssl, SslContextBuilder, SslMethod, SslVerifyMode, SslVersion};
use zeroize::Zeroizing;

/// Inputs of the key derivation, which slows down the guessing of a secret. They are part of the protocol.
const SALT: &[u8] = b"pgbalancer shared key 1";
const ITERATIONS: usize = 100_000;

/// OpenSSL uses SHA-256 for the keys of its callbacks.
const CIPHER_SUITES: &str = "TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256";

thread_local! {
    /// The last secret and its key. Each reload asks for the key again, and would otherwise repeat the slow derivation.
    static LAST_KEY: RefCell<Option<(Zeroizing<String>, SharedKey)>> = const { RefCell::new(None) };
}

/// Pre-shared key for TLS.
#[derive(Clone)]
pub struct SharedKey(pub(super) Zeroizing<[u8; 32]>);

impl SharedKey {
    /// Derives the key, which takes about 100 ms unless the secret is that of the last call.
    ///
    /// # Errors
    /// Out of memory.
    pub fn derive(secret: &str) -> Result<SharedKey, ErrorStack> {
        LAST_KEY.with_borrow_mut(|last| {
            if let Some((last_secret, key)) = last
                && last_secret.as_str() == secret
            {
                return Ok(key.clone());
            }
            let mut key = SharedKey(Zeroizing::new([0; 32]));
            pbkdf2_hmac(secret.as_bytes(), SALT, ITERATIONS, MessageDigest::sha256(), key.0.as_mut())?;
            *last = Some((Zeroizing::new(secret.to_owned()), key.clone()));
            Ok(key)
        })
    }

    /// Creates the client side of a connection to the receiver with this name.
    ///
    /// # Errors
    /// Out of memory.
    pub fn connect(&self, receiver: &str) -> Result<Ssl, ErrorStack> {
        let mut builder = builder()?;
        let key = self.0.clone();
        let name = format!("{receiver}\0");
        // No authority is loaded: a server that shows a certificate instead of the key is rejected.
        builder.set_verify(SslVerifyMode::PEER);
        builder.set_psk_client_callback(move |_, _, mut identity, mut room| {
            let written = identity.write_all(name.as_bytes()).and_then(|()| room.write_all(&*key));
            Ok(written.map_or(0, |()| key.len()))
        });
        let mut ssl = Ssl::new(&builder.build())?;
        ssl.set_connect_state();
        Ok(ssl)
    }

    /// Creates the server side of a connection for the receiver with this name.
    ///
    /// # Errors
    /// Out of memory.
    pub fn accept(&self, receiver: &str) -> Result<Ssl, ErrorStack> {
        accept_any(vec![(receiver.to_owned(), self.clone())])
    }
}

/// Creates the server side of a connection. The client selects a key by its name.
pub(super) fn accept_any(keys: Vec<(String, SharedKey)>) -> Result<Ssl, ErrorStack> {
    let mut builder = builder()?;
    builder.set_num_tickets(0)?;
    builder.set_psk_server_callback(move |_, identity, mut room| {
        let named = keys.iter().find(|(name, _)| identity == Some(name.as_bytes()));
        Ok(named.map_or(0, |(_, SharedKey(key))| room.write_all(&**key).map_or(0, |()| key.len())))
    });
    let mut ssl = Ssl::new(&builder.build())?;
    ssl.set_accept_state();
    Ok(ssl)
}

fn builder() -> Result<SslContextBuilder, ErrorStack> {
    let mut builder = SslContextBuilder::new(SslMethod::tls())?;
    builder.set_min_proto_version(Some(SslVersion::TLS1_3))?;
    builder.set_ciphersuites(CIPHER_SUITES)?;
    Ok(builder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_changes_only_with_its_secret() {
        let key_of = |secret| *SharedKey::derive(secret).unwrap().0;
        let first = key_of("one");
        assert_eq!(key_of("one"), first);
        assert_ne!(key_of("other"), first);
        assert_eq!(key_of("one"), first);
    }
}
