//! Tests of the pool over a fake transport that records what is sent.

use std::collections::HashMap;
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::*;
use base::net::{Address, ConnId, Owner, Waker};
use base::tls;
use base::types::SessionSlot;
use base::wire::backend::{self, Notice, TxStatus};
use state::config::Budget;

#[derive(Default)]
struct FakeTransport {
    sent: HashMap<ConnId, Vec<u8>>,
    closed: Vec<ConnId>,
    connected_to: Vec<Address>,
    /// Number of connection attempts that fail at once.
    refused: usize,
    last: u32,
}

impl Transport for FakeTransport {
    fn send(&mut self, id: ConnId, bytes: &[u8]) {
        self.sent.entry(id).or_default().extend_from_slice(bytes);
    }
    fn queued(&self, _: ConnId) -> usize {
        0
    }
    fn pause(&mut self, _: ConnId) {}
    fn resume(&mut self, _: ConnId) {}
    fn close(&mut self, id: ConnId) {
        self.closed.push(id);
    }
    fn close_when_sent(&mut self, id: ConnId) {
        self.closed.push(id);
    }
    fn secure(&mut self, _id: ConnId, _owner: Owner, _ssl: openssl::ssl::Ssl, _already: &[u8]) {}
    fn send_mail(&mut self, _: usize, _: Vec<u8>, _: Option<ConnId>) {}
    fn set_owner(&mut self, _: ConnId, _: Owner) {}

    fn connect(&mut self, address: &Address, _: Owner) -> std::io::Result<ConnId> {
        self.connected_to.push(address.clone());
        if self.refused > 0 {
            self.refused -= 1;
            return Err(std::io::ErrorKind::ConnectionRefused.into());
        }
        self.last += 1;
        Ok(ConnId::new(self.last, 0))
    }
}

struct PoolFixture {
    wire: FakeTransport,
    pool: Pool,
    key: Rc<Key>,
    /// SCRAM keys from the proofs of the sessions' clients.
    client_secret: Option<Rc<Secret>>,
    now: Instant,
    waker: Waker,
}

fn key(user: &str) -> Rc<Key> {
    Rc::new(Key::new(user, "d"))
}

fn address(node: NodeId, host: &str, processors: Option<usize>) -> NodeAddress {
    let connect_timeout = Duration::from_secs(5);
    NodeAddress {
        node,
        host: host.into(),
        port: 5001,
        processors,
        connect_timeout,
        login_timeout: Duration::from_secs(8),
        password_command: None,
        kerberos: None,
        require_auth: Default::default(),
        options: String::new(),
        check_logins: Vec::new(),
    }
}

impl PoolFixture {
    fn new(host: &str) -> PoolFixture {
        let waker = Waker::new().unwrap();
        let settings = Settings {
            node_addresses: vec![address(0, host, None)],
            connection_cache: true,
            max_per_node: 2,
            reset_queries: vec!["ABORT".into(), "DISCARD ALL".into()],
            log_per_node_statement: false,
            transaction_pooling: true,
            concurrency: 2,
            cycle_origin: None,
            read_batch_size: 1,
            budget: Budget::default(),
        };
        let resolver = Resolver::new(waker.clone());
        let pool = Pool::new(settings, Rc::default(), resolver, Box::new(|| "nonce".into()));
        PoolFixture {
            wire: FakeTransport::default(),
            pool,
            key: key("u"),
            client_secret: None,
            now: Instant::now(),
            waker,
        }
    }

    fn checkout(&mut self, session: u32) -> Checkout {
        self.checkout_on(0, session)
    }

    fn checkout_on(&mut self, node: NodeId, session: u32) -> Checkout {
        let key = Rc::clone(&self.key);
        let borrower = CheckoutRequest {
            holder: Holder::Session(SessionSlot(session)),
            application_name: None,
            is_unverified: false,
            client_secret: self.client_secret.as_ref(),
            waited: Duration::ZERO,
            is_exempt: false,
            login_need: LoginNeed::None,
            takes_any_settings: false,
            may_wait_for_move: false,
            has_other_node: false,
            setting_mask: super::SettingMask::default(),
            is_new_client: false,
            is_anonymous: false,
        };
        self.pool.checkout(&mut self.wire, &key, node, borrower, self.now)
    }

    /// Starts opening a connection.
    fn start_opening(&mut self, session: u32) -> PoolSlot {
        match self.checkout(session) {
            Checkout::Opening(slot) => slot,
            other => panic!("{other:?}"),
        }
    }

