//! Splits the server's response to a read batch into the answers for its sessions. A *read batch* consists of reads of several
//! sessions, its *members*, that were sent together on one connection.
//!
//! The answers arrive in the order of the reads, and each is delivered as soon as it is complete. After an error, a notice or a
//! long silence, the batch is *abandoned*: the sessions without an answer handle their requests again, and we read the rest of the
//! response only to find out whether the connection can be used again.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use super::{BatchAnswer, BatchHost, BatchedStatement};
use crate::session::auto_prepare::{Held, HeldAnswers};
use crate::session::worker_state::{CancelTarget, WorkerTask, discard_measurement, end_measurement};
use base::net::Transport;
use base::sys::clock;
use base::types::{NodeId, PoolSlot};
use routing::route::adaptive::Outcome;
use routing::statement::preparation::Wait;
use state::shm::{GainTime, Purpose, Unprepared};

/// After this time without an answer, the batch is abandoned. One of its reads may be waiting for a lock, and the others must not
/// wait behind it.
const OVERDUE: Duration = Duration::from_millis(250);

/// After this time without an answer, the connection of an abandoned batch is closed. Its server may hang.
const HUNG: Duration = Duration::from_secs(10);

/// Why a batch is abandoned.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// The first unanswered read has failed, or the connection has.
    Failure,
    /// The server has sent a notice. We cannot tell which read has caused it.
    Notice,
    /// The server is still working on the first unanswered read, which is too slow or too large for a batch.
    SlowRead,
}

/// Reads that have been sent to a server together.
pub(crate) struct ReadBatch {
    pool_slot: PoolSlot,
    node: NodeId,
    /// The reads that have no answer yet, in the order in which they were sent.
    members: VecDeque<BatchedStatement>,
    /// Number of reads that were sent.
    size: u32,
    answers: HeldAnswers,
    sent: Instant,
    /// When the last answer was complete, or else when the batch was sent.
    last_end: Instant,
    is_abandoned: bool,
}

impl ReadBatch {
    pub(super) fn new(
        pool_slot: PoolSlot,
        node: NodeId,
        members: Vec<BatchedStatement>,
        now: Instant,
    ) -> ReadBatch {
        ReadBatch {
            pool_slot,
            node,
            size: members.len() as u32,
            members: members.into(),
            answers: HeldAnswers::default(),
            sent: now,
            last_end: now,
            is_abandoned: false,
        }
    }

