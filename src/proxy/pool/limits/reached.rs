//! Remembers the limits that have prevented a new connection, for each node (a PostgreSQL server) and *key* (the user, the database
//! and the login settings). A limit is either the server's, or one of pgbalancer's own, which are called the *budget*.
//!
//! While a limit is remembered, sessions queue for the existing connections instead of trying a login each. Nobody announces that a
//! limit has room again, so from time to time one session tries on behalf of all. At a limit of pgbalancer that only costs a count,
//! and is done often. At a limit of a server, each refused login costs the server a process, so it is done rarely.

use std::rc::Rc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::Limits;
use crate::pool::connections::Connections;
use crate::pool::{CheckoutRequest, Key, LoginNeed};
use admin::ipc::idle_filter::IdleFilter;
use base::sys::clock;
use base::types::NodeId;

/// Interval between attempts to open one more connection to a server that has reported a connection limit.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between such attempts of all workers together, while no session waits longer than `RETRY_INTERVAL`.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Interval between attempts to open one more connection at a limit of pgbalancer. An attempt only counts connections.
const BUDGET_INTERVAL: Duration = Duration::from_millis(20);

/// Time after which an unused limit entry is removed.
const ENTRY_LIFETIME: Duration = Duration::from_secs(60);

/// Minimum idle time before a connection may be closed to free a server slot. A connection of a busy pool is used again sooner than
/// that.
const MIN_IDLE_TIME: Duration = Duration::from_secs(1);

/// Kind of connection limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Limit {
    /// `max_connections`.
    Server,
    /// `ALTER ROLE … CONNECTION LIMIT`.
    User,
    /// `ALTER DATABASE … CONNECTION LIMIT`.
    Database,
    /// `default_pool_size`: connections of a user to a database.
    Pool,
    /// `max_db_connections`: connections for one database name as clients give it. Several such names may stand for the same
    /// database.
    DatabaseName,
}

impl Limit {
    /// Selects connections that count towards the limit which a new connection with this key has exceeded. Closing one of them
    /// makes room for the new one.
    pub(crate) fn idle_filter(self, node: NodeId, key: &Key) -> IdleFilter {
        IdleFilter {
            node: Some(node),
            user: matches!(self, Limit::User | Limit::Pool).then(|| key.user.clone()),
            database: matches!(self, Limit::DatabaseName | Limit::Pool).then(|| key.database.clone()),
            database_id: (self == Limit::Database).then(|| key.database_id()),
            idle: MIN_IDLE_TIME,
        }
    }
}

impl Key {
    /// True if the filter selects a connection with this key that has been idle for this time.
    pub(in crate::pool) fn is_selected_by(&self, filter: &IdleFilter, node: NodeId, idle: Duration) -> bool {
        filter.matches_node(node)
            && filter.matches_names(&self.user, &self.database)
            && filter.may_match_database(self.dbname())
            && idle >= filter.idle
    }
}

/// A limit that has prevented a new connection with this key.
#[derive(Debug)]
pub(super) struct LimitRejection {
    node: NodeId,
    key: Rc<Key>,
    limit: Limit,
    /// The limit is pgbalancer's own, so the server was not contacted.
    is_budget: bool,
    /// No real limit is reached. The server refuses the password, so the sessions must make do with the open connections.
    lacks_password: bool,
    /// Time of the next attempt; `None` until `may_connect` or `tick` sets it.
    next_attempt: Option<Instant>,
}

impl LimitRejection {
    fn matches_key(&self, node: NodeId, key: &Key) -> bool {
        self.node == node && (std::ptr::eq(&*self.key, key) || *self.key == *key)
    }
}

impl Limits {
    /// True if a limit of pgbalancer or of a server is remembered for any key.
    #[inline]
    pub(in crate::pool) fn is_any_reached(&self) -> bool {
        !self.rejections.is_empty()
    }

    /// True if a limit of pgbalancer or of the server has recently prevented a connection with this key.
    pub(in crate::pool) fn is_at_limit(&self, node: NodeId, key: &Key) -> bool {
        self.limit(node, key).is_some()
    }

