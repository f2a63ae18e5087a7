//! Keeps the open connections working while new logins to their server are slow or are refused.
//!
//! **A session does not wait for a slow login.** After [`SLOW_LOGIN`] the login goes on without it, and the session queues for an
//! open connection of its user and database. No further login with that key begins in this worker until the slow one has ended.
//! After [`HUNG_LOGIN`], a read that finds no idle connection to a standby goes to another node.
//!
//! **A working connection is not given up for logins that keep failing.** On a full server, closing an idle connection makes room
//! for another user. But a direct client may take that place, and the next one, until none is left. So after one connection, none
//! is closed until a login has succeeded. Connections that nobody has used for [`LONG_UNUSED`] are not protected.
//!
//! | | The failed logins (`state/shm/pool_board.rs`) |
//! |---|---|
//! | Key | node, and the limit that the server has named: its own, that of a user, or that of a database; all workers |
//! | Source | a refusal with 53300, or a slow login |
//! | End | a successful login under that limit, or [`FAILURE_MEMORY`] without a failure |
//! | If two limits share a place | a connection is closed later or earlier; no limit is exceeded |

use std::time::{Duration, Instant};

use super::server_limits::Limit;
use super::{
    Checkout, CheckoutRequest, Failure, FailureKind, Holder, Key, LoginNeed, Outcome, Phase, Pool, Report,
    ServerConn,
};
use base::net::Transport;
use base::sys::clock;
use base::types::{NodeId, PoolSlot};

/// Time after which a session leaves its login for an open connection. pgbouncer's clients wait about as long.
const SLOW_LOGIN: Duration = Duration::from_millis(200);

/// Time after which a login no longer keeps other sessions from opening a connection, or a read on its node.
pub(super) const HUNG_LOGIN: Duration = Duration::from_secs(1);

/// Idle time after which a connection is closed for any login.
const LONG_UNUSED: Duration = Duration::from_secs(60);

/// Time for which a failed login counts. A waiting session tries again much sooner.
const FAILURE_MEMORY: Duration = Duration::from_secs(10);

/// The limits that a server can report.
const SERVER_LIMITS: [Limit; 3] = [Limit::Server, Limit::User, Limit::Database];

/// What a session can do instead of waiting for its login.
#[derive(Clone, Copy, Default)]
pub(super) struct Alternatives {
    may_queue: bool,
    has_other_node: bool,
}

impl Alternatives {
    pub(super) fn exist(self) -> bool {
        self.may_queue || self.has_other_node
    }
}

impl Pool {
    pub(super) fn find_alternatives(&self, key: &Key, request: CheckoutRequest<'_>) -> Alternatives {
        let needs_no_login =
            request.login_need == LoginNeed::None && !request.is_new_client && !request.is_unverified;
        if needs_no_login && self.settings.shares(key) {
            Alternatives { may_queue: request.may_wait_for_move, has_other_node: request.has_other_node }
        } else {
            Alternatives::default()
        }
    }

    /// Returns what a session does instead of a login, if one with its key has already taken this long.
    fn choose_alternative(
        &self,
        node: NodeId,
        key: &Key,
        own: Alternatives,
        time: Duration,
    ) -> Option<Checkout> {
        if own.has_other_node && time >= HUNG_LOGIN {
            let text = "logins to the server are slow".to_owned();
            return Some(Checkout::Failed(Failure {
                server_error: None,
                text,
                kind: FailureKind::TooManyConnections(None),
            }));
        }
        (own.may_queue && time >= SLOW_LOGIN && self.may_get_room(Limit::Pool, node, key))
            .then_some(Checkout::Full)
    }

