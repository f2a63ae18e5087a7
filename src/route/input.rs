//! Input of a routing decision. It records whether a rule has looked at the session.
//!
//! The decision to load balance a read is cached, and the fast path uses it for other sessions and transactions. That
//! is only correct if no rule would decide otherwise there. So rules get the session from [`RoutingInput::session`],
//! which keeps the decision out of the cache. The other methods return facts that the fast path checks itself.

use std::cell::Cell;

use super::{Catalog, ClusterView, Reason, RouteConfig, SessionView, same_table};
use crate::sql::Name;

/// Input of a routing decision.
pub(super) struct RoutingInput<'a> {
    pub(super) text: &'a [u8],
    pub(super) cluster: &'a ClusterView,
    pub(super) config: &'a RouteConfig,
    pub(super) catalog: &'a dyn Catalog,
    session: &'a SessionView<'a>,
    depends_on_session: Cell<bool>,
}

impl<'a> RoutingInput<'a> {
    pub(super) fn new(
        text: &'a [u8],
        session: &'a SessionView<'a>,
        cluster: &'a ClusterView,
        config: &'a RouteConfig,
        catalog: &'a dyn Catalog,
    ) -> RoutingInput<'a> {
        RoutingInput { text, cluster, config, catalog, session, depends_on_session: Cell::new(false) }
    }

    /// Returns the session, and keeps the decision out of the cache. Check the statement first, so that other
    /// statements keep the fast path.
    pub(super) fn session(&self) -> &'a SessionView<'a> {
        self.depends_on_session.set(true);
        self.session
    }

    /// Returns the commits of all sessions. A cached plan keeps the tables that were asked for, and asks again.
    pub(super) fn commits(&self) -> &dyn super::RecentWrites {
        self.session.recent_writes
    }

    /// True if a rule has called `session`.
    pub(super) fn depends_on_session(&self) -> bool {
        self.depends_on_session.get()
    }

    /// Returns why all reads of the session go to the write node. The fast path calls the same rules.
    pub(super) fn reason_for_primary(&self) -> Option<Reason> {
        self.session.history.reason_for_primary(self.cluster, self.config)
    }

    /// True if reads must go to the standby that has the snapshot of the READ ONLY transaction. The fast path reads
    /// there, too.
    pub(super) fn follows_snapshot(&self) -> bool {
        self.session.snapshot_elsewhere && !self.session.has_any_temp && !self.config.quirks
    }

    /// True if the write node must return the start time of the transaction. The fast path checks
    /// `Route::may_read_time`.
    pub(super) fn needs_time_from_write_node(&self) -> bool {
        self.session.time_from_write_node
    }

    /// True if the open transaction has written the table. No transaction that tracks tables uses the cache.
    pub(super) fn has_transaction_written(&self, name: &Name) -> bool {
        let session = self.session;
        session.history.in_transaction && session.written.iter().any(|written| same_table(written, name))
    }

    /// True if the session has a temporary relation. No session that may have one uses the cache.
    pub(super) fn has_any_temp(&self) -> bool {
        self.session.has_any_temp
    }

    /// Returns whether the session has this temporary relation; `None`: unknown.
    pub(super) fn has_temp(&self, name: &Name) -> Option<bool> {
        (self.session.has_temp)(name)
    }

    /// Returns whether the text mentions a temporary relation or type; `None`: unknown.
    pub(super) fn mentions_temp(&self) -> Option<bool> {
        (self.session.mentions_temp)(self.text)
    }
}
