//! Relation cache: catalog properties of functions and relations, per worker and database.
//!
//! Workers share their answers in shared memory (`enable_shared_relcache`). The cache sends no queries
//! itself: on a miss the session runs [`RelCache::question_sql`] on a node and stores the answer with `put`. Answers
//! hold for every search_path, because a name without a schema is looked up in all schemas and the strictest
//! answer wins. DDL that passes through any worker invalidates the answers of its database in all workers.
//! Answers expire, too, since a migration may connect directly.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::Hash;
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use lru::LruCache;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::found_state::FoundState;
use super::known_functions::{SYSTEM_PREFIXES, VALUE_GENERATORS};
use super::left_state::{LeftState, LeftStates, SEPARATOR, decode_hex, qualified, reached_code_sql};
use crate::config::Config;
use crate::shm::{CatalogKey, Segment};
use crate::sql::{
    Access, Columns, Name, ParseOutcome, ParsedQuery, StateChange, Statement, can_parse, parse_query,
    quote_literal,
};
use crate::types::NodeId;

/// A question that only a server can answer. Only `Function` and `Relation` are cached here.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Question {
    /// Volatility of the functions with this name.
    Function(Name),
    /// Properties of the relations with this name.
    Relation(Name),
    /// Temporary objects of this session.
    Temporary,
    /// WAL insert position of the primary.
    InsertLsn,
    /// WAL replay position of this node, which must reach the given one.
    ReplayLsn(NodeId, u64),
    /// True if this node is a standby.
    InRecovery(NodeId),
    /// Session settings that influence query results; part of the key of the query cache.
    /// Includes the custom settings with these names.
    Settings(Vec<Box<str>>),
    /// Columns and defaults of this table, for native replication, which caches them itself.
    Columns(Name),
    /// State of the session's connection to this node.
    SessionState { node: NodeId, with_settings: bool },
}

impl Question {
    /// Returns the question about a function or a relation.
    pub fn about(access: Access, name: &Name) -> Question {
        match access {
            Access::Call => Question::Function(name.clone()),
            Access::Read | Access::Write => Question::Relation(name.clone()),
        }
    }
}

/// Volatility of all functions with a given name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Volatility {
    /// All are immutable: the result depends on the arguments only.
    Immutable,
    /// None is volatile, and all that are merely stable are built in.
    StableBuiltin,
    /// None is volatile, but a user-defined one is stable: it may read any table, and the time.
    StableUserDefined,
    /// The same, but the source of these functions does not mention the time.
    StableWithoutTime,
    /// A built-in one is volatile: it writes no table and creates nothing that outlives the statement.
    VolatileBuiltin,
    /// A user-defined one is volatile, or no such function exists: it may do anything.
    Volatile,
    /// The catalog could not be read: it may do anything.
    Unreadable,
}

/// Combined properties of all relations with a given name.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Relation {
    /// One is unlogged, or has an unlogged partition or child.
    pub unlogged: bool,
    /// One is in `pg_catalog` or `information_schema`.
    pub catalog: bool,
    /// One is a sequence. On a standby its value may be up to 32 ahead.
    pub sequence: bool,
    /// A write may change other tables, or the same rows under another relation name.
    /// Set for triggers, cascades, rules, views, partitions and inheritance.
    pub writes_elsewhere: bool,
    /// One has row security, so that roles see different rows, or is a foreign table.
    pub role_dependent: bool,
    /// A read of it may call a function of users without naming it: through an operator, a cast or a domain of this
    /// database, or as `relation.function`. Immutable functions and those in C do not count.
    pub may_hide_calls: bool,
    /// An insert may notice that it shares its transaction: one has triggers, rules or deferrable constraints, or its defaults
    /// and constraints call other functions than plain ones.
    pub has_insert_code: bool,
    /// Parsed definitions of the views among them.
    pub views: Option<Rc<ParsedQuery>>,
}

/// Cached catalog of the session's database. `None` means that a server must be queried.
pub trait Catalog {
    /// Returns the volatility of `function`.
    fn function(&self, function: &Name) -> Option<Volatility>;
    /// Returns the properties of `relation`.
    fn relation(&self, relation: &Name) -> Option<Relation>;
    /// Returns the session state that this use of a function or a relation may leave.
    fn left_state(&self, access: Access, name: &Name) -> Option<Vec<LeftState>>;
}

/// Relation cache of one worker.
pub struct RelCache {
    // Contains only databases that a server admitted a session to, so clients cannot make it grow.
    databases: Vec<Database>,
    places: HashMap<Box<str>, usize, RandomState>,
    /// Index of the database used last.
    last: usize,
    size: usize,
    expire: Option<Duration>,
    /// Shared memory with the catalog epoch of each database.
    segment: Segment,
    /// Exchanges answers with other workers (`enable_shared_relcache`).
    shared: bool,
    /// Value of `function_state_list`.
    declared: Rc<str>,
}

struct Database {
    name: Box<str>,
    /// Index of its catalog epoch in shared memory.
    place: usize,
    /// Catalog epoch that the answers belong to.
    epoch: u64,
    /// See [`RelCache::state`].
    state: u64,
    /// Time of the oldest answer since the last invalidation.
    oldest: Option<Instant>,
    functions: Answers<Volatility>,
    relations: Answers<Relation>,
    /// Questions without an answer in shared memory, and when that was last checked.
    missed: LruCache<Question, Instant, RandomState>,
}

/// Interval at which shared memory is checked again for a missing answer.
/// Without it, statements that go to the primary anyway, and so never query the catalog, would check each
/// time.
const MISS_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Lifetime of answers without `relcache_expire`, if an old answer could show one client the state or the rows of another.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(60);

/// Returns the time after which answers expire, if any.
pub fn lifetime(config: &Config) -> Option<Duration> {
    let must_expire = config.may_share_connections() || config.memory_cache_enabled;
    config.relcache_expire.or(must_expire.then_some(DEFAULT_LIFETIME))
}

