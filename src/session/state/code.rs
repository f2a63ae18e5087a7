//! What the catalog tells about the state that the code of a statement leaves; see `session::code`.

use super::ServerState;
use super::pinned::Pin;
use crate::catalog::left_state::LeftState;
use crate::route::{Catalog, Question};
use crate::session::client::Ctx;
use crate::session::requests::Requests;
use crate::sql::{Access, Kind, Name, ParsedQuery, StateChange, Statement};
use crate::types::NodeId;

/// Catalog queries before one statement. A small cache or frequent DDL may drop the answers again.
const MAX_LOOKUPS: u8 = 16;
/// Attempts of a query after the transaction. A late cancel request or `statement_timeout` may end one.
const MAX_ATTEMPTS: u8 = 3;
/// Functions and relations of one transaction that wait for the catalog. Further ones count as unknown code.
const MAX_UNRESOLVED: usize = 1000;

/// Work after the transaction. It exists only while there is some.
#[derive(Debug, Default)]
pub(crate) struct StateCheck {
    unresolved: Vec<UsedObject>,
    /// Last code that may have left state.
    source: Box<str>,
    failures: u8,
}

share_default!(StateCheck);

#[derive(Debug)]
pub(crate) struct UsedObject {
    node: NodeId,
    access: Access,
    name: Name,
    /// Number of the last request that has used it.
    request: u64,
}

impl StateCheck {
    pub(crate) fn source(&self) -> &str {
        &self.source
    }

    /// Counts a failed query; returns whether it may be sent again.
    pub(crate) fn may_repeat(&mut self) -> bool {
        self.failures = self.failures.saturating_add(1);
        self.failures < MAX_ATTEMPTS
    }

    /// Keeps an object until the catalog has answered. Returns it if there are too many.
    pub(crate) fn add(&mut self, object: UsedObject) -> Option<UsedObject> {
        self.unresolved
            .retain(|it| (it.node, it.access, &it.name) != (object.node, object.access, &object.name));
        if self.unresolved.len() >= MAX_UNRESOLVED {
            return Some(object);
        }
        self.unresolved.push(object);
        None
    }

    /// Removes the object that was added last.
    pub(crate) fn pop(&mut self) -> Option<UsedObject> {
        self.unresolved.pop()
    }

    /// Removes the objects that this question is about.
    pub(crate) fn take_answered(&mut self, question: &Question) -> Vec<UsedObject> {
        self.unresolved.extract_if(.., |object| object.question() == *question).collect()
    }

    /// Returns the next question about code that this node has run.
    pub(crate) fn question_on(&self, node: NodeId) -> Option<Question> {
        self.unresolved.iter().rfind(|object| object.node == node).map(UsedObject::question)
    }

    /// Records the last code that may have left state, unless it has no name.
    pub(crate) fn note_source(&mut self, source: &str) {
        if !source.is_empty() {
            self.source = source.into();
        }
    }
}

impl ServerState {
    /// Returns what an object leaves, as the transaction sees the catalog; `None` if that must be queried first.
    pub(crate) fn cached_state(
        &mut self,
        ctx: &mut Ctx<'_>,
        access: Access,
        name: &Name,
    ) -> Option<Vec<LeftState>> {
        let is_temporary = name.schema.is_none() && self.temp_tables.has(name) == Some(true);
        if access != Access::Call && (is_temporary || name.in_temp_schema()) {
            // The catalog queries leave such relations out. Their DDL has marked the connection for a reset.
            return Some(Vec::new());
        }
        let relations = self.relations(&mut ctx.shared.relations);
        relations.catalog(ctx.client.key().dbname(), ctx.shared.now).left_state(access, name)
    }

    /// True if the statements certainly leave no state, or if that does not matter.
    pub(crate) fn is_stateless(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery) -> bool {
        if !ctx.routes.follows_state {
            return true;
        }
        let relations = self.relations(&mut ctx.shared.relations);
        let state = relations.state(ctx.client.key().dbname());
        if query.plans.is_stateless(state) {
            return true;
        }
        let catalog = relations.catalog(ctx.client.key().dbname(), ctx.shared.now);
        let is_stateless = query.statements.iter().all(|one| {
            one.advisory.acquired == 0
                && one.state_changes().next().is_none()
                && one
                    .used_objects()
                    .all(|(access, name)| catalog.left_state(access, name) == Some(Vec::new()))
        });
        query.plans.set_stateless(state.filter(|_| is_stateless));
        is_stateless
    }

