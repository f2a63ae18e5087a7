//! Chooses the server that replaces a lost primary, or refuses because acknowledged commits would be lost.
//!
//! Start at [`Election::decide`]. `rank` orders the candidates, and `find_refusal_reason` checks the best candidate.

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

/// Standbys whose replay differs by less than about this many bytes are equal: a promotion replays them in a moment.
const REPLAY_STEP: u64 = 16 << 20;

/// Parameters of a failover by SQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// `failover_max_loss_bytes`.
    pub max_loss_bytes: u64,
    /// `failover_max_loss_time`.
    pub max_loss_time: Duration,
    /// No script, other program or other instance promotes servers, except for a leader that stores its choice.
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
    /// No check has watched these nodes part, so either one may have been the primary in use.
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
    /// This standby gets a new connection to the primary.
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
    /// Synchronous replication: the candidate lacks WAL from before the present standbys confirmed commits.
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
    /// True if the obstacle is normal right after a primary has failed: its server is still shutting down, or
    /// the standbys are still reading its last messages. The refusal is reported only if the next attempt
    /// fails, too.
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
    /// Returns the obstacle and the estimated loss as text.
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

/// The servers of a cluster that has no primary.
#[derive(Debug, Clone, Copy)]
pub struct Election<'a> {
    pub nodes: &'a [CheckedNode],
    pub record: &'a Record,
    pub policy: Policy,
    /// Nodes that an operator has detached. They win only with more WAL than all others.
    pub detached: &'a [NodeId],
    /// The node that wins among equal ones.
    pub preferred: Option<NodeId>,
    /// Nodes whose promotion has failed. Their answers are from before that attempt.
    pub abandoned: &'a [NodeId],
    /// Only the positions of standbys with a stopped WAL receiver count. Otherwise the result is a forecast.
    pub is_final: bool,
}

