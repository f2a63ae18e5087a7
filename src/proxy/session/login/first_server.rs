//! The server of a new client: it confirms that the user has access, and provides the parameters.
//!
//! A known login or a pooled connection is enough for `login_cache_ttl` after that server has accepted the user. Then one
//! session of all workers logs in again, and the others wait for its result.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::{Login, LoginPhase};
use crate::pool::{Failure, FailureKind, KnownLogin, Limit, LoginNeed};
use crate::session::client::{Ctx, Ending};
use crate::session::core::servers::Attach;
use crate::session::halt::{NO_STANDBY, WaitFor};
use crate::session::worker_state::WorkerTask;
use base::types::{NodeId, PoolSlot};
use base::wire::{error_origin, sqlstate};
use state::shm::{CountedFailure, LoginId, PgRole, QueryHold};
use state::view::NodeView;

/// Time in which a server usually notices that a connection was closed.
const EXIT_TIME: Duration = Duration::from_millis(500);
/// Time for which a client without a queue waits for the checks to give way. It tries again once a second.
const GIVE_WAY_TIME: Duration = Duration::from_millis(1100);
/// Time for which a client waits for room on a server, even with a shorter `failover_wait_timeout`.
const MIN_WAIT_FOR_ROOM: Duration = Duration::from_secs(3);

/// Time for which the role that a login has found counts without a replication check, whose interval this is.
const ROLE_LIFETIME: Duration = Duration::from_secs(1);

/// Whether a server at its connection limit will have room for a new client.
#[derive(Clone, Copy, Default)]
pub(super) enum Room {
    #[default]
    Unknown,
    /// A connection that pgbalancer can close counts towards the limit.
    Taken,
    /// Until then, the server may still count a connection that was closed.
    Expected(Instant),
}

impl Room {
    /// Records a refusal; returns whether a later attempt may succeed.
    fn on_refusal(&mut self, is_taken: bool, has_queue: bool, now: Instant) -> bool {
        let until = match *self {
            _ if is_taken => {
                *self = Room::Taken;
                return true;
            }
            // It is unknown when it was closed, and a busy server is slow to end its process.
            Room::Taken => now + MIN_WAIT_FOR_ROOM,
            // A shared pool may have closed its only connection a moment ago.
            Room::Unknown if has_queue => now + EXIT_TIME,
            // The checks may have connections, which they are asked to close.
            Room::Unknown => now + GIVE_WAY_TIME,
            Room::Expected(until) => until,
        };
        *self = Room::Expected(until);
        now < until
    }
}

/// True if the login has found a standby at the presumed primary, and only a new login can tell whether it still is one. Drivers that
/// look for a primary reject a session that is reported as a standby, so a promotion must not stay hidden for `login_cache_ttl`.
fn may_be_promoted(ctx: &Ctx<'_>, login: &KnownLogin, id: LoginId) -> bool {
    let segment = &ctx.shared.segment;
    login.parameters.role() == PgRole::Standby
        && ctx.shared.cluster.primary == Some(login.node)
        && segment.nodes.get(login.node).probe.pg_role == PgRole::Unknown
        && segment.logins.accepted_at(id).is_none_or(|at| at <= ctx.shared.micros_before(ROLE_LIFETIME))
}

impl Login {
    /// Returns the node for a new client: the primary, or else any other node.
    pub(super) fn first_node(&self, ctx: &Ctx<'_>) -> Option<NodeId> {
        let view = &ctx.view;
        let wanted =
            view.primary_or_home().into_iter().chain(view.main).chain(view.nodes.iter().map(|n| n.id));
        // A standby may accept an old password, so one failed attempt on the primary is no reason to ask it.
        let only = view.primary.filter(|node| {
            ctx.client.has_unverified_password()
                && view.is_usable(*node)
                && !view.is_suspect(*node)
                && !ctx.shared.is_useless_to_await(*node)
        });
        wanted
            .filter(|node| only.is_none_or(|only| only == *node))
            .filter(|node| self.core.servers.is_node_usable(ctx, *node))
            .min_by_key(|node| view.is_suspect(*node))
    }

