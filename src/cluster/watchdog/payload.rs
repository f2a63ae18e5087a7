//! Data of packets in pgpool-II's JSON: node information, failover proposals and decisions, node statuses.

use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Deserializer, Serialize};
use sha2::Sha256;
use subtle::ConstantTimeEq;

use crate::failover;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::{AddressHashes, Cause, NodeStatus, Renumbering};

/// Description of a member, as it sends it to the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Info {
    /// Only for the log.
    #[serde(rename = "PGPOOL_VERSION", default)]
    pub version: String,
    /// "1" since pgpool-II 4.2.
    #[serde(rename = "DATA_VERSION_MAJOR", default)]
    pub major: String,
    /// "2".
    #[serde(rename = "DATA_VERSION_MINOR", default)]
    pub minor: String,
    #[serde(flatten)]
    pub beacon: Beacon,
    /// Port of its watchdog.
    pub wd_port: i64,
    /// Port for clients.
    pub pgpool_port: i64,
    pub wd_priority: i64,
    pub pgpool_node_id: i64,
    pub node_name: String,
    /// Its host by its own configuration.
    pub host_name: String,
    /// `delegate_ip`
    #[serde(rename = "VIP", default)]
    pub vip: String,
    /// pgpool-II 4.8 makes members exit that do not send this; older versions do not know it.
    #[serde(default, deserialize_with = "flag")]
    pub lifecheck_started: bool,
    /// Start time in unix seconds by its own clock. Unlike an age, it is the same for every reader. Not sent
    /// by pgpool-II.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<u64>,
    /// HMAC that proves knowledge of `wd_authkey`.
    #[serde(rename = "authkey", default, skip_serializing_if = "Option::is_none")]
    pub auth_key: Option<String>,
}

/// State of a member; a leader sends it periodically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Beacon {
    /// Number of a `MemberState`.
    pub state: i64,
    pub seconds_since_startup: i64,
    pub seconds_since_current_state: i64,
    /// See `WatchdogRow::quorum`.
    pub quorum_status: i64,
    /// Number of its standbys.
    pub alive_node_count: i64,
    /// True if it holds the virtual IP and has run `wd_escalation_command`.
    #[serde(deserialize_with = "flag")]
    pub escalated: bool,
}

/// Reads a flag: pgpool-II sends true, false, 0 and 1.
fn flag<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Either {
        Flag(bool),
        Number(i64),
    }
    Ok(match Either::deserialize(from)? {
        Either::Flag(flag) => flag,
        Either::Number(number) => number != 0,
    })
}

/// HMAC with which a member proves that it knows `wd_authkey`; `None` without a key.
pub fn proof(key: &str, state: i64, wd_port: i64) -> Option<String> {
    if key.is_empty() {
        return None;
    }
    let mac = Hmac::<Sha256>::new_from_slice(key.as_bytes()).ok()?;
    let sum = mac.chain_update(format!("state={state} wd_port={wd_port}")).finalize().into_bytes();
    Some(sum.iter().map(|byte| format!("{byte:02x}")).collect())
}

impl Info {
    /// True if the member has proved that it knows the key, or if there is none.
    pub(crate) fn is_signed_with(&self, key: &str) -> bool {
        proof(key, self.beacon.state, self.wd_port).is_none_or(|wanted| {
            let given = self.auth_key.as_deref().unwrap_or_default();
            bool::from(wanted.as_bytes().ct_eq(given.as_bytes()))
        })
    }
}

/// Request to the leader to detach, attach or promote a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct FailoverCommand {
    /// Name of pgpool-II's function.
    pub function: String,
    /// `SWITCHOVER`, `CONFIRMED`, `PROMOTE` and `REPLACED`.
    pub flags: i64,
    /// Length of the list.
    pub node_count: i64,
    /// Nodes; pgpool-II reads only the first.
    pub node_id_list: Vec<i64>,
    /// The sender's list of nodes. It is not sent to pgpool-II.
    #[serde(default, skip_serializing_if = "AddressHashes::is_empty")]
    pub address_hashes: AddressHashes,
}

