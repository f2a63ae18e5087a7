//! Scenario of a run, drawn from its seed: the servers, the configuration and the faults.

use base::sys::host;
use base::types::NodeId;

use super::super::rng::Rng;
use super::super::schedule::{MILLISECOND, Micros, SECOND};
use super::postgres::RECORD_BYTES;

/// The host of pgbalancer. The servers have the numbers before it.
pub(super) const BALANCER: NodeId = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// The server or pgbalancer is killed, and starts again when the fault ends.
    Crash,
    /// The server is shut down cleanly, and its host is silent until shortly before its start.
    Reboot,
    /// All hosts crash, and return in any order. This one may stay off.
    Blackout,
    /// The host drops all packets.
    Silence,
    /// The processes of the server are stopped.
    Hang,
    /// Packets between the host and this one are dropped: in both directions, or in one.
    Cut(NodeId),
    CutTo(NodeId),
    CutFrom(NodeId),
    /// The server reaches only pgbalancer.
    CutFromServers,
    SlowReplay,
    /// A session blocks the replay, until it ends or is ended.
    LongReport,
    /// New replication connections to the server hang. The existing ones work.
    SlowLogins,
    /// The server refuses new logins of pgbalancer's checks and tasks.
    TooManyConnections,
    /// Changes take effect, but pgbalancer gets no answer to them.
    LostAnswers,
    AccidentalPromotion,
    /// An operator detaches the node, and attaches it when the fault ends.
    Detach,
    /// An operator copies the primary to the server, if that has diverged.
    Rebuild,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    pub(super) host: NodeId,
    /// `None`: the fault is permanent.
    pub(super) duration: Option<Micros>,
}

impl Fault {
    /// Draws a fault of this server, or of pgbalancer.
    pub(super) fn draw(dice: &mut Rng, nodes: usize, server: NodeId) -> Fault {
        use FaultKind::*;
        let other = if dice.chance(50) { BALANCER } else { dice.below(nodes as u64) as NodeId };
        let network = [
            Silence,
            Silence,
            Silence,
            Cut(other),
            Cut(BALANCER),
            CutTo(other),
            CutFrom(other),
            CutFromServers,
        ];
        let others = [
            Crash,
            Crash,
            Crash,
            Hang,
            SlowReplay,
            LongReport,
            SlowLogins,
            LostAnswers,
            AccidentalPromotion,
            Detach,
            TooManyConnections,
            Rebuild,
        ];
        let (kind, host) = match dice.below(100) {
            0..12 => (Crash, BALANCER),
            12..16 => (Silence, BALANCER),
            16..24 => (Reboot, server),
            24..27 => (Blackout, server),
            27..63 => (*dice.pick(&network), server),
            _ => (*dice.pick(&others), server),
        };
        let longest = *dice.pick(&[2000, 10_000, 30_000]);
        let is_permanent = host != BALANCER && matches!(kind, Crash | Silence | Blackout) && dice.chance(15);
        Fault { kind, host, duration: (!is_permanent).then(|| dice.between(100, longest) * MILLISECOND) }
    }

    /// True if no message gets from one host to the other.
    pub(super) fn blocks(&self, from: NodeId, to: NodeId) -> bool {
        let (sends, receives) = (from == self.host, to == self.host);
        match self.kind {
            FaultKind::Silence | FaultKind::Hang => sends || receives,
            FaultKind::Cut(other) => sends && to == other || receives && from == other,
            FaultKind::CutTo(other) => sends && to == other,
            FaultKind::CutFrom(other) => receives && from == other,
            FaultKind::CutFromServers => (sends || receives) && from != BALANCER && to != BALANCER,
            _ => false,
        }
    }
}

