//! Snapshot of the cluster state: plain data, copied out of shared memory.
//!
//! Routing depends only on this snapshot and never reads shared memory, so that decisions are reproducible.

use crate::config::{Config, ReadAfterWrite};
use crate::shm::{DatabaseHold, FixedStr, NodeStatus, PgRole, QueryHold, Segment};
use base::types::NodeId;

/// Maximum number of retries if the state changes while it is copied.
/// Later changes are seen in the next turn.
const MAX_RETRIES: usize = 8;

/// Reason for clients, the log and the readiness check.
pub const NO_LEASE: &str = "this member has no lease for writes";

/// State of all configured nodes, including unusable ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterView {
    /// In order of node ID.
    pub nodes: Vec<NodeView>,
    /// The primary, if it is known and usable.
    pub primary: Option<NodeId>,
    /// The only usable node in the view of a session that stays on one node: a read-only one, or any while there are only standbys.
    /// `None` in all other views.
    pub home: Option<NodeId>,
    /// The usable node with the lowest ID.
    pub main: Option<NodeId>,
    /// Usable nodes that acknowledge no packets; reads avoid them. Empty if that applies to all usable nodes.
    pub suspects: Vec<NodeId>,
    /// Work that sessions must hold back during a failover or switchover.
    pub hold: QueryHold,
    /// The primary is none of the nodes, so reads do not wait for one (`cluster/probe/only_standbys.rs`).
    pub has_only_standbys: bool,
    /// The primary is usable only as long as its lease lasts.
    pub is_leased: bool,
    /// This member needs a lease and has none for a usable primary.
    pub lacks_lease: bool,
    /// An operator has paused all new transactions.
    pub paused: bool,
    /// The other program of an upgrade may confirm writes, so `read_after_write = global` works as `strict`.
    pub has_other_program: bool,
    /// The mode that takes the place of a default `read_after_write = global`, so that reads see the writes of other instances.
    pub mode_for_instances: Option<ReadAfterWrite>,
    /// A statement rule keeps some reads off the primary, even if it is the only usable node.
    pub has_rule_against_primary: bool,
    /// Databases that operators have paused or closed for new clients.
    pub held_databases: Vec<DatabaseHold>,
}

impl ClusterView {
    /// True if the primary, or the home of a read-only session, is the only usable node.
    pub fn is_default_node_alone(&self) -> bool {
        let mut usable = self.nodes.iter().filter(|node| node.usable);
        usable.next().is_some_and(|node| usable.next().is_none() && Some(node.id) == self.primary_or_home())
    }

    /// Copies the current state. It must be consistent: a half-finished failover could misdirect a write.
    pub fn snapshot(segment: &Segment, config: &Config) -> ClusterView {
        let mut generation = segment.generation.get();
        let mut view = ClusterView::read(segment, config);
        for _ in 0..MAX_RETRIES {
            let now = segment.generation.get();
            if now == generation {
                break;
            }
            generation = now;
            view = ClusterView::read(segment, config);
        }
        view
    }

