//! Scenario of a run, drawn from its seed: the cluster, the configuration, the clients and the faults.

use base::types::NodeId;

use super::features::Features;
use super::network::FIRST_PORT;
use super::postgres::WrongState;
use super::rng::Rng;
use super::schedule::{MILLISECOND, Micros, SECOND};
use super::write_history::ReadFreshness;

/// Kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// kill -9 of all processes of a server.
    Kill(NodeId),
    /// Fast shutdown of the server: 57P01 on all connections.
    Stop(NodeId),
    /// SIGSTOP.
    Hang(NodeId),
    /// No packet reaches or leaves the node.
    CutOff(NodeId),
    /// Existing connections to a node never transmit again, as after a firewall has dropped their state.
    HalfOpen(NodeId),
    /// The connections to a node are reset; the node itself keeps running.
    Reset(NodeId),
    /// A standby reports a wrong state.
    WrongState(NodeId, WrongState),
    /// A client disconnects without Terminate.
    ClientDisconnect(usize),
    /// A client stops reading for a while.
    SlowClient(usize),
    /// A worker process is killed and replaced: one that relays a connection, or else this one.
    KillWorker(usize),
    /// All workers are drained. Each is replaced when it has no session left, and relays nothing.
    Upgrade,
    /// An operator sends a request.
    Operator(OperatorRequest),
    /// An operator sends a command at a bad moment, or for the wrong node, up to twice at once.
    Command(Command, u8),
    /// A switchover that is not started by the program.
    ExternalSwitchover,
}

impl FaultKind {
    /// Name under which the fault is counted if a client was waiting for an answer.
    pub(super) fn name(self) -> &'static str {
        match self {
            FaultKind::Kill(_) => "a server is killed",
            FaultKind::Stop(_) => "a server is stopped",
            FaultKind::Hang(_) => "a server hangs",
            FaultKind::CutOff(_) => "a server is cut off",
            FaultKind::HalfOpen(_) => "connections are half open",
            FaultKind::Reset(_) => "connections are reset",
            FaultKind::WrongState(..) => "a standby reports a wrong state",
            FaultKind::ClientDisconnect(_) => "a client disconnects",
            FaultKind::SlowClient(_) => "a client is slow",
            FaultKind::KillWorker(_) => "a worker is killed",
            FaultKind::Upgrade => "an upgrade",
            FaultKind::Operator(_) => "an operator sends a request",
            FaultKind::Command(..) => "an operator sends a command at a bad moment",
            FaultKind::ExternalSwitchover => "an external switchover",
        }
    }
}

/// Request of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OperatorRequest {
    Detach {
        node: NodeId,
        gracefully: bool,
    },
    Promote {
        node: NodeId,
        gracefully: bool,
    },
    /// Promotion carried out by `failover_command`.
    Switchover {
        node: NodeId,
        gracefully: bool,
    },
}

/// Command that an operator sends without regard to the state of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Request(OperatorRequest),
    Attach(NodeId),
    Reload,
    /// The pause lasts until the end of the fault.
    Pause,
}

/// Start of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultStart {
    At(Micros),
    /// During the delivery of bytes with this number.
    Delivery(u64),
}

/// A fault with its start and duration.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    pub(super) start: FaultStart,
    pub(super) duration: Micros,
}

/// Parameters of a run.
#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) nodes: usize,
    pub(super) workers: usize,
    pub(super) clients: usize,
    /// Maximum number of steps of a client during the faults.
    pub(super) steps: u64,
    /// Many clients, which mostly read the same table without a pause.
    pub(super) is_crowd: bool,
    /// Clients often run transactions that only read.
    pub(super) reads_in_transactions: bool,
    /// Maximum pause between two steps of a client.
    pub(super) pause: Micros,
    /// Synchronous replication: commits wait for the standbys.
    pub(super) is_synchronous: bool,
    /// Parameter that limits the server connections, and its value.
    pub(super) pool_limit: Option<(&'static str, usize)>,
    /// Percentage of the requests that their clients cancel.
    pub(super) cancels: u64,
    /// Server connections use TLS.
    pub(super) uses_tls: bool,
    /// Numbers of different values of `application_name`, and of another startup option.
    pub(super) names: usize,
    pub(super) options: usize,
    pub(super) configuration: String,
    pub(super) faults: Vec<Fault>,
    pub(super) latency: Micros,
    pub(super) cuts: u64,
    /// Typical replication delay.
    pub(super) replication: Micros,
    /// End of the faults.
    pub(super) faults_end: Micros,
    /// The only faults are planned switchovers, and all scripts succeed.
    pub(super) is_planned: bool,
    /// Acknowledged rows that reads must find.
    pub(super) required_freshness: ReadFreshness,
    /// No acknowledged row can be lost, and all standbys report their true state.
    pub(super) is_reliable: bool,
    pub(super) features: Features,
}

