//! State that functions, triggers, views and DO blocks leave on a server connection.
//!
//! 1. The catalog tells what the code of a statement may leave. It is asked before the statement if possible, and
//!    otherwise after the transaction.
//! 2. State that the code is known to leave pins the session at once (`pinned`).
//! 3. After the transaction the server is asked what it has. That adds pins and removes them.
//! 4. A connection that has run unknown code gets the settings of the session again before it is released.
//!
//! The client's next request waits for these steps. Otherwise a busy client would never release its connection.

use super::pinned::Pin;
use crate::catalog::found_state::FoundState;
use crate::catalog::left_state::{LeftState, LeftStates};
use crate::pool::InternalQuery;
use crate::route::{Catalog, Question, WriteKind};
use crate::session::Session;
use crate::session::context::Ctx;
use crate::session::on_demand::OnDemand;
use crate::session::server::Attach;
use crate::shm::PinCause;
use crate::sql::{Access, Kind, Name, ParsedQuery, StateChange, Statement};
use crate::types::NodeId;

/// Catalog queries before one statement. A small cache or frequent DDL may drop the answers again.
const MAX_LOOKUPS: u8 = 16;
/// Attempts of a query after the transaction. A late cancel request or `statement_timeout` may end one.
const MAX_ATTEMPTS: u8 = 3;
/// Functions and relations of one transaction that wait for the catalog. Further ones count as unknown code.
const MAX_UNRESOLVED: usize = 1000;
/// Removes what unknown code may have left, if the server has reported nothing. Unlike DISCARD ALL it keeps the plans.
const CLEANING_SQL: &str = "RESET SESSION AUTHORIZATION; RESET ROLE; RESET ALL";

/// What must happen to a server connection before another session may use it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cleanup {
    /// It has run code that the catalog was not asked about.
    pub(crate) must_look_up: bool,
    /// The server must tell which state it has.
    must_ask: bool,
    /// It has run unknown code.
    must_reset: bool,
    /// It was reset, and lacks the settings of the session.
    must_restore: bool,
}

impl Cleanup {
    /// True if the connection may have state that no pin stands for yet.
    pub(crate) fn is_unchecked(self) -> bool {
        self.must_look_up || self.must_ask
    }
}

/// Work after the transaction. It exists only while there is some.
#[derive(Debug, Default)]
pub(crate) struct StateCheck {
    unresolved: Vec<UsedObject>,
    /// Last code that may have left state.
    source: Box<str>,
    failures: u8,
}

#[derive(Debug)]
struct UsedObject {
    node: NodeId,
    access: Access,
    name: Name,
    /// Number of the last request that has used it.
    request: u64,
}

/// True if the cached catalog may be wrong for later statements.
fn changes_definitions(statement: &Statement) -> bool {
    matches!(statement.kind, Kind::Ddl | Kind::Unknown) || statement.has_code_with_ddl()
}

impl Session {
    /// Returns what an object leaves, as the transaction sees the catalog; `None` if that must be queried first.
    fn cached_state(&mut self, ctx: &mut Ctx<'_>, access: Access, name: &Name) -> Option<Vec<LeftState>> {
        let is_temporary = name.schema.is_none() && self.state.temp_tables.has(name) == Some(true);
        if access != Access::Call && (is_temporary || name.in_temp_schema()) {
            // The catalog queries leave such relations out. Their DDL has marked the connection for a reset.
            return Some(Vec::new());
        }
        let relations =
            self.balance.catalog.of_transaction.as_deref_mut().unwrap_or(&mut ctx.shared.relations);
        relations.catalog(&self.identity.key.database, ctx.shared.now).left_state(access, name)
    }

