//! State machine of this watchdog member. Inputs are packets, liveness events and the time; outputs are
//! packets and actions. It has no socket and no clock.
//!
//! Follows pgpool-II's protocol, so that pgpool-II nodes can be members, but is stricter in one respect: a
//! leader counts a member only while that member cannot have left it, so two leaders never have a quorum at
//! once.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::cluster_command::ClusterCommand;
use super::consensus::Consensus;
use super::liveness::LivenessEvent;
use super::member::{Member, members};
use super::packet::{Packet, kind};
use super::payload::{Beacon, Info, Proposal, from_json, proof};
use super::peer::{Connectivity, Peer, seconds};
use super::quorum::QuorumRules;
use super::settings::Settings;
use crate::failover;
use base::log::Level;
use base::types::NodeId;
use state::config::Config;
use state::shm::{AddressHashes, MemberRow, MemberState, Membership, NodeStatus, WatchdogRow};

/// Size of each member's own range of command numbers. The ranges lie above pgpool-II's, which starts at 1.
const COMMAND_IDS_PER_MEMBER: u32 = 1 << 23;

/// Configuration of this member and the rules of the cluster.
#[derive(Clone, Debug)]
pub struct MemberConfig {
    /// Number of this member.
    pub own: usize,
    /// All members, including this one.
    pub members: Vec<Member>,
    /// `wd_priority`
    pub priority: i64,
    /// `wd_authkey`
    pub key: String,
    /// `delegate_ip`
    pub delegate_ip: String,
    /// Version, for the logs of other members.
    pub version: String,
    /// Operating system and host name, part of the member's name.
    pub host: String,
    /// Rules for quorum and consensus.
    pub rules: QuorumRules,
    /// Settings that all members should have in common.
    pub settings: Settings,
    /// `wd_remove_shutdown_nodes`
    pub remove_shutdown_members: bool,
    /// `wd_lost_node_removal_timeout`
    pub lost_removal_timeout: Option<Duration>,
    /// `wd_no_show_node_removal_timeout`
    pub no_show_removal_timeout: Option<Duration>,
}

impl MemberConfig {
    pub fn configured(config: &Config, host: &str) -> MemberConfig {
        MemberConfig {
            own: config.own_member,
            members: members(config),
            priority: config.wd_priority,
            key: config.wd_authkey.clone(),
            delegate_ip: config.delegate_ip.clone(),
            version: base::identity::version(),
            host: host.to_owned(),
            rules: QuorumRules::configured(config),
            settings: Settings::configured(config),
            remove_shutdown_members: config.wd_remove_shutdown_nodes,
            lost_removal_timeout: config.wd_lost_node_removal_timeout,
            no_show_removal_timeout: config.wd_no_show_node_removal_timeout,
        }
    }
}

/// Input of the state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// This member has connected to another one.
    Connected(usize),
    /// The last connection with this member is closed.
    Disconnected(usize),
    /// The host of this member refuses connections.
    Refused(usize),
    /// A packet was received from this member.
    Packet(usize, Packet),
    /// The life check reports a change.
    Liveness(LivenessEvent),
    /// This member proposes to change the status of a node.
    Proposal(Proposal),
    /// An operator's command to all members, already executed here.
    ClusterCommand(ClusterCommand),
    /// The configuration was reloaded.
    Reload(Box<MemberConfig>),
    /// The list of nodes here; must precede the statuses with its numbers.
    NodeList(AddressHashes),
    /// Current node statuses and primary here.
    NodeStatuses(Vec<NodeStatus>, Option<NodeId>),
    /// Nodes that an operator has detached; must precede their new status.
    DetachedNodes(Vec<NodeId>),
    /// The tasks of the leader (virtual IP, escalation command) have started or ended.
    Escalated(bool),
    /// Only advances the time; must be called several times a second.
    Time,
    /// The program shuts down.
    Leave,
}

/// Action for the watchdog process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send the packet to a member, over any connection.
    Send(usize, Packet),
    /// Close all connections with this member.
    CloseConnections(usize),
    /// Send the request to the supervisor.
    Request(failover::Request),
    /// Tell the supervisor the leader's decisions.
    NodeStates(failover::NodeStates),
    /// Execute an operator's command to all members.
    Execute(ClusterCommand),
    /// Write a log message; DETAIL may be empty.
    Log { level: Level, text: String, detail: String },
}

