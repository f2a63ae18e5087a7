//! Read-your-writes: keeps a read away from a standby that has not replayed the commits it must see (`read_after_write`).
//!
//! pgbalancer numbers the commits of its clients. To prove that a standby has a commit, it needs two WAL positions: one that
//! the primary had after the commit, and a replay position of the standby that is at least as high. The commit log
//! (`state/shm/commit_log.rs`) keeps these proofs, and tells which commits a standby is known to have. If those are not
//! enough, the read runs on the primary at once, and the WAL positions are refreshed in the background
//! (`pool/background/position_refresh.rs`), so that later reads find the proof. Waiting would cost the read two round trips, and would
//! save the primary no work.
//!
//! Some reads have no such choice, and query the positions themselves; `must_wait_for_positions` lists them. For example, a
//! SELECT follows an UPDATE, and the primary has the weight 0. The first check returns `Err(InfoQuery::InsertLsn)`, and the
//! SELECT waits for the primary's position. Its retry may return `Err(InfoQuery::ReplayLsn)` for the standby. The next retry
//! decides: the standby if it has replayed that position, or else the primary. So `Err` in this file means "query this first",
//! not a failure.
//!
//! A *strict* read must see every commit from before its arrival, even one that has bypassed pgbalancer (`strict_reads.rs`). A
//! *move* is a session's change to another standby under `monotonic_reads`, which needs the same kind of proof for the data that
//! the session has already read. A *sync group* is the extended-protocol messages up to a Sync. *Members* are the pgbalancer
//! instances that share the same servers.

use super::NodeChooser;
use super::monotonic_reads::RUNNING;
use super::notified::reason_for_stale;
use super::strict_reads::read_mode;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::{LastCommit, ServerState};
use crate::session::halt::{Halt, NO_RULE_NODE, WaitFor};
use crate::session::worker_state::Move;
use base::types::NodeId;
use base::wire::sqlstate;
use routing::route::adaptive::StatementClass;
use routing::route::{InfoQuery, ReadAfterWrite, Reason};
use sql::ParsedQuery;

/// Progress of the queries for WAL positions.
///
/// It belongs to a request and not to a message: a Bind must not repeat the queries of its Parse.
#[derive(Default)]
pub(super) struct PositionProgress {
    /// The request may send no more position queries, and must decide by what is known.
    pub(super) is_done: bool,
    /// The node is chosen only for an explanation, which predicts the wait for a standby to catch up instead of waiting.
    pub(super) is_explained: bool,
    /// The request has begun to wait for positions. It keeps waiting, or the time spent so far would be wasted.
    is_waiting: bool,
    /// The request has queried the primary's position. It does so only once: other sessions may commit faster than the
    /// primary answers, so repeating the query might never end.
    has_queried_primary: bool,
    /// The request may query positions in order to change its standby (`monotonic_reads`). A worker hands out such turns at
    /// a limited rate.
    pub(super) has_turn: bool,
    /// Load balancing prefers the node that it has chosen, so the session should move there (`preferred_moves.rs`).
    pub(super) is_preferred: bool,
    /// The request has begun to wait for the positions of such a move.
    pub(super) has_move_wait: bool,
    /// That wait has used its one chance to get the primary's position from the worker.
    pub(super) has_awaited_worker: bool,
    /// A strict read has found its standby behind, and stays with the primary even if the standby catches up. Otherwise it
    /// could wait for a connection to one node, and then again for the other.
    pub(super) stays_on_primary: bool,
}

/// What a read must wait for before we can decide whether a standby may serve it.
pub(crate) enum Undecided {
    /// The result of this query for a WAL position.
    Position(InfoQuery),
    /// Reports of the other pgbalancer instances about their recent writes. The session is woken when they have arrived.
    Members,
    /// The timer, after which a read asks its standby again (`catch_up.rs`).
    CatchUp,
    /// Nothing: the read has waited in vain, and its rule excludes the primary.
    NoStandby,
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
            Undecided::CatchUp => WaitFor::CatchUp.into(),
            Undecided::NoStandby => Halt::fatal(sqlstate::CANNOT_CONNECT_NOW, NO_RULE_NODE),
        }
    }
}

