//! Chooses the primary from the answers of one *round* of the replication check, in which every node is queried once.
//! Several nodes, or none, may claim that role by not being in recovery.
//!
//! The `Assessment` has already compared each node's timeline with the last known primary, and says which nodes may be
//! the primary at all. The main further evidence is which node the standbys stream from. This file only chooses among
//! running primaries, and promotes nothing.

use super::{Answer, CheckedNode, Replica, Reply};
use crate::promotion::{Assessment, Context};
use base::types::NodeId;
use state::config::Backend;
use state::shm::{Leadership, NodeStatus};

/// Choice of the primary in one round.
#[derive(Debug)]
pub(super) struct Choice {
    pub(super) primary: Option<NodeId>,
    /// No node could be queried, and `primary` is just the first one.
    pub(super) is_guess: bool,
    /// Other nodes that claim to be primaries.
    pub(super) other_primaries: Vec<NodeId>,
    /// The node that all standbys follow; determined only if several nodes claim to be primaries.
    pub(super) owner: Option<NodeId>,
    /// Standbys that do not follow the primary; see [`super::following`].
    pub(super) outdated: Vec<NodeId>,
    /// Nodes that accept writes while a cluster manager such as Patroni names no usable leader. They count as diverged.
    pub(super) suspended: Vec<NodeId>,
    /// Nodes whose WAL contradicts the primary's WAL; see [`Assessment::is_unfit`].
    pub(super) unfit: Vec<NodeId>,
}

impl Choice {
    /// Returns a choice in which only one node is a primary.
    pub(super) fn only(primary: Option<NodeId>) -> Choice {
        let none = Vec::new;
        Choice {
            primary,
            is_guess: false,
            other_primaries: none(),
            owner: None,
            outdated: none(),
            suspended: none(),
            unfit: none(),
        }
    }
}

/// Chooses the primary if a cluster manager such as Patroni names it. The manager's leader is accepted as
/// soon as its server accepts writes, and no other server is, because writes there would be lost.
///
/// If there is no such leader, servers that still accept writes are suspended, so that they get no queries. For the
/// current primary that happens one round later, when sessions already hold back their writes; otherwise they would
/// send them to a standby.
pub(super) fn accept_leader(
    nodes: &[CheckedNode],
    current: Option<NodeId>,
    leader: Option<NodeId>,
) -> Choice {
    let may_write = |node: &&CheckedNode| match &node.reply {
        Reply::Answered(answer) => !answer.in_recovery,
        Reply::NotQueried | Reply::Refused(_) => true,
        Reply::TimedOut | Reply::Failed(_) => current == Some(node.id()),
    };
    let named = nodes.iter().find(|node| Some(node.id()) == leader && node.is_usable());
    let primary = named.filter(may_write).map(CheckedNode::id);
    let others = nodes.iter().filter(|node| node.is_usable() && node.claims_primary()).map(CheckedNode::id);
    let others = others.filter(|id| Some(*id) != primary).collect();
    match primary {
        Some(_) => Choice { other_primaries: others, ..Choice::only(primary) },
        None if current.is_some() => Choice::only(None),
        None => Choice { suspended: others, ..Choice::only(None) },
    }
}

