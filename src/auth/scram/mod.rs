//! SCRAM-SHA-256 (RFC 5802, RFC 7677), with channel binding over TLS (RFC 5929).
//! Client and server side are state machines with one struct per state, bytes in and bytes out; nonces and
//! salts are arguments. `client_login` drives the server side, `server_login` the client side.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use thiserror::Error;

mod client;
mod derivation;
mod keys;
mod mock;
mod server;
mod text;

pub use client::{ClientExchange, ClientProof};
pub use derivation::{Derivation, DerivationError};
pub use keys::{ProvedKeys, SaltedKeys, Verifier};
pub use mock::set_mock_secret;
pub use server::{ServerExchange, ServerProof};

pub(super) use derivation::MAX_CHEAP_ITERATIONS;
pub(super) use mock::{derive_process_key, salt_for};

/// Name of the mechanism without channel binding.
pub const MECHANISM: &str = "SCRAM-SHA-256";

/// Name of the mechanism with channel binding, which prevents man-in-the-middle attacks.
pub(crate) const MECHANISM_PLUS: &str = "SCRAM-SHA-256-PLUS";

/// The only channel binding type that PostgreSQL supports.
const END_POINT: &str = "p=tls-server-end-point";

/// Channel binding as declared by the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Binding {
    /// The connection does not use TLS.
    NoTls,
    /// The connection uses TLS, but the server has not offered channel binding.
    NotOffered,
    /// Bound to this hash of the server's certificate.
    EndPoint(Vec<u8>),
}

impl Binding {
    fn flag(&self) -> &'static str {
        match self {
            Self::NoTls => "n",
            Self::NotOffered => "y",
            Self::EndPoint(_) => END_POINT,
        }
    }

    /// Returns the channel binding attribute of client-final: the GS2 header and the binding data.
    fn cbind_input(&self) -> String {
        let mut bytes = format!("{},,", self.flag()).into_bytes();
        if let Self::EndPoint(hash) = self {
            bytes.extend_from_slice(hash);
        }
        text::encode(&bytes)
    }
}

/// PostgreSQL's default iteration count.
pub(super) const ITERATIONS: u32 = 4096;

/// Highest iteration count with which keys are derived for a server or for a client's password. That takes a third of a second,
/// and cannot be interrupted. PostgreSQL allows counts that would take ten minutes.
const MAX_ITERATIONS: u32 = 1_000_000;

/// Why an exchange failed. The texts are for the log.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ScramError {
    #[error("malformed SCRAM message: {0}")]
    Malformed(&'static str),
    #[error("client requires SCRAM channel binding, which is not offered")]
    ChannelBinding,
    #[error(
        "client supports SCRAM channel binding but thinks the server does not; this may be a man-in-the-middle attack"
    )]
    Downgrade,
    #[error("client uses an authorization identity, which is not supported")]
    AuthorizationIdentity,
    #[error("SCRAM nonce does not match")]
    Nonce,
    #[error("SCRAM channel binding check failed")]
    BindingCheck,
    #[error("password does not match")]
    WrongPassword,
    #[error("server asks for {0} SCRAM iterations, more than are accepted")]
    Iterations(u32),
    #[error(
        "the server's SCRAM verifier has another salt or iteration count, so the password has expired or was set again; \
         without auth_query, store in pool_passwd the rolpassword of pg_authid, which all nodes must share, or the \
         password itself (TEXT or AES)"
    )]
    OtherVerifier,
    #[error("server refused the SCRAM exchange: {0}")]
    Refused(String),
    #[error("server's SCRAM signature is wrong: it does not know the password")]
    ServerSignature,
}

impl ScramError {
    /// SQLSTATE that PostgreSQL sends to the client; `None` if the error is reported like a wrong password.
    pub(super) fn sqlstate(&self) -> Option<&'static str> {
        match self {
            Self::Malformed(_) | Self::ChannelBinding | Self::Downgrade | Self::Nonce => Some("08P01"),
            Self::AuthorizationIdentity => Some("0A000"),
            Self::BindingCheck => Some("28000"),
            _ => None,
        }
    }
}

/// Creates a nonce from 18 random bytes, as PostgreSQL does.
pub fn nonce(random: &mut dyn FnMut(&mut [u8])) -> String {
    let mut bytes = [0; 18];
    random(&mut bytes);
    STANDARD.encode(bytes)
}
