//! Limits for server connections, counted over all workers (`default_pool_size` and others).
//!
//! A worker first publishes the row of a new connection in shared memory, and then counts all rows. If two workers
//! open a connection at the same time, at least one worker sees both rows. So a limit is never exceeded, without a
//! lock. With a member channel, each instance of pgbalancer has a share of each limit.
//!
//! The statement of a killed client may run for long. Such abandoned connections may exceed the size of their pool by that size,
//! so that they lock no client out. The other limits protect the server, and count them all.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::server_limits::Limit;
use super::{Checkout, CheckoutRequest, Key, LoginNeed, Phase, Pool, ServerConn};
use base::net::Transport;
use base::types::{NodeId, PoolSlot};
use state::config::{Budget, usage_keys};
use state::shm::{LimitShare, PoolRow, Segment};

/// Seconds without a checkout after which a connection is not expected back soon. Its row may be 2 s behind.
const STUCK_SECONDS: u64 = 3;

/// Number of connections to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Usage {
    /// With the same user and database, except for the abandoned connections that may exceed the pool.
    pool: u64,
    user: u64,
    database: u64,
    node: u64,
    /// Connections of all other watchdog members for the pool, the user, the database and the node.
    /// Each pair has their number, and the part of that number that exceeds the shares of those members.
    elsewhere: [[u64; 2]; 4],
    share: LimitShare,
}

impl Usage {
    /// Returns the limit that the counted connections exceed. `server`: number of connections that the server has
    /// for pgbalancer, if known; `waited`: waiting time of the client that needs the last connection.
    fn exceeded(
        self,
        budget: &Budget,
        node: NodeId,
        key: &Key,

        server: Option<u64>,
        waited: Duration,
    ) -> Option<Limit> {
        let is_over =
            |count: u64, limit: u64, elsewhere| limit > 0 && count > self.share.of(limit, elsewhere);
        let [in_pool, of_user, to_database, to_node] = self.elsewhere;
        let [pool, user, database, configured] = budget.limits(node, &key.user, &key.database, waited);
        if is_over(self.pool, pool, in_pool) {
            Some(Limit::Pool)
        } else if is_over(self.user, user, of_user) {
            Some(Limit::User)
        } else if is_over(self.database, database, to_database) {
            Some(Limit::DatabaseName)
        } else if is_over(self.node, configured, to_node) {
            Some(Limit::Server)
        } else if server.is_some_and(|free| self.node > free.max(1)) {
            // One connection is always allowed, so that the server itself can decide.
            Some(Limit::Server)
        } else {
            None
        }
    }

    /// Returns the numbers with more or fewer connections of the same user and database.
    fn plus(self, change: i64) -> Usage {
        let [pool, user, database, node] =
            [self.pool, self.user, self.database, self.node].map(|count| count.saturating_add_signed(change));
        Usage { pool, user, database, node, ..self }
    }

    /// Counts the connections of all workers to the node, by their rows in shared memory.
    fn count(segment: &Segment, budget: &Budget, node: NodeId, key: &Key) -> Usage {
        let wanted = PoolRow {
            user: key.user.as_str().into(),
            database: key.database.as_str().into(),
            ..PoolRow::default()
        };
        let mut usage = Usage::default();
        let mut abandoned = 0;
        for row in segment.connections.distinct_rows(node) {
            let user = row.user == wanted.user;
            let database = row.database == wanted.database;
            usage.node += 1;
            if row.is_exempt {
                continue;
            }
            usage.user += u64::from(user);
            usage.database += u64::from(database);
            usage.pool += u64::from(user && database);
            abandoned += u64::from(user && database && row.is_abandoned());
        }
        usage.share = segment.peers.limit_share();
        if abandoned > 0 {
            usage.pool -= abandoned.min(budget.max_abandoned(usage.share, &key.user, &key.database));
        }
        if let Some((_, name)) =
            budget.node_names.iter().find(|(id, _)| *id == node && usage.share.members > 1)
        {
            usage.elsewhere = usage_keys(name, &wanted)
                .map(|key| [key, !key].map(|key| segment.peers.usage_elsewhere(key)));
        }
        usage
    }
}

