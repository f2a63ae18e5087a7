//! The supervisor without processes: the real failover manager decides, and its decisions go to the real
//! shared memory, from which the workers read them. Scripts and the processes that check the nodes are
//! simulated.

mod checks;
mod scripts;

use std::time::Duration;

use base::types::NodeId;
use cluster::failover::{Action, CatchUp, Input, Manager, Node, Reply, Request, Rules};
use proxy::session::WorkerTask;
use state::config::Config;
use state::shm::{Cause, NodeStatus, QueryHold, StatusReason};
use state::view::ClusterView;

use super::event::Event;
use super::mutations::Mutation;
use super::rng::Rng;
use super::schedule::{MILLISECOND, Micros, SECOND};
use super::world::World;
use checks::Checks;
use scripts::Scripts;

/// Process ID of the sender of all requests.
const REQUESTER_PID: i32 = 7;

/// Interval at which the supervisor checks whether the sessions are drained for a planned change.
const DRAIN_CHECK_INTERVAL: Micros = 10 * MILLISECOND;

/// The supervisor and its child processes other than workers.
pub(super) struct Supervisor {
    manager: Manager,
    checks: Checks,
    scripts: Scripts,
    /// Time of the earliest planned `Event::ManagerDue`.
    planned: Option<Micros>,
    /// Time of the last change of the primary.
    pub(super) primary_since: Micros,
    /// True if no node is usable; and the last time at which that was so.
    no_usable_node: bool,
    no_usable_node_at: Option<Micros>,
    /// Replay progress of the standby since the sessions were drained.
    catch_up: Option<CatchUp>,
    dice: Rng,
}

impl Supervisor {
    pub(super) fn new(config: &Config, mut dice: Rng) -> Supervisor {
        let nodes = Node::configured(config, |_| NodeStatus::Up);
        Supervisor {
            manager: Manager::new(Rules::configured(config), nodes),
            checks: Checks::new(config),
            scripts: Scripts::new(dice.split()),
            planned: None,
            primary_since: 0,
            no_usable_node: false,
            no_usable_node_at: None,
            catch_up: None,
            dice,
        }
    }
}

impl World {
    /// Sends a request to the supervisor.
    pub(super) fn send_request(&mut self, request: Request) -> Reply {
        self.trace.note(self.now(), || format!("request to the supervisor: {request:?}"));
        self.step_manager(Input::Request { request, by: REQUESTER_PID }).unwrap_or(Reply::Done)
    }

    /// Passes tasks of a worker to the supervisor, with the delay of a datagram.
    pub(super) fn run_worker_tasks(&mut self, errands: Vec<WorkerTask>) {
        for task in errands {
            if matches!(task, WorkerTask::CheckNodeRoles) {
                self.trace.note(self.now(), || "a worker requests a check of the roles".to_owned());
                self.supervisor.checks.request_round();
                self.schedule_check(MILLISECOND);
            }
            if let WorkerTask::Wake(worker) = task {
                self.network.schedule.after(MILLISECOND / 10, Event::Wake(worker));
            }
            if let WorkerTask::Unreachable { node, reason, cause } = task {
                self.trace.note(self.now(), || format!("a worker reports that node {node} failed: {reason}"));
                if self.scenario.spares_servers() {
                    self.fail(format!("a worker reports the healthy node {node} as failed: {reason}"));
                }
                let delay = self.supervisor.dice.between(10, MILLISECOND);
                let is_shutdown = cause == Cause::Shutdown;
                self.network.schedule.after(delay, Event::NodeFailed(node, is_shutdown));
            }
        }
    }

    /// Runs a step of the failover manager and the actions that it returns.
    pub(super) fn step_manager(&mut self, input: Input) -> Option<Reply> {
        let now = Duration::from_micros(self.now());
        let actions = self.supervisor.manager.step(now, input);
        let mut reply = None;
        let changes = actions.iter().any(|action| {
            matches!(action, Action::SetStatus { .. } | Action::SetPrimary(_) | Action::SetHold(_))
        });
        for action in actions {
            if let Action::Answer(answer) = action {
                reply = Some(answer);
            } else {
                self.execute_action(action);
            }
        }
        if changes {
            let delay = self.supervisor.dice.between(10, MILLISECOND);
            self.network.schedule.after(delay, Event::ClusterChanged);
        }
        self.record_usable_nodes();
        self.check_roles();
        self.schedule_manager();
        reply
    }

