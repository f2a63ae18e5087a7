//! Bounds the time that a bad kept plan can cost.
//!
//! A generic plan can run for hours where the plan of the values needs a millisecond. So there is one rule: **a generic plan that
//! `auto_prepare` introduces runs only where unique keys bound its work, or where pgbalancer can cancel it and run the original.**
//!
//! Outside of a transaction, every attempt can be cancelled. Inside, the cancel request must hit nothing but the read, because an
//! error in BEGIN, SAVEPOINT, RELEASE or a later statement would abort the client's transaction. So a read that keys do not bound
//! takes these steps:
//!
//! 1. A Flush follows the SAVEPOINT or the BEGIN. No cancel request is sent before the server has confirmed that command.
//! 2. Only the read and a Sync follow. An error in them fails no more than what pgbalancer can undo.
//! 3. After a cancel request, nothing is sent until the server has answered the Sync and has also closed the connection of the
//!    request. It has then sent all its signals (two before PostgreSQL 18). A process that waits for a command ignores them
//!    (`DoingCommandRead` in `ProcessInterrupts`).
//! 4. Only then is the savepoint released or rolled back. The client gets its answer after that, so that an error of the RELEASE
//!    cannot go unnoticed.
//!
//! Step 4 costs a round trip. That counts as time of the prepared form, so the read stays prepared only if it saves more. If the
//! server is too far away for that, the prepared form is not even tried (`Preparation::may_repay`).
//!
//! A read that waits for a lock is not cancelled: it would lose its place in the queue, and `lock_timeout` would begin again. The
//! connection does not show such a wait, so the worker asks the server (`worker/lock_waits.rs`). Without an answer, the read is
//! cancelled.
//!
//! The attempt must not use up a time limit of the client. So the question begins after an eighth of that limit at the latest, and
//! gets another eighth.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use super::Balanced;
use crate::pool::ServerConn;
use crate::session::client::Ctx;
use crate::session::worker_state::{LockState, WorkerState, WorkerTask};
use auth::pgclient::client::Target;
use auth::pgclient::locks::LockCheck;
use base::types::NodeId;

/// Time for each read of an attempt. Only reads that have needed less than 100 ms are prepared.
const OVERDUE: Duration = Duration::from_millis(250);

/// Longest time between two questions about the same attempt.
const MAX_INTERVAL: Duration = Duration::from_secs(8);

/// Interval in which a session looks for the answer.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Shortest time limit of a client for which the timers of a worker give an attempt up in time.
pub(super) const MIN_LIMIT: Duration = Duration::from_millis(200);

/// The same for a batch, which is given up after a fixed time.
pub(super) const MIN_LIMIT_IN_BATCH: Duration = Duration::from_secs(1);

/// Watches the time of an attempt.
#[derive(Default)]
pub(super) struct SlowWatch {
    /// When the server is asked next; `None`: never.
    due: Option<Instant>,
    interval: Duration,
    /// Longest time before a question, and for its answer.
    patience: Duration,
    has_waited_for_lock: bool,
    has_cancelled: bool,
    /// The next cancel request that begins is pgbalancer's.
    expects_own_cancel: bool,
}

impl SlowWatch {
    /// Begins to watch an attempt with this many reads. `limit`: see `Balanced::time_limit`.
    pub(super) fn start(&mut self, shared: &mut WorkerState, reads: usize, limit: Duration) {
        self.patience = limit / 8;
        self.wait(shared, OVERDUE * reads as u32);
    }

    pub(super) fn has_cancelled(&self) -> bool {
        self.has_cancelled
    }

    pub(super) fn has_waited_for_lock(&self) -> bool {
        self.has_waited_for_lock
    }

    /// Returns true once for each cancel request that `check_slow_speculation` has asked for.
    pub(super) fn take_own_cancel(&mut self) -> bool {
        std::mem::take(&mut self.expects_own_cancel)
    }

    /// Ends the watch when the read is answered. A cancel request would now hit the commands that follow the read.
    pub(super) fn stop(&mut self) {
        self.due = None;
    }

