//! Executes the steps of a `ReplicationFlow`: sends messages and internal statements to nodes, reports the
//! result to the client, detaches diverged nodes.

use std::borrow::Cow;
use std::collections::VecDeque;

use super::compare::NodeResponse;
use super::flow::{FlowError, FlowPhase, FlowStep, MismatchPolicy, ReplicationFlow, TargetNodes};
use super::statement::ReplicatedStatement;
use super::{AwaitedReply, NodeProgress, Replicated, ReplicatedRequest, RequestEnd};
use crate::session::client::{Ctx, Ending, log_internal};
use crate::session::core::state::RequestOutcome;
use crate::session::transaction::close_blocking_connections;
use crate::session::worker_state::WorkerTask;
use base::sys::clock;
use base::types::NodeId;
use base::wire::backend::{self, TxStatus};
use base::wire::{frontend, sqlstate};
use routing::catalog::Effects;
use sql::Kind;
use state::shm::{Cause, Purpose, SessionStatus};

/// Name of internal statements and portals. The unnamed ones belong to the client.
const INTERNAL_NAME: &[u8] = b"pgbalancer";

/// Counts the statements of a request up to the first failed one. They share its time, on the node that has answered.
fn count_calls(ctx: &mut Ctx<'_>, request: &ReplicatedRequest, rule: u8) {
    let ReplicatedRequest { executed, rows, response_node: node, .. } = request;
    let count = executed.len().min(rows.len() + 1);
    let micros = clock::micros(ctx.shared.now.saturating_duration_since(request.started));
    for (at, statement) in executed.iter().take(count).enumerate() {
        let Some(mut call) = ctx.begin_call(&statement.query, &statement.text, Some((*node, rule))) else {
            return;
        };
        match rows.get(at) {
            Some(rows) if request.flow.error.is_none() || at + 1 < count => call.add_rows(*rows),
            _ => call.fail(),
        }
        call.end(Some((*node, micros / count as u64)));
    }
}

impl Replicated {
    /// Returns the nodes of the current request, its main node first.
    fn request_nodes(&self) -> Vec<NodeId> {
        let Some(request) = &self.request else { return Vec::new() };
        if let Some(node) = request.read_node
            && !request.flow.reads_off_main
        {
            return vec![node];
        }
        let others = self.nodes.iter().filter(|node| request.read_node != Some(**node));
        request.read_node.iter().chain(others).copied().collect()
    }

    /// Forgets lost nodes that have been detached.
    pub(super) fn remove_detached_nodes(&mut self, ctx: &Ctx<'_>) {
        self.nodes_to_detach.retain(|node| ctx.view.is_usable(*node));
    }

    /// Handles a disconnected client. Returns true if a request must be completed first, because the nodes
    /// would diverge.
    pub(crate) fn must_complete_request(&mut self) -> bool {
        let has_started = |request: &ReplicatedRequest| {
            request.pending_step.is_none()
                || (!request.flow.must_take_snapshot && !request.flow.is_autocommit_read)
        };
        self.client_disconnected =
            self.request.as_ref().is_some_and(|unit| !unit.is_copying && has_started(unit));
        self.client_disconnected
    }

    /// Takes the first step of a request.
    pub(super) fn start_request(&mut self, ctx: &mut Ctx<'_>) {
        let nodes = self.request_nodes();
        let Some(request) = &mut self.request else { return };
        let next = request.flow.first_step(&nodes);
        let texts: Vec<_> = request.executed.iter().map(|statement| statement.text.clone()).collect();
        for warning in request.executed.iter().filter_map(|statement| statement.warning.as_deref()) {
            base::log!(Warning, "{}", warning);
        }
        for text in &texts {
            ctx.log_statement(text);
        }
        if ctx.query_cache().is_some() {
            self.note_cached_request(ctx);
        }
        ctx.set_last_statement(texts.first().map_or(b"", |text| text));
        ctx.set_status(SessionStatus::ExecuteCommand);
        self.start_step(ctx, &nodes, next);
    }

