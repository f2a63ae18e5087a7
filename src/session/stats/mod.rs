//! Reports of the activity of a session: its row in shared memory, statement timing and the protocol log.

pub(super) mod activity;
pub(super) mod pins;
pub(super) mod protocol_log;
pub(super) mod statement_timing;
pub(super) mod waiting;
