//! Tests through the standbys whether the primary is still alive, because it may be only pgbalancer that is
//! cut off from it.
//!
//! A WAL receiver still reports `streaming` until `wal_receiver_timeout`, by default a minute after its
//! source went silent, so that status does not prove that the primary lives. A standby without a receiver may
//! be busy with its archive or its replay, so that does not prove that the primary is dead. We therefore
//! collect evidence in this order:
//!
//! 1. **Messages.** If a receiver gets a message, its source is alive. Under load this ends the test before
//!    anything was changed.
//! 2. **A ping.** An idle primary sends nothing, so we make the receivers request a reply, and a receiver
//!    that gets none exits. This uses the existing connection, so it also works if the replay is blocked, or
//!    if new logins are slow or fail.
//! 3. **New connections,** because the primary may have restarted. Only connection attempts that we have
//!    observed count.

use std::collections::BTreeMap;
use std::time::Duration;

use super::replace::Failover;
use crate::probe::{Answer, CheckedNode, Reply, StartupWait, follows, streams_from_standby};
use crate::promotion::{Change, RefusalReason};
use base::types::NodeId;

/// Time in which a receiver notices that its source has closed the connection.
const CLOSE_TIME: Duration = Duration::from_millis(500);

/// Time after a ping in which a receiver either gets a reply or exits.
const PING_TIME: Duration = Duration::from_secs(3);

/// Time in which a WAL receiver logs in to a running primary.
const CONNECT_TIME: Duration = Duration::from_secs(1);
/// Time in which a standby starts a WAL receiver.
const START_TIME: Duration = Duration::from_secs(5);

/// Factor for [`CONNECT_TIME`] and [`START_TIME`] if new connections are the only evidence that the primary
/// is down.
const CAUTION: u32 = 4;

/// Usual duration of the test if the primary's host does not answer and no standby is connected to it. The failover
/// shortens its wait for a restart of the primary by this time, because the test takes that long anyway.
pub(super) const SILENT_TEST_TIME: Duration = CONNECT_TIME.saturating_mul(CAUTION + 1);

/// A standby that was seen pausing this many times has made two attempts to connect in between. [`WAKE_TIME`]
/// is the time in which it reacts to a reload, so that one pause is not counted twice.
const PAUSES: u32 = 3;
const WAKE_TIME: Duration = Duration::from_millis(300);

/// The attempts of a standby to connect. A refused attempt is too short to be observed, so the pauses between
/// attempts are counted.
#[derive(Default)]
struct Attempts {
    connecting_since: Option<Duration>,
    pauses: u32,
    woken_at: Duration,
}

/// For each standby that streams from the lost primary, the time of the last message that it has received.
type Messages = BTreeMap<NodeId, Option<String>>;

