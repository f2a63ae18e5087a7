//! The steps of an upgrade that concern several parts. `supervisor/upgrade/mod.rs` explains the design.

use super::Supervisor;
use crate::supervisor::commands;
use crate::supervisor::upgrade::{Duty, FromPredecessor, FromSuccessor};
use admin::Command;
use admin::ipc::message::{Request, StopMode};
use admin::ipc::service_command::{ChannelCommand, CheckCommand, ServiceCommand};
use base::sys::process::{self, Ending, ProcessId};
use base::sys::signals::Number;
use base::types::exit;
use cluster::failover::Input;

impl Supervisor {
    /// Starts the program that is to take over (SIGUSR2).
    pub(super) fn start_upgrade(&mut self) {
        if let Some(reason) = self.reason_against_upgrade() {
            base::log!(Warning, "could not upgrade: {reason}");
            return self.presence.report_failed_upgrade(&self.upgrade);
        }
        // The new program loads this file at its start.
        self.adaptive_state.save(&self.config, &self.work_dir, &self.upgrade);
        let is_started = self.upgrade.start_successor(
            &self.config,
            &self.launch,
            self.presence.listeners(),
            self.settings.all(),
            &self.children,
            |options| self.clusters.spawn_successor(options),
        );
        if !is_started {
            self.presence.report_failed_upgrade(&self.upgrade);
        }
        self.upgrade.publish_other_programs(&self.config);
    }

    fn reason_against_upgrade(&self) -> Option<&'static str> {
        if process::own_id() == 1 {
            return Some("this is process 1 of a container, which ends with it: start a new container");
        }
        if self.shutdown.has_begun() {
            return Some("a shutdown is in progress");
        }
        if !self.upgrade.has(Duty::StartPrograms) {
            return Some("another upgrade is in progress");
        }
        if self.failover.manager().is_busy() {
            return Some("a failover or failback is in progress");
        }
        // The new program could not tell when the transactions of this one have ended.
        self.segment.pause.number().map(|_| "the program is paused")
    }

    pub(super) fn on_successor_exit(&mut self, ending: Ending) {
        self.follow_successor();
        let has_failed = self.upgrade.note_successor_exit(ending);
        if has_failed {
            self.presence.report_failed_upgrade(&self.upgrade);
        }
        self.upgrade.publish_other_programs(&self.config);
    }

    /// Handles messages from both links. Never blocks.
    pub(super) fn handle_upgrade_messages(&mut self) {
        self.follow_successor();
        while let Some(message) = self.upgrade.read_predecessor(&self.config, &self.children) {
            match message {
                FromPredecessor::Silence(note) => self.announcements.note_silence(note, &self.upgrade),
                FromPredecessor::Nodes(states) => {
                    self.step_manager(Input::Import(states));
                    self.write_status_file();
                    self.upgrade.send_states_to_predecessor(self.failover.manager());
                }
                // At once, because the next message may be a failure that this program must decide.
                FromPredecessor::GrantTakeover => self.complete_start(),
                FromPredecessor::AskNodes => self.upgrade.send_states_to_predecessor(self.failover.manager()),
                FromPredecessor::NodeFailed(request, by) => _ = self.handle_failover_request(request, by),
            }
        }
        let has_failed = self.upgrade.cancel_if_late();
        if has_failed {
            self.presence.report_failed_upgrade(&self.upgrade);
        }
        self.upgrade.publish_other_programs(&self.config);
    }

    fn follow_successor(&mut self) {
        while let Some(message) = self.upgrade.read_successor(&self.config, &self.children) {
            match message {
                FromSuccessor::TookOver(pid) => self.hand_over(pid),
                FromSuccessor::SessionCommand(Request::Adopt(entry)) => _ = self.adopt(entry),
                FromSuccessor::SessionCommand(Request::Operator(command))
                    if !matches!(command, Command::ChangeDatabase { .. }) =>
                {
                    self.execute(command, 0);
                }
                FromSuccessor::SessionCommand(request) => {
                    commands::apply_to_all_programs(request, &self.config, &self.children, &self.upgrade);
                }
                FromSuccessor::Stop(mode) => self.stop(mode, exit::OK),
                FromSuccessor::Nodes(states) => _ = self.step_manager(Input::Import(states)),
            }
        }
    }

    /// Hands the service over to the new program, which serves clients now.
    fn hand_over(&mut self, pid: ProcessId) {
        self.presence.notify_systemd(|notifier| notifier.set_main_pid(pid));
        self.work_dir.finish(&self.upgrade);
        // Before the event of the stop, which must not reach the file of the new program.
        self.children.signal(Number::SIGQUIT, |role| role.saves_events);
        self.clusters.hand_over();
        let states = self.failover.manager().node_states();
        self.step_manager(Input::Retire);
        self.upgrade.hand_over_nodes(states);
        self.children.send_to_replication_check(CheckCommand::StopRecording);
        self.stop(StopMode::Smart, exit::OK);
        self.upgrade.hand_over_membership(&self.config, &self.children);
        // Two MQTT connections with the same client id would make the broker close each other.
        // The new program needs the port of the member channel.
        self.children
            .signal(Number::SIGTERM, |role| ["mqtt", ChannelCommand::PROCESS].contains(&role.process));
    }

    /// Takes over from the old program, if there is one: this program serves clients now.
    ///
    /// # Errors
    /// The pid file cannot be written. The old program then stays in service.
    pub(super) fn take_over(&mut self) -> Result<(), String> {
        if self.upgrade.has(Duty::Service) {
            return Ok(());
        }
        self.presence.write_pid_file()?;
        self.upgrade.take_over();
        self.clusters.configure(&self.config, &self.upgrade);
        self.upgrade.dismiss_predecessor(&self.config);
        // This ends the hold of a switchover that the takeover has cancelled.
        if self.upgrade.has_old_states() {
            self.upgrade.send_states_to_predecessor(self.failover.manager());
        }
        Ok(())
    }
}