/// Chooses the primary among the nodes that the assessment allows.
///
/// The order of precedence is: a node with ALWAYS_PRIMARY; the node that a failover has chosen; a server that
/// has visibly replaced the current primary; the current primary; the node that all standbys follow; the one
/// with the latest timeline; the one with the lowest ID.
pub(super) fn choose(nodes: &[CheckedNode], context: Context, assessment: &Assessment) -> Choice {
    let Context { current, accepted, promoted, .. } = context;
    let usable = || nodes.iter().filter(|node| node.is_usable());
    let alone = Choice::only;
    if let Some(node) = usable().find(|node| node.backend.always_primary) {
        return alone(Some(node.id()));
    }
    let has_no_login = |node: &&CheckedNode| matches!(node.reply, Reply::NotQueried | Reply::Refused(_));
    if nodes.iter().all(|node| node.answer().is_none()) && nodes.iter().any(|node| has_no_login(&node)) {
        // The check can log in nowhere, so no role is known. Keep the current primary, or guess the first
        // node. Sessions find the real primary when they write (`session::failover::primary_search`).
        let known = current.filter(|id| usable().any(|node| node.id() == *id));
        let guesses = usable().filter(has_no_login).map(CheckedNode::id);
        let primary = known.or_else(|| guesses.filter(|id| assessment.may_be_primary(*id)).min());
        return Choice { is_guess: known.is_none(), ..alone(primary) };
    }
    let primaries: Vec<&CheckedNode> = usable().filter(|node| node.claims_primary()).collect();
    // Once a failover has chosen a node, no other node may become the primary, not even a returning old
    // primary.
    let awaited = if current.is_none() { accepted } else { None };
    let may_be = |id: NodeId| assessment.may_be_primary(id) && awaited.is_none_or(|awaited| awaited == id);
    let candidates: Vec<&CheckedNode> = primaries.iter().copied().filter(|node| may_be(node.id())).collect();
    let owner = if primaries.len() > 1 { owner(nodes).filter(|id| may_be(*id)) } else { None };

    // If no node qualifies, a current primary that is merely silent keeps its role. Whether it has failed is
    // for the health check to decide, and one slow answer must not start a failover.
    let silent = current.filter(|id| usable().any(|node| node.id() == *id && node.answer().is_none()));
    let newest = || {
        let timeline = |node: &CheckedNode| node.answer().and_then(|answer| answer.timeline);
        candidates.iter().max_by_key(|node| (timeline(node), std::cmp::Reverse(node.id())))
    };
    let current_primary = candidates.iter().find(|node| Some(node.id()) == current);
    let successor = current_primary
        .and_then(|current| newest().filter(|newest| has_superseded(newest, current, nodes, promoted)));
    let primary = successor
        .or(current_primary)
        .map(|node| node.id())
        .or(owner)
        .or_else(|| newest().map(|node| node.id()))
        // The standbys may follow a detached node. It must return first: see `returned_primary`.
        .filter(|id| usable().any(|node| node.id() == *id))
        .or(silent);
    let other_primaries = primaries.iter().map(|node| node.id()).filter(|id| Some(*id) != primary).collect();
    Choice { other_primaries, owner, ..Choice::only(primary) }
}

/// True if `newest` has replaced the current primary, so that writes to the current one would be lost.
///
/// A later timeline alone may be an accident, so the standbys must have moved, too: none follows the current
/// primary, and one follows `newest`. Right after the promotion it is enough that all have left the current
/// primary, because there may be no others, or they may need pg_rewind first. Later that proves nothing,
/// because the current primary may have lost its standbys for another reason.
fn has_superseded(
    newest: &CheckedNode,
    current: &CheckedNode,
    nodes: &[CheckedNode],
    promoted: &[NodeId],
) -> bool {
    let timeline = |node: &CheckedNode| node.answer().and_then(|answer| answer.timeline);
    let is_newer = timeline(newest).zip(timeline(current)).is_some_and(|(newest, current)| newest > current);
    let standbys = || {
        let all = nodes.iter().filter(|node| !node.claims_primary());
        all.filter(|node| node.is_usable() || node.answer().is_some())
    };
    let is_followed = |primary| standbys().any(|standby| follows(standby, primary, nodes) == Some(true));
    let is_abandoned = || standbys().all(|standby| follows(standby, current, nodes) == Some(false));
    is_newer
        && !is_followed(current)
        && (is_followed(newest) || (promoted.contains(&newest.id()) && is_abandoned()))
}

impl Choice {
    /// For `detach_false_primary`: if several nodes claim to be the primary, returns the true one, and the others
    /// unless they have `DISALLOW_TO_FAILOVER`. If there are standbys, the true primary is the one that all of them
    /// follow. If they disagree, the result is `None`, and no node is detached.
    pub(super) fn find_false_primaries(&self, nodes: &[CheckedNode]) -> Option<(NodeId, Vec<NodeId>)> {
        let primary = self.primary?;
        if self.other_primaries.is_empty() {
            return None;
        }
        let true_primary = match standbys(nodes).next() {
            Some(_) => self.owner?,
            None => primary,
        };
        let may_go = |id: &NodeId| nodes.iter().any(|of| of.id() == *id && of.backend.allow_to_failover);
        let mut false_primaries = self.other_primaries.clone();
        false_primaries.push(primary);
        false_primaries.retain(|id| *id != true_primary && may_go(id));
        false_primaries.sort_unstable();
        (!false_primaries.is_empty()).then_some((true_primary, false_primaries))
    }

