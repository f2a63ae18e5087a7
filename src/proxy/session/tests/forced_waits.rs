//! A message that waits at each point where it can has the same effects as a message that never waits.

use std::collections::{BTreeMap, HashMap};

use proptest::prelude::*;
use strum::IntoEnumIterator;

use super::fake_server::FakeServer;
use super::fixture::{PRIMARY, STANDBY, SessionFixture, query};
use super::random_messages::{Step, put_any_message, put_driver_messages, steps};
use super::{SYNC, bind_portal, parse, parse_bind_execute};
use crate::pool::Phase;
use crate::session::SessionEvent;
use crate::session::halt::WaitFor;
use crate::session::message_state::ForcedWaits;
use base::net::ConnId;
use base::types::PoolSlot;
use base::wire::{frame, frontend};
use state::shm::{SessionCount, StatementCount, Unprepared};

pub(super) const SHARED: &str = "sessions_per_child = 2\npool_mode = transaction\nread_batch_size = 1\n";
const ONE_NODE: &str = "load_balance_mode = off";
const PREPARED: &str = "auto_prepare = on\ndebug_batches = on";

/// A session with a fake server behind each connection.
pub(super) struct Run {
    pub(super) fixture: SessionFixture,
    servers: HashMap<ConnId, FakeServer>,
    /// Bytes that each node has received.
    to_nodes: [Vec<u8>; 2],
    resumptions: usize,
}

impl Run {
    /// Sends the packets. Each one gets its responses before the next one is sent.
    pub(super) fn new(conf: &str, waits: Option<ForcedWaits>, packets: &[Vec<u8>]) -> Run {
        let mut fixture = SessionFixture::without_login(conf);
        fixture.pool.connections.settings.transaction_pooling =
            fixture.shared.common.config.shares_connections();
        fixture.log_in();
        fixture.shared.forced_waits = waits;
        let mut run = Run { fixture, servers: HashMap::new(), to_nodes: Default::default(), resumptions: 0 };
        for packet in packets {
            run.fixture.client_sends(packet);
            assert!((0..10_000).any(|_| !run.advance()), "the exchange does not end");
        }
        run
    }

    /// Ends a forced wait, or lets one server answer. Returns false if nothing is left to do.
    fn advance(&mut self) -> bool {
        if self.fixture.client.is_closed() {
            return false;
        }
        if self.fixture.client.wait() == Some(WaitFor::Turn) {
            self.resumptions += 1;
            self.fixture.step(|session, ctx| session.on_event(ctx, SessionEvent::Resumed));
            return true;
        }
        let slots: Vec<PoolSlot> = self.fixture.pool.slots().map(|(slot, _)| slot).collect();
        slots.into_iter().any(|slot| self.answer(slot))
    }

    /// Lets the server of a connection answer. Returns false if it has received nothing.
    fn answer(&mut self, slot: PoolSlot) -> bool {
        let connection = self.fixture.pool.held(slot);
        let conn = connection.conn;
        let Some(bytes) = self.fixture.wire.sent.remove(&conn) else { return false };
        self.to_nodes[connection.node].extend_from_slice(&bytes);
        let server = self.servers.entry(conn).or_insert_with(|| FakeServer::new(connection.node == STANDBY));
        server.receive(&bytes);
        let output = std::mem::take(&mut server.output);
        if output.is_empty() {
            return true;
        }
        if matches!(connection.phase, Phase::CheckedOut) {
            self.fixture.step(|session, ctx| session.on_server_data(ctx, slot, &output));
        } else {
            self.fixture.pool_receives(conn, &output);
            // The session may wait for this reset.
            self.fixture.step(|_, _| {});
        }
        true
    }

    /// Returns the counters of the client's work, which do not depend on the connections that it gets.
    fn counters(&self) -> BTreeMap<String, u64> {
        use SessionCount::{Binds, ClientParses, Received, Sent, Transactions};
        use StatementCount::{Calls, Errors, Rows};
        let mut counters = BTreeMap::new();
        for count in [Received, Sent, Transactions, Binds, ClientParses] {
            counters.insert(format!("{count:?}"), self.session_count(count));
        }
        for count in [Calls, Rows, Errors] {
            counters.insert(format!("{count:?}"), self.statement_count(count));
        }
        counters
    }

