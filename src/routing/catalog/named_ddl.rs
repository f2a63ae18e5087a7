//! Tells the catalog process exactly which relations DDL has changed, so that a check reads only those. No I/O.
//!
//! DDL raises the *epoch* of its database in shared memory, and marks the names that it may have changed. These marks are hashes
//! with few bits: among 20,000 tables, one mark stands for more than 300. They also omit the sequences and views that DDL creates
//! or drops on the way, so a check that has only the marks must compare all of `pg_class` and `pg_index`.
//!
//! Most steps of a migration change nothing but the tables that they name ([`Statement::changes_only_named`]). If a transaction has
//! only such DDL, its session sends a [`DdlReport`] after the commit, with the names and with the epochs that it has raised.
//!
//! | Epoch | Raised by | Report |
//! |---|---|---|
//! | 8 | `BEGIN; ALTER TABLE a ADD n int` | |
//! | 9 | `COMMIT` | epochs 8 and 9, table `a` |
//! | 10 | `DROP TABLE b` | none |
//!
//! A check that takes the schema cache from epoch 7 to 9 reads only `a`. One that goes to 10 uses the marks, because no report has
//! that epoch. So a report that is late or lost costs time, but never hides a change.

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::scope::SearchPath;
use sql::Statement;

/// Names, and epochs, above which a transaction sends no report. That keeps a report far below the size of a message.
const MAX_ITEMS: usize = 100;

/// Reports that the catalog process keeps.
const MAX_REPORTS: usize = 256;

/// Pairs of a schema and a name.
pub type RelationNames = BTreeSet<(String, String)>;

/// States that the DDL behind these epochs has changed only these relations, and those that inheritance, partitioning or a foreign
/// key connects with them.
#[derive(Debug, Serialize, Deserialize)]
pub struct DdlReport {
    /// [`state::shm::catalog_place`] of the database.
    place: usize,
    epochs: Vec<u64>,
    relations: RelationNames,
}

/// Collects the report of one transaction.
#[derive(Debug, Default, PartialEq)]
pub struct NamedDdl {
    epochs: Vec<u64>,
    relations: RelationNames,
    /// The transaction may have changed other objects, so it sends no report.
    is_incomplete: bool,
}

impl NamedDdl {
    /// Adds a statement with DDL that runs with this search path.
    pub fn add(&mut self, statement: &Statement, path: &SearchPath) {
        if !statement.changes_only_named {
            return self.add_unknown();
        }
        for relation in statement.written.iter().chain(statement.defines.iter().flatten()) {
            // The bytes of any other name depend on the encoding of the database.
            if !relation.name.is_ascii() {
                return self.add_unknown();
            }
            let Some(schemas) = path.schemas_of(relation) else { return self.add_unknown() };
            self.relations.extend(schemas.into_iter().map(|schema| (schema, relation.name.to_string())));
            if self.relations.len() > MAX_ITEMS {
                return self.add_unknown();
            }
        }
    }

    /// Records DDL that may change any object.
    pub fn add_unknown(&mut self) {
        *self = NamedDdl { is_incomplete: true, ..NamedDdl::default() };
    }

    /// Records an epoch that the transaction has raised.
    pub fn add_epoch(&mut self, epoch: u64) {
        self.epochs.push(epoch);
        if self.epochs.len() > MAX_ITEMS {
            self.add_unknown();
        }
    }

    /// Returns the report for the epochs since the last one. The names stay, because in a pipeline they may belong to a
    /// transaction that has not ended yet.
    pub fn report(&mut self, place: usize) -> Option<DdlReport> {
        if self.is_incomplete {
            return None;
        }
        Some(DdlReport { place, epochs: std::mem::take(&mut self.epochs), relations: self.relations.clone() })
    }
}

/// The latest reports. Databases with the same place share their epochs, so a check may read a few names of another database.
#[derive(Default)]
pub struct DdlReports(VecDeque<DdlReport>);

impl DdlReports {
    pub fn add(&mut self, report: DdlReport) {
        if self.0.len() == MAX_REPORTS {
            self.0.pop_front();
        }
        self.0.push_back(report);
    }

    /// Returns the relations that the DDL of these epochs has changed, or `None` unless each epoch has a report.
    pub fn relations(&self, place: usize, mut epochs: RangeInclusive<u64>) -> Option<RelationNames> {
        let mut reported = BTreeSet::new();
        let mut relations = RelationNames::new();
        for report in self.0.iter().filter(|it| it.place == place) {
            if report.epochs.iter().any(|epoch| epochs.contains(epoch)) {
                reported.extend(report.epochs.iter().copied());
                relations.extend(report.relations.iter().cloned());
            }
        }
        let is_complete = !reported.is_empty() && epochs.all(|epoch| reported.contains(&epoch));
        is_complete.then_some(relations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sql::parse_query;

    fn report(text: &str, epochs: &[u64]) -> Option<DdlReport> {
        let path = SearchPath { setting: Some("a".into()), role: Some("ann".into()) };
        let mut ddl = NamedDdl::default();
        parse_query(text).statements.iter().for_each(|statement| ddl.add(statement, &path));
        epochs.iter().for_each(|epoch| ddl.add_epoch(*epoch));
        ddl.report(0)
    }

    fn list(relations: RelationNames) -> String {
        Vec::from_iter(relations.iter().map(|(schema, name)| format!("{schema}.{name}"))).join(" ")
    }

    #[test]
    fn only_ddl_that_names_all_its_relations_is_reported() {
        for (text, names) in [
            ("ALTER TABLE t ADD n int DEFAULT 1, ALTER m SET NOT NULL, DROP CONSTRAINT c", "a.t"),
            ("ALTER TABLE t ADD FOREIGN KEY (n) REFERENCES b.u", "a.t b.u"),
            ("CREATE TABLE t (n int PRIMARY KEY REFERENCES u)", "a.t a.u"),
            ("CREATE UNIQUE INDEX ON t (n); ALTER TABLE u RENAME n TO m", "a.t a.u"),
            ("CREATE POLICY p ON t USING (true)", "a.t"),
        ] {
            assert_eq!(list(report(text, &[1]).unwrap().relations), names, "{text}");
        }
        for text in [
            "ALTER TABLE t ADD n serial",
            "ALTER TABLE t ADD n int GENERATED ALWAYS AS IDENTITY",
            "ALTER TABLE t DROP n",
            "ALTER TABLE t DROP CONSTRAINT c CASCADE",
            "ALTER TABLE t OWNER TO bob",
            "ALTER TABLE t RENAME TO u",
            "ALTER TABLE tä ADD n int",
            "CREATE TABLE t (n bigserial)",
            "CREATE TABLE t (LIKE u INCLUDING ALL)",
            "DROP INDEX i; ALTER TABLE t ADD n int",
        ] {
            assert!(report(text, &[1]).is_none(), "{text}");
        }
    }

    #[test]
    fn reports_count_only_if_they_have_all_epochs() {
        let mut reports = DdlReports::default();
        reports.add(report("ALTER TABLE t ADD n int", &[1, 3]).unwrap());
        reports.add(report("ALTER TABLE u ADD n int", &[2]).unwrap());
        reports.add(report("ALTER TABLE v ADD n int", &[5]).unwrap());
        assert_eq!(reports.relations(0, 1..=3).map(list).as_deref(), Some("a.t a.u"));
        assert_eq!(reports.relations(0, 3..=3).map(list).as_deref(), Some("a.t"));
        assert_eq!(reports.relations(0, 3..=5), None);
        assert_eq!(reports.relations(1, 1..=3), None);
    }
}
