//! The fields `F` and `R` for errors that pgbalancer raises in PostgreSQL's place.
//!
//! Drivers tell errors with the same code apart by their routine. For example, asyncpg prepares a statement again only after
//! one from `RevalidateCachedQuery`. The line (`L`) differs between versions, and is left out.

/// SQLSTATE, a part of the message, source file and routine.
const ORIGINS: [[&str; 4]; 16] = [
    ["0A000", "cached plan must not change", "plancache.c", "RevalidateCachedQuery"],
    ["25P02", "current transaction is aborted", "postgres.c", "exec_simple_query"],
    ["25P03", "timeout", "postgres.c", "ProcessInterrupts"],
    ["25P04", "timeout", "postgres.c", "ProcessInterrupts"],
    ["26000", "unnamed prepared statement", "postgres.c", "exec_bind_message"],
    ["26000", "prepared statement", "prepare.c", "FetchPreparedStatement"],
    ["28P01", "password authentication failed", "auth.c", "auth_failed"],
    ["42501", "to cancel query", "signalfuncs.c", "pg_cancel_backend"],
    ["42501", "to terminate process", "signalfuncs.c", "pg_terminate_backend"],
    ["42P03", "already exists", "portalmem.c", "CreatePortal"],
    ["42P05", "already exists", "prepare.c", "StorePreparedStatement"],
    ["53300", "too many connections for role", "miscinit.c", "InitializeSessionUserId"],
    ["53300", "too many connections for database", "postinit.c", "CheckMyDatabase"],
    ["55006", "is being accessed by other users", "dbcommands.c", "dropdb"],
    ["57014", "canceling statement", "postgres.c", "ProcessInterrupts"],
    ["57P01", "due to administrator command", "postgres.c", "ProcessInterrupts"],
];

/// Returns file and routine; `None` for an error that PostgreSQL does not have.
pub(super) fn of(code: &str, message: &str) -> Option<(&'static str, &'static str)> {
    let [.., file, routine] =
        ORIGINS.iter().find(|[known, part, ..]| *known == code && message.contains(part))?;
    Some((file, routine))
}
