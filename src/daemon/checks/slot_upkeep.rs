//! Makes the changes that `cluster::slots` lists for the replication check, with one thread per server that needs a change.

use std::collections::BTreeMap;
use std::io;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use crate::service::check_login;
use admin::ipc::child_context::ChildContext;
use auth::pgclient::client::{Client, ClientError, Target};
use auth::pgclient::same_server::is_same_server;
use auth::pool_passwd::PoolPasswd;
use base::log;
use base::sys::clock;
use base::types::NodeId;
use cluster::failover::ServerLogin;
use cluster::probe::CheckedNode;
use cluster::probe::query::query_node;
use cluster::server_control::change_slot;
use cluster::slots::{LeftCopies, SlotChange, SlotKeeper, SlotMemory, SlotWork};
use state::config::{Backend, Config};
use state::shm::{QueryHold, TimelineState};
use state::view::ClusterView;

/// Time after which changes are repeated that have failed, or had no effect.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// Time after which a server that has left the configuration is tried again.
const DEPARTED_INTERVAL: Duration = Duration::from_secs(30);

/// Seconds in which a receiver can create its slot on a new primary without a warning in the log.
const RECEIVER_GRACE_TIME: Duration = Duration::from_secs(10);

/// The planner, and the work on each server.
pub(super) struct SlotUpkeep {
    keeper: SlotKeeper,
    started: Instant,
    servers: BTreeMap<NodeId, NodeUpkeep>,
    /// The last attempt for each server that has left the configuration, by address.
    departed: BTreeMap<String, Cleanup>,
}

struct Cleanup {
    thread: Option<JoinHandle<Result<(), ClientError>>>,
    started: Instant,
    is_reported: bool,
}

#[derive(Default)]
struct NodeUpkeep {
    /// Returns the errors.
    thread: Option<JoinHandle<Vec<String>>>,
    /// The changes that were started last, and the time of that.
    attempt: Option<(Vec<SlotChange>, Instant)>,
    /// The errors of that attempt.
    errors: Vec<String>,
    /// Problems that were logged and still last.
    reported: Vec<String>,
}

impl SlotUpkeep {
    pub(super) fn new() -> SlotUpkeep {
        SlotUpkeep {
            keeper: SlotKeeper::default(),
            started: Instant::now(),
            servers: BTreeMap::new(),
            departed: BTreeMap::new(),
        }
    }

    /// Starts the changes that the answers of a round ask for, and logs new problems.
    /// The probes of the round must be in shared memory.
    pub(super) fn run(
        &mut self,
        context: &ChildContext,
        passwords: &PoolPasswd,
        nodes: &[CheckedNode],
        memory: &SlotMemory,
    ) {
        let mut work_by_node = self.find_work(context, nodes, memory);
        let primary = context.segment.nodes.primary();
        if let Some(work) = primary.and_then(|id| work_by_node.get_mut(&id)) {
            let left = memory.receivers.left_behind();
            let overdue =
                left.filter(|slot| clock::time_between(slot.since, SystemTime::now()) >= RECEIVER_GRACE_TIME);
            work.warnings.extend(overdue.map(|slot| format!("{}; {}", slot.describe(), slot.advise())));
        }

        for (node, work) in nodes.iter().filter_map(|node| Some((node, work_by_node.remove(&node.id())?))) {
            let server = self.servers.entry(node.id()).or_default();
            server
                .advance(node.id(), work.changes, |changes| start(&context.config, passwords, node, changes));
            let problems = [work.warnings, server.errors.clone()].concat();
            for problem in problems.iter().filter(|problem| !server.reported.contains(problem)) {
                log!(Warning, "node {}: {problem}", node.id());
            }
            server.reported = problems;
        }
    }

    fn find_work(
        &mut self,
        context: &ChildContext,
        nodes: &[CheckedNode],
        memory: &SlotMemory,
    ) -> BTreeMap<NodeId, SlotWork> {
        if !context.config.keeps_slots() {
            let answering = nodes.iter().filter(|node| node.answer().is_some());
            return answering
                .map(|node| (node.id(), SlotWork::of_unused_slots(node, nodes, memory)))
                .collect();
        }
        let timeline_state = |id| context.segment.nodes.get(id).probe.timeline_state;
        let primary = primary_in_charge(context).filter(|id| timeline_state(*id) == TimelineState::Primary);
        let Some(primary) = nodes.iter().find(|node| Some(node.id()) == primary) else {
            return BTreeMap::new();
        };
        let standbys: Vec<NodeId> = nodes
            .iter()
            .map(CheckedNode::id)
            .filter(|id| timeline_state(*id) == TimelineState::Standby)
            .collect();
        self.keeper.find_work(nodes, (primary, &standbys), memory, self.started.elapsed())
    }

