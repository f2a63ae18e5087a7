//! `backend_clustering_mode = snapshot_isolation`: a transaction sees the same data on every node.
//!
//! Every transaction runs at REPEATABLE READ, whatever the defaults of client and servers are. It takes its
//! snapshot on all its nodes before its first statement that needs one, and `shm::SnapshotLock` blocks
//! commits of writes meanwhile. So the client's transaction may read on any node. A read outside a
//! transaction takes a snapshot only on its own node.

use std::time::Duration;

use super::classify::{may_change, takes_snapshot};
use super::flow::{FlowError, FlowStep, ReplicationFlow, TargetNodes};
use super::statement::ReplicatedStatement;
use super::{AwaitedReply, Replicated, RequestEnd, SyncGroup};
use crate::session::client::Ctx;
use crate::session::halt::{ErrorReply, Halt, WaitFor};
use base::types::NodeId;
use base::wire::backend::TxStatus;
use base::wire::frontend;
use sql::ParsedQuery;
use state::shm::LockMode;

/// First statements of an internal transaction and of the client's transaction, on every node.
const BEGIN_REPEATABLE_READ: [&str; 2] = ["BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT"];
const SET_REPEATABLE_READ: [&str; 2] = ["SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", "SELECT"];
/// Minimum timeout for waiting for snapshots and commits of other transactions.
const MIN_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Snapshot state of the current transaction.
#[derive(Default)]
pub(super) struct SnapshotIsolation {
    /// Snapshot isolation is enabled.
    pub(super) is_enabled: bool,
    /// Catalog epoch at which the transaction took its snapshot; `None` before that.
    snapshot_epoch: Option<u64>,
    /// The transaction has made changes that other sessions will see after the commit.
    has_visible_changes: bool,
    /// Node that serves the reads of the client's transaction.
    read_node: Option<NodeId>,
}

impl SnapshotIsolation {
    pub(super) fn new(is_enabled: bool) -> SnapshotIsolation {
        SnapshotIsolation { is_enabled, ..SnapshotIsolation::default() }
    }

    pub(super) fn on_node_lost(&mut self, node: NodeId) {
        self.read_node.take_if(|reader| *reader == node);
    }
}

impl Replicated {
    /// Adds the snapshot handling to a flow. `is_part`: more messages will follow in the same internal
    /// transaction.
    pub(super) fn add_snapshot_steps(
        &mut self,
        flow: &mut ReplicationFlow,
        queries: &[&ParsedQuery],
        read_node: Option<NodeId>,
        is_partial: bool,
    ) {
        let isolation = &mut self.snapshot_isolation;
        if !isolation.is_enabled {
            return;
        }
        let needs_snapshot = queries.iter().any(|facts| takes_snapshot(facts));
        flow.must_take_snapshot = flow.must_begin && (is_partial || needs_snapshot);
        flow.is_autocommit_read = read_node.is_some() && !flow.in_client_transaction && needs_snapshot;
        flow.reads_off_main =
            flow.in_client_transaction && read_node.is_some() && read_node != self.nodes.first().copied();
        isolation.has_visible_changes |=
            flow.targets == TargetNodes::All && queries.iter().any(|facts| may_change(facts));
    }

    /// True if the collected messages begin a transaction. They must be sent before the transaction takes its
    /// snapshot. No message is collected behind the BEGIN, so it can only be the last one.
    pub(super) fn sync_group_begins_transaction(&self) -> bool {
        self.snapshot_isolation.is_enabled
            && self.sync_group.executed.last().is_some_and(ReplicatedStatement::begins_transaction)
    }

    /// True if the message needs a snapshot that the client's transaction does not have yet. Applies to Parse
    /// and Bind, too, because the catalog may have to be queried for them.
    pub(super) fn needs_snapshot(&self, ctx: &mut Ctx<'_>, kind: u8, body: &[u8]) -> Result<bool, Halt> {
        if !self.snapshot_isolation.is_enabled
            || self.snapshot_isolation.snapshot_epoch.is_some()
            || self.status != TxStatus::InTransaction
        {
            return Ok(false);
        }

        let statement_needs_snapshot =
            |text: Option<&ReplicatedStatement>| text.is_none_or(|text| takes_snapshot(&text.query));
        Ok(match kind {
            frontend::QUERY => {
                takes_snapshot(&*self.parse_text(ctx, frontend::query(body).unwrap_or_default())?)
            }
            frontend::PARSE => takes_snapshot(
                &*self.parse_text(ctx, frontend::parse(body).map(|parse| parse.text).unwrap_or_default())?,
            ),
            frontend::BIND => match frontend::bind_head(body) {
                Ok(Some(head)) => statement_needs_snapshot(self.replicated_statement(head.statement)),
                Ok(None) | Err(_) => false,
            },
            frontend::EXECUTE => frontend::execute(body)
                .is_ok_and(|execute| statement_needs_snapshot(self.replicated_portal(execute.portal))),
            _ => false,
        })
    }

