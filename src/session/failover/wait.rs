//! Waiting for the cluster: a statement or a new client that needs a primary while there is none, or that
//! arrives during a switchover, waits for `failover_wait_timeout` at most.
//!
//! Waiting sessions are retried when the cluster state changes, and once a second.

use std::time::{Duration, Instant};

use super::state::Failover;
use crate::pool::Pool;
use crate::session::Session;
use crate::session::context::{Ctx, WorkerState};
use crate::session::halt::{ClusterChange, Halt, WaitFor};
use crate::session::server::AttachedServer;
use crate::session::state::LastCommit;
use crate::shm::QueryHold;
use crate::types::NodeId;

/// State of a waiting statement or a waiting new client.
pub(crate) struct FailoverWait {
    since: Instant,
    /// Start of the wait because of a pause.
    paused_since: Option<Instant>,

    /// Nodes that were reported to the supervisor as unreachable.
    reported: Vec<NodeId>,
}

impl Failover {
    /// Returns whether the session may wait for the cluster until this time limit.
    pub(crate) fn can_wait_for(&mut self, ctx: &Ctx<'_>, limit: Duration) -> bool {
        // A pause does not count: its servers may be restarting.
        let waiting = self.wait.as_ref().filter(|_| !ctx.shared.view.paused);
        let since = waiting.map_or(ctx.shared.now, |waiting| waiting.since);
        if since + limit <= ctx.shared.now {
            return false;
        }
        self.get_or_start_wait(since).since = since;
        true
    }

    fn get_or_start_wait(&mut self, since: Instant) -> &mut FailoverWait {
        self.wait
            .get_or_insert_with(|| Box::new(FailoverWait { since, paused_since: None, reported: Vec::new() }))
    }

    fn wait_timeout_message(&self, ctx: &Ctx<'_>, awaited: ClusterChange) -> String {
        let what = match awaited {
            ClusterChange::Primary => "no primary".to_owned(),
            ClusterChange::Switchover => "a switchover is in progress".to_owned(),
            ClusterChange::Node(node) => format!("backend {node} cannot be reached"),
            ClusterChange::ConnectionLimit(node) => {
                format!("backend {node} has reached its connection limit")
            }
        };
        match &self.wait {
            Some(waiting) => {
                let seconds = ctx.shared.now.duration_since(waiting.since).as_secs();
                let change = match awaited {
                    ClusterChange::Primary => "a new one",
                    ClusterChange::ConnectionLimit(_) => "a free connection",
                    ClusterChange::Switchover | ClusterChange::Node(_) => "a change",
                };
                format!("{what}: waited {seconds} s for {change}")
            }
            None => what,
        }
    }

    /// As above, with `failover_wait_timeout`.
    pub(crate) fn can_keep_waiting(&mut self, ctx: &Ctx<'_>) -> bool {
        self.can_wait_for(ctx, ctx.config.failover_wait_timeout)
    }

    /// Returns whether to report an unreachable node to the supervisor: once for each waiting statement.
    pub(crate) fn should_report(&mut self, now: Instant, node: NodeId) -> bool {
        let reported = &mut self.get_or_start_wait(now).reported;
        let is_news = !reported.contains(&node);
        if is_news {
            reported.push(node);
        }
        is_news
    }
}

impl Session {
    /// True if the session waits for the cluster, not for its client or a response.
    pub fn is_waiting_for_cluster(&self) -> bool {
        self.input.wait.is_some_and(WaitFor::is_polled)
            || self.replication.has_pending_step()
            || self.servers.shared_pooling.is_waiting
    }

    /// True if a change of the cluster state affects the session.
    pub fn is_affected_by_cluster(&self, shared: &WorkerState) -> bool {
        let is_lost = |link: &AttachedServer| {
            !shared.view.is_usable(link.node) || self.has_lost_primary_role(link, shared)
        };
        self.is_waiting_for_cluster()
            || self.replication.find_new_node(&shared.view).is_some()
            || self.servers.links.iter().any(is_lost)
            || matches!(self.writes.last_commit, LastCommit::UpTo(primary, _) if shared.view.primary != Some(primary))
    }

