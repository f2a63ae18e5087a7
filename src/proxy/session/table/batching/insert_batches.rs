//! Insert batches: single inserts of several sessions that run in one server transaction, with one commit.
//!
//! They are formed like read batches, but a session cannot leave one: only this file ends its wait. COMMIT is sent after all
//! inserts have succeeded, so that the batch can be given up until then. What the clients get depends only on `Fate`.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use super::SessionTable;
use super::insert_response::InsertResponse;
use crate::base::net::{ConnId, Transport};
use crate::base::types::{NodeId, PoolSlot};
use crate::base::wire::backend::TxStatus;
use crate::base::wire::frontend;
use crate::proxy::session::balanced::BatchedStatement;
use crate::proxy::session::core::servers::LostConnection;
use crate::proxy::session::worker::discard_measurement;

/// Time after which running inserts are cancelled, and clients that have given up get their error.
const OVERDUE: Duration = Duration::from_millis(250);

/// What the server of a batch is doing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Inserting,
    /// The server is still inserting, but the batch is cancelled, and will never be committed.
    Cancelled,
    Committing,
    RollingBack,
}

/// What has become of an insert.
#[derive(Clone, Copy)]
enum Fate<'a> {
    Committed,
    /// It will never be committed. It runs again, unless its client has given up.
    RolledBack,
    /// The client gets this SQLSTATE and text.
    Failed(&'static str, &'a str),
}

/// Inserts that were sent to a server together.
pub(crate) struct InsertBatch {
    pool_slot: PoolSlot,
    conn: ConnId,
    node: NodeId,
    members: Vec<BatchedStatement>,
    response: InsertResponse,
    phase: Phase,
    sent: Instant,
    next_check: Instant,
}

impl InsertBatch {
    pub(super) fn new(
        pool_slot: PoolSlot,
        conn: ConnId,
        node: NodeId,
        members: Vec<BatchedStatement>,
        now: Instant,
    ) -> InsertBatch {
        let (response, phase) =
            (InsertResponse::new(members.first().is_some_and(BatchedStatement::is_simple)), Phase::Inserting);
        InsertBatch { pool_slot, conn, node, members, response, phase, sent: now, next_check: now + OVERDUE }
    }
}

impl SessionTable {
    /// Removes the batch that runs on this connection, if there is one.
    pub(crate) fn take_insert_batch(&mut self, conn: ConnId) -> Option<InsertBatch> {
        self.insert_batches.extract_if(.., |batch| batch.conn == conn).next()
    }

    /// Handles a part of the response to a batch.
    pub(super) fn on_insert_batch_data(
        &mut self,
        wire: &mut dyn Transport,
        mut batch: InsertBatch,
        mut bytes: &[u8],
    ) {
        let status = match batch.response.read(&mut bytes) {
            Ok(None) => return self.insert_batches.push(batch),
            Ok(Some(status)) => status,
            Err(_) => return self.close_insert_batch(wire, &batch, "it sent an invalid message"),
        };
        let fate = match batch.phase {
            Phase::Committing if batch.response.is_committed() => Fate::Committed,
            Phase::Committing if !batch.response.is_rejected() => {
                return self.close_insert_batch(wire, &batch, "COMMIT has returned an error");
            }
            Phase::Committing | Phase::RollingBack => Fate::RolledBack,
            _ if !bytes.is_empty() => {
                return self.close_insert_batch(wire, &batch, "the server is closing it");
            }
            Phase::Inserting | Phase::Cancelled => {
                self.end_inserts(wire, &mut batch, status);
                return self.insert_batches.push(batch);
            }
        };
        if let Some(member) = batch.members.get(batch.response.answered()).or(batch.members.last()) {
            member.plan().batch_limit.note_outcome(matches!(fate, Fate::Committed));
        }
        self.end_insert_batch(wire, &batch, fate);
        self.release_batch_connection(
            wire,
            batch.pool_slot,
            status == TxStatus::Idle && bytes.is_empty(),
            None,
        );
    }

    /// Commits the batch if all inserts have succeeded and are still wanted. Otherwise rolls it back.
    fn end_inserts(&mut self, wire: &mut dyn Transport, batch: &mut InsertBatch, status: TxStatus) {
        let failed = batch.members.get(batch.response.answered());
        let (size, duration) =
            (batch.members.len() as u32, self.shared.now.saturating_duration_since(batch.sent));
        let duration = match self.shared.common.config.debug_batches {
            // Tests must get large batches on a slow machine, too.
            true => Duration::ZERO,
            false => self.pool.round_trips.server_time(batch.node, duration),
        };
        match failed {
            Some(member) => member.plan().batch_limit.exclude(),
            None => batch.members.iter().for_each(|member| member.plan().batch_limit.note(size, duration)),
        }
        let commits = batch.phase == Phase::Inserting
            && status == TxStatus::InTransaction
            && failed.is_none()
            && self.has_expected_columns(wire, batch)
            && !batch.members.iter().any(|member| self.has_given_up(member));
        batch.phase = if commits { Phase::Committing } else { Phase::RollingBack };
        let mut out = Vec::new();
        frontend::put_query(&mut out, if commits { b"COMMIT" } else { b"ROLLBACK" });
        wire.send(batch.conn, &out);
    }

