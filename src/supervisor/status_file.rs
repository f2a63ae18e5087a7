//! Status file on disk: read at the start, written when a node is detached or attached.

use std::io;
use std::path::PathBuf;

use super::file_writer::FileUpdate;
use super::start::Launch;
use crate::cluster::status_file::{self, MAX_BYTES, NAME, SavedStatus};
use crate::config::Config;
use crate::log::emit;
use crate::shm::NodeStatus;
use crate::sys::state_file;
use crate::types::NodeId;

/// Path of the status file.
pub(super) struct StatusFile {
    path: PathBuf,
}

impl StatusFile {
    /// In `work_dir`.
    pub(super) fn new(config: &Config, launch: &Launch) -> StatusFile {
        StatusFile { path: launch.working_path(&config.work_dir).join(NAME) }
    }

    /// Path of another file in the same directory.
    pub(super) fn sibling_path(&self, name: &str) -> PathBuf {
        self.path.with_file_name(name)
    }

    /// Nodes that were down before the last shutdown. With `discard`, deletes the file and returns none.
    pub(super) fn load(&self, discard: bool) -> SavedStatus {
        let path = self.path.display();
        match self.read(discard) {
            Ok(Some(bytes)) => {
                let saved = status_file::read(&bytes);
                saved.lines.iter().for_each(|(level, line)| emit(*level, format_args!("{line}")));
                return saved;
            }
            Ok(None) => crate::log!(Log, "Backend status file {path} discarded"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                crate::log!(Log, "Backend status file {path} does not exist");
            }
            Err(error) => crate::log!(Warning, "could not read backend status file {path}: {error}"),
        }
        SavedStatus::default()
    }

    fn read(&self, discard: bool) -> io::Result<Option<Vec<u8>>> {
        if discard {
            return std::fs::remove_file(&self.path).map(|()| None);
        }
        state_file::read(&self.path, MAX_BYTES).map(Some)
    }

    /// Returns the file with these nodes.
    pub(super) fn update(&self, nodes: impl IntoIterator<Item = (NodeId, NodeStatus, String)>) -> FileUpdate {
        FileUpdate {
            path: self.path.clone(),
            text: status_file::write(nodes),
            mode: 0o644,
            label: "backend status file",
        }
    }
}
