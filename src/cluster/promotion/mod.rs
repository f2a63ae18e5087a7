//! Timeline and promotion checks: decides which server may be the primary, and which standby may be promoted.
//!
//! # Problem
//!
//! A server that is not in recovery need not be the primary. It may have been replaced and then restarted,
//! promoted by accident, or restored from a backup, and writing to it would cause a split brain. Promoting a
//! standby is risky, too, because even the best standby that answers may lack commits that clients have seen
//! acknowledged.
//!
//! A lost primary can no longer be queried, so the replication check, which queries all servers in each *round*, keeps
//! a [`Record`] of the running primary: its address, system identifier, timeline history, WAL positions and synchronous
//! standbys. The record also lists the *excluded* servers, which were replaced or have run as a second primary (a
//! *rival*).
//!
//! [`assess`] compares each server with the record. The replication check, the failover, attaching a node and
//! `doctor` all start from its result. If there is no primary, an [`Election`] then names a successor or
//! gives a [`RefusalReason`]. This module uses no socket or clock.
//!
//! Some more terms recur. A *silent* node is one that does not answer the check. A *drill* is the promotion of a
//! standby while the primary keeps working, for example as a test. `rejoin` is the pgbalancer command that runs on a
//! server's host, and turns a former primary into a standby. A *fence* is a mark in `primary_conninfo` with which
//! pgbalancer has stopped a server's WAL receiver or its writes. *Twins* are two servers that were promoted separately
//! at the same WAL position: they get the same timeline number and identical history files, but then write different
//! WAL, so the history alone cannot tell them apart.
//!
//! # States
//!
//! | [`TimelineState`] | The server | In an election |
//! |---|---|---|
//! | `Primary` | is not in recovery, and nothing speaks against it | stays the primary |
//! | `Standby` | is in recovery on the history of the recorded primary | is a candidate |
//! | `Ahead` | has the timeline of a promotion that was not accepted yet | is a candidate if it was promoted; a standby without that candidate stops the election |
//! | `Unproven` | is not in recovery, but a failover may be missing in the record | stops the election |
//! | `Superseded` | is not in recovery, and was replaced | is no candidate |
//! | `Diverged` | has WAL that contradicts that of the primary | is no candidate |
//! | `RolledBack` | is the recorded primary with older data (`rollback`), or its follower | stops the election |
//! | `Parted` | is on the side of such a restore that was not chosen | is no candidate |
//! | `Foreign` | has another system identifier | is no candidate |
//! | `Held` | is a standby that `rejoin` keeps without a source | is no candidate, and tells no position: it may have been restored |
//! | `Unknown` | does not answer, or does not tell its timeline | may have commits that all others lack |
//!
//! # Example
//!
//! Node 0 is the primary on timeline 1. Each commit waits for one of the nodes 1 and 2 (`ANY 1`).
//!
//! 1. A check records position 100. Node 0 writes up to 130, and its host fails.
//! 2. The failover stops both WAL receivers (`cluster/server_control/replace.rs`). Node 1 has WAL up to 120, and node 2 up to 110.
//! 3. No commit beyond 120 was acknowledged, so node 1 is elected. If node 1 were silent, the result would be
//!    [`RefusalReason::NoQuorum`], although node 2 has all WAL that the record knows of.
//! 4. Node 1 begins timeline 2. The record names it as the primary, and excludes node 0.
//! 5. Node 0 starts again on timeline 1. It is `Superseded`, even while node 1 does not answer.
//!
//! # Why it is safe
//!
//! * **Only shared WAL counts.** The *shared LSN* of a server is the position up to which it has the WAL of
//!   the recorded primary: the end of its WAL, or the point at which its history leaves that of the primary.
//!   Candidates are ranked by it first, so WAL that was written on another [`Branch`] wins no election.
//! * **No synchronous commit is lost.** With `ANY k` or `FIRST k`, each commit is on k standbys. A standby is
//!   *covered* if its WAL receiver is stopped, and its shared LSN is at most that of the successor. The
//!   election requires that fewer than k of the standbys that may confirm commits are not covered. So each
//!   commit is on a covered standby, and thus on the successor. The old primary also has too few standbys
//!   left for another commit. `membership` keeps this true while the list of standbys changes. The count is
//!   skipped if the old primary is itself a covered standby with all recorded WAL.
//! * **Asynchronous loss is limited** by the [`Policy`]. The loss is only an estimate, because nobody knows
//!   about WAL that the primary wrote after the last check and sent to no standby.
//! * **A replaced primary stays replaced.** Its exclusion is stored with the record, and does not expire with
//!   time. It can become the primary again once all other nodes stream from it: an operator has then rebuilt
//!   them, so the later commits are on no node any more.
//! * **Doubt leads to a refusal.** Recorded positions expire while no check watches the servers (`expiry`).
//!   Without a reliable record, the servers' own answers must prove which one is the primary (`proof`). A
//!   later timeline that began while nobody watched stops the writes (`dispute`). A second address of a
//!   server does not count as a further standby (`duplicates`). Once all nodes answer, comparing their WAL
//!   can end the doubt (`comparison`).
//!
//! # Assumptions and limits
//!
//! * The login of the check may read the timeline history files. Otherwise only the numbers of timelines are compared.
//! * A check has seen the current `synchronous_standby_names`, and standbys keep the WAL that they have confirmed. A session
//!   that turns `synchronous_commit` off for itself has no guarantee.
//! * The proof, and the distrust of unknown promotions, need [`Policy::is_sole_promoter`]. Otherwise a promoted server that
//!   continues the recorded history is usually accepted.
//! * One instance promotes at a time; see `watchdog::lease`. Instances that use etcd or Kubernetes share the record there (`sharing`).
//! * `bctl nodes promote --accept-loss` overrides a refusal. With a file of pgpool-II, most objections are only warnings (`site`).
//!
//! # Constants
//!
//! The limits of the loss are parameters. The values below are choices; the first four are also assumptions.
//!
//! | Constant | Value | Meaning |
//! |---|---|---|
//! | `ROUND_SECONDS` | 3 s | rounds run every second; a longer gap than this counts as unwatched |
//! | `DOWN_SECONDS` | 60 s | an unwatched primary stays down for so long, so that a failover outlasts a restart of pgbalancer |
//! | `BRIEF_SECONDS` | 10 s | no other instance makes a failover while this one restarts for so long |
//! | `SYNCHRONOUS_SECONDS` | 600 s | unwatched replication stays synchronous for so long; covers the reboot of a host |
//! | `ABSENCE_TIME` | 10 s | absence after which a standby leaves the synchronous list |
//! | `GRACE_TIME` | 10 s | time for the source of a standby to restart, before the standby is re-pointed |
//! | `MAX_SAMPLES` | 32 | stored positions; dropping one can only raise the estimate of the lost time |
//! | `REPLAY_STEP` | 16 MiB | WAL that a promotion replays in a moment; only orders candidates of equal WAL |

