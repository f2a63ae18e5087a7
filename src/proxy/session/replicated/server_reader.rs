//! Handles responses of replicated nodes. The client gets the response of one node, but its end only after
//! all nodes have done the same. Of the other nodes' responses, only tags, errors and internal results are
//! kept.

use super::compare::NodeResponse;
use super::flow::{FlowError, FlowPhase, FlowStep};
use super::{AwaitedReply, NodeProgress, Replicated};
use crate::pool::FatalError;
use crate::session::client::Ctx;
use crate::session::core::servers::on_internal_message;
use crate::session::handler::Handler;
use crate::session::worker_state::WorkerTask;
use base::types::{NodeId, PoolSlot};
use base::wire::backend::{self, TxStatus};
use base::wire::frame::{self, Header};
use base::wire::{Piece, frontend, sqlstate};
use state::shm::Cause;

/// Longer messages are streamed instead of buffered.
const MAX_BUFFERED_MESSAGE: usize = 1 << 20;

impl Replicated {
    /// Forwards the held messages, which have turned out not to be the end of the response.
    fn forward_deferred_response(&mut self, out: &mut Vec<u8>) {
        if let Some(request) = &mut self.request {
            request.has_forwarded = true;
            out.append(&mut request.deferred_response);
        }
    }

    /// True if the node's current response is forwarded to the client.
    fn is_response_forwarded(&self, node: NodeId) -> bool {
        let Some(request) = &self.request else { return false };
        let run = request.working_nodes.iter().find(|run| run.node == node);
        request.response_node == node
            && run.is_some_and(|run| run.awaited_replies.front() == Some(&AwaitedReply::Client))
    }

    fn defer_response(&mut self, frame: &[u8]) {
        if let Some(request) = &mut self.request {
            request.deferred_response.extend_from_slice(frame);
        }
    }

    fn on_replica_ready(&mut self, node: NodeId, status: TxStatus) {
        let Some(request) = &mut self.request else { return };
        let response_node = request.response_node;
        let Some(run) = request.working_nodes.iter_mut().find(|run| run.node == node) else { return };
        run.awaits_copy_data = false;
        if run.awaited_replies.pop_front() == Some(AwaitedReply::Client)
            && node == response_node
            && !request.flow.is_autocommit_read
        {
            self.status = status;
        }
    }

    /// Handles data from a node.
    pub(super) fn on_replica_data(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        mut bytes: &[u8],
    ) {
        let mut out = Vec::new();
        // Any message may make the session drop the node.
        while !ctx.client.is_closed()
            && self.core.servers.attached_server(node).is_some()
            && let Some(backend) = ctx.pool.get(slot)
        {
            match backend.stream.next(&mut bytes, |header| header.length <= MAX_BUFFERED_MESSAGE) {
                Ok(Some(Piece::Message(header, message))) if message.len() == header.length => {
                    self.on_replica_message(ctx, node, slot, header, &message, &mut out);
                }
                Ok(Some(Piece::Message(_, start))) if self.is_response_forwarded(node) => {
                    self.forward_deferred_response(&mut out);
                    out.extend_from_slice(&start);
                }
                Ok(Some(Piece::Part { bytes, is_forwarded: true })) => out.extend_from_slice(bytes),
                Ok(Some(_)) => backend.stream.drop_message(),
                Ok(None) => break,
                Err(e) => {
                    base::log!(Error, "backend {} sent an invalid message: {}", node, e);
                    ctx.send(&out);
                    return self.drop_node(ctx, node, "it sent an invalid message", false);
                }
            }
        }
        self.cache.forward_to_client(ctx, &out);
        self.advance_replication(ctx);
    }

