//! Nodes that the session has chosen for its reads.

use super::catalog_lookup::CatalogLookup;
use super::fast_path::FastPath;
use crate::route::Preference;
use crate::types::NodeId;

/// Load balancing decisions of a session.
#[derive(Default)]
pub(in crate::session) struct LoadBalance {
    pub(in crate::session) fast_path: FastPath,
    /// Node for reads, chosen per session or per statement.
    pub(in crate::session) session_node: Option<NodeId>,
    /// Node chosen for the waiting statement, so that a retry does not choose again.
    pub(in crate::session) statement_node: Option<NodeId>,
    /// Node for all reads on the fast path and the rule that chose it, valid for this generation of the cluster
    /// state.
    pub(super) fast_read_node: Option<(u64, NodeId, u8)>,
    /// Number of the rule that chose the node for the last statement; see `Reason::rule_number`.
    pub(in crate::session) rule: u8,
    /// A READ ONLY transaction has failed because its snapshot was on a standby.
    pub(in crate::session) avoids_standby_snapshots: bool,
    pub(in crate::session) catalog: CatalogLookup,
    /// Match in the redirect preference lists.
    pub(in crate::session) redirect_preference: Option<Box<Preference>>,
}

impl LoadBalance {
    /// Lets the next read on the fast path choose its node again.
    #[inline]
    pub(in crate::session) fn forget_read_node(&mut self) {
        self.fast_read_node = None;
    }
}