/// `failover_wait_timeout`, in seconds.
pub(super) const WAIT_TIMEOUT: u64 = 10;

/// Highest number of workers of a run.
pub(super) const MAX_WORKERS: usize = 8;

/// The limit that counts the connections of all database names together.
pub(super) const USER_LIMIT: &str = "max_user_connections";

impl Scenario {
    pub(super) fn draw(dice: &mut Rng) -> Scenario {
        let nodes = *dice.pick(&[2, 2, 3, 3, 3]) as usize;
        let is_crowd = dice.chance(10);
        let clients = if is_crowd { 12 } else { dice.between(2, 6) as usize };
        let steps = if is_crowd { 100 } else { dice.between(6, 24) };
        let (faults, is_planned) = match dice.below(20) {
            // Without a fault no statement may fail.
            0 => (0, false),
            1 | 2 => (1, true),
            3..=9 => (1, false),
            10..=15 => (2, false),
            _ => (dice.between(3, 5), false),
        };
        let draw = |dice: &mut Rng| match is_planned {
            true => planned(dice, nodes),
            false => fault(dice, nodes, clients),
        };
        let faults: Vec<Fault> = (0..faults).map(|_| draw(dice)).collect();
        let is_synchronous = dice.chance(80);
        let lies = faults.iter().any(|fault| matches!(fault.kind, FaultKind::WrongState(..)));
        let (must_see, freshness) = *dice.pick(&[
            (ReadFreshness::Nothing, "off"),
            (ReadFreshness::Own, "session"),
            (ReadFreshness::All, "global"),
        ]);
        // Without a synchronous standby, a failover may lose acknowledged rows.
        let is_reliable = is_synchronous && !lies;
        Scenario {
            is_reliable,
            features: Features::default(),
            required_freshness: if is_reliable { must_see } else { ReadFreshness::Nothing },
            nodes,
            workers: *dice.pick(&[1, 1, 2, 2, 3, MAX_WORKERS]),
            clients,
            steps,
            pause: if is_crowd { 0 } else { *dice.pick(&[2 * MILLISECOND, 100 * MILLISECOND, SECOND]) },
            pool_limit: None,
            cancels: 0,
            uses_tls: false,
            reads_in_transactions: false,
            names: 1,
            options: 1,
            is_crowd,
            is_synchronous,
            configuration: configuration(dice, nodes, freshness, is_crowd),
            faults,
            latency: *dice.pick(&[100, 300, 2000, 20_000]),
            cuts: *dice.pick(&[0, 20, 60]),
            replication: *dice.pick(&[200, 5 * MILLISECOND, 100 * MILLISECOND]),
            faults_end: 40 * SECOND,
            is_planned,
        }
    }
}

impl Scenario {
    /// Adds commands of operators to some scenarios with faults.
    pub(super) fn with_commands(mut self, dice: &mut Rng) -> Scenario {
        if !self.is_planned && !self.faults.is_empty() && dice.chance(30) {
            self.faults.truncate(2);
            self.faults.extend(commands(dice, self.nodes));
        }
        self
    }

    /// Adds a pool limit to most scenarios with transaction pooling, and parameters that select other code paths.
    pub(super) fn with_variations(mut self, dice: &mut Rng) -> Scenario {
        (self.names, self.options) = (*dice.pick(&[1, 2, 12]), *dice.pick(&[1, 1, 1, 2]));
        if self.configuration.contains("pool_mode = transaction") && dice.chance(80) {
            let name =
                *dice.pick(&["default_pool_size", "default_pool_size", "max_db_connections", USER_LIMIT]);
            let size = *dice.pick(&[1, 2, 5]);
            self.pool_limit = Some((name, size));
            self.configuration += &format!("{name} = {size}\nquery_wait_notify = 0\n");
            // Others wait during the pauses of transactions and pinned sessions.
            self.pause = self.pause.min(100 * MILLISECOND);
        }
        let lines =
            ["log_statement = on\n", "read_batch_size = 1\n", "relcache_query_target = load_balance_node\n"];
        self.configuration.extend(lines.into_iter().filter(|_| dice.chance(15)));
        if dice.chance(50) {
            self.configuration += "balance_writable_transactions = off\n";
        }
        if dice.chance(60) {
            self.reads_in_transactions = self.configuration.contains("pool_mode") && dice.chance(70);
        }
        self
    }