mod advice;
mod branch;
mod comparison;
mod dispute;
mod duplicates;
mod election;
mod expiry;
mod lasting;
mod membership;
mod proof;
mod quorum;
mod record;
mod record_format;
mod repair;
mod rewind_permit;
mod rollback;
mod sharing;
mod site;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use super::probe::follows;
use super::probe::{Answer, CheckedNode};
use auth::pgclient::conninfo::Fence;
use base::types::NodeId;
use state::position::Lsn;
use state::shm::TimelineState;

pub use advice::Advice;
pub use branch::{Branch, Fork, parse_history};
pub use dispute::ForkSides;
pub use election::{Election, Loss, Policy, Refusal, RefusalReason, Successor};
pub use lasting::{LastingCopy, LastingRecords};
pub use membership::{QuorumChange, QuorumKeeper};
pub use quorum::Quorum;
pub use record::Record;
use record::RecordedPrimary;
pub use repair::{Change, rebuild_commands};
pub(crate) use repair::{MisdirectedStandbys, find_needed_standbys, find_repairs};
pub use rewind_permit::RewindPermit;

pub use sharing::SharedRecord;

/// What is known besides the answers of the servers and the record.
#[derive(Debug, Clone, Copy, Default)]
pub struct Context<'a> {
    /// The primary that sessions use at present.
    pub current: Option<NodeId>,
    /// The node that a failover or an operator has made the primary. If it is not in recovery, its timeline
    /// history is not held against it.
    pub accepted: Option<NodeId>,
    /// Only this program promotes servers, so any other promotion is an accident.
    pub is_sole_promoter: bool,
    /// The operator has declared that no spare instance and no person promotes; see [`Policy::is_only_instance`].
    pub is_only_instance: bool,
    /// Nodes that were standbys a minute ago, and may have been promoted by a script or another program.
    pub promoted: &'a [NodeId],
    /// The configuration is a file of pgpool-II, so the operator's scripts choose the primary, and pgbalancer mostly
    /// only warns. See [`state::config::Config::defers_to_site`].
    pub defers_to_site: bool,
    /// Standbys that were promoted while the primary in use kept answering, as in a failover drill. They must
    /// not take over the writes.
    pub drills: &'a [NodeId],
}

