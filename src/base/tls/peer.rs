//! Properties of a TLS connection after the handshake.

use openssl::asn1::Asn1Time;
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::ssl::SslRef;
use openssl::x509::X509Ref;

use super::ALPN;

/// Properties of a TLS connection.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct TlsInfo {
    /// Protocol version as OpenSSL writes it, for example `TLSv1.3`.
    pub version: String,
    pub cipher: String,
    pub bits: i32,
    /// Common name of the peer's verified certificate; `None` without a certificate.
    pub peer_name: Option<String>,
    /// True if both sides have agreed on the PostgreSQL protocol (ALPN).
    pub is_postgresql: bool,
    /// Channel binding data for SCRAM (`tls-server-end-point`, RFC 5929), if the certificate has a hash.
    pub end_point: Option<Vec<u8>>,
    /// True if an earlier TLS session was resumed.
    pub is_resumed: bool,
}

impl TlsInfo {
    pub fn of(ssl: &SslRef) -> TlsInfo {
        let cipher = ssl.current_cipher();
        let peer = ssl.peer_certificate();
        let end_point = if ssl.is_server() {
            ssl.certificate().and_then(channel_binding_hash)
        } else {
            peer.as_deref().and_then(channel_binding_hash)
        };
        TlsInfo {
            version: ssl.version_str().to_owned(),
            cipher: cipher.map_or("", |cipher| cipher.name()).to_owned(),
            bits: cipher.map_or(0, |cipher| cipher.bits().secret),
            peer_name: peer.as_deref().filter(|peer| !has_expired(peer)).and_then(common_name),
            is_postgresql: ssl.selected_alpn_protocol() == Some(ALPN),
            end_point,
            is_resumed: ssl.session_reused(),
        }
    }
}

/// True if the certificate has expired, which may have happened since a resumed session began.
fn has_expired(certificate: &X509Ref) -> bool {
    Asn1Time::days_from_now(0).map_or(true, |now| certificate.not_after() < now)
}

/// Returns the first common name. A name with a NUL is rejected: it could be read as another one.
fn common_name(certificate: &X509Ref) -> Option<String> {
    let entry = certificate.subject_name().entries_by_nid(Nid::COMMONNAME).next()?;
    let text = entry.data().to_string().ok()?;
    (!text.is_empty() && !text.contains('\0')).then_some(text)
}

/// Hash of a server certificate for SCRAM channel binding (RFC 5929, 4.1).
///
/// Uses the hash function of its signature, but SHA-256 instead of MD5 and SHA-1.
pub(crate) fn channel_binding_hash(certificate: &X509Ref) -> Option<Vec<u8>> {
    let signature = certificate.signature_algorithm().object().nid().signature_algorithms()?;
    let digest = match signature.digest {
        Nid::MD5 | Nid::SHA1 => MessageDigest::sha256(),
        Nid::UNDEF => return None,
        other => MessageDigest::from_nid(other)?,
    };
    certificate.digest(digest).ok().map(|hash| hash.to_vec())
}
