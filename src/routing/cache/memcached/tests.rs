//! Tests of the memcached client without a server.

use super::*;
use crate::cache::Key;
use crate::cache::signed_entry::EntrySigner;

struct ClientFixture {
    client: Memcached<u32>,
    now: Instant,
}

fn name(text: &str) -> EntryName {
    EntrySigner::new(b"secret").name(&Key::of_query("u", "d", b"", text.as_bytes()))
}

fn get(text: &str) -> Action<u32> {
    send(&format!("get {}\r\n", name(text).as_str()))
}

fn send(text: &str) -> Action<u32> {
    Action::Send(text.as_bytes().to_vec())
}

fn answer(waiter: u32, text: &str, value: Option<&[u8]>) -> Action<u32> {
    Action::Answer(waiter, name(text), value.map(<[u8]>::to_vec))
}

impl ClientFixture {
    fn new() -> ClientFixture {
        ClientFixture { client: Memcached::new(1000, 7), now: Instant::now() }
    }

    /// Returns a client that has received a reply.
    fn open() -> ClientFixture {
        let mut fixture = ClientFixture::new();
        fixture.get("first", 0);
        fixture.client.on_connected();
        fixture.receive(b"END\r\n");
        fixture.take_actions();
        fixture
    }

    fn take_actions(&mut self) -> Vec<Action<u32>> {
        std::iter::from_fn(|| self.client.next_action()).collect()
    }

    fn get(&mut self, text: &str, waiter: u32) {
        self.client.get(name(text), waiter, self.now);
    }

    fn receive(&mut self, bytes: &[u8]) {
        self.client.on_received(bytes, self.now);
    }

    fn receive_value(&mut self, text: &str, value: &str) {
        let text = format!("VALUE {} 0 {}\r\n{value}\r\nEND\r\n", name(text).as_str(), value.len());
        self.receive(text.as_bytes());
    }

    /// Advances the clock and checks for timeouts twice, as the worker does.
    fn advance_time(&mut self, time: Duration) {
        self.now += time;
        self.client.check_timeout(self.now);
        self.client.check_timeout(self.now);
    }
}

#[test]
fn requests_are_sent_when_the_connection_is_established() {
    let mut fixture = ClientFixture::new();
    fixture.get("a", 1);
    fixture.client.set(&name("b"), b"value", fixture.now);
    assert_eq!(fixture.take_actions(), [Action::Connect]);
    fixture.client.on_connected();
    let a = name("a");
    let b = name("b");
    let both = format!("get {}\r\nset {} 0 7 5\r\nvalue\r\n", a.as_str(), b.as_str());
    assert_eq!(fixture.take_actions(), [send(&both)]);
    fixture.receive(b"END\r\nSTO");
    assert_eq!(fixture.take_actions(), [answer(1, "a", None)]);
    fixture.receive(b"RED\r\n");
    assert_eq!(fixture.take_actions(), [Action::Stored]);
    assert_eq!(fixture.client.deadline(), None);
}

#[test]
fn fragmented_replies_are_matched_to_their_requests() {
    for size in [1, 7, 500] {
        let mut fixture = ClientFixture::open();
        for (who, text) in [(1, "a"), (2, "b"), (3, "a")] {
            fixture.get(text, who);
        }
        assert_eq!(fixture.take_actions(), [get("a"), get("b"), get("a")]);
        let value = |text: &str| format!("VALUE {} 0 4\r\n\r\n\r\n\r\nEND\r\n", name(text).as_str());
        let answers = format!("{}END\r\n{}", value("a"), value("a"));
        answers.as_bytes().chunks(size).for_each(|chunk| fixture.receive(chunk));
        let found = Some(&b"\r\n\r\n"[..]);
        assert_eq!(
            fixture.take_actions(),
            [answer(1, "a", found), answer(2, "b", None), answer(3, "a", found)],
            "{size}"
        );
    }
}