type Answers<T> = LruCache<Name, Entry<T>, RandomState>;

struct Entry<T> {
    known: T,
    left: Rc<LeftStates>,
}

impl RelCache {
    /// Creates a cache with at most `size` answers per database and kind of question.
    /// Answers expire after `expire`. `shared`: exchanges answers with other workers.
    pub fn new(size: usize, expire: Option<Duration>, segment: Segment, shared: bool) -> RelCache {
        RelCache {
            databases: Vec::new(),
            places: HashMap::default(),
            last: 0,
            size: size.max(1),
            expire,
            segment,
            shared,
            declared: Rc::default(),
        }
    }

    /// Creates an empty cache with the configured size, expiry and sharing.
    pub fn configured(config: &Config, segment: Segment) -> RelCache {
        let size = usize::try_from(config.relcache_size).unwrap_or(1);
        let expire = lifetime(config);
        let declared = config.function_state_list.as_str().into();
        RelCache { declared, ..RelCache::new(size, expire, segment, config.enable_shared_relcache) }
    }

    /// As above, but it exchanges no answers with other workers.
    pub fn unshared(config: &Config, segment: Segment) -> RelCache {
        RelCache { shared: false, ..RelCache::configured(config, segment) }
    }

    /// Creates an empty, unshared cache, for a session that sees uncommitted catalog changes.
    pub fn new_private(&self) -> RelCache {
        RelCache {
            declared: Rc::clone(&self.declared),
            ..RelCache::new(self.size, None, self.segment, false)
        }
    }

    /// Drops the answers of each database in which one has expired. Called once a second.
    pub fn expire(&mut self, now: Instant) {
        let Some(lifetime) = self.expire else { return };
        for database in &mut self.databases {
            if database.oldest.is_some_and(|at| now.saturating_duration_since(at) >= lifetime) {
                database.forget(database.epoch);
            }
        }
    }

    /// Returns the query for `question`: one row with one column, independent of search_path.
    pub fn question_sql(&self, question: &Question) -> String {
        question_sql(question, &self.declared)
    }

    /// Returns the catalog of one database, for one routing decision.
    pub fn catalog<'a>(&'a mut self, database: &'a str, now: Instant) -> CachedCatalog<'a> {
        let (size, expire, segment) = (self.size, self.expire, self.segment);
        let shared = self.shared.then(|| (segment, Rc::clone(&self.declared)));
        CachedCatalog {
            name: database,
            database: self.current_database(database).map(RefCell::new),
            size,
            expire,
            shared,
            now,
        }
    }

    /// Returns a number that identifies the current catalog state of a database.
    /// It changes when answers are invalidated and is never reused in this process.
    pub fn state(&mut self, database: &str) -> Option<u64> {
        self.current_database(database).map(|known| known.state)
    }

    /// Returns the answers of a database, cleared if its catalog epoch has changed.
    fn current_database(&mut self, database: &str) -> Option<&mut Database> {
        if self.databases.get(self.last).is_none_or(|last| *last.name != *database) {
            self.last = self.open(database);
        }
        let known = self.databases.get_mut(self.last)?;
        let epoch = self.segment.catalog_epoch(known.place);
        if known.epoch != epoch {
            known.forget(epoch);
        }
        Some(known)
    }

    /// Returns the catalog epoch of a database, which changes when its answers are invalidated.
    /// Read it before a question is sent, and pass it to `put` with the answer.
    pub fn epoch(&self, database: &str) -> u64 {
        self.segment.catalog_epoch(Segment::catalog_place(database))
    }

    fn open(&mut self, database: &str) -> usize {
        if let Some(known) = self.places.get(database) {
            return *known;
        }
        let (place, epoch) = (Segment::catalog_place(database), self.epoch(database));
        self.databases.push(Database::new(database, place, epoch));
        let at = self.databases.len() - 1;
        self.places.insert(Box::from(database), at);
        at
    }

    /// Stores the answer of a server, which is empty if the query failed, unless the catalog epoch differs from `epoch`.
    /// That was read before the question was sent. Returns the state that the object may leave.
    pub fn put(
        &mut self,
        database: &str,
        question: &Question,
        value: &[u8],
        epoch: u64,
        now: Instant,
    ) -> Rc<LeftStates> {
        self.put_parts(database, question, split_answer(question, value), None, epoch, now)
    }

    /// Like `put`, for an answer that a parser process has read. `None`: that has failed.
    pub fn put_long(
        &mut self,
        database: &str,
        question: &Question,
        answer: Option<LongAnswer>,
        epoch: u64,
        now: Instant,
    ) -> Rc<LeftStates> {
        let Some(LongAnswer { properties, views: (outcome, statements), left }) = answer else {
            return self.put(database, question, b"", epoch, now);
        };
        let views = (outcome != ParseOutcome::Empty).then(|| Rc::new(ParsedQuery::new(outcome, statements)));
        self.put_parts(database, question, Some((&properties, left)), views, epoch, now)
    }

    /// `views`: definitions that the properties lack.
    fn put_parts(
        &mut self,
        database: &str,
        question: &Question,
        parts: Option<(&str, LeftStates)>,
        views: Option<Rc<ParsedQuery>>,
        epoch: u64,
        now: Instant,
    ) -> Rc<LeftStates> {
        let (properties, left) = parts
            .unwrap_or_else(|| ("", LeftStates::always(StateChange::Unreadable, "failed catalog query")));
        let (catalog, left) = (self.catalog(database, now), Rc::new(left));
        if catalog.database.as_ref().is_some_and(|known| known.borrow().epoch == epoch) {
            catalog.store(question, properties.as_bytes(), views.clone(), Rc::clone(&left), now);
            // A query that failed here may succeed in another worker.
            if !properties.is_empty() && views.is_none() {
                catalog.store_shared(question, properties, &left, epoch);
            }
        }
        left
    }

