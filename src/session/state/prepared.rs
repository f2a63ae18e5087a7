//! The registry of prepared statements and portals. It includes those that pgbalancer answers itself, since all
//! share their names, and those of replicated sessions.

use std::collections::VecDeque;
use std::rc::Rc;

use super::known_types::{Descriptions, KnownTypes};
use super::literal_settings::LiteralSettings;
use crate::console::ConsoleCommand;
use crate::pool::NameMap;
use crate::route::WriteKind;
use crate::session::client::ErrorReply;
use crate::session::limits::Charge;
use crate::session::requests::Requests;
use crate::sql::{CopyAdditions, ParsedQuery, VolatileCalls};
use crate::types::NodeId;
use crate::wire::backend::NO_PARAMETERS;
use crate::wire::encoding::ClientEncoding;

/// The statements and portals that the client can refer to by name.
#[derive(Default)]
pub(crate) struct PreparedStatements {
    pub(crate) statements: NameMap<Rc<Prepared>>,
    pub(crate) portals: NameMap<Portal>,
    /// With its write classification.
    pub(crate) just_parsed: Option<(JustParsed, WriteKind)>,
    /// Number of the statement that was created last.
    pub(crate) last_statement: u64,
    /// Statements with an unanswered Close.
    pub(crate) closing: Vec<Rc<Prepared>>,
    /// Statement that a node is preparing now.
    pub(crate) preparing: Option<Rc<Prepared>>,
    pub(crate) failed_prepares: Vec<FailedPrepare>,
    /// Number of the request for which all statements were prepared on this node (`pg_prepared_statements`).
    pub(crate) listed_at: Option<(u64, NodeId)>,
    pub(crate) descriptions: Descriptions,
}

impl PreparedStatements {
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
        Err(ErrorReply::Local("42P05", format!("prepared statement \"{name}\" already exists")))
    }

    /// Returns the portal of this name, if it belongs to a console command.
    #[inline]
    pub(crate) fn console_portal(&mut self, name: &[u8]) -> Option<&mut ConsolePortal> {
        self.portals.get_mut(name)?.console.as_deref_mut()
    }

    /// Returns a statement of a replicated session.
    pub(crate) fn replicated_statement(&self, name: &[u8]) -> Option<&ReplicatedStatement> {
        self.statements.get(name)?.replicated.as_deref()
    }

    /// Returns the statement of a portal of a replicated session.
    pub(crate) fn replicated_portal(&self, name: &[u8]) -> Option<&ReplicatedStatement> {
        self.portals.get(name)?.prepared.as_ref()?.replicated.as_deref()
    }

    /// Removes the statement with the first unanswered Close for this id.
    pub(super) fn confirm_close(&mut self, id: u64) {
        if let Some(at) = self.closing.iter().position(|closing| closing.had_id(id)) {
            self.closing.remove(at);
        }
    }

    /// Removes the statement with the last unanswered Close for this id, which the server has skipped.
    pub(super) fn take_not_closed(&mut self, id: u64) -> Option<Rc<Prepared>> {
        let at = self.closing.iter().rposition(|closing| closing.had_id(id))?;
        Some(self.closing.remove(at))
    }

    /// Replaces the statement with this id, also if it is being closed: the server may skip the Close.
    pub(super) fn replace(&mut self, id: u64, new: &Rc<Prepared>) {
        for closing in self.closing.iter_mut().filter(|closing| closing.id == id) {
            *closing = Rc::clone(new);
        }
        if self.statements.get(&new.name).is_some_and(|prepared| prepared.id == id) {
            self.statements.insert(&new.name, Rc::clone(new));
        }
    }
}

/// A prepared statement, from a Parse message or PREPARE.
#[derive(Clone)]
pub(crate) struct Prepared {
    pub(crate) id: u64,
    /// Number that it had before the client knew its types.
    pub(crate) plain_id: u64,
    /// Hash of the text and of the settings that determine its meaning.
    pub(crate) meaning: u64,
    pub(crate) name: Box<[u8]>,
    pub(crate) query: Rc<ParsedQuery>,
    pub(crate) text: Rc<[u8]>,
    pub(crate) source: PrepareSource,
    /// Types that the client knows, once it has described the statement.
    pub(crate) types: Option<KnownTypes>,
    /// Settings with which its literals are read; `None` if it has none.
    pub(crate) literal_settings: Option<LiteralSettings>,
    /// The console command that it stands for. For SQL commands such as DEALLOCATE, a node gets an empty statement.
    pub(crate) console: Option<Rc<ConsoleCommand>>,
    /// The statement as the nodes have got it, in a replicated session.
    pub(crate) replicated: Option<Rc<ReplicatedStatement>>,
    pub(crate) _charge: Charge,
}

impl Prepared {
    /// True if the statement has this id, or had it before the client knew its types.
    pub(super) fn had_id(&self, id: u64) -> bool {
        self.id == id || self.plain_id == id
    }

