//! Rules that send all reads of a session to the write node, whatever they read.
#![forbid(unsafe_code)]

use super::{ClusterView, OnWrite, Reason, RouteConfig, WriteKind};

/// What a session has done so far, as far as it matters to all of its reads.
#[derive(Clone, Copy, Debug, Default)]
pub struct SessionHistory {
    /// Inside an explicit transaction.
    pub in_transaction: bool,
    /// The transaction has failed and waits for ROLLBACK.
    pub tx_failed: bool,
    /// The transaction is open on the primary only: begun in a multi-statement query or in an unknown way.
    pub tx_primary_only: bool,
    /// What the transaction has written.
    pub tx_wrote: WriteKind,
    /// Any explicit transaction of the session has written (`trans_transaction`).
    pub any_tx_wrote: bool,
    /// The session has written (`always`).
    pub session_wrote: bool,
    /// A setting on the primary has an unknown value, so it cannot be applied to another node.
    pub unknown_setting: bool,
    /// The transaction, or a statement outside of one, runs at SERIALIZABLE, which a standby refuses.
    pub serializable: bool,
    /// The transaction keeps one snapshot and may need the write node, so the snapshot must be that of this node.
    pub snapshot_on_write_node: bool,
}

impl SessionHistory {
    /// Returns why all reads go to the write node; `None`: it depends on what they read.
    #[inline]
    pub fn reason_for_primary(&self, cluster: &ClusterView, config: &RouteConfig) -> Option<Reason> {
        let has_written = self.tx_wrote.is_write();
        Some(match config.on_write {
            _ if !config.load_balance => Reason::LoadBalanceOff,
            _ if cluster.is_primary_alone() => Reason::OnlyNode,
            OnWrite::Always if self.session_wrote => Reason::SessionWrote,
            _ if self.unknown_setting => Reason::UnknownSetting,
            _ if self.tx_primary_only => Reason::TransactionOnPrimary,
            _ if self.serializable && !self.tx_failed => Reason::Serializable,
            _ if !self.in_transaction => return None,
            _ if self.tx_failed => Reason::TransactionFailed,
            OnWrite::Transaction | OnWrite::TransTransaction | OnWrite::Always if has_written => {
                Reason::TransactionWrote
            }
            OnWrite::TransTransaction if self.any_tx_wrote => Reason::EarlierTransactionWrote,
            // Writes to known tables affect only reads of these tables.
            OnWrite::DmlAdaptive | OnWrite::DmlAdaptiveGlobal if self.tx_wrote == WriteKind::AnyTable => {
                Reason::TransactionWrote
            }
            _ if self.snapshot_on_write_node && !config.quirks => Reason::WritableSnapshot,
            _ => return None,
        })
    }

    /// True if another write would not change anything here.
    pub(super) fn has_recorded_all_writes(&self) -> bool {
        self.session_wrote
            && self.any_tx_wrote
            && (self.tx_wrote == WriteKind::AnyTable || !self.in_transaction)
    }
}
