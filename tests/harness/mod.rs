//! Test harness: PostgreSQL servers, the program under test, clients, and waiting with a time limit.

pub(crate) mod balancer;
pub(crate) mod certs;
pub(crate) mod chart;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod conflicts;
pub(crate) mod crashes;
pub(crate) mod crowd;
pub(crate) mod databases;
pub(crate) mod grown_schema;
pub(crate) mod haproxy;
pub(crate) mod hardened;
pub(crate) mod history;
pub(crate) mod http;
pub(crate) mod instances;
pub(crate) mod kdc;
mod kubernetes;
pub(crate) mod load;
pub(crate) mod members;
pub(crate) mod memcached;
pub(crate) mod message;
pub(crate) mod mosquitto;
pub(crate) mod name_server;
pub(crate) mod namespace;
pub(crate) mod network;
pub(crate) mod node_log;
pub(crate) mod oidc;
pub(crate) mod pam;
pub(crate) mod patroni;
pub(crate) mod pcp;
pub(crate) mod pgbouncer;
pub(crate) mod ports;
pub(crate) mod process;
pub(crate) mod prometheus;
pub(crate) mod promtool;
pub(crate) mod recording_proxy;
pub(crate) mod recovery;
pub(crate) mod rejoin;
pub(crate) mod replay;
pub(crate) mod rest;
pub(crate) mod seeds;
pub(crate) mod server_control;
pub(crate) mod server_version;
pub(crate) mod server_watch;
mod several_clusters;
pub(crate) mod slapd;
pub(crate) mod terminal_start;
pub(crate) mod tier;
pub(crate) mod tools;
pub(crate) mod wait;

pub(crate) use balancer::Balancer;
pub(crate) use client::Client;
pub(crate) use cluster::{Cluster, ConnectTarget, shared, shared_with_tls};

/// The rows of `pg_stat_activity` apart from those of the catalog process, which count for no pool. A process without a state
/// has no name yet, and may belong to the catalog.
pub(crate) const POOL_ACTIVITY: &str = "(SELECT * FROM pg_stat_activity WHERE application_name <> 'pgbalancer catalog' AND state IS NOT NULL) activity";