    /// Returns the counters of the execution path that the statements have taken.
    fn server_counters(&self) -> BTreeMap<String, u64> {
        let mut counters = BTreeMap::new();
        for count in [SessionCount::ServerAssignments, SessionCount::ServerParses] {
            counters.insert(format!("{count:?}"), self.session_count(count));
        }
        for count in Unprepared::iter().map(StatementCount::Unprepared).chain([StatementCount::Prepared]) {
            counters.insert(format!("{count:?}"), self.statement_count(count));
        }
        // An empty query runs on any node that is attached.
        for count in [PRIMARY, STANDBY].map(StatementCount::Node) {
            counters.insert(format!("{count:?}"), self.statement_count(count));
        }
        counters.retain(|_, count| *count > 0);
        counters
    }

    fn session_count(&self, count: SessionCount) -> u64 {
        self.fixture.shared.segment.traffic.session_totals(0).map(|it| it.now.get(count)).sum()
    }

    fn statement_count(&self, count: StatementCount) -> u64 {
        self.fixture.shared.segment.statements.slots(0).map(|it| it.get(count)).sum()
    }
}

/// Shows the type and the whole body of each message.
fn show(bytes: &[u8]) -> String {
    let messages = frame::messages(bytes).map(|(header, message)| {
        let body = frame::body(message).escape_ascii().to_string().replace("\\x00", "·");
        format!("{}({body})", header.kind as char)
    });
    messages.collect::<Vec<_>>().join(" ")
}

/// Runs the packets with and without forced waits, and compares the effects.
fn compare(conf: &str, packets: &[Vec<u8>]) {
    let mut plain = Run::new(conf, None, packets);
    let answers = show(&plain.fixture.client_bytes());
    let input: Vec<String> = packets.iter().map(|packet| show(packet)).collect();
    for waits in [ForcedWaits::WithinStep, ForcedWaits::UntilWoken] {
        let case = format!("{waits:?} with {conf:?}: {input:?}");
        let mut forced = Run::new(conf, Some(waits), packets);
        assert_eq!(show(&forced.fixture.client_bytes()), answers, "{case}");
        if waits == ForcedWaits::UntilWoken && plain.fixture.pool.settings().transaction_pooling {
            // The session has returned its connections during the waits, and had to restore its state again.
            // Empty queries and Close prefer an attached node, and a change of the node counts as a transaction. So the
            // counters are comparable only with one node.
            if conf.ends_with(ONE_NODE) {
                assert_eq!(forced.counters(), plain.counters(), "{case}");
            }
            continue;
        }
        assert_eq!(forced.counters(), plain.counters(), "{case}");
        for node in [PRIMARY, STANDBY] {
            assert_eq!(show(&forced.to_nodes[node]), show(&plain.to_nodes[node]), "node {node}, {case}");
            let totals = |run: &Run| run.fixture.shared.segment.counters.node_totals(node);
            assert_eq!(totals(&forced), totals(&plain), "node {node}, {case}");
        }
        assert_eq!(forced.server_counters(), plain.server_counters(), "{case}");
    }
}

fn configurations() -> Vec<String> {
    vec![
        String::new(),
        SHARED.to_owned(),
        format!("{SHARED}{PREPARED}\n{ONE_NODE}"),
        format!("{SHARED}{PREPARED}"),
        format!("{SHARED}balance_writable_transactions = off\nbackend_weight0 = 0.000000001"),
        // Not with shared connections: the notice names the node, and an empty query runs on any attached one.
        "notice_per_node_statement = on".to_owned(),
    ]
}

