//! The result of routing a statement, and the shortcut by which reads in batches and pipelines get theirs.
//!
//! A *batch* sends the reads of several sessions to a server together. A *cached route* is the stored result of the routing rules
//! for a text, and a *sync group* is the extended-protocol messages up to a Sync.

use std::rc::Rc;

use super::{NodeChooser, Placement, cached_route};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::settings::plan_use_of;
use base::types::{NodeId, PoolSlot};
use routing::route::WriteKind;
use routing::statement::route_cache::RouteEntry;
use sql::ParsedQuery;

/// Where one execution of a statement runs, and what the session must record about it.
#[derive(Clone, Copy)]
pub(crate) struct ResolvedRoute {
    pub(in crate::session) node: NodeId,
    /// What the statement may write. Later reads must see those writes.
    pub(in crate::session) write: WriteKind,
    /// The statement is known to change no session state, and to leave none on its server connection.
    pub(in crate::session) is_plain: bool,
}

/// The messages in which the client has sent a statement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Messages {
    /// A simple query or a function call.
    Simple,
    /// A whole sync group with one statement, up to its Sync.
    SingleExecution,
    /// One message of any other sync group.
    PartOfSyncGroup,
}

impl NodeChooser {
    /// Checks whether a read can be added to the messages that are being built for the connection in `slot`, as part of a batch or a
    /// pipeline. Returns its entry in the route cache if so.
    ///
    /// While those messages are being built, the read cannot wait, and no other statement can be sent ahead of it. So the read
    /// must have a cached route that leads to the node of this very connection, and the connection must need no preparation for
    /// it.
    pub(crate) fn admit_read(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        slot: PoolSlot,
        query: &ParsedQuery,
        text: &[u8],
        messages: Messages,
    ) -> Option<Rc<RouteEntry>> {
        let route = cached_route(ctx, core, query)?;
        let Placement::Node { node, write } = self.follow_cached_route(ctx, core, route, (query, text))
        else {
            return None;
        };
        if node != ctx.pool.held(slot).node || write.is_write() {
            return None;
        }
        let entry = Rc::clone(ctx.client.route_entry_of(query)?);
        if entry.effects.reads_settings
            && !ctx.client.defined_settings().includes(&ctx.pool.held(slot).defined_settings)
        {
            return None;
        }
        match plan_use_of(ctx, &core.state, query, &entry.effects, messages != Messages::Simple) {
            // The connection has plans that were made under other settings, and would have to discard them first.
            Some(statement) if !ctx.pool.held(slot).plan_origins.admit(&statement) => None,
            _ => Some(entry),
        }
    }
}
