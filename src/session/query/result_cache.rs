//! The query cache in a session: serves cached results, records new ones, and invalidates those that its
//! writes affect.
//!
//! It is not used within a transaction or a started batch, nor while requests are outstanding. The settings
//! that results depend on besides the statement (role, search_path, DateStyle …) are queried from the server
//! once, and again after a statement that may have changed them.

use std::rc::Rc;

use super::memcached_fetch::Fetch;
use crate::admin::AdminError;
use crate::cache::{
    Batch, Cacheability, CustomSettings, DataVersion, Invalidation, Key, QueryCache, Recording,
    RecordingState, check_cacheable, find_invalidated,
};
use crate::log;
use crate::route::adaptive::StatementClass;
use crate::route::{Catalog, Question};
use crate::session::Session;
use crate::session::context::{Ctx, WorkerTask};
use crate::session::halt::Halt;
use crate::session::on_demand::OnDemand;
use crate::session::state::{PrepareSource, Prepared, UnannouncedWrites};
use crate::shm::{PinCause, WrittenTable};
use crate::sql::{ParsedQuery, has_time_keyword};
use crate::types::NodeId;
use crate::wire::backend::{self, TxStatus};
use crate::wire::{frame, frontend};

/// Query cache state of a session.
#[derive(Default)]
pub(crate) struct ResultCacheState {
    /// Result that is being recorded.
    pending_entry: Option<Box<PendingEntry>>,
    /// Tables written by the session, if their cached results are not invalidated yet.
    tables_to_invalidate: UnannouncedWrites,
    /// Settings that results depend on, and the number of the newest SET when they were queried.
    settings: Option<(u64, Rc<[u8]>)>,
    pub(super) custom_settings: CustomSettings,
    /// Outstanding request to memcached.
    pub(crate) fetch: Option<Fetch>,
}

/// A result that is being recorded for the cache.
struct PendingEntry {
    key: Key,
    table_slots: Vec<u64>,
    /// Newest commit on each node when the statement arrived, and the primary at that time.
    commits: Vec<(NodeId, u64)>,
    primary: Option<NodeId>,
    began: u64,
    /// Node that runs the statement.
    node: Option<NodeId>,
    recording: Recording,
}

impl OnDemand<ResultCacheState> {
    /// Records bytes that are sent to the client, if its result may be cached.
    #[inline]
    pub(crate) fn record(&mut self, ctx: &mut Ctx<'_>, bytes: &[u8]) {
        if let Some(state) = self.used_mut().filter(|state| state.pending_entry.is_some()) {
            state.record_answer(ctx, bytes);
        }
    }

    /// Stops recording: another node may answer the request, or none.
    pub(crate) fn stop_recording(&mut self) {
        self.used_mut().into_iter().for_each(|state| state.pending_entry = None);
    }

    /// True if the session has written tables and their cached results are not invalidated yet.
    #[inline]
    pub(crate) fn has_tables_to_invalidate(&self) -> bool {
        self.used().is_some_and(|state| !state.tables_to_invalidate.is_empty())
    }

    /// Clears the written tables after the invalidation.
    pub(crate) fn clear_tables_to_invalidate(&mut self) {
        self.used_mut().into_iter().for_each(|state| state.tables_to_invalidate.clear());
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
        let commit = entry.commits.iter().find(|(node, _)| Some(*node) == entry.node);
        let same_primary = entry.primary == ctx.shared.segment.primary();
        if let (Some(answer), Some((_, commit)), Some(cache)) = (answer, commit, &ctx.shared.cache)
            && same_primary
            && cache.is_available()
        {
            crate::log!(Debug1, "committing SELECT results to cache storage");
            let moment = DataVersion { commit: *commit, queried_at: entry.began };
            let Some(name) = cache.name(&entry.key) else {
                cache.store(&entry.key, moment, &entry.table_slots, &answer);
                return;
            };
            let value = cache.sign_entry(&entry.key, moment, &entry.table_slots, &answer);
            ctx.shared.tasks.extend(value.map(|value| WorkerTask::StoreCachedResult { name, value }));
        }
    }
}

