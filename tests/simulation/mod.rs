//! Deterministic simulation of sessions, failover and health checks.
//!
//! The real code runs against a model of PostgreSQL over a network that delays, cuts and loses data: in one
//! thread and in virtual time, without sockets. All randomness comes from a seed, so a run that fails can be
//! repeated.
//!
//! Servers crash, hang, lose the network or report wrong roles; scripts fail; operators send commands. Clients check each byte that they
//! receive, some also check that their snapshot stays the same, and the test checks all written rows. It also checks these promises:
//!
//! * With a pool limit, no session waits for a node while a connection to it is idle or could be released, and no node serves more
//!   connections than the limit.
//! * Connections move between up to 8 workers. With TLS they end when the worker that relays them is killed, and no worker reports the
//!   node for that. Workers that are drained, as after an upgrade, break no statement.
//! * No client gets the cancellation that another one has requested.
//! * Seeds also draw read batches, aliases, read-only endpoints, rules for statements and the query cache. A confirmed insert exists exactly
//!   once, an alias gets its own connections, a read-only session writes nothing, a blocked statement does not run, and a cached result is
//!   current. With 500 runs or more, the test fails if none has used one of these features.
//!
//! A failed run is printed with its seed, which repeats it exactly until the code or the simulation changes.
//! `SIMULATION_SEED=7` starts with that seed, `SIMULATION_RUNS=1000` sets the number of runs and
//! `SIMULATION_TRACE=1` prints their events.

mod balancer;
mod client;
mod cluster;
mod event;
mod failover;
mod features;
mod member_writes;
mod mutations;
mod network;
mod postgres;
pub(crate) mod rng;
mod scenario;
mod schedule;
mod statement;
mod supervisor;
mod trace;
mod watchdog;
mod worker;
mod world;
mod write_history;

use std::panic::{AssertUnwindSafe, catch_unwind};

use base::log;
use state::shm::{Segment, Sizes};

use crate::harness::seeds::{number, short_or_full};
use mutations::Mutation;
use world::{EventCounts, Outcome, World};

/// Number of runs from which on all `REQUIRED_EVENTS` are expected.
const MANY_RUNS: u64 = 500;

/// Events that must occur in at least one run.
const REQUIRED_EVENTS: [&str; 41] = [
    "a COPY is lost",
    "a cancel request reaches a server",
    "a client disconnects",
    "a client is slow",
    "a command is refused",
    "a command succeeds",
    "a commit is in doubt",
    "a connection moves",
    "a connection moves with a relay",
    "a drained worker ends",
    "a message is truncated",
    "a pinned session ends",
    "a pool is full",
    "a promotion",
    "a read joins a batch",
    "a read succeeds despite a lost connection",
    "a relay is killed",
    "a result comes from the cache",
    "a rule blocks a statement",
    "a rule queues a statement",
    "a script fails",
    "a script hangs",
    "a server hangs",
    "a server is cut off",
    "a server is killed",
    "a server is stopped",
    "a standby reports a wrong state",
    "a statement times out",
    "a statement uses a read-only name",
    "a statement uses an alias",
    "a statement uses the read-only port",
    "a transaction is lost",
    "a worker is killed",
    "a write is in doubt",
    "a write succeeds on the next primary",
    "an operator sends a command at a bad moment",
    "an operator sends a request",
    "connections are half open",
    "connections are reset",
    "sessions are drained for a switchover",
    "the primary serves a read-only session",
];

fn is_traced() -> bool {
    number("SIMULATION_TRACE").is_some()
}

/// Creates the shared memory of the runs. Only traced runs log, and without debug messages: these close the fast
/// path, so that the run would be another one.
fn set_up() -> Segment {
    let min = if is_traced() { log::Level::Log } else { log::Level::Panic };
    let levels = log::Levels { min, client_min: log::Level::Panic, verbosity: log::Verbosity::Default };
    log::configure(log::Settings { levels, prefix: String::new(), ..log::Settings::default() });
    Segment::create(Sizes {
        workers: scenario::MAX_WORKERS,
        sessions_per_worker: 16,
        pools_per_worker: 64,
        nodes: 4,
        catalog_entries: 8,
        catalog_words: 1000,
        tables: 16,
        statements: 8,
        adaptive_words: 16,
        result_slots: 256,
        result_words: 16_384,
        ..Sizes::default()
    })
    .expect("memory")
}

/// Runs one seed. A panic is reported as a broken rule.
fn run(seed: u64, segment: Segment, mutation: Option<Mutation>, is_traced: bool) -> Outcome {
    let result = catch_unwind(AssertUnwindSafe(|| World::new(seed, segment, mutation, is_traced).run()));
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Outcome { violation: Some(format!("panic: {}", text.unwrap_or_default())), ..Outcome::default() }
    })
}

#[test]
fn simulation_holds_the_rules() {
    let is_traced = is_traced();
    let first = number("SIMULATION_SEED").unwrap_or(1);
    let runs = number("SIMULATION_RUNS").unwrap_or(if is_traced { 1 } else { short_or_full(20, 50) });
    let segment = set_up();
    let mut wrong = Vec::new();
    let (mut succeeded, mut events, mut seen) = (0, 0, EventCounts::new());
    let begin = std::time::Instant::now();
    for seed in first..first + runs {
        let outcome = run(seed, segment, None, is_traced);
        succeeded += outcome.succeeded;
        events += outcome.events;
        for (what, count) in outcome.event_counts {
            *seen.entry(what).or_default() += count;
        }
        if let Some(text) = outcome.violation {
            eprintln!("seed {seed}: {text}");
            wrong.push(seed);
        }
    }
    eprintln!(
        "{runs} runs in {:?}: {succeeded} statements, {events} events, {} wrong",
        begin.elapsed(),
        wrong.len()
    );
    for (what, count) in &seen {
        eprintln!("{count:8} times {what}");
    }
    assert!(wrong.is_empty(), "SIMULATION_SEED={} SIMULATION_TRACE=1 repeats the first", wrong[0]);
    if runs >= MANY_RUNS {
        let missing: Vec<&str> =
            REQUIRED_EVENTS.into_iter().filter(|what| !seen.contains_key(what)).collect();
        assert!(missing.is_empty(), "events that did not occur in any run: {missing:?}");
    }
}

#[test]
fn simulation_with_same_seed_is_identical() {
    let segment = set_up();
    for seed in 1..=short_or_full(1, 4) {
        let (first, second) = (run(seed, segment, None, false), run(seed, segment, None, false));
        assert_eq!((first.events, first.hash), (second.events, second.hash), "seed {seed}");
    }
}

mod long {
    use super::*;

    #[test]
    fn simulation_detects_injected_faults() {
        /// Number of runs within which a fault must be detected.
        const ENOUGH: u64 = 150;
        let segment = set_up();
        for mutation in Mutation::ALL {
            let found = (1..=ENOUGH).find_map(|seed| {
                let wrong = run(seed, segment, None, false).violation.is_none();
                run(seed, segment, Some(mutation), false).violation.filter(|_| wrong).map(|text| (seed, text))
            });
            match found {
                Some((seed, text)) => eprintln!("{mutation:?}: seed {seed}: {text}"),
                None => panic!("{mutation:?} is not detected in {ENOUGH} runs"),
            }
        }
    }
}
