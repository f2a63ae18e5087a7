//! Cancels the prepared form of a read if it takes too long, so that the client's original text can run instead.
//!
//! `auto_prepare` runs a frequent read as a prepared statement, its *prepared form*, and holds the answer back until it is
//! complete. This is a *speculative execution*. Within a transaction, it runs behind a savepoint, or directly behind a BEGIN that
//! can be repeated.
//!
//! A generic plan can run for hours where the plan for the actual values needs a millisecond. So there is one rule: **a generic
//! plan that `auto_prepare` introduces runs only where pgbalancer can cancel it and run the original, unless it looks up one row of
//! a single table by a unique key.** The worst plan for such a lookup scans that table once. A join has no such bound, even by keys.
//!
//! Outside of a transaction, we can always cancel. Inside, the cancel request must hit nothing but the read, because an error in
//! BEGIN, SAVEPOINT, RELEASE or a later statement would abort the client's transaction. So any read but such a lookup takes
//! these steps:
//!
//! 1. A Flush follows the SAVEPOINT or the BEGIN. No cancel request is sent before the server has confirmed that command.
//! 2. Only the read and a Sync follow. An error in them fails no more than what pgbalancer can undo.
//! 3. After a cancel request, nothing is sent until the server has answered the Sync and has also closed the connection of the
//!    cancel request. By then it has sent all its signals (two before PostgreSQL 18). A process that waits for a command ignores
//!    them (`DoingCommandRead` in `ProcessInterrupts`).
//! 4. Only then is the savepoint released or rolled back. The client gets its answer after that, so that an error of the RELEASE
//!    cannot go unnoticed.
//!
//! Step 4 costs a round trip. That counts as time of the prepared form, so the read stays prepared only if it saves more. If the
//! server is too far away for that, the prepared form is not even tried (`Preparation::may_repay`).
//!
//! A read that waits for a lock is not cancelled: it would lose its place in the lock's queue, and `lock_timeout` would begin
//! again. The connection does not show such a wait, so the worker queries the server over another connection
//! (`proxy/session/worker_state/lock_waits.rs`). If that query gives no result, the read is cancelled.
//!
//! The original must still have time to finish within the client's statement timeout. So the lock query begins after an eighth of
//! that timeout at the latest, and may take another eighth.

use std::time::{Duration, Instant};

use super::{Speculation, Undo};
use crate::pool::{OutstandingRequest, ServerConn};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::worker_state::{LockState, WorkerState, WorkerTask};

/// Time for each read of a speculative execution after which the first check is due. Only reads that have needed less than 100 ms
/// are prepared.
const OVERDUE: Duration = Duration::from_millis(250);

/// Longest time between two checks of the same speculative execution.
const MAX_INTERVAL: Duration = Duration::from_secs(8);

/// The timer of a speculative execution, and what its checks have found.
#[derive(Default)]
pub(super) struct SlowWatch {
    /// Time of the next check, or `None` if there will be none.
    due: Option<Instant>,
    /// The wait before that check. It doubles after each check.
    interval: Duration,
    /// An eighth of the client's timeout. We wait no longer than this before a check, or for the result of its lock query.
    patience: Duration,
    has_waited_for_lock: bool,
    /// We have asked for a cancel request.
    has_cancelled: bool,
    /// The next cancel request that begins is ours, and not the client's.
    expects_own_cancel: bool,
}

impl SlowWatch {
    /// Starts the timer for this many reads. `time_limit` is the client's statement timeout.
    pub(super) fn start(&mut self, shared: &mut WorkerState, reads: usize, time_limit: Duration) {
        self.patience = time_limit / 8;
        self.wait(shared, OVERDUE * reads as u32);
    }

    pub(super) fn has_cancelled(&self) -> bool {
        self.has_cancelled
    }

    pub(super) fn has_waited_for_lock(&self) -> bool {
        self.has_waited_for_lock
    }

