//! Builds OpenSSL contexts from the `ssl_*` parameters.

use std::collections::BTreeSet;
use std::fs::DirEntry;
use std::io::ErrorKind;
use std::path::Path;

use openssl::dh::Dh;
use openssl::error::ErrorStack;
use openssl::sha::Sha256;
use openssl::ssl::{
    AlpnError, SslContext, SslContextBuilder, SslFiletype, SslMethod, SslMode as Mode, SslOptions,
    SslVerifyMode, SslVersion, select_next_proto,
};
use openssl::x509::X509Name;
use openssl::x509::store::X509Lookup;
use openssl::x509::verify::X509VerifyFlags;
use zeroize::Zeroizing;

use super::{ALPN, Settings, TlsError, key, reasons};
use crate::ffi::openssl::{TICKET_KEYS, set_dh_auto, set_ticket_keys};
use crate::sys::user_file;

/// `ALPN` with its length, as sent in the handshake.
const ALPN_LIST: &[u8] = b"\x0apostgresql";

const HTTP: &[u8] = b"http/1.1";
const HTTP_LIST: &[u8] = b"\x08http/1.1";

/// Keys for session tickets. All processes share them, so that a client can resume in any of them.
#[derive(Clone)]
pub struct TicketKeys(Zeroizing<[u8; TICKET_KEYS]>);

impl TicketKeys {
    /// Creates keys from random bytes.
    pub fn new(fill: &mut dyn FnMut(&mut [u8])) -> TicketKeys {
        let mut keys = Zeroizing::new([0; TICKET_KEYS]);
        fill(keys.as_mut());
        TicketKeys(keys)
    }
}

/// Converts an OpenSSL error into an error of a parameter.
fn map_file_error<T>(
    parameter: &'static str,
    path: &Path,
    result: Result<T, ErrorStack>,
) -> Result<T, TlsError> {
    result.map_err(|e| {
        // For UTF-16, OpenSSL says only that it has found no start line.
        let cause = user_file::read(path).err().filter(|error| error.kind() == ErrorKind::InvalidData);
        let cause = cause.map_or_else(|| reasons(&e), |error| error.to_string());
        TlsError::new(parameter, format!("{}: {cause}", path.display()))
    })
}

fn map_value_error<T>(
    parameter: &'static str,
    text: &str,
    result: Result<T, ErrorStack>,
) -> Result<T, TlsError> {
    result.map_err(|e| TlsError::new(parameter, format!("\"{text}\" cannot be used: {}", reasons(&e))))
}

pub(super) fn server(settings: &Settings, tickets: &TicketKeys) -> Result<SslContext, TlsError> {
    let mut builder = server_builder(settings, tickets, &verification_files_hash(settings))?;
    if load_authorities(&mut builder, settings)? {
        // Certificates are optional here: pool_hba.conf decides which clients need one.
        builder.set_verify(SslVerifyMode::PEER);
        if !settings.ca_cert.as_os_str().is_empty() {
            let names = X509Name::load_client_ca_file(&settings.ca_cert);
            builder.set_client_ca_list(map_file_error("ssl_ca_cert", &settings.ca_cert, names)?);
        }
    }
    builder.set_alpn_select_callback(|_, offered| {
        select_next_proto(ALPN_LIST, offered).filter(|chosen| *chosen == ALPN).ok_or(AlpnError::ALERT_FATAL)
    });
    Ok(builder.build())
}

pub(super) fn web(settings: &Settings, tickets: &TicketKeys) -> Result<SslContext, TlsError> {
    let mut builder = server_builder(settings, tickets, HTTP)?;
    builder.set_alpn_select_callback(|_, offered| {
        select_next_proto(HTTP_LIST, offered).filter(|chosen| *chosen == HTTP).ok_or(AlpnError::NOACK)
    });
    Ok(builder.build())
}

