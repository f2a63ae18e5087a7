//! Dispatch of packets from other members.

use super::cluster_command::ClusterCommand;
use super::packet::{Packet, kind};
use super::payload::{Beacon, Info, from_json, to_json};
use super::peer::{Connectivity, Peer};
use super::settings::Settings;
use super::state::{Output, Watchdog};
use base::log::Level;
use state::shm::MemberState;

impl Watchdog {
    /// Introduces this member on a new connection, as the first packet must be ADD.
    pub(super) fn on_connected(&mut self, id: usize) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.connectivity = Connectivity::Linked;
            peer.last_packet_at = self.now;
        }
        let info = to_json(&self.info());
        self.send(id, kind::ADD, info);
    }

    pub(super) fn on_disconnected(&mut self, id: usize, connectivity: Connectivity) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.connectivity = connectivity;
        peer.has_joined = false;
        peer.promised = None;
        self.pending_request.unanswered.remove(&id);
        if connectivity == Connectivity::Refused
            && !matches!(peer.state, MemberState::Dead | MemberState::Lost | MemberState::Shutdown)
        {
            self.mark_member_lost(id, MemberState::Lost, "its host refuses connections");
        }
    }

    pub(super) fn handle_packet(&mut self, id: usize, packet: Packet) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.connectivity = Connectivity::Linked;
        peer.last_packet_at = self.now;
        let Packet { kind, id: command, data } = packet;
        match kind {
            kind::ADD => {
                let is_new =
                    matches!(peer.state, MemberState::Dead | MemberState::Lost | MemberState::Shutdown);
                self.take_info(id, &data);
                if is_new {
                    self.log_new_member(id);
                }
                let info = to_json(&self.info());
                self.reply(id, kind::INFO, command, info);
            }
            kind::INFO => {
                self.take_info(id, &data);
                self.on_answer(id, command, kind::INFO);
                if let Some(peer) = self.peers.get_mut(&id).filter(|peer| peer.state == MemberState::Standby)
                {
                    peer.answers_beacon(command);
                }
            }
            kind::ASK_INFO => {
                let info = to_json(&self.info());
                self.reply(id, kind::INFO, command, info);
            }
            kind::STAND_FOR_LEADER => self.on_candidacy(id, command),
            kind::DECLARE => self.on_leader_declared(id, command),
            kind::ACCEPT | kind::REJECT | kind::ERROR => {
                self.on_answer(id, command, kind);
                self.on_proposal_answer(id, command, &data);
            }
            kind::RESULT => self.on_proposal_answer(id, command, &data),
            kind::JOIN => self.on_join_request(id, command),
            kind::BEACON => self.on_beacon(id, command, &data),
            kind::SERVICE => self.service(id, data.first().copied().unwrap_or_default()),
            kind::LEAVE => self.on_leave(id, &data),
            kind::FAILOVER_COMMAND => self.on_proposal(id, command, &data),
            kind::ASK_DATA => self.send_node_statuses(id, command),
            kind::DATA => self.apply_node_statuses(id, &data),
            kind::FAILOVER_ENDS if self.leader == Some(id) => self.request_node_statuses(id),
            kind::VOTES_WANTED if self.leader == Some(id) => self.repeat_proposals(),
            kind::COMMAND => match ClusterCommand::read(&data) {
                Some(what) => {
                    self.log(Level::Log, format!("watchdog: member {id} sent a cluster command: {what:?}"));
                    self.push_output(Output::Execute(what));
                }
                None => {
                    self.log(Level::Warning, format!("watchdog: member {id} sent an unknown cluster command"))
                }
            },
            // Sessions here do not wait for an online recovery by another member, which must not rely on it.
            kind::RECOVERY => self.reply_error(id, command),
            kind::ASK_SETTINGS => {
                let settings = to_json(&self.setup.settings);
                self.reply(id, kind::SETTINGS, command, settings);
            }
            kind::SETTINGS => self.compare(id, &data),
            // Other packets, such as the start of a failover, change nothing here.
            _ => {}
        }
    }

    fn log_new_member(&mut self, id: usize) {
        let Some(Peer { member, info, .. }) = self.peers.get(&id) else { return };
        let host = &member.host;
        let port = member.wd_port;
        let pgpool_port = member.pgpool_port;
        let text =
            format!("new node joined the cluster hostname:\"{host}\" port:{port} pgpool_port:{pgpool_port}");
        let Info { version, major, minor, .. } = info;
        let detail = format!("Pgpool-II version:\"{version}\" watchdog messaging version: {major}.{minor}");
        self.log_with(Level::Log, text, detail);
    }

    /// Takes the node information of another member.
    fn take_info(&mut self, id: usize, data: &[u8]) {
        let info =
            from_json::<Info>(data).and_then(|info| Some((MemberState::of_number(info.beacon.state)?, info)));
        let Some((state, info)) = info else {
            // Rejecting it would make a pgpool-II exit; it may be of a later version.
            return self.log(
                Level::Warning,
                format!("watchdog: could not parse the node information of member {id}"),
            );
        };
        let now = self.now;
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.set_info(info, now);
        if !peer.is_dead {
            peer.set_state(state, now);
            let has_left = state == MemberState::Standby && !peer.has_joined;
            self.on_member_state(id);
            if has_left && self.state == MemberState::Leader && self.is_confirmed {
                // This leader had lost the member, but the member still follows: ask it to join again.
                self.send(id, kind::SERVICE, b"I".to_vec());
            }
        }
    }

    fn on_join_request(&mut self, id: usize, command: u32) {
        let is_dead = self.peers.get(&id).is_none_or(|peer| peer.is_dead);
        if self.state != MemberState::Leader || is_dead {
            return self.reply(id, kind::REJECT, command, Vec::new());
        }
        self.reply(id, kind::ACCEPT, command, Vec::new());
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.set_state(MemberState::Standby, self.now);
            // An earlier promise may no longer hold.
            peer.has_joined = true;
            peer.promised = None;
        }
        let text = format!("adding watchdog node \"{}\" to the standby list", self.name_of(id));
        self.log(Level::Log, text);
        self.send_beacon(id);
        self.send(id, kind::ASK_SETTINGS, Vec::new());
    }

    /// Compares the settings of a standby with the leader's, and logs differences.
    fn compare(&mut self, id: usize, data: &[u8]) {
        let Some(theirs) = from_json::<Settings>(data) else { return };
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.vote_lifetime = theirs.vote_lifetime();
        let found = self.setup.settings.differences(&theirs);
        if !found.is_empty() {
            let text = format!("watchdog: settings of member {id} differ: {}", found.join("; "));
            self.log(Level::Warning, text);
        }
    }

    /// Answers a beacon of this member's leader: a promise to follow no other leader for a while.
    fn on_beacon(&mut self, id: usize, command: u32, data: &[u8]) {
        let now = self.now;
        let Some(beacon) = from_json::<Beacon>(data) else { return };
        let Some(peer) = self.peers.get_mut(&id) else { return };
        let quorum = beacon.quorum_status;
        peer.set_beacon(beacon, now);
        if peer.is_dead {
            return;
        }
        peer.set_state(MemberState::Leader, now);
        if self.leader == Some(id) && self.state == MemberState::Standby && self.is_confirmed {
            self.quorum = i32::try_from(quorum).unwrap_or(-1);
            let info = to_json(&self.info());
            return self.reply(id, kind::INFO, command, info);
        }
        self.on_member_state(id);
    }

    /// Handles a service message of one byte.
    fn service(&mut self, id: usize, word: u8) {
        let from_leader = self.leader == Some(id) && self.state == MemberState::Standby;
        match word {
            b'L' if from_leader => self.quorum = -1,
            b'F' if from_leader => {
                self.quorum = 1;
                self.repeat_proposals();
            }
            // The sender is the rightful leader, or asks for a new election.
            b'M' | b'E' | b'B' if self.state == MemberState::Leader => self.enter(MemberState::Joining),
            // The leader resigns, or considers this member lost.
            b'X' | b'R' | b'Y' | b'E' if from_leader => self.enter(MemberState::Joining),
            b'I' if from_leader => self.enter(MemberState::Standby),
            b'V' => self.log(
                Level::Error,
                format!("watchdog: member {id} rejected the watchdog version of this member"),
            ),
            _ => {}
        }
    }
}