impl Pool {
    /// Publishes the newest connection, and returns the limit that it exceeds.
    ///
    /// `is_brief`: the connection only logs in, so it may exceed the size of its pool and use the reserve.
    pub(super) fn exceeded_budget(
        &mut self,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
        is_brief: bool,
    ) -> Option<Limit> {
        let (segment, worker) = self.shared_rows?;
        if !self.settings.has_queue(key) {
            return None;
        }
        self.publish_rows(&segment, worker);
        let usage = Usage::count(&segment, &self.settings.budget, node, key);
        // The measured capacity of the server is ignored once a connection was closed to make room: the login is
        // tried. Otherwise one connection after the other would be closed while direct clients take the freed
        // places.
        let server = match segment.nodes.get(node).probe.connections {
            Some(capacity) if !segment.pool_board.has_room(node, 0) => Some(capacity),
            _ => None,
        };
        let (usage, server) = if request.is_exempt {
            (Usage { pool: 0, user: 0, database: 0, ..usage }, server)
        } else if is_brief {
            (Usage { pool: 0, ..usage }, server)
        } else {
            (usage, self.settings.budget.without_reserve(server))
        };
        let lacks_descriptor = !is_brief && self.count_to(node) > self.descriptors_per_node;
        usage
            .exceeded(&self.settings.budget, node, key, server, request.waited)
            .or(lacks_descriptor.then_some(Limit::Server))
            .or_else(|| {
                let limit =
                    if is_brief || request.is_exempt { None } else { self.limit_with_reserve(node, key, 0) };
                limit.filter(|_| !self.may_read_limits_again(&segment, node, key))
            })
    }

    /// Returns the limit that one more connection would exceed.
    fn next_limit(&self, segment: &Segment, node: NodeId, key: &Key, waited: Duration) -> Option<Limit> {
        let budget = &self.settings.budget;
        let server = budget.without_reserve(segment.nodes.get(node).probe.connections);
        Usage::count(segment, budget, node, key)
            .plus(1)
            .exceeded(budget, node, key, server, waited)
            .or_else(|| self.limit_with_reserve(node, key, 1))
    }

    /// True if the limits allow one more connection.
    pub(super) fn is_below_budget(&self, node: NodeId, key: &Key) -> bool {
        self.shared_rows
            .is_some_and(|(segment, _)| self.next_limit(&segment, node, key, Duration::ZERO).is_none())
    }

    /// True if the limits allow one more connection, or if an idle connection could give way to it.
    pub(crate) fn has_place_for_login(&self, node: NodeId, key: &Key, waited: Duration) -> bool {
        let Some((segment, _)) = self.shared_rows else { return false };
        let Some(limit) = self.next_limit(&segment, node, key, waited) else { return true };
        let filter = limit.idle_filter(node, key);
        let is_idle = |row: &PoolRow| row.backend_pid != 0 && row.session_plus_1 == 0 && !row.is_exempt;
        segment.connections.distinct_rows(node).iter().any(|row| is_idle(row) && filter.matches_row(row))
    }

    /// True if the server has refused a connection with this key because of a limit, or has had none left at its last check.
    pub(crate) fn is_server_full(&self, node: NodeId, key: &Key) -> bool {
        let Some((segment, _)) = self.shared_rows else { return false };
        let is_used_up = |free: u64| segment.connections.distinct_rows(node).len() as u64 >= free.max(1);
        self.server_limit(node, key).is_some()
            || segment.nodes.get(node).probe.connections.is_some_and(is_used_up)
    }

