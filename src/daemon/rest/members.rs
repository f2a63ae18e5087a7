//! The instances that act as one.

use schemars::JsonSchema;
use serde::Serialize;

use super::ReportContext;
use super::error::ApiError;
use super::request::MatchedEndpoint;
use admin::Instance;
use base::report::report;
use state::shm::PeerView;

report! {
    /// An instance of pgbalancer.
    pub struct InstanceState {
        /// Number of the member.
        number: usize,
        /// Name of the member.
        name: String => bctl(1, "ID"),
        /// Host name or address.
        host: String => bctl(2, "Host"),
        /// leader, standby, or lost if the election does not see it.
        status: &'static str => bctl(3, "Status"),
        /// It has answered this request.
        own: bool => bctl(4, "This One"),
        /// It answers on the member channel. If not, the following fields are null.
        reachable: bool => bctl(5, "Reachable"),
        /// Number of client sessions.
        sessions: Option<u64> => bctl(6, "Sessions"),
        /// Number of server connections.
        connections: Option<u64> => bctl(7, "Connections"),
        /// New transactions wait.
        paused: Option<bool> => bctl(8, "Paused"),
    }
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
