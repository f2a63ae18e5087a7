//! Compares the rows of the replicated tables, as far as that is cheap. Changes nothing.
//!
//! A subscription reports no error if its table lacks rows, for example after `copy_data = false`. Only a comparison finds
//! that. But while clients write, the two clusters never show the same moment. So there are two passes.
//!
//! **Before the pause,** a round reads a checksum on the old primary, waits for the subscriptions, and reads it on the new
//! one. Equal checksums settle the table. Unequal ones count only if further rounds find the same row versions (`xmin`)
//! on each side. Take a queue that is empty in each read of the old cluster, while each read of the new one sees a job.
//! If these are different jobs, the table is busy. If it is the same row version, that row has existed during a read of
//! the old cluster, which should have seen it: the table differs.
//!
//! **In the pause,** the busy tables are read once more, with a much smaller budget. Each difference counts then.
//!
//! The budgets are bytes, not seconds, so that the result does not depend on the load. Small tables come first.

use std::collections::BTreeMap;

use super::compare::Comparison;
use super::findings::{Findings, list};
use super::servers::{Clusters, MoveServer};
use super::{Mover, Outcome};
use admin::Difference;
use state::config::ClusterMove;

/// How much one pass may read.
#[derive(Clone, Copy)]
struct Budget {
    /// Total size of the tables that are read completely.
    bytes: u64,
    tables: usize,
}

/// A server computes checksums at roughly 20 MB/s. So a round takes seconds before the pause, and a fraction of a second in it.
const BEFORE_PAUSE: Budget = Budget { bytes: 256 << 20, tables: 10_000 };
const IN_PAUSE: Budget = Budget { bytes: 4 << 20, tables: 50 };

/// Two rounds prove a difference. The third covers a commit that is replicated before the old primary shows it.
const ROUNDS: usize = 3;

/// Keys that are compared at each end of a table beyond the budget.
const END_KEYS: usize = 500;

/// A replicated table.
pub(super) struct Table {
    database: String,
    name: String,
    bytes: u64,
    columns: String,
    /// Columns of the primary key in ascending and in descending order.
    key: Option<[String; 2]>,
    /// All rows are read in this pass.
    is_read_whole: bool,
}

/// The rows that one server has shown.
#[derive(PartialEq)]
struct Digest {
    count: String,
    checksum: String,
    /// Changes with each new row version. It cannot be compared between servers.
    versions: String,
}

impl Table {
    fn label(&self) -> String {
        format!("{}.{}", self.database, self.name)
    }

    fn read(&self, server: &mut MoveServer) -> Outcome<Digest> {
        let select =
            |columns: &str| format!("SELECT ROW({columns})::text AS ctid, xmin FROM ONLY {}", self.name);
        // The alias is the name of a system column, so that it hides no column of the key.
        let rows = match &self.key {
            _ if self.is_read_whole => select(&self.columns),
            Some([up, down]) => [up, down]
                .map(|order| format!("({} ORDER BY {order} LIMIT {END_KEYS})", select(up)))
                .join(" UNION ALL "),
            None => select("") + " LIMIT 1",
        };
        let sql = format!(
            "SELECT count(*), sum(('x' || encode(substr(sha256(convert_to(line, getdatabaseencoding())), 1, 8), 'hex'))::bit(64)::int8), \
             sum(version::text::int8) FROM ({rows}) AS lines (line, version)"
        );
        let [count, checksum, versions] =
            server.rows(&self.database, &sql)?.pop().ok_or("a checksum is missing")?;
        Ok(Digest { count, checksum, versions })
    }

    fn add_difference(&self, [old, new]: &[Digest; 2], findings: &mut Findings) {
        let text = if !self.is_read_whole {
            "has other first or last rows in the new cluster".to_owned()
        } else if old.count == new.count {
            "has other values in the new cluster".to_owned()
        } else {
            format!("has {} rows in the old cluster, and {} in the new one", old.count, new.count)
        };
        findings.add_in(Difference::Rows, &self.database, &format!("table {} {text}", self.name));
    }
}

fn is_equal([old, new]: &[Digest; 2]) -> bool {
    old.count == new.count && old.checksum == new.checksum
}

