//! Divides the groups of tables among the nodes. Pure: the result depends on no earlier result.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::Spot;
use base::types::NodeId;
use state::shm::Home;

/// Part of the shared buffers that tables can use. The catalogs and the writes need the rest.
const USABLE_BUFFERS: f64 = 0.9;
/// A node may get this multiple of its share by weight. It is below the bound of the workers, so that these rarely interfere.
const MAX_LOAD: f64 = 1.15;
/// A group joins a node that has at least this part of its bytes already. A small table that all groups use must not attract them.
const MIN_OVERLAP: f64 = 0.25;

/// The tables that some statements read together.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Group {
    /// Its part of all reads.
    pub(super) share: f64,
    /// The bytes of each table with its indexes, by its key.
    pub(super) tables: BTreeMap<u64, f64>,
}

impl Group {
    pub(super) fn bytes(&self) -> f64 {
        self.tables.values().sum()
    }
}

/// Everything on which the homes depend.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Facts {
    pub(super) groups: BTreeMap<u64, Group>,
    pub(super) weights: Vec<(NodeId, f64)>,
    /// Bytes of the smallest shared buffers.
    pub(super) buffers: f64,
}

/// A node with the groups that it has been given so far.
struct Bin {
    node: NodeId,
    weight: f64,
    tables: BTreeSet<u64>,
    free_bytes: f64,
    free_share: f64,
}

impl Bin {
    fn missing_bytes(&self, group: &Group) -> f64 {
        group.tables.iter().filter(|(table, _)| !self.tables.contains(table)).map(|(_, bytes)| bytes).sum()
    }
}

impl Facts {
    /// True if one server can cache all tables, so that a placement cannot gain anything.
    pub(super) fn fits_one_server(&self) -> bool {
        distinct_bytes(self.groups.values()) <= USABLE_BUFFERS * self.buffers
    }

    /// True if these facts differ so much from the `former` ones that new homes are worth the cold caches.
    pub(super) fn differs_from(&self, former: &Facts) -> bool {
        let is_far = |a: f64, b: f64, noise: f64| a.max(b) > 1.5 * a.min(b) + noise;
        let mut new_share = 0.0;
        for (key, group) in &self.groups {
            match former.groups.get(key) {
                Some(old) if is_far(old.share, group.share, 0.03) => return true,
                Some(old) if is_far(old.bytes(), group.bytes(), 0.05 * self.buffers) => return true,
                Some(_) => {}
                None if group.share > 0.03 => return true,
                None => new_share += group.share,
            }
        }
        new_share > 0.25 || self.weights != former.weights || is_far(self.buffers, former.buffers, 0.0)
    }

    /// Returns the home of each group.
    pub(super) fn homes(&self) -> BTreeMap<u64, Home> {
        let total_weight: f64 = self.weights.iter().map(|(_, weight)| weight).sum();
        let max_share = |weight: f64| MAX_LOAD * weight / total_weight;
        let highest_share = self.weights.iter().map(|(_, weight)| max_share(*weight)).fold(0.0, f64::max);
        let usable = USABLE_BUFFERS * self.buffers;

        // Groups that no node can carry are split, and take room on every node. Often only a small part of a large table is read,
        // so they are granted at most half of the buffers.
        let (mut whole, split): (Vec<_>, Vec<_>) =
            self.groups.iter().partition(|(_, it)| it.bytes() <= usable && it.share <= highest_share);
        let nodes = self.weights.len() as f64;
        let reserved = (distinct_bytes(split.iter().map(|(_, it)| *it)) / nodes).min(usable / 2.0);
        let split_share: f64 = split.iter().map(|(_, it)| it.share).sum();
        let mut homes: BTreeMap<u64, Home> = split.iter().map(|(key, _)| (**key, Home::ByValue)).collect();

        // If the other groups exceed even all buffers together, each node should get its part of the excess.
        let whole_bytes = distinct_bytes(whole.iter().map(|(_, it)| *it));
        let new_bin = |&(node, weight): &(NodeId, f64)| Bin {
            node,
            weight,
            tables: BTreeSet::new(),
            free_bytes: (usable - reserved).max(MAX_LOAD * whole_bytes / nodes),
            free_share: max_share(weight) - split_share * weight / total_weight,
        };
        let mut bins: Vec<Bin> = self.weights.iter().map(new_bin).collect();

        // Large groups come first, since small ones can fill the gaps. Sizes count only by their magnitude, so that the growth of
        // similar tables does not change their order. Each group takes the first node in its own order that has room, which keeps
        // most groups in place when others come or go.
        whole.sort_by_key(|(key, group)| (Reverse((group.bytes() as u64).checked_ilog2()), **key));
        for (key, group) in whole {
            let rank = |bin: &Bin| Spot::of_group(*key, None).rank(bin.node, bin.weight);
            let is_stranger = |bin: &Bin| bin.missing_bytes(group) > (1.0 - MIN_OVERLAP) * group.bytes();
            let best = bins
                .iter_mut()
                .filter(|bin| bin.missing_bytes(group) <= bin.free_bytes && group.share <= bin.free_share)
                .min_by(|a, b| is_stranger(a).cmp(&is_stranger(b)).then(rank(a).total_cmp(&rank(b))));
            let home = best.map_or(Home::ByValue, |bin| {
                bin.free_bytes -= bin.missing_bytes(group);
                bin.free_share -= group.share;
                bin.tables.extend(group.tables.keys());
                Home::Node(bin.node)
            });
            homes.insert(*key, home);
        }
        homes
    }
}

/// Returns the bytes of all tables of these groups, counting each table once.
fn distinct_bytes<'a>(groups: impl Iterator<Item = &'a Group>) -> f64 {
    groups.flat_map(|it| &it.tables).collect::<BTreeMap<_, _>>().into_values().sum()
}
