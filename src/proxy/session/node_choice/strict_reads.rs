//! `read_after_write = strict`: a read sees every commit that was acknowledged before it arrived, also to others than pgbalancer.
//!
//! A standby must have replayed a position that the primary had after that arrival. Commit numbers order arrivals and queries.
//! With `members`, a read first waits for the answers of the other members, and is strict only if one is missing.
//! With `global`, reads are strict while both programs of an upgrade run.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::NodeChooser;
use super::positions::Undecided;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::is_read;
use crate::session::halt::{Halt, WaitFor};
use crate::session::worker::WaitingRead;
use base::types::NodeId;
use routing::route::{InfoQuery, Mode, ReadAfterWrite};
use sql::{Kind, ParsedQuery};

/// Time after which a read no longer waits for the queries of other sessions, so that its own limits for waits apply.
const SHARING_TIME: Duration = Duration::from_millis(500);

/// What the reads in the input of a client must see.
pub(super) struct Arrival {
    /// Queries with this commit number or a higher one were sent after the input had arrived.
    commit: u64,
    at: Instant,
    /// Standby that was last considered for a read.
    standby: NodeId,
    members: MemberAnswers,
}

/// Whether the other members have told their writes from before an arrival.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MemberAnswers {
    Awaited,
    Complete,
    Missing,
}

share_default!(Option<Arrival>);

impl NodeChooser {
    /// Makes the next read need a new position; returns whether an earlier one has needed any.
    #[inline(always)]
    pub(crate) fn note_input(&mut self) -> bool {
        self.arrival.used_mut().and_then(Option::take).is_some()
    }

    fn arrival(&mut self, ctx: &Ctx<'_>) -> &mut Arrival {
        self.arrival.get_or_insert_with(|| Arrival {
            commit: ctx.shared.segment.commit_log.commits() + 1,
            at: ctx.shared.now,
            standby: 0,
            members: MemberAnswers::Awaited,
        })
    }

    /// Returns the commit number that stands for the arrival of the read.
    pub(super) fn arrival_commit(&mut self, ctx: &Ctx<'_>) -> u64 {
        self.arrival(ctx).commit
    }

    /// Fails until the other members have answered, or are known not to.
    #[inline(never)]
    pub(super) fn await_members(&mut self, ctx: &mut Ctx<'_>) -> Result<(), Undecided> {
        let arrival = self.arrival(ctx);
        if arrival.members != MemberAnswers::Awaited {
            return Ok(());
        }
        if ctx.shared.member_waits.is_answered(arrival.commit) {
            arrival.members = MemberAnswers::Complete;
            if !ctx.client.has_awaited_catalog() {
                return Ok(());
            }
            // That wait may have accepted a model without the DDL in the answers, so the read is planned once more.
            ctx.client.forget_catalog_wait();
        } else if !ctx.shared.segment.member_writes.expects_answers(ctx.shared.micros()) {
            arrival.members = MemberAnswers::Missing;
            return Ok(());
        }
        ctx.shared.await_members(ctx.client.slot(), arrival.commit);
        Err(Undecided::Members)
    }

    /// True if the waiting read needs a position from after its arrival.
    pub(super) fn is_strict(&self, ctx: &Ctx<'_>) -> bool {
        let arrival = self.arrival.used().and_then(Option::as_ref);
        ctx.routes.read_after_write == ReadAfterWrite::Strict
            || (ctx.routes.read_after_write == ReadAfterWrite::Global && ctx.view.has_other_program)
            || arrival.is_some_and(|arrival| arrival.members == MemberAnswers::Missing)
    }

    /// True if the standby is known to have all commits from before the arrival of the read.
    #[inline(never)]
    pub(super) fn has_earlier_commits(
        &mut self,
        ctx: &Ctx<'_>,
        core: &Core,
        standby: NodeId,
    ) -> Result<bool, InfoQuery> {
        let arrival = self.arrival(ctx);
        arrival.standby = standby;
        let needed = ctx.shared.position_queries.position_after(arrival.commit);
        self.positions.stays_on_primary =
            self.positions.stays_on_primary || !self.has_position(ctx, core, standby, needed)?;
        Ok(!self.positions.stays_on_primary)
    }

    /// Returns the node that answers a question, if the session shares this question with others.
    fn node_for_shared_query(&self, ctx: &Ctx<'_>, info_query: &InfoQuery) -> Option<NodeId> {
        self.arrival
            .used()?
            .as_ref()
            .filter(|it| self.is_strict(ctx) && ctx.shared.now < it.at + SHARING_TIME)?;
        match info_query {
            InfoQuery::InsertLsn => ctx.view.primary,
            InfoQuery::ReplayLsn(node, _) => Some(*node),
            _ => None,
        }
    }

    /// Lets the read wait for another session that asks the same node; returns whether there is one.
    pub(crate) fn join_position_query(&self, ctx: &mut Ctx<'_>, core: &Core, info_query: &InfoQuery) -> bool {
        // Queries for a move of `monotonic_reads` are rare, and need other positions.
        let Some(node) = self.node_for_shared_query(ctx, info_query) else { return false };
        if !core.requests.is_all_answered() || self.positions.has_turn {
            return false;
        }
        let Some(arrival) = self.arrival.as_ref() else { return false };
        // The other session may wait for a connection of this one.
        let key = core.servers.links().is_empty().then(|| Rc::clone(ctx.client.key()));
        ctx.shared
            .position_queries
            .join(WaitingRead::new(ctx.client.slot(), arrival.commit, arrival.standby, key), node)
    }

    /// Lets other sessions wait for the answer to a question. `halt`: result of the attempt to send it.
    pub(crate) fn offer_position_query(&self, ctx: &mut Ctx<'_>, info_query: &InfoQuery, halt: &Halt) {
        if let Halt::Wait(reason @ (WaitFor::Connection | WaitFor::InternalQuery)) = halt
            && let Some(node) = self.node_for_shared_query(ctx, info_query)
        {
            ctx.shared.position_queries.offer(
                ctx.client.slot(),
                node,
                ctx.client.key(),
                *reason == WaitFor::InternalQuery,
            );
        }
    }
}

/// True if the statement must not run on `node` without a primary: another instance may know a new one.
#[cold]
pub(crate) fn is_strict_read(ctx: &Ctx<'_>, core: &Core, query: &ParsedQuery, node: NodeId) -> bool {
    ctx.routes.read_after_write.sees_other_instances()
        && ctx.routes.mode == Mode::StreamingReplication
        && query
            .statements
            .iter()
            .any(|statement| is_read(&statement.kind) || matches!(statement.kind, Kind::Unknown))
        && !core.has_snapshot_on(Some(node))
}
