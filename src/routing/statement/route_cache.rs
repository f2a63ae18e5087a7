//! What the sessions of a worker have found out about each text: its effects, its route, and the size of its batches.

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

/// Approximate limit for the memory of all plans of a worker: about 50,000 of them.
const MAX_BYTES: usize = 32 << 20;

/// Least growth between two searches for the plans of forgotten texts.
const MIN_GROWTH: usize = 256 << 10;

/// Prepared forms of one plan. They differ in comments, and in literals that stay in the text.
const MAX_FORMS: usize = 4;

/// Bytes above which a walk is not kept for similar texts.
const MAX_WALK_BYTES: usize = 8 << 10;

/// Microseconds for which a plan is used without a look at its model, while that is being checked.
const WHILE_CHECKED: u64 = 20_000;

/// Where a plain statement goes: one that changes no session state, and leaves none on its server connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CachedRoute {
    /// A read. `reads_time`: it may return the start time of the transaction, which differs between nodes.
    AnyNode { reads_time: bool },
    /// `rule`: number of the routing rule, for statistics.
    Primary { write: WriteKind, rule: u8 },
}

/// All that a plan depends on, besides the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RouteKey {
    /// [`ParsedQuery::id`].
    pub query: usize,
    /// [`NameScope::id`].
    pub names: u64,
    pub routing: RoutingScope,
}

/// The effects of a text in one scope, and the decisions that follow from them for sessions without special state.
#[derive(Debug)]
pub struct RouteEntry {
    key: RouteKey,
    query: WeakQueryId,
    /// The text is a read that leaves no trace, so a second run may replace the first one.
    pub is_repeatable: bool,
    /// All statements provably write nothing, so a cancel request loses nothing.
    pub is_proven_read: bool,
    pub effects: Effects,
    /// Index of the catalog epoch of its database.
    place: usize,
    /// Version and epoch of the newest model that has these effects.
    version: Cell<u64>,
    epoch: Cell<u64>,
    /// Until then, only a higher epoch requires a look at the model.
    trusted_until: Cell<Instant>,
    route: Cell<Option<CachedRoute>>,
    /// [`Effects::commit_places`].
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
    /// Creates a plan without a route, which is not in a cache yet.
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

    /// True if the plan may be used without a look at the model.
    #[inline(always)]
    pub fn is_trusted(&self, segment: &Segment, now: Instant) -> bool {
        now < self.trusted_until.get() && segment.catalog.epoch(self.place) <= self.epoch.get()
    }

    /// Returns the definitions that the effects rest on.
    #[inline]
    pub fn basis(&self) -> Basis {
        Basis { place: self.place, epoch: self.epoch.get(), names: self.effects.depends_on }
    }

    /// Returns the route of a plain statement.
    #[inline]
    pub fn route(&self) -> Option<CachedRoute> {
        self.route.get()
    }

    /// Returns the newest commit that a standby must have for the text.
    #[inline]
    pub fn required_commit<'a>(&self, segment: &Segment, dbname: impl FnOnce() -> &'a str) -> u64 {
        segment
            .commit_log
            .last_commit_in(self.commit_places.get_or_init(|| self.effects.commit_places(segment, dbname())))
    }

    /// True if any node may serve the text.
    pub fn is_balanced(&self) -> bool {
        matches!(self.route(), Some(CachedRoute::AnyNode { .. }))
    }

    /// Records that the statement is plain.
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

    /// True for a read with a description that only a change of its tables can outdate.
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

    /// True for a statement that may be sent together with others once its executions are known to be short.
    #[inline]
    pub fn awaits_batches(&self) -> bool {
        self.batch_group().is_ok() && self.batch_limit.get() <= 1
    }

    /// Returns the newest prepared form that `fits`.
    #[inline]
    pub fn find_form(&self, mut fits: impl FnMut(&PreparedForm) -> bool) -> Option<Rc<PreparedForm>> {
        self.forms.borrow().iter().find(|form| fits(form)).cloned()
    }

    /// Returns a plan for the same text as unknown code.
    pub fn without_facts(&self, lookup: &Lookup<'_>) -> RouteEntry {
        RouteEntry::new(lookup, self.effects.clone().without_facts())
    }

    /// Returns the plan of a read in this group that may run in batches of this size.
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

/// True for a table, a view of users, or a catalog of definitions. Other catalogs may show the session itself, or call functions.
fn has_stored_rows(relation: &UsedRelation) -> bool {
    const DEFINITIONS: &str = "pg_am pg_attrdef pg_attribute pg_class pg_collation pg_constraint pg_database pg_depend pg_description \
        pg_enum pg_extension pg_index pg_inherits pg_namespace pg_opclass pg_proc pg_range pg_sequence pg_trigger pg_type";
    match relation.kind {
        RelationKind::Table | RelationKind::View => true,
        RelationKind::Catalog => DEFINITIONS.split(' ').any(|name| name == &*relation.name.name),
        _ => false,
    }
}

/// The definitions that the effects of some statements rest on: names, as they were in a catalog epoch.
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

