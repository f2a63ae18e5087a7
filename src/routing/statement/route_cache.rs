//! The route cache: what the sessions of one worker have found out about each SQL text.
//!
//! A *route* says on which servers a statement may run. To find it, pgbalancer looks up the statement's tables and functions
//! in the schema cache, its copy of the system catalogs. That yields the [`Effects`]: what the statement reads, writes and
//! leaves on its connection. Then it applies the routing rules. That is too expensive for every execution, so the results are
//! kept in a [`RouteEntry`]. The entry also collects what the executions have shown: whether preparing the text pays, and how
//! large its *batches* may be, in which reads of several sessions are sent to a server together.
//!
//! Texts that differ only in literals and comments share a parse result, and therefore an entry. The key also has the
//! database, the search path and the endpoint (the configuration and servers that a port and a database name stand for),
//! because `SELECT * FROM orders` can mean different tables in two sessions. Together, these are the *scope* of the entry.
//!
//! DDL can make an entry wrong, for example by replacing a function with one that writes. So an entry is used directly only
//! while [`RouteEntry::is_trusted`] holds: for at most a second, and only until DDL raises the catalog epoch of its
//! database. After that, [`RouteCache::look_up`] validates it against the schema cache. `routing/catalog/mod.rs` explains
//! epochs, and when the schema cache itself may be used.

use std::cell::{Cell, OnceCell, RefCell};
use std::hash::BuildHasher;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use foldhash::fast::FixedState;

use super::batch_limit::BatchLimit;
use super::preparation::Preparation;
use super::prepared_form::PreparedForm;
use crate::catalog::effects::{Declarations, Effects, UsedRelation};
use crate::catalog::freshness::{CHECK_INTERVAL, Freshness, Moment};
use crate::catalog::schema_cache::{Key, RelationKind, Volatility};
use crate::catalog::scope::NameScope;
use crate::catalog::store::{find_row, read_schema_cache};
use base::types::RoutingScope;
use sql::{Fingerprint, Kind, ParsedQuery, Statement, WeakQueryId, WriteKind};
use state::shm::{NameMask, SchemaCacheRow, Segment, Unbatched, catalog_place};

/// Approximate limit for the memory of a worker's route cache. It is enough for about 50,000 entries.
const MAX_BYTES: usize = 32 << 20;

/// The cache must grow by at least this many bytes before it is searched for unused entries again.
const MIN_GROWTH: usize = 256 << 10;

/// Number of prepared forms that an entry keeps. A form is the text with parameters in place of literals. Forms differ in
/// comments, and in the literals that stay in the text.
const MAX_FORMS: usize = 4;

/// Statements and effects that are larger than this are not kept in `RouteCache::walks`.
const MAX_WALK_BYTES: usize = 8 << 10;

/// Microseconds for which an entry is trusted while a check of its schema cache is due. The time is short, so that the entry
/// soon sees the result of that check.
const WHILE_CHECKED: u64 = 20_000;

/// Where a plain statement goes. A statement is *plain* if it changes no session state, and leaves none on its server
/// connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CachedRoute {
    /// A read that may be load balanced. `reads_time` is true if it may return the start time of the transaction, as `now()`
    /// does. That time differs between the nodes of one transaction.
    AnyNode { reads_time: bool },
    /// A statement for the primary. `rule` is the number of the routing rule that says so, for the statistics.
    Primary { write: WriteKind, rule: u8 },
}

/// Everything that an entry depends on, apart from the schema cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RouteKey {
    /// [`ParsedQuery::id`].
    pub query: usize,
    /// [`NameScope::id`].
    pub names: u64,
    pub routing: RoutingScope,
}

/// The effects of a text in one scope, and the decisions that follow from them for any session without special state.
#[derive(Debug)]
pub struct RouteEntry {
    key: RouteKey,
    query: WeakQueryId,
    /// True for a read that leaves no trace. If its prepared form fails, the original can run instead without anybody
    /// noticing.
    pub is_repeatable: bool,
    /// True if all statements provably write nothing, so that cancelling them loses nothing.
    pub is_proven_read: bool,
    pub effects: Effects,
    /// Index of the catalog epoch of its database in shared memory.
    place: usize,
    /// Version and epoch of the newest schema cache that is known to yield these effects.
    version: Cell<u64>,
    epoch: Cell<u64>,
    /// Until this time, the entry needs no validation unless DDL raises the catalog epoch.
    trusted_until: Cell<Instant>,
    route: Cell<Option<CachedRoute>>,
    /// The slots of the commit log that record writes to the tables that the text reads ([`Effects::commit_places`]).
    commit_places: OnceCell<Vec<u64>>,
    /// Statements of the same group may be sent to a server together.
    batch_group: Cell<Result<NonZeroU64, Unbatched>>,
    /// Size of the batches in which it may run.
    pub batch_limit: BatchLimit,
    pub preparation: RefCell<Preparation>,
    /// The last prepared forms of its texts, the newest one first.
    forms: RefCell<Vec<Rc<PreparedForm>>>,
}