    /// True if further rounds may settle the choice: there is no primary, or it did not answer in this round. A primary
    /// that only refuses our login does not count, because more rounds do not help against that.
    pub(super) fn is_uncertain(&self, nodes: &[CheckedNode]) -> bool {
        match self.primary.and_then(|id| nodes.iter().find(|node| node.id() == id)) {
            Some(node) => self.is_kept_unseen(node) && !node.is_running(),
            None => !nodes.is_empty(),
        }
    }

    /// True if the node is kept as the primary although it did not answer.
    pub(super) fn is_kept_unseen(&self, node: &CheckedNode) -> bool {
        self.primary == Some(node.id()) && node.is_silent() && !node.backend.always_primary
    }

    /// True if the node is a second primary or does not follow the primary, so that its data may differ from
    /// the primary's.
    pub(super) fn has_diverged(&self, node: &CheckedNode, nodes: &[CheckedNode]) -> bool {
        // Without a primary, a promoted node may be about to become it.
        let is_rival = |id: NodeId| self.primary.is_some() && self.other_primaries.contains(&id);
        self.outdated.contains(&node.id())
            || self.unfit.contains(&node.id())
            || self.suspended.contains(&node.id())
            || (!self.other_primaries.is_empty()
                && (is_rival(node.id()) || root(node, nodes).is_some_and(is_rival)))
    }

    /// Describes for the log which node the standbys follow.
    pub(super) fn describe_owner(&self) -> String {
        match self.owner {
            Some(owner) => format!("All standbys follow node {owner}."),
            None => "No node is known to be followed by all standbys.".to_owned(),
        }
    }
}

/// Returns a detached node that should be attached as the primary, for example after a crash and restart. No
/// primary may be in use, and the node must be the only eligible primary on the latest timeline.
///
/// If there are standbys, one of them must stream from it again, because otherwise one of them may be about to be
/// promoted. That does not apply to the `unseen` nodes, which had not answered when pgbalancer started. If a cluster
/// manager names the leader, only that node can return.
pub(super) fn returned_primary(
    nodes: &[CheckedNode],
    choice: &Choice,
    assessment: &Assessment,
    leadership: Leadership,
    unseen: &[NodeId],
) -> Option<NodeId> {
    if let Leadership::Managed(leader) = leadership {
        let is_back = |node: &&CheckedNode| node.status == NodeStatus::Down && node.claims_primary();
        return leader.filter(|id| nodes.iter().filter(is_back).any(|node| node.id() == *id));
    }
    let timeline = |node: &CheckedNode| node.answer().and_then(|answer| answer.timeline);
    let primaries =
        || nodes.iter().filter(|node| node.claims_primary() && assessment.may_be_primary(node.id()));
    if choice.primary.is_some() {
        return None;
    }
    let returned = primaries().max_by_key(|node| timeline(node))?;
    let is_newest = primaries().filter(|node| timeline(node) == timeline(returned)).count() == 1;
    let followers = || standbys(nodes).filter(|node| !choice.outdated.contains(&node.id()));
    let has_followers =
        followers().next().is_none() || followers().any(|node| follows(node, returned, nodes) == Some(true));
    // No standby can return to a primary that was upgraded or restored.
    let needs_none = unseen.contains(&returned.id()) || assessment.doubt(returned.id()).is_some();
    (returned.status == NodeStatus::Down && is_newest && (has_followers || needs_none)).then(|| returned.id())
}

/// True if `standby` streams from `sender`, as reported by either of them.
pub(super) fn streams_from(standby: &CheckedNode, sender: &CheckedNode) -> bool {
    receives_from(standby, sender) || is_listed_by(standby, sender)
}

/// True if a standby reports that it streams from a node that is a standby, too.
pub(crate) fn streams_from_standby(standby: &CheckedNode, nodes: &[CheckedNode]) -> bool {
    nodes
        .iter()
        .any(|sender| sender.answer().is_some_and(|it| it.in_recovery) && receives_from(standby, sender))
}

/// True if the standby itself reports the address of `sender` as the server from which it streams.
fn receives_from(standby: &CheckedNode, sender: &CheckedNode) -> bool {
    let upstream = standby.answer().and_then(|answer| answer.upstream.as_ref());
    standby.id() != sender.id()
        && upstream.is_some_and(|it| is_address_of(&it.host, it.port, &sender.backend))
}