    /// Invalidates the answers of a database in all workers; called after DDL.
    pub fn invalidate(&self, database: &str) {
        self.segment.invalidate_catalog(database);
    }
}

/// Length up to which the code in an answer is scanned without a parser process.
const MAX_SHORT_ANSWER: usize = 64 << 10;

/// Answer about a function or a relation that a parser process has read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LongAnswer {
    /// Without the definitions of views.
    properties: String,
    views: (ParseOutcome, Vec<Statement>),
    left: LeftStates,
}

impl LongAnswer {
    /// True if the answer of a server needs a parser process.
    pub fn is_long(text: &str) -> bool {
        text.len() > MAX_SHORT_ANSWER
            || text.rsplit_once(SEPARATOR).is_some_and(|(properties, _)| !can_parse(properties.as_bytes()))
    }

    /// Reads the answer of a server; `None` if it is malformed.
    pub fn parse(text: &str) -> Option<LongAnswer> {
        let (all, code) = text.rsplit_once(SEPARATOR)?;
        let (properties, views) = all.split_at_checked(all.find('|').map_or(all.len(), |bar| bar + 1))?;
        let (views, left) = (parse_query(views), LeftStates::of_reached_code(code)?);
        Some(LongAnswer { properties: properties.to_owned(), views: (views.parse, views.statements), left })
    }
}

/// Splits the answer of a server into the properties and the state; `None` if the query has failed.
fn split_answer<'a>(question: &Question, value: &'a [u8]) -> Option<(&'a str, LeftStates)> {
    let text = std::str::from_utf8(value).ok().filter(|text| !text.is_empty())?;
    match (question, text.rsplit_once(SEPARATOR)) {
        // No such function exists yet.
        (Question::Function(name), Some(("2", ""))) => {
            Some(("2", LeftStates::always(StateChange::Unknown, &format!("function {name}"))))
        }
        (_, parts) => {
            let (properties, code) = parts.unwrap_or((text, ""));
            Some((properties, LeftStates::of_reached_code(code)?))
        }
    }
}

impl Database {
    fn new(name: &str, place: usize, epoch: u64) -> Database {
        let functions = LruCache::unbounded_with_hasher(RandomState::default());
        let relations = LruCache::unbounded_with_hasher(RandomState::default());
        let missed = LruCache::unbounded_with_hasher(RandomState::default());
        Database {
            name: Box::from(name),
            place,
            epoch,
            state: next_state(),
            oldest: None,
            functions,
            relations,
            missed,
        }
    }

    fn forget(&mut self, epoch: u64) {
        self.epoch = epoch;
        self.state = next_state();
        self.oldest = None;
        self.functions.clear();
        self.relations.clear();
        self.missed.clear();
    }
}

fn next_state() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    LAST.fetch_add(1, Relaxed) + 1
}

/// Relation cache of one database; see [`RelCache::catalog`].
pub struct CachedCatalog<'a> {
    name: &'a str,
    // A lookup changes the LRU order, although `Catalog` takes `&self`.
    database: Option<RefCell<&'a mut Database>>,
    size: usize,
    expire: Option<Duration>,
    /// Shared memory, and the value of `function_state_list` that its answers must belong to.
    shared: Option<(Segment, Rc<str>)>,
    now: Instant,
}

impl CachedCatalog<'_> {
    fn store(
        &self,
        question: &Question,
        properties: &[u8],
        views: Option<Rc<ParsedQuery>>,
        left: Rc<LeftStates>,
        at: Instant,
    ) {
        let Some(database) = &self.database else { return };
        let mut database = database.borrow_mut();
        database.oldest = Some(database.oldest.map_or(at, |oldest| oldest.min(at)));
        match question {
            Question::Function(name) => {
                let leaves_state = left.after(Access::Call).iter().any(|it| it.change.is_expected());
                let known = match volatility(properties) {
                    known @ (Volatility::VolatileBuiltin | Volatility::Unreadable) => known,
                    _ if leaves_state => Volatility::Volatile,
                    known => known,
                };
                bounded(&mut database.functions, name.clone(), Entry { known, left }, self.size);
            }
            Question::Relation(name) => {
                let mut known = relation(properties);
                known.views = views.or(known.views);
                bounded(&mut database.relations, name.clone(), Entry { known, left }, self.size);
            }
            _ => {}
        }
    }

    fn store_shared(&self, question: &Question, properties: &str, left: &LeftStates, epoch: u64) {
        if let Some((segment, declared)) = &self.shared
            && let Some(key) = key(self.name, declared, question)
            && let Ok(value) = serde_json::to_string(&(properties, left))
        {
            crate::log!(Debug1, "committing relation cache to cache storage");
            segment.store_catalog_answer(key, epoch, &value);
        }
    }

    /// Returns a part of the answer about an object, from this cache or from shared memory.
    fn find<T>(&self, access: Access, name: &Name, get: impl Fn(&mut Database) -> Option<T>) -> Option<T> {
        let find = || get(&mut self.database.as_ref()?.borrow_mut());
        find().or_else(|| self.load_shared(&Question::about(access, name)).then(find).flatten())
    }

    /// Copies the answer of another worker from shared memory; returns false if there is none.
    fn load_shared(&self, question: &Question) -> bool {
        let (Some((segment, declared)), Some(known)) = (&self.shared, &self.database) else { return false };
        let is_recent = |at: &Instant| self.now.saturating_duration_since(*at) < MISS_RETRY_INTERVAL;
        if known.borrow_mut().missed.get(question).is_some_and(is_recent) {
            return false;
        }
        let epoch = known.borrow().epoch;
        let Some((value, age)) =
            key(self.name, declared, question).and_then(|key| segment.find_catalog_answer(key, epoch))
        else {
            bounded(&mut known.borrow_mut().missed, question.clone(), self.now, self.size);
            return false;
        };
        // An older answer would soon take all others with it.
        if self.expire.is_some_and(|expire| age > expire / 2) {
            return false;
        }
        let Ok((properties, left)) = serde_json::from_str::<(String, LeftStates)>(&value) else {
            return false;
        };
        self.store(
            question,
            properties.as_bytes(),
            None,
            Rc::new(left),
            self.now.checked_sub(age).unwrap_or(self.now),
        );
        true
    }
}

