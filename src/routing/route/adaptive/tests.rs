//! Tests of adaptive load balancing.

use std::sync::atomic::{AtomicU64, Ordering};

use proptest::prelude::*;

use super::decaying_mean::{Mean, add_sample};
use super::*;
use ::state::shm::{Segment, Sizes};
use base::net::ServerAddress;

const SECOND: u64 = 1_000_000;
const CLASS: StatementClass = StatementClass { key: 77, size: 0 };

fn words(workers: usize, nodes: usize) -> Vec<AtomicU64> {
    (0..Model::words_needed(workers, nodes)).map(|_| AtomicU64::new(0)).collect()
}

/// Random bits from a seed (splitmix64).
fn bits(mut seed: u64) -> impl FnMut() -> u64 {
    move || {
        seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        base::sys::random::mix(seed)
    }
}

fn candidates(weights: &[f64]) -> Vec<Candidate> {
    weights
        .iter()
        .enumerate()
        .map(|(node, weight)| Candidate { node, weight: *weight, relative_delay: 0.0 })
        .collect()
}

/// Counts how often each node is chosen in 1000 draws while no statement runs.
fn drawn(
    model: &Model,
    settings: &AdaptiveSettings,
    candidates: &[Candidate],
    class: StatementClass,
    now: u64,
) -> Vec<usize> {
    let mut random = bits(5);
    let mut counts = vec![0; model.nodes];
    for _ in 0..1000 {
        let choice = model.choose(settings, candidates, class, now, &mut random).unwrap();
        counts[choice.node] += 1;
    }
    counts
}

/// Runs statements one after the other, on each node in turn, with the latency given for the node.
fn teach(
    model: &Model,
    settings: &AdaptiveSettings,
    class: StatementClass,
    latencies: &[u64],
    times: u64,
    now: u64,
) -> u64 {
    for turn in 0..times {
        for (node, latency) in latencies.iter().enumerate() {
            let now = now + turn * 1000;
            let ticket = model.begin(settings, 0, node, class, ChoiceReason::Chosen, now);
            model.end(settings, 0, ticket, *latency, Outcome::Ok, now + 1);
        }
    }
    now + times * 1000
}

#[test]
fn empty_model_chooses_by_weight() {
    let words = words(1, 3);
    let model = Model::new(&words, 1, 3).unwrap();
    for algorithm in [Algorithm::Adaptive, Algorithm::WeightedRandom, Algorithm::LeastConnections] {
        let settings = AdaptiveSettings::new(algorithm, 0.01, 0.1, [0.4, 0.3, 0.3]);
        let counts = drawn(&model, &settings, &candidates(&[2.0, 1.0, 1.0]), CLASS, SECOND);
        // While no statement runs, the heaviest node has the fewest connections for its weight.
        let share = if algorithm == Algorithm::LeastConnections { 1000..=1000 } else { 440..=560 };
        assert!(share.contains(&counts[0]), "{algorithm:?}: {counts:?}");
    }
    assert_eq!(model.choose(&AdaptiveSettings::default(), &[], CLASS, SECOND, &mut bits(1)), None);
}

#[test]
fn slower_node_is_avoided() {
    for algorithm in [Algorithm::Adaptive, Algorithm::PeakEwma] {
        let words = words(1, 3);
        let model = Model::new(&words, 1, 3).unwrap();
        let settings = AdaptiveSettings::new(algorithm, 0.01, 0.1, [0.4, 0.3, 0.3]);
        let now = teach(&model, &settings, CLASS, &[2000, 20_000, 2000], 100, SECOND);
        let counts = drawn(&model, &settings, &candidates(&[1.0; 3]), CLASS, now);
        assert!(counts[1] < 5, "{algorithm:?}: {counts:?}");
        let scores = model.scores(&settings, &candidates(&[1.0; 3]), CLASS, now);
        assert!(scores[1].latency_micros > scores[0].latency_micros, "{algorithm:?}");
    }
}

