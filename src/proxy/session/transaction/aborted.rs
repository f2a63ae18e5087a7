//! A transaction after the loss of its server connection, or after a time limit: pgbalancer answers for the server
//! until it ends.
//!
//! The responses are those of a server in a failed transaction: 25P02 to everything except COMMIT and ROLLBACK. A
//! client that does not know of the cause yet gets that error first.
//!
//! On a direct connection, a transaction is lost only together with its connection, and clients rely on that. Consider an
//! import that sets a savepoint for each row and skips the rows that fail. It takes our error for the failure of one row,
//! and continues. Two rules keep such a client from believing in a commit that did not happen:
//!
//! * COMMIT of a lost transaction always fails. PostgreSQL answers COMMIT in a failed transaction with the tag ROLLBACK,
//!   which psycopg, SQLAlchemy and many others count as success.
//! * The session ends if the lost transaction has used savepoints, or if the client sends a savepoint command in it. An
//!   error is not enough: when its own savepoint command fails, psqlODBC rolls back, silently begins a new transaction,
//!   and commits the remaining rows.

use std::rc::Rc;

use super::end_transaction;
use crate::session::client::{Ctx, MAX_STATEMENT_LENGTH, bind_names};
use crate::session::core::Core;
use crate::session::core::state::{Aborted, ServerState, starts_with_transaction_end};
use crate::session::halt::{ErrorReply, Halt, Step};
use crate::session::prepared::{Imitation, Portal, Prepared};
use base::wire::backend::{self, TxStatus};
use base::wire::frame::{self, Header};
use base::wire::{frontend, sqlstate};
use routing::route::WriteKind;
use sql::{Kind, ParseOutcome, ParsedQuery, Statement};

/// A statement that is allowed in a failed transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AllowedStatement {
    Empty,
    Commit,
    Rollback,
}

impl AllowedStatement {
    fn of(query: &ParsedQuery) -> Option<AllowedStatement> {
        if query.parse == ParseOutcome::Empty {
            return Some(AllowedStatement::Empty);
        }
        match query.single()?.kind {
            Kind::Commit { chain: false } | Kind::PrepareTransaction => Some(AllowedStatement::Commit),
            Kind::Rollback { chain: false } => Some(AllowedStatement::Rollback),
            _ => None,
        }
    }

    fn of_prepared(prepared: &Prepared) -> Option<AllowedStatement> {
        if prepared.console().is_some() { None } else { AllowedStatement::of(prepared.query()) }
    }
}

/// True for SAVEPOINT, RELEASE and ROLLBACK TO, and for a statement that could not be parsed and may be one of them.
pub(crate) fn may_be_savepoint_command(statement: &Statement) -> bool {
    matches!(
        statement.run_statement().kind,
        Kind::Savepoint(_) | Kind::Release(_) | Kind::RollbackTo(_) | Kind::Unknown
    )
}

/// Returns the SQLSTATE and the message of the FATAL error for a lost transaction with savepoints.
///
/// Our 08006 promises that the session continues, so it becomes 57P01, as for a pinned session. Other codes tell the
/// client more than that, and are kept.
pub(crate) fn savepoint_loss_error(code: &'static str, message: &str) -> (&'static str, String) {
    let code = if code == sqlstate::CONNECTION_FAILURE { sqlstate::ADMIN_SHUTDOWN } else { code };
    (code, format!("{message}; the session has lost its savepoints"))
}

/// Ends the session if its transaction was lost and `uses_savepoints` is true.
fn check_savepoints(state: &ServerState, uses_savepoints: bool) -> Result<(), Halt> {
    match state.transaction().and_then(|tx| tx.aborted()?.loss()) {
        Some((code, message)) if uses_savepoints => {
            let (code, message) = savepoint_loss_error(code, message);
            Err(Halt::close(code, message))
        }
        _ => Ok(()),
    }
}

/// Ends the session if its transaction was lost and the query has a savepoint command.
fn check_savepoint_commands(state: &ServerState, query: &ParsedQuery) -> Result<(), Halt> {
    check_savepoints(state, query.statements.iter().any(may_be_savepoint_command))
}

/// Returns the error for a query that is not allowed in a failed transaction.
fn refusal_of(state: &mut ServerState, query: &ParsedQuery) -> ErrorReply {
    let commits = query
        .statements
        .first()
        .is_some_and(|it| matches!(it.kind, Kind::Commit { .. } | Kind::PrepareTransaction));
    let commit_error = if commits { state.aborted().and_then(Aborted::commit_error) } else { None };
    commit_error.unwrap_or_else(|| state.aborted_transaction_error())
}