    /// True if the statements certainly leave no state, or if that does not matter.
    pub(crate) fn is_stateless(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery) -> bool {
        if !ctx.routes.follows_state {
            return true;
        }
        let relations =
            self.balance.catalog.of_transaction.as_deref_mut().unwrap_or(&mut ctx.shared.relations);
        let state = relations.state(&self.identity.key.database);
        if query.plans.is_stateless(state) {
            return true;
        }
        let catalog = relations.catalog(&self.identity.key.database, ctx.shared.now);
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
    pub(crate) fn question_before(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery) -> Option<Question> {
        // In a transaction the query takes the snapshot, which the first of several statements may not expect.
        let can_ask = self.requests.is_all_answered()
            && (self.transaction.is_none() || query.single().is_some())
            && self.balance.catalog.of_transaction.is_none()
            && self.state.lookups < MAX_LOOKUPS;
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
        self.state.lookups = 0;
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
    pub(crate) fn question_about_earlier_code(&self) -> Option<Question> {
        let object = self.state.check.used()?.unresolved.last()?;
        let can_ask = self.requests.batch_node().is_none() && self.failed_on().is_none();
        can_ask.then(|| Question::about(object.access, &object.name))
    }

    /// Records the code of statements that are being sent. An error does not undo all that it leaves.
    pub(crate) fn note_code(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        query: &ParsedQuery,
        write: WriteKind,
    ) {
        self.state.lookups = 0;
        if !ctx.routes.follows_state {
            if write == WriteKind::AnyTable {
                self.state.temp_tables.mark_uncertain();
            }
            return;
        }
        let request = self.requests.request_number();
        let mut is_catalog_old = self.state.has_pending_ddl && self.requests.has_effects();
        self.state.has_pending_ddl = is_catalog_old;
        if !is_catalog_old && self.is_stateless(ctx, query) {
            return;
        }
        for statement in &query.statements {
            if changes_definitions(statement) {
                (is_catalog_old, self.state.has_pending_ddl) = (true, true);
            }
            if statement.run_statement().advisory.acquired > 0 && ctx.config.shares_connections() {
                // The count is wrong after a failed attempt or an error.
                self.ask_server_later(node, "");
            }
            let mut states = own_states(statement);
            for (access, name) in statement.used_objects() {
                match self.cached_state(ctx, access, name).filter(|it| !is_catalog_old && is_readable(it)) {
                    Some(known) => states.extend(known),
                    None => self.look_up_later(ctx, UsedObject { node, access, name: name.clone(), request }),
                }
            }
            self.note_left_state(ctx, node, request, &states, write);
        }
    }

    fn look_up_later(&mut self, ctx: &Ctx<'_>, object: UsedObject) {
        let Some(link) = self.servers.attached_server(object.node) else { return };
        link.cleanup.must_look_up = true;
        let unresolved = &mut self.state.check.unresolved;
        unresolved.retain(|it| (it.node, it.access, &it.name) != (object.node, object.access, &object.name));
        if unresolved.len() < MAX_UNRESOLVED {
            return unresolved.push(object);
        }
        let state = LeftState { change: StateChange::Unknown, source: object.name.name };
        self.note_left_state(ctx, object.node, object.request, &[state], WriteKind::AnyTable);
    }

    /// Has the server asked for its state after the transaction.
    pub(crate) fn ask_server_later(&mut self, node: NodeId, source: &str) {
        if let Some(link) = self.servers.attached_server(node) {
            link.cleanup.must_ask = true;
            let check = &mut *self.state.check;
            if !source.is_empty() {
                check.source = source.into();
            }
        }
    }

    fn note_left_state(
        &mut self,
        ctx: &Ctx<'_>,
        node: NodeId,
        request: u64,
        states: &[LeftState],
        write: WriteKind,
    ) {
        let is_shared = ctx.config.shares_connections();
        for LeftState { change, source } in states {
            let Some(link) = self.servers.attached_server(node) else { return };
            let has_found_state = self.state.pinned.has_found_state(node);
            let must_ask = match change {
                StateChange::Removal => {
                    has_found_state
                        || is_shared && (link.cleanup.must_reset || self.state.pin_on(link).is_some())
                }
                // A connection of its own is asked only before it is replaced.
                StateChange::Unknown => {
                    (link.cleanup.must_ask, link.cleanup.must_reset) = (true, true);
                    has_found_state || is_shared
                }
                _ => matches!(change, StateChange::Objects | StateChange::Lock),
            };
            if must_ask {
                self.ask_server_later(node, if *change == StateChange::Removal { "" } else { source });
            }
            if *change == StateChange::Objects
                || *change == StateChange::Unknown && write == WriteKind::AnyTable
            {
                self.state.temp_tables.mark_uncertain();
            }
            // Other nodes get the values that the server reports.
            if !matches!(change, StateChange::Setting(name) if self.state.reported_value(name).is_some()) {
                self.add_pin(Pin::after(change, node, source).map(|pin| pin.of_request(request)));
            }
        }
    }

    pub(crate) fn add_pin(&mut self, pin: Option<Pin>) {
        if let Some(pin) = pin {
            self.state.pinned.add(pin);
        }
    }

    /// Applies what the catalog knows by now about code that the session has run.
    pub(crate) fn resolve_earlier_code(&mut self, ctx: &mut Ctx<'_>) {
        // Outstanding DDL has not invalidated the cache yet.
        let Some(check) = self.state.check.used_mut().filter(|_| !self.requests.has_effects()) else {
            return;
        };
        let mut unresolved = std::mem::take(&mut check.unresolved);
        while let Some(object) = unresolved.last()
            && let Some(states) =
                self.cached_state(ctx, object.access, &object.name).filter(|it| is_readable(it))
        {
            self.note_left_state(ctx, object.node, object.request, &states, WriteKind::AnyTable);
            unresolved.pop();
        }
        self.state.check.unresolved = unresolved;
    }

    /// Applies an answer of the catalog, which the cache may have dropped at once.
    pub(crate) fn on_left_states(&mut self, ctx: &Ctx<'_>, question: &Question, states: &LeftStates) {
        self.state.lookups = self.state.lookups.saturating_add(1);
        let Some(check) = self.state.check.used_mut() else { return };
        if !is_readable(states.after(Access::Read)) && check.may_repeat() {
            return;
        }
        let is_answered = |object: &mut UsedObject| Question::about(object.access, &object.name) == *question;
        for object in check.unresolved.extract_if(.., is_answered).collect::<Vec<_>>() {
            self.note_left_state(
                ctx,
                object.node,
                object.request,
                states.after(object.access),
                WriteKind::AnyTable,
            );
        }
    }

    /// Replaces the pins on a node by the state that its server has reported.
    pub(crate) fn on_found_state(&mut self, ctx: &Ctx<'_>, node: NodeId, answer: &[u8]) {
        let found = FoundState::parse(answer);
        if found.is_none() && self.state.check.may_repeat() {
            return;
        }
        let Some(link) = self.servers.attached_server(node) else { return };
        link.cleanup.must_ask = false;
        let (Some(found), Some(backend)) = (found, ctx.pool.peek(link.pool_slot)) else {
            return self.add_pin(Some(Pin::new(PinCause::UnknownState, node, "failed query for the state")));
        };
        let state = &mut self.state;
        if link.was_primary {
            state.correct_tracked_state(&found);
        }
        let is_tracked_channel = |name: &Vec<u8>| {
            let name = state.gucs.encoding.decode(name).unwrap_or_default();
            state.listens_on(&name) || state.shared_channels().iter().any(|shared| **shared == *name)
        };
        let is_tracked_statement = |name: &Vec<u8>| {
            backend.statements.contains(name) || backend.statements_to_close.iter().any(|old| **old == **name)
        };
        // A shared connection is asked again when the tracked state ends.
        let is_pinned = ctx.config.shares_connections() && link.was_primary && state.tracked_pin().is_some();
        let causes = [
            (PinCause::AdvisoryLock, found.has_locks && !is_pinned),
            (PinCause::TemporaryObject, found.has_temporary_objects && !is_pinned),
            (PinCause::Cursor, found.has_cursors && !is_pinned),
            (PinCause::Listen, !found.channels.iter().all(is_tracked_channel)),
            (PinCause::PreparedStatement, !found.statements.iter().all(is_tracked_statement)),
        ];
        let causes: Vec<PinCause> =
            causes.into_iter().filter(|(_, is_it)| *is_it).map(|(it, _)| it).collect();
        let source = state.check.source.clone();
        state.pinned.set_found(node, &causes, &source);
        let has_startup_role =
            self.identity.key.options.iter().any(|(name, value)| name == "role" || value.contains("role="));
        for name in found.settings {
            if !(self.state.gucs.has_value(&name) || name == "role" && has_startup_role) {
                self.add_pin(Pin::after(&StateChange::Setting(name.into()), node, &source));
            }
        }
    }

    /// Takes the next step of the check after a transaction. Returns true while the session must wait for it.
    #[inline(never)]
    pub(crate) fn check_left_state(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let can_check = self.state.check.used().is_some()
            && self.requests.is_all_answered()
            && (self.transaction.is_none() || self.is_aborted())
            && self.input.streaming.remaining == 0
            && !self.requests.awaits_cancel()
            && !self.requests.is_replaying();
        if !can_check {
            return false;
        }
        self.resolve_earlier_code(ctx);
        let links = self.servers.links.iter().filter(|link| link.cleanup != Cleanup::default());
        let nodes: Vec<NodeId> = links.map(|link| link.node).collect();
        if self.balance.catalog.query.is_some() || nodes.into_iter().any(|node| self.clean_up(ctx, node)) {
            return true;
        }
        self.state.check = OnDemand::default();
        self.release_at_rest(ctx);
        false
    }

    /// Takes the next step for one connection; returns true if it waits for the server.
    fn clean_up(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> bool {
        let may_share = ctx.config.shares_connections() && self.reason_not_to_share(ctx).is_none();
        let Some(link) = self.servers.attached_server(node) else { return false };
        let slot = link.pool_slot;
        if ctx.pool.peek(slot).is_some_and(|backend| !backend.has_all_responses()) {
            return true;
        }
        let object = self.state.check.unresolved.iter().rfind(|object| object.node == node);
        link.cleanup.must_look_up = object.is_some();
        let has_settings = link.was_primary && !self.state.gucs.has_newer_than(link.guc_version, true);
        let of_server =
            Question::SessionState { node, with_settings: link.cleanup.must_reset && has_settings };
        let question = object.map(|it| Question::about(it.access, &it.name));
        if let Some(question) = question.or(link.cleanup.must_ask.then_some(of_server)) {
            self.send_catalog_query(ctx, node, slot, question, false);
            return true;
        }
        if link.cleanup.must_reset && may_share && !link.has_written() && self.state.pin_on(link).is_none() {
            if self.transaction.is_some() {
                // The settings after the aborted transaction are not known yet.
                ctx.pool.close_connection(ctx.wire, slot);
                self.servers.links.retain(|link| link.node != node);
                return false;
            }
            link.cleanup = Cleanup { must_restore: true, ..Cleanup::default() };
            link.guc_version = self.state.gucs.version_after_reset();
            ctx.run_internal_query(slot, CLEANING_SQL, InternalQuery::Settings);
            return true;
        }
        if link.cleanup.must_restore && matches!(self.attach_node(ctx, node), Attach::Wait(_)) {
            return true;
        }
        self.servers.attached_server(node).into_iter().for_each(|link| link.cleanup.must_restore = false);
        false
    }

    /// Forgets the code that a lost connection has run.
    pub(crate) fn forget_code_on(&mut self, node: NodeId) {
        self.state
            .check
            .used_mut()
            .into_iter()
            .for_each(|check| check.unresolved.retain(|it| it.node != node));
        self.state.pinned.used_mut().into_iter().for_each(|pinned| pinned.set_found(node, &[], ""));
    }
}

impl StateCheck {
    /// Counts a failed query; returns whether it may be sent again.
    fn may_repeat(&mut self) -> bool {
        self.failures = self.failures.saturating_add(1);
        self.failures < MAX_ATTEMPTS
    }
}

/// Returns the state that the text of a statement shows.
fn own_states(statement: &Statement) -> Vec<LeftState> {
    let source = if statement.kind == Kind::Do { "DO block" } else { "" };
    statement.state_changes().map(|change| LeftState { change, source: source.into() }).collect()
}

fn is_readable(states: &[LeftState]) -> bool {
    states.iter().all(|state| state.change != StateChange::Unreadable)
}
