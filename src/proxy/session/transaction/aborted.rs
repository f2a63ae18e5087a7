//! A failed transaction that no server answers for: pgbalancer does that until the client ends it.
//!
//! pgbalancer answers BEGIN itself, so one of its own errors can fail a transaction that the primary does not know yet. The
//! responses are then those of a server in a failed transaction: 25P02 to everything except COMMIT and ROLLBACK.
//!
//! A transaction also ends up here if it has lost one node while another one was answering the client. Its next message then ends
//! the session (`proxy/session/failover/connection_loss.rs`).

use std::rc::Rc;

use super::end_transaction;
use crate::session::client::{Ctx, MAX_STATEMENT_LENGTH, bind_names};
use crate::session::core::Core;
use crate::session::core::state::{ServerState, starts_with_transaction_end};
use crate::session::halt::{ErrorReply, Halt, Step};
use crate::session::prepared::{Imitation, Portal, Prepared};
use base::wire::backend::{self, TxStatus};
use base::wire::frame::{self, Header};
use base::wire::{error_origin, frontend};
use routing::route::WriteKind;
use sql::{Kind, ParseOutcome, ParsedQuery};

/// A statement that is allowed in a failed transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AllowedStatement {
    Empty,
    /// COMMIT, PREPARE TRANSACTION or ROLLBACK, all of which roll back.
    End,
}

impl AllowedStatement {
    fn of(query: &ParsedQuery) -> Option<AllowedStatement> {
        if query.parse == ParseOutcome::Empty {
            return Some(AllowedStatement::Empty);
        }
        match query.single()?.kind {
            Kind::Commit { chain: false } | Kind::Rollback { chain: false } | Kind::PrepareTransaction => {
                Some(AllowedStatement::End)
            }
            _ => None,
        }
    }

    fn of_prepared(prepared: &Prepared) -> Option<AllowedStatement> {
        if prepared.console().is_some() { None } else { AllowedStatement::of(prepared.query()) }
    }
}

/// Returns PostgreSQL's error for a statement that is not allowed in a failed transaction.
fn refusal() -> ErrorReply {
    let text = "current transaction is aborted, commands ignored until end of transaction block";
    ErrorReply::Local(error_origin::TRANSACTION_ABORTED, text.to_owned())
}

/// Handles a client message in a transaction without server.
#[inline(never)]
pub(crate) fn aborted_message(ctx: &mut Ctx<'_>, core: &mut Core, header: Header, rest: &[u8]) -> Step {
    core.drain(ctx, None)?;
    if let Some(loss) = core.state.transaction().and_then(|tx| tx.aborted()?.loss()) {
        return Err(loss.into());
    }
    roll_back_aborted(ctx, core);
    match header.kind {
        frontend::BIND => aborted_bind(ctx, core, header, rest),
        frontend::FUNCTION_CALL => Err(refusal().into()),
        _ if header.length > MAX_STATEMENT_LENGTH => Err(refusal().into()),
        frontend::QUERY => aborted_query(ctx, core, header, rest),
        _ => aborted_short(ctx, core, header, rest),
    }
}

fn aborted_query(ctx: &mut Ctx<'_>, core: &mut Core, header: Header, rest: &[u8]) -> Step {
    let whole = rest.get(..header.length).ok_or(Halt::Incomplete)?;
    let text = frontend::query(frame::body(whole))?;
    let query = ctx.parse(text, core.state.gucs().encoding())?;
    ctx.log_statement(text);
    let Some(statement) = AllowedStatement::of(&query) else {
        if starts_with_transaction_end(&query) {
            // The rest of the string is rejected, too.
            end_aborted(ctx, core);
        }
        return Err(refusal().into());
    };
    let mut out = Vec::new();
    run_in_aborted(ctx, core, statement, &mut out);
    backend::put_ready(&mut out, core.state.status());
    ctx.send(&out);
    Ok(header.length)
}

/// Runs a statement that is allowed in a failed transaction.
fn run_in_aborted(ctx: &mut Ctx<'_>, core: &mut Core, statement: AllowedStatement, out: &mut Vec<u8>) {
    match statement {
        AllowedStatement::Empty => backend::put_empty_query(out),
        AllowedStatement::End => {
            end_aborted(ctx, core);
            backend::put_command_complete(out, "ROLLBACK");
        }
    }
}

