//! The server connections of a session: attaching, reading responses, and sharing them between sessions.

pub(super) mod attach;
pub(super) mod connection_queue;
pub(super) mod links;
pub(super) mod lsn_wait;
pub(super) mod process_id;
pub(super) mod reader;
pub(super) mod responses;
mod spare_connections;
pub(super) mod transaction_pooling;
