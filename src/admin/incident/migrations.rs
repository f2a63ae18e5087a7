//! Joins the changes of a database's tables into one migration.

use std::collections::BTreeSet;

use super::episodes::Episodes;
use super::{Now, duration_text};
use routing::catalog::table_changes::TableChange;
use state::shm::{EventKind, IncidentNote};

/// Maximum number of changes kept per migration, most dangerous first. No more fit into the incident's `cause`.
const MAX_CHANGES: usize = 100;

/// Maximum bytes of the table list in the incident's `cause`.
const MAX_NAMES_LENGTH: usize = 290;

/// If two catalog checks are at least this many milliseconds apart, the incident marks its time as uncertain.
const LONG_GAP: u64 = 20_000;

#[derive(Default)]
struct Migration {
    changes: BTreeSet<(TableChange, String)>,
    gap: u64,
}

/// Detector for migrations.
#[derive(Default)]
pub struct MigrationDetector {
    episodes: Episodes<String, Migration>,
}

impl MigrationDetector {
    /// Records the changes that a check has found. `gap`: milliseconds within which they have happened.
    pub fn add(&mut self, dbname: &str, changes: Vec<(TableChange, String)>, gap: u64, now: Now) {
        for change in changes {
            let migration = self.episodes.observe(dbname.to_owned(), 0, now);
            if migration.changes.is_empty() {
                migration.gap = gap;
            }
            migration.changes.insert(change);
            if migration.changes.len() > MAX_CHANGES {
                migration.changes.pop_last();
            }
        }
    }

    /// True if no migration is open.
    pub fn is_idle(&self) -> bool {
        self.episodes.is_empty()
    }

    /// Returns the state of the open migrations.
    pub fn notes(&mut self, now: Now) -> Vec<IncidentNote> {
        self.episodes.notes(now, |dbname, migration| {
            Some(IncidentNote {
                kind: EventKind::Migration,
                subject: dbname.clone(),
                summary: format!("migration in database {dbname}"),
                cause: migration.describe(),
                ..IncidentNote::default()
            })
        })
    }
}

impl Migration {
    /// Only the names of tables are in quotes; `EventRow::changed_tables` relies on that.
    fn describe(&self) -> String {
        let mut text = String::new();
        let mut last = None;
        for (change, table) in &self.changes {
            let lead = match last.replace(change) {
                Some(last) if last == change => ",".to_owned(),
                Some(_) => format!(". {}", change.describe()),
                None => change.describe().to_owned(),
            };
            let part = format!("{lead} \"{}\"", table.replace('"', "'"));
            if text.len() + part.len() > MAX_NAMES_LENGTH {
                text += ". More tables have changed";
                break;
            }
            text += &part;
        }
        if self.gap >= LONG_GAP {
            text +=
                &format!(". The database was idle, so this may be up to {} older", duration_text(self.gap));
        }
        text + "."
    }
}