    fn execute_action(&mut self, action: Action) {
        let now = self.now();
        let seconds = now / SECOND;
        match action {
            Action::Log { level, text, detail } => {
                self.trace.note(now, || format!("supervisor: {}: {text} {detail}", level.name()));
            }
            Action::SetStatus { node, status, reason, detached_by_operator: orderly } => {
                self.trace.note(now, || format!("supervisor: node {node} is {status:?}: {reason}"));
                if status == NodeStatus::Down && reason == StatusReason::Detached {
                    self.on_node_detached(node);
                }
                if orderly {
                    self.segment.nodes.set_detached(node, reason, seconds);
                } else {
                    self.segment.nodes.set_status(node, status, reason, seconds);
                }
                self.losses.push(now);
            }
            Action::SetPrimary(primary) => {
                self.trace.note(now, || format!("supervisor: primary is {primary:?}"));
                self.segment.nodes.set_primary(primary, seconds);
                if primary.is_some() {
                    self.on_primary_found();
                }
                self.supervisor.primary_since = now;
            }
            Action::SetHold(hold) => {
                self.trace.note(now, || format!("supervisor: sessions hold {hold:?}"));
                self.segment.pause.set_hold(hold);
                self.supervisor.catch_up = None;
                if hold == QueryHold::Transactions {
                    self.network.schedule.after(DRAIN_CHECK_INTERVAL, Event::CheckDrained);
                }
            }
            Action::Run(script) => self.run_script(script),
            Action::RunTask(_, task) => self.fail(format!("there is no login for {task}")),
            Action::AcceptLoss => self.fail("no task has chosen a node".to_owned()),
            Action::AcceptPrimary(node) => self.supervisor.checks.accept(node, now),
            Action::End(id) => self.end_script(id),
            Action::CheckNodes => {
                self.supervisor.checks.request_round();
                self.schedule_check(MILLISECOND);
            }
            Action::AnswerDeferred(_, reply) => self.on_command_result(&reply),
            Action::AskMembers { .. }
            | Action::SetRefusal(_)
            | Action::GiveUpSlots(_)
            | Action::WriteStatusFile
            | Action::CountFailure(_)
            | Action::Answer(_)
            | Action::DeferAnswer(_) => {}
        }
    }

    /// Records whether any node is usable: without one, clients get an error at once.
    fn record_usable_nodes(&mut self) {
        let view = ClusterView::snapshot(&self.segment, &self.config);
        let is_none = view.nodes.iter().all(|node| !node.usable);
        if std::mem::replace(&mut self.supervisor.no_usable_node, is_none) || is_none {
            self.supervisor.no_usable_node_at = Some(self.now());
        }
    }

    /// Checks rules that hold after each step of the manager.
    fn check_roles(&mut self) {
        let primary = self.segment.nodes.primary();
        if let Some(node) = primary
            && !matches!(self.segment.nodes.get(node).status, NodeStatus::Up | NodeStatus::Waiting)
        {
            self.fail(format!(
                "the primary is node {node}, which is {:?}",
                self.segment.nodes.get(node).status
            ));
        }
        if self.segment.pause.hold().0 == QueryHold::Writes && primary.is_some() {
            self.fail(format!("writes wait for a primary, although it is {primary:?}"));
        }
    }

    fn schedule_manager(&mut self) {
        let Some(due) = self.supervisor.manager.due() else { return };
        let due = due.as_micros() as Micros;
        if self.supervisor.planned.is_none_or(|planned| planned > due) {
            self.supervisor.planned = Some(due);
            self.network.schedule.after(due.saturating_sub(self.now()), Event::ManagerDue);
        }
    }

    /// Runs the manager if its next deadline has passed.
    pub(super) fn run_due_manager(&mut self) {
        let now = Duration::from_micros(self.now());
        self.supervisor.planned = None;
        if self.supervisor.manager.due().is_some_and(|due| due <= now) {
            self.step_manager(Input::Time);
        }
        self.schedule_manager();
    }

