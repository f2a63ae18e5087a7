//! Cryptography for the library jsonwebtoken: HS256 for the REST API, and OpenSSL's signatures for OAuth.
//!
//! The library has one provider per process, and leaves it to the provider to compare key and algorithm. Here a key
//! serves only its own family of algorithms, so a public key never becomes the secret of an HMAC.

use hmac::{Hmac, KeyInit, Mac};
use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{ErrorKind, Result as JwtResult};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, EncodingKey};
use openssl::bn::{BigNum, BigNumContext};
use openssl::ec::{EcGroup, EcKey, EcPoint};
use openssl::ecdsa::EcdsaSig;
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::{Id, PKey, Public};
use openssl::rsa::{Padding, Rsa};
use openssl::sign::{self, RsaPssSaltlen};
use sha2::Sha256;
use signature::{Signer, Verifier};

/// Required by RFC 7518.
const MIN_RSA_BITS: u32 = 2048;

static PROVIDER: CryptoProvider =
    CryptoProvider { signer_factory, verifier_factory, key_utils: KeyUtils::new_unimplemented() };

/// Installs the provider. The library panics if it signs or verifies before that.
pub(super) fn install() {
    // Fails if a provider is installed already, which is always this one.
    let _ = PROVIDER.install_default();
}

/// True if this is a valid public key for the algorithm.
pub(super) fn is_public_key_for(algorithm: Algorithm, key: &DecodingKey) -> bool {
    PublicKey::load(algorithm, key).is_some()
}

fn signer_factory(algorithm: &Algorithm, key: &EncodingKey) -> JwtResult<Box<dyn JwtSigner>> {
    Ok(Box::new(hs256(*algorithm, key.as_bytes())?))
}

fn verifier_factory(algorithm: &Algorithm, key: &DecodingKey) -> JwtResult<Box<dyn JwtVerifier>> {
    match key.family() {
        AlgorithmFamily::Hmac => Ok(Box::new(hs256(*algorithm, key.try_get_as_bytes()?)?)),
        _ => Ok(Box::new(PublicKey::load(*algorithm, key).ok_or(ErrorKind::InvalidKeyFormat)?)),
    }
}

struct PublicKey {
    algorithm: Algorithm,
    key: PKey<Public>,
}

impl PublicKey {
    fn load(algorithm: Algorithm, key: &DecodingKey) -> Option<PublicKey> {
        let key = match (algorithm, key.kind()) {
            _ if algorithm.family() != key.family() => None,
            (_, DecodingKeyKind::RsaModulusExponent { n, e }) => {
                let key = Rsa::from_public_components(number(n)?, number(e)?).and_then(PKey::from_rsa);
                key.ok().filter(|key| key.bits() >= MIN_RSA_BITS)
            }
            (Algorithm::ES256, DecodingKeyKind::SecretOrDer(point)) => {
                load_point(Nid::X9_62_PRIME256V1, point)
            }
            (Algorithm::ES384, DecodingKeyKind::SecretOrDer(point)) => load_point(Nid::SECP384R1, point),
            (Algorithm::EdDSA, DecodingKeyKind::SecretOrDer(bytes)) => {
                PKey::public_key_from_raw_bytes(bytes, Id::ED25519).ok()
            }
            _ => None,
        };
        Some(PublicKey { algorithm, key: key? })
    }

    /// Returns whether the signature is correct; `None` if it does not fit the algorithm.
    fn check(&self, message: &[u8], signature: &[u8]) -> Option<bool> {
        use Algorithm::{ES256, ES384, EdDSA, PS256, PS384, PS512, RS256, RS384, RS512};
        let verifier = match self.algorithm {
            RS256 | PS256 | ES256 => sign::Verifier::new(MessageDigest::sha256(), &self.key),
            RS384 | PS384 | ES384 => sign::Verifier::new(MessageDigest::sha384(), &self.key),
            RS512 | PS512 => sign::Verifier::new(MessageDigest::sha512(), &self.key),
            EdDSA => sign::Verifier::new_without_digest(&self.key),
            _ => return None,
        };
        let mut verifier = verifier.ok()?;
        if matches!(self.algorithm, PS256 | PS384 | PS512) {
            verifier.set_rsa_padding(Padding::PKCS1_PSS).ok()?;
            verifier.set_rsa_pss_saltlen(RsaPssSaltlen::DIGEST_LENGTH).ok()?;
        }
        if self.algorithm.family() != AlgorithmFamily::Ec {
            return verifier.verify_oneshot(signature, message).ok();
        }
        // A token has the two numbers in a row, and OpenSSL needs DER.
        let halves = signature.split_at_checked(self.key.bits().div_ceil(8) as usize);
        let (r, s) = halves.filter(|(r, s)| r.len() == s.len())?;
        let der = EcdsaSig::from_private_components(number(r)?, number(s)?).ok()?.to_der().ok()?;
        verifier.verify_oneshot(&der, message).ok()
    }
}

fn number(bytes: &[u8]) -> Option<BigNum> {
    BigNum::from_slice(bytes).ok()
}

/// Returns `None` unless the point is on the curve.
fn load_point(curve: Nid, point: &[u8]) -> Option<PKey<Public>> {
    let group = EcGroup::from_curve_name(curve).ok()?;
    let mut context = BigNumContext::new().ok()?;
    let point = EcPoint::from_bytes(&group, point, &mut context).ok()?;
    EcKey::from_public_key(&group, &point).and_then(PKey::from_ec_key).ok()
}

impl Verifier<Vec<u8>> for PublicKey {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        if self.check(message, signature) == Some(true) { Ok(()) } else { Err(signature::Error::new()) }
    }
}

impl JwtVerifier for PublicKey {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

fn hs256(algorithm: Algorithm, key: &[u8]) -> JwtResult<Hs256> {
    match algorithm {
        Algorithm::HS256 => {
            Hmac::new_from_slice(key).map(Hs256).map_err(|_| ErrorKind::InvalidKeyFormat.into())
        }
        _ => Err(ErrorKind::InvalidAlgorithm.into()),
    }
}

struct Hs256(Hmac<Sha256>);

impl Signer<Vec<u8>> for Hs256 {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, signature::Error> {
        Ok(self.0.clone().chain_update(message).finalize().into_bytes().to_vec())
    }
}

impl Verifier<Vec<u8>> for Hs256 {
    /// Compares in constant time.
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        self.0.clone().chain_update(message).verify_slice(signature).map_err(|_| signature::Error::new())
    }
}

impl JwtSigner for Hs256 {
    fn algorithm(&self) -> Algorithm {
        Algorithm::HS256
    }
}

impl JwtVerifier for Hs256 {
    fn algorithm(&self) -> Algorithm {
        Algorithm::HS256
    }
}