#[test]
fn slow_first_answer_does_not_exclude_node() {
    // The first statement finds cold caches: it is slower than all others, but faster than the slow node.
    for (seed, first) in (0..50).flat_map(|seed| [5000, 60_000].map(|first| (seed, first))) {
        let words = words(1, 2);
        let model = Model::new(&words, 1, 2).unwrap();
        let settings = AdaptiveSettings::default();
        let nodes = candidates(&[1.0; 2]);
        let mut random = bits(seed);
        let mut now = SECOND;
        let mut asked = [0, 0];
        for _ in 0..60 {
            let choice = model.choose(&settings, &nodes, CLASS, now, &mut random).unwrap();
            let latency = match (choice.node, asked[0]) {
                (1, _) => 200_000,
                (_, 0) => first,
                _ => 2000,
            };
            asked[choice.node] += 1;
            let ticket = model.begin(&settings, 0, choice.node, CLASS, ChoiceReason::Chosen, now);
            now += latency;
            model.end(&settings, 0, ticket, latency, Outcome::Ok, now);
        }
        assert!(asked[1] < 15, "{seed}, {first}: {asked:?}");
    }
}

#[test]
fn peak_latency_decays_by_time_not_by_statements() {
    let words = words(1, 2);
    let model = Model::new(&words, 1, 2).unwrap();
    let settings = AdaptiveSettings::new(Algorithm::PeakEwma, 0.01, 0.1, [0.4, 0.3, 0.3]);
    let to_second = |now| drawn(&model, &settings, &candidates(&[1.0; 2]), CLASS, now)[1];
    let mut now = teach(&model, &settings, CLASS, &[200_000, 600_000], 1, SECOND);
    now = teach(&model, &settings, CLASS, &[200_000, 2000], 50, now);
    assert_eq!(to_second(now), 0, "fifty fast answers at once do not outweigh the slow one");
    // The peak decays with a time constant of 10 s, even without statements on the node.
    for (seconds, expected) in [(5, 0), (15, 1000)] {
        let now = now + seconds * SECOND;
        teach(&model, &settings, CLASS, &[200_000], 1, now);
        assert_eq!(to_second(now), expected, "{seconds} s later");
    }
}

#[test]
fn standby_close_to_delay_threshold_gets_few_reads() {
    let words = words(1, 3);
    let model = Model::new(&words, 1, 3).unwrap();
    let settings = AdaptiveSettings::default();
    let now = teach(&model, &settings, CLASS, &[2000; 3], 100, SECOND);
    let mut nodes = candidates(&[1.0; 3]);
    let share = |nodes: &[Candidate]| drawn(&model, &settings, nodes, CLASS, now)[2];
    let shares = [0.0, 0.1, 0.5, 1.0].map(|lateness| {
        nodes[2].relative_delay = lateness;
        share(&nodes)
    });
    assert!(
        shares.is_sorted_by(|a, b| a > b) && shares[0] > 280 && (10..100).contains(&shares[3]),
        "{shares:?}"
    );
}

#[test]
fn fast_errors_lower_the_score() {
    for algorithm in [Algorithm::Adaptive, Algorithm::PeakEwma] {
        let words = words(1, 3);
        let model = Model::new(&words, 1, 3).unwrap();
        let settings = AdaptiveSettings::new(algorithm, 0.01, 0.1, [0.4, 0.3, 0.3]);
        let now = teach(&model, &settings, CLASS, &[2000; 3], 100, SECOND);
        for turn in 0..10 {
            let ticket = model.begin(&settings, 0, 2, CLASS, ChoiceReason::Chosen, now + turn);
            model.end(&settings, 0, ticket, 10, Outcome::Error, now + turn);
        }
        let counts = drawn(&model, &settings, &candidates(&[1.0; 3]), CLASS, now + 20);
        assert!(counts[2] < 5, "{algorithm:?}: {counts:?}");
        let report = model.report(&settings, now + 20);
        assert_eq!((report.nodes[2].failed_queries, report.nodes[2].successful_queries), (10, 100));
        assert!(report.nodes[2].health_score < 0.01 && report.nodes[0].health_score > 0.99);
    }
}

