//! Input of a routing decision. It records whether a rule has looked at the session.
//!
//! The decision to load balance a read is cached, and the fast path uses it for other sessions and transactions. That
//! is only correct if no rule would decide otherwise there. So rules get the session from [`RoutingInput::session`],
//! which keeps the decision out of the cache. The other methods return facts that the fast path checks itself.

use std::cell::{Cell, OnceCell};

use super::{ClusterView, Effects, Reason, RouteConfig, SessionView, WriteKind};
use state::shm::TableId;

/// Input of a routing decision.
pub(super) struct RoutingInput<'a> {
    pub(super) text: &'a [u8],
    pub(super) cluster: &'a ClusterView,
    pub(super) config: &'a RouteConfig,
    pub(super) effects: &'a Effects,
    session: &'a SessionView<'a>,
    depends_on_session: Cell<bool>,
    writing_function: OnceCell<Option<(Reason, WriteKind)>>,
}

impl<'a> RoutingInput<'a> {
    pub(super) fn new(
        text: &'a [u8],
        session: &'a SessionView<'a>,
        cluster: &'a ClusterView,
        config: &'a RouteConfig,
        effects: &'a Effects,
    ) -> RoutingInput<'a> {
        RoutingInput {
            text,
            cluster,
            config,
            effects,
            session,
            depends_on_session: Cell::new(false),
            writing_function: OnceCell::new(),
        }
    }

    /// Returns the session, and keeps the decision out of the cache. Check the statement first, so that other
    /// statements keep the fast path.
    pub(super) fn session(&self) -> &'a SessionView<'a> {
        self.depends_on_session.set(true);
        self.session
    }

    /// Returns the commits of all sessions. With a cached route, they are looked up again for each execution.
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

    /// Returns the tables that the open transaction has written. No transaction that tracks tables uses the cache.
    pub(super) fn written(&self) -> &[TableId] {
        if self.session.history.in_transaction { self.session.written } else { &[] }
    }

    /// True if the session has a temporary relation. No session that may have one uses the cache.
    pub(super) fn has_any_temp(&self) -> bool {
        self.session.has_any_temp
    }

    /// True if a standby has just refused the request.
    pub(super) fn is_refused(&self) -> bool {
        self.session.is_refused
    }

    /// Returns the result of `find_writing_function`, which is the same for all statements of the text.
    pub(super) fn writing_function(&self) -> Option<&(Reason, WriteKind)> {
        self.writing_function.get_or_init(|| self.find_writing_function()).as_ref()
    }

    /// Returns whether the text mentions a temporary relation or type; `None`: unknown.
    pub(super) fn mentions_temp(&self) -> Option<bool> {
        (self.session.mentions_temp)(self.text)
    }
}
