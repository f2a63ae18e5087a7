//! Keeps the prepared statements of a replicated session equal on all nodes.
//!
//! A statement decides whether a request goes to one node or to all. So a change that the server has rejected or
//! skipped must leave no trace in the registry. Not all nodes get a request that reads, or that fails on the main node.
//! The others get its successful changes when they need the statement.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::Replicated;
use super::sequence::bound_sources;
use super::statement::ReplicatedStatement;
use crate::session::client::{Charge, Client, Ctx, MAX_STATEMENT_LENGTH};
use base::types::NodeId;
use base::wire::backend::NO_PARAMETERS;
use base::wire::encoding::ClientEncoding;
use base::wire::frontend::{self, BindHead};
use sql::{Kind, Statement};

/// Name of the statement and the portal with which a node gets a PREPARE that it has missed.
const REPEATED_PREPARE: &[u8] = b"pgbalancer_prepare";

/// Changes of statements that the server has not confirmed yet, or that some nodes have not received.
#[derive(Default)]
pub(super) struct StatementChanges {
    /// The changes by each Parse, Close and executed statement of the request.
    changes: Vec<Vec<Change>>,
    /// Number of those that the server has confirmed.
    confirmed: usize,
    /// The first use in the request of each name that a node has missed.
    first_uses: BTreeMap<Box<[u8]>, Use>,
    /// Nodes that have received the request, and have not failed where the main node has not.
    informed_nodes: Vec<NodeId>,
    missed: BTreeMap<NodeId, MissedChanges>,
}

/// What a request does with the name of a statement.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    /// It binds or describes the statement.
    Needs,
    /// It creates or removes the statement.
    Changes,
}

/// The creation or removal of a statement.
struct Change {
    name: Box<[u8]>,
    /// Messages that create it on a node; nothing for a removal.
    parse: Rc<[u8]>,
    /// The statement that had the name before.
    replaced: Option<Named>,
}

/// The last change of each name that a node has not received.
#[derive(Default)]
struct MissedChanges {
    /// Statements, with the messages that create them.
    created: BTreeMap<Box<[u8]>, Rc<[u8]>>,
    removed: BTreeSet<Box<[u8]>>,
}

impl StatementChanges {
    /// Records a message that needs the statement on its nodes.
    pub(super) fn need(&mut self, name: &[u8]) {
        self.note_use(name, Use::Needs);
    }

    /// Records the changes by a Parse, a Close or an executed statement.
    fn push(&mut self, changes: Vec<Change>) {
        for change in &changes {
            self.note_use(&change.name, Use::Changes);
        }
        self.changes.push(changes);
    }

    fn note_use(&mut self, name: &[u8], kind: Use) {
        if self.missed.values().any(|missed| missed.created.contains_key(name)) {
            self.first_uses.entry(name.into()).or_insert(kind);
        }
    }

    /// Records the Close of a portal. It stays known until the transaction ends, since the server may skip the message.
    pub(super) fn close_portal(&mut self) {
        self.changes.push(Vec::new());
    }

    /// Records a ParseComplete, a CloseComplete or the end of a statement.
    pub(super) fn confirm(&mut self) {
        self.confirmed += 1;
    }

    /// Records that a node gets the request, which runs these statements. Returns the messages that it needs first.
    pub(super) fn inform(
        &mut self,
        node: NodeId,
        executed: &[ReplicatedStatement],
        encoding: ClientEncoding,
    ) -> Vec<u8> {
        self.informed_nodes.push(node);
        let mut out = Vec::new();
        let Some(missed) = self.missed.get_mut(&node) else { return out };
        for name in std::mem::take(&mut missed.removed) {
            frontend::put_close(&mut out, frontend::STATEMENT, &name);
        }

        // Find the names that the request touches, each with the first SQL command that names it.
        let mut due: BTreeMap<Box<[u8]>, Option<&Kind>> = BTreeMap::new();
        let mut removes_all = false;
        for statement in executed.iter().flat_map(|one| &one.query.statements) {
            removes_all |= matches!(statement.kind, Kind::Deallocate(None) | Kind::DiscardAll);
            if let Some(name) = statement.prepared_name() {
                due.entry(encoding.name(name).into()).or_insert(Some(&statement.kind));
            }
        }
        for name in self.first_uses.keys() {
            due.entry(name.clone()).or_default();
        }
        if removes_all {
            for name in missed.created.keys().filter(|name| !name.is_empty()) {
                due.entry(name.clone()).or_default();
            }
        }

        for (name, command) in due {
            let Some(parse) = missed.created.remove(&name) else { continue };
            frontend::put_close(&mut out, frontend::STATEMENT, &name);
            match command {
                _ if self.first_uses.get(&name) == Some(&Use::Needs) => out.extend_from_slice(&parse),
                None | Some(Kind::Prepare { .. }) => {}
                // The table of the original statement may not exist any more.
                Some(Kind::Deallocate(_)) => frontend::put_parse(&mut out, &name, b"", NO_PARAMETERS),
                Some(_) => out.extend_from_slice(&parse),
            }
        }
        out
    }

