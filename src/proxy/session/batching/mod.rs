//! Read batches: short reads of several sessions are sent to a server together, with one Sync.
//!
//! When all connections of a pool are in use, sessions wait for one. Serving them one after the other costs a round trip, a
//! transaction and a wake-up of the server process for each read. So a connection that becomes free takes several waiting reads at
//! once:
//!
//! ```text
//! session 1   Bind Execute Sync  ─┐                                     ┌─  rows, ReadyForQuery
//! session 2   Bind Execute Sync  ─┼─  Bind Execute … Bind Execute Sync  ─┼─  rows, ReadyForQuery
//! session 3   Bind Execute Sync  ─┘                                     └─  rows, ReadyForQuery
//! ```
//!
//! Only reads that are waiting anyway are batched; no read waits for others to join it. A session keeps its request in its input
//! buffer until the complete answer has arrived, as if it were still waiting for a connection. So it can leave the batch at any
//! time, and be cancelled, closed or sent elsewhere without involving the server. If anything goes wrong, the sessions without an
//! answer simply handle their requests again.
//!
//! | Step | File |
//! |---|---|
//! | A session that begins to wait offers its read to the pool. | `eligibility.rs` |
//! | The pool has a free connection, and each chosen session adds its read to a [`BatchBuilder`]. | `builder.rs` |
//! | [`ReadBatches`] sends the batch, and a [`ReadBatch`] splits the response of the server. | this file, `response.rs` |
//! | Each session turns its part into the response for its client. | `member.rs` |
//!
//! The session table owns the `ReadBatches` of its worker, and implements [`BatchHost`] (`proxy/session/table/batches.rs`).

mod builder;
mod eligibility;
mod member;
mod response;

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::pool::Pool;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::worker_state::WorkerState;
use base::net::Transport;
use base::types::{NodeId, PoolSlot, SessionSlot};

pub(super) use builder::BatchBuilder;
pub(super) use eligibility::{count_unbatched, explain_not_batched, offer_for_batch};
pub(super) use member::{BatchAnswer, BatchedStatement};
use response::ReadBatch;

/// How often the worker looks for overdue batches.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// What a running batch needs from its worker, the process whose event loop serves the sessions.
pub(crate) trait BatchHost {
    fn pool_and_worker(&mut self) -> (&mut Pool, &mut WorkerState);

    /// Calls `step` with the state of a session, if that session still exists.
    fn with_session(
        &mut self,
        wire: &mut dyn Transport,
        session: SessionSlot,
        step: impl FnOnce(&mut Ctx<'_>, &mut Core),
    );

    /// Gives the session of `member` the answer to its read.
    fn deliver(&mut self, wire: &mut dyn Transport, member: &BatchedStatement, answer: BatchAnswer<'_>);
}

/// The batches of a worker that servers are running.
///
/// Handling an event of a batch runs code of its sessions, which borrows the whole session table, including this list. So the
/// table takes the batch out of the list for that time, and puts it back if it is still running afterwards.
#[derive(Default)]
pub(crate) struct ReadBatches {
    running: Vec<ReadBatch>,
    last_number: u64,
}

impl ReadBatches {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Returns how long the worker may sleep before it must look for overdue batches, or `None` if there are no batches.
    #[inline]
    pub(crate) fn check_interval(&self) -> Option<Duration> {
        (!self.is_empty()).then_some(CHECK_INTERVAL)
    }

    /// Begins a new batch for the free connection in `pool_slot`.
    pub(crate) fn begin(&mut self, pool_slot: PoolSlot, node: NodeId) -> BatchBuilder {
        self.last_number += 1;
        BatchBuilder::new(self.last_number, pool_slot, node)
    }

    /// Sends a batch. `members` are the reads that `builder` has accepted, in that order.
    pub(crate) fn send(
        &mut self,
        wire: &mut dyn Transport,
        pool: &mut Pool,
        shared: &WorkerState,
        builder: BatchBuilder,
        members: Vec<BatchedStatement>,
    ) {
        let pool_slot = builder.pool_slot();
        let connection = pool.held(pool_slot);
        let node = connection.node;
        wire.send(connection.conn, &builder.finish_messages());

        let counters = shared.segment.counters.of(shared.worker, node);
        counters.read_batches.fetch_add(1, Relaxed);
        counters.batched_reads.fetch_add(members.len() as u64, Relaxed);
        self.running.push(ReadBatch::new(pool_slot, node, members, shared.now));
    }

    /// Takes out the batch that runs on this connection.
    pub(crate) fn take(&mut self, pool_slot: PoolSlot) -> Option<ReadBatch> {
        self.running.extract_if(.., |batch| batch.pool_slot() == pool_slot).next()
    }

    /// Takes out a batch whose server has been silent for too long.
    pub(crate) fn take_overdue(&mut self, now: Instant) -> Option<ReadBatch> {
        let at = self.running.iter().position(|batch| batch.is_overdue(now))?;
        Some(self.running.swap_remove(at))
    }

    pub(crate) fn put_back(&mut self, batch: ReadBatch) {
        self.running.push(batch);
    }
}
