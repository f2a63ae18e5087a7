//! What keeps a session alive when its server fails: waiting for the cluster, replay, and read-only errors.

mod aborted_transaction;
mod connection_loss;
mod loss_details;
mod lost_state;
mod primary_search;
mod read_only_error;
mod replay;
mod state;
mod suspect_node;
mod wait;

pub(super) use aborted_transaction::{Aborted, starts_with_transaction_end};
pub use loss_details::LostConnection;
pub(super) use primary_search::PrimarySearch;
pub(super) use read_only_error::ReadOnlyError;
pub(super) use state::Failover;