/// Request to all members, and those that have not answered yet.
#[derive(Debug, Default)]
pub(super) struct PendingRequest {
    pub(super) id: u32,
    pub(super) unanswered: BTreeSet<usize>,
}

/// State of this member.
#[derive(Debug)]
pub struct Watchdog {
    pub(super) setup: MemberConfig,
    pub(super) state: MemberState,
    pub(super) since: Duration,
    pub(super) peers: BTreeMap<usize, Peer>,
    pub(super) leader: Option<usize>,
    /// As leader: no member has objected. As standby: the leader has accepted this member.
    pub(super) is_confirmed: bool,
    pub(super) quorum: i32,
    pub(super) alive: usize,
    pub(super) escalated: bool,
    /// The process starts or ends in an upgrade of the leader. Its sessions need the virtual IP, so there is no election.
    pub resumes_leading: bool,
    /// End of the wait for the new program of the leader.
    pub(super) no_election_until: Duration,
    pub(super) pending_request: PendingRequest,
    pub(super) next_beacon: Duration,
    /// True if the life check reports that this member is isolated.
    pub(super) is_cut_off: bool,
    life_check_started: bool,
    pub(super) consensus: Consensus,
    last_id: u32,
    /// Time of the last change of leader or quorum.
    changed: Duration,
    /// Start time in unix seconds; `now` counts from there.
    pub(super) epoch: u64,
    pub(super) now: Duration,
    outputs: Vec<Output>,
}

impl Watchdog {
    /// Creates the state at startup, at `epoch` in unix seconds. All later times count from there.
    pub fn new(setup: MemberConfig, epoch: u64) -> Watchdog {
        let others = setup.members.iter().filter(|member| member.id != setup.own);
        let peers = others.map(|member| (member.id, Peer::new(member.clone(), Duration::ZERO))).collect();
        Watchdog {
            setup,
            state: MemberState::Loading,
            since: Duration::ZERO,
            peers,
            leader: None,
            is_confirmed: false,
            quorum: -2,
            alive: 0,
            escalated: false,
            resumes_leading: false,
            no_election_until: Duration::ZERO,
            pending_request: PendingRequest::default(),
            next_beacon: Duration::ZERO,
            is_cut_off: false,
            life_check_started: false,
            consensus: Consensus::default(),
            last_id: 0,
            changed: Duration::ZERO,
            epoch,
            now: Duration::ZERO,
            outputs: Vec::new(),
        }
    }

    /// Processes an input and returns the actions to take.
    pub fn step(&mut self, now: Duration, input: Input) -> Vec<Output> {
        self.now = self.now.max(now);
        let before = (self.leader, self.quorum);
        match input {
            Input::Connected(id) => self.on_connected(id),
            Input::Disconnected(id) => self.on_disconnected(id, Connectivity::Silent),
            Input::Refused(id) => self.on_disconnected(id, Connectivity::Refused),
            Input::Packet(id, packet) => self.handle_packet(id, packet),
            Input::Liveness(event) => self.on_liveness_event(event),
            Input::Proposal(proposal) => {
                self.log(Level::Log, proposal.received_message());
                self.propose(proposal);
            }
            Input::NodeStatuses(statuses, primary) => self.update_node_statuses(statuses, primary),
            Input::NodeList(nodes) => self.update_node_list(nodes),
            Input::DetachedNodes(nodes) => self.update_detached_nodes(nodes),
            Input::Escalated(escalated) => self.escalated = escalated,
            Input::ClusterCommand(what) => {
                self.broadcast(kind::COMMAND, &what.data());
            }
            Input::Reload(setup) => self.reload(*setup),
            Input::Time => {}
            Input::Leave => self.leave(),
        }
        if self.state != MemberState::Shutdown {
            self.on_tick();
        }
        if before != (self.leader, self.quorum) {
            self.changed = self.now;
        }
        std::mem::take(&mut self.outputs)
    }

    /// Applies a new configuration. Members with a changed address start as unknown.
    fn reload(&mut self, setup: MemberConfig) {
        let mut known = std::mem::take(&mut self.peers);
        for member in setup.members.iter().filter(|member| member.id != setup.own) {
            let same = known.remove(&member.id).filter(|peer| peer.member == *member);
            self.peers.insert(member.id, same.unwrap_or_else(|| Peer::new(member.clone(), self.now)));
        }
        known.into_keys().for_each(|gone| self.push_output(Output::CloseConnections(gone)));
        self.setup = setup;
    }