/// Result of [`assess`].
#[derive(Debug, Clone, Default)]
pub struct Assessment {
    timeline_states: BTreeMap<NodeId, TimelineState>,
    /// For each node, the position up to which it has the WAL of the recorded primary, if that is known.
    shared_lsns: BTreeMap<NodeId, Lsn>,
    /// Nodes that must serve no reads, because they may lack commits of the recorded primary, or have commits that it lacks.
    unfit: Vec<NodeId>,
    /// Nodes that do not answer, and must not be assumed to be the primary: the record names another server,
    /// or the proof is missing.
    unchosen: Vec<NodeId>,
    /// Standbys whose fence must stay, because their source is a replaced primary, or was restored and lacks
    /// WAL that they have.
    stranded: Vec<NodeId>,
    /// Former primaries that can restart as standbys without pg_rewind.
    rejoinable: Vec<NodeId>,
    /// Standbys whose WAL a restored primary would overwrite.
    left_behind: Vec<NodeId>,
    /// Nodes that show a failover which the record lacks.
    disputing: Vec<NodeId>,
    /// Successors of the recorded primary that may have acknowledged commits while no check has watched.
    maybe_used: Vec<NodeId>,
    /// Primaries that are used although something speaks against them, each with the state to warn about.
    doubts: BTreeMap<NodeId, TimelineState>,
}

impl Assessment {
    /// Returns the relation of a node to the primary.
    pub fn timeline_state(&self, node: NodeId) -> TimelineState {
        self.timeline_states.get(&node).copied().unwrap_or_default()
    }

    /// True unless the node's answer or the record shows that it must not be the primary.
    pub fn may_be_primary(&self, node: NodeId) -> bool {
        matches!(self.timeline_state(node), TimelineState::Primary | TimelineState::Unknown)
            && !self.unchosen.contains(&node)
    }

    /// True if the node must serve no reads. An excluded or restored server stays unfit even while it does not answer.
    pub(crate) fn is_unfit(&self, node: NodeId) -> bool {
        self.unfit.contains(&node)
    }

    fn shared_lsn(&self, node: NodeId) -> Option<Lsn> {
        self.shared_lsns.get(&node).copied()
    }

    /// True for a former primary that has written nothing after the position at which it was replaced. It can
    /// restart as a standby of its successor without pg_rewind.
    pub(crate) fn can_rejoin(&self, node: NodeId) -> bool {
        self.rejoinable.contains(&node)
    }
}

