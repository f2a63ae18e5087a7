//! A small blocking PostgreSQL client for health checks, replication checks, recovery and `auth_query`.
//!
//! It knows nothing of sessions, pools or the state of the cluster.

pub mod access;
pub mod auth_query;
pub mod client;
pub mod conninfo;
pub mod cost;
pub mod kept_lookups;
pub mod locks;
mod lookup_objects;
pub mod ports;
pub mod postmaster;
pub mod repeated_queries;
pub mod same_server;
pub mod server_defaults;
pub mod settings;
pub mod stream;
pub mod superuser;
pub mod user_record;
