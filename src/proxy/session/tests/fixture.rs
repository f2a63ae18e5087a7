//! Test fixture: a session without sockets, with two nodes that respond as the test specifies.

use std::collections::HashMap;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::pool::{NodeAddress, Outcome, Phase, Pool, Settings};
use crate::session::core::servers::LostConnection;
use crate::session::core::state::ServerState;
use crate::session::{Client, Ctx, Session, WorkerState, WorkerTask};
use base::net::{Address, ConnId, Owner, Peer, Resolver, Transport, Waker};
use base::types::{NodeId, PoolSlot, SessionSlot};
use base::wire::backend::{self, BEGIN_RESPONSE, TxStatus};
use base::wire::{frame, frontend};
use routing::catalog::sketch::Sketch;
use routing::route::adaptive::Model;
use state::config;
use state::shm::{NameMask, PgRole, Probe, QueryHold, Segment, Sizes};
use state::view::{ClusterView, NodeView};

pub(super) const PRIMARY: NodeId = 0;
pub(super) const STANDBY: NodeId = 1;
pub(super) const CLIENT: ConnId = ConnId::new(0, 0);

/// Transport that records what is sent.
#[derive(Default)]
pub(super) struct FakeTransport {
    pub(super) sent: HashMap<ConnId, Vec<u8>>,
    pub(super) closed: Vec<ConnId>,
    pub(super) paused: Vec<ConnId>,
    pub(super) queued_bytes: HashMap<ConnId, usize>,
    /// Connections whose peer does not read: all that is in `sent` counts as queued.
    pub(super) blocked: Vec<ConnId>,
    connecting: Vec<(ConnId, Owner)>,
    last_conn_id: u32,
}

impl Transport for FakeTransport {
    fn send(&mut self, id: ConnId, bytes: &[u8]) {
        self.sent.entry(id).or_default().extend_from_slice(bytes);
    }

    fn queued(&self, id: ConnId) -> usize {
        if self.blocked.contains(&id) {
            return self.sent.get(&id).map_or(0, Vec::len);
        }
        self.queued_bytes.get(&id).copied().unwrap_or(0)
    }

    fn pause(&mut self, id: ConnId) {
        self.paused.push(id);
    }

    fn resume(&mut self, id: ConnId) {
        self.paused.retain(|paused| *paused != id);
    }

    fn close(&mut self, id: ConnId) {
        self.closed.push(id);
    }

    fn close_when_sent(&mut self, id: ConnId) {
        self.closed.push(id);
    }

    fn secure(&mut self, _id: ConnId, _owner: Owner, _ssl: openssl::ssl::Ssl, _already: &[u8]) {}
    fn send_mail(&mut self, _: usize, _: Vec<u8>, _: Option<ConnId>) {}
    fn set_owner(&mut self, _: ConnId, _: Owner) {}

    fn connect(&mut self, _: &Address, owner: Owner) -> std::io::Result<ConnId> {
        self.last_conn_id += 1;
        let id = ConnId::new(self.last_conn_id, 0);
        self.connecting.push((id, owner));
        Ok(id)
    }
}

/// A session and its environment.
pub(super) struct SessionFixture {
    pub(super) wire: FakeTransport,
    pub(super) pool: Pool,
    pub(super) shared: WorkerState,
    pub(super) client: Client,
    pub(super) session: Session,
    /// Nodes that refuse connections.
    refusing_nodes: Vec<NodeId>,
}

impl SessionFixture {
    /// Creates a logged-in session of user `u` in database `d`; reads go to the standby.
    pub(super) fn new(conf: &str) -> SessionFixture {
        let mut fixture = SessionFixture::without_login(conf);
        fixture.log_in();
        fixture
    }

    pub(super) fn log_in(&mut self) {
        let mut packet = Vec::new();
        frontend::put_startup(&mut packet, base::wire::PROTOCOL_3_0, &[("user", "u"), ("database", "d")]);
        self.client_sends(&packet);
        self.client_got();
    }