impl Session {
    /// Returns the cached response to a simple query, if there is one.
    pub(crate) fn query_from_cache(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<Option<Vec<u8>>, Halt> {
        let Some(cache) = ctx.shared.cache.clone() else { return Ok(None) };
        let key = |user: &str, database: &str, settings: &[u8]| Key::of_query(user, database, settings, text);
        self.answer_from_cache(ctx, &cache, query, text, &key)
    }

    /// Answers the batch at the head of the input from the cache, if possible; returns its length.
    pub(crate) fn batch_from_cache(
        &mut self,
        ctx: &mut Ctx<'_>,
        bytes: &[u8],
    ) -> Result<Option<usize>, Halt> {
        let Some(cache) = ctx.shared.cache.clone().filter(|_| self.requests.batch_node().is_none()) else {
            return Ok(None);
        };
        self.result_cache.pending_entry = None;
        let batch = Batch::read(bytes).filter(|batch| frontend::bind(batch.bind).is_ok());
        let Some((batch, parse)) = batch.and_then(|batch| Some((batch, batch.parsed().ok()?))) else {
            return self.query_tables_of_parse(ctx, bytes).map(|()| None);
        };
        let known = self.prepared.statements.get(batch.statement).cloned();
        let answered = match (parse, known) {
            // Only the server knows whether the name is in use.
            (Some(parse), Some(_)) if !parse.name.is_empty() => None,
            (Some(parse), _) => {
                let query = self.parse(ctx, parse.text, self.encoding_of_next_text())?;
                let statement = (parse.text, parse.types_raw);
                let answered = self.bound_from_cache(ctx, &cache, &query, statement, &batch)?;
                if answered.is_some() {
                    let source = PrepareSource::Message(batch.parse.unwrap_or_default().into());
                    self.add_statement(parse.name, &query, parse.text.into(), source);
                }
                answered
            }
            (None, Some(prepared)) => {
                let Prepared { query, text, source: PrepareSource::Message(message), types, .. } = &*prepared
                else {
                    return Ok(None);
                };
                let parse = frontend::parse(frame::body(message));
                let mut key_types = parse.map_or(&[][..], |parse| parse.types_raw).to_vec();
                if let Some(types) = types
                    && !batch.describes
                {
                    // Without a description the result must have the types that the client knows.
                    key_types.extend_from_slice(&types.result().to_be_bytes());
                }
                self.bound_from_cache(ctx, &cache, query, (text, &key_types), &batch)?
            }
            (None, None) => None,
        };
        if let Some(answer) = &answered
            && batch.describes
            && !batch.statement.is_empty()
        {
            self.learn_cached_types(ctx, batch.statement, answer);
        }

        Ok(answered.map(|_| batch.length))
    }

    fn bound_from_cache(
        &mut self,
        ctx: &mut Ctx<'_>,
        cache: &QueryCache,
        query: &ParsedQuery,
        statement: (&[u8], &[u8]),
        batch: &Batch<'_>,
    ) -> Result<Option<Vec<u8>>, Halt> {
        if has_time_keyword(batch.bind_parameters()) {
            return Ok(None);
        }
        let key = |user: &str, database: &str, settings: &[u8]| {
            Key::of_batch(user, database, settings, statement, batch)
        };
        let answer = self.answer_from_cache(ctx, cache, query, statement.0, &key)?;
        Ok(answer.inspect(|answer| self.send_cached(ctx, query, statement.0, answer)))
    }

    /// Queries the catalog for the tables that a statement writes when it is prepared: Execute needs them.
    fn query_tables_of_parse(&mut self, ctx: &mut Ctx<'_>, bytes: &[u8]) -> Result<(), Halt> {
        let Ok(Some(header)) = crate::wire::frame::header(bytes) else { return Ok(()) };
        let body = bytes.get(5..header.length).filter(|_| header.kind == b'P').unwrap_or_default();
        let Ok(parse) = frontend::parse(body) else { return Ok(()) };
        let query = self.parse(ctx, parse.text, self.encoding_of_next_text())?;
        self.query_written_tables(ctx, &query)
    }

    /// Returns the cached response, if there is one.
    fn answer_from_cache(
        &mut self,
        ctx: &mut Ctx<'_>,
        cache: &QueryCache,
        query: &ParsedQuery,
        text: &[u8],
        key: &dyn Fn(&str, &str, &[u8]) -> Key,
    ) -> Result<Option<Vec<u8>>, Halt> {
        self.result_cache.pending_entry = None;
        self.query_written_tables(ctx, query)?;
        if !self.can_use_cache(ctx, cache) {
            return Ok(None);
        }
        let tables = match self
            .with_routing_input(ctx, |_, _, _, catalog| check_cacheable(query, text, &cache.lists, catalog))
        {
            Cacheability::Cacheable(tables) => tables,
            Cacheability::NeedsCatalog(question) => return Err(self.query_catalog(ctx, question)),
            Cacheability::NotCacheable(why) => {
                crate::log!(Debug1, "result is not cached: {}", why);
                return Ok(None);
            }
        };
        match self.state.temp_tables.is_mentioned(text) {
            Some(true) => return Ok(None),
            Some(false) => {}
            None => return Err(self.query_catalog(ctx, Question::Temporary)),
        }
        if let Some(question) = self.with_custom_settings(ctx, CustomSettings::resolve) {
            return Err(self.query_catalog(ctx, question));
        }
        if !self.result_cache.custom_settings.is_complete() {
            return Ok(None);
        }
        let newest = self.state.gucs.newest();
        let Some((_, settings)) = self.result_cache.settings.clone().filter(|(number, _)| *number == newest)
        else {
            return Err(self.query_catalog(ctx, Question::Settings));
        };
        if settings.is_empty() {
            return Ok(None);
        }
        let key = key(&self.identity.key.user, &self.identity.key.database, &settings);
        let answer = self.find_result(ctx, cache, &key)?;
        cache.count_lookup(answer.is_some());
        let Some(mut answer) = answer else {
            let table_slots =
                cache.table_slots(&self.identity.key.database, tables.iter().map(|name| &*name.name));
            let class = ctx.shared.class(query, text);
            if let Some(question) = self.standby_position_question(ctx, &table_slots, class) {
                return Err(self.query_catalog(ctx, question));
            }
            self.result_cache.pending_entry = self.new_pending_entry(ctx, cache, key, table_slots);
            return Ok(None);
        };

        self.log_statement(ctx, text);
        if ctx.config.log_per_node_statement {
            let statement = String::from_utf8_lossy(text);
            let line = log::Line::new(log::Level::Log, "fetch from memory cache");
            line.detail(format!("query result fetched from cache. statement: {statement}")).emit();
        }
        backend::put_ready(&mut answer, TxStatus::Idle);

        Ok(Some(answer))
    }

    fn can_use_cache(&self, ctx: &Ctx<'_>, cache: &QueryCache) -> bool {
        let is_quiet = self.transaction.is_none() && self.requests.is_all_answered();
        is_quiet
            && !self.requests.query_failed()
            && self.result_cache.custom_settings.is_complete()
            && !self.state.pinned.has(PinCause::UnknownState)
            && !self.requests.is_replaying()
            && !self.must_wait_to_begin(ctx)
            && cache.is_available()
    }

    /// Queries the catalog for tables that a statement writes without naming them, if that is possible now.
    fn query_written_tables(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery) -> Result<(), Halt> {
        if self.requests.outstanding() > 0
            || self.requests.batch_node().is_some()
            || self.failed_on().is_some()
            || self.must_wait_to_begin(ctx)
        {
            return Ok(());
        }
        match self.with_routing_input(ctx, |_, _, _, catalog| find_invalidated(query, catalog).1) {
            Some(question) => Err(self.query_catalog(ctx, question)),
            None => Ok(()),
        }
    }

    /// Returns the question that tells whether the standby for the next read has the last writes of these
    /// tables: otherwise the result could not be used again.
    fn standby_position_question(
        &mut self,
        ctx: &mut Ctx<'_>,
        table_slots: &[u64],
        class: StatementClass,
    ) -> Option<Question> {
        if self.is_replicated() || self.writes.positions_queried {
            return None;
        }
        let primary = ctx.shared.view.primary?;
        let standby = self.read_node(ctx, class).filter(|node| *node != primary)?;
        let segment = &ctx.shared.segment;
        let (replayed, commit) = segment.replayed(standby);
        let required = segment.last_commit_in(table_slots);
        if required <= commit {
            return None;
        }
        let (known, lsn) = segment.known_position();
        if known < required {
            return Some(Question::InsertLsn);
        }
        if replayed >= lsn {
            segment.note_replayed(standby, replayed);
            return None;
        }
        Some(Question::ReplayLsn(standby, lsn))
    }

    fn new_pending_entry(
        &self,
        ctx: &Ctx<'_>,
        cache: &QueryCache,
        key: Key,
        table_slots: Vec<u64>,
    ) -> Option<Box<PendingEntry>> {
        let (view, segment) = (&ctx.shared.view, &ctx.shared.segment);
        let writer = view.writer();
        // Replicated nodes have all commits before their clients learn of them.
        let has_all = |node| Some(node) == writer || self.is_replicated();
        let commit = |node| if has_all(node) { segment.commits() } else { segment.replayed(node).1 };
        let commits = view.nodes.iter().map(|node| (node.id, commit(node.id))).collect();
        // Read after the commits: if these include the invalidation by a new primary, it is visible here.
        (segment.primary() == view.primary).then(|| {
            Box::new(PendingEntry {
                key,
                table_slots,
                commits,
                primary: view.primary,
                began: ctx.shared.micros(),
                node: None,
                recording: Recording::new(cache.max_result_size()),
            })
        })
    }

    /// Removes the cached results of a statement for this user and database (`PGPOOL SET CACHE DELETE`).
    pub(crate) fn delete_cached_query(
        &mut self,
        ctx: &mut Ctx<'_>,
        text: &str,
    ) -> Result<&'static str, AdminError> {
        let cache = ctx.shared.cache.clone().ok_or(AdminError::NoCache)?;
        // memcached does not tell whether it had a result.
        let text = match cache.forget(&self.identity.key.user, &self.identity.key.database, text.as_bytes()) {
            Some(0) => "the query cache has no result of that statement".to_owned(),
            _ => format!("query cache deleted. query: \"{text}\""),
        };
        log::Line::new(log::Level::Notice, text).emit();
        // The client gets the notice before the result, not after it like other log messages.
        let notices = log::take_client_notices();
        self.send_notices(ctx, notices);
        Ok("SET")
    }

