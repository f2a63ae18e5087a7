//! Supervisor process: starts and replaces children, and makes every change of a node's state.
//!
//! It handles no client data and never blocks. It knows its children only by a table of roles that the caller
//! passes in; children talk to it through `ipc::message`.
//!
//! # Parts
//!
//! Each part has one main type, whose state only that part can change. A part gets the configuration and other parts as
//! parameters, may use only the parts above it in this list, and knows nothing of `Supervisor`.
//!
//! | Module | Type | Responsible for |
//! |---|---|---|
//! | `config_files` | `ConfigFiles` | pool_hba.conf, the TLS files and the other files beside the configuration |
//! | `children` | `Children` | forking, messages, restarts and hanging processes |
//! | `upgrade` | `Upgrade` | the other program of an upgrade, and which duties are left to this one |
//! | `presence` | `Presence` | listening sockets, the pid file and systemd |
//! | `clusters` | `Clusters` | the supervisors of further clusters |
//! | `work_dir` | `WorkDir` | the files for the next start, and failures to write them |
//! | `announcements` | `Announcements` | events and incidents |
//! | `adaptive_state` | `AdaptiveState` | what adaptive routing has learned |
//! | `failover` | `Failover` | the failover manager, its scripts, and what other members allow it |
//! | `settings` | `Settings` | the settings of operators, such as a pause or a rule |
//! | `commands` | `Commands` | where an operator's command applies, and when it is answered |
//! | `shutdown` | `Shutdown` | the order and the time limits of a shutdown |
//!
//! `Supervisor` (`coordinator/`) calls the parts in the right order, and acts on what they return. `preflight` checks a
//! configuration without starting it.
//!
//! A fact about a node belongs to the part that needs it, under a `NodeKey`, so that it follows its server when a reload
//! renumbers the nodes (`state/shm/node_keys.rs`).

mod adaptive_state;
mod announcements;
mod children;
mod clusters;
mod commands;
mod config_files;
mod coordinator;
mod disk_job;
mod failover;
mod launch;
mod listen;
mod outcome;
mod pidfile;
mod preflight;
mod presence;
mod settings;
mod shutdown;
mod upgrade;
mod work_dir;

pub use children::Role;
pub(crate) use children::SLOW_CHECK;
pub use config_files::AccessConfigError;
pub use coordinator::start;
pub use launch::{DerivedFiles, Launch, Program, files};
pub use pidfile::{PidFile, PidFileState};
pub(crate) use preflight::check_readable;
pub use preflight::{
    ClusterProblems, FileProblem, ScriptFault, ScriptProblem, check, check_clusters, check_files,
    check_script_files,
};
pub use upgrade::READY_TIMEOUT as UPGRADE_TIMEOUT;
