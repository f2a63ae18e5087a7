//! The registry of prepared statements and portals. It includes those that pgbalancer answers itself, since all
//! share their names, and those of replicated sessions.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use super::ServerState;
use super::database_rights::DatabaseRights;
use crate::pool::{NameMap, OutstandingRequest, Reply, ServerConn};
use crate::session::client::{Charge, Client, Ctx};
use crate::session::core::requests::Requests;
use crate::session::halt::ErrorReply;
use crate::session::prepared::{PrepareSource, Prepared, REJECTED_ID};
use admin::console::{self, ConsoleCommand};
use base::sys::random::secret_hash;
use base::types::NodeId;
use base::wire::backend::{self, ErrorFields};
use base::wire::{frontend, sqlstate};
use routing::route::{Target, WriteKind};
use sql::{Kind, ParsedQuery};
use state::shm::PinCause;

/// The statements and portals that the client can refer to by name.
#[derive(Default)]
pub(crate) struct PreparedStatements {
    /// Lasts from the Parse of a statement such as DROP DATABASE to its execution.
    pub(super) database_rights: Option<Box<DatabaseRights>>,
    pub(super) statements: NameMap<Rc<Prepared>>,
    portals: NameMap<Portal>,

    /// Number of the statement that was created last.
    last_statement: u64,
    /// Statements with an unanswered Close.
    closing: Vec<Rc<Prepared>>,
    failed_prepares: Vec<FailedPrepare>,
    /// A statement is or was too long to be copied to another connection.
    has_uncopyable_statement: bool,
}

share_default!(PreparedStatements);

/// A bound portal.
#[derive(Clone, Default)]
pub(crate) struct Portal {
    /// `None`: pgbalancer answers for it, as it belongs to the console or to a transaction without server. Or the query
    /// cache has answered its read.
    node: Option<NodeId>,
    prepared: Option<Rc<Prepared>>,
    write: WriteKind,
    /// Process ID in the parameters, if the statement signals a process.
    signaled_pid: Option<i32>,
    console: Option<Box<ConsolePortal>>,
    has_run: Cell<bool>,
    /// True for the unnamed portal once it has returned all its rows.
    is_exhausted: Cell<bool>,
    /// The portal signals a process, and its result is binary.
    signals_in_binary: bool,
    /// Its statement with the values of the parameters, if they decide about settings.
    bound: Option<Rc<ParsedQuery>>,
    cached: Option<Rc<CachedBind>>,
}

/// The Bind of a read that the query cache has answered.
struct CachedBind {
    parameters: Box<[u8]>,
    _charge: Charge,
}

/// The portal of a console command.
#[derive(Clone)]
pub(crate) struct ConsolePortal {
    command: Rc<ConsoleCommand>,
    /// Result formats from Bind.
    formats: Vec<i16>,
    /// Rows left for the next Execute; `None` before the first one.
    remaining_rows: Option<VecDeque<Vec<String>>>,
    charges: Vec<Charge>,
}

/// A statement that a node could not prepare for the current request.
pub(crate) struct FailedPrepare {
    prepared: Rc<Prepared>,
    node: NodeId,
    request_number: u64,
    /// Body of the ErrorResponse.
    error: Rc<[u8]>,
}

impl FailedPrepare {
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }
}

impl PreparedStatements {
    pub(crate) fn portals(&self) -> &NameMap<Portal> {
        &self.portals
    }

    pub(crate) fn closing(&self) -> &[Rc<Prepared>] {
        &self.closing
    }

    /// Returns the unnamed statement if a second Parse of this text would bypass the proof of its remembered types.
    pub(crate) fn unused_description(&self, text: &[u8]) -> Option<&Rc<Prepared>> {
        self.statements.get(b"").filter(|it| it.has_unused_description(text))
    }

    pub(crate) fn has_uncopyable_statement(&self) -> bool {
        self.has_uncopyable_statement
    }

    pub(crate) fn statements(&self) -> &NameMap<Rc<Prepared>> {
        &self.statements
    }

