//! Finds the route cache entry of a statement for one session, and makes the statement wait if the schema cache is too old.
//!
//! The *schema cache* has the definitions of a database's objects, in shared memory; a separate process checks it against the
//! catalog. From it, each worker derives the entries of its *route cache*: what an SQL text reads, writes and leaves behind (its
//! effects), and on which nodes it may run (its route). An entry is *trusted* while it needs no new validation against the schema
//! cache.
//!
//! Both caches describe the committed definitions, which all sessions see. But a session can see something else: it may have
//! temporary tables, its transaction may have run DDL, or a statement in its pipeline may be about to change `search_path`. This
//! file tracks such changes ([`OwnChanges`]), and treats a statement that they may affect as *unknown code*, which runs on the
//! primary and may have any effect. When DDL commits, it also tells the other sessions.

use std::rc::Rc;
use std::time::Duration;

use super::ServerState;
use crate::session::client::Ctx;
use crate::session::core::requests::Requests;
use crate::session::halt::WaitFor;
use crate::session::settings::tracked::PlanSettings;
use crate::session::worker_state::WorkerTask;
use routing::catalog::freshness::{Freshness, Moment};
use routing::catalog::named_ddl::NamedDdl;
use routing::catalog::request::CheckRequest;
use routing::catalog::scope::{NameScope, SearchPath, may_hide_builtins};
use routing::catalog::{Effects, NameMask, table_code};
use routing::route::Mode;
use routing::statement::route_cache::{Lookup, RouteEntry, RouteKey};
use sql::{DdlCode, Kind, Name, ParsedQuery, SetConfig, StateChange, Statement};
use state::shm::{PinCause, SchemaCacheRow, catalog_place};

/// What the statements that were sent in the current transaction have changed about the meaning of later statements.
#[derive(Debug, Default, PartialEq)]
pub(super) struct OwnChanges {
    /// Names whose definitions the transaction's DDL may have changed. The schema cache cannot see these changes before the
    /// commit.
    names: NameMask,
    /// The same names in full, for the catalog process.
    named_ddl: NamedDdl,
    /// The transaction may have changed the default settings or the privileges that a new login gets.
    changes_logins: bool,
    /// An outstanding request has DDL.
    has_pending_ddl: bool,
    /// An outstanding statement may change the search path. The tracked settings show the new path once it is answered.
    has_pending_path: bool,
    /// Only the server knows the search path.
    has_unknown_path: bool,
    /// Code on the node of the transaction's writes may have changed a setting or created an object. Other nodes do not have that
    /// change, and neither do the prepared statements that connections keep for all sessions.
    pub(super) has_local_setting: bool,
    /// A setting may have been set to its default just for this transaction, as by `SET LOCAL … TO DEFAULT`.
    pub(super) may_have_local_default: bool,
    pub(super) plan_settings: PlanSettings,
}

share_default!(OwnChanges);

impl OwnChanges {
    /// True if names mean what they mean in other sessions with the same settings.
    pub(super) fn keeps_names(&self) -> bool {
        self.names == NameMask::NONE && !self.has_pending_path && !self.has_unknown_path
    }
}

impl ServerState {
    /// True if the session may use and store cached routes, which all sessions of the worker share.
    #[inline(always)]
    pub(crate) fn shares_routes(&self, ctx: &Ctx<'_>) -> bool {
        ctx.routes.is_decided_by_catalog() && self.is_default_state(ctx)
    }

