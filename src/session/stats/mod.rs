//! Reports of the activity of a session: its row in shared memory, statement timing and the protocol log.

mod activity;
mod pins;
mod protocol_log;
mod statement_timing;
mod waiting;

pub(super) use activity::{Activity, changes_session, log_internal, logs_messages};
pub(super) use pins::PinnedSessions;
pub(super) use protocol_log::{ProtocolLogState, log_cancel_request};