    /// Continues the startup with a known login, a pooled connection or a new one. Called again after each wait.
    pub(super) fn attach_first_server(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(text) = ctx.unknown_database_error() {
            return ctx.fatal(sqlstate::INVALID_CATALOG_NAME, &text);
        }
        if ctx.view.is_database_paused(&ctx.client.key().database) {
            ctx.client.begin_wait(WaitFor::Resume);
            return;
        }
        if self.awaits_sleeping_server(ctx) {
            return;
        }
        if ctx.client.key().is_replication() {
            return self.attach_walsender(ctx);
        }
        let Some(node) = self.first_node(ctx) else { return self.wait_for_first_server(ctx) };
        let known = ctx.pool.logins.known_login(node, ctx.client.key());
        if let Some(login) = &known {
            if self.return_options(ctx, login) {
                return;
            }
            take_defaults(ctx, login);
        }
        ctx.client
            .set_anonymous(matches!(self.phase, LoginPhase::AwaitingServer { is_authenticated: false }));
        let key = Rc::clone(ctx.client.key());
        let id = ctx.pool.login_id(node, &key, ctx.client.checkout_request(Duration::ZERO));
        let is_unverified = ctx.client.has_unverified_password();
        // Read first: if a login ends after the next lines, it is no reason for another one.
        let last_claim = ctx.shared.segment.logins.last_claim(id);
        let is_recent = ctx.is_recent_login(id)
            && known.as_ref().is_some_and(|it| {
                ctx.is_recent_login(it.confirmed_by(id, ctx.shared.segment.logins.changes()))
                    && !(it.has_values_of_primary && ctx.shared.cluster.primary == Some(node))
                    && !may_be_promoted(ctx, it, id)
                    && (!is_unverified || ctx.is_recent_login(it.password_checked_by(id)))
            });
        let must_log_in = !is_recent && ctx.client.login_need() == LoginNeed::None;
        if must_log_in {
            // The client may have held a pooled connection during its authentication.
            self.core.servers.release_login_servers(ctx);
        }
        let needs_no_connection = self.can_start_without_server(ctx);
        match &known {
            Some(login) if is_recent && is_unverified && self.core.servers.links().is_empty() => {
                ctx.client.require_login(LoginNeed::None);
                if !self.reject_if_trust_is_local(ctx, login)
                    && self.accept_sent_password(ctx, login.auth_kind)
                {
                    self.enter_database(ctx);
                }
                return;
            }
            Some(login) if is_recent && needs_no_connection && !self.must_verify_database(ctx) => {
                return self.continue_startup(ctx, login);
            }
            Some(_)
                if must_log_in && !ctx.shared.segment.logins.claim(id, last_claim, ctx.shared.micros()) =>
            {
                self.core.servers.queue_behind_login();
                return ctx.pool.logins.wait_for_claimed_login(id, ctx.client.slot());
            }
            None if ctx.is_recent_login(id)
                && self.core.servers.links().is_empty()
                && ctx.pool.ask_for_known_login(ctx.wire, &key, node, ctx.client.slot(), ctx.shared.now) =>
            {
                return self.core.servers.queue_behind_login();
            }
            // The other login may wait for a suspect node.
            _ if needs_no_connection
                && self.core.servers.links().is_empty()
                && ctx.view.suspects.is_empty()
                && ctx.pool.logins.wait_for_login(&ctx.pool.connections, &key, ctx.client.slot()) =>
            {
                return self.core.servers.queue_behind_login();
            }
            _ => {}
        }
        // The login would close a working connection first, and a direct client may take its place.
        if !is_recent
            && ctx.pool.limits.is_server_full(&ctx.pool.connections, node, &key)
            && self.check_access_by_query(ctx, node, id)
        {
            return;
        }
        let need = if needs_no_connection {
            LoginNeed::Only
        } else if is_recent {
            LoginNeed::None
        } else {
            LoginNeed::WithConnection
        };
        ctx.client.require_login(need);
        self.connect_first_server(ctx, node);
    }

    /// Keeps the only server awake. If it sleeps, has it checked, and lets the client wait for that.
    fn awaits_sleeping_server(&self, ctx: &mut Ctx<'_>) -> bool {
        if ctx.config.server_sleep_timeout.is_none() {
            return false;
        }
        ctx.shared.segment.nodes.note_need(ctx.shared.micros());
        let is_asleep = ctx.shared.segment.nodes.is_asleep();
        if is_asleep {
            ctx.shared.tasks.push(WorkerTask::CheckNodeRoles);
        }
        is_asleep && self.can_wait_at_login(ctx, ctx.config.failover_wait_timeout)
    }