    /// Handles a change of the cluster state.
    pub fn on_cluster_changed(&mut self, ctx: &mut Ctx<'_>) {
        if self.is_walsender() {
            return self.check_walsender_node(ctx);
        }
        if matches!(self.writes.last_commit, LastCommit::UpTo(primary, _) if ctx.shared.view.primary != Some(primary))
        {
            // WAL positions of different primaries cannot be compared.
            self.writes.last_commit = LastCommit::Unknown;
        }
        if let Some(node) = self.replication.find_new_node(&ctx.shared.view) {
            let text = format!("backend {node} was attached, but lacks the state of this session: reconnect");
            return self.fatal(ctx, "57P01", &text);
        }
        self.drop_unused_nodes(ctx);
        if self.is_waiting_for_cluster() {
            self.wake();
        }
    }

    /// Drops connections to nodes that are not in use any more.
    /// If an operator has detached the node, running reads may finish; if a reload has removed it, transactions.
    pub(crate) fn drop_unused_nodes(&mut self, ctx: &mut Ctx<'_>) {
        let former_primary = self
            .servers
            .links
            .iter()
            .find(|link| self.has_lost_primary_role(link, ctx.shared))
            .map(|link| (link.node, self.state.pin_on(link).is_some()));
        if let Some((node, is_pinned)) = former_primary {
            let is_busy = self.is_busy_on(ctx, node);
            if is_pinned || is_busy && self.transaction.is_some() {
                return self.drop_former_primary(ctx, node);
            }
            // A node that is a standby now rejects writes not executed yet, and they are replayed.
            self.servers
                .attached_server(node)
                .into_iter()
                .for_each(|link| (link.is_former_primary, link.was_primary) = (is_busy, is_busy));
        }
        self.drop_outdated_servers(ctx);
        let is_gone = |link: &&AttachedServer| !ctx.shared.view.is_usable(link.node);
        let gone: Vec<NodeId> = self.servers.links.iter().filter(is_gone).map(|link| link.node).collect();
        for node in gone {
            let is_removed = ctx.shared.view.is_removed(node);
            let is_detached_by_operator =
                ctx.shared.view.node(node).is_some_and(|node| node.detached_by_operator);
            // Not for the primary: commits there would be lost if another node takes its place.
            let only_read =
                self.servers.attached_server(node).is_some_and(|link| !link.was_primary || link.is_detached);
            let may_finish = is_removed || (is_detached_by_operator && only_read);
            if may_finish && self.is_busy_on(ctx, node) {
                self.servers.attached_server(node).into_iter().for_each(|link| link.is_detached = true);
            } else if is_removed && !self.is_closed() {
                self.drop_running_server(ctx, node, "the node was removed from the configuration");
            } else if !self.is_closed() {
                let reason = ctx.shared.segment.node(node).reason;
                let reason = Some(reason.as_str()).filter(|reason| !reason.is_empty());
                self.drop_failed_node(ctx, node, reason.unwrap_or("the node is down or detached"));
            }
        }
    }

    /// True if the session has a connection to an old address of a server.
    pub fn has_outdated_server(&self, pool: &Pool) -> bool {
        self.servers.links.iter().any(|link| pool.peek(link.pool_slot).is_some_and(|b| b.attempt.is_outdated))
    }

    /// Drops connections to old addresses, or has them dropped after the running transaction.
    pub fn leave_outdated_servers(&mut self, ctx: &mut Ctx<'_>) {
        if self.is_walsender() {
            // A backup or a stream cannot continue on another connection.
            return;
        }
        self.drop_unused_nodes(ctx);
    }

    /// Drops connections to old addresses that nothing uses now. State that only such a server has keeps the
    /// connection open.
    pub(crate) fn drop_outdated_servers(&mut self, ctx: &mut Ctx<'_>) {
        if self.is_replicated() || !self.has_outdated_server(ctx.pool) {
            return;
        }
        let is_outdated = |link: &&AttachedServer| {
            let is_needed = self.state.pin_on(link).is_some();
            let attempt = ctx.pool.peek(link.pool_slot).map(|backend| &backend.attempt);
            attempt.is_some_and(|attempt| attempt.is_outdated && !is_needed || attempt.is_replaced_server)
        };
        let outdated: Vec<NodeId> =
            self.servers.links.iter().filter(is_outdated).map(|link| link.node).collect();
        for node in outdated {
            if self.is_busy_on(ctx, node) {
                self.servers.attached_server(node).into_iter().for_each(|link| link.is_detached = true);
            } else if self.servers.attached_server(node).is_some_and(|link| link.cleanup.is_unchecked())
                && self
                    .servers
                    .backend(ctx, node)
                    .is_some_and(|it| !it.attempt.has_old_address && !it.attempt.is_replaced_server)
            {
                // The answer leads here again.
                self.ask_server_later(node, "");
                self.check_left_state(ctx);
            } else if !self.is_closed() {
                self.drop_running_server(ctx, node, "its connections are being replaced");
            }
        }
    }

