//! `monotonic_reads`: a session never reads older data than it has read before.
//!
//! Standbys lag by different amounts, so a row that one read has returned could be missing in the next read on another
//! standby. The primary and the node of the last read are always safe. Before the session may *move* to another standby,
//! that standby must have replayed a WAL position that the primary had after the last read. The first commit number after
//! the read stands for this position, so the commit log (`state/shm/commit_log.rs`) can answer that, even for writes that
//! bypass pgbalancer.
//!
//! pgbalancer numbers the commits of its clients, and the commit log relates these *commit numbers* to WAL positions. The node
//! that load balancing picks for a read is called the *drawn* node. A node's *replay epoch* is a number that changes whenever the
//! node may have lost data that it has shown, for example in a restart.
//!
//! A session that pauses between its reads finds such a position in the commit log, because its last read has requested a
//! refresh of the positions in the background. That cannot help a busy session, which has read again before the results
//! arrive. So a busy session stays on its *home* node, which costs nothing. Only when it has wanted to move for a long time
//! does it wait once for the positions. That is good enough among equal nodes. If a read has a reason to prefer one node, its
//! session moves at once; `preferred_moves.rs` explains how that stays cheap, and has the proof of the guarantee.

use std::cell::LazyCell;
use std::time::{Duration, Instant};

use super::NodeChooser;
use super::preferred_moves::PreferredMoves;
use super::strict_reads::read_mode;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::servers::Servers;
use crate::session::worker_state::Move;
use base::types::NodeId;
use routing::route::{self, InfoQuery, ReadAfterWrite};
use sql::{Kind, ParseOutcome, ParsedQuery, Statement};

/// Takes the place of the commit number while a read is still running. No standby can reach it, so the session cannot move.
pub(super) const RUNNING: u64 = u64::MAX;

/// A session waits for positions when its reads have run for this long on another node than they should.
const MOVE_OVERDUE_AFTER: Duration = Duration::from_secs(1);
/// A read that has postponed a move counts for at least this time towards `MOVE_OVERDUE_AFTER`, so 125 short reads are enough.
/// The two round trips of the wait then add less than 2 % to the round trips of those reads.
const MIN_READ_TIME: Duration = Duration::from_millis(8);

/// What a session has read.
#[derive(Debug, Default)]
pub(crate) struct ReadHistory {
    /// A node with this commit has all that the session has seen.
    commit: u64,
    /// A node that has all that the session has seen, as long as the node keeps this replay epoch.
    last_node: Option<(NodeId, u64)>,
    /// Node that the session keeps for balanced reads until it can move.
    home: Option<NodeId>,
    /// True if the current request should leave the home node even at the cost of a wait.
    is_leaving_home: bool,
    /// Set if the current request could not use the node that was drawn for it.
    postponed_move: Option<PostponedMove>,
    /// Running time of all requests that have postponed a move since the session was last able to move.
    postponed_time: Duration,
    pub(super) preferred: PreferredMoves,
}

/// A move that a request has not made, because the positions for it were unknown.
#[derive(Debug)]
struct PostponedMove {
    since: Instant,
    /// True if the end of the request must request a refresh of the positions.
    wants_refresh: bool,
}

share_default!(ReadHistory);

impl ReadHistory {
    /// Returns the commit that a standby must have for the session's next read. That is 0 for the server of the last read,
    /// unless it may have lost data since, for example in a restart.
    pub(super) fn required_commit(&self, ctx: &Ctx<'_>, servers: &Servers, standby: NodeId) -> u64 {
        let is_last = |(node, epoch)| node == standby && Some(epoch) == servers.replay_epoch(ctx, standby);
        if self.last_node.is_some_and(is_last) { 0 } else { self.commit }
    }

    /// True if the standby is known to have all that the session has seen.
    fn allows(&self, ctx: &Ctx<'_>, servers: &Servers, standby: NodeId) -> bool {
        let required = self.required_commit(ctx, servers, standby);
        required == 0 || required <= servers.replayed(ctx, standby).1
    }