    /// Stores the settings that results depend on, as returned by the server.
    pub(crate) fn on_settings(&mut self, answer: &[u8]) {
        let mut settings = answer.to_vec();
        // The startup message may have custom settings, too. An empty answer means that the query has failed.
        for (name, value) in self.identity.key.options.iter().filter(|_| !answer.is_empty()) {
            if name.contains('.') || name == "options" {
                settings.extend(format!("\0{name}\0{value}").bytes());
            }
        }
        self.result_cache.settings = Some((self.state.gucs.newest(), settings.into()));
    }

    fn with_custom_settings<T>(
        &mut self,
        ctx: &mut Ctx<'_>,
        callback: impl FnOnce(&mut CustomSettings, &dyn Catalog) -> T,
    ) -> T {
        let relations =
            self.balance.catalog.of_transaction.as_deref_mut().unwrap_or(&mut ctx.shared.relations);
        let catalog = relations.catalog(&self.identity.key.database, ctx.shared.now);
        callback(&mut self.result_cache.custom_settings, &catalog)
    }

    /// Records the custom settings that a query may change.
    pub(crate) fn note_custom_settings(&mut self, ctx: &mut Ctx<'_>, query: &ParsedQuery) {
        if ctx.shared.cache.is_some()
            && self.with_custom_settings(ctx, |custom, catalog| custom.note(query, catalog))
        {
            self.result_cache.settings = None;
        }
    }

