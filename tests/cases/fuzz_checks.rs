//! Runs the checks of three fuzz targets without instrumentation: on valid, changed and random input.
//!
//! `FUZZ_RUNS=100000` sets the number of inputs.

use std::panic::catch_unwind;

use crate::harness::seeds::number;
use crate::simulation::rng::Rng;

#[path = "../fuzz/checks/members.rs"]
mod members;
#[path = "../fuzz/checks/mutation.rs"]
mod mutation;
#[path = "../fuzz/checks/tokens.rs"]
mod tokens;
#[path = "../fuzz/checks/watchdog.rs"]
mod watchdog;

/// Returns the number of accepted seeds.
fn run(seeds: &[Vec<u8>], check: fn(&[u8]) -> bool, runs: u64) -> usize {
    let mut rng = Rng::new(1);
    for run in 0..number("FUZZ_RUNS").unwrap_or(runs) {
        let is_random = run % 10 == 0;
        let length = if is_random { rng.below(400) } else { 1 + 4 * rng.between(1, 3) };
        let bytes: Vec<u8> = (0..length).map(|_| rng.next() as u8).collect();
        let input = if is_random { bytes } else { mutation::mutate(seeds, &bytes) };
        assert!(catch_unwind(|| check(&input)).is_ok(), "{}", input.escape_ascii());
    }
    seeds.iter().filter(|seed| check(seed)).count()
}

#[test]
fn changed_tokens_are_never_accepted() {
    let seeds = tokens::seeds();
    assert_eq!(run(&seeds, tokens::check, 3000), seeds.len());
}

#[test]
fn watchdog_survives_any_packet() {
    assert!(run(&watchdog::seeds(), watchdog::check, 500) > 0);
}

#[test]
fn member_survives_any_message() {
    let seeds = members::seeds();
    assert_eq!(run(&seeds, members::check, 3000), seeds.len());
}

#[test]
fn watchdog_survives_a_leader_of_extreme_age() {
    let field = "\"SecondsSinceCurrentState\":";
    for seed in watchdog::seeds() {
        let packet = String::from_utf8_lossy(&seed).replace(field, &format!("{field}{},\"Old\":", i64::MIN));
        watchdog::check(packet.as_bytes());
    }
}