    /// Finds room for a [`LoginNeed::Only`] connection that exceeds `limit`. True if it may log in; otherwise `open` still
    /// tries `close_unused`.
    ///
    /// The connection in `slot` replaces an idle connection of this worker with the same node and key. It exceeds the pool size
    /// for a moment instead if long transactions and pinned sessions hold all other connections, or if the replacement is risky:
    /// the password may be a guess, or connected clients may be unable to open the idle connection again.
    /// The limits of the user, the database and the node still apply. At these limits, even a risky login may replace
    /// an idle connection. A guess gets here only on a full server (`unproven_logins.rs`).
    pub(super) fn find_place_for_login(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        limit: Limit,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> bool {
        let Some(connection) = self.peek(slot) else { return false };
        let Some((segment, _)) = self.shared_rows else { return false };
        let node = connection.node;
        let key = Rc::clone(&connection.key);
        // If only the pool size is exceeded, a guessed password must not cost other clients a warm connection.
        let may_be_guess = self.is_unproven(node, &key, request);
        // Nor may a login then close the last connection of connected clients, which may be unable to open it again.
        // On a server that is nearly full, a direct client could take the freed place, so the login uses the reserve.
        let is_risky = may_be_guess
            || limit == Limit::Server
            || (request.client_secret.is_some() && self.is_pool_at_stake(node, &key, now));
        if is_risky && self.exceeded_budget(node, &key, request, true).is_none() {
            // An outdated connection is closed at its release, which restores the pool size.
            if let Some(connection) = self.get(slot) {
                connection.attempt.is_outdated = true;
            }
            return true;
        }
        if self.close_for_login(wire, now, |it| it.is_reusable() && it.node == node && it.key == key) {
            // Otherwise `on_login_complete` would close a second idle connection for this login.
            if let Some(connection) = self.get(slot) {
                connection.login.need = LoginNeed::None;
            }
            return true;
        }
        // No connection could be closed. Waiting makes sense only if some connection is likely to be released soon.
        let filter = limit.idle_filter(node, &key);
        let mut moving = 0;
        segment.connections.for_each(node, |_, row| {
            // Despite its name, `client_connected_at` is the time of the last checkout.
            let is_stuck = row.session_plus_1 > 0 && row.client_connected_at + STUCK_SECONDS <= self.unix_now;
            moving += usize::from(!is_stuck && !row.is_exempt && filter.matches_row(row));
        });
        // `moving` includes the new connection itself.
        let is_allowed = moving <= 1 && self.exceeded_budget(node, &key, request, true).is_none();
        if let Some(connection) = self.get(slot) {
            connection.attempt.is_outdated = is_allowed;
        }
        is_allowed
    }

    /// Closes connections that have been idle for longer than `life`, except those that connected clients may be unable to open again.
    /// `keeps_minimum`: the connections that `min_pool_size` requires stay, too.
    pub(crate) fn drop_unused(
        &mut self,
        wire: &mut dyn Transport,
        life: Duration,
        keeps_minimum: bool,
        now: Instant,
    ) {
        let is_unused = |connection: &ServerConn| {
            matches!(connection.phase, Phase::Idle) && connection.usage.idle_since + life <= now
        };
        let unused: Vec<PoolSlot> =
            self.slots().filter(|(_, connection)| is_unused(connection)).map(|(slot, _)| slot).collect();
        for slot in unused {
            let connection = self.peek(slot).filter(|it| !self.must_stay_idle(it, now));
            let Some((node, key)) = connection.map(|it| (it.node, Rc::clone(&it.key))) else { continue };
            if !(keeps_minimum && self.is_needed_for_minimum(node, &key)) {
                self.close_connection(wire, slot);
            }
        }
    }

    /// True if `min_pool_size` keeps all connections to the node with this user and database.
    fn is_needed_for_minimum(&mut self, node: NodeId, key: &Key) -> bool {
        let min_size = self.settings.budget.sizes(&key.user, &key.database).min;
        let Some((segment, worker)) = self.shared_rows else { return false };
        if min_size == 0 || !self.settings.has_queue(key) {
            return false;
        }
        self.publish_rows(&segment, worker);
        Usage::count(&segment, &self.settings.budget, node, key).pool <= min_size
    }

    /// Opens connections up to `min_pool_size`, as far as the limits allow. `login`: request of any session with this
    /// key. Called once a second.
    pub(crate) fn open_minimum(
        &mut self,
        wire: &mut dyn Transport,
        key: &Rc<Key>,
        node: NodeId,
        login: CheckoutRequest<'_>,
        now: Instant,
    ) {
        let Some((segment, _)) = self.shared_rows else { return };
        let request = CheckoutRequest { waited: Duration::ZERO, ..login };
        let server = self.settings.budget.without_reserve(segment.nodes.get(node).probe.connections);
        let min_size = self.settings.budget.sizes(&key.user, &key.database).min;
        for _ in 0..min_size {
            let budget = &self.settings.budget;
            let usage = Usage::count(&segment, &self.settings.budget, node, key).plus(1);
            if usage.pool > min_size
                || usage.exceeded(budget, node, key, server, Duration::ZERO).is_some()
                || self.limit_with_reserve(node, key, 1).is_some()
                || self.full_servers.server_limit(node, key).is_some()
                || self.free_row_index(node) >= self.max_per_node()
            {
                return;
            }
            // An empty pool gets only one connection in this call, which shows whether the login works.
            if self.open_spare(wire, key, node, request, now).is_none() || usage.pool == 1 {
                return;
            }
        }
    }

    /// Opens a connection for which no session waits; returns its slot if that has begun. `login`: request of any session with this key.
    pub(crate) fn open_spare(
        &mut self,
        wire: &mut dyn Transport,
        key: &Rc<Key>,
        node: NodeId,
        login: CheckoutRequest<'_>,
        now: Instant,
    ) -> Option<PoolSlot> {
        if self.lacks_password(node, key, login, now) {
            return None;
        }
        let Checkout::Opening(slot) = self.open(wire, key, node, login, now) else { return None };
        self.get(slot)?.holder = None;
        Some(slot)
    }

    /// Gives up connections if another member has claimed its share of the limits.
    pub(crate) fn follow_limit_share(&mut self, wire: &mut dyn Transport, share: LimitShare) {
        if std::mem::replace(&mut self.limit_share, share) != share {
            self.apply_lower_limits(wire);
        }
    }

    /// Closes idle connections above lowered limits. If that is not enough, busy connections end at their release.
    pub(super) fn apply_lower_limits(&mut self, wire: &mut dyn Transport) {
        let Some((segment, worker)) = self.shared_rows else {
            return;
        };
        let mut pools: BTreeMap<_, Vec<PoolSlot>> = BTreeMap::new();
        for (slot, connection) in
            self.slots().filter(|(_, it)| !it.usage.is_exempt && self.settings.has_queue(&it.key))
        {
            let is_in_use = !matches!(connection.phase, Phase::Idle);
            // `false` sorts first, so idle connections are closed before any connection in use is marked.
            pools.entry((is_in_use, connection.node, Rc::clone(&connection.key))).or_default().push(slot);
        }
        for ((is_in_use, node, key), slots) in pools {
            self.publish_rows(&segment, worker);
            // Other members close their own surplus.
            let mut usage = Usage {
                elsewhere: Default::default(),
                ..Usage::count(&segment, &self.settings.budget, node, &key)
            };
            for slot in slots {
                if usage.exceeded(&self.settings.budget, node, &key, None, Duration::MAX).is_none() {
                    break;
                }
                if is_in_use && !self.settings.shares(&key) {
                    // `pass_on_after_session` checks the limits again when each session ends.
                    break;
                } else if is_in_use {
                    // All connections in use are marked, because it is unknown which will be released first.
                    if let Some(connection) = self.get(slot) {
                        connection.attempt.is_outdated = true;
                    }
                } else {
                    self.close_connection(wire, slot);
                    usage = usage.plus(-1);
                }
            }
        }
    }

    /// Closes the connection of an ended session if the limits were lowered, or gives it to a waiting session of any
    /// worker. Returns false if it stays in the pool.
    pub(super) fn pass_on_after_session(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        now: Instant,
    ) -> bool {
        let Some(connection) = self.peek(slot) else { return false };
        let Some((segment, worker)) = self.shared_rows else { return false };
        let node = connection.node;
        let key = Rc::clone(&connection.key);
        if self.settings.shares(&key) || !self.settings.has_queue(&key) || connection.pending_cancels > 0 {
            return false;
        }
        self.publish_rows(&segment, worker);
        let usage = Usage::count(&segment, &self.settings.budget, node, &key);
        if usage.exceeded(&self.settings.budget, node, &key, None, Duration::MAX).is_some() {
            self.close_connection(wire, slot);
            return true;
        }
        self.hand_over(wire, slot, now)
    }

    /// Returns the connections that are older than `life`.
    ///
    /// Each lifetime is shortened by up to a tenth, so that the workers and instances do not all reconnect at once.
    fn older_than(&self, life: Duration, now: Instant) -> impl Iterator<Item = (PoolSlot, &ServerConn)> {
        self.slots().filter(move |(_, connection)| {
            let jitter = state::shm::stable_hash(&connection.pid) % (life.as_secs() / 10 + 1);
            connection.usage.opened_at > 0
                && connection.usage.opened_at + life.as_secs() <= self.unix_now + jitter
                && !connection.attempt.is_outdated
                && self.may_give_way(connection, now)
        })
    }

    /// Returns the connections that are older than `life`, and that only [`Self::open_successor`] may replace.
    pub(crate) fn due_for_successor(&self, life: Duration, now: Instant) -> Vec<(PoolSlot, Rc<Key>)> {
        let due = self.older_than(life, now).filter(|(_, it)| self.needs_successor(it, now));
        due.map(|(slot, it)| (slot, Rc::clone(&it.key))).collect()
    }

    /// Marks the oldest expired connection that needs no successor as outdated.
    ///
    /// Returns true if a connection has become outdated. Called once a second: replacing all connections at once
    /// would delay the sessions.
    pub(crate) fn mark_oldest_outdated(&mut self, life: Duration, now: Instant) -> bool {
        let has_replaced = std::mem::take(&mut self.has_replaced_connection);
        let old = self.older_than(life, now).filter(|(_, it)| !self.needs_successor(it, now));
        let oldest = old.min_by_key(|(_, connection)| connection.usage.opened_at).map(|(slot, _)| slot);
        oldest.inspect(|slot| self.note_giving_way(*slot));
        oldest.is_some_and(|slot| self.outdate_unless_last(slot, now)) || has_replaced
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::config::PoolSizes;

    #[test]
    fn each_limit_applies_to_its_connections() {
        let key = Key::new("u", "d");
        let usage = Usage { pool: 3, user: 4, database: 5, node: 6, ..Usage::default() };
        let seconds = Duration::from_secs;
        let exceeded = |budget: &Budget, server, waited| usage.exceeded(budget, 1, &key, server, waited);
        let none = Budget::default();
        assert_eq!(exceeded(&none, None, seconds(0)), None);
        assert_eq!(exceeded(&none, Some(6), seconds(0)), None);
        assert_eq!(exceeded(&none, Some(5), seconds(0)), Some(Limit::Server));
        let pool = Budget {
            other_sizes: PoolSizes { max: 2, reserve: 1, ..PoolSizes::default() },
            reserve_timeout: seconds(5),
            ..Budget::default()
        };
        assert_eq!(exceeded(&pool, None, seconds(4)), Some(Limit::Pool));
        assert_eq!(exceeded(&pool, None, seconds(5)), None);
        let lists = Budget { user: 3, users: "x:1,u:4".into(), database: 9, databases: "d:4".into(), ..none };
        assert_eq!(exceeded(&lists, None, seconds(0)), Some(Limit::DatabaseName));
        let nodes = |limit| Budget { nodes: vec![(0, 1), (1, limit)], ..Budget::default() };
        assert_eq!(exceeded(&nodes(5), None, seconds(0)), Some(Limit::Server));
        assert_eq!(exceeded(&nodes(6), None, seconds(0)), None);
    }

    #[test]
    fn first_connection_is_always_allowed() {
        let key = Key::new("u", "d");
        let usage = Usage { pool: 1, user: 1, database: 1, node: 1, ..Usage::default() };
        assert_eq!(usage.exceeded(&Budget::default(), 0, &key, Some(0), Duration::ZERO), None);
    }
}
