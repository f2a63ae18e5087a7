//! The processes that watch the nodes: the health checks and the replication check. `cluster` decides for both.

mod comparison;
mod delay_source;
pub mod health_check;
mod health_connection;
mod lasting_record;
mod node_queries;
mod other_instances;
mod record_writer;
pub mod replication_check;
mod server_changes;
mod shutdown_checkpoint;
mod silence_check;
mod sleep;
mod slot_upkeep;
pub(super) mod statistics;
