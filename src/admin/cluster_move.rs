//! Options and report of a move to another cluster. The report is a file, so that it outlasts a crash.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use clap::ValueEnum;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de};

use base::sys::file;
use base::types::NodeId;
use state::config::{Config, MoveNode, WorkFile, read_move_file};

/// Kind of a difference that stops a move unless it is accepted.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Difference {
    Databases,
    Tables,
    Identities,
    Schema,
    Roles,
    LargeObjects,
    Unlogged,
    Views,
    Rows,
    Logins,
    Privileges,
    Settings,
    Slots,
}

/// Options of a move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MoveOptions {
    /// Only compare the clusters.
    pub check: bool,
    /// Only copy the old cluster to the empty new one, and keep the copy current.
    pub prepare: bool,
    /// Only remove the slots, publications and subscriptions of `prepare`.
    pub abandon: bool,
    /// Kinds of differences that do not stop the move.
    pub accept: Vec<Difference>,
    /// Seconds after which a pause without a switch is undone; by default 10.
    #[serde(deserialize_with = "whole_seconds")]
    pub timeout: Option<u16>,
}

/// Reads a whole number of seconds. Accepts `5.0`, which is an integer in JSON Schema.
fn whole_seconds<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u16>, D::Error> {
    match Option::<f64>::deserialize(input)? {
        Some(value) if f64::from(value as u16) != value => {
            Err(de::Error::custom("timeout must be a whole number from 0 to 65535"))
        }
        value => Ok(value.map(|value| value as u16)),
    }
}

/// Order to try the logins and settings of the connected clients on the new servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientTrial {
    /// The order is repeated with the same ID until its result is there.
    pub id: u64,
    pub primary: NodeId,
    pub nodes: Vec<MoveNode>,
}

/// What workers have found in a [`ClientTrial`]. It contains no secrets, and fits into one message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrialResult {
    /// Number of the sessions that were tried.
    pub sessions: usize,
    /// The first failures of each kind.
    pub failures: BTreeSet<(Difference, String)>,
    /// The first logins that could be tried only in part.
    pub unchecked: BTreeSet<String>,
    /// Database and name of the roles that the clients use.
    pub roles: BTreeSet<(String, String)>,
    /// There are more roles than `roles` can hold.
    pub lacks_roles: bool,
}

impl TrialResult {
    const MAX_TEXTS: usize = 10;
    const MAX_TEXT_BYTES: usize = 400;
    const MAX_ROLES: usize = 200;

    fn shorten(text: &str) -> String {
        let start = text.char_indices().take_while(|(at, _)| *at < Self::MAX_TEXT_BYTES);
        start.map(|(_, letter)| if letter.is_control() { ' ' } else { letter }).collect()
    }

    /// Records that a new server rejects a login or a setting.
    pub fn add_failure(&mut self, kind: Difference, text: &str) {
        if self.failures.iter().filter(|(other, _)| *other == kind).count() < Self::MAX_TEXTS {
            self.failures.insert((kind, Self::shorten(text)));
        }
    }

    /// Records something that could not be tried.
    pub fn add_unchecked(&mut self, text: &str) {
        if self.unchecked.len() < Self::MAX_TEXTS {
            self.unchecked.insert(Self::shorten(text));
        }
    }

    /// Records a role for the comparison of privileges.
    pub fn add_role(&mut self, database: &str, role: &str) {
        self.roles.insert((database.to_owned(), role.to_owned()));
        if self.roles.len() > Self::MAX_ROLES {
            self.roles.pop_last();
            self.lacks_roles = true;
        }
    }

    /// Adds the result of another worker or member.
    pub fn merge(&mut self, other: TrialResult) {
        self.sessions = self.sessions.saturating_add(other.sessions);
        self.lacks_roles |= other.lacks_roles;
        for (kind, text) in other.failures {
            self.add_failure(kind, &text);
        }
        for text in other.unchecked {
            self.add_unchecked(&text);
        }
        for (database, role) in other.roles {
            self.add_role(&database, &role);
        }
    }
}

/// Progress of the last check or move on this member.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct MoveReport {
    /// It has not ended yet.
    pub running: bool,
    /// The check has found no obstacle, or the copy or the move is complete.
    pub succeeded: bool,
    /// Findings and steps so far; only operators see them.
    pub lines: Vec<String>,
}

impl MoveReport {
    fn path(config: &Config) -> PathBuf {
        config.work_file(WorkFile::MoveReport)
    }

    /// Reads the last report; it is empty if there is none.
    ///
    /// # Errors
    /// The reason why the file cannot be used.
    pub fn load(config: &Config) -> Result<MoveReport, String> {
        read_move_file(&MoveReport::path(config))
    }

    /// Replaces the last report.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn store(&self, config: &Config) -> io::Result<()> {
        file::replace(&MoveReport::path(config), &serde_json::to_vec(self)?, 0o600)
    }
}
