//! A transaction of which only the client knows; see `balanced::late_transaction`.

use std::time::Instant;

use crate::base::wire::backend::TxStatus;
use crate::sql::BeginOptions;

/// A transaction that has only run reads without a transaction on their servers.
pub(crate) struct LateTransaction {
    options: BeginOptions,
    started: Instant,
    has_read: bool,
    has_failed: bool,
}

impl LateTransaction {
    pub(super) fn new(options: BeginOptions, started: Instant) -> LateTransaction {
        LateTransaction { options, started, has_read: false, has_failed: false }
    }

    pub(crate) fn options(&self) -> BeginOptions {
        self.options
    }

    pub(crate) fn started(&self) -> Instant {
        self.started
    }

    pub(super) fn has_read(&self) -> bool {
        self.has_read
    }

    pub(super) fn status(&self) -> TxStatus {
        if self.has_failed { TxStatus::Failed } else { TxStatus::InTransaction }
    }

    /// Records a finished read.
    pub(crate) fn note_read(&mut self, has_succeeded: bool) {
        self.has_read = true;
        self.has_failed |= !has_succeeded;
    }
}
