//! TLS contexts for connections from clients and to servers, built from files. Does no socket I/O.

mod context;
mod host_names;
mod key;
mod peer;
mod renewal;
mod self_signed;
pub mod server_token;
mod shared_key;
#[cfg(test)]
mod tests;
mod validity;

use std::path::{Path, PathBuf};

use openssl::error::ErrorStack;
use openssl::ssl::{Ssl, SslContext};
use openssl::x509::X509;
use thiserror::Error;
use zeroize::Zeroizing;

pub use context::TicketKeys;
pub use host_names::HostNames;
pub use peer::TlsInfo;
pub(crate) use renewal::LastValid;
pub use renewal::files_stamp;
pub use self_signed::create_self_signed;
pub use shared_key::SharedKey;
pub use validity::{Validity, certificate_end, certificate_validity};

/// Name of the protocol in the handshake (ALPN), registered with IANA for PostgreSQL.
pub const ALPN: &[u8] = b"postgresql";

/// CA certificates of Debian and of Red Hat.
pub const SYSTEM_FILES: [&str; 2] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// Values of the `ssl_*` parameters. An empty path or string means that it is not set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Settings {
    pub cert: PathBuf,
    pub key: PathBuf,
    pub ca_cert: PathBuf,
    pub ca_cert_dir: PathBuf,
    /// `backend_sslrootcert`: replaces the other authorities and their CRL towards a server.
    pub server_ca_cert: PathBuf,
    /// `cert` and `key` are `backend_sslcert` and `backend_sslkey`.
    pub has_login_certificate: bool,
    pub crl: PathBuf,
    pub dh_params: PathBuf,
    pub ciphers: String,
    pub tls13_ciphers: String,
    pub prefer_server_ciphers: bool,
    pub curve: String,
    pub passphrase_command: String,
    pub min_version: String,
    pub max_version: String,
}

/// Error of an `ssl_*` parameter or of the file that it names.
#[derive(Debug, Error)]
#[error("{parameter}: {text}")]
pub struct TlsError {
    /// Name of the parameter.
    pub parameter: &'static str,
    pub text: String,
    /// The private key file, if it was rejected because other users have access to it.
    pub exposed_key: Option<PathBuf>,
}

impl TlsError {
    fn new(parameter: &'static str, text: impl Into<String>) -> Self {
        TlsError { parameter, text: text.into(), exposed_key: None }
    }
}

/// TLS context for connections from clients.
#[derive(Clone)]
pub struct Acceptor {
    context: SslContext,
}

impl Acceptor {
    /// Loads the certificate, the key and the other files that the parameters name.
    ///
    /// # Errors
    /// A parameter or its file cannot be used.
    pub fn new(settings: &Settings, tickets: &TicketKeys) -> Result<Acceptor, TlsError> {
        Ok(Acceptor { context: context::server(settings, tickets)? })
    }

    /// Like `new`, for HTTP clients, which are not asked for a certificate.
    ///
    /// # Errors
    /// As `new`.
    pub fn for_web(settings: &Settings, tickets: &TicketKeys) -> Result<Acceptor, TlsError> {
        Ok(Acceptor { context: context::web(settings, tickets)? })
    }

    /// Creates the server side of a new connection.
    ///
    /// # Errors
    /// Out of memory.
    pub fn start(&self) -> Result<Ssl, ErrorStack> {
        let mut ssl = Ssl::new(&self.context)?;
        ssl.set_accept_state();
        Ok(ssl)
    }
}

/// SQLSTATE if no entry of pg_hba.conf matches. Perhaps one does with, or without, TLS.
pub const INVALID_AUTHORIZATION: &str = "28000";

/// TLS mode for connections to a server, like libpq's `sslmode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SslMode {
    Disable,
    /// Without TLS, unless the server requires it.
    Allow,
    /// With TLS if the server supports it.
    Prefer,
    Require,
    /// Like `Require`, and the certificate must be signed by a known certificate authority.
    VerifyCa,
    /// Like `VerifyCa`, and the certificate must match the host.
    VerifyFull,
}

