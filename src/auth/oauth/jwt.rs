//! Signed JSON Web Tokens (RFC 7515) and public keys (RFC 7517). OpenSSL verifies the signatures.
//!
//! Only asymmetric algorithms exist here. Keys or addresses of keys in a token are never used.
//! The crate jsonwebtoken has one set of algorithms per process, which `auth::token` limits to HS256.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use openssl::bn::BigNum;
use openssl::ec::{EcGroup, EcKey};
use openssl::ecdsa::EcdsaSig;
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::{Id, PKey, Public};
use openssl::rsa::{Padding, Rsa};
use openssl::sign::{RsaPssSaltlen, Verifier};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Required by RFC 7518.
const MIN_RSA_BITS: u32 = 2048;

/// A public key for signatures.
#[derive(Serialize, Deserialize)]
pub(super) struct Key {
    kid: Option<String>,
    alg: Option<String>,
    #[serde(flatten)]
    numbers: KeyNumbers,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "kty", rename_all = "UPPERCASE")]
enum KeyNumbers {
    Rsa { n: String, e: String },
    Ec { crv: String, x: String, y: String },
    Okp { crv: String, x: String },
}

#[derive(Clone, Copy)]
enum Algorithm {
    Rsa(MessageDigest, Padding),
    /// With the name of its curve.
    Ecdsa(MessageDigest, &'static str),
    Ed25519,
}

/// A token with an unverified signature.
pub(super) struct Jwt<'a> {
    header: Value,
    algorithm: Algorithm,
    /// Header and payload, as they were sent.
    signed: &'a str,
    payload: &'a str,
    signature: &'a str,
}

impl Key {
    /// Reads an entry of a key set; `None` if it is not usable for signatures.
    pub(super) fn parse(entry: &Value) -> Option<Key> {
        let is_for_signatures = entry.get("use").is_none_or(|purpose| purpose == "sig");
        Key::deserialize(entry).ok().filter(|key| is_for_signatures && key.load().is_some())
    }

    fn load(&self) -> Option<PKey<Public>> {
        let number = |text: &str| BigNum::from_slice(&decode(text)?).ok();
        match &self.numbers {
            KeyNumbers::Rsa { n, e } => {
                let key = Rsa::from_public_components(number(n)?, number(e)?).and_then(PKey::from_rsa);
                key.ok().filter(|key| key.bits() >= MIN_RSA_BITS)
            }
            KeyNumbers::Ec { crv, x, y } => {
                let curve = match crv.as_str() {
                    "P-256" => Nid::X9_62_PRIME256V1,
                    "P-384" => Nid::SECP384R1,
                    "P-521" => Nid::SECP521R1,
                    _ => return None,
                };
                let (group, x, y) = (EcGroup::from_curve_name(curve).ok()?, number(x)?, number(y)?);
                EcKey::from_public_key_affine_coordinates(&group, &x, &y).and_then(PKey::from_ec_key).ok()
            }
            KeyNumbers::Okp { crv, x } => {
                PKey::public_key_from_raw_bytes(&decode(x)?, Id::ED25519).ok().filter(|_| crv == "Ed25519")
            }
        }
    }

    /// Returns whether the signature is correct; `None` if the key or the signature does not fit the algorithm.
    fn verify(&self, algorithm: Algorithm, signed: &[u8], signature: &[u8]) -> Option<bool> {
        let key = self.load()?;
        match (algorithm, &self.numbers) {
            (Algorithm::Rsa(digest, padding), KeyNumbers::Rsa { .. }) => {
                let mut verifier = Verifier::new(digest, &key).ok()?;
                verifier.set_rsa_padding(padding).ok()?;
                if padding == Padding::PKCS1_PSS {
                    verifier.set_rsa_pss_saltlen(RsaPssSaltlen::DIGEST_LENGTH).ok()?;
                }
                verifier.verify_oneshot(signature, signed).ok()
            }
            (Algorithm::Ecdsa(digest, curve), KeyNumbers::Ec { crv, .. }) if crv == curve => {
                let halves = signature.split_at_checked(key.bits().div_ceil(8) as usize);
                let (r, s) = halves.filter(|(r, s)| r.len() == s.len())?;
                let [r, s] = [r, s].map(|half| BigNum::from_slice(half).ok());
                let der = EcdsaSig::from_private_components(r?, s?).ok()?.to_der().ok()?;
                Verifier::new(digest, &key).ok()?.verify_oneshot(&der, signed).ok()
            }
            (Algorithm::Ed25519, KeyNumbers::Okp { .. }) => {
                Verifier::new_without_digest(&key).ok()?.verify_oneshot(signature, signed).ok()
            }
            _ => None,
        }
    }
}

impl Algorithm {
    fn named(name: &str) -> Option<Algorithm> {
        if matches!(name, "EdDSA" | "Ed25519") {
            return Some(Algorithm::Ed25519);
        }
        let (family, bits) = name.split_at_checked(2)?;
        let (digest, curve) = match bits {
            "256" => (MessageDigest::sha256(), "P-256"),
            "384" => (MessageDigest::sha384(), "P-384"),
            "512" => (MessageDigest::sha512(), "P-521"),
            _ => return None,
        };
        match family {
            "RS" => Some(Algorithm::Rsa(digest, Padding::PKCS1)),
            "PS" => Some(Algorithm::Rsa(digest, Padding::PKCS1_PSS)),
            "ES" => Some(Algorithm::Ecdsa(digest, curve)),
            _ => None,
        }
    }
}

impl<'a> Jwt<'a> {
    /// Returns `None` for an opaque token, and an error for a JWT that no key can make valid.
    pub(super) fn parse(token: &'a str) -> Option<Result<Jwt<'a>, &'static str>> {
        let (signed, signature) = token.rsplit_once('.')?;
        // An encrypted token has more parts; only its provider can read it.
        let (header, payload) = signed.split_once('.').filter(|(_, payload)| !payload.contains('.'))?;
        let header = decode_object(header)?;
        Some(match header["alg"].as_str().and_then(Algorithm::named) {
            None => Err("the token is not signed with RSA, ECDSA or Ed25519"),
            Some(_) if header.get("crit").is_some() => Err("the token needs an unsupported extension"),
            Some(algorithm) => Ok(Jwt { header, algorithm, signed, payload, signature }),
        })
    }

    /// Returns the claims if one of the keys has signed them.
    pub(super) fn verify(&self, keys: &[Key]) -> Option<Value> {
        let signature = decode(self.signature)?;
        let agrees = |name: &str, of_key: &Option<String>| {
            self.header.get(name).zip(of_key.as_deref()).is_none_or(|(of_token, of_key)| of_token == of_key)
        };
        let mut candidates = keys.iter().filter(|key| agrees("kid", &key.kid) && agrees("alg", &key.alg));
        candidates
            .find(|key| key.verify(self.algorithm, self.signed.as_bytes(), &signature) == Some(true))?;
        decode_object(self.payload)
    }
}

fn decode(text: &str) -> Option<Vec<u8>> {
    // Some providers add padding.
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

fn decode_object(text: &str) -> Option<Value> {
    serde_json::from_slice(&decode(text)?).ok().filter(Value::is_object)
}
