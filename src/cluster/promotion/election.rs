//! Chooses the server that replaces a lost primary, or refuses because acknowledged commits would be lost.
//!
//! Start at [`Election::decide`]. `choose` goes through the steps, `rank` orders the candidates, and
//! `find_refusal_reason` checks what the best one would lose. The page of the parent module has an example. The
//! election changes no server; `server_control::replace` does that.
//!
//! A lost primary cannot be queried, so we rely on the *record*: what the periodic replication check has saved about
//! its timeline, WAL position and synchronous standbys. The `Assessment` compares each server with that record. A
//! server's *shared LSN* is the position up to which it has the WAL of the recorded primary. A standby is *covered* if
//! it receives no more WAL, and has none of that primary's WAL that the successor lacks.

use std::cmp::Reverse;
use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::advice::UPGRADED;
use super::proof::may_be_past_fork;
use super::quorum::Quorum;
use super::record::{Record, RecordedPrimary};
use super::{Assessment, Context, ForkSides, assess};
use crate::probe::{Answer, CheckedNode, Reply, StartupWait};
use base::types::NodeId;
use state::config::Config;
use state::position::Lsn;
use state::shm::TimelineState;

/// The unit in which the replay backlog of candidates is compared. A promotion replays this much WAL in a
/// moment, so smaller differences do not matter.
const REPLAY_STEP: u64 = 16 << 20;

/// Parameters of a failover by SQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// `failover_max_loss_bytes`.
    pub max_loss_bytes: u64,
    /// `failover_max_loss_time`.
    pub max_loss_time: Duration,
    /// Only pgbalancer promotes servers, and every promotion ends up in this record. There is no `failover_command` and
    /// no cluster manager. If several instances run with the watchdog, they share the record through etcd or
    /// Kubernetes.
    pub is_sole_promoter: bool,
    /// The operator has declared that no spare instance and no person promotes (`only_instance`).
    pub is_only_instance: bool,
    /// The standbys are re-pointed by SQL, and not by `follow_primary_command`.
    pub repoints: bool,
}

impl Policy {
    /// Takes the parameters from the configuration.
    pub fn configured(config: &Config) -> Policy {
        let by_sql = config.failover_by_sql && !config.has_external_manager();
        Policy {
            max_loss_bytes: config.failover_max_loss_bytes.unsigned_abs(),
            max_loss_time: config.failover_max_loss_time,
            is_sole_promoter: by_sql
                && config.failover_command.is_empty()
                && (!config.use_watchdog || config.has_member_store()),
            is_only_instance: config.is_only_instance(),
            repoints: config.follow_primary_command.is_empty(),
        }
    }

    /// True if an asynchronous loss is within both limits. An unknown duration counts as too long.
    fn allows(&self, loss: Loss) -> bool {
        loss.bytes <= self.max_loss_bytes
            && loss.seconds.is_some_and(|time| time <= self.max_loss_time.as_secs())
    }
}

/// WAL of the primary that a server lacks, as of the last observation of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    pub bytes: u64,
    /// Time in which the primary wrote it; `None` if it began before the first observation.
    pub seconds: Option<u64>,
}

impl Loss {
    pub(super) const NONE: Loss = Loss { bytes: 0, seconds: Some(0) };
}

impl Display for Loss {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.seconds {
            Some(seconds) => write!(f, "{} bytes of WAL, written in {seconds} s", self.bytes),
            None => write!(f, "{} bytes of WAL, written in an unknown time", self.bytes),
        }
    }
}

