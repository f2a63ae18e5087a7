//! Chooses the copy of a prepared statement that a Bind uses, and makes that copy if the connection lacks it.
//!
//! A *copy* is the client's statement as it is prepared on one server connection. A *sync group* is the messages up to a Sync.
//!
//! When many sessions prepare the same statement on pooled connections, a copy for each of them would be parsed and
//! planned again and again. So a *shared copy* is named after its content, and the Bind messages of all sessions are
//! renamed to use it. The client's own Parse still runs under the client's name, because it reports the errors and
//! tells the types. `own_plans.rs` decides which executions must not use a shared copy.
//!
//! * The name is a hash of the text, the parameter and result types, the settings with which the literals were read
//!   (`Prepared::content_id`), and the current search path and role.
//! * Other sessions use a copy only after the server has parsed it and has described the expected columns.
//! * A copy is closed like the other statements that a connection keeps (`pool::kept_statements`). The next Bind makes
//!   it again.
//!
//! A new copy might have other columns than the client knows, for example after ALTER TABLE. Its Parse is sent together
//! with the Bind only where that can do no harm: if the statement returns no rows, or if it is a complete request that
//! only reads or runs in a transaction. Otherwise the Bind waits until the columns are checked, which happens once for
//! each connection.

use super::StatementCopies;
use super::messages::put_prepare;
use super::own_plans::{PlanScope, scope_of_bind};
use super::statement::{KnownTypes, Prepared};
use super::view::lists_prepared_statements;
use crate::pool::{CopyCheck, CopyUse, ServerConn, is_shared_name, shared_name};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::{Halt, WaitFor};
use base::types::NodeId;
use base::wire::single_execution::SingleExecution;
use base::wire::{frame, frontend, sqlstate};
use sql::StatementEffect;

/// The copy of a statement that a Bind should use.
#[derive(Clone, Copy)]
pub(crate) struct StatementCopy {
    shared_id: Option<u64>,
    exists: bool,
}

impl StatementCopy {
    /// Stands for the statement of a request that has its own Parse message, and so needs no copy.
    pub(crate) const OF_REQUEST: StatementCopy = StatementCopy { shared_id: None, exists: true };

    /// Returns the ID from which `shared_name` builds the name, or `None` if the copy has the client's name.
    #[inline(always)]
    pub(crate) fn shared_id(self) -> Option<u64> {
        self.shared_id
    }

    /// True if the connection already has this copy.
    #[inline(always)]
    pub(crate) fn exists(self) -> bool {
        self.exists
    }

    /// Returns the copy with the client's name, which the connection may still lack.
    #[inline(always)]
    pub(crate) fn own(backend: &ServerConn, prepared: &Prepared) -> StatementCopy {
        StatementCopy {
            shared_id: None,
            exists: backend.statements.get(prepared.name()) == Some(&prepared.id()),
        }
    }
}

/// Returns the copy that a Bind should use on this connection: the shared one if possible, or else the one with the
/// client's name. `values` is the body of the Bind after its two names.
///
/// The statement must have [`PlanScope::Shared`], and the session must have no state that changes the meaning of names
/// (`is_default_state`).
#[inline(always)]
pub(crate) fn find_copy(
    core: &Core,
    backend: &mut ServerConn,
    prepared: &Prepared,
    values: &[u8],
) -> StatementCopy {
    // A shared copy may be older than DDL that has bypassed pgbalancer, and still refer to the former tables. The
    // client's own Parse has seen that DDL, so a write uses that one while it exists.
    if prepared.query().effect > StatementEffect::Reads
        && let own = StatementCopy::own(backend, prepared)
        && own.exists
    {
        return own;
    }
    if let Some(content) = prepared.content_id() && core.servers.has_shared_pool()
        // The error about a wrong number of parameters would show the shared name.
        && frontend::bound_parameter_count(values) == prepared.types().map(|types| types.parameter_count().unwrap_or(0))
    {
        // Under another search path, the server would analyse the copy again, and would reject it if a collation
        // differs.
        let id = (content ^ core.state.gucs().path_id()).max(1);
        return StatementCopy { shared_id: Some(id), exists: backend.shared_statements.get(&id).is_some() };
    }
    StatementCopy::own(backend, prepared)
}