/// Hash of the files that client certificates are checked with.
///
/// A resumed session is not checked again, so it must not be resumed after these files, for example the CRL,
/// have changed.
fn verification_files_hash(settings: &Settings) -> [u8; 32] {
    let mut hash = Sha256::new();
    for path in [&settings.ca_cert, &settings.crl] {
        hash.update(&std::fs::read(path).unwrap_or_default());
        hash.update(b"\0");
    }
    let entries = std::fs::read_dir(&settings.ca_cert_dir).into_iter().flatten().flatten();
    let changed = |entry: &DirEntry| std::fs::metadata(entry.path()).and_then(|about| about.modified()).ok();
    let entries: BTreeSet<String> =
        entries.map(|entry| format!("{:?} {:?}", entry.file_name(), changed(&entry))).collect();
    entries.iter().for_each(|entry| hash.update(entry.as_bytes()));
    hash.finish()
}

/// Common part of the contexts for clients. A session can be resumed only with the same `context`.
fn server_builder(
    settings: &Settings,
    tickets: &TicketKeys,
    context: &[u8],
) -> Result<SslContextBuilder, TlsError> {
    let mut builder = base(settings, SslMethod::tls_server())?;
    for (parameter, path) in [("ssl_cert", &settings.cert), ("ssl_key", &settings.key)] {
        if path.as_os_str().is_empty() {
            return Err(TlsError::new(parameter, "must be set to use TLS"));
        }
    }
    own_certificate(&mut builder, settings)?;
    if settings.prefer_server_ciphers {
        builder.set_options(SslOptions::CIPHER_SERVER_PREFERENCE);
    }
    configure_key_exchange(&mut builder, settings)?;
    let memory = |result: Result<(), ErrorStack>| map_value_error("ssl", "on", result);
    memory(builder.set_session_id_context(context))?;
    memory(set_ticket_keys(&mut builder, &tickets.0))?;
    Ok(builder)
}

pub(super) fn client(settings: &Settings) -> Result<SslContext, TlsError> {
    let mut builder = base(settings, SslMethod::tls_client())?;
    // A server that accepted `ssl_cert` as a login would look as if it trusted every client.
    if settings.has_login_certificate {
        own_certificate(&mut builder, settings).map_err(|error| match error.parameter {
            "ssl_cert" => TlsError::new("backend_sslcert", error.text),
            "ssl_key" => TlsError::new("backend_sslkey", error.text),
            _ => error,
        })?;
    }
    let file = &settings.server_ca_cert;
    let checks = if file.as_os_str().is_empty() {
        load_authorities(&mut builder, settings)?
    } else {
        map_file_error("backend_sslrootcert", file, builder.set_ca_file(file))?;
        true
    };
    builder.set_verify(if checks { SslVerifyMode::PEER } else { SslVerifyMode::NONE });
    map_value_error("ssl", "on", builder.set_alpn_protos(ALPN_LIST))?;
    Ok(builder.build())
}

fn base(settings: &Settings, method: SslMethod) -> Result<SslContextBuilder, TlsError> {
    let mut builder = map_value_error("ssl", "on", SslContextBuilder::new(method))?;
    builder.set_options(
        SslOptions::NO_SSLV2
            | SslOptions::NO_SSLV3
            | SslOptions::NO_COMPRESSION
            | SslOptions::NO_RENEGOTIATION
            | SslOptions::SINGLE_DH_USE
            | SslOptions::SINGLE_ECDH_USE,
    );
    builder.set_mode(
        Mode::AUTO_RETRY
            | Mode::ACCEPT_MOVING_WRITE_BUFFER
            | Mode::ENABLE_PARTIAL_WRITE
            | Mode::RELEASE_BUFFERS,
    );
    let min = version("ssl_min_protocol_version", &settings.min_version)?;
    let max = version("ssl_max_protocol_version", &settings.max_version)?;
    map_value_error("ssl_min_protocol_version", &settings.min_version, builder.set_min_proto_version(min))?;
    map_value_error("ssl_max_protocol_version", &settings.max_version, builder.set_max_proto_version(max))?;
    if !settings.tls13_ciphers.is_empty() {
        let ciphers = &settings.tls13_ciphers;
        map_value_error("ssl_tls13_ciphers", ciphers, builder.set_ciphersuites(ciphers))?;
    }
    if !settings.ciphers.is_empty() {
        map_value_error("ssl_ciphers", &settings.ciphers, builder.set_cipher_list(&settings.ciphers))?;
    }
    Ok(builder)
}

