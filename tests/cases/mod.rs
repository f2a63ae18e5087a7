//! Tests of `make test`, on a shared cluster. A module named after another tier has the tests that need more.
//!
//! One file per topic; each test is named after the behaviour that it checks.

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, ConnectTarget, shared};

mod adaptive_balancing;
mod auth;
mod auth_failures;
mod auth_outside;
mod auth_query;
mod bctl;
mod bctl_doctor;
mod bctl_real;
mod blocked_statements;
mod cancel;
mod catalog;
mod catalog_locks;
mod changed_types;
mod client_disconnects;
mod clients;
mod config;
mod connection_budget;
mod connection_limits;
mod console_commands;
mod container;
mod copy;
mod cursors;
mod database_table;
mod documents;
mod draining;
mod dropped_databases;
mod encodings;
mod executed_statements;
pub(crate) mod fixture;
mod generated_sql;
mod health;
mod hostile;
mod insert_batches;
mod large_values;
mod late_transactions;
mod layers;
mod limits;
mod listen;
mod local_shortage;
mod log_collector;
mod logging;
mod long_texts;
mod memory;
mod metrics;
mod old_config;
mod operator_commands;
mod ordinary_users;
mod pause;
mod pgbouncer_console;
mod pooling;
mod primary_detection;
mod process_id;
mod process_tree;
mod protocol;
mod proxy_protocol;
pub(crate) mod query_cache;
pub(crate) mod random_sessions;
pub(crate) mod read_after_write;
mod read_batches;
mod read_only_error;
mod read_write_split;
mod recovery_functions;
mod reload;
mod reported_settings;
pub(crate) mod rest;
pub(crate) mod rest_access;
mod rest_hostile;
mod rest_sessions;
mod role_settings;
mod secrets;
mod session_isolation;
mod session_limits;
mod session_overrides;
mod session_state;
mod shared_statements;
mod show;
mod small_pool;
mod time_limits;
mod tls;
mod tokio;
mod traces;
mod traffic;
mod transaction_pooling;
mod transaction_reads;
mod transaction_snapshots;
mod unreachable;
pub(crate) mod upgrade;
mod withdrawn_access;

/// Runs the same checks with PostgreSQL directly and through pgbalancer. There all statements go to the
/// primary, so that a check can read what it has just written.
fn directly_and_proxied(topic: &str, check: impl Fn(&ConnectTarget)) {
    let cluster = shared();
    let database = cluster.database(topic);
    eprintln!("---- directly");
    check(&cluster.target(0, &database));
    let balancer = Balancer::start(Conf::of(cluster).weights([1, 0, 0]));
    let database = cluster.database(topic);
    eprintln!("---- through pgbalancer");
    check(&balancer.target(&database));
}
