//! Tests of the placement, in virtual time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::homes::{Facts, Group};
use super::*;
use crate::route::adaptive::Candidate;
use state::config::CachePlacement;
use state::shm::{Home, PlacementRegion, PlacementState, ReadSample, Segment, Sizes};
use state::view::NodeView;

const BUFFERS: u64 = 1000;

fn cluster(weights: [f64; 3]) -> ClusterView {
    let node = |(id, weight)| NodeView {
        id,
        weight,
        usable: true,
        detached_by_operator: false,
        is_removed: false,
        is_primary: id == 0,
        lag_bytes: None,
        lag_micros: None,
    };
    ClusterView { nodes: weights.into_iter().enumerate().map(node).collect(), ..ClusterView::default() }
}

fn candidates(cluster: &ClusterView, nodes: &[NodeId]) -> Vec<Candidate> {
    nodes
        .iter()
        .map(|&node| Candidate { node, weight: cluster.nodes[node].weight, relative_delay: 0.0 })
        .collect()
}

fn first_node(cluster: &ClusterView, nodes: &[NodeId], value: i64) -> NodeId {
    let mut candidates = candidates(cluster, nodes);
    Spot::of_integer(value, cluster).sort(&mut candidates);
    candidates[0].node
}

#[test]
fn values_are_divided_by_weight_and_neighbours_stay_together() {
    let cluster = cluster([1.0, 1.0, 2.0]);
    for (last, step, max_changes) in [(24, 1, 24), (2000, 1, 130), (90_000, 10, 220), (5_000_000, 500, 1500)]
    {
        let nodes: Vec<_> = (1..=last).step_by(step).map(|it| first_node(&cluster, &[0, 1, 2], it)).collect();
        for (node, share) in [(0, 0.25), (1, 0.25), (2, 0.5)] {
            let found = nodes.iter().filter(|it| **it == node).count() as f64 / nodes.len() as f64;
            assert!((found - share).abs() < 0.05, "{found} of {last} values on node {node}");
        }
        assert!(nodes.chunk_by(|a, b| a == b).count() <= max_changes, "{last} values");
    }
}

#[test]
fn lost_node_moves_only_its_own_values_to_all_others() {
    let cluster = cluster([1.0; 3]);
    let mut moved_to = [0; 3];
    for value in (0..3_000_000).step_by(1000) {
        let [before, after] = [&[0, 1, 2][..], &[1, 2]].map(|nodes| first_node(&cluster, nodes, value));
        assert!(before == after || before == 0);
        moved_to[after] += usize::from(before == 0);
    }
    assert!(moved_to[1] > 400 && moved_to[2] > 400, "{moved_to:?}");
}

#[test]
fn hot_values_give_way_and_the_others_stay_placed() {
    let cluster = cluster([1.0; 3]);
    for hot_tenths in [0, 3, 9] {
        let mut placer = Placer::default();
        let mut reads = [0; 3];
        for number in 0..30_000_usize {
            let is_hot = number % 10 < hot_tenths;
            let spot = Spot::of_integer(if is_hot { 7 } else { number as i64 * 7919 % 9_000_000 }, &cluster);
            let mut candidates = candidates(&cluster, &[0, 1, 2]);
            let is_placed = placer.order(spot, &mut candidates);
            assert!(is_placed || spot.hash % 256 == Spot::of_integer(7, &cluster).hash % 256);
            let node = if is_placed { candidates[0].node } else { number / 10 % 3 };
            placer.count(spot, node);
            reads[node] += 1;
        }
        assert!(reads.iter().all(|it| *it < 13_200), "{reads:?} with {hot_tenths} hot reads in ten");
    }
}

/// The share of a group, and its tables with their bytes.
type TestGroup<'a> = (f64, &'a [(u64, f64)]);

