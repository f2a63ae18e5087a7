//! Sessions of the other members, for the reports of the REST process.

use std::cell::RefCell;
use std::rc::Rc;

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::link::{Call, call_once};
use admin::ipc::child_context::ChildContext;
use admin::{AccessLevel, Context, MemberSessions, SessionSnapshot};
use base::sys::clock;
use base::tls::SharedKey;
use base::types::NodeId;
use state::config::Config;
use state::shm::{AddressHashes, Renumbering};

/// The sessions of a member, and the shared names of its nodes.
#[derive(Serialize, Deserialize)]
pub struct SessionList {
    nodes: Vec<(NodeId, String)>,
    address_hashes: AddressHashes,
    sessions: Vec<SessionSnapshot>,
}

impl SessionList {
    pub(super) fn of(ChildContext { segment, config, .. }: &ChildContext) -> SessionList {
        let context = Context {
            segment,
            config,
            access: AccessLevel::Operator,
            session: None,
            now: clock::unix_seconds(),
        };
        SessionList {
            nodes: config.shared_node_names(),
            address_hashes: config.address_hashes(),
            sessions: admin::session_snapshots(&context).collect(),
        }
    }

    /// Returns the sessions with the node numbers of this member.
    pub fn renumber(mut self, config: &Config) -> Vec<SessionSnapshot> {
        let renumbering = Renumbering::between(&self.address_hashes, &config.address_hashes());
        let own = config.shared_node_names();
        let theirs = |name| self.nodes.iter().find(|(_, known)| known == name).map(|(id, _)| *id);
        let pairs: Vec<_> = own.iter().filter_map(|(id, name)| Some((theirs(name)?, *id))).collect();
        let ours = |node| match &renumbering {
            Some(renumbering) => renumbering.new_id(node),
            None => pairs.iter().find(|(theirs, _)| *theirs == node).map(|(_, ours)| *ours),
        };
        for it in &mut self.sessions {
            it.session.node = it.session.node.and_then(ours);
            it.servers.retain_mut(|server| ours(server.node).map(|node| server.node = node).is_some());
        }
        self.sessions
    }
}

/// Asks all other members for their sessions.
pub(crate) async fn sessions_of_members(
    key: Rc<SharedKey>,
    context: &RefCell<ChildContext>,
) -> MemberSessions {
    let mut calls = JoinSet::new();
    let mut found = MemberSessions::default();
    let segment = context.borrow().segment;
    let members = admin::instances(&segment, &context.borrow().config);
    for member in members.into_iter().filter(|member| !member.is_own) {
        if segment.peers.view(member.number).is_some_and(|view| view.is_recent()) {
            let key = Rc::clone(&key);
            calls.spawn_local(async move {
                (member, call_once::<SessionList>(&key, &member, &Call::Sessions).await)
            });
        } else {
            found.unreachable.push(member.name.to_string());
        }
    }
    for (member, reply) in calls.join_all().await {
        match reply {
            Ok(list) => found.sessions.extend(list.renumber(&context.borrow().config)),
            Err(_) => found.unreachable.push(member.name.to_string()),
        }
    }
    found.sessions.sort_by(|one, other| one.member.cmp(&other.member));
    found
}
