//! State that follows the session to every server: settings, prepared statements, temporary tables, the transaction
//! and the writes that later reads must see.

mod application_name;
mod code_state;
mod executed_statements;
mod guc;
mod known_types;
mod literal_settings;
mod monotonic_reads;
mod name_set;
mod pinned;
mod prepared;
mod prepared_statements;
mod prepared_statements_view;
mod reported_settings;
mod server_state;
mod temp_tables;
mod transaction;
mod transaction_modes;
mod transaction_reads;
mod write_tracking;

pub(super) use code_state::{Cleanup, StateCheck};
pub(super) use guc::GucVersion;
pub(super) use known_types::CHANGED_TYPES;
pub(super) use literal_settings::may_change_literals;
pub(super) use monotonic_reads::{MoveTurns, ReadHistory};
pub(super) use pinned::{Pin, PinnedState};
pub(super) use prepared::{
    ConsolePortal, JustParsed, Portal, PrepareSource, Prepared, PreparedStatements, ReplicatedStatement,
};
pub(super) use prepared_statements::{put_close, put_closes};
pub(super) use prepared_statements_view::lists_prepared_statements;
pub(super) use reported_settings::ReportedSettings;
pub(super) use server_state::ServerState;
pub(super) use temp_tables::TempTables;
pub(super) use transaction::Transaction;
pub(super) use write_tracking::{
    LaggingStandbys, LastCommit, UnannouncedWrites, UnfinishedWrites, WriteSet, WriteTracker,
};