    /// True unless DDL has changed the result of an insert since its client had it described. That insert must fail, alone.
    fn has_expected_columns(&mut self, wire: &mut dyn Transport, batch: &InsertBatch) -> bool {
        batch.members.iter().enumerate().filter(|(_, member)| member.expects_columns()).all(
            |(index, member)| {
                let (mut answer, mut is_accepted) = (Vec::new(), false);
                batch.response.put_answer(index, &mut answer);
                self.run_step(wire, member.session(), |_, ctx| is_accepted = member.accepts(ctx, &answer));
                is_accepted
            },
        )
    }

    /// True if a cancel request or a time limit has hit the insert of this member.
    fn has_given_up(&mut self, member: &BatchedStatement) -> bool {
        let occupant = self.slots.get_mut(member.session().index()).and_then(Option::as_mut);
        occupant.and_then(|it| it.session.balanced()).is_some_and(|session| session.has_given_up(member))
    }

    fn end_insert_batch(&mut self, wire: &mut dyn Transport, batch: &InsertBatch, fate: Fate<'_>) {
        let (counters, size) =
            (self.shared.segment.counters.of(self.shared.worker, batch.node), batch.members.len() as u64);
        if let Fate::RolledBack = fate {
            counters.repeated_inserts.fetch_add(size, Relaxed);
        }
        let mut answer = Vec::new();
        for (index, member) in batch.members.iter().enumerate() {
            if let Some(measurement) = member.measurement() {
                discard_measurement(&self.shared, measurement);
            }
            answer.clear();
            batch.response.put_answer(index, &mut answer);
            self.tell(wire, batch, member, fate, &answer);
        }
    }

    /// Ends the wait of a member, unless that has happened before.
    fn tell(
        &mut self,
        wire: &mut dyn Transport,
        batch: &InsertBatch,
        member: &BatchedStatement,
        fate: Fate<'_>,
        answer: &[u8],
    ) {
        let duration = self.shared.now.saturating_duration_since(batch.sent);
        self.run_step(wire, member.session(), |session, ctx| {
            let Some(session) = session.balanced() else { return };
            match fate {
                Fate::Committed => session.on_batched_answer(ctx, batch.node, member, Ok(answer), duration),
                Fate::RolledBack => session.on_batch_abandoned(ctx, member.number(), true),
                Fate::Failed(code, text) => {
                    session.on_batched_answer(ctx, batch.node, member, Err((code, text)), duration)
                }
            }
        });
    }

    /// Handles the loss of the connection of a batch. Nothing is repeated.
    pub(crate) fn on_insert_batch_lost(
        &mut self,
        wire: &mut dyn Transport,
        batch: &InsertBatch,
        lost: &LostConnection,
    ) {
        if lost.is_server_down() {
            self.pool.on_server_down(wire, batch.node);
        }
        self.fail_insert_batch(wire, batch, lost.text());
    }

    fn close_insert_batch(&mut self, wire: &mut dyn Transport, batch: &InsertBatch, reason: &str) {
        if self.backend(batch.conn, batch.pool_slot).is_some() {
            self.pool.close_connection(wire, batch.pool_slot);
        }
        self.fail_insert_batch(wire, batch, reason);
    }

    fn fail_insert_batch(&mut self, wire: &mut dyn Transport, batch: &InsertBatch, reason: &str) {
        let (code, doubt) = match batch.phase {
            Phase::Committing => ("08007", "; whether the statement took effect is not known"),
            _ => ("08006", ""),
        };
        let text = format!("connection to backend {} was lost: {reason}{doubt}", batch.node);
        crate::log!(Log, "batch of {} inserts: {}", batch.members.len(), text);
        self.end_insert_batch(wire, batch, Fate::Failed(code, &text));
    }

    /// Gives up the batches on a former primary: the next one may lack their commits.
    pub(crate) fn close_misplaced_insert_batches(&mut self, wire: &mut dyn Transport) {
        let view = &self.shared.cluster;
        let is_writable = |node| (view.is_usable(node) || view.is_removed(node)) && !view.has_replaced(node);
        let is_misplaced = |batch: &mut InsertBatch| !is_writable(batch.node);
        for batch in self.insert_batches.extract_if(.., is_misplaced).collect::<Vec<_>>() {
            self.close_insert_batch(wire, &batch, "it is not the primary any more");
        }
    }

    /// Looks after batches that take long; returns whether there were any.
    pub(crate) fn check_insert_batches(&mut self, wire: &mut dyn Transport, now: Instant) -> bool {
        let mut has_found = false;
        while let Some(at) = self.insert_batches.iter().position(|batch| batch.next_check <= now) {
            let mut batch = self.insert_batches.swap_remove(at);
            has_found = true;
            batch.next_check = now + OVERDUE;
            if self.backend(batch.conn, batch.pool_slot).is_none() {
                self.fail_insert_batch(wire, &batch, "pgbalancer has closed it");
                continue;
            }
            if batch.phase == Phase::Inserting {
                batch.phase = Phase::Cancelled;
                self.cancel_batch(batch.pool_slot);
            }
            // A cancel request would end the wait for synchronous standbys, also for the other members.
            let fate = match batch.phase {
                Phase::Committing => Fate::Failed(
                    "08007",
                    "the statement was cancelled during its commit; whether it took effect is not known",
                ),
                _ => Fate::RolledBack,
            };
            for member in &batch.members {
                if self.has_given_up(member) {
                    self.tell(wire, &batch, member, fate, &[]);
                }
            }
            self.insert_batches.push(batch);
        }
        has_found
    }
}
