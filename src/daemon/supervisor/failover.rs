//! Executes the decisions of `cluster::failover::Manager`, and passes requests and timeouts to it.

use std::time::Instant;

use super::event_loop::Supervisor;
use super::replies::{Outcome, Wait};
use super::script::Scripts;
use super::status_file;
use super::upgrade::ServiceOwner;
use admin::ipc::message::{Answer, FromSupervisor, WorkerCommand, send_to_child};
use admin::ipc::service_command::CheckCommand;
use base::log::{Level, Line};
use base::sys::clock;
use base::sys::process::{Ending, ProcessId};
use cluster::failover::{self, Action, CatchUp, Input, Manager, Node, Rules, ScriptEnd};
use cluster::promotion::{Record, Refusal};
use state::config::Config;
use state::shm::{EventKind, FixedStr, QueryHold, RefusalRow, Segment, StartPermit, StatusReason};

/// Failover manager with its scripts and files.
pub(super) struct Failover {
    pub(super) manager: Manager,
    pub(super) scripts: Scripts,
    /// The last record of the replication check.
    pub(super) record: Record,
    /// Start of the last round of the replication check whose results have arrived (CLOCK_MONOTONIC in microseconds).
    pub(super) checked_at: u64,
    /// When a reload has last renumbered the nodes, on the same clock.
    pub(super) renumbered_at: u64,
    /// A reload would renumber the nodes, and waits until the manager allows that.
    pub(super) is_reload_postponed: bool,
    /// Zero of the manager's clock.
    started_at: Instant,
    /// Replay progress of the standby to promote, since all held transactions have ended.
    catch_up: Option<CatchUp>,
}

impl Failover {
    /// Creates a manager with the node states of the segment.
    pub(super) fn new(config: &Config, segment: &Segment) -> Failover {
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
            manager,
            scripts: Scripts::default(),
            record: Record::default(),
            checked_at: 0,
            renumbered_at: 0,
            is_reload_postponed: false,
            started_at: Instant::now(),
            catch_up: None,
        }
    }

    /// Next time that the manager or a script needs attention.
    pub(super) fn due(&self) -> Option<Instant> {
        let manager = self.manager.due().map(|due| self.started_at + due);
        let now = Instant::now();
        // All progress of a switchover wakes the supervisor, but the silence of another member does not.
        let glance = (self.manager.hold() == QueryHold::Transactions).then(|| now + super::SLOW_CHECK);
        [manager, glance, self.scripts.due(now)].into_iter().flatten().min()
    }
}

impl Supervisor {
    /// Passes a request to the process that decides: the local manager, the new program after an upgrade, or
    /// the watchdog leader.
    pub(super) fn handle_failover_request(&mut self, request: failover::Request, by: ProcessId) -> Outcome {
        if let Some(answer) = self.refuse_former_numbers(&request) {
            return Outcome::Answered(answer);
        }
        match self.service_owner {
            ServiceOwner::Current => {}
            // The old program still decides. `Primary` only reports an observation, which this program needs
            // before it takes over.
            ServiceOwner::Old => match request {
                failover::Request::Primary { .. } => {}
                _ => {
                    let why = "the old program still decides about nodes";
                    return Outcome::Answered(Answer::Refused(why.to_owned()));
                }
            },
            // The other program has a replication check of its own.
            ServiceOwner::New if matches!(request, failover::Request::Report(_)) => {
                return Outcome::Answered(Answer::Done);
            }
            ServiceOwner::New => return Outcome::Answered(self.forward_to_successor(request, by)),
        }

        if let Some(answer) = self.refuse_failover_in_pause(&request) {
            return Outcome::Answered(answer);
        }
        let request = match self.forward_to_leader(request, by) {
            Ok(request) => request,
            Err(outcome) => return outcome,
        };
        if let Some(answer) = self.refuse_false_primary(&request) {
            return Outcome::Answered(answer);
        }

        // This process decides.
        let promoted = match &request {
            failover::Request::Promote { node, .. } | failover::Request::AcceptLoss { node } => Some(*node),
            failover::Request::PromoteBySql(request) => Some(request.node),
            _ => None,
        };
        let Some(outcome) = self.step_manager(Input::Request { request, by }) else {
            debug_assert!(false, "the manager answers each request");
            return Outcome::Answered(Answer::Refused("the result of the request is unknown".to_owned()));
        };
        if let Some(node) = promoted
            && !matches!(outcome, Outcome::Answered(Answer::Refused(_)))
        {
            self.note_promotion(node);
        }
        outcome
    }