    fn connect_first_server(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        match self.core.attach_node(ctx, node) {
            // A pooled connection may only be waiting for its new application_name: that is enough.
            Attach::Ready(_) | Attach::Wait(_) => {
                let link = self.core.servers.attached_server(node).filter(|link| !link.opening());
                if let Some(slot) = link.map(|link| link.pool_slot()) {
                    self.on_first_server_ready(ctx, slot);
                }
            }
            Attach::Failed => match ctx.pool.limits.server_limit(node, ctx.client.key()) {
                Some(limit) => self.on_first_server_full(ctx, node, limit, None),
                None => self.try_next_server(ctx, node),
            },
        }
    }

    fn try_next_server(&mut self, ctx: &mut Ctx<'_>, failed: NodeId) {
        self.core.servers.avoid_node(ctx, failed);
        ctx.client.wake();
    }

    /// Makes room on a server at its connection limit, or rejects the client if pgbalancer does not fill the limit.
    fn on_first_server_full(&mut self, ctx: &mut Ctx<'_>, node: NodeId, limit: Limit, error: Option<&[u8]>) {
        let key = Rc::clone(ctx.client.key());
        let now = ctx.shared.now;
        let has_queue = ctx.pool.settings().has_queue(ctx.client.key());
        let id = ctx.pool.login_id(node, &key, ctx.client.checkout_request(Duration::ZERO));
        if self.check_access_by_query(ctx, node, id) {
            return;
        }
        if has_queue && error.is_some() {
            ctx.shared.tasks.push(WorkerTask::CloseIdleConnections(limit.idle_filter(node, &key)));
        }
        if ctx.pool.limits.make_room(&mut ctx.pool.connections, ctx.wire, limit, node, &key, now) {
            self.room = Room::Taken;
            return ctx.client.wake();
        }
        let is_taken = ctx.pool.may_get_room(limit, node, &key);
        if self.room.on_refusal(is_taken, has_queue, now) && self.can_wait_for_room(ctx) {
            ctx.client.require_login(LoginNeed::WithConnection);
            if has_queue {
                self.core.servers.queue_for_connection(ctx, node);
            } else {
                ctx.shared.tasks.push(WorkerTask::CloseIdleConnections(limit.idle_filter(node, &key)));
            }
            return;
        }
        match (limit, error) {
            // The other limits may be meant to withdraw access, which a standby learns later.
            // A standby may also accept an old password.
            (Limit::Server, _) if has_queue && !ctx.client.has_unverified_password() => {
                self.try_next_server(ctx, node)
            }
            (_, Some(error)) => ctx.client.end(Ending::Message(error.to_vec())),
            (Limit::Server, None) => {
                ctx.fatal(sqlstate::TOO_MANY_CONNECTIONS, "sorry, too many clients already")
            }
            (Limit::User, None) => ctx.fatal(
                error_origin::ROLE_CONNECTION_LIMIT,
                &format!("too many connections for role \"{}\"", key.user),
            ),
            (_, None) => ctx.fatal(
                error_origin::DATABASE_CONNECTION_LIMIT,
                &format!("too many connections for database \"{}\"", key.database),
            ),
        }
    }

    /// Lets a new client wait for the cluster, unless it has waited for this long.
    pub(super) fn can_wait_at_login(&self, ctx: &mut Ctx<'_>, limit: Duration) -> bool {
        let can_wait = ctx.can_wait_for(limit);
        if can_wait {
            ctx.client.begin_wait(WaitFor::Cluster);
        }
        can_wait
    }

    /// Lets a client wait until idle connections are closed, unless it has waited for too long.
    pub(super) fn can_wait_for_room(&self, ctx: &mut Ctx<'_>) -> bool {
        self.can_wait_at_login(ctx, ctx.config.failover_wait_timeout.max(MIN_WAIT_FOR_ROOM))
    }

    /// Lets a client without a usable node wait, if one is expected.
    pub(super) fn can_wait_for_first_node(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let view = &ctx.view;
        let may_change = |node: &NodeView| node.usable && !ctx.shared.is_useless_to_await(node.id);
        let may_come = view.hold == QueryHold::Writes
            || view.nodes.iter().any(may_change)
            || ctx.shared.awaits_only_server();
        self.core.servers.forget_avoided_nodes();
        may_come && self.can_wait_at_login(ctx, ctx.config.failover_wait_timeout)
    }

