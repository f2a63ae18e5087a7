//! Status file on disk: read at the start, written when a node is detached or attached.

use std::io;
use std::path::Path;

use super::file_writer::FileUpdate;
use crate::base::log::emit;
use crate::base::sys::state_file;
use crate::base::types::NodeId;
use crate::cluster::status_file::{self, MAX_BYTES, SavedStatus};
use crate::state::config::{Config, WorkFile};
use crate::state::shm::NodeStatus;

/// Nodes that were down before the last shutdown. With `discard`, deletes the file and returns none.
pub(super) fn load(path: &Path, discard: bool) -> SavedStatus {
    let content = if discard {
        std::fs::remove_file(path).map(|()| None)
    } else {
        state_file::read(path, MAX_BYTES).map(Some)
    };
    let path = path.display();
    match content {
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

/// Returns the file with these nodes.
pub(super) fn update(
    config: &Config,
    nodes: impl IntoIterator<Item = (NodeId, NodeStatus, String)>,
) -> FileUpdate {
    FileUpdate {
        path: config.work_file(WorkFile::Status),
        text: status_file::write(nodes),
        mode: 0o644,
        label: "backend status file",
    }
}
