//! Tells whether a database may have event triggers, with which any DDL may leave session state.
//!
//! The schema cache knows them, but a migration may need no schema cache, or outdate it at each step. So the query for the
//! state after unknown code reads them, too. Its answer holds like a schema cache: until DDL may have created one, and for
//! at most 2 s.

use std::collections::BTreeMap;

use super::freshness::{CHECK_INTERVAL, CHECK_TIME, Freshness, Moment};
use super::schema_cache::{Key, Summary};
use super::store::read_schema_cache;
use state::shm::{NameMask, Segment, catalog_place};

/// The databases for which the primary has lately told this worker of no event trigger, with the moment of the query.
#[derive(Default)]
pub struct EventTriggers(BTreeMap<Box<str>, Moment>);

impl EventTriggers {
    /// Records that the database had no event trigger at this moment.
    pub fn note_none(&mut self, dbname: &str, asked_at: Moment) {
        self.0.insert(dbname.into(), asked_at);
    }

    /// Forgets the answers that are too old.
    pub fn expire(&mut self, now: u64) {
        self.0.retain(|_, asked_at| is_recent(*asked_at, now));
    }

    /// True unless a current schema cache or a recent answer shows that the database has no event trigger.
    pub fn may_exist(&self, segment: &Segment, dbname: &str, now: u64) -> bool {
        let names = NameMask::EVENT_TRIGGERS;
        let is_marked = |epoch| segment.catalog.has_changed_since(catalog_place(dbname), epoch, names);
        let (summary, row) =
            read_schema_cache(segment, dbname, |schema_cache| schema_cache.get::<Summary>(Key::Summary));
        match summary {
            Some(summary) if Freshness::holds_now(segment, dbname, &row, names, now) => {
                summary.has_event_triggers
            }
            _ => self
                .0
                .get(dbname)
                .is_none_or(|asked_at| !is_recent(*asked_at, now) || is_marked(asked_at.epoch)),
        }
    }
}

fn is_recent(asked_at: Moment, now: u64) -> bool {
    now < asked_at.time + CHECK_INTERVAL + CHECK_TIME
}
