//! Server side of SCRAM, for logins of clients.
//! An unknown user causes the same messages as a known one, and its proof is checked in the same way.

use std::hint::black_box;

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::keys::{Key, ProvedKeys, SaltedKeys, Verifier, hmac, sha256, xor};
use super::{Binding, Derivation, END_POINT, ITERATIONS, MAX_ITERATIONS, ScramError, text};

/// Secret that the client's proof is checked against.
enum ServerSecret {
    Password {
        password: Zeroizing<String>,
        salt: Vec<u8>,
        iterations: u32,
    },
    Verifier(Verifier),
    /// No secret: the exchange fails at its end whatever the client sends.
    Mock {
        salt: Vec<u8>,
        iterations: u32,
    },
}

impl ServerSecret {
    fn salt(&self) -> (&[u8], u32) {
        match self {
            Self::Password { salt, iterations, .. } | Self::Mock { salt, iterations } => (salt, *iterations),
            Self::Verifier(verifier) => (&verifier.salt, verifier.iterations),
        }
    }

    /// Checks the proof; returns ServerKey, and the revealed keys if only a verifier is known.
    ///
    /// As in PostgreSQL (`verify_client_proof`), the check is two hashes, whatever the iteration count of the role is. Only a plain
    /// password in pool_passwd must be turned into a verifier first. That happens once for all workers.
    fn check(
        self,
        proof: &[u8; 32],
        message: &[u8],
        keys: &mut SaltedKeys,
    ) -> Option<(Key, Option<ProvedKeys>)> {
        let is_mock = matches!(self, Self::Mock { .. });
        let is_verifier = matches!(self, Self::Verifier(_));
        let verifier = match self {
            Self::Password { password, salt, iterations } => {
                Verifier::of(keys.get(&password, &salt, iterations), &salt, iterations)
            }
            Self::Verifier(verifier) => verifier,
            Self::Mock { salt, iterations } => {
                Verifier { iterations, salt, stored_key: Key::default(), server_key: Key::default() }
            }
        };
        match black_box(recover_client_key(&verifier, proof, message)) {
            Some(client_key) if !is_mock => {
                let proved_keys = is_verifier.then(|| ProvedKeys::new(&verifier, client_key));
                Some((verifier.server_key, proved_keys))
            }
            _ => None,
        }
    }
}

/// Returns ClientKey if the proof was made with the right password.
fn recover_client_key(verifier: &Verifier, proof: &[u8; 32], message: &[u8]) -> Option<Key> {
    let client_key = xor(proof, &hmac(&*verifier.stored_key, message));
    bool::from(sha256(&*client_key).ct_eq(&*verifier.stored_key)).then_some(client_key)
}

/// Exchange that waits for client-first.
pub struct ServerExchange {
    secret: ServerSecret,
    nonce: String,
    /// Hash of pgbalancer's own certificate, if the connection uses TLS.
    end_point: Option<Vec<u8>>,
}

impl ServerExchange {
    /// For a user with a known password. `salt` should always be the same for the same user.
    pub(crate) fn from_password(password: &str, salt: &[u8], nonce: String) -> Self {
        let password = password.to_owned().into();
        Self::new(ServerSecret::Password { password, salt: salt.to_vec(), iterations: ITERATIONS }, nonce)
    }

    /// For a user with a known verifier.
    pub fn from_verifier(verifier: Verifier, nonce: String) -> Self {
        Self::new(ServerSecret::Verifier(verifier), nonce)
    }

    /// For an unknown user or one without a usable secret; always fails.
    pub fn mock(salt: &[u8], nonce: String) -> Self {
        Self::new(ServerSecret::Mock { salt: salt.to_vec(), iterations: ITERATIONS }, nonce)
    }

    fn new(secret: ServerSecret, nonce: String) -> Self {
        Self { secret, nonce, end_point: None }
    }

    /// Sets the iteration count for a user without a verifier. A verifier keeps its own.
    pub(crate) fn with_iterations(mut self, count: u32) -> Self {
        match &mut self.secret {
            ServerSecret::Password { iterations, .. } => *iterations = count.min(MAX_ITERATIONS),
            ServerSecret::Mock { iterations, .. } => *iterations = count,
            ServerSecret::Verifier(_) => {}
        }
        self
    }

    /// Sets the hash of the certificate that secures the connection, for channel binding.
    pub fn with_channel_binding(mut self, end_point: Option<Vec<u8>>) -> Self {
        self.end_point = end_point;
        self
    }

