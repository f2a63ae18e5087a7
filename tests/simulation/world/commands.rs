//! Commands of operators, and the rule for their answers: after a command that has reported success, the cluster
//! accepts writes within a limited time.

use base::types::NodeId;
use cluster::failover::{Input, Reply, Request};
use state::shm::QueryHold;

use super::super::scenario::{Command, OperatorRequest, WAIT_TIMEOUT};
use super::super::schedule::{Micros, SECOND};
use super::World;

/// Maximum time without writes after a command, while the primary is healthy.
const WRITE_LIMIT: Micros = (WAIT_TIMEOUT + 5) * SECOND;

/// Results of the commands.
#[derive(Default)]
pub(super) struct Commands {
    /// Time of the last command that reported success.
    succeeded_at: Option<Micros>,
    /// Start of the time in which writes are impossible although the primary is healthy.
    blocked_since: Option<Micros>,
    /// The last primary, if an operator has detached it and none was found since.
    detached_primary: Option<NodeId>,
}

impl World {
    pub(super) fn send_command(&mut self, command: Command) {
        match command {
            Command::Request(request) => self.send_operator_request(request),
            Command::Attach(node) => self.send_operator_command(Request::Attach { node }),
            Command::Reload => self.reload(),
            Command::Pause => self.set_paused(true),
        }
    }

    pub(super) fn send_operator_request(&mut self, wish: OperatorRequest) {
        self.send_operator_command(match wish {
            OperatorRequest::Detach { node, gracefully } => Request::Detach { node, gracefully },
            OperatorRequest::Promote { node, gracefully } => {
                Request::Promote { node, switchover: false, gracefully, accepts_slot_loss: false }
            }
            OperatorRequest::Switchover { node, gracefully } => {
                Request::Promote { node, switchover: true, gracefully, accepts_slot_loss: false }
            }
        });
    }

    fn send_operator_command(&mut self, request: Request) {
        self.trace.note(self.now(), || format!("an operator requests: {request:?}"));
        let segment = self.segment;
        let reply = match request.records_false_primary(|node| segment.nodes.get(node).probe.pg_role) {
            true => Some(Reply::Refused("the node is in recovery".to_owned())),
            false => self.step_manager(Input::Request { request, by: 0 }),
        };
        if let Some(reply) = reply {
            self.on_command_result(&reply);
        }
    }

    /// Handles the answer to a command, which may come later.
    pub(in crate::simulation) fn on_command_result(&mut self, reply: &Reply) {
        self.trace.note(self.now(), || format!("reply to the operator: {reply:?}"));
        match reply {
            Reply::Done => {
                self.count_event("a command succeeds");
                self.commands.succeeded_at = Some(self.now());
            }
            Reply::Refused(_) => self.count_event("a command is refused"),
        }
    }

    pub(super) fn set_paused(&mut self, is_paused: bool) {
        self.trace.note(self.now(), || format!("paused: {is_paused}"));
        self.segment.pause.set_paused(is_paused);
        self.wake_workers();
    }

    /// True if a command of an operator has succeeded.
    pub(in crate::simulation) fn has_successful_command(&self) -> bool {
        self.commands.succeeded_at.is_some()
    }

    /// Notes that an operator has detached a node.
    pub(in crate::simulation) fn on_node_detached(&mut self, node: NodeId) {
        if self.segment.nodes.primary() == Some(node) {
            self.commands.detached_primary = Some(node);
        }
    }

    /// Notes that a primary was found.
    pub(in crate::simulation) fn on_primary_found(&mut self) {
        self.commands.detached_primary = None;
    }

    /// Checks that the cluster accepts writes some time after a successful command.
    pub(in crate::simulation) fn check_commands(&mut self) {
        let (now, leader) = (self.now(), self.cluster.leader);
        let accepts_writes =
            self.segment.nodes.primary() == Some(leader) && self.segment.pause.hold().0 == QueryHold::Nothing;
        // An operator has paused all sessions, or has detached the standby that was promoted later. A script that
        // hangs may still promote a node, so it is waited for.
        let is_excluded = self.segment.pause.number().is_some()
            || self.has_hanging_script()
            || self.is_detached_by_operator(leader) && self.commands.detached_primary != Some(leader);
        if accepts_writes || is_excluded || !self.cluster.nodes[leader].is_well() {
            self.commands.blocked_since = None;
            return;
        }
        let since = *self.commands.blocked_since.get_or_insert(now);
        if let Some(at) = self.commands.succeeded_at
            && now - since.max(at) > WRITE_LIMIT
        {
            let primary = self.segment.nodes.primary();
            self.fail(format!(
                "a command succeeded, but {} s later writes are impossible: the primary is node {leader}, and \
                 {primary:?} is used",
                (now - at) / SECOND
            ));
        }
    }
}
