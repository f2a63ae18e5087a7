//! Starts a request: selects its nodes and waits until these are connected.

use std::rc::Rc;

use super::classify::{Classification, check_begin_with_snapshot, classify, may_write_unknown_values};
use super::flow::{ReplicationFlow, TargetNodes};
use super::statement::ReplicatedStatement;
use super::value_queries::ValueQueries;
use super::{Replicated, ReplicatedRequest, RequestEnd, SyncGroup};
use crate::pool::OutstandingRequest;
use crate::session::client::Ctx;
use crate::session::core::requests::Source;
use crate::session::core::servers::{Attach, wait_for, wait_to_begin};
use crate::session::halt::{ClusterChange, Halt};
use base::types::NodeId;
use base::wire::backend::TxStatus;
use base::wire::sqlstate;
use sql::{ParsedQuery, has_primary_hint};

impl Replicated {
    /// True if the session uses only one node, so that nothing can differ.
    pub(super) fn has_single_replica(&self, ctx: &Ctx<'_>) -> bool {
        match self.nodes.len() {
            0 => ctx.view.nodes.iter().filter(|node| node.usable).count() == 1,
            count => count == 1,
        }
    }

    /// True if statements that cannot be replicated exactly are sent as they are.
    pub(super) fn can_run_unchanged(&self, ctx: &Ctx<'_>) -> bool {
        !self.snapshot_isolation.is_enabled && (ctx.config.pgpool_quirks || self.has_single_replica(ctx))
    }

    /// Starts a request, which takes the messages out of the sync group. After an error, the sync group is unchanged.
    pub(super) fn dispatch_replicated_request(
        &mut self,
        ctx: &mut Ctx<'_>,
        sync_group: &mut SyncGroup,
        end: RequestEnd,
    ) -> Result<(), Halt> {
        let SyncGroup { executed, changes_session_state, .. } = &*sync_group;
        self.adopt_internal_transaction(executed);
        let status = self.status;
        let is_new = status == TxStatus::Idle && !self.in_internal_transaction;
        if is_new && self.core.must_wait_to_begin(ctx) {
            return Err(wait_to_begin(ctx, &self.core.requests));
        }
        self.remove_detached_nodes(ctx);
        if let Some(node) = self.nodes_to_detach.first().copied() {
            return Err(self.core.wait_for_node(ctx, node));
        }
        if let Some(blocked) =
            executed.iter().find(|it| self.core.state.rules(ctx, &it.query, &it.text).is_blocked())
        {
            return Err(self.core.state.rules(ctx, &blocked.query, &blocked.text).reject());
        }
        let queries: Vec<&ParsedQuery> = executed.iter().map(|statement| &*statement.query).collect();
        if is_new
            && self.snapshot_isolation.is_enabled
            && let Some(text) = check_begin_with_snapshot(&queries)
        {
            return Err(Halt::reject(sqlstate::FEATURE_NOT_SUPPORTED, text));
        }
        let effective_status = if self.in_internal_transaction { TxStatus::InTransaction } else { status };
        let (targets, in_internal_transaction, read_node) =
            match classify(effective_status, &queries, *changes_session_state) {
                Classification::Reject(text) if self.can_run_unchanged(ctx) => {
                    if !self.has_single_replica(ctx) {
                        base::log!(Warning, "{}", text);
                    }
                    (TargetNodes::All, false, None)
                }
                Classification::Reject(text) => {
                    return Err(Halt::reject(sqlstate::FEATURE_NOT_SUPPORTED, text));
                }
                Classification::Execute { targets, in_internal_transaction } => {
                    (targets, in_internal_transaction, None)
                }
                Classification::ExecuteUnlessRead { targets, in_internal_transaction } => {
                    match self.select_read_replica(ctx, executed, is_new)? {
                        // An open internal transaction must be ended on all nodes.
                        Some(_) if self.in_internal_transaction => (TargetNodes::One, false, None),
                        Some(node) => (TargetNodes::One, false, Some(node)),
                        None => (targets, in_internal_transaction, None),
                    }
                }
            };
        self.attach_all_replicas(ctx, read_node)?;
        let keeps_internal_transaction =
            self.in_internal_transaction && !matches!(targets, TargetNodes::EndTransaction(_));
        let mut flow = ReplicationFlow::new(targets, in_internal_transaction || keeps_internal_transaction);
        flow.must_begin &= !keeps_internal_transaction;
        flow.must_end &= !matches!(end, RequestEnd::Flush | RequestEnd::ScriptPart);
        flow.in_client_transaction = status != TxStatus::Idle;
        flow.rejects_success =
            !self.can_run_unchanged(ctx) && queries.iter().any(|query| may_write_unknown_values(query));
        self.add_snapshot_steps(&mut flow, &queries, read_node, end.is_partial());
        for it in executed.iter() {
            self.core.state.rules(ctx, &it.query, &it.text).count();
        }
        self.create_replicated_request(ctx, std::mem::take(sync_group), end, flow, read_node);
        Ok(())
    }

