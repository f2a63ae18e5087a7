//! The part of the placement that runs in a worker: finds the spot of a read, takes samples, and bounds the load of the nodes.

use super::{Spot, table_key};
use crate::catalog::Effects;
use crate::catalog::schema_cache::RelationKind;
use crate::route::adaptive::Candidate;
use base::types::{MAX_NODES, NodeId};
use base::wire::{frame, frontend};
use sql::{SelectingValue, selecting_value};
use state::config::CachePlacement;
use state::shm::{Home, PlacementRegion, PlacementState, ReadSample};
use state::view::ClusterView;

/// Longest Bind message whose values are examined.
const MAX_BIND: usize = 4096;
/// The counts of the recent reads are halved when their sum reaches this number.
const RECENT_READS: u32 = 1024;
/// Reads by which a count may exceed its bound by chance.
const CHANCE: f64 = 8.0;
/// A node is overloaded above this multiple of its share by weight.
const MAX_LOAD: f64 = 1.25;
/// A spot is busy if it has more than this part of the reads.
const BUSY_SPOT: f64 = 1.0 / 32.0;
/// Number of counters for the spots. Those with the same hash share one.
const SPOT_COUNTERS: usize = 256;

/// What a worker needs in order to place its reads.
pub struct Placer {
    /// True if the last read was placed. Otherwise requests are not examined, so that they cost nothing.
    is_active: bool,
    /// Body of the Bind message of the request that is being routed.
    bind: Vec<u8>,
    /// Recent reads in all, by their node, and by their spot.
    reads: u32,
    by_node: [u16; MAX_NODES],
    by_spot: [u16; SPOT_COUNTERS],
}

impl Default for Placer {
    fn default() -> Placer {
        Placer { is_active: false, bind: Vec::new(), reads: 0, by_node: [0; _], by_spot: [0; _] }
    }
}

impl Placer {
    /// Returns true if reads must be passed to [`Placer::spot`], either to be placed or only to be sampled.
    #[inline]
    pub fn is_needed(&mut self, mode: CachePlacement, region: &PlacementRegion) -> bool {
        let state = match mode {
            CachePlacement::Off => PlacementState::Unknown,
            CachePlacement::On => region.state(),
            CachePlacement::Always => PlacementState::Active,
        };
        self.is_active = state == PlacementState::Active;
        self.is_active || state == PlacementState::Measuring
    }

    /// Keeps the parameters of the request at the start of a client's input. A node is chosen at the Parse, so the Bind that
    /// follows it must be known by then.
    #[inline]
    pub fn note_request(&mut self, input: &[u8]) {
        if self.is_active {
            self.keep_bind(input);
        }
    }

    #[inline(never)]
    fn keep_bind(&mut self, input: &[u8]) {
        self.bind.clear();
        let mut messages = frame::messages(input).take(3);
        let next = messages.find(|(header, _)| !matches!(header.kind, frontend::PARSE | frontend::DESCRIBE));
        if let Some((header, message)) = next
            && header.kind == frontend::BIND
            && header.length <= MAX_BIND
        {
            self.bind.extend_from_slice(frame::body(message));
        }
    }

    /// Samples a read, and returns its spot; `None` if any node is as good as another. `random` has 64 random bits.
    pub fn spot(
        &self,
        mode: CachePlacement,
        region: &PlacementRegion,
        cluster: &ClusterView,
        (database, effects, text): (&str, &Effects, &[u8]),
        random: u64,
    ) -> Option<Spot> {
        let tables = effects.relations.iter().filter(|it| it.kind == RelationKind::Table);
        let keys = tables.map(|it| table_key(database, it.table));
        let group = keys.clone().reduce(u64::wrapping_add)?;
        if random.is_multiple_of(region.stride()) {
            let mut tables = [0; _];
            tables.iter_mut().zip(keys).for_each(|(place, key)| *place = key);
            region.add_sample(&ReadSample { database: database.into(), group, tables });
        }
        if !self.is_active {
            return None;
        }
        match region.home(group) {
            Some(Home::Node(node)) => Some(Spot::of_group(group, Some(node))),
            Some(Home::ByValue) => self.spot_of_value(text, cluster),
            // Tests need sessions that change their node as often as possible, from the first read on.
            None if mode == CachePlacement::Always => {
                self.spot_of_value(text, cluster).or(Some(Spot::of_group(group, None)))
            }
            // Groups without a home are rare or new. There may be thousands, as with a schema for each tenant.
            None => Some(Spot::of_group(group, None)),
        }
    }

    fn spot_of_value(&self, text: &[u8], cluster: &ClusterView) -> Option<Spot> {
        let (value, is_binary) = match selecting_value(text)? {
            SelectingValue::Literal(value) => (value, false),
            SelectingValue::Parameter(number) => frontend::bound_value(&self.bind, number).ok()??,
        };
        Some(match frontend::integer_of(value, is_binary) {
            Some(integer) => Spot::of_integer(integer, cluster),
            None => Spot::of_bytes(value, cluster),
        })
    }

    /// Sorts the candidates for a read of this spot. Returns false if the read should ignore that order, because its node would
    /// get too many reads.
    ///
    /// Only busy spots give way. Few of them are enough to relieve a node, and they stay in the cache of every node that gets
    /// them, while a rare spot would be a miss there. The bound is on recent reads and not on running ones, whose number varies so
    /// much by chance that a fifth of all reads would go astray.
    pub fn order(&self, spot: Spot, candidates: &mut [Candidate]) -> bool {
        spot.sort(candidates);
        let [first, _, ..] = &*candidates else { return false };
        let reads_of = |it: &Candidate| self.by_node.get(it.node).copied().map_or(0.0, f64::from);
        let share = first.weight / candidates.iter().map(|it| it.weight).sum::<f64>();
        let is_overloaded =
            reads_of(first) > MAX_LOAD * share * candidates.iter().map(reads_of).sum::<f64>() + CHANCE;
        let of_spot = f64::from(self.by_spot[spot.hash as usize % SPOT_COUNTERS]);
        // A spot that would overload a node all by itself is never placed.
        let limit = if is_overloaded { BUSY_SPOT } else { MAX_LOAD * share };
        of_spot <= limit * f64::from(self.reads) + CHANCE
    }

    /// Counts a read of a spot, for which this node was chosen.
    pub fn count(&mut self, spot: Spot, node: NodeId) {
        self.by_spot[spot.hash as usize % SPOT_COUNTERS] += 1;
        if let Some(count) = self.by_node.get_mut(node) {
            *count += 1;
        }
        self.reads += 1;
        if self.reads >= RECENT_READS {
            self.reads /= 2;
            self.by_node.iter_mut().chain(&mut self.by_spot).for_each(|count| *count /= 2);
        }
    }
}
