//! Reload (SIGHUP): reads the configuration, logs the changes, and makes the children reload as well.
//! `state/config/reload.rs` decides which changes apply, and a worker applies them in `proxy/worker/setup.rs`.
//!
//! # Renumbering
//!
//! A reload may give servers other node numbers (`state/shm/renumbering.rs`). The processes reload one after the other, so for a
//! moment a number means different servers to them:
//!
//! 1. The supervisor marks the reload in shared memory, and moves statuses, weights and the primary to their new numbers.
//! 2. Workers that see the mark hold back new work, and the replication check stops its rounds.
//! 3. The replication check reloads and moves its probes. Each worker continues when it has reloaded, too.
//! 4. Reports about nodes that were sent meanwhile may have the former numbers. The supervisor ignores all reports until the
//!    first new round of the replication check has ended. Their senders repeat them.
//!
//! The facts that the parts keep about nodes need no step, because they are stored under keys (`state/shm/node_keys.rs`).

use super::Supervisor;
use crate::supervisor::config_files::publish_files_state;
use crate::supervisor::{commands, preflight};
use admin::ReloadReport;
use admin::ipc::message::Answer;
use base::log::{Level, Line};
use base::sys::notify::Notifier;
use base::sys::signals::{Number, WAKE};
use routing::route;
use state::config::{self, Config};
use state::shm::{EventKind, Renumbering};

impl Supervisor {
    /// Reloads all configuration files. Returns an error if one was rejected; its old content stays in force.
    pub(super) fn reload(&mut self) -> Answer {
        let mut rejections = Vec::new();
        let mut warnings = Vec::new();
        let mut report = ReloadReport::default();
        let mut pending_restart = self.segment.program.config_files().pending_restart;
        self.presence.notify_systemd(Notifier::reloading);
        self.failover.note_reload();
        if !self.config_files.can_be_read(&self.config, &self.launch) {
            let text = "could not read the configuration files: the disk does not complete reads; nothing was changed";
            base::log!(Warning, "{text}");
            self.presence.notify_systemd(Notifier::ready);
            publish_files_state(&self.segment, true, pending_restart);
            return Answer::Refused(text.to_owned());
        }
        let former_names = self.config.names_with_clusters();
        self.config.follow_main_table();
        match config::reload(&self.config, &self.launch.config_path) {
            Ok(reloaded) => {
                if let Some(answer) =
                    self.failover.postpone_renumbering(&self.config, &reloaded.config, &self.upgrade)
                {
                    self.presence.notify_systemd(Notifier::ready);
                    return answer;
                }
                let before = self.replace_config(reloaded.config);
                self.reload_addresses(&before);
                self.adaptive_state.reload(&before, &self.config);
                base::log::configure(state::config::log_settings(&self.config, self.launch.debug));
                reloaded.notes.iter().for_each(|note| base::log!(Warning, "{note}"));
                warnings.extend(reloaded.notes.iter().map(ToString::to_string));
                report.changed = reloaded.changed;
                report.needs_restart = reloaded.needs_restart;
                pending_restart = report.needs_restart.len() as u64;
                let level = if report.needs_restart.is_empty() { Level::Log } else { Level::Warning };
                Line::new(level, format!("reload config files. {report}")).emit();
                self.step_manager(self.failover.reload_input(&self.config));
                if before.node_addresses() != self.config.node_addresses() {
                    self.upgrade.share_changed_nodes(self.failover.manager());
                }
                self.announcements.note_event(EventKind::Reload, "", &report.to_string());
                self.children.grow(&self.config);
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
        rejections.extend(self.clusters.configure(&self.config, &self.upgrade));
        let tls_errors = self.config_files.load_certificates(&self.config, &self.segment);
        rejections.extend(self.config_files.reload_access_rules(&self.config));
        warnings.extend(self.config_files.log_password_notes());
        // Also after an error: pool_hba.conf and pool_passwd are read again, too.
        self.segment.program.count_reload();
        self.children.signal(Number::SIGHUP, |_| true);
        self.presence.notify_systemd(Notifier::ready);
        publish_files_state(&self.segment, !rejections.is_empty(), pending_restart);
        rejections.extend(tls_errors);
        let clusters = preflight::check_clusters(&self.launch, &self.config);
        rejections.extend(clusters.rejections);
        warnings.extend(clusters.warnings);
        commands::reload_answer(ReloadReport { warnings, ..report }, rejections)
    }

    /// Puts the configuration of a reload in force, with the settings and states of the nodes under their new numbers.
    /// Returns the former configuration. The failover manager must be reloaded afterwards.
    fn replace_config(&mut self, next: Config) -> Config {
        let renumbering = Renumbering::between(&self.config.node_addresses(), &next.node_addresses());
        let weights: Vec<_> =
            (0..self.segment.sizes().nodes).map(|id| self.segment.nodes.weight(id)).collect();
        // With discovery, the settings name their nodes by address.
        if let Some(renumbering) = &renumbering
            && !self.config.has_external_manager()
        {
            self.end_replaced_settings(self.settings.weights_replaced_by(&self.config, &next, renumbering));
            self.settings.renumber(renumbering);
        } else {
            self.end_replaced_settings(self.settings.replaced_by(&self.config, &next));
            self.settings.forget_removed_nodes(&self.config, &next);
        }
        let before = std::mem::replace(&mut self.config, next);
        self.upgrade.set_node_addresses(&self.config);
        let Some(renumbering) = renumbering else { return before };

        self.segment.nodes.renumber(&renumbering, self.segment.program.reloads() + 1);
        self.node_keys.renumber(&renumbering);
        self.failover.note_renumbering();
        self.settings.follow_renumbered_nodes(&weights, &renumbering, &self.config);
        self.segment.recent_reads.forget();
        // Adaptive routing measures the nodes again within seconds.
        if let Some(model) = route::adaptive_model(&self.segment) {
            model.reset();
            model.forget_server_starts();
        }
        if self.config.use_watchdog && !self.config.has_external_manager() && !self.config.members_need_tls()
        {
            Line::new(
                Level::Warning,
                "the nodes are renumbered, but pgpool-II knows them only by their numbers",
            )
            .hint(
                "If a member runs pgpool-II, stop all members, and start them with the same list of servers.",
            )
            .emit();
        }
        before
    }

    /// Forgets what is known about the former server of each node that has a new address.
    fn reload_addresses(&self, before: &Config) {
        let is_list_changed = before.node_addresses() != self.config.node_addresses();
        let before = before.backends();
        let mut moved = self.config.backends();
        moved.retain(|new| {
            before
                .iter()
                .any(|old| old.id == new.id && (&old.hostname, old.port) != (&new.hostname, new.port))
        });
        if moved.is_empty() {
            // An added node may become the primary of the sessions from before an upgrade.
            if is_list_changed {
                self.upgrade.reload_predecessor();
            }
            return;
        }
        moved.iter().for_each(|backend| self.segment.commit_log.forget_replayed(backend.id));
        self.forget_former_servers();
    }

    /// Follows a reload after which a node or the name of a database stands for other servers.
    fn forget_former_servers(&self) {
        self.segment.cache.invalidate();
        // Sessions from before an upgrade must not write to the former server.
        self.upgrade.reload_predecessor();
    }

    /// Reads changed TLS files, and lets the children follow.
    pub(super) fn renew_certificates(&mut self) {
        let have_changed = self.config_files.renew_certificates(&self.config, &self.segment);
        if have_changed {
            self.children.signal(WAKE, |role| role.listener_purpose.is_some());
        }
    }
}
