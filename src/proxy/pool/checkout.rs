//! Coordinates the parts of the pool when a session needs a connection: finds one, opens one, or lets the session wait.
//!
//! Taking a connection from the pool is called a *checkout*. A session can use only connections with its *key*: the same user,
//! database, startup options and role defaults. In transaction pooling, the sessions that also have the same SET commands form a
//! *shared pool*, whose connections pass between them without a reset. Each worker process has its own connections, but can ask
//! another worker to *move* an idle one over. The *budget* is the set of pgbalancer's own connection limits.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::class::Class;
use super::limits::{self, Admission, NewLogin};
use super::passwords::{self, Marks, PasswordState};
use super::waiting::{Outsider, SHORT_STATEMENT, STANDSTILL, SharedRequest};
use super::{
    Failure, Holder, Key, Limit, LoginNeed, Phase, Pool, ServerConn, SettingMask, SharedCheckout,
    SharedPoolHandle, logins,
};
use auth::pool_passwd::Secret;
use base::net::Transport;
use base::types::{NodeId, PoolSlot, SessionSlot};

/// Session that requests a connection.
#[derive(Clone, Copy)]
pub(crate) struct CheckoutRequest<'a> {
    /// Who gets the connection.
    pub holder: Holder,
    pub application_name: Option<&'a str>,
    /// The client's password, or the SCRAM keys from its proof. It takes precedence over `pool_passwd`.
    pub client_secret: Option<&'a Rc<Secret>>,
    /// Only the server can check `client_secret`, so the client must not get a pooled connection.
    pub is_unverified: bool,
    /// Time that the session has waited for a connection.
    pub waited: Duration,
    /// The connection does not count towards the limits of its pool, user and database, but only towards that of the node. An
    /// example is the connection that listens for the notifications of several sessions.
    pub is_exempt: bool,
    /// Whether the session needs a new login to the server, even if a connection is idle.
    pub login_need: LoginNeed,
    /// The client has not completed its login.
    pub is_new_client: bool,
    /// The client has not been authenticated yet.
    pub is_anonymous: bool,
    /// The session can change the settings of a connection from another shared pool, which saves the reset.
    pub takes_any_settings: bool,
    /// The session may wait for an idle connection of another worker, instead of a login.
    pub may_wait_for_move: bool,
    /// Another node can serve the statement.
    pub has_other_node: bool,
    /// The custom settings that may exist on the connection.
    pub setting_mask: SettingMask,
}

/// Result of a checkout.
#[derive(Debug)]
pub(crate) enum Checkout {
    /// The connection in this slot is ready.
    Ready(PoolSlot),
    /// The connection is being opened; `Outcome::Ready` or `Outcome::Failed` will follow.
    Opening(PoolSlot),
    /// The session must queue: a limit of pgbalancer is reached, or another worker was asked for a connection.
    Full,
    Failed(Failure),
}

impl Pool {
    /// Checks out an idle connection of the session's shared pool, or queues the session. In transaction pooling, most statements get
    /// their connection here.
    ///
    /// `waits_since`: start of the session's wait. `None` if the session must not queue here, because it holds
    /// something that other sessions may wait for. `is_strict`: see [`SettingMask`].
    pub(crate) fn checkout_shared(
        &mut self,
        member: &SharedPoolHandle,
        node: NodeId,
        session: SessionSlot,
        (is_short_read, is_strict): (bool, bool),
        waits_since: Option<Instant>,
        now: Instant,
    ) -> SharedCheckout {
        let request = SharedRequest { session, node, is_short_read, is_strict, waits_since };
        self.waiting.checkout(&mut self.connections, &self.limits, member, request, now)
    }