    /// Creates a session without any input from its client yet.
    pub(super) fn without_login(conf: &str) -> SessionFixture {
        // There are no parser processes here.
        sql::allow_long_texts();
        let text = format!(
            "backend_hostname0 = '127.0.0.1'\nbackend_port0 = 5001\nbackend_weight0 = 0\n\
             backend_hostname1 = '127.0.0.1'\nbackend_port1 = 5002\nbackend_weight1 = 1\n{conf}"
        );
        let loaded =
            config::parse_text(&text, Path::new("test.conf"), &|_| Err(std::io::ErrorKind::NotFound.into()))
                .expect("configuration");
        let config = loaded.config;
        let address = |node| NodeAddress {
            processors: None,
            node,
            host: "127.0.0.1".into(),
            port: 5001,
            connect_timeout: Duration::from_secs(9),
            login_timeout: Duration::from_secs(9),
            password_command: None,
            kerberos: None,
            require_auth: Default::default(),
            options: String::new(),
            check_logins: Vec::new(),
        };
        let settings = Settings {
            node_addresses: vec![address(PRIMARY), address(STANDBY)],
            connection_cache: true,
            max_per_node: 4,
            reset_queries: vec!["ABORT".into(), "DISCARD ALL".into()],
            log_per_node_statement: false,
            transaction_pooling: false,
            concurrency: 0,
            cycle_origin: None,
            read_batch_size: 1,
            budget: state::config::Budget::default(),
        };
        let node = |id, is_primary, weight| NodeView {
            id,
            usable: true,
            detached_by_operator: false,
            is_removed: false,
            weight,
            is_primary,
            lag_bytes: Some(0),
            lag_micros: Some(0),
        };
        let view = ClusterView {
            nodes: vec![node(PRIMARY, true, 0.0), node(STANDBY, false, 1.0)],
            primary: Some(PRIMARY),
            main: Some(PRIMARY),
            ..ClusterView::default()
        };
        let sizes = Sizes {
            workers: 1,
            sessions_per_worker: 1,
            pools_per_worker: 4,
            nodes: 2,
            catalog_entries: 1,
            catalog_words: 10_000,
            tables: 16,
            statements: 8,
            adaptive_words: Model::words_needed(1, 2),
            ..Sizes::default()
        };
        let segment = Segment::create(sizes).unwrap();
        for (node, pg_role) in [(PRIMARY, PgRole::Primary), (STANDBY, PgRole::Standby)] {
            segment.nodes.set_probe(node, Probe { pg_role, ..Probe::default() });
        }
        let now = Instant::now();
        let mut shared = WorkerState::new(0, segment, Rc::new(config), now, 1);
        shared.cluster = Rc::new(view);
        shared.generation = 0;
        let pool = Pool::new(
            settings,
            Rc::default(),
            Resolver::new(Waker::new().unwrap()),
            Box::new(|| "nonce".into()),
        );
        let client = Client::new(SessionSlot(0), CLIENT, Peer::Local, 0, now);
        let session = Session::new(None, false);
        catalog().install(segment, "d", u64::MAX);
        SessionFixture {
            wire: FakeTransport::default(),
            pool,
            shared,
            client,
            session,
            refusing_nodes: Vec::new(),
        }
    }

    /// Lets another session run DDL, so that statements wait for `set_catalog`.
    pub(super) fn outdate_catalog(&mut self) {
        catalog().install(self.shared.segment, "d", 0);
        self.shared.segment.catalog.invalidate("d", NameMask::ALL);
        // Until then, route cache entries trust the schema cache that was valid for all epochs.
        self.shared.now += Duration::from_secs(1);
    }

    /// Ends a check of the catalog with this schema cache.
    pub(super) fn set_catalog(&mut self, catalog: &Sketch) {
        catalog.install(self.shared.segment, "d", u64::MAX);
        self.step(|_, ctx| ctx.client.on_catalog_checked());
    }

