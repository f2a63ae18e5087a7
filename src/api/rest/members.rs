//! The instances that act as one.

use schemars::JsonSchema;
use serde::Serialize;

use super::ReportContext;
use super::error::ApiError;
use super::request::MatchedEndpoint;
use crate::admin::{self, Instance};
use crate::shm::PeerView;

/// An instance of pgbalancer.
#[derive(Serialize, JsonSchema)]
pub(super) struct InstanceState {
    /// Number of the member.
    pub number: usize,
    /// Name of the member.
    pub name: String,
    /// Host name or address.
    pub host: String,
    /// leader, standby, or lost if the election does not see it.
    pub status: &'static str,
    /// It has answered this request.
    pub own: bool,
    /// It answers on the member channel. If not, the following fields are null.
    pub reachable: bool,
    /// Number of client sessions.
    pub sessions: Option<u64>,
    /// Number of server connections.
    pub connections: Option<u64>,
    /// New transactions wait.
    pub paused: Option<bool>,
}

/// All members.
#[derive(Serialize, JsonSchema)]
pub(super) struct Members {
    /// List of members; empty without an election.
    pub members: Vec<InstanceState>,
}

pub(super) fn members(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Members, ApiError> {
    let segment = view.admin.segment;
    let state = |member: Instance| {
        let answer = segment.peers.view(member.number).filter(PeerView::is_recent);
        InstanceState {
            number: member.number,
            name: member.name.to_string(),
            host: member.host.to_string(),
            status: match (member.is_live, member.is_leader) {
                (false, _) => "lost",
                (true, true) => "leader",
                (true, false) => "standby",
            },
            own: member.is_own,
            reachable: answer.is_some(),
            sessions: answer.map(|it| it.sessions),
            connections: answer.map(|it| it.connections),
            paused: answer.map(|it| it.is_paused),
        }
    };
    Ok(Members { members: admin::instances(segment, view.admin.config).into_iter().map(state).collect() })
}