    /// Returns the commit number that stands for all that the session has seen; 0 before its first read.
    pub(super) fn commit(&self) -> u64 {
        self.commit
    }

    pub(super) fn last_node(&self) -> Option<NodeId> {
        self.last_node.map(|(node, _)| node)
    }

    pub(super) fn home(&self) -> Option<NodeId> {
        self.home
    }

    /// Gives up the home node, for example because it is slow or has no free connection. The next read takes the node that is
    /// drawn for it, and may wait for WAL positions to do so.
    pub(super) fn leave_home(&mut self) {
        self.home = None;
        self.is_leaving_home = true;
    }

    /// True if a move is worth a wait for positions.
    pub(super) fn is_move_overdue(&self) -> bool {
        self.is_leaving_home || self.postponed_time >= MOVE_OVERDUE_AFTER
    }

    /// Records that the current request does without a move instead of waiting for positions. `on_request_finished` then counts
    /// its duration, and requests a refresh of the positions if `wants_refresh` is set.
    pub(super) fn postpone_move(&mut self, now: Instant, wants_refresh: bool) {
        self.postponed_move.get_or_insert(PostponedMove { since: now, wants_refresh }).wants_refresh |=
            wants_refresh;
    }

    /// Restarts the time after which a move is overdue. Called when the session could move, or has had its chance to wait for
    /// that.
    pub(super) fn forget_postponed_moves(&mut self) {
        self.postponed_time = Duration::ZERO;
    }
}

impl NodeChooser {
    /// Called when a statement is sent to `node`, or with `None` when the query cache answers it. If the statement can show
    /// data, later reads must not see anything older.
    #[inline(always)]
    pub(crate) fn begin_read(
        &mut self,
        ctx: &Ctx<'_>,
        servers: &Servers,
        node: Option<NodeId>,
        query: &ParsedQuery,
        text: &[u8],
    ) {
        if ctx.routes.monotonic_reads && shows_data(query, text) {
            let reads = &mut *self.reads;

            // An open snapshot or a portal can force a statement onto a standby that lacks what the session has seen. Such a
            // standby must not become `last_node`, which later reads use without a check.
            let last_node = node.and_then(|node| Some((node, servers.replay_epoch(ctx, node)?)));
            reads.last_node = last_node.filter(|(node, _)| reads.allows(ctx, servers, *node));
            reads.commit = RUNNING;
        }
    }

    /// Called at the end of each request. If the request has postponed a move, adds its duration to the time after which a
    /// move is overdue, and requests the positions that would let the next read move.
    #[inline]
    pub(crate) fn on_request_finished(&mut self, ctx: &mut Ctx<'_>, requests: &Requests) {
        self.end_reads(ctx, requests);
        let Some(reads) = self.reads.used_mut() else { return };
        reads.is_leaving_home = false;
        if reads.preferred.is_active() {
            reads.preferred.on_request_finished(ctx, (reads.commit != RUNNING).then_some(reads.commit));
        }
        if let Some(postponed) = reads.postponed_move.take() {
            let now = ctx.shared.now;
            reads.postponed_time += now.saturating_duration_since(postponed.since).max(MIN_READ_TIME);
            // Only a position from after the end of this read can let the next one move, so an earlier refresh is of no use.
            if postponed.wants_refresh {
                ctx.pool.position_refresh.request_for_move(&ctx.shared.segment.commit_log, now);
            }
        }
    }

    /// Once all requests are answered, replaces `RUNNING` by the next commit number, which covers all that the reads can
    /// have seen. Calling this late is safe: the number is then higher, and only makes a move harder.
    #[inline]
    pub(super) fn end_reads(&mut self, ctx: &Ctx<'_>, requests: &Requests) {
        if let Some(reads) = self.reads.used_mut()
            && reads.commit == RUNNING
            && requests.is_all_answered()
        {
            reads.commit = ctx.shared.segment.commit_log.commits() + 1;
        }
    }

