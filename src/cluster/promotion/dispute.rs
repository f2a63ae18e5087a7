//! Detects a possible split brain: a later timeline that began while no check was watching the primary. While
//! it is open which side is right, we call the primary *disputed*.
//!
//! The *record* is what pgbalancer's periodic checks have saved about the last primary and the servers that must not
//! replace it. An *interruption* is a gap in those checks that is long enough for another pgbalancer instance to have
//! made a failover.
//!
//! For example, a spare instance starts with a record from before a failover. It reaches only node 0, the old
//! primary, and a standby that was down during that failover, so it uses node 0. Then node 1 answers on a
//! later timeline, and node 2 follows it. Both sides may have acknowledged commits by now. Writes stop until
//! an operator has chosen one, and no message recommends a side to destroy.
//!
//! A standby that is promoted for a failover drill looks the same. But the checks have seen it as a standby
//! since their last interruption, so no unknown failover can have chosen it. It must be rebuilt, and stops
//! nothing.
//!
//! | A node with a later timeline that was not watched | Result |
//! |---|---|
//! | is a primary without a standby | it is `Unproven`: it is not used, and it blocks a failover to any other node |
//! | is a standby, a primary with one, or any primary with `only_instance` | the recorded primary is `Unproven`, too, even while that node is silent |
//! | provably has acknowledged no commit | as after a drill |
//!
//! This applies only where pgbalancer alone promotes. Elsewhere the primary stays in use, and the messages name both sides
//! instead of advising a rewind ([`Record::is_undecided`]).

use std::fmt::{self, Display, Formatter};

use serde::{Deserialize, Serialize};

use super::quorum::Quorum;
use super::{Assessor, Record, differ};
use crate::probe::{Answer, CheckedNode};
use auth::pgclient::conninfo::Fence;
use base::types::NodeId;
use state::position::Lsn;

/// A node that no check has seen as a standby since the last interruption. The key is its address.
///
/// The entry ends when the node answers as a standby of the recorded primary, or leaves the configuration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Unwatched {
    /// Its highest timeline that the record explains.
    known_timeline: u32,
    /// The timeline with which it has shown a failover that the record lacks. Only an operator's choice ends that.
    #[serde(deserialize_with = "Option::deserialize")]
    disputed_timeline: Option<u32>,
}

impl Record {
    fn unwatched_entry(&mut self, node: &CheckedNode) -> &mut Unwatched {
        let known_timeline = self.excluded.get(&node.address()).map_or(0, |it| it.timeline);
        self.unwatched.entry(node.address()).or_insert(Unwatched { known_timeline, disputed_timeline: None })
    }

    /// Marks all nodes but the primary as unwatched after an interruption, because any of them may have been promoted
    /// meanwhile.
    pub(super) fn note_interruption(&mut self, nodes: &[CheckedNode], primary: NodeId) {
        nodes.iter().filter(|node| node.id() != primary).for_each(|node| _ = self.unwatched_entry(node));
    }

    /// Marks the recorded primary as unwatched if a server that was never seen as its standby is about to replace it.
    /// That server may have been promoted long before, so both may have acknowledged commits.
    pub(crate) fn note_unwatched_successor(&mut self, nodes: &[CheckedNode], successor: &CheckedNode) {
        if let Some(former) = self.primary_node(nodes).filter(|it| it.id() != successor.id())
            && self.unwatched.contains_key(&successor.address())
        {
            self.unwatched_entry(former);
        }
    }

    /// True if this server may have the right data instead of `primary`: it is a second primary, or a standby of a later
    /// one, and the checks have seen neither its promotion nor its replacement. Nobody may be advised to rewind it.
    pub fn is_undecided(&self, node: &CheckedNode, primary: &CheckedNode) -> bool {
        let system_id = |node: &CheckedNode| node.answer()?.system_id;
        let entry = self.unwatched.get(&node.address());
        node.id() != primary.id()
            && !differ(system_id(node), system_id(primary))
            && entry.is_some_and(|it| node.timeline() > Some(it.known_timeline))
            && (node.claims_primary()
                || (primary.timeline().is_some() && node.timeline() > primary.timeline()))
    }