/// `ANY size` or `FIRST size` of the first `listed` nodes.
#[derive(Debug)]
pub(super) struct Quorum {
    pub(super) is_any: bool,
    pub(super) size: usize,
    pub(super) listed: usize,
}

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) nodes: usize,
    /// The only fault is the permanent loss of the primary.
    pub(super) is_plain: bool,
    pub(super) quorum: Option<Quorum>,
    pub(super) standby_names: String,
    /// The standby that streams from node 1.
    pub(super) cascading: Option<NodeId>,
    pub(super) reads_histories: bool,
    /// Each start of a server runs `pgbalancer rejoin`.
    pub(super) has_drop_in: bool,
    pub(super) is_only_instance: bool,
    pub(super) promotion_time: Micros,
    /// Time that `restore_command` takes before each attempt to connect.
    pub(super) restore_time: Micros,
    /// `backend_priority` of each node.
    pub(super) priorities: Vec<u32>,
    /// Time after which the health check reports a node.
    pub(super) detection_time: Micros,
    pub(super) max_loss_bytes: u64,
    pub(super) max_loss_seconds: u64,
    /// Percentages per tick: WAL reaches a standby, a client writes, a job writes without pgbalancer.
    pub(super) stream_chance: u64,
    pub(super) write_chance: u64,
    pub(super) direct_chance: u64,
    /// Percentage of the changes that a fault of their server accompanies.
    pub(super) ambush_chance: u64,
}

impl Scenario {
    pub(super) fn draw(dice: &mut Rng) -> Scenario {
        let (nodes, is_plain) = (*dice.pick(&[2, 3, 3, 3, 4, 5]), dice.chance(8));
        let listed = if dice.chance(80) { nodes } else { dice.between(2, nodes as u64) as usize };
        let size = if listed > 2 && dice.chance(30) { 2 } else { 1 };
        let quorum = dice.chance(60).then(|| Quorum { is_any: dice.chance(65), size, listed });
        let names = (0..listed).map(|id| format!("node{id}")).collect::<Vec<_>>().join(", ");
        let setting = |it: &Quorum| format!("{} {size} ({names})", if it.is_any { "ANY" } else { "FIRST" });
        Scenario {
            nodes,
            is_plain,
            standby_names: quorum.as_ref().map(setting).unwrap_or_default(),
            quorum,
            cascading: (nodes > 3 && dice.chance(25)).then_some(nodes - 1),
            reads_histories: dice.chance(80),
            has_drop_in: dice.chance(60),
            is_only_instance: dice.chance(40),
            promotion_time: *dice.pick(&[50, 50, 300, 2000, 8000]) * MILLISECOND,
            restore_time: *dice.pick(&[0, 0, 300, 2100]) * MILLISECOND,
            priorities: (0..nodes).map(|id| *dice.pick(&[1, 1, 1, 1, 2, u32::from(id < 2)])).collect(),
            detection_time: dice.between(1, 5) * SECOND,
            max_loss_bytes: *dice.pick(&[10, 50, 10_000]) * RECORD_BYTES,
            max_loss_seconds: *dice.pick(&[2, 5, 60]),
            stream_chance: if is_plain { 100 } else { *dice.pick(&[100, 50, 15]) },
            write_chance: *dice.pick(&[1, 20, 80]),
            direct_chance: *dice.pick(&[0, 0, 20]),
            ambush_chance: if is_plain { 0 } else { *dice.pick(&[0, 5, 15]) },
        }
    }

    pub(super) fn configuration(&self) -> String {
        let identity = if self.is_only_instance { host::identity() } else { String::new() };
        let node = |(id, priority)| {
            format!(
                "backend_hostname{id} = 'db{id}'\nbackend_port{id} = 5432\nbackend_application_name{id} = 'node{id}'\n\
                 backend_priority{id} = {priority}\n"
            )
        };
        format!(
            "{}only_instance = '{identity}'\nfailover_by_sql = on\nsr_check_user = 'postgres'\nfailover_max_loss_bytes = {}\nfailover_max_loss_time = {}\n",
            self.priorities.iter().enumerate().map(node).collect::<String>(),
            self.max_loss_bytes,
            self.max_loss_seconds
        )
    }
}
