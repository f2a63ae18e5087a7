//! The registry of the prepared statements and portals that a client can name.
//!
//! It shows the session as the client sees it, whichever server connection has a *copy* of a statement, that is, has it prepared.
//! That includes statements that pgbalancer answers itself, such as the console command `SHOW POOL_NODES`, because they all share
//! one set of names.
//!
//! A Parse or Close changes the registry as soon as it is sent, so that the following messages of a pipeline find the right
//! statement. After an error, however, the server skips the rest of the *sync group* (the messages up to a Sync), and
//! `revert_skipped` undoes these changes.

mod database_rights;
mod executed;
mod portal;

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use super::statement::{LiteralSettings, PrepareSource, Prepared, REJECTED_ID};
use crate::pool::{NameMap, OutstandingRequest, Reply, ServerConn};
use crate::session::client::Client;
use crate::session::core::requests::Requests;
use crate::session::halt::ErrorReply;
use admin::console::ConsoleCommand;
use base::sys::random::secret_hash;
use base::types::NodeId;
use base::wire::backend::ErrorFields;
use base::wire::{error_origin, frontend, sqlstate};
use database_rights::DatabaseRights;
use sql::ParsedQuery;

pub(crate) use executed::Executed;
pub(crate) use portal::{ConsolePortal, Portal, bound_calls};

/// The statements and portals that the client can refer to by name.
#[derive(Default)]
pub(crate) struct PreparedStatements {
    /// Whether the client may run a statement such as DROP DATABASE. Kept from the Parse of that statement until its execution.
    database_rights: Option<Box<DatabaseRights>>,
    statements: NameMap<Rc<Prepared>>,
    portals: NameMap<Portal>,

    /// The number of statements that the session has created.
    last_statement: u64,
    /// Statements whose Close has been sent but not answered, by name and oldest first. They come back if the server skips
    /// the Close.
    closing: BTreeMap<Box<[u8]>, VecDeque<Rc<Prepared>>>,
    failed_prepares: Vec<FailedPrepare>,
    /// True once the session has had a statement that cannot be copied to another connection.
    has_uncopyable_statement: bool,
}