    /// Runs a step of the session and opens the requested connections.
    pub(super) fn step(&mut self, step: impl FnOnce(&mut Session, &mut Ctx<'_>)) {
        let mut ctx = Ctx::new(&mut self.client, &mut self.wire, &mut self.pool, &mut self.shared);
        self.session.step(&mut ctx, step);
        self.open_connections();
    }

    pub(super) fn state(&mut self) -> &ServerState {
        &self.session.handler().unwrap().core().state
    }

    /// True if no input is buffered and no response is outstanding.
    pub(super) fn is_waiting_for_nothing(&self) -> bool {
        self.client.input().is_empty() && self.session.is_all_answered()
    }

    pub(super) fn client_sends(&mut self, bytes: &[u8]) {
        self.step(|session, ctx| session.on_client_data(ctx, bytes));
    }

    fn open_connections(&mut self) {
        for (_, owner) in std::mem::take(&mut self.wire.connecting) {
            let Owner::Backend(slot) = owner else { continue };
            if self.pool.peek(slot).is_none_or(|backend| self.refusing_nodes.contains(&backend.node)) {
                self.pool.on_closed(&mut self.wire, slot, "refused", self.shared.now);
                continue;
            }
            self.pool.on_connected(&mut self.wire, slot, self.shared.now);
            let mut answer = Vec::new();
            backend::put_auth_ok(&mut answer);
            backend::put_parameter_status(&mut answer, b"server_version", b"15.0");
            backend::put_key_data(&mut answer, 100 + slot.0 as i32, b"key!");
            backend::put_ready(&mut answer, TxStatus::Idle);
            // The end of the query for the default isolation level.
            backend::put_ready(&mut answer, TxStatus::Idle);
            self.pool.on_received(&mut self.wire, slot, &answer, self.shared.now);
            if let Some(backend) = self.pool.get(slot) {
                self.wire.sent.remove(&backend.conn);
            }
        }
        self.pool.exchange_logins(&self.shared.segment, self.shared.micros());
        for outcome in self.pool.take_outcomes() {
            match outcome {
                Outcome::Ready { pool_slot, .. } => {
                    self.step(|session, ctx| session.on_backend_ready(ctx, pool_slot));
                }
                Outcome::CheckedOut { pool_slot, .. } => {
                    self.step(|session, ctx| session.on_shared_connection(ctx, pool_slot))
                }
                Outcome::CheckedOutForBatch { .. } => unreachable!("read_batch_size is 1"),
                Outcome::Opening { pool_slot, .. } => {
                    self.step(|session, ctx| session.on_connection_opening(ctx, pool_slot));
                }
                Outcome::MayRetry { .. } => self.step(Session::on_may_retry),
                Outcome::Failed { node, failure, .. } => {
                    self.step(|session, ctx| session.on_backend_failed(ctx, node, &failure));
                }
            }
        }
    }

    fn slot(&self, node: NodeId) -> Option<PoolSlot> {
        self.pool
            .slots()
            .find(|(_, b)| {
                b.node == node
                    && b.session() == Some(self.client.slot())
                    && matches!(b.phase, Phase::CheckedOut)
            })
            .map(|(slot, _)| slot)
    }

    pub(super) fn conn(&mut self, node: NodeId) -> ConnId {
        let slot = self.slot(node).unwrap_or(PoolSlot(u32::MAX));
        self.pool.get(slot).map_or(ConnId::new(u32::MAX - 1, 0), |b| b.conn)
    }

    /// Delivers data from a node.
    pub(super) fn node_sends(&mut self, node: NodeId, bytes: &[u8]) {
        let slot = self.slot(node).expect("the session has a connection to the node");
        self.step(|session, ctx| session.on_server_data(ctx, slot, bytes));
    }

    /// Breaks the connection to a node.
    pub(super) fn lose_connection(&mut self, node: NodeId) {
        let slot = self.slot(node).expect("the session has a connection to the node");
        let SessionFixture { pool, wire, .. } = self;
        let lost = LostConnection::of(pool.get(slot).expect("a connection"), "reset");
        pool.on_closed(wire, slot, "reset", self.shared.now);
        self.step(|session, ctx| session.on_backend_closed(ctx, lost));
    }

    /// Replaces the session by a new, logged-in one and returns the old one.
    pub(super) fn another_session(&mut self) -> (Client, Session) {
        let second = Client::new(SessionSlot(1), CLIENT, Peer::Local, 1, self.shared.now);
        let first = (
            std::mem::replace(&mut self.client, second),
            std::mem::replace(&mut self.session, Session::new(None, false)),
        );
        self.log_in();
        first
    }

    /// Delivers data on a connection that no session has checked out.
    pub(super) fn pool_receives(&mut self, conn: ConnId, bytes: &[u8]) {
        let slot = self.pool.slots().find(|(_, b)| b.conn == conn).map(|(slot, _)| slot);
        self.pool.on_received(&mut self.wire, slot.expect("the connection is there"), bytes, self.shared.now);
    }

    /// True if the session has a connection to the node.
    pub(super) fn has_connection(&self, node: NodeId) -> bool {
        self.slot(node).is_some()
    }

    /// Sets whether the node refuses connections.
    pub(super) fn set_refusing(&mut self, node: NodeId, refuses: bool) {
        self.refusing_nodes.retain(|refusing| *refusing != node);
        if refuses {
            self.refusing_nodes.push(node);
        }
    }

    /// Changes the cluster state, as the supervisor does.
    pub(super) fn change_cluster(&mut self, change: impl FnOnce(&mut ClusterView)) {
        self.shared.generation += 1;
        let view = Rc::make_mut(&mut self.shared.cluster);
        change(view);
        view.main = view.nodes.iter().find(|node| node.usable).map(|node| node.id);
        if self.session.is_affected_by_cluster(&self.client, &self.shared) {
            self.step(|session, ctx| session.on_cluster_changed(ctx));
        }
    }

    /// Detaches a node.
    pub(super) fn detach_node(&mut self, node: NodeId, by_operator: bool) {
        self.change_cluster(|view| {
            view.nodes[node].usable = false;
            view.nodes[node].detached_by_operator = by_operator;
            view.nodes[node].is_primary = false;
            view.primary = view.primary.filter(|primary| *primary != node);
        });
    }

    /// Detaches the primary and starts the search for a new one.
    pub(super) fn start_failover(&mut self) {
        self.change_cluster(|view| view.hold = QueryHold::Writes);
        self.detach_node(PRIMARY, false);
    }

    /// Makes the standby the primary.
    pub(super) fn promote(&mut self) {
        self.change_cluster(|view| {
            view.primary = Some(STANDBY);
            view.nodes[STANDBY].is_primary = true;
            view.hold = QueryHold::Nothing;
        });
    }

    /// Advances the clock.
    pub(super) fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.shared.now += Duration::from_secs(1);
            if self.session.is_waiting_for_cluster(&self.client) {
                self.step(|_, ctx| ctx.client.wake());
            }
        }
    }

    /// Returns the messages sent to a node since the last call, in the format of [`words`].
    pub(super) fn sent_to(&mut self, node: NodeId) -> Vec<String> {
        let conn = self.conn(node);
        format_messages(&self.wire.sent.remove(&conn).unwrap_or_default(), true)
    }

    /// Returns the messages sent to the client since the last call, in the format of [`words`].
    pub(super) fn client_got(&mut self) -> Vec<String> {
        format_messages(&self.wire.sent.remove(&CLIENT).unwrap_or_default(), false)
    }

    /// Asserts that the client has got these messages since the last call, of which the last is FATAL and has ended the session.
    #[track_caller]
    pub(super) fn assert_ended(&mut self, expected: &[&str]) {
        let bytes = self.client_bytes();
        assert_eq!(format_messages(&bytes, false), expected);
        let (_, last) = frame::messages(&bytes).last().unwrap();
        assert!(backend::error(frame::body(last)).unwrap().is_fatal() && self.client.is_closed());
    }

    pub(super) fn client_bytes(&mut self) -> Vec<u8> {
        self.wire.sent.remove(&CLIENT).unwrap_or_default()
    }

    /// Runs a simple query that `node` completes with `tag` and `status`. BEGIN may not be sent to any node.
    pub(super) fn run_query(&mut self, sql: &str, node: NodeId, tag: &str, status: TxStatus) {
        self.client_sends(&query(sql));
        let sent = self.sent_to(node);
        if !(sql == "BEGIN" && self.is_waiting_for_nothing()) {
            assert_eq!(sent.last(), Some(&format!("Q {sql}")));
            if sent.iter().any(|word| word.starts_with('+')) {
                self.node_sends(node, BEGIN_RESPONSE);
            }
            self.node_sends(node, &complete(tag, status));
        }
        // The session queries the types of a prepared statement.
        if sql.starts_with("PREPARE") && self.sent_to(node) == ["D", "S"] {
            let mut answer = Vec::new();
            backend::put_no_data(&mut answer);
            backend::put_ready(&mut answer, status);
            self.node_sends(node, &answer);
        }
        self.client_got();
    }

    /// Answers the primary's query for the state of the connection: there is none.
    pub(super) fn report_no_state(&mut self) {
        assert!(self.sent_to(PRIMARY).concat().contains("pg_lock_status"));
        let mut answer = Vec::new();
        backend::put_data_row(&mut answer, &[Some(b"found ")]);
        answer.extend(complete("SELECT 1", TxStatus::Idle));
        self.node_sends(PRIMARY, &answer);
    }

    /// Cancels the current statement; returns the number of cancel requests to servers.
    pub(super) fn cancel(&mut self) -> usize {
        let mut count = 0;
        self.step(|session, ctx| count = session.cancel(ctx).len());
        count
    }

    pub(super) fn take_tasks(&mut self) -> Vec<WorkerTask> {
        std::mem::take(&mut self.shared.tasks)
    }
}

