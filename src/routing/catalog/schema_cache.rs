//! The objects of one database, in a form that all processes read in place.
//!
//! An image is an array of words: the number of entries, then a key and a position for each entry in the order of the
//! keys, then the values in the format of postcard. A lookup decodes only the value that it has found.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::row_choice::Comparisons;
use super::tree_searches::TreeSearch;
use sql::{Access, Code, Events, Name, SettingGroups, StateChange};
use state::shm::{NameMask, TableId, stable_hash};

/// Object identifier of PostgreSQL.
pub type Oid = u32;

/// Objects below this OID are the same in all databases of a major version (`FirstNormalObjectId`).
pub(super) const FIRST_USER_OID: Oid = 16384;

/// What a function, a view or an expression does by itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Body {
    /// What it does, and the names that the server resolves each time.
    pub code: Code,
    /// Objects that the server has resolved at the creation. `Access::Operator`: a function that the text does not name.
    pub objects: BTreeSet<(Access, Oid)>,
    /// Has FOR UPDATE, FOR SHARE or similar.
    pub locks_rows: bool,
    /// Reads a setting that differs on a standby.
    pub reads_role_setting: bool,
    /// Depends on the time, on the user or on random values, apart from its functions.
    pub is_time_dependent: bool,
    /// May change roles or other objects that all databases share.
    pub changes_shared_objects: bool,
    /// May change what a login finds.
    pub has_login_command: bool,
    /// The code may run at the commit, with the search path of that time.
    pub is_deferred: bool,
    /// The code chooses rows by their position, as a part of the plan of the statement that uses it.
    pub chooses_rows: bool,
    /// Some of the code was too long to be read, so it may do anything.
    pub is_unread: bool,
    /// What `process_tables` needs of the source and of the stored tree. Only the rows of the catalogs have it.
    #[serde(skip)]
    pub(super) call_uses: Vec<sql::CallUse>,
    #[serde(skip)]
    pub(super) tree_searches: Vec<TreeSearch>,
}

impl Body {
    /// Returns the body of code that was not read.
    pub(super) fn unread() -> Body {
        let mut code = Code {
            has_time_literal: true,
            has_unstable_literal: true,
            changes_path: true,
            ..Code::default()
        };
        code.add(StateChange::Unknown);
        Body { code, is_unread: true, ..Body::default() }
    }

    /// Adds all that another body does.
    pub(super) fn merge(&mut self, other: &Body) {
        self.code.merge(&other.code);
        self.objects.extend(&other.objects);
        self.is_unread |= other.is_unread;
        self.locks_rows |= other.locks_rows;
        self.is_deferred |= other.is_deferred;
        self.chooses_rows |= other.chooses_rows;
        self.reads_role_setting |= other.reads_role_setting;
        self.is_time_dependent |= other.is_time_dependent;
        self.changes_shared_objects |= other.changes_shared_objects;
        self.has_login_command |= other.has_login_command;
    }
}

/// Kind of a relation, as far as decisions depend on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelationKind {
    /// A table, a partitioned table or a materialized view.
    #[default]
    Table,
    View,
    /// On a standby its value may be up to 32 ahead.
    Sequence,
    /// A foreign table, or a table with a foreign partition or child.
    Foreign,
    /// Any relation in `pg_catalog` or `information_schema`.
    Catalog,
    /// A relation of the session. The schema cache has none.
    Temporary,
    /// The name stands for nothing.
    Missing,
}

/// A relation, together with its partitions and children.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Relation {
    pub(super) name: Name,
    pub(super) kind: RelationKind,
    /// Equal for all tables that are connected by partitioning or inheritance, because they show the same rows.
    pub(super) table: TableId,
    /// The names of all these tables.
    pub(super) names: NameMask,
    pub(super) is_unlogged: bool,
    pub(super) has_row_security: bool,
    /// The relation has or had children, perhaps temporary ones.
    pub(super) has_children: bool,
    /// It has permanent partitions or children.
    pub(super) has_descendants: bool,
    pub(super) columns: u16,
    /// For [`Key::TableKeys`], if it has a key that covers all its rows.
    pub(super) keys: Option<u64>,
    /// The operators by which a read can reach an index or a storage of an extension, which may miss rows.
    pub(super) inexact_operators: BTreeSet<Box<str>>,
    /// Definition of a view, or policies for SELECT.
    pub(super) on_read: Body,
    /// Policies for UPDATE, which also apply to reads that lock rows.
    pub(super) on_lock: Body,
    /// Triggers, rules, cascades, defaults, constraints and policies, by event.
    pub(super) on_write: BTreeMap<Events, Body>,
    /// Events for which a trigger replaces the write to a view.
    pub(super) replaced: Events,
    /// The row type, if it or the type of a column has code.
    pub(super) row_type: Option<Oid>,
    /// Hash of columns and privileges, so that their changes count as changes of the schema cache.
    pub(super) shape: u64,
}