    /// Adds or replaces a portal.
    pub(crate) fn bind(&mut self, name: &[u8], portal: Portal) {
        self.portals.insert(name, portal);
    }

    /// Checks the name in a Parse message that no server gets; returns PostgreSQL's error if it is in use.
    pub(crate) fn check_name_is_free(&self, name: &[u8]) -> Result<(), ErrorReply> {
        if name.is_empty() || !self.statements.contains(name) {
            return Ok(());
        }
        let name = String::from_utf8_lossy(name);
        Err(ErrorReply::Local(
            sqlstate::DUPLICATE_PREPARED_STATEMENT,
            format!("prepared statement \"{name}\" already exists"),
        ))
    }

    /// Returns the portal of this name, if it belongs to a console command.
    #[inline]
    pub(crate) fn console_portal(&mut self, name: &[u8]) -> Option<&mut ConsolePortal> {
        self.portals.get_mut(name)?.console.as_deref_mut()
    }

    /// Removes the statement with the first unanswered Close for this id.
    pub(crate) fn confirm_close(&mut self, id: u64) {
        if let Some(at) = self.closing.iter().position(|closing| closing.had_id(id)) {
            self.closing.remove(at);
        }
    }

    /// Removes the statement with the last unanswered Close for this id, which the server has skipped.
    fn take_not_closed(&mut self, id: u64) -> Option<Rc<Prepared>> {
        let at = self.closing.iter().rposition(|closing| closing.had_id(id))?;
        Some(self.closing.remove(at))
    }

    /// Replaces the statement with this id, also if it is being closed: the server may skip the Close.
    pub(crate) fn replace(&mut self, id: u64, new: &Rc<Prepared>) {
        for closing in self.closing.iter_mut().filter(|closing| closing.id() == id) {
            *closing = Rc::clone(new);
        }
        if self.statements.get(new.name()).is_some_and(|prepared| prepared.id() == id) {
            self.statements.insert(new.name(), Rc::clone(new));
        }
    }

    /// True if an outstanding sync group closes a statement of this name. If that sync group fails, the name keeps its
    /// statement, whatever was parsed after the Close.
    pub(crate) fn is_closing(&self, requests: &Requests, name: &[u8]) -> bool {
        requests.outstanding() > 0 && self.closing.iter().any(|closing| *closing.name() == *name)
    }

    /// Returns the console command of a statement or portal, with the formats of its result.
    pub(crate) fn console_target(
        &mut self,
        target: frontend::Target<'_>,
    ) -> Option<(Rc<ConsoleCommand>, Vec<i16>)> {
        if target.kind == frontend::STATEMENT {
            return Some((self.statements.get(target.name)?.console().cloned()?, Vec::new()));
        }
        self.console_portal(target.name).map(|portal| (Rc::clone(&portal.command), portal.formats.clone()))
    }

