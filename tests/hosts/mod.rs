//! Tests of `make test-hosts`: private clusters, failover, partitions and load. They need root.

mod connection_loss;
mod discovery;
pub(crate) mod failover;
pub(crate) mod failover_under_load;
mod following;
mod fresh_definitions;
mod init;
mod moved_servers;
pub(crate) mod native_replication;
pub(crate) mod operations_under_load;
mod operator_table;
mod read_batches_under_load;
mod recovery;
mod remembered_nodes;
mod replication;
pub(crate) mod safe_failover;
mod server_failures;
mod server_passwords;
mod setup;
mod silent_nodes;
mod snapshot_isolation;
mod sql_failover;
mod switchover;
mod syslog;
mod test_hosts;
mod watchdog;
mod watchdog_members;
