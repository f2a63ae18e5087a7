//! The internal query that tells whether functions still have the definitions that the schema cache knows. No I/O.
//!
//! A session sends it on its own connection after it has called these functions (`proxy/session/code/replaced_functions.rs`). The
//! *version* of a function is the `xmin` of its row in `pg_proc`, which is the same on a standby.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use super::schema_cache::Oid;

/// Functions with their versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct FunctionVersions(BTreeSet<(Oid, u32)>);

impl FunctionVersions {
    pub(super) fn add(&mut self, function: Oid, version: u32) {
        self.0.insert((function, version));
    }

    /// Adds the functions of another statement. If one has another version there, no answer can match.
    pub fn merge(&mut self, other: &FunctionVersions) {
        self.0.extend(&other.0);
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the query. The OIDs are constants, because the server would plan for each value of a parameter again.
    pub(super) fn sql(&self) -> String {
        let oids: Vec<String> = self.0.iter().map(|(oid, _)| oid.to_string()).collect();
        format!(
            "SELECT coalesce(pg_catalog.sum(xmin::pg_catalog.text::pg_catalog.int8), 0) FROM pg_catalog.pg_proc \
             WHERE oid OPERATOR(pg_catalog.=) ANY ('{{{}}}'::pg_catalog.oid[])",
            oids.join(",")
        )
    }

    /// Compares the answer to the query with these versions. It is usually `Greater` if the server has a newer definition.
    /// Returns `None` if the query has failed.
    pub fn compare(&self, answer: &[u8]) -> Option<Ordering> {
        let found: u64 = std::str::from_utf8(answer).ok()?.parse().ok()?;
        Some(found.cmp(&self.0.iter().map(|(_, version)| u64::from(*version)).sum()))
    }
}