impl RouteEntry {
    /// Creates an entry that has no route yet. The caller decides whether it goes into the cache.
    fn new(lookup: &Lookup<'_>, effects: Effects) -> RouteEntry {
        RouteEntry {
            key: lookup.key(),
            query: lookup.query.weak_id(),
            is_repeatable: lookup.query.single().is_some_and(|it| is_repeatable(it, &effects)),
            is_proven_read: effects.proves_read(lookup.query),
            effects,
            place: catalog_place(lookup.dbname),
            version: Cell::new(0),
            epoch: Cell::new(0),
            trusted_until: Cell::new(lookup.now),
            route: Cell::new(None),
            commit_places: OnceCell::new(),
            batch_group: Cell::new(Err(Unbatched::Table)),
            batch_limit: BatchLimit::default(),
            preparation: RefCell::default(),
            forms: RefCell::default(),
        }
    }

    #[inline]
    pub fn key(&self) -> &RouteKey {
        &self.key
    }

    /// Returns a hash of its database and its text that is the same in all workers.
    #[inline]
    pub fn text_key(&self, text: Fingerprint) -> u64 {
        text.key ^ self.place as u64
    }

    /// True if the entry may be used without consulting the schema cache: it was validated recently, and no DDL has raised
    /// the catalog epoch of its database since.
    #[inline(always)]
    pub fn is_trusted(&self, segment: &Segment, now: Instant) -> bool {
        now < self.trusted_until.get() && segment.catalog.epoch(self.place) <= self.epoch.get()
    }

    /// Returns the definitions from which the effects were derived, so that the caller can find out later whether DDL has
    /// changed them.
    #[inline]
    pub fn basis(&self) -> Basis {
        Basis { place: self.place, epoch: self.epoch.get(), names: self.effects.depends_on }
    }

    /// Returns the cached route; `None` if the statement is not plain, or if no session has routed it yet.
    #[inline]
    pub fn route(&self) -> Option<CachedRoute> {
        self.route.get()
    }

    /// Returns the number of the last commit that may have written to the tables that the text reads. A standby must have
    /// replayed that commit before it may serve the text.
    #[inline]
    pub fn required_commit<'a>(&self, segment: &Segment, dbname: impl FnOnce() -> &'a str) -> u64 {
        segment
            .commit_log
            .last_commit_in(self.commit_places.get_or_init(|| self.effects.commit_places(segment, dbname())))
    }

    /// Returns the last commit to the tables of the text themselves; `None` if they are not known.
    pub fn last_table_commit(&self, segment: &Segment) -> Option<u64> {
        let places = self.commit_places.get().filter(|_| !self.effects.reads_any)?;
        Some(segment.commit_log.last_table_commit_in(places))
    }

    /// True if any node may serve the text.
    pub fn is_balanced(&self) -> bool {
        matches!(self.route(), Some(CachedRoute::AnyNode { .. }))
    }

    /// Stores the route of a plain statement, and its batch group or the reason why it has none.
    pub fn set_route(&self, route: CachedRoute, batch_group: Result<NonZeroU64, Unbatched>) {
        self.route.set(Some(route));
        self.batch_group.set(batch_group);
    }

    /// Returns a number that is equal for statements that may be sent together.
    ///
    /// # Errors
    /// The statement must be sent alone.
    #[inline]
    pub fn batch_group(&self) -> Result<NonZeroU64, Unbatched> {
        self.batch_group.get()
    }

    /// True for a read whose parameter and column types can change only through DDL on its tables. That excludes reads that
    /// call functions of users, since such a function can be replaced by one with another result type.
    pub fn has_lasting_description(&self) -> bool {
        self.is_repeatable
            && self.is_proven_read
            && !self.effects.has_immutable_code
            && self.effects.user_function().is_none()
    }

    /// True for a read that may run in a batch and has been fast so far.
    #[inline]
    pub fn is_short_read(&self) -> bool {
        self.batch_limit.get() > 1 && self.batch_group().is_ok()
    }

    /// True for a statement that qualifies for batches but still runs alone, because its executions are not known to be
    /// short.
    #[inline]
    pub fn awaits_batches(&self) -> bool {
        self.batch_group().is_ok() && self.batch_limit.get() <= 1
    }

    /// Returns the newest prepared form that `fits`.
    #[inline]
    pub fn find_form(&self, mut fits: impl FnMut(&PreparedForm) -> bool) -> Option<Rc<PreparedForm>> {
        self.forms.borrow().iter().find(|form| fits(form)).cloned()
    }

    /// Returns a separate entry that treats the same text as unknown code, which may read and write anything. A session uses
    /// it when it cannot rely on the schema cache.
    pub fn without_facts(&self, lookup: &Lookup<'_>) -> RouteEntry {
        RouteEntry::new(lookup, self.effects.clone().without_facts())
    }

    /// Returns the entry of a read in this group that may run in batches of this size.
    #[cfg(any(test, feature = "fixtures"))]
    pub fn batched_read(group: u64, batch_limit: i16) -> Rc<RouteEntry> {
        let query = sql::parse_query("SELECT 1");
        let scope = NameScope::default();
        let declared = Declarations::default();
        let entry =
            RouteEntry::new(&crate::catalog::fixtures::lookup(&query, &scope, &declared), Effects::default());
        entry.set_route(CachedRoute::AnyNode { reads_time: false }, Ok(NonZeroU64::new(group).unwrap()));
        entry.batch_limit.allow(batch_limit);
        Rc::new(entry)
    }

    fn memory(&self) -> usize {
        size_of::<(RouteKey, RouteEntry)>()
            + self.effects.memory()
            + self.forms.borrow().iter().map(|form| form.memory()).sum::<usize>()
    }
}

