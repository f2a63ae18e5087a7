//! The query cache in a session: serves cached results, records new ones, and invalidates those that its
//! writes affect.
//!
//! It is not used within a started sync group, nor while requests are outstanding. A transaction uses it only at
//! READ COMMITTED, and until its first statement that may do more than read. The settings
//! that results depend on besides the statement (role, search_path, DateStyle …) are queried from the server
//! once, and again after a statement that may have changed them.

mod hit;
mod memcached_fetch;

use std::borrow::Cow;
use std::rc::Rc;

use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::{ServerState, UnannouncedWrites, UnresolvedCode, may_leave_database};
use crate::session::halt::Halt;
use crate::session::on_demand::OnDemand;
use crate::session::worker_state::WorkerTask;
use admin::AdminError;
use base::log;
use base::types::NodeId;
use base::wire::backend::{self, TxStatus};
use base::wire::single_execution::SingleExecution;
use routing::cache::{
    Cacheability, CustomSettings, DataVersion, Invalidation, Key, QueryCache, Recording, RecordingState,
    check_cacheable, find_invalidated,
};
use routing::route::InfoQuery;
use routing::statement::route_cache::RouteEntry;
use sql::{Kind, ParsedQuery};
use state::shm::PinCause;

pub(super) use hit::{CacheHit, drop_cached_portal, restore_cached_portal};
pub(super) use memcached_fetch::on_fetched;

/// Query cache state of a session.
#[derive(Default)]
pub(crate) struct ResultCacheState {
    /// Result that is being recorded.
    pending_entry: Option<Box<PendingEntry>>,
    /// What the nodes had before the last BEGIN. `None` after any statement that may do more than read.
    at_begin: Option<NodeCommits>,
    /// Tables written by the session, if their cached results are not invalidated yet.
    tables_to_invalidate: UnannouncedWrites,
    /// Settings that results depend on, and the number of the newest SET when they were queried.
    settings: Option<(u64, Rc<[u8]>)>,
    custom_settings: CustomSettings,
    /// Texts with custom settings that are not known yet.
    unresolved: UnresolvedCode<()>,
}

share_default!(ResultCacheState);

impl ResultCacheState {
    /// Returns the bytes of the result that is being recorded.
    pub(crate) fn memory(&self) -> usize {
        self.pending_entry.as_ref().map_or(0, |entry| entry.recording.memory())
    }
}

/// The newest commit that each node is known to have at some time.
struct NodeCommits {
    commits: Vec<(NodeId, u64)>,
    /// In microseconds of the monotonic clock.
    time: u64,
}

impl NodeCommits {
    fn current(ctx: &Ctx<'_>) -> NodeCommits {
        let commit_log = &ctx.shared.segment.commit_log;
        let writer = ctx.view.default_node();
        let commit = |node: NodeId| {
            // Replicated nodes have all commits before their clients learn of them.
            if Some(node) == writer || ctx.routes.mode.replicates() {
                commit_log.commits()
            } else {
                ctx.pool.connections.replayed(commit_log, node).1
            }
        };
        let commits = ctx.view.nodes.iter().map(|node| (node.id, commit(node.id))).collect();
        NodeCommits { commits, time: ctx.shared.micros() }
    }

    fn version_on(&self, node: NodeId) -> Option<DataVersion> {
        let (_, commit) = self.commits.iter().find(|(id, _)| *id == node)?;
        Some(DataVersion { commit: *commit, queried_at: self.time })
    }

    /// Keeps only what the nodes also had at an earlier time.
    fn limit_to(&mut self, earlier: &NodeCommits) {
        self.time = earlier.time;
        for (node, commit) in &mut self.commits {
            *commit = earlier.version_on(*node).map_or(0, |version| version.commit).min(*commit);
        }
    }
}

/// A result that is being recorded for the cache.
struct PendingEntry {
    key: Key,
    table_slots: Vec<u64>,
    /// What the result includes at least, depending on its node.
    commits: NodeCommits,
    /// The primary when the statement arrived.
    primary: Option<NodeId>,
    /// Node that runs the statement.
    node: Option<NodeId>,
    recording: Recording,
}

/// The part of a session in the query cache.
pub(crate) type ResultCache = OnDemand<ResultCacheState>;

/// Result of a search in the cache.
pub(crate) enum Lookup {
    /// The whole response. A caller that sends it must call `report_hit`.
    Hit(Vec<u8>),
    /// The result may be stored under this key. It depends on the tables with these slots.
    Miss(Key, Vec<u64>),
    NotCacheable,
}

impl ResultCache {
    /// Records bytes that are sent to the client, if its result may be cached.
    #[inline]
    fn record(&mut self, ctx: &mut Ctx<'_>, bytes: &[u8]) {
        if let Some(state) = self.used_mut().filter(|state| state.pending_entry.is_some()) {
            state.record_answer(ctx, bytes);
        }
    }

