//! Access tokens of the REST API: JSON Web Tokens signed with HMAC-SHA256, no other algorithm.
//!
//! Does not read the clock: the time is an argument. The key ID is derived from the secret, so that after a
//! change of the secret old tokens are rejected with that reason.

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use thiserror::Error;
use zeroize::Zeroizing;

/// Maximum length of a token; valid ones have about 300 bytes.
const MAX_TOKEN_LENGTH: usize = 4096;

/// Permissions of a REST API user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// May read everything except for the statements of sessions and the texts in the configuration.
    Viewer,
    /// May also make changes.
    Operator,
}

impl Role {
    /// Name of the role in files and responses.
    pub fn name(self) -> &'static str {
        match self {
            Role::Viewer => "viewer",
            Role::Operator => "operator",
        }
    }
}

/// Contents of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// User name.
    pub sub: String,
    pub role: Role,
    /// State of the account at the login; see [`Tokens::stamp`].
    pub account: String,
    /// Random ID, by which a logout tells this token from others of the same second. The tokens that `bctl` 1.4.0 has
    /// stored lack it.
    #[serde(default)]
    pub jti: String,
    /// Time of issue (Unix seconds).
    pub iat: u64,
    /// Time of expiry (Unix seconds).
    pub exp: u64,
}

/// Why a token is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TokenError {
    #[error("it was not issued by this server")]
    Malformed,
    #[error("it is not signed with HS256")]
    Algorithm,
    #[error("it was signed with another secret")]
    OtherKey,
    #[error("its signature is wrong")]
    Signature,
    #[error("it has expired")]
    Expired,
    #[error("its user was removed or changed")]
    Revoked,
    #[error("it has been ended by a logout")]
    LoggedOut,
}

/// Issues and checks tokens.
pub struct Tokens {
    encoding: EncodingKey,
    decoding: DecodingKey,
    key_id: String,
    /// Hash state that contains the secret.
    stamp_key: Sha256,
}

