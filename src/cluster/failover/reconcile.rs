//! Compares the reports of the replication check (the periodic query of each server's role and WAL position) with the
//! wanted state, and starts the tasks that are missing. In this way a failover continues after a restart of the
//! program, and a server that returns later is corrected, too.
//!
//! This file also handles an operator who attaches a *rival*: a server that runs as a primary, but was replaced or has
//! diverged. Normally that is refused. With a configuration file of pgpool-II (`defers_to_site`), the operators and
//! their scripts choose the primary, so the attach makes the rival the primary if no sound primary runs.

use std::collections::BTreeMap;
use std::time::Duration;

use super::PromotionPermit;
use super::manager::{Manager, PreviousRoles, unknown_node};
use super::node::Node;
use super::request::{Action, Reply, Ticket};
use super::server_task::{Replacement, ServerTask};
use crate::probe::Report;
use crate::promotion::{Change, QuorumChange, Refusal};
use base::log::Level;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::FailoverReason;

/// Time after the start in which the primary may still be starting, too.
const START_GRACE: Duration = Duration::from_secs(10);

/// First and longest interval at which a repair without effect is repeated.
const MIN_REPAIR_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REPAIR_INTERVAL: Duration = Duration::from_secs(16);

/// Time in which the replication check notices that a former primary was rebuilt.
const RECHECK_TIME: Duration = Duration::from_millis(1500);

/// Time after an attach in which the replication check notices that the node runs as a replaced primary.
const NAMING_TIME: Duration = Duration::from_secs(5);

/// The last report, and what was done about it.
#[derive(Debug, Default)]
pub(super) struct Reconciler {
    report: Report,
    /// Repairs that were started, the earliest time of their repetition, and the interval before it.
    attempted: Vec<(NodeId, Change)>,
    repeat_at: Duration,
    interval: Duration,
    /// The change of the synchronous standbys that was started, the earliest time of its repetition, and the interval
    /// before that time.
    quorum: Option<(QuorumChange, Duration, Duration)>,
    /// Requests to attach a node that was a rival of the primary at the last check, each with its time limit.
    attaches: Vec<(NodeId, Ticket, Duration)>,
    /// Nodes that were attached while they were no rivals, each with the end of its [`NAMING_TIME`].
    named: BTreeMap<NodeId, Duration>,
    /// A promotion by SQL has begun, and since then some node has always been unused or in need of a repair.
    pub(super) is_completing_promotion: bool,
}

impl Reconciler {
    pub(super) fn due(&self) -> Option<Duration> {
        self.attaches.iter().map(|(.., until)| *until).min()
    }

    /// Forgets the report and the attempts, whose node numbers are no longer valid.
    pub(super) fn forget_nodes(&mut self) {
        *self = Reconciler { is_completing_promotion: self.is_completing_promotion, ..Reconciler::default() };
    }

    /// Returns the reported change of the synchronous standbys, unless it has just been attempted.
    fn take_quorum_change(&mut self, now: Duration) -> Option<QuorumChange> {
        self.quorum.take_if(|(attempted, ..)| self.report.quorum.as_ref() != Some(attempted));
        let change = self.report.quorum.clone()?;
        let interval = match self.quorum {
            Some((_, repeat_at, _)) if now < repeat_at => return None,
            Some((.., interval)) => MAX_REPAIR_INTERVAL.min(interval * 2),
            None => MIN_REPAIR_INTERVAL,
        };
        self.quorum = Some((change.clone(), now + interval, interval));
        Some(change)
    }

    /// Returns why this node must not simply be attached, if the last report lists it as a rival, or as a
    /// primary that was restored or upgraded.
    fn rivalry(&self, node: NodeId) -> Option<&str> {
        if self.report.last_primary == Some(node) && self.report.changed_primary.is_some() {
            return self.report.changed_primary.as_deref();
        }
        self.report.rivals.iter().find(|(id, _)| *id == node).map(|(_, why)| why.as_str())
    }
}

impl Manager {
    /// Acts on a new report: answers the attach requests that waited for it, and starts a failover or repair if one is
    /// needed.
    pub(super) fn on_report(&mut self, report: Report, by: ProcessId) -> Reply {
        self.reconciler.report = report;
        self.answer_attaches(by);
        self.check_named_nodes();
        self.begin_missed_failover();
        self.begin_repair();
        Reply::Done
    }

