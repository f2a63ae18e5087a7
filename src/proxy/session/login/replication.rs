//! Chooses and connects the server of a replication connection.

use super::Login;
use crate::session::client::Ctx;
use crate::session::core::servers::Attach;
use base::types::NodeId;
use base::wire::sqlstate;
use state::config::RedirectTo;
use state::view::ClusterView;

impl Login {
    /// Attaches the server connection, or waits for a node.
    pub(super) fn attach_walsender(&mut self, ctx: &mut Ctx<'_>) {
        let Some(node) = self.choose_walsender_node(ctx) else {
            if self.can_wait_at_login(ctx, ctx.config.failover_wait_timeout) {
                return self.core.servers.forget_avoided_nodes();
            }
            return ctx.fatal(
                sqlstate::CANNOT_CONNECT_NOW,
                "no backend node is available for the replication connection",
            );
        };
        // A connection that is still being opened to another node is of no use.
        if !self.core.servers.is_attached_to(node) {
            self.core.servers.release_login_servers(ctx);
        }
        let attached = self.core.attach_node(ctx, node);

        match attached {
            Attach::Ready(slot) => self.on_first_server_ready(ctx, slot),
            Attach::Wait(_) => {}
            Attach::Failed => {
                self.core.servers.avoid_node(ctx, node);
                // The next check of the cluster tries again.
                if !self.can_wait_at_login(ctx, ctx.config.failover_wait_timeout) {
                    let text = format!("could not connect to backend {node} for the replication connection");
                    ctx.fatal(sqlstate::CANNOT_CONNECT_NOW, &text);
                }
            }
        }
    }

    fn choose_walsender_node(&self, ctx: &Ctx<'_>) -> Option<NodeId> {
        // Logical replication connections can run SQL, so the primary checks their passwords like all others.
        if ctx.client.has_unverified_password()
            && !ctx.client.key().is_physical_replication()
            && super::locks::prefers_standby(ctx)
        {
            return self.first_node(ctx);
        }
        let shared = &*ctx.shared;
        let routes = &ctx.routes;
        let application = ctx.client.application_name().unwrap_or_default();
        let preferred = routing::route::application_preference(routes, application);
        // Its commands are not checked, so the primary does not step in for a read-only endpoint.
        let forbidden = if ctx.client.is_read_only() { shared.cluster.primary } else { None };
        choose_node(&ctx.view, preferred, |node| {
            Some(node) != forbidden && self.core.servers.is_node_usable(ctx, node)
        })
    }
}

/// Returns the node for a replication connection: the preferred one of the application, or else the primary.
///
/// Of several standbys, the first is taken: pg_basebackup opens two connections, which need the same node.
fn choose_node(
    view: &ClusterView,
    preferred: Option<RedirectTo>,
    is_usable: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let writer = view.default_node();
    let preferred = match preferred {
        Some(RedirectTo::Node(node)) => Some(node),
        Some(RedirectTo::Standby) => {
            let mut standbys = view.nodes.iter().map(|node| node.id).filter(|id| Some(*id) != writer);
            standbys.find(|node| is_usable(*node))
        }
        Some(RedirectTo::Primary) | None => None,
    };
    preferred.filter(|node| is_usable(*node)).or(writer.filter(|node| is_usable(*node)))
}