/// Parses a protocol version as in PostgreSQL; `None` is the newest one that OpenSSL supports.
fn version(parameter: &'static str, text: &str) -> Result<Option<SslVersion>, TlsError> {
    match text {
        "newest" => Ok(None),
        "TLSv1" => Ok(Some(SslVersion::TLS1)),
        "TLSv1.1" => Ok(Some(SslVersion::TLS1_1)),
        "TLSv1.2" => Ok(Some(SslVersion::TLS1_2)),
        "TLSv1.3" => Ok(Some(SslVersion::TLS1_3)),
        other => Err(TlsError::new(parameter, format!("\"{other}\" is not a TLS version"))),
    }
}

fn own_certificate(builder: &mut SslContextBuilder, settings: &Settings) -> Result<(), TlsError> {
    map_file_error("ssl_cert", &settings.cert, builder.set_certificate_chain_file(&settings.cert))?;
    let private = key::load(&settings.key, &settings.passphrase_command)?;
    map_file_error("ssl_key", &settings.key, builder.set_private_key(&private))?;
    map_file_error("ssl_key", &settings.key, builder.check_private_key())
}

/// Loads the certificate authorities and the CRL. Returns true if certificates of peers can be checked.
fn load_authorities(builder: &mut SslContextBuilder, settings: &Settings) -> Result<bool, TlsError> {
    let given = |path: &'_ Path| !path.as_os_str().is_empty();
    let file = &settings.ca_cert;
    let directory = &settings.ca_cert_dir;
    let checks = given(file) || given(directory);
    if given(file) {
        map_file_error("ssl_ca_cert", file, builder.set_ca_file(file))?;
    }
    if given(directory) {
        if !directory.is_dir() {
            return Err(TlsError::new(
                "ssl_ca_cert_dir",
                format!("{}: not a directory", directory.display()),
            ));
        }
        map_file_error("ssl_ca_cert_dir", directory, builder.load_verify_locations(None, Some(directory)))?;
    }
    if given(&settings.crl) {
        let crl = &settings.crl;
        let store = builder.cert_store_mut();
        let lookup = map_file_error("ssl_crl_file", crl, store.add_lookup(X509Lookup::file()))?;
        let read = lookup.load_crl_file(crl, SslFiletype::PEM);
        if map_file_error("ssl_crl_file", crl, read)? == 0 {
            return Err(TlsError::new("ssl_crl_file", format!("{}: contains no CRL", crl.display())));
        }
        let flags = X509VerifyFlags::CRL_CHECK | X509VerifyFlags::CRL_CHECK_ALL;
        map_file_error("ssl_crl_file", crl, store.set_flags(flags))?;
    }
    Ok(checks)
}

/// Configures the key exchange.
fn configure_key_exchange(builder: &mut SslContextBuilder, settings: &Settings) -> Result<(), TlsError> {
    if !settings.curve.is_empty() {
        map_value_error("ssl_ecdh_curve", &settings.curve, builder.set_groups_list(&settings.curve))?;
    }
    let path = &settings.dh_params;
    if path.as_os_str().is_empty() {
        set_dh_auto(builder);
        return Ok(());
    }
    let pem = std::fs::read(path)
        .map_err(|e| TlsError::new("ssl_dh_params_file", format!("{}: {e}", path.display())))?;
    let parameters = map_file_error("ssl_dh_params_file", path, Dh::params_from_pem(&pem))?;
    map_file_error("ssl_dh_params_file", path, builder.set_tmp_dh(&parameters))
}
