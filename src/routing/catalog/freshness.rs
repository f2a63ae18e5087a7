//! Decides whether a schema cache is new enough for a statement, and how long the statement waits for a newer one. No I/O.
//!
//! A schema cache is pgbalancer's copy of the definitions in one database, from which it derives what a statement reads and
//! writes (its *effects*). A *check* compares that copy with the system catalogs and updates it. A separate catalog process
//! runs the checks on request. A `SchemaCacheRow` has the version of a copy, 0 if there is none, and the epoch and time of
//! its last check. DDL through pgbalancer raises the *epoch* of its database, and marks the names that it may have changed.
//! Other DDL can only be found by regular checks. `routing/catalog/mod.rs` has an example.
//!
//! All times are microseconds of CLOCK_MONOTONIC.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::effects::Effects;
use state::shm::{NameMask, SchemaCacheRow, Segment, catalog_place};

/// Age at which a schema cache is checked in the background, unless very many databases are in use.
pub const CHECK_INTERVAL: u64 = 1_000_000;

/// Time that a background check may take. Afterwards statements wait for it, so that no schema cache is older than 2 s.
pub const CHECK_TIME: u64 = 1_000_000;

/// Time for which a schema cache stays in use although its check is overdue. If the primary is silent or has no free
/// connection, the check must be able to turn to a standby before all reads go to that primary.
const GRACE: u64 = 11_000_000;

/// Longest wait of a statement without a usable schema cache. A login and a schema cache of 100,000 objects take about a second.
const MAX_WAIT: u64 = 2_000_000;

/// Longest wait of a statement for the first schema cache of its database. At a start many are loaded at once, and statements
/// that run without one would add to that load, because they all go to the primary. This also leaves time to turn to a
/// standby if the primary is silent.
const FIRST_WAIT: u64 = 5_000_000;

/// Time after which a request for a check is repeated, since it may have been lost.
const RESEND_INTERVAL: u64 = 250_000;

/// A catalog epoch and a time: the arrival of a statement, or the least that a check must have seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Moment {
    pub epoch: u64,
    pub time: u64,
}

impl Moment {
    /// True if the schema cache has all changes before this moment.
    pub fn is_covered_by(self, row: &SchemaCacheRow) -> bool {
        row.version != 0 && row.epoch >= self.epoch && row.checked_at >= self.time
    }
}

/// State of a schema cache for one statement. The moment is what the next check must cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    Current,
    /// The schema cache may be used, and must be checked in the background.
    Due(Moment),
    /// Nothing is known to have changed. The statement waits for a check, but may use the schema cache if that fails.
    Doubtful(Moment),
    /// The schema cache must not be used.
    Outdated(Moment),
}

impl Freshness {
    /// Decides whether a statement may rely on the schema cache from which its `effects` were derived. `is_marked` is true
    /// if DDL after that schema cache has marked one of the names that the statement depends on.
    pub fn of(
        row: &SchemaCacheRow,
        effects: &Effects,
        is_marked: bool,
        arrival: Moment,
        now: u64,
    ) -> Freshness {
        let due_at = row.checked_at.saturating_add(row.interval);
        let next = Moment { epoch: 0, time: row.checked_at.saturating_add(1) };
        if effects.depends_on == NameMask::NONE {
            Freshness::Current
        } else if row.version == 0 || now > due_at.saturating_add(GRACE) {
            // There is no schema cache, or its checks have been failing for so long that it may be arbitrarily wrong.
            Freshness::Outdated(Moment { epoch: arrival.epoch, ..next })
        } else if is_marked && row.epoch < arrival.epoch {
            // DDL from before the arrival of the statement may have changed one of its objects. The moment demands only an
            // epoch and no time, so a partial check of the marked objects is enough.
            Freshness::Outdated(Moment { epoch: arrival.epoch, time: 0 })
        } else if effects.has_missing_name && row.checked_at < arrival.time {
            // The object may just have been created over another connection.
            Freshness::Doubtful(arrival)
        } else if arrival.time > due_at.saturating_add(CHECK_TIME) {
            // The background check is overdue. Waiting for it keeps the promise that DDL which bypasses pgbalancer counts
            // within two seconds.
            Freshness::Doubtful(next)
        } else if now >= due_at {
            Freshness::Due(next)
        } else {
            Freshness::Current
        }
    }

    /// True if a schema cache of the primary may be used for these names without a wait. This is for callers that cannot wait
    /// for a check. All DDL up to now counts, and a schema cache that was loaded from a standby may lack some.
    pub(super) fn holds_now(
        segment: &Segment,
        dbname: &str,
        row: &SchemaCacheRow,
        names: NameMask,
        now: u64,
    ) -> bool {
        let effects = Effects { depends_on: names, ..Effects::default() };
        let is_marked = segment.catalog.has_changed_since(catalog_place(dbname), row.epoch, names);
        let freshness = Freshness::of(row, &effects, is_marked, Moment { epoch: u64::MAX, time: now }, now);
        matches!(freshness, Freshness::Current | Freshness::Due(_)) && !row.is_from_standby
    }

    /// Returns the moment that the next check must cover, and the microseconds for which the statement waits for that check.
    /// Returns `None` if no check is needed.
    pub fn demand(self, row: &SchemaCacheRow) -> Option<(Moment, u64)> {
        match self {
            Freshness::Current => None,
            Freshness::Due(moment) => Some((moment, 0)),
            Freshness::Doubtful(moment) => Some((moment, CHECK_TIME)),
            Freshness::Outdated(moment) => {
                Some((moment, if row.version == 0 { FIRST_WAIT } else { MAX_WAIT }))
            }
        }
    }
}

/// The checks that one process has requested, by `SchemaCacheRow::database`.
#[derive(Default)]
pub struct PendingChecks(BTreeMap<u64, PendingCheck>);

struct PendingCheck {
    /// Time of the first request. All waits are measured from it, so a check that hangs delays no later statements.
    since: u64,
    /// What the schema cache covered at that time. A partial check, which reads only the marked objects, raises only the
    /// epoch.
    last_success: Moment,
    /// The last request, and its time.
    sent: Option<(Moment, u64)>,
}

/// What to do about a needed check.
pub struct CheckStatus {
    /// A request must be sent to the catalog process now.
    pub must_send: bool,
    /// Since when the check is awaited; `None` if it has failed.
    pub since: Option<u64>,
}

impl PendingChecks {
    /// Records that a statement needs a check that covers `moment`. The result tells whether the caller must send a request
    /// to the catalog process now, and for how long the check has been awaited.
    pub fn demand(&mut self, row: &SchemaCacheRow, moment: Moment, now: u64) -> CheckStatus {
        let last_success = Moment { epoch: row.epoch, time: row.checked_at };
        let new = || PendingCheck { since: now, last_success, sent: None };
        let check = self.0.entry(row.database).or_insert_with(new);
        if check.last_success != last_success {
            *check = new();
        }
        // The end of any check wakes the waiting statements, and they request another one if they need it.
        let must_send =
            check.sent.is_none_or(|(sent, at)| sent.epoch < moment.epoch || now >= at + RESEND_INTERVAL);
        if must_send {
            check.sent = Some((moment, now));
        }
        CheckStatus { must_send, since: (row.failed_at < check.since).then_some(check.since) }
    }

    /// Forgets the checks that no statement has needed lately, so that the next statement gets its full time to wait, instead
    /// of measuring it from the old request.
    pub fn expire(&mut self, now: u64) {
        self.0.retain(|_, check| check.sent.is_some_and(|(_, at)| now < at + GRACE));
    }
}
