//! Tells a drill from a failover that the site has made.
//!
//! Both promote a standby. In a drill, the primary has answered ever since that standby last streamed, and no other standby has
//! left it. The promoted server then gets no statements until an operator chooses it.

use std::collections::BTreeMap;

use super::primary::{follows, streams_from};
use super::{CheckedNode, Reply};
use base::types::NodeId;
use state::shm::ServerStart;

/// The standbys whose promotion would be a drill.
#[derive(Debug, Default)]
pub(super) struct Drills {
    /// The primary and the start of its server, which shows a restart between two rounds.
    primary: Option<(NodeId, Option<ServerStart>)>,
    standbys: BTreeMap<NodeId, Standby>,
}

#[derive(Debug)]
struct Standby {
    /// Its own standbys. They follow its promotion without any decision of the site.
    cascade: Vec<NodeId>,
    /// The nodes that did not stream when it last did. They have left the primary only if they stream from another server.
    idle: Vec<NodeId>,
    /// It was seen as a primary beside the one in use.
    is_promoted: bool,
}

impl Drills {
    /// Returns the nodes that were promoted for a drill. Called in each round, before the choice of the primary.
    pub(super) fn find(&mut self, nodes: &[CheckedNode]) -> Vec<NodeId> {
        let Some((id, start)) = self.primary else { return Vec::new() };
        let Some(primary) = nodes.iter().find(|node| node.id() == id && node.is_usable()) else {
            self.standbys.clear();
            return Vec::new();
        };
        match &primary.reply {
            Reply::Answered(answer) if !answer.in_recovery && answer.server == start => {}
            // A silence before the promotion may be its reason. One slow answer after it must not move the writes.
            Reply::TimedOut => self.standbys.retain(|_, standby| standby.is_promoted),
            // The server runs.
            Reply::Refused(_) => {}
            _ => self.standbys.clear(),
        }
        let has_left =
            |node: &&CheckedNode| !node.claims_primary() && follows(node, primary, nodes) == Some(false);
        let is_drill = |node: &&CheckedNode| {
            let Some(standby) = self.standbys.get(&node.id()) else { return false };
            node.claims_primary()
                && nodes.iter().filter(has_left).all(|it| {
                    standby.cascade.contains(&it.id())
                        || (standby.idle.contains(&it.id()) && !it.is_receiving())
                })
        };
        nodes.iter().filter(is_drill).map(CheckedNode::id).collect()
    }

    /// Notes a round in which the chosen primary has answered.
    pub(super) fn note_primary(&mut self, nodes: &[CheckedNode], primary: &CheckedNode) {
        let before = self.primary.replace((primary.id(), primary.answer().and_then(|answer| answer.server)));
        // A new primary has not been away yet, so its standbys count even if they do not stream.
        let is_new = before.is_none_or(|(id, _)| id != primary.id());
        if is_new {
            self.standbys.clear();
        }
        for node in nodes.iter().filter(|node| node.answer().is_some()) {
            if node.claims_primary() {
                self.standbys.entry(node.id()).and_modify(|standby| standby.is_promoted = true);
            } else if node.is_receiving() || is_new {
                let cascade = nodes.iter().filter(|it| streams_from(it, node)).map(CheckedNode::id).collect();
                let idle = nodes.iter().filter(|it| !it.is_receiving()).map(CheckedNode::id).collect();
                self.standbys.insert(node.id(), Standby { cascade, idle, is_promoted: false });
            }
        }
    }
}
