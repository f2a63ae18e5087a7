//! What the Parse, Bind, Describe and Close messages of a client do to its statements and their copies.
//!
//! A *copy* is the client's statement, prepared again on a pooled connection that lacks it. A *shared copy* has a name that
//! pgbalancer derives from its content, so that several sessions can use it. A request is *outstanding* until the server has
//! answered it completely.
//!
//! The caller has already chosen the node, and has opened the sync group (the messages up to a Sync) there. If a
//! function here returns a wait, the client's message stays in the input and is handled again from the start, so
//! everything before a wait is safe to repeat.

use std::rc::Rc;

use super::StatementCopies;
use super::imitation::define_statement;
use super::known_types::{describe_entry, query_parameter_types};
use super::messages::{
    can_describe_empty, close_unnamed_statement, is_prepare_outstanding, prepare_empty,
    reject_parameter_count, reject_parsed_parameter_count, reserve_name, send_parse,
};
use super::own_plans::close_after_use;
use super::statement::{PrepareSource, Prepared, REJECTED_ID};
use crate::pool::{OutstandingRequest, Reply};
use crate::session::client::{Ctx, TOO_LONG_STATEMENT};
use crate::session::core::Core;
use crate::session::halt::{Halt, WaitFor};
use base::types::NodeId;
use base::wire::frame::Header;
use base::wire::frontend::{self, BindHead, Parse, Target};
use routing::route::WriteKind;
use sql::{Kind, ParsedQuery};
use state::shm::SessionCount;

impl StatementCopies {
    /// Adds the statement of a Parse message to the session, and sends the `whole` message to `node`. `write` is what routing
    /// has found that the statement writes.
    pub(crate) fn forward_parse(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        (node, write): (NodeId, WriteKind),
        parse: &Parse<'_>,
        query: &Rc<ParsedQuery>,
        whole: &[u8],
    ) {
        // If the name is in use, the client must get PostgreSQL's own error, which also fails the sync group and the
        // transaction. The node reports that error only if it has a statement of this name, too.
        let id = match core.state.prepared().statements().get(parse.name) {
            Some(existing) if !parse.name.is_empty() => {
                reserve_name(ctx, &core.servers, node, existing);
                REJECTED_ID
            }
            _ => define_statement(ctx, core, query, parse).id(),
        };
        ctx.client.log_unparsed(query, parse.text);
        if !parse.name.is_empty() {
            ctx.client.count(SessionCount::ClientParses, 1);
        }

        send_parse(ctx, core, node, parse.name, id, parse.text, whole);
        query_parameter_types(ctx, core, node, parse.name, id);
        self.note_parsed(&core.requests, id, node, write);
    }

    /// Makes `node` ready for the client's Bind, of which `body` has been received. `prepared` is `None` if the session has no
    /// statement of that name.
    ///
    /// Returns the ID of a shared copy if the Bind must be renamed to use that copy.
    pub(crate) fn prepare_for_bind(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        node: NodeId,
        prepared: Option<&Prepared>,
        head: &BindHead<'_>,
        body: &[u8],
    ) -> Result<Option<u64>, Halt> {
        let Some(prepared) = prepared else {
            if head.statement.is_empty() {
                close_unnamed_statement(ctx, &core.servers, node);
            }
            return Ok(None);
        };

        // PostgreSQL checks the number of parameters before it looks at the statement's tables or at a failed transaction
        // (`exec_bind_message`). Making a copy first could raise one of those other errors instead.
        let count = || frontend::bind(body).ok().map(|bind| bind.parameter_count);
        let is_rejected = reject_parameter_count(ctx, &core.servers, node, prepared, count)
            || (core.state.still_failed_on(&core.requests) == Some(node)
                && reject_parsed_parameter_count(ctx, &core.servers, node, prepared, count()));
        let mut shared_id = None;
        if !is_rejected {
            let values = body.get(head.portal.len() + head.statement.len() + 2..).unwrap_or_default();
            shared_id = self.provide_copy(ctx, core, node, prepared, body, values)?;
        }

        prepared.note_execution();
        close_after_use(ctx, core, node, prepared);
        core.servers.log_sent_message(ctx, node, "Bind: ", prepared.text());
        Ok(shared_id)
    }

    /// Makes `node` ready for the client's Describe of the statement `name`. `prepared` is `None` if the session has no such
    /// statement.
    pub(crate) fn prepare_for_describe(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        node: NodeId,
        name: &[u8],
        prepared: Option<&Prepared>,
    ) -> Result<(), Halt> {
        let Some(prepared) = prepared else {
            if name.is_empty() {
                close_unnamed_statement(ctx, &core.servers, node);
            }
            return Ok(());
        };
        wait_for_copy(ctx, core, node, name)?;

        // On a direct connection, the Describe of a statement without rows succeeds even in a failed transaction, or after its
        // table was dropped. A real copy would fail there, so the node describes an empty statement with the same parameters.
        let has_failed = core.state.still_failed_on(&core.requests) == Some(node);
        let avoids_analysis = has_failed || prepared.types().is_some();
        let can_be_empty = can_describe_empty(ctx, &core.servers, node, prepared);
        if can_be_empty && avoids_analysis {
            prepare_empty(ctx, &core.servers, node, prepared);
            Ok(())
        } else if can_be_empty && core.requests.outstanding() > 0 {
            // An earlier request may still fail the transaction, and then the empty statement is needed after all.
            Err(WaitFor::Responses.into())
        } else {
            self.ensure_prepared(ctx, core, node, prepared)
        }
    }
}

