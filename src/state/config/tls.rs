//! TLS settings derived from the parameters.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Instant;

use super::{BackendSslmode, Config, Profile, WdAuthMethod, WdLeaderElection};
use base::tls::{Acceptor, Connector, ServerTlsConfig, Settings, SslMode, TicketKeys, TlsError, files_stamp};
use base::types::NodeId;

/// TLS contexts, for the connections that use TLS.
#[derive(Clone, Default)]
pub struct TlsContexts {
    /// For client connections.
    pub clients: Option<Acceptor>,
    /// For the REST API.
    pub rest_api: Option<Acceptor>,
    /// For server connections, by node.
    pub servers: Vec<(NodeId, Connector)>,
    /// Version of the files before the supervisor last read them: see [`files_stamp`].
    pub stamp: u64,
    /// When a child repeats a read that has failed only in its own process.
    pub retry_at: Option<Instant>,
}

impl TlsContexts {
    /// Reads the files again, and returns their errors. A context with an invalid file stays, and holds up no other one.
    pub fn load(&mut self, config: &Config, tickets: &TicketKeys) -> Vec<TlsError> {
        let results = [
            config.acceptor(tickets).map(|new| self.clients = new),
            config.web_acceptor(tickets).map(|new| self.rest_api = new),
            config.connectors().map(|new| self.servers = new),
        ];
        let mut errors: Vec<TlsError> = results.into_iter().filter_map(Result::err).collect();
        errors.dedup_by_key(|error| error.to_string());
        errors
    }
}

impl Config {
    /// Returns the `ssl_*` parameters.
    pub fn tls(&self) -> Settings {
        let file = |name: &str| if name.is_empty() { PathBuf::new() } else { self.path(name) };
        Settings {
            cert: file(&self.ssl_cert),
            key: file(&self.ssl_key),
            ca_cert: file(&self.ssl_ca_cert),
            ca_cert_dir: file(&self.ssl_ca_cert_dir),
            server_ca_cert: PathBuf::new(),
            has_login_certificate: false,
            crl: file(&self.ssl_crl_file),
            dh_params: file(&self.ssl_dh_params_file),
            ciphers: self.ssl_ciphers.clone(),
            tls13_ciphers: self.ssl_tls13_ciphers.clone(),
            prefer_server_ciphers: self.ssl_prefer_server_ciphers,
            curve: self.ssl_ecdh_curve.clone(),
            passphrase_command: self.ssl_passphrase_command.clone(),
            min_version: self.ssl_min_protocol_version.word().to_owned(),
            max_version: self.ssl_max_protocol_version.word().to_owned(),
        }
    }

    /// Returns the TLS settings for a node; `None` if TLS is disabled.
    pub fn server_tls(&self, node: NodeId) -> Option<ServerTlsConfig> {
        let mut tls = self.tls_with_mode(*self.backend_sslmode.get(node))?;
        if self.defaults_to_plain(node) {
            tls.mode = SslMode::Allow;
        }
        Some(tls)
    }

    /// True for a file of pgpool-II in which nothing asks for TLS to this node. pgpool-II uses none then.
    pub fn defaults_to_plain(&self, node: NodeId) -> bool {
        self.profile == Profile::Pgpool
            && !self.ssl
            && *self.backend_sslmode.get(node) == BackendSslmode::Auto
            && self.backend_sslcert.is_empty()
    }

    /// Returns the TLS settings for a server with this `backend_sslmode`.
    pub fn tls_with_mode(&self, mode: BackendSslmode) -> Option<ServerTlsConfig> {
        let mut settings = match mode {
            // With `ssl = off`, a file of pgpool-II may name certificates that do not exist.
            BackendSslmode::Auto if !self.ssl => ServerTlsConfig::unverified(SslMode::Prefer).settings,
            _ => self.tls(),
        };
        let mode = match mode {
            BackendSslmode::Disable => return None,
            BackendSslmode::Allow => SslMode::Allow,
            BackendSslmode::Auto | BackendSslmode::Prefer => SslMode::Prefer,
            BackendSslmode::Require => SslMode::Require,
            BackendSslmode::VerifyCa => SslMode::VerifyCa,
            BackendSslmode::VerifyFull => SslMode::VerifyFull,
        };
        if !self.backend_sslcert.is_empty() {
            let key =
                if self.backend_sslkey.is_empty() { &self.backend_sslcert } else { &self.backend_sslkey };
            settings.cert = self.path(&self.backend_sslcert);
            settings.key = self.path(key);
            settings.passphrase_command.clone_from(&self.ssl_passphrase_command);
            settings.has_login_certificate = true;
        }
        let Settings { ciphers, tls13_ciphers, min_version, max_version, .. } = &mut settings;
        let common = [ciphers, tls13_ciphers, min_version, max_version].into_iter();
        for (common, (_, own)) in common.zip(self.server_overrides()).filter(|(_, (_, own))| !own.is_empty())
        {
            common.clone_from(own);
        }
        if self.backend_sslrootcert == "none" {
            (settings.ca_cert, settings.ca_cert_dir, settings.crl) = Default::default();
        } else if mode >= SslMode::VerifyCa && !self.backend_sslrootcert.is_empty() {
            settings.server_ca_cert = self.path(&self.backend_sslrootcert);
        }
        Some(ServerTlsConfig { mode, settings })
    }