impl SslMode {
    /// True if this attempt to connect uses TLS. The second one follows if the server rejects the first.
    pub fn should_use_tls(self, is_second_try: bool) -> bool {
        match self {
            SslMode::Disable => false,
            SslMode::Allow => is_second_try,
            SslMode::Prefer => !is_second_try,
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => true,
        }
    }

    /// True if a login that was rejected with this SQLSTATE is tried with TLS switched on or off (`allow`, `prefer`).
    pub fn can_retry(self, is_secured: bool, code: &[u8]) -> bool {
        let is_refused = code == INVALID_AUTHORIZATION.as_bytes();
        match (self, is_secured) {
            // Poolers and proxies demand TLS with a protocol violation or an internal error.
            (SslMode::Allow, false) => is_refused || matches!(code, b"08P01" | b"XX000"),
            (SslMode::Prefer, true) => is_refused,
            _ => false,
        }
    }

    /// Checks the answer to an SSLRequest. Returns true if TLS starts now.
    ///
    /// The answer is one byte. Further bytes were not encrypted, and an attacker could have added them
    /// (CVE-2021-23222).
    ///
    /// # Errors
    /// The connection cannot be used.
    pub fn parse_ssl_answer(self, answer: &[u8]) -> Result<bool, NegotiationError> {
        match answer {
            [b'S'] => Ok(true),
            [b'N'] if self <= SslMode::Prefer => Ok(false),
            [b'N'] => Err(NegotiationError::NotSupported),
            [b'S' | b'N', ..] => Err(NegotiationError::UnencryptedData),
            _ => Err(NegotiationError::InvalidAnswer),
        }
    }
}

/// Why TLS with a server could not be established.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum NegotiationError {
    #[error("server does not support TLS, and backend_sslmode requires it")]
    NotSupported,
    #[error("received unencrypted data after SSL response")]
    UnencryptedData,
    #[error("received invalid response to SSL negotiation")]
    InvalidAnswer,
    /// The handshake or its preparation failed.
    #[error("{0}")]
    Handshake(String),
}

/// TLS settings for connections to a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerTlsConfig {
    pub mode: SslMode,
    pub settings: Settings,
}

impl ServerTlsConfig {
    /// Encrypts without any files: the certificate of the server is not checked.
    pub fn unverified(mode: SslMode) -> ServerTlsConfig {
        let min_version = "TLSv1.2".to_owned();
        let max_version = "newest".to_owned();
        ServerTlsConfig { mode, settings: Settings { min_version, max_version, ..Settings::default() } }
    }

    /// True if an attempt without TLS follows a failed handshake. A rejected certificate stays an error.
    pub fn is_handshake_optional(&self) -> bool {
        self.mode == SslMode::Prefer && !self.has_authorities()
    }

    fn has_authorities(&self) -> bool {
        let Settings { ca_cert, ca_cert_dir, server_ca_cert, .. } = &self.settings;
        [ca_cert, ca_cert_dir, server_ca_cert].iter().any(|path| !path.as_os_str().is_empty())
    }

    fn check(&self) -> Result<(), TlsError> {
        if self.mode >= SslMode::VerifyCa && !self.has_authorities() {
            let text = "this parameter, backend_sslrootcert or ssl_ca_cert_dir must be set to verify the certificates of servers";
            return Err(TlsError::new("ssl_ca_cert", text));
        }
        Ok(())
    }
}

/// The contexts for [`Connector::new_or_last`].
static CONNECTORS: LastValid<Settings, Connector> = LastValid::new();

/// TLS context for connections to a server.
#[derive(Clone)]
pub struct Connector {
    context: SslContext,
    pub mode: SslMode,
    /// See [`ServerTlsConfig::is_handshake_optional`].
    pub is_handshake_optional: bool,
    /// Servers get `backend_sslcert`.
    pub has_login_certificate: bool,
}