    fn log_in(&mut self, slot: PoolSlot) {
        self.pool.on_connected(&mut self.wire, slot, self.now);
        let mut answer = Vec::new();
        backend::put_auth_ok(&mut answer);
        backend::put_key_data(&mut answer, 7, b"key!");
        backend::put_ready(&mut answer, TxStatus::Idle);
        // The end of the query for the default isolation level.
        backend::put_ready(&mut answer, TxStatus::Idle);
        self.server_sends(slot, &answer);
        // The session has used it.
        self.pool.get(slot).unwrap().is_clean = false;
    }

    fn open(&mut self, session: u32) -> PoolSlot {
        let slot = self.start_opening(session);
        self.log_in(slot);
        assert!(matches!(self.pool.take_outcomes().as_slice(), [Outcome::Ready { .. }]));
        slot
    }

    fn server_sends(&mut self, slot: PoolSlot, bytes: &[u8]) {
        self.pool.on_received(&mut self.wire, slot, bytes, self.now);
    }

    fn release(&mut self, slot: PoolSlot, polite: bool) {
        self.now += Duration::from_millis(1);
        self.pool.release(&mut self.wire, slot, polite, self.now);
    }

    /// Opens a connection, uses, releases and resets it.
    fn open_idle(&mut self, session: u32) -> PoolSlot {
        let slot = self.open(session);
        self.make_idle(slot);
        slot
    }

    fn make_idle(&mut self, slot: PoolSlot) {
        self.release(slot, true);
        let mut answer = Vec::new();
        backend::put_command_complete(&mut answer, "DISCARD ALL");
        backend::put_ready(&mut answer, TxStatus::Idle);
        self.server_sends(slot, &answer);
        assert!(matches!(self.pool.peek(slot).unwrap().phase, Phase::Idle));
    }

    fn failure(&mut self) -> Failure {
        match self.pool.take_outcomes().pop() {
            Some(Outcome::Failed { failure, .. }) => failure,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn reload_seen_by_a_background_query_closes_shared_statements() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let slot = fixture.start_opening(1);
    fixture.log_in(slot);
    let connection = fixture.pool.held(slot);
    connection.add_shared(7, 100);

    let mut answer = Vec::new();
    backend::put_parameter_status(&mut answer, b"search_path", b"pg_catalog, pg_temp");
    assert!(connection.read_borrowed(&answer, |_, _| None).is_some());
    assert_eq!(connection.shared_statements.len(), 1);

    backend::put_parameter_status(&mut answer, b"TimeZone", b"America/Lima");
    assert!(connection.read_borrowed(&answer, |_, _| None).is_some());
    assert!(connection.shared_statements.is_empty());
}

#[test]
fn connection_is_reused_only_for_the_same_user() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let slot = fixture.open_idle(0);
    fixture.key = key("somebody else");
    fixture.start_opening(1);
    fixture.key = key("u");
    assert!(matches!(fixture.checkout(2), Checkout::Ready(lent) if lent == slot));
}

/// Returns the pools of two workers that share their memory with a third.
fn two_workers() -> [PoolFixture; 2] {
    use state::shm::{Segment, Sizes};
    let sizes = Sizes { workers: 3, nodes: 1, pools_per_worker: 2, ..Sizes::default() };
    let segment = Segment::create(sizes).unwrap();
    [0, 1].map(|worker| {
        let mut fixture = PoolFixture::new("127.0.0.1");
        fixture.pool.connections.shm.attach(segment, worker);
        fixture.pool.connections.shm.enable_mail();
        fixture
    })
}

#[test]
fn connection_that_is_being_opened_makes_no_other_surplus() {
    let [mut holder, mut other] = two_workers();
    holder.open(1);
    let slot = other.start_opening(2);
    other.pool.connections.publish();
    let table = &mut holder.pool.connections;
    table.settings.budget.other_sizes.max = 1;
    assert!(!limits::is_above_budget(table, 0, &holder.key));
    other.log_in(slot);
    other.pool.held(slot).pid = 8;
    other.pool.connections.publish();
    assert!(limits::is_above_budget(table, 0, &holder.key));
}

#[test]
fn connection_counts_on_its_way_but_not_after_it_has_moved_away() {
    let [mut sender, observer] = two_workers();
    let slot = sender.open_idle(1);
    let table = &mut sender.pool.connections;
    table.publish();
    let connection = table.depart(slot, 2, sender.now).unwrap();
    let finds = |table: &connections::Connections| {
        [table.has_connection_for(0, connection.class), table.is_connected_to(0, &connection.key)]
    };
    assert_eq!([finds(table), finds(&observer.pool.connections)], [[true; 2]; 2]);
    table.end_departure(0, connection.row.index, 2);
    assert_eq!([finds(table), finds(&observer.pool.connections)], [[false; 2]; 2]);
}

#[test]
fn longest_idle_connection_is_closed_first() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let first = fixture.open(0);
    let second = fixture.open(1);
    let old = fixture.pool.peek(second).unwrap().conn;
    let ok = [b"Z\0\0\0\x05I".as_slice()].concat();
    for slot in [second, first] {
        fixture.release(slot, true);
        fixture.server_sends(slot, &ok);
    }
    fixture.key = key("v");
    fixture.start_opening(2);
    assert_eq!(fixture.wire.closed, [old]);
    assert_eq!(fixture.pool.slots().count(), 2);
}