/// Volatility of a function. Among overloads, the later variant counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Volatility {
    /// The result depends on the arguments only.
    #[default]
    Immutable,
    StableBuiltin,
    StableUserDefined,
    /// Built in, or a known generator of values: it writes no table.
    VolatileBuiltin,
    /// Defined by users, or missing. Also a function that returns a cursor, which must run where FETCH does.
    Volatile,
}

impl Volatility {
    pub(crate) fn is_builtin(self) -> bool {
        matches!(self, Volatility::StableBuiltin | Volatility::VolatileBuiltin)
    }

    /// True if the server lets such a function write.
    pub fn may_write(self) -> bool {
        self >= Volatility::VolatileBuiltin
    }
}

/// A function or a procedure.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Function {
    pub(super) name: Name,
    pub(super) volatility: Volatility,
    pub(super) body: Body,
    /// The function may use tables that its body does not show.
    pub(super) is_opaque: bool,
    /// The function is a part of the server or of a library.
    pub(super) is_compiled: bool,
    pub(super) is_in_unknown_library: bool,
    /// The settings that it can build into plans.
    pub(super) built_in_settings: SettingGroups,
    /// The settings that have other values while it runs.
    pub(super) own_settings: SettingGroups,
    pub(super) returns_set: bool,
    /// The function can be called like a column of a table.
    pub(super) takes_row: bool,
    /// Its own `search_path`.
    pub(super) search_path: Option<String>,
    /// The role that it runs as, unless that is the caller.
    pub(super) role: Option<String>,
    /// See [`super::function_versions`]; 0 if it is compiled.
    pub(super) version: u32,
}

/// A type with code. The schema cache has no other types by OID.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Type {
    /// Constraints and default of a domain.
    pub(super) checks: Body,
    /// Functions of casts from it and to it.
    pub(super) casts: Vec<Oid>,
    /// Base type, element type or types of the fields.
    pub(super) parts: Vec<Oid>,
}

/// Properties of the whole database.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Summary {
    /// Any DDL may run any code.
    pub(super) has_event_triggers: bool,
    /// The database has dblink or a foreign table, so that unknown code can write to other databases.
    pub(super) has_links: bool,
    pub(super) has_foreign_tables: bool,
    /// False if the catalogs of roles are not readable.
    pub(super) has_roles: bool,
    /// The settings that any of its functions can build into plans.
    pub(super) built_in_settings: SettingGroups,
    /// One of its functions has a literal that may be a time.
    pub(super) has_time_literals: bool,
    pub(super) comparisons: Comparisons,
}

/// Kind of the objects that share a name space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    Relation,
    Function,
    /// The OIDs are those of their functions.
    Operator,
    Type,
}

/// Key of an entry.
#[derive(Clone, Copy, Hash)]
pub enum Key<'a> {
    /// The OIDs with this name in a schema, or in all schemas.
    Name(Class, Option<&'a str>, &'a str),
    /// A [`Relation`], a [`Function`] or a [`Type`].
    Object(Class, Oid),
    /// The [`super::row_choice::TableKeys`] with this hash. The equal tables of tenants share them.
    TableKeys(u64),
    /// The OIDs of the roles with USAGE on this schema; 0 is PUBLIC.
    Schema(&'a str),
    /// The OIDs of the roles from which this role has privileges; 0 if it may use all schemas.
    Role(&'a str),
    /// Exists if this role had this default of `search_path`; see [`super::default_paths`].
    FormerPath(&'a str, &'a str),
    /// The [`Summary`].
    Summary,
    /// Names of the custom settings that code reads or writes, and [`sql::COMPUTED_NAME`] if it may read others.
    CustomSettings,
    /// Names of the custom settings that code reads, but never so that it could tell NULL from an empty value.
    LenientSettings,
    /// The built-in functions that relations call. It is missing if relations or types have other code.
    TableCalls,
    /// See [`super::process_tables`]. It is missing if there are none.
    ProcessTables,
}

impl<'a> Key<'a> {
    /// Returns the keys of a name with its schema, and without.
    fn of_name(class: Class, name: &'a Name) -> [Key<'a>; 2] {
        [name.schema.as_deref(), None].map(|schema| Key::Name(class, schema, &name.name))
    }

    /// False for the roles, which belong to the whole cluster, and for what follows from other entries.
    fn is_definition(self) -> bool {
        !matches!(
            self,
            Key::Role(_) | Key::TableKeys(_) | Key::CustomSettings | Key::LenientSettings | Key::TableCalls
        )
    }
}

/// An encoded schema cache, ready to be stored.
#[derive(Debug, Default)]
pub struct Image {
    pub words: Vec<u64>,
    /// Hash of the entries that are [definitions](Key::is_definition).
    pub digest: u64,
}

impl Image {
    fn new(mut entries: Vec<(u64, &[u64])>, digest: u64) -> Image {
        entries.sort_by_key(|(key, _)| *key);
        let mut start = 1 + 2 * entries.len();
        let mut words =
            Vec::with_capacity(start + entries.iter().map(|(_, value)| value.len()).sum::<usize>());
        words.push(entries.len() as u64);
        for (key, value) in &entries {
            let end = start + value.len();
            words.extend([*key, (start as u64) << 32 | end as u64]);
            start = end;
        }
        for (_, value) in entries {
            words.extend_from_slice(value);
        }
        Image { words, digest }
    }

    pub(super) fn get<T: DeserializeOwned>(&self, key: Key<'_>) -> Option<T> {
        decode(self.entry(stable_hash(&key))?.iter().copied())
    }

    fn entry(&self, key: u64) -> Option<&[u64]> {
        locate(&self.words, key, |word| *word)
    }

    fn entries(&self) -> impl Iterator<Item = (u64, &[u64])> {
        let index = self.words[1..].as_chunks::<2>().0.iter().take(self.words[0] as usize);
        index.map(|[key, position]| (*key, &self.words[range(*position)]))
    }
}

/// Changes some entries of an image.
pub(super) struct ImagePatch<'a> {
    base: &'a Image,
    /// `None` for a removed entry.
    entries: BTreeMap<u64, Option<Vec<u64>>>,
    digest: u64,
}

