//! The three parts that every session with server connections has. A part uses only those above it.

pub(super) mod requests;

pub(super) mod state;

pub(super) mod servers;

mod failed_calls;
mod invariants;
mod queued_writes;

use std::rc::Rc;

use crate::session::client::Ctx;
use routing::statement::route_cache::RouteEntry;
use sql::ParsedQuery;

/// What a session has asked for, what it has on its servers, and its connections to them.
///
/// This is plain data: each part guards its own fields, and features stay in their modules. A function that needs only one
/// part takes only that. What every query reads comes first, to keep it in few cache lines.
#[repr(C)]
#[derive(Default)]
pub(crate) struct Core {
    pub(super) requests: requests::Requests,
    pub(super) servers: servers::Servers,
    pub(super) state: state::ServerState,
}

impl Core {
    /// True if the client has no open statement, sync group or transaction on any server.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests.is_all_answered() && (!self.has_open_transaction() || self.state.is_aborted())
    }

    /// True if the session would lose nothing by continuing on another node: it is idle, and its servers have no state of it,
    /// not even state that unknown code may have left.
    pub(crate) fn can_move(&self) -> bool {
        let mut links = self.servers.links().iter();
        self.is_idle() && !links.any(|link| link.pin(&self.state).is_some() || link.cleanup().is_unchecked())
    }

    /// Returns what the schema cache knows of a text that was just routed, or of the statements that it runs with EXECUTE.
    /// `is_plain` is true if the text has followed a cached route, whose entry the client still has.
    pub(crate) fn facts_of(&self, ctx: &mut Ctx<'_>, is_plain: bool, query: &ParsedQuery) -> Rc<RouteEntry> {
        match ctx.client.route_entry_of(query) {
            Some(known) if is_plain => Rc::clone(known),
            _ => self.state.route_entry(
                ctx,
                self.state.executed_query(&self.requests, query).as_deref().unwrap_or(query),
            ),
        }
    }
}
