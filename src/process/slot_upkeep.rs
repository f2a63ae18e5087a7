//! Executes the plans of `cluster::probe::slots` for the replication check, with one thread per server that needs a change.

use std::collections::BTreeMap;
use std::io;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::check_login;
use crate::auth::pool_passwd::PoolPasswd;
use crate::cluster::failover::ServerLogin;
use crate::cluster::probe::CheckedNode;
use crate::cluster::probe::slots::{Planner, SlotChange, SlotMemory};
use crate::cluster::view::ClusterView;
use crate::config::Config;
use crate::log;
use crate::pgclient::client::{Client, Target};
use crate::server_control::change_slot;
use crate::shm::{QueryHold, Standing};
use crate::supervisor::ChildContext;
use crate::types::NodeId;

/// Time after which changes are repeated that have failed, or had no effect.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The planner, and the work on each server.
pub(super) struct SlotUpkeep {
    planner: Planner,
    started: Instant,
    servers: BTreeMap<NodeId, Server>,
}

#[derive(Default)]
struct Server {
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
        SlotUpkeep { planner: Planner::default(), started: Instant::now(), servers: BTreeMap::new() }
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
        let standing = |id| context.segment.nodes.get(id).probe.standing;
        let primary = primary_in_charge(context).filter(|id| standing(*id) == Standing::Primary);
        let Some(primary) = nodes.iter().find(|node| Some(node.id()) == primary) else { return };
        let standbys: Vec<NodeId> =
            nodes.iter().map(CheckedNode::id).filter(|id| standing(*id) == Standing::Standby).collect();
        let mut plans = self.planner.plan(nodes, (primary, &standbys), memory, self.started.elapsed());

        for (node, plan) in nodes.iter().filter_map(|node| Some((node, plans.remove(&node.id())?))) {
            let server = self.servers.entry(node.id()).or_default();
            server
                .advance(node.id(), plan.changes, |changes| start(&context.config, passwords, node, changes));
            let problems = [plan.warnings, server.errors.clone()].concat();
            for problem in problems.iter().filter(|problem| !server.reported.contains(problem)) {
                log!(Warning, "node {}: {problem}", node.id());
            }
            server.reported = problems;
        }
    }
}

impl Server {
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
    let (config, segment) = (&context.config, &context.segment);
    let leads = config.keeps_slots() && (!config.use_watchdog || segment.watchdog.get().leads());
    let view = leads.then(|| ClusterView::snapshot(segment, config))?;
    view.primary.filter(|_| !view.paused && view.hold != QueryHold::Transactions)
}

fn start(
    config: &Config,
    passwords: &PoolPasswd,
    node: &CheckedNode,
    changes: Vec<SlotChange>,
) -> io::Result<JoinHandle<Vec<String>>> {
    let login = ServerLogin::configured(config);
    let secret = check_login::secret(passwords, &login.user, &login.password);
    let target = Target {
        application_name: "pgbalancer slots",
        ..Target::of(&node.backend, &login.user, &login.database)
    };
    let (limits, in_recovery) = (check_login::limits(config, &node.backend), !node.claims_primary());
    thread::Builder::new().name(format!("slots {}", node.id())).spawn(move || {
        let mut client = match Client::connect(&target, secret.as_ref(), limits) {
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