#[test]
fn dead_worker_statements_are_subtracted() {
    let words = words(3, 2);
    let model = Model::new(&words, 3, 2).unwrap();
    let settings = AdaptiveSettings::default();
    let mut tickets: Vec<RunningStatement> =
        (0..6).map(|n| model.begin(&settings, n % 3, n % 2, CLASS, ChoiceReason::Given, SECOND)).collect();
    let in_flight = |node: usize| model.report(&settings, SECOND).nodes[node].in_flight;
    assert_eq!((in_flight(0), in_flight(1)), (3, 3));
    // The worker died between updating its row and the sum.
    model.row(1, 0).unwrap().counts.fetch_add(1, Ordering::Relaxed);
    model.forget_worker(1);
    assert_eq!((in_flight(0), in_flight(1)), (2, 2));
    for (number, ticket) in tickets.drain(..).enumerate().filter(|(number, _)| number % 3 != 1) {
        model.end(&settings, number % 3, ticket, 10, Outcome::Ok, SECOND);
    }
    assert_eq!((in_flight(0), in_flight(1)), (0, 0));
    assert_eq!(model.running(0).unwrap().short_work.load(Ordering::Relaxed), 0);
    assert_eq!(model.report(&settings, SECOND).total_queries, 6);
}

#[test]
fn mean_decays_with_time() {
    let word = AtomicU64::new(0);
    for turn in 0..1000 {
        add_sample(&word, 100.0, 1.0, 1.0, turn * 1000, 1e7);
    }
    let mean = Mean::load(&word);
    assert!((mean.mean - 100.0).abs() < 0.1, "{mean:?}");
    let weight = |seconds: u64| mean.weight_at(seconds * SECOND, 1e7);
    assert!((900.0..1000.0).contains(&weight(1)), "{}", weight(1));
    assert!((300.0..400.0).contains(&weight(11)), "{}", weight(11));
    assert!(weight(100) < 10.0);
    assert_eq!(mean.weight_at(0, 1e7), mean.weight, "clock slightly behind the last update");
    // Many small steps in either direction are not lost by rounding.
    for turn in 0..3000 {
        add_sample(&word, if turn % 2 == 0 { 0.0 } else { 400.0 }, 1.0, 1.0, SECOND + turn * 1000, 1e7);
    }
    assert!((150.0..210.0).contains(&Mean::load(&word).mean), "{:?}", Mean::load(&word));
}

#[test]
fn exported_state_survives_restart() {
    let old = words(1, 3);
    let new = words(2, 3);
    let old = Model::new(&old, 1, 3).unwrap();
    let new = Model::new(&new, 2, 3).unwrap();
    let settings = AdaptiveSettings::default();
    let now = teach(&old, &settings, CLASS, &[2000, 20_000, 2000], 200, SECOND);
    let text = old.export(&settings, now);
    // The clock starts again from 0 after a reboot.
    assert_eq!(new.import(&settings, &text, 5), Ok(()));
    let counts = drawn(&new, &settings, &candidates(&[1.0; 3]), CLASS, 10);
    assert!(counts[1] < 5, "{counts:?}");
    new.reset();
    let counts = drawn(&new, &settings, &candidates(&[1.0; 3]), CLASS, 10);
    assert!(counts[1] > 250, "{counts:?}");
}