    /// Records that a node skips the rest of the request, although the main node has not.
    pub(super) fn on_node_error(&mut self, node: NodeId) {
        self.informed_nodes.retain(|informed| *informed != node);
    }

    /// Ends the request, and keeps its confirmed changes for those of the session's nodes that have not received them.
    /// Returns the changes without an answer.
    fn end_request(&mut self, nodes: &[NodeId]) -> Vec<Change> {
        let mut changes = std::mem::take(&mut self.changes).into_iter();
        for Change { name, parse, .. } in changes.by_ref().take(std::mem::take(&mut self.confirmed)).flatten()
        {
            for missed in self.missed.values_mut() {
                missed.created.remove(&name);
                missed.removed.remove(&name);
            }
            for node in nodes.iter().filter(|node| !self.informed_nodes.contains(node)) {
                let missed = self.missed.entry(*node).or_default();
                if parse.is_empty() {
                    missed.removed.insert(name.clone());
                } else {
                    missed.created.insert(name.clone(), Rc::clone(&parse));
                }
            }
        }
        self.first_uses.clear();
        self.informed_nodes.clear();
        changes.flatten().collect()
    }
}

impl Replicated {
    /// Records a Parse message, as the nodes get it.
    pub(super) fn note_parse(
        &mut self,
        ctx: &mut Ctx<'_>,
        name: &[u8],
        statement: ReplicatedStatement,
        message: Rc<[u8]>,
    ) {
        // Some drivers parse the same text for each row of a batch. The statements that they replace are kept until the end of
        // the request, so a copy for each row would soon exceed `session_memory_limit`.
        let prepared = match self.statements.get(name) {
            Some(known) if known.0.is_same_as(&statement) => Rc::clone(known),
            _ => new_named(ctx.client, name, Rc::new(statement)),
        };
        let change = self.change(name, Some(prepared), message);
        self.statement_changes.push(vec![change]);
    }

    /// Records the Close of a statement.
    pub(super) fn note_close(&mut self, name: &[u8]) {
        let change = self.change(name, None, Rc::default());
        self.statement_changes.push(vec![change]);
    }

    /// Records an Execute message or a simple query, which may run PREPARE, DEALLOCATE or DISCARD ALL.
    pub(super) fn note_execution(&mut self, ctx: &mut Ctx<'_>, executed: &ReplicatedStatement) {
        let encoding = self.core.state.gucs().encoding();
        let mut changes = Vec::new();
        for statement in &executed.query.statements {
            match (&statement.kind, &executed.creates) {
                (Kind::Prepare { name, .. }, Some(new)) => {
                    let name = encoding.name(name);
                    let new = new_named(ctx.client, &name, Rc::clone(new));
                    changes.push(self.change(&name, Some(new), repeat_prepare(executed).into()));
                }
                // An unknown statement runs on all nodes.
                (Kind::Prepare { name, .. } | Kind::Deallocate(Some(name)), _) => {
                    changes.push(self.change(&encoding.name(name), None, Rc::default()));
                }
                (Kind::Deallocate(None) | Kind::DiscardAll, _) => {
                    let names: Vec<Box<[u8]>> = self.statements.names().map(Box::from).collect();
                    changes.extend(names.iter().map(|name| self.change(name, None, Rc::default())));
                }
                _ => {}
            }
        }
        self.statement_changes.push(changes);
    }

