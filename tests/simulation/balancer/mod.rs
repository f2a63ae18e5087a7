//! Compares load balancing algorithms on simulated nodes with queues: the program's own `route::adaptive` and
//! others from the literature, which it must at least equal.
//!
//! `BALANCER_SEEDS=30` compares all of them in all scenarios with that number of seeds, starting with
//! `BALANCER_FIRST` (1000), and rewrites the tables and plots of doc/balancer-simulation.md.

mod compare;
mod measure;
mod node;
mod original;
mod ours;
mod plot;
mod policy;
mod scenario;
mod table;
mod world;

use std::path::Path;

use crate::harness::seeds::number;
use compare::{Compared, compare};
use measure::{Figures, figures};
use policy::{LeastInFlight, PeakEwma, Policy, Prequal, RoundRobin, RunningCounts, WeightedRandom};
use routing::route::adaptive::Algorithm;
use scenario::{Change, SECOND, Scenario};
use world::{Measurements, WORKERS, World};

/// Names of the compared algorithms.
const POLICIES: [&str; 7] = [
    "adaptive (ours)",
    "weighted random",
    "round robin",
    "least in flight",
    "P2C, peak EWMA",
    "Prequal's hot-cold",
    "the original's",
];
const OURS: usize = 0;
const WEIGHTED_RANDOM: usize = 1;
const LEAST_IN_FLIGHT: usize = 3;

/// Seeds used without `BALANCER_SEEDS`. They differ from those used to tune the adaptive algorithm (1 to 22).
const DEFAULT_SEEDS: std::ops::Range<u64> = 1000..1002;

fn create_policy(policy: usize, nodes: usize) -> Box<dyn Policy> {
    let flights = || RunningCounts(vec![0; nodes]);
    match policy {
        OURS => Box::new(ours::Adaptive::new(WORKERS, nodes, Algorithm::Adaptive)),
        WEIGHTED_RANDOM => Box::new(WeightedRandom),
        2 => Box::new(RoundRobin(vec![0.0; nodes])),
        LEAST_IN_FLIGHT => Box::new(LeastInFlight { flights: flights() }),
        4 => Box::new(PeakEwma { flights: flights(), costs: vec![(0.0, 0); nodes] }),
        5 => Box::new(Prequal::new(nodes)),
        _ => Box::new(original::Original::new(nodes)),
    }
}

fn measure_run(scenario: &Scenario, policy: usize, seed: u64) -> Measurements {
    let nodes = scenario.slowness.len();
    World::new(scenario, seed, &|| create_policy(policy, nodes)).run()
}

fn run(scenario: &Scenario, policy: usize, seed: u64) -> Figures {
    figures(scenario, measure_run(scenario, policy, seed))
}

fn missed(compared: &[Compared], policy: usize, slack: f64) -> Vec<String> {
    compared.iter().flat_map(|one| one.missed(policy, slack)).collect()
}

/// Writes the tables and plots to doc/.
fn write(tables: &str, judged: &[Compared], seeds: std::ops::Range<u64>) {
    const MARKS: [&str; 2] = ["<!-- tables: rendered -->\n", "<!-- tables end -->"];
    let doc = Path::new(env!("CARGO_MANIFEST_DIR")).join("doc");
    let page = std::fs::read_to_string(doc.join("balancer-simulation.md")).expect("the page");
    let (before, rest) = page.split_once(MARKS[0]).expect("the first mark");
    let (_, behind) = rest.split_once(MARKS[1]).expect("the second mark");
    let page = format!("{before}{}\n{tables}{}{behind}", MARKS[0], MARKS[1]);
    let scenario = |name: &str| {
        let found = judged.iter().find(|one| one.scenario.name.starts_with(name));
        &found.expect("a scenario of that number").scenario
    };
    for (name, text) in [
        ("balancer-simulation.md", page),
        ("balancer-simulation/p99.svg", plot::bars(judged)),
        ("balancer-simulation/degrading.svg", plot::slowest_by_second(scenario("3 "), seeds.clone())),
        ("balancer-simulation/degrading-share.svg", plot::share_by_second(scenario("3 "), 0, seeds.clone())),
        ("balancer-simulation/failing-share.svg", plot::share_by_second(scenario("5 "), 2, seeds)),
    ] {
        std::fs::write(doc.join(name), text).expect("a file of the documents");
    }
}