    /// Attaches a node for an operator, unless it runs as a primary that was replaced and must not return.
    pub(super) fn attach_for_operator(&mut self, id: NodeId, by: ProcessId) -> Reply {
        if self.reconciler.rivalry(id).is_none() {
            if self.rules.defers_to_site && self.node(id).is_some() && self.primary != Some(id) {
                // The server may have started since the last check.
                self.reconciler.named.insert(id, self.now + NAMING_TIME);
                self.act(Action::CheckNodes);
            }
            return self.attach(id, by);
        }
        // The server may have been rebuilt since the last check.
        let ticket = self.next_ticket();
        self.reconciler.attaches.push((id, ticket, self.now + RECHECK_TIME));
        self.act(Action::CheckNodes);
        Reply::Done
    }

    /// Answers the attach requests that wait for a fresh report. A node that is no longer a rival is attached
    /// at once. One that still is at the time limit either becomes the primary, if rivals may return, or is
    /// refused.
    pub(super) fn answer_attaches(&mut self, by: ProcessId) {
        for (id, ticket, until) in std::mem::take(&mut self.reconciler.attaches) {
            let reply = match self.reconciler.rivalry(id) {
                None => self.attach(id, by),
                Some(_) if until <= self.now && self.may_rivals_return() => {
                    self.await_promotion(ticket, (self.last_primary.unwrap_or(id), true), id);
                    self.reinstate(id);
                    continue;
                }
                Some(why) if until <= self.now && self.rules.defers_to_site => self.refuse_return(id, why),
                Some(why) if until <= self.now => {
                    let remedy = match self.primary {
                        Some(_) => "the log and bctl doctor tell whether to rebuild it first".to_owned(),
                        None => format!("if it has the right data, run: {}", Refusal::command(id)),
                    };
                    Reply::Refused(format!("node {id} {why}: {remedy}"))
                }
                Some(_) => {
                    self.reconciler.attaches.push((id, ticket, until));
                    continue;
                }
            };
            self.act(Action::AnswerDeferred(ticket, reply));
        }
    }

    /// Watches the nodes that an operator has just attached while they were not known as rivals. If one turns out to be
    /// a rival within `NAMING_TIME`, it becomes the primary if rivals may return, as it would have with an up-to-date
    /// report.
    fn check_named_nodes(&mut self) {
        for (id, until) in std::mem::take(&mut self.reconciler.named) {
            if until < self.now || !self.is_usable(id) {
                continue;
            }
            if self.reconciler.rivalry(id).is_none() {
                self.reconciler.named.insert(id, until);
            } else if self.may_rivals_return() {
                self.reinstate(id);
            }
        }
    }

    /// True if an attach may make a rival the primary: the report allows it, and no other node is about to be
    /// promoted.
    fn may_rivals_return(&self) -> bool {
        self.reconciler.report.may_rivals_return
            && !self.scripts.is_failing_over()
            && self.successor.is_none()
            && self.occupied(false).is_none()
    }

    /// Makes a rival that an operator has attached the primary. The replication check reports the commits that are lost
    /// by this.
    fn reinstate(&mut self, id: NodeId) {
        self.begin_late_failover(FailoverReason::Operator);
        // As in pgpool-II, an attach runs no `follow_primary_command`. That could overwrite the only copy of the lost commits.
        self.change().before = None;
        self.note_operator_choice(id);
        self.announce_successor(id);
    }

    fn refuse_return(&self, id: NodeId, why: &str) -> Reply {
        let advice = if self.reconciler.report.may_rivals_return {
            "another change of the primary is in progress, try again after it"
        } else {
            "rebuild it first, or if it has the right data, stop and detach the other primary and try again"
        };
        Reply::Refused(format!("node {id} {why}: {advice}"))
    }