/// Works out how each server's data relates to that of the recorded primary. Without a record, the servers
/// are compared with each other.
///
/// The result tells callers which node may take writes, which nodes must serve no reads, and how much of the
/// primary's WAL each candidate for a promotion has.
pub(crate) fn assess(nodes: &[CheckedNode], record: &Record, context: Context) -> Assessment {
    // The recorded primary is ignored if it no longer describes these servers: all of them belong to another
    // cluster now, or that server has since been promoted again, and all others are its standbys.
    let is_void = |primary: &RecordedPrimary| {
        is_cluster_replaced(nodes, record, primary)
            || (context.is_sole_promoter && record.is_overtaken(nodes))
    };
    let primary = record.primary.as_ref().filter(|primary| !is_void(primary));
    let assessor = Assessor { nodes, record, primary, context };
    let left_behind = nodes.iter().filter(|node| record.is_left_behind(node)).map(CheckedNode::id).collect();
    let mut assessment = Assessment { left_behind, ..Assessment::default() };
    for node in nodes {
        let Some((answer, branch)) = node.answer().and_then(|answer| Some((answer, answer.branch()?))) else {
            // The node has not told its timeline, so only the record can speak against it. What the record
            // knows must still apply, or a replaced primary would become usable just by missing one check.
            if assessor.is_rolled_back(node) {
                assessment.timeline_states.insert(node.id(), TimelineState::RolledBack);
            }
            if record.exclusion(node).is_some()
                || record.is_left_behind(node)
                || assessor.is_rolled_back(node)
            {
                assessment.unfit.push(node.id());
            }
            let is_other = primary.is_some_and(|primary| primary.address != node.address());

            // A silent node can still be guessed to be the primary, for example if it only refuses the login
            // of the check. That must not let it skip the proof that it would need if it answered. The
            // exception is a cluster in which all servers are running: there the sessions are left to find
            // the primary.
            let lacks_proof = assessor.needs_proof() || !assessor.is_proven(node);
            let is_unproven =
                assessor.is_disputed(node) || (lacks_proof && !nodes.iter().all(CheckedNode::is_running));
            if ((is_other && context.is_sole_promoter) || is_unproven) && node.is_silent() {
                assessment.unchosen.push(node.id());
            }
            continue;
        };

        // Classify the server by its system identifier and timeline history. A node that a failover or an
        // operator has just chosen skips these tests, because the record still describes its predecessor.
        let timeline_state = if !answer.in_recovery && context.accepted == Some(node.id()) {
            TimelineState::Primary
        } else if assessor.is_foreign(answer) {
            TimelineState::Foreign
        } else if answer.is_held() {
            TimelineState::Held
        } else if answer.in_recovery {
            assessor.classify_standby(node, answer, &branch)
        } else {
            match assessor.classify_primary(node, &branch) {
                TimelineState::Primary if !assessor.is_proven(node) || assessor.is_disputed(node) => {
                    TimelineState::Unproven
                }
                TimelineState::Ahead | TimelineState::Diverged if assessor.is_unexplained(node) => {
                    TimelineState::Unproven
                }
                timeline_state => timeline_state,
            }
        };

        // A restored snapshot has the same history as its original, so the tests above cannot see it. Only
        // its WAL position gives it away.
        let timeline_state = assessor.classify_restore(node, answer, timeline_state);
        if timeline_state == TimelineState::Primary && record.is_behind(node) {
            assessment.doubts.insert(node.id(), TimelineState::RolledBack);
        }

        // Find the position at which this server's history leaves the history of the recorded primary, or
        // `Lsn::MAX` if it never does. WAL beyond that position must not count in an election.
        let shared = match primary.map(|primary| primary.branch.shared_with(&branch)) {
            // After a restore, the position of the fork is unknown, so none of the WAL counts.
            _ if timeline_state.is_from_restore() => Some(0),
            // The history is equal, yet the server has diverged: it is a twin of the primary, and shares only
            // the WAL before this timeline. A twin that waits as a standby is the exception. It may just have
            // been rebuilt and have confirmed commits, so all its WAL counts.
            Some(Some(Lsn::MAX))
                if timeline_state.needs_rebuild() && !assessor.is_waiting_twin(node, answer) =>
            {
                branch.start()
            }
            Some(shared) => shared,
            None => Some(Lsn::MAX),
        };

        // A replaced primary can become a standby without pg_rewind only if the new primary descends from its
        // timeline, and its WAL ends exactly at the fork.
        let is_ancestor =
            primary.is_some_and(|it| branch.timeline < it.branch.timeline && it.branch.continues(&branch));

        // A twin of a former primary would pass that test with different WAL. So the record must know this
        // very server as the former primary, unless it is on timeline 1, which no promotion has created.
        let is_no_twin = branch.timeline == 1 || record.exclusion(node).is_some_and(|it| it.is_former);

        // If the WAL ends before the fork, the server was restored, because the replaced primary had all that
        // WAL.
        if timeline_state == TimelineState::Superseded
            && is_ancestor
            && is_no_twin
            && !record.is_restored(node)
            && answer.inserted.is_some_and(|end| Some(end) == shared)
        {
            assessment.rejoinable.push(node.id());
        }
        let shared_lsn = shared.zip(answer.wal_end()).map(|(shared, end)| shared.min(end));
        if let Some(shared_lsn) = shared_lsn
            && !matches!(timeline_state, TimelineState::Foreign | TimelineState::Held)
        {
            assessment.shared_lsns.insert(node.id(), shared_lsn);
        }
        assessment.timeline_states.insert(node.id(), timeline_state);
        if timeline_state != TimelineState::Primary && assessor.is_disputing(node) {
            assessment.disputing.push(node.id());
        }
        if record.is_pointed_at_former(answer) || timeline_state == TimelineState::Parted {
            assessment.stranded.push(node.id());
        }
        let is_rival = timeline_state == TimelineState::Ahead && !answer.in_recovery;
        if is_rival && assessor.may_have_been_used(node) {
            assessment.maybe_used.push(node.id());
        }

        // Finally, decide whether the node may serve reads. A later timeline is wrong only while another
        // primary is in use, or if it lacks recorded WAL. If scripts or other programs promote, a standby
        // gets the benefit of the doubt, because it may follow a new primary before the check has seen the
        // promotion.
        let is_astray = is_rival || (timeline_state == TimelineState::Ahead && context.is_sole_promoter);
        if timeline_state.needs_rebuild()
            || matches!(timeline_state, TimelineState::Unproven | TimelineState::RolledBack)
            || (is_astray && (context.current.is_some() || assessor.contradicts(&branch)))
        {
            assessment.unfit.push(node.id());
        }
    }
    if context.defers_to_site {
        assessor.defer_to_site(&mut assessment);
    }
    assessment
}

