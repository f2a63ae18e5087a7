//! Retries statements that a node has rejected as a standby, without an error for the client.
//!
//! A standby returns 25006 or 0A000 if the routing rules have misjudged a statement: it is retried on the
//! primary, and the misjudgement is remembered. 0A000 for a prepared statement with changed types is an
//! answer for the client. If the presumed primary returns 25006, it may have become a standby: its role is
//! queried, and the statement waits for the new primary if so. A retry is possible as long as the client has
//! received only metadata of the response.

use std::rc::Rc;

use super::state::Failover;
use crate::route::Question;
use crate::session::Session;
use crate::session::client::ErrorReply;
use crate::session::context::{Ctx, WorkerTask};
use crate::session::halt::{ClusterChange, Halt};
use crate::session::state::{PrepareSource, Prepared};
use crate::sql::ParsedQuery;
use crate::types::NodeId;
use crate::wire::backend::{ErrorFields, TxStatus};
use crate::wire::{frame, frontend};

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
}

impl Session {
    /// Handles an error of a node; returns whether to hide it, because the request will be retried.
    pub(crate) fn retry_read_only_error(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        fields: &ErrorFields<'_>,
        body: &[u8],
    ) -> bool {
        let read_only = fields.code == b"25006";
        if (!read_only && fields.code != b"0A000") || fields.is_changed_result_type() {
            // The client knows the old types: it must prepare the statement again.
            return false;
        }
        let can_retry = self.requests.can_retry_request();
        let write_node = self.write_node(ctx);
        // Without a write node, this one was the primary when it got the statement, or the statement needs the next one.
        if ctx.shared.view.primary == Some(node) || write_node.is_none() {
            return read_only && self.retry_primary_read_only_error(ctx, node, body, can_retry);
        }
        if write_node == Some(node) {
            // The retry would go to the same node.
            return false;
        }
        if let Some(query) = self.requests.last_query() {
            query.plans.note_refusal(ctx.shared.relations.epoch(&self.identity.key.database));
        }
        // The primary does not have the snapshot of a READ ONLY transaction, so a table might have other rows there.
        let reads_table = |query: &ParsedQuery| query.statements.iter().any(|one| !one.relations.is_empty());
        let needs_snapshot =
            self.has_snapshot_elsewhere(ctx) && self.requests.last_query().is_some_and(reads_table);
        let can_retry = can_retry && !needs_snapshot && self.requests.note_rejection(node);
        if can_retry {
            self.failover.read_only_error = Some(Box::new(ReadOnlyError::FromStandby(node)));
        }
        can_retry
    }

    fn retry_primary_read_only_error(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        body: &[u8],
        can_retry: bool,
    ) -> bool {
        if self.transaction.as_ref().is_some_and(|tx| tx.is_read_only()) {
            return false;
        }
        ctx.shared.tasks.push(WorkerTask::CheckNodeRoles);
        ctx.shared.observed.verified_primary = None;
        let can_retry = can_retry
            && self.transaction.is_none()
            && !self.requests.has_effects()
            && !self.requests.is_current_replay();
        if can_retry {
            let mut error = vec![b'E'];
            error.extend_from_slice(&(body.len() as u32 + 4).to_be_bytes());
            error.extend_from_slice(body);
            self.failover.read_only_error = Some(Box::new(ReadOnlyError::FromPrimary(node, error)));
        }
        can_retry
    }

    /// Drops a hidden error of a lost node.
    pub(crate) fn forget_read_only_error(&mut self, node: NodeId) {
        let is_from_node = |refused: &mut Box<ReadOnlyError>| match &**refused {
            ReadOnlyError::FromStandby(of)
            | ReadOnlyError::Repeat(of)
            | ReadOnlyError::FromPrimary(of, _) => *of == node,
            ReadOnlyError::CheckingRole { .. } => false,
        };
        if self.failover.read_only_error.take_if(is_from_node).is_some() {
            self.requests.forget_error();
        }
    }

