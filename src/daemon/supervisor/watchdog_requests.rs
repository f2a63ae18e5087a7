//! Passes requests about nodes to the watchdog process, which asks the leader (`use_watchdog`).
//!
//! Results come back as requests or node states. Nothing here blocks.

use std::time::Duration;

use super::event_loop::Supervisor;
use super::process_table::{Child, State};
use super::replies::{Outcome, Wait};
use admin::ipc::message::{Answer, send_to_service};
use admin::ipc::service_command::{ServiceCommand, WatchdogCommand};
use base::sys::process::ProcessId;
use cluster::failover::{Input, Manager, Node, Request, Rules};
use cluster::probe::Report;
use cluster::watchdog::payload::Proposal;
use state::shm::{NodeStatus, UpgradeStage};
use state::view::ClusterView;

/// Time limit for the leader, in addition to its waits for transactions and scripts.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

impl Supervisor {
    /// Returns the request if this member may decide it; otherwise asks the leader and returns the reply.
    pub(super) fn forward_to_leader(&mut self, request: Request, by: ProcessId) -> Result<Request, Outcome> {
        let row = self.segment.watchdog.get();
        let decides = !self.config.use_watchdog || self.config.has_external_manager();
        // Without the lease, the primary of this member may differ from the other members' primary.
        let may_repair =
            decides || (row.leads() && !ClusterView::snapshot(&self.segment, &self.config).lacks_lease);
        let request = match request {
            Request::Report(report) if !may_repair => {
                Request::Report(Report { repairs: Vec::new(), ..report })
            }
            request => request,
        };
        if decides || row.leads() {
            return Ok(request);
        }
        let not_leading = || {
            let text = "this member does not lead: change the primary through the leader";
            Err(Outcome::Answered(Answer::Refused(text.to_owned())))
        };
        if self.config.has_member_store() {
            // Each member manages its own view of the nodes. Only the leader changes servers.
            return match request {
                Request::Promote { .. } | Request::PromoteBySql(_) | Request::AcceptLoss { .. } => {
                    not_leading()
                }
                Request::Detach { node, .. } | Request::ForceDetach { node }
                    if self.config.promotes() && self.segment.nodes.primary() == Some(node) =>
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
            Request::Attach { node } if self.segment.nodes.get(node).status == NodeStatus::Quarantine => {
                Ok(request)
            }
            Request::Attach { .. }
            | Request::Detach { .. }
            | Request::ForceDetach { .. }
            | Request::Promote { .. } => {
                let has_leader = row.is_running && row.leader().is_some();
                let proposal = Proposal { request: request.clone(), confirmed: true, by };
                Err(if has_leader && self.send_proposal(proposal) {
                    self.await_leader(request)
                } else {
                    Outcome::Answered(Answer::Refused(
                        "the watchdog cluster has no leader at the moment: try again".to_owned(),
                    ))
                })
            }
            request => Ok(request),
        }
    }

    fn await_leader(&mut self, request: Request) -> Outcome {
        let limit = LEADER_TIMEOUT + 2 * Rules::configured(&self.config).drain_timeout;
        Outcome::Deferred(Wait::Leader(Box::new(request)), Some(limit))
    }

    /// Asks the other members to confirm a node failure. Without a watchdog process, quarantines the node.
    pub(super) fn ask_members(&mut self, request: Request, by: ProcessId) -> Option<Input> {
        let Request::Failed { node, reason, .. } = &request else { return None };
        let quarantine = Request::Quarantine {
            node: *node,
            reason: format!("{reason}; there is no watchdog process to ask the other members"),
        };
        let is_asked = self.send_proposal(Proposal { request, confirmed: false, by });
        (!is_asked).then_some(Input::Request { request: quarantine, by: 0 })
    }

    fn send_proposal(&self, proposal: Proposal) -> bool {
        self.send_to_watchdog(WatchdogCommand::Propose(proposal))
    }

    /// Sends a command to the watchdog process. Returns false if no process takes it.
    pub(super) fn send_to_watchdog(&self, command: WatchdogCommand) -> bool {
        self.segment.lease.upgrade_stage() != UpgradeStage::Waiting && self.send_to_process(command)
    }

    /// Sends a command to each process of its service. Returns false if none takes it.
    pub(super) fn send_to_process<C: ServiceCommand>(&self, command: C) -> bool {
        let mut is_taken = false;
        for slot in self.processes.slots.iter().filter(|slot| slot.role.process == C::PROCESS) {
            if let State::Running(Child { socket: Some(socket), .. }) = &slot.state {
                is_taken |= send_to_service(socket, &command);
            }
        }
        is_taken
    }
}

/// True if the node states show the result of the request.
pub(super) fn is_executed(manager: &Manager, request: &Request) -> bool {
    let is_usable = |id| manager.node(id).is_some_and(Node::is_usable);
    match *request {
        Request::Promote { node, .. } => manager.primary() == Some(node),
        Request::Attach { node } => is_usable(node),
        Request::Detach { node, .. } | Request::ForceDetach { node } => !is_usable(node),
        _ => true,
    }
}
