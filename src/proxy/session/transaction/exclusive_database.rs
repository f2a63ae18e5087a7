//! Protects a database from DROP DATABASE and similar statements while clients are logged in to it.
//!
//! The server cannot do that, because idle sessions have no server connection.
//!
//! Idle connections of the pools, in turn, must not block the statement, so all workers close them when it is sent. Any user
//! can send `DROP DATABASE shop`, and would empty the pools of `shop` with it. Therefore the session first queries its server
//! whether the role has the right. The statement is sent in either case, and the client gets the server's own error.
//!
//! The answer belongs to one session and one list of actions, and ends when the statement is sent. It is unknown if the query
//! has failed, or would have committed the earlier statements of a pipeline. Then only a superuser closes connections.

use crate::pool::DATABASE_IN_USE_TIMEOUT;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::{ErrorReply, Halt, WaitFor};
use crate::session::worker_state::WorkerTask;
use admin::ipc::idle_filter::IdleFilter;
use base::wire::backend::{self, Notice, TxStatus};
use base::wire::error_origin::{self, ErrorCode};
use routing::catalog::info_query::{DatabaseActions, InfoQuery};
use sql::{DatabaseAction, ParsedQuery};
use state::shm::{Admission, database_id};

/// Maximum number of databases for which one query closes connections. It limits the length of the internal query that
/// checks the rights.
const MAX_ACTIONS: usize = 100;

/// Lets a statement that needs a database to itself wait for the other sessions, as long as PostgreSQL does.
pub(crate) fn wait_for_exclusive_database(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    query: &ParsedQuery,
) -> Result<(), Halt> {
    let statements = query.statements.iter().filter(|statement| !statement.is_forced);
    for database in statements.filter_map(|statement| statement.exclusive_database.as_deref()) {
        let id = database_id(database);
        let first = first_remaining_session(ctx, id);
        let is_other = |number: u64| number >= first && number != ctx.client.number();
        let others = ctx
            .shared
            .segment
            .sessions
            .count(|row| row.admission == Admission::In && row.database_id == id && is_other(row.number));
        if others == 0 || core.state.failed_on().is_some() {
            continue;
        }
        core.drain(ctx, core.requests.sync_group_node())?;
        return Err(if ctx.can_wait_for(DATABASE_IN_USE_TIMEOUT) {
            WaitFor::Database.into()
        } else {
            in_use_error(database, others).into()
        });
    }
    let may_query = core.requests.uncommitted_sync_group().is_none() || core.state.transaction().is_some();
    match find_rights_query(core, query, core.state.status()) {
        Some(info_query) if may_query => Err(info_query.into()),
        _ => Ok(()),
    }
}

/// Returns the query that must precede [`close_blocking_connections`], unless it has an answer.
pub(crate) fn find_rights_query(core: &Core, query: &ParsedQuery, status: TxStatus) -> Option<InfoQuery> {
    let actions = possible_actions(query, status);
    (!actions.is_empty() && !core.state.prepared().knows_database_rights(&actions))
        .then_some(InfoQuery::DatabaseRights(actions))
}

/// Closes the idle connections that would block a query that is being sent. The server waits some seconds for that.
#[inline]
pub(crate) fn close_blocking_connections(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    query: &ParsedQuery,
    status: TxStatus,
) {
    if query.statements.iter().all(|statement| statement.exclusive_database.is_none()) {
        return;
    }
    let actions = possible_actions(query, status);
    let mut rights = core.state.prepared_mut().take_database_rights(&actions).into_iter();
    for (_, database) in &actions {
        if rights.next().unwrap_or_else(|| core.state.parameters().is_superuser()) {
            ctx.shared.tasks.push(WorkerTask::CloseIdleConnections(IdleFilter::for_database(database)));
        }
    }
}

/// Returns the actions of a query, without those that the server refuses in this state of the transaction.
fn possible_actions(query: &ParsedQuery, status: TxStatus) -> DatabaseActions {
    let is_possible = |action| match action {
        DatabaseAction::Rename => status != TxStatus::Failed,
        _ => status == TxStatus::Idle && query.statements.len() == 1,
    };
    let all =
        query.statements.iter().filter_map(|it| Some((it.database_action, it.exclusive_database.clone()?)));
    all.filter(|(action, _)| is_possible(*action)).take(MAX_ACTIONS).collect()
}

/// Returns the lowest number of the sessions that a recent "terminate all of this database" has not meant.
///
/// Such a query over `pg_stat_activity` cannot find sessions without a connection. It has meant this database if that has
/// no connections to the primary any more, apart from listening ones, which return at once.
fn first_remaining_session(ctx: &Ctx<'_>, database: u64) -> u64 {
    /// Time in which a person types the next command.
    const RECENT: std::time::Duration = std::time::Duration::from_secs(60);
    let segment = &ctx.shared.segment;
    let mut has_connection = false;
    if let Some(primary) = ctx.view.default_node() {
        segment.connections.for_each(primary, |_, row| {
            has_connection |= row.backend_pid != 0 && row.database_id == database && !row.is_exempt
        });
    }
    if has_connection { 0 } else { segment.sessions.at_mass_termination(ctx.shared.micros_before(RECENT)) }
}

fn in_use_error(database: &str, sessions: u64) -> ErrorReply {
    let message = &format!("database \"{database}\" is being accessed by other users");
    let detail = format!("Other sessions of pgbalancer in this database: {sessions}.");
    let hint = "SHOW POOL_SESSIONS lists them. PGPOOL TERMINATE and DROP DATABASE WITH (FORCE) end them.";
    let ErrorCode { sqlstate: code, origin } = error_origin::DATABASE_IN_USE;
    let notice = Notice { severity: "ERROR", code, message, detail: Some(&detail), hint: Some(hint) };
    let mut out = Vec::new();
    backend::put_error_from(&mut out, &notice, origin);
    ErrorReply::FromServer(out)
}
