//! Scenarios: behaviour of the nodes and of the clients. Algorithms are judged by some of them.

/// A second in microseconds.
pub(super) const SECOND: u64 = 1_000_000;

/// Change of a node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Change {
    /// Factor by which run times are longer.
    Slowness(f64),
    /// True: it answers every statement with an error at once.
    Fails(bool),
    /// It may not be chosen: it is down, or its replication delay is too long.
    Unavailable,
    /// It may be chosen again after it was down.
    Recovered,
    /// It may be chosen again after it has caught up with the primary.
    CaughtUp,
    /// Its caches are empty, so that run times are longer by this factor. Only statements fill them: see [`CACHE_FILL`].
    EmptyCaches(f64),
}

/// A kind of statement.
#[derive(Clone, Copy)]
pub(super) struct Kind {
    /// Mean run time in microseconds, exponentially distributed.
    pub(super) mean: u64,
    /// Fraction of all statements.
    pub(super) fraction: f64,
}

/// Statements that look like all others of their kind, but take much longer because of their values.
#[derive(Clone, Copy)]
pub(super) struct ExpensiveValues {
    /// Run time in microseconds.
    pub(super) time: u64,
    /// Fraction of all statements.
    pub(super) fraction: f64,
}

/// Arrival of statements.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Clients {
    /// Statements arrive at random; a node is chosen for each.
    Statements,
    /// Sessions with this number of statements arrive at random; a node is chosen for each session.
    Sessions(u32),
    /// This number of clients; each waits for its answer and then pauses.
    Closed(u32),
}

/// Target of the adaptive algorithm, compared with the best of the others.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Target {
    /// p95 and p99 are at most 3 % higher.
    Equal,
    /// p99 is not higher, and a tenth of that of weighted random.
    Unequal,
    /// Fewer than 2 % of the statements fail.
    Failing,
    /// p99 of the first kind of statement is 20 % lower.
    Mixed,
    /// The node that has recovered has half of its fair share.
    HalfShare,
    /// The mean latency is at most 5 % above that of least in flight.
    MeanOfLeastInFlight,
    /// No target; the figures are only reported.
    None,
}

#[derive(Clone)]
pub(super) struct Scenario {
    pub(super) name: &'static str,
    pub(super) slowness: Vec<f64>,
    pub(super) weights: Vec<f64>,
    pub(super) slots: usize,
    /// The slots are processors shared by all statements of a node.
    pub(super) is_shared: bool,
    pub(super) kinds: Vec<Kind>,
    /// With these, all run times vary by only 20 %, instead of being exponentially distributed.
    pub(super) expensive_values: Option<ExpensiveValues>,
    /// Microseconds that a statement takes longer on a node that had none for [`COOLING_TIME`].
    pub(super) cold_time: u64,
    /// Arriving work, as a fraction of the capacity of all nodes without slowdown.
    pub(super) load: f64,
    pub(super) clients: Clients,
    /// Each worker knows only its own statements.
    pub(super) own_models: bool,
    /// Changes with their time and node.
    pub(super) changes: Vec<(u64, usize, Change)>,
    /// End of the arrivals; statements that begin before `from` are not counted.
    pub(super) until: u64,
    pub(super) from: u64,
    /// A node and the time of its recovery, after which it must receive its fair share again.
    pub(super) recovers: Option<(usize, u64)>,
    /// Time after the recovery at which that share is measured, for 3 s.
    pub(super) share_after: u64,
    pub(super) target: Target,
}

/// Mean time between two statements of a session or client.
pub(super) const THINK_TIME: u64 = 10_000;

/// Time without statements after which the caches of a node are cold.
pub(super) const COOLING_TIME: u64 = 20_000;

/// Number of statements in which a node with empty caches loses 63 % of its additional run time.
pub(super) const CACHE_FILL: f64 = 1_500.0;

fn equal(name: &'static str, load: f64) -> Scenario {
    Scenario {
        name,
        slowness: vec![1.0; 3],
        weights: vec![1.0; 3],
        slots: 8,
        is_shared: false,
        cold_time: 0,
        kinds: vec![Kind { mean: 10_000, fraction: 1.0 }],
        expensive_values: None,
        load,
        clients: Clients::Statements,
        own_models: false,
        changes: Vec::new(),
        until: 30 * SECOND,
        from: 3 * SECOND,
        recovers: None,
        share_after: 5 * SECOND,
        target: Target::Equal,
    }
}

/// One of three nodes has a fifth of the speed.
pub(super) fn one_slow(name: &'static str) -> Scenario {
    Scenario { slowness: vec![1.0, 5.0, 1.0], target: Target::Unequal, ..equal(name, 0.6) }
}

/// Short lookups; 5 % of the statements take a hundred times as long.
fn mixed(name: &'static str, load: f64) -> Scenario {
    let kinds = vec![Kind { mean: 1_000, fraction: 0.95 }, Kind { mean: 100_000, fraction: 0.05 }];
    Scenario { kinds, target: Target::Mixed, ..equal(name, load) }
}

const BEGIN: u64 = 10 * SECOND;
const END: u64 = 20 * SECOND;

/// Node 2 returns after 20 s with this change. The load is so low that the other nodes do not need its help.
pub(super) fn restarted(name: &'static str, change: Change) -> Scenario {
    Scenario {
        kinds: vec![Kind { mean: 5_000, fraction: 1.0 }],
        changes: vec![(BEGIN, 2, Change::Unavailable), (END, 2, Change::Recovered), (END, 2, change)],
        until: END + 180 * SECOND,
        recovers: Some((2, END)),
        share_after: 177 * SECOND,
        target: Target::HalfShare,
        ..equal(name, 0.04)
    }
}