impl<'a> ImagePatch<'a> {
    pub(super) fn new(base: &'a Image) -> Self {
        ImagePatch { base, entries: BTreeMap::new(), digest: base.digest }
    }

    pub(super) fn put(&mut self, key: Key<'_>, value: &impl Serialize) {
        self.set(key, Some(encode(value)));
    }

    pub(super) fn remove(&mut self, key: Key<'_>) {
        self.set(key, None);
    }

    /// Exchanges a part of the base. No other change may concern its keys.
    pub(super) fn replace_part(&mut self, old: &Image, new: &Image) {
        self.entries.extend(old.entries().map(|(key, _)| (key, None)));
        self.entries.extend(new.entries().map(|(key, words)| (key, Some(words.to_vec()))));
        self.digest ^= old.digest ^ new.digest;
    }

    /// Changes the objects that a name with a schema stands for. `change` returns whether it has changed them.
    pub(super) fn change_name(
        &mut self,
        class: Class,
        name: &Name,
        change: impl Fn(&mut BTreeSet<Oid>) -> bool,
    ) {
        for key in Key::of_name(class, name) {
            let known = self.entry(stable_hash(&key));
            let mut oids = known.and_then(|words| decode(words.iter().copied())).unwrap_or_default();
            if change(&mut oids) {
                self.set(key, (!oids.is_empty()).then(|| encode(&oids)));
            }
        }
    }

    fn entry(&self, key: u64) -> Option<&[u64]> {
        self.entries.get(&key).map_or_else(|| self.base.entry(key), Option::as_deref)
    }

    fn set(&mut self, key: Key<'_>, value: Option<Vec<u64>>) {
        let hash = stable_hash(&key);
        if key.is_definition() {
            let digest = |words: Option<&[u64]>| words.map_or(0, |words| entry_hash(hash, words));
            self.digest ^= digest(self.entry(hash)) ^ digest(value.as_deref());
        }
        self.entries.insert(hash, value);
    }

    pub(super) fn finish(self) -> Image {
        let kept = self.base.entries().filter(|(key, _)| !self.entries.contains_key(key));
        let changed = self.entries.iter().filter_map(|(key, value)| Some((*key, value.as_deref()?)));
        Image::new(kept.chain(changed).collect(), self.digest)
    }
}

/// Collects the entries of an image.
#[derive(Default)]
pub(super) struct ImageBuilder {
    entries: BTreeMap<u64, Vec<u64>>,
    names: BTreeMap<u64, Vec<Oid>>,
    digest: u64,
}

impl ImageBuilder {
    /// Begins with the entries of an image.
    pub(super) fn extending(base: &Image) -> ImageBuilder {
        let entries = base.entries().map(|(key, words)| (key, words.to_vec())).collect();
        ImageBuilder { entries, names: BTreeMap::new(), digest: base.digest }
    }

    pub(super) fn put(&mut self, key: Key<'_>, value: &impl Serialize) {
        self.put_hashed(stable_hash(&key), value, key.is_definition());
    }