    /// Remembers that this node has shown an unknown failover, so that the dispute lasts even if the node
    /// goes silent.
    pub(super) fn note_dispute(&mut self, node: &CheckedNode) {
        self.unwatched_entry(node).disputed_timeline = node.timeline();
    }

    /// Ends all disputes, because a failover or an operator has chosen the primary. The timelines that are
    /// known now count as explained, so that they do not start the same dispute again.
    pub(crate) fn end_disputes(&mut self, nodes: &[CheckedNode]) {
        for node in nodes {
            if let Some(entry) = self.unwatched.get_mut(&node.address()) {
                let seen = entry.disputed_timeline.take().max(node.timeline());
                entry.known_timeline = entry.known_timeline.max(seen.unwrap_or(0));
            }
        }
    }

    /// Returns a node that has shown a failover which the record lacks.
    pub(super) fn find_dispute<'a>(&self, nodes: &'a [CheckedNode]) -> Option<&'a CheckedNode> {
        nodes
            .iter()
            .find(|node| self.unwatched.get(&node.address()).is_some_and(|it| it.disputed_timeline.is_some()))
    }
}

impl Assessor<'_> {
    /// True if the node may have got this timeline from a failover that the record lacks: the timeline is
    /// later than any that the record explains, and the checks have not seen the node as a standby since
    /// their last interruption.
    pub(super) fn is_unwatched(&self, node: &CheckedNode, timeline: u32) -> bool {
        let Some(primary) = self.primary.filter(|it| timeline > it.branch.timeline) else { return false };
        let runs = self.record.primary_node(self.nodes).is_some_and(CheckedNode::claims_primary);
        match self.record.unwatched.get(&node.address()) {
            Some(entry) if !primary.watch.is_interrupted() || !runs => timeline > entry.known_timeline,
            // The checks have just been interrupted, and the recorded primary runs. The entries for this
            // interruption are written only once that primary is used, so until then every node counts as
            // unwatched.
            entry => {
                let excluded = self.record.excluded.get(&node.address()).map(|it| it.timeline);
                let known = entry.map(|it| it.known_timeline).or(excluded);
                primary.watch.is_interrupted() && runs && Some(timeline) > known
            }
        }
    }

    /// True if the node may have commits of a failover that the record lacks. Unlike `is_unwatched`, this rules out the
    /// harmless cases: a server of another cluster, a standby of a known drill, and a primary that cannot have
    /// acknowledged a commit.
    pub(super) fn is_unexplained(&self, node: &CheckedNode) -> bool {
        let Some(answer) = node.answer() else { return false };
        let Some(timeline) = node.timeline() else { return false };

        // A cascading standby follows a drill by itself. If its source is known as such a stray primary, the
        // standby's timeline is explained, too.
        let is_known_source = |source: &CheckedNode| {
            answer.is_pointed_at(&source.backend)
                && self.record.exclusion(source).is_some_and(|it| it.timeline == timeline)
                && !self.is_unwatched(source, timeline)
        };
        self.context.is_sole_promoter
            && self.is_unwatched(node, timeline)
            && !self.is_foreign(answer)
            && if answer.in_recovery {
                !self.nodes.iter().any(is_known_source)
            } else {
                !self.has_no_commits(node)
            }
    }

    /// True if the node is evidence that such a failover has really happened, so that writes to the recorded
    /// primary must stop. A lone promoted server may be an accident, but a standby on its timeline suggests a
    /// complete failover.
    pub(super) fn is_disputing(&self, node: &CheckedNode) -> bool {
        // With `only_instance`, the recorded primary may be in use only because the operator has declared
        // that nobody else promotes. This promotion shows that the declaration is wrong.
        let breaks_declaration = self.context.is_only_instance && !is_unfinished(node);
        self.is_unexplained(node) && (!node.claims_primary() || self.is_followed(node) || breaks_declaration)
    }

    /// True if this is the recorded primary, and some node disputes it now, or has done so since an operator or a
    /// failover last chose the primary.
    pub(super) fn is_disputed(&self, node: &CheckedNode) -> bool {
        self.primary.is_some_and(|it| it.address == node.address())
            && (self.record.find_dispute(self.nodes).is_some()
                || self.nodes.iter().any(|it| self.is_disputing(it)))
    }

    /// True if another instance may have used this promoted server.
    pub(super) fn may_have_been_used(&self, node: &CheckedNode) -> bool {
        self.context.is_sole_promoter && !self.is_unused_promotion(node) && !self.has_no_commits(node)
    }

    /// True if the record shows that no instance has used this promoted server: the checks had no break in which a
    /// failover could have happened, or the promotion was never finished (`is_unfinished`).
    pub(super) fn is_unused_promotion(&self, node: &CheckedNode) -> bool {
        !self.needs_proof()
            && self.primary.is_some_and(|it| !it.watch.is_interrupted() || is_unfinished(node))
    }

    /// True if this promoted server cannot have acknowledged a commit: all its commits wait for a synchronous
    /// standby, none streams from it, and every other node answers and has never had its timeline.
    pub(super) fn has_no_commits(&self, node: &CheckedNode) -> bool {
        let Some((answer, branch)) = node.answer().and_then(|it| Some((it, it.branch()?))) else {
            return false;
        };
        let lacks_timeline = |other: &CheckedNode| {
            other.answer().is_some_and(|it| {
                // Another primary with the same timeline number comes from its own promotion, not from this
                // server.
                differ(it.system_id, answer.system_id)
                    || (!it.in_recovery && it.timeline == answer.timeline)
                    || it.branch().is_some_and(|own| !own.continues(&branch))
            })
        };
        Quorum::parse(&answer.synchronous_standby_names).is_some()
            && !(answer.commits_locally || answer.has_local_commits)
            && answer.replicas.iter().all(|it| it.state != "streaming")
            && self.nodes.iter().filter(|other| other.id() != node.id()).all(lacks_timeline)
    }
}

