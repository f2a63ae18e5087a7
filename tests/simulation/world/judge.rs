//! Rules that must hold in every run.

use base::types::NodeId;
use proxy::pool::ServerConn;
use state::shm::{NodeStatus, QueryHold, RuleCount};

use super::super::client::{Client, LossError, Stage};
use super::super::event::Event;
use super::super::scenario::{FaultKind, WAIT_TIMEOUT};
use super::super::schedule::{MILLISECOND, Micros, SECOND};
use super::super::worker::Worker;
use super::{MAX_CLIENT_WAIT, World};

/// Error of a session that its worker ends between two transactions.
const DRAINED: &str = "terminating connection between transactions because pgbalancer is shutting down";

/// Age up to which a connection need not be replaced for sessions with other custom settings.
const SPARED_AGE: Micros = 5 * SECOND;

impl World {
    fn count_loss_error(&mut self, client: usize, complaint: &LossError) {
        match complaint.code.as_str() {
            _ if complaint.is_pinned => self.count_event("a pinned session ends"),
            "08007" if complaint.ends => self.count_event("a commit is in doubt"),
            "08007" => self.count_event("a write is in doubt"),
            "08006" if complaint.explicit => self.count_event("a transaction is lost"),
            "57P03" if self.clients[client].stage == Stage::LoggedIn => {
                self.count_event("a statement times out")
            }
            _ => {}
        }
        if complaint.in_copy {
            self.count_event("a COPY is lost");
        }
    }

    /// Checks whether an error about a lost node was justified.
    pub(super) fn check_loss_error(&mut self, client: usize, complaint: &LossError) {
        self.count_loss_error(client, complaint);
        if complaint.code == "XX000" {
            return self.fail(format!("client {client}: {}: its session has panicked", complaint.message));
        }
        let LossError { code, message, is_single_read: lone_read, is_pinned: bound, explicit, since, .. } =
            complaint;
        // The transaction of a pinned session may have stayed on the former primary until now, or on a promoted standby.
        let reasons = ["another node is the primary now", "the session has left the node"];
        let is_left_behind = *bound && reasons.iter().any(|reason| message.contains(reason));
        let is_calm = self.now() >= self.end_of_recovery() && !is_left_behind;
        if message == DRAINED {
            return;
        }
        if self.scenario.faults.iter().all(|fault| fault.kind == FaultKind::Upgrade) || is_calm {
            return self.fail(format!("client {client}: {code} {message}, though there is no fault"));
        }
        // The only standby may have been promoted.
        let lacks_standby = self.clients[client].endpoint.is_read_only()
            && !self.scenario.features.has_fallback
            && code == "57P03";
        if self.scenario.is_planned && !lacks_standby && !bound && (!*explicit || self.scenario.is_graceful())
        {
            return self.fail(format!("client {client}: {code} {message} in a planned switchover"));
        }
        let may_end = *bound || *explicit || complaint.is_waiting;
        if !may_end && self.clients[client].stage == Stage::LoggedIn {
            return self
                .fail(format!("client {client}: {code} {message} ended an idle session without pins"));
        }
        // A read is replayed once, unless an administrator has terminated its backend.
        let losses = self.losses.iter().filter(|at| **at >= *since).count();
        let is_ended = message.contains("is not replayed, since the server is running");
        // It is not replayed either if a standby had rejected it with 25006 before.
        let is_refused = self.scenario.refuses_reads();
        if *lone_read && code == "08006" && losses < 2 && !is_ended && !is_refused {
            return self.fail(format!("client {client}: {code} {message} for a read that could be replayed"));
        }
        let waited = self.now() - since;
        if code == "57P03" && !self.had_no_usable_node(*since) && waited + SECOND < WAIT_TIMEOUT * SECOND {
            self.fail(format!("client {client}: {code} {message} after {} ms only", waited / MILLISECOND));
        }
    }

    /// Checks that a write runs on the node that was the primary when the session sent it.
    pub(super) fn check_write_node(&mut self, node: NodeId, connection: usize) {
        let sent_at = self.network.connections[connection].sent_at;
        if let Some(primary) = self.segment.nodes.primary()
            && primary != node
            && sent_at > self.supervisor.primary_since
        {
            self.fail(format!("node {node} writes, and node {primary} is the primary"));
        }
    }

