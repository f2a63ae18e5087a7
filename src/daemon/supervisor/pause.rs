//! Pause: sessions start no transaction until an operator resumes them, and no node is taken out.
//!
//! The state is in the segment, so that it survives restarts of children and is independent of failovers.

use std::time::{Duration, Instant};

use super::event_loop::Supervisor;
use super::replies::{Outcome, Wait};
use admin::ipc::message::Answer;
use admin::operator::{Change, Setting};
use admin::{AccessLevel, Command, Context, pgbouncer};
use base::log::{Level, Line};
use base::sys::clock;
use base::types::NodeId;
use cluster::failover;
use state::shm::{Cause, EventKind};

/// Longest time that a pause request waits for running transactions.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

const OLD_SESSIONS: &str =
    "the program from before the upgrade still has sessions, and these cannot be paused";

const RESUMED: &str = "resumed before all transactions had ended";

/// State of the pause.
#[derive(Default)]
pub(super) struct PauseState {
    /// End of a forgotten pause.
    pub(super) expires_at: Option<Instant>,
    /// Nodes that have failed during the pause.
    failed: Vec<NodeId>,
}

impl Supervisor {
    /// Begins a pause. Each worker wakes the supervisor when its older transactions have ended.
    pub(super) fn pause(&mut self) -> Outcome {
        if self.predecessor.is_some() {
            return Outcome::Answered(Answer::Refused(OLD_SESSIONS.to_owned()));
        }
        self.execute_change(&Command::Pause);
        Outcome::Deferred(Wait::Drain, Some(DRAIN_TIMEOUT))
    }

    pub(super) fn resume(&mut self) -> Answer {
        if self.segment.pause.number().is_none() {
            return Answer::Refused("nothing is paused".to_owned());
        }
        self.execute_change(&Command::Resume)
    }

    /// Gives a change of `Setting::Pause` its effect.
    pub(super) fn enforce_pause(&mut self, is_on: bool, reason: &str) {
        self.update_pause(is_on, reason);
        if is_on {
            self.pause.expires_at = self.config.max_pause_duration.map(|limit| Instant::now() + limit);
        } else {
            self.pause = PauseState::default();
            self.end_wait(&Wait::Drain, &Answer::Refused(RESUMED.to_owned()));
        }
    }

    /// Refuses to take a node out during a pause: its server is probably being restarted. A server that is still
    /// down afterwards is reported again.
    pub(super) fn refuse_failover_in_pause(&mut self, request: &failover::Request) -> Option<Answer> {
        if matches!(request, failover::Request::Report(_)) && self.segment.pause.number().is_some() {
            return Some(Answer::Refused("no server is changed during a pause".to_owned()));
        }
        let (failover::Request::Failed { node, reason, cause }
        | failover::Request::FailureConfirmed { node, reason, cause }) = request
        else {
            return None;
        };
        let is_unreachable = matches!(cause, Cause::Session | Cause::Shutdown | Cause::HealthCheck);
        if self.segment.pause.number().is_none() || !is_unreachable {
            return None;
        }
        if !self.pause.failed.contains(node) {
            self.pause.failed.push(*node);
            let text = format!("node {node} does not respond, but stays in use until the end of the pause");
            Line::new(Level::Log, text).detail(reason.clone()).emit();
        }
        Some(Answer::Refused("no node is taken out during a pause".to_owned()))
    }

    /// Holds or releases the sessions, and records the change as an event.
    fn update_pause(&mut self, paused: bool, reason: &str) {
        let mut last_generation = self.segment.generation.get();
        if self.segment.pause.number().is_some() != paused {
            self.segment.pause.set_paused(paused);
            let kind = if paused { EventKind::Pause } else { EventKind::Resume };
            self.note_event(kind, "", reason);
        }
        self.announce_cluster_changes(&mut last_generation);
    }

    /// Ends a forgotten pause.
    pub(super) fn expire_pause(&mut self) {
        if self.pause.expires_at.is_some_and(|at| at <= Instant::now()) {
            let limit = self.config.max_pause_duration.unwrap_or_default().as_secs();
            base::log!(Warning, "the pause has ended after {limit} s (max_pause_duration)");
            self.change_setting(Change::undo(Setting::Pause), "max_pause_duration has passed");
        }
    }

    /// Tells whether the pause of a database, or of all, has left no running work on this member.
    pub(super) fn confirm_pause(&self, database: Option<&str>) -> Answer {
        let segment = &self.segment;

        let has_work = match (database, segment.pause.number()) {
            (Some(name), _) if self.is_set(&Setting::PausedDatabase(name.to_owned())) => {
                let context = Context {
                    segment,
                    config: &self.config,
                    access: AccessLevel::Operator,
                    session: None,
                    now: clock::unix_seconds(),
                };
                pgbouncer::has_servers(&context, name)
            }
            (None, Some(_)) if self.predecessor.is_some() => return Answer::Refused(OLD_SESSIONS.to_owned()),
            (None, Some(number)) => {
                self.processes.workers().any(|(worker, _)| segment.pause.drained_pause(worker) != number)
            }
            _ => return Answer::Refused(RESUMED.to_owned()),
        };
        if has_work { Answer::Draining } else { Answer::Done }
    }
}
