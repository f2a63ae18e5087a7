//! Replaces a lost primary: stops the WAL receivers of the standbys, compares their positions, and promotes
//! the best one.
//!
//! A receiver is stopped with a *fence*, an invalid option in `primary_conninfo` that also outlasts a
//! restart. That makes the standby's position final, and keeps the old primary from completing synchronous
//! commits if it is still alive. Removing the fence is called *releasing* the standby.
//!
//! The procedure keeps no state outside the servers, so it may be killed at any point and run again. [`Election`] makes
//! the decisions, from the servers' answers and the *record*, which holds what the replication check last saw of the
//! primary.
//!
//! `pgbalancer rejoin`, which runs on a server's host, requests a *permit* before a stopped primary starts. While that
//! permit lasts, no standby is promoted, and once a promotion is claimed, no permit is granted.

use std::time::Duration;

use super::POLL_INTERVAL;
use super::primary_liveness::SILENT_TEST_TIME;
use super::servers::{Observations, Servers};
use crate::failover::Replacement;
use crate::probe::{Answer, CheckedNode, Reply, StartupWait};
use crate::promotion::{Change, Election, Policy, Record, Refusal, RefusalReason, Successor};
use auth::pgclient::conninfo::Fence;
use base::types::NodeId;

/// Time limit for the stop of a WAL receiver. A receiver stops only after its standby has replayed all that it has received.
const STOP_TIME: Duration = Duration::from_secs(2);
/// Time in which a standby fetches the last WAL from another one.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
/// Time without an answer after which the promotion of a standby is given up.
const SILENCE_TIME: Duration = Duration::from_secs(5);
/// Interval at which `pg_promote()` is repeated: a restart of the server cancels it.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Runs one failover, and returns the node that is the rightful primary afterwards. That may be the old
/// primary, if it has come back in time.
///
/// After a promotion, the other standbys normally stay fenced until they are re-pointed (given the new primary as their
/// source), so that the old primary can complete no synchronous commit.
///
/// # Errors
/// No promotion is safe or possible. The WAL receivers then run again, unless their source was replaced
/// earlier, or has returned with older data.
pub fn replace_primary(
    servers: &mut dyn Servers,
    task: &Replacement,
    record: &Record,
    policy: Policy,
) -> Result<NodeId, Refusal> {
    let accepted = if task.accepts_loss { task.preferred } else { None };
    let seen = Observations::new(servers, &task.nodes, record, accepted);
    let stranded = seen.select(|node| {
        record.is_left_behind(node) || node.answer().is_some_and(|answer| record.is_pointed_at_former(answer))
    });
    let mut failover =
        Failover { seen, task, record, policy, abandoned: Vec::new(), stopped: Vec::new(), stranded };

    let is_stopped = |node: &CheckedNode| {
        // A former primary that has rejoined still has the fence of its writes.
        node.answer()
            .is_some_and(|it| it.fence().is_some_and(|fence| it.in_recovery || fence == Fence::Receiver))
    };

    // An interrupted failover may have left fences. This run takes them over, so that they are released
    // below.
    failover.stopped = failover.seen.select(is_stopped);

    let result = failover.run();
    let guarded = if result.is_err() { failover.guard_standbys() } else { Vec::new() };

    // A standby may have caused the refusal only because a query blocks its replay: it neither stops its
    // receiver nor connects again until it has caught up. Ending such queries lets the next attempt succeed.
    match result.as_ref().map_err(|refusal| &refusal.reason) {
        Err(RefusalReason::StillStreaming(node) | RefusalReason::StillReplaying(node)) => {
            failover.seen.unblock(&[*node])
        }
        Err(RefusalReason::NoQuorum { nodes, .. }) => failover.seen.unblock(nodes),
        _ => {}
    }

    // Decide which fences to remove. After a promotion, the other standbys keep theirs until
    // `ServerTask::Follow` re-points them. They are released here if no server was promoted, or if
    // `follow_primary_command` re-points them, since that script knows nothing of fences.
    let mut released = failover.stopped;
    if result.is_ok() && policy.repoints {
        released.clear();
    }
    released.retain(|node| !policy.repoints || !failover.stranded.contains(node));
    released.retain(|node| !guarded.contains(node));
    // Two kinds of servers keep their fence. On a promoted server, the fence marks the promotion as
    // unfinished, even after a restart. A standby without a source reports the end of its WAL only after the
    // fence has made it try to connect, which a slow `restore_command` delays.
    let keeps_fence =
        |answer: &Answer| !answer.in_recovery || (answer.received.is_none() && answer.has_no_source());
    released.retain(|id| !failover.seen.node(*id).and_then(CheckedNode::answer).is_some_and(keeps_fence));
    // The new primary always loses its fence, which marks its promotion as finished.
    released.extend(result.as_ref().ok().filter(|node| !released.contains(node)));

    failover.seen.change(&released, Change::Release);
    result
}

