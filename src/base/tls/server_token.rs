//! TLS 1.3 between `pgbalancer rejoin` and the REST API, with a key from `rest_api_server_token`.
//!
//! An answer of pgbalancer decides about a rewind, so a server must know who has sent it. A certificate is a poor proof for a
//! program that runs unattended for years: it expires, gets another issuer, or lacks a new address. Both sides already share the
//! token, and the handshake proves it in both directions without sending it.
//!
//! The client sends [`FIRST_BYTE`] before the handshake, so the port may otherwise serve HTTP or HTTPS. It names its key by a
//! hash, since each cluster of a service has its own token. Each holder of a token can pose as pgbalancer for that cluster.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use openssl::error::ErrorStack;
use openssl::sha::Sha256;
use openssl::ssl::Ssl;
use zeroize::Zeroizing;

use super::shared_key::{SharedKey, accept_any};

/// Announces such a connection. Neither HTTP nor TLS begins with this byte.
pub const FIRST_BYTE: u8 = 0;

/// The purposes are part of the protocol. A token has at least 32 bytes, so it needs no slow derivation.
fn hash(purpose: &str, token: &str) -> [u8; 32] {
    let mut hash = Sha256::new();
    hash.update(purpose.as_bytes());
    hash.update(token.as_bytes());
    hash.finish()
}

fn derive_key(token: &str) -> SharedKey {
    SharedKey(Zeroizing::new(hash("pgbalancer server token 1 key ", token)))
}

/// Returns a text that identifies a token, and is no secret.
pub fn public_name(token: &str) -> String {
    BASE64.encode(hash("pgbalancer server token 1 name ", token))
}

/// Creates the client side of a connection.
///
/// # Errors
/// Out of memory.
pub fn connect(token: &str) -> Result<Ssl, ErrorStack> {
    derive_key(token).connect(&public_name(token))
}

/// Creates the server side of a connection for a client with one of these tokens. An empty token admits no client.
///
/// # Errors
/// Out of memory.
pub fn accept<'a>(tokens: impl Iterator<Item = &'a String>) -> Result<Ssl, ErrorStack> {
    accept_any(tokens.filter(|it| !it.is_empty()).map(|it| (public_name(it), derive_key(it))).collect())
}
