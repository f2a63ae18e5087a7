//! Statements that a connection has under a name made of their content, so that all sessions share its plan and its batches.
//!
//! Only a single execution with a plain statement uses such a copy. Everything else refers to the name of the client.

use std::rc::Rc;

use super::StatementCopies;
use crate::base::types::NodeId;
use crate::base::wire::single_execution::SingleExecution;
use crate::base::wire::{frame, frontend};
use crate::proxy::pool::{ServerConn, is_shared_name, shared_name};
use crate::proxy::session::client::Ctx;
use crate::proxy::session::core::Core;
use crate::proxy::session::halt::Halt;
use crate::proxy::session::prepared::Prepared;

impl StatementCopies {
    /// Prepares the shared copy of a statement; returns false if that is not possible. An error would end a transaction.
    pub(crate) fn prepare_shared(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        node: NodeId,
        prepared: &Prepared,
    ) -> bool {
        let Some(id) = prepared.content_id().filter(|id| self.last_shared != Some(*id)) else { return false };
        let is_missing = core
            .servers
            .backend(ctx.pool, node)
            .is_some_and(|backend| !backend.shared_statements.contains(&id));
        if !is_missing || core.state.transaction().is_some() || !core.servers.has_shared_pool() {
            return false;
        }
        self.last_shared = Some(id);
        self.prepare_separately(ctx, core, node, Rc::new(prepared.shared_copy(id)), true);
        true
    }

    /// Offers the copy that was prepared to all sessions, if it has the types that the client knows. Otherwise the session
    /// uses its own statement, and gets the error for that.
    pub(super) fn on_shared_prepared(&mut self, backend: &mut ServerConn, copy: &Prepared, has_failed: bool) {
        self.descriptions.forget_node(backend.node);
        if backend.statements.remove(copy.name()) != Some(copy.id()) || has_failed {
            return backend.statements_to_close.push(copy.name().into());
        }
        self.last_shared = None;
        // The client would have this plan on a direct connection, too.
        backend.add_shared(copy.id(), 0);
    }
}

/// Appends the messages of a sync group with the name of the shared copy in its Bind. Returns false if the connection has no such copy,
/// or if an error about the parameters would show that name.
pub(crate) fn put_with_shared_name(
    backend: &mut ServerConn,
    prepared: &Prepared,
    execution: &SingleExecution<'_>,
    messages: &[u8],
    out: &mut Vec<u8>,
) -> bool {
    let Some(id) = prepared.content_id().filter(|id| backend.shared_statements.get(id).is_some()) else {
        return false;
    };
    let values = execution.bind_parameters();
    if frontend::bound_parameter_count(values)
        != prepared.types().map(|types| types.parameter_count().unwrap_or(0))
    {
        return false;
    }
    let name = shared_name(id);
    let length = (4 + execution.portal.len() + name.len() + 2 + values.len()) as u32;
    let behind = messages.get(frame::HEADER_LENGTH + execution.bind.len()..).unwrap_or_default();
    out.reserve(messages.len() + name.len());
    for part in [b"B", &length.to_be_bytes()[..], execution.portal, b"\0", &name, b"\0", values, behind] {
        out.extend_from_slice(part);
    }
    true
}

/// Rejects a name of a shared copy. A client that closed or replaced one would change the statements of all others.
pub(crate) fn check_statement_name(name: &[u8]) -> Result<(), Halt> {
    match is_shared_name(name) {
        true => Err(Halt::reject(
            "42939",
            format!("statement name \"{}\" is reserved by pgbalancer", String::from_utf8_lossy(name)),
        )),
        false => Ok(()),
    }
}