    /// Returns the remembered limit for connections with this key.
    pub(in crate::pool) fn limit(&self, node: NodeId, key: &Key) -> Option<Limit> {
        self.rejections.iter().find(|refusal| refusal.matches_key(node, key)).map(|refusal| refusal.limit)
    }

    /// Returns the remembered limit for connections with this key if the server itself has reported it.
    pub(crate) fn server_limit(&self, node: NodeId, key: &Key) -> Option<Limit> {
        let reported = |refusal: &&LimitRejection| !refusal.is_budget && refusal.matches_key(node, key);
        self.rejections.iter().find(reported).map(|refusal| refusal.limit)
    }

    /// True if the sessions with this key queue only because the server refuses their password.
    pub(in crate::pool) fn lacks_password(&self, node: NodeId, key: &Key) -> bool {
        self.rejections.iter().any(|it| it.lacks_password && it.matches_key(node, key))
    }

    /// True if a limit of pgbalancer is reached, and it is too early to count the connections again.
    pub(in crate::pool) fn is_budget_used(&self, node: NodeId, key: &Key, now: Instant) -> bool {
        let is_current = |refusal: &LimitRejection| {
            refusal.is_budget && refusal.next_attempt.is_some_and(|again| now < again)
        };
        self.rejections.iter().any(|refusal| is_current(refusal) && refusal.matches_key(node, key))
    }

    /// True if any limit is reached, and it is too early to try a new connection.
    pub(in crate::pool) fn must_wait(&self, node: NodeId, key: &Key, now: Instant) -> bool {
        let is_early = |refusal: &LimitRejection| refusal.next_attempt.is_none_or(|again| now < again);
        self.rejections.iter().any(|refusal| refusal.matches_key(node, key) && is_early(refusal))
    }

    /// Records that the server has refused a connection because of this limit.
    pub(in crate::pool) fn record_limit(&mut self, node: NodeId, key: &Rc<Key>, limit: Limit) {
        match self.rejections.iter_mut().find(|refusal| refusal.matches_key(node, key)) {
            Some(refusal) => {
                refusal.limit = limit;
                refusal.is_budget = false;
                refusal.lacks_password = false;
            }
            None => self.rejections.push(LimitRejection {
                node,
                key: Rc::clone(key),
                limit,
                is_budget: false,
                lacks_password: false,
                next_attempt: None,
            }),
        }
    }

    /// Records that one more connection would exceed this limit of pgbalancer.
    pub(in crate::pool) fn record_budget(&mut self, node: NodeId, key: &Rc<Key>, limit: Limit, now: Instant) {
        self.remove_limit(node, key);
        let next_attempt = Some(now + BUDGET_INTERVAL);
        self.rejections.push(LimitRejection {
            node,
            key: Rc::clone(key),
            limit,
            is_budget: true,
            lacks_password: false,
            next_attempt,
        });
    }

    /// Records that the server refuses the password of the sessions with this key. They then queue for the open connections as if
    /// their pool were full.
    pub(in crate::pool) fn record_refused_password(&mut self, node: NodeId, key: &Rc<Key>, now: Instant) {
        self.record_budget(node, key, Limit::Pool, now);
        if let Some(refusal) = self.rejections.last_mut() {
            refusal.lacks_password = true;
        }
    }

    /// Keeps the sessions of this worker from opening a connection for a moment. This worker has just closed one for the sake of
    /// another worker, which needs the time to take the freed place.
    pub(in crate::pool) fn hold_back(&mut self, node: NodeId, key: &Rc<Key>, now: Instant) {
        let limit = self.limit(node, key).unwrap_or(Limit::Pool);
        self.record_budget(node, key, limit, now + BUDGET_INTERVAL);
    }

    /// Forgets the limit for this key, so that the next session that needs a connection tries a login at once.
    pub(in crate::pool) fn remove_limit(&mut self, node: NodeId, key: &Key) {
        self.rejections.retain(|refusal| !refusal.matches_key(node, key));
    }