impl Connector {
    /// Loads the certificate authorities, and the client certificate for servers that request one.
    ///
    /// If there are authorities, server certificates are always checked, whatever the mode, as libpq and
    /// pgpool-II do.
    ///
    /// # Errors
    /// A parameter or its file cannot be used.
    pub fn new(wanted: &ServerTlsConfig) -> Result<Connector, TlsError> {
        wanted.check()?;
        let connector = Connector {
            context: context::client(&wanted.settings)?,
            mode: wanted.mode,
            is_handshake_optional: wanted.is_handshake_optional(),
            has_login_certificate: wanted.settings.has_login_certificate,
        };
        CONNECTORS.store(wanted.settings.clone(), connector.clone());
        Ok(connector)
    }

    /// As `new`, but with the last valid content of files that are invalid now.
    ///
    /// # Errors
    /// A parameter cannot be used, or its file was never valid.
    pub fn new_or_last(wanted: &ServerTlsConfig) -> Result<Connector, TlsError> {
        CONNECTORS.update(wanted.settings.clone(), Connector::new(wanted))?.with_same_files(wanted)
    }

    /// Creates a connector for another server with the same files, without reading them again.
    ///
    /// # Errors
    /// The mode needs a certificate authority, and none is set.
    pub fn with_same_files(&self, wanted: &ServerTlsConfig) -> Result<Connector, TlsError> {
        wanted.check()?;
        Ok(Connector {
            context: self.context.clone(),
            mode: wanted.mode,
            is_handshake_optional: wanted.is_handshake_optional(),
            has_login_certificate: wanted.settings.has_login_certificate,
        })
    }

    /// Creates the client side of a new connection to `host`.
    ///
    /// # Errors
    /// Out of memory, or an invalid host name.
    pub fn start(&self, host: &str) -> Result<Ssl, ErrorStack> {
        let mut ssl = Ssl::new(&self.context)?;
        let address = host.parse().ok();
        if self.mode == SslMode::VerifyFull {
            match address {
                Some(address) => ssl.param_mut().set_ip(address)?,
                None => ssl.param_mut().set_host(host)?,
            }
        }
        // SNI is sent only for host names, as RFC 6066 requires.
        if address.is_none() && !host.starts_with('/') {
            ssl.set_hostname(host)?;
        }
        ssl.set_connect_state();
        Ok(ssl)
    }
}

/// Reads the private key of a certificate in DER, without a passphrase. Returns it as PKCS #8 in PEM.
///
/// # Errors
/// The file cannot be used, other users can read it, or it has another key.
pub(crate) fn read_private_key(path: &Path, certificate: &[u8]) -> Result<Zeroizing<Vec<u8>>, String> {
    let key = key::load(path, "").map_err(|error| error.text)?;
    if !X509::from_der(certificate).and_then(|it| it.public_key()).is_ok_and(|public| public.public_eq(&key))
    {
        return Err(format!("{}: is not the key of the certificate", path.display()));
    }
    key.private_key_to_pem_pkcs8().map(Zeroizing::new).map_err(|errors| reasons(&errors))
}

/// Flag of error codes that are an errno. OpenSSL describes these in another entry of the stack.
const SYSTEM_ERROR_FLAG: std::ffi::c_ulong = 1 << 31;

/// Returns all reasons of an OpenSSL error, without its file names and codes.
pub fn reasons(errors: &ErrorStack) -> String {
    let mut texts: Vec<String> = Vec::new();
    for error in errors.errors() {
        let text = match (error.reason(), error.code() & SYSTEM_ERROR_FLAG) {
            (Some(reason), _) => reason.to_owned(),
            (None, 0) => format!("error {:#x}", error.code()),
            (None, _) => continue,
        };
        if !texts.contains(&text) {
            texts.push(text);
        }
    }
    if texts.is_empty() { "no reason given".to_owned() } else { texts.join("; ") }
}
