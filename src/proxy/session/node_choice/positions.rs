//! Keeps reads away from standbys that lack commits which the reads must see (`read_after_write`).
//!
//! The WAL position of these commits is queried from the primary when a read needs it, not at each commit. The position of
//! the standby comes from the replication check or from other sessions, or is queried.
//!
//! For example, a SELECT follows an UPDATE. The first check returns `Err(Question::InsertLsn)`, and the SELECT waits for the
//! primary's position. Its retry may return `Err(Question::ReplayLsn)` for the standby. The next retry decides: the standby
//! if it has replayed that position, or else the primary. So `Err` in this file means "query this first", not a failure.

use super::NodeChooser;
use super::monotonic_reads::RUNNING;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::{LastCommit, ServerState};
use crate::session::halt::{Halt, WaitFor};
use crate::session::worker::Move;
use base::types::NodeId;
use routing::route::adaptive::StatementClass;
use routing::route::{Question, ReadAfterWrite, Reason};
use sql::ParsedQuery;

/// Progress of the queries for WAL positions.
///
/// It belongs to a request and not to a message: a Bind must not repeat the queries of its Parse.
#[derive(Default)]
pub(super) struct PositionProgress {
    /// No more positions are queried.
    pub(super) is_done: bool,
    /// The primary's position was queried. Once is the limit: other sessions may commit faster than it answers.
    has_asked_primary: bool,
    /// The request has the turn to query positions for a move.
    pub(super) has_turn: bool,
    /// The standby was behind. If the read returned there later, it would wait for a connection twice.
    pub(super) stays_on_primary: bool,
}

/// What is needed to decide whether a standby may serve a read.
pub(crate) enum Undecided {
    Position(Question),
    /// The answers of the other members. The session is woken when they have arrived.
    Members,
}

impl From<Question> for Undecided {
    fn from(question: Question) -> Undecided {
        Undecided::Position(question)
    }
}

impl From<Undecided> for Halt {
    fn from(reason: Undecided) -> Halt {
        match reason {
            Undecided::Position(question) => question.into(),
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
        question: &Question,
        answer: &[u8],
        commits: u64,
    ) {
        // WAIT FOR LSN answers `success` or `timeout`; the other queries answer with a position.
        let has_waited = answer == b"success";
        let lsn = match question {
            Question::ReplayLsn(_, needed) if has_waited => Some(*needed),
            _ => std::str::from_utf8(answer).ok().and_then(state::position::parse_last_record_end),
        };
        let is_strict = self.is_strict(ctx);
        let shared = &mut *ctx.shared;
        match (question, lsn) {
            (Question::InsertLsn, Some(lsn)) => {
                self.positions.has_asked_primary = true;
                // The position covers all commits that were confirmed before the query, so other sessions can use it, too.
                shared.segment.commit_log.record_primary_position(commits, lsn);
                shared.position_queries.record(commits, lsn);
                core.state.writes_mut().note_primary_position(ctx.view.primary, lsn);
            }
            (Question::ReplayLsn(node, needed), Some(lsn)) => {
                if let Some(server) = core.servers.server_of(ctx.pool, *node) {
                    let log = &shared.segment.commit_log;
                    ctx.pool.note_position(ctx.wire, log, (*node, server), (lsn, *needed), shared.now);
                }
                // `lagging_standbys` suspends queries to a node for a while. Strict reads share their queries, so they need
                // that limit only if the standby really lags.
                if lsn < *needed || (!has_waited && !is_strict) {
                    shared.observed.lagging_standbys_mut().add(*node, shared.now);
                }
                self.positions.is_done = true;
            }
            (Question::ReplayLsn(node, _), None) if answer == b"timeout" => {
                shared.observed.lagging_standbys_mut().add_timed_out(*node, shared.now);
                self.positions.is_done = true;
            }
            // Without a usable answer, the retry decides by the known positions instead of asking again.
            _ => self.positions.is_done = true,
        }
    }

    /// Returns a node that has the commits that a load-balanced read must see.
    ///
    /// The first choice is the node of an operator's statement rule, of the sync group, or of load balancing. If that
    /// node lags, the write node serves the read. Without a write node, the result is a standby that is known to have
    /// the commits, or `None`.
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
        let is_retry = self.positions.has_asked_primary || self.positions.is_done;
        state.transaction().map_or(newest, |tx| tx.fix_snapshot_commit(newest, is_retry))
    }