/// Inserts an entry and evicts the least recently used one if there are more than `size`.
fn bounded<K: Hash + Eq, V>(entries: &mut LruCache<K, V, RandomState>, key: K, value: V, size: usize) {
    entries.put(key, value);
    if entries.len() > size {
        entries.pop_lru();
    }
}

impl Catalog for CachedCatalog<'_> {
    fn function(&self, name: &Name) -> Option<Volatility> {
        self.find(Access::Call, name, |database| Some(database.functions.get(name)?.known))
    }

    fn relation(&self, name: &Name) -> Option<Relation> {
        self.find(Access::Read, name, |database| Some(database.relations.get(name)?.known.clone()))
    }

    fn left_state(&self, access: Access, name: &Name) -> Option<Vec<LeftState>> {
        self.find(access, name, |database| {
            let left = match access {
                Access::Call => &database.functions.get(name)?.left,
                Access::Read | Access::Write => &database.relations.get(name)?.left,
            };
            Some(left.after(access).to_vec())
        })
    }
}

/// Returns the key of a shared answer: 128 bits of a SHA-256, so that collisions cannot be constructed.
fn key(database: &str, declared: &str, question: &Question) -> Option<CatalogKey> {
    let (kind, name) = match question {
        Question::Function(name) => (b'f', name),
        Question::Relation(name) => (b'r', name),
        _ => return None,
    };
    let schema = name.schema.as_deref();
    let mut hash = Sha256::new();
    for part in [database, declared, schema.unwrap_or_default(), &name.name] {
        hash.update(part.len().to_ne_bytes());
        hash.update(part);
    }
    hash.update([kind, u8::from(schema.is_some())]);
    let mut words = hash.finalize().into_iter().collect::<Vec<u8>>();
    words.truncate(16);
    Some(CatalogKey(u128::from_ne_bytes(words.try_into().ok()?)))
}

/// Insert position of the primary, and the sizes of a WAL segment and a WAL page in bytes.
///
/// Not the flush position: with `synchronous_commit = off` a commit may be visible before it is flushed.
pub const INSERT_POSITION_SQL: &str = "pg_catalog.concat_ws(' ', pg_catalog.pg_current_wal_insert_lsn(), \
    pg_catalog.pg_size_bytes(pg_catalog.current_setting('wal_segment_size')), pg_catalog.current_setting('wal_block_size'))";

/// Returns the query for `question`. `declared`: value of `function_state_list`.
///
/// A missing function counts as volatile: it may be created before the answer expires, and the primary is
/// always a correct target. Exceptions are `pg_catalog`, where an older server may lack the function that the
/// parser substitutes for `EXTRACT`, and names of types (`date(x)` is then a cast).
fn question_sql(question: &Question, declared: &str) -> String {
    match question {
        Question::Function(name) => function_sql(name, declared),
        Question::Relation(name) => relation_sql(name, declared),
        Question::SessionState { with_settings, .. } => FoundState::sql(*with_settings),
        Question::Temporary => TEMPORARY_SQL.to_owned(),
        Question::InsertLsn => format!("SELECT {INSERT_POSITION_SQL}"),
        Question::ReplayLsn(..) => "SELECT pg_catalog.pg_last_wal_replay_lsn()".to_owned(),
        Question::InRecovery(_) => "SELECT pg_catalog.pg_is_in_recovery()".to_owned(),
        Question::Settings(custom) => settings_sql(custom.iter().map(|name| &**name)),
        Question::Columns(name) => {
            Columns::columns_query(&format!("pg_catalog.to_regclass({})", quote_literal(&name.quoted())))
        }
    }
}

/// Describes the query for `question` in the log of statements (`log_per_node_statement`). The query itself has up to
/// 10 kB, and would be found by scripts that search the log for statements of clients.
pub fn describe_question(question: &Question) -> String {
    let (source, name) = match question {
        Question::Function(name) => ("pg_proc", Some(name)),
        Question::Relation(name) => ("pg_class", Some(name)),
        Question::Columns(name) => ("pg_attribute", Some(name)),
        Question::Temporary => ("pg_my_temp_schema()", None),
        Question::InsertLsn => ("pg_current_wal_insert_lsn()", None),
        Question::ReplayLsn(..) => ("pg_last_wal_replay_lsn()", None),
        Question::InRecovery(_) => ("pg_is_in_recovery()", None),
        Question::SessionState { .. } => ("pg_lock_status()", None),
        Question::Settings(_) => ("pg_settings", None),
    };
    let about = name.map(|name| format!(" about {}", name.quoted())).unwrap_or_default();
    format!("/* pgbalancer */ pg_catalog.{source}{about}")
}

/// Returns the statement that waits until a standby of PostgreSQL 19 has replayed `lsn`.
pub fn wait_for_lsn_sql(lsn: u64, options: &str) -> String {
    let (high, low) = (lsn >> 32, lsn & u64::from(u32::MAX));
    format!("WAIT FOR LSN '{high:X}/{low:X}' WITH ({options})")
}