/// Why no server is promoted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalReason {
    /// No standby with the data of the primary answers, except those that an operator has detached or given priority 0.
    NoCandidate,
    /// There is no record of the primary.
    NeverObserved,
    /// The primary may have run for too long after its last observation.
    Unwatched,
    /// This node runs as a primary, but neither the record nor the other servers show that it is the right one.
    Unproven(NodeId),
    /// The WAL of these nodes has diverged while no check was watching, so either one may have been the primary in use.
    Forked(ForkSides),
    /// This primary has returned with older data. That may be an accident, or what an operator wants.
    RolledBack(NodeId),
    /// This primary was upgraded, so its standbys have the old version.
    Upgraded(NodeId),
    /// The server of the primary runs, but refuses the login.
    PrimaryRuns(NodeId),
    /// The server of the primary is being started.
    PrimaryStarts,
    /// This successor would lack synchronous standbys. Its promotion would only keep the old primary from returning.
    CannotCommit(NodeId),
    /// This standby can still open a new connection to the primary, so the primary is alive, and only we may be cut
    /// off.
    PrimaryReachable(NodeId),
    /// This standby may still be connected to the primary.
    StillStreaming(NodeId),
    /// No standby has tried to connect to the primary: like this one, all have WAL to replay first.
    StillReplaying(NodeId),
    /// No standby was seen to try a connection to the primary, for example because its `restore_command` hangs.
    Untested(NodeId),
    /// This standby has the WAL of a later primary.
    LaterTimeline(NodeId),
    /// Synchronous replication: these nodes, and this number of other standbys, may be the only ones with a commit.
    NoQuorum { nodes: Vec<NodeId>, others: usize },
    /// Synchronous replication: the candidate has not reached the position since which the recorded list of
    /// standbys applies, so it may lack commits that other standbys confirmed earlier.
    BehindQuorum,
    /// Asynchronous replication: the loss exceeds a limit.
    LossLimit,
    /// The server has refused its promotion, or has stopped, for this reason.
    PromotionFailed(String),
    /// Another instance could promote another standby, or write to the old primary.
    OtherInstance,
    /// This node has more WAL than the one that an operator has named.
    BetterCandidate(NodeId),
}

impl RefusalReason {
    /// True if this reason is normal right after a primary has failed: its server is still shutting down or
    /// starting, or the standbys are still reading its last messages. To avoid a false alarm, such a refusal
    /// is reported only if the next attempt fails, too.
    pub(crate) fn may_pass_soon(&self) -> bool {
        use RefusalReason::{
            PrimaryReachable, PrimaryRuns, PrimaryStarts, StillReplaying, StillStreaming, Untested,
        };
        matches!(
            self,
            PrimaryRuns(_)
                | PrimaryStarts
                | PrimaryReachable(_)
                | StillStreaming(_)
                | StillReplaying(_)
                | Untested(_)
        )
    }
}

impl Display for RefusalReason {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            RefusalReason::NoCandidate => {
                f.write_str("no attached standby with the data of the primary answers and may be promoted")
            }
            RefusalReason::NeverObserved => f.write_str("the primary was never observed, so the loss is unknown"),
            RefusalReason::Unwatched => {
                f.write_str("the primary was not watched for too long, so the loss is unknown")
            }
            RefusalReason::Unproven(node) => write!(f, "node {node} {}", TimelineState::Unproven.describe()),
            RefusalReason::Forked(sides) => write!(
                f,
                "the servers have parted unwatched: {sides}; keep them until you have compared their data, then choose one \
                 with: {}", Refusal::command("ID")
            ),
            RefusalReason::RolledBack(node) => write!(f, "node {node} {}", TimelineState::RolledBack.describe()),
            RefusalReason::Upgraded(node) => write!(f, "node {node} {UPGRADED}"),
            RefusalReason::PrimaryRuns(node) => {
                write!(f, "the server of node {node} is running, but refuses the login")
            }
            RefusalReason::PrimaryStarts => f.write_str("the server of the primary is starting; a promotion is possible in a few seconds if that start fails"),
            RefusalReason::CannotCommit(node) => write!(
                f,
                "node {node} could not commit, since too few synchronous standbys are left; to go on without them, run there: \
                 psql -c \"ALTER SYSTEM SET synchronous_standby_names = ''\" -c \"SELECT pg_reload_conf()\""
            ),
            RefusalReason::PrimaryReachable(node) => write!(f, "node {node} still reaches the primary"),
            RefusalReason::StillStreaming(node) => write!(f, "could not stop the WAL receiver of node {node}"),
            RefusalReason::StillReplaying(node) => {
                write!(f, "node {node} must replay its WAL before it can test the primary")
            }
            RefusalReason::Untested(node) => write!(f, "node {node} has not tried to connect to the primary"),
            RefusalReason::LaterTimeline(node) => {
                write!(f, "node {node} has WAL of a later primary, which does not answer")
            }
            RefusalReason::NoQuorum { nodes, others } => {
                let nodes = nodes.iter().map(|node| format!("node {node}"));
                let others = (*others > 0).then(|| "a standby that is no node".to_owned());
                let all: Vec<String> = nodes.chain(others).collect();
                write!(f, "synchronous commits may exist only on {}", all.join(" or "))
            }
            RefusalReason::BehindQuorum => {
                f.write_str("the best standby has not caught up with the synchronous commits")
            }
            RefusalReason::LossLimit => {
                f.write_str("the loss exceeds failover_max_loss_bytes or failover_max_loss_time")
            }
            RefusalReason::OtherInstance => {
                f.write_str("another instance uses the same servers, and use_watchdog is off")
            }
            RefusalReason::BetterCandidate(node) => {
                write!(f, "node {node} may have commits that the named node lacks: promote node {node}")
            }
            RefusalReason::PromotionFailed(why) => f.write_str(why),
        }
    }
}

