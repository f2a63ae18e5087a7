//! Progress: when the faults have ended, writes work again within a minute, unless the state is one that doc/failover.md lists
//! under "When an operator must decide".

use base::types::NodeId;
use cluster::promotion::RefusalReason;

use super::super::schedule::{Micros, SECOND};
use super::postgres::Server;
use super::{ACCIDENT, World};

const PROGRESS_LIMIT: Micros = 60 * SECOND;

impl World {
    /// Returns the kind of the final state, or why it is a stall.
    pub(super) fn judge_progress(&self) -> Result<&'static str, String> {
        let (cluster, reason) =
            (&self.cluster, self.balancer.as_ref().and_then(|it| it.refusal.as_ref()).map(|it| &it.reason));
        let all = || 0..cluster.servers.len();
        if let Some(primary) = self.announced_primary() {
            // `judge_end` has found that each server follows that can.
            return match cluster.can_commit(primary) {
                true if self.stalled_at > self.calm_from + PROGRESS_LIMIT => {
                    Err("the writes have waited for over a minute".to_owned())
                }
                true => Ok("end: one primary"),
                false if self.lacks_standbys(primary) => {
                    Ok("end: an operator decides, since too few standbys are left")
                }
                false => Err("the commits wait, although there are enough standbys".to_owned()),
            };
        }
        let is_any_lost = all().any(|id| cluster.is_lost(id));
        // With another record, a lost server may be the primary that pgbalancer knows.
        let is_primary_lost = cluster.is_lost(self.last_primary())
            || !self.has_last_primary_its_data()
            || self.was_record_replaced() && is_any_lost;
        let is_lost_as_standby = |id: &NodeId| cluster.is_lost(*id) || !cluster.servers[*id].is_standby;
        // A promotion that is only interrupted must not end with two histories. A finished one removes the fence.
        let timeline = self.judge.primaries.last().map_or(1, |(_, timeline)| *timeline);
        // With a cascading standby, even an unfinished one can acknowledge commits.
        let is_promoted = |it: &Server| it.timeline() > timeline && (it.is_standby || it.fence.is_none());
        let may_have_forked = is_any_lost
            || self.was_record_replaced()
            || self.counts.contains_key(ACCIDENT)
            || cluster.servers.iter().any(is_promoted);
        let must_trust_record = cluster.scenario.is_only_instance
            && !is_primary_lost
            && !self.was_record_replaced()
            && cluster.servers.iter().all(|it| it.timeline() <= timeline);
        match reason {
            Some(RefusalReason::Unproven(_)) if must_trust_record => {
                Err("the only instance distrusts its record".to_owned())
            }
            Some(RefusalReason::CannotCommit(node)) if is_primary_lost && self.lacks_standbys(*node) => {
                Ok("end: an operator decides, since too few standbys are left")
            }
            Some(RefusalReason::NoQuorum { nodes, .. })
                if is_primary_lost && nodes.iter().any(is_lost_as_standby) =>
            {
                Ok("end: an operator decides, since a lost server may have a commit")
            }
            Some(
                RefusalReason::LossLimit
                | RefusalReason::BehindQuorum
                | RefusalReason::Unwatched
                | RefusalReason::NeverObserved,
            ) if is_primary_lost => Ok("end: an operator decides, since the loss is too large or unknown"),
            Some(RefusalReason::NoCandidate) if is_primary_lost => {
                Ok("end: an operator decides, since no standby may be promoted")
            }
            Some(RefusalReason::Unproven(_) | RefusalReason::LaterTimeline(_) | RefusalReason::Unwatched)
                if is_any_lost =>
            {
                Ok("end: an operator decides, since a lost server may have been the primary")
            }
            Some(RefusalReason::Forked(_)) if may_have_forked => {
                Ok("end: an operator decides between two histories")
            }
            other => Err(format!("the writes stall: {other:?}")),
        }
    }

    fn has_last_primary_its_data(&self) -> bool {
        self.judge
            .primaries
            .last()
            .is_none_or(|(id, timeline)| self.cluster.servers[*id].timeline() == *timeline)
    }

    /// True if fewer standbys than the quorum needs are listed, run, and can follow the primary.
    fn lacks_standbys(&self, primary: NodeId) -> bool {
        let (cluster, Some(quorum)) = (&self.cluster, &self.cluster.scenario.quorum) else { return false };
        let can_follow = |id: &NodeId| {
            let server = &cluster.servers[*id];
            *id != primary
                && server.is_standby
                && !cluster.is_lost(*id)
                && cluster.servers[primary].can_feed(server)
        };
        (0..quorum.listed).filter(can_follow).count() < quorum.size
    }
}
