//! Workloads in virtual time.

use super::detector::DAY;
use super::*;

fn key(number: u64) -> StatementKey {
    (number, "ann".into(), "shop".into())
}

/// Returns a repeatable random number from 0 to 1.
fn random(seed: (u64, u64)) -> f64 {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
    BuildHasherDefault::<DefaultHasher>::default().hash_one(seed) as f64 / u64::MAX as f64
}

fn activity(count: u64, ms: f64) -> Activity {
    let timed = Calls { count, errors: 0, log_sum: count as f64 * ms.ln() };
    Activity { is_read: true, calls: count, seconds: count as f64 * ms / 1e3, timed }
}

/// Returns the last note of each incident. `load` gets a statement and the start of a sample. The DDL concerns statement 0.
fn run(
    statements: u64,
    seconds: u64,
    ddl_at: Option<u64>,
    load: impl Fn(u64, u64) -> Activity,
) -> Vec<IncidentNote> {
    let mut pasts = StatementPasts::default();
    let mut incidents = HashMap::new();
    for start in (0..seconds).step_by(5) {
        let activities = (0..statements).map(|number| (key(number), load(number, start))).collect();
        let find_ddl = |key: &StatementKey, period| {
            let [first, last] = <[_; 2]>::from(period).map(clock::to_unix_seconds);
            ddl_at.filter(|at| (first..=last.min(start)).contains(at))?;
            ddl_for(
                if key.0 == 0 { "TABLE public.Orders" } else { "TABLE orders_view" },
                vec!["orders", "stock"],
            )
        };
        let notes = pasts.add_sample(
            (clock::from_unix_seconds(start), clock::from_unix_seconds(start + 5)),
            &activities,
            find_ddl,
        );
        incidents.extend(notes.into_iter().map(|note| (note.subject.clone(), note)));
    }
    incidents.into_values().collect()
}

#[track_caller]
fn single(mut notes: Vec<IncidentNote>) -> IncidentNote {
    assert_eq!(notes.len(), 1, "{notes:?}");
    notes.remove(0)
}

#[test]
fn slowdown_has_its_start_end_factor_and_ddl() {
    for (slow, ddl_at, cause) in [
        (0, Some(610), "It began after DDL on \"orders\"."),
        (1, Some(600), "It began after DDL on \"orders\", \"stock\"."),
        (0, Some(300), "No DDL was seen before it."),
    ] {
        let load =
            |number, at| activity(50, if number == slow && (600..2000).contains(&at) { 12.0 } else { 0.3 });
        let note = single(run(4, HOUR, ddl_at, load));
        assert_eq!((note.started_at_millis, note.ended_at_millis), (600_000, Some(2_000_000)));
        assert_eq!(note.summary, format!("statement {slow:016x} of database \"shop\" 40 times slower"));
        assert_eq!(note.cause, format!("{cause} A typical call took 12.0 ms instead of 0.30 ms."));
    }
}

#[test]
fn calm_hour_on_a_noisy_host_has_no_incident() {
    for (seed, statements) in (0..24).zip([1, 2, 5, 12].into_iter().cycle()) {
        let notes = run(statements, HOUR, Some(0), |number, at| {
            let usual_ms = 0.05 * 2f64.powi(number as i32);
            // Other programs take the processors for minutes, and the host freezes for up to 20 s.
            let is_busy = random((seed, at / 120)) < 0.25;
            let is_frozen = at % 100 < 20 && random((seed + 100, at / 100)) < 0.1;
            let ms = if is_frozen {
                900.0
            } else if is_busy {
                usual_ms * 4.0 + 4.0
            } else {
                usual_ms
            };
            activity(
                if number % 3 == 2 { 1 } else { 200 },
                ms * (0.5 + 1.5 * random((seed << 8 | number, at))),
            )
        });
        assert!(notes.is_empty(), "seed {seed}: {notes:?}");
    }
}

#[test]
fn stall_of_all_statements_is_one_incident() {
    let load = |number, at| activity(1 + number % 9, if (600..900).contains(&at) { 800.0 } else { 1.0 });
    let note = single(run(100, 1200, None, load));
    assert!(
        note.cause.ends_with("100 statements became slower.") && note.ended_at_millis.is_some(),
        "{note:?}"
    );
}

#[test]
fn recurring_slow_phase_is_reported_once() {
    single(run(1, HOUR, None, |_, at| activity(50, if at % 300 >= 240 { 90.0 } else { 1.0 })));
}

#[test]
fn failing_calls_are_not_the_usual_duration() {
    let mut failing = activity(50, 0.1);
    failing.timed.errors = 50;
    assert!(run(1, 900, Some(600), |_, at| if at < 600 { failing } else { activity(50, 90.0) }).is_empty());
}

#[test]
fn end_without_a_recovery_is_explained() {
    for (last_call, end) in [(900, "without a recovery."), (u64::MAX, "counts as usual.")] {
        let load = |_, at| activity(if at < last_call { 50 } else { 0 }, if at < 600 { 1.0 } else { 90.0 });
        let note = single(run(1, DAY.as_secs() + HOUR, None, load));
        assert!(note.cause.ends_with(end), "{note:?}");
    }
}

#[test]
fn flood_of_single_calls_displaces_no_regular_statement() {
    let mut pasts = StatementPasts::default();
    for sample in 1..100 {
        let mut activities: HashMap<_, _> =
            (0..50).map(|it| (key(sample * 50 + it), activity(1, 1.0))).collect();
        activities.insert(key(0), activity(2, 1.0));
        pasts.add_sample(
            (clock::from_unix_seconds(sample * 5 - 5), clock::from_unix_seconds(sample * 5)),
            &activities,
            |_, _| None,
        );
        pasts.shrink_to(10);
    }
    assert_eq!(
        (pasts.pasts.len(), pasts.pasts[&key(0)].series.report(clock::from_unix_seconds(495), 900).at.len()),
        (10, 99)
    );
}

#[test]
fn past_of_a_single_call_ends_with_its_row() {
    let mut pasts = StatementPasts::default();
    let activities = [(0, 2), (1, 1), (2, 1)].map(|(number, calls)| (key(number), activity(calls, 1.0)));
    pasts.rows.insert((0, 1), RowTotals { key_hash: stable_hash(&key(1)), ..RowTotals::default() });
    pasts.add_sample(
        (clock::from_unix_seconds(0), clock::from_unix_seconds(5)),
        &activities.into(),
        |_, _| None,
    );
    pasts.drop_single_calls();
    assert_eq!([0, 1, 2].map(|number| pasts.pasts.contains_key(&key(number))), [true, true, false]);
}