    /// True if the node was the primary of this session and another one is now.
    /// New writes there would be lost, and the new primary lacks the session state that the node has.
    pub(crate) fn has_lost_primary_role(&self, link: &AttachedServer, shared: &WorkerState) -> bool {
        link.was_primary
            && shared.view.primary.is_some_and(|primary| primary != link.node)
            && !shared.view.is_removed(link.node)
    }

    /// Lets the message at the head of the input wait, or rejects it after the timeout.
    pub(crate) fn wait_for(&mut self, ctx: &Ctx<'_>, awaited: ClusterChange) -> Halt {
        if self.requests.outstanding() > 0 {
            // Earlier requests are answered first.
            return WaitFor::Responses.into();
        }
        let cannot_change =
            matches!(awaited, ClusterChange::Node(node) if ctx.shared.is_exempt_from_failover(node));
        if !cannot_change && self.failover.can_keep_waiting(ctx) {
            return WaitFor::Cluster(awaited).into();
        }
        let text = self.failover.wait_timeout_message(ctx, awaited);
        crate::log!(Log, "could not run statement: {}", text);
        match self.requests.must_confirm_read() {
            true => Halt::reject("08007", format!("{text}; whether it took effect before is not known")),
            false => Halt::reject("57P03", text),
        }
    }

    /// Lets the message at the head of the input wait, as no node can serve it.
    pub(crate) fn wait_for_any_node(&mut self, ctx: &mut Ctx<'_>) -> Halt {
        self.drain(ctx, None).err().unwrap_or_else(|| self.wait_for(ctx, ClusterChange::Primary))
    }

    /// Lets the message at the head of the input wait, as the node that must serve it is unreachable.
    pub(crate) fn wait_for_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Halt {
        if !ctx.pool.is_at_limit(node, &self.identity.key) {
            return self.wait_for(ctx, ClusterChange::Node(node));
        }
        let halt = self.wait_for(ctx, ClusterChange::ConnectionLimit(node));
        if matches!(halt, Halt::Wait(_)) {
            self.queue_for_connection(ctx, node);
        }
        halt
    }

    /// True if new statements must wait because of a pause or a switchover.
    /// Open transactions and batches continue.
    pub(crate) fn must_wait_to_begin(&self, ctx: &Ctx<'_>) -> bool {
        let view = &ctx.shared.view;
        (view.is_paused(&self.identity.key.database) || view.hold == QueryHold::Transactions)
            && !self.has_open_transaction()
            && self.requests.batch_node().is_none()
    }

    /// Lets the message at the head of the input wait for the end of a pause or switchover.
    pub(crate) fn wait_to_begin(&mut self, ctx: &Ctx<'_>) -> Halt {
        if !ctx.shared.view.is_paused(&self.identity.key.database) {
            return self.wait_for(ctx, ClusterChange::Switchover);
        }
        if self.requests.outstanding() > 0 {
            return WaitFor::Responses.into();
        }
        let now = ctx.shared.now;
        let waiting = self.failover.get_or_start_wait(now);
        let since = *waiting.paused_since.get_or_insert(now);
        // A pause does not count towards failover_wait_timeout.
        waiting.since = now;
        let Some(limit) = ctx.config.pause_timeout.filter(|limit| since + *limit <= now) else {
            return WaitFor::Resume.into();
        };
        let text = format!("pgbalancer is paused: waited {} s for RESUME (pause_timeout)", limit.as_secs());
        crate::log!(Log, "could not run statement: {}", text);
        Halt::reject("57P03", text)
    }
}
