//! Replaces a lost primary: stops the WAL receivers of the standbys, compares their positions, and promotes the best.
//!
//! The procedure keeps no state, so it may be killed at any point and run again. [`Election`] makes the decisions.

use std::time::Duration;

use super::POLL_INTERVAL;
use super::servers::{Observations, Servers};
use crate::cluster::failover::Replacement;
use crate::cluster::probe::succession::{Change, Election, Obstacle, Policy, Record, Refusal, Successor};
use crate::cluster::probe::{Answer, CheckedNode, Reply, follows, streams_from_standby};
use crate::pgclient::conninfo::Fence;
use crate::types::NodeId;

/// Time in which a WAL receiver stops. It does so only after its standby has replayed all that it has received.
const STOP_TIME: Duration = Duration::from_secs(2);
/// Time in which a WAL receiver connects to a primary that it can reach.
const CONNECT_TIME: Duration = Duration::from_secs(1);
/// Time without an answer after which the promotion of a standby is given up.
const SILENCE_TIME: Duration = Duration::from_secs(5);
/// Interval at which `pg_promote()` is repeated: a restart of the server cancels it.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the node that runs as the rightful primary, after its promotion if that is necessary.
/// The other standbys stay stopped, so that the old primary completes no synchronous commit until they are re-pointed.
///
/// # Errors
/// No promotion is safe or possible. The WAL receivers run again, unless their source was replaced earlier.
pub fn replace_primary(
    servers: &mut dyn Servers,
    task: &Replacement,
    record: &Record,
    policy: Policy,
) -> Result<NodeId, Refusal> {
    let seen = Observations::new(servers, &task.nodes);
    let stranded =
        seen.select(|node| node.answer().is_some_and(|answer| record.is_pointed_at_former(answer)));
    let mut failover =
        Failover { seen, task, record, policy, abandoned: Vec::new(), stopped: Vec::new(), stranded };
    let is_stopped = |node: &CheckedNode| {
        // A former primary that has rejoined still has the fence of its writes.
        node.answer()
            .is_some_and(|it| it.fence().is_some_and(|fence| it.in_recovery || fence == Fence::Receiver))
    };
    failover.stopped = failover.seen.select(is_stopped);
    let result = failover.run();
    let mut released = failover.stopped;
    released.retain(|_| result.is_err() || !policy.repoints);
    released.retain(|node| !policy.repoints || !failover.stranded.contains(node));
    released.extend(result.as_ref().ok().filter(|node| !released.contains(node)));
    failover.seen.change(&released, Change::Release);
    result
}

/// Promotes a standby, and returns when it is a primary. `may_abandon`: gives up if the server stays silent, although it
/// may be promoted.
///
/// # Errors
/// The server has refused, has stopped or is silent.
pub fn promote(servers: &mut dyn Servers, node: NodeId, may_abandon: bool) -> Result<(), String> {
    let (mut answered_at, mut requested_at) = (servers.now(), None);
    loop {
        let reply = servers.observe(&[node]).pop().map_or(Reply::TimedOut, |node| node.reply);
        let now = servers.now();
        let problem = match reply {
            Reply::Answered(answer) if !answer.in_recovery => return Ok(()),
            Reply::Answered(_) if requested_at.is_none_or(|at| now >= at + REPEAT_INTERVAL) => {
                let is_first = requested_at.replace(now).is_none();
                answered_at = now;
                // A repeated request fails if the promotion has just ended.
                let error = servers.apply(&[(node, Change::Promote)]).pop();
                error.filter(|error| error.is_refused && is_first).map(|error| error.text)
            }
            Reply::Answered(_) => {
                answered_at = now;
                None
            }
            Reply::Failed(why) => Some(why),
            _ => (may_abandon && now >= answered_at + SILENCE_TIME).then(|| "it does not answer".to_owned()),
        };
        if let Some(why) = problem {
            return Err(format!("could not promote node {node}: {why}"));
        }
        servers.sleep(POLL_INTERVAL);
    }
}

struct Failover<'a> {
    seen: Observations<'a>,
    task: &'a Replacement,
    record: &'a Record,
    policy: Policy,
    abandoned: Vec<NodeId>,
    /// Nodes that may have a stopped WAL receiver.
    stopped: Vec<NodeId>,
    /// Standbys of a primary that was replaced earlier. They stay stopped until they are re-pointed.
    stranded: Vec<NodeId>,
}

