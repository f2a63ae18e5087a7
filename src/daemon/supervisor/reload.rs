//! Reload (SIGHUP): reads the configuration, logs the changes, and makes the children reload as well.
//! `state/config/reload.rs` decides which changes apply, and a worker applies them in `proxy/worker/setup.rs`.
//! Certificates are also read without a signal.

use std::time::{Duration, Instant};

use super::event_loop::Supervisor;
use super::file_writer::completes_in_time;
use admin::ipc::child_context::Files;
use admin::ipc::message::{Answer, Request};
use admin::{Command, ReloadReport};
use auth::{hba, pool_passwd};
use base::log::{Level, Line};
use base::sys::clock;
use base::sys::notify::Notifier;
use base::sys::signals::{Number, WAKE};
use base::tls;
use state::config;
use state::shm::{ConfigFilesRow, EventKind};

/// Interval at which the sources of derived files are checked.
const DERIVATION_INTERVAL: Duration = Duration::from_secs(1);

/// Limits in bytes for one message and for all messages in the answer to a reload. The answer must fit into one datagram, even if
/// JSON needs six bytes for each character.
const MAX_MESSAGE: usize = 1000;
const MAX_MESSAGES: usize = 8000;

/// Returns the first messages that fit into an answer, and a last one that counts the others.
fn limit_messages(mut messages: Vec<String>) -> Vec<String> {
    let mut total = 0;
    let mut kept = 0;
    for message in &mut messages {
        if message.len() > MAX_MESSAGE {
            message.replace_range(message.floor_char_boundary(MAX_MESSAGE).., "...");
        }
        total += message.len();
        if total > MAX_MESSAGES {
            break;
        }
        kept += 1;
    }
    let omitted = messages.split_off(kept).len();
    if omitted > 0 {
        messages.push(format!("{omitted} more in the log"));
    }
    messages
}

/// Logs and returns the warnings about pool_passwd. The children read the same file without logging.
pub(super) fn log_password_notes(files: &Files) -> Vec<String> {
    let (_, notes) = pool_passwd::load(files.pool_passwd.as_deref(), &files.key);
    notes.iter().for_each(|note| base::log!(Warning, "{note}"));
    notes
}

/// Reads the TLS files, and ignores the results.
fn read_tls_files(config: &config::Config) {
    let paths = config.tls_files();
    tls::files_stamp(&paths);
    paths.iter().filter(|path| path.is_file()).for_each(|path| drop(std::fs::read(path)));
}

impl Supervisor {
    /// Reloads all configuration files. Returns an error if one was rejected; its old content stays in force.
    pub(super) fn reload(&mut self) -> Answer {
        let mut rejections = Vec::new();
        let mut warnings = Vec::new();
        let mut report = ReloadReport::default();
        let mut pending_restart = self.segment.program.config_files().pending_restart;
        self.notify_systemd(Notifier::reloading);
        self.failover.is_reload_postponed = false;
        // A lack of processes must not prevent the reload that would end it.
        if !completes_in_time(|| self.read_files()).unwrap_or(true) {
            let text = "could not read the configuration files: the disk does not complete reads; nothing was changed";
            base::log!(Warning, "{text}");
            self.notify_systemd(Notifier::ready);
            self.publish_files_state(true, pending_restart);
            return Answer::Refused(text.to_owned());
        }
        let former_names = self.config.names_with_clusters();
        self.config.follow_main_table();
        match config::reload(&self.config, &self.launch.config_path) {
            Ok(reloaded) => {
                if let Some(answer) = self.postpone_renumbering(&reloaded.config) {
                    self.notify_systemd(Notifier::ready);
                    return answer;
                }
                let before = self.replace_config(reloaded.config);
                self.reload_addresses(&before);
                self.forget_replaced_servers(&before);
                self.adaptive_state.schedule_check(&self.config);
                base::log::configure(state::config::log_settings(&self.config, self.launch.debug));
                reloaded.notes.iter().for_each(|note| base::log!(Warning, "{note}"));
                warnings.extend(reloaded.notes.iter().map(ToString::to_string));
                report.changed = reloaded.changed;
                report.needs_restart = reloaded.needs_restart;
                pending_restart = report.needs_restart.len() as u64;
                let level = if report.needs_restart.is_empty() { Level::Log } else { Level::Warning };
                Line::new(level, format!("reload config files. {report}")).emit();
                self.reload_failover();
                self.note_event(EventKind::Reload, "", &report.to_string());
                if self.stopping.is_none() {
                    self.processes.grow(&self.config, Instant::now());
                }
            }
            Err(rejected) => {
                rejected.lines().for_each(|line| base::log!(Warning, "{line}"));
                let path = self.launch.config_path.display();
                let text = format!("configuration file {path} contains errors; nothing was changed");
                base::log!(Warning, "{text}");
                let mut errors = rejected.errors.iter().map(ToString::to_string);
                rejections.push(format!("{text}: {}", errors.next().unwrap_or_default()));
                rejections.extend(errors);
                warnings.extend(rejected.notes.iter().map(ToString::to_string));
            }
        }
        if self.config.has_clusters() && self.config.names_with_clusters() != former_names {
            self.forget_former_servers();
        }
        rejections.extend(self.configure_clusters());
        let tls_errors = self.load_certificates();
        rejections.extend(self.reload_access_rules());
        warnings.extend(log_password_notes(&self.files));
        // Also after an error: pool_hba.conf and pool_passwd are read again, too.
        self.segment.program.count_reload();
        self.processes.signal(Number::SIGHUP, |_| true);
        self.notify_systemd(Notifier::ready);
        self.publish_files_state(!rejections.is_empty(), pending_restart);
        rejections.extend(tls_errors);
        let clusters = super::check_clusters(&self.launch, &self.config);
        rejections.extend(clusters.rejections);
        warnings.extend(clusters.warnings);
        if rejections.is_empty() {
            return Answer::Reloaded(ReloadReport { warnings: limit_messages(warnings), ..report });
        }
        // If one file is rejected, the others still take effect, so their warnings matter.
        rejections.extend(warnings.iter().map(|text| format!("warning: {text}")));
        Answer::Refused(limit_messages(rejections).join("; "))
    }