    /// Called when a cancel request has ended while the read still runs.
    pub(super) fn note_cancel_done(&mut self, now: Instant) {
        // If pgbalancer's request could not be sent, the next one is the client's.
        self.expects_own_cancel = false;
        // The end of a request is reported twice. The second report must not be taken for the end of the next request.
        self.due = self.due.map(|due| due.max(now + POLL_INTERVAL));
    }

    fn wait(&mut self, shared: &mut WorkerState, interval: Duration) {
        let due = shared.now + interval.min(self.patience);
        self.interval = interval;
        self.due = Some(due);
        shared.limit_schedule.check_at(due);
    }
}

impl Balanced {
    /// Returns the time after which a statement on this connection fails; `Duration::MAX` without a limit.
    pub(super) fn time_limit(&self, connection: &ServerConn) -> Duration {
        let of_server = self.core.state.gucs().statement_timeout(&connection.login.path.login);
        of_server.shorter(self.limits.query_timeout()).get().unwrap_or(Duration::MAX)
    }

    /// Cancels an attempt that is overdue, unless it waits for a lock.
    pub(super) fn check_slow_speculation(&mut self, ctx: &mut Ctx<'_>) {
        let Some(speculation) = self.speculation.as_deref_mut() else { return };
        let now = ctx.shared.now;
        let Some(due) = speculation.watch.due else { return };
        let connection = ctx.pool.held(speculation.slot);
        if now < due || self.core.requests.awaits_cancel() || !speculation.can_undo_cancel(connection) {
            return ctx.shared.limit_schedule.check_at(due.max(now + POLL_INTERVAL));
        }
        let pid = connection.pid;
        let node = speculation.node;
        let is_in_transaction = speculation.is_in_transaction();
        let watch = &mut speculation.watch;
        let is_late = now - due >= watch.patience && !watch.has_waited_for_lock;
        let state = match ctx.shared.lock_waits.state_of(node, pid, due, now) {
            LockState::NotQueried | LockState::Pending if is_late => LockState::Unknown,
            state => state,
        };
        match state {
            LockState::NotQueried => {
                query_lock_waits(ctx, node);
                return ctx.shared.limit_schedule.check_at(now + POLL_INTERVAL);
            }
            LockState::Pending => return ctx.shared.limit_schedule.check_at(now + POLL_INTERVAL),
            LockState::Waiting(_) => watch.has_waited_for_lock = true,
            LockState::Running | LockState::Unknown => {
                watch.has_cancelled = true;
                watch.expects_own_cancel = true;
                let mut targets = self.core.cancel_targets(ctx);
                for target in &mut targets {
                    target.must_be_confirmed = is_in_transaction;
                }
                self.core.requests.begin_cancel();
                ctx.shared
                    .tasks
                    .push(WorkerTask::CancelStatements { client: Some(ctx.client.slot()), targets });
            }
        }
        // The plan may still be bad after the wait, and a server ignores a cancel request between two statements.
        watch.wait(ctx.shared, MAX_INTERVAL.min(2 * watch.interval));
    }
}

/// Lets a thread ask the server. The login of the session is the last resort, since it exceeds the limits of its user and database.
pub(super) fn query_lock_waits(ctx: &mut Ctx<'_>, node: NodeId) {
    let key = ctx.client.key();
    let config = &ctx.config;
    let (user, database, secret) = if config.sr_check_user.is_empty() {
        (
            &key.user,
            key.dbname(),
            ctx.pool.secret_for(&key.user, ctx.client.checkout_request(Duration::ZERO)).cloned(),
        )
    } else {
        let secret = ctx.shared.auth.passwords.secret(&config.sr_check_user, &config.sr_check_password);
        (&config.sr_check_user, config.sr_check_database.as_str(), secret)
    };
    let backends = config.backends();
    let check = LockCheck {
        target: backends.iter().find(|it| it.id == node).map(|it| Target::of(it, user, database)),
        secret,
        waiting: OnceLock::new(),
    };
    ctx.shared.check_locks(node, check);
}
