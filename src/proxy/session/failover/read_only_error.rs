//! Retries statements that a node has rejected as a standby, without an error for the client.
//!
//! A standby returns 25006 or 0A000 if the routing rules have misjudged a statement: it is retried on the
//! primary. That is not remembered, or history would decide whether a request that cannot be retried fails. 0A000 for a prepared statement with changed types is an
//! answer for the client. If the presumed primary returns 25006, it may have become a standby: its role is
//! queried, and the statement waits if a new primary can be expected (`primary_search.rs`). A retry is possible as long as
//! the client has received only metadata of the response.
//!
//! A read is also retried on the primary if the host of the standby lacks a file that it needs, such as the library of an extension.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Failover;
use super::demoted_node::is_demotion_recent;
use super::recovery_conflict::is_missing_file;
use crate::session::catalog::query_catalog;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::servers::{Servers, wait_for};
use crate::session::halt::{ClusterChange, ErrorReply, Halt};
use crate::session::prepared::Prepared;
use crate::session::transaction::note_standby_rollback;
use crate::session::worker_state::WorkerTask;
use base::types::NodeId;
use base::wire::backend::{self, TxStatus};
use base::wire::{frame, frontend, sqlstate};
use routing::route::InfoQuery;
use sql::ParsedQuery;
use state::shm::{PgRole, ServerStart};

/// Minimum time between two queries to a former primary. Waiting sessions are retried once a second.
const ROLE_QUERY_INTERVAL: Duration = Duration::from_millis(500);

/// A read-only error that the client has not received.
pub(crate) enum ReadOnlyError {
    /// From a standby: the messages are replayed after its ReadyForQuery.
    FromStandby(NodeId),
    /// From the primary, with its error: replayed as well, after a check of its role.
    FromPrimary(Rejection),
    /// The messages are replayed; they wait for the role of the node, or for a new primary.
    CheckingRole(Rejection, RoleCheck),
}

/// The error 25006 of the presumed primary.
pub(crate) struct Rejection {
    node: NodeId,
    /// The server that the address of the node has led to.
    server: Option<ServerStart>,
    /// The complete ErrorResponse.
    error: Vec<u8>,
}

/// What the session knows of a node after its [`Rejection`].
#[derive(Clone, Copy)]
pub(crate) enum RoleCheck {
    Unanswered,
    /// The error has another cause than the role, such as `default_transaction_read_only`.
    OtherCause,
    Standby {
        answered_at: Instant,
    },
    /// The standby was promoted, or the address leads to a primary now.
    NewPrimary,
}

impl Failover {
    /// Stores the role that a node has reported.
    pub(crate) fn on_node_role(&mut self, ctx: &mut Ctx<'_>, servers: &Servers, node: NodeId, answer: &[u8]) {
        let role = match answer {
            b"t" => PgRole::Standby,
            b"f" => PgRole::Primary,
            _ => PgRole::Unknown,
        };
        let now = ctx.shared.now;
        let slot = servers.links().iter().find(|link| link.node() == node).map(|link| link.pool_slot());
        if let Some(slot) = slot {
            ctx.pool.connections.note_role(slot, role, now);
        }
        if let Some(ReadOnlyError::CheckingRole(rejection, check)) = self.read_only_error.as_deref_mut()
            && rejection.node == node
        {
            let is_same_server = servers.server_of(ctx.pool, node).flatten() == rejection.server;
            *check = match (*check, role) {
                (RoleCheck::Standby { .. }, PgRole::Standby | PgRole::Unknown) => {
                    if let Some(slot) = slot {
                        ctx.pool.renew_connection(slot, now);
                    }
                    RoleCheck::Standby { answered_at: now }
                }
                (_, PgRole::Standby) => RoleCheck::Standby { answered_at: now },
                (RoleCheck::Standby { .. }, PgRole::Primary) => RoleCheck::NewPrimary,
                (_, PgRole::Primary) if !is_same_server => RoleCheck::NewPrimary,
                (_, PgRole::Primary | PgRole::Unknown) => RoleCheck::OtherCause,
            };
        }
        self.note_node_role(ctx, node, role);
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
        let read_only = fields.sqlstate() == sqlstate::READ_ONLY_SQL_TRANSACTION;
        if !(read_only || fields.sqlstate() == sqlstate::FEATURE_NOT_SUPPORTED || is_missing_file(&fields))
            || fields.is_changed_result_type()
        {
            // The client knows the old types: it must prepare the statement again.
            return false;
        }
        if ctx.client.is_read_only() || (ctx.view.has_only_standbys && !is_demotion_recent(ctx)) {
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
            let mut error = vec![backend::ERROR_RESPONSE];
            error.extend_from_slice(&(body.len() as u32 + 4).to_be_bytes());
            error.extend_from_slice(body);
            let server = core.servers.server_of(ctx.pool, node).flatten();
            self.read_only_error =
                Some(Box::new(ReadOnlyError::FromPrimary(Rejection { node, server, error })));
        }
        can_retry
    }