    /// True if this session may try a login now. If a limit is remembered, the session does so on behalf of all others, which must
    /// then wait for the next interval.
    pub(in crate::pool) fn may_log_in(
        &mut self,
        table: &Connections,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> bool {
        // A refused login costs the server a process, and the session its turn in the queue. A session that has not waited long is
        // served well enough by the open connections. Its login would only probe whether the server is still full, so only one
        // worker does that in each `PROBE_INTERVAL`.
        let is_needed = request.waited >= RETRY_INTERVAL
            || request.login_need != LoginNeed::None
            || request.is_new_client
            || request.is_exempt
            || self.server_limit(node, key).is_none();
        self.may_connect(node, key, now)
            && (is_needed
                || table.shm.segment().is_none_or(|segment| {
                    segment.pool_board.take_probe(node, table.shm.micros(now), clock::micros(PROBE_INTERVAL))
                }))
    }

    /// True if the time for the next try has come, in which case the following interval begins. The first interval after a refusal by
    /// the server also begins here.
    fn may_connect(&mut self, node: NodeId, key: &Key, now: Instant) -> bool {
        let is_allowed = !self.must_wait(node, key, now);
        if let Some(refusal) = self.rejections.iter_mut().find(|refusal| refusal.matches_key(node, key))
            && (is_allowed || refusal.next_attempt.is_none())
        {
            let interval = if refusal.is_budget { BUDGET_INTERVAL } else { RETRY_INTERVAL };
            refusal.next_attempt = Some(now + interval);
        }
        is_allowed
    }

    /// Forgets the limits at which no session has tried to connect for `ENTRY_LIFETIME`. Called once a second.
    pub(in crate::pool) fn tick(&mut self, now: Instant) {
        self.rejections.retain_mut(|refusal| now < *refusal.next_attempt.get_or_insert(now) + ENTRY_LIFETIME);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_made_only_by_connections_under_the_limit() {
        let key = Key::new;
        let all = [(0, "u", "d"), (0, "u", "other"), (0, "other", "d"), (0, "other", "other"), (1, "u", "d")];
        let made = |room: IdleFilter, idle| {
            all.map(|(node, user, database)| key(user, database).is_selected_by(&room, node, idle))
        };
        let within = |limit: Limit| limit.idle_filter(0, &key("u", "d"));
        assert_eq!(made(within(Limit::User), MIN_IDLE_TIME), [true, true, false, false, false]);
        assert_eq!(made(within(Limit::Database), MIN_IDLE_TIME), [true, false, true, false, false]);
        assert_eq!(made(within(Limit::Server), MIN_IDLE_TIME), [true, true, true, true, false]);
        assert_eq!(made(within(Limit::Server), MIN_IDLE_TIME / 2), [false; 5]);
        assert_eq!(made(IdleFilter::for_database("d"), Duration::ZERO), [true, false, true, false, true]);
    }

    #[test]
    fn full_server_is_retried_by_one_session_per_interval() {
        let key = |user: &str| Rc::new(Key::new(user, "d"));
        let mut crowded = Limits::default();
        let now = Instant::now();
        let other = key("other");
        let key = key("one");
        assert!(crowded.may_connect(1, &key, now));
        crowded.record_limit(1, &key, Limit::Server);
        crowded.record_limit(1, &key, Limit::Server);
        assert!(crowded.may_connect(0, &key, now) && crowded.may_connect(1, &other, now));
        let asked =
            [now, now, now + RETRY_INTERVAL, now + RETRY_INTERVAL].map(|at| crowded.may_connect(1, &key, at));
        assert_eq!(asked, [false, false, true, false]);
        assert!(
            crowded.must_wait(1, &key, now + RETRY_INTERVAL)
                && !crowded.must_wait(1, &key, now + 2 * RETRY_INTERVAL)
        );
        crowded.remove_limit(1, &key);
        assert!(crowded.may_connect(1, &key, now) && crowded.limit(1, &key).is_none());
        crowded.record_limit(1, &key, Limit::Server);
        crowded.tick(now);
        crowded.tick(now + ENTRY_LIFETIME / 2);
        assert!(crowded.limit(1, &key).is_some());
        crowded.tick(now + ENTRY_LIFETIME);
        assert!(crowded.limit(1, &key).is_none());
    }
}
