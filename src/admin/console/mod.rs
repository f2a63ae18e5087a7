//! SQL console: parses `SHOW pool_*` and `PGPOOL *`, and the commands of the console database `pgbouncer`, and
//! encodes the results.
//!
//! Similar statements (`SHOW pool_foo`, `SHOW pool_nodes x`) are left to PostgreSQL, which answers with its
//! own error. The session calls the parser for every simple query, so it rejects other statements early.

mod commands;
mod pgbouncer;
mod result;
mod rows;
mod tokens;

pub use commands::{ConsoleCommand, help, help_columns, parse_console_command};
pub use pgbouncer::{
    FixedSetting, Operation, PgbouncerCommand, parse_pgbouncer_command, put_help, put_restart_needed,
    put_set_ignored, put_typed_columns, typed_rows,
};
pub use result::{ConsoleResult, encode, explain_columns, put_columns};
pub use rows::EncodedRows;