fn short_hex(hash: &[u8]) -> String {
    hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

impl Tokens {
    /// Derives the key and its ID from the secret.
    pub fn new(secret: &[u8]) -> Tokens {
        super::jwt_crypto::install();
        let key = Sha256::new().chain_update(b"pgbalancer token key").chain_update(secret).finalize();
        let key: Zeroizing<[u8; 32]> = Zeroizing::new(key.into());
        let id = Sha256::new().chain_update(b"pgbalancer key id").chain_update(secret).finalize();
        Tokens {
            encoding: EncodingKey::from_secret(&*key).expect("a hash is never empty"),
            decoding: DecodingKey::from_secret(&*key).expect("a hash is never empty"),
            key_id: short_hex(&id),
            stamp_key: Sha256::new().chain_update(b"pgbalancer account").chain_update(secret),
        }
    }

    /// Returns a text that changes with the stored role or password of a user, and reveals neither.
    pub fn stamp(&self, account: &str) -> String {
        short_hex(&self.stamp_key.clone().chain_update(account).finalize())
    }

    /// Issues a token with these claims.
    ///
    /// # Errors
    /// The claims could not be serialized.
    pub fn issue(&self, claims: &Claims) -> Result<String, TokenError> {
        let header = Header { kid: Some(self.key_id.clone()), ..Header::new(Algorithm::HS256) };
        jsonwebtoken::encode(&header, claims, &self.encoding).map_err(|_| TokenError::Malformed)
    }

    /// Returns the claims of a token that is valid at time `now` (Unix seconds).
    ///
    /// # Errors
    /// The reason why the token is rejected.
    pub fn check(&self, token: &str, now: u64) -> Result<Claims, TokenError> {
        if token.len() > MAX_TOKEN_LENGTH {
            return Err(TokenError::Malformed);
        }
        let header = jsonwebtoken::decode_header(token).map_err(|_| TokenError::Malformed)?;
        if header.alg != Algorithm::HS256 {
            return Err(TokenError::Algorithm);
        }
        if header.kid.as_deref() != Some(&self.key_id) {
            return Err(TokenError::OtherKey);
        }
        let mut validation = Validation::new(Algorithm::HS256);
        // The library would compare with the system clock; `exp` is compared with `now` below.
        validation.validate_exp = false;
        validation.set_required_spec_claims(&["exp"]);
        let claims =
            jsonwebtoken::decode::<Claims>(token, &self.decoding, &validation).map_err(
                |error| match error.kind() {
                    ErrorKind::InvalidSignature => TokenError::Signature,
                    ErrorKind::InvalidAlgorithm => TokenError::Algorithm,
                    _ => TokenError::Malformed,
                },
            )?;
        if claims.claims.exp > now { Ok(claims.claims) } else { Err(TokenError::Expired) }
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use hmac::{Hmac, KeyInit, Mac};
    use proptest::prelude::*;

    use super::*;

    const NOW: u64 = 1_800_000_000;

    fn claims() -> Claims {
        Claims {
            sub: "ann".to_owned(),
            role: Role::Viewer,
            account: String::new(),
            jti: String::new(),
            iat: NOW,
            exp: NOW + 60,
        }
    }

    fn part(text: &str) -> String {
        URL_SAFE_NO_PAD.encode(text)
    }

    #[test]
    fn token_returns_its_claims_until_it_expires() {
        let tokens = Tokens::new(b"secret");
        let token = tokens.issue(&claims()).unwrap();
        assert_eq!(tokens.check(&token, NOW + 59), Ok(claims()));
        assert_eq!(tokens.check(&token, NOW + 60), Err(TokenError::Expired));
        assert_eq!(Tokens::new(b"other").check(&token, NOW), Err(TokenError::OtherKey));
    }

    #[test]
    fn forged_tokens_are_rejected() {
        let tokens = Tokens::new(b"secret");
        let token = tokens.issue(&claims()).unwrap();
        let parts: Vec<&str> = token.split('.').collect();
        let id = &tokens.key_id;
        let head = |alg: &str| part(&format!("{{\"alg\":\"{alg}\",\"typ\":\"JWT\",\"kid\":\"{id}\"}}"));
        let operator = part(&format!(
            "{{\"sub\":\"ann\",\"role\":\"operator\",\"account\":\"\",\"iat\":1,\"exp\":{}}}",
            NOW * 2
        ));
        let endless = part("{\"sub\":\"ann\",\"role\":\"viewer\",\"account\":\"\",\"iat\":1}");
        let signed = |message: String| {
            let key = Sha256::new().chain_update(b"pgbalancer token key").chain_update(b"secret").finalize();
            let mac = Hmac::<Sha256>::new_from_slice(&key).unwrap().chain_update(&message).finalize();
            format!("{message}.{}", URL_SAFE_NO_PAD.encode(mac.into_bytes()))
        };
        for (forged, why) in [
            (format!("{}.{operator}.{}", parts[0], parts[2]), TokenError::Signature),
            (format!("{}.{operator}.", parts[0]), TokenError::Signature),
            (format!("{}.{operator}.", head("none")), TokenError::Malformed),
            (format!("{}.{operator}.{}", head("HS512"), parts[2]), TokenError::Algorithm),
            (format!("{}.{operator}.{}", head("RS256"), parts[2]), TokenError::Algorithm),
            (signed(format!("{}.{endless}", parts[0])), TokenError::Malformed),
            (format!("{}.{}.{}", part("{\"alg\":\"HS256\"}"), parts[1], parts[2]), TokenError::OtherKey),
            (format!("{}.{}", parts[0], parts[1]), TokenError::Malformed),
            (String::new(), TokenError::Malformed),
            ("a".repeat(5000), TokenError::Malformed),
        ] {
            assert_eq!(tokens.check(&forged, NOW), Err(why), "{forged}");
        }
        assert!(tokens.check(&signed(format!("{}.{operator}", parts[0])), NOW).is_ok(), "correctly signed");
    }

    proptest! {
        #[test]
        fn random_text_is_rejected(text in "\\PC{0,80}", parts in "[A-Za-z0-9_-]{0,40}\\.[A-Za-z0-9_-]{0,40}\\.[A-Za-z0-9_-]{0,40}") {
            let tokens = Tokens::new(b"secret");
            prop_assert_eq!(tokens.check(&text, NOW).err(), Some(TokenError::Malformed));
            prop_assert_eq!(tokens.check(&parts, NOW).err(), Some(TokenError::Malformed));
        }
    }
}
