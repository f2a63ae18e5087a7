//! The environment of one step of a session.

use std::rc::Rc;

use super::activity::log_internal;
use super::statistics::Statistics;
use super::{Client, Stage};
use crate::pool::{
    Checkout, CheckoutRequest, InternalQuery, LoginNeed, Pool, ServerConn, own_statement_name,
};
use crate::session::worker_state::{Endpoint, WorkerState};
use base::net::{HIGH_WATER, Transport};
use base::types::{NodeId, PoolSlot};
use base::wire::backend::{self, TxStatus};
use base::wire::frontend;
use routing::route::RouteConfig;
use state::config::Config;
use state::shm::{LoginId, SessionCount, SessionStatus, catalog_place};
use state::view::ClusterView;

/// Passed to every step of a session.
pub struct Ctx<'a> {
    pub client: &'a mut Client,
    pub wire: &'a mut dyn Transport,
    pub pool: &'a mut Pool,
    pub shared: &'a mut WorkerState,
    /// Configuration of the session: that of its database, with its own parameters (`PGPOOL SET`).
    pub config: Rc<Config>,
    pub routes: Rc<RouteConfig>,
    /// The cluster as the endpoint of the session may use it.
    pub view: Rc<ClusterView>,
}

impl Ctx<'_> {
    /// Runs an internal query on the connection in this slot; the client sees nothing of it.
    pub(crate) fn run_internal_query(&mut self, slot: PoolSlot, text: &str, purpose: InternalQuery) {
        self.run_described_query(slot, text.as_bytes(), text, purpose);
    }

    /// Runs an internal query that appears in the log with this description.
    pub(crate) fn run_described_query(
        &mut self,
        slot: PoolSlot,
        text: &[u8],
        description: &str,
        purpose: InternalQuery,
    ) {
        self.send_internal(slot, description, |backend, out| backend.put_query(out, text, purpose));
    }

    /// Runs a catalog query as a statement that the connection keeps.
    pub(crate) fn run_kept_query(&mut self, slot: PoolSlot, text: &str, description: &str) {
        self.send_internal(slot, description, |backend, out| {
            backend.put_own_statement(out, text);
            frontend::put_bind(out, b"", &own_statement_name(text));
            frontend::put_execute(out, b"");
            backend.put_hidden_sync(out, InternalQuery::CatalogQuery);
        });
    }

    fn send_internal(
        &mut self,
        slot: PoolSlot,
        description: &str,
        put: impl FnOnce(&mut ServerConn, &mut Vec<u8>),
    ) {
        let backend = self.pool.held(slot);
        log_internal(&self.config, backend.node, backend.pid, description);
        let mut out = Vec::new();
        put(backend, &mut out);
        self.wire.send(backend.conn, &out);
    }

    /// Opens a new connection for the session, also if its pool is full.
    pub(crate) fn open_connection(&mut self, node: NodeId) -> Checkout {
        let request = CheckoutRequest {
            login_need: LoginNeed::Only,
            is_exempt: true,
            ..self.client.checkout_request(std::time::Duration::ZERO)
        };
        self.pool.checkout(self.wire, self.client.key(), node, request, self.shared.now)
    }

    /// Lets shared connections drop the statements that they have prepared before a change of the catalog.
    pub(crate) fn renew_kept_statements(&mut self) {
        if self.config.shares_connections() {
            self.pool.catalog_changes.renew_statements(
                &mut self.pool.connections,
                &self.shared.segment,
                &self.shared.cluster,
                self.client.key().dbname(),
            );
        }
    }

    /// Sends messages of pgbalancer to the client.
    pub(crate) fn send_to_client(&mut self, put: impl FnOnce(&mut Vec<u8>)) {
        let mut out = Vec::new();
        put(&mut out);
        self.send(&out);
    }

    pub(crate) fn send_ready_for_query(&mut self, status: TxStatus) {
        self.send_to_client(|out| backend::put_ready(out, status));
    }

    /// Called before the client gets a notification, so that later reads see the commit that has sent it.
    pub(crate) fn note_notification(&mut self) {
        // That commit may have no number: the sender may bypass pgbalancer, or still wait for its answer.
        let commit_log = &self.shared.segment.commit_log;
        self.client.notified_commit = commit_log.next_commit_number();
        // An application usually listens on one connection, and reads the row on another one from its pool. A notification
        // does not tell which tables its transaction has written, so it counts as a write to all tables of the database.
        if self.routes.must_announce_commits() {
            commit_log.note_notification(self.client.key().dbname());
        }
        // client_idle_limit counts from the last notification: the client waits for the next one.
        self.client.note_activity(self.shared.now);
    }

    /// True if a server has accepted this login within `login_cache_ttl`.
    pub(crate) fn is_recent_login(&self, id: LoginId) -> bool {
        let oldest = self.shared.micros_before(self.config.login_cache_ttl);
        self.shared.segment.logins.accepted_at(id).is_some_and(|at| at > oldest)
    }

    /// Makes the next client of each user and database cause a real login, in all workers and members.
    pub(crate) fn outdate_logins(&self) {
        self.shared.segment.logins.note_change();
        self.shared.segment.peers.invalidate_results_elsewhere();
    }

    /// Returns the catalog epoch of the session's database.
    pub(crate) fn catalog_epoch(&self) -> u64 {
        self.shared.segment.catalog.epoch(catalog_place(self.client.key().dbname()))
    }

    /// Returns the environment for a step of this client's session.
    #[inline]
    pub(crate) fn new<'a>(
        client: &'a mut Client,
        wire: &'a mut dyn Transport,
        pool: &'a mut Pool,
        shared: &'a mut WorkerState,
    ) -> Ctx<'a> {
        let Endpoint { config, routes, .. } = client.endpoint(shared).clone();
        let view = Rc::clone(client.view(shared));
        Ctx { client, wire, pool, shared, config, routes, view }
    }

    /// Sends bytes to the client, unless its session ends.
    #[inline]
    pub(crate) fn send(&mut self, bytes: &[u8]) {
        if !self.client.is_closed() {
            self.wire.send(self.client.conn, bytes);
        }
    }

    /// Sends and counts bytes of a server.
    #[inline]
    pub(crate) fn forward(&mut self, bytes: &[u8]) {
        self.client.count(SessionCount::Sent, bytes.len() as u64);
        self.send(bytes);
    }

    /// True if the client must read before it gets more.
    #[inline]
    pub(crate) fn is_client_backlogged(&self) -> bool {
        self.wire.queued(self.client.conn) > HIGH_WATER
    }

    /// Starts the session after the login. `servers`: number of its server connections; `node`: its load balance node.
    pub(crate) fn start_session(&mut self, stage: Stage, servers: usize, node: Option<NodeId>) {
        let client = &mut *self.client;
        let shared = &*self.shared;
        client.stage = Some(stage);
        client.end_message();
        client.activity.counts =
            shared.segment.traffic.counts(shared.worker, client.user(), &client.key().database);
        client.activity.statistics = Statistics::new(client);
        client.count(SessionCount::Logins, 1);
        client.count(SessionCount::ServerAssignments, servers as u64);
        self.write_row(SessionStatus::Idle, node);
        self.set_status(SessionStatus::Idle);
    }
}
