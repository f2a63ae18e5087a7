//! Decisions about a text that hold for all sessions without special state, until the catalog changes.

use std::cell::{Cell, Ref, RefCell};
use std::num::NonZeroU64;

use crate::shm::BatchObstacle;

/// What a statement writes, as far as the routing of later reads depends on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteKind {
    /// Nothing.
    #[default]
    No,
    /// Counts as a write by pgpool-II's rules, but changes no data: SET, SAVEPOINT …
    SessionState,
    /// Writes only the tables that it names.
    NamedTables,
    /// May have written or created anything.
    AnyTable,
}

impl WriteKind {
    /// True if the statement counts as a write at all.
    pub fn is_write(self) -> bool {
        self != WriteKind::No
    }
}

/// Where a plain statement goes: one that changes no session state, and leaves none on its server connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CachedRoute {
    /// A read. `reads_time`: it may return the start time of the transaction, which differs between nodes.
    AnyNode { reads_time: bool },
    /// `rule`: number of the routing rule, for statistics.
    Primary { write: WriteKind, rule: u8 },
}

/// The plan for a plain statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CachedPlan {
    /// State of the catalog for which it is valid; see `RelCache::state`.
    pub catalog: u64,
    pub route: CachedRoute,
    /// Statements of the same group may be sent to a server together.
    pub batch_group: Result<NonZeroU64, BatchObstacle>,
}

/// What the sessions of a worker have found out about one text.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PlanCache {
    plan: Cell<Option<CachedPlan>>,
    /// Slots in the commit log of the tables that a balanced read depends on; `None`: it may read any.
    tables: RefCell<Option<Vec<u64>>>,
    /// Catalog epoch in which a standby has refused the text.
    refused_at: Cell<Option<u64>>,
    /// Catalog state in which the text leaves no state on its server connection.
    stateless_at: Cell<Option<u64>>,
}

impl PlanCache {
    /// Returns the plan for this state of the catalog, unless a standby has proved it wrong.
    #[inline]
    pub fn plan(&self, catalog: u64) -> Option<CachedPlan> {
        self.plan.get().filter(|plan| plan.catalog == catalog && !self.is_refused())
    }

    /// Returns the route of that plan.
    #[inline]
    pub fn route(&self, catalog: u64) -> Option<CachedRoute> {
        self.plan(catalog).map(|plan| plan.route)
    }

    /// True if any node may serve the text in this state of the catalog.
    pub fn is_balanced(&self, catalog: u64) -> bool {
        matches!(self.route(catalog), Some(CachedRoute::AnyNode { .. }))
    }

    /// Stores a plan. A read stays balanced although one session had to send it to the primary.
    pub fn store(&self, plan: CachedPlan) {
        if !self.is_balanced(plan.catalog) {
            self.plan.set(Some(plan));
        }
    }

    /// Returns the slots of the tables that a balanced read depends on; `None`: it may read any.
    pub fn tables(&self) -> Ref<'_, Option<Vec<u64>>> {
        self.tables.borrow()
    }

    /// Stores the result of `tables`, together with a plan.
    pub fn store_tables(&self, tables: Option<Vec<u64>>) {
        self.tables.replace(tables);
    }

    /// Returns the batch group of the last plan.
    #[inline]
    pub fn batch_group(&self) -> Option<NonZeroU64> {
        self.plan.get()?.batch_group.ok()
    }

    /// True if a standby has refused the text.
    #[inline]
    pub fn is_refused(&self) -> bool {
        self.refused_at.get().is_some()
    }

    /// Records that a standby has refused the text in this catalog epoch.
    pub fn note_refusal(&self, epoch: u64) {
        self.refused_at.set(Some(epoch));
    }

    /// Forgets a refusal from another catalog epoch than the current one.
    pub fn expire_refusal(&self, epoch: impl FnOnce() -> u64) {
        self.refused_at.set(self.refused_at.get().filter(|at| *at == epoch()));
    }

    /// True if the text is known to leave no state on its server connection in this state of the catalog.
    pub fn is_stateless(&self, catalog: Option<u64>) -> bool {
        self.stateless_at.get() == catalog
    }

    /// Records in which state of the catalog the text leaves no state.
    pub fn set_stateless(&self, catalog: Option<u64>) {
        self.stateless_at.set(catalog);
    }
}