    /// True if `MECHANISM_PLUS` is offered.
    pub(crate) fn can_bind(&self) -> bool {
        self.end_point.is_some()
    }

    /// Handles client-first; returns the state that waits for the proof, and server-first.
    /// `is_plus`: the client has chosen `MECHANISM_PLUS`.
    ///
    /// # Errors
    /// The message is malformed, has an authorization identity, or its channel binding does not fit the connection.
    pub fn client_first(self, is_plus: bool, message: &[u8]) -> Result<(ServerProof, Vec<u8>), ScramError> {
        let message = text::utf8(message)?;
        let (binding, rest) = message.split_once(',').ok_or(ScramError::Malformed("no GS2 header"))?;
        let (identity, bare) = rest.split_once(',').ok_or(ScramError::Malformed("no GS2 header"))?;
        let binding = match (binding, is_plus, self.end_point) {
            (END_POINT, true, Some(hash)) => Binding::EndPoint(hash),
            ("n", false, _) => Binding::NoTls,
            // The client supports channel binding and correctly assumes that the server does not.
            ("y", false, None) => Binding::NotOffered,
            ("y", false, Some(_)) => return Err(ScramError::Downgrade),
            ("n" | "y", true, _) => {
                return Err(ScramError::Malformed("channel binding mechanism without binding"));
            }
            (flag, ..) if flag.starts_with("p=") => return Err(ScramError::ChannelBinding),
            _ => return Err(ScramError::Malformed("unknown channel binding flag")),
        };
        if !identity.is_empty() {
            return Err(ScramError::AuthorizationIdentity);
        }
        let mut parts = bare.split(',');
        // The value is ignored: the user name comes from the startup message, as in PostgreSQL.
        text::attribute(&mut parts, 'n', "no user name in client-first")?;
        let client_nonce = text::nonce(text::attribute(&mut parts, 'r', "no nonce in client-first")?)?;
        let nonce = format!("{client_nonce}{}", self.nonce);
        let (salt, iterations) = self.secret.salt();
        let server_first = format!("r={nonce},s={},i={iterations}", text::encode(salt));
        let answer = server_first.clone().into_bytes();
        let proof = ServerProof {
            binding: binding.cbind_input(),
            messages: format!("{bare},{server_first}"),
            secret: self.secret,
            nonce,
        };
        Ok((proof, answer))
    }
}

/// Exchange that waits for client-final.
pub struct ServerProof {
    secret: ServerSecret,
    nonce: String,
    /// Expected channel binding attribute: the GS2 header of client-first and the binding data.
    binding: String,
    /// client-first-bare and server-first: the first part of the signed text.
    messages: String,
}

impl ServerProof {
    /// Describes the derivation that [`Self::client_final`] would run, if it takes too long for an event loop.
    pub(crate) fn needed_derivation(&self, user: &str, keys: &mut SaltedKeys) -> Option<Derivation> {
        let ServerSecret::Password { password, salt, iterations } = &self.secret else { return None };
        (*iterations > ITERATIONS && keys.find(password, salt, *iterations).is_none())
            .then(|| Derivation::new(user, password, salt, *iterations))
    }

    /// Handles client-final; returns server-final if the password is right.
    /// Also returns the keys that the client revealed, if only a verifier of the user is known.
    ///
    /// # Errors
    /// The message is malformed, or its channel binding, nonce or proof is wrong.
    pub fn client_final(
        self,
        message: &[u8],
        keys: &mut SaltedKeys,
    ) -> Result<(Vec<u8>, Option<ProvedKeys>), ScramError> {
        let message = text::utf8(message)?;
        let (without_proof, proof) = message.rsplit_once(",p=").ok_or(ScramError::Malformed("no proof"))?;
        let proof = text::decode_key(proof, "invalid proof in client-final")?;
        let mut parts = without_proof.split(',');
        if text::attribute(&mut parts, 'c', "no channel binding in client-final")? != self.binding {
            return Err(ScramError::BindingCheck);
        }
        if text::attribute(&mut parts, 'r', "no nonce in client-final")? != self.nonce {
            return Err(ScramError::Nonce);
        }
        let auth_message = format!("{},{without_proof}", self.messages);
        let (server_key, proved_keys) =
            self.secret.check(&proof, auth_message.as_bytes(), keys).ok_or(ScramError::WrongPassword)?;
        let signature = hmac(&*server_key, auth_message.as_bytes());
        Ok((format!("v={}", text::encode(&*signature)).into_bytes(), proved_keys))
    }
}