#[test]
fn connections_opening_for_vanished_clients_are_closed() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    for session in 0..20 {
        let slot = fixture.start_opening(session);
        fixture.release(slot, false);
    }
    assert_eq!(fixture.pool.slots().count(), 2);
}

#[test]
fn connection_opened_for_vanished_client_becomes_idle() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let slot = fixture.start_opening(0);
    fixture.release(slot, false);
    fixture.log_in(slot);
    assert!(fixture.pool.take_outcomes().is_empty());
    assert!(matches!(fixture.checkout(1), Checkout::Ready(lent) if lent == slot));
}

#[test]
fn failed_reset_closes_connection() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let slot = fixture.open(0);
    let conn = fixture.pool.peek(slot).unwrap().conn;
    fixture.release(slot, true);
    let mut answer = Vec::new();
    let notice = Notice { severity: "ERROR", code: "57014", message: "canceled", detail: None, hint: None };
    backend::put_error(&mut answer, &notice);
    backend::put_ready(&mut answer, TxStatus::Idle);
    fixture.server_sends(slot, &answer);
    assert_eq!(fixture.wire.closed, [conn]);
    fixture.start_opening(1);
}

#[test]
fn reset_timeout_closes_connection() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let slot = fixture.open(0);
    fixture.release(slot, true);
    fixture.pool.tick(&mut fixture.wire, fixture.now + Duration::from_secs(31));
    assert!(fixture.pool.peek(slot).is_none());
}

#[test]
fn abort_is_sent_only_if_a_transaction_is_open() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    for (status, wanted) in [(TxStatus::Idle, b"DISCARD".as_slice()), (TxStatus::Failed, b"ABORT")] {
        let slot = fixture.open(0);
        let conn = fixture.pool.peek(slot).unwrap().conn;
        fixture.wire.sent.clear();
        fixture.pool.get(slot).unwrap().tx = status;
        fixture.release(slot, true);
        assert!(fixture.wire.sent[&conn][5..].starts_with(wanted));
        fixture.pool.close_connection(&mut fixture.wire, slot);
    }
}

#[test]
fn connection_with_outstanding_data_is_closed() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    for untidy in [
        |b: &mut ServerConn| b.expect_ready(),
        |b: &mut ServerConn| b.stream.keep(b"D"),
        |b: &mut ServerConn| drop(b.stream.next(&mut &b"D\0\0\0\x05"[..], |_| false)),
    ] {
        let slot = fixture.open(0);
        untidy(fixture.pool.get(slot).unwrap());
        fixture.release(slot, true);
        assert!(fixture.pool.peek(slot).is_none());
    }
}

#[test]
fn idle_connection_with_incomplete_message_is_closed() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let slot = fixture.open_idle(0);
    fixture.server_sends(slot, b"S\0\0\0\x08a\0b\0");
    assert!(fixture.pool.peek(slot).is_some());
    fixture.server_sends(slot, b"N\0\0\0\x08a");
    assert!(fixture.pool.peek(slot).is_none());
}

#[test]
fn next_address_is_tried_after_a_failure() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let slot = fixture.start_opening(0);
    let other = Address::Tcp("127.0.0.2:5001".parse().unwrap());
    fixture.pool.get(slot).unwrap().phase = Phase::Connecting(vec![other.clone()]);
    fixture.pool.on_closed(&mut fixture.wire, slot, "refused", fixture.now);
    assert!(fixture.pool.take_outcomes().is_empty());
    assert_eq!(fixture.wire.connected_to.last(), Some(&other));
    fixture.pool.on_closed(&mut fixture.wire, slot, "refused", fixture.now);
    let failure = fixture.failure();
    assert!(failure.kind == FailureKind::Unreachable && failure.text == "refused");
}