#[test]
fn state_file_of_each_release_keeps_each_value() {
    let words = words(1, 11);
    let model = Model::new(&words, 1, 11).unwrap();
    let settings = AdaptiveSettings::default();
    // The model keeps a weight in steps of a sixteenth.
    let measurement = |line: &str| {
        let (name_and_mean, weight) = line.rsplit_once(' ').unwrap();
        format!("{name_and_mean} {}", (weight.parse::<f32>().unwrap() * 16.0).round())
    };
    // Lines without weight have other facts, which the next test compares.
    let measurements = |text: &str| {
        let lines = text.lines().skip(1).filter(|line| !line.ends_with(" 0"));
        lines.map(measurement).collect::<std::collections::BTreeSet<_>>()
    };
    let samples = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/stored");
    for release in std::fs::read_dir(samples).unwrap().map(|it| it.unwrap().path()).filter(|it| it.is_dir()) {
        let sample = std::fs::read_to_string(release.join("ai_state")).unwrap();
        assert_eq!(model.import(&settings, &format!("{sample}added 1 1\n"), SECOND), Ok(()), "{release:?}");
        assert_eq!(measurements(&model.export(&settings, SECOND)), measurements(&sample));
    }
}

#[test]
fn facts_of_1_5_0_keep_each_value_and_their_servers() {
    let sample = include_str!("../../../../tests/data/stored/1.5.0/ai_state");
    let facts = "server 0 127.0.0.1:5432\nserver 1 127.0.0.1:5433\nserver 2 127.0.0.1:5434\nplacement active\n\
                 long_read a41ad95f00000562 3373 repeatable\nlong_read 81a33d7900000a42 3400 unrepeatable\n";
    let settings = AdaptiveSettings::default();
    // Loads a state for the servers on these ports. Returns the measurements and the other lines that would be saved.
    let load = |text: &str, ports: [u16; 3]| {
        let addresses = (0..).zip(ports.map(|port| ServerAddress::new("127.0.0.1", port))).collect();
        let segment = Segment::create(Sizes::default()).unwrap();
        let words = words(1, 11);
        let model = Model::new(&words, 1, 11).unwrap();
        model.import(&settings, text, SECOND).unwrap();
        model.forget_other_servers(text, &addresses);
        import_other_facts(&segment, text);
        (model.export(&settings, SECOND), server_lines(&addresses) + &export_other_facts(&segment))
    };
    let measured = |text: &str| [0, 1, 2].map(|node| text.contains(&format!("\nnode {node} ")));
    let converted = load(sample, [5432, 5433, 5434]).0 + facts;
    for text in [sample, &converted] {
        let (measurements, other_lines) = load(text, [5432, 5433, 5434]);
        assert_eq!((measured(&measurements), &*other_lines), ([true; 3], facts));
        assert_eq!(measured(&load(text, [5432, 543, 5434]).0), [true, false, true], "a replaced server");
        assert_eq!(measured(&load(text, [5433, 5432, 5434]).0), [false, false, true], "swapped servers");
    }
}

#[test]
fn invalid_state_file_is_rejected_as_a_whole() {
    let words = words(1, 2);
    let model = Model::new(&words, 1, 2).unwrap();
    let settings = AdaptiveSettings::default();
    let now = teach(&model, &settings, CLASS, &[2000, 20_000], 100, SECOND);
    let good = model.export(&settings, now);
    let head = "pgbalancer-ai 1 2\n";
    for (text, error) in [
        (String::new(), StateError::Head),
        ("pgbalancer-ai 2 2\n".to_owned(), StateError::Newer),
        ("pgbalancer-ai 1 3\n".to_owned(), StateError::Nodes(3, 2)),
        (format!("{head}typical 1 1\nnode 2 speed 1 1\n"), StateError::Line(3)),
        (format!("{head}node 1 speed -1 1\n"), StateError::Line(2)),
        (format!("{head}node 1 speed NaN 1\n"), StateError::Line(2)),
        (format!("{head}node 1 speed 1 1e9\n"), StateError::Line(2)),
        (format!("{head}node 1 speed 1 1 1\n"), StateError::Line(2)),
        (format!("{head}node 1 health 1 1\n"), StateError::Line(2)),
        (format!("{head}class 0 all 1 1\n"), StateError::Line(2)),
        (format!("{head}group 4 all 1 1\n"), StateError::Line(2)),
        (format!("{head}{}", "typical 1 1\n".repeat(1 << 19)), StateError::TooLong),
    ] {
        assert_eq!(model.import(&settings, &text, now), Err(error), "{text:.80}");
        assert_eq!(model.export(&settings, now), good);
    }
}