    /// Adds TLS to some scenarios. In some of those with moving connections, the only faults are killed workers.
    pub(super) fn with_relays(mut self, dice: &mut Rng) -> Scenario {
        self.uses_tls = dice.chance(50);
        let has_relays = self.uses_tls && self.workers > 1 && self.pool_limit.is_some();
        if has_relays && !self.is_planned && dice.chance(40) {
            for fault in &mut self.faults {
                fault.kind = FaultKind::KillWorker(dice.below(self.workers as u64) as usize);
                fault.start = FaultStart::Delivery(dice.between(100, 900));
            }
        }
        self
    }

    /// Adds cancel requests to some scenarios, and replaces the faults of a few by an upgrade.
    pub(super) fn with_interruptions(mut self, dice: &mut Rng) -> Scenario {
        self.cancels = *dice.pick(&[0, 0, 5, 30]);
        if self.pool_limit.is_some() && !self.is_planned && dice.chance(25) {
            let start = FaultStart::Delivery(dice.between(50, 400));
            self.faults = vec![Fault { kind: FaultKind::Upgrade, start, duration: SECOND }];
        }
        self
    }

    /// True if no fault affects a server or the network.
    pub(super) fn spares_servers(&self) -> bool {
        use FaultKind::{ClientDisconnect, KillWorker, SlowClient, Upgrade};
        self.faults
            .iter()
            .all(|fault| matches!(fault.kind, KillWorker(_) | Upgrade | ClientDisconnect(_) | SlowClient(_)))
    }

    /// Adds optional features.
    pub(super) fn with_features(mut self, dice: &mut Rng) -> Scenario {
        self.features = Features::draw(dice, &self);
        self.configuration += &self.features.configuration();
        self
    }

    /// True if all faults are switchovers that wait for open transactions.
    pub(super) fn is_graceful(&self) -> bool {
        let is = |fault: &Fault| {
            matches!(fault.kind, FaultKind::Operator(OperatorRequest::Switchover { gracefully: true, .. }))
        };
        self.faults.iter().all(is)
    }

    /// True if a standby may reject reads with 25006.
    pub(super) fn refuses_reads(&self) -> bool {
        let refuses =
            |fault: &Fault| matches!(fault.kind, FaultKind::WrongState(_, lies) if lies.refuses_reads);
        self.faults.iter().any(refuses)
    }
}

fn fault(dice: &mut Rng, nodes: usize, clients: usize) -> Fault {
    let node = dice.below(nodes as u64) as usize;
    let client = dice.below(clients as u64) as usize;
    let kind = match dice.below(24) {
        20 => FaultKind::KillWorker(client),
        21 | 22 => FaultKind::Operator(operator_request(dice, nodes)),
        23 => FaultKind::ExternalSwitchover,
        0..=6 => FaultKind::Kill(node),
        7..=8 => FaultKind::Stop(node),
        9..=10 => FaultKind::Hang(node),
        11..=12 => FaultKind::CutOff(node),
        13 => FaultKind::HalfOpen(node),
        14..=15 => FaultKind::Reset(node),
        16..=17 => {
            let which = dice.below(3);
            let lies = WrongState { is_primary: which == 0, is_ahead: which == 1, refuses_reads: which == 2 };
            FaultKind::WrongState(node, lies)
        }
        18 => FaultKind::ClientDisconnect(client),
        _ => FaultKind::SlowClient(client),
    };
    let start = match dice.chance(60) {
        true => FaultStart::Delivery(dice.between(1, 900)),
        false => FaultStart::At(dice.between(0, 20 * SECOND)),
    };
    let duration = match dice.below(4) {
        0 => dice.between(MILLISECOND, 500 * MILLISECOND),
        1 => dice.between(SECOND, 3 * SECOND),
        _ => dice.between(3 * SECOND, 15 * SECOND),
    };
    Fault { kind, start, duration }
}

