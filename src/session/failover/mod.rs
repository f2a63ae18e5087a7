//! What keeps a session alive when its server fails: waiting for the cluster, replay, and read-only errors.

pub(super) mod aborted_transaction;
pub(super) mod connection_loss;
pub(super) mod loss_details;
mod lost_state;
pub(super) mod primary_search;
pub(super) mod read_only_error;
pub(super) mod replay;
pub(super) mod replay_buffer;
pub(super) mod state;
mod suspect_node;
pub(super) mod wait;
