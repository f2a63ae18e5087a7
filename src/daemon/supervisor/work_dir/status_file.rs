//! Status file on disk: read at the start, written when a node is detached or attached.
//!
//! pgpool-II's format has only node numbers, which may stand for other servers at the next start. So a second file has the addresses.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::FileUpdate;
use base::log::emit;
use base::stored;
use base::sys::state_file;
use base::types::NodeId;
use cluster::status_file::{self, MAX_BYTES, SavedStatus};
use state::config::{Config, WorkFile};
use state::shm::{NodeAddresses, NodeStatus, Renumbering, StatusReason};

/// Maximum size of the file with the addresses, more than 128 long host names need.
const MAX_ADDRESS_BYTES: u64 = 1 << 20;

/// Content of [`WorkFile::StatusAddresses`].
#[derive(Serialize, Deserialize)]
struct StatusAddresses {
    /// A copy of the status file. If that differs, a person or pgpool-II has written it since, and meant the present numbers.
    status: String,
    addresses: NodeAddresses,
}

/// Returns the content of the status file with the present node numbers, if they have changed since it was written.
fn renumber(status_path: &Path, bytes: &[u8], config: &Config) -> Option<String> {
    let path = status_path.with_file_name(WorkFile::StatusAddresses.name());
    let saved: io::Result<StatusAddresses> =
        state_file::read(&path, MAX_ADDRESS_BYTES).and_then(|json| stored::from_json(&json));
    if let Err(error) = &saved
        && error.kind() != io::ErrorKind::NotFound
    {
        base::log!(
            Warning,
            "could not read {}, so the saved states apply by node number: {error}",
            path.display()
        );
    }
    let saved = saved.ok().filter(|saved| saved.status.as_bytes() == bytes)?;
    let renumbering = Renumbering::between(&saved.addresses, &config.node_addresses())?;
    base::log!(Log, "the nodes were renumbered since the last run: {renumbering}");
    Some(status_file::renumber(&saved.status, &renumbering))
}

/// Nodes that were down before the last shutdown. With `discard`, deletes the file and returns none.
pub(in crate::supervisor) fn load(path: &Path, discard: bool, config: &Config) -> SavedStatus {
    let content = if discard {
        std::fs::remove_file(path).map(|()| None)
    } else {
        let with_present_numbers =
            |bytes: Vec<u8>| renumber(path, &bytes, config).map_or(bytes, String::into_bytes);
        state_file::read(path, MAX_BYTES).map(with_present_numbers).map(Some)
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

/// Returns the status file with these nodes, and the file with their addresses.
pub(super) fn updates(
    config: &Config,
    nodes: impl IntoIterator<Item = (NodeId, NodeStatus, StatusReason)>,
) -> [FileUpdate; 2] {
    let saved = StatusAddresses { status: status_file::write(nodes), addresses: config.node_addresses() };
    let addresses = FileUpdate {
        path: config.work_file(WorkFile::StatusAddresses),
        content: serde_json::to_vec(&saved).unwrap_or_default(),
        mode: 0o600,
        label: "the addresses of the nodes to",
    };
    let path = config.work_file(WorkFile::Status);
    [
        FileUpdate { path, content: saved.status.into_bytes(), mode: 0o644, label: "backend status file" },
        addresses,
    ]
}

#[test]
fn addresses_of_each_release_keep_each_value() {
    for sample in [
        include_bytes!("../../../../tests/data/stored/1.4.0/pgbalancer_status.json").as_slice(),
        include_bytes!("../../../../tests/data/stored/1.5.0/pgbalancer_status.json"),
    ] {
        let read: StatusAddresses = base::stored::from_json(sample).unwrap();
        assert_eq!(serde_json::json!(read), serde_json::from_slice::<serde_json::Value>(sample).unwrap());
    }
}
