//! Gives a primary that was shut down cleanly the time to start again, before a standby replaces it.
//!
//! A clean shutdown ends the connection of the replication check with an error that no crash sends. The check notes
//! the time in the probe of the node, renews it until the server has stopped, and clears it at the next answer.
//! Without such a note the failure counts as a crash, and nothing waits.
//!
//! For example, a shutdown begins at 0 s and writes its checkpoint until 8 s. With a grace time of 10 s, the server must
//! be started by 18 s. Its start may take longer, because a server that refuses logins is never replaced.

use std::time::Duration;

use super::{POLL_INTERVAL, Servers};
use crate::base::sys::clock;
use crate::base::types::NodeId;
use crate::cluster::failover::Replacement;
use crate::cluster::probe::Reply;
use crate::cluster::succession::{Change, Obstacle, Refusal};
use crate::state::config::Config;
use crate::state::shm::Segment;

/// Time in which the replication check queries a primary that was lost.
const CHECK_TIME: Duration = Duration::from_secs(2);
/// Interval of the logins to a server that restarts.
const LOGIN_INTERVAL: Duration = Duration::from_millis(100);

/// The wait for the restart of a lost primary.
pub struct RestartGrace {
    segment: Segment,
    primary: NodeId,
    time: Duration,
    /// An earlier answer of the server says nothing about its failure (CLOCK_MONOTONIC in microseconds).
    begun_at: u64,
}

impl RestartGrace {
    /// Leaves two thirds of `failover_wait_timeout` for the shutdown, and for the start or the failover.
    pub fn new(segment: Segment, config: &Config, primary: NodeId) -> RestartGrace {
        RestartGrace {
            segment,
            primary,
            time: config.failover_wait_timeout / 3,
            begun_at: clock::monotonic_micros(),
        }
    }

    /// Returns when the server answers, or may be replaced. A long shutdown is reported as a refusal.
    pub(super) fn wait(&self, servers: &mut dyn Servers, task: &Replacement) -> Result<(), Refusal> {
        let (node, started) = (self.primary, servers.now());
        while (1..self.begun_at).contains(&self.segment.nodes.get(node).probe.asked_at)
            && servers.now() < started + CHECK_TIME
        {
            servers.sleep(POLL_INTERVAL / 4);
        }
        if !self.is_running() {
            return Ok(());
        }
        // The supervisor would hold a line of output back until the next one, because it may be the result.
        crate::log!(Log, "node {node} was shut down: waiting {} s for its restart", self.time.as_secs());
        loop {
            let is_running = self.is_running();
            match servers.observe(&[node]).pop().map(|node| node.reply) {
                Some(Reply::Answered(_)) => break,
                Some(Reply::Refused(_)) if servers.now() >= started + self.time => {
                    return Err(Refusal {
                        obstacle: Obstacle::PrimaryRuns(node),
                        candidate: None,
                        loss: None,
                    });
                }
                _ if is_running => servers.sleep(LOGIN_INTERVAL),
                _ => return Ok(()),
            }
        }
        wake_standbys(servers, &task.nodes);
        Ok(())
    }

    /// True if a clean shutdown has ended less than the grace time ago, or has not ended.
    fn is_running(&self) -> bool {
        let since = |at| Duration::from_micros(clock::monotonic_micros().saturating_sub(at));
        self.segment.nodes.get(self.primary).probe.shutdown_at.is_some_and(|at| since(at) < self.time)
    }
}

/// Ends the pause of the standbys before their next attempt to connect, for which synchronous commits would wait.
fn wake_standbys(servers: &mut dyn Servers, nodes: &[NodeId]) {
    let mut waiting = servers.observe(nodes);
    waiting.retain(|node| {
        node.answer().is_some_and(|it| it.in_recovery && !it.has_receiver && it.fence().is_none())
    });
    // Without a fence, this only reloads the configuration. If it fails, the standby connects some seconds later.
    servers.apply(&waiting.iter().map(|node| (node.id(), Change::Release)).collect::<Vec<_>>());
}
