//! Nodes that the session has chosen for its reads.

use super::catalog_lookup::CatalogLookup;
use crate::route::Preference;
use crate::types::NodeId;

/// Load balancing decisions of a session.
#[derive(Default)]
pub(crate) struct LoadBalance {
    /// Node for reads, chosen per session or per statement.
    pub(crate) session_node: Option<NodeId>,
    /// Node chosen for the waiting statement, so that a retry does not choose again.
    pub(crate) statement_node: Option<NodeId>,

    /// Number of the rule that chose the node for the last statement; see `Reason::rule_number`.
    pub(crate) rule: u8,
    /// A READ ONLY transaction has failed because its snapshot was on a standby.
    pub(crate) avoids_standby_snapshots: bool,
    pub(crate) catalog: CatalogLookup,
    /// Match in the redirect preference lists.
    pub(crate) redirect_preference: Option<Box<Preference>>,
}
