//! pgbalancer: load balancer and connection pooler for PostgreSQL, a replacement for pgpool-II.
//!
//! The code has ten areas, listed below from the lowest to the highest. `doc/architecture.md` has their map and the glossary.
//! The `mod.rs` of each area begins with a page that leads from a question to the file with the answer.
#![deny(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod base;

pub mod sql;

pub mod state;

#[forbid(unsafe_code)]
pub mod auth;

#[forbid(unsafe_code)]
pub mod cluster;

#[forbid(unsafe_code)]
pub mod routing;

#[forbid(unsafe_code)]
pub mod admin;

#[forbid(unsafe_code)]
pub mod proxy;

#[forbid(unsafe_code)]
pub mod daemon;

#[forbid(unsafe_code)]
pub mod cli;

/// Runs the program that `argv[0]` names: the server, `bctl`, or a tool of pgpool-II.
pub fn main() -> std::process::ExitCode {
    cli::main()
}