/// True if the nodes belong to another cluster than the recorded one, for example after `pg_upgrade`. A
/// silent node that the record knows may still have the old cluster, so it keeps the record valid.
fn is_cluster_replaced(nodes: &[CheckedNode], record: &Record, primary: &RecordedPrimary) -> bool {
    let was_member =
        |node: &CheckedNode| node.address() == primary.address || record.names.contains_key(&node.address());
    nodes
        .iter()
        .all(|node| node.answer().map_or(!was_member(node), |it| differ(it.system_id, primary.system_id)))
}

/// True if both system identifiers are known and not equal.
fn differ(one: Option<u64>, other: Option<u64>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one != other)
}

/// The input of [`assess`], with the tests that classify one server.
struct Assessor<'a> {
    nodes: &'a [CheckedNode],
    record: &'a Record,
    /// The recorded primary, unless the record is empty or no longer describes these servers.
    primary: Option<&'a RecordedPrimary>,
    context: Context<'a>,
}

impl Assessor<'_> {
    fn standbys(&self) -> impl Iterator<Item = (&CheckedNode, &Answer)> {
        self.nodes.iter().filter_map(|node| Some((node, node.answer().filter(|answer| answer.in_recovery)?)))
    }

    /// True if the server has another system identifier than the recorded primary. Without a record, it must
    /// differ from all standbys, and at least one standby must answer.
    fn is_foreign(&self, answer: &Answer) -> bool {
        if let Some(primary) = self.primary {
            return differ(answer.system_id, primary.system_id);
        }
        let mut standbys = self.standbys().peekable();
        standbys.peek().is_some() && standbys.all(|(_, standby)| differ(answer.system_id, standby.system_id))
    }

    /// True if some standby streams from this node. A cascading standby that has merely followed a drill does
    /// not count, because nobody has decided to point it there.
    fn is_followed(&self, node: &CheckedNode) -> bool {
        self.standbys().any(|(standby, _)| {
            follows(standby, node, self.nodes) == Some(true)
                && !self.record.drill_followers.contains(&standby.address())
        })
    }

    /// True if a server with this timeline history lacks WAL of the recorded primary: the checks saw the primary beyond
    /// the position at which the branch forks off.
    fn contradicts(&self, branch: &Branch) -> bool {
        self.primary.is_some_and(|it| it.branch.shared_with(branch).is_some_and(|end| end < it.position()))
    }

    /// True if this server runs as a primary beside the recorded one, after a promotion to the same timeline
    /// number. The record excludes such a twin only in the second round after a failover, so this test covers
    /// the first round.
    fn is_running_twin(&self, node: &CheckedNode) -> bool {
        let Some(recorded) = self.record.primary_node(self.nodes) else { return false };
        self.context.is_sole_promoter
            && recorded.id() != node.id()
            && recorded.claims_primary()
            && node.claims_primary()
            && node.timeline() > Some(1)
            && node.timeline() == recorded.timeline()
    }

    /// True if this server ran as a twin of the primary, and is now a standby that shows no sign of a
    /// rebuild. `rejoin` starts a server like that while it waits. Its history equals that of the primary, so
    /// only the record tells that its WAL differs.
    fn is_waiting_twin(&self, node: &CheckedNode, answer: &Answer) -> bool {
        let Some(primary) = self.primary else { return false };
        let Some(excluded) = self.record.exclusion(node) else { return false };
        // A rebuild removes the fence, and lets the server stream.
        let is_unchanged =
            answer.fence() == Some(Fence::Writes) || (!node.is_receiving() && !self.record.may_be_outdated());
        self.context.is_sole_promoter
            && answer.in_recovery
            && !excluded.is_former
            && excluded.timeline == primary.branch.timeline
            && is_unchanged
    }

    /// True if this timeline history is known to come from an accidental promotion or a drill, and not from a failover,
    /// even though the record may be outdated: the checks saw the primary write on after the fork, and every node is
    /// either on a known timeline or excluded already.
    fn is_lone_watched_fork(&self, branch: &Branch) -> bool {
        let recorded = self.primary.map(|it| it.branch.timeline);
        let is_explained = |node: &CheckedNode| {
            node.timeline().is_some()
                && (node.timeline() <= recorded || self.record.exclusion(node).is_some())
        };
        !self.needs_proof() && self.contradicts(branch) && self.nodes.iter().all(is_explained)
    }

    /// Returns the state of a server that is in recovery: whether it follows the recorded primary's history,
    /// is ahead of it, or has diverged.
    fn classify_standby(&self, node: &CheckedNode, answer: &Answer, branch: &Branch) -> TimelineState {
        let Some(primary) = self.primary else { return TimelineState::Standby };
        let recorded = &primary.branch;

        // A standby that streams from a twin of the primary has the right timeline and history, but the wrong
        // WAL. Only its `primary_conninfo` reveals that.
        let source = self.nodes.iter().find(|node| answer.is_pointed_at(&node.backend));
        let excluded = source.and_then(|source| self.record.exclusion(source));
        let is_twin = excluded
            .is_some_and(|it| it.timeline == branch.timeline && it.timeline >= recorded.timeline)
            || (branch.timeline == recorded.timeline && source.is_some_and(|it| self.is_running_twin(it)));

        // This server was seen running as a second primary, and `rejoin` has since started it as a standby
        // without a source. Its later timeline is therefore explained. If it counted as `Ahead`, it would
        // look like the trace of an unknown failover, and would block elections.
        let is_known_rival = self.context.is_sole_promoter
            && branch.timeline > recorded.timeline
            && self.record.exclusion(node).is_some()
            && !node.is_receiving()
            && (!self.record.may_be_outdated() || self.is_lone_watched_fork(branch))
            && !self.is_unwatched(node, branch.timeline);

        // A standby on an earlier timeline can follow the primary only if it has not gone past the fork. We
        // compare the replayed position, because the received one may include an incomplete WAL record beyond
        // the fork, which does no harm.
        let is_past_fork =
            || recorded.shared_with(branch).zip(answer.lsn).is_some_and(|(end, lsn)| lsn > end);
        if is_twin || is_known_rival || self.is_waiting_twin(node, answer) {
            TimelineState::Diverged
        } else if branch.timeline > recorded.timeline && branch.continues(recorded) {
            TimelineState::Ahead
        } else if recorded.continues(branch) && !is_past_fork() {
            TimelineState::Standby
        } else {
            TimelineState::Diverged
        }
    }

    /// Returns the state of a server that is not in recovery: whether it is the rightful primary, has been
    /// replaced, or comes from a promotion that the record lacks. [`assess`] may still demand a proof
    /// afterwards.
    fn classify_primary(&self, node: &CheckedNode, branch: &Branch) -> TimelineState {
        let unless_succeeded = || {
            if self.is_succeeded(node, branch) { TimelineState::Superseded } else { TimelineState::Primary }
        };

        // If the recorded primary is ignored as obsolete, so are the exclusions that were recorded with it.
        let excluded = if self.primary.is_some() || self.record.primary.is_none() {
            self.record.exclusion(node)
        } else {
            None
        };

        // Without a recorded primary, only an exclusion or another server's later timeline can show that this
        // server was replaced.
        let Some(primary) = self.primary else {
            return if excluded.is_some() { TimelineState::Superseded } else { unless_succeeded() };
        };
        let is_later = branch.timeline > primary.branch.timeline;

        // Another server may have taken over without a promotion, so on the same timeline. If that server is
        // now a standby of this one, an operator has undone the takeover, and the exclusion no longer
        // applies.
        let is_reinstated = branch.timeline == primary.branch.timeline
            && self.record.primary_node(self.nodes).is_some_and(|recorded| {
                !recorded.claims_primary() && follows(recorded, node, self.nodes) == Some(true)
            });
        let is_outdated = excluded.is_some() || !branch.continues(&primary.branch);
        if is_outdated && self.feeds_all_others(node, branch) {
            // This case comes first, because it overrides an exclusion: an operator has rebuilt the cluster
            // from this server.
            TimelineState::Primary
        } else if excluded.is_some_and(|it| it.is_former || !is_later) && !is_reinstated {
            // The record says that this server was replaced, or ran as a second primary without a later
            // timeline. That holds even while its successor does not answer.
            TimelineState::Superseded
        } else if !branch.continues(&primary.branch) && is_later {
            // It was promoted from a history that the recorded primary does not have.
            TimelineState::Diverged
        } else if !branch.continues(&primary.branch) {
            // It is on an earlier timeline, or has the same timeline number with another history.
            TimelineState::Superseded
        } else if is_later {
            self.classify_promoted(node, branch, excluded.is_some())
        } else if self.record.primary_node(self.nodes).is_some_and(|recorded| recorded.id() != node.id()) {
            // The timeline is the recorded one, but the node is not: another server may have taken over the
            // disk, or the address has changed. That is believable only if it has all recorded WAL, and
            // somebody other than pgbalancer is allowed to change the primary.
            let is_behind =
                node.answer().and_then(Answer::wal_end).is_some_and(|end| end < primary.position());
            if self.context.is_sole_promoter || is_behind {
                TimelineState::Superseded
            } else {
                unless_succeeded()
            }
        } else {
            unless_succeeded()
        }
    }

    /// True if all other nodes, including the recorded primary, are standbys that stream this server's
    /// timeline from it. An operator has then rebuilt them, so no node has a commit that this server lacks.
    fn feeds_all_others(&self, node: &CheckedNode, branch: &Branch) -> bool {
        let is_fed = |other: &CheckedNode| {
            other.answer().is_some_and(|it| it.in_recovery && it.timeline == Some(branch.timeline))
                && other.is_receiving()
                && follows(other, node, self.nodes) == Some(true)
        };

        // After a restore to the recorded timeline, streaming proves nothing: a standby reports that it
        // streams even if it cannot replay the WAL (see `rollback`).
        let may_only_try = self.record.is_restored(node)
            && self.primary.is_some_and(|it| it.branch.timeline == branch.timeline);
        self.nodes.len() > 1
            && !may_only_try
            && self.record.primary_node(self.nodes).is_some()
            && self.nodes.iter().all(|other| other.id() == node.id() || is_fed(other))
    }

    /// Returns the state of a primary whose timeline descends from the recorded one. It was promoted after
    /// the last record, either on purpose or by accident.
    fn classify_promoted(&self, node: &CheckedNode, branch: &Branch, is_excluded: bool) -> TimelineState {
        let recorded = self.record.primary_node(self.nodes).filter(|recorded| recorded.id() != node.id());
        let running = recorded.filter(|recorded| recorded.claims_primary());

        // If only pgbalancer promotes, a promotion that the record lacks is an accident or an interrupted
        // failover. So it is not simply accepted.
        if self.context.is_sole_promoter {
            let is_follower = |old: &CheckedNode| follows(old, node, self.nodes) == Some(true);
            return if is_excluded {
                TimelineState::Diverged
            } else if recorded.is_some_and(is_follower) {
                // Only the old primary counts as a follower: a cascading standby also follows an accidental
                // promotion.
                TimelineState::Primary
            } else {
                // The election applies the same loss limits to this server as to a standby.
                TimelineState::Ahead
            };
        }

        // Otherwise scripts or other programs are expected to promote, and we normally accept the result. We
        // refuse it after a drill. We also refuse if the server is excluded or the old primary is still in
        // use and has written past the fork, unless the promotion is recent or a standby follows it.
        let is_intended = self.context.promoted.contains(&node.id()) || self.is_followed(node);
        let is_doubtful =
            is_excluded || (running.is_some_and(CheckedNode::is_usable) && self.contradicts(branch));
        if (is_doubtful && !is_intended) || self.context.drills.contains(&node.id()) {
            TimelineState::Diverged
        } else {
            TimelineState::Primary
        }
    }

    /// True if another server shows, by its later timeline, that a failover has replaced this primary while
    /// it was not in use. This catches an old primary that restarts when the record cannot tell.
    fn is_succeeded(&self, node: &CheckedNode, own: &Branch) -> bool {
        let system_id = node.answer().and_then(|answer| answer.system_id);
        let is_evidence = |other: &CheckedNode| {
            let Some((answer, branch)) = other.answer().and_then(|it| Some((it, it.branch()?))) else {
                return false;
            };
            if branch.timeline <= own.timeline || differ(answer.system_id, system_id) {
                return false;
            }
            if answer.in_recovery {
                self.classify_standby(other, answer, &branch) != TimelineState::Diverged
            } else if self.context.is_sole_promoter && self.primary.is_some() {
                // The record names each primary before its use, so this promotion was an accident or was given up.
                false
            } else {
                // The other server may have been promoted by accident, so it counts only if nothing speaks
                // against it.
                self.record.exclusion(other).is_none()
                    && self.primary.is_none_or(|primary| branch.continues(&primary.branch))
                    && !self.contradicts(&branch)
                    && !self.is_followed(node)
            }
        };

        // A primary that is in use is not given up on such evidence here. With a reliable record, `dispute`
        // handles the evidence instead.
        let has_record = self.context.is_sole_promoter && !self.needs_proof();
        self.context.current != Some(node.id()) && !has_record && self.nodes.iter().any(is_evidence)
    }
}
