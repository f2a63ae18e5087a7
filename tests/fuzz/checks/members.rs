//! Reads input as each message of the member channel, and applies it to settings, leases and shared memory. It must not
//! panic, and a member must still be able to replace each setting.

use std::pin::pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use admin::operator::{Entry, OperatorSettings};
use cluster::watchdog::lease::{LeaseVote, Observation, Primary, ReceivedVote, Voter};
use cluster::watchdog::member_writes::Changes;
use daemon::members::channel::{Call, SessionList, Status, receive};
use state::config::{Config, parse_text};
use state::shm::{Segment, Sizes};

const LIMIT: usize = 64 << 10;

static CONFIG: LazyLock<Config> = LazyLock::new(|| {
    let text = "backend_hostname0 = 'a'\nbackend_port0 = 5432\n";
    parse_text(text, "pgbalancer.conf".as_ref(), &|_| Err(std::io::ErrorKind::NotFound.into()))
        .unwrap()
        .config
});

static SEGMENT: LazyLock<Segment> = LazyLock::new(|| {
    Segment::create(Sizes { tables: 100, result_slots: 64, result_words: 4096, ..Sizes::default() }).unwrap()
});

/// Returns valid inputs.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let messages = [
        r#"{"Adopt":[{"Weight":"a"},{"time":7,"value":"2"}]}"#,
        r#"{"Cancel":{"pid":7,"key":[1,2,3,4]}}"#,
        r#"{"view":[4294967297,7,4294967297,7,1,1,0,0],"sessions":2,"settings":[["Pause",{"time":7,"value":""}]]}"#,
        r#"{"format":1,"markers":[0,300,5000]}"#,
        r#"{"nodes":[[1,"a"]],"address_hashes":{"1":7},"sessions":[]}"#,
    ];
    messages.map(Vec::from).into()
}

/// Returns whether the input is accepted as a message, with or without its length.
pub(crate) fn check(bytes: &[u8]) -> bool {
    apply(bytes) | apply(&[&(bytes.len() as u32).to_be_bytes(), bytes].concat())
}

fn apply(stream: &[u8]) -> bool {
    let call = finish(receive(&mut &*stream, LIMIT)).map(|call| match call {
        Call::Adopt(setting, version) => adopt(vec![(setting, version)]),
        Call::Cancel { pid, key } => assert!(SEGMENT.sessions.find_by_cancel_key(pid, &key).is_none()),
        _ => {}
    });
    let status = finish(receive(&mut &*stream, LIMIT)).map(|status: Status| {
        adopt(status.settings);
        vote(LeaseVote::from_words(status.view));
    });
    let changes =
        finish(receive(&mut &*stream, LIMIT)).map(|it: Changes| SEGMENT.peers.apply_changes(&it.markers));
    let sessions = finish(receive(&mut &*stream, LIMIT)).map(|it: SessionList| drop(it.renumber(&CONFIG)));
    call.or(status).or(changes).or(sessions).is_ok()
}

fn finish<T>(reading: impl Future<Output = T>) -> T {
    match pin!(reading).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("waits after the end of the stream"),
    }
}

fn adopt(entries: Vec<Entry>) {
    let mut settings = OperatorSettings::default();
    for entry in entries {
        settings.merge(entry);
    }
    for (setting, version) in settings.pending() {
        assert!(settings.renew(setting, 0).1 > version);
    }
}

fn vote(vote: LeaseVote) {
    let primary = Some(Primary { node: 0, timeline: 1, system_id: 7 });
    let (mut voter, seen) = (Voter::new(None), Observation { primary, ..Observation::default() });
    for now in [1, 10, 20].map(Duration::from_secs) {
        voter.grant(now, &seen, |_| false, &[ReceivedVote { vote, asked_at: now }; 2], 2);
    }
}