/// Returns the copy that a complete request `[Parse] Bind [Describe] Execute Sync` uses on `node`, if the request can be sent in
/// one piece. Otherwise its messages must be sent one by one, so that the Bind can wait for its copy.
///
/// `can_be_rejected` tells whether the result may still be replaced by an error after the server has run the statement. That is
/// needed if the new copy turns out to have other columns than the client knows.
#[inline(always)]
pub(crate) fn copy_for_execution(
    ctx: &mut Ctx<'_>,
    core: &Core,
    node: NodeId,
    execution: &SingleExecution<'_>,
    prepared: &Prepared,
    scope: PlanScope,
    can_be_rejected: impl FnOnce(&mut Ctx<'_>) -> bool,
) -> Option<StatementCopy> {
    if !core.requests.is_all_answered() {
        return None;
    }
    if execution.parse.is_some() {
        return Some(StatementCopy::OF_REQUEST);
    }
    let backend = core.servers.connection(ctx.pool, node);
    let values = execution.bind_parameters();
    let copy = if scope == PlanScope::Shared {
        find_copy(core, backend, prepared, values)
    } else {
        StatementCopy::own(backend, prepared)
    };
    if copy.exists() {
        return Some(copy);
    }

    // The connection lacks the copy. Its Parse can go out together with the request, which saves a round trip. But then the
    // statement runs before its columns have been compared with those that the client knows.
    let can_be_rejected = can_be_rejected(ctx);
    let may_travel = prepared.types().is_none_or(|types| {
        let has_all_values = types
            .parameter_count()
            .is_none_or(|count| frontend::bound_parameter_count(values) == Some(count));
        has_all_values && (can_be_rejected || !types.has_columns())
    });
    (may_travel && prepared.parse().is_some()).then_some(copy)
}

/// Appends the Parse of a copy. If the client knows the statement's types, a Describe follows, whose answer is compared
/// with them. `usage` tells what must happen to the client's Bind if they differ.
pub(crate) fn put_copy(
    core: &Core,
    backend: &mut ServerConn,
    prepared: &Prepared,
    shared_id: Option<u64>,
    usage: CopyUse,
    out: &mut Vec<u8>,
) {
    let (name, id): (Box<[u8]>, u64) = match shared_id {
        Some(id) => (shared_name(id).into(), id),
        None => (prepared.name().into(), prepared.id()),
    };
    put_prepare(backend, &name, prepared, id, Some(&core.state.settings().literal_settings()), out);
    if let Some(types) = prepared.types() {
        let usage = if types.has_columns() { usage } else { CopyUse::Unaffected };
        let parameters = prepared.description_key().and(types.parameters()).map(Box::from);
        backend.put_copy_check(
            out,
            CopyCheck { name, id, original_id: prepared.id(), columns: types.result(), parameters, usage },
        );
    }
}

/// Makes a copy on `node` by sending the messages of `put_copy`, and records the Parse in the statistics and the log.
#[inline(never)]
pub(crate) fn send_copy(
    ctx: &mut Ctx<'_>,
    core: &Core,
    node: NodeId,
    prepared: &Prepared,
    shared_id: Option<u64>,
    usage: CopyUse,
) {
    core.servers.send_own(ctx, node, |backend, out| put_copy(core, backend, prepared, shared_id, usage, out));
    ctx.client.count_server_parse(prepared.name());
    core.servers.log_sent_message(ctx, node, "Parse: ", prepared.text());
}

impl StatementCopies {
    /// Gives the node of the open sync group a copy for the next Bind. Returns the ID of the shared copy that the Bind
    /// must use, or `None` if it keeps the client's name.
    ///
    /// `bind` is the received part of the message's body, and `values` is the same without the two names.
    pub(super) fn provide_copy(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        node: NodeId,
        prepared: &Prepared,
        bind: &[u8],
        values: &[u8],
    ) -> Result<Option<u64>, Halt> {
        ctx.may_wait_here()?;
        let may_share = prepared.content_id().is_some()
            && !self.has_changed_types(prepared, node)
            && may_share(ctx, core, prepared, bind);
        let backend = core.servers.connection(ctx.pool, node);
        let copy = find_copy(core, backend, prepared, values);
        let id = match copy.shared_id {
            Some(id) if may_share && copy.exists => return Ok(Some(id)),
            Some(id) if may_share && !backend.is_checking_types() && !backend.will_skip_sync_group() => id,
            _ => return self.ensure_prepared(ctx, core, node, prepared).map(|()| None),
        };
        // The connection lacks the shared copy. It is made now, but rows may come from it only after its columns are
        // checked. So the Bind waits for that check, unless the connection has a copy under the client's name.
        let has_columns = prepared.types().is_some_and(KnownTypes::has_columns);
        let has_own_copy = StatementCopy::own(backend, prepared).exists;
        let must_wait = has_columns && !has_own_copy;
        if !backend.statements.contains(&shared_name(id)) {
            let usage = if must_wait { CopyUse::Waits } else { CopyUse::Unaffected };
            send_copy(ctx, core, node, prepared, Some(id), usage);
        } else if must_wait || core.requests.outstanding() > 0 {
            // The copy is on its way, but its columns are unknown, or its sync group may fail before the Parse.
            return self.ensure_prepared(ctx, core, node, prepared).map(|()| None);
        }
        if must_wait {
            return Err(WaitFor::InternalQuery.into());
        }
        // Until the columns are checked, the Bind uses the copy with the client's name.
        Ok(if has_columns { None } else { Some(id) })
    }
}

/// True if a Bind may use a shared copy: the statement means the same for this session as for all others, and no earlier error
/// keeps the server from running it. An unanswered statement that changes the session, such as a SET, could still change that
/// meaning.
fn may_share(ctx: &mut Ctx<'_>, core: &Core, prepared: &Prepared, bind: &[u8]) -> bool {
    let query = prepared.query();
    query.single().is_some_and(|statement| statement.kind.has_plan())
        && core.state.is_default_state(ctx)
        && core.state.failed_on().is_none()
        && !core.requests.query_failed()
        && !core.requests.has_effects()
        && !lists_prepared_statements(query)
        && scope_of_bind(ctx, core, prepared, Some(bind)) == PlanScope::Shared
}

/// Appends the messages of an execution without a Parse, with the name of a shared copy in its Bind.
#[inline(always)]
pub(crate) fn put_with_shared_name(
    id: u64,
    execution: &SingleExecution<'_>,
    messages: &[u8],
    out: &mut Vec<u8>,
) {
    let names = frontend::BindHead { portal: execution.portal, statement: execution.statement };
    frontend::put_renamed_bind(
        out,
        messages,
        frame::HEADER_LENGTH + execution.bind.len(),
        &names,
        &shared_name(id),
    );
}

/// Rejects a name that has the form of a shared copy's name. A client that closed or replaced such a copy would change
/// the statements of all other sessions.
pub(crate) fn check_statement_name(name: &[u8]) -> Result<(), Halt> {
    if is_shared_name(name) {
        Err(Halt::reject(
            sqlstate::RESERVED_NAME,
            format!("statement name \"{}\" is reserved by pgbalancer", String::from_utf8_lossy(name)),
        ))
    } else {
        Ok(())
    }
}