    /// Stops recording: another node may answer the request, or none.
    pub(crate) fn stop_recording(&mut self) {
        if let Some(state) = self.used_mut() {
            state.pending_entry = None;
        }
    }

    /// True if the session has written tables and their cached results are not invalidated yet.
    #[inline]
    fn has_tables_to_invalidate(&self) -> bool {
        self.used().is_some_and(|state| !state.tables_to_invalidate.is_empty())
    }

    /// Clears the written tables after the invalidation.
    pub(crate) fn clear_tables_to_invalidate(&mut self) {
        if let Some(state) = self.used_mut() {
            state.tables_to_invalidate.clear();
        }
    }

    /// Searches the response to a statement. `execution`: its messages and parameter types, unless it is a simple query.
    pub(crate) fn look_up(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,

        query: &ParsedQuery,
        text: &[u8],
        execution: Option<(&SingleExecution<'_>, &[u8])>,
    ) -> Result<Lookup, Halt> {
        let Some(cache) = &ctx.query_cache().cloned() else { return Ok(Lookup::NotCacheable) };
        self.pending_entry = None;
        let entry = core.state.await_route_entry(ctx, query)?;
        if ctx.routes.read_after_write.sees_other_instances() || !self.can_use_cache(ctx, core, cache) {
            return Ok(Lookup::NotCacheable);
        }
        if let Cacheability::NotCacheable(why) = check_cacheable(query, text, &cache.lists, &entry.effects) {
            base::log!(Debug1, "result is not cached: {}", why);
            return Ok(Lookup::NotCacheable);
        }
        match core.state.temp_tables().is_used(text, &entry.effects) {
            Some(true) => return Ok(Lookup::NotCacheable),
            Some(false) => {}
            None => return Err(Halt::from(InfoQuery::Temporary)),
        }
        while let Some((earlier, scope, ())) = self.unresolved.last() {
            let effects = &core.state.await_route_entry_in(ctx, &earlier, Some(&scope))?.effects;
            if effects.lacks_facts {
                return Ok(Lookup::NotCacheable);
            }
            self.custom_settings.note_code(effects);
            self.unresolved.remove_last();
        }
        let has_unknown_level =
            self.custom_settings.has_hidden_isolation() && core.state.transaction().is_some();
        if has_unknown_level || !self.custom_settings.is_complete() {
            return Ok(Lookup::NotCacheable);
        }
        let newest = core.state.gucs().newest();
        let Some((_, settings)) = self.settings.clone().filter(|(number, _)| *number == newest) else {
            return Err(Halt::from(InfoQuery::Settings(
                self.custom_settings.names().map(Box::from).collect(),
            )));
        };
        if settings.is_empty() {
            return Ok(Lookup::NotCacheable);
        }
        let login = Rc::clone(ctx.client.key());
        let user = &login.user;
        let database = &cached_database(&login);
        let key = match execution {
            Some((execution, types)) => {
                Key::of_execution(user, database, &settings, (text, types), execution)
            }
            None => Key::of_query(user, database, &settings, text),
        };
        let Some(mut answer) = memcached_fetch::find_result(ctx, cache, &key)? else {
            cache.count_lookup(false);
            let table_slots = entry.effects.commit_places(&ctx.shared.segment, ctx.client.key().dbname());
            return Ok(Lookup::Miss(key, table_slots));
        };
        backend::put_ready(&mut answer, core.state.status());
        Ok(Lookup::Hit(answer))
    }

    fn can_use_cache(&self, ctx: &Ctx<'_>, core: &Core, cache: &QueryCache) -> bool {
        let is_allowed = match core.state.status() {
            TxStatus::Idle => true,
            TxStatus::InTransaction => self.at_begin.is_some() && suits_transaction(ctx, core),
            TxStatus::Failed => false,
        };
        is_allowed
            && core.requests.is_all_answered()
            && !core.requests.query_failed()
            && self.custom_settings.is_complete()
            && !core.state.pinned().has(PinCause::UnknownState)
            && !core.requests.is_replaying()
            && cache.is_available()
    }

    /// Lets the transaction that is about to begin use the cache. No earlier request may be outstanding.
    pub(crate) fn expect_transaction(&mut self, ctx: &Ctx<'_>) {
        self.at_begin = Some(NodeCommits::current(ctx));
    }

    /// Excludes the transaction from the cache, unless the statement that is being sent is its BEGIN or a proven read.
    pub(crate) fn review_transaction(
        &mut self,
        state: &ServerState,
        query: &ParsedQuery,
        entry: &RouteEntry,
    ) {
        let is_harmless = match query.single().map(|statement| &statement.kind) {
            Some(Kind::Begin(_)) => state.transaction().is_none(),
            // Even a stable function may take a lock.
            Some(Kind::Select) => {
                entry.is_repeatable && entry.is_proven_read && entry.effects.user_function().is_none()
            }
            _ => false,
        };
        if !is_harmless {
            self.at_begin = None;
        }
    }

    /// Records the next response, to store it after a miss.
    pub(crate) fn begin_recording(
        &mut self,
        ctx: &Ctx<'_>,
        state: &ServerState,
        key: Key,
        table_slots: Vec<u64>,
    ) {
        let Some(cache) = ctx.query_cache() else { return };
        let view = &ctx.view;
        let segment = &ctx.shared.segment;
        let mut commits = NodeCommits::current(ctx);
        if state.transaction().is_some()
            && let Some(at_begin) = &self.at_begin
        {
            // A server process may not notice a REVOKE or a replaced function before its next transaction.
            commits.limit_to(at_begin);
        }
        // Read after the commits: if these include the invalidation by a new primary, it is visible here.
        self.pending_entry = (segment.nodes.primary() == view.primary).then(|| {
            Box::new(PendingEntry {
                key,
                table_slots,
                commits,
                primary: view.primary,
                node: None,
                recording: Recording::new(cache.max_result_size()),
            })
        });
    }

    /// Stores the settings that results depend on, as returned by the server.
    pub(crate) fn on_settings(&mut self, ctx: &Ctx<'_>, state: &ServerState, answer: &[u8]) {
        let mut settings = answer.to_vec();
        // The startup message may have custom settings, too. An empty answer means that the query has failed.
        if !answer.is_empty() {
            for (name, value) in ctx.client.key().options.iter().chain(state.gucs().startup_settings()) {
                if name.contains('.') || name == "options" {
                    settings.extend(format!("\0{name}\0{value}").bytes());
                }
            }
            let defaults = &ctx.client.key().defaults;
            for (name, value) in defaults.settings().chain(defaults.trigger_settings()) {
                settings.extend([b"\0", name.as_bytes(), b"=", value].concat());
            }
        }
        self.settings = Some((state.gucs().newest(), settings.into()));
    }

    /// Records the custom settings that a query may change.
    pub(crate) fn note_custom_settings(
        &mut self,
        ctx: &mut Ctx<'_>,
        state: &ServerState,
        query: &Rc<ParsedQuery>,
    ) {
        if ctx.query_cache().is_none() {
            return;
        }
        let mut is_changed = self.custom_settings.note(query);
        if query.uses_objects() {
            let effects = &state.route_entry(ctx, query).effects;
            let is_postponed =
                effects.lacks_facts && self.unresolved.add(query, state.name_scope(ctx, query), ());
            is_changed |= is_postponed || self.custom_settings.note_code(effects);
        }
        if is_changed {
            self.settings = None;
        }
    }

    /// Records which tables a statement invalidates, and whether its result may be cached.
    pub(crate) fn note_cached_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        state: &mut ServerState,
        node: NodeId,
        query: &Rc<ParsedQuery>,
    ) {
        let Some(cache) = ctx.query_cache().cloned() else { return };
        self.note_custom_settings(ctx, state, query);
        let entry = state.route_entry(ctx, query);
        let invalidation = find_invalidated(query, &entry.effects);
        let only_reads = matches!(&invalidation, Invalidation::Tables(tables) if tables.is_empty());
        if invalidation == Invalidation::All {
            self.settings = None;
        }
        match invalidation {
            Invalidation::Tables(tables) if cache.invalidates_on_write => {
                self.tables_to_invalidate.add(&tables, &entry)
            }
            Invalidation::Tables(_) => {}
            Invalidation::All if may_leave_database(query, &entry.effects) => {
                self.tables_to_invalidate.add_other_databases()
            }
            Invalidation::All => self.tables_to_invalidate.add_any(),
        }
        // A recording covers the result of one statement.
        let keeping = self.pending_entry.take().filter(|keeping| keeping.node.is_none() && only_reads);
        self.pending_entry = keeping.map(|mut keeping| {
            keeping.node = Some(node);
            keeping
        });
    }

