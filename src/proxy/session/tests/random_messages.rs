//! Random messages in random fragments: the responses through a session equal those of a single server.

use std::cell::RefCell;
use std::rc::Rc;

use proptest::prelude::*;

use super::bind_portal;
use super::fake_server::{COPY, FakeServer};
use super::fixture::{PRIMARY, STANDBY, SessionFixture, format_messages};
use base::wire::frontend;

const STATEMENTS: [&str; 21] = [
    "SELECT 1",
    "SELECT 1",
    "SELECT 1/0",
    "INSERT INTO t VALUES (1)",
    "BEGIN",
    "BEGIN READ ONLY",
    "COMMIT",
    "ROLLBACK",
    "SAVEPOINT s",
    "ROLLBACK TO s",
    "SET search_path TO a",
    "SET LOCAL a.x TO 1",
    "",
    "PREPARE a AS SELECT 1",
    "EXECUTE a",
    "DEALLOCATE a",
    "DEALLOCATE ALL",
    "SELECT f(1)",
    "BAD",
    COPY,
    "EXECUTE b",
];

const MULTI_STATEMENTS: [&str; 5] = [
    "BEGIN; SELECT 1",
    "SELECT 1; SELECT 2",
    "SELECT 1; SELECT 1/0",
    "SELECT 1; INSERT INTO t VALUES (1)",
    ";",
];

const NAMES: [&str; 3] = ["", "a", "b"];

/// One step of a client: kind of message, index of the name, index of the text.
pub(super) type Step = (u8, u8, u8);

pub(super) fn steps(most: usize) -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec((0u8..32, 0u8..3, 0u8..STATEMENTS.len() as u8), 1..most)
}

fn text(step: Step) -> &'static str {
    STATEMENTS[step.2 as usize % STATEMENTS.len()]
}

fn name(step: Step) -> &'static str {
    NAMES[step.1 as usize % NAMES.len()]
}

fn parse(out: &mut Vec<u8>, step: Step) {
    frontend::put_parse(out, name(step).as_bytes(), text(step).as_bytes(), &[]);
}

fn execute(out: &mut Vec<u8>, portal: &str) {
    out.push(b'E');
    out.extend_from_slice(&(portal.len() as u32 + 9).to_be_bytes());
    out.extend_from_slice(portal.as_bytes());
    out.extend_from_slice(&[0; 5]);
}

fn simple(out: &mut Vec<u8>, step: Step) {
    let sql = if step.0.is_multiple_of(4) {
        MULTI_STATEMENTS[step.2 as usize % MULTI_STATEMENTS.len()]
    } else {
        text(step)
    };
    frontend::put_query(out, sql.as_bytes());
}

/// Appends any message.
pub(super) fn put_any_message(out: &mut Vec<u8>, step: Step) {
    let name = name(step);
    match step.0 {
        0..=4 => simple(out, step),
        // COPY in the extended protocol requires an order that only `orderly` keeps.
        5..=9 if text(step) == COPY => frontend::put_flush(out),
        5..=9 => parse(out, step),
        10..=13 => bind_portal(out, name, NAMES[step.2 as usize % 3]),
        14..=17 => execute(out, name),
        18 => frontend::put_describe(out, b'S', name.as_bytes()),
        19 => frontend::put_describe(out, b'P', name.as_bytes()),
        20 => frontend::put_close(out, b'S', name.as_bytes()),
        21 => frontend::put_close(out, b'P', name.as_bytes()),
        22 => frontend::put_flush(out),
        23 => out.extend_from_slice(b"F\0\0\0\x0e\0\0\0\x01\0\0\0\0\0\0"),
        24 => out.extend_from_slice(b"d\0\0\0\x05x"),
        25 => out.extend_from_slice(b"c\0\0\0\x04"),
        26 => frontend::put_copy_fail(out, "no"),
        _ => frontend::put_sync(out),
    }
}