    fn read(segment: &Segment, config: &Config) -> ClusterView {
        let primary = segment.nodes.primary();
        let needs_lease = config.uses_write_lease();
        let nodes: Vec<NodeView> = config
            .backends()
            .into_iter()
            .map(|backend| {
                let row = segment.nodes.get(backend.id);
                let is_outdated = row.probe.diverged && row.probe.pg_role == PgRole::Standby;
                let is_primary = primary == Some(backend.id);
                let is_forbidden = needs_lease
                    && if is_primary {
                        !segment.lease.is_valid_for(primary)
                    } else {
                        row.probe.pg_role == PgRole::Primary && config.needs_write_lease()
                    };
                NodeView {
                    id: backend.id,
                    // The data of a second primary, and of nodes that do not follow the primary, may differ.
                    usable: matches!(row.status, NodeStatus::Waiting | NodeStatus::Up)
                        && !row.probe.diverged
                        && !row.probe.is_pooler
                        && !is_forbidden,
                    // Reads that began before the standby lost the primary may finish, too.
                    detached_by_operator: row.detached_by_operator || is_outdated,
                    weight: segment.nodes.weight(backend.id).unwrap_or(backend.weight),
                    // The configuration of this process may be older.
                    is_removed: row.status == NodeStatus::Unused,
                    is_primary,
                    lag_bytes: row.probe.lag_bytes,
                    lag_micros: row.probe.lag_micros,
                }
            })
            .collect();
        let usable = |id: &NodeId| nodes.iter().any(|node| node.id == *id && node.usable);
        // The supervisor's search for a primary holds back everything that has no other node. It must not stop the reads on the
        // only node. Among several nodes, the search may succeed, unless none of them has been the primary.
        let (requested_hold, _) = segment.pause.hold();
        let has_only_standbys = primary.is_none()
            && segment.nodes.has_only_standbys()
            && config.may_have_only_standbys()
            && (requested_hold != QueryHold::Writes
                || nodes.len() == 1
                || segment.commit_log.primary_changes() == 0);
        // A node that has been down since the start stays usable for minutes, in case it is the primary.
        let is_missing = |id| has_only_standbys && segment.nodes.get(id).probe.pg_role != PgRole::Standby;
        let main = nodes.iter().map(|node| node.id).filter(usable).min_by_key(|id| is_missing(*id));
        let primary = primary.filter(usable);
        // The lease of `read_after_write = members` is for any node, so it outlasts the primary.
        let has_lease_for_any = || !config.needs_write_lease() && segment.lease.get().is_valid();
        let lacks_lease = needs_lease && primary.is_none() && !has_lease_for_any();
        // Without the hold, writes would go to the main node, which may be an old primary.
        let holds_writes = lacks_lease || segment.nodes.awaits_first_primary();
        let hold = match requested_hold {
            _ if holds_writes => QueryHold::Writes,
            QueryHold::Writes if has_only_standbys => QueryHold::Nothing,
            hold => hold,
        };
        let paused = segment.pause.number().is_some();
        let is_leased = needs_lease && primary.is_some();
        let held_databases = segment.database_holds.all().collect();
        let suspects = find_suspects(segment, &nodes);
        ClusterView {
            mode_for_instances: primary
                .filter(|id| !suspects.contains(id))
                .and_then(|_| find_mode_for_instances(segment)),
            primary,
            home: None,
            main,
            suspects,
            nodes,
            hold,
            has_only_standbys,
            is_leased,
            lacks_lease,
            paused,
            has_other_program: segment.upgrade.has_other_program(),
            has_rule_against_primary: segment
                .rules
                .all()
                .any(|rule| rule.excludes_primary && !rule.only_counts),
            held_databases,
        }
    }

    /// Continues the pauses that have ended since the view `earlier`.
    pub fn keep_pauses_of(&mut self, earlier: &ClusterView) {
        self.paused |= earlier.paused;
        for paused in earlier.held_databases.iter().filter(|hold| hold.is_paused) {
            match self.held_databases.iter_mut().find(|hold| hold.database == paused.database) {
                Some(hold) => hold.is_paused = true,
                None => self.held_databases.push(DatabaseHold { is_disabled: false, ..*paused }),
            }
        }
    }

    /// True if reads should avoid the node.
    #[inline]
    pub fn is_suspect(&self, id: NodeId) -> bool {
        self.suspects.contains(&id)
    }

    /// True if new transactions in the database must wait for an operator.
    #[inline]
    pub fn is_paused(&self, database: &str) -> bool {
        self.paused || self.is_database_paused(database)
    }

    /// True if only this database is paused.
    #[inline]
    pub fn is_database_paused(&self, database: &str) -> bool {
        !self.held_databases.is_empty() && self.hold_of(database).is_some_and(|hold| hold.is_paused)
    }

    /// Returns the state of a paused or disabled database.
    #[inline(never)]
    pub fn hold_of(&self, database: &str) -> Option<&DatabaseHold> {
        let name: FixedStr<64> = database.into();
        self.held_databases.iter().find(|hold| hold.database == name)
    }

