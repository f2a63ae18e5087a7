//! Sizes and seeds of random tests.

use std::sync::Mutex;
use std::thread;

/// Returns the number in an environment variable. Fails on any other text, so that a typing error shortens no run.
pub(crate) fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not \"{text}\"")))
}

/// Returns `full` with `FULL_SIZE=1`, which `make test-long` sets. For the rounds or the data of a test that repeats its checks.
pub(crate) fn short_or_full<T>(short: T, full: T) -> T {
    if number("FULL_SIZE").is_some_and(|it| it > 0) { full } else { short }
}

/// Runs `FAULT_SEQUENCES` sequences from `FAULT_SEQUENCES_SEED` on, and fails with the list of those that have failed.
///
/// A sequence mostly waits, so one runs for each processor. Each has a thread, which owns the network namespace of its site.
pub(crate) fn run_fault_sequences(run: fn(u64)) {
    let first = number("FAULT_SEQUENCES_SEED").unwrap_or(1);
    let seeds = Mutex::new(first..first + number("FAULT_SEQUENCES").unwrap_or(30));
    let fails = |&seed: &u64| {
        thread::Builder::new().name(format!("seed {seed}")).spawn(move || run(seed)).unwrap().join().is_err()
    };
    let work = || std::iter::from_fn(|| seeds.lock().unwrap().next()).filter(fails).collect::<Vec<_>>();
    let failed: Vec<u64> = thread::scope(|scope| {
        let workers: Vec<_> =
            (0..thread::available_parallelism().unwrap().get()).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    assert!(failed.is_empty(), "FAULT_SEQUENCES=1 FAULT_SEQUENCES_SEED=n repeats these seeds: {failed:?}");
}