impl Mover {
    /// Compares the tables while clients write. Returns the tables that have changed too often for that.
    pub(super) fn compare_rows(
        &mut self,
        clusters: &mut Clusters,
        record: &ClusterMove,
        comparison: &Comparison,
        findings: &mut Findings,
    ) -> Outcome<Vec<Table>> {
        let tables = self.find_tables(clusters, comparison)?;
        let mut open: Vec<_> =
            self.spend(BEFORE_PAUSE, tables).into_iter().map(|table| (table, None)).collect();
        let mut busy = Vec::new();
        let mut equal = 0;
        for round in 1..=ROUNDS {
            if open.is_empty() {
                break;
            }
            let read = open
                .iter()
                .map(|(table, _)| self.check_interrupt().and_then(|()| table.read(&mut clusters.old)));
            let old: Vec<Digest> = read.collect::<Outcome<_>>()?;
            self.await_subscriptions(clusters, record, super::steps::deadline(record))?;
            for ((table, before), old) in std::mem::take(&mut open).into_iter().zip(old) {
                self.check_interrupt()?;
                let digests = [old, table.read(&mut clusters.new)?];
                if is_equal(&digests) {
                    equal += usize::from(table.is_read_whole);
                } else if before.is_some_and(|before: [Digest; 2]| before != digests) {
                    busy.push(table);
                } else if round == ROUNDS {
                    table.add_difference(&digests, findings);
                } else {
                    open.push((table, Some(digests)));
                }
            }
        }
        self.say(format!("Tables with equal rows: {equal}"));
        self.say_unchecked("until the pause, the rows of tables that keep changing", busy.iter());
        Ok(busy)
    }

    /// Compares tables after the new cluster has applied the last commit.
    pub(super) fn compare_rows_in_pause(
        &mut self,
        clusters: &mut Clusters,
        busy: Vec<Table>,
    ) -> Outcome<Findings> {
        let mut findings = Findings::default();
        for table in self.spend(IN_PAUSE, busy) {
            let digests = [table.read(&mut clusters.old)?, table.read(&mut clusters.new)?];
            if !is_equal(&digests) {
                table.add_difference(&digests, &mut findings);
            }
        }
        Ok(findings)
    }

    fn find_tables(&mut self, clusters: &mut Clusters, comparison: &Comparison) -> Outcome<Vec<Table>> {
        const TABLES: &str = include_str!("tables.sql");
        let mut tables = Vec::new();
        let mut reshaped = Vec::new();
        for (database, replicated) in &comparison.replicated {
            let new = clusters.new.rows(database, TABLES)?.into_iter();
            let new: BTreeMap<_, _> = new.map(|[name, _, columns, key]| (name, (columns, key))).collect();
            for [name, bytes, columns, up, down] in clusters.old.rows(database, TABLES)? {
                if !replicated.contains(&name) {
                    continue;
                }
                let other = new.get(&name).filter(|(new_columns, ..)| *new_columns == columns);
                let key = (!up.is_empty() && other.is_some_and(|(_, new_key)| *new_key == up))
                    .then_some([up, down]);
                let bytes = bytes.parse().unwrap_or(u64::MAX);
                let table =
                    Table { database: database.clone(), name, bytes, columns, key, is_read_whole: false };
                if other.is_some() { tables.push(table) } else { reshaped.push(table) }
            }
        }
        self.say_unchecked("the rows of tables with other columns", reshaped.iter());
        Ok(tables)
    }

    /// Decides how much of each table is read, and reports the rest.
    fn spend(&mut self, budget: Budget, mut tables: Vec<Table>) -> Vec<Table> {
        tables.sort_by_key(|table| table.bytes);
        self.say_unchecked("the rows of further tables", tables.iter().skip(budget.tables));
        tables.truncate(budget.tables);
        let mut total = 0_u64;
        for table in &mut tables {
            total = total.saturating_add(table.bytes);
            table.is_read_whole = total <= budget.bytes;
        }
        let large =
            |has_key| tables.iter().filter(move |it| !it.is_read_whole && it.key.is_some() == has_key);
        self.say_unchecked("large tables, apart from their first and last keys", large(true));
        self.say_unchecked("large tables, apart from whether they are empty", large(false));
        tables
    }

    fn say_unchecked<'a>(&mut self, what: &str, tables: impl Iterator<Item = &'a Table>) {
        let names: Vec<String> = tables.map(Table::label).collect();
        if !names.is_empty() {
            self.say(format!("not checked: {what}: {}", list(&names)));
        }
    }
}
