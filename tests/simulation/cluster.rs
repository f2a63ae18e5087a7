//! The nodes of the cluster: streaming replication, synchronous commit, promotion and rejoining.
//!
//! This is the actual state; the state as the program sees it is in shared memory.

use std::collections::{BTreeMap, BTreeSet};

use base::types::NodeId;

use super::postgres::{Node, SharedState};
use super::rng::Rng;
use super::statement::Id;

pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    /// The node that was promoted last: its WAL is the reference.
    pub(super) leader: NodeId,
    /// Synchronous standbys: commits wait for each of them, so they have all acknowledged rows.
    pub(super) sync_standbys: BTreeSet<NodeId>,
    pub(super) is_synchronous: bool,
    pub(super) executed: BTreeMap<Id, u32>,
    /// Rows written since the last check.
    pub(super) writes: u64,
    last_number: u64,
    dice: Rng,
}

impl Cluster {
    /// Makes node 0 the primary and all others its standbys.
    pub(super) fn new(nodes: usize, is_synchronous: bool, dice: Rng) -> Cluster {
        let upstream = |node: NodeId| (node > 0).then_some(0);
        Cluster {
            nodes: (0..nodes).map(|node| Node::new(node, upstream(node), is_synchronous)).collect(),
            leader: 0,
            sync_standbys: (1..nodes).collect(),
            is_synchronous,
            executed: BTreeMap::new(),
            writes: 0,
            last_number: 0,
            dice,
        }
    }

    /// Continues a server process. Returns the time until its next step, or `None` if it waits.
    pub(super) fn run_process(&mut self, node: NodeId, connection: usize) -> Option<u64> {
        let Cluster { nodes, executed, writes, last_number, dice, .. } = self;
        let Node { storage, processes, .. } = &mut nodes[node];
        let process = processes.get_mut(&connection)?;
        let found = process.work(storage, &mut SharedState { dice, last_number, executed, writes });
        self.update_confirmed();
        found
    }

    /// Returns the standbys of a node that lack part of its WAL.
    pub(super) fn lagging_standbys(&self, node: NodeId) -> Vec<NodeId> {
        let log = self.nodes[node].storage.log.len();
        let behind = |other: &&Node| other.upstream == Some(node) && other.storage.log.len() < log;
        self.nodes.iter().filter(behind).map(|other| other.id).collect()
    }

    /// Sends a standby the WAL of its upstream. True if there was any.
    pub(super) fn stream(&mut self, node: NodeId) -> bool {
        let Some(upstream) = self.nodes[node].upstream else { return false };
        let (from, to) = (&self.nodes[upstream], &self.nodes[node]);
        let flows = from.is_well() && to.is_well() && to.storage.is_continued_by(&from.storage);
        if !flows {
            return false;
        }
        let more = from.storage.log[to.storage.log.len()..].to_vec();
        let moved = !more.is_empty();
        self.nodes[node].storage.log.extend(more);
        if upstream == self.leader {
            self.sync_standbys.insert(node);
        }
        self.update_confirmed();
        moved
    }

    /// Makes received commits visible on a standby.
    pub(super) fn replay(&mut self, node: NodeId, up_to: usize) {
        let storage = &mut self.nodes[node].storage;
        storage.replayed = storage.replayed.max(up_to.min(storage.log.len()));
    }

    /// Updates how far the leader may acknowledge commits. A former leader gets no more confirmations.
    fn update_confirmed(&mut self) {
        let have = self.sync_standbys.iter().map(|node| self.nodes[*node].storage.log.len());
        let storage = &self.nodes[self.leader].storage;
        let confirmed = have.min().unwrap_or(storage.log.len()).min(storage.log.len());
        let storage = &mut self.nodes[self.leader].storage;
        storage.confirmed = storage.confirmed.max(confirmed);
    }

    /// Removes an unreachable standby from the synchronous ones, so that commits no longer wait for it.
    pub(super) fn drop_sync_standby(&mut self, node: NodeId) {
        if self.nodes[self.leader].is_well() && !self.nodes[node].is_well() {
            self.sync_standbys.remove(&node);
            self.update_confirmed();
        }
    }

    /// True if no acknowledged commit is lost when this node is promoted.
    pub(super) fn has_all_commits(&self, node: NodeId) -> bool {
        !self.is_synchronous || self.sync_standbys.contains(&node)
    }

    /// Returns a standby that can be promoted: the preferred one, else the most advanced.
    pub(super) fn candidate(&self, preferred: Option<NodeId>) -> Option<NodeId> {
        let may = |node: &&Node| node.is_well() && node.storage.is_standby && self.has_all_commits(node.id);
        let all: Vec<&Node> = self.nodes.iter().filter(may).collect();
        let wanted = all.iter().find(|node| Some(node.id) == preferred);
        wanted.or(all.iter().max_by_key(|node| node.storage.log.len())).map(|node| node.id)
    }

    /// Sends a standby the rest of the primary's WAL, as in a clean shutdown. True if it has all of it then.
    pub(super) fn catch_up(&mut self, node: NodeId) -> bool {
        self.stream(node);
        self.nodes[node].storage.log.len() == self.nodes[self.leader].storage.log.len()
    }

    /// Acknowledges commits before the standbys have received them (a fault injected on purpose).
    pub(super) fn commit_early(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.storage.is_synchronous = false);
    }

    /// Promotes a standby.
    pub(super) fn promote(&mut self, node: NodeId) {
        let timeline = self.nodes.iter().map(|node| node.storage.timeline).max().unwrap_or_default() + 1;
        let promoted = &mut self.nodes[node];
        promoted.storage.timeline = timeline;
        promoted.storage.is_standby = false;
        promoted.storage.replayed = promoted.storage.log.len();
        promoted.storage.wrong_state = super::postgres::WrongState::default();
        promoted.upstream = None;
        self.leader = node;
        self.sync_standbys.clear();
        self.update_confirmed();
    }

    /// Makes a node follow the leader. Commits that the leader lacks are removed, as by pg_rewind.
    /// Returns the connections closed by the restart that this needs.
    pub(super) fn follow(&mut self, node: NodeId) -> Vec<usize> {
        let leader = self.leader;
        let common = {
            let (ours, theirs) = (&self.nodes[node].storage.log, &self.nodes[leader].storage.log);
            ours.iter().zip(theirs).take_while(|(one, other)| one == other).count()
        };
        let node = &mut self.nodes[node];
        let rewinds = common < node.storage.log.len() || !node.storage.is_standby;
        node.upstream = Some(leader);
        node.storage.is_standby = true;
        node.storage.log.truncate(common);
        node.storage.replayed = node.storage.replayed.min(common);
        node.storage.confirmed = node.storage.confirmed.min(common);
        match rewinds {
            true => std::mem::take(&mut node.processes).into_keys().collect(),
            false => Vec::new(),
        }
    }

    /// Returns the number of copies of each row on a node.
    pub(super) fn rows(&self, node: NodeId) -> BTreeMap<Id, u32> {
        let mut rows = BTreeMap::new();
        for id in self.nodes[node].storage.log.iter().flat_map(|record| &record.ids) {
            *rows.entry(*id).or_default() += 1;
        }
        rows
    }
}
