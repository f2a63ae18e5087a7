//! Queries for WAL positions that one session sends for all waiting reads (`read_after_write = strict`).
//!
//! A session stops asking whenever it is retried or ends. Unless it asks again in the same step, the others are retried, too.

use std::rc::Rc;

use crate::pool::Key;
use crate::types::{NodeId, SessionSlot};

/// The shared queries of a worker.
#[derive(Default)]
pub struct PositionQueries {
    running: Vec<SharedQuery>,
    /// Newest answer of the primary: the commit number of its query, and the position.
    newest: (u64, u64),
}

struct SharedQuery {
    node: NodeId,
    key: Rc<Key>,
    /// `None`: the query has ended.
    asker: Option<SessionSlot>,
    /// Otherwise the session still waits for a connection.
    is_sent: bool,
    waiting: Vec<SessionSlot>,
}

impl PositionQueries {
    /// Records that the primary was at `lsn` after this commit number was allocated.
    pub(crate) fn record(&mut self, commit: u64, lsn: u64) {
        self.newest = self.newest.max((commit, lsn));
    }

    /// Returns a position that the primary had after this commit number was allocated.
    pub(crate) fn position_after(&self, commit: u64) -> Option<u64> {
        (self.newest.0 >= commit).then_some(self.newest.1)
    }

    /// Lets others wait for the query of a session.
    pub(crate) fn offer(&mut self, session: SessionSlot, node: NodeId, key: &Rc<Key>, is_sent: bool) {
        let asker = Some(session);
        match self.running.iter_mut().find(|query| query.node == node && query.key == *key) {
            Some(query) if query.asker.is_none() || is_sent && !query.is_sent => {
                (query.asker, query.is_sent) = (asker, is_sent)
            }
            Some(_) => {}
            None => self.running.push(SharedQuery {
                node,
                key: Rc::clone(key),
                asker,
                is_sent,
                waiting: Vec::new(),
            }),
        }
    }

    /// Lets a session wait for a query to the node; returns whether there is one. A query that still needs a connection counts
    /// only if it has this `key`.
    pub(crate) fn join(&mut self, session: SessionSlot, node: NodeId, key: Option<&Rc<Key>>) -> bool {
        let mut queries = self.running.iter_mut().filter(|query| query.node == node && query.asker.is_some());
        let Some(query) = queries.find(|query| query.is_sent || key == Some(&query.key)) else {
            return false;
        };
        query.waiting.push(session);
        true
    }

    /// Ends the query of a session, if it has one.
    #[inline]
    pub(crate) fn withdraw(&mut self, session: SessionSlot) {
        for query in &mut self.running {
            query.asker.take_if(|asker| *asker == session);
        }
    }

    /// True if `take_ended` has a result.
    #[inline]
    pub(crate) fn has_ended(&self) -> bool {
        self.running.iter().any(|query| query.asker.is_none())
    }

    /// Removes a query that has ended, and returns the sessions that have joined it.
    pub(crate) fn take_ended(&mut self) -> Option<Vec<SessionSlot>> {
        self.running.extract_if(.., |query| query.asker.is_none()).next().map(|query| query.waiting)
    }
}