impl FailoverCommand {
    /// Translates the node numbers to those of this list; `None` if it lacks one of the servers.
    pub(crate) fn renumbered(mut self, nodes: &AddressHashes) -> Option<FailoverCommand> {
        if let Some(renumbering) = Renumbering::between(&self.address_hashes, nodes) {
            for node in &mut self.node_id_list {
                *node = i64::try_from(renumbering.new_id(usize::try_from(*node).ok()?)?).ok()?;
            }
        }
        Some(self)
    }
}

/// Detaches the primary, and the node takes its place.
const SWITCHOVER: i64 = 1;
/// Requested by an operator: needs no votes.
const CONFIRMED: i64 = 4;
/// Promotes the node.
const PROMOTE: i64 = 16;
/// Detaches the primary only if another node takes its place. pgpool-II does not have this flag.
const REPLACED: i64 = 256;

/// Proposal to change the status of a node. The leader decides on it, if necessary by votes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    pub request: failover::Request,
    /// Requested by an operator: needs no votes.
    pub confirmed: bool,
    /// Process that made the request, for the log.
    pub by: ProcessId,
}

impl Proposal {
    /// Node concerned.
    pub fn node(&self) -> Option<NodeId> {
        use failover::Request::{
            AcceptLoss, Attach, Detach, Failed, FailureConfirmed, ForceDetach, NodeResponding, Primary,
            PrimaryReturned, Promote, PromoteBySql, Quarantine, Report,
        };
        match &self.request {
            Failed { node, .. } | NodeResponding { node, .. } | Detach { node, .. } | Attach { node } => {
                Some(*node)
            }
            Promote { node, .. } | Quarantine { node, .. } | FailureConfirmed { node, .. } => Some(*node),
            PrimaryReturned { node, .. } | ForceDetach { node } | AcceptLoss { node } => Some(*node),
            PromoteBySql(request) => Some(request.node),
            Primary { node } => *node,
            Report(_) => None,
        }
    }

    /// Encodes the proposal for the leader; `None` if the members do not decide on such a request.
    pub(crate) fn to_command(&self) -> Option<FailoverCommand> {
        use failover::Request::{Attach, Detach, Failed, ForceDetach, Promote};
        let (function, flags) = match &self.request {
            Failed { .. } | ForceDetach { .. } => ("DEGENERATE_BACKEND_REQUEST", 0),
            Detach { .. } => ("DEGENERATE_BACKEND_REQUEST", REPLACED),
            Attach { .. } => ("FAILBACK_REQUEST", 0),
            Promote { switchover, .. } => {
                ("PROMOTE_BACKEND_REQUEST", if *switchover { SWITCHOVER | PROMOTE } else { 0 })
            }
            _ => return None,
        };
        Some(FailoverCommand {
            function: function.to_owned(),
            flags: flags | if self.confirmed { CONFIRMED } else { 0 },
            node_count: 1,
            node_id_list: vec![i64::try_from(self.node()?).ok()?],
            address_hashes: AddressHashes::new(),
        })
    }

    /// Decodes a proposal; `member` is the sender's name for the log. Its process ID is unknown.
    pub fn from(function: &FailoverCommand, member: &str) -> Option<Proposal> {
        let &[node] = function.node_id_list.as_slice() else { return None };
        let node = usize::try_from(node).ok()?;
        let has = |flag| function.flags & flag != 0;
        let confirmed = has(CONFIRMED);
        let request = match function.function.as_str() {
            "DEGENERATE_BACKEND_REQUEST" if confirmed && has(REPLACED) => {
                failover::Request::Detach { node, gracefully: false }
            }
            "DEGENERATE_BACKEND_REQUEST" if confirmed => failover::Request::ForceDetach { node },
            "DEGENERATE_BACKEND_REQUEST" => failover::Request::Failed {
                node,
                reason: format!("reported by {member}"),
                cause: Cause::HealthCheck,
            },
            "FAILBACK_REQUEST" => failover::Request::Attach { node },
            "PROMOTE_BACKEND_REQUEST" => failover::Request::Promote {
                node,
                switchover: has(PROMOTE),
                gracefully: false,
                accepts_slot_loss: false,
            },
            _ => return None,
        };
        Some(Proposal { request, confirmed, by: 0 })
    }
}

