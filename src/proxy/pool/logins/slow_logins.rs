//! Keeps sessions working on the open connections while new logins to their server are slow.
//!
//! After [`SLOW_LOGIN`], a login goes on without its session, and the session queues for an open connection of its user and
//! database. While the slow login runs, other sessions of this worker with the same *key* (user, database and login settings)
//! queue, too, instead of adding to the load of the server. After [`HUNG_LOGIN`], a read that finds no idle connection to a standby
//! goes to another node.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Logins;
use crate::pool::connections::Connections;
use crate::pool::limits::{may_get_room, note_failed_login};
use crate::pool::outbox::Outbox;
use crate::pool::{
    Checkout, CheckoutRequest, Failure, Holder, Key, Limit, LoginNeed, Outcome, Phase, Report, ServerConn,
    Settings,
};
use base::types::NodeId;

/// Time after which a session leaves its login for an open connection. pgbouncer's clients wait about as long.
const SLOW_LOGIN: Duration = Duration::from_millis(200);

/// Time after which a login counts as hung. It then no longer keeps other sessions from opening a connection, and a read that
/// another node can serve goes there.
pub(in crate::pool) const HUNG_LOGIN: Duration = Duration::from_secs(1);

/// What a session can do instead of waiting for its login.
#[derive(Clone, Copy, Default)]
pub(in crate::pool) struct Alternatives {
    may_queue: bool,
    has_other_node: bool,
}

impl Alternatives {
    /// A session has alternatives only in transaction pooling, and only if it needs a connection rather than the login itself.
    fn of(settings: &Settings, key: &Key, request: CheckoutRequest<'_>) -> Alternatives {
        let needs_no_login =
            request.login_need == LoginNeed::None && !request.is_new_client && !request.is_unverified;
        if needs_no_login && settings.shares(key) {
            Alternatives { may_queue: request.may_wait_for_move, has_other_node: request.has_other_node }
        } else {
            Alternatives::default()
        }
    }

    pub(in crate::pool) fn exist(self) -> bool {
        self.may_queue || self.has_other_node
    }

    /// Returns what the session does instead of a login, given that one with its key has been running for `time`. `None` means that
    /// the login is still the best choice.
    fn choose(self, table: &Connections, node: NodeId, key: &Key, time: Duration) -> Option<Checkout> {
        // This kind of failure makes the session choose another node, without taking this one for down.
        if self.has_other_node && time >= HUNG_LOGIN {
            let text = "logins to the server are slow".to_owned();
            return Some(Checkout::Failed(Failure { text, ..Failure::too_many_connections() }));
        }
        (self.may_queue && time >= SLOW_LOGIN && may_get_room(table, Limit::Pool, node, key))
            .then_some(Checkout::Full)
    }
}

/// If a login with this key is already slow, returns what a session that needs a connection does instead of beginning another
/// login: it queues (`Checkout::Full`), or tries another node (`Checkout::Failed`).
pub(in crate::pool) fn avoid_slow_login(
    table: &Connections,
    node: NodeId,
    key: &Key,
    request: CheckoutRequest<'_>,
    now: Instant,
) -> Option<Checkout> {
    let running = table.iter().filter(|it| is_logging_in(it) && it.node == node && *it.key == *key);
    let time = running.map(|it| now.saturating_duration_since(it.usage.created_at)).max()?;
    Alternatives::of(&table.settings, key, request).choose(table, node, key, time)
}

impl Logins {
    /// Returns what the session may do if the login that is about to begin turns out to be slow.
    ///
    /// If the previous login with this key was refused after its session had left, this session gets no alternative. Otherwise a
    /// refusal that is always slow would never reach any client.
    pub(in crate::pool) fn alternatives(
        &mut self,
        settings: &Settings,
        node: NodeId,
        key: &Rc<Key>,
        request: CheckoutRequest<'_>,
    ) -> Alternatives {
        match self.unheard_failures.pop(&(node, Rc::clone(key))) {
            Some(()) => Alternatives::default(),
            None => Alternatives::of(settings, key, request),
        }
    }

    /// Logs the failure of a login that its session has left, since no client gets that error. A refusal is also remembered for
    /// `alternatives`.
    pub(in crate::pool) fn note_unheard_failure(&mut self, connection: &ServerConn, failure: &Failure) {
        let node = connection.node;
        base::log!(Log, "a login to backend {} has failed without its session: {}", node, failure.text);
        if failure.is_refusal() {
            self.unheard_failures.put((node, Rc::clone(&connection.key)), ());
        }
    }

    /// Detaches the sessions from their slow logins, and lets them ask the pool for a connection again. The logins go on, and their
    /// connections join the pool. Returns the number of sessions whose logins must still be watched.
    pub(in crate::pool) fn leave_slow(
        &mut self,
        table: &mut Connections,
        outbox: &mut Outbox,
        now: Instant,
    ) -> usize {
        let watched = table.select(|it| {
            it.is_opening()
                && matches!(it.holder, Some(Holder::Session(_)))
                && it.attempt.alternatives.exist()
        });
        let is_slow = |it: &&ServerConn| {
            let time = now.saturating_duration_since(it.usage.created_at);
            is_logging_in(it) && it.attempt.alternatives.choose(table, it.node, &it.key, time).is_some()
        };
        let slow: Vec<_> = watched
            .iter()
            .filter_map(|slot| Some((*slot, table.peek(*slot).filter(is_slow)?.node)))
            .collect();
        for &(slot, node) in &slow {
            base::log!(Log, "a login to backend {node} is slow: its session uses another connection");
            note_failed_login(table, node, 0, now);
            self.report_failing(outbox, node, table.unix_now);
            if let Some(holder) = table.held(slot).holder.take() {
                let failure = Failure::stale("the login is slow".to_owned());
                outbox.outcomes.push(Outcome::Failed { holder, node, failure });
            }
        }
        watched.len() - slow.len()
    }

    /// Reports the nodes with a login that hangs, including those logins that no session can leave. Called once a second.
    pub(in crate::pool) fn report_hung(&mut self, table: &Connections, outbox: &mut Outbox, now: Instant) {
        for connection in
            table.iter().filter(|it| is_logging_in(it) && now >= it.usage.created_at + HUNG_LOGIN)
        {
            self.report_failing(outbox, connection.node, table.unix_now);
        }
    }

    /// Makes the health check of a node try a new login, at most once a second. The health check normally keeps its connection, and
    /// so would not notice a smart shutdown, which refuses only new connections.
    pub(super) fn report_failing(&mut self, outbox: &mut Outbox, node: NodeId, unix_now: u64) {
        if self.reported_failures.insert(node, unix_now) != Some(unix_now) {
            outbox.reports.push(Report::FailingLogins(node));
        }
    }
}

/// True if the host has accepted the connection, and the server has yet to admit it. A host that does not answer at all is left to
/// the health check.
fn is_logging_in(connection: &ServerConn) -> bool {
    matches!(connection.phase, Phase::RequestingTls | Phase::TlsHandshake | Phase::Login(_))
}
