//! Stores the stages of a move to another cluster, and puts them in force on this member.

use std::time::Instant;

use super::event_loop::Supervisor;
use super::replies::Outcome;
use super::upgrade::{ServiceOwner, UPGRADE_IN_PROGRESS};
use admin::ipc::message::{Answer, MoveRequest, SharedStep, WorkerCommand};
use admin::ipc::service_command::MoveCommand;
use admin::operator::Setting;
use admin::{ClientTrial, MoveOptions, MoveReport, TrialResult};
use cluster::failover::{Input, NodeStates};
use cluster::watchdog::lease::LeaseVote;
use state::config::{ClusterMove, MoveStage, WorkFile, write_move};
use state::shm::{NodeStatus, QueryHold};

const IN_PROGRESS: &str = "another move or check is in progress";

/// How far the workers of this member are with a [`ClientTrial`].
#[derive(Default)]
pub(super) struct TrialProgress {
    id: u64,
    /// The workers below this index have answered.
    next_worker: usize,
    result: TrialResult,
}

impl Supervisor {
    pub(super) fn handle_move_request(&mut self, request: MoveRequest) -> Outcome {
        let result = match request {
            MoveRequest::Adopt(record) => self.store_move(&record).and_then(|()| self.confirm_move(&record)),
            MoveRequest::Share(record) if self.segment.peers.has_channel() => {
                return Outcome::Shared(Box::new(SharedStep::Move(record)));
            }
            MoveRequest::Share(_) => Ok(Answer::Done),
            MoveRequest::ShareTrial(trial) if self.segment.peers.has_channel() => {
                return Outcome::Shared(Box::new(SharedStep::Trial(trial)));
            }
            MoveRequest::ShareTrial(_) => Ok(Answer::Tried(Box::default())),
            MoveRequest::TryClients(trial) => Ok(self.try_clients(trial)),
            MoveRequest::Tried { id, worker, result } => {
                if id == self.client_trial.id && worker >= self.client_trial.next_worker {
                    self.client_trial.next_worker = worker.saturating_add(1);
                    self.client_trial.result.merge(*result);
                }
                Ok(Answer::Done)
            }
        };
        Outcome::Answered(result.unwrap_or_else(Answer::Refused))
    }

    pub(super) fn start_move(&mut self, options: MoveOptions) -> Result<Answer, String> {
        if self.config.cluster_move_target.is_empty() {
            return Err("set cluster_move_target to the servers of the new cluster, and reload".to_owned());
        }
        if self.segment.cluster_move.has_command() || self.segment.cluster_move.is_moving() {
            return Err(IN_PROGRESS.to_owned());
        }
        self.file_writer
            .run(|| MoveReport::default().store(&self.config))
            .map_err(|error| format!("could not write to work_dir: {error}"))?;
        self.segment.cluster_move.set_command(true);
        self.send_to_move_process(MoveCommand::Start(options))
            .inspect_err(|_| self.segment.cluster_move.set_command(false))
    }

    pub(super) fn send_to_move_process(&mut self, command: MoveCommand) -> Result<Answer, String> {
        let is_sent = self.send_to_process(command);
        is_sent.then_some(Answer::Done).ok_or_else(|| "the move process does not run".to_owned())
    }

    /// Asks one worker at a time, so that the logins exceed no connection limit of the new servers.
    fn try_clients(&mut self, trial: ClientTrial) -> Answer {
        if trial.id != self.client_trial.id {
            self.client_trial = TrialProgress { id: trial.id, ..TrialProgress::default() };
        }
        let TrialProgress { next_worker, ref result, .. } = self.client_trial;
        let Some(worker) =
            self.processes.workers().map(|(index, _)| index).filter(|index| *index >= next_worker).min()
        else {
            return Answer::Tried(Box::new(result.clone()));
        };
        // If the queue of the worker is full, the next request repeats the command.
        self.send_to_worker(worker, WorkerCommand::TryClients { trial, is_first: next_worker == 0 });
        Answer::Draining
    }

