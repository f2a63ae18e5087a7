//! pgbalancer: load balancer and connection pooler for PostgreSQL, a replacement for pgpool-II.
//!
//! Modules are listed in the order of dependency: a module may use only those above it (checked by
//! `tests/cases/layers.rs`). Decisions are made in pure functions; code with side effects is kept thin.
//! Only `sys`, `shm` and `ffi` may contain unsafe code.
#![deny(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

#[forbid(unsafe_code)]
pub mod types;

#[forbid(unsafe_code)]
pub mod identity;

#[allow(unsafe_code)]
pub mod sys;

#[forbid(unsafe_code)]
pub mod log;

#[forbid(unsafe_code)]
pub mod report;

pub mod shm;

#[allow(unsafe_code)]
pub mod ffi;

#[forbid(unsafe_code)]
pub mod tls;

#[forbid(unsafe_code)]
pub mod http_client;

#[forbid(unsafe_code)]
pub mod wire;

#[forbid(unsafe_code)]
pub mod net;

#[forbid(unsafe_code)]
pub mod config;

#[forbid(unsafe_code)]
pub mod auth;

#[forbid(unsafe_code)]
pub mod sql;

#[forbid(unsafe_code)]
pub mod pgclient;

#[forbid(unsafe_code)]
pub mod catalog;

#[forbid(unsafe_code)]
pub mod parser;

#[forbid(unsafe_code)]
pub mod discovery;

#[forbid(unsafe_code)]
pub mod cluster;

#[forbid(unsafe_code)]
pub mod cache;

#[forbid(unsafe_code)]
pub mod route;

#[forbid(unsafe_code)]
pub mod trace;

#[forbid(unsafe_code)]
pub mod pool;

#[forbid(unsafe_code)]
pub mod recovery;

#[forbid(unsafe_code)]
pub mod server_control;

#[forbid(unsafe_code)]
pub mod watchdog;

#[forbid(unsafe_code)]
pub mod admin;

#[forbid(unsafe_code)]
pub mod operator;

#[forbid(unsafe_code)]
pub mod incident;

#[forbid(unsafe_code)]
pub mod console;

#[forbid(unsafe_code)]
pub mod ipc;

#[forbid(unsafe_code)]
pub mod session;

#[forbid(unsafe_code)]
pub mod api;

#[forbid(unsafe_code)]
pub mod supervisor;

#[forbid(unsafe_code)]
pub mod doctor;

#[forbid(unsafe_code)]
pub mod process;

#[forbid(unsafe_code)]
pub mod cli;

/// Runs the program that `argv[0]` names: the server, `bctl`, or a tool of pgpool-II.
pub fn main() -> std::process::ExitCode {
    cli::main()
}
