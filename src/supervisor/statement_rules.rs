//! Puts rules for statements in force in all workers, also after the next start, until they expire.

use std::io::{self};
use std::path::Path;
use std::time::{Duration, Instant};

use super::event_loop::Supervisor;
use super::file_writer::FileUpdate;
use super::status_file::StatusFile;
use super::upgrade::ServiceOwner;
use crate::admin::describe_rule;
use crate::ipc::message::Answer;
use crate::shm::{Segment, StatementRule};
use crate::sys::clock;
use crate::sys::state_file;

/// Name of the file in `work_dir` with one rule in each line.
pub(super) const NAME: &str = "pgbalancer_blocked_statements";

/// Maximum number of bytes that are read, more than all rules need.
const MAX_BYTES: u64 = 256 * 1024;

/// Puts the rules of the file in force.
pub(super) fn restore(segment: &Segment, path: &Path) {
    let text = match state_file::read_text(path, MAX_BYTES) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return,
        Err(error) => {
            crate::log!(Warning, "could not read {}, so no statement has a rule: {error}", path.display());
            return;
        }
    };
    for line in text.lines() {
        match serde_json::from_str(line).ok() {
            Some(rule) if time_left(&rule) == Some(Duration::ZERO) => {}
            Some(rule) if segment.rules.set(&rule) => {
                crate::log!(Log, "restored {}", describe_rule(&rule));
            }
            _ => crate::log!(Warning, "ignored a line of {}: {line:?}", path.display()),
        }
    }
}

fn time_left(rule: &StatementRule) -> Option<Duration> {
    let now = Duration::from_millis(clock::unix_millis());
    (rule.expires_at != 0).then(|| Duration::from_secs(rule.expires_at).saturating_sub(now))
}

impl Supervisor {
    /// Adds or replaces a rule.
    pub(super) fn set_rule(&self, rule: &StatementRule) -> Answer {
        self.change_rules(|segment| segment.rules.set(rule), "there are too many rules")
    }

    /// Removes a rule.
    pub(super) fn drop_rule(&self, name: &str) -> Answer {
        let refusal = "there is no such rule, or the statement is not blocked";
        self.change_rules(|segment| segment.rules.remove(name), refusal)
    }

    /// Time at which the next rule expires.
    pub(super) fn next_rule_expiry(&self) -> Option<Instant> {
        Instant::now().checked_add(self.segment.rules.all().filter_map(|rule| time_left(&rule)).min()?)
    }

    /// Removes the rules that have expired; called once per loop.
    pub(super) fn expire_rules(&self) {
        for rule in self.segment.rules.all().filter(|rule| time_left(rule) == Some(Duration::ZERO)) {
            crate::log!(Log, "rule {:?} has expired", rule.name);
            self.drop_rule(rule.name.as_str());
        }
    }

    fn change_rules(&self, change: impl FnOnce(&Segment) -> bool, refusal: &str) -> Answer {
        let mut last_generation = self.segment.generation.get();
        if !change(&self.segment) {
            return Answer::Refused(refusal.to_owned());
        }
        self.announce_cluster_changes(&mut last_generation);
        let text: String = self.segment.rules.all().map(|rule| rule.to_json() + "\n").collect();
        let path = StatusFile::new(&self.config, &self.launch).sibling_path(NAME);
        if self.service_owner == ServiceOwner::Current {
            self.file_writer.replace(FileUpdate {
                path,
                text,
                mode: 0o600,
                label: "the rules for statements to",
            });
        }
        Answer::Done
    }
}