impl Election<'_> {
    /// Returns the next primary.
    ///
    /// # Errors
    /// It could lack a synchronous commit, or more asynchronous commits than the policy allows.
    pub fn decide(&self) -> Result<Successor, Refusal> {
        self.decide_with(&self.assess())
    }

    fn decide_with(&self, assessment: &Assessment) -> Result<Successor, Refusal> {
        if let Some(refusal) = self.refuse_changed_primary(assessment) {
            return Err(refusal);
        }

        // A server that may have been the primary of another instance is never passed over, and never recommended.
        let used = self.nodes.iter().find(|node| assessment.maybe_used.contains(&node.id()));
        let mut decision = self.choose(assessment, used).or_else(|refusal| {
            let refusal = match used.map(|it| self.refuse_unproven(it, assessment)) {
                Some(forked @ Refusal { reason: RefusalReason::Forked(_), .. }) => forked,
                _ => refusal,
            };
            self.compare_all(refusal, assessment)
        });

        if let Err(Refusal { reason: RefusalReason::Forked(sides), .. }) = &mut decision {
            for node in self.nodes {
                if node.claims_primary() && assessment.timeline_state(node.id()) != TimelineState::Foreign {
                    sides.add_primary(node.id());
                }
            }
        }
        decision
    }

    /// Refuses if a person has restored or upgraded the primary. A promotion would overrule that.
    fn refuse_changed_primary(&self, assessment: &Assessment) -> Option<Refusal> {
        let old = self.record.primary_node(self.nodes)?;
        let timeline_state = |node: &CheckedNode| assessment.timeline_state(node.id());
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
        if !self.policy.is_sole_promoter && !self.record.has_rollback() {
            return None;
        }
        self.record.find_rolled_back(self.nodes)?;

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

    /// As [`Election::decide`], for a promotion: the successor must also be able to commit, unless an operator has named one.
    ///
    /// # Errors
    /// Also [`RefusalReason::CannotCommit`].
    pub fn decide_failover(&self) -> Result<Successor, Refusal> {
        let assessment = self.assess();
        let successor = self.decide_with(&assessment)?;
        let Successor::Elected { node, .. } = successor else { return Ok(successor) };
        // An old primary that answers, and has lost the election, does not return by waiting.
        let may_return = self.record.primary_node(self.nodes).is_some_and(|old| old.answer().is_none());
        let is_stuck =
            |it: &CheckedNode| it.id() == node && !it.claims_primary() && !self.could_commit(it, &assessment);
        if may_return && self.preferred.is_none() && self.nodes.iter().any(is_stuck) {
            return Err(RefusalReason::CannotCommit(node).into());
        }
        Ok(successor)
    }

    /// True if enough other nodes answer and would follow this one, for its own `synchronous_standby_names`.
    fn could_commit(&self, node: &CheckedNode, assessment: &Assessment) -> bool {
        let waiting = node.answer().filter(|it| !it.commits_locally);
        let Some(quorum) = waiting.and_then(|it| Quorum::parse(&it.synchronous_standby_names)) else {
            return true;
        };
        let quorum = quorum.original();

        // `rejoin` lets a former primary wait without a source, and rewinds it after the promotion.
        let awaits_rewind = |it: &Answer| it.in_recovery && it.has_no_source() && !it.is_held();
        let would_confirm = |other: &&CheckedNode| {
            let id = other.id();
            // A node that an operator has detached keeps its source.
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

    fn choose(&self, assessment: &Assessment, used: Option<&CheckedNode>) -> Result<Successor, Refusal> {
        let nodes_with = |timeline_state| {
            self.nodes.iter().filter(move |node| assessment.timeline_state(node.id()) == timeline_state)
        };

        // Servers that may be the primary already are examined first: a promotion beside them would split the
        // data.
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

        // A promoted server competes with the standbys, because an interrupted failover may have promoted it.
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
        // it may have commits that all candidates lack.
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

        // A forecast assumes that the catch-up succeeds, so `node` is judged by the WAL of `source`.
        let catch_up = if self.is_final { None } else { self.find_catch_up() };
        let (node, source) = catch_up.unwrap_or((node, node));
        let Some((primary, shared_lsn)) = self.record.primary.as_ref().zip(assessment.shared_lsn(source))
        else {
            return refuse(RefusalReason::NeverObserved, None);
        };

        // Judge what this promotion would lose.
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

    /// Returns the position and ID of the best standby, if `node` was promoted by accident and lacks some of its WAL.
    ///
    /// Such a node cannot fetch that WAL any more. So an operator should choose the standby, although it has priority 0.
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

    /// Refuses because of a primary without a proof. If there is another side, none is recommended.
    fn refuse_unproven(&self, node: &CheckedNode, assessment: &Assessment) -> Refusal {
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

    /// Returns the preferred standby and the standby with the most WAL, if the preferred standby is behind.
    ///
    /// The priority decides the preference, and then the copies of the failover slots. Under load, chance
    /// decides which standby has received the last commit. So the preferred standby fetches the missing WAL
    /// before the election.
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
        // A later timeline may win or stop the election, unless it is an unused promotion with less WAL than the source.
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

    pub(super) fn may_promote(&self, node: &CheckedNode) -> bool {
        !self.abandoned.contains(&node.id())
            && (node.backend.priority > 0 || self.preferred == Some(node.id()))
    }

    /// Returns the sort key of a candidate; the highest wins. WAL comes before all preferences, so they
    /// cannot cost a commit.
    fn rank(&self, node: &CheckedNode, assessment: &Assessment) -> impl Ord + use<> {
        let id = node.id();
        // Positions are comparable only along the timeline of the recorded primary.
        let timeline = if self.record.primary.is_none() { node.timeline() } else { None };
        let replay = node.answer().map(|it| {
            let backlog = it.wal_end().unwrap_or(0).saturating_sub(it.lsn.unwrap_or(0));
            Reverse((
                backlog / REPLAY_STEP,
                matches!(it.startup_wait, StartupWait::Session | StartupWait::Operator),
            ))
        });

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

    /// Returns why a successor with WAL up to `shared_lsn` must not be promoted.
    fn find_refusal_reason(
        &self,
        primary: &RecordedPrimary,
        (shared_lsn, loss): (Lsn, Loss),
        assessment: &Assessment,
    ) -> Option<RefusalReason> {
        let old = self.record.primary_node(self.nodes);
        // A server that refuses the login is running, and may still accept writes from other clients.
        if let Some(old) = old.filter(|old| matches!(old.reply, Reply::Refused(_))) {
            return Some(RefusalReason::PrimaryRuns(old.id()));
        }

        let quorum = Quorum::parse(&primary.synchronous.standby_names);
        // Another standby may show that the primary wrote more than was observed.
        let known = self.nodes.iter().filter_map(|node| assessment.shared_lsn(node.id())).max().unwrap_or(0);
        let is_allowed =
            self.policy.allows(loss) && known.saturating_sub(shared_lsn) <= self.policy.max_loss_bytes;
        if !is_allowed && (quorum.is_none() || primary.synchronous.is_optional) {
            return Some(RefusalReason::LossLimit);
        }

        // With asynchronous replication, the loss limits are the only condition.
        let quorum = quorum?;
        // The count below covers only commits after `since`. Other standbys may have confirmed the earlier
        // commits.
        if shared_lsn < primary.synchronous.since {
            return Some(RefusalReason::BehindQuorum);
        }
        let is_covered = |node: &CheckedNode| self.is_covered(node, shared_lsn, assessment);
        if self.has_all_wal(primary, shared_lsn, assessment) {
            return None;
        }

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

    /// True if the old primary has started as a standby, and shows that it has written nothing beyond `shared_lsn`.
    fn has_all_wal(&self, primary: &RecordedPrimary, shared_lsn: Lsn, assessment: &Assessment) -> bool {
        self.record.primary_node(self.nodes).is_some_and(|old| {
            !old.claims_primary()
                && self.is_covered(old, shared_lsn, assessment)
                && assessment.shared_lsn(old.id()) >= Some(primary.position())
        })
    }

    /// True if the node has confirmed no commit beyond `shared_lsn`, and cannot confirm one any more.
    fn is_covered(&self, node: &CheckedNode, shared_lsn: Lsn, assessment: &Assessment) -> bool {
        // Without a readable history, only the end of its WAL is known.
        let own = || {
            let answer = node.answer()?;
            let is_standby = assessment.timeline_state(node.id()) == TimelineState::Standby;
            let wal_end = if is_standby { answer.wal_end() } else { None };
            assessment.shared_lsn(node.id()).or(wal_end)
        };
        self.is_settled(node) && own().is_some_and(|own| own <= shared_lsn)
    }

    /// True if the node has told the end of its WAL, and receives no more. A forecast assumes that.
    pub(super) fn is_settled(&self, node: &CheckedNode) -> bool {
        node.answer().is_some_and(|answer| {
            !answer.in_recovery
                || !self.is_final
                || (answer.is_receiver_stopped() && answer.received.is_some())
        })
    }
}
