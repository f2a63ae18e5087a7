//! Forks and reaps children, and hands each of their requests to its part.

use std::time::Instant;

use super::Supervisor;
use crate::supervisor::children::{Incoming, NewChild, Role};
use crate::supervisor::clusters::Clusters;
use crate::supervisor::commands::{self, Scope};
use crate::supervisor::failover;
use crate::supervisor::outcome::{Outcome, Wait};
use crate::supervisor::upgrade::{Duty, UPGRADE_IN_PROGRESS};
use crate::supervisor::work_dir::WorkDir;
use admin::ipc::child_context::{Listener, ListenerPurpose};
use admin::ipc::message::{Answer, Request, StopMode, WorkerCommand};
use admin::ipc::service_command::{CheckCommand, HealthCommand, WatchdogCommand};
use base::sys::clock::Monotonic;
use base::sys::process::{self, Ending, Reaped};
use base::types::exit;
use cluster::failover::Input;

/// Requests of one child that are handled before the other children get their turn.
const MAX_REQUESTS_PER_TURN: usize = 32;

impl Supervisor {
    pub(super) fn fork_due(&mut self) {
        for fork in self.children.due_forks() {
            let result = fork.run(|child| self.run_child(child));
            self.children.note_fork(&fork, result);
        }
    }

    /// Runs in the child, on its copy of the supervisor.
    fn run_child(&mut self, child: NewChild<'_>) -> i32 {
        let listeners = self.close_inherited(child.listener_purpose());
        self.children.run_role(child, listeners, &self.config, &self.launch, &self.config_files)
    }

    /// Closes the descriptors of all parts except `Children` in a forked process, which would otherwise hide the supervisor's death.
    /// Returns the listening sockets with this purpose.
    pub(super) fn close_inherited(&mut self, purpose: Option<ListenerPurpose>) -> Vec<Listener> {
        self.signals = None;
        self.upgrade.close_inherited();
        self.clusters = Clusters::default();
        self.work_dir = WorkDir::default();
        self.failover.close_inherited();
        self.presence.take_listeners(purpose)
    }

    pub(super) fn reap(&mut self) {
        while let Some(reaped) = process::reap() {
            let Reaped { pid, ending, .. } = reaped;
            self.work_dir.reaped(pid);
            self.clusters.note_exit(pid, ending, &self.segment);
            if self.upgrade.is_successor(pid) {
                self.on_successor_exit(ending);
            } else if let Some((script, end)) = self.failover.scripts_mut().reaped(pid, ending) {
                self.step_manager(Input::ScriptEnded { script, end });
            } else if let Some(place) = self.children.find(pid) {
                self.on_child_exit(place, &reaped);
            }
        }
    }

    fn on_child_exit(&mut self, place: usize, reaped: &Reaped) {
        // Requests sent before the child died still count.
        self.handle_requests(place);
        self.commands.forget_child(reaped.pid);
        let role = self.children.note_exit(place, reaped);
        if reaped.ending == Ending::Exited(i32::from(exit::FATAL)) {
            // As in pgpool-II: after a FATAL exit no child of this kind can run, so the program stops.
            self.stop(StopMode::Fast, exit::FATAL);
        }
        if role.is_some_and(Role::serves_clients) {
            // The kernel may have woken only this worker for a waiting client.
            self.children.wake_idle_worker(reaped.pid);
        }
    }

    pub(super) fn check_liveness(&mut self) {
        let Some(silent) = self.children.check_liveness() else { return };
        let accepts_clients = self.upgrade.has(Duty::Clients);
        let note_silence = |note| self.announcements.note_silence(note, &self.upgrade);
        if let Some(gateway) =
            self.children.report_silence(silent, accepts_clients, &self.config, note_silence)
        {
            self.work_dir.save_gateway_silence(&gateway);
        }
    }

    pub(super) fn handle_requests(&mut self, place: usize) {
        for _ in 0..MAX_REQUESTS_PER_TURN {
            let Some(Incoming { id, request, sender, is_for_client }) = self.children.receive(place) else {
                return;
            };
            let (request, is_repeated) = match request {
                Request::Goal(command) => {
                    let is_reached =
                        commands::is_goal_reached(&command, &self.config, &self.segment, &self.settings);
                    (Request::Operator(command), is_reached)
                }
                request => (request, false),
            };
            if let Some(id) = id {
                self.commands.note_request(id, &request, &self.config);
                if is_repeated {
                    self.commands.note_repetition(id);
                }
            }
            let scope = if is_for_client {
                commands::find_scope(request, &self.config, &self.segment, &self.children, &self.upgrade)
            } else {
                Scope::ThisMember(request)
            };
            let (outcome, for_members) = match scope {
                Scope::Settled(answer) => (Outcome::Answered(answer), None),
                Scope::ThisMember(Request::Operator(command)) if is_repeated => {
                    (self.repeat(command, sender), None)
                }
                // The other members may have missed the first command.
                Scope::AllMembers(command) if is_repeated => {
                    (self.repeat(command.clone(), sender), Some(command))
                }
                Scope::ThisMember(request) => (self.handle(request, sender), None),
                Scope::OtherMembers(command) => (Outcome::Answered(Answer::Done), Some(command)),
                Scope::AllMembers(command) => (self.execute(command.clone(), sender), Some(command)),
            };
            if let Some(id) = id {
                self.commands.reply(
                    id,
                    outcome,
                    for_members,
                    &self.config,
                    &mut self.children,
                    &mut self.settings,
                );
            }
        }
    }

