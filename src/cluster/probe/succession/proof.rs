//! Lets the servers prove which one is the primary, if the record cannot tell.
//!
//! A replaced primary that has started again looks sound by itself. Example: node 1 has replaced node 0, and pgbalancer starts
//! with an empty `work_dir` while only node 0 answers. Writes to node 0 would split the data, so it is not used until the others
//! answer, or an operator accepts it. On an ordinary first start, the first round has the proof.
//!
//! A majority is no proof. Node 2 may have been down during the failover, and now streams from node 0 as if nothing had happened.
//!
//! This applies only where pgbalancer alone promotes. Scripts and other programs are in charge of their old primaries.

use serde::{Deserialize, Serialize};

use super::{Case, Record, differ};
use crate::cluster::probe::primary::follows;
use crate::cluster::probe::{Answer, CheckedNode};
use crate::pgclient::conninfo::Fence;

/// Whether a failover may be missing in a record. The next observation of a primary in use ends the doubt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Trust {
    /// This process has seen the primary.
    #[default]
    Current,
    /// It is from the file or the store. It counts unless a server contradicts it.
    Restored,
    /// Its file could not be written. Its primary needs the same proof as without a record.
    Unreliable,
}

impl Record {
    /// Notes that later records may have been lost.
    pub fn distrust(&mut self) {
        self.trust = Trust::Unreliable;
    }
}

impl Case<'_> {
    /// True if only the servers can tell the primary.
    pub(super) fn needs_proof(&self) -> bool {
        self.context.is_sole_promoter && (self.primary.is_none() || self.record.trust == Trust::Unreliable)
    }

    /// True if the record or the servers show that no failover has replaced this running primary.
    pub(super) fn is_proven(&self, node: &CheckedNode) -> bool {
        if !self.context.is_sole_promoter || self.record.trust == Trust::Current && !self.needs_proof() {
            return true;
        }
        let system_id = |node: &CheckedNode| node.answer()?.system_id;
        let timeline = |node: &CheckedNode| node.answer()?.timeline;
        let is_fenced = |node: &CheckedNode| node.answer().and_then(Answer::fence) == Some(Fence::Writes);
        let is_other = |it: &&CheckedNode| it.id() != node.id() && !differ(system_id(it), system_id(node));
        let others = || self.nodes.iter().filter(is_other);
        let mut rivals = others().filter(|it| it.claims_primary() && self.record.exclusion(it).is_none());
        if !self.needs_proof() && !is_fenced(node) {
            return rivals.all(|rival| timeline(rival) <= timeline(node));
        }
        // Only their own answers count: a primary that was cut off lists its former standbys for a minute.
        let is_follower =
            |it: &CheckedNode| !it.claims_primary() && follows(it, node, self.nodes) == Some(true);
        let has_followers = others().any(is_follower);
        // A later timeline alone proves nothing: it may be that of an accident.
        let is_beaten = |rival: &CheckedNode| {
            timeline(rival) <= timeline(node)
                && !self.is_followed(rival)
                && (has_followers || is_fenced(rival))
        };

        rivals.all(is_beaten) && others().all(|other| other.answer().is_some())
    }
}
