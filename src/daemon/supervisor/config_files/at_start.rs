//! Loads the files at a start, and says what is missing.

use std::time::Instant;

use super::ConfigFiles;
use crate::supervisor::launch::{self, Launch};
use crate::supervisor::listen;
use admin::ipc::child_context::{AccessConfig, Files};
use auth::{hba, pool_passwd, rest_users};
use base::sys::file::create_private_file;
use base::sys::random;
use base::tls::{TicketKeys, TlsError};
use state::config::Config;

/// Why the files and settings that control the access of clients cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AccessConfigError {
    /// `unix_socket_group` names no group.
    #[error("{0}")]
    SocketGroup(String),
    /// pool_hba.conf cannot be read, or has an invalid line.
    #[error("{0}")]
    Hba(String),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl ConfigFiles {
    /// Loads pool_hba.conf and the TLS files, and warns about missing files.
    pub(in crate::supervisor) fn load(
        launch: &Launch,
        config: &Config,
    ) -> Result<ConfigFiles, AccessConfigError> {
        let paths = launch::files(launch, config);
        create_pool_passwd(&paths);
        for text in missing_file_warnings(&paths, config) {
            base::log!(Warning, "{}", text);
        }
        let (access_config, ticket_keys) = load_access_config(&paths, config)?;
        let next_derivation = launch.derived_files.as_ref().map(|_| Instant::now());
        let files = ConfigFiles { paths, access_config, ticket_keys, next_derivation };
        files.log_rule_warnings();
        Ok(files)
    }

    /// Logs how to add a login for clients and for the REST API, if they have none.
    pub(in crate::supervisor) fn log_missing_logins(&self, launch: &Launch, config: &Config) {
        let files = &self.paths;
        if let Some(path) = &files.pool_passwd
            && pool_passwd::load(Some(path), &files.key).0.leaves_local_logins_to_servers(config)
        {
            base::log!(
                Log,
                "no login is configured for clients: the servers check MD5 and SCRAM passwords of local clients only; \
             for other hosts, add each user with: pg_enc -m -p -f {} -u USER",
                launch.config_path.display()
            );
        }
        if config.rest_api_enabled
            && let Some(advice) = rest_users::advice_without_users(config, files.pcp.path())
        {
            base::log!(Log, "no login is configured for the REST API; {advice}");
        }
    }
}

/// Creates a missing pool_passwd, as pgpool-II does: scripts add users to an existing file.
fn create_pool_passwd(files: &Files) {
    let Some(path) = files.pool_passwd.as_ref().filter(|path| !path.exists()) else { return };
    match create_private_file(path) {
        Ok(()) => base::log!(Log, "created an empty pool_passwd file {}", path.display()),
        Err(error) => base::log!(Log, "could not create pool_passwd file {}: {}", path.display(), error),
    }
}

/// Returns warnings about missing files with rules or users, and about the files that are used in their place.
pub(in crate::supervisor) fn missing_file_warnings(files: &Files, config: &Config) -> Vec<String> {
    let replaced = [&files.hba, &files.pcp].into_iter().filter(|file| file.uses_fallback()).map(|file| {
        format!(
            "file {} does not exist, so {} is used instead",
            file.own_path().display(),
            file.path().display()
        )
    });
    let pcp = files.pcp.path();
    let without_users = (config.has_pcp() && !pcp.exists())
        .then(|| format!("file {} does not exist, so no PCP client can log in", pcp.display()));
    replaced.chain(without_users).collect()
}

/// Loads pool_hba.conf and the TLS files.
pub(in crate::supervisor) fn load_access_config(
    files: &Files,
    config: &Config,
) -> Result<(AccessConfig, TicketKeys), AccessConfigError> {
    listen::check_group(config).map_err(|error| AccessConfigError::SocketGroup(error.to_string()))?;
    let rules = config
        .enable_pool_hba
        .then(|| hba::load(files.hba.path()))
        .transpose()
        .map_err(AccessConfigError::Hba)?;
    let ticket_keys = TicketKeys::new(&mut random::fill);
    let secure = config.tls_contexts(&ticket_keys)?;
    Ok((AccessConfig { rules, tls: secure }, ticket_keys))
}