/// True if running the statement twice is the same as running it once: it is a SELECT whose objects are all known, and that
/// writes nothing, locks no rows, calls no volatile function and changes no session state.
fn is_repeatable(statement: &Statement, effects: &Effects) -> bool {
    let is_read = statement.kind == Kind::Select
        && !(statement.modifies || statement.row_locks)
        && statement.set_config.is_empty()
        && statement.signaled.is_none();
    is_read
        && !(effects.lacks_facts || effects.has_missing_name || effects.shows_calls)
        && effects.calls.iter().all(|call| call.volatility <= Volatility::StableUserDefined)
        && effects.relations.iter().all(has_stored_rows)
        && effects.writing_function.is_none()
        && effects.row_locks.is_none()
        && effects.states.is_empty()
        && !effects.sets_locally
}

/// True for a table, a view of users, or a system catalog that stores definitions. Other system relations can show the state
/// of the session itself, as `pg_prepared_statements` does, or call functions.
fn has_stored_rows(relation: &UsedRelation) -> bool {
    const DEFINITIONS: &str = "pg_am pg_attrdef pg_attribute pg_class pg_collation pg_constraint pg_database pg_depend pg_description \
        pg_enum pg_extension pg_index pg_inherits pg_namespace pg_opclass pg_proc pg_range pg_sequence pg_trigger pg_type";
    match relation.kind {
        RelationKind::Table | RelationKind::View => true,
        RelationKind::Catalog => DEFINITIONS.split(' ').any(|name| name == &*relation.name.name),
        _ => false,
    }
}

/// The definitions from which the effects of some statements were derived: a set of names, as of one catalog epoch.
#[derive(Clone, Copy, Debug)]
pub struct Basis {
    place: usize,
    epoch: u64,
    names: NameMask,
}

impl Basis {
    /// Returns the basis of these statements together with others of the same database.
    #[inline]
    pub fn join(self, other: Basis) -> Basis {
        Basis { epoch: self.epoch.min(other.epoch), names: self.names | other.names, ..self }
    }

    /// True if DDL may have changed one of the definitions.
    #[inline]
    pub fn has_changed(self, segment: &Segment) -> bool {
        segment.catalog.has_changed_since(self.place, self.epoch, self.names)
    }
}

/// A text, and what the cache must know about the session that needs its entry.
pub struct Lookup<'a> {
    pub query: &'a ParsedQuery,
    pub dbname: &'a str,
    pub scope: &'a NameScope,
    pub routing: RoutingScope,
    pub declared: &'a Declarations,
    /// The session has connected to a port or database name whose sessions must never write.
    pub is_read_only: bool,
    /// When the statement began to wait for the schema cache, or the present if it has not waited. Later DDL does not
    /// concern it.
    pub arrival: Moment,
    /// Current time: on the worker's clock, and on the clock that all processes share.
    pub now: Instant,
    pub micros: u64,
}

