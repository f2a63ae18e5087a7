//! State of the nodes: roles, replication delay, health checks, failover and the status file.

pub mod down_request;
pub mod failover;
pub mod health;
pub mod probe;
pub mod status_file;
pub mod view;