#[test]
fn hung_server_delays_only_waiting_requests() {
    let mut fixture = ClientFixture::open();
    fixture.get("a", 1);
    fixture.get("b", 2);
    fixture.take_actions();
    fixture.now += REPLY_TIMEOUT;
    fixture.client.check_timeout(fixture.now);
    assert_eq!(
        fixture.take_actions(),
        [],
        "the worker may have been delayed: received bytes are handled first"
    );
    fixture.client.check_timeout(fixture.now);
    let failed = Action::Failed("no answer within 250 ms".to_owned());
    assert_eq!(fixture.take_actions(), [Action::Close, answer(1, "a", None), answer(2, "b", None), failed]);
    fixture.get("a", 3);
    assert_eq!(fixture.take_actions(), [answer(3, "a", None)]);
    // It is retried after each pause, without further log messages.
    for _ in 0..3 {
        fixture.advance_time(RETRY_DELAY);
        fixture.get("a", 4);
        assert_eq!(fixture.take_actions(), [Action::Connect, answer(4, "a", None)]);
        fixture.client.on_connected();
        assert_eq!(fixture.take_actions(), [send("version\r\n")]);
        fixture.get("a", 5);
        assert_eq!(fixture.take_actions(), [answer(5, "a", None)]);
        fixture.advance_time(REPLY_TIMEOUT);
        assert_eq!(fixture.take_actions(), [Action::Close]);
    }
    fixture.advance_time(RETRY_DELAY);
    fixture.get("a", 6);
    fixture.client.on_connected();
    fixture.take_actions();
    fixture.receive(b"VERSION 1.6.18\r\n");
    fixture.get("a", 7);
    assert_eq!(fixture.take_actions(), [Action::Recovered, get("a")]);
}

#[test]
fn mismatched_reply_closes_the_connection() {
    let other = format!("VALUE {} 0 1\r\na\r\nEND\r\n", name("other").as_str());
    for said in
        [&b"HTTP/1.1 200 OK\r\n\r\n"[..], b"STORED\r\n", b"ERROR\r\n", b"VERSION 1\r\n", other.as_bytes()]
    {
        let mut fixture = ClientFixture::open();
        fixture.get("a", 1);
        fixture.take_actions();
        fixture.receive(said);
        let todo = fixture.take_actions();
        assert_eq!(todo[..2], [Action::Close, answer(1, "a", None)]);
        assert!(todo.len() == 3 && matches!(todo[2], Action::Failed(_)), "{todo:?}");
    }
    let mut fixture = ClientFixture::open();
    fixture.receive(b"END\r\n");
    assert!(
        matches!(&fixture.take_actions()[..], [Action::Close, Action::Failed(_)]),
        "reply without a request"
    );
}

#[test]
fn idle_connection_may_close_without_failure() {
    let mut fixture = ClientFixture::open();
    fixture.client.on_closed("closed", fixture.now);
    assert_eq!(fixture.take_actions(), []);
    fixture.get("a", 1);
    assert_eq!(fixture.take_actions(), [Action::Connect]);
    fixture.client.on_closed("refused", fixture.now);
    assert_eq!(
        fixture.take_actions(),
        [Action::Close, answer(1, "a", None), Action::Failed("refused".to_owned())]
    );
}

#[test]
fn unanswered_requests_are_limited() {
    let mut fixture = ClientFixture::open();
    for _ in 0..1000 {
        fixture.client.set(&name("a"), &[0; 900], fixture.now);
    }
    let sent: usize = fixture
        .take_actions()
        .iter()
        .map(|todo| if let Action::Send(bytes) = todo { bytes.len() } else { 0 })
        .sum();
    assert!((2000..=4000).contains(&sent), "{sent}");
    fixture.get("a", 1);
    let mut rest = fixture.take_actions();
    while rest == [get("a")] {
        fixture.get("a", 1);
        rest = fixture.take_actions();
    }
    assert_eq!(rest, [answer(1, "a", None)]);
}

#[test]
fn expiration_time_is_passed_to_memcached() {
    for (expire, life) in
        [(0, 0), (7, 7), (MAX_EXPIRE_SECONDS, MAX_EXPIRE_SECONDS), (MAX_EXPIRE_SECONDS + 1, 0)]
    {
        assert_eq!(Memcached::<u32>::new(1000, expire).expire_seconds, life);
    }
}

#[test]
fn rejected_request_does_not_fail_the_server() {
    let mut fixture = ClientFixture::open();
    fixture.client.set(&name("a"), b"value", fixture.now);
    fixture.get("a", 1);
    fixture.take_actions();
    fixture.receive(b"SERVER_ERROR object too large for cache\r\nSERVER_ERROR out of memory\r\n");
    let refused = Action::NotStored("SERVER_ERROR object too large for cache".to_owned());
    assert_eq!(fixture.take_actions(), [refused, answer(1, "a", None)]);
    fixture.get("a", 2);
    fixture.receive_value("a", "value");
    assert_eq!(fixture.take_actions(), [get("a"), answer(2, "a", Some(b"value"))]);
}