/// The decision to promote no server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    #[serde(rename = "obstacle")]
    pub reason: RefusalReason,
    /// The best server, which an operator can promote nevertheless.
    pub candidate: Option<NodeId>,
    /// The WAL that the candidate lacks, if known.
    pub loss: Option<Loss>,
}

impl From<RefusalReason> for Refusal {
    fn from(reason: RefusalReason) -> Refusal {
        Refusal { reason, candidate: None, loss: None }
    }
}

impl Refusal {
    /// Returns the reason and the estimated loss as text.
    pub fn explain(&self) -> String {
        let reason = &self.reason;
        match self.candidate.zip(self.loss) {
            Some((node, loss)) => {
                format!("{reason}; at the last observation of the primary, node {node} lacks {loss}")
            }
            None => reason.to_string(),
        }
    }

    /// Returns the command that accepts the loss.
    pub fn command(node: impl Display) -> String {
        format!("{} nodes promote {node} --accept-loss", base::net::inbox::bctl_command())
    }
}

impl Display for Refusal {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.explain())?;
        let Some(node) = self.candidate else { return Ok(()) };
        write!(f, "; to accept the loss, run: {}", Refusal::command(node))
    }
}

/// The result of an [`Election`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Successor {
    /// The node is the rightful primary already.
    Running(NodeId),
    /// The node replaces the primary. It may have been promoted already.
    Elected { node: NodeId, loss: Loss },
}

/// The input for choosing a new primary: the latest answers of all servers, the record, and the operator's
/// wishes.
#[derive(Debug, Clone, Copy)]
pub struct Election<'a> {
    pub nodes: &'a [CheckedNode],
    pub record: &'a Record,
    pub policy: Policy,
    /// Nodes that an operator has detached. They win only with more WAL than all others.
    pub detached: &'a [NodeId],
    /// The node that an operator has named. It wins among candidates with equal WAL, and may be promoted
    /// despite priority 0.
    pub preferred: Option<NodeId>,
    /// Nodes whose promotion has failed in this failover. They are no candidates, and their answers are from
    /// before that attempt.
    pub abandoned: &'a [NodeId],
    /// True for the real election, in which only the positions of standbys with a stopped WAL receiver count.
    /// False for a forecast, which assumes that the receivers can be stopped where they are.
    pub is_final: bool,
}

