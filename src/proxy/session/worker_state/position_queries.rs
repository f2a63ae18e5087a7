//! Queries for WAL positions that one session sends for all waiting reads: strict reads, and reads that move to a preferred
//! standby.
//!
//! A session stops querying whenever it is retried or ends. Unless it queries again in the same step, the others are
//! retried, too.

use std::collections::VecDeque;
use std::rc::Rc;

use super::WorkerState;
use crate::pool::{Key, Pool};
use base::types::{NodeId, SessionSlot};

/// Number of answers of the primary that are kept.
const KEPT_ANSWERS: usize = 256;

/// The shared queries of a worker.
#[derive(Default)]
pub struct PositionQueries {
    running: Vec<SharedQuery>,
    /// Answers of the primary in ascending order: the commit number of the query, and the position.
    answers: VecDeque<(u64, u64)>,
}

/// A read that waits for the query of another session.
pub(crate) struct WaitingRead {
    session: SessionSlot,
    /// The commit that the position must cover.
    commit: u64,
    standby: NodeId,
    /// The read also waits for a session with this key that has no connection yet.
    key: Option<Rc<Key>>,
}

struct SharedQuery {
    node: NodeId,
    key: Rc<Key>,
    /// `None`: the query has ended.
    asker: Option<SessionSlot>,
    /// True if the query was sent; false while the querying session waits for a connection.
    is_sent: bool,
    waiting: Vec<WaitingRead>,
}

impl PositionQueries {
    /// Records that the primary was at `lsn` after this commit number was allocated.
    pub(crate) fn record(&mut self, commit: u64, lsn: u64) {
        if self.answers.back().is_none_or(|(newest, _)| *newest < commit) {
            if self.answers.len() == KEPT_ANSWERS {
                self.answers.pop_front();
            }
            self.answers.push_back((commit, lsn));
        }
    }

    /// Returns the first position after this commit number was allocated. Under load, no standby has the newest one.
    pub(crate) fn position_after(&self, commit: u64) -> Option<u64> {
        self.answers.iter().rev().take_while(|(asked, _)| *asked >= commit).last().map(|(_, lsn)| *lsn)
    }

    /// Lets others wait for the query of a session.
    pub(crate) fn offer(&mut self, session: SessionSlot, node: NodeId, key: &Rc<Key>, is_sent: bool) {
        let asker = Some(session);
        match self.running.iter_mut().find(|query| query.node == node && query.key == *key) {
            Some(query) if query.asker.is_none() || (is_sent && !query.is_sent) => {
                query.asker = asker;
                query.is_sent = is_sent;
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

    /// Lets a read wait for a query to the node; returns whether there is one.
    pub(crate) fn join(&mut self, read: WaitingRead, node: NodeId) -> bool {
        let mut queries = self.running.iter_mut().filter(|query| query.node == node && query.asker.is_some());
        let Some(query) = queries.find(|query| query.is_sent || read.key.as_ref() == Some(&query.key)) else {
            return false;
        };
        query.waiting.push(read);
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

    /// Removes a query that has ended, and returns the reads that have joined it.
    pub(crate) fn take_ended(&mut self) -> Option<Vec<WaitingRead>> {
        self.running.extract_if(.., |query| query.asker.is_none()).next().map(|query| query.waiting)
    }
}

impl WaitingRead {
    pub(crate) fn new(
        session: SessionSlot,
        commit: u64,
        standby: NodeId,
        key: Option<Rc<Key>>,
    ) -> WaitingRead {
        WaitingRead { session, commit, standby, key }
    }

    /// Joins the next query that the read needs, which is much cheaper than a retry. Returns its session if there is none.
    pub(crate) fn wait_again(self, shared: &mut WorkerState, pool: &Pool) -> Option<SessionSlot> {
        let WaitingRead { session, standby, .. } = self;
        let node = match shared.position_queries.position_after(self.commit) {
            None => shared.cluster.primary,
            Some(lsn) if pool.connections.replayed(&shared.segment.commit_log, standby).0 >= lsn => None,
            Some(_) if shared.observed.lagging_standbys().has(standby, shared.now) => None,
            Some(_) => Some(standby),
        };
        node.is_none_or(|node| !shared.position_queries.join(self, node)).then_some(session)
    }
}
