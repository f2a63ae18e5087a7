//! Retries statements that a node has rejected as a standby, without an error for the client.
//!
//! A standby returns 25006 or 0A000 if the routing rules have misjudged a statement: it is retried on the
//! primary. That is not remembered, or history would decide whether a request that cannot be retried fails. 0A000 for a prepared statement with changed types is an
//! answer for the client. If the presumed primary returns 25006, it may have become a standby: its role is
//! queried, and the statement waits for the new primary if so. A retry is possible as long as the client has
//! received only metadata of the response.

use std::rc::Rc;

use super::Failover;
use crate::base::types::NodeId;
use crate::base::wire::backend::{self, ErrorFields, TxStatus};
use crate::base::wire::{frame, frontend};
use crate::proxy::session::catalog::query_catalog;
use crate::proxy::session::client::Ctx;
use crate::proxy::session::core::Core;
use crate::proxy::session::core::requests::Requests;
use crate::proxy::session::core::servers::wait_for;
use crate::proxy::session::halt::{ClusterChange, ErrorReply, Halt};
use crate::proxy::session::node_choice::NodeChooser;
use crate::proxy::session::prepared::{PrepareSource, Prepared};
use crate::proxy::session::transaction::note_standby_rollback;
use crate::proxy::session::worker::WorkerTask;
use crate::routing::route::Question;
use crate::sql::ParsedQuery;

/// A read-only error that the client has not received.
pub(crate) enum ReadOnlyError {
    /// From a standby: the messages are replayed after its ReadyForQuery.
    FromStandby(NodeId),
    /// Any error after which the same messages are sent again, without a wait for a WAL position.
    Repeat(NodeId),
    /// From the primary, with its error: replayed as well, after a check of its role.
    FromPrimary(NodeId, Vec<u8>),
    /// The messages are replayed; they wait for the role of the node, or for a new primary.
    CheckingRole { node: NodeId, error: Vec<u8>, in_recovery: Option<bool> },
}

impl Failover {
    /// Stores the role that a node has reported.
    pub(crate) fn on_node_role(&mut self, ctx: &mut Ctx<'_>, of: NodeId, answer: &[u8]) {
        if let Some(ReadOnlyError::CheckingRole { node, in_recovery, .. }) =
            self.read_only_error.as_deref_mut()
            && *node == of
        {
            *in_recovery = Some(answer == b"t");
        }
        self.note_node_role(ctx, of, answer);
    }

    /// Handles an error of a node; returns whether to hide it, because the request will be retried.
    pub(crate) fn retry_read_only_error(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        node: NodeId,

        body: &[u8],
    ) -> bool {
        let fields = backend::error(body).unwrap_or_default();
        let read_only = fields.code == b"25006";
        if (!read_only && fields.code != b"0A000") || fields.is_changed_result_type() {
            // The client knows the old types: it must prepare the statement again.
            return false;
        }
        if ctx.client.is_read_only() {
            return false;
        }
        let can_retry = core.requests.can_retry_request();
        let write_node = core.state.write_node(ctx);
        // Without a write node, this one was the primary when it got the statement, or the statement needs the next one.
        if ctx.view.primary_or_home() == Some(node) || write_node.is_none() {
            return read_only && self.retry_primary_read_only_error(ctx, core, node, body, can_retry);
        }
        if write_node == Some(node) {
            // The retry would go to the same node.
            return false;
        }
        // The primary does not have the snapshot of a READ ONLY transaction, so a table might have other rows there.
        let reads_table = |query: &ParsedQuery| query.statements.iter().any(|one| !one.relations.is_empty());
        let needs_snapshot =
            core.has_snapshot_elsewhere(ctx) && core.requests.last_query().is_some_and(reads_table);
        let can_retry = can_retry && !needs_snapshot && core.requests.note_rejection(node);
        if can_retry {
            self.read_only_error = Some(Box::new(ReadOnlyError::FromStandby(node)));
        }
        can_retry
    }

    fn retry_primary_read_only_error(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        node: NodeId,
        body: &[u8],
        can_retry: bool,
    ) -> bool {
        if core.state.transaction().is_some_and(|tx| tx.is_read_only()) {
            return false;
        }
        ctx.shared.tasks.push(WorkerTask::CheckNodeRoles);
        ctx.shared.observed.set_verified_primary(None);
        let can_retry = can_retry
            && core.state.transaction().is_none()
            && !core.requests.has_effects()
            && !core.requests.is_current_replay();
        if can_retry {
            let mut error = vec![b'E'];
            error.extend_from_slice(&(body.len() as u32 + 4).to_be_bytes());
            error.extend_from_slice(body);
            self.read_only_error = Some(Box::new(ReadOnlyError::FromPrimary(node, error)));
        }
        can_retry
    }

    /// Drops a hidden error of a lost node.
    pub(crate) fn forget_read_only_error(&mut self, requests: &mut Requests, node: NodeId) {
        let is_from_node = |refused: &mut Box<ReadOnlyError>| match &**refused {
            ReadOnlyError::FromStandby(of)
            | ReadOnlyError::Repeat(of)
            | ReadOnlyError::FromPrimary(of, _) => *of == node,
            ReadOnlyError::CheckingRole { .. } => false,
        };
        if self.read_only_error.take_if(is_from_node).is_some() {
            requests.forget_error();
        }
    }