    /// True if a node can get the statement for an SQL command. EXECUTE cannot run a console command, so the node must not
    /// know its name then.
    pub(crate) fn can_be_copied(&self, is_executed: bool) -> bool {
        !matches!(self.source, PrepareSource::OnlyOnNode(_)) && (self.console.is_none() || !is_executed)
    }

    /// Returns the body of the ParameterDescription of a statement that returns no rows. `None`: it may return rows, or
    /// its parameters are unknown.
    pub(crate) fn parameters_without_result(&self) -> Option<&[u8]> {
        match &self.types {
            Some(types) => types.parameters().filter(|_| !types.has_columns()),
            None => self.query.single()?.kind.has_neither_parameters_nor_rows().then_some(NO_PARAMETERS),
        }
    }
}

/// A statement of a replicated session, without values that would differ by node.
#[derive(Clone)]
pub(crate) struct ReplicatedStatement {
    pub(crate) query: Rc<ParsedQuery>,
    /// The text, in UTF-8 if it was parsed.
    pub(crate) text: Rc<[u8]>,
    /// Encoding of the client's text.
    pub(crate) encoding: ClientEncoding,
    /// Calls with node-dependent results. They are additional parameters of a prepared statement.
    pub(crate) volatile_calls: Rc<VolatileCalls>,
    /// The text differs from that of the client.
    pub(crate) is_rewritten: bool,
    /// Columns added to a COPY.
    pub(crate) copy: Option<Rc<CopyAdditions>>,
    /// Why the nodes may get different values (`pgpool_quirks`).
    pub(crate) warning: Option<Rc<str>>,
    /// The statement that a PREPARE creates.
    pub(crate) creates: Option<Rc<ReplicatedStatement>>,
}

impl ReplicatedStatement {
    /// Returns a statement that the nodes get as it is.
    pub(crate) fn plain(query: Rc<ParsedQuery>, text: &[u8]) -> ReplicatedStatement {
        ReplicatedStatement {
            query,
            text: text.into(),
            encoding: ClientEncoding::default(),
            volatile_calls: Rc::default(),
            is_rewritten: false,
            copy: None,
            warning: None,
            creates: None,
        }
    }
}

/// A statement that a node could not prepare for the current request.
pub(crate) struct FailedPrepare {
    pub(crate) prepared: Rc<Prepared>,
    pub(crate) node: NodeId,
    pub(crate) request_number: u64,
    /// Body of the ErrorResponse.
    pub(crate) error: Rc<[u8]>,
}

/// How to prepare the statement on another node.
#[derive(Clone)]
pub(crate) enum PrepareSource {
    /// Send this Parse message again.
    Message(Rc<[u8]>),
    /// Run the text again, which is a PREPARE statement.
    Sql,
    /// Impossible: the text is too long to keep, only this node has it.
    OnlyOnNode(NodeId),
}

/// The statement parsed last, with its node: usually the next Bind refers to it and can skip routing. Valid
/// until something is executed or the batch ends, since only then routing could choose another node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct JustParsed {
    pub(crate) id: u64,
    pub(crate) node: NodeId,
    pub(crate) request_number: u64,
    pub(crate) sent_statements: usize,
}

/// A bound portal.
#[derive(Clone, Default)]
pub(crate) struct Portal {
    /// `None`: pgbalancer answers for it, as it belongs to the console or to a transaction without server.
    pub(crate) node: Option<NodeId>,
    pub(crate) prepared: Option<Rc<Prepared>>,
    pub(crate) write: WriteKind,
    /// Process ID in the parameters, if the statement signals a process.
    pub(crate) signaled_pid: Option<i32>,
    pub(crate) console: Option<Box<ConsolePortal>>,
}

/// The portal of a console command.
#[derive(Clone)]
pub(crate) struct ConsolePortal {
    pub(crate) command: Rc<ConsoleCommand>,
    /// Result formats from Bind.
    pub(crate) formats: Vec<i16>,
    /// Rows left for the next Execute; `None` before the first one.
    pub(crate) remaining_rows: Option<VecDeque<Vec<String>>>,
    pub(crate) charges: Vec<Charge>,
}

impl Portal {
    /// Creates the portal of a statement that is no console command.
    pub(crate) fn new(
        node: Option<NodeId>,
        prepared: Option<Rc<Prepared>>,
        write: WriteKind,
        signaled_pid: Option<i32>,
    ) -> Portal {
        Portal { node, prepared, write, signaled_pid, console: None }
    }
}

impl JustParsed {
    pub(crate) fn new(requests: &Requests, id: u64, node: NodeId) -> JustParsed {
        JustParsed {
            id,
            node,
            request_number: requests.request_number(),
            sent_statements: requests.sent_statements(),
        }
    }
}