    /// Restores the previous meaning of statement names after the server has skipped these messages.
    /// `backend`: the connection, unless it is lost.
    pub(crate) fn revert_skipped(
        &mut self,
        mut backend: Option<&mut ServerConn>,
        skipped: impl IntoIterator<Item = OutstandingRequest, IntoIter: DoubleEndedIterator>,
    ) {
        // A later sync group may have replaced the unnamed statement already. With the same text, it has the same id.
        let is_unnamed_replaced =
            backend.iter().flat_map(|backend| backend.outstanding.iter()).any(|request| match request {
                OutstandingRequest::Parse { name, reply: Reply::Forward, .. } => name.is_empty(),
                _ => false,
            });
        for request in skipped.into_iter().rev() {
            match request {
                OutstandingRequest::Parse { name, .. } if name.is_empty() && is_unnamed_replaced => {}
                OutstandingRequest::Parse { name, id, reply } => {
                    if let Some(backend) = backend.as_deref_mut()
                        && backend.forget_statement(&name, id)
                        && id == REJECTED_ID
                    {
                        // The reserved name is not needed any more.
                        backend.statements_to_close.push(name.clone());
                    }
                    if reply == Reply::Forward
                        && self.statements.get(&name).is_some_and(|prepared| prepared.had_id(id))
                    {
                        self.statements.remove(&name);
                    }
                }
                // The Parse may have succeeded, but no Bind may use a copy with unknown columns.
                OutstandingRequest::CopyCheck(check) => {
                    if let Some(backend) = backend.as_deref_mut()
                        && backend.forget_statement(&check.name, check.id)
                    {
                        backend.statements_to_close.push(check.name);
                    }
                }
                OutstandingRequest::Prepare { name, id } => {
                    if let Some(backend) = backend.as_deref_mut() {
                        backend.forget_statement(&name, id);
                    }
                }
                OutstandingRequest::Close { statement: Some((name, id)), existed: is_there, reply } => {
                    let closed = if reply == Reply::Hide { None } else { self.take_not_closed(id) };
                    match backend.as_deref_mut() {
                        Some(backend) if is_there => {
                            backend
                                .statements
                                .insert(&name, closed.as_ref().map_or(id, |closed| closed.id()));
                        }
                        // The server may still have it: close it before the name is used there again.
                        Some(backend) => backend.statements_to_close.push(name.clone()),
                        None => {}
                    }
                    if let Some(closed) = closed {
                        self.statements.insert(&name, closed);
                    }
                }
                _ => {}
            }
        }
    }

    /// Returns the failed attempts to prepare a statement for the current request.
    pub(crate) fn failed_prepares(
        &self,
        requests: &Requests,
        id: u64,
    ) -> impl Iterator<Item = &FailedPrepare> {
        let is_current = move |failed: &&FailedPrepare| {
            failed.prepared.id() == id && failed.request_number == requests.request_number()
        };
        self.failed_prepares.iter().filter(is_current)
    }

    /// Returns why a node could not prepare the statement that it rejects as unknown, or because the transaction has
    /// failed since. `error`: the node's error.
    pub(crate) fn error_of_failed_prepare(
        &self,
        requests: &Requests,
        node: NodeId,
        error: &ErrorFields<'_>,
    ) -> Option<Rc<[u8]>> {
        let is_about = |name: &[u8]| {
            error.sqlstate() == sqlstate::IN_FAILED_SQL_TRANSACTION
                || (!name.is_empty() && error.reports_missing_statement(name))
        };
        let answered = requests.oldest_unanswered();
        let is_rejected = |failed: &&FailedPrepare| {
            failed.node == node && failed.request_number == answered && is_about(failed.prepared.name())
        };
        self.failed_prepares.iter().find(is_rejected).map(|failed| Rc::clone(&failed.error))
    }

    /// Records the error of a node that could not prepare a statement for this request.
    pub(crate) fn note_failed_prepare(
        &mut self,
        prepared: Rc<Prepared>,
        node: NodeId,
        request_number: u64,
        error: Rc<[u8]>,
    ) {
        self.failed_prepares.retain(|failed| failed.request_number == request_number);
        self.failed_prepares.push(FailedPrepare { prepared, node, request_number, error });
    }

    /// Adds or replaces a statement.
    pub(crate) fn define(&mut self, prepared: impl Into<Rc<Prepared>>) {
        let prepared = prepared.into();
        self.statements.insert(prepared.name(), Rc::clone(&prepared));
    }

    /// Removes a statement; returns whether there was one.
    pub(crate) fn undefine(&mut self, name: &[u8]) -> bool {
        self.statements.remove(name).is_some()
    }

    pub(crate) fn close_portal(&mut self, name: &[u8]) {
        self.portals.remove(name);
    }

    /// Removes a statement until the server has confirmed or skipped its Close; returns its id, or 0.
    pub(crate) fn begin_close(&mut self, name: &[u8]) -> u64 {
        let prepared = self.statements.remove(name);
        let id = prepared.as_ref().map_or(0, |prepared| prepared.id());
        self.closing.extend(prepared);
        id
    }

