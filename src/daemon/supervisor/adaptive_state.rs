//! Keeps the state of adaptive routing in `ai_state_file` across restarts.
//!
//! Records an event when errors move the health score of a node across a threshold.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::event_loop::Supervisor;
use super::file_writer::FileUpdate;
use super::upgrade::ServiceOwner;
use admin::ipc::message::Answer;
use base::sys::{clock, state_file};
use base::types::NodeId;
use routing::route;
use routing::route::adaptive::{AdaptiveSettings, MAX_STATE, StateError};
use state::config::Config;
use state::shm::EventKind;

/// Interval for saving the state.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Interval for checking the health scores.
const SCORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Health score (0 to 1) below which a node counts as failing, until it exceeds `HEALTHY`.
const FAILING: f64 = 0.5;
const HEALTHY: f64 = 0.75;

/// State file and schedule.
pub(super) struct AdaptiveStateFile {
    path: Option<PathBuf>,
    next_save: Option<Instant>,
    next_check: Option<Instant>,
    failing: BTreeSet<NodeId>,
}

impl AdaptiveStateFile {
    pub(super) fn new(config: &Config) -> AdaptiveStateFile {
        let path = (!config.ai_state_file.is_empty()).then(|| config.path(&config.ai_state_file));
        let next = path.as_ref().map(|_| Instant::now() + SAVE_INTERVAL);
        let mut keeper =
            AdaptiveStateFile { path, next_save: next, next_check: None, failing: BTreeSet::new() };
        keeper.schedule_check(config);
        keeper
    }

    /// Schedules the health score checks if adaptive routing is on.
    pub(super) fn schedule_check(&mut self, config: &Config) {
        self.next_check = AdaptiveSettings::from(config)
            .must_measure_statements()
            .then(|| Instant::now() + SCORE_CHECK_INTERVAL);
    }

    /// Next time to save the state or check the scores.
    pub(super) fn due(&self) -> Option<Instant> {
        self.next_save.into_iter().chain(self.next_check).min()
    }
}

impl Supervisor {
    /// Loads the state of the last run. An unusable file is kept until the next save, and that of a newer version for good.
    pub(super) fn load_adaptive_state(&mut self) {
        let Some(path) = &self.adaptive_state.path else { return };
        let Some(model) = route::adaptive_model(&self.segment) else { return };
        let text = match state_file::read_text(path, MAX_STATE as u64 + 1) {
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
            Ok(()) => base::log!(Log, "loaded the state of adaptive routing from {}", path.display()),
            Err(error) => {
                base::log!(
                    Warning,
                    "could not use {}, adaptive routing starts anew: {error}",
                    path.display()
                );
                if error == StateError::Newer {
                    self.adaptive_state.path = None;
                }
            }
        }
    }

    /// Saves the state and checks the health scores when due.
    pub(super) fn update_adaptive_state(&mut self) {
        let now = Instant::now();
        if self.adaptive_state.next_save.is_some_and(|next| next <= now) {
            self.adaptive_state.next_save = Some(now + SAVE_INTERVAL);
            self.save_adaptive_state();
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
        let Some(path) = &self.adaptive_state.path else { return };
        let Some(model) = route::adaptive_model(&self.segment) else { return };
        let settings = AdaptiveSettings::from(&self.config);
        if self.service_owner != ServiceOwner::Current || !settings.must_measure_statements() {
            return;
        }
        let text = model.export(&settings, clock::monotonic_micros());
        self.file_writer.replace(FileUpdate {
            path: path.clone(),
            content: text.into_bytes(),
            mode: 0o600,
            label: "ai_state_file",
        });
    }

    /// Deletes the learned state, also in the file.
    pub(super) fn reset_adaptive_state(&self) -> Answer {
        if let Some(model) = route::adaptive_model(&self.segment) {
            model.reset();
        }
        self.save_adaptive_state();
        self.note_event(EventKind::Ai, "reset", "requested by an operator");
        Answer::Done
    }
}
