//! The servers that the connections of a worker lead to. Behind a proxy or a Kubernetes service, the address of one node may lead
//! to several standbys (`state/shm/commit_log.rs`). They are told apart by their start times.
//!
//! A read is routed before it has a connection. Any of the worker's connections to the node may serve it, so the lowest WAL
//! position of their servers counts. If that is too low, the session takes a connection, and queries the position of its server.
//! After a new login the read is routed again, with the server that the login has reached.
//!
//! For example, a worker has connections to `a` and `b` behind node 1, and `b` is 400 ms behind. Reads of old data run on
//! either. A read of new data checks its connection: `a` serves it, and with `b` it goes to the primary. When `b` has been behind
//! for `LAG_TIME`, the worker closes its connections to `b`. New logins reach `a` sooner or later, and the checks end.

use std::time::{Duration, Instant};

use super::Connections;
use base::net::Transport;
use base::sys::clock;
use base::types::{NodeId, PoolSlot};
use routing::route;
use state::shm::{CommitLog, PgRole, Probe, ServerStart};

/// Time for which each answer of a server must have been too low before its connections are replaced.
const LAG_TIME: Duration = Duration::from_millis(100);

/// Time in which the replication check notices a new role: its interval, and a login on a busy host.
const ROLE_CHECK_TIME: Duration = Duration::from_secs(3);

/// A server to which the worker has connections. The entry ends with the last of them.
pub(super) struct ConnectedServer {
    node: NodeId,
    start: Option<ServerStart>,
    connections: usize,
    /// Since when all WAL positions that the server has reported were too low for the reads that asked.
    behind_since: Option<Instant>,
}

impl Connections {
    /// Counts a connection that has completed its login. A new start time also tells adaptive load balancing that the server has
    /// restarted.
    pub(in crate::pool) fn add_connected(&mut self, node: NodeId, start: Option<ServerStart>) {
        if let Some(start) = start
            && let Some((segment, _)) = &self.shm.get()
            && let Some(model) = route::adaptive_model(segment)
        {
            model.note_server_start(node, start, clock::monotonic_micros());
        }
        match self.connected_server(node, start) {
            Some(server) => server.connections += 1,
            None => self.servers.push(ConnectedServer { node, start, connections: 1, behind_since: None }),
        }
    }

    /// Undoes `add_connected`.
    pub(super) fn remove_connected(&mut self, node: NodeId, start: Option<ServerStart>) {
        if let Some(server) = self.connected_server(node, start) {
            server.connections -= 1;
        }
        self.servers.retain(|server| server.connections > 0);
    }

    fn connected_server(&mut self, node: NodeId, start: Option<ServerStart>) -> Option<&mut ConnectedServer> {
        self.servers.iter_mut().find(|server| server.node == node && server.start == start)
    }

    fn servers_of(&self, node: NodeId) -> impl Iterator<Item = Option<ServerStart>> {
        self.servers.iter().filter(move |server| server.node == node).map(|server| server.start)
    }

    /// Returns the server of the worker's connections to the node; `None` without any, or if they lead to several or to an unknown one.
    pub(crate) fn only_server(&self, node: NodeId) -> Option<ServerStart> {
        let mut servers = self.servers_of(node);
        let first = servers.next()?;
        if servers.next().is_some() { None } else { first }
    }

    /// True if the worker has connections to the node, and nothing suggests that its address leads to several servers.
    pub(in crate::pool) fn reaches_one_server(&self, log: &CommitLog, node: NodeId) -> bool {
        self.servers_of(node).count() == 1 && !log.has_several_servers(node)
    }

    /// Returns the LSN and the commit number that a read is sure to see on the node, whichever connection it gets. Commit numbers
    /// are pgbalancer's own count of the commits of its clients, which `log` relates to WAL positions.
    #[inline]
    pub fn replayed(&self, log: &CommitLog, node: NodeId) -> (u64, u64) {
        let all = self.servers_of(node).map(|server| log.replayed_on(node, server));
        all.reduce(|one, other| (one.0.min(other.0), one.1.min(other.1)))
            .unwrap_or_else(|| log.replayed(node))
    }

