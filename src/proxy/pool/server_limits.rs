//! Servers at a connection limit (`max_connections`, or the limit of a user or database). In transaction
//! pooling, sessions wait for an existing connection, and new ones are tried only now and then.

use std::rc::Rc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::{CheckoutRequest, Key, LoginNeed, Pool};
use admin::ipc::idle_filter::IdleFilter;
use base::sys::clock;
use base::types::NodeId;

/// Interval between attempts to open one more connection to a server that has reported a connection limit.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between such attempts of all workers together, while no session waits longer than `RETRY_INTERVAL`.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Interval between attempts to open one more connection at a limit of pgbalancer. An attempt only counts connections.
pub(super) const BUDGET_INTERVAL: Duration = Duration::from_millis(20);

/// Time after which an unused limit entry is removed.
const ENTRY_LIFETIME: Duration = Duration::from_secs(60);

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
    /// `max_db_connections`: connections for one name of a database.
    DatabaseName,
}

/// Minimum idle time before a connection may be closed to free a server slot. Connections in use are
/// released sooner than that.
const MIN_IDLE_TIME: Duration = Duration::from_secs(1);

impl Limit {
    /// Selects connections that count towards the limit which a new connection with this key has exceeded.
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
    pub(super) fn is_selected_by(&self, filter: &IdleFilter, node: NodeId, idle: Duration) -> bool {
        filter.matches_node(node)
            && filter.matches_names(&self.user, &self.database)
            && filter.may_match_database(self.dbname())
            && idle >= filter.idle
    }
}

/// A limit that has prevented a new connection with this key.
#[derive(Debug)]
struct LimitRejection {
    node: NodeId,
    key: Rc<Key>,
    limit: Limit,
    /// The limit is pgbalancer's own, so the server was not contacted.
    is_budget: bool,
    /// The open connections are the limit, since the server refuses the password.
    lacks_password: bool,
    /// Time of the next attempt; `None` until `may_connect` or `tick` sets it.
    next_attempt: Option<Instant>,
}

impl LimitRejection {
    fn matches_key(&self, node: NodeId, key: &Key) -> bool {
        self.node == node && (std::ptr::eq(&*self.key, key) || *self.key == *key)
    }
}

impl Pool {
    /// True if a session may try a login. A refused login costs the server a process, and the session its turn in
    /// the queue.
    pub(super) fn may_log_in(
        &mut self,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> bool {
        // Any other session is served well enough by the open connections. Its login only probes whether the server
        // is still full, which one worker does once in `PROBE_INTERVAL`.
        let is_needed = request.waited >= RETRY_INTERVAL
            || request.login_need != LoginNeed::None
            || request.is_new_client
            || request.is_exempt
            || self.full_servers.server_limit(node, key).is_none();
        self.full_servers.may_connect(node, key, now)
            && (is_needed
                || self.shared_rows.is_none_or(|(segment, _)| {
                    segment.pool_board.take_probe(node, self.moves.micros(now), clock::micros(PROBE_INTERVAL))
                }))
    }

    /// Forgets the limit that a successful login has disproved.
    pub(super) fn end_limit(&mut self, node: NodeId, key: &Key) {
        if let Some((segment, _)) = self.shared_rows
            && self.full_servers.server_limit(node, key).is_some()
        {
            // The server may have room for more, so the next probe need not wait for `PROBE_INTERVAL`.
            segment.pool_board.allow_probe(node);
        }
        self.full_servers.remove_limit(node, key);
    }
}

/// Limits that currently apply.
#[derive(Debug, Default)]
pub(super) struct FullServers(Vec<LimitRejection>);

impl FullServers {
    /// True if no limit is known to apply.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records that the server has rejected a connection because of this limit.
    pub(super) fn record_limit(&mut self, node: NodeId, key: &Rc<Key>, limit: Limit) {
        match self.0.iter_mut().find(|refusal| refusal.matches_key(node, key)) {
            Some(refusal) => {
                refusal.limit = limit;
                refusal.is_budget = false;
                refusal.lacks_password = false;
            }
            None => self.0.push(LimitRejection {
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
    pub(super) fn record_budget(&mut self, node: NodeId, key: &Rc<Key>, limit: Limit, now: Instant) {
        self.remove_limit(node, key);
        let next_attempt = Some(now + BUDGET_INTERVAL);
        self.0.push(LimitRejection {
            node,
            key: Rc::clone(key),
            limit,
            is_budget: true,
            lacks_password: false,
            next_attempt,
        });
    }

    /// Records that sessions must share the open connections, since the server refuses their password.
    pub(super) fn record_refused_password(&mut self, node: NodeId, key: &Rc<Key>, now: Instant) {
        self.record_budget(node, key, Limit::Pool, now);
        if let Some(refusal) = self.0.last_mut() {
            refusal.lacks_password = true;
        }
    }

    /// True if the limit of this key comes from a refused password.
    pub(super) fn lacks_password(&self, node: NodeId, key: &Key) -> bool {
        self.0.iter().any(|it| it.lacks_password && it.matches_key(node, key))
    }

    /// True if a limit of pgbalancer is reached, and no new connection may be tried yet.
    pub(super) fn is_budget_used(&self, node: NodeId, key: &Key, now: Instant) -> bool {
        let is_current = |refusal: &LimitRejection| {
            refusal.is_budget && refusal.next_attempt.is_some_and(|again| now < again)
        };
        self.0.iter().any(|refusal| is_current(refusal) && refusal.matches_key(node, key))
    }

    /// Removes the entry after the server has accepted a connection.
    pub(super) fn remove_limit(&mut self, node: NodeId, key: &Key) {
        self.0.retain(|refusal| !refusal.matches_key(node, key));
    }

    /// Returns the limit that applies to connections with this key.
    pub(super) fn limit(&self, node: NodeId, key: &Key) -> Option<Limit> {
        self.0.iter().find(|refusal| refusal.matches_key(node, key)).map(|refusal| refusal.limit)
    }

    /// Returns the limit that the server itself has reported for connections with this key.
    pub(super) fn server_limit(&self, node: NodeId, key: &Key) -> Option<Limit> {
        let reported = |refusal: &&LimitRejection| !refusal.is_budget && refusal.matches_key(node, key);
        self.0.iter().find(reported).map(|refusal| refusal.limit)
    }

    /// True if no new connection may be tried yet.
    pub(super) fn must_wait(&self, node: NodeId, key: &Key, now: Instant) -> bool {
        let is_early = |refusal: &LimitRejection| refusal.next_attempt.is_none_or(|again| now < again);
        self.0.iter().any(|refusal| refusal.matches_key(node, key) && is_early(refusal))
    }

    /// True if a new connection may be tried now. The caller then tries on behalf of all sessions.
    pub(super) fn may_connect(&mut self, node: NodeId, key: &Key, now: Instant) -> bool {
        let is_allowed = !self.must_wait(node, key, now);
        if let Some(refusal) = self.0.iter_mut().find(|refusal| refusal.matches_key(node, key))
            && (is_allowed || refusal.next_attempt.is_none())
        {
            let interval = if refusal.is_budget { BUDGET_INTERVAL } else { RETRY_INTERVAL };
            refusal.next_attempt = Some(now + interval);
        }
        is_allowed
    }

    /// Removes old entries. Called once a second.
    pub(super) fn tick(&mut self, now: Instant) {
        self.0.retain_mut(|refusal| now < *refusal.next_attempt.get_or_insert(now) + ENTRY_LIFETIME);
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
        let mut crowded = FullServers::default();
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