    /// Returns true once for each cancel request that `cancel_if_slow` has asked for. The caller can thus tell our own request,
    /// after which the original runs, from one that must fail the client's statement.
    pub(super) fn take_own_cancel(&mut self) -> bool {
        std::mem::take(&mut self.expects_own_cancel)
    }

    /// Stops the timer when the read has been answered. From now on, a cancel request would hit the commands that follow the read.
    pub(super) fn stop(&mut self) {
        self.due = None;
    }

    /// Called when a cancel request has ended while the read is still running.
    pub(super) fn note_cancel_done(&mut self, now: Instant) {
        // If our request could not be sent, it has never begun. The next one that begins is then the client's.
        self.expects_own_cancel = false;
        // The end of a cancel request is reported twice. If we sent another request at once, the second report would be taken for
        // the end of that one.
        self.due = self.due.map(|due| due.max(now + LockState::POLL_INTERVAL));
    }

    /// Schedules the next check after `interval`, or after `patience` if that is shorter.
    fn wait(&mut self, shared: &mut WorkerState, interval: Duration) {
        let due = shared.now + interval.min(self.patience);
        self.interval = interval;
        self.due = Some(due);
        shared.limit_schedule.check_at(due);
    }
}

impl Speculation {
    /// Cancels the read if it is overdue, unless it is waiting for a lock. Sets the timer for the next check.
    pub(crate) fn cancel_if_slow(&mut self, ctx: &mut Ctx<'_>, core: &mut Core) {
        let Some(due) = self.watch.due else { return };
        let now = ctx.shared.now;
        let next_poll = now + LockState::POLL_INTERVAL;

        // It is too early while another cancel request is under way, or while ours could still hit the BEGIN or the SAVEPOINT.
        let connection = ctx.pool.held(self.slot());
        if now < due || core.requests.awaits_cancel() || !self.can_undo_cancel(connection) {
            return ctx.shared.limit_schedule.check_at(due.max(next_poll));
        }

        // Find out whether the read is waiting for a lock. If that takes too much of the client's timeout, assume that it is not.
        let is_late = now - due >= self.watch.patience && !self.watch.has_waited_for_lock;
        let state = match ctx.shared.lock_waits.state_of(self.node, connection.pid, due, now) {
            LockState::NotQueried | LockState::Pending if is_late => LockState::Unknown,
            state => state,
        };
        match state {
            LockState::NotQueried => {
                ctx.query_lock_waits(self.node);
                return ctx.shared.limit_schedule.check_at(next_poll);
            }
            LockState::Pending => return ctx.shared.limit_schedule.check_at(next_poll),
            LockState::Waiting(_) => self.watch.has_waited_for_lock = true,
            LockState::Running | LockState::Unknown => {
                self.watch.has_cancelled = true;
                self.watch.expects_own_cancel = true;
                let mut targets = core.cancel_targets(ctx);
                // In a transaction, we must know that the server has handled the request (step 3 above).
                for target in &mut targets {
                    target.must_be_confirmed = self.is_in_transaction();
                }
                core.requests.begin_cancel();
                ctx.shared
                    .tasks
                    .push(WorkerTask::CancelStatements { client: Some(ctx.client.slot()), targets });
            }
        }

        // Check again later in both cases. The plan may turn out to be bad once the lock is granted, and a server ignores a cancel
        // request that arrives between two statements.
        self.watch.wait(ctx.shared, MAX_INTERVAL.min(2 * self.watch.interval));
    }

    /// True once the server has confirmed the BEGIN or the SAVEPOINT to which a cancelled read would be rolled back.
    fn can_undo_cancel(&self, connection: &ServerConn) -> bool {
        match self.undo {
            Undo::Nothing => true,
            Undo::Restart(_) => !connection.outstanding.contains(&OutstandingRequest::Begin),
            Undo::Savepoint => self.answers.count() > 0,
        }
    }
}