    /// Removes what only a lost connection to this node had.
    pub(crate) fn forget_node(&mut self, node: NodeId) {
        self.portals.retain(|portal| portal.node != Some(node));
        self.statements.retain(
            |prepared| !matches!(prepared.source(), PrepareSource::OnlyOnNode(only) if *only == node),
        );
    }
}

impl Portal {
    pub(crate) fn signals_in_binary(&self) -> bool {
        self.signals_in_binary
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted.get()
    }

    pub(crate) fn bound(&self) -> Option<&Rc<ParsedQuery>> {
        self.bound.as_ref()
    }

    /// Takes the arguments of `set_config` from the body of the Bind message.
    pub(crate) fn with_values(self, bind: &[u8]) -> Portal {
        let bound = self.prepared.as_ref().and_then(|it| {
            it.query().with_bound_settings(|number| Some(frontend::bound_value(bind, number).ok()??.0))
        });
        let signals_in_binary =
            self.signaled_pid.is_some() && frontend::bind(bind).is_ok_and(|it| it.formats == [1]);
        Portal { bound: bound.map(Rc::new), signals_in_binary, ..self }
    }

    /// Records an Execute for the portal with this name; returns whether there was one before.
    pub(crate) fn note_execute(&self, name: &[u8], max_rows: i32) -> bool {
        self.is_exhausted.set(name.is_empty() && max_rows == 0);
        self.has_run.replace(true)
    }

    pub(crate) fn signaled_pid(&self) -> Option<i32> {
        self.signaled_pid
    }

    pub(crate) fn prepared(&self) -> Option<&Rc<Prepared>> {
        self.prepared.as_ref()
    }

    pub(crate) fn write(&self) -> WriteKind {
        self.write
    }

    pub(crate) fn node(&self) -> Option<NodeId> {
        self.node
    }

    /// Creates the portal of a statement that is no console command.
    pub(crate) fn new(
        node: Option<NodeId>,
        prepared: Option<Rc<Prepared>>,
        write: WriteKind,
        signaled_pid: Option<i32>,
    ) -> Portal {
        Portal { node, prepared, write, signaled_pid, ..Portal::default() }
    }

    /// Creates the portal of a read that the query cache has answered. `parameters`: the Bind behind its names.
    pub(crate) fn of_cached_read(client: &mut Client, prepared: Rc<Prepared>, parameters: &[u8]) -> Portal {
        let bind = CachedBind { parameters: parameters.into(), _charge: client.charge(parameters.len()) };
        Portal { prepared: Some(prepared), cached: Some(Rc::new(bind)), ..Portal::default() }
    }

    /// Returns the statement and the parameters of such a portal.
    pub(crate) fn cached_read(&self) -> Option<(&Rc<Prepared>, &[u8])> {
        let bind = self.cached.as_ref()?;
        Some((self.prepared.as_ref()?, &*bind.parameters))
    }

    /// Creates the portal of a console command.
    pub(crate) fn of_console(
        prepared: Rc<Prepared>,
        command: Rc<ConsoleCommand>,
        formats: Vec<i16>,
        charge: Charge,
    ) -> Portal {
        let console =
            Some(Box::new(ConsolePortal { command, formats, remaining_rows: None, charges: vec![charge] }));
        Portal { prepared: Some(prepared), console, ..Portal::default() }
    }
}