    /// Drops a hidden error of a lost node.
    pub(crate) fn forget_read_only_error(&mut self, requests: &mut Requests, node: NodeId) {
        let is_from_node = |refused: &mut Box<ReadOnlyError>| match &**refused {
            ReadOnlyError::FromStandby(of) | ReadOnlyError::FromPrimary(Rejection { node: of, .. }) => {
                *of == node
            }
            ReadOnlyError::CheckingRole(..) => false,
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
        node: NodeId,
    ) -> bool {
        match self.read_only_error.take().map(|error| *error) {
            Some(ReadOnlyError::FromStandby(of)) if of == node => {
                base::log!(Log, "backend {} rejected a read as a standby, retrying on the primary", node);
            }
            Some(ReadOnlyError::FromPrimary(rejection)) if rejection.node == node => {
                self.read_only_error =
                    Some(Box::new(ReadOnlyError::CheckingRole(rejection, RoleCheck::Unanswered)));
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
            // Only this node's part of the transaction has failed, not the write node's part.
            link.roll_back(ctx);
        }
        let messages = core.requests.abandon(ctx.shared, None, true);
        // The rejected request has changed nothing.
        core.requests.confirm_read();
        requeue_messages(ctx, core, messages);
        true
    }

    /// Decides about a statement that the presumed primary has rejected; `Ok`: it may continue.
    /// Otherwise queries the role of the node, waits for the new primary, or gives up.
    pub(super) fn resolve_read_only_error(&mut self, ctx: &mut Ctx<'_>, core: &mut Core) -> Result<(), Halt> {
        let Some(&ReadOnlyError::CheckingRole(Rejection { node, .. }, check)) =
            self.read_only_error.as_deref()
        else {
            return Ok(());
        };
        let has_other_primary = ctx.view.primary_or_home().is_some_and(|primary| primary != node);
        if has_other_primary || matches!(check, RoleCheck::NewPrimary) {
            self.read_only_error = None;
            return Ok(());
        }
        let halt = match check {
            RoleCheck::Unanswered => query_catalog(ctx, core, InfoQuery::InRecovery(node)),
            RoleCheck::Standby { .. } if self.expects_new_primary(ctx, &core.servers, node) => {
                wait_for(ctx, &core.requests, ClusterChange::Primary)
            }
            _ => ErrorReply::no_node_available().into(),
        };
        if matches!(halt, Halt::Wait(_)) {
            if let RoleCheck::Standby { answered_at } = check
                && !self.query_next_node(ctx, core)
                && answered_at + ROLE_QUERY_INTERVAL <= ctx.shared.now
            {
                self.restart_primary_search(ctx, core, node);
            }
            return Err(halt);
        }
        // A node may be promoted before the next write.
        self.primary_search.replace_with(None);
        Err(match self.read_only_error.take().map(|error| *error) {
            Some(ReadOnlyError::CheckingRole(rejection, _)) => ErrorReply::FromServer(rejection.error).into(),
            _ => halt,
        })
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
        let is_from_message = |known: &Rc<Prepared>| known.strip_parse(whole).is_some();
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