    /// Identifies the member that opened a connection, from its first packet.
    ///
    /// # Errors
    /// The reason why it is no member, for the log.
    pub fn recognise(&self, from: Option<IpAddr>, packet: &Packet) -> Result<usize, String> {
        if packet.kind != kind::ADD {
            return Err("its first packet is not ADD".to_owned());
        }
        let info: Info = from_json(&packet.data).ok_or("its node information is invalid")?;
        let address = from.map(|ip| ip.to_string()).unwrap_or_default();
        let is_its = |member: &Member| {
            let found = (info.pgpool_node_id, info.wd_port, info.pgpool_port);
            let wanted = (member.id as i64, i64::from(member.wd_port), i64::from(member.pgpool_port));
            found == wanted && (member.host == address || member.host == info.host_name)
        };
        let peer = self.peers.values().find(|peer| is_its(&peer.member)).ok_or_else(|| {
            let Info { host_name, wd_port, pgpool_port, pgpool_node_id, .. } = &info;
            format!(
                "member {pgpool_node_id} at {host_name}, wd_port {wd_port} and pgpool_port {pgpool_port}, is not in \
                 the configuration"
            )
        })?;
        if info.is_signed_with(&self.setup.key) {
            Ok(peer.member.id)
        } else {
            Err(format!("member {} has another wd_authkey", peer.member.id))
        }
    }

    /// Rows for shared memory: the cluster, and each member.
    pub fn rows(&self) -> (WatchdogRow, Vec<(usize, MemberRow)>) {
        let moment = |time: Duration| self.epoch + time.as_secs();
        let number = |value: usize| u32::try_from(value).unwrap_or(u32::MAX);
        let remote = self.remote();
        let whole = WatchdogRow {
            is_running: true,
            started_at: self.epoch,
            own: number(self.setup.own),
            leader_plus_1: self.leader.map_or(0, |leader| number(leader + 1)),
            quorum: self.quorum,
            remote_members: number(remote),
            needed: number(QuorumRules::needed(remote)),
            alive: number(self.peers.values().filter(|peer| peer.is_active()).count()),
            escalated: self.escalated,
            life_check_started: self.life_check_started,
            knows_nodes: self.knows_nodes(),
            changed_at: moment(self.changed),
        };
        let row = |member: &Member| {
            let peer = self.peers.get(&member.id);
            let info = peer.map_or_else(|| self.info(), |peer| peer.info.clone());
            let (state, since) = peer.map_or((self.state, self.since), |peer| (peer.state, peer.since));
            MemberRow {
                is_used: true,
                state,
                since: moment(since),
                membership: peer.map_or(Membership::Member, |peer| peer.membership),
                node_name: info.node_name.as_str().into(),
                host: member.host.as_str().into(),
                wd_port: u32::from(member.wd_port),
                channel_port: 0,
                pgpool_port: u32::from(member.pgpool_port),
                priority: i32::try_from(info.wd_priority).unwrap_or(i32::MAX),
                delegate_ip: info.vip.as_str().into(),
                life_check_started: info.lifecheck_started,
            }
        };
        (whole, self.setup.members.iter().map(|member| (member.id, row(member))).collect())
    }

    /// Description of this member for the others.
    pub(super) fn info(&self) -> Info {
        let own = self.setup.members.iter().find(|member| member.id == self.setup.own);
        let (host, wd_port, pgpool_port) =
            own.map_or(("", 0, 0), |own| (own.host.as_str(), own.wd_port, own.pgpool_port));
        let beacon = self.beacon();
        let wd_port = i64::from(wd_port);
        Info {
            version: self.setup.version.clone(),
            major: "1".to_owned(),
            minor: "2".to_owned(),
            auth_key: proof(&self.setup.key, beacon.state, wd_port),
            beacon,
            wd_port,
            pgpool_port: i64::from(pgpool_port),
            wd_priority: self.setup.priority,
            pgpool_node_id: i64::try_from(self.setup.own).unwrap_or(0),
            node_name: format!("{host}:{pgpool_port} {}", self.setup.host),
            host_name: host.to_owned(),
            vip: self.setup.delegate_ip.clone(),
            lifecheck_started: self.life_check_started,
            started_at: Some(self.epoch),
        }
    }