fn aborted_bind(ctx: &mut Ctx<'_>, core: &mut Core, header: Header, rest: &[u8]) -> Step {
    let state = &core.state;
    let head = bind_names(header, rest)?;
    let prepared = existing_statement(state, head.statement)?;
    if AllowedStatement::of_prepared(&prepared).is_none() {
        return Err(refusal().into());
    }
    Imitation::new(ctx, core)
        .bind(head.portal, Portal::new(None, Some(prepared), WriteKind::No, None))
        .send();
    Ok(ctx.client.skip_or_stream(header, rest, None))
}

/// Handles Parse, Describe, Execute, Close and Flush.
fn aborted_short(ctx: &mut Ctx<'_>, core: &mut Core, header: Header, rest: &[u8]) -> Step {
    let whole = rest.get(..header.length).ok_or(Halt::Incomplete)?;
    let body = frame::body(whole);
    match header.kind {
        frontend::PARSE => aborted_parse(ctx, core, &frontend::parse(body)?, whole)?,
        frontend::DESCRIBE => aborted_describe(ctx, core, frontend::describe(body)?)?,
        frontend::EXECUTE => aborted_execute(ctx, core, frontend::execute(body)?.portal)?,
        frontend::CLOSE => Imitation::new(ctx, core).close(frontend::close(body)?).send(),
        _ => {}
    }
    Ok(header.length)
}

fn aborted_parse(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    parse: &frontend::Parse<'_>,
    whole: &[u8],
) -> Result<(), Halt> {
    let query = ctx.parse(parse.text, core.state.gucs().encoding())?;
    if AllowedStatement::of(&query).is_none() {
        return Err(refusal().into());
    }
    Imitation::new(ctx, core).parse(&query, whole)?.send();
    Ok(())
}

fn aborted_describe(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    target: frontend::Target<'_>,
) -> Result<(), ErrorReply> {
    let state = &core.state;
    let prepared;
    let parameters = if target.kind == frontend::STATEMENT {
        prepared = existing_statement(state, target.name)?;
        Some(prepared.parameters_without_result().ok_or_else(refusal)?)
    } else if allowed_portal(state, target.name).is_some() {
        None
    } else {
        return Err(refusal());
    };
    Imitation::new(ctx, core).describe(parameters, backend::put_no_data).send();
    Ok(())
}

/// Returns a prepared statement. PostgreSQL reports a missing one even in a failed transaction.
fn existing_statement(state: &ServerState, name: &[u8]) -> Result<Rc<Prepared>, ErrorReply> {
    if let Some(prepared) = state.prepared().statements().get(name) {
        return Ok(Rc::clone(prepared));
    }
    let (code, text) = match name {
        b"" => (error_origin::NO_UNNAMED_STATEMENT, "unnamed prepared statement does not exist".to_owned()),
        _ => (
            error_origin::NO_SUCH_STATEMENT,
            format!("prepared statement \"{}\" does not exist", String::from_utf8_lossy(name)),
        ),
    };
    Err(ErrorReply::Local(code, text))
}

/// Returns the statement of a portal that was bound since the transaction has no server.
fn allowed_portal(state: &ServerState, name: &[u8]) -> Option<AllowedStatement> {
    let portal = state.prepared().portals().get(name).filter(|portal| portal.node().is_none())?;
    AllowedStatement::of_prepared(portal.prepared()?)
}

fn aborted_execute(ctx: &mut Ctx<'_>, core: &mut Core, portal: &[u8]) -> Result<(), Halt> {
    let portal = allowed_portal(&core.state, portal).ok_or_else(refusal)?;
    let mut out = Vec::new();
    run_in_aborted(ctx, core, portal, &mut out);
    ctx.send(&out);
    Ok(())
}

/// Rolls back the transaction on its other nodes at once, to release its locks.
pub(super) fn roll_back_aborted(ctx: &mut Ctx<'_>, core: &mut Core) {
    if core.state.aborted().is_none_or(|aborted| !aborted.begin_rollback()) {
        return;
    }
    let Some(tx) = core.state.transaction() else { return };
    core.servers
        .links_mut()
        .iter_mut()
        .filter(|link| link.has_transaction(tx))
        .for_each(|link| link.roll_back(ctx));
}

/// Handles the end of the transaction by the client.
fn end_aborted(ctx: &mut Ctx<'_>, core: &mut Core) {
    roll_back_aborted(ctx, core);
    let write_node = core.state.transaction().and_then(|tx| tx.write_node());
    end_transaction(ctx, core, write_node, false, false);
    core.state.writes_mut().clear_announced_writes(&core.requests);
    core.state.close_portals();
    ctx.update_status(core.state.status());
    debug_assert!(core.state.status() == TxStatus::Idle);
}
