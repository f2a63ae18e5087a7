//! A transaction after the loss of its server connection, or after a time limit: pgbalancer answers for the server
//! until it ends.
//!
//! The responses are those of a server in a failed transaction: 25P02 to everything except COMMIT and
//! ROLLBACK, and the tag ROLLBACK to both. A client that does not know of the cause yet gets that error first,
//! also for COMMIT, since it might take the tag ROLLBACK for success.

use std::rc::Rc;

use crate::console;
use crate::pool::InternalQuery;
use crate::session::Session;
use crate::session::client::{ErrorReply, MAX_STATEMENT_LENGTH};
use crate::session::context::Ctx;
use crate::session::halt::{Halt, Step};
use crate::session::query::bind_names;
use crate::session::server::Servers;
use crate::session::state::{Portal, PrepareSource, Prepared};
use crate::sql::{Kind, ParseOutcome, ParsedQuery};
use crate::types::NodeId;
use crate::wire::backend::{self, TxStatus};
use crate::wire::frame::{self, Header};
use crate::wire::frontend;

/// Raises an error on any server; the savepoints of the transaction are kept.
const FAIL_TRANSACTION_SQL: &str = "ROLLBACK TO refused_by_pgbalancer";

/// State of a transaction without server.
pub(crate) struct Aborted {
    /// SQLSTATE and error message for the client.
    code: &'static str,
    message: String,
    /// The client has received the error.
    is_client_informed: bool,
    /// The transaction was rolled back on its other nodes.
    rolled_back: bool,
}

/// A statement that is allowed in a failed transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AllowedStatement {
    Empty,
    Commit,
    Rollback,
}

impl Aborted {
    pub(crate) fn new(code: &'static str, message: String, is_client_informed: bool) -> Aborted {
        Aborted { code, message, is_client_informed, rolled_back: false }
    }

    pub(crate) fn is_rolled_back(&self) -> bool {
        self.rolled_back
    }

    /// Returns the error for a rejected statement.
    fn next_error(&mut self) -> ErrorReply {
        if std::mem::replace(&mut self.is_client_informed, true) {
            let text = "current transaction is aborted, commands ignored until end of transaction block";
            ErrorReply::Local("25P02", text.to_owned())
        } else {
            ErrorReply::Local(self.code, self.message.clone())
        }
    }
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
        AllowedStatement::of(&prepared.query).filter(|_| prepared.console.is_none())
    }
}

impl Servers {
    /// Fails the transaction on a node where it is open.
    pub(crate) fn fail_on(&self, ctx: &mut Ctx<'_>, node: NodeId) {
        self.run_on(ctx, node, FAIL_TRANSACTION_SQL, InternalQuery::FailTransaction);
    }

    /// Runs an internal query on an attached node.
    pub(crate) fn run_on(&self, ctx: &mut Ctx<'_>, node: NodeId, sql: &str, purpose: InternalQuery) {
        if let Some(link) = self.links.iter().find(|link| link.node == node) {
            ctx.run_internal_query(link.pool_slot, sql, purpose);
        }
    }
}

impl Session {
    /// True if the server of the client's transaction is lost.
    #[inline]
    pub(crate) fn is_aborted(&self) -> bool {
        self.transaction.as_ref().is_some_and(|tx| tx.aborted.is_some())
    }

    fn aborted(&mut self) -> Option<&mut Aborted> {
        self.transaction.as_mut()?.aborted.as_deref_mut()
    }