    /// The fast path: returns the current entry of a text, if the route cache has one that can be used without a wait.
    /// Otherwise the caller must route the statement by the rules.
    ///
    /// Only for a session in its default state (`is_default_state`), because the key ignores temporary tables and
    /// uncommitted DDL.
    #[inline(always)]
    pub(crate) fn cached_route_entry<'a>(
        &self,
        ctx: &'a mut Ctx<'_>,
        query: &ParsedQuery,
    ) -> Option<&'a RouteEntry> {
        let key = RouteKey { query: query.id(), names: self.gucs().path_id(), routing: ctx.routing_scope() };
        if ctx.client.last_route_entry().is_none_or(|last| *last.key() != key) {
            ctx.client.set_last_route_entry(ctx.shared.route_cache.get(&key)?);
        }

        // An entry needs validation at least once a second. Validation is worthwhile here only if the entry has a cached route.
        // `await_route_entry` stores its result as the session's last entry.
        if !ctx.client.last_route_entry()?.is_trusted(&ctx.shared.segment, ctx.shared.now) {
            ctx.client.last_route_entry()?.route()?;
            self.await_route_entry(ctx, query).ok()?;
        }
        ctx.client.last_route_entry().map(|entry| &**entry)
    }

    /// Returns the entry of a text without waiting. If the schema cache is outdated, that entry treats the text as unknown
    /// code.
    pub(crate) fn route_entry(&self, ctx: &mut Ctx<'_>, query: &ParsedQuery) -> Rc<RouteEntry> {
        self.look_up(ctx, query, None).0
    }

    /// Returns the entry of a text. If the schema cache is too old, requests a check of the catalog, and fails with
    /// `WaitFor::Catalog` until the check has ended or has taken too long.
    #[inline(never)]
    pub(crate) fn await_route_entry(
        &self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
    ) -> Result<Rc<RouteEntry>, WaitFor> {
        self.await_route_entry_in(ctx, query, None)
    }

    /// Like `await_route_entry`. If `scope` is given, names are resolved in it instead of the session's current scope, which
    /// is needed for a statement that has run earlier.
    pub(crate) fn await_route_entry_in(
        &self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        scope: Option<&NameScope>,
    ) -> Result<Rc<RouteEntry>, WaitFor> {
        let (entry, schema_cache) = self.look_up(ctx, query, scope);
        if let Some((freshness, row)) = schema_cache {
            // During a schema migration, each step outdates the schema cache again, and waiting for a check each time would slow
            // the migration down. A step that provably leaves no session state can run as unknown code without harm, so it does
            // not wait.
            let does_without = matches!(freshness, Freshness::Outdated(_))
                && ctx.shared.micros() < row.burst_until
                && scope.is_none()
                && !ctx.routes.mode.replicates()
                && !ctx.client.is_read_only()
                && is_stateless_migration(ctx, self, query);
            if !does_without {
                request_check(ctx, freshness, &row)?;
            }
        }
        Ok(entry)
    }

    /// Waits until the schema cache is new enough to route a text, including the prepared statements that it runs with
    /// EXECUTE. Returns at once if the text names no object, or if neither routing nor the query cache needs to know its
    /// effects.
    pub(crate) fn await_facts(
        &self,
        ctx: &mut Ctx<'_>,
        requests: &Requests,
        query: &ParsedQuery,
    ) -> Result<(), WaitFor> {
        ctx.may_wait_here()?;
        if ctx.routes.mode == Mode::Raw && ctx.query_cache().is_none() {
            return Ok(());
        }
        let executed = self.executed_query(requests, query);
        let queries = executed.as_deref().into_iter().chain([query]);
        queries
            .filter(|query| {
                query.uses_objects() || query.statements.iter().any(|it| !it.functions.is_empty())
            })
            .try_for_each(|query| self.await_route_entry(ctx, query).map(drop))
    }

    /// Returns the entry of a text as this session sees the catalog, and stores it as the session's last entry.
    ///
    /// The second result tells how fresh the schema cache is. It is `None` if a check of the catalog would not help: either
    /// the entry is trusted, or the text depends on uncommitted DDL of this session, which no check can see.
    fn look_up(
        &self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        earlier_scope: Option<&NameScope>,
    ) -> (Rc<RouteEntry>, Option<(Freshness, SchemaCacheRow)>) {
        let is_usual = earlier_scope.is_none() && self.has_usual_scope(ctx, query);
        let key = RouteKey { query: query.id(), names: self.gucs().path_id(), routing: ctx.routing_scope() };

        // Several steps of a request need the same entry, so try the last one first, and then the worker's cache.
        if is_usual
            && let Some(last) = ctx.client.last_route_entry()
            && *last.key() == key
            && last.is_trusted(&ctx.shared.segment, ctx.shared.now)
        {
            return (Rc::clone(last), None);
        }
        if let Some(entry) = ctx.shared.route_cache.get(&key)
            && is_usual
            && entry.is_trusted(&ctx.shared.segment, ctx.shared.now)
        {
            ctx.client.set_last_route_entry(entry);
            return (Rc::clone(entry), None);
        }

        // The entry must be validated or created. Find out what the names mean for this session, and which of them it has
        // changed itself, either earlier in its transaction or in this very text.
        let scope = earlier_scope.cloned().unwrap_or_else(|| self.name_scope(ctx, query));
        let mut changed = self.own_changes.names;
        // The query of a single CREATE TABLE AS runs before its table exists.
        if earlier_scope.is_none()
            && query.uses_objects()
            && query.single().is_none_or(|it| it.code.is_some())
        {
            changed |= self.temp_tables.changed_names(query, &scope.path);
        }
        let lookup = Lookup {
            query,
            dbname: ctx.client.key().dbname(),
            scope: &scope,
            routing: ctx.routing_scope(),
            declared: &ctx.routes.declared,
            is_read_only: ctx.client.is_read_only(),
            arrival: arrival(ctx),
            now: ctx.shared.now,
            micros: ctx.shared.micros(),
        };

        // If the schema cache does not show the objects as the statement will find them, the session gets a private entry
        // that treats the text as unknown code. The shared entry stays as it is for the other sessions.
        let (mut entry, freshness, row) = ctx.shared.route_cache.look_up(&ctx.shared.segment, &lookup);
        let has_own_ddl = changed.intersects(entry.effects.depends_on);
        if has_own_ddl || matches!(freshness, Freshness::Outdated(_)) {
            entry = Rc::new(entry.without_facts(&lookup));
        }
        ctx.client.set_last_route_entry(&entry);
        (entry, (!has_own_ddl).then_some((freshness, row)))
    }

    /// True if the tracked search path alone decides what the names in a text mean, so that the usual key finds its entry.
    fn has_usual_scope(&self, ctx: &Ctx<'_>, query: &ParsedQuery) -> bool {
        self.own_changes.used().is_none_or(OwnChanges::keeps_names)
            && self.temp_tables.used().is_none_or(|tables| !tables.is_any())
            && self.knows_path(ctx, query)
            && !query.statements.iter().any(Statement::changes_definitions)
    }

    /// True if the tracked search path is the one with which the server will resolve the names in this text. That is not so
    /// if an earlier statement or the text itself may change the path.
    fn knows_path(&self, ctx: &Ctx<'_>, query: &ParsedQuery) -> bool {
        // A session in a mode in which pgbalancer itself replicates the writes sends its settings to all nodes without tracking
        // them.
        !ctx.routes.mode.replicates()
            && self.own_changes.used().is_none_or(|own| !own.has_pending_path && !own.has_unknown_path)
            && self.pinned.used().is_none_or(|pinned| !pinned.may_hide_path())
            && !(self.may_change_path(query) && (query.statements.len() > 1 || query.uses_objects()))
    }

    /// True if a text sets the search path, or may bring back an earlier value, as ROLLBACK and RESET ALL can.
    fn may_change_path(&self, query: &ParsedQuery) -> bool {
        let restores = |kind: &Kind| {
            kind.ends_transaction() || matches!(kind, Kind::ResetAll | Kind::DiscardAll | Kind::RollbackTo(_))
        };
        query
            .statements
            .iter()
            .any(|it| it.changes_path() || (restores(&it.kind) && self.gucs().may_restore_path()))
    }

    /// Returns what is needed to resolve the names in a text: the search path, and which of the names are temporary objects.
    pub(crate) fn name_scope(&self, ctx: &Ctx<'_>, query: &ParsedQuery) -> NameScope {
        let path = if self.knows_path(ctx, query) {
            self.gucs().search_path().clone()
        } else {
            SearchPath::default()
        };
        let statements = query.statements.iter().map(Statement::run_statement);
        let names = statements.flat_map(|it| it.used_objects().map(|(_, name)| name).chain(&it.written));
        let mut temporary: Vec<Name> =
            names.filter(|name| self.temp_tables.is_temporary(name)).cloned().collect();
        temporary.sort_unstable();
        temporary.dedup();

        // The schema cache has no temporary objects, so a temporary table counts as a plain table without triggers or rules.
        // That is unsafe if DDL may have added some, or if the table may be dropped: its name could then mean a permanent
        // table.
        let may_drop =
            |it: &Statement| !it.drops.is_empty() || it.kind == Kind::Discard || it.kind.ends_transaction();
        let has_temporary_code = self.temp_tables.has_code()
            || (!temporary.is_empty()
                && (self.temp_tables.may_have_code()
                    || self.own_changes.has_pending_ddl
                    || query.statements.iter().any(may_drop)));
        NameScope { path, temporary, has_temporary_code }
    }

    /// Called when a text is sent to a server. Records how it may change the meaning of the session's later statements,
    /// which can be routed before its result arrives. `is_on_write_node` is true if it runs on the node that takes the
    /// session's writes.
    pub(crate) fn note_own_changes(
        &mut self,
        ctx: &Ctx<'_>,
        query: &ParsedQuery,
        effects: &Effects,
        is_on_write_node: bool,
    ) {
        if query.statements.iter().any(Statement::changes_definitions) {
            let path = self.name_scope(ctx, query).path;
            let own = &mut *self.own_changes;
            own.has_pending_ddl = true;
            for statement in self.temp_tables.shared_ddl(query) {
                own.names |= path.changed_by(statement);
                own.named_ddl.add(statement, &path);
            }
        }
        // Any DDL may replace the function of a login trigger.
        if query.may_change_logins()
            || effects.has_login_command
            || (self.own_changes.names != NameMask::NONE && ctx.client.key().defaults.has_login_trigger())
        {
            self.note_login_change();
        }

        // If a session can turn `synchronous_commit` off, a confirmed commit no longer proves that the synchronous standbys
        // have it.
        if effects.changes_commits || query.statements.iter().any(Statement::allows_local_commits) {
            ctx.shared.segment.commit_log.note_local_commits();
        }
        if self.may_change_path(query) {
            self.own_changes.has_pending_path = true;
        }

        // The new search path cannot be tracked if its value is computed, or if a function or dynamic SQL sets it.
        let has_unknown_value =
            |it: &Statement| it.set_config.iter().any(|call| matches!(call, SetConfig::Unknown { .. }));
        let has_dynamic_sql = (!effects.lacks_facts
            && effects.states.iter().any(|it| it.change == StateChange::Unknown))
            || query
                .statements
                .iter()
                .filter(|it| it.kind == Kind::Do)
                .flat_map(|it| &it.code)
                .any(|it| it.changes.contains(&StateChange::Unknown));
        if has_dynamic_sql
            || effects.changes_path
            || query.statements.iter().any(|it| has_unknown_value(it) && it.changes_path())
        {
            self.own_changes.has_unknown_path = true;
        }

        // Code may have run SET LOCAL or created an object, which then exists only in the transaction on the write node.
        if is_on_write_node
            && (has_dynamic_sql
                || effects.sets_locally
                || effects.has_ddl
                || (effects.lacks_facts && query.uses_objects()))
        {
            self.own_changes.has_local_setting = true;
        }
    }

    /// True if a value that the session has set with SET may survive RESET ALL. PostgreSQL skips the settings that have their
    /// default at that moment, even if only until the end of the transaction. The commit then brings the session's value back.
    pub(crate) fn may_survive_reset_all(&self) -> bool {
        self.own_changes.may_have_local_default || self.own_changes.has_local_setting
    }

    /// Records that the transaction may change the default settings or the privileges that a new login gets.
    pub(crate) fn note_login_change(&mut self) {
        self.own_changes.changes_logins = true;
    }

    /// Records that the transaction may change any definition.
    pub(crate) fn note_unknown_ddl(&mut self) {
        self.own_changes.names = NameMask::ALL;
        self.own_changes.named_ddl.add_unknown();
        self.own_changes.has_pending_ddl = true;
    }

    /// True if the transaction has sent DDL, has changed a setting, or has run functions whose cached plans depend on settings.
    /// The end of a request must then call `publish_own_changes`.
    #[inline]
    pub(crate) fn has_own_changes(&self) -> bool {
        self.own_changes.used().is_some()
    }

    /// Called at the end of a request, before the client gets ReadyForQuery. If the transaction has ended, tells all other
    /// sessions about its DDL. The order matters: once the client knows of the commit, it may use the new definitions over
    /// any other connection, and that statement must not be routed by the old ones.
    ///
    /// `is_last` is true if no later request is outstanding. Otherwise the changes are kept, since they may belong to that
    /// request.
    #[inline(never)]
    pub(crate) fn publish_own_changes(&mut self, ctx: &mut Ctx<'_>, end: RequestOutcome, is_last: bool) {
        let own = &mut *self.own_changes;
        if own.changes_logins && end != RequestOutcome::InTransaction {
            ctx.outdate_logins();
        }
        let segment = &ctx.shared.segment;
        let dbname = ctx.client.key().dbname();
        if own.names != NameMask::NONE && end != RequestOutcome::InTransaction {
            own.named_ddl.add_epoch(segment.catalog.invalidate(dbname, own.names));
            if let Some(report) = own.named_ddl.report(catalog_place(dbname)) {
                ctx.shared.tasks.push(WorkerTask::ReportDdl(Box::new(report)));
            }
            // Statements that are already buffered must see the DDL, too.
            ctx.client.forget_catalog_wait();
        } else if own.names != NameMask::NONE && own.has_pending_ddl {
            // The DDL is not committed, so the schema cache is still right, and no name is marked. But the prepared statements
            // that the session's connection keeps are affected already. Raising the catalog epoch, a counter of DDL, makes
            // connections drop such statements.
            own.named_ddl.add_epoch(segment.catalog.raise_epoch(catalog_place(dbname), NameMask::NONE));
        }
        own.has_pending_ddl &= !is_last;
        own.has_pending_path &= !is_last;
        if (end == RequestOutcome::Idle && is_last) || *own == OwnChanges::default() {
            self.own_changes.replace_with(None);
        }
    }
}