    /// Tells the query cache what the request may change.
    fn note_cached_request(&mut self, ctx: &mut Ctx<'_>) {
        let Some(request) = &self.request else { return };
        let node = request.response_node;
        let executed = request.executed.clone();
        if request.flow.targets != TargetNodes::One {
            self.cache.forget_cache_settings(&mut self.core.state);
        }
        for statement in executed {
            self.cache.note_cached_statement(ctx, &mut self.core.state, node, &statement.query);
        }
    }

    /// Sends the messages, or first the queries that supply values for them. A snapshot comes before both.
    pub(super) fn start_step(&mut self, ctx: &mut Ctx<'_>, nodes: &[NodeId], next: FlowStep) {
        if matches!(next, FlowStep::TakeSnapshot(_)) || !self.query_volatile_values(ctx, nodes) {
            self.execute_flow_step(ctx, next);
        }
    }

    /// Takes the next step if all nodes of the last step have responded.
    pub(super) fn advance_replication(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.client.is_closed() || !self.unclear_losses.is_empty() {
            return;
        }
        self.abort_partial_copy(ctx);
        self.release_snapshot_lock(ctx);
        let nodes = self.request_nodes();
        let config = &ctx.config;
        let policy = MismatchPolicy {
            detach_on_result_mismatch: config.replication_stop_on_mismatch,
            detach_on_row_count_mismatch: config.failover_if_affected_tuples_mismatch,
        };
        let status = self.status;
        let Some(request) = &mut self.request else { return };
        if request.pending_step.is_some()
            || request.working_nodes.iter().any(|run| !run.awaited_replies.is_empty())
        {
            return;
        }
        if request.flow.phase == FlowPhase::FirstNode && !request.flow.in_internal_transaction {
            request.flow.in_client_transaction = status != TxStatus::Idle;
        }
        let mut working_nodes = std::mem::take(&mut request.working_nodes);
        working_nodes.sort_by_key(|run| run.node != request.response_node);
        let phase = request.flow.phase;
        let values =
            working_nodes.first_mut().map(|run| std::mem::take(&mut run.response.values)).unwrap_or_default();
        let answers = working_nodes.into_iter().map(|run| (run.node, run.response)).collect();
        match phase {
            FlowPhase::QueryValues => self.insert_volatile_values(&values),
            FlowPhase::FirstNode => self.record_sequence_state(values),
            _ => {}
        }
        let Some(request) = &mut self.request else { return };
        let next = request.flow.next_step(&nodes, answers, policy);
        if phase == FlowPhase::TakeSnapshot && request.flow.error.is_none() {
            self.record_snapshot(ctx);
            return self.start_step(ctx, &nodes, next);
        }
        self.execute_flow_step(ctx, next);
    }

    /// Takes a step. Before a commit, it waits until all nodes that would miss the writes are detached.
    pub(super) fn execute_flow_step(&mut self, ctx: &mut Ctx<'_>, next: FlowStep) {
        if ctx.client.is_closed() {
            return;
        }
        self.detach_diverged_nodes(ctx);
        self.remove_detached_nodes(ctx);
        let node_to_detach = self.nodes_to_detach.first().copied();
        let Some(request) = &mut self.request else { return };
        if request.flow.is_commit_step(&next)
            && let Some(node) = node_to_detach
        {
            if request.pending_step.replace(next.clone()).is_none() {
                ctx.client.end_cluster_wait();
                base::log!(Debug1, "commit waits until backend {} is detached", node);
            }
            if !request.flow.committed {
                ctx.shared.snapshot_lock.release(ctx.client.slot());
            }
            if ctx.can_keep_waiting() {
                return;
            }
            return self.abort_detach_wait(ctx, node);
        }
        if !self.acquire_snapshot_lock(ctx, &next) {
            return self.wait_for_snapshot_lock(ctx, next);
        }
        let Some(request) = &mut self.request else { return };
        request.pending_step = None;
        match next {
            FlowStep::TakeSnapshot(nodes) => self.take_snapshot(ctx, &nodes),
            FlowStep::SendMessages(nodes) => self.send_messages_to_replicas(ctx, &nodes),
            FlowStep::SendStatement(nodes, text) => {
                for node in &nodes {
                    self.send_internal(ctx, *node, text, AwaitedReply::Internal);
                }
                if nodes.is_empty() {
                    self.advance_replication(ctx);
                }
            }
            FlowStep::Finish => self.finish_replicated_request(ctx),
        }
    }