    /// Returns the refusal if a node in recovery would be recorded as the primary.
    fn refuse_false_primary(&self, request: &failover::Request) -> Option<Answer> {
        if !request.records_false_primary(|node| self.segment.nodes.get(node).probe.pg_role) {
            return None;
        }
        // The known role may be outdated, because no replication check precedes a request from another
        // member. After this check, a repeated request may succeed.
        self.request_replication_check();
        let text = "the node is in recovery, or its role is unknown: promote its server first";
        Some(Answer::Refused(text.to_owned()))
    }

    /// Gives the manager an input and executes its actions. Returns the reply if the input was a request.
    pub(super) fn step_manager(&mut self, input: Input) -> Option<Outcome> {
        let now = self.failover.started_at.elapsed();
        let actions = self.failover.manager.step(now, input);
        self.segment.lease.set_promotion_need(self.failover.manager.promotion_need());
        self.execute_actions(actions)
    }

    fn execute_actions(&mut self, actions: Vec<Action>) -> Option<Outcome> {
        let mut outcome = None;
        let mut later = Vec::new();
        let mut last_generation = self.segment.generation.get();
        for action in actions {
            // These actions may take a moment: tell waiting sessions first.
            if matches!(action, Action::WriteStatusFile | Action::Run(_) | Action::RunTask(..)) {
                self.announce_cluster_changes(&mut last_generation);
            }

            match action {
                Action::Log { level, text, detail } if detail.is_empty() => Line::new(level, text).emit(),
                Action::Log { level, text, detail } => Line::new(level, text).detail(detail).emit(),
                Action::SetStatus { node, status, reason, detached_by_operator } => {
                    self.set_status(node, status, &reason.to_string(), detached_by_operator);
                    self.record_node_status(node, clock::unix_millis());
                }
                Action::SetPrimary(primary) => self.set_primary(primary),
                Action::AcceptPrimary(node) => {
                    self.send_to_replication_check(CheckCommand::AcceptPrimary(node))
                }
                Action::AcceptLoss => self.send_to_replication_check(CheckCommand::AcceptLoss),
                Action::GiveUpSlots(node) => self.send_to_replication_check(CheckCommand::GiveUpSlots(node)),
                Action::SetRefusal(refusal) => self.publish_refusal(refusal.as_ref()),
                Action::SetHold(hold) => {
                    self.failover.catch_up = None;
                    self.segment.pause.set_hold(hold);
                }
                Action::WriteStatusFile => self.write_status_file(),
                Action::Run(script) => {
                    if let Err(error) = self.failover.scripts.start(&script) {
                        let end = ScriptEnd::NotStarted(error.to_string());
                        later.push(Input::ScriptEnded { script: script.id, end });
                    }
                }
                Action::RunTask(id, task) => {
                    if let Err(error) = self.start_server_task(id, &task) {
                        let end = ScriptEnd::NotStarted(error.to_string());
                        later.push(Input::ScriptEnded { script: id, end });
                    }
                }
                Action::AskMembers { request, by } => later.extend(self.ask_members(request, by)),
                Action::End(script) => self.failover.scripts.end(script, Instant::now()),
                Action::CountFailure(failure) => self.segment.failures.count(failure),
                Action::CheckNodes => self.request_replication_check(),
                Action::Answer(reply) => outcome = Some(Outcome::Answered(reply.into())),
                Action::DeferAnswer(ticket) => outcome = Some(Outcome::Deferred(Wait::Manager(ticket), None)),
                Action::AnswerDeferred(ticket, reply) => self.end_wait(&Wait::Manager(ticket), &reply.into()),
            }
        }

        self.segment.nodes.set_awaits_first_primary(self.failover.manager.awaits_first_primary());
        if !self.failover.manager.may_be_promoting() {
            self.segment.nodes.with_start_permit(StartPermit::end_promotion);
        }
        self.announce_cluster_changes(&mut last_generation);

        // These inputs were deferred, so that the manager's next actions cannot overtake the actions above.
        for input in later {
            self.step_manager(input);
        }
        outcome
    }

    fn publish_refusal(&self, refusal: Option<&Refusal>) {
        let row = refusal.map(|refusal| RefusalRow {
            reason: FixedStr::from(refusal.explain().as_str()),
            candidate: refusal.candidate.map(|node| node as u64),
            loss_bytes: refusal.loss.map(|loss| loss.bytes),
            loss_seconds: refusal.loss.and_then(|loss| loss.seconds),
        });
        if row.is_some() && self.segment.nodes.refusal().is_none() && !self.config.rest_api_enabled {
            Line::new(Level::Log, "bctl cannot choose a primary, since the REST API is off")
                .hint("First set rest_api_enabled = on, and restart pgbalancer.")
                .emit();
        }

        self.segment.nodes.set_refusal(&row.unwrap_or_default());
        if let Some(refusal) = refusal {
            self.segment.events.note(
                EventKind::FailoverRefused,
                refusal.candidate,
                "",
                "",
                &refusal.to_string(),
            );
        }
    }