/// What has become of the transaction at the end of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestOutcome {
    Idle,
    /// The request has committed a transaction, and begun another one.
    Chained,
    InTransaction,
}

impl RequestOutcome {
    pub(crate) fn of(is_idle: bool, has_committed: bool) -> RequestOutcome {
        match (is_idle, has_committed) {
            (true, _) => RequestOutcome::Idle,
            (false, true) => RequestOutcome::Chained,
            (false, false) => RequestOutcome::InTransaction,
        }
    }
}

/// True if the text is DDL that runs no code of users and creates nothing temporary, like most steps of a migration. Such a
/// text leaves no session state, so the connection need not be examined afterwards. An event trigger could run any code, so
/// the database must be known to have none.
pub(crate) fn is_stateless_ddl(ctx: &Ctx<'_>, state: &ServerState, query: &ParsedQuery) -> bool {
    let has_ddl = |code: DdlCode| query.statements.iter().any(|it| it.ddl_code == code);
    let is_plain = |it: &Statement| {
        it.ddl_code != DdlCode::Any || matches!(it.kind, Kind::Begin(_) | Kind::Commit { .. })
    };
    let is_usual_path = |schemas: Vec<String>| {
        !(has_temporary_schema(&schemas) || (may_hide_builtins(&schemas) && has_ddl(DdlCode::Builtin)))
    };
    (has_ddl(DdlCode::None) || has_ddl(DdlCode::Builtin))
        && query.statements.iter().all(is_plain)
        && !has_temporary_objects(state)
        && !state.own_changes.names.intersects(NameMask::EVENT_TRIGGERS)
        && state.name_scope(ctx, query).path.schemas().is_some_and(is_usual_path)
        && !ctx.shared.event_triggers.may_exist(
            &ctx.shared.segment,
            ctx.client.key().dbname(),
            ctx.shared.micros(),
        )
}

