//! Keeps `cluster::failover::Manager`, and connects it to clocks, processes and the other members.
//!
//! The manager is a pure state machine, which makes all decisions about nodes. This part decides which requests and facts reach
//! it, and runs its scripts. [`Failover::step`] returns the manager's actions, which `coordinator/on_failover.rs` hands to the
//! parts that they concern.
//!
//! | File | Question |
//! |---|---|
//! | `initial_states.rs` | With which states do the nodes begin, and when are they known? |
//! | `refusals.rs` | Which requests and reloads must not reach the manager now? |
//! | `leader.rs` | Does this member decide a request, or the leader of the watchdog cluster? |
//! | `lease.rs` | May this member write, and may it promote a standby? |
//! | `switchover.rs` | Have the held transactions ended on all members, and has the standby caught up? |
//! | `scripts.rs`, `server_task.rs` | How are scripts and promotions by SQL run and ended? |

mod initial_states;
mod leader;
mod lease;
mod refusals;
mod scripts;
mod server_task;
mod switchover;

use std::time::Instant;

use super::children::{Children, SLOW_CHECK};
use super::upgrade::Upgrade;
use admin::ipc::message::WorkerCommand;
use base::sys::clock::Monotonic;
use base::types::NodeId;
use cluster::failover::{Action, CatchUp, Input, Manager, Node, Rules};
use cluster::promotion::Record;
use lease::LeaseState;
use scripts::Scripts;
use state::config::Config;
use state::shm::{QueryHold, Segment, StartPermit, StatusReason};

pub(super) use initial_states::{Nodes, capacity};
pub(super) use leader::{ask_members, forward_to_leader, is_executed, send_to_watchdog};
pub(super) use switchover::OtherMembers;
/// Failover manager with its scripts, and what it has been told.
pub(super) struct Failover {
    segment: Segment,
    manager: Manager,
    /// Zero of the manager's clock.
    started_at: Instant,
    scripts: Scripts,
    lease: LeaseState,
    /// The last record of the replication check.
    record: Record,
    /// Start of the last round of the replication check whose results have arrived.
    checked_at: Monotonic,
    /// When a reload has last renumbered the nodes.
    renumbered_at: Monotonic,
    /// A reload would renumber the nodes, and waits until the manager allows that.
    is_reload_postponed: bool,
    /// Replay progress of the standby to promote, since all held transactions have ended.
    catch_up: Option<CatchUp>,
    /// Another member holds transactions for a switchover.
    is_switching_elsewhere: bool,
}

impl Failover {
    /// Creates a manager with the node states of the segment.
    pub(super) fn new(config: &Config, segment: Segment) -> Failover {
        let mut nodes = Node::configured(config, |id| segment.nodes.get(id).status);
        for node in &mut nodes {
            node.is_detached = segment.nodes.get(node.id).is_detached();
        }

        let mut manager = Manager::new(Rules::configured(config), nodes);
        for backend in config.backends() {
            match segment.nodes.get(backend.id).status_reason() {
                StatusReason::FailedPrimary => manager.note_failed_primary(backend.id),
                StatusReason::Unseen => manager.note_unseen(backend.id),
                _ => {}
            }
        }

        Failover {
            segment,
            manager,
            lease: LeaseState::default(),
            is_switching_elsewhere: false,
            scripts: Scripts::default(),
            record: Record::default(),
            checked_at: Monotonic::default(),
            renumbered_at: Monotonic::default(),
            is_reload_postponed: false,
            started_at: Instant::now(),
            catch_up: None,
        }
    }

    pub(super) fn manager(&self) -> &Manager {
        &self.manager
    }

    /// Next time that the manager, a script or the lease needs attention.
    pub(super) fn due(&self, config: &Config) -> Option<Instant> {
        let manager = self.manager.due().map(|due| self.started_at + due);
        let now = Instant::now();
        // All progress of a switchover wakes the supervisor, but the silence of another member does not.
        let glance = (self.manager.hold() == QueryHold::Transactions).then(|| now + SLOW_CHECK);
        [manager, glance, self.scripts.due(now), self.next_lease_check(config)].into_iter().flatten().min()
    }

    /// Gives the manager an input. [`Failover::finish_step`] must follow when the returned actions are executed.
    pub(super) fn step(&mut self, input: Input) -> Vec<Action> {
        let actions = self.manager.step(self.started_at.elapsed(), input);
        self.segment.lease.set_promotion_need(self.manager.promotion_need());
        actions
    }

    /// Publishes what sessions and servers need to know of the manager's progress.
    pub(super) fn finish_step(&self) {
        self.segment.nodes.set_awaits_first_primary(self.manager.awaits_first_primary());
        if !self.manager.may_be_promoting() {
            self.segment.nodes.with_start_permit(StartPermit::end_promotion);
        }
    }

    /// Tells workers and the predecessor if the cluster state has changed since `last_generation`.
    pub(super) fn announce_cluster_changes(
        &self,
        last_generation: &mut u64,
        children: &Children,
        upgrade: &Upgrade,
    ) {
        let generation = self.segment.generation.get();
        if *last_generation == generation {
            return;
        }
        *last_generation = generation;
        // A worker with a full queue is awake and checks the state by itself.
        children.send_to_workers(&WorkerCommand::ClusterChanged);
        upgrade.send_states_to_predecessor(&self.manager);
    }

    /// Logs the output of scripts, and returns the input for a timeout of the manager; called once per loop.
    pub(super) fn poll(&mut self) -> Option<Input> {
        self.scripts.poll(Instant::now());
        self.manager.due().is_some_and(|due| due <= self.started_at.elapsed()).then_some(Input::Time)
    }

    /// Returns the input for a reloaded configuration.
    pub(super) fn reload_input(&self, config: &Config) -> Input {
        let nodes = Node::configured(config, |id| self.segment.nodes.get(id).status);
        Input::Reload(Rules::configured(config), nodes)
    }

    pub(super) fn note_record(&mut self, record: Record) {
        self.record = record;
    }

    /// Records that the results of a round of the replication check have arrived.
    pub(super) fn note_round(&mut self, begun_at: Monotonic) {
        self.checked_at = begun_at;
    }

    /// True if a worker of any program may still have a connection for statements to this node.
    pub(super) fn has_connections_to(&self, node: NodeId) -> bool {
        let mut has_connections = self.segment.upgrade.unreadable().is_some();
        self.segment.connections.for_each(node, |_, row| has_connections |= !row.is_replication);
        has_connections
    }

    /// True if the results of a round that began at this time or later have arrived.
    pub(super) fn is_checked_since(&self, time: Monotonic) -> bool {
        self.checked_at >= time
    }

    pub(super) fn scripts(&self) -> &Scripts {
        &self.scripts
    }

    pub(super) fn scripts_mut(&mut self) -> &mut Scripts {
        &mut self.scripts
    }

    /// Closes the pipes of the scripts in a forked process.
    pub(super) fn close_inherited(&mut self) {
        self.scripts = Scripts::default();
    }
}
