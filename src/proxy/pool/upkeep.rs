//! Coordinates the parts of the pool when connections must end for an outside reason: a timeout has passed, a server has crashed or
//! has moved to another address, the configuration has changed, or an operator wants new connections.
//!
//! Another worker may learn of such a reason later, and could send its useless connections here in the meantime. That is why most
//! of these functions also call `Moves::distrust_older`, after which this worker refuses the connections that others have opened
//! until now.
//!
//! A connection that is *outdated* or *retired* is closed at its *release*, when its session returns it to the pool.

use std::time::{Duration, Instant};

use super::passwords::Marks;
use super::{Failure, Holder, NodeAddress, Phase, Pool, ServerConn, Settings, limits, opening};
use admin::ipc::idle_filter::IdleFilter;
use auth::server_login::LoginError;
use base::net::{Address, ConnId, Transport};
use base::types::{NodeId, PoolSlot};

/// Time that PostgreSQL's CountOtherDBBackends() waits for other sessions to leave a database.
pub(crate) const DATABASE_IN_USE_TIMEOUT: Duration = Duration::from_secs(5);

/// A younger connection is not renewed, because it still shows to which server its address leads. This limits the rate of logins.
const MIN_AGE_FOR_RENEWAL: Duration = Duration::from_secs(1);

impl Pool {
    /// Lets all parts expire their state, closes outdated idle connections, and handles timeouts. Called once a second.
    pub fn tick(&mut self, wire: &mut dyn Transport, now: Instant) {
        self.follow_code_changes(wire);
        let table = &mut self.connections;
        self.waiting.remove_unused_pools(table);
        table.shm.turn_micros(now);
        self.moves.tick(table, now);
        table.tick_shares();
        table.expire_departures(now);
        self.limits.tick(now);
        self.opener.renew_addresses(table, now);
        table.leave_promoted_server(wire);
        self.logins.report_hung(table, &mut self.outbox, now);
        table.drop_idle(wire, |it| it.attempt.is_outdated);
        for slot in table.all_slots() {
            let Some(connection) = self.connections.get(slot) else { continue };
            // To save time, transaction pooling does not rewrite the connection's row in shared memory for each transaction. The
            // row catches up here.
            let is_changed = std::mem::take(&mut connection.row.is_changed);
            if is_changed {
                self.connections.mark_row_changed(slot);
            }
            let connection = self.connections.held(slot);
            let node = connection.node;
            if connection.attempt.deadline.is_some_and(|deadline| deadline <= now) {
                self.on_deadline(wire, slot, now);
            } else if matches!(connection.phase, Phase::Connecting(_)) {
                // A host that does not respond may have moved.
                self.refresh_address(node, now);
            } else if matches!(connection.phase, Phase::Resolving) {
                self.retry_resolving(wire, slot, now);
            }
        }
    }

    /// Gives up a login, a reset or a background query that has taken too long.
    fn on_deadline(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        let table = &mut self.connections;
        let Some(connection) = table.peek(slot) else { return };
        let result = match connection.phase {
            Phase::Resetting(_) => Err(Failure::stale("reset timed out".to_string())),
            Phase::Resolving | Phase::Connecting(_) => self.opener.on_connect_timeout(table, wire, slot, now),
            Phase::Login(ref login) if login.is_awaiting_ticket() => {
                Err(Failure::permanent(LoginError::ticket_timeout().to_string()))
            }
            Phase::RequestingTls | Phase::TlsHandshake | Phase::Login(_) => Err(Failure::login_timeout()),
            Phase::CheckedOut
                if matches!(connection.holder, Some(Holder::CatalogCheck | Holder::PositionQuery)) =>
            {
                return table.close(wire, slot);
            }
            Phase::AwaitingPassword | Phase::CheckedOut | Phase::Idle => Ok(()),
        };
        self.fail_on_error(wire, slot, result);
    }

    /// Closes the connections that have been idle for `life` or longer, except those that connected clients may be unable to open again.
    ///
    /// `keeps_minimum`: the connections that `min_pool_size` requires stay, too.
    pub(crate) fn drop_unused(
        &mut self,
        wire: &mut dyn Transport,
        life: Duration,
        keeps_minimum: bool,
        now: Instant,
    ) {
        limits::drop_unused(&mut self.connections, wire, life, keeps_minimum, now);
    }

    /// Closes the idle connections that `filter` selects, to make room under a connection limit, or so that a command such as DROP
    /// DATABASE finds its database unused.
    pub(crate) fn close_idle_matching(&mut self, wire: &mut dyn Transport, filter: IdleFilter, now: Instant) {
        limits::close_idle(&mut self.connections, wire, &filter, now);
        // DROP DATABASE waits for other sessions to leave. Connections that become idle during that wait must be
        // closed, too.
        if filter.ignores_idle_time() {
            self.idle_filters.push((filter, now + DATABASE_IN_USE_TIMEOUT));
        }
    }

