//! Limits that protect the servers: time limits of statements and transactions, and blocked statements.

pub(super) mod blocked_statements;
pub(super) mod cancelled_commit;
mod database_in_use;
pub(super) mod deadline;
pub(super) mod memory;
pub(super) mod schedule;
pub(super) mod time_limits;
mod unfinished_logins;
