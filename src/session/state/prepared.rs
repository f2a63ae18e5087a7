//! Prepared statements and portals of a session.
#![forbid(unsafe_code)]

use std::rc::Rc;

use super::known_types::{Descriptions, KnownTypes};
use super::literal_settings::LiteralSettings;
use crate::pool::NameMap;
use crate::route::WriteKind;
use crate::sql::ParsedQuery;
use crate::types::NodeId;
use crate::wire::backend::NO_PARAMETERS;

/// The statements and portals that the client can refer to by name.
#[derive(Default)]
pub(in crate::session) struct PreparedStatements {
    pub(in crate::session) statements: NameMap<Rc<Prepared>>,
    pub(in crate::session) portals: NameMap<Portal>,
    /// With its write classification.
    pub(in crate::session) just_parsed: Option<(JustParsed, WriteKind)>,
    /// Number of the statement that was created last.
    pub(in crate::session) last_statement: u64,
    /// Statements with an unanswered Close.
    pub(in crate::session) closing: Vec<Rc<Prepared>>,
    /// Statement that a node is preparing now.
    pub(in crate::session) preparing: Option<Rc<Prepared>>,
    pub(in crate::session) failed_prepares: Vec<FailedPrepare>,
    /// Number of the request for which all statements were prepared on this node (`pg_prepared_statements`).
    pub(in crate::session) listed_at: Option<(u64, NodeId)>,
    pub(in crate::session) descriptions: Descriptions,
}

impl PreparedStatements {
    /// Removes the statement with the first unanswered Close for this id.
    pub(super) fn take_closed(&mut self, id: u64) -> Option<Rc<Prepared>> {
        let at = self.closing.iter().position(|closing| closing.had_id(id))?;
        Some(self.closing.remove(at))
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
pub(in crate::session) struct Prepared {
    pub(in crate::session) id: u64,
    /// Number that it had before the client knew its types.
    pub(in crate::session) plain_id: u64,
    /// Hash of the text and of the settings that determine its meaning.
    pub(in crate::session) meaning: u64,
    pub(in crate::session) name: Box<[u8]>,
    pub(in crate::session) query: Rc<ParsedQuery>,
    pub(in crate::session) text: Rc<[u8]>,
    pub(in crate::session) source: PrepareSource,
    /// Types that the client knows, once it has described the statement.
    pub(in crate::session) types: Option<KnownTypes>,
    /// Settings with which its literals are read; `None` if it has none.
    pub(in crate::session) literal_settings: Option<LiteralSettings>,
}

impl Prepared {
    /// True if the statement has this id, or had it before the client knew its types.
    pub(super) fn had_id(&self, id: u64) -> bool {
        self.id == id || self.plain_id == id
    }

    /// Returns the body of the ParameterDescription of a statement that returns no rows. `None`: it may return rows, or
    /// its parameters are unknown.
    pub(in crate::session) fn parameters_without_result(&self) -> Option<&[u8]> {
        match &self.types {
            Some(types) => types.parameters().filter(|_| !types.has_columns()),
            None => self.query.single()?.kind.has_neither_parameters_nor_rows().then_some(NO_PARAMETERS),
        }
    }
}

/// A statement that a node could not prepare for the current request.
pub(in crate::session) struct FailedPrepare {
    pub(in crate::session) prepared: Rc<Prepared>,
    pub(in crate::session) node: NodeId,
    pub(in crate::session) request_number: u64,
    /// Body of the ErrorResponse.
    pub(in crate::session) error: Rc<[u8]>,
}

/// How to prepare the statement on another node.
#[derive(Clone)]
pub(in crate::session) enum PrepareSource {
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
pub(in crate::session) struct JustParsed {
    pub(in crate::session) id: u64,
    pub(in crate::session) node: NodeId,
    pub(in crate::session) request_number: u64,
    pub(in crate::session) sent_statements: usize,
}

/// A bound portal.
#[derive(Clone)]
pub(in crate::session) struct Portal {
    pub(in crate::session) node: NodeId,
    pub(in crate::session) prepared: Option<Rc<Prepared>>,
    pub(in crate::session) write: WriteKind,
    /// Process ID in the parameters, if the statement signals a process.
    pub(in crate::session) signaled_pid: Option<i32>,
}
