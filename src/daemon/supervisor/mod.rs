//! Supervisor process: starts and replaces children, and makes every change of a node's state.
//!
//! It handles no client data and never blocks. It knows its children only by a table of roles that the caller
//! passes in; children talk to it through `ipc::message`.

mod adaptive_state;
mod clusters;
mod config_files;
mod event_loop;
mod events;
mod failover;
mod file_writer;
mod lease;
mod listen;
mod liveness;
mod liveness_check;
mod log_collector;
mod nodes;
mod operator_commands;
mod pause;
mod pidfile;
mod process_table;
mod promotion;
mod reload;
mod renumber;
mod replies;
mod scram_salts;
mod script;
mod script_files;
mod server_task;
mod settings;
mod shutdown;
mod spare_workers;
mod start;
mod status_file;
mod stored_files;
mod unsaved_state;
mod upgrade;
mod watchdog_requests;

pub use clusters::{ClusterProblems, check_clusters};
pub(crate) use config_files::check_readable;
pub use config_files::{FileProblem, check_files};
pub use pidfile::{PidFile, PidFileState};
pub use process_table::Role;
pub(crate) use process_table::SLOW_CHECK;
pub use script_files::{ScriptFault, ScriptProblem, check_script_files};
pub use start::{AccessConfigError, DerivedFiles, Launch, check, files, start};
pub use upgrade::{Program, READY_TIMEOUT as UPGRADE_TIMEOUT};