/// Returns the ways in which drivers send a statement, each as its packets.
fn ways_to_send(sql: &str) -> Vec<Vec<Vec<u8>>> {
    let describe = |name: &str| {
        let mut out = parse(name, sql);
        frontend::put_describe(&mut out, b'S', name.as_bytes());
        out
    };
    let execute = |name: &str| {
        let mut out = Vec::new();
        bind_portal(&mut out, "", name);
        frontend::put_execute(&mut out, b"");
        frontend::put_sync(&mut out);
        out
    };
    let synced = |messages: Vec<u8>| [&messages, SYNC].concat();
    let mut flushed = describe("");
    frontend::put_flush(&mut flushed);
    let mut close = Vec::new();
    frontend::put_close(&mut close, b'S', b"s");
    vec![
        vec![query(sql)],
        vec![synced(parse_bind_execute("", sql))],
        vec![synced(parse_bind_execute("", sql).repeat(2))],
        vec![synced(describe("")), execute("")],
        vec![flushed, execute("")],
        vec![synced(describe("s")), execute("s"), execute("s"), synced(close)],
    ]
}

const READ: &str = "SELECT * FROM t WHERE id = 7";

#[test]
fn forced_waits_reach_prepared_reads() {
    let packets = ["BEGIN", READ, READ, "COMMIT"].map(query);
    let run = Run::new(&format!("{SHARED}{PREPARED}"), Some(ForcedWaits::UntilWoken), &packets);
    assert!(run.resumptions >= 20, "{}", run.resumptions);
    assert!(run.statement_count(StatementCount::Prepared) > 0, "{:?}", run.server_counters());
    assert!(run.fixture.is_waiting_for_nothing());
}

#[test]
fn waits_change_nothing_for_statements_of_drivers() {
    let write = "INSERT INTO t VALUES (1)";
    let scripts: [&[&str]; 6] = [
        &[READ, READ, READ, write, write, "SHOW POOL_VERSION"],
        &["BEGIN", READ, READ, write, READ, "COMMIT"],
        &["SET search_path TO a", READ, READ, write],
        &["BEGIN", READ, "SELECT 1/0", READ, "ROLLBACK", READ],
        &["BEGIN", READ, "BEGIN READ ONLY", "COMMIT"],
        &["BEGIN", "SAVEPOINT s", READ, "SELECT 1/0", "ROLLBACK TO s", "COMMIT"],
    ];
    for conf in configurations() {
        for script in scripts {
            for way in 0..ways_to_send("").len() {
                let packets: Vec<_> =
                    script.iter().flat_map(|sql| ways_to_send(sql).swap_remove(way)).collect();
                compare(&conf, &packets);
            }
        }
    }
}

#[test]
fn message_does_not_wait_for_the_copy_that_it_has_sent_itself() {
    // The standby gets the statement. The primary needs its name while an earlier request is outstanding there.
    let mut pipeline = [&parse("a", ""), &parse_bind_execute("", "COPY t FROM STDIN"), SYNC].concat();
    frontend::put_describe(&mut pipeline, b'S', b"b");
    pipeline.extend(parse_bind_execute("", "PREPARE a AS SELECT 1"));
    pipeline.extend(SYNC);
    compare(&format!("{SHARED}{PREPARED}"), &[pipeline, SYNC.to_vec()]);
}

/// Returns packets with `size` steps each, and a final Sync.
fn packets_of(steps: &[Step], size: usize, put: fn(&mut Vec<u8>, Step)) -> Vec<Vec<u8>> {
    let packet = |steps: &[Step]| {
        let mut out = Vec::new();
        for step in steps.iter() {
            put(&mut out, *step);
        }
        out
    };
    steps.chunks(size).map(packet).chain([SYNC.to_vec()]).collect()
}

proptest! {
    #[test]
    fn waits_change_nothing_for_any_messages(
        steps in steps(24),
        size in 1..12usize,
        conf in prop::sample::select(configurations()),
    ) {
        compare(&conf, &packets_of(&steps, size, put_any_message));
    }

    #[test]
    fn waits_change_nothing_for_pipelines_of_drivers(
        steps in steps(16),
        size in 1..8usize,
        conf in prop::sample::select(configurations()),
    ) {
        compare(&conf, &packets_of(&steps, size, put_driver_messages));
    }
}