    /// Records a Bind message, and returns its statement if that is known.
    pub(super) fn note_bind(
        &mut self,
        ctx: &mut Ctx<'_>,
        head: &BindHead<'_>,
        body: &[u8],
    ) -> Option<Rc<ReplicatedStatement>> {
        self.statement_changes.need(head.statement);
        let mut prepared = self.statements.get(head.statement).cloned();
        let statement = prepared.as_ref().map(|named| Rc::clone(&named.0));
        // Without the value of its parameter, `nextval($1)` would have to lock and copy all sequences of the database.
        if let Some(statement) = &statement
            && !self.sync_group.changes_settings
            && let Some(sequences) =
                bound_sources(&statement.sequences, body, self.core.state.gucs().encoding())
        {
            let mut bound = ReplicatedStatement::clone(statement);
            bound.sequences = sequences;
            prepared = Some(new_named(ctx.client, head.portal, Rc::new(bound)));
        }
        self.portals.insert(head.portal, prepared);
        statement
    }

    /// Returns the statement that an EXECUTE names.
    pub(super) fn statement_to_execute(&self, name: &str) -> Option<&ReplicatedStatement> {
        self.replicated_statement(&self.core.state.gucs().encoding().name(name))
    }

    /// Returns the statements of the request, and those that an EXECUTE in them runs; `None` for an unknown one.
    pub(super) fn statements_of_request(&self) -> impl Iterator<Item = Option<&ReplicatedStatement>> {
        let own = self.request.iter().flat_map(|request| &request.executed);
        let executes = |one: &&Statement| !matches!(one.kind, Kind::Prepare { .. } | Kind::Deallocate(_));
        let names = own
            .clone()
            .flat_map(|one| &one.query.statements)
            .filter(executes)
            .filter_map(Statement::prepared_name);
        own.map(Some).chain(names.map(|name| self.statement_to_execute(name)))
    }

    /// Ends the request, and undoes its changes that have received no answer.
    pub(super) fn end_statement_changes(&mut self, ctx: &Ctx<'_>) {
        // A session that has only read has no nodes yet, and its next read may go to any.
        let unanswered = if self.nodes.is_empty() {
            self.statement_changes.end_request(&Vec::from_iter(ctx.view.nodes.iter().map(|node| node.id)))
        } else {
            self.statement_changes.end_request(&self.nodes)
        };
        for Change { name, replaced, .. } in unanswered.into_iter().rev() {
            self.change(&name, replaced, Rc::default());
        }
    }

    /// Sets or removes the statement of a name in the registry.
    fn change(&mut self, name: &[u8], new: Option<Named>, parse: Rc<[u8]>) -> Change {
        let statements = &mut self.statements;
        let replaced = statements.remove(name);
        if let Some(new) = new {
            statements.insert(name, new);
        }
        Change { name: name.into(), parse, replaced }
    }

    pub(super) fn replicated_statement(&self, name: &[u8]) -> Option<&ReplicatedStatement> {
        Some(&self.statements.get(name)?.0)
    }

    pub(super) fn replicated_portal(&self, name: &[u8]) -> Option<&ReplicatedStatement> {
        Some(&self.portals.get(name)?.as_ref()?.0)
    }
}

/// Returns messages that run a PREPARE. A simple query would remove the client's unnamed statement and portal.
fn repeat_prepare(prepare: &ReplicatedStatement) -> Vec<u8> {
    let mut out = Vec::new();
    frontend::put_named_execution(
        &mut out,
        REPEATED_PREPARE,
        REPEATED_PREPARE,
        &prepare.encode(&prepare.sql_text()),
    );
    frontend::put_close(&mut out, frontend::PORTAL, REPEATED_PREPARE);
    frontend::put_close(&mut out, frontend::STATEMENT, REPEATED_PREPARE);
    out
}

/// A prepared statement, and the memory that it counts for.
pub(super) type Named = Rc<(Rc<ReplicatedStatement>, Charge)>;

/// Counts the memory of a new statement. A long text must be able to run as the unnamed statement.
fn new_named(client: &mut Client, name: &[u8], statement: Rc<ReplicatedStatement>) -> Named {
    let text = statement.text.len().min(if name.is_empty() { MAX_STATEMENT_LENGTH } else { usize::MAX });
    let charge = client
        .charge(size_of::<ReplicatedStatement>() + 3 * name.len() + 2 * text + statement.query.memory());
    Rc::new((statement, charge))
}
