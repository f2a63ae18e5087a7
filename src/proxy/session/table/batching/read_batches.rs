//! Read batches: short reads of several sessions that are sent to a server together, with one Sync.
//!
//! Only reads that wait for a connection are batched (`pool::BatchOffer`); none waits for others to join. A session keeps
//! its request in the input buffer until the complete answer is there, as if it still waited for a connection. So it can
//! leave the batch at any time: it is cancelled, closed or sent elsewhere without the server. If something goes wrong, the
//! reads without an answer are simply sent again, one by one.
//!
//! `balanced::held` splits the response of the server, and `balanced::batch` is the part of a session.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use super::SessionTable;
use crate::session::balanced::{BatchedStatement, Held, HeldAnswers};
use crate::session::worker_state::{discard_measurement, end_measurement};
use base::net::Transport;
use base::sys::clock;
use base::types::{NodeId, PoolSlot};
use routing::route::adaptive::Outcome;
use routing::statement::preparation::Wait;
use state::shm::{GainTime, Purpose, Unprepared};

/// Time without an answer after which the reads of a batch are sent again, one by one: the server may wait for a lock.
const OVERDUE: Duration = Duration::from_millis(250);
/// Time after which the connection of an overdue batch is closed. Its server may hang.
const HUNG: Duration = Duration::from_secs(10);

/// Why a batch does not answer its remaining reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AbandonCause {
    /// The first read has failed, or the connection.
    Failure,
    /// One of the reads has caused a notice.
    Notice,
    /// The server still works for the first read, which takes too long for a batch.
    SlowRead,
}

/// Time that a server has needed for the answers that arrived together.
#[derive(Clone, Copy)]
struct Pace {
    count: u32,
    total: Duration,
    /// Part of `total` that the network explains. Only the first answers have one.
    delay: Duration,
}

/// Reads that were sent to a server together.
pub(crate) struct ReadBatch {
    pool_slot: PoolSlot,
    node: NodeId,
    /// Reads without an answer, in the order of sending.
    members: VecDeque<BatchedStatement>,
    /// Number of reads that were sent.
    size: u32,

    answers: HeldAnswers,
    sent: Instant,
    /// When the last answer was complete, or the batch was sent.
    last_end: Instant,
    /// No answer is expected any more: the rest of the response is dropped.
    is_abandoned: bool,
}

impl ReadBatch {
    /// Determines the time for the answers that are complete now. The server sends many at once, so each gets an equal
    /// share.
    fn note_answers(&mut self, count: usize, round_trip: Duration, now: Instant) -> Pace {
        let delay = if self.last_end == self.sent { round_trip } else { Duration::ZERO };
        let total = now.saturating_duration_since(self.last_end);
        if count > 0 {
            self.last_end = now;
        }
        Pace { count: u32::try_from(count).unwrap_or(u32::MAX), total, delay }
    }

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
}

impl SessionTable {
    fn take_read_batch(&mut self, pool_slot: PoolSlot) -> Option<ReadBatch> {
        self.read_batches.extract_if(.., |batch| batch.pool_slot == pool_slot).next()
    }

    /// Handles a part of the response to a batch.
    pub(crate) fn on_read_batch_data(
        &mut self,
        wire: &mut dyn Transport,
        pool_slot: PoolSlot,
        mut bytes: &[u8],
    ) {
        let Some(mut batch) = self.take_read_batch(pool_slot) else { return };
        let mut settings = Vec::new();
        loop {
            // A step of a member may have closed the connection.
            let Some(connection) = self.pool.get(pool_slot) else {
                return self.abandon(wire, &mut batch, AbandonCause::Failure);
            };
            let (end, message) = batch.answers.read(&mut connection.stream, &mut bytes);
            if end == Held::Setting {
                settings.extend_from_slice(&message);
                continue;
            }
            if !settings.is_empty() {
                self.on_server_reload(wire, &mut batch, &std::mem::take(&mut settings));
            }
            let pace = batch.note_answers(
                batch.answers.count(),
                self.pool.connections.round_trips.get(batch.node),
                self.shared.now,
            );
            let wait = Wait { end: self.shared.now, total: pace.total, reads: pace.count.max(1) };
            if pace.count > 0
                && let Some(first) = batch.members.front()
            {
                self.shared.stalls.note_answer(batch.node, wait, first.values());
            }
            for index in 0..batch.answers.count() {
                match batch.members.pop_front() {
                    Some(member) => {
                        member.note_time(&mut self.shared.stalls, batch.node, wait, batch.size);
                        if batch.members.is_empty() {
                            member.route_entry().batch_limit.note_outcome(true);
                        }
                        self.deliver(wire, batch.node, member, batch.answers.get(index), pace)
                    }
                    None if batch.is_abandoned => {}
                    None => return self.pool.close_connection(wire, pool_slot),
                }
            }
            batch.answers.remove_complete();
            match end {
                Held::Kept => return self.read_batches.push(batch),
                Held::TooLong if !batch.is_abandoned => {
                    self.abandon(wire, &mut batch, AbandonCause::SlowRead)
                }
                Held::TooLong | Held::Setting => {}
                Held::Error => {
                    if let Some(failed) = batch.members.front() {
                        failed.route_entry().batch_limit.note_outcome(false);
                    }
                    self.abandon(wire, &mut batch, AbandonCause::Failure)
                }
                Held::Notice => self.abandon(wire, &mut batch, AbandonCause::Notice),
                Held::Ready => {
                    let is_complete = batch.members.is_empty();
                    self.abandon(wire, &mut batch, AbandonCause::Failure);
                    let total = self.shared.now.saturating_duration_since(batch.sent);
                    self.pool.connections.round_trips.note(batch.node, total);
                    let read_time = total / batch.size;
                    return self.release_batch_connection(wire, pool_slot, is_complete, read_time);
                }
                Held::Unexpected => {
                    self.abandon(wire, &mut batch, AbandonCause::Failure);
                    return self.pool.close_connection(wire, pool_slot);
                }
            }
        }
    }

