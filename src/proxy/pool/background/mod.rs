//! Internal queries that run in the background, on idle connections that they borrow from the shared pools. A *shared pool* has the
//! connections that sessions with the same user, database and settings take turns on in transaction pooling.
//!
//! No session depends on these queries, so they never open a connection. For example, when the catalog process wants to know whether
//! its schema cache (the definitions of the objects of a database) is still current, the worker borrows an idle connection to that
//! database, and `catalog_check.rs` runs the query on it. If no connection is idle, the answer is "busy". `position_refresh.rs`
//! queries WAL positions in the same manner.

pub(super) mod catalog_check;
mod position_refresh;

use std::time::{Duration, Instant};

pub(super) use position_refresh::PositionQuery;
pub(crate) use position_refresh::{PositionRefresh, QueryStart, QueryUse};

use super::connections::Connections;
use super::{Holder, Phase, ServerConn};
use base::types::{NodeId, PoolSlot};
use base::wire::{backend, frame};

/// Time after which a borrowed connection is closed, because its server does not answer.
const TIME_LIMIT: Duration = Duration::from_secs(5);

/// Longest message that is read. Apart from errors and notices, the longest expected one has the text of the catalog check.
const MAX_MESSAGE: usize = 64 * 1024;

/// The state of a borrowed connection after a part of its response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Borrowed {
    /// More of the response will come.
    Running,
    /// The query is over, and the connection can go back to its shared pool.
    Done,
    /// The response was not what pgbalancer expected, so the connection must be closed.
    Broken,
}

impl ServerConn {
    /// Reads a part of the response on a borrowed connection. Messages that concern the connection itself are handled here, and
    /// `on_message` gets the type and the body of all others.
    ///
    /// Returns `None` if the connection cannot be used any more, because a message is invalid or `on_message` has refused it.
    pub(super) fn read_borrowed(
        &mut self,
        mut bytes: &[u8],
        mut on_message: impl FnMut(u8, &[u8]) -> Option<()>,
    ) -> Option<()> {
        while let Some((header, message)) = self.stream.next_whole(&mut bytes, MAX_MESSAGE).ok()? {
            let body = frame::body(&message);
            match header.kind {
                // The catalog check sets the search path for itself, and PostgreSQL 18 reports that. It does no harm, because the
                // server plans a statement again whenever the path differs (`RevalidateCachedQuery`).
                backend::PARAMETER_STATUS if body.starts_with(b"search_path\0") => {}
                // After a reload, the server reports a changed setting only once, with its next answer. The prepared statements
                // that this connection keeps for all sessions may contain literals that were read with the old value, for example
                // in the old time zone, so they are all closed.
                backend::PARAMETER_STATUS => self.close_shared(0),
                backend::READY_FOR_QUERY => {
                    self.on_ready(backend::ready(body).ok()?);
                }
                kind => on_message(kind, body)?,
            }
        }
        Some(())
    }
}

/// Returns an idle shared connection to the node that the caller accepts.
///
/// It is the one that was used last, because each use restarts the idle timeout, and the others must be able to expire.
fn find_connection_to_borrow(
    table: &Connections,
    node: NodeId,
    is_accepted: impl Fn(&ServerConn) -> bool,
) -> Option<PoolSlot> {
    let is_usable = |it: &ServerConn| {
        it.is_idle()
            && it.node == node
            && it.shared_pool.is_some()
            && it.pending_cancels == 0
            && it.is_for_all_sessions()
            && is_accepted(it)
    };
    let usable = table.slots().filter(|(_, it)| is_usable(it));
    usable.max_by_key(|(_, it)| it.usage.idle_since).map(|(slot, _)| slot)
}

/// Marks the connection that `find_connection_to_borrow` has found as in use, so that no session gets it. The connection is closed
/// unless it is returned within `TIME_LIMIT`.
pub(super) fn borrow_connection(
    table: &mut Connections,
    slot: PoolSlot,
    holder: Holder,
    now: Instant,
) -> &mut ServerConn {
    let connection = table.held(slot);
    connection.holder = Some(holder);
    connection.set_phase(Phase::CheckedOut);
    connection.is_clean = false;
    connection.attempt.deadline = Some(now + TIME_LIMIT);
    connection
}
