//! Chooses the copy of a prepared statement that a Bind uses, and makes that copy if the connection lacks it.
//!
//! On shared connections, a statement is named by its content, so that all sessions use one plan. The client's own Parse still
//! runs under the client's name: it reports the errors, and tells the types. `own_plans` has the exceptions.
//!
//! * Key: text, parameter types, columns, the settings with which its literals were read (`Prepared::content_id`), and the
//!   current search path and role.
//! * A copy is shared once the server has parsed it, and has described the expected columns.
//! * It ends as the other kept statements do (`pool::kept_statements`). The next Bind then makes it again.
//!
//! The Parse of a copy travels with its Bind if an execution with wrong columns can do no harm: the statement returns no rows,
//! or it is a whole request that only reads or runs in a transaction. Otherwise the Bind waits for the columns, once for
//! each connection.

use super::StatementCopies;
use super::messages::{put_prepare, will_skip_sync_group};
use super::own_plans::{PlanScope, scope_of_bind};
use super::view::lists_prepared_statements;
use crate::pool::{CopyCheck, CopyUse, ServerConn, is_shared_name, shared_name};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::{Halt, WaitFor};
use crate::session::prepared::{KnownTypes, Prepared};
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
    /// The statement that the request parses itself.
    pub(crate) const OF_REQUEST: StatementCopy = StatementCopy { shared_id: None, exists: true };

    /// Returns the ID for `shared_name`; `None`: the copy has the client's name.
    #[inline(always)]
    pub(crate) fn shared_id(self) -> Option<u64> {
        self.shared_id
    }

    /// True if the connection has it.
    #[inline(always)]
    pub(crate) fn exists(self) -> bool {
        self.exists
    }

    /// Returns the copy with the client's name.
    #[inline(always)]
    pub(crate) fn own(backend: &ServerConn, prepared: &Prepared) -> StatementCopy {
        StatementCopy {
            shared_id: None,
            exists: backend.statements.get(prepared.name()) == Some(&prepared.id()),
        }
    }
}

/// Returns the copy for a Bind on this connection. `values`: the Bind behind its names.
///
/// The statement must have [`PlanScope::Shared`], and the session must be in its default state.
#[inline(always)]
pub(crate) fn find_copy(
    core: &Core,
    backend: &mut ServerConn,
    prepared: &Prepared,
    values: &[u8],
) -> StatementCopy {
    // A shared copy keeps its tables until direct DDL is noticed. The client's own Parse has seen that DDL, so a write prefers it.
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
        // Under another search path, the server would plan the copy again, and reject it for another collation.
        let id = (content ^ core.state.gucs().path_id()).max(1);
        return StatementCopy { shared_id: Some(id), exists: backend.shared_statements.get(&id).is_some() };
    }
    StatementCopy::own(backend, prepared)
}

/// Appends the Parse of a copy, and the check of its columns if the client knows these.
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
    put_prepare(backend, &name, prepared, id, Some(&core.state.literal_settings()), out);
    if let Some(types) = prepared.types() {
        let usage = if types.has_columns() { usage } else { CopyUse::Unaffected };
        let parameters = prepared.description_key().and(types.parameters()).map(Box::from);
        backend.put_copy_check(
            out,
            CopyCheck { name, id, original_id: prepared.id(), columns: types.result(), parameters, usage },
        );
    }
}

/// Sends, counts and logs the messages of `put_copy`.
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
    /// Gives the node of the open sync group a copy for the next Bind. Returns [`StatementCopy::shared_id`].
    ///
    /// `bind`: the received part of its body; `values`: the same behind the names.
    pub(crate) fn provide_copy(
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
            Some(id) if may_share && !backend.is_checking_types() && !will_skip_sync_group(backend) => id,
            _ => return self.ensure_prepared(ctx, core, node, prepared).map(|()| None),
        };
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
        // Until the columns are checked, the client's own copy serves.
        Ok(if has_columns { None } else { Some(id) })
    }
}

/// True if a statement means for this session what it means for all others, and the server will run its Bind.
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

/// Rejects a name of a shared copy. A client that closed or replaced one would change the statements of all others.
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
