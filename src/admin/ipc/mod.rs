//! The contract between the supervisor and its child processes: requests, replies, commands, and the context that a
//! child process starts with.

pub mod child_context;
pub mod cluster_request;
pub mod exit_code;
pub mod idle_filter;
pub mod message;
pub mod pending_commands;
pub mod service_command;
