//! Compares the clock and the custom settings of each standby with those of the primary, and publishes the differences
//! (`state/shm/differences.rs`). A part of the replication check.
//!
//! A node that does not answer keeps its last result, and one that has never answered counts as different.

use std::collections::BTreeMap;

use base::log::{Level, Line};
use base::types::NodeId;
use cluster::probe::{CheckedNode, ClockOffset, Reply};
use state::shm::Segment;

/// What the rounds have found on each node.
#[derive(Default)]
pub(super) struct Comparison {
    nodes: BTreeMap<NodeId, Compared>,
}

#[derive(Default)]
struct Compared {
    /// The last [`cluster::probe::Answer::custom_values`].
    values: Vec<u64>,
    is_clock_measured: bool,
    wrong_clock: Option<ClockOffset>,
    other_settings: Vec<String>,
}

impl Comparison {
    /// Takes the replies of a round. `primary`: the primary after that round.
    pub(super) fn note_round(&mut self, segment: &Segment, nodes: &[CheckedNode], primary: Option<NodeId>) {
        let names = segment.differences.names();
        self.nodes.retain(|id, _| nodes.iter().any(|node| node.id() == *id));
        for (id, answer) in nodes.iter().filter_map(|node| Some((node.id(), node.answer()?))) {
            self.nodes.entry(id).or_default().values.clone_from(&answer.custom_values);
        }
        let primary_clock =
            nodes.iter().find(|it| Some(it.id()) == primary).and_then(|it| it.answer()?.clock);
        let primary_values = primary.and_then(|id| self.nodes.get(&id)).map(|it| it.values.clone());

        for node in nodes {
            let id = node.id();
            // Without `sr_check_user`, no round will ever know more.
            if matches!(node.reply, Reply::NotQueried) {
                segment.differences.set(id, false, names.len(), &[]);
                continue;
            }
            // While the primary is missing, the differences from the last one stay.
            let Some(wanted) = &primary_values else { continue };
            let known = self.nodes.entry(id).or_default();
            if let Some((own, of_primary)) = node.answer().and_then(|it| it.clock).zip(primary_clock) {
                let found =
                    own.difference_from(of_primary, known.wrong_clock.filter(|_| Some(id) != primary));
                known.note_clock(id, found);
            }
            let differs = |(at, name): &(usize, &String)| match known.values.get(*at).zip(wanted.get(*at)) {
                Some((own, wanted)) => own != wanted,
                None => known.other_settings.contains(name),
            };
            let other = names.iter().enumerate().filter(differs).map(|(_, name)| name.clone()).collect();
            let compared = known.values.len().min(wanted.len());
            known.note_settings(id, other);
            let has_other_clock = !known.is_clock_measured || known.wrong_clock.is_some();
            segment.differences.set(id, has_other_clock, compared, &known.other_settings);
        }
        segment.differences.set_wrong_clock(self.nodes.values().any(|it| it.wrong_clock.is_some()));
    }

    /// Forgets all results, because the node numbers stand for other servers now.
    pub(super) fn forget_servers(&mut self, segment: &Segment) {
        for id in std::mem::take(&mut self.nodes).into_keys() {
            segment.differences.set(id, true, 0, &[]);
        }
    }
}

impl Compared {
    fn note_clock(&mut self, node: NodeId, found: Option<ClockOffset>) {
        if let (None, Some(offset)) = (self.wrong_clock, found) {
            Line::new(Level::Warning, format!("the clock of node {node} is {offset} that of the primary"))
                .detail("Reads that use the time do not run on this node.")
                .hint("Synchronize the clocks of the servers, for example with NTP.")
                .emit();
        }
        self.is_clock_measured = true;
        self.wrong_clock = found;
    }

    fn note_settings(&mut self, node: NodeId, found: Vec<String>) {
        for name in found.iter().filter(|name| !self.other_settings.contains(name)) {
            Line::new(Level::Warning, format!("{name} has another value on node {node} than on the primary"))
                .detail("Reads that use this setting do not run on this node.")
                .hint("Give all servers the same value. ALTER SYSTEM is not replicated.")
                .emit();
        }
        self.other_settings = found;
    }
}
