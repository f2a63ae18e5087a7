//! Protection against false servers: the `sslmode`, and the allowed authentication methods.

use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use super::super::passfile;
use super::draft::{Purpose, path_beside};
use super::url::Connection;
use base::sys::user_file;
use base::tls::{SYSTEM_FILES, ServerTlsConfig};
use state::config::BackendSslmode::{self, Allow, Auto, Disable, Prefer, Require, VerifyCa, VerifyFull};
use state::config::{Config, RequireAuth, quote};

/// All modes, the strictest one first.
pub(super) const MODES: [BackendSslmode; 7] = [VerifyFull, VerifyCa, Require, Prefer, Auto, Allow, Disable];

const SCRAM: &str = "scram-sha-256";

/// True if the mode checks the certificate of the server.
pub(super) fn verifies(mode: BackendSslmode) -> bool {
    matches!(mode, VerifyCa | VerifyFull)
}

/// A certificate or key of the user.
pub(super) struct UserFile {
    parameter: &'static str,
    /// Absolute path with its links, which a renewal may change. `None` if a configuration file cannot name it.
    original: Option<String>,
    /// Name of its copy.
    pub(super) name: &'static str,
    pub(super) text: Zeroizing<String>,
}

impl UserFile {
    /// Returns the path if no copy is needed. `init` copies, because the service may be unable to read the original.
    pub(super) fn original(&self, purpose: Purpose<'_>) -> Option<&str> {
        if matches!(purpose, Purpose::Serve(_)) { self.original.as_deref() } else { None }
    }
}

/// Requirements for servers, from the parameters and files of libpq.
pub(super) struct ServerTrust {
    /// `backend_ssl*` and `backend_require_auth`.
    config: Config,
    pub(super) files: Vec<UserFile>,
    pub(super) has_own_authority: bool,
    /// The modes to try over TCP.
    modes: Vec<BackendSslmode>,
}

impl ServerTrust {
    pub(super) fn new(connection: &Connection) -> Result<ServerTrust, String> {
        let backend_require_auth = match (connection.get("require_auth"), needs_binding(connection)?) {
            (None | Some(SCRAM), true) => SCRAM,
            (Some(_), true) => {
                return Err(format!("only SCRAM can bind the channel\nUse require_auth={SCRAM}, or none."));
            }
            (methods, false) => methods.unwrap_or("!password"),
        }
        .to_owned();
        let version = |name| match connection.get(name).unwrap_or_default() {
            version @ ("" | "TLSv1" | "TLSv1.1" | "TLSv1.2" | "TLSv1.3") => Ok(version.to_owned()),
            _ => Err(format!("invalid {name}\nUse TLSv1.2 or TLSv1.3.")),
        };
        RequireAuth::parse(&backend_require_auth)
            .map_err(|error| format!("require_auth (PGREQUIREAUTH): {error}"))?;
        let own = match connection.get("sslrootcert") {
            Some("system") => None,
            Some(path) => Some(PathBuf::from(path)),
            None => passfile::path("PGSSLROOTCERT", ".postgresql/root.crt").filter(|path| path.exists()),
        };
        let has_own_authority = own.is_some();
        let mut files = Vec::new();
        let mut copy = |parameter, name, path: Option<&Path>| -> Result<String, String> {
            let Some(path) = path else { return Ok(String::new()) };
            let failed = |error| format!("could not read {}: {error}", path.display());
            let absolute = std::path::absolute(path).map_err(failed)?;
            files.push(UserFile {
                parameter,
                original: absolute.to_str().map(str::to_owned),
                name,
                text: user_file::read_text(path).map_err(failed)?.into(),
            });
            Ok(path.display().to_string())
        };
        let config = Config {
            backend_sslrootcert: match own {
                Some(path) => copy("backend_sslrootcert", "server-ca.crt", Some(&path))?,
                None => {
                    SYSTEM_FILES.into_iter().find(|it| Path::new(it).exists()).unwrap_or_default().to_owned()
                }
            },
            backend_sslcert: copy("backend_sslcert", "client.crt", connection.get("sslcert").map(Path::new))?,
            backend_sslkey: copy("backend_sslkey", "client.key", connection.get("sslkey").map(Path::new))?,
            backend_require_auth,
            backend_ssl_min_protocol_version: version("ssl_min_protocol_version")?,
            backend_ssl_max_protocol_version: version("ssl_max_protocol_version")?,
            ..Config::default()
        };
        Ok(ServerTrust {
            config,
            files,
            has_own_authority,
            modes: choose_modes(connection, has_own_authority)?,
        })
    }

    pub(super) fn require_auth(&self) -> RequireAuth {
        self.config.require_auth()
    }

