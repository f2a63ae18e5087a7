//! Orders the nodes for one read, by its tables or by the value that selects its rows. Pure.

use super::weights;
use crate::route::adaptive::Candidate;
use base::sys::random::{fraction, mix};
use base::types::NodeId;
use state::shm::stable_hash;
use state::view::ClusterView;

/// 2^64 divided by the golden ratio. Its multiples are spread evenly, however few consecutive ones are taken.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// Leading bits that tell the block of an integer, so that there are 16 blocks between two powers of two.
const BLOCK_BITS: u32 = 5;
/// A block has at most 2^12 integers, so that the newest rows of a large table still cover many blocks.
const MAX_BLOCK_SHIFT: u32 = 12;

/// A piece of data that should be cached on one node: a group of tables, or the rows with certain values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spot {
    pub(super) hash: u64,
    /// The node that comes first. The hash decides the order of the others.
    home: Option<NodeId>,
}

impl Spot {
    pub(super) fn of_group(group: u64, home: Option<NodeId>) -> Spot {
        Spot { hash: group, home }
    }

    /// Returns the spot of an integer, which it shares with its neighbours.
    ///
    /// Rows with neighbouring keys lie in the same pages of their table and its index, and separating them would make each node
    /// cache all these pages. But small numbers, such as those of 20 tenants, must not end in a single block. So the blocks grow
    /// with the values: 31 is alone, 1,000 is one of 32, and 100,000 one of 4,096.
    ///
    /// The table does not count, so that an order and its items, or all rows of a tenant, are on the same node.
    pub(super) fn of_integer(value: i64, cluster: &ClusterView) -> Spot {
        let value = value.unsigned_abs();
        let shift = (u64::BITS - value.leading_zeros()).saturating_sub(BLOCK_BITS).min(MAX_BLOCK_SHIFT);
        let block = (value >> shift) + (u64::from(shift) << (BLOCK_BITS - 1));
        // A table may have only a few dozen blocks, which a random hash would divide unevenly.
        Spot::at(block.wrapping_mul(GOLDEN_RATIO), cluster)
    }

    /// Returns the spot of any other value.
    pub(super) fn of_bytes(value: &[u8], cluster: &ClusterView) -> Spot {
        Spot::at(stable_hash(&value), cluster)
    }

    /// Gives each node a range of the positions in proportion to its weight, and returns the spot at this position.
    fn at(position: u64, cluster: &ClusterView) -> Spot {
        let mut left = fraction(position) * weights(cluster).map(|(_, weight)| weight).sum::<f64>();
        let home = weights(cluster).find(|(_, weight)| {
            left -= weight;
            left < 0.0
        });
        Spot { hash: mix(position), home: home.map(|(node, _)| node) }
    }

    /// Sorts the candidates so that the preferred one comes first.
    pub(super) fn sort(self, candidates: &mut [Candidate]) {
        candidates
            .sort_unstable_by(|a, b| self.rank(a.node, a.weight).total_cmp(&self.rank(b.node, b.weight)));
    }

    /// Returns a number that is lowest for the preferred node. This is weighted rendezvous hashing: the rank of a node does not
    /// depend on the other nodes, so their loss or return changes nothing in the order of the rest.
    pub(super) fn rank(self, node: NodeId, weight: f64) -> f64 {
        if self.home == Some(node) {
            return -1.0;
        }
        -(1.0 - fraction(mix(self.hash ^ mix(node as u64 + 1)))).ln() / weight
    }

    /// Returns a number in 0..1 that is fixed for this spot. A node that may take only a part of its reads gets the spots with
    /// the lowest numbers.
    pub fn part(self) -> f32 {
        fraction(self.hash) as f32
    }
}
