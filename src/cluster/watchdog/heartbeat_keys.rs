//! Keys that sign heartbeats. No sockets, no clock.
//!
//! Each watchdog process has a random key, which it announces over TLS together with its time. Only heartbeats with a later
//! time count, and each one once. So a recorded heartbeat is useless, also after a restart of either member.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::payload::{from_json, to_json};
use super::{BadHeartbeat, Heartbeat};

/// Key of a member, and the latest time that it has sent.
#[derive(Serialize, Deserialize)]
struct Announcement {
    key: String,
    time: Duration,
}

/// Keys of this member and of the others.
pub struct HeartbeatKeys {
    own: String,
    announced: BTreeMap<usize, Announcement>,
    /// `wd_authkey`, if members without TLS are admitted.
    pub pgpool_key: Option<String>,
}

impl HeartbeatKeys {
    /// Starts with the random key of this process.
    pub fn new(own: String) -> HeartbeatKeys {
        HeartbeatKeys { own, announced: BTreeMap::new(), pgpool_key: None }
    }

    /// Returns the data that announces the own key. `time` is that of the own heartbeats, and never goes back.
    pub fn announcement(&self, time: Duration) -> Vec<u8> {
        to_json(&Announcement { key: self.own.clone(), time })
    }

    /// Takes the announcement of a member.
    pub fn on_announcement(&mut self, member: usize, data: &[u8]) {
        let Some(mut new) = from_json::<Announcement>(data) else { return };
        if let Some(old) = self.announced.get(&member).filter(|old| old.key == new.key) {
            new.time = new.time.max(old.time);
        }
        self.announced.insert(member, new);
    }

    /// Forgets the key of a member that no longer uses TLS.
    pub fn forget(&mut self, member: usize) {
        self.announced.remove(&member);
    }

    /// True if the member has announced its key. Then [`Self::admit`] rejects repetitions.
    pub fn has_key_of(&self, member: usize) -> bool {
        self.announced.contains_key(&member)
    }

    /// Returns the key for heartbeats to a member; `None` if it cannot check any yet.
    pub fn signing_key(&self, member: usize) -> Option<&str> {
        if self.has_key_of(member) { Some(&self.own) } else { self.pgpool_key.as_deref() }
    }

    /// Checks a packet of a member. Returns false if it is a repetition, or if the key is not known yet.
    ///
    /// # Errors
    /// It is malformed, or signed with another key.
    pub fn admit(&mut self, member: usize, packet: &[u8]) -> Result<bool, BadHeartbeat> {
        let Some(known) = self.announced.get_mut(&member) else {
            return self
                .pgpool_key
                .as_ref()
                .map_or(Ok(false), |key| Heartbeat::read(packet, key).map(|_| true));
        };
        let sent = Heartbeat::read(packet, &known.key)?.sent;
        let is_new = sent > known.time;
        known.time = known.time.max(sent);
        Ok(is_new)
    }
}

#[test]
fn heartbeat_counts_once_and_only_with_announced_key() {
    let beat = |key, time| {
        Heartbeat { from: "b".to_owned(), pgpool_port: 1, sent: Duration::from_secs(time) }.packet(key)
    };
    let announce =
        |key: &str, time| HeartbeatKeys::new(key.to_owned()).announcement(Duration::from_secs(time));
    let mut keys = HeartbeatKeys::new("own".to_owned());
    assert_eq!((keys.admit(1, &beat("", 9)), keys.signing_key(1)), (Ok(false), None));
    keys.on_announcement(1, &announce("first", 10));
    assert_eq!(
        [9, 12, 12, 11, 13].map(|time| keys.admit(1, &beat("first", time)).unwrap()),
        [false, true, false, false, true]
    );
    keys.on_announcement(1, &announce("first", 11));
    assert_eq!(keys.admit(1, &beat("first", 13)), Ok(false));
    // The member restarts with an earlier time.
    keys.on_announcement(1, &announce("second", 5));
    assert_eq!(keys.admit(1, &beat("first", 14)), Err(BadHeartbeat::Signature));
    assert_eq!(keys.admit(1, &beat("second", 6)), Ok(true));
    keys.pgpool_key = Some("shared".to_owned());
    keys.forget(1);
    assert_eq!((keys.admit(1, &beat("shared", 7)), keys.signing_key(1)), (Ok(true), Some("shared")));
}