    /// Checks out any suitable connection to `node`. The sources are tried from cheap to expensive, and a new login comes last.
    pub(crate) fn checkout(
        &mut self,
        wire: &mut dyn Transport,
        key: &Rc<Key>,
        node: NodeId,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> Checkout {
        // First: a connection that needs no change of settings.
        if let Some(slot) = self.find_reusable_slot(key, node, request, false) {
            let unix_now = self.connections.unix_now;
            self.connections.mark_row_changed(slot);
            let connection = self.held(slot);
            connection.holder = Some(request.holder);
            connection.shared_pool = None;
            connection.mark_checked_out(unix_now);
            if connection.is_idle() {
                connection.set_phase(Phase::CheckedOut);
                return Checkout::Ready(slot);
            }
            // The reset after the previous session is still running, and ends with `Outcome::Ready`.
            return Checkout::Opening(slot);
        }

        // Second: an idle connection that has the SET commands of other sessions, if `reset_query_list` can remove them. A session
        // that changes the settings itself saves the reset.
        if let Some(slot) = self.find_reusable_slot(key, node, request, true)
            && self.settings().can_recycle()
        {
            if !self.held(slot).has_login_trigger() {
                if request.takes_any_settings {
                    self.connections.assign(slot, request.holder);
                    return Checkout::Ready(slot);
                }
                self.recycle(wire, slot, request.holder, now);
                return Checkout::Opening(slot);
            }
            // A reset would undo what a login trigger has set up, so a new login takes the place of this connection. Below the
            // limits that is not necessary, and the other sessions keep it.
            if self.is_at_limit(node, key)
                && self.peek(slot).is_some_and(|it| limits::may_evict(&self.connections, it, now))
            {
                self.connections.close(wire, slot);
                self.limits.remove_limit(node, key);
                return self.open(wire, key, node, request, now);
            }
        }

        // Third: an idle connection of another worker. At a known limit the session queues instead, and
        // `renew_claims` asks the other workers on behalf of the queue.
        if !self.limits.must_wait(node, key, now)
            && !self.moves.needs_own_connection(&self.connections, &self.limits, node, key)
            && self.moves.ask_before_login(&self.connections, wire, key, node, request, now)
        {
            return Checkout::Full;
        }

        // Last: a new login, unless recent logins show that it would be slow, exceed a limit or be refused.
        if request.has_other_node
            && let Some(failure) =
                self.logins.server_defaults.recent_refusal(node, key, self.connections.unix_now)
        {
            return Checkout::Failed(failure);
        }
        if let Some(instead) = logins::avoid_slow_login(&self.connections, node, key, request, now) {
            if let Checkout::Full = instead {
                // Pretend that the pool is full, so that the queue also gets connections that other workers release.
                self.limits.record_budget(node, key, Limit::Pool, now);
            }
            return instead;
        }
        if self.limits.is_budget_used(node, key, now) {
            // A client that needs only a login goes on: `open` may find a place for it even in a full pool.
            if request.login_need != LoginNeed::Only {
                return Checkout::Full;
            }
        } else if let Some(instead) = self.avoid_refused_login(node, key, request, now) {
            return instead;
        } else if !self.limits.may_log_in(&self.connections, node, key, request, now) {
            return Checkout::Failed(Failure::too_many_connections());
        }
        self.limits.close_oldest_if_full(&mut self.connections, wire, node, key, now);
        self.open(wire, key, node, request, now)
    }

    /// Finds the connection with this key that became idle last, because its caches are the warmest. If none is idle, finds one that
    /// is being reset, so that a client that reconnects at once gets its former connection.
    ///
    /// With `with_settings`, the result may also be an idle connection that still has the SET commands of other sessions. The
    /// caller must then reset or change them.
    fn find_reusable_slot(
        &self,
        key: &Key,
        node: NodeId,
        request: CheckoutRequest<'_>,
        with_settings: bool,
    ) -> Option<PoolSlot> {
        if request.login_need != LoginNeed::None || request.is_unverified {
            return None;
        }
        self.slots()
            .filter(|(_, it)| {
                it.node == node && it.pending_cancels == 0 && it.is_reusable() && *it.key == *key
            })
            // A connection that was opened with a client's password is only for clients that have proved a
            // password, too.
            .filter(|(_, it)| request.client_secret.is_some() || !it.login.requires_proof)
            .filter(|(_, it)| request.setting_mask.may_use(it.setting_mask()))
            .filter(|(_, it)| {
                (with_settings && it.is_idle())
                    || it.shared_pool.as_ref().is_none_or(|shared_pool| shared_pool.has_startup_settings())
            })
            .max_by_key(|(_, it)| (it.is_idle(), it.usage.idle_since))
            .map(|(slot, _)| slot)
    }

    /// If the server has recently refused all passwords of the session, returns the result that a checkout has instead of another
    /// login. With neither an open connection nor another node, the login is still tried, so that the client gets the server's error.
    fn avoid_refused_login(
        &mut self,
        node: NodeId,
        key: &Rc<Key>,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> Option<Checkout> {
        if !passwords::may_do_without_login(self.settings(), key, request)
            || !self.passwords.are_all_refused(&self.connections, node, key, request, now)
        {
            return None;
        }
        if self.connections.count_usable(node, key, request.client_secret.is_some()) > 0 {
            self.limits.record_refused_password(node, key, now);
            return Some(Checkout::Full);
        }
        let text = "the server has refused the password".to_owned();
        request
            .has_other_node
            .then_some(Checkout::Failed(Failure { text, ..Failure::too_many_connections() }))
    }

    /// Starts to open a connection for the holder of `request`. Returns [`Checkout::Full`] if the budget forbids it.
    fn open(
        &mut self,
        wire: &mut dyn Transport,
        key: &Rc<Key>,
        node: NodeId,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> Checkout {
        let table = &mut self.connections;
        let Some(address) = table.settings.node_address(node).cloned() else {
            return Checkout::Failed(Failure::permanent(format!("backend {node} is not configured")));
        };
        // The password may have changed since this worker's last new client.
        self.passwords.refresh_file();
        let name = request.application_name.map(str::to_string);
        let row_index = table.free_row_index(node);
        let mut connection =
            ServerConn::new(node, row_index, Rc::clone(key), name, Some(request.holder), now);
        connection.attempt.deadline = Some(now + address.connect_timeout);
        connection.login.has_unverified_password = request.is_unverified;
        connection.login.requires_proof = request.client_secret.is_some();
        connection.login.need = request.login_need;
        connection.usage.is_exempt = request.is_exempt;
        connection.usage.reserved_bits = request.setting_mask.is_strict.then_some(request.setting_mask.bits);
        if request.login_need == LoginNeed::None && !request.is_unverified {
            self.moves.keep_if_needed(table, &self.limits, &mut connection);
        }
        self.passwords.choose(table, &mut connection, request, now);
        connection.login.fit = self.logins.begin_fit(table, node, key, request.is_new_client);
        connection.attempt.alternatives = self.logins.alternatives(&table.settings, node, key, request);
        if connection.attempt.alternatives.exist() {
            // A waiter keeps `serve_queue` running, which detects slow logins.
            self.waiting.count_waiter(&self.limits);
        }

        // The connection is inserted before the budget is checked, so that two workers cannot both take the last place.
        let is_unproven = self.passwords.is_unproven(table, node, key, request);
        let slot = table.insert(connection);
        let login = NewLogin { slot, request, is_unproven };
        if let Admission::Exceeds { limit, may_evict } = self.limits.admit(table, wire, login, now) {
            // If another worker has an idle connection that fits, the session waits for its move. Otherwise an
            // unused connection under the same limit is closed to make room.
            let class = request.class(key);
            let is_movable = request.login_need == LoginNeed::None
                && self.moves.has_usable_elsewhere(&table.shm, node, class);
            let spares_for = (request.waited < STANDSTILL).then_some(class);
            if !may_evict
                || is_movable
                || !limits::evict_unused(table, wire, &limit.idle_filter(node, key), spares_for, now)
            {
                table.take(slot);
                return Checkout::Full;
            }
        }

        let started = match self.passwords.prepare(table, slot) {
            Ok(PasswordState::Ready) => self.opener.begin(table, wire, slot, &address, now),
            // `on_resolved` continues when `backend_password_command` has ended.
            Ok(PasswordState::Fetching) => Ok(()),
            Err(failure) => Err(failure),
        };
        let Err(failure) = started else { return Checkout::Opening(slot) };
        if let Some(connection) = table.take(slot) {
            self.logins.on_failed(table, &mut self.outbox, &connection, &failure);
        }
        Checkout::Failed(failure)
    }

    /// Opens a connection for which no session waits, and returns its slot if that has begun. `login` is the request of any session
    /// with this key, and supplies the password.
    pub(crate) fn open_spare(
        &mut self,
        wire: &mut dyn Transport,
        key: &Rc<Key>,
        node: NodeId,
        login: CheckoutRequest<'_>,
        now: Instant,
    ) -> Option<PoolSlot> {
        if self.passwords.are_all_refused(&self.connections, node, key, login, now) {
            return None;
        }
        let login = CheckoutRequest { setting_mask: SettingMask::default(), ..login };
        let Checkout::Opening(slot) = self.open(wire, key, node, login, now) else { return None };
        self.get(slot)?.holder = None;
        Some(slot)
    }

    /// Opens spare connections up to `min_pool_size`, as far as the limits allow. Called once a second.
    pub(crate) fn open_minimum(
        &mut self,
        wire: &mut dyn Transport,
        key: &Rc<Key>,
        node: NodeId,
        login: CheckoutRequest<'_>,
        now: Instant,
    ) {
        let request = CheckoutRequest { waited: Duration::ZERO, ..login };
        for _ in 0..self.settings().budget.sizes(&key.user, &key.database).min {
            let Some(size) = self.limits.size_below_minimum(&self.connections, node, key) else { return };
            // An empty pool gets only one connection in this call, which shows whether the login works.
            if self.open_spare(wire, key, node, request, now).is_none() || size == 0 {
                return;
            }
        }
    }

    /// Opens a spare connection that replaces the one in `old`, which is closed only when the new login has succeeded
    /// (`limits/lifetime.rs`). Returns whether that has begun.
    pub(crate) fn open_successor(
        &mut self,
        wire: &mut dyn Transport,
        old: PoolSlot,
        login: CheckoutRequest<'_>,
        now: Instant,
    ) -> bool {
        let Some((node, key, pid)) = self.peek(old).map(|it| (it.node, Rc::clone(&it.key), it.pid)) else {
            return false;
        };
        if self.limits.server_limit(node, &key).is_some()
            || !self.connections.has_free_row(node)
            || self.connections.iter().any(|it| it.node == node && it.login.replaces == Some(pid))
        {
            return false;
        }
        // Both connections exist for a moment, so the new one must be allowed to exceed the size of the pool.
        let request = CheckoutRequest { is_exempt: true, ..login };
        let Some(new) = self.open_spare(wire, &key, node, request, now) else { return false };
        self.held(new).login.replaces = Some(pid);
        true
    }

    /// Called for a new client if this worker knows no login with its key yet. Asks another worker for a connection, from which
    /// this worker learns what the server reports at a login, such as its parameters. Otherwise each worker would log in once, and
    /// keep that connection.
    ///
    /// Returns true if the session waits; `Outcome::MayRetry` then follows.
    pub(crate) fn ask_for_known_login(
        &mut self,
        wire: &mut dyn Transport,
        key: &Key,
        node: NodeId,
        session: SessionSlot,
        now: Instant,
    ) -> bool {
        let must_wait = self.settings().has_queue(key)
            && !self.roles.are_needed
            && self.moves.ask_for_login(&self.connections.shm, wire, key, node, session, now);
        if must_wait {
            self.logins.add_waiter(session);
        }
        must_wait
    }

    /// Queues the session for the next connection to `node` that is released to its shared pool.
    pub fn enqueue(
        &mut self,
        member: &SharedPoolHandle,
        node: NodeId,
        session: SessionSlot,
        since: Instant,
        is_strict: bool,
    ) {
        self.waiting.enqueue(&self.limits, member, node, session, since, is_strict);
    }

    /// Lets a session that belongs to no shared pool wait for a connection. `Outcome::MayRetry` or `Outcome::Opening` follows.
    pub(crate) fn wait_outside(
        &mut self,
        session: SessionSlot,
        request: CheckoutRequest<'_>,
        node: NodeId,
        key: &Rc<Key>,
        since: Instant,
    ) {
        let keeps_others_open = self.passwords.is_unproven(&self.connections, node, key, request)
            && self.limits.must_keep_others_open(&self.connections, node, key, request);
        let outsider = Outsider::new(session, request, node, key, since, !keeps_others_open);
        self.waiting.add_outsider(&self.limits, outsider);
    }

    /// Ends all waits of a session except that in the queue of its shared pool.
    pub(crate) fn stop_waiting_outside(&mut self, session: SessionSlot) {
        self.logins.stop_waiting(session);
        self.waiting.remove_outsider(session);
    }

    /// Takes back a connection that was assigned to a queued session, if the session stops waiting before it is told.
    pub(crate) fn revoke_connection(&mut self, session: SessionSlot) {
        self.waiting.revoke(&mut self.connections, &mut self.outbox, session);
    }

    /// True if the sessions of this shared pool are at a limit on `node`, and none of the pool's connections is idle. A session
    /// would have to queue there, so a read may prefer another node.
    pub(crate) fn is_exhausted(&self, member: &SharedPoolHandle, node: NodeId) -> bool {
        self.is_at_limit(node, member.pool().key()) && !member.pool().has_idle(&self.connections, node)
    }

    /// True if a session of this shared pool could get a connection to `node` only by taking it from another worker or pool,
    /// because this worker has none, and a limit allows no further one.
    pub(crate) fn must_borrow(&self, member: &SharedPoolHandle, node: NodeId) -> bool {
        let key = member.pool().key();
        self.is_at_limit(node, key) && !self.connections.iter().any(|it| it.node == node && it.key == *key)
    }

    /// True if a waiting session should be ended, so that its application reconnects with a new password: its pool has released no
    /// connection for a long time, and only the refused password prevents another one. The caller must also win `take_turn_to_end`.
    ///
    /// A queue that moves is no stall, however long it is, because the application may not have the new password yet.
    pub(crate) fn is_stalled_by_password(
        &mut self,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
        now: Instant,
    ) -> bool {
        let table = &self.connections;
        self.limits.lacks_password(node, key)
            && !Marks::of(table).has_ended_session(key, now)
            && self.passwords.are_all_refused(table, node, key, request, now)
            && !passwords::has_recent_release(table, node, Class::new(key, request.client_secret.is_some()))
            && self.limits.has_place_for_login(table, node, key, request.waited)
    }

    /// Limits how fast the sessions of a pool are ended after `is_stalled_by_password`. In each interval, only one caller among all
    /// workers gets true, and its session must then end.
    pub(crate) fn take_turn_to_end(&self, key: &Key, now: Instant) -> bool {
        Marks::of(&self.connections).take_turn_to_end(key, now)
    }

    /// Returns how soon the event loop must call `serve_queue` again, or `None` if neither a session nor a background query for WAL
    /// positions waits.
    pub fn queue_interval(&self) -> Option<Duration> {
        let is_waiting = self.has_waiters() || self.logins.is_waiting() || self.position_refresh.is_pending();
        is_waiting.then_some(SHORT_STATEMENT)
    }

    #[inline]
    fn has_waiters(&self) -> bool {
        self.waiting.has_waiters() || self.moves.is_asking()
    }

    /// Ends the waits that have taken too long: for a slow login, for the answer of another worker, or behind statements that have
    /// turned out to be long. Returns true if sessions must be told of an `Outcome`, or if `renew_claims` has work to do.
    pub fn serve_queue(&mut self, now: Instant) -> bool {
        if !self.has_waiters() || !self.waiting.take_poll_turn(now) {
            return false;
        }
        let watched_logins = self.logins.leave_slow(&mut self.connections, &mut self.outbox, now);
        if self.moves.poll(now) {
            self.logins.wake_waiters(&mut self.outbox);
        }
        self.waiting.poll(&self.connections, &self.limits, &mut self.outbox, watched_logins, now);
        !self.outbox.outcomes.is_empty() || self.waiting.are_claims_outdated()
    }

    /// Rebuilds the claims if a queue has changed, publishes them, and asks other workers for idle connections. A *claim* stands
    /// for a queue that waits at a limit, so that connections which are released elsewhere can go to that queue
    /// (`waiting/claims.rs`).
    pub(crate) fn renew_claims(&mut self, wire: &mut dyn Transport, now: Instant) {
        if !self.waiting.are_claims_outdated() {
            return;
        }
        let table = &self.connections;
        let patience = self.moves.patience();
        let has_claims = self.waiting.renew_claims(table, &self.limits, patience, now, |claim, is_late| {
            self.moves.ask_for_claim(&table.shm, wire, claim, is_late, now);
        });
        if has_claims {
            self.moves.note_claims();
        }
    }
}