    /// Replays the client's messages after a hidden error; returns whether there was one.
    pub(crate) fn replay_after_read_only_error(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        chooser: &mut NodeChooser,
        node: NodeId,
    ) -> bool {
        match self.read_only_error.take().map(|error| *error) {
            Some(ReadOnlyError::FromStandby(of)) if of == node => {
                crate::log!(Log, "backend {} rejected a read as a standby, retrying on the primary", node);
            }
            Some(ReadOnlyError::Repeat(of)) if of == node => chooser.stop_position_queries(),
            Some(ReadOnlyError::FromPrimary(of, error)) if of == node => {
                self.read_only_error =
                    Some(Box::new(ReadOnlyError::CheckingRole { node, error, in_recovery: None }));
            }
            other => {
                self.read_only_error = other.map(Box::new);
                return false;
            }
        }

        note_standby_rollback(ctx, core);
        if core.servers.backend(ctx.pool, node).is_some_and(|backend| backend.tx != TxStatus::Idle)
            && let Some(link) = core.servers.attached_server(node)
        {
            // Only this node's part of the transaction has failed, not that of the write node.
            link.roll_back(ctx);
        }
        let messages = core.requests.abandon(ctx.shared, None, Some(0));
        // The rejected request has changed nothing.
        core.requests.confirm_read();
        requeue_messages(ctx, core, messages);
        true
    }

    /// Decides about a statement that the presumed primary has rejected; `Ok`: it may continue.
    /// Otherwise queries the role of the node, waits for the new primary, or gives up.
    pub(super) fn resolve_read_only_error(&mut self, ctx: &mut Ctx<'_>, core: &mut Core) -> Result<(), Halt> {
        let Some(ReadOnlyError::CheckingRole { node, in_recovery, .. }) = self.read_only_error.as_deref()
        else {
            return Ok(());
        };
        let (node, in_recovery) = (*node, *in_recovery);
        if ctx.view.primary_or_home().is_some_and(|primary| primary != node) {
            self.read_only_error = None;
            return Ok(());
        }
        let halt = match in_recovery {
            None => query_catalog(ctx, core, Question::InRecovery(node)),
            Some(true) => wait_for(ctx, &core.requests, ClusterChange::Primary),
            Some(false) => ErrorReply::no_node_available().into(),
        };
        let is_waiting = matches!(halt, Halt::Wait(_));
        if is_waiting && in_recovery == Some(true) {
            self.continue_primary_search(ctx, core);
        }
        Err(match self.read_only_error.take_if(|_| !is_waiting).map(|error| *error) {
            Some(ReadOnlyError::CheckingRole { error, .. }) => ErrorReply::FromServer(error).into(),
            _ => halt,
        })
    }

    /// Prepares a retry after a failed wait; returns false if it is not possible.
    pub(crate) fn retry_after_lsn_wait(
        &mut self,
        ctx: &mut Ctx<'_>,
        requests: &Requests,
        node: NodeId,
    ) -> bool {
        let now = ctx.shared.now;
        ctx.shared.observed.lagging_standbys_mut().add_timed_out(node, now);
        self.repeat_request(requests, node)
    }

    /// Repeats a query without the wait if the error has a position, which counts from the start of the text.
    pub(crate) fn retry_with_position(
        &mut self,
        requests: &Requests,
        chooser: &NodeChooser,
        node: NodeId,
        fields: &ErrorFields<'_>,
    ) -> bool {
        fields.position.is_some() && chooser.has_wait_prefix(requests) && self.repeat_request(requests, node)
    }

    fn repeat_request(&mut self, requests: &Requests, node: NodeId) -> bool {
        let can_retry = requests.can_retry_request();
        if can_retry {
            self.read_only_error = Some(Box::new(ReadOnlyError::Repeat(node)));
        }
        can_retry
    }
}

/// Puts messages before the buffered input.
pub(crate) fn requeue_messages(ctx: &mut Ctx<'_>, core: &mut Core, messages: Vec<u8>) {
    forget_requeued_objects(ctx, core, &messages);
    ctx.client.put_back(messages, 0);
    ctx.client.wake();
}

/// Removes the statements and portals that these messages will create again. A name that refers to
/// another statement keeps it, since the rejected Parse did not replace it.
fn forget_requeued_objects(ctx: &mut Ctx<'_>, core: &mut Core, messages: &[u8]) {
    for (header, whole) in frame::messages(messages) {
        let body = frame::body(whole);
        let is_from_message =
            |known: &Rc<Prepared>| matches!(known.source(), PrepareSource::Message(of) if **of == *whole);
        match header.kind {
            frontend::PARSE => {
                if let Ok(parse) = frontend::parse(body)
                    && core.state.prepared().statements().get(parse.name).is_some_and(is_from_message)
                {
                    core.state.prepared_mut().undefine(parse.name);
                    core.servers.close_on_other_nodes(ctx, parse.name);
                }
            }
            frontend::BIND => {
                if let Ok(Some(head)) = frontend::bind_head(body) {
                    core.state.prepared_mut().close_portal(head.portal);
                }
            }
            _ => {}
        }
    }
}