#[test]
fn immediate_connect_failure_is_returned_at_once() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    fixture.wire.refused = 1;
    assert!(
        matches!(fixture.checkout(0), Checkout::Failed(failure) if failure.kind == FailureKind::Unreachable)
    );
    assert_eq!(fixture.pool.slots().count(), 0);
}

#[test]
fn connect_and_login_have_their_own_deadlines() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let slot = fixture.start_opening(0);
    fixture.pool.on_connected(&mut fixture.wire, slot, fixture.now);
    fixture.pool.tick(&mut fixture.wire, fixture.now + Duration::from_secs(7));
    assert!(fixture.pool.take_outcomes().is_empty());
    fixture.pool.tick(&mut fixture.wire, fixture.now + Duration::from_secs(8));
    assert_eq!(fixture.failure().kind, FailureKind::Unavailable, "the server responds: no failover");
    fixture.start_opening(0);
    fixture.pool.tick(&mut fixture.wire, fixture.now + Duration::from_secs(5));
    assert_eq!(fixture.failure().kind, FailureKind::Unreachable);
}

#[test]
fn server_error_is_kept_for_the_client() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let slot = fixture.start_opening(0);
    fixture.pool.on_connected(&mut fixture.wire, slot, fixture.now);
    let mut answer = Vec::new();
    let notice = Notice { severity: "FATAL", code: "53300", message: "too many", detail: None, hint: None };
    backend::put_error(&mut answer, &notice);
    // In two pieces.
    fixture.server_sends(slot, &answer[..9]);
    fixture.server_sends(slot, &answer[9..]);
    assert_eq!(fixture.failure().server_error, Some(answer));
}

/// Only the server can check such a password.
#[test]
fn unverified_password_gets_no_pooled_connection() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let lease = |fixture: &mut PoolFixture, session, password: Option<&str>, is_unverified| {
        let secret = password.and_then(Secret::parse).map(Rc::new);
        let borrower = CheckoutRequest {
            holder: Holder::Session(SessionSlot(session)),
            application_name: None,
            client_secret: secret.as_ref(),
            is_unverified,
            waited: Duration::ZERO,
            is_exempt: false,
            login_need: LoginNeed::None,
            takes_any_settings: false,
            may_wait_for_move: false,
            has_other_node: false,
            setting_mask: super::SettingMask::default(),
            is_new_client: false,
            is_anonymous: false,
        };
        let key = Rc::clone(&fixture.key);
        fixture.pool.checkout(&mut fixture.wire, &key, 0, borrower, fixture.now)
    };
    let Checkout::Opening(slot) = lease(&mut fixture, 0, Some("pw"), true) else { panic!() };
    fixture.log_in(slot);
    fixture.pool.take_outcomes();
    fixture.make_idle(slot);
    for (password, is_unverified) in [(Some("wrong"), true), (None, false)] {
        let Checkout::Opening(other) = lease(&mut fixture, 1, password, is_unverified) else {
            panic!("{password:?}")
        };
        assert_ne!(other, slot);
        fixture.pool.close_connection(&mut fixture.wire, other);
    }
    assert!(matches!(lease(&mut fixture, 2, Some("pw"), false), Checkout::Ready(lent) if lent == slot));
}

/// The server requires TLS after all: the second attempt still has the SCRAM keys.
#[test]
fn second_attempt_keeps_the_proved_keys() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let settings = tls::Settings {
        min_version: "TLSv1.2".into(),
        max_version: "newest".into(),
        ..tls::Settings::default()
    };
    let connector =
        tls::Connector::new(&tls::ServerTlsConfig { mode: tls::SslMode::Allow, settings }).unwrap();
    fixture.pool.opener.set_connectors([(0, Rc::new(connector))].into());
    fixture.client_secret = Secret::parse("pw").map(Rc::new);
    let slot = fixture.start_opening(1);
    let asks = b"R\0\0\0\x08\0\0\0\x03";
    let answers = |fixture: &mut PoolFixture| {
        fixture.server_sends(slot, asks);
        let conn = fixture.pool.get(slot).unwrap().conn;
        fixture.wire.sent[&conn].ends_with(b"p\0\0\0\x07pw\0")
    };
    fixture.pool.on_connected(&mut fixture.wire, slot, fixture.now);
    assert!(answers(&mut fixture));
    let mut refusal = Vec::new();
    let text = "no pg_hba.conf entry";
    let notice = Notice { severity: "FATAL", code: "28000", message: text, detail: None, hint: None };
    backend::put_error(&mut refusal, &notice);
    fixture.server_sends(slot, &refusal);
    fixture.pool.on_connected(&mut fixture.wire, slot, fixture.now);
    fixture.server_sends(slot, b"N");
    assert!(answers(&mut fixture));
}