impl Election<'_> {
    /// Returns the node that is the primary already, or the one that should be promoted.
    ///
    /// # Errors
    /// The best candidate could lack a synchronous commit, or more asynchronous commits than the policy
    /// allows. Or the servers leave it open which of them has the latest data.
    pub fn decide(&self) -> Result<Successor, Refusal> {
        self.decide_with(&self.assess())
    }

    fn decide_with(&self, assessment: &Assessment) -> Result<Successor, Refusal> {
        // If a person has restored or upgraded the old primary, a failover would overrule that person's
        // intent.
        if let Some(refusal) = self.refuse_changed_primary(assessment) {
            return Err(refusal);
        }

        // A server may have been promoted while no check was watching, and another instance may have sent
        // writes to it. Electing any other node would lose those commits, so `choose` considers only that
        // server.
        //
        // If `choose` refuses and another server has competing WAL, the refusal names both sides and
        // recommends neither. `compare_all` then gets a chance to settle a refusal about timelines from the
        // WAL itself.
        let used = self.nodes.iter().find(|node| assessment.maybe_used.contains(&node.id()));
        let mut decision = self.choose(assessment, used).or_else(|refusal| {
            let refusal = match used.map(|it| self.refuse_unproven(it, assessment)) {
                Some(forked @ Refusal { reason: RefusalReason::Forked(_), .. }) => forked,
                _ => refusal,
            };
            self.compare_all(refusal, assessment)
        });

        // A fork is described by two servers. List any further running primaries, so that the operator does
        // not rebuild one without knowing that it may have commits of its own.
        if let Err(Refusal { reason: RefusalReason::Forked(sides), .. }) = &mut decision {
            for node in self.nodes {
                if node.claims_primary() && assessment.timeline_state(node.id()) != TimelineState::Foreign {
                    sides.add_primary(node.id());
                }
            }
        }
        decision
    }

    /// Refuses the failover if the old primary has come back upgraded, or with older data. Only a person
    /// knows whether that was intended, and so whether the primary or its standbys have the right data.
    fn refuse_changed_primary(&self, assessment: &Assessment) -> Option<Refusal> {
        let old = self.record.primary_node(self.nodes)?;
        let timeline_state = |node: &CheckedNode| assessment.timeline_state(node.id());

        // A rightful primary is running, so there is nothing to refuse.
        if self.nodes.iter().any(|node| timeline_state(node) == TimelineState::Primary) {
            return None;
        }

        if self.record.is_upgraded(old) {
            return Some(Refusal {
                reason: RefusalReason::Upgraded(old.id()),
                candidate: Some(old.id()),
                loss: None,
            });
        }

        // If others may promote, too, we rely only on a restore that the replication check has already
        // recorded.
        if !self.policy.is_sole_promoter && !self.record.has_rollback() {
            return None;
        }
        self.record.find_rolled_back(self.nodes)?;

        // Recommend the best standby, because it still has the commits that the restored primary has lost. If
        // there is none, the restored primary is the only choice.
        let best = self
            .nodes
            .iter()
            .filter(|node| matches!(timeline_state(node), TimelineState::Standby | TimelineState::Ahead))
            .max_by_key(|node| self.rank(node, assessment))
            .map(CheckedNode::id);
        let shared_lsn = best.and_then(|id| assessment.shared_lsn(id));
        let loss = self
            .record
            .primary
            .as_ref()
            .zip(shared_lsn)
            .map(|(primary, shared_lsn)| primary.loss(shared_lsn));
        Some(Refusal {
            reason: RefusalReason::RolledBack(old.id()),
            candidate: best.or(Some(old.id())),
            loss,
        })
    }

    /// Like [`Election::decide`], but also checks that the successor could commit after its promotion.
    ///
    /// A successor without enough synchronous standbys would block all commits, and its promotion would keep
    /// the old primary from coming back. It is better to wait for the old primary, unless an operator has
    /// named a node.
    ///
    /// # Errors
    /// As for [`Election::decide`], and [`RefusalReason::CannotCommit`].
    pub fn decide_failover(&self) -> Result<Successor, Refusal> {
        let assessment = self.assess();
        let successor = self.decide_with(&assessment)?;
        let Successor::Elected { node, .. } = successor else { return Ok(successor) };

        // Waiting helps only while the old primary is silent. If it answers and has lost the election, it
        // will not become the primary by waiting.
        let may_return = self.record.primary_node(self.nodes).is_some_and(|old| old.answer().is_none());
        let is_stuck =
            |it: &CheckedNode| it.id() == node && !it.claims_primary() && !self.could_commit(it, &assessment);
        if may_return && self.preferred.is_none() && self.nodes.iter().any(is_stuck) {
            return Err(RefusalReason::CannotCommit(node).into());
        }
        Ok(successor)
    }

    /// True if this node could commit as the primary: it needs no synchronous standbys, or enough of those in
    /// its own `synchronous_standby_names` answer and would follow it.
    fn could_commit(&self, node: &CheckedNode, assessment: &Assessment) -> bool {
        let waiting = node.answer().filter(|it| !it.commits_locally);
        let Some(quorum) = waiting.and_then(|it| Quorum::parse(&it.synchronous_standby_names)) else {
            return true;
        };
        let quorum = quorum.original();

        // `rejoin` lets a former primary wait as a standby that streams from nowhere, and rewinds it after the
        // promotion, so it will follow. A *held* server is one that `rejoin` leaves for a person to decide about.
        let awaits_rewind = |it: &Answer| it.in_recovery && it.has_no_source() && !it.is_held();
        let would_confirm = |other: &&CheckedNode| {
            let id = other.id();
            // A node that an operator has detached is not re-pointed, so it counts only if it points at `node` already.
            let gets_source = !self.detached.contains(&id)
                || other.answer().is_some_and(|it| it.in_recovery && it.is_pointed_at(&node.backend));
            let can_follow =
                assessment.timeline_state(id) == TimelineState::Standby || assessment.can_rejoin(id);
            let would_follow = gets_source && (can_follow || other.answer().is_some_and(awaits_rewind));
            would_follow
                && id != node.id()
                && !self.abandoned.contains(&id)
                && quorum.includes(self.record.streaming_name(&other.backend))
        };
        self.nodes.iter().filter(would_confirm).count() >= quorum.size
    }

    /// Picks the best candidate, and checks that promoting it is safe. `used` is a promoted server that
    /// another instance may have written to; if there is one, no other server may win.
    fn choose(&self, assessment: &Assessment, used: Option<&CheckedNode>) -> Result<Successor, Refusal> {
        let nodes_with = |timeline_state| {
            self.nodes.iter().filter(move |node| assessment.timeline_state(node.id()) == timeline_state)
        };

        // First look for servers that are, or may be, the primary already, because a promotion beside them
        // would cause a split brain. A rightful primary ends the election. An unproven one, or the trace of a
        // failover that the record lacks, leads to a refusal.
        if let Some(node) =
            nodes_with(TimelineState::Primary).max_by_key(|node| (node.timeline(), Reverse(node.id())))
        {
            return Ok(Successor::Running(node.id()));
        }
        if let Some(node) = nodes_with(TimelineState::Unproven).max_by_key(|node| node.timeline()) {
            return Err(self.refuse_unproven(node, assessment));
        }
        if let Some(node) = self.record.find_dispute(self.nodes) {
            let old = self.record.primary_node(self.nodes).filter(|old| old.answer().is_some());
            let reason = old.map_or(RefusalReason::LaterTimeline(node.id()), |old| {
                RefusalReason::Forked(ForkSides::of(old, node))
            });
            return Err(Refusal { reason, candidate: None, loss: None });
        }

        // Collect the candidates. A server that is promoted already competes with the standbys, because an
        // interrupted failover may have promoted it. If several servers may have been used, none remains.
        let promoted = nodes_with(TimelineState::Ahead).filter(|node| node.claims_primary());
        let mut candidates: Vec<&CheckedNode> = nodes_with(TimelineState::Standby)
            .chain(promoted)
            .filter(|node| self.may_promote(node))
            .collect();
        let has_candidates = !candidates.is_empty();
        candidates.retain(|node| {
            used.is_none_or(|used| node.id() == used.id() && assessment.maybe_used.len() == 1)
        });
        let best = candidates.iter().max_by_key(|node| self.rank(node, assessment)).map(|node| node.id());

        let branch = |node: &CheckedNode| node.answer().and_then(Answer::branch);
        let has_primary = |standby: &CheckedNode| {
            candidates.iter().any(|node| node.claims_primary() && branch(node) == branch(standby))
        };

        // A standby on a later timeline shows that some server was promoted. If that server is no candidate,
        // for example because it is down, it may have commits that all candidates lack. So we refuse, unless
        // `may_pass_over` can show that nobody has used that timeline.
        let is_orphan = |node: &&CheckedNode| {
            !node.claims_primary()
                && !has_primary(node)
                && !best.is_some_and(|best| self.may_pass_over(node.id(), best, assessment))
        };
        if let Some(node) = nodes_with(TimelineState::Ahead).find(is_orphan).map(CheckedNode::id) {
            return Err(Refusal {
                reason: RefusalReason::LaterTimeline(node),
                candidate: Some(node),
                loss: None,
            });
        }

        let refuse = |reason, loss| Err(Refusal { reason, candidate: best, loss });
        let Some(node) = best else {
            return match used {
                // Only this server keeps the others from their promotion.
                Some(used) if has_candidates => refuse(RefusalReason::Unproven(used.id()), None),
                _ => refuse(RefusalReason::NoCandidate, None),
            };
        };
        // A detached node can win by having the most WAL, but only if some candidate is not detached.
        if candidates.iter().all(|node| self.detached.contains(&node.id())) {
            return refuse(RefusalReason::NoCandidate, None);
        }

        // Before the real election, the preferred standby fetches missing WAL from the most advanced one. A
        // forecast assumes that this succeeds, so it judges `node` by the WAL of `source`. Without a record,
        // there is nothing to compare that WAL with, and the loss is unknown.
        let catch_up = if self.is_final { None } else { self.find_catch_up() };
        let (node, source) = catch_up.unwrap_or((node, node));
        let Some((primary, shared_lsn)) = self.record.primary.as_ref().zip(assessment.shared_lsn(source))
        else {
            return refuse(RefusalReason::NeverObserved, None);
        };

        // Work out what the promotion would lose. It is refused if that is too much, or if the record is too
        // old to tell. A refusal names the node that the operator could promote with `--accept-loss`, which
        // should be the one that loses least.
        let loss = if self.has_all_wal(primary, shared_lsn, assessment) {
            Loss::NONE
        } else {
            primary.loss(shared_lsn)
        };
        let expiry =
            || self.find_expiry(primary, shared_lsn, |node| self.is_covered(node, shared_lsn, assessment));
        match self.find_refusal_reason(primary, (shared_lsn, loss), assessment).or_else(expiry) {
            Some(RefusalReason::Unwatched) => refuse(RefusalReason::Unwatched, None),
            Some(RefusalReason::NoQuorum { .. } | RefusalReason::BehindQuorum | RefusalReason::LossLimit)
                if let Some((shared_lsn, standby)) = self.find_standby_past(node, assessment) =>
            {
                let loss = Some(primary.loss(shared_lsn));
                Err(Refusal { reason: RefusalReason::NoCandidate, candidate: Some(standby), loss })
            }
            Some(reason) => refuse(reason, Some(loss)),
            None => {
                debug_assert!(
                    !self.is_final
                        || candidates.iter().all(|it| assessment.shared_lsn(it.id()) <= Some(shared_lsn)),
                    "no candidate has more WAL than the successor"
                );
                debug_assert!(
                    Quorum::parse(&primary.synchronous.standby_names).is_some() || self.policy.allows(loss),
                    "asynchronous loss is limited"
                );
                debug_assert!(
                    !assessment.timeline_state(node).needs_rebuild(),
                    "a replaced or diverged server is never elected"
                );
                Ok(Successor::Elected { node, loss })
            }
        }
    }

    /// If `node` was promoted by accident and a standby has WAL beyond its fork, returns the position and ID
    /// of the most advanced such standby.
    ///
    /// A promoted server cannot fetch the missing WAL any more. So the refusal should recommend the standby,
    /// even though it was no candidate because of its priority 0.
    fn find_standby_past(&self, node: NodeId, assessment: &Assessment) -> Option<(Lsn, NodeId)> {
        if assessment.timeline_state(node) != TimelineState::Ahead || !assessment.maybe_used.is_empty() {
            return None;
        }
        let fork = assessment.shared_lsn(node)?;
        self.nodes
            .iter()
            .map(CheckedNode::id)
            .filter(|id| {
                assessment.timeline_state(*id) == TimelineState::Standby && !self.abandoned.contains(id)
            })
            .filter_map(|id| Some((assessment.shared_lsn(id)?, id)))
            .filter(|(shared_lsn, _)| *shared_lsn > fork)
            .max()
    }

    /// Returns the refusal for a server that runs as a primary, but may have been replaced in a failover that
    /// we have not seen. It is *unproven*: neither the [`Record`] (what the replication check has stored about
    /// the last primary) nor the answers of the other servers rule that out (`proof.rs`).
    ///
    /// If no other server can have commits that it lacks, the refusal recommends it. Otherwise the refusal
    /// describes both sides and recommends neither, because the wrong advice would destroy data.
    fn refuse_unproven(&self, node: &CheckedNode, assessment: &Assessment) -> Refusal {
        // Look for a server that may have commits of its own: another primary, or one with a later timeline or
        // with WAL past the point where the timelines part. A `Foreign` server has another system identifier,
        // so its data does not count.
        let is_other_side = |other: &&CheckedNode| {
            other.id() != node.id()
                && assessment.timeline_state(other.id()) != TimelineState::Foreign
                && (other.claims_primary()
                    || other.timeline() > node.timeline()
                    || may_be_past_fork(other, node))
        };
        match self
            .nodes
            .iter()
            .filter(is_other_side)
            .max_by_key(|other| (other.claims_primary(), other.timeline()))
        {
            Some(other) => Refusal {
                reason: RefusalReason::Forked(ForkSides::of(node, other)),
                candidate: None,
                loss: None,
            },
            None => {
                Refusal { reason: RefusalReason::Unproven(node.id()), candidate: Some(node.id()), loss: None }
            }
        }
    }

    /// Returns the standby that should be promoted and the standby with the most WAL, if the first one should
    /// fetch WAL from the second before the election.
    ///
    /// Under load, it is a matter of chance which standby has received the last commit, and the election
    /// always prefers more WAL. Without this catch-up, priorities would rarely have an effect. The wanted
    /// standby is chosen by priority, then by having no apply delay, and then by its copies of the failover
    /// slots.
    pub(crate) fn find_catch_up(&self) -> Option<(NodeId, NodeId)> {
        let assessment = self.assess();
        let nodes_with = |timeline_state| {
            let assessment = &assessment;
            self.nodes.iter().filter(move |node| assessment.timeline_state(node.id()) == timeline_state)
        };

        let standbys =
            || nodes_with(TimelineState::Standby).filter(|node| !self.abandoned.contains(&node.id()));
        let source = standbys().max_by_key(|node| self.rank(node, &assessment))?;
        let wanted = standbys()
            .filter(|node| self.may_promote(node) && !self.detached.contains(&node.id()))
            .max_by_key(|node| (node.preference(), self.rank(node, &assessment)))?;

        let is_better = wanted.preference() > source.preference() && self.preferred != Some(source.id());
        let is_behind = assessment.shared_lsn(wanted.id()) < assessment.shared_lsn(source.id());

        // A server on a later timeline may win or stop the election, which would make the catch-up pointless.
        // It can be ignored only if it is a promotion that nobody has used, with less WAL than the source.
        let is_beaten = |node: &CheckedNode| {
            node.claims_primary()
                && !assessment.maybe_used.contains(&node.id())
                && assessment
                    .shared_lsn(node.id())
                    .is_some_and(|own| Some(own) < assessment.shared_lsn(source.id()))
        };
        (is_better && is_behind && nodes_with(TimelineState::Ahead).all(is_beaten))
            .then(|| (wanted.id(), source.id()))
    }

    fn assess(&self) -> Assessment {
        let Policy { is_sole_promoter, is_only_instance, .. } = self.policy;
        let context = Context { is_sole_promoter, is_only_instance, ..Context::default() };
        assess(self.nodes, self.record, context)
    }

    /// True unless the node's promotion has just failed, or it has priority 0 and no operator has named it.
    pub(super) fn may_promote(&self, node: &CheckedNode) -> bool {
        !self.abandoned.contains(&node.id())
            && (node.backend.priority > 0 || self.preferred == Some(node.id()))
    }

    /// Returns the sort key of a candidate; the highest wins. WAL comes before all preferences, so that no
    /// preference can cost a commit.
    fn rank(&self, node: &CheckedNode, assessment: &Assessment) -> impl Ord + use<> {
        let id = node.id();

        // With a record, the shared LSN measures all candidates along the same history. Without one,
        // positions on different timelines cannot be compared, so the later timeline comes first.
        let timeline = if self.record.primary.is_none() { node.timeline() } else { None };

        // A promotion ends only after all received WAL is replayed. So a small backlog is better, and so is a
        // replay that is neither paused nor blocked by a session.
        let replay = node.answer().map(|it| {
            let backlog = it.wal_end().unwrap_or(0).saturating_sub(it.lsn.unwrap_or(0));
            Reverse((
                backlog / REPLAY_STEP,
                matches!(it.startup_wait, StartupWait::Session | StartupWait::Operator),
            ))
        });

        // Among nodes with equal WAL, one that is promoted already comes first, because another promotion
        // would leave two primaries. Then come the operator's choice, the fitness to serve as the primary,
        // the logical slots that would survive, and the speed of the promotion. The lowest ID breaks a tie.
        (
            timeline,
            assessment.shared_lsn(id),
            node.claims_primary(),
            self.preferred == Some(id),
            (
                !self.detached.contains(&id),
                self.could_commit(node, assessment),
                node.eligibility(),
                node.is_usable(),
            ),
            node.count_usable_slots(),
            replay,
            Reverse(id),
        )
    }

    /// Returns why a successor that has the primary's WAL up to `shared_lsn` must not be promoted, or `None`
    /// if the promotion keeps the guarantees of the replication mode. `loss` is the recorded WAL that the
    /// successor lacks.
    fn find_refusal_reason(
        &self,
        primary: &RecordedPrimary,
        (shared_lsn, loss): (Lsn, Loss),
        assessment: &Assessment,
    ) -> Option<RefusalReason> {
        let old = self.record.primary_node(self.nodes);

        // An old primary that refuses our login is still running, and may accept writes from other clients.
        if let Some(old) = old.filter(|old| matches!(old.reply, Reply::Refused(_))) {
            return Some(RefusalReason::PrimaryRuns(old.id()));
        }

        let quorum = Quorum::parse(&primary.synchronous.standby_names);

        // Apply the loss limits if commits do not wait for standbys, or only some do. The record may be
        // behind, so a server with more WAL than the successor also shows how much would be lost.
        let known = self.nodes.iter().filter_map(|node| assessment.shared_lsn(node.id())).max().unwrap_or(0);
        let is_allowed =
            self.policy.allows(loss) && known.saturating_sub(shared_lsn) <= self.policy.max_loss_bytes;
        if !is_allowed && (quorum.is_none() || primary.synchronous.is_optional) {
            return Some(RefusalReason::LossLimit);
        }

        // With asynchronous replication, the loss limits are the only condition.
        let quorum = quorum?;

        // The recorded list of synchronous standbys holds only for commits after `since`. Earlier commits may
        // have been confirmed by other standbys, so the successor must have all of those itself.
        if shared_lsn < primary.synchronous.since {
            return Some(RefusalReason::BehindQuorum);
        }

        // If the old primary is a standby now, and has no WAL that the successor lacks, nothing can be lost.
        // It does not matter then which other standbys are silent.
        let is_covered = |node: &CheckedNode| self.is_covered(node, shared_lsn, assessment);
        if self.has_all_wal(primary, shared_lsn, assessment) {
            return None;
        }

        // Count the standbys that may have confirmed a commit which the successor lacks: those that are
        // silent, still receive WAL, or have more of it. A standby whose name is unknown must be assumed to
        // be in the list. So must receivers that are no nodes, such as `pg_receivewal`, because we cannot
        // query them.
        let may_confirm = |node: &&CheckedNode| {
            let address = node.address();
            address != primary.address
                && self.record.names.get(&address).and_then(|name| self.record.may_confirm(name))
                    != Some(false)
        };
        let unknown = self.nodes.iter().filter(may_confirm).filter(|node| !is_covered(node));
        let nodes: Vec<NodeId> = unknown.map(CheckedNode::id).collect();
        let others = primary.synchronous.other_standbys;
        // Each acknowledged commit is on `quorum.size` standbys. If fewer standbys are uncovered, a covered
        // standby has the commit, and so has the successor.
        (nodes.len() + others >= quorum.size).then_some(RefusalReason::NoQuorum { nodes, others })
    }

    /// True if the old primary has started as a standby, and shows that it has written nothing beyond
    /// `shared_lsn`. It must still have all recorded WAL; otherwise it was restored, and its position proves
    /// nothing.
    fn has_all_wal(&self, primary: &RecordedPrimary, shared_lsn: Lsn, assessment: &Assessment) -> bool {
        self.record.primary_node(self.nodes).is_some_and(|old| {
            !old.claims_primary()
                && self.is_covered(old, shared_lsn, assessment)
                && assessment.shared_lsn(old.id()) >= Some(primary.position())
        })
    }

    /// True if the node cannot have confirmed a commit beyond `shared_lsn`, and cannot confirm one later: its
    /// position is final, and is not past that LSN.
    fn is_covered(&self, node: &CheckedNode, shared_lsn: Lsn, assessment: &Assessment) -> bool {
        // If the login may not read the timeline history, the node may have no shared LSN. For an ordinary
        // standby, the end of its WAL is a safe upper bound.
        let own = || {
            let answer = node.answer()?;
            let is_standby = assessment.timeline_state(node.id()) == TimelineState::Standby;
            let wal_end = if is_standby { answer.wal_end() } else { None };
            assessment.shared_lsn(node.id()).or(wal_end)
        };
        self.is_settled(node) && own().is_some_and(|own| own <= shared_lsn)
    }

    /// True if the node's position is final, because it receives no more WAL. A standby must have a stopped
    /// WAL receiver, and must have reported how far it has received. A forecast assumes this of every node
    /// that answers.
    pub(super) fn is_settled(&self, node: &CheckedNode) -> bool {
        node.answer().is_some_and(|answer| {
            !answer.in_recovery
                || !self.is_final
                || (answer.is_receiver_stopped() && answer.received.is_some())
        })
    }
}
