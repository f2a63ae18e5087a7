//! Lets a busy session change its node with each read under `monotonic_reads`, if load balancing *prefers* a node for the read, for
//! example because that node has the read's data in its cache.
//!
//! # Problem
//!
//! A session may move to a standby only if the standby has all that the session has seen (`monotonic_reads.rs`). Writes can bypass
//! pgbalancer, so no bookkeeping of our own can prove that. Some server must confirm, *after* the session's last read, how far the
//! WAL had got. What is left to choose is who asks, how often, and when.
//!
//! # Design
//!
//! The worker asks the primary for its insert position, and one answer serves all sessions whose reads had ended before.
//!
//! | The read goes to | It needs |
//! |---|---|
//! | the node of the last read, or the primary | nothing |
//! | another standby, and an answer covers the last read already | nothing; the answer may have come through any worker |
//! | another standby otherwise | the next answer. A worker has one query in flight, which it sends at the end of a turn of its event loop |
//! | a standby that is not known to have reached the answer | also the position of that standby; this happens only after writes |
//!
//! Under load, the sessions therefore share few queries, as commits share a flush of the WAL. A session that has the servers to itself
//! has nobody to share with. Its query is sent as soon as its read ends (a *prefetch*), and runs while the client handles the result.
//!
//! The query is a function call on an idle connection (`pool/background/position_refresh.rs`). If no connection is idle, one of the
//! sessions queues for one and sends the query for the others, as for strict reads (`strict_reads.rs`).
//!
//! For example, both standbys are known to be at position 500, and the last commit number is 7:
//!
//! 1. Ann's read ends on standby 1, and Bob's on the primary. Both sessions now need commit 8.
//! 2. Ann's next read prefers standby 2, and waits. The worker takes number 8, and the primary answers 500.
//! 3. Standby 2 has reached 500, so it has commit 8, and Ann's read runs there. Bob's next read may use any standby at once.
//!
//! # Why it is safe
//!
//! 1. A read takes its snapshot before its answer is complete. A standby gets its WAL from the primary, so each commit that a read
//!    has seen on any node was in the primary's WAL by then, whoever has written it.
//! 2. After the answer, the session notes the next commit number that has not been given out.
//! 3. A query takes its number before it is sent. If that number is at least the session's, the primary has read its insert position
//!    after step 2, and this position lies behind all commits of step 1.
//! 4. The standby has reported that position, or a higher one, before the next read is sent. So the snapshot of that read has all
//!    these commits. The commit log (`state/shm/commit_log.rs`) forgets positions after a restart of the standby, or a failover.
//!
//! Only `try_prove_commit` draws this conclusion, as for any other move. This file decides when a proof is worth a wait, and a wrong
//! decision costs only time.
//!
//! # Why the position does not travel with the read
//!
//! A function call behind each read would cost one more transaction on the server for *every* read, since the node of the next read
//! is not known yet. And a standby's own position is no proof: `ApplyWalRecord` makes a commit visible before it advances
//! `pg_last_wal_replay_lsn()`, so a read can have seen more than the position after it.
//!
//! # Under constant writes
//!
//! If the primary always has newer WAL than the standbys, no proof exists, and waits are wasted. Each worker therefore keeps a *credit*
//! for each standby (`worker_state/move_credit.rs`), which failed and slow waits use up. Without credit, a preferred read is treated
//! like any other: the session stays on its home node, and moves when that is free or overdue.

use std::time::Instant;

use super::NodeChooser;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::worker_state::{LONGEST_MOVE_WAIT, MoveOutcome};
use base::types::NodeId;
use routing::route::InfoQuery;

/// Number of requests after a preferred move for which the session is expected to move again.
const REQUESTS_WITH_PREFETCH: u8 = 8;

/// What a session remembers about its preferred moves.
#[derive(Debug, Default)]
pub(super) struct PreferredMoves {
    /// The last wait for positions. It belongs to the current request only if `PositionProgress::has_move_wait` is set.
    wait: Option<MoveWait>,
    /// Number of further requests whose end may start a prefetch.
    prefetches: u8,
    /// The last commit number at the end of the previous one of these requests.
    last_number: u64,
}

/// A wait for the proof that `standby` has `commit`.
#[derive(Clone, Copy, Debug)]
pub(super) struct MoveWait {
    pub(super) standby: NodeId,
    pub(super) commit: u64,
    since: Instant,
    proven_at: Option<Instant>,
    has_queried_standby: bool,
}

impl PreferredMoves {
    /// Records that a preferred read has changed the node of the session.
    pub(super) fn note_move(&mut self) {
        self.prefetches = REQUESTS_WITH_PREFETCH;
    }

