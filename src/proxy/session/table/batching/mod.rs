//! Sends waiting reads of several sessions together. `read_batches` handles the responses.

mod read_batches;

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use super::SessionTable;
use crate::session::Session;
use crate::session::balanced::{BatchBuilder, BatchedStatement};
use crate::session::worker_state::{CancelTarget, WorkerTask};
use base::net::Transport;
use base::types::{PoolSlot, SessionSlot};
pub(super) use read_batches::ReadBatch;

/// Interval of the search for overdue batches.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl SessionTable {
    /// Returns how long the worker may sleep before it calls `abandon_overdue_batches`; `None` without batches.
    #[inline]
    pub(crate) fn batch_check_interval(&self) -> Option<Duration> {
        self.has_batches().then_some(CHECK_INTERVAL)
    }

    /// Sends the statements of these sessions together.
    pub(super) fn start_batch(
        &mut self,
        wire: &mut dyn Transport,
        pool_slot: PoolSlot,
        sessions: Vec<SessionSlot>,
    ) {
        // The connection may have been closed since the pool has queued this outcome.
        let Some(node) = self.pool.peek(pool_slot).map(|connection| connection.node) else { return };
        self.last_batch += 1;
        let mut builder = BatchBuilder::new(self.last_batch, pool_slot, node);
        let mut members = Vec::with_capacity(sessions.len());
        let mut others = Vec::new();
        for slot in sessions {
            let mut member = None;
            // If the first session cannot join, it gets the connection: it may have to prepare its statement there.
            if others.is_empty() || !members.is_empty() {
                self.run_step(wire, slot, |session, ctx| {
                    member = session.balanced().and_then(|it| it.add_to_batch(ctx, &mut builder))
                });
            }
            match member {
                Some(member) => members.push(member),
                None if self.is_queued(slot) => others.push(slot),
                None => {}
            }
        }
        // A read that is alone is no batch: a batch is cancelled if it waits for a lock.
        if let [member] = &*members {
            self.run_step(wire, member.session(), |session, ctx| {
                if let Some(session) = session.balanced() {
                    session.leave_unsent_batch(ctx, &builder, member);
                }
            });
            others.insert(0, member.session());
            members.clear();
        }
        let mut others = others.into_iter();
        if !members.is_empty() {
            self.send_batch(wire, pool_slot, builder, members);
        } else if let Some(first) = others.next() {
            self.pool.connections.pass_to_session(pool_slot, first);
            self.run_step(wire, first, |session, ctx| session.on_shared_connection(ctx, pool_slot));
        } else {
            self.pool.release_batch(wire, pool_slot, None, self.shared.now);
        }
        for slot in others {
            self.run_step(wire, slot, Session::on_may_retry);
        }
    }

    fn is_queued(&self, slot: SessionSlot) -> bool {
        matches!(self.slots.get(slot.index()), Some(Some(it)) if it.session.is_queued())
    }

    fn send_batch(
        &mut self,
        wire: &mut dyn Transport,
        pool_slot: PoolSlot,
        builder: BatchBuilder,
        members: Vec<BatchedStatement>,
    ) {
        let connection = self.pool.held(pool_slot);
        let node = connection.node;
        wire.send(connection.conn, &builder.finish_messages());
        let size = members.len() as u64;
        self.read_batches.push(ReadBatch::new(pool_slot, node, members, self.shared.now));

        let counters = self.shared.segment.counters.of(self.shared.worker, node);
        counters.read_batches.fetch_add(1, Relaxed);
        counters.batched_reads.fetch_add(size, Relaxed);
    }

    /// Returns the connection of a batch to the pool if it `is_clean`, and closes it otherwise. `read_time`: time of each read.
    pub(super) fn release_batch_connection(
        &mut self,
        wire: &mut dyn Transport,
        pool_slot: PoolSlot,
        is_clean: bool,
        read_time: Duration,
    ) {
        let Some(connection) = self.pool.get(pool_slot) else { return };
        connection.statements.remove(b"");
        if is_clean && connection.can_release_shared() && self.shared.cluster.is_usable(connection.node) {
            self.pool.release_batch(wire, pool_slot, Some(read_time), self.shared.now);
        } else {
            self.pool.close_connection(wire, pool_slot);
        }
    }

    /// Sends a cancel request for the running statement of a batch.
    pub(super) fn cancel_batch(&mut self, pool_slot: PoolSlot) {
        if let Some(target) =
            self.pool.peek(pool_slot).and_then(|connection| CancelTarget::of(pool_slot, connection))
        {
            self.shared.tasks.push(WorkerTask::CancelStatements { client: None, targets: vec![target] });
        }
    }

    /// Gives up batches that take long; returns whether there were any.
    #[inline]
    pub fn abandon_overdue_batches(&mut self, wire: &mut dyn Transport, now: Instant) -> bool {
        self.has_batches() && self.check_read_batches(wire, now)
    }

    #[inline]
    pub(super) fn has_batches(&self) -> bool {
        !self.read_batches.is_empty()
    }
}