/// Returns the catalog of a new fixture.
pub(super) fn catalog() -> Sketch {
    Sketch::default()
        .tables("a t u")
        .builtins("lag lower", 'i')
        .builtins("now", 's')
        .builtins("pg_cancel_backend pg_terminate_backend set_config", 'v')
        .builtins("pg_advisory_lock pg_advisory_unlock pg_advisory_unlock_all", 'v')
        .functions("p enter_tenant", 'v', "")
}

/// Builds a Query message.
pub(super) fn query(sql: &str) -> Vec<u8> {
    let mut out = Vec::new();
    frontend::put_query(&mut out, sql.as_bytes());
    out
}

/// Builds CommandComplete and ReadyForQuery.
pub(super) fn complete(tag: &str, status: TxStatus) -> Vec<u8> {
    let mut out = Vec::new();
    backend::put_command_complete(&mut out, tag);
    backend::put_ready(&mut out, status);
    out
}

/// Builds ErrorResponse and ReadyForQuery.
pub(super) fn error(status: TxStatus) -> Vec<u8> {
    let mut out = Vec::new();
    let notice = backend::Notice {
        severity: "ERROR",
        code: "22012",
        message: "division by zero",
        detail: None,
        hint: None,
    };
    backend::put_error(&mut out, &notice);
    backend::put_ready(&mut out, status);
    out
}