    /// Gives up waiting for a failed node to be detached.
    fn abort_detach_wait(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        if self.request.as_ref().is_some_and(|unit| unit.flow.committed) {
            let text = format!("backend {node} lacks committed writes and is still attached");
            return ctx.fatal(sqlstate::TRANSACTION_RESOLUTION_UNKNOWN, &text);
        }
        self.abort_pending_step(ctx, FlowError::NodeNotDetached);
    }

    /// Rolls back instead of taking the waiting step.
    pub(super) fn abort_pending_step(&mut self, ctx: &mut Ctx<'_>, error: FlowError) {
        ctx.client.end_cluster_wait();
        let nodes = self.nodes.clone();
        let Some(request) = &mut self.request else { return };
        request.pending_step = None;
        let next = request.flow.abort(&nodes, error);
        self.execute_flow_step(ctx, next);
    }

    /// Tries the waiting step again.
    pub(super) fn retry_pending_step(&mut self, ctx: &mut Ctx<'_>) {
        let pending = self.request.as_mut().and_then(|unit| unit.pending_step.clone());
        if let Some(next) = pending
            && self.unclear_losses.is_empty()
        {
            self.execute_flow_step(ctx, next);
        }
    }

    fn detach_diverged_nodes(&mut self, ctx: &mut Ctx<'_>) {
        let Some(request) = &mut self.request else { return };
        for node in std::mem::take(&mut request.flow.diverged) {
            let reason = "its results differ from those of the other nodes".to_owned();
            base::log!(Warning, "detaching backend {}: {}", node, reason);
            ctx.shared.tasks.push(WorkerTask::Unreachable { node, reason, cause: Cause::Differs });
            if !self.nodes_to_detach.contains(&node) {
                self.nodes_to_detach.push(node);
            }
            self.nodes.retain(|other| *other != node);
            self.core.servers.discard(ctx, node);
        }
    }

    pub(super) fn send_messages_to_replicas(&mut self, ctx: &mut Ctx<'_>, nodes: &[NodeId]) {
        let Some(request) = &mut self.request else { return };
        let is_first = request.flow.phase != FlowPhase::OtherNodes;
        if is_first {
            request.response_node = nodes.first().copied().unwrap_or_default();
            request.deferred_response.clear();
        }
        let has_begun_on_main = is_first && std::mem::take(&mut request.has_begun_on_main);
        let messages = request.messages.clone();
        let begins = request.flow.must_begin && !has_begun_on_main;
        let executed = request.executed.clone();
        let setval_statement =
            || request.setval_statement.iter().map(|text| (text.clone(), AwaitedReply::Internal)).collect();
        let mut preceding_statements: Vec<(String, AwaitedReply)> =
            if is_first { request.preceding_statements.clone() } else { setval_statement() };
        preceding_statements
            .extend(request.seed_statement.iter().map(|text| (text.clone(), AwaitedReply::Internal)));
        let log_prefix = if request.end.is_simple() { "" } else { "Execute: " };
        let is_autocommit_read = request.flow.is_autocommit_read;
        if is_autocommit_read {
            self.take_snapshot(ctx, nodes);
        }
        if is_first {
            for statement in &executed {
                close_blocking_connections(ctx, &mut self.core, &statement.query, self.status);
            }
        }
        for node in nodes {
            if begins {
                self.send_internal(ctx, *node, "BEGIN", AwaitedReply::Internal);
            }
            self.send_missed_statements(ctx, *node, &executed);
            for (text, reply) in &preceding_statements {
                self.send_internal(ctx, *node, text, *reply);
            }
            for statement in &executed {
                self.core.servers.log_sent_message(ctx, *node, log_prefix, &statement.text);
                ctx.count_statement(*node, &statement.query, self.chooser.rule());
            }
            self.push_awaited_reply(ctx, *node, AwaitedReply::Client);
            self.send_request(ctx, *node, &messages);
            if is_autocommit_read {
                self.send_internal(ctx, *node, "COMMIT", AwaitedReply::Internal);
            }
        }
    }

