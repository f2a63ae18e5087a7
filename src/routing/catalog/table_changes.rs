//! Tells which tables and views differ between two schema caches, for the event of a migration. Pure.
//!
//! Definitions are compared, and not the versions of their rows: TRUNCATE, VACUUM and REINDEX are no migration.

use std::collections::{BTreeMap, BTreeSet};

use super::definition::Definition;
use super::loader::Rows;
use super::schema_cache::Oid;
use super::sources::row_count;
use state::shm::stable_hash;

/// What has happened to a table. The changes that most often cause trouble come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableChange {
    IndexDropped,
    Altered,
    Dropped,
    IndexCreated,
    Created,
}

impl TableChange {
    /// Returns the words before the name of the table.
    pub fn describe(self) -> &'static str {
        match self {
            TableChange::IndexDropped => "Dropped an index of",
            TableChange::Altered => "Altered",
            TableChange::Dropped => "Dropped",
            TableChange::IndexCreated => "Created an index on",
            TableChange::Created => "Created",
        }
    }
}

#[derive(Default)]
struct Table {
    oid: Oid,
    name: Box<str>,
    indexes: u64,
    /// Hash of the indexed columns.
    index_hash: u64,
    definition_hash: u64,
}

/// The tables of a database, by the hash of schema and name.
pub struct Tables(BTreeMap<u64, Table>);

/// The tables of a new schema cache.
pub enum NewTables {
    All(Tables),
    /// Only these relations have changed. Those that still exist are in the tables.
    Changed(BTreeSet<Oid>, Tables),
}

impl NewTables {
    /// Updates the tables of the former schema cache, if they are known, and returns the differences.
    pub fn apply_to(self, known: &mut Option<Tables>) -> Option<Vec<(TableChange, String)>> {
        match self {
            NewTables::All(new) => {
                let changes = known.as_ref().map(|former| new.changes_since(former));
                *known = Some(new);
                changes
            }
            NewTables::Changed(oids, new) => {
                let Tables(all) = known.as_mut()?;
                let former = Tables(all.extract_if(.., |_, table| oids.contains(&table.oid)).collect());
                let changes = new.changes_since(&former);
                all.extend(new.0);
                Some(changes)
            }
        }
    }
}

impl Tables {
    pub(super) fn of(all: &[Rows]) -> Tables {
        let mut schemas = BTreeMap::new();
        let mut tables = BTreeMap::new();
        // Schemas precede relations, and relations precede their parts.
        for (key, (version, row)) in all.iter().flatten() {
            match row {
                Definition::Schema { name, .. } => {
                    schemas.insert(*key, name);
                }
                Definition::Relation(it) if it.kind != 'S' => {
                    let definition_hash = stable_hash(&(it.is_unlogged, it.has_row_security, it.privileges));
                    let table = Table {
                        oid: *key,
                        name: it.name.as_str().into(),
                        definition_hash,
                        ..Table::default()
                    };
                    tables.insert(*key, (stable_hash(&(schemas.get(&it.schema), &it.name)), table));
                }
                _ => {
                    if let Some((_, table)) = row.relation(*key).and_then(|oid| tables.get_mut(&oid)) {
                        table.add(row, *version);
                    }
                }
            }
        }
        Tables(tables.into_values().collect())
    }

    /// Returns the changes since `former`, each with the name of its table.
    fn changes_since(&self, former: &Tables) -> Vec<(TableChange, String)> {
        let dropped = former.0.iter().filter(|(key, _)| !self.0.contains_key(key));
        let mut changes: Vec<_> = dropped.map(|(_, table)| (TableChange::Dropped, table)).collect();
        for (key, new) in &self.0 {
            let Some(old) = former.0.get(key) else {
                changes.push((TableChange::Created, new));
                continue;
            };
            let has_other_index = new.indexes == old.indexes && new.index_hash != old.index_hash;
            let found = [
                (TableChange::IndexDropped, new.indexes < old.indexes),
                (TableChange::IndexCreated, new.indexes > old.indexes),
                (TableChange::Altered, has_other_index || new.definition_hash != old.definition_hash),
            ];
            changes.extend(found.into_iter().filter(|(_, holds)| *holds).map(|(change, _)| (change, new)));
        }
        changes.into_iter().map(|(change, table)| (change, table.name.to_string())).collect()
    }
}

impl Table {
    fn add(&mut self, part: &Definition, version: u128) {
        let hash = match part {
            Definition::Indexes { columns, unique, .. } => {
                self.indexes = row_count(version);
                self.index_hash = stable_hash(&(columns, unique.len()));
                return;
            }
            Definition::Columns { shape, attributes, .. } => {
                stable_hash(&(shape, attributes.iter().filter(|it| it.is_not_null).count()))
            }
            // Only DDL writes the rows of defaults, checks, triggers, rules and parents.
            _ => stable_hash(&version),
        };
        self.definition_hash = self.definition_hash.wrapping_add(hash);
    }
}