/// Appends messages as drivers send them: complete statements, and a Sync now and then.
pub(super) fn put_driver_messages(out: &mut Vec<u8>, step: Step) {
    match step.0 {
        0..=6 => {
            // With or without ending the sync group first.
            if step.0 > 2 {
                frontend::put_sync(out);
            }
            simple(out, step);
            if !step.0.is_multiple_of(4) && text(step) == COPY {
                out.extend_from_slice(b"d\0\0\0\x05xc\0\0\0\x04");
            }
        }
        7..=9 => {
            frontend::put_close(out, b'S', name(step).as_bytes());
        }
        // The unnamed statement is parsed before each use: a simple query drops it only on its own node.
        10..=12 => frontend::put_describe(out, b'S', NAMES[1 + step.1 as usize % 2].as_bytes()),
        13..=16 => {
            bind_portal(out, "", NAMES[1 + step.1 as usize % 2]);
            execute(out, "");
        }
        17..=24 => {
            // COPY data follows directly, so a COPY is not executed again by name. And if a name is in use,
            // COMMIT and ROLLBACK under this name are not rejected when a failed transaction prevents
            // preparing the old statement.
            let unnamed = matches!(text(step), COPY | "COMMIT" | "ROLLBACK" | "ROLLBACK TO s");
            let step = if unnamed { (step.0, 0, step.2) } else { step };
            parse(out, step);
            bind_portal(out, "", name(step));
            if step.0 % 2 == 0 {
                frontend::put_describe(out, b'P', b"");
            }
            execute(out, "");
            if text(step).starts_with("DEALLOCATE") || text(step).starts_with("PREPARE") {
                // Its effect is known only at the end of the sync group.
                frontend::put_sync(out);
            }
            if text(step) == COPY {
                out.extend_from_slice(b"d\0\0\0\x05xc\0\0\0\x04");
                frontend::put_sync(out);
            }
        }
        _ => frontend::put_sync(out),
    }
}

/// Repeating sequence of random numbers.
struct RandomNumbers(Vec<u16>, usize);

impl RandomNumbers {
    fn next(&mut self, below: usize) -> usize {
        self.1 += 1;
        self.0[self.1 % self.0.len()] as usize % below.max(1)
    }
}

/// A session between a client and two servers; all data arrives in fragments.
pub(super) struct FragmentedSession {
    pub(super) fixture: SessionFixture,
    pub(super) servers: [FakeServer; 2],
    /// Bytes in transit to each server.
    in_transit: [Vec<u8>; 2],
    random: RandomNumbers,
    pub(super) client_received: Vec<u8>,
    /// Number of server crashes still to come.
    pub(super) crashes_left: usize,
    /// INSERTs committed by the servers.
    pub(super) committed: Rc<RefCell<Vec<String>>>,
}

impl FragmentedSession {
    pub(super) fn new(cuts: Vec<u16>) -> FragmentedSession {
        FragmentedSession {
            fixture: SessionFixture::new(""),
            servers: [FakeServer::new(false), FakeServer::new(true)],
            in_transit: [Vec::new(), Vec::new()],
            random: RandomNumbers(cuts, 0),
            client_received: Vec::new(),
            crashes_left: 0,
            committed: Rc::default(),
        }
    }

    /// Crashes a server: data in transit is lost, and it restarts at once with its committed data only.
    fn crash_server(&mut self, node: usize) {
        self.crashes_left -= 1;
        self.in_transit[node].clear();
        self.servers[node] = FakeServer::with_commit_log(node == STANDBY, &self.committed);
        if self.fixture.has_connection(node) {
            self.fixture.lose_connection(node);
        }
    }

    /// Delivers some data; returns false if none is in transit.
    fn deliver_some(&mut self) -> bool {
        let mut moved = false;
        if self.crashes_left > 0 && self.random.next(8) == 0 {
            let node = self.random.next(2);
            self.crash_server(node);
        }
        for node in [PRIMARY, STANDBY] {
            let conn = self.fixture.conn(node);
            self.in_transit[node].extend(self.fixture.wire.sent.remove(&conn).unwrap_or_default());
            if self.in_transit[node].is_empty() && self.servers[node].output.is_empty() {
                continue;
            }
            moved = true;
            let take = (self.random.next(60) + 1).min(self.in_transit[node].len());
            let bytes: Vec<u8> = self.in_transit[node].drain(..take).collect();
            self.servers[node].receive(&bytes);
            let give = (self.random.next(40) + 1).min(self.servers[node].output.len());
            let bytes: Vec<u8> = self.servers[node].output.drain(..give).collect();
            if !bytes.is_empty() && !self.fixture.client.is_closed() {
                self.fixture.node_sends(node, &bytes);
            }
        }
        self.client_received.extend(self.fixture.client_bytes());
        moved
    }

    pub(super) fn send(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.fixture.client.is_closed() {
            let (now, later) = bytes.split_at((self.random.next(100) + 1).min(bytes.len()));
            self.fixture.client_sends(now);
            bytes = later;
            for _ in 0..self.random.next(4) {
                self.deliver_some();
            }
        }
    }

    pub(super) fn deliver_all(&mut self) {
        for _ in 0..100_000 {
            if !self.deliver_some() {
                return;
            }
        }
        panic!("the exchange does not end");
    }
}

pub(super) fn build_messages(steps: &[Step], put: impl Fn(&mut Vec<u8>, Step)) -> Vec<u8> {
    let mut out = Vec::new();
    for step in steps {
        put(&mut out, *step);
    }
    frontend::put_sync(&mut out);
    out
}

