//! Relation cache: catalog properties of functions and relations, per worker and database.
//!
//! Workers share their answers in shared memory (`enable_shared_relcache`). The cache sends no queries
//! itself: on a miss the session runs [`question_sql`] on a node and stores the answer with `put`. Answers
//! hold for every search_path, because a name without a schema is looked up in all schemas and the strictest
//! answer wins. DDL that passes through any worker invalidates the answers of its database in all workers.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::Hash;
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use lru::LruCache;
use sha2::{Digest, Sha256};

use crate::config::Config;
use crate::shm::{CatalogKey, Segment};
use crate::sql::{Columns, Name, ParseOutcome, ParsedQuery, parse_query, quote_literal};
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
    Settings,
    /// Columns and defaults of this table, for native replication, which caches them itself.
    Columns(Name),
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
    /// The same, and its source changes settings of the session.
    ChangesSettings,
    /// The catalog could not be read: it may do anything, also change settings.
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
    /// One has partitions or children, so that each read may lock others of them.
    pub has_parts: bool,
    /// One has row security, so that roles see different rows, or is a foreign table.
    pub role_dependent: bool,
    /// A read of it may call a function of users without naming it: through an operator, a cast or a domain of this
    /// database, or as `relation.function`. Immutable functions and those in C do not count.
    pub may_hide_calls: bool,
    /// Parsed definitions of the views among them.
    pub views: Option<Rc<ParsedQuery>>,
}

/// Cached catalog of the session's database. `None` means that a server must be queried.
pub trait Catalog {
    /// Returns the volatility of `function`.
    fn function(&self, function: &Name) -> Option<Volatility>;
    /// Returns the properties of `relation`.
    fn relation(&self, relation: &Name) -> Option<Relation>;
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
}

struct Database {
    name: Box<str>,
    /// Index of its catalog epoch in shared memory.
    place: usize,
    /// Catalog epoch that the answers belong to.
    epoch: u64,
    /// See [`RelCache::state`].
    state: u64,
    functions: Answers<Volatility>,
    relations: Answers<Relation>,
    /// Questions without an answer in shared memory, and when that was last checked.
    missed: LruCache<Question, Instant, RandomState>,
}

/// Interval at which shared memory is checked again for a missing answer.
/// Without it, statements that go to the primary anyway, and so never query the catalog, would check each
/// time.
const MISS_RETRY_INTERVAL: Duration = Duration::from_secs(1);

type Answers<T> = LruCache<Name, Entry<T>, RandomState>;

