//! Translates the node numbers in a message of the other program to those of this one.
//!
//! The two programs reload at different times, and the old one may reject a file that the new one accepts. So a number may mean
//! different servers to them, and each message comes with the addresses of its sender's nodes.
//!
//! | Sender | Receiver | Message | Result |
//! |---|---|---|---|
//! | old: 0: a, 1: b | new: 0: b | node 0 has failed | ignored |
//! | new: 0: b, 1: a | old: 0: a, 1: b | node 0 is the primary | node 1 is the primary |
//! | new: 0: c, 1: b | old: 0: a, 1: b | node 0 is the primary | a is detached, and writes wait |
//! | old: 0: a, 1: b | new: 0: c, 1: b | node 0 is the primary | unchanged: as in a reload, c is the new address of a |

use super::link::UpgradeMessage;
use admin::ipc::idle_filter::IdleFilter;
use admin::ipc::message::Request;
use admin::operator::Setting;
use base::types::NodeId;
use cluster::failover::NodeStates;
use state::shm::{NodeAddresses, NodeStatus, QueryHold, Renumbering, WriteLease};

/// The nodes of both programs.
pub(super) struct Numbering<'a> {
    pub(super) sender: &'a NodeAddresses,
    pub(super) own: &'a NodeAddresses,
}

impl Numbering<'_> {
    /// Translates a message of the new program; `None` if it concerns only a server that this program lacks.
    pub(super) fn translate_from_new(&self, message: UpgradeMessage) -> Option<UpgradeMessage> {
        Some(match message {
            UpgradeMessage::Nodes(told, hold) => {
                let mut states = translate_states(&told, |id| self.same_server(id));
                // Nobody would tell this program when these servers fail or fall behind.
                let unlisted = self.own.keys().filter(|id| states.nodes.iter().all(|it| it.0 != **id));
                let detach = |id: &NodeId| (*id, NodeStatus::Down, "unknown to the new program".into());
                states.nodes.extend(unlisted.map(detach).collect::<Vec<_>>());
                if told.primary.is_some() && states.primary.is_none() && states.hold == QueryHold::Nothing {
                    states.hold = QueryHold::Writes;
                }
                UpgradeMessage::Nodes(states, hold)
            }
            UpgradeMessage::Lease(lease) => {
                UpgradeMessage::Lease(translate_lease(lease, |id| self.same_server(id)))
            }
            UpgradeMessage::SessionCommand(mut request) => {
                match &mut request {
                    Request::Adopt((Setting::Weight(name) | Setting::Detached(name), _)) => {
                        // With discovery, the name is an address already.
                        if let Ok(id) = name.parse() {
                            *name = self.same_server(id)?.to_string();
                        }
                    }
                    Request::CloseIdle(IdleFilter { node: Some(id), .. }) => *id = self.same_server(*id)?,
                    _ => {}
                }
                UpgradeMessage::SessionCommand(request)
            }
            message => message,
        })
    }

    /// Translates a message of the old program; `None` if it concerns only a server that this program lacks.
    pub(super) fn translate_from_old(&self, message: UpgradeMessage) -> Option<UpgradeMessage> {
        // What is handed over stays with a node that has a new address. A failure at its former address proves nothing.
        let renumbering = Renumbering::between(self.sender, self.own);
        let same_node = |id| renumbering.as_ref().map_or(Some(id), |it| it.new_id(id));
        Some(match message {
            UpgradeMessage::Nodes(told, hold) => {
                UpgradeMessage::Nodes(translate_states(&told, same_node), hold)
            }
            UpgradeMessage::Membership { lease, was_leader } => {
                UpgradeMessage::Membership { lease: translate_lease(lease, same_node), was_leader }
            }
            UpgradeMessage::NodeFailed { node, reason, cause, by } => {
                UpgradeMessage::NodeFailed { node: self.same_server(node)?, reason, cause, by }
            }
            message => message,
        })
    }

    fn same_server(&self, id: NodeId) -> Option<NodeId> {
        let address = self.sender.get(&id)?;
        // Two nodes may have the same address, so the unchanged number comes first.
        std::iter::once(&id).chain(self.own.keys()).copied().find(|own| self.own.get(own) == Some(address))
    }
}

fn translate_states(told: &NodeStates, own_id: impl Fn(NodeId) -> Option<NodeId>) -> NodeStates {
    let nodes = told.nodes.iter().filter_map(|(id, status, why)| Some((own_id(*id)?, *status, why.clone())));
    NodeStates { nodes: nodes.collect(), primary: told.primary.and_then(&own_id), hold: told.hold }
}

/// A lease for an unknown server ends the one that this program has.
fn translate_lease(lease: WriteLease, own_id: impl Fn(NodeId) -> Option<NodeId>) -> WriteLease {
    if lease.node == WriteLease::ANY_NODE {
        return lease;
    }
    own_id(lease.node).map(|node| WriteLease { node, ..lease }).unwrap_or_default()
}