/// Returns facts with three equal nodes.
fn facts(groups: &[TestGroup<'_>]) -> Facts {
    let group = |(key, (share, tables)): (u64, &TestGroup<'_>)| {
        (key, Group { share: *share, tables: tables.iter().copied().collect() })
    };
    Facts {
        groups: (0..).zip(groups).map(group).collect(),
        weights: weights(&cluster([1.0; 3])).collect(),
        buffers: BUFFERS as f64,
    }
}

#[test]
fn tables_that_just_fit_fill_all_nodes_evenly() {
    let tables = [1, 2, 3, 4, 5, 6].map(|table| [(table, 420.0)]);
    let homes = facts(&tables.each_ref().map(|it| (1.0 / 6.0, &it[..]))).homes();
    for node in 0..3 {
        assert_eq!(homes.values().filter(|it| **it == Home::Node(node)).count(), 2, "{homes:?}");
    }
}

#[test]
fn large_and_busy_tables_are_split_and_joined_ones_stay() {
    let joined = [(3, 200.0), (4, 100.0)];
    let homes = facts(&[
        (0.3, &[(1, 2500.0)]),
        (0.6, &[(2, 10.0)]),
        (0.02, &joined),
        (0.01, &joined[..1]),
        (0.01, &joined[1..]),
    ])
    .homes();
    assert_eq!([homes[&0], homes[&1]], [Home::ByValue; 2]);
    assert!(homes[&2] != Home::ByValue && homes[&3] == homes[&2] && homes[&4] == homes[&2], "{homes:?}");
}

#[test]
fn homes_are_renewed_for_a_change_but_not_for_noise() {
    let of = |share: f64, bytes: f64| facts(&[(share, &[(1, bytes)]), (1.0 - share, &[(2, 400.0)])]);
    assert!(!of(0.34, 450.0).differs_from(&of(0.3, 400.0)));
    assert!(of(0.6, 400.0).differs_from(&of(0.3, 400.0)) && of(0.3, 900.0).differs_from(&of(0.3, 400.0)));
}

/// Three servers that get 1,000 reads a second each, of one table.
struct Site {
    region: PlacementRegion,
    learner: Learner,
    now: Instant,
    traffic: Traffic,
    counters: ServerCounters,
    table_bytes: u64,
}

impl Site {
    fn new(table_bytes: u64) -> Site {
        let region = Segment::create(Sizes { nodes: 3, ..Sizes::default() }).unwrap().placement;
        let now = Instant::now();
        let counters = ServerCounters { buffer_bytes: BUFFERS, ..ServerCounters::default() };
        Site {
            region,
            learner: Learner::new(region, now),
            now,
            traffic: Traffic::default(),
            counters,
            table_bytes,
        }
    }

    /// Runs rounds with this many misses for each read, and with this cost of a miss. Returns the last state.
    fn run(&mut self, rounds: usize, misses: f64, miss_seconds: f64) -> PlacementState {
        let table = table_key("shop", TableId::new("public", "t"));
        for _ in 0..rounds {
            self.now += Duration::from_secs(5);
            self.traffic.reads += 5000;
            self.traffic.micros += 5_000_000;
            self.counters.misses += (5000.0 * misses) as u64;
            let tables = [table, 0, 0, 0, 0, 0, 0, 0];
            self.region.add_sample(&ReadSample { database: "shop".into(), group: table, tables });
            let traffic: BTreeMap<_, _> = (0..3).map(|node| (node, self.traffic)).collect();
            let Some(questions) = self.learner.begin_round(CachePlacement::On, traffic, self.now) else {
                continue;
            };
            let waiting_sessions = questions.needs_waiting_sessions.then_some(1000.0 * misses * miss_seconds);
            let size = TableSize { schema: "public".into(), name: "t".into(), bytes: self.table_bytes };
            let answers = Answers {
                servers: (0..3)
                    .map(|node| (node, ServerCounters { waiting_sessions, ..self.counters }))
                    .collect(),
                sizes: questions.databases.into_iter().map(|name| (name, Some(vec![size.clone()]))).collect(),
            };
            self.learner.end_round(CachePlacement::On, &cluster([1.0; 3]), answers);
        }
        self.region.state()
    }
}

#[test]
fn only_costly_misses_of_large_tables_start_a_placement() {
    assert_eq!(Site::new(2500).run(3, 0.001, 1e-3), PlacementState::FewMisses);
    assert_eq!(Site::new(2500).run(3, 0.7, 10e-6), PlacementState::CheapMisses);
    assert_eq!(Site::new(500).run(3, 0.7, 1e-3), PlacementState::Fits);
    assert_eq!(Site::new(2500).run(3, 0.04, 1e-3), PlacementState::Active);
}

#[test]
fn placement_outlasts_its_misses_until_the_tables_fit() {
    let mut site = Site::new(2500);
    assert_eq!(site.run(3, 0.7, 1e-3), PlacementState::Active);
    assert_eq!(site.run(1000, 0.0, 1e-3), PlacementState::Active);
    let group = site.region.groups().next().unwrap();
    assert_eq!((group.tables.as_str(), site.region.home(group.group)), ("public.t", Some(Home::ByValue)));
    site.table_bytes = 500;
    assert_eq!(site.run(100, 0.0, 1e-3), PlacementState::FewMisses);
}