    /// Attaches a rival that an operator's promote command names as the primary. Returns the refusal if the rival must
    /// not return, and `None` if the command may go on, also for a node that is no rival.
    pub(super) fn admit_rival(&mut self, id: NodeId) -> Option<Reply> {
        let why = self.reconciler.rivalry(id)?;
        if self.reconciler.report.replaced.contains(&id) && !self.may_rivals_return() {
            return Some(self.refuse_return(id, why));
        }
        let refused = self.occupied(false);
        if refused.is_none() && !self.is_usable(id) {
            self.fail_back(id);
        }
        refused
    }

    /// Refuses the requests that wait for the next check.
    pub(super) fn drop_attaches(&mut self, why: &str) {
        for (_, ticket, _) in std::mem::take(&mut self.reconciler.attaches) {
            self.act(Action::AnswerDeferred(ticket, Reply::Refused(why.to_owned())));
        }
    }

    /// True from the start until a primary is found or a failover begins. Writes should wait for that.
    pub fn awaits_first_primary(&self) -> bool {
        self.rules.promotes_by_sql()
            && !self.rules.use_watchdog
            && !self.had_primary
            && self.reconciler.report.lacks_primary
    }

    /// Starts a failover although no node was reported as failed: the primary was lost before the program
    /// started, or it answers but has the wrong data or role.
    fn begin_missed_failover(&mut self) {
        // If the primary was restored or upgraded, the failover will be refused. It must still run at once,
        // because it stops the WAL receivers before a restored primary can overwrite the standbys' WAL.
        let is_urgent = self.reconciler.report.changed_primary.is_some();
        // True if the primary's server may still be starting, as after a reboot of all hosts.
        let may_start = !self.had_primary
            && !is_urgent
            && self.failed_primary.is_none()
            && self.now < self.started_at.unwrap_or_default() + START_GRACE;
        let is_handled =
            self.retry_promotion_at.is_some() || self.switchover.is_some() || !self.scripts.is_idle();
        let is_lost = self.reconciler.report.lacks_primary && self.primary.is_none();

        // Instances that run with the watchdog, but without write leases (expiring rights to write to the primary),
        // agree on a failover only by voting on a failed node. There has been no such vote here, so another instance
        // may still be using the primary.
        let lacks_votes = self.rules.use_watchdog && !self.rules.has_leases;
        if !self.rules.promotes_by_sql() || lacks_votes || !is_lost || may_start || is_handled {
            return;
        }
        if self.had_primary {
            // Another program may be about to finish a switchover.
            let delay = if is_urgent { Duration::ZERO } else { START_GRACE };
            return self.retry_promotion_at = Some(self.now + delay);
        }
        self.log(Level::Warning, "no primary was found since the start: starting a failover");
        self.begin_late_failover(FailoverReason::HealthCheck);
        self.retry_promotion_at = Some(self.now);
    }

    /// Holds writes back, and notes the roles before a failover that does not begin with the detach of the primary.
    pub(super) fn begin_late_failover(&mut self, reason: FailoverReason) {
        self.had_primary = true;
        self.failover_reason = reason;
        let primary = self.last_primary.or(self.reconciler.report.last_primary);
        self.last_primary = primary;
        let before = primary.map(|_| PreviousRoles { primary, main: self.main() });
        let change = self.change();
        change.before = change.before.or(before);
        self.lose_primary();
    }

    /// Handles `--accept-loss`: makes a node the primary although it may lack acknowledged commits. This is
    /// allowed only while there is no primary, because otherwise a switchover does the same without a loss.
    /// The reply waits for the result.
    ///
    /// With `by_sql`, the node is promoted by SQL. Otherwise it must be running as a primary already.
    pub(super) fn accept_loss(&mut self, id: NodeId, by_sql: bool) -> Reply {
        if self.node(id).is_none() {
            return unknown_node(id);
        }
        if !self.rules.streaming {
            return Reply::Refused("not in streaming replication mode".to_owned());
        }
        if let Some(primary) = self.primary {
            return Reply::Refused(format!("node {primary} is the primary: a switchover loses nothing"));
        }
        if let Some(refused) = self.occupied(false) {
            return refused;
        }
        self.log(Level::Warning, format!("an operator accepts the loss of all commits that node {id} lacks"));
        self.begin_late_failover(FailoverReason::Operator);
        let ticket = self.next_ticket();
        self.await_promotion(ticket, (self.last_primary.unwrap_or(id), true), id);
        if by_sql {
            let task = Replacement { accepts_loss: true, ..self.replacement(Some(id)) };
            self.scripts.add_first(ServerTask::Replace(task));
        } else {
            self.note_operator_choice(id);
            self.announce_successor(id);
        }
        Reply::Done
    }

