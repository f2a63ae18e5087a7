//! Keeps reads away from standbys that lack commits which the reads must see (`read_after_write`).
//!
//! The commit log (`state/shm/commit_log.rs`) tells which commits a standby is known to have. If those are not enough, the read
//! runs on the primary at once, and the WAL positions are refreshed in the background (`pool/position_refresh.rs`), so that
//! later reads find the proof. Waiting would cost the read two round trips, and would save the primary no work.
//!
//! Some reads have no such choice, and query the positions themselves; `must_wait_for_positions` lists them. For example, a
//! SELECT follows an UPDATE, and the primary has the weight 0. The first check returns `Err(InfoQuery::InsertLsn)`, and the
//! SELECT waits for the primary's position. Its retry may return `Err(InfoQuery::ReplayLsn)` for the standby. The next retry
//! decides: the standby if it has replayed that position, or else the primary. So `Err` in this file means "query this first",
//! not a failure.

use super::NodeChooser;
use super::monotonic_reads::RUNNING;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::{LastCommit, ServerState};
use crate::session::halt::{Halt, WaitFor};
use crate::session::worker::Move;
use base::types::NodeId;
use routing::route::adaptive::StatementClass;
use routing::route::{InfoQuery, ReadAfterWrite, Reason};
use sql::ParsedQuery;

/// Progress of the queries for WAL positions.
///
/// It belongs to a request and not to a message: a Bind must not repeat the queries of its Parse.
#[derive(Default)]
pub(super) struct PositionProgress {
    /// No more positions are queried.
    pub(super) is_done: bool,
    /// The request has begun to wait for positions. It continues to, or the wait so far would be wasted.
    is_waiting: bool,
    /// The primary's position was queried. Once is the limit: other sessions may commit faster than it answers.
    has_queried_primary: bool,
    /// The request has the turn to query positions for a move.
    pub(super) has_turn: bool,
    /// The standby was behind. If the read returned there later, it would wait for a connection twice.
    pub(super) stays_on_primary: bool,
}

/// What is needed to decide whether a standby may serve a read.
pub(crate) enum Undecided {
    Position(InfoQuery),
    /// The answers of the other members. The session is woken when they have arrived.
    Members,
}

impl From<InfoQuery> for Undecided {
    fn from(info_query: InfoQuery) -> Undecided {
        Undecided::Position(info_query)
    }
}

impl From<Undecided> for Halt {
    fn from(reason: Undecided) -> Halt {
        match reason {
            Undecided::Position(info_query) => info_query.into(),
            Undecided::Members => WaitFor::Members.into(),
        }
    }
}

impl NodeChooser {
    /// Allows the next statement to query WAL positions.
    #[inline]
    pub(crate) fn allow_position_queries(&mut self) {
        self.positions = PositionProgress::default();
    }

    /// Handles the result of a position query; `commits`: number of commits before the query.
    pub(crate) fn on_position(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        info_query: &InfoQuery,
        answer: &[u8],
        commits: u64,
    ) {
        let lsn = std::str::from_utf8(answer).ok().and_then(state::position::parse_last_record_end);
        let is_strict = self.is_strict(ctx);
        let shared = &mut *ctx.shared;
        match (info_query, lsn) {
            (InfoQuery::InsertLsn, Some(lsn)) => {
                self.positions.has_queried_primary = true;
                // The position covers all commits that were confirmed before the query, so other sessions can use it, too.
                shared.segment.commit_log.record_primary_position(commits, lsn);
                shared.position_queries.record(commits, lsn);
                core.state.writes_mut().note_primary_position(ctx.view.primary, lsn);
            }
            (InfoQuery::ReplayLsn(node, needed), Some(lsn)) => {
                if let Some(server) = core.servers.server_of(ctx.pool, *node) {
                    let log = &shared.segment.commit_log;
                    ctx.pool.note_position(ctx.wire, log, (*node, server), (lsn, *needed), shared.now);
                }
                // `lagging_standbys` suspends queries to a node for a while. Strict reads share their queries, so they need
                // that limit only if the standby really lags.
                if lsn < *needed || !is_strict {
                    shared.observed.lagging_standbys_mut().add(*node, shared.now);
                }
                self.positions.is_done = true;
            }
            // Without a usable answer, the retry decides by the known positions instead of asking again.
            _ => self.positions.is_done = true,
        }
    }

