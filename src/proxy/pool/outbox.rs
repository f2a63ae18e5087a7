//! What the pool has to tell sessions and other processes. The pool never calls a session, so that no session runs while the
//! pool is in the middle of a change. It queues the news here, and the session table delivers them afterwards.
//!
//! A *holder* is whoever uses a connection or waits for it, usually a session. A *checkout* takes a connection from the pool. A
//! *shared pool* has the connections of the sessions with the same user, database and settings, which pass them on without a reset.

use super::{Failure, Holder};
use base::types::{NodeId, PoolSlot, SessionSlot};
use routing::catalog::confirmation::PoolAnswer;

/// Event that a waiting session is told about.
#[derive(Debug)]
pub enum Outcome {
    /// The connection was opened for the holder.
    Ready { holder: Holder, pool_slot: PoolSlot },
    /// The connection could not be opened.
    Failed { holder: Holder, node: NodeId, failure: Failure },
    /// The session gets a released connection of its shared pool.
    CheckedOut { session: SessionSlot, pool_slot: PoolSlot },
    /// These sessions get a released connection of their shared pool for one statement each, in this order.
    CheckedOutForBatch { sessions: Vec<SessionSlot>, pool_slot: PoolSlot },
    /// A connection of other sessions is being reset for this one; `Ready` or `Failed` will follow.
    Opening { session: SessionSlot, pool_slot: PoolSlot },
    /// The session may check out a connection itself now.
    MayRetry { session: SessionSlot },
}

/// News of the pool for another process.
pub enum Report {
    /// A login to this node has failed, or is slow. The health check then tries a login of its own.
    FailingLogins(NodeId),
    /// The answer to an internal query that the catalog process has had run on a pooled connection.
    Catalog(PoolAnswer),
}

/// News that have not been delivered yet, the oldest first.
#[derive(Default)]
pub(super) struct Outbox {
    pub(super) outcomes: Vec<Outcome>,
    pub(super) reports: Vec<Report>,
}

impl Outbox {
    /// Lets a waiting session repeat its checkout.
    pub(super) fn wake(&mut self, session: SessionSlot) {
        self.outcomes.push(Outcome::MayRetry { session });
    }

    /// Drops the outcomes for a session that has stopped waiting. If one of them had assigned a connection to the session, returns
    /// that connection, so that the caller can take it back.
    pub(super) fn revoke(&mut self, session: SessionSlot) -> Option<PoolSlot> {
        let mut revoked = None;
        self.outcomes.retain(|outcome| match *outcome {
            Outcome::CheckedOut { session: to, pool_slot } | Outcome::Opening { session: to, pool_slot }
                if to == session =>
            {
                revoked = Some(pool_slot);
                false
            }
            Outcome::MayRetry { session: to } => to != session,
            _ => true,
        });
        revoked
    }
}