    /// Invalidates the results that a commit affects, before the client is told of the commit.
    #[inline(never)]
    fn invalidate_cached_results(&self, ctx: &Ctx<'_>) {
        ctx.shared.segment.commit_log.note_commit(&self.tables_to_invalidate.written(ctx));
    }

    /// Invalidates the results that a replicated request affects. The settings may have changed, too.
    pub(crate) fn on_replicated_change(&mut self, ctx: &Ctx<'_>) {
        if self.has_tables_to_invalidate() {
            self.invalidate_cached_results(ctx);
            self.clear_tables_to_invalidate();
        }
    }

    /// Forgets what the cache knows of the session, after a replicated request that may have changed it.
    pub(crate) fn forget_cache_settings(&mut self, state: &mut ServerState) {
        if let Some(state) = self.used_mut() {
            state.settings = None;
        }
        state.temp_tables_mut().mark_uncertain();
    }

    /// Marks the written tables as uncertain: running statements are abandoned and may still take effect.
    pub(crate) fn mark_writes_uncertain(&self, ctx: &Ctx<'_>) {
        if self.has_tables_to_invalidate() {
            ctx.shared
                .segment
                .commit_log
                .mark_uncertain(&self.tables_to_invalidate.written(ctx), ctx.shared.micros());
        }
    }