/// True if `sender` lists the standby's `application_name` as streaming in `pg_stat_replication`.
fn is_listed_by(standby: &CheckedNode, sender: &CheckedNode) -> bool {
    let name = &standby.backend.application_name;
    let is_it = |replica: &Replica| replica.application_name == *name && replica.state == "streaming";
    let listed = |feed: &Answer| !name.is_empty() && feed.replicas.iter().any(is_it);
    // The sender may not have noticed yet that the standby has left.
    standby.id() != sender.id()
        && standby.answer().is_some_and(|answer| answer.in_recovery && answer.is_receiving != Some(false))
        && sender.answer().is_some_and(listed)
}

/// Returns the node that all standbys follow, directly or through other standbys.
fn owner(nodes: &[CheckedNode]) -> Option<NodeId> {
    let mut roots = standbys(nodes).map(|node| root(node, nodes));
    let first = roots.next()??;
    roots.all(|root| root == Some(first)).then_some(first)
}

/// Returns how many standbys follow this node, and the number of all standbys.
pub(super) fn standbys_of(id: NodeId, nodes: &[CheckedNode]) -> (usize, usize) {
    (standbys(nodes).filter(|node| root(node, nodes) == Some(id)).count(), standbys(nodes).count())
}

fn standbys(nodes: &[CheckedNode]) -> impl Iterator<Item = &CheckedNode> {
    nodes.iter().filter(|node| node.is_usable() && node.answer().is_some() && !node.claims_primary())
}

/// Returns the primary that a node follows, directly or through other standbys.
pub(super) fn root(node: &CheckedNode, nodes: &[CheckedNode]) -> Option<NodeId> {
    first_sender(node, nodes).filter(|first| first.claims_primary()).map(CheckedNode::id)
}

/// Returns the first known node of the chain through which a node gets its WAL. That is the node itself if
/// its sender is unknown. `None` if the nodes stream in a circle.
fn first_sender<'a>(node: &'a CheckedNode, nodes: &'a [CheckedNode]) -> Option<&'a CheckedNode> {
    let mut at = node;
    for _ in nodes {
        if at.claims_primary() {
            return Some(at);
        }
        // The standby's own report takes precedence: a sender may not have noticed yet that the standby has
        // left.
        let receives = nodes.iter().find(|other| receives_from(at, other));
        match receives.or_else(|| nodes.iter().find(|other| is_listed_by(at, other))) {
            Some(sender) => at = sender,
            None => return Some(at),
        }
    }
    None
}

/// Returns whether a standby gets the WAL of this primary; `None` if that is unknown.
/// If its sender is unknown, for example because the server has several names, the timeline decides.
pub fn follows(standby: &CheckedNode, primary: &CheckedNode, nodes: &[CheckedNode]) -> Option<bool> {
    let timeline = standby.answer()?.timeline;
    let Some(first) = first_sender(standby, nodes) else { return Some(false) };
    if first.claims_primary() {
        // A standby beyond the fork connects to the primary again and again, but stays on its own timeline.
        let is_behind = timeline.zip(first.answer()?.timeline).is_some_and(|(own, newer)| own < newer);
        return Some(first.id() == primary.id() && !is_behind);
    }
    let is_receiving = first.answer().map(|answer| answer.is_receiving);
    if is_receiving == Some(Some(false)) {
        return Some(false);
    }
    let is_same_timeline = timeline? == primary.answer()?.timeline?;
    // A sender that does not answer may have lost the connection to the primary.
    (!is_same_timeline || is_receiving.is_some()).then_some(is_same_timeline)
}

/// Returns the node that is configured with this address. Other names of the same host are not recognized (see
/// `is_address_of`).
pub fn node_with_address(host: &str, port: u16, backends: &[Backend]) -> Option<NodeId> {
    backends.iter().find(|backend| is_address_of(host, port, backend)).map(|backend| backend.id)
}

/// True if the address belongs to this node.
/// Different names of one host are not recognized, except for the local host; then the standby counts as
/// following an unknown node.
pub(super) fn is_address_of(host: &str, port: u16, backend: &Backend) -> bool {
    [backend.address(), backend.replication_address()]
        .into_iter()
        .any(|own| port == own.port && (host == own.host || (is_local(host) && is_local(&own.host))))
}

fn is_local(host: &str) -> bool {
    host.starts_with('/') || host.starts_with("127.") || ["localhost", "::1"].contains(&host)
}