    /// True if `on_request_finished` has work to do.
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.prefetches > 0 || self.wait.is_some()
    }

    /// Called at the end of a request. `seen` is the commit that stands for the session's reads; `None` while one is running.
    #[inline(never)]
    pub(super) fn on_request_finished(&mut self, ctx: &mut Ctx<'_>, seen: Option<u64>) {
        // Only now is the duration of the read known, which tells whether the wait before it was in proportion.
        let shared = &mut *ctx.shared;
        if let Some(MoveWait { standby, since, proven_at: Some(proven_at), has_queried_standby, .. }) =
            self.wait.take()
        {
            let outcome = MoveOutcome::Moved { read: shared.now - proven_at, has_queried_standby };
            shared.observed.move_credit_mut().record(standby, proven_at - since, outcome, shared.now);
        }

        // Each position query and each commit takes a number. More than one number since the previous request means either that
        // the queries of other sessions will probably cover this read, too, or that writes would outdate the answer.
        if self.prefetches > 0 {
            self.prefetches -= 1;
            let number = shared.segment.commit_log.commits();
            let is_alone = number <= std::mem::replace(&mut self.last_number, number) + 1;
            if let Some(commit) = seen.filter(|_| is_alone) {
                shared.waiting_moves.request_prefetch(commit);
            }
        }
    }
}

impl NodeChooser {
    /// Drops the preference if the standby whose position would decide about the move is not known to have `written`, the last write
    /// to the tables of the read. Such tables are usually written all the time, so the read would wait, and then run on the primary
    /// anyway.
    #[inline(never)]
    pub(super) fn drop_futile_preference(&mut self, ctx: &Ctx<'_>, core: &Core, drawn: NodeId, written: u64) {
        let standby = [Some(drawn), self.reads.home()]
            .into_iter()
            .flatten()
            .find(|node| ctx.view.primary != Some(*node));
        self.positions.is_preferred = self.positions.has_move_wait
            || standby.is_none_or(|standby| written <= core.servers.replayed(ctx, standby).1);
    }

    /// True if a preferred read may go from its home standby to the primary without any query. That is always safe, but the
    /// session must be able to come back. So recent moves to this standby must have succeeded, and no write may be known that it
    /// lacks.
    pub(super) fn may_leave_for_primary(&self, ctx: &Ctx<'_>, core: &Core, home: NodeId) -> bool {
        self.positions.is_preferred
            && !self.positions.has_move_wait
            && ctx.shared.observed.move_credit().is_ample(home)
            && {
                let log = &ctx.shared.segment.commit_log;
                let (lsn, commit) = core.servers.replayed(ctx, home);
                lsn >= log.known_position().1 && commit >= log.last_write()
            }
    }

    /// Called when a preferred read lacks the proof that `standby` has `commit`, and would have to query the node `queried`.
    /// Returns whether the read waits for that query, or `None` if it must be treated like any other read.
    pub(super) fn wait_for_preferred_move(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        (standby, commit): (NodeId, u64),
        queried: NodeId,
    ) -> Option<bool> {
        if self.end_overdue_move_wait(ctx) || !core.servers.is_node_responsive(ctx, queried) {
            return Some(false);
        }
        let now = ctx.shared.now;
        let since = match self.open_move_wait() {
            Some(wait) => wait.since,
            // An internal query would end an open sync group.
            None if core.requests.sync_group_node().is_some() => return None,
            None => ctx.shared.observed.move_credit_mut().admit(standby, now).then_some(now)?,
        };
        self.positions.has_move_wait = true;
        // The standby is queried after the primary, so the last query tells.
        let has_queried_standby = queried == standby;
        self.reads.preferred.wait =
            Some(MoveWait { standby, commit, since, proven_at: None, has_queried_standby });
        Some(true)
    }

    /// Called when it is decided whether a preferred read can move. If it cannot, the request makes no second attempt.
    #[inline(never)]
    pub(super) fn end_move_wait(&mut self, ctx: &mut Ctx<'_>, is_proven: bool) {
        self.positions.is_preferred = is_proven;
        let Some(wait) = self.open_move_wait() else { return };
        let now = ctx.shared.now;
        self.reads.preferred.wait = is_proven.then_some(MoveWait { proven_at: Some(now), ..wait });
        if !is_proven {
            ctx.shared.observed.move_credit_mut().record(
                wait.standby,
                now - wait.since,
                MoveOutcome::Stayed,
                now,
            );
        }
    }

    /// Returns the wait of the current request, unless it is over.
    pub(super) fn open_move_wait(&self) -> Option<MoveWait> {
        self.reads
            .used()?
            .preferred
            .wait
            .filter(|wait| self.positions.has_move_wait && wait.proven_at.is_none())
    }

    /// Ends a wait for the positions of a preferred move that has lasted too long, and returns true if there was one. The move is
    /// optional, so the request must not try again by a query of its own.
    pub(crate) fn end_overdue_move_wait(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let is_overdue =
            self.open_move_wait().is_some_and(|wait| ctx.shared.now >= wait.since + LONGEST_MOVE_WAIT);
        if is_overdue {
            self.positions.is_done = true;
            self.end_move_wait(ctx, false);
        }
        is_overdue
    }

    /// Lets a preferred read wait for the worker's next query to the primary, and returns true if it does. A request does so only
    /// once. If it still lacks the position afterwards, no connection was idle, and a session must send the query.
    pub(super) fn await_worker_query(&mut self, ctx: &mut Ctx<'_>, info_query: &InfoQuery) -> bool {
        let Some(wait) = self.open_move_wait() else { return false };
        if *info_query != InfoQuery::InsertLsn
            || std::mem::replace(&mut self.positions.has_awaited_worker, true)
        {
            return false;
        }
        ctx.shared.waiting_moves.add(ctx.client.slot(), wait.commit, wait.since);
        true
    }
}