    /// Sends the Parse and Close messages that the node needs for the request, but has not received.
    fn send_missed_statements(&mut self, ctx: &mut Ctx<'_>, node: NodeId, executed: &[ReplicatedStatement]) {
        let mut missed = self.statement_changes.inform(node, executed, self.core.state.gucs().encoding());
        if !missed.is_empty() {
            frontend::put_sync(&mut missed);
            self.push_awaited_reply(ctx, node, AwaitedReply::Internal);
            self.send_to_node(ctx, node, &missed);
        }
    }

    /// Sends an internal statement to a node.
    pub(super) fn send_internal(&mut self, ctx: &mut Ctx<'_>, node: NodeId, text: &str, reply: AwaitedReply) {
        self.send_internal_statements(ctx, node, &[text], reply);
    }

    /// Sends internal statements to a node. In the extended protocol, they preserve the client's unnamed
    /// statement.
    pub(super) fn send_internal_statements(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        texts: &[&str],
        reply: AwaitedReply,
    ) {
        let end = self.request.as_ref().map(|unit| unit.end);
        let is_simple = end.is_some_and(RequestEnd::is_simple);
        // Names of tables may have any character.
        let encoding = self.core.state.gucs().encoding();
        let encode = |text: &str| encoding.encode(text).map_or_else(|| text.into(), Cow::into_owned);
        let mut out = Vec::new();
        if is_simple {
            frontend::put_query(&mut out, &encode(&texts.join("; ")));
        } else {
            for text in texts {
                frontend::put_named_execution(&mut out, INTERNAL_NAME, INTERNAL_NAME, &encode(text));
                frontend::put_close(&mut out, frontend::PORTAL, INTERNAL_NAME);
                frontend::put_close(&mut out, frontend::STATEMENT, INTERNAL_NAME);
            }
            frontend::put_sync(&mut out);
        }
        let pid = self.core.servers.backend(ctx.pool, node).map_or(0, |backend| backend.pid);
        for text in texts {
            log_internal(&ctx.config, node, pid, text);
        }
        ctx.pool.count_own_queries(Purpose::Other, 1);
        self.push_awaited_reply(ctx, node, reply);
        self.send_to_node(ctx, node, &out);
    }

    fn push_awaited_reply(&mut self, ctx: &mut Ctx<'_>, node: NodeId, reply: AwaitedReply) {
        let Some(backend) = self.core.servers.backend(ctx.pool, node) else { return };
        backend.expect_ready();
        let Some(request) = &mut self.request else { return };
        match request.working_nodes.iter_mut().find(|run| run.node == node) {
            Some(run) => run.awaited_replies.push_back(reply),
            None => request.working_nodes.push(NodeProgress {
                node,
                awaited_replies: VecDeque::from([reply]),
                response: NodeResponse::default(),
                awaits_copy_data: false,
                unsent: None,
            }),
        }
    }