impl Lookup<'_> {
    fn key(&self) -> RouteKey {
        RouteKey { query: self.query.id(), names: self.scope.id(self.dbname), routing: self.routing }
    }

    /// Derives the effects of the text from the current schema cache. Also returns the row that tells version and age of
    /// that cache.
    fn effects(&self, segment: &Segment) -> (Effects, SchemaCacheRow) {
        let (mut effects, row) = read_schema_cache(segment, self.dbname, |schema_cache| {
            Effects::of(self.query, self.scope, schema_cache, self.declared)
        });
        if row.is_from_standby && effects.depends_on != NameMask::NONE {
            // This schema cache was loaded from a standby, so the primary may have newer definitions. A view may read other
            // tables by now, and a write may fire a new trigger. So a read depends on all tables, and whatever may write
            // counts as unknown code.
            effects.reads_any = true;
            if !effects.written.is_empty()
                || effects.user_function().is_some_and(|it| it.volatility.may_write())
            {
                effects = effects.without_facts();
            }
        }
        (effects, row)
    }
}

/// Returns the names of the custom settings, such as `app.tenant`, that the functions, views and policies of a database use.
pub fn custom_settings(segment: &Segment, dbname: &str) -> Vec<Box<str>> {
    read_schema_cache(segment, dbname, |schema_cache| schema_cache.get(Key::CustomSettings))
        .0
        .unwrap_or_default()
}

/// The result of one walk through the schema cache: the effects of some statements, in one scope and for one version.
struct Walked {
    scope: (u64, RoutingScope),
    version: u64,
    statements: Vec<Statement>,
    effects: Effects,
}

/// The route cache of one worker.
#[derive(Default)]
pub struct RouteCache {
    entries: HashMap<RouteKey, Rc<RouteEntry>>,
    /// Recent results of walks through the schema cache, by a hash of the relations in the text. An ORM sends many texts
    /// that differ only in aliases or in the length of a list. Each needs its own entry, but their effects are equal.
    walks: HashMap<u8, Walked>,
    /// Memory of the entries that the last call of `clean` has kept, and of those added since.
    kept_bytes: usize,
    added_bytes: usize,
}

impl RouteCache {
    /// Estimates the memory of all entries in bytes.
    pub fn memory(&self) -> usize {
        self.kept_bytes + self.added_bytes
    }

    /// Returns an entry without validating it. The caller must check [`RouteEntry::is_trusted`].
    #[inline]
    pub fn get(&self, key: &RouteKey) -> Option<&Rc<RouteEntry>> {
        self.entries.get(key)
    }

    /// Returns the entries of a text in all scopes.
    pub fn entries_of(&self, query: &ParsedQuery) -> impl Iterator<Item = &Rc<RouteEntry>> {
        self.entries.values().filter(|entry| entry.key.query == query.id())
    }

    /// Returns the entry for a text according to the newest schema cache, and renews the time for which it is trusted.
    ///
    /// That schema cache may itself be too old. The [`Freshness`] tells the caller whether it may use the entry, or must
    /// first wait for a check of the catalog. The row has version and age of the schema cache.
    pub fn look_up(
        &mut self,
        segment: &Segment,
        lookup: &Lookup<'_>,
    ) -> (Rc<RouteEntry>, Freshness, SchemaCacheRow) {
        // The effects of a known entry still hold if the schema cache has not been replaced. Otherwise they are derived
        // again.
        let row = find_row(segment, lookup.dbname);
        let key = lookup.key();
        let (entry, row) = match self.entries.get(&key).cloned() {
            Some(known) if known.version.get() == row.version => (known, row),
            known => {
                let (effects, row) = self.effects(segment, lookup, key, row);
                (self.renew(known, lookup, effects), row)
            }
        };

        // A text such as `SELECT 1` names no object, so no DDL can affect it. The highest epoch keeps its entry trusted.
        let needs_schema_cache = entry.effects.depends_on != NameMask::NONE;
        entry.version.set(row.version);
        entry.epoch.set(if needs_schema_cache { row.epoch } else { u64::MAX });

        // Decide whether the schema cache is new enough for this statement. One that was loaded only for read-only endpoints
        // has never been compared with the primary, so for other sessions it counts as missing.
        let is_marked = entry.basis().has_changed(segment);
        let row = if row.is_for_standbys && !lookup.is_read_only {
            SchemaCacheRow { version: 0, ..row }
        } else {
            row
        };
        let freshness = Freshness::of(&row, &entry.effects, is_marked, lookup.arrival, lookup.micros);
        debug_assert!(
            !(is_marked && row.epoch < lookup.arrival.epoch) || matches!(freshness, Freshness::Outdated(_)),
            "a statement accepts no schema cache from before DDL on its names"
        );

        // Decide for how long other statements may use the entry without this validation. The statement above may have
        // arrived before some DDL and can ignore it, but later ones cannot, so the decision is repeated for the present
        // moment. A text with an unknown name is never trusted, because the object may be created over another connection at
        // any time.
        let present = Moment { epoch: u64::MAX, time: lookup.micros };
        let trusted_for = match Freshness::of(&row, &entry.effects, is_marked, present, lookup.micros) {
            _ if !needs_schema_cache => CHECK_INTERVAL,
            _ if entry.effects.has_missing_name => 0,
            Freshness::Current => row.checked_at.saturating_add(row.interval) - lookup.micros,
            Freshness::Due(_) => WHILE_CHECKED,
            Freshness::Doubtful(_) | Freshness::Outdated(_) => 0,
        };
        entry.trusted_until.set(lookup.now + Duration::from_micros(trusted_for.min(CHECK_INTERVAL)));
        (entry, freshness, row)
    }