/// Returns the query for a function's volatility.
/// Its result is 2 for user-defined volatile or missing functions, 1
/// for built-in volatile ones, 3 for user-defined stable ones, 5 if these do not read the time, 4 if all are
/// immutable, and 0 otherwise. The code that they reach follows.
fn function_sql(name: &Name, declared: &str) -> String {
    let functions = format!(
        "SELECT 'call', oid FROM pg_catalog.pg_proc WHERE proname OPERATOR(pg_catalog.=) {}{}",
        quote_literal(&name.name),
        in_schema("pronamespace", name),
    );
    let missing = if name.schema.as_deref() == Some("pg_catalog") {
        String::new()
    } else {
        format!(
            " OR NOT (EXISTS ({functions}) OR EXISTS (SELECT 1 FROM pg_catalog.pg_type \
             WHERE typname OPERATOR(pg_catalog.=) {}{}))",
            quote_literal(&name.name),
            in_schema("typnamespace", name),
        )
    };
    // A function that returns a cursor leaves it open, so it must run where FETCH does.
    let volatile = format!(
        "{functions} AND (provolatile OPERATOR(pg_catalog.=) 'v' OR prorettype OPERATOR(pg_catalog.=) {REFCURSOR})"
    );
    let stable = format!(
        "{functions} AND provolatile OPERATOR(pg_catalog.=) 's' \
         AND pronamespace OPERATOR(pg_catalog.<>) {PG_CATALOG}"
    );
    let (reads_time, code) = (source_check(READS_TIME), reached_code_sql(&functions, declared));
    format!(
        "SELECT CASE WHEN EXISTS ({volatile} AND pronamespace OPERATOR(pg_catalog.<>) {PG_CATALOG}){missing} THEN 2 \
         WHEN EXISTS ({volatile}) THEN 1 \
         WHEN EXISTS ({stable} AND {reads_time}) THEN 3 \
         WHEN EXISTS ({stable}) THEN 5 \
         WHEN EXISTS ({functions} AND provolatile OPERATOR(pg_catalog.<>) 'i') THEN 0 \
         WHEN EXISTS ({functions}) THEN 4 ELSE 0 END::pg_catalog.text OPERATOR(pg_catalog.||) {code}"
    )
}

/// Returns the query for a relation's properties.
/// Its result is a letter for each property, a bar, and the view definitions, each of which ends with a
/// semicolon. The code that a read or a write reaches follows.
fn relation_sql(name: &Name, declared: &str) -> String {
    // Excludes temporary relations, which each session tracks itself.
    let columns = "oid, relkind, relpersistence, relnamespace, relhasrules, relrowsecurity, reltype";
    let all = format!(
        "WITH RECURSIVE found AS (SELECT {columns} FROM pg_catalog.pg_class WHERE relname OPERATOR(pg_catalog.=) {}{} \
         AND relpersistence OPERATOR(pg_catalog.<>) 't' UNION SELECT c.oid, c.relkind, c.relpersistence, c.relnamespace, c.relhasrules, c.relrowsecurity, c.reltype \
         FROM found JOIN pg_catalog.pg_inherits ON inhparent OPERATOR(pg_catalog.=) found.oid \
         JOIN pg_catalog.pg_class c ON c.oid OPERATOR(pg_catalog.=) inhrelid)",
        quote_literal(&name.name),
        in_schema("relnamespace", name),
    );
    let ours = format!(
        "(relnamespace OPERATOR(pg_catalog.=) {PG_CATALOG} OR relnamespace OPERATOR(pg_catalog.=) (SELECT oid \
         FROM pg_catalog.pg_namespace WHERE nspname OPERATOR(pg_catalog.=) 'information_schema'))"
    );
    let spreads = "relhasrules OR EXISTS (SELECT 1 FROM pg_catalog.pg_inherits WHERE inhrelid OPERATOR(pg_catalog.=) found.oid \
                   OR inhparent OPERATOR(pg_catalog.=) found.oid) OR EXISTS (SELECT 1 FROM pg_catalog.pg_trigger \
                   JOIN pg_catalog.pg_proc p ON p.oid OPERATOR(pg_catalog.=) tgfoid WHERE tgrelid OPERATOR(pg_catalog.=) found.oid \
                   AND NOT (tgisinternal AND proname OPERATOR(pg_catalog.=) ANY (ARRAY['RI_FKey_check_ins', 'RI_FKey_check_upd', \
                   'RI_FKey_noaction_del', 'RI_FKey_noaction_upd', 'RI_FKey_restrict_del', 'RI_FKey_restrict_upd']))) \
                   OR EXISTS (SELECT 1 FROM pg_catalog.pg_depend WHERE refclassid OPERATOR(pg_catalog.=) 1255 AND \
                   ((classid OPERATOR(pg_catalog.=) 2604 AND objid OPERATOR(pg_catalog.=) ANY (SELECT d.oid FROM pg_catalog.pg_attrdef d \
                   WHERE adrelid OPERATOR(pg_catalog.=) found.oid)) OR (classid OPERATOR(pg_catalog.=) 2606 AND objid \
                   OPERATOR(pg_catalog.=) ANY (SELECT k.oid FROM pg_catalog.pg_constraint k WHERE conrelid OPERATOR(pg_catalog.=) found.oid))))";
    let letter = |letter: char, condition: &str| {
        format!("CASE WHEN EXISTS (SELECT 1 FROM found WHERE {condition}) THEN '{letter}' END")
    };
    let roots = "SELECT access, oid FROM found, pg_catalog.unnest(ARRAY['read', 'write']) AS access";
    let code = reached_code_sql(roots, declared);
    let insert_code = qualified(include_str!("insert_code.sql"))
        .replace("{system}", &SYSTEM_PREFIXES.join("|"))
        .replace("{generators}", &VALUE_GENERATORS.join("|"));
    format!(
        "{all} SELECT pg_catalog.concat({}, {}, {}, {}, {}, {}, {}, '|', (SELECT pg_catalog.string_agg(pg_catalog.pg_get_viewdef(oid), ' ') \
         FROM found WHERE relkind OPERATOR(pg_catalog.=) 'v' AND NOT {ours}), {code})",
        letter('u', "relpersistence OPERATOR(pg_catalog.=) 'u'"),
        letter('c', &ours),
        letter('s', "relkind OPERATOR(pg_catalog.=) 'S'"),
        letter('w', spreads),
        letter('h', HIDES_CALLS),
        letter('i', &insert_code),
        letter(
            'g',
            "relrowsecurity OR NOT relkind OPERATOR(pg_catalog.=) ANY (ARRAY['r', 'p', 'm', 'v', 'S']::pg_catalog.\"char\"[])"
        ),
    )
}

