//! Servers that have moved: their host name has another address. The name is looked up again after a failure,
//! and connections to the old address are replaced. An operator can also have connections replaced.

use std::time::{Duration, Instant};

use super::{Failure, FailureKind, NodeAddress, Phase, Pool, ServerConn, Settings};
use base::net::{Address, ConnId, Resolved, Transport};
use base::sys::clock;
use base::types::{NodeId, PoolSlot};
use state::shm::PgRole;

/// Age from which a connection no longer shows to which server its address leads. It limits the rate of logins.
const MIN_AGE_FOR_RENEWAL: Duration = Duration::from_secs(1);

/// Time in which the replication check notices a new role: its interval, and a login on a busy host.
const ROLE_CHECK_TIME: Duration = Duration::from_secs(3);

/// Time limit for looking up a name again after a failed attempt.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// An attempt to open a connection that failed at all addresses known by then.
pub(super) struct FailedAttempt {
    tried: Vec<Address>,
    pub(super) failure: Failure,
}

impl FailedAttempt {
    /// Returns the addresses that are new since the attempt.
    pub(super) fn new_addresses(&self, mut addresses: Vec<Address>) -> Vec<Address> {
        addresses.retain(|address| !self.tried.contains(address));
        addresses
    }
}

impl Pool {
    /// Looks up the host name again after a failed attempt. Returns the failure if that is of no use.
    pub(super) fn look_up_again(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        failure: Failure,
        now: Instant,
    ) -> Option<Failure> {
        let backend = self.peek(slot).filter(|backend| backend.attempt.failed_attempt.is_none());
        let address = backend.and_then(|backend| self.node_address(backend.node)).cloned();
        if failure.kind != FailureKind::Unreachable {
            return Some(failure);
        }
        let tried = address
            .and_then(|address| self.resolver.refresh(&address.host, address.port, now))
            .filter(|tried| !tried.is_empty());
        let Some(tried) = tried else { return Some(failure) };
        let Some(backend) = self.get(slot) else { return Some(failure) };
        wire.close(std::mem::replace(&mut backend.conn, ConnId::NONE));
        backend.phase = Phase::Resolving;
        backend.attempt.deadline = Some(now + LOOKUP_TIMEOUT);
        backend.attempt.failed_attempt = Some(Box::new(FailedAttempt { tried, failure }));
        None
    }

    /// Looks up the host name of a node that has moved.
    pub(crate) fn refresh_address(&mut self, node: NodeId, now: Instant) {
        if let Some(address) = self.node_address(node).cloned() {
            self.resolver.repeat(&address.host, now);
        }
    }

    /// Tells all workers the role that the server of this connection has reported.
    pub(crate) fn note_role(&self, slot: PoolSlot, role: PgRole, now: Instant) {
        let Some(connection) = self.peek(slot) else { return };
        let Some((segment, _)) = self.shared_rows else { return };
        let now = self.moves.micros(now);
        match role {
            PgRole::Primary => segment.nodes.note_primary_seen(connection.node, now),
            PgRole::Standby => {
                let unix_micros = clock::micros(Duration::from_secs(self.unix_now));
                let uptime =
                    connection.login.server_start.map_or(0, |start| unix_micros.saturating_sub(start));
                segment.nodes.note_standby_seen(connection.node, now.saturating_sub(uptime), now);
            }
            PgRole::Unknown => {}
        }
    }

    /// True if a new connection to the primary has found a standby, and the replication check may not have acted on that yet.
    #[inline]
    pub(crate) fn has_found_demotion(&self, slot: PoolSlot, now: Instant) -> bool {
        let Some(connection) = self.peek(slot) else { return false };
        let Some((segment, _)) = &self.shared_rows else { return false };
        if now >= connection.usage.created_at + ROLE_CHECK_TIME
            || connection.login.parameters.role() != PgRole::Standby
        {
            return false;
        }
        // A connection learns of a promotion only with its next answer.
        let probe = segment.nodes.get(connection.node).probe;
        let is_promoted = probe.pg_role == PgRole::Primary && probe.server == connection.login.server_start;
        !is_promoted && segment.nodes.was_primary_after(connection.node, 0)
    }

    /// Lets a connection end at its release, since a proxy or a virtual address may lead a new one to another server.
    pub(crate) fn renew_connection(&mut self, slot: PoolSlot, now: Instant) {
        let is_due = |it: &ServerConn| {
            it.usage.created_at + MIN_AGE_FOR_RENEWAL <= now && !self.is_expired(it.node, &it.key)
        };
        if self.peek(slot).is_some_and(is_due)
            && let Some(connection) = self.get(slot)
        {
            connection.attempt.is_outdated = true;
        }
    }

    /// Renews the expired addresses of the nodes in use. No other process may have seen an address that a name had only briefly.
    pub(super) fn renew_addresses(&mut self, now: Instant) {
        self.resolver.tick(now);
        for node in &self.settings.node_addresses {
            if self.connections.iter().flatten().any(|connection| connection.node == node.node) {
                self.resolver.resolve(&node.host, node.port, now);
            }
        }
    }