    /// Records which tables a statement invalidates, and whether its result may be cached.
    pub(crate) fn note_cached_statement(&mut self, ctx: &mut Ctx<'_>, node: NodeId, query: &ParsedQuery) {
        let Some(cache) = ctx.shared.cache.clone() else { return };
        self.note_custom_settings(ctx, query);
        let invalidation =
            self.with_routing_input(ctx, |_, _, _, catalog| find_invalidated(query, catalog).0);
        let only_reads = matches!(&invalidation, Invalidation::Tables(tables) if tables.is_empty());
        if invalidation == Invalidation::All {
            self.result_cache.settings = None;
        }
        match invalidation {
            Invalidation::Tables(tables) if cache.invalidates_on_write => {
                self.result_cache.tables_to_invalidate.add(&tables)
            }
            Invalidation::Tables(_) => {}
            Invalidation::All => self.result_cache.tables_to_invalidate.add_any(),
        }
        // A recording covers the result of one statement.
        let keeping =
            self.result_cache.pending_entry.take().filter(|keeping| keeping.node.is_none() && only_reads);
        self.result_cache.pending_entry = keeping.map(|mut keeping| {
            keeping.node = Some(node);
            keeping
        });
    }

    /// Invalidates the results that a commit affects, before the client is told of the commit.
    pub(crate) fn invalidate_cached_results(&self, ctx: &Ctx<'_>) {
        ctx.shared.segment.note_commit(&self.tables_to_invalidate());
    }

    /// Invalidates the results that a replicated request affects. The settings may have changed, too.
    pub(crate) fn on_replicated_change(&mut self, ctx: &Ctx<'_>) {
        if self.result_cache.has_tables_to_invalidate() {
            self.invalidate_cached_results(ctx);
            self.result_cache.clear_tables_to_invalidate();
        }
    }

    /// Forgets what the cache knows of the session, after a replicated request that may have changed it.
    pub(crate) fn forget_cache_settings(&mut self) {
        self.result_cache.used_mut().into_iter().for_each(|state| state.settings = None);
        self.state.temp_tables.mark_uncertain();
    }

    /// Marks the written tables as uncertain: running statements are abandoned and may still take effect.
    pub(crate) fn mark_writes_uncertain(&self, ctx: &Ctx<'_>) {
        if self.result_cache.has_tables_to_invalidate() {
            ctx.shared.segment.mark_uncertain(&self.tables_to_invalidate(), ctx.shared.micros());
        }
    }

    fn tables_to_invalidate(&self) -> Vec<WrittenTable<'_>> {
        self.result_cache.tables_to_invalidate.written(&self.identity.key.database)
    }
}