    /// Returns the refusal of a switchover while there is no primary.
    pub(super) fn refuse_without_primary(&self, id: NodeId) -> Reply {
        let command = Refusal::command(id);
        Reply::Refused(format!(
            "there is no primary node to switch over from; to risk a loss of commits, run: {command}"
        ))
    }

    /// True if the servers are brought into the wanted state by SQL. Without `failover_by_sql`, that only completes the
    /// promotion that an operator has asked for.
    pub(super) fn repairs_servers(&self) -> bool {
        self.rules.failover_by_sql || self.reconciler.is_completing_promotion
    }

    /// Without `failover_by_sql`, we repair servers only to complete a promotion that an operator has asked for. This
    /// ends those repairs once all nodes are in use and the report lists nothing more to do.
    pub(super) fn end_completed_promotion(&mut self) {
        if self.reconciler.is_completing_promotion
            && self.reconciler.report == Report::default()
            && self.primary.is_some()
            && !self.is_busy()
            && self.nodes.iter().all(Node::is_usable)
        {
            self.reconciler.is_completing_promotion = false;
        }
    }

    /// Starts one task that corrects the servers: a change of `synchronous_standby_names` if due, or else the
    /// reported repairs.
    fn begin_repair(&mut self) {
        // During a failover or switchover, the WAL receivers or writes of servers are stopped on purpose. A repair
        // would undo that.
        let is_settled = self.change.is_none() && self.planned.is_none() && self.switchover.is_none();
        let repairs = self.repairs_servers() && self.rules.streaming && is_settled;
        let Some(primary) = self.primary else { return };
        if !repairs || self.scripts.repairing.is_some() {
            return;
        }

        // Only one pgbalancer instance may change the synchronous standbys. Each change must be in the saved record of
        // the primary, from which a later failover works out which standbys may have a commit.
        if !matches!(self.promotion_permit, PromotionPermit::Follower | PromotionPermit::Contested)
            && let Some(change) = self.reconciler.take_quorum_change(self.now)
        {
            return self.scripts.repairing = Some(self.start_task(ServerTask::SetQuorum(change)));
        }

        // A node keeps its `primary_conninfo` if `follow_primary_command` is in charge of that, or an operator has
        // detached it. It still gets the other repairs, such as being made read-only.
        let may_repoint = |id: NodeId| {
            self.rules.follow_primary_command.is_empty()
                && self.node(id).is_some_and(|node| !node.is_detached)
        };
        let is_wanted = |(id, change): &&(NodeId, Change)| {
            !self.scripts.is_repointing(*id) && (!change.repoints() || may_repoint(*id))
        };
        let wanted: Vec<(NodeId, Change)> =
            self.reconciler.report.repairs.iter().filter(is_wanted).copied().collect();
        let mut nodes: Vec<NodeId> = wanted.iter().map(|(id, _)| *id).collect();
        nodes.dedup();
        let kept = nodes.iter().copied().filter(|id| !may_repoint(*id)).collect();
        let state = &mut self.reconciler;
        // A new repair starts at once. A repair that has had no effect is repeated at growing intervals.
        state.attempted.retain(|repair| wanted.contains(repair));
        let is_new = wanted.iter().any(|repair| !state.attempted.contains(repair));
        if wanted.is_empty() || (!is_new && self.now < state.repeat_at) {
            return;
        }
        state.interval =
            if is_new { MIN_REPAIR_INTERVAL } else { MAX_REPAIR_INTERVAL.min(state.interval * 2) };
        state.repeat_at = self.now + state.interval;
        let misdirected = wanted
            .iter()
            .filter(|(_, change)| *change == Change::Follow(primary))
            .map(|(node, _)| *node)
            .collect();
        state.attempted = wanted;
        self.scripts.repairing =
            Some(self.start_task(ServerTask::Repair { nodes, primary, kept, misdirected }));
    }
}
