//! Leader election, beacons and the count of members for the quorum.

use std::time::Duration;

use super::packet::kind;
use super::payload::to_json;
use super::peer::{Connectivity, seconds};
use super::state::{Output, PendingRequest, Watchdog};
use base::log::Level;
use state::shm::{MemberState, Membership};

const SECOND: Duration = Duration::from_secs(1);

/// Maximum time to contact the other members after the start.
const LOADING_TIMEOUT: Duration = SECOND.saturating_mul(5);
/// Maximum time to wait for answers in an election.
const ANSWER_TIMEOUT: Duration = SECOND.saturating_mul(4);
/// Time after which a member that has voted checks for a leader.
const LEADER_TIMEOUT: Duration = SECOND.saturating_mul(5);
/// Time in state Isolated before the member tries to join again.
const REJOIN_DELAY: Duration = SECOND.saturating_mul(10);
/// Maximum time to wait for the new program in an upgrade of the leader.
const UPGRADE_TIMEOUT: Duration = SECOND.saturating_mul(8);
/// Data of the last packet before an upgrade.
const UPGRADE: &[u8] = b"upgrade";
const BEACON_INTERVAL: Duration = SECOND.saturating_mul(5);
/// How long a member counts for the quorum after the beacon that it answered. Shorter than `LOST_AFTER`: it must
/// no longer count by the time it may follow another leader.
const PROMISE_TIME: Duration = SECOND.saturating_mul(20);
/// Silence after which a member is asked for its state.
const INFO_REQUEST_AFTER: Duration = SECOND.saturating_mul(10);
/// Silence after which a member is lost.
const LOST_AFTER: Duration = SECOND.saturating_mul(30);
/// Ages that differ by no more are equal, as members report them in whole seconds.
const AGE_TOLERANCE: i64 = 1;

impl Watchdog {
    /// Enters a state and sends the requests that belong to it.
    pub(super) fn enter(&mut self, state: MemberState) {
        if self.state != state {
            let from = self.state.name();
            let to = state.name();
            self.log(Level::Log, format!("watchdog node state changed from [{from}] to [{to}]"));
        }
        self.state = state;
        self.since = self.now;
        self.is_confirmed = false;
        self.pending_request = PendingRequest::default();
        self.consensus.reported = None;
        match state {
            MemberState::Leader => {
                self.leader = Some(self.setup.own);
                self.quorum = -1;
                self.alive = 0;
                for peer in self.peers.values_mut() {
                    peer.has_joined = false;
                    peer.promised = None;
                }
                self.pending_request = self.broadcast(kind::DECLARE, &[]);
            }
            MemberState::Standby => {
                self.no_election_until = Duration::ZERO;
                if let Some(leader) = self.leader {
                    self.pending_request = PendingRequest {
                        id: self.send(leader, kind::JOIN, Vec::new()),
                        unanswered: [leader].into(),
                    };
                }
            }
            _ => {
                self.leader = None;
                self.quorum = -2;
                self.alive = 0;
                self.pending_request = match state {
                    MemberState::Joining => self.broadcast(kind::ASK_INFO, &[]),
                    MemberState::Standing => self.broadcast(kind::STAND_FOR_LEADER, &[]),
                    _ => PendingRequest::default(),
                };
            }
        }
        if state != MemberState::Standby {
            self.tell_state();
        }
    }

    pub(super) fn tell_state(&mut self) {
        let info = to_json(&self.info());
        self.broadcast(kind::INFO, &info);
    }

    pub(super) fn on_tick(&mut self) {
        self.update_memberships();
        self.check_silent_members();
        let waited = self.now.saturating_sub(self.since);
        let answered = self.pending_request.unanswered.is_empty();
        match self.state {
            MemberState::Loading if self.has_contacted_all() || waited >= LOADING_TIMEOUT => {
                let leads = self.resumes_leading && !self.peers.values().any(super::peer::Peer::leads);
                self.enter(if leads { MemberState::Leader } else { MemberState::Joining })
            }
            MemberState::Joining if answered || waited >= ANSWER_TIMEOUT => {
                self.enter(MemberState::Initializing)
            }
            MemberState::Initializing if self.now >= self.no_election_until => {
                self.join_or_start_election(waited)
            }
            MemberState::Standing if answered || waited >= ANSWER_TIMEOUT => self.enter(MemberState::Leader),
            MemberState::Voting if waited >= LEADER_TIMEOUT => self.enter(MemberState::Joining),
            MemberState::Isolated if waited >= REJOIN_DELAY && !self.is_cut_off => {
                self.enter(MemberState::Joining)
            }
            MemberState::Leader => self.advance_leader(answered || waited >= ANSWER_TIMEOUT),
            MemberState::Standby => self.advance_standby(waited),
            _ => {}
        }
        self.expire_proposals();
    }