    pub(super) fn handle(&mut self, request: Request, pid: process::ProcessId) -> Outcome {
        let mut answer = Answer::Done;
        match request {
            Request::Operator(command) | Request::Goal(command) => return self.execute(command, pid),
            Request::Failover(request) => return self.handle_failover_request(request, pid),
            Request::WatchSettings(revision) => return Outcome::Deferred(Wait::Settings(revision), None),
            // The other members may have other IDs for the nodes.
            Request::NodeStates(_) if self.config.has_external_manager() => {}
            Request::NodeStates(states) => _ = self.step_manager(Input::Import(states)),
            Request::Cancel { worker: Some(worker), pid, key, ticket } => {
                answer = self.children.send_to_worker(worker, WorkerCommand::Cancel { pid, key, ticket });
            }
            Request::Cancel { worker: None, pid, key, ticket } => {
                self.upgrade.forward_cancel(pid, key, ticket, &self.config, &self.children)
            }
            Request::Cancelled(ticket) => answer = self.upgrade.on_cancel_done(ticket, &self.children),
            Request::WorkerFull => self.children.on_worker_full(Instant::now(), &self.config),
            Request::ClientWaits if self.upgrade.wake_successor() => {}
            Request::ClientWaits => answer = self.children.wake_idle_worker(pid),
            Request::CheckRoles => self.children.request_replication_check(),
            Request::CheckLogins(node) => _ = self.children.send_to_process(HealthCommand::CheckLogins(node)),
            Request::QueryPool(worker, query) => {
                answer = self.children.send_to_worker(worker, WorkerCommand::QueryPool(query))
            }
            Request::RenewCertificates => self.renew_certificates(),
            Request::NodeMoved(node) => {
                // Each worker notices the move, but one report is enough.
                let is_first = self.announcements.note_node_moved(node, &self.config, &self.node_keys);
                if is_first {
                    self.children.send_to_workers(&WorkerCommand::RefreshAddress(node));
                }
            }
            Request::AddressChanged(node) => {
                // The address has just changed, so earlier reports do not cover it.
                self.announcements.note_node_moved(node, &self.config, &self.node_keys);
                self.children.send_to_workers(&WorkerCommand::RefreshAddress(node));
            }
            Request::CloseIdle(_) | Request::CancelOnOtherNodes(_) | Request::DatabaseDropped(_) => {
                answer = commands::apply_to_all_programs(request, &self.config, &self.children, &self.upgrade)
            }
            Request::Adopt(_) if !self.upgrade.has(Duty::ServiceCommands) => {
                answer = Answer::Refused(UPGRADE_IN_PROGRESS.to_owned())
            }
            Request::Adopt(entry) => answer = self.adopt(entry),
            Request::ConfirmPause(database) => {
                answer = self.settings.confirm_pause(
                    database.as_deref(),
                    &self.config,
                    &self.children,
                    &self.upgrade,
                )
            }
            Request::Shared(id, answer) => self.end_wait(&Wait::Members(id), &answer),
            Request::NoteEvent(note) => self.segment.events.note_reported(&note),
            Request::NoteIncident(note) => self.announcements.note_incident(&note, &self.upgrade),
            Request::NoteWrite { path, error } => self.work_dir.note_write(path, error),
            Request::NoteRecord(record) => self.failover.note_record(*record),
            Request::NoteRound { begun_at } => self.failover.note_round(Monotonic::from_micros(begun_at)),
            // Both are repeated each second.
            Request::OfferRecord(offer) => {
                _ = failover::send_to_watchdog(
                    WatchdogCommand::OfferRecord(offer),
                    &self.children,
                    &self.upgrade,
                )
            }
            Request::StoredRecord(stored) => {
                self.children.send_to_replication_check(CheckCommand::StoredRecord(stored))
            }
        }
        Outcome::Answered(answer)
    }
}
