//! Connects the read batches of a worker (`proxy/session/batching`) with its sessions.

use std::time::{Duration, Instant};

use super::SessionTable;
use crate::pool::Pool;
use crate::session::Session;
use crate::session::batching::{BatchAnswer, BatchHost, BatchedStatement};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::handler::Handler;
use crate::session::worker_state::WorkerState;
use base::net::Transport;
use base::types::{PoolSlot, SessionSlot};

impl SessionTable {
    /// Called when the pool has a free connection for these waiting sessions. Sends as many of their reads as possible in one batch.
    pub(super) fn start_batch(
        &mut self,
        wire: &mut dyn Transport,
        pool_slot: PoolSlot,
        sessions: Vec<SessionSlot>,
    ) {
        // The connection may have been closed since the pool has queued this outcome.
        let Some(node) = self.pool.peek(pool_slot).map(|connection| connection.node) else { return };
        let mut builder = self.read_batches.begin(pool_slot, node);
        let mut members = Vec::with_capacity(sessions.len());
        let mut others = Vec::new();
        for slot in sessions {
            let mut member = None;
            // If the first waiting session cannot join, there is no batch, and that session gets the connection. It may have to
            // prepare its statement there before it can join later batches.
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

        // A single read runs in the ordinary way. It would gain nothing from a batch, and would be cancelled if it waited for a lock.
        if let [member] = &*members {
            self.with_session(wire, member.session(), |ctx, core| builder.take_back(ctx, core, member));
            others.insert(0, member.session());
            members.clear();
        }

        let mut others = others.into_iter();
        if !members.is_empty() {
            self.read_batches.send(wire, &mut self.pool, &self.shared, builder, members);
        } else if let Some(first) = others.next() {
            self.pool.connections.pass_to_session(pool_slot, first);
            self.run_step(wire, first, |session, ctx| session.on_shared_connection(ctx, pool_slot));
        } else {
            self.pool.release_batch(wire, pool_slot, None, self.shared.now);
        }
        // The pool has taken these sessions out of its queue, so they must ask for a connection again.
        for slot in others {
            self.run_step(wire, slot, Session::on_may_retry);
        }
    }

    fn is_queued(&self, slot: SessionSlot) -> bool {
        matches!(self.slots.get(slot.index()), Some(Some(it)) if it.session.is_queued())
    }

    pub(super) fn on_read_batch_data(&mut self, wire: &mut dyn Transport, pool_slot: PoolSlot, bytes: &[u8]) {
        if let Some(mut batch) = self.read_batches.take(pool_slot)
            && batch.on_data(self, wire, bytes)
        {
            self.read_batches.put_back(batch);
        }
    }

    pub(super) fn on_read_batch_lost(&mut self, wire: &mut dyn Transport, pool_slot: PoolSlot) {
        if let Some(batch) = self.read_batches.take(pool_slot) {
            batch.on_connection_lost(self, wire);
        }
    }

    /// Returns how long the worker may sleep before it must call `abandon_overdue_batches`, or `None` if there are no batches.
    #[inline]
    pub(crate) fn batch_check_interval(&self) -> Option<Duration> {
        self.read_batches.check_interval()
    }

    /// Gives up the batches that take too long, and returns whether there were any.
    #[inline]
    pub fn abandon_overdue_batches(&mut self, wire: &mut dyn Transport, now: Instant) -> bool {
        let mut has_found = false;
        while let Some(mut batch) = self.read_batches.take_overdue(now) {
            has_found = true;
            if batch.on_overdue(self, wire) {
                self.read_batches.put_back(batch);
            }
        }
        has_found
    }
}

impl BatchHost for SessionTable {
    #[inline]
    fn pool_and_worker(&mut self) -> (&mut Pool, &mut WorkerState) {
        (&mut self.pool, &mut self.shared)
    }

    fn with_session(
        &mut self,
        wire: &mut dyn Transport,
        session: SessionSlot,
        step: impl FnOnce(&mut Ctx<'_>, &mut Core),
    ) {
        self.run_step(wire, session, |session, ctx| {
            if let Some(session) = session.balanced() {
                step(ctx, session.core_mut());
            }
        });
    }

    fn deliver(&mut self, wire: &mut dyn Transport, member: &BatchedStatement, answer: BatchAnswer<'_>) {
        self.run_step(wire, member.session(), |session, ctx| {
            if let Some(session) = session.balanced() {
                session.on_batched_answer(ctx, member, answer);
            }
        });
    }
}
