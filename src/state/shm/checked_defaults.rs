//! The server defaults, such as the time zone, that the replication check has last read on each node. Workers learn from them that a
//! server has reloaded its configuration (`proxy/pool/logins/server_defaults.rs`).

use std::sync::atomic::AtomicU64;

use super::program::Generation;
use super::region::{Entries, Table, Word, region};
use super::{ServerStart, seqlock};
use base::types::NodeId;

/// Words for one node. The values usually need 700 bytes; those that do not fit are cut off.
const WORDS: usize = 512;

/// What the check has read on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeDefaults {
    pub server: Option<ServerStart>,
    pub is_standby: bool,
    /// The text of `auth::pgclient::server_defaults::ServerValues`.
    pub values: String,
}

region! {
    /// Written only by the replication check.
    pub struct CheckedDefaults(sizes, generation: Generation) {
        changes: &'static Word,
        texts: Table<[AtomicU64; WORDS]> = [sizes.nodes],
    }
}

impl CheckedDefaults {
    /// Returns a number that rises with each change on any node.
    pub fn changes(&self) -> u64 {
        self.changes.get()
    }

    /// Returns `None` if the check has never read the defaults of this node.
    pub fn get(&self, node: NodeId) -> Option<NodeDefaults> {
        let bytes = seqlock::read_text(self.texts.get(node)?)?;
        let text = String::from_utf8_lossy(&bytes);
        let (server, rest) = text.split_once(' ')?;
        let (is_standby, values) = rest.split_once(' ')?;
        Some(NodeDefaults {
            server: server.parse().ok(),
            is_standby: is_standby == "true",
            values: values.to_owned(),
        })
    }

    /// Stores the defaults of a node. Returns true if they have changed, and the caller must then wake the workers.
    pub fn set(&self, node: NodeId, defaults: &NodeDefaults) -> bool {
        let before = self.get(node);
        if before.as_ref() == Some(defaults) {
            return false;
        }
        let server = defaults.server.map(|start| start.to_string()).unwrap_or_default();
        let text = format!("{server} {} {}", defaults.is_standby, defaults.values);
        self.texts.with(node, |cell| seqlock::write_text(cell, text.as_bytes()));
        // A text that was cut off never equals the complete one, and must not count as a change in each round.
        let has_changed = self.get(node) != before;
        if has_changed {
            self.changes.increment();
            self.generation.increment();
        }
        has_changed
    }
}
