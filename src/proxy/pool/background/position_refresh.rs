//! Refreshes the WAL positions of the primary and the standbys in the background, while reads want them.
//!
//! A read that finds no proof that its standby is up to date runs on the primary at once, and requests a refresh for the sake of
//! later reads (`session/node_choice/positions.rs`). A refresh asks the primary for its position, and then each standby that is not
//! known to have reached it. The answers go to the *commit log*, where all workers find them. That is pgbalancer's own record in
//! shared memory, not PostgreSQL's: it numbers the commits of clients in order, and knows up to which *commit number* each standby
//! has replayed them.
//!
//! For example, a client updates `orders` and then reads that table five times. The first read runs on the primary, and starts a
//! refresh. Two round trips later the commit log shows that the standby has the update, and reads of `orders` may use it again.
//!
//! Reads that move to a preferred standby (`session/node_choice/preferred_moves.rs`) need only the primary's position, and get it
//! from `query_for_moves` without any delay.
//!
//! # Connections
//!
//! The queries borrow idle connections that the worker's sessions share in transaction pooling, one for each node at a time. So
//! they need no login of their own, and no `sr_check_user`. They never open a connection, and take the last idle one of a
//! full pool only for reads that wait. If a node has no connection to spare, or returns an error, its refreshes pause, and reads query the positions
//! themselves for that time. Otherwise a busy primary would have to serve all reads precisely because it is busy.
//!
//! # Why the queries are function calls
//!
//! A FunctionCall message names a built-in function by its OID, so the server neither parses nor plans anything. A prepared
//! statement would be nearly as cheap, but clients share the connection. One of them could replace the statement, and forge a
//! position that makes all other clients read old data.

use std::time::{Duration, Instant};

use super::{Borrowed, borrow_connection, find_connection_to_borrow};
use crate::pool::connections::Connections;
use crate::pool::limits::Limits;
use crate::pool::{Holder, InternalQuery, ServerConn};
use base::net::Transport;
use base::types::{NodeId, PoolSlot};
use base::wire::backend;
use routing::catalog::info_query::{InfoQuery, info_query_sql};
use state::position::{parse_last_record_end, parse_lsn};
use state::shm::{CommitLog, Segment};
use state::view::ClusterView;

/// OID of `pg_current_wal_insert_lsn()`.
const INSERT_LSN_FUNCTION: i32 = 2852;
/// OID of `pg_last_wal_replay_lsn()`.
const REPLAY_LSN_FUNCTION: i32 = 3821;

/// Minimum time between two refreshes of a worker.
const MIN_INTERVAL: Duration = Duration::from_millis(5);
/// Delay of a refresh after a commit, in which the standbys can replay it.
const COMMIT_DELAY: Duration = Duration::from_millis(2);
/// Delay of a refresh for a session that wants to move its reads to another node. One refresh then covers a whole series of reads.
const MOVE_DELAY: Duration = Duration::from_millis(20);
/// Time for which a query waits for an idle connection.
const CONNECTION_WAIT: Duration = Duration::from_millis(50);
/// Time for which the refreshes of a node pause after one has failed.
const PAUSE: Duration = Duration::from_secs(1);

/// The refreshes that the sessions of a worker have requested.
#[derive(Default)]
pub(crate) struct PositionRefresh {
    request: Option<RefreshRequest>,
    /// Earliest time for the next refresh.
    not_before: Option<Instant>,
    /// Standbys that must still be asked, and since when.
    standbys: Vec<(NodeId, Instant)>,
    /// Nodes whose refreshes pause, and until when.
    paused: Vec<(NodeId, Instant)>,
    /// The highest commit number that a read has needed.
    newest_needed: u64,
    /// True if the next commit requests a refresh.
    follows_next_commit: bool,
}

/// All requests since the last refresh, merged into one.
#[derive(Clone, Copy)]
struct RefreshRequest {
    /// The position of the primary must cover this commit.
    commit: u64,
    due: Instant,
    reason: RefreshReason,
}

/// Why a refresh was requested, in ascending order of urgency.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RefreshReason {
    /// A session wants to change its node under `monotonic_reads`.
    Move,
    /// A read of a new commit is expected.
    Commit,
    /// A read has found no standby with a commit.
    Read,
}

