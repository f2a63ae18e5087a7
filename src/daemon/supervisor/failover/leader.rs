//! Passes requests about nodes to the watchdog process, which asks the leader (`use_watchdog`).
//!
//! Results come back as requests or node states. Nothing here blocks.

use std::time::Duration;

use crate::supervisor::children::Children;
use crate::supervisor::outcome::{Outcome, Wait};
use crate::supervisor::upgrade::{Duty, Upgrade};
use admin::ipc::message::Answer;
use admin::ipc::service_command::WatchdogCommand;
use base::sys::process::ProcessId;
use cluster::failover::{Input, Manager, Node, Request, Rules};
use cluster::probe::Report;
use cluster::watchdog::payload::Proposal;
use state::config::Config;
use state::shm::{NodeStatus, Segment};
use state::view::ClusterView;

/// Time limit for the leader, in addition to its waits for transactions and scripts.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the request if this member may decide it; otherwise asks the leader and returns the reply.
pub(in crate::supervisor) fn forward_to_leader(
    request: Request,
    by: ProcessId,
    config: &Config,
    segment: &Segment,
    children: &Children,
    upgrade: &Upgrade,
) -> Result<Request, Outcome> {
    let row = segment.watchdog.get();
    let decides = !config.use_watchdog || config.has_external_manager();
    // Without the lease, the primary of this member may differ from the other members' primary.
    let may_repair = decides || (row.leads() && !ClusterView::snapshot(segment, config).lacks_lease);
    let request = match request {
        Request::Report(report) if !may_repair => Request::Report(Report { repairs: Vec::new(), ..report }),
        request => request,
    };
    if decides || row.leads() {
        return Ok(request);
    }
    let not_leading = || {
        let text = "this member does not lead: change the primary through the leader";
        Err(Outcome::Answered(Answer::Refused(text.to_owned())))
    };
    if config.has_member_store() {
        // Each member manages its own view of the nodes. Only the leader changes servers.
        return match request {
            Request::Promote { .. } | Request::PromoteBySql(_) | Request::AcceptLoss { .. } => not_leading(),
            Request::Detach { node, .. } | Request::ForceDetach { node }
                if config.promotes() && segment.nodes.primary() == Some(node) =>
            {
                not_leading()
            }
            request => Ok(request),
        };
    }
    match request {
        Request::PromoteBySql(_) | Request::AcceptLoss { .. } => not_leading(),
        // Only the leader does auto_failback.
        Request::NodeResponding { node, .. } => Ok(Request::NodeResponding { node, streams: false }),
        Request::PrimaryReturned { .. } | Request::Report(_) => Err(Outcome::Answered(Answer::Done)),
        // Quarantine applies to this member only, and so does its end.
        Request::Attach { node } if segment.nodes.get(node).status == NodeStatus::Quarantine => Ok(request),
        Request::Attach { .. }
        | Request::Detach { .. }
        | Request::ForceDetach { .. }
        | Request::Promote { .. } => {
            let has_leader = row.is_running && row.leader().is_some();
            let proposal = Proposal { request: request.clone(), confirmed: true, by };
            Err(if has_leader && send_to_watchdog(WatchdogCommand::Propose(proposal), children, upgrade) {
                await_leader(request, config)
            } else {
                Outcome::Answered(Answer::Refused(
                    "the watchdog cluster has no leader at the moment: try again".to_owned(),
                ))
            })
        }
        request => Ok(request),
    }
}

fn await_leader(request: Request, config: &Config) -> Outcome {
    let limit = LEADER_TIMEOUT + 2 * Rules::configured(config).drain_timeout;
    Outcome::Deferred(Wait::Leader(Box::new(request)), Some(limit))
}

/// Asks the other members to confirm a node failure. Without a watchdog process, quarantines the node.
pub(in crate::supervisor) fn ask_members(
    request: Request,
    by: ProcessId,
    children: &Children,
    upgrade: &Upgrade,
) -> Option<Input> {
    let Request::Failed { node, reason, .. } = &request else { return None };
    let quarantine = Request::Quarantine {
        node: *node,
        reason: format!("{reason}; there is no watchdog process to ask the other members"),
    };
    let proposal = Proposal { request, confirmed: false, by };
    let is_asked = send_to_watchdog(WatchdogCommand::Propose(proposal), children, upgrade);
    (!is_asked).then_some(Input::Request { request: quarantine, by: 0 })
}

/// Sends a command to the watchdog process. Returns false if no process takes it.
pub(in crate::supervisor) fn send_to_watchdog(
    command: WatchdogCommand,
    children: &Children,
    upgrade: &Upgrade,
) -> bool {
    upgrade.has(Duty::Membership) && children.send_to_process(command)
}

/// True if the node states show the result of the request.
pub(in crate::supervisor) fn is_executed(manager: &Manager, request: &Request) -> bool {
    let is_usable = |id| manager.node(id).is_some_and(Node::is_usable);
    match *request {
        Request::Promote { node, .. } => manager.primary() == Some(node),
        Request::Attach { node } => is_usable(node),
        Request::Detach { node, .. } | Request::ForceDetach { node } => !is_usable(node),
        _ => true,
    }
}
