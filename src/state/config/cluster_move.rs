//! The last move to another cluster, and its file. Its nodes replace those of a configuration file that is older.

use std::path::Path;
use std::{fmt, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::discovered::{MAX_FILE_SIZE, set};
use super::{Backend, Config, Note};
use crate::config::WorkFile;
use base::net::join_port;
use base::sys::{file, state_file};
use base::types::NodeId;

/// Progress of a move. A later stage replaces an earlier one on all members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MoveStage {
    /// Members only tell whether they could follow. Never stored.
    #[default]
    Planned,
    /// Sessions wait, and the old cluster may be read-only.
    Paused,
    /// Sessions use the old cluster again, but its primary may still be read-only.
    Undoing,
    Undone,
    /// The new nodes are in force, and sessions still wait.
    Switched,
    Done,
}

/// A server of one of the two clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveNode {
    pub id: NodeId,
    pub host: String,
    pub port: u16,
}

impl MoveNode {
    /// True if one of these nodes has the same address.
    pub fn is_among(&self, nodes: &[MoveNode]) -> bool {
        nodes.iter().any(|node| (&node.host, node.port) == (&self.host, self.port))
    }
}

impl fmt::Display for MoveNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join_port(&self.host, self.port))
    }
}

/// All that a member needs to follow, finish or undo a move. The default stands for no move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMove {
    /// Unix milliseconds, but above the ID of the move before.
    pub id: u64,
    pub stage: MoveStage,
    /// Longest pause before the switch, in seconds.
    pub timeout: u16,
    /// The primary has this ID in both clusters.
    pub primary: NodeId,
    pub old: Vec<MoveNode>,
    pub new: Vec<MoveNode>,
    /// ID of the last earlier move that has switched.
    pub earlier_switch: u64,
    /// Servers that earlier moves have left.
    pub earlier_nodes: Vec<MoveNode>,
    /// Database and name of each subscription to the old cluster.
    pub subscriptions: Vec<(String, String)>,
    /// Databases in which types have other OIDs.
    pub changed_types: Vec<String>,
}

impl ClusterMove {
    /// Returns a value that grows with each change.
    pub fn version(&self) -> (u64, MoveStage) {
        (self.id, self.stage)
    }

    /// True if sessions must wait.
    pub fn holds_sessions(&self) -> bool {
        matches!(self.stage, MoveStage::Paused | MoveStage::Switched)
    }

    /// True if it must still be finished or undone.
    pub fn is_open(&self) -> bool {
        self.holds_sessions() || self.stage == MoveStage::Undoing
    }

    fn has_switched(&self) -> bool {
        self.stage >= MoveStage::Switched
    }

    /// Returns the ID of the last move that has switched, or 0.
    pub fn last_switch(&self) -> u64 {
        if self.has_switched() { self.id } else { self.earlier_switch }
    }

    /// Returns the servers that this move or an earlier one has left.
    pub fn left_nodes(&self) -> Vec<MoveNode> {
        if self.has_switched() {
            self.old.iter().chain(&self.earlier_nodes).cloned().collect()
        } else {
            self.earlier_nodes.clone()
        }
    }
}

impl Config {
    /// Returns the addresses of the nodes.
    pub fn move_nodes(&self) -> Vec<MoveNode> {
        self.backends()
            .into_iter()
            .map(|it| MoveNode { id: it.id, host: it.hostname, port: it.port })
            .collect()
    }

    /// Returns a server with the parameters for its node ID.
    pub fn backend_at(&self, node: &MoveNode) -> Option<Backend> {
        let mut config = self.clone();
        config.set_address(node);
        config.backend(node.id)
    }

    fn set_address(&mut self, node: &MoveNode) {
        set(&mut self.backend_hostname, node.id, Some(node.host.clone()));
        set(&mut self.backend_port, node.id, Some(i64::from(node.port)));
    }

    /// Takes a move unless a later one is known; returns whether it has replaced the nodes.
    pub fn apply_move(&mut self, record: &ClusterMove) -> bool {
        if record.version() <= self.cluster_move.version() {
            return false;
        }
        *self.cluster_move = record.clone();
        let own = self.move_nodes();
        let wanted = if record.has_switched() { &record.new } else { &record.old };
        let has_any = |nodes: &[MoveNode]| own.iter().any(|node| node.is_among(nodes));
        let is_outdated = has_any(&record.left_nodes()) && !has_any(wanted) && !self.has_external_manager();
        if is_outdated {
            own.iter().for_each(|node| set(&mut self.backend_hostname, node.id, None));
            wanted.iter().for_each(|node| self.set_address(node));
        }
        is_outdated
    }

    /// Takes the move in the file. Returns a warning if it has replaced the nodes, or cannot be read.
    pub fn load_move(&mut self) -> Option<Note> {
        let path = self.work_file(WorkFile::Move);
        let text = match read_move_file(&path).map(|record| self.apply_move(&record)) {
            Ok(false) => return None,
            Ok(true) => {
                let line = |MoveNode { id, host, port }| {
                    format!("backend_hostname{id} = '{host}', backend_port{id} = {port}")
                };
                let lines: Vec<String> = self.move_nodes().into_iter().map(line).collect();
                format!(
                    "the cluster has moved, so {} overrides the nodes: set {}",
                    path.display(),
                    lines.join(", ")
                )
            }
            Err(text) => text,
        };
        Some(Note { place: None, text })
    }
}

/// Reads the record or the report of a move; the default if there is no file.
///
/// # Errors
/// The reason why the file cannot be used.
pub fn read_move_file<T: DeserializeOwned + Default>(path: &Path) -> Result<T, String> {
    match state_file::read(path, MAX_FILE_SIZE).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(T::default())
        }
        result => result.map_err(|error| format!("could not read {}: {error}", path.display())),
    }
}

/// Stores the move of a configuration.
///
/// # Errors
/// The file cannot be written.
pub fn write_move(config: &Config) -> io::Result<()> {
    file::replace_durably(
        &config.work_file(WorkFile::Move),
        &serde_json::to_vec_pretty(&config.cluster_move)?,
        0o644,
    )
}