/// The query that a connection runs.
pub(in crate::pool) struct PositionQuery {
    /// `None` on a standby.
    primary: Option<PrimaryState>,
    usage: QueryUse,
    /// Empty until the value has arrived, and after an error.
    answer: String,
}

/// What the commit log showed before the query was sent to the primary. The answer covers all commits up to `commit`, unless
/// `primary_changes` shows that the primary has changed since.
#[derive(Clone, Copy)]
struct PrimaryState {
    commit: u64,
    primary_changes: u64,
}

/// What a query is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueryUse {
    /// A refresh. The answer of the primary leads to queries of the standbys.
    Refresh,
    /// A read will probably need the answer in order to move to another standby.
    Prefetch,
    /// Reads wait for the answer. The query may take the last idle connection, as one of them would.
    Move,
}

/// Result of an attempt to send a query.
#[derive(PartialEq, Eq)]
pub(crate) enum QueryStart {
    Sent,
    /// The node has not answered the previous query yet.
    AlreadyRunning,
    NoConnection,
}

impl PositionRefresh {
    /// Requests a refresh as soon as possible, because a read has found no standby with this commit.
    pub(crate) fn request_now(&mut self, commit: u64, now: Instant) {
        self.add(RefreshRequest { commit, due: now, reason: RefreshReason::Read });
    }

    /// Requests a refresh that covers all data read so far, so that a session can move to another node without seeing older data
    /// there (`monotonic_reads`).
    pub(crate) fn request_for_move(&mut self, log: &CommitLog, now: Instant) {
        self.add(RefreshRequest {
            commit: log.commits() + 1,
            due: now + MOVE_DELAY,
            reason: RefreshReason::Move,
        });
    }

    /// Merges a request into the pending one, so that a single refresh serves both, and keeps `MIN_INTERVAL` between refreshes.
    fn add(&mut self, mut request: RefreshRequest) {
        request.due = self.not_before.map_or(request.due, |earliest| earliest.max(request.due));
        if let Some(earlier) = self.request {
            request.commit = request.commit.max(earlier.commit);
            request.due = request.due.min(earlier.due);
            request.reason = request.reason.max(earlier.reason);
        }
        self.request = Some(request);
    }

    /// Records that a read needs this commit. Returns true if it is newer than all commits that reads have needed before, in which
    /// case the caller may use `follow_next_commit`.
    #[inline]
    pub(crate) fn note_needed(&mut self, commit: u64) -> bool {
        let is_first = commit > self.newest_needed;
        if is_first {
            self.newest_needed = commit;
        }
        is_first
    }

    /// Lets the next commit request a refresh, because a read has depended on an earlier one.
    ///
    /// On a quiet site, writes and reads alternate with long pauses. If only reads requested refreshes, each of them would be
    /// the first after a write, and would run on the primary. Writes that nobody reads still cause no queries.
    pub(crate) fn follow_next_commit(&mut self) {
        self.follows_next_commit = true;
    }

    /// Called when a session of this worker has committed a write. Requests a refresh if `follow_next_commit` has asked for one.
    pub(crate) fn on_commit(&mut self, log: &CommitLog, now: Instant) {
        if std::mem::take(&mut self.follows_next_commit) {
            let commit = log.commits() + 1;
            self.add(RefreshRequest { commit, due: now + COMMIT_DELAY, reason: RefreshReason::Commit });
        }
    }

    /// True if a query must still be sent, now or later.
    #[inline]
    pub(in crate::pool) fn is_pending(&self) -> bool {
        self.request.is_some() || !self.standbys.is_empty()
    }

    /// True if [`PositionRefresh::send_due`] has work to do.
    #[inline]
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.request.as_ref().is_some_and(|request| request.due <= now) || !self.standbys.is_empty()
    }

    /// Tells reads, through `is_possible`, not to rely on refreshes of this node for a while.
    fn pause(&mut self, node: NodeId, now: Instant) {
        self.paused.retain(|(other, _)| *other != node);
        self.paused.push((node, now + PAUSE));
    }
}