    /// Completes the request and reports its result to the client.
    fn finish_replicated_request(&mut self, ctx: &mut Ctx<'_>) {
        let Some(request) = self.request.take() else { return };
        count_calls(ctx, &request, self.chooser.rule());
        let ReplicatedRequest { deferred_response: mut response, end, flow, executed, response_node, .. } =
            *request;
        let ReplicationFlow { error, transaction_failed, targets, in_internal_transaction, must_end, .. } =
            flow;
        let failed = error.is_some();
        if let Some(error) = &error {
            response = error.error_response(ctx.client.last_statement());
            if error.is_fatal() {
                return ctx.client.end(Ending::Message(response));
            }
        }
        ctx.group_error_in(&response, if executed.is_empty() { 0 } else { ctx.last_fingerprint() });
        let offset = self.script.as_ref().map_or(0, |script| script.offset());
        if offset > 0 && is_error(&response) {
            response = backend::shift_position(&response, offset.cast_signed());
        }
        self.in_internal_transaction = in_internal_transaction && !must_end && !failed;
        if in_internal_transaction || (failed && matches!(targets, TargetNodes::EndTransaction(_))) {
            self.status = TxStatus::Idle;
        } else if transaction_failed {
            self.status = TxStatus::Failed;
        }
        let has_ended = self.status == TxStatus::Idle;
        let is_outside_transaction = has_ended && !self.in_internal_transaction;
        if !matches!(end, RequestEnd::Internal { .. }) {
            self.end_statement_changes(ctx);
            if is_outside_transaction {
                self.portals.clear();
            }
        }
        for query in executed.iter().map(|statement| &statement.query) {
            if query.may_change_logins() {
                self.core.state.note_login_change();
            }
            // They may run DDL that their words do not show.
            if query.statements.iter().any(|it| matches!(it.kind, Kind::Do | Kind::Call)) {
                self.core.state.note_unknown_ddl();
            } else if query.statements.iter().any(|it| it.changes_definitions()) {
                self.table_cache = None;
                self.core.state.note_own_changes(ctx, query, &Effects::default(), false);
            }
        }
        if self.core.state.has_own_changes() {
            let has_committed = matches!(targets, TargetNodes::EndTransaction(_));
            self.core.state.publish_own_changes(
                ctx,
                RequestOutcome::of(is_outside_transaction, has_committed),
                true,
            );
        }
        if matches!(targets, TargetNodes::EndTransaction(_)) || is_outside_transaction {
            self.reset_snapshot_isolation();
        }
        if is_outside_transaction {
            self.cache.on_replicated_change(ctx);
        }
        ctx.shared.snapshot_lock.release(ctx.client.slot());
        if !matches!(targets, TargetNodes::One | TargetNodes::SnapshotOnly) {
            ctx.count_transaction(response_node, !failed);
        }
        self.core.requests.finish(ctx);
        ctx.client.end_cluster_wait();
        match end {
            RequestEnd::ScriptPart if !failed && !is_error(&response) => {}
            RequestEnd::Query | RequestEnd::ScriptPart | RequestEnd::Sync => {
                self.script = None;
                backend::put_ready(&mut response, self.status);
            }
            RequestEnd::Flush | RequestEnd::ImplicitSync => self.is_skipping = failed || is_error(&response),
            RequestEnd::Internal { is_simple } => {
                ctx.client.wake();
                if failed {
                    self.report_snapshot_error(ctx, is_simple, response);
                }
                return self.finish_if_disconnected(ctx);
            }
        }
        self.cache.forward_to_client(ctx, &response);
        ctx.update_status(self.status);
        ctx.client.wake();
        self.finish_if_disconnected(ctx);
    }

    fn finish_if_disconnected(&self, ctx: &mut Ctx<'_>) {
        if self.client_disconnected {
            ctx.client.end(Ending::Lost);
        }
    }

    /// Sends COMMIT to the main node if the session ends while the other nodes are committing.
    pub(super) fn commit_on_main_node(&self, ctx: &mut Ctx<'_>) {
        let Some(request) = &self.request else { return };
        // A waiting step has not been sent to any node.
        let must_commit = if request.pending_step.is_some() {
            request.flow.committed
        } else {
            request.flow.is_committing_others()
        };
        let main = self.nodes.first().copied();
        if let Some(main) = main
            && must_commit
        {
            let mut out = Vec::new();
            frontend::put_query(&mut out, b"COMMIT");
            self.core.servers.send_to(ctx, main, &out);
        }
    }
}

fn is_error(frames: &[u8]) -> bool {
    frames.first() == Some(&backend::ERROR_RESPONSE)
}
