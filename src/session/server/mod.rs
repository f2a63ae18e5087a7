//! The server connections of a session: attaching, reading responses, and sharing them between sessions.

mod attach;
mod connection_queue;
mod links;
mod lsn_wait;
mod process_id;
mod reader;
mod responses;
mod spare_connections;
mod transaction_pooling;

pub(super) use attach::Attach;
pub(super) use links::{AttachedServer, Servers};
pub(super) use lsn_wait::{LsnWait, SEPARATE_WAIT_OPTIONS};
pub(super) use responses::ResponseAction;