/// True for a promoted server that no instance has used. Before it promotes, a failover stops the WAL receivers with a
/// *fence*, a mark in `primary_conninfo`. It removes the new primary's fence as its last step, so a fence that is still
/// there shows that the failover has not finished.
pub(super) fn is_unfinished(node: &CheckedNode) -> bool {
    node.answer().and_then(Answer::fence) == Some(Fence::Receiver)
}

/// Two nodes of which each may have commits that the other one lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkSides {
    compared: [Side; 2],
    /// Further nodes that run as primaries.
    other_primaries: Vec<NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Side {
    node: NodeId,
    /// Bytes of its WAL past the point where the two histories part; `None` if the login may not read the timeline
    /// history.
    own_wal: Option<u64>,
}

impl ForkSides {
    /// Measures how much WAL each of two nodes has past the point where their histories part, to help an operator
    /// choose.
    pub fn of(one: &CheckedNode, other: &CheckedNode) -> ForkSides {
        let branches = [one, other].map(|node| node.answer().and_then(Answer::branch));
        let fork = match &branches {
            // Two promotions at the same position have equal histories.
            [Some(one), Some(other)] if one.shared_with(other) == Some(Lsn::MAX) => one.start(),
            [Some(one), Some(other)] => one.shared_with(other),
            _ => None,
        };
        let mut sides = [one, other].map(|node| Side {
            node: node.id(),
            own_wal: node
                .answer()
                .and_then(Answer::wal_end)
                .zip(fork)
                .map(|(end, fork)| end.saturating_sub(fork)),
        });
        sides.sort_by_key(|side| side.node);
        ForkSides { compared: sides, other_primaries: Vec::new() }
    }

    /// Adds a further running primary to the message, unless it is one of the two compared nodes. Otherwise an operator
    /// might rebuild it without knowing that it may have commits of its own.
    pub(super) fn add_primary(&mut self, node: NodeId) {
        if self.compared.iter().all(|side| side.node != node) {
            self.other_primaries.push(node);
        }
    }
}

impl Display for ForkSides {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let [one, other] = self.compared.map(|Side { node, own_wal }| match own_wal {
            Some(bytes) => format!("{bytes} bytes of WAL exist only on node {node}"),
            None => format!("an unknown amount of WAL exists only on node {node}"),
        });
        write!(f, "{one}, and {other}")?;
        for node in &self.other_primaries {
            write!(f, "; node {node} runs as a primary, too, and may have commits of its own")?;
        }
        Ok(())
    }
}
