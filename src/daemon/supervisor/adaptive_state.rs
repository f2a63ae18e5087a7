//! Keeps the state of adaptive routing in a file across restarts and upgrades.
//!
//! Records an event when errors move the health score of a node across a threshold.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use super::event_loop::Supervisor;
use super::file_writer::FileUpdate;
use super::upgrade::ServiceOwner;
use admin::ipc::message::Answer;
use base::sys::{clock, state_file};
use base::types::NodeId;
use routing::route;
use routing::route::adaptive::{
    AdaptiveSettings, MAX_STATE, StateError, export_other_facts, import_other_facts, server_lines,
};
use state::config::Config;
use state::shm::{EventKind, PlacementState};

/// Interval for saving the state.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Interval for checking the health scores.
const SCORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Health score (0 to 1) below which a node counts as failing, until it exceeds `HEALTHY`.
const FAILING: f64 = 0.5;
const HEALTHY: f64 = 0.75;

/// State file and schedule.
pub(super) struct AdaptiveStateFile {
    /// A newer version has written the file, so it is never overwritten.
    is_newer: bool,
    next_save: Instant,
    /// Measured statements until the last regular save.
    saved_statements: u64,
    next_check: Option<Instant>,
    failing: BTreeSet<NodeId>,
}

impl AdaptiveStateFile {
    pub(super) fn new(config: &Config) -> AdaptiveStateFile {
        let mut keeper = AdaptiveStateFile {
            is_newer: false,
            next_save: Instant::now() + SAVE_INTERVAL,
            saved_statements: 0,
            next_check: None,
            failing: BTreeSet::new(),
        };
        keeper.schedule_check(config);
        keeper
    }

    /// Schedules the health score checks if adaptive routing is on.
    pub(super) fn schedule_check(&mut self, config: &Config) {
        self.next_check = AdaptiveSettings::from(config)
            .must_measure_statements()
            .then(|| Instant::now() + SCORE_CHECK_INTERVAL);
    }

    /// Next time to check the scores. The state is saved at one of these times, too.
    pub(super) fn due(&self) -> Option<Instant> {
        self.next_check
    }
}

impl Supervisor {
    /// Loads the state of the last run. An unusable file is kept until the next save, and that of a newer version for good.
    pub(super) fn load_adaptive_state(&mut self) {
        let Some(path) = self.config.adaptive_state_file() else { return };
        let Some(model) = route::adaptive_model(&self.segment) else { return };
        let text = match state_file::read_text(&path, MAX_STATE as u64 + 1) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => {
                base::log!(
                    Warning,
                    "could not read {}, adaptive routing starts anew: {error}",
                    path.display()
                );
                return;
            }
        };
        let settings = AdaptiveSettings::from(&self.config);
        match model.import(&settings, &text, clock::monotonic_micros()) {
            Ok(()) => {
                model.forget_other_servers(&text, &self.config.node_addresses());
                import_other_facts(&self.segment, &text);
                base::log!(Log, "loaded the state of adaptive routing from {}", path.display());
            }
            Err(error) => {
                base::log!(
                    Warning,
                    "could not use {}, adaptive routing starts anew: {error}",
                    path.display()
                );
                self.adaptive_state.is_newer = error == StateError::Newer;
            }
        }
    }

    /// Forgets the measurements of each node that a reload has added, or given another address.
    pub(super) fn forget_replaced_servers(&self, before: &Config) {
        let former = before.node_addresses();
        for (node, address) in self.config.node_addresses() {
            if former.get(&node) != Some(&address) {
                if let Some(model) = route::adaptive_model(&self.segment) {
                    model.forget_node(node);
                }
                self.segment.recent_reads.forget();
            }
        }
    }

    /// Saves the state and checks the health scores when due.
    pub(super) fn update_adaptive_state(&mut self) {
        let now = Instant::now();
        if self.adaptive_state.next_save <= now {
            self.adaptive_state.next_save = now + SAVE_INTERVAL;
            // An idle service has learned nothing, and should not write to its disk.
            let settings = AdaptiveSettings::from(&self.config);
            let statements = route::adaptive_model(&self.segment)
                .map_or(0, |model| model.report(&settings, clock::monotonic_micros()).total_queries);
            if std::mem::replace(&mut self.adaptive_state.saved_statements, statements) != statements {
                self.save_adaptive_state();
            }
        }
        if self.adaptive_state.next_check.is_some_and(|due| due <= now) {
            self.adaptive_state.schedule_check(&self.config);
            self.check_health_scores();
        }
    }

    /// Reports nodes that have begun to fail statements, or have recovered.
    fn check_health_scores(&mut self) {
        let Some(model) = route::adaptive_model(&self.segment) else { return };
        let settings = AdaptiveSettings::from(&self.config);
        let now = clock::monotonic_micros();
        for known in model.report(&settings, now).nodes {
            let node = known.id;
            // A slow node is an incident instead.
            let health = model.health_by_errors(&settings, node, now);
            let was_failing = self.adaptive_state.failing.contains(&node);
            let (old, new) = match was_failing {
                false if health < FAILING => ("well", "failing"),
                true if health > HEALTHY => ("failing", "well"),
                _ => continue,
            };
            if was_failing {
                self.adaptive_state.failing.remove(&node);
            } else {
                self.adaptive_state.failing.insert(node);
            }
            let why = format!(
                "its health score is {:.2}, its error rate {:.2}",
                known.health_score, known.error_rate
            );
            base::log!(Log, "adaptive routing considers node {node} {new}: {why}");
            self.segment.events.note(EventKind::Ai, Some(node), old, new, &why);
        }
    }

    /// Saves the state, unless the new program of an upgrade has taken over and saves it.
    pub(super) fn save_adaptive_state(&self) {
        let Some(path) = self.config.adaptive_state_file().filter(|_| !self.adaptive_state.is_newer) else {
            return;
        };
        let Some(model) = route::adaptive_model(&self.segment) else { return };
        let settings = AdaptiveSettings::from(&self.config);
        if self.service_owner != ServiceOwner::Current || !settings.must_measure_statements() {
            return;
        }
        let text = model.export(&settings, clock::monotonic_micros())
            + &server_lines(&self.config.node_addresses())
            + &export_other_facts(&self.segment);
        self.file_writer.replace(FileUpdate {
            path,
            content: text.into_bytes(),
            mode: 0o600,
            label: "the state of adaptive routing",
        });
    }

    /// Deletes the learned state, also in the file.
    pub(super) fn reset_adaptive_state(&self) -> Answer {
        if let Some(model) = route::adaptive_model(&self.segment) {
            model.reset();
        }
        self.segment.placement.set_state(PlacementState::Unknown);
        self.segment.long_reads.forget();
        self.save_adaptive_state();
        self.note_event(EventKind::Ai, "reset", "requested by an operator");
        Answer::Done
    }
}
