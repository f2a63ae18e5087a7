//! Protection against false servers: the strictest `sslmode` that works, and the allowed authentication methods.

use std::env;
use std::path::{Path, PathBuf};

use super::super::passfile;
use crate::config::{BackendSslmode, Config, RequireAuth};
use crate::tls::ServerTlsConfig;

/// Name of the copy of the user's CA certificates. The service may be unable to read the original.
pub(super) const CA_FILE: &str = "server-ca.crt";

/// CA certificates of Debian and of Red Hat.
const SYSTEM_FILES: [&str; 2] = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// Requirements for servers, from the variables and files of libpq.
pub(super) struct ServerTrust {
    /// `backend_sslrootcert` and `backend_require_auth`.
    config: Config,
    /// Content of the CA file, unless it is that of the system.
    pub(super) own_certificates: Option<String>,
    /// True if PGSSLROOTCERT is set: a server that cannot be verified is an error.
    must_verify: bool,
}

impl ServerTrust {
    pub(super) fn from_environment() -> Result<ServerTrust, String> {
        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        let backend_require_auth = variable("PGREQUIREAUTH").unwrap_or_else(|| "!password".to_owned());
        RequireAuth::parse(&backend_require_auth).map_err(|error| format!("PGREQUIREAUTH: {error}"))?;
        let must_verify = variable("PGSSLROOTCERT").is_some();
        let own = passfile::path("PGSSLROOTCERT", ".postgresql/root.crt")
            .filter(|path| path != Path::new("system") && (must_verify || path.exists()));
        let read = |path: &PathBuf| {
            std::fs::read_to_string(path)
                .map_err(|error| format!("could not read {}: {error}", path.display()))
        };
        let own_certificates = own.as_ref().map(read).transpose()?;
        let file = own.or_else(|| SYSTEM_FILES.iter().map(PathBuf::from).find(|path| path.exists()));
        let backend_sslrootcert = file.unwrap_or_default().display().to_string();
        let config = Config { backend_sslrootcert, backend_require_auth, ..Config::default() };
        Ok(ServerTrust { config, own_certificates, must_verify })
    }

    pub(super) fn require_auth(&self) -> RequireAuth {
        self.config.require_auth()
    }

    /// Returns the modes to try with a host, the strictest one first.
    pub(super) fn attempts(&self, host: &str) -> Vec<(BackendSslmode, Option<ServerTlsConfig>)> {
        let is_tcp = !host.starts_with('/');
        let modes = [
            (BackendSslmode::VerifyFull, is_tcp),
            // Public authorities sign certificates for all, so only the host name proves something.
            (BackendSslmode::VerifyCa, is_tcp && self.own_certificates.is_some()),
            (BackendSslmode::Require, is_tcp && !self.must_verify),
            (BackendSslmode::Auto, !is_tcp || !self.must_verify),
        ];
        modes
            .into_iter()
            .filter(|(_, is_tried)| *is_tried)
            .map(|(mode, _)| (mode, self.config.tls_with_mode(mode)))
            .collect()
    }

    /// Returns the lines for the configuration file. `verifies`: the certificate of a server is checked.
    pub(super) fn config_lines(&self, verifies: bool) -> String {
        let Config { backend_require_auth, backend_sslrootcert, .. } = &self.config;
        let file = if self.own_certificates.is_some() { CA_FILE } else { backend_sslrootcert };
        let authorities = if verifies { format!("backend_sslrootcert = '{file}'\n") } else { String::new() };
        format!(
            "\n# Protection against false servers, as in libpq\nbackend_require_auth = '{backend_require_auth}'\n{authorities}"
        )
    }
}
