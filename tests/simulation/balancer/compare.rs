//! Runs all algorithms in all scenarios with the same seeds, and checks the targets.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::measure::{Figures, Interval, interval};
use super::scenario::{Scenario, Target};
use super::{LEAST_IN_FLIGHT, OURS, POLICIES, WEIGHTED_RANDOM, run};

/// Tolerance for "no slower": where nothing can be gained, two good algorithms differ at random.
const TOLERANCE: f64 = 1.005;
/// Minimum share of a recovered node. 1 is its fair share.
const MIN_SHARE: f64 = 0.9;

/// Results of a scenario: for each algorithm the figures of each seed.
pub(super) struct Compared {
    pub(super) scenario: Scenario,
    pub(super) figures: Vec<Vec<Figures>>,
}

/// Runs all scenarios on all processors.
pub(super) fn compare(scenarios: Vec<Scenario>, seeds: std::ops::Range<u64>) -> Vec<Compared> {
    let jobs: Vec<(usize, usize)> =
        (0..scenarios.len()).flat_map(|at| (0..POLICIES.len()).map(move |policy| (at, policy))).collect();
    let (next, done) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(&(at, policy)) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let figures: Vec<Figures> =
                        seeds.clone().map(|seed| run(&scenarios[at], policy, seed)).collect();
                    done.lock().expect("not poisoned").push(((at, policy), figures));
                }
            });
        }
    });
    let mut done = done.into_inner().expect("not poisoned");
    done.sort_by_key(|(job, _)| *job);
    let mut done = done.into_iter().map(|(_, figures)| figures);
    let of = |scenario| Compared { scenario, figures: done.by_ref().take(POLICIES.len()).collect() };
    scenarios.into_iter().map(of).collect()
}

impl Compared {
    pub(super) fn interval(&self, policy: usize, of: fn(&Figures) -> f64) -> Interval {
        interval(&self.figures[policy].iter().map(of).collect::<Vec<f64>>())
    }

    pub(super) fn mean(&self, policy: usize, of: fn(&Figures) -> f64) -> f64 {
        self.interval(policy, of).mean
    }

    /// Returns the best of the other algorithms with fewer than 2 % errors, if there is one.
    pub(super) fn best(&self, judged: usize, of: fn(&Figures) -> f64) -> Option<usize> {
        let is_good = |policy: &usize| self.mean(*policy, |figures| figures.errors) < 0.02;
        let others = (0..POLICIES.len()).filter(|policy| *policy != judged).filter(is_good);
        others.min_by(|a, b| self.mean(*a, of).total_cmp(&self.mean(*b, of)))
    }

    /// Ratio to the best of the other algorithms, computed for each seed.
    pub(super) fn ratio(&self, judged: usize, of: fn(&Figures) -> f64) -> Option<Interval> {
        let best = &self.figures[self.best(judged, of)?];
        let ratios = self.figures[judged].iter().zip(best).map(|(ours, best)| of(ours) / of(best));
        Some(interval(&ratios.collect::<Vec<f64>>()))
    }

    /// Returns the missed targets; `slack` is a factor that allows for random differences between few seeds.
    pub(super) fn missed(&self, judged: usize, slack: f64) -> Vec<String> {
        let p95: fn(&Figures) -> f64 = |figures| figures.p95;
        let p99: fn(&Figures) -> f64 = |figures| figures.p99;
        let mut missed = Vec::new();
        let mut at_most = |what: &str, value: f64, limit: f64| {
            if value > limit {
                let name = self.scenario.name;
                missed.push(format!("{}, {name}: {what} is {value:.4}, over {limit:.4}", POLICIES[judged]));
            }
        };
        let best =
            |of: fn(&Figures) -> f64| self.best(judged, of).map_or(f64::INFINITY, |one| self.mean(one, of));
        match self.scenario.target {
            Target::Equal => {
                at_most("p95", self.mean(judged, p95), best(p95) * 1.03 * slack);
                at_most("p99", self.mean(judged, p99), best(p99) * 1.03 * slack);
            }
            Target::Unequal => {
                at_most("p99", self.mean(judged, p99), best(p99) * TOLERANCE * slack);
                let tenth = self.mean(WEIGHTED_RANDOM, p99) / 10.0;
                if judged == OURS {
                    at_most("p99 compared with weighted random", self.mean(judged, p99), tenth);
                }
            }
            Target::Failing => {
                at_most("the error rate", self.mean(judged, |figures| figures.errors), 0.02);
            }
            Target::Mixed => at_most("p99", self.mean(judged, p99), best(p99) * 0.8),
            Target::MeanOfLeastInFlight => {
                let mean = |policy| self.mean(policy, |figures| figures.mean);
                at_most("the mean", mean(judged), mean(LEAST_IN_FLIGHT) * 1.05);
            }
            Target::HalfShare | Target::None => {}
        }
        if self.scenario.recovers.is_some() && self.scenario.target != Target::None {
            let least = if self.scenario.target == Target::HalfShare { 0.5 } else { MIN_SHARE };
            at_most("missing share of the node", least - self.mean(judged, |figures| figures.share), 0.0);
        }
        missed
    }
}
