//! Report on the cache placement: whether reads are placed, the hit rates of the servers, and the home of each group of tables.

use super::{AccessLevel, Context};
use base::report::report;
use base::types::NodeId;
use state::config::CachePlacement;
use state::shm::{GroupRow, Home, PlacementState};

report! {
    /// State of the cache placement, which sends reads of the same data to the same node.
    #[derive(Debug, Clone, PartialEq)]
    pub struct PlacementReport {
        /// True if reads are being placed.
        active: bool => bctl(1, "Cache Placement"),
        /// Why they are, or are not.
        reason: &'static str => bctl(2, "Placement Reason"),
        /// The shared buffers of each node.
        nodes: Vec<NodeBuffers>,
        /// The groups of tables with the most reads, at most 20; empty unless reads are being placed.
        groups: Vec<PlacedGroup>,
    }

    /// Recent use of a node's shared buffers. The figures are null while they are not measured.
    #[derive(Debug, Clone, PartialEq)]
    pub struct NodeBuffers {
        /// Node number.
        node: NodeId => bctl(1, "Node").show(1, "node_id"),
        /// Size of `shared_buffers` in bytes.
        shared_buffers: Option<u64> => bctl(2, "Shared Buffers").bytes().show(2, "shared_buffers"),
        /// Share of the page requests that the shared buffers have served, 0 to 1.
        hit_rate: Option<f64> => bctl(3, "Hit Rate").share().show(3, "hit_rate").decimals(4),
        /// Pages that the server has read into its buffers, for each 100 reads of this instance.
        misses_per_100_reads: Option<f64> => bctl(4, "Misses per 100 Reads").show(4, "misses_per_100_reads").decimals(1),
    }

    /// Tables that statements read together.
    #[derive(Debug, Clone, PartialEq)]
    pub struct PlacedGroup {
        /// Their database.
        database: String => bctl(1, "Database").show(1, "database"),
        /// Their names with schemas; empty if the database has not been queried for them.
        tables: String => bctl(2, "Tables").major().show(2, "tables"),
        /// Their size with indexes in bytes; null if unknown.
        bytes: Option<u64> => bctl(3, "Size").bytes().show(3, "bytes"),
        /// Their share of the load-balanced reads, 0 to 1.
        share: f64 => bctl(4, "Reads").share().show(4, "share").decimals(3),
        /// Where their reads go: `node N`, `split by value`, or `by hash` for a rare or new group.
        home: String => bctl(5, "Home").major().show(5, "home"),
    }
}

/// Explains the state of the placement in words.
pub fn placement_reason(mode: CachePlacement, state: PlacementState) -> &'static str {
    match (mode, state) {
        (CachePlacement::Off, _) => "it needs ai_cache_placement = on, adaptive load balancing and two nodes",
        (CachePlacement::Always, _) => "ai_cache_placement is set to always",
        (_, PlacementState::Unknown) => {
            "the caches have not been measured, which needs 50 reads a second and a login of sr_check_user"
        }
        (_, PlacementState::FewMisses) => "the servers find nearly all pages in their shared buffers",
        (_, PlacementState::Measuring) => {
            "the servers miss their shared buffers, and the cost is being measured"
        }
        (_, PlacementState::CheapMisses) => {
            "the servers miss their shared buffers, but hardly wait for the pages"
        }
        (_, PlacementState::Fits) => {
            "the tables that are being read fit into the shared buffers of one server"
        }
        (_, PlacementState::NoChoice) => "no read of a table has had a choice between nodes",
        (_, PlacementState::Active) => {
            "reads were waiting for the disk, and their tables exceed the shared buffers of one server"
        }
    }
}

/// Returns the placement. A database user who is no operator sees only the groups of the session's database.
pub fn placement(context: &Context<'_>) -> PlacementReport {
    let region = &context.segment.placement;
    let mode = context.config.cache_placement();
    let state = region.state();
    let is_learned = mode != CachePlacement::Off && state == PlacementState::Active;

    let node = |node: NodeId| {
        let row = region.buffers(node);
        let ratio = |part: u64, whole: u64| (whole > 0).then(|| part as f64 / whole as f64);
        NodeBuffers {
            node,
            shared_buffers: (row.bytes > 0).then_some(row.bytes),
            hit_rate: ratio(row.hits, row.hits.saturating_add(row.misses)),
            misses_per_100_reads: ratio(row.misses, row.reads).map(|it| (it * 1000.0).round() / 10.0),
        }
    };
    let own = context.session.map(|own| context.segment.sessions.get(own.slot.0, own.slot.1).database);
    let is_visible = |row: &GroupRow| {
        context.has_access(AccessLevel::Viewer) || own.is_some_and(|it| it.as_str() == row.database.as_str())
    };
    let group = |row: GroupRow| PlacedGroup {
        database: row.database.to_string(),
        tables: row.tables.to_string(),
        bytes: row.bytes,
        share: row.share as f64 / 1e6,
        home: match region.home(row.group) {
            Some(Home::Node(node)) => format!("node {node}"),
            Some(Home::ByValue) => "split by value".to_owned(),
            None => "by hash".to_owned(),
        },
    };
    PlacementReport {
        active: is_learned || mode == CachePlacement::Always,
        reason: placement_reason(mode, state),
        nodes: context.config.backends().iter().map(|it| node(it.id)).collect(),
        groups: region.groups().filter(|it| is_learned && is_visible(it)).map(group).collect(),
    }
}
