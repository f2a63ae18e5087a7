//! Cache placement: sends reads of the same data to the same node, so that the caches of the servers add up.
//!
//! # Problem
//!
//! If each read may go to any node, each server tries to cache all data. Three servers with 32 GB of buffers then miss as often
//! as one, although 80 GB would fit into their buffers together.
//!
//! # Design
//!
//! A *group* is the set of tables that one statement reads. Its *home* is either one node, or the node of the value that selects
//! its rows. For example:
//!
//! | Group | Size | Home | `… WHERE id = 70000` prefers |
//! |---|---|---|---|
//! | `customers, countries` | 0.4 caches | node 2 | node 2 |
//! | `customers` | 0.4 caches | node 2, which has that table already | node 2 |
//! | `orders` | 2 caches | by value | the node of the values from 69,632 to 73,727 |
//!
//! | File | Runs in | Task |
//! |---|---|---|
//! | `learner.rs` | incident watch (`daemon/incident_watch/placement`) | decides from the statistics of the servers whether to place at all |
//! | `demand.rs` | the same | counts samples of the reads by group, and keeps the sizes of the tables |
//! | `homes.rs` | the same | divides the groups among the nodes |
//! | `spot.rs` | worker | orders the nodes for one read |
//! | `placer.rs` | worker | takes the samples, and keeps a node from getting too many reads |
//!
//! The result is only an order among the nodes that may answer. Adaptive load balancing takes the first one that is not slower,
//! busier or further behind than the others (`routing/route/adaptive/choose.rs`), and the session then checks as usual that the
//! node has the commits that the read must see. So no content of the placement can change an answer.
//!
//! # Why it is stable
//!
//! * The homes are a pure function of the groups, their sizes and shares, and the weights. They do not depend on latencies or hit
//!   rates, which the placement itself changes. Instances with similar traffic therefore arrive at the same homes.
//! * They are computed again only if those facts have changed by much more than the noise of the samples.
//! * They ignore which nodes are up. The reads of a lost node take the next node in their order, and all other reads stay.
//! * Misses start the placement, but their absence does not end it. It ends when the tables fit into one server's buffers.
//!
//! The method builds on locality-aware request distribution (Pai and others, 1998), Tashkent+ (Elnikety and others, 2007),
//! rendezvous hashing (Thaler and Ravishankar, 1998) and bounded loads (Mirrokni and others, 2016).

mod demand;
mod homes;
mod learner;
mod placer;
mod spot;
#[cfg(test)]
mod tests;

pub use demand::TableSize;
pub use learner::{Answers, Learner, Questions, ServerCounters, Traffic};
pub use placer::Placer;
pub use spot::Spot;

use base::types::NodeId;
use state::shm::{TableId, stable_hash};
use state::view::ClusterView;

/// Returns a key for a table that is the same in all instances.
fn table_key(database: &str, table: TableId) -> u64 {
    stable_hash(&(database, table))
}

/// Returns the nodes among which the data is divided, with their weights. Those that are down are included.
fn weights(cluster: &ClusterView) -> impl Iterator<Item = (NodeId, f64)> + Clone {
    cluster
        .nodes
        .iter()
        .filter(|node| !node.is_removed && node.weight > 0.0)
        .map(|node| (node.id, node.weight))
}