/// Recognizes an internal BEGIN, which has no Sync of its own. Returns its text and length.
fn parse_internal_begin(bytes: &[u8]) -> Option<(String, usize)> {
    let text = String::from_utf8_lossy(bytes.get(6..)?.split(|byte| *byte == 0).next()?).into_owned();
    let mut begin = Vec::new();
    frontend::put_parse(&mut begin, b"", text.as_bytes(), &[]);
    frontend::put_bind(&mut begin, b"", b"");
    frontend::put_execute(&mut begin, b"");
    let rest = bytes.strip_prefix(&*begin)?;
    (["BEGIN", "WAIT", "LOCK"].iter().any(|word| text.starts_with(word)) && !rest.starts_with(b"S"))
        .then_some((text, begin.len()))
}

/// Formats messages: `+ text` for an internal BEGIN, `Q text` for queries, `Z I` for ReadyForQuery, `E code`
/// for errors, the type byte for all others.
pub(super) fn format_messages(bytes: &[u8], frontend: bool) -> Vec<String> {
    let mut messages = Vec::new();
    let mut rest = bytes;
    while let Ok(Some(header)) = frame::header(rest) {
        let body = &rest[5..header.length];
        let kind = header.kind as char;
        if let Some((text, length)) = parse_internal_begin(rest)
            && frontend
        {
            messages.push(format!("+ {text}"));
            rest = &rest[length..];
            continue;
        }
        messages.push(match (kind, frontend) {
            ('Q', true) => format!("Q {}", String::from_utf8_lossy(&body[..body.len() - 1])),
            ('Z', false) => format!("Z {}", body[0] as char),
            ('E', false) => {
                format!("E {}", String::from_utf8_lossy(backend::error(body).unwrap().code))
            }
            _ => kind.to_string(),
        });
        rest = &rest[header.length..];
    }
    assert!(rest.is_empty(), "a frame is cut: {rest:?}");
    messages
}
