//! Limits that protect the servers: time limits of statements and transactions, and blocked statements.

mod blocked_statements;
mod cancelled_commit;
mod database_in_use;
mod deadline;
mod memory;
mod schedule;
mod time_limits;
mod unfinished_logins;

pub(super) use cancelled_commit::CancelledCommit;
pub(super) use memory::{Charge, MemoryAccount, memory_exceeded, memory_limit};
pub(super) use schedule::LimitSchedule;
pub(super) use time_limits::TimeLimits;
