//! Sends batches, and passes the answers to the sessions.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use super::response::End;
use super::{Member, ReadBatch, ReadBatches};
use crate::net::Transport;
use crate::route::adaptive::Outcome;
use crate::session::context::{CancelTarget, WorkerTask};
use crate::session::query::{discard_measurement, end_measurement};
use crate::session::session_table::SessionTable;
use crate::sys::clock;
use crate::types::{NodeId, PoolSlot, SessionSlot};

/// Length of an answer from which on similar reads are not batched for a while.
const LONG_ANSWER: usize = 16 * 1024;
/// Time without an answer after which the reads of a batch are sent again, one by one: the server may wait for a lock.
const OVERDUE: Duration = Duration::from_millis(250);
/// Time after which the connection of an overdue batch is closed. Its server may hang.
const HUNG: Duration = Duration::from_secs(10);
/// Maximum length of the part of a response that is kept.
const MAX_ANSWER: usize = 1 << 20;

impl ReadBatches {
    /// True if no batch is running.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Returns the number for another member.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn take(&mut self, pool_slot: PoolSlot) -> Option<ReadBatch> {
        let at = self.running.iter().position(|batch| batch.pool_slot == pool_slot)?;
        Some(self.running.swap_remove(at))
    }
}

/// Why a batch does not answer its remaining reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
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
}

impl ReadBatch {
    /// Determines the time for the answers that are complete now. The server sends many at once, so each gets an equal
    /// share.
    fn note_answers(&mut self, count: usize, now: Instant) -> Pace {
        let total = now.saturating_duration_since(self.last_end);
        if count > 0 {
            self.last_end = now;
        }
        Pace { count: u32::try_from(count).unwrap_or(u32::MAX), total }
    }
}

impl SessionTable {
    /// Sends the reads of these sessions together.
    pub(crate) fn start_read_batch(
        &mut self,
        wire: &mut dyn Transport,
        pool_slot: PoolSlot,
        sessions: Vec<SessionSlot>,
    ) {
        let Some(node) = self.pool.peek(pool_slot).map(|connection| connection.node) else { return };
        let mut batch = ReadBatch::new(pool_slot, node, self.shared.now);
        let mut others = Vec::new();
        for slot in sessions {
            let mut joins = false;
            self.run_step(wire, slot, |session, ctx| joins = session.join_read_batch(ctx, &mut batch));
            if !joins {
                others.push(slot);
            }
        }
        if batch.members.is_empty() {
            // The first session may need to prepare its statement there.
            match others.is_empty() {
                true => self.pool.release_batch(wire, pool_slot, None, self.shared.now),
                false => {
                    let first = others.remove(0);
                    self.pool.pass_to_session(pool_slot, first);
                    self.run_step(wire, first, |session, ctx| session.on_shared_connection(ctx, pool_slot));
                }
            }
        } else {
            batch.finish_messages();
            if let Some(connection) = self.pool.peek(pool_slot) {
                wire.send(connection.conn, &batch.out);
            }
            if batch.size > 1 {
                let counters = self.shared.segment.counters(self.shared.worker, node);
                counters.read_batches.fetch_add(1, Relaxed);
                counters.batched_reads.fetch_add(batch.size.into(), Relaxed);
            }
            self.shared.read_batches.running.push(batch);
        }
        for slot in others {
            self.run_step(wire, slot, |session, _| session.on_may_retry());
        }
    }

    /// Handles a part of the response to a batch.
    pub(crate) fn on_read_batch_data(
        &mut self,
        wire: &mut dyn Transport,
        pool_slot: PoolSlot,
        mut bytes: &[u8],
    ) {
        let Some(mut batch) = self.shared.read_batches.take(pool_slot) else { return };
        loop {
            let (answers, end) = batch.response.split(&mut bytes);
            let pace = batch.note_answers(answers.len(), self.shared.now);
            for answer in answers {
                match batch.members.pop_front() {
                    Some(member) => self.deliver(wire, batch.node, member, &answer, pace),
                    None if batch.is_abandoned => {}
                    None => return self.pool.close_connection(wire, pool_slot),
                }
            }
            match end {
                End::Incomplete => {
                    if batch.response.kept_length() > MAX_ANSWER {
                        self.abandon(wire, &mut batch, Obstacle::SlowRead);
                    }
                    return self.shared.read_batches.running.push(batch);
                }
                End::Error => self.abandon(wire, &mut batch, Obstacle::Failure),
                End::Notice => self.abandon(wire, &mut batch, Obstacle::Notice),
                End::Ready => {
                    let is_complete = batch.members.is_empty();
                    self.abandon(wire, &mut batch, Obstacle::Failure);
                    return self.end_read_batch(wire, &batch, is_complete);
                }
                End::Unexpected => {
                    self.abandon(wire, &mut batch, Obstacle::Failure);
                    return self.pool.close_connection(wire, pool_slot);
                }
            }
        }
    }