    /// Takes the snapshot of the client's transaction; the client's next message waits for that.
    pub(super) fn take_transaction_snapshot(&mut self, ctx: &mut Ctx<'_>, is_simple: bool) -> Halt {
        if let Err(halt) = self.attach_all_replicas(ctx, None) {
            return halt;
        }
        let mut flow = ReplicationFlow::new(TargetNodes::SnapshotOnly, false);
        flow.must_take_snapshot = true;
        flow.in_client_transaction = true;
        self.create_replicated_request(
            ctx,
            SyncGroup::default(),
            RequestEnd::Internal { is_simple },
            flow,
            None,
        );
        WaitFor::Replicas.into()
    }

    /// Returns the node for reads of the client's transaction. Snapshot and writes are the same on all nodes,
    /// but portals are not, so the transaction keeps its node.
    pub(super) fn transaction_read_replica(
        &mut self,
        ctx: &mut Ctx<'_>,
        executed: &[ReplicatedStatement],
    ) -> Option<NodeId> {
        self.snapshot_isolation.snapshot_epoch?;
        let known = self.snapshot_isolation.read_node;
        let node = known.or_else(|| self.balanced_replica(ctx, executed));
        self.snapshot_isolation.read_node = node.or(self.nodes.first().copied());
        self.snapshot_isolation.read_node
    }

    /// Records that the transaction has taken its snapshot.
    pub(super) fn record_snapshot(&mut self, ctx: &Ctx<'_>) {
        self.snapshot_isolation.snapshot_epoch = Some(ctx.catalog_epoch());
    }

    /// Resets the snapshot state at the end of a transaction, also before a chained one.
    pub(super) fn reset_snapshot_isolation(&mut self) {
        // Columns that were queried with an old snapshot are wrong for later transactions.
        if let Some(epoch) = self.snapshot_isolation.snapshot_epoch {
            self.table_cache.take_if(|tables| tables.epoch != epoch);
        }
        self.snapshot_isolation = SnapshotIsolation::new(self.snapshot_isolation.is_enabled);
    }

    /// True if the step needs no snapshot lock or has acquired it.
    pub(super) fn acquire_snapshot_lock(&self, ctx: &mut Ctx<'_>, next: &FlowStep) -> bool {
        let Some(request) = &self.request else { return true };
        let mode = match next {
            FlowStep::TakeSnapshot(_) => LockMode::Snapshot,
            FlowStep::SendMessages(_) if request.flow.is_autocommit_read => LockMode::Snapshot,
            _ if self.snapshot_isolation.has_visible_changes && request.flow.is_commit_step(next) => {
                LockMode::Commit
            }
            _ => return true,
        };
        ctx.shared.snapshot_lock.acquire(ctx.client.slot(), mode)
    }

    /// Lets the step wait for snapshots or commits of other transactions, up to a timeout.
    pub(super) fn wait_for_snapshot_lock(&mut self, ctx: &mut Ctx<'_>, next: FlowStep) {
        let Some(request) = &mut self.request else { return };
        if request.pending_step.replace(next).is_none() {
            ctx.client.end_cluster_wait();
        }
        let limit = ctx.config.failover_wait_timeout;
        if !ctx.can_wait_for(limit.max(MIN_LOCK_TIMEOUT)) {
            ctx.shared.snapshot_lock.release(ctx.client.slot());
            self.abort_pending_step(ctx, FlowError::LockTimeout);
        }
    }

    /// Cancels a step that waits for the snapshot lock. Returns false if none does.
    pub(crate) fn cancel_snapshot_lock_wait(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let waits = self.has_pending_step() && ctx.shared.snapshot_lock.is_waiting(ctx.client.slot());
        if waits {
            ctx.shared.snapshot_lock.release(ctx.client.slot());
            self.abort_pending_step(ctx, FlowError::Cancelled);
            ctx.client.wake();
        }
        waits
    }

    /// Releases the snapshot lock after all nodes have taken the snapshot.
    pub(super) fn release_snapshot_lock(&self, ctx: &mut Ctx<'_>) {
        if !self.snapshot_isolation.is_enabled {
            return;
        }
        let Some(request) = self.request.as_ref() else {
            return;
        };
        let is_taken =
            request.working_nodes.iter().all(|run| !run.awaited_replies.contains(&AwaitedReply::Snapshot));
        if is_taken && ctx.shared.snapshot_lock.mode(ctx.client.slot()) == Some(LockMode::Snapshot) {
            ctx.shared.snapshot_lock.release(ctx.client.slot());
        }
    }

    /// Takes the snapshot of the current transaction on these nodes.
    pub(super) fn take_snapshot(&mut self, ctx: &mut Ctx<'_>, nodes: &[NodeId]) {
        let is_internal = self.request.as_ref().is_some_and(|unit| !unit.flow.in_client_transaction);
        for node in nodes {
            self.send_internal_statements(
                ctx,
                *node,
                if is_internal { &BEGIN_REPEATABLE_READ } else { &SET_REPEATABLE_READ },
                AwaitedReply::Snapshot,
            );
        }
    }

    /// Rejects the client's next message, because its snapshot could not be taken.
    pub(super) fn report_snapshot_error(&mut self, ctx: &mut Ctx<'_>, is_simple: bool, reason: Vec<u8>) {
        if is_simple {
            self.reject_waiting_message(ctx, ErrorReply::FromServer(reason));
        } else {
            self.is_skipping = true;
            ctx.send(&reason);
        }
    }
}