#[test]
fn only_node_faults_count_as_errors() {
    for code in ["57P01", "57P02", "57P03", "53100", "53200", "53300", "58030", "XX000", "XX001"] {
        assert_eq!(Outcome::of_sqlstate(code.as_bytes()), Outcome::Error, "{code}");
    }
    for code in ["42601", "23505", "40001", "40P01", "57014", "25006", "22012", "", "5"] {
        assert_eq!(Outcome::of_sqlstate(code.as_bytes()), Outcome::Ok, "{code}");
    }
    assert_eq!(Outcome::of_sqlstate(b"08006"), Outcome::Lost);
}

proptest! {
    #[test]
    fn any_memory_content_is_a_valid_model(
        seed in any::<u64>(), now in any::<u64>(), latency in any::<u64>(), weights in proptest::array::uniform3(0.0_f64..10.0),
    ) {
        let mut random = bits(seed);
        let words: Vec<AtomicU64> = (0..Model::words_needed(2, 3)).map(|_| AtomicU64::new(random())).collect();
        let model = Model::new(&words, 2, 3).unwrap();
        for algorithm in [Algorithm::Adaptive, Algorithm::PeakEwma, Algorithm::LeastConnections] {
            let settings = AdaptiveSettings::new(algorithm, 0.01, 0.5, [0.4, 0.3, 0.3]);
            let candidates = candidates(&weights);
            for size in 0..4 {
                let class = StatementClass { key: random(), size };
                if let Some(choice) = model.choose(&settings, &candidates, class, now, &mut random) {
                    prop_assert!(choice.node < 3);
                    let ticket = model.begin(&settings, 1, choice.node, class, ChoiceReason::Chosen, now);
                    model.end(&settings, 1, ticket, latency, Outcome::Ok, now.wrapping_add(latency));
                }
            }
            for score in model.scores(&settings, &candidates, CLASS, now) {
                prop_assert!(score.score.is_finite() && (0.0..=1.0).contains(&score.health), "{score:?}");
            }
            let _ = model.report(&settings, now);
            let text = model.export(&settings, now);
            model.forget_worker(0);
            model.start_warm_up(0, now);
            prop_assert_eq!(model.import(&settings, &text, now), Ok(()));
        }
    }
}

/// Begins statements that never end.
fn occupy(
    model: &Model,
    settings: &AdaptiveSettings,
    node: usize,
    class: StatementClass,
    number: usize,
    now: u64,
) {
    for _ in 0..number {
        let _runs_on = model.begin(settings, 0, node, class, ChoiceReason::Given, now);
    }
}

#[test]
fn returning_node_is_warmed_up() {
    let words = words(1, 2);
    let model = Model::new(&words, 1, 2).unwrap();
    let settings = AdaptiveSettings::default();
    let now = teach(&model, &settings, CLASS, &[2000; 2], 500, SECOND);
    model.start_warm_up(1, now);
    let share = |now| {
        let scores = model.scores(&settings, &candidates(&[1.0; 2]), CLASS, now);
        assert!((scores[0].share + scores[1].share - 1.0).abs() < 1e-6);
        scores[1].share
    };
    let shares: Vec<f64> = (0..6).map(|part| share(now + part * SECOND / 2)).collect();
    assert!(shares[0] < 0.1 && shares.is_sorted(), "{shares:?}");
    assert!((share(now + 3 * SECOND) - 0.5).abs() < 0.05);
}