/// True if a text provably leaves no session state, although DDL has changed its tables since the schema cache was loaded.
/// An example is an UPDATE that fills a new column. [`table_code`] has the proof.
pub(crate) fn is_stateless_migration(ctx: &Ctx<'_>, state: &ServerState, query: &ParsedQuery) -> bool {
    let is_plain = |it: &Statement| {
        it.adds_no_code
            || (!it.changes_definitions() && it.advisory.acquired == 0 && it.state_changes().next().is_none())
    };
    if !query.statements.iter().all(is_plain) || has_temporary_objects(state) {
        return false;
    }
    let segment = &ctx.shared.segment;
    let scope = state.name_scope(ctx, query);
    let input = table_code::Input {
        query,
        dbname: ctx.client.key().dbname(),
        scope: &scope,
        declared: &ctx.routes.declared,
        micros: ctx.shared.micros(),
    };
    scope.path.schemas().is_some_and(|schemas| !has_temporary_schema(&schemas))
        && table_code::leaves_no_state(segment, &input, state.own_changes.names)
}

/// True if a search path names the temporary schema, so that a CREATE without TEMP may create a temporary object.
fn has_temporary_schema(schemas: &[String]) -> bool {
    schemas.iter().any(|schema| schema.starts_with("pg_temp"))
}