    /// Reloads the configuration if the files from which it was written have changed.
    pub(super) fn update_derived_files(&mut self) {
        if self.next_derivation.is_none_or(|due| Instant::now() < due) {
            return;
        }
        self.next_derivation = Some(Instant::now() + DERIVATION_INTERVAL);
        match self.launch.derived_files.as_ref().map(|files| files.update()) {
            // Errors are in the log.
            Some(Ok(true)) => {
                let _ = self.reload();
            }
            Some(Err(text)) => base::log!(Warning, "{text}"),
            _ => {}
        }
    }

    /// Reads all that a reload reads, and ignores the results.
    fn read_files(&self) {
        let reloaded = config::reload(&self.config, &self.launch.config_path);
        let config = reloaded.as_ref().map_or(&self.config, |it| &it.config);
        read_tls_files(config);
        if config.has_gateway() {
            for name in config.further_clusters() {
                drop(config.load_cluster(name).map(|loaded| read_tls_files(&loaded.config)));
            }
        }
        drop(config.enable_pool_hba.then(|| hba::load(self.files.hba.path())));
        drop(pool_passwd::load(self.files.pool_passwd.as_deref(), &self.files.key));
    }

    /// Forgets what is known about the former server of each node that has a new address.
    fn reload_addresses(&self, before: &config::Config) {
        let before = before.backends();
        let mut moved = self.config.backends();
        moved.retain(|new| {
            before
                .iter()
                .any(|old| old.id == new.id && (&old.hostname, old.port) != (&new.hostname, new.port))
        });
        if moved.is_empty() {
            return;
        }
        moved.iter().for_each(|backend| self.segment.commit_log.forget_replayed(backend.id));
        self.forget_former_servers();
    }

    /// Follows a reload after which a node or the name of a database stands for other servers.
    fn forget_former_servers(&self) {
        self.segment.cache.invalidate();
        // Sessions from before an upgrade must not write to the former server.
        if self.predecessor.is_some()
            && let Answer::Refused(reason) = self.forward_to_predecessor(Request::Operator(Command::Reload))
        {
            base::log!(Warning, "{reason}");
        }
    }

    /// Stores the result of the last start or reload for metrics. `is_rejected` is about the files other than those for TLS.
    pub(super) fn publish_files_state(&self, is_rejected: bool, pending_restart: u64) {
        let row = self.segment.program.config_files();
        let accepted_at =
            if is_rejected || row.is_tls_rejected { row.accepted_at } else { clock::unix_seconds() };
        self.segment.program.set_config_files(&ConfigFilesRow {
            is_rejected,
            pending_restart,
            accepted_at,
            ..row
        });
    }

    /// Stores the version of the TLS files for the children, and their state for metrics.
    pub(super) fn publish_certificates(&self, errors: &[tls::TlsError]) {
        let row = self.segment.program.config_files();
        let contexts = &self.access_config.tls;
        let uses_certificate = contexts.clients.is_some() || contexts.rest_api.is_some();
        // Only the parameters for servers have this prefix. After other errors the old certificate stays in force.
        let certificate_end = if errors.iter().all(|error| error.parameter.starts_with("backend_")) {
            if uses_certificate { tls::certificate_end(&self.config.tls().cert) } else { None }
        } else {
            row.certificate_end
        };
        let tls_stamp = contexts.stamp;
        let is_tls_rejected = !errors.is_empty();
        self.segment.program.set_config_files(&ConfigFilesRow {
            certificate_end,
            tls_stamp,
            is_tls_rejected,
            ..row
        });
    }

    /// Reads changed TLS files, and lets the children follow. Other files are not read: an operator may be editing them.
    pub(super) fn renew_certificates(&mut self) {
        // The request is repeated until the files are read.
        if !completes_in_time(|| read_tls_files(&self.config)).unwrap_or(false)
            || tls::files_stamp(&self.config.tls_files()) == self.access_config.tls.stamp
        {
            return;
        }
        if self.load_certificates().is_empty() {
            base::log!(Log, "loaded the changed certificates");
        }
        self.processes.signal(WAKE, |role| role.listener_purpose.is_some());
    }

    /// Reads the TLS files, and returns the errors. The children read the same files without logging.
    fn load_certificates(&mut self) -> Vec<String> {
        // The stamp comes first, so that a change during the reads causes another renewal.
        self.access_config.tls.stamp = tls::files_stamp(&self.config.tls_files());
        let errors = self.access_config.tls.load(&self.config, &self.ticket_keys);
        self.publish_certificates(&errors);
        let texts = errors.iter().map(|error| format!("the old certificates stay in force: {error}"));
        texts.inspect(|text| base::log!(Warning, "{text}")).collect()
    }

    /// Reloads pool_hba.conf, and returns its error. The children read the same file without logging.
    fn reload_access_rules(&mut self) -> Option<String> {
        let rules = self.config.enable_pool_hba.then(|| hba::load(self.files.hba.path())).transpose();
        let error = rules.map(|rules| self.access_config.rules = rules).err();
        let text = error.map(|error| format!("the old rules of pool_hba.conf stay in force: {error}"));
        if let Some(text) = &text {
            base::log!(Warning, "{text}");
        }
        text
    }
}