#[test]
fn only_a_later_server_start_begins_a_slow_start() {
    let words = words(1, 2);
    let model = Model::new(&words, 1, 2).unwrap();
    let settings = AdaptiveSettings::default();
    let now = teach(&model, &settings, CLASS, &[2000, 50_000], 500, SECOND);
    let later = now + 10 * SECOND;
    let share = || model.scores(&settings, &candidates(&[1.0; 2]), CLASS, later)[1].share;
    for server_start in [700, 700, 600, 700] {
        model.note_server_start(1, server_start, now);
    }
    model.forget_server_starts();
    model.note_server_start(1, 800, now);
    assert!(share() < 1e-6, "{}", share());
    model.note_server_start(1, 900, now);
    assert!((0.04..0.05).contains(&share()), "{}", share());
    let choice = model.choose(&settings, &candidates(&[1.0; 2]), CLASS, later, &mut bits(1)).unwrap();
    assert!(!choice.is_far_worse(1), "sessions would leave the node at once");
}

#[test]
fn slow_start_pauses_for_a_queue_and_for_errors() {
    for has_errors in [false, true] {
        let words = words(1, 2);
        let model = Model::new(&words, 1, 2).unwrap();
        let settings = AdaptiveSettings::default();
        model.start_warm_up(1, SECOND);
        let now = teach(&model, &settings, CLASS, &[2000, 50_000], 50, 100 * SECOND);
        let share = || model.scores(&settings, &candidates(&[1.0; 2]), CLASS, now)[1].share;
        assert!(share() > 0.2, "{}", share());
        if has_errors {
            let ticket = model.begin(&settings, 0, 1, CLASS, ChoiceReason::Chosen, now);
            model.end(&settings, 0, ticket, 10, Outcome::Error, now);
        } else {
            occupy(&model, &settings, 1, CLASS, 4, now);
        }
        assert!(share() < 1e-6, "{}", share());
    }
}

fn with_rates(learning_rate: f64, exploration_rate: f64) -> AdaptiveSettings {
    AdaptiveSettings::new(Algorithm::Adaptive, learning_rate, exploration_rate, [0.4, 0.3, 0.3])
}

/// Returns how many reads a slow node gets in 100 s, of 1,000 a second.
fn reads_of_a_slow_node(settings: AdaptiveSettings) -> u64 {
    let words = words(1, 3);
    let model = Model::new(&words, 1, 3).unwrap();
    let mut now = teach(&model, &settings, CLASS, &[2000, 200_000, 2000], 200, SECOND);
    let mut random = bits(9);
    let mut looks = 0;
    let mut sent = 0;
    for _ in 0..100_000 {
        now += 1000;
        let choice = model.choose(&settings, &candidates(&[1.0; 3]), CLASS, now, &mut random).unwrap();
        let why = if choice.explored { ChoiceReason::Explored } else { ChoiceReason::Chosen };
        let ticket = model.begin(&settings, 0, choice.node, CLASS, why, now);
        let latency = if choice.node == 1 { 200_000 } else { 2000 };
        model.end(&settings, 0, ticket, latency, Outcome::Ok, now);
        looks += u64::from(choice.explored);
        sent += u64::from(choice.node == 1);
        assert!(!choice.explored || choice.node == 1, "the other nodes have recent measurements");
    }
    assert_eq!(model.report(&settings, now).exploration_queries, looks);
    sent
}

#[test]
fn slow_node_is_explored_only_rarely() {
    // At most one exploration each half second, with a probability of 5 %.
    let sent = reads_of_a_slow_node(AdaptiveSettings::default());
    assert!((20..=200).contains(&sent), "{sent}");
}

#[test]
fn exploration_rate_sets_the_time_between_explorations() {
    let [rare, frequent] = [0.01, 0.5].map(|rate| reads_of_a_slow_node(with_rates(0.01, rate)));
    assert!((1..=50).contains(&rare) && (150..=200).contains(&frequent), "{rare} and {frequent}");
}

#[test]
fn short_statement_avoids_node_with_long_ones() {
    let words = words(1, 2);
    let model = Model::new(&words, 1, 2).unwrap();
    let settings = AdaptiveSettings::default();
    let long = StatementClass { key: 99, size: 0 };
    let mut now = teach(&model, &settings, long, &[200_000; 2], 50, SECOND);
    now = teach(&model, &settings, CLASS, &[2000; 2], 1000, now);
    // The same number of statements runs on each node.
    occupy(&model, &settings, 0, long, 3, now);
    occupy(&model, &settings, 1, CLASS, 3, now);
    let counts = drawn(&model, &settings, &candidates(&[1.0; 2]), CLASS, now);
    assert!(counts[0] < 10, "{counts:?}");
}