    fn on_replica_message(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        header: Header,
        frame: &[u8],
        out: &mut Vec<u8>,
    ) {
        let owner = ctx.pool.held(slot);
        if owner.internal_query().is_some() {
            // Response to a SET or catalog query of the session.
            if let Some(purpose) = on_internal_message(owner, header.kind, frame::body(frame)) {
                self.internal_query_done(ctx, node, slot, purpose);
            }
            return;
        }
        if self.on_replica_state_message(ctx, node, slot, header, frame, out) {
            return;
        }
        let body = frame::body(frame);
        let is_forwarded = self.is_response_forwarded(node);
        match header.kind {
            backend::PARSE_COMPLETE
            | backend::CLOSE_COMPLETE
            | backend::COMMAND_COMPLETE
            | backend::EMPTY_QUERY_RESPONSE
            | backend::PORTAL_SUSPENDED
                if is_forwarded =>
            {
                self.statement_changes.confirm()
            }
            backend::ERROR_RESPONSE if !is_forwarded => self.statement_changes.on_node_error(node),
            _ => {}
        }
        let Some(request) = &mut self.request else { return };
        let defers_all = request.flow.phase == FlowPhase::ClientEndMain;
        let Some(run) = request.working_nodes.iter_mut().find(|run| run.node == node) else { return };
        record_message(run, header.kind, frame, body);
        if is_forwarded
            && matches!(
                header.kind,
                backend::COMMAND_COMPLETE | backend::PORTAL_SUSPENDED | backend::EMPTY_QUERY_RESPONSE
            )
        {
            request.rows.push(backend::tag_rows(body));
        }
        match header.kind {
            backend::COPY_IN_RESPONSE if run.awaited_replies.front() == Some(&AwaitedReply::Client) => {
                run.awaits_copy_data = true;
                if is_forwarded {
                    self.forward_deferred_response(out);
                    self.defer_response(frame);
                }
                self.on_replica_copy_in(ctx, out);
            }
            backend::PARAMETER_DESCRIPTION if is_forwarded => {
                let hidden = request.hidden_parameters.pop_front().unwrap_or(0);
                self.forward_deferred_response(out);
                backend::put_parameters_without(out, body, hidden);
            }
            backend::NOTICE_RESPONSE if is_forwarded && !defers_all => out.extend_from_slice(frame),
            backend::NOTICE_RESPONSE => {}
            _ if !is_forwarded => {}
            _ if defers_all => self.defer_response(frame),
            backend::COMMAND_COMPLETE
            | backend::PORTAL_SUSPENDED
            | backend::EMPTY_QUERY_RESPONSE
            | backend::ERROR_RESPONSE => {
                if !request.deferred_response.is_empty() {
                    self.forward_deferred_response(out);
                }
                self.defer_response(frame);
            }
            _ => {
                self.forward_deferred_response(out);
                out.extend_from_slice(frame);
            }
        }
    }

    /// Handles messages that are no response to the client's request, and its end. Returns false for all others.
    fn on_replica_state_message(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        header: Header,
        frame: &[u8],
        out: &mut Vec<u8>,
    ) -> bool {
        let owner = ctx.pool.held(slot);
        let body = frame::body(frame);
        let is_main = self.nodes.first().is_none_or(|main| *main == node);
        match header.kind {
            backend::PARAMETER_STATUS => {
                if is_main && self.core.state.settings_mut().on_parameter(ctx, node, body, false) {
                    out.extend_from_slice(frame);
                }
            }
            backend::NOTIFICATION_RESPONSE if is_main => {
                ctx.note_notification();
                out.extend_from_slice(frame);
            }
            backend::NOTIFICATION_RESPONSE => {}
            backend::ERROR_RESPONSE => {
                let fields = backend::error(body).unwrap_or_default();
                if fields.is_fatal() {
                    owner.results.fatal_error = Some(FatalError::new(body));
                    return true;
                }
                let pid = owner.pid;
                ctx.count_error(node, &fields);
                ctx.client.log_error(node, pid, &fields, true);
                return false;
            }
            backend::READY_FOR_QUERY => {
                let status = backend::ready(body).unwrap_or(owner.tx);
                owner.on_ready(status);
                self.on_replica_ready(node, status);
            }
            _ => return false,
        }
        true
    }

    /// Handles a request for COPY data. The data is not buffered: the other nodes get the COPY statement now,
    /// then all nodes receive the data at the same time.
    fn on_replica_copy_in(&mut self, ctx: &mut Ctx<'_>, out: &mut Vec<u8>) {
        let nodes = self.nodes.clone();
        let Some(request) = &mut self.request else { return };
        if request.flow.phase == FlowPhase::FirstNode {
            request.flow.phase = FlowPhase::OtherNodes;
            let values =
                request.working_nodes.first_mut().map(|run| std::mem::take(&mut run.response.values));
            self.record_sequence_state(values.unwrap_or_default());
            let others: Vec<NodeId> = nodes.into_iter().skip(1).collect();
            if !others.is_empty() {
                return self.send_messages_to_replicas(ctx, &others);
            }
        }
        let Some(request) = &mut self.request else { return };
        if request.flow.error.is_none()
            && request.working_nodes.iter().all(|run| run.awaits_copy_data)
            && !request.is_copying
        {
            request.is_copying = true;
            self.forward_deferred_response(out);
        }
    }