    /// Handles a client message in a transaction without server.
    #[inline(never)]
    pub(crate) fn aborted_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        self.drain(ctx, None)?;
        self.roll_back_aborted(ctx);
        match header.kind {
            b'B' => self.aborted_bind(ctx, header, rest),
            kind if kind == b'F' || header.length > MAX_STATEMENT_LENGTH => {
                Err(self.aborted_transaction_error().into())
            }
            b'Q' => self.aborted_query(ctx, header, rest),
            _ => self.aborted_short(ctx, header, rest),
        }
    }

    fn aborted_transaction_error(&mut self) -> ErrorReply {
        self.aborted().map_or_else(ErrorReply::no_node_available, Aborted::next_error)
    }

    fn aborted_query(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let whole = rest.get(..header.length).ok_or(Halt::Incomplete)?;
        let text = match frontend::query(frame::body(whole)) {
            Ok(text) if console::parse_console_command(text).is_none() => text,
            // Console commands need no server.
            _ => return self.simple_query(ctx, header, rest),
        };
        let query = self.parse(ctx, text, self.state.gucs.encoding)?;
        self.log_statement(ctx, text);
        let Some(statement) = AllowedStatement::of(&query) else {
            let refusal = self.aborted_transaction_error();
            if starts_with_transaction_end(&query) {
                // The rest of the string is rejected, too.
                self.end_aborted(ctx);
            }
            return Err(refusal.into());
        };
        let mut out = Vec::new();
        self.run_in_aborted(ctx, statement, &mut out)?;
        backend::put_ready(&mut out, self.status());
        ctx.wire.send(self.client, &out);
        Ok(header.length)
    }

    /// Runs a statement that is allowed in a failed transaction.
    fn run_in_aborted(
        &mut self,
        ctx: &mut Ctx<'_>,
        portal: AllowedStatement,
        out: &mut Vec<u8>,
    ) -> Result<(), ErrorReply> {
        if portal == AllowedStatement::Empty {
            backend::put_empty_query(out);
            return Ok(());
        }
        let uninformed = self
            .aborted()
            .filter(|aborted| !aborted.is_client_informed && portal == AllowedStatement::Commit);
        let refusal = uninformed.map(Aborted::next_error);
        self.end_aborted(ctx);
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        backend::put_command_complete(out, "ROLLBACK");
        Ok(())
    }

    fn aborted_bind(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let head = bind_names(header, rest)?;
        let prepared = self.existing_statement(head.statement)?;
        if AllowedStatement::of_prepared(&prepared).is_none() {
            return Err(self.aborted_transaction_error().into());
        }
        self.prepared.portals.insert(head.portal, Portal { prepared: Some(prepared), ..Portal::default() });
        self.send_to_client(ctx, backend::put_bind_complete);
        Ok(self.input.skip_or_stream(header, rest, None))
    }

    /// Handles Parse, Describe, Execute, Close and Flush.
    fn aborted_short(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let whole = rest.get(..header.length).ok_or(Halt::Incomplete)?;
        let body = frame::body(whole);
        match header.kind {
            b'P' => self.aborted_parse(ctx, &frontend::parse(body)?, whole)?,
            b'D' => self.aborted_describe(ctx, frontend::describe(body)?)?,
            b'E' => self.aborted_execute(ctx, frontend::execute(body)?.portal)?,
            b'C' => self.close_locally(ctx, frontend::close(body)?),
            _ => {}
        }
        Ok(header.length)
    }

    fn aborted_parse(
        &mut self,
        ctx: &mut Ctx<'_>,
        parse: &frontend::Parse<'_>,
        whole: &[u8],
    ) -> Result<(), Halt> {
        let query = self.parse(ctx, parse.text, self.state.gucs.encoding)?;
        if AllowedStatement::of(&query).is_none() {
            return Err(self.aborted_transaction_error().into());
        }
        self.prepared.check_name_is_free(parse.name)?;
        self.add_statement(parse.name, &query, parse.text.into(), PrepareSource::Message(whole.into()));
        self.send_to_client(ctx, backend::put_parse_complete);
        Ok(())
    }

    fn aborted_describe(
        &mut self,
        ctx: &mut Ctx<'_>,
        target: frontend::Target<'_>,
    ) -> Result<(), ErrorReply> {
        let mut out = Vec::new();
        if target.kind == b'S' {
            let prepared = self.existing_statement(target.name)?;
            let Some(parameters) = prepared.parameters_without_result() else {
                return Err(self.aborted_transaction_error());
            };
            backend::put_parameter_description(&mut out, parameters);
        } else if self.allowed_portal(target.name).is_none() {
            return Err(self.aborted_transaction_error());
        }
        backend::put_no_data(&mut out);
        ctx.wire.send(self.client, &out);
        Ok(())
    }

    /// Returns a prepared statement. PostgreSQL reports a missing one even in a failed transaction.
    fn existing_statement(&mut self, name: &[u8]) -> Result<Rc<Prepared>, ErrorReply> {
        if let Some(prepared) = self.prepared.statements.get(name) {
            return Ok(Rc::clone(prepared));
        }
        if self.aborted().is_some_and(|aborted| !aborted.is_client_informed) {
            return Err(self.aborted_transaction_error());
        }
        let text = match name {
            b"" => "unnamed prepared statement does not exist".to_owned(),
            _ => format!("prepared statement \"{}\" does not exist", String::from_utf8_lossy(name)),
        };
        Err(ErrorReply::Local("26000", text))
    }

    /// Returns the statement of a portal that was bound since the transaction has no server.
    fn allowed_portal(&self, name: &[u8]) -> Option<AllowedStatement> {
        let portal = self.prepared.portals.get(name).filter(|portal| portal.node.is_none())?;
        AllowedStatement::of_prepared(portal.prepared.as_ref()?)
    }

    fn aborted_execute(&mut self, ctx: &mut Ctx<'_>, portal: &[u8]) -> Result<(), ErrorReply> {
        let Some(portal) = self.allowed_portal(portal) else {
            return Err(self.aborted_transaction_error());
        };
        let mut out = Vec::new();
        self.run_in_aborted(ctx, portal, &mut out)?;
        ctx.wire.send(self.client, &out);
        Ok(())
    }

    /// Fails the client's transaction after an error that pgbalancer itself has raised.
    /// As after an error of the server, only ROLLBACK TO and the end of the transaction are accepted then.
    pub(crate) fn fail_transaction(&mut self, ctx: &mut Ctx<'_>) {
        let is_alive = self.status() == TxStatus::InTransaction;
        let Some(tx) = self.transaction.as_mut().filter(|_| is_alive) else { return };
        tx.failed_on = tx.write_node;
        match tx.write_node {
            Some(node) => self.servers.fail_on(ctx, node),
            None => {
                tx.aborted = Some(Box::new(Aborted::new("25P02", String::new(), true)));
                self.roll_back_aborted(ctx);
            }
        }
    }

    /// Rolls back the transaction on its other nodes at once, to release its locks.
    pub(crate) fn roll_back_aborted(&mut self, ctx: &mut Ctx<'_>) {
        if self.aborted().is_none_or(|aborted| std::mem::replace(&mut aborted.rolled_back, true)) {
            return;
        }
        let Some(tx) = &self.transaction else { return };
        self.servers.links.iter_mut().filter(|link| tx.is_open_on(link)).for_each(|link| link.roll_back(ctx));
    }

    /// Handles the end of the transaction by the client.
    pub(crate) fn end_aborted(&mut self, ctx: &mut Ctx<'_>) {
        self.roll_back_aborted(ctx);
        let write_node = self.transaction.as_ref().and_then(|tx| tx.write_node);
        self.end_transaction(ctx, write_node, false, false);
        self.clear_announced_writes();
        self.close_portals();
        self.update_status(ctx);
        debug_assert!(self.status() == TxStatus::Idle);
    }
}

/// True for several statements in one string, if the first is COMMIT or ROLLBACK (also with AND CHAIN).
pub(crate) fn starts_with_transaction_end(query: &ParsedQuery) -> bool {
    matches!(query.statements.as_slice(), [first, _, ..] if first.kind.ends_transaction())
}