    /// With `read_after_write = strict`, a read sees everything that was committed before it arrived. If all earlier reads
    /// had ended by then, it is monotonic on any node. In that case, makes `drawn` the session's home node and returns true.
    #[inline]
    pub(super) fn try_move_by_arrival(&mut self, ctx: &Ctx<'_>, drawn: Option<NodeId>) -> bool {
        let is_later =
            read_mode(ctx) == ReadAfterWrite::Strict && self.arrival_commit(ctx) >= self.reads.commit;
        if is_later {
            self.reads.home = drawn;
        }
        is_later
    }

    /// Load balancing has picked `drawn` for a read. Returns that node if the session can move there, and otherwise its home
    /// node.
    ///
    /// # Errors
    /// The move is worth a wait, and this query for a WAL position must run first.
    pub(super) fn move_or_stay(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        drawn: NodeId,
    ) -> Result<NodeId, InfoQuery> {
        if self.reads.used().is_some_and(|reads| reads.home == Some(drawn)) {
            return Ok(drawn);
        }

        // Staying is an option only while the home node is still eligible. If it is not, the session takes `drawn`, and the
        // caller checks whether that node is recent enough.
        let preference = self.redirect_preference.as_deref().copied();
        let home = self.reads.home.filter(|home| {
            *home != drawn
                && ctx.routes.statement_level
                && core.servers.is_node_responsive(ctx, *home)
                && route::may_keep_balance_node(&ctx.view, &ctx.routes, preference, *home)
                && route::node_for_read(&ctx.view, &ctx.routes, *home).0 == *home
        });
        if let Some(home) = home {
            // The primary is always recent enough, but a session that has read there can return only to a standby that has
            // caught up. With lagging standbys, all busy sessions would end on the primary. So a move to the primary
            // requires that the home node is keeping up.
            let is_to_primary = ctx.view.primary == Some(drawn);
            let standby = if is_to_primary { home } else { drawn };
            let may_move = (is_to_primary && self.may_leave_for_primary(ctx, core, home))
                || self.try_prove_move(ctx, core, standby, self.reads.commit, Move::Balance)?;
            if !may_move {
                self.session_node = Some(home);
                self.statement_node = Some(home);
                return Ok(home);
            }
            if self.positions.is_preferred {
                self.reads.preferred.note_move();
            }
        }
        self.reads.home = Some(drawn);
        Ok(drawn)
    }
}

/// True if the result may have data from tables, so that later reads must not see anything older. The row count of a write does
/// not count. A text that could not be parsed does.
fn shows_data(query: &ParsedQuery, text: &[u8]) -> bool {
    let has_returning = LazyCell::new(|| {
        let mut words =
            memchr::memchr2_iter(b'g', b'G', text).filter_map(|end| text.get(end.checked_sub(8)?..=end));
        words.any(|word| word.eq_ignore_ascii_case(b"returning"))
    });
    let may_show = |statement: &Statement| match &statement.kind {
        Kind::Select => !statement.relations.is_empty() || !statement.functions.is_empty(),
        Kind::Insert | Kind::Update | Kind::Delete | Kind::Merge => *has_returning,
        Kind::Begin(_) | Kind::Savepoint(_) | Kind::Release(_) | Kind::RollbackTo(_) => false,
        Kind::Set { .. }
        | Kind::SetTransaction { .. }
        | Kind::Reset { .. }
        | Kind::ResetAll
        | Kind::Show(_) => false,
        Kind::Prepare { .. }
        | Kind::Deallocate(_)
        | Kind::CloseCursor(_)
        | Kind::Discard
        | Kind::DiscardAll => false,
        kind => !kind.ends_transaction(),
    };
    query.parse != ParseOutcome::Ok || query.statements.iter().any(may_show)
}
