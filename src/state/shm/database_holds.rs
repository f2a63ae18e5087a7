//! Databases that operators have paused, or closed for new clients.

use super::Generation;
use super::encoding::row;
use super::fixed_str::FixedStr;
use super::region::{Entries, Row, Table, region};

row! {
    /// State of a database.
    pub struct DatabaseHold {
        /// Name of the database; empty in an unused row.
        pub database: FixedStr<64>,
        /// New transactions wait.
        pub is_paused: bool,
        /// New clients are rejected.
        pub is_disabled: bool,
    }
}

/// Maximum number of paused or disabled databases.
const HOLDS: usize = 64;

region! {
    /// Paused and disabled databases. Written by the supervisor.
    pub struct DatabaseHolds(_, generation: Generation) {
        holds: Table<Row<DatabaseHold>> = [HOLDS],
    }
}

impl DatabaseHolds {
    /// Returns the databases that are paused or disabled.
    pub fn all(&self) -> impl Iterator<Item = DatabaseHold> + '_ {
        self.holds.iter().map(Row::get).take_while(|hold| !hold.database.as_str().is_empty())
    }

    /// Changes the state of a database; returns false if too many others are paused or disabled. Only for the
    /// supervisor.
    pub fn set(&self, hold: &DatabaseHold) -> bool {
        let holds: Vec<DatabaseHold> = self.all().collect();
        let known = holds.iter().position(|known| known.database == hold.database);
        let index = known.unwrap_or(holds.len());
        match (hold.is_paused || hold.is_disabled, known, holds.last()) {
            (false, None, _) => return true,
            (true, ..) if index >= HOLDS => return false,
            (true, ..) => self.write_database_hold(index, hold),
            // The rows in use have no gaps.
            (false, Some(_), last) => {
                self.write_database_hold(index, last.unwrap_or(hold));
                self.write_database_hold(holds.len() - 1, &DatabaseHold::default());
            }
        }
        self.generation.increment();
        true
    }

    fn write_database_hold(&self, index: usize, hold: &DatabaseHold) {
        self.holds.with(index, |row| row.set(hold));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    #[test]
    fn databases_are_held_until_released() {
        let segment = Segment::create(Sizes { workers: 1, nodes: 1, ..Sizes::default() }).unwrap();
        let hold = |database: &str, is_paused, is_disabled| {
            segment.database_holds.set(&DatabaseHold { database: database.into(), is_paused, is_disabled })
        };
        let names = || segment.database_holds.all().map(|hold| hold.database.to_string()).collect::<Vec<_>>();
        let generation = segment.generation.get();
        assert!(hold("a", false, false) && names().is_empty());
        assert_eq!(segment.generation.get(), generation);
        assert!(hold("a", true, false) && hold("b", false, true) && hold("c", true, true));
        assert!(hold("a", false, false));
        assert_eq!(names(), ["c", "b"]);
        assert!(segment.generation.get() > generation);
        assert!((2..HOLDS).all(|number| hold(&number.to_string(), true, false)));
        assert!(!hold("more", true, false) && hold("c", true, false) && hold("c", false, false));
        assert_eq!(names().len(), HOLDS - 1);
    }
}