impl NodeChooser {
    /// Forgets which WAL positions the last request has queried, so that the next statement may query them again.
    #[inline]
    pub(crate) fn allow_position_queries(&mut self) {
        self.positions = PositionProgress::default();
    }

    /// Records the result of the session's query for a WAL position, after which the waiting read is routed again. `commits`
    /// is the last commit number from before the query was sent.
    pub(crate) fn on_position(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        info_query: &InfoQuery,
        answer: &[u8],
        commits: u64,
    ) {
        let lsn = std::str::from_utf8(answer).ok().and_then(state::position::parse_last_record_end);
        super::catch_up::note_answer(ctx, info_query, lsn, commits);
        let is_shared = self.is_strict(ctx) || self.positions.has_move_wait;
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
                    ctx.pool.connections.note_position(
                        ctx.wire,
                        log,
                        (*node, server),
                        (lsn, *needed),
                        shared.now,
                    );
                }

                // `lagging_standbys` suspends position queries to this node for a while, so that busy sessions do not flood
                // it with them. Strict reads and preferred moves share their queries, so they need that limit only if the standby
                // really lags.
                if lsn < *needed || !is_shared {
                    shared.observed.lagging_standbys_mut().add(*node, shared.now);
                }
                self.positions.is_done = true;
            }
            // Without a usable answer, the retry decides by the known positions instead of querying again.
            _ => self.positions.is_done = true,
        }
    }

    /// Chooses the node for a load-balanced read, such that the read sees all commits that it must see. `required_commit` is
    /// the last commit of any session to the tables of the read.
    ///
    /// The first choice is `demanded` (`steered_reads.rs`), or the node of the open sync group or of load balancing. Unless
    /// that node is known to have the commits, the write node (normally the primary) serves the read. Without a write node,
    /// the result is another standby that is known to have them, or `None`.
    ///
    /// # Errors
    /// The decision needs a WAL position, or the reports of the other pgbalancer instances.
    pub(super) fn up_to_date_node(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        demanded: Option<NodeId>,
        required_commit: u64,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<Option<NodeId>, Undecided> {
        // Some reads go to the primary however current the standbys are. Computing the fingerprint here also stores it in
        // `query`, so that a later conflict with recovery can mark the read without its text.
        if let Some(primary) = self.node_after_conflict(ctx, core, query.fingerprint(text).key) {
            self.rule = Reason::RecoveryConflict.rule_number();
            return Ok(Some(primary));
        }
        if self.keep_on_primary(ctx, core, query) {
            return Ok(core.state.write_node(ctx));
        }

        // Pick the candidate node.
        let class = ctx.shared.class(query, text);
        let write_node = core.state.write_node(ctx);
        let given = demanded.or(core.requests.sync_group_node());
        let mut node =
            given.or_else(|| self.placed_read_node(ctx, core, class, Some((query, text)))).or(write_node);

        // No proof is needed if the configuration allows stale reads, unless the query cache has shown this transaction data
        // that the node may lack. And a transaction that has its snapshot on the node must stay there, and would not see
        // newer commits anyway.
        let is_monotonic = ctx.routes.monotonic_reads;
        let cached = core.state.cached_commit();
        let may_lag = ctx.routes.read_after_write == ReadAfterWrite::Off && !is_monotonic && cached == 0;
        if may_lag || core.has_snapshot_on(node) {
            node = node.map(|node| self.avoid_blocked_replay(ctx, core, node));
            return Ok(node.map(|node| self.avoid_differing_standby(ctx, core, query, node)));
        }

        // With `monotonic_reads`, a session that is free to choose stays on its last node until the candidate is known to
        // have all that the session has seen. A strict read that arrived after the end of all earlier reads needs no such
        // check.
        self.end_reads(ctx, &core.requests);
        let is_monotonic = is_monotonic && !self.try_move_by_arrival(ctx, node);
        if let Some(drawn) = node.filter(|_| self.positions.is_preferred) {
            self.drop_futile_preference(ctx, core, drawn, required_commit);
        }
        if is_monotonic
            && demanded.is_none()
            && core.requests.sync_group_node().is_none()
            && core.state.transaction_read_node(&ctx.routes).is_none()
        {
            node = node.map(|drawn| self.move_or_stay(ctx, core, drawn)).transpose()?;
        }
        node = node.map(|node| self.avoid_blocked_replay(ctx, core, node));
        node = node.map(|node| self.avoid_differing_standby(ctx, core, query, node));
        let Some(standby) = node else { return Ok(None) };
        if node == write_node {
            return Ok(node);
        }

        // The candidate is a standby. Writes through other pgbalancer instances enter the commit log only when they are
        // reported.
        let mode = read_mode(ctx);
        if mode == ReadAfterWrite::Members {
            self.await_members(ctx)?;
        }
        // The standby needs both the data that the session has read before (`seen`) and the writes that the mode demands.
        let seen = if is_monotonic { self.reads.required_commit(ctx, &core.servers, standby) } else { 0 };
        let seen = seen.max(cached);
        let is_current = (seen == 0 || self.try_prove_move(ctx, core, standby, seen, Move::Return)?)
            && match mode {
                ReadAfterWrite::Off => true,
                ReadAfterWrite::Session => self.try_prove_session_commits(ctx, core, standby)?,
                // An instance has not reported, so its commits are unknown. Only a new position of the primary covers them.
                ReadAfterWrite::Members if self.is_strict(ctx) => {
                    self.try_prove_earlier_commits(ctx, core, standby)?
                }
                ReadAfterWrite::Strict => self.try_prove_earlier_commits(ctx, core, standby)?,
                ReadAfterWrite::Global | ReadAfterWrite::Members => {
                    let commit = self.commit_for_read(ctx, &core.state, required_commit);
                    self.try_prove_commit(ctx, core, standby, commit, None)?
                }
            };
        Ok(if is_current {
            node
        } else {
            self.rule = reason_for_stale(ctx, core, standby, query).rule_number();
            write_node.or_else(|| self.proven_standby(ctx, core, standby, required_commit))
        })
    }

    /// Called when the standby `drawn` may be stale, and there is no write node to fall back on, as during a failover.
    /// Returns a standby that is already known to have all that the read must see. Sends no query, since there is no primary
    /// to compare with.
    #[cold]
    #[inline(never)]
    fn proven_standby(
        &self,
        ctx: &Ctx<'_>,
        core: &Core,
        drawn: NodeId,
        required_commit: u64,
    ) -> Option<NodeId> {
        // Find the commit that the read must see. Where that includes commits that this process does not know of, nothing
        // can be proven.
        let notified = ctx.client.notified_commit();
        let written = match read_mode(ctx) {
            ReadAfterWrite::Off => 0,
            ReadAfterWrite::Session => core.state.writes().required_commit()?.max(notified),
            ReadAfterWrite::Global => self.commit_for_read(ctx, &core.state, required_commit),
            ReadAfterWrite::Members | ReadAfterWrite::Strict => return None,
        };

        // A sync group or a transaction that has begun to read on one node cannot switch to another standby.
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

    /// Returns the commit that a read must see with `read_after_write = global`: the last write to its tables, or to any
    /// table if it takes a snapshot for later statements. A client that has received a notification must also see the commit
    /// that sent it.
    #[inline(always)]
    fn commit_for_read(&self, ctx: &Ctx<'_>, state: &ServerState, required_commit: u64) -> u64 {
        let written = if state.keeps_snapshot() {
            self.commit_for_snapshot(ctx, state, required_commit)
        } else {
            required_commit
        };
        written.max(ctx.client.notified_commit())
    }

    /// Returns the commit that a standby needs for a read that takes a REPEATABLE READ snapshot. Later statements may read
    /// any table with that snapshot, even in a pipeline without BEGIN, so it must include the newest commit of the whole
    /// database.
    #[cold]
    fn commit_for_snapshot(&self, ctx: &Ctx<'_>, state: &ServerState, required_commit: u64) -> u64 {
        let newest =
            ctx.shared.segment.commit_log.newest_commit(ctx.client.key().dbname()).max(required_commit);
        let is_retry = self.positions.has_queried_primary || self.positions.is_done;
        state.transaction().map_or(newest, |tx| tx.fix_snapshot_commit(newest, is_retry))
    }

    /// `read_after_write = session`: tries to prove that the standby has the session's own commits, and those that have sent
    /// it a notification. Results and side effects are those of `try_prove_commit`.
    #[inline]
    fn try_prove_session_commits(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        standby: NodeId,
    ) -> Result<bool, InfoQuery> {
        let notified = ctx.client.notified_commit();

        // A read that does not wait relies on refreshes in the background. A refresh records only which commit numbers a standby
        // has, so the number of the session's last commit decides.
        if let Some(own) = core.state.writes().required_commit()
            && (own.max(notified) == 0 || !self.must_wait_for_positions(ctx, core, standby))
        {
            return self.try_prove_commit(ctx, core, standby, own.max(notified), None);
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
            // The standby is queried only once, so one position must cover both the session's commit and the notifications.
            let (known, lsn) = segment.commit_log.known_position();
            needed = if notified <= known { needed.map(|own| own.max(lsn)) } else { None };
        }
        let result = self.try_prove_position(ctx, core, standby, needed);
        self.positions.is_waiting |= result.is_err();
        result
    }

    /// Like `try_prove_commit`, for a commit that stands for the data that the session has read on another node.
    ///
    /// # Errors
    /// The read must wait for the result of this query.
    #[inline]
    pub(super) fn try_prove_move(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        standby: NodeId,
        commit: u64,
        purpose: Move,
    ) -> Result<bool, InfoQuery> {
        let is_proven = self.try_prove_commit(ctx, core, standby, commit, Some(purpose))?;
        if self.positions.is_preferred {
            self.end_move_wait(ctx, is_proven);
        }
        Ok(is_proven)
    }

    /// Tries to prove that the standby has replayed a commit. Returns true if it has, and false if the read must use another
    /// node.
    ///
    /// If the known WAL positions are not enough, this function also arranges for new ones. Either the read waits for a
    /// query (`Err`), or it goes elsewhere and a refresh is requested in the background, so that later reads can use the
    /// standby.
    ///
    /// `purpose` is `None` if the commit is a write that the read must see. Otherwise the commit stands for the data that
    /// the session has read on another node, and the session wants to move to this standby (`monotonic_reads`). A move that
    /// cannot be proven yet is recorded as postponed.
    ///
    /// # Errors
    /// The read must wait for the result of this query.
    fn try_prove_commit(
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

        // If this is the first read that depends on this write, the next write will probably be followed by a read, too. Let the
        // next commit start a refresh at once. Otherwise, with little traffic, every such read would run on the primary.
        if purpose.is_none()
            && ctx.pool.position_refresh.note_needed(commit)
            && !self.must_wait_for_positions(ctx, core, standby)
        {
            ctx.pool.position_refresh.follow_next_commit();
        }

        if commit > core.servers.replayed(ctx, standby).1 {
            // The last known position of the primary covers the commits up to `known`. A later commit needs a new position.
            let (known, lsn) = ctx.shared.segment.commit_log.known_position();
            match self.try_prove_position(ctx, core, standby, (commit <= known).then_some(lsn)) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(info_query) => {
                    let waits = match purpose {
                        None => self.wait_or_refresh(ctx, core, standby, commit),
                        Some(purpose) => {
                            self.wait_or_postpone_move(ctx, core, (standby, commit), &info_query, purpose)
                        }
                    };
                    self.positions.is_waiting |= waits;
                    return if waits { Err(info_query) } else { Ok(false) };
                }
            }
        }

        // The move is possible, so the session is no longer overdue for one.
        if purpose.is_some()
            && let Some(reads) = self.reads.used_mut()
        {
            reads.forget_postponed_moves();
        }
        Ok(true)
    }

    /// True if a read must query missing positions itself, instead of running on the primary at once.
    fn must_wait_for_positions(&self, ctx: &Ctx<'_>, core: &Core, standby: NodeId) -> bool {
        // In these modes, each read waits anyway for a position or for reports that are newer than its arrival.
        let is_strict = read_mode(ctx).sees_other_instances();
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
        !ctx.pool.position_refresh.is_possible(
            &ctx.pool.connections,
            &ctx.shared.segment.commit_log,
            primary,
            standby,
            ctx.shared.now,
        )
    }

    /// Called when the standby may lack a write that the read must see. Returns true if the read has to wait for a position
    /// query. Otherwise requests a refresh in the background and returns false, and the read runs on the primary.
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

    /// Called when a session wants to move to `standby`, but the WAL positions that would allow it are unknown. Returns true
    /// if the read waits for the result of `info_query`, and false if it does without the move.
    #[inline(never)]
    fn wait_or_postpone_move(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        (standby, commit): (NodeId, u64),
        info_query: &InfoQuery,
        purpose: Move,
    ) -> bool {
        if self.positions.has_turn {
            return true;
        }
        let queried =
            if *info_query == InfoQuery::InsertLsn { ctx.view.primary.unwrap_or(standby) } else { standby };
        if self.positions.is_preferred
            && let Some(waits) = self.wait_for_preferred_move(ctx, core, (standby, commit), queried)
        {
            return waits;
        }

        // Normally a move is not worth a wait. It is postponed, and a refresh in the background may let a later read move
        // for free.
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
        let is_available =
            core.servers.is_node_responsive(ctx, queried) && !core.servers.is_exhausted(ctx, queried);
        self.positions.has_turn = is_available && ctx.shared.observed.move_turns_mut().take(purpose, now);
        if self.positions.has_turn {
            self.reads.forget_postponed_moves();
        }
        self.positions.has_turn
    }

    /// Tries to prove that the standby has replayed the WAL position `needed`. `None` means that this position is not known
    /// yet, and must come from the primary. On success, also updates the commits that the commit log knows the standby to
    /// have. Returns false if there is no proof, and the request may not send the query that could provide one.
    ///
    /// # Errors
    /// This query could provide the proof. The caller decides whether the read waits for it.
    pub(super) fn try_prove_position(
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

        // Once the client's transaction is open on the standby, the query would run inside it, and could fix its snapshot
        // before the standby has caught up. A standby that was queried a moment ago is left alone, too.
        let may_query = !self.positions.is_done
            && !has_transaction_on(core, standby)
            && !shared.observed.lagging_standbys().has(standby, shared.now);
        if may_query { Err(InfoQuery::ReplayLsn(standby, needed)) } else { Ok(false) }
    }

    /// Called before a read whose result should go into the query cache. A result from a standby can be reused only if that
    /// standby is known to have the last writes to the tables of the read, which `table_slots` stands for.
    ///
    /// If that proof is missing and the read must wait for positions, returns the query to run first. Otherwise returns
    /// `None`. The read then does without the proof, but a refresh is requested in the background, so that a later result
    /// can be reused.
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
        if has_transaction_on(core, standby) { None } else { Some(InfoQuery::ReplayLsn(standby, lsn)) }
    }
}

/// True if the client's transaction is open on the standby.
fn has_transaction_on(core: &Core, standby: NodeId) -> bool {
    core.servers.links().iter().any(|link| link.node() == standby && link.in_transaction())
}