    /// Replays the client's messages after a hidden error; returns whether there was one.
    pub(crate) fn replay_after_read_only_error(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        status: TxStatus,
    ) -> bool {
        match self.failover.read_only_error.take().map(|error| *error) {
            Some(ReadOnlyError::FromStandby(of)) if of == node => {
                crate::log!(Log, "backend {} rejected a read as a standby, retrying on the primary", node);
            }
            Some(ReadOnlyError::Repeat(of)) if of == node => self.writes.positions_queried = true,
            Some(ReadOnlyError::FromPrimary(of, error)) if of == node => {
                self.failover.read_only_error =
                    Some(Box::new(ReadOnlyError::CheckingRole { node, error, in_recovery: None }));
            }
            other => {
                self.failover.read_only_error = other.map(Box::new);
                return false;
            }
        }

        self.note_standby_rollback(ctx);
        if status != TxStatus::Idle
            && let Some(link) = self.servers.attached_server(node)
        {
            // Only this node's part of the transaction has failed, not that of the write node.
            link.roll_back(ctx);
        }
        let messages = self.requests.abandon(ctx.shared, None, Some(0));
        // The rejected request has changed nothing.
        self.requests.confirm_read();
        self.requeue_messages(ctx, messages);
        true
    }

    /// Puts messages before the buffered input.
    pub(crate) fn requeue_messages(&mut self, ctx: &mut Ctx<'_>, mut messages: Vec<u8>) {
        self.forget_requeued_objects(ctx, &messages);
        messages.append(&mut self.input.bytes);
        self.input.bytes = messages;
        self.wake();
    }

    /// Removes the statements and portals that these messages will create again. A name that refers to
    /// another statement keeps it, since the rejected Parse did not replace it.
    fn forget_requeued_objects(&mut self, ctx: &mut Ctx<'_>, messages: &[u8]) {
        for (header, whole) in frame::messages(messages) {
            let body = frame::body(whole);
            let is_from_message =
                |known: &Rc<Prepared>| matches!(&known.source, PrepareSource::Message(of) if **of == *whole);
            match header.kind {
                b'P' => {
                    if let Ok(parse) = frontend::parse(body)
                        && self.prepared.statements.get(parse.name).is_some_and(is_from_message)
                    {
                        self.prepared.statements.remove(parse.name);
                        self.servers.close_on_other_nodes(ctx, parse.name);
                    }
                }
                b'B' => {
                    if let Ok(Some(head)) = frontend::bind_head(body) {
                        self.prepared.portals.remove(head.portal);
                    }
                }
                _ => {}
            }
        }
    }

    /// Decides about a statement that the presumed primary has rejected; `Ok`: it may continue.
    /// Otherwise queries the role of the node, waits for the new primary, or gives up.
    pub(crate) fn resolve_read_only_error(&mut self, ctx: &mut Ctx<'_>) -> Result<(), Halt> {
        let Some(ReadOnlyError::CheckingRole { node, in_recovery, .. }) =
            self.failover.read_only_error.as_deref()
        else {
            return Ok(());
        };
        let (node, in_recovery) = (*node, *in_recovery);
        if ctx.shared.view.primary.is_some_and(|primary| primary != node) {
            self.failover.read_only_error = None;
            return Ok(());
        }
        let halt = match in_recovery {
            None => self.query_catalog(ctx, Question::InRecovery(node)),
            Some(true) => self.wait_for(ctx, ClusterChange::Primary),
            Some(false) => ErrorReply::no_node_available().into(),
        };
        let is_waiting = matches!(halt, Halt::Wait(_));
        if is_waiting && in_recovery == Some(true) {
            self.continue_primary_search(ctx);
        }
        Err(match self.failover.read_only_error.take_if(|_| !is_waiting).map(|error| *error) {
            Some(ReadOnlyError::CheckingRole { error, .. }) => ErrorReply::FromServer(error).into(),
            _ => halt,
        })
    }
}