    /// True if at some time since then no node was usable.
    pub(super) fn had_no_usable_node(&self, since: Micros) -> bool {
        self.supervisor.no_usable_node || self.supervisor.no_usable_node_at.is_some_and(|at| at >= since)
    }

    /// Runs the supervisor's timer, every half second.
    pub(super) fn supervise(&mut self) {
        self.inject_role_fault();
        self.check_commands();
        if self.are_faults_over() {
            self.attach_healthy_nodes();
        }
        self.network.schedule.after(SECOND / 2, Event::SupervisorTick);
    }

    /// Injects faults into the cluster state that the workers see.
    fn inject_role_fault(&mut self) {
        let another = (self.cluster.leader + 1) % self.cluster.nodes.len();
        match self.mutation {
            Some(Mutation::WrongPrimary) => self.segment.nodes.set_primary(Some(another), 0),
            Some(Mutation::EmptySuccess) if self.has_successful_command() => {
                self.segment.nodes.set_primary(None, 0)
            }
            Some(Mutation::ForgottenNode) => self.segment.nodes.set_status(another, NodeStatus::Down, "", 0),
            _ => {}
        }
    }

    /// Tells the manager when all workers have finished the transactions that began before the hold, and how
    /// far the standby to be promoted is behind.
    pub(super) fn check_drained(&mut self) {
        let (hold, number) = self.segment.pause.hold();
        if hold != QueryHold::Transactions {
            return;
        }
        let mut workers = 0..self.scenario.workers;
        if workers.all(|worker| self.segment.pause.drained_hold(worker) >= number)
            && self.supervisor.catch_up.is_none()
        {
            self.trace.note(self.now(), || "all workers are drained".to_owned());
            self.supervisor.catch_up = Some(CatchUp::since(self.now()));
            self.count_event("sessions are drained for a switchover");
            self.step_manager(Input::TransactionsEnded);
        }
        if let Some(bytes) = self.bytes_behind() {
            self.step_manager(Input::ReplayLag(Some(bytes)));
        }
        self.network.schedule.after(DRAIN_CHECK_INTERVAL, Event::CheckDrained);
    }

    /// Bytes of WAL that the standby has to replay to reach the primary's position when sessions were drained.
    fn bytes_behind(&mut self) -> Option<u64> {
        let (standby, primary) =
            (self.supervisor.manager.awaited_standby()?, self.supervisor.manager.primary()?);
        let probe = |id| self.segment.nodes.get(id).probe;
        let now = self.network.schedule.now;
        let catch_up = self.supervisor.catch_up.get_or_insert_with(|| CatchUp::since(now));
        catch_up.bytes_behind(&probe(primary), &probe(standby))
    }

    /// Attaches healthy nodes that are detached, as an operator would.
    fn attach_healthy_nodes(&mut self) {
        self.kill_hanging_scripts();
        for node in 0..self.cluster.nodes.len() {
            if self.is_cluster_member(node) && self.segment.nodes.get(node).status == NodeStatus::Down {
                self.send_request(Request::Attach { node });
            }
        }
    }

    /// True if a node is healthy, and is the primary or a standby of it.
    pub(super) fn is_cluster_member(&self, node: NodeId) -> bool {
        let leader = self.cluster.leader;
        let it = &self.cluster.nodes[node];
        it.is_well() && (node == leader || it.upstream == Some(leader))
    }

    /// True if the manager knows that an operator has detached the node.
    pub(super) fn is_detached_by_operator(&self, node: NodeId) -> bool {
        self.supervisor.manager.nodes().get(node).is_some_and(|node| node.is_detached)
    }

    /// Reloads the unchanged configuration.
    pub(super) fn reload(&mut self) {
        let nodes = Node::configured(&self.config, |_| NodeStatus::Up);
        self.step_manager(Input::Reload(Rules::configured(&self.config), nodes));
        for worker in 0..self.workers.len() {
            let now = self.instant();
            let tasks = self.workers[worker].reload(&mut self.network, now);
            self.run_worker_tasks(tasks);
        }
    }

    /// Handles a worker's report of a failed node.
    pub(super) fn on_node_failed(&mut self, node: NodeId, is_shutdown: bool) {
        let cause = if is_shutdown { Cause::Shutdown } else { Cause::Session };
        self.send_request(Request::Failed { node, reason: "a session could not use it".to_owned(), cause });
    }
}