/// Condition for `Relation::may_hide_calls`. The numbers are fixed OIDs: the languages `internal` and C; `record` and
/// polymorphic types; the catalogs of functions, operators, casts and constraints.
const HIDES_CALLS: &str = "EXISTS (SELECT 1 FROM pg_catalog.pg_proc p WHERE p.oid OPERATOR(pg_catalog.>=) 16384 \
    AND provolatile OPERATOR(pg_catalog.<>) 'i' AND prolang OPERATOR(pg_catalog.<>) ALL ('{12, 13}'::pg_catalog.oid[]) \
    AND (pronargs OPERATOR(pg_catalog.-) pronargdefaults OPERATOR(pg_catalog.<=) 1 AND proargtypes[0] \
    OPERATOR(pg_catalog.=) ANY (ARRAY[found.reltype, 2249, 2283, 2776, 5077, 5079]::pg_catalog.oid[]) \
    OR EXISTS (SELECT 1 FROM pg_catalog.pg_depend WHERE refclassid OPERATOR(pg_catalog.=) 1255 \
    AND refobjid OPERATOR(pg_catalog.=) p.oid AND (classid OPERATOR(pg_catalog.=) ANY ('{2617, 2605}'::pg_catalog.oid[]) \
    OR classid OPERATOR(pg_catalog.=) 2606 AND objid OPERATOR(pg_catalog.=) ANY (SELECT k.oid \
    FROM pg_catalog.pg_constraint k WHERE contypid OPERATOR(pg_catalog.<>) 0)))))";

/// Names of temporary relations, types and functions.
/// They are in hexadecimal because they may contain any character. A table that a temporary table inherits
/// from counts as temporary too.
const TEMPORARY_SQL: &str = "WITH RECURSIVE found AS (SELECT oid FROM pg_catalog.pg_class \
    WHERE relnamespace OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema() UNION SELECT inhparent FROM found \
    JOIN pg_catalog.pg_inherits ON inhrelid OPERATOR(pg_catalog.=) found.oid) SELECT pg_catalog.concat(' ', \
    (SELECT pg_catalog.string_agg(pg_catalog.encode(pg_catalog.convert_to(relname::pg_catalog.text, 'UTF8'), 'hex'), ' ') \
    FROM (SELECT relname FROM found JOIN pg_catalog.pg_class c ON c.oid OPERATOR(pg_catalog.=) found.oid UNION SELECT typname \
    FROM pg_catalog.pg_type WHERE typnamespace OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema() AND typelem \
    OPERATOR(pg_catalog.=) 0 UNION SELECT proname FROM pg_catalog.pg_proc WHERE pronamespace OPERATOR(pg_catalog.=) \
    pg_catalog.pg_my_temp_schema()) AS names))";

/// Returns the query for the roles and settings that a result depends on.
/// The settings control name lookup, parsing of literals, and output formats. Settings unknown to the server
/// are null. `custom`: further settings, which are returned with their names.
fn settings_sql<'a>(custom: impl IntoIterator<Item = &'a str>) -> String {
    let settings = [
        "search_path",
        "client_encoding",
        "DateStyle",
        "IntervalStyle",
        "TimeZone",
        "timezone_abbreviations",
        "extra_float_digits",
        "bytea_output",
        "xmlbinary",
        "xmloption",
        "lc_monetary",
        "lc_numeric",
        "lc_time",
        "standard_conforming_strings",
        "array_nulls",
        "transform_null_equals",
        "default_text_search_config",
        "quote_all_identifiers",
    ];
    let mut settings = settings.map(|name| format!("pg_catalog.current_setting('{name}', true)")).join(", ");
    settings.extend(
        custom
            .into_iter()
            .map(quote_literal)
            .map(|name| format!(", {name}, pg_catalog.current_setting({name}, true)")),
    );
    format!("SELECT (ARRAY[current_user, session_user, {settings}]::pg_catalog.text[])::pg_catalog.text")
}

/// OID of the schema `pg_catalog`, the same in every database.
const PG_CATALOG: u32 = 11;

/// True for a row of `pg_proc` if a condition holds for the source of the function, or of functions that it calls.
fn source_check(condition: &str) -> String {
    // Without blanks between a name and its arguments.
    let source = |row| {
        // Only the definition of a function with BEGIN ATOMIC has its body.
        let body = format!(
            "CASE WHEN {row}.prosrc OPERATOR(pg_catalog.=) '' THEN pg_catalog.pg_get_functiondef({row}.oid) \
             ELSE {row}.prosrc END"
        );
        format!("pg_catalog.lower(pg_catalog.regexp_replace({body}, '[[:space:]]+[(]', '(', 'g'))")
    };
    let (own, called) = (source("pg_proc"), source("other"));
    format!(
        "(WITH RECURSIVE called (source, depth) AS (SELECT {own}, 0 \
         UNION SELECT {called}, depth OPERATOR(pg_catalog.+) 1 FROM called, pg_catalog.pg_proc AS other \
         WHERE depth OPERATOR(pg_catalog.<) 2 AND other.pronamespace OPERATOR(pg_catalog.<>) {PG_CATALOG} \
         AND other.prolang OPERATOR(pg_catalog.<>) {LANGUAGE_C} AND pg_catalog.strpos(source, \
         pg_catalog.concat(pg_catalog.lower(other.proname::pg_catalog.text), '(')) OPERATOR(pg_catalog.>) 0) \
         SELECT pg_catalog.bool_or({condition}) FROM called)"
    )
}