#[test]
fn hung_node_is_avoided() {
    let words = words(1, 2);
    let model = Model::new(&words, 1, 2).unwrap();
    let settings = AdaptiveSettings::default();
    let now = teach(&model, &settings, CLASS, &[2000; 2], 500, SECOND);
    for node in [0, 1] {
        occupy(&model, &settings, node, CLASS, 1, now);
    }
    let share = |now| model.scores(&settings, &candidates(&[1.0; 2]), CLASS, now)[1].share;
    assert!((share(now) - 0.5).abs() < 0.1, "{}", share(now));
    // Only node 0 answers another statement a second later.
    let later = now + SECOND;
    let ticket = model.begin(&settings, 0, 0, CLASS, ChoiceReason::Given, later);
    model.end(&settings, 0, ticket, 2000, Outcome::Ok, later);
    assert!(share(later) < 1e-3, "{}", share(later));
}

#[test]
fn long_statements_leave_capacity_for_short_ones() {
    let words = words(1, 2);
    let model = Model::new(&words, 1, 2).unwrap();
    let settings = AdaptiveSettings::default();
    let long = StatementClass { key: 99, size: 0 };
    let mut now = teach(&model, &settings, long, &[200_000; 2], 50, SECOND);
    now = teach(&model, &settings, CLASS, &[2000; 2], 1000, now);
    for (node, running) in [(0, 6), (1, 5)] {
        model
            .measurements(node)
            .unwrap()
            .capacity
            .store(Mean::new(8.0, 100.0, now).encode(), Ordering::Relaxed);
        occupy(&model, &settings, node, long, running, now);
    }
    let fuller = |class| model.scores(&settings, &candidates(&[1.0; 2]), class, now)[0].share;
    assert!(fuller(long) > 0.99, "{}", fuller(long));
    assert_eq!(fuller(CLASS), 0.5, "both nodes have room for a short statement");
    occupy(&model, &settings, 0, long, 2, now);
    assert!(fuller(CLASS) < 0.01, "{}", fuller(CLASS));
}

#[test]
fn similar_nodes_share_the_load() {
    let words = words(1, 4);
    let model = Model::new(&words, 1, 4).unwrap();
    let settings = AdaptiveSettings::default();
    let now = teach(&model, &settings, CLASS, &[2000, 2050, 1950, 2100], 500, SECOND);
    let counts = drawn(&model, &settings, &candidates(&[1.0; 4]), CLASS, now);
    assert!(counts.iter().all(|count| (180..=320).contains(count)), "{counts:?}");
}

#[test]
fn many_rare_classes_do_not_evict_frequent_one() {
    let words = words(1, 2);
    let model = Model::new(&words, 1, 2).unwrap();
    let settings = AdaptiveSettings::default();
    let mut now = teach(&model, &settings, CLASS, &[2000, 20_000], 200, SECOND);
    for key in 1..5000 {
        now = teach(&model, &settings, StatementClass { key: key << 32 | 1, size: 1 }, &[500; 2], 1, now);
    }
    assert!(model.own_slot(CLASS).is_some());
    let latency = |class| model.scores(&settings, &candidates(&[1.0; 2]), class, now)[0].latency_micros;
    assert!((1000.0..3000.0).contains(&latency(CLASS)), "{}", latency(CLASS));
    // An unknown class gets the figures of its group.
    let unseen = StatementClass { key: 3, size: 1 };
    assert!((300.0..900.0).contains(&latency(unseen)), "{}", latency(unseen));
}