#[test]
fn connection_waits_for_name_lookup() {
    let mut fixture = PoolFixture::new("localhost");
    let slot = fixture.start_opening(0);
    assert!(matches!(fixture.pool.peek(slot).unwrap().phase, Phase::Resolving));
    let mut bell = [PollFd::new(fixture.waker.as_fd(), PollFlags::POLLIN)];
    assert_eq!(poll(&mut bell, PollTimeout::from(20_000u16)).unwrap(), 1);
    fixture.pool.on_resolved(&mut fixture.wire, fixture.now);
    assert!(matches!(fixture.pool.peek(slot).unwrap().phase, Phase::Connecting(_)));
    assert!(!fixture.wire.connected_to.is_empty());
}

#[test]
fn name_lookup_timeout_fails_the_connection() {
    let mut fixture = PoolFixture::new("localhost");
    fixture.start_opening(0);
    fixture.pool.tick(&mut fixture.wire, fixture.now + Duration::from_secs(9));
    assert_eq!(fixture.failure().kind, FailureKind::Unreachable);
    // The late result is ignored.
    fixture.pool.on_resolved(&mut fixture.wire, fixture.now);
    assert!(fixture.wire.connected_to.is_empty());
}

fn pool_key(settings: &[&str]) -> SharedPoolKey {
    SharedPoolKey {
        key: key("u"),
        has_proved: false,
        setting_bits: 0,
        settings: settings
            .iter()
            .map(|sql| super::Setting {
                name: (*sql).into(),
                sql: (*sql).into(),
                is_primary_only: false,
                epoch: 0,
            })
            .collect(),
    }
}

/// Two servers on this host have one processor for short reads.
#[test]
fn short_reads_on_local_servers_share_the_processors() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    fixture.pool.connections.settings.node_addresses =
        [0, 1].map(|node| address(node, "127.0.0.1", Some(1))).into();
    fixture.pool.connections.settings.read_batch_size = 64;
    let members: Vec<_> = (0..9).map(|_| fixture.pool.waiting.join(pool_key(&[]))).collect();
    let member = &members[0];
    let slots = [0, 1].map(|node| {
        let Checkout::Opening(slot) = fixture.checkout_on(node, 0) else { panic!("no new connection") };
        fixture.log_in(slot);
        slot
    });
    fixture.pool.take_outcomes();
    for slot in slots {
        fixture.pool.release_shared(&mut fixture.wire, member, slot, fixture.now);
    }
    let entry = routing::statement::route_cache::RouteEntry::batched_read(1, 64);
    let read = |fixture: &mut PoolFixture, node, session| {
        fixture.now += Duration::from_micros(1);
        let found = fixture.pool.checkout_shared(
            member,
            node,
            session,
            (true, false),
            Some(fixture.now),
            fixture.now,
        );
        if found == SharedCheckout::Wait {
            member.offer_for_batch(
                session,
                BatchOffer { entry: Rc::clone(&entry), is_simple: true, application_name: None },
            );
        }
        found
    };
    assert_eq!(read(&mut fixture, 0, SessionSlot(1)), SharedCheckout::Ready(slots[0]));
    for (node, session) in [(1, 2), (0, 3), (1, 4)] {
        assert_eq!(read(&mut fixture, node, SessionSlot(session)), SharedCheckout::Wait);
    }
    fixture.pool.release_shared(&mut fixture.wire, member, slots[0], fixture.now);
    let started = fixture.pool.take_outcomes();
    let [Outcome::CheckedOutForBatch { sessions, pool_slot }] = &started[..] else { panic!("{started:?}") };
    assert_eq!(
        (&sessions[..], *pool_slot),
        (&[2, 4].map(SessionSlot)[..], slots[1]),
        "those that waited longest"
    );
    fixture.pool.release_batch(&mut fixture.wire, slots[1], None, fixture.now);
    let started = fixture.pool.take_outcomes();
    assert!(
        matches!(started[..], [Outcome::CheckedOut { session: SessionSlot(3), pool_slot }] if pool_slot == slots[0]),
        "{started:?}"
    );
}