    fn store_move(&mut self, record: &ClusterMove) -> Result<(), String> {
        if record.stage == MoveStage::Planned || record.version() <= self.config.cluster_move.version() {
            return Ok(());
        }
        let mut config = self.config.clone();
        let has_new_nodes = config.apply_move(record);
        if has_new_nodes {
            self.segment.cluster_move.set_last_switch(record.last_switch());
            self.follow_move();
        }
        self.file_writer.run(|| write_move(&config)).map_err(|error| {
            format!("could not write {}: {error}", config.work_file(WorkFile::Move).display())
        })?;
        self.prepare_settings_for(&config);
        self.config = config;
        if has_new_nodes {
            self.switch_nodes(record);
        }
        if self.stopping.is_none() {
            self.processes.grow(&self.config, Instant::now());
        }
        self.follow_move();
        Ok(())
    }

    fn switch_nodes(&mut self, record: &ClusterMove) {
        self.reload_failover();
        let attached =
            self.config.backends().into_iter().map(|it| (it.id, NodeStatus::Waiting, "moved".to_owned()));
        // A member that follows later may have missed a failover.
        let primary = (record.stage == MoveStage::Switched).then_some(record.primary);
        let hold = if primary.is_some() { QueryHold::Nothing } else { QueryHold::Writes };
        self.step_manager(Input::Import(NodeStates { nodes: attached.collect(), primary, hold }));
        self.reset_adaptive_state();
        // The children take the new nodes even if the configuration file has an error.
        self.reload();
    }

    /// Tells whether this member is ready for the stage after that of the record.
    fn confirm_move(&self, record: &ClusterMove) -> Result<Answer, String> {
        let refusal = match record.stage {
            MoveStage::Switched if !self.uses_new_cluster() => return Ok(Answer::Draining),
            stage if stage > MoveStage::Paused => return Ok(Answer::Done),
            _ if self.service_owner != ServiceOwner::Current || self.predecessor.is_some() => {
                UPGRADE_IN_PROGRESS
            }
            _ if self.failover.manager.is_busy() => "a failover or failback is in progress",
            _ if self.config.move_nodes() != record.old
                || self.segment.nodes.primary() != Some(record.primary) =>
            {
                "the nodes or the primary are not those that the move began with"
            }
            _ if record.new.iter().any(|node| node.id >= self.segment.sizes().nodes) => {
                "the new cluster has too many nodes: add some of them later"
            }
            _ if record.version() < self.config.cluster_move.version() => "another member has ended the move",
            MoveStage::Paused => return Ok(self.confirm_pause(None)),
            _ if self.segment.cluster_move.is_moving() => IN_PROGRESS,
            _ => return Ok(Answer::Done),
        };
        Err(refusal.to_owned())
    }

    /// True if the new primary is known. A lease for the old one would end during a commit.
    fn uses_new_cluster(&self) -> bool {
        let segment = &self.segment;
        let has_lease = |node| {
            let backed = LeaseVote::from_words(segment.peers.own_view()).backed;
            backed.is_some_and(|it| it.system_id == segment.nodes.get(node).probe.system_id)
                && segment.lease.is_valid_for(Some(node))
        };
        !segment.cluster_move.is_switch_unchecked()
            && segment.nodes.primary().is_some_and(|node| !self.config.needs_write_lease() || has_lease(node))
    }

    /// Starts or ends the pause of a move; called once per loop.
    pub(super) fn follow_move(&mut self) {
        let is_moving =
            self.config.cluster_move.holds_sessions() || self.segment.cluster_move.is_switch_unchecked();
        if is_moving != self.segment.cluster_move.is_moving() {
            self.segment.cluster_move.set_moving(is_moving);
            self.update_pause(self.is_set(&Setting::Pause), "move to another cluster");
        }
    }
}