pub(super) fn format_sent(bytes: &[u8]) -> String {
    format_messages(bytes, true).join(" ")
}

impl FragmentedSession {
    /// Checks that all requests were answered and that one more Sync gets one more response.
    pub(super) fn check_answered(&mut self, bytes: &[u8]) -> Result<(), TestCaseError> {
        if self.has_ended_after_loss() {
            return Ok(());
        }
        if self.servers.iter().any(FakeServer::is_copying) {
            self.send(b"c\0\0\0\x04S\0\0\0\x04");
            self.deliver_all();
        }
        let got = || String::from_utf8_lossy(&self.client_received);
        prop_assert!(!self.fixture.client.is_closed(), "closed: {} {:?}", format_sent(bytes), got());
        let asked =
            format_messages(bytes, true).iter().filter(|w| w.starts_with(['Q', 'F', 'S'])).count() + 1;
        let ready =
            format_messages(&self.client_received, false).iter().filter(|w| w.starts_with('Z')).count();
        prop_assert!(ready <= asked, "{ready} ReadyForQuery for {asked}: {}", format_sent(bytes));
        prop_assert!(self.fixture.is_waiting_for_nothing(), "hangs: {}", format_sent(bytes));
        self.client_received.clear();
        self.send(b"S\0\0\0\x04");
        self.deliver_all();
        let last = format_messages(&self.client_received, false);
        prop_assert_eq!(last.len(), 1, "{:?} after {}", last, format_sent(bytes));
        Ok(())
    }

    /// True if the session was closed with the error for a lost connection. No other session may have got that error.
    pub(super) fn has_ended_after_loss(&self) -> bool {
        let got = String::from_utf8_lossy(&self.client_received);
        let is_told = got.contains("was lost: reset");
        assert!(!is_told || (got.contains("FATAL") && self.fixture.client.is_closed()), "{got:?}");
        is_told
    }
}

#[test]
fn internal_query_does_not_split_a_message_of_the_client() {
    // CopyData without a COPY, of which a part is sent before the response to PREPARE.
    let steps = [
        (5, 2, 11),
        (22, 0, 0),
        (10, 0, 1),
        (22, 0, 0),
        (10, 1, 4),
        (22, 0, 0),
        (14, 1, 0),
        (27, 0, 0),
        (1, 0, 13),
        (24, 0, 0),
        (0, 0, 0),
    ];
    let bytes = build_messages(&steps, put_any_message);
    let mut world = FragmentedSession::new(vec![22905]);
    world.send(&bytes);
    world.deliver_all();
    world.check_answered(&bytes).unwrap();
}

#[test]
fn error_before_a_change_of_transaction_modes_is_the_clients() {
    // The transaction reads on the standby. Then a Bind fails, and BEGIN READ ONLY follows in its sync group.
    let steps = [(5, 0, 0), (20, 0, 0), (1, 0, 4), (1, 0, 0), (10, 0, 0), (5, 0, 5), (5, 0, 0), (5, 0, 0)];
    let bytes = build_messages(&steps, put_any_message);
    let mut world = FragmentedSession::new(vec![9538]);
    world.send(&bytes);
    world.deliver_all();
    world.check_answered(&bytes).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    /// For any input: no panic, no superfluous ReadyForQuery, no hang.
    #[test]
    fn every_request_is_answered_without_a_hang(
        steps in steps(24),
        cuts in prop::collection::vec(any::<u16>(), 1..40),
    ) {
        let bytes = build_messages(&steps, put_any_message);
        let mut world = FragmentedSession::new(cuts);
        world.send(&bytes);
        world.deliver_all();
        world.check_answered(&bytes)?;
    }

    /// For messages as sent by drivers, each response equals that of a single server.
    #[test]
    fn drivers_get_the_responses_of_a_single_server(
        steps in steps(16),
        cuts in prop::collection::vec(any::<u16>(), 1..40),
    ) {
        let bytes = build_messages(&steps, put_driver_messages);
        let mut direct = FakeServer::new(false);
        direct.receive(&bytes);
        prop_assume!(!direct.is_copying());
        let mut world = FragmentedSession::new(cuts);
        world.send(&bytes);
        world.deliver_all();
        // Not the codes of errors: in a failed transaction a statement cannot be prepared on one more node.
        let kind = |word: String| if word.starts_with('E') { "E".to_string() } else { word };
        let kinds = |bytes: &[u8]| format_messages(bytes, false).into_iter().map(kind).collect::<Vec<_>>().join(" ");
        prop_assert_eq!(kinds(&world.client_received), kinds(&direct.output), "{}", format_sent(&bytes));
        prop_assert!(world.fixture.is_waiting_for_nothing());
    }
}
