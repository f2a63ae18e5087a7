//! Rules that send all reads of a session to the write node, whatever they read.

use std::fmt;

use strum::{EnumCount, EnumIter, IntoStaticStr};

use super::{ClusterView, OnWrite, Reason, RouteConfig, WriteKind};

/// A rule that sends all reads of a session to the write node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, EnumCount, EnumIter, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum SessionRule {
    /// `load_balance_mode = off`.
    #[default]
    LoadBalanceOff,
    /// No node but the primary is usable.
    OnlyNode,
    /// The session has written (`always`).
    SessionWrote,
    /// `set_config` with a value that only the server knows.
    UnknownSetting,
    /// The session has state on the primary, which would end with an idle connection (`idle_session_timeout`).
    SessionPinned,
    /// The transaction is open on the primary only.
    TransactionOnPrimary,
    /// The transaction is SERIALIZABLE.
    Serializable,
    /// The transaction has failed.
    TransactionFailed,
    /// The transaction has written.
    TransactionWrote,
    /// An earlier transaction of the session has written (`trans_transaction`).
    EarlierTransactionWrote,
    /// The transaction is REPEATABLE READ and may write: reads and writes need the same snapshot.
    WritableSnapshot,
}

impl fmt::Display for SessionRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SessionRule::LoadBalanceOff => "load_balance_mode is off",
            SessionRule::OnlyNode => "no other node is usable",
            SessionRule::SessionWrote => "the session has written",
            SessionRule::UnknownSetting => "a setting has a value that only the primary knows",
            SessionRule::TransactionOnPrimary => "the transaction is open on the primary only",
            SessionRule::SessionPinned => "the session is pinned to its connection",
            SessionRule::Serializable => "the transaction is serializable",
            SessionRule::TransactionFailed => "the transaction has failed",
            SessionRule::TransactionWrote => "the transaction has written",
            SessionRule::EarlierTransactionWrote => "an earlier transaction of the session has written",
            SessionRule::WritableSnapshot => "the transaction keeps one snapshot and may need the primary",
        })
    }
}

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
    /// The session has state that only its connection to the primary has, and must read there.
    pub is_pinned: bool,
    /// The transaction, or a statement outside of one, runs at SERIALIZABLE, which a standby refuses.
    pub serializable: bool,
    /// The transaction keeps one snapshot and may need the write node, so the snapshot must come from this node.
    pub snapshot_on_write_node: bool,
}

impl SessionHistory {
    /// Returns why all reads go to the write node; `None`: it depends on what they read. The first rule
    /// that applies is the reason.
    #[inline(always)]
    pub fn reason_for_primary(&self, cluster: &ClusterView, config: &RouteConfig) -> Option<Reason> {
        let has_written = self.tx_wrote.is_write();
        let rule = match config.on_write {
            _ if !config.load_balance => SessionRule::LoadBalanceOff,
            // A rule against the primary must learn which reads a standby could serve, also while there is none.
            _ if cluster.is_default_node_alone() && !cluster.has_rule_against_primary => {
                SessionRule::OnlyNode
            }
            OnWrite::Always if self.session_wrote => SessionRule::SessionWrote,
            _ if self.unknown_setting => SessionRule::UnknownSetting,
            _ if self.is_pinned => SessionRule::SessionPinned,
            _ if self.tx_primary_only => SessionRule::TransactionOnPrimary,
            _ if self.serializable && !self.tx_failed => SessionRule::Serializable,
            _ if !self.in_transaction => return None,
            _ if self.tx_failed => SessionRule::TransactionFailed,
            OnWrite::Transaction | OnWrite::TransTransaction | OnWrite::Always if has_written => {
                SessionRule::TransactionWrote
            }
            OnWrite::TransTransaction if self.any_tx_wrote => SessionRule::EarlierTransactionWrote,
            // Writes to known tables affect only reads of these tables.
            OnWrite::DmlAdaptive | OnWrite::DmlAdaptiveGlobal if self.tx_wrote == WriteKind::AnyTable => {
                SessionRule::TransactionWrote
            }
            _ if self.snapshot_on_write_node && !config.quirks => SessionRule::WritableSnapshot,
            _ => return None,
        };
        Some(Reason::Session(rule))
    }
}