    /// Returns what to ask the catalog before a statement, so that its connection can be released without a delay.
    pub(crate) fn question_before(
        &mut self,
        ctx: &mut Ctx<'_>,
        requests: &Requests,
        query: &ParsedQuery,
    ) -> Option<Question> {
        // In a transaction the query takes the snapshot, which the first of several statements may not expect.
        let can_ask = requests.is_all_answered()
            && (self.transaction.is_none() || query.single().is_some())
            && !self.has_private_catalog()
            && self.lookups < MAX_LOOKUPS;
        if !can_ask || self.is_stateless(ctx, query) || query.statements.iter().any(changes_definitions) {
            return None;
        }
        let mut objects = query.statements.iter().flat_map(Statement::used_objects);
        let (access, name) =
            objects.find(|(access, name)| self.cached_state(ctx, *access, name).is_none())?;
        Some(Question::about(access, name))
    }

    /// Describes the state that the code of the statements may leave, for `PGPOOL EXPLAIN ROUTE`.
    pub(crate) fn describe_left_state(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery) -> String {
        self.lookups = 0;
        let mut texts = Vec::new();
        for statement in &query.statements {
            let mut states = own_states(statement);
            for (access, name) in statement.used_objects() {
                match self.cached_state(ctx, access, name) {
                    Some(known) => states.extend(known),
                    None => texts.push(format!("not asked ({name})")),
                }
            }
            texts.extend(states.iter().filter_map(|LeftState { change, source }| match change {
                StateChange::Unknown if source.is_empty() => Some("unknown".to_owned()),
                StateChange::Unknown => Some(format!("unknown ({source})")),
                _ => Pin::after(change, NodeId::default(), source)?.describe(),
            }));
        }
        texts.join(", ")
    }

    /// Returns the next question about code that the session has run: a read on another node needs the answer.
    pub(crate) fn question_about_earlier_code(&self, requests: &Requests) -> Option<Question> {
        let object = self.check.used()?.unresolved.last()?;
        let can_ask = requests.batch_node().is_none() && self.failed_on().is_none();
        can_ask.then(|| Question::about(object.access, &object.name))
    }

    pub(crate) fn add_pin(&mut self, pin: Option<Pin>) {
        if let Some(pin) = pin {
            self.pinned.add(pin);
        }
    }

    /// Forgets the code that a lost connection has run.
    pub(crate) fn forget_code_on(&mut self, node: NodeId) {
        self.check.used_mut().into_iter().for_each(|check| check.unresolved.retain(|it| it.node != node));
        self.pinned.used_mut().into_iter().for_each(|pinned| pinned.set_found(node, &[], ""));
    }

    /// Counts a catalog query before the next statement.
    pub(crate) fn count_lookup(&mut self) {
        self.lookups = self.lookups.saturating_add(1);
    }

    /// Records that statements are being sent. Returns whether outstanding DDL may have outdated the cached catalog.
    pub(crate) fn begin_code(&mut self, requests: &Requests, query: &ParsedQuery) -> bool {
        let is_catalog_old = self.has_pending_ddl && requests.has_effects();
        (self.lookups, self.has_pending_ddl) =
            (0, is_catalog_old || query.statements.iter().any(changes_definitions));
        is_catalog_old
    }
}

impl UsedObject {
    pub(crate) fn access(&self) -> Access {
        self.access
    }

    pub(crate) fn request(&self) -> u64 {
        self.request
    }

    pub(crate) fn name(&self) -> &Name {
        &self.name
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn new(node: NodeId, access: Access, name: &Name, request: u64) -> UsedObject {
        UsedObject { node, access, name: name.clone(), request }
    }

    fn question(&self) -> Question {
        Question::about(self.access, &self.name)
    }
}

/// True if the cached catalog may be wrong for later statements.
pub(crate) fn changes_definitions(statement: &Statement) -> bool {
    matches!(statement.kind, Kind::Ddl | Kind::Unknown) || statement.has_code_with_ddl()
}

/// Returns the state that the text of a statement shows.
pub(crate) fn own_states(statement: &Statement) -> Vec<LeftState> {
    let source = if statement.kind == Kind::Do { "DO block" } else { "" };
    statement.state_changes().map(|change| LeftState { change, source: source.into() }).collect()
}