    /// Current state for a beacon.
    pub(super) fn beacon(&self) -> Beacon {
        Beacon {
            state: self.state as i64,
            seconds_since_startup: seconds(self.now),
            seconds_since_current_state: seconds(self.now.saturating_sub(self.since)),
            quorum_status: i64::from(self.quorum),
            alive_node_count: i64::try_from(self.alive).unwrap_or(0),
            escalated: self.escalated,
        }
    }

    fn on_liveness_event(&mut self, sign: LivenessEvent) {
        match sign {
            LivenessEvent::Alive(id) => {
                if let Some(peer) = self.peers.get_mut(&id) {
                    let was_dead = std::mem::take(&mut peer.is_dead);
                    if was_dead {
                        self.send(id, kind::ASK_INFO, Vec::new());
                    }
                }
            }
            LivenessEvent::Dead(id, why) if self.peers.contains_key(&id) => {
                let Some(peer) = self.peers.get_mut(&id) else { return };
                peer.is_dead = true;
                // A member that was shut down sends no heartbeats, either; wd_remove_shutdown_nodes applies to it.
                if peer.state != MemberState::Shutdown {
                    self.mark_member_lost(id, MemberState::Lost, &why);
                }
            }
            LivenessEvent::Dead(id, _) => {
                self.log(Level::Warning, format!("watchdog: there is no other member {id}"))
            }
            LivenessEvent::Isolated(why) => {
                self.is_cut_off = true;
                self.log(Level::Warning, format!("watchdog: this member is cut off: {why}"));
                self.enter(MemberState::Isolated);
            }
            LivenessEvent::Connected => self.is_cut_off = false,
            LivenessEvent::Started => {
                self.life_check_started = true;
                self.log(Level::Log, "watchdog: lifecheck started");
            }
        }
    }

    /// Sends a command with a new number, and returns the number.
    pub(super) fn send(&mut self, to: usize, kind: u8, data: Vec<u8>) -> u32 {
        let id = self.next_id();
        self.reply(to, kind, id, data);
        id
    }

    /// Returns a number that no other member uses, so that unsolicited packets are not mistaken for answers.
    fn next_id(&mut self) -> u32 {
        self.last_id = (self.last_id + 1) % COMMAND_IDS_PER_MEMBER;
        let own = u32::try_from(self.setup.own).unwrap_or(0);
        (own + 1) * COMMAND_IDS_PER_MEMBER + self.last_id
    }

    pub(super) fn reply(&mut self, to: usize, kind: u8, id: u32, data: Vec<u8>) {
        if self.peers.get(&to).is_some_and(|peer| peer.connectivity == Connectivity::Linked) {
            self.outputs.push(Output::Send(to, Packet { kind, id, data }));
        }
    }

    /// Sends the same packet to all connected members, and returns them.
    pub(super) fn broadcast(&mut self, kind: u8, data: &[u8]) -> PendingRequest {
        let id = self.next_id();
        let linked = self.peers.iter().filter(|(_, peer)| peer.connectivity == Connectivity::Linked);
        let silent: BTreeSet<usize> = linked.map(|(id, _)| *id).collect();
        silent.iter().for_each(|to| self.reply(*to, kind, id, data.to_vec()));
        PendingRequest { id, unanswered: silent }
    }

    pub(super) fn push_output(&mut self, output: Output) {
        self.outputs.push(output);
    }

    pub(super) fn log(&mut self, level: Level, text: impl Into<String>) {
        self.log_with(level, text, "");
    }

    pub(super) fn log_with(&mut self, level: Level, text: impl Into<String>, detail: impl Into<String>) {
        self.push_output(Output::Log { level, text: text.into(), detail: detail.into() });
    }

    /// Name of a member for the log, with the format of pgpool-II.
    pub fn name_of(&self, id: usize) -> String {
        match self.peers.get(&id) {
            Some(peer) if peer.info.node_name.is_empty() => {
                format!("{}:{} Not_Set", peer.member.host, peer.member.pgpool_port)
            }
            Some(peer) => peer.info.node_name.clone(),
            None => self.info().node_name,
        }
    }
}
