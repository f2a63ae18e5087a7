//! Chooses the keys (RFC 7517) for a signed token (RFC 7515). The library jsonwebtoken parses both.
//!
//! Only asymmetric algorithms are accepted. Keys or addresses of keys in a token are never used.

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Header, Validation};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::jwt_crypto;

/// `{"` and a letter in base64.
const JSON_START: &str = "eyJ";

const UNSUPPORTED: &str =
    "the token is not signed with RSA, ECDSA (ES256, ES384) or EdDSA, or its header is invalid";

/// A public key for signatures.
#[derive(Serialize, Deserialize)]
pub struct Key(Jwk);

/// A token with an unverified signature.
pub struct Jwt<'a> {
    header: Header,
    token: &'a str,
}

impl Key {
    /// Reads an entry of a key set; `None` if it is not usable for signatures.
    pub fn parse(entry: &Value) -> Option<Key> {
        let fields = entry.as_object()?.iter().filter_map(|(name, value)| match name.as_str() {
            "kty" | "kid" | "alg" | "crv" => Some((name, value.clone())),
            // Some providers add padding.
            "n" | "e" | "x" | "y" => Some((name, value.as_str()?.trim_end_matches('=').into())),
            // Chains of certificates would fill the shared memory.
            _ => None,
        });
        let key: Key = serde_json::from_value(fields.collect()).ok()?;
        let numbers = DecodingKey::from_jwk(&key.0).ok()?;
        let fits = |it: &Algorithm| key.is_for(*it) && jwt_crypto::is_public_key_for(*it, &numbers);
        let is_for_signatures = entry.get("use").is_none_or(|purpose| purpose == "sig");
        (is_for_signatures && numbers.family().algorithms().iter().any(fits)).then_some(key)
    }

    fn is_for(&self, algorithm: Algorithm) -> bool {
        self.0.common.key_algorithm.is_none_or(|own| own == algorithm.into())
    }
}

impl<'a> Jwt<'a> {
    /// Returns `None` for an opaque or encrypted token, and an error for a JWT that no key can make valid.
    pub fn parse(token: &'a str) -> Option<Result<Jwt<'a>, &'static str>> {
        Some(match jsonwebtoken::decode_header(token) {
            Ok(header) if header.alg.family() == AlgorithmFamily::Hmac => Err(UNSUPPORTED),
            Ok(header) if header.crit.is_some() => Err("the token needs an unsupported extension"),
            Ok(header) => Ok(Jwt { header, token }),
            // The text of the error may quote the token.
            Err(error) if matches!(error.kind(), ErrorKind::Json(_)) && token.starts_with(JSON_START) => {
                Err(UNSUPPORTED)
            }
            Err(_) => return None,
        })
    }

    /// Returns the claims if one of the keys has signed them.
    pub fn verify(&self, keys: &[Key]) -> Option<Value> {
        jwt_crypto::install();
        let Header { alg, kid, .. } = &self.header;
        // `claims::check` has the rules for claims, since they also apply to introspection.
        let mut validation = Validation::new(*alg);
        validation.validate_exp = false;
        validation.validate_aud = false;
        validation.required_spec_claims.clear();
        let has_id = |id: &Option<String>| id.is_none() || kid.is_none() || id == kid;
        keys.iter().filter(|key| key.is_for(*alg) && has_id(&key.0.common.key_id)).find_map(|key| {
            let verified =
                jsonwebtoken::decode(self.token, &DecodingKey::from_jwk(&key.0).ok()?, &validation);
            Some(Value::Object(verified.ok()?.claims))
        })
    }
}
