//! The rules that hold for the requests, connections and waits of a balanced session between two of its steps. Debug builds check
//! them after each step, so that a test fails where the state goes wrong, and not later when a session hangs.
//!
//! A *balanced* session is the usual kind, in which each statement runs on one node, and a *step* is its handling of one event. A
//! *link* is its record of a server connection that it has taken from the pool, or that is being opened for it. A *request*
//! consists of the client's messages that one ReadyForQuery answers.

use super::Core;
use crate::pool::{OutstandingRequest, Phase, ServerConn};
use crate::session::client::Ctx;
use crate::session::halt::WaitFor;
use base::types::NodeId;

impl Core {
    /// Panics if the session breaks a rule.
    ///
    /// `speculation` is the node of the running speculative execution, if there is one: a prepared statement that runs in the
    /// place of a read, while its replies are held back. `is_loss_pending` is true while the session has lost a connection, but
    /// does not know yet whether it must end. Its requests and its wait still refer to that connection then, so they are not
    /// checked.
    pub(crate) fn check_invariants(&self, ctx: &Ctx<'_>, speculation: Option<NodeId>, is_loss_pending: bool) {
        self.check_links(ctx);
        self.check_idle_state(ctx, speculation);
        if !is_loss_pending {
            self.check_requests(ctx, speculation);
            self.check_wait(ctx);
        }
    }

    /// Returns the session's connections that have completed their login.
    fn open_connections<'a>(&'a self, ctx: &'a Ctx<'_>) -> impl Iterator<Item = &'a ServerConn> {
        let open = self.servers.links().iter().filter(|link| !link.opening());
        open.filter_map(|link| ctx.pool.peek(link.pool_slot()))
    }

    /// Checks that the session has at most one connection to each node, and that the pool names the session as its holder.
    fn check_links(&self, ctx: &Ctx<'_>) {
        let links = self.servers.links();
        for link in links {
            let node = link.node();
            assert_eq!(links.iter().filter(|it| it.node() == node).count(), 1, "links to node {node}");
            if link.opening() {
                // The pool drops a failed login at once, and tells the session in a later step.
                continue;
            }
            let connection = ctx.pool.peek(link.pool_slot()).expect("a link has no connection");
            assert_eq!(connection.node, node, "a link leads to another node");
            assert_eq!(connection.session(), Some(ctx.client.slot()), "holder of the link to node {node}");
            assert!(matches!(connection.phase, Phase::CheckedOut), "node {node} is not checked out");
        }
    }

    /// Checks that a connection owes each ReadyForQuery that the client expects. All of them must come from the same node, or
    /// the responses could reach the client out of order.
    fn check_requests(&self, ctx: &Ctx<'_>, speculation: Option<NodeId>) {
        let requests = &self.requests;
        let mut busy_node = requests.sync_group_node();
        let mut owed = 0;
        for connection in self.open_connections(ctx) {
            let count = connection.outstanding.iter().filter(|it| it.is_client_request()).count();
            if count > 0 {
                assert_eq!(
                    *busy_node.get_or_insert(connection.node),
                    connection.node,
                    "two nodes have requests"
                );
            }
            owed += count;
            if connection.outstanding.contains(&OutstandingRequest::Speculation) {
                assert_eq!(
                    speculation,
                    Some(connection.node),
                    "no speculative execution takes the held replies"
                );
            }
        }
        // An internal Sync ends a request, too, but its ReadyForQuery is not for the client.
        owed += usize::from(requests.own_sync_sent());
        assert_eq!(owed, requests.outstanding(), "the connections and the queue of requests disagree");
        assert_eq!(busy_node.is_none(), requests.is_all_answered(), "only a node can have requests");
        if let Some(node) = busy_node {
            assert!(self.open_connections(ctx).any(|it| it.node == node), "node {node} is not attached");
        }
        if requests.copy_in().is_some() {
            assert_eq!(requests.copy_in(), busy_node, "a COPY has no request");
        }
    }

    /// Checks that a waiting session has something under way that will wake it. Otherwise it would hang forever.
    fn check_wait(&self, ctx: &Ctx<'_>) {
        let Some(reason) = ctx.client.wait() else { return };
        let requests = &self.requests;
        let servers = &self.servers;
        let rare = &ctx.client.message().rare;
        let awaits_catalog = ctx.shared.catalog_waiters.contains(&ctx.client.slot());
        let awaits_connection = servers.is_queued() || servers.links().iter().any(|link| link.opening());
        let will_end = match reason {
            WaitFor::Responses => !requests.is_all_answered(),
            // The check of the session state after a transaction may need the catalog first.
            WaitFor::InternalQuery => {
                awaits_catalog
                    || !requests.is_all_answered()
                    || self.open_connections(ctx).any(|it| !it.has_all_responses())
            }
            WaitFor::Connection => awaits_connection,
            WaitFor::Catalog => awaits_catalog,
            WaitFor::Cancel => requests.awaits_cancel(),
            WaitFor::Parser => !rare.parser_jobs.is_empty(),
            WaitFor::Memcached => rare.fetch.is_some(),
            WaitFor::Supervisor => rare.command.is_some(),
            WaitFor::Report => rare.report.is_some(),
            WaitFor::SuperuserCheck => rare.superuser_check.is_some(),
            // The network layer or the worker will end these waits, and their state cannot be checked from here.
            WaitFor::Output | WaitFor::Turn | WaitFor::Members | WaitFor::Listener => true,
            // A polled wait needs no event, because the session is woken once a second.
            _ => reason.is_polled(),
        };
        assert!(will_end, "nothing will end the wait for {reason:?}");
    }

    /// Checks that nothing is left of consumed messages and answered requests. It would waste memory in an idle session, and the
    /// next message could inherit it.
    fn check_idle_state(&self, ctx: &Ctx<'_>, speculation: Option<NodeId>) {
        if ctx.client.input().is_empty() {
            assert!(ctx.client.message().is_empty(), "the state of a message has outlived the message");
            assert!(!self.servers.is_queued(), "the session is queued without a message");
            assert_eq!(ctx.client.input_memory(), 0, "the empty input keeps a buffer");
            // During a COPY, the session stops reading before the next message arrives.
            let wait = ctx.client.wait();
            assert!(matches!(wait, None | Some(WaitFor::Output)), "no message waits for {wait:?}");
        }
        if self.requests.is_all_answered() {
            assert!(self.requests.has_released_buffers(), "answered requests keep a buffer");
            assert!(speculation.is_none(), "a speculative execution has outlived its request");
            assert!(!self.requests.has_effects(), "answered requests keep an effect");
        }
    }
}