    /// True if all other members have answered, are dead or do not run.
    fn has_contacted_all(&self) -> bool {
        self.peers
            .values()
            .all(|peer| peer.is_active() || peer.is_dead || peer.connectivity == Connectivity::Refused)
    }

    fn join_or_start_election(&mut self, waited: Duration) {
        if self.peers.values().any(super::peer::Peer::leads) {
            self.follow_leader();
        } else if !self.peers.values().any(super::peer::Peer::is_active) {
            self.enter(MemberState::Leader);
        } else if waited >= SECOND {
            let stands =
                self.peers.values().any(|peer| peer.is_active() && peer.state == MemberState::Standing);
            self.enter(if stands { MemberState::Voting } else { MemberState::Standing });
        }
    }

    /// Joins the member that is leader.
    fn follow_leader(&mut self) {
        self.leader = self.peers.values().find(|peer| peer.leads()).map(|peer| peer.member.id);
        if self.leader.is_some() {
            self.enter(MemberState::Standby);
        }
    }

    /// Reacts to the state that another member has reported.
    pub(super) fn on_member_state(&mut self, id: usize) {
        let Some(peer) = self.peers.get(&id) else { return };
        let leads = peer.leads();
        match self.state {
            MemberState::Leader if leads => self.resolve_split_brain(id),
            MemberState::Standby if self.leader == Some(id) && !leads => {
                self.log_lost_leader(id);
                self.enter(MemberState::Joining);
            }
            MemberState::Joining
            | MemberState::Initializing
            | MemberState::Voting
            | MemberState::Standing
                if leads =>
            {
                self.follow_leader();
            }
            _ => {}
        }
    }

    /// Resolves a split brain: the leader that is escalated, has the quorum or more members remains.
    fn resolve_split_brain(&mut self, id: usize) {
        let Some(peer) = self.peers.get(&id) else { return };
        let theirs = &peer.info.beacon;
        let key = |escalated: bool, quorum: i64, alive: i64| (escalated, quorum, alive);
        let mine = key(self.escalated, i64::from(self.quorum), i64::try_from(self.alive).unwrap_or(0));
        let other = key(theirs.escalated, theirs.quorum_status, theirs.alive_node_count);
        let longer =
            seconds(self.now.saturating_sub(self.since)).saturating_sub(theirs.seconds_since_current_state);
        let stays = match mine.cmp(&other) {
            std::cmp::Ordering::Equal if longer.saturating_abs() > AGE_TOLERANCE => longer > 0,
            std::cmp::Ordering::Equal => self.setup.own < id,
            order => order.is_gt(),
        };
        self.log(
            Level::Warning,
            format!(
                "watchdog: member {id} is leader as well; {} remains leader",
                if stays { "this member" } else { "the other member" }
            ),
        );
        if stays {
            self.send(id, kind::SERVICE, b"M".to_vec());
        } else {
            self.broadcast(kind::SERVICE, b"X");
            self.enter(MemberState::Joining);
        }
    }

