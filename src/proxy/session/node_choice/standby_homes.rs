//! Keeps a session's reads from going back in time while all nodes are standbys.
//!
//! Each session then stays on one standby, its *home* (`client/endpoint.rs`). If it comes to another server, by a move or a restart,
//! that one must have replayed what the former server has shown. Without a primary, only the former server can tell how much that
//! is: the replication check must have got its position after the session's last read.
//!
//! If that server is lost before such an answer, no proof can ever come. The session then ends, as a direct connection would.

use super::NodeChooser;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::wait_for;
use crate::session::halt::{ClusterChange, Halt, WaitFor};
use base::types::NodeId;
use base::wire::sqlstate;
use state::shm::{PgRole, ServerStart};

const LOST_HOME: &str =
    "the standby on which this session has just read was lost, and no server is known to have all its data";

impl NodeChooser {
    /// Called before a statement on this node while all nodes are standbys.
    ///
    /// # Errors
    /// The statement must wait, or the session must end, because the node may lack data that the session has read.
    pub(crate) fn verify_home(&mut self, ctx: &mut Ctx<'_>, core: &Core, node: NodeId) -> Result<(), Halt> {
        let Some(mut history) = ctx.client.home_history(node).copied() else { return Ok(()) };
        // The session may have read before all nodes had answered as standbys.
        if history.node.is_none() && history.server.is_none() {
            let last = self.reads.used().and_then(|reads| reads.last_node()).or(ctx.shared.cluster.main);
            history.server = last.and_then(|node| ctx.shared.segment.commit_log.identified_server(node));
        }
        // Without a connection, the server is unknown. The statement comes here again after the login.
        let server = ctx.pool.connections.only_server(node);
        let is_same = match (history.server, server) {
            (Some(former), Some(server)) => former == server,
            _ => history.node == Some(node),
        };
        self.end_reads(ctx, &core.requests);
        let seen = self.reads.used().map_or(0, |reads| reads.commit());

        // The replication check has already verified an only node, and a read-only endpoint promises nothing.
        let mut is_proven = is_same || seen == 0 || ctx.view.nodes.len() == 1 || ctx.client.is_read_only();
        if !is_proven {
            if !core.requests.is_all_answered() {
                return Err(WaitFor::Responses.into());
            }
            // The first position is kept, because the former server may stay ahead of this one.
            let kept = history.goal.filter(|(commit, _)| *commit == seen);
            history.goal =
                kept.or_else(|| Some((seen, ctx.shared.segment.commit_log.shown_by(history.server?, seen)?)));
            is_proven = match history.goal {
                Some((_, lsn)) => core.servers.replayed(ctx, node).0 >= lsn,
                None if history.server.is_some_and(|former| answers_checks(ctx, former)) => false,
                None => return Err(Halt::fatal(sqlstate::CONNECTION_FAILURE, LOST_HOME.to_owned())),
            };
        }
        if is_proven {
            history.node = Some(node);
            history.server = if seen == 0 { server } else { server.or(history.server) };
        }
        if let Some(stored) = ctx.client.home_history(node) {
            *stored = history;
        }
        if is_proven { Ok(()) } else { Err(wait_for(ctx, &core.requests, ClusterChange::Replay(node))) }
    }
}

/// True if this server has answered the last round of the replication check.
fn answers_checks(ctx: &Ctx<'_>, server: ServerStart) -> bool {
    let segment = &ctx.shared.segment;
    ctx.shared.cluster.nodes.iter().any(|node| {
        segment.commit_log.identified_server(node.id) == Some(server)
            && segment.nodes.get(node.id).probe.pg_role == PgRole::Standby
    })
}