    /// Checks that no session waits for a node while a connection to it is idle, or could be released.
    fn check_progress(&mut self) {
        let (now, earlier) = (self.now(), std::mem::take(&mut self.wasted_since));
        for (number, worker) in self.workers.iter().enumerate() {
            for (server, holder) in worker.unused_connections() {
                let pinned = self.clients.iter().filter(|client| client.may_be_pinned);
                let mut pinned = pinned.filter_map(|client| self.network.connections.get(client.connection?));
                let may_be_primary = server.node == 0 || !self.scenario.faults.is_empty();
                let is_kept = may_be_primary && pinned.any(|it| it.worker == number && Some(it.id) == holder);
                // Without a limit, the connections of one worker take nothing from the others.
                let has_limit = self.scenario.pool_limit.is_some();
                let mut waiting =
                    self.workers.iter().filter(|it| has_limit && it.awaits(server.node)).peekable();
                let is_awaited = worker.awaits(server.node) || waiting.peek().is_some();
                if !is_kept && is_awaited && self.suits_waiting_clients(server) && !self.may_be_spared(server)
                {
                    // With `pool_concurrency`, sessions take turns on fewer connections than are idle.
                    let all =
                        worker.sessions.pool.slots().map(|(_, it)| it).filter(|it| it.node == server.node);
                    let counted = all.filter(|it| holder.is_none() || it.pid == server.pid);
                    // That is no reason to wait in a worker without any connection.
                    let must_move = holder.is_none() && waiting.any(|it| !it.is_connected_to(server.node));
                    let tolerated = if must_move { SECOND } else { 3 * SECOND };
                    let checkouts = counted.map(|it| it.usage.checkout_count).sum();
                    let key = (server.node, server.pid, checkouts, tolerated);
                    self.wasted_since.insert(key, earlier.get(&key).copied().unwrap_or(now));
                }
            }
        }
        if let Some(((node, pid, ..), _)) =
            self.wasted_since.iter().find(|((.., tolerated), since)| now - **since >= *tolerated)
        {
            self.fail(format!("a session waits for node {node}, whose process {pid} is unused"));
        }
    }

    /// True if the pool may keep this connection although a client waits: the connection is new, it has other custom settings
    /// than that client, and the client can take turns on another one.
    ///
    /// The facts come from the modelled servers and clients. If they came from the pool, it could excuse its own faults.
    fn may_be_spared(&self, server: &ServerConn) -> bool {
        let processes = self.cluster.nodes[server.node].processes.values();
        let Some(own) = processes.clone().find(|it| it.pid == server.pid) else { return false };
        let has_another = |client: &Client| {
            processes
                .clone()
                .any(|it| it.pid != own.pid && it.custom_names().is_subset(client.custom_names()))
        };
        let mut waiting = self.clients.iter().filter(|client| client.waits_since.is_some());
        self.now() < own.started_at + SPARED_AGE
            && waiting.any(|client| client.custom_names() != own.custom_names() && has_another(client))
    }

    /// True if the connection belongs to the endpoint of all waiting clients. Each endpoint has its own pools.
    fn suits_waiting_clients(&self, server: &ServerConn) -> bool {
        let own = (server.key.database.as_str(), server.key.target.is_read_only);
        let mut waiting = self.clients.iter().filter(|client| client.waits_since.is_some());
        waiting.all(|client| (client.endpoint.database(), client.endpoint.is_read_only()) == own)
    }

    pub(super) fn check_waiting_clients(&mut self) {
        self.check_progress();
        let now = self.now();
        for client in 0..self.clients.len() {
            if self.clients[client].waits_since.is_some_and(|since| now - since > MAX_CLIENT_WAIT) {
                let owed = self.clients[client].describe_outstanding();
                return self.fail(format!(
                    "client {client} has waited for {} s for {owed}",
                    MAX_CLIENT_WAIT / SECOND
                ));
            }
        }
        self.network.schedule.after(SECOND, Event::CheckWaitingClients);
    }

    // --- the end

    pub(super) fn check_final_state(&mut self) {
        for client in 0..self.clients.len() {
            if self.final_steps[client] < 2 {
                return self.fail(format!("client {client} was not served at the end"));
            }
        }
        let leader = self.cluster.leader;
        let rows = self.cluster.rows(leader);
        if let Err(text) = self.ledger.audit(&rows, !self.cluster.is_synchronous) {
            return self.fail(text);
        }
        if let Some((id, count)) = self.cluster.executed.iter().find(|(_, count)| **count > 1) {
            return self.fail(format!("row {id} was written {count} times"));
        }
        let sessions: usize = self.workers.iter().map(Worker::sessions).sum();
        if sessions != self.clients.len() {
            return self.fail(format!("{} clients have {sessions} sessions", self.clients.len()));
        }
        let orphans: usize = self.workers.iter().map(Worker::orphans).sum();
        if orphans > 0 {
            return self.fail(format!("{orphans} server connections belong to sessions that have ended"));
        }
        let claims = self.rule_total(RuleCount::Running) + self.rule_total(RuleCount::Waiting);
        if claims > 0 {
            return self.fail(format!("{claims} statements still hold or await a permit of a rule"));
        }
        let (hold, _) = self.segment.pause.hold();
        if hold != QueryHold::Nothing {
            return self.fail(format!("sessions still hold {hold:?}"));
        }
        if self.segment.nodes.primary() != Some(leader) {
            return self.fail(format!(
                "the primary is {leader}, shared memory has {:?}",
                self.segment.nodes.primary()
            ));
        }
        for node in 0..self.cluster.nodes.len() {
            let status = self.segment.nodes.get(node).status;
            if status != NodeStatus::Up {
                return self.fail(format!("node {node} is healthy, but its status is {status:?}"));
            }
        }
    }
}