    /// Returns a node that has the commits that a load-balanced read must see.
    ///
    /// The first choice is the node of an operator's statement rule, of the sync group, or of load balancing. Unless that
    /// node is known to have the commits, the write node serves the read. Without a write node, the result is another standby
    /// that is known to have them, or `None`.
    ///
    /// # Errors
    /// The decision needs a WAL position, or the answers of the other members.
    pub(super) fn up_to_date_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        required_commit: u64,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<Option<NodeId>, Undecided> {
        // The query keeps its fingerprint, so a later conflict can mark it without the text.
        if let Some(primary) = self.node_after_conflict(ctx, core, query.fingerprint(text).key) {
            self.rule = Reason::RecoveryConflict.rule_number();
            return Ok(Some(primary));
        }
        if self.keep_on_primary(ctx, core, query) {
            return Ok(core.state.write_node(ctx));
        }
        let class = ctx.shared.class(query, text);
        let write_node = core.state.write_node(ctx);
        let mut node =
            core.requests.sync_group_node().or_else(|| self.read_node(ctx, core, class)).or(write_node);
        let demanded = if self.demanded_route.is_some() { self.demanded_node(ctx, core, node) } else { None };
        node = demanded.or(node);
        let is_monotonic = ctx.routes.monotonic_reads;
        let cached = core.state.cached_commit();
        let may_lag = ctx.routes.read_after_write == ReadAfterWrite::Off && !is_monotonic && cached == 0;
        // A transaction that has a snapshot on the node must stay there, and would not see newer commits anyway.
        if may_lag || core.has_snapshot_on(node) {
            return Ok(node.map(|node| self.avoid_blocked_replay(ctx, core, node)));
        }
        self.end_reads(ctx, &core.requests);
        // A strict read that arrives after the end of all earlier reads sees their data without a further check.
        let is_monotonic = is_monotonic && !self.is_monotonic_by_arrival(ctx, node);
        if is_monotonic
            && demanded.is_none()
            && core.requests.sync_group_node().is_none()
            && core.state.transaction_read_node(&ctx.routes).is_none()
        {
            node = node.map(|drawn| self.move_or_stay(ctx, core, drawn)).transpose()?;
        }
        node = node.map(|node| self.avoid_blocked_replay(ctx, core, node));
        let Some(standby) = node else { return Ok(None) };
        if node == write_node {
            return Ok(node);
        }
        if ctx.routes.read_after_write == ReadAfterWrite::Members {
            self.await_members(ctx)?;
        }
        // The standby needs both the data that the session has read before (`seen`) and the writes that the mode demands.
        let seen = if is_monotonic { self.reads.required_commit(ctx, &core.servers, standby) } else { 0 };
        let seen = seen.max(cached);
        let is_current = (seen == 0 || self.has_commit(ctx, core, standby, seen, Some(Move::Return))?)
            && match ctx.routes.read_after_write {
                ReadAfterWrite::Off => true,
                ReadAfterWrite::Session => self.has_commits_of_session(ctx, core, standby)?,
                // The answer of a member is missing, so its commits are unknown.
                ReadAfterWrite::Members if self.is_strict(ctx) => {
                    self.has_earlier_commits(ctx, core, standby)?
                }
                // During an upgrade, the other pgbalancer process confirms commits that this process does not know of.
                ReadAfterWrite::Global if ctx.view.has_other_program => {
                    self.has_earlier_commits(ctx, core, standby)?
                }
                ReadAfterWrite::Strict => self.has_earlier_commits(ctx, core, standby)?,
                ReadAfterWrite::Global | ReadAfterWrite::Members => {
                    let commit = self.commit_for_read(ctx, &core.state, required_commit);
                    self.has_commit(ctx, core, standby, commit, None)?
                }
            };
        Ok(if is_current {
            node
        } else {
            self.read_on(write_node).or_else(|| self.proven_standby(ctx, core, standby, required_commit))
        })
    }

