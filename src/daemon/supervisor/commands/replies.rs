//! Answers the requests of children, at once or when the awaited result arrives.

use std::time::{Duration, Instant};

use super::Commands;
use crate::supervisor::children::Children;
use crate::supervisor::disk_job::RESULT_LIMIT;
use crate::supervisor::failover::{Failover, is_executed};
use crate::supervisor::outcome::{Outcome, Wait};
use crate::supervisor::settings::Settings;
use crate::supervisor::upgrade::Upgrade;
use crate::supervisor::work_dir::WorkDir;
use admin::Command;
use admin::ipc::message::{Answer, RequestId, SharedCommand};
use admin::ipc::service_command::ChannelCommand;
use base::sys::process::ProcessId;
use cluster::failover::{Request, Rules};
use state::config::Config;

/// Time limit for the channel process, which uses shorter limits for its calls to members.
const CHANNEL_TIMEOUT: Duration = Duration::from_secs(18);

/// Interval at which the connections to a draining node are counted. Workers do not report when they close one.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Number of settings that always fit into a datagram.
const SETTINGS_PER_ANSWER: usize = 16;

const NO_CHANNEL: &str = "the other members have not confirmed this: the channel process does not answer";

const LATE_LEADER: &str = "the leader of the watchdog cluster has not done this in time: see its log";

/// A request without an answer.
pub(super) struct DeferredRequest {
    id: RequestId,
    wait: Wait,
    deadline: Option<Instant>,
    for_members: Option<Command>,
}

/// A command to promote a node whose wait for the replication check is over.
pub(in crate::supervisor) struct DuePromotion {
    pub(in crate::supervisor) id: RequestId,
    pub(in crate::supervisor) command: Command,
    /// The round has ended in time.
    pub(in crate::supervisor) is_checked: bool,
}

impl Commands {
    /// Answers a request, now or later. If it succeeds here, the other members must first confirm `for_members`.
    pub(in crate::supervisor) fn reply(
        &mut self,
        id: RequestId,
        outcome: Outcome,
        for_members: Option<Command>,
        config: &Config,
        children: &mut Children,
        settings: &mut Settings,
    ) {
        match (outcome, for_members) {
            (Outcome::Deferred(wait, limit), for_members) => {
                let deadline = limit.map(|limit| Instant::now() + limit);
                self.deferred.push(DeferredRequest { id, wait, deadline, for_members });
            }
            (Outcome::Answered(Answer::Done | Answer::Draining), Some(command)) => {
                let entry = settings.renew(&command, config);
                let shared = Box::new(SharedCommand { command, entry });
                let outcome = if children.send_to_process(ChannelCommand::Share(id, shared)) {
                    Outcome::Deferred(Wait::Members(id), Some(CHANNEL_TIMEOUT))
                } else {
                    Outcome::Answered(Answer::Refused(NO_CHANNEL.to_owned()))
                };
                self.reply(id, outcome, None, config, children, settings);
            }
            (Outcome::Answered(answer), _) => {
                let files = self.files_of_commands.remove(&id).unwrap_or_default();
                if answer == Answer::Done && !files.is_empty() {
                    let outcome = Outcome::Deferred(Wait::Saved(files), Some(RESULT_LIMIT));
                    self.reply(id, outcome, None, config, children, settings);
                } else {
                    let is_unchanged = self.repetitions.remove(&id) && answer == Answer::Done;
                    children.answer(id, if is_unchanged { Answer::Unchanged } else { answer });
                }
            }
        }
    }

    /// Answers the requests that are waiting for `wait`.
    pub(in crate::supervisor) fn end_wait(
        &mut self,
        wait: &Wait,
        answer: &Answer,
        config: &Config,
        children: &mut Children,
        settings: &mut Settings,
    ) {
        let ended: Vec<_> = self.deferred.extract_if(.., |request| request.wait == *wait).collect();
        for request in ended {
            self.reply(
                request.id,
                Outcome::Answered(answer.clone()),
                request.for_members,
                config,
                children,
                settings,
            );
        }
    }

    /// Drops the waits of a dead child that may never end. Its other requests stay, because members may have to follow them.
    pub(in crate::supervisor) fn forget_child(&mut self, pid: ProcessId) {
        self.deferred.retain(|request| request.id.pid != pid || !matches!(request.wait, Wait::Settings(_)));
    }

