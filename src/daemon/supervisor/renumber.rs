//! A reload that gives servers other node numbers (`state/shm/renumbering.rs`).
//!
//! The processes reload one after the other, so for a moment a number means different servers to them:
//!
//! 1. The supervisor marks the reload in shared memory, and moves statuses, weights and the primary to their new numbers.
//! 2. Workers that see the mark hold back new work, and the replication check stops its rounds.
//! 3. The replication check reloads and moves its probes. Each worker continues when it has reloaded, too.
//! 4. Reports about nodes that were sent meanwhile may have the former numbers. The supervisor ignores all reports until the
//!    first new round of the replication check has ended. Their senders repeat them.

use super::event_loop::Supervisor;
use admin::ipc::message::Answer;
use admin::operator::{Change, Setting};
use base::log::{Level, Line};
use base::sys::clock;
use cluster::failover::Request;
use routing::route;
use state::config::Config;
use state::shm::Renumbering;

impl Supervisor {
    /// Returns the answer to a reload that must wait for the end of a failover, a switchover or a script.
    pub(super) fn postpone_renumbering(&mut self, next: &Config) -> Option<Answer> {
        Renumbering::between(&self.config.node_addresses(), &next.node_addresses())?;
        if self.failover.manager.may_renumber() {
            return None;
        }
        self.failover.is_reload_postponed = true;
        let text = "could not renumber the nodes during a failover, a switchover or a script: the reload is repeated after its end";
        base::log!(Warning, "{text}");
        Some(Answer::Refused(text.to_owned()))
    }

    /// Puts the configuration of a reload in force, with the settings and states of the nodes under their new numbers.
    /// Returns the former configuration. The failover manager must be reloaded afterwards.
    pub(super) fn replace_config(&mut self, next: Config) -> Config {
        let Some(renumbering) = Renumbering::between(&self.config.node_addresses(), &next.node_addresses())
        else {
            self.prepare_settings_for(&next);
            return std::mem::replace(&mut self.config, next);
        };
        let weights: Vec<_> =
            (0..self.segment.sizes().nodes).map(|id| self.segment.nodes.weight(id)).collect();
        if self.config.has_external_manager() {
            // With discovery, the settings name their nodes by address.
            self.prepare_settings_for(&next);
        } else {
            // As in any reload, a new weight in the file replaces the one that an operator has set.
            for (old, name) in self.config.shared_node_names() {
                let is_replaced = |new| next.backend_weight.get(new) != self.config.backend_weight.get(old);
                if self.segment.nodes.weight(old).is_some()
                    && renumbering.new_id(old).is_some_and(is_replaced)
                {
                    self.change_setting(Change::undo(Setting::Weight(name)), "the configuration has changed");
                }
            }
            self.renumber_settings(&renumbering);
        }
        let before = std::mem::replace(&mut self.config, next);

        self.segment.nodes.renumber(&renumbering, self.segment.program.reloads() + 1);
        self.failover.renumbered_at = clock::monotonic_micros();
        for id in (0..weights.len()).filter(|id| !renumbering.keeps(*id)) {
            let is_set = self.config.shared_node_name(id).is_some_and(|it| self.is_set(&Setting::Weight(it)));
            let weight = renumbering.old_id(id).and_then(|old| *weights.get(old)?);
            self.segment.nodes.set_weight(id, weight.filter(|_| is_set));
        }
        for backend in self.config.backends() {
            self.record_node_status(backend.id, clock::unix_millis());
        }
        // Otherwise the new number of the primary would be announced as a failover.
        self.last_primary = self.last_primary.and_then(|id| renumbering.new_id(id));
        self.announced_primary = self.announced_primary.and_then(|id| renumbering.new_id(id));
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

    /// Returns the refusal of a report that may have the node numbers from before the last reload.
    pub(super) fn refuse_former_numbers(&mut self, request: &Request) -> Option<Answer> {
        let is_report = matches!(
            request,
            Request::Failed { .. }
                | Request::NodeResponding { .. }
                | Request::PrimaryReturned { .. }
                | Request::Primary { .. }
                | Request::Report(_)
        );
        if !is_report || self.failover.checked_at >= self.failover.renumbered_at {
            return None;
        }
        // A check that runs only on demand would not repeat its report.
        self.request_replication_check();
        Some(Answer::Refused("a reload has just renumbered the nodes".to_owned()))
    }
}