    /// Returns the result of a checkout that must not begin a login, since another one is slow.
    pub(super) fn avoid_slow_login(
        &self,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> Option<Checkout> {
        let running = self.slots().filter(|(_, it)| is_logging_in(it) && it.node == node && *it.key == *key);
        let time = running.map(|(_, it)| now.saturating_duration_since(it.usage.created_at)).max()?;
        self.choose_alternative(node, key, self.find_alternatives(key, request), time)
    }

    /// Lets the sessions with slow logins try again. Returns the number of those that may do so later.
    pub(super) fn leave_slow_logins(&mut self, now: Instant) -> usize {
        let may_leave = |it: &ServerConn| {
            it.is_opening()
                && matches!(it.holder, Some(Holder::Session(_)))
                && it.attempt.alternatives.exist()
        };
        let watched: Vec<PoolSlot> =
            self.slots().filter(|(_, it)| may_leave(it)).map(|(slot, _)| slot).collect();
        let is_slow = |it: &&ServerConn| {
            let time = now.saturating_duration_since(it.usage.created_at);
            is_logging_in(it)
                && self.choose_alternative(it.node, &it.key, it.attempt.alternatives, time).is_some()
        };
        let slow: Vec<_> =
            watched.iter().filter_map(|slot| Some((*slot, self.peek(*slot).filter(is_slow)?.node))).collect();
        for &(slot, node) in &slow {
            base::log!(Log, "a login to backend {node} is slow: its session uses another connection");
            self.note_failed_login(node, 0, now);
            self.report_failing_logins(node);
            let holder = self.get(slot).and_then(|it| it.holder.take());
            let failure = Failure::stale("the login is slow".to_owned());
            self.outcomes.extend(holder.map(|holder| Outcome::Failed { holder, node, failure }));
        }
        watched.len() - slow.len()
    }

    /// Has the health check log in, at most once a second. Its kept connection would not show a smart shutdown.
    pub(super) fn report_failing_logins(&mut self, node: NodeId) {
        if self.reported_failures.insert(node, self.unix_now) != Some(self.unix_now) {
            self.reports.push(Report::FailingLogins(node));
        }
    }

    /// Reports the slow logins that no session can leave. Called once a second.
    pub(super) fn report_hung_logins(&mut self, now: Instant) {
        let hung =
            self.slots().filter(|(_, it)| is_logging_in(it) && now >= it.usage.created_at + HUNG_LOGIN);
        for node in hung.map(|(_, it)| it.node).collect::<Vec<_>>() {
            self.report_failing_logins(node);
        }
    }

    /// Records a login that is slow, or that a limit with this scope has refused.
    pub(crate) fn note_failed_login(&self, node: NodeId, scope: u64, now: Instant) {
        if let Some((segment, _)) = self.shared_rows {
            segment.pool_board.note_failed_login(node, scope, self.moves.micros(now));
        }
    }

    pub(super) fn note_successful_login(&self, node: NodeId, key: &Key) {
        let Some((segment, _)) = self.shared_rows else { return };
        for limit in SERVER_LIMITS {
            segment.pool_board.note_successful_login(node, limit.scope(key));
        }
    }

    /// True if the connection may be closed so that another one can log in.
    pub(super) fn may_give_way(&self, connection: &ServerConn, now: Instant) -> bool {
        let Some((segment, _)) = self.shared_rows else { return true };
        if !self.settings.has_queue(&connection.key) {
            return true;
        }
        let since = self.moves.micros(now).saturating_sub(clock::micros(FAILURE_MEMORY));
        let has_failed_with_room = |limit: Limit| {
            segment.pool_board.has_failed_with_room(connection.node, limit.scope(&connection.key), since)
        };
        now >= connection.usage.idle_since + LONG_UNUSED
            || !SERVER_LIMITS.into_iter().any(has_failed_with_room)
    }

    /// Records that the connection is about to be closed for a login.
    pub(super) fn note_giving_way(&self, slot: PoolSlot) {
        let Some((segment, _)) = self.shared_rows else { return };
        let Some(connection) = self.peek(slot) else { return };
        for limit in SERVER_LIMITS {
            segment.pool_board.note_room(connection.node, limit.scope(&connection.key));
        }
    }

    /// Closes the matching connection that was released first, to make room for a login. Returns whether there is one.
    pub(super) fn close_for_login(
        &mut self,
        wire: &mut dyn Transport,
        now: Instant,
        is_match: impl Fn(&ServerConn) -> bool,
    ) -> bool {
        let oldest = self.find_oldest(|it| is_match(it) && self.may_give_way(it, now));
        if let Some(slot) = oldest {
            self.note_giving_way(slot);
            self.close_connection(wire, slot);
        }
        oldest.is_some()
    }
}

/// True if the host has accepted the connection, and the server has yet to admit it. A silent host is a matter of the health check.
fn is_logging_in(connection: &ServerConn) -> bool {
    matches!(connection.phase, Phase::RequestingTls | Phase::TlsHandshake | Phase::Login(_))
}