impl ServerState {
    /// Creates a statement. Other sessions recognize it on a shared connection only when its types are known
    /// (`learn_types`): the same text may have been prepared there before a table has changed.
    pub(crate) fn new_prepared(
        &mut self,
        ctx: &mut Ctx<'_>,
        requests: &Requests,
        name: &[u8],
        query: Rc<ParsedQuery>,
        text: Rc<[u8]>,
        source: PrepareSource,
    ) -> Prepared {
        ctx.renew_kept_statements();
        let literal_settings = self.settings_of_literals(&text);
        let source = match requests.sync_group_node() {
            Some(node) if literal_settings.is_some() && self.may_literals_change(requests) => {
                PrepareSource::OnlyOnNode(node)
            }
            _ => source,
        };
        self.prepared.last_statement += 1;
        let unique = secret_hash(&(ctx.client.number(), self.prepared.last_statement));
        self.prepared.has_uncopyable_statement |= matches!(source, PrepareSource::OnlyOnNode(_));
        Prepared::new(ctx.client, unique, name, query, text, source, literal_settings)
    }

    pub(crate) fn add_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        requests: &Requests,
        name: &[u8],
        query: &Rc<ParsedQuery>,
        text: Rc<[u8]>,
        source: PrepareSource,
    ) -> u64 {
        let prepared = self.new_prepared(ctx, requests, name, Rc::clone(query), text, source);
        let id = prepared.id();
        self.prepared.define(prepared);
        id
    }

    /// Closes all portals of the client, as servers do at the end of a transaction.
    pub(crate) fn close_portals(&mut self) {
        if let Some(prepared) = self.prepared.used_mut() {
            prepared.portals.clear();
        }
    }

    /// True for a prepared statement that the session does not know. It was perhaps prepared by a statement
    /// that could not be parsed, and may write.
    pub(crate) fn is_unknown_statement(&self, target: &Target) -> bool {
        matches!(target, Target::Prepared(name)
            if [PinCause::UnknownState, PinCause::PreparedStatement].iter().any(|it| self.pinned.has(*it))
                && !self.prepared.statements.contains(&self.gucs.encoding.name(name)))
    }

    /// Returns the portal of a Bind message that a statement refers to by a cursor name. Only its node has
    /// it; for DECLARE, that node reports the duplicate name.
    pub(crate) fn portal_used_as_cursor(&self, query: &ParsedQuery) -> Option<&Portal> {
        query.statements.iter().find_map(|statement| match &statement.kind {
            Kind::Fetch(name) | Kind::CloseCursor(Some(name)) | Kind::Declare { name, .. } => {
                self.prepared.portals.get(&self.gucs.encoding.name(name))
            }
            _ => None,
        })
    }

    /// Returns the only node that has a prepared statement, because it is too long to copy.
    /// Applies to EXECUTE, and to a PREPARE of the same name, which that node must reject.
    pub(crate) fn only_node_with_statement(&self, query: &ParsedQuery) -> Option<NodeId> {
        let (Kind::Prepare { name, .. } | Kind::Execute(name)) = &query.single()?.kind else { return None };
        match self.prepared.statements.get(&self.gucs.encoding.name(name))?.source() {
            PrepareSource::OnlyOnNode(node) => Some(*node),
            _ => None,
        }
    }
}

impl ConsolePortal {
    /// Returns the command, unless it has run.
    pub(crate) fn command_to_run(&self) -> Option<Rc<ConsoleCommand>> {
        self.remaining_rows.is_none().then(|| Rc::clone(&self.command))
    }

    /// Keeps the rows that the command has returned.
    pub(crate) fn keep_rows(&mut self, client: &mut Client, rows: Vec<Vec<String>>) {
        self.charges
            .push(client.charge(rows.iter().flatten().map(|value| size_of::<String>() + value.len()).sum()));
        self.remaining_rows = Some(rows.into());
    }

    /// Appends the rows for an Execute, and the message that follows them.
    pub(crate) fn put_rows(&mut self, max_rows: i32, out: &mut Vec<u8>) {
        let Some(rows) = &mut self.remaining_rows else { return };
        let count =
            usize::try_from(max_rows).ok().filter(|most| *most > 0).unwrap_or(rows.len()).min(rows.len());
        for row in rows.drain(..count) {
            console::put_row(&row, out);
        }
        if rows.is_empty() {
            backend::put_command_complete(out, &format!("SELECT {count}"));
        } else {
            backend::put_portal_suspended(out);
        }
    }
}
