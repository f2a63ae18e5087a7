//! Tables that a statement writes, for parameters that track tables (`dml_adaptive`, `read_after_write`).

use super::RouteConfig;
use crate::config::Relationship;
use crate::sql::{Kind, Name, Statement};

/// Recent writes of all sessions.
pub trait RecentWrites {
    /// True if a standby may miss a recent write to this table, or to unknown tables for `None`.
    fn written_recently(&self, table: Option<&Name>) -> bool;
    /// Newest commit that has written the table.
    fn last_commit(&self, table: &Name) -> u64;
    /// Newest commit that may have changed anything: DDL, or writes to unknown tables.
    fn last_unnamed_commit(&self) -> u64;
    /// Newest commit of the database.
    fn newest_commit(&self) -> u64;
}

/// No recent writes.
pub struct NoRecentWrites;

impl RecentWrites for NoRecentWrites {
    fn written_recently(&self, _: Option<&Name>) -> bool {
        false
    }

    fn last_commit(&self, _: &Name) -> u64 {
        0
    }

    fn last_unnamed_commit(&self) -> u64 {
        0
    }

    fn newest_commit(&self) -> u64 {
        0
    }
}

/// Tables and functions, each with a table that is written along with it.
#[derive(Clone, Debug, Default)]
pub struct Relationships {
    items: Vec<(Name, bool, Name)>,
}

impl Relationships {
    /// Prepares `dml_adaptive_object_relationship_list`.
    pub fn new(items: &[Relationship]) -> Relationships {
        let prepare = |item: &Relationship| (name(&item.object), item.is_function, name(&item.dependent));
        Relationships { items: items.iter().map(prepare).collect() }
    }

    /// True if the list says which tables a function writes.
    pub(super) fn has_function(&self, function: &Name) -> bool {
        self.items.iter().any(|(object, is_function, _)| *is_function && same_table(object, function))
    }

    /// True if the list says which tables are written along with a table.
    pub(super) fn has_table(&self, table: &Name) -> bool {
        self.items.iter().any(|(object, is_function, _)| !is_function && same_table(object, table))
    }
}

/// Returns the tables that a statement writes, including dependent tables.
///
/// Dependent tables are those of `dml_adaptive_object_relationship_list`.
pub fn tables_written(statement: &Statement, config: &RouteConfig) -> Vec<Name> {
    let mut tables = statement.written.clone();
    if let Kind::Explain { inner, .. } | Kind::Prepare { inner, .. } | Kind::Declare { inner, .. } =
        &statement.kind
    {
        tables.extend(tables_written(inner, config));
    }
    let items = &config.relationships.items;
    let called = |object: &Name| statement.functions.iter().any(|function| same_table(object, function));
    for (object, is_function, dependent) in items {
        if *is_function && called(object) && !tables.contains(dependent) {
            tables.push(dependent.clone());
        }
    }
    // Dependent tables may have dependents themselves.
    let mut at = 0;
    while let Some(table) = tables.get(at).cloned() {
        at += 1;
        for (object, is_function, dependent) in items {
            if !is_function && same_table(object, &table) && !tables.contains(dependent) {
                tables.push(dependent.clone());
            }
        }
    }
    tables
}

/// True if the statement changes definitions, so that it affects more than reads of the tables it names.
///
/// Temporary relations belong to one session, which reads them on the primary.
pub fn changes_definitions(statement: &Statement) -> bool {
    match &statement.kind {
        Kind::Explain { inner, .. } => changes_definitions(inner),
        Kind::Ddl => statement.creates_temp.is_empty(),
        // SELECT INTO creates the table; other writes in a query also list it as a relation.
        Kind::Select => {
            statement.creates_temp.is_empty()
                && statement.written.iter().any(|name| !statement.relations.contains(name))
        }
        _ => false,
    }
}

/// True if two names may mean the same table: search_path can give any schema to a name without one.
pub fn same_table(one: &Name, other: &Name) -> bool {
    one.name == other.name && (one.schema.is_none() || other.schema.is_none() || one.schema == other.schema)
}

fn name(text: &str) -> Name {
    let text = text.to_lowercase();
    match text.rsplit_once('.') {
        Some((schema, name)) => Name::new(Some(schema.trim()), name.trim()),
        None => Name::new(None, &text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::parse_query;

    #[test]
    fn dependent_tables_count_as_written() {
        let list = "orders:totals,totals:reports,reports:orders,log_it():audit,s.put():s.kept";
        let relationships = Relationships::new(&crate::config::parse_relationships(list).unwrap());
        let config = RouteConfig { relationships, ..RouteConfig::default() };
        let tables = |text: &str| {
            let names: Vec<String> = tables_written(parse_query(text).single().unwrap(), &config)
                .iter()
                .map(Name::to_string)
                .collect();
            names.join(" ")
        };
        assert_eq!(tables("INSERT INTO orders VALUES (1)"), "orders totals reports");
        assert_eq!(tables("UPDATE public.totals SET x = 1"), "public.totals reports orders totals");
        assert_eq!(tables("DELETE FROM other"), "other");
        assert_eq!(tables("SELECT log_it(), put()"), "audit s.kept");
        assert_eq!(tables("EXPLAIN ANALYZE INSERT INTO other VALUES (1)"), "other");
        assert_eq!(tables("WITH c AS (DELETE FROM a RETURNING *) INSERT INTO b TABLE c"), "b a");
        assert_eq!(tables("DROP TABLE a, b"), "a b");
        assert_eq!(tables("SELECT 1"), "");
        assert!(config.relationships.has_function(&Name::new(Some("x"), "log_it")));
        assert!(!config.relationships.has_function(&Name::new(Some("x"), "put")));
    }
    #[test]
    fn definitions_change_by_ddl_but_not_by_writes() {
        let cases = [
            ("ALTER TABLE a RENAME TO b", true),
            ("CREATE TYPE mood AS ENUM ()", true),
            ("SELECT 1 AS n INTO a", true),
            ("EXPLAIN ANALYZE CREATE TABLE a AS SELECT 1", true),
            ("CREATE TEMP TABLE a (n int)", false),
            ("SELECT 1 AS n INTO TEMP a", false),
            ("WITH w AS (DELETE FROM a RETURNING n) SELECT n FROM w", false),
            ("INSERT INTO a VALUES (1)", false),
            ("SELECT n FROM a", false),
        ];
        for (text, expected) in cases {
            assert_eq!(changes_definitions(parse_query(text).single().unwrap()), expected, "{text}");
        }
    }
}