share_default!(PreparedStatements);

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

    /// Returns the oldest statement of this name whose Close is unanswered. The server answers in order, so a reply can only be
    /// about that one.
    pub(crate) fn closing(&self, name: &[u8]) -> Option<&Rc<Prepared>> {
        self.closing.get(name)?.front()
    }

    /// Returns the unnamed statement if it has this text, and pgbalancer has answered its Describe from an earlier answer that no
    /// server has confirmed yet. The types are normally checked at the first Bind, but a second Parse of the text would replace
    /// the statement, and so bypass that check.
    pub(crate) fn unused_description(&self, text: &[u8]) -> Option<&Rc<Prepared>> {
        self.statements.get(b"").filter(|it| it.has_unused_description(text))
    }

    pub(crate) fn has_uncopyable_statement(&self) -> bool {
        self.has_uncopyable_statement
    }

    /// Returns the names of the statements that cannot be prepared again, each with the only node that has it.
    pub(crate) fn uncopyable_statements(&self) -> impl Iterator<Item = (&[u8], NodeId)> {
        self.statements.names().filter_map(|name| match self.statements.get(name)?.source() {
            PrepareSource::OnlyOnNode(node) => Some((name, *node)),
            _ => None,
        })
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
            error_origin::STATEMENT_EXISTS,
            format!("prepared statement \"{name}\" already exists"),
        ))
    }

    /// Returns the portal of this name, if it belongs to a console command.
    #[inline]
    pub(crate) fn console_portal(&mut self, name: &[u8]) -> Option<&mut ConsolePortal> {
        self.portals.get_mut(name)?.console.as_deref_mut()
    }

    /// Forgets a statement for good, because the server has confirmed its Close.
    pub(crate) fn confirm_close(&mut self, name: &[u8], id: u64) {
        self.take_closing(name, |all| all.pop_front_if(|oldest| oldest.had_id(id)));
    }

    /// Returns the statement whose Close the server has skipped. Skipped messages are undone last to first, so it is
    /// the last one with this name.
    fn take_not_closed(&mut self, name: &[u8], id: u64) -> Option<Rc<Prepared>> {
        self.take_closing(name, |all| all.pop_back_if(|newest| newest.had_id(id)))
    }

    fn take_closing(
        &mut self,
        name: &[u8],
        take: impl FnOnce(&mut VecDeque<Rc<Prepared>>) -> Option<Rc<Prepared>>,
    ) -> Option<Rc<Prepared>> {
        let all = self.closing.get_mut(name)?;
        let taken = take(all);
        if all.is_empty() {
            self.closing.remove(name);
        }
        taken
    }

    /// Replaces the statement with this ID by a newer version of it, for example one with known types. That includes a statement
    /// that is being closed, because the server may skip the Close.
    pub(crate) fn replace(&mut self, id: u64, new: &Rc<Prepared>) {
        if let Some(closing) = self.closing.get_mut(new.name()).and_then(VecDeque::front_mut)
            && closing.id() == id
        {
            *closing = Rc::clone(new);
        }
        if self.statements.get(new.name()).is_some_and(|prepared| prepared.id() == id) {
            self.statements.insert(new.name(), Rc::clone(new));
        }
    }

    /// True if an outstanding sync group closes a statement of this name. If that sync group fails, the name keeps its
    /// statement, whatever was parsed after the Close.
    pub(crate) fn is_closing(&self, requests: &Requests, name: &[u8]) -> bool {
        requests.outstanding() > 0 && self.closing.contains_key(name)
    }

    /// Returns the console command of a statement or portal, or `None` if it is none. The list has the result formats from the
    /// portal's Bind, and is empty for a statement.
    pub(crate) fn console_target(
        &mut self,
        target: frontend::Target<'_>,
    ) -> Option<(Rc<ConsoleCommand>, Vec<i16>)> {
        if target.kind == frontend::STATEMENT {
            return Some((self.statements.get(target.name)?.console().cloned()?, Vec::new()));
        }
        self.console_portal(target.name).map(|portal| (Rc::clone(&portal.command), portal.formats.clone()))
    }

    /// Undoes the Parse and Close messages that the server has skipped after an error, both in the registry and in the
    /// connection's own list of statements. `backend` is `None` if the connection is lost.
    pub(crate) fn revert_skipped(
        &mut self,
        mut backend: Option<&mut ServerConn>,
        skipped: impl IntoIterator<Item = OutstandingRequest, IntoIter: DoubleEndedIterator>,
    ) {
        let mut is_unnamed_replaced = None;
        for request in skipped.into_iter().rev() {
            match request {
                // A later sync group may have parsed the unnamed statement again. With the same text it has the same ID, and
                // would be removed by mistake. The search ends at that Parse, so a pipeline of errors searches each entry once.
                OutstandingRequest::Parse { name, .. }
                    if name.is_empty()
                        && *is_unnamed_replaced
                            .get_or_insert_with(|| backend.as_deref().is_some_and(has_unnamed_parse)) => {}
                OutstandingRequest::Parse { name, id, reply } => {
                    if let Some(backend) = backend.as_deref_mut()
                        && backend.forget_statement(&name, id)
                        && id == REJECTED_ID
                    {
                        // This was an empty statement that only occupied the name, which is not needed any more.
                        backend.statements_to_close.insert(name.clone());
                    }
                    if reply == Reply::Forward
                        && self.statements.get(&name).is_some_and(|prepared| prepared.had_id(id))
                    {
                        self.statements.remove(&name);
                    }
                }
                // The Describe that checks a new copy was skipped. Its Parse may have succeeded, but no Bind may use a copy with
                // unknown columns.
                OutstandingRequest::CopyCheck(check) => {
                    if let Some(backend) = backend.as_deref_mut()
                        && backend.forget_statement(&check.name, check.id)
                    {
                        backend.statements_to_close.insert(check.name);
                    }
                }
                OutstandingRequest::Prepare { name, id } => {
                    if let Some(backend) = backend.as_deref_mut() {
                        backend.forget_statement(&name, id);
                    }
                }
                OutstandingRequest::Close { statement: Some((name, id)), existed: is_there, reply } => {
                    let closed = if reply == Reply::Hide { None } else { self.take_not_closed(&name, id) };
                    match backend.as_deref_mut() {
                        Some(backend) if is_there => {
                            backend
                                .statements
                                .insert(&name, closed.as_ref().map_or(id, |closed| closed.id()));
                        }
                        // The server may still have it: close it before the name is used there again.
                        Some(backend) => {
                            backend.statements_to_close.insert(name.clone());
                        }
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

    /// Returns the failed attempts of the current request to make a copy of the statement `id`, so that callers do not try the
    /// same node again.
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

    /// Returns the error to send in place of a node's `error`, if that is only the consequence of a failed copy. The
    /// node then reports an unknown statement or a failed transaction, while the client needs the real cause, such as a
    /// dropped table.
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

    /// Records the error of a node that could not prepare a statement for this request, for `error_of_failed_prepare`. The
    /// failures of other requests are dropped.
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

    /// Creates a statement with an ID of its own. The client can refer to it only after `define`.
    pub(crate) fn create(
        &mut self,
        client: &mut Client,
        name: &[u8],
        query: Rc<ParsedQuery>,
        text: Rc<[u8]>,
        source: PrepareSource,
        literal_settings: Option<LiteralSettings>,
    ) -> Prepared {
        self.last_statement += 1;
        let unique = secret_hash(&(client.number(), self.last_statement));
        self.has_uncopyable_statement |= matches!(source, PrepareSource::OnlyOnNode(_));
        Prepared::new(client, unique, name, query, text, source, literal_settings)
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

    pub(crate) fn close_portals(&mut self) {
        self.portals.clear();
    }

    /// Takes a statement out of the registry, and keeps it aside until the server has confirmed or skipped its Close.
    /// Returns its ID, or 0 if there is no such statement.
    pub(crate) fn begin_close(&mut self, name: &[u8]) -> u64 {
        let Some(prepared) = self.statements.remove(name) else { return 0 };
        let id = prepared.id();
        self.closing.entry(name.into()).or_default().push_back(prepared);
        id
    }

    /// Removes the portals and statements that existed only on the lost connection to this node.
    pub(crate) fn forget_node(&mut self, node: NodeId) {
        self.portals.retain(|portal| portal.node() != Some(node));
        self.statements.retain(
            |prepared| !matches!(prepared.source(), PrepareSource::OnlyOnNode(only) if *only == node),
        );
    }
}

/// True if a client's Parse of the unnamed statement is unanswered.
fn has_unnamed_parse(backend: &ServerConn) -> bool {
    backend.outstanding.iter().any(
        |request| matches!(request, OutstandingRequest::Parse { name, reply: Reply::Forward, .. } if name.is_empty()),
    )
}
