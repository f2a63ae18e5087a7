//! Status file on disk: read at the start, written when a node is detached or attached.

use std::io;
use std::path::Path;

use super::file_writer::FileUpdate;
use base::log::emit;
use base::sys::state_file;
use base::types::NodeId;
use cluster::status_file::{self, MAX_BYTES, SavedStatus};
use state::config::{Config, WorkFile};
use state::shm::NodeStatus;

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
        Ok(None) => base::log!(Log, "Backend status file {path} discarded"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            base::log!(Log, "Backend status file {path} does not exist");
        }
        Err(error) => base::log!(Warning, "could not read backend status file {path}: {error}"),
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
