//! A catalog without a server, for tests, the simulation and benchmarks.

use std::sync::atomic::AtomicU64;

use super::assemble::assemble;
use super::definition::{Attachment, Definition, FunctionRow, Language, RelationRow};
use super::effects::{Declarations, Effects};
use super::schema_cache::{Body, FIRST_USER_OID, Image, Oid, SchemaCache};
use super::scope::{NameScope, SearchPath};
use super::store::{SchemaCacheWriter, find_row};
use sql::{Code, Events, Name, ParsedQuery};
use state::shm::{SchemaCacheRow, Segment};

/// A list of definitions. `names` are separated by blanks; one without a schema is in `public`.
#[derive(Clone, Default)]
pub struct Sketch {
    rows: Vec<(Oid, Definition)>,
    /// The relation that was added last.
    relation: Oid,
}

impl Sketch {
    /// Adds ordinary tables.
    pub fn tables(self, names: &str) -> Sketch {
        self.relations(names, &RelationRow { kind: 'r', ..RelationRow::default() })
    }

    pub fn unlogged_tables(self, names: &str) -> Sketch {
        self.relations(names, &RelationRow { kind: 'r', is_unlogged: true, ..RelationRow::default() })
    }

    pub fn foreign_tables(self, names: &str) -> Sketch {
        self.relations(names, &RelationRow { kind: 'f', ..RelationRow::default() })
    }

    pub fn sequences(self, names: &str) -> Sketch {
        self.relations(names, &RelationRow { kind: 'S', ..RelationRow::default() })
    }

    /// Adds a table with row security, and a policy with this condition.
    #[cfg(test)]
    pub(crate) fn guarded_table(self, name: &str, policy: &str) -> Sketch {
        let table = RelationRow { kind: 'r', has_row_security: true, ..RelationRow::default() };
        self.relations(name, &table).with(Attachment::Policy, Events::NONE, policy)
    }

    /// Gives a trigger to the relation that was added last.
    pub fn trigger(self, events: Events, source: &str) -> Sketch {
        self.with(Attachment::Trigger, events, source)
    }

    /// Adds relations with the properties of this row.
    fn relations(mut self, names: &str, like: &RelationRow) -> Sketch {
        for name in names.split_whitespace() {
            let (schema, name) = self.split(name);
            self.relation =
                self.add(FIRST_USER_OID, Definition::Relation(RelationRow { schema, name, ..like.clone() }));
        }
        self
    }

    pub fn view(self, name: &str, query: &str) -> Sketch {
        let view = RelationRow { kind: 'v', ..RelationRow::default() };
        self.relations(name, &view).with(Attachment::Trigger, Events::NONE, query)
    }

    /// Gives code to the relation that was added last.
    fn with(mut self, kind: Attachment, events: Events, source: &str) -> Sketch {
        let body = Box::new(Body {
            code: Code::scan(source),
            locks_rows: source.contains(" FOR "),
            ..Body::default()
        });
        self.add(FIRST_USER_OID, Definition::Attached { relation: self.relation, kind, events, body });
        self
    }

    /// Adds functions of users with this `provolatile` and source. They accept a `record`.
    pub fn functions(mut self, names: &str, volatility: char, source: &str) -> Sketch {
        let body = Body { code: Code::scan(source), ..Body::default() };
        let like = FunctionRow {
            volatility,
            language: Language::Readable,
            body,
            only_argument: 2249,
            ..FunctionRow::default()
        };
        for name in names.split_whitespace() {
            let (schema, name) = self.split(name);
            self.add(
                FIRST_USER_OID,
                Definition::Function(Box::new(FunctionRow { schema, name, ..like.clone() })),
            );
        }
        self
    }

    /// Adds functions of PostgreSQL with this `provolatile`.
    pub fn builtins(mut self, names: &str, volatility: char) -> Sketch {
        for name in names.split_whitespace() {
            let (schema, name) = self.split(&format!("pg_catalog.{name}"));
            self.add(
                1,
                Definition::Function(Box::new(FunctionRow {
                    schema,
                    name,
                    volatility,
                    ..FunctionRow::default()
                })),
            );
        }
        self
    }

    pub fn image(&self) -> Image {
        assemble(self.rows.iter().map(|(oid, row)| (*oid, row)))
    }

    /// Returns the effects of a text in the schema `public`, for a session with a temporary table `temp`.
    pub fn effects(&self, query: &ParsedQuery, declared: &Declarations) -> Effects {
        self.effects_with_path(query, "public", declared)
    }

    /// Returns the effects of a text with this `search_path`, for the role `ann` with a temporary table `temp`.
    pub(crate) fn effects_with_path(
        &self,
        query: &ParsedQuery,
        search_path: &str,
        declared: &Declarations,
    ) -> Effects {
        let own: Vec<AtomicU64> = self.image().words.into_iter().map(AtomicU64::new).collect();
        let path = SearchPath { setting: Some(search_path.into()), role: Some("ann".into()) };
        let scope = NameScope { path, temporary: vec![Name::new(None, "temp")], has_temporary_code: false };
        Effects::of(query, &scope, SchemaCache { own: &own, builtins: &[] }, declared)
    }

    /// Makes this the only schema cache in a segment. It has all DDL up to `epoch`, and never needs a check otherwise.
    pub fn install(&self, segment: Segment, dbname: &str, epoch: u64) {
        let row = SchemaCacheRow { epoch, checked_at: u64::MAX, ..find_row(&segment, dbname) };
        let result = SchemaCacheWriter::new(segment, row.version).put_schema_cache(row, 0, &self.image());
        debug_assert!(result.is_ok(), "the segment needs more catalog_words");
    }

    fn add(&mut self, first_oid: Oid, row: Definition) -> Oid {
        let oid = first_oid + self.rows.len() as Oid;
        self.rows.push((oid, row));
        oid
    }

    /// Adds the schema of a name, and returns it with the rest of the name.
    fn split(&mut self, name: &str) -> (Oid, String) {
        let (schema, name) = name.split_once('.').unwrap_or(("public", name));
        (self.add(1, Definition::Schema { name: schema.to_owned(), users: vec![0] }), name.to_owned())
    }
}
