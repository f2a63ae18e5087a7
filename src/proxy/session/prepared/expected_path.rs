//! Works out the search path and the role that a statement will have in the middle of a multi-statement query.
//!
//! A pooled connection may lack a statement that the client has prepared, so pgbalancer prepares it there again. That *copy* is
//! made before the client's query is sent. For `SET search_path = other; EXECUTE q`, the copy must already use the tables of
//! `other`. Otherwise it could fail, or have result types that the server rejects at the EXECUTE.

use crate::session::client::Ctx;
use crate::session::core::state::ServerState;
use sql::{Kind, ParseOutcome, ParsedQuery, SetConfig, Statement, is_path_setting};

/// Returns SQL that applies, until the end of the transaction, the search path and the role that will be in effect after
/// `statements`. These are the statements that precede the EXECUTE; the caller runs the SQL before it makes the copy.
///
/// Returns `None` if they change neither. It also does so if only the server can tell the outcome, or if the statements may
/// create objects, because the new path could then lead to tables that do not exist yet.
pub(super) fn path_sql_after(
    ctx: &mut Ctx<'_>,
    state: &ServerState,
    statements: &[&Statement],
) -> Option<String> {
    // Play the statements through on a copy of the settings. Outside of a transaction block, they form an implicit
    // transaction.
    let mut trial = state.copy_of_settings();
    if state.transaction().is_none() {
        trial.begin();
    }
    let mut is_changed = false;
    for (at, statement) in statements.iter().enumerate() {
        assume_success(&mut trial, statement.run_statement(), at == 0 && state.failed_on().is_some())?;
        is_changed |= trial.gucs().search_path() != state.gucs().search_path();
    }
    // Another session user may have roles that the current one cannot set.
    let user = "session_authorization";
    if !is_changed || trial.gucs().path_value(user) != state.gucs().path_value(user) {
        return None;
    }
    let query = ParsedQuery::new(ParseOutcome::Ok, statements.iter().copied().cloned().collect());
    let entry = state.route_entry(ctx, &query);
    if entry.effects.has_ddl || entry.effects.changes_path {
        return None;
    }
    let apply = |name| Some(state.gucs().local_config_sql(name, trial.gucs().path_value(name)?));
    Some(format!("SELECT ({}), ({})", apply("role")?, apply("search_path")?))
}

/// Changes the settings in `state` as the statement will if it succeeds. Returns `None` if it is unknown how the
/// statement affects the meaning of names. If the transaction has failed, a COMMIT rolls back.
fn assume_success(
    state: &mut ServerState,
    statement: &Statement,
    has_transaction_failed: bool,
) -> Option<()> {
    for call in &statement.set_config {
        match call {
            SetConfig::Known { name, value, local } => state.gucs_mut().note_config(name, value, *local),
            SetConfig::Unknown { name: Some(name), .. } if !is_path_setting(name) => {}
            SetConfig::Unknown { .. } => return None,
        }
    }
    match &statement.kind {
        Kind::Ddl | Kind::PrepareTransaction | Kind::Unknown => return None,
        Kind::Savepoint(name) => state.savepoint(name),
        Kind::Release(name) => state.release(name),
        Kind::RollbackTo(name) => state.roll_back_to(name),
        kind @ (Kind::Commit { .. } | Kind::Rollback { .. }) => {
            state.end(matches!(kind, Kind::Commit { .. }) && !has_transaction_failed);
            state.begin();
        }
        kind => {
            state.gucs_mut().note(statement, None);
            for (name, value, local) in state.gucs().restored_after(kind, false) {
                state.gucs_mut().note_config(&name, &value, local);
            }
        }
    }
    Some(())
}