    /// Writes the status file, unless the other program of an upgrade is in service and writes it.
    pub(super) fn write_status_file(&self) {
        if self.service_owner == ServiceOwner::Current {
            for update in status_file::updates(&self.config, self.failover.manager.node_states().nodes) {
                self.file_writer.replace(update);
            }
        }
    }

    /// Tells workers and the predecessor if the cluster state has changed since `last_generation`.
    pub(super) fn announce_cluster_changes(&self, last_generation: &mut u64) {
        let generation = self.segment.generation.get();
        if *last_generation == generation {
            return;
        }
        *last_generation = generation;
        // A worker with a full queue is awake and checks the state by itself.
        self.send_to_workers(&WorkerCommand::ClusterChanged);
        self.send_states_to_predecessor();
    }

    /// Sends a command to all workers. A worker with a full queue misses it.
    pub(super) fn send_to_workers(&self, command: &WorkerCommand) {
        for (_, child) in self.processes.workers() {
            if let Some(socket) = &child.socket {
                let _ = send_to_child(socket, &FromSupervisor::Command(command.clone()));
            }
        }
    }

    /// Handles timeouts of the manager, script output and ended transactions; called once per loop.
    pub(super) fn poll_failover(&mut self) {
        let now = Instant::now();
        self.failover.scripts.poll(now);
        if self.failover.manager.due().is_some_and(|due| due <= self.failover.started_at.elapsed()) {
            self.step_manager(Input::Time);
        }
        if self.failover.is_reload_postponed && self.failover.manager.may_renumber() {
            // Errors are in the log.
            let _ = self.reload();
        }
        let are_members_drained = self.share_switchover();
        if let (QueryHold::Transactions, number) = self.segment.pause.hold() {
            self.check_planned_change(are_members_drained && self.is_hold_drained(number));
        }
    }

    /// Tells the manager when the open transactions have ended, and then how far the standby to promote is
    /// behind.
    fn check_planned_change(&mut self, is_drained: bool) {
        if self.service_owner == ServiceOwner::New {
            if is_drained {
                self.report_drained_hold();
            }
            return;
        }
        if is_drained && self.failover.catch_up.is_none() {
            self.failover.catch_up = Some(CatchUp::since(clock::monotonic_micros()));
            self.step_manager(Input::TransactionsEnded);
        }
        if let Some(bytes) = self.bytes_behind() {
            self.step_manager(Input::ReplayLag(Some(bytes)));
        }
    }

    /// True if no transaction from before this query hold is left, here and in the old program.
    pub(super) fn is_hold_drained(&self, number: u64) -> bool {
        let mut workers = self.processes.workers();
        workers.all(|(worker, _)| self.segment.pause.drained_hold(worker) >= number)
            && self.is_predecessor_drained(number)
    }

    /// WAL bytes that the standby to promote must still replay, up to the last held transaction.
    fn bytes_behind(&mut self) -> Option<u64> {
        let standby = self.failover.manager.awaited_standby()?;
        let primary = self.failover.manager.primary()?;
        let probe = |id| self.segment.nodes.get(id).probe;
        // `catch_up` is unset if transactions are still open. They are about to be aborted, so the
        // measurement starts now.
        let start = || CatchUp::since(clock::monotonic_micros());
        self.failover.catch_up.get_or_insert_with(start).bytes_behind(&probe(primary), &probe(standby))
    }

    /// Stops the manager and terminates the scripts, because the program is about to exit.
    pub(super) fn stop_failover(&mut self) {
        self.step_manager(Input::Retire);
        self.failover.scripts.end_all(Instant::now());
    }

    /// Handles the end of a script; returns false if `pid` is another child.
    pub(super) fn script_reaped(&mut self, pid: ProcessId, ending: Ending) -> bool {
        let Some((script, end)) = self.failover.scripts.reaped(pid, ending) else { return false };
        self.step_manager(Input::ScriptEnded { script, end });
        true
    }

    /// Applies a reloaded configuration.
    pub(super) fn reload_failover(&mut self) {
        let nodes = Node::configured(&self.config, |id| self.segment.nodes.get(id).status);
        self.step_manager(Input::Reload(Rules::configured(&self.config), nodes));
    }
}