impl PositionRefresh {
    /// True if a refresh can be expected to find out whether this standby is up to date.
    ///
    /// That needs a connection to the standby, which only a read can open. And if the address of the standby leads to several
    /// servers, only the connection that a read gets can tell how far its server is (`connections/servers.rs`).
    pub(crate) fn is_possible(
        &self,
        table: &Connections,
        log: &CommitLog,
        primary: NodeId,
        standby: NodeId,
        now: Instant,
    ) -> bool {
        !self.is_paused(primary, now)
            && !self.is_paused(standby, now)
            && table.reaches_one_server(log, standby)
    }

    fn is_paused(&self, node: NodeId, now: Instant) -> bool {
        self.paused.iter().any(|(paused, until)| *paused == node && now < *until)
    }

    /// Asks only the primary for its position, at once.
    pub(crate) fn query_for_moves(
        &self,
        (table, limits): (&mut Connections, &Limits),
        wire: &mut dyn Transport,
        log: &CommitLog,
        primary: NodeId,
        usage: QueryUse,
        now: Instant,
    ) -> QueryStart {
        if self.is_paused(primary, now) {
            return QueryStart::NoConnection;
        }
        start_query(table, limits, wire, primary, Some(log), usage, now)
    }

    /// Sends the queries that are due. Sessions must have taken the connections that they wait for before this call, or a query could
    /// take one from them.
    pub(crate) fn send_due(
        &mut self,
        table: &mut Connections,
        limits: &Limits,
        wire: &mut dyn Transport,
        log: &CommitLog,
        cluster: &ClusterView,
        now: Instant,
    ) {
        if let Some(request) = self.request.take_if(|request| request.due <= now)
            && let Some(primary) = cluster.primary
        {
            self.not_before = Some(now + MIN_INTERVAL);
            // The primary need not be queried if another worker has done so meanwhile, or if only the standby was behind.
            if request.commit <= log.known_position().0 {
                self.schedule_standby_queries(table, log, cluster, now);
            } else {
                let start = start_query(table, limits, wire, primary, Some(log), QueryUse::Refresh, now);
                self.keep_unless_sent(request, start, primary, now);
            }
        }
        for (node, since) in std::mem::take(&mut self.standbys) {
            if table.replayed(log, node).0 >= log.known_position().1 {
                log.update_commits(node);
            } else if start_query(table, limits, wire, node, None, QueryUse::Refresh, now)
                == QueryStart::NoConnection
            {
                if now < since + CONNECTION_WAIT {
                    self.standbys.push((node, since));
                } else {
                    self.pause(node, now);
                }
            }
        }
    }

    /// Decides what becomes of a request if its query could not be sent to the primary.
    fn keep_unless_sent(
        &mut self,
        request: RefreshRequest,
        start: QueryStart,
        primary: NodeId,
        now: Instant,
    ) {
        match start {
            QueryStart::Sent => {}
            // The running query may be older than the commit, so another one must follow.
            QueryStart::AlreadyRunning => self.add(request),
            // The session will request the refresh again, and if that keeps failing, it can still wait for the positions when it
            // changes its node.
            QueryStart::NoConnection if request.reason == RefreshReason::Move => {}
            // The session that has made the request may be using the only connection, and will release it soon.
            QueryStart::NoConnection if now < request.due + CONNECTION_WAIT => self.request = Some(request),
            // Reads are waiting for this refresh. During the pause they query the positions themselves.
            QueryStart::NoConnection if request.reason == RefreshReason::Read => self.pause(primary, now),
            QueryStart::NoConnection => {}
        }
    }

    /// Lets the next `send_due` query each standby that takes reads and has only one server behind its address.
    fn schedule_standby_queries(
        &mut self,
        table: &Connections,
        log: &CommitLog,
        cluster: &ClusterView,
        now: Instant,
    ) {
        for node in cluster.nodes.iter().filter(|node| !node.is_primary && node.shares_reads()) {
            let is_scheduled = self.standbys.iter().any(|(other, _)| *other == node.id);
            if !is_scheduled && table.reaches_one_server(log, node.id) {
                self.standbys.push((node.id, now));
            }
        }
    }