/// One statement takes 10 ms for 93 % of its values, and 400 ms for the others. Each node has two processors.
pub(super) fn cost_by_values(name: &'static str, load: f64) -> Scenario {
    Scenario {
        expensive_values: Some(ExpensiveValues { time: 400_000, fraction: 0.07 }),
        slots: 2,
        is_shared: true,
        until: 120 * SECOND,
        target: Target::MeanOfLeastInFlight,
        ..equal(name, load)
    }
}

/// Scenarios with targets.
pub(super) fn judged() -> Vec<Scenario> {
    vec![
        equal("1a equal nodes, load 25 %", 0.25),
        equal("1b equal nodes, load 65 %", 0.65),
        one_slow("2 a node 5× slower"),
        Scenario {
            changes: vec![(BEGIN, 0, Change::Slowness(10.0)), (END, 0, Change::Slowness(1.0))],
            recovers: Some((0, END)),
            target: Target::Unequal,
            ..equal("3 a node 10× slower for 10 s", 0.6)
        },
        Scenario {
            weights: vec![6.0, 1.0, 1.0],
            target: Target::Unequal,
            ..equal("4 wrong weights 6 : 1 : 1", 0.6)
        },
        Scenario {
            changes: vec![(BEGIN, 2, Change::Fails(true)), (END, 2, Change::Fails(false))],
            recovers: Some((2, END)),
            target: Target::Failing,
            ..equal("5 a node fails fast for 10 s", 0.6)
        },
        Scenario { from: 0, until: 6 * SECOND, ..one_slow("6 cold start, a node 5× slower") },
        Scenario {
            changes: vec![(BEGIN, 2, Change::Unavailable), (END, 2, Change::CaughtUp)],
            recovers: Some((2, END)),
            ..equal("7 a standby lags for 10 s", 0.55)
        },
        Scenario { clients: Clients::Sessions(50), ..one_slow("8 by session, a node 5× slower") },
        Scenario { own_models: true, ..one_slow("9 own models, a node 5× slower") },
        mixed("10 mixed statements, load 70 %", 0.7),
        Scenario {
            changes: vec![
                (BEGIN, 2, Change::Unavailable),
                (END, 2, Change::Recovered),
                (END, 2, Change::Slowness(3.0)),
                (END + 2 * SECOND, 2, Change::Slowness(1.0)),
            ],
            recovers: Some((2, END)),
            ..equal("11 a node comes back cold", 0.55)
        },
        restarted("12 only reads warm a node up", Change::EmptyCaches(20.0)),
        cost_by_values("13 the cost depends on the values", 0.6),
    ]
}

/// Scenarios without targets, which show whether the others favour the adaptive algorithm.
pub(super) fn others() -> Vec<Scenario> {
    let stands_still = |second: u64| {
        let at = second * SECOND;
        [(at, 1, Change::Slowness(1e9)), (at + SECOND / 2, 1, Change::Slowness(1.0))]
    };
    let others = [
        Scenario {
            clients: Clients::Closed(40),
            ..one_slow("40 clients in a closed loop, a node 5× slower")
        },
        equal("equal nodes, load 85 %", 0.85),
        Scenario { slowness: vec![1.0, 1.3, 1.0], ..equal("a node 1.3× slower, load 65 %", 0.65) },
        Scenario {
            slowness: vec![1.0, 2.0, 1.0, 1.0, 3.0, 1.0, 1.0, 1.0],
            weights: vec![1.0; 8],
            slots: 4,
            ..equal("8 nodes of 4 slots, one 2× and one 3× slower, load 70 %", 0.7)
        },
        Scenario { slots: 2, ..mixed("mixed statements, 2 slots a node, load 70 %", 0.7) },
        Scenario { is_shared: true, ..equal("shared processors, equal nodes, load 65 %", 0.65) },
        Scenario { is_shared: true, ..one_slow("shared processors, a node 5× slower") },
        Scenario { is_shared: true, ..mixed("shared processors, mixed statements, load 70 %", 0.7) },
        Scenario {
            is_shared: true,
            changes: (10..20).flat_map(stands_still).collect(),
            recovers: Some((1, END)),
            ..equal("shared processors, a node stands still half of each second for 10 s", 0.5)
        },
    ];
    others.into_iter().map(|other| Scenario { target: Target::None, ..other }).collect()
}

/// Scenarios with nodes that are about equally fast and not overloaded, so that the weights must hold.
pub(super) fn similar() -> Vec<Scenario> {
    let lasting =
        |name, mean, load| Scenario { kinds: vec![Kind { mean, fraction: 1.0 }], ..equal(name, load) };
    let scenarios = [
        Scenario { cold_time: 1_000, ..lasting("0.1 ms, cold caches", 100, 0.002) },
        Scenario { cold_time: 1_000, ..lasting("0.1 ms, cold caches, few reads", 100, 0.0001) },
        Scenario { slowness: vec![1.0, 2.0, 2.0], ..lasting("0.3 ms, standbys 0.6 ms", 300, 0.005) },
        Scenario { slowness: vec![1.0, 1.3, 1.3], ..lasting("10 ms, standbys 13 ms", 10_000, 0.15) },
        Scenario { until: 300 * SECOND, ..lasting("100 ms", 100_000, 0.15) },
    ];
    let weighted = |one: Scenario| [Scenario { weights: vec![1.0, 3.0, 1.0], ..one.clone() }, one];
    scenarios.into_iter().flat_map(weighted).collect()
}
