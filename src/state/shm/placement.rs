//! The placement of data on the nodes, and the samples of reads from which it is learned. `routing/route/placement/mod.rs`
//! explains both.
//!
//! A worker that reads the homes while they are being replaced may get a wrong one. That changes only the node that it prefers.

use super::encoding::{code, row};
use super::fixed_str::FixedStr;
use super::region::{Entries, Row, Table, Word, region};
use super::seqlock;
use base::types::NodeId;

/// Number of samples that the ring keeps.
pub const PLACEMENT_SAMPLES: usize = 1024;
/// Number of groups of tables that can have a home.
pub const MAX_HOMES: usize = 4096;
/// Number of groups that reports show.
const SHOWN_GROUPS: usize = 20;

/// The low bits of a word of `homes`. They have the node, or are all set for [`Home::ByValue`].
const HOME_BITS: u64 = 0xff;

code! {
    /// Whether reads are placed, or why they are not.
    pub enum PlacementState {
        /// There have been too few reads to query the servers.
        Unknown = 0,
        FewMisses = 1,
        /// The servers miss their caches, and workers take samples while the cost of that is measured.
        Measuring = 2,
        CheapMisses = 3,
        /// The tables that are being read fit into the buffers of one server.
        Fits = 4,
        /// No read of a table has had a choice between nodes.
        NoChoice = 5,
        Active = 6,
    }
}

/// Where the reads of a group of tables should go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Home {
    Node(NodeId),
    /// To the node of the value that selects their rows.
    ByValue,
}

row! {
    /// The tables of one read.
    pub struct ReadSample {
        pub database: FixedStr<64>,
        /// Key of the whole group of tables.
        pub group: u64,
        /// Keys of its first tables, followed by zeros.
        pub tables: [u64; 8],
    }
}

row! {
    /// What a server has reported about its shared buffers. All zero if that is unknown.
    pub struct BufferRow {
        pub bytes: u64,
        /// Pages that it has found in the buffers between the last two queries, and those that it had to read.
        pub hits: u64,
        pub misses: u64,
        /// Reads that this instance has sent to it in that time.
        pub reads: u64,
    }
}

row! {
    /// A group of tables, for reports.
    pub struct GroupRow {
        pub group: u64,
        pub database: FixedStr<64>,
        pub tables: FixedStr<256>,
        pub bytes: Option<u64>,
        /// Its reads in a million.
        pub share: u64,
    }
}

region! {
    /// Workers write the samples, and the incident watch writes the rest. The supervisor also sets the state.
    pub struct PlacementRegion(sizes) {
        state: &'static Word<PlacementState>,
        /// One in this many reads is sampled.
        stride: &'static Word,
        used_homes: &'static Word,
        used_groups: &'static Word,
        /// The keys of the groups in ascending order, each with its home in [`HOME_BITS`].
        homes: Table<Word> = [MAX_HOMES],
        /// Samples since the last call of `take_samples`. As a table, this word has a cache line of its own.
        sampled: Table<Word> = [1],
        samples: Table<Row<ReadSample>> = [PLACEMENT_SAMPLES],
        buffers: Table<Row<BufferRow>> = [sizes.nodes],
        groups: Table<Row<GroupRow>> = [SHOWN_GROUPS],
    }
}

impl PlacementRegion {
    #[inline]
    pub fn state(&self) -> PlacementState {
        self.state.get()
    }

    pub fn set_state(&self, state: PlacementState) {
        self.state.set(state);
    }

    /// Returns the number of reads for which one sample stands.
    pub fn stride(&self) -> u64 {
        self.stride.get().max(1)
    }

    pub fn set_stride(&self, stride: u64) {
        self.stride.set(stride);
    }

    /// Adds a sample. If the ring is full, the oldest one is lost.
    pub fn add_sample(&self, sample: &ReadSample) {
        let number = self.sampled.with(0, Word::increment).wrapping_sub(1);
        self.samples.with(number as usize % PLACEMENT_SAMPLES, |row| seqlock::try_write(row.cell(), sample));
    }

    /// Returns the samples since the last call.
    pub fn take_samples(&self) -> Vec<ReadSample> {
        let samples = self.samples.up_to(self.sampled.with(0, Word::get)).iter().map(Row::get).collect();
        self.sampled.with(0, |count| count.set(0));
        samples
    }

    /// Returns the home of a group of tables, if it has one.
    pub fn home(&self, group: u64) -> Option<Home> {
        let homes = self.homes.up_to(self.used_homes.get());
        let at = homes.binary_search_by_key(&(group | HOME_BITS), |word| word.get() | HOME_BITS).ok()?;
        Some(match homes.get(at)?.get() & HOME_BITS {
            HOME_BITS => Home::ByValue,
            node => Home::Node(node as NodeId),
        })
    }

    /// Replaces the homes. They must be in the order of their groups.
    pub fn set_homes(&self, homes: impl ExactSizeIterator<Item = (u64, Home)>) {
        self.used_homes.set(homes.len() as u64);
        for (word, (group, home)) in self.homes.iter().zip(homes) {
            word.set(match home {
                Home::Node(node) => (group & !HOME_BITS) | node as u64,
                Home::ByValue => group | HOME_BITS,
            });
        }
    }

    pub fn buffers(&self, node: NodeId) -> BufferRow {
        self.buffers.with(node, Row::get)
    }

    pub fn set_buffers(&self, node: NodeId, buffers: &BufferRow) {
        self.buffers.with(node, |row| row.set(buffers));
    }

    /// Returns the groups with the most reads.
    pub fn groups(&self) -> impl Iterator<Item = GroupRow> {
        self.groups.up_to(self.used_groups.get()).iter().map(Row::get)
    }

    /// Replaces the groups by as many of these as there is room for.
    pub fn set_groups(&self, groups: impl Iterator<Item = GroupRow>) {
        let mut used = 0;
        for (row, group) in self.groups.iter().zip(groups) {
            row.set(&group);
            used += 1;
        }
        self.used_groups.set(used);
    }
}