#[test]
fn shared_pool_does_not_take_a_connection_to_another_node_for_a_lost_one() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    fixture.pool.connections.settings.node_addresses =
        [0, 1].map(|node| address(node, "127.0.0.1", None)).into();
    let member = fixture.pool.waiting.join(pool_key(&[]));
    let lost = fixture.open(0);
    fixture.pool.release_shared(&mut fixture.wire, &member, lost, fixture.now);
    fixture.pool.close_connection(&mut fixture.wire, lost);
    let Checkout::Opening(slot) = fixture.checkout_on(1, 0) else { panic!("no new connection") };
    assert_eq!(slot, lost);
    fixture.log_in(slot);
    fixture.pool.release_shared(&mut fixture.wire, &member, slot, fixture.now);
    let found = [0, 1].map(|node| {
        fixture.pool.checkout_shared(&member, node, SessionSlot(1), (false, false), None, fixture.now)
    });
    assert_eq!(found, [SharedCheckout::None, SharedCheckout::Ready(slot)]);
}

#[test]
fn session_waits_for_a_catalog_check_but_not_for_a_position_query() {
    for (holder, expected) in
        [(Holder::CatalogCheck, SharedCheckout::Wait), (Holder::PositionQuery, SharedCheckout::None)]
    {
        let mut fixture = PoolFixture::new("127.0.0.1");
        let member = fixture.pool.waiting.join(pool_key(&[]));
        let slot = fixture.open(0);
        fixture.pool.release_shared(&mut fixture.wire, &member, slot, fixture.now);
        background::borrow_connection(&mut fixture.pool.connections, slot, holder, fixture.now);

        let found = fixture.pool.checkout_shared(
            &member,
            0,
            SessionSlot(1),
            (false, false),
            Some(fixture.now),
            fixture.now,
        );
        assert_eq!(found, expected);
    }
}

#[test]
fn shared_pool_prefers_last_released_and_queues_short_work() {
    let mut fixture = PoolFixture::new("127.0.0.1");
    let member = fixture.pool.waiting.join(pool_key(&[]));
    let first = fixture.open(0);
    let second = fixture.open(1);
    for slot in [first, second] {
        fixture.pool.release_shared(&mut fixture.wire, &member, slot, fixture.now);
    }
    let borrow = |fixture: &mut PoolFixture, session, may_wait: bool| {
        let since = may_wait.then_some(fixture.now);
        fixture.pool.checkout_shared(&member, 0, session, (false, false), since, fixture.now)
    };
    assert_eq!(borrow(&mut fixture, SessionSlot(5), true), SharedCheckout::Ready(second));
    assert_eq!(borrow(&mut fixture, SessionSlot(6), true), SharedCheckout::Ready(first));
    for session in [7, 8, 9] {
        assert_eq!(borrow(&mut fixture, SessionSlot(session), true), SharedCheckout::Wait);
    }
    assert_eq!(borrow(&mut fixture, SessionSlot(10), false), SharedCheckout::None);
    member.stop_waiting(SessionSlot(8));
    fixture.pool.release_shared(&mut fixture.wire, &member, first, fixture.now);
    let lent = fixture.pool.take_outcomes();
    assert!(
        matches!(lent[..], [Outcome::CheckedOut { session: SessionSlot(7), pool_slot }] if pool_slot == first),
        "{lent:?}"
    );
    assert!(!fixture.pool.serve_queue(fixture.now));
    fixture.now += Duration::from_millis(11);
    assert!(fixture.pool.serve_queue(fixture.now));
    assert!(matches!(fixture.pool.take_outcomes()[..], [Outcome::MayRetry { session: SessionSlot(9) }]));

    // Connections with other settings are not checked out.
    let dressed = fixture.pool.waiting.join(pool_key(&["SET a.x = 1"]));
    fixture.pool.release_shared(&mut fixture.wire, &dressed, second, fixture.now);
    assert_eq!(borrow(&mut fixture, SessionSlot(5), true), SharedCheckout::None);
    assert!(!matches!(fixture.checkout(3), Checkout::Ready(_)));
}

#[test]
fn session_that_has_left_is_not_woken_by_a_login() {
    let mut pool = PoolFixture::new("127.0.0.1").pool;
    for session in [1, 2] {
        pool.logins.wait_for_claimed_login(Default::default(), SessionSlot(session));
    }
    pool.stop_waiting_outside(SessionSlot(1));
    pool.logins.wake_waiters(&mut pool.outbox);
    assert!(matches!(
        Vec::from_iter(pool.take_outcomes())[..],
        [Outcome::MayRetry { session: SessionSlot(2) }]
    ));
}