/// Condition for a source that may read the time.
const READS_TIME: &str = "source OPERATOR(pg_catalog.~*) \
    '[[:<:]]((now|age|transaction_timestamp)[[:space:]]*[(]|now''|today|tomorrow|yesterday|localtime|current_(date|time))'";

/// OID of the type `refcursor`, the same in every database.
const REFCURSOR: u32 = 1790;

/// OID of the language C, the same in every database.
const LANGUAGE_C: u32 = 13;

/// Parses the result of `function_sql`; it is empty if the query failed.
fn volatility(value: &[u8]) -> Volatility {
    match value {
        b"0" => Volatility::StableBuiltin,
        b"1" => Volatility::VolatileBuiltin,
        b"3" => Volatility::StableUserDefined,
        b"4" => Volatility::Immutable,
        b"5" => Volatility::StableWithoutTime,
        b"" => Volatility::Unreadable,
        _ => Volatility::Volatile,
    }
}

fn relation(value: &[u8]) -> Relation {
    let unknown = Relation {
        unlogged: true,
        writes_elsewhere: true,
        role_dependent: true,
        may_hide_calls: true,
        has_insert_code: true,
        ..Relation::default()
    };
    let Some((letters, views)) = std::str::from_utf8(value).ok().and_then(|text| text.split_once('|')) else {
        return unknown;
    };
    let views = parse_query(views);
    Relation {
        unlogged: letters.contains('u'),
        catalog: letters.contains('c'),
        sequence: letters.contains('s'),
        writes_elsewhere: letters.contains('w'),
        role_dependent: letters.contains('g'),
        may_hide_calls: letters.contains('h'),
        has_insert_code: letters.contains('i'),
        views: (views.parse != ParseOutcome::Empty).then(|| Rc::new(views)),
    }
}

/// Parses the answer to [`Question::Temporary`]; `None` if it is malformed.
pub fn temporary(value: &[u8]) -> Option<Vec<Name>> {
    let text = std::str::from_utf8(value).ok()?;
    let name = |hex: &str| Some(Name::new(None, &String::from_utf8(decode_hex(hex)?).ok()?));
    text.split_ascii_whitespace().map(name).collect()
}

