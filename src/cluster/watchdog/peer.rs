//! State of another member, as this one knows it.

use std::collections::VecDeque;
use std::time::Duration;

use super::member::Member;
use super::payload::{Beacon, Info};
use state::shm::{MemberState, Membership};

/// Maximum number of beacons to a member that are remembered until it answers.
const MAX_PENDING_BEACONS: usize = 16;

/// Connectivity of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Connectivity {
    /// Unknown; the network may be partitioned.
    Silent,
    /// Connected.
    Linked,
    /// Its host refuses connections, so its watchdog does not run.
    Refused,
}

#[derive(Debug)]
pub(super) struct Peer {
    pub(super) member: Member,
    pub(super) info: Info,
    pub(super) state: MemberState,
    /// Start of the current state.
    pub(super) since: Duration,
    /// Its start time in seconds after this member's; negative if it started earlier.
    pub(super) start_offset: i64,
    pub(super) connectivity: Connectivity,
    /// Time of its last packet.
    pub(super) last_packet_at: Duration,
    /// Time at which it was last asked for its state because it was silent.
    pub(super) info_requested_at: Duration,
    /// True if this member is leader and the other one has joined it.
    pub(super) has_joined: bool,
    /// When the last answered beacon was sent. For some time after that the member follows no other leader.
    pub(super) promised: Option<Duration>,
    beacons: VecDeque<(u32, Duration)>,
    /// Set by the life check, and reset only by it.
    pub(super) is_dead: bool,
    pub(super) membership: Membership,
    /// How long votes must count to suit its health checks.
    pub(super) vote_lifetime: Duration,
}

impl Peer {
    pub(super) fn new(member: Member, now: Duration) -> Peer {
        Peer {
            member,
            info: Info::default(),
            state: MemberState::Dead,
            since: now,
            start_offset: 0,
            connectivity: Connectivity::Silent,
            last_packet_at: now,
            info_requested_at: now,
            has_joined: false,
            promised: None,
            beacons: VecDeque::new(),
            is_dead: false,
            membership: Membership::Member,
            vote_lifetime: Duration::ZERO,
        }
    }

    /// True if it takes part in elections and consensus.
    pub(super) fn is_active(&self) -> bool {
        use MemberState::{Dead, Lost, NetworkTrouble, Shutdown};
        self.connectivity == Connectivity::Linked
            && !matches!(self.state, Dead | Lost | NetworkTrouble | Shutdown)
    }

    /// True if packets are expected from it.
    pub(super) fn is_expected_to_send(&self) -> bool {
        use MemberState::{Dead, Lost, Shutdown};
        self.connectivity == Connectivity::Linked || !matches!(self.state, Dead | Lost | Shutdown)
    }

    pub(super) fn leads(&self) -> bool {
        self.is_active() && self.state == MemberState::Leader
    }

    /// Sets its state; returns true if that is a change.
    pub(super) fn set_state(&mut self, state: MemberState, now: Duration) -> bool {
        let changes = self.state != state;
        if changes {
            self.state = state;
            self.since = now;
        }
        if state != MemberState::Standby {
            self.has_joined = false;
            self.promised = None;
            self.beacons.clear();
        }
        changes
    }

    pub(super) fn set_info(&mut self, info: Info, now: Duration) {
        self.start_offset = seconds(now).saturating_sub(info.beacon.seconds_since_startup);
        self.info = info;
    }

    pub(super) fn set_beacon(&mut self, beacon: Beacon, now: Duration) {
        let info = Info { beacon, ..std::mem::take(&mut self.info) };
        self.set_info(info, now);
    }

    pub(super) fn beacon_sent(&mut self, id: u32, now: Duration) {
        if self.beacons.len() >= MAX_PENDING_BEACONS {
            self.beacons.pop_front();
        }
        self.beacons.push_back((id, now));
    }

    /// Notes the answer to a beacon, and forgets older beacons.
    pub(super) fn answers_beacon(&mut self, id: u32) {
        if let Some(at) = self.beacons.iter().position(|(sent, _)| *sent == id) {
            self.promised = self.beacons.drain(..=at).next_back().map(|(_, sent)| sent);
        }
    }
}

pub(super) fn seconds(time: Duration) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}