    /// Waits for a node that can take the session, or rejects the client.
    fn wait_for_first_server(&mut self, ctx: &mut Ctx<'_>) {
        if self.can_wait_for_first_node(ctx) {
            return;
        }
        if ctx.view.nodes.iter().any(|node| ctx.pool.is_at_limit(node.id, ctx.client.key())) {
            return ctx.fatal(sqlstate::TOO_MANY_CONNECTIONS, "Sorry, too many clients already");
        }
        if ctx.client.is_read_only() {
            return ctx.fatal(sqlstate::CANNOT_CONNECT_NOW, NO_STANDBY);
        }
        let text = "all backend nodes are down, pgpool requires at least one valid node";
        let hint = if ctx.config.pgpool_quirks {
            "repair the backend nodes and restart pgpool"
        } else {
            "Start a server. If \"bctl nodes\" still shows it as down, run \"bctl nodes attach\"."
        };
        ctx.fatal_with(sqlstate::CANNOT_CONNECT_NOW, text, None, Some(hint));
    }

    /// True if the session queues for server connections and a node will be there for its statements: then it needs
    /// no connection of its own to start.
    pub(super) fn can_start_without_server(&self, ctx: &Ctx<'_>) -> bool {
        let view = &ctx.view;
        ctx.pool.settings().has_queue(ctx.client.key())
            && ctx.client.key().is_poolable(true)
            && view.primary_or_home().is_some_and(|node| self.core.servers.is_node_usable(ctx, node))
    }

    /// True if the database may have been dropped since the last login, and the primary can tell that now.
    fn must_verify_database(&self, ctx: &Ctx<'_>) -> bool {
        let view = &ctx.view;
        let primary = view.primary_or_home().filter(|node| !view.paused && !view.is_suspect(*node));
        primary.is_some_and(|node| !ctx.pool.connections.is_connected_to(node, ctx.client.key()))
    }

    /// Continues the startup on the session's first server connection.
    pub(super) fn on_first_server_ready(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        // The connection may have been closed since the pool has queued this outcome.
        let Some(connection) = ctx.pool.peek(slot) else { return };
        let login = connection.known_login();
        if connection.login.need == LoginNeed::Only && connection.attempt.is_outdated {
            self.core.servers.release_login_servers(ctx);
        }
        if self.return_options(ctx, &login) {
            return;
        }
        take_defaults(ctx, &login);
        self.continue_startup(ctx, &login);
    }

    pub(super) fn on_first_server_failed(&mut self, ctx: &mut Ctx<'_>, node: NodeId, failure: &Failure) {
        ctx.client.require_login(LoginNeed::None);
        if let Some(limit) = failure.exceeded_limit()
            && !ctx.client.key().is_replication()
        {
            self.on_first_server_full(ctx, node, limit, failure.server_error.as_deref());
        } else if failure.is_transient() {
            self.try_next_server(ctx, node);
        } else if let FailureKind::NoPassword(requested_auth) = failure.kind
            && self.can_request_password(ctx, requested_auth)
        {
            self.request_password(ctx);
        } else if self.is_rejected_by_server(ctx, failure) {
            let why = self.password_error.take().unwrap_or_else(|| failure.text.clone());
            self.reject_password(ctx, &why);
        } else if let Some(answer) = &failure.server_error {
            if failure.kind == FailureKind::Denied {
                ctx.shared.segment.failures.count(CountedFailure::Client);
            }
            // Return the server's own error, as a direct connection would.
            ctx.client.end(Ending::Message(answer.clone()));
        } else if failure.kind == FailureKind::Denied
            && ctx.shared.auth.passwords.get(&ctx.client.key().user).is_none()
        {
            self.reject_password(ctx, &failure.text);
        } else {
            ctx.shared.segment.failures.count(CountedFailure::Client);
            let text = format!("failed to authenticate with backend {node}");
            ctx.fatal_with(sqlstate::INVALID_AUTHORIZATION_SPECIFICATION, &text, Some(&failure.text), None);
        }
    }
}

/// Lets the client use only connections with the defaults of this login.
fn take_defaults(ctx: &mut Ctx<'_>, login: &KnownLogin) {
    let key = ctx.client.key().with_defaults(&login.defaults);
    ctx.pool.retire_corrected(ctx.wire, &key);
    ctx.client.set_key(ctx.pool.known.keys.share(key));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_for_room_begins_when_the_own_connection_is_gone() {
        let mut room = Room::default();
        let start = Instant::now();
        let refusals = [(true, 0), (false, 5), (false, 6), (false, 8)];
        let waits =
            refusals.map(|(is_taken, at)| room.on_refusal(is_taken, true, start + Duration::from_secs(at)));
        assert_eq!(waits, [true, true, true, false]);
    }
}