    /// Announces writes before the client is told of a success.
    /// `commits`: the success is that of a transaction, or of a statement outside of one.
    #[inline]
    pub(crate) fn announce_writes(&self, ctx: &Ctx<'_>, state: &ServerState, commits: bool) {
        if commits && state.writes().has_unannounced_writes() {
            state.writes().announce_commit(ctx);
        }
        if commits && self.has_tables_to_invalidate() {
            self.invalidate_cached_results(ctx);
        }
    }

    /// Forwards bytes of a server, and records them if they may be cached.
    #[inline(always)]
    pub(crate) fn forward_to_client(&mut self, ctx: &mut Ctx<'_>, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.record(ctx, bytes);
            ctx.forward(bytes);
        }
    }
}

impl ResultCacheState {
    fn record_answer(&mut self, ctx: &mut Ctx<'_>, bytes: &[u8]) {
        let Some(entry) = &mut self.pending_entry else { return };
        let answer = match entry.recording.add(bytes) {
            RecordingState::Incomplete => return,
            RecordingState::Complete(answer) => Some(answer),
            RecordingState::NotCacheable => None,
        };
        let Some(entry) = self.pending_entry.take() else { return };
        let moment = entry.node.and_then(|node| entry.commits.version_on(node));
        let same_primary = entry.primary == ctx.shared.segment.nodes.primary();
        if let (Some(answer), Some(moment), Some(cache)) = (answer, moment, ctx.query_cache())
            && same_primary
            && cache.is_available()
        {
            base::log!(Debug1, "committing SELECT results to cache storage");
            let Some(name) = cache.name(&entry.key) else {
                cache.store(&entry.key, moment, &entry.table_slots, &answer);
                return;
            };
            let value = cache.sign_entry(&entry.key, moment, &entry.table_slots, &answer);
            ctx.shared.tasks.extend(value.map(|value| WorkerTask::StoreCachedResult { name, value }));
        }
    }
}

/// True if the modes and the node of the open transaction allow cached results.
fn suits_transaction(ctx: &Ctx<'_>, core: &Core) -> bool {
    let state = &core.state;
    // The cache may need the write node for its internal queries. Without the cache, a standby can still serve the read.
    let has_write_node = state.write_node(ctx).is_some_and(|node| {
        Some(node) == ctx.view.default_node() && core.servers.is_node_responsive(ctx, node)
    });
    has_write_node
        && !state.keeps_snapshot()
        && !state.history(&ctx.routes).unknown_setting
        // Only a statement restarts the server's timer.
        && !state.has_short_idle_limit()
}

/// Counts and logs a statement that the cache answers.
pub(crate) fn report_hit(ctx: &mut Ctx<'_>, text: &[u8]) {
    if let Some(cache) = ctx.query_cache() {
        cache.count_lookup(true);
    }
    ctx.log_statement(text);
    if ctx.config.log_per_node_statement {
        let statement = String::from_utf8_lossy(text);
        let line = log::Line::new(log::Level::Log, "fetch from memory cache");
        line.detail(format!("query result fetched from cache. statement: {statement}")).emit();
    }
}

/// Returns the database in the keys of results. A reload may let the client's name stand for something else.
fn cached_database(login: &crate::pool::Key) -> Cow<'_, str> {
    match login.connect_query() {
        None if login.dbname() == login.database => Cow::Borrowed(&login.database),
        query => [&login.database, login.dbname(), query.unwrap_or_default()].join("\0").into(),
    }
}

/// Removes the cached results of a statement for this user and database (`PGPOOL SET CACHE DELETE`).
pub(crate) fn delete_cached_query(ctx: &mut Ctx<'_>, text: &str) -> Result<&'static str, AdminError> {
    let cache = ctx.query_cache().cloned().ok_or(AdminError::NoCache)?;
    // memcached does not tell whether it had a result.
    let text = match cache.forget(&ctx.client.key().user, &cached_database(ctx.client.key()), text.as_bytes())
    {
        Some(0) => "the query cache has no result of that statement".to_owned(),
        _ => format!("query cache deleted. query: \"{text}\""),
    };
    log::Line::new(log::Level::Notice, text).emit();
    // The client gets the notice before the result, not after it like other log messages.
    let notices = log::take_client_notices();
    ctx.send_notices(notices, false);
    Ok("SET")
}
