//! Runs the processes beside the workers: the supervisor, the checks, the watchdog and the management interfaces.
//!
//! These processes have the sockets, clocks and files around the decisions of `cluster` and the reports of `admin`.
//! `doc/architecture.md` shows the tree of processes.
//!
//! * **Main types:** `Supervisor` starts the children, and makes every change of a node's state. `Service` is the trait of
//!   all children except workers and the logger.
//! * **Must not know:** `proxy`. The supervisor starts workers from a table that it gets from `cli/child_processes.rs`.
//! * **Read first:** `daemon/supervisor/mod.rs`, then `daemon/service/mod.rs`.
//!
//! # Supervisor
//!
//! | Question | File |
//! |---|---|
//! | What happens at the start, a reload and a shutdown? | `daemon/supervisor/coordinator/start.rs`, `daemon/supervisor/coordinator/on_reload.rs`, `daemon/supervisor/shutdown.rs` |
//! | Which parts does it have, and where does a new fact about a node go? | `daemon/supervisor/mod.rs` |
//! | When is a crashed child replaced? | `daemon/supervisor/children/mod.rs` |
//! | How is a hanging child noticed? | `daemon/supervisor/children/liveness_check.rs` |
//! | Where is a failover executed? | `daemon/supervisor/coordinator/on_failover.rs`; `cluster/README.md` lists the stages |
//! | Where is the command of an operator executed? | `daemon/supervisor/coordinator/on_command.rs` |
//! | What happens if `work_dir` is full or read-only? | `daemon/supervisor/work_dir/mod.rs` |
//! | How does an upgrade keep the clients connected? | `daemon/supervisor/upgrade/mod.rs` |
//! | Which program does what during an upgrade? | `daemon/supervisor/upgrade/duties.rs` |
//! | How do I add an event, and its MQTT message? | `state/shm/rows.rs`, `daemon/supervisor/announcements/mod.rs`, `daemon/mqtt/message.rs` |
//!
//! * The supervisor reads certificates and `pool_hba.conf` before the fork, so a restarted worker does not depend on these
//!   files.
//! * The supervisor writes events to rings in shared memory, which readers follow at their own speed.
//! * **Invariant:** After its start, the supervisor writes to `work_dir` only through child processes
//!   (`daemon/supervisor/work_dir/file_writer.rs`).
//!
//! # Services
//!
//! | Question | File |
//! |---|---|
//! | How do I add a service? | `daemon/service/mod.rs`, `cli/child_processes.rs` |
//! | How do several clusters share one port? | `daemon/gateway/mod.rs`, `daemon/supervisor/clusters.rs` |
//! | Where are the servers checked? | `daemon/checks/health_check.rs`, `daemon/checks/silence_check.rs`, `daemon/checks/replication_check.rs` |
//! | How do instances talk to each other? | `daemon/members/watchdog/mod.rs`, `daemon/members/channel/mod.rs` |
//! | How are new nodes and new addresses noticed? | `daemon/discovery/mod.rs`, `daemon/discovery/addresses.rs` |
//! | When is the schema cache of a database loaded? | `daemon/catalog/mod.rs`, `daemon/catalog/pooled.rs` |
//! | Where are incidents detected, and their causes found? | `daemon/incident_watch/mod.rs`, `daemon/incident_watch/causes.rs` |
//! | When is a log file rotated? | `daemon/logger/rotation.rs` |
//!
//! # Management interfaces
//!
//! | Question | File |
//! |---|---|
//! | Which REST endpoints exist, and who may call them? | `daemon/rest/endpoints.rs`, `daemon/rest/authorization.rs` |
//! | Where does a password or the login link become a token? | `daemon/rest/server/login.rs` |
//! | How do I add a metric, or an alert? | `daemon/rest/metrics.rs`; `packaging/alert-rules.yml`, `tests/interop/alerts.rs` |
//! | Where do the charts of the dashboard get their data? | `daemon/rest/history.rs`, `daemon/rest/statement_history/mod.rs` |
//! | When does a statement count as slower than its past? | `daemon/rest/statement_history/detector.rs` |
//! | How is a PCP request answered? | `daemon/pcp/server/serve.rs` |
//! | What do `bctl doctor` and the rehearsal check? | `daemon/doctor/mod.rs`, `daemon/doctor/rehearsal/mod.rs` |
//!
//! * **Invariant:** The REST process uses only shared memory, files, the supervisor and the channels of other members. No
//!   session waits for it.
//! * **Invariant:** No process waits for the MQTT process. The supervisor does not depend on brokers.
//!
//! # Upgrade
//!
//! The old supervisor starts the new program, which inherits the listening sockets (`daemon/supervisor/upgrade`). When the
//! new program serves clients, it takes over the pid file and all decisions about nodes. The old program drains its sessions
//! later. A socket between both carries cancel requests, commands and node states. Settings, events and history pass at the
//! start (`daemon/supervisor/upgrade/handover.rs`). For reports, the new program reads four regions in the shared memory of
//! the old program. Each region has a name and a version, so other regions may differ (`state/shm/former.rs`).
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod catalog;
pub mod certificate_watch;
pub mod checks;
pub mod discovery;
pub mod doctor;
pub mod gateway;
pub mod incident_watch;
pub mod logger;
pub mod members;
pub mod mqtt;
pub mod pcp;
pub mod rest;
mod service;
pub mod supervisor;