    /// Returns the commands to promote a node that must be executed and answered now.
    pub(in crate::supervisor) fn take_due_promotions(&mut self, failover: &Failover) -> Vec<DuePromotion> {
        let now = Instant::now();
        let mut due = Vec::new();
        self.deferred.retain(|request| {
            let Wait::Roles(command, since) = &request.wait else { return true };
            let is_checked = failover.is_checked_since(*since);
            let is_due = is_checked || request.deadline <= Some(now);
            if is_due {
                due.push(DuePromotion { id: request.id, command: Command::clone(command), is_checked });
            }
            !is_due
        });
        due
    }

    /// Sends the answers that are due; called once per loop.
    pub(in crate::supervisor) fn send_due_answers(
        &mut self,
        config: &Config,
        children: &mut Children,
        upgrade: &Upgrade,
        work_dir: &WorkDir,
        failover: &Failover,
        settings: &mut Settings,
    ) {
        // One answer may cause another, so each search begins at the start.
        while let Some((at, answer)) = self.deferred.iter().enumerate().find_map(|(at, request)| {
            Some((at, request.find_answer(config, children, upgrade, work_dir, failover, settings)?))
        }) {
            let request = self.deferred.remove(at);
            let outcome = match (&request.wait, answer) {
                (Wait::Leader(executed), Answer::Done) => await_drain(executed, config),
                (_, answer) => Outcome::Answered(answer),
            };
            self.reply(request.id, outcome, request.for_members, config, children, settings);
        }
        children.retry_answers();
    }

    /// Time at which the next request is given up, or must be checked again.
    pub(in crate::supervisor) fn due(&self) -> Option<Instant> {
        let is_draining = self.deferred.iter().any(|request| matches!(request.wait, Wait::NodeDrain(_)));
        let next_check = is_draining.then(|| Instant::now() + DRAIN_CHECK_INTERVAL);
        self.deferred.iter().filter_map(|request| request.deadline).chain(next_check).min()
    }
}

/// Returns what follows a request that the failover manager has executed. A graceful detach takes a standby out at once, so that new
/// work goes elsewhere. Only the answer waits for its running work.
pub(in crate::supervisor) fn await_drain(request: &Request, config: &Config) -> Outcome {
    match *request {
        Request::Detach { node, gracefully: true } => {
            Outcome::Deferred(Wait::NodeDrain(node), Some(Rules::configured(config).drain_timeout))
        }
        _ => Outcome::Answered(Answer::Done),
    }
}

impl DeferredRequest {
    fn find_answer(
        &self,
        config: &Config,
        children: &Children,
        upgrade: &Upgrade,
        work_dir: &WorkDir,
        failover: &Failover,
        settings: &Settings,
    ) -> Option<Answer> {
        let is_late = self.deadline.is_some_and(|deadline| deadline <= Instant::now());
        match self.wait {
            Wait::Manager(_) | Wait::Roles(..) => None,
            Wait::Round(since) => (is_late || failover.is_checked_since(since)).then_some(Answer::Done),
            Wait::Leader(ref request) if is_executed(failover.manager(), request) => Some(Answer::Done),
            Wait::Leader(_) => is_late.then(|| Answer::Refused(LATE_LEADER.to_owned())),
            Wait::Drain => {
                let answer = settings.confirm_pause(None, config, children, upgrade);
                (is_late || answer != Answer::Draining).then_some(answer)
            }
            Wait::NodeDrain(node) if failover.has_connections_to(node) => is_late.then(|| {
                Answer::Refused(format!(
                    "node {node} is detached and gets no new work, but earlier transactions are still running there"
                ))
            }),
            Wait::NodeDrain(_) => Some(Answer::Done),
            Wait::Members(_) => is_late.then(|| Answer::Refused(NO_CHANNEL.to_owned())),
            Wait::Saved(ref files) => work_dir.confirm_save(files, is_late),
            Wait::Settings(mut revision) => {
                let entries = settings.all().versions().take_since(&mut revision, SETTINGS_PER_ANSWER);
                (!entries.is_empty()).then_some(Answer::Settings(entries, revision))
            }
        }
    }
}
