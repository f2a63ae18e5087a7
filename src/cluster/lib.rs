//! Decides which servers are in use, which server is the primary, and which standby replaces a lost primary.
//!
//! A *node* is a configured PostgreSQL server. A *member* is one of several pgbalancer instances that use the same nodes.
//!
//! The decisions are pure: observations and the time go in, actions come out. The processes of `daemon` observe the servers
//! and execute the actions. `server_control` and `recovery` change servers by SQL, and block.
//!
//! * **Main types:** `health::Checker` rates the checks of one node. `probe::Tracker` finds the roles in a round of the
//!   replication check. `failover::Manager` detaches, promotes and attaches. `Watchdog` agrees with other instances.
//! * **Must not know:** sessions, the pool and routing. Workers read the results from shared memory (`state/view.rs`).
//! * **Read first:** `cluster/failover/mod.rs`. `cluster/README.md` has the stages of a failover, and all invariants.
//!
//! # Checks
//!
//! | Question | File |
//! |---|---|
//! | When does a node count as failed? | `cluster/health/mod.rs`, `cluster/health/outcome.rs` |
//! | Which server is the primary? | `cluster/probe/primary.rs`, `cluster/promotion/mod.rs` |
//! | Why does a replaced primary get no writes when it returns? | `cluster/promotion/mod.rs`, `cluster/promotion/proof.rs` |
//! | How does a start from URLs remember a failover? | `cluster/promotion/lasting.rs` |
//! | How far does a standby lag, and does it follow the primary? | `cluster/probe/delay.rs`, `cluster/probe/following.rs` |
//! | How do nodes come from Patroni, etcd, DNS or Aurora? | `cluster/discovery/mod.rs` |
//!
//! # Failover
//!
//! | Question | File |
//! |---|---|
//! | Is a failed node detached? | `cluster/failover/manager/detach.rs` |
//! | Which standby is promoted, and when is a promotion refused? | `cluster/promotion/election.rs` |
//! | Is the primary really dead, or is only pgbalancer cut off? | `cluster/server_control/primary_liveness.rs` |
//! | Which SQL steps promote the standby? | `cluster/server_control/replace.rs` |
//! | When does `failover_command` run, and with which arguments? | `cluster/failover/scripts/mod.rs`, `cluster/failover/scripts/command.rs` |
//! | When is a failover finished? | `cluster/failover/manager/roles.rs` |
//! | Which standbys are re-pointed, and which are synchronous? | `cluster/promotion/repair.rs`, `cluster/promotion/membership.rs` |
//! | Which data may be rewound automatically? | `cluster/promotion/rewind_permit.rs` |
//! | When is a node attached again? | `cluster/failover/manager/attach.rs` |
//! | What are the steps of a switchover, and of an online recovery? | `cluster/failover/planned/switchover.rs`, `cluster/recovery/procedure.rs` |
//! | How do replication slots follow the primary? | `cluster/slots/mod.rs` |
//!
//! # Several instances
//!
//! | Question | File |
//! |---|---|
//! | Which member is the leader? | `cluster/watchdog/election.rs`; with etcd or Kubernetes, `cluster/watchdog/lease/roster.rs` |
//! | Do enough members agree that a node has failed? | `cluster/watchdog/consensus.rs` |
//! | What prevents commits on two primaries (split brain)? | `cluster/watchdog/lease/mod.rs`, `cluster/failover/promotion/permit.rs` |
//! | How does a read see the writes through other members? | `cluster/watchdog/member_writes.rs` |
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod discovery;
pub mod down_request;
pub mod failover;
pub mod health;
pub mod probe;
pub mod promotion;
pub mod recovery;
pub mod server_control;
pub mod slots;
pub mod status_file;
pub mod watchdog;