    fn put_hashed(&mut self, key: u64, value: &impl Serialize, is_definition: bool) {
        let words = encode(value);
        if is_definition {
            self.digest ^= entry_hash(key, &words);
        }
        self.entries.insert(key, words);
    }

    /// Lets a name with a schema stand for one more object.
    pub(super) fn put_name(&mut self, class: Class, name: &Name, oid: Oid) {
        for key in Key::of_name(class, name) {
            self.names.entry(stable_hash(&key)).or_default().push(oid);
        }
    }

    /// Lets the digest depend on a definition that has no entry.
    pub(super) fn note(&mut self, oid: Oid) {
        self.digest ^= stable_hash(&oid);
    }

    pub(super) fn finish(mut self) -> Image {
        for (key, oids) in std::mem::take(&mut self.names) {
            self.put_hashed(key, &oids, true);
        }
        Image::new(self.entries.iter().map(|(key, words)| (*key, &words[..])).collect(), self.digest)
    }
}

/// The objects of one database. Any content of its memory is safe to read.
#[derive(Clone, Copy, Default)]
pub struct SchemaCache<'a> {
    /// Image of the objects of users.
    pub own: &'a [AtomicU64],
    /// Image of the objects of PostgreSQL.
    pub builtins: &'a [AtomicU64],
}

impl SchemaCache<'_> {
    /// Returns an entry of this database.
    pub fn get<T: DeserializeOwned>(&self, key: Key<'_>) -> Option<T> {
        find(self.own, stable_hash(&key))
    }

    /// Returns an object of users or of PostgreSQL.
    pub(super) fn object<T: DeserializeOwned>(&self, class: Class, oid: Oid) -> Option<T> {
        let key = stable_hash(&Key::Object(class, oid));
        find(self.own, key).or_else(|| find(self.builtins, key))
    }

    /// Returns the objects with a name in a schema, or in all schemas.
    pub(super) fn named(&self, class: Class, schema: Option<&str>, name: &str) -> Vec<Oid> {
        let key = stable_hash(&Key::Name(class, schema, name));
        [self.builtins, self.own]
            .into_iter()
            .filter_map(|image| find::<Vec<Oid>>(image, key))
            .flatten()
            .collect()
    }

    /// True if a session that has logged in with this search path may have another one by now.
    pub(super) fn is_former_path(&self, role: &str, setting: &str) -> bool {
        [role, ""].iter().any(|role| self.get(Key::FormerPath(role, setting)).unwrap_or(false))
    }

    /// Returns whether the schema exists, and the role has USAGE on it. The server skips all others in `search_path`.
    /// `None`: the roles are unknown.
    pub(super) fn may_use(&self, role: &str, schema: &str) -> Option<bool> {
        let Some(grantees) = self.get::<Vec<Oid>>(Key::Schema(schema)) else { return Some(false) };
        let has_grant = |roles: Vec<Oid>| roles.iter().any(|role| *role == 0 || grantees.contains(role));
        let may_use = grantees.contains(&0) || self.get(Key::Role(role)).is_some_and(has_grant);
        (may_use || self.get::<Summary>(Key::Summary)?.has_roles).then_some(may_use)
    }
}

fn find<T: DeserializeOwned>(image: &[AtomicU64], key: u64) -> Option<T> {
    let load = |word: &AtomicU64| word.load(Relaxed);
    decode(locate(image, key, load)?.iter().map(load))
}

/// Returns the words of an entry.
fn locate<W>(image: &[W], key: u64, load: impl Fn(&W) -> u64) -> Option<&[W]> {
    let (count, rest) = image.split_first()?;
    let index = rest.as_chunks::<2>().0.get(..usize::try_from(load(count)).ok()?)?;
    let [_, position] = index.get(index.binary_search_by_key(&key, |[key, _]| load(key)).ok()?)?;
    image.get(range(load(position)))
}

fn range(position: u64) -> Range<usize> {
    (position >> 32) as usize..(position as u32) as usize
}

fn encode(value: &impl Serialize) -> Vec<u64> {
    // Only sequences of unknown length cannot be encoded.
    let bytes = postcard::to_vec(value).unwrap_or_default();
    bytes
        .chunks(8)
        .map(|bytes| bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)))
        .collect()
}

fn decode<T: DeserializeOwned>(words: impl Iterator<Item = u64>) -> Option<T> {
    let bytes: SmallVec<[u8; 8], 32> = words.map(u64::to_le_bytes).collect();
    postcard::from_bytes(bytes.as_flattened()).ok()
}

fn entry_hash(key: u64, words: &[u64]) -> u64 {
    stable_hash(&(key, words))
}
