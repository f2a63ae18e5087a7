//! Gives a primary that was shut down cleanly the time to start again, before a standby replaces it.
//!
//! A clean shutdown ends the connection of the replication check with an error that no crash sends. The check notes
//! the time in the probe of the node, renews it until the server has stopped, and clears it at the next answer.
//! Without such a note the failure counts as a crash, and nothing waits.
//!
//! For example, a shutdown begins at 0 s and writes its checkpoint until 8 s. With a grace time of 10 s, the server must
//! be started by 18 s. Its start may take longer, because a server that refuses logins is never replaced.
//!
//! A host that reboots is silent, so the standbys must test it (`primary_liveness`). That test runs in the last seconds of the wait.

use std::thread;
use std::time::{Duration, Instant};

use super::POLL_INTERVAL;
use super::replace::Failover;
use crate::probe::{CheckedNode, Reply};
use crate::promotion::{Change, RefusalReason};
use base::sys::clock::Monotonic;
use base::types::NodeId;
use state::config::Config;
use state::shm::Segment;

/// Time in which the replication check queries a primary that was lost.
const CHECK_TIME: Duration = Duration::from_secs(2);
/// Interval of the logins to a server that restarts.
const LOGIN_INTERVAL: Duration = Duration::from_millis(100);

/// The time for the restart of a lost primary.
pub struct RestartGrace {
    primary: NodeId,
    time: Duration,
    /// An earlier answer of the server says nothing about its failure.
    begun_at: Monotonic,
}

impl RestartGrace {
    /// Leaves two thirds of `failover_wait_timeout` for the shutdown, and for the start or the failover.
    pub fn new(config: &Config, primary: NodeId) -> RestartGrace {
        RestartGrace { primary, time: config.failover_wait_timeout / 3, begun_at: Monotonic::now() }
    }

    /// Waits until the replication check has queried the primary after its failure, because only then can we
    /// tell a clean shutdown from a crash.
    pub(super) fn await_check(&self, segment: &Segment) {
        let node = self.primary;
        let started = Instant::now();
        while (1..self.begun_at.as_micros()).contains(&segment.nodes.get(node).probe.asked_at)
            && started.elapsed() < CHECK_TIME
        {
            thread::sleep(POLL_INTERVAL / 4);
        }
        if !self.time_left(segment).is_zero() {
            // The supervisor would hold a line of output back until the next one, because it may be the result.
            base::log!(Log, "node {node} was shut down: waiting {} s for its restart", self.time.as_secs());
        }
    }

    /// Returns the rest of the grace time; zero after a crash.
    pub(super) fn time_left(&self, segment: &Segment) -> Duration {
        let Some(at) = segment.nodes.get(self.primary).probe.shutdown_at else { return Duration::ZERO };
        self.time.saturating_sub(Monotonic::from_micros(at).elapsed())
    }
}

impl Failover<'_> {
    /// Waits until the old primary answers, or its time for a restart is over. For a silent host, the wait
    /// ends earlier by `lead`, so that the caller can use that time to test the host through the standbys.
    ///
    /// # Errors
    /// The time is over, but the server is running and refuses logins, as it does during a long shutdown or
    /// start.
    pub(super) fn await_restart(&mut self, lead: Duration) -> Result<(), RefusalReason> {
        let time = self.seen.servers.restart_time();
        let Some(old) = self.old_primary() else { return Ok(()) };
        if time.is_zero() {
            return Ok(());
        }
        let until = self.seen.servers.now() + time;
        loop {
            let left = self.seen.servers.restart_time();
            match self.seen.node(old).map(|node| &node.reply) {
                Some(Reply::Answered(_)) => break,
                Some(Reply::Refused(_)) if self.seen.servers.now() >= until => {
                    return Err(RefusalReason::PrimaryRuns(old));
                }
                Some(Reply::TimedOut) if left <= lead => break,
                _ if left.is_zero() => break,
                _ => self.seen.servers.sleep(LOGIN_INTERVAL),
            }
            self.seen.refresh(&[old]);
        }

        // The answers of the other nodes are old by now. If the primary is back with its data, its standbys
        // should connect at once.
        self.seen.refresh(&self.seen.select(|node| node.id() != old));
        if self.seen.node(old).is_some_and(CheckedNode::claims_primary)
            && self.record.find_rolled_back(&self.seen.nodes).is_none()
        {
            self.wake_standbys();
        }
        Ok(())
    }

    /// Ends the pause of the standbys before their next attempt to connect, for which synchronous commits would wait.
    fn wake_standbys(&mut self) {
        let waiting = self.seen.select(|node| {
            node.answer().is_some_and(|it| it.in_recovery && !it.has_receiver && it.fence().is_none())
        });
        // Without a fence, this only reloads the configuration. If it fails, the standby connects some seconds later.
        self.seen.change(&waiting, Change::Release);
    }
}
