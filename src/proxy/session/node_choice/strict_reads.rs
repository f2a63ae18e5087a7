//! `read_after_write = strict`: a read sees every commit that was confirmed before the read arrived, even if that commit did
//! not pass through pgbalancer.
//!
//! pgbalancer knows nothing about such commits, so the standby must have replayed a WAL position that the primary had *after
//! the arrival* of the read. To tell which came first, arrivals and position queries are both stamped with commit numbers
//! (`state/shm/commit_log.rs`), which pgbalancer counts up as its clients commit. Reads that wait at the same time share their
//! position queries.
//!
//! Two other modes fall back on strict reads. With `members`, a read first waits until the other pgbalancer instances have
//! reported their writes, and is strict only if a report is missing. With `global`, reads are strict while the old and the
//! new program of an upgrade both run, since neither knows the commits of the other. And where `global` is only the
//! default, it gives way to `members` or `strict` while other instances use the primary (`read_mode`).

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::NodeChooser;
use super::positions::Undecided;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::is_read;
use crate::session::halt::{Halt, WaitFor};
use crate::session::worker_state::WaitingRead;
use base::types::NodeId;
use routing::route::{InfoQuery, Mode, ReadAfterWrite};
use sql::{Kind, ParsedQuery};

/// Time after which a read no longer waits for the queries of other sessions, so that its own limits for waits apply.
const SHARING_TIME: Duration = Duration::from_millis(500);

/// When the client's current input has arrived, which decides what its reads must see.
pub(super) struct Arrival {
    /// Queries with this commit number or a higher one were sent after the input had arrived.
    commit: u64,
    at: Instant,
    /// Standby that was last considered for a read.
    standby: NodeId,
    members: MemberAnswers,
}

/// Whether the other pgbalancer instances have reported all writes from before an arrival.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MemberAnswers {
    Awaited,
    Complete,
    Missing,
}

share_default!(Option<Arrival>);

impl NodeChooser {
    /// Called when new input arrives, and after the session's own commit. Forgets the recorded arrival, because the next read
    /// needs a later position than the earlier ones. Returns true if an arrival was recorded: a node that was chosen for that
    /// arrival may be too far behind for the new input.
    #[inline(always)]
    pub(crate) fn note_input(&mut self) -> bool {
        self.arrival.used_mut().and_then(Option::take).is_some()
    }

    /// Returns the arrival of the current input, and records it at the first call. That is a little after the real arrival,
    /// which is safe: the read only has to see more.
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

    /// Delays the read until all other pgbalancer instances have reported their recent writes. An earlier report is not
    /// enough, because a write could have committed between that report and this read. If an instance does not answer, the
    /// read becomes strict.
    ///
    /// # Errors
    /// The read must wait. The session is woken, and routes it again.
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

