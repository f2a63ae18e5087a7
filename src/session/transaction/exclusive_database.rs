//! Protects a database from DROP DATABASE and similar statements while clients are logged in to it.
//!
//! The server cannot do that, because idle sessions have no server connection.

use crate::pool::DATABASE_IN_USE_TIMEOUT;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::{ErrorReply, Halt, WaitFor};
use crate::shm::{Admission, database_id};
use crate::sql::ParsedQuery;
use crate::wire::backend::{self, Notice};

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
        let others = ctx.shared.segment.count_sessions(|row| {
            row.admission == Admission::In && row.database_id == id && is_other(row.number)
        });
        if others == 0 || core.state.failed_on().is_some() {
            continue;
        }
        core.drain(ctx, core.requests.batch_node())?;
        return Err(match ctx.can_wait_for(DATABASE_IN_USE_TIMEOUT) {
            true => WaitFor::Database.into(),
            false => in_use_error(database, others).into(),
        });
    }
    Ok(())
}

/// Returns the lowest number of the sessions that a recent "terminate all of this database" has not meant.
///
/// Such a query over `pg_stat_activity` cannot find sessions without a connection. It has meant this database if that has
/// no connections to the primary any more, apart from listening ones, which return at once.
fn first_remaining_session(ctx: &Ctx<'_>, database: u64) -> u64 {
    /// Time in which a person types the next command.
    const RECENT: std::time::Duration = std::time::Duration::from_secs(60);
    let (segment, mut has_connection) = (&ctx.shared.segment, false);
    if let Some(primary) = ctx.view.default_node() {
        segment.for_each_connection(primary, |_, row| {
            has_connection |= row.backend_pid != 0 && row.database_id == database && !row.is_exempt
        });
    }
    if has_connection { 0 } else { segment.sessions_at_mass_termination(ctx.shared.micros_before(RECENT)) }
}

fn in_use_error(database: &str, sessions: u64) -> ErrorReply {
    let message = &format!("database \"{database}\" is being accessed by other users");
    let detail = format!("Other sessions of pgbalancer in this database: {sessions}.");
    let hint = "SHOW POOL_SESSIONS lists them. PGPOOL TERMINATE and DROP DATABASE WITH (FORCE) end them.";
    let notice =
        Notice { severity: "ERROR", code: "55006", message, detail: Some(&detail), hint: Some(hint) };
    let mut out = Vec::new();
    backend::put_error(&mut out, &notice);
    ErrorReply::FromServer(out)
}