fn in_schema(column: &str, name: &Name) -> String {
    name.schema.as_deref().map_or_else(String::new, |schema| {
        format!(
            " AND {column} OPERATOR(pg_catalog.=) (SELECT oid FROM pg_catalog.pg_namespace \
             WHERE nspname OPERATOR(pg_catalog.=) {})",
            quote_literal(schema)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::Sizes;

    fn segment() -> Segment {
        Segment::create(Sizes { catalog_entries: 64, ..Sizes::default() }).unwrap()
    }

    fn cache(size: usize, expire: u64) -> RelCache {
        let expire = (expire > 0).then(|| Duration::from_secs(expire));
        RelCache::new(size, expire, segment(), false)
    }

    fn function(name: &str) -> Question {
        Question::Function(Name::new(None, name))
    }

    fn relation(name: &str) -> Question {
        Question::Relation(Name::new(None, name))
    }

    fn put(cache: &mut RelCache, database: &str, question: &Question, value: &str, now: Instant) {
        let epoch = cache.epoch(database);
        cache.put(database, question, value.as_bytes(), epoch, now);
    }

    fn get(cache: &mut RelCache, database: &str, name: &str, now: Instant) -> Option<Volatility> {
        cache.expire(now);
        cache.catalog(database, now).function(&Name::new(None, name))
    }

    #[test]
    fn answers_expire_and_are_separate_by_database_and_kind() {
        let start = Instant::now();
        let mut cache = cache(10, 60);
        put(&mut cache, "a", &function("f"), "2", start);
        put(&mut cache, "a", &function("g"), "0", start);
        put(&mut cache, "a", &function("h"), "1", start);
        assert_eq!(get(&mut cache, "a", "f", start), Some(Volatility::Volatile));
        assert_eq!(get(&mut cache, "a", "g", start), Some(Volatility::StableBuiltin));
        assert_eq!(get(&mut cache, "a", "h", start), Some(Volatility::VolatileBuiltin));
        assert_eq!(get(&mut cache, "b", "f", start), None);
        assert_eq!(cache.catalog("a", start).relation(&Name::new(None, "f")), None);
        let qualified = Name::new(Some("s"), "f");
        assert_eq!(cache.catalog("a", start).function(&qualified), None, "the schema is part of the key");
        let later = |seconds| start + Duration::from_secs(seconds);
        assert!(get(&mut cache, "a", "f", later(59)).is_some());
        assert_eq!(get(&mut cache, "a", "f", later(60)), None);
    }

    #[test]
    fn without_expiry_answers_hold_until_ddl() {
        let start = Instant::now();
        let mut cache = cache(10, 0);
        put(&mut cache, "a", &function("f"), "2", start);
        put(&mut cache, "b", &function("f"), "2", start);
        assert!(get(&mut cache, "a", "f", start + Duration::from_secs(1 << 30)).is_some());
        let before = cache.epoch("a");
        cache.invalidate("a");
        assert_eq!(get(&mut cache, "a", "f", start), None);
        assert!(get(&mut cache, "b", "f", start).is_some());
        cache.put("a", &function("f"), b"0", before, start);
        assert_eq!(get(&mut cache, "a", "f", start), None, "asked before the change, answered after it");
    }

    #[test]
    fn catalog_state_changes_with_ddl_and_is_never_reused() {
        let (mut one, mut two) = (cache(10, 0), cache(10, 0));
        let state = one.state("a");
        assert!(state.is_some() && state == one.state("a"));
        assert_ne!(state, one.state("b"));
        assert_ne!(state, two.state("a"), "a new cache after a reload has other states");
        one.invalidate("b");
        assert_eq!(state, one.state("a"));
        one.invalidate("a");
        assert_ne!(state, one.state("a"));
        let (mut expiring, now) = (cache(10, 60), Instant::now());
        put(&mut expiring, "a", &function("f"), "0", now);
        let state = expiring.state("a");
        expiring.expire(now + Duration::from_secs(60));
        assert_ne!(state, expiring.state("a"), "cached routes expire with the answers");
    }

    #[test]
    fn least_recently_used_answer_is_evicted_first() {
        let start = Instant::now();
        let mut cache = cache(2, 0);
        put(&mut cache, "a", &function("f"), "2", start);
        put(&mut cache, "a", &function("g"), "2", start);
        get(&mut cache, "a", "f", start);
        put(&mut cache, "a", &function("h"), "2", start);
        put(&mut cache, "a", &relation("r"), "|", start);
        assert_eq!(get(&mut cache, "a", "g", start), None);
        assert!(get(&mut cache, "a", "f", start).is_some());
    }

    #[test]
    fn workers_share_valid_answers() {
        let (start, segment) = (Instant::now(), segment());
        let worker = |shared| RelCache::new(10, None, segment, shared);
        let (mut one, mut two, mut alone) = (worker(true), worker(true), worker(false));
        put(&mut one, "a", &function("f"), "1", start);
        put(&mut one, "a", &relation("v"), "u|SELECT x FROM t;", start);
        put(&mut one, "a", &relation("long"), &format!("|SELECT {};", "1,".repeat(4000)), start);
        let name = |name| Name::new(None, name);
        assert_eq!(get(&mut two, "a", "f", start), Some(Volatility::VolatileBuiltin));
        let view = two.catalog("a", start).relation(&name("v")).unwrap();
        assert!(view.unlogged && view.views.unwrap().statements[0].relations == [name("t")]);
        assert!(one.catalog("a", start).relation(&name("long")).is_some());
        assert_eq!(two.catalog("a", start).relation(&name("long")), None, "too long to be shared");
        assert_eq!(two.catalog("a", start).relation(&name("f")), None);
        assert_eq!(two.catalog("b", start).function(&name("f")), None);
        assert_eq!(two.catalog("a", start).function(&Name::new(Some(""), "f")), None);
        assert_eq!(get(&mut alone, "a", "f", start), None);
        alone.invalidate("a");
        for worker in [&mut one, &mut two] {
            assert_eq!(get(worker, "a", "f", start), None, "DDL invalidates the answers of all workers");
        }
    }

    #[test]
    fn missing_answer_is_checked_again_once_a_second() {
        let (start, segment) = (Instant::now(), segment());
        let [mut one, mut two] = [(); 2].map(|()| RelCache::new(10, None, segment, true));
        assert_eq!(get(&mut two, "a", "f", start), None);
        put(&mut one, "a", &function("f"), "0", start);
        assert_eq!(get(&mut two, "a", "f", start + Duration::from_millis(999)), None);
        assert_eq!(get(&mut two, "a", "f", start + MISS_RETRY_INTERVAL), Some(Volatility::StableBuiltin));
    }

    #[test]
    fn relation_properties_are_parsed() {
        let read = |value: &str| super::relation(value.as_bytes());
        assert_eq!(read("|"), Relation::default());
        assert_eq!(read("c|"), Relation { catalog: true, ..Relation::default() });
        assert_eq!(read("us|"), Relation { unlogged: true, sequence: true, ..Relation::default() });
        assert_eq!(read("w|"), Relation { writes_elsewhere: true, ..Relation::default() });
        let views = read("| SELECT f(x) FROM t; SELECT 1 FROM u;").views.unwrap();
        assert_eq!(views.statements.len(), 2);
        assert_eq!(read("| SELECT from from;").views.unwrap().parse, ParseOutcome::Failed);
        assert!(read("").unlogged && super::relation(b"\xff").unlogged);
    }

    #[test]
    fn temporary_names_are_decoded() {
        assert_eq!(temporary(b" "), Some(Vec::new()));
        assert_eq!(temporary(b" 6120 c3a4"), Some(vec![Name::new(None, "a "), Name::new(None, "\u{e4}")]));
        for wrong in [&b"x"[..], b"6", b"ff", b"+1", b"\xff"] {
            assert_eq!(temporary(wrong), None);
        }
    }

    #[test]
    fn names_are_quoted_safely_in_questions() {
        crate::sql::allow_long_texts();
        for nasty in ["x'; DROP TABLE t; --", r"\'; DROP TABLE t; --", "\u{e9}'\\"] {
            for schema in [None, Some(nasty)] {
                for question in [
                    Question::Function(Name::new(schema, nasty)),
                    Question::Relation(Name::new(schema, nasty)),
                    Question::Temporary,
                    Question::SessionState { node: 0, with_settings: true },
                ] {
                    let sql = question_sql(&question, "s.f*:stateless");
                    let facts = crate::sql::parse_query(&sql);
                    let one = facts.single().unwrap_or_else(|| panic!("not one statement: {sql}"));
                    assert_eq!(one.kind, crate::sql::Kind::Select);
                    let ours = |name: &Name| name.schema.as_deref() == Some("pg_catalog");
                    assert!(one.functions.iter().all(ours) && one.relations.iter().all(ours), "{sql}");
                }
            }
        }
    }

    #[test]
    fn missing_function_counts_only_if_it_can_be_created() {
        let asks_for_missing =
            |schema| question_sql(&Question::Function(Name::new(schema, "f")), "").contains("OR NOT (EXISTS");
        assert!(asks_for_missing(None) && asks_for_missing(Some("s")));
        assert!(!asks_for_missing(Some("pg_catalog")));
    }

    #[test]
    fn failed_query_is_not_shared_with_other_workers() {
        let (start, segment) = (Instant::now(), segment());
        let [mut one, mut two] = [(); 2].map(|()| RelCache::new(10, None, segment, true));
        put(&mut one, "a", &function("f"), "", start);
        assert_eq!(get(&mut one, "a", "f", start), Some(Volatility::Unreadable));
        assert_eq!(get(&mut two, "a", "f", start), None);
    }
}