    /// Drops the copies on servers that have left the configuration. Returns the addresses of those that have none any more.
    pub(super) fn clean_departed(
        &mut self,
        context: &ChildContext,
        passwords: &PoolPasswd,
        nodes: &[CheckedNode],
        memory: &SlotMemory,
    ) -> Vec<String> {
        self.departed.retain(|address, _| memory.departed.contains_key(address));
        let mut clean = Vec::new();
        if memory.departed.is_empty() {
            return clean;
        }
        let primary = primary_in_charge(context);
        let Some(primary) = nodes.iter().find(|node| Some(node.id()) == primary && node.claims_primary())
        else {
            return clean;
        };
        for (address, copies) in &memory.departed {
            let start = || start_cleanup(&context.config, passwords, (nodes, primary), address, copies);
            let cleanup = self.departed.entry(address.clone());
            let cleanup = cleanup.or_insert_with(|| Cleanup {
                thread: start(),
                started: Instant::now(),
                is_reported: false,
            });
            match cleanup.thread.take_if(|thread| thread.is_finished()).and_then(|thread| thread.join().ok())
            {
                Some(Ok(())) => {
                    log!(Log, "{address} has left the configuration, and has no copies of slots any more");
                    clean.push(address.clone());
                }
                Some(Err(error)) if !std::mem::replace(&mut cleanup.is_reported, true) => {
                    log!(Warning, "{}: {error}; {}", copies.describe(address), copies.advise());
                }
                _ if cleanup.thread.is_none() && cleanup.started.elapsed() >= DEPARTED_INTERVAL => {
                    cleanup.thread = start();
                    cleanup.started = Instant::now();
                }
                _ => {}
            }
        }
        clean
    }
}

impl NodeUpkeep {
    fn advance(
        &mut self,
        id: NodeId,
        changes: Vec<SlotChange>,
        start: impl FnOnce(Vec<SlotChange>) -> io::Result<JoinHandle<Vec<String>>>,
    ) {
        if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
            self.errors = thread.join().unwrap_or_else(|_| vec!["could not change the slots".to_owned()]);
        }
        let is_early =
            |(last, at): &(Vec<SlotChange>, Instant)| *last == changes && at.elapsed() < REPEAT_INTERVAL;
        if self.thread.is_some() || self.attempt.as_ref().is_some_and(is_early) {
            return;
        }
        let last = self.attempt.take().map(|(last, _)| last).unwrap_or_default();
        if changes.is_empty() {
            return self.errors.clear();
        }
        for change in changes.iter().filter(|it| !matches!(it, SlotChange::Advance(..)) && !last.contains(it))
        {
            log!(Log, "slot upkeep on node {id}: {change}");
        }
        self.attempt = Some((changes.clone(), Instant::now()));
        match start(changes) {
            Ok(thread) => self.thread = Some(thread),
            Err(error) => self.errors = vec![format!("could not start a thread for the slots: {error}")],
        }
    }
}

/// Returns the primary, if this instance may change the servers now.
fn primary_in_charge(context: &ChildContext) -> Option<NodeId> {
    let config = &context.config;
    let segment = &context.segment;
    let leads = config.keeps_slots() && (!config.use_watchdog || segment.watchdog.get().leads());
    if !leads {
        return None;
    }
    let view = ClusterView::snapshot(segment, config);
    if view.paused || view.hold == QueryHold::Transactions { None } else { view.primary }
}

/// Returns a function that logs in to a server for changes.
pub(super) fn connector(
    config: &Config,
    passwords: &PoolPasswd,
    backend: &Backend,
) -> impl FnOnce() -> Result<Client, ClientError> + Send + use<> {
    let login = ServerLogin::configured(config);
    let secret = check_login::secret(passwords, &login.user, &login.password);
    let target =
        Target { application_name: "pgbalancer slots", ..Target::of(backend, &login.user, &login.database) };
    let limits = check_login::limits(config, backend);
    move || Client::connect(&target, secret.as_ref(), limits)
}

/// Starts dropping the copies at an address, with the TLS settings of the primary. `None` if there is no thread.
fn start_cleanup(
    config: &Config,
    passwords: &PoolPasswd,
    (nodes, primary): (&[CheckedNode], &CheckedNode),
    address: &str,
    copies: &LeftCopies,
) -> Option<JoinHandle<Result<(), ClientError>>> {
    const LIMIT: Duration = Duration::from_secs(5);
    let (host, port) = address.rsplit_once(':')?;
    let backend = Backend { hostname: host.to_owned(), port: port.parse().ok()?, ..primary.backend.clone() };
    let connect = connector(config, passwords, &backend);
    let system_id = primary.answer()?.system_id;
    let names = copies.names.clone();
    let answering = nodes.iter().filter(|node| node.answer().is_some());
    let others: Vec<_> = answering.map(|node| connector(config, passwords, &node.backend)).collect();
    let cleanup = move || {
        let mut client = connect()?;
        let answer = query_node(&mut client, LIMIT)?;
        // The address may lead to another cluster now, or may be a former name of a node.
        if answer.system_id != system_id {
            return Ok(());
        }
        for other in others {
            if is_same_server(&mut client, &mut other()?, LIMIT)? {
                return Ok(());
            }
        }
        names
            .into_iter()
            .try_for_each(|name| change_slot(&mut client, &SlotChange::Drop(name), answer.in_recovery))
    };
    thread::Builder::new().name("slots left".to_owned()).spawn(cleanup).ok()
}

fn start(
    config: &Config,
    passwords: &PoolPasswd,
    node: &CheckedNode,
    changes: Vec<SlotChange>,
) -> io::Result<JoinHandle<Vec<String>>> {
    let connect = connector(config, passwords, &node.backend);
    let in_recovery = !node.claims_primary();
    thread::Builder::new().name(format!("slots {}", node.id())).spawn(move || {
        let mut client = match connect() {
            Ok(client) => client,
            Err(error) => return vec![format!("could not log in to change the slots: {error}")],
        };
        let mut errors = Vec::new();
        for change in &changes {
            let Err(error) = change_slot(&mut client, change, in_recovery) else { continue };
            errors.push(format!("could not {change}: {error}"));
            if !error.is_connection_usable() {
                break;
            }
        }
        errors
    })
}