    /// Closes the connections that have become idle since a recent `close_idle_matching` that frees a database.
    pub(crate) fn close_idle_again(&mut self, wire: &mut dyn Transport, now: Instant) {
        self.idle_filters.retain(|(_, until)| now < *until);
        for (filter, _) in &self.idle_filters {
            limits::close_idle(&mut self.connections, wire, filter, now);
        }
    }

    /// Prevents the reuse of all connections to a node that seems to have crashed.
    ///
    /// Idle connections are dead, even if they look alive. A busy server process can still answer, and ends after that.
    pub(crate) fn on_server_down(&mut self, wire: &mut dyn Transport, node: NodeId) {
        self.moves.distrust_older(&self.connections.settings, Some(node));
        for slot in self.connections.select(|it| it.node == node) {
            self.connections.retire(wire, slot);
        }
    }

    /// Forgets what the servers have reported at logins, such as their version, so that the next client causes a new login.
    pub(crate) fn forget_logins(&mut self) {
        self.logins.forget_all();
        self.moves.distrust_older(&self.connections.settings, None);
    }

    /// Acts on the reloads of servers that the replication check has found. Returns true if connections have become outdated since the
    /// last call, so that their sessions must replace them.
    pub(crate) fn follow_server_defaults(&mut self, wire: &mut dyn Transport) -> bool {
        self.logins.server_defaults.follow_check(&self.connections);
        self.replace_after_reloads(wire);
        std::mem::take(&mut self.logins.server_defaults.has_outdated)
    }

    /// Replaces the connections that no longer have the server defaults of their sessions (`logins/server_defaults.rs`).
    pub(super) fn replace_after_reloads(&mut self, wire: &mut dyn Transport) {
        for change in self.logins.server_defaults.take_changes() {
            if change.affects_new_clients() {
                self.logins.forget_all();
            }
            let table = &mut self.connections;
            self.moves.distrust_older(&table.settings, None);
            for slot in table.select(|it| change.outdates(it)) {
                table.set_outdated(slot, true);
            }
            table.drop_idle(wire, |it| it.attempt.is_outdated);
            self.logins.server_defaults.has_outdated = true;
        }
    }

    /// Called when an operator has ended the sessions of a user. Forgets the user's password, and closes the user's connections: now,
    /// or at their release.
    pub(crate) fn forget_user(&mut self, wire: &mut dyn Transport, user: &str) {
        self.passwords.forget_user(user);
        for slot in self.connections.select(|it| it.key.user == user) {
            match self.get(slot) {
                Some(connection) if connection.holder.is_some() => connection.attempt.is_outdated = true,
                _ => self.connections.close(wire, slot),
            }
        }
    }

    /// Replaces the connections to a database, or to all databases. Idle ones are closed now, and the others at their release.
    pub(crate) fn replace_connections(&mut self, wire: &mut dyn Transport, database: Option<&str>) {
        let table = &mut self.connections;
        self.moves.distrust_older(&table.settings, None);
        for slot in table.select(|it| database.is_none_or(|name| it.key.database == name)) {
            if table.held(slot).is_idle() {
                table.close(wire, slot);
            } else {
                table.set_outdated(slot, true);
            }
        }
    }

    /// Lets a connection end at its release, because a proxy or a virtual IP address may lead a new one to another server. That is
    /// not done if the password of the sessions has expired, since no new connection could be opened.
    pub(crate) fn renew_connection(&mut self, slot: PoolSlot, now: Instant) {
        let is_due = |it: &ServerConn| {
            it.usage.created_at + MIN_AGE_FOR_RENEWAL <= now
                && !Marks::of(&self.connections).is_expired(it.node, &it.key)
        };
        if self.peek(slot).is_some_and(is_due) {
            self.connections.set_outdated(slot, true);
        }
    }

    /// Called when another server may have taken over the primary's address. Closes the idle connections that still lead to the
    /// former server (`daemon/checks/server_changes.rs`). Returns those that are in use, which the caller must end as lost.
    pub(crate) fn leave_former_servers(&mut self, wire: &mut dyn Transport) -> Vec<(PoolSlot, ConnId)> {
        let Some((segment, _)) = self.connections.shm.get() else { return Vec::new() };
        let mut former = Vec::new();
        for node in self.settings().node_addresses.iter().map(|it| it.node) {
            let change = segment.nodes.get(node).probe.server_change;
            if change.found_at == 0 {
                continue;
            }
            let is_former = |it: &ServerConn| {
                it.node == node
                    && !it.is_opening()
                    && !it.attempt.is_replaced_server
                    && change
                        .has_replaced(it.login.server_start, self.connections.shm.micros(it.usage.created_at))
            };
            former
                .extend(self.slots().filter(|(_, it)| is_former(it)).map(|(slot, it)| (node, slot, it.conn)));
        }
        // All of them are retired first. Otherwise a session could repeat its request on the next dead connection.
        for (node, slot, _) in &former {
            self.moves.distrust_older(&self.connections.settings, Some(*node));
            self.connections.retire(wire, *slot);
        }
        former
            .into_iter()
            .filter(|(_, slot, _)| self.peek(*slot).is_some())
            .map(|(_, slot, id)| (slot, id))
            .collect()
    }