    /// Returns the effects of a text, and the row of the schema cache from which they are. Reuses a recent walk for equal
    /// statements if there is one. `row` describes the current schema cache.
    fn effects(
        &mut self,
        segment: &Segment,
        lookup: &Lookup<'_>,
        key: RouteKey,
        row: SchemaCacheRow,
    ) -> (Effects, SchemaCacheRow) {
        let query = lookup.query;
        let scope = (key.names, key.routing);
        let place = FixedState::default().hash_one((scope, query.single().map(|it| &it.relations))) as u8;
        if let Some(last) = self.walks.get(&place)
            && last.scope == scope
            && last.version == row.version
            && query.is_parsed()
            && last.statements == query.statements
        {
            return (last.effects.clone(), row);
        }
        let (effects, row) = lookup.effects(segment);
        if query.is_parsed() && row.version != 0 && query.memory() + effects.memory() <= MAX_WALK_BYTES {
            self.walks.insert(
                place,
                Walked {
                    scope,
                    version: row.version,
                    statements: query.statements.clone(),
                    effects: effects.clone(),
                },
            );
        }
        (effects, row)
    }

    /// Returns the known entry if its effects are unchanged, so that DDL on other objects does not discard its route and its
    /// measurements. Otherwise stores a new entry, which inherits only the batch limit.
    fn renew(
        &mut self,
        known: Option<Rc<RouteEntry>>,
        lookup: &Lookup<'_>,
        effects: Effects,
    ) -> Rc<RouteEntry> {
        let entry = Rc::new(match known {
            Some(known) if known.effects == effects => return known,
            Some(known) => {
                // Sessions may still hold the old entry, and must notice that it is no longer valid.
                known.trusted_until.set(lookup.now);
                RouteEntry { batch_limit: known.batch_limit.clone(), ..RouteEntry::new(lookup, effects) }
            }
            None => RouteEntry::new(lookup, effects),
        });
        self.reserve(entry.memory());
        self.entries.insert(entry.key, Rc::clone(&entry));
        entry
    }

    /// Stores a prepared form in an entry. If the entry has too many forms, its oldest one is dropped.
    pub fn add_form(&mut self, entry: &RouteEntry, form: PreparedForm) -> Rc<PreparedForm> {
        self.reserve(form.memory());
        let form = Rc::new(form);
        let mut forms = entry.forms.borrow_mut();
        forms.insert(0, Rc::clone(&form));
        if forms.len() > MAX_FORMS
            && let Some(oldest) = forms.pop()
        {
            self.added_bytes = self.added_bytes.saturating_sub(oldest.memory());
        }
        form
    }

    /// Accounts for memory that is about to be added. Cleaning visits all entries, so it runs only after the cache has grown
    /// by a quarter.
    fn reserve(&mut self, bytes: usize) {
        if self.added_bytes > (self.kept_bytes / 4).max(MIN_GROWTH) {
            self.clean();
        }
        self.added_bytes += bytes;
    }

    /// Drops the entries whose texts have left the parse cache, since nobody can find them any more. While the rest is still
    /// too large, drops its older half. Each validation renews `trusted_until`, so that time tells roughly when an entry was
    /// last used.
    fn clean(&mut self) {
        let memory = |entries: &HashMap<_, Rc<RouteEntry>>| {
            entries.values().map(|entry| entry.memory()).sum::<usize>()
        };
        self.entries.retain(|_, entry| entry.query.is_alive());
        while memory(&self.entries) > MAX_BYTES {
            let mut times: Vec<Instant> =
                self.entries.values().map(|entry| entry.trusted_until.get()).collect();
            let median = *times.select_nth_unstable(self.entries.len() / 2).1;
            self.entries.retain(|_, entry| entry.trusted_until.get() > median);
        }
        self.kept_bytes = memory(&self.entries);
        self.added_bytes = 0;
    }
}