/// Delays a Parse message while it is unknown whether its name is free. An outstanding request may still drop the statement
/// that has the name, or the server may skip a Close for it.
pub(crate) fn wait_for_name(core: &Core, name: &[u8]) -> Result<(), WaitFor> {
    let is_taken = !name.is_empty() && core.state.prepared().statements().contains(name);
    if is_taken && core.requests.outstanding() > 0 {
        return Err(WaitFor::Responses);
    }
    wait_for_close(core, name)
}

/// Delays a message about a statement whose Close is outstanding. The server skips that Close after an earlier error in its
/// sync group, so it is not known yet whether the statement exists.
pub(crate) fn wait_for_close(core: &Core, name: &[u8]) -> Result<(), WaitFor> {
    if core.state.prepared().is_closing(&core.requests, name) { Err(WaitFor::Responses) } else { Ok(()) }
}

/// Waits if pgbalancer has sent a copy of this statement to `node` in an earlier sync group. That group may still fail, so it is
/// not known yet whether the node will have the copy.
pub(crate) fn wait_for_copy(
    ctx: &mut Ctx<'_>,
    core: &Core,
    node: NodeId,
    name: &[u8],
) -> Result<(), WaitFor> {
    ctx.may_wait_here()?;
    if is_prepare_outstanding(ctx, core, node, name) { Err(WaitFor::InternalQuery) } else { Ok(()) }
}

/// Sends the `received` part of a Parse message that is too long to keep. The session keeps only an `outline` of the text, so
/// the statement can never be copied, and exists only on `node`.
pub(crate) fn forward_long_parse(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    name: &[u8],
    query: Rc<ParsedQuery>,
    outline: &[u8],
    received: &[u8],
) {
    let source = PrepareSource::OnlyOnNode(node);
    let prepared = core.state.new_prepared(ctx, &core.requests, name, query, outline.into(), source);
    let id = prepared.id();
    core.state.prepared_mut().define(prepared);
    send_parse(ctx, core, node, name, id, TOO_LONG_STATEMENT.as_bytes(), received);
}

/// Sends the Bind at the start of `input` with the name of a shared copy, and returns the number of bytes consumed. The request
/// may have to be sent again on another connection, where that name means nothing, so the client's own message is kept for that
/// case.
pub(crate) fn forward_renamed_bind(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    header: Header,
    input: &[u8],
    head: &BindHead<'_>,
    name_on_server: &[u8],
) -> usize {
    let received = input.get(..header.length).unwrap_or(input);
    core.requests.note_sent(received);
    core.servers.send_own(ctx, node, |_, out| {
        frontend::put_renamed_bind(out, received, header.length, head, name_on_server)
    });
    ctx.client.skip_or_stream(header, input, Some(node))
}

/// Returns the statement whose types the answer to a Describe will tell.
///
/// A portal of the unnamed statement does not count. Clients usually parse that statement again for each execution, so its types
/// are not worth tracking.
pub(crate) fn described_statement(core: &Core, target: Target<'_>) -> Option<Rc<Prepared>> {
    let registry = core.state.prepared();
    if target.kind == frontend::STATEMENT {
        return registry.statements().get(target.name).cloned();
    }
    registry.portals().get(target.name)?.prepared().filter(|prepared| !prepared.name().is_empty()).cloned()
}

/// Sends the client's Describe to `node`. `prepared` is the result of [`described_statement`].
pub(crate) fn forward_describe(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    target: Target<'_>,
    prepared: Option<&Prepared>,
    whole: &[u8],
) {
    core.servers.log_sent_message(ctx, node, "", b"D message");
    core.requests.note_sync_group_message();
    let entry = describe_entry(prepared);
    if target.kind != frontend::STATEMENT
        && let Some(name) = unprepared_read(core, node, target.name)
    {
        // The portal runs `EXECUTE name`, but the node lacks that statement, and would answer NoData for a read that has rows.
        // Describing the missing statement raises an error instead, and the client learns why the copy has failed.
        let mut out = Vec::new();
        frontend::put_describe(&mut out, frontend::STATEMENT, name);
        core.requests.note_sent(whole);
        core.servers.connection(ctx.pool, node).send(ctx.wire, &out, [entry]);
    } else {
        core.forward(ctx, node, whole, entry);
    }
}

/// Returns the name of the SELECT that a portal runs with EXECUTE, if `node` could not prepare its copy of that SELECT.
fn unprepared_read<'a>(core: &'a Core, node: NodeId, portal: &[u8]) -> Option<&'a [u8]> {
    let registry = core.state.prepared();
    let Kind::Execute(name) = &registry.portals().get(portal)?.prepared()?.query().single()?.kind else {
        return None;
    };
    let read = registry.statements().get(&core.state.gucs().encoding().name(name))?;
    let has_failed = registry.failed_prepares(&core.requests, read.id()).any(|it| it.node() == node);
    (has_failed && read.query().single()?.kind == Kind::Select).then(|| read.name())
}

/// Removes a statement or portal from the session, and sends the client's Close to `node`.
///
/// The server may skip the message after an earlier error. So for a statement, the entry in the connection's queue has all that
/// `revert_skipped` needs to bring the statement back.
pub(crate) fn forward_close(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    target: Target<'_>,
    whole: &[u8],
) {
    let entry = if target.kind == frontend::STATEMENT {
        let id = core.state.prepared_mut().begin_close(target.name);
        let existed = core.servers.connection(ctx.pool, node).statements.remove(target.name) == Some(id);
        OutstandingRequest::Close {
            statement: Some((target.name.into(), id)),
            existed,
            reply: Reply::Forward,
        }
    } else {
        core.state.prepared_mut().close_portal(target.name);
        OutstandingRequest::Close { statement: None, existed: false, reply: Reply::Forward }
    };
    core.servers.log_sent_message(ctx, node, "", b"C message");
    core.requests.note_sync_group_message();
    core.forward(ctx, node, whole, entry);
}
