//! The files beside the configuration file: pool_hba.conf, pool_passwd, pcp.conf, the TLS files, and derived files.
//!
//! The supervisor loads the access rules and the certificates itself, and each child inherits them at its fork. So a worker that
//! is restarted while an operator edits one of these files still gets the last valid content.
//!
//! This part decides what stays in force: at the start, an invalid file is an error (`at_start.rs`), and at a reload, its old
//! content is kept. It publishes the result for the metrics. Certificates are also read without a reload, when they have changed.

mod at_start;

use std::time::{Duration, Instant};

use super::disk_job::completes_in_time;
use super::launch::Launch;
use admin::ipc::child_context::{AccessConfig, Files};
use auth::{hba, pool_passwd};
use base::sys::clock;
use base::tls::{self, TicketKeys};
use state::config::{self, Config};
use state::shm::{ConfigFilesRow, Segment};

pub use at_start::AccessConfigError;
pub(super) use at_start::{load_access_config, missing_file_warnings};

/// Interval at which the sources of derived files are checked.
const DERIVATION_INTERVAL: Duration = Duration::from_secs(1);

/// The paths of the files, and the content that is in force.
pub(super) struct ConfigFiles {
    paths: Files,
    access_config: AccessConfig,
    ticket_keys: TicketKeys,
    /// Time of the next update of [`Launch::derived_files`].
    next_derivation: Option<Instant>,
}

impl ConfigFiles {
    pub(super) fn paths(&self) -> &Files {
        &self.paths
    }

    pub(super) fn access_config(&self) -> &AccessConfig {
        &self.access_config
    }

    pub(super) fn ticket_keys(&self) -> &TicketKeys {
        &self.ticket_keys
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.next_derivation
    }

    /// Writes the derived files again if their sources have changed. Returns true if a reload must follow.
    pub(super) fn update_derived_files(&mut self, launch: &Launch) -> bool {
        if self.next_derivation.is_none_or(|due| Instant::now() < due) {
            return false;
        }
        self.next_derivation = Some(Instant::now() + DERIVATION_INTERVAL);
        match launch.derived_files.as_ref().map(|files| files.update()) {
            Some(Ok(has_changed)) => has_changed,
            Some(Err(text)) => {
                base::log!(Warning, "{text}");
                false
            }
            None => false,
        }
    }

    /// True unless the disk hangs in one of the reads of a reload.
    pub(super) fn can_be_read(&self, config: &Config, launch: &Launch) -> bool {
        // A lack of processes must not prevent the reload that would end it.
        completes_in_time(|| self.read_files(config, launch)).unwrap_or(true)
    }

    /// Reads all that a reload reads, and ignores the results.
    fn read_files(&self, config: &Config, launch: &Launch) {
        let reloaded = config::reload(config, &launch.config_path);
        let config = reloaded.as_ref().map_or(config, |it| &it.config);
        read_tls_files(config);
        if config.has_gateway() {
            for name in config.further_clusters() {
                drop(config.load_cluster(name).map(|loaded| read_tls_files(&loaded.config)));
            }
        }
        drop(config.enable_pool_hba.then(|| hba::load(self.paths.hba.path())));
        drop(pool_passwd::load(self.paths.pool_passwd.as_deref(), &self.paths.key));
    }

    /// Logs and returns the warnings about pool_passwd. The children read the same file without logging.
    pub(super) fn log_password_notes(&self) -> Vec<String> {
        let (_, notes) = pool_passwd::load(self.paths.pool_passwd.as_deref(), &self.paths.key);
        notes.iter().for_each(|note| base::log!(Warning, "{note}"));
        notes
    }

    /// Stores the version of the TLS files for the children, and their state for metrics.
    pub(super) fn publish_certificates(&self, errors: &[tls::TlsError], config: &Config, segment: &Segment) {
        let row = segment.program.config_files();
        let contexts = &self.access_config.tls;
        let uses_certificate = contexts.clients.is_some() || contexts.rest_api.is_some();
        // Only the parameters for servers have this prefix. After other errors the old certificate stays in force.
        let certificate_end = if errors.iter().all(|error| error.parameter.starts_with("backend_")) {
            if uses_certificate { tls::certificate_end(&config.tls().cert) } else { None }
        } else {
            row.certificate_end
        };
        let tls_stamp = contexts.stamp;
        let is_tls_rejected = !errors.is_empty();
        segment.program.set_config_files(&ConfigFilesRow {
            certificate_end,
            tls_stamp,
            is_tls_rejected,
            ..row
        });
    }

    /// Reads changed TLS files. Returns true if the children must follow. Other files are not read: an operator may be editing them.
    pub(super) fn renew_certificates(&mut self, config: &Config, segment: &Segment) -> bool {
        // The request is repeated until the files are read.
        if !completes_in_time(|| read_tls_files(config)).unwrap_or(false)
            || tls::files_stamp(&config.tls_files()) == self.access_config.tls.stamp
        {
            return false;
        }
        if self.load_certificates(config, segment).is_empty() {
            base::log!(Log, "loaded the changed certificates");
        }
        true
    }

    /// Reads the TLS files, and returns the errors. The children read the same files without logging.
    pub(super) fn load_certificates(&mut self, config: &Config, segment: &Segment) -> Vec<String> {
        // The stamp comes first, so that a change during the reads causes another renewal.
        self.access_config.tls.stamp = tls::files_stamp(&config.tls_files());
        let errors = self.access_config.tls.load(config, &self.ticket_keys);
        self.publish_certificates(&errors, config, segment);
        let texts = errors.iter().map(|error| format!("the old certificates stay in force: {error}"));
        texts.inspect(|text| base::log!(Warning, "{text}")).collect()
    }

    /// Reloads pool_hba.conf, and returns its error. The children read the same file without logging.
    pub(super) fn reload_access_rules(&mut self, config: &Config) -> Option<String> {
        let rules = config.enable_pool_hba.then(|| hba::load(self.paths.hba.path())).transpose();
        let error = rules.map(|rules| self.access_config.rules = rules).err();
        let text = error.map(|error| format!("the old rules of pool_hba.conf stay in force: {error}"));
        if let Some(text) = &text {
            base::log!(Warning, "{text}");
        } else {
            self.log_rule_warnings();
        }
        text
    }

    fn log_rule_warnings(&self) {
        for text in self.access_config.rules.iter().flat_map(hba::Hba::warnings) {
            base::log!(Warning, "{text}");
        }
    }
}

/// Stores the result of the last start or reload for metrics. `is_rejected` is about the files other than those for TLS.
pub(super) fn publish_files_state(segment: &Segment, is_rejected: bool, pending_restart: u64) {
    let row = segment.program.config_files();
    let accepted_at =
        if is_rejected || row.is_tls_rejected { row.accepted_at } else { clock::unix_seconds() };
    segment.program.set_config_files(&ConfigFilesRow { is_rejected, pending_restart, accepted_at, ..row });
}

/// Reads the TLS files, and ignores the results.
fn read_tls_files(config: &Config) {
    let paths = config.tls_files();
    tls::files_stamp(&paths);
    paths.iter().filter(|path| path.is_file()).for_each(|path| drop(std::fs::read(path)));
}