    /// True if the standby is known to have the commits that the session has made, and those that have notified it.
    #[inline]
    fn has_commits_of_session(&self, ctx: &Ctx<'_>, core: &Core, standby: NodeId) -> Result<bool, Question> {
        let segment = &ctx.shared.segment;
        let notified = ctx.client.notified_commit();
        let lacks_notified = notified > 0 && notified > core.servers.replayed(ctx, standby).1;
        let mut needed = match core.state.writes().last_commit() {
            LastCommit::None if !lacks_notified => return Ok(true),
            LastCommit::None => Some(0),
            LastCommit::UpTo(primary, lsn) if ctx.view.primary == Some(primary as NodeId) => Some(lsn),
            // A position of a former primary proves nothing about the current one.
            LastCommit::UpTo(..) | LastCommit::Unknown => None,
        };
        if lacks_notified {
            // One position must cover both: a read with WAIT FOR LSN is not checked again.
            let (known, lsn) = segment.commit_log.known_position();
            needed = if notified <= known { needed.map(|own| own.max(lsn)) } else { None };
        }
        self.has_position(ctx, core, standby, needed)
    }

    /// True if the standby is known to have a commit. A query for a move must wait for its turn.
    pub(super) fn has_commit(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        standby: NodeId,
        commit: u64,
        purpose: Option<Move>,
    ) -> Result<bool, Question> {
        let segment = &ctx.shared.segment;
        // `RUNNING`: an earlier read has not ended, so no position can prove that the standby has all that it sees.
        if commit <= core.servers.replayed(ctx, standby).1 || commit == RUNNING {
            return Ok(commit != RUNNING);
        }
        let (known, lsn) = segment.commit_log.known_position();
        // The last known position of the primary covers the commits up to `known`. A later commit needs a new position.
        let result = self.has_position(ctx, core, standby, (commit <= known).then_some(lsn));
        let Err(question) = &result else { return result };
        let Some(purpose) = purpose else { return result };
        // A move is optional, so the read must not wait for a connection only to query a position.
        let asked =
            if *question == Question::InsertLsn { ctx.view.primary.unwrap_or(standby) } else { standby };

        let is_available =
            core.servers.is_node_responsive(ctx, asked) && !core.servers.is_exhausted(ctx, asked);
        self.positions.has_turn = self.positions.has_turn
            || (is_available && ctx.shared.observed.move_turns_mut().take(purpose, ctx.shared.now));
        if self.positions.has_turn { result } else { Ok(false) }
    }

    /// True if the standby is known to have replayed `needed`. `None`: the position must first be queried from the primary.
    pub(super) fn has_position(
        &self,
        ctx: &Ctx<'_>,
        core: &Core,
        standby: NodeId,
        needed: Option<u64>,
    ) -> Result<bool, Question> {
        let shared = &*ctx.shared;
        let Some(needed) = needed else {
            let may_ask = !self.positions.is_done
                && !self.positions.has_asked_primary
                && ctx.view.primary.is_some()
                && core.state.write_node(ctx) == ctx.view.primary;
            return if may_ask { Err(Question::InsertLsn) } else { Ok(false) };
        };
        if core.servers.replayed(ctx, standby).0 >= needed {
            shared.segment.commit_log.update_commits(standby);
            return Ok(true);
        }
        // The query runs before the client's transaction begins there, so that its snapshot is not too old.
        let may_ask = !self.positions.is_done
            && !has_joined(core, standby)
            && !shared.observed.lagging_standbys().has(standby, shared.now);
        if may_ask { Err(Question::ReplayLsn(standby, needed)) } else { Ok(false) }
    }

    /// Returns the write node for a read, because the load balance node lacks earlier writes.
    fn read_on(&mut self, write_node: Option<NodeId>) -> Option<NodeId> {
        self.rule = Reason::NotReplayed.rule_number();
        write_node
    }

    /// Returns the position query that tells whether the standby for the next read has the last writes to these tables.
    /// Without that proof, the query cache could not reuse the result.
    pub(crate) fn standby_position_question(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        table_slots: &[u64],
        class: StatementClass,
    ) -> Option<Question> {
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
        if known < required {
            return Some(Question::InsertLsn);
        }
        if replayed >= lsn {
            segment.commit_log.update_commits(standby);
            return None;
        }
        if has_joined(core, standby) { None } else { Some(Question::ReplayLsn(standby, lsn)) }
    }
}

/// True if the client's transaction is open on the standby.
fn has_joined(core: &Core, standby: NodeId) -> bool {
    core.servers.links().iter().any(|link| link.node() == standby && link.in_transaction())
}