    /// Returns the modes to try with a host, the strictest one first.
    pub(super) fn attempts(&self, host: &str) -> Vec<(BackendSslmode, Option<ServerTlsConfig>)> {
        let modes = if host.starts_with('/') { &[Auto][..] } else { &self.modes };
        modes.iter().map(|mode| (*mode, self.config.tls_with_mode(*mode))).collect()
    }

    /// Returns the mode for a server that could not be tried: the weakest one that its `siblings` need, or else that the URL allows.
    pub(super) fn assume_mode(&self, host: &str, siblings: &[BackendSslmode]) -> BackendSslmode {
        let allowed = || self.attempts(host).into_iter().map(|(mode, _)| mode).rev();
        allowed().find(|mode| siblings.contains(mode)).or_else(|| allowed().next()).unwrap_or(VerifyFull)
    }

    /// Returns the lines for the configuration file `path`. `verifies`: the certificate of a server is checked.
    pub(super) fn config_lines(&self, purpose: Purpose<'_>, path: &Path, verifies: bool) -> String {
        let Config { backend_require_auth, backend_sslrootcert, .. } = &self.config;
        let mut text = format!(
            "\n# Protection against false servers, as in libpq\nbackend_require_auth = {}\n",
            quote(backend_require_auth)
        );
        if verifies && !self.has_own_authority {
            text += &format!("backend_sslrootcert = {}\n", quote(backend_sslrootcert));
        }
        let versions = [
            ("min", &self.config.backend_ssl_min_protocol_version),
            ("max", &self.config.backend_ssl_max_protocol_version),
        ];
        for (limit, version) in versions.into_iter().filter(|(_, version)| !version.is_empty()) {
            text += &format!("backend_ssl_{limit}_protocol_version = {}\n", quote(version));
        }
        for file in &self.files {
            let name = file.original(purpose).map_or_else(|| path_beside(path, file.name), str::to_owned);
            text += &format!("{} = {}\n", file.parameter, quote(&name));
        }
        text
    }
}

pub(super) fn needs_binding(connection: &Connection) -> Result<bool, String> {
    match connection.get("channel_binding") {
        Some("require") => Ok(true),
        Some("prefer" | "disable") | None => Ok(false),
        Some(_) => Err("invalid channel_binding\nUse disable, prefer or require.".to_owned()),
    }
}

/// Returns the modes to try. None is weaker than libpq with the same parameters.
fn choose_modes(connection: &Connection, has_own_authority: bool) -> Result<Vec<BackendSslmode>, String> {
    let parse = |word| {
        let invalid = "invalid sslmode\nUse disable, allow, prefer, require, verify-ca or verify-full.";
        MODES.into_iter().find(|mode| mode.word() == word).ok_or(invalid)
    };
    // Channel binding cannot be demanded of a server. A verified certificate prevents the same attack.
    let needs_binding = needs_binding(connection)?;
    let weakest = match connection.get("sslmode").map(parse).transpose()? {
        Some(VerifyFull) => VerifyFull,
        _ if needs_binding => VerifyCa,
        None | Some(Disable | Allow | Prefer) if connection.get("sslnegotiation") == Some("direct") => {
            return Err("sslnegotiation=direct needs TLS\nUse sslmode=require or verify-full.".to_owned());
        }
        Some(mode @ (Disable | Allow)) => return Ok(vec![mode]),
        _ if connection.get("sslrootcert").is_some() => VerifyCa,
        Some(Require) if has_own_authority => VerifyCa,
        Some(Prefer) | None => Auto,
        Some(mode) => mode,
    };
    let mut modes: Vec<_> =
        [VerifyFull, VerifyCa, Require].into_iter().take_while(|mode| *mode != weakest).collect();
    modes.push(weakest);
    // Public authorities sign certificates for all, so only the host name proves something.
    modes.retain(|mode| *mode != VerifyCa || has_own_authority);
    Ok(modes)
}

#[test]
fn modes_are_never_weaker_than_those_of_libpq() {
    for (query, has_own_authority, expected) in [
        ("", false, &[VerifyFull, Require, Auto][..]),
        ("sslmode=disable", true, &[Disable]),
        ("sslmode=require", false, &[VerifyFull, Require]),
        ("sslmode=require", true, &[VerifyFull, VerifyCa]),
        ("sslmode=require&channel_binding=require", false, &[VerifyFull]),
        ("sslmode=verify-ca", false, &[VerifyFull]),
        ("sslmode=verify-full&sslrootcert=a", true, &[VerifyFull]),
        ("sslrootcert=system", false, &[VerifyFull]),
    ] {
        let connection =
            Connection::new(&[super::Url::new(&format!("postgres://h?{query}"))], |_| None).unwrap();
        assert_eq!(choose_modes(&connection, has_own_authority).unwrap(), expected, "{query}");
    }
}