/// Handles a client message in a transaction without server.
#[inline(never)]
pub(crate) fn aborted_message(ctx: &mut Ctx<'_>, core: &mut Core, header: Header, rest: &[u8]) -> Step {
    core.drain(ctx, None)?;
    roll_back_aborted(ctx, core);
    // The session is still open in this case only if another node was answering the client at the time of the loss.
    check_savepoints(&core.state, core.state.transaction().is_some_and(|tx| tx.has_used_savepoints()))?;
    match header.kind {
        frontend::BIND => aborted_bind(ctx, core, header, rest),
        frontend::FUNCTION_CALL => Err(core.state.aborted_transaction_error().into()),
        _ if header.length > MAX_STATEMENT_LENGTH => {
            // Such a text is not parsed, and a driver may have put its SAVEPOINT in front of it.
            check_savepoints(&core.state, true)?;
            Err(core.state.aborted_transaction_error().into())
        }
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
        check_savepoint_commands(&core.state, &query)?;
        let refusal = refusal_of(&mut core.state, &query);
        if starts_with_transaction_end(&query) {
            // The rest of the string is rejected, too.
            end_aborted(ctx, core);
        }
        return Err(refusal.into());
    };
    let mut out = Vec::new();
    run_in_aborted(ctx, core, statement, &mut out)?;
    backend::put_ready(&mut out, core.state.status());
    ctx.send(&out);
    Ok(header.length)
}

/// Runs a statement that is allowed in a failed transaction.
fn run_in_aborted(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    portal: AllowedStatement,
    out: &mut Vec<u8>,
) -> Result<(), ErrorReply> {
    if portal == AllowedStatement::Empty {
        backend::put_empty_query(out);
        return Ok(());
    }
    let commits = portal == AllowedStatement::Commit;
    let refusal = core.state.aborted().filter(|_| commits).and_then(Aborted::commit_error);
    end_aborted(ctx, core);
    if let Some(refusal) = refusal {
        return Err(refusal);
    }
    backend::put_command_complete(out, "ROLLBACK");
    Ok(())
}

fn aborted_bind(ctx: &mut Ctx<'_>, core: &mut Core, header: Header, rest: &[u8]) -> Step {
    let state = &mut core.state;
    let head = bind_names(header, rest)?;
    let prepared = existing_statement(state, head.statement)?;
    if AllowedStatement::of_prepared(&prepared).is_none() {
        check_savepoint_commands(state, prepared.query())?;
        return Err(refusal_of(state, prepared.query()).into());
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
        check_savepoint_commands(&core.state, &query)?;
        return Err(refusal_of(&mut core.state, &query).into());
    }
    Imitation::new(ctx, core).parse(&query, whole)?.send();
    Ok(())
}

fn aborted_describe(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    target: frontend::Target<'_>,
) -> Result<(), ErrorReply> {
    let state = &mut core.state;
    let prepared;
    let parameters = if target.kind == frontend::STATEMENT {
        prepared = existing_statement(state, target.name)?;
        Some(prepared.parameters_without_result().ok_or_else(|| state.aborted_transaction_error())?)
    } else if allowed_portal(state, target.name).is_some() {
        None
    } else {
        return Err(state.aborted_transaction_error());
    };
    Imitation::new(ctx, core).describe(parameters, backend::put_no_data).send();
    Ok(())
}

/// Returns a prepared statement. PostgreSQL reports a missing one even in a failed transaction.
fn existing_statement(state: &mut ServerState, name: &[u8]) -> Result<Rc<Prepared>, ErrorReply> {
    if let Some(prepared) = state.prepared().statements().get(name) {
        return Ok(Rc::clone(prepared));
    }
    if state.aborted().is_some_and(|aborted| !aborted.is_client_informed()) {
        return Err(state.aborted_transaction_error());
    }
    let text = match name {
        b"" => "unnamed prepared statement does not exist".to_owned(),
        _ => format!("prepared statement \"{}\" does not exist", String::from_utf8_lossy(name)),
    };
    Err(ErrorReply::Local(sqlstate::INVALID_SQL_STATEMENT_NAME, text))
}

/// Returns the statement of a portal that was bound since the transaction has no server.
fn allowed_portal(state: &ServerState, name: &[u8]) -> Option<AllowedStatement> {
    let portal = state.prepared().portals().get(name).filter(|portal| portal.node().is_none())?;
    AllowedStatement::of_prepared(portal.prepared()?)
}

fn aborted_execute(ctx: &mut Ctx<'_>, core: &mut Core, portal: &[u8]) -> Result<(), Halt> {
    let Some(portal) = allowed_portal(&core.state, portal) else {
        // The client may have bound the portal before the loss.
        if let Some(prepared) = core.state.prepared().portals().get(portal).and_then(|it| it.prepared()) {
            check_savepoint_commands(&core.state, prepared.query())?;
        }
        return Err(core.state.aborted_transaction_error().into());
    };
    let mut out = Vec::new();
    run_in_aborted(ctx, core, portal, &mut out)?;
    ctx.send(&out);
    Ok(())
}

/// Rolls back the transaction on its other nodes at once, to release its locks.
pub(crate) fn roll_back_aborted(ctx: &mut Ctx<'_>, core: &mut Core) {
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
pub(crate) fn end_aborted(ctx: &mut Ctx<'_>, core: &mut Core) {
    roll_back_aborted(ctx, core);
    let write_node = core.state.transaction().and_then(|tx| tx.write_node());
    end_transaction(ctx, core, write_node, false, false);
    core.state.writes_mut().clear_announced_writes(&core.requests);
    core.state.close_portals();
    ctx.update_status(core.state.status());
    debug_assert!(core.state.status() == TxStatus::Idle);
}