    pub(super) fn pool_slot(&self) -> PoolSlot {
        self.pool_slot
    }

    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.last_end + if self.is_abandoned { HUNG } else { OVERDUE } <= now
    }

    /// Handles bytes from the server. Returns true if more will follow. Otherwise the batch has ended, and its connection has been
    /// released or closed.
    pub(crate) fn on_data(
        &mut self,
        host: &mut impl BatchHost,
        wire: &mut dyn Transport,
        mut bytes: &[u8],
    ) -> bool {
        let mut settings = Vec::new();
        loop {
            // Each round reads up to the next message that is not part of an answer. In the previous round, a session that got
            // its answer may have closed the connection.
            let Some(connection) = host.pool_and_worker().0.get(self.pool_slot) else {
                self.abandon(host, wire, Cause::Failure);
                return false;
            };
            let (end, message) = self.answers.read(&mut connection.stream, &mut bytes);
            if end == Held::Setting {
                settings.extend_from_slice(&message);
                continue;
            }

            // A reload must be handled before the answers, because it may have made them wrong.
            if !settings.is_empty() {
                self.on_server_reload(host, wire, &std::mem::take(&mut settings));
            }
            if !self.deliver_answers(host, wire) {
                host.pool_and_worker().0.close_connection(wire, self.pool_slot);
                return false;
            }

            match end {
                Held::Kept => return true,
                Held::TooLong if !self.is_abandoned => self.abandon(host, wire, Cause::SlowRead),
                Held::TooLong | Held::Setting => {}
                Held::Error => {
                    if let Some(failed) = self.members.front() {
                        // A statement that fails repeatedly is kept out of batches for a while.
                        failed.read.entry().batch_limit.note_outcome(false);
                    }
                    self.abandon(host, wire, Cause::Failure)
                }
                Held::Notice => self.abandon(host, wire, Cause::Notice),
                Held::Ready => {
                    self.on_ready(host, wire);
                    return false;
                }
                Held::Unexpected => {
                    self.abandon(host, wire, Cause::Failure);
                    host.pool_and_worker().0.close_connection(wire, self.pool_slot);
                    return false;
                }
            }
        }
    }

    /// Called when the connection of the batch has been lost.
    pub(crate) fn on_connection_lost(mut self, host: &mut impl BatchHost, wire: &mut dyn Transport) {
        self.abandon(host, wire, Cause::Failure);
    }

    /// Called when the server has been silent for too long. The first time, this abandons the batch and cancels its statement; it
    /// then returns true, because the rest of the response is still to come. The second time, it closes the connection.
    pub(crate) fn on_overdue(&mut self, host: &mut impl BatchHost, wire: &mut dyn Transport) -> bool {
        if self.is_abandoned {
            host.pool_and_worker().0.close_connection(wire, self.pool_slot);
            return false;
        }
        self.abandon(host, wire, Cause::SlowRead);
        true
    }

    /// Gives the complete answers to their sessions, and records their times. Returns false if the server has sent more answers
    /// than there are reads.
    fn deliver_answers(&mut self, host: &mut impl BatchHost, wire: &mut dyn Transport) -> bool {
        // The server sends many answers at once, so each gets an equal share of the time since the previous ones. The time of the
        // first answers includes a network round trip, which says nothing about the reads.
        let (pool, shared) = host.pool_and_worker();
        let count = u32::try_from(self.answers.count()).unwrap_or(u32::MAX);
        let delay = if self.last_end == self.sent {
            pool.connections.round_trips.get(self.node)
        } else {
            Duration::ZERO
        };
        let total = shared.now.saturating_duration_since(self.last_end);
        let wait = Wait { end: shared.now, total, reads: count.max(1) };
        if count > 0 {
            self.last_end = shared.now;
            if let Some(first) = self.members.front() {
                shared.stalls.note_answer(self.node, wait, first.read.values());
            }
        }

        for index in 0..self.answers.count() {
            let member = match self.members.pop_front() {
                Some(member) => member,
                None if self.is_abandoned => continue,
                None => return false,
            };
            let shared = host.pool_and_worker().1;
            let messages = self.answers.get(index);
            let batch_limit = &member.read.entry().batch_limit;
            member.read.note_time(&mut shared.stalls, self.node, wait, self.size);
            if self.members.is_empty() {
                batch_limit.note_outcome(true);
            }
            // The size and the time of the answer decide how large the next batches of this statement may be.
            batch_limit.note_answer(messages.len(), count, total.saturating_sub(delay));
            if let Some(measurement) = member.measurement {
                // Load balancing gets the whole time. With the time per read, the node with the largest batches would look fastest,
                // and would attract all reads.
                end_measurement(shared, measurement, clock::micros(total), Outcome::Ok);
            }
            let answer = BatchAnswer { node: self.node, messages, duration: total / count.max(1) };
            host.deliver(wire, &member, answer);
        }
        self.answers.remove_complete();
        true
    }

    /// Handles ParameterStatus messages, which mean that the server has reloaded its configuration.
    ///
    /// A prepared statement that the connection keeps for all sessions still has its literals as they were read under the old
    /// settings, such as the old TimeZone. So the connection drops its kept statements, and if any read of the batch has used an
    /// automatically prepared one, all run again.
    fn on_server_reload(&mut self, host: &mut impl BatchHost, wire: &mut dyn Transport, settings: &[u8]) {
        host.pool_and_worker().0.held(self.pool_slot).close_shared(0);
        if !self.members.iter().any(|member| member.read.has_substitute()) {
            return;
        }
        for member in &self.members {
            host.with_session(wire, member.session, |ctx, core| {
                member.forward_settings(ctx, core, self.node, settings)
            });
        }
        self.abandon(host, wire, Cause::Failure);
    }

    /// Handles the ReadyForQuery that ends the response, and returns the connection to the pool if it is fit for that.
    fn on_ready(&mut self, host: &mut impl BatchHost, wire: &mut dyn Transport) {
        // No read should be left. If one is, we have misunderstood the response, and no longer trust the connection.
        let is_complete = self.members.is_empty();
        self.abandon(host, wire, Cause::Failure);

        let (pool, shared) = host.pool_and_worker();
        let total = shared.now.saturating_duration_since(self.sent);
        pool.connections.round_trips.note(self.node, total);
        let Some(connection) = pool.get(self.pool_slot) else { return };
        // The batch may have replaced or dropped the unnamed statement.
        connection.statements.remove(b"");
        if is_complete && connection.can_release_shared() && shared.cluster.is_usable(connection.node) {
            pool.release_batch(wire, self.pool_slot, Some(total / self.size), shared.now);
        } else {
            pool.close_connection(wire, self.pool_slot);
        }
    }

    /// Lets the sessions that have no answer yet handle their requests again.
    fn abandon(&mut self, host: &mut impl BatchHost, wire: &mut dyn Transport, cause: Cause) {
        self.is_abandoned = true;

        // Keep the statements that may be to blame out of the next batches. An error alone does not exclude a statement.
        let suspects = match cause {
            Cause::Failure => 0,
            Cause::SlowRead => 1,
            Cause::Notice => self.members.len(),
        };
        for member in self.members.iter().take(suspects) {
            member.read.entry().batch_limit.exclude();
        }

        // If the first unanswered read was prepared automatically, the failure is held against the prepared statement that ran in
        // its place, and the statistics count the time as lost.
        let (pool, shared) = host.pool_and_worker();
        let reason = if cause == Cause::SlowRead { Unprepared::Slower } else { Unprepared::Failed };
        let time = shared.now.saturating_duration_since(self.last_end);
        for (at, member) in self.members.iter().enumerate() {
            let is_cause = at == 0 && member.read.has_substitute();
            member.read.give_up(pool.get(self.pool_slot), is_cause.then_some((reason, time)));
            if is_cause {
                shared.count_time(GainTime::FailedSpeculations, time);
                pool.count_own_queries(Purpose::Attempts, 1);
            }
        }
        let repeated = shared.segment.counters.of(shared.worker, self.node).repeated_reads;
        repeated.fetch_add(self.members.len() as u64, Relaxed);

        // After a failure, only the failed read must run alone, so that its client gets the error. The server has merely skipped
        // the others, and they may join another batch.
        for (at, member) in std::mem::take(&mut self.members).into_iter().enumerate() {
            if let Some(measurement) = member.measurement {
                discard_measurement(host.pool_and_worker().1, measurement);
            }
            let is_alone = at == 0 || cause != Cause::Failure;
            host.with_session(wire, member.session, |ctx, core| {
                core.repeat_batched(ctx, member.number, is_alone)
            });
        }

        // Nobody needs the result of the slow read any more.
        let (pool, shared) = host.pool_and_worker();
        if cause == Cause::SlowRead
            && let Some(target) =
                pool.peek(self.pool_slot).and_then(|it| CancelTarget::of(self.pool_slot, it))
        {
            shared.tasks.push(WorkerTask::CancelStatements { client: None, targets: vec![target] });
        }
    }
}