    /// Handles a part of the response to a position query. After the last part, records the position in the commit log.
    pub(in crate::pool) fn on_data(
        &mut self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        (segment, cluster): (&Segment, &ClusterView),
        slot: PoolSlot,
        bytes: &[u8],
        now: Instant,
    ) -> Borrowed {
        let connection = table.held(slot);
        let mut query = connection.results.position_query.take().expect("the connection runs a query");
        let is_valid = connection.read_borrowed(bytes, |kind, body| query.on_message(kind, body)).is_some();
        if is_valid && connection.outstanding.is_empty() && query.needs_wal_sizes() {
            query.answer.clear();
            let mut out = Vec::new();
            let sql = info_query_sql(&InfoQuery::InsertLsn);
            connection.put_query(&mut out, sql.as_bytes(), InternalQuery::CatalogQuery);
            wire.send(connection.conn, &out);
        }
        if is_valid && !connection.outstanding.is_empty() {
            connection.results.position_query = Some(query);
            return Borrowed::Running;
        }

        let node = connection.node;
        let server = connection.login.server_start;
        let log = &segment.commit_log;
        let position = if is_valid { parse_last_record_end(&query.answer) } else { None };
        match (position, query.primary) {
            (None, _) => self.pause(node, now),
            (Some(lsn), None) => log.note_replayed_on(node, server, lsn),
            (Some(lsn), Some(before)) => {
                // After a failover, the answer is a position in the WAL of the former primary, and proves nothing.
                if segment.nodes.primary() == Some(node) && log.primary_changes() == before.primary_changes {
                    log.record_primary_position(before.commit, lsn);
                    if query.usage == QueryUse::Refresh {
                        self.schedule_standby_queries(table, log, cluster, now);
                    }
                }
            }
        }
        if is_valid { Borrowed::Done } else { Borrowed::Broken }
    }
}

/// Sends a query on an idle connection. `primary_log` is given if the node is the primary, whose answer is recorded together with a
/// new commit number.
fn start_query(
    table: &mut Connections,
    limits: &Limits,
    wire: &mut dyn Transport,
    node: NodeId,
    primary_log: Option<&CommitLog>,
    usage: QueryUse,
    now: Instant,
) -> QueryStart {
    if table.slots().any(|(_, it)| it.node == node && it.holder == Some(Holder::PositionQuery)) {
        return QueryStart::AlreadyRunning;
    }
    // A client that arrives during the query must find another connection, or be allowed to open one.
    let is_spare = |it: &ServerConn| {
        usage == QueryUse::Move
            || table.idle_count(node, &it.key) > 1
            || limits.has_room(table, node, &it.key)
    };
    let Some(slot) = find_connection_to_borrow(table, node, is_spare) else {
        return QueryStart::NoConnection;
    };

    // The number is taken before the query is sent, so the answer covers all commits up to it.
    let primary = primary_log
        .map(|log| PrimaryState { primary_changes: log.primary_changes(), commit: log.next_commit_number() });
    let function = if primary.is_some() { INSERT_LSN_FUNCTION } else { REPLAY_LSN_FUNCTION };
    let connection = borrow_connection(table, slot, Holder::PositionQuery, now);
    let mut out = Vec::new();
    connection.put_function_call(&mut out, function);
    wire.send(connection.conn, &out);
    connection.results.position_query =
        Some(Box::new(PositionQuery { primary, usage, answer: String::new() }));
    QueryStart::Sent
}

impl PositionQuery {
    /// Keeps the value if the message has one. Returns `None` if the message is too short.
    fn on_message(&mut self, kind: u8, body: &[u8]) -> Option<()> {
        // A FunctionCallResponse has the length of the value before it, and a DataRow also the number of columns.
        let value = match kind {
            backend::FUNCTION_CALL_RESPONSE => body.get(4..)?,
            backend::DATA_ROW => body.get(6..)?,
            _ => return Some(()),
        };
        self.answer = String::from_utf8_lossy(value).into();
        Some(())
    }

    /// True if the primary's insert position may lie directly behind the header of a WAL page. No standby reports such a position
    /// until another record is written, so all would seem to lag. The caller then asks again with an SQL query, which also returns
    /// the sizes that [`parse_last_record_end`] needs to correct that.
    fn needs_wal_sizes(&self) -> bool {
        const SMALLEST_PAGE: u64 = 1024;
        const HEADER_SIZES: [u64; 2] = [24, 40];
        self.primary.is_some()
            && parse_lsn(&self.answer).is_some_and(|lsn| HEADER_SIZES.contains(&(lsn % SMALLEST_PAGE)))
    }
}