impl Failover<'_> {
    fn run(&mut self) -> Result<NodeId, Refusal> {
        let forecast = self.decide(false);
        if let Ok(Successor::Running(node)) = forecast {
            // Its standbys need no other source.
            let mut stopped = std::mem::take(&mut self.stopped);
            stopped.retain(|node| !self.stranded.contains(node));
            self.seen.change(&stopped, Change::Release);
            return Ok(node);
        }
        if let Some(node) = self.task.preferred.filter(|_| self.task.accepts_loss) {
            self.stop_receivers();
            return promote(self.seen.servers, node, true).map(|()| node).map_err(promotion_failed);
        }
        if let (Successor::Elected { node, loss }, Err(obstacle)) = (forecast?, self.isolate_standbys()) {
            return Err(Refusal { obstacle, candidate: Some(node), loss: Some(loss) });
        }
        let mut failure = None;
        loop {
            let (node, loss) = match self.decide(true) {
                Ok(Successor::Running(node)) => return Ok(node),
                Ok(Successor::Elected { node, loss }) => (node, loss),
                Err(Refusal { obstacle: Obstacle::NoCandidate, .. }) if failure.is_some() => {
                    return Err(promotion_failed(failure.unwrap_or_default()));
                }
                Err(refusal) => return Err(refusal),
            };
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

    fn decide(&self, is_final: bool) -> Result<Successor, Refusal> {
        let Failover { record, policy, task, .. } = *self;
        let (nodes, abandoned, detached) = (&self.seen.nodes, &self.abandoned, &task.detached);
        Election { nodes, record, policy, detached, preferred: task.preferred, abandoned, is_final }.decide()
    }

    /// Returns the standbys that have answered the last query.
    fn standbys(&self) -> Vec<NodeId> {
        let is_standby = |node: &CheckedNode| node.answer().is_some_and(|answer| answer.in_recovery);
        self.seen.select(|node| is_standby(node) && !self.abandoned.contains(&node.id()))
    }

    /// Returns the standbys that report to stream from a server that may be the lost primary.
    fn streaming(&self) -> Vec<NodeId> {
        let nodes = &self.seen.nodes;
        let old = self.record.primary_node(nodes).map(CheckedNode::id);
        let follows_other = |node: &CheckedNode| {
            let mut others = nodes.iter().filter(|other| other.claims_primary() && Some(other.id()) != old);
            others.any(|other| follows(node, other, nodes) == Some(true))
        };
        self.seen
            .select(|node| node.is_receiving() && !streams_from_standby(node, nodes) && !follows_other(node))
    }

    /// Stops the WAL receivers, after a test that none of them can connect to the primary.
    fn isolate_standbys(&mut self) -> Result<(), Obstacle> {
        let old = self.record.primary_node(&self.seen.nodes);
        let is_gone = old.is_some_and(|old| matches!(old.reply, Reply::Failed(_)) || old.answer().is_some());
        let needs_test = !is_gone || !self.streaming().is_empty();
        self.stop_receivers();
        if !needs_test {
            return Ok(());
        }
        // These report `streaming` also if the primary is silent. Only new WAL tells that it is not.
        let stuck = self.streaming();
        let received =
            |seen: &Observations, id| seen.node(id).and_then(CheckedNode::answer).map(|it| it.received);
        let before: Vec<_> = stuck.iter().map(|id| received(&self.seen, *id)).collect();
        let mut tested = self.seen.select(|node| node.answer().is_some_and(Answer::is_receiver_stopped));
        tested.retain(|node| !self.stranded.contains(node));
        let has_backlog =
            |id: &NodeId| self.seen.node(*id).and_then(CheckedNode::answer).is_some_and(Answer::has_backlog);
        if let Some(node) = tested.first().filter(|_| !is_gone && tested.iter().all(has_backlog)) {
            return Err(Obstacle::StillReplaying(*node));
        }
        let failed = self.seen.change(&tested, Change::Release).len();
        if let Some(node) = stuck.first().filter(|_| failed == tested.len()) {
            return Err(Obstacle::StillStreaming(*node));
        }
        let until = self.seen.servers.now() + CONNECT_TIME;
        let mut is_over = false;
        while !is_over {
            self.seen.servers.sleep(POLL_INTERVAL);
            // A hung server delays the result of a query, so the last one must begin after the limit.
            is_over = self.seen.servers.now() >= until;
            self.seen.refresh(&self.standbys());
            let has_moved = |id: &NodeId| {
                stuck
                    .iter()
                    .zip(&before)
                    .all(|(node, before)| node != id || received(&self.seen, *id) != *before)
            };
            if let Some(node) = self.streaming().into_iter().find(has_moved) {
                return Err(Obstacle::PrimaryReachable(node));
            }
        }
        self.stop_receivers();
        Ok(())
    }

    /// Waits until the receivers have stopped, or for [`STOP_TIME`].
    fn stop_receivers(&mut self) {
        let mut awaited = self.standbys();
        self.stopped.retain(|node| !awaited.contains(node));
        self.stopped.extend(&awaited);
        let failed = self.seen.change(&awaited, Change::StopReceiver);
        awaited.retain(|node| failed.iter().all(|error| error.node != *node));
        // A standby may start one more receiver before it has read its configuration, so two results must agree.
        let (until, mut was_stopped) = (self.seen.servers.now() + STOP_TIME, false);
        loop {
            self.seen.servers.sleep(POLL_INTERVAL);
            self.seen.refresh(&self.standbys());
            let is_running = |answer: &Answer| answer.in_recovery && !answer.is_receiver_stopped();
            let is_stopped = !awaited.iter().filter_map(|id| self.seen.node(*id)?.answer()).any(is_running);
            if is_stopped && was_stopped || self.seen.servers.now() >= until {
                return;
            }
            was_stopped = is_stopped;
        }
    }
}

fn promotion_failed(why: String) -> Refusal {
    Refusal { obstacle: Obstacle::PromotionFailed(why), candidate: None, loss: None }
}