    /// Votes on the candidacy of another member.
    pub(super) fn on_candidacy(&mut self, id: usize, command: u32) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.set_state(MemberState::Standing, self.now);
        let theirs = peer.info.wd_priority;
        let own = self.setup.priority;
        // With equal priority the older member wins, with equal age the lower number. Both candidates must
        // come to the same result, or both yield; hence the start time, as ages in whole seconds may differ
        // by one.
        let is_older = match (peer.info.started_at, peer.start_offset) {
            (Some(theirs), _) => (self.epoch, self.setup.own) < (theirs, id),
            (None, born) if born.saturating_abs() > AGE_TOLERANCE => born > 0,
            (None, _) => self.setup.own < id,
        };
        let yields = match self.state {
            MemberState::Leader => {
                self.reply(id, kind::REJECT, command, Vec::new());
                return self.tell_state();
            }
            MemberState::Standby => {
                self.reply(id, kind::ERROR, command, Vec::new());
                if let Some(leader) = self.leader {
                    self.send(leader, kind::ASK_INFO, Vec::new());
                }
                return;
            }
            MemberState::Loading | MemberState::Joining | MemberState::Initializing | MemberState::Voting => {
                theirs >= own
            }
            MemberState::Standing => theirs > own || (theirs == own && !is_older),
            // An isolated member must not block the election.
            MemberState::Isolated => return self.reply(id, kind::ACCEPT, command, Vec::new()),
            _ => return,
        };
        self.reply(id, if yields { kind::ACCEPT } else { kind::REJECT }, command, Vec::new());
        if yields {
            self.enter(MemberState::Voting);
        } else if self.state != MemberState::Standing {
            self.enter(MemberState::Standing);
        }
    }

    /// Follows a member that has declared itself leader, or objects.
    pub(super) fn on_leader_declared(&mut self, id: usize, command: u32) {
        let objects = match self.state {
            MemberState::Leader => true,
            MemberState::Standby => self.leader != Some(id),
            _ => false,
        };
        if objects {
            return self.reply_error(id, command);
        }
        self.reply(id, kind::ACCEPT, command, Vec::new());
        if self.is_cut_off {
            return;
        }
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.set_state(MemberState::Leader, self.now);
        }
        self.leader = Some(id);
        self.enter(MemberState::Standby);
    }

    pub(super) fn reply_error(&mut self, id: usize, command: u32) {
        self.reply(id, kind::ERROR, command, Vec::new());
    }

    /// Handles the answer of a member to the last broadcast.
    pub(super) fn on_answer(&mut self, id: usize, command: u32, answer: u8) {
        if command != self.pending_request.id || !self.pending_request.unanswered.remove(&id) {
            return;
        }
        match (self.state, answer) {
            (MemberState::Standby, kind::ACCEPT) => self.on_join_accepted(id),
            (MemberState::Standing, kind::REJECT) => self.enter(MemberState::Voting),
            (MemberState::Standing, kind::ERROR) => self.enter(MemberState::Isolated),
            (MemberState::Leader | MemberState::Standby, kind::REJECT | kind::ERROR) => {
                self.enter(MemberState::Joining);
            }
            _ => {}
        }
    }

    fn on_join_accepted(&mut self, leader: usize) {
        self.is_confirmed = true;
        let accepted = format!(
            "our join coordinator request is accepted by cluster leader node \"{}\"",
            self.name_of(leader)
        );
        self.log_with(Level::Log, "successfully joined the watchdog cluster as standby node", accepted);
        let syncing = "syncing the backend states from the LEADER watchdog node";
        self.log_with(Level::Log, "we have joined the watchdog cluster as STANDBY node", syncing);
        self.tell_state();
        self.request_node_statuses(leader);
        self.repeat_proposals();
    }

    fn advance_leader(&mut self, answered: bool) {
        if !self.is_confirmed && answered {
            self.is_confirmed = true;
            self.next_beacon = self.now;
            self.log(Level::Log, "I am the cluster leader node");
            if !self.peers.values().any(super::peer::Peer::is_active)
                && self.setup.rules.quorum(self.remote(), 0) < 0
            {
                let text = "I am the cluster leader node but we do not have enough nodes in cluster";
                self.log_with(Level::Log, text, "waiting for the quorum to start escalation process");
            }
            self.consensus.begin();
            self.tell_state();
            self.repeat_proposals();
        }
        if !self.is_confirmed {
            return;
        }
        if self.next_beacon <= self.now {
            self.next_beacon = self.now + BEACON_INTERVAL;
            let ids: Vec<usize> = self.peers.keys().copied().collect();
            for id in ids {
                self.send_beacon(id);
            }
        }
        self.update_quorum();
    }

    pub(super) fn send_beacon(&mut self, to: usize) {
        let beacon = to_json(&self.beacon());
        let id = self.send(to, kind::BEACON, beacon);
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.beacon_sent(id, self.now);
        }
    }

    /// Counts the members that cannot follow another leader now, and updates the quorum.
    fn update_quorum(&mut self) {
        let now = self.now;
        // A member that has just started may have promised before to follow another leader. Such a leader can
        // only exist among the members that this one cannot reach.
        let sees_all = self
            .peers
            .values()
            .all(|peer| peer.connectivity != Connectivity::Silent || peer.membership != Membership::Member);
        let is_free = |born: i64| sees_all || seconds(now) - born > seconds(PROMISE_TIME);
        let counts = |peer: &&super::peer::Peer| {
            let promise = peer.promised.is_some_and(|sent| now.saturating_sub(sent) < PROMISE_TIME);
            peer.has_joined && peer.is_active() && promise && is_free(peer.start_offset)
        };
        self.alive = self.peers.values().filter(counts).count();
        let quorum = if is_free(0) { self.setup.rules.quorum(self.remote(), self.alive) } else { -1 };
        let before = std::mem::replace(&mut self.quorum, quorum);
        let has = quorum >= 0;
        if (before >= 0) != has {
            if has {
                self.log_with(Level::Log, "quorum found", "starting escalation process");
                self.log(Level::Log, "I am the cluster leader node. Starting escalation process");
            } else {
                self.log(Level::Log, "We have lost the quorum");
            }
            self.broadcast(kind::SERVICE, if has { b"F" } else { b"L" });
            self.tell_state();
            if has {
                self.repeat_proposals();
            }
        }
    }

    fn advance_standby(&mut self, waited: Duration) {
        let Some(leader) = self.leader else { return self.enter(MemberState::Joining) };
        if !self.peers.contains_key(&leader) || (!self.is_confirmed && waited >= LEADER_TIMEOUT) {
            self.enter(MemberState::Joining);
        }
    }

    /// Asks members that have been silent for a while for their state, and gives up those silent for longer.
    fn check_silent_members(&mut self) {
        let now = self.now;
        let silent = |peer: &super::peer::Peer| now.saturating_sub(peer.last_packet_at);
        let quiet = self.peers.iter_mut().filter(|(_, peer)| {
            peer.connectivity == Connectivity::Linked
                && silent(peer) >= INFO_REQUEST_AFTER
                && now.saturating_sub(peer.info_requested_at) >= BEACON_INTERVAL
        });
        let quiet: Vec<usize> = quiet.map(|(id, peer)| (*id, peer.info_requested_at = now).0).collect();
        for id in quiet {
            self.send(id, kind::ASK_INFO, Vec::new());
        }
        let lost =
            self.peers.iter().filter(|(_, peer)| peer.is_expected_to_send() && silent(peer) >= LOST_AFTER);
        let lost: Vec<usize> = lost.map(|(id, _)| *id).collect();
        for id in lost {
            // Data sent over these connections may arrive minutes later; new ones report the state at once.
            self.push_output(Output::CloseConnections(id));
            self.on_disconnected(id, Connectivity::Silent);
            self.mark_member_lost(id, MemberState::Lost, "no packet was received from it");
        }
    }

    pub(super) fn leave(&mut self) {
        self.state = MemberState::Shutdown;
        self.broadcast(kind::LEAVE, if self.resumes_leading { UPGRADE } else { &[] });
    }

    pub(super) fn on_leave(&mut self, id: usize, data: &[u8]) {
        if data == UPGRADE && self.leader == Some(id) {
            self.no_election_until = self.now + UPGRADE_TIMEOUT;
        }
        self.mark_member_lost(id, MemberState::Shutdown, "it was shut down");
    }

    /// Marks a member as lost or shut down; if it was the leader, a new election begins.
    pub(super) fn mark_member_lost(&mut self, id: usize, state: MemberState, why: &str) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        let had_joined = self.state == MemberState::Leader && peer.state == MemberState::Standby;
        if peer.set_state(state, self.now) {
            let name = self.name_of(id);
            let what = if state == MemberState::Shutdown { "shutting down" } else { "lost" };
            self.log_with(
                Level::Log,
                format!("remote node \"{name}\" is {what}"),
                format!("member {id}: {why}"),
            );
            if had_joined {
                self.log(Level::Log, format!("removing watchdog node \"{name}\" from the standby list"));
            }
        }
        if self.leader == Some(id) {
            self.log_lost_leader(id);
            self.enter(MemberState::Joining);
        }
    }

    fn log_lost_leader(&mut self, id: usize) {
        let text = format!("We have lost the cluster leader node \"{}\"", self.name_of(id));
        self.log(Level::Log, text);
    }

    /// Number of other members that count for the quorum.
    pub(super) fn remote(&self) -> usize {
        self.peers.values().filter(|peer| peer.membership == Membership::Member).count()
    }

    /// Revokes the membership of members that are lost, absent or shut down, as configured (`wd_remove_*`).
    fn update_memberships(&mut self) {
        let now = self.now;
        let setup = &self.setup;
        let mut changes = Vec::new();
        for (id, peer) in &mut self.peers {
            let away =
                |limit: Option<Duration>| limit.is_some_and(|limit| now.saturating_sub(peer.since) >= limit);
            let membership = match peer.state {
                MemberState::Shutdown if setup.remove_shutdown_members => Membership::RevokedShutdown,
                MemberState::Lost if away(setup.lost_removal_timeout) => Membership::RevokedLost,
                MemberState::Dead if away(setup.no_show_removal_timeout) => Membership::RevokedNoShow,
                _ => Membership::Member,
            };
            let before = std::mem::replace(&mut peer.membership, membership);
            if before != membership {
                changes.push((*id, peer.state.name(), before, membership));
            }
        }
        for (id, state, before, membership) in changes {
            let name = self.name_of(id);
            let (text, detail) = match membership {
                Membership::Member => (
                    format!("Restoring cluster membership of node:\"{name}\""),
                    format!("membership of node was revoked because it was \"{}\"", before.name()),
                ),
                _ => (
                    format!("revoking the membership of [{state}] node:\"{name}\" [node_id:{id}]"),
                    format!("membership revoke reason: \"{}\"", membership.name()),
                ),
            };
            self.log_with(Level::Log, text, detail);
        }
    }
}
