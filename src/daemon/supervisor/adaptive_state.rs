//! Keeps the state of adaptive routing in a file across restarts and upgrades.
//!
//! The workers measure and learn in shared memory. This part decides when that state is saved and when it is forgotten, and
//! records an event when errors move the health score of a node across a threshold.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use super::upgrade::Upgrade;
use super::work_dir::{FileUpdate, WorkDir};
use base::sys::{clock, state_file};
use routing::route;
use routing::route::adaptive::{
    AdaptiveSettings, MAX_STATE, StateError, export_other_facts, import_other_facts, server_lines,
};
use state::config::Config;
use state::shm::{EventKind, NodeKey, NodeKeys, PlacementState, Segment};

/// Interval for saving the state.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Interval for checking the health scores.
const SCORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Health score (0 to 1) below which a node counts as failing, until it exceeds `HEALTHY`.
const FAILING: f64 = 0.5;
const HEALTHY: f64 = 0.75;

/// State file and schedule.
pub(super) struct AdaptiveState {
    segment: Segment,
    /// A newer version has written the file, so it is never overwritten.
    is_newer: bool,
    next_save: Instant,
    /// Measured statements until the last regular save.
    saved_statements: u64,
    next_check: Option<Instant>,
    failing: BTreeSet<NodeKey>,
}

impl AdaptiveState {
    pub(super) fn new(config: &Config, segment: Segment) -> AdaptiveState {
        let mut keeper = AdaptiveState {
            segment,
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
    fn schedule_check(&mut self, config: &Config) {
        self.next_check = AdaptiveSettings::from(config)
            .must_measure_statements()
            .then(|| Instant::now() + SCORE_CHECK_INTERVAL);
    }

    /// Next time to check the scores. The state is saved at one of these times, too.
    pub(super) fn due(&self) -> Option<Instant> {
        self.next_check
    }

    /// Loads the state of the last run. An unusable file is kept until the next save, and that of a newer version for good.
    pub(super) fn load(&mut self, config: &Config) {
        let Some(path) = config.adaptive_state_file() else { return };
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
        let settings = AdaptiveSettings::from(config);
        match model.import(&settings, &text, clock::monotonic_micros()) {
            Ok(()) => {
                model.forget_other_servers(&text, &config.node_addresses());
                import_other_facts(&self.segment, &text);
                base::log!(Log, "loaded the state of adaptive routing from {}", path.display());
            }
            Err(error) => {
                base::log!(
                    Warning,
                    "could not use {}, adaptive routing starts anew: {error}",
                    path.display()
                );
                self.is_newer = error == StateError::Newer;
            }
        }
    }

    /// Forgets the measurements of each node that a reload has added, or given another address.
    pub(super) fn reload(&mut self, before: &Config, config: &Config) {
        let former = before.node_addresses();
        for (node, address) in config.node_addresses() {
            if former.get(&node) != Some(&address) {
                if let Some(model) = route::adaptive_model(&self.segment) {
                    model.forget_node(node);
                }
                self.segment.recent_reads.forget();
            }
        }
        self.schedule_check(config);
    }

    /// Saves the state and checks the health scores when due.
    pub(super) fn update(&mut self, config: &Config, keys: &NodeKeys, work_dir: &WorkDir, upgrade: &Upgrade) {
        let now = Instant::now();
        if self.next_save <= now {
            self.next_save = now + SAVE_INTERVAL;
            // An idle service has learned nothing, and should not write to its disk.
            let settings = AdaptiveSettings::from(config);
            let statements = route::adaptive_model(&self.segment)
                .map_or(0, |model| model.report(&settings, clock::monotonic_micros()).total_queries);
            if std::mem::replace(&mut self.saved_statements, statements) != statements {
                self.save(config, work_dir, upgrade);
            }
        }
        if self.next_check.is_some_and(|due| due <= now) {
            self.schedule_check(config);
            self.check_health_scores(config, keys);
        }
    }

    /// Reports nodes that have begun to fail statements, or have recovered.
    fn check_health_scores(&mut self, config: &Config, keys: &NodeKeys) {
        let Some(model) = route::adaptive_model(&self.segment) else { return };
        let settings = AdaptiveSettings::from(config);
        let now = clock::monotonic_micros();
        for known in model.report(&settings, now).nodes {
            let node = known.id;
            let key = keys.key(node);
            // A slow node is an incident instead.
            let health = model.health_by_errors(&settings, node, now);
            let was_failing = self.failing.contains(&key);
            let (old, new) = match was_failing {
                false if health < FAILING => ("well", "failing"),
                true if health > HEALTHY => ("failing", "well"),
                _ => continue,
            };
            if was_failing {
                self.failing.remove(&key);
            } else {
                self.failing.insert(key);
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
    pub(super) fn save(&self, config: &Config, work_dir: &WorkDir, upgrade: &Upgrade) {
        let Some(path) = config.adaptive_state_file().filter(|_| !self.is_newer) else {
            return;
        };
        let Some(model) = route::adaptive_model(&self.segment) else { return };
        let settings = AdaptiveSettings::from(config);
        if !settings.must_measure_statements() {
            return;
        }
        let text = model.export(&settings, clock::monotonic_micros())
            + &server_lines(&config.node_addresses())
            + &export_other_facts(&self.segment);
        let update = FileUpdate {
            path,
            content: text.into_bytes(),
            mode: 0o600,
            label: "the state of adaptive routing",
        };
        work_dir.save(update, upgrade);
    }

    /// Deletes the learned state, also in the file.
    pub(super) fn reset(&self, config: &Config, work_dir: &WorkDir, upgrade: &Upgrade) {
        if let Some(model) = route::adaptive_model(&self.segment) {
            model.reset();
        }
        self.segment.placement.set_state(PlacementState::Unknown);
        self.segment.long_reads.forget();
        self.save(config, work_dir, upgrade);
        self.segment.events.note(EventKind::Ai, None, "", "reset", "requested by an operator");
    }
}