#[test]
fn balancer_runs_are_reproducible() {
    let scenario = &scenario::judged()[6];
    for (policy, name) in POLICIES.iter().enumerate() {
        let (first, second) = (measure_run(scenario, policy, 7), measure_run(scenario, policy, 7));
        assert_eq!((first.latencies, first.sent), (second.latencies, second.sent), "{name}");
    }
}

#[test]
fn slow_node_loses_reads_in_the_first_second() {
    let peak_ewma = POLICIES.iter().position(|name| name.to_lowercase().contains("ewma")).unwrap();
    for policy in [OURS, peak_ewma] {
        let sent = measure_run(&scenario::one_slow("slow"), policy, 7).sent;
        let [fast, slow] = [sent[0][0], sent[1][0]];
        assert!(2 * slow < fast, "{}: {slow} against {fast}", POLICIES[policy]);
    }
}

#[test]
fn restarted_node_gets_reads_until_its_slow_start_ends() {
    let scenario =
        Scenario { until: 240 * SECOND, ..scenario::restarted("stays slow", Change::Slowness(10.0)) };
    let measurements = measure_run(&scenario, OURS, 7);
    let sent = |node: usize, from: usize| measurements.sent[node][from..from + 10].iter().sum::<u32>();
    let percent = |from| 100 * sent(2, from) / (sent(0, from) + sent(1, from) + sent(2, from));
    // The node returns at 20 s, and its share by weight is 33 %.
    let shares = [20, 100, 190, 225].map(percent);
    assert!(
        shares[0] < shares[1] && shares[1] < shares[2] && shares[2] >= 17 && shares[3] == 0,
        "{shares:?}"
    );
}

#[test]
fn cost_by_values_is_as_fast_as_least_in_flight() {
    for load in [0.3, 0.6] {
        let scenario = scenario::cost_by_values("by values", load);
        let [ours, least] = [OURS, LEAST_IN_FLIGHT].map(|policy| run(&scenario, policy, 7).mean);
        assert!(ours <= 1.05 * least, "{ours} against {least} ms at load {load}");
    }
}

#[test]
fn similar_nodes_get_their_weights() {
    let mut worst = 0.0_f64;
    for scenario in scenario::similar() {
        let mut points = 0.0_f64;
        for seed in DEFAULT_SEEDS {
            let sent = measure_run(&scenario, OURS, seed).sent;
            let sent: Vec<f64> = sent.iter().map(|seconds| seconds.iter().sum::<u32>().into()).collect();
            let percent = |of: &[f64], node: usize| 100.0 * of[node] / of.iter().sum::<f64>();
            for node in 0..sent.len() {
                points = points.max((percent(&sent, node) - percent(&scenario.weights, node)).abs());
            }
        }
        eprintln!("{}, weights {:?}: {points:.1} points", scenario.name, scenario.weights);
        worst = worst.max(points);
    }
    assert!(worst <= 10.0, "a share is {worst:.1} points from its weight");
}

mod long {
    use super::*;

    #[test]
    fn balancer_meets_its_targets() {
        let Some(seeds) = number("BALANCER_SEEDS") else {
            let compared = compare(scenario::judged(), DEFAULT_SEEDS);
            let ours = missed(&compared, OURS, 1.02);
            assert!(ours.is_empty(), "{ours:#?}");
            // The targets must be demanding: every other algorithm misses some of them.
            for (policy, name) in POLICIES.iter().enumerate().skip(1) {
                assert!(!missed(&compared, policy, 1.02).is_empty(), "{name}");
            }
            return;
        };
        let first = number("BALANCER_FIRST").unwrap_or(DEFAULT_SEEDS.start);
        let seeds = first..first + seeds.max(2);
        let (judged, others) =
            (compare(scenario::judged(), seeds.clone()), compare(scenario::others(), seeds.clone()));
        eprintln!("{}", table::render(&judged, &others));
        write(&table::summary(&judged, seeds.end - seeds.start), &judged, first..first + 5);
        let ours = missed(&judged, OURS, 1.0);
        assert!(ours.is_empty(), "{ours:#?}");
    }
}