/// A text, and the session that needs its plan.
pub struct Lookup<'a> {
    pub query: &'a ParsedQuery,
    pub dbname: &'a str,
    pub scope: &'a NameScope,
    pub routing: RoutingScope,
    pub declared: &'a Declarations,
    /// The session belongs to a read-only endpoint.
    pub is_read_only: bool,
    /// When the statement began to wait, or else the present.
    pub arrival: Moment,
    /// Current time: on the worker's clock, and on the clock that all processes share.
    pub now: Instant,
    pub micros: u64,
}

impl Lookup<'_> {
    fn key(&self) -> RouteKey {
        RouteKey { query: self.query.id(), names: self.scope.id(self.dbname), routing: self.routing }
    }

    /// Returns the effects by the current model, and the row of that model.
    fn effects(&self, segment: &Segment) -> (Effects, SchemaCacheRow) {
        let (mut effects, row) = read_schema_cache(segment, self.dbname, |schema_cache| {
            Effects::of(self.query, self.scope, schema_cache, self.declared)
        });
        if row.is_from_standby && effects.depends_on != NameMask::NONE {
            // The primary may have newer definitions.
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

/// Returns the custom settings that the functions, views and policies of a database name.
pub fn custom_settings(segment: &Segment, dbname: &str) -> Vec<Box<str>> {
    read_schema_cache(segment, dbname, |schema_cache| schema_cache.get(Key::CustomSettings))
        .0
        .unwrap_or_default()
}

/// The effects of some statements in one scope, by one version of the model.
struct Walked {
    scope: (u64, RoutingScope),
    version: u64,
    statements: Vec<Statement>,
    effects: Effects,
}

/// The plans of one worker.
#[derive(Default)]
pub struct RouteCache {
    entries: HashMap<RouteKey, Rc<RouteEntry>>,
    /// The last walks through a model, by a hash of their relations. Texts with other aliases or lengths of lists have equal effects.
    walks: HashMap<u8, Walked>,
    /// Memory of the plans after the last cleaning, and of those added since.
    kept_bytes: usize,
    added_bytes: usize,
}

impl RouteCache {
    /// Estimates the memory of all plans in bytes.
    pub fn memory(&self) -> usize {
        self.kept_bytes + self.added_bytes
    }

    /// Returns a plan, which may be outdated.
    #[inline]
    pub fn get(&self, key: &RouteKey) -> Option<&Rc<RouteEntry>> {
        self.entries.get(key)
    }

    /// Returns the plans of a text in all scopes.
    pub fn entries_of(&self, query: &ParsedQuery) -> impl Iterator<Item = &Rc<RouteEntry>> {
        self.entries.values().filter(|entry| entry.key.query == query.id())
    }

    /// Returns the plan by the newest model, whether that model may be used, and its row.
    pub fn look_up(
        &mut self,
        segment: &Segment,
        lookup: &Lookup<'_>,
    ) -> (Rc<RouteEntry>, Freshness, SchemaCacheRow) {
        let row = find_row(segment, lookup.dbname);
        let key = lookup.key();
        let (entry, row) = match self.entries.get(&key).cloned() {
            Some(known) if known.version.get() == row.version => (known, row),
            known => {
                let (effects, row) = self.effects(segment, lookup, key, row);
                (self.renew(known, lookup, effects), row)
            }
        };
        let needs_schema_cache = entry.effects.depends_on != NameMask::NONE;
        entry.version.set(row.version);
        entry.epoch.set(if needs_schema_cache { row.epoch } else { u64::MAX });
        let is_marked = entry.basis().has_changed(segment);
        let row = if row.is_for_standbys && !lookup.is_read_only {
            SchemaCacheRow { version: 0, ..row }
        } else {
            row
        };
        let freshness = Freshness::of(&row, &entry.effects, is_marked, lookup.arrival, lookup.micros);
        debug_assert!(
            !(is_marked && row.epoch < lookup.arrival.epoch) || matches!(freshness, Freshness::Outdated(_)),
            "a statement accepts no model from before DDL on its names"
        );
        // Other statements have not waited, so the model may be too old for them.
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

    /// Returns the effects of a text, and the row of their model. `row`: the current model's row.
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

    /// Keeps a plan if its effects have not changed, and replaces it otherwise.
    fn renew(
        &mut self,
        known: Option<Rc<RouteEntry>>,
        lookup: &Lookup<'_>,
        effects: Effects,
    ) -> Rc<RouteEntry> {
        let entry = Rc::new(match known {
            Some(known) if known.effects == effects => return known,
            Some(known) => {
                // Sessions may still refer to it.
                known.trusted_until.set(lookup.now);
                RouteEntry { batch_limit: known.batch_limit.clone(), ..RouteEntry::new(lookup, effects) }
            }
            None => RouteEntry::new(lookup, effects),
        });
        self.reserve(entry.memory());
        self.entries.insert(entry.key, Rc::clone(&entry));
        entry
    }

    /// Lets a plan keep a prepared form.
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

    fn reserve(&mut self, bytes: usize) {
        if self.added_bytes > (self.kept_bytes / 4).max(MIN_GROWTH) {
            self.clean();
        }
        self.added_bytes += bytes;
    }

    /// Drops the plans of forgotten texts. If the rest is too large, the half that was used longest ago follows.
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
