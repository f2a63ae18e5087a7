//! Adaptive load balancing: chooses the node that is expected to answer a statement first.
//!
//! A [`Model`] is an array of words in shared memory that all workers use without locks: finished statements
//! update it, routing reads it. Time and random numbers are arguments, so that the simulation in
//! `tests/simulation/balancer` runs the same code. It must not know hard limits (node state, weight 0, delay,
//! redirect lists, reads that must see a write): the caller removes those nodes.
//!
//! Each node gets a score from its expected latency, load, errors and replication delay. A random draw that favours
//! low scores keeps the workers from choosing the same node at the same time. The method builds on two choices
//! (Mitzenmacher, 2001), peak EWMA (Finagle), C3 (Suresh et al., 2015), Prequal (Wydrowski et al., 2024), TCP Vegas
//! (Brakmo and Peterson, 1995) and size-based assignment (Harchol-Balter, 2002).

mod choose;
mod classes;
mod costs;
mod decaying_mean;
mod estimate;
mod gather;
mod layout;
mod other_facts;
mod outcome;
mod report;
mod servers;
mod settings;
mod slow_start;
mod speed;
mod state;
#[cfg(test)]
mod tests;
mod tracker;

pub use choose::{Candidate, Choice};
pub use costs::{ClassCosts, NodeCost};
pub use layout::Model;
pub use other_facts::{export_other_facts, import_other_facts};
pub use outcome::Outcome;
pub use report::{NodeReport, Report, Score};
pub use servers::server_lines;
pub use settings::{AdaptiveSettings, Algorithm};
pub use speed::{ClassTimes, NodeSpeed};
pub use state::{MAX_STATE, StateError};
pub use tracker::{ChoiceReason, RunningStatement};

use sql::Fingerprint;

/// Class of similar statements, with texts that differ only in literals, comments and white space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StatementClass {
    /// Hash of the normalised text; 0 if unknown, as when a node is chosen for a whole session.
    pub key: u64,
    /// Group by text length, below [`StatementClass::SIZES`]; its figures are used as long as the class is rare.
    pub size: u8,
}

impl StatementClass {
    /// Number of groups of rare classes.
    pub(crate) const SIZES: u8 = 4;
    /// Class of unknown statements.
    pub const UNKNOWN: StatementClass = StatementClass { key: 0, size: 0 };
}

impl From<Fingerprint> for StatementClass {
    fn from(text: Fingerprint) -> StatementClass {
        let size = match text.length {
            0..64 => 0,
            64..256 => 1,
            256..1024 => 2,
            _ => 3,
        };
        StatementClass { key: text.key, size }
    }
}
