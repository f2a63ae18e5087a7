//! Remembers the only sequence of a table, so that saving its value need not search the catalogs each time. No I/O.
//!
//! After an INSERT, a session may save its value for `lastval()` and `currval()` with an internal query (`saved_sequences`). To find
//! the table's sequence and the other users of that sequence, the query scans several catalogs, which costs the server more than the
//! INSERT. The schema cache cannot answer instead: it does not know which sequence a default uses, and it may lack recent DDL.
//!
//! So a worker keeps what that query has found, together with a *version*: the sum of the `xmin` of the rows in `pg_depend` that refer
//! to the table or to the sequence. Each default, identity column and `OWNED BY` has such a row, which DDL replaces with it. The next query
//! computes only the version, and uses the known sequence if it is the same. DDL therefore counts at once, also if it bypasses pgbalancer.

use std::collections::HashMap;

use super::found_state::qualified;
use super::schema_cache::Oid;
use state::shm::database_id;

/// Tables above which a worker forgets all of them.
const MAX_TABLES: usize = 10_000;

/// The version of the table and the sequence in the array `{objects}`. 1259 is `pg_class`.
const VERSION_SQL: &str =
    "(SELECT COALESCE(pg_catalog.sum(xmin::pg_catalog.text::pg_catalog.int8), 0)::pg_catalog.int8
    FROM pg_catalog.pg_depend WHERE refclassid = '1259'
    AND (refobjid = ANY ({objects}) OR classid = '1259' AND objid = ANY ({objects})))";

/// The answer of [`OnlySequence::sql`] if the version differs.
pub const OUTDATED: &str = "outdated";

/// Returns the expression for the version. `objects` is an SQL array of the table and its sequence.
pub(super) fn version_sql(objects: &str) -> String {
    VERSION_SQL.replace("{objects}", objects)
}

/// The only sequence of a table.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OnlySequence {
    table: Oid,
    sequence: Oid,
    /// The tables whose defaults use the sequence; 0 for an object of another kind.
    users: Vec<Oid>,
    version: u64,
}

impl OnlySequence {
    /// Reads the answer of the query that has searched the catalogs: `lastval sequence:currval:users:version`.
    fn parse(table: Oid, answer: &[u8]) -> Option<OnlySequence> {
        let (_, item) = std::str::from_utf8(answer).ok()?.split_once(' ')?;
        let [sequence, _, users, version] = Vec::from_iter(item.split(':'))[..] else { return None };
        Some(OnlySequence {
            table,
            sequence: sequence.parse().ok()?,
            users: users.split_terminator(',').map(|it| it.parse().ok()).collect::<Option<_>>()?,
            version: version.parse().ok()?,
        })
    }

    /// Returns a query with the same answer, but without the version at its end, or with the answer [`OUTDATED`].
    pub(super) fn sql(&self) -> String {
        let OnlySequence { table, sequence, version, .. } = self;
        let users = Vec::from_iter(self.users.iter().map(Oid::to_string)).join(",");
        let found = version_sql(&format!("'{{{table},{sequence}}}'"));
        qualified(&format!(
            "SELECT CASE WHEN {found} <> '{version}' THEN '{OUTDATED}'
            WHEN pg_catalog.set_config('lock_timeout', '500', true) IS NOT NULL
            THEN pg_catalog.concat(pg_catalog.lastval(), ' {sequence}:', pg_catalog.currval('{sequence}'::pg_catalog.oid), ':{users}')
            END AS pgbalancer_sequences"
        ))
    }
}

/// The sequences that the sessions of a worker have found, by database and table.
#[derive(Default)]
pub struct TableSequences(HashMap<(u64, Oid), OnlySequence>);

impl TableSequences {
    pub fn get(&self, dbname: &str, table: Oid) -> Option<&OnlySequence> {
        self.0.get(&(database_id(dbname), table))
    }

    /// Takes the answer of the query that has searched the catalogs for the only sequence of a table.
    pub fn learn(&mut self, dbname: &str, table: Oid, answer: &[u8]) {
        let Some(found) = OnlySequence::parse(table, answer) else { return };
        if self.0.len() >= MAX_TABLES {
            self.0.clear();
        }
        self.0.insert((database_id(dbname), table), found);
    }

    pub fn forget(&mut self, dbname: &str, table: Oid) {
        self.0.remove(&(database_id(dbname), table));
    }
}