impl Failover<'_> {
    /// Tests that no standby reaches the primary, and then stops the WAL receivers, so that the *election*, which
    /// chooses the standby to promote, compares final positions.
    ///
    /// # Errors
    /// The primary is alive or starting, or no standby could test it.
    pub(super) fn isolate_standbys(&mut self) -> Result<(), RefusalReason> {
        let old = self.record.primary_node(&self.seen.nodes);

        // We already have evidence that the primary is gone if its host reports that no server runs, or if
        // the server answers but the election has not accepted it as the primary. A timeout proves nothing,
        // because the network may be the cause.
        let is_gone = old.is_some_and(|old| matches!(old.reply, Reply::Failed(_)) || old.answer().is_some());

        // After a crash, the receivers need a moment to notice that their connections are closed.
        let until = self.seen.servers.now() + CLOSE_TIME;
        while is_gone && !self.messages().is_empty() && self.seen.servers.now() < until {
            self.poll();
        }
        let before = self.messages();

        // After a plain crash, the server is gone and no standby streams from it, so the slow tests are
        // skipped. Otherwise we ping the primary, and then restart the receivers to see whether they can
        // connect again.
        if !is_gone || !before.is_empty() {
            let has_timed_out = self.ping(&before)?;
            self.stop_receivers();
            self.test_connections(before, is_gone || has_timed_out)?;
        }
        if !self.seen.servers.restart_time().is_zero() {
            // The primary was shut down cleanly or is about to start, and still has time left to come back. Meanwhile
            // the receivers go on trying to connect, so they also notice a primary that returns where pgbalancer cannot
            // see it.
            let before = self.messages();
            self.await_restart(Duration::ZERO)?;
            if self.record.primary_node(&self.seen.nodes).is_some_and(CheckedNode::claims_primary) {
                return Err(RefusalReason::PrimaryStarts);
            }
            self.listen(&before)?;
        }
        self.stop_receivers();
        Ok(())
    }

    /// Returns the standbys that seem to stream from the lost primary, each with the time of its last
    /// message. Cascading standbys and those of another primary say nothing about it, and are left out.
    fn messages(&self) -> Messages {
        let nodes = &self.seen.nodes;
        let old = self.old_primary();
        let follows_other = |node: &CheckedNode| {
            let mut others = nodes.iter().filter(|other| other.claims_primary() && Some(other.id()) != old);
            others.any(|other| follows(node, other, nodes) == Some(true))
        };
        let streaming = nodes
            .iter()
            .filter(|node| node.is_receiving() && !streams_from_standby(node, nodes) && !follows_other(node));
        streaming.filter_map(|node| Some((node.id(), node.answer()?.last_message.clone()))).collect()
    }

    /// Queries the standbys again, and fails if one of them has heard from the primary: it has a newer
    /// message than in `before`, or has begun to stream.
    fn listen(&mut self, before: &Messages) -> Result<(), RefusalReason> {
        self.poll();
        let heard = self.messages().into_iter().find(|(node, last)| before.get(node) != Some(last));
        heard.map_or(Ok(()), |(node, _)| Err(RefusalReason::PrimaryReachable(node)))
    }

    /// Steps 1 and 2 of the test: listens for messages, and then makes the receivers request one. Fails if
    /// the primary answers. Returns true if a receiver has timed out, which is evidence that the primary is
    /// down.
    fn ping(&mut self, before: &Messages) -> Result<bool, RefusalReason> {
        self.listen(before)?;
        let mut pinged: Vec<NodeId> = self.messages().into_keys().collect();
        self.change_receivers(&mut pinged, Change::Ping);
        let until = self.seen.servers.now() + PING_TIME;
        while self.messages().keys().any(|node| pinged.contains(node)) && self.seen.servers.now() < until {
            self.listen(before)?;
        }
        Ok(pinged.iter().filter_map(|id| self.answer(*id)).any(|it| it.is_receiving == Some(false)))
    }

    /// Step 3 of the test: lets the stopped receivers connect again, and fails if one of them succeeds.
    /// `has_evidence` is true if an earlier step already indicates that the primary is down; without it, we
    /// wait longer.
    fn test_connections(
        &mut self,
        mut before: Messages,
        mut has_evidence: bool,
    ) -> Result<(), RefusalReason> {
        // Let the stopped receivers run again (`Release`), so that they try to connect. Standbys of a primary that was
        // replaced earlier (`stranded`) stay stopped, because they would test the wrong server.
        let mut tested = self.seen.select(|node| node.answer().is_some_and(Answer::is_receiver_stopped));
        before.retain(|node, _| !tested.contains(node));
        tested.retain(|node| !self.stranded.contains(node));
        self.change_receivers(&mut tested, Change::Release);
        let begun = self.seen.servers.now();
        let factor = if has_evidence { 1 } else { CAUTION };
        let mut open: BTreeMap<NodeId, Attempts> =
            tested.into_iter().map(|id| (id, Attempts { woken_at: begun, ..Attempts::default() })).collect();
        loop {
            // A hung server delays the result of a query. So time limits are compared with the start of the
            // query, which makes sure that the last answer is from after the limit.
            let asked_at = self.seen.servers.now();
            self.listen(&before)?;
            let now = self.seen.servers.now();
            let mut pausing = Vec::new();

            // A standby has finished its test if it was refused twice, or if one attempt hangs for too long.
            // Either is evidence that the primary is down.
            open.retain(|id, attempts| {
                let Some(answer) =
                    self.answer(*id).filter(|it| it.in_recovery && it.is_receiving != Some(true))
                else {
                    return false;
                };
                attempts.connecting_since =
                    answer.has_receiver.then(|| attempts.connecting_since.unwrap_or(now));
                if answer.startup_wait == StartupWait::Retry && asked_at >= attempts.woken_at + WAKE_TIME {
                    attempts.pauses += 1;
                    pausing.push(*id);
                }
                let has_failed = attempts.pauses >= PAUSES
                    || attempts
                        .connecting_since
                        .is_some_and(|since| asked_at >= since + CONNECT_TIME * factor);
                has_evidence |= has_failed;
                !has_failed
            });
            pausing.retain(|id| open.contains_key(id));
            // `Release` reloads the configuration, which ends the standby's wait for
            // `wal_retrieve_retry_interval`.
            self.seen.change(&pausing, Change::Release);
            open.iter_mut()
                .filter(|(id, _)| pausing.contains(id))
                .for_each(|(_, it)| it.woken_at = self.seen.servers.now());

            // Go on while a standby may still make its attempt. One that has WAL to replay first gets only a
            // moment, because it may be delayed on purpose.
            let awaited = open.keys().find(|id| !self.answer(**id).is_some_and(Answer::has_backlog));
            let reason = match (awaited, open.keys().next()) {
                (Some(_), _) if asked_at < begun + START_TIME * factor => continue,
                (None, Some(_)) if asked_at < begun + CONNECT_TIME => continue,
                (Some(node), _) => Some(RefusalReason::Untested(*node)),
                (None, Some(node)) => Some(RefusalReason::StillReplaying(*node)),
                (None, None) => self.messages().into_keys().next().map(RefusalReason::StillStreaming),
            };
            // No standby has reached the primary. Untested standbys prevent the failover only if nothing
            // shows that the primary is down.
            return match reason {
                Some(reason) if !has_evidence => Err(reason),
                _ => Ok(()),
            };
        }
    }
}