/// A switchover in a healthy cluster.
fn planned(dice: &mut Rng, nodes: usize) -> Fault {
    let (node, gracefully) = (dice.between(1, nodes as u64 - 1) as usize, dice.chance(50));
    let kind = FaultKind::Operator(OperatorRequest::Switchover { node, gracefully });
    Fault { kind, start: FaultStart::At(dice.between(0, 10 * SECOND)), duration: SECOND }
}

/// Commands within a few seconds, often during a failover.
fn commands(dice: &mut Rng, nodes: usize) -> Vec<Fault> {
    let begin = dice.between(0, 15 * SECOND);
    let command = |_| {
        let node = dice.below(nodes as u64) as usize;
        let command = match dice.below(10) {
            0 | 1 => Command::Attach(node),
            2 => Command::Reload,
            3 => Command::Pause,
            _ => Command::Request(operator_request(dice, nodes)),
        };
        let start = FaultStart::At(begin + dice.between(0, 4 * SECOND));
        let kind = FaultKind::Command(command, 1 + u8::from(dice.chance(20)));
        Fault { kind, start, duration: dice.between(SECOND, 8 * SECOND) }
    };
    let count = [1, 2, 3, 5][begin as usize % 4];
    (0..count).map(command).collect()
}

fn operator_request(dice: &mut Rng, nodes: usize) -> OperatorRequest {
    let (node, gracefully) = (dice.below(nodes as u64) as usize, dice.chance(50));
    match dice.below(4) {
        0 | 1 => OperatorRequest::Detach { node, gracefully },
        2 => OperatorRequest::Promote { node, gracefully },
        _ => OperatorRequest::Switchover { node, gracefully },
    }
}

fn configuration(dice: &mut Rng, nodes: usize, freshness: &str, is_crowd: bool) -> String {
    let mut text = String::new();
    let mut say = |line: String| text.push_str(&(line + "\n"));
    for node in 0..nodes {
        say(format!("backend_hostname{node} = '127.0.0.1'"));
        say(format!("backend_port{node} = {}", usize::from(FIRST_PORT) + node));
        say(format!("backend_weight{node} = {}", dice.pick(&[0, 1, 1, 3])));
        say(format!("backend_application_name{node} = 'node{node}'"));
    }
    say(format!("connect_timeout = {}", dice.pick(&[2000, 3000, 10_000])));
    say(format!("failover_wait_timeout = {WAIT_TIMEOUT}"));
    say(format!("statement_level_load_balance = {}", dice.pick(&["on", "off"])));
    say(format!("read_after_write = {freshness}"));
    let on_write = ["transaction", "trans_transaction", "off", "always"];
    say("failover_command = 'failover %d %m %P'".to_owned());
    if dice.chance(40) {
        say("follow_primary_command = 'follow %d %m %P'".to_owned());
    }
    say(format!("failover_on_backend_error = {}", dice.pick(&["on", "on", "on", "off"])));
    say(format!("failover_on_backend_shutdown = {}", dice.pick(&["on", "off"])));
    say(format!("search_primary_node_timeout = {}", dice.pick(&[3, 20, 300])));
    say(format!("auto_failback = {}", dice.pick(&["on", "off"])));
    say("auto_failback_interval = 2".to_owned());
    say(format!("sr_check_period = {}", dice.pick(&[1, 5, 10])));
    say(format!("detach_false_primary = {}", dice.pick(&["on", "off"])));
    // Only the health check detects a hung node.
    say(format!("health_check_period = {}", dice.pick(&[1, 5])));
    say(format!("health_check_timeout = {}", dice.pick(&[2, 5])));
    say(format!("health_check_max_retries = {}", dice.pick(&[0, 1, 3])));
    say("health_check_retry_delay = 1".to_owned());
    say(format!("disable_load_balance_on_write = '{}'", dice.pick(&on_write)));
    if is_crowd || dice.chance(50) {
        say("sessions_per_child = 10".to_owned());
        say("pool_mode = transaction".to_owned());
        // Reads wait for each other, and are then sent together.
        say(format!("pool_concurrency = {}", dice.pick(&[0, 1, 1])));
    }
    text
}