    /// Handles ParameterStatus messages. Kept statements still have their literals as they were read before.
    fn on_server_reload(&mut self, wire: &mut dyn Transport, batch: &mut ReadBatch, settings: &[u8]) {
        self.pool.held(batch.pool_slot).close_shared(0);
        if !batch.members.iter().any(BatchedStatement::has_substitute) {
            return;
        }
        for member in &batch.members {
            self.run_step(wire, member.session(), |session, ctx| {
                if let Some(session) = session.balanced() {
                    session.on_batched_settings(ctx, batch.node, member, settings);
                }
            });
        }
        self.abandon(wire, batch, AbandonCause::Failure);
    }

    fn deliver(
        &mut self,
        wire: &mut dyn Transport,
        node: NodeId,
        member: BatchedStatement,
        answer: &[u8],
        pace: Pace,
    ) {
        member.route_entry().batch_limit.note_answer(
            answer.len(),
            pace.count,
            pace.total.saturating_sub(pace.delay),
        );
        let duration = pace.total / pace.count.max(1);
        if let Some(measurement) = member.measurement() {
            // With the time per read, the node with the largest batches would look fastest and attract all reads.
            end_measurement(&self.shared, measurement, clock::micros(pace.total), Outcome::Ok);
        }
        self.run_step(wire, member.session(), |session, ctx| {
            if let Some(session) = session.balanced() {
                session.on_batched_answer(ctx, node, &member, answer, duration);
            }
        });
    }

    /// Lets the sessions without an answer send their reads again. After a failure, only the first one must run alone.
    fn abandon(&mut self, wire: &mut dyn Transport, batch: &mut ReadBatch, cause: AbandonCause) {
        batch.is_abandoned = true;
        let suspects = match cause {
            AbandonCause::Failure => 0,
            AbandonCause::SlowRead => 1,
            AbandonCause::Notice => batch.members.len(),
        };
        for member in batch.members.iter().take(suspects) {
            member.route_entry().batch_limit.exclude();
        }
        self.give_up_substitutes(batch, cause);
        let repeated = self.shared.segment.counters.of(self.shared.worker, batch.node).repeated_reads;
        repeated.fetch_add(batch.members.len() as u64, Relaxed);
        for (at, member) in std::mem::take(&mut batch.members).into_iter().enumerate() {
            if let Some(measurement) = member.measurement() {
                discard_measurement(&self.shared, measurement);
            }
            let is_alone = at == 0 || cause != AbandonCause::Failure;
            self.run_step(wire, member.session(), |session, ctx| {
                if let Some(session) = session.balanced() {
                    session.on_batch_abandoned(ctx, member.number(), is_alone);
                }
            });
        }
        if cause == AbandonCause::SlowRead {
            self.cancel_batch(batch.pool_slot);
        }
    }

    /// Gives up the prepared forms of a batch. Its first unanswered read has caused the obstacle.
    fn give_up_substitutes(&mut self, batch: &ReadBatch, cause: AbandonCause) {
        let reason = if cause == AbandonCause::SlowRead { Unprepared::Slower } else { Unprepared::Failed };
        let time = self.shared.now.saturating_duration_since(batch.last_end);
        for (at, member) in batch.members.iter().enumerate() {
            let is_cause = at == 0 && member.has_substitute();
            member.give_up(self.pool.get(batch.pool_slot), is_cause.then_some((reason, time)));
            if is_cause {
                self.shared.count_time(GainTime::FailedSpeculations, time);
                self.pool.count_own_queries(Purpose::Attempts, 1);
            }
        }
    }

    /// Handles the loss of the connection of a batch.
    pub(crate) fn on_read_batch_lost(&mut self, wire: &mut dyn Transport, pool_slot: PoolSlot) {
        if let Some(mut batch) = self.take_read_batch(pool_slot) {
            self.abandon(wire, &mut batch, AbandonCause::Failure);
        }
    }

    /// Gives up batches that take long; returns whether there were any.
    pub(crate) fn check_read_batches(&mut self, wire: &mut dyn Transport, now: Instant) -> bool {
        let is_overdue =
            |batch: &ReadBatch| batch.last_end + if batch.is_abandoned { HUNG } else { OVERDUE } <= now;
        let mut has_found = false;
        while let Some(at) = self.read_batches.iter().position(is_overdue) {
            has_found = true;
            let mut batch = self.read_batches.swap_remove(at);
            if batch.is_abandoned {
                self.pool.close_connection(wire, batch.pool_slot);
                continue;
            }
            self.abandon(wire, &mut batch, AbandonCause::SlowRead);
            self.read_batches.push(batch);
        }
        has_found
    }
}
