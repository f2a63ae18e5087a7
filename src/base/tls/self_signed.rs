//! Creates a self-signed certificate, so that clients can use TLS without any preparation.

use std::net::IpAddr;

use openssl::asn1::Asn1Time;
use openssl::bn::{BigNum, MsbOption};
use openssl::ec::{EcGroup, EcKey};
use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::PKey;
use openssl::x509::extension::{BasicConstraints, ExtendedKeyUsage, SubjectAlternativeName};
use openssl::x509::{X509, X509Name};
use zeroize::Zeroizing;

use crate::sys::clock;

/// No program renews the certificate.
const VALID_DAYS: u32 = 3650;

/// The clock of a client may be behind.
const BACKDATED_SECONDS: u64 = 3600;

/// Returns a certificate for these host names and addresses, and its key, both in PEM format.
///
/// # Errors
/// OpenSSL lacks an algorithm or memory.
pub fn create_self_signed(hosts: &[&str]) -> Result<[Zeroizing<String>; 2], ErrorStack> {
    let curve = EcGroup::from_curve_name(Nid::X9_62_PRIME256V1)?;
    let key = PKey::from_ec_key(EcKey::generate(&curve)?)?;
    let mut name = X509Name::builder()?;
    name.append_entry_by_nid(Nid::COMMONNAME, "pgbalancer")?;
    let name = name.build();
    let mut serial = BigNum::new()?;
    serial.rand(127, MsbOption::ONE, false)?;
    let start = clock::unix_seconds().saturating_sub(BACKDATED_SECONDS).try_into().unwrap_or_default();
    let mut names = SubjectAlternativeName::new();
    for host in hosts {
        match host.parse::<IpAddr>() {
            Ok(_) => names.ip(host),
            Err(_) => names.dns(host),
        };
    }
    let mut builder = X509::builder()?;
    builder.set_version(2)?;
    builder.set_serial_number(&*serial.to_asn1_integer()?)?;
    builder.set_subject_name(&name)?;
    builder.set_issuer_name(&name)?;
    builder.set_pubkey(&key)?;
    builder.set_not_before(&*Asn1Time::from_unix(start)?)?;
    builder.set_not_after(&*Asn1Time::days_from_now(VALID_DAYS)?)?;
    builder.append_extension(BasicConstraints::new().critical().build()?)?;
    builder.append_extension(ExtendedKeyUsage::new().server_auth().build()?)?;
    builder.append_extension(names.build(&builder.x509v3_context(None, None))?)?;
    builder.sign(&key, MessageDigest::sha256())?;
    let files = [builder.build().to_pem()?, key.private_key_to_pem_pkcs8()?];
    Ok(files.map(|pem| Zeroizing::new(String::from_utf8(pem).unwrap_or_default())))
}
