//! Lets a read wait until a standby has caught up. `steered_reads.rs` decides which reads do that, and for how long.
//!
//! Under constant writes, a lagging standby never has the *latest* commit to the tables of a read. But the read must see only the
//! commits from before its arrival. So it queries the WAL position of the primary once, and then asks the standby at short
//! intervals whether it has replayed that *goal*:
//!
//! ```text
//!   0 ms   the report arrives, and the primary answers with position 500
//!   1 ms   the standby is at 420
//! 205 ms   the standby is at 503, and runs the report. The primary is at 580 by now.
//! ```
//!
//! A session queries a position only when all its earlier requests are answered. So the goal covers all that the session has seen,
//! and all earlier commits of any client. That satisfies `monotonic_reads`, and each mode of `read_after_write`. If a rule accepts
//! a lag, the goal is an older position instead (`state/shm/past_positions.rs`).
//!
//! Between two queries, the session holds no connection that it would not hold when idle.

use std::time::Duration;

use super::NodeChooser;
use super::positions::Undecided;
use crate::session::client::{Client, Ctx};
use crate::session::core::Core;
use crate::session::halt::WaitFor;
use crate::session::message_state::{CatchUp, Goal};
use crate::session::worker_state::SHORTEST_TICK;
use base::types::NodeId;
use routing::route::{self, InfoQuery};

/// The pause between two queries is the time waited so far divided by this number, so a long wait needs few queries.
const PAUSE_DIVISOR: u32 = 8;
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// What a read waits for.
pub(super) struct AwaitedStandbys<'a> {
    /// The standbys that may serve it, the best one first.
    pub(super) standbys: &'a [NodeId],
    /// For this time only the first standby counts. Otherwise whichever was asked last would get the read.
    pub(super) head_start: Duration,
    pub(super) limit: Duration,
    /// The lag that a rule accepts.
    pub(super) max_lag: Option<Duration>,
}

impl NodeChooser {
    /// Returns a standby that has caught up, or `None` if the time is over. Even without any time, the first standby is asked once.
    ///
    /// # Errors
    /// The read must wait for a query or for the timer, and is then routed again.
    pub(super) fn await_standby(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        AwaitedStandbys { standbys, head_start, limit, max_lag }: AwaitedStandbys<'_>,
    ) -> Result<Option<NodeId>, Undecided> {
        // An explanation expects a standby to catch up unless it lags too much. An accepted lag is proven as usual, but only once.
        let is_explained = self.positions.is_explained;
        if is_explained && max_lag.is_none() {
            let is_expected =
                |node: &NodeId| !limit.is_zero() && route::may_catch_up(&ctx.view, *node, limit);
            return Ok(standbys.iter().copied().find(is_expected));
        }
        let limit = if is_explained { Duration::ZERO } else { limit };

        let now = ctx.shared.now;
        let mut wait = ctx.client.message().rare.catch_up.unwrap_or(CatchUp {
            since: now,
            since_micros: ctx.shared.micros(),
            goal: None,
            next_query: now,
            answers: 0,
        });
        let waited = now.saturating_duration_since(wait.since);

        // The goal is void after a change of the primary. It is also void if more input has arrived, because a Bind takes the node
        // of its Parse, and its client may have learned of another commit in between.
        let primary_changes = ctx.shared.segment.commit_log.primary_changes();
        let arrival = self.arrival_commit(ctx);
        wait.goal =
            wait.goal.filter(|goal| goal.commit >= arrival && goal.primary_changes == primary_changes);
        let past_positions = &ctx.shared.segment.past_positions;
        let goal = max_lag
            .and_then(|lag| past_positions.needed_for(lag, ctx.shared.micros(), primary_changes))
            .or(wait.goal.map(|goal| goal.lsn));

        let standbys = if waited < head_start { standbys.get(..1).unwrap_or_default() } else { standbys };
        let has_reached =
            |node: &&NodeId| goal.is_some_and(|lsn| core.servers.replayed(ctx, **node).0 >= lsn);
        if let Some(standby) = standbys.iter().find(has_reached) {
            return Ok(Some(*standby));
        }

        let standby = wait.answers.checked_rem(standbys.len()).and_then(|turn| standbys.get(turn));
        let info_query = standby.and_then(|standby| next_query(ctx, core, *standby, goal));
        ctx.client.message_mut().rare.catch_up = Some(wait);
        let has_asked = wait.answers > 0 || (is_explained && self.positions.is_done);
        match info_query {
            _ if waited >= limit && (has_asked || info_query.is_none()) => Ok(None),
            Some(info_query) if now >= wait.next_query => Err(info_query.into()),
            _ => {
                // Without a query, only the replication check or a change of the cluster can bring news.
                let next = if info_query.is_some() { wait.next_query } else { now + LONGEST_PAUSE };
                ctx.shared.limit_schedule.check_at(next.min(wait.since + limit));
                Err(Undecided::CatchUp)
            }
        }
    }
}

/// Returns the query that brings the read closer to its decision, if the session can send one.
fn next_query(ctx: &Ctx<'_>, core: &Core, standby: NodeId, goal: Option<u64>) -> Option<InfoQuery> {
    let Some(lsn) = goal else {
        let is_available = |primary| {
            core.state.write_node(ctx) == Some(primary) && core.servers.is_node_responsive(ctx, primary)
        };
        return ctx.view.primary.is_some_and(is_available).then_some(InfoQuery::InsertLsn);
    };
    // Within the client's transaction, the query would take its snapshot before the standby has caught up.
    let would_take_snapshot = core.state.keeps_snapshot()
        && core.servers.links().iter().any(|link| link.node() == standby && link.in_transaction());
    (!would_take_snapshot).then_some(InfoQuery::ReplayLsn(standby, lsn))
}

/// Passes the answer to a position query to the waiting read, if there is one. `commit` is the commit number that was taken
/// before the query was sent.
pub(super) fn note_answer(ctx: &mut Ctx<'_>, info_query: &InfoQuery, lsn: Option<u64>, commit: u64) {
    let rare = ctx.client.message_mut().rare.used_mut();
    let Some(wait) = rare.and_then(|rare| rare.catch_up.as_mut()) else { return };
    let (segment, now) = (&ctx.shared.segment, ctx.shared.now);
    if let (InfoQuery::InsertLsn, Some(lsn)) = (info_query, lsn) {
        let primary_changes = segment.commit_log.primary_changes();
        wait.goal = Some(Goal { commit, primary_changes, lsn });
        segment.past_positions.note(wait.since_micros, primary_changes, lsn);
    } else {
        let pause = now.saturating_duration_since(wait.since) / PAUSE_DIVISOR;
        wait.next_query = now + pause.clamp(SHORTEST_TICK, LONGEST_PAUSE);
        wait.answers += 1;
    }
}

/// Forgets which standbys the read has asked, but keeps its goal. An explanation uses this to try another order of them.
pub(super) fn restart_round(ctx: &mut Ctx<'_>) {
    if let Some(wait) = ctx.client.message_mut().rare.used_mut().and_then(|rare| rare.catch_up.as_mut()) {
        (wait.answers, wait.next_query) = (0, ctx.shared.now);
    }
}

/// True if the session pauses between two queries, so that the worker's timer must wake it.
pub(crate) fn awaits_catch_up(client: &Client) -> bool {
    client.wait() == Some(WaitFor::CatchUp)
}