struct Entry<T> {
    known: T,
    at: Instant,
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
        }
    }

    /// Creates an empty cache with the configured size, expiry and sharing.
    pub fn configured(config: &Config, segment: Segment) -> RelCache {
        let size = usize::try_from(config.relcache_size).unwrap_or(1);
        RelCache::new(size, config.relcache_expire, segment, config.enable_shared_relcache)
    }

    /// Creates an empty, unshared cache, for a session that sees uncommitted catalog changes.
    pub fn new_private(&self) -> RelCache {
        RelCache::new(self.size, self.expire, self.segment, false)
    }

    /// Returns the catalog of one database, for one routing decision.
    pub fn catalog<'a>(&'a mut self, database: &'a str, now: Instant) -> CachedCatalog<'a> {
        let (size, expire, segment) = (self.size, self.expire, self.segment);
        let shared = self.shared.then_some(segment);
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
    /// It changes when answers are invalidated and is never reused in this process. `None` if answers expire
    /// by time.
    pub fn state(&mut self, database: &str) -> Option<u64> {
        if self.expire.is_some() {
            return None;
        }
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

    /// Stores the result of [`question_sql`], which is empty if the query failed, unless the catalog epoch differs
    /// from `epoch`. That was read before the question was sent.
    pub fn put(&mut self, database: &str, question: &Question, value: &[u8], epoch: u64, now: Instant) {
        let catalog = self.catalog(database, now);
        if catalog.database.as_ref().is_some_and(|known| known.borrow().epoch == epoch) {
            catalog.store(question, value, now);
            // A query that failed here may succeed in another worker.
            if !value.is_empty() {
                catalog.store_shared(question, value, epoch);
            }
        }
    }

    /// Invalidates the answers of a database in all workers; called after DDL.
    pub fn invalidate(&self, database: &str) {
        self.segment.invalidate_catalog(database);
    }
}

impl Database {
    fn new(name: &str, place: usize, epoch: u64) -> Database {
        let functions = LruCache::unbounded_with_hasher(RandomState::default());
        let relations = LruCache::unbounded_with_hasher(RandomState::default());
        let missed = LruCache::unbounded_with_hasher(RandomState::default());
        Database { name: Box::from(name), place, epoch, state: next_state(), functions, relations, missed }
    }

    fn forget(&mut self, epoch: u64) {
        self.epoch = epoch;
        self.state = next_state();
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
    shared: Option<Segment>,
    now: Instant,
}

impl CachedCatalog<'_> {
    fn fresh<T: Clone>(&self, entry: Option<&Entry<T>>) -> Option<T> {
        let is_fresh =
            |at: Instant| self.expire.is_none_or(|expire| self.now.saturating_duration_since(at) < expire);
        entry.filter(|entry| is_fresh(entry.at)).map(|entry| entry.known.clone())
    }

    fn store(&self, question: &Question, value: &[u8], at: Instant) {
        let Some(known) = &self.database else { return };
        let mut known = known.borrow_mut();
        match question {
            Question::Function(name) => {
                bounded(
                    &mut known.functions,
                    name.clone(),
                    Entry { known: volatility(value), at },
                    self.size,
                );
            }
            Question::Relation(name) => {
                bounded(&mut known.relations, name.clone(), Entry { known: relation(value), at }, self.size);
            }
            Question::Temporary
            | Question::InsertLsn
            | Question::ReplayLsn(..)
            | Question::InRecovery(_)
            | Question::Settings
            | Question::Columns(_) => {}
        }
    }

    fn store_shared(&self, question: &Question, value: &[u8], epoch: u64) {
        if let (Some(segment), Some(key)) = (self.shared, key(self.name, question))
            && let Ok(value) = std::str::from_utf8(value)
        {
            crate::log!(Debug1, "committing relation cache to cache storage");
            segment.store_catalog_answer(key, epoch, value);
        }
    }

    /// Copies the answer of another worker from shared memory; returns false if there is none.
    fn load_shared(&self, question: &Question) -> bool {
        let (Some(segment), Some(known)) = (self.shared, &self.database) else { return false };
        let is_recent = |at: &Instant| self.now.saturating_duration_since(*at) < MISS_RETRY_INTERVAL;
        if known.borrow_mut().missed.get(question).is_some_and(is_recent) {
            return false;
        }
        let epoch = known.borrow().epoch;
        let Some((value, age)) =
            key(self.name, question).and_then(|key| segment.find_catalog_answer(key, epoch))
        else {
            bounded(&mut known.borrow_mut().missed, question.clone(), self.now, self.size);
            return false;
        };
        if self.expire.is_some_and(|expire| age >= expire) {
            return false;
        }
        self.store(question, value.as_bytes(), self.now.checked_sub(age).unwrap_or(self.now));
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
    fn function(&self, function: &Name) -> Option<Volatility> {
        let find = || self.fresh(self.database.as_ref()?.borrow_mut().functions.get(function));
        find().or_else(|| self.load_shared(&Question::Function(function.clone())).then(find).flatten())
    }

    fn relation(&self, relation: &Name) -> Option<Relation> {
        let find = || self.fresh(self.database.as_ref()?.borrow_mut().relations.get(relation));
        find().or_else(|| self.load_shared(&Question::Relation(relation.clone())).then(find).flatten())
    }
}

/// Returns the key of a shared answer: 128 bits of a SHA-256, so that collisions cannot be constructed.
fn key(database: &str, question: &Question) -> Option<CatalogKey> {
    let (kind, name) = match question {
        Question::Function(name) => (b'f', name),
        Question::Relation(name) => (b'r', name),
        Question::Temporary
        | Question::InsertLsn
        | Question::ReplayLsn(..)
        | Question::InRecovery(_)
        | Question::Settings
        | Question::Columns(_) => return None,
    };
    let schema = name.schema.as_deref();
    let mut hash = Sha256::new();
    for part in [database, schema.unwrap_or_default(), &name.name] {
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

/// Returns the query for `question`: one row with one column, independent of search_path.
///
/// A missing function counts as volatile: it may be created before the answer expires, and the primary is
/// always a correct target. Exceptions are `pg_catalog`, where an older server may lack the function that the
/// parser substitutes for `EXTRACT`, and names of types (`date(x)` is then a cast).
pub fn question_sql(question: &Question) -> String {
    match question {
        Question::Function(name) => function_sql(name),
        Question::Relation(name) => relation_sql(name),
        Question::Temporary => TEMPORARY_SQL.to_owned(),
        Question::InsertLsn => format!("SELECT {INSERT_POSITION_SQL}"),
        Question::ReplayLsn(..) => "SELECT pg_catalog.pg_last_wal_replay_lsn()".to_owned(),
        Question::InRecovery(_) => "SELECT pg_catalog.pg_is_in_recovery()".to_owned(),
        Question::Settings => settings_sql(),
        Question::Columns(name) => {
            Columns::columns_query(&format!("pg_catalog.to_regclass({})", quote_literal(&name.quoted())))
        }
    }
}

/// Describes the query for `question` in the log of statements (`log_per_node_statement`). The query itself has up to
/// 2 kB, and would be found by scripts that search the log for statements of clients.
pub fn describe_question(question: &Question) -> String {
    let (source, name) = match question {
        Question::Function(name) => ("pg_proc", Some(name)),
        Question::Relation(name) => ("pg_class", Some(name)),
        Question::Columns(name) => ("pg_attribute", Some(name)),
        Question::Temporary => ("pg_my_temp_schema()", None),
        Question::InsertLsn => ("pg_current_wal_insert_lsn()", None),
        Question::ReplayLsn(..) => ("pg_last_wal_replay_lsn()", None),
        Question::InRecovery(_) => ("pg_is_in_recovery()", None),
        Question::Settings => ("pg_settings", None),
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
/// Its result is 6 for functions that change settings, 2 for other user-defined volatile or missing functions, 1
/// for built-in volatile ones, 3 for user-defined stable ones, 5 if these do not read the time, 4 if all are
/// immutable, and 0 otherwise.
fn function_sql(name: &Name) -> String {
    let functions = format!(
        "SELECT 1 FROM pg_catalog.pg_proc WHERE proname OPERATOR(pg_catalog.=) {}{}",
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
    let (changes_settings, reads_time) = (source_check(CHANGES_SETTINGS), source_check(READS_TIME));
    let user_defined = format!("{functions} AND pronamespace OPERATOR(pg_catalog.<>) {PG_CATALOG}");
    format!(
        "SELECT CASE WHEN EXISTS ({user_defined} AND {changes_settings}) THEN 6 \
         WHEN EXISTS ({volatile} AND pronamespace OPERATOR(pg_catalog.<>) {PG_CATALOG}){missing} THEN 2 \
         WHEN EXISTS ({volatile}) THEN 1 \
         WHEN EXISTS ({stable} AND {reads_time}) THEN 3 \
         WHEN EXISTS ({stable}) THEN 5 \
         WHEN EXISTS ({functions} AND provolatile OPERATOR(pg_catalog.<>) 'i') THEN 0 \
         WHEN EXISTS ({functions}) THEN 4 ELSE 0 END"
    )
}

/// Returns the query for a relation's properties.
/// Its result is a letter for each property, a bar, and the view definitions, each of which ends with a
/// semicolon.
fn relation_sql(name: &Name) -> String {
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
    format!(
        "{all} SELECT pg_catalog.concat({}, {}, {}, {}, {}, {}, {}, '|', (SELECT pg_catalog.string_agg(pg_catalog.pg_get_viewdef(oid), ' ') \
         FROM found WHERE relkind OPERATOR(pg_catalog.=) 'v' AND NOT {ours}))",
        letter('u', "relpersistence OPERATOR(pg_catalog.=) 'u'"),
        letter('c', &ours),
        letter('s', "relkind OPERATOR(pg_catalog.=) 'S'"),
        letter('w', spreads),
        letter('h', HIDES_CALLS),
        letter(
            'p',
            "EXISTS (SELECT 1 FROM pg_catalog.pg_inherits WHERE inhparent OPERATOR(pg_catalog.=) found.oid)"
        ),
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
/// are null.
fn settings_sql() -> String {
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
    let settings = settings.map(|name| format!("pg_catalog.current_setting('{name}', true)")).join(", ");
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

/// Condition for a source that changes settings beyond the transaction. Settings that the server reports do not
/// count (`session::state::reported_settings`).
const CHANGES_SETTINGS: &str = "pg_catalog.regexp_replace(source, pg_catalog.concat( \
    '(set_config[[:space:]]*[(][[:space:]]*''|set[[:space:]]+)(timezone|datestyle|intervalstyle', \
    CASE WHEN pg_catalog.current_setting('server_version_num')::pg_catalog.int4 OPERATOR(pg_catalog.>=) 180000 \
    THEN '|search_path' END, \
    ')|set_config[[:space:]]*[(][^;]*,[[:space:]]*true[[:space:]]*[)]|set[[:space:]]+local[[:space:]]'), '', 'gi') \
    OPERATOR(pg_catalog.~*) 'set_config|(^|;|''|[$]|[[:<:]](begin|then|else|loop)[[:>:]])[[:space:]]*(re)?set[[:space:]]'";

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
        b"6" => Volatility::ChangesSettings,
        b"" => Volatility::Unreadable,
        _ => Volatility::Volatile,
    }
}

fn relation(value: &[u8]) -> Relation {
    let unknown = Relation {
        unlogged: true,
        writes_elsewhere: true,
        has_parts: true,
        role_dependent: true,
        may_hide_calls: true,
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
        has_parts: letters.contains('p'),
        role_dependent: letters.contains('g'),
        may_hide_calls: letters.contains('h'),
        views: (views.parse != ParseOutcome::Empty).then(|| Rc::new(views)),
    }
}

/// Parses the answer to [`Question::Temporary`]; `None` if it is malformed.
pub fn temporary(value: &[u8]) -> Option<Vec<Name>> {
    let text = std::str::from_utf8(value).ok()?;
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let byte = |digits: &[u8]| match digits {
        [high, low] => Some((digit(*high)? << 4) | digit(*low)?),
        _ => None,
    };
    let name = |hex: &str| {
        let bytes: Option<Vec<u8>> = hex.as_bytes().chunks(2).map(byte).collect();
        Some(Name::new(None, &String::from_utf8(bytes?).ok()?))
    };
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
        assert_eq!(cache(10, 60).state("a"), None);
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
        for nasty in ["x'; DROP TABLE t; --", r"\'; DROP TABLE t; --", "\u{e9}'\\"] {
            for schema in [None, Some(nasty)] {
                for question in [
                    Question::Function(Name::new(schema, nasty)),
                    Question::Relation(Name::new(schema, nasty)),
                    Question::Temporary,
                ] {
                    let sql = question_sql(&question);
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
            |schema| question_sql(&Question::Function(Name::new(schema, "f"))).contains("NOT");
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
