//! Options and report of a move to another cluster. The report is a file, so that it outlasts a crash.

use std::io;
use std::path::PathBuf;

use clap::ValueEnum;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de};

use crate::config::WorkFile;
use crate::config::{Config, read_move_file};
use crate::sys::file;

/// Kind of a difference that stops a move unless it is accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, ValueEnum)]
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
}

/// Options of a move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MoveOptions {
    /// Only compare the clusters.
    pub check: bool,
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

/// Progress of the last check or move on this member.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct MoveReport {
    /// It has not ended yet.
    pub running: bool,
    /// The check has found no obstacle, or the move is complete.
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