/// Promotes a standby with `pg_promote()`, and returns once it has left recovery. That takes as long as its
/// replay does.
///
/// With `may_abandon`, we give up on a server that stays silent, although its promotion may still succeed.
/// That is safe only if the caller can make sure that the server is never used afterwards.
///
/// # Errors
/// The server has refused, has stopped or is silent.
pub fn promote(servers: &mut dyn Servers, node: NodeId, may_abandon: bool) -> Result<(), String> {
    let mut answered_at = servers.now();
    let mut requested_at = None;
    loop {
        let reply = servers.observe(&[node]).pop().map_or(Reply::TimedOut, |node| node.reply);
        let now = servers.now();
        let problem = match reply {
            Reply::Answered(answer) if !answer.in_recovery => return Ok(()),
            Reply::Answered(_) if requested_at.is_none_or(|at| now >= at + REPEAT_INTERVAL) => {
                let is_first = requested_at.replace(now).is_none();
                answered_at = now;

                // The request is repeated, because a restart of the server cancels it. Only a refusal of the
                // first request is an error: a repeated one also fails if the promotion has just ended.
                let error = servers.apply(&[(node, Change::Promote)]).pop();
                error.filter(|error| error.is_refused && is_first).map(|error| error.text)
            }
            Reply::Answered(answer) => {
                answered_at = now;
                if answer.startup_wait == StartupWait::Session {
                    // A query blocks the replay, and so the promotion, while clients wait for a primary. If
                    // ending the query fails, `max_standby_streaming_delay` still applies.
                    servers.apply(&[(node, Change::Unblock)]);
                }
                None
            }
            Reply::Failed(why) => Some(why.reason),
            _ => (may_abandon && now >= answered_at + SILENCE_TIME).then(|| "it does not answer".to_owned()),
        };

        if let Some(why) = problem {
            return Err(format!("could not promote node {node}: {why}"));
        }
        servers.sleep(POLL_INTERVAL);
    }
}

/// One run of [`replace_primary`].
pub(super) struct Failover<'a> {
    /// The latest reply of each node, and the access to the servers.
    pub(super) seen: Observations<'a>,
    task: &'a Replacement,
    pub(super) record: &'a Record,
    policy: Policy,
    /// Nodes whose promotion has failed in this run. The election is repeated without them.
    abandoned: Vec<NodeId>,
    /// Nodes that may have a stopped or pinged WAL receiver.
    stopped: Vec<NodeId>,
    /// Standbys of a primary that was replaced earlier. They stay stopped until they are re-pointed.
    pub(super) stranded: Vec<NodeId>,
}