    /// Returns [`CommitLog::replay_epoch`] for any connection to the node; `None` if they lead to several servers. While this
    /// number stays the same, `monotonic_reads` can return to the node without checking its position.
    #[inline]
    pub(crate) fn replay_epoch(&self, log: &CommitLog, node: NodeId) -> Option<u64> {
        let mut servers = self.servers_of(node);
        let epoch = log.replay_epoch(node, servers.next().flatten())?;
        let has_other_server = servers.next().is_some();
        if has_other_server { None } else { Some(epoch) }
    }

    /// Replaces the connections to a promoted server, once its former address leads to a standby again.
    ///
    /// A Kubernetes service leaves such connections open. Reads that are meant for the standby would then load the primary, and as
    /// long as nobody writes, no WAL position would reveal that.
    pub(in crate::pool) fn leave_promoted_server(&mut self, wire: &mut dyn Transport) {
        let Some((segment, _)) = self.shm.get() else { return };
        let probe = |node| segment.nodes.get(node).probe;
        let primary = segment.nodes.primary().map(probe).filter(|it| it.pg_role == PgRole::Primary);
        let Some(start) = primary.and_then(|it| it.server) else { return };
        let has_other_server = |it: Probe| it.pg_role == PgRole::Standby && it.server != Some(start);
        let is_left = |it: &&ConnectedServer| it.start == Some(start) && has_other_server(probe(it.node));
        if let Some(node) = self.servers.iter().find(is_left).map(|it| it.node) {
            self.leave_server(wire, node, Some(start));
        }
    }

    /// Closes the connections to one of the servers behind the address of a node, those in use at their release. Sessions open new
    /// ones when they need them.
    fn leave_server(&mut self, wire: &mut dyn Transport, node: NodeId, start: Option<ServerStart>) {
        self.retire_matching(wire, |_, it| it.node == node && it.login.server_start == start);
    }

    /// Records that a server has replayed up to `lsn`, as found by a read that needs the position `needed`.
    ///
    /// If the server has been too far behind for `LAG_TIME`, and another server with the same address is ahead of it, its
    /// connections are replaced in the hope that new logins reach the other one.
    pub(crate) fn note_position(
        &mut self,
        wire: &mut dyn Transport,
        log: &CommitLog,
        (node, start): (NodeId, Option<ServerStart>),
        (lsn, needed): (u64, u64),
        now: Instant,
    ) {
        log.note_replayed_on(node, start, lsn);
        // The log does not accept the position of a server on a dead timeline, however high it is.
        let lsn = log.replayed_on(node, start).0;
        let Some(server) = self.connected_server(node, start) else { return };
        server.behind_since = (lsn < needed).then(|| server.behind_since.unwrap_or(now));
        if server.behind_since.is_some_and(|since| now >= since + LAG_TIME)
            && log.has_several_servers(node)
            && log.has_server_beyond(node, lsn)
        {
            server.behind_since = None;
            self.leave_server(wire, node, start);
        }
    }

    /// Tells all workers whether the server of this connection has reported itself as a primary or as a standby.
    pub(crate) fn note_role(&self, slot: PoolSlot, role: PgRole, now: Instant) {
        let Some(connection) = self.peek(slot) else { return };
        let Some((segment, _)) = self.shm.get() else { return };
        let now = self.shm.micros(now);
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

    /// True if this connection, which is meant for the primary, has just reached a standby instead. After `ROLE_CHECK_TIME` this
    /// returns false, because the replication check has then had the time to act on the new role.
    #[inline]
    pub(crate) fn has_found_demotion(&self, slot: PoolSlot, now: Instant) -> bool {
        let Some(connection) = self.peek(slot) else { return false };
        let Some((segment, _)) = self.shm.get() else { return false };
        if now >= connection.usage.created_at + ROLE_CHECK_TIME
            || connection.login.parameters.role() != PgRole::Standby
        {
            return false;
        }
        // A connection learns of a promotion only with its next answer, so its role is ignored if the checks have found the same
        // server to be a primary. A node that was never seen as a primary cannot have been demoted.
        let probe = segment.nodes.get(connection.node).probe;
        let is_promoted = probe.pg_role == PgRole::Primary && probe.server == connection.login.server_start;
        !is_promoted && segment.nodes.was_primary_after(connection.node, 0)
    }
}