    /// Returns the node with this ID.
    pub fn node(&self, id: NodeId) -> Option<&NodeView> {
        // Usually the IDs have no gaps.
        let at_index = self.nodes.get(id).filter(|node| node.id == id);
        at_index.or_else(|| self.nodes.iter().find(|node| node.id == id))
    }

    /// Returns the default node, unless it only stands in for an unknown primary.
    pub fn primary_or_home(&self) -> Option<NodeId> {
        self.primary.or(self.home)
    }

    /// Returns the node for all statements that are not load balanced: the primary, or else the main node. The main node
    /// of a read-only session is its home. `None` while a primary or a home is searched.
    #[inline(always)]
    pub fn default_node(&self) -> Option<NodeId> {
        if self.hold == QueryHold::Writes { self.primary } else { self.primary.or(self.main) }
    }

    /// True if another node is the primary instead of this one, or may become it at any time.
    /// Without leases, a primary that a reload has removed may finish its transactions.
    pub fn has_replaced(&self, id: NodeId) -> bool {
        self.primary_or_home()
            .map_or(self.lacks_lease, |primary| primary != id && (self.is_leased || !self.is_removed(id)))
    }

    /// True if a reload has removed the node.
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.node(id).is_none_or(|node| node.is_removed)
    }

    /// True if sessions may use the node.
    pub fn is_usable(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| node.usable)
    }
}

/// Returns the mode in which reads see the writes through other instances, if there are any.
///
/// Both modes need the primary's WAL position. Nobody has asked for them, so they give way while the primary is detached or its host
/// accepts no connection, and for a read that fails to reach it (`Ctx::note_missed_primary`). A failed replication check is no such
/// reason, because the other instances may still write.
fn find_mode_for_instances(segment: &Segment) -> Option<ReadAfterWrite> {
    if segment.nodes.has_unlisted_instance() {
        Some(ReadAfterWrite::Strict)
    } else {
        segment.peers.has_channel().then_some(ReadAfterWrite::Members)
    }
}

/// Returns the usable nodes that are suspect, unless all are: then reads have no better node.
fn find_suspects(segment: &Segment, nodes: &[NodeView]) -> Vec<NodeId> {
    let usable = || nodes.iter().filter(|node| node.usable).map(|node| node.id);
    let suspects: Vec<NodeId> = usable().filter(|id| segment.nodes.is_suspect(*id)).collect();
    if suspects.len() < usable().count() { suspects } else { Vec::new() }
}

/// State of one node.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeView {
    pub id: NodeId,
    /// Sessions may use the node.
    pub usable: bool,
    /// The node is healthy, but was detached by an operator, or does not follow the primary.
    pub detached_by_operator: bool,
    /// A reload has removed the node.
    pub is_removed: bool,
    /// Load balancing weight, on any scale; 0 means no reads.
    pub weight: f64,
    pub is_primary: bool,
    /// Replication delay in bytes of WAL; `None` if unknown.
    pub lag_bytes: Option<u64>,
    /// Replication delay in microseconds; `None` if unknown.
    pub lag_micros: Option<u64>,
}

impl NodeView {
    /// True if load balancing may choose the node, unless it lags too far behind.
    pub fn shares_reads(&self) -> bool {
        self.usable && self.weight > 0.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pauses_of_an_earlier_view_are_kept() {
        let hold = |name: &str, is_paused, is_disabled| DatabaseHold {
            database: name.into(),
            is_paused,
            is_disabled,
        };
        let view_with = |held_databases| ClusterView { held_databases, ..ClusterView::default() };
        let earlier = view_with(vec![hold("a", true, false), hold("b", true, true), hold("c", false, true)]);
        let mut view = view_with(vec![hold("a", false, true), hold("d", true, false)]);
        view.keep_pauses_of(&earlier);
        assert_eq!(
            view,
            view_with(vec![hold("a", true, true), hold("d", true, false), hold("b", true, false)])
        );
    }
}