    /// Returns the parameters that replace those without `backend_` in their names, unless they are empty.
    fn server_overrides(&self) -> [(&'static str, &String); 4] {
        [
            ("backend_ssl_ciphers", &self.backend_ssl_ciphers),
            ("backend_ssl_tls13_ciphers", &self.backend_ssl_tls13_ciphers),
            ("backend_ssl_min_protocol_version", &self.backend_ssl_min_protocol_version),
            ("backend_ssl_max_protocol_version", &self.backend_ssl_max_protocol_version),
        ]
    }

    /// Lets an error name the parameter that its value comes from.
    fn with_server_parameter(&self, error: TlsError) -> TlsError {
        let mut overrides = self.server_overrides().into_iter();
        let own = overrides.find(|(name, value)| name.ends_with(error.parameter) && !value.is_empty());
        TlsError { parameter: own.map_or(error.parameter, |(name, _)| name), ..error }
    }

    /// True if watchdog members must prove `wd_authkey` by TLS.
    pub fn members_need_tls(&self) -> bool {
        self.wd_auth_method != WdAuthMethod::Pgpool && !self.wd_authkey.is_empty()
    }

    /// Returns a warning if only the network protects the watchdog.
    pub fn watchdog_warning(&self) -> Option<&'static str> {
        let has_port = self.use_watchdog && self.wd_leader_election == WdLeaderElection::Members;
        (has_port && !self.members_need_tls()).then_some(if self.wd_authkey.is_empty() {
            "wd_authkey is empty: the watchdog needs a trusted network"
        } else {
            "wd_auth_method is pgpool: the watchdog needs a trusted network"
        })
    }

    /// True if `ssl` is on without a certificate: only server connections can use TLS.
    pub(crate) fn lacks_certificate(&self) -> bool {
        self.ssl && (self.ssl_cert.is_empty() || self.ssl_key.is_empty())
    }

    /// True if clients can use TLS.
    pub fn offers_tls(&self) -> bool {
        self.ssl && !self.lacks_certificate()
    }

    /// Creates the context for client connections; `None` if `ssl` is off or there is no certificate.
    ///
    /// # Errors
    /// A file or value cannot be used.
    pub fn acceptor(&self, tickets: &TicketKeys) -> Result<Option<Acceptor>, TlsError> {
        self.offers_tls().then(|| Acceptor::new(&self.tls(), tickets)).transpose()
    }

    /// Creates the context for the REST API; `None` if `rest_api_ssl` is off.
    ///
    /// # Errors
    /// A file or value cannot be used.
    pub fn web_acceptor(&self, tickets: &TicketKeys) -> Result<Option<Acceptor>, TlsError> {
        let is_wanted = self.rest_api_enabled && self.rest_api_ssl;
        is_wanted.then(|| Acceptor::for_web(&self.tls(), tickets)).transpose()
    }

    /// Returns the files and directories from which the contexts are created.
    pub fn tls_files(&self) -> BTreeSet<PathBuf> {
        let of_clients = (self.ssl || (self.rest_api_enabled && self.rest_api_ssl)).then(|| self.tls());
        let of_servers = self.backends().into_iter().filter_map(|backend| Some(backend.tls?.settings));
        let paths = of_servers.chain(of_clients).flat_map(|it| {
            [it.cert, it.key, it.ca_cert, it.ca_cert_dir, it.server_ca_cert, it.crl, it.dh_params]
        });
        paths.filter(|path| !path.as_os_str().is_empty()).collect()
    }

    /// Creates all contexts.
    ///
    /// # Errors
    /// A file or value cannot be used.
    pub fn tls_contexts(&self, tickets: &TicketKeys) -> Result<TlsContexts, TlsError> {
        Ok(TlsContexts {
            retry_at: None,
            stamp: files_stamp(&self.tls_files()),
            clients: self.acceptor(tickets)?,
            rest_api: self.web_acceptor(tickets)?,
            servers: self.connectors()?,
        })
    }

    /// Creates the contexts for the nodes that use TLS.
    ///
    /// # Errors
    /// A file or value cannot be used.
    pub fn connectors(&self) -> Result<Vec<(NodeId, Connector)>, TlsError> {
        let wanted = self.backends().into_iter().filter_map(|backend| Some((backend.id, backend.tls?)));
        let mut made: Vec<(NodeId, Connector, Settings)> = Vec::new();
        for (node, wanted) in wanted {
            let connector = match made.iter().find(|(.., settings)| *settings == wanted.settings) {
                Some((_, same, _)) => same.with_same_files(&wanted)?,
                None => Connector::new(&wanted).map_err(|error| self.with_server_parameter(error))?,
            };
            made.push((node, connector, wanted.settings));
        }
        Ok(made.into_iter().map(|(node, connector, _)| (node, connector)).collect())
    }
}