    /// Creates the request in progress and takes its first step.
    pub(super) fn create_replicated_request(
        &mut self,
        ctx: &mut Ctx<'_>,
        sync_group: SyncGroup,
        end: RequestEnd,
        flow: ReplicationFlow,
        read_node: Option<NodeId>,
    ) {
        let SyncGroup { messages, executed, volatile_binds, hidden_parameters, .. } = sync_group;
        if end.is_simple() {
            for statement in executed.iter() {
                self.note_execution(ctx, statement);
            }
        }
        self.core.requests.begin(Source::Final);
        self.core.requests.close(&OutstandingRequest::Query);
        self.request = Some(Box::new(ReplicatedRequest {
            started: ctx.shared.now,
            rows: Vec::new(),
            messages: Rc::new(messages),
            end,
            executed,
            flow,
            read_node,
            working_nodes: Vec::new(),
            response_node: read_node.or(self.nodes.first().copied()).unwrap_or_default(),
            deferred_response: Vec::new(),
            has_forwarded: false,
            is_copying: false,
            volatile_statements: volatile_binds,
            value_queries: ValueQueries::default(),
            has_begun_on_main: false,
            hidden_parameters,
            preceding_statements: Vec::new(),
            setval_statement: None,
            seed_statement: None,
            copy_rows: None,
            pending_step: None,
        }));
        self.start_request(ctx);
    }

    /// Selects the node for statements that look like reads; `None` if the catalog shows that they may write.
    fn select_read_replica(
        &mut self,
        ctx: &mut Ctx<'_>,
        executed: &[ReplicatedStatement],
        is_new: bool,
    ) -> Result<Option<NodeId>, Halt> {
        if ctx.config.replicate_select {
            return Ok(None);
        }
        for statement in executed {
            if !self.only_reads(ctx, statement)? {
                return Ok(None);
            }
        }
        let main = self.nodes.first().copied().or(ctx.view.main);
        let forces_main_node = executed.iter().any(|statement| has_primary_hint(&statement.text));
        if forces_main_node || !ctx.config.load_balance_mode {
            return Ok(main);
        }
        let node = if is_new {
            self.balanced_replica(ctx, executed)
        } else {
            self.transaction_read_replica(ctx, executed)
        };
        Ok(node.or(main))
    }

    /// Returns the node selected by load balancing, if it has the state of the session.
    pub(super) fn balanced_replica(
        &mut self,
        ctx: &mut Ctx<'_>,
        executed: &[ReplicatedStatement],
    ) -> Option<NodeId> {
        let class = executed.first().map(|statement| ctx.shared.class(&statement.query, &statement.text));
        let node = self.chooser.read_node(ctx, &self.core, class.unwrap_or_default());
        self.chooser.forget_placement();
        node.filter(|node| self.nodes.is_empty() || self.nodes.contains(node))
    }

    /// Attaches all nodes that the request needs. A read needs only its own node.
    pub(super) fn attach_all_replicas(
        &mut self,
        ctx: &mut Ctx<'_>,
        read_node: Option<NodeId>,
    ) -> Result<(), Halt> {
        if self.nodes.is_empty() && read_node.is_none() {
            let usable = ctx.view.nodes.iter().filter(|node| node.usable).map(|node| node.id);
            let nodes: Vec<NodeId> = usable.collect();
            if nodes.is_empty() {
                return Err(wait_for(ctx, &self.core.requests, ClusterChange::Primary));
            }
            self.attach_replicas(ctx, &nodes)?;
            self.nodes = nodes;
            return Ok(());
        }
        let nodes = read_node.map_or_else(|| self.nodes.clone(), |node| vec![node]);
        self.attach_replicas(ctx, &nodes)
    }

    fn attach_replicas(&mut self, ctx: &mut Ctx<'_>, nodes: &[NodeId]) -> Result<(), Halt> {
        let mut result = Ok(());
        for node in nodes {
            match self.core.attach_node(ctx, *node) {
                Attach::Ready(_) => {}
                Attach::Wait(reason) => result = Err(reason.into()),
                Attach::Failed => {
                    // A read selects another node when it is processed again.
                    self.core.servers.avoid_node(ctx, *node);
                    return Err(self.core.wait_for_node(ctx, *node));
                }
            }
        }
        result
    }
}
