//! What each kind of session does with the events that all of them get.

use crate::pool::Failure;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::LostConnection;
use admin::AdminError;
use base::types::{NodeId, PoolSlot};
use routing::cache::EntryName;

/// A kind of session with server connections.
pub(crate) trait Handler {
    fn core(&self) -> &Core;

    fn core_mut(&mut self) -> &mut Core;

    /// Handles bytes from the connection in this pool slot.
    fn on_server_data(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot, bytes: &[u8]);

    /// Handles a connection that could not be opened.
    fn on_server_failed(&mut self, ctx: &mut Ctx<'_>, node: NodeId, failure: &Failure);

    /// Handles a connection that was closed.
    fn on_server_lost(&mut self, ctx: &mut Ctx<'_>, lost: LostConnection);

    /// Handles a change of the cluster state.
    fn on_cluster_changed(&mut self, ctx: &mut Ctx<'_>);

    /// Releases all that the session has.
    fn end(&mut self, ctx: &mut Ctx<'_>);

    /// Closes the connection to a node; what was running there is lost.
    fn drop_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId, reason: &str, is_server_running: bool) {
        if let Some(lost) = self.core_mut().servers.close_server(ctx, node, reason, is_server_running) {
            self.on_server_lost(ctx, lost);
        }
    }
}

/// An answer or a request of the worker.
pub enum SessionEvent {
    /// Configuration or roles have changed.
    Reload,
    /// A time limit may have ended.
    TimeLimit,
    /// The session has waited another second for a server connection.
    StillQueued,
    /// An operator cancels the running statements, and not the client.
    CancelledByOperator,
    /// A cancel request is being sent.
    CancelBegun,
    CancelDone,
    /// A parser process has answered, or the other sessions have had their turn.
    Resumed,
    /// The response of memcached.
    Fetched(EntryName, Option<Vec<u8>>),
    /// The supervisor's answer to the command with this number.
    CommandDone(u64, Result<(), AdminError>),
}