    /// Returns a standby that is known to have all that a read must see, while there is no write node to fall back on.
    #[cold]
    #[inline(never)]
    fn proven_standby(
        &self,
        ctx: &Ctx<'_>,
        core: &Core,
        drawn: NodeId,
        required_commit: u64,
    ) -> Option<NodeId> {
        let notified = ctx.client.notified_commit();
        let written = match ctx.routes.read_after_write {
            ReadAfterWrite::Off => 0,
            ReadAfterWrite::Session => core.state.writes().required_commit()?.max(notified),
            ReadAfterWrite::Global if ctx.view.has_other_program => return None,
            ReadAfterWrite::Global => self.commit_for_read(ctx, &core.state, required_commit),
            ReadAfterWrite::Members | ReadAfterWrite::Strict => return None,
        };
        let is_bound =
            core.requests.sync_group_node().or(core.state.transaction_read_node(&ctx.routes)).is_some();
        let others =
            ctx.view.nodes.iter().filter(|node| !is_bound && node.shares_reads()).map(|node| node.id);
        [drawn].into_iter().chain(others).find(|node| {
            let seen = if ctx.routes.monotonic_reads {
                self.reads.required_commit(ctx, &core.servers, *node)
            } else {
                0
            };
            written.max(seen).max(core.state.cached_commit()) <= core.servers.replayed(ctx, *node).1
                && core.servers.is_node_responsive(ctx, *node)
        })
    }

    /// Returns the commit that a read must see with `read_after_write = global`.
    #[inline(always)]
    fn commit_for_read(&self, ctx: &Ctx<'_>, state: &ServerState, required_commit: u64) -> u64 {
        let written = if state.keeps_snapshot() {
            self.commit_for_snapshot(ctx, state, required_commit)
        } else {
            required_commit
        };
        written.max(ctx.client.notified_commit())
    }

    /// Returns the commit that a new snapshot must have. Later statements may read any table with it, also in a pipeline
    /// without BEGIN.
    #[cold]
    fn commit_for_snapshot(&self, ctx: &Ctx<'_>, state: &ServerState, required_commit: u64) -> u64 {
        let newest =
            ctx.shared.segment.commit_log.newest_commit(ctx.client.key().dbname()).max(required_commit);
        let is_retry = self.positions.has_queried_primary || self.positions.is_done;
        state.transaction().map_or(newest, |tx| tx.fix_snapshot_commit(newest, is_retry))
    }

    /// True if the standby is known to have the commits that the session has made, and those that have notified it.
    #[inline]
    fn has_commits_of_session(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        standby: NodeId,
    ) -> Result<bool, InfoQuery> {
        let notified = ctx.client.notified_commit();
        // A refresh in the background knows only commit numbers, so the number of the session's last commit decides.
        if let Some(own) = core.state.writes().required_commit()
            && (own.max(notified) == 0 || !self.must_wait_for_positions(ctx, core, standby))
        {
            return self.has_commit(ctx, core, standby, own.max(notified), None);
        }

        // A session that waits keeps the position that it has queried after its commit. A standby reaches that position
        // sooner than the newest one of all sessions.
        let segment = &ctx.shared.segment;
        let lacks_notified = notified > 0 && notified > core.servers.replayed(ctx, standby).1;
        let mut needed = match core.state.writes().last_commit() {
            LastCommit::None if !lacks_notified => return Ok(true),
            LastCommit::None => Some(0),
            LastCommit::UpTo(primary, lsn) if ctx.view.primary == Some(primary as NodeId) => Some(lsn),
            // A position of a former primary proves nothing about the current one.
            LastCommit::UpTo(..) | LastCommit::Unknown => None,
        };
        if lacks_notified {
            // The standby is asked only once, so one position must cover both.
            let (known, lsn) = segment.commit_log.known_position();
            needed = if notified <= known { needed.map(|own| own.max(lsn)) } else { None };
        }
        let result = self.has_position(ctx, core, standby, needed);
        self.positions.is_waiting |= result.is_err();
        result
    }

