//! Keeps the measurements of one server from being applied to another one.
//!
//! The model knows nodes only by their numbers. A reload can give a number another address, and so can an edit of the file while
//! pgbalancer is stopped. In both cases the node is forgotten, and the other nodes keep what was learned.
//!
//! So the saved state has a line `server <node> <host>:<port>` for each node. Release 1.5.0 has stored the same fact as
//! `class <hash of the address> <node> 0 0`.

use std::sync::atomic::Ordering;

use super::layout::{Model, TOTAL_SLOTS};
use base::net::ServerAddress;
use base::types::NodeId;
use state::shm::NodeAddresses;

/// Returns the lines that name these servers, to be appended to the text of [`Model::export`].
pub fn server_lines(addresses: &NodeAddresses) -> String {
    addresses.iter().map(|(node, address)| server_line(*node, address) + "\n").collect()
}

fn server_line(node: NodeId, ServerAddress { host, port }: &ServerAddress) -> String {
    format!("server {node} {host}:{port}")
}

fn server_line_of_1_5(node: NodeId, ServerAddress { host, port }: &ServerAddress) -> String {
    // The hash is FNV-1a.
    let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    let hash = format!("{host}:{port}").bytes().fold(0xcbf2_9ce4_8422_2325, add);
    format!("class {:016x} {node} 0 0", hash.max(1))
}

impl Model<'_> {
    /// Forgets each node unless the saved state `text` names its present address. Call it after [`Model::import`].
    pub fn forget_other_servers(&self, text: &str, addresses: &NodeAddresses) {
        for node in 0..self.nodes {
            let own_lines =
                addresses.get(&node).map(|it| [server_line(node, it), server_line_of_1_5(node, it)]);
            if !own_lines.is_some_and(|own| text.lines().any(|line| own.iter().any(|it| it == line))) {
                self.forget_node(node);
            }
        }
    }

    /// Deletes the measurements of a node.
    pub fn forget_node(&self, node: NodeId) {
        let of_classes = (0..TOTAL_SLOTS).filter_map(|number| self.slot(number)?.on.get(node));
        self.measurement_words(node).chain(of_classes).for_each(|word| word.store(0, Ordering::Relaxed));
    }
}