            // The reports may include DDL. The read has already waited for the schema cache (pgbalancer's copy of the catalog),
            // and would ignore DDL from after the start of that wait. So forget that wait, and have the read routed once more.
            ctx.client.forget_catalog_wait();
        } else if !ctx.shared.segment.member_writes.expects_answers(ctx.shared.micros()) {
            arrival.members = MemberAnswers::Missing;
            return Ok(());
        }
        ctx.shared.await_members(ctx.client.slot(), arrival.commit);
        Err(Undecided::Members)
    }

    /// True if the waiting read is strict, so that its standby needs a WAL position that the primary had after the read arrived.
    pub(super) fn is_strict(&self, ctx: &Ctx<'_>) -> bool {
        let arrival = self.arrival.used().and_then(Option::as_ref);
        read_mode(ctx) == ReadAfterWrite::Strict
            || arrival.is_some_and(|arrival| arrival.members == MemberAnswers::Missing)
    }

    /// Tries to prove that the standby has all commits from before the arrival of the read. After one failure, the request
    /// stays with the primary: switching back could make it wait for a connection twice.
    ///
    /// # Errors
    /// This query for a WAL position must run first.
    #[inline(never)]
    pub(super) fn try_prove_earlier_commits(
        &mut self,
        ctx: &Ctx<'_>,
        core: &Core,
        standby: NodeId,
    ) -> Result<bool, InfoQuery> {
        let arrival = self.arrival(ctx);
        arrival.standby = standby;
        let needed = ctx.shared.position_queries.position_after(arrival.commit);
        self.positions.stays_on_primary =
            self.positions.stays_on_primary || !self.try_prove_position(ctx, core, standby, needed)?;
        Ok(!self.positions.stays_on_primary)
    }

    /// Returns the commit that a position must cover and the standby that must have it, if the read may share its position queries
    /// with others. A preferred move may, and so may a strict read for `SHARING_TIME` after its arrival.
    fn shared_need(&self, ctx: &Ctx<'_>) -> Option<(u64, NodeId)> {
        // A read that waits for its standby to catch up needs the answers to its own queries.
        if ctx.client.message().rare.catch_up.is_some() {
            return None;
        }
        if let Some(wait) = self.open_move_wait() {
            return Some((wait.commit, wait.standby));
        }
        let arrival = self.arrival.used()?.as_ref()?;
        (self.is_strict(ctx) && ctx.shared.now < arrival.at + SHARING_TIME)
            .then_some((arrival.commit, arrival.standby))
    }

    /// If the worker or another session queries the same node for its position, makes this read wait for that result instead of
    /// sending its own query. Returns true if the read now waits.
    pub(crate) fn join_position_query(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        info_query: &InfoQuery,
    ) -> bool {
        // A session that has a turn to change its standby (`has_turn`, for `monotonic_reads`) does not join. Such queries are rare,
        // and need other positions.
        let Some(((commit, standby), node)) = self.shared_need(ctx).zip(queried_node(ctx, info_query)) else {
            return false;
        };
        if !core.requests.is_all_answered() || self.positions.has_turn {
            return false;
        }
        if self.await_worker_query(ctx, info_query) {
            return true;
        }

        // The other session may be waiting for a connection that this session holds, and the two would then wait for each
        // other. So the pool key, which allows waiting for a query that is not sent yet, is passed only by a session without
        // connections.
        let key = core.servers.links().is_empty().then(|| Rc::clone(ctx.client.key()));
        ctx.shared.position_queries.join(WaitingRead::new(ctx.client.slot(), commit, standby, key), node)
    }

    /// Announces this session's position query, so that other sessions can wait for its result. `halt` tells whether the
    /// query has been sent, or is still waiting for a connection.
    pub(crate) fn offer_position_query(&self, ctx: &mut Ctx<'_>, info_query: &InfoQuery, halt: &Halt) {
        if let Halt::Wait(reason @ (WaitFor::Connection | WaitFor::InternalQuery)) = halt
            && self.shared_need(ctx).is_some()
            && let Some(node) = queried_node(ctx, info_query)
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

/// Returns the node on which a query for a WAL position runs; `None` for other queries.
fn queried_node(ctx: &Ctx<'_>, info_query: &InfoQuery) -> Option<NodeId> {
    match info_query {
        InfoQuery::InsertLsn => ctx.view.primary,
        InfoQuery::ReplayLsn(node, _) => Some(*node),
        _ => None,
    }
}

/// Returns the value of `read_after_write` by which a read is routed now. It is stronger than a configured `global` while
/// another program confirms commits that this one does not know of.
#[inline(always)]
pub(super) fn read_mode(ctx: &Ctx<'_>) -> ReadAfterWrite {
    match ctx.routes.read_after_write {
        ReadAfterWrite::Global if ctx.view.has_other_program => ReadAfterWrite::Strict,
        mode => ctx.mode_for_instances().unwrap_or(mode),
    }
}

/// Called while no primary is known. True if the statement is a read that must see the commits of other pgbalancer
/// instances, and so cannot run on `node` now: another instance may already be writing to a new primary. A transaction that
/// has its snapshot on the node can continue.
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