    /// True if the standby is known to have a commit.
    ///
    /// `purpose` is `None` if the commit is a write that the read must see. Otherwise the commit stands for the data that the
    /// session has read on another node, and the session wants to move to this standby (`monotonic_reads`).
    ///
    /// # Errors
    /// The read must wait for the answer to this question.
    pub(super) fn has_commit(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        standby: NodeId,
        commit: u64,
        purpose: Option<Move>,
    ) -> Result<bool, InfoQuery> {
        // An earlier read has not ended, so no position can prove that the standby has all that it sees.
        if commit == RUNNING {
            return Ok(false);
        }
        // This is the first read after a write. The next write will probably be followed by a read, too.
        if purpose.is_none()
            && ctx.pool.position_refresh.note_needed(commit)
            && !self.must_wait_for_positions(ctx, core, standby)
        {
            ctx.pool.position_refresh.follow_next_commit();
        }

        if commit > core.servers.replayed(ctx, standby).1 {
            // The last known position of the primary covers the commits up to `known`. A later commit needs a new position.
            let (known, lsn) = ctx.shared.segment.commit_log.known_position();
            match self.has_position(ctx, core, standby, (commit <= known).then_some(lsn)) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(info_query) => {
                    let waits = match purpose {
                        None => self.wait_or_refresh(ctx, core, standby, commit),
                        Some(purpose) => self.wait_or_postpone_move(ctx, core, standby, &info_query, purpose),
                    };
                    self.positions.is_waiting |= waits;
                    return if waits { Err(info_query) } else { Ok(false) };
                }
            }
        }
        if purpose.is_some()
            && let Some(reads) = self.reads.used_mut()
        {
            reads.forget_postponed_moves();
        }
        Ok(true)
    }

    /// True if a read must query missing positions itself, instead of running on the primary at once.
    fn must_wait_for_positions(&self, ctx: &Ctx<'_>, core: &Core, standby: NodeId) -> bool {
        // These modes wait for news from after the arrival of each read anyway.
        let is_strict = ctx.routes.read_after_write.sees_other_instances() || self.is_strict(ctx);
        // With session pooling, there are no shared connections on which a refresh could run.
        if self.positions.is_waiting || is_strict || !ctx.config.shares_connections() {
            return true;
        }
        // The operator or the client wants this read on a standby, so the primary is only the last resort.
        if self.has_directed_reads(ctx) {
            return true;
        }
        // A primary that is missing or does not respond would delay the read much longer than a query to the standby.
        let Some(primary) = self.primary_for_reads(ctx, core) else { return true };
        // Without refreshes, the reads would stay on the primary for good.
        !ctx.pool.can_refresh_positions(&ctx.shared.segment.commit_log, primary, standby, ctx.shared.now)
    }

    /// Handles a read whose standby may lack a write. Returns true if the read waits, and requests a refresh otherwise.
    #[inline(never)]
    fn wait_or_refresh(&mut self, ctx: &mut Ctx<'_>, core: &Core, standby: NodeId, commit: u64) -> bool {
        if self.must_wait_for_positions(ctx, core, standby) {
            return true;
        }
        ctx.pool.position_refresh.request_now(commit, ctx.shared.now);
        if ctx.routes.monotonic_reads {
            // After this read on the primary, the session needs a still later position to return to the standby.
            self.reads.postpone_move(ctx.shared.now, true);
        }
        false
    }

    /// Handles a move for which the positions are unknown. Returns true if the read waits for the answer to `info_query`.
    #[inline(never)]
    fn wait_or_postpone_move(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        standby: NodeId,
        info_query: &InfoQuery,
        purpose: Move,
    ) -> bool {
        if self.positions.has_turn {
            return true;
        }
        let now = ctx.shared.now;
        if !self.reads.is_move_overdue() && !self.must_wait_for_positions(ctx, core, standby) {
            let wants_refresh = match purpose {
                Move::Return => {
                    ctx.pool.position_refresh.follow_next_commit();
                    true
                }
                // Most reads are drawn for another node than the last one. A refresh for each would cost more than it gains.
                Move::Balance => ctx.shared.observed.move_turns_mut().take(purpose, now),
            };
            self.reads.postpone_move(now, wants_refresh);
            return false;
        }

        // A move is optional, so the read must not wait for a connection only to query a position. The turns keep a crowd of
        // sessions from querying all at once.
        let asked =
            if *info_query == InfoQuery::InsertLsn { ctx.view.primary.unwrap_or(standby) } else { standby };
        let is_available =
            core.servers.is_node_responsive(ctx, asked) && !core.servers.is_exhausted(ctx, asked);
        self.positions.has_turn = is_available && ctx.shared.observed.move_turns_mut().take(purpose, now);
        if self.positions.has_turn {
            self.reads.forget_postponed_moves();
        }
        self.positions.has_turn
    }

    /// True if the standby is known to have replayed `needed`. `None`: the position must first be queried from the primary.
    pub(super) fn has_position(
        &self,
        ctx: &Ctx<'_>,
        core: &Core,
        standby: NodeId,
        needed: Option<u64>,
    ) -> Result<bool, InfoQuery> {
        let shared = &*ctx.shared;
        let Some(needed) = needed else {
            let may_query = !self.positions.is_done
                && !self.positions.has_queried_primary
                && ctx.view.primary.is_some()
                && core.state.write_node(ctx) == ctx.view.primary;
            return if may_query { Err(InfoQuery::InsertLsn) } else { Ok(false) };
        };
        if core.servers.replayed(ctx, standby).0 >= needed {
            shared.segment.commit_log.update_commits(standby);
            return Ok(true);
        }
        // The query runs before the client's transaction begins there, so that its snapshot is not too old.
        let may_query = !self.positions.is_done
            && !has_joined(core, standby)
            && !shared.observed.lagging_standbys().has(standby, shared.now);
        if may_query { Err(InfoQuery::ReplayLsn(standby, needed)) } else { Ok(false) }
    }

    /// Returns the write node for a read, because the load balance node lacks earlier writes.
    fn read_on(&mut self, write_node: Option<NodeId>) -> Option<NodeId> {
        self.rule = Reason::NotReplayed.rule_number();
        write_node
    }

    /// Returns the position query that tells whether the standby for the next read has the last writes to these tables.
    /// Without that proof, the query cache cannot reuse the result. A read that need not wait for positions does without the
    /// proof, and requests a refresh so that a later result can be reused.
    pub(crate) fn request_proof_for_cache(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        table_slots: &[u64],
        class: StatementClass,
    ) -> Option<InfoQuery> {
        if self.positions.is_done || self.keeps_transaction_on_primary(ctx, core) {
            return None;
        }
        let primary = ctx.view.primary?;
        let standby = self.read_node(ctx, core, class).filter(|node| *node != primary)?;
        let segment = &ctx.shared.segment;
        let (replayed, commit) = core.servers.replayed(ctx, standby);
        let required = segment.commit_log.last_commit_in(table_slots).max(ctx.client.notified_commit());
        if required <= commit {
            return None;
        }
        let (known, lsn) = segment.commit_log.known_position();
        if required <= known && replayed >= lsn {
            segment.commit_log.update_commits(standby);
            return None;
        }
        if !self.must_wait_for_positions(ctx, core, standby) {
            ctx.pool.position_refresh.request_now(required, ctx.shared.now);
            return None;
        }
        self.positions.is_waiting = true;
        if known < required {
            return Some(InfoQuery::InsertLsn);
        }
        if has_joined(core, standby) { None } else { Some(InfoQuery::ReplayLsn(standby, lsn)) }
    }
}

/// True if the client's transaction is open on the standby.
fn has_joined(core: &Core, standby: NodeId) -> bool {
    core.servers.links().iter().any(|link| link.node() == standby && link.in_transaction())
}