    /// Returns the connection of a batch to the pool.
    fn end_read_batch(&mut self, wire: &mut dyn Transport, batch: &ReadBatch, is_complete: bool) {
        let pool_slot = batch.pool_slot;
        let Some(connection) = self.pool.get(pool_slot) else { return };
        connection.statements.remove(b"");
        if is_complete && connection.can_release_shared() && self.shared.view.is_usable(connection.node) {
            let read_time = self.shared.now.saturating_duration_since(batch.sent) / batch.size;
            let read_time = Some(read_time).filter(|_| batch.size > 1);
            self.pool.release_batch(wire, pool_slot, read_time, self.shared.now);
        } else {
            self.pool.close_connection(wire, pool_slot);
        }
    }

    fn deliver(
        &mut self,
        wire: &mut dyn Transport,
        node: NodeId,
        mut member: Member,
        answer: &[u8],
        pace: Pace,
    ) {
        if answer.len() >= LONG_ANSWER {
            member.query.batch_limit.exclude();
        } else {
            member.query.batch_limit.note(pace.count, pace.total);
        }
        let duration = pace.total / pace.count.max(1);
        if let Some(measurement) = member.measurement.take() {
            end_measurement(&self.shared, measurement, clock::micros(duration), Outcome::Ok);
        }
        self.run_step(wire, member.session, |session, ctx| {
            session.on_batched_answer(ctx, node, &member, answer, duration);
        });
    }

    /// Lets the sessions without an answer send their reads again. After a failure, only the first one must run alone.
    fn abandon(&mut self, wire: &mut dyn Transport, batch: &mut ReadBatch, obstacle: Obstacle) {
        batch.is_abandoned = true;
        let suspects = match obstacle {
            Obstacle::Failure => 0,
            Obstacle::SlowRead => 1,
            Obstacle::Notice => batch.members.len(),
        };
        batch.members.iter().take(suspects).for_each(|member| member.query.batch_limit.exclude());
        let repeated = self.shared.segment.counters(self.shared.worker, batch.node).repeated_reads;
        repeated.fetch_add(batch.members.len() as u64, Relaxed);
        for (at, member) in std::mem::take(&mut batch.members).into_iter().enumerate() {
            if let Some(measurement) = member.measurement {
                discard_measurement(&self.shared, measurement);
            }
            let is_alone = at == 0 || obstacle != Obstacle::Failure;
            self.run_step(wire, member.session, |session, _| {
                session.repeat_batched_read(member.number, is_alone);
            });
        }
        if obstacle == Obstacle::SlowRead
            && let Some(connection) = self.pool.peek(batch.pool_slot)
            && let Some(target) = CancelTarget::of(batch.pool_slot, connection)
        {
            self.shared.tasks.push(WorkerTask::CancelStatements { client: None, targets: vec![target] });
        }
    }

    /// Handles the loss of the connection of a batch.
    pub(crate) fn on_read_batch_lost(&mut self, wire: &mut dyn Transport, pool_slot: PoolSlot) {
        if let Some(mut batch) = self.shared.read_batches.take(pool_slot) {
            self.abandon(wire, &mut batch, Obstacle::Failure);
        }
    }

    /// Gives up batches that take long; returns whether there were any.
    pub fn abandon_overdue_batches(&mut self, wire: &mut dyn Transport, now: Instant) -> bool {
        let is_overdue =
            |batch: &ReadBatch| batch.last_end + if batch.is_abandoned { HUNG } else { OVERDUE } <= now;
        let mut has_found = false;
        while let Some(at) = self.shared.read_batches.running.iter().position(is_overdue) {
            has_found = true;
            let mut batch = self.shared.read_batches.running.swap_remove(at);
            if batch.is_abandoned {
                self.pool.close_connection(wire, batch.pool_slot);
                continue;
            }
            self.abandon(wire, &mut batch, Obstacle::SlowRead);
            self.shared.read_batches.running.push(batch);
        }
        has_found
    }
}