    /// Applies new settings. Connections to the former address of a node are replaced, and those above the limits
    /// are closed.
    pub fn change_settings(&mut self, wire: &mut dyn Transport, settings: Settings, now: Instant) {
        let former = std::mem::replace(&mut self.settings, settings).node_addresses;
        let has_moved = |node: &&NodeAddress| {
            let is_former =
                |old: &NodeAddress| old.node == node.node && (&old.host, old.port) != (&node.host, node.port);
            former.iter().any(is_former)
        };
        let moved: Vec<NodeAddress> =
            self.settings.node_addresses.iter().filter(has_moved).cloned().collect();
        for node in moved {
            // No statement may reach the old server while the new name is looked up.
            let current = match self.resolver.resolve(&node.host, node.port, now) {
                Resolved::Known(current) => current,
                _ => Vec::new(),
            };
            self.leave_old_addresses(wire, &node, &current, now);
            for connection in self.connections.iter_mut().flatten().filter(|it| it.node == node.node) {
                connection.attempt.is_replaced_server = connection.attempt.is_outdated;
            }
        }
        self.apply_lower_limits(wire);
    }

    /// Replaces the connections to old addresses of a host: idle ones are closed, and those in use are marked.
    /// Returns the nodes on the host.
    pub(super) fn replace_old_addresses(
        &mut self,
        wire: &mut dyn Transport,
        host: &str,
        now: Instant,
    ) -> Vec<NodeId> {
        let nodes = self.settings.node_addresses.iter().filter(|node| node.host == host);
        let nodes: Vec<NodeAddress> = nodes.cloned().collect();
        for node in &nodes {
            if let Resolved::Known(current) = self.resolver.resolve(host, node.port, now) {
                self.leave_old_addresses(wire, node, &current, now);
            }
        }
        nodes.into_iter().map(|node| node.node).collect()
    }

    /// Replaces connections of other workers to addresses that the name of a node does not have.
    ///
    /// This worker may never have known such an address, and then no lookup reports its loss. Without any known address, this
    /// starts a lookup, after which it must be called again.
    pub(super) fn check_arrived_addresses(&mut self, wire: &mut dyn Transport, node: NodeId, now: Instant) {
        let has_arrived =
            |it: &ServerConn| it.node == node && it.arrival.is_some() && !it.attempt.has_old_address;
        let Some(site) = self.node_address(node) else { return };
        if !self.slots().any(|(_, it)| has_arrived(it)) {
            return;
        }
        let site = site.clone();
        if let Resolved::Known(current) = self.resolver.resolve(&site.host, site.port, now)
            && self.slots().any(|(_, it)| {
                has_arrived(it) && it.login.address.as_ref().is_some_and(|it| !current.contains(it))
            })
        {
            self.leave_old_addresses(wire, &site, &current, now);
        }
    }

    /// Closes the idle connections to a server that another one has replaced at the primary's address
    /// (`daemon/checks/server_changes.rs`). Returns those that are in use, which the caller must end as lost.
    pub(crate) fn leave_former_servers(&mut self, wire: &mut dyn Transport) -> Vec<(PoolSlot, ConnId)> {
        let Some((segment, _)) = self.shared_rows else { return Vec::new() };
        let mut former = Vec::new();
        for node in self.settings.node_addresses.iter().map(|it| it.node) {
            let change = segment.nodes.get(node).probe.server_change;
            if change.found_at == 0 {
                continue;
            }
            let is_former = |it: &ServerConn| {
                it.node == node
                    && !it.is_opening()
                    && !it.attempt.is_replaced_server
                    && change.has_replaced(it.login.server_start, self.moves.micros(it.usage.created_at))
            };
            former
                .extend(self.slots().filter(|(_, it)| is_former(it)).map(|(slot, it)| (node, slot, it.conn)));
        }
        // All of them are retired first. Otherwise a session could repeat its request on the next dead connection.
        for (node, slot, _) in &former {
            self.distrust_older(Some(*node));
            self.retire(wire, *slot);
        }
        former
            .into_iter()
            .filter(|(_, slot, _)| self.peek(*slot).is_some())
            .map(|(_, slot, id)| (slot, id))
            .collect()
    }

    /// Replaces the connections to a database, or all: idle ones are closed, and those in use are marked.
    pub(crate) fn replace_connections(&mut self, wire: &mut dyn Transport, database: Option<&str>) {
        self.distrust_older(None);
        let is_wanted = |backend: &ServerConn| database.is_none_or(|name| backend.key.database == name);
        let slots: Vec<PoolSlot> = self.slots().filter(|(_, b)| is_wanted(b)).map(|(slot, _)| slot).collect();
        for slot in slots {
            match self.get(slot) {
                Some(backend) if matches!(backend.phase, Phase::Idle) => self.close_connection(wire, slot),
                Some(backend) => backend.attempt.is_outdated = true,
                None => {}
            }
        }
    }

    fn leave_old_addresses(
        &mut self,
        wire: &mut dyn Transport,
        node: &NodeAddress,
        current: &[Address],
        now: Instant,
    ) {
        self.distrust_older(Some(node.node));
        let is_old = |backend: &ServerConn| {
            backend.node == node.node
                && backend.login.address.as_ref().is_some_and(|address| !current.contains(address))
        };
        let old: Vec<PoolSlot> = self.slots().filter(|(_, b)| is_old(b)).map(|(slot, _)| slot).collect();
        for slot in old {
            let Some(backend) = self.get(slot) else { continue };
            match backend.phase {
                Phase::Idle => self.close_connection(wire, slot),
                Phase::Connecting(_) if !current.is_empty() => {
                    wire.close(backend.conn);
                    backend.attempt.deadline = Some(now + node.connect_timeout);
                    if let Err(failure) = self.try_addresses(wire, slot, current.to_vec(), None) {
                        self.fail_connection(wire, slot, failure);
                    }
                }
                _ => {
                    backend.attempt.is_outdated = true;
                    backend.attempt.has_old_address = true;
                }
            }
        }
    }
}