    /// Ends a COPY if some nodes wait for data while others have failed or the forwarding node was lost.
    pub(super) fn abort_partial_copy(&mut self, ctx: &mut Ctx<'_>) {
        let Some(request) = &mut self.request else { return };
        let has_failed = request.flow.error.is_some()
            || request.working_nodes.iter().any(|run| run.awaited_replies.is_empty());
        if request.is_copying || !has_failed || !request.working_nodes.iter().any(|run| run.awaits_copy_data)
        {
            return;
        }
        let mut end = Vec::new();
        frontend::put_copy_fail(&mut end, "COPY has failed on another node");
        if !request.end.is_simple() {
            frontend::put_sync(&mut end);
        }
        let mut nodes = Vec::new();
        for run in request.working_nodes.iter_mut().filter(|run| run.awaits_copy_data) {
            run.awaits_copy_data = false;
            nodes.push(run.node);
        }
        for node in nodes {
            self.send_to_node(ctx, node, &end);
        }
    }

    /// Continues the session without a node that has failed.
    pub(super) fn on_replica_failed(&mut self, ctx: &mut Ctx<'_>, node: NodeId, reason: &str) {
        self.unclear_losses.retain(|loss| loss.node != node);
        let was_replica = self.nodes.contains(&node);
        let is_committed = self.request.as_ref().is_some_and(|unit| unit.flow.committed);
        // The failure may have been on this node only, while the transaction is still valid on the others.
        let had_failed = self.status == TxStatus::Failed && self.nodes.first() == Some(&node);
        if had_failed && !is_committed {
            return ctx.fatal(
                sqlstate::ADMIN_SHUTDOWN,
                &format!("connection to backend {node} was lost: {reason}"),
            );
        }
        self.nodes.retain(|other| *other != node);
        self.snapshot_isolation.on_node_lost(node);
        // One session must not detach the last node. If it has failed, new sessions cannot connect to it.
        if was_replica && ctx.view.is_usable(node) && !self.nodes.is_empty() {
            self.nodes_to_detach.push(node);
            let reason = reason.to_owned();
            let cause = Cause::Session;
            ctx.shared.tasks.push(WorkerTask::Unreachable { node, reason, cause });
        }

        if was_replica && self.nodes.is_empty() {
            return ctx
                .fatal(sqlstate::ADMIN_SHUTDOWN, &format!("connection to the last backend {node} was lost"));
        }
        let nodes = self.nodes.clone();
        let Some(request) = &mut self.request else { return };
        let Some(at) = request.working_nodes.iter().position(|run| run.node == node) else {
            // Responses of the other nodes may have arrived while the loss was unclear.
            return self.advance_replication(ctx);
        };
        request.working_nodes.remove(at);
        let was_response_node = request.response_node == node;
        let was_only_node = request.working_nodes.is_empty() && was_response_node;
        if request.flow.committed && !request.flow.diverged.contains(&node) {
            request.flow.diverged.push(node);
        }
        if was_only_node {
            request.read_node = None;
            let lacks_values = request.flow.phase == FlowPhase::QueryValues;
            let next = request.flow.on_node_lost(node, &nodes, request.has_forwarded);
            if lacks_values && matches!(next, FlowStep::SendMessages(_)) {
                // The new main node must supply the values, or each node would evaluate the calls itself.
                self.start_step(ctx, &nodes, next);
            } else {
                self.execute_flow_step(ctx, next);
            }
        } else if was_response_node && request.flow.is_first_node_active() {
            request.flow.error = Some(FlowError::ConnectionLost(node));
            request.is_copying = false;
        }
        self.advance_replication(ctx);
    }
}

/// Records the relevant parts of a message.
fn record_message(run: &mut NodeProgress, kind: u8, frame: &[u8], body: &[u8]) {
    let NodeProgress { awaited_replies, response, .. } = run;
    let NodeResponse { error, tags, values } = response;
    match (kind, awaited_replies.front()) {
        (backend::ERROR_RESPONSE, _) => {
            let code = backend::error(body).unwrap_or_default().code.to_vec();
            error.get_or_insert_with(|| (frame.to_vec(), code));
        }
        (backend::COMMAND_COMPLETE, Some(AwaitedReply::Client)) => {
            tags.push(backend::command_tag(body).unwrap_or_default().to_vec())
        }
        (backend::PORTAL_SUSPENDED | backend::EMPTY_QUERY_RESPONSE, Some(AwaitedReply::Client)) => {
            tags.push(vec![kind])
        }
        (backend::DATA_ROW, Some(AwaitedReply::Value)) => {
            let row = backend::data_row(body).unwrap_or_default();
            let value = row.first().copied().flatten();
            values.push(value.map(|value| String::from_utf8_lossy(value).into_owned()));
        }
        _ => {}
    }
}