#[test]
fn new_class_replaces_only_decayed_classes() {
    let words = words(1, 2);
    let model = Model::new(&words, 1, 2).unwrap();
    let settings = AdaptiveSettings::default();
    let mut now = SECOND;
    for key in 1..=4 {
        now = teach(&model, &settings, StatementClass { key, size: 0 }, &[2000; 2], 100, now);
    }
    let fifth = StatementClass { key: 5, size: 0 };
    assert!(model.claim_slot(fifth, now, settings.time_constant).is_none());
    let late = now + 200 * SECOND;
    assert!(model.claim_slot(fifth, late, settings.time_constant).is_some());
    assert!(model.own_slot(fifth).is_some());
}

#[test]
fn cold_first_answer_costs_no_share() {
    let words = words(1, 2);
    let model = Model::new(&words, 1, 2).unwrap();
    let settings = AdaptiveSettings::default();
    let now = teach(&model, &settings, CLASS, &[200], 100, SECOND);
    let now = teach(&model, &settings, CLASS, &[200, 20_000], 1, now);
    let counts = drawn(&model, &settings, &candidates(&[1.0; 2]), CLASS, now);
    assert!(counts[1] > 450, "{counts:?}");
}

#[test]
fn single_error_fades_without_statements() {
    let words = words(1, 2);
    let model = Model::new(&words, 1, 2).unwrap();
    let settings = AdaptiveSettings::default();
    let ticket = model.begin(&settings, 0, 1, CLASS, ChoiceReason::Chosen, SECOND);
    model.end(&settings, 0, ticket, 10, Outcome::Error, SECOND);
    let share = |now| model.scores(&settings, &candidates(&[1.0; 2]), CLASS, now)[1].share;
    assert!(share(SECOND) < 0.01 && share(60 * SECOND) > 0.4, "{}", share(60 * SECOND));
}

#[test]
fn learning_rate_sets_how_long_an_error_is_remembered() {
    // The time constants are 1 s and 100 s.
    for (learning_rate, time_constant) in [(0.1, SECOND), (0.001, 100 * SECOND)] {
        let words = words(1, 2);
        let model = Model::new(&words, 1, 2).unwrap();
        let settings = with_rates(learning_rate, 0.1);
        let ticket = model.begin(&settings, 0, 1, CLASS, ChoiceReason::Chosen, SECOND);
        model.end(&settings, 0, ticket, 10, Outcome::Error, SECOND);
        let health = |after| model.scores(&settings, &candidates(&[1.0; 2]), CLASS, SECOND + after)[1].health;
        let [early, late] = [time_constant / 2, 3 * time_constant].map(health);
        assert!(early < 0.9 && late > 0.97, "{early} and {late} at the rate {learning_rate}");
    }
}

#[test]
fn only_a_much_slower_node_is_far_worse() {
    let words = words(1, 3);
    let model = Model::new(&words, 1, 3).unwrap();
    let settings = AdaptiveSettings::default();
    let now = teach(&model, &settings, CLASS, &[200, 4000, 40_000], 100, SECOND);
    let choice = model.choose(&settings, &candidates(&[1.0; 3]), CLASS, now, &mut bits(1)).unwrap();
    assert_eq!([0, 1, 2].map(|node| choice.is_far_worse(node)), [false, false, true]);
}

#[test]
fn placed_read_leaves_its_node_only_if_that_is_slow_or_lags() {
    let settings = AdaptiveSettings::default();
    for (micros, relative_delay, expected) in [(1500, 0.1, 0), (20_000, 0.0, 1), (300, 0.9, 1)] {
        let words = words(1, 3);
        let model = Model::new(&words, 1, 3).unwrap();
        let now = teach(&model, &settings, CLASS, &[micros, 300, 300], 100, SECOND);
        let mut candidates = candidates(&[1.0; 3]);
        candidates[0].relative_delay = relative_delay;
        let mut random = bits(5);
        for _ in 0..100 {
            let choice = model.choose_first(&settings, &candidates, CLASS, 0.5, now, &mut random);
            assert_eq!(choice.unwrap().node, expected, "{micros} µs, delay {relative_delay}");
        }
    }
}
