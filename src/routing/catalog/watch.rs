//! A prepared statement that proves at little cost that the catalogs have not changed. No I/O.
//!
//! Most rows of the catalogs describe relations: columns, indexes, defaults, triggers. The statement reads none of them. It has
//! each relation as a `regclass` constant, so PostgreSQL analyses it again after any DDL for one of them, as it does for the
//! statements of clients. That takes no lock on these relations. The analysis gives the literal `'now'` a new value.
//!
//! The other catalogs have few rows. Their fingerprints are computed only if a transaction has ended since the last execution.
//! On a standby they are always computed, because its snapshot may stay the same across a commit.
//!
//! For example, after an INSERT the snapshot differs, but the time and the fingerprints are equal: nothing has changed. After
//! `ALTER TABLE … RENAME COLUMN`, ANALYZE or a reload of the server, the times differ, and the loader compares all catalogs.

use super::schema_cache::Oid;
use super::sources::Fields;
use auth::pgclient::client::Row;

/// The state of the statement on one connection.
#[derive(Default)]
pub(super) struct Watch {
    /// The relations for which it is prepared.
    pub(super) relations: Option<Vec<Oid>>,
    /// Its last result, unless the schema cache has changed since.
    last: Option<Observation>,
}

struct Observation {
    /// The times of the analysis and of the last reload.
    times: String,
    /// Empty on a standby.
    snapshot: String,
    /// Empty if the snapshot was the last one.
    fingerprints: String,
}

impl Watch {
    /// Returns the text of the statement. `fingerprints`: expressions for the catalogs that describe other objects.
    pub(super) fn sql(relations: &[Oid], fingerprints: &[String]) -> String {
        let constants: Vec<String> = relations.iter().map(|oid| format!("'{oid}'::regclass")).collect();
        format!(
            "SELECT concat('now'::timestamptz, pg_conf_load_time()), snapshot, \
             CASE WHEN snapshot = $1 THEN '' ELSE concat_ws(' ', {}) END \
             FROM (SELECT CASE WHEN NOT pg_is_in_recovery() THEN pg_current_snapshot()::text END) server (snapshot) \
             WHERE true OR ARRAY[{}]::regclass[] IS NULL",
            fingerprints.join(", "),
            constants.join(", ")
        )
    }

    /// Returns the argument of the next execution.
    pub(super) fn argument(&self) -> &str {
        self.last.as_ref().map_or("", |last| &last.snapshot)
    }

    /// Takes the result of an execution; returns whether it proves that nothing has changed since the last one.
    pub(super) fn observe(&mut self, row: &Row) -> bool {
        let last = self.last.take();
        let mut fields = Fields(row.iter());
        let Some(times) = fields.string() else { return false };
        let Some(snapshot) = fields.string() else { return false };
        let Some(mut fingerprints) = fields.string() else { return false };
        if let Some(last) = last.as_ref()
            && fingerprints.is_empty()
        {
            fingerprints.clone_from(&last.fingerprints);
        }
        let is_unchanged = last.is_some_and(|last| last.times == times && last.fingerprints == fingerprints);
        self.last = Some(Observation { times, snapshot, fingerprints });
        is_unchanged
    }

    /// Forgets the last result. After a change of the schema cache, the same result could mean that this change was undone.
    pub(super) fn forget(&mut self) {
        self.last = None;
    }
}