    /// Applies new settings. Connections to the former address of a node are replaced, and those above lowered limits are closed.
    pub fn change_settings(&mut self, wire: &mut dyn Transport, settings: Settings, now: Instant) {
        let former = std::mem::replace(&mut self.connections.settings, settings).node_addresses;
        let has_moved = |node: &&NodeAddress| {
            former.iter().any(|old| old.node == node.node && (&old.host, old.port) != (&node.host, node.port))
        };
        let moved: Vec<NodeAddress> =
            self.settings().node_addresses.iter().filter(has_moved).cloned().collect();
        for node in moved {
            // No statement may reach the old server while the new name is looked up. So if the new addresses are not known yet, all
            // connections count as old.
            let current = self.opener.known_addresses(&node, now).unwrap_or_default();
            self.leave_old_addresses(wire, &node, &current, now);
            for connection in self.connections.iter_mut().filter(|it| it.node == node.node) {
                connection.attempt.is_replaced_server = connection.attempt.is_outdated;
            }
        }
        limits::apply_lower_limits(&mut self.connections, wire);
    }

    /// Looks up the host name of a node again, because its server may have moved.
    pub(crate) fn refresh_address(&mut self, node: NodeId, now: Instant) {
        self.opener.refresh_address(&self.connections.settings, node, now);
    }

    /// Replaces the connections to the addresses that finished name lookups no longer show. Returns the nodes whose host names have
    /// changed their addresses.
    pub(super) fn follow_lookups(&mut self, wire: &mut dyn Transport, now: Instant) -> Vec<NodeId> {
        let mut moved = Vec::new();
        for host in self.opener.collect_lookups(now) {
            let nodes = self.settings().node_addresses.iter().filter(|node| node.host == host);
            for node in nodes.cloned().collect::<Vec<_>>() {
                if let Some(current) = self.opener.known_addresses(&node, now) {
                    self.leave_old_addresses(wire, &node, &current, now);
                }
                moved.push(node.node);
            }
        }
        for node in self.settings().node_addresses.iter().map(|it| it.node).collect::<Vec<_>>() {
            self.check_arrived_addresses(wire, node, now);
        }
        moved
    }

    /// Replaces the connections that have come from other workers, if they lead to an address that the node's name does not have.
    ///
    /// This worker may never have known such an address, so none of its lookups would report that the address is gone. If it knows
    /// no address of the node at all, this starts a lookup, after which `follow_lookups` calls this function again.
    pub(super) fn check_arrived_addresses(&mut self, wire: &mut dyn Transport, node: NodeId, now: Instant) {
        let table = &self.connections;
        let arrived = || {
            table.iter().filter(|it| it.node == node && it.arrival.is_some() && !it.attempt.has_old_address)
        };
        let Some(address) = table.settings.node_address(node) else { return };
        if arrived().next().is_none() {
            return;
        }
        if let Some(current) = self.opener.known_addresses(address, now)
            && arrived().any(|it| it.login.address.as_ref().is_some_and(|it| !current.contains(it)))
        {
            let address = address.clone();
            self.leave_old_addresses(wire, &address, &current, now);
        }
    }

    /// Replaces those connections to a node that lead to an address which is not among the `current` ones. Idle ones are closed,
    /// those that are still connecting start again, and all others are closed at their release.
    fn leave_old_addresses(
        &mut self,
        wire: &mut dyn Transport,
        node: &NodeAddress,
        current: &[Address],
        now: Instant,
    ) {
        self.moves.distrust_older(&self.connections.settings, Some(node.node));
        let is_old = |it: &ServerConn| {
            it.node == node.node
                && it.login.address.as_ref().is_some_and(|address| !current.contains(address))
        };
        for slot in self.connections.select(is_old) {
            let Some(connection) = self.connections.get(slot) else { continue };
            match connection.phase {
                Phase::Idle => self.connections.close(wire, slot),
                Phase::Connecting(_) if !current.is_empty() => {
                    wire.close(connection.conn);
                    connection.attempt.deadline = Some(now + node.connect_timeout);
                    let result =
                        opening::try_addresses(&mut self.connections, wire, slot, current.to_vec(), None);
                    self.fail_on_error(wire, slot, result);
                }
                _ => {
                    connection.attempt.is_outdated = true;
                    connection.attempt.has_old_address = true;
                }
            }
        }
    }
}
