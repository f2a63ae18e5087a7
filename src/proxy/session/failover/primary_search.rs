//! Finds the primary with the session's own login, if the replication check cannot query the nodes.
//!
//! The first usable node then only counts as the primary. Before the first write there, a session queries the
//! role of the node. If it is a standby, the session queries the other nodes, and reports the primary to the
//! supervisor. `pg_is_in_recovery()` needs no privileges.
//!
//! A node that has become a standby may be the primary again: its server is promoted, or its address leads to another server.
//! So a write that waits there repeats the search once a second, and begins with that node and its host name.

use super::Failover;
use super::demoted_node::is_demotion_recent;
use crate::session::catalog::query_catalog;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::{Servers, wait_for};
use crate::session::halt::{ClusterChange, Halt};
use crate::session::worker_state::{WorkerState, WorkerTask};
use base::types::NodeId;
use routing::route::InfoQuery;
use state::config::ClusteringMode;
use state::shm::{PgRole, QueryHold};

/// Roles that the nodes have reported to the session.
#[derive(Debug, Default)]
pub(crate) struct PrimarySearch {
    /// Generation of the cluster state for which they are valid.
    generation: u64,
    /// `None`: the node could not be queried.
    in_recovery: Vec<(NodeId, Option<bool>)>,
}

share_default!(PrimarySearch);

impl PrimarySearch {
    fn role(&self, generation: u64, node: NodeId) -> Option<Option<bool>> {
        let known =
            self.in_recovery.iter().find(|(known, _)| *known == node && self.generation == generation);
        known.map(|(_, in_recovery)| *in_recovery)
    }

    fn note(&mut self, generation: u64, node: NodeId, in_recovery: Option<bool>) {
        if self.generation != generation {
            *self = PrimarySearch { generation, ..PrimarySearch::default() };
        }
        self.in_recovery.retain(|(known, _)| *known != node);
        self.in_recovery.push((node, in_recovery));
    }

    fn has_primary(&self, generation: u64) -> bool {
        self.generation == generation && self.in_recovery.iter().any(|(_, role)| *role == Some(false))
    }
}

impl Failover {
    /// Stores the role that a node has reported, and reports a newly found primary.
    pub(super) fn note_node_role(&mut self, ctx: &mut Ctx<'_>, node: NodeId, role: PgRole) {
        let in_recovery = match role {
            PgRole::Standby => Some(true),
            PgRole::Primary => Some(false),
            PgRole::Unknown => None,
        };
        self.primary_search.note(ctx.shared.generation, node, in_recovery);
        let is_news = ctx.view.primary != Some(node) || ctx.shared.segment.nodes.is_primary_guessed();
        if in_recovery == Some(false) && is_news && are_roles_unknown(ctx.shared) {
            ctx.shared.segment.nodes.confirm_primary(node);
            ctx.shared.tasks.push(WorkerTask::ReportPrimary(node));
        }
    }

    /// Checks the role of the presumed primary before a write, or before a transaction that may write.
    #[inline]
    pub(crate) fn verify_primary(&self, ctx: &mut Ctx<'_>, core: &Core, node: NodeId) -> Result<(), Halt> {
        if ctx.shared.observed.verified_primary() == Some(node)
            || ctx.view.default_node() != Some(node)
            || ctx.client.is_read_only()
            || core.requests.sync_group_node().is_some()
            || core.state.transaction().is_some_and(|tx| tx.depends_on(node))
        {
            return Ok(());
        }
        let generation = ctx.shared.generation;
        if are_roles_unknown(ctx.shared) {
            match self.primary_search.role(generation, node) {
                None => return Err(Halt::from(InfoQuery::InRecovery(node))),
                Some(Some(true)) if self.primary_search.has_primary(generation) => {
                    // The supervisor has been told.
                    return Err(wait_for(ctx, &core.requests, ClusterChange::Primary));
                }
                Some(Some(true)) => {
                    if let Some(other) = self.next_node_to_query(ctx, &core.servers) {
                        return Err(Halt::from(InfoQuery::InRecovery(other)));
                    }
                }
                Some(_) => {}
            }
        }
        ctx.shared.observed.set_verified_primary(Some(node));
        Ok(())
    }

    /// True if a write should wait after the presumed primary has turned out to be a standby.
    pub(super) fn expects_new_primary(&self, ctx: &Ctx<'_>, servers: &Servers, node: NodeId) -> bool {
        if ctx.view.has_only_standbys {
            return is_demotion_recent(ctx);
        }
        let shared = &*ctx.shared;
        let is_checked = ctx.view.primary == Some(node)
            && shared.segment.nodes.get(node).probe.pg_role != PgRole::Unknown
            && !has_fixed_primary(shared);
        // The replication check will notice the standby in its next round, or the supervisor searches already.
        if is_checked || ctx.view.hold == QueryHold::Writes {
            return true;
        }
        let may_find_other = self.primary_search.has_primary(shared.generation)
            || self.next_node_to_query(ctx, servers).is_some();
        (are_roles_unknown(shared) && may_find_other)
            || shared
                .segment
                .nodes
                .was_primary_after(node, shared.micros_before(ctx.config.failover_wait_timeout))
    }

    /// Queries another node for a waiting statement, if the replication check cannot. Returns false if none is left.
    pub(super) fn query_next_node(&self, ctx: &mut Ctx<'_>, core: &mut Core) -> bool {
        if !are_roles_unknown(ctx.shared) || self.primary_search.has_primary(ctx.shared.generation) {
            return false;
        }
        let Some(node) = self.next_node_to_query(ctx, &core.servers) else { return false };
        // The statement waits in any case.
        drop(query_catalog(ctx, core, InfoQuery::InRecovery(node)));
        true
    }

    /// Forgets the answers of all nodes, and queries the presumed primary and the name server again.
    pub(super) fn restart_primary_search(&mut self, ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId) {
        self.primary_search.replace_with(None);
        // Otherwise the supervisor searches, and may have detached the node.
        if ctx.view.primary == Some(node) {
            ctx.pool.refresh_address(node, ctx.shared.now);
            drop(query_catalog(ctx, core, InfoQuery::InRecovery(node)));
        }
    }

    fn next_node_to_query(&self, ctx: &Ctx<'_>, servers: &Servers) -> Option<NodeId> {
        let shared = &*ctx.shared;
        let mut others =
            ctx.view.nodes.iter().map(|node| node.id).filter(|id| Some(*id) != ctx.view.default_node());
        others.find(|id| {
            servers.is_node_usable(ctx, *id) && self.primary_search.role(shared.generation, *id).is_none()
        })
    }
}

/// True if the replication check knows the role of no node, since it has no login or its login fails.
fn are_roles_unknown(shared: &WorkerState) -> bool {
    shared.common.config.backend_clustering_mode == ClusteringMode::StreamingReplication
        && shared
            .cluster
            .nodes
            .iter()
            .all(|node| shared.segment.nodes.get(node.id).probe.pg_role == PgRole::Unknown)
        && !has_fixed_primary(shared)
}

/// True if a node has the flag `ALWAYS_PRIMARY`, so that no other node can become the primary.
fn has_fixed_primary(shared: &WorkerState) -> bool {
    shared.common.config.backends().iter().any(|backend| backend.always_primary)
}
