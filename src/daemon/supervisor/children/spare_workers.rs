//! Adapts the number of workers in dynamic mode (`min_spare_children`, `max_spare_children`).
//!
//! `SpareChildren` decides from counts alone, with pgpool-II's timing; `Children` counts, forks and stops workers.

use std::time::{Duration, Instant};

use super::Children;
use super::table::{Slot, State};
use admin::ipc::message::WorkerCommand;
use state::config::{Config, ProcessManagementMode, ProcessManagementStrategy};

/// Interval for counting idle workers.
const CYCLE: Duration = Duration::from_secs(2);

/// Configured limits for idle workers.
#[derive(Clone, Copy, Debug)]
struct Limits {
    least: usize,
    most: usize,
    strategy: ProcessManagementStrategy,
}

impl Limits {
    fn configured(config: &Config) -> Limits {
        let count = |number: i64| usize::try_from(number).unwrap_or(1);
        Limits {
            least: count(config.min_spare_children),
            most: count(config.max_spare_children),
            strategy: config.process_management_strategy,
        }
    }
}

/// Change of the number of workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Nothing,
    Start(usize),
    /// Number of idle workers to stop.
    Stop(usize),
}

/// State between two cycles.
#[derive(Debug)]
pub(super) struct SpareChildren {
    next: Instant,
    /// Consecutive cycles with too many idle workers.
    excess_cycles: u32,
}

impl SpareChildren {
    pub(super) fn new(now: Instant) -> SpareChildren {
        SpareChildren { next: now + CYCLE, excess_cycles: 0 }
    }

    /// Decides the change for this cycle.
    fn cycle(&mut self, idle: usize, limits: Limits) -> Change {
        self.excess_cycles = if idle > limits.most { self.excess_cycles.saturating_add(1) } else { 0 };
        let (patience, every, at_once) = match limits.strategy {
            ProcessManagementStrategy::Aggressive => (25, 2, 8),
            ProcessManagementStrategy::Gentle => (60, 5, 3),
            ProcessManagementStrategy::Lazy => (150, 10, 3),
        };
        if idle < limits.least {
            Change::Start(limits.least - idle + limits.most / 4)
        } else if self.excess_cycles >= patience && (self.excess_cycles - patience).is_multiple_of(every) {
            Change::Stop((idle - limits.most).min(at_once))
        } else {
            Change::Nothing
        }
    }
}

/// Number of workers at the start: in dynamic mode `max_spare_children`.
pub(super) fn workers_at_start(config: &Config) -> usize {
    let count = |number: i64| usize::try_from(number).unwrap_or(1);
    let all = count(config.num_init_children);
    match config.process_management_mode {
        ProcessManagementMode::Static => all,
        ProcessManagementMode::Dynamic => count(config.max_spare_children).min(all),
    }
}

impl Children {
    fn is_dynamic(&self, config: &Config) -> bool {
        config.process_management_mode == ProcessManagementMode::Dynamic && !self.is_stopping
    }

    /// Time of the next count.
    pub(super) fn next_spare_check(&self, config: &Config) -> Option<Instant> {
        self.is_dynamic(config).then_some(self.spare.next)
    }

    /// Counts the idle workers when due, and starts or stops some.
    pub(in crate::supervisor) fn adjust_spare_workers(&mut self, now: Instant, config: &Config) {
        if !self.is_dynamic(config) || now < self.spare.next {
            return;
        }
        self.spare.next = now + CYCLE;
        let idle = self.idle_workers();
        let change = self.spare.cycle(idle.len(), Limits::configured(config));
        match change {
            Change::Nothing => {}
            Change::Start(count) => self.start_workers(count, now),
            Change::Stop(count) => self.stop_idle_workers(idle, count),
        }
    }

    /// Starts workers at once if a worker is full and no idle one is left, instead of in the next cycle.
    pub(in crate::supervisor) fn on_worker_full(&mut self, now: Instant, config: &Config) {
        if self.is_dynamic(config) && self.idle_workers().is_empty() {
            let limits = Limits::configured(config);
            self.start_workers(limits.least + limits.most / 4, now);
        }
    }

    /// Workers without a client, including those about to be forked.
    fn idle_workers(&self) -> Vec<usize> {
        let workers = self.table.slots.iter().filter(|slot| slot.role.serves_clients());
        let there = workers.filter(|slot| !matches!(slot.state, State::Empty));
        there
            .map(|slot| slot.index)
            .filter(|worker| self.segment.workers.get(*worker).sessions == 0)
            .collect()
    }

    fn start_workers(&mut self, count: usize, now: Instant) {
        let empty = |slot: &&mut Slot| slot.role.serves_clients() && matches!(slot.state, State::Empty);
        for slot in self.table.slots.iter_mut().filter(empty).take(count) {
            slot.state = State::Due(now);
        }
    }

    /// Stops idle workers, those with the fewest pooled connections first.
    ///
    /// A worker that gets a client meanwhile stays.
    fn stop_idle_workers(&self, mut idle: Vec<usize>, count: usize) {
        idle.sort_by_key(|worker| self.kept_connections(*worker));
        for worker in idle.into_iter().take(count) {
            self.send_to_worker(worker, WorkerCommand::ExitIfIdle);
        }
    }

    fn kept_connections(&self, worker: usize) -> usize {
        let all =
            (0..self.segment.sizes().nodes).flat_map(|node| self.segment.connections.heads(worker, node));
        all.filter(|connection| connection.backend_pid != 0).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(strategy: ProcessManagementStrategy) -> Limits {
        Limits { least: 5, most: 10, strategy }
    }

    #[test]
    fn too_few_idle_workers_start_more() {
        let mut spare = SpareChildren::new(Instant::now());
        for (idle, change) in
            [(0, Change::Start(7)), (4, Change::Start(3)), (5, Change::Nothing), (10, Change::Nothing)]
        {
            assert_eq!(spare.cycle(idle, limits(ProcessManagementStrategy::Gentle)), change, "{idle}");
        }
    }

    #[test]
    fn surplus_idle_workers_are_stopped_gradually() {
        for (strategy, patience, every, at_once) in [
            (ProcessManagementStrategy::Aggressive, 25, 2, 8),
            (ProcessManagementStrategy::Gentle, 60, 5, 3),
            (ProcessManagementStrategy::Lazy, 150, 10, 3),
        ] {
            let mut spare = SpareChildren::new(Instant::now());
            let mut cycle = || spare.cycle(30, limits(strategy));
            assert!((1..patience).all(|_| cycle() == Change::Nothing), "{strategy:?}");
            assert_eq!(cycle(), Change::Stop(at_once), "{strategy:?}");
            assert!((1..every).all(|_| cycle() == Change::Nothing), "{strategy:?}");
            assert_eq!(cycle(), Change::Stop(at_once), "{strategy:?}");
            // One cycle within the limits restarts the count.
            assert_eq!(spare.cycle(9, limits(strategy)), Change::Nothing);
            assert!((1..patience).all(|_| spare.cycle(12, limits(strategy)) == Change::Nothing));
            assert_eq!(spare.cycle(12, limits(strategy)), Change::Stop(2));
        }
    }
}