/// Decision of the leader on a proposal, with pgpool-II's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Accepted; this member is the leader and executes it now.
    Proceed = 3,
    /// There is no quorum.
    NoQuorum = 4,
    /// Accepted; the leader executes it.
    WillBeDone = 5,
    /// Rejected, or unknown to the leader.
    Refused = 8,
    /// More votes are needed.
    BuildingConsensus = 9,
    /// More votes are needed, and this member had already voted.
    ConsensusMayFail = 10,
}

impl Decision {
    const ALL: [Decision; 6] = [
        Decision::Proceed,
        Decision::NoQuorum,
        Decision::WillBeDone,
        Decision::Refused,
        Decision::BuildingConsensus,
        Decision::ConsensusMayFail,
    ];
}

#[derive(Serialize, Deserialize)]
struct Outcome {
    #[serde(rename = "FAILOVER_COMMAND_RESULT")]
    result: i64,
    #[serde(rename = "FAILOVER_COMMAND_ID")]
    id: i64,
}

/// Encodes a decision.
pub(crate) fn encode_decision(verdict: Decision, id: u32) -> Vec<u8> {
    let mut data = to_json(&Outcome { result: verdict as i64, id: i64::from(id) });
    data.push(0);
    data
}

/// Decodes a decision; unknown numbers count as a rejection.
pub(crate) fn decode_decision(data: &[u8]) -> Decision {
    let result = from_json::<Outcome>(data).map(|outcome| outcome.result);
    let known = Decision::ALL.into_iter().find(|verdict| Some(*verdict as i64) == result);
    known.unwrap_or(Decision::Refused)
}

/// Statuses of the nodes, as the leader sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct NodeStatusList {
    /// Status by node number.
    pub backend_node_status_list: Vec<i64>,
    /// −1 if there is none.
    pub primary_node_id: i64,
    /// Name of the leader.
    pub node_name: String,
    /// Nodes that an operator has detached; pgpool-II neither sends nor reads this.
    #[serde(default)]
    pub detached_node_list: Vec<NodeId>,
    /// The list of nodes to which the numbers refer. It is not sent to pgpool-II.
    #[serde(default, skip_serializing_if = "AddressHashes::is_empty")]
    pub address_hashes: AddressHashes,
}

impl NodeStatusList {
    /// Encodes the node statuses of this member. Quarantine is local, so such a node is sent as waiting.
    pub(crate) fn of(statuses: &[NodeStatus], primary: Option<NodeId>, name: &str) -> NodeStatusList {
        let status = |status: &NodeStatus| match status {
            NodeStatus::Quarantine => NodeStatus::Waiting as i64,
            status => *status as i64,
        };
        NodeStatusList {
            backend_node_status_list: statuses.iter().map(status).collect(),
            primary_node_id: primary.and_then(|node| i64::try_from(node).ok()).unwrap_or(-1),
            node_name: name.to_owned(),
            detached_node_list: Vec::new(),
            address_hashes: AddressHashes::new(),
        }
    }

    /// Translates the node numbers to those of this list. A server that the leader lacks is reported as unused, which
    /// leaves its status here as it is.
    pub(crate) fn renumber(&mut self, nodes: &AddressHashes) {
        if let Some(renumbering) = Renumbering::between(&self.address_hashes, nodes) {
            let status = |id| renumbering.old_id(id).and_then(|old| self.backend_node_status_list.get(old));
            let count = nodes.keys().last().map_or(0, |last| last + 1);
            self.backend_node_status_list =
                (0..count).map(|id| status(id).copied().unwrap_or(NodeStatus::Unused as i64)).collect();
            let primary = self.primary().and_then(|node| renumbering.new_id(node));
            self.primary_node_id = primary.and_then(|node| i64::try_from(node).ok()).unwrap_or(-1);
            self.detached_node_list =
                self.detached_node_list.iter().filter_map(|node| renumbering.new_id(*node)).collect();
        }
        self.address_hashes.clone_from(nodes);
    }

    /// Returns the nodes that must change here. A node that is up on the leader may be in quarantine here,
    /// and waiting or up depends on each member's own connections.
    pub(crate) fn changes(&self, own: &[NodeStatus]) -> Vec<(NodeId, NodeStatus)> {
        let pairs = self.backend_node_status_list.iter().zip(own).enumerate();
        pairs
            .filter_map(|(node, (theirs, own))| match (theirs, own) {
                (1 | 2, NodeStatus::Down) => Some((node, NodeStatus::Waiting)),
                (3, own) if *own != NodeStatus::Down => Some((node, NodeStatus::Down)),
                _ => None,
            })
            .collect()
    }

