//! The fields `F` and `R` for errors that pgbalancer raises in PostgreSQL's place.
//!
//! Drivers tell errors with the same code apart by their routine. For example, asyncpg prepares a statement again only after
//! one from `RevalidateCachedQuery`. The line (`L`) differs between versions, and is left out.

use super::sqlstate;

/// The place in PostgreSQL's source code that raises an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    pub file: &'static str,
    pub routine: &'static str,
}

/// What a driver can recognize an error by. A plain SQLSTATE converts into a code without an origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ErrorCode<'a> {
    pub sqlstate: &'a str,
    /// `None` for an error that PostgreSQL does not have.
    pub origin: Option<Origin>,
}

impl<'a> From<&'a str> for ErrorCode<'a> {
    fn from(sqlstate: &'a str) -> ErrorCode<'a> {
        ErrorCode { sqlstate, origin: None }
    }
}

const fn raised_in(sqlstate: &'static str, file: &'static str, routine: &'static str) -> ErrorCode<'static> {
    ErrorCode { sqlstate, origin: Some(Origin { file, routine }) }
}

pub const CHANGED_RESULT_TYPE: ErrorCode<'_> =
    raised_in(sqlstate::FEATURE_NOT_SUPPORTED, "plancache.c", "RevalidateCachedQuery");
pub const TRANSACTION_ABORTED: ErrorCode<'_> =
    raised_in(sqlstate::IN_FAILED_SQL_TRANSACTION, "postgres.c", "exec_simple_query");
pub const IDLE_IN_TRANSACTION_TIMEOUT: ErrorCode<'_> =
    raised_in(sqlstate::IDLE_IN_TRANSACTION_SESSION_TIMEOUT, "postgres.c", "ProcessInterrupts");
pub const TRANSACTION_TIMEOUT: ErrorCode<'_> =
    raised_in(sqlstate::TRANSACTION_TIMEOUT, "postgres.c", "ProcessInterrupts");
pub const NO_UNNAMED_STATEMENT: ErrorCode<'_> =
    raised_in(sqlstate::INVALID_SQL_STATEMENT_NAME, "postgres.c", "exec_bind_message");
pub const NO_SUCH_STATEMENT: ErrorCode<'_> =
    raised_in(sqlstate::INVALID_SQL_STATEMENT_NAME, "prepare.c", "FetchPreparedStatement");
pub const WRONG_PASSWORD: ErrorCode<'_> = raised_in(sqlstate::INVALID_PASSWORD, "auth.c", "auth_failed");
pub const CANCEL_DENIED: ErrorCode<'_> =
    raised_in(sqlstate::INSUFFICIENT_PRIVILEGE, "signalfuncs.c", "pg_cancel_backend");
pub const TERMINATE_DENIED: ErrorCode<'_> =
    raised_in(sqlstate::INSUFFICIENT_PRIVILEGE, "signalfuncs.c", "pg_terminate_backend");
pub const CURSOR_EXISTS: ErrorCode<'_> = raised_in(sqlstate::DUPLICATE_CURSOR, "portalmem.c", "CreatePortal");
pub const STATEMENT_EXISTS: ErrorCode<'_> =
    raised_in(sqlstate::DUPLICATE_PREPARED_STATEMENT, "prepare.c", "StorePreparedStatement");
pub const ROLE_CONNECTION_LIMIT: ErrorCode<'_> =
    raised_in(sqlstate::TOO_MANY_CONNECTIONS, "miscinit.c", "InitializeSessionUserId");
pub const DATABASE_CONNECTION_LIMIT: ErrorCode<'_> =
    raised_in(sqlstate::TOO_MANY_CONNECTIONS, "postinit.c", "CheckMyDatabase");
pub const DATABASE_IN_USE: ErrorCode<'_> = raised_in(sqlstate::OBJECT_IN_USE, "dbcommands.c", "dropdb");
pub const STATEMENT_CANCELED: ErrorCode<'_> =
    raised_in(sqlstate::QUERY_CANCELED, "postgres.c", "ProcessInterrupts");
pub const TERMINATED_BY_ADMINISTRATOR: ErrorCode<'_> =
    raised_in(sqlstate::ADMIN_SHUTDOWN, "postgres.c", "ProcessInterrupts");