impl Failover<'_> {
    /// Waits for a restart, tests that the primary is really gone, and then elects and promotes. The caller
    /// releases the fences.
    fn run(&mut self) -> Result<NodeId, Refusal> {
        // A primary that was shut down cleanly, or has a permit to start, gets time to come back. For a host that does
        // not answer, the wait ends early, because the liveness test below fills the rest. `--accept-loss` runs no such
        // test, so it waits for the whole time.
        self.await_restart(if self.task.accepts_loss { Duration::ZERO } else { SILENT_TEST_TIME })?;

        // Hold a trial election with the current positions. It changes no server, so if it ends in a refusal,
        // replication has not been interrupted in vain.
        let forecast = self.decide(false);
        if let Ok(Successor::Running(node)) = forecast {
            return Ok(self.keep(node));
        }

        // With `--accept-loss`, the operator has decided. That overrides a refusal, and skips the test
        // whether the standbys still reach the primary.
        if let Some(node) = self.task.preferred
            && self.task.accepts_loss
        {
            // We must still not promote while the old primary is starting with a permit. But if it is up and
            // pgbalancer does not use it, its permit has merely not expired yet, and need not delay the
            // operator.
            let has_started =
                self.record.primary_node(&self.seen.nodes).is_some_and(CheckedNode::claims_primary);
            if !self.seen.servers.claim_promotion() && !has_started {
                return Err(RefusalReason::PrimaryStarts.into());
            }
            self.stop_receivers();
            return promote(self.seen.servers, node, true).map(|()| node).map_err(promotion_failed);
        }

        // Perhaps only pgbalancer is cut off from the primary. So the standbys must confirm that they cannot
        // reach it either, before their receivers are stopped for good.
        let forecast = forecast?;
        let isolation = self.isolate_standbys();
        if let Successor::Elected { node, loss } = forecast
            && let Err(reason) = isolation
        {
            return Err(Refusal { reason, candidate: Some(node), loss: Some(loss) });
        }

        // The WAL receivers were told to stop, so the real election can use final positions. If a promotion
        // fails, the election is repeated without that node.
        let mut failure: Option<String> = None;
        loop {
            self.catch_up();

            // The old primary may have come back during the tests, so query it a last time. Once we have
            // tried a promotion, that server may be a primary, and we no longer go back to the old one.
            if failure.is_none() {
                self.probe_before_promotion()?;
            }
            let (node, loss) = match self.decide(true) {
                Ok(Successor::Running(node)) if Some(node) == self.old_primary() => {
                    return Ok(self.keep(node));
                }
                Ok(Successor::Running(node)) => return Ok(node),
                Ok(Successor::Elected { node, loss }) => (node, loss),
                Err(Refusal { reason: RefusalReason::NoCandidate, .. }) if let Some(why) = &failure => {
                    return Err(promotion_failed(why.clone()));
                }
                Err(refusal) => return Err(refusal),
            };

            // Without `failover_by_sql`, we may promote only the node that the operator has named. If another
            // node has more WAL, we tell the operator instead.
            if self.task.is_exclusive && self.task.preferred != Some(node) {
                let reason = RefusalReason::BetterCandidate(node);
                let refusal = Refusal { reason, candidate: self.task.preferred, loss: None };
                return Err(failure.map_or(refusal, promotion_failed));
            }

            let lack = if loss.bytes == 0 { String::new() } else { format!(", which lacks {loss}") };
            self.seen.servers.say(&format!("promoting node {node}{lack}"));
            let Err(why) = promote(self.seen.servers, node, self.policy.is_sole_promoter) else {
                return Ok(node);
            };

            self.seen.servers.say(&why);
            failure = Some(why);
            self.abandoned.push(node);
            self.seen.refresh(&self.standbys());
        }
    }

    /// Stops the WAL receivers if the primary has returned with older data, because its new WAL would
    /// overwrite the commits that only the standbys still have. Returns the standbys that must stay stopped.
    fn guard_standbys(&mut self) -> Vec<NodeId> {
        if !self.policy.is_sole_promoter && !self.record.has_rollback() {
            return Vec::new();
        }
        let endangered = self.record.find_endangered_standbys(&self.seen.nodes);
        let mut running = endangered.clone();
        running.retain(|id| self.answer(*id).is_some_and(|it| it.fence().is_none()));
        self.seen.change(&running, Change::StopReceiver);
        endangered
    }

    /// Ends the failover without a promotion, because the rightful primary is running. Its standbys are
    /// released, so that they stream again.
    fn keep(&mut self, primary: NodeId) -> NodeId {
        let mut stopped = std::mem::take(&mut self.stopped);
        stopped.retain(|node| !self.stranded.contains(node));
        self.seen.change(&stopped, Change::Release);
        primary
    }

    /// Makes sure that `rejoin` gets no permit to start the old primary from now on, and then queries that
    /// server and the standbys once more. In this order, a primary that has started just before is seen by
    /// the election.
    fn probe_before_promotion(&mut self) -> Result<(), RefusalReason> {
        if !self.seen.servers.claim_promotion() {
            return Err(RefusalReason::PrimaryStarts);
        }
        let mut nodes = self.standbys();
        nodes.extend(self.old_primary().filter(|old| !nodes.contains(old)));
        self.seen.refresh(&nodes);
        Ok(())
    }

    pub(super) fn old_primary(&self) -> Option<NodeId> {
        self.record.primary_node(&self.seen.nodes).map(CheckedNode::id)
    }

    /// Lets the preferred standby fetch its missing WAL from the most advanced standby, for at most [`CATCH_UP_TIME`].
    /// The preferred standby can then be promoted without losing commits that the other one has.
    fn catch_up(&mut self) {
        let Some((node, source)) = self.election(true).find_catch_up() else { return };
        self.seen.servers.say(&format!("node {node} fetches the last WAL from node {source}"));
        let is_following = self.seen.change(&[node], Change::Follow(source)).is_empty();
        let until = self.seen.servers.now() + CATCH_UP_TIME;
        while is_following
            && self.election(true).find_catch_up() == Some((node, source))
            && self.seen.servers.now() < until
        {
            self.seen.unblock(&[node]);
            self.poll();
        }
        self.stop_receivers();
    }

    pub(super) fn answer(&self, node: NodeId) -> Option<&Answer> {
        self.seen.node(node)?.answer()
    }

    /// Queries the standbys again after a moment.
    pub(super) fn poll(&mut self) {
        self.seen.servers.sleep(POLL_INTERVAL);
        self.seen.refresh(&self.standbys());
    }

    /// Stops, pings or releases the WAL receivers of `nodes`, and remembers to release them at the end. Nodes
    /// on which the change has failed are removed from `nodes`.
    pub(super) fn change_receivers(&mut self, nodes: &mut Vec<NodeId>, change: Change) {
        // All nodes are noted for the release, because a change without an answer may still take effect.
        self.stopped.retain(|node| !nodes.contains(node));
        self.stopped.extend(nodes.iter());
        let failed = self.seen.change(nodes, change);
        nodes.retain(|node| failed.iter().all(|error| error.node != *node));
    }

    /// Holds an election. With `is_final`, only the positions of standbys with a stopped WAL receiver count. Without
    /// it, the result is a forecast, which assumes that the receivers can be stopped where they are.
    fn decide(&self, is_final: bool) -> Result<Successor, Refusal> {
        self.election(is_final).decide_failover()
    }

    fn election(&self, is_final: bool) -> Election<'_> {
        let Failover { record, policy, task, .. } = *self;
        let nodes = &self.seen.nodes;
        let abandoned = &self.abandoned;
        let detached = &task.detached;
        Election { nodes, record, policy, detached, preferred: task.preferred, abandoned, is_final }
    }

    /// Returns the standbys that have answered the last query, except those whose promotion has failed in this run.
    fn standbys(&self) -> Vec<NodeId> {
        let is_standby = |node: &CheckedNode| node.answer().is_some_and(|answer| answer.in_recovery);
        self.seen.select(|node| is_standby(node) && !self.abandoned.contains(&node.id()))
    }

    /// Fences all standbys, and waits until their WAL receivers have stopped, at most for [`STOP_TIME`]. A
    /// receiver that is still running then is no error here: the election treats its position as unknown.
    pub(super) fn stop_receivers(&mut self) {
        let mut awaited = self.standbys();
        self.change_receivers(&mut awaited, Change::StopReceiver);
        // A standby may start one more receiver before it has read its configuration, so two results must agree.
        let until = self.seen.servers.now() + STOP_TIME;
        let mut was_stopped = false;
        loop {
            self.poll();
            let is_running = |answer: &Answer| answer.in_recovery && !answer.is_receiver_stopped();
            let is_stopped = !awaited.iter().filter_map(|id| self.answer(*id)).any(is_running);
            if (is_stopped && was_stopped) || self.seen.servers.now() >= until {
                return;
            }
            was_stopped = is_stopped;
        }
    }
}

fn promotion_failed(why: String) -> Refusal {
    RefusalReason::PromotionFailed(why).into()
}
