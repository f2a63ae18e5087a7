//! Holds what all processes know: the configuration and the shared memory.
//!
//! Each process has its own copy of the configuration. The shared memory is mapped before the first fork, and each feature
//! declares a region in it.
//!
//! * **Main types:** `config::Config` has all parameters. `shm::Segment` is the handle of the shared memory.
//!   `view::ClusterView` is a copy of the node states, by which sessions learn what `cluster` has decided.
//! * **Must not know:** SQL, or the code that reads and writes the data. This area uses only `base`.
//! * **Read first:** `state/shm/mod.rs`, then `state/config/table.rs`.
//!
//! # Configuration
//!
//! | Question | File |
//! |---|---|
//! | Where is a parameter defined, with its default in each profile? | `state/config/table.rs`; the reference is generated from it |
//! | How is a file read, and which combinations are refused? | `state/config/lines.rs`, `state/config/load.rs`, `state/config/check.rs` |
//! | Which changes does a reload apply? | `state/config/reload.rs` |
//! | Which lines work against the recommended profile, and how is a file switched to it? | `state/config/profile_conflicts.rs`, `state/config/profile_switch.rs` |
//! | What does the database name of a client stand for? | `state/config/databases.rs` |
//! | Which pool sizes and time limits apply? | `state/config/budget.rs`, `state/config/timeouts.rs` |
//! | Which files are in `work_dir`? | `state/config/work_file.rs` |
//! | How are the files of releases before 1.4.0 converted? | `state/earlier_versions.rs` |
//!
//! # Shared memory
//!
//! | Question | File |
//! |---|---|
//! | How do I add a value? | the `region!` of its feature, see `state/shm/region.rs`; a new region also in `state/shm/segment.rs` |
//! | What if a writer dies in the middle of a row? | `state/shm/seqlock.rs` |
//! | Does a standby or a cached result have the writes that a read must see? | `state/shm/commit_log.rs` |
//! | Where are the status and the role of a node? | `state/shm/nodes.rs`, `state/view.rs` |
//! | What holds sessions back during a failover or a pause? | `state/shm/pause.rs`, `state/shm/lease.rs` |
//! | Where are statements, errors and saved logins counted? | `state/shm/statement_table.rs`, `state/shm/error_groups.rs`, `state/shm/gain.rs` |
//! | Where are events and incidents kept? | `state/shm/events.rs`, `state/shm/incidents.rs` |
//! | What can a new program read after an upgrade? | `state/shm/former.rs` |
#![deny(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

#[forbid(unsafe_code)]
pub mod config;
#[forbid(unsafe_code)]
pub mod earlier_versions;
#[forbid(unsafe_code)]
pub mod position;
pub mod shm;
#[forbid(unsafe_code)]
pub mod view;