    pub(crate) fn primary(&self) -> Option<NodeId> {
        usize::try_from(self.primary_node_id).ok()
    }
}

/// Encodes a value as JSON; must only be used for types that always serialize.
pub fn to_json<T: Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

/// Decodes data of another member; some members end it with NUL.
pub(crate) fn from_json<'a, T: Deserialize<'a>>(data: &'a [u8]) -> Option<T> {
    let text = data.split(|byte| *byte == 0).next().unwrap_or_default();
    serde_json::from_slice(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sent by pgpool-II 4.3.5.
    const REAL: &str = r#"{"PGPOOL_VERSION":"4.3.5","DATA_VERSION_MAJOR":"1","DATA_VERSION_MINOR":"2","State":1,
        "WdPort":9000,"PgpoolPort":9999,"WdPriority":1,"PgpoolNodeId":0,"NodeName":"localhost:9999 Linux h",
        "HostName":"localhost","VIP":"","SecondsSinceStartup":0,"SecondsSinceCurrentState":0,"QuorumStatus":0,
        "AliveNodeCount":0,"Escalated":0}"#;

    #[test]
    fn node_info_is_signed_with_the_key() {
        let mut info: Info = from_json(REAL.as_bytes()).unwrap();
        assert!(
            info.is_signed_with("")
                && !info.is_signed_with("secret")
                && !info.beacon.escalated
                && !info.lifecheck_started
        );
        info.auth_key = proof("secret", 1, 9000);
        assert_eq!(info.auth_key.as_ref().map(String::len), Some(64));
        assert!(info.is_signed_with("secret") && !info.is_signed_with("other"));
        let text = String::from_utf8(to_json(&info)).unwrap();
        assert!(
            text.contains(r#""LifecheckStarted":false"#) && text.contains(r#""Escalated":false"#),
            "{text}"
        );
        assert_eq!(from_json::<Info>(text.as_bytes()), Some(info));
    }

    #[test]
    fn proposals_and_decisions_round_trip() {
        use failover::Request::{Attach, Detach, Failed, ForceDetach, Promote};
        let failed = Failed { node: 1, reason: "reported by b".into(), cause: Cause::HealthCheck };
        for (request, confirmed) in [
            (failed, false),
            (Detach { node: 2, gracefully: false }, true),
            (ForceDetach { node: 2 }, true),
            (Attach { node: 0 }, true),
            (Promote { node: 1, switchover: true, gracefully: false, accepts_slot_loss: false }, true),
            (Promote { node: 1, switchover: false, gracefully: false, accepts_slot_loss: false }, true),
        ] {
            let wish = Proposal { request, confirmed, by: 0 };
            let sent = to_json(&wish.to_command().unwrap());
            assert_eq!(Proposal::from(&from_json(&sent).unwrap(), "b"), Some(wish));
        }
        assert_eq!(
            decode_decision(&encode_decision(Decision::BuildingConsensus, 7)),
            Decision::BuildingConsensus
        );
        assert_eq!(decode_decision(b"{\"FAILOVER_COMMAND_RESULT\":77}"), Decision::Refused);
    }

    #[test]
    fn standby_applies_node_statuses_of_the_leader() {
        use NodeStatus::{Down, Quarantine, Up, Waiting};
        let servers = NodeStatusList::of(&[Up, Down, Quarantine, Up], Some(0), "a");
        assert_eq!(servers.backend_node_status_list, [2, 3, 1, 2]);
        assert_eq!(servers.changes(&[Waiting, Up, Down, Quarantine]), [(1, Down), (2, Waiting)]);
        assert_eq!(NodeStatusList::of(&[], None, "a").primary(), None);
        let theirs = br#"{"BackendNodeStatusList":[2,3],"PrimaryNodeId":0,"NodeName":"a"}"#;
        assert_eq!(from_json(theirs), Some(NodeStatusList::of(&[Up, Down], Some(0), "a")), "of pgpool-II");
    }
}
