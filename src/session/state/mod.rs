//! State that follows the session to every server: settings, prepared statements, temporary tables, the transaction
//! and the writes that later reads must see.

mod application_name;
pub(super) mod code_state;
pub(super) mod executed_statements;
pub(super) mod guc;
pub(super) mod known_types;
pub(super) mod literal_settings;
pub(super) mod monotonic_reads;
mod name_set;
pub(super) mod pinned;
pub(super) mod prepared;
pub(super) mod prepared_statements;
pub(super) mod prepared_statements_view;
pub(super) mod reported_settings;
pub(super) mod server_state;
pub(super) mod temp_tables;
pub(super) mod transaction;
pub(super) mod transaction_modes;
pub(super) mod transaction_reads;
pub(super) mod write_tracking;
