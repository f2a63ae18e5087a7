//! State of the nodes: roles, replication delay, health checks, failover and the status file.

pub mod discovery;
pub mod down_request;
pub mod failover;
pub mod health;
pub mod probe;
pub mod recovery;
pub mod server_control;
pub mod slots;
pub mod status_file;
pub mod succession;
pub mod watchdog;