/// True if the session may have temporary objects. Its DDL could then drop such an object, or depend on it and so create another
/// one.
fn has_temporary_objects(state: &ServerState) -> bool {
    state.temp_tables.is_any()
        || [PinCause::TemporaryObject, PinCause::SessionObject]
            .into_iter()
            .any(|cause| state.pinned.has(cause))
}

/// Returns the moment whose DDL the statement must see. A statement that has waited for the catalog keeps the moment at
/// which its wait began. Otherwise constant DDL in other sessions could make it wait forever.
fn arrival(ctx: &Ctx<'_>) -> Moment {
    match ctx.shared.catalog_arrivals.get(&ctx.client.slot()) {
        Some(arrival) if ctx.client.has_awaited_catalog() => *arrival,
        _ => Moment { epoch: ctx.catalog_epoch(), time: ctx.shared.micros() },
    }
}

/// Requests a check of the catalog if `freshness` calls for one. Fails with `WaitFor::Catalog` if the statement must wait
/// for it.
fn request_check(ctx: &mut Ctx<'_>, freshness: Freshness, row: &SchemaCacheRow) -> Result<(), WaitFor> {
    let Some((moment, max_wait)) = freshness.demand(row) else { return Ok(()) };
    let now = ctx.shared.micros();
    let arrival = arrival(ctx);
    let status = ctx.shared.catalog_checks.demand(row, moment, now);

    // The sessions of a worker share one request. It carries this client's credentials, with which the catalog process can
    // log in if its own user cannot.
    if status.must_send {
        let key = ctx.client.key();
        let login = ctx.client.checkout_request(Duration::ZERO);
        let newer = ctx.pool.passwords.newer_secret(key, login).map(|it| &**it);
        ctx.shared.tasks.push(WorkerTask::CheckCatalog(Box::new(CheckRequest {
            dbname: key.dbname().to_owned(),
            moment,
            worker: Some(ctx.shared.worker),
            is_read_only: ctx.client.is_read_only(),
            user: key.user.clone(),
            secret: newer.or(ctx.pool.secret_for(&key.user, login)).cloned(),
        })));
    }

    // Do not wait if the check has failed or has taken too long. The time counts from the worker's first request for the check,
    // so a check that hangs does not delay each new statement again.
    if status.since.is_none_or(|since| now >= since.min(arrival.time) + max_wait) {
        return Ok(());
    }
    ctx.client.begin_catalog_wait();
    ctx.shared.catalog_arrivals.insert(ctx.client.slot(), arrival);
    ctx.shared.catalog_waiters.insert(ctx.client.slot());
    Err(WaitFor::Catalog)
}
